//! The failures of one channel. They stop that channel and leave the others running.

use std::io;
use std::path::PathBuf;

use quorate_blockstore::StoreError;
use quorate_runtime::tasks::TaskFailure;

use super::consenter::StartError;
use super::incarnation::IncarnationError;
use crate::api::participation::JoinError;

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
