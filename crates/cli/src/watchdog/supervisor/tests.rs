use proptest::prelude::*;

use super::*;

fn limits() -> SupervisorLimits {
    SupervisorLimits {
        interval: Duration::from_secs(5),
        failures: 2,
        start_timeout: Duration::from_secs(100),
        stop_timeout: Duration::from_secs(30),
        backoff_min: Duration::from_secs(1),
        backoff_max: Duration::from_secs(8),
        max_restarts: 5,
        window: Duration::from_secs(600),
    }
}

/// A supervisor with a simulated clock.
struct Harness {
    supervisor: Supervisor,
    now: Duration,
}

impl Harness {
    fn new(limits: SupervisorLimits) -> Self {
        let mut harness = Self { supervisor: Supervisor::new(limits), now: Duration::ZERO };
        assert_eq!(harness.fire_timer(), [Action::Start]);
        harness
    }

    fn running() -> Self {
        let mut harness = Self::new(limits());
        harness.check(NodeHealth::Healthy);
        harness
    }

    /// Advances the clock to the next deadline and returns the resulting actions.
    fn fire_timer(&mut self) -> Vec<Action> {
        self.now = self.supervisor.next_deadline().expect("a timer is pending");
        self.handle(Event::Timer)
    }

    /// Handles an event and returns the resulting actions, excluding log messages.
    fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = self.supervisor.handle(self.now, event);
        actions.retain(|action| !matches!(action, Action::Log(_)));
        actions
    }

    /// Advances the clock to the next health check and reports its result.
    fn check(&mut self, health: NodeHealth) -> Vec<Action> {
        assert_eq!(self.fire_timer(), [Action::Check]);
        self.handle(Event::HealthChecked(health))
    }

    fn fail_check(&mut self) -> Vec<Action> {
        self.check(NodeHealth::Failed("no response".to_owned()))
    }

    #[track_caller]
    fn assert_restarts_after(&mut self, exit: ChildExit) {
        assert_eq!(self.handle(Event::Exited(exit)), []);
        assert_eq!(self.fire_timer(), [Action::Start]);
    }

    #[track_caller]
    fn assert_finishes_after(&mut self, exit: ChildExit, outcome: Outcome) {
        assert_eq!(self.handle(Event::Exited(exit)), [Action::Finish(outcome)]);
    }
}

#[test]
fn restarts_use_exponential_backoff() {
    let mut harness = Harness::running();
    for delay in [1, 2, 4, 8, 8] {
        let exited_at = harness.now;
        harness.assert_restarts_after(ChildExit::Signal(9));
        assert_eq!(harness.now - exited_at, Duration::from_secs(delay));
    }
    harness.assert_finishes_after(ChildExit::Code(1), Outcome::GaveUp);
    assert_eq!(harness.supervisor.next_deadline(), None);
}

#[test]
fn restarts_outside_window_are_ignored() {
    let mut harness = Harness::running();
    for _ in 0..100 {
        let exited_at = harness.now;
        harness.assert_restarts_after(ChildExit::Code(1));
        assert_eq!(harness.now - exited_at, Duration::from_secs(1));
        harness.now += Duration::from_secs(600);
    }
}

#[test]
fn zero_max_restarts_never_gives_up() {
    let mut harness = Harness::new(SupervisorLimits { max_restarts: 0, ..limits() });
    for _ in 0..1000 {
        harness.assert_restarts_after(ChildExit::Code(1));
    }
}

#[test]
fn clean_exit_is_not_restarted() {
    let mut harness = Harness::running();
    harness.assert_finishes_after(ChildExit::Code(0), Outcome::Done);
}

#[test]
fn lease_held_exit_is_not_restarted() {
    let mut harness = Harness::new(limits());
    harness.assert_finishes_after(ChildExit::Code(LEASE_HELD), Outcome::LeaseHeld);
}

#[test]
fn misconfigured_child_has_limited_retries() {
    for exit in [ChildExit::Code(MISCONFIGURED), ChildExit::NotStarted] {
        let mut harness = Harness::new(limits());
        for _ in 1..MAX_MISCONFIGURED_STARTS {
            harness.assert_restarts_after(exit);
        }
        harness.assert_finishes_after(exit, Outcome::Misconfigured);
    }
}

#[test]
fn failed_checks_count_only_after_start_timeout() {
    let mut harness = Harness::new(limits());
    let mut failures = 0;
    let final_actions = loop {
        let actions = harness.fail_check();
        failures += u32::from(harness.now >= Duration::from_secs(100));
        if !actions.is_empty() {
            break actions;
        }
    };
    assert_eq!(final_actions, [Action::Terminate]);
    assert_eq!(failures, limits().failures);
}

#[test]
fn activating_standby_gets_start_timeout() {
    let mut harness = Harness::running();
    let started_at = harness.now;
    let final_actions = loop {
        let actions = harness.check(NodeHealth::Transitioning);
        if !actions.is_empty() {
            break actions;
        }
    };
    assert_eq!(final_actions, [Action::Terminate]);
    assert!(harness.now - started_at >= Duration::from_secs(100));
}

