//! Database cleanup, on one active instance only.
//!
//! Four jobs always run: the expiry of finished flows and of the flow `history`, the deletion of staged backchains
//! (`staging`), and vacuuming (`vacuum`). The other tasks run in the scheduled windows of
//! maintenance mode.
//!
//! A window runs every task once, to completion. The configured duration only triggers a warning. A
//! window that falls due while an earlier one is still running is skipped, not postponed. Tasks
//! delete rows in batches of limited size through the group commit, so the deletions are fenced.
//!
//! [`Schedule`] and [`Period`] are pure values. The SQL is left to `quorate-storage`, and the
//! choice of the instance to `quorate-node`. Start reading at [`MaintenanceScheduler::run`].

mod history;
pub mod metrics;
mod period;
mod schedule;
mod staging;
mod vacuum;

use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Shutdown};
use quorate_storage::{CommitError, Store, UnitOfWork, Writer};

use crate::metrics::MaintenanceMetrics;

pub use history::FlowHistory;
pub use period::{Period, PeriodError};
use schedule::Overlap;
pub use schedule::{Schedule, ScheduleError};

/// The longest sleep between checks of the wall clock, which may be adjusted at any time.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// How late a maintenance window may start. A later window counts as missed.
const MAX_START_DELAY: Duration = Duration::from_secs(60);

/// How far ahead the schedule is checked for overlapping maintenance windows at startup.
const OVERLAP_HORIZON: Duration = Duration::from_secs(7 * 86_400);

/// The maximum number of missed maintenance windows that are logged individually.
const MAX_MISSED_LOGGED: usize = 5;

/// The maximum number of missed maintenance windows that are counted at once.
const MAX_MISSED_COUNTED: usize = 100_000;

/// The longest network event horizon, in days, that is used to compute the default retention period
/// of message deduplication records.
const MAX_EVENT_HORIZON_DAYS: u64 = 365;

/// The interval between deletions of expired flows.
const FLOW_EXPIRY_INTERVAL: Duration = Duration::from_secs(600);

const SECONDS_PER_DAY: u64 = 86_400;

/// The `maintenanceMode` section, which schedules periodic database cleanup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MaintenanceMode {
    /// The cron schedule on which maintenance windows start.
    pub schedule: Schedule,
    /// The expected maximum duration of a maintenance window. A window that takes longer causes a
    /// warning but is not interrupted.
    pub duration: Duration,
    /// How long RPC audit records are kept.
    pub rpc_audit_retention: Period,
    /// If set, maintenance also deletes old message deduplication records.
    pub processed_messages: Option<ProcessedMessageCleanup>,
    /// If set, each window also asks the node to archive old history.
    pub archive: Option<ScheduledArchive>,
}

/// The `maintenanceMode.archive` section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScheduledArchive {
    /// The absolute path of the existing directory for the files.
    pub directory: std::path::PathBuf,
    /// The period whose history stays in the database.
    pub keep: Period,
}

impl ScheduledArchive {
    /// The period that is kept unless the operator names another.
    pub const DEFAULT_KEEP: Period = Period::Days(90);
}

/// The `processedMessageCleanup` section, which sets how long message deduplication records are
/// kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessedMessageCleanup {
    /// The number of days for which deduplication records are kept to detect P2P messages that a
    /// peer resends after disaster recovery.
    pub general_retention_days: Option<u32>,
    /// The number of days for which P2P messages resent in normal operation are detected as
    /// duplicates.
    pub sender_retention_days: u32,
}

impl ProcessedMessageCleanup {
    /// Returns how long to keep the deduplication record of a message queue that the sending peer
    /// has replaced, given the network's event horizon.
    ///
    /// Such a queue can reappear only through a recovery, so the longer of the two retention
    /// periods applies.
    pub fn retention(self, event_horizon: Duration) -> Duration {
        let sender = u64::from(self.sender_retention_days);
        let horizon = (event_horizon.as_secs() / SECONDS_PER_DAY).min(MAX_EVENT_HORIZON_DAYS);
        let general = self.general_retention_days.map_or(sender + horizon, u64::from);
        Duration::from_secs(general.max(sender) * SECONDS_PER_DAY)
    }
}

/// A cleanup task. A maintenance window runs the tasks in the order listed here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MaintenanceTask {
    /// Deletes the RPC audit records that are older than `retention`.
    RpcAudit { retention: Period },
    /// Deletes the message deduplication records of outbound queues that peers have since replaced.
    ProcessedMessages { retention: Duration },
    /// Deletes the flows that finished longer than `retention` ago. It needs no maintenance window.
    FinishedFlows { retention: Period },
}

