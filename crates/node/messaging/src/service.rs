//! The messaging service, which binds the port, owns the messaging tasks and provides handles to
//! them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_runtime::tasks::StopReport;
use quorate_runtime::{Entropy, Tasks};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::accept::{self, ConnectionLimiter, PendingHandshakes};
use crate::bridge::Bridge;
use crate::bridged;
use crate::exchange::{Inbound, OutboundQueue};
use crate::options::{HostAndPort, MAX_ADDRESSES_PER_PEER, Options, OptionsError};
use crate::security::Security;
use crate::status::{BridgeState, Change, Direction, EVENT_BUFFER, Event, PeerStatus, Status};

/// The TCP listen backlog: the number of connections that the kernel queues until they are
/// accepted.
const LISTEN_BACKLOG: u32 = 1024;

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
        /// The operating system's error.
        #[source]
        source: std::io::Error,
    },
}

/// A messaging service that has bound its port but is not running yet.
#[derive(Debug)]
pub struct Messaging {
    shared: Arc<Shared>,
    listener: TcpListener,
}

impl Messaging {
    /// Validates the options and binds the port. From then on, a load balancer's TCP probe
    /// succeeds, but no connection is served until [`Messaging::start`].
    ///
    /// # Errors
    /// Returns an error if an option is invalid or the port cannot be bound.
    pub fn bind(
        options: Options,
        security: Security,
        inbound: Arc<dyn Inbound>,
        queue: Arc<dyn OutboundQueue>,
        entropy: Entropy,
    ) -> Result<Self, BindError> {
        options.validate()?;
        let listener = listen(options.listen).map_err(|source| BindError::Listen {
            address: options.listen,
            source,
        })?;
        let address = listener.local_addr().map_err(|source| BindError::Listen {
            address: options.listen,
            source,
        })?;
        let dialing = Semaphore::new(options.max_dialing);
        let pending = PendingHandshakes::new(options.max_pending_handshakes);
        let connections = ConnectionLimiter::new(options.max_connections);
        let bridges = bridged::hub(&options, &security);
        let shared = Shared {
            options,
            security,
            inbound,
            queue,
            entropy,
            address,
            dialing,
            peers: Mutex::default(),
            events: broadcast::Sender::new(EVENT_BUFFER),
            pending,
            bridges,
            connections,
        };
        Ok(Self {
            shared: Arc::new(shared),
            listener,
        })
    }

    /// Returns the listening address, with the actual port if port 0 was configured.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Starts accepting peers. All messaging tasks, including those of bridges started later, run
    /// in a child group of `tasks` named `messaging`, which [`Handle::shutdown`] stops.
    pub fn start(self, tasks: &Tasks) -> Handle {
        let handle = Handle {
            shared: self.shared.clone(),
            tasks: tasks.child("messaging"),
        };
        let (shared, tasks) = (self.shared, handle.tasks.clone());
        match shared.bridges.clone() {
            None => tasks.spawn_essential(
                "listener",
                accept::run(shared, self.listener, tasks.clone()),
            ),
            Some(bridges) => tasks.spawn_essential(
                "listener",
                bridged::run(shared, bridges, self.listener, tasks.clone()),
            ),
        }
        handle
    }
}

pub(crate) fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    // A restarted node must be able to bind its port immediately, while connections of the previous
    // process are still in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// A handle to the running messaging service. It is cheap to clone.
#[derive(Debug, Clone)]
pub struct Handle {
    shared: Arc<Shared>,
    tasks: Tasks,
}

impl Handle {
    /// Signals that the queue for `peer` has messages, and starts the peer's bridge if necessary.
    /// This never blocks, and redundant calls are harmless. Call it after each commit that queues a
    /// message, and once at startup for every peer whose queue is not empty.
    pub fn notify(&self, peer: &X500Name) {
        let peer = self.shared.peer(peer);
        peer.wake.notify_one();
        if !peer.bridge_started.swap(true, Ordering::AcqRel) {
            let bridge = Bridge::new(
                self.shared.clone(),
                peer.clone(),
                self.tasks.shutdown().clone(),
            );
            self.tasks
                .spawn(format!("bridge to {}", peer.name), bridge.run());
        }
    }

