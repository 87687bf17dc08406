//! Finds the applications to which states belong, without copying the states into the journal.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::contract_policy::app_of;
use quorate_ledger::{SignedTransaction, StateRef, canonical};

use super::Context;
use crate::error::FlowError;

impl Context {
    /// Returns the applications of `states`. Each must be an output of a stored transaction, or of
    /// one that `unstored` returns. A replay does not run `unstored`.
    pub(crate) async fn apps_of(
        &self,
        states: &[StateRef],
        unstored: impl Future<Output = Result<Vec<SignedTransaction>, FlowError>>,
    ) -> Result<BTreeSet<String>, FlowError> {
        if states.is_empty() {
            return Ok(BTreeSet::new());
        }
        let load = async {
            let unstored = BTreeMap::from_iter(unstored.await?.into_iter().map(|it| (it.id(), it)));
            let mut apps = BTreeSet::new();
            let mut stored = BTreeSet::new();
            for state in states {
                let producer = unstored.get(&state.tx);
                match producer.and_then(|it| it.wire().outputs().get(state.index as usize)) {
                    Some(output) => apps.insert(app_of(&output.contract.name).to_owned()),
                    None => stored.insert(*state),
                };
            }
            if !stored.is_empty() {
                let loaded = self.stored_states(Vec::from_iter(stored)).await?;
                apps.extend(loaded.iter().map(|it| app_of(&it.state.contract.name).to_owned()));
            }
            Ok::<_, FlowError>(canonical::encode(&apps))
        };
        let bytes = self.in_round(load).await?;
        borsh::from_slice(&bytes).map_err(|error| {
            FlowError::NeedsOperator(format!("cannot decode a list of applications: {error}"))
        })
    }
}
