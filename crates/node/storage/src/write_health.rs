//! Tracks whether the database accepts writes and feeds show them, from the writer's commits and
//! from probes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_runtime::tasks::{error_chain, lock};
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::database::ConnectionPurpose;
use crate::error::Error;
use crate::feed::FeedEnd;
use crate::lease::{self, Fence};
use crate::sql::values;
use crate::{DatabaseUrl, Engine, Store};

/// How long database writes must fail before an outage is reported. Brief failures are ignored.
const OUTAGE_REPORT_DELAY: Duration = Duration::from_secs(2);

/// How long after the last failed database write an outage is still reported. After that, the
/// database's state is unknown.
const OUTAGE_EXPIRY: Duration = Duration::from_secs(15);

/// How long a write may be in progress before it counts as an outage. With [`PROBE_INTERVAL`], it
/// keeps the time to detect a hanging database below ten seconds.
const HANG_TIMEOUT: Duration = Duration::from_secs(6);

/// How long the writer may be idle before a probe tests the database.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The delay before a failed probe is repeated.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// With less free space, the database's disk counts as full. Lease renewals and small commits reuse
/// existing pages, so they can succeed while other writes fail.
const MIN_FREE_BYTES: u32 = 1 << 20;

/// The delay between two checks of the free space, and the timeout of one.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const SPACE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a write is in progress before, and between, the searches for a table lock.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const DISK_FULL: &str = "the database's disk is full; free some space or enlarge the disk";

const REMEDY: &str = "wait for it, or end it with pg_terminate_backend";

const HANGING: &str = "a commit does not finish; check the server's disk, its locks and its \
                       synchronous standby";

/// A period during which the database accepts no writes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("database writes have been failing for {:.0?}: {reason}", .since.elapsed())]
pub struct Outage {
    /// The time of the first failed write of this database outage.
    pub since: Instant,
    /// The error message of the latest failed database write.
    pub reason: String,
    /// Whether the cause is another session's table lock, which affects all instances alike.
    pub is_table_locked: bool,
    last_attempt: Instant,
}

impl Outage {
    /// Starts or continues the outage in `slot` with a write that began at `started` and failed.
    fn record(slot: &mut Option<Self>, started: Instant, reason: String) {
        *slot = Some(Self {
            since: slot.as_ref().map_or(started, |previous| previous.since),
            reason,
            is_table_locked: false,
            last_attempt: Instant::now(),
        });
    }
}

/// A database session keeps a commit log locked, so that no feed shows later commits. Writers with
/// other logs continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("feeds are stalled: {holder} locks a row of table commit_logs; {REMEDY}")]
pub struct StalledFeeds {
    holder: String,
}

/// Reports whether the database is accepting writes. It is cheap to clone and does not keep the
/// [`Writer`](crate::Writer) alive.
#[derive(Debug, Clone, Default)]
pub struct WriteHealth {
    state: Arc<Mutex<State>>,
    /// The index of the writer whose commits this handle records.
    writer: usize,
}

#[derive(Debug, Default)]
struct State {
    /// The failures of each writer's commits.
    commits: BTreeMap<usize, Option<Outage>>,
    /// Separate from `commits`, because a successful probe does not prove that larger writes
    /// succeed.
    probes: Option<Outage>,
    /// Set while the disk is full. Only a check of the free space clears it.
    full_disk: Option<Outage>,
    /// Set while a table lock delays the write that is in progress.
    table_lock: Option<Outage>,
    stalled_feeds: Option<StalledFeeds>,
    /// When each busy writer began the database transaction that is in progress.
    writing: BTreeMap<usize, Instant>,
}

impl State {
    /// Returns the start of the oldest transaction in progress.
    fn writing_since(&self) -> Option<Instant> {
        self.writing.values().copied().min()
    }
}

impl WriteHealth {
    /// Returns the current database outage, if writes have been failing or hanging for at least a
    /// few seconds and the last failure is recent, or if the disk is full.
    pub fn outage(&self) -> Option<Outage> {
        let state = lock(&self.state);
        let mut failures = state.commits.values().chain([&state.probes]).flatten();
        let ongoing = failures.find(|outage| {
            outage.since.elapsed() >= OUTAGE_REPORT_DELAY
                && outage.last_attempt.elapsed() < OUTAGE_EXPIRY
        });
        let hanging = state.writing_since().filter(|since| since.elapsed() >= HANG_TIMEOUT);
        let table_lock = state.table_lock.as_ref().filter(|outage| {
            state.writing_since() == Some(outage.since)
                && outage.since.elapsed() >= OUTAGE_REPORT_DELAY
        });
        let ongoing = state.full_disk.as_ref().or(table_lock).or(ongoing);
        ongoing.cloned().or(hanging.map(|since| Outage {
            since,
            reason: HANGING.to_owned(),
            is_table_locked: false,
            last_attempt: since,
        }))
    }