    /// Replaces the addresses of `peer`, which are tried round-robin in the given order. A bridge
    /// that is waiting to reconnect tries changed addresses immediately. Only the first
    /// [`MAX_ADDRESSES_PER_PEER`] addresses are kept.
    pub fn set_addresses(&self, peer: &X500Name, mut addresses: Vec<HostAndPort>) {
        addresses.truncate(MAX_ADDRESSES_PER_PEER);
        let peer = self.shared.peer(peer);
        let changed = {
            let mut state = peer.state();
            let changed = state.addresses != addresses;
            state.addresses = addresses;
            changed
        };
        if changed {
            peer.addresses_changed.notify_one();
        }
    }

    /// Returns the address on which the service listens.
    pub fn address(&self) -> SocketAddr {
        self.shared.address
    }

    /// Returns the number of connected firewall bridges, or `None` if the node is not behind a
    /// firewall.
    pub fn bridges(&self) -> Option<usize> {
        self.shared.bridges.as_ref().map(|bridges| bridges.count())
    }

    /// Returns a snapshot of the state of the service and all its peers.
    pub fn status(&self) -> Status {
        let peers = lock(&self.shared.peers);
        Status {
            listening: self.shared.address,
            pending_handshakes: self.shared.pending.count(),
            inbound_connections: self.shared.connections.count(),
            peers: peers.values().map(|peer| peer.status()).collect(),
        }
    }

    /// Returns one peer's entry from [`Handle::status`], or `None` if the service has no record of
    /// the peer.
    pub fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        let peers = lock(&self.shared.peers);
        peers.get(peer).map(|peer| peer.status())
    }

    /// Subscribes to future connect and disconnect events. A subscriber that lags behind receives
    /// the number of events that it missed.
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.shared.events.subscribe()
    }

    /// Stops the service gracefully. No new connections or messages are accepted or sent. Messages
    /// in flight are completed: sent messages are awaited and reported as settled, and received
    /// messages are stored and acknowledged.
    ///
    /// Tasks that do not finish within `timeout` are cancelled and listed in the report. This loses
    /// no messages, because unacknowledged messages are sent again.
    pub async fn shutdown(&self, timeout: Duration) -> StopReport {
        self.tasks.stop(timeout).await
    }
}

/// The state shared by all tasks of the messaging service.
pub(crate) struct Shared {
    pub(crate) options: Options,
    pub(crate) security: Security,
    pub(crate) inbound: Arc<dyn Inbound>,
    pub(crate) queue: Arc<dyn OutboundQueue>,
    pub(crate) entropy: Entropy,
    pub(crate) address: SocketAddr,
    pub(crate) dialing: Semaphore,
    /// The peers that this node sends to or has received messages from. The map grows with the size
    /// of the network.
    peers: Mutex<BTreeMap<X500Name, Arc<Peer>>>,
    events: broadcast::Sender<Event>,
    pub(crate) pending: Arc<PendingHandshakes>,
    /// The hub of connected firewall bridges, if the node is behind a firewall.
    pub(crate) bridges: Option<Arc<bridged::BridgeHub>>,
    /// The limiter for authenticated inbound connections.
    pub(crate) connections: ConnectionLimiter,
}

impl Shared {
    /// Returns the record of a peer, creating it if necessary.
    pub(crate) fn peer(&self, name: &X500Name) -> Arc<Peer> {
        lock(&self.peers)
            .entry(name.clone())
            .or_insert_with(|| Arc::new(Peer::new(name.clone())))
            .clone()
    }

    /// Removes a peer's record if it holds no state. This keeps the map from growing without limit,
    /// because a network member can issue certificates for any number of names under its own.
    pub(crate) fn remove_if_unused(&self, peer: &Arc<Peer>) {
        let mut peers = lock(&self.peers);
        // With only the map's and the caller's references left, and the map locked, no other task
        // can obtain the record.
        let unused = Arc::strong_count(peer) == 2
            && peer.received.load(Ordering::Relaxed) == 0
            && peer.unbatched_remaining.load(Ordering::Relaxed) == 0
            && peer.state().addresses.is_empty();
        if unused {
            peers.remove(&peer.name);
        }
    }

    /// Handles an inbound connection from `name`, which shows that the peer or its standby is
    /// running. Bridges that cannot reach that peer, or a service that it hosts, skip their backoff
    /// and retry immediately.
    pub(crate) fn on_inbound_connection(&self, name: &X500Name) {
        let unreachable_peers: Vec<_> = lock(&self.peers)
            .values()
            .filter(|peer| peer.is_unreachable())
            .cloned()
            .collect();
        for peer in unreachable_peers {
            if self.security.serving_names(&peer.name).contains(name) {
                peer.on_inbound_connection(self.options.retry_min);
            }
        }
    }

