//! The IOU state, its contract and its vault table. An IOU records that a borrower owes a lender an
//! amount of cash.
//!
//! An IOU must be settled in cash from the issuer that both parties agreed on, so that a borrower
//! cannot pay with cash that it issues itself. The contract checks the cash in the same
//! transaction, so the debt decreases exactly when the lender is paid (delivery versus payment).
//!
//! | command | effect on the IOU | required signers |
//! |---|---|---|
//! | [`ISSUE`] | creates it with nothing paid | the borrower and the lender |
//! | [`TRANSFER`] | changes only its lender | the previous lender |
//! | [`SETTLE`] | pays part of it, or pays the rest and consumes it | the borrower and the lender |

use std::collections::BTreeMap;
use std::io::{Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey, SecureHash};
use quorate_ledger::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::{
    Command, Contract, ContractState, ContractViolation, LedgerTransaction, TransactionState,
    UniqueId,
};
use quorate_tokens::{AmountError, fungible};
use serde::{Deserialize, Serialize};

use crate::cash::Money;
use crate::currency::{Amount, Currency};

/// The prefix of this contract's command kinds.
const IOU_COMMAND_PREFIX: &str = "cash.IOU.";

/// The kind of command that creates an IOU. Like all IOU commands, its data is an [`IouData`].
pub const ISSUE: &str = "cash.IOU.Issue";
/// The kind of command that transfers an IOU to another lender.
pub const TRANSFER: &str = "cash.IOU.Transfer";
/// The kind of command that settles an IOU in part or in full.
pub const SETTLE: &str = "cash.IOU.Settle";

/// The name of the IOU table's schema, by which vault queries that look up an IOU refer to it.
pub(crate) const SCHEMA: &str = "cash_iou";
pub(crate) const ID: &str = "linear_id";
pub(crate) const LENDER_KEY: &str = "lender_key";
pub(crate) const BORROWER_KEY: &str = "borrower_key";

/// A state that records a borrower's debt to a lender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Iou {
    /// The linear ID, which stays the same in all successive states of the IOU.
    pub id: UniqueId,
    /// The party to which the debt is owed.
    pub lender: Party,
    /// The party that owes the debt.
    pub borrower: Party,
    /// The original amount of the debt.
    pub amount: Amount,
    /// The part of the IOU's debt that the borrower has repaid so far.
    pub paid: Amount,
    /// The issuer of the cash in which the debt must be settled.
    pub issuer: Party,
}

/// The versioned ledger encoding of [`Iou`]. To change the format, add a variant and convert older
/// variants when decoding.
#[derive(BorshSerialize, BorshDeserialize)]
enum VersionedIou {
    V1 { id: UniqueId, lender: Party, borrower: Party, amount: Amount, paid: Amount, issuer: Party },
}

impl BorshSerialize for Iou {
    fn serialize<W: Write>(&self, writer: &mut W) -> std::io::Result<()> {
        let versioned = VersionedIou::V1 {
            id: self.id,
            lender: self.lender.clone(),
            borrower: self.borrower.clone(),
            amount: self.amount,
            paid: self.paid,
            issuer: self.issuer.clone(),
        };
        versioned.serialize(writer)
    }
}

impl BorshDeserialize for Iou {
    fn deserialize_reader<R: Read>(reader: &mut R) -> std::io::Result<Self> {
        let VersionedIou::V1 { id, lender, borrower, amount, paid, issuer } =
            VersionedIou::deserialize_reader(reader)?;
        Ok(Self { id, lender, borrower, amount, paid, issuer })
    }
}

impl ContractState for Iou {
    const TYPE: &'static str = "cash.IOU.State";
    const CONTRACT: &'static str = "cash.IOU";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.lender.owning_key.clone(), self.borrower.owning_key.clone()]
    }
}

impl Iou {
    /// Returns the amount that is still owed.
    ///
    /// # Errors
    /// Returns an error if the currencies differ or the subtraction overflows, which the contract
    /// rules out for a valid state.
    pub fn outstanding(&self) -> Result<Amount, AmountError> {
        self.amount.checked_sub(self.paid)
    }

    /// Returns a copy of the IOU with a different lender.
    #[must_use]
    pub fn with_lender(&self, lender: &Party) -> Self {
        Self { lender: lender.clone(), ..self.clone() }
    }

