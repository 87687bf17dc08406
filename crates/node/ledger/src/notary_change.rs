//! Notary change transactions, the only transactions whose outputs have a different notary from the
//! transaction itself.
//!
//! A notary change is an ordinary transaction with exactly one command, [`KIND`], whose data is the
//! new notary. Each output equals the input at the same position except for its notary. Contracts
//! are not run. Instead, every participant of every input must sign. The old notary notarises the
//! transaction.

use std::collections::BTreeSet;

use quorate_identity::{Party, PublicKey};

use crate::{
    builder::TransactionBuilder,
    ledger_transaction::{LedgerTransaction, VerificationError},
    state::StateAndRef,
    transaction::{BuildError, Command, TransactionParts, WireTransaction},
};

/// The reserved command kind that marks a transaction as a notary change.
pub const KIND: &str = "quorate.NotaryChange";

/// Builds the transaction that moves `states` to the notary `to`.
///
/// # Errors
/// Returns an error if `states` is empty, if the states have different notaries, or if their notary
/// is already `to`.
pub fn build(
    states: &[StateAndRef],
    to: &Party,
    salt: [u8; 32],
) -> Result<WireTransaction, BuildError> {
    let from = &states.first().ok_or(BuildError::Empty)?.state.notary;
    if let Some(other) = states.iter().find(|state| state.state.notary != *from) {
        let reason = format!(
            "state {} has notary {}, but the first state has notary {from}",
            other.reference, other.state.notary
        );
        return Err(BuildError::Component(reason));
    }
    let signers: BTreeSet<PublicKey> = states
        .iter()
        .flat_map(|state| state.state.participants.clone())
        .collect();
    let mut builder = TransactionBuilder::new(from.clone())
        .add_command(Command::new(KIND, signers).with_data(to));
    for StateAndRef { state, reference } in states {
        let mut state = state.clone();
        state.notary = to.clone();
        builder = builder.add_input(*reference).add_output(state);
    }
    builder.build(salt)
}

/// Returns true if `commands` contains a notary change command.
pub(crate) fn is_notary_change(commands: &[Command]) -> bool {
    commands.iter().any(|command| command.kind == KIND)
}

/// Checks the notary change rules that do not require the input states to be resolved.
pub(crate) fn check_structure(parts: &TransactionParts) -> Result<(), String> {
    let [command] = parts.commands.as_slice() else {
        return Err("a notary change must have no other command".to_owned());
    };
    let to: Party = command.read().map_err(|error| error.to_string())?;
    if parts.notary.as_ref() == Some(&to) {
        return Err(format!("the states already have notary {to}"));
    }
    if parts.inputs.is_empty() || parts.inputs.len() != parts.outputs.len() {
        return Err(
            "a notary change must have at least one input and as many outputs as inputs".to_owned(),
        );
    }
    if !parts.references.is_empty() || !parts.attachments.is_empty() {
        return Err("a notary change must have no reference states or attachments".to_owned());
    }
    match parts.outputs.iter().position(|output| output.notary != to) {
        Some(index) => Err(format!(
            "output {index} of a notary change does not name the new notary {to}"
        )),
        None => Ok(()),
    }
}

/// Verifies that each output differs from its input only in the notary, and that every participant
/// is a required signer.
pub(crate) fn verify(tx: &LedgerTransaction) -> Result<(), VerificationError> {
    let signers: BTreeSet<&PublicKey> = tx
        .commands()
        .iter()
        .flat_map(|command| &command.signers)
        .collect();
    for (index, (input, output)) in tx.inputs().iter().zip(tx.outputs()).enumerate() {
        let mut moved = input.state.clone();
        moved.notary = output.notary.clone();
        if moved != *output {
            return Err(VerificationError::NotaryChange(format!(
                "output {index} differs from its input"
            )));
        }
        if let Some(key) = moved.participants.iter().find(|key| !signers.contains(key)) {
            let reason = format!(
                "participant {} of input {index} is not among the signers",
                key.to_string_short()
            );
            return Err(VerificationError::NotaryChange(reason));
        }
    }
    Ok(())
}
