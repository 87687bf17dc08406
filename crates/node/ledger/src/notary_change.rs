//! Notary change transactions, the only transactions whose outputs have a different notary from the
//! transaction itself.
//!
//! A notary change is an ordinary transaction with exactly one command,
//! [`Command::NOTARY_CHANGE`], whose data is the new notary. Each output equals the input at the
//! same position except for its notary. Contracts are not run. Instead, every participant of every
//! input must sign. The old notary notarises the transaction.
//!
//! This module only builds such transactions. [`WireTransaction`] checks their structure, and
//! [`LedgerTransaction::verify`](crate::LedgerTransaction::verify) checks the other rules.

use quorate_identity::{Party, PublicKey};

use crate::{
    builder::TransactionBuilder,
    state::StateAndRef,
    transaction::{BuildError, Command, NotaryChangeError, WireTransaction},
};

/// Builds the transaction that moves `states` to the notary `to`.
///
/// # Errors
/// Returns an error if `states` is empty, if the states have different notaries, if their notary
/// is already `to`, or if their notary is a participant but not the `submitter`.
pub fn build(
    states: &[StateAndRef],
    to: &Party,
    submitter: PublicKey,
    salt: [u8; 32],
) -> Result<WireTransaction, BuildError> {
    let from = &states.first().ok_or(BuildError::Empty)?.state.notary;
    if let Some(other) = states.iter().find(|state| state.state.notary != *from) {
        let found = other.state.notary.clone();
        return Err(NotaryChangeError::MixedNotaries(other.reference, found, from.clone()).into());
    }
    let signers = states.iter().flat_map(|state| state.state.participants.clone());
    let mut builder = TransactionBuilder::new(from.clone())
        .add_command(Command::new(Command::NOTARY_CHANGE, signers).with_data(to));
    for StateAndRef { state, reference } in states {
        let mut state = state.clone();
        state.notary = to.clone();
        builder = builder.add_input(*reference).add_output(state);
    }
    builder.submitter(submitter).build(salt)
}
