//! Group commit: one task writes the units of work of all callers.
//!
//! Each commit waits for the disk, so the units that arrive during one database transaction share
//! the next one. Every transaction starts with the fence check, which takes the write turn and
//! updates the lease row under this writer's lease generation. That blocks a takeover and all other
//! writers until the commit, returns the database's time, serves as a heartbeat, and counts the
//! commit in the writer's log. If the connection breaks during the commit, that count later shows
//! whether the commit succeeded. [`Progress`] implements this, and raises the high-water mark
//! before any result is returned.
//!
//! Units that arrive while the transaction waits for the turn join it. Otherwise they would wait
//! for all other instances twice.
//!
//! A lease renewal has to wait for the open transaction. [`BatchSizer`] therefore limits a batch to
//! what the database can write quickly, however many units are queued.
//!
//! A unit with a rare [`Operation`] gets a transaction of its own, at its place in the queue.
//!
//! If the database rejects a batch, the batch is bisected until the offending unit is isolated.
//! Start reading at [`WriterService::run`].

mod write_behind;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use quorate_flow::{FlowId, LockTarget, PartitionSet};
use quorate_ledger::vault::Criteria;
use quorate_ledger::{StateAndRef, StateRef};
use quorate_runtime::metrics::{BATCH_BUCKETS, DURATION_BUCKETS, Histogram, IntCounter};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Backoff, Metrics};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::{debug, info, warn};

pub use self::write_behind::BufferedBatch;
use self::write_behind::WriteBehind;
use crate::Store;
use crate::apply::{self, Batch, BatchError, BatchResults};
use crate::changes::{Changes, Topic};
use crate::database::{APPLICATION_NAME, ConnectionPurpose};
use crate::error::{DriverError, Error, ErrorClass, ErrorContext};
use crate::failpoints;
use crate::lease::Fence;
use crate::options::Engine;
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::progress::{Evidence, FenceCheck, Progress};
use crate::running_time::timeout_while_running;
use crate::sql::{Combiner, Connection, values};
use crate::turn::TurnMetrics;
use crate::unit::{
    CommitError, Committed, LockError, LockRequest, Operation, RejectionError, Relevance,
    UnitOfWork,
};
use crate::write_health::WriteHealth;

/// The backoff before reconnecting to the database. Its maximum adds to the time of a failover.
const RECONNECT_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(20), Duration::from_millis(250));

/// The delay before a write is retried that another session's lock has blocked.
const BLOCKED_RETRY_DELAY: Duration = Duration::from_millis(200);

/// If a batch of database writes takes longer than this, later batches are made smaller.
const SLOW_WRITE: Duration = Duration::from_millis(500);

/// The initial and minimum limit on the units of work per database transaction. Smaller batches
/// would hardly be faster. A node starts this low because it may take over a large backlog before
/// it has measured the database's speed.
const MIN_BATCH_UNITS: usize = 32;

type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// A queued request to the database writer task, with the channel for its result.
enum Job {
    Unit(Arc<PreparedUnit>, Reply<Committed, CommitError>),
    Lock(Arc<PreparedLock>, Reply<Vec<StateAndRef>, LockError>),
}

impl Job {
    fn size(&self) -> usize {
        match self {
            Self::Unit(unit, _) => unit.size,
            Self::Lock(..) => 0,
        }
    }

    /// Returns whether the job needs a database transaction of its own.
    fn runs_alone(&self) -> bool {
        matches!(self, Self::Unit(unit, _) if unit.operation.is_some())
    }

    fn fail(self, error: CommitError) {
        // The send fails only if the caller has stopped waiting.
        match self {
            Self::Unit(_, reply) => drop(reply.send(Err(error))),
            Self::Lock(_, reply) => drop(reply.send(Err(error.into()))),
        }
    }
}

fn fail_all(jobs: impl IntoIterator<Item = Job>, error: &CommitError) {
    for job in jobs {
        job.fail(error.clone());
    }
}

/// A handle for committing changes to the database under one lease's fencing token. It is cheap to
/// clone, and works only while its [`WriterService`] is running.
#[derive(Clone)]
pub struct Writer {
    store: Store,
    fence: Fence,
    relevance: Relevance,
    jobs: mpsc::Sender<Job>,
    write_behind: Arc<Mutex<WriteBehind>>,
    heartbeats: watch::Receiver<Option<Instant>>,
    evidence: Evidence,
    partitions: watch::Receiver<PartitionSet>,
    changes: Arc<Changes>,
    health: WriteHealth,
    /// The cause of [`WriterExit::Fenced`], once the writer has stopped for that reason.
    fenced: Arc<OnceLock<Arc<Error>>>,
}

