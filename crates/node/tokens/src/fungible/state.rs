//! The state of a fungible token, its commands and its vault table.

use std::fmt;
use std::io::{Error as IoError, ErrorKind, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::{Holding, StateType};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::schema::{
    Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange, SelectionIndex,
};
use quorate_ledger::{Command, ContractState, TransactionState};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::amount::Amount;
use crate::kind::{Kind, Names};
use crate::unit::Unit;

/// The table's column for the quantity, in minor units.
pub const AMOUNT: &str = "amount";
/// The table's column for the text form of the owner's key. For one of the node's own fresh keys, it has
/// [`fresh_keys_of`](quorate_ledger::fresh_key::fresh_keys_of) that key's owner.
pub const OWNER_KEY: &str = "owner_key";
/// The table's column for the text form of the issuer's key.
pub const ISSUER_KEY: &str = "issuer_key";

/// Maximum length of an issuance reference, in bytes.
pub const MAX_REFERENCE_BYTES: usize = 32;

/// The first byte of an encoded state. To change the format, add a version and convert the older ones.
const STATE_VERSION: u8 = 0;

/// Declares a kind of fungible token.
pub trait FungibleKind: Kind {
    /// The names of the kind's contract, commands, flows and table.
    const NAMES: Names;
    /// What the tokens are counted in, such as [`Symbol`](crate::Symbol).
    type Unit: Unit;
}

/// A state that represents an amount of tokens held by one owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(bound = "", rename_all = "camelCase", deny_unknown_fields)]
pub struct Fungible<K: FungibleKind> {
    /// The quantity and the unit.
    pub amount: Amount<K::Unit>,
    /// The party against which the tokens are a claim.
    pub issuer: Party,
    /// The issuer's reference for the issuance to which the tokens belong.
    pub reference: IssuanceReference,
    /// The key of the node or account that owns the tokens, or one of its fresh keys.
    pub owner: PublicKey,
}

impl<K: FungibleKind> BorshSerialize for Fungible<K> {
    fn serialize<W: Write>(&self, writer: &mut W) -> std::io::Result<()> {
        let Self { amount, issuer, reference, owner } = self;
        BorshSerialize::serialize(&(STATE_VERSION, amount, issuer, reference, owner), writer)
    }
}

impl<K: FungibleKind> BorshDeserialize for Fungible<K> {
    fn deserialize_reader<R: Read>(reader: &mut R) -> std::io::Result<Self> {
        if u8::deserialize_reader(reader)? != STATE_VERSION {
            return Err(IoError::new(ErrorKind::InvalidData, "unknown version of a token"));
        }
        let (amount, issuer, reference, owner) = BorshDeserialize::deserialize_reader(reader)?;
        Ok(Self { amount, issuer, reference, owner })
    }
}

impl<K: FungibleKind> ContractState for Fungible<K> {
    const TYPE: &'static str = K::NAMES.state_type;
    const CONTRACT: &'static str = K::NAMES.contract;

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.clone()]
    }
}

impl<K: FungibleKind> Fungible<K> {
    /// Returns the unit, issuer and issuance reference, which interchangeable tokens have in common.
    pub fn token(&self) -> Token<K> {
        Token {
            unit: self.amount.unit,
            issuer: self.issuer.clone(),
            reference: self.reference.clone(),
        }
    }
}

/// An opaque reference of at most [`MAX_REFERENCE_BYTES`] bytes with which an issuer distinguishes
/// its issuances. The text and JSON form is hexadecimal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, JsonSchema)]
#[schemars(with = "String")]
pub struct IssuanceReference(Vec<u8>);

impl IssuanceReference {
    /// Creates an issuance reference. Returns `None` if `bytes` is longer than
    /// [`MAX_REFERENCE_BYTES`].
    pub fn new(bytes: impl Into<Vec<u8>>) -> Option<Self> {
        let bytes = bytes.into();
        (bytes.len() <= MAX_REFERENCE_BYTES).then_some(Self(bytes))
    }
}

/// The default reference is the single byte `01`, for issuers that do not distinguish their
/// issuances.
impl Default for IssuanceReference {
    fn default() -> Self {
        Self(vec![1])
    }
}

impl fmt::Display for IssuanceReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(&self.0))
    }
}

impl fmt::Debug for IssuanceReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The error returned for an invalid issuance reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "an issuance reference must be at most {MAX_REFERENCE_BYTES} bytes in hexadecimal, such \
     as 01"
)]
pub struct ReferenceError;

impl FromStr for IssuanceReference {
    type Err = ReferenceError;

    fn from_str(text: &str) -> Result<Self, ReferenceError> {
        let bytes = hex::decode(text).map_err(|_| ReferenceError)?;
        Self::new(bytes).ok_or(ReferenceError)
    }
}

