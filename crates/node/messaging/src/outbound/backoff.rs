//! The delay before a node tries again to connect to a peer for which it has queued messages.

use std::time::Duration;

use quorate_runtime::{Backoff, Entropy};
use tokio::time::Instant;

use crate::options::Options;

/// The reconnect backoff for one peer. The delay is constant during a grace period, and then
/// doubles up to a maximum.
#[derive(Debug, Default)]
pub(super) struct ReconnectBackoff {
    since: Option<Instant>,
    doublings: u32,
    /// The time at which the peer last connected to this node while this node could not reach it.
    last_inbound: Option<Instant>,
}

impl ReconnectBackoff {
    pub(super) fn is_reset(&self) -> bool {
        self.since.is_none()
    }

    /// Resets the exponential backoff if the peer has connected to this node since the last call.
    /// The peer is then running, and its load balancer or firewall may just not have noticed yet.
    pub(super) fn reset_if_reconnected(&mut self, last_inbound: Option<Instant>) {
        if last_inbound > self.last_inbound {
            self.last_inbound = last_inbound;
            self.doublings = 0;
        }
    }

    /// Returns the jittered delay before the next connection attempt. `grow_immediately` skips the
    /// initial period of constant delays, for failures that a quick retry cannot fix.
    pub(super) fn next_delay(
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
        let backoff = Backoff::new(options.retry_min, options.retry_max);
        entropy.jitter(backoff.delay(self.doublings))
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
            let (entropy, mut backoff) = (Entropy::seeded(seed), ReconnectBackoff::default());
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
