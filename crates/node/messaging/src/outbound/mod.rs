//! Sends queued messages, with one [`PeerSender`] task per peer.
//!
//! A sender sleeps until its queue has messages. It then dials the peer's addresses in turn and
//! sends the queue over the connection ([`SenderLink`]). Any failure closes the connection. The
//! next connection resumes each stream after its last accepted message, so messages are never lost
//! or reordered, but some may be sent twice.
//!
//! An unreachable peer is retried indefinitely with exponential backoff, and immediately when that
//! peer connects to this node. A connection that goes silent is replaced ([`silence`]). So is one
//! that opened before this instance adopted a stream ([`crate::streams`]).
//!
//! Only a stop timeout cancels the task. The unacknowledged messages then stay in the queue.

mod backoff;
pub(crate) mod dial;
mod dialer;
mod link;
mod silence;

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;
use crate::peers::Peer;
use crate::queues::{MessageId, PerStream, QueueError};
use crate::status::{Change, Direction, OutboundState};
use crate::transport::HostAndPort;
use backoff::Failure;
use dial::Link;
use dialer::{DialOutcome, Dialer};
use link::{CloseReason, RejectedMessage, Renewal, SenderLink};

/// How long an outdated connection stays open while no new one opens, in connect timeouts. It must
/// close eventually, because it may hold the last slot that the peer's `max_connections` allows.
const RENEWAL_CONNECT_TIMEOUTS: u32 = 3;

/// The task that delivers one peer's queue, across any number of connections.
pub(crate) struct PeerSender {
    context: Arc<Context>,
    peer: Arc<Peer>,
    shutdown: Shutdown,
    dialer: Dialer,
    /// The connection that was opened while the previous one was silent or outdated.
    replacement: Option<(Box<Link>, HostAndPort)>,
    /// The number of consecutive connections that were replaced before they delivered anything.
    silent_connections: u32,
    /// The last rejected message that was logged as an error.
    logged_rejection: Option<MessageId>,
}

impl PeerSender {
    pub(crate) fn new(context: Arc<Context>, peer: Arc<Peer>, shutdown: Shutdown) -> Self {
        Self {
            dialer: Dialer::new(context.clone(), peer.clone(), shutdown.clone()),
            context,
            peer,
            shutdown,
            replacement: None,
            silent_connections: 0,
            logged_rejection: None,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            self.set_state(OutboundState::Idle);
            if self.shutdown.run(self.peer.wake.notified()).await.is_none() {
                break;
            }
            self.deliver_queue().await;
            if self.shutdown.is_requested() {
                break;
            }
        }
        self.set_state(OutboundState::Stopped);
    }

    /// Connects to the peer and sends queued messages, reconnecting as needed, until the sender is
    /// idle or shutdown is requested.
    async fn deliver_queue(&mut self) {
        let mut ownership_changes = self.context.streams.changes();
        loop {
            let (delay, is_unreachable) = match self.dial_round().await {
                DialOutcome::Stopped => return,
                DialOutcome::NoAddress => {
                    self.set_state(OutboundState::NoAddress);
                    self.set_last_error(format!(
                        "no address of {} is known; check that its node info is in the \
                         network map",
                        self.peer.name
                    ));
                    (Duration::MAX, false)
                }
                DialOutcome::Failed => (self.dialer.next_delay(Failure::Unreachable), true),
                DialOutcome::Connected(link, address) => {
                    match self.run_connection(*link, address).await {
                        Some(delay) => delay,
                        None if self.shutdown.is_requested() || self.is_idle() => return,
                        None => continue,
                    }
                }
            };
            tokio::select! {
                biased;
                () = self.shutdown.requested() => return,
                () = ownership_changes.next() => {
                    if self.is_queue_empty().await {
                        self.peer.state().last_error = None;
                        self.dialer.reset_backoff();
                        return;
                    }
                }
                () = self.peer.addresses_changed.notified() => {}
                // An inbound connection does not shorten the delay after a rejection. Otherwise two
                // nodes that reject each other's messages would trigger each other's retries
                // endlessly.
                () = self.peer.reconnected.notified(), if is_unreachable => {}
                () = sleep(delay) => {}
            }
        }
    }

    /// Returns whether no message is waiting, as when other instances have taken all of them over.
    async fn is_queue_empty(&self) -> bool {
        // The fetch covers an earlier wake-up, which would otherwise start another dial.
        let _ = self.peer.wake.notified().now_or_never();
        let fetch = self.context.queue.fetch(&self.peer.name, PerStream::default(), 1);
        matches!(self.shutdown.run(fetch).await, Some(Ok(messages)) if messages.is_empty())
    }

