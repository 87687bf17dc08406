//! Keeps a node that has states from becoming a notary's node, which makes no deposits (decision 0052).

use quorate_ledger::Timestamp;
use quorate_node_config::NodeConfiguration;
use quorate_storage::{Store, UnitOfWork, Writer};

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;

/// The setting that exists if the node took states when it was last active.
const SETTING: &str = "takesStates";

/// Returns whether the node lets new states into its vault.
pub(crate) fn takes_states(configuration: &NodeConfiguration) -> bool {
    configuration.notary.is_none() || configuration.dev_mode
}

/// Records [`takes_states`] before any flow runs. Only a change is checked, so that no peer can
/// prevent a notary's restart by leaving a transaction in flight.
pub(crate) async fn record(prepared: &PreparedNode, writer: &Writer) -> Result<(), NodeError> {
    let store = &prepared.store;
    let is_taking = takes_states(&prepared.configuration);
    if store.setting(SETTING).await?.is_some() == is_taking {
        return Ok(());
    }
    if !is_taking && needs_deposits(store).await? && !is_irreplaceable(store).await? {
        return Err(NodeError::NotaryHasStates);
    }
    writer.commit(UnitOfWork::setting(SETTING, is_taking.then(|| "true".to_owned()))).await?;
    Ok(())
}

async fn needs_deposits(store: &Store) -> Result<bool, NodeError> {
    Ok(!store.unconsumed_references(None, 1).await?.is_empty()
        || !store.transactions_in_flight(Timestamp::MAX, None, 1).await?.is_empty())
}

/// Returns whether this is a single-node notary that has signed. Its members' money needs it to run.
async fn is_irreplaceable(store: &Store) -> Result<bool, NodeError> {
    Ok(store.notary_replica().await?.has_database_spends)
}
