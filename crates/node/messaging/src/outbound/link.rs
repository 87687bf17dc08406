//! Sends a peer's queued messages over one AMQP connection.
//!
//! Messages are fetched in order and pipelined up to a window. Dispositions are processed in order,
//! and accepted messages are reported to the queue. All waiting happens in one function that
//! returns an event, and the events are handled synchronously.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fe2o3_amqp::link::delivery::DeliveryFut;
use fe2o3_amqp::link::{LinkStateError, SendError};
use fe2o3_amqp::types::definitions::{ErrorCondition, LinkError};
use fe2o3_amqp::types::messaging::Outcome;
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, Interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::PeerSender;
use super::dial::Link;
use crate::amqp::message::{add_witness, pack};
use crate::amqp::{describe_amqp_error, describe_close, idle_check};
use crate::options::MESSAGE_OVERHEAD_BYTES;
use crate::peers::Peer;
use crate::queues::{MessageId, OutboundQueue, Outgoing, PerStream, QueueError};
use crate::streams::SendPermit;

/// Maximum number of messages per fetch from a peer's outbound queue.
const FETCH_LIMIT: usize = 128;
/// The target size in bytes of one fetch from the outbound queue. The message count is derived from
/// it and from the size of the most recently fetched message.
const FETCH_BYTES: usize = 8 * 1024 * 1024;
/// Number of messages in the first fetch from the outbound queue, before their sizes are known.
const FIRST_FETCH_LIMIT: usize = 16;
/// How long to wait for AMQP link credit before retrying the send. The AMQP library can miss the
/// arrival of credit, and a retry detects it.
const CREDIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A message up to this size is passed to the AMQP library in a few frames without yielding, so a
/// timeout while waiting for credit cannot leave it half sent.
const SMALL_MESSAGE_BYTES: usize = 64 * 1024;
/// Delay before retrying after a read of the outbound queue failed.
const QUEUE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of AMQP transfer frames on one connection before it is reopened. This stays far
/// below the limit of the AMQP library's 32-bit counter, which does not wrap.
const MAX_TRANSFERS: u64 = 1 << 30;
/// The assumed minimum size of an AMQP transfer frame in bytes, used to estimate the number of
/// transfers without knowing the peer's frame size.
const TRANSFER_BYTES: u64 = 4096;

const NO_CREDIT: &str = "timed out waiting for link credit from the peer";

/// The reason why an outbound connection was closed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CloseReason {
    /// There was nothing to send for `Options::idle_close`. The next message reconnects.
    #[error("the connection was idle")]
    Idle,
    /// The connection closed because the node is shutting down and no sent message is
    /// unacknowledged.
    #[error("this node is stopping")]
    Stopped,
    /// This instance has adopted streams that need a newer connection, and no sent message is
    /// unacknowledged.
    #[error("this instance has adopted partitions, which need a new connection")]
    Outdated,
    /// The connection failed, or the peer closed it.
    #[error("{0}")]
    Lost(String),
    /// Nothing was received from the peer within the idle timeout, so no graceful close is
    /// attempted.
    #[error("nothing was received from the peer within the idle timeout")]
    TimedOut,
    /// Another connection was opened while this one was silent.
    #[error("the peer stopped responding on this connection, and accepted another one")]
    Silent,
    /// The peer rejected a message, or the message exceeds a size limit.
    #[error("message {} was {}rejected", .0.id, if .0.retry { "temporarily " } else { "" })]
    Rejected(RejectedMessage),
}

#[derive(Debug)]
pub(super) struct RejectedMessage {
    pub(super) id: MessageId,
    reason: Option<String>,
    pub(super) retry: bool,
    /// Whether the rejected message is known to exceed the local or the peer's size limit.
    pub(super) too_large: bool,
}

/// The signals for replacing an outdated connection: one that opened before the last adoption.
#[derive(Default)]
pub(super) struct Renewal {
    /// The old connection triggers this when it has messages to send. An idle one is not replaced.
    pub(super) requested: CancellationToken,
    /// Triggered when the new connection is open or overdue. The old one then drains and closes.
    pub(super) finished: CancellationToken,
}

