//! Postpones writes to the queues, so that they join the next suitable unit of work instead of
//! causing a commit.
//!
//! A *buffered* message has been received, but is neither stored nor acknowledged. A unit that
//! consumes it also carries it and its stream's earlier buffered messages. The database transaction
//! then advances the stream, and adds only the unconsumed messages to the inbox. A message stays
//! buffered until a unit that carries it has committed. Several units may therefore carry it, and any
//! of them may fail or be retried.
//!
//! A buffered message needs its inbox id before it is stored. That is the number after the one of
//! the stream's previous message. Only the partition's owner buffers. Another instance that stores
//! the same message gives it the same number, and skips that number if it stores one of another epoch.
//! After such a skip, it can store buffered message 5 as number 2^24 + 6, for example. The commit of
//! the buffered message then deletes the row with the later number.
//!
//! A *settlement* deletes the outbox messages that a peer has accepted. If it is lost, they are
//! sent again.
//!
//! Each writer has its own postponed writes, to which the limits below apply.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures::future::join_all;
use quorate_flow::{InboxId, PartitionSet, StreamId};
use quorate_identity::X500Name;
use quorate_runtime::tasks::lock;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::{Job, Queue, Writer};
use crate::prepare::{BufferedMessage, PreparedUnit};
use crate::queue_reads::StreamEnd;
use crate::sql::int;
use crate::unit::{CommitError, Committed, Operation, Received, RejectionError};

/// Maximum number of buffered messages of one peer.
const MAX_BUFFERED_PER_PEER: usize = 256;

/// Maximum size in bytes of the buffered messages of all peers.
const MAX_BUFFERED_BYTES: usize = 8 * 1024 * 1024;

/// Maximum size in bytes of the buffered messages of one peer, so that a single peer cannot force
/// the others to use the inbox.
const MAX_BUFFERED_BYTES_PER_PEER: usize = MAX_BUFFERED_BYTES / 4;

/// The shortest time between two units that carry settlements, so that most database transactions
/// need no statement for them.
const SETTLEMENT_INTERVAL: Duration = Duration::from_millis(100);

/// The writes that wait for a unit of work.
#[derive(Default)]
pub(super) struct WriteBehind {
    /// The buffered messages of each peer that has any. Those of a stream are in order, without gaps.
    peers: BTreeMap<X500Name, Vec<Arc<BufferedMessage>>>,
    buffered_bytes: usize,
    /// For each stream, the last accepted message that may still be in the outbox.
    settlements: BTreeMap<StreamId, u64>,
    /// When a unit last carried the settlements.
    settled_at: Option<Instant>,
}

/// Messages that [`Writer::buffer`] has taken. Pass this to [`Writer::wait_until_durable`].
#[derive(Debug)]
pub struct BufferedBatch {
    /// It is never empty.
    messages: Vec<Arc<BufferedMessage>>,
}

/// Selects buffered messages that a unit carries although it does not depend on them.
#[derive(Clone, Copy)]
pub(super) enum Flush<'a> {
    Peer(&'a X500Name),
    Partitions(PartitionSet),
}

impl WriteBehind {
    fn selected(&self, flush: Flush<'_>) -> impl Iterator<Item = &Arc<BufferedMessage>> {
        self.peers.values().flatten().filter(move |buffered| match flush {
            Flush::Peer(peer) => buffered.message.stream.peer == *peer,
            Flush::Partitions(set) => set.contains(buffered.message.stream.partition),
        })
    }

    /// Adds to `unit` the buffered messages that it depends on or that `flush` selects, and the
    /// settlements if they are due.
    fn attach(&mut self, unit: &mut PreparedUnit, mut flush: Option<Flush<'_>>) {
        if let Some(Operation::ReleasePartitions(released)) = unit.operation {
            // The next owner must find them in the database.
            flush = Some(Flush::Partitions(released));
        }
        let mut needed: BTreeMap<&StreamId, u64> = BTreeMap::new();
        for id in &unit.consumed {
            let up_to = needed.entry(&id.stream).or_default();
            *up_to = id.sequence.max(*up_to);
        }
        let flushed = flush.into_iter().flat_map(|flush| self.selected(flush));
        let whole = unit.received.iter().chain(flushed.map(|buffered| &buffered.message));
        needed.extend(whole.map(|message| (&message.stream, u64::MAX)));
        for (stream, up_to) in needed {
            let of_peer = self.peers.get(&stream.peer).into_iter().flatten();
            let carried = of_peer
                .filter(|it| it.message.stream.partition == stream.partition && it.number <= up_to);
            unit.buffered.extend(carried.cloned());
        }
        let sizes = unit.buffered.iter().map(|buffered| buffered.message.envelope.len());
        unit.size += sizes.sum::<usize>();
        let is_due = self.settled_at.is_none_or(|at| at.elapsed() >= SETTLEMENT_INTERVAL);
        if is_due && !self.settlements.is_empty() {
            unit.settled.extend(self.settlements.clone());
            self.settled_at = Some(Instant::now());
        }
    }

