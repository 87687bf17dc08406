//! Task groups with graceful shutdown.
//!
//! Every spawned task has a name and belongs to a [`Tasks`] group, which awaits it. Stopping a
//! group signals [`Shutdown`], waits up to a timeout, and then aborts and reports the remaining
//! tasks. A task that panics or returns an error is reported by name but not restarted, because
//! only its caller knows whether the work can be repeated. A task that the process cannot run
//! without is spawned with [`Tasks::spawn_essential`]. If such a task exits early, the whole
//! process shuts down.
//!
//! Document each task's cancellation behaviour where it is spawned. As a rule, an idle task selects
//! on [`Shutdown::requested`], while work in progress may finish within the timeout.
//!
//! Four kinds of background work have another owner:
//!
//! * The RPC client runs in other programs, so it has one task of its own, which stops with it.
//! * The OTLP exporter's HTTP client drives its connection in a task that stops with the exporter.
//! * The WAL, the HSM and each SQLite connection have dedicated threads, which stop with them.
//! * The shell reads the terminal on a thread that ends with the process.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::task::Context;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::simulation;

/// The maximum number of task failures that a group keeps for its [`StopReport`]. Further failures
/// are only logged.
pub const MAX_RECORDED_FAILURES: usize = 64;

/// How long a group waits for aborted tasks to exit. A task that never awaits cannot be aborted, so
/// it is reported and left running.
pub const ABORT_TIMEOUT: Duration = Duration::from_secs(1);

/// An awaitable shutdown signal that carries a reason. Cheap to clone.
///
/// A shutdown request propagates from a parent signal to its children, but not from a child to its
/// parent.
#[derive(Clone)]
pub struct Shutdown {
    inner: Arc<ShutdownInner>,
}

struct ShutdownInner {
    token: CancellationToken,
    request: OnceLock<ShutdownRequest>,
    parent: Option<Shutdown>,
}

/// The reason why the shutdown of a process or task group was requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShutdownReason {
    /// The process received SIGTERM or SIGINT.
    Signal,
    /// An operator requested an immediate shutdown of the node over RPC.
    Operator,
    /// An operator requested a draining shutdown of the node, and all flows have since finished.
    OperatorAfterDrain,
    /// The description of any other reason for a shutdown, such as a failed task.
    Other(String),
}

impl ShutdownReason {
    /// Returns whether a signal or an operator requested the shutdown, so that it is not a failure.
    pub fn is_clean(&self) -> bool {
        !matches!(self, Self::Other(_))
    }
}

impl fmt::Display for ShutdownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Signal => "received a termination signal",
            Self::Operator => "an operator requested shutdown",
            Self::OperatorAfterDrain => {
                "an operator requested shutdown, and all flows have finished"
            }
            Self::Other(text) => text.as_str(),
        })
    }
}

impl Default for ShutdownReason {
    fn default() -> Self {
        Self::Other(String::new())
    }
}

impl From<String> for ShutdownReason {
    fn from(text: String) -> Self {
        Self::Other(text)
    }
}

impl From<&str> for ShutdownReason {
    fn from(text: &str) -> Self {
        Self::Other(text.to_owned())
    }
}

struct ShutdownRequest {
    reason: ShutdownReason,
    /// The error that caused the shutdown, if it was requested with [`Shutdown::fail`].
    failure: Option<Arc<dyn Any + Send + Sync>>,
}

impl Shutdown {
    /// Creates a shutdown signal that has no parent and has not been triggered.
    pub fn new() -> Self {
        Self::with_token(CancellationToken::new(), None)
    }

    /// Creates a child shutdown signal, which is triggered together with this signal and can also
    /// be triggered on its own.
    pub fn child(&self) -> Self {
        Self::with_token(self.inner.token.child_token(), Some(self.clone()))
    }

    fn with_token(token: CancellationToken, parent: Option<Shutdown>) -> Self {
        let inner = Arc::new(ShutdownInner { token, request: OnceLock::new(), parent });
        Self { inner }
    }

    /// Requests shutdown on this signal and all child signals created from it. Only the first
    /// reason is kept.
    pub fn request(&self, reason: impl Into<ShutdownReason>) {
        self.trigger(ShutdownRequest { reason: reason.into(), failure: None });
    }