/// The state machine that sends queued messages over one connection to a peer.
pub(super) struct SenderLink<'a> {
    owner: &'a PeerSender,
    queue: &'a dyn OutboundQueue,
    link: Link,
    renewal: &'a Renewal,
    /// Messages that were sent and await the peer's acknowledgement, in order.
    in_flight: VecDeque<InFlight>,
    in_flight_bytes: usize,
    /// Messages that were fetched from the queue but not sent yet.
    unsent: VecDeque<Outgoing>,
    /// The sequence number of each stream's last fetched message, or 0.
    fetched_up_to: PerStream<u64>,
    /// Whether the peer's outbound queue may hold messages that have not been fetched.
    may_have_more: bool,
    fetch_limit: usize,
    fetching: Option<FetchFuture<'a>>,
    queue_retry_at: Option<Instant>,
    transfers: u64,
    /// The last witness that was sent on this connection.
    sent_witness: Option<Arc<[u8]>>,
    no_credit_since: Option<Instant>,
    idle_since: Instant,
    idle_check: Interval,
    /// Set once the connection stops sending. It closes for this reason when `in_flight` is empty.
    draining: Option<CloseReason>,
}

struct InFlight {
    id: MessageId,
    bytes: usize,
    disposition: DeliveryFut<Disposition>,
    _permit: SendPermit,
}

type Disposition = Result<Outcome, SendError>;
type FetchFuture<'a> = BoxFuture<'a, Result<Vec<Outgoing>, QueueError>>;

/// An event that a [`SenderLink`] handles.
enum SenderEvent {
    Disposition(Disposition),
    Fetched(Result<Vec<Outgoing>, QueueError>),
    /// A new message was added to the peer's outbound queue.
    Woken,
    /// The delay before retrying a failed queue operation, or a send without AMQP credit, elapsed.
    Retry,
    IdleCheck,
    Drain(CloseReason),
    /// The peer closed the link or the connection, or the connection broke.
    Closed(String),
}

/// The result of passing a message to the AMQP link.
enum TransferResult {
    Sent(DeliveryFut<Disposition>),
    /// The peer has granted no AMQP link credit for another message.
    NoCredit,
    /// The message exceeds the local or the peer's size limit.
    TooLarge(String),
    Broken(String),
}

impl<'a> SenderLink<'a> {
    pub(super) fn new(owner: &'a PeerSender, link: Link, renewal: &'a Renewal) -> Self {
        let idle_check = idle_check(owner.context.options.idle_timeout);
        Self {
            fetched_up_to: PerStream::default(),
            owner,
            queue: &*owner.context.queue,
            link,
            renewal,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            unsent: VecDeque::new(),
            may_have_more: true,
            fetch_limit: FIRST_FETCH_LIMIT,
            fetching: None,
            queue_retry_at: None,
            transfers: 0,
            sent_witness: None,
            no_credit_since: None,
            idle_since: Instant::now(),
            idle_check,
            draining: None,
        }
    }

    /// Sends queued messages until the connection closes, and returns the reason.
    pub(super) async fn run(mut self) -> CloseReason {
        let reason = loop {
            if let Some(reason) = self.advance().await {
                break reason;
            }
            let event = self.next_event().await;
            if let Some(reason) = self.handle_event(event) {
                break reason;
            }
        };
        self.close(reason).await
    }

    /// Processes the peer's acknowledgements, sends messages, and starts any due fetch from the
    /// outbound queue. Returns a reason if the connection must be closed.
    async fn advance(&mut self) -> Option<CloseReason> {
        // Process all available dispositions in one wake-up.
        while let Some(first) = self.in_flight.front_mut()
            && let Some(disposition) = (&mut first.disposition).now_or_never()
        {
            if let Some(close_reason) = self.handle_disposition(disposition) {
                return Some(close_reason);
            }
        }
        if self.may_have_more && self.link.generation < self.owner.context.streams.generation() {
            self.renewal.requested.cancel();
        }
        let close_reason = self.send().await;
        self.owner.peer.state().unsettled = self.in_flight.len();
        if close_reason.is_some() {
            return close_reason;
        }
        self.queue_retry_at.take_if(|until| *until <= Instant::now());
        let peer = &self.owner.peer.name;
        let should_fetch =
            self.may_have_more && self.unsent.len() < self.fetch_limit && self.draining.is_none();
        if self.fetching.is_none() && should_fetch && self.queue_retry_at.is_none() {
            let mut after = self.fetched_up_to.clone();
            self.owner.context.streams.skip_unusable(&mut after, self.link.generation);
            self.fetching = Some(self.queue.fetch(peer, after, self.fetch_limit));
        }
        if self.draining.is_some() && self.in_flight.is_empty() {
            return self.draining.take();
        }
        if self.is_busy() {
            self.idle_since = Instant::now();
        }
        None
    }