impl std::fmt::Debug for Writer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Writer").field("fence", &self.fence).finish_non_exhaustive()
    }
}

impl Writer {
    /// Returns the fencing token of the lease that allows this writer to commit to the database.
    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Returns a channel with the start time of the latest committed database transaction. Each
    /// commit serves as a lease heartbeat, so a busy holder does not need separate renewals. On
    /// SQLite, a separate renewal would rarely get the write lock.
    pub fn heartbeats(&self) -> watch::Receiver<Option<Instant>> {
        self.heartbeats.clone()
    }

    /// Returns the source of the positions that cover this writer's results. It is updated before a
    /// commit's results are returned.
    pub fn evidence(&self) -> &Evidence {
        &self.evidence
    }

    /// Returns the partitions that this writer owns after its latest commit. Steps and soft lock
    /// requests of flows in other partitions are rejected with [`RejectionError::NotOwner`]. An
    /// exclusive lease starts with all partitions, and a shared one with none.
    pub fn partitions(&self) -> PartitionSet {
        *self.partitions.borrow()
    }

    /// Returns a channel that fires soon after another instance has committed a change to `topic`,
    /// while [`WriterService::follow_changes`] is running. Its value has no meaning. It may fire
    /// spuriously, and never fires under an exclusive lease.
    ///
    /// Subscribe before the first read, because earlier changes are not reported.
    pub fn changes(&self, topic: Topic) -> watch::Receiver<u64> {
        self.changes.subscribe(topic)
    }

    /// Returns a channel that fires when this writer has committed a change to [`Topic::Vault`].
    pub(crate) fn own_vault_changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe_to_own_vault()
    }

    /// Returns a handle that reports whether the database is accepting writes.
    pub fn health(&self) -> &WriteHealth {
        &self.health
    }

    /// Commits a unit of work and returns once it is durable. If a caller awaits each commit before
    /// starting the next, the units become durable in that order.
    ///
    /// If the returned future is dropped, the unit may still be committed.
    pub async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let prepared = if crate::prepare::may_block(&unit) {
            let store = self.store.clone();
            let relevance = self.relevance.clone();
            let prepare = move || PreparedUnit::new(unit, &relevance, store.schemas());
            // A mapper's panic is caught, so this fails only while the process stops.
            let prepared = quorate_runtime::tasks::blocking("map states", prepare).await;
            prepared.map_err(|_| CommitError::Closed)?
        } else {
            PreparedUnit::new(unit, &self.relevance, self.store.schemas())
        };
        for message in &prepared.received {
            // The peer's buffered messages come first, and may belong to another epoch.
            self.store_buffered(&message.peer).await?;
        }
        self.submit(prepared, None).await
    }

    /// Soft-locks vault states for a flow until it finishes, and returns them in production order.
    /// A repeated request with the same flow and sequence number returns the same states.
    ///
    /// It examines a bounded number of states, so it may overlook some, and the amount in
    /// [`LockError::Insufficient`] covers only those examined. [`Selector`](crate::Selector) has
    /// neither restriction.
    ///
    /// If the returned future is dropped, the states may still be locked.
    pub async fn lock_states(&self, request: LockRequest) -> Result<Vec<StateAndRef>, LockError> {
        self.send_lock(self.prepare_lock(request)?).await
    }

    /// Locks all or none of the `states` that a search has found, unless operation `seq` of `flow`
    /// has already locked states, which it then returns instead.
    pub(crate) async fn lock_found(
        &self,
        flow: FlowId,
        seq: u32,
        states: Vec<StateRef>,
    ) -> Result<Vec<StateAndRef>, LockError> {
        // The states are added afterwards, because criteria can name only a limited number.
        let mut prepared = self.prepare_lock(LockRequest {
            flow,
            seq,
            criteria: Criteria::unconsumed(),
            target: LockTarget::References(Vec::new()),
            max_states: 0,
        })?;
        prepared.target = LockTarget::References(states);
        prepared.is_selection = true;
        self.send_lock(prepared).await
    }

    fn prepare_lock(&self, request: LockRequest) -> Result<PreparedLock, CommitError> {
        PreparedLock::new(request, self.store.schemas())
            .map_err(|error| CommitError::Rejected(Arc::new(RejectionError::Query(error))))
    }

    async fn send_lock(&self, prepared: PreparedLock) -> Result<Vec<StateAndRef>, LockError> {
        let (reply, response) = oneshot::channel();
        self.send(Job::Lock(Arc::new(prepared), reply)).await?;
        response.await.unwrap_or_else(|_| Err(self.stopped_error().into()))
    }

    async fn send(&self, job: Job) -> Result<(), CommitError> {
        self.jobs.send(job).await.map_err(|_| self.stopped_error())
    }

    /// Returns the reason why the database writer task has stopped. If the lease was lost, later
    /// callers also get that error, because one of them may be the caller that logs it.
    fn stopped_error(&self) -> CommitError {
        match self.fenced.get() {
            Some(error) => CommitError::Fenced(error.clone()),
            None => CommitError::Closed,
        }
    }
}

