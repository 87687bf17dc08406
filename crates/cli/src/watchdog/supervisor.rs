//! The watchdog's restart policy, as a state machine without I/O. Timestamped events go in and
//! actions come out.
//!
//! The caller waits until [`Supervisor::next_deadline`] or until an event occurs, passes the event
//! to [`Supervisor::handle`] and performs the returned actions in order. Times are durations since
//! an arbitrary fixed instant.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_runtime::Backoff;

use crate::exit::Exit;
use crate::node::health::NodeHealth;

const LEASE_HELD: u8 = Exit::LeaseHeld.code();
const MISCONFIGURED: u8 = Exit::Misconfigured.code();

/// Number of consecutive node exits due to invalid configuration after which the watchdog gives up.
/// It retries at first, because a file may still be being written.
const MAX_MISCONFIGURED_STARTS: u32 = 3;

/// The highest restart limit that the watchdog accepts, and the most restart times that it stores.
pub(super) const MAX_RESTARTS: u32 = 1_000;

/// The watchdog's timeouts, backoff and restart limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct SupervisorLimits {
    /// Interval between two of the watchdog's health checks of the node.
    pub(super) interval: Duration,
    /// Number of consecutive failed health checks after which the watchdog restarts the node.
    pub(super) failures: u32,
    /// How long the supervised node may be starting or stopping, measured from its launch or from
    /// its first report of that state.
    pub(super) start_timeout: Duration,
    /// Timeout for the supervised node to exit after SIGTERM, before it is killed.
    pub(super) stop_timeout: Duration,
    /// Delay before the watchdog first restarts the node. It doubles with each recent restart.
    pub(super) backoff_min: Duration,
    /// Maximum delay before the watchdog restarts the node.
    pub(super) backoff_max: Duration,
    /// Maximum number of node restarts within `window` before the watchdog gives up. 0 is no limit.
    pub(super) max_restarts: u32,
    /// Length of the sliding window in which the watchdog counts node restarts.
    pub(super) window: Duration,
}

/// How the node process that the watchdog supervises exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChildExit {
    /// The supervised node process exited with this exit code.
    Code(u8),
    /// The supervised node process was killed by this signal.
    Signal(i32),
    NotStarted,
}

/// An input to the watchdog's restart state machine, [`Supervisor`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Event {
    /// The deadline returned by [`Supervisor::next_deadline`] was reached.
    Timer,
    HealthChecked(NodeHealth),
    /// A health check failed for this reason, and the control socket does not exist. A node removes
    /// it when it begins to stop.
    SocketMissing(String),
    Exited(ChildExit),
    /// The watchdog received a signal to stop.
    Stop,
}

/// An action that the watchdog must perform for its restart state machine, [`Supervisor`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Start,
    /// Check the node's health and report [`Event::HealthChecked`] or [`Event::SocketMissing`],
    /// unless the node exits first.
    Check,
    /// Send SIGTERM to the supervised node process.
    Terminate,
    /// Send SIGKILL to the supervised node process.
    Kill,
    Log(String),
    /// Exit the watchdog with this outcome.
    Finish(Outcome),
}

/// The reason why the watchdog exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The supervised node exited cleanly, because an operator stopped it directly.
    Done,
    /// The watchdog received a signal to stop, and the node process exited with this status.
    Stopped(ChildExit),
    /// The watchdog gave up because the node needed more restarts than the limit allows.
    GaveUp,
    /// The supervised node repeatedly failed to start because of its configuration.
    Misconfigured,
    /// Another instance of the node is active, and this one is configured to exit instead of
    /// waiting.
    LeaseHeld,
}

#[derive(Debug)]
enum State {
    /// No node process is running. The watchdog starts the next one at `until`.
    Waiting {
        until: Duration,
    },
    Running(Running),
    /// The supervised node process has been sent SIGTERM.
    Stopping {
        kill_at: Option<Duration>,
        /// Whether the watchdog exits once the node has stopped, instead of restarting it.
        is_final: bool,
    },
    Finished,
}

#[derive(Debug)]
struct Running {
    /// When the supervised node entered the starting or stopping state, if it is in one.
    transitioning_since: Option<Duration>,
    failures: u32,
    /// When the next health check is due, or `None` while a check is in progress.
    check_at: Option<Duration>,
}