    /// Returns whether messages remain to be fetched, sent or acknowledged. The connection must stay
    /// open for such work, because no wake-up would restart it.
    fn is_busy(&self) -> bool {
        self.may_have_more
            || self.fetching.is_some()
            || !self.unsent.is_empty()
            || !self.in_flight.is_empty()
            || self.renewal.requested.is_cancelled()
    }

    /// Sends queued messages as far as the unacknowledged-message limit and AMQP link credit allow.
    async fn send(&mut self) -> Option<CloseReason> {
        let options = &self.owner.context.options;
        let window = options.window;
        let window_bytes = options.window_bytes;
        while let Some(outgoing) = self.unsent.front().filter(|_| self.draining.is_none()) {
            let id = outgoing.id;
            let bytes = outgoing.body.len();
            let Some(permit) = self.owner.context.streams.permit(id.stream, self.link.generation)
            else {
                // The stream has been released or adopted since the fetch.
                self.unsent.pop_front();
                self.no_credit_since = None;
                continue;
            };
            let full =
                self.in_flight.len() >= window || self.in_flight_bytes + bytes > window_bytes;
            if full && !self.in_flight.is_empty() {
                return None;
            }
            if self.transfers > MAX_TRANSFERS {
                let text = "the connection reached its transfer limit and is being reopened";
                let drained = self.in_flight.is_empty();
                return drained.then(|| CloseReason::Lost(text.to_owned()));
            }
            match self.transfer_next().await {
                TransferResult::Sent(disposition) => {
                    self.unsent.pop_front();
                    self.in_flight.push_back(InFlight { id, bytes, disposition, _permit: permit });
                    self.in_flight_bytes += bytes;
                    self.transfers += bytes as u64 / TRANSFER_BYTES + 1;
                    self.no_credit_since = None;
                    self.owner.peer.sent.fetch_add(1, Ordering::Relaxed);
                }
                TransferResult::NoCredit => {
                    let since = *self.no_credit_since.get_or_insert_with(Instant::now);
                    let credit_timeout = self.owner.context.options.idle_timeout;
                    return (self.in_flight.is_empty() && since.elapsed() > credit_timeout)
                        .then(|| CloseReason::Lost(NO_CREDIT.to_owned()));
                }
                // Wait for the dispositions of the earlier messages first.
                TransferResult::TooLarge(_) if !self.in_flight.is_empty() => return None,
                TransferResult::TooLarge(reason) => {
                    return Some(CloseReason::Rejected(RejectedMessage {
                        id,
                        reason: Some(reason),
                        retry: false,
                        too_large: true,
                    }));
                }
                TransferResult::Broken(reason) => return Some(CloseReason::Lost(reason)),
            }
        }
        None
    }

    /// Returns the largest message body in bytes that both this node and the peer allow. The limit
    /// negotiated on the link also includes the message header.
    fn max_body_bytes(&self) -> usize {
        let local_limit = self.owner.context.options.max_message_bytes;
        match self.link.sender.max_message_size() {
            None => local_limit,
            Some(agreed) => usize::try_from(agreed)
                .unwrap_or(usize::MAX)
                .saturating_sub(MESSAGE_OVERHEAD_BYTES)
                .min(local_limit),
        }
    }

