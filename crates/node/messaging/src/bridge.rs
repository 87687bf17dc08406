//! One task per peer that we send to.
//!
//! A bridge sleeps until its queue has something. Then it dials the peer's addresses in turn, and has the queue carried
//! over the connection ([`Carriage`]). Whatever goes wrong ends the connection; the next one begins behind the last
//! accepted message, so nothing is lost and nothing is overtaken, and some messages may be sent twice.
//!
//! A peer that cannot be reached is tried again and again, ever more rarely; but at once when it connects to us.
//!
//! Cancelling the task (which only a cut-off shutdown does) loses at most the report of what was accepted.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use quorate_runtime::tasks::chain;
use quorate_runtime::{Entropy, Shutdown};
use tokio::time::{Instant, sleep, timeout};

use crate::carriage::{Carriage, Ending, RefusedMessage};
use crate::dial::{DialError, Link, dial};
use crate::exchange::{Epoch, QueueError};
use crate::options::{HostAndPort, Options};
use crate::service::{Peer, Shared};
use crate::status::{BridgeState, Change, Direction};

/// How long an attempt to connect counts against the number of simultaneous ones, and keeps the peer's next address
/// waiting.
const DIALING_SHARE: Duration = Duration::from_millis(500);

pub(crate) struct Bridge {
    pub(crate) shared: Arc<Shared>,
    pub(crate) peer: Arc<Peer>,
    pub(crate) shutdown: Shutdown,
    /// Of the messages carried so far.
    pub(crate) epoch: Option<Epoch>,
    /// The peer has accepted everything up to here.
    pub(crate) accepted_up_to: u64,
    /// The queue knows that it has.
    pub(crate) reported_up_to: u64,
    /// Index of the address to be tried next.
    next_address: usize,
    absence: Absence,
    /// The refused message that the log has already told of.
    complained_of: Option<u64>,
}

