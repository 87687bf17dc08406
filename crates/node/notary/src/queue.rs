//! The notary's request queue, with admission control.
//!
//! If a member has used up its [share](crate::shares) or its expected wait is too long, its request
//! is rejected immediately with a retry delay (load shedding). The message router therefore does
//! not block on the notary, and a flood of requests neither exhausts memory nor delays other
//! messages.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quorate_flow::{Envelope, InboxId, SessionId, SessionMessage};
use quorate_identity::{Party, X500Name};
use quorate_ledger::{NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError};
use quorate_runtime::tasks::lock;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::metrics::NotaryMetrics;
use crate::shares::{BYTES_PER_STATE, Shares};

/// Maximum number of "notary overloaded" responses that wait for the next database commit. Beyond
/// this limit, submitting a request blocks (backpressure), because the database is then so slow
/// that rejecting a request is no cheaper than processing it.
const MAX_DECLINED_REQUESTS: usize = 10_000;

/// The range of the retry delay that an overloaded notary suggests to requesters, before jitter.
const RETRY_AFTER: std::ops::RangeInclusive<Duration> =
    Duration::from_secs(1)..=Duration::from_secs(60);

/// The weight of the newest batch in the moving averages that estimate the notary's throughput.
const SMOOTHING_FACTOR: f64 = 0.2;

/// The admission limits of the notary's request queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct QueueLimits {
    /// The maximum number of queued notarisation requests.
    pub(crate) requests: usize,
    /// The maximum number of notarisation requests in a batch. This many requests may be queued
    /// even if the expected wait exceeds `max_eta`.
    pub(crate) batch_size: usize,
    /// The longest expected wait in the notary's queue at which new requests are still accepted.
    pub(crate) max_eta: Duration,
    /// The sustained rate of one member.
    pub(crate) member_states_per_second: u64,
}

/// Identifies the flow session to which the notary sends its response to a request.
#[derive(Debug, Clone)]
pub(crate) struct ReturnAddress {
    pub(crate) peer: X500Name,
    pub(crate) session: SessionId,
    /// The name to which the request was addressed: the notary service or one of its nodes.
    pub(crate) recipient: X500Name,
}

/// A notarisation request that was admitted to the queue.
pub(crate) enum Job {
    /// A notarisation request from a peer. The response is sent to the peer's flow session.
    Message {
        inbox: InboxId,
        return_address: ReturnAddress,
        /// The encoded notarisation request, or `None` if the peer's message has no payload.
        request: Option<Vec<u8>>,
        ticket: Ticket,
    },
    /// A notarisation request from a local flow that has already verified the transaction.
    Call {
        requester: Party,
        message: Box<NotarisationMessage>,
        invalid: Option<String>,
        reply: oneshot::Sender<NotarisationResponse>,
    },
}

impl Job {
    /// Returns the size of the transaction that a validating notary stores if it signs.
    pub(crate) fn stored_bytes(&self) -> usize {
        match self {
            Self::Call { message, invalid: None, .. } => match &message.payload {
                NotarisationPayload::Full { tx, .. } => tx.encoded_len(),
                _ => 0,
            },
            _ => 0,
        }
    }

    /// Returns a number that differs between requests, to spread their retries.
    pub(crate) fn jitter(&self) -> u8 {
        match self {
            Self::Message { return_address, .. } => return_address.session.as_bytes()[0],
            Self::Call { message, .. } => message.payload.id().as_bytes()[0],
        }
    }
}

/// A notarisation request that was rejected because of overload, and whose "retry later" response
/// has not been sent yet.
pub(crate) struct DeclinedRequest {
    pub(crate) inbox: InboxId,
    pub(crate) return_address: ReturnAddress,
    pub(crate) error: NotaryError,
    pub(crate) ticket: Ticket,
}

/// Marks a request from the inbox as unanswered until it is dropped. See [`NotaryHandle::flush`].
pub(crate) struct Ticket {
    shared: Arc<QueueState>,
    number: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let unanswered = &self.shared.unanswered;
        unanswered.send_if_modified(|numbers| numbers.remove(&self.number));
    }
}

struct QueueState {
    limits: QueueLimits,
    shares: Mutex<Shares<Job>>,
    next_ticket: AtomicU64,
    /// The numbers of the tickets that have not been dropped.
    unanswered: watch::Sender<BTreeSet<u64>>,
    estimator: Mutex<RateEstimator>,
    metrics: NotaryMetrics,
}

/// Estimates the notary's throughput with exponential moving averages.
struct RateEstimator {
    /// The average time that the notary takes per batch, or `None` before the first batch.
    batch_duration: Option<Duration>,
    /// The average number of notarisation requests in a batch that reached a size limit.
    requests_per_batch: f64,
}

