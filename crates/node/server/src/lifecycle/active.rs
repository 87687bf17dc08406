//! Starts and stops the services that only an instance with an active lease runs.
//!
//! These services exist from the moment the lease is acquired until it is released. A standby runs
//! none of them, so their ports stay closed.
//!
//! The start order matters. Peers are asked for evidence of a rollback before any work resumes.
//! The services start without partitions. [`Ownership`] then resumes the flows and messages of
//! each partition, and admits clients last.

mod app_switch;
mod backfill;
mod key_survey;
pub(super) mod ownership;
mod renewal;
pub(super) mod rpc_servers;
mod settings;
pub(super) mod startup;
mod takeover;
mod vault_role;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quorate_node_flow_runner::driver::DriverHandle;
use quorate_node_flow_runner::node_flows::{NodeFlows, NodeFlowsContext, is_draining};
use quorate_node_network::agreement::ParametersAcceptor;
use quorate_node_network::router::MessageRouter;
use quorate_notary::cluster::WorkerStatus;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::StopReport;
use quorate_storage::{CommitError, Fence, WriteHealth};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use self::ownership::Ownership;
use self::settings::SharedSettings;
use self::startup::{STOP_TIMEOUT, StartedFlows, StartedMessaging, Startup};
use super::checks::key_health::KeyHealth;
use super::checks::ping::Pinger;
use super::checks::self_check::SelfChecks;
use super::databases::apps::AppWatcher;
use super::membership::Profile;
use super::prepared::PreparedNode;
use crate::api::operations::ActiveOperations;
use crate::api::restored_ids::RestoredIds;
use crate::api::rpc_audit::RpcAudit;
use crate::error::NodeError;

/// How long all services together may take to stop after this node instance fails or loses its
/// lease. This is enough to close connections cleanly.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

/// How often a stopping instance checks whether its RPC calls have finished.
const CALL_POLL_INTERVAL: Duration = Duration::from_millis(10);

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
    /// The tasks that commit writes to the database.
    writers: Tasks,
    /// The time at which the last successful database commit began. Set once the database writer
    /// exists.
    last_commit: Arc<OnceLock<watch::Receiver<Option<Instant>>>>,
}

impl ServiceTasks {
    pub(crate) fn new() -> Self {
        Self {
            api: Tasks::new("api"),
            core: Tasks::new("core"),
            writers: Tasks::new("writers"),
            last_commit: Arc::default(),
        }
    }

    /// Returns when the last successful database commit began. Every commit also renews the lease.
    pub(crate) fn last_commit_at(&self) -> Option<Instant> {
        *self.last_commit.get()?.borrow()
    }

    /// Waits for the connections that [`ActiveNode::stop`] has left open. Their calls fail with
    /// `NOT_READY`, which tells the client that they had no effect.
    pub(crate) async fn wait_for_clients(&self) {
        self.api.stop(STOP_TIMEOUT).await;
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
pub(crate) struct ActiveNode<'a> {
    messaging: StartedMessaging,
    router: Arc<MessageRouter>,
    pub(crate) ownership: Ownership<'a>,
    pub(crate) status: ServiceStatus,
}

/// The handles through which the state of the running services is observed.
pub(crate) struct ServiceStatus {
    services: ServiceTasks,
    pub(crate) flows: DriverHandle,
    pub(crate) node_flows: Arc<NodeFlows>,
    pub(crate) pinger: Pinger,
    pub(crate) messaging: quorate_messaging::Handle,
    /// Shows whether the database accepts writes.
    pub(crate) writes: WriteHealth,
    pub(crate) keys: KeyHealth,
    pub(crate) self_checks: SelfChecks,
    /// Set if the node is a worker of a notary cluster.
    pub(crate) notary_worker: Option<watch::Receiver<WorkerStatus>>,
    /// `true` while this instance starts no new flows, because of draining mode or a pending stop.
    pub(crate) draining: watch::Receiver<bool>,
    /// Notified if the instance cannot switch to other applications while it serves.
    pub(crate) needs_new_term: Arc<tokio::sync::Notify>,
}

impl ServiceStatus {
    /// Returns the current outage of the node's database or of the notary workers' shared one.
    pub(crate) fn outage(&self, prepared: &PreparedNode) -> Option<NodeError> {
        let shared = prepared.notary_database.as_ref();
        let outage = self.writes.outage().or_else(|| shared?.outage());
        outage.map(NodeError::Outage)
    }

