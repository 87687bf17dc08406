//! A node's firewall, which runs in one or two separate processes: a float in the DMZ and a bridge
//! in the internal network.
//!
//! The float accepts peers and relays their connections to a bridge. The bridge opens the
//! connections for this in advance, so no connection is ever opened from the DMZ to the internal
//! network. The bridge relays them to the node. It also dials outbound connections, optionally
//! through a proxy. Floats and bridges can serve many nodes, and several of each can be active at
//! the same time.
//!
//! TLS runs end to end between the node and its peer (decision 0060). A float holds none of the
//! node's private keys. Nor does a bridge, if its link to the node has its own keys.
//!
//! Neither component stores messages or acknowledgements. Only the receiving node acknowledges a
//! message, so to a peer the failure of a float or bridge is just a broken connection.
//!
//! [`Configuration`] represents `firewall.conf`, and [`Firewall`] is the service. The components
//! communicate through the tunnel protocol.

mod audit;
mod bridge;
mod config;
mod float;
mod proxy;

use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{CertificatePath, Clock as CertificateClock, TlsParty, UnixTime, X500Name};
use quorate_runtime::listener::{Listener, Slots};
use quorate_runtime::operations::ReadinessReport;
use quorate_runtime::telemetry::RollingFile;
use quorate_runtime::{Backoff, Clock, Entropy, Metrics, Tasks, in_use};
use tokio::io::duplex;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::broker::{Broker, BrokerConnector, BrokerTlsError, Route};
use crate::transport::HostAndPort;
use crate::transport::accept::{ServerStream, TlsListener};
use crate::transport::limiter::ConnectionLimiter;
use crate::tunnel::hub::Hub;
use crate::tunnel::reconnect::{Endpoint, LinkHandler, Reconnector, Remote, TlsEndpoint};
use audit::AuditLog;
use bridge::{Bridge, FloatLink, NodeLink};
use float::Float;

pub use config::{
    BridgeInnerConfig, Configuration, ConfigurationError, FILE_NAME, FirewallMode,
    FloatOuterConfig, InboundConfig, Link, LinkError, LinkFiles, LoadOptions, OutboundConfig,
};
pub use proxy::{Proxy, ProxyVersion};

/// Buffer size in bytes of a stream between a bridge and a float in the same process.
const IN_PROCESS_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum number of bridge connections with an incomplete TLS handshake on one float.
const MAX_PENDING_BRIDGES: usize = 64;

