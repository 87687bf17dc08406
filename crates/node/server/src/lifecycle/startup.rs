//! The steps that start the services of an active node. Their order is left to
//! [`ActiveNode::start`](super::active::ActiveNode::start).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_flow::standard::{MISSING_SIGNATURES, NODE_INFOS};
use quorate_flow::{Limits, Machine, NetworkView, Owner, RetryPolicy};
use quorate_identity::{NodeKeys, SecureHash, SigningKey, X500Name};
use quorate_messaging::Handle as Messaging;
use quorate_node_flow_runner::contracts::transfer;
use quorate_node_flow_runner::copy_repair::{self, CopyRepair};
use quorate_node_flow_runner::deliveries::DeliveryService;
use quorate_node_flow_runner::deposits::{CheckedWorkers, DepositContext, Depositor, repair};
use quorate_node_flow_runner::dispatch::InboxDispatcher;
use quorate_node_flow_runner::driver::{self, DriverContext, DriverHandle, FlowDriver};
use quorate_node_flow_runner::forged_states::ForgedStates;
use quorate_node_flow_runner::host::FlowHost;
use quorate_node_flow_runner::in_flight::InFlightResolver;
use quorate_node_flow_runner::metrics::{
    FlowMetrics, FlowMonitorMetrics, NotaryCheckMetrics, deposit_quota_gauge,
    failing_deliveries_gauge, failing_deposits_gauge, overdue_transactions_gauge,
    scheduling_delay_gauge,
};
use quorate_node_flow_runner::monitor::FlowMonitor;
use quorate_node_flow_runner::node_flows::NodeFlows;
use quorate_node_flow_runner::node_info_exchange::NodeInfoExchange;
use quorate_node_flow_runner::notary_availability::{self, FailureDetector};
use quorate_node_flow_runner::notary_status::{Barrier, MissingSignatures, NotaryStatusServer};
use quorate_node_flow_runner::open_notaries;
use quorate_node_flow_runner::scheduler::{self, Scheduler};
use quorate_node_flow_runner::system::SystemFlows;
use quorate_node_maintenance::metrics::MaintenanceMetrics;
use quorate_node_maintenance::{MaintenanceScheduler, MaintenanceTask, TableCleaner};
use quorate_node_network::deposit_queries::DepositServer;
use quorate_node_network::ledger_queries;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::metrics::RouterMetrics;
use quorate_node_network::notary_evidence;
use quorate_node_network::peer_queries::{PeerClient, QueryRouter, QueryServer};
use quorate_node_network::router::spans::MessageSpans;
use quorate_node_network::router::{MessageRouter, RouterContext};
use quorate_node_network::witness::{
    self, PositionWatch, Survey, WitnessContext, WitnessedHistory, Witnesses,
};
use quorate_notary::cluster::{Worker, WorkerStatus};
use quorate_notary::{
    LocalDatabaseProvider, NotaryHandle, NotaryMetrics, Service, SharedDatabaseProvider,
    UniquenessProvider,
};
use quorate_runtime::{Tasks, Traces, in_use};
use quorate_storage::{CommitError, Fence, Operation, Relevance, UnitOfWork, Writer, WriterExit};
use tokio::sync::watch;

use super::database::ReplicationCheck;
use super::key_survey::KeySurvey;
use super::notary::enforce_sole_provider;
use super::overview::ReportServer;
use super::prepared::{PreparedNode, unrecorded_identities};
use super::vault_role;
use crate::api::operations::ActiveOperations;
use crate::error::NodeError;

