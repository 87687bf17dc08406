//! Decides which instance is active and which partitions it owns. It performs no I/O, except
//! in [`reach`], which measures one of its inputs.
//!
//! Every instance applies these functions to the same lease rows and acts only for itself, so there
//! is no coordinator. A decision from outdated rows is harmless, because the database grants a
//! partition to only one term at a time. Start reading at [`next_step`].

pub(super) mod reach;
pub(super) mod round_trip;

use std::cmp::Reverse;
use std::time::Duration;

use quorate_flow::{Partition, PartitionSet};
use quorate_node_config::Mode;
use quorate_runtime::Backoff;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The most partitions that move in one step of a rebalancing. Their flows pause until the new
/// owner has restored them.
const MAX_MOVING: usize = 4;

/// A hot-warm switch has failed if the work returns within this time.
const SWITCH_PROBATION: Duration = Duration::from_secs(300);

/// The delay after a failed switch. Each attempt interrupts the service.
const SWITCH_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), SWITCH_PROBATION);

/// How long another instance must be better placed before this one yields. The first delay exceeds
/// the lag between their measurements. It grows while yielding does not help.
const YIELD_BACKOFF: Backoff = Backoff::new(Duration::from_secs(7), SWITCH_PROBATION);

/// An instance is never slow with a shorter round trip to the database than this.
const SLOW_ROUND_TRIP: Duration = Duration::from_millis(50);

/// The round trip of a slow instance exceeds that of the others by more than this factor.
const SLOW_FACTOR: u32 = 10;

/// The nodes to which an instance can connect, from the worst result to the best.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Reach {
    Nobody,
    /// There is no result, as on a standby behind a firewall.
    #[default]
    Untested,
    /// A member, but no notary.
    Member,
    /// A notary, but no other member.
    Notary,
    Full,
}

/// Why an instance leaves the work to others. See [`Yielding`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum YieldCause {
    /// Another instance reaches more of the network. Even a drained instance has priority.
    Isolated,
    /// The others are far closer to the database. It still has priority over a drained instance.
    Slow,
}

/// What placement knows about one instance of the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) state: State,
    /// An instance that is gone keeps its partitions until its lease is revoked.
    pub(crate) partitions: PartitionSet,
    /// Whether an operator has drained it. It then works only if no other instance can.
    pub(crate) drained: bool,
    pub(crate) yields: Option<YieldCause>,
    /// The round-trip time to the database that it has published.
    pub(crate) round_trip: Option<Duration>,
    pub(crate) preferred: bool,
    /// Whether it has renewed its lease without a lapse for the fail-back delay.
    pub(crate) is_stable: bool,
}

impl Instance {
    fn is_isolated(&self) -> bool {
        self.yields == Some(YieldCause::Isolated)
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum State {
    /// It has stopped, or its lease has expired.
    #[default]
    Gone,
    Standby,
    /// It has an active lease, but its services do not run yet.
    Starting,
    Active,
}

/// What an active instance does next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Stay,
    Claim(PartitionSet),
    Release(PartitionSet),
    /// Stop gracefully and become a standby.
    StandBy,
}

/// Returns the next step of the active instance `instances[own]`. All instances must list each
/// other in the same order.
pub(crate) fn next_step(mode: Mode, instances: &[Instance], own: usize) -> Step {
    let this = &instances[own];
    let is_successor = |other: &Instance| {
        other.state == State::Standby
            && outranks(mode, other, this)
            && (other.is_stable || this.drained || this.yields.is_some())
    };
    let can_take_over = |other: &Instance| {
        other.state == State::Active && other.yields != this.yields && outranks(mode, other, this)
    };
    match mode {
        Mode::HotHot if this.yields.is_some() && instances.iter().any(can_take_over) => {
            Step::StandBy
        }
        Mode::HotHot => rebalance(instances, own),
        Mode::HotCold | Mode::HotWarm if instances.iter().any(is_successor) => Step::StandBy,
        Mode::HotCold | Mode::HotWarm => Step::Stay,
    }
}

/// Returns the index of a live instance that has priority over the standby `this`, if there is one.
pub(crate) fn better_instance(
    mode: Mode,
    instances: &[Instance],
    this: &Instance,
) -> Option<usize> {
    let is_better = |other: &Instance| other.state != State::Gone && outranks(mode, other, this);
    instances.iter().position(is_better)
}

/// Returns whether the operator wants the work of `this` on another instance, in any state.
pub(crate) fn is_outranked(mode: Mode, instances: &[Instance], this: &Instance) -> bool {
    instances.iter().any(|other| outranks(mode, other, this))
}

fn outranks(mode: Mode, one: &Instance, other: &Instance) -> bool {
    let rank = |instance: &Instance| match mode {
        Mode::HotCold => (true, false),
        Mode::HotWarm => (!instance.drained, instance.preferred && !instance.drained),
        Mode::HotHot => (!instance.drained, instance.yields != Some(YieldCause::Slow)),
    };
    (!one.is_isolated(), rank(one)) > (!other.is_isolated(), rank(other))
}

/// Decides whether an instance *yields*: whether it leaves the work to instances that are better
/// placed. The instance publishes the result, so that all instances agree on it.
#[derive(Debug, Default)]
pub(crate) struct Yielding {
    isolated: Debounced,
    slow: Debounced,
}

impl Yielding {
    /// Returns why the instance yields, if it does. Isolation is the more serious cause.
    pub(crate) fn cause(&self) -> Option<YieldCause> {
        [YieldCause::Isolated, YieldCause::Slow].into_iter().find(|cause| self.has(*cause))
    }

