//! The firewall bridge, which runs in the internal network, connects nodes with floats, and dials
//! peers for the nodes.
//!
//! A bridge keeps one link to every reachable node and one to every float. It announces the nodes'
//! identities to the floats. It forwards each inbound peer connection to the node whose identity
//! the peer requested, and obtains handshake signatures from that node. Any number of bridges can
//! run side by side.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_identity::tls::{
    HandshakeSide as TlsSide, certificate_verify_side, validate_peer_path,
};
use quorate_identity::{
    Certificate, Clock as CertificateClock, SecureHash, UnixTime, X500Name, server_name,
};
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::audit::{AuditLog, Direction};
use super::float::remote_tls_party;
use super::proxy::{self, Proxy};
use crate::guard::{FrameGuard, Side};
use crate::options::HostAndPort;
use crate::security::peer_legal_name;
use crate::service::lock;
use crate::tunnel::control::{Control, ControlHandler, RemoteKey, Signer};
use crate::tunnel::frame::{
    InboundPeer, OpenRequest, OpenResponse, Purpose, Service, read_frame, sanitise, write_frame,
};
use crate::tunnel::hub::update_services;
use crate::tunnel::pipe::relay;
use crate::tunnel::reconnect::{Endpoint, LinkHandler};
use crate::tunnel::{BoxStream, STEP_TIMEOUT};

/// The shared state of a firewall bridge.
pub(super) struct Bridge {
    nodes: Mutex<BTreeMap<usize, Node>>,
    services: watch::Sender<Vec<Service>>,
    pub(super) proxy: Option<Proxy>,
    pub(super) connect_timeout: Duration,
    pub(super) clock: CertificateClock,
    pub(super) audit: Arc<AuditLog>,
    pub(super) lifetime: Option<Duration>,
    /// Whether the float runs in this process, in which case it has already audited each inbound
    /// connection.
    has_local_float: bool,
    /// The number of floats that are currently linked.
    pub(super) floats: watch::Sender<usize>,
}

/// A node instance that is linked to this bridge.
struct Node {
    /// Increases with each new link. If two instances of one node are linked, the newer link is
    /// used, because the other instance has stopped or hangs.
    link_order: u64,
    endpoint: Endpoint,
    control: Arc<Control>,
    services: Vec<Service>,
}

