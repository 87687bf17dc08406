//! The state and its rules. Assume that an attacker has built each transaction.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::{
    Contract, ContractState, ContractViolation, LedgerTransaction, LinearChange, LinearState,
    Timestamp, UniqueId,
};
use serde::{Deserialize, Serialize};

/// The command that creates a promise.
pub const MAKE: &str = "starter.Make";
/// The command that consumes a promise.
pub const KEEP: &str = "starter.Keep";

/// An open promise. The ledger stores its Borsh encoding, so changing a field needs a contract
/// upgrade.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Promise {
    /// The ID by which flows find the promise.
    pub id: UniqueId,
    /// The party that must keep the promise.
    pub maker: Party,
    /// The party that confirms that the promise was kept.
    pub receiver: Party,
    /// What the maker will do.
    pub text: String,
    /// The time by which the maker will do it.
    pub due: Timestamp,
}

impl ContractState for Promise {
    const TYPE: &'static str = "starter.Promise.State";
    const CONTRACT: &'static str = "starter.Promise";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.maker.owning_key.clone(), self.receiver.owning_key.clone()]
    }
}

impl LinearState for Promise {
    fn linear_id(&self) -> UniqueId {
        self.id
    }
}

/// Accepts a transaction that makes or keeps one promise, and has no other states.
pub struct PromiseContract;

impl Contract for PromiseContract {
    fn name(&self) -> &str {
        Promise::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let states = tx.inputs().len() + tx.outputs().len();
        match (states, tx.linear_changes::<Promise>()?.as_slice()) {
            (1, [LinearChange::Created(promise)]) => verify_make(tx, promise),
            (1, [LinearChange::Ended(promise)]) => ContractViolation::require(
                tx.signers_of(KEEP).contains(&promise.receiver.owning_key),
                "the receiver must sign",
            ),
            _ => Err(ContractViolation::new("a transaction must make or keep exactly one promise")),
        }
    }
}

fn verify_make(tx: &LedgerTransaction, promise: &Promise) -> Result<(), ContractViolation> {
    ContractViolation::require(!promise.text.is_empty(), "the text must not be empty")?;
    // A contract has no clock. The notary signs only within the transaction's time window.
    let until = tx.time_window().and_then(|window| window.until());
    ContractViolation::require(
        until.is_some_and(|until| until <= promise.due),
        "a promise must be made before it is due",
    )?;
    let signers = tx.signers_of(MAKE);
    let parties = promise.participants();
    ContractViolation::require(parties[0] != parties[1], "the parties must differ")?;
    ContractViolation::require(
        parties.iter().all(|key| signers.contains(key)),
        "the maker and the receiver must sign",
    )
}