impl Serialize for IssuanceReference {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for IssuanceReference {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = <String as Deserialize>::deserialize(deserializer)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

impl BorshDeserialize for IssuanceReference {
    fn deserialize_reader<R: Read>(reader: &mut R) -> std::io::Result<Self> {
        let bytes = Vec::<u8>::deserialize_reader(reader)?;
        Self::new(bytes).ok_or_else(|| IoError::new(ErrorKind::InvalidData, ReferenceError))
    }
}

/// The unit, issuer and issuance reference that together define a class of interchangeable tokens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Token<K: FungibleKind> {
    /// The unit.
    pub unit: K::Unit,
    /// The party that has issued the tokens.
    pub issuer: Party,
    /// The issuer's reference for the issuance.
    pub reference: IssuanceReference,
}

impl<K: FungibleKind> Token<K> {
    /// Creates a state with `quantity` minor units for `owner`, which is a key or a party.
    pub fn held_by(&self, owner: impl AsRef<PublicKey>, quantity: i64) -> Fungible<K> {
        Fungible {
            amount: Amount::new(quantity, self.unit),
            issuer: self.issuer.clone(),
            reference: self.reference.clone(),
            owner: owner.as_ref().clone(),
        }
    }

    /// Creates the command that issues these tokens. The issuer must sign it.
    pub fn issue_command(&self) -> Command {
        let data = IssueData::V1 { token: self.clone() };
        Command::new(K::NAMES.issue, [self.issuer.owning_key.clone()]).with_data(&data)
    }

    /// Creates the command that removes `quantity` minor units from circulation. The issuer and all
    /// `owners` must sign it.
    pub fn redeem_command(
        &self,
        quantity: i64,
        owners: impl IntoIterator<Item = PublicKey>,
    ) -> Command {
        let data = RedeemData::V1 { token: self.clone(), quantity };
        let signers = owners.into_iter().chain([self.issuer.owning_key.clone()]);
        Command::new(K::NAMES.redeem, signers).with_data(&data)
    }
}

impl<K: FungibleKind> fmt::Display for Token<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} issued by {} under reference {}", self.unit, self.issuer, self.reference)
    }
}

/// The data of the command that issues tokens.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum IssueData<K: FungibleKind> {
    /// Version 1.
    V1 {
        /// What is issued.
        #[borsh(bound(serialize = "", deserialize = ""))]
        token: Token<K>,
    },
}

/// The data of the command that redeems tokens.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum RedeemData<K: FungibleKind> {
    /// Version 1.
    V1 {
        /// What is removed from circulation.
        #[borsh(bound(serialize = "", deserialize = ""))]
        token: Token<K>,
        /// The quantity that is removed, in minor units.
        quantity: i64,
    },
}

/// Creates the command that moves tokens. All `owners` must sign it.
pub fn move_command<K: FungibleKind>(owners: impl IntoIterator<Item = PublicKey>) -> Command {
    Command::new(K::NAMES.move_command, owners)
}

/// Returns the state type, for [`App::states`](quorate_flow::App::states). Its table has the unit's
/// column, [`AMOUNT`], [`OWNER_KEY`], `issuer`, [`ISSUER_KEY`] and `reference`.
pub fn state_type<K: FungibleKind>() -> StateType {
    let unit = K::NAMES.unit_column;
    let text = |name| Column::required(name, ColumnKind::Text);
    let amount = Column::required(AMOUNT, ColumnKind::BigInt);
    let columns = vec![
        text(unit),
        amount,
        text(OWNER_KEY),
        text("issuer"),
        text(ISSUER_KEY),
        text("reference"),
    ];
    let schema = MappedSchema {
        name: K::NAMES.schema,
        table: K::NAMES.table,
        versions: vec![
            SchemaChange::AddTable { columns },
            SchemaChange::AddIndex { name: "by_owner", columns: vec![OWNER_KEY, unit] },
            SchemaChange::SetSelectionIndex(SelectionIndex {
                amount: AMOUNT,
                pool: vec![OWNER_KEY, unit],
                subpool: Some(ISSUER_KEY),
            }),
        ],
        map: Mapper::new(to_row::<K>),
        state_types: vec![K::NAMES.state_type],
    };
    StateType::of::<Fungible<K>>().with_table(schema).with_holding(to_holding::<K>)
}

fn to_row<K: FungibleKind>(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let held: Fungible<K> = state.read().ok()?;
    Some(vec![
        held.amount.unit.to_string().into(),
        held.amount.quantity.into(),
        held.owner.to_string().into(),
        held.issuer.name.to_string().into(),
        held.issuer.owning_key.to_string().into(),
        held.reference.to_string().into(),
    ])
}

fn to_holding<K: FungibleKind>(state: &TransactionState) -> Option<Holding> {
    let held: Fungible<K> = state.read().ok()?;
    Some(Holding {
        quantity: held.amount.quantity,
        decimals: held.amount.unit.decimals(),
        unit: held.amount.unit.to_string(),
        owner: held.owner,
        issuer: Some(held.issuer.owning_key),
    })
}
