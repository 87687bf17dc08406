//! Decides how an instance alternates between the standby and the active role. It performs no I/O.
//!
//! `roles` performs each [`Step`] and passes the result back as an [`Event`]. The lease is released
//! only after the services have stopped, and is kept for a switch to other applications. Start
//! reading at [`Machine::handle`].

use std::sync::Arc;
use std::time::Duration;

use quorate_node_config::Mode;
use quorate_runtime::tasks::error_chain;
use quorate_storage::lease::LossReason;

use crate::error::NodeError;
use crate::lifecycle::active::startup::STOP_TIMEOUT;
use crate::lifecycle::membership::instances::HANDOVER_BACKOFF;
use crate::lifecycle::placement::YieldCause;

/// How long a node instance that failed while active waits before it tries to take the lease again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(1);

/// A planned switch waits for slow clients and peers for `waitInterval` divided by this, which is
/// 100 ms by default.
const WAIT_INTERVAL_PER_GRACE: u32 = 25;

/// How long a switch to other applications waits for slow clients and peers.
const RELOAD_GRACE: Duration = Duration::from_millis(100);

/// The part of the node's configuration on which the decisions depend.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options {
    pub(super) mode: Mode,
    pub(super) wait_interval: Duration,
    pub(super) exits_when_lost: bool,
    pub(super) pause_all_flows: bool,
}

/// The reason why an active instance stops serving.
#[derive(Debug)]
pub(super) enum StopReason {
    Shutdown,
    /// An operator requested that another instance of the node become the active one.
    HandOver,
    /// This instance is drained, or another one is preferred.
    Placement,
    /// Other instances are better placed.
    Yielded(YieldCause),
    /// The instance cannot switch to other applications within its term. It keeps its lease.
    Reload,
    /// The instance has lost the lease or can no longer write.
    Failed(Arc<NodeError>),
    /// The services cannot start or the partitions cannot move, and a retry would not help.
    Fatal(NodeError),
}

impl StopReason {
    /// Classifies a failure to start the services or to move partitions.
    pub(super) fn of_activation_failure(error: NodeError) -> Self {
        match error {
            NodeError::AppsChanged => Self::Reload,
            NodeError::Store(quorate_storage::Error::Fenced { .. }) => {
                Self::Failed(Arc::new(error))
            }
            _ if error.can_clear() => Self::Failed(Arc::new(error)),
            _ => Self::Fatal(error),
        }
    }

    fn failure(&self) -> Option<&NodeError> {
        match self {
            Self::Failed(failure) => Some(failure.as_ref()),
            Self::Fatal(failure) => Some(failure),
            _ => None,
        }
    }

    /// Returns the reason for the failover history.
    fn loss_reason(&self) -> LossReason {
        match self {
            Self::Shutdown => LossReason::Shutdown,
            Self::HandOver => LossReason::Handover,
            Self::Placement => LossReason::Preferred,
            Self::Yielded(YieldCause::Isolated) => LossReason::Isolated,
            Self::Yielded(YieldCause::Slow) => LossReason::Slow,
            Self::Reload => LossReason::Reloaded,
            Self::Failed(failure) => LossReason::Failed(Some(failure.reason().code)),
            Self::Fatal(failure) => LossReason::Failed(Some(failure.reason().code)),
        }
    }
}

/// How long a standby leaves the lease that it has released to other instances.
#[derive(Debug)]
pub(super) struct LeaseBackoff {
    pub(super) delay: Duration,
    /// The failure that caused the release, or `None` if an operator requested it.
    pub(super) failure: Option<Arc<NodeError>>,
}

impl LeaseBackoff {
    fn after_failure(failure: Arc<NodeError>) -> Self {
        Self { delay: FAILURE_BACKOFF, failure: Some(failure) }
    }
}