    fn verify(&self) -> Result<(), ContractViolation> {
        let currency = self.amount.unit;
        ContractViolation::require(self.amount.quantity > 0, "an IOU must have a positive amount")?;
        ContractViolation::require(
            self.paid.unit == currency && (0..self.amount.quantity).contains(&self.paid.quantity),
            "the paid amount of an IOU must be in its currency, non-negative and less than \
             its total",
        )?;
        ContractViolation::require(
            self.lender.owning_key != self.borrower.owning_key,
            "the lender and borrower of an IOU must differ",
        )
    }
}

/// The payload of every IOU command (issue, transfer and settle), which identifies the IOU.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum IouData {
    /// Version 1 of the data in every IOU command, which identifies the IOU that it applies to.
    V1 {
        /// The linear ID of the IOU to which the command applies.
        id: UniqueId,
    },
}

fn command(kind: &str, iou: &Iou, signers: &[&Party]) -> Command {
    let signers = signers.iter().map(|party| party.owning_key.clone());
    Command::new(kind, signers).with_data(&IouData::V1 { id: iou.id })
}

/// Creates the command that issues `iou`. The lender and the borrower must sign it.
pub fn issue_command(iou: &Iou) -> Command {
    command(ISSUE, iou, &[&iou.lender, &iou.borrower])
}

/// Creates the command that transfers `iou` to a new lender. The current lender must sign it.
pub fn transfer_command(iou: &Iou) -> Command {
    command(TRANSFER, iou, &[&iou.lender])
}

/// Creates the command that settles `iou` in part or in full. The lender and the borrower must sign
/// it.
pub fn settle_command(iou: &Iou) -> Command {
    command(SETTLE, iou, &[&iou.lender, &iou.borrower])
}

/// The contract `cash.IOU`, which governs the issuance, transfer and settlement of IOUs.
#[derive(Debug, Clone, Copy, Default)]
pub struct IouContract;

impl IouContract {
    /// The string whose hash identifies this contract's code. See
    /// [`CashContract::CODE_IDENTITY`](crate::CashContract::CODE_IDENTITY).
    pub const CODE_IDENTITY: &'static str = "quorate contract cash.IOU version 1";
}

impl Contract for IouContract {
    fn name(&self) -> &str {
        Iou::CONTRACT
    }

    fn code(&self) -> SecureHash {
        SecureHash::sha256(Self::CODE_IDENTITY.as_bytes())
    }

    /// A package of this contract takes over the states of the built-in contract.
    fn predecessors(&self) -> Vec<SecureHash> {
        vec![self.code()]
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        tx.check_state_types::<Iou>()?;
        let mut before = by_id(tx.inputs_of()?)?;
        let mut after = by_id(tx.outputs_of()?)?;
        let mut settled = SettlementTotals::default();
        for command in tx.commands_starting_with(IOU_COMMAND_PREFIX) {
            let IouData::V1 { id } = command.read()?;
            // Remove the states, so that a second command cannot cover them.
            let change = (before.remove(&id), after.remove(&id));
            match (command.kind.as_str(), change) {
                (ISSUE, (None, Some(issued))) => verify_issue(command, &issued)?,
                (TRANSFER, (Some(old), Some(new))) => verify_transfer(command, &old, &new)?,
                (SETTLE, (Some(old), new)) => {
                    settled.add(&old, verify_settle(command, &old, new.as_ref())?)?;
                }
                (ISSUE | TRANSFER | SETTLE, _) => {
                    return Err(ContractViolation::new(format!(
                        "{} of IOU {id} does not match its states: an issue needs only an \
                         output, a transfer needs an input and an output, and a settlement \
                         needs an input",
                        command.kind
                    )));
                }
                (other, _) => {
                    return Err(ContractViolation::new(format!(
                        "{other} is not a command of the IOU contract"
                    )));
                }
            }
        }
        if let Some(id) = before.keys().chain(after.keys()).next() {
            return Err(ContractViolation::new(format!(
                "no command covers IOU {id}: add a cash.IOU.Issue, cash.IOU.Transfer or cash.IOU.Settle"
            )));
        }
        settled.verify(tx)
    }
}

fn by_id(ious: Vec<Iou>) -> Result<BTreeMap<UniqueId, Iou>, ContractViolation> {
    let mut by_id = BTreeMap::new();
    for iou in ious {
        iou.verify()?;
        let id = iou.id;
        if by_id.insert(id, iou).is_some() {
            return Err(ContractViolation::new(format!("IOU {id} appears twice")));
        }
    }
    Ok(by_id)
}

