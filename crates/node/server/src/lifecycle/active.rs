//! Starts and stops the services that only a node's active instance (the lease holder) runs.
//!
//! These services exist from the moment the lease is acquired until it is released. A standby runs
//! none of them, so their ports stay closed.
//!
//! The start order matters. Peers are asked for evidence of a rollback before any work resumes.
//! Flows are restored before messages reach them, the inbox is replayed before peers can add to it,
//! and clients are admitted last.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use quorate_messaging::Handle as Messaging;
use quorate_runtime::tasks::StopReport;
use quorate_runtime::{Tasks, Traces, in_use};
use quorate_storage::{CommitError, Fence, WriteHealth};
use tokio::sync::{Mutex, watch};

use super::key_health::KeyHealth;
use super::ping::Pinger;
use super::prepared::PreparedNode;
use super::startup::Startup;
use crate::api::operations::ActiveOperations;
use crate::api::queries::DRAINING_SETTING;
use crate::api::restored_ids::RestoredIds;
use crate::api::rpc_audit::RpcAudit;
use crate::api::{
    ListenOptions, NodeOperations, RpcOptions, RpcServer, Users, WebServer, new_dispatcher,
};
use crate::error::NodeError;
use crate::flows::driver::DriverHandle;
use crate::flows::node_info_exchange;
use crate::network::router::MessageRouter;

/// How long each group of services may take to finish its requests during a graceful stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long all services together may take to stop after this node instance fails or loses its
/// lease. This is enough to close connections cleanly.
const ABORT_TIMEOUT: Duration = Duration::from_millis(200);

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
    router: Arc<MessageRouter>,
    pub(super) flows: DriverHandle,
    pub(super) pinger: Pinger,
    /// Shows whether the database accepts writes.
    pub(super) writes: WriteHealth,
    pub(super) keys: KeyHealth,
    /// `true` while the node is in draining mode and starts no new flows.
    pub(super) draining: watch::Receiver<bool>,
    pub(crate) addresses: ListenAddresses,
}

/// The addresses on which an active node listens.
#[derive(Debug, Clone)]
pub struct ListenAddresses {
    /// The address on which the node accepts connections from other nodes.
    pub p2p: SocketAddr,
    /// The address for gRPC clients.
    pub rpc: SocketAddr,
    /// The address for HTTP clients and health probes, if configured.
    pub web: Option<SocketAddr>,
}

impl ActiveNode {
    /// Starts the active node's services in `services`. `fence` is the lease's fencing token.
    ///
    /// If this function fails or is cancelled, the caller must [abort](ServiceTasks::abort) the
    /// services.
    pub(crate) async fn start(
        prepared: &PreparedNode,
        fence: Fence,
        tasks: &Tasks,
        services: &ServiceTasks,
    ) -> Result<Self, NodeError> {
        let startup = Startup::new(prepared, fence, &services.core, &services.writers);
        let writer = &startup.writer;
        let _ = services.last_commit.set(writer.heartbeats());
        startup.update_database().await?;
        // Load the accepted network parameters first, because the services below depend on them.
        let acceptor = startup.start_acceptor().await?;
        node_info_exchange::load_stored_node_infos(&prepared.store, &prepared.introducer).await?;
        // The network map snapshot that flows currently see.
        let flow_snapshot = watch::Sender::new(Arc::clone(&prepared.network.borrow()));
        let draining = prepared.store.setting(DRAINING_SETTING).await?;
        let (draining, draining_rx) = watch::channel(draining.as_deref() == Some("true"));
        let machine = startup.machine(&flow_snapshot.borrow(), *draining.borrow());

        let (flows, router, host) = startup
            .start_flows(machine, flow_snapshot.subscribe())
            .await?;
        let (messaging, max_message_bytes) = startup.start_messaging(&router).await?;
        let p2p = messaging.address();
        startup.resume_work(&flows, &router).await?;
        startup.follow_network(&flows, &messaging, max_message_bytes, flow_snapshot);
        router.open(messaging.clone()).await?;
        startup.start_maintenance();
        startup.start_flow_monitor(&flows);
        startup.start_system_flows(&flows);
        startup.start_resolver(&flows, &host);

        let is_audited = prepared.configuration.events_to_record.includes_rpc();
        let audit = is_audited.then(|| {
            let (clock, entropy) = (prepared.clock.clone(), prepared.entropy.clone());
            let audit = RpcAudit::new(writer.clone(), clock, entropy, &prepared.metrics);
            Arc::new(audit)
        });
        let operations = Arc::new(ActiveOperations {
            flows: flows.clone(),
            queries: prepared.queries(),
            restored_ids: RestoredIds::load(&prepared.store).await?,
            acceptor,
            writer: writer.clone(),
            host,
            router: router.clone(),
            draining: Arc::new(Mutex::new(draining)),
            audit,
            shutdown: tasks.shutdown().root(),
        });
        let (rpc, web) =
            start_rpc_servers(prepared, operations, startup.traces.clone(), &services.api).await?;
        let addresses = ListenAddresses { p2p, rpc, web };
        Ok(Self {
            services: services.clone(),
            messaging,
            router,
            pinger: Pinger {
                flows: flows.clone(),
                peers: startup.peers.clone(),
                network: prepared.network.clone(),
            },
            flows,
            writes: writer.health().clone(),
            keys: KeyHealth::start(&prepared.keys, &prepared.clock, &services.core),
            draining: draining_rx,
            addresses,
        })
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
        let reason = || stopped.reason().unwrap_or_default().to_string();
        let failure = stopped.failure();
        failure.unwrap_or_else(|| Arc::new(NodeError::ServiceStopped(reason())))
    }

    /// Stops the node gracefully, in reverse start order: RPC servers, peer connections, then
    /// flows.
    ///
    /// Commits in progress are completed. The database writer exits last, once nothing can write
    /// any more.
    pub(crate) async fn stop(self) -> Vec<StopReport> {
        let api = self.services.api.stop(STOP_TIMEOUT).await;
        let peers = self.messaging.shutdown(STOP_TIMEOUT).await;
        let core = self.services.core.stop(STOP_TIMEOUT).await;
        // The writer exits only after all handles to it have been dropped.
        self.router.close();
        drop((self.messaging, self.router, self.flows));
        let writers = self.services.writers.stop(STOP_TIMEOUT).await;
        vec![api, peers, core, writers]
    }

    /// Stops all services immediately, because this node instance has failed or lost its lease.
    pub(crate) async fn abort(self) -> Vec<StopReport> {
        let reports = self.services.abort().await;
        self.router.close();
        reports
    }
}

/// Starts the gRPC server and, if configured, the HTTP server. Returns their listen addresses.
pub(crate) async fn start_rpc_servers(
    prepared: &PreparedNode,
    operations: Arc<dyn NodeOperations>,
    traces: Traces,
    tasks: &Tasks,
) -> Result<(SocketAddr, Option<SocketAddr>), NodeError> {
    let configuration = &prepared.configuration;
    let options = RpcOptions {
        users: Users::new(configuration.rpc_users.iter().cloned())?,
        legal_name: prepared.instance_info.legal_name.clone(),
        release: prepared.instance_info.release.clone(),
        traces,
        entropy: prepared.entropy.clone(),
        clock: prepared.clock.clone(),
    };
    let dispatcher = new_dispatcher(operations, options);
    // Both servers carry the same passwords, so both use the same TLS configuration.
    let listen = |address: String| ListenOptions::new(address, prepared.rpc_tls.clone());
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