/// The state machine that decides when to check, stop and restart the watchdog's node process.
#[derive(Debug)]
pub(super) struct Supervisor {
    limits: SupervisorLimits,
    state: State,
    /// The times at which the watchdog scheduled the restarts that count towards its limit.
    restarts: VecDeque<Duration>,
    misconfigured_starts: u32,
}

impl Supervisor {
    /// Creates a supervisor that starts the node at the first [`Event::Timer`], which is due
    /// immediately.
    pub(super) fn new(limits: SupervisorLimits) -> Self {
        Self {
            limits,
            state: State::Waiting { until: Duration::ZERO },
            restarts: VecDeque::new(),
            misconfigured_starts: 0,
        }
    }

    /// Returns when [`Event::Timer`] is next due, or `None` if no timer is pending.
    pub(super) fn next_deadline(&self) -> Option<Duration> {
        match &self.state {
            State::Waiting { until } => Some(*until),
            State::Running(running) => running.check_at,
            State::Stopping { kill_at, .. } => *kill_at,
            State::Finished => None,
        }
    }

    /// Handles an event that occurred at `now` and returns the actions to perform.
    pub(super) fn handle(&mut self, now: Duration, event: Event) -> Vec<Action> {
        match event {
            Event::Timer => self.on_timer(now),
            Event::HealthChecked(health) => self.on_health_checked(now, health),
            Event::SocketMissing(reason) => self.on_socket_missing(now, reason),
            Event::Exited(exit) => self.on_exit(now, exit),
            Event::Stop => self.on_stop(now),
        }
    }

    fn on_timer(&mut self, now: Duration) -> Vec<Action> {
        match &mut self.state {
            State::Waiting { until } if *until <= now => {
                self.state = State::Running(Running {
                    transitioning_since: Some(now),
                    failures: 0,
                    check_at: Some(now + self.limits.interval),
                });
                vec![Action::Start]
            }
            State::Running(running) if running.check_at.is_some_and(|at| at <= now) => {
                running.check_at = None;
                vec![Action::Check]
            }
            State::Stopping { kill_at, .. } if kill_at.is_some_and(|at| at <= now) => {
                *kill_at = None;
                let timeout = self.limits.stop_timeout;
                vec![
                    Action::Log(format!("the node did not exit within {timeout:?}; killing it")),
                    Action::Kill,
                ]
            }
            _ => Vec::new(),
        }
    }

    fn on_health_checked(&mut self, now: Duration, health: NodeHealth) -> Vec<Action> {
        let limits = &self.limits;
        let State::Running(running) = &mut self.state else {
            return Vec::new();
        };
        running.check_at = Some(now + limits.interval);
        let reason = match health {
            NodeHealth::Healthy => {
                running.failures = 0;
                self.misconfigured_starts = 0;
                let became_healthy = running.transitioning_since.take().is_some();
                let message = became_healthy.then(|| Action::Log("the node is healthy".to_owned()));
                return message.into_iter().collect();
            }
            NodeHealth::Blocked(_) => {
                running.failures = 0;
                // Allow the full start timeout once the standby is no longer blocked.
                running.transitioning_since = Some(now);
                return Vec::new();
            }
            NodeHealth::Transitioning => {
                let since = *running.transitioning_since.get_or_insert(now);
                running.failures = 0;
                if now.saturating_sub(since) < limits.start_timeout {
                    return Vec::new();
                }
                format!(
                    "the node has been starting or stopping for more than {:?}",
                    limits.start_timeout
                )
            }
            NodeHealth::Failed(reason) => {
                // Failed checks do not count while the child starts or stops.
                let since = running.transitioning_since;
                if since.is_some_and(|since| now.saturating_sub(since) < limits.start_timeout) {
                    return Vec::new();
                }
                running.failures += 1;
                if running.failures < limits.failures {
                    return vec![Action::Log(format!(
                        "check {} of {} failed: {reason}",
                        running.failures, limits.failures
                    ))];
                }
                reason
            }
        };
        self.state = State::Stopping { kill_at: Some(now + limits.stop_timeout), is_final: false };
        vec![
            Action::Log(format!("the node is unhealthy; stopping it: {reason}")),
            Action::Terminate,
        ]
    }

    /// Gives the node time to exit. Stopping it now would turn an operator's stop into a restart.
    fn on_socket_missing(&mut self, now: Duration, reason: String) -> Vec<Action> {
        let mut actions = Vec::new();
        if let State::Running(running) = &mut self.state
            && running.transitioning_since.is_none()
        {
            running.transitioning_since = Some(now);
            let timeout = self.limits.start_timeout;
            actions.push(Action::Log(format!("the node is stopping; waiting up to {timeout:?}")));
        }
        actions.extend(self.on_health_checked(now, NodeHealth::Failed(reason)));
        actions
    }

