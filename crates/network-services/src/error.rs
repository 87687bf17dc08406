//! The errors of the network services.

use std::path::PathBuf;

use quorate_identity::IssueError;
use quorate_identity::rpc_tls::RpcTlsError;
use quorate_ledger::DecodeError;
use quorate_ledger::network::NetworkError;
use quorate_runtime::listener::BindError;
use quorate_runtime::tasks::{TaskFailure, error_chain};

use crate::signers::SignersError;

/// A refusal or a failure. A variant with a text is a refusal, and the text is meant for the client
/// or the operator. Failures are never shown to HTTP clients.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The input is malformed or breaks a rule.
    #[error("{0}")]
    Invalid(String),
    /// The client's token or certificate does not permit the request.
    #[error("{0}")]
    Forbidden(String),
    /// The request refers to something that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The request conflicts with the stored state.
    #[error("{0}")]
    Conflict(String),
    /// This client has reached a limit.
    #[error("{0}")]
    ClientLimit(String),
    /// The request may succeed later or on another instance.
    #[error("{0}")]
    Unavailable(String),
    /// The database lacks the signed map with this serial.
    #[error(
        "the database is quarantined, because it has lost commits: it lacks the network map with \
         the serial {0}; bring back its latest copy, or repeat the lost revocations, imports and parameter \
         changes and then run `quorate network resume`"
    )]
    Quarantined(u64),
    /// The high-water mark file cannot be read or written.
    #[error(
        "cannot use the high-water mark {}; make its directory writable, or delete the file if it \
         is damaged and the database has lost no commits",
        .0.display()
    )]
    Mark(PathBuf, #[source] std::io::Error),
    /// A database operation failed.
    #[error(transparent)]
    Database(#[from] quorate_storage::Error),
    /// The stored map and CRLs have an unknown format.
    #[error("cannot decode the stored network map; use the release that wrote it")]
    State(#[source] std::io::Error),
    /// A stored signed document has an unknown format.
    #[error("cannot decode a stored document; use the release that wrote it")]
    Document(#[from] DecodeError),
    /// The signing keys cannot be used.
    #[error(transparent)]
    Signers(#[from] SignersError),
    /// A certificate or CRL cannot be signed.
    #[error(transparent)]
    Issue(#[from] IssueError),
    /// The map or the parameters cannot be signed.
    #[error(transparent)]
    Sign(#[from] NetworkError),
    /// A background task panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] TaskFailure),
    /// The HTTPS certificate or key cannot be used.
    #[error("cannot use ssl.certificatePath and ssl.keyPath")]
    Tls(#[from] RpcTlsError),
    /// The listen address cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
}

impl Error {
    pub(crate) fn invalid(cause: impl std::error::Error) -> Self {
        Self::Invalid(error_chain(&cause))
    }

    pub(crate) fn forbidden(cause: impl std::error::Error) -> Self {
        Self::Forbidden(error_chain(&cause))
    }

    /// Returns whether a failed start can succeed later without a change of the configuration.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Database(error) => error.is_transient(),
            Self::Signers(error) => error.is_transient(),
            Self::Issue(_) | Self::Sign(_) | Self::Task(_) | Self::Bind(_) | Self::Mark(..) => true,
            _ => false,
        }
    }
}