/// The reason why the background task that commits to the database stopped.
#[derive(Debug, Clone)]
pub enum WriterExit {
    /// Every [`Writer`] was dropped and all requests have been completed.
    Closed,
    /// This process must no longer act for the leased resource, because it has lost the lease
    /// ([`Error::Fenced`]), the database is quarantined ([`Error::Quarantined`]) or was swapped
    /// ([`Error::OtherOwner`]), or the high-water mark cannot be written ([`Error::Mark`]).
    Fenced(Arc<Error>),
}

/// The background task that performs the commits of a [`Writer`]. Its creator must run it to
/// completion. Dropping it early is safe for the database, but waiting callers then get a "store is
/// closed" error although their units may have been committed.
pub struct WriterService {
    store: Store,
    fence: Fence,
    progress: Progress,
    changes: Arc<Changes>,
    jobs: mpsc::Receiver<Job>,
    /// A job that has left the queue, but could not join the previous group.
    postponed: Option<Job>,
    heartbeats: watch::Sender<Option<Instant>>,
    health: WriteHealth,
    fenced: Arc<OnceLock<Arc<Error>>>,
    session: Option<Session>,
    /// The writer's previous PostgreSQL session, which may still hold the write turn.
    abandoned_backend: Option<Backend>,
    batch_sizer: BatchSizer,
    /// Whether the next attempt may add queued jobs to its group once it has the turn.
    accepts_late_jobs: bool,
    metrics: Option<WriterMetrics>,
}

impl std::fmt::Debug for WriterService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterService").field("fence", &self.fence).finish_non_exhaustive()
    }
}

struct WriterMetrics {
    units: Histogram,
    seconds: Histogram,
    retries: IntCounter,
    turn: TurnMetrics,
}

/// Identifies a PostgreSQL session, and distinguishes it from a later session with the same PID.
#[derive(Clone)]
struct Backend {
    pid: i64,
    started: String,
}

struct Session {
    connection: Connection,
    combiner: Combiner,
    backend: Option<Backend>,
    /// Whether the next database transaction has already been started, by `COMMIT AND CHAIN`, and
    /// is still empty.
    in_transaction: bool,
}

/// Adapts the maximum number of units per database transaction to the database's write speed.
struct BatchSizer {
    units: usize,
    max_units: usize,
}

impl BatchSizer {
    fn new(max_units: usize) -> Self {
        let units = MIN_BATCH_UNITS.min(max_units);
        Self { units, max_units }
    }

    /// Adjusts the batch size limit, given that `units` units of work took `elapsed` to write. That
    /// time excludes the final disk sync, which does not depend on the batch size.
    fn record(&mut self, units: usize, elapsed: Duration) {
        if elapsed > SLOW_WRITE {
            self.units = (units / 2).max(MIN_BATCH_UNITS).min(self.max_units);
        } else if units >= self.units {
            self.units = (self.units * 2).min(self.max_units);
        }
    }
}

/// The reason why an attempt to commit a batch did not succeed.
enum AttemptError {
    /// Writing the batch to the database failed, usually because one unit of work is invalid.
    Rejected(BatchError),
    /// The database was unavailable, and nothing was written.
    NotCommitted(Error),
    /// The database commit returned an error, and it is not known whether it took effect.
    InDoubt(Box<InDoubtCommit>),
    /// The fence check failed: the lease is lost, or the database is quarantined or rolled back.
    Fenced(Error),
}

