//! Decides when a standby tries to acquire the lease. It has no I/O and reads no clock.
//!
//! The decision affects only availability. The store refuses a lease that another instance holds.

use std::time::Duration;

use quorate_node_config::{Mode, MutualExclusion, WhenHeld};
use tokio::time::Instant;

use crate::lifecycle::control::Promotion;

/// How long a standby leaves a free lease to a standby with higher priority. The time is limited,
/// because that standby may have failed.
const PRECEDENCE: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseState {
    Held,
    Expired,
    Released,
}

/// What one poll has shown.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Observation {
    /// The lease with the highest generation, unless it is this instance's.
    pub(super) latest: Option<LeaseState>,
    /// Whether `placement` prefers another instance.
    pub(super) has_better_instance: bool,
    pub(super) promotion: Option<Promotion>,
    /// Whether this instance has waited for another one before.
    pub(super) was_standby: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Acquire,
    /// Stand by for the instance with the latest lease.
    WaitForLatest,
    /// Stand by for the preferred instance, with which this one could share the lease.
    WaitForBetter,
    /// Leave the free lease to the preferred instance for now.
    Defer,
}

pub(super) struct Takeover {
    mode: Mode,
    /// Without mutual exclusion, a starting instance takes the lease at once.
    respects_holder: bool,
    needs_promotion: bool,
    deferring_since: Option<Instant>,
}

impl Takeover {
    pub(super) fn new(settings: &MutualExclusion) -> Self {
        Self {
            mode: settings.mode,
            respects_holder: settings.enabled,
            needs_promotion: settings.when_held == WhenHeld::Manual,
            deferring_since: None,
        }
    }

    pub(super) fn decide(&mut self, observed: Observation, now: Instant) -> Decision {
        let deferring_since = self.deferring_since.take();
        if observed.promotion == Some(Promotion::Force) {
            return Decision::Acquire;
        }
        // In manual mode, an instance that has been a standby waits even after a release.
        if self.needs_promotion
            && observed.promotion.is_none()
            && let Some(latest) = observed.latest
            && (observed.was_standby || latest != LeaseState::Released)
        {
            return Decision::WaitForLatest;
        }
        if self.mode == Mode::HotHot {
            return match observed.has_better_instance {
                true => Decision::WaitForBetter,
                false => Decision::Acquire,
            };
        }
        if self.respects_holder && observed.latest == Some(LeaseState::Held) {
            return Decision::WaitForLatest;
        }
        if !observed.has_better_instance || observed.promotion.is_some() {
            return Decision::Acquire;
        }
        let since = *self.deferring_since.insert(deferring_since.unwrap_or(now));
        if now - since < PRECEDENCE { Decision::Defer } else { Decision::Acquire }
    }
}

#[cfg(test)]
mod tests {
    use Decision::{Acquire, Defer, WaitForBetter, WaitForLatest};
    use LeaseState::{Expired, Held, Released};

    use super::*;

    fn takeover(mode: Mode) -> Takeover {
        Takeover { mode, respects_holder: true, needs_promotion: false, deferring_since: None }
    }

    fn seeing(latest: LeaseState) -> Observation {
        Observation { latest: Some(latest), ..Observation::default() }
    }

    fn decision(mut takeover: Takeover, observed: Observation) -> Decision {
        takeover.decide(observed, Instant::now())
    }

    #[test]
    fn held_lease_is_taken_only_by_force_or_without_mutual_exclusion() {
        let warm = || takeover(Mode::HotWarm);
        assert_eq!(decision(warm(), seeing(Expired)), Acquire);
        assert_eq!(decision(warm(), seeing(Held)), WaitForLatest);
        let promoted = |promotion| Observation { promotion: Some(promotion), ..seeing(Held) };
        assert_eq!(decision(warm(), promoted(Promotion::WhenFree)), WaitForLatest);
        assert_eq!(decision(warm(), promoted(Promotion::Force)), Acquire);
        assert_eq!(decision(Takeover { respects_holder: false, ..warm() }, seeing(Held)), Acquire);
    }

    #[test]
    fn manual_mode_takes_only_a_lease_that_was_released_before_startup() {
        let manual = || Takeover { needs_promotion: true, ..takeover(Mode::HotCold) };
        assert_eq!(decision(manual(), Observation::default()), Acquire);
        assert_eq!(decision(manual(), seeing(Released)), Acquire);
        assert_eq!(decision(manual(), seeing(Expired)), WaitForLatest);
        let standby = Observation { was_standby: true, ..seeing(Released) };
        assert_eq!(decision(manual(), standby), WaitForLatest);
        let promoted = Observation { promotion: Some(Promotion::WhenFree), ..standby };
        assert_eq!(decision(manual(), promoted), Acquire);
    }

    #[test]
    fn hot_hot_instance_joins_unless_another_is_preferred() {
        assert_eq!(decision(takeover(Mode::HotHot), seeing(Held)), Acquire);
        let drained = Observation { has_better_instance: true, ..seeing(Held) };
        assert_eq!(decision(takeover(Mode::HotHot), drained), WaitForBetter);
    }

    #[test]
    fn preferred_standby_has_precedence_for_a_limited_time() {
        let mut takeover = takeover(Mode::HotWarm);
        let free = Observation { has_better_instance: true, ..seeing(Released) };
        let start = Instant::now();
        assert_eq!(takeover.decide(free, start), Defer);
        assert_eq!(takeover.decide(free, start + PRECEDENCE / 2), Defer);
        assert_eq!(takeover.decide(free, start + PRECEDENCE), Acquire);
        assert_eq!(takeover.decide(seeing(Held), start + PRECEDENCE), WaitForLatest);
        assert_eq!(takeover.decide(free, start + PRECEDENCE * 2), Defer);
    }
}
