//! The rules that keep the thief of a replaced key out of the ledger (decision 0069).

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::Party;

use super::interface::Host;
use super::rejection::{InvalidTransaction, Rejection};
use crate::contract_policy::app_of;
use crate::network::KeySuccessions;
use crate::reference::TxId;
use crate::signed_transaction::SignedTransaction;
use crate::state::TransactionState;
use crate::transaction::WireTransaction;

/// Checks the number of key successions, and the keys with which the signatures are verified.
pub(super) fn check_signing_keys(
    transaction: &SignedTransaction,
    is_new: bool,
    successions: &KeySuccessions,
    host: &impl Host,
) -> Result<(), Rejection> {
    let wire = transaction.wire();
    let stated = wire.key_successions();
    let reject = |reason: InvalidTransaction| Err(Rejection::new(wire.id(), reason));
    if stated > successions.count() {
        return reject(InvalidTransaction::UnknownKeySuccession(stated));
    }
    // The notary itself decides by its marker, because it may have committed the transaction earlier.
    if stated < successions.count()
        && is_new
        && wire.needs_notary()
        && !transaction.missing_signers().is_empty()
        && !wire.notary().is_some_and(|notary| host.is_own_key(&notary.owning_key))
    {
        return reject(InvalidTransaction::CutOff(successions.count()));
    }
    if *wire.signing_keys() != successions.signing_keys(wire.party_signers(), stated) {
        return reject(InvalidTransaction::WrongSigningKeys);
    }
    Ok(())
}

/// Checks that each stale issuance among the `parents` is confirmed by the party that seems to have
/// made it. If that is this node, and the transaction is not final, the state must be in its vault.
pub(super) async fn check_stale_issuances<H: Host>(
    transaction: &SignedTransaction,
    parents: &BTreeMap<TxId, SignedTransaction>,
    is_new: bool,
    successions: &KeySuccessions,
    host: &H,
) -> Result<(), H::Error> {
    let wire = transaction.wire();
    let count = wire.key_successions();
    if count == 0 {
        return Ok(());
    }
    // The notary's signature alone decides nothing, because a non-validating one can sign before the parties.
    let is_undecided = is_new && !transaction.missing_signers().is_empty();
    let mut stale_signers: BTreeMap<TxId, BTreeSet<&Party>> = BTreeMap::new();
    for &reference in wire.inputs().iter().chain(wire.references()) {
        // The caller has resolved the transaction.
        let parent = parents[&reference.tx].wire();
        let state = &parent.outputs()[reference.index as usize];
        let find = || successions.stale_signers(parent, count).into_iter().collect();
        for &party in stale_signers.entry(reference.tx).or_insert_with(find).iter() {
            if !is_confirmed_by(wire, state, party) {
                let reason = InvalidTransaction::StaleIssuance(reference, Box::new(party.clone()));
                return Err(Rejection::new(wire.id(), reason).into());
            }
            if is_undecided
                && host.is_own_key(&party.owning_key)
                && !host.is_in_vault(reference).await?
            {
                let reason = InvalidTransaction::ForgedIssuance(reference);
                return Err(Rejection::new(wire.id(), reason).into());
            }
        }
    }
    Ok(())
}

/// Returns whether `party` or one of its accounts signs a command of the state's application, a notary change
/// or an upgrade, with a confirming key. Other keys may have signed a tear-off, which hides the inputs.
fn is_confirmed_by(wire: &WireTransaction, state: &TransactionState, party: &Party) -> bool {
    let is_replacement = wire.is_notary_change() || wire.is_contract_upgrade();
    let app = app_of(&state.contract.name);
    let commands = wire.commands().iter().filter(|it| is_replacement || app_of(&it.kind) == app);
    let mut signers = commands.flat_map(|command| &command.signers);
    signers.any(|key| *key.host() == party.owning_key && wire.confirming_keys().contains(key))
}
