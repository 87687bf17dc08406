//! Starts and stops the services that only the lease holder runs.
//!
//! These services exist from the moment the lease is acquired until it is released. A standby runs
//! none of them, so their ports stay closed.
//!
//! The start order matters. Flows are restored before messages reach them, the inbox is replayed
//! before peers can add to it, and clients are admitted last.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_flow::standard::NODE_INFOS;
use quorate_flow::{Limits, Machine, Owner, RetryPolicy};
use quorate_identity::{PublicKey, X500Name};
use quorate_messaging::{Handle as Messaging, Security};
use quorate_notary::{
    LocalDatabaseProvider, NotaryHandle, NotaryMetrics, Service, SharedDatabaseProvider,
    UniquenessProvider,
};
use quorate_runtime::tasks::StopReport;
use quorate_runtime::{Shutdown, Tasks, Traces, in_use};
use quorate_storage::migrate::Backfill;
use quorate_storage::{
    CommitError, Fence, Relevance, Store, UnitOfWork, WriteHealth, Writer, WriterExit,
};
use tokio::sync::{Mutex, watch};

use super::notary::enforce_sole_provider;
use super::prepared::{PreparedNode, certificate_clock, unrecorded_identities};
use crate::api::operations::ActiveOperations;
use crate::api::queries::DRAINING_SETTING;
use crate::api::rpc_audit::RpcAudit;
use crate::api::{
    ListenOptions, NodeOperations, RpcOptions, RpcServer, Users, WebServer, new_dispatcher,
};
use crate::error::NodeError;
use crate::flows::dispatch::InboxDispatcher;
use crate::flows::driver::{self, DriverContext, DriverHandle, FlowDriver};
use crate::flows::host::FlowHost;
use crate::flows::node_info_exchange::{self, NodeInfoExchange};
use crate::flows::system::SystemFlows;
use crate::maintenance::{MaintenanceScheduler, MaintenanceTask, TableCleaner};
use crate::metrics::{
    FlowMetrics, InFlightMetrics, MaintenanceMetrics, NotaryCheckMetrics, RouterMetrics,
};
use crate::network::agreement::ParametersAcceptor;
use crate::network::map::NetworkSnapshot;
use crate::network::router::spans::MessageSpans;
use crate::network::router::{self, MessageRouter};

/// How long each group of services may take to finish its requests during a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long all services together may take to stop once this instance may no longer serve. This is
/// enough to close connections cleanly.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

/// The number of flows read per database query when flows are restored.
const FLOWS_PAGE_SIZE: u32 = 1_000;

/// The task groups of an active node.
///
/// The groups are not children of the process's tasks, because they must stop in a fixed order. See
/// [`ActiveNode::stop`].
#[derive(Clone)]
pub(crate) struct ServiceTasks {
    /// The gRPC and HTTP servers for clients and operators.
    api: Tasks,
    /// The flow driver, message router, notary and peer connections.
    core: Tasks,
    /// The database writers.
    writers: Tasks,
    /// The start time of the writer's last successful commit. Set once the writer exists.
    last_commit: Arc<OnceLock<watch::Receiver<Option<Instant>>>>,
}

impl ServiceTasks {
    /// Creates empty task groups.
    pub(crate) fn new() -> Self {
        let tasks = |name| Tasks::with_shutdown(name, Shutdown::new());
        Self {
            api: tasks("api"),
            core: tasks("core"),
            writers: tasks("writers"),
            last_commit: Arc::default(),
        }
    }

    /// Returns the start time of the last successful commit. Every commit also renews the lease.
    pub(crate) fn last_commit_at(&self) -> Option<Instant> {
        *self.last_commit.get()?.borrow()
    }

    /// Stops all services immediately. Every port is closed, and nothing more is sent or written.
    ///
    /// The next active instance recovers unfinished work from the database.
    pub(crate) async fn abort(&self) -> Vec<StopReport> {
        let reports = tokio::join!(
            self.api.stop(ABORT_TIMEOUT),
            self.core.stop(ABORT_TIMEOUT),
            self.writers.stop(ABORT_TIMEOUT)
        );
        vec![reports.0, reports.1, reports.2]
    }
}

/// The running services of an active node.
pub(crate) struct ActiveNode {
    services: ServiceTasks,
    messaging: Messaging,
    router: MessageRouter,
    flows: DriverHandle,
    writes: WriteHealth,
    draining: watch::Receiver<bool>,
    pub(crate) addresses: ListenAddresses,
}

