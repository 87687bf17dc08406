//! Loads states by their references.
//!
//! A node records an offer's backchain only after the application's check has accepted the offer. The
//! check must be able to read the inputs all the same, whichever of them this node had before.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::limits::MAX_LOAD_BYTES;
use quorate_ledger::{SignedTransaction, StateAndRef, StateRef, TxId, canonical};

use super::{Context, unexpected_reply};
use crate::error::FlowError;
use crate::journal::{HostRequest, Reply};
use crate::transfer::UnrecordedParents;

impl Context {
    /// Loads output states of stored transactions. In the check of a peer's transaction, it also loads
    /// those of that transaction's parents, and so its inputs and reference states.
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if any reference is unknown. Fails if the states exceed 64 MiB,
    /// or in a responder's check, if they exceed what is left of the peer's storage quota.
    pub async fn states(&self, refs: Vec<StateRef>) -> Result<Vec<StateAndRef>, FlowError> {
        let unrecorded = self.state.lock().unrecorded_parents().clone();
        if unrecorded.is_empty() {
            return self.stored_states(refs).await;
        }
        let bytes = Box::pin(self.in_round(self.encoded_states(&refs, unrecorded))).await?;
        let states: Vec<StateAndRef> = borsh::from_slice(&bytes).map_err(corrupt)?;
        // The journal does not have the arguments of a round.
        if !states.iter().map(|it| it.reference).eq(refs) {
            let reason = "the flow is not deterministic: its journal has other states than its code \
                          now loads; kill the flow";
            return Err(FlowError::NeedsOperator(reason.to_owned()));
        }
        Ok(states)
    }

    /// Runs `check` while [`Self::states`] also reads from `parents`.
    pub(crate) async fn with_parents<T>(
        &self,
        parents: UnrecordedParents,
        check: impl Future<Output = T>,
    ) -> T {
        self.state.lock().unrecorded_parents().push(parents);
        let result = check.await;
        self.state.lock().unrecorded_parents().pop();
        result
    }

    pub(super) async fn stored_states(
        &self,
        refs: Vec<StateRef>,
    ) -> Result<Vec<StateAndRef>, FlowError> {
        let reply = self.host_request(HostRequest::States { refs }).await?;
        expect_reply!(reply, Reply::States, "states")
    }

    async fn encoded_states(
        &self,
        refs: &[StateRef],
        unrecorded: Vec<UnrecordedParents>,
    ) -> Result<Vec<u8>, FlowError> {
        let ids = BTreeSet::from_iter(refs.iter().map(|it| it.tx));
        let mut parents = BTreeMap::new();
        for source in unrecorded {
            parents
                .extend(self.load_parents(source, &ids).await?.into_iter().map(|it| (it.id(), it)));
        }
        let is_stored = |it: &StateRef| !parents.contains_key(&it.tx);
        let stored = Vec::from_iter(refs.iter().copied().filter(is_stored));
        let stored =
            if stored.is_empty() { Vec::new() } else { self.stored_states(stored).await? };
        // Nothing is copied before it is known to fit.
        let mut stored = stored.iter();
        let mut states = Vec::with_capacity(refs.len());
        for reference in refs {
            let state = match parents.get(&reference.tx) {
                Some(parent) => parent.wire().outputs().get(reference.index as usize),
                None => stored.next().map(|it| &it.state),
            };
            let state =
                state.ok_or_else(|| FlowError::unknown(format_args!("state {reference}")))?;
            // This has the encoding of a `StateAndRef`.
            states.push((state, reference));
        }
        let bytes = borsh::object_length(&states).map_err(corrupt)?;
        if bytes as u64 > MAX_LOAD_BYTES {
            return Err(FlowError::internal(format!(
                "cannot load {bytes} bytes of states at once: the limit is {MAX_LOAD_BYTES} bytes"
            )));
        }
        // A reference costs a peer a few bytes, but the journal stores the whole state.
        if !self.state.lock().reserve_storage(bytes) {
            return Err(FlowError::failed(format!(
                "cannot load the {bytes} bytes of states that the transaction uses, because the \
                 sender's flows have used up their storage quota on this node; try again later"
            )));
        }
        Ok(canonical::encode(&states))
    }

    /// Returns at least those of `ids` that `source` has.
    async fn load_parents(
        &self,
        source: UnrecordedParents,
        ids: &BTreeSet<TxId>,
    ) -> Result<Vec<SignedTransaction>, FlowError> {
        match source {
            UnrecordedParents::Held(held) => Ok(held),
            UnrecordedParents::Staged(transfer, mut keys) => {
                keys.retain(|id, _| ids.contains(id));
                let entries = self.staged(transfer, keys.into_values().collect()).await?;
                entries.iter().map(|(_, value)| borsh::from_slice(value).map_err(corrupt)).collect()
            }
        }
    }
}

fn corrupt(error: std::io::Error) -> FlowError {
    FlowError::NeedsOperator(format!("cannot decode the inputs of an offered transaction: {error}"))
}
