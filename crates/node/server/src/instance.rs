//! Prepares a process to run as an instance of a node.
//!
//! [`Node::prepare`] reads the keys and the network map and opens the database. It binds no port,
//! and its only database writes are migrations. [`Node::run`] takes over from there.

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_flow::{App, Owner};
use quorate_identity::rpc_tls::{RpcIdentity, RpcTlsError, rpc_server_config};
use quorate_identity::{NodeKeys, TlsParty, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_runtime::operations::{Health, Readiness};
use quorate_runtime::tasks::blocking;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_storage::lease::{Holder, Policy};
use quorate_storage::{Store, migrate};
use tokio::sync::watch;

use crate::active::{ListenAddresses, certificate_clock};
use crate::agreement::AgreementFollower;
use crate::applications::{AppError, Applications};
use crate::config::NodeConfiguration;
use crate::control::NodeControl;
use crate::network_map::{
    LocalNodeInfo, NetworkMap, NetworkMapError, NetworkSnapshot, NodeInfoImporter,
};
use crate::node_keys::{KeyOptions, load_or_create};
use crate::notary::SharedNotaryDatabase;

/// The name of the resource that a node's lease protects.
pub(crate) const LEASE_RESOURCE: &str = "node";

/// The lease renewal interval when mutual exclusion is off. Renewal then serves only to detect
/// early that another process has taken over.
const NON_EXCLUSIVE_RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The configuration and process-wide services from which a node is built.
pub struct NodeOptions {
    /// The validated node configuration.
    pub configuration: NodeConfiguration,
    /// The installed applications.
    pub apps: Vec<Arc<dyn App>>,
    /// The release version of the software.
    pub release: String,
    /// The source revision that the software was built from.
    pub revision: String,
    /// The node's clock.
    pub clock: Clock,
    /// The source of randomness.
    pub entropy: Entropy,
    /// The process's metrics registry.
    pub metrics: Metrics,
    /// The registry of the process's health checks.
    pub health: Health,
    /// The readiness report served at `/readyz`.
    pub readiness: Readiness,
    /// The task group that owns the node's background tasks.
    pub tasks: Tasks,
}

/// Identifies this process in status reports and diagnostics.
#[derive(Debug, Clone)]
pub(crate) struct InstanceInfo {
    pub(crate) resource: String,
    pub(crate) instance: String,
    pub(crate) release: String,
    pub(crate) revision: String,
    pub(crate) legal_name: X500Name,
    pub(crate) started_at: Timestamp,
}

/// An error that prevents a node from starting or forces it to stop serving.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeError {
    /// The installed applications conflict with each other.
    #[error("the installed applications conflict with each other")]
    Applications(#[from] AppError),
    /// The node's keys or certificates are missing or invalid.
    #[error(transparent)]
    Keys(#[from] crate::node_keys::NodeKeysError),
    /// The network map cannot be loaded.
    #[error(transparent)]
    NetworkMap(#[from] crate::network_map::NetworkMapError),
    /// The database cannot be opened or read.
    #[error("cannot use the database")]
    Store(#[from] quorate_storage::Error),
    /// A database write failed while this instance held the lease.
    #[error("cannot write to the database")]
    Commit(#[from] quorate_storage::CommitError),
    /// The P2P port cannot be bound.
    #[error(transparent)]
    Messaging(#[from] quorate_messaging::BindError),
    /// The RPC or web port cannot be bound.
    #[error(transparent)]
    RpcBind(#[from] crate::rpc::BindError),
    /// The configured RPC users are invalid.
    #[error("rpcUsers is invalid")]
    Users(#[from] crate::rpc::UsersError),
    /// The RPC server's certificate cannot be loaded.
    #[error("cannot load the key store in rpcSettings.ssl")]
    RpcTls(#[from] RpcTlsError),
    /// The keys for the link to the firewall bridges cannot be loaded.
    #[error(
        "cannot load the key stores in \
         enterpriseConfiguration.messagingServerSslConfiguration"
    )]
    Link(#[from] quorate_messaging::firewall::LinkError),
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
        /// The identity recorded in the database.
        database: String,
        /// The identity of this instance's keys.
        ours: String,
    },
    /// The database shared by the notary's workers cannot be used.
    #[error("cannot use the notary workers' shared database (notary.jpa.dataSourceProperties)")]
    NotaryStore(#[source] quorate_storage::Error),
    /// The shared notary database belongs to a different notary.
    #[error(
        "notary.jpa.dataSourceProperties names the database of the notary {database}, but \
         this node is a worker of {ours}; each notary needs its own database, and all of its \
         workers need copies of the same key"
    )]
    NotaryMismatch {
        /// The notary recorded in the shared database.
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
        /// The name of the notary service.
        notary: X500Name,
        /// The other node that provides the service.
        other: X500Name,
    },
    /// Another instance holds the lease, and this instance is configured to exit instead of
    /// waiting.
    #[error(
        "{holder} is the active instance of this node; this instance exits, as configured in \
         enterpriseConfiguration.mutualExclusionConfiguration.whenHeld"
    )]
    LeaseHeld {
        /// The instance that holds the lease.
        holder: String,
    },
    /// Another process is running in the same base directory. The two would share a log file and a
    /// control socket.
    #[error(
        "another process is running the node in {}; stop it first, or give this instance its \
         own base directory",
        .base_directory.display()
    )]
    AlreadyRunning {
        /// The base directory that is in use.
        base_directory: PathBuf,
    },
    /// The control socket for local operator commands cannot be opened.
    #[error("cannot open the control socket in the base directory")]
    ControlSocket(#[source] std::io::Error),
    /// A startup task panicked.
    #[error(transparent)]
    Panicked(#[from] quorate_runtime::tasks::TaskFailure),
    /// The database did not respond in time to a standby's lease query.
    #[error("the database did not respond within {0:?}")]
    DatabaseTimeout(Duration),
    /// The active instance could not renew its lease in time.
    #[error("the lease could not be renewed for {elapsed:.1?}: {reason}")]
    LeaseNotRenewed {
        /// The time since the last successful renewal.
        elapsed: Duration,
        /// The reason why the last renewal attempt failed.
        reason: String,
    },
    /// The active instance's process was suspended or starved of CPU for so long that its lease may
    /// have expired.
    #[error(
        "this process has not run for {0:.1?} (suspended or starved of CPU), so its lease \
         may have expired"
    )]
    ProcessStalled(Duration),
    /// Lease renewal failed permanently, because another instance holds the lease or the lease row
    /// was edited.
    #[error("the lease could not be renewed")]
    Renewal(#[source] quorate_storage::Error),
    /// An essential service has stopped.
    #[error("{0}")]
    ServiceStopped(String),
}

/// A change in the instance's role, as reported by [`Node::run`].
#[derive(Debug)]
pub enum LifecycleEvent {
    /// A database failure prevents this instance from acting as active or standby. The instance
    /// keeps retrying.
    DatabaseUnavailable(NodeError),
    /// Another instance holds the lease, so this instance is a standby.
    Standby {
        /// The instance that holds the lease.
        holder: String,
        /// The time until the lease expires unless its holder renews it.
        expires_in: Duration,
        /// Whether this instance takes over only after an operator promotes it.
        waits_for_promotion: bool,
    },
    /// This instance has become active.
    Active {
        /// The addresses on which the instance listens.
        addresses: ListenAddresses,
        /// The lease generation (the fencing token).
        generation: u64,
        /// The time from acquiring the lease to being ready to serve.
        startup_time: Duration,
    },
    /// This instance serves queries only.
    ReadOnly {
        /// The address for gRPC clients.
        rpc: SocketAddr,
        /// The address for HTTP clients and health probes, if configured.
        web: Option<SocketAddr>,
    },
    /// This instance is no longer active and becomes a standby.
    SteppedDown {
        /// The reason why the instance stepped down.
        reason: String,
    },
}

/// The parts of a node that are set up before it competes for the lease.
pub(crate) struct PreparedNode {
    pub(crate) configuration: NodeConfiguration,
    pub(crate) keys: NodeKeys,
    /// The TLS identity for the link to the firewall bridges, if that link has its own keys.
    pub(crate) bridge_link: Option<TlsParty>,
    pub(crate) applications: Arc<Applications>,
    pub(crate) store: Store,
    /// The shared database of spent states, if this node is one of several notary workers.
    pub(crate) notary_database: Option<SharedNotaryDatabase>,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) agreement: AgreementFollower,
    /// Submits node infos received from peers to the network map.
    pub(crate) introducer: NodeInfoImporter,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
    pub(crate) metrics: Metrics,
    pub(crate) instance_info: Arc<InstanceInfo>,
    /// Whether existing flows still have to be paused. They are paused only the first time this
    /// process becomes active, because an operator may have resumed some of them since.
    pub(crate) pause_flows: AtomicBool,
}

/// A node instance that has been prepared and is ready to run.
pub struct Node {
    pub(crate) prepared: PreparedNode,
    pub(crate) health: Health,
    pub(crate) readiness: Readiness,
    pub(crate) holder: Holder,
    pub(crate) policy: Policy,
    pub(crate) update_interval: Duration,
    pub(crate) control: NodeControl,
}

impl PreparedNode {
    /// Returns the identity and options of this node's notary service, or `None` if the node is not
    /// a notary.
    pub(crate) fn notary_identity(
        &self,
        owner: Owner,
    ) -> Option<(quorate_notary::Identity, quorate_notary::Options)> {
        let configured = self.configuration.notary.as_ref()?;
        let identity = match (&configured.service_legal_name, self.keys.notary_service()) {
            (Some(_), Some(service)) => service,
            _ => self.keys.legal_identity(),
        };
        let identity = quorate_notary::Identity {
            party: identity.party(),
            key: identity.key().clone(),
            owner,
        };
        Some((identity, configured.service_options()))
    }

    pub(crate) fn messaging_options(&self) -> Result<quorate_messaging::Options, NodeError> {
        let listen = &self.configuration.p2p_listen;
        // Only the listen address is resolved. The host in `p2pAddress` need not be this host.
        let address_error = |source| NodeError::Address {
            key: "messagingServerAddress",
            address: listen.to_string(),
            source,
        };
        let mut resolved = (listen.host(), listen.port())
            .to_socket_addrs()
            .map_err(address_error)?;
        let address = resolved.next().ok_or_else(|| {
            address_error(std::io::Error::other(
                "the host name resolves to no address",
            ))
        })?;
        let mut options =
            quorate_messaging::Options::new(self.instance_info.legal_name.clone(), address);
        options.additional_names = self.keys.served_names();
        let max_message_size = self.network.borrow().parameters().max_message_size;
        options.max_message_bytes = usize::try_from(max_message_size)
            .unwrap_or(usize::MAX)
            .min(options.max_message_bytes);
        Ok(options)
    }

    pub(crate) fn rpc_tls(&self) -> Result<Option<Arc<rustls::ServerConfig>>, NodeError> {
        let Some(tls) = &self.configuration.rpc.tls else {
            return Ok(None);
        };
        let identity = RpcIdentity::load(&tls.key_store_path, tls.key_store_password.expose())?;
        let clock = certificate_clock(&self.clock);
        Ok(Some(rpc_server_config(&identity, &[b"h2"], clock)?))
    }
}

/// The key of the database setting that records which legal identity owns the database.
const IDENTITY_SETTING: &str = "identity";

/// The key of the database setting that records which notary service the node provides.
const NOTARY_SERVICE_SETTING: &str = "notaryService";

/// Formats an identity as its name and short key.
pub(crate) fn describe_identity(identity: &quorate_identity::Identity) -> String {
    let party = identity.party();
    let key = party.owning_key.to_string_short();
    format!("{} (key {key})", party.name)
}

/// Returns the identity settings that the database does not have yet, for the active instance to
/// write. A node may become a notary after its database was created.
///
/// # Errors
/// Returns an error if the database records a different identity. All instances of a node must hold
/// the same identities, because each is bound by what the others have signed.
pub(crate) async fn unrecorded_identities(
    store: &Store,
    keys: &NodeKeys,
) -> Result<Vec<(&'static str, String)>, NodeError> {
    let ours = [
        (IDENTITY_SETTING, Some(keys.legal_identity())),
        (NOTARY_SERVICE_SETTING, keys.notary_service()),
    ];
    let mut unrecorded = Vec::new();
    for (setting, identity) in ours {
        let ours = identity.map(describe_identity);
        match (store.setting(setting).await?, ours) {
            (None, Some(ours)) => unrecorded.push((setting, ours)),
            (Some(database), ours) if ours.as_ref() != Some(&database) => {
                let ours = ours.unwrap_or_else(|| "a node without this service".to_owned());
                return Err(NodeError::IdentityMismatch { database, ours });
            }
            _ => {}
        }
    }
    Ok(unrecorded)
}

/// Writes the node's signed node info, for distribution to other nodes, and returns the file's
/// path.
pub fn write_node_info(
    configuration: &NodeConfiguration,
    clock: &Clock,
) -> Result<PathBuf, NodeError> {
    let now = UnixTime(clock.now_seconds());
    let keys = load_or_create(&KeyOptions::from_config(configuration), now)?;
    let published = LocalNodeInfo::from_config(configuration, &keys)
        .publish(
            &configuration.base_directory,
            &[],
            Timestamp::from_micros(clock.now_micros()),
        )
        .map_err(NetworkMapError::from)?;
    Ok(published.path)
}

impl Node {
    /// Reads the keys and the network map, opens the database and checks its schema. Migrates the
    /// schema if the configuration allows it. Does not start serving.
    pub async fn prepare(options: NodeOptions) -> Result<Self, NodeError> {
        let NodeOptions {
            configuration,
            apps,
            release,
            revision,
            clock,
            entropy,
            metrics,
            health,
            readiness,
            tasks,
        } = options;
        let started_at = Timestamp::from_micros(clock.now_micros());
        let applications = Arc::new(Applications::install(&apps)?);
        let (configuration, keys, bridge_link, map) = {
            let clock = clock.clone();
            blocking("read keys and network map", move || {
                let now = UnixTime(clock.now_seconds());
                let keys = load_or_create(&KeyOptions::from_config(&configuration), now)?;
                let bridge = configuration.external_bridge.as_ref();
                let link = bridge.and_then(|bridge| bridge.link.as_ref());
                let link = link.map(|files| files.load(now)).transpose()?;
                let own = LocalNodeInfo::from_config(&configuration, &keys);
                let map = NetworkMap::load(&configuration.base_directory, &own, clock)?;
                Ok::<_, NodeError>((configuration, keys, link, map))
            })
            .await??
        };
        let store = Store::connect(
            configuration.database.store_options(),
            applications.schemas.clone(),
        )
        .await?;
        // A read-only node never migrates. That is left to the instances that write to the
        // database.
        if configuration.database.run_migration && !configuration.read_only {
            for migration in migrate::execute(&store).await? {
                tracing::info!(
                    component = migration.component,
                    version = migration.version,
                    "migrated the database"
                );
            }
        } else if configuration.read_only {
            migrate::check_backfilled(&store).await?;
        } else {
            migrate::check_current(&store).await?;
        }
        unrecorded_identities(&store, &keys).await?;
        let exclusion = configuration.mutual_exclusion.clone();
        let holder = Holder::this_process(
            exclusion.machine_name.clone(),
            configuration.base_directory.to_string_lossy(),
        );
        let notary_database = match configuration.read_only {
            true => None,
            false => SharedNotaryDatabase::open(&configuration, &keys, holder.clone()).await?,
        };
        let network = map.subscribe();
        let agreement = AgreementFollower {
            store: store.clone(),
            trust_root: keys.trust_root().clone(),
            clock: clock.clone(),
            network: network.clone(),
            agreed: map.agreed(),
        };
        let introducer = map.importer();
        map.with_poll_interval(configuration.node_info_poll_interval)
            .spawn_watcher(&tasks);
        agreement.reload().await?;
        let follow = agreement.clone().follow(tasks.shutdown().clone());
        tasks.spawn("accepted network parameters", follow);

        let policy = if exclusion.enabled {
            Policy::Exclusive {
                update_interval: exclusion.update_interval,
                wait_interval: exclusion.wait_interval,
            }
        } else {
            Policy::Always
        };
        let instance_info = InstanceInfo {
            resource: LEASE_RESOURCE.to_owned(),
            instance: holder.instance(),
            release,
            revision,
            legal_name: configuration.my_legal_name.clone(),
            started_at,
        };
        Ok(Self {
            update_interval: if exclusion.enabled {
                exclusion.update_interval
            } else {
                NON_EXCLUSIVE_RENEWAL_INTERVAL
            },
            prepared: PreparedNode {
                pause_flows: AtomicBool::new(configuration.pause_all_flows),
                configuration,
                keys,
                bridge_link,
                applications,
                store,
                notary_database,
                network,
                agreement,
                introducer,
                clock,
                entropy,
                metrics,
                instance_info: Arc::new(instance_info),
            },
            health,
            readiness,
            holder,
            policy,
            control: NodeControl::new(exclusion.enabled),
        })
    }

    /// Returns the name and version of each installed application.
    pub fn applications(&self) -> &[(String, u32)] {
        &self.prepared.applications.names
    }

    /// Returns the node's legal name.
    pub fn legal_name(&self) -> &X500Name {
        &self.prepared.instance_info.legal_name
    }

    /// Returns an in-process handle for controlling the running node.
    pub fn control(&self) -> NodeControl {
        self.control.clone()
    }
}
