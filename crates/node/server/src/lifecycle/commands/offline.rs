//! A node's keys, network map, database and peer connections, for a command that runs in its own
//! process.
//!
//! An [`OfflineNode`] takes no lease, runs no flows, neither sends nor accepts durable messages,
//! and ignores the quarantine. Recovery commands use it to query other members.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::X500Name;
use quorate_messaging::{
    BindError, DeliveryError, Durable, Inbound, Incoming, MessageId, Messaging, OutboundQueue,
    Outgoing, PerStream, QueueError, Stored,
};
use quorate_node_flow_runner::node_info_exchange::StoredNodeInfos;
use quorate_node_flow_runner::notary_availability;
use quorate_node_network::key_succession_query::{self, KeySuccessionFetcher};
use quorate_node_network::peer_queries::{PeerClient, QueryRouter, QueryServer};
use quorate_node_network::witness;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::lease::Holder;
use tokio::time::{Instant, sleep};

use crate::error::NodeError;
use crate::lifecycle::control::check_not_running;
use crate::lifecycle::instance::{Node, NodeOptions};
use crate::lifecycle::membership::copies::PortClaim;
use crate::lifecycle::prepared::PreparedNode;

/// How long the peer connections of an offline node may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The interval between attempts to bind a P2P port that an instance is about to close.
const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A node that is open in a command's process. It can query peers and respond to their queries.
pub struct OfflineNode {
    /// The configuration, keys, applications, network map and stores.
    pub prepared: PreparedNode,
    /// Identifies this process, for a command that takes the lease.
    pub holder: Holder,
    peers: PeerClient,
    server: Arc<QueryServer>,
    messaging: Tasks,
    port_claim: Mutex<Option<PortClaim>>,
}

impl OfflineNode {
    /// Reads the keys and the network map, opens the database as [`Node::prepare`] does, and binds
    /// the P2P port. If an instance of the node has the port, this process can only send queries.
    /// Otherwise, no instance in this base directory becomes active before [`Self::close`].
    ///
    /// # Errors
    /// Returns the errors of [`Node::prepare`]. Behind a firewall, also returns an error if the
    /// port is in use, because the bridges connect to it.
    pub async fn open(options: NodeOptions) -> Result<Self, NodeError> {
        Self::open_with(options, true).await
    }

    /// Like [`Self::open`], for a command that only sends queries and must not delay a failover. It
    /// leaves the P2P port alone, unless a firewall's bridges need it and no instance runs in the base
    /// directory.
    pub async fn open_beside_instance(options: NodeOptions) -> Result<Self, NodeError> {
        let configuration = &options.configuration;
        let needs_port = configuration.external_bridge.is_some()
            && check_not_running(&configuration.base_directory).is_ok();
        Self::open_with(options, needs_port).await
    }

    async fn open_with(options: NodeOptions, takes_port: bool) -> Result<Self, NodeError> {
        let messaging = options.tasks.child("offline");
        let node = Box::pin(open_with_apps(options)).await?;
        Box::pin(Self::connect(node, messaging, takes_port, Duration::ZERO)).await
    }

    /// Starts the peer connections of a node from [`open_with_apps`] in `messaging`. Behind a firewall,
    /// waits up to `port_timeout` for the P2P port.
    pub(super) async fn connect(
        node: Node,
        messaging: Tasks,
        takes_port: bool,
        port_timeout: Duration,
    ) -> Result<Self, NodeError> {
        let prepared = node.prepared;
        let holder = node.holder;
        let deadline = Instant::now() + port_timeout;
        let (bound, port_claim) = loop {
            match bind(&prepared, takes_port) {
                Err(NodeError::Messaging(BindError::Listen { .. }))
                    if Instant::now() < deadline => {}
                result => break result?,
            }
            sleep(BIND_RETRY_INTERVAL).await;
        };
        let mut router = QueryRouter::new();
        witness::serve(&mut router, &prepared.store, &prepared.network);
        key_succession_query::serve(&mut router, prepared.network.clone());
        notary_availability::serve(&mut router, || false);
        let server = QueryServer::new(prepared.network.clone(), router);
        let handle = bound.with_queries(server.clone()).start(&messaging);
        let peers = PeerClient::new(prepared.network.clone());
        peers.connect(handle.queries(), &server);
        Ok(Self { prepared, holder, peers, server, messaging, port_claim: Mutex::new(port_claim) })
    }

