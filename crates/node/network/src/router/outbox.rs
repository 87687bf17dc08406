//! Feeds the outbound streams of this instance's partitions to their senders.
//!
//! Any instance may queue a message, but only the owner of its partition sends it. That is usually
//! the same instance. It caches those messages, so that a healthy connection never reads the database.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Mutex;

use quorate_flow::{Partition, PartitionSet, StreamId};
use quorate_identity::X500Name;
use quorate_messaging::{Handle, OutboundState, PeerStatus};
use quorate_runtime::tasks::lock;
use quorate_storage::{Error, Queued, Store, StoredBy};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::cache::TailCache;
use crate::metrics::RouterMetrics;

/// Maximum number of streams that one fetch reads from the database.
const MAX_READS_PER_FETCH: usize = 8;

/// The size in bytes at which a fetch stops reading further streams.
const MAX_FETCH_BYTES: usize = 8 * 1024 * 1024;

/// The outbound streams from which this instance sends.
pub(super) struct Outboxes {
    store: Store,
    own_names: BTreeSet<X500Name>,
    state: Mutex<State>,
    loopback: Notify,
}

#[derive(Default)]
struct State {
    owned: PartitionSet,
    /// Holds only streams of the owned partitions.
    tails: TailCache,
    /// The peers for which there are metrics.
    reported: BTreeSet<X500Name>,
    /// The handle of the P2P messaging service, present while the router is sending. That service
    /// also references the router, so this must be cleared to break the reference cycle.
    messaging: Option<Handle>,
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
        self.wake_all(&state);
    }

    /// Drops the handle of the messaging service.
    pub(super) fn close(&self) {
        lock(&self.state).messaging = None;
    }

    /// Starts sending the messages of `partitions`. After an error, they must be released.
    pub(super) async fn adopt(&self, partitions: PartitionSet) -> Result<(), Error> {
        // Take ownership first, so that every message is either found by the query below or wakes
        // its sender.
        {
            let mut state = lock(&self.state);
            if let Some(messaging) = &state.messaging {
                messaging.adopt_streams(partitions.bits());
            }
            state.owned = state.owned.union(partitions);
        }
        let heads = self.store.outbox_heads(partitions, StoredBy::Anyone).await?;
        let mut state = lock(&self.state);
        for head in heads {
            state.tails.extend_to(&head);
        }
        self.wake_all(&state);
        Ok(())
    }

    /// Stops sending the messages of `partitions`.
    pub(super) async fn release(&self, partitions: PartitionSet) {
        let messaging = {
            let mut state = lock(&self.state);
            state.owned = state.owned.difference(partitions);
            state.tails.remove(partitions);
            state.messaging.clone()
        };
        if let Some(messaging) = messaging {
            messaging.release_streams(partitions.bits()).await;
        }
    }

    /// Returns whether this instance is responsible for the messages of `stream`.
    pub(super) fn owns(&self, stream: &StreamId) -> bool {
        lock(&self.state).owned.contains(stream.partition)
    }

    /// Caches messages that this instance has just committed, and wakes their senders. The owners
    /// of other partitions find their messages through [`Outboxes::catch_up`].
    pub(super) fn push(&self, queued: Vec<Queued>) {
        let mut peers = BTreeSet::new();
        let mut state = lock(&self.state);
        for message in queued {
            if state.owned.contains(message.stream.partition) {
                peers.insert(message.stream.peer.clone());
                state.tails.push(message);
            }
        }
        for peer in peers {
            self.wake(&state, &peer);
        }
    }

    /// Wakes the senders of the messages that other instances have queued.
    pub(super) async fn catch_up(&self) -> Result<(), Error> {
        let owned = lock(&self.state).owned;
        let heads = self.store.outbox_heads(owned, StoredBy::NonOwner).await?;
        let mut state = lock(&self.state);
        for head in heads {
            if state.owned.contains(head.stream.partition) && state.tails.extend_to(&head) {
                self.wake(&state, &head.stream.peer);
            }
        }
        Ok(())
    }

    fn wake_all(&self, state: &State) {
        for (peer, ..) in state.tails.depths().filter(|(_, length, _)| *length > 0) {
            self.wake(state, peer);
        }
    }

    fn wake(&self, state: &State, peer: &X500Name) {
        // Without a handle, the message stays in the database until the router is opened.
        let Some(messaging) = &state.messaging else { return };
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

    /// Returns up to `limit` waiting messages for `peer` that exceed their stream's number in `after`.
    /// The result is empty only if there are none.
    pub(super) async fn next_messages(
        &self,
        peer: &X500Name,
        after: impl Fn(Partition) -> u64,
        limit: usize,
    ) -> Result<Vec<Queued>, Error> {
        let mut batch = Vec::new();
        loop {
            let waiting = lock(&self.state).tails.waiting(peer, &after);
            if waiting.is_empty() {
                return Ok(batch);
            }
            let share = limit.div_ceil(waiting.len().min(MAX_READS_PER_FETCH));
            let mut reads = 0;
            let mut bytes = 0;
            for (partition, range) in waiting {
                let stream = StreamId { peer: peer.clone(), partition };
                let count = share.min(limit - batch.len()).max(1);
                let mut messages = lock(&self.state).tails.read(&stream, *range.start(), count);
                if messages.is_empty() {
                    messages = self.read_stored(&stream, range, count).await?;
                    reads += 1;
                }
                bytes += messages.iter().map(|message| message.envelope.len()).sum::<usize>();
                batch.extend(messages);
                if batch.len() >= limit || reads == MAX_READS_PER_FETCH || bytes >= MAX_FETCH_BYTES
                {
                    break;
                }
            }
            if !batch.is_empty() {
                return Ok(batch);
            }
        }
    }

    /// Reads up to `count` messages from the start of `range`, all of which have been queued.
    pub(super) async fn read_stored(
        &self,
        stream: &StreamId,
        range: RangeInclusive<u64>,
        count: usize,
    ) -> Result<Vec<Queued>, Error> {
        let after = range.start().saturating_sub(1);
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        let messages = self.store.outbox(stream, after, count).await?;
        // Only accepted messages are deleted, so the previous owner has sent the missing ones.
        let deleted = messages.first().map_or(*range.end(), |first| first.sequence - 1);
        if deleted > after {
            self.settle(stream, deleted);
        }
        Ok(messages)
    }

    /// Records that the peer has accepted the messages of `stream` up to `up_to`. Returns when the
    /// cached ones among them were queued.
    pub(super) fn settle(&self, stream: &StreamId, up_to: u64) -> Vec<Instant> {
        let mut state = lock(&self.state);
        match state.owned.contains(stream.partition) {
            true => state.tails.settle(stream, up_to),
            false => Vec::new(),
        }
    }

    /// Drops the cached messages for `peer`, because one is about to be replaced.
    pub(super) fn invalidate(&self, peer: &X500Name) {
        lock(&self.state).tails.clear(peer);
    }

    /// Returns the status of the connection to `peer`.
    pub(super) fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        lock(&self.state).messaging.as_ref()?.peer_status(peer)
    }

    /// Updates the metrics of the owned queues and of the firewall bridges.
    pub(super) fn report(&self, metrics: &RouterMetrics) {
        let state = &mut *lock(&self.state);
        let mut released = std::mem::take(&mut state.reported);
        let messaging = state.messaging.as_ref();
        metrics.bridges(messaging.and_then(Handle::bridges).unwrap_or_default());
        let mut waiting = 0;
        for (peer, length, age) in state.tails.depths() {
            waiting += length;
            let status = messaging.and_then(|messaging| messaging.peer_status(peer));
            let connected =
                status.is_some_and(|status| matches!(status.outbound, OutboundState::Connected(_)));
            metrics.set_peer_queue(peer.as_str(), length, age, connected);
            released.remove(peer);
            state.reported.insert(peer.clone());
        }
        for peer in released {
            metrics.remove_peer_queue(peer.as_str());
        }
        metrics.outbound_total(waiting);
    }
}
