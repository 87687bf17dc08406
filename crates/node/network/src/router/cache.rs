//! Caches the newest messages of each outbound stream, and tracks which of them are waiting.
//!
//! The database holds every message, so the cache may drop any of them. It never forgets where a
//! stream ends, so a sender finds out without a query that nothing is left to send.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use quorate_flow::{Partition, PartitionSet, StreamId};
use quorate_identity::X500Name;
use quorate_storage::{OutboxHead, Queued};
use tokio::time::Instant;

/// The maximum number of outgoing messages cached per peer. Others are read from the database.
const MAX_TAIL_MESSAGES: usize = 2_048;

/// The maximum size, in bytes, of the outgoing messages cached per peer.
const MAX_TAIL_BYTES: usize = 16 * 1024 * 1024;

/// The maximum size, in bytes, of the outgoing messages cached for all peers together.
const MAX_TOTAL_TAIL_BYTES: usize = 4 * MAX_TAIL_BYTES;

/// The cached newest messages of every outbound stream.
#[derive(Default)]
pub(super) struct TailCache {
    by_peer: BTreeMap<X500Name, PeerTails>,
    bytes: usize,
}

/// The streams to one peer.
#[derive(Default)]
struct PeerTails {
    streams: BTreeMap<Partition, Progress>,
    messages: BTreeMap<(Partition, u64), CachedMessage>,
    bytes: usize,
    /// The stream that was read last. The next read starts after it, so that none starves.
    last_read: Option<Partition>,
    /// Since when messages have been waiting without any acknowledgement.
    since: Option<Instant>,
}

/// The sequence numbers of a stream's last queued and last accepted messages. Those of other
/// instances raise `newest` a little late.
#[derive(Default)]
struct Progress {
    newest: u64,
    settled: u64,
}

struct CachedMessage {
    message: Queued,
    queued_at: Instant,
}

impl TailCache {
    fn update<T>(&mut self, peer: &X500Name, change: impl FnOnce(&mut PeerTails) -> T) -> T {
        let tails = self.by_peer.entry(peer.clone()).or_default();
        let before = tails.bytes;
        let result = change(tails);
        self.bytes = self.bytes - before + tails.bytes;
        result
    }

    /// Records what the database holds of a stream. Returns whether it has waiting messages that the
    /// cache did not know of.
    pub(super) fn extend_to(&mut self, head: &OutboxHead) -> bool {
        let partition = head.stream.partition;
        self.update(&head.stream.peer, |tails| {
            tails.settle(partition, head.settled);
            tails.extend_to(partition, head.last_sequence)
        })
    }

    /// Forgets the streams of `partitions`.
    pub(super) fn remove(&mut self, partitions: PartitionSet) {
        for tails in self.by_peer.values_mut() {
            if tails.streams.keys().any(|partition| partitions.contains(*partition)) {
                self.bytes -= tails.clear();
                tails.streams.retain(|partition, _| !partitions.contains(*partition));
                tails.since = tails.since.filter(|_| tails.length() > 0);
            }
        }
        self.by_peer.retain(|_, tails| !tails.streams.is_empty());
    }

    /// Returns each peer, the number of its waiting messages, and the time without an acknowledgement.
    pub(super) fn depths(&self) -> impl Iterator<Item = (&X500Name, u64, Option<Duration>)> {
        let peers = self.by_peer.iter();
        peers.map(|(peer, tails)| (peer, tails.length(), tails.since.map(|at| at.elapsed())))
    }

    /// Returns the sequence numbers of the waiting messages for `peer` that exceed their stream's
    /// number in `after`. The stream that was read last comes last.
    pub(super) fn waiting(
        &self,
        peer: &X500Name,
        after: impl Fn(Partition) -> u64,
    ) -> Vec<(Partition, RangeInclusive<u64>)> {
        let Some(tails) = self.by_peer.get(peer) else { return Vec::new() };
        let ranges = tails.streams.iter().map(|(partition, progress)| {
            let first = after(*partition).max(progress.settled).saturating_add(1);
            (*partition, first..=progress.newest)
        });
        let mut ranges = Vec::from_iter(ranges.filter(|(_, range)| !range.is_empty()));
        let served = ranges.partition_point(|(partition, _)| Some(*partition) <= tails.last_read);
        ranges.rotate_left(served);
        ranges
    }

