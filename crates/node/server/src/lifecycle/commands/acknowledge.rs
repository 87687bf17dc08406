//! `quorate node acknowledge`. It takes no lease and no port, so the node may be running.

use super::departures::{self, Departures};
use super::findings::Findings;
use super::offline::open_for_command;
use super::restore::RecoveryError;
use crate::lifecycle::instance::NodeOptions;
use crate::lifecycle::prepared::PreparedNode;

/// Clears the warning about the last recovery on all instances, and returns its text. Later
/// recoveries no longer count the states that it has lost or the transactions that it has held.
///
/// # Errors
/// Returns a [`RecoveryError`] if the database is quarantined or fails.
pub async fn recovery(options: NodeOptions) -> Result<Option<String>, RecoveryError> {
    with_node(options, async |prepared| Findings::acknowledge(&prepared.store).await).await
}

/// Records that later recoveries need not ask the members that have left by now, and returns them.
///
/// # Errors
/// Returns a [`RecoveryError`] if a database is quarantined or fails.
pub async fn former_members(options: NodeOptions) -> Result<Departures, RecoveryError> {
    with_node(options, async |prepared| {
        let current = Departures::current(prepared);
        for store in departures::stores(prepared) {
            current.acknowledge(&store).await?;
        }
        Ok(current)
    })
    .await
}

async fn with_node<T>(
    mut options: NodeOptions,
    work: impl AsyncFnOnce(&PreparedNode) -> Result<T, quorate_storage::Error>,
) -> Result<T, RecoveryError> {
    options.configuration.database.run_migration = false;
    let node = open_for_command(options).await?;
    let result = Box::pin(work(&node.prepared)).await;
    node.prepared.store.close().await;
    Ok(result?)
}
