//! One attempt to commit a batch, on the writer's own database session.
//!
//! An attempt ends with a known outcome unless the database stays unreachable. The writer decides
//! whether to try again, and with which units.

use std::sync::Arc;
use std::time::Duration;

use quorate_runtime::Backoff;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::apply::{self, BatchError, BatchResults, Context, PendingResults, Plan, Predictions};
use crate::database::{APPLICATION_NAME, ConnectionPurpose};
use crate::error::{DriverError, Error, ErrorClass, ErrorContext};
use crate::lease::{self, Fence, WriterBackends};
use crate::options::Engine;
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::progress::Progress;
use crate::running_time::timeout_while_running;
use crate::sql::{CommitFailure, Connection, Row, StepError, values};
use crate::write_health::WriteHealth;
use crate::{Store, failpoints};

/// The backoff before reconnecting to the database. Its maximum adds to the time of a failover.
pub(super) const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(250));

/// How long a writer that stops waits to hand its connection on.
const RESET_TIMEOUT: Duration = Duration::from_millis(250);

/// How long an attempt repeats a commit that keeps timing out on a lock. It is long enough to evict a
/// stalled holder.
const LOCK_RETRY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The reason why an attempt to commit a batch did not succeed.
pub(super) enum AttemptError {
    /// Nothing was written.
    Batch(BatchError),
    /// The connection failed during the commit, and it is not known whether that took effect.
    InDoubt(Error),
    /// The fence has failed: the lease is lost, or the database is quarantined or rolled back.
    Fenced(Error),
}

impl From<BatchError> for AttemptError {
    fn from(error: BatchError) -> Self {
        Self::Batch(error)
    }
}

/// Returns the error for a failure that no unit has caused.
fn unavailable(error: Error) -> AttemptError {
    BatchError::Database(error).into()
}

/// Identifies a PostgreSQL session, and distinguishes it from a later session with the same PID.
struct Backend {
    pid: i64,
    started: String,
}

struct Session {
    connection: Connection,
    backend: Option<Backend>,
}

/// A commit that has been sent.
struct Sent {
    results: PendingResults,
    /// The rows of the results' queries, or the error that leaves the commit in doubt.
    response: Result<Vec<Vec<Row>>, Error>,
}

/// Owns a writer's session, and what it knows about the database.
pub(super) struct Committer {
    store: Store,
    fence: Fence,
    progress: Progress,
    predictions: Predictions,
    heartbeats: watch::Sender<Option<Instant>>,
    health: WriteHealth,
    session: Option<Session>,
    backends: WriterBackends,
    /// The writer's previous PostgreSQL session, which may still hold locks.
    abandoned_backend: Option<Backend>,
}

impl Committer {
    pub(super) fn new(
        store: &Store,
        fence: &Fence,
        progress: Progress,
        heartbeats: watch::Sender<Option<Instant>>,
        health: WriteHealth,
        backends: WriterBackends,
    ) -> Self {
        Self {
            store: store.clone(),
            fence: fence.clone(),
            progress,
            predictions: Predictions::default(),
            heartbeats,
            health,
            session: None,
            backends,
            abandoned_backend: None,
        }
    }

    /// Commits `units` and `locks` in one database transaction. If its outcome is in doubt, this
    /// tries to find it out until the retry timeout has passed since `started`.
    pub(super) async fn attempt(
        &mut self,
        units: &[Arc<PreparedUnit>],
        locks: &[Arc<PreparedLock>],
        started: Instant,
    ) -> Result<BatchResults, AttemptError> {
        // The session moves into this future, so that dropping the future also drops the connection
        // and its open transaction.
        let mut session = self.take_session().await.map_err(unavailable)?;
        let store = self.store.clone();
        let backends = self.backends.clone();
        let sending = self.send_until_unblocked(&mut session.connection, units, locks);
        let sent = lease::evict_while(&store, &backends, sending).await;
        let is_usable = match &sent {
            Ok(sent) => sent.response.is_ok(),
            Err(AttemptError::Batch(BatchError::Database(error))) => error.is_lock_timeout(),
            Err(_) => true,
        };
        self.session = Some(session);
        if !is_usable {
            self.discard_session().await;
        }
        if let Err(AttemptError::Batch(BatchError::Conflict)) = sent {
            self.predictions.note_conflict();
        }
        let Sent { results, response } = sent?;
        let rows = match response {
            Ok(rows) => rows,
            Err(error) => Box::pin(self.resolve_in_doubt(&results, error, started)).await?,
        };
        results.confirm(rows, &mut self.predictions).map_err(AttemptError::InDoubt)
    }