/// An error that prevents the firewall from starting.
#[derive(Debug, thiserror::Error)]
pub enum FirewallError {
    /// The key store or trust store of a link between a bridge and a node or float cannot be used.
    #[error("cannot load the keys of {link}")]
    Keys {
        /// The configuration key of the firewall link whose key store or trust store is unusable.
        link: &'static str,
        /// The error from loading or validating the firewall link's key store or trust store.
        #[source]
        source: Box<LinkError>,
    },
    /// The certificates that identify the external brokers cannot be used.
    #[error(transparent)]
    BrokerTls(#[from] BrokerTlsError),
    /// A configured listening address cannot be resolved or bound.
    #[error("`{key}` = {address} cannot be used")]
    Address {
        /// The configuration key of the listening address that cannot be resolved or bound.
        key: &'static str,
        /// The configured listening address that cannot be resolved or bound.
        address: HostAndPort,
        /// The error from resolving or binding the address.
        #[source]
        source: io::Error,
    },
}

/// The process-wide services that a firewall uses.
pub struct FirewallContext {
    /// The clock for audit timestamps and certificate validation.
    pub clock: Clock,
    /// The source of randomness for the ids of bridge connections and backoff jitter.
    pub entropy: Entropy,
    /// The registry for the firewall's metrics.
    pub metrics: Metrics,
    /// The file in which peer connections are audited as JSON lines, if any.
    pub audit_log: Option<RollingFile>,
}

/// A configured firewall that is ready to start.
pub struct Firewall {
    mode: FirewallMode,
    entropy: Entropy,
    reconnect_backoff: Backoff,
    statistics_interval: Duration,
    audit: Arc<AuditLog>,
    float: Option<Arc<Float>>,
    bridge: Option<BridgeLinks>,
    /// The listener for bridge connections. Present in `FloatOuter` mode.
    bridge_acceptor: Option<BridgeAcceptor>,
    /// The ends of the internal links, each with its configuration key.
    links: Vec<(&'static str, Link)>,
    metrics: Metrics,
    clock: Clock,
}

struct BridgeLinks {
    bridge: Arc<Bridge>,
    nodes: Vec<Endpoint>,
    floats: Vec<Endpoint>,
    discovery: Option<Discovery>,
}

/// The settings of a bridge that finds its nodes on an external broker.
struct Discovery {
    connector: BrokerConnector,
    party: TlsParty,
    /// The only node to link to, if the bridge uses a copy of that node's TLS key.
    own_name: Option<X500Name>,
    clock: CertificateClock,
}

struct BridgeAcceptor {
    port: TlsListener,
    /// The subject that a bridge's certificate must have.
    expected: X500Name,
}

/// A snapshot of the state of a firewall process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallStatus {
    /// Whether the process runs the bridge, the float or both.
    pub mode: FirewallMode,
    /// The address on which the float currently accepts peers, if it is listening.
    pub listening: Option<SocketAddr>,
    /// The number of bridges that are connected to this float.
    pub bridges: usize,
    /// The number of nodes that are connected to this bridge.
    pub nodes: usize,
    /// The number of floats that are connected to this bridge.
    pub floats: usize,
    /// The number of peer connections to this float with an incomplete TLS handshake.
    pub pending_handshakes: usize,
}

/// A handle to a running firewall. It is cheap to clone.
#[derive(Clone)]
pub struct FirewallHandle {
    mode: FirewallMode,
    float: Option<Arc<Float>>,
    bridge: Option<Arc<Bridge>>,
    tunnel: Option<SocketAddr>,
}

impl Firewall {
    /// Loads the TLS keys of the firewall's internal links and, for a float, binds the port for
    /// bridges. Retries briefly if that port is in use.
    ///
    /// # Errors
    /// Returns an error if a link's keys cannot be loaded, or if a listening address cannot be
    /// resolved or bound.
    pub async fn prepare(
        configuration: &Configuration,
        context: FirewallContext,
    ) -> Result<Self, FirewallError> {
        let clock = context.clock.clone();
        let silenced = configuration.silenced_ips.clone();
        let audit = AuditLog::new(clock.clone(), context.audit_log, silenced, &context.metrics);
        let audit = Arc::new(audit);
        let certificate_clock: CertificateClock = Arc::new(move || UnixTime(clock.now_seconds()));
        let float = match &configuration.inbound {
            Some(inbound) => Some(Arc::new(Float {
                listen: socket_address(
                    "inboundConfig.listeningAddress",
                    &inbound.listening_address,
                )?,
                hub: Hub::new(Vec::new()),
                audit: audit.clone(),
                pending: Slots::new(inbound.max_pending_handshakes),
                connections: ConnectionLimiter::new(inbound.max_connections),
                handshake_timeout: configuration.handshake_timeout,
                lifetime: configuration.connection_ttl,
                health_check_phrase: configuration.health_check_phrase.clone(),
                listening: watch::Sender::default(),
            })),
            None => None,
        };
        let now = certificate_clock();
        let mut links = Vec::new();
        let mut load = |link: &'static str, files: &LinkFiles| {
            let opened = files
                .open(now)
                .map_err(|source| FirewallError::Keys { link, source: Box::new(source) })?;
            let party = opened.party.clone();
            links.push((link, opened));
            let expires = party.identity().path().expires_at();
            context.metrics.set_certificate_expiry(link, expires.0);
            Ok::<_, FirewallError>(party)
        };
        let endpoints =
            |addresses: &[HostAndPort], party: &TlsParty, expected: Option<&X500Name>| {
                let endpoint = |address: &HostAndPort| {
                    Endpoint::Tls(Arc::new(TlsEndpoint {
                        remote: Remote::Tcp(address.clone()),
                        party: party.clone(),
                        expected: expected.cloned(),
                        clock: certificate_clock.clone(),
                    }))
                };
                addresses.iter().map(endpoint).collect::<Vec<_>>()
            };
        let bridge = match &configuration.outbound {
            Some(outbound) => {
                let party = load("outboundConfig.artemisSSLConfiguration", &outbound.link)?;
                // A bridge that uses a copy of a node's TLS key connects only to that node.
                let own_name =
                    (!outbound.link.has_own_keys).then(|| party.identity().name().clone());
                let nodes = endpoints(&outbound.nodes, &party, own_name.as_ref());
                let discovery = match &outbound.broker {
                    Some(broker) => Some(Discovery {
                        connector: broker.load(certificate_clock.clone())?,
                        party,
                        own_name,
                        clock: certificate_clock.clone(),
                    }),
                    None => None,
                };
                let floats = match &configuration.bridge_inner {
                    Some(inner) => {
                        let party = load("bridgeInnerConfig.tunnelSSLConfiguration", &inner.link)?;
                        endpoints(&inner.float_addresses, &party, Some(&inner.expected_subject))
                    }
                    None => Vec::new(),
                };
                let bridge = Bridge::new(
                    outbound.proxy.clone(),
                    audit.clone(),
                    configuration.connection_ttl,
                    float.is_some(),
                );
                Some(BridgeLinks { bridge, nodes, floats, discovery })
            }
            None => None,
        };
        let bridge_acceptor = match &configuration.float_outer {
            Some(outer) => {
                const KEY: &str = "floatOuterConfig.floatAddress";
                let address_error = |source| address_error(KEY, &outer.float_address, source);
                let address = socket_address(KEY, &outer.float_address)?;
                let bind =
                    || async { Listener::bind_resolved("tunnel", address).map_err(address_error) };
                let listener = in_use::retry_bind(bind).await?;
                let link = load("floatOuterConfig.tunnelSSLConfiguration", &outer.link)?;
                let port = TlsListener {
                    listener,
                    config: link.server_config(certificate_clock.clone()),
                    pending: Slots::new(MAX_PENDING_BRIDGES),
                    handshake_timeout: configuration.handshake_timeout,
                };
                let expected = outer.expected_subject.clone();
                Some(BridgeAcceptor { port, expected })
            }
            None => None,
        };
        Ok(Self {
            mode: configuration.mode,
            entropy: context.entropy,
            reconnect_backoff: configuration.reconnect_backoff,
            statistics_interval: configuration.statistics_interval,
            audit,
            float,
            bridge,
            bridge_acceptor,
            links,
            metrics: context.metrics,
            clock: context.clock,
        })
    }

