//! Decides whether a recovered transaction may give this node states.
//!
//! A member's claim that the node had accepted a transaction proves nothing. Consent comes from the
//! node's deposit or its request to the notary, from its applications or from the operator. Nothing that
//! a replaced key has signed is consent, because a thief may have signed it (decision 0069).

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use quorate_flow::{App, Recovered, Settings};
use quorate_ledger::account::Account;
use quorate_ledger::contract_policy::PLATFORM_APP;
use quorate_ledger::fresh_key::KeyLink;
use quorate_ledger::{ContractState as _, SignedTransaction, TxId, WireTransaction};
use quorate_node::OfflineNode;

use super::totals::{describe_refusal, own_outputs};

const STALE_ISSUANCE: &str = "no notary has signed this issuance, and the key of a signer has since \
    been replaced, so a thief may have made it";

/// Returns whether a command requires the signature of this node or an account, and the transaction has it. A recovery
/// verifies only required signatures, so any other may be forged. A signature is not consent,
/// because the node may have signed only a tear-off.
pub(super) fn has_signed(node: &OfflineNode, transaction: &SignedTransaction) -> bool {
    let key = node.prepared.keys.owning_key();
    let mut signers = transaction.wire().commands().iter().flat_map(|command| &command.signers);
    signers.any(|signer| signer.host() == key && transaction.is_signed_by(signer))
        || has_signed_with_fresh_key(node, transaction)
}

/// Returns whether a transaction has a required signature of one of this node's fresh keys. That is
/// consent, because they sign no tear-offs.
fn has_signed_with_fresh_key(node: &OfflineNode, transaction: &SignedTransaction) -> bool {
    let is_own = |key| node.prepared.fresh_keys.owner_of(key).is_some();
    transaction.wire().party_signers().any(|key| is_own(key) && transaction.is_signed_by(key))
}

/// Returns whether this node has had a verified transaction notarised. The notary accepts only the
/// submitter's request, which the node signs only for a transaction that it holds in full.
pub(super) fn has_submitted(node: &OfflineNode, transaction: &SignedTransaction) -> bool {
    let key = node.prepared.keys.owning_key();
    transaction.wire().submitter() == Some(key)
        && is_under_current_key(node, transaction.wire())
        && has_signed(node, transaction)
        && transaction.missing_signers().is_empty()
}

/// Returns whether only the node's current key can have signed for it in a transaction.
fn is_under_current_key(node: &OfflineNode, wire: &WireTransaction) -> bool {
    let latest =
        node.prepared.network.borrow().key_successions().latest_of(node.prepared.keys.name());
    wire.key_successions() >= latest
}

/// Returns whether a verified transaction creates an account or a key link that the node itself would
/// create in the same way.
fn is_own_account_or_link(node: &OfflineNode, wire: &WireTransaction) -> bool {
    let prepared = &node.prepared;
    let [output] = wire.outputs() else { return false };
    if output.contract.name != Account::CONTRACT {
        return false;
    }
    if let Ok(KeyLink { key, owner }) = output.read() {
        return prepared.fresh_keys.owner_of(&key) == Some(owner);
    }
    let secret = prepared.first_secret().account_id_key();
    output
        .read::<Account>()
        .is_ok_and(|it| Account::derive(prepared.keys.owning_key(), &secret, it.name.clone()) == it)
}

/// Describes the states of a verified transaction and why they lack consent, if they do. `accepted`
/// holds the operator's consent.
pub(super) fn objection(
    node: &OfflineNode,
    accepted: &BTreeSet<TxId>,
    transaction: &SignedTransaction,
) -> Option<String> {
    let wire = transaction.wire();
    if accepted.contains(&transaction.id()) {
        return None;
    }
    let is_stale = node.prepared.network.borrow().key_successions().is_stale(wire);
    if is_stale && !is_own_account_or_link(node, wire) {
        return Some(describe_refusal(node, wire, STALE_ISSUANCE));
    }
    if has_submitted(node, transaction)
        || (is_under_current_key(node, wire) && has_signed_with_fresh_key(node, transaction))
    {
        return None;
    }
    if let Some(reason) = notary_objection(node, wire) {
        return Some(describe_refusal(node, wire, &reason));
    }
    let contracts =
        BTreeSet::from_iter(own_outputs(node, wire).into_iter().map(|it| &it.contract.name));
    let reason = contracts.into_iter().find_map(|contract| {
        match node.prepared.applications().provider_of(contract) {
            Some(app) => app_objection(node, app.as_ref(), wire),
            None => Some(format!("no installed application provides the contract {contract}")),
        }
    })?;
    Some(describe_refusal(node, wire, &reason))
}

fn notary_objection(node: &OfflineNode, transaction: &WireTransaction) -> Option<String> {
    let accepted = match Settings::read(&node.prepared.configuration.app_settings) {
        Ok(settings) => settings.accepted_notaries?,
        Err(error) => return Some(error.to_string()),
    };
    let mut notaries = own_outputs(node, transaction).into_iter().map(|it| &it.notary.name);
    let unlisted = notaries.find(|name| !accepted.contains(*name))?;
    Some(format!("apps.{PLATFORM_APP}.acceptedNotaries does not list the notary '{unlisted}'"))
}

fn app_objection(
    node: &OfflineNode,
    app: &dyn App,
    transaction: &WireTransaction,
) -> Option<String> {
    let name = app.name();
    let me = &node.prepared.keys.party();
    let empty = serde_json::json!({});
    let settings = node.prepared.configuration.app_settings.get(name).unwrap_or(&empty);
    let participants = transaction.outputs().iter().flat_map(|output| &output.participants);
    let own = participants.filter(|key| node.prepared.fresh_keys.owner_of(key).is_some());
    let fresh_keys = &Vec::from_iter(own.cloned());
    let check = || app.check_recovered(Recovered { transaction, me, fresh_keys, settings });
    let consent = match catch_unwind(AssertUnwindSafe(check)) {
        Ok(Ok(consent)) => consent,
        Ok(Err(error)) => return Some(format!("application '{name}' does not accept it: {error}")),
        Err(_) => return Some(format!("the check of application '{name}' panicked")),
    };
    let network = node.prepared.network.borrow();
    let mut named = consent.known_parties.iter().chain(&consent.issuers);
    if let Some(unknown) = named.find(|it| network.party(&it.name) != Some(*it)) {
        let name = &unknown.name;
        return Some(format!("the network map does not list {name} with the key that it names"));
    }
    let configuration = &node.prepared.configuration;
    let accepted = Settings::read(&configuration.app_settings).and_then(|settings| {
        let check = |issuer| settings.check_issuer(me, configuration.dev_mode, name, issuer);
        consent.issuers.iter().try_for_each(check)
    });
    accepted.err().map(|error| error.to_string())
}