    /// Like [`send`](Self::send), but plans again after the short lock timeout that the fence sets.
    /// That timeout has ended any deadlock, so the next commit waits without a backoff.
    async fn send_until_unblocked(
        &mut self,
        connection: &mut Connection,
        units: &[Arc<PreparedUnit>],
        locks: &[Arc<PreparedLock>],
    ) -> Result<Sent, AttemptError> {
        let deadline = Instant::now() + LOCK_RETRY_TIMEOUT;
        loop {
            match self.send(connection, units, locks).await {
                Err(AttemptError::Batch(BatchError::Database(error)))
                    if error.is_lock_timeout() && Instant::now() < deadline =>
                {
                    self.predictions.note_conflict();
                }
                sent => return sent,
            }
        }
    }

    /// Unless the error is one of the database, the connection is afterwards outside a transaction.
    async fn send(
        &mut self,
        connection: &mut Connection,
        units: &[Arc<PreparedUnit>],
        locks: &[Arc<PreparedLock>],
    ) -> Result<Sent, AttemptError> {
        let timeout = self.store.database().response_timeout();
        if self.progress.is_in_doubt() {
            let settling =
                with_timeout(timeout, "settling a commit", self.progress.settle(connection));
            match Box::pin(settling).await.flatten() {
                Ok(Some(_)) => {}
                Ok(None) => {
                    return Err(AttemptError::Fenced(self.progress.fence_error(connection).await));
                }
                Err(error) => {
                    return Err(end_transaction(connection, timeout, unavailable(error)).await);
                }
            }
        }
        let has_operation = units.iter().any(|unit| unit.operation.is_some());
        if has_operation {
            self.begin(connection).await?;
        }
        let (position, partitions) = self.progress.next_commit();
        let schemas = self.store.schemas();
        let written_schemas = self.store.written_schemas();
        let context = Context {
            connection: &mut *connection,
            schemas: &schemas,
            written_schemas: &written_schemas,
            fence: &self.fence,
            position,
            partitions,
            predictions: &mut self.predictions,
        };
        let planning =
            with_timeout(timeout, "planning a commit", apply::plan(context, units, locks));
        let plan = match planning.await.map_err(unavailable)? {
            Ok(plan) => plan,
            Err(error) if has_operation => {
                return Err(end_transaction(connection, timeout, error.into()).await);
            }
            Err(error) => return Err(error.into()),
        };
        // SQLite's write lock has a queue of its own.
        let is_sqlite = connection.engine() == Engine::Sqlite;
        if is_sqlite && !has_operation {
            self.begin(connection).await?;
        }
        self.commit(connection, plan, units, locks, has_operation || is_sqlite).await
    }

    async fn begin(&mut self, connection: &mut Connection) -> Result<(), AttemptError> {
        let operation = "starting a database transaction";
        let database = self.store.database();
        let beginning = database.queued(connection.begin());
        let begun = with_timeout(database.response_timeout(), operation, beginning).await;
        begun.and_then(|result| result.context(operation)).map_err(unavailable)
    }