/// What the instance does next.
#[derive(Debug)]
pub(super) enum Step {
    /// Replace the lease term that was kept during a switch to other applications.
    ReplaceTerm,
    /// Be a standby until the lease is acquired.
    WaitForLease {
        /// A new backoff. With `None`, an earlier backoff that has not ended still applies.
        backoff: Option<LeaseBackoff>,
        /// The text of the `SteppedDown` event to emit first.
        stepped_down: Option<String>,
    },
    /// Reset the database of a notary cluster's worker, if it has lost commits.
    ResetWorker,
    ReportResetFailure(Arc<NodeError>),
    Start,
    ReportStartFailure(Arc<NodeError>),
    Serve,
    /// Stop gracefully. Slow clients and peers get only `grace`, if that is set.
    Stop {
        grace: Option<Duration>,
    },
    /// Report [`Machine::failure`] and stop serving immediately.
    Abort,
    /// Abort any service that has not stopped yet.
    AbortRemaining,
    ResetGauges,
    ReleaseLease(LossReason),
    LeaveMembership,
    /// Wait for the connections that a graceful stop has left open, then close them.
    WaitForClients,
    /// Check whether the state of the databases caused this failure.
    Diagnose(Arc<NodeError>),
    /// Final: leave the roles, because shutdown was requested.
    Exit,
    /// Final: shut the process down because of a failure of the active instance.
    ExitWithFailure(Arc<NodeError>),
    /// Final: switch to other applications, and keep the lease.
    Reload,
    /// Final: return the error to the caller.
    Fail(NodeError),
}

/// The result of a [`Step`].
#[derive(Debug)]
pub(super) enum Event {
    /// A new lease term has begun. Other instances may be active too if it `is_shared`.
    LeaseAcquired {
        is_shared: bool,
    },
    TermNotReplaced,
    StandbyFailed(NodeError),
    NoResetDue,
    /// The reset has finished, or a shutdown has interrupted it.
    ResetDone,
    ResetFailed(NodeError),
    Started,
    StartFailed(NodeError),
    StopRequested(StopReason),
    Stopped {
        is_graceful: bool,
    },
    LeaseReleased,
    LeaseNotReleased,
    Diagnosed(Arc<NodeError>),
    /// A step without a result has finished.
    Done,
}

/// The step in progress, and the data that later steps need.
#[derive(Debug)]
enum State {
    ReplacingTerm,
    Standby,
    Resetting,
    /// Releasing a lease term in which no service ran. Holds the failure of the reset, if any.
    ReleasingUnused(Option<Arc<NodeError>>),
    ReportingResetFailure(Arc<NodeError>),
    Starting,
    ReportingStartFailure(StopReason),
    Serving,
    Stopping(StopReason),
    AbortingRemaining(StopReason),
    ResettingGauges(Stopped),
    Releasing(Stopped),
    Leaving(Stopped),
    WaitingForClients(StopReason),
    Diagnosing,
    Finished,
}

/// Why and how the services have stopped.
#[derive(Debug)]
struct Stopped {
    reason: StopReason,
    /// Whether a graceful stop may have left client connections open.
    has_clients: bool,
}

/// The roles of an instance with one set of applications.
#[derive(Debug)]
pub(super) struct Machine {
    options: Options,
    state: State,
}

impl Machine {
    /// Returns the machine and its first step. `holds_lease` is whether the instance has kept its
    /// lease during a switch to other applications.
    pub(super) fn begin(options: Options, holds_lease: bool) -> (Self, Step) {
        let (state, step) = if options.mode == Mode::HotHot && options.pause_all_flows {
            (State::Finished, Step::Fail(NodeError::PauseInHotHot))
        } else if holds_lease {
            (State::ReplacingTerm, Step::ReplaceTerm)
        } else {
            stand_by(None, None)
        };
        (Self { options, state }, step)
    }