/// The addresses on which an active node listens.
#[derive(Debug, Clone)]
pub struct ListenAddresses {
    /// The address for connections from other nodes.
    pub p2p: SocketAddr,
    /// The address for gRPC clients.
    pub rpc: SocketAddr,
    /// The address for HTTP clients and health probes, if configured.
    pub web: Option<SocketAddr>,
}

impl ActiveNode {
    /// Starts all services under the lease `fence`, spawning their tasks in `services`.
    ///
    /// If this function fails or is cancelled, the caller must [abort](ServiceTasks::abort) the
    /// services.
    pub(crate) async fn start(
        prepared: &PreparedNode,
        fence: Fence,
        tasks: &Tasks,
        services: &ServiceTasks,
    ) -> Result<Self, NodeError> {
        let ServiceTasks {
            api,
            core,
            writers,
            last_commit,
        } = services;
        let PreparedNode {
            configuration,
            keys,
            applications,
            store,
            network,
            clock,
            entropy,
            metrics,
            instance_info: identification,
            ..
        } = prepared;

        let owner = Owner {
            instance: identification.instance.clone(),
            generation: fence.generation(),
        };
        let identities: Vec<_> = std::iter::once(keys.legal_identity())
            .chain(keys.notary_service())
            .collect();
        let our_keys: Vec<PublicKey> = identities
            .iter()
            .map(|identity| identity.key().public().clone())
            .collect();
        let (writer, service) = store.writer(fence, Relevance::from_keys(our_keys));
        let _ = last_commit.set(writer.heartbeats());
        let core_shutdown = core.shutdown().clone();
        let service = service.with_metrics(metrics);
        // The writer exits last, once all handles to it have been dropped.
        writers.spawn("writer", async move {
            if let WriterExit::Fenced(error) = service.run().await {
                core_shutdown.fail(Arc::new(CommitError::Fenced(error)));
            }
        });

        for (setting, identity) in unrecorded_identities(store, keys).await? {
            let unit = UnitOfWork::setting(setting, Some(identity));
            writer.commit(unit).await?;
        }
        // Backfill the application tables before any vault query can filter on them.
        let mut backfill = Backfill::new(store).await?;
        while let Some(unit) = backfill.next_unit().await? {
            writer.commit(unit).await?;
        }
        // Load the accepted network parameters first: the services below depend on the current
        // ones.
        let agreement_state = prepared.agreement.reload().await?;
        let acceptor =
            ParametersAcceptor::new(prepared.agreement.clone(), agreement_state, writer.clone());
        let acceptor = Arc::new(acceptor);
        let activation = Arc::clone(&acceptor).run(core.shutdown().clone());
        core.spawn("network parameter activation", activation);
        node_info_exchange::load_stored_node_infos(store, &prepared.introducer).await?;
        let snapshot = Arc::clone(&network.borrow());
        let network_view = snapshot.network_view(
            applications.contract_codes(),
            configuration.flow_timeout.clone(),
        );
        // The network map snapshot that flows currently see.
        let (snapshot_tx, snapshot_rx) = watch::channel(snapshot);
        let mut machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(network_view),
            owner.clone(),
            Limits::default(),
            RetryPolicy {
                signing: configuration.crypto_services.flow_retries,
                ..RetryPolicy::default()
            },
        );
        let (draining, draining_rx) =
            watch::channel(store.setting(DRAINING_SETTING).await?.as_deref() == Some("true"));
        machine.set_draining(*draining_rx.borrow());
        machine.set_replaying_inbox(true);

