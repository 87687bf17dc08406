//! What a node knows about the owners of [fresh keys](PublicKey::is_fresh) (decision 0069).
//!
//! A node recognises its own fresh keys, and [`FreshOwners`] files their states in its vault. It learns
//! the owner of another member's key only from a [`KeyLink`].

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
#[cfg(not(target_family = "wasm"))]
use quorate_identity::FreshKeys;
use quorate_identity::PublicKey;
use serde::{Deserialize, Serialize};

use crate::ledger_transaction::{ACCOUNT_CONTRACT, ContractViolation};
use crate::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use crate::state::{ContractState, TransactionState};
use crate::transaction::Command;
use crate::vault::{Cmp, Criteria, PageRequest, StateStatus, VaultQuery};

/// The kind of the command that creates a [`KeyLink`].
pub const LINK_KEY: &str = "quorate.LinkKey";

const SCHEMA: &str = "quorate_key_links";
const FRESH_KEY: &str = "fresh_key";

/// Returns the text that a node's tables hold in place of each of its fresh keys that stands for
/// `owner`. One criterion thus finds the states of all those keys.
pub fn fresh_keys_of(owner: &PublicKey) -> String {
    format!("fresh@{owner}")
}

/// A statement, signed by both keys, that a fresh key stands for an owner. It is never consumed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyLink {
    /// The fresh key.
    pub key: PublicKey,
    /// The identity key of its host, or the key of one of that host's accounts.
    pub owner: PublicKey,
}

impl ContractState for KeyLink {
    const TYPE: &'static str = "quorate.KeyLink.State";
    const CONTRACT: &'static str = ACCOUNT_CONTRACT;

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.host().clone()]
    }
}

#[doc(hidden)]
impl KeyLink {
    /// Returns the only command of the transaction that creates this link.
    pub fn command(&self) -> Command {
        Command::new(LINK_KEY, [self.key.clone(), self.owner.clone()])
    }

    pub(crate) fn verify(&self, command: &Command) -> Result<(), ContractViolation> {
        ContractViolation::require(
            self.key.is_fresh() && !self.owner.is_fresh() && *command == self.command(),
            "a key link must be signed by a fresh key and its owner",
        )
    }

    /// Returns the table in which a node finds its own links, and those made known to it.
    pub fn schema() -> MappedSchema {
        let columns = vec![Column::required(FRESH_KEY, ColumnKind::Text)];
        MappedSchema {
            name: SCHEMA,
            table: SCHEMA,
            versions: vec![
                SchemaChange::AddTable { columns },
                SchemaChange::AddIndex { name: "by_key", columns: vec![FRESH_KEY] },
            ],
            state_types: vec![Self::TYPE],
            map: Mapper::new(|state| Some(vec![state.read::<Self>().ok()?.key.to_string().into()])),
        }
    }

    /// Returns the query for the oldest link of `key`. A non-validating notary can report any state as
    /// spent, which must not hide it.
    pub fn query(key: &PublicKey) -> VaultQuery {
        let of_key = Criteria::column(SCHEMA, FRESH_KEY, Cmp::Equal, key.to_string());
        let mut query = VaultQuery::new(of_key.and(Criteria::Status(StateStatus::All)));
        query.page = PageRequest::first(1);
        query
    }
}

/// The node's own fresh keys among the participants of one state, each with its owner.
#[doc(hidden)]
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct FreshOwners(BTreeMap<PublicKey, PublicKey>);

impl FreshOwners {
    /// Finds those of `participants` that are among `keys`.
    #[cfg(not(target_family = "wasm"))]
    pub fn find(participants: &[PublicKey], keys: &FreshKeys) -> Self {
        Self(participants.iter().filter_map(|it| Some((it.clone(), keys.owner_of(it)?))).collect())
    }

    /// Returns true if the state has none of the node's fresh keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys under which the vault finds `state`: its participants and these owners.
    pub fn with_participants(&self, state: &TransactionState) -> Vec<PublicKey> {
        state.participants.iter().chain(self.0.values()).cloned().collect()
    }

    /// Replaces each of the keys in a row of an application's table with [`fresh_keys_of`] its owner.
    pub fn replace_in(&self, row: &mut [ColumnValue]) {
        for (key, owner) in &self.0 {
            let key = ColumnValue::Text(key.to_string());
            for value in row.iter_mut().filter(|value| **value == key) {
                *value = fresh_keys_of(owner).into();
            }
        }
    }
}
