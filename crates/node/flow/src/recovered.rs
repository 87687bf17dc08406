//! How an application consents to the states that a ledger recovery brings back. See
//! [`App::check_recovered`](crate::App::check_recovered).

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::WireTransaction;

/// A valid transaction that gives this node a state, and that the node has not signed. Another
/// member claims that the node had accepted it before its database lost commits.
#[derive(Debug, Clone, Copy)]
pub struct Recovered<'a> {
    /// The transaction. It may not be notarised yet.
    pub transaction: &'a WireTransaction,
    /// The party on whose behalf this node acts.
    pub me: &'a Party,
    /// The node's own fresh keys among the participants of the outputs.
    pub fresh_keys: &'a [PublicKey],
    /// The section `apps.<name>` of the node's configuration, or an empty object.
    pub settings: &'a serde_json::Value,
}

impl Recovered<'_> {
    /// Returns whether a participant of an output is this node, one of its accounts or a fresh key of either.
    pub fn is_own(&self, key: &PublicKey) -> bool {
        *key.host() == self.me.owning_key || self.fresh_keys.contains(key)
    }
}

/// An application's acceptance of a [`Recovered`] transaction. The default has no conditions.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Consent {
    /// The consent applies only if the network map lists each of these parties with this key.
    /// Contracts check only keys, so a state can pair a bank's name with an attacker's key.
    pub known_parties: Vec<Party>,
    /// The consent applies only if the node [accepts](crate::Context::check_issuer) each of these
    /// issuers for the application.
    pub issuers: Vec<Party>,
}