    /// Requests shutdown because of an error. The error can later be retrieved with
    /// [`Shutdown::failure`].
    pub fn fail<E: std::error::Error + Send + Sync + 'static>(&self, failure: Arc<E>) {
        self.trigger(ShutdownRequest {
            reason: ShutdownReason::Other(error_chain(&*failure)),
            failure: Some(failure),
        });
    }

    fn trigger(&self, request: ShutdownRequest) {
        // Store the reason before cancelling, because a woken task may read it immediately.
        if !self.is_requested() {
            let _ = self.inner.request.set(request);
        }
        self.inner.token.cancel();
    }

    /// Returns whether shutdown has been requested on this signal or an ancestor.
    pub fn is_requested(&self) -> bool {
        self.inner.token.is_cancelled()
    }

    /// Returns the reason for the shutdown, taken from this signal or its nearest ancestor that has
    /// one. Returns `None` if shutdown has not been requested.
    pub fn reason(&self) -> Option<ShutdownReason> {
        Some(self.nearest_request()?.reason.clone())
    }

    /// Returns the error that caused the shutdown, if there is one and it has the type `E`.
    pub fn failure<E: Send + Sync + 'static>(&self) -> Option<Arc<E>> {
        let failure = self.nearest_request()?.failure.clone()?;
        failure.downcast().ok()
    }

    fn nearest_request(&self) -> Option<&ShutdownRequest> {
        if !self.is_requested() {
            return None;
        }
        self.ancestors().find_map(|signal| signal.inner.request.get())
    }

    /// Iterates over this shutdown signal, its parent, and so on up to the root signal.
    fn ancestors(&self) -> impl Iterator<Item = &Shutdown> {
        std::iter::successors(Some(self), |&signal| signal.inner.parent.as_ref())
    }

    /// Waits until shutdown is requested. Cancellation-safe.
    pub async fn requested(&self) {
        self.inner.token.cancelled().await;
    }

    /// Runs `future` to completion, or drops it and returns `None` when shutdown is requested.
    pub async fn run<F: Future>(&self, future: F) -> Option<F::Output> {
        tokio::select! {
            biased;
            () = self.requested() => None,
            output = future => Some(output),
        }
    }

    /// Runs `future`, and stops the whole process if it panics. Use it for work that may return
    /// early, but whose broken invariant must not go unnoticed. The panic continues afterwards.
    pub async fn stop_on_panic<F: Future>(&self, name: &str, future: F) -> F::Output {
        AssertUnwindSafe(future).catch_unwind().await.unwrap_or_else(|panic| {
            self.root().request(format!("the {name} has panicked; please report this bug"));
            resume_unwind(panic)
        })
    }

    /// Returns the topmost ancestor of this shutdown signal. Triggering it stops the whole process.
    pub fn root(&self) -> Shutdown {
        self.ancestors().last().unwrap_or(self).clone()
    }
}

impl Default for Shutdown {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Shutdown {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shutdown")
            .field("requested", &self.is_requested())
            .field("reason", &self.reason())
            .finish()
    }
}

/// The return types allowed for a spawned task: `()` or `Result<(), E>`.
pub trait TaskResult {
    /// Returns the task's error message including its causes, or `None` if the task succeeded.
    fn into_error_message(self) -> Option<String>;
}

impl TaskResult for () {
    fn into_error_message(self) -> Option<String> {
        None
    }
}

impl<E: std::error::Error> TaskResult for Result<(), E> {
    fn into_error_message(self) -> Option<String> {
        self.err().map(|error| error_chain(&error))
    }
}

/// Formats an error and its causes on one line, separated by colons, for use in logs.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        // Some libraries already include the cause in the error's own message.
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}

/// The error describing a task that panicked, failed or exited unexpectedly.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("task `{task}` {outcome}")]
pub struct TaskFailure {
    /// The task's name, prefixed with the names of the nested task groups that own it.
    pub task: String,
    /// How the task finished: `panicked: …`, `failed: …` or `exited unexpectedly`.
    pub outcome: String,
}

