//! Stores key successions in the node's database, so that one which an instance has fetched from a peer
//! reaches the other instances without the network map service.

use quorate_ledger::network::{KeySuccessions, SignedKeySuccession};
use quorate_node_network::map::MapHandle;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, UnitOfWork, Writer};

use crate::error::NodeError;

/// The prefix of the settings. The number follows, so an instance that knows fewer deletes none.
const SETTING_PREFIX: &str = "keySuccession/";

pub(crate) async fn load(store: &Store) -> Result<Vec<SignedKeySuccession>, NodeError> {
    let texts = store.settings(SETTING_PREFIX).await?;
    let mut stored: Vec<SignedKeySuccession> =
        texts.iter().filter_map(|text| serde_json::from_str(text).ok()).collect();
    stored.sort_by_key(|it| it.content().number);
    Ok(stored)
}

/// Passes the `stored` key successions to the network map.
pub(crate) async fn apply(stored: &[SignedKeySuccession], map: &MapHandle) {
    if !stored.is_empty()
        && let Err(error) = map.add_key_successions(stored.to_vec()).await
    {
        let error = error_chain(&error);
        tracing::warn!(error, "cannot adopt the key successions in the database");
    }
}

/// Stores those of `known` that follow the first `stored`.
pub(crate) async fn save(
    known: &KeySuccessions,
    stored: usize,
    writer: &Writer,
) -> Result<(), NodeError> {
    let mut unit = UnitOfWork::new();
    for succession in known.as_slice().iter().skip(stored) {
        let name = format!("{SETTING_PREFIX}{}", succession.content().number);
        unit.settings.push((name, serde_json::to_string(succession).ok()));
    }
    if !unit.settings.is_empty() {
        writer.commit(unit).await?;
    }
    Ok(())
}