    /// Starts the firewall, spawning its tasks in `tasks`.
    pub fn start(self, tasks: &Tasks) -> FirewallHandle {
        for (name, link) in self.links {
            link.follow(name, self.metrics.clone(), self.clock.clone(), tasks);
        }
        let acceptor = self.bridge_acceptor;
        let handle = FirewallHandle {
            mode: self.mode,
            float: self.float.clone(),
            bridge: self.bridge.as_ref().map(|links| links.bridge.clone()),
            tunnel: acceptor.as_ref().map(|acceptor| acceptor.port.listener.address()),
        };
        if let Some(float) = &self.float {
            tasks.spawn_essential("float", float.clone().run(tasks.clone()));
            if let Some(acceptor) = acceptor {
                tasks.spawn_essential("bridges", acceptor.run(float.hub.clone(), tasks.clone()));
            }
        }
        let reconnector = Reconnector {
            entropy: self.entropy,
            backoff: self.reconnect_backoff,
            tasks: tasks.clone(),
        };
        if let Some(links) = self.bridge {
            for (index, endpoint) in links.nodes.into_iter().enumerate() {
                let name = format!("link to node {endpoint}");
                let link =
                    NodeLink { bridge: links.bridge.clone(), index, endpoint: endpoint.clone() };
                tasks.spawn_essential(name, reconnector.clone().run(endpoint, link));
            }
            if let Some(discovery) = links.discovery {
                let discovering = discovery.run(links.bridge.clone(), reconnector.clone());
                tasks.spawn_essential("discovery of nodes", discovering);
            }
            let local_hub = self.float.map(|float| float.hub.clone());
            let local_float = local_hub.map(|hub| in_process_endpoint(hub, tasks.clone()));
            for endpoint in links.floats.into_iter().chain(local_float) {
                let name = format!("link to float {endpoint}");
                let link = FloatLink { bridge: links.bridge.clone() };
                tasks.spawn_essential(name, reconnector.clone().run(endpoint, link));
            }
        }
        let shutdown = tasks.shutdown().clone();
        let audit = self.audit;
        let statistics_interval = self.statistics_interval;
        tasks.spawn("statistics", async move {
            while shutdown.run(sleep(statistics_interval)).await.is_some() {
                tracing::info!("peer connection statistics: {:?}", audit.statistics());
            }
        });
        handle
    }
}

impl FirewallHandle {
    /// Returns a snapshot of the firewall's state.
    pub fn status(&self) -> FirewallStatus {
        let float = self.float.as_ref();
        let bridge = self.bridge.as_ref();
        FirewallStatus {
            mode: self.mode,
            listening: float.and_then(|float| *float.listening.borrow()),
            bridges: float.map_or(0, |float| float.hub.count()),
            nodes: bridge.map_or(0, |bridge| bridge.nodes()),
            floats: bridge.map_or(0, |bridge| *bridge.floats.borrow()),
            pending_handshakes: float.map_or(0, |float| float.pending.count()),
        }
    }