    /// Logs a connection event and broadcasts it to any subscribers.
    pub(crate) fn publish(&self, peer: &X500Name, direction: Direction, change: Change) {
        let event = Event {
            peer: peer.clone(),
            direction,
            change,
        };
        tracing::info!(peer = %event.peer, "{event}");
        let _ = self.events.send(event);
    }
}

impl std::fmt::Debug for Shared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Shared")
            .field("own_name", &self.options.own_name)
            .field("address", &self.address)
            .finish()
    }
}

/// The inbound and outbound state of one peer, and the signals for its tasks.
pub(crate) struct Peer {
    pub(crate) name: X500Name,
    /// Notified when the peer's queue has messages to send.
    pub(crate) wake: Notify,
    /// Notified when the peer's addresses change.
    pub(crate) addresses_changed: Notify,
    /// Notified when the peer connects to this node while it is unreachable. A stale notification
    /// from an earlier outage costs one extra connection attempt.
    pub(crate) reconnected: Notify,
    bridge_started: AtomicBool,
    pub(crate) sent: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) received: AtomicU64,
    /// The number of upcoming messages from this peer to deliver one at a time, to identify the
    /// message that caused a batch to be rejected.
    pub(crate) unbatched_remaining: AtomicU64,
    state: Mutex<PeerState>,
    /// Held by the one inbound connection of this peer that may deliver messages.
    pub(crate) delivery_lock: Arc<tokio::sync::Mutex<()>>,
    /// Cancels the peer's newest inbound connection, which holds the delivery lock or is waiting
    /// for it.
    newest_connection: Mutex<CancellationToken>,
}

/// The parts of a peer's status other than its counters.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    pub(crate) addresses: Vec<HostAndPort>,
    pub(crate) bridge: BridgeState,
    pub(crate) inbound_connected: bool,
    pub(crate) unsettled: usize,
    pub(crate) accepted_up_to: u64,
    pub(crate) last_error: Option<String>,
    /// The time at which the bridge was last notified that the peer had connected to this node.
    pub(crate) reconnected_at: Option<Instant>,
}

impl Peer {
    fn new(name: X500Name) -> Self {
        Self {
            name,
            wake: Notify::new(),
            addresses_changed: Notify::new(),
            reconnected: Notify::new(),
            bridge_started: AtomicBool::new(false),
            sent: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            received: AtomicU64::new(0),
            unbatched_remaining: AtomicU64::new(0),
            state: Mutex::default(),
            delivery_lock: Arc::default(),
            newest_connection: Mutex::new(CancellationToken::new()),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        lock(&self.state)
    }

    /// Returns whether the peer's bridge has messages to send but no connection.
    fn is_unreachable(&self) -> bool {
        matches!(
            self.state().bridge,
            BridgeState::Connecting(_) | BridgeState::Waiting
        )
    }

    /// Notifies the bridge that the peer has connected to this node, at most once per `interval`.
    /// Without this limit, an unreachable peer that connects frequently would be dialled in a tight
    /// loop.
    fn on_inbound_connection(&self, interval: Duration) {
        let now = Instant::now();
        let mut state = self.state();
        let last = state.reconnected_at;
        if last.is_none_or(|last| now.duration_since(last) >= interval) {
            state.reconnected_at = Some(now);
            self.reconnected.notify_one();
        }
    }

    /// Registers a new inbound connection from this peer and cancels the previous one. The returned
    /// token is cancelled when the new connection is superseded in turn.
    pub(crate) fn supersede(&self) -> CancellationToken {
        let token = CancellationToken::new();
        std::mem::replace(&mut *lock(&self.newest_connection), token.clone()).cancel();
        token
    }

    fn status(&self) -> PeerStatus {
        let state = self.state();
        PeerStatus {
            peer: self.name.clone(),
            addresses: state.addresses.clone(),
            bridge: state.bridge.clone(),
            inbound_connected: state.inbound_connected,
            unsettled: state.unsettled,
            sent: self.sent.load(Ordering::Relaxed),
            accepted: self.accepted.load(Ordering::Relaxed),
            accepted_up_to: state.accepted_up_to,
            received: self.received.load(Ordering::Relaxed),
            last_error: state.last_error.clone(),
        }
    }
}

/// Locks a mutex and ignores poisoning. No code panics while holding these locks, so the data is
/// always consistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