    /// Sends the fence, the plan and the renewal of the lease.
    async fn commit(
        &mut self,
        connection: &mut Connection,
        plan: Plan,
        units: &[Arc<PreparedUnit>],
        locks: &[Arc<PreparedLock>],
        in_transaction: bool,
    ) -> Result<Sent, AttemptError> {
        let Plan { writes, topics, partitions, results } = plan;
        let (writes, mut unmet): (Vec<_>, Vec<_>) = writes.into_iter().unzip();
        let mut steps = self.progress.fence_steps(topics).map_err(unavailable)?;
        let fence_steps = steps.len();
        steps.extend(writes);
        let first_query = steps.len();
        steps.extend(results.queries());
        steps.push(lease::renewal_step(connection.engine(), &self.fence).map_err(unavailable)?);

        self.progress.begin_commit(units, partitions);
        let started = Instant::now();
        let pause = || failpoints::before_commit(units, locks);
        let pause = failpoints::is_set_before_commit().then_some(pause);
        let timeout = self.store.database().response_timeout();
        let committing = connection.commit_steps(steps, in_transaction, pause);
        let StepError { index, error, .. } =
            match with_timeout(timeout, "committing", committing).await {
                Ok(Ok(mut rows)) => {
                    failpoints::after_commit(units, locks);
                    self.progress.confirm_commit();
                    if rows.pop().is_some_and(|renewed| !renewed.is_empty()) {
                        self.heartbeats.send_modify(|last| *last = (*last).max(Some(started)));
                    }
                    let rows = rows.split_off(first_query);
                    return Ok(Sent { results, response: Ok(rows) });
                }
                Ok(Err(CommitFailure::InDoubt(error))) | Err(error) => {
                    return Ok(Sent { results, response: Err(error) });
                }
                Ok(Err(CommitFailure::Aborted(failure))) => failure,
            };
        self.progress.abort_commit();
        Err(match index.checked_sub(fence_steps) {
            None if error.is_unmet() => {
                AttemptError::Fenced(self.progress.fence_error(connection).await)
            }
            None => unavailable(error),
            Some(write) if error.is_unmet() => unmet.swap_remove(write).into(),
            Some(_) => apply::classify_error(error, units).into(),
        })
    }

    /// Determines whether a commit that has ended with `error` has succeeded, reconnecting until the
    /// retry timeout expires. If it has, the result is the rows of the queries of its `results`.
    async fn resolve_in_doubt(
        &mut self,
        results: &PendingResults,
        error: Error,
        started: Instant,
    ) -> Result<Vec<Vec<Row>>, AttemptError> {
        warn!("the outcome of a commit is unknown: {}", error_chain(&error));
        let operation = "checking the outcome of an interrupted commit";
        let timeout = self.store.database().response_timeout();
        let store = self.store.clone();
        let backends = self.backends.clone();
        for retries in 0.. {
            let settling = lease::evict_while(&store, &backends, self.settle(results));
            match with_timeout(timeout, operation, settling).await.flatten() {
                Ok(Settled::Committed(rows)) => {
                    info!("the interrupted commit had succeeded");
                    return Ok(rows);
                }
                Ok(Settled::Absent) => return Err(BatchError::from(error).into()),
                Ok(Settled::Unknown) => break,
                Err(failure) => self.health.record_failure(&failure),
            }
            // The current connection may be the one that is unresponsive.
            self.discard_session().await;
            if started.elapsed() >= self.retry_timeout(&error) {
                break;
            }
            tokio::time::sleep(RECONNECT_BACKOFF.delay(retries)).await;
        }
        Err(AttemptError::InDoubt(error))
    }

    /// After an error or a cancellation, discard the session and call this again.
    async fn settle(&mut self, results: &PendingResults) -> Result<Settled, Error> {
        let session = self.take_session().await?;
        let connection = &mut self.session.insert(session).connection;
        // Only a query can have failed after a commit was found to have succeeded.
        if self.progress.is_in_doubt() {
            match self.progress.settle(connection).await? {
                Some(true) => {}
                Some(false) => return Ok(Settled::Absent),
                None => return Ok(Settled::Unknown),
            }
        }
        let rows = connection.run_steps(results.queries()).await;
        Ok(Settled::Committed(rows.map_err(|failure| failure.error)?))
    }

    /// Raises the high-water mark to the last commit. Its results may then be released.
    pub(super) async fn finish_commit(&mut self) -> Result<(), Error> {
        self.progress.finish_commit().await
    }

    /// Returns the cause of a failed fence, and quarantines the database if that is a rollback.
    pub(super) async fn diagnose(&mut self, error: Error) -> Error {
        self.progress.diagnose(error).await
    }

