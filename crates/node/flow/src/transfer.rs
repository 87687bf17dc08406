//! The data that flows and their node exchange during a backchain transfer. The protocol between
//! the peers is in [`standard`](crate::standard).

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;
use quorate_ledger::{SignedTransaction, TxId};
use serde::{Deserialize, Serialize};

/// The limits on backchain transfers, which protect a node from hostile peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackchainLimits {
    /// The maximum number of transactions that one transfer sends or receives.
    pub max_transactions: u64,
    /// The maximum total size of those transactions, and separately of their attachments, in bytes.
    pub max_bytes: u64,
    /// The maximum size of the staged data of all transfers with one peer, in bytes.
    pub max_staged_bytes_per_peer: u64,
}

impl Default for BackchainLimits {
    fn default() -> Self {
        Self { max_transactions: 1_000_000, max_bytes: 1 << 30, max_staged_bytes_per_peer: 4 << 30 }
    }
}

/// Selects final transactions and their nearest ancestors. See
/// [`AncestorWalk`](crate::standard::AncestorWalk).
#[derive(Debug, Clone, PartialEq)]
pub struct AncestorQuery {
    /// The transactions at which the walk starts.
    pub ids: Vec<TxId>,
    /// The maximum number of transactions to examine.
    pub max_transactions: usize,
    /// The size limit of the result, in bytes. Unless `offered_to` is set, the first transaction is
    /// included even if it exceeds the limit.
    pub max_bytes: usize,
    /// The peer that receives the result without having requested it. The walk then stops at
    /// transactions that the peer probably has, and may omit those that are expensive to read.
    pub offered_to: Option<X500Name>,
    /// The final transactions that the flow has recorded but not committed yet.
    pub recorded: Vec<SignedTransaction>,
}

/// The verified parents of an offered transaction that are not recorded yet.
#[derive(Clone)]
pub(crate) enum UnrecordedParents {
    Held(Vec<SignedTransaction>),
    /// The staging area of a transfer may have each parent under this key.
    Staged(TransferId, BTreeMap<TxId, Vec<u8>>),
}

/// The random ID of one side of a transfer. The flow ID does not suffice, because a peer chooses
/// the ID of a responder flow and could make it find the data of an earlier flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct TransferId(pub [u8; 16]);

/// What a flow is doing with the staged data of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferStatus {
    /// The flow sends a backchain.
    Sending,
    /// The flow receives, verifies or records a backchain.
    Receiving,
    /// The flow no longer needs the data.
    Finished,
}

/// The data that a step adds to the staging area of a transfer, which is a map of opaque keys and
/// values. The node deletes it once the transfer or the flow has finished.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StagedWrites {
    /// The transfer that owns the data.
    pub transfer: TransferId,
    /// The other side of the transfer, against whose limit the data counts.
    pub peer: X500Name,
    /// The status of the transfer after this step.
    pub status: TransferStatus,
    /// The distinct keys and their values. A value replaces an earlier one with the same key.
    pub entries: Vec<(Vec<u8>, Vec<u8>)>,
}

impl StagedWrites {
    /// Returns the number of bytes that count against the peer's limit. It includes an estimate of
    /// the database's overhead.
    pub fn size(&self) -> u64 {
        const ROW_OVERHEAD_BYTES: usize = 128;
        let entries = self.entries.iter();
        let sizes = entries.map(|(key, value)| key.len() + value.len() + ROW_OVERHEAD_BYTES);
        sizes.sum::<usize>() as u64
    }
}

/// How much of the staging area the transfers with one peer use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagingUsage {
    /// The total [size](StagedWrites::size) of the writes of all transfers that are not deleted,
    /// and of the peer's drafts of attachments.
    pub bytes: u64,
    /// The number of transfers of unfinished flows that are [receiving](TransferStatus::Receiving)
    /// and staged their first data before the given transfer did.
    pub ahead: u64,
}
