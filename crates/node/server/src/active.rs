//! Everything that only the holder of the lease runs. It exists from the moment the lease is
//! ours until it is given back; a standby has none of it, and so none of its ports open.
//!
//! The order of starting matters: flows are restored before messages reach them, the inbox is
//! taken up before peers can add to it, and clients come last.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_flow::standard::NODE_INFOS;
use quorate_flow::{Limits, Machine, Owner, RetryPolicy};
use quorate_identity::{PublicKey, UnixTime, X500Name};
use quorate_messaging::{Handle as Messaging, Security};
use quorate_runtime::tasks::StopReport;
use quorate_runtime::{Clock, Shutdown, Tasks, Traces, in_use};
use quorate_storage::{
    CommitError, Fence, Filling, Relevance, Store, UnitOfWork, WriterEnd, Writes,
};
use tokio::sync::{Mutex, watch};

use crate::agreement::Consent;
use crate::driver::{self, Driver, Flows, Parts};
use crate::host::Host;
use crate::instance::{NodeError, Prepared, unrecorded_identities};
use crate::introductions::{self, Introductions};
use crate::journeys::Journeys;
use crate::maintenance::{Maintenance, Tables, Task};
use crate::metrics::{
    FlowMetrics, InFlightMetrics, MaintenanceMetrics, NotaryCheckMetrics, PostMetrics,
};
use crate::network_map::NetworkSnapshot;
use crate::notary::notary;
use crate::operations::Operations;
use crate::post::{self, Post};
use crate::reading::{DRAINING, Reading};
use crate::rpc::{ListenOptions, NodeOperations, RpcOptions, RpcServer, Users, WebServer, desk};
use crate::rpc_audit::RpcAudit;
use crate::system_flows::SystemFlows;

/// How long requests under way may take when the node stops.
const PATIENCE: Duration = Duration::from_secs(5);

/// How long everything together may take when this instance may serve no longer: enough to say
/// goodbye to who is connected.
const CUT_OFF: Duration = Duration::from_millis(200);

/// Flows that are read at a time.
const FLOWS_PAGE: u32 = 1_000;

/// The tasks of an active node. They are not children of the process's tasks: they stop one after
/// the other, see [`Active::stop`].
#[derive(Clone)]
pub(crate) struct Services {
    /// Clients and operators.
    doors: Tasks,
    /// Flows, post, notary, peers.
    core: Tasks,
    /// The store's writer.
    writing: Tasks,
    /// When the writer has last been heard of by the database, once there is one.
    written: Arc<OnceLock<watch::Receiver<Option<Instant>>>>,
}

impl Services {
    /// None yet.
    pub(crate) fn new() -> Self {
        let tasks = |name| Tasks::with_shutdown(name, Shutdown::new());
        Self {
            doors: tasks("doors"),
            core: tasks("core"),
            writing: tasks("writing"),
            written: Arc::default(),
        }
    }

    /// The lease was renewed by a commit that began at this time.
    pub(crate) fn written_at(&self) -> Option<Instant> {
        *self.written.get()?.borrow()
    }

    /// Ends them at once: every port is closed, nothing more is answered, sent or written. What was
    /// under way is found in the store by whoever serves next.
    pub(crate) async fn cut_off(&self) -> Vec<StopReport> {
        let reports = tokio::join!(
            self.doors.stop(CUT_OFF),
            self.core.stop(CUT_OFF),
            self.writing.stop(CUT_OFF)
        );
        vec![reports.0, reports.1, reports.2]
    }
}

/// The running services of an active node.
pub(crate) struct Active {
    services: Services,
    messaging: Messaging,
    post: Post,
    flows: Flows,
    writes: Writes,
    drains: watch::Receiver<bool>,
    pub(crate) addresses: Addresses,
}

/// Where an active node listens.
#[derive(Debug, Clone)]
pub struct Addresses {
    /// Peers.
    pub p2p: SocketAddr,
    /// Clients by gRPC.
    pub rpc: SocketAddr,
    /// Clients and probes by HTTP.
    pub web: Option<SocketAddr>,
}

