//! Keeps hot-hot instances that stop at the same time from leaving their flows to each other.
//!
//! An instance announces its stop before it looks for a successor, so of any two, at least one sees the
//! other's announcement. An announcement is a setting with the lease generation, and so ends with the term.

use std::time::Duration;

use quorate_storage::lease::{self, Lease};
use quorate_storage::{Store, UnitOfWork, Writer};
use tokio::time::timeout;

use crate::error::NodeError;

/// Keeps an outage of the database from preventing a stop.
const DATABASE_TIMEOUT: Duration = Duration::from_secs(1);

fn setting(instance: &str) -> String {
    format!("stopping {instance}")
}

/// Announces this instance's stop, and returns whether another one `is_ready` and has announced none.
/// Returns `false` if the database does not respond. Cancellation-safe.
pub(super) async fn has_successor(
    store: &Store,
    writer: &Writer,
    is_ready: fn(&Lease) -> bool,
) -> bool {
    let found = timeout(DATABASE_TIMEOUT, find_successor(store, writer, is_ready)).await;
    matches!(found, Ok(Ok(true)))
}

/// Removes this instance's announcement. Cancellation-safe.
pub(super) async fn withdraw(store: &Store, writer: &Writer) {
    // An announcement that remains only makes other instances wait for their flows.
    let _ = timeout(DATABASE_TIMEOUT, announce(store, writer, None)).await;
}

async fn find_successor(
    store: &Store,
    writer: &Writer,
    is_ready: fn(&Lease) -> bool,
) -> Result<bool, NodeError> {
    let fence = writer.fence();
    announce(store, writer, Some(fence.generation().to_string())).await?;
    for lease in lease::all(store, fence.resource()).await? {
        let instance = lease.holder.instance();
        if instance != fence.instance()
            && lease.is_valid_for_holder()
            && is_ready(&lease)
            && store.setting(&setting(&instance)).await? != Some(lease.generation.to_string())
        {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn announce(store: &Store, writer: &Writer, value: Option<String>) -> Result<(), NodeError> {
    let name = setting(writer.fence().instance());
    if store.setting(&name).await? != value {
        writer.commit(UnitOfWork::setting(name, value)).await?;
    }
    Ok(())
}