/// The tasks that were aborted or failed, as returned by [`Tasks::stop`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StopReport {
    /// The names of the tasks that were still running when the stop timeout expired.
    pub aborted: Vec<String>,
    /// The task failures during the group's lifetime, limited to the first
    /// [`MAX_RECORDED_FAILURES`].
    pub failures: Vec<TaskFailure>,
}

impl StopReport {
    /// Returns whether no task was aborted and no task failed.
    pub fn is_clean(&self) -> bool {
        self.aborted.is_empty() && self.failures.is_empty()
    }
}

impl fmt::Display for StopReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_clean() {
            return f.write_str("all tasks finished");
        }
        if !self.aborted.is_empty() {
            write!(f, "aborted: {}", self.aborted.join(", "))?;
        }
        for (index, failure) in self.failures.iter().enumerate() {
            if index > 0 || !self.aborted.is_empty() {
                f.write_str("; ")?;
            }
            write!(f, "{failure}")?;
        }
        Ok(())
    }
}

/// A group that owns spawned tasks. Clones share the group. Dropping the last clone aborts the
/// tasks that are still running.
#[derive(Clone)]
pub struct Tasks {
    inner: Arc<Inner>,
}

struct Inner {
    name: String,
    shutdown: Shutdown,
    // These need separate locks: dropping a task's future locks `registry`, which can happen while
    // `join_set` is locked.
    join_set: Mutex<JoinSet<()>>,
    registry: Mutex<TaskRegistry>,
}

#[derive(Default)]
struct TaskRegistry {
    next_id: u64,
    running: BTreeMap<u64, String>,
    failures: Vec<TaskFailure>,
    children: Vec<Weak<Inner>>,
    closed: bool,
}