        let traces = match &configuration.telemetry {
            None => Traces::disabled(),
            Some(endpoint) => {
                let resource = vec![
                    ("service.name", identification.legal_name.to_string()),
                    ("service.instance.id", identification.instance.clone()),
                    ("service.version", identification.release.clone()),
                ];
                Traces::start(endpoint.clone(), resource, metrics, core)
            }
        };
        let (flows, command_channel) = driver::command_channel(clock, core);
        let notary = build_notary(prepared, owner, &writer, core, writers).await?;
        let (notary_service, notary_handle) = notary.unzip();
        let own_names: BTreeSet<X500Name> = keys.served_names().into_iter().collect();
        let router = MessageRouter::new(
            router::RouterContext {
                store: store.clone(),
                writer: writer.clone(),
                consumer: Box::new(InboxDispatcher {
                    flows: flows.clone(),
                    notary: notary_handle.clone(),
                }),
                network: network.clone(),
                own_names: own_names.clone(),
                metrics: RouterMetrics::new(metrics),
                spans: MessageSpans::new(traces.clone(), clock.clone()),
            },
            core,
        );
        let introductions = NodeInfoExchange {
            map: prepared.introducer.clone(),
            flow_snapshot: snapshot_rx,
            writer: writer.clone(),
        };
        let host = FlowHost::new(
            store.clone(),
            writer.clone(),
            identities.iter().map(|i| i.key().clone()).collect(),
            keys.legal_identity().key().public().clone(),
            applications,
            prepared.network.clone(),
            notary_handle,
        );
        let host = Arc::new(host.with_effect(NODE_INFOS, Arc::new(introductions)));

        let driver = FlowDriver::new(
            DriverContext {
                machine,
                writer: writer.clone(),
                store: store.clone(),
                host: Arc::clone(&host),
                router: router.clone(),
                clock: clock.clone(),
                entropy: entropy.clone(),
                metrics: FlowMetrics::new(metrics),
                traces: traces.clone(),
                tasks: core.clone(),
            },
            command_channel,
        );
        core.spawn_essential("flows", driver.run());
        if let Some(service) = notary_service {
            let router = router.clone();
            service.start(core, Arc::new(move |queued| router.enqueued(queued)));
        }
        if prepared.pause_flows.load(Ordering::Relaxed) {
            writer.commit(UnitOfWork::paused()).await?;
            prepared.pause_flows.store(false, Ordering::Relaxed);
            tracing::info!("existing flows are paused until an operator retries them");
        }
        restore_flows(store, &flows).await?;
        let pending = router.replay_inbox().await?;
        if pending > 0 {
            tracing::info!(messages = pending, "replaying messages from the inbox");
        }
        flows.notify_inbox_replayed().await;

        let options = prepared.messaging_options()?;
        let max_message_bytes = options.max_message_bytes;
        let messaging = {
            let network = network.clone();
            let mut security = Security::from_node_keys(keys, certificate_clock(clock))
                .with_serving_names(move |party| network.borrow().serving_nodes(party));
            if configuration.external_bridge.is_some() {
                security = security.behind_firewall(prepared.bridge_link.clone());
            }
            in_use::retry_bind(|| async {
                quorate_messaging::Messaging::bind(
                    options.clone(),
                    security.clone(),
                    Arc::new(router.clone()),
                    Arc::new(router.clone()),
                    entropy.clone(),
                )
            })
            .await?
        };
        let p2p = messaging.address();
        let messaging = messaging.start(core);
        spawn_network_follower(
            prepared,
            &flows,
            &messaging,
            max_message_bytes,
            snapshot_tx,
            own_names,
            core,
        );
        router.open(messaging.clone()).await?;