    pub(crate) fn has(&self, cause: YieldCause) -> bool {
        match cause {
            YieldCause::Isolated => self.isolated.yields,
            YieldCause::Slow => self.slow.yields,
        }
    }

    /// Decides whether the instance is isolated. `others` has the reach of each live instance that
    /// would take over by itself, and whether it is isolated.
    pub(crate) fn compare_reach(
        &mut self,
        own: Reach,
        others: &[(Reach, bool)],
        failback_delay: Duration,
        now: Instant,
    ) {
        let is_worse = own != Reach::Untested && others.iter().any(|(reach, _)| *reach > own);
        let has_substitute = others.iter().any(|(_, is_isolated)| !is_isolated);
        self.isolated.update(is_worse, has_substitute, failback_delay, now);
    }

    /// Decides whether the instance is slow, given its `own` round-trip time to the database.
    /// Returns the longest time among the instances that are far faster.
    pub(crate) fn compare_round_trip(
        &mut self,
        own: Duration,
        others: &[Instance],
        failback_delay: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let was_slow = self.slow.yields;
        // Hysteresis: a slow instance must fall to half of a limit.
        let own = if was_slow { own * 2 } else { own };
        let others = others.iter().filter(|it| it.state != State::Gone && !it.drained);
        let others = Vec::from_iter(others);
        let working = others.iter().filter(|it| it.state == State::Active && it.yields.is_none());
        let times = working.filter_map(|it| it.round_trip);
        let faster = Vec::from_iter(times.filter(|time| *time * SLOW_FACTOR < own));
        // Instances that already yield count against the majority, which prevents a cascade.
        let is_worse = own > SLOW_ROUND_TRIP && 2 * faster.len() > others.len();
        let has_substitute = others.iter().any(|it| it.yields.is_none());
        self.slow.update(is_worse, has_substitute, failback_delay, now);
        if was_slow && !self.slow.yields && has_substitute {
            // The work itself may have made the instance slow, and would do so again.
            self.slow.record_failure(now);
        }
        faster.into_iter().max()
    }
}

/// Whether an instance yields for one cause. It follows only a lasting change of the comparison.
#[derive(Debug, Default)]
struct Debounced {
    yields: bool,
    /// Since when the comparison has contradicted `yields`.
    contradicted_since: Option<Instant>,
    compared_at: Option<Instant>,
    /// How often yielding has recently not helped, and when that last happened.
    failures: Option<(u32, Instant)>,
}

impl Debounced {
    /// Records one comparison. Without a substitute, the instance stops yielding at once.
    fn update(
        &mut self,
        is_worse: bool,
        has_substitute: bool,
        failback_delay: Duration,
        now: Instant,
    ) {
        // Nothing is known about a period without comparisons, such as a database outage.
        if self.compared_at.replace(now).is_some_and(|at| now - at > YIELD_BACKOFF.delay(0)) {
            self.contradicted_since = None;
        }
        self.failures.take_if(|(_, at)| now - *at > 2 * SWITCH_PROBATION);
        if is_worse == self.yields {
            self.contradicted_since = None;
            return;
        }
        let delay = if is_worse {
            YIELD_BACKOFF.delay(self.failure_count())
        } else if has_substitute {
            failback_delay
        } else {
            self.record_failure(now);
            Duration::ZERO
        };
        if now - *self.contradicted_since.get_or_insert(now) >= delay {
            self.yields = is_worse;
            self.contradicted_since = None;
        }
    }

