//! The cash state, its contract and its vault table.
//!
//! Cash is a claim against its issuer. Cash with the same issuer, issuance reference and currency
//! is fungible and forms one [`Token`]. The contract verifies each token in a transaction
//! separately, and each token must be covered by exactly one command:
//!
//! | command | inputs and outputs of the token | required signers |
//! |---|---|---|
//! | [`ISSUE`] | no inputs, at least one output | the issuer |
//! | [`MOVE`] | inputs = outputs | the owners of the inputs |
//! | [`EXIT`] | inputs − outputs = the exited amount | the owners of the inputs and the issuer |
//!
//! `cash.Issue` and `cash.Exit` name their token. A single `cash.Move` covers all tokens that no
//! other command names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{Error as IoError, ErrorKind, Read, Write};
use std::str::FromStr;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};
use quorate_ledger::schema::{
    Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange, SelectionIndex,
};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, TransactionState,
};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::amount::{Amount, AmountError, Currency};

/// The kind of command that issues cash. Its data is an [`IssueData`].
pub const ISSUE: &str = "cash.Issue";
/// The kind of command that transfers cash. It has no data.
pub const MOVE: &str = "cash.Move";
/// The kind of command that removes cash from circulation. Its data is an [`ExitData`].
pub const EXIT: &str = "cash.Exit";
/// The prefix of this contract's command kinds. A transaction may also contain commands of other
/// contracts.
const COMMAND_PREFIX: &str = "cash.";
/// The prefix of the command kinds of the application's other contract.
pub(crate) const IOU_COMMAND_PREFIX: &str = "cash.IOU.";

/// The name of the cash table's schema, by which vault queries for coin selection refer to it.
pub(crate) const SCHEMA: &str = "cash";
pub(crate) const CURRENCY: &str = "currency";
pub(crate) const AMOUNT: &str = "amount";
pub(crate) const OWNER_KEY: &str = "owner_key";
pub(crate) const ISSUER_KEY: &str = "issuer_key";

/// Maximum length of an issuance reference, in bytes.
pub const MAX_REFERENCE_BYTES: usize = 32;

/// A state that represents an amount of cash held by one owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Cash {
    /// The amount and currency of the cash.
    pub amount: Amount,
    /// The party against which the cash is a claim.
    pub issuer: Party,
    /// The issuer's reference for the issuance to which the cash belongs.
    pub reference: IssuanceReference,
    /// The current owner of the cash.
    pub owner: Party,
}

/// The versioned ledger encoding of [`Cash`]. To change the format, add a variant and convert older
/// variants when decoding.
#[derive(BorshSerialize, BorshDeserialize)]
enum VersionedCash {
    V1 { amount: Amount, issuer: Party, reference: IssuanceReference, owner: Party },
}

impl BorshSerialize for Cash {
    fn serialize<W: Write>(&self, writer: &mut W) -> std::io::Result<()> {
        let versioned = VersionedCash::V1 {
            amount: self.amount,
            issuer: self.issuer.clone(),
            reference: self.reference.clone(),
            owner: self.owner.clone(),
        };
        versioned.serialize(writer)
    }
}

impl BorshDeserialize for Cash {
    fn deserialize_reader<R: Read>(reader: &mut R) -> std::io::Result<Self> {
        let VersionedCash::V1 { amount, issuer, reference, owner } =
            VersionedCash::deserialize_reader(reader)?;
        Ok(Self { amount, issuer, reference, owner })
    }
}

impl ContractState for Cash {
    const TYPE: &'static str = "cash.Cash.State";
    const CONTRACT: &'static str = "cash.Cash";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.owning_key.clone()]
    }
}

