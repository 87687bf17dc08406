//! The log of the partitions that each lease term has gained and lost. `timeline` interprets it.
//!
//! An event is written in the transaction that changes the ownership. It takes no further lock: the
//! table has no unique key, and only the holder of the control row deletes rows. Nothing but the
//! timeline depends on the log.

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;

use super::NODE_RESOURCE;
use super::fence::Fence;
use super::rows::Lease;
use crate::Store;
use crate::error::Error;
use crate::sql::{Connection, Row, Value, int, mask, values};

/// The number of events that the log keeps. A switch between exclusive leases adds two.
const MAX_EVENTS: u32 = 2_000;

const RECORDING: &str = "writing the failover history";

/// Why an instance lost partitions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LossReason {
    /// The process was asked to stop.
    Shutdown,
    /// An operator requested a handover.
    Handover,
    /// Another instance has priority. It is recorded as `drained` if the instance is drained.
    Preferred,
    /// The instance had more than its share. It is recorded as `drained` if it is drained.
    Rebalanced,
    /// Another instance could connect to peers that this one could not.
    Isolated,
    /// The instance's round trip to the database was far longer than that of the others.
    Slow,
    /// A command that needs the lease, such as a recovery, has finished.
    Maintenance,
    /// The instance began a new term, because a package was installed or retired.
    Reloaded,
    /// The instance stepped down after a failure. Holds the error code, if it is known.
    Failed(Option<&'static str>),
    /// The lease was not renewed in time.
    Expired,
    /// The process is known to have exited without releasing the lease.
    Crashed,
    /// A new process of the same instance took the lease, which had not been released.
    Restarted,
    /// Another instance took the lease without waiting for it to expire.
    Forced,
    /// The database was restored from a backup in which the lease was active.
    Restored,
}

impl LossReason {
    /// Returns why the lapsed `lease` was not renewed.
    pub(super) fn of_lapsed(lease: &Lease) -> Self {
        match lease.holder.process.is_alive() {
            Some(false) => Self::Crashed,
            _ => Self::Expired,
        }
    }

    /// Returns the name that is stored, and that RPC clients receive.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Shutdown => "shutdown",
            Self::Handover => "handover",
            Self::Preferred => "preferred",
            Self::Rebalanced => "rebalanced",
            Self::Isolated => "isolated",
            Self::Slow => "slow",
            Self::Maintenance => "maintenance",
            Self::Reloaded => "reloaded",
            Self::Failed(_) => "failed",
            Self::Expired => "expired",
            Self::Crashed => "crashed",
            Self::Restarted => "restarted",
            Self::Forced => "forced",
            Self::Restored => "restored",
        }
    }

    fn is_planned(self) -> bool {
        matches!(
            self,
            Self::Shutdown
                | Self::Handover
                | Self::Preferred
                | Self::Rebalanced
                | Self::Isolated
                | Self::Slow
                | Self::Maintenance
                | Self::Reloaded
        )
    }
}

/// A row of `ownership_events`, whose migration describes the fields.
pub(super) struct Event {
    /// `None` if this is no event, but an active lease. `occurred_at` is then its last heartbeat.
    pub(super) number: Option<i64>,
    pub(super) instance: String,
    pub(super) generation: u64,
    pub(super) acquired_at: Timestamp,
    pub(super) owned: PartitionSet,
    pub(super) changed: PartitionSet,
    pub(super) reason: Option<String>,
    pub(super) error_code: Option<String>,
    pub(super) planned: bool,
    pub(super) occurred_at: Timestamp,
}

/// The mask of the partitions that have the term of the lease `l`. They keep it after it has ended.
macro_rules! owned {
    () => {
        "(SELECT CAST(SUM(CAST(1 AS BIGINT) << CAST(p.id AS INTEGER)) AS BIGINT)
          FROM partitions p WHERE p.term = l.term)"
    };
}

/// Adds an event for a lease in the table `$leases`, unless it affects none of its partitions.
macro_rules! insert {
    ($leases:literal) => {
        concat!(
            "INSERT INTO ownership_events (number, instance, generation, acquired_at, owned,
                 changed, reason, error_code, planned, occurred_at)
             SELECT (SELECT COALESCE(MAX(number), 0) + 1 FROM ownership_events),
                 machine || ':' || base_directory, generation, acquired_at, owned, owned & $3,
                 CASE WHEN drained = 1 AND $4 IN ('preferred', 'rebalanced') THEN 'drained'
                     ELSE $4 END,
                 $5, $6, CASE WHEN $6 = 1 THEN {now} ELSE renewed_at END
             FROM (SELECT l.*, ",
            owned!(),
            " AS owned FROM ",
            $leases,
            " l) AS terms
             WHERE resource = $1 AND generation = $2 AND (owned & $3) <> 0"
        )
    };
}