/// What came of trying all addresses.
enum Round {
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
            absence: Absence::default(),
            complained_of: None,
        }
    }

    pub(crate) async fn run(mut self) {
        loop {
            self.show(BridgeState::Idle);
            tokio::select! {
                biased;
                () = self.shutdown.requested() => break,
                () = self.peer.wake.notified() => {}
            }
            self.work().await;
            if self.shutdown.is_requested() {
                break;
            }
        }
        self.show(BridgeState::Stopped);
    }

    /// Connects and carries until there is nothing to do, or we are stopping.
    async fn work(&mut self) {
        loop {
            let round = self.round().await;
            let (pause, away) = match round {
                Round::Stopped => return,
                Round::NoAddress => {
                    self.show(BridgeState::NoAddress);
                    self.explain(format!(
                        "no address of {} is known; is its node info missing?",
                        self.peer.name
                    ));
                    tokio::select! {
                        biased;
                        () = self.shutdown.requested() => return,
                        () = self.peer.readdressed.notified() => continue,
                    }
                }
                Round::Failed => (self.pause_while_away(), true),
                Round::Connected(link, address) => match self.connection(*link, address).await {
                    Some(pause) => pause,
                    None if self.shutdown.is_requested() || self.is_idle() => return,
                    None => continue,
                },
            };
            tokio::select! {
                biased;
                () = self.shutdown.requested() => return,
                () = self.peer.readdressed.notified() => {}
                // Not if it has refused what we have: two that refuse each other's messages would have each other try all
                // the time.
                () = self.peer.returned.notified(), if away => {}
                () = sleep(pause) => {}
            }
        }
    }

    /// One connection from its beginning to its end, how long to pause after it, and whether the peer is away meanwhile.
    async fn connection(&mut self, link: Link, address: HostAndPort) -> Option<(Duration, bool)> {
        self.show(BridgeState::Connected(address.clone()));
        self.shared.publish(
            &self.peer.name,
            Direction::Outbound,
            Change::Connected(address),
        );
        let (began, accepted) = (Instant::now(), self.accepted_up_to);
        let ending = self.carry(link).await;
        self.peer.state().unsettled = 0;
        self.shared.publish(
            &self.peer.name,
            Direction::Outbound,
            Change::Disconnected(ending.to_string()),
        );
        self.report().await;
        // A connection that has served was a healthy one, and the peer may be found at its next address at once. One
        // that ends as soon as it has begun must not be repeated in a tight loop.
        let served = self.accepted_up_to != accepted;
        if served
            || (!matches!(ending, Ending::Refused(_))
                && began.elapsed() >= self.shared.options.retry_min)
        {
            self.absence = Absence::default();
        }
        match ending {
            Ending::Idle => {
                self.show(BridgeState::Idle);
                None
            }
            Ending::Stopped => None,
            Ending::Lost(_) | Ending::Silent => {
                self.explain(ending.to_string());
                self.show(BridgeState::Waiting);
                if self.absence.is_over() {
                    None
                } else {
                    Some((self.pause_while_away(), true))
                }
            }
            Ending::Refused(refused) => {
                if refused.too_large && self.make_way(&refused).await {
                    self.show(BridgeState::Waiting);
                    return None;
                }
                let text = refused.describe(&self.peer);
                if refused.retry {
                    tracing::warn!(peer = %self.peer.name, "{text}");
                    self.show(BridgeState::Waiting);
                } else {
                    if self.complained_of.replace(refused.sequence) == Some(refused.sequence) {
                        tracing::debug!(peer = %self.peer.name, "{text}");
                    } else {
                        tracing::error!(peer = %self.peer.name, sequence = refused.sequence, "{text}");
                    }
                    self.show(BridgeState::Refused(refused.sequence));
                }
                self.explain(text);
                Some((self.pause(!refused.retry), false))
            }
        }
    }

    /// Tries every address once, beginning with the one after the last that was tried. One that hangs, as that of a
    /// machine without power does, does not keep the others waiting until its time is up: whichever answers first is
    /// taken. If the peer connects to us meanwhile, those that have failed are tried once more.
    async fn round(&mut self) -> Round {
        let addresses = self.peer.state().addresses.clone();
        if addresses.is_empty() {
            return Round::NoAddress;
        }
        let show = !matches!(self.peer.state().bridge, BridgeState::Refused(_));
        let (round, after) = self.race(&addresses, show).await;
        self.next_address = after;
        if matches!(round, Round::Failed) {
            self.show(BridgeState::Waiting);
        }
        round
    }

    /// The outcome of a round, and the address at which the next one begins.
    async fn race(&self, addresses: &[HostAndPort], show: bool) -> (Round, usize) {
        let first = self.next_address % addresses.len();
        let turns = (0..addresses.len()).map(|turn| (first + turn) % addresses.len());
        let mut order: VecDeque<_> = turns.collect();
        let (mut attempts, mut failed) = (FuturesUnordered::new(), Vec::new());
        loop {
            if let Some(index) = order.pop_front() {
                let address = &addresses[index];
                attempts.push(async move { (index, self.dial(address, show).await) });
            }
            loop {
                let more = !order.is_empty();
                tokio::select! {
                    biased;
                    () = self.shutdown.requested() => return (Round::Stopped, first),
                    Some((index, dialled)) = attempts.next() => match dialled {
                        Ok(link) => {
                            let connected = Round::Connected(Box::new(link), addresses[index].clone());
                            return (connected, index + 1);
                        }
                        Err(error) => {
                            let address = &addresses[index];
                            tracing::debug!(peer = %self.peer.name, %address, "{}", chain(&error));
                            self.explain(chain(&error));
                            failed.push(index);
                            if more {
                                break;
                            }
                            if attempts.is_empty() {
                                return (Round::Failed, first);
                            }
                        }
                    },
                    // What has just refused may be the machine that takes the place of the one that hangs.
                    () = self.peer.returned.notified(), if !failed.is_empty() => {
                        // A peer that returns again and again must not hold us to addresses that it has left.
                        if self.peer.state().addresses != addresses {
                            return (Round::Failed, first);
                        }
                        order.extend(failed.drain(..));
                        break;
                    }
                    () = sleep(DIALING_SHARE), if more => break,
                }
            }
        }
    }

    /// Tries one address. Only so many peers are dialled at once, so that after a failover of our own the handshakes do
    /// not drown the rest of the work; but an address that hangs gives its place away soon.
    async fn dial(&self, address: &HostAndPort, show: bool) -> Result<Link, DialError> {
        let place = self.shared.dialing.acquire().await;
        let place = place.expect("the semaphore is never closed");
        if show {
            self.show(BridgeState::Connecting(address.clone()));
        }
        let mut dialled = pin!(dial(&self.shared, &self.peer.name, address));
        match timeout(DIALING_SHARE, &mut dialled).await {
            Ok(dialled) => dialled,
            Err(_) => {
                drop(place);
                dialled.await
            }
        }
    }

    /// Sends what the queue has over one connection, until that ends.
    async fn carry(&mut self, link: Link) -> Ending {
        let shared = self.shared.clone();
        let mut carriage = Carriage::new(self, &*shared.queue, link);
        let ending = loop {
            if let Some(ending) = carriage.act().await {
                break ending;
            }
            let happening = carriage.next().await;
            if let Some(ending) = carriage.apply(happening) {
                break ending;
            }
        };
        carriage.leave(ending).await
    }

    /// Has the queue put something else in the place of a message that is too large, so that those behind it can go on.
    async fn make_way(&self, refused: &RefusedMessage) -> bool {
        let replaced =
            self.shared
                .queue
                .too_large(&self.peer.name, refused.sequence, refused.reason());
        match replaced.await {
            Ok(()) => true,
            Err(error) => {
                self.queue_failed(&error);
                false
            }
        }
    }

    /// Tells the queue what has been accepted, if it does not know. A failure is tried again with the next connection.
    async fn report(&mut self) {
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
        let text = format!("the queue to {}: {}", self.peer.name, chain(error));
        tracing::warn!(peer = %self.peer.name, "{text}");
        self.explain(text);
    }

    pub(crate) fn accepted(&mut self, sequence: u64) {
        self.accepted_up_to = sequence;
        self.peer.accepted.fetch_add(1, Ordering::Relaxed);
        let mut state = self.peer.state();
        state.accepted_up_to = sequence;
        state.last_error = None;
    }

    fn pause_while_away(&mut self) -> Duration {
        let returned = self.peer.state().returned;
        self.absence.interrupted(returned);
        self.pause(false)
    }

    fn pause(&mut self, growing: bool) -> Duration {
        let Shared {
            options, entropy, ..
        } = &*self.shared;
        self.absence
            .pause(Instant::now(), options, entropy, growing)
    }

    fn show(&self, bridge: BridgeState) {
        self.peer.state().bridge = bridge;
    }

    fn is_idle(&self) -> bool {
        self.peer.state().bridge == BridgeState::Idle
    }

    fn explain(&self, reason: String) {
        self.peer.state().last_error = Some(reason);
    }
}

