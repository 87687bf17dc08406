//! The firewall bridge, which runs in the internal network, connects nodes with floats, and dials
//! peers for the nodes.
//!
//! A bridge keeps one link to every reachable node and one to every float. It announces the nodes'
//! identities to the floats. It forwards each inbound peer connection to the node whose identity
//! the peer requested. Like a float, it relays only encrypted bytes. Any number of bridges can run
//! side by side.
//!
//! Inbound peers are spread over the instances of a node in turn. An instance whose heartbeats have
//! stopped is skipped.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_identity::X500Name;
use quorate_runtime::tasks::{error_chain, lock};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::audit::AuditLog;
use super::proxy::{Proxy, ProxyError, ProxyVersion};
use crate::status::Direction;
use crate::transport::{AddressError, BoxStream, ConnectError, HostAndPort, connect, sanitise};
use crate::tunnel::control::{Control, ControlHandler};
use crate::tunnel::frame::{
    DialRequest, HandshakeReport, InboundPeer, OpenRequest, OpenResponse, Purpose, Service,
};
use crate::tunnel::hub::update_services;
use crate::tunnel::reconnect::{Endpoint, LinkHandler};
use crate::tunnel::relay::Relay;
use crate::tunnel::{HEARTBEAT_INTERVAL, SILENCE_LIMIT, STEP_TIMEOUT};

/// Timeout for a bridge's connection attempt to a peer. It is shorter than the requesting node's
/// connect timeout.
const DIAL_TIMEOUT: Duration = Duration::from_secs(8);

/// The reason why a bridge cannot connect a peer with a node. It is audited, and sent to the
/// requesting float or node.
#[derive(Debug, thiserror::Error)]
enum BridgeError {
    #[error("no node with the requested identity is connected to the bridge")]
    NoNode,
    #[error("the node cannot be reached from the bridge")]
    NodeUnreachable(#[source] io::Error),
    #[error("the node did not respond in time to a peer connection forwarded by the bridge")]
    NodeTimeout,
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the {0} proxy {1}")]
    Proxy(ProxyVersion, HostAndPort, #[source] ProxyError),
    #[error("the connection attempt timed out between the bridge and the peer")]
    DialTimeout,
}

/// The shared state of a firewall bridge.
pub(super) struct Bridge {
    nodes: Mutex<BTreeMap<usize, Node>>,
    /// The number of inbound peers that have been assigned to an instance.
    arrivals: AtomicUsize,
    services: watch::Sender<Vec<Service>>,
    proxy: Option<Proxy>,
    audit: Arc<AuditLog>,
    lifetime: Option<Duration>,
    /// Whether the float runs in this process, in which case it has already audited each inbound
    /// connection.
    has_local_float: bool,
    /// The number of floats that are currently connected to this bridge.
    pub(super) floats: watch::Sender<usize>,
}

/// A node instance to which this firewall bridge has an open control connection.
struct Node {
    /// The number of the last inbound peer that was assigned to this instance, or 0.
    last_arrival: usize,
    endpoint: Endpoint,
    control: Arc<Control>,
    services: Vec<Service>,
}

impl Bridge {
    pub(super) fn new(
        proxy: Option<Proxy>,
        audit: Arc<AuditLog>,
        lifetime: Option<Duration>,
        has_local_float: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::default(),
            arrivals: AtomicUsize::new(0),
            services: watch::Sender::default(),
            proxy,
            audit,
            lifetime,
            has_local_float,
            floats: watch::Sender::new(0),
        })
    }

    /// Returns the number of node instances that are connected to this firewall bridge.
    pub(super) fn nodes(&self) -> usize {
        lock(&self.nodes).len()
    }

    /// Publishes the identities of the connected nodes, for the bridge to announce to floats.
    fn publish_services(&self) {
        update_services(&self.services, || {
            let nodes = lock(&self.nodes);
            let services = nodes.values().flat_map(|node| &node.services);
            services.cloned().collect()
        });
    }

