//! The messaging service, which binds the port, owns the messaging tasks and provides handles to
//! them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{PublicKey, X500Name};
use quorate_runtime::listener::{Listener, Slots};
use quorate_runtime::tasks::StopReport;
use quorate_runtime::{Entropy, Tasks, simulation};
use tokio::sync::{Semaphore, broadcast};

use crate::context::Context;
use crate::inbound::{self, Port};
use crate::instances::{Instances, OtherInstance};
use crate::options::{MAX_ADDRESSES_PER_PEER, Options, OptionsError};
use crate::outbound::PeerSender;
use crate::peers::Peers;
use crate::query::{QueryClient, QueryHandler, QueryServer};
use crate::queues::{Inbound, OutboundQueue};
use crate::revocation::OpenConnections;
use crate::security::Security;
use crate::status::{Event, PeerStatus, Status};
use crate::streams::OwnedStreams;
use crate::transport::HostAndPort;
use crate::transport::limiter::ConnectionLimiter;
use crate::tunnel;

/// An error from setting up the messaging service.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// A messaging option is invalid.
    #[error(transparent)]
    Options(#[from] OptionsError),
    /// The listening address cannot be bound. The port may be in use or privileged, or the address
    /// may not belong to this host.
    #[error("cannot listen for peers on {address}; check whether another process uses the port")]
    Listen {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error from binding the address on which to listen for peers.
        #[source]
        source: std::io::Error,
    },
    /// The address in [`Options::forwarding`] cannot be bound.
    #[error(
        "cannot listen for this node's other instances on {address}; check \
         highAvailability.forwardingAddress, and whether another process uses the port"
    )]
    ListenForInstances {
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
}

/// A messaging service that has bound its port but is not running yet.
#[derive(Debug)]
pub struct Messaging {
    context: Arc<Context>,
    port: Port,
    forwarding: Option<(SocketAddr, Port)>,
    queries: Option<Arc<QueryServer>>,
}

/// Opens a port, and returns its actual address.
fn bind(endpoint: &'static str, address: SocketAddr) -> std::io::Result<(SocketAddr, Port)> {
    if let Some(system) = simulation::current() {
        return Ok((address, Port::Simulated(system.listen(address.port())?)));
    }
    let listener = Listener::bind_resolved(endpoint, address)?;
    Ok((listener.address(), Port::Tcp(listener)))
}

impl Messaging {
    /// Validates the options and binds the port. From then on, a load balancer's TCP probe
    /// succeeds, but no connection is served until [`Messaging::start`].
    ///
    /// # Errors
    /// Returns an error if an option is invalid or a port cannot be bound.
    pub fn bind(
        options: Options,
        security: Security,
        inbound: Arc<dyn Inbound>,
        queue: Arc<dyn OutboundQueue>,
        entropy: Entropy,
    ) -> Result<Self, BindError> {
        options.validate()?;
        let address = options.listen;
        let (address, port) = match security.broker.clone() {
            Some(broker) => (SocketAddr::new(address.ip(), 0), Port::Broker(broker)),
            None => bind("messaging port", address)
                .map_err(|source| BindError::Listen { address, source })?,
        };
        let forwarding = options.forwarding.as_ref().map(|forwarding| {
            let address = forwarding.listen;
            bind("forwarding port", address)
                .map_err(|source| BindError::ListenForInstances { address, source })
        });
        let forwarding = forwarding.transpose()?;
        let context = Context {
            address,
            dialing: Semaphore::new(options.max_dialing),
            pending: Slots::new(options.max_pending_handshakes),
            pending_forwarded: Slots::new(options.max_pending_handshakes),
            connections: ConnectionLimiter::new(options.max_connections),
            bridges: tunnel::node::hub(&security),
            peers: Peers::new(),
            instances: Instances::default(),
            streams: OwnedStreams::default(),
            open: OpenConnections::default(),
            options,
            security,
            inbound,
            queue,
            entropy,
        };
        Ok(Self { context: Arc::new(context), port, forwarding, queries: None })
    }

    /// Serves the queries of peers with `handler`. Without one, query connections are closed.
    #[must_use]
    pub fn with_queries(mut self, handler: Arc<dyn QueryHandler>) -> Self {
        let limit = self.context.options.max_response_bytes();
        self.queries = Some(Arc::new(QueryServer::new(handler, limit)));
        self
    }

    /// Returns the listening address, with the actual port if port 0 was configured. With an
    /// external broker, no port is open and the port number is 0.
    pub fn address(&self) -> SocketAddr {
        self.context.address
    }

    /// Starts accepting peers. All messaging tasks, including those of senders started later, run
    /// in a child group of `tasks` named `messaging`, which [`Handle::shutdown`] stops.
    pub fn start(self, tasks: &Tasks) -> Handle {
        let context = self.context;
        let tasks = tasks.child("messaging");
        let listening = inbound::listen(context.clone(), self.port, self.queries, tasks.clone());
        tasks.spawn_essential("listener", listening);
        let (forwarding_address, port) = self.forwarding.unzip();
        if let Some(port) = port {
            let listening = inbound::listen_for_instances(context.clone(), port, tasks.clone());
            tasks.spawn_essential("forwarding listener", listening);
        }
        let checked = context.clone();
        let shutdown = tasks.shutdown().clone();
        tasks.spawn_essential("CRL checks", async move {
            shutdown.run(checked.open.enforce(&checked.security)).await;
        });
        let queries = QueryClient::start(&context, &tasks);
        Handle { context, forwarding_address, queries, tasks }
    }
}

