//! Feeds the outbound queues of this instance's partitions to their senders.
//!
//! Any instance may queue a message, but only the owner of the recipient's partition sends it.
//! Messages that this instance has queued are cached, so that a healthy connection of a single
//! instance never reads the database. All others are read from the database.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::join_all;
use quorate_flow::{Partition, PartitionSet};
use quorate_identity::X500Name;
use quorate_messaging::{Epoch, Handle, OutboundState, Outgoing, PeerStatus};
use quorate_runtime::tasks::lock;
use quorate_storage::{Error, Queued, Store};
use tokio::sync::Notify;

use super::cache::TailCache;
use crate::metrics::RouterMetrics;

/// The poll interval while waiting for a peer to acknowledge the messages that were queued before
/// the database was restored from a backup.
const OLD_EPOCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The outbound queues from which this instance sends.
pub(super) struct Outboxes {
    store: Store,
    own_names: BTreeSet<X500Name>,
    /// Senders are woken under this lock, so that none starts after its partition's release.
    state: Mutex<State>,
    loopback: Notify,
}

#[derive(Default)]
struct State {
    owned: PartitionSet,
    /// Holds only peers in the owned partitions.
    tails: TailCache,
    /// The handle of the P2P messaging service, present while the router is sending. That service
    /// also references the router, so this must be cleared to break the reference cycle.
    messaging: Option<Handle>,
}

impl State {
    fn owns(&self, peer: &X500Name) -> bool {
        self.owned == PartitionSet::ALL || self.owned.contains(Partition::of_peer(peer))
    }
}

impl Outboxes {
    /// Creates the outboxes of no partitions. Messages to `own_names` need no connection.
    pub(super) fn new(store: Store, own_names: BTreeSet<X500Name>) -> Self {
        Self { store, own_names, state: Mutex::default(), loopback: Notify::new() }
    }

    /// Starts sending through `messaging`.
    pub(super) fn open(&self, messaging: Handle) {
        let mut state = lock(&self.state);
        state.messaging = Some(messaging);
        for (peer, ..) in state.tails.depths().filter(|(_, length, _)| *length > 0) {
            self.wake(&state, peer);
        }
    }

    /// Drops the handle of the messaging service.
    pub(super) fn close(&self) {
        lock(&self.state).messaging = None;
    }

    /// Starts sending to the peers in `partitions`. After an error, they must be released.
    pub(super) async fn adopt(&self, partitions: PartitionSet) -> Result<(), Error> {
        // Take ownership first, so that every message is either found by the query below or wakes
        // its sender.
        {
            let mut state = lock(&self.state);
            state.owned = state.owned.union(partitions);
        }
        let queues = self.store.outbox_peers().await?;
        let mut state = lock(&self.state);
        for queue in queues {
            if partitions.contains(Partition::of_peer(&queue.peer)) && state.owns(&queue.peer) {
                state.tails.count_stored(&queue);
                if queue.waiting > 0 {
                    self.wake(&state, &queue.peer);
                }
            }
        }
        Ok(())
    }

    /// Closes the connections to the peers in `partitions`, and returns those peers.
    pub(super) async fn release(&self, partitions: PartitionSet) -> Vec<X500Name> {
        let (peers, messaging) = {
            let mut state = lock(&self.state);
            state.owned = state.owned.difference(partitions);
            let is_released = |peer: &X500Name| partitions.contains(Partition::of_peer(peer));
            (state.tails.remove(is_released), state.messaging.clone())
        };
        if let Some(messaging) = messaging {
            join_all(peers.iter().map(|peer| messaging.stop_sending(peer))).await;
        }
        peers
    }

    /// Returns whether this instance is responsible for the messages to `peer`.
    pub(super) fn owns(&self, peer: &X500Name) -> bool {
        lock(&self.state).owns(peer)
    }

