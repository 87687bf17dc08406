//! The parts of a node that outlive active/standby changes, and the check that it owns its
//! database.

use std::net::ToSocketAddrs;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use quorate_flow::Owner;
use quorate_identity::{DepositKey, FreshKeys, HmacKey, NodeKeys, UnixTime, X500Name};
use quorate_ledger::Timestamp;
use quorate_node_api::{Caller, ConsoleHost, KnownLogins, NodeOperations, Oidc};
use quorate_node_config::{NodeConfiguration, OrderingConfiguration};
use quorate_node_flow_runner::applications::{Applications, LiveApplications};
use quorate_node_flow_runner::contracts::Contracts;
use quorate_node_flow_runner::deposits::DepositFailures;
use quorate_node_flow_runner::forgeries::Forgeries;
use quorate_node_flow_runner::http::HttpEffect;
use quorate_node_keys::{describe_identity, describe_owner};
use quorate_node_network::agreement::AgreementFollower;
use quorate_node_network::deposit_space::DepositSpace;
use quorate_node_network::map::{MapHandle, NetworkSnapshot};
use quorate_node_network::map_service::MapService;
use quorate_node_network::peer_queries::PeerClient;
use quorate_notary::cluster::{Log, RecordKeys};
use quorate_rpc::methods::Operations;
use quorate_runtime::tasks::lock;
use quorate_runtime::{Clock, Entropy, Metrics};
use quorate_storage::{Store, Writer};
use tokio::sync::watch;

use super::notary::SharedNotaryDatabase;
use super::placement::reach::ReachMonitor;
use super::rpc_tls::RpcServerTls;
use super::warnings::Warnings;
use crate::api::queries::{InstanceInfo, Queries};
use crate::cordapps::AppLoader;
use crate::error::NodeError;

/// The name under which the database stores the leases of a node's instances.
pub const LEASE_RESOURCE: &str = quorate_storage::lease::NODE_RESOURCE;

/// The parts of a node that are set up before it tries to take the lease and become active.
pub struct PreparedNode {
    pub configuration: NodeConfiguration,
    pub keys: NodeKeys,
    /// Encrypts the node's deposits. It is the same on all instances, and after a restore.
    pub deposit_key: DepositKey,
    pub fresh_keys: FreshKeys,
    /// The TLS identity for the link to the firewall bridges, if that link has its own keys.
    pub(crate) bridge_link: Option<quorate_messaging::firewall::Link>,
    /// The current certificates. Those in `keys` date from the start of the process.
    pub(crate) certificates: super::certificates::Certificates,
    /// The connections to the external brokers. A standby has them too, so that it takes over only
    /// if it can reach its peers.
    pub(crate) broker: Option<quorate_messaging::Broker>,
    /// The TLS configuration of the gRPC and HTTP servers. A standby loads it too, so that an
    /// unusable key store is reported before a failover.
    pub(crate) rpc_tls: Option<RpcServerTls>,
    pub(crate) app_loader: Arc<AppLoader>,
    pub store: Store,
    /// The shared database of spent states, if this node is one of several notary workers.
    pub(crate) notary_database: Option<SharedNotaryDatabase>,
    /// The ordering channel and record keys of a notary cluster's worker. A command has none.
    pub(crate) notary_cluster: Option<NotaryCluster>,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    pub(crate) agreement: AgreementFollower,
    /// Submits node infos and revocations to the network map.
    pub(crate) map_handle: MapHandle,
    pub(crate) map_service: Option<MapService>,
    pub(crate) clock: Clock,
    pub entropy: Entropy,
    pub(crate) metrics: Metrics,
    pub(crate) instance_info: Arc<InstanceInfo>,
    /// The RPC methods that work in every role. They exist once the node runs.
    pub(crate) instance_operations: Option<Arc<dyn Operations<Caller>>>,
    pub(crate) forgeries: OnceLock<Arc<Forgeries>>,
    pub(crate) deposit_failures: DepositFailures,
    pub(crate) deposit_space: OnceLock<Arc<DepositSpace>>,
    pub(crate) serving: Arc<ServingOperations>,
    pub(crate) console: Option<ConsoleHost>,
    /// The key of the console's login sessions. It is read at startup, so that users can log in
    /// during a database outage.
    pub(crate) login_key: HmacKey,
    pub(crate) known_logins: KnownLogins,
    pub(crate) oidc: Option<Arc<Oidc>>,
    pub(crate) http_effects: Vec<HttpEffect>,
    pub(crate) reach: ReachMonitor,
    pub(crate) warnings: Warnings,
    /// Whether this process has checked the members' witnesses, or has seen an active instance renew its lease.
    pub(crate) has_seen_database_in_use: Arc<AtomicBool>,
    /// Whether the startup option to pause all existing flows has yet to be applied. They are
    /// paused only the first time this process becomes active, because an operator may have resumed
    /// some of them since.
    pub(crate) pause_flows: AtomicBool,
    /// If set, the process exits once all flows have finished, or at this time. The request outlasts a
    /// switch to other applications, and ends when the instance becomes a standby.
    pub(crate) stop_when_drained: watch::Sender<Option<tokio::time::Instant>>,
}

