//! The accounts to which an RPC user, and each flow that it starts, is limited (decision 0069).

use std::mem;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::PublicKey;
use quorate_ledger::vault::Criteria;
use serde::{Deserialize, Serialize};

use crate::error::FlowError;

/// The keys of the accounts for which a limited RPC user acts. It never has the node's identity key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
pub struct AccountScope(Vec<PublicKey>);

impl FromIterator<PublicKey> for AccountScope {
    fn from_iter<I: IntoIterator<Item = PublicKey>>(keys: I) -> Self {
        Self(keys.into_iter().filter(|key| key.account().is_some()).collect())
    }
}

impl AccountScope {
    /// Returns the accounts' keys.
    pub fn keys(&self) -> &[PublicKey] {
        &self.0
    }

    /// Returns whether one of the accounts, or one of its fresh keys, is a participant of `state`.
    #[cfg(not(target_family = "wasm"))]
    pub fn includes(
        &self,
        state: &quorate_ledger::TransactionState,
        fresh_keys: &quorate_identity::FreshKeys,
    ) -> bool {
        let is_included = |key: &PublicKey| self.0.contains(key);
        let mut keys = state.participants.iter();
        keys.any(|key| {
            is_included(key) || fresh_keys.owner_of(key).is_some_and(|it| is_included(&it))
        })
    }

    /// Makes `criteria` match only the states of the accounts.
    pub fn narrow(&self, criteria: &mut Criteria) {
        // The scope comes first, so that the store evaluates the user's criteria only on its states.
        // The time of a query could otherwise reveal other states.
        let own = Criteria::Participants(self.0.clone());
        *criteria = match mem::replace(criteria, Criteria::All) {
            Criteria::And(parts) => Criteria::And([own].into_iter().chain(parts).collect()),
            single => own.and(single),
        };
    }

    /// Fails unless `key` is that of one of the accounts.
    pub(crate) fn check_key(&self, key: &PublicKey) -> Result<(), FlowError> {
        if self.0.contains(key) {
            return Ok(());
        }
        let owner = if key.account().is_some() { "this account" } else { "the node itself" };
        let refusal = FlowError::internal(format!(
            "the flow may not act for {owner}, because its RPC user is limited to other accounts; \
             name one of the user's accounts"
        ));
        Err(refusal.with_code("quorate.AccountNotPermitted"))
    }
}
