//! The firewall bridge, which runs in the internal network, connects nodes with floats, and dials
//! peers for the nodes.
//!
//! A bridge keeps one link to every reachable node and one to every float. It announces the nodes'
//! identities to the floats. It forwards each inbound peer connection to the node whose identity
//! the peer requested, and obtains handshake signatures from that node. Any number of bridges can
//! run side by side.
//!
//! Inbound peers are spread over the instances of a node in turn. An instance whose heartbeats have
//! stopped is skipped.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_identity::tls::{
    HandshakeSide as TlsSide, certificate_verify_side, validate_peer_path,
};
use quorate_identity::{
    Clock as CertificateClock, PeerError, SecureHash, X500Name, peer_name, server_name,
};
use quorate_runtime::tasks::{error_chain, lock};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::audit::AuditLog;
use super::proxy::{Proxy, ProxyError, ProxyVersion};
use crate::amqp::frame_guard::{FrameGuard, Side};
use crate::status::Direction;
use crate::transport::accept::with_readable_reason;
use crate::transport::{AddressError, BoxStream, ConnectError, HostAndPort, connect, sanitise};
use crate::tunnel::control::{
    Control, ControlHandler, SignError, SignFuture, Signer, remote_tls_party,
};
use crate::tunnel::frame::{
    DialRequest, FrameError, InboundPeer, OpenRequest, OpenResponse, Purpose, Service, read_frame,
};
use crate::tunnel::hub::{NOT_ANNOUNCED, update_services};
use crate::tunnel::reconnect::{Endpoint, LinkHandler};
use crate::tunnel::relay::relay;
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
    /// The node rejected the forwarded peer connection. Holds the reason that the node sent.
    #[error("{0}")]
    NodeRejected(String),
    #[error(transparent)]
    NodeResponse(#[from] FrameError),
    /// The TLS certificates that a node sent to the bridge to present to peers are unusable.
    #[error(transparent)]
    NodeIdentity(io::Error),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("the {0} proxy {1}")]
    Proxy(ProxyVersion, HostAndPort, #[source] ProxyError),
    #[error("the TLS handshake failed between the bridge and the peer")]
    Tls(#[source] io::Error),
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
    clock: CertificateClock,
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

impl Node {
    fn service(&self, key: SecureHash) -> Option<&Service> {
        self.services.iter().find(|service| service.key() == key)
    }
}

impl Bridge {
    pub(super) fn new(
        proxy: Option<Proxy>,
        clock: CertificateClock,
        audit: Arc<AuditLog>,
        lifetime: Option<Duration>,
        has_local_float: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::default(),
            arrivals: AtomicUsize::new(0),
            services: watch::Sender::default(),
            proxy,
            clock,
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

    /// Publishes the TLS identities of the connected nodes, for the bridge to announce to floats.
    fn publish_services(&self) {
        update_services(&self.services, || {
            let nodes = lock(&self.nodes);
            let services = nodes.values().flat_map(|node| &node.services);
            services.cloned().collect()
        });
    }

    /// Returns the link to the instance with `key` that has most recently sent a frame.
    fn signer_for(&self, key: SecureHash) -> Option<Arc<Control>> {
        let nodes = lock(&self.nodes);
        let serving = nodes.values().filter(|node| node.service(key).is_some());
        let node = serving.min_by_key(|node| node.control.idle_time())?;
        Some(node.control.clone())
    }

    /// Chooses the instance with `key` for the next inbound peer by round robin, and adds it to
    /// `tried`. Skips the instances in `tried`. Chooses a silent instance only if no other is left.
    fn assign_instance(
        &self,
        key: SecureHash,
        tried: &mut Vec<usize>,
    ) -> Option<(Endpoint, Arc<Control>, Service)> {
        let mut nodes = lock(&self.nodes);
        let untried = nodes.iter_mut().filter(|(index, _)| !tried.contains(index));
        let serving = untried.filter(|(_, node)| node.service(key).is_some());
        let (index, node) = serving.min_by_key(|(_, node)| {
            (node.control.idle_time() > SILENCE_LIMIT, node.last_arrival)
        })?;
        tried.push(*index);
        node.last_arrival = self.arrivals.fetch_add(1, Ordering::Relaxed) + 1;
        let service = node.service(key)?.clone();
        Some((node.endpoint.clone(), node.control.clone(), service))
    }

    /// Handles an inbound peer connection from a float, and relays it to the requested node.
    async fn handle_arrival(&self, arrival: InboundPeer, mut float: BoxStream) {
        let address = sanitise(&arrival.from);
        let started = Instant::now();
        let opened = timeout(STEP_TIMEOUT, self.forward_to_node(arrival)).await;
        let (node, peer, service) = match opened.unwrap_or(Err(BridgeError::NodeTimeout)) {
            Ok(opened) => opened,
            Err(error) => {
                let reason = error_chain(&error);
                if !self.has_local_float {
                    self.audit.rejected(Direction::Inbound, &address, None, &reason);
                }
                OpenResponse::Failed(reason).send(&mut float).await;
                return;
            }
        };
        let response = OpenResponse::Opened { certificates: Vec::new() };
        if !response.send(&mut float).await {
            return;
        }
        let identity = service.path.name();
        let connection = (!self.has_local_float).then(|| {
            let elapsed = started.elapsed();
            self.audit.connected(Direction::Inbound, &address, &peer, identity, elapsed)
        });
        // The float has already checked the frames, but it is in the DMZ and is not trusted.
        let guard = FrameGuard::relay(Side::Receiver, service.max_message);
        let summary = relay(float, node, guard, self.lifetime).await;
        if let Some(connection) = connection {
            connection.record_disconnect(&summary);
        }
    }

    /// Opens a stream for the peer's connection to an instance of the node that it requested. If
    /// the instance is unreachable or goes silent, tries the next one.
    async fn forward_to_node(
        &self,
        arrival: InboundPeer,
    ) -> Result<(BoxStream, X500Name, Service), BridgeError> {
        let mut tried = Vec::new();
        let mut failure = BridgeError::NoNode;
        while let Some((endpoint, control, service)) =
            self.assign_instance(arrival.requested, &mut tried)
        {
            let silence = async {
                sleep(HEARTBEAT_INTERVAL).await;
                while let Some(remaining) = SILENCE_LIMIT.checked_sub(control.idle_time()) {
                    sleep(remaining.max(Duration::from_millis(1))).await;
                }
            };
            failure = tokio::select! {
                opened = self.forward_to_instance(&endpoint, service, arrival.clone()) => {
                    match opened {
                        Err(error @ BridgeError::NodeUnreachable(_)) => error,
                        // During a rolling restart, another instance may trust the peer's root.
                        Err(error @ BridgeError::Peer(_)) => error,
                        other => return other,
                    }
                }
                () = silence => BridgeError::NodeTimeout,
            };
        }
        Err(failure)
    }

    /// Validates the peer's certificates, and opens a stream for its connection to one instance.
    async fn forward_to_instance(
        &self,
        endpoint: &Endpoint,
        service: Service,
        arrival: InboundPeer,
    ) -> Result<(BoxStream, X500Name, Service), BridgeError> {
        let trust = service.trust().map_err(BridgeError::NodeIdentity)?;
        let peer = validate_peer_path(&trust, &arrival.certificates, (self.clock)())?;
        let mut stream = endpoint
            .open(Purpose::InboundPeer(arrival))
            .await
            .map_err(BridgeError::NodeUnreachable)?;
        match read_frame(&mut stream).await? {
            OpenResponse::Opened { .. } => Ok((stream, peer, service)),
            OpenResponse::Failed(reason) => Err(BridgeError::NodeRejected(sanitise(&reason))),
        }
    }

    /// Dials a peer on a node's request, and relays the connection.
    async fn dial(
        &self,
        node: Service,
        control: Arc<Control>,
        request: DialRequest,
        mut stream: BoxStream,
    ) {
        let started = Instant::now();
        let dialled = timeout(DIAL_TIMEOUT, self.connect_to_peer(&node, control, &request)).await;
        let (tls, found) = match dialled.unwrap_or(Err(BridgeError::DialTimeout)) {
            Ok(dialled) => dialled,
            Err(error) => {
                let address = sanitise(&request.address);
                let reason = error_chain(&error);
                let peer = Some(&request.requested);
                self.audit.rejected(Direction::Outbound, &address, peer, &reason);
                OpenResponse::Failed(reason).send(&mut stream).await;
                return;
            }
        };
        let certificates = tls.get_ref().1.peer_certificates().unwrap_or_default();
        let certificates = certificates.iter().map(|der| der.to_vec()).collect();
        let response = OpenResponse::Opened { certificates };
        if !response.send(&mut stream).await {
            return;
        }
        let identity = node.path.name();
        let elapsed = started.elapsed();
        let audit = &self.audit;
        let address = &request.address;
        let connection = audit.connected(Direction::Outbound, address, &found, identity, elapsed);
        let guard = FrameGuard::relay(Side::Sender, request.max_message);
        let summary = relay(tls, stream, guard, self.lifetime).await;
        connection.record_disconnect(&summary);
    }

    async fn connect_to_peer(
        &self,
        node: &Service,
        control: Arc<Control>,
        request: &DialRequest,
    ) -> Result<(TlsStream<TcpStream>, X500Name), BridgeError> {
        let address: HostAndPort = request.address.parse()?;
        let party = remote_tls_party(node, Arc::new(control)).map_err(BridgeError::NodeIdentity)?;
        let tcp = match &self.proxy {
            Some(proxy) => proxy
                .connect(&address)
                .await
                .map_err(|error| BridgeError::Proxy(proxy.version, proxy.address.clone(), error))?,
            None => connect(&address).await?,
        };
        let config = party.client_config(Some(&request.expected), self.clock.clone());
        let tls = TlsConnector::from(config)
            .connect(server_name(&request.requested), tcp)
            .await
            .map_err(|error| BridgeError::Tls(with_readable_reason(error)))?;
        let found = peer_name(tls.get_ref().1.peer_certificates().unwrap_or_default())?;
        Ok((tls, found))
    }
}

/// A bridge's link to one node. It records the node's TLS identities and dials peers for it.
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

    async fn on_open_request(&self, request: OpenRequest, mut stream: BoxStream) {
        let OpenRequest::Dial(request) = request else {
            let node = &self.endpoint;
            tracing::warn!(%node, "a node sent a request that only a float may send");
            return;
        };
        let known = lock(&self.bridge.nodes)
            .get(&self.index)
            .and_then(|node| Some((node.services.first()?.clone(), node.control.clone())));
        match known {
            Some((service, control)) => self.bridge.dial(service, control, request, stream).await,
            None => {
                let reason = NOT_ANNOUNCED.to_owned();
                OpenResponse::Failed(reason).send(&mut stream).await;
            }
        }
    }
}

impl Signer for NodeLink {
    fn sign(&self, _: SecureHash, _: Vec<u8>) -> SignFuture {
        Box::pin(async { Err(SignError::NoKeys) })
    }
}

impl ControlHandler for NodeLink {
    fn set_services(&self, services: Vec<Service>) {
        if let Some(node) = lock(&self.bridge.nodes).get_mut(&self.index) {
            for service in &services {
                let name = service.path.name();
                tracing::info!(node = %node.endpoint, "the node serves {name}");
            }
            node.services = services;
        }
        self.bridge.publish_services();
    }
}

/// A bridge's link to one float. It forwards inbound peers and TLS signing requests to the nodes.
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

impl Signer for FloatLink {
    fn sign(&self, key: SecureHash, message: Vec<u8>) -> SignFuture {
        // With a client signature, the float could impersonate the node towards other peers.
        if certificate_verify_side(&message) != Some(TlsSide::Server) {
            tracing::error!(
                "rejected a float's request to sign data that is not a TLS server handshake; \
                 the float may be compromised"
            );
            return Box::pin(async { Err(SignError::NotServerHandshake) });
        }
        let control = self.bridge.signer_for(key);
        Box::pin(async move {
            let control = control.ok_or(SignError::NoNode)?;
            Control::sign(&control, key, message).await
        })
    }
}

impl ControlHandler for FloatLink {
    fn set_services(&self, _services: Vec<Service>) {
        tracing::warn!("ignoring a float's announcement of identities, which only nodes may send");
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::UnixTime;
    use quorate_runtime::{Clock, Metrics};

    use super::*;

    /// A float must not get the node's signature for a TLS client handshake. With one, a
    /// compromised float could send messages as the node.
    #[test]
    fn float_cannot_obtain_client_signature() {
        let (clock, _) = Clock::manual(0);
        let audit = AuditLog::new(clock, None, Vec::new(), &Metrics::new());
        let certificate_clock: CertificateClock = Arc::new(|| UnixTime(0));
        let bridge = Bridge::new(None, certificate_clock, Arc::new(audit), None, false);
        let handler = FloatLink { bridge };
        let request_signature = |context: &[u8]| {
            let mut message = vec![b' '; 64];
            message.extend(context);
            message.extend([7; 32]);
            let signature = handler.sign(SecureHash::sha256(b"key"), message);
            futures::executor::block_on(signature).unwrap_err().to_string()
        };
        let client = request_signature(b"TLS 1.3, client CertificateVerify\0");
        assert!(client.contains("only TLS server handshakes"), "{client}");
        // A server handshake passes the check, and fails only because no node is linked.
        let server = request_signature(b"TLS 1.3, server CertificateVerify\0");
        assert!(server.contains("no node"), "{server}");
    }
}