impl MaintenanceTask {
    /// Returns the configured maintenance tasks. The network's event horizon affects the default
    /// retention of deduplication records.
    pub fn from_config(mode: &MaintenanceMode, event_horizon: Duration) -> Vec<Self> {
        let audit = Self::RpcAudit { retention: mode.rpc_audit_retention };
        let messages = |cleanup: ProcessedMessageCleanup| Self::ProcessedMessages {
            retention: cleanup.retention(event_horizon),
        };
        std::iter::once(audit).chain(mode.processed_messages.map(messages)).collect()
    }

    /// Returns the maintenance task's name in logs and metrics.
    fn name(self) -> &'static str {
        match self {
            Self::RpcAudit { .. } => "rpc-audit",
            Self::ProcessedMessages { .. } => "processed-messages",
            Self::FinishedFlows { .. } => "finished-flows",
        }
    }

    /// Returns the time before which this maintenance task may delete records, as of `now`.
    fn cutoff(self, now: Timestamp) -> Timestamp {
        match self {
            Self::RpcAudit { retention } | Self::FinishedFlows { retention } => {
                retention.before(now)
            }
            Self::ProcessedMessages { retention } => now - retention,
        }
    }
}

/// The reason why a maintenance task failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TaskError {
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    #[error(transparent)]
    Write(#[from] CommitError),
}

/// Deletes expired rows from the node's database.
#[derive(Clone)]
pub struct TableCleaner {
    pub store: Store,
    pub writer: Writer,
    pub shutdown: Shutdown,
}

impl TableCleaner {
    /// Deletes the flows that finished longer than `retention` ago, now and then periodically,
    /// until the node stops.
    pub async fn expire_flows(self, retention: Period, clock: Clock, metrics: MaintenanceMetrics) {
        let task = MaintenanceTask::FinishedFlows { retention };
        while !self.shutdown.is_requested() {
            // Cancel on shutdown, so that an unreachable database does not delay a failover.
            match self.shutdown.run(self.perform(task, &metrics)).await {
                None | Some(Ok(0)) => {}
                Some(Ok(removed)) => tracing::info!(removed, "deleted expired flow results"),
                Some(Err(error)) => {
                    metrics.record_failure(task.name());
                    tracing::warn!(
                        error = error_chain(&error),
                        "cannot delete expired flow results; retrying in {FLOW_EXPIRY_INTERVAL:?}"
                    );
                }
            }
            self.shutdown.run(clock.sleep(FLOW_EXPIRY_INTERVAL)).await;
        }
    }

    /// Runs a maintenance task until it completes or the node stops, and returns the number of
    /// deleted rows. Row age is measured with the database clock, which also set the rows'
    /// timestamps.
    async fn perform(
        &self,
        task: MaintenanceTask,
        metrics: &MaintenanceMetrics,
    ) -> Result<u64, TaskError> {
        let cutoff = task.cutoff(self.store.now().await?);
        let mut removed = 0;
        let mut empty_rounds = 0;
        while !self.shutdown.is_requested() && empty_rounds < 2 {
            let outdated = match task {
                MaintenanceTask::RpcAudit { .. } => self.store.outdated_rpc_audit(cutoff).await?,
                MaintenanceTask::ProcessedMessages { .. } => {
                    self.store.outdated_epochs(cutoff).await?
                }
                MaintenanceTask::FinishedFlows { .. } => self.store.outdated_flows(cutoff).await?,
            };
            if outdated.is_empty() {
                break;
            }
            let committed = self.writer.commit(UnitOfWork::cleanup(outdated)).await?;
            // A batch may delete nothing. Rows that came back into use since the query are kept,
            // and rows that only just got a timestamp are deleted in a later window.
            empty_rounds = if committed.removed_rows == 0 { empty_rounds + 1 } else { 0 };
            removed += committed.removed_rows;
            metrics.removed(task.name(), committed.removed_rows);
        }
        Ok(removed)
    }
}

/// Runs maintenance windows on schedule.
pub struct MaintenanceScheduler {
    pub mode: MaintenanceMode,
    pub clock: Clock,
    pub shutdown: Shutdown,
    pub metrics: MaintenanceMetrics,
}

impl MaintenanceScheduler {
    /// Runs maintenance windows until the node stops. `tasks` is called at the start of each window
    /// and returns the tasks to run.
    pub async fn run<F: Future<Output = Vec<MaintenanceTask>>>(
        self,
        cleaner: TableCleaner,
        tasks: impl Fn() -> F,
    ) {
        self.run_windows(|| async { self.perform_all(&cleaner, tasks().await).await }).await;
    }

