//! Keeps the notary's latest conflicts in memory, for operators.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_ledger::{StateRef, Timestamp, TxId};
use quorate_runtime::tasks::lock;
use quorate_storage::{NotaryEntry, NotaryResult};

const MAX_RECENT_CONFLICTS: usize = 20;

/// A request that was rejected because other transactions had spent its states. Workers send it to
/// each other, so its encoding must not change.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub struct Conflict {
    /// The start of the batch that decided the request.
    pub at: Timestamp,
    /// The party that sent the request.
    pub requester: X500Name,
    /// The rejected transaction.
    pub tx: TxId,
    /// The first of the states that were already spent.
    pub state: StateRef,
    /// The number of states that were already spent.
    pub state_count: u64,
}

/// The latest conflicts of one notary service. Clones share the list.
#[derive(Clone, Default)]
pub struct RecentConflicts(Arc<Mutex<VecDeque<Conflict>>>);

impl RecentConflicts {
    /// Returns the conflicts, newest first.
    pub fn list(&self) -> Vec<Conflict> {
        lock(&self.0).iter().cloned().collect()
    }

    pub(crate) fn record(&self, at: Timestamp, entries: &[NotaryEntry], results: &[NotaryResult]) {
        for (entry, result) in entries.iter().zip(results) {
            let NotaryResult::Conflict(states) = result else { continue };
            let mut states = states.keys().filter(|state| !state.is_marker());
            if let Some(state) = states.next() {
                let mut conflicts = lock(&self.0);
                conflicts.truncate(MAX_RECENT_CONFLICTS - 1);
                conflicts.push_front(Conflict {
                    at,
                    requester: entry.requester.clone(),
                    tx: entry.tx,
                    state: *state,
                    state_count: 1 + states.count() as u64,
                });
            }
        }
    }
}
