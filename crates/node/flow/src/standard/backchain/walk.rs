//! Collects the ancestors of transactions in breadth-first order, within the limits of a query.

use std::collections::{BTreeSet, VecDeque};

use quorate_ledger::{SignedTransaction, TxId};

use super::dependencies_of;
use crate::transfer::AncestorQuery;

/// A breadth-first walk that answers an [`AncestorQuery`]. The caller loads the transactions that
/// [`next_ids`](Self::next_ids) names, and adds those that belong in the result.
pub struct AncestorWalk {
    queue: VecDeque<TxId>,
    seen: BTreeSet<TxId>,
    found: Vec<SignedTransaction>,
    remaining_ids: usize,
    remaining_bytes: usize,
    /// Whether the peer has requested the result. It then gets a first transaction of any size.
    is_requested: bool,
}

impl AncestorWalk {
    /// Starts a walk at the IDs of `query`.
    pub fn new(query: &AncestorQuery) -> Self {
        let seen: BTreeSet<TxId> = query.ids.iter().copied().collect();
        Self {
            queue: seen.iter().copied().collect(),
            seen,
            found: Vec::new(),
            remaining_ids: query.max_transactions,
            remaining_bytes: query.max_bytes,
            is_requested: query.offered_to.is_none(),
        }
    }

    /// Returns the IDs of the next level, or `None` if the walk is complete.
    pub fn next_ids(&mut self) -> Option<Vec<TxId>> {
        let count = self.queue.len().min(self.remaining_ids);
        self.remaining_ids -= count;
        (count > 0).then(|| self.queue.drain(..count).collect())
    }

    /// Adds a transaction of the current level, and queues its parents. Returns false, and ends the
    /// walk, if the transaction does not fit.
    pub fn add(&mut self, transaction: SignedTransaction) -> bool {
        let parents = dependencies_of(&transaction).into_iter();
        let is_added = self.add_without_parents(transaction);
        if is_added {
            self.queue.extend(parents.filter(|id| self.seen.insert(*id)));
        }
        is_added
    }

    /// Like [`Self::add`], for a transaction whose parents the peer does not need.
    pub fn add_without_parents(&mut self, transaction: SignedTransaction) -> bool {
        let size = transaction.encoded_len();
        let is_exempt = self.is_requested && self.found.is_empty();
        if size > self.remaining_bytes && !is_exempt {
            self.remaining_ids = 0;
            return false;
        }
        self.remaining_bytes = self.remaining_bytes.saturating_sub(size);
        self.found.push(transaction);
        true
    }

    /// Returns the added transactions. Each was named in the query or follows one of its children.
    pub fn finish(self) -> Vec<SignedTransaction> {
        self.found
    }
}