    /// Returns up to `limit` consecutive messages of `stream`, starting at `first`. The result is
    /// empty if that message is not cached.
    pub(super) fn read(&mut self, stream: &StreamId, first: u64, limit: usize) -> Vec<Queued> {
        let Some(tails) = self.by_peer.get_mut(&stream.peer) else { return Vec::new() };
        tails.last_read = Some(stream.partition);
        let cached =
            (first..).map_while(|sequence| tails.messages.get(&(stream.partition, sequence)));
        cached.take(limit).map(|cached| cached.message.clone()).collect()
    }

    pub(super) fn push(&mut self, message: Queued) {
        self.update(&message.stream.peer.clone(), |tails| tails.push(message));
        while self.bytes > MAX_TOTAL_TAIL_BYTES {
            // Evict the peer with the most bytes. It has most likely been unreachable for a long time.
            let Some(largest) = self.by_peer.values_mut().max_by_key(|tails| tails.bytes) else {
                return;
            };
            self.bytes -= largest.clear();
        }
    }

    pub(super) fn clear(&mut self, peer: &X500Name) {
        let cleared = self.by_peer.get_mut(peer).map(PeerTails::clear);
        self.bytes -= cleared.unwrap_or_default();
    }

    /// Records that the peer has accepted the messages of `stream` up to `up_to`. Returns when the
    /// cached ones among them were queued.
    pub(super) fn settle(&mut self, stream: &StreamId, up_to: u64) -> Vec<Instant> {
        self.update(&stream.peer, |tails| tails.settle(stream.partition, up_to))
    }
}

impl PeerTails {
    fn length(&self) -> u64 {
        self.streams.values().map(|it| it.newest.saturating_sub(it.settled)).sum()
    }

    /// Records that message `sequence` has been queued. Returns whether it is the newest so far, and
    /// is waiting. The router may learn of a message only after the peer has accepted it.
    fn extend_to(&mut self, partition: Partition, sequence: u64) -> bool {
        let progress = self.streams.entry(partition).or_default();
        let is_new = sequence > progress.newest.max(progress.settled);
        if is_new {
            progress.newest = sequence;
            self.since.get_or_insert_with(Instant::now);
        }
        is_new
    }

    fn push(&mut self, message: Queued) {
        let partition = message.stream.partition;
        self.extend_to(partition, message.sequence);
        let bytes = self.bytes + message.envelope.len();
        let fits = self.messages.len() < MAX_TAIL_MESSAGES && bytes <= MAX_TAIL_BYTES;
        if fits && message.sequence > self.streams[&partition].settled {
            self.bytes = bytes;
            let key = (partition, message.sequence);
            self.messages.insert(key, CachedMessage { message, queued_at: Instant::now() });
        }
    }

    /// Drops the cached messages, which remain in the database. Returns the number of bytes freed.
    fn clear(&mut self) -> usize {
        self.messages.clear();
        std::mem::take(&mut self.bytes)
    }

