//! Creates and looks up the IDs of linear states.

use std::collections::BTreeSet;

use quorate_ledger::vault::{Criteria, StateStatus, VaultQuery};
use quorate_ledger::{LinearPointer, LinearState, SignedTransaction, StateAndRef, UniqueId};

use super::Context;
use crate::error::FlowError;

/// Maximum number of linear IDs in one vault query.
const IDS_PER_QUERY: usize = 100;

impl Context {
    /// Returns an unpredictable ID for a new [`LinearState`]. A replay returns the same ID.
    pub async fn unique_id(&self) -> Result<UniqueId, FlowError> {
        let mut bytes = [0; 16];
        bytes.copy_from_slice(&self.entropy().await?[..16]);
        Ok(UniqueId::from_bytes(bytes))
    }

    /// Returns the unconsumed vault state of type `S` with this linear ID, and its decoded value.
    /// The application must register `S` with [`state_type!`](crate::state_type).
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if there is no such state. Also fails if there are several,
    /// because one may be a forgery. See [`Self::check_linear_ids`].
    pub async fn linear_state<S: LinearState>(
        &self,
        id: UniqueId,
    ) -> Result<(StateAndRef, S), FlowError> {
        let state_type = S::TYPE;
        match &self.linear_states(state_type, &[id]).await?[..] {
            [] => Err(FlowError::unknown(format_args!(
                "an unconsumed {state_type} with linear id {id}"
            ))),
            [state] => match state.read() {
                Ok(value) => Ok((state.clone(), value)),
                Err(error) => Err(FlowError::internal(error.to_string())),
            },
            [first, second, ..] => Err(FlowError::internal(format!(
                "the linear id {id} is ambiguous: the unconsumed states {} and {} both have it; \
                 select the {state_type} by its reference",
                first.reference, second.reference
            ))),
        }
    }

    /// Returns the unconsumed vault state to which `pointer` points, and its decoded value. It ignores
    /// the states of other creators with the same ID. To let a contract
    /// [read the state](quorate_ledger::LedgerTransaction::follow), add it as a reference state.
    ///
    /// ```
    /// # use quorate_flow::prelude::*;
    /// # async fn example<Vehicle: LinearState>(
    /// #     ctx: Context, builder: TransactionBuilder, pointer: LinearPointer<Vehicle>,
    /// # ) -> Result<(), FlowError> {
    /// let (state, vehicle) = ctx.follow(&pointer).await?;
    /// let builder = builder.add_reference(&state);
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if there is no such state. Also fails if the creator has used the
    /// ID twice, and with the errors of [`Self::query_of`].
    pub async fn follow<S: LinearState>(
        &self,
        pointer: &LinearPointer<S>,
    ) -> Result<(StateAndRef, S), FlowError> {
        let mut states = self.query_of::<S>(Criteria::LinearIds(vec![pointer.id])).await?;
        states.retain(|(_, state)| pointer.points_to(state));
        if let [(first, _), (second, _), ..] = &states[..] {
            return Err(FlowError::internal(format!(
                "both {} and {} are an unconsumed {pointer}; ask the creator to consume one",
                first.reference, second.reference
            )));
        }
        states.pop().ok_or_else(|| FlowError::unknown(format_args!("an unconsumed {pointer}")))
    }

    /// Refuses a transaction if an output of type `S` has the linear ID of an unconsumed vault
    /// state that the transaction does not consume. Call it before accepting a peer's transaction.
    ///
    /// Two concurrent flows can both pass the check, so it protects only recorded states.
    pub async fn check_linear_ids<S: LinearState>(
        &self,
        transaction: &SignedTransaction,
    ) -> Result<(), FlowError> {
        if self.account_scope().is_some() {
            return Err(FlowError::internal(
                "the flow of a limited RPC user cannot see all linear ids; check them in a responder",
            ));
        }
        let tx = transaction.id();
        let wire = transaction.wire();
        let invalid = |reason| FlowError::Verification { tx, reason };
        let ids: Vec<UniqueId> = match wire.outputs_of::<S>() {
            Ok(outputs) => outputs.iter().map(S::linear_id).collect(),
            Err(error) => return Err(invalid(error.to_string())),
        };
        let inputs: BTreeSet<_> = wire.inputs().iter().collect();
        let is_other = |it: &StateAndRef| it.reference.tx != tx && !inputs.contains(&it.reference);
        for ids in ids.chunks(IDS_PER_QUERY) {
            if self.linear_states(S::TYPE, ids).await?.iter().any(is_other)
                && !self.is_late_delivery::<S>(transaction, ids).await?
            {
                let reason = format!("an output reuses the linear id of another {}", S::TYPE);
                return Err(invalid(reason));
            }
        }
        Ok(())
    }

    /// Returns whether a final transaction continues or has produced vault states with all `ids`.
    /// An informed party can receive it after its successors, or twice.
    async fn is_late_delivery<S: LinearState>(
        &self,
        transaction: &SignedTransaction,
        ids: &[UniqueId],
    ) -> Result<bool, FlowError> {
        if !transaction.missing_signers().is_empty() {
            return Ok(false);
        }
        let wire = transaction.wire();
        let outputs = wire.outputs_with_refs().into_iter().map(|output| output.reference);
        let states = Vec::from_iter(outputs.chain(wire.inputs().iter().copied()));
        let mut unknown = BTreeSet::from_iter(ids.iter().copied());
        for states in states.chunks(IDS_PER_QUERY) {
            let criteria = Criteria::of_type(S::TYPE).and(Criteria::Refs(states.to_vec()));
            let mut query = VaultQuery::new(criteria.and(Criteria::Status(StateStatus::All)));
            loop {
                let page = self.query(query.clone()).await?;
                for state in page.states.iter().filter_map(|it| it.state.read::<S>().ok()) {
                    unknown.remove(&state.linear_id());
                }
                if page.next.is_none() {
                    break;
                }
                query.page.after = page.next;
            }
        }
        Ok(unknown.is_empty())
    }

    /// Returns unconsumed states with these IDs: one more than there are IDs, at most.
    async fn linear_states(
        &self,
        state_type: &str,
        ids: &[UniqueId],
    ) -> Result<Vec<StateAndRef>, FlowError> {
        let criteria = Criteria::of_type(state_type).and(Criteria::LinearIds(ids.to_vec()));
        let mut query = VaultQuery::new(criteria);
        query.page.skip_total = true;
        let mut states = Vec::new();
        // Large states shorten a page, and must not hide a duplicate.
        loop {
            query.page.size = (ids.len() + 1 - states.len()) as u32;
            let page = self.query(query.clone()).await?;
            states.extend(page.states.into_iter().map(|found| found.state));
            if page.next.is_none() || states.len() > ids.len() {
                return Ok(states);
            }
            query.page.after = page.next;
        }
    }
}