    /// Caches messages that this instance has just committed, and wakes their senders. The owners
    /// of other partitions find their messages through [`Outboxes::catch_up`].
    pub(super) fn push(&self, queued: Vec<Queued>) {
        let mut peers = BTreeSet::new();
        let mut state = lock(&self.state);
        for message in queued {
            if state.owns(&message.peer) {
                peers.insert(message.peer.clone());
                state.tails.push(message);
            }
        }
        for peer in peers {
            self.wake(&state, &peer);
        }
    }

    /// Wakes the senders of the messages that were queued in write turn `from_turn` or later.
    /// Returns the turn at which the next call continues.
    pub(super) async fn catch_up(&self, from_turn: u64) -> Result<u64, Error> {
        let heads = self.store.outbox_heads(from_turn).await?;
        let mut state = lock(&self.state);
        let mut next_turn = from_turn;
        for head in heads {
            next_turn = next_turn.max(head.turn + 1);
            if state.owns(&head.peer) && state.tails.extend_to(&head) {
                self.wake(&state, &head.peer);
            }
        }
        Ok(next_turn)
    }

    fn wake(&self, state: &State, peer: &X500Name) {
        // Without a handle, the message stays in the database until the router is opened.
        let Some(messaging) = state.messaging.as_ref().filter(|_| state.owns(peer)) else {
            return;
        };
        if self.own_names.contains(peer) {
            self.loopback.notify_one();
        } else {
            messaging.notify(peer);
        }
    }

    /// Waits until there may be messages from the node to itself. It supports one caller, and is
    /// cancellation-safe.
    pub(super) async fn wait_for_loopback(&self) {
        self.loopback.notified().await;
    }

    /// Returns up to `limit` messages for `peer` after sequence number `after`.
    pub(super) async fn next_messages(
        &self,
        peer: &X500Name,
        after: u64,
        limit: usize,
    ) -> Result<(Epoch, Vec<Outgoing>), Error> {
        if let Some(found) = lock(&self.state).tails.after(peer, after, limit) {
            return Ok(found);
        }
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let stored = loop {
            let stored = self.store.outbox(peer, after, limit).await?;
            if !(stored.truncated && stored.messages.is_empty()) {
                break stored;
            }
            tokio::time::sleep(OLD_EPOCH_POLL_INTERVAL).await;
        };
        if stored.truncated {
            // The sender takes a short batch to mean that the queue is empty, so wake it again.
            self.wake(&lock(&self.state), peer);
        }
        let messages = stored.messages.into_iter();
        let messages = messages.map(|(sequence, body)| Outgoing { sequence, body });
        Ok((stored.epoch.unwrap_or_default(), messages.collect()))
    }

    /// Drops the cached messages for `peer`, because one is about to be replaced.
    pub(super) fn invalidate(&self, peer: &X500Name) {
        lock(&self.state).tails.clear(peer);
    }

    /// Records that `peer` has accepted the messages up to sequence number `up_to`.
    pub(super) fn acknowledge(&self, peer: &X500Name, up_to: u64, metrics: &RouterMetrics) {
        let accepted = lock(&self.state).tails.acknowledge(peer, up_to);
        for message in accepted.values() {
            let waited = message.queued_at.elapsed();
            metrics.send.observe(waited.as_secs_f64());
        }
    }

    /// Returns the status of the connection to `peer`.
    pub(super) fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        lock(&self.state).messaging.as_ref()?.peer_status(peer)
    }

    /// Updates the metrics of the owned queues and of the firewall bridges.
    pub(super) fn report(&self, metrics: &RouterMetrics) {
        let state = lock(&self.state);
        let messaging = state.messaging.as_ref();
        metrics.bridges(messaging.and_then(Handle::bridges).unwrap_or_default());
        let mut waiting = 0;
        for (peer, length, age) in state.tails.depths() {
            waiting += length;
            let status = messaging.and_then(|messaging| messaging.peer_status(peer));
            let connected =
                status.is_some_and(|status| matches!(status.outbound, OutboundState::Connected(_)));
            metrics.set_peer_queue(peer.as_str(), length, age, connected);
        }
        metrics.outbound_total(waiting);
    }
}
