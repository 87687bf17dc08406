//! The fencing token, and the operations on an active lease: renewal, profile changes and release.

use std::sync::Arc;

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;
use tracing::info;

use super::events::{self, LossReason};
use super::eviction::evicting;
use super::locking::{TAKEOVER_TIMEOUT, begin, update};
use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::position::Position;
use crate::sql::{Connection, Value, int, values};

/// A fencing token: the right to write to the database during one term of a lease. After the lease
/// is released or revoked, writes that use the token are rejected.
///
/// Each fence is used by one [`Writer`](crate::Writer).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fence {
    pub(crate) resource: Arc<str>,
    pub(crate) generation: u64,
    pub(crate) instance: Arc<str>,
    pub(crate) database: [u8; 16],
    /// The random id of this acquisition. After a rollback, another may have the same generation.
    pub(crate) term: [u8; 16],
    /// The write turn that the acquisition took, which is the term's first `last_batch`.
    pub(crate) turn: u64,
    pub(super) started: Timestamp,
    pub(super) shared: bool,
}

impl Fence {
    /// Returns the name of the leased resource.
    pub fn resource(&self) -> &str {
        &self.resource
    }

    /// Returns the token's lease generation, a number that increases with every acquisition.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the name of the instance that holds the lease, in the form `machine:base_directory`.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// Returns whether other instances may hold leases on the resource at the same time.
    pub fn is_shared(&self) -> bool {
        self.shared
    }

    /// Returns the position of the commit with the number `batch` under this token.
    pub(crate) fn position(&self, batch: u64) -> Position {
        Position {
            database: self.database,
            resource: self.resource.to_string(),
            generation: self.generation,
            term: self.term,
            started: self.started,
            batch,
        }
    }

    /// Returns the parameters `$1` to `$3` that select the token's lease row.
    fn key(&self) -> Result<Vec<Value>, Error> {
        Ok(values![self.resource(), int(self.generation)?, &self.term])
    }
}

/// Renews the lease with a heartbeat and returns the database's time.
///
/// # Errors
/// Returns [`Error::Fenced`] if the lease has been lost. After any other error, it is unknown
/// whether this instance still holds the lease.
pub async fn renew(store: &Store, fence: &Fence) -> Result<Timestamp, Error> {
    let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1, present_since =
                   CASE WHEN renewed_at + wait_interval > {now} THEN present_since ELSE {now} END
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
               RETURNING renewed_at";
    let mut control = store.database().control().await?;
    fail::fail_point!("lease::before_renewal");
    let renewed = update(store, &mut control, "renewing the lease", sql, fence.key()?).await?;
    fail::fail_point!("lease::after_renewal");
    match renewed {
        Some(row) => row.timestamp(0),
        None => Err(fenced_error(&mut control, fence).await),
    }
}

/// Replaces the [profile](super::Lease::profile) of an active lease.
///
/// # Errors
/// Returns [`Error::Fenced`] if the lease has been lost.
pub async fn set_profile(store: &Store, fence: &Fence, profile: &str) -> Result<(), Error> {
    let sql = "UPDATE leases SET profile = $4
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
               RETURNING generation";
    let mut control = store.database().control().await?;
    let parameters = [fence.key()?, values![profile]].concat();
    let operation = "writing the instance's profile";
    match update(store, &mut control, operation, sql, parameters).await? {
        Some(_) => Ok(()),
        None => Err(fenced_error(&mut control, fence).await),
    }
}

/// Releases the lease and frees its partitions, so that other instances do not have to wait for it
/// to expire. Nothing can be written under `fence` afterwards. Does nothing if the lease has
/// already been lost.
pub async fn step_down(store: &Store, fence: &Fence, reason: LossReason) -> Result<(), Error> {
    fail::fail_point!("lease::before_release");
    let is_released = match store.engine() {
        Engine::Postgres => {
            let mut control = store.database().control().await?;
            events::release_and_record(&mut control, fence, reason).await?
        }
        Engine::Sqlite => Box::pin(release_on_sqlite(store, fence, reason)).await?,
    };
    if is_released {
        fail::fail_point!("lease::after_release");
        let (resource, generation) = (fence.resource(), fence.generation);
        info!(resource, generation, "released the lease");
    }
    Ok(())
}

/// Like [`step_down`], for a command that has finished its work.
pub async fn release(store: &Store, fence: &Fence) -> Result<(), Error> {
    step_down(store, fence, LossReason::Maintenance).await
}

/// Returns whether the lease was active. The connection is not pooled, so a cancellation ends the
/// transaction.
async fn release_on_sqlite(
    store: &Store,
    fence: &Fence,
    reason: LossReason,
) -> Result<bool, Error> {
    let operation = "releasing the lease";
    let sql = "UPDATE leases SET released = 1, renewals = renewals + 1
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0";
    let mut connection = evicting(store, &[], begin(store, TAKEOVER_TIMEOUT)).await?;
    let is_released = connection.execute(operation, sql, fence.key()?).await? > 0;
    if is_released {
        let lease = (fence.resource(), int(fence.generation)?);
        events::record_loss(&mut connection, lease, PartitionSet::ALL, reason).await?;
    }
    connection.commit().await.context(operation)?;
    connection.close().await;
    Ok(is_released)
}

/// Builds the [`Error::Fenced`] for a lost lease, naming the current holder if it can be
/// determined.
pub(crate) async fn fenced_error(connection: &mut Connection, fence: &Fence) -> Error {
    let sql = "SELECT generation, machine, base_directory, released, shared FROM leases
               WHERE resource = $1 ORDER BY released, generation DESC LIMIT 1";
    let row = connection.fetch_one("reading the lease", sql, values![fence.resource()]);
    let current_holder = match row.await {
        Ok(Some(row)) => match (row.int(0), row.text(1), row.text(2), row.int(3), row.int(4)) {
            (.., Ok(0), Ok(1)) => "the other active instances".into(),
            (Ok(generation), Ok(machine), Ok(dir), Ok(0), _) => {
                format!("generation {generation} of {machine}:{dir}")
            }
            _ => "no holder (it was released)".into(),
        },
        Ok(None) => "no holder (its row was deleted)".into(),
        Err(_) => "an unknown holder".into(),
    };
    Error::Fenced {
        resource: fence.resource().to_owned(),
        generation: fence.generation,
        current_holder,
    }
}
