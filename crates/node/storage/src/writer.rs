//! Group commit: a few writers commit the units of work of all callers.
//!
//! Each writer has its own queue, session and commit log, and a fixed share of the partitions
//! (decision 0065). [`Writer`] passes each unit to the writer of its partition.
//!
//! Each commit waits for the disk, so the units that arrive during one database transaction share
//! the next one. The writer plans a batch (`apply`), and sends it with the fence in one round trip
//! (`attempt`). The fence counts the commit in the writer's log, which blocks a takeover until the
//! commit ends. If the connection breaks meanwhile, that count later shows whether the commit
//! succeeded. [`Progress`] implements this, and raises the high-water mark before any result is
//! returned.
//!
//! On SQLite, a lease renewal has to wait for the open transaction. On PostgreSQL, the feeds do.
//! [`BatchSizer`] therefore limits a batch to what the database can write quickly, however many units
//! are queued.
//!
//! A unit with a rare [`Operation`] gets a transaction of its own, at its place in
//! the queue.
//!
//! If the database rejects a batch, or it keeps conflicting with other writers, the batch is bisected
//! until the offending unit is isolated. Start reading at [`WriterTask::run`].

mod attempt;
mod write_behind;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use quorate_flow::{FlowId, LockTarget, Partition, PartitionSet};
use quorate_ledger::vault::Criteria;
use quorate_ledger::{StateAndRef, StateRef};
use quorate_runtime::metrics::{BATCH_BUCKETS, DURATION_BUCKETS, Histogram, IntCounter};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Backoff, Metrics};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tracing::debug;

use self::attempt::{AttemptError, Committer, RECONNECT_BACKOFF};
pub use self::write_behind::BufferedBatch;
use self::write_behind::WriteBehind;
use crate::Store;
use crate::apply::{BatchError, BatchResults};
use crate::changes::{Changes, Topic};
use crate::error::{DriverError, Error, ErrorClass};
use crate::lease::{Fence, WriterBackends};
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::progress::{Evidence, Progress};
use crate::unit::{
    CommitError, Committed, LockError, LockRequest, Operation, RejectionError, Relevance,
    UnitOfWork,
};
use crate::write_health::WriteHealth;

/// The number of consecutive conflicts with other writers after which a batch is bisected.
const MAX_CONFLICTS: u32 = 3;

/// The backoff after each further conflict of a single unit.
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));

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

    /// Returns whether the job changes a notary's replica. The next such job must read its result.
    fn changes_replica(&self) -> bool {
        matches!(self, Self::Unit(unit, _) if unit.notary_replica.is_some())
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
    /// One for each writer.
    queues: Arc<[Queue]>,
    heartbeats: watch::Receiver<Option<Instant>>,
    evidence: Evidence,
    changes: Arc<Changes>,
    health: WriteHealth,
    /// How long the last unit waited for its commit.
    last_latency: Arc<Mutex<Duration>>,
}

/// The callers' side of one writer.
struct Queue {
    jobs: mpsc::Sender<Job>,
    write_behind: Mutex<WriteBehind>,
    partitions: watch::Receiver<PartitionSet>,
    /// The cause of [`WriterExit::Fenced`], once the writer has stopped for that reason.
    fenced: Arc<OnceLock<Arc<Error>>>,
}

