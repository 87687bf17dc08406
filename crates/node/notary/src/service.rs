//! The notary service task, which takes requests from the queue and commits them in batches.

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::InboxId;
use quorate_identity::{Party, SigningError, X500Name};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError, RequestDigest,
    StateRef, Timestamp,
};
use quorate_runtime::tasks::{self, TaskFailure, error_chain};
use quorate_runtime::{Clock, Shutdown, Tasks};
use quorate_storage::{NotaryEntry, NotaryResult, Queued, ResponseBuilder};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::check::{ValidatedRequest, full_transaction_required, validate_request};
use crate::conflicts::RecentConflicts;
use crate::cut_off::{CutOffs, KeySuccessionFeed};
use crate::metrics::NotaryMetrics;
use crate::queue::{
    DeclinedRequest, Job, NotaryHandle, Queue, QueueLimits, ReturnAddress, Ticket, queue,
};
use crate::responses::{BatchResponder, Identity, RequestStatus};
use crate::shares::BYTES_PER_STATE;
use crate::uniqueness::{Batch, Conditions, UniquenessError, UniquenessProvider};

/// The default maximum number of requests in a notary batch (Corda's `notary.jpa.maxBatchSize`).
pub const BATCH_SIZE: usize = 500;

/// The default maximum number of states in a notary batch (`notary.jpa.maxBatchInputStates`). A
/// request that exceeds the limit by itself gets its own batch.
pub const BATCH_INPUT_STATES: usize = 10_000;

/// The default maximum number of queued notarisation requests (`notary.jpa.maxQueueSize`). Further
/// requests are rejected with a retry delay.
pub const QUEUE_SIZE: usize = 100_000;

/// The default limit on the expected wait in the notary's queue (Corda's
/// `etaMessageThresholdSeconds`). Beyond it, new requests are rejected with a retry delay.
pub const ETA_THRESHOLD: Duration = Duration::from_secs(30);

/// The default limit on one member's sustained rate (`notary.maxMemberStatesPerSecond`). Further
/// requests of that member are rejected with a retry delay.
pub const MEMBER_STATES_PER_SECOND: u64 = 10_000;

/// Maximum number of "notary overloaded" responses that are queued in one database commit.
const DECLINED_PER_BATCH: usize = 1_000;

/// The delay before the notary retries the commit of a batch after a transient failure.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of retries of a notary batch's commit (somewhat more than Corda's
/// `notary.jpa.maxDBTransactionRetryCount`). After that, this instance stops so that another
/// instance can take over.
const MAX_RETRIES: u32 = 40;

/// The message that is signed to check that the HSM responds. Its prefix differs from every domain
/// separator used on the ledger.
const KEY_PROBE_MESSAGE: &[u8] = b"Quorate notary: is this key at hand?";

/// The configuration of the notary service.
#[derive(Debug, Clone)]
pub struct Options {
    /// True for a validating notary, whose requests must contain the whole transaction and be
    /// verified by a flow first.
    pub validating: bool,
    /// True if this worker commits no new transactions. It still cancels, and repeats signatures.
    pub closed: bool,
    /// The maximum number of notarisation requests in a batch. See [`BATCH_SIZE`].
    pub batch_size: usize,
    /// The maximum number of states in a notary batch. See [`BATCH_INPUT_STATES`].
    pub batch_input_states: usize,
    /// The maximum number of queued notarisation requests. See [`QUEUE_SIZE`].
    pub queue_size: usize,
    /// The maximum expected wait at which notarisation requests are still queued. Requests that fit
    /// in the next batch are always queued. See [`ETA_THRESHOLD`].
    pub eta_threshold: Duration,
    /// The input and reference states per second that one member may request. Every request counts
    /// as at least one state, and so does each KiB that a validating notary stores.
    /// See [`MEMBER_STATES_PER_SECOND`].
    pub member_states_per_second: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            validating: false,
            closed: false,
            batch_size: BATCH_SIZE,
            batch_input_states: BATCH_INPUT_STATES,
            queue_size: QUEUE_SIZE,
            eta_threshold: ETA_THRESHOLD,
            member_states_per_second: MEMBER_STATES_PER_SECOND,
        }
    }
}

/// A callback that looks up a party in the network map by its legal name.
pub type Directory = Arc<dyn Fn(&X500Name) -> Option<Party> + Send + Sync>;

/// A callback that receives the notary's responses once they are durable in the outbox, so that
/// they can be sent.
pub type Sink = Arc<dyn Fn(Vec<Queued>) + Send + Sync>;

