//! The write turn, which serialises the write transactions of all instances and notary workers.
//!
//! Every write transaction first locks and increments the one row of `write_turn`, so `apply` sees
//! all earlier commits and no concurrent one. It locks its lease row second, so that a writer that
//! is waiting for the turn does not block its own lease renewal. Its commit log comes third.
//!
//! No statement runs ahead of the turn, not even on rows of the writer's own partitions. A writer
//! that froze there would hold row locks but not the turn, so it would not be evicted. The instance
//! that adopts its flows would then wait for those locks while it holds the turn.

use std::convert::Infallible;
use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::Counter;
use tokio::time::Instant;
use tracing::debug;

use crate::Store;
use crate::commit_log::{Logs, log_columns, log_ids};
use crate::error::{Error, ErrorContext};
use crate::lease::{self, Fence};
use crate::options::Engine;
use crate::position::{Frontier, Position};
use crate::sql::{Connection, Row, Value, int, values};

/// How long a writer waits for the turn before, and between, its checks for a stalled holder.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

const TAKING: &str = "taking the write turn";

/// A turn that an open transaction holds, and what the database reported when it was taken.
pub(crate) struct Turn {
    pub(crate) number: u64,
    /// The position of the writer's last commit, according to the database.
    pub(crate) previous: Position,
    /// The time by the database's clock.
    pub(crate) now: Timestamp,
    pub(crate) quarantine: Option<String>,
    /// Whether the database lacks a commit that the evidence names.
    pub(crate) has_lost_commits: bool,
}

/// Starts a transaction unless `in_transaction`, takes the turn, renews the lease and counts the
/// commit. Evicts a stalled holder of the turn while it waits. Returns `None` if the lease is lost.
pub(crate) async fn take(
    store: &Store,
    connection: &mut Connection,
    in_transaction: bool,
    fence: &Fence,
    evidence: &Frontier,
) -> Result<Option<Turn>, Error> {
    let started = Instant::now();
    let locking = async {
        if !in_transaction {
            let begun = store.database().queued(connection.begin()).await;
            begun.context("starting a database transaction")?;
        }
        match connection.engine() {
            Engine::Postgres => lock_postgres(connection, fence, log_ids(evidence)).await,
            Engine::Sqlite => lock_sqlite(connection, fence, log_ids(evidence)).await,
        }
    };
    let rows = tokio::select! {
        biased;
        rows = locking => rows?,
        never = evict_stalled_holders(store) => match never {},
    };
    let Some(row) = rows.first() else { return Ok(None) };
    let mut quarantine = row.opt_text(3)?;
    // PostgreSQL read the flag before the wait. After a short wait, that is no different from a
    // flag that is set during the transaction, and not worth a round trip inside the turn.
    if started.elapsed() >= EVICTION_INTERVAL {
        let sql = "SELECT quarantine FROM database_state WHERE singleton = 1";
        let state = connection.fetch_one(TAKING, sql, values![]).await?;
        quarantine = state.map_or(Ok(None), |state| state.opt_text(0))?;
    }
    let logs = Logs::decode(&rows, 6, fence.acquisition.database, row.timestamp(4)?)?;
    let log = row.array(5, "commit log id")?;
    Ok(Some(Turn {
        number: row.count(0)?,
        previous: Position { log, commit: row.count(1)?, ..fence.acquisition.clone() },
        now: row.timestamp(2)?,
        quarantine,
        has_lost_commits: logs.loss(evidence).is_some(),
    }))
}

/// Repeats the eviction, because the next writer in the lock's queue may be frozen too.
async fn evict_stalled_holders(store: &Store) -> Infallible {
    loop {
        tokio::time::sleep(EVICTION_INTERVAL).await;
        if let Err(error) = Box::pin(lease::evict_stalled_writer(store)).await {
            debug!("cannot evict a stalled holder of the write turn: {error}");
        }
    }
}