impl Queue {
    /// Returns the reason why the writer has stopped. If the lease was lost, later callers also get
    /// that error, because one of them may be the caller that logs it.
    fn stopped_error(&self) -> CommitError {
        match self.fenced.get() {
            Some(error) => CommitError::Fenced(error.clone()),
            None => CommitError::Closed,
        }
    }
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
        let owned = self.queues.iter().map(|queue| *queue.partitions.borrow());
        owned.fold(PartitionSet::EMPTY, PartitionSet::union)
    }

    /// Estimates how long a commit takes at present, including its wait in the queue.
    pub fn commit_latency(&self) -> Duration {
        self.health.writing_for().max(*lock(&self.last_latency))
    }

    /// Returns a channel that fires soon after another instance has committed a change to `topic`,
    /// while [`WriterService::follow_changes`] is running. Its value has no meaning. It may fire
    /// spuriously. Under any lease, it also fires when one of this writer's commits stays in doubt,
    /// and again when that is settled, so that subscribers reload what it may have changed.
    ///
    /// Subscribe before the first read, because earlier changes are not reported.
    pub fn changes(&self, topic: Topic) -> watch::Receiver<u64> {
        self.changes.subscribe(topic)
    }

    /// Returns a channel that fires when this writer has committed a change to [`Topic::Vault`].
    pub fn own_vault_changes(&self) -> watch::Receiver<()> {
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
    ///
    /// # Panics
    /// Panics if the unit's steps, and the messages that it receives or consumes, belong to
    /// [different writers](Fence::writer_of).
    pub async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let prepared = if crate::prepare::may_block(&unit) {
            let store = self.store.clone();
            let relevance = self.relevance.clone();
            let prepare = move || PreparedUnit::new(unit, &relevance, &store);
            // A mapper's panic is caught, so this fails only while the process stops.
            let prepared = quorate_runtime::tasks::blocking("map states", prepare).await;
            prepared.map_err(|_| CommitError::Closed)?
        } else {
            PreparedUnit::new(unit, &self.relevance, &self.store)
        };
        match prepared.operation {
            Some(Operation::ClaimPartitions(set)) if self.queues.len() > 1 => {
                Box::pin(self.change_owner(prepared, set, Operation::ClaimPartitions)).await
            }
            Some(Operation::ReleasePartitions(set)) if self.queues.len() > 1 => {
                Box::pin(self.change_owner(prepared, set, Operation::ReleasePartitions)).await
            }
            _ => self.submit(&self.queues[self.writer_for(&prepared)], prepared, None).await,
        }
    }

    /// Returns the index of the writer that must commit `unit`, or that can best predict its rows.
    /// Only a command, which has one writer, may put several partitions' steps into one unit.
    fn writer_for(&self, unit: &PreparedUnit) -> usize {
        let flows = unit.steps.iter().map(|step| Partition::of_flow(step.flow));
        let consumed = unit.consumed.iter().map(|id| id.stream.partition);
        let received = unit.received.iter().map(|message| message.stream.partition);
        let mut required = flows.chain(consumed).chain(received).map(|it| self.fence.writer_of(it));
        let Some(writer) = required.next() else {
            return unit.outgoing.first().map_or(0, |it| self.fence.writer_of(it.stream.partition));
        };
        assert!(required.all(|other| other == writer), "a unit of work spans several writers");
        writer
    }

    /// Lets each writer claim or release its own share of `set`, so that no release overtakes another
    /// commit of its partitions. After an error, some shares may have changed their owner.
    async fn change_owner(
        &self,
        mut unit: PreparedUnit,
        set: PartitionSet,
        operation: fn(PartitionSet) -> Operation,
    ) -> Result<Committed, CommitError> {
        let last = self.writer_for(&unit);
        let mut claimed = PartitionSet::EMPTY;
        for (writer, queue) in self.queues.iter().enumerate() {
            let share = self.fence.share(writer, set);
            if writer != last && !share.is_empty() {
                let part = PreparedUnit { operation: Some(operation(share)), ..Default::default() };
                claimed = claimed.union(self.submit(queue, part, None).await?.claimed);
            }
        }
        unit.operation = Some(operation(self.fence.share(last, set)));
        let committed = self.submit(&self.queues[last], unit, None).await?;
        Ok(Committed { claimed: claimed.union(committed.claimed), ..committed })
    }

    fn queue_of(&self, partition: Partition) -> &Queue {
        &self.queues[self.fence.writer_of(partition)]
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
        PreparedLock::new(request, &self.store.schemas())
            .map_err(|error| CommitError::Rejected(Arc::new(RejectionError::Query(error))))
    }

    async fn send_lock(&self, prepared: PreparedLock) -> Result<Vec<StateAndRef>, LockError> {
        let queue = self.queue_of(Partition::of_flow(prepared.flow));
        let (reply, response) = oneshot::channel();
        let sent = queue.jobs.send(Job::Lock(Arc::new(prepared), reply)).await;
        sent.map_err(|_| queue.stopped_error())?;
        response.await.unwrap_or_else(|_| Err(queue.stopped_error().into()))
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

/// The background work that performs the commits of a [`Writer`]. Its creator must run it to
/// completion. Dropping it early is safe for the database, but waiting callers then get a "store is
/// closed" error although their units may have been committed.
pub struct WriterService {
    store: Store,
    fence: Fence,
    changes: Arc<Changes>,
    heartbeats: watch::Sender<Option<Instant>>,
    health: WriteHealth,
    writers: Vec<WriterTask>,
}

/// One writer.
struct WriterTask {
    store: Store,
    committer: Committer,
    changes: Arc<Changes>,
    jobs: mpsc::Receiver<Job>,
    /// A job that has left the queue, but could not join the previous group.
    postponed: Option<Job>,
    /// Whether a commit has ended in doubt, and none has succeeded since.
    has_unreported_commit: bool,
    health: WriteHealth,
    fenced: Arc<OnceLock<Arc<Error>>>,
    batch_sizer: BatchSizer,
    metrics: Option<WriterMetrics>,
}

impl std::fmt::Debug for WriterService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriterService").field("fence", &self.fence).finish_non_exhaustive()
    }
}

