//! Reads leases and their history.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;

use super::Fence;
use super::holder::{Holder, ProcessIdentity};
use crate::Store;
use crate::error::Error;
use crate::sql::{Connection, Row, values};

const READING: &str = "reading the lease";

/// One instance's lease as stored in the database. All times are by the database's clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The name of the leased resource.
    pub resource: String,
    /// The node instance to which the lease belongs.
    pub holder: Holder,
    /// The generation of the instance's last acquisition, or 0 if it has only been a standby.
    pub generation: u64,
    /// The time at which the holder acquired the lease.
    pub acquired_at: Timestamp,
    /// The time at which the holder last renewed the lease with a heartbeat.
    pub renewed_at: Timestamp,
    /// Whether the lease is inactive: it was released or revoked, or belongs to a standby.
    pub released: bool,
    /// Whether the holder uses [`Policy::Shared`](super::Policy::Shared).
    pub shared: bool,
    /// The holder's description of itself. Empty if it has set none.
    pub profile: String,
    /// Whether an operator has [drained](super::set_drained) the instance.
    pub drained: bool,
    /// Whether an operator has made this the [preferred](super::set_preferred) instance.
    pub preferred: bool,
    /// The time since which the holder's process has renewed the lease without a lapse, in any
    /// role.
    pub present_since: Timestamp,
    /// The wait interval of the holder's policy. Zero if the policy has none, if the holder has
    /// left, or if the lease was revoked.
    pub wait_interval: Duration,
    /// The partitions that the holder owns. Empty if the lease is released.
    pub partitions: PartitionSet,
    /// The database's time when this lease was read, from which the heartbeat's age is computed.
    pub database_now: Timestamp,
    /// The number of times that the holder has renewed the lease since acquiring it.
    pub(super) renewals: i64,
}

impl Lease {
    /// Returns the time since the holder last renewed the lease with a heartbeat.
    pub fn age(&self) -> Duration {
        elapsed(self.renewed_at, self.database_now)
    }

    /// Returns whether the holder's own wait interval has yet to run out, and its process may still
    /// run. An exclusive candidate with a shorter interval already considers such a lease lapsed.
    pub fn is_valid_for_holder(&self) -> bool {
        self.age() < self.wait_interval && self.holder.process.is_alive() != Some(false)
    }

    /// Returns a value that changes with every renewal and every acquisition.
    pub(super) fn heartbeat(&self) -> (u64, i64) {
        (self.generation, self.renewals)
    }

    fn decode(row: &Row) -> Result<Self, Error> {
        Ok(Self {
            resource: row.text(11)?,
            generation: row.count(0)?,
            holder: holder(row)?,
            acquired_at: row.timestamp(6)?,
            renewed_at: row.timestamp(7)?,
            renewals: row.int(8)?,
            released: row.int(9)? != 0,
            database_now: row.timestamp(10)?,
            shared: row.int(12)? != 0,
            profile: row.text(13)?,
            drained: row.int(14)? != 0,
            preferred: row.int(15)? != 0,
            present_since: row.timestamp(16)?,
            wait_interval: Duration::from_micros(row.count(17)?),
            partitions: PartitionSet::from_bits(row.opt_int(18)?.unwrap_or(0) as u64),
        })
    }
}

/// Returns the time from `earlier` to `later`, or zero if the clock has gone back.
pub(super) fn elapsed(earlier: Timestamp, later: Timestamp) -> Duration {
    let micros = later.as_micros().saturating_sub(earlier.as_micros());
    Duration::from_micros(micros.try_into().unwrap_or(0))
}

/// An entry in the lease history, which records one acquisition of the lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseTerm {
    /// The lease generation (fencing token) that the holder received when it acquired the lease.
    pub generation: u64,
    /// The instance that acquired the lease.
    pub holder: Holder,
    /// The time at which the lease was acquired, by the database's clock.
    pub acquired_at: Timestamp,
}

pub(super) fn corrupt(resource: &str, reason: impl std::fmt::Display) -> Error {
    Error::Lease { resource: resource.to_owned(), reason: reason.to_string() }
}