impl Bridge {
    pub(super) fn new(
        proxy: Option<Proxy>,
        connect_timeout: Duration,
        clock: CertificateClock,
        audit: Arc<AuditLog>,
        lifetime: Option<Duration>,
        has_local_float: bool,
    ) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::default(),
            services: watch::Sender::default(),
            proxy,
            connect_timeout,
            clock,
            audit,
            lifetime,
            has_local_float,
            floats: watch::Sender::new(0),
        })
    }

    /// Returns the number of linked nodes.
    pub(super) fn nodes(&self) -> usize {
        lock(&self.nodes).len()
    }

    /// Publishes the identities that the linked nodes currently serve.
    fn publish_services(&self) {
        update_services(&self.services, || {
            let nodes = lock(&self.nodes);
            let services = nodes.values().flat_map(|node| &node.services);
            services.cloned().collect()
        });
    }

    fn node_for_key(&self, key: SecureHash) -> Option<(Endpoint, Arc<Control>, Service)> {
        let nodes = lock(&self.nodes);
        let serving = nodes.values().filter_map(|node| {
            let service = node.services.iter().find(|service| service.key() == key)?;
            Some((node, service))
        });
        let (node, service) = serving.max_by_key(|(node, _)| node.link_order)?;
        Some((node.endpoint.clone(), node.control.clone(), service.clone()))
    }

    /// Handles an inbound peer connection from a float, and relays it to the requested node.
    async fn handle_arrival(&self, arrival: InboundPeer, mut float: BoxStream) {
        let (address, started) = (sanitise(&arrival.from), Instant::now());
        let opened = timeout(STEP_TIMEOUT, self.forward_to_node(arrival)).await;
        let opened = opened.unwrap_or_else(|_| Err("the node did not respond in time".to_owned()));
        let (response, opened) = match opened {
            Ok(opened) => {
                let certificates = Vec::new();
                (OpenResponse::Opened { certificates }, Some(opened))
            }
            Err(reason) => {
                if !self.has_local_float {
                    self.audit
                        .rejected(Direction::Inbound, &address, None, &reason);
                }
                (OpenResponse::Failed(reason), None)
            }
        };
        let written = timeout(STEP_TIMEOUT, write_frame(&mut float, &response)).await;
        let (Some((node, peer, service)), Ok(Ok(()))) = (opened, written) else {
            return;
        };
        let identity = service.path.leaf().subject();
        let connection = (!self.has_local_float).then(|| {
            let elapsed = started.elapsed();
            self.audit
                .connected(Direction::Inbound, &address, &peer, identity, elapsed)
        });
        // The float has already checked the frames, but it is in the DMZ and is not trusted.
        let guard = FrameGuard::relay(Side::Receiver, service.max_message);
        let summary = relay(float, node, guard, self.lifetime).await;
        if let Some(connection) = connection {
            connection.record_disconnect(&summary);
        }
    }

    /// Validates the peer's certificates, and opens a stream for its connection to the node that it
    /// requested.
    async fn forward_to_node(
        &self,
        arrival: InboundPeer,
    ) -> Result<(BoxStream, X500Name, Service), String> {
        let (endpoint, _, service) = self
            .node_for_key(arrival.requested)
            .ok_or("no node with this identity is connected")?;
        let peer = verify_peer(&service, &arrival.certificates, (self.clock)())?;
        let mut stream = endpoint
            .open(Purpose::InboundPeer(arrival))
            .await
            .map_err(|error| format!("the node cannot be reached: {error}"))?;
        match read_frame::<OpenResponse>(&mut stream).await {
            Ok(OpenResponse::Opened { .. }) => Ok((stream, peer, service)),
            Ok(OpenResponse::Failed(reason)) => Err(sanitise(&reason)),
            Err(error) => Err(error_chain(&error)),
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
        let dialled = timeout(
            self.connect_timeout,
            self.connect_to_peer(&node, control, &request),
        )
        .await;
        let dialled =
            dialled.unwrap_or_else(|_| Err("the connection attempt timed out".to_owned()));
        let (response, dialled) = match dialled {
            Ok((tls, found)) => {
                let certificates = tls.get_ref().1.peer_certificates().unwrap_or_default();
                let certificates = certificates.iter().map(|der| der.to_vec()).collect();
                (OpenResponse::Opened { certificates }, Some((tls, found)))
            }
            Err(reason) => {
                self.audit.rejected(
                    Direction::Outbound,
                    &sanitise(&request.address),
                    Some(&request.requested),
                    &reason,
                );
                (OpenResponse::Failed(reason), None)
            }
        };
        let written = timeout(STEP_TIMEOUT, write_frame(&mut stream, &response)).await;
        let (Some((tls, found)), Ok(Ok(()))) = (dialled, written) else {
            return;
        };
        let identity = node.path.leaf().subject();
        let elapsed = started.elapsed();
        let connection = self.audit.connected(
            Direction::Outbound,
            &request.address,
            &found,
            identity,
            elapsed,
        );
        let guard = FrameGuard::relay(Side::Sender, request.max_message);
        let summary = relay(tls, stream, guard, self.lifetime).await;
        connection.record_disconnect(&summary);
    }

    async fn connect_to_peer(
        &self,
        node: &Service,
        control: Arc<Control>,
        request: &DialRequest,
    ) -> Result<
        (
            tokio_rustls::client::TlsStream<tokio::net::TcpStream>,
            X500Name,
        ),
        String,
    > {
        let address: HostAndPort = request
            .address
            .parse()
            .map_err(|error: crate::options::AddressError| error.to_string())?;
        let key = RemoteKey {
            key: node.key(),
            signer: Arc::new(control),
        };
        let party = remote_tls_party(node, key).map_err(|error| error.to_string())?;
        let tcp = proxy::connect_via(self.proxy.as_ref(), &address)
            .await
            .map_err(|error| error.to_string())?;
        let config = party.client_config(Some(&request.expected), self.clock.clone());
        let tls = TlsConnector::from(config)
            .connect(server_name(&request.requested), tcp)
            .await
            .map_err(|error| format!("the TLS handshake failed: {error}"))?;
        let found = peer_legal_name(tls.get_ref().1.peer_certificates())?;
        Ok((tls, found))
    }
}