struct InDoubtCommit {
    /// The results of the batch, valid only if its interrupted commit proves to have succeeded.
    results: BatchResults,
    error: Error,
}

impl Store {
    /// Creates a database writer that commits under the fencing token `fence`. Returns its handle
    /// and the service that the caller must run. Create at most one writer per token.
    pub fn writer(&self, fence: Fence, relevance: Relevance) -> (Writer, WriterService) {
        self.new_writer(Progress::new(self, &fence, false), fence, relevance)
    }

    /// Like [`writer`](Self::writer), for a recovery command. It also writes to a quarantined
    /// database, and it does not touch the high-water mark.
    pub fn recovery_writer(&self, fence: Fence, relevance: Relevance) -> (Writer, WriterService) {
        self.new_writer(Progress::new(self, &fence, true), fence, relevance)
    }

    fn new_writer(
        &self,
        progress: Progress,
        fence: Fence,
        relevance: Relevance,
    ) -> (Writer, WriterService) {
        let limits = &self.database().options().group_commit;
        let (sender, jobs) = mpsc::channel(limits.queue_capacity.max(1));
        let (heartbeats, heartbeat_receiver) = watch::channel(None);
        let health = WriteHealth::default();
        let fenced = Arc::new(OnceLock::new());
        let changes = Arc::new(Changes::default());
        let writer = Writer {
            store: self.clone(),
            fence: fence.clone(),
            relevance,
            jobs: sender,
            write_behind: Arc::default(),
            heartbeats: heartbeat_receiver,
            evidence: progress.evidence(),
            partitions: progress.partitions(),
            changes: changes.clone(),
            health: health.clone(),
            fenced: fenced.clone(),
        };
        let service = WriterService {
            store: self.clone(),
            fence,
            progress,
            changes,
            jobs,
            postponed: None,
            heartbeats,
            health,
            fenced,
            session: None,
            abandoned_backend: None,
            batch_sizer: BatchSizer::new(limits.max_units),
            accepts_late_jobs: false,
            metrics: None,
        };
        (writer, service)
    }
}

impl WriterService {
    /// Registers metrics for batch size, commit duration, retries and the write turn.
    #[must_use]
    pub fn with_metrics(mut self, metrics: &Metrics) -> Self {
        self.metrics = Some(WriterMetrics {
            units: metrics.histogram(
                "quorate_database_commit_units",
                "Units of work that shared one database transaction",
                BATCH_BUCKETS,
            ),
            seconds: metrics.histogram(
                "quorate_database_commit_seconds",
                "Duration of a database transaction, from its start until it is durable",
                DURATION_BUCKETS,
            ),
            retries: metrics.counter(
                "quorate_database_commit_retries_total",
                "Database transactions that were retried because the database was \
                 unreachable or busy",
            ),
            turn: TurnMetrics::new(metrics),
        });
        self
    }

    /// Returns a future that checks the free disk space, and tests the database with a lease
    /// renewal whenever the writer is idle, so that [`Writer::health`] also reports the outages of
    /// an idle node. It runs until it is dropped.
    pub fn probe(&self) -> impl Future<Output = ()> + Send + use<> {
        let store = self.store.clone();
        let fence = self.fence.clone();
        let space = self.health.clone().watch_space(store.clone());
        let locks = Box::pin(self.health.clone().watch_locks(store.clone()));
        let renewals = self.health.clone().probe(store, fence, self.heartbeats.clone());
        async move {
            tokio::join!(space, locks, renewals);
        }
    }

    /// Returns a future that feeds [`Writer::changes`]. It runs until it is dropped, and does
    /// nothing under an exclusive lease.
    pub fn follow_changes(&self) -> impl Future<Output = ()> + Send + use<> {
        let store = self.store.clone();
        let fence = self.fence.clone();
        let changes = self.changes.clone();
        async move { changes.follow(&store, &fence).await }
    }

