//! The error type of the block store.

use std::path::{Path, PathBuf};

use quorate_fabric::BlockNumber;

/// An error from opening, reading or appending to a ledger.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation failed, for example because the disk is full.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The failed operation as a verb, for example `write`, `read` or `sync`.
        operation: &'static str,
        /// The path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// A block file is missing or contains bytes that are not a valid block of this chain.
    #[error(
        "block file {} is corrupt at offset {offset}: {reason}; restore the ledger of \
         channel {channel:?} from a backup, or delete its directory and join the channel \
         again",
        path.display()
    )]
    Corrupt {
        /// The name of the affected channel.
        channel: String,
        /// The path of the block file.
        path: PathBuf,
        /// The byte offset of the corrupt record in the file.
        offset: u64,
        /// A description of the corruption.
        reason: String,
    },
    /// The block index has no valid entry for a block. If the index file is deleted, it is rebuilt
    /// from the block files.
    #[error(
        "the block index {} has no valid entry for block {number}; delete the index file and \
         restart the orderer",
        path.display()
    )]
    CorruptIndex {
        /// The path of the index file.
        path: PathBuf,
        /// The number of the block that could not be located.
        number: u64,
    },
    /// The requested block was pruned.
    #[error(
        "block {number} of channel {channel:?} was pruned; the first available block is \
         {first}, and older blocks are in the archive"
    )]
    Pruned {
        /// The channel name.
        channel: String,
        /// The number of the requested block.
        number: BlockNumber,
        /// The number of the first block that is still available.
        first: BlockNumber,
    },
    /// Another process has locked the ledger directory.
    #[error(
        "the ledgers in {} are in use by {holder}; stop that process, or set a different \
         FileLedger.Location",
        location.display()
    )]
    InUse {
        /// The ledger directory.
        location: PathBuf,
        /// A description of the process that holds the lock, with its PID if known.
        holder: String,
    },
    /// The block to append is not the next block of the chain.
    #[error("cannot append block {number} to channel {channel:?}: {reason}")]
    NotNextBlock {
        /// The channel name.
        channel: String,
        /// The number of the rejected block.
        number: BlockNumber,
        /// The reason why the block cannot follow the chain's newest block.
        reason: String,
    },
    /// An earlier file operation on this ledger failed. The state on disk is unknown, so all writes
    /// fail until the process is restarted.
    #[error(
        "the ledger of channel {channel:?} stopped after an error ({reason}); fix the disk \
         problem and restart the orderer"
    )]
    Stopped {
        /// The channel name.
        channel: String,
        /// The error that stopped the ledger.
        reason: String,
    },
    /// The channel was removed while the caller still held its block store.
    #[error("channel {channel:?} was removed")]
    Removed {
        /// The channel name.
        channel: String,
    },
    /// The channel name is not valid as the name of a ledger directory.
    #[error("invalid channel name {name:?}: {reason}")]
    InvalidName {
        /// The rejected name.
        name: String,
        /// The rule that the name violates.
        reason: String,
    },
}

impl StoreError {
    pub(super) fn io(
        operation: &'static str,
        path: impl AsRef<Path>,
        source: std::io::Error,
    ) -> Self {
        Self::Io {
            operation,
            path: path.as_ref().to_owned(),
            source,
        }
    }
}