    /// Sends messages over one connection until it closes. Returns the delay before the next
    /// attempt and whether the peer counts as unreachable, or `None` if no delay is needed.
    async fn run_connection(
        &mut self,
        link: Link,
        address: HostAndPort,
    ) -> Option<(Duration, bool)> {
        self.set_state(OutboundState::Connected(address.clone()));
        self.publish(Change::Connected(address));
        let started = Instant::now();
        let accepted_before = self.peer.accepted.load(Ordering::Relaxed);
        let generation = link.generation;
        let reason = self.send_until_replaced(link).await;
        self.peer.state().unsettled = 0;
        self.publish(Change::Disconnected(reason.to_string()));
        // After a healthy connection, the peer's next address is tried immediately. A connection
        // that closes right after opening keeps the backoff, to avoid a tight loop.
        let made_progress = self.peer.accepted.load(Ordering::Relaxed) != accepted_before;
        if made_progress {
            self.silent_connections = 0;
        }
        if made_progress
            || (!matches!(reason, CloseReason::Rejected(_))
                && started.elapsed() >= self.context.options.retry_min)
        {
            self.dialer.reset_backoff();
        }
        match reason {
            CloseReason::Idle => {
                self.set_state(OutboundState::Idle);
                None
            }
            CloseReason::Stopped | CloseReason::Outdated => None,
            CloseReason::Silent => {
                self.silent_connections += u32::from(!made_progress);
                None
            }
            CloseReason::Lost(_) | CloseReason::TimedOut => {
                self.set_last_error(reason.to_string());
                self.set_state(OutboundState::Waiting);
                let is_backing_off = self.dialer.is_backing_off();
                is_backing_off.then(|| (self.dialer.next_delay(Failure::Unreachable), true))
            }
            CloseReason::Rejected(rejected) => {
                // Without a permit, the stream has moved, and its owner sends the message again.
                let permit = self.context.streams.permit(rejected.id.stream, generation);
                if permit.is_none() || rejected.too_large && self.replace_oversized(&rejected).await
                {
                    self.set_state(OutboundState::Waiting);
                    return None;
                }
                let text = rejected.describe(&self.peer);
                let failure = if rejected.retry {
                    tracing::warn!(peer = %self.peer.name, "{text}");
                    self.set_state(OutboundState::Waiting);
                    Failure::TemporaryRejection
                } else {
                    let sequence = rejected.id.sequence;
                    if self.logged_rejection.replace(rejected.id) == Some(rejected.id) {
                        tracing::debug!(peer = %self.peer.name, "{text}");
                    } else {
                        tracing::error!(peer = %self.peer.name, sequence, "{text}");
                    }
                    self.set_state(OutboundState::Rejected(sequence));
                    Failure::PermanentRejection
                };
                self.set_last_error(text);
                Some((self.dialer.next_delay(failure), false))
            }
        }
    }

    /// Sends messages over `link`, and opens a replacement if it goes silent or becomes outdated.
    async fn send_until_replaced(&mut self, link: Link) -> CloseReason {
        let peer = self.peer.clone();
        let idle = link.monitor.idle_clock();
        let mut dialer = self.dialer.clone();
        let replacing =
            silence::find_replacement(&mut dialer, &peer, idle, self.silent_connections);
        let renewal = Renewal::default();
        let mut renewing_dialer = self.dialer.at_last_address();
        let renewal_timeout = self.context.options.connect_timeout * RENEWAL_CONNECT_TIMEOUTS;
        let mut successor = None;
        let renewing = async {
            renewal.requested.cancelled().await;
            renewing_dialer.reset_backoff();
            successor = timeout(renewal_timeout, renewing_dialer.connect()).await.ok();
            match successor {
                Some(_) => peer.state().last_error = None,
                None => tracing::warn!(peer = %peer.name,
                    "the messages of adopted partitions need a new connection, but none has opened \
                     in {renewal_timeout:.0?}; closing the old one and trying again"),
            }
            renewal.finished.cancel();
            pending::<!>().await
        };
        // Dropping the link aborts its connection.
        let (reason, replacement) = tokio::select! {
            biased;
            reason = SenderLink::new(self, link, &renewal).run() => (reason, None),
            replacement = replacing => (CloseReason::Silent, Some(replacement)),
            never = renewing => match never {},
        };
        match reason {
            CloseReason::Silent => {
                self.dialer = dialer;
                self.replacement = replacement;
            }
            CloseReason::Outdated => {
                self.dialer = renewing_dialer;
                self.replacement = successor;
            }
            // Drop any successor. It would resend unacknowledged messages that the peer stored after
            // the successor opened, and the peer rejects such duplicates.
            _ => {}
        }
        reason
    }

    /// Returns the connection that has replaced the previous one, or tries the peer's addresses.
    async fn dial_round(&mut self) -> DialOutcome {
        if let Some((link, address)) = self.replacement.take() {
            return DialOutcome::Connected(link, address);
        }
        let update_state = !matches!(self.peer.state().outbound, OutboundState::Rejected(_));
        let outcome = self.dialer.round(update_state).await;
        if matches!(outcome, DialOutcome::Failed) {
            self.set_state(OutboundState::Waiting);
        }
        outcome
    }

    /// Requests the outbound queue to replace an oversized message with a smaller one, so that
    /// later messages can be sent. Returns whether the replacement succeeded.
    async fn replace_oversized(&self, rejected: &RejectedMessage) -> bool {
        let queue = &self.context.queue;
        let peer = &self.peer.name;
        let replaced = queue.replace_oversized(peer, rejected.id, rejected.reason());
        let replaced = replaced.await.inspect_err(|error| self.queue_failed(error));
        replaced.is_ok()
    }

    fn queue_failed(&self, error: &QueueError) {
        let peer = &self.peer.name;
        let error = error_chain(error);
        let text = format!("the outbound queue to {peer} failed: {error}");
        tracing::warn!(peer = %self.peer.name, "{text}");
        self.set_last_error(text);
    }

    fn record_accepted(&self, id: MessageId) {
        self.peer.accepted.fetch_add(1, Ordering::Relaxed);
        self.peer.state().last_error = None;
        self.context.queue.settled(&self.peer.name, id);
    }

    fn publish(&self, change: Change) {
        let peers = &self.context.peers;
        peers.publish(&self.peer.name, Direction::Outbound, change);
    }

    fn set_state(&self, state: OutboundState) {
        self.peer.state().outbound = state;
    }

    fn is_idle(&self) -> bool {
        self.peer.state().outbound == OutboundState::Idle
    }

    fn set_last_error(&self, reason: String) {
        self.peer.state().last_error = Some(reason);
    }
}