/// A handle to the running messaging service. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    context: Arc<Context>,
    forwarding_address: Option<SocketAddr>,
    queries: QueryClient,
    tasks: Tasks,
}

impl Handle {
    /// Signals that the outbound queue for `peer` has messages, and starts the peer's sending task
    /// if necessary. This never blocks, and redundant calls are harmless. Call it after each commit
    /// that queues a message, and once at startup for every peer whose queue is not empty.
    pub fn notify(&self, peer: &X500Name) {
        let peer = self.context.peers.get_or_insert(peer);
        peer.wake.notify_one();
        peer.sender().get_or_insert_with(|| {
            let tasks = self.tasks.child("sender");
            let shutdown = tasks.shutdown().clone();
            let sender = PeerSender::new(self.context.clone(), peer.clone(), shutdown);
            // A sender that has panicked would block the peer's queue, unnoticed by health checks.
            tasks.spawn_essential(format!("to {}", peer.name), sender.run());
            tasks
        });
    }

    /// Takes `streams` over from another instance. `streams` has one bit for each
    /// [`StreamNumber`](crate::StreamNumber). Call this before the queue returns their messages.
    ///
    /// The next [`Handle::notify`] for a peer opens a new connection, and the adopted streams wait
    /// for it. The other streams use the old connection meanwhile.
    pub fn adopt_streams(&self, streams: u64) {
        self.context.streams.adopt(streams);
    }

    /// Stops sending `streams`, so that another instance can take them over. Waits up to 100 ms until
    /// their sent messages are settled. The connections stay open for the other streams.
    pub async fn release_streams(&self, streams: u64) {
        self.context.streams.release(streams).await;
    }

    /// Replaces the addresses of `peer`, which are tried round-robin in the given order. A sender
    /// that is waiting to reconnect tries changed addresses immediately. Only the first
    /// [`MAX_ADDRESSES_PER_PEER`] addresses are kept.
    pub fn set_addresses(&self, peer: &X500Name, mut addresses: Vec<HostAndPort>) {
        addresses.truncate(MAX_ADDRESSES_PER_PEER);
        let peer = self.context.peers.get_or_insert(peer);
        let previous = std::mem::replace(&mut peer.state().addresses, addresses.clone());
        if previous != addresses {
            peer.addresses_changed.notify_one();
        }
    }

    /// Returns the address of the forwarding port and this instance's public key, which the other
    /// instances need. `None` unless [`Options::forwarding`] is set.
    pub fn forwarding_endpoint(&self) -> Option<(SocketAddr, PublicKey)> {
        let options = self.context.options.forwarding.as_ref()?;
        Some((self.forwarding_address?, options.key.public().clone()))
    }

    /// Replaces the node's other active instances. Only they may forward messages to this one, and
    /// the messages of their streams are forwarded to them. An outdated list only adds latency.
    pub fn set_instances(&self, instances: Vec<OtherInstance>) {
        self.context.instances.replace(instances);
    }

    /// Returns the client that sends queries to peers.
    pub fn queries(&self) -> QueryClient {
        self.queries.clone()
    }

    /// Returns the address on which the P2P messaging service listens.
    pub fn address(&self) -> SocketAddr {
        self.context.address
    }

    /// Returns the number of connected firewall bridges, or `None` if the node is not behind a
    /// firewall.
    pub fn bridges(&self) -> Option<usize> {
        self.context.bridges.as_ref().map(|bridges| bridges.count())
    }

    /// Returns a snapshot of the state of the P2P messaging service and all its peers.
    pub fn status(&self) -> Status {
        Status {
            listening: self.context.address,
            pending_handshakes: self.context.pending.count()
                + self.context.pending_forwarded.count(),
            inbound_connections: self.context.connections.count(),
            bridges: self.context.bridges.as_ref().map(|hub| hub.count()),
            peers: self.context.peers.statuses(),
        }
    }

    /// Returns one peer's entry from [`Handle::status`], or `None` if the service has no record of
    /// the peer.
    pub fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        self.context.peers.status(peer)
    }

    /// Subscribes to future connect and disconnect events. A subscriber that lags behind receives
    /// the number of events that it missed.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.context.peers.subscribe()
    }

    /// Stops the P2P messaging service gracefully. No new connections or messages are accepted or
    /// sent. Messages in flight are completed: sent messages are awaited and reported as settled,
    /// and received messages are stored and acknowledged.
    ///
    /// Tasks that do not finish within `timeout` are cancelled and listed in the report. This loses
    /// no messages, because unacknowledged messages are sent again.
    pub async fn shutdown(&self, timeout: Duration) -> StopReport {
        self.tasks.stop(timeout).await
    }
}