    /// Runs every maintenance task once. A failed task does not prevent the others from running.
    async fn perform_all(&self, cleaner: &TableCleaner, tasks: Vec<MaintenanceTask>) {
        for task in tasks {
            match cleaner.perform(task, &self.metrics).await {
                Ok(removed) => {
                    tracing::info!(task = task.name(), removed, "maintenance task finished")
                }
                Err(error) => {
                    self.metrics.record_failure(task.name());
                    tracing::warn!(
                        task = task.name(),
                        error = error_chain(&error),
                        "a maintenance task failed and will continue in the next window"
                    );
                }
            }
        }
    }

    /// Calls `window` each time the maintenance schedule is due, until shutdown.
    async fn run_windows<F: Future<Output = ()>>(&self, window: impl Fn() -> F) {
        let schedule = &self.mode.schedule;
        let duration = self.mode.duration;
        let mut now = self.now();
        self.warn_of_overlaps(now);
        while let Some(due) = schedule.next_after(now) {
            tracing::debug!(%due, "waiting for the next maintenance window");
            match self.wait_until(now, due).await {
                WaitOutcome::Stopped => return,
                WaitOutcome::ClockSetBack => {
                    now = self.now();
                    continue;
                }
                WaitOutcome::Due => {}
            }
            let started_at = self.now();
            if started_at.since(due) > MAX_START_DELAY {
                let reason = "the process was not running at that time, or the clock was changed";
                self.log_missed(due - Duration::from_secs(1), started_at, reason);
                now = started_at;
                continue;
            }
            let start_instant = self.clock.monotonic();
            let running = &self.metrics.running;
            tracing::info!(%due, "starting a maintenance window");
            running.set(1);
            window().await;
            running.set(0);
            if self.shutdown.is_requested() {
                return;
            }
            let elapsed = self.clock.monotonic().saturating_sub(start_instant);
            self.metrics.windows.inc();
            self.metrics.duration.observe(elapsed.as_secs_f64());
            if elapsed > duration {
                self.metrics.overruns.inc();
                tracing::warn!(
                    "the maintenance window of {due} (UTC) took {elapsed:.1?}, which exceeds \
                     maintenanceMode.duration ({duration:?})"
                );
            }
            let finished_at = self.now();
            let reason = format!(
                "the earlier window of {due} (UTC) did not finish until {finished_at} (UTC)"
            );
            self.log_missed(due, finished_at, &reason);
            // Do not repeat this window, even if the clock was set back while it ran.
            now = finished_at.max(due);
        }
    }

    fn now(&self) -> Timestamp {
        Timestamp::from_micros(self.clock.now_micros())
    }

    /// Waits until the wall clock reaches `due`. Returns early if the clock is set back or the node
    /// stops.
    async fn wait_until(&self, mut now: Timestamp, due: Timestamp) -> WaitOutcome {
        loop {
            let previous = std::mem::replace(&mut now, self.now());
            if now >= due {
                return WaitOutcome::Due;
            }
            if now < previous {
                return WaitOutcome::ClockSetBack;
            }
            tokio::select! {
                () = self.clock.sleep(due.since(now).min(CLOCK_POLL_INTERVAL)) => {}
                () = self.shutdown.requested() => return WaitOutcome::Stopped,
            }
        }
    }

    fn warn_of_overlaps(&self, now: Timestamp) {
        let schedule = &self.mode.schedule;
        let duration = self.mode.duration;
        let (overlaps, count) = schedule.overlaps(now, now + OVERLAP_HORIZON, duration);
        for Overlap { first, second } in &overlaps {
            tracing::warn!(
                "maintenance windows overlap: the window of {first} (UTC) may take \
                 {duration:?} and last until {}, but the next one starts at {second}; shorten \
                 maintenanceMode.duration or schedule fewer windows",
                *first + duration
            );
        }
        if count > overlaps.len() {
            let remaining = count - overlaps.len();
            tracing::warn!(
                "at least {remaining} more maintenance windows overlap in the coming week"
            );
        }
    }

    /// Logs and counts the missed maintenance windows that were due after `after`, up to and
    /// including `last`.
    fn log_missed(&self, after: Timestamp, last: Timestamp, reason: &str) {
        let mut count = 0;
        let missed = self.mode.schedule.between(after, last);
        for due in missed.take(MAX_MISSED_COUNTED) {
            count += 1;
            if count <= MAX_MISSED_LOGGED {
                tracing::warn!(
                    "the maintenance window scheduled to run at {due} (UTC) was missed: {reason}"
                );
            }
        }
        if count > MAX_MISSED_LOGGED {
            let remaining = count - MAX_MISSED_LOGGED;
            tracing::warn!("{remaining} more maintenance windows were missed: {reason}");
        }
        self.metrics.missed.inc_by(count as u64);
    }
}

/// The result of waiting for the next maintenance window.
enum WaitOutcome {
    Due,
    /// The clock was set back, so an earlier maintenance window may now be the next one.
    ClockSetBack,
    Stopped,
}

#[cfg(test)]
mod tests;