/// A handle for submitting requests to the notary service. Cheap to clone.
#[derive(Clone)]
pub struct NotaryHandle {
    shared: Arc<QueueState>,
    /// Wakes the service after a request was queued.
    arrivals: mpsc::Sender<()>,
    declined: mpsc::Sender<DeclinedRequest>,
}

/// The receiving end of the request queue, owned by the notary service.
pub(crate) struct Queue {
    shared: Arc<QueueState>,
    pub(crate) jobs: Jobs,
    pub(crate) declined: mpsc::Receiver<DeclinedRequest>,
}

/// The queued requests. Dropping it drops them, which leaves those of peers in the inbox.
pub(crate) struct Jobs {
    shared: Arc<QueueState>,
    arrivals: mpsc::Receiver<()>,
}

impl Jobs {
    /// Waits until a request is queued. Returns false if none can arrive any more.
    /// Cancellation-safe.
    pub(crate) async fn wait(&mut self) -> bool {
        while lock(&self.shared.shares).queued() == 0 {
            if self.arrivals.recv().await.is_none() {
                return false;
            }
        }
        true
    }

    /// Removes the next request. The caller must then [charge](Self::charge) its member.
    pub(crate) fn pop(&self) -> Option<(X500Name, Job)> {
        lock(&self.shared.shares).pop()
    }

    /// Charges a member for a request. Returns the response to the request if the member is over
    /// its rate.
    pub(crate) fn charge(
        &self,
        member: &X500Name,
        states: usize,
        jitter: u8,
    ) -> Result<(), NotaryError> {
        let mut shares = lock(&self.shared.shares);
        match shares.charge(member, states, Instant::now()) {
            true => Ok(()),
            false => Err(self.shared.overloaded(&mut shares, member, jitter)),
        }
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        // Close first, so that no request is queued after the others were dropped.
        self.arrivals.close();
        lock(&self.shared.shares).clear();
    }
}

/// Creates a request queue with the given limits, and returns its sending and receiving ends.
pub(crate) fn queue(limits: QueueLimits, metrics: &NotaryMetrics) -> (NotaryHandle, Queue) {
    let shares =
        Shares::new(limits.requests, limits.member_states_per_second, metrics.members.clone());
    let (arrivals, arrival_receiver) = mpsc::channel(1);
    let (declined, declined_receiver) = mpsc::channel(MAX_DECLINED_REQUESTS);
    let shared = Arc::new(QueueState {
        limits,
        shares: Mutex::new(shares),
        next_ticket: AtomicU64::new(0),
        unanswered: watch::Sender::default(),
        estimator: Mutex::new(RateEstimator {
            batch_duration: None,
            requests_per_batch: limits.batch_size.max(1) as f64,
        }),
        metrics: metrics.clone(),
    });
    let handle = NotaryHandle { shared: Arc::clone(&shared), arrivals, declined };
    let jobs = Jobs { shared: Arc::clone(&shared), arrivals: arrival_receiver };
    let queue = Queue { shared, jobs, declined: declined_receiver };
    (handle, queue)
}

impl NotaryHandle {
    /// Submits a notarisation request from the inbox. If the request is not admitted, its sender
    /// receives an overload response with a retry delay. This method blocks only if the queue of
    /// overload responses is full.
    pub async fn submit(&self, inbox: InboxId, envelope: Envelope) {
        let ticket = self.new_ticket();
        let return_address = ReturnAddress {
            peer: envelope.sender.clone(),
            session: envelope.session,
            recipient: envelope.recipient,
        };
        let request = match envelope.body {
            SessionMessage::Initiate { first, .. } => first,
            _ => None,
        };
        let bytes = request.as_ref().map_or(0, Vec::len);
        let job = Job::Message { inbox, return_address, request, ticket };
        if let Some((Job::Message { inbox, return_address, ticket, .. }, error)) =
            self.admit(&envelope.sender, job, bytes)
        {
            let declined = DeclinedRequest { inbox, return_address, error, ticket };
            let _ = self.declined.send(declined).await;
        }
    }

    /// Waits until every request that was [submitted](Self::submit) before has been answered, or
    /// has been dropped and left in the inbox. Later requests do not delay it.
    ///
    /// This method is cancellation-safe.
    pub async fn flush(&self) {
        let next = self.shared.next_ticket.load(Ordering::Relaxed);
        let is_flushed = |numbers: &BTreeSet<u64>| numbers.first().is_none_or(|n| *n >= next);
        let mut unanswered = self.shared.unanswered.subscribe();
        // This cannot fail, because the handle keeps the sender alive.
        let _ = unanswered.wait_for(is_flushed).await;
    }

