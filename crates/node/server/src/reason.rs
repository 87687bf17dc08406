//! Error codes that identify why a node does not start or does not serve.
//!
//! Operators use the codes to find a remedy, and monitoring uses them to distinguish failures. Each
//! code is a section of the troubleshooting guide, which `quorate explain` displays.

use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Error as StoreError, SchemaError};

use crate::instance::NodeError;

/// The machine-readable classification of a node failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureReason {
    /// The error code, which names a section of the troubleshooting guide.
    pub code: &'static str,
    /// Whether retrying is pointless until an operator changes something.
    pub permanent: bool,
}

impl FailureReason {
    /// The reason reported for an invalid configuration.
    pub const CONFIGURATION: Self = Self::permanent("configuration");

    /// Creates the reason for a failure that may go away on a retry.
    pub const fn transient(code: &'static str) -> Self {
        let permanent = false;
        Self { code, permanent }
    }

    const fn permanent(code: &'static str) -> Self {
        let permanent = true;
        Self { code, permanent }
    }

    fn from_store_error(error: &StoreError) -> Self {
        match error {
            // The lock is released when the running migration finishes.
            StoreError::Schema(SchemaError::Locked { .. }) => Self::transient("database-migration"),
            StoreError::Schema(_) => Self::permanent("database-migration"),
            StoreError::Url(_) => Self::CONFIGURATION,
            StoreError::Fenced { .. } => Self::transient("lease-lost"),
            _ => Self::transient("database"),
        }
    }
}

impl NodeError {
    /// Returns the error code of this error, and whether the error is permanent.
    pub fn reason(&self) -> FailureReason {
        match self {
            Self::LeaseHeld { .. } => FailureReason::transient("lease-held"),
            Self::Applications(_) => FailureReason::permanent("applications"),
            Self::Keys(error) if error.is_transient() => {
                FailureReason::transient("security-module")
            }
            Self::Keys(_) => FailureReason::permanent("keys"),
            Self::NetworkMap(_) => FailureReason::permanent("network-map"),
            Self::Store(error) | Self::Renewal(error) => FailureReason::from_store_error(error),
            Self::Commit(CommitError::Fenced(error)) => FailureReason::from_store_error(error),
            Self::Commit(_) | Self::LeaseNotRenewed { .. } | Self::DatabaseTimeout(_) => {
                FailureReason::transient("database")
            }
            Self::ProcessStalled(_) => FailureReason::transient("lease-lost"),
            Self::NotaryStore(error) => FailureReason {
                code: "notary-database",
                ..FailureReason::from_store_error(error)
            },
            Self::NotaryMismatch { .. } | Self::NotaryDatabaseNotShared { .. } => {
                FailureReason::transient("notary-database")
            }
            Self::IdentityMismatch { .. } => FailureReason::permanent("other-identity"),
            Self::Messaging(_) | Self::RpcBind(_) | Self::Address { .. } => {
                FailureReason::transient("port")
            }
            // Loading the configuration normally reports this error first.
            Self::Users(_) => FailureReason::CONFIGURATION,
            Self::RpcTls(_) => FailureReason::permanent("rpc-tls"),
            Self::Link(_) => FailureReason::permanent("firewall-keys"),
            Self::AlreadyRunning { .. } => FailureReason::transient("already-running"),
            Self::ControlSocket(_) | Self::Panicked(_) | Self::ServiceStopped(_) => {
                FailureReason::transient("other")
            }
        }
    }

    /// Formats the whole error chain and the error code on one line, for operators.
    pub(crate) fn message_with_code(&self) -> String {
        format!("{} [errorCode={}]", error_chain(self), self.reason().code)
    }
}
