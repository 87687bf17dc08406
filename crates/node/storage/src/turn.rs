//! The write turn, which serialises the write transactions of all instances and notary workers.
//!
//! Every write transaction first locks and increments the one row of `write_turn`, so `apply` sees
//! all earlier commits and no concurrent one. It locks its lease row second, so that a writer that
//! is waiting for the turn does not block its own lease renewal.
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
use crate::error::{Error, ErrorContext};
use crate::lease::{self, Fence};
use crate::options::Engine;
use crate::position::Position;
use crate::sql::{Connection, Row, int, values};

/// How long a writer waits for the turn before, and between, its checks for a stalled holder.
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

const TAKING: &str = "taking the write turn";

/// A turn that an open transaction holds, and what the database reported when it was taken.
pub(crate) struct Turn {
    pub(crate) number: u64,
    /// The turn of the last commit of the writer's term.
    pub(crate) previous: u64,
    /// The time by the database's clock.
    pub(crate) now: Timestamp,
    pub(crate) quarantine: Option<String>,
    /// Positions of terms that started before this time are void.
    pub(crate) valid_from: Timestamp,
    /// The turn of the last commit of the evidence's term, or `None` if the term is unknown.
    pub(crate) evidence_batch: Option<i64>,
}

/// Starts a transaction unless `in_transaction`, takes the turn, and renews the lease. Evicts a
/// stalled holder of the turn while it waits. Returns `None` if the lease is lost.
pub(crate) async fn take(
    store: &Store,
    connection: &mut Connection,
    in_transaction: bool,
    fence: &Fence,
    evidence: Option<&Position>,
) -> Result<Option<Turn>, Error> {
    let started = Instant::now();
    let evidence = evidence.map(|evidence| evidence.term.to_vec());
    let locking = async {
        if !in_transaction {
            let begun = store.database().queued(connection.begin()).await;
            begun.context("starting a database transaction")?;
        }
        match connection.engine() {
            Engine::Postgres => lock_postgres(connection, fence, evidence).await,
            Engine::Sqlite => lock_sqlite(connection, fence, evidence).await,
        }
    };
    let row = tokio::select! {
        biased;
        row = locking => row?,
        never = evict_stalled_holders(store) => match never {},
    };
    let Some(row) = row else { return Ok(None) };
    let mut quarantine = row.opt_text(3)?;
    // PostgreSQL read the flag before the wait. After a short wait, that is no different from a
    // flag that is set during the transaction, and not worth a round trip inside the turn.
    if started.elapsed() >= EVICTION_INTERVAL {
        let sql = "SELECT quarantine FROM database_state WHERE singleton = 1";
        let state = connection.fetch_one(TAKING, sql, values![]).await?;
        quarantine = state.map_or(Ok(None), |state| state.opt_text(0))?;
    }
    Ok(Some(Turn {
        number: row.count(0)?,
        previous: row.count(1)?,
        now: row.timestamp(2)?,
        quarantine,
        valid_from: row.timestamp(4)?,
        evidence_batch: row.opt_int(5)?,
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
/// `FOR UPDATE` reads the current row even if an interrupted commit ended during the wait.
///
/// The lock timeout applies only to the rest of the transaction. A writer that waited there would
/// keep its lease row locked, and so prevent renewals.
async fn lock_postgres(
    connection: &mut Connection,
    fence: &Fence,
    evidence: Option<Vec<u8>>,
) -> Result<Option<Row>, Error> {
    let sql = "WITH turn AS (
             UPDATE write_turn SET number = number + 1, term = $1 WHERE singleton = 1
             RETURNING number
         ), lease AS (
             UPDATE leases SET renewed_at = {now}, renewals = renewals + 1 FROM turn
             WHERE resource = $2 AND generation = $3 AND term = $1 AND released = 0
             RETURNING turn.number, renewed_at
         ), previous AS (
             SELECT lease.number, h.last_batch, lease.renewed_at FROM lease, lease_history h
             WHERE h.term = $1 FOR UPDATE OF h
         )
         UPDATE lease_history SET last_batch = p.number FROM previous p, database_state s
         WHERE term = $1 AND s.singleton = 1
         RETURNING p.number, p.last_batch, p.renewed_at, s.quarantine, s.valid_from,
             (SELECT e.last_batch FROM lease_history e WHERE e.term = $4),
             set_config('lock_timeout', '100ms', true)";
    let generation = int(fence.generation())?;
    let parameters = values![&fence.term, fence.resource(), generation, evidence];
    connection.fetch_one(TAKING, sql, parameters).await
}

/// The transaction already has SQLite's write lock, so the order of the statements is free.
async fn lock_sqlite(
    connection: &mut Connection,
    fence: &Fence,
    evidence: Option<Vec<u8>>,
) -> Result<Option<Row>, Error> {
    let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
                   AND EXISTS (SELECT 1 FROM lease_history WHERE term = $3)
               RETURNING (SELECT number + 1 FROM write_turn WHERE singleton = 1),
                   (SELECT last_batch FROM lease_history WHERE term = $3), renewed_at,
                   (SELECT quarantine FROM database_state WHERE singleton = 1),
                   (SELECT valid_from FROM database_state WHERE singleton = 1),
                   (SELECT last_batch FROM lease_history WHERE term = $4)";
    let generation = int(fence.generation())?;
    let key = values![fence.resource(), generation, &fence.term, evidence];
    let Some(row) = connection.fetch_one(TAKING, sql, key).await? else {
        return Ok(None);
    };
    let sql = "UPDATE write_turn SET number = number + 1, term = $1 WHERE singleton = 1";
    connection.execute(TAKING, sql, values![&fence.term]).await?;
    let sql = "UPDATE lease_history SET last_batch = $1 WHERE term = $2";
    let parameters = values![row.int(0)?, &fence.term];
    connection.execute(TAKING, sql, parameters).await?;
    Ok(Some(row))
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
