//! The errors of archiving.

use std::path::{Path, PathBuf};

use quorate_flow::HostError;
use quorate_ledger::TxId;
use quorate_runtime::tasks::TaskFailure;
use quorate_storage::{CommitError, RejectionError};

use crate::file::FileError;

/// The reason why history was not archived, verified or imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// Only one job can be unfinished.
    #[error(
        "the node is still archiving or importing; wait for that with `quorate node archive`, or \
         add --cancel to stop it"
    )]
    Busy,
    /// A job can name only paths that are valid UTF-8.
    #[error("the path is not valid UTF-8; rename it")]
    InvalidPath,
    /// The directory for the archive files is missing.
    #[error("the directory {} does not exist; create it on every instance", .0.display())]
    MissingDirectory(PathBuf),
    /// An archive was removed or changed while history was being pruned into it.
    #[error(
        "{} was moved, deleted or changed while the node pruned its history, so the node has \
         stopped pruning. It may be the only copy of what is already pruned: find it and keep it. \
         Move a file only after its job has ended",
        .0.display()
    )]
    Vanished(PathBuf),
    /// A file or directory cannot be written, read or verified.
    #[error("cannot use {}", .path.display())]
    File {
        /// The path of the file or directory.
        path: PathBuf,
        /// The cause of the failure.
        source: FileError,
    },
    /// The database has no record of the archive.
    #[error(
        "this database has pruned nothing into {}, so nothing was imported; repeat the command \
         without that file. It belongs to another node, was changed, is newer than the backup \
         from which the database was restored, or is from a run that pruned nothing",
        .0.display()
    )]
    UnknownArchive(PathBuf),
    /// A transaction's backchain is in an archive that has not been imported.
    #[error(
        "some transactions were not imported, because their backchain includes transaction \
         {parent}; add {file} to the command"
    )]
    MissingParent {
        /// The missing transaction.
        parent: TxId,
        /// The path to which the archive with that transaction was written.
        file: String,
    },
    /// A transaction cannot be compared with the history of a retired notary.
    #[error("cannot check the archive for forgeries")]
    Audit(#[source] HostError),
    /// A read from the database failed.
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    /// A commit failed.
    #[error(transparent)]
    Write(#[from] CommitError),
    /// The work on a file ended abnormally.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

impl ArchiveError {
    /// Returns whether the job may succeed later, without the operator.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            Self::Read(error) => error.is_transient(),
            Self::Write(CommitError::Rejected(reason)) => {
                matches!(**reason, RejectionError::RunClosed | RejectionError::SettingChanged(_))
            }
            Self::Write(_) | Self::Audit(_) => true,
            _ => false,
        }
    }
}

pub(crate) type Result<T> = std::result::Result<T, ArchiveError>;

/// Returns a function for `map_err` that adds `path` to an error.
pub(crate) fn file_error<E: Into<FileError>>(path: &Path) -> impl Fn(E) -> ArchiveError {
    move |error| ArchiveError::File { path: path.to_owned(), source: error.into() }
}
