//! Cash: a [fungible token](quorate_tokens::fungible) whose unit is a currency, and which is a claim
//! against its issuer. Redeeming cash is called an *exit*.

use quorate_identity::{PublicKey, SecureHash};
use quorate_ledger::{Command, Contract, ContractState, ContractViolation, LedgerTransaction};
use quorate_tokens::{Fungible, FungibleKind, Names, fungible, names};

use crate::currency::Currency;

/// The kind of command that issues cash.
pub const ISSUE: &str = "cash.Issue";
/// The kind of command that transfers cash.
pub const MOVE: &str = "cash.Move";
/// The kind of command that removes cash from circulation.
pub const EXIT: &str = "cash.Exit";

/// The kind of token that cash is. Another application pays with
/// [`Payment<Money>`](quorate_tokens::Payment).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Money;

impl FungibleKind for Money {
    const NAMES: Names = Names {
        noun: "cash",
        issue: ISSUE,
        move_command: MOVE,
        move_flow: "cash.Payment",
        redeem: EXIT,
        table: "cash_states",
        unit_column: "currency",
        ..names!("cash", "Cash", "cash")
    };
    type Unit = Currency;
}

/// A state that represents an amount of cash held by one owner.
pub type Cash = Fungible<Money>;

/// The currency, issuer and issuance reference that together define a class of interchangeable cash.
pub type Token = quorate_tokens::Token<Money>;

/// Creates the command that transfers cash. All `owners` must sign it.
pub fn move_command(owners: impl IntoIterator<Item = PublicKey>) -> Command {
    fungible::move_command::<Money>(owners)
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
        fungible::verify::<Money>(tx)
    }
}