    /// Commits queued units of work until every [`Writer`] is dropped or the lease is lost.
    pub async fn run(mut self) -> WriterExit {
        while let Some(first) = self.next_job().await {
            let mut jobs = vec![first];
            self.fill(&mut jobs);
            self.health.set_writing_since(Some(Instant::now()));
            let written = self.write(jobs).await;
            self.health.set_writing_since(None);
            if let Err(error) = written {
                return self.reject_all(error);
            }
        }
        if let Some(session) = self.session.take() {
            let spares = self.store.database().spares();
            match session.in_transaction {
                true => session.connection.close().await,
                false => spares.keep(ConnectionPurpose::Write, session.connection).await,
            }
        }
        WriterExit::Closed
    }

    async fn next_job(&mut self) -> Option<Job> {
        match self.postponed.take() {
            Some(job) => Some(job),
            None => self.jobs.recv().await,
        }
    }

    /// Adds queued jobs to `group`, up to the limits of a batch or the next job that runs alone.
    fn fill(&mut self, group: &mut Vec<Job>) {
        if self.postponed.is_some() || group.iter().any(Job::runs_alone) {
            return;
        }
        let max_bytes = self.store.database().options().group_commit.max_bytes;
        let mut size: usize = group.iter().map(Job::size).sum();
        while group.len() < self.batch_sizer.units && size < max_bytes {
            let Ok(job) = self.jobs.try_recv() else { break };
            if job.runs_alone() {
                self.postponed = Some(job);
                break;
            }
            size += job.size();
            group.push(job);
        }
    }

    fn reject_all(&mut self, error: Arc<Error>) -> WriterExit {
        // Set the error before closing the channel, so that every caller that finds the channel
        // closed sees it.
        let _ = self.fenced.set(error.clone());
        self.jobs.close();
        fail_all(self.postponed.take(), &CommitError::Fenced(error.clone()));
        while let Ok(job) = self.jobs.try_recv() {
            job.fail(CommitError::Fenced(error.clone()));
        }
        WriterExit::Fenced(error)
    }

