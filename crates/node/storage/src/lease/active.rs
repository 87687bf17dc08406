//! The operations on an active lease: renewal, profile changes and release.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::lock;
use tokio::time::Instant;
use tracing::{info, warn};

use super::events::{self, LossReason};
use super::eviction::evicting;
use super::expiry::micros;
use super::fence::{Fence, fenced_error};
use super::locking::{TAKEOVER_TIMEOUT, begin, update};
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::sql::{Step, Value, int, values};
use crate::{Store, commit_log};

/// Renews the lease with a heartbeat and returns the database's time.
///
/// # Errors
/// Returns [`Error::Fenced`] if the lease has been lost. After any other error, it is unknown
/// whether this instance still holds the lease.
pub async fn renew(store: &Store, fence: &Fence) -> Result<Timestamp, Error> {
    renew_for(store, fence, None).await
}

/// Like [`renew`]. A `wait_interval` replaces the time after which a shared lease lapses.
pub async fn renew_for(
    store: &Store,
    fence: &Fence,
    wait_interval: Option<Duration>,
) -> Result<Timestamp, Error> {
    let parameters = [fence.key()?, vec![Value::Int(wait_interval.map(micros))]].concat();
    let sql = "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1, present_since =
                   CASE WHEN renewed_at + wait_interval > {now} THEN present_since ELSE {now} END,
                   wait_interval = COALESCE($4, wait_interval)
               WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
               RETURNING renewed_at";
    let mut control = store.database().control().await?;
    fail::fail_point!("lease::before_renewal");
    let renewed = update(store, &mut control, "renewing the lease", sql, parameters).await?;
    fail::fail_point!("lease::after_renewal");
    match renewed {
        Some(row) => row.timestamp(0),
        None => Err(fenced_error(&mut control, fence).await),
    }
}

/// Returns the last step of a commit, which renews the lease and then returns a row.
///
/// It skips a locked row, because a revocation keeps that lock while it waits for this commit.
pub(crate) fn renewal_step(engine: Engine, fence: &Fence) -> Result<Step, Error> {
    let sql = match engine {
        Engine::Postgres => {
            "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
             WHERE ctid = (SELECT ctid FROM leases
                 WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
                 FOR NO KEY UPDATE SKIP LOCKED)
             RETURNING renewed_at"
        }
        Engine::Sqlite => {
            "UPDATE leases SET renewed_at = {now}, renewals = renewals + 1
             WHERE resource = $1 AND generation = $2 AND term = $3 AND released = 0
             RETURNING renewed_at"
        }
    };
    Ok(Step::new("renewing the lease", sql, fence.key()?))
}

/// Returns the factor by which this instance should lengthen its lease. It is 1 without overload.
pub fn overload_factor(store: &Store) -> u32 {
    lock(store.database().overload()).factor()
}

/// Adjusts [`overload_factor`] after a renewal that took `elapsed` of the `allowed` time.
pub fn record_renewal(store: &Store, elapsed: Duration, allowed: Duration) {
    let mut overload = lock(store.database().overload());
    let before = overload.factor();
    overload.record(elapsed, allowed, Instant::now());
    let factor = overload.factor();
    if factor > before {
        warn!(factor, ?elapsed, "this host or the database is overloaded; lengthening the lease");
    } else if factor < before {
        info!(factor, "renewals are faster again; shortening the lease");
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
        let resource = fence.resource();
        let generation = fence.generation();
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
        let lease = (fence.resource(), int(fence.generation())?);
        events::record_loss(&mut connection, lease, PartitionSet::ALL, reason).await?;
        commit_log::close_ended(&mut connection).await?;
    }
    connection.commit().await.context(operation)?;
    connection.close().await;
    Ok(is_released)
}
