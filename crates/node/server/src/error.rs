//! Why a node does not start or does not serve: [`NodeError`] and its error codes.
//!
//! Operators use the codes to find a remedy, and monitoring uses them to distinguish failures. Each
//! code is a section of the troubleshooting guide, which `quorate explain` displays.

use std::path::PathBuf;
use std::time::Duration;

use quorate_identity::rpc_tls::RpcTlsError;
use quorate_identity::{UnixTime, X500Name};
use quorate_node_flow_runner::applications::AppError;
use quorate_node_network::map_service::MapServiceError;
use quorate_runtime::http_client::HttpError;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{CommitError, Error as StoreError, SchemaError};

/// An error that prevents a node from starting or forces it to stop serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The installed applications conflict with each other.
    #[error("the installed applications conflict with each other")]
    Applications(#[from] AppError),
    /// A package was installed or retired. [`Node::run`](crate::Node::run) handles this by switching
    /// to the new applications, and never returns it.
    #[error("the installed applications have changed")]
    AppsChanged,
    /// The configuration has settings that an installed application rejects.
    #[error(transparent)]
    AppSettings(#[from] quorate_node_config::AppSettingsError),
    /// The node's keys or certificates are missing or invalid.
    #[error(transparent)]
    Keys(#[from] quorate_node_keys::NodeKeysError),
    /// One of the node's certificates has expired since the process started.
    #[error(
        "a certificate of this node expired at {0}, so peers reject it; run `quorate keys \
         renew`, or `quorate keys renew --node-ca` for the node CA"
    )]
    CertificateExpired(UnixTime),
    /// A CRL lists one of the node's certificates, or that of a CA above it.
    #[error(
        "this node's certificate is revoked, so peers refuse it; ask the network's operator \
         whether it may register again with `quorate keys replace`, \
         unless another instance has the new certificates already"
    )]
    CertificateRevoked,
    /// The database was recovered under a later identity key than this instance has.
    #[error(
        "a key succession has replaced this instance's identity key; copy the certificates \
         directory from the instance that ran `quorate node recover`, and never the other way"
    )]
    KeyReplaced,
    /// No key succession that the instance knows has granted its new identity key.
    #[error(
        "no known key succession grants this instance's new identity key; wait until the network's \
         operator has published it, or copy the certificates directory from the instance whose \
         request was granted"
    )]
    KeyNotGranted,
    /// A CRL of the node's own CAs is missing or older than the configuration allows.
    #[error(
        "a CRL of the network is missing or has expired, so this node refuses its peers; restore \
         access to the network map, or accept the risk of missed revocations with \
         crlCheckSoftFail = true and a longer crlSoftFailPeriod"
    )]
    CrlUnavailable,
    /// An HSM failed the active instance's test signature, for the given reason.
    #[error("the HSM does not sign: {0}; restore access to it")]
    CannotSign(String),
    /// The network map cannot be loaded.
    #[error(transparent)]
    NetworkMap(#[from] quorate_node_network::map::NetworkMapError),
    /// The node has no cached network map, and the service provides no usable one.
    #[error("cannot load the network map; check networkServices, and that the service is running")]
    MapService(#[source] MapServiceError),
    /// Another instance has put network parameters into effect that need a later release.
    #[error("this release cannot use the network parameters that the node has adopted")]
    UnsupportedParameters(#[source] quorate_ledger::network::NetworkError),
    /// The database cannot be opened or read.
    #[error("cannot use the database")]
    Store(#[from] StoreError),
    /// A database write failed while this node instance was active (held the lease).
    #[error("cannot write to the database")]
    Commit(#[from] CommitError),
    /// The P2P port or the forwarding port cannot be bound.
    #[error(transparent)]
    Messaging(#[from] quorate_messaging::BindError),
    /// The RPC or web port cannot be bound.
    #[error(transparent)]
    RpcBind(#[from] quorate_runtime::listener::BindError),
    /// The configured RPC users are invalid.
    #[error("rpcUsers is invalid")]
    Users(#[from] quorate_node_api::UsersError),
    /// The HTTP client for the OIDC provider cannot be created.
    #[error("cannot use oidc.caCertificatesPath")]
    Oidc(#[source] quorate_runtime::http_client::HttpError),
    /// The HTTP client for an application's endpoint cannot be created.
    #[error("cannot use a caCertificatesPath in httpEndpoints")]
    HttpEndpoint(#[source] quorate_runtime::http_client::HttpError),
    /// The RPC server's certificate cannot be loaded.
    #[error("cannot load the key store in rpcSettings.ssl")]
    RpcTls(#[from] RpcTlsError),
    /// The keys for the link to the firewall bridges cannot be loaded.
    #[error(
        "cannot load the key stores in \
         enterpriseConfiguration.messagingServerSslConfiguration"
    )]
    Link(#[from] quorate_messaging::firewall::LinkError),
    /// The certificates that identify the external brokers cannot be loaded.
    #[error(transparent)]
    BrokerTls(#[from] quorate_messaging::BrokerTlsError),
    /// The instance reaches none of its external brokers.
    #[error(transparent)]
    Broker(#[from] quorate_messaging::BrokerUnreachable),
    /// A configured listen address cannot be resolved.
    #[error("`{key}` is {address}, which is not an address of this host")]
    Address {
        /// The configuration key that sets the address.
        key: &'static str,
        /// The configured address.
        address: String,
        /// The underlying name resolution error.
        #[source]
        source: std::io::Error,
    },
    /// The database belongs to a different identity than this instance's keys.
    #[error(
        "the database belongs to {database}, but the keys in this instance's certificates \
         directory belong to {ours}; copy the directory from the active instance, or correct \
         dataSourceProperties"
    )]
    IdentityMismatch {
        /// The legal name and abbreviated public key of the identity that the database belongs to.
        database: String,
        /// The legal name and abbreviated public key in this instance's certificates directory.
        ours: String,
    },
    /// The operator has not confirmed this instance's addresses. The instance waits for that.
    #[error(
        "{0}, so this may be a copy of the node; if the node has really moved, stop it at the old \
         address and run `quorate node generate-node-info` in this base directory, and otherwise \
         stop this process or correct its addresses"
    )]
    AddressUnconfirmed(quorate_node_network::map::AddressConflict),
    /// The network map lists this node, but its node info is unavailable. The instance waits.
    #[error(
        "the network map lists this node, but its node info cannot be fetched or is invalid, so \
         this may be a copy of the node; if this lasts and no other process runs the node, run \
         `quorate node generate-node-info` in this base directory"
    )]
    AddressUnknown,
    /// A process that is not a known instance of this node authenticates as this node.
    #[error(
        "another process already served this node at {0} when this one started, so one of the two \
         is a copy; stop this process, or stop the other and restart this one. Instances of one \
         node need high availability and one database"
    )]
    AlreadyServed(quorate_messaging::HostAndPort),
    /// This instance differs from a running instance of the same node.
    #[error("this instance {ours}, but the running instance {instance} {theirs}; {remedy}")]
    InstanceMismatch {
        /// This instance's side of the difference.
        ours: String,
        /// The name of the other instance.
        instance: String,
        /// The other instance's side of the difference.
        theirs: String,
        /// What the operator can do.
        remedy: &'static str,
    },
    /// A database has lost commits or is being recovered. The instance waits for the recovery.
    #[error("{database} is quarantined: {reason}; {remedy}")]
    Quarantined {
        /// Names the node's own database or the notary workers' shared one.
        database: &'static str,
        /// The evidence of the rollback, or the recovery that is in progress.
        reason: String,
        /// How this database is recovered.
        remedy: &'static str,
    },
    /// A high-water mark file in the base directory is damaged or cannot be written.
    #[error(transparent)]
    Mark(StoreError),
    /// The database shared by the notary's workers cannot be used.
    #[error("cannot use the notary workers' shared database (notary.jpa.dataSourceProperties)")]
    NotaryStore(#[source] StoreError),
    /// The shared notary database belongs to a different notary.
    #[error(
        "notary.jpa.dataSourceProperties names the database of the notary {database}, but \
         this node is a worker of {ours}; each notary needs its own database, and all of its \
         workers need copies of the same key"
    )]
    NotaryMismatch {
        /// The identity of the notary that the shared database of spent states belongs to.
        database: String,
        /// The notary that this node is a worker of.
        ours: String,
    },
    /// Another node provides the same notary service, but this node does not use a shared database.
    #[error(
        "{other} also provides the notary {notary}, but this node stores spent states in its \
         own database, which would allow double spends; give all workers the same \
         notary.jpa.dataSourceProperties, or remove the nodeInfo file of {other} if that node \
         no longer exists"
    )]
    NotaryDatabaseNotShared {
        /// The legal name of the notary that both nodes provide.
        notary: X500Name,
        /// The legal name of the other node that provides the notary.
        other: X500Name,
    },
    /// The keys that encrypt a notary cluster's records cannot be loaded.
    #[error(transparent)]
    RecordKeys(#[from] quorate_node_config::RecordKeysError),
    /// The client for a notary cluster's ordering channel cannot be created.
    #[error("cannot use the ordering channel in notary.ordering")]
    NotaryLog(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// A worker of a notary cluster signs nothing at present.
    #[error("this notary worker does not sign")]
    NotaryNotServing(#[source] quorate_notary::cluster::NotServing),
    /// A notary without `notary.ordering` was given the database of a cluster's worker.
    #[error(
        "the database holds a notary cluster's replica of the spent states, so deciding requests \
         from it alone would allow double spends; restore notary.ordering in node.conf"
    )]
    NotaryReplica,
    /// A failover of the notary's database could lose spent states.
    #[error(
        "the notary's database {database} has standbys or replication slots but no synchronous \
         standby, so a failover could allow double spends; set synchronous_standby_names in \
         PostgreSQL, or accept the risk with notary.acceptAsynchronousReplication = true"
    )]
    AsynchronousReplication {
        /// The URL of the database of spent states, without credentials.
        database: String,
    },
    /// The database has not accepted writes for some seconds.
    #[error(transparent)]
    Outage(quorate_storage::Outage),
    /// A restore to the base directory has started and not finished.
    #[error(
        "the node is only partly restored, as {} shows; run `quorate node restore` again",
        .marker.display()
    )]
    RestoreIncomplete {
        /// The file that the restore removes when it has finished.
        marker: PathBuf,
    },
    /// The database of spent states is not bound to the notary's key.
    #[error(
        "the database of spent states is not initialised for the notary {notary}; if this notary \
         has never signed a transaction, run `quorate notary init`, and otherwise restore its \
         latest database and run `quorate notary recover`"
    )]
    NotaryNotInitialised {
        /// The legal name of the notary.
        notary: X500Name,
    },
    /// A node that needs deposits is configured as a notary's node, which makes none.
    #[error(
        "this node cannot become a notary's node, because it has unconsumed states or in-flight \
         transactions, which a restore could then lose; start it with its previous node.conf and \
         move the states to another node, or use a new node as the notary"
    )]
    NotaryHasStates,
    /// The notary has retired, or has been migrated to a notary cluster.
    #[error(
        "`quorate notary retire` or `quorate notary seal` has permanently sealed this notary's \
         spent states, so this node never signs again; after a migration, start the workers of the \
         notary cluster instead"
    )]
    NotarySealed,
    /// A worker of a database notary is configured for a cluster that lacks its spent states.
    #[error(
        "this node has been a worker of a database notary, so a cluster without its spent states \
         would allow double spends; run `quorate notary seal` with the previous node.conf, and \
         set notary.ordering.initialDigest"
    )]
    NotaryNotMigrated,
    /// A cluster's worker cannot know whether its key has signed before the channel existed.
    #[error(
        "notary.ordering.initialDigest is missing, so this worker may lack earlier spent states \
         and sign double spends; copy the setting from another worker, or use the digest that \
         `quorate notary seal` printed. Only if the notary's key was created for this cluster, \
         set it to \"{}\"",
        quorate_identity::SecureHash::ZERO
    )]
    NoInitialDigest,
    /// Another instance holds the lease, and this instance is configured to exit instead of
    /// waiting.
    #[error(
        "{holder} is the active instance of this node; this instance exits, as configured in \
         enterpriseConfiguration.mutualExclusionConfiguration.whenHeld"
    )]
    LeaseHeld {
        /// The name of the node instance that holds the lease and is therefore active.
        holder: String,
    },
    /// A hot-hot instance was started with the option to pause all flows.
    #[error(
        "a hot-hot instance cannot pause all flows at startup, because other instances may be \
         running them; remove --pause-all-flows, or stop all instances and start one in hot-cold"
    )]
    PauseInHotHot,
    /// Another process is running in the same base directory. The two would share a log file and a
    /// control socket.
    #[error(
        "another process is running the node in {}; stop it first, or give this instance its \
         own base directory",
        .base_directory.display()
    )]
    AlreadyRunning {
        /// The base directory in which another node process is already running.
        base_directory: PathBuf,
    },
    /// A command in this base directory listens on the P2P port. The instance waits.
    #[error(
        "a command in this base directory, such as a recovery, is using the P2P port; the instance \
         can become active when that command has ended"
    )]
    PortUsedByCommand,
    /// The control socket for local operator commands cannot be opened.
    #[error("cannot open the control socket for local operator commands in the base directory")]
    ControlSocket(#[source] std::io::Error),
    /// A task panicked while the node was starting.
    #[error(transparent)]
    Panicked(#[from] quorate_runtime::tasks::TaskFailure),
    /// The database did not respond in time to a standby's lease query.
    #[error("the database did not respond within {0:?}")]
    DatabaseTimeout(Duration),
    /// The active instance could not renew its lease in time.
    #[error("the lease could not be renewed for {elapsed:.1?}: {reason}")]
    LeaseNotRenewed {
        /// The time since the active instance last renewed its lease.
        elapsed: Duration,
        /// The reason why the last attempt to renew the lease failed.
        reason: String,
    },
    /// Lease renewal failed permanently, because another instance holds the lease or the lease row
    /// was edited.
    #[error("the lease could not be renewed")]
    Renewal(#[source] StoreError),
    /// An essential service of the active instance has stopped, so the instance stops serving.
    #[error("{0}")]
    ServiceStopped(String),
}

/// The machine-readable classification of a node failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FailureReason {
    /// The error code, which names a section of the troubleshooting guide.
    pub code: &'static str,
    /// Whether the failure will recur on every retry until an operator changes something.
    pub permanent: bool,
}

impl FailureReason {
    /// The error code and classification of a failure caused by an invalid node configuration.
    pub const CONFIGURATION: Self = Self::permanent("configuration");

    /// The classification of a failure caused by a quarantined database.
    pub(crate) const QUARANTINED: Self = Self::permanent("database-quarantined");

    /// The classification of an instance that waits because it may be a copy of the node.
    pub(crate) const COPIED: Self = Self::transient("copied-node");

    /// Classifies a node failure, with this error code, as one that may go away on a retry.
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
            StoreError::Quarantined { .. } => Self::QUARANTINED,
            StoreError::OtherOwner { .. } => Self::permanent("other-identity"),
            StoreError::Mark { .. } => Self::transient("high-water-mark"),
            StoreError::NotarySealed => Self::permanent("notary-sealed"),
            StoreError::MarkCorrupt { .. } => Self::permanent("high-water-mark"),
            _ if error.is_login_rejected() => Self::permanent("database"),
            _ => Self::transient("database"),
        }
    }
}