fn verify_issue(command: &Command, iou: &Iou) -> Result<(), ContractViolation> {
    ContractViolation::require(
        iou.paid.quantity == 0,
        "a newly issued IOU must have a paid amount of zero",
    )?;
    require_signers(command, &[&iou.lender, &iou.borrower])
}

fn verify_transfer(command: &Command, old: &Iou, new: &Iou) -> Result<(), ContractViolation> {
    ContractViolation::require(
        *new == old.with_lender(&new.lender) && new.lender != old.lender,
        "a transfer of an IOU must change its lender and nothing else",
    )?;
    require_signers(command, &[&old.lender])
}

/// Verifies the settlement of one IOU and returns the amount settled, in minor units.
fn verify_settle(
    command: &Command,
    old: &Iou,
    new: Option<&Iou>,
) -> Result<i64, ContractViolation> {
    require_signers(command, &[&old.lender, &old.borrower])?;
    // Both states have been validated, so 0 <= paid < amount.
    let Some(new) = new else {
        return Ok(old.amount.quantity - old.paid.quantity);
    };
    let expected = Iou { paid: new.paid, ..old.clone() };
    ContractViolation::require(
        *new == expected && new.paid.quantity > old.paid.quantity,
        "a settlement of an IOU must increase its paid amount and change nothing else",
    )?;
    Ok(new.paid.quantity - old.paid.quantity)
}

fn require_signers(command: &Command, parties: &[&Party]) -> Result<(), ContractViolation> {
    let missing = parties.iter().find(|party| !command.signers.contains(&party.owning_key));
    match missing {
        None => Ok(()),
        Some(party) => {
            Err(ContractViolation::new(format!("{party} must sign the {}", command.kind)))
        }
    }
}

/// The cash that a transaction must pay for its settlements, in minor units, keyed by lender,
/// currency and issuer.
#[derive(Default)]
struct SettlementTotals(BTreeMap<(PublicKey, Currency, PublicKey), i64>);

impl SettlementTotals {
    fn add(&mut self, iou: &Iou, paid: i64) -> Result<(), ContractViolation> {
        let currency = iou.amount.unit;
        let issuer = iou.issuer.owning_key.clone();
        let key = (iou.lender.owning_key.clone(), currency, issuer);
        let due = self.0.entry(key).or_default();
        *due = due.checked_add(paid).ok_or_else(|| {
            ContractViolation::new(AmountError::Overflow(currency.to_string()).to_string())
        })?;
        Ok(())
    }

    /// Verifies that each lender's net gain of cash covers the total settled. Comparing totals
    /// prevents the same cash from settling two IOUs, and subtracting the lender's inputs prevents
    /// settlement with the lender's own cash.
    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        for ((lender, currency, issuer), due) in &self.0 {
            let gained = fungible::net_received::<Money>(tx, lender, *currency, &[issuer])?;
            if gained < i128::from(*due) {
                return Err(ContractViolation::new(format!(
                    "{due} minor units of {currency} are settled, but the lender gains \
                     {gained} in cash of the agreed issuer"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the schema of the `cash_iou_states` table, which has a row for each IOU in the vault.
pub fn schema() -> MappedSchema {
    let text = |name| Column::required(name, ColumnKind::Text);
    let number = |name| Column::required(name, ColumnKind::BigInt);
    MappedSchema {
        name: SCHEMA,
        table: "cash_iou_states",
        versions: vec![
            SchemaChange::AddTable {
                columns: vec![
                    text(ID),
                    text("lender"),
                    text(LENDER_KEY),
                    text("borrower"),
                    text(BORROWER_KEY),
                    text("currency"),
                    number("amount"),
                    number("paid"),
                ],
            },
            SchemaChange::AddIndex { name: "by_id", columns: vec![ID] },
        ],
        state_types: vec![Iou::TYPE],
        map: Mapper::new(to_row),
    }
}

fn to_row(state: &TransactionState) -> Option<Vec<ColumnValue>> {
    let iou: Iou = state.read().ok()?;
    Some(vec![
        iou.id.to_string().into(),
        iou.lender.name.to_string().into(),
        iou.lender.owning_key.to_string().into(),
        iou.borrower.name.to_string().into(),
        iou.borrower.owning_key.to_string().into(),
        iou.amount.unit.to_string().into(),
        iou.amount.quantity.into(),
        iou.paid.quantity.into(),
    ])
}