    /// Returns the client for querying other members. Behind a firewall, a query waits for a
    /// bridge to connect.
    pub fn peers(&self) -> &PeerClient {
        &self.peers
    }

    /// Returns the client that adds other members' key successions to the node's.
    pub fn key_succession_fetcher(&self) -> KeySuccessionFetcher {
        KeySuccessionFetcher {
            peers: self.peers.clone(),
            map: self.prepared.map_handle.clone(),
            network: self.prepared.network.clone(),
        }
    }

    /// Serves the queries of `router`, so that nodes that recover together can help each other.
    pub fn serve(&self, router: QueryRouter) {
        self.server.extend(router);
    }

    /// Closes the P2P port and the peer connections. Call this before the quarantine is lifted,
    /// because the instance that takes over needs the port. The stores stay open.
    pub async fn close(&self) {
        self.messaging.stop(CLOSE_TIMEOUT).await;
        lock(&self.port_claim).take();
    }
}

/// Like [`open_for_command`], and loads the applications.
pub(super) async fn open_with_apps(options: NodeOptions) -> Result<Node, NodeError> {
    let node = open_for_command(options).await?;
    let PreparedNode { app_loader, store, .. } = &node.prepared;
    // A restored database may predate a package whose contracts the recovery needs. The store
    // keeps its schemas, because the installation fills the new tables.
    let applications = Box::pin(app_loader.preview(store)).await?;
    app_loader.run(Arc::new(applications));
    Ok(node)
}

/// Opens a node's databases, high-water marks and network map, without any port.
pub(crate) async fn open_for_command(options: NodeOptions) -> Result<Node, NodeError> {
    let mut node = Box::pin(Node::open(options, false)).await?;
    let prepared = &mut node.prepared;
    prepared.open_marks(true).await?;
    StoredNodeInfos::default().load(&prepared.store, &prepared.map_handle).await?;
    Ok(node)
}

/// Checks that a command can have the P2P port once the running instance has closed it.
pub(super) fn check_listen_address(prepared: &PreparedNode) -> Result<(), NodeError> {
    match bind(prepared, true) {
        Err(NodeError::Messaging(BindError::Listen { source, .. }))
            if source.kind() == std::io::ErrorKind::AddrInUse =>
        {
            Ok(())
        }
        result => result.map(drop),
    }
}

fn bind(
    prepared: &PreparedNode,
    takes_port: bool,
) -> Result<(Messaging, Option<PortClaim>), NodeError> {
    let mut options = prepared.messaging_options()?;
    let bind = |options| {
        let security = prepared.messaging_security();
        let entropy = prepared.entropy.clone();
        let queues = Arc::new(NoQueues);
        Messaging::bind(options, security, queues.clone(), queues, entropy)
    };
    if takes_port {
        let claim = PortClaim::take(prepared);
        match bind(options.clone()) {
            Err(error @ BindError::Listen { .. })
                if prepared.configuration.external_bridge.is_none() =>
            {
                let reason = error_chain(&error);
                tracing::info!(reason, "this process does not respond to queries");
            }
            bound => return Ok((bound?, claim)),
        }
    }
    options.listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    Ok((bind(options)?, None))
}

/// Sends nothing, and rejects every link and message temporarily.
struct NoQueues;

impl NoQueues {
    fn reject<'a, T: Send + 'a>() -> BoxFuture<'a, Result<T, DeliveryError>> {
        let reason = "the receiving node is being recovered and accepts no messages yet";
        Box::pin(async move { Err(DeliveryError::temporary(reason)) })
    }
}

impl Inbound for NoQueues {
    fn deliver(
        &self,
        _: X500Name,
        _: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        Self::reject()
    }

    fn stored(&self, _: X500Name) -> BoxFuture<'_, Result<Stored, DeliveryError>> {
        Self::reject()
    }
}

impl OutboundQueue for NoQueues {
    fn fetch(
        &self,
        _: &X500Name,
        _: PerStream<u64>,
        _: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn settled(&self, _: &X500Name, _: MessageId) {}

    fn replace_oversized(
        &self,
        _: &X500Name,
        _: MessageId,
        _: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(async { Ok(()) })
    }
}
