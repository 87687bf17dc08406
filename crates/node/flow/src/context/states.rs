//! Loads states by their references.
//!
//! A node records an offer's backchain only after the application's check has accepted the offer. The
//! check must be able to read the inputs all the same, whichever of them this node had before.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::limits::MAX_TRANSACTION_BYTES;
use quorate_ledger::{SignedTransaction, StateAndRef, StateRef, TxId, canonical};

use super::{Context, unexpected_reply};
use crate::error::FlowError;
use crate::journal::{HostRequest, Reply};
use crate::transfer::UnrecordedParents;

/// Maximum size of the states that one call loads during a check, in bytes. The peer chooses them, and
/// must not make the journal grow faster than it could with messages.
const MAX_CHECKED_BYTES: usize = MAX_TRANSACTION_BYTES;

impl Context {
    /// Loads output states of stored transactions. In the check of a peer's transaction, it also loads
    /// that transaction's inputs and reference states, up to about 7 MiB in one call.
    ///
    /// # Errors
    /// Returns [`FlowError::Unknown`] if any reference is unknown.
    pub async fn states(&self, refs: Vec<StateRef>) -> Result<Vec<StateAndRef>, FlowError> {
        let unrecorded = self.state.lock().unrecorded_parents().clone();
        if unrecorded.is_empty() {
            return self.stored_states(refs).await;
        }
        let bytes = Box::pin(self.in_round(self.encoded_states(&refs, unrecorded))).await?;
        borsh::from_slice(&bytes).map_err(corrupt)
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
        let mut stored = stored.into_iter();
        // The encoding of a list, built so that it can stop at the limit.
        let mut bytes = canonical::encode(&(refs.len() as u32));
        for reference in refs {
            let state = match parents.get(&reference.tx) {
                Some(parent) => parent.wire().output(reference.index),
                None => stored.next(),
            };
            let state =
                state.ok_or_else(|| FlowError::unknown(format_args!("state {reference}")))?;
            bytes.extend(canonical::encode(&state));
            if bytes.len() > MAX_CHECKED_BYTES {
                return Err(FlowError::failed(format!(
                    "cannot check a transaction whose inputs and reference states exceed \
                     {MAX_CHECKED_BYTES} bytes; split it into smaller transactions"
                )));
            }
        }
        Ok(bytes)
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
