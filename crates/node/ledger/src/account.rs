//! Accounts, in which a node holds states for its customers (decision 0069).
//!
//! An account owns states through its [account key](PublicKey::for_account). The state [`Account`]
//! only gives that key a name.

use std::fmt;
use std::io::{self, Read};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::PublicKey;
#[cfg(not(target_family = "wasm"))]
use quorate_identity::{AccountId, HmacKey};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::fresh_key::KeyLink;
use crate::ledger_transaction::{ACCOUNT_CONTRACT, Contract, ContractViolation, LedgerTransaction};
use crate::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use crate::state::ContractState;
use crate::vault::{Cmp, Criteria, PageRequest, Sort, SortKey, StateStatus, VaultQuery};

/// The kind of the command that creates an account.
pub const CREATE_ACCOUNT: &str = "quorate.CreateAccount";

const MAX_NAME_BYTES: usize = 64;

const SCHEMA: &str = "quorate_accounts";
const HOST_KEY: &str = "host_key";
const NAME: &str = "name";
const ACCOUNT_KEY: &str = "account_key";

/// The name of an account on its host, such as a customer number. Case matters.
#[derive(
    Debug,
    Clone,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
    BorshSerialize,
)]
#[serde(try_from = "String")]
#[schemars(with = "String", example = &"alice")]
pub struct AccountName(String);

/// The text is not an [`AccountName`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "an account's name must have 1 to {MAX_NAME_BYTES} ASCII letters, digits or the signs . _ - @"
)]
pub struct AccountNameError;

impl TryFrom<String> for AccountName {
    type Error = AccountNameError;

    fn try_from(name: String) -> Result<Self, AccountNameError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
        let is_valid = (1..=MAX_NAME_BYTES).contains(&name.len()) && name.bytes().all(is_allowed);
        is_valid.then_some(Self(name)).ok_or(AccountNameError)
    }
}

impl FromStr for AccountName {
    type Err = AccountNameError;

    fn from_str(name: &str) -> Result<Self, AccountNameError> {
        name.to_owned().try_into()
    }
}

impl BorshDeserialize for AccountName {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        String::deserialize_reader(reader)?.try_into().map_err(io::Error::other)
    }
}

impl fmt::Display for AccountName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A host's statement that one of its account keys has a name. It is never consumed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, BorshSerialize, BorshDeserialize)]
#[serde(deny_unknown_fields)]
pub struct Account {
    /// The name, which is unique on the host.
    pub name: AccountName,
    /// The key that owns the account's states. [`PublicKey::host`] returns the host's identity key.
    pub key: PublicKey,
}

impl ContractState for Account {
    const TYPE: &'static str = "quorate.Account.State";
    const CONTRACT: &'static str = ACCOUNT_CONTRACT;

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.key.host().clone()]
    }
}

#[doc(hidden)]
impl Account {
    /// Returns the account that `name` has, or will have, on `host`. `secret` is the host's.
    #[cfg(not(target_family = "wasm"))]
    pub fn derive(host: &PublicKey, secret: &HmacKey, name: AccountName) -> Self {
        let hash = secret.hash(name.0.as_bytes());
        let id = AccountId(std::array::from_fn(|index| hash.as_bytes()[index]));
        Self { name, key: host.for_account(id) }
    }

    /// Returns the table in which a node finds its own accounts, and those made known to it.
    pub fn schema() -> MappedSchema {
        let columns =
            [HOST_KEY, NAME, ACCOUNT_KEY].map(|it| Column::required(it, ColumnKind::Text));
        MappedSchema {
            name: SCHEMA,
            table: SCHEMA,
            versions: vec![
                SchemaChange::AddTable { columns: columns.into() },
                SchemaChange::AddIndex { name: "by_name", columns: vec![HOST_KEY, NAME] },
                SchemaChange::AddIndex { name: "by_key", columns: vec![ACCOUNT_KEY] },
            ],
            state_types: vec![Self::TYPE],
            map: Mapper::new(|state| {
                let Self { name, key } = state.read().ok()?;
                Some(vec![key.host().to_string().into(), name.0.into(), key.to_string().into()])
            }),
        }
    }

    /// Returns the query for the accounts of `host` whose names follow `after`, in order of name.
    pub fn listing(host: &PublicKey, after: Option<&AccountName>) -> VaultQuery {
        let after = after.map_or("", |name| &name.0);
        let later = Criteria::column(SCHEMA, NAME, Cmp::Greater, after);
        let mut query = query_of(equals(HOST_KEY, host).and(later));
        let by = SortKey::Column { schema: SCHEMA.to_owned(), column: NAME.to_owned() };
        query.sort.push(Sort { by, descending: false });
        query
    }
}

/// Identifies one account.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, BorshSerialize, BorshDeserialize)]
pub enum AccountLookup {
    /// By its host's identity key and its name.
    Named(PublicKey, AccountName),
    /// By its own key.
    Key(PublicKey),
}

impl AccountLookup {
    /// Returns the query for the oldest match. A host therefore cannot change the key of a name.
    pub fn query(&self) -> VaultQuery {
        let mut query = query_of(match self {
            Self::Named(host, name) => equals(HOST_KEY, host).and(equals(NAME, name)),
            Self::Key(key) => equals(ACCOUNT_KEY, key),
        });
        query.page = PageRequest::first(1);
        query
    }
}

fn equals(column: &str, value: &impl ToString) -> Criteria {
    Criteria::column(SCHEMA, column, Cmp::Equal, value.to_string())
}

/// A non-validating notary can report any state as spent, which must not hide an account.
fn query_of(criteria: Criteria) -> VaultQuery {
    VaultQuery::new(criteria.and(Criteria::Status(StateStatus::All)))
}

/// The contract of [`Account`] and [`KeyLink`].
#[doc(hidden)]
pub struct AccountContract;

impl Contract for AccountContract {
    fn name(&self) -> &str {
        Account::CONTRACT
    }

    /// The transaction has nothing else, so a signature for another purpose cannot create an account.
    /// It needs no notary, so no responder signs it.
    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let ([output], [command], false) = (tx.outputs(), tx.commands(), tx.wire().needs_notary())
        else {
            return Err(ContractViolation::new(
                "an account must be created in a transaction of its own, and is never consumed",
            ));
        };
        // Any member can make an account known, and the node then stores it for ever.
        ContractViolation::require(
            command.data.is_empty() && tx.wire().attachments().is_empty(),
            "the creation of an account must have no attachment and no command data",
        )?;
        if output.is::<KeyLink>() {
            return output.read::<KeyLink>()?.verify(command);
        }
        let Account { key, .. } = output.read()?;
        ContractViolation::require(key.account().is_some(), "an account must have an account key")?;
        ContractViolation::require(
            command.kind == CREATE_ACCOUNT && command.signers == [key.host().clone()],
            "an account must be created by its host",
        )
    }
}
