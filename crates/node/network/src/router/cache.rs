//! Caches the newest messages of each outbound queue, and tracks the queue's length and age.
//!
//! The database holds every message, so the cache may drop any of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_messaging::{Epoch, Outgoing};
use quorate_storage::{OutboxHead, OutboxPeer, Queued};
use tokio::time::Instant;

/// The maximum number of outgoing messages cached per peer. Older ones are read from the database.
const MAX_TAIL_MESSAGES: usize = 2_048;

/// The maximum size, in bytes, of the outgoing messages cached per peer.
const MAX_TAIL_BYTES: usize = 16 * 1024 * 1024;

/// The maximum size, in bytes, of the outgoing messages cached for all peers together.
const MAX_TOTAL_TAIL_BYTES: usize = 4 * MAX_TAIL_BYTES;

/// The cached newest messages of every peer's outbound queue.
#[derive(Default)]
pub(super) struct TailCache {
    by_peer: BTreeMap<X500Name, QueueTail>,
    bytes: usize,
}

/// An in-memory cache of the newest messages in one peer's outbound queue.
#[derive(Default)]
struct QueueTail {
    epoch: Epoch,
    messages: BTreeMap<u64, CachedMessage>,
    bytes: usize,
    /// The sequence number of the newest queued message, even if it is no longer cached. A reader
    /// that has reached it has read the whole queue. `None` if the database may hold newer messages
    /// that this cache has not seen. The messages of other instances raise it a little late.
    newest: Option<u64>,
    depth: QueueDepth,
}

pub(super) struct CachedMessage {
    body: Arc<[u8]>,
    pub(super) queued_at: Instant,
}

/// The length and age of a peer's outbound queue, for metrics.
#[derive(Default)]
struct QueueDepth {
    /// The sequence number of the last message queued for the peer. `settled` is that of the last
    /// acknowledged message.
    queued: u64,
    settled: u64,
    /// Since when the peer's outbound queue has been non-empty without any acknowledgement.
    since: Option<Instant>,
}

impl QueueDepth {
    fn length(&self) -> u64 {
        self.queued.saturating_sub(self.settled)
    }

    fn queued(&mut self, sequence: u64) {
        self.queued = self.queued.max(sequence);
        // The router may learn of a message only after the peer has acknowledged it.
        if self.length() > 0 {
            self.since.get_or_insert_with(Instant::now);
        }
    }

    fn settled(&mut self, up_to: u64) {
        self.settled = self.settled.max(up_to);
        // Restart the age at each acknowledgement, because the time of each message is not tracked.
        self.since = (self.length() > 0).then(Instant::now);
    }
}

impl TailCache {
    /// Accounts for the messages that were queued before this instance adopted the queue.
    pub(super) fn count_stored(&mut self, queue: &OutboxPeer) {
        self.update(queue.peer.clone(), |tail| {
            let settled = queue.last_sequence.saturating_sub(queue.waiting);
            tail.depth.settled = tail.depth.settled.max(settled);
            tail.extend_to(queue.epoch, queue.last_sequence);
        });
    }

    /// Records the end of a queue to which other instances also add messages. Returns whether it
    /// has messages that the cache did not know of.
    pub(super) fn extend_to(&mut self, head: &OutboxHead) -> bool {
        self.update(head.peer.clone(), |tail| tail.extend_to(head.epoch, head.last_sequence))
    }

    fn update<T>(&mut self, peer: X500Name, change: impl FnOnce(&mut QueueTail) -> T) -> T {
        let tail = self.by_peer.entry(peer).or_default();
        let before = tail.bytes;
        let result = change(tail);
        self.bytes = self.bytes - before + tail.bytes;
        result
    }

    /// Forgets the queues of the peers that match, and returns those peers.
    pub(super) fn remove(&mut self, matches: impl Fn(&X500Name) -> bool) -> Vec<X500Name> {
        let mut peers = Vec::new();
        for (peer, tail) in self.by_peer.extract_if(.., |peer, _| matches(peer)) {
            self.bytes -= tail.bytes;
            peers.push(peer);
        }
        peers
    }