impl Cash {
    /// Returns the currency, issuer and issuance reference, which fungible cash has in common.
    pub fn token(&self) -> Token {
        Token {
            currency: self.amount.currency,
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

/// The currency, issuer and issuance reference that together define a class of fungible cash.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Token {
    /// The currency of the cash.
    pub currency: Currency,
    /// The party that issued the cash.
    pub issuer: Party,
    /// The issuer's reference for the issuance.
    pub reference: IssuanceReference,
}

impl Token {
    /// Creates a cash state for `owner` with `quantity` minor units of this kind of cash.
    pub fn held_by(&self, owner: &Party, quantity: i64) -> Cash {
        Cash {
            amount: Amount::new(quantity, self.currency),
            issuer: self.issuer.clone(),
            reference: self.reference.clone(),
            owner: owner.clone(),
        }
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} issued by {} under reference {}", self.currency, self.issuer, self.reference)
    }
}

/// The payload of an [`ISSUE`] command, which names the kind of cash being issued.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum IssueData {
    /// Version 1 of the `cash.Issue` command's data, which identifies the cash being issued.
    V1 {
        /// The currency, issuer and issuance reference of the cash being issued.
        token: Token,
    },
}

/// The payload of an [`EXIT`] command, which states the cash being removed from circulation.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ExitData {
    /// Version 1 of the `cash.Exit` command's data, which states the cash leaving circulation.
    V1 {
        /// The currency, issuer and issuance reference of the cash being removed from circulation.
        token: Token,
        /// The quantity being removed, in minor units.
        quantity: i64,
    },
}

/// Creates the command that issues cash of the kind `token`. The issuer must sign it.
pub fn issue_command(token: &Token) -> Command {
    let data = IssueData::V1 { token: token.clone() };
    Command::new(ISSUE, [token.issuer.owning_key.clone()]).with_data(&data)
}

/// Creates the command that transfers cash. All `owners` must sign it.
pub fn move_command(owners: impl IntoIterator<Item = PublicKey>) -> Command {
    Command::new(MOVE, owners)
}

/// Creates the command that removes `quantity` minor units of `token` from circulation. The issuer
/// and all `owners` must sign it.
pub fn exit_command(
    token: &Token,
    quantity: i64,
    owners: impl IntoIterator<Item = PublicKey>,
) -> Command {
    let data = ExitData::V1 { token: token.clone(), quantity };
    let issuer = token.issuer.owning_key.clone();
    Command::new(EXIT, owners.into_iter().chain([issuer])).with_data(&data)
}

/// The contract `cash.Cash`, which governs the issuance, transfer and exit of cash.
#[derive(Debug, Clone, Copy, Default)]
pub struct CashContract;

impl CashContract {
    /// The string whose hash identifies this contract's code.
    ///
    /// A contract that is linked into the binary has no separate code to hash, so it declares an
    /// identity instead. **Change the identity whenever the rules change.** Nodes with different
    /// rules then reject each other's states instead of verifying them differently.
    pub const CODE_IDENTITY: &'static str = "quorate contract cash.Cash version 1";
}

impl Contract for CashContract {
    fn name(&self) -> &str {
        Cash::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(Self::CODE_IDENTITY.as_bytes())
    }

    /// A package of this contract takes over the states of the built-in contract.
    fn predecessors(&self) -> Vec<SecureHash> {
        vec![self.code()]
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        check_state_types::<Cash>(tx)?;
        let mut commands = CashCommands::parse(tx)?;
        let mut has_move = false;
        for (token, group) in TokenGroup::by_token(tx)? {
            let issued = commands.issues.remove(&token);
            let exited = commands.exits.remove(&token);
            match (issued, exited) {
                (Some(signers), None) => group.verify_issue(&token, &signers)?,
                (None, Some((quantity, signers))) => {
                    group.verify_exit(&token, quantity, &signers)?;
                }
                (None, None) => {
                    group.verify_move(&token, commands.moves.as_ref())?;
                    has_move = true;
                }
                (Some(_), Some(_)) => {
                    return Err(ContractViolation::new(format!(
                        "{token} must not be issued and exited in one transaction"
                    )));
                }
            }
        }
        let unmatched = commands.issues.keys().chain(commands.exits.keys()).next();
        if let Some(token) = unmatched {
            return Err(ContractViolation::new(format!(
                "a command names {token}, but the transaction has no such cash"
            )));
        }
        ContractViolation::require(
            has_move || commands.moves.is_none(),
            "a cash.Move must cover at least one cash state",
        )
    }
}

