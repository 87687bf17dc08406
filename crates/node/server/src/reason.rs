//! Codes by which people look up why a node does not run or does not serve, and monitoring tells errors apart. Each is a
//! section of the guide's page `node-does-not-run.md`, which `quorate explain` shows.

use quorate_runtime::tasks::chain;
use quorate_storage::{CommitError, Error as StoreError, SchemaError};

use crate::instance::NodeError;

/// What is known of a failure beside its words.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reason {
    /// A section of the guide's page.
    pub code: &'static str,
    /// Trying again does not help before somebody has changed something.
    pub lasting: bool,
}

impl Reason {
    /// The configuration cannot be followed.
    pub const CONFIGURATION: Self = Self::lasting("configuration");

    /// What may have gone when it is tried again.
    pub const fn passing(code: &'static str) -> Self {
        let lasting = false;
        Self { code, lasting }
    }

    const fn lasting(code: &'static str) -> Self {
        let lasting = true;
        Self { code, lasting }
    }

    fn of_store(error: &StoreError) -> Self {
        match error {
            // A migration that runs comes to its end.
            StoreError::Schema(SchemaError::Locked { .. }) => Self::passing("database-migration"),
            StoreError::Schema(_) => Self::lasting("database-migration"),
            StoreError::Url(_) => Self::CONFIGURATION,
            StoreError::Fenced { .. } => Self::passing("lease-lost"),
            _ => Self::passing("database"),
        }
    }
}

impl NodeError {
    /// Under which code it is explained.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Held { .. } => Reason::passing("lease-held"),
            Self::Applications(_) => Reason::lasting("applications"),
            Self::Keys(error) if error.is_transient() => Reason::passing("security-module"),
            Self::Keys(_) => Reason::lasting("keys"),
            Self::NetworkMap(_) => Reason::lasting("network-map"),
            Self::Store(error) | Self::Renewal(error) => Reason::of_store(error),
            Self::Commit(CommitError::Fenced(error)) => Reason::of_store(error),
            Self::Commit(_) | Self::NotRenewed { .. } | Self::Silent(_) => {
                Reason::passing("database")
            }
            Self::StoodStill(_) => Reason::passing("lease-lost"),
            Self::NotaryStore(error) => Reason {
                code: "notary-database",
                ..Reason::of_store(error)
            },
            Self::OtherNotary { .. } | Self::NotaryApart { .. } => {
                Reason::passing("notary-database")
            }
            Self::OtherIdentity { .. } => Reason::lasting("other-identity"),
            Self::Messaging(_) | Self::Door(_) | Self::Address { .. } => Reason::passing("port"),
            // Whoever has read the configuration has been told before.
            Self::Users(_) => Reason::CONFIGURATION,
            Self::RpcTls(_) => Reason::lasting("rpc-tls"),
            Self::Link(_) => Reason::lasting("firewall-keys"),
            Self::AlreadyRunning { .. } => Reason::passing("already-running"),
            Self::ControlSocket(_) | Self::Panicked(_) | Self::Part(_) => Reason::passing("other"),
        }
    }

    /// The whole text, and the code: for who sees one line and may have to act on it.
    pub(crate) fn told(&self) -> String {
        format!("{} [errorCode={}]", chain(self), self.reason().code)
    }
}
