//! The items of the standard flows that WebAssembly applications compile too.

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::{PublicKey, X500Name};
use quorate_ledger::vault::PageCursor;
use quorate_ledger::{SignedTransaction, StateRef};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A flow that moves states to another notary. Every participant's node is asked to sign, and
/// agrees if the initiator is also a participant and its operator accepts the new notary.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ChangeNotary {
    /// The states to move. They must all have the same current notary.
    pub states: Vec<StateRef>,
    /// The legal name of the new notary. The states of a retired notary can move only to its
    /// successor.
    pub notary: X500Name,
}

/// A flow that moves this node's states to the installed version of their contract. The node of
/// every other signer agrees if it has installed that version too.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct UpgradeContract {
    /// The name of the contract, such as `cash.Cash`.
    pub contract: String,
    /// Restricts the upgrade to these states. By default, it covers all unconsumed states of which
    /// this node or one of its accounts is a participant, and that have another code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub states: Option<Vec<StateRef>>,
    /// The maximum number of states in one transaction, from 1 (the default) to 100. States that
    /// are upgraded together share their backchains from then on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub states_per_transaction: Option<u32>,
    /// The `next` value of an earlier result, to continue after the states that it covered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<PageCursor>,
}

impl UpgradeContract {
    /// Creates the flow for all states of `contract`.
    pub fn all(contract: impl Into<String>) -> Self {
        Self { contract: contract.into(), states: None, states_per_transaction: None, after: None }
    }
}

/// The result of [`UpgradeContract`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeResult {
    /// The new states.
    pub upgraded: Vec<StateRef>,
    /// The states that were not upgraded, grouped by the reason.
    pub failed: BTreeMap<String, Vec<StateRef>>,
    /// Set if the flow stopped at its limit. Start it again with this value as `after`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<PageCursor>,
}

/// A flow that lets another member find the [owner](crate::Context::owner_of) of a fresh key. The key is
/// this node's, or has been made known to it. This cannot be undone.
///
/// Run it for each party to a state that several parties share. They could otherwise not reach each other
/// to change its notary or upgrade its contract.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ShareKey {
    /// The fresh key.
    pub key: PublicKey,
    /// The legal name of the member.
    pub with: X500Name,
}

/// A received and verified transaction whose backchain is recorded.
#[derive(Debug, Clone)]
pub struct ReceivedTransaction {
    /// The transaction that the peer sent.
    pub transaction: SignedTransaction,
}

/// Returns the identity keys of all parties to a transaction: its notary, and the hosts of its output
/// participants and signers. Fresh keys are left out.
pub fn parties_of(transaction: &SignedTransaction) -> BTreeSet<PublicKey> {
    let wire = transaction.wire();
    let participants = wire.outputs().iter().flat_map(|state| &state.participants);
    let notary = wire.notary().map(|notary| &notary.owning_key);
    let signers = transaction.required_signers();
    let keys = participants.chain(notary).chain(&signers).filter(|key| !key.is_fresh());
    keys.map(|key| key.host().clone()).collect()
}
