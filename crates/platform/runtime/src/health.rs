//! The health checks of a process. [`crate::operations`] serves their results.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, WeakShared, join_all};

use crate::tasks::{error_chain, lock};

/// The timeout for a health check. A check that takes longer counts as failed.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why a health check failed. The operations endpoint reports it with its causes.
pub type CheckError = Box<dyn std::error::Error + Send + Sync>;

/// The outcome of one health check.
pub type CheckResult = Result<(), CheckError>;

/// Returns `OK` for a health check that passed, or else its error with all causes.
pub fn describe_check(outcome: &CheckResult) -> String {
    match outcome {
        Ok(()) => "OK".to_owned(),
        Err(error) => error_chain(&**error),
    }
}

type CheckFuture = BoxFuture<'static, CheckResult>;
type HealthCheck = Arc<dyn Fn() -> CheckFuture + Send + Sync>;
type Outcomes = Arc<BTreeMap<String, CheckResult>>;
type SharedRun = WeakShared<BoxFuture<'static, Outcomes>>;

/// The set of health checks of a process. Cheap to clone.
#[derive(Clone, Default)]
pub struct Health {
    checks: Arc<Mutex<BTreeMap<String, HealthCheck>>>,
    warnings: Arc<Mutex<BTreeSet<&'static str>>>,
    shared_run: Arc<Mutex<Option<SharedRun>>>,
}

impl Health {
    /// Creates an empty set of health checks. A process without checks counts as healthy.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or replaces the health check of `component`. The error of a failing check and its
    /// causes must not contain secrets, because the endpoint shows them to any client.
    pub fn register<F, A>(&self, component: impl Into<String>, check: F)
    where
        F: Fn() -> A + Send + Sync + 'static,
        A: Future<Output = CheckResult> + Send + 'static,
    {
        let check: HealthCheck = Arc::new(move || -> CheckFuture { Box::pin(check()) });
        lock(&self.checks).insert(component.into(), check);
    }

    /// Removes the health check of `component`. Call this when the component is stopped
    /// deliberately.
    pub fn deregister(&self, component: &str) {
        lock(&self.checks).remove(component);
    }

    /// Raises or clears a warning: something that an operator must review in a working process.
    pub fn set_warning(&self, code: &'static str, is_raised: bool) {
        match is_raised {
            true => lock(&self.warnings).insert(code),
            false => lock(&self.warnings).remove(code),
        };
    }

    pub(crate) fn warnings(&self) -> BTreeSet<&'static str> {
        lock(&self.warnings).clone()
    }

    /// Runs all health checks concurrently, for at most five seconds, and returns each component's
    /// result. A panic in a check aborts the request but not the process.
    pub async fn run(&self) -> BTreeMap<String, CheckResult> {
        self.run_with_timeout(CHECK_TIMEOUT).await
    }

    /// Like [`Self::run`], but joins a run that is in progress. Anonymous clients can ask for the
    /// result, and must not be able to occupy the connections that the checks use.
    pub(crate) async fn run_shared(&self) -> Outcomes {
        let run = {
            let mut latest = lock(&self.shared_run);
            let running = latest.as_ref().and_then(WeakShared::upgrade);
            running.filter(|run| run.peek().is_none()).unwrap_or_else(|| {
                let health = self.clone();
                let run = async move { Arc::new(health.run().await) }.boxed().shared();
                *latest = run.downgrade();
                run
            })
        };
        run.await
    }

    pub(crate) async fn run_with_timeout(
        &self,
        timeout: Duration,
    ) -> BTreeMap<String, CheckResult> {
        let checks = lock(&self.checks).clone();
        // The checks run concurrently with a shared deadline, so a slow check cannot make the
        // others time out.
        let deadline = tokio::time::Instant::now() + timeout;
        let outcomes = checks.into_iter().map(|(name, check)| async move {
            let outcome = tokio::time::timeout_at(deadline, check()).await;
            let timed_out = |_| Err(CheckError::from(format!("no response within {timeout:?}")));
            // A deliberate stop of the component makes its running check fail.
            let is_registered = lock(&self.checks).contains_key(&name);
            is_registered.then(|| (name, outcome.unwrap_or_else(timed_out)))
        });
        join_all(outcomes).await.into_iter().flatten().collect()
    }
}

impl fmt::Debug for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(lock(&self.checks).keys()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_share_one_run() {
        let health = Health::new();
        let runs = Arc::new(Mutex::new(0));
        let counter = Arc::clone(&runs);
        health.register("database", move || {
            *lock(&counter) += 1;
            tokio::time::sleep(Duration::from_secs(1)).map(Ok)
        });
        for expected in [1, 2] {
            join_all((0..100).map(|_| health.run_shared())).await;
            assert_eq!(*lock(&runs), expected);
        }
    }

    #[tokio::test]
    async fn component_that_is_stopped_during_its_check_does_not_fail() {
        let health = Health::new();
        let stopper = health.clone();
        health.register("flows", move || {
            stopper.deregister("flows");
            async { Err("stopped".into()) }
        });
        assert!(health.run().await.is_empty());
    }
}