    /// Passes the first unsent message to the AMQP link.
    async fn transfer_next(&mut self) -> TransferResult {
        let Some(outgoing) = self.unsent.front() else {
            return TransferResult::NoCredit;
        };
        let options = &self.owner.context.options;
        let size = outgoing.body.len();
        let limit = self.max_body_bytes();
        if size > limit {
            let whose =
                if limit < options.max_message_bytes { "the peer's" } else { "this node's" };
            return TransferResult::TooLarge(format!(
                "it has {size} bytes, and {whose} limit is {limit}"
            ));
        }
        let credit_timeout =
            if size <= SMALL_MESSAGE_BYTES { CREDIT_POLL_INTERVAL } else { options.idle_timeout };
        let mut packed = pack(&options.own_name, &self.owner.peer.name, outgoing);
        let witness = self.queue.witness();
        if let Some(witness) = witness.as_ref().filter(|_| witness != self.sent_witness) {
            add_witness(&mut packed, witness);
        }
        match timeout(credit_timeout, self.link.sender.send_batchable(packed)).await {
            Ok(Ok(disposition)) => {
                self.sent_witness = witness;
                TransferResult::Sent(disposition)
            }
            Ok(Err(SendError::MessageSizeExceeded(exceeded))) => TransferResult::TooLarge(format!(
                "with its header it has {} bytes, and the peer's limit is {}",
                exceeded.size, exceeded.max_size
            )),
            Ok(Err(error)) => TransferResult::Broken(describe_send_error(&error)),
            // A large message may be half sent, and the next message would be read as its
            // continuation, so the connection must close.
            Err(_) if size > SMALL_MESSAGE_BYTES => TransferResult::Broken(NO_CREDIT.to_owned()),
            Err(_) => TransferResult::NoCredit,
        }
    }

    /// Waits for the next event on the outbound connection. This method is cancellation-safe.
    async fn next_event(&mut self) -> SenderEvent {
        let Self { owner, link, renewal, in_flight, fetching, idle_check, .. } = self;
        let needs_credit = self.no_credit_since.is_some();
        let is_fetching = fetching.is_some();
        let is_draining = self.draining.is_some();
        let retry_at = self.queue_retry_at;
        let oldest = in_flight.front_mut().map(|first| &mut first.disposition);
        let retry = retry_at.map(|until| Box::pin(sleep_until(until)));
        tokio::select! {
            biased;
            disposition = await_or_pending(oldest) => SenderEvent::Disposition(disposition),
            fetched = await_or_pending(fetching.as_mut()) => SenderEvent::Fetched(fetched),
            () = owner.shutdown.requested(), if !is_draining => SenderEvent::Drain(CloseReason::Stopped),
            () = renewal.finished.cancelled(), if !is_draining => SenderEvent::Drain(CloseReason::Outdated),
            ended = link.connection.on_close() => SenderEvent::Closed(match ended {
                Ok(()) => "the peer has closed the connection".to_owned(),
                Err(error) => describe_close(&error),
            }),
            detached = link.sender.on_detach() => SenderEvent::Closed(error_chain(&detached)),
            // Leave a wake-up pending during a fetch, because the fetch may not include the message
            // that the wake-up announces.
            () = owner.peer.wake.notified(), if !is_fetching => SenderEvent::Woken,
            _ = idle_check.tick() => SenderEvent::IdleCheck,
            () = await_or_pending(retry) => SenderEvent::Retry,
            () = sleep(CREDIT_POLL_INTERVAL / 10), if needs_credit => SenderEvent::Retry,
        }
    }

    fn handle_event(&mut self, event: SenderEvent) -> Option<CloseReason> {
        match event {
            SenderEvent::Disposition(disposition) => return self.handle_disposition(disposition),
            SenderEvent::Fetched(fetched) => {
                self.fetching = None;
                match fetched {
                    Ok(messages) => return self.handle_fetched(messages),
                    Err(error) => self.queue_failed(&error),
                }
            }
            SenderEvent::Woken => self.may_have_more = true,
            SenderEvent::Retry => {}
            SenderEvent::Drain(reason) => {
                self.draining = Some(reason);
                self.fetching = None;
            }
            SenderEvent::IdleCheck => {
                let options = &self.owner.context.options;
                if self.link.monitor.idle_time() > options.idle_timeout {
                    return Some(CloseReason::TimedOut);
                }
                if !self.is_busy() && self.idle_since.elapsed() > options.idle_close {
                    return Some(CloseReason::Idle);
                }
            }
            SenderEvent::Closed(reason) => return Some(CloseReason::Lost(reason)),
        }
        None
    }

