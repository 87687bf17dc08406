//! The order in which feeds show the commits of concurrent writers (decision 0064).
//!
//! Each commit draws a *block* from one sequence after it has locked its log's row. Commits can end
//! in another order, so a feed reads only up to the *watermark*, below which none is in progress.

use std::time::Duration;

use quorate_ledger::vault::Cursor;
use quorate_runtime::Backoff;
use tokio::time::Instant;
use tracing::debug;

use crate::Store;
use crate::error::{DriverError, Error, ErrorContext};
use crate::lease;
use crate::options::Engine;
use crate::sql::{Connection, values};

const READING: &str = "reading the end of a feed";

/// The number of vault positions in a block. The upper half is for late consumptions.
pub(crate) const POSITIONS_PER_BLOCK: i64 = 1 << 22;

/// A distribution record's position is its commit's number multiplied by this, plus its place in
/// that commit. The number is that of the commit's flow changes, which
/// continues upwards after a restore.
pub(crate) const POSITIONS_PER_COMMIT: i64 = 1_024;

/// The delays between the reads of a feed that a commit in progress is holding back.
const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(50));

/// How long a reader waits for commits in progress. A stalled one is evicted much sooner.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// A row's `xmax` is the last transaction that has locked this version of it. It has only 32 bits,
/// so it is widened by its distance from the oldest running transaction. `$1` is 1 if the server may
/// be a replica, whose snapshots do not list the running transactions. A closed log has no commit in
/// progress, so a lock on it does not count. Nor does the fence's lock, which stays on the row that its
/// own commit has written.
const POSTGRES_END: &str = "SELECT MAX(block), MIN(CASE
        WHEN locker = 0 OR is_own OR term IS NULL OR distance >= 2147483648 THEN NULL
        WHEN $1 = 1 OR NOT txid_visible_in_snapshot(oldest + distance, snapshot) THEN block END)
    FROM (SELECT block, term, xmax = xmin AS is_own, CAST(CAST(xmax AS TEXT) AS BIGINT) AS locker
          FROM commit_logs WHERE is_latest = 1) AS logs,
        txid_current_snapshot() AS snapshot, txid_snapshot_xmin(snapshot) AS oldest,
        LATERAL (SELECT (locker - oldest) & 4294967295 AS distance) AS widened";

/// The setting with the [`FeedRevision`], as two numbers.
const REVISION_SETTING: &str = "vaultFeedRevision";

/// How often, and how far, archiving has changed the past of the vault feed (decision 0072).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedRevision {
    /// The number of commits that have pruned or imported vault states.
    number: u64,
    /// The highest position that one of them has removed or restored.
    horizon: u64,
}

impl FeedRevision {
    /// Returns the number that identifies the updates after `cursor`. It changes whenever archiving
    /// may have changed them, and is 0 as long as it has not.
    pub fn after(self, cursor: Cursor) -> u64 {
        if cursor.0 < self.horizon { self.number } else { 0 }
    }

    pub(crate) fn horizon(self) -> u64 {
        self.horizon
    }

    pub(crate) async fn read(connection: &mut Connection) -> Result<Self, Error> {
        let operation = "reading the revision of the vault feed";
        let sql = "SELECT value FROM settings WHERE name = $1";
        let row = connection.fetch_one(operation, sql, values![REVISION_SETTING]).await?;
        let Some(row) = row else { return Ok(Self::default()) };
        Self::parse(&row.text(0)?)
            .ok_or_else(|| Error::corrupt("revision of the vault feed", "it is not two numbers"))
    }

    fn parse(text: &str) -> Option<Self> {
        let (number, horizon) = text.split_once(' ')?;
        Some(Self { number: number.parse().ok()?, horizon: horizon.parse().ok()? })
    }

    /// Records that the open commit, which must exclude all writers, removes or restores positions up
    /// to `last`. `None` means that it leaves the feed unchanged.
    pub(crate) async fn advance(
        connection: &mut Connection,
        last: Option<i64>,
    ) -> Result<(), Error> {
        let Some(last) = last else { return Ok(()) };
        let current = Self::read(connection).await?;
        let number = current.number.saturating_add(1);
        let horizon = current.horizon.max(last.unsigned_abs());
        let sql = "INSERT INTO settings (name, value) VALUES ($1, $2)
                   ON CONFLICT (name) DO UPDATE SET value = excluded.value";
        let parameters = values![REVISION_SETTING, format!("{number} {horizon}")];
        connection.execute("revising the vault feed", sql, parameters).await.map(drop)
    }
}

