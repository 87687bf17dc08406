//! The flags that an operator sets on an instance's lease. They outlive the instance's process,
//! until the operator removes the instance.

use super::locking::{begin_control, update};
use super::rows::Lease;
use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::sql::values;

/// Sets or clears the [drained](super::Lease::drained) flag of `instance`, which has the form
/// `machine:base_directory`. Returns `false` if the instance has no lease on `resource`.
pub async fn set_drained(
    store: &Store,
    resource: &str,
    instance: &str,
    drained: bool,
) -> Result<bool, Error> {
    let sql = "UPDATE leases SET drained = $3
               WHERE resource = $1 AND machine || ':' || base_directory = $2 RETURNING drained";
    let mut control = store.database().control().await?;
    let parameters = values![resource, instance, drained];
    let updated = update(store, &mut control, "draining an instance", sql, parameters);
    Ok(updated.await?.is_some())
}

/// Makes `instance` the only [preferred](super::Lease::preferred) instance. Returns `false` and
/// changes nothing if the instance has no lease on `resource`.
pub async fn set_preferred(store: &Store, resource: &str, instance: &str) -> Result<bool, Error> {
    let operation = "setting the preferred instance";
    let sql = "UPDATE leases
               SET preferred = CASE WHEN machine || ':' || base_directory = $2 THEN 1 ELSE 0 END
               WHERE resource = $1 AND (preferred = 1 OR machine || ':' || base_directory = $2)
               RETURNING preferred";
    // The control row orders concurrent calls, which could otherwise leave two instances preferred.
    let mut connection = begin_control(store, &[]).await?;
    let parameters = values![resource, instance];
    let rows = connection.fetch(operation, sql, parameters).await?;
    let is_known = rows.iter().any(|row| matches!(row.int(0), Ok(1)));
    if is_known {
        connection.commit().await.context(operation)?;
    }
    connection.close().await;
    Ok(is_known)
}

/// Clears the preference for `instance`, and keeps a preference for another one.
pub async fn clear_preferred(store: &Store, resource: &str, instance: &str) -> Result<(), Error> {
    let sql = "UPDATE leases SET preferred = 0
               WHERE resource = $1 AND machine || ':' || base_directory = $2";
    let mut control = store.database().control().await?;
    let operation = "clearing the preference";
    let parameters = values![resource, instance];
    let updated = update(store, &mut control, operation, sql, parameters);
    updated.await.map(drop)
}

/// Deletes a released lease with its flags, and keeps its history. Returns `false` if the instance has
/// sent a heartbeat or become active since `lease` was read. An instance that starts again gets a new row.
///
/// It also returns `false` if no other instance is active or has been active later. A standby that waits
/// for a promotion would otherwise find a lease that nobody has held, and take it.
pub async fn remove(store: &Store, lease: &Lease) -> Result<bool, Error> {
    let sql = "DELETE FROM leases WHERE resource = $1 AND machine || ':' || base_directory = $2
                   AND released = 1 AND renewed_at = $3
                   AND (generation = 0 OR EXISTS (SELECT 1 FROM leases other WHERE other.resource = $1
                       AND (other.released = 0 OR other.generation > leases.generation)))
               RETURNING released";
    let mut control = store.database().control().await?;
    let instance = lease.holder.instance();
    let parameters = values![lease.resource.as_str(), instance, lease.renewed_at.as_micros()];
    Ok(update(store, &mut control, "removing an instance", sql, parameters).await?.is_some())
}
