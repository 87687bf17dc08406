//! The format of an archive file.
//!
//! A file is [`MAGIC`] followed by frames. A frame is the length of a record as a little-endian
//! `u32`, the record in Borsh, and the SHA-256 hash of all earlier bytes of the file. The first
//! record is the [`ArchiveHeader`]. The others are [`Record`]s, of which the last is `End`. A
//! transaction follows its attachments and those of its parents that are in the file. The pieces of
//! an attachment are consecutive records.
//!
//! The hashes detect damage before a record is used. They do not authenticate a file, so every
//! length and text is treated as hostile.

use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::SecureHash;
use quorate_identity::hash::{HASH_BYTES, Hasher};
use quorate_ledger::limits::{MAX_ATTACHMENT_BYTES, MAX_VALUE_BYTES};
use quorate_ledger::{AttachmentId, SignaturesError, Timestamp, TxId};
use quorate_storage::{
    ArchivedAttachment, ArchivedTransaction, FrameError, FrameReader, FrameWriter,
};

/// The first bytes of an archive. The last one is the version of the format.
const MAGIC: [u8; 8] = *b"QRTARCH\x01";

/// The maximum size of a record in bytes. It covers the largest transaction with its vault rows.
const MAX_RECORD_BYTES: usize = MAX_VALUE_BYTES + 1024 * 1024;

/// The description at the start of an archive.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ArchiveHeader {
    /// The legal name of the node.
    pub node: String,
    /// The time at which the archive was made.
    pub created_at: Timestamp,
    /// All history in the archive is older than this.
    pub cutoff: Timestamp,
}

/// The content of a frame after the header. The order of the variants is part of the format.
#[derive(Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum Record {
    End,
    Attachment(ArchivedAttachment),
    Transaction(TxId, ArchivedTransaction),
}

/// The reason why an archive file cannot be written or used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// The file system failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The file does not start like an archive of this format.
    #[error("it is not an archive, or a later release wrote it")]
    UnknownFormat,
    /// The file is truncated or has been changed.
    #[error("it is damaged at byte {offset}: {reason}; use another copy")]
    Damaged {
        /// The position of the damaged frame in the file.
        offset: u64,
        /// What is wrong with the frame.
        reason: &'static str,
    },
    /// The file was replaced or overwritten between its verification and its import.
    #[error("it has changed since it was verified; run the command again with an unchanged copy")]
    Changed,
    /// A transaction lacks a required signature, or has an invalid one.
    #[error(transparent)]
    Signatures(#[from] Box<SignaturesError>),
}

impl From<FrameError> for FileError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Io(error) => Self::Io(error),
            FrameError::Damaged { offset, reason } => Self::Damaged { offset, reason },
        }
    }
}

/// Writes an archive. The file is valid only after [`Encoder::finish`].
pub(crate) struct Encoder<W> {
    frames: FrameWriter<W>,
}

impl<W: Write> Encoder<W> {
    pub(crate) fn new(output: W, header: &ArchiveHeader) -> io::Result<Self> {
        let mut encoder = Self::without_header(output)?;
        encoder.write_frame(&borsh::to_vec(header)?)?;
        Ok(encoder)
    }

    pub(crate) fn without_header(output: W) -> io::Result<Self> {
        Ok(Self { frames: FrameWriter::new(output, &MAGIC)? })
    }

    pub(crate) fn append(&mut self, record: &Record) -> io::Result<()> {
        self.write_frame(&borsh::to_vec(record)?)
    }

    /// Ends and flushes the file, and returns its SHA-256 checksum.
    pub(crate) fn finish(mut self) -> io::Result<SecureHash> {
        self.append(&Record::End)?;
        let checksum = self.frames.checksum();
        self.frames.into_inner().flush()?;
        Ok(checksum)
    }

    pub(crate) fn write_frame(&mut self, record: &[u8]) -> io::Result<()> {
        self.frames.write_frame(record)?;
        let hash = self.frames.checksum();
        self.frames.write_bytes(hash.as_bytes())
    }
}

