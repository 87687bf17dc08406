//! Lets a flow use the transactions that it has recorded in the current step, without a commit.
//!
//! A flow must always see its own recordings. By default, it therefore commits them before a
//! request that reads the store. The commit is left out in three cases:
//!
//! * The result follows from the step alone ([`StepOutput::reply_to`]).
//! * The request carries the recordings that it needs ([`StepOutput::attach_to`]).
//! * The recordings cannot affect the result ([`StepOutput::is_needed_by`]).
//!
//! The journal is the same in every case, so a replay does not depend on the choice.

use std::collections::BTreeSet;

use quorate_identity::PublicKey;
use quorate_ledger::vault::Criteria;
use quorate_ledger::{Account, SignedTransaction, StateAndRef, StateRef, TransactionState, TxId};

use super::StepOutput;
use crate::commit::{Finality, Recording, StatesToRecord};
use crate::journal::{HostRequest, LockQuery, LockTarget, Reply};

/// Maximum number of recordings that stay uncommitted across a request that reads the store.
const MAX_RECORDINGS: usize = 16;

/// Maximum size of those recordings, in bytes. A flow that verifies and records in a loop would
/// otherwise keep everything in memory.
const MAX_RECORDED_BYTES: usize = 256 * 1024;

impl StepOutput {
    /// Performs operation `sequence` if its result depends only on this step. `me` is a key whose
    /// states are relevant to the vault.
    pub(super) fn reply_to(
        &mut self,
        request: &HostRequest,
        sequence: u32,
        me: &PublicKey,
    ) -> Option<Reply> {
        if self.recordings.is_empty() || !self.is_within_limits() {
            return None;
        }
        match request {
            HostRequest::Transactions { ids, max_bytes } => {
                self.transactions(ids, *max_bytes).map(Reply::Transactions)
            }
            HostRequest::Lock(LockQuery {
                criteria, target: LockTarget::References(refs), ..
            }) if *criteria == Criteria::unconsumed() => {
                self.lock(refs, sequence, me).map(Reply::States)
            }
            _ => None,
        }
    }

    /// Adds the step's final transactions to a request that can use them in place of stored ones.
    pub(super) fn attach_to(&self, request: &mut HostRequest) {
        if let HostRequest::Verify { recorded, .. } = request
            && self.is_within_limits()
        {
            recorded.extend(self.finals().map(|it| it.transaction.clone()));
        }
        if let HostRequest::Ancestors(query) = request {
            query.recorded.extend(self.fully_signed().cloned());
        }
    }

    /// Returns true if the step must be committed before `request`, because the request may read
    /// what the step has recorded.
    pub(super) fn is_needed_by(&self, request: &HostRequest) -> bool {
        if self.piece.is_some() && request.reads_store() {
            return true;
        }
        if self.recordings.is_empty() || !request.reads_store() {
            return false;
        }
        if !self.is_within_limits() {
            return true;
        }
        let is_recorded = |id: TxId| self.recordings.iter().any(|it| it.transaction.id() == id);
        match request {
            // The request carries recorded parents. The transaction itself must be in the store,
            // because only a stored one is exempt from later changes of the network parameters.
            HostRequest::Verify { transaction, .. } => is_recorded(transaction.id()),
            HostRequest::MissingTransactions { ids, .. }
            | HostRequest::Unshown { ids, .. }
            | HostRequest::StaleSigners(ids)
            | HostRequest::Transactions { ids, .. } => ids.iter().copied().any(is_recorded),
            HostRequest::Account(_) => {
                let mut outputs = self.finals().flat_map(|it| it.transaction.wire().outputs());
                outputs.any(TransactionState::is::<Account>)
            }
            HostRequest::States { refs } => refs.iter().any(|state| is_recorded(state.tx)),
            _ => true,
        }
    }

    /// Returns true if the recordings are within the limits and came without attachments.
    fn is_within_limits(&self) -> bool {
        let sizes = self.recordings.iter();
        let sizes = sizes.map(|recording| recording.transaction.encoded_len());
        self.attachments.is_empty()
            && self.recordings.len() <= MAX_RECORDINGS
            && sizes.sum::<usize>() <= MAX_RECORDED_BYTES
    }

    fn finals(&self) -> impl Iterator<Item = &Recording> {
        let recordings = self.recordings.iter();
        recordings.filter(|recording| recording.finality == Finality::Final)
    }

    /// Returns the final transactions that can stand in for their stored copies. The store may hold
    /// signatures that a partly signed one lacks.
    fn fully_signed(&self) -> impl Iterator<Item = &SignedTransaction> {
        let transactions = self.finals().map(|recording| &recording.transaction);
        transactions.filter(|it| it.missing_signers().is_empty())
    }

    /// Loads transactions as the host would, or returns `None` if one of them needs the store.
    fn transactions(&self, ids: &[TxId], max_bytes: usize) -> Option<Vec<SignedTransaction>> {
        let mut found = Vec::<SignedTransaction>::new();
        let mut bytes = 0;
        for id in ids {
            if found.iter().any(|transaction| transaction.id() == *id) {
                continue;
            }
            let transaction = self.fully_signed().find(|it| it.id() == *id)?;
            bytes += transaction.encoded_len();
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            found.push(transaction.clone());
        }
        Some(found)
    }

    /// Soft-locks `refs` in production order if they are all unconsumed vault states that no other
    /// flow can know.
    ///
    /// That is true of a transaction whose salt is entropy that the flow drew in this step, because
    /// nothing of the step has left the flow. Any other transaction may already be in the store.
    /// A new issuance also counts after its deposit. The store checks that it is not final by then.
    fn lock(
        &mut self,
        refs: &[StateRef],
        sequence: u32,
        me: &PublicKey,
    ) -> Option<Vec<StateAndRef>> {
        let mut wanted: BTreeSet<StateRef> = refs.iter().copied().collect();
        let mut states = Vec::new();
        for recording in self.finals() {
            let wire = recording.transaction.wire();
            if wire.inputs().iter().any(|input| refs.contains(input)) {
                return None;
            }
            let mut drawn = self.entropy.iter();
            if !drawn.any(|entropy| entropy.as_bytes() == wire.privacy_salt()) {
                continue;
            }
            for output in wire.outputs_with_refs() {
                let is_in_vault = match recording.states {
                    StatesToRecord::None => false,
                    StatesToRecord::OnlyRelevant => output.state.has_host(me),
                    StatesToRecord::AllVisible => true,
                };
                if is_in_vault && wanted.remove(&output.reference) {
                    states.push(output);
                }
            }
        }
        if !wanted.is_empty() {
            return None;
        }
        for state in &states {
            self.locked.entry(state.reference).or_insert(sequence);
        }
        Some(states)
    }
}