/// Uses one round trip. Each step reads the result of the one before, which fixes the lock order.
/// An update sees the log's current row even if an interrupted commit ended during the wait.
///
/// The lock timeout applies only to the rest of the transaction. A writer that waited there would
/// keep its lease row locked, and so prevent renewals.
async fn lock_postgres(
    connection: &mut Connection,
    fence: &Fence,
    evidence: Value,
) -> Result<Vec<Row>, Error> {
    let sql = concat!(
        "WITH turn AS (
             UPDATE write_turn SET number = number + 1, term = $1 WHERE singleton = 1
             RETURNING number
         ), lease AS (
             UPDATE leases SET renewed_at = {now}, renewals = renewals + 1 FROM turn
             WHERE resource = $2 AND generation = $3 AND term = $1 AND released = 0
             RETURNING turn.number, renewed_at
         ), own AS (
             UPDATE commit_logs SET commits = commits + 1 FROM lease
             WHERE slot = $4 AND is_latest = 1 AND term = $1
             RETURNING lease.number, commits, lease.renewed_at, id
         )
         SELECT own.number, own.commits - 1, own.renewed_at, s.quarantine, s.valid_from, own.id, ",
        log_columns!("$5"),
        ", set_config('lock_timeout', '100ms', true)
         FROM own, database_state s, commit_logs l WHERE s.singleton = 1 AND l.is_latest = 1"
    );
    let generation = int(fence.generation())?;
    let parameters =
        values![&fence.term, fence.resource(), generation, fence.slot_parameter(), evidence];
    connection.fetch(TAKING, sql, parameters).await
}

/// The transaction already has SQLite's write lock, so the order of the statements is free.
async fn lock_sqlite(
    connection: &mut Connection,
    fence: &Fence,
    evidence: Value,
) -> Result<Vec<Row>, Error> {
    let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
               RETURNING renewed_at";
    let generation = int(fence.generation())?;
    let key = values![fence.resource(), generation, &fence.term];
    let Some(lease) = connection.fetch_one(TAKING, sql, key).await? else {
        return Ok(Vec::new());
    };
    let sql = "UPDATE write_turn SET number = number + 1, term = $1 WHERE singleton = 1";
    connection.execute(TAKING, sql, values![&fence.term]).await?;
    // The logs are read before this commit is counted, which could hide the loss of the last one.
    let sql = concat!(
        "SELECT t.number, own.commits, $1, s.quarantine, s.valid_from, own.id, ",
        log_columns!("$4"),
        " FROM write_turn t, commit_logs own, database_state s, commit_logs l
         WHERE t.singleton = 1 AND own.slot = $2 AND own.is_latest = 1 AND own.term = $3
             AND s.singleton = 1 AND l.is_latest = 1"
    );
    let parameters = values![lease.int(0)?, fence.slot_parameter(), &fence.term, evidence];
    let rows = connection.fetch(TAKING, sql, parameters).await?;
    let sql = "UPDATE commit_logs SET commits = commits + 1
               WHERE slot = $1 AND is_latest = 1 AND term = $2";
    connection.execute(TAKING, sql, values![fence.slot_parameter(), &fence.term]).await?;
    Ok(rows)
}

/// The time that a writer has spent waiting for the turn and holding it.
pub(crate) struct TurnMetrics {
    waited: Counter,
    held: Counter,
}

impl TurnMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            waited: metrics.seconds_counter(
                "quorate_database_turn_wait_seconds_total",
                "Time that this instance has waited for the database's write turn",
            ),
            held: metrics.seconds_counter(
                "quorate_database_turn_held_seconds_total",
                "Time for which this instance has held the database's write turn",
            ),
        }
    }

    /// Records a transaction that has just ended. It requested the turn at `requested`, and got it
    /// at `taken`, if at all.
    pub(crate) fn record(&self, requested: Instant, taken: Option<Instant>) {
        let ended = Instant::now();
        let taken = taken.unwrap_or(ended);
        self.waited.inc_by((taken - requested).as_secs_f64());
        self.held.inc_by((ended - taken).as_secs_f64());
    }
}
