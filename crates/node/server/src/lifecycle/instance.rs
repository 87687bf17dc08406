//! Prepares a process to run as one instance of a node, either active or standby.
//!
//! [`Node::prepare`] reads the keys and the network map and opens the database. It binds no port,
//! and its only database writes are migrations. [`Node::run`] takes over from there.

use std::error::Error;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use quorate_flow::App;
use quorate_identity::{FreshKeys, NodeKeys, UnixTime};
use quorate_ledger::Timestamp;
use quorate_messaging::Broker;
use quorate_node_api::{ConsoleHost, KnownLogins, Oidc, Users};
use quorate_node_config::{NodeConfiguration, OrderingConfiguration};
use quorate_node_flow_runner::deposits::DepositFailures;
use quorate_node_flow_runner::http::HttpEffect;
use quorate_node_keys::{deposit_key, load_or_create};
use quorate_node_network::agreement::AgreementFollower;
use quorate_node_network::map::{MapListing, NetworkMap, NetworkMapError};
use quorate_node_network::map_service::{MapContext, MapFollower};
use quorate_notary::cluster::Log;
use quorate_runtime::operations::{Health, Readiness};
use quorate_runtime::tasks::blocking;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_storage::Store;
use quorate_storage::lease::Holder;

use super::certificates::Certificates;
use super::control::{NodeControl, RESTORE_MARKER};
use super::databases::connections::follow_promotions;
use super::membership::compatibility::{check_parameters, exit_on_unsupported_parameters};
use super::notary::SharedNotaryDatabase;
use super::placement::reach::ReachMonitor;
use super::prepared::{
    LEASE_RESOURCE, PreparedNode, ServingOperations, certificate_clock, unrecorded_identities,
};
use super::rpc_tls::RpcServerTls;
use super::warnings::Warnings;
use crate::api::queries::InstanceInfo;
use crate::cordapps::AppLoader;
use crate::error::NodeError;

/// Creates the client for a notary cluster's ordering channel. It must not wait for an orderer.
pub type LogConnector = Arc<
    dyn Fn(
            &OrderingConfiguration,
            &Clock,
            &Entropy,
            &Tasks,
        ) -> Result<Arc<dyn Log>, Box<dyn Error + Send + Sync>>
        + Send
        + Sync,
>;

/// The configuration and process-wide services from which a node is built.
pub struct NodeOptions {
    /// The validated node configuration.
    pub configuration: NodeConfiguration,
    /// The applications (CorDapps) that are linked into the binary. The node adds its packages.
    pub apps: Vec<Arc<dyn App>>,
    /// The release version of the node software, as reported to RPC clients.
    pub release: String,
    /// The source revision that the software was built from.
    pub revision: String,
    /// The clock from which the node reads the time. Tests can supply a manual one.
    pub clock: Clock,
    /// The node's source of random bytes, for example for flow ids.
    pub entropy: Entropy,
    /// The process's metrics registry.
    pub metrics: Metrics,
    /// The registry of the process's health checks.
    pub health: Health,
    /// The readiness report served at `/readyz`.
    pub readiness: Readiness,
    /// The task group that owns the node's background tasks.
    pub tasks: Tasks,
    /// Connects a worker of a notary cluster to its ordering channel. Only [`Node::run`] calls it,
    /// and only if `notary.ordering` is set.
    pub notary_log: Option<LogConnector>,
}

/// A node instance whose keys and network map are loaded and whose database is open, ready to run.
pub struct Node {
    pub(crate) prepared: PreparedNode,
    pub(crate) health: Health,
    pub(crate) readiness: Readiness,
    pub(crate) holder: Holder,
    pub(crate) control: NodeControl,
    pub(crate) notary_log: Option<LogConnector>,
}

/// Writes the node's signed node info file, for distribution to other nodes, and returns its path.
/// This also confirms the configured addresses, if the network knows the node at other ones.
pub fn write_node_info(
    configuration: &NodeConfiguration,
    clock: &Clock,
) -> Result<PathBuf, NodeError> {
    let now = UnixTime(clock.now_seconds());
    let keys = load_or_create(&configuration.key_options(), now)?;
    let info = configuration.local_node_info(&keys);
    let now = Timestamp::from_micros(clock.now_micros());
    let published = info.announce(&configuration.base_directory, now);
    Ok(published.map_err(NetworkMapError::from)?.path)
}

