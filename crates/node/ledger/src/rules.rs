//! Rules that most contracts have, and contracts that are a single function.

use std::marker::PhantomData;
use std::sync::Arc;

use quorate_identity::PublicKey;

use crate::ledger_transaction::{Contract, ContractViolation, LedgerTransaction};
use crate::state::ContractState;

type Verify = fn(&LedgerTransaction) -> Result<(), ContractViolation>;

/// Returns the contract of the state type `S`, whose rules are `verify`. It also rejects the states of
/// any other type that name the contract.
pub fn contract_of<S: ContractState + 'static>(verify: Verify) -> Arc<dyn Contract> {
    Arc::new(FunctionContract::<S>(verify, PhantomData))
}

struct FunctionContract<S>(Verify, PhantomData<fn() -> S>);

impl<S: ContractState> Contract for FunctionContract<S> {
    fn name(&self) -> &str {
        S::CONTRACT
    }

    fn verify(&self, tx: &LedgerTransaction) -> Result<(), ContractViolation> {
        tx.check_state_types::<S>()?;
        (self.0)(tx)
    }
}

impl LedgerTransaction {
    /// Rejects inputs and outputs that name the contract of `S` but have another state type, because
    /// the contract cannot verify them.
    pub fn check_state_types<S: ContractState>(&self) -> Result<(), ContractViolation> {
        let mut states = self.inputs().iter().map(|input| &input.state).chain(self.outputs());
        match states.find(|state| state.contract.name == S::CONTRACT && !state.is::<S>()) {
            None => Ok(()),
            Some(state) => Err(ContractViolation::new(format!(
                "{} is not a state of contract {}",
                state.state_type,
                S::CONTRACT
            ))),
        }
    }

    /// Requires that a command of the given `kind` lists `key` as a signer.
    pub fn require_signer(&self, kind: &str, key: &PublicKey) -> Result<(), ContractViolation> {
        match self.signers_of(kind).contains(key) {
            true => Ok(()),
            false => {
                Err(ContractViolation::new(format!("{} must sign a {kind}", key.to_string_short())))
            }
        }
    }
}