/// Returns the histogram of the durations of all writers' commits, in seconds.
pub fn commit_duration(metrics: &Metrics) -> Histogram {
    metrics.histogram(
        "quorate_database_commit_seconds",
        "Duration of a database transaction, from its start until it is durable",
        DURATION_BUCKETS,
    )
}

#[derive(Clone)]
struct WriterMetrics {
    units: Histogram,
    seconds: Histogram,
    retries: IntCounter,
    conflicts: IntCounter,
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

    /// Adjusts the batch size limit, given that `units` units of work took `elapsed` to commit.
    fn record(&mut self, units: usize, elapsed: Duration) {
        if elapsed > SLOW_WRITE {
            self.units = (units / 2).max(MIN_BATCH_UNITS).min(self.max_units);
        } else if units >= self.units {
            self.units = (self.units * 2).min(self.max_units);
        }
    }
}

impl Store {
    /// Creates the [writers](Fence::writers) of the fencing token `fence`. Returns one handle to all
    /// of them, and the service that the caller must run. Call this at most once for each token.
    pub fn writer(&self, fence: Fence, relevance: Relevance) -> (Writer, WriterService) {
        self.new_writer(fence, relevance, false)
    }

    /// Like [`writer`](Self::writer), for a recovery command. It also writes to a quarantined
    /// database, and it does not touch the high-water mark.
    pub fn recovery_writer(&self, fence: Fence, relevance: Relevance) -> (Writer, WriterService) {
        self.new_writer(fence, relevance, true)
    }

    fn new_writer(
        &self,
        fence: Fence,
        relevance: Relevance,
        is_recovery: bool,
    ) -> (Writer, WriterService) {
        let limits = &self.database().options().group_commit;
        let heartbeats = watch::Sender::new(None);
        let health = WriteHealth::default();
        let changes = Arc::new(Changes::default());
        let progress = |writer| Progress::new(self, &fence, writer, is_recovery);
        let progress = Vec::from_iter((0..fence.writers()).map(progress));
        let evidence = Evidence::new(self, &progress);
        let backends = WriterBackends::default();
        let mut queues = Vec::new();
        let mut writers = Vec::new();
        for (writer, progress) in progress.into_iter().enumerate() {
            let (sender, jobs) = mpsc::channel(limits.queue_capacity.max(1));
            let fenced = Arc::new(OnceLock::new());
            let health = health.of_writer(writer);
            queues.push(Queue {
                jobs: sender,
                write_behind: Mutex::default(),
                partitions: progress.partitions(),
                fenced: fenced.clone(),
            });
            writers.push(WriterTask {
                store: self.clone(),
                committer: Committer::new(
                    self,
                    &fence,
                    progress,
                    heartbeats.clone(),
                    health.clone(),
                    backends.clone(),
                ),
                changes: changes.clone(),
                jobs,
                postponed: None,
                has_unreported_commit: false,
                health,
                fenced,
                batch_sizer: BatchSizer::new(limits.max_units),
                metrics: None,
            });
        }
        let writer = Writer {
            store: self.clone(),
            fence: fence.clone(),
            relevance,
            queues: queues.into(),
            heartbeats: heartbeats.subscribe(),
            evidence,
            changes: changes.clone(),
            health: health.clone(),
            last_latency: Arc::default(),
        };
        (writer, WriterService { store: self.clone(), fence, changes, heartbeats, health, writers })
    }
}

impl WriterService {
    /// Registers metrics for batch size, commit duration, retries and conflicts.
    #[must_use]
    pub fn with_metrics(mut self, metrics: &Metrics) -> Self {
        let metrics = WriterMetrics {
            units: metrics.histogram(
                "quorate_database_commit_units",
                "Units of work that shared one database transaction",
                BATCH_BUCKETS,
            ),
            seconds: commit_duration(metrics),
            retries: metrics.counter(
                "quorate_database_commit_retries_total",
                "Database transactions that were retried because the database was \
                 unreachable or busy",
            ),
            conflicts: metrics.counter(
                "quorate_database_commit_conflicts_total",
                "Database transactions that were planned again because a row was not as expected",
            ),
        };
        for writer in &mut self.writers {
            writer.metrics = Some(metrics.clone());
        }
        self
    }