impl Active {
    /// Starts everything under the lease `fence`, with tasks in `services`. If this fails, or is
    /// dropped halfway, they have to be [cut off](Services::cut_off).
    pub(crate) async fn start(
        prepared: &Prepared,
        fence: Fence,
        tasks: &Tasks,
        services: &Services,
    ) -> Result<Self, NodeError> {
        let Services {
            doors,
            core,
            writing,
            written,
        } = services;
        let Prepared {
            configuration,
            keys,
            applications,
            store,
            network,
            clock,
            entropy,
            metrics,
            identification,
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
        let (writer, service) = store.writer(fence, Relevance::of_keys(our_keys));
        let _ = written.set(writer.signs_of_life());
        let failed = core.shutdown().clone();
        let service = service.with_metrics(metrics);
        // Ends by itself when nobody can write any more, after everybody else.
        writing.spawn("writer", async move {
            if let WriterEnd::Fenced(error) = service.run().await {
                let error = CommitError::Fenced(error);
                failed.fail(Arc::new(NodeError::Commit(error)));
            }
        });

        for (setting, identity) in unrecorded_identities(store, keys).await? {
            let unit = UnitOfWork::setting(setting, Some(identity));
            writer.commit(unit).await?;
        }
        // Before anybody asks for states by what is in these tables.
        let mut filling = Filling::new(store).await?;
        while let Some(unit) = filling.next_unit().await? {
            writer.commit(unit).await?;
        }
        // What follows is made for the parameters in force.
        let terms = prepared.agreement.recall().await?;
        let consent = Consent::new(prepared.agreement.clone(), terms, writer.clone());
        let consent = Arc::new(consent);
        let decide = Arc::clone(&consent).decide(core.shutdown().clone());
        core.spawn("agreement to network parameters", decide);
        introductions::recall(store, &prepared.introducer).await?;
        let known = Arc::clone(&network.borrow());
        let surroundings = known.surroundings(
            applications.contract_codes(),
            configuration.flow_timeout.clone(),
        );
        // What flows have been told of the network.
        let (tell, told) = watch::channel(known);
        let mut machine = Machine::new(
            Arc::clone(&applications.registry),
            Arc::new(surroundings),
            owner.clone(),
            Limits::default(),
            RetryPolicy {
                signing: configuration.crypto_services.flow_retries,
                ..RetryPolicy::default()
            },
        );
        let (draining, drains) =
            watch::channel(store.setting(DRAINING).await?.as_deref() == Some("true"));
        machine.set_draining(*drains.borrow());
        machine.set_taking_up(true);

        let traces = match &configuration.telemetry {
            None => Traces::off(),
            Some(endpoint) => {
                let resource = vec![
                    ("service.name", identification.legal_name.to_string()),
                    ("service.instance.id", identification.instance.clone()),
                    ("service.version", identification.release.clone()),
                ];
                Traces::start(endpoint.clone(), resource, metrics, core)
            }
        };
        let (flows, intake) = driver::intake(clock, core);
        let notary = notary(prepared, owner, &writer, core, writing).await?;
        let (notary_service, notary_handle) = notary.unzip();
        let own: BTreeSet<X500Name> = keys.served_names().into_iter().collect();
        let post = Post::new(
            post::Parts {
                store: store.clone(),
                writer: writer.clone(),
                flows: flows.clone(),
                desk: notary_handle.clone(),
                network: network.clone(),
                own: own.clone(),
                metrics: PostMetrics::new(metrics),
                journeys: Journeys::new(traces.clone(), clock.clone()),
            },
            core,
        );
        let introductions = Introductions {
            map: prepared.introducer.clone(),
            told,
            writer: writer.clone(),
        };
        let host = Host::new(
            store.clone(),
            writer.clone(),
            identities.iter().map(|i| i.key().clone()).collect(),
            keys.legal_identity().key().public().clone(),
            applications,
            prepared.network.clone(),
            notary_handle,
        );
        let host = Arc::new(host.with_effect(NODE_INFOS, Arc::new(introductions)));

        let driver = Driver::new(
            Parts {
                machine,
                writer: writer.clone(),
                store: store.clone(),
                host: Arc::clone(&host),
                post: post.clone(),
                clock: clock.clone(),
                entropy: entropy.clone(),
                metrics: FlowMetrics::new(metrics),
                traces: traces.clone(),
                tasks: core.clone(),
            },
            intake,
        );
        core.spawn_essential("flows", driver.run());
        if let Some(service) = notary_service {
            let post = post.clone();
            service.start(core, Arc::new(move |queued| post.enqueued(queued)));
        }
        if prepared.pause_flows.load(Ordering::Relaxed) {
            writer.commit(UnitOfWork::paused()).await?;
            prepared.pause_flows.store(false, Ordering::Relaxed);
            tracing::info!("flows of before are paused until they are retried");
        }
        take_up_flows(store, &flows).await?;
        let waiting = post.take_up_inbox().await?;
        if waiting > 0 {
            tracing::info!(messages = waiting, "taking up messages");
        }
        flows.taken_up().await;

        let options = prepared.messaging_options()?;
        let largest = options.max_message_bytes;
        let messaging = {
            let network = network.clone();
            let mut security = Security::of_node(keys, certificate_clock(clock))
                .with_answering(move |party| network.borrow().answering(party));
            if configuration.external_bridge.is_some() {
                security = security.behind_firewall(prepared.bridge_link.clone());
            }
            in_use::retry_bind(|| async {
                quorate_messaging::Messaging::bind(
                    options.clone(),
                    security.clone(),
                    Arc::new(post.clone()),
                    Arc::new(post.clone()),
                    entropy.clone(),
                )
            })
            .await?
        };
        let p2p = messaging.address();
        let messaging = messaging.start(core);
        follow_network(prepared, &flows, &messaging, largest, tell, own, core);
        post.open(messaging.clone()).await?;

        if let Some(mode) = &configuration.maintenance {
            let tables = Tables {
                store: store.clone(),
                writer: writer.clone(),
                shutdown: core.shutdown().clone(),
            };
            let maintenance = Maintenance {
                mode: mode.clone(),
                clock: clock.clone(),
                shutdown: core.shutdown().clone(),
                metrics: MaintenanceMetrics::new(metrics),
            };
            let (mode, network) = (mode.clone(), network.clone());
            let tasks = move || {
                let horizon = network.borrow().parameters().event_horizon();
                Task::of(&mode, horizon)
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
            core.spawn("checks of notaries", checks);
        }
        let in_flight = InFlightMetrics::new(metrics);
        let review = system_flows.review_in_flight(store.clone(), in_flight);
        core.spawn("transactions in flight", review);
        let audit = configuration.events_to_record.rpc().then(|| {
            Arc::new(RpcAudit::new(
                writer.clone(),
                clock.clone(),
                entropy.clone(),
                metrics,
            ))
        });
        let operations = Arc::new(Operations {
            flows: flows.clone(),
            reading: Reading::of(prepared),
            consent,
            writer: writer.clone(),
            host,
            post: post.clone(),
            draining: Arc::new(Mutex::new(draining)),
            audit,
            shutdown: tasks.shutdown().root(),
        });
        let (rpc, web) = open_doors(prepared, operations, traces, doors).await?;
        let addresses = Addresses { p2p, rpc, web };
        Ok(Self {
            services: services.clone(),
            messaging,
            post,
            flows,
            writes: writer.writes().clone(),
            drains,
            addresses,
        })
    }

    /// A handle to the flows, for health checks.
    pub(crate) fn flows(&self) -> &Flows {
        &self.flows
    }

    /// Whether the database takes what is written.
    pub(crate) fn writes(&self) -> &Writes {
        &self.writes
    }

    /// Whether no flow is started, because an operator wants none to run.
    pub(crate) fn drains(&self) -> watch::Receiver<bool> {
        self.drains.clone()
    }

    /// Resolves when something has failed without which there is no serving.
    pub(crate) async fn failed(&self) -> Arc<NodeError> {
        let core = self.services.core.shutdown();
        let doors = self.services.doors.shutdown();
        let failed = tokio::select! {
            () = core.requested() => core,
            () = doors.requested() => doors,
        };
        let reason = || failed.reason().unwrap_or_default();
        let failure = failed.failure();
        failure.unwrap_or_else(|| Arc::new(NodeError::Part(reason())))
    }

    /// Stops in the reverse order: clients first, then peers, then flows; what is being
    /// committed is finished, and the writer ends when nobody is left who could write.
    pub(crate) async fn stop(self) -> Vec<StopReport> {
        let Self {
            services:
                Services {
                    doors,
                    core,
                    writing,
                    written: _,
                },
            messaging,
            post,
            flows,
            writes: _,
            drains: _,
            addresses: _,
        } = self;
        let doors = doors.stop(PATIENCE).await;
        let peers = messaging.shutdown(PATIENCE).await;
        let core = core.stop(PATIENCE).await;
        // The writer ends when nobody holds it any more.
        post.close();
        drop((messaging, post, flows));
        let writing = writing.stop(PATIENCE).await;
        vec![doors, peers, core, writing]
    }

    /// Stops at once, because this instance may no longer serve.
    pub(crate) async fn cut_off(self) -> Vec<StopReport> {
        let reports = self.services.cut_off().await;
        self.post.close();
        reports
    }
}

/// Opens the ports for clients, by gRPC and, if there is to be one, by HTTP; answers where they are.
pub(crate) async fn open_doors(
    prepared: &Prepared,
    operations: Arc<dyn NodeOperations>,
    traces: Traces,
    tasks: &Tasks,
) -> Result<(SocketAddr, Option<SocketAddr>), NodeError> {
    let configuration = &prepared.configuration;
    let identification = &prepared.identification;
    let desk = desk(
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
    // The same passwords pass through both.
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
        server.serve(tasks, Arc::clone(&desk));
    }
    rpc.serve(tasks, desk);
    Ok((address, web))
}

/// Hands all flows that have not ended to the driver. Those whose rows cannot be read wait for an operator.
async fn take_up_flows(store: &Store, flows: &Flows) -> Result<(), NodeError> {
    let (mut count, mut after) = (0, None);
    loop {
        let page = store.unfinished_flows(after, FLOWS_PAGE).await?;
        for checkpoint in &page.flows {
            if let Some(damage) = &checkpoint.damage {
                tracing::error!(
                    flow = %checkpoint.flow,
                    damage,
                    "a flow's rows in the database cannot be read; mend them and retry it, or kill it"
                );
            }
        }
        count += page.flows.len();
        after = page.next;
        flows.restore(page.flows).await;
        if after.is_none() {
            if count > 0 {
                tracing::info!(flows = count, "took up flows");
            }
            return Ok(());
        }
    }
}

/// Keeps flows and messaging up to date with the network map. `largest` is the size of messages that messaging
/// carries for as long as it runs, also when the network goes over to larger ones. `tell` is what flows have been told,
/// for others who wait for that.
fn follow_network(
    prepared: &Prepared,
    flows: &Flows,
    messaging: &Messaging,
    largest: usize,
    tell: watch::Sender<Arc<NetworkSnapshot>>,
    own: BTreeSet<X500Name>,
    tasks: &Tasks,
) {
    let mut network = prepared.network.clone();
    let timeout = prepared.configuration.flow_timeout.clone();
    let codes = prepared.applications.contract_codes();
    let (flows, messaging) = (flows.clone(), messaging.clone());
    let set_addresses = move |snapshot: &NetworkSnapshot| {
        for party in snapshot
            .parties()
            .filter(|party| !own.contains(&party.name))
        {
            messaging.set_addresses(&party.name, snapshot.addresses(&party.name));
        }
    };
    // Not marked as seen: flows began with what the map said earlier, and are told of every change since.
    set_addresses(&network.borrow());
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("network map to flows", async move {
        loop {
            tokio::select! {
                () = shutdown.requested() => return,
                changed = network.changed() => if changed.is_err() { return },
            }
            let snapshot = Arc::clone(&network.borrow_and_update());
            set_addresses(&snapshot);
            let mut surroundings = snapshot.surroundings(codes.clone(), timeout.clone());
            surroundings.max_message_size = surroundings.max_message_size.min(largest);
            flows.set_surroundings(Arc::new(surroundings)).await;
            tell.send_replace(snapshot);
        }
    });
}

/// The node's clock as certificates are judged by.
pub(crate) fn certificate_clock(clock: &Clock) -> quorate_identity::Clock {
    let clock = clock.clone();
    Arc::new(move || UnixTime(clock.now_seconds()))
}