        if let Some(mode) = &configuration.maintenance {
            let tables = TableCleaner {
                store: store.clone(),
                writer: writer.clone(),
                shutdown: core.shutdown().clone(),
            };
            let maintenance = MaintenanceScheduler {
                mode: mode.clone(),
                clock: clock.clone(),
                shutdown: core.shutdown().clone(),
                metrics: MaintenanceMetrics::new(metrics),
            };
            let (mode, network) = (mode.clone(), network.clone());
            let tasks = move || {
                let horizon = network.borrow().parameters().event_horizon();
                MaintenanceTask::from_config(&mode, horizon)
            };
            core.spawn("maintenance", maintenance.run(tables, tasks));
        }
        let system_flows = SystemFlows {
            flows: flows.clone(),
            clock: clock.clone(),
            shutdown: core.shutdown().clone(),
        };
        if let Some(check) = configuration.notary_health_check {
            let metrics = NotaryCheckMetrics::new(metrics);
            let checks = system_flows
                .clone()
                .check_notaries(check, network.clone(), metrics);
            core.spawn("notary health checks", checks);
        }
        let in_flight = InFlightMetrics::new(metrics);
        let review = system_flows.recover_in_flight(store.clone(), in_flight);
        core.spawn("in-flight transaction recovery", review);
        let audit = configuration.events_to_record.includes_rpc().then(|| {
            Arc::new(RpcAudit::new(
                writer.clone(),
                clock.clone(),
                entropy.clone(),
                metrics,
            ))
        });
        let operations = Arc::new(ActiveOperations {
            flows: flows.clone(),
            queries: prepared.queries(),
            acceptor,
            writer: writer.clone(),
            host,
            router: router.clone(),
            draining: Arc::new(Mutex::new(draining)),
            audit,
            shutdown: tasks.shutdown().root(),
        });
        let (rpc, web) = start_rpc_servers(prepared, operations, traces, api).await?;
        let addresses = ListenAddresses { p2p, rpc, web };
        Ok(Self {
            services: services.clone(),
            messaging,
            router,
            flows,
            writes: writer.health().clone(),
            draining: draining_rx,
            addresses,
        })
    }

    /// Returns a handle to the flow driver, for health checks.
    pub(crate) fn flows(&self) -> &DriverHandle {
        &self.flows
    }

    /// Returns the status that shows whether the database accepts writes.
    pub(crate) fn writes(&self) -> &WriteHealth {
        &self.writes
    }

    /// Returns a receiver that is `true` while the node is in draining mode and starts no new
    /// flows.
    pub(crate) fn draining(&self) -> watch::Receiver<bool> {
        self.draining.clone()
    }

    /// Waits until an essential service fails and returns the failure.
    pub(crate) async fn wait_for_failure(&self) -> Arc<NodeError> {
        let core = self.services.core.shutdown();
        let api = self.services.api.shutdown();
        let stopped = tokio::select! {
            () = core.requested() => core,
            () = api.requested() => api,
        };
        if let Some(error) = stopped.failure::<CommitError>() {
            return Arc::new(NodeError::Commit(CommitError::clone(&error)));
        }
        let reason = || stopped.reason().unwrap_or_default();
        let failure = stopped.failure();
        failure.unwrap_or_else(|| Arc::new(NodeError::ServiceStopped(reason())))
    }

    /// Stops gracefully, in the reverse of the start order: client servers, peer connections, then
    /// flows.
    ///
    /// Commits in progress are completed. The database writer exits last, once nothing can write
    /// any more.
    pub(crate) async fn stop(self) -> Vec<StopReport> {
        let Self {
            services:
                ServiceTasks {
                    api,
                    core,
                    writers,
                    last_commit: _,
                },
            messaging,
            router,
            flows,
            writes: _,
            draining: _,
            addresses: _,
        } = self;
        let api = api.stop(STOP_TIMEOUT).await;
        let peers = messaging.shutdown(STOP_TIMEOUT).await;
        let core = core.stop(STOP_TIMEOUT).await;
        // The writer exits only after all handles to it have been dropped.
        router.close();
        drop((messaging, router, flows));
        let writers = writers.stop(STOP_TIMEOUT).await;
        vec![api, peers, core, writers]
    }

    /// Stops all services immediately, because this instance may no longer serve.
    pub(crate) async fn abort(self) -> Vec<StopReport> {
        let reports = self.services.abort().await;
        self.router.close();
        reports
    }
}

/// Builds this node's notary service without starting it. Returns `None` if the node is not a
/// notary.
async fn build_notary(
    prepared: &PreparedNode,
    owner: Owner,
    writer: &Writer,
    core: &Tasks,
    writers: &Tasks,
) -> Result<Option<(Service, NotaryHandle)>, NodeError> {
    let Some((identity, options)) = prepared.notary_identity(owner) else {
        return Ok(None);
    };
    let provider: Arc<dyn UniquenessProvider> = match &prepared.notary_database {
        Some(shared) => Arc::new(SharedDatabaseProvider::new(
            shared.start_writer(core, writers).await?,
            writer.clone(),
        )),
        None => {
            let own_name = prepared.instance_info.legal_name.clone();
            let (notary, network) = (identity.party.name.clone(), prepared.network.clone());
            enforce_sole_provider(notary, own_name, network, core)?;
            Arc::new(LocalDatabaseProvider::new(writer.clone()))
        }
    };
    let directory = {
        let network = prepared.network.clone();
        Arc::new(move |name: &X500Name| network.borrow().party(name).cloned())
    };
    let metrics = NotaryMetrics::new(&prepared.metrics);
    let clock = prepared.clock.clone();
    Ok(Some(Service::new(
        identity, options, provider, directory, clock, metrics,
    )))
}