    /// Returns, for each outbound queue, its peer, its length and the time without an
    /// acknowledgement.
    pub(super) fn depths(&self) -> impl Iterator<Item = (&X500Name, u64, Option<Duration>)> {
        self.by_peer.iter().map(|(peer, QueueTail { depth, .. })| {
            (peer, depth.length(), depth.since.map(|at| at.elapsed()))
        })
    }

    /// Returns the messages for `peer` after sequence number `after`, or `None` if the database
    /// must be queried.
    pub(super) fn after(
        &self,
        peer: &X500Name,
        after: u64,
        limit: usize,
    ) -> Option<(Epoch, Vec<Outgoing>)> {
        self.by_peer.get(peer)?.after(after, limit)
    }

    pub(super) fn push(&mut self, message: Queued) {
        self.update(message.peer, |tail| {
            tail.push(message.epoch, message.sequence, message.envelope);
        });
        while self.bytes > MAX_TOTAL_TAIL_BYTES {
            // Evict the largest tail. It most likely belongs to a peer that has been unreachable
            // for a long time.
            let Some(largest) = self.by_peer.values_mut().max_by_key(|tail| tail.bytes) else {
                return;
            };
            self.bytes -= largest.clear();
        }
    }

    pub(super) fn clear(&mut self, peer: &X500Name) {
        let cleared = self.by_peer.get_mut(peer).map(QueueTail::clear);
        self.bytes -= cleared.unwrap_or_default();
    }

    pub(super) fn acknowledge(
        &mut self,
        peer: &X500Name,
        up_to: u64,
    ) -> BTreeMap<u64, CachedMessage> {
        let Some(tail) = self.by_peer.get_mut(peer) else {
            return BTreeMap::new();
        };
        let before = tail.bytes;
        let removed = tail.acknowledge(up_to);
        self.bytes = self.bytes - before + tail.bytes;
        removed
    }
}

impl QueueTail {
    /// Records that message `sequence` has been queued. Returns whether it is the newest so far.
    fn extend_to(&mut self, epoch: Epoch, sequence: u64) -> bool {
        if self.epoch != epoch {
            *self = Self { epoch, depth: std::mem::take(&mut self.depth), ..Self::default() };
        }
        self.depth.queued(sequence);
        let is_newest = self.newest < Some(sequence);
        self.newest = self.newest.max(Some(sequence));
        is_newest
    }

    fn push(&mut self, epoch: Epoch, sequence: u64, body: Arc<[u8]>) {
        self.extend_to(epoch, sequence);
        self.bytes += body.len();
        let queued_at = Instant::now();
        self.messages.insert(sequence, CachedMessage { body, queued_at });
        while self.messages.len() > MAX_TAIL_MESSAGES || self.bytes > MAX_TAIL_BYTES {
            match self.messages.pop_first() {
                Some((_, message)) => self.bytes -= message.body.len(),
                None => return,
            }
        }
    }

    /// Drops the cached messages, which remain in the database. Returns the number of bytes freed.
    fn clear(&mut self) -> usize {
        self.messages.clear();
        std::mem::take(&mut self.bytes)
    }

    /// Returns up to `limit` consecutive messages after sequence number `after`. Returns `None` if
    /// the database must be queried, because the first message is not cached or the cache has a
    /// gap.
    fn after(&self, after: u64, limit: usize) -> Option<(Epoch, Vec<Outgoing>)> {
        if self.newest == Some(after) {
            return Some((self.epoch, Vec::new()));
        }
        // A commit may be reported after the queue's previous owner has sent its messages.
        if after < self.depth.settled {
            return None;
        }
        let mut expected = after + 1;
        let found: Vec<Outgoing> = self
            .messages
            .range(expected..)
            .take(limit)
            .take_while(|(sequence, _)| {
                let consecutive = **sequence == expected;
                expected += 1;
                consecutive
            })
            .map(|(sequence, message)| Outgoing {
                sequence: *sequence,
                body: Arc::clone(&message.body),
            })
            .collect();
        let complete = found.len() == limit || Some(found.last()?.sequence) == self.newest;
        complete.then_some((self.epoch, found))
    }