    /// Takes the result of the previous step and returns the next step.
    ///
    /// # Panics
    ///
    /// Panics if the previous step was final or cannot produce `event`.
    pub(super) fn handle(&mut self, event: Event) -> Step {
        let state = std::mem::replace(&mut self.state, State::Finished);
        let (state, step) = match (state, event) {
            (State::ReplacingTerm | State::Standby, Event::LeaseAcquired { is_shared }) => {
                let is_hot_hot = self.options.mode == Mode::HotHot;
                assert_eq!(is_shared, is_hot_hot, "the lease contradicts the mode");
                (State::Resetting, Step::ResetWorker)
            }
            (State::ReplacingTerm, Event::TermNotReplaced) => {
                (State::ReleasingUnused(None), Step::ReleaseLease(LossReason::Reloaded))
            }
            (State::Standby, Event::StopRequested(StopReason::Shutdown)) => {
                (State::Finished, Step::Exit)
            }
            (State::Standby, Event::StandbyFailed(error)) => (State::Finished, Step::Fail(error)),

            (State::Resetting, Event::NoResetDue) => (State::Starting, Step::Start),
            (State::Resetting, Event::ResetDone) => release_after_reset(None),
            (State::Resetting, Event::ResetFailed(failure)) => {
                release_after_reset(Some(Arc::new(failure)))
            }
            (State::ReleasingUnused(failure), Event::LeaseReleased | Event::LeaseNotReleased) => {
                match failure {
                    Some(failure) => {
                        let step = Step::ReportResetFailure(Arc::clone(&failure));
                        (State::ReportingResetFailure(failure), step)
                    }
                    None => stand_by(None, None),
                }
            }
            (State::ReportingResetFailure(failure), Event::Done) => {
                stand_by(Some(LeaseBackoff::after_failure(failure)), None)
            }

            (State::Starting, Event::Started) => (State::Serving, Step::Serve),
            (State::Starting, Event::StartFailed(error)) => {
                abandon_start(StopReason::of_activation_failure(error))
            }
            (State::Starting, Event::StopRequested(reason)) => abandon_start(reason),
            (State::ReportingStartFailure(reason), Event::Done) => abort_remaining(reason),
            (State::Serving, Event::StopRequested(reason)) => {
                let step = self.stop_step(&reason);
                (State::Stopping(reason), step)
            }

            (State::Stopping(reason), Event::Stopped { is_graceful }) => {
                if is_graceful && !matches!(reason, StopReason::Reload) {
                    reset_gauges(Stopped { reason, has_clients: true })
                } else {
                    abort_remaining(reason)
                }
            }
            (State::AbortingRemaining(reason), Event::Done) => {
                reset_gauges(Stopped { reason, has_clients: false })
            }
            (State::ResettingGauges(stopped), Event::Done) => self.release_or_reload(stopped),
            (State::Releasing(stopped), Event::LeaseReleased) => match stopped.reason {
                StopReason::Placement | StopReason::Yielded(_) => self.wait_for_clients(stopped),
                _ => (State::Leaving(stopped), Step::LeaveMembership),
            },
            (State::Releasing(stopped), Event::LeaseNotReleased)
            | (State::Leaving(stopped), Event::Done) => self.wait_for_clients(stopped),
            (State::WaitingForClients(reason), Event::Done) => self.end_term(reason),
            (State::Diagnosing, Event::Diagnosed(failure)) => self.end_failed_term(failure),

            (state, event) => unreachable!("the event {event:?} is impossible in {state:?}"),
        };
        self.state = state;
        step
    }

    /// Returns the failure that is stopping the services. It is set during [`Step::Abort`].
    ///
    /// The step cannot own the failure, because [`Step::Fail`] may need it later.
    pub(super) fn failure(&self) -> Option<&NodeError> {
        match &self.state {
            State::Stopping(reason) => reason.failure(),
            _ => None,
        }
    }

    fn stop_step(&self, reason: &StopReason) -> Step {
        match reason {
            StopReason::Failed(_) | StopReason::Fatal(_) => Step::Abort,
            StopReason::Reload => Step::Stop { grace: Some(RELOAD_GRACE) },
            _ if self.options.mode == Mode::HotCold => Step::Stop { grace: None },
            _ => {
                let grace = self.options.wait_interval / WAIT_INTERVAL_PER_GRACE;
                Step::Stop { grace: Some(STOP_TIMEOUT.min(grace)) }
            }
        }
    }

    fn release_or_reload(&self, stopped: Stopped) -> (State, Step) {
        if matches!(stopped.reason, StopReason::Reload) {
            return self.end_term(stopped.reason);
        }
        // If the database or this process failed, the lease may still be held. Release it, so that
        // the next instance need not wait for it to expire.
        let step = Step::ReleaseLease(stopped.reason.loss_reason());
        (State::Releasing(stopped), step)
    }

    fn wait_for_clients(&self, stopped: Stopped) -> (State, Step) {
        if stopped.has_clients {
            (State::WaitingForClients(stopped.reason), Step::WaitForClients)
        } else {
            self.end_term(stopped.reason)
        }
    }