/// How far one snapshot shows the feeds.
#[derive(Clone, Copy)]
pub(crate) struct FeedEnd {
    /// Every commit with this or a lower block has ended.
    pub(crate) watermark: i64,
    /// The highest block of a commit that has succeeded.
    pub(crate) highest: i64,
    /// Whether no commit is in progress.
    is_idle: bool,
}

impl FeedEnd {
    /// Call this in the snapshot that reads the feed.
    pub(crate) async fn read(connection: &mut Connection, store: &Store) -> Result<Self, Error> {
        let (sql, parameters) = match connection.engine() {
            Engine::Postgres => (POSTGRES_END, values![store.database().options().read_only]),
            Engine::Sqlite => {
                ("SELECT MAX(block), NULL FROM commit_logs WHERE is_latest = 1", values![])
            }
        };
        let row = connection.fetch_one(READING, sql, parameters).await?;
        let row = row.ok_or_else(DriverError::no_row).context(READING)?;
        let highest = row.opt_int(0)?.unwrap_or(0);
        let held_at = row.opt_int(1)?;
        Ok(Self { watermark: held_at.unwrap_or(highest), highest, is_idle: held_at.is_none() })
    }
}

impl Store {
    /// Waits for all commits that have locked their logs. Returns the highest block that was
    /// committed before the call. Every commit with this or a lower block has then ended.
    ///
    /// # Errors
    /// Returns a transient error if a commit has not ended within [`MAX_WAIT`].
    pub(crate) async fn wait_for_commits(&self) -> Result<i64, Error> {
        let mut end = FeedEnd::read(&mut self.reader().await?, self).await?;
        let highest = end.highest;
        // A log that has reached a higher block has ended the commit that was in progress.
        let mut wait = FeedWait { target: Some(highest.saturating_add(1)), ..FeedWait::new(self) };
        while !end.is_idle && !wait.is_complete(end).await? {
            end = FeedEnd::read(&mut self.reader().await?, self).await?;
        }
        Ok(highest)
    }
}

/// Returns the last vault position of `block`.
pub(crate) fn last_position(block: i64) -> i64 {
    block.saturating_mul(POSITIONS_PER_BLOCK) | (POSITIONS_PER_BLOCK - 1)
}

/// Paces the reads of a feed until it shows the commits that had ended before the first of them.
pub(crate) struct FeedWait<'a> {
    store: &'a Store,
    started: Instant,
    evicted: Instant,
    polls: u32,
    /// The block that the watermark must reach. By default, it is the highest at the first read.
    target: Option<i64>,
}

impl<'a> FeedWait<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        let started = Instant::now();
        Self { store, started, evicted: started, polls: 0, target: None }
    }

    /// Returns `true` if a read that has found `end` shows those commits. Otherwise it returns
    /// `false` when the next read is due.
    ///
    /// # Errors
    /// Returns a transient error if another commit has not ended within [`MAX_WAIT`].
    pub(crate) async fn is_complete(&mut self, end: FeedEnd) -> Result<bool, Error> {
        if end.watermark >= *self.target.get_or_insert(end.highest) {
            return Ok(true);
        }
        if self.started.elapsed() >= MAX_WAIT {
            return Err(DriverError::StalledCommit).context(READING);
        }
        let may_evict = !self.store.database().options().read_only;
        if may_evict && self.evicted.elapsed() >= lease::EVICTION_INTERVAL {
            if let Err(error) = Box::pin(lease::evict_stalled_writer(self.store)).await {
                debug!("cannot evict a writer that holds a feed back: {error}");
            }
            self.evicted = Instant::now();
        }
        tokio::time::sleep(POLL_BACKOFF.delay(self.polls)).await;
        self.polls += 1;
        Ok(false)
    }
}

/// Makes the next block exceed those in a dump that the open transaction has loaded. Changing the
/// sequence itself would need a privilege that the node's user does not have.
pub(crate) async fn continue_after_dump(connection: &mut Connection) -> Result<(), Error> {
    let sql = match connection.engine() {
        Engine::Postgres => {
            "UPDATE database_state SET block_offset =
                 (SELECT COALESCE(MAX(block), 0) FROM commit_logs) - nextval('quorate_blocks')"
        }
        Engine::Sqlite => return Ok(()),
    };
    connection.execute("continuing the feeds of a backup", sql, values![]).await.map(drop)
}
