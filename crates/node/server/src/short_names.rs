//! Finds the parties that a user may mean by an organisation name.

use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_node_network::map::NetworkSnapshot;
use quorate_storage::Store;
use tokio::sync::watch;

/// Returns the legal names among which a short name must be unique. Former members count, so that
/// the name of one that has left does not select another member of the same organisation.
pub(crate) async fn known_names(
    store: &Store,
    network: &watch::Receiver<Arc<NetworkSnapshot>>,
) -> Result<Vec<X500Name>, quorate_storage::Error> {
    // After a member's node info file is deleted, only its outbound queue records its name.
    let peers = store.outbox_peers().await?.into_iter().map(|queue| queue.peer);
    Ok(network.borrow().known_names().cloned().chain(peers).collect())
}
