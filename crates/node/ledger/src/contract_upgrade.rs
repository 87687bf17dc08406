//! Contract upgrades, the only transactions that change the code of a state's contract.
//!
//! An upgrade has exactly one command, [`Command::CONTRACT_UPGRADE`]. The new contract lists the
//! code of each input as a [predecessor](crate::Contract::predecessors), and each output is its
//! [conversion](crate::Contract::upgrade) of the input at the same position. The participants stay, and
//! all of them sign. The old contract does not run, so its flaws cannot prevent an upgrade.
//!
//! Every upgrade has a short time window. The notary's signature then proves when it happened, so
//! that a [deadline](crate::contract_policy::Retirement) can be enforced in backchains too.

use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{PublicKey, SecureHash};
use serde::{Deserialize, Serialize};

use crate::{
    builder::TransactionBuilder,
    canonical,
    state::{ContractRef, ContractState, StateAndRef, TransactionState},
    time::{TimeWindow, Timestamp},
    transaction::{BuildError, Command, WireTransaction},
};

/// Maximum number of states in one upgrade. Each is a call of the new contract.
pub const MAX_STATES: usize = 100;

/// Maximum length of an upgrade's time window.
pub const MAX_TIME_WINDOW: Duration = Duration::from_secs(3600);

/// The content that a state has after an upgrade.
#[derive(Clone, PartialEq, Eq, Debug, BorshSerialize, BorshDeserialize, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UpgradedState {
    /// The name of the state's type.
    pub state_type: String,
    /// The canonical encoding of the application's value.
    #[serde(with = "canonical::base64_bytes")]
    pub data: Vec<u8>,
    /// The participants of that value. They must equal those of the old state.
    pub participants: Vec<PublicKey>,
    /// The keys that must sign the upgrade in addition to the participants.
    pub extra_signers: Vec<PublicKey>,
}

impl UpgradedState {
    /// Replaces the state's content with `value`.
    pub fn new<S: ContractState>(value: &S) -> Self {
        Self {
            state_type: S::TYPE.to_owned(),
            data: canonical::encode(value),
            participants: value.participants(),
            extra_signers: Vec::new(),
        }
    }

    /// Keeps the content of `state`.
    pub fn unchanged(state: &TransactionState) -> Self {
        Self {
            state_type: state.state_type.clone(),
            data: state.data.clone(),
            participants: state.participants.clone(),
            extra_signers: Vec::new(),
        }
    }

    /// Also requires the consent of a party that is not a participant, such as an issuer.
    #[must_use]
    pub fn signed_by(mut self, key: PublicKey) -> Self {
        self.extra_signers.push(key);
        self
    }

    /// Returns the participants and the extra signers.
    pub fn signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.participants.iter().chain(&self.extra_signers)
    }

    /// Returns the output that replaces `old` in an upgrade to `code`.
    pub(crate) fn output(&self, old: &TransactionState, code: SecureHash) -> TransactionState {
        let name = old.contract.name.clone();
        TransactionState {
            contract: ContractRef { name, code },
            state_type: self.state_type.clone(),
            data: self.data.clone(),
            participants: self.participants.clone(),
            notary: old.notary.clone(),
        }
    }
}

/// A rule of contract upgrades that a transaction violates.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum UpgradeError {
    /// The transaction has the wrong components.
    #[error(
        "it must have 1 to {MAX_STATES} inputs, one output for each, and no reference states or \
         attachments"
    )]
    Shape,
    /// The time window is missing or too long.
    #[error("it must have a time window of at most {} s", MAX_TIME_WINDOW.as_secs())]
    TimeWindow,
    /// The new contract is not a successor of an input's contract, which this holds.
    #[error("the new contract does not upgrade from {} with code {}", .0.name, .0.code)]
    NotPredecessor(ContractRef),
    /// The new contract refuses to convert a state. Holds its reason.
    #[error("the new contract cannot convert the state: {0}")]
    Refused(String),
    /// The conversion has other participants than the input.
    #[error("the new contract changes the participants of the state")]
    Participants,
    /// The output with this index is not the conversion of its input.
    #[error("output {0} is not the new contract's conversion of its input")]
    Output(usize),
    /// The command lacks a signer for the input with this index.
    #[error("a party that must agree to the upgrade of input {0} is not among the signers")]
    Signer(usize),
    /// The command has a signer that no conversion requires. Nodes sign upgrades automatically, so
    /// any member could otherwise make any node sign and store one.
    #[error("a signer is neither a participant nor required by the new contract")]
    UnneededSigner,
}

/// Returns a builder for the transaction that upgrades states to `code`. Each state is paired with its
/// [conversion](crate::ContractRegistry::convert).
///
/// # Errors
/// Returns an error if `states` is empty.
pub fn builder(
    states: &[(StateAndRef, UpgradedState)],
    code: SecureHash,
    now: Timestamp,
) -> Result<TransactionBuilder, BuildError> {
    let (first, _) = states.first().ok_or(BuildError::Empty)?;
    let signers = states.iter().flat_map(|(_, new)| new.signers().cloned());
    let mut builder = TransactionBuilder::new(first.state.notary.clone())
        .add_command(Command::new(Command::CONTRACT_UPGRADE, signers))
        .time_window(TimeWindow::around(now, MAX_TIME_WINDOW / 2));
    for (old, new) in states {
        let output = new.output(&old.state, code);
        builder = builder.add_input(old).add_output(output);
    }
    Ok(builder)
}

/// Checks the rules that do not need the input states, and returns the new contract.
pub(crate) fn check_structure(wire: &WireTransaction) -> Result<&ContractRef, UpgradeError> {
    let outputs = wire.outputs();
    if !(1..=MAX_STATES).contains(&outputs.len())
        || outputs.len() != wire.inputs().len()
        || !wire.references().is_empty()
        || !wire.attachments().is_empty()
    {
        return Err(UpgradeError::Shape);
    }
    match wire.time_window().and_then(|it| it.from().zip(it.until())) {
        Some((from, until)) if until.since(from) <= MAX_TIME_WINDOW => Ok(&outputs[0].contract),
        _ => Err(UpgradeError::TimeWindow),
    }
}