    /// Forgets the writes that `unit` has made durable.
    fn note_commit(&mut self, unit: &PreparedUnit) {
        for stored in &unit.buffered {
            let peer = &stored.message.stream.peer;
            if !stored.is_durable.send_replace(true)
                && let Some(buffered) = self.peers.get_mut(peer)
            {
                buffered.retain(|other| !Arc::ptr_eq(other, stored));
                self.buffered_bytes -= stored.message.envelope.len();
                if buffered.is_empty() {
                    self.peers.remove(peer);
                }
            }
        }
        for (stream, up_to) in &unit.settled {
            if self.settlements.get(stream).is_some_and(|last| last <= up_to) {
                self.settlements.remove(stream);
            }
        }
    }
}

impl Queue {
    /// After a failed assertion under this lock, every commit panics, which stops the process.
    fn write_behind(&self) -> MutexGuard<'_, WriteBehind> {
        self.write_behind.lock().expect("an invariant of the buffered messages is broken")
    }
}

impl Writer {
    /// Takes consecutive messages of one stream without writing them, so that a unit of work can
    /// consume them without an inbox row. `end` is the stream's last stored or buffered message. It
    /// is advanced, and the messages get the inbox numbers in between.
    ///
    /// Returns `None`, and has no effect, unless the writer owns the stream's partition, there is
    /// room, and the messages directly follow `end`. Commit them as
    /// [`UnitOfWork::received`](crate::UnitOfWork::received) in that case. Such a commit must not
    /// overlap with a call of this method for the same stream.
    pub fn buffer(&self, messages: &[Received], end: &mut StreamEnd) -> Option<BufferedBatch> {
        let first = messages.first()?;
        let stream = &first.stream;
        let (epoch, sequence) = match end.last {
            Some(last) => last,
            // Another instance could create the stream in another epoch, with the same numbers.
            None if end.number == 0 && !self.fence.is_shared() => (first.epoch, 0),
            None => return None,
        };
        let queue = self.queue_of(stream.partition);
        let state = &mut *queue.write_behind();
        let of_peer = state.peers.get(&stream.peer).map_or(&[][..], Vec::as_slice);
        let previous = of_peer.iter().rfind(|it| it.message.stream == *stream);
        let peer_bytes: usize = of_peer.iter().map(|it| it.message.envelope.len()).sum();
        let count = messages.len() as u64;
        let bytes: usize = messages.iter().map(|it| it.envelope.len()).sum();
        let is_next = |(message, sequence): (&Received, u64)| {
            (&message.stream, message.epoch, message.sequence) == (stream, epoch, sequence)
        };
        // The database rejects a number that is too large, which a hostile peer can bring about.
        if int(sequence.saturating_add(count)).is_err()
            || !queue.partitions.borrow().contains(stream.partition)
            || previous.is_some_and(|previous| previous.number != end.number)
            || !messages.iter().zip(sequence + 1..).all(is_next)
            || of_peer.len() + messages.len() > MAX_BUFFERED_PER_PEER
            || peer_bytes + bytes > MAX_BUFFERED_BYTES_PER_PEER
            || state.buffered_bytes + bytes > MAX_BUFFERED_BYTES
        {
            return None;
        }
        let buffer = |(message, number)| {
            Arc::new(BufferedMessage {
                message,
                number,
                is_written: false.into(),
                is_overtaken: false.into(),
                is_durable: watch::Sender::new(false),
            })
        };
        let messages = Vec::from_iter(messages.iter().cloned().zip(end.number + 1..).map(buffer));
        state.peers.entry(stream.peer.clone()).or_default().extend(messages.iter().cloned());
        state.buffered_bytes += bytes;
        *end = StreamEnd { number: end.number + count, last: Some((epoch, sequence + count)) };
        Some(BufferedBatch { messages })
    }