    /// Returns the cause if feeds have not shown a finished commit for several seconds.
    pub fn stalled_feeds(&self) -> Option<StalledFeeds> {
        lock(&self.state).stalled_feeds.clone()
    }

    /// Returns a handle that records the commits of the writer with this index.
    pub(crate) fn of_writer(&self, writer: usize) -> Self {
        Self { state: self.state.clone(), writer }
    }

    /// Returns the age of the oldest transaction in progress, or zero.
    pub(crate) fn writing_for(&self) -> Duration {
        lock(&self.state).writing_since().map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records when the current database transaction began, or `None` if the writer is idle.
    pub(crate) fn set_writing_since(&self, since: Option<Instant>) {
        let writing = &mut lock(&self.state).writing;
        match since {
            Some(since) => writing.insert(self.writer, since),
            None => writing.remove(&self.writer),
        };
    }

    /// Records a failed commit. Logs a warning only if the reason differs from that of the previous
    /// failure.
    pub(crate) fn record_failure(&self, error: &Error) {
        let reason = error_chain(error);
        let mut state = lock(&self.state);
        let outage = state.commits.entry(self.writer).or_default();
        if outage.as_ref().is_none_or(|last| last.reason != reason) {
            warn!("the database could not commit; retrying: {reason}");
        }
        Outage::record(outage, Instant::now(), reason);
    }

    pub(crate) fn record_success(&self) {
        let State { commits, probes, writing, .. } = &mut *lock(&self.state);
        *probes = None;
        // An idle writer has no commit with which to clear its own failure.
        let ended = commits
            .iter_mut()
            .filter(|(writer, _)| **writer == self.writer || !writing.contains_key(writer));
        if let Some(since) = ended.filter_map(|(_, outage)| Some(outage.take()?.since)).min() {
            let duration = since.elapsed();
            info!("database commits succeed again after {duration:.1?}");
        }
    }

    /// Checks whether the disk of `store` is full, and reports that as an outage until a later check
    /// finds space. An inconclusive check changes nothing. Cancellation-safe.
    pub async fn check_space(&self, store: &Store) {
        let checked = tokio::time::timeout(SPACE_CHECK_TIMEOUT, is_disk_full(store)).await;
        let Ok(Ok(is_full)) = checked else { return };
        let full_disk = &mut lock(&self.state).full_disk;
        match (is_full, full_disk.is_some()) {
            (true, false) => {
                warn!("{DISK_FULL}");
                Outage::record(full_disk, Instant::now(), DISK_FULL.to_owned());
            }
            (false, true) => {
                info!("the database's disk has free space again");
                *full_disk = None;
            }
            _ => {}
        }
    }

    /// Checks the free space periodically. Never returns.
    pub(crate) async fn watch_space(self, store: Store) {
        loop {
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
            self.check_space(&store).await;
        }
    }

    /// Searches for a table lock while a write is slow. Never returns.
    pub(crate) async fn watch_locks(self, store: Store) {
        loop {
            tokio::time::sleep(LOCK_CHECK_INTERVAL).await;
            let since = lock(&self.state).writing_since();
            let Some(since) = since.filter(|since| since.elapsed() >= LOCK_CHECK_INTERVAL) else {
                continue;
            };
            let found = store.table_lock().await.ok().flatten();
            let mut state = lock(&self.state);
            let known = state.table_lock.take();
            let Some(reason) = found else { continue };
            if known.is_none_or(|known| known.reason != reason) {
                warn!("database writes are blocked: {reason}");
            }
            state.table_lock =
                Some(Outage { since, reason, is_table_locked: true, last_attempt: since });
        }
    }

    /// Checks periodically that the feeds' watermark moves. A lock on the log of an idle writer
    /// stops it without blocking any commit. Never returns on PostgreSQL.
    pub(crate) async fn watch_feeds(self, store: Store) {
        if store.engine() == Engine::Sqlite {
            return;
        }
        let mut held: Option<(i64, Instant)> = None;
        loop {
            tokio::time::sleep(LOCK_CHECK_INTERVAL).await;
            // The other checks report a database that cannot be read.
            let end = async { FeedEnd::read(&mut store.reader().await?, &store).await };
            let end = end.await.ok().filter(|end| end.watermark < end.highest);
            held = end.map(|FeedEnd { watermark, .. }| {
                let unchanged = held.filter(|(earlier, _)| *earlier == watermark);
                unchanged.unwrap_or((watermark, Instant::now()))
            });
            let mut stalled = None;
            if let Some((block, _)) = held.filter(|(_, since)| since.elapsed() >= HANG_TIMEOUT) {
                let holder = log_holder(&store, block).await.ok().flatten();
                let holder = holder.unwrap_or_else(|| "a PostgreSQL transaction".to_owned());
                stalled = Some(StalledFeeds { holder });
            }
            let known = &mut lock(&self.state).stalled_feeds;
            match &stalled {
                _ if stalled == *known => {}
                Some(stalled) => warn!("{stalled}"),
                None => info!("feeds continue"),
            }
            *known = stalled;
        }
    }

    /// Renews the lease whenever `heartbeats` shows no recent commit, and records the result. A
    /// renewal is a real commit, but it does not advance the database's position. Never returns.
    pub(crate) async fn probe(
        self,
        store: Store,
        fence: Fence,
        heartbeats: watch::Sender<Option<Instant>>,
    ) {
        let mut delay = PROBE_INTERVAL;
        loop {
            tokio::time::sleep(delay).await;
            let idle_for = heartbeats.borrow().map(|last| last.elapsed());
            delay = PROBE_INTERVAL.saturating_sub(idle_for.unwrap_or(PROBE_INTERVAL));
            if !delay.is_zero() {
                continue;
            }
            let started = Instant::now();
            let renewal = tokio::time::timeout(HANG_TIMEOUT, lease::renew(&store, &fence));
            let failure = match renewal.await {
                Ok(Ok(_)) => {
                    heartbeats.send_modify(|last| *last = (*last).max(Some(started)));
                    None
                }
                // The loss of the lease is not an outage. The holder detects it by itself.
                Ok(Err(error)) => error.is_transient().then(|| error_chain(&error)),
                Err(_) => Some(HANGING.to_owned()),
            };
            delay = PROBE_RETRY_DELAY;
            let mut state = lock(&self.state);
            match failure {
                Some(reason) => Outage::record(&mut state.probes, started, reason),
                None => state.probes = None,
            }
        }
    }
}

impl Store {
    /// Describes a PostgreSQL session that prevents writes to a table of the node's schema, if
    /// there is one. The description omits its query, which may contain secrets.
    pub async fn table_lock(&self) -> Result<Option<String>, Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(None);
        }
        let operation = "searching for table locks";
        // A request that still waits for its lock also blocks all later writes.
        let sql =
            "SELECT format('PostgreSQL session %s (user %s, application %L) %s %s on table %s',
                       l.pid, a.usename, a.application_name,
                       CASE WHEN l.granted THEN 'holds' ELSE 'waits for' END, l.mode, c.relname)
                   FROM pg_locks l JOIN pg_class c ON c.oid = l.relation
                       JOIN pg_namespace n ON n.oid = c.relnamespace
                       JOIN pg_database d ON d.oid = l.database
                       LEFT JOIN pg_stat_activity a ON a.pid = l.pid
                   WHERE l.locktype = 'relation' AND c.relkind = 'r'
                       AND d.datname = current_database() AND n.nspname = current_schema()
                       AND l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock',
                           'AccessExclusiveLock')
                   ORDER BY l.granted DESC, l.pid, c.relname LIMIT 1";
        // The pooled connections may all be waiting for the lock.
        let mut connection = self.database().connect(ConnectionPurpose::Control).await?;
        let row = connection.fetch_one(operation, sql, values![]).await?;
        connection.close().await;
        let session = row.map(|row| row.text(0)).transpose()?;
        Ok(session.map(|it| format!("{it}; {REMEDY}")))
    }
}

