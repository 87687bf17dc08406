//! The delay before a node tries again to connect to a peer for which it has queued messages.

use std::time::Duration;

use quorate_runtime::{Backoff, Entropy};
use tokio::time::Instant;

use crate::options::Options;

/// The ratio of `Options::retry_min` to the first delay after a failure.
const FIRST_DELAY_DIVISOR: u32 = 20;
/// The ratio of the length of a short outage to the next delay. A peer that comes back is then
/// reached after at most 10 % more downtime.
const OUTAGE_DIVISOR: u32 = 10;

/// The reason for a delay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Failure {
    Unreachable,
    /// Each retry costs a handshake and a warning at both ends, so the delay grows faster.
    TemporaryRejection,
    /// A quick retry cannot succeed, so there is no grace period.
    PermanentRejection,
}

/// The reconnect backoff for one peer. The delay starts short, because a planned switch between the
/// peer's instances is quick. It grows to `Options::retry_min`, stays there during a grace period,
/// and then doubles up to a maximum.
#[derive(Debug, Default, Clone)]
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

    /// Returns the jittered delay before the next connection attempt.
    pub(super) fn next_delay(
        &mut self,
        now: Instant,
        options: &Options,
        entropy: &Entropy,
        failure: Failure,
    ) -> Duration {
        let outage = now.duration_since(*self.since.get_or_insert(now));
        if failure == Failure::PermanentRejection || outage > options.retry_grace_period {
            self.doublings = self.doublings.saturating_add(1);
        }
        let delay = match failure {
            _ if self.doublings > 0 => {
                let backoff = Backoff::new(options.retry_min, options.retry_max);
                return entropy.jitter(backoff.delay(self.doublings));
            }
            Failure::Unreachable => outage / OUTAGE_DIVISOR,
            Failure::TemporaryRejection | Failure::PermanentRejection => outage,
        };
        entropy.jitter(delay.clamp(options.retry_min / FIRST_DELAY_DIVISOR, options.retry_min))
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
    fn check_delays(failure: Failure, returns: &[u64], delays: &[(u64, f64)]) {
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
            let entropy = Entropy::seeded(seed);
            let mut backoff = ReconnectBackoff::default();
            let mut delay = Duration::ZERO;
            for &(second, nominal) in delays {
                let now = started + Duration::from_secs(second);
                let returned = returns.iter().rfind(|returned| **returned <= second);
                let returned = returned.map(|returned| started + Duration::from_secs(*returned));
                backoff.reset_if_reconnected(returned);
                delay = backoff.next_delay(now, &options, &entropy, failure);
                let nominal = Duration::from_secs_f64(nominal);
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
        let mut delays = vec![(0, 0.05), (3, 0.3), (10, 1.0), (60, 1.0)];
        delays.extend([(61, 2.0), (63, 4.0), (67, 8.0), (75, 10.0)]);
        // The delay does not overflow during a long outage.
        delays.extend((1..100_u64).map(|more| (75 + 10 * more, 10.0)));
        check_delays(Failure::Unreachable, &[], &delays);
    }

    #[test]
    fn backoff_grows_immediately_after_rejection() {
        let delays = [(0, 2.0), (2, 4.0), (6, 8.0), (14, 10.0), (24, 10.0)];
        check_delays(Failure::PermanentRejection, &[], &delays);
        check_delays(Failure::TemporaryRejection, &[], &[(0, 0.05), (1, 1.0)]);
    }

    #[test]
    fn backoff_resets_when_peer_connects() {
        let first = [(0, 0.05), (61, 2.0), (63, 4.0), (67, 8.0)];
        let second = [(70, 2.0), (72, 4.0), (76, 8.0), (84, 10.0)];
        let third = [(90, 2.0), (92, 4.0)];
        let delays = [&first[..], &second, &third].concat();
        check_delays(Failure::Unreachable, &[70, 89], &delays);
    }
}
