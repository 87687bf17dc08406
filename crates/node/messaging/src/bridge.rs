//! The outbound bridge: one task per peer, which delivers that peer's queued messages.
//!
//! A bridge sleeps until its queue has messages. It then dials the peer's addresses in turn and
//! sends the queue over the connection ([`SenderLink`]). Any failure closes the connection. The
//! next connection resumes after the last accepted message, so messages are never lost or
//! reordered, but some may be sent twice.
//!
//! An unreachable peer is retried indefinitely with exponential backoff, and immediately when that
//! peer connects to this node.
//!
//! Only a shutdown timeout cancels the task. That loses at most the report of the last accepted
//! messages to the queue.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Entropy, Shutdown};
use tokio::time::{Instant, sleep, timeout};

use crate::dial::{DialError, Link, dial};
use crate::exchange::{Epoch, QueueError};
use crate::options::{HostAndPort, Options};
use crate::sender_link::{CloseReason, RejectedMessage, SenderLink};
use crate::service::{Peer, Shared};
use crate::status::{BridgeState, Change, Direction};

/// How long a connection attempt holds its dial permit and delays the attempt on the peer's next
/// address.
const DIAL_STAGGER: Duration = Duration::from_millis(500);

pub(crate) struct Bridge {
    pub(crate) shared: Arc<Shared>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) shutdown: Shutdown,
    /// The queue epoch of the messages sent so far.
    pub(crate) epoch: Option<Epoch>,
    /// The highest sequence number that the peer has accepted.
    pub(crate) accepted_up_to: u64,
    /// The highest accepted sequence number that has been reported to the queue.
    pub(crate) reported_up_to: u64,
    /// The index of the peer address to try next.
    next_address: usize,
    backoff: Backoff,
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

impl Bridge {
    pub(crate) fn new(shared: Arc<Shared>, peer: Arc<Peer>, shutdown: Shutdown) -> Self {
        Self {
            shared,
            peer,
            shutdown,
            epoch: None,
            accepted_up_to: 0,
            reported_up_to: 0,
            next_address: 0,
            backoff: Backoff::default(),
            logged_rejection: None,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            self.set_state(BridgeState::Idle);
            tokio::select! {
                biased;
                () = self.shutdown.requested() => break,
                () = self.peer.wake.notified() => {}
            }
            self.deliver_queue().await;
            if self.shutdown.is_requested() {
                break;
            }
        }
        self.set_state(BridgeState::Stopped);
    }