/// Loads the network map. Blocks on file I/O.
fn load_map(
    configuration: &NodeConfiguration,
    keys: &NodeKeys,
    clock: Clock,
    listing: Option<MapListing>,
) -> Result<NetworkMap, NetworkMapError> {
    let base = &configuration.base_directory;
    let parameters = &configuration.parameters_directory;
    NetworkMap::load_listed(base, parameters, &configuration.local_node_info(keys), clock, listing)
}

impl Node {
    /// Reads the keys and the network map, opens the database and checks its schema. Migrates the
    /// schema if the configuration allows it. Does not start serving.
    ///
    /// A node with `networkServices` that has no cached map waits for the service, until the caller
    /// cancels this function.
    pub async fn prepare(options: NodeOptions) -> Result<Self, NodeError> {
        Box::pin(Self::open(options, true)).await
    }

    /// Like [`Node::prepare`], but fails instead of waiting unless `waits_for_map` is set.
    pub(crate) async fn open(options: NodeOptions, waits_for_map: bool) -> Result<Self, NodeError> {
        let configuration = options.configuration;
        let clock = options.clock;
        let tasks = options.tasks;
        let started_at = Timestamp::from_micros(clock.now_micros());
        let app_loader = AppLoader::new(&configuration, &options.apps)?;
        configuration.check_app_settings(&options.apps)?;
        let (configuration, keys, certificates, deposit_key, bridge_link, rpc_tls, map) = {
            let clock = clock.clone();
            blocking("read keys and network map", move || {
                // In development mode, new keys would take the place of those yet to be restored.
                let marker = configuration.base_directory.join(RESTORE_MARKER);
                if marker.exists() {
                    return Err(NodeError::RestoreIncomplete { marker });
                }
                let now = UnixTime(clock.now_seconds());
                let files = Certificates::files(&configuration);
                let keys = load_or_create(&configuration.key_options(), now)?;
                let certificates = Certificates::new(&keys, files, &configuration);
                let deposit_key = deposit_key(&configuration.key_options(), &keys)?;
                let bridge = configuration.external_bridge.as_ref();
                let link = bridge.and_then(|bridge| bridge.link.as_ref());
                let link = link.map(|files| files.open(now)).transpose()?;
                let rpc_tls = RpcServerTls::load(&configuration.rpc, certificate_clock(&clock))?;
                // With a service, the parameters come from the database.
                let map = match configuration.network_services {
                    Some(_) => None,
                    None => Some(load_map(&configuration, &keys, clock, None)?),
                };
                Ok::<_, NodeError>((
                    configuration,
                    keys,
                    certificates,
                    deposit_key,
                    link,
                    rpc_tls,
                    map,
                ))
            })
            .await??
        };
        let bridge = configuration.external_bridge.as_ref();
        let broker = bridge.and_then(|bridge| bridge.broker.as_ref());
        let broker = broker
            .filter(|_| !configuration.read_only)
            .map(|broker| broker.load(certificate_clock(&clock)))
            .transpose()?;
        let mut store_options = configuration.database.store_options();
        store_options.read_only = configuration.read_only;
        let store = Store::connect(store_options, Vec::new()).await?;
        // Refuse another identity's database before a migration writes to it.
        match unrecorded_identities(&store, &keys).await {
            Err(NodeError::Store(error)) if error.is_missing_table() => {}
            checked => drop(checked?),
        }
        let store = super::databases::apps::open(&configuration, &app_loader, &store).await?;
        let exclusion = configuration.mutual_exclusion.clone();
        let holder = Holder::this_process(
            exclusion.machine_name.clone(),
            configuration.base_directory.to_string_lossy(),
        );
        let notary_database = match configuration.read_only {
            true => None,
            false => SharedNotaryDatabase::open(&configuration, &keys, holder.clone()).await?,
        };
        // Apply the stored CRLs before the first map is verified, because its signer may be revoked.
        let crls = super::checks::crls::load(&store).await?;
        let key_successions = super::checks::key_successions::load(&store).await?;
        for crl in &crls {
            // The network map receives the same CRLs below, and logs any error.
            let _ = keys.trust().add_crl(crl, UnixTime(clock.now_seconds()));
        }
        check_parameters(&store).await?;
        let mut follower = None;
        if let Some(services) = &configuration.network_services {
            let addresses =
                (!configuration.read_only).then(|| configuration.advertised_addresses.clone());
            let context = MapContext::new(services, &keys, addresses, &store, &clock)?;
            follower = Some(MapFollower::open(context, &options.metrics, waits_for_map).await?);
        }
        let map = if let Some(map) = map {
            map
        } else {
            let configuration = configuration.clone();
            let keys = keys.clone();
            let clock = clock.clone();
            let listing = follower.as_ref().map(MapFollower::listing);
            let load = move || load_map(&configuration, &keys, clock, listing);
            blocking("read the network map", load).await??
        };
        let network = map.subscribe();
        let agreement = AgreementFollower {
            store: store.clone(),
            clock: clock.clone(),
            network: network.clone(),
            agreed: map.agreed(),
        };
        let accepted = agreement.load_state().await?;
        let login_key = store.login_key().await?;
        let users = Users::new(configuration.rpc_users.iter().cloned())?;
        let password_tags = users.password_tags(&deposit_key.password_tag_key());
        let known_logins = KnownLogins::load(&store, &clock, password_tags).await?;
        let http_effects = configuration.http_endpoints.iter().map(HttpEffect::new);
        let http_effects = Result::from_iter(http_effects).map_err(NodeError::HttpEndpoint)?;
        let oidc = configuration.oidc.clone().map(|settings| Oidc::start(settings, &clock, &tasks));
        let oidc = oidc.transpose().map_err(NodeError::Oidc)?;
        // Spawn tasks only after the last step that can fail, so that the caller can try again.
        follow_promotions(&store, &tasks);
        if let Some(shared) = &notary_database {
            follow_promotions(&shared.store, &tasks);
        }
        let broker = broker.map(|broker| Broker::start(broker, options.entropy.clone(), &tasks));
        let map_handle = map.handle();
        map.with_poll_interval(configuration.node_info_poll_interval).spawn_watcher(&tasks);
        map_handle.add_crls(crls).await;
        super::checks::key_successions::apply(&key_successions, &map_handle).await;
        agreement.apply(&accepted).await;
        let follow = agreement.clone().follow(tasks.shutdown().clone());
        tasks.spawn("accepted network parameters", follow);
        exit_on_unsupported_parameters(&store, &clock, &tasks);

        let map_service = match follower {
            Some(follower) => Some(follower.start(map_handle.clone(), &tasks).await),
            None => None,
        };

        let instance_info = InstanceInfo {
            resource: LEASE_RESOURCE.to_owned(),
            instance: holder.instance(),
            release: options.release,
            revision: options.revision,
            legal_name: configuration.my_legal_name.clone(),
            started_at,
        };
        Ok(Self {
            prepared: PreparedNode {
                pause_flows: AtomicBool::new(configuration.pause_all_flows),
                stop_when_drained: tokio::sync::watch::Sender::new(None),
                configuration,
                fresh_keys: FreshKeys::new(keys.owning_key().clone(), &deposit_key)
                    .with_earlier(&keys.earlier_secrets()),
                keys,
                deposit_key,
                bridge_link,
                certificates,
                broker,
                rpc_tls,
                app_loader,
                store,
                notary_database,
                notary_cluster: None,
                reach: ReachMonitor::new(network.clone()),
                warnings: Warnings::new(&options.health),
                network,
                agreement,
                map_handle,
                map_service,
                clock,
                entropy: options.entropy,
                metrics: options.metrics,
                instance_info: Arc::new(instance_info),
                instance_operations: None,
                forgeries: std::sync::OnceLock::new(),
                deposit_failures: DepositFailures::default(),
                deposit_space: std::sync::OnceLock::new(),
                serving: Arc::default(),
                has_seen_database_in_use: Arc::default(),
                console: None,
                login_key,
                known_logins,
                oidc,
                http_effects,
            },
            health: options.health,
            readiness: options.readiness,
            holder,
            control: NodeControl::new(exclusion.enabled),
            notary_log: options.notary_log,
        })
    }

    /// Returns a handle to the node's database.
    pub fn store(&self) -> Store {
        self.prepared.store.clone()
    }

    /// Returns the name and version of each installed application.
    pub fn applications(&self) -> Vec<(String, u32)> {
        self.prepared.applications().names.clone()
    }

    /// Makes the node use a control handle that was created before it, so that the control socket
    /// can already respond during [`wait_for_databases`](crate::wait_for_databases).
    #[must_use]
    pub fn with_control(mut self, control: NodeControl) -> Self {
        self.control = control;
        self
    }

    /// Makes the node serve a web console.
    #[must_use]
    pub fn with_console(mut self, console: ConsoleHost) -> Self {
        self.prepared.console = Some(console);
        self
    }

    /// Returns an in-process handle for RPC calls, which bypass authentication and auditing.
    pub fn operations(&self) -> Arc<ServingOperations> {
        Arc::clone(&self.prepared.serving)
    }

    /// Returns an in-process handle for controlling the running node.
    pub fn control(&self) -> NodeControl {
        self.control.clone()
    }
}