/// Locks a mutex and ignores poisoning, for data whose updates cannot panic halfway.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Tasks {
    /// Creates a root task group with its own [`Shutdown`] signal.
    pub fn new(name: impl Into<String>) -> Self {
        Self::with_shutdown(name, Shutdown::new())
    }

    /// Creates a root task group that uses the given shutdown signal.
    pub fn with_shutdown(name: impl Into<String>, shutdown: Shutdown) -> Self {
        Self {
            inner: Arc::new(Inner {
                name: name.into(),
                shutdown,
                join_set: Mutex::new(JoinSet::new()),
                registry: Mutex::new(TaskRegistry::default()),
            }),
        }
    }

    /// Creates a child group for one component. The child can be stopped on its own, and also stops
    /// with its parent.
    pub fn child(&self, name: &str) -> Tasks {
        let child = Self::with_shutdown(self.qualified_name(name), self.inner.shutdown.child());
        let mut registry = lock(&self.inner.registry);
        registry.children.retain(|child| child.strong_count() > 0);
        registry.children.push(Arc::downgrade(&child.inner));
        child
    }

    /// Returns the shutdown signal of this group.
    pub fn shutdown(&self) -> &Shutdown {
        &self.inner.shutdown
    }

    /// Spawns a task. If the task panics or returns an error, the failure is logged with the task's
    /// name and included in the [`StopReport`].
    ///
    /// After [`Tasks::stop`] has finished, this method drops the future and logs a warning.
    pub fn spawn<F>(&self, name: impl AsRef<str>, future: F)
    where
        F: Future + Send + 'static,
        F::Output: TaskResult + Send,
    {
        self.spawn_task(name.as_ref(), boxed_task(future), false);
    }

    /// Spawns a task that the process cannot run without. If the task exits for any reason before
    /// shutdown is requested, shutdown is requested on the root signal.
    pub fn spawn_essential<F>(&self, name: impl AsRef<str>, future: F)
    where
        F: Future + Send + 'static,
        F::Output: TaskResult + Send,
    {
        self.spawn_task(name.as_ref(), boxed_task(future), true);
    }

    /// Returns the names of the running tasks, including those of child groups.
    pub fn running(&self) -> Vec<String> {
        let mut names = Vec::new();
        self.inner.for_each_group(&mut |inner| {
            names.extend(lock(&inner.registry).running.values().cloned())
        });
        names.sort();
        names
    }

    /// Requests shutdown, waits up to `timeout` for all tasks, then aborts and reports the
    /// remaining ones.
    ///
    /// Do not call this from a task of the same group, which would wait for itself. If the returned
    /// future is dropped early, shutdown stays requested and the tasks keep running.
    pub async fn stop(&self, timeout: Duration) -> StopReport {
        self.inner.shutdown.request(format!("{} is being stopped", self.inner.name));
        let drained = tokio::time::timeout_at(Instant::now() + timeout, drain(self.inner.clone()))
            .await
            .is_ok();
        let mut report = StopReport::default();
        self.inner.for_each_group(&mut |inner| {
            let mut registry = lock(&inner.registry);
            registry.closed = true;
            report.aborted.extend(registry.running.values().cloned());
        });
        if !drained {
            self.inner.for_each_group(&mut |inner| lock(&inner.join_set).abort_all());
            // A task that outlives this timeout is blocking without awaiting. The report already
            // lists it.
            let _ = tokio::time::timeout(ABORT_TIMEOUT, drain(self.inner.clone())).await;
        }
        self.inner.for_each_group(&mut |inner| {
            let registry = lock(&inner.registry);
            report.failures.extend_from_slice(&registry.failures);
        });
        report.aborted.sort();
        report.failures.truncate(MAX_RECORDED_FAILURES);
        report
    }

    fn qualified_name(&self, name: &str) -> String {
        if self.inner.name.is_empty() {
            name.to_owned()
        } else {
            format!("{}/{name}", self.inner.name)
        }
    }

    /// Takes a boxed future, so that this function and Tokio's task code are compiled only once.
    fn spawn_task(&self, name: &str, future: BoxFuture<'static, Option<String>>, essential: bool) {
        let name = self.qualified_name(name);
        let id = {
            let mut registry = lock(&self.inner.registry);
            if registry.closed {
                drop(registry);
                tracing::warn!(task = %name, "task not started: its group has stopped");
                return;
            }
            let id = registry.next_id;
            registry.next_id += 1;
            registry.running.insert(id, name.clone());
            id
        };
        let guard = Registration { group: Arc::downgrade(&self.inner), id };
        let group = Arc::downgrade(&self.inner);
        let shutdown = self.inner.shutdown.clone();
        let task = async move {
            let guard = guard;
            let outcome = match AssertUnwindSafe(future).catch_unwind().await {
                Ok(Some(failure)) => Some(format!("failed: {failure}")),
                Ok(None) if essential && !shutdown.is_requested() => {
                    Some("exited unexpectedly".to_owned())
                }
                Ok(None) => None,
                Err(payload) => Some(format!("panicked: {}", panic_text(payload.as_ref()))),
            };
            if let Some(outcome) = outcome {
                let failure = TaskFailure { task: name, outcome };
                tracing::error!(task = %failure.task, essential, "{failure}");
                if essential {
                    shutdown.root().request(failure.to_string());
                }
                if let Some(group) = group.upgrade() {
                    let mut registry = lock(&group.registry);
                    if registry.failures.len() < MAX_RECORDED_FAILURES {
                        registry.failures.push(failure);
                    }
                }
            }
            drop(guard);
        };
        let mut set = lock(&self.inner.join_set);
        // Reap finished tasks, so that a group with many short tasks does not leak memory.
        while set.try_join_next().is_some() {}
        match simulation::current() {
            None => set.spawn(task),
            Some(system) => set.spawn(system.attach_task(Box::pin(task))),
        };
    }
}

/// Boxes a task's future. The output is the task's error message, if it has failed.
fn boxed_task<F>(future: F) -> BoxFuture<'static, Option<String>>
where
    F: Future<Output: TaskResult> + Send + 'static,
{
    // An `async` block would need space for the future twice.
    Box::pin(future.map(TaskResult::into_error_message))
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks")
            .field("name", &self.inner.name)
            .field("running", &self.running())
            .finish()
    }
}

impl Inner {
    /// Calls `visit` for this task group and then for each descendant that still exists.
    fn for_each_group(self: &Arc<Self>, visit: &mut dyn FnMut(&Arc<Inner>)) {
        visit(self);
        let children: Vec<_> =
            lock(&self.registry).children.iter().filter_map(Weak::upgrade).collect();
        for child in children {
            child.for_each_group(visit);
        }
    }
}