    fn on_exit(&mut self, now: Duration, exit: ChildExit) -> Vec<Action> {
        let outcome = match (&self.state, exit) {
            (State::Finished | State::Waiting { .. }, _) => return Vec::new(),
            (State::Stopping { is_final: true, .. }, exit) => Some(Outcome::Stopped(exit)),
            // The watchdog stopped the child for being unhealthy, so restart it regardless of the
            // exit code.
            (State::Stopping { .. }, _) => None,
            (State::Running(_), ChildExit::Code(0)) => Some(Outcome::Done),
            (State::Running(_), ChildExit::Code(LEASE_HELD)) => Some(Outcome::LeaseHeld),
            (State::Running(_), ChildExit::Code(MISCONFIGURED) | ChildExit::NotStarted) => {
                self.misconfigured_starts += 1;
                (self.misconfigured_starts >= MAX_MISCONFIGURED_STARTS)
                    .then_some(Outcome::Misconfigured)
            }
            (State::Running(_), _) => None,
        };
        match outcome {
            Some(outcome) => self.finish(outcome),
            None => self.schedule_restart(now, exit),
        }
    }

    fn schedule_restart(&mut self, now: Duration, exit: ChildExit) -> Vec<Action> {
        let limits = &self.limits;
        self.restarts.retain(|&at| now < at + limits.window);
        let recent_restarts = u32::try_from(self.restarts.len()).unwrap_or(u32::MAX);
        if limits.max_restarts != 0 && recent_restarts >= limits.max_restarts {
            return self.finish(Outcome::GaveUp);
        }
        let delay = Backoff::new(limits.backoff_min, limits.backoff_max).delay(recent_restarts);
        self.restarts.push_back(now);
        if self.restarts.len() > MAX_RESTARTS as usize {
            self.restarts.pop_front();
        }
        self.state = State::Waiting { until: now + delay };
        vec![Action::Log(format!(
            "the node exited {}; restarting it in {delay:?}",
            describe_exit(exit)
        ))]
    }

    fn on_stop(&mut self, now: Duration) -> Vec<Action> {
        match &mut self.state {
            State::Finished => Vec::new(),
            State::Waiting { .. } => self.finish(Outcome::Stopped(ChildExit::Code(0))),
            State::Running(_) => {
                self.state = State::Stopping {
                    kill_at: Some(now + self.limits.stop_timeout),
                    is_final: true,
                };
                vec![Action::Terminate]
            }
            // A second stop request kills the child immediately.
            State::Stopping { kill_at, is_final } if *is_final => {
                *kill_at = None;
                vec![Action::Kill]
            }
            State::Stopping { is_final, .. } => {
                *is_final = true;
                Vec::new()
            }
        }
    }

    fn finish(&mut self, outcome: Outcome) -> Vec<Action> {
        self.state = State::Finished;
        let limits = &self.limits;
        let message = match outcome {
            Outcome::Done => {
                "the node was stopped by an operator and will not be restarted".to_owned()
            }
            Outcome::Stopped(exit) => format!("the node exited {}", describe_exit(exit)),
            Outcome::GaveUp => format!(
                "GIVING UP: the node was restarted {} times within {:?} and is no longer \
                 supervised. Find the cause in its log, then restart the watchdog",
                limits.max_restarts, limits.window
            ),
            Outcome::Misconfigured => format!(
                "GIVING UP: the node failed to start {MAX_MISCONFIGURED_STARTS} times \
                 because it is misconfigured. Fix the errors above, then restart the \
                 watchdog"
            ),
            Outcome::LeaseHeld => {
                "another instance of this node is active and the configuration sets whenHeld \
                 = EXIT, so the node will not be restarted"
                    .to_owned()
            }
        };
        vec![Action::Log(message), Action::Finish(outcome)]
    }
}

fn describe_exit(exit: ChildExit) -> String {
    match exit {
        ChildExit::Code(code) => format!("with code {code}"),
        ChildExit::Signal(signal) => format!("on signal {signal}"),
        ChildExit::NotStarted => "without starting".to_owned(),
    }
}

#[cfg(test)]
mod tests;
