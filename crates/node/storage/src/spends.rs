//! The notary's decision rule, and the rows that its decisions add. Both the database provider and
//! the replicas of a notary cluster use them. This module does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use quorate_ledger::{ConsumingTx, StateRef, Timestamp, TxId};

/// The setting whose presence means that the spent states are sealed.
pub(crate) const SEALED_SETTING: &str = "notarySealed";

/// The notary's decision on a notarisation request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NotaryResult {
    /// The inputs are recorded as spent by this transaction, either by this request or by an
    /// earlier one.
    Committed,
    /// Other transactions have spent some of the input or reference states. Nothing was written.
    Conflict(BTreeMap<StateRef, ConsumingTx>),
    /// The current time is outside the transaction's time window. Nothing was written.
    OutsideTimeWindow,
    /// The uniqueness provider cannot decide now, and the request should be repeated. It may still
    /// be committed. The store itself never returns this.
    Undecided,
}

/// The notarised transactions and spent states that a set of decisions depends on.
#[derive(Debug, Clone, Default)]
pub struct KnownSpends {
    pub(crate) notarised: BTreeSet<TxId>,
    pub(crate) spent: BTreeMap<StateRef, TxId>,
}

impl KnownSpends {
    /// Creates the value from the notarised transactions, and the spent states with their consumers.
    pub fn new(notarised: BTreeSet<TxId>, spent: BTreeMap<StateRef, TxId>) -> Self {
        Self { notarised, spent }
    }

    /// Decides a request without recording it. A transaction that is already notarised is committed
    /// again, even outside its time window or after its reference states were spent.
    pub fn decide(
        &self,
        tx: TxId,
        inputs: &[StateRef],
        references: &[StateRef],
        within_time_window: bool,
    ) -> NotaryResult {
        if self.notarised.contains(&tx) {
            return NotaryResult::Committed;
        }
        let inputs = inputs.iter().map(|state| (state, false));
        let references = references.iter().map(|state| (state, true));
        let consumed: BTreeMap<StateRef, ConsumingTx> = inputs
            .chain(references)
            .filter_map(|(state, as_reference)| {
                let consumer = *self.spent.get(state)?;
                Some((*state, ConsumingTx::new(consumer, as_reference)))
            })
            .collect();
        if !consumed.is_empty() {
            return NotaryResult::Conflict(consumed);
        }
        if !within_time_window {
            return NotaryResult::OutsideTimeWindow;
        }
        NotaryResult::Committed
    }

    /// Records a transaction that [`decide`](Self::decide) has committed. Returns the newly spent
    /// states without duplicates, or `None` if the transaction was already notarised.
    pub fn record(&mut self, tx: TxId, inputs: &[StateRef]) -> Option<Vec<StateRef>> {
        if !self.notarised.insert(tx) {
            return None;
        }
        let inputs = inputs.iter().copied();
        let newly_spent = inputs.filter(|input| self.spent.insert(*input, tx).is_none());
        Some(newly_spent.collect())
    }
}

/// A transaction that the notary has committed.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct NotarisedTransaction {
    /// The id of the transaction.
    pub tx: TxId,
    /// The X.500 name of the party that requested notarisation.
    pub requester: String,
    /// The requester's signature over the request. Empty if a notary recovery added the row.
    pub request_signature: Vec<u8>,
    /// The time of the decision.
    pub committed_at: Timestamp,
}

/// What one page adds to a history. The Borsh encoding is a stored format.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Spends {
    /// The newly notarised transactions.
    pub transactions: Vec<NotarisedTransaction>,
    /// The newly spent states, each with its consumer, which need not be in `transactions`.
    pub states: Vec<(StateRef, TxId)>,
}

impl Spends {
    pub(crate) fn encode(&self) -> Vec<u8> {
        borsh::to_vec(self).expect("a page has fewer than 2^32 rows")
    }
}

/// The length and digest of a history. Equal heads mean equal histories.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HistoryHead {
    /// The number of pages.
    pub pages: u64,
    /// The SHA-256 hash of the previous head's digest and the last page's encoded [`Spends`].
    pub digest: SecureHash,
}

impl HistoryHead {
    /// The head of a history without pages.
    pub const EMPTY: Self = Self { pages: 0, digest: SecureHash::ZERO };

    /// Returns the head after a page with `spends` is appended.
    #[must_use]
    pub fn after(self, spends: &Spends) -> Self {
        Self {
            pages: self.pages.saturating_add(1),
            digest: SecureHash::sha256_parts(&[self.digest.as_bytes(), &spends.encode()]),
        }
    }
}

/// One page of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryPage {
    /// The head of the history that ends with this page.
    pub head: HistoryHead,
    /// The rows that the page adds.
    pub spends: Spends,
}

/// The changes that one commit makes to a replica.
#[derive(Debug, Clone, Default)]
pub struct ReplicaUpdate {
    /// The pages to append, in order.
    pub pages: Vec<HistoryPage>,
    /// The new checkpoint, or `None` to keep the stored one.
    pub checkpoint: Option<Vec<u8>>,
    /// The channel's new configuration, or `None` to keep the stored one.
    pub configuration: Option<Arc<[u8]>>,
}

/// Changes the replica, unless another commit has changed it since it was read.
#[derive(Debug)]
pub struct ReplicaCommit {
    /// The version that the replica must have. Otherwise the unit of work is rejected with
    /// [`RejectionError::ReplicaChanged`](crate::RejectionError::ReplicaChanged). The commit
    /// increments the version.
    pub version: u64,
    /// The changes.
    pub update: ReplicaUpdate,
}