    fn settle(&mut self, partition: Partition, up_to: u64) -> Vec<Instant> {
        let progress = self.streams.entry(partition).or_default();
        if up_to <= progress.settled {
            return Vec::new();
        }
        progress.settled = up_to;
        // Restart the age at each acknowledgement, because the time of each message is not tracked.
        self.since = (self.length() > 0).then(Instant::now);
        let mut queued_at = Vec::new();
        for (_, cached) in
            self.messages.extract_if((partition, 0)..=(partition, up_to), |_, _| true)
        {
            self.bytes -= cached.message.envelope.len();
            queued_at.push(cached.queued_at);
        }
        queued_at
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn stream(peer: usize, partition: u8) -> StreamId {
        let peer = X500Name::new(&format!("Party {peer}"), "London", "GB").unwrap();
        StreamId { peer, partition: Partition::new(partition).unwrap() }
    }

    fn push(cache: &mut TailCache, stream: StreamId, sequence: u64, bytes: usize) {
        cache.push(Queued {
            stream,
            sequence,
            epoch: [7; 16],
            envelope: Arc::from(vec![0; bytes]),
        });
        assert_eq!(cache.bytes, cache.by_peer.values().map(|tails| tails.bytes).sum::<usize>());
    }

    /// Returns a cache with the messages of one peer, given by partition and sequence number.
    fn cache(messages: impl IntoIterator<Item = (u8, u64)>) -> TailCache {
        let mut cache = TailCache::default();
        for (partition, sequence) in messages {
            push(&mut cache, stream(0, partition), sequence, 8);
        }
        cache
    }

    fn read(cache: &mut TailCache, partition: u8, first: u64, limit: usize) -> Vec<u64> {
        let messages = cache.read(&stream(0, partition), first, limit);
        messages.iter().map(|message| message.sequence).collect()
    }

    fn waiting(cache: &TailCache, after: u64) -> Vec<(u8, RangeInclusive<u64>)> {
        let waiting = cache.waiting(&stream(0, 0).peer, |_| after).into_iter();
        waiting.map(|(partition, range)| (partition.index(), range)).collect()
    }

    #[test]
    fn cache_serves_only_consecutive_messages_of_one_stream() {
        // Commits may be reported in any order.
        let mut cache = cache([(1, 5), (1, 4), (2, 6), (1, 7)]);
        assert_eq!(read(&mut cache, 1, 4, 10), [4, 5]);
        assert_eq!(read(&mut cache, 1, 4, 1), [4]);
        assert_eq!(read(&mut cache, 1, 7, 10), [7]);
        for in_database in [3, 6] {
            assert!(read(&mut cache, 1, in_database, 10).is_empty());
        }
    }

    #[test]
    fn streams_take_turns_and_omit_accepted_messages() {
        let mut cache = cache([(1, 4), (2, 6), (3, 2)]);
        assert_eq!(waiting(&cache, 2), [(1, 3..=4), (2, 3..=6)]);
        read(&mut cache, 1, 4, 1);
        assert_eq!(cache.settle(&stream(0, 2), 6).len(), 1);
        // This commit is reported after its message was accepted.
        push(&mut cache, stream(0, 2), 5, 8);
        assert_eq!((waiting(&cache, 0), cache.bytes), (vec![(3, 1..=2), (1, 1..=4)], 16));
        cache.remove(stream(0, 3).partition.into());
        assert_eq!(waiting(&cache, 0), [(1, 1..=4)]);
    }

    #[test]
    fn message_that_is_not_cached_is_still_waiting() {
        let limit = MAX_TAIL_MESSAGES as u64;
        let mut full = cache((1..=limit + 3).map(|sequence| (0, sequence)));
        assert_eq!(read(&mut full, 0, limit, 10), [limit]);
        assert_eq!(waiting(&full, limit), [(0, limit + 1..=limit + 3)]);
        full.clear(&stream(0, 0).peer);
        assert_eq!((waiting(&full, 0), full.bytes), (vec![(0, 1..=limit + 3)], 0));
    }

    #[test]
    fn tail_cache_respects_total_limit() {
        let mut cache = TailCache::default();
        let megabyte = 1024 * 1024;
        for number in 0..4 * MAX_TOTAL_TAIL_BYTES / megabyte {
            // One peer has far more messages than the others.
            let peer = if number % 5 == 0 { number } else { 1 };
            push(&mut cache, stream(peer, 0), number as u64 + 1, megabyte);
            assert!(cache.bytes <= MAX_TOTAL_TAIL_BYTES);
        }
        assert_eq!(read(&mut cache, 0, 1, 10), [1], "a small tail is not evicted");
    }
}