/// Starts the gRPC server and, if configured, the HTTP server. Returns the addresses they listen
/// on.
pub(crate) async fn start_rpc_servers(
    prepared: &PreparedNode,
    operations: Arc<dyn NodeOperations>,
    traces: Traces,
    tasks: &Tasks,
) -> Result<(SocketAddr, Option<SocketAddr>), NodeError> {
    let configuration = &prepared.configuration;
    let identification = &prepared.instance_info;
    let dispatcher = new_dispatcher(
        operations,
        RpcOptions {
            users: Users::new(configuration.rpc_users.iter().cloned())?,
            legal_name: identification.legal_name.clone(),
            release: identification.release.clone(),
            traces,
            entropy: prepared.entropy.clone(),
            clock: prepared.clock.clone(),
        },
    );
    // Both servers carry the same passwords, so both use the same TLS configuration.
    let tls = prepared.rpc_tls()?;
    let listen = |address: String| ListenOptions::new(address, tls.clone());
    let options = listen(configuration.rpc.address.to_string());
    let rpc = in_use::retry_bind(|| RpcServer::bind(&options)).await?;
    let address = rpc.address();
    let mut web = None;
    if let Some(address) = &configuration.web_address {
        let options = listen(address.to_string());
        let server = in_use::retry_bind(|| WebServer::bind(&options)).await?;
        web = Some(server.address());
        server.serve(tasks, Arc::clone(&dispatcher));
    }
    rpc.serve(tasks, dispatcher);
    Ok((address, web))
}

/// Loads all unfinished flows into the driver. A flow whose database rows are unreadable waits for
/// an operator.
async fn restore_flows(store: &Store, flows: &DriverHandle) -> Result<(), NodeError> {
    let (mut count, mut after) = (0, None);
    loop {
        let page = store.unfinished_flows(after, FLOWS_PAGE_SIZE).await?;
        for checkpoint in &page.flows {
            if let Some(damage) = &checkpoint.damage {
                tracing::error!(
                    flow = %checkpoint.flow,
                    damage,
                    "cannot read a flow's database rows; repair the rows and retry the flow, \
                     or kill it"
                );
            }
        }
        count += page.flows.len();
        after = page.next;
        flows.restore(page.flows).await;
        if after.is_none() {
            if count > 0 {
                tracing::info!(flows = count, "restored flows");
            }
            return Ok(());
        }
    }
}

/// Spawns a task that passes network map changes on to flows and messaging.
///
/// `max_message_bytes` is the limit that messaging was started with. It applies until messaging
/// stops, even if the network parameters raise the limit. Each snapshot is published on
/// `snapshot_tx` after it has been handed to the flows, so that other tasks can wait for that.
fn spawn_network_follower(
    prepared: &PreparedNode,
    flows: &DriverHandle,
    messaging: &Messaging,
    max_message_bytes: usize,
    snapshot_tx: watch::Sender<Arc<NetworkSnapshot>>,
    own_names: BTreeSet<X500Name>,
    tasks: &Tasks,
) {
    let mut network = prepared.network.clone();
    let timeout = prepared.configuration.flow_timeout.clone();
    let codes = prepared.applications.contract_codes();
    let (flows, messaging) = (flows.clone(), messaging.clone());
    let set_addresses = move |snapshot: &NetworkSnapshot| {
        for party in snapshot
            .parties()
            .filter(|party| !own_names.contains(&party.name))
        {
            messaging.set_addresses(&party.name, snapshot.addresses(&party.name));
        }
    };
    // Do not mark the snapshot as seen. Flows started with an earlier snapshot and must receive
    // every change since then.
    set_addresses(&network.borrow());
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("network map follower", async move {
        loop {
            tokio::select! {
                () = shutdown.requested() => return,
                changed = network.changed() => if changed.is_err() { return },
            }
            let snapshot = Arc::clone(&network.borrow_and_update());
            set_addresses(&snapshot);
            let mut network_view = snapshot.network_view(codes.clone(), timeout.clone());
            network_view.max_message_size = network_view.max_message_size.min(max_message_bytes);
            flows.set_network_view(Arc::new(network_view)).await;
            snapshot_tx.send_replace(snapshot);
        }
    });
}