    /// Returns how long to keep retrying after `error`.
    pub(super) fn retry_timeout(&self, error: &Error) -> Duration {
        let limits = &self.store.database().options().group_commit;
        match error.class() {
            ErrorClass::Connection => limits.retry_timeout.max(limits.reconnect_timeout),
            _ => limits.retry_timeout,
        }
    }

    /// Removes and returns the session, or opens one.
    async fn take_session(&mut self) -> Result<Session, Error> {
        if let Some(session) = self.session.take() {
            return Ok(session);
        }
        let operation = "opening the writer's session";
        let timeout = self.store.database().response_timeout();
        Box::pin(with_timeout(timeout, operation, self.open_session(operation))).await.flatten()
    }

    async fn open_session(&mut self, operation: &'static str) -> Result<Session, Error> {
        let database = self.store.database();
        let mut connection = database.spare_or_connect(ConnectionPurpose::Write).await?;
        let mut backend = None;
        if connection.engine() == Engine::Postgres {
            if let Some(Backend { pid, started }) = &self.abandoned_backend {
                // The previous session may still be inside its transaction and hold the lock on the
                // commit log. A pooler may have given its server process to this session instead.
                let sql = "SELECT CAST(pg_terminate_backend(pid) AS TEXT) FROM pg_stat_activity
                           WHERE pid = CAST($1 AS INTEGER) AND CAST(backend_start AS TEXT) = $2
                               AND application_name = $3 AND state <> 'idle'
                               AND pid <> pg_backend_pid()";
                let parameters = values![*pid, started.as_str(), APPLICATION_NAME];
                connection.fetch(operation, sql, parameters).await?;
            }
            let sql =
                "SELECT CAST(pid AS BIGINT), CAST(backend_start AS TEXT) FROM pg_stat_activity
                       WHERE pid = pg_backend_pid()";
            if let Some(row) = connection.fetch_one(operation, sql, values![]).await? {
                let pid = row.int(0)?;
                let started = row.text(1)?;
                backend = Some(Backend { pid, started });
            }
        }
        self.progress.check_session(&mut connection).await?;
        connection.forbid_autocommit().await.context(operation)?;
        self.abandoned_backend = None;
        self.backends.set(self.progress.writer(), backend.as_ref().map(|backend| backend.pid));
        Ok(Session { connection, backend })
    }

    /// Closes the current session and remembers it, so that the next session can terminate it on
    /// the server.
    pub(super) async fn discard_session(&mut self) {
        if let Some(session) = self.session.take() {
            self.abandoned_backend = session.backend;
            self.backends.set(self.progress.writer(), None);
            session.connection.close().await;
        }
    }

    /// Keeps the session's connection for the next writer, or closes it.
    pub(super) async fn close(mut self) {
        if let Some(Session { mut connection, .. }) = self.session.take() {
            match timeout_while_running(RESET_TIMEOUT, connection.allow_autocommit()).await {
                Some(Ok(())) => {
                    self.store.database().spares().keep(ConnectionPurpose::Write, connection).await;
                }
                _ => connection.close().await,
            }
        }
    }
}

/// What the database shows of a commit that was in doubt.
enum Settled {
    /// It has succeeded. Holds the rows of the queries of its results.
    Committed(Vec<Vec<Row>>),
    Absent,
    /// The database has neither the commit nor exactly those before it.
    Unknown,
}

/// Rolls back after `error`, and returns the error that the caller must report.
async fn end_transaction(
    connection: &mut Connection,
    timeout: Duration,
    error: AttemptError,
) -> AttemptError {
    if matches!(&error, AttemptError::Batch(BatchError::Database(it)) if !it.is_lock_timeout()) {
        // The session is discarded.
        return error;
    }
    let operation = "rolling back";
    let rolled_back = with_timeout(timeout, operation, connection.rollback()).await;
    rolled_back.and_then(|result| result.context(operation)).map_or_else(unavailable, |()| error)
}

/// Awaits `work` for at most `response_timeout`, even if it needs several round trips. A slower
/// server is considered unreachable.
async fn with_timeout<T>(
    response_timeout: Duration,
    operation: &'static str,
    work: impl Future<Output = T>,
) -> Result<T, Error> {
    let result = timeout_while_running(response_timeout, work).await;
    result.ok_or_else(DriverError::response_timeout).context(operation)
}