    /// Waits until an essential service fails and returns the failure.
    pub(crate) async fn wait_for_failure(&self, prepared: &PreparedNode) -> Arc<NodeError> {
        let core = self.services.core.shutdown();
        let api = self.services.api.shutdown();
        let stopped = tokio::select! {
            () = core.requested() => core,
            () = api.requested() => api,
        };
        if let Some(error) = stopped.failure::<CommitError>() {
            return Arc::new(NodeError::Commit(CommitError::clone(&error)));
        }
        stopped.failure().unwrap_or_else(|| {
            let reason = || stopped.reason().unwrap_or_default().to_string();
            // A service that exhausts its commit retries stops without naming the cause.
            let outage = self.outage(prepared);
            Arc::new(outage.unwrap_or_else(|| NodeError::ServiceStopped(reason())))
        })
    }
}

impl<'a> ActiveNode<'a> {
    /// Starts the active node's services in `services`, and adopts the partitions that came with
    /// the lease. `fence` is the lease's fencing token.
    ///
    /// If this function fails or is cancelled, the caller must [abort](ServiceTasks::abort) the
    /// services.
    pub(crate) async fn start(
        prepared: &'a PreparedNode,
        fence: Fence,
        tasks: &Tasks,
        services: &'a ServiceTasks,
    ) -> Result<Self, NodeError> {
        let startup = Startup::new(prepared, fence, &services.core, &services.writers);
        let writer = &startup.writer;
        let _ = services.last_commit.set(writer.heartbeats());
        startup.update_database().await?;
        let app_watcher = AppWatcher::new(prepared, writer).await?;
        // Complete the network map first, because the services below depend on it.
        let settings = SharedSettings::start(prepared, writer, &services.core).await?;
        // The network map snapshot that flows currently see.
        let flow_snapshot = watch::Sender::new(Arc::clone(&prepared.network.borrow()));
        let is_stopping = prepared.stop_when_drained.borrow().is_some();
        let (draining, draining_rx) =
            watch::channel(is_stopping || is_draining(&prepared.store).await?);
        let machine = startup.machine(&flow_snapshot.borrow(), *draining.borrow());

        let StartedFlows { flows, router, host, notary } =
            startup.start_flows(machine, flow_snapshot.subscribe()).await?;
        let messaging = startup.start_messaging(&router, notary.as_ref()).await?;
        let p2p = messaging.handle.address();
        startup.pause_flows().await?;
        startup.follow_network(&flows, &messaging, flow_snapshot);
        router.open(messaging.handle.clone());
        startup.start_flow_monitor(&flows);
        startup.start_failure_detector(&flows);
        startup.start_archive_warning();

        // This follows the notary's checks, so that a misconfigured notary is never published.
        if let Some(service) = &prepared.map_service {
            let checked = messaging.witnesses_checked();
            service.start_active(prepared.network.clone(), checked, writer, &services.core);
        }
        let checked = messaging.witnesses_checked();
        let is_in_use = Arc::clone(&prepared.has_seen_database_in_use);
        let shutdown = services.core.shutdown().clone();
        services.core.spawn("witness check", async move {
            if shutdown.run(checked).await.is_some() {
                is_in_use.store(true, Ordering::Relaxed);
            }
        });

        let is_audited = prepared.configuration.events_to_record.includes_rpc();
        let audit = is_audited.then(|| {
            let clock = prepared.clock.clone();
            let entropy = prepared.entropy.clone();
            let audit = RpcAudit::new(writer.clone(), clock, entropy, &prepared.metrics);
            Arc::new(audit)
        });
        let node_flows = NodeFlowsContext {
            flows: flows.clone(),
            store: prepared.store.covered(),
            writer: writer.clone(),
            router: router.clone(),
            entropy: prepared.entropy.clone(),
            shares_changes: prepared.shares_flow_changes(),
            draining,
            stop_when_drained: prepared.stop_when_drained.clone(),
        };
        // This is not a singleton job, because the file with a later proposal may exist on only one
        // instance, and that proposal withdraws the acceptance.
        let agreement = prepared.agreement.clone();
        let acceptor = Arc::new(ParametersAcceptor::new(agreement, writer.clone()));
        let activation = Arc::clone(&acceptor).run(services.core.shutdown().clone());
        services.core.spawn("network parameter activation", activation);
        let operations = Arc::new(ActiveOperations {
            flows: flows.clone(),
            node_flows: NodeFlows::start(node_flows, &services.core),
            queries: prepared.queries(),
            restored_ids: RestoredIds::load(
                prepared.store.covered(),
                prepared.first_secret().client_tag_key(),
            )
            .await?,
            acceptor,
            check_apps: Arc::default(),
            is_ready: |lease| Profile::of(lease).is_some_and(|profile| profile.ready),
            writer: writer.clone(),
            host,
            audit,
            shutdown: tasks.shutdown().root(),
            stop_when_drained: prepared.stop_when_drained.clone(),
        });
        let pending_stops = Arc::clone(&operations).stop_when_drained();
        let cluster_worker = notary.as_ref().and_then(|it| it.cluster_worker.as_ref());
        let status = ServiceStatus {
            services: services.clone(),
            node_flows: Arc::clone(&operations.node_flows),
            pinger: Pinger {
                flows: Arc::clone(&operations.node_flows),
                peers: startup.peers.clone(),
                network: prepared.network.clone(),
            },
            flows,
            messaging: messaging.handle.clone(),
            writes: writer.health().clone(),
            keys: KeyHealth::start(
                prepared.certificates.subscribe(),
                &prepared.clock,
                &services.core,
            ),
            self_checks: SelfChecks::start(
                prepared,
                &messaging.handle,
                &startup.peers,
                &services.core,
            ),
            notary_worker: cluster_worker.map(|it| it.status()),
            draining: draining_rx,
            needs_new_term: Arc::default(),
        };
        app_watcher.spawn(operations.check_apps.clone(), &services.core);
        app_switch::AppSwitch::new(prepared, writer, &operations.flows, &operations.host).spawn(
            operations.check_apps.clone(),
            status.needs_new_term.clone(),
            &services.core,
        );
        let granted = writer.partitions();
        let api = &services.api;
        let mut ownership =
            Ownership::new(startup, notary, operations, settings, router.clone(), api, p2p);
        ownership.adopt(granted).await?;
        // The flows count as unfinished only after their adoption.
        services.core.spawn("drain", pending_stops);
        Ok(Self { messaging, router, ownership, status })
    }