    /// Connects to the peer and sends queued messages, reconnecting as needed, until the bridge is
    /// idle or shutdown is requested.
    async fn deliver_queue(&mut self) {
        loop {
            let outcome = self.dial_round().await;
            let (delay, is_unreachable) = match outcome {
                DialOutcome::Stopped => return,
                DialOutcome::NoAddress => {
                    self.set_state(BridgeState::NoAddress);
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
        self.set_state(BridgeState::Connected(address.clone()));
        self.shared.publish(
            &self.peer.name,
            Direction::Outbound,
            Change::Connected(address),
        );
        let (started, accepted_before) = (Instant::now(), self.accepted_up_to);
        let reason = self.send_queue(link).await;
        self.peer.state().unsettled = 0;
        self.shared.publish(
            &self.peer.name,
            Direction::Outbound,
            Change::Disconnected(reason.to_string()),
        );
        self.report_accepted().await;
        // After a healthy connection, the peer's next address is tried immediately. A connection
        // that closes right after opening keeps the backoff, to avoid a tight loop.
        let made_progress = self.accepted_up_to != accepted_before;
        if made_progress
            || (!matches!(reason, CloseReason::Rejected(_))
                && started.elapsed() >= self.shared.options.retry_min)
        {
            self.backoff = Backoff::default();
        }
        match reason {
            CloseReason::Idle => {
                self.set_state(BridgeState::Idle);
                None
            }
            CloseReason::Stopped => None,
            CloseReason::Lost(_) | CloseReason::TimedOut => {
                self.set_last_error(reason.to_string());
                self.set_state(BridgeState::Waiting);
                if self.backoff.is_reset() {
                    None
                } else {
                    Some((self.reconnect_delay(), true))
                }
            }
            CloseReason::Rejected(rejected) => {
                if rejected.too_large && self.replace_oversized(&rejected).await {
                    self.set_state(BridgeState::Waiting);
                    return None;
                }
                let text = rejected.describe(&self.peer);
                if rejected.retry {
                    tracing::warn!(peer = %self.peer.name, "{text}");
                    self.set_state(BridgeState::Waiting);
                } else {
                    if self.logged_rejection.replace(rejected.sequence) == Some(rejected.sequence) {
                        tracing::debug!(peer = %self.peer.name, "{text}");
                    } else {
                        tracing::error!(peer = %self.peer.name, sequence = rejected.sequence, "{text}");
                    }
                    self.set_state(BridgeState::Rejected(rejected.sequence));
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
        let update_state = !matches!(self.peer.state().bridge, BridgeState::Rejected(_));
        let (outcome, after) = self.race_addresses(&addresses, update_state).await;
        self.next_address = after;
        if matches!(outcome, DialOutcome::Failed) {
            self.set_state(BridgeState::Waiting);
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
                            let connected = DialOutcome::Connected(Box::new(link), addresses[index].clone());
                            return (connected, index + 1);
                        }
                        Err(error) => {
                            let address = &addresses[index];
                            tracing::debug!(peer = %self.peer.name, %address, "{}", error_chain(&error));
                            self.set_last_error(error_chain(&error));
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
        let permit = self.shared.dialing.acquire().await;
        let permit = permit.expect("the semaphore is never closed");
        if update_state {
            self.set_state(BridgeState::Connecting(address.clone()));
        }
        let mut dialled = pin!(dial(&self.shared, &self.peer.name, address));
        match timeout(DIAL_STAGGER, &mut dialled).await {
            Ok(dialled) => dialled,
            Err(_) => {
                drop(permit);
                dialled.await
            }
        }
    }

    /// Sends queued messages over `link` until the connection closes, and returns the reason.
    async fn send_queue(&mut self, link: Link) -> CloseReason {
        let shared = self.shared.clone();
        let mut sender = SenderLink::new(self, &*shared.queue, link);
        let reason = loop {
            if let Some(reason) = sender.advance().await {
                break reason;
            }
            let event = sender.next_event().await;
            if let Some(reason) = sender.handle_event(event) {
                break reason;
            }
        };
        sender.close(reason).await
    }

    /// Requests the queue to replace an oversized message, so that later messages can be sent.
    /// Returns whether the replacement succeeded.
    async fn replace_oversized(&self, rejected: &RejectedMessage) -> bool {
        let replaced = self.shared.queue.replace_oversized(
            &self.peer.name,
            rejected.sequence,
            rejected.reason(),
        );
        match replaced.await {
            Ok(()) => true,
            Err(error) => {
                self.queue_failed(&error);
                false
            }
        }
    }

    /// Reports newly accepted messages to the queue. A failed report is retried with the next
    /// connection.
    async fn report_accepted(&mut self) {
        if self.reported_up_to >= self.accepted_up_to {
            return;
        }
        match self
            .shared
            .queue
            .settled(&self.peer.name, self.accepted_up_to)
            .await
        {
            Ok(()) => self.reported_up_to = self.accepted_up_to,
            Err(error) => self.queue_failed(&error),
        }
    }

    pub(crate) fn queue_failed(&self, error: &QueueError) {
        let text = format!(
            "the outbound queue to {} failed: {}",
            self.peer.name,
            error_chain(error)
        );
        tracing::warn!(peer = %self.peer.name, "{text}");
        self.set_last_error(text);
    }

    pub(crate) fn record_accepted(&mut self, sequence: u64) {
        self.accepted_up_to = sequence;
        self.peer.accepted.fetch_add(1, Ordering::Relaxed);
        let mut state = self.peer.state();
        state.accepted_up_to = sequence;
        state.last_error = None;
    }

    fn reconnect_delay(&mut self) -> Duration {
        let returned = self.peer.state().reconnected_at;
        self.backoff.reset_if_reconnected(returned);
        self.next_delay(false)
    }

    fn next_delay(&mut self, grow_immediately: bool) -> Duration {
        let Shared {
            options, entropy, ..
        } = &*self.shared;
        self.backoff
            .next_delay(Instant::now(), options, entropy, grow_immediately)
    }

    fn set_state(&self, bridge: BridgeState) {
        self.peer.state().bridge = bridge;
    }

    fn is_idle(&self) -> bool {
        self.peer.state().bridge == BridgeState::Idle
    }

    fn set_last_error(&self, reason: String) {
        self.peer.state().last_error = Some(reason);
    }
}

/// The reconnect backoff for one peer. The delay is constant during a grace period, and then
/// doubles up to a maximum.
#[derive(Debug, Default)]
struct Backoff {
    since: Option<Instant>,
    doublings: u32,
    /// The time at which the peer last connected to this node while it was unreachable.
    last_inbound: Option<Instant>,
}

impl Backoff {
    fn is_reset(&self) -> bool {
        self.since.is_none()
    }

    /// Resets the exponential backoff if the peer has connected to this node since the last call.
    /// The peer is then running, and its load balancer or firewall may just not have noticed yet.
    fn reset_if_reconnected(&mut self, last_inbound: Option<Instant>) {
        if last_inbound > self.last_inbound {
            self.last_inbound = last_inbound;
            self.doublings = 0;
        }
    }

    /// Returns the jittered delay that starts at `now`. `grow_immediately` skips the grace period,
    /// for failures that a quick retry cannot fix.
    fn next_delay(
        &mut self,
        now: Instant,
        options: &Options,
        entropy: &Entropy,
        grow_immediately: bool,
    ) -> Duration {
        let since = *self.since.get_or_insert(now);
        if grow_immediately || now.duration_since(since) > options.retry_grace_period {
            self.doublings = self.doublings.saturating_add(1);
        }
        let factor = 1u32.checked_shl(self.doublings).unwrap_or(u32::MAX);
        entropy.jitter(
            options
                .retry_min
                .saturating_mul(factor)
                .min(options.retry_max),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const SEEDS: u64 = 100;

    /// Checks a sequence of backoff delays, each given as its start time and its length before
    /// jitter, in seconds. `returns` lists the times at which the peer connects to this node but
    /// stays unreachable.
    fn check_delays(grow_immediately: bool, returns: &[u64], delays: &[(u64, u64)]) {
        let name = "O=PartyA, L=Osaka, C=JP".parse().unwrap();
        let options = Options {
            retry_min: Duration::from_secs(1),
            retry_max: Duration::from_secs(10),
            retry_grace_period: Duration::from_secs(60),
            ..Options::new(name, ([127, 0, 0, 1], 0).into())
        };
        let started = Instant::now();
        let mut last = BTreeSet::new();
        for seed in 0..SEEDS {
            let (entropy, mut backoff) = (Entropy::seeded(seed), Backoff::default());
            let mut delay = Duration::ZERO;
            for &(second, nominal) in delays {
                let now = started + Duration::from_secs(second);
                let returned = returns.iter().rfind(|returned| **returned <= second);
                let returned = returned.map(|returned| started + Duration::from_secs(*returned));
                backoff.reset_if_reconnected(returned);
                delay = backoff.next_delay(now, &options, &entropy, grow_immediately);
                let nominal = Duration::from_secs(nominal);
                assert!(
                    (nominal / 2..=nominal).contains(&delay),
                    "seed {seed}: delay {delay:?} at second {second} is outside the jitter \
                     range of {nominal:?}"
                );
            }
            last.insert(delay);
        }
        // Jitter keeps nodes that lost the same peer from reconnecting at the same time.
        assert_eq!(last.len() as u64, SEEDS);
    }

    #[test]
    fn backoff_grows_after_grace_period_up_to_maximum() {
        let mut delays = vec![(0, 1), (60, 1), (61, 2), (63, 4), (67, 8), (75, 10)];
        // The delay does not overflow during a long outage.
        delays.extend((1..100_u64).map(|more| (75 + 10 * more, 10)));
        check_delays(false, &[], &delays);
    }

    #[test]
    fn backoff_grows_immediately_after_rejection() {
        check_delays(true, &[], &[(0, 2), (2, 4), (6, 8), (14, 10), (24, 10)]);
    }

    #[test]
    fn backoff_resets_when_peer_connects() {
        let first = [(0, 1), (61, 2), (63, 4), (67, 8)];
        let second = [(70, 2), (72, 4), (76, 8), (84, 10)];
        let third = [(90, 2), (92, 4)];
        let delays = [&first[..], &second, &third].concat();
        check_delays(false, &[70, 89], &delays);
    }
}