    fn handle_fetched(&mut self, messages: Vec<Outgoing>) -> Option<CloseReason> {
        // An empty fetch means that the queue is drained until the next wake-up. A wake-up during
        // the fetch is still pending.
        self.may_have_more = !messages.is_empty();
        for outgoing in messages {
            let id = outgoing.id;
            let previous = self.fetched_up_to[id.stream];
            if id.sequence <= previous {
                let text = format!("it returned message {id} after message {previous}");
                self.queue_failed(&QueueError::new(text));
                break;
            }
            // A stream's first message on a connection may have any sequence number.
            if previous != 0 && id.sequence - previous > 1 {
                // Another instance has delivered the messages in between, so they will never be
                // fetched. If they were lost instead, the receiver rejects the gap.
                return Some(CloseReason::Lost(format!("the queue continues at message {id}")));
            }
            self.fetched_up_to[id.stream] = id.sequence;
            let fetch_count = FETCH_BYTES / outgoing.body.len().max(1);
            self.fetch_limit = fetch_count.clamp(1, FETCH_LIMIT);
            self.unsent.push_back(outgoing);
        }
        None
    }

    fn queue_failed(&mut self, error: &QueueError) {
        self.owner.queue_failed(error);
        self.may_have_more = true;
        self.queue_retry_at = Some(Instant::now() + QUEUE_RETRY_DELAY);
    }

    /// Handles the peer's AMQP acceptance or rejection of the oldest unacknowledged message.
    fn handle_disposition(&mut self, disposition: Disposition) -> Option<CloseReason> {
        let first = self.in_flight.pop_front()?;
        self.in_flight_bytes -= first.bytes;
        let rejection = |reason, retry| {
            Some(CloseReason::Rejected(RejectedMessage {
                id: first.id,
                reason,
                retry,
                too_large: false,
            }))
        };
        match disposition {
            Ok(Outcome::Accepted(_)) => {
                self.owner.record_accepted(first.id);
                None
            }
            Ok(Outcome::Rejected(rejected)) => {
                rejection(rejected.error.as_ref().map(describe_amqp_error), false)
            }
            Ok(Outcome::Released(_) | Outcome::Modified(_)) => rejection(None, true),
            Err(SendError::LinkStateError(LinkStateError::RemoteClosedWithError(error)))
                if error.condition == ErrorCondition::LinkError(LinkError::MessageSizeExceeded) =>
            {
                // The oversized message may be a later one, so this message must not be marked as
                // too large.
                rejection(Some(describe_amqp_error(&error)), false)
            }
            Err(error) => Some(CloseReason::Lost(describe_send_error(&error))),
            #[allow(
                unreachable_patterns,
                reason = "the AMQP library has more outcomes when its transaction feature is \
                     enabled"
            )]
            Ok(_) => {
                Some(CloseReason::Lost("the peer sent an unexpected delivery outcome".to_owned()))
            }
        }
    }

    /// Closes the connection and returns the close reason, refined by any error that the peer
    /// reported.
    async fn close(self, close_reason: CloseReason) -> CloseReason {
        let graceful = !matches!(close_reason, CloseReason::TimedOut);
        let peer_reason = self.link.close(graceful).await;
        match close_reason {
            CloseReason::Lost(reason) => CloseReason::Lost(peer_reason.unwrap_or(reason)),
            CloseReason::Rejected(mut rejected) => {
                rejected.reason = rejected.reason.or(peer_reason);
                CloseReason::Rejected(rejected)
            }
            other => other,
        }
    }
}

/// Awaits `future`, or waits forever if it is `None`.
async fn await_or_pending<F: Future + Unpin>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}

fn describe_send_error(error: &SendError) -> String {
    match error {
        SendError::LinkStateError(
            LinkStateError::RemoteClosedWithError(error)
            | LinkStateError::RemoteDetachedWithError(error),
        ) => describe_amqp_error(error),
        SendError::LinkStateError(_) => "the connection broke".to_owned(),
        other => error_chain(other),
    }
}

impl RejectedMessage {
    pub(super) fn reason(&self) -> &str {
        self.reason.as_deref().unwrap_or("no reason was given")
    }

    pub(super) fn describe(&self, peer: &Peer) -> String {
        let id = self.id;
        let name = &peer.name;
        let reason = self.reason();
        if self.retry {
            format!("{name} cannot accept message {id} at the moment: {reason}")
        } else {
            format!(
                "message {id} to {name} was rejected: {reason}. It stays queued and \
                 will be retried, and later messages are blocked until the cause is fixed"
            )
        }
    }
}