/// How long each group of services may take to finish its requests during a graceful stop.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The node, task groups and database writer that all startup steps of an active node use.
pub(super) struct Startup<'a> {
    pub(super) prepared: &'a PreparedNode,
    core: &'a Tasks,
    writers: &'a Tasks,
    pub(super) writer: Writer,
    pub(super) traces: Traces,
    /// Sends queries to peers, once the P2P port is open.
    pub(super) peers: PeerClient,
    /// This node's notary service, once it has been built.
    pub(super) notary: OnceLock<NotaryHandle>,
    /// This node's worker in a notary cluster, once its notary has been built.
    pub(super) notary_worker: OnceLock<Worker>,
    /// The position of the notary workers' shared database, once its writer exists.
    notary_position: OnceLock<PositionWatch>,
    checked_workers: Arc<CheckedWorkers>,
    /// Responds to status queries, once this node's notary has been built.
    notary_status: OnceLock<NotaryStatusServer>,
    /// Reports to the notary's other workers, once this node's notary has been built.
    notary_reports: OnceLock<ReportServer>,
    witnesses_cleared: OnceLock<watch::Receiver<bool>>,
}

/// Returns a function that combines a snapshot and this node's settings into the view for flows.
fn network_view_builder(
    prepared: &PreparedNode,
) -> impl Fn(&NetworkSnapshot) -> NetworkView + use<> {
    let codes = prepared.applications.contract_codes();
    let timeout = prepared.configuration.flow_timeout.clone();
    let app_settings = prepared.configuration.app_settings.clone();
    let grants = prepared.configuration.cordapps.grants.clone();
    let backchain_limits = prepared.configuration.backchain_limits;
    move |snapshot: &NetworkSnapshot| NetworkView {
        app_settings: app_settings.clone(),
        grants: grants.clone(),
        backchain_limits,
        ..snapshot.network_view(codes.clone(), timeout.clone())
    }
}

impl<'a> Startup<'a> {
    /// Starts the database writer in the task group `writers`, and the trace exporter in `core`.
    pub(super) fn new(
        prepared: &'a PreparedNode,
        fence: Fence,
        core: &'a Tasks,
        writers: &'a Tasks,
    ) -> Self {
        let our_keys = signing_keys(&prepared.keys).map(|key| key.public().clone());
        let (writer, service) = prepared.store.writer(fence, Relevance::from_keys(our_keys));
        let core_shutdown = core.shutdown().clone();
        let service = service.with_metrics(&prepared.metrics);
        let probe = service.probe();
        let shutdown = core.shutdown().clone();
        core.spawn_essential("write probe", async move {
            shutdown.run(probe).await;
        });
        let changes = service.follow_changes();
        let shutdown = core.shutdown().clone();
        core.spawn("commits of other instances", async move {
            shutdown.run(changes).await;
        });
        // The writer exits last, once all handles to it have been dropped.
        writers.spawn("writer", async move {
            if let WriterExit::Fenced(error) = service.run().await {
                core_shutdown.fail(Arc::new(CommitError::Fenced(error)));
            }
        });

        let traces = match &prepared.configuration.telemetry {
            None => Traces::disabled(),
            Some(endpoint) => {
                let instance = &prepared.instance_info;
                let resource = vec![
                    ("service.name", instance.legal_name.to_string()),
                    ("service.instance.id", instance.instance.clone()),
                    ("service.version", instance.release.clone()),
                ];
                Traces::start(endpoint.clone(), resource, &prepared.metrics, core)
            }
        };
        Self {
            prepared,
            core,
            writers,
            writer,
            traces,
            peers: PeerClient::new(prepared.network.clone()),
            notary: OnceLock::new(),
            notary_worker: OnceLock::new(),
            notary_position: OnceLock::new(),
            checked_workers: Arc::default(),
            notary_status: OnceLock::new(),
            notary_reports: OnceLock::new(),
            witnesses_cleared: OnceLock::new(),
        }
    }

    fn owner(&self) -> Owner {
        Owner::anonymous(self.writer.fence().generation())
    }

    fn own_names(&self) -> BTreeSet<X500Name> {
        self.prepared.served_names().into_iter().collect()
    }

