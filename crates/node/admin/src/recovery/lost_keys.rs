//! Finds the vault states whose fresh keys the node can no longer sign with (decision 0069).
//!
//! That happens if a member loses its key store after a key succession, and starts again from an older one.
//! The states return if it finds that key store again.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::vault::{Criteria, PageRequest, VaultQuery};
use quorate_ledger::{StateRef, TxId};
use quorate_node::restore::{self, RecoveryError};
use quorate_node::{Findings, OfflineNode};
use quorate_storage::{Operation, UnitOfWork};

use super::consent::objection;
use super::ledger::Ledger;
use super::member::MAX_HELD;
use super::{OnProgress, StateTotals};

const STATES_PER_PAGE: u32 = 500;

/// The number of marked states that are loaded at once. Each may have several megabytes.
const MARKED_PER_PAGE: u32 = 32;

const IDS_PER_PAGE: u32 = 1_000;

/// Returns the states of keys that the node has found again to the vault. The result has the transactions
/// that are held instead, each with the reason.
pub(super) async fn restore_states(
    ledger: &Ledger<'_>,
    findings: &Findings,
    accepted: &BTreeSet<TxId>,
    on_progress: OnProgress<'_>,
) -> Result<BTreeMap<TxId, String>, RecoveryError> {
    let node = ledger.node;
    clear_marks(ledger).await?;
    // A found key store lacks the key that had replaced it, so other members need no scan.
    if !has_lost_key(node) {
        return Ok(BTreeMap::new());
    }
    // With only its first key and the current one, the node has found no key store.
    let may_have_found_keys = node.prepared.keys.replaced().len() > 1;
    if may_have_found_keys && findings.acknowledged_key != Some(current_key(node)) {
        ledger.note_needed_archives(node.prepared.store.unimported_archives().await?);
    }
    add_missing_outputs(ledger, findings, accepted, on_progress).await
}

/// Returns the hash of the node's signing key. Using a found key store needs a key succession, which
/// changes it.
pub(super) fn current_key(node: &OfflineNode) -> SecureHash {
    node.prepared.keys.legal_identity().key().public().hash()
}

async fn clear_marks(ledger: &Ledger<'_>) -> Result<(), RecoveryError> {
    let node = ledger.node;
    let store = &node.prepared.store;
    let relevance = restore::relevance(node);
    let mut remaining = StateTotals::default();
    let mut after = None;
    loop {
        let page = store.states_with_lost_keys(after, MARKED_PER_PAGE).await?;
        let Some(last) = page.last() else {
            ledger.report_marked(remaining).await;
            return Ok(());
        };
        after = Some(*last);
        let mut states = Vec::new();
        for (reference, state) in store.states(&page).await? {
            match relevance.is_relevant(&state.participants) {
                true => states.push(reference),
                false => remaining.add_as_own(node, &state)?,
            }
        }
        if !states.is_empty() {
            let clearing = Operation::MarkKeyLost { states, is_lost: false };
            ledger.writer.commit(UnitOfWork::of(clearing)).await?;
        }
    }
}

/// Adds the node's outputs of the transactions that it has recorded while it lacked their keys. Returns
/// those that lack consent.
async fn add_missing_outputs(
    ledger: &Ledger<'_>,
    findings: &Findings,
    accepted: &BTreeSet<TxId>,
    on_progress: OnProgress<'_>,
) -> Result<BTreeMap<TxId, String>, RecoveryError> {
    let store = &ledger.node.prepared.store;
    let mut held = BTreeMap::new();
    let mut after = None;
    let mut done = 0;
    loop {
        on_progress("Checking transactions for found keys", done, 0);
        let page = store.transactions_to_deposit(after, IDS_PER_PAGE).await?;
        let Some(last) = page.last() else { return Ok(held) };
        after = Some(last.id);
        done += page.len() as u64;
        for listed in page.into_iter().filter(|it| !it.is_in_flight) {
            let objection =
                add_missing_outputs_of(ledger, listed.id, listed.states, accepted).await?;
            if let Some(objection) = objection
                && held.len() < MAX_HELD
                && !findings.declined.contains(&listed.id)
            {
                held.insert(listed.id, format!("{objection}, for a key that was found again"));
            }
        }
    }
}

/// Returns the objection if the outputs lack consent. The stored `states` prove none, because no
/// application has checked outputs that the node did not recognise.
async fn add_missing_outputs_of(
    ledger: &Ledger<'_>,
    id: TxId,
    states: StatesToRecord,
    accepted: &BTreeSet<TxId>,
) -> Result<Option<String>, RecoveryError> {
    let store = &ledger.node.prepared.store;
    let Some(stored) = store.transactions(&[id]).await?.remove(&id) else { return Ok(None) };
    let is_own = |key| ledger.node.prepared.fresh_keys.owner_of(key).is_some();
    // An observer's vault has such a state, but not under its owner.
    let filed = store.fresh_or_consumed_indexes(&id).await?;
    let outputs = (0..).zip(stored.transaction.wire().outputs());
    let missing = outputs.filter(|(index, state)| {
        filed.binary_search(index).is_err() && state.participants.iter().any(is_own)
    });
    let missing = Vec::from_iter(missing.map(|(index, _)| StateRef::new(id, index)));
    // The vault lacks the outputs of an archived transaction for another reason.
    if missing.is_empty() || !store.tombstones(&[id]).await?.is_empty() {
        return Ok(None);
    }
    let mut unit = UnitOfWork::of(Operation::ReviewOutputs(missing));
    if let Some(objection) = objection(ledger.node, accepted, &stored.transaction) {
        // Without a recording, the transaction counts only as a backchain, so its next deposit is no consent.
        // Its other outputs stay in the vault.
        if states != StatesToRecord::None {
            ledger.writer.commit(unit).await?;
        }
        return Ok(Some(objection));
    }
    let states = states.max(StatesToRecord::OnlyRelevant);
    unit.recordings.push(Recording::of_stored(stored.transaction, states, Finality::Final));
    ledger.writer.commit(unit).await?;
    Ok(None)
}

/// Marks the states of lost keys as unusable, because every payment that selected one would fail.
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