    fn failure_count(&self) -> u32 {
        self.failures.map_or(0, |(count, _)| count)
    }

    fn record_failure(&mut self, now: Instant) {
        self.failures = Some((self.failure_count().saturating_add(1), now));
    }
}

/// Limits how often an instance steps down for a standby that cannot become active.
///
/// The instance that steps down keeps this state, because the standby may exit and restart after
/// each failure.
#[derive(Debug, Default)]
pub(crate) struct SwitchBackoff {
    stepped_down_at: Option<Instant>,
    failures: u32,
    next_attempt: Option<Instant>,
}

impl SwitchBackoff {
    /// Returns the active instance's `step`, or [`Step::Stay`] if it is too early to step down.
    pub(crate) fn limit(&mut self, step: Step, now: Instant) -> Step {
        match self.stepped_down_at.take() {
            Some(at) if now - at < SWITCH_PROBATION => {
                let delay = SWITCH_BACKOFF.delay(self.failures);
                self.failures = self.failures.saturating_add(1);
                self.next_attempt = Some(now + delay);
                tracing::warn!(
                    "the standby for which this instance stepped down is not active; check its \
                     log; the next switch waits at least {delay:?}, unless you run `quorate node \
                     handover`"
                );
            }
            Some(_) => self.failures = 0,
            None => {}
        }
        if step == Step::StandBy {
            if self.next_attempt.is_some_and(|at| now < at) {
                return Step::Stay;
            }
            self.stepped_down_at = Some(now);
        }
        step
    }
}

/// Claims free partitions all at once, but releases surplus ones a few at a time.
fn rebalance(instances: &[Instance], own: usize) -> Step {
    let Some(targets) = targets(instances) else {
        return Step::Stay;
    };
    let this = &instances[own];
    let free = free_partitions(instances);
    let claim = targets[own].intersection(free);
    let surplus = this.partitions.difference(targets[own]);
    if !claim.is_empty() {
        Step::Claim(claim)
    } else if !surplus.is_empty() && free.is_empty() {
        // Release more only when no partition is free, so that a receiver that hangs leaves at most
        // a few partitions without an owner.
        Step::Release(surplus.iter().take(MAX_MOVING).collect())
    } else if this.drained && this.partitions.is_empty() && targets[own].is_empty() {
        let is_better = |other: &Instance| {
            other.state == State::Active && !other.drained && !other.is_isolated()
        };
        match instances.iter().any(is_better) {
            true => Step::StandBy,
            false => Step::Stay,
        }
    } else {
        Step::Stay
    }
}

fn free_partitions(instances: &[Instance]) -> PartitionSet {
    let owned = instances.iter().map(|instance| instance.partitions);
    owned.fold(PartitionSet::ALL, PartitionSet::difference)
}

/// Divides all partitions evenly among the active instances, with as few moves as possible. Returns
/// `None` if no instance is active.
fn targets(instances: &[Instance]) -> Option<Vec<PartitionSet>> {
    let active = (0..instances.len()).filter(|&index| instances[index].state == State::Active);
    let (drained, others): (Vec<_>, Vec<_>) = active.partition(|&index| instances[index].drained);
    let mut owners = if others.is_empty() { drained } else { others };
    let share = Partition::COUNT.checked_div(owners.len())?;
    // The remainder goes to the instances that own the most already.
    owners.sort_by_key(|&index| Reverse(instances[index].partitions.len().min(share + 1)));
    let remainder = Partition::COUNT % owners.len();
    let quota = |place| share + usize::from(place < remainder);

    let mut targets = vec![PartitionSet::EMPTY; instances.len()];
    for (place, &index) in owners.iter().enumerate() {
        // Keeping the lowest numbers leaves the singleton jobs where they are.
        targets[index] = instances[index].partitions.iter().take(quota(place)).collect();
    }
    let free = free_partitions(instances);
    let kept = targets.iter().copied();
    let surplus = kept.fold(PartitionSet::ALL.difference(free), PartitionSet::difference);
    let mut unassigned = free.iter().chain(surplus.iter());
    for (place, &index) in owners.iter().enumerate() {
        let missing = quota(place) - targets[index].len();
        targets[index] = targets[index].union(unassigned.by_ref().take(missing).collect());
    }
    Some(targets)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::sample::{Index, select};

    use super::*;

    const STATES: [State; 4] = [State::Gone, State::Standby, State::Starting, State::Active];

    /// Generates instances in any state. The active ones own arbitrary partitions.
    fn instances() -> impl Strategy<Value = Vec<Instance>> {
        let state = prop_oneof![Just(State::Active), select(&STATES[..])];
        let flags = vec((state, prop::bool::weighted(0.25), any::<bool>()), 1..8);
        let owners = vec(any::<Index>(), Partition::COUNT);
        (flags, owners, any::<Index>()).prop_map(|(flags, owners, preferred)| {
            let instance = |(state, drained, is_stable)| Instance {
                state,
                drained,
                is_stable,
                ..Instance::default()
            };
            let mut instances = Vec::from_iter(flags.into_iter().map(instance));
            preferred.get_mut(&mut instances).preferred = true;
            for (partition, owner) in PartitionSet::ALL.iter().zip(owners) {
                let owner = owner.get_mut(&mut instances);
                if owner.state == State::Active {
                    owner.partitions.insert(partition);
                }
            }
            instances
        })
    }

    fn in_state(instances: &[Instance], state: State) -> Vec<usize> {
        Vec::from_iter((0..instances.len()).filter(|&index| instances[index].state == state))
    }

    /// Performs one step of an active instance. Returns the number of partitions that it released.
    fn perform(instances: &mut [Instance], own: usize) -> usize {
        if instances[own].state != State::Active {
            return 0;
        }
        let step = next_step(Mode::HotHot, instances, own);
        let free = free_partitions(instances);
        let this = &mut instances[own];
        match step {
            Step::Stay => {}
            Step::Claim(set) => {
                assert_eq!(set.difference(free), PartitionSet::EMPTY);
                this.partitions = this.partitions.union(set);
            }
            Step::Release(set) => {
                assert!(set.len() <= MAX_MOVING && free.is_empty());
                assert_eq!(set.difference(this.partitions), PartitionSet::EMPTY);
                this.partitions = this.partitions.difference(set);
                return set.len();
            }
            Step::StandBy => {
                assert!(this.drained && this.partitions.is_empty());
                this.state = State::Standby;
            }
        }
        0
    }

    proptest! {
        #[test]
        fn rebalancing_ends_evenly_with_fewest_moves(
            before in instances(),
            order in vec(any::<Index>(), 0..100),
        ) {
            let mut after = before.clone();
            let count = before.len();
            let order = order.iter().map(|index| index.index(count));
            let order = order.chain((0..count).cycle().take(count * Partition::COUNT));
            let moved: usize = order.map(|own| perform(&mut after, own)).sum();

            let active = in_state(&after, State::Active);
            prop_assert_eq!(active.is_empty(), in_state(&before, State::Active).is_empty());
            for &own in &active {
                prop_assert_eq!(next_step(Mode::HotHot, &after, own), Step::Stay);
                prop_assert_eq!(after[own].drained, after[active[0]].drained);
                let share = Partition::COUNT / active.len();
                prop_assert!((share..=share + 1).contains(&after[own].partitions.len()));
                prop_assert_eq!(free_partitions(&after), PartitionSet::EMPTY);
            }
            if let Some(share) = Partition::COUNT.checked_div(active.len()) {
                let counts = || active.iter().map(|&own| before[own].partitions.len());
                let larger = counts().filter(|&count| count > share).count();
                let kept = counts().map(|count| count.min(share)).sum::<usize>()
                    + larger.min(Partition::COUNT % active.len());
                prop_assert_eq!(moved, Partition::COUNT - free_partitions(&before).len() - kept);
            }
        }

        #[test]
        fn free_partitions_are_claimed_in_one_round(mut instances in instances()) {
            let active = in_state(&instances, State::Active);
            let steps = active.iter().map(|&own| next_step(Mode::HotHot, &instances, own));
            let mut unclaimed = free_partitions(&instances);
            for step in steps {
                if let Step::Claim(set) = step {
                    prop_assert_eq!(set.difference(unclaimed), PartitionSet::EMPTY);
                    unclaimed = unclaimed.difference(set);
                }
            }
            prop_assert!(active.is_empty() || unclaimed.is_empty());
            for own in in_state(&instances, State::Starting) {
                instances[own].drained = false;
                prop_assert_eq!(next_step(Mode::HotHot, &instances, own), Step::Stay);
            }
        }

        #[test]
        fn switch_happens_at_most_once(mut instances in instances()) {
            for instance in instances.iter_mut().filter(|it| it.state != State::Gone) {
                instance.state = State::Standby;
            }
            instances[0].state = State::Active;
            prop_assert_eq!(next_step(Mode::HotCold, &instances, 0), Step::Stay);
            if next_step(Mode::HotWarm, &instances, 0) == Step::StandBy {
                instances[0].state = State::Standby;
                let mut successors = in_state(&instances, State::Standby);
                successors.retain(|&index| {
                    better_instance(Mode::HotWarm, &instances, &instances[index]).is_none()
                });
                prop_assert!(!successors.is_empty() && !successors.contains(&0));
                instances[successors[0]].state = State::Active;
                prop_assert_eq!(next_step(Mode::HotWarm, &instances, successors[0]), Step::Stay);
            }
        }
    }

    #[test]
    fn delay_grows_until_a_switch_lasts() {
        let mut backoff = SwitchBackoff::default();
        let mut now = Instant::now();
        let mut seconds_until_next_switch = |standby_for: Duration| {
            now += standby_for;
            let returned = now;
            while backoff.limit(Step::StandBy, now) == Step::Stay {
                now += Duration::from_secs(1);
            }
            (now - returned).as_secs()
        };
        let delays = [Duration::from_secs(6); 11].map(&mut seconds_until_next_switch);
        assert_eq!(delays, [0, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        assert_eq!(seconds_until_next_switch(SWITCH_PROBATION), 0);
        assert_eq!(seconds_until_next_switch(Duration::ZERO), 2);
    }

    #[test]
    fn isolated_instance_hands_over_even_to_a_drained_one() {
        for mode in [Mode::HotCold, Mode::HotWarm, Mode::HotHot] {
            let mut instances = [Instance::default(); 2];
            instances[0].state = State::Active;
            instances[0].yields = Some(YieldCause::Isolated);
            instances[0].partitions = PartitionSet::ALL;
            assert_eq!(next_step(mode, &instances, 0), Step::Stay);
            instances[1] = Instance { state: State::Standby, drained: true, ..instances[1] };
            assert_eq!(better_instance(mode, &instances, &instances[1]), None);
            if mode == Mode::HotHot {
                instances[1].state = State::Active;
                assert_eq!(next_step(mode, &instances, 1), Step::Stay);
            }
            assert_eq!(next_step(mode, &instances, 0), Step::StandBy);
        }
    }

    #[test]
    fn only_a_lasting_difference_makes_an_instance_yield() {
        use Reach::{Full, Nobody, Untested};
        let mut yielding = Yielding::default();
        let mut now = Instant::now();
        // Returns the seconds until the result changes.
        let mut change = |own, others: &[(Reach, bool)]| {
            let before = yielding.cause();
            (0..500).find(|_| {
                now += Duration::from_secs(1);
                yielding.compare_reach(own, others, Duration::from_secs(30), now);
                yielding.cause() != before
            })
        };
        assert_eq!(change(Nobody, &[(Nobody, false)]), None);
        assert_eq!(change(Untested, &[(Full, false)]), None);
        assert_eq!(change(Nobody, &[(Full, false)]), Some(7));
        assert_eq!(change(Full, &[(Full, false)]), Some(30));
        // A member refuses whichever instance is active.
        for delay in [7, 14, 28, 56, 112, 224, 300, 300] {
            assert_eq!(change(Nobody, &[(Full, false)]), Some(delay));
            assert_eq!(change(Full, &[(Nobody, true)]), Some(0));
        }
    }

    /// Returns an active instance with this round-trip time.
    fn active(millis: u64) -> Instance {
        let round_trip = Some(Duration::from_millis(millis));
        Instance { state: State::Active, round_trip, ..Instance::default() }
    }

    /// Returns a function that gives the seconds until one instance starts or stops being slow.
    fn slowness_changes() -> impl FnMut(u64, &[Instance]) -> Option<u32> {
        let mut yielding = Yielding::default();
        let mut now = Instant::now();
        move |millis: u64, others: &[Instance]| {
            let own = Duration::from_millis(millis);
            let before = yielding.cause();
            (0..100).find(|_| {
                now += Duration::from_secs(1);
                yielding.compare_round_trip(own, others, Duration::from_secs(30), now);
                yielding.cause() != before
            })
        }
    }

    #[test]
    fn instance_is_slow_only_beside_a_far_faster_majority() {
        let near = active(1);
        let drained = Instance { drained: true, ..near };
        let gone = Instance { state: State::Gone, ..near };
        let yielded = Instance { state: State::Standby, yields: Some(YieldCause::Slow), ..near };
        let cases = [
            (100, vec![near], true),
            (100, vec![near, near], true),
            (100, vec![near, near, active(100)], true),
            (100, vec![near, drained, gone], true),
            (50, vec![near, near], false),
            (100, vec![], false),
            (100, vec![drained], false),
            (100, vec![active(10), active(10)], false),
            (100, vec![near, active(100)], false),
            (100, vec![near, yielded], false),
            (100, vec![Instance { round_trip: None, ..near }], false),
            (100, vec![Instance { state: State::Starting, ..near }], false),
        ];
        for (own, others, is_slow) in cases {
            let mut change = slowness_changes();
            assert_eq!(change(own, &others), is_slow.then_some(7), "{own} ms beside {others:?}");
        }
    }

    #[test]
    fn slow_instance_returns_when_it_is_fast_or_needed() {
        let near = [active(1); 2];
        let mut change = slowness_changes();
        assert_eq!(change(100, &near), Some(7));
        assert_eq!(change(100, &near), None);
        assert_eq!(change(40, &near), None);
        assert_eq!(change(1, &near), Some(30));
        assert_eq!(change(100, &near), Some(14));
        assert_eq!(change(100, &[Instance { drained: true, ..active(1) }]), Some(0));
        assert_eq!(change(100, &near), Some(28));
    }

    #[test]
    fn slow_instance_ranks_between_a_healthy_and_a_drained_one() {
        let mode = Mode::HotHot;
        let healthy = active(1);
        let slow = Instance { yields: Some(YieldCause::Slow), ..active(100) };
        let drained = Instance { drained: true, ..healthy };
        let isolated = Instance { yields: Some(YieldCause::Isolated), ..healthy };
        let owner = Instance { partitions: PartitionSet::ALL, ..slow };
        assert_eq!(next_step(mode, &[owner, healthy], 0), Step::StandBy);
        assert_eq!(better_instance(mode, &[healthy], &slow), Some(0));
        for other in [drained, isolated] {
            assert_ne!(next_step(mode, &[owner, other], 0), Step::StandBy);
            assert_eq!(next_step(mode, &[owner, other], 1), Step::StandBy);
            assert_eq!(better_instance(mode, &[other], &slow), None);
            assert_eq!(better_instance(mode, &[slow], &other), Some(0));
        }
    }

    #[test]
    fn preferred_standby_waits_for_failback_delay() {
        let mut instances = [Instance::default(); 2];
        instances[0].state = State::Active;
        instances[1].state = State::Standby;
        instances[1].preferred = true;
        assert_eq!(next_step(Mode::HotWarm, &instances, 0), Step::Stay);
        instances[1].is_stable = true;
        assert_eq!(next_step(Mode::HotWarm, &instances, 0), Step::StandBy);
    }
}