/// Describes the PostgreSQL session that locks the log whose last commit has `block`. There is none
/// if the lock is shared, or if a prepared transaction holds it.
async fn log_holder(store: &Store, block: i64) -> Result<Option<String>, Error> {
    let sql = "SELECT format('PostgreSQL session %s (user %s, application %L)',
                   a.pid, a.usename, a.application_name)
               FROM commit_logs l JOIN pg_stat_activity a ON a.backend_xid = l.xmax
               WHERE l.is_latest = 1 AND l.block = $1 ORDER BY a.pid LIMIT 1";
    let rows = store.fetch_rows("searching for a locked commit log", sql, values![block]).await?;
    rows.first().map(|row| row.text(0)).transpose()
}

async fn is_disk_full(store: &Store) -> Result<bool, Error> {
    if let DatabaseUrl::Sqlite { path } = &store.database().options().url {
        // Some virtual file systems report no size at all.
        return Ok(rustix::fs::statvfs(path.as_path()).is_ok_and(|disk| {
            let free_bytes = disk.f_bavail.saturating_mul(disk.f_frsize);
            disk.f_blocks > 0 && free_bytes < MIN_FREE_BYTES.into()
        }));
    }
    // PostgreSQL does not report its free space. These rows exceed `work_mem`, so the server writes
    // them to a temporary file in the database's tablespace. Unlike an insert, that needs no
    // privilege and leaves neither WAL nor dead rows. The settings end with the statement.
    let sql = "SELECT count(*) FROM unnest(array_fill(
                   repeat('x', 1024) || set_config('work_mem', '64kB', true)
                       || set_config('temp_tablespaces', '', true),
                   ARRAY[CAST($1 AS INTEGER)]))";
    let mut reader = store.reader().await?;
    let rows = values![MIN_FREE_BYTES / 1024];
    match reader.fetch("checking the free space", sql, rows).await {
        // PostgreSQL's `disk_full`.
        Err(Error::Database { source, .. }) if source.code() == Some("53100") => Ok(true),
        result => result.map(|_| false),
    }
}
