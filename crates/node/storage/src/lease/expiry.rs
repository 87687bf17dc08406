//! Decides when another instance's lease has lapsed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_ledger::Timestamp;
use tokio::time::Instant;

use super::holder::Holder;
use super::rows::{Lease, elapsed};

/// Determines with which other leases a lease can coexist, and when it may be taken over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Mutual exclusion: the lease is acquired only if every other lease was released, its holder's
    /// process is known to have exited, or its holder has sent no heartbeat for `wait_interval`.
    Exclusive {
        /// The interval between the heartbeats with which the holder renews the lease.
        update_interval: Duration,
        /// The time without a heartbeat after which the lease expires. It must exceed
        /// `update_interval`, so that the lease does not expire between heartbeats.
        wait_interval: Duration,
    },
    /// The lease is acquired beside other shared leases, without partitions. An acquisition waits
    /// only for an exclusive lease, or for another process with the same instance name, to end.
    Shared {
        /// The interval between the heartbeats with which the holder renews the lease.
        update_interval: Duration,
        /// The time without a heartbeat after which other instances may revoke the lease.
        wait_interval: Duration,
    },
    /// The lease is acquired exclusively and at once, even from live holders, whose later writes
    /// are rejected.
    Always,
}

impl Policy {
    pub(super) fn is_shared(self) -> bool {
        matches!(self, Self::Shared { .. })
    }

    pub(super) fn wait_interval(self) -> Duration {
        match self {
            Self::Exclusive { wait_interval, .. } | Self::Shared { wait_interval, .. } => {
                wait_interval
            }
            Self::Always => Duration::ZERO,
        }
    }

    /// Returns the time without a heartbeat after which a candidate with this policy considers
    /// `lease` lapsed.
    fn timeout_of(self, lease: &Lease) -> Duration {
        // Between exclusive holders, the candidate's setting applies, as in Corda.
        let is_takeover = matches!(self, Self::Exclusive { .. }) && !lease.shared;
        if !lease.released && (is_takeover || lease.wait_interval.is_zero()) {
            return self.wait_interval();
        }
        lease.wait_interval
    }
}

/// One instance's record of the heartbeats that it has seen. With it, a lease also lapses by the
/// observer's own clock, regardless of the database's clock.
#[derive(Debug)]
pub(super) struct Expiry {
    policy: Policy,
    /// The last heartbeat of each instance, and when it was first seen.
    heartbeats: BTreeMap<String, ((u64, i64), Instant)>,
    /// The last renewal that was seen of the observer's own active shared lease.
    own_renewal: Option<Timestamp>,
    interruption: Option<Interruption>,
}

/// A period in which the observer's own renewals did not reach the database. Other instances were
/// probably unable to write too, so they get time to renew afterwards.
#[derive(Debug)]
struct Interruption {
    /// A lease that was last renewed before this time was already overdue when the interruption
    /// began, and gets no extra time.
    healthy_since: Timestamp,
    grace_ends: Instant,
}

impl Expiry {
    pub(super) fn new(policy: Policy) -> Self {
        Self { policy, heartbeats: BTreeMap::new(), own_renewal: None, interruption: None }
    }

    /// Records one read of all leases by the instance `observer`.
    pub(super) fn record(&mut self, leases: &[Lease], observer: &Holder) {
        let previous = std::mem::take(&mut self.heartbeats);
        let now = Instant::now();
        for lease in leases {
            let instance = lease.holder.instance();
            let heartbeat = lease.heartbeat();
            let unchanged = previous.get(&instance).filter(|seen| seen.0 == heartbeat);
            let seen = unchanged.copied().unwrap_or((heartbeat, now));
            self.heartbeats.insert(instance, seen);
        }
        let own = leases.iter().find(|lease| !lease.released && lease.holder == *observer);
        let previous = std::mem::replace(&mut self.own_renewal, own.map(|own| own.renewed_at));
        let (Some(own), Policy::Shared { update_interval, .. }) = (own, self.policy) else {
            return;
        };
        let renewed = previous.unwrap_or(own.renewed_at);
        let late = update_interval * 3 / 2;
        if elapsed(renewed, own.database_now) > late {
            let healthy_since = renewed.as_micros().saturating_sub(micros(late));
            self.interruption = Some(Interruption {
                healthy_since: Timestamp::from_micros(healthy_since),
                grace_ends: now + update_interval,
            });
        }
    }

