//! `quorate node clear-network-cache`.

use quorate_node_network::map_service::clearing_unit;

use super::offline::OfflineNode;
use super::restore::{RecoveryError, with_lease};
use crate::lifecycle::instance::NodeOptions;

/// Deletes the network map and all node infos from a stopped node's database, and returns the number
/// of node infos. CRLs and the network parameters in effect are kept.
///
/// # Errors
/// Returns a [`RecoveryError`] if the node is running, or if the database fails.
pub async fn clear_network_cache(options: NodeOptions) -> Result<usize, RecoveryError> {
    let node = Box::pin(OfflineNode::open(options)).await?;
    node.close().await;
    let store = &node.prepared.store;
    let cleared = with_lease(&node, None, async |writer| {
        let (unit, count) = clearing_unit(store).await?;
        writer.commit(unit).await?;
        Ok(count)
    });
    let result = Box::pin(cleared).await;
    store.close().await;
    result
}