    fn new_ticket(&self) -> Ticket {
        let shared = Arc::clone(&self.shared);
        let number = shared.next_ticket.fetch_add(1, Ordering::Relaxed);
        let unanswered = &shared.unanswered;
        unanswered.send_if_modified(|numbers| numbers.insert(number));
        Ticket { shared, number }
    }

    /// Notarises a transaction that this node has already verified. Returns `None` if the notary is
    /// stopping or could not produce a response, in which case the caller should retry.
    pub async fn notarise(
        &self,
        requester: Party,
        message: NotarisationMessage,
    ) -> Option<NotarisationResponse> {
        self.call(requester, message, None).await
    }

    /// Returns the signed refusal of a transaction that this node found invalid for `reason`. If
    /// another worker has already committed the transaction, returns its signature instead. `None`
    /// has the same meaning as for [`notarise`](Self::notarise).
    pub async fn refuse(
        &self,
        requester: Party,
        message: NotarisationMessage,
        reason: String,
    ) -> Option<NotarisationResponse> {
        self.call(requester, message, Some(reason)).await
    }

    /// Charges a member for a backchain or attachments that a flow is about to store. Returns the
    /// response to its request if it is over its rate. The flow must then store nothing.
    pub fn charge_bytes(&self, member: &X500Name, bytes: u64) -> Option<NotarisationResponse> {
        let mut shares = lock(&self.shared.shares);
        let states = (bytes as usize).div_ceil(BYTES_PER_STATE);
        if shares.charge(member, states, Instant::now()) {
            return None;
        }
        // The size differs between requests, so it serves as the jitter.
        let error = self.shared.overloaded(&mut shares, member, bytes as u8);
        Some(NotarisationResponse::Refused(error))
    }

    async fn call(
        &self,
        requester: Party,
        message: NotarisationMessage,
        invalid: Option<String>,
    ) -> Option<NotarisationResponse> {
        let member = requester.name.clone();
        let (reply, response) = oneshot::channel();
        let job = Job::Call { requester, message: Box::new(message), invalid, reply };
        // The calling flow's memory already counts towards its peer's share of the flow machine.
        if let Some((_, error)) = self.admit(&member, job, 0) {
            return Some(NotarisationResponse::Refused(error));
        }
        response.await.ok()
    }

    /// Queues a request, or drops it if the service has stopped. Returns the request and its
    /// response if it is declined.
    fn admit(&self, member: &X500Name, job: Job, bytes: usize) -> Option<(Job, NotaryError)> {
        let shared = &self.shared;
        let mut shares = lock(&shared.shares);
        if self.arrivals.is_closed() {
            return None;
        }
        let ahead = shares.ahead_of(member);
        let eta = shared.estimator().eta(ahead);
        let pushed = match ahead >= shared.limits.batch_size && eta > shared.limits.max_eta {
            true => Err(job),
            false => shares.push(member, job, bytes, Instant::now()),
        };
        if let Err(job) = pushed {
            let error = shared.overloaded(&mut shares, member, job.jitter());
            return Some((job, error));
        }
        shared.update_metrics(shares.queued());
        // If the channel is full, the service has already been woken.
        let _ = self.arrivals.try_send(());
        None
    }
}

impl Queue {
    /// Updates the notary's throughput estimate with a batch of `requests` that took `elapsed`.
    /// `full` is true if the batch reached a size limit.
    pub(crate) fn observe(&self, requests: usize, full: bool, elapsed: Duration) {
        if requests == 0 {
            return;
        }
        let mut estimator = self.shared.estimator();
        estimator.batch_duration = Some(match estimator.batch_duration {
            None => elapsed,
            Some(average) => {
                average.mul_f64(1.0 - SMOOTHING_FACTOR) + elapsed.mul_f64(SMOOTHING_FACTOR)
            }
        });
        if full {
            estimator.requests_per_batch = estimator.requests_per_batch * (1.0 - SMOOTHING_FACTOR)
                + requests as f64 * SMOOTHING_FACTOR;
        }
        drop(estimator);
        self.update_metrics();
    }

    /// Updates the gauges for the length of the notary's queue and the expected wait in it.
    pub(crate) fn update_metrics(&self) {
        self.shared.update_metrics(lock(&self.shared.shares).queued());
    }
}

impl QueueState {
    /// Builds the "notary overloaded" error. `jitter` adds up to 50 % to the retry delay, so that
    /// rejected requesters do not all retry at once.
    fn overloaded(&self, shares: &mut Shares<Job>, member: &X500Name, jitter: u8) -> NotaryError {
        self.metrics.overloads.inc();
        let debt = shares.decline(member, Instant::now());
        let delay = debt.max(self.estimator().eta(shares.ahead_of(member)));
        let delay = delay.clamp(*RETRY_AFTER.start(), *RETRY_AFTER.end());
        let delay = delay.mul_f64(1.0 + 0.5 * f64::from(jitter) / 255.0);
        NotaryError::Overloaded { retry_after_millis: delay.as_millis() as u64 }
    }