/// The cash commands of a transaction, each with its signers.
#[derive(Default)]
struct CashCommands {
    issues: BTreeMap<Token, BTreeSet<PublicKey>>,
    exits: BTreeMap<Token, (i64, BTreeSet<PublicKey>)>,
    moves: Option<BTreeSet<PublicKey>>,
}

impl CashCommands {
    fn parse(tx: &LedgerTransaction) -> Result<Self, ContractViolation> {
        let mut found = Self::default();
        for command in tx.commands_starting_with(COMMAND_PREFIX) {
            let signers = command.signers.iter().cloned().collect();
            let is_duplicate = match command.kind.as_str() {
                ISSUE => {
                    let IssueData::V1 { token } = command.read()?;
                    found.issues.insert(token, signers).is_some()
                }
                EXIT => {
                    let ExitData::V1 { token, quantity } = command.read()?;
                    found.exits.insert(token, (quantity, signers)).is_some()
                }
                MOVE if command.data.is_empty() => found.moves.replace(signers).is_some(),
                MOVE => return Err(ContractViolation::new("a cash.Move must have no data")),
                other if other.starts_with(IOU_COMMAND_PREFIX) => false,
                other => {
                    return Err(ContractViolation::new(format!(
                        "{other} is not a command of the cash contract"
                    )));
                }
            };
            if is_duplicate {
                return Err(ContractViolation::new(format!(
                    "the transaction has a second {} for the same cash",
                    command.kind
                )));
            }
        }
        Ok(found)
    }
}

/// The input owners and the input and output totals (in minor units) of one kind of fungible cash
/// (same currency, issuer and issuance reference) in a transaction.
#[derive(Default)]
struct TokenGroup {
    owners: BTreeSet<PublicKey>,
    inputs: i64,
    outputs: i64,
}

impl TokenGroup {
    fn by_token(tx: &LedgerTransaction) -> Result<BTreeMap<Token, Self>, ContractViolation> {
        let mut groups: BTreeMap<Token, Self> = BTreeMap::new();
        for cash in tx.inputs_of::<Cash>()? {
            let group = groups.entry(cash.token()).or_default();
            group.inputs = add_state(group.inputs, &cash)?;
            group.owners.insert(cash.owner.owning_key);
        }
        for cash in tx.outputs_of::<Cash>()? {
            let group = groups.entry(cash.token()).or_default();
            group.outputs = add_state(group.outputs, &cash)?;
        }
        Ok(groups)
    }

    fn verify_issue(
        &self,
        token: &Token,
        signers: &BTreeSet<PublicKey>,
    ) -> Result<(), ContractViolation> {
        if self.inputs != 0 {
            return Err(ContractViolation::new(format!(
                "an issue of {token} must not consume any of it"
            )));
        }
        if !signers.contains(&token.issuer.owning_key) {
            return Err(ContractViolation::new(format!(
                "the issuer must sign the issue of {token}"
            )));
        }
        Ok(())
    }

    fn verify_move(
        &self,
        token: &Token,
        signers: Option<&BTreeSet<PublicKey>>,
    ) -> Result<(), ContractViolation> {
        let Some(signers) = signers else {
            return Err(ContractViolation::new(format!(
                "no command covers {token}: add a cash.Move, cash.Issue or cash.Exit"
            )));
        };
        if self.inputs != self.outputs {
            return Err(ContractViolation::new(format!(
                "a move of {token} must neither create nor destroy cash: the inputs total {} \
                 minor units and the outputs {}",
                self.inputs, self.outputs
            )));
        }
        self.verify_owners(token, signers)
    }

