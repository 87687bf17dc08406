//! The interface to the ordered log that the workers of a notary share.

use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::BoxStream;

/// The maximum size of a record, in bytes. The log must accept records of this size.
pub const MAX_RECORD_BYTES: usize = 4 * 1024 * 1024;

/// A block's place in the log, with everything that is needed to verify the blocks after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogPosition {
    /// The block's number. The first block is 0.
    pub block: u64,
    /// The hash to which the next block must refer.
    pub hash: [u8; 32],
    /// The log's configuration as of this block. Only the log interprets it.
    pub configuration: Arc<[u8]>,
}

/// A verified block of the log.
#[derive(Debug, Clone)]
pub struct LogBlock {
    /// The position from which to continue after this block.
    pub position: LogPosition,
    /// The records that workers wrote, in order. Data of other writers is left out.
    pub records: Vec<Vec<u8>>,
}

/// The reason why the log cannot be written or followed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogError {
    /// The record was not accepted, or the outcome is unknown. A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The log no longer contains a block that a worker has applied.
    #[error(
        "the channel has forked at block {block}: it no longer contains blocks that a worker has \
         applied, for example because the orderers were restored from a backup; keep the workers' \
         databases, because the channel now lacks spent states"
    )]
    Fork {
        /// The block that revealed the fork.
        block: u64,
    },
    /// The next block has been pruned.
    #[error(
        "block {block} has been pruned from the channel; stop the worker and run `quorate notary \
         snapshot restore` with a later snapshot"
    )]
    Pruned {
        /// The block that the worker needs.
        block: u64,
    },
    /// A block is authentic, but cannot be used.
    #[error("block {block} of the channel is invalid: {reason}")]
    InvalidBlock {
        /// The block's number.
        block: u64,
        /// What is wrong with the block.
        reason: String,
    },
}

/// A durable, totally ordered log of opaque records, such as an ordering channel.
pub trait Log: Send + Sync + 'static {
    /// Submits a record to one server. Success does not prove that the record will be ordered, and
    /// failure does not prove that it will not. The future may be dropped at any time. `is_retry`
    /// means that the previous submission was not ordered in time, so another server is preferred.
    ///
    /// # Errors
    /// Returns [`LogError::Unavailable`]. The other variants come only from [`Self::follow`].
    fn append(&self, record: Vec<u8>, is_retry: bool) -> BoxFuture<'static, Result<(), LogError>>;

    /// Yields every block after `after`, or from block 0, in order and without gaps.
    ///
    /// The stream reconnects by itself. It yields only permanent errors, and then ends. Blocks that
    /// are already downloaded are ready at once. Dropping the stream stops the download.
    fn follow(&self, after: Option<LogPosition>) -> BoxStream<'static, Result<LogBlock, LogError>>;

    /// Returns the number of blocks in the log, as far as known. It is 0 until a server has
    /// reported its height, which needs a stream from [`Self::follow`].
    fn height(&self) -> u64;

    /// Returns why no server delivers blocks, if that is the case and the log knows the cause.
    fn read_problem(&self) -> Option<String> {
        None
    }
}