/// A node's request to dial a peer.
struct DialRequest {
    address: String,
    requested: X500Name,
    expected: Vec<X500Name>,
    max_message: u64,
}

fn verify_peer(
    service: &Service,
    certificates: &[Vec<u8>],
    now: UnixTime,
) -> Result<X500Name, String> {
    let root = Certificate::from_der(&service.root).map_err(|error| error_chain(&error))?;
    validate_peer_path(&root, certificates, now).map_err(|error| error_chain(&error))
}

/// A bridge's link to one node.
pub(super) struct NodeLink {
    pub(super) bridge: Arc<Bridge>,
    /// The index of the node's address in the configuration.
    pub(super) index: usize,
    pub(super) endpoint: Endpoint,
}

impl LinkHandler for NodeLink {
    fn on_link_up(self: Arc<Self>, control: Arc<Control>) -> Arc<dyn ControlHandler> {
        let mut nodes = lock(&self.bridge.nodes);
        let newest = nodes.values().map(|node| node.link_order).max();
        let node = Node {
            link_order: newest.map_or(0, |newest| newest + 1),
            endpoint: self.endpoint.clone(),
            control,
            services: Vec::new(),
        };
        nodes.insert(self.index, node);
        drop(nodes);
        Arc::new(NodeControlHandler {
            bridge: self.bridge.clone(),
            index: self.index,
        })
    }

    fn announce(self: Arc<Self>, _control: Arc<Control>) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    fn on_link_down(&self, _control: &Arc<Control>) {
        lock(&self.bridge.nodes).remove(&self.index);
        self.bridge.publish_services();
    }

    fn on_open_request(
        self: Arc<Self>,
        open_request: OpenRequest,
        mut stream: BoxStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let OpenRequest::Dial {
                address,
                requested,
                expected,
                max_message,
            } = open_request
            else {
                tracing::warn!(node = %self.endpoint, "a node sent a request that only a float may send");
                return;
            };
            let known = {
                let nodes = lock(&self.bridge.nodes);
                let node = nodes.get(&self.index);
                node.and_then(|node| Some((node.services.first()?.clone(), node.control.clone())))
            };
            match known {
                Some((service, control)) => {
                    let request = DialRequest {
                        address,
                        requested,
                        expected,
                        max_message,
                    };
                    self.bridge.dial(service, control, request, stream).await;
                }
                None => {
                    let reason =
                        "the node has not announced its identity to the bridge yet".to_owned();
                    let _ = write_frame(&mut stream, &OpenResponse::Failed(reason)).await;
                }
            }
        })
    }
}

/// Handles a node's control connection on a bridge. It records the node's identities and rejects
/// signing requests.
struct NodeControlHandler {
    bridge: Arc<Bridge>,
    index: usize,
}

impl Signer for NodeControlHandler {
    fn sign(&self, _: SecureHash, _: Vec<u8>) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        Box::pin(async { Err("a bridge has no keys".to_owned()) })
    }
}