    /// Returns a future that checks the free disk space, locks and feeds, and tests the database with
    /// a lease renewal whenever the writer is idle, so that [`Writer::health`] also reports the
    /// outages of an idle node. It runs until it is dropped.
    pub fn probe(&self) -> impl Future<Output = ()> + Send + use<> {
        let store = self.store.clone();
        let fence = self.fence.clone();
        let space = self.health.clone().watch_space(store.clone());
        let locks = Box::pin(self.health.clone().watch_locks(store.clone()));
        let feeds = Box::pin(self.health.clone().watch_feeds(store.clone()));
        let renewals = self.health.clone().probe(store, fence, self.heartbeats.clone());
        async move {
            tokio::join!(space, locks, feeds, renewals);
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

    /// Returns one future for each writer, so that they can run on different threads. Each commits
    /// queued units of work until every [`Writer`] is dropped, or one of its commits is fenced.
    pub fn into_writers(self) -> Vec<impl Future<Output = WriterExit> + Send + use<>> {
        self.writers.into_iter().map(WriterTask::run).collect()
    }

    /// Runs all [writers](Self::into_writers) in the caller's task, until each has ended.
    pub async fn run(self) -> WriterExit {
        let mut exits = join_all(self.into_writers()).await.into_iter();
        exits.find(|exit| matches!(exit, WriterExit::Fenced(_))).unwrap_or(WriterExit::Closed)
    }
}

impl WriterTask {
    async fn run(mut self) -> WriterExit {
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
        self.committer.close().await;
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
            if job.runs_alone() || (job.changes_replica() && group.iter().any(Job::changes_replica))
            {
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
        // A rejection rests on reads that no fence has checked, so it waits for the next commit.
        let mut rejected: Vec<(Job, RejectionError)> = Vec::new();
        while !groups.is_empty() || !rejected.is_empty() {
            let mut group = groups.pop().unwrap_or_default();
            let failure = match self.persist(&group).await {
                Ok(results) => match self.committer.finish_commit().await {
                    Ok(()) => {
                        if std::mem::take(&mut self.has_unreported_commit) {
                            self.changes.notify_all();
                        }
                        self.send_results(group, results);
                        rejected.drain(..).for_each(|(job, rejection)| reject(job, rejection));
                        continue;
                    }
                    Err(error) => {
                        // The group is committed, but its results must not leave the process.
                        let error = Arc::new(error);
                        fail_all(group.drain(..), &CommitError::Unknown(error.clone()));
                        CommitError::Fenced(error)
                    }
                },
                Err(AttemptError::Batch(BatchError::Unit(index, rejection))) => {
                    let is_unit = |position: &usize| matches!(group[*position], Job::Unit(..));
                    let position = (0..group.len()).filter(is_unit).nth(index);
                    rejected.push((group.remove(position.expect("the unit exists")), rejection));
                    groups.extend((!group.is_empty()).then_some(group));
                    continue;
                }
                Err(AttemptError::Batch(
                    BatchError::UnidentifiedUnit(_) | BatchError::Conflict,
                )) if group.len() > 1 => {
                    let rest = group.split_off(group.len() / 2);
                    groups.extend([rest, group]);
                    continue;
                }
                Err(AttemptError::Batch(BatchError::UnidentifiedUnit(rejection))) => {
                    match group.pop() {
                        Some(job) => rejected.push((job, rejection)),
                        // The database rejects even an empty commit.
                        None => rejected.drain(..).for_each(|(job, own)| reject(job, own)),
                    }
                    continue;
                }
                Err(AttemptError::Batch(BatchError::Conflict)) => {
                    let source = DriverError::UnmetCondition.into();
                    let error = Error::Database { operation: "retrying a commit", source };
                    fail_all(group, &CommitError::Transient(Arc::new(error)));
                    continue;
                }
                Err(AttemptError::Batch(BatchError::Database(error))) => {
                    CommitError::Transient(Arc::new(error))
                }
                Err(AttemptError::InDoubt(error)) => {
                    // The commit may be visible already, or only after the next one has settled it.
                    self.changes.notify_all();
                    self.has_unreported_commit = true;
                    let error = Arc::new(error);
                    fail_all(group.drain(..), &CommitError::Unknown(error.clone()));
                    CommitError::Transient(error)
                }
                Err(AttemptError::Fenced(error)) => {
                    CommitError::Fenced(Arc::new(self.committer.diagnose(error).await))
                }
            };
            group.extend(groups.into_iter().flatten());
            group.extend(rejected.into_iter().map(|(job, _)| job));
            fail_all(group, &failure);
            return match failure {
                CommitError::Fenced(error) => Err(error),
                _ => Ok(()),
            };
        }
        Ok(())
    }

    /// Commits a group of write requests. Retries with backoff while the database is unavailable, or
    /// a single job conflicts with other writers, until the retry timeout expires.
    async fn persist(&mut self, group: &[Job]) -> Result<BatchResults, AttemptError> {
        let options = self.store.database().options();
        let idle_timeout = options.idle_transaction_timeout;
        let limits = options.group_commit.clone();
        let mut units = Vec::new();
        let mut locks = Vec::new();
        for job in group {
            match job {
                Job::Unit(unit, _) => units.push(unit.clone()),
                Job::Lock(lock, _) => locks.push(lock.clone()),
            }
        }
        let mut started = Instant::now();
        let mut retries = 0;
        let mut conflicts = 0;
        loop {
            let attempt_start = Instant::now();
            let outcome = self.committer.attempt(&units, &locks, started).await;
            let elapsed = attempt_start.elapsed();
            self.changes.note_transaction_time(elapsed);
            // Smaller batches would not shorten an operation.
            if !group.iter().any(Job::runs_alone) {
                self.batch_sizer.record(group.len(), elapsed);
            }
            match outcome {
                Err(AttemptError::Batch(BatchError::Conflict)) => {
                    if let Some(metrics) = &self.metrics {
                        metrics.conflicts.inc();
                    }
                    conflicts += 1;
                    if conflicts >= MAX_CONFLICTS {
                        if group.len() > 1 || started.elapsed() >= limits.retry_timeout {
                            return outcome;
                        }
                        tokio::time::sleep(CONFLICT_BACKOFF.delay(conflicts - MAX_CONFLICTS)).await;
                    }
                }
                Err(AttemptError::Batch(BatchError::Database(error)))
                    if self.is_blocked(&error) =>
                {
                    self.health.record_failure(&error);
                    tokio::time::sleep(BLOCKED_RETRY_DELAY).await;
                    // Failing the callers would only restart services that meet the same lock.
                    started = Instant::now();
                }
                Err(AttemptError::Batch(BatchError::Database(error))) => {
                    self.committer.discard_session().await;
                    self.health.record_failure(&error);
                    if retries == 0 && error.is_disconnected() && started.elapsed() >= idle_timeout
                    {
                        // The server may have ended the session because this process was paused.
                        started = Instant::now();
                    } else if started.elapsed() >= self.committer.retry_timeout(&error) {
                        return Err(AttemptError::Batch(BatchError::Database(error)));
                    }
                    if let Some(metrics) = &self.metrics {
                        metrics.retries.inc();
                    }
                    tokio::time::sleep(RECONNECT_BACKOFF.delay(retries)).await;
                    retries += 1;
                }
                Ok(results) => {
                    self.health.record_success();
                    if let Some(metrics) = &self.metrics {
                        metrics.units.observe(group.len() as f64);
                        metrics.seconds.observe(elapsed.as_secs_f64());
                    }
                    return Ok(results);
                }
                failure => return failure,
            }
        }
    }

    /// Returns whether another session's lock caused `error`. A short statement timeout can end the
    /// wait first.
    fn is_blocked(&self, error: &Error) -> bool {
        error.is_lock_timeout()
            || (error.class() == ErrorClass::Temporary
                && self.health.outage().is_some_and(|outage| outage.is_table_locked))
    }

    fn send_results(&self, jobs: Vec<Job>, (committed, locked): BatchResults) {
        assert_eq!(jobs.len(), committed.len() + locked.len(), "each job must have one result");
        let mut committed = committed.into_iter();
        let mut locked = locked.into_iter();
        for job in jobs {
            // A send fails only if the caller has stopped waiting.
            match job {
                Job::Unit(unit, reply) => {
                    self.changes.note_committed(&unit);
                    drop(reply.send(Ok(committed.next().expect("each unit has a result"))));
                }
                Job::Lock(_, reply) => {
                    drop(reply.send(locked.next().expect("each request has a result")));
                }
            }
        }
    }
}

fn reject(job: Job, rejection: RejectionError) {
    debug!("a unit of work was rejected: {rejection}");
    job.fail(CommitError::Rejected(Arc::new(rejection)));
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