#[test]
fn node_without_its_socket_is_restarted_only_after_the_start_timeout() {
    let mut harness = Harness::running();
    let started_at = harness.now;
    let final_actions = loop {
        assert_eq!(harness.fire_timer(), [Action::Check]);
        let actions = harness.handle(Event::SocketMissing("no response".to_owned()));
        if !actions.is_empty() {
            break actions;
        }
    };
    assert_eq!(final_actions, [Action::Terminate]);
    assert!(harness.now - started_at >= limits().start_timeout);
}

#[test]
fn blocked_standby_is_not_restarted() {
    let mut harness = Harness::running();
    let started_at = harness.now;
    while harness.now - started_at < Duration::from_secs(1_000) {
        let blocked = NodeHealth::Blocked("the database is unreachable".to_owned());
        assert_eq!(harness.check(blocked), []);
    }
    // When the database is back, the standby gets the full start timeout to take over.
    assert_eq!(harness.check(NodeHealth::Transitioning), []);
}

#[test]
fn consecutive_failed_checks_cause_restart() {
    let mut harness = Harness::running();
    for _ in 0..10 {
        assert_eq!(harness.fail_check(), []);
        assert_eq!(harness.check(NodeHealth::Healthy), []);
    }
    assert_eq!(harness.fail_check(), []);
    assert_eq!(harness.fail_check(), [Action::Terminate]);
    // The child ignores SIGTERM, so it is killed after the stop timeout.
    let terminated_at = harness.now;
    assert_eq!(harness.fire_timer(), [Action::Kill]);
    assert_eq!(harness.now - terminated_at, Duration::from_secs(30));
    assert_eq!(harness.supervisor.next_deadline(), None);
    harness.assert_restarts_after(ChildExit::Signal(9));
}

#[test]
fn unhealthy_child_is_restarted_after_clean_exit() {
    let mut harness = Harness::running();
    for _ in 0..2 {
        harness.fail_check();
    }
    harness.assert_restarts_after(ChildExit::Code(0));
}

#[test]
fn first_stop_terminates_and_second_kills() {
    let mut harness = Harness::running();
    assert_eq!(harness.handle(Event::Stop), [Action::Terminate]);
    assert_eq!(harness.handle(Event::Stop), [Action::Kill]);
    let exit = ChildExit::Signal(9);
    harness.assert_finishes_after(exit, Outcome::Stopped(exit));
    let mut waiting = Harness::running();
    waiting.handle(Event::Exited(ChildExit::Signal(9)));
    let clean = Outcome::Stopped(ChildExit::Code(0));
    assert_eq!(waiting.handle(Event::Stop), [Action::Finish(clean)]);
}

#[test]
fn stop_cancels_pending_restart() {
    let mut harness = Harness::running();
    for _ in 0..2 {
        harness.fail_check();
    }
    assert_eq!(harness.handle(Event::Stop), []);
    assert_eq!(harness.fire_timer(), [Action::Kill]);
    let exit = ChildExit::Signal(9);
    harness.assert_finishes_after(exit, Outcome::Stopped(exit));
}

fn any_event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => Just(Event::Timer),
        1 => Just(Event::HealthChecked(NodeHealth::Healthy)),
        1 => Just(Event::HealthChecked(NodeHealth::Transitioning)),
        1 => Just(Event::HealthChecked(NodeHealth::Blocked("why".to_owned()))),
        1 => Just(Event::SocketMissing("why".to_owned())),
        2 => Just(Event::HealthChecked(NodeHealth::Failed("why".to_owned()))),
        2 => (0_u8..80).prop_map(|code| Event::Exited(ChildExit::Code(code))),
        1 => Just(Event::Exited(ChildExit::Signal(9))),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(quorate_testkit::tier::scale(64, 256)))]

    /// For any sequence of events, there is at most one child, only a running child is checked or
    /// signalled, and the number of starts within any window respects the restart limit.
    #[test]
    fn at_most_one_child_and_restarts_are_limited(
        events in proptest::collection::vec((0_u64..40, any_event()), 0..400)
    ) {
        let limits = limits();
        let mut rules = Supervisor::new(limits.clone());
        let mut now = Duration::ZERO;
        let mut child = false;
        let mut starts = Vec::new();
        for (seconds, event) in events {
            now += Duration::from_secs(seconds);
            if matches!(event, Event::Exited(_)) {
                if !child {
                    continue;
                }
                child = false;
            }
            for action in rules.handle(now, event) {
                match action {
                    Action::Start => {
                        prop_assert!(!child);
                        child = true;
                        starts.push(now);
                    }
                    Action::Check | Action::Terminate | Action::Kill => prop_assert!(child),
                    Action::Finish(_) => prop_assert!(!child),
                    Action::Log(_) => {}
                }
            }
        }
        let most = limits.max_restarts as usize + 1;
        for (index, first) in starts.iter().enumerate() {
            let within = starts[index..].iter().filter(|at| **at - *first < limits.window);
            prop_assert!(within.count() <= most + 1);
        }
    }
}
