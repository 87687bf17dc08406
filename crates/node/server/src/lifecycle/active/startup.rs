//! The steps that start the services of an active node. Their order is left to
//! [`ActiveNode::start`](super::ActiveNode::start).
//!
//! A step returns the handles that later steps need. `notary` builds the notary service, and
//! `singleton_jobs` starts the jobs that only one instance of a node runs.

mod archive_warning;
mod notary;
mod singleton_jobs;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_flow::standard::{MISSING_SIGNATURES, NODE_INFOS};
use quorate_flow::{Limits, Machine, NetworkView, Owner, RetryPolicy};
use quorate_identity::{NodeKeys, SecureHash, SigningKey, X500Name};
use quorate_messaging::Handle as Messaging;
use quorate_node_flow_runner::contracts::transfer;
use quorate_node_flow_runner::copy_repair;
use quorate_node_flow_runner::deposits::{CheckedWorkers, DepositContext, Depositor};
use quorate_node_flow_runner::dispatch::InboxDispatcher;
use quorate_node_flow_runner::driver::{self, DriverContext, DriverHandle, FlowDriver};
use quorate_node_flow_runner::host::FlowHost;
use quorate_node_flow_runner::metrics::{FlowMetrics, FlowMonitorMetrics, failing_deposits_gauge};
use quorate_node_flow_runner::monitor::FlowMonitor;
use quorate_node_flow_runner::node_info_exchange::NodeInfoExchange;
use quorate_node_flow_runner::notary_availability::{self, FailureDetector};
use quorate_node_flow_runner::notary_status::{MissingSignatures, NotaryStatusServer};
use quorate_node_flow_runner::open_notaries;
use quorate_node_network::deposit_queries::{DepositServer, KnownUse};
use quorate_node_network::key_succession_query::{self, KeySuccessionFetcher};
use quorate_node_network::ledger_queries;
use quorate_node_network::map::NetworkSnapshot;
use quorate_node_network::metrics::RouterMetrics;
use quorate_node_network::notary_evidence;
use quorate_node_network::peer_queries::{PeerClient, QueryRouter, QueryServer};
use quorate_node_network::router::spans::MessageSpans;
use quorate_node_network::router::{MessageRouter, RouterContext};
use quorate_node_network::witness::{self, Survey, WitnessContext, WitnessedHistory, Witnesses};
use quorate_notary::cluster::{Worker, WorkerStatus};
use quorate_runtime::{Tasks, Traces, in_use};
use quorate_storage::{CommitError, Fence, Operation, Relevance, UnitOfWork, Writer, WriterExit};
use tokio::sync::watch;

pub(crate) use self::notary::NotaryHandles;
use super::key_survey::KeySurvey;
use super::vault_role;
use crate::error::NodeError;
use crate::lifecycle::forwarding;
use crate::lifecycle::prepared::{PreparedNode, unrecorded_identities};

/// How long each group of services may take to finish its requests during a graceful stop.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The node, task groups and database writer that all startup steps of an active node use.
pub(crate) struct Startup<'a> {
    pub(crate) prepared: &'a PreparedNode,
    core: &'a Tasks,
    writers: &'a Tasks,
    pub(crate) writer: Writer,
    pub(crate) traces: Traces,
    /// Sends queries to peers, once the P2P port is open.
    pub(crate) peers: PeerClient,
    checked_workers: Arc<CheckedWorkers>,
}

/// The handles that [`Startup::start_flows`] returns.
pub(crate) struct StartedFlows {
    pub(crate) flows: DriverHandle,
    pub(crate) router: Arc<MessageRouter>,
    pub(crate) host: Arc<FlowHost>,
    /// Set if the node is a notary.
    pub(crate) notary: Option<NotaryHandles>,
}

/// The P2P messaging service, after [`Startup::start_messaging`] has opened its port.
pub(crate) struct StartedMessaging {
    pub(crate) handle: Messaging,
    /// The limit on the size of a message. It applies until messaging stops, even if the network
    /// parameters raise the limit.
    max_message_bytes: usize,
    witnesses_cleared: watch::Receiver<bool>,
}

impl StartedMessaging {
    /// Returns a future that completes when the members' witnesses are checked. Behind a firewall,
    /// that can be long after [`Startup::start_messaging`] has returned.
    pub(crate) fn witnesses_checked(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut cleared = self.witnesses_cleared.clone();
        async move {
            if cleared.wait_for(|is_cleared| *is_cleared).await.is_ok() {
                return;
            }
            std::future::pending().await
        }
    }
}

