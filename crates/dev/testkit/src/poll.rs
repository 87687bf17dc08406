//! Waits for a condition by polling it.

use std::time::Duration;

use tokio::time::{Instant, sleep};

/// The timeout of [`until`]. It is generous, because tests share the CPUs.
pub const TIMEOUT: Duration = Duration::from_secs(90);

const MIN_INTERVAL: Duration = Duration::from_millis(10);
const MAX_INTERVAL: Duration = Duration::from_millis(400);

/// The result of checking a condition once: a `bool`, an `Option`, or a `Result` whose error
/// describes the current state.
pub trait Outcome {
    /// The value that the polling function returns once the condition holds.
    type Value;

    /// Returns the value if the condition holds, or else a description of the state, if any.
    fn into_value(self) -> Result<Self::Value, Option<String>>;
}

impl Outcome for bool {
    type Value = ();

    fn into_value(self) -> Result<(), Option<String>> {
        self.then_some(()).ok_or(None)
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_value(self) -> Result<T, Option<String>> {
        self.ok_or(None)
    }
}

impl<T, E: std::fmt::Display> Outcome for Result<T, E> {
    type Value = T;

    fn into_value(self) -> Result<T, Option<String>> {
        self.map_err(|state| Some(format!("{state:#}")))
    }
}

/// The error returned when a polled condition does not become true before its timeout.
#[derive(Debug, thiserror::Error)]
#[error("timed out after {timeout:?} waiting until {description}")]
pub struct TimedOut {
    timeout: Duration,
    description: String,
}

/// Polls `condition` until it holds. The interval grows with the time waited, because one check can
/// cost a TLS handshake or a process. A check that is in progress is never cancelled.
///
/// # Errors
/// Fails if the condition does not hold after `timeout`. The error includes the last state.
pub async fn within<O: Outcome>(
    timeout: Duration,
    description: &str,
    mut condition: impl AsyncFnMut() -> O,
) -> Result<O::Value, TimedOut> {
    let started = Instant::now();
    loop {
        match condition().await.into_value() {
            Ok(value) => return Ok(value),
            Err(state) => sleep(next_interval(started, timeout, description, state)?).await,
        }
    }
}

/// Like [`within`], for a test that has no async runtime.
///
/// # Errors
/// Fails if the condition does not hold after `timeout`. The error includes the last state.
pub fn within_blocking<O: Outcome>(
    timeout: Duration,
    description: &str,
    mut condition: impl FnMut() -> O,
) -> Result<O::Value, TimedOut> {
    let started = Instant::now();
    loop {
        match condition().into_value() {
            Ok(value) => return Ok(value),
            Err(state) => std::thread::sleep(next_interval(started, timeout, description, state)?),
        }
    }
}

/// Returns the delay before the next check, unless the wait has timed out.
fn next_interval(
    started: Instant,
    timeout: Duration,
    description: &str,
    state: Option<String>,
) -> Result<Duration, TimedOut> {
    let waited = started.elapsed();
    if waited >= timeout {
        let state = state.map(|state| format!(": {state}")).unwrap_or_default();
        return Err(TimedOut { timeout, description: format!("{description}{state}") });
    }
    Ok((waited / 3).clamp(MIN_INTERVAL, MAX_INTERVAL))
}

/// Polls `condition` until it holds, like [`within`].
///
/// # Panics
/// Panics after [`TIMEOUT`].
pub async fn until<O: Outcome>(description: &str, condition: impl AsyncFnMut() -> O) -> O::Value {
    within(TIMEOUT, description, condition).await.expect("the condition holds in time")
}