impl From<MapServiceError> for NodeError {
    fn from(error: MapServiceError) -> Self {
        match error {
            MapServiceError::Store(error) => Self::Store(error),
            error => Self::MapService(error),
        }
    }
}

impl NodeError {
    /// Returns the error code of this error, and whether the error is permanent.
    pub fn reason(&self) -> FailureReason {
        match self {
            Self::LeaseHeld { .. } => FailureReason::transient("lease-held"),
            Self::AppSettings(_) => FailureReason::CONFIGURATION,
            Self::AppsChanged => FailureReason::transient("applications"),
            Self::Applications(_) => FailureReason::permanent("applications"),
            Self::Keys(error) if error.is_transient() => {
                FailureReason::transient("security-module")
            }
            Self::CertificateRevoked | Self::KeyReplaced => FailureReason::permanent("keys"),
            Self::CrlUnavailable | Self::KeyNotGranted => FailureReason::transient("keys"),
            Self::CannotSign(_) => FailureReason::transient("security-module"),
            Self::Keys(_) | Self::CertificateExpired(_) => FailureReason::permanent("keys"),
            Self::MapService(MapServiceError::Http(
                HttpError::Request(..) | HttpError::Status(..),
            )) => FailureReason::transient("network-map"),
            Self::NetworkMap(_) | Self::MapService(_) | Self::UnsupportedParameters(_) => {
                FailureReason::permanent("network-map")
            }
            Self::Store(error) | Self::Renewal(error) => FailureReason::from_store_error(error),
            Self::Quarantined { .. } | Self::NotaryStore(StoreError::Quarantined { .. }) => {
                FailureReason::QUARANTINED
            }
            Self::Mark(error) => FailureReason::from_store_error(error),
            Self::Commit(CommitError::Fenced(error)) => FailureReason::from_store_error(error),
            Self::Commit(_) | Self::LeaseNotRenewed { .. } | Self::DatabaseTimeout(_) => {
                FailureReason::transient("database")
            }
            Self::Outage(_) => FailureReason::transient("database"),
            Self::AsynchronousReplication { .. } => FailureReason::transient("notary-database"),
            Self::NotaryStore(error) => {
                FailureReason { code: "notary-database", ..FailureReason::from_store_error(error) }
            }
            Self::NotaryMismatch { .. } | Self::NotaryDatabaseNotShared { .. } => {
                FailureReason::permanent("notary-database")
            }
            Self::NotaryReplica => FailureReason::permanent("notary-database"),
            Self::RecordKeys(_) | Self::NotaryLog(_) => FailureReason::permanent("notary-log"),
            Self::NotaryNotServing(_) => FailureReason::transient("notary-not-serving"),
            Self::NotaryNotInitialised { .. } => FailureReason::transient("notary-not-initialised"),
            Self::NotarySealed => FailureReason::permanent("notary-sealed"),
            Self::NotaryNotMigrated | Self::NoInitialDigest => {
                FailureReason::permanent("notary-database")
            }
            Self::RestoreIncomplete { .. } => FailureReason::permanent("restore-incomplete"),
            Self::AddressUnconfirmed(_) | Self::AddressUnknown | Self::AlreadyServed(_) => {
                FailureReason::COPIED
            }
            Self::InstanceMismatch { .. } => FailureReason::permanent("instance-mismatch"),
            Self::IdentityMismatch { .. } => FailureReason::permanent("other-identity"),
            Self::Messaging(_) | Self::RpcBind(_) | Self::Address { .. } => {
                FailureReason::transient("port")
            }
            // Loading the configuration normally reports this error first.
            Self::Users(_) => FailureReason::CONFIGURATION,
            Self::PauseInHotHot | Self::NotaryHasStates => FailureReason::CONFIGURATION,
            Self::Oidc(_) | Self::HttpEndpoint(_) => FailureReason::CONFIGURATION,
            Self::RpcTls(_) => FailureReason::permanent("rpc-tls"),
            Self::Link(_) | Self::BrokerTls(_) => FailureReason::permanent("firewall-keys"),
            Self::Broker(_) => FailureReason::transient("broker"),
            Self::AlreadyRunning { .. } | Self::PortUsedByCommand => {
                FailureReason::transient("already-running")
            }
            Self::ControlSocket(_) | Self::Panicked(_) | Self::ServiceStopped(_) => {
                FailureReason::transient("other")
            }
        }
    }