impl ControlHandler for NodeControlHandler {
    fn set_services(&self, services: Vec<Service>) {
        if let Some(node) = lock(&self.bridge.nodes).get_mut(&self.index) {
            for service in &services {
                tracing::info!(node = %node.endpoint, "the node serves {}", service.path.leaf().subject());
            }
            node.services = services;
        }
        self.bridge.publish_services();
    }
}

/// A bridge's link to one float.
pub(super) struct FloatLink {
    pub(super) bridge: Arc<Bridge>,
}

impl LinkHandler for FloatLink {
    fn on_link_up(self: Arc<Self>, _control: Arc<Control>) -> Arc<dyn ControlHandler> {
        self.bridge.floats.send_modify(|floats| *floats += 1);
        Arc::new(FloatControlHandler {
            bridge: self.bridge.clone(),
        })
    }

    fn announce(self: Arc<Self>, control: Arc<Control>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut services = self.bridge.services.subscribe();
            loop {
                let current = services.borrow_and_update().clone();
                control.announce(current).await;
                if services.changed().await.is_err() {
                    return;
                }
            }
        })
    }

    fn on_link_down(&self, _control: &Arc<Control>) {
        self.bridge.floats.send_modify(|floats| *floats -= 1);
    }

    fn on_open_request(
        self: Arc<Self>,
        open_request: OpenRequest,
        stream: BoxStream,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            match open_request {
                OpenRequest::InboundPeer(arrival) => {
                    self.bridge.handle_arrival(arrival, stream).await
                }
                // A float only listens, so a float that requests an outbound connection may be
                // compromised.
                OpenRequest::Dial { .. } => {
                    tracing::error!("rejected a float's request to dial an outbound connection");
                }
            }
        })
    }
}

/// Handles a float's control connection on a bridge, by forwarding signing requests to the nodes.
struct FloatControlHandler {
    bridge: Arc<Bridge>,
}

impl Signer for FloatControlHandler {
    fn sign(
        &self,
        key: SecureHash,
        message: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        // With a client signature, the float could impersonate the node towards other peers.
        if certificate_verify_side(&message) != Some(TlsSide::Server) {
            tracing::error!(
                "rejected a float's request to sign data that is not a TLS server handshake; \
                 the float may be compromised"
            );
            return Box::pin(async { Err("only TLS server handshakes are signed".to_owned()) });
        }
        let node = self.bridge.node_for_key(key);
        Box::pin(async move {
            match node {
                Some((_, control, _)) => Control::sign(&control, key, message).await,
                None => Err("no node with this identity is connected".to_owned()),
            }
        })
    }
}

impl ControlHandler for FloatControlHandler {
    fn set_services(&self, _services: Vec<Service>) {
        tracing::warn!("ignoring a float's announcement of identities, which only nodes may send");
    }
}

#[cfg(test)]
mod tests {
    use quorate_runtime::{Clock, Metrics};

    use super::*;

    /// A compromised float with a client handshake signature could send messages as the node.
    #[test]
    fn float_cannot_obtain_client_signature() {
        let (clock, _) = Clock::manual(0);
        let audit = AuditLog::new(clock, None, Vec::new(), &Metrics::new());
        let certificate_clock: CertificateClock = Arc::new(|| UnixTime(0));
        let bridge = Bridge::new(
            None,
            Duration::ZERO,
            certificate_clock,
            Arc::new(audit),
            None,
            false,
        );
        let handler = FloatControlHandler { bridge };
        let request_signature = |context: &[u8]| {
            let mut message = vec![b' '; 64];
            message.extend(context);
            message.extend([7; 32]);
            let signature = handler.sign(SecureHash::sha256(b"key"), message);
            futures::executor::block_on(signature).unwrap_err()
        };
        let client = request_signature(b"TLS 1.3, client CertificateVerify\0");
        assert!(client.contains("only TLS server handshakes"), "{client}");
        // A server handshake passes the check, and fails only because no node is linked.
        let server = request_signature(b"TLS 1.3, server CertificateVerify\0");
        assert!(server.contains("no node"), "{server}");
    }
}
