//! The record of each peer, through which its sending and receiving tasks signal each other and
//! report their status.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::lock;
use tokio::sync::{Notify, Semaphore, broadcast};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::status::{Change, Direction, Event, OutboundState, PeerStatus};
use crate::transport::HostAndPort;

/// Number of connection events that are buffered for a slow subscriber.
const EVENT_BUFFER: usize = 256;

/// Maximum number of one peer's open inbound links. Each of its instances has one, or two while it
/// replaces a connection.
const MAX_LINKS_PER_PEER: usize = 16;

/// The size in bytes of one peer's messages that may wait for other instances. One batch may exceed
/// it.
pub(crate) const MAX_FORWARDED_BYTES: usize = 4 * 1024 * 1024;

/// The peers that this node sends to or has received messages from. Their number grows with the
/// size of the network.
pub(crate) struct Peers {
    peers: Mutex<BTreeMap<X500Name, Arc<Peer>>>,
    events: broadcast::Sender<Event>,
}

impl Peers {
    pub(crate) fn new() -> Self {
        Self { peers: Mutex::default(), events: broadcast::Sender::new(EVENT_BUFFER) }
    }

    pub(crate) fn status(&self, name: &X500Name) -> Option<PeerStatus> {
        lock(&self.peers).get(name).map(|peer| peer.status())
    }

    pub(crate) fn statuses(&self) -> Vec<PeerStatus> {
        let peers = lock(&self.peers);
        peers.values().map(|peer| peer.status()).collect()
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Returns the record of a peer, creating it if necessary.
    pub(crate) fn get_or_insert(&self, name: &X500Name) -> Arc<Peer> {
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
            && peer.sender().is_none()
            && peer.state().addresses.is_empty();
        if unused {
            peers.remove(&peer.name);
        }
    }

    /// Returns the peers for which messages are queued but no connection is open.
    pub(crate) fn unreachable(&self) -> Vec<Arc<Peer>> {
        let peers = lock(&self.peers);
        let unreachable = peers.values().filter(|peer| peer.is_unreachable());
        unreachable.cloned().collect()
    }

    /// Logs a connection event and broadcasts it to any subscribers.
    pub(crate) fn publish(&self, peer: &X500Name, direction: Direction, change: Change) {
        let event = Event { peer: peer.clone(), direction, change };
        tracing::info!(peer = %event.peer, "{event}");
        let _ = self.events.send(event);
    }
}

/// The inbound and outbound state of one peer, and the signals for its tasks.
pub(crate) struct Peer {
    pub(crate) name: X500Name,
    /// Notified when the peer's queue has messages to send.
    pub(crate) wake: Notify,
    /// Notified when the peer's addresses change.
    pub(crate) addresses_changed: Notify,
    /// Notified when the peer connects to this node while this node cannot reach the peer. A stale
    /// notification from an earlier outage costs one extra connection attempt.
    pub(crate) reconnected: Notify,
    /// The group of the task that sends to the peer, while there is one.
    sender: Mutex<Option<Tasks>>,
    pub(crate) sent: AtomicU64,
    pub(crate) accepted: AtomicU64,
    pub(crate) received: AtomicU64,
    /// The number of upcoming messages from this peer to deliver one at a time, to identify the
    /// message that caused a batch to be rejected.
    pub(crate) unbatched_remaining: AtomicU64,
    state: Mutex<PeerState>,
    /// Held by the inbound link of this peer that is delivering a batch.
    pub(crate) delivery_lock: tokio::sync::Mutex<()>,
    /// What remains of [`MAX_FORWARDED_BYTES`].
    pub(crate) forwarding_budget: Arc<Semaphore>,
    /// The signals that close the peer's inbound links, oldest first.
    links: Mutex<VecDeque<Arc<CancellationToken>>>,
}

/// An inbound link's place among those of its peer. Dropping it frees the place.
pub(crate) struct LinkPermit<'a> {
    peer: &'a Peer,
    /// Cancelled when a newer link has taken the place.
    pub(crate) superseded: Arc<CancellationToken>,
}

impl Drop for LinkPermit<'_> {
    fn drop(&mut self) {
        lock(&self.peer.links).retain(|link| !Arc::ptr_eq(link, &self.superseded));
    }
}

/// The parts of a peer's status other than its counters.
#[derive(Debug, Default)]
pub(crate) struct PeerState {
    pub(crate) addresses: Vec<HostAndPort>,
    pub(crate) outbound: OutboundState,
    pub(crate) unsettled: usize,
    pub(crate) last_error: Option<String>,
    /// The time at which the task that sends to the peer was last notified that the peer had
    /// connected to this node.
    pub(crate) reconnected_at: Option<Instant>,
}

impl Peer {
    fn new(name: X500Name) -> Self {
        Self {
            name,
            wake: Notify::new(),
            addresses_changed: Notify::new(),
            reconnected: Notify::new(),
            sender: Mutex::default(),
            sent: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            received: AtomicU64::new(0),
            unbatched_remaining: AtomicU64::new(0),
            state: Mutex::default(),
            delivery_lock: tokio::sync::Mutex::default(),
            forwarding_budget: Arc::new(Semaphore::new(MAX_FORWARDED_BYTES)),
            links: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, PeerState> {
        lock(&self.state)
    }

    pub(crate) fn sender(&self) -> MutexGuard<'_, Option<Tasks>> {
        lock(&self.sender)
    }

    fn is_unreachable(&self) -> bool {
        matches!(self.state().outbound, OutboundState::Connecting(_) | OutboundState::Waiting)
    }

    /// Notifies the task that sends to the peer that the peer has connected to this node, at most
    /// once per `interval`. Without this limit, an unreachable peer that connects frequently would
    /// be dialled in a tight loop.
    pub(crate) fn on_inbound_connection(&self, interval: Duration) {
        let now = Instant::now();
        let mut state = self.state();
        let last = state.reconnected_at;
        if last.is_none_or(|last| now.duration_since(last) >= interval) {
            state.reconnected_at = Some(now);
            self.reconnected.notify_one();
        }
    }

    /// Registers a new inbound link from this peer. If it has too many, the oldest is closed, because
    /// that one most likely belongs to an instance that has failed.
    pub(crate) fn add_link(&self) -> LinkPermit<'_> {
        let superseded = Arc::new(CancellationToken::new());
        let mut links = lock(&self.links);
        links.push_back(superseded.clone());
        if links.len() > MAX_LINKS_PER_PEER
            && let Some(oldest) = links.pop_front()
        {
            oldest.cancel();
        }
        LinkPermit { peer: self, superseded }
    }

    fn status(&self) -> PeerStatus {
        let state = self.state();
        PeerStatus {
            peer: self.name.clone(),
            addresses: state.addresses.clone(),
            outbound: state.outbound.clone(),
            inbound_connected: !lock(&self.links).is_empty(),
            unsettled: state.unsettled,
            sent: self.sent.load(Ordering::Relaxed),
            accepted: self.accepted.load(Ordering::Relaxed),
            received: self.received.load(Ordering::Relaxed),
            last_error: state.last_error.clone(),
        }
    }
}