/// The notary service. Call [`start`](Self::start) to run it.
pub struct Service {
    identity: Identity,
    options: Options,
    provider: Arc<dyn UniquenessProvider>,
    directory: Directory,
    is_listed_as_validating: Box<dyn Fn() -> bool + Send + Sync>,
    clock: Clock,
    metrics: NotaryMetrics,
    conflicts: RecentConflicts,
    cut_offs: CutOffs,
    queue: Queue,
    /// A notarisation request that was dequeued but is not in a batch yet, for example because it
    /// did not fit in the previous batch.
    carried_over: Option<PendingRequest>,
}

/// A dequeued notarisation request with its validation result and any local reply channel.
struct PendingRequest {
    data: RequestData,
    reply: Option<oneshot::Sender<NotarisationResponse>>,
    ticket: Option<Ticket>,
}

/// The cloneable part of a notarisation request, which can be resubmitted if its batch fails.
#[derive(Clone)]
struct RequestData {
    validation: Result<ValidatedRequest, NotaryError>,
    /// The inbox ID and reply address of the notarisation request, if it came from a peer.
    message: Option<(InboxId, ReturnAddress)>,
    /// What the signature of a refusal refers to.
    digest: Option<RequestDigest>,
    /// Why the flow of a validating notary found the transaction invalid, if it did.
    invalid: Option<String>,
}

/// Signals that a batch could not be committed and the notary service must stop.
struct FatalError;