    /// Decides what follows the active role.
    fn end_term(&self, reason: StopReason) -> (State, Step) {
        let step_down = |backoff, text: &str| stand_by(backoff, Some(text.to_owned()));
        match reason {
            StopReason::Shutdown => (State::Finished, Step::Exit),
            StopReason::Reload => (State::Finished, Step::Reload),
            StopReason::Fatal(error) => (State::Finished, Step::Fail(error)),
            StopReason::Failed(failure) => (State::Diagnosing, Step::Diagnose(failure)),
            StopReason::Placement if self.options.mode == Mode::HotHot => {
                step_down(None, "it is drained")
            }
            StopReason::Placement => {
                step_down(None, "it is drained, or another instance is preferred")
            }
            StopReason::Yielded(YieldCause::Isolated) => {
                step_down(None, "another instance can reach more peers")
            }
            StopReason::Yielded(YieldCause::Slow) => {
                step_down(None, "it is far slower than the others")
            }
            StopReason::HandOver => {
                let backoff = LeaseBackoff { delay: HANDOVER_BACKOFF, failure: None };
                step_down(Some(backoff), "an operator requested a handover")
            }
        }
    }

    fn end_failed_term(&self, failure: Arc<NodeError>) -> (State, Step) {
        // After an outage, the standby finds out whether the lease was really lost.
        if self.options.exits_when_lost && !failure.is_outage() {
            return (State::Finished, Step::ExitWithFailure(failure));
        }
        let text = error_chain(failure.as_ref());
        stand_by(Some(LeaseBackoff::after_failure(failure)), Some(text))
    }
}

fn stand_by(backoff: Option<LeaseBackoff>, stepped_down: Option<String>) -> (State, Step) {
    (State::Standby, Step::WaitForLease { backoff, stepped_down })
}

/// Releases the lease, because a reset voids the lease term.
fn release_after_reset(failure: Option<Arc<NodeError>>) -> (State, Step) {
    (State::ReleasingUnused(failure), Step::ReleaseLease(LossReason::Maintenance))
}

/// Ends an incomplete startup. A fatal error is not reported here, because the caller receives it.
fn abandon_start(reason: StopReason) -> (State, Step) {
    let StopReason::Failed(failure) = &reason else {
        return abort_remaining(reason);
    };
    let step = Step::ReportStartFailure(Arc::clone(failure));
    (State::ReportingStartFailure(reason), step)
}

fn abort_remaining(reason: StopReason) -> (State, Step) {
    (State::AbortingRemaining(reason), Step::AbortRemaining)
}

