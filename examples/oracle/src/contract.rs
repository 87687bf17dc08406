//! The state, and the rule that ties it to a rate that an oracle has signed.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Party, PublicKey};
use quorate_ledger::{Contract, ContractState, ContractViolation, LedgerTransaction, Timestamp};
use serde::{Deserialize, Serialize};

/// The command with which the owner creates a conversion.
pub const CONVERT: &str = "oracle.Convert";
/// The command that the oracle signs. Its data is a [`Rate`].
pub const ATTEST: &str = "oracle.Attest";

/// The fact that an oracle attests.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Rate {
    /// The two currencies, such as `GBPUSD`.
    pub pair: String,
    /// The price of the first currency in millionths of the second. Contracts cannot use floats.
    pub millionths: u64,
    /// The time at which the oracle observed the price.
    pub at: Timestamp,
}

impl Rate {
    /// Converts an amount of the first currency, rounding down. Returns `None` on overflow.
    pub fn convert(&self, amount: u64) -> Option<u64> {
        let product = u128::from(amount) * u128::from(self.millionths);
        (product / 1_000_000).try_into().ok()
    }
}

/// A permanent record of what an amount was worth in another currency.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
pub struct Conversion {
    /// The party that made the record.
    pub owner: Party,
    /// The party that attested the rate. A reader of the record must decide whether to trust it.
    pub oracle: Party,
    /// The attested rate.
    pub rate: Rate,
    /// The amount in the first currency.
    pub amount: u64,
    /// The amount in the second currency.
    pub converted: u64,
}

impl ContractState for Conversion {
    const TYPE: &'static str = "oracle.Conversion.State";
    const CONTRACT: &'static str = "oracle.Conversion";

    fn participants(&self) -> Vec<PublicKey> {
        vec![self.owner.owning_key.clone()]
    }
}

/// Accepts transactions that create one conversion at an attested rate.
pub struct ConversionContract;

impl Contract for ConversionContract {
    fn name(&self) -> &str {
        Conversion::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        let require = ContractViolation::require;
        let ([], [output]) = (tx.inputs(), tx.outputs()) else {
            return Err(ContractViolation::new("expected one output and no inputs"));
        };
        let state: Conversion = output.read()?;
        let owner_signs = tx.signers_of(CONVERT).contains(&state.owner.owning_key);
        require(owner_signs, "the owner must sign")?;

        let attestation = tx.single_command(ATTEST)?;
        let oracle_signs = attestation.signers.contains(&state.oracle.owning_key);
        require(oracle_signs, "the oracle must sign the rate")?;
        let rate: Rate = attestation.read()?;
        require(state.rate == rate, "the state must have the attested rate")?;
        let is_correct = rate.convert(state.amount) == Some(state.converted);
        require(is_correct, "the converted amount must follow from the rate")
    }
}