/// A guard that removes a task from its group's registry when the task finishes or is aborted.
struct Registration {
    group: Weak<Inner>,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some(group) = self.group.upgrade() {
            lock(&group.registry).running.remove(&self.id);
        }
    }
}

/// Waits until a task group and all its descendant groups have no running tasks.
async fn drain(inner: Arc<Inner>) {
    loop {
        let mut groups = Vec::new();
        inner.for_each_group(&mut |inner| groups.push(inner.clone()));
        let mut waited = false;
        for group in groups {
            let poll_next =
                |context: &mut Context<'_>| lock(&group.join_set).poll_join_next(context);
            while poll_fn(poll_next).await.is_some() {
                waited = true;
            }
        }
        // A task may have spawned another task or child group before finishing. Repeat until a pass
        // finds no tasks.
        if !waited {
            return;
        }
    }
}

/// Returns the message of a panic payload.
pub fn panic_text(payload: &(dyn Any + Send)) -> &str {
    payload
        .downcast_ref::<&str>()
        .copied()
        .or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("(non-string panic payload)")
}

/// Runs blocking work, such as key derivation or file I/O, on Tokio's blocking thread pool and
/// waits for the result.
///
/// Dropping the future does not stop the work.
///
/// # Errors
/// Returns an error if the work panics or the runtime shuts down before running it.
pub async fn blocking<T, F>(name: &str, work: F) -> Result<T, TaskFailure>
where
    T: Send + 'static,
    F: FnOnce() -> T + Send + 'static,
{
    let work = move || catch_unwind(AssertUnwindSafe(work));
    let finished = match simulation::current() {
        None => tokio::task::spawn_blocking(work).await.ok(),
        Some(system) => {
            let (report, result) = tokio::sync::oneshot::channel();
            system.spawn_blocking(Box::new(move || drop(report.send(work()))));
            result.await.ok()
        }
    };
    let outcome = match finished {
        Some(Ok(value)) => return Ok(value),
        Some(Err(payload)) => format!("panicked: {}", panic_text(payload.as_ref())),
        None => "was cancelled: the process is stopping".to_owned(),
    };
    Err(TaskFailure { task: name.to_owned(), outcome })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicBool, Ordering};

    const TIMEOUT: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn stop_waits_for_tasks_to_finish() {
        let tasks = Tasks::new("test");
        let finished = Arc::new(AtomicBool::new(false));
        let flag = finished.clone();
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("worker", async move {
            shutdown.requested().await;
            tokio::task::yield_now().await;
            flag.store(true, Ordering::SeqCst);
        });
        let report = tasks.stop(TIMEOUT).await;
        assert!(report.is_clean(), "{report}");
        assert!(finished.load(Ordering::SeqCst));
        assert!(tasks.running().is_empty());
    }

    #[tokio::test]
    async fn stop_aborts_and_names_stuck_tasks() {
        let tasks = Tasks::new("node");
        let bridge = tasks.child("messaging");
        bridge.spawn("bridge PartyB", std::future::pending::<()>());
        tasks.spawn("pump", std::future::pending::<()>());
        let report = tasks.stop(Duration::from_millis(20)).await;
        assert_eq!(report.aborted, ["node/messaging/bridge PartyB", "node/pump"]);
        assert!(tasks.running().is_empty(), "aborted tasks must be awaited too");
    }

    #[tokio::test]
    async fn panics_and_errors_are_reported_without_shutdown() {
        #[derive(Debug, thiserror::Error)]
        #[error("disk is gone")]
        struct DiskError(#[source] std::io::Error);
        let tasks = Tasks::new("node");
        tasks.spawn(
            "broken",
            std::future::poll_fn(|_| -> std::task::Poll<()> { panic!("index 7") }),
        );
        tasks.spawn("failing", async { Err::<(), _>(DiskError(std::io::Error::other("EIO"))) });
        while !tasks.running().is_empty() {
            tokio::task::yield_now().await;
        }
        assert!(!tasks.shutdown().is_requested());
        let report = tasks.stop(TIMEOUT).await;
        let mut failures: Vec<_> = report.failures.iter().map(ToString::to_string).collect();
        failures.sort();
        assert_eq!(
            failures,
            [
                "task `node/broken` panicked: index 7",
                "task `node/failing` failed: disk is gone: EIO"
            ]
        );
    }

    #[tokio::test]
    async fn essential_task_exit_requests_shutdown() {
        let root = Tasks::new("");
        let child = root.child("messaging");
        child.spawn_essential("listener", async {});
        root.shutdown().requested().await;
        assert_eq!(
            root.shutdown().reason(),
            Some("task `messaging/listener` exited unexpectedly".into())
        );
        assert!(child.shutdown().is_requested());
        // Exiting after shutdown was requested is not a failure.
        let clean_tasks = Tasks::new("");
        let shutdown = clean_tasks.shutdown().clone();
        clean_tasks.spawn_essential("listener", async move { shutdown.requested().await });
        assert!(clean_tasks.stop(TIMEOUT).await.is_clean());
    }

    #[tokio::test]
    async fn panic_of_guarded_work_stops_the_process() {
        let root = Shutdown::new();
        let child = root.child();
        assert_eq!(child.stop_on_panic("writer", async { 7 }).await, 7);
        assert!(!root.is_requested());
        let broken = async move { child.stop_on_panic("writer", async { panic!("gap") }).await };
        assert!(tokio::spawn(broken).await.unwrap_err().is_panic());
        assert!(root.reason().is_some_and(|reason| !reason.is_clean()));
    }

    #[test]
    fn shutdown_failure_can_be_downcast() {
        let root = Shutdown::new();
        let child = root.child();
        let failure = |outcome: &str| {
            let task = "flows".to_owned();
            let outcome = outcome.to_owned();
            Arc::new(TaskFailure { task, outcome })
        };
        child.root().fail(failure("ended early"));
        child.fail(failure("came late"));
        assert_eq!(child.reason(), Some("task `flows` ended early".into()));
        assert_eq!(child.failure::<TaskFailure>(), Some(failure("ended early")));
        assert!(child.failure::<std::io::Error>().is_none());
        let requested_shutdown = Shutdown::new();
        requested_shutdown.request("enough");
        assert_eq!(requested_shutdown.failure::<TaskFailure>(), None);
    }

    #[tokio::test]
    async fn child_group_stops_and_restarts_independently() {
        let root = Tasks::new("");
        for _ in 0..3 {
            let role = root.child("active");
            let shutdown = role.shutdown().clone();
            role.spawn("driver", async move { shutdown.requested().await });
            assert!(role.stop(TIMEOUT).await.is_clean());
            assert!(!root.shutdown().is_requested());
        }
        assert!(
            lock(&root.inner.registry).children.len() <= 1,
            "stopped child groups must be removed"
        );
    }

    #[tokio::test]
    async fn spawning_works_while_draining_but_not_after_stop() {
        let tasks = Tasks::new("");
        let group = tasks.clone();
        let shutdown = tasks.shutdown().clone();
        let done = Arc::new(AtomicBool::new(false));
        let flag = done.clone();
        tasks.spawn("first", async move {
            shutdown.requested().await;
            group.spawn("second", async move {
                tokio::task::yield_now().await;
                flag.store(true, Ordering::SeqCst);
            });
        });
        assert!(tasks.stop(TIMEOUT).await.is_clean());
        assert!(done.load(Ordering::SeqCst));
        tasks.spawn("late", std::future::pending::<()>());
        assert!(tasks.running().is_empty());
    }

    #[tokio::test]
    async fn dropping_group_aborts_its_tasks() {
        let (alive, mut receiver) = tokio::sync::mpsc::channel::<()>(1);
        let tasks = Tasks::new("");
        tasks.spawn("waits", async move {
            let _alive = alive;
            std::future::pending::<()>().await;
        });
        drop(tasks);
        assert_eq!(receiver.recv().await, None);
    }

    #[tokio::test]
    async fn blocking_work_returns_its_value_or_its_panic() {
        assert_eq!(blocking("sum", || 1 + 1).await, Ok(2));
        let failure = blocking("bad", || -> u8 { panic!("no") }).await.unwrap_err();
        assert_eq!(failure.to_string(), "task `bad` panicked: no");
    }
}
