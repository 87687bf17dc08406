//! The failures of one channel. They stop that channel and leave the others running.

use std::io;
use std::path::PathBuf;

use quorate_blockstore::StoreError;
use quorate_consensus::{GroupError, WalError};
use quorate_fabric::config::ConfigError;
use quorate_fabric::{BlockNumber, block};
use quorate_runtime::tasks::TaskFailure;

use super::incarnation::IncarnationError;
use crate::api::participation::JoinError;
use crate::channel::SetupError;
use crate::channel::consenters::ConsentersError;

/// The reason why a channel cannot be opened, joined, followed or removed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ChannelError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// A background task that does a channel's disk I/O panicked or never ran, so its work may be
    /// incomplete.
    #[error(transparent)]
    Task(#[from] TaskFailure),
    #[error("the channel's join block is invalid")]
    InvalidJoinBlock(#[source] JoinError),
    #[error("the channel's join block belongs to channel {0}")]
    ForeignJoinBlock(String),
    #[error("the genesis block was not written to the channel's ledger")]
    GenesisNotWritten,
    #[error("cannot remove {}", .dir.display())]
    RemoveDir { dir: PathBuf, source: io::Error },
}

/// The reason why a channel on disk cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The channel's block store failed while the channel was being started.
    #[error("cannot access the ledger")]
    Store(#[from] StoreError),
    /// The ledger contains no configuration block.
    #[error(
        "the ledger has {height} blocks but no configuration block: remove the channel and \
         join it again"
    )]
    NoConfiguration {
        /// The number of blocks in the ledger.
        height: BlockNumber,
    },
    /// A block in the ledger cannot be decoded.
    #[error("cannot decode block {number} of the ledger")]
    Block {
        /// The number of the block that cannot be decoded.
        number: BlockNumber,
        /// The reason why the block cannot be decoded.
        source: block::BlockError,
    },
    /// The channel configuration is invalid.
    #[error("the configuration in block {number} is invalid")]
    Config {
        /// The number of the configuration block.
        number: BlockNumber,
        /// The reason why the channel configuration is invalid.
        source: ConfigError,
    },
    /// The block metadata and the configuration disagree on the consenters.
    #[error("cannot determine the channel's consenter set")]
    Consenters(#[from] ConsentersError),
    /// The Raft group cannot be created or recovered.
    #[error("cannot start the channel's Raft group")]
    Group(#[from] GroupError),
    /// The WAL cannot be read.
    #[error("cannot read the WAL")]
    Log(#[from] WalError),
    /// The file that stores the Raft group's ID cannot be read or written.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The snapshot directory cannot be opened.
    #[error("cannot open the channel's snapshot directory")]
    Snapshots(#[source] std::io::Error),
    /// The channel's ordering state cannot be built from its configuration and newest block.
    #[error(transparent)]
    Setup(#[from] SetupError),
}

/// Like [`quorate_runtime::tasks::blocking`], but returns the work's error and its panic as one
/// type.
pub(super) async fn try_blocking<T, E>(
    name: &str,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, ChannelError>
where
    T: Send + 'static,
    E: Into<ChannelError> + Send + 'static,
{
    let outcome = quorate_runtime::tasks::blocking(name, work).await?;
    outcome.map_err(Into::into)
}