    /// Records the node's identities in the database, and fills application tables from existing
    /// vault states.
    pub(super) async fn update_database(&self) -> Result<(), NodeError> {
        let PreparedNode { store, keys, .. } = self.prepared;
        // An instance that stepped down on a full disk must not report itself as ready again.
        self.writer.health().check_space(store).await;
        vault_role::record(self.prepared, &self.writer).await?;
        for (setting, identity) in unrecorded_identities(store, keys).await? {
            let unit = UnitOfWork::setting(setting, Some(identity));
            self.writer.commit(unit).await?;
        }
        // Backfill the application tables before any vault query can filter on them.
        super::backfill::fill_tables(self.prepared, &self.writer, self.core).await
    }

    /// Creates the flow state machine. It has no partitions yet.
    pub(super) fn machine(&self, snapshot: &NetworkSnapshot, draining: bool) -> Machine {
        let configuration = &self.prepared.configuration;
        let applications = &self.prepared.applications;
        let build_view = network_view_builder(self.prepared);
        let mut machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(build_view(snapshot)),
            self.owner(),
            Limits::default(),
            RetryPolicy {
                signing: configuration.crypto_services.flow_retries,
                ..RetryPolicy::default()
            },
        );
        machine.set_draining(draining);
        machine
    }

    /// Starts the flow driver, the message router and the notary.
    pub(super) async fn start_flows(
        &self,
        mut machine: Machine,
        flow_snapshot: watch::Receiver<Arc<NetworkSnapshot>>,
    ) -> Result<(DriverHandle, Arc<MessageRouter>, Arc<FlowHost>), NodeError> {
        let prepared = self.prepared;
        let writer = &self.writer;
        let core = self.core;
        machine.set_client_tag_key(prepared.deposit_key.client_tag_key());
        let (flows, command_channel) = driver::command_channel(&prepared.clock, core);
        let (notary_service, notary) = self.build_notary().await?.unzip();
        if let Some(notary) = &notary {
            let _ = self.notary.set(notary.clone());
        }
        let router_context = RouterContext {
            store: prepared.store.clone(),
            writer: writer.clone(),
            consumer: Box::new(InboxDispatcher { flows: flows.clone(), notary: notary.clone() }),
            // Flows must know a new member before they receive its messages.
            network: flow_snapshot.clone(),
            own_names: self.own_names(),
            metrics: RouterMetrics::new(&prepared.metrics),
            spans: MessageSpans::new(self.traces.clone(), prepared.clock.clone()),
        };
        let router = MessageRouter::new(router_context, core);
        let node_infos = NodeInfoExchange {
            map: prepared.map_handle.clone(),
            flow_snapshot,
            writer: writer.clone(),
        };
        let host = FlowHost::new(
            prepared.store.clone(),
            writer.clone(),
            signing_keys(&prepared.keys).cloned().collect(),
            prepared.keys.legal_identity().key().public().clone(),
            prepared.contracts(writer, &self.peers),
            prepared.network.clone(),
            notary,
        );
        let host = prepared
            .http_effects
            .iter()
            .fold(host, |host, effect| host.with_effect(&effect.name(), Arc::new(effect.clone())));
        let host = host.with_app_effects(&prepared.applications.effects);
        let failing = failing_deposits_gauge(&prepared.metrics);
        let depositor = self.deposit_context().map(|it| Depositor::new(it, core.clone(), failing));
        let host = host.refusing_states(!vault_role::takes_states(&prepared.configuration));
        let host = host.with_depositor(depositor);
        let host = host.refusing_closed_notaries(self.peers.clone());
        let host = host.with_forgeries(prepared.forgeries());
        let host = host.with_soft_lock_timeout(prepared.configuration.soft_lock_timeout);
        let signatures =
            MissingSignatures { peers: self.peers.clone(), network: prepared.network.clone() };
        let host = host.with_effect(MISSING_SIGNATURES, Arc::new(signatures));
        let host = Arc::new(host.with_effect(NODE_INFOS, Arc::new(node_infos)));
        let context = DriverContext {
            machine,
            writer: writer.clone(),
            store: prepared.store.clone(),
            host: Arc::clone(&host),
            router: Arc::clone(&router),
            clock: prepared.clock.clone(),
            entropy: prepared.entropy.clone(),
            metrics: FlowMetrics::new(&prepared.metrics),
            traces: self.traces.clone(),
            shares_changes: prepared.shares_flow_changes(),
            tasks: core.clone(),
        };
        core.spawn_essential("flows", FlowDriver::new(context, command_channel).run());
        if let Some(service) = notary_service {
            let router = router.clone();
            service.start(core, Arc::new(move |queued| router.enqueued(queued)));
        }
        Ok((flows, router, host))
    }

    /// Builds this node's notary service without starting it. Returns `None` if the node is not a
    /// notary.
    async fn build_notary(&self) -> Result<Option<(Service, NotaryHandle)>, NodeError> {
        let prepared = self.prepared;
        let Some((identity, options)) = prepared.notary_identity(self.owner()) else {
            return Ok(None);
        };
        let (provider, barrier): (Arc<dyn UniquenessProvider>, _) = match &prepared.notary_cluster {
            Some(cluster) => {
                if let Some(spent) = prepared.spent_states() {
                    spent.record_if_open(&self.writer).await?;
                }
                let worker = cluster.start_worker(prepared, &self.writer, self.core);
                let _ = self.notary_worker.set(worker.clone());
                (Arc::new(worker.clone()), Barrier::Cluster(worker))
            }
            None => {
                let (provider, writer) = self.database_provider(&identity.party.name).await?;
                (provider, Barrier::Database(Box::new(writer)))
            }
        };
        if let Some(spent) = prepared.spent_states() {
            let _ = self.notary_status.set(NotaryStatusServer {
                store: spent.store.clone(),
                barrier,
                key: identity.key.clone(),
            });
        }
        let directory = {
            let network = prepared.network.clone();
            Arc::new(move |name: &X500Name| network.borrow().party(name).cloned())
        };
        let metrics = NotaryMetrics::new(&prepared.metrics);
        let clock = prepared.clock.clone();
        let notary = identity.party.name.clone();
        let (service, handle) =
            Service::new(identity, options, provider, directory, clock, metrics.clone());
        let service = service.with_validating_listing({
            let network = prepared.network.clone();
            let name = notary.clone();
            move || {
                let network = network.borrow();
                let listed = network.parameters().notary(&name);
                listed.is_some_and(|listed| listed.validating)
            }
        });
        let _ = self.notary_reports.set(ReportServer {
            notary,
            network: prepared.network.clone(),
            metrics,
            conflicts: service.conflicts(),
            worker: self.notary_worker.get().map(Worker::status),
        });
        Ok(Some((service, handle)))
    }

    /// Checks and prepares the database of spent states, and returns its provider and its writer.
    async fn database_provider(
        &self,
        notary: &X500Name,
    ) -> Result<(Arc<dyn UniquenessProvider>, Writer), NodeError> {
        let prepared = self.prepared;
        let writer = &self.writer;
        let core = self.core;
        if let Some(check) = ReplicationCheck::new(prepared) {
            check.enforce(core);
        }
        let mut spent_writer = writer.clone();
        let provider: Arc<dyn UniquenessProvider> = match &prepared.notary_database {
            Some(shared) => {
                let shared_writer = shared.start_writer(core, self.writers).await?;
                let _ = self.notary_position.set(shared_writer.position());
                spent_writer = shared_writer.clone();
                Arc::new(SharedDatabaseProvider::new(shared_writer, writer.clone()))
            }
            None => {
                let own_name = prepared.instance_info.legal_name.clone();
                enforce_sole_provider(notary.clone(), own_name, prepared.network.clone(), core)?;
                Arc::new(LocalDatabaseProvider::new(writer.clone()))
            }
        };
        if let Some(spent) = prepared.spent_states() {
            spent.activate(&spent_writer, writer).await?;
        }
        Ok((provider, spent_writer))
    }

    /// Pauses all existing flows, if the operator has asked for that and it is yet to be done.
    pub(super) async fn pause_flows(&self) -> Result<(), NodeError> {
        let prepared = self.prepared;
        if prepared.pause_flows.load(Ordering::Relaxed) {
            self.writer.commit(UnitOfWork::of(Operation::PauseFlows)).await?;
            prepared.pause_flows.store(false, Ordering::Relaxed);
            tracing::info!("existing flows are paused until an operator retries them");
        }
        Ok(())
    }

    /// Returns what a member needs to deposit its transactions, or `None` on a notary's node.
    fn deposit_context(&self) -> Option<DepositContext> {
        let prepared = self.prepared;
        prepared.configuration.notary.is_none().then(|| DepositContext {
            key: prepared.deposit_key.clone(),
            checked: Arc::clone(&self.checked_workers),
            failures: prepared.deposit_failures.clone(),
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            peers: self.peers.clone(),
            network: prepared.network.clone(),
        })
    }

    /// Returns the server of the members' deposits, if this is a notary's node.
    fn deposit_server(&self) -> Option<DepositServer> {
        let prepared = self.prepared;
        Some(DepositServer {
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            network: prepared.network.clone(),
            retention: prepared.configuration.notary.as_ref()?.deposit_retention,
            space: Arc::clone(prepared.deposit_space()?),
        })
    }

    /// Returns the handlers for the queries of peers.
    fn query_router(&self, witnesses: &Arc<Witnesses>) -> QueryRouter {
        let mut queries = QueryRouter::new();
        let store = &self.prepared.store;
        let network = &self.prepared.network;
        ledger_queries::serve(&mut queries, store, network, &self.prepared.entropy);
        transfer::serve(&mut queries, &self.prepared.applications, store);
        notary_evidence::serve(&mut queries, store, Some(&self.writer), network);
        if let Some(server) = self.deposit_server() {
            server.register(&mut queries);
        }
        if let Some(notary) = &self.prepared.configuration.notary {
            open_notaries::serve(&mut queries, !notary.service.closed);
            copy_repair::serve(&mut queries, store.clone(), network.clone());
        }
        if let Some(server) = self.notary_status.get() {
            server.clone().register(&mut queries, Arc::downgrade(witnesses));
            ledger_queries::serve_signatures(
                &mut queries,
                store.clone(),
                server.key.public().clone(),
            );
        }
        queries
    }

    /// Opens the P2P port, and checks the witnesses that peers hold if the node needs that. Queries
    /// are served from now on, but messages wait for [`MessageRouter::open`]. Returns the messaging
    /// handle and its limit on the size of a message.
    pub(super) async fn start_messaging(
        &self,
        router: &Arc<MessageRouter>,
    ) -> Result<(Messaging, usize), NodeError> {
        let prepared = self.prepared;
        let options = prepared.messaging_options()?;
        let notary_store = prepared.notary_database.as_ref().map(|shared| &shared.store);
        let cluster = self.notary_worker.get().zip(prepared.configuration.notary_ordering());
        let is_closed = prepared.configuration.notary.as_ref().is_some_and(|it| it.service.closed);
        let notary = prepared.spent_states().map(|spent| spent.notary.party().owning_key);
        let witnesses = Witnesses::new(WitnessContext {
            open_notary: notary.filter(|_| !is_closed),
            router: router.clone(),
            identity: prepared.keys.legal_identity().key().clone(),
            own: (prepared.store.clone(), self.writer.position()),
            shared: notary_store.cloned().zip(self.notary_position.get().cloned()),
            history: cluster.map(|(worker, ordering)| {
                WitnessedHistory::new(worker.clone(), ordering.accept_loss_up_to_page)
            }),
            network: prepared.network.clone(),
            shutdown: self.core.shutdown().clone(),
        });
        let mut queries = self.query_router(&witnesses);
        queries.delay_until(&witnesses.cleared());
        // Probes are not delayed, because they would occupy the slots that witness queries need.
        let cleared = witnesses.cleared();
        let worker = self.notary_worker.get().map(Worker::status);
        notary_availability::serve(&mut queries, move || {
            let is_signing = |it: &watch::Receiver<WorkerStatus>| it.borrow().not_serving.is_none();
            !is_closed && *cleared.borrow() && worker.as_ref().is_none_or(is_signing)
        });
        if let Some(server) = self.notary_reports.get() {
            server.clone().register(&mut queries);
        }
        witness::serve(&mut queries, &prepared.store, &prepared.network);
        let queries = QueryServer::new(prepared.network.clone(), queries);
        let bind = || async {
            quorate_messaging::Messaging::bind(
                options.clone(),
                prepared.messaging_security(),
                witnesses.clone(),
                witnesses.clone(),
                prepared.entropy.clone(),
            )
        };
        let messaging = in_use::retry_bind(bind).await?;
        let messaging = messaging.with_queries(queries.clone()).start(self.core);
        self.peers.connect(messaging.queries(), &queries);
        // After an accepted loss, the lost transactions of the members would stop the worker.
        if let Some(((worker, ordering), spent)) = cluster.zip(prepared.spent_states())
            && ordering.accept_loss_up_to_page == 0
        {
            let survey = KeySurvey {
                is_digest_zero: ordering.initial_digest == Some(SecureHash::ZERO),
                key_is_new_until: prepared
                    .notary_cluster
                    .as_ref()
                    .and_then(|it| it.key_is_new_until),
                clock: prepared.clock.clone(),
                skipped: ordering.skip_silent_members.clone(),
                store: spent.store.clone(),
                worker: worker.clone(),
                notary: spent.notary.party(),
                peers: self.peers.clone(),
                network: prepared.network.clone(),
            };
            survey.start(witnesses.cleared(), self.core);
        }
        let survey = if prepared.configuration.notary.is_some() || !prepared.store.had_mark() {
            Survey::Complete
        } else if prepared.has_seen_database_in_use.load(Ordering::Relaxed) {
            Survey::AfterGap
        } else {
            // The mark may have been copied or restored together with the database.
            Survey::OneRound
        };
        witnesses.start(self.peers.clone(), survey, &messaging, self.core).await?;
        let _ = self.witnesses_cleared.set(witnesses.cleared());
        Ok((messaging, options.max_message_bytes))
    }

    /// Returns a future that completes when the members' witnesses are checked. Behind a firewall,
    /// that can be long after [`Self::start_messaging`] has returned.
    pub(super) fn witnesses_checked(&self) -> impl Future<Output = ()> + Send + use<> {
        let cleared = self.witnesses_cleared.get().cloned();
        async move {
            if let Some(mut cleared) = cleared
                && cleared.wait_for(|is_cleared| *is_cleared).await.is_ok()
            {
                return;
            }
            std::future::pending().await
        }
    }

    /// Spawns a task that passes network map changes on to the flows and the P2P messaging service.
    ///
    /// `max_message_bytes` is the limit that messaging was started with. It applies until messaging
    /// stops, even if the network parameters raise the limit. Each snapshot is published on
    /// `snapshot_tx` after it has been handed to the flows, so that other tasks can wait for that.
    pub(super) fn follow_network(
        &self,
        flows: &DriverHandle,
        messaging: &Messaging,
        max_message_bytes: usize,
        snapshot_tx: watch::Sender<Arc<NetworkSnapshot>>,
    ) {
        let prepared = self.prepared;
        let tasks = self.core;
        let own_names = self.own_names();
        let mut network = prepared.network.clone();
        let build_view = network_view_builder(prepared);
        let flows = flows.clone();
        let messaging = messaging.clone();
        let set_addresses = move |snapshot: &NetworkSnapshot| {
            // Without an address, a peer's messages stay queued and it is not dialled.
            for name in snapshot.revoked() {
                messaging.set_addresses(name, Vec::new());
            }
            let parties = snapshot.parties();
            for party in parties.filter(|party| !own_names.contains(&party.name)) {
                messaging.set_addresses(&party.name, snapshot.addresses(&party.name));
            }
        };
        // Do not mark the snapshot as seen. Flows started with an earlier snapshot and must receive
        // every change since then.
        set_addresses(&network.borrow());
        let shutdown = tasks.shutdown().clone();
        tasks.spawn_essential("network map follower", async move {
            while let Some(Ok(())) = shutdown.run(network.changed()).await {
                let snapshot = Arc::clone(&network.borrow_and_update());
                set_addresses(&snapshot);
                let mut network_view = build_view(&snapshot);
                network_view.max_message_size =
                    network_view.max_message_size.min(max_message_bytes);
                flows.set_network_view(Arc::new(network_view)).await;
                snapshot_tx.send_replace(snapshot);
            }
            // When the process stops, the network map closes before this task's group does.
            shutdown.requested().await;
        });
    }

    /// Starts the jobs that only one instance of a node runs, in a task group of their own.
    pub(super) fn start_singleton_jobs(&self, operations: &ActiveOperations) -> Tasks {
        let jobs = self.core.child("singletons");
        self.start_maintenance(&jobs);
        self.start_system_flows(&operations.node_flows, &jobs);
        self.start_resolver(operations, &jobs);
        self.start_deliveries(operations, &jobs);
        self.start_copy_repair(&jobs);
        self.start_forged_states(&jobs);
        self.start_deposit_maintenance(&jobs);
        self.start_scheduler(&operations.flows, &jobs);
        jobs
    }

    fn start_maintenance(&self, jobs: &Tasks) {
        let prepared = self.prepared;
        let tables = TableCleaner {
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            shutdown: jobs.shutdown().clone(),
        };
        let expiry = tables.clone().expire_flows(
            prepared.configuration.finished_flow_retention,
            prepared.clock.clone(),
            MaintenanceMetrics::new(&prepared.metrics),
        );
        jobs.spawn("flow expiry", expiry);
        let vacuum = tables.clone().vacuum_tables(prepared.clock.clone());
        jobs.spawn("vacuum", vacuum);
        let sweep = tables.clone().sweep_staging(prepared.clock.clone());
        jobs.spawn("staging sweep", sweep);
        let Some(mode) = prepared.configuration.maintenance.clone() else {
            return;
        };
        let maintenance = MaintenanceScheduler {
            mode: mode.clone(),
            clock: prepared.clock.clone(),
            shutdown: jobs.shutdown().clone(),
            metrics: MaintenanceMetrics::new(&prepared.metrics),
        };
        let network = prepared.network.clone();
        let tasks = move || {
            let horizon = network.borrow().parameters().event_horizon();
            MaintenanceTask::from_config(&mode, horizon)
        };
        jobs.spawn("maintenance", maintenance.run(tables, tasks));
    }

    pub(super) fn start_flow_monitor(&self, flows: &DriverHandle) {
        let monitor = FlowMonitor {
            flows: flows.clone(),
            options: self.prepared.configuration.flow_monitor,
            clock: self.prepared.clock.clone(),
            metrics: FlowMonitorMetrics::new(&self.prepared.metrics),
        };
        let shutdown = self.core.shutdown().clone();
        self.core.spawn("flow monitor", async move {
            shutdown.run(monitor.run()).await;
        });
    }

    pub(super) fn start_failure_detector(&self, flows: &DriverHandle) {
        let detector = FailureDetector {
            flows: flows.clone(),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
        };
        let shutdown = self.core.shutdown().clone();
        self.core.spawn("notary failure detector", async move {
            shutdown.run(detector.run()).await;
        });
    }

    fn start_system_flows(&self, flows: &Arc<NodeFlows>, jobs: &Tasks) {
        let prepared = self.prepared;
        let system_flows = SystemFlows {
            flows: flows.clone(),
            clock: prepared.clock.clone(),
            shutdown: jobs.shutdown().clone(),
        };
        if let Some(check) = prepared.configuration.notary_health_check {
            let metrics = NotaryCheckMetrics::new(&prepared.metrics);
            let network = prepared.network.clone();
            let checks = system_flows.check_notaries(check, network, metrics);
            jobs.spawn("notary health checks", checks);
        }
    }

    fn start_scheduler(&self, flows: &DriverHandle, jobs: &Tasks) {
        let prepared = self.prepared;
        let delay = scheduling_delay_gauge(&prepared.metrics);
        if !scheduler::is_needed(&prepared.applications.schemas) {
            return;
        }
        let own_keys = signing_keys(&prepared.keys).map(|key| key.public().clone());
        let scheduler = Scheduler {
            store: prepared.store.clone(),
            writer: self.writer.clone(),
            flows: flows.clone(),
            own_keys: own_keys.collect(),
            clock: prepared.clock.clone(),
            delay,
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("scheduler", async move {
            shutdown.run(scheduler.run()).await;
        });
    }

    fn start_deposit_maintenance(&self, jobs: &Tasks) {
        let shutdown = jobs.shutdown().clone();
        let quota_percent = deposit_quota_gauge(&self.prepared.metrics);
        if let Some(server) = self.deposit_server() {
            jobs.spawn_essential("deposit expiry", async move {
                shutdown.run(server.expire()).await;
            });
        } else if let Some(context) = self.deposit_context() {
            jobs.spawn_essential("deposit repair", async move {
                shutdown.run(repair::run(context, quota_percent)).await;
            });
        }
    }

    fn start_deliveries(&self, operations: &ActiveOperations, jobs: &Tasks) {
        let service = DeliveryService {
            own_name: self.prepared.instance_info.legal_name.clone(),
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            flows: Arc::clone(&operations.node_flows),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
            failing_parties: failing_deliveries_gauge(&self.prepared.metrics),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("deliveries", async move {
            shutdown.run(service.run()).await;
        });
    }

    fn start_copy_repair(&self, jobs: &Tasks) {
        if self.prepared.configuration.notary.is_none() {
            return;
        }
        let repair = CopyRepair {
            forgeries: self.prepared.forgeries(),
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("copy repair", async move {
            shutdown.run(repair.run()).await;
        });
    }

    fn start_forged_states(&self, jobs: &Tasks) {
        let job = ForgedStates {
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            forgeries: self.prepared.forgeries(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("forged states", async move {
            shutdown.run(job.run()).await;
        });
    }

    fn start_resolver(&self, operations: &ActiveOperations, jobs: &Tasks) {
        let resolver = InFlightResolver {
            store: self.prepared.store.clone(),
            writer: self.writer.clone(),
            flows: Arc::clone(&operations.node_flows),
            host: Arc::clone(&operations.host),
            peers: self.peers.clone(),
            network: self.prepared.network.clone(),
            clock: self.prepared.clock.clone(),
            overdue: overdue_transactions_gauge(&self.prepared.metrics),
            shutdown: jobs.shutdown().clone(),
        };
        let shutdown = jobs.shutdown().clone();
        jobs.spawn_essential("in-flight transactions", async move {
            shutdown.run(resolver.run()).await;
        });
    }
}

/// Returns the keys of the node's legal identity and of its notary service, if it has one.
fn signing_keys(keys: &NodeKeys) -> impl Iterator<Item = &SigningKey> {
    let identities = std::iter::once(keys.legal_identity()).chain(keys.notary_service());
    identities.map(|identity| identity.key())
}
