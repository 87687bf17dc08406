//! Pointers from one state to another.
//!
//! A [`StateRef`] points to one version of a state, like Corda's `StaticPointer`. A [`LinearPointer`]
//! points to the current version of a linear state.

use std::fmt;
use std::marker::PhantomData;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::PublicKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::{
    ledger_transaction::{ContractViolation, LedgerTransaction},
    linear::LinearState,
    reference::{StateRef, UniqueId},
    state::{ContractState, values_of},
};

/// Points to the current version of a linear state of type `S`. Store it in another state.
///
/// Any party can issue a state with a known ID, so the pointer also names the state's
/// [creator](LinearState::creator), who is trusted to use the ID only once. It never points to a state
/// without one.
#[derive(
    Clone,
    PartialEq,
    Eq,
    Debug,
    BorshSerialize,
    BorshDeserialize,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(bound = "", deny_unknown_fields)]
#[schemars(bound = "", rename = "LinearPointer")]
pub struct LinearPointer<S> {
    /// The linear ID of the state.
    pub id: UniqueId,
    /// The key of the state's creator.
    pub creator: PublicKey,
    #[serde(skip)]
    state_type: PhantomData<fn() -> S>,
}

impl<S: LinearState> LinearPointer<S> {
    /// Points to the state that `creator` has created with this ID.
    pub fn new(id: UniqueId, creator: PublicKey) -> Self {
        Self { id, creator, state_type: PhantomData }
    }

    /// Returns whether `state` is a version of the state that this points to.
    pub fn points_to(&self, state: &S) -> bool {
        state.linear_id() == self.id && state.creator().is_some_and(|it| *it.key == self.creator)
    }
}

impl<S: LinearState> fmt::Display for LinearPointer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let creator = self.creator.to_string_short();
        write!(f, "{} with linear id {} and creator {creator}", S::TYPE, self.id)
    }
}

impl LedgerTransaction {
    /// Returns the reference state or input `state`.
    ///
    /// # Errors
    /// Returns a violation if the transaction does not use the state, or if that is not of type `S`.
    pub fn state_of<S: ContractState>(&self, state: StateRef) -> Result<S, ContractViolation> {
        match self.references().iter().chain(self.inputs()).find(|it| it.reference == state) {
            Some(found) => Ok(found.read()?),
            None => Err(ContractViolation::new(format!("the transaction must refer to {state}"))),
        }
    }

    /// Returns the reference state or input to which `pointer` points. The notary checks that it is
    /// the current version.
    ///
    /// # Errors
    /// Returns a violation unless the transaction uses exactly one such state.
    pub fn follow<S: LinearState>(
        &self,
        pointer: &LinearPointer<S>,
    ) -> Result<S, ContractViolation> {
        let used = self.references().iter().chain(self.inputs());
        let mut states = values_of::<S>(used.map(|it| &it.state))?;
        states.retain(|state| pointer.points_to(state));
        match <[S; 1]>::try_from(states) {
            Ok([state]) => Ok(state),
            Err(_) => {
                Err(ContractViolation::new(format!("the transaction must refer to one {pointer}")))
            }
        }
    }
}