fn reset_gauges(stopped: Stopped) -> (State, Step) {
    (State::ResettingGauges(stopped), Step::ResetGauges)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODES: [Mode; 3] = [Mode::HotCold, Mode::HotWarm, Mode::HotHot];

    /// The configuration of an instance, and the results of its steps.
    #[derive(Debug, Clone, Copy)]
    struct Scenario {
        options: Options,
        is_graceful: bool,
        is_released: bool,
    }

    impl Scenario {
        fn new(mode: Mode) -> Self {
            let options = Options {
                mode,
                wait_interval: Duration::from_secs(5),
                exits_when_lost: false,
                pause_all_flows: false,
            };
            Self { options, is_graceful: true, is_released: true }
        }

        /// Acquires the lease and applies `events`. Returns the steps that follow the last event,
        /// until the instance is a standby or has left its roles.
        fn run(self, events: impl IntoIterator<Item = Event>) -> String {
            let (mut machine, _) = Machine::begin(self.options, false);
            let is_shared = self.options.mode == Mode::HotHot;
            let mut step = machine.handle(Event::LeaseAcquired { is_shared });
            for event in events {
                step = machine.handle(event);
            }
            let mut steps = Vec::new();
            loop {
                steps.push(describe(&step));
                let event = match step {
                    Step::Stop { .. } => Event::Stopped { is_graceful: self.is_graceful },
                    Step::Abort => {
                        assert!(machine.failure().is_some());
                        Event::Stopped { is_graceful: false }
                    }
                    Step::ReleaseLease(_) if self.is_released => Event::LeaseReleased,
                    Step::ReleaseLease(_) => Event::LeaseNotReleased,
                    Step::Diagnose(failure) => Event::Diagnosed(failure),
                    Step::WaitForLease { .. }
                    | Step::Exit
                    | Step::ExitWithFailure(_)
                    | Step::Reload
                    | Step::Fail(_) => return steps.join(" "),
                    _ => Event::Done,
                };
                step = machine.handle(event);
            }
        }

        fn stop(self, reason: StopReason) -> String {
            self.run([Event::NoResetDue, Event::Started, Event::StopRequested(reason)])
        }
    }

    fn describe(step: &Step) -> String {
        match step {
            Step::WaitForLease { backoff, stepped_down } => {
                let delay = backoff.as_ref().map_or(Duration::ZERO, |it| it.delay);
                format!("Wait({}s, {})", delay.as_secs(), stepped_down.as_deref().unwrap_or("-"))
            }
            Step::Stop { grace: Some(grace) } => format!("Stop({grace:?})"),
            Step::Stop { grace: None } => "Stop".to_owned(),
            Step::ReleaseLease(LossReason::Failed(_)) => "Release(Failed)".to_owned(),
            Step::ReleaseLease(reason) => format!("Release({reason:?})"),
            _ => format!("{step:?}").split('(').next().unwrap().to_owned(),
        }
    }

    /// Returns a failure that is not an outage.
    fn failed() -> StopReason {
        StopReason::Failed(Arc::new(NodeError::CertificateRevoked))
    }

    fn fatal() -> StopReason {
        StopReason::Fatal(NodeError::CertificateRevoked)
    }

    #[test]
    fn planned_stop_is_graceful_in_each_mode() {
        let preferred = "it is drained, or another instance is preferred";
        let modes = [
            (Mode::HotCold, "Stop", preferred),
            (Mode::HotWarm, "Stop(200ms)", preferred),
            (Mode::HotHot, "Stop(200ms)", "it is drained"),
        ];
        for (mode, stop, text) in modes {
            let placement = format!("Release(Preferred) WaitForClients Wait(0s, {text})");
            let cases = [
                (StopReason::Shutdown, "Release(Shutdown) LeaveMembership WaitForClients Exit"),
                (
                    StopReason::HandOver,
                    "Release(Handover) LeaveMembership WaitForClients \
                     Wait(30s, an operator requested a handover)",
                ),
                (StopReason::Placement, placement.as_str()),
                (
                    StopReason::Yielded(YieldCause::Isolated),
                    "Release(Isolated) WaitForClients \
                     Wait(0s, another instance can reach more peers)",
                ),
                (
                    StopReason::Yielded(YieldCause::Slow),
                    "Release(Slow) WaitForClients Wait(0s, it is far slower than the others)",
                ),
            ];
            for (reason, rest) in cases {
                let expected = format!("{stop} ResetGauges {rest}");
                assert_eq!(Scenario::new(mode).stop(reason), expected, "{mode}");
            }
        }
    }

    #[test]
    fn grace_is_limited_by_the_stop_timeout() {
        let mut scenario = Scenario::new(Mode::HotWarm);
        scenario.options.wait_interval = Duration::from_secs(3600);
        let steps = scenario.stop(StopReason::Shutdown);
        assert!(steps.starts_with(&format!("Stop({STOP_TIMEOUT:?})")), "{steps}");
    }

    #[test]
    fn failure_aborts_in_each_mode() {
        let retry = |error: NodeError| format!("Diagnose Wait(1s, {error})");
        for mode in MODES {
            let outage = StopReason::Failed(Arc::new(NodeError::AddressUnknown));
            let cases = [
                (failed(), false, retry(NodeError::CertificateRevoked)),
                (failed(), true, "Diagnose ExitWithFailure".to_owned()),
                (outage, true, retry(NodeError::AddressUnknown)),
                (fatal(), false, "Fail".to_owned()),
            ];
            for (reason, exits_when_lost, end) in cases {
                let mut scenario = Scenario::new(mode);
                scenario.options.exits_when_lost = exits_when_lost;
                let cleanup = "Abort AbortRemaining ResetGauges Release(Failed) LeaveMembership";
                assert_eq!(scenario.stop(reason), format!("{cleanup} {end}"), "{mode}");
            }
        }
    }

    #[test]
    fn reload_keeps_the_lease() {
        for mode in MODES {
            for is_graceful in [true, false] {
                let scenario = Scenario { is_graceful, ..Scenario::new(mode) };
                let expected = "Stop(100ms) AbortRemaining ResetGauges Reload";
                assert_eq!(scenario.stop(StopReason::Reload), expected, "{scenario:?}");
            }
        }
    }

    #[test]
    fn interrupted_stop_aborts_the_services_before_the_release() {
        for mode in MODES {
            let reasons = [
                StopReason::Shutdown,
                StopReason::HandOver,
                StopReason::Placement,
                StopReason::Yielded(YieldCause::Isolated),
            ];
            for reason in reasons {
                let steps = Scenario { is_graceful: false, ..Scenario::new(mode) }.stop(reason);
                let (before, after) = steps.split_once(" Release(").unwrap();
                assert!(before.ends_with("AbortRemaining ResetGauges"), "{steps}");
                assert!(!after.contains("WaitForClients"), "{steps}");
            }
        }
    }

    #[test]
    #[should_panic(expected = "is impossible in Stopping")]
    fn lease_cannot_be_released_while_the_services_stop() {
        let stop = Event::StopRequested(StopReason::Shutdown);
        let events = [Event::NoResetDue, Event::Started, stop, Event::LeaseReleased];
        Scenario::new(Mode::HotCold).run(events);
    }

    #[test]
    fn instance_stays_a_member_if_the_release_fails() {
        let scenario = Scenario { is_released: false, ..Scenario::new(Mode::HotCold) };
        let expected = "Stop ResetGauges Release(Shutdown) WaitForClients Exit";
        assert_eq!(scenario.stop(StopReason::Shutdown), expected);
    }

    #[test]
    fn incomplete_start_aborts_the_services_before_the_release() {
        let cleanup = "AbortRemaining ResetGauges";
        let release = format!("{cleanup} Release(Failed) LeaveMembership");
        let retry = format!("ReportStartFailure {release} Diagnose Wait(1s, ");
        let fenced = quorate_storage::Error::Fenced {
            resource: "node".to_owned(),
            generation: 1,
            current_holder: "generation 2".to_owned(),
        };
        let cases = [
            (Event::StartFailed(NodeError::AppsChanged), format!("{cleanup} Reload")),
            (Event::StartFailed(NodeError::CertificateRevoked), format!("{release} Fail")),
            (Event::StartFailed(NodeError::AddressUnknown), retry.clone()),
            (Event::StartFailed(NodeError::Store(fenced)), retry.clone()),
            (Event::StopRequested(failed()), retry),
            (
                Event::StopRequested(StopReason::Shutdown),
                format!("{cleanup} Release(Shutdown) LeaveMembership Exit"),
            ),
        ];
        for (event, expected) in cases {
            let steps = Scenario::new(Mode::HotWarm).run([Event::NoResetDue, event]);
            assert!(steps.starts_with(&expected), "{steps}");
        }
    }

    #[test]
    fn worker_reset_releases_the_lease() {
        let cases = [
            (Event::ResetDone, "Release(Maintenance) Wait(0s, -)"),
            (
                Event::ResetFailed(NodeError::AddressUnknown),
                "Release(Maintenance) ReportResetFailure Wait(1s, -)",
            ),
        ];
        for (event, expected) in cases {
            assert_eq!(Scenario::new(Mode::HotCold).run([event]), expected);
        }
    }

    #[test]
    fn kept_lease_is_released_if_its_term_is_not_replaced() {
        let (mut machine, _) = Machine::begin(Scenario::new(Mode::HotCold).options, true);
        let cases = [
            (Event::TermNotReplaced, "Release(Reloaded)"),
            (Event::LeaseNotReleased, "Wait(0s, -)"),
            (Event::StopRequested(StopReason::Shutdown), "Exit"),
        ];
        for (event, expected) in cases {
            assert_eq!(describe(&machine.handle(event)), expected);
        }
    }

    #[test]
    fn first_step_depends_on_the_configuration_and_the_kept_lease() {
        let cases = [
            (Mode::HotHot, false, false, "Wait(0s, -)"),
            (Mode::HotHot, false, true, "ReplaceTerm"),
            (Mode::HotHot, true, true, "Fail"),
            (Mode::HotWarm, true, false, "Wait(0s, -)"),
        ];
        for (mode, pause_all_flows, holds_lease, expected) in cases {
            let options = Options { pause_all_flows, ..Scenario::new(mode).options };
            let (_, step) = Machine::begin(options, holds_lease);
            assert_eq!(describe(&step), expected, "{options:?}");
        }
    }
}
