//! The error type of the block store.

use std::io;
use std::path::{Path, PathBuf};

use quorate_fabric::BlockNumber;

/// An error from opening, reading or appending to a ledger.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation failed, for example because the disk is full.
    #[error("cannot {operation} {}", path.display())]
    Io {
        /// The failed file operation as a verb, for example `write`, `read` or `sync`.
        operation: &'static str,
        /// The ledger file or directory on which the I/O operation failed.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A block file is missing or contains bytes that are not a valid block of this chain.
    #[error(
        "block file {} is corrupt at offset {offset}: {reason}; restore the ledger of \
         channel {channel:?} from a backup, or delete its directory and join the channel \
         again",
        path.display()
    )]
    Corrupt {
        /// The name of the channel whose ledger is corrupt.
        channel: String,
        /// The path of the corrupt or missing ledger file.
        path: PathBuf,
        /// The byte offset of the corrupt record in the file.
        offset: u64,
        /// A description of what is corrupt in the ledger file.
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
        /// The path of the corrupt block index file.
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
        /// The name of the channel whose old blocks were pruned.
        channel: String,
        /// The number of the block that was requested but had been pruned.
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
        /// The ledger directory that another process has locked.
        location: PathBuf,
        /// A description of the process that holds the lock, with its PID if known.
        holder: String,
    },
    /// A running Fabric orderer has locked this WAL segment.
    #[error(
        "{} is in use by another process; stop Fabric's orderer, or set a different \
         Consensus.WALDir",
        .0.display()
    )]
    WalInUse(PathBuf),
    /// The block to append is not the next block of the chain.
    #[error("cannot append block {number} to channel {channel:?}: {reason}")]
    NotNextBlock {
        /// The name of the channel to which the block could not be appended.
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
        /// The name of the channel whose ledger no longer accepts writes.
        channel: String,
        /// The error that stopped the ledger.
        reason: String,
    },
    /// The channel was removed while the caller still held its block store.
    #[error("channel {channel:?} was removed")]
    Removed {
        /// The name of the removed channel.
        channel: String,
    },
    /// The channel name is not valid as the name of a ledger directory.
    #[error("invalid channel name {name:?}: {reason}")]
    InvalidName {
        /// The rejected channel name.
        name: String,
        /// The naming rule that the channel name violates.
        reason: String,
    },
}

impl StoreError {
    pub(super) fn io(operation: &'static str, path: impl AsRef<Path>, source: io::Error) -> Self {
        Self::Io { operation, path: path.as_ref().to_owned(), source }
    }

    pub(super) fn corrupt(channel: &str, path: &Path, offset: u64, reason: &str) -> Self {
        Self::Corrupt {
            channel: channel.to_owned(),
            path: path.to_owned(),
            offset,
            reason: reason.to_owned(),
        }
    }
}

/// Converts an I/O error to a [`StoreError::Io`] that names the operation and the file.
pub(super) trait IoContext<T> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T, StoreError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, operation: &'static str, path: &Path) -> Result<T, StoreError> {
        self.map_err(|error| StoreError::io(operation, path, error))
    }
}