    /// Chooses an instance of `identity` for the next inbound peer by round robin, and adds it to
    /// `tried`. Skips the instances in `tried`. Chooses a silent instance only if no other is left.
    fn assign_instance(
        &self,
        identity: &X500Name,
        tried: &mut Vec<usize>,
    ) -> Option<(Endpoint, Arc<Control>)> {
        let mut nodes = lock(&self.nodes);
        let untried = nodes.iter_mut().filter(|(index, _)| !tried.contains(index));
        let serving =
            untried.filter(|(_, node)| node.services.iter().any(|it| it.identity == *identity));
        let (index, node) = serving.min_by_key(|(_, node)| {
            (node.control.idle_time() > SILENCE_LIMIT, node.last_arrival)
        })?;
        tried.push(*index);
        node.last_arrival = self.arrivals.fetch_add(1, Ordering::Relaxed) + 1;
        Some((node.endpoint.clone(), node.control.clone()))
    }

    /// Handles an inbound peer connection from a float, and relays it to the requested node.
    async fn handle_arrival(&self, arrival: InboundPeer, mut float: BoxStream) {
        let address = sanitise(&arrival.from);
        let started = Instant::now();
        let audit = (!self.has_local_float).then_some(&self.audit);
        let reject = |reason: &str| {
            if let Some(audit) = audit {
                audit.rejected(Direction::Inbound, &address, None, reason);
            }
        };
        let opened = timeout(STEP_TIMEOUT, self.forward_to_node(&arrival)).await;
        let node = match opened.unwrap_or(Err(BridgeError::NodeTimeout)) {
            Ok(node) => node,
            Err(error) => {
                let reason = error_chain(&error);
                reject(&reason);
                OpenResponse::Failed(reason).send(&mut float).await;
                return;
            }
        };
        if !OpenResponse::Opened.send(&mut float).await {
            return;
        }
        let mut relay = Relay::new(float, node);
        let report = relay_handshake(&mut relay).await;
        relay.report_to_float(&report).await;
        let peer = match report {
            Ok(peer) => peer,
            Err(reason) => return reject(&reason),
        };
        let elapsed = started.elapsed();
        let connection = audit.and_then(|audit| {
            audit.connected(Direction::Inbound, &address, &peer, &arrival.requested, elapsed)
        });
        let summary = relay.run(self.lifetime).await;
        if let Some(connection) = connection {
            connection.record_disconnect(&summary);
        }
    }

    /// Opens a stream for the peer's connection to an instance of the node that it requested. If
    /// the instance is unreachable or goes silent, tries the next one.
    async fn forward_to_node(&self, arrival: &InboundPeer) -> Result<BoxStream, BridgeError> {
        let mut tried = Vec::new();
        let mut failure = BridgeError::NoNode;
        while let Some((endpoint, control)) = self.assign_instance(&arrival.requested, &mut tried) {
            let silence = async {
                sleep(HEARTBEAT_INTERVAL).await;
                while let Some(remaining) = SILENCE_LIMIT.checked_sub(control.idle_time()) {
                    sleep(remaining.max(Duration::from_millis(1))).await;
                }
            };
            failure = tokio::select! {
                opened = endpoint.open(Purpose::InboundPeer(arrival.clone())) => match opened {
                    Ok(stream) => return Ok(stream),
                    Err(error) => BridgeError::NodeUnreachable(error),
                },
                () = silence => BridgeError::NodeTimeout,
            };
        }
        Err(failure)
    }

    /// Dials a peer on a node's request, and relays the connection.
    async fn dial(&self, request: DialRequest, mut node: BoxStream) {
        let DialRequest { address, requested, identity } = &request;
        let started = Instant::now();
        let reject = |reason: &str| {
            // A node's health check reports that it cannot reach itself.
            if requested != identity {
                let address = sanitise(address);
                self.audit.rejected(Direction::Outbound, &address, Some(requested), reason);
            }
        };
        let dialled = timeout(DIAL_TIMEOUT, self.connect_to_peer(address)).await;
        let tcp = match dialled.unwrap_or(Err(BridgeError::DialTimeout)) {
            Ok(tcp) => tcp,
            Err(error) => {
                let reason = error_chain(&error);
                reject(&reason);
                OpenResponse::Failed(reason).send(&mut node).await;
                return;
            }
        };
        if !OpenResponse::Opened.send(&mut node).await {
            return;
        }
        let mut relay = Relay::new(Box::new(tcp), node);
        let peer = match relay_handshake(&mut relay).await {
            Ok(peer) => peer,
            Err(reason) => return reject(&reason),
        };
        let elapsed = started.elapsed();
        let connection =
            self.audit.connected(Direction::Outbound, address, &peer, identity, elapsed);
        let summary = relay.run(self.lifetime).await;
        if let Some(connection) = connection {
            connection.record_disconnect(&summary);
        }
    }