/// The parts of a notary cluster's worker that outlive active/standby changes. A standby loads
/// them too, so that unusable files are reported before a failover.
pub(crate) struct NotaryCluster {
    pub(crate) ordering: OrderingConfiguration,
    pub(crate) keys: RecordKeys,
    pub(crate) log: Arc<dyn Log>,
    /// Until when a record shows that the key was generated for this channel.
    pub(crate) key_is_new_until: Option<Timestamp>,
    /// Whether this process has reset the database before.
    pub(crate) has_reset: AtomicBool,
}

/// The operations of the RPC servers, for as long as this instance serves.
#[derive(Default)]
pub struct ServingOperations(Mutex<Option<Weak<dyn NodeOperations>>>);

impl ServingOperations {
    pub(crate) fn set(&self, operations: &Arc<dyn NodeOperations>) {
        *lock(&self.0) = Some(Arc::downgrade(operations));
    }

    /// Returns the operations, unless the instance does not serve. Keep them only for one call,
    /// because a graceful stop waits for them.
    pub fn get(&self) -> Option<Arc<dyn NodeOperations>> {
        let operations = lock(&self.0).as_ref()?.upgrade()?;
        operations.ready().is_ok().then_some(operations)
    }
}

impl PreparedNode {
    /// Returns the secret of the node's first identity key. Account IDs and client tags depend on it,
    /// and must outlast a key succession.
    pub fn first_secret(&self) -> DepositKey {
        let first = self.keys.earlier_secrets().into_iter().next();
        first.unwrap_or_else(|| self.deposit_key.clone())
    }

    /// Returns the space for the members' deposits, if this is a notary's node.
    pub(crate) fn deposit_space(&self) -> Option<&Arc<DepositSpace>> {
        let notary = self.configuration.notary.as_ref()?;
        let name = notary.service_legal_name.as_ref().unwrap_or(&self.configuration.my_legal_name);
        let divide =
            || DepositSpace::new(notary.max_deposit_bytes, name.clone(), self.network.clone());
        Some(self.deposit_space.get_or_init(|| Arc::new(divide())))
    }

    /// Returns the names whose messages this node receives. A node that only holds a notary's key
    /// must send its requests to that notary's workers.
    pub(crate) fn served_names(&self) -> Vec<X500Name> {
        match self.configuration.notary {
            Some(_) => self.keys.served_names(),
            None => vec![self.keys.name().clone()],
        }
    }

    /// Returns the applications that the process runs now.
    pub fn applications(&self) -> Arc<Applications> {
        Arc::clone(&self.live_applications().borrow())
    }

    /// Returns a view of the applications that follows each installation and retirement.
    pub fn live_applications(&self) -> LiveApplications {
        self.app_loader.running()
    }

    /// Returns the verifier for the current applications. It stores fetched modules with `writer`.
    pub fn contracts(&self, writer: &Writer, peers: &PeerClient) -> Contracts {
        Contracts::new(
            &self.applications(),
            self.configuration.cordapps.contracts.clone(),
            self.network.clone(),
            self.store.clone(),
            writer.clone(),
            peers.clone(),
        )
    }

    /// Returns this instance's audit of the stored transactions.
    pub(crate) fn forgeries(&self) -> Arc<Forgeries> {
        Arc::clone(self.forgeries.get_or_init(|| {
            let may_write = !self.configuration.read_only;
            let instance = may_write.then(|| self.instance_info.instance.clone());
            Arc::new(Forgeries::new(self.store.clone(), self.network.clone(), instance))
        }))
    }

    pub(crate) fn queries(&self) -> Queries {
        Queries {
            store: self.store.covered(),
            network: self.network.clone(),
            agreement: self.agreement.clone(),
            applications: self.live_applications(),
            clock: self.clock.clone(),
            identity: self.keys.owning_key().clone(),
            account_secret: self.first_secret().account_id_key(),
            fresh_keys: self.fresh_keys.clone(),
            limited_reads: Arc::default(),
            instance_info: Arc::clone(&self.instance_info),
            instance_operations: self.instance_operations.clone(),
        }
    }

    /// Returns whether flow changes are written to the database, so that clients can continue on
    /// another instance.
    pub(crate) fn shares_flow_changes(&self) -> bool {
        self.configuration.mode() != quorate_node_config::Mode::HotCold
    }