/// The reason why one attempt to commit a batch of notarisation requests failed.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Key(#[from] SigningError),
    #[error(transparent)]
    Probe(#[from] TaskFailure),
    #[error(transparent)]
    Commit(#[from] UniquenessError),
}

impl AttemptError {
    fn is_transient(&self) -> bool {
        match self {
            Self::Key(error) => error.is_transient(),
            Self::Probe(_) => false,
            Self::Commit(error) => error.transient,
        }
    }
}

impl Service {
    /// Creates a notary service that commits through `provider`, and a handle for submitting
    /// requests to it.
    pub fn new(
        identity: Identity,
        options: Options,
        provider: Arc<dyn UniquenessProvider>,
        directory: Directory,
        clock: Clock,
        metrics: NotaryMetrics,
    ) -> (Self, NotaryHandle) {
        let limits = QueueLimits {
            requests: options.queue_size,
            batch_size: options.batch_size,
            max_eta: options.eta_threshold,
            member_states_per_second: options.member_states_per_second,
        };
        let (handle, queue) = queue(limits, &metrics);
        let service = Self {
            identity,
            options,
            provider,
            directory,
            is_listed_as_validating: Box::new(|| false),
            clock,
            metrics,
            conflicts: RecentConflicts::default(),
            cut_offs: CutOffs::default(),
            queue,
            carried_over: None,
        };
        (service, handle)
    }

    /// Sets a callback that returns whether the current network parameters list this notary as
    /// validating. Members rely on that listing, so the service then refuses unverified requests
    /// regardless of [`Options::validating`].
    #[must_use]
    pub fn with_validating_listing(
        mut self,
        is_listed: impl Fn() -> bool + Send + Sync + 'static,
    ) -> Self {
        self.is_listed_as_validating = Box::new(is_listed);
        self
    }

    /// Makes the service refuse new transactions that state fewer key successions than `feed` has.
    #[must_use]
    pub fn with_key_successions(mut self, feed: KeySuccessionFeed) -> Self {
        self.cut_offs = CutOffs::new(feed);
        self
    }

    /// Returns the list to which the service adds its conflicts.
    pub fn conflicts(&self) -> RecentConflicts {
        self.conflicts.clone()
    }

    /// Spawns the service task, which runs until shutdown or until the provider fails permanently.
    /// A permanent failure stops the process, because an instance that cannot notarise must not
    /// hold the lease.
    pub fn start(self, tasks: &Tasks, sink: Sink) {
        let shutdown = tasks.shutdown().clone();
        tasks.spawn_essential("notary", async move { self.run(shutdown, sink).await });
    }

    async fn run(mut self, shutdown: Shutdown, sink: Sink) {
        loop {
            let mut pending = Vec::new();
            let mut declined = Vec::new();
            if self.carried_over.is_none() {
                tokio::select! {
                    biased;
                    () = shutdown.requested() => return,
                    is_open = self.queue.jobs.wait() => if !is_open {
                        return;
                    },
                    Some(request) = self.queue.declined.recv() => declined.push(request),
                    () = self.cut_offs.wait() => {}
                }
            }
            let started_at = Instant::now();
            let full = self.fill_batch(&mut pending);
            while declined.len() < DECLINED_PER_BATCH
                && let Ok(request) = self.queue.declined.try_recv()
            {
                declined.push(request);
            }
            self.queue.update_metrics();
            let requests = pending.len();
            if requests > 0 {
                self.metrics.batch_size.observe(requests as f64);
            }
            pending.extend(declined.into_iter().map(PendingRequest::from));
            if self.process(pending, &shutdown, &sink).await.is_err() {
                return;
            }
            if requests > 0 {
                let elapsed = started_at.elapsed();
                self.metrics.batch_duration.observe(elapsed.as_secs_f64());
                self.queue.observe(requests, full, elapsed);
            }
        }
    }

    /// Adds queued notarisation requests to a batch without waiting. Returns true if it is full.
    fn fill_batch(&mut self, pending: &mut Vec<PendingRequest>) -> bool {
        let mut states = 0;
        let full = loop {
            if pending.len() >= self.options.batch_size {
                break true;
            }
            let Some(next) = self.carried_over.take().or_else(|| self.dequeue()) else {
                break false;
            };
            if !pending.is_empty() && states + next.state_count() > self.options.batch_input_states
            {
                self.carried_over = Some(next);
                break true;
            }
            states += next.state_count();
            pending.push(next);
        };
        self.metrics.states.inc_by(states as u64);
        full
    }

    /// Takes the next request from the queue. Its states are known only once it is decoded, so the
    /// member's rate is enforced here.
    fn dequeue(&self) -> Option<PendingRequest> {
        let (member, job) = self.queue.jobs.pop()?;
        let jitter = job.jitter();
        let stored_bytes = job.stored_bytes();
        let mut request = self.prepare(job);
        let states = request.state_count() + stored_bytes / BYTES_PER_STATE;
        if let Err(overloaded) = self.queue.jobs.charge(&member, states, jitter) {
            request.data.validation = Err(overloaded);
        }
        Some(request)
    }

    fn prepare(&self, job: Job) -> PendingRequest {
        match job {
            Job::Call { requester, message, invalid, reply } => PendingRequest {
                data: RequestData {
                    validation: self.validate(&requester, &message),
                    message: None,
                    digest: Some(RequestDigest::new(&requester.name, &message.encode())),
                    invalid,
                },
                reply: Some(reply),
                ticket: None,
            },
            Job::Message { inbox, return_address, request, ticket } => PendingRequest {
                data: RequestData {
                    validation: self.decode_and_validate(&return_address.peer, request.as_deref()),
                    digest: request.map(|bytes| RequestDigest::new(&return_address.peer, &bytes)),
                    message: Some((inbox, return_address)),
                    invalid: None,
                },
                reply: None,
                ticket: Some(ticket),
            },
        }
    }

    /// Decodes and validates a request that came directly from a peer. No flow has verified its
    /// transaction, so a validating notary accepts only a cancellation.
    fn decode_and_validate(
        &self,
        sender: &X500Name,
        request: Option<&[u8]>,
    ) -> Result<ValidatedRequest, NotaryError> {
        let Some(bytes) = request else {
            return Err(NotaryError::General("the request is empty".to_owned()));
        };
        let message = NotarisationMessage::decode(bytes);
        let payload = message.as_ref().map(|message| &message.payload);
        let is_cancellation = matches!(payload, Ok(NotarisationPayload::Cancellation { .. }));
        if !is_cancellation && self.options.validating {
            return Err(full_transaction_required());
        }
        if !is_cancellation && (self.is_listed_as_validating)() {
            // The refusal is not final: the request may have been signed under earlier parameters.
            return Err(NotaryError::General(
                "the network parameters list this notary as validating, so it needs the whole \
                 transaction; accept the current network parameters"
                    .to_owned(),
            ));
        }
        let requester = (self.directory)(sender).ok_or_else(|| {
            NotaryError::General(format!(
                "{sender} is not in the notary's network map; send its node info to the notary"
            ))
        })?;
        let message =
            message.map_err(|error| NotaryError::TransactionInvalid(error.to_string()))?;
        self.validate(&requester, &message)
    }

    fn validate(
        &self,
        requester: &Party,
        message: &NotarisationMessage,
    ) -> Result<ValidatedRequest, NotaryError> {
        let notary = &self.identity.party;
        let known = self.cut_offs.known_for(&requester.name, message.payload.key_successions());
        validate_request(notary, self.options.validating, requester, message, &known)
    }

    /// Commits a batch of notarisation requests and responds. If the store rejects the batch, the
    /// requests are retried individually, so that one bad request does not affect the others.
    async fn process(
        &self,
        pending: Vec<PendingRequest>,
        shutdown: &Shutdown,
        sink: &Sink,
    ) -> Result<(), FatalError> {
        // The tickets must be held until the responses are committed.
        let (mut batch, mut replies, _tickets): (Vec<_>, Vec<_>, Vec<_>) = pending
            .into_iter()
            .map(|request| (request.data, request.reply, request.ticket))
            .collect();
        let processed = self.process_batch(&batch, &mut replies, shutdown, sink);
        let Err(rejection) = processed.await? else {
            return Ok(());
        };
        tracing::error!(
            error = %error_chain(&rejection),
            requests = batch.len(),
            "the store rejected a notary batch; retrying its requests individually"
        );
        for (single, reply) in batch.chunks_mut(1).zip(replies.chunks_mut(1)) {
            let Err(rejection) = self.process_batch(single, reply, shutdown, sink).await? else {
                continue;
            };
            let reason = error_chain(&rejection);
            let inbox = single[0].message.as_ref().map(|(inbox, _)| inbox.clone());
            let transaction = single[0].validation.as_ref().ok().map(ValidatedRequest::tx);
            tracing::error!(
                transaction = transaction.map(tracing::field::display),
                ?inbox,
                reason,
                "the store rejected a notarisation request"
            );
            // Do not disclose database errors to the requester.
            single[0].validation = Err(NotaryError::General(
                "the notary's database rejected the request; ask the notary's operator for \
                 details"
                    .to_owned(),
            ));
            let processed = self.process_batch(single, reply, shutdown, sink);
            if processed.await?.is_err() {
                tracing::error!(
                    reason,
                    ?inbox,
                    "cannot commit either a result or a rejection for a notarisation \
                     request; the request stays in the inbox"
                );
            }
        }
        Ok(())
    }

    /// Commits notarisation requests and their responses as one batch. The inner error means that
    /// the store rejected the batch.
    async fn process_batch(
        &self,
        requests: &[RequestData],
        replies: &mut [Option<oneshot::Sender<NotarisationResponse>>],
        shutdown: &Shutdown,
        sink: &Sink,
    ) -> Result<Result<(), UniquenessError>, FatalError> {
        let now = Timestamp::from_micros(self.clock.now_micros());
        let mut entries: Vec<NotaryEntry> = Vec::new();
        let mut transactions = Vec::new();
        let mut conditions = Vec::new();
        // The indices of the entries that belong to no cancellation or cut-off.
        let mut notarisations = Vec::new();
        let mut consumed = Vec::new();
        let mut sessions = Vec::new();
        let mut callers = Vec::new();
        // The markers come first, so that no request of this batch escapes the cut-off.
        let cut_offs = self.cut_offs.due();
        for count in cut_offs.clone() {
            let entry = ValidatedRequest::cut_off(&self.identity.party, count).entry_at(now);
            transactions.push((entry.tx, None));
            conditions.push(Conditions { window: None, is_valid: true });
            entries.push(entry);
        }
        for (index, request) in requests.iter().enumerate() {
            let status = match &request.validation {
                Ok(checked) => {
                    if let Some(cancellation) = &checked.cancellation {
                        transactions.push((cancellation.tx, None));
                        conditions.push(Conditions { window: None, is_valid: true });
                        entries.push(cancellation.clone());
                    } else {
                        notarisations.push(entries.len());
                    }
                    let is_valid = request.invalid.is_none()
                        && checked.cancellation.is_none()
                        && !self.options.closed;
                    let mut entry = checked.entry_at(now);
                    // Outside its time window, only an already committed transaction succeeds.
                    entry.within_time_window &= is_valid;
                    let index = entries.len();
                    transactions.push((entry.tx, checked.window));
                    conditions.push(Conditions { window: checked.window, is_valid });
                    entries.push(entry);
                    match request.invalid.clone() {
                        None => RequestStatus::InBatch(index),
                        Some(reason) => {
                            RequestStatus::Invalid(index, NotaryError::TransactionInvalid(reason))
                        }
                    }
                }
                Err(error) => RequestStatus::Rejected(error.clone()),
            };
            let status = (status, request.digest);
            match &request.message {
                Some((inbox, return_address)) => {
                    consumed.push(inbox.clone());
                    sessions.push((return_address.clone(), status));
                }
                None => callers.push((index, status)),
            }
        }
        let responses = Arc::new(BatchResponder {
            identity: self.identity.clone(),
            entries: transactions,
            sessions,
            now,
            metrics: self.metrics.clone(),
        });
        let respond: ResponseBuilder = {
            let responses = Arc::clone(&responses);
            Arc::new(move |results| responses.envelopes(results))
        };
        let batch = || Batch {
            entries: entries.clone(),
            conditions: conditions.clone(),
            consumed: consumed.clone(),
            respond: Arc::clone(&respond),
            respond_may_block: self.identity.key.is_remote(),
        };
        let (results, queued) = match self.commit_with_retries(batch, shutdown).await? {
            Ok(committed) => committed,
            Err(rejection) => return Ok(Err(rejection)),
        };
        self.record_metrics(requests, notarisations.iter().filter_map(|index| results.get(*index)));
        self.cut_offs.record(cut_offs, &results);
        self.conflicts.record(now, &entries, &results);
        sink(queued);
        if callers.is_empty() {
            return Ok(Ok(()));
        }
        // The results are durable. A caller that gets no response retries and receives the same
        // result.
        match responses.responses(callers.iter().map(|(_, request)| request), &results) {
            Ok(responses) => {
                for ((index, _), response) in callers.iter().zip(responses) {
                    if let Some(reply) = replies[*index].take() {
                        // The flow may have been killed in the meantime.
                        let _ = reply.send(response);
                    }
                }
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot sign the notary batch for local flows; the flows will retry"
            ),
        }
        Ok(Ok(()))
    }

    /// Makes one attempt to commit a batch of notarisation requests.
    ///
    /// A key in an HSM is probed first. Otherwise states would be recorded as spent during an HSM
    /// outage, although no requester can get a signature.
    async fn attempt(
        &self,
        batch: Batch,
    ) -> Result<(Vec<NotaryResult>, Vec<Queued>), AttemptError> {
        if self.identity.key.is_remote() {
            let key = self.identity.key.clone();
            let probe = move || key.sign(KEY_PROBE_MESSAGE);
            tasks::blocking("probing the notary's signing key", probe).await??;
        }
        Ok(self.provider.commit(batch).await?)
    }

    /// Commits a batch through the uniqueness provider and retries transient failures. The inner
    /// error means that the store rejected the batch.
    async fn commit_with_retries(
        &self,
        batch: impl Fn() -> Batch,
        shutdown: &Shutdown,
    ) -> Result<Result<(Vec<NotaryResult>, Vec<Queued>), UniquenessError>, FatalError> {
        let mut attempt = 0;
        loop {
            let (transient, error) = match self.attempt(batch()).await {
                Ok(committed) => return Ok(Ok(committed)),
                Err(AttemptError::Commit(error)) if error.is_rejection() => return Ok(Err(error)),
                Err(error) => (error.is_transient(), error_chain(&error)),
            };
            if !transient || attempt == MAX_RETRIES || shutdown.is_requested() {
                // The requests stay in the inbox for the next active instance.
                tracing::error!(error, "cannot commit a notary batch; stopping the notary");
                return Err(FatalError);
            }
            attempt += 1;
            self.metrics.retries.inc();
            tracing::warn!(attempt, error, "cannot commit a notary batch; retrying");
            tokio::select! {
                () = shutdown.requested() => {}
                () = tokio::time::sleep(RETRY_DELAY) => {}
            }
        }
    }

    fn record_metrics<'a>(
        &self,
        requests: &[RequestData],
        results: impl Iterator<Item = &'a NotaryResult>,
    ) {
        for result in results {
            match result {
                NotaryResult::Committed => self.metrics.commits.inc(),
                // A request that arrives after its cancellation or a cut-off is no attempted double spend.
                NotaryResult::Conflict(states) if states.keys().all(StateRef::is_marker) => {
                    self.metrics.rejections.inc();
                }
                NotaryResult::Conflict(_) => self.metrics.conflicts.inc(),
                NotaryResult::OutsideTimeWindow => self.metrics.rejections.inc(),
                NotaryResult::Undecided => self.metrics.overloads.inc(),
            }
        }
        for request in requests {
            match &request.validation {
                // Overload rejections are counted by the queue.
                Ok(_) | Err(NotaryError::Overloaded { .. }) => {}
                Err(_) => self.metrics.rejections.inc(),
            }
        }
    }
}

impl PendingRequest {
    fn state_count(&self) -> usize {
        let validated = self.data.validation.as_ref();
        validated.map_or(0, ValidatedRequest::state_count)
    }
}

impl From<DeclinedRequest> for PendingRequest {
    fn from(declined: DeclinedRequest) -> Self {
        Self {
            data: RequestData {
                validation: Err(declined.error),
                message: Some((declined.inbox, declined.return_address)),
                digest: None,
                invalid: None,
            },
            reply: None,
            ticket: Some(declined.ticket),
        }
    }
}
