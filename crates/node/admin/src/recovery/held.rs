//! Reviews the transactions that an earlier recovery has stored without their states.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_ledger::TxId;
use quorate_node::restore::RecoveryError;
use quorate_storage::UnitOfWork;

use super::consent::objection;
use super::ledger::Ledger;

/// Decides again on the stored transactions that an earlier recovery has `held` or that the operator
/// has `accepted`, because their member may no longer return them. Returns those that stay held.
pub(super) async fn review_stored(
    ledger: &Ledger<'_>,
    held: &[TxId],
    accepted: &BTreeSet<TxId>,
) -> Result<BTreeMap<TxId, String>, RecoveryError> {
    let ids = Vec::from_iter(held.iter().chain(accepted).copied());
    let own_name = &ledger.node.prepared.configuration.my_legal_name;
    let mut holdings = ledger.holdings(own_name, &ids).await?;
    holdings.retain(|_, it| it.is_final && it.states == StatesToRecord::None);
    let mut still_held = BTreeMap::new();
    for id in holdings.into_keys() {
        let Some(stored) = ledger.transactions(&[id]).await?.remove(&id) else {
            continue;
        };
        if let Some(objection) = objection(ledger.node, accepted, &stored.transaction) {
            still_held.insert(id, objection);
            continue;
        }
        let mut unit = UnitOfWork::new();
        unit.recordings.push(Recording::of_stored(
            stored.transaction,
            StatesToRecord::OnlyRelevant,
            Finality::Final,
        ));
        ledger.writer.commit(unit).await?;
    }
    Ok(still_held)
}