/// How long it has not gone well, and so how long to pause.
#[derive(Debug, Default)]
struct Absence {
    since: Option<Instant>,
    doublings: u32,
    /// When the peer was last seen to return.
    returned: Option<Instant>,
}

impl Absence {
    fn is_over(&self) -> bool {
        self.since.is_none()
    }

    /// The peer has last returned at this time. If that is news, and we still do not reach it or have lost it again, its
    /// load balancer or its firewall may not know yet: pauses grow anew.
    fn interrupted(&mut self, returned: Option<Instant>) {
        if returned > self.returned {
            self.returned = returned;
            self.doublings = 0;
        }
    }

    /// The next pause, which begins `now`. `growing` says that quick repetition is pointless.
    fn pause(
        &mut self,
        now: Instant,
        options: &Options,
        entropy: &Entropy,
        growing: bool,
    ) -> Duration {
        let since = *self.since.get_or_insert(now);
        if growing || now.duration_since(since) > options.retry_patience {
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

    /// Pauses of an absence, each by the second in which it begins and by what it lasts before jitter. In some seconds the
    /// peer returns, and is not reached all the same.
    fn check(growing: bool, returns: &[u64], pauses: &[(u64, u64)]) {
        let name = "O=PartyA, L=Osaka, C=JP".parse().unwrap();
        let options = Options {
            retry_min: Duration::from_secs(1),
            retry_max: Duration::from_secs(10),
            retry_patience: Duration::from_secs(60),
            ..Options::new(name, ([127, 0, 0, 1], 0).into())
        };
        let began = Instant::now();
        let mut last = BTreeSet::new();
        for seed in 0..SEEDS {
            let (entropy, mut absence) = (Entropy::seeded(seed), Absence::default());
            let mut drawn = Duration::ZERO;
            for &(second, whole) in pauses {
                let now = began + Duration::from_secs(second);
                let returned = returns.iter().rfind(|returned| **returned <= second);
                let returned = returned.map(|returned| began + Duration::from_secs(*returned));
                absence.interrupted(returned);
                drawn = absence.pause(now, &options, &entropy, growing);
                let whole = Duration::from_secs(whole);
                assert!(
                    (whole / 2..=whole).contains(&drawn),
                    "seed {seed}: {drawn:?} in second {second}, not up to {whole:?}"
                );
            }
            last.insert(drawn);
        }
        // Those who have lost the same peer do not come back together.
        assert_eq!(last.len() as u64, SEEDS);
    }

    #[test]
    fn pauses_grow_when_patience_is_over_until_they_are_as_long_as_they_may_be() {
        let mut pauses = vec![(0, 1), (60, 1), (61, 2), (63, 4), (67, 8), (75, 10)];
        // Nothing overflows, however long it lasts.
        pauses.extend((1..100_u64).map(|more| (75 + 10 * more, 10)));
        check(false, &[], &pauses);
    }

    #[test]
    fn pauses_after_a_refusal_grow_at_once() {
        check(true, &[], &[(0, 2), (2, 4), (6, 8), (14, 10), (24, 10)]);
    }

    #[test]
    fn pauses_grow_anew_each_time_the_peer_returns() {
        let first = [(0, 1), (61, 2), (63, 4), (67, 8)];
        let second = [(70, 2), (72, 4), (76, 8), (84, 10)];
        let third = [(90, 2), (92, 4)];
        let pauses = [&first[..], &second, &third].concat();
        check(false, &[70, 89], &pauses);
    }
}