    /// Removes and returns the cached messages up to and including sequence number `up_to`.
    fn acknowledge(&mut self, up_to: u64) -> BTreeMap<u64, CachedMessage> {
        self.depth.settled(up_to);
        let remaining = self.messages.split_off(&(up_to + 1));
        let removed = std::mem::replace(&mut self.messages, remaining);
        let sizes = removed.values().map(|message| message.body.len());
        self.bytes -= sizes.sum::<usize>();
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = [7; 16];

    fn tail(sequences: &[u64]) -> QueueTail {
        let mut tail = QueueTail::default();
        for sequence in sequences {
            tail.push(EPOCH, *sequence, Arc::from([0; 8].as_slice()));
        }
        tail
    }

    fn after(tail: &QueueTail, after: u64, limit: usize) -> Option<Vec<u64>> {
        let (epoch, messages) = tail.after(after, limit)?;
        assert_eq!(epoch, EPOCH);
        Some(messages.iter().map(|message| message.sequence).collect())
    }

    #[test]
    fn tail_serves_only_contiguous_ranges() {
        // Commits may be reported in any order.
        let contiguous = tail(&[5, 4, 6]);
        assert_eq!(after(&contiguous, 3, 10), Some(vec![4, 5, 6]));
        assert_eq!(after(&contiguous, 3, 2), Some(vec![4, 5]));
        assert_eq!(after(&contiguous, 6, 10), Some(vec![]));
        // Message 7 has not been reported, and message 3 may be in the database.
        assert_eq!(after(&contiguous, 7, 10), None);
        assert_eq!(after(&contiguous, 2, 10), None);
        // A short batch means that the queue is empty after it, so message 5 would never be
        // fetched.
        let gap = tail(&[4, 6]);
        assert_eq!(after(&gap, 3, 10), None);
        assert_eq!(after(&gap, 3, 1), Some(vec![4]));
        assert_eq!(after(&gap, 5, 10), Some(vec![6]));
    }

    #[test]
    fn tail_keeps_newest_and_drops_acknowledged() {
        let limit = MAX_TAIL_MESSAGES as u64;
        let mut full = tail(&(1..=limit + 3).collect::<Vec<_>>());
        assert_eq!(full.messages.len(), MAX_TAIL_MESSAGES);
        assert_eq!(after(&full, 0, 10), None, "only in the database");
        assert_eq!(after(&full, 3, 2), Some(vec![4, 5]));
        full.acknowledge(limit + 2);
        assert_eq!(after(&full, limit + 2, 10), Some(vec![limit + 3]));
        assert_eq!(full.bytes, 8);
        // Clearing keeps the newest sequence number, even if older messages are reported late.
        let mut cleared = tail(&[4, 6]);
        cleared.clear();
        cleared.push(EPOCH, 5, Arc::from([0; 8].as_slice()));
        // Message 6 is only in the database.
        assert_eq!(after(&cleared, 4, 10), None);
        assert_eq!(after(&cleared, 5, 10), None);
        // A new epoch discards the messages of the previous one.
        full.push([8; 16], 1, Arc::from([0; 8].as_slice()));
        assert_eq!(full.messages.len(), 1);
    }

    #[test]
    fn tail_cache_respects_total_limit() {
        let mut tails = TailCache::default();
        let peer =
            |number: usize| X500Name::new(&format!("Party {number}"), "London", "GB").unwrap();
        let body: Arc<[u8]> = Arc::from(vec![0; 1024 * 1024]);
        let megabytes = 2 * MAX_TOTAL_TAIL_BYTES / body.len();
        for number in 0..megabytes {
            // One peer has far more messages than the others.
            let peer = peer(if number % 4 == 0 { number } else { 1 });
            tails.push(Queued {
                peer,
                sequence: number as u64 + 1,
                epoch: EPOCH,
                envelope: Arc::clone(&body),
            });
            assert!(tails.bytes <= MAX_TOTAL_TAIL_BYTES);
            let sum: usize = tails.by_peer.values().map(|tail| tail.bytes).sum();
            assert_eq!(tails.bytes, sum);
        }
        // The small tails were not evicted.
        assert_eq!(tails.by_peer[&peer(0)].messages.len(), 1);
        tails.acknowledge(&peer(0), 1);
        assert_eq!(tails.by_peer[&peer(0)].messages.len(), 0);
        let sum: usize = tails.by_peer.values().map(|tail| tail.bytes).sum();
        assert_eq!(tails.bytes, sum);
    }
}
