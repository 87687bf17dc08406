//! The history that moves between the database and an archive file. The `archive` module reads it,
//! and `apply/archive` writes it.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::StatesToRecord;
use quorate_identity::SecureHash;
use quorate_ledger::{AttachmentId, SignedTransaction, Timestamp, TxId};

/// A final transaction with its rows in the vault. Its encoding is part of the archive format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchivedTransaction {
    /// The transaction with its signatures.
    pub transaction: SignedTransaction,
    /// Which of its outputs the vault kept.
    pub visibility: StatesToRecord,
    /// The time at which it became final, by the database's clock.
    pub recorded_at: Timestamp,
    /// Its outputs in the vault, ordered by index.
    pub states: Vec<ArchivedState>,
}

/// A consumed vault state, without the content that its transaction has. Its encoding is part of
/// the archive format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchivedState {
    /// The index among the transaction's outputs.
    pub index: u32,
    /// The position of the vault update that produced the state.
    pub produced_position: i64,
    /// The time of that update.
    pub produced_at: Timestamp,
    /// The position of the vault update that consumed the state.
    pub consumed_position: i64,
    /// The time of that update.
    pub consumed_at: Timestamp,
    /// The transaction that consumed the state.
    pub consumed_by: TxId,
}

/// A piece of an attachment, with the attachment's metadata. Its encoding is part of the archive format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchivedAttachment {
    /// The hash of the content.
    pub id: AttachmentId,
    /// The user or flow that uploaded the attachment.
    pub uploader: String,
    /// The time at which the attachment was stored.
    pub stored_at: Timestamp,
    /// The size of the whole attachment in bytes.
    pub size: u64,
    /// The total size of the earlier pieces.
    pub offset: u64,
    /// The bytes of this piece.
    pub content: Vec<u8>,
}

/// The random ID of one attempt to archive or to import. A database has at most one open run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunId(pub [u8; 16]);

/// A file into which history was pruned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ArchiveFile {
    /// The path to which it was written.
    pub path: String,
    /// The instance that has written it.
    pub instance: String,
    /// Its SHA-256 checksum.
    pub checksum: SecureHash,
    /// The number of its transactions that have left the database.
    pub pruned: u64,
}

/// One batch of history to delete, after it has been written to an archive file.
#[derive(Debug)]
pub struct Pruning {
    /// The run that has planned the batch. It must have been open since before the planning.
    pub run: RunId,
    /// The SHA-256 checksum of the archive file.
    pub checksum: SecureHash,
    /// The path of the archive file, for the operator.
    pub file: String,
    /// The transactions, each with the encoded proof of its spends if it has inputs.
    pub transactions: Vec<(TxId, Option<Vec<u8>>)>,
    /// The attachments that no remaining transaction names.
    pub attachments: Vec<AttachmentId>,
}

/// One batch of archived history to put back.
#[derive(Debug)]
pub struct Import {
    /// The open run.
    pub run: RunId,
    /// The transactions with their vault rows. Their attachments must be stored first.
    pub transactions: Vec<ArchivedTransaction>,
}