    pub(crate) fn is_quarantine(&self) -> bool {
        self.reason() == FailureReason::QUARANTINED
    }

    /// Returns whether the error can clear while the process waits: a temporary failure of the
    /// database, the disk or the broker, a quarantine, a suspected copy, or the loss of the lease.
    pub(crate) fn can_clear(&self) -> bool {
        match self {
            Self::AddressUnconfirmed(_) | Self::AddressUnknown | Self::AlreadyServed(_) => true,
            Self::KeyNotGranted | Self::PortUsedByCommand => true,
            _ if self.is_quarantine() => true,
            Self::Mark(_) | Self::NotaryNotInitialised { .. } | Self::Broker(_) => true,
            Self::DatabaseTimeout(_) | Self::AsynchronousReplication { .. } => true,
            Self::Store(error) | Self::NotaryStore(error) => error.is_transient(),
            Self::Commit(error) => !matches!(error, CommitError::Rejected(_)),
            _ => false,
        }
    }

    /// Returns whether an instance failed because of the state of its database or broker, and not
    /// because it lost the lease.
    pub(crate) fn is_outage(&self) -> bool {
        match self {
            Self::LeaseNotRenewed { .. } | Self::Outage(_) => true,
            Self::Commit(CommitError::Fenced(cause)) => {
                self.is_quarantine() || matches!(**cause, StoreError::Mark { .. })
            }
            Self::Commit(error) => {
                matches!(error, CommitError::Transient(_) | CommitError::Unknown(_))
            }
            _ => self.can_clear(),
        }
    }

    /// Formats the whole error chain and the error code on one line, for operators.
    pub fn message_with_code(&self) -> String {
        format!("{} [errorCode={}]", error_chain(self), self.reason().code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notary_misconfiguration_is_permanent() {
        let name = |organisation: &str| X500Name::new(organisation, "London", "GB").unwrap();
        let mismatch = NodeError::NotaryMismatch {
            database: "one notary".to_owned(),
            ours: "another notary".to_owned(),
        };
        let not_shared =
            NodeError::NotaryDatabaseNotShared { notary: name("Notary"), other: name("Worker") };
        for error in [mismatch, not_shared] {
            assert!(error.reason().permanent, "{error}");
        }
    }
}