    /// Returns the address on which a float listens for bridges, with the actual port if port 0 was
    /// configured.
    pub fn tunnel_address(&self) -> Option<SocketAddr> {
        self.tunnel
    }

    /// Reports whether the firewall can forward peer connections, for load balancers and
    /// monitoring.
    pub fn readiness(&self) -> ReadinessReport {
        let status = self.status();
        let (ready, text) = match status.mode {
            FirewallMode::FloatOuter if status.bridges == 0 => (false, "no bridge is connected"),
            FirewallMode::FloatOuter | FirewallMode::SenderReceiver
                if status.listening.is_none() =>
            {
                (false, "no node is connected")
            }
            FirewallMode::BridgeInner if status.nodes == 0 => (false, "no node is connected"),
            FirewallMode::BridgeInner if status.floats == 0 => (false, "no float is connected"),
            _ => (true, "active"),
        };
        ReadinessReport::new(ready, text)
            .with_detail("mode", status.mode.to_string())
            .with_detail("bridges", status.bridges)
            .with_detail("nodes", status.nodes)
            .with_detail("floats", status.floats)
    }
}

impl Discovery {
    /// Links the bridge to each instance that announces itself, until shutdown is requested.
    async fn run(self, bridge: Arc<Bridge>, reconnector: Reconnector) {
        let tasks = &reconnector.tasks;
        let broker = Broker::start(self.connector, reconnector.entropy.clone(), tasks);
        let mut index = 0;
        let link = |route: Arc<Route>| {
            index += 1;
            let endpoint = Endpoint::Tls(Arc::new(TlsEndpoint {
                remote: Remote::Broker(route.clone()),
                party: self.party.clone(),
                expected: self.own_name.clone(),
                clock: self.clock.clone(),
            }));
            let link = NodeLink { bridge: bridge.clone(), index, endpoint: endpoint.clone() };
            let linked = reconnector.clone().run(endpoint, link.clone());
            async move {
                tokio::select! {
                    () = linked => {}
                    () = route.expired() => tracing::info!(%route, "the route has expired"),
                }
                link.on_link_down();
            }
        };
        let discovering = broker.discover(self.own_name.clone(), link);
        tasks.shutdown().run(discovering).await;
    }
}

impl BridgeAcceptor {
    /// Accepts connections from bridges until shutdown is requested.
    async fn run(self, hub: Arc<Hub>, tasks: Tasks) {
        let Self { port, expected } = self;
        tracing::info!("listening for bridges on {}", port.listener.address());
        let shutdown = tasks.shutdown().clone();
        let serve = move |stream: ServerStream, path: CertificatePath, from: SocketAddr| async move {
            let name = path.name().clone();
            let from = from.to_string();
            if name != expected {
                tracing::warn!(
                    %from,
                    "rejected a bridge: its certificate subject is {name}, but {expected} was \
                     expected"
                );
            } else if hub.receive(stream, &name, &from, &shutdown).await.is_some() {
                tracing::warn!(
                    from,
                    "rejected a bridge's request that is valid only towards a node"
                );
            }
        };
        port.serve(tasks, serve).await;
    }
}

/// Creates an in-memory endpoint through which a bridge connects to a float in the same process.
fn in_process_endpoint(hub: Arc<Hub>, tasks: Tasks) -> Endpoint {
    let name: X500Name =
        "O=Bridge, L=Inside, C=US".parse().expect("the constant is a valid X.500 name");
    Endpoint::InProcess(Arc::new(move || {
        let (inner, outer) = duplex(IN_PROCESS_BUFFER_BYTES);
        let hub = hub.clone();
        let name = name.clone();
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("in-process tunnel", async move {
            hub.receive(Box::new(outer), &name, "this process", &shutdown).await;
        });
        Box::new(inner)
    }))
}

fn socket_address(key: &'static str, address: &HostAndPort) -> Result<SocketAddr, FirewallError> {
    (address.host.as_str(), address.port)
        .to_socket_addrs()
        .and_then(quorate_runtime::net::preferred)
        .map_err(|source| address_error(key, address, source))
}

fn address_error(key: &'static str, address: &HostAndPort, source: io::Error) -> FirewallError {
    FirewallError::Address { key, address: address.clone(), source }
}