/// Returns the lease on `resource` with the highest generation, or `None` if no instance has ever
/// acquired one. Among shared leases, an older one may be active although this one is not.
pub async fn current(store: &Store, resource: &str) -> Result<Option<Lease>, Error> {
    let leases = all(store, resource).await?.into_iter();
    let acquired = leases.filter(|lease| lease.generation > 0);
    Ok(acquired.max_by_key(|lease| lease.generation))
}

/// Returns the leases of all instances on `resource`, active or not, sorted by instance name.
pub async fn all(store: &Store, resource: &str) -> Result<Vec<Lease>, Error> {
    read(&mut store.database().control().await?, Some(resource)).await
}

/// Returns the unreleased leases on the resource of `fence`, other than its own. They may have expired.
pub async fn others(store: &Store, fence: &Fence) -> Result<Vec<Lease>, Error> {
    let mut leases = all(store, fence.resource()).await?;
    leases.retain(|it| !it.released && it.generation != fence.generation());
    Ok(leases)
}

/// Like [`all`], on `connection`. Without a resource, it returns the leases on all resources.
pub(super) async fn read(
    connection: &mut Connection,
    resource: Option<&str>,
) -> Result<Vec<Lease>, Error> {
    let sql = "SELECT generation, machine, base_directory, process_id, process_started, host,
                   acquired_at, renewed_at, renewals, released, {now}, resource, shared, profile,
                   drained, preferred, present_since, wait_interval,
                   (SELECT CAST(SUM(CAST(1 AS BIGINT) << CAST(p.id AS INTEGER)) AS BIGINT)
                    FROM partitions p WHERE p.term = l.term AND l.released = 0)
               FROM leases l WHERE resource = COALESCE($1, resource)
               ORDER BY machine || ':' || base_directory";
    let parameters = values![resource.map(str::to_owned)];
    let mut leases = Vec::new();
    for row in connection.fetch(READING, sql, parameters).await? {
        let resource = row.text(11)?;
        leases.push(Lease::decode(&row).map_err(|error| corrupt(&resource, error.cause()))?);
    }
    Ok(leases)
}

/// Returns the holder of each active lease on any resource, with the age of its last heartbeat. It
/// runs before pending migrations, so it may read only columns of the first schema version.
pub(crate) async fn active_holders(
    connection: &mut Connection,
) -> Result<Vec<(Holder, Duration)>, Error> {
    let sql = "SELECT renewed_at, machine, base_directory, process_id, process_started, host, {now}
               FROM leases WHERE released = 0";
    let decode = |row: &Row| Ok((holder(row)?, elapsed(row.timestamp(0)?, row.timestamp(6)?)));
    let rows = connection.fetch(READING, sql, values![]).await?;
    rows.iter().map(decode).collect()
}

/// Decodes the lease holder (machine, base directory and process) from columns 1 to 5 of `row`.
fn holder(row: &Row) -> Result<Holder, Error> {
    Ok(Holder {
        machine: row.text(1)?,
        base_directory: row.text(2)?,
        process: ProcessIdentity {
            id: row.int(3)?.try_into().unwrap_or(0),
            started: row.int(4)?.try_into().unwrap_or(0),
            host: row.text(5)?,
        },
    })
}

/// Returns up to `limit` of the latest acquisitions of the lease on `resource`, newest first.
pub async fn history(store: &Store, resource: &str, limit: u32) -> Result<Vec<LeaseTerm>, Error> {
    let operation = "reading the lease history";
    let sql =
        "SELECT generation, machine, base_directory, process_id, process_started, host, acquired_at
               FROM lease_history WHERE resource = $1 ORDER BY generation DESC LIMIT $2";
    let mut control = store.database().control().await?;
    let term = |row: &Row| {
        Ok(LeaseTerm {
            generation: row.count(0)?,
            holder: holder(row)?,
            acquired_at: row.timestamp(6)?,
        })
    };
    let rows = control.fetch(operation, sql, values![resource, limit]);
    rows.await?.iter().map(term).collect()
}