    /// Returns the identity and options of this node's notary service, or `None` if the node is not
    /// a notary.
    pub(crate) fn notary_identity(
        &self,
        owner: Owner,
    ) -> Option<(quorate_notary::Identity, quorate_notary::Options)> {
        let configured = self.configuration.notary.as_ref()?;
        let identity = self.spent_states()?.notary;
        let identity = quorate_notary::Identity {
            party: identity.party(),
            key: identity.key().clone(),
            owner,
        };
        Some((identity, configured.service.clone()))
    }

    /// Reloads the key stores of the node and of its firewall link whenever they change.
    pub(crate) fn follow_certificates(&self, tasks: &quorate_runtime::Tasks) {
        let follower = super::certificates::CertificateFollower {
            certificates: self.certificates.clone(),
            configuration: Arc::new(self.configuration.clone()),
            store: self.store.clone(),
            map: self.map_handle.clone(),
            network: self.network.clone(),
            clock: self.clock.clone(),
            warnings: self.warnings.clone(),
        };
        follower.spawn(tasks);
        if let Some(link) = self.bridge_link.clone() {
            link.follow("firewall link", self.metrics.clone(), self.clock.clone(), tasks);
        }
    }

    /// Returns the TLS settings for connections with peers, directly or through a firewall.
    pub(crate) fn messaging_security(&self) -> quorate_messaging::Security {
        let network = self.network.clone();
        let clock = certificate_clock(&self.clock);
        let security = quorate_messaging::Security::new(self.certificates.tls.clone(), clock)
            .with_serving_names(move |party| network.borrow().serving_nodes(party));
        let link = self.bridge_link.as_ref().map(|link| link.party.clone());
        match (&self.broker, &self.configuration.external_bridge) {
            (Some(broker), _) => security.behind_broker(link, broker.clone()),
            (None, Some(_)) => security.behind_firewall(link),
            (None, None) => security,
        }
    }

    /// Returns the external broker that this instance needs in order to be active. Returns `None`
    /// for a single instance, which keeps serving RPC because no other could take over.
    pub(crate) fn required_broker(&self) -> Option<&quorate_messaging::Broker> {
        let has_others = self.configuration.mutual_exclusion.enabled;
        self.broker.as_ref().filter(|_| has_others)
    }

    /// Waits until the [required broker](Self::required_broker) is lost. Cancellation-safe.
    pub(crate) async fn watch_broker(&self) -> NodeError {
        match self.required_broker() {
            Some(broker) => broker.lost().await.into(),
            None => std::future::pending().await,
        }
    }

    pub(crate) fn messaging_options(&self) -> Result<quorate_messaging::Options, NodeError> {
        let listen = &self.configuration.p2p_listen;
        // Only the listen address is resolved. The host in `p2pAddress` need not be this host.
        let address_error = |source| NodeError::Address {
            key: "messagingServerAddress",
            address: listen.to_string(),
            source,
        };
        let resolved = (listen.host(), listen.port()).to_socket_addrs();
        let address = resolved.and_then(quorate_runtime::net::preferred).map_err(address_error)?;
        let mut options =
            quorate_messaging::Options::new(self.instance_info.legal_name.clone(), address);
        options.additional_names = self.served_names();
        let max_message_size = self.network.borrow().parameters().max_message_size;
        options.max_message_bytes =
            usize::try_from(max_message_size).unwrap_or(usize::MAX).min(options.max_message_bytes);
        Ok(options)
    }
}

/// The key of the database setting that records which legal identity owns the database.
pub const IDENTITY_SETTING: &str = "identity";

/// The key of the database setting that records which notary service the node provides.
const NOTARY_SERVICE_SETTING: &str = "notaryService";

/// Returns the settings that name the node's legal and notary identities and are not yet in its
/// database, for the active instance to write. A node may become a notary after its database was
/// created.
///
/// # Errors
/// Returns an error if the database records a different identity. All instances of a node must hold
/// the same identities, because each is bound by what the others have signed.
pub(crate) async fn unrecorded_identities(
    store: &Store,
    keys: &NodeKeys,
) -> Result<Vec<(&'static str, String)>, NodeError> {
    let ours = [
        (IDENTITY_SETTING, Some(describe_owner(keys))),
        (NOTARY_SERVICE_SETTING, keys.notary_service().map(describe_identity)),
    ];
    let mut unrecorded = Vec::new();
    for (setting, ours) in ours {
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

/// Adapts the node's clock for use in certificate validation.
pub(crate) fn certificate_clock(clock: &Clock) -> quorate_identity::Clock {
    let clock = clock.clone();
    Arc::new(move || UnixTime(clock.now_seconds()))
}
