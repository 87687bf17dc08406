//! Sends queued messages, with one [`PeerSender`] task per peer.
//!
//! A sender sleeps until its queue has messages. It then dials the peer's addresses in turn and
//! sends the queue over the connection ([`SenderLink`]). Any failure closes the connection. The
//! next connection resumes after the last accepted message, so messages are never lost or
//! reordered, but some may be sent twice.
//!
//! An unreachable peer is retried indefinitely with exponential backoff, and immediately when that
//! peer connects to this node.
//!
//! Only a shutdown timeout cancels the task. That loses at most the report of the last accepted
//! messages to the queue.

mod backoff;
pub(crate) mod dial;
mod link;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use tokio::time::{Instant, sleep, timeout};

use crate::context::Context;
use crate::peers::Peer;
use crate::queues::{Epoch, QueueError};
use crate::status::{Change, Direction, OutboundState};
use crate::transport::HostAndPort;
use backoff::ReconnectBackoff;
use dial::{DialError, Link, dial};
use link::{CloseReason, RejectedMessage, SenderLink};

/// How long a connection attempt runs before the peer's next address is dialled in parallel. The
/// first attempt then no longer counts against `Options::max_dialing`.
const DIAL_STAGGER: Duration = Duration::from_millis(500);

/// The task that delivers one peer's queue, across any number of connections.
pub(crate) struct PeerSender {
    context: Arc<Context>,
    peer: Arc<Peer>,
    shutdown: Shutdown,
    /// The epoch (the random id of the outbound queue) of the messages sent so far.
    epoch: Option<Epoch>,
    /// The highest message sequence number that the peer has accepted.
    accepted_up_to: u64,
    /// The highest sequence number that the outbound queue has recorded as accepted by the peer.
    reported_up_to: u64,
    /// The index of the peer address to try next.
    next_address: usize,
    backoff: ReconnectBackoff,
    /// The sequence number of the last rejected message that was logged as an error.
    logged_rejection: Option<u64>,
}

/// The result of trying all addresses of a peer.
enum DialOutcome {
    Connected(Box<Link>, HostAndPort),
    NoAddress,
    Failed,
    Stopped,
}

