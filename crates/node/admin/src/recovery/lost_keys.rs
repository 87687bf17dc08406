//! Finds the vault states whose fresh keys the node can no longer sign with (decision 0069).
//!
//! That happens if a member loses its key store after a key succession, and starts again from an older one.

use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_node::OfflineNode;
use quorate_node::restore::{self, RecoveryError};

use super::OnProgress;
use super::ledger::Ledger;

const STATES_PER_PAGE: u32 = 500;

/// Marks these states as consumed, because every payment that selected one would fail.
pub(super) async fn remove_states(
    ledger: &Ledger<'_>,
    on_progress: OnProgress<'_>,
) -> Result<(), RecoveryError> {
    let node = ledger.node;
    if !has_lost_key(node) {
        return Ok(());
    }
    let relevance = restore::relevance(node);
    // The vault has filed the states under their owner, while the node still recognised their keys.
    let hosted = Criteria::Hosts(vec![node.prepared.keys.owning_key().clone()]);
    let mut query = VaultQuery::new(Criteria::unconsumed().and(hosted));
    query.page = PageRequest::first(STATES_PER_PAGE);
    let mut done = 0;
    loop {
        on_progress("Checking the vault for lost keys", done, 0);
        let page = node.prepared.store.vault_query(&query).await?;
        done += page.states.len() as u64;
        let states = page.states.into_iter().map(|it| it.state);
        let lost =
            Vec::from_iter(states.filter(|it| !relevance.is_relevant(&it.state.participants)));
        if !lost.is_empty() {
            ledger.commit_lost(lost).await?;
        }
        query.page.after = page.next;
        if query.page.after.is_none() {
            return Ok(());
        }
    }
}

/// Returns whether a key succession has given the node a key that its key store lacks.
fn has_lost_key(node: &OfflineNode) -> bool {
    let keys = &node.prepared.keys;
    let earlier = keys.replaced().iter().map(|it| it.path.public_key());
    let stored = Vec::from_iter(earlier.chain([keys.legal_identity().key().public()]));
    let network = node.prepared.network.borrow();
    let mut granted = network.key_successions().as_slice().iter().map(|it| it.content());
    granted.any(|it| it.party.name == *keys.name() && !stored.contains(&&it.signing_key))
}
