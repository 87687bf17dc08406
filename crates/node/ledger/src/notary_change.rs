//! Notary change transactions, the only transactions whose inputs and outputs have different notaries.
//!
//! A notary change is an ordinary transaction with exactly one command,
//! [`Command::NOTARY_CHANGE`], whose data is the new notary. Each output equals the input at the
//! same position except for its notary. Contracts are not run. Instead, every participant of every
//! input must sign. The old notary notarises the transaction.
//!
//! A *succession* is a notary change for the states of a retired notary. Its command is
//! [`Command::NOTARY_SUCCESSION`], whose data is the retired notary, and the new notary notarises it.
//! The [verifier](crate::verifier) checks that the new notary is the successor, and that the retired
//! notary's final history lists no input as spent.
//!
//! This module only builds such transactions. [`WireTransaction`](crate::WireTransaction) checks their
//! structure, and [`LedgerTransaction::verify`](crate::LedgerTransaction::verify) checks the other rules.

use quorate_identity::{Party, PublicKey};

use crate::{
    builder::TransactionBuilder,
    state::StateAndRef,
    transaction::{BuildError, Command, NotaryChangeError},
};

/// Returns a builder for the transaction that moves `states` to the notary `to`.
///
/// # Errors
/// Returns an error if `states` is empty, or if the states have different notaries.
pub fn builder(states: &[StateAndRef], to: &Party) -> Result<TransactionBuilder, BuildError> {
    let from = common_notary(states)?;
    let command = Command::new(Command::NOTARY_CHANGE, participants(states)).with_data(to);
    let builder = TransactionBuilder::new(from.clone()).add_command(command);
    Ok(add_moves(builder, states, to))
}

/// Returns a builder for the transaction that moves the `states` of a retired notary to its `successor`.
///
/// # Errors
/// Returns an error if `states` is empty, or if the states have different notaries.
pub fn succession_builder(
    states: &[StateAndRef],
    successor: &Party,
) -> Result<TransactionBuilder, BuildError> {
    let from = common_notary(states)?;
    let command = Command::new(Command::NOTARY_SUCCESSION, participants(states)).with_data(from);
    let builder = TransactionBuilder::new(successor.clone()).add_command(command);
    Ok(add_moves(builder, states, successor))
}

fn common_notary(states: &[StateAndRef]) -> Result<&Party, BuildError> {
    let from = &states.first().ok_or(BuildError::Empty)?.state.notary;
    if let Some(other) = states.iter().find(|state| state.state.notary != *from) {
        let found = other.state.notary.clone();
        return Err(NotaryChangeError::MixedNotaries(other.reference, found, from.clone()).into());
    }
    Ok(from)
}

fn participants(states: &[StateAndRef]) -> impl Iterator<Item = PublicKey> {
    states.iter().flat_map(|state| state.state.participants.clone())
}

fn add_moves(
    mut builder: TransactionBuilder,
    states: &[StateAndRef],
    to: &Party,
) -> TransactionBuilder {
    for StateAndRef { state, reference } in states {
        let mut state = state.clone();
        state.notary = to.clone();
        builder = builder.add_input(*reference).add_output(state);
    }
    builder
}