impl PeerSender {
    pub(crate) fn new(context: Arc<Context>, peer: Arc<Peer>, shutdown: Shutdown) -> Self {
        Self {
            context,
            peer,
            shutdown,
            epoch: None,
            accepted_up_to: 0,
            reported_up_to: 0,
            next_address: 0,
            backoff: ReconnectBackoff::default(),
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
                    tokio::select! {
                        biased;
                        () = self.shutdown.requested() => return,
                        () = self.peer.addresses_changed.notified() => continue,
                    }
                }
                DialOutcome::Failed => (self.reconnect_delay(), true),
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
                () = self.peer.addresses_changed.notified() => {}
                // An inbound connection does not shorten the delay after a rejection. Otherwise two
                // nodes that reject each other's messages would trigger each other's retries
                // endlessly.
                () = self.peer.reconnected.notified(), if is_unreachable => {}
                () = sleep(delay) => {}
            }
        }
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
        let (started, accepted_before) = (Instant::now(), self.accepted_up_to);
        let queue = self.context.queue.clone();
        let reason = SenderLink::new(self, &*queue, link).run().await;
        self.peer.state().unsettled = 0;
        self.publish(Change::Disconnected(reason.to_string()));
        self.report_accepted().await;
        // After a healthy connection, the peer's next address is tried immediately. A connection
        // that closes right after opening keeps the backoff, to avoid a tight loop.
        let made_progress = self.accepted_up_to != accepted_before;
        if made_progress
            || (!matches!(reason, CloseReason::Rejected(_))
                && started.elapsed() >= self.context.options.retry_min)
        {
            self.backoff = ReconnectBackoff::default();
        }
        match reason {
            CloseReason::Idle => {
                self.set_state(OutboundState::Idle);
                None
            }
            CloseReason::Stopped => None,
            CloseReason::Lost(_) | CloseReason::TimedOut => {
                self.set_last_error(reason.to_string());
                self.set_state(OutboundState::Waiting);
                (!self.backoff.is_reset()).then(|| (self.reconnect_delay(), true))
            }
            CloseReason::Rejected(rejected) => {
                if rejected.too_large && self.replace_oversized(&rejected).await {
                    self.set_state(OutboundState::Waiting);
                    return None;
                }
                let text = rejected.describe(&self.peer);
                if rejected.retry {
                    tracing::warn!(peer = %self.peer.name, "{text}");
                    self.set_state(OutboundState::Waiting);
                } else {
                    let sequence = rejected.sequence;
                    if self.logged_rejection.replace(sequence) == Some(sequence) {
                        tracing::debug!(peer = %self.peer.name, "{text}");
                    } else {
                        tracing::error!(peer = %self.peer.name, sequence, "{text}");
                    }
                    self.set_state(OutboundState::Rejected(sequence));
                }
                self.set_last_error(text);
                Some((self.next_delay(!rejected.retry), false))
            }
        }
    }

    /// Tries each address of the peer once, starting after the one that last succeeded. Attempts
    /// are staggered and the first to succeed wins, so an address that hangs, such as a powered-off
    /// host, does not block the others until its timeout. If the peer connects to this node
    /// meanwhile, the failed addresses are tried again.
    async fn dial_round(&mut self) -> DialOutcome {
        let addresses = self.peer.state().addresses.clone();
        if addresses.is_empty() {
            return DialOutcome::NoAddress;
        }
        let update_state = !matches!(self.peer.state().outbound, OutboundState::Rejected(_));
        let (outcome, after) = self.race_addresses(&addresses, update_state).await;
        self.next_address = after;
        if matches!(outcome, DialOutcome::Failed) {
            self.set_state(OutboundState::Waiting);
        }
        outcome
    }

    /// Runs staggered connection attempts to `addresses`. Returns the outcome and the index of the
    /// address with which the next round starts.
    async fn race_addresses(
        &self,
        addresses: &[HostAndPort],
        update_state: bool,
    ) -> (DialOutcome, usize) {
        let first = self.next_address % addresses.len();
        let indexes = (0..addresses.len()).map(|offset| (first + offset) % addresses.len());
        let mut order: VecDeque<_> = indexes.collect();
        let (mut attempts, mut failed) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(index) = order.pop_front() {
                let address = &addresses[index];
                attempts.push(async move { (index, self.dial(address, update_state).await) });
            }
            loop {
                let more = !order.is_empty();
                tokio::select! {
                    biased;
                    () = self.shutdown.requested() => return (DialOutcome::Stopped, first),
                    Some((index, dialled)) = attempts.next() => match dialled {
                        Ok(link) => {
                            let address = addresses[index].clone();
                            return (DialOutcome::Connected(Box::new(link), address), index + 1);
                        }
                        Err(error) => {
                            let (address, error) = (&addresses[index], error_chain(&error));
                            tracing::debug!(peer = %self.peer.name, %address, "{error}");
                            self.set_last_error(error);
                            failed.push(index);
                            if more {
                                break;
                            }
                            if attempts.is_empty() {
                                return (DialOutcome::Failed, first);
                            }
                        }
                    },
                    // An address that just failed may belong to the standby that has now replaced
                    // the instance that hangs.
                    () = self.peer.reconnected.notified(), if !failed.is_empty() => {
                        // A peer that reconnects repeatedly must not keep this round alive with
                        // outdated addresses.
                        if self.peer.state().addresses != addresses {
                            return (DialOutcome::Failed, first);
                        }
                        order.extend(failed.drain(..));
                        break;
                    }
                    () = sleep(DIAL_STAGGER), if more => break,
                }
            }
        }
    }

    /// Dials one address. Concurrent attempts are limited across all peers, so that handshakes
    /// after a local failover do not starve other work. An attempt that hangs releases its permit
    /// after `DIAL_STAGGER`.
    async fn dial(&self, address: &HostAndPort, update_state: bool) -> Result<Link, DialError> {
        let permit = self.context.dialing.acquire().await;
        let permit = permit.expect("the semaphore is never closed");
        if update_state {
            self.set_state(OutboundState::Connecting(address.clone()));
        }
        let mut dialled = pin!(dial(&self.context, &self.peer.name, address));
        if let Ok(result) = timeout(DIAL_STAGGER, &mut dialled).await {
            return result;
        }
        drop(permit);
        dialled.await
    }

    /// Requests the outbound queue to replace an oversized message with a smaller one, so that
    /// later messages can be sent. Returns whether the replacement succeeded.
    async fn replace_oversized(&self, rejected: &RejectedMessage) -> bool {
        let (queue, peer) = (&self.context.queue, &self.peer.name);
        let replaced = queue.replace_oversized(peer, rejected.sequence, rejected.reason());
        let replaced = replaced.await.inspect_err(|error| self.queue_failed(error));
        replaced.is_ok()
    }

    /// Reports to the outbound queue which messages the peer has accepted, so that it can delete
    /// them. A failed report is retried with the next connection.
    async fn report_accepted(&mut self) {
        if self.reported_up_to >= self.accepted_up_to {
            return;
        }
        let queue = &self.context.queue;
        match queue.settled(&self.peer.name, self.accepted_up_to).await {
            Ok(()) => self.reported_up_to = self.accepted_up_to,
            Err(error) => self.queue_failed(&error),
        }
    }

    fn queue_failed(&self, error: &QueueError) {
        let (peer, error) = (&self.peer.name, error_chain(error));
        let text = format!("the outbound queue to {peer} failed: {error}");
        tracing::warn!(peer = %self.peer.name, "{text}");
        self.set_last_error(text);
    }

    fn record_accepted(&mut self, sequence: u64) {
        self.accepted_up_to = sequence;
        self.peer.accepted.fetch_add(1, Ordering::Relaxed);
        let mut state = self.peer.state();
        state.accepted_up_to = sequence;
        state.last_error = None;
    }

    fn reconnect_delay(&mut self) -> Duration {
        let reconnected_at = self.peer.state().reconnected_at;
        self.backoff.reset_if_reconnected(reconnected_at);
        self.next_delay(false)
    }

    fn next_delay(&mut self, grow_immediately: bool) -> Duration {
        let (options, entropy) = (&self.context.options, &self.context.entropy);
        self.backoff
            .next_delay(Instant::now(), options, entropy, grow_immediately)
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
