//! The error of the singleton jobs that read the database, consult the audit and commit.

use quorate_flow::HostError;
use quorate_storage::CommitError;

/// The reason why one round of a job has failed. The job logs it and tries again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum JobError {
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    #[error(transparent)]
    Commit(#[from] CommitError),
    #[error(transparent)]
    Audit(#[from] HostError),
}