fn parameters(
    (resource, generation): (&str, i64),
    changed: PartitionSet,
    reason: Option<LossReason>,
) -> Vec<Value> {
    let error_code = match reason {
        Some(LossReason::Failed(code)) => code.map(str::to_owned),
        _ => None,
    };
    let name = reason.map(|reason| reason.name().to_owned());
    let planned = reason.is_none_or(LossReason::is_planned);
    values![resource, generation, mask(changed), name, error_code, planned]
}

/// Records that `fence` has been granted `set`, and deletes the oldest events. The transaction must
/// hold the control row.
pub(crate) async fn record_gain(
    connection: &mut Connection,
    fence: &Fence,
    set: PartitionSet,
) -> Result<(), Error> {
    let event = parameters((fence.resource(), int(fence.generation())?), set, None);
    connection.execute(RECORDING, insert!("leases"), event).await?;
    let sql = "DELETE FROM ownership_events
               WHERE number <= (SELECT MAX(number) FROM ownership_events) - $1";
    let deleted = connection.execute(RECORDING, sql, values![MAX_EVENTS]);
    deleted.await.map(drop)
}

/// Records that the lease with this resource and generation loses its partitions in `set`. Call it
/// before changing their rows.
pub(crate) async fn record_loss(
    connection: &mut Connection,
    lease: (&str, i64),
    set: PartitionSet,
    reason: LossReason,
) -> Result<(), Error> {
    let event = parameters(lease, set, Some(reason));
    let recorded = connection.execute(RECORDING, insert!("leases"), event);
    recorded.await.map(drop)
}

/// Records that a restore is about to end all active leases.
pub(crate) async fn record_restore(connection: &mut Connection) -> Result<(), Error> {
    let sql = "SELECT generation FROM leases WHERE resource = $1 AND released = 0";
    for row in connection.fetch(RECORDING, sql, values![NODE_RESOURCE]).await? {
        let lease = (NODE_RESOURCE, row.int(0)?);
        record_loss(connection, lease, PartitionSet::ALL, LossReason::Restored).await?;
    }
    Ok(())
}

/// Releases a lease on PostgreSQL, closes its commit logs and records the loss. Returns whether the
/// lease was active. It is one statement, so that a process that stalls cannot keep the lease's row
/// locked.
pub(super) async fn release_and_record(
    connection: &mut Connection,
    fence: &Fence,
    reason: LossReason,
) -> Result<bool, Error> {
    let sql = concat!(
        "WITH ended AS (
             UPDATE leases SET released = 1, renewals = renewals + 1
             WHERE resource = $1 AND generation = $2 AND term = $7 AND released = 0 RETURNING *
         ), closed AS (
             UPDATE commit_logs c SET term = NULL FROM ended WHERE c.is_latest = 1 AND c.term = $7
         ), recorded AS (",
        insert!("ended"),
        ") SELECT generation FROM ended"
    );
    let lease = (fence.resource(), int(fence.generation())?);
    let mut event = parameters(lease, PartitionSet::ALL, Some(reason));
    event.push(Value::from(&fence.term));
    let released = connection.fetch_one("releasing the lease", sql, event);
    Ok(released.await?.is_some())
}

/// Returns the events, oldest first, followed by the active leases from the same snapshot.
pub(super) async fn read(store: &Store) -> Result<Vec<Event>, Error> {
    let sql = concat!(
        "SELECT number, instance, generation, acquired_at, owned, changed, reason, error_code,
             planned, occurred_at
         FROM (SELECT * FROM ownership_events ORDER BY number DESC LIMIT $2) AS latest
         UNION ALL SELECT NULL, machine || ':' || base_directory, generation, acquired_at, ",
        owned!(),
        ", 0, NULL, NULL, 0, renewed_at FROM leases l WHERE resource = $1 AND released = 0
         ORDER BY 1 NULLS LAST, 10"
    );
    let decode = |row: &Row| {
        let set = |mask: Option<i64>| PartitionSet::from_bits(mask.unwrap_or(0).cast_unsigned());
        Ok(Event {
            number: row.opt_int(0)?,
            instance: row.text(1)?,
            generation: row.count(2)?,
            acquired_at: row.timestamp(3)?,
            owned: set(row.opt_int(4)?),
            changed: set(row.opt_int(5)?),
            reason: row.opt_text(6)?,
            error_code: row.opt_text(7)?,
            planned: row.int(8)? != 0,
            occurred_at: row.timestamp(9)?,
        })
    };
    let parameters = values![NODE_RESOURCE, MAX_EVENTS];
    store.fetch_all("reading the failover history", sql, parameters, decode).await
}