    fn estimator(&self) -> std::sync::MutexGuard<'_, RateEstimator> {
        self.estimator.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_metrics(&self, queued: usize) {
        self.metrics.queue.set(queued as i64);
        let eta = self.estimator().eta(queued);
        self.metrics.eta.set(eta.as_secs_f64().round() as i64);
    }
}

impl RateEstimator {
    /// Estimates the wait for a notarisation request that has `queued` requests ahead of it.
    fn eta(&self, queued: usize) -> Duration {
        let batches = (queued as f64 / self.requests_per_batch).floor() + 1.0;
        self.batch_duration.unwrap_or_default().mul_f64(batches)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use quorate_flow::Owner;

    use super::*;

    fn test_queue() -> (NotaryHandle, Queue) {
        let limits = QueueLimits {
            requests: 1_000,
            batch_size: 10,
            max_eta: Duration::from_secs(2),
            member_states_per_second: 1,
        };
        queue(limits, &NotaryMetrics::new(&quorate_runtime::Metrics::new()))
    }

    #[test]
    fn eta_tracks_batch_duration_and_size() {
        let (handle, queue) = test_queue();
        // Before the first batch there is no estimate, so only the capacity limits apply.
        assert_eq!(handle.shared.estimator().eta(1_000), Duration::ZERO);
        queue.observe(1, false, Duration::from_secs(1));
        let eta = |queued| handle.shared.estimator().eta(queued);
        assert_eq!(eta(0), Duration::from_secs(1));
        assert_eq!(eta(9), Duration::from_secs(1));
        assert_eq!(eta(25), Duration::from_secs(3));
        // Batches become faster, and fill up with fewer requests because each has many states.
        for _ in 0..100 {
            queue.observe(5, true, Duration::from_millis(500));
        }
        let eta = eta(25).as_secs_f64();
        assert!((2.4..=3.1).contains(&eta), "{eta}");
        // An empty batch does not affect the estimate.
        queue.observe(0, false, Duration::from_secs(100));
        assert!(handle.shared.estimator().eta(0) < Duration::from_secs(1));
    }

    /// Submits an empty request of one member.
    async fn submit(handle: &NotaryHandle, jitter: u8) {
        let peer = X500Name::new("Alpha", "Oslo", "NO").unwrap();
        let session = (SessionId::from_bytes([jitter; 16]), true);
        let owner = Owner { instance: String::new(), generation: 1 };
        let body = SessionMessage::Data { payload: Vec::new(), last: true };
        let envelope = Envelope::new(peer.clone(), peer.clone(), session, 0, owner, body);
        let stream = quorate_flow::StreamId { peer, partition: envelope.partition() };
        handle.submit(InboxId { stream, sequence: 1 }, envelope).await;
    }

    #[test]
    fn newest_batch_has_a_fifth_of_the_weight() {
        let (handle, queue) = test_queue();
        queue.observe(10, true, Duration::from_secs(1));
        queue.observe(5, true, Duration::from_secs(6));
        // A batch now takes two seconds and has nine requests.
        let eta = |queued| handle.shared.estimator().eta(queued).as_millis();
        assert_eq!([89, 90].map(eta), [20_000, 22_000]);
        assert_eq!(handle.shared.metrics.eta.get(), 2);
    }

    #[tokio::test]
    async fn request_beyond_the_longest_wait_gets_that_wait_plus_jitter_as_its_delay() {
        let (handle, mut queue) = test_queue();
        queue.observe(10, true, Duration::from_secs(1));
        for _ in 0..20 {
            submit(&handle, 0).await;
        }
        assert!(queue.declined.is_empty());
        for (jitter, retry_after_millis) in [(0, 3_000), (255, 4_500)] {
            submit(&handle, jitter).await;
            let declined = queue.declined.try_recv().unwrap();
            assert_eq!(declined.error, NotaryError::Overloaded { retry_after_millis });
        }
    }

    #[tokio::test]
    async fn flush_ignores_later_requests_and_ends_when_the_service_stops() {
        let (handle, queue) = test_queue();
        submit(&handle, 0).await;
        let mut flush = pin!(handle.flush());
        assert_eq!(flush.as_mut().now_or_never(), None);
        submit(&handle, 0).await;
        drop(queue.jobs.pop());
        assert_eq!(flush.now_or_never(), Some(()));
        assert_eq!(handle.flush().now_or_never(), None);
        drop(queue);
        assert_eq!(handle.flush().now_or_never(), Some(()));
    }
}