/// Reads records, and checks everything except signatures.
pub(crate) struct Decoder<R> {
    frames: FrameReader<R>,
    incomplete: Option<IncompleteAttachment>,
}

/// The pieces so far of an attachment that has more.
struct IncompleteAttachment {
    /// The id, the size and the offset that the next piece must have.
    next: (AttachmentId, u64, u64),
    hasher: Hasher,
}

impl<R: Read> Decoder<R> {
    pub(crate) fn new(input: R) -> Result<(Self, ArchiveHeader), FileError> {
        let mut decoder = Self { frames: FrameReader::new(input), incomplete: None };
        if decoder.frames.read_up_to(MAGIC.len())? != MAGIC {
            return Err(FileError::UnknownFormat);
        }
        let header: ArchiveHeader = decoder.read_frame()?;
        if header.node.contains(char::is_control) {
            return Err(decoder.damaged("the node's name contains control characters"));
        }
        Ok((decoder, header))
    }

    /// Returns the next record. Do not call it again after [`Record::End`].
    pub(crate) fn next_record(&mut self) -> Result<Record, FileError> {
        let record: Record = self.read_frame()?;
        let fault = match &record {
            Record::Attachment(piece) => match self.add_piece(piece) {
                true => return Ok(record),
                false => "an attachment does not match its id",
            },
            _ if self.incomplete.is_some() => "an attachment is incomplete",
            Record::End if !self.frames.read_up_to(1)?.is_empty() => "data follows the last record",
            Record::Transaction(id, archived) if archived.transaction.id() != *id => {
                "a transaction does not match its id"
            }
            Record::Transaction(_, archived) if !has_valid_states(archived) => {
                "a transaction's vault states are not among its outputs"
            }
            _ => return Ok(record),
        };
        Err(self.damaged(fault))
    }

    /// Returns whether `piece` begins or continues an attachment, whose hash is correct if it ends.
    fn add_piece(&mut self, piece: &ArchivedAttachment) -> bool {
        let first =
            || IncompleteAttachment { next: (piece.id, piece.size, 0), hasher: Hasher::default() };
        let IncompleteAttachment { next, mut hasher } =
            self.incomplete.take().unwrap_or_else(first);
        if next != (piece.id, piece.size, piece.offset) || piece.size > MAX_ATTACHMENT_BYTES as u64
        {
            return false;
        }
        hasher.update(&piece.content);
        let end = piece.offset + piece.content.len() as u64;
        if end < piece.size {
            let next = (piece.id, piece.size, end);
            self.incomplete = Some(IncompleteAttachment { next, hasher });
            return !piece.content.is_empty();
        }
        end == piece.size && AttachmentId::new(hasher.hash()) == piece.id
    }

    /// Returns the number of bytes that have been read.
    pub(crate) fn position(&self) -> u64 {
        self.frames.position()
    }

    /// Returns the SHA-256 checksum of the bytes that have been read.
    pub(crate) fn checksum(&self) -> SecureHash {
        self.frames.checksum()
    }

    fn read_frame<T: BorshDeserialize>(&mut self) -> Result<T, FileError> {
        let record = self.frames.read_frame(MAX_RECORD_BYTES)?;
        let expected = self.frames.checksum();
        if self.frames.read_exactly(HASH_BYTES)? != expected.as_bytes() {
            return Err(self.damaged("a record does not match its checksum"));
        }
        borsh::from_slice(&record).map_err(|_| self.damaged("a record cannot be decoded"))
    }

    fn damaged(&self, reason: &'static str) -> FileError {
        self.frames.damaged(reason).into()
    }
}

/// Returns whether the vault states name distinct outputs of the transaction, in ascending order.
fn has_valid_states(archived: &ArchivedTransaction) -> bool {
    let states = &archived.states;
    let outputs = archived.transaction.wire().outputs();
    states.is_sorted_by(|a, b| a.index < b.index)
        && states.iter().all(|it| (it.index as usize) < outputs.len())
}

#[cfg(test)]
mod tests;