    /// Returns the time until a recorded lease lapses, or zero if it has or its holder is dead.
    pub(super) fn expires_in(&self, lease: &Lease) -> Duration {
        let timeout = self.policy.timeout_of(lease);
        if timeout.is_zero() || lease.holder.process.is_alive() == Some(false) {
            return Duration::ZERO;
        }
        let seen = self.heartbeats.get(&lease.holder.instance());
        let unchanged_for = seen.map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let grace = match &self.interruption {
            Some(outage) if lease.renewed_at >= outage.healthy_since => {
                outage.grace_ends.saturating_duration_since(Instant::now())
            }
            _ => Duration::ZERO,
        };
        grace.max(timeout.saturating_sub(lease.age().max(unchanged_for)))
    }
}

/// Converts an interval to the database's unit. The limit leaves room for adding a timestamp.
pub(super) fn micros(interval: Duration) -> i64 {
    interval.as_micros().min(1 << 62) as i64
}

#[cfg(test)]
mod tests {
    use quorate_flow::PartitionSet;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);
    const TICK: Duration = Duration::from_micros(1);

    const SHARED: Policy = Policy::Shared {
        update_interval: Duration::from_secs(4 * 3_600),
        wait_interval: Duration::from_secs(20 * 3_600),
    };

    /// Returns an active shared lease of another host, which lapses after an hour.
    fn lease(machine: &str, age: Duration) -> Lease {
        let now = Timestamp::from_micros(1_700_000_000_000_000);
        let mut holder = Holder::this_process(machine, "/opt/node");
        holder.process.host = "elsewhere".into();
        Lease {
            resource: "node".into(),
            holder,
            generation: 1,
            acquired_at: now - age,
            renewed_at: now - age,
            released: false,
            shared: true,
            profile: String::new(),
            drained: false,
            preferred: false,
            present_since: now - age,
            wait_interval: HOUR,
            partitions: PartitionSet::EMPTY,
            database_now: now,
            renewals: 0,
        }
    }

    #[test]
    fn own_wait_interval_applies_to_takeovers_and_to_leases_without_one() {
        let exclusive = Policy::Exclusive { update_interval: HOUR, wait_interval: HOUR * 3 };
        for (policy, shared, released, wait_interval, expected) in [
            (exclusive, false, false, HOUR, HOUR * 3),
            (exclusive, true, false, HOUR, HOUR),
            (exclusive, false, true, HOUR, HOUR),
            (exclusive, false, true, Duration::ZERO, Duration::ZERO),
            (SHARED, false, false, HOUR, HOUR),
            (SHARED, false, false, Duration::ZERO, HOUR * 20),
        ] {
            let lease = Lease { shared, released, wait_interval, ..lease("a", Duration::ZERO) };
            assert_eq!(Expiry::new(policy).expires_in(&lease), expected, "{policy:?} {lease:?}");
        }
    }

    /// A renewal is late after one and a half update intervals, which is six hours here.
    #[test]
    fn late_observer_grants_grace_to_leases_that_were_on_time() {
        for (own_age, is_active, other_age, has_grace) in [
            (HOUR * 6, true, HOUR * 6, false),
            (HOUR * 6 + TICK, true, HOUR * 6, true),
            (HOUR * 7, false, HOUR * 6, false),
            (HOUR * 7, true, HOUR * 13, true),
            (HOUR * 7, true, HOUR * 13 + TICK, false),
        ] {
            let own = Lease { released: !is_active, ..lease("observer", own_age) };
            let other = lease("other", other_age);
            let mut expiry = Expiry::new(SHARED);
            expiry.record(&[other.clone(), own.clone()], &own.holder);
            let expected = match has_grace {
                true => HOUR * 3..=HOUR * 4,
                false => Duration::ZERO..=Duration::ZERO,
            };
            let left = expiry.expires_in(&other);
            assert!(expected.contains(&left), "{own_age:?} {other_age:?}: {left:?}");
        }
    }

    #[test]
    fn lease_ages_by_the_observers_clock_until_its_heartbeat_changes() {
        let pause = Duration::from_millis(20);
        let observer = lease("observer", Duration::ZERO).holder;
        let mut expiry = Expiry::new(SHARED);
        for (generation, renewals) in [(1, 0), (1, 1), (2, 1)] {
            let leases = [Lease { generation, renewals, ..lease("a", Duration::ZERO) }];
            let changed = Instant::now();
            expiry.record(&leases, &observer);
            std::thread::sleep(pause);
            expiry.record(&leases, &observer);
            let age = HOUR - expiry.expires_in(&leases[0]);
            assert!(pause <= age && age <= changed.elapsed(), "{age:?}");
        }
    }
}