    /// Waits until other units of work have made `batch` durable. At `deadline`, it commits the
    /// peer's buffered messages to the inbox instead.
    ///
    /// After an error, or if the future is dropped, the messages stay buffered. The next commit
    /// that consumes one of them, or that receives a message of their stream, stores them.
    ///
    /// # Errors
    /// [`RejectionError::UnexpectedDuplicate`] means that the batch is durable, but must not be
    /// acknowledged. Another instance has first stored that number from another connection.
    pub async fn wait_until_durable(
        &self,
        batch: BufferedBatch,
        deadline: Instant,
    ) -> Result<(), CommitError> {
        let last = batch.messages.last().expect("a buffered batch has a message");
        let stream = &last.message.stream;
        let mut is_durable = last.is_durable.subscribe();
        if timeout_at(deadline, async { is_durable.wait_for(|it| *it).await.is_ok() })
            .await
            .is_err()
        {
            self.store_buffered(self.queue_of(stream.partition), Flush::Peer(&stream.peer)).await?;
            assert!(*is_durable.borrow(), "a message is not durable after its commit");
        }
        let mut overtaken =
            batch.messages.iter().filter(|it| it.is_overtaken.load(Ordering::Relaxed));
        let Some(duplicate) = overtaken.find(|it| !it.message.is_repeat) else { return Ok(()) };
        let found = duplicate.message.sequence;
        let rejection = RejectionError::UnexpectedDuplicate { stream: stream.clone(), found };
        Err(CommitError::Rejected(Arc::new(rejection)))
    }

    /// Returns the encoded envelope of a buffered message. If there is none, the message is in the
    /// inbox or has been consumed.
    pub fn buffered_message(&self, id: &InboxId) -> Option<Arc<[u8]>> {
        let state = self.queue_of(id.stream.partition).write_behind();
        let mut messages = state.peers.get(&id.stream.peer)?.iter();
        let found =
            messages.find(|it| it.number == id.sequence && it.message.stream == id.stream)?;
        Some(found.message.envelope.clone())
    }

    /// Deletes the messages up to and including `up_to` from the outbox of `stream`, as part of a
    /// later commit. Call [`Writer::flush_settlements`] in case there is none.
    pub fn settle_later(&self, stream: &StreamId, up_to: u64) {
        let mut state = self.queue_of(stream.partition).write_behind();
        let last = state.settlements.entry(stream.clone()).or_default();
        *last = up_to.max(*last);
    }

    /// Commits the deletions that [`Writer::settle_later`] has postponed, if there are any.
    pub async fn flush_settlements(&self) -> Result<(), CommitError> {
        let flushes = self.queues.iter().map(|queue| async move {
            let settled = Vec::from_iter(queue.write_behind().settlements.clone());
            if !settled.is_empty() {
                self.submit(queue, PreparedUnit { settled, ..PreparedUnit::default() }, None)
                    .await?;
            }
            Ok(())
        });
        join_all(flushes).await.into_iter().collect()
    }

    /// Returns when a unit of work last carried the postponed settlements. Of several writers, the
    /// result is the earliest time among those that have settlements.
    pub fn settled_at(&self) -> Option<Instant> {
        let writers = self.queues.iter().map(Queue::write_behind);
        writers.map(|state| (state.settlements.is_empty(), state.settled_at)).min()?.1
    }

    /// Commits the buffered messages of `peer` to the inbox, if there are any.
    pub async fn store_buffered_from(&self, peer: &X500Name) -> Result<(), CommitError> {
        self.store_all_buffered(Flush::Peer(peer)).await
    }

    /// Commits the buffered messages of `partitions` to the inbox, if there are any.
    pub async fn store_buffered_in(&self, partitions: PartitionSet) -> Result<(), CommitError> {
        self.store_all_buffered(Flush::Partitions(partitions)).await
    }

    async fn store_all_buffered(&self, flush: Flush<'_>) -> Result<(), CommitError> {
        // One at a time, so that no error hides a worse one.
        for queue in &*self.queues {
            self.store_buffered(queue, flush).await?;
        }
        Ok(())
    }

    async fn store_buffered(&self, queue: &Queue, flush: Flush<'_>) -> Result<(), CommitError> {
        let has_buffered = queue.write_behind().selected(flush).next().is_some();
        if has_buffered {
            self.submit(queue, PreparedUnit::default(), Some(flush)).await?;
        }
        Ok(())
    }

    /// Commits `unit` with the writes that it carries.
    pub(super) async fn submit(
        &self,
        queue: &Queue,
        mut unit: PreparedUnit,
        flush: Option<Flush<'_>>,
    ) -> Result<Committed, CommitError> {
        let started = Instant::now();
        let (reply, response) = oneshot::channel();
        let slot = queue.jobs.reserve().await;
        let slot = slot.map_err(|_| queue.stopped_error())?;
        queue.write_behind().attach(&mut unit, flush);
        let unit = Arc::new(unit);
        slot.send(Job::Unit(unit.clone(), reply));
        let committed = response.await.map_err(|_| queue.stopped_error())??;
        queue.write_behind().note_commit(&unit);
        *lock(&self.last_latency) = started.elapsed();
        Ok(committed)
    }
}