    /// Commits the queued write requests and sends each caller its result. Returns an error if the
    /// lease is lost, after failing the remaining jobs.
    async fn write(&mut self, jobs: Vec<Job>) -> Result<(), Arc<Error>> {
        let mut groups = vec![jobs];
        // Only the first attempt takes more jobs, so that bisecting ends and keeps the jobs' order.
        self.accepts_late_jobs = true;
        while let Some(mut group) = groups.pop() {
            if group.is_empty() {
                continue;
            }
            match self.persist(&mut group).await {
                Ok(results) => match self.progress.finish_commit().await {
                    Ok(()) => {
                        for job in &group {
                            if let Job::Unit(unit, _) = job {
                                self.changes.note_committed(unit);
                            }
                        }
                        send_results(group, results);
                    }
                    Err(error) => {
                        // The group is committed, but its results must not leave the process.
                        let error = Arc::new(error);
                        fail_all(group, &CommitError::Unknown(error.clone()));
                        fail_all(groups.drain(..).flatten(), &CommitError::Fenced(error.clone()));
                        return Err(error);
                    }
                },
                Err(AttemptError::Rejected(BatchError::Unit(index, rejection))) => {
                    let is_unit = |position: &usize| matches!(group[*position], Job::Unit(..));
                    if let Some(position) = (0..group.len()).filter(is_unit).nth(index) {
                        debug!("a unit of work was rejected: {rejection}");
                        let job = group.remove(position);
                        job.fail(CommitError::Rejected(Arc::new(rejection)));
                    }
                    groups.push(group);
                }
                Err(AttemptError::Rejected(BatchError::UnidentifiedUnit(rejection))) => {
                    if group.len() == 1 {
                        debug!("a unit of work was rejected: {rejection}");
                        fail_all(group, &CommitError::Rejected(Arc::new(rejection)));
                    } else {
                        let rest = group.split_off(group.len() / 2);
                        groups.extend([rest, group]);
                    }
                }
                Err(
                    AttemptError::Rejected(BatchError::Database(error))
                    | AttemptError::NotCommitted(error),
                ) => {
                    group.extend(groups.drain(..).flatten());
                    fail_all(group, &CommitError::Transient(Arc::new(error)));
                }
                Err(AttemptError::InDoubt(commit)) => {
                    let error = Arc::new(commit.error);
                    fail_all(group, &CommitError::Unknown(error.clone()));
                    fail_all(groups.drain(..).flatten(), &CommitError::Transient(error));
                }
                Err(AttemptError::Fenced(error)) => {
                    let error = Arc::new(self.progress.diagnose(error).await);
                    group.extend(groups.drain(..).flatten());
                    fail_all(group, &CommitError::Fenced(error.clone()));
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Commits a group of write requests. Retries with backoff while the database is unavailable,
    /// until the retry timeout expires.
    async fn persist(&mut self, group: &mut Vec<Job>) -> Result<BatchResults, AttemptError> {
        let idle_timeout = self.store.database().options().idle_transaction_timeout;
        let mut started = Instant::now();
        let mut retries = 0;
        loop {
            let attempt_start = Instant::now();
            let outcome = match self.attempt(group).await {
                Err(AttemptError::InDoubt(commit)) => self.resolve_in_doubt(commit, started).await,
                outcome => outcome,
            };
            match outcome {
                Err(
                    AttemptError::NotCommitted(error)
                    | AttemptError::Rejected(BatchError::Database(error)),
                ) if self.is_blocked(&error) => {
                    self.health.record_failure(&error);
                    tokio::time::sleep(BLOCKED_RETRY_DELAY).await;
                    // Failing the callers would only restart services that meet the same lock.
                    started = Instant::now();
                }
                Err(
                    AttemptError::NotCommitted(error)
                    | AttemptError::Rejected(BatchError::Database(error)),
                ) => {
                    self.discard_session().await;
                    self.health.record_failure(&error);
                    if retries == 0 && error.is_disconnected() && started.elapsed() >= idle_timeout
                    {
                        // The server may have ended the session because this process was paused.
                        started = Instant::now();
                    } else if started.elapsed() >= self.retry_timeout(&error) {
                        return Err(AttemptError::NotCommitted(error));
                    }
                    if let Some(metrics) = &self.metrics {
                        metrics.retries.inc();
                    }
                    tokio::time::sleep(RECONNECT_BACKOFF.delay(retries)).await;
                    retries += 1;
                }
                outcome => {
                    if matches!(outcome, Ok(_) | Err(AttemptError::Rejected(_))) {
                        self.health.record_success();
                    }
                    if let (Some(metrics), Ok(_)) = (&self.metrics, &outcome) {
                        metrics.units.observe(group.len() as f64);
                        let elapsed = attempt_start.elapsed();
                        metrics.seconds.observe(elapsed.as_secs_f64());
                    }
                    return outcome;
                }
            }
        }
    }

    /// Returns whether another session's lock caused `error`. A wait for the turn itself ends with
    /// the statement timeout.
    fn is_blocked(&self, error: &Error) -> bool {
        error.is_lock_timeout()
            || (error.class() == ErrorClass::Temporary
                && self.health.outage().is_some_and(|outage| outage.is_table_locked))
    }

    /// Returns how long to keep retrying after `error`.
    fn retry_timeout(&self, error: &Error) -> Duration {
        let limits = &self.store.database().options().group_commit;
        match error.class() {
            ErrorClass::Connection => limits.retry_timeout.max(limits.reconnect_timeout),
            _ => limits.retry_timeout,
        }
    }

    /// Writes and commits a group of queued write requests in one database transaction.
    async fn attempt(&mut self, group: &mut Vec<Job>) -> Result<BatchResults, AttemptError> {
        let may_grow = std::mem::take(&mut self.accepts_late_jobs);
        self.connect().await.map_err(AttemptError::NotCommitted)?;
        let requested = Instant::now();
        let mut taken = None;
        let outcome = self.transact(group, may_grow, &mut taken).await;
        self.changes.note_transaction_time(requested.elapsed());
        if let Some(metrics) = &self.metrics {
            metrics.turn.record(requested, taken);
        }
        outcome
    }

    /// Runs the database transaction of [`attempt`](Self::attempt) on the open session. Sets
    /// `taken` to the time at which it got the write turn. If `may_grow`, the jobs that are queued
    /// by then are added to `group`.
    async fn transact(
        &mut self,
        group: &mut Vec<Job>,
        may_grow: bool,
        taken: &mut Option<Instant>,
    ) -> Result<BatchResults, AttemptError> {
        let mut units = Vec::new();
        let mut locks = Vec::new();
        let response_timeout = self.store.database().response_timeout();
        // Move the session into this future, so that dropping the future also drops the connection
        // and its open transaction.
        let mut session = self.session.take().expect("the caller opens the session");
        let started = Instant::now();
        let in_transaction = std::mem::take(&mut session.in_transaction);
        let connection = &mut session.connection;
        let combiner = &mut session.combiner;
        let work = async {
            let checked = self.progress.check_fence(connection, in_transaction);
            let admission = match checked.await.map_err(AttemptError::NotCommitted)? {
                FenceCheck::Passed(admission) => admission,
                FenceCheck::Failed(error) => return Err(AttemptError::Fenced(error)),
            };
            *taken = Some(Instant::now());
            if may_grow {
                self.fill(group);
            }
            for job in group.iter() {
                match job {
                    Job::Unit(unit, _) => units.push(unit.clone()),
                    Job::Lock(lock, _) => locks.push(lock.clone()),
                }
            }
            let schemas = self.store.schemas();
            let fence = &self.fence;
            let now = admission.turn.now;
            let number = admission.turn.number;
            let owned = admission.partitions();
            let mut batch = Batch::new(connection, combiner, schemas, fence, now, number, owned);
            let results = apply::apply(&mut batch, &units, &locks).await;
            let results = results.map_err(AttemptError::Rejected)?;
            Ok((admission, partitions_after(owned, &units, &results.0), results))
        };
        let written = with_timeout(response_timeout, "writing a batch", work).await;
        let written = written.map_err(AttemptError::NotCommitted).flatten();
        // Smaller batches would not shorten the wait for other writers, or an operation.
        if let Some(taken) = taken.filter(|_| !group.iter().any(Job::runs_alone)) {
            self.batch_sizer.record(group.len(), taken.elapsed());
        }
        let keeps_session = match &written {
            Err(AttemptError::Rejected(BatchError::Database(error))) => error.is_lock_timeout(),
            Err(AttemptError::Rejected(_) | AttemptError::Fenced(_)) => true,
            _ => false,
        };
        let (admission, partitions, results) = match written {
            Ok(written) => written,
            Err(_)
                if keeps_session
                    && matches!(
                        with_timeout(response_timeout, "rolling back", connection.rollback()).await,
                        Ok(Ok(()))
                    ) =>
            {
                self.session = Some(session);
                return written.map(|(.., results)| results);
            }
            Err(error) => {
                self.abandoned_backend = session.backend.clone();
                session.connection.close().await;
                return Err(error);
            }
        };
        let has_notary_decisions = units.iter().any(|unit| unit.notary.is_some());
        self.progress.begin_commit(*admission, partitions, has_notary_decisions);
        let operation = "committing";
        // If more jobs are queued, start the next transaction in the same round trip.
        let has_more_jobs = self.postponed.is_some() || !self.jobs.is_empty();
        let chained = connection.engine() == Engine::Postgres && has_more_jobs;
        let commit = async {
            match chained {
                true => connection.commit_and_chain().await,
                false => connection.commit().await,
            }
        };
        failpoints::before_commit(&units, &locks);
        let commit = with_timeout(response_timeout, operation, commit).await;
        let error = match commit.and_then(|result| result.context(operation)) {
            Ok(()) => {
                failpoints::after_commit(&units, &locks);
                session.in_transaction = chained;
                self.session = Some(session);
                self.heartbeats.send_replace(Some(started));
                return Ok(results);
            }
            Err(error) => error,
        };
        // Only an explicit PostgreSQL error proves that the commit failed. With `COMMIT AND CHAIN`,
        // the error could also come from starting the next transaction.
        let rejected = connection.engine() == Engine::Postgres
            && !chained
            && error.class() != ErrorClass::Connection;
        self.abandoned_backend = session.backend.clone();
        session.connection.close().await;
        if rejected {
            return Err(AttemptError::Rejected(error.into()));
        }
        Err(AttemptError::InDoubt(Box::new(InDoubtCommit { results, error })))
    }

    /// Determines whether an interrupted commit succeeded, reconnecting until the retry timeout
    /// expires.
    async fn resolve_in_doubt(
        &mut self,
        commit: Box<InDoubtCommit>,
        started: Instant,
    ) -> Result<BatchResults, AttemptError> {
        let reason = error_chain(&commit.error);
        warn!("the outcome of a commit is unknown: {reason}");
        let retry_timeout = self.retry_timeout(&commit.error);
        let mut retries = 0;
        loop {
            let operation = "checking the outcome of an interrupted commit";
            let response_timeout = self.store.database().response_timeout();
            let result = with_timeout(response_timeout, operation, self.was_committed()).await;
            match result.flatten() {
                Ok(Some(true)) => {
                    info!("the interrupted commit had succeeded");
                    return Ok(commit.results);
                }
                Ok(Some(false)) if commit.error.class() == ErrorClass::Operation => {
                    return Err(AttemptError::Rejected(commit.error.into()));
                }
                Ok(Some(false)) => return Err(AttemptError::NotCommitted(commit.error)),
                Ok(None) => return Err(AttemptError::InDoubt(commit)),
                Err(error) if started.elapsed() < retry_timeout => {
                    self.health.record_failure(&error)
                }
                Err(_) => {
                    // The current connection may be the one that is unresponsive.
                    self.discard_session().await;
                    return Err(AttemptError::InDoubt(commit));
                }
            }
            self.discard_session().await;
            tokio::time::sleep(RECONNECT_BACKOFF.delay(retries)).await;
            retries += 1;
        }
    }

    /// Returns whether the interrupted commit succeeded, or `None` if the database has no record
    /// that shows it.
    async fn was_committed(&mut self) -> Result<Option<bool>, Error> {
        self.connect().await?;
        match &mut self.session {
            Some(Session { connection, .. }) => self.progress.probe(connection).await,
            None => Ok(None),
        }
    }

    /// Opens a database session unless one is already open.
    async fn connect(&mut self) -> Result<(), Error> {
        if self.session.is_some() {
            return Ok(());
        }
        let operation = "opening the writer's session";
        let response_timeout = self.store.database().response_timeout();
        let opened = with_timeout(response_timeout, operation, self.open_session(operation)).await;
        opened.flatten()
    }

    async fn open_session(&mut self, operation: &'static str) -> Result<(), Error> {
        let database = self.store.database();
        let mut connection = database.spare_or_connect(ConnectionPurpose::Write).await?;
        let mut backend = None;
        if connection.engine() == Engine::Postgres {
            if let Some(Backend { pid, started }) = &self.abandoned_backend {
                // The previous session may still be inside its transaction and hold the lock on the
                // lease row. A pooler may have given its server process to this session instead.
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
        self.abandoned_backend = None;
        self.session = Some(Session {
            connection,
            combiner: Combiner::default(),
            backend,
            in_transaction: false,
        });
        Ok(())
    }

    /// Closes the current session and remembers it, so that the next session can terminate it on
    /// the server.
    async fn discard_session(&mut self) {
        if let Some(session) = self.session.take() {
            self.abandoned_backend = session.backend;
            session.connection.close().await;
        }
    }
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

/// Returns the partitions that a writer with `owned` has once `units` are committed.
fn partitions_after(
    mut owned: PartitionSet,
    units: &[Arc<PreparedUnit>],
    committed: &[Committed],
) -> PartitionSet {
    for (unit, committed) in units.iter().zip(committed) {
        if let Some(Operation::ReleasePartitions(released)) = unit.operation {
            owned = owned.difference(released);
        }
        owned = owned.union(committed.claimed);
    }
    owned
}

fn send_results(jobs: Vec<Job>, (committed, locked): BatchResults) {
    assert_eq!(jobs.len(), committed.len() + locked.len(), "each job must have one result");
    let mut committed = committed.into_iter();
    let mut locked = locked.into_iter();
    for job in jobs {
        // A send fails only if the caller has stopped waiting.
        match job {
            Job::Unit(_, reply) => {
                drop(reply.send(Ok(committed.next().expect("each unit has a result"))));
            }
            Job::Lock(_, reply) => {
                drop(reply.send(locked.next().expect("each request has a result")));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_limit_doubles_when_reached_and_halves_when_slow() {
        let slow = SLOW_WRITE + Duration::from_nanos(1);
        let mut sizer = BatchSizer::new(200);
        for (units, elapsed, limit) in [
            (31, Duration::ZERO, 32),
            (32, Duration::ZERO, 64),
            (64, SLOW_WRITE, 128),
            (128, Duration::ZERO, 200),
            (150, slow, 75),
            (10, slow, 32),
        ] {
            sizer.record(units, elapsed);
            assert_eq!(sizer.units, limit, "{units} units in {elapsed:?}");
        }
    }
}