    async fn connect_to_peer(&self, address: &str) -> Result<TcpStream, BridgeError> {
        let address: HostAndPort = address.parse()?;
        match &self.proxy {
            Some(proxy) => proxy
                .connect(&address)
                .await
                .map_err(|error| BridgeError::Proxy(proxy.version, proxy.address.clone(), error)),
            None => Ok(connect(&address).await?),
        }
    }
}

async fn relay_handshake(relay: &mut Relay) -> HandshakeReport {
    let report = timeout(STEP_TIMEOUT, relay.handshake()).await;
    report.unwrap_or_else(|_| Err("the TLS handshake did not finish in time".to_owned()))
}

/// A bridge's link to one node. It records the node's identities and dials peers for it.
#[derive(Clone)]
pub(super) struct NodeLink {
    pub(super) bridge: Arc<Bridge>,
    /// Distinguishes this link from the bridge's other links to nodes.
    pub(super) index: usize,
    pub(super) endpoint: Endpoint,
}

impl LinkHandler for NodeLink {
    fn on_link_up(&self, control: Arc<Control>) {
        let node = Node {
            last_arrival: 0,
            endpoint: self.endpoint.clone(),
            control,
            services: Vec::new(),
        };
        lock(&self.bridge.nodes).insert(self.index, node);
    }

    fn on_link_down(&self) {
        lock(&self.bridge.nodes).remove(&self.index);
        self.bridge.publish_services();
    }

    async fn on_open_request(&self, request: OpenRequest, stream: BoxStream) {
        let OpenRequest::Dial(request) = request else {
            let node = &self.endpoint;
            tracing::warn!(%node, "a node sent a request that only a float may send");
            return;
        };
        self.bridge.dial(request, stream).await;
    }
}

impl ControlHandler for NodeLink {
    fn set_services(&self, services: Vec<Service>) {
        if let Some(node) = lock(&self.bridge.nodes).get_mut(&self.index) {
            for service in &services {
                let name = &service.identity;
                tracing::info!(node = %node.endpoint, "the node serves {name}");
            }
            node.services = services;
        }
        self.bridge.publish_services();
    }
}

/// A bridge's link to one float. It forwards inbound peers to the nodes.
pub(super) struct FloatLink {
    pub(super) bridge: Arc<Bridge>,
}

impl LinkHandler for FloatLink {
    fn on_link_up(&self, _control: Arc<Control>) {
        self.bridge.floats.send_modify(|floats| *floats += 1);
    }

    async fn announce(&self, control: &Control) {
        let mut services = self.bridge.services.subscribe();
        loop {
            let current = services.borrow_and_update().clone();
            control.announce(current).await;
            if services.changed().await.is_err() {
                return;
            }
        }
    }

    fn on_link_down(&self) {
        self.bridge.floats.send_modify(|floats| *floats -= 1);
    }

    async fn on_open_request(&self, request: OpenRequest, stream: BoxStream) {
        match request {
            OpenRequest::InboundPeer(arrival) => self.bridge.handle_arrival(arrival, stream).await,
            // A float only listens, so a float that requests an outbound connection may be
            // compromised.
            OpenRequest::Dial(_) => {
                tracing::error!("rejected a float's request to dial an outbound connection");
            }
        }
    }
}

impl ControlHandler for FloatLink {
    fn set_services(&self, services: Vec<Service>) {
        // Every link starts with an announcement, which is empty for a float.
        if !services.is_empty() {
            tracing::warn!(
                "ignoring a float's announcement of identities, which only nodes may send"
            );
        }
    }
}