    fn verify_exit(
        &self,
        token: &Token,
        quantity: i64,
        signers: &BTreeSet<PublicKey>,
    ) -> Result<(), ContractViolation> {
        // Both totals are non-negative, so the subtraction cannot overflow.
        if quantity <= 0 || self.inputs - self.outputs != quantity {
            return Err(ContractViolation::new(format!(
                "an exit of {quantity} minor units of {token} must be positive and equal the \
                 inputs ({}) minus the outputs ({})",
                self.inputs, self.outputs
            )));
        }
        if !signers.contains(&token.issuer.owning_key) {
            return Err(ContractViolation::new(format!(
                "the issuer must sign the exit of {token}"
            )));
        }
        self.verify_owners(token, signers)
    }

    fn verify_owners(
        &self,
        token: &Token,
        signers: &BTreeSet<PublicKey>,
    ) -> Result<(), ContractViolation> {
        match self.owners.iter().find(|owner| !signers.contains(owner)) {
            None => Ok(()),
            Some(owner) => Err(ContractViolation::new(format!(
                "every owner of consumed {token} must sign, but {} is not a signer",
                owner.to_string_short()
            ))),
        }
    }
}

/// Adds the quantity of a cash state to a total. The quantity must be positive, so that a negative
/// state cannot offset another state.
fn add_state(sum: i64, cash: &Cash) -> Result<i64, ContractViolation> {
    if cash.amount.quantity <= 0 {
        return Err(ContractViolation::new(format!(
            "a cash state must have a positive amount, but one has {}",
            cash.amount
        )));
    }
    let total = sum.checked_add(cash.amount.quantity);
    total.ok_or_else(|| {
        ContractViolation::new(AmountError::Overflow(cash.amount.currency).to_string())
    })
}

/// Rejects inputs and outputs that name the contract of `S` but have another state type, because
/// the contract cannot verify them.
pub(crate) fn check_state_types<S: ContractState>(
    tx: &LedgerTransaction,
) -> Result<(), ContractViolation> {
    let states = tx.inputs().iter().map(|input| &input.state);
    let unexpected = states
        .chain(tx.outputs())
        .find(|state| state.contract.name == S::CONTRACT && !state.is::<S>());
    match unexpected {
        None => Ok(()),
        Some(state) => Err(ContractViolation::new(format!(
            "{} is not a state of contract {}",
            state.state_type,
            S::CONTRACT
        ))),
    }
}

/// Returns the schema of the `cash_states` table, which has one row for each cash state in the
/// vault.
pub fn schema() -> MappedSchema {
    let text = |name| Column::required(name, ColumnKind::Text);
    let amount = Column::required(AMOUNT, ColumnKind::BigInt);
    MappedSchema {
        name: SCHEMA,
        table: "cash_states",
        versions: vec![
            SchemaChange::AddTable {
                columns: vec![
                    text(CURRENCY),
                    amount,
                    text("owner"),
                    text(OWNER_KEY),
                    text("issuer"),
                    text(ISSUER_KEY),
                    text("reference"),
                ],
            },
            SchemaChange::AddIndex { name: "by_owner", columns: vec![OWNER_KEY, CURRENCY] },
            SchemaChange::SetSelectionIndex(SelectionIndex {
                amount: AMOUNT,
                pool: vec![OWNER_KEY, CURRENCY],
                subpool: Some(ISSUER_KEY),
            }),
        ],
        map: Mapper::new(to_row),
        state_types: vec![Cash::TYPE],
    }
}

fn to_row(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let cash: Cash = state.read().ok()?;
    Some(vec![
        cash.amount.currency.to_string().into(),
        cash.amount.quantity.into(),
        cash.owner.name.to_string().into(),
        cash.owner.owning_key.to_string().into(),
        cash.issuer.name.to_string().into(),
        cash.issuer.owning_key.to_string().into(),
        cash.reference.to_string().into(),
    ])
}