    /// Stops the node gracefully, in reverse start order: RPC servers, peer connections, then
    /// flows.
    ///
    /// Commits in progress are completed. The database writer exits last, once nothing can write
    /// any more.
    ///
    /// No instance serves meanwhile, so a slow or frozen client or peer gets only `grace`, if that
    /// is set. Call [`ServiceTasks::wait_for_clients`] after releasing the lease.
    pub(crate) async fn stop(self, grace: Option<Duration>) -> Vec<StopReport> {
        let services = self.status.services.clone();
        let only_connections_remain = async {
            match grace {
                Some(grace) => sleep(grace).await,
                None => std::future::pending().await,
            }
            while self.ownership.is_executing_calls() {
                sleep(CALL_POLL_INTERVAL).await;
            }
        };
        let api = tokio::select! {
            report = services.api.stop(STOP_TIMEOUT) => Some(report),
            () = only_connections_remain => None,
        };
        let peers = self.messaging.handle.shutdown(grace.unwrap_or(STOP_TIMEOUT)).await;
        // Delete the messages that peers have accepted from the outbox. If that times out, the next
        // active instance resends them, and the peers discard them as duplicates.
        let settling = self.router.flush_settlements();
        let settling = timeout(grace.unwrap_or(STOP_TIMEOUT), settling);
        let (_, core) = tokio::join!(settling, services.core.stop(STOP_TIMEOUT));
        // The writer exits only after all handles to it have been dropped. An open connection has
        // one.
        self.router.close();
        drop(self);
        let Some(api) = api else {
            return vec![peers, core];
        };
        let writers = services.writers.stop(STOP_TIMEOUT).await;
        vec![api, peers, core, writers]
    }

    /// Stops all services immediately, because this node instance has failed or lost its lease.
    pub(crate) async fn abort(self) -> Vec<StopReport> {
        let reports = self.status.services.abort().await;
        self.router.close();
        reports
    }
}