/// Returns a function that combines a snapshot and this node's settings into the view for flows.
fn network_view_builder(
    prepared: &PreparedNode,
) -> impl Fn(&NetworkSnapshot) -> NetworkView + use<> {
    let codes = prepared.applications().contract_codes();
    let timeout = prepared.configuration.flow_timeout.clone();
    let app_settings = prepared.configuration.app_settings.clone();
    let grants = prepared.configuration.cordapps.grants.clone();
    let backchain_limits = prepared.configuration.backchain_limits;
    let dev_mode = prepared.configuration.dev_mode;
    move |snapshot: &NetworkSnapshot| NetworkView {
        app_settings: app_settings.clone(),
        grants: grants.clone(),
        backchain_limits,
        dev_mode,
        ..snapshot.network_view(codes.clone(), timeout.clone())
    }
}

impl<'a> Startup<'a> {
    /// Starts the database writer in the task group `writers`, and the trace exporter in `core`.
    pub(crate) fn new(
        prepared: &'a PreparedNode,
        fence: Fence,
        core: &'a Tasks,
        writers: &'a Tasks,
    ) -> Self {
        let our_keys = prepared.keys.owning_keys().cloned();
        let relevance = Relevance::from_keys(our_keys).with_fresh_keys(prepared.fresh_keys.clone());
        let (writer, service) = prepared.store.writer(fence, relevance);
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
        // The writers exit last, once all handles to them have been dropped.
        for writer in service.into_writers() {
            let core_shutdown = core.shutdown().clone();
            writers.spawn("writer", async move {
                let exit = core_shutdown.stop_on_panic("writer", writer).await;
                if let WriterExit::Fenced(error) = exit {
                    core_shutdown.fail(Arc::new(CommitError::Fenced(error)));
                }
            });
        }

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
            checked_workers: Arc::default(),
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
    pub(crate) async fn update_database(&self) -> Result<(), NodeError> {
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
    pub(crate) fn machine(&self, snapshot: &NetworkSnapshot, draining: bool) -> Machine {
        let configuration = &self.prepared.configuration;
        let applications = self.prepared.applications();
        let build_view = network_view_builder(self.prepared);
        let mut machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(build_view(snapshot)),
            self.owner(),
            // A simulator sets small limits, which its few flows can reach.
            quorate_runtime::simulation::service::<Limits>().unwrap_or_default(),
            RetryPolicy {
                signing: configuration.crypto_services.flow_retries,
                ..RetryPolicy::default()
            },
        );
        machine.set_draining(draining);
        machine
    }

    /// Starts the flow driver, the message router and the notary.
    pub(crate) async fn start_flows(
        &self,
        mut machine: Machine,
        flow_snapshot: watch::Receiver<Arc<NetworkSnapshot>>,
    ) -> Result<StartedFlows, NodeError> {
        let prepared = self.prepared;
        let writer = &self.writer;
        let core = self.core;
        machine.set_client_tag_key(prepared.first_secret().client_tag_key());
        let (flows, command_channel) = driver::command_channel(&prepared.clock, core);
        let (notary_service, notary) = self.build_notary().await?.unzip();
        let network = Arc::clone(&flow_snapshot.borrow());
        for notary in network.notaries() {
            machine.set_recovery_token(prepared.store.recovery_token(&notary.identity.name).await?);
        }
        let notary_handle = notary.as_ref().map(|it| it.service.clone());
        let dispatcher = InboxDispatcher { flows: flows.clone(), notary: notary_handle.clone() };
        let router_context = RouterContext {
            store: prepared.store.clone(),
            writer: writer.clone(),
            consumer: Box::new(dispatcher),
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
            prepared.keys.owning_key().clone(),
            prepared.contracts(writer, &self.peers),
            prepared.network.clone(),
            notary_handle,
        );
        let host = prepared
            .http_effects
            .iter()
            .fold(host, |host, effect| host.with_effect(&effect.name(), Arc::new(effect.clone())));
        let host = host.with_app_effects(&prepared.applications().effects);
        let failing = failing_deposits_gauge(&prepared.metrics);
        let depositor = self.deposit_context().map(|it| Depositor::new(it, core.clone(), failing));
        let host = host.refusing_states(!vault_role::takes_states(&prepared.configuration));
        let host = host.with_depositor(depositor);
        let host = host.with_account_secret(prepared.first_secret().account_id_key());
        let host = host.with_fresh_keys(prepared.fresh_keys.clone());
        let host = host.fetching_key_successions(self.key_succession_fetcher());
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
        Ok(StartedFlows { flows, router, host, notary })
    }

    fn key_succession_fetcher(&self) -> KeySuccessionFetcher {
        KeySuccessionFetcher {
            peers: self.peers.clone(),
            map: self.prepared.map_handle.clone(),
            network: self.prepared.network.clone(),
        }
    }

    /// Pauses all existing flows, if the operator has asked for that and it is yet to be done.
    pub(crate) async fn pause_flows(&self) -> Result<(), NodeError> {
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
            signing_key: prepared.keys.legal_identity().key().public().clone(),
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
            store: prepared.store.covered(),
            writer: self.writer.clone(),
            network: prepared.network.clone(),
            retention: prepared.configuration.notary.as_ref()?.deposit_retention,
            space: Arc::clone(prepared.deposit_space()?),
            known_use: KnownUse::default(),
        })
    }

    /// Returns the handlers for the queries of peers.
    fn query_router(
        &self,
        witnesses: &Arc<Witnesses>,
        notary_status: Option<&NotaryStatusServer>,
    ) -> QueryRouter {
        let mut queries = QueryRouter::new();
        let store = &self.prepared.store.covered();
        let network = &self.prepared.network;
        ledger_queries::serve(&mut queries, store, network, &self.prepared.entropy);
        key_succession_query::serve(&mut queries, network.clone());
        transfer::serve(&mut queries, self.prepared.live_applications(), store);
        notary_evidence::serve(&mut queries, store, Some(&self.writer), network);
        if let Some(server) = self.deposit_server() {
            server.register(&mut queries);
        }
        if let Some(notary) = &self.prepared.configuration.notary {
            open_notaries::serve(&mut queries, !notary.service.closed);
            copy_repair::serve(&mut queries, store.clone(), network.clone());
        }
        if let Some(server) = notary_status {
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
    /// are served from now on, but messages wait for [`MessageRouter::open`].
    pub(crate) async fn start_messaging(
        &self,
        router: &Arc<MessageRouter>,
        notary: Option<&NotaryHandles>,
    ) -> Result<StartedMessaging, NodeError> {
        let prepared = self.prepared;
        let mut options = prepared.messaging_options()?;
        options.forwarding = forwarding::options(prepared, self.writer.fence(), options.listen)?;
        let cluster_worker = notary.and_then(|it| it.cluster_worker.as_ref());
        let cluster = cluster_worker.zip(prepared.configuration.notary_ordering());
        let is_closed = prepared.configuration.notary.as_ref().is_some_and(|it| it.service.closed);
        let notary_key = prepared.spent_states().map(|spent| spent.notary.party().owning_key);
        let witnesses = Witnesses::new(WitnessContext {
            open_notary: notary_key.filter(|_| !is_closed),
            router: router.clone(),
            identity: prepared.keys.legal_identity().key().clone(),
            own: self.writer.evidence().clone(),
            shared: notary.and_then(|it| it.shared_evidence.clone()),
            history: cluster.map(|(worker, ordering)| {
                WitnessedHistory::new(worker.clone(), ordering.accept_loss_up_to_page)
            }),
            network: prepared.network.clone(),
            shutdown: self.core.shutdown().clone(),
        });
        let notary_status = notary.and_then(|it| it.status_server.as_ref());
        let mut queries = self.query_router(&witnesses, notary_status);
        queries.delay_until(&witnesses.cleared());
        // Probes are not delayed, because they would occupy the slots that witness queries need.
        let cleared = witnesses.cleared();
        let worker = cluster_worker.map(Worker::status);
        notary_availability::serve(&mut queries, move || {
            let is_signing = |it: &watch::Receiver<WorkerStatus>| it.borrow().not_serving.is_none();
            !is_closed && *cleared.borrow() && worker.as_ref().is_none_or(is_signing)
        });
        if let Some(notary) = notary {
            notary.report_server.clone().register(&mut queries);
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
        Ok(StartedMessaging {
            handle: messaging,
            max_message_bytes: options.max_message_bytes,
            witnesses_cleared: witnesses.cleared(),
        })
    }

    /// Spawns a task that passes network map changes on to the flows and the P2P messaging service.
    ///
    /// Each snapshot is published on `snapshot_tx` after it has been handed to the flows, so that
    /// other tasks can wait for that.
    pub(crate) fn follow_network(
        &self,
        flows: &DriverHandle,
        messaging: &StartedMessaging,
        snapshot_tx: watch::Sender<Arc<NetworkSnapshot>>,
    ) {
        let prepared = self.prepared;
        let tasks = self.core;
        let own_names = self.own_names();
        let mut network = prepared.network.clone();
        let build_view = network_view_builder(prepared);
        let flows = flows.clone();
        let max_message_bytes = messaging.max_message_bytes;
        let messaging = messaging.handle.clone();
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

    pub(crate) fn start_flow_monitor(&self, flows: &DriverHandle) {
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

    pub(crate) fn start_failure_detector(&self, flows: &DriverHandle) {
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
}

/// Returns the keys of the node's legal identity and of its notary service, if it has one.
fn signing_keys(keys: &NodeKeys) -> impl Iterator<Item = &SigningKey> {
    keys.identities().map(|identity| identity.key())
}
