//! Postpones writes to the queues, so that they join the next suitable unit of work instead of
//! causing a commit.
//!
//! A *buffered* message has been received, but is neither stored nor acknowledged. A unit that
//! consumes it also carries it and the peer's earlier buffered messages. The database transaction
//! then advances the peer's last sequence number, and adds only the unconsumed messages to the
//! inbox. A message stays buffered until a unit that carries it has committed. Several units may
//! therefore carry it, and any of them may fail or be retried.
//!
//! A buffered message needs its inbox id before it is stored. Only a writer with an exclusive lease
//! can predict the id, and rule out a duplicate, from the peer's previous message. The database
//! transaction checks the prediction.
//!
//! A *settlement* deletes the outbox messages that a peer has accepted. If it is lost, they are
//! sent again.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use quorate_flow::InboxId;
use quorate_identity::X500Name;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, timeout_at};

use super::{Job, Writer};
use crate::prepare::{BufferedMessage, PreparedUnit};
use crate::sql::int;
use crate::unit::{CommitError, Committed, Epoch, ReceiveOutcome, Received};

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
    peers: BTreeMap<X500Name, InboundPeer>,
    buffered_bytes: usize,
    /// For each peer, the last accepted message that may still be in the outbox.
    settlements: BTreeMap<X500Name, u64>,
    /// When a unit last carried the settlements.
    settled_at: Option<Instant>,
}

#[derive(Default)]
struct InboundPeer {
    /// The epoch, sequence number and inbox number of the last stored or buffered message, if
    /// known.
    last: Option<(Epoch, u64, u64)>,
    /// In order, and without gaps.
    buffered: VecDeque<Arc<BufferedMessage>>,
    buffered_bytes: usize,
    /// The newest witness that came with the buffered messages.
    witness: Option<Vec<u8>>,
    /// The inbox number of the last buffered message that has become durable.
    durable: watch::Sender<u64>,
}

/// Messages that [`Writer::buffer`] has taken. Pass this to [`Writer::wait_until_durable`].
#[derive(Debug)]
pub struct BufferedBatch {
    /// The id of the last message.
    last: InboxId,
    durable: watch::Receiver<u64>,
}

impl WriteBehind {
    /// Adds to `unit` the buffered messages that it depends on, all those of the peer `flushed`,
    /// and the settlements if they are due.
    fn attach(&mut self, unit: &mut PreparedUnit, flushed: Option<&X500Name>) {
        let mut needed: BTreeMap<&X500Name, u64> = BTreeMap::new();
        let partly_consumed = unit.consumed_in.iter().map(|(id, _)| id);
        for id in unit.consumed.iter().chain(partly_consumed) {
            let up_to = needed.entry(&id.peer).or_default();
            *up_to = id.sequence.max(*up_to);
        }
        needed.extend(flushed.map(|peer| (peer, u64::MAX)));
        for (name, up_to) in needed {
            let Some(peer) = self.peers.get(name) else {
                continue;
            };
            let count = peer.buffered.partition_point(|it| it.number <= up_to);
            unit.buffered.extend(peer.buffered.range(..count).cloned());
            if let Some(witness) = peer.witness.as_ref().filter(|_| count > 0) {
                unit.witnesses.push((name.clone(), witness.clone()));
            }
        }
        for message in &unit.received {
            if let Some(peer) = self.peers.get_mut(&message.peer) {
                assert!(peer.buffered.is_empty(), "a received message overtakes buffered ones");
                peer.last = None;
            }
        }
        let is_due = |at: Instant| at.elapsed() >= SETTLEMENT_INTERVAL;
        if !self.settlements.is_empty() && self.settled_at.is_none_or(is_due) {
            self.settled_at = Some(Instant::now());
            unit.settled.extend(self.settlements.clone());
        }
    }

    /// Forgets the writes that `unit` has made durable.
    fn note_commit(&mut self, unit: &PreparedUnit, committed: &Committed) {
        for stored in &unit.buffered {
            let Some(peer) = self.peers.get_mut(&stored.message.peer) else {
                continue;
            };
            assert!(
                peer.buffered.front().is_none_or(|first| first.number >= stored.number),
                "a buffered message was committed before an earlier one"
            );
            if peer.buffered.front().is_some_and(|first| Arc::ptr_eq(first, stored)) {
                peer.buffered.pop_front();
                peer.buffered_bytes -= stored.message.envelope.len();
                self.buffered_bytes -= stored.message.envelope.len();
                peer.durable.send_replace(stored.number);
                if peer.buffered.is_empty() {
                    peer.witness = None;
                }
            }
        }
        assert_eq!(unit.received.len(), committed.received.len(), "a message has no outcome");
        for (message, outcome) in unit.received.iter().zip(&committed.received) {
            if let ReceiveOutcome::Accepted(id) = outcome {
                let peer = self.peers.entry(id.peer.clone()).or_default();
                peer.last = Some((message.epoch, message.sequence, id.sequence));
            }
        }
        for (peer, up_to) in &unit.settled {
            if self.settlements.get(peer).is_some_and(|last| last <= up_to) {
                self.settlements.remove(peer);
            }
        }
    }
}

impl Writer {
    /// After a failed assertion under this lock, every commit panics, which stops the process.
    fn write_behind(&self) -> MutexGuard<'_, WriteBehind> {
        self.write_behind.lock().expect("an invariant of the buffered messages is broken")
    }

    /// Takes consecutive messages of one peer without writing them, so that a unit of work can
    /// consume them without an inbox row. Their inbox numbers follow `after`. `witness` is stored
    /// with them.
    ///
    /// Returns `None`, and has no effect, unless the lease is exclusive, there is room, and the
    /// messages directly follow the peer's last one, which this writer gave the number `after`.
    /// Commit them as [`UnitOfWork::received`](crate::UnitOfWork::received) in that case. Such a
    /// commit must not overlap with a call of this method for the same peer.
    pub fn buffer(
        &self,
        messages: &[Received],
        witness: Option<&[u8]>,
        after: u64,
    ) -> Option<BufferedBatch> {
        let name = &messages.first().filter(|_| !self.fence.is_shared())?.peer;
        let state = &mut *self.write_behind();
        let peer = state.peers.get_mut(name)?;
        let (epoch, sequence, _) = peer.last.filter(|(.., number)| *number == after)?;
        let count = messages.len() as u64;
        let bytes: usize = messages.iter().map(|it| it.envelope.len()).sum();
        let is_next = |(message, sequence): (&Received, u64)| {
            (&message.peer, message.epoch, message.sequence) == (name, epoch, sequence)
        };
        // The database rejects a number that is too large, which a hostile peer can bring about.
        if int(after.max(sequence).saturating_add(count)).is_err()
            // Only a change of the tables by another program lowers the numbers.
            || *peer.durable.borrow() > after
            || !messages.iter().zip(sequence + 1..).all(is_next)
            || peer.buffered.len() + messages.len() > MAX_BUFFERED_PER_PEER
            || peer.buffered_bytes + bytes > MAX_BUFFERED_BYTES_PER_PEER
            || state.buffered_bytes + bytes > MAX_BUFFERED_BYTES
        {
            return None;
        }
        let previous = peer.buffered.back().map(|it| it.number);
        assert!(previous.is_none_or(|it| it == after), "the buffered messages have a gap");
        for (message, number) in messages.iter().cloned().zip(after + 1..) {
            peer.buffered.push_back(Arc::new(BufferedMessage { message, number }));
        }
        peer.buffered_bytes += bytes;
        state.buffered_bytes += bytes;
        peer.last = Some((epoch, sequence + count, after + count));
        if let Some(witness) = witness {
            peer.witness = Some(witness.to_vec());
        }
        Some(BufferedBatch {
            last: InboxId { peer: name.clone(), sequence: after + count },
            durable: peer.durable.subscribe(),
        })
    }

    /// Waits until other units of work have made `batch` durable. At `deadline`, it commits the
    /// peer's buffered messages to the inbox instead.
    ///
    /// After an error, or if the future is dropped, the messages stay buffered. The next commit
    /// that consumes one of them, or that receives a message from their peer, stores them.
    pub async fn wait_until_durable(
        &self,
        mut batch: BufferedBatch,
        deadline: Instant,
    ) -> Result<(), CommitError> {
        let last = batch.last.sequence;
        let is_durable = async { batch.durable.wait_for(|it| *it >= last).await.is_ok() };
        if timeout_at(deadline, is_durable).await == Ok(true) {
            return Ok(());
        }
        self.store_buffered(&batch.last.peer).await?;
        assert!(*batch.durable.borrow() >= last, "a message is not durable after its commit");
        Ok(())
    }

    /// Returns the encoded envelope of a buffered message. If there is none, the message is in the
    /// inbox or has been consumed.
    pub fn buffered_message(&self, id: &InboxId) -> Option<Arc<[u8]>> {
        let state = self.write_behind();
        let mut messages = state.peers.get(&id.peer)?.buffered.iter();
        let found = messages.find(|it| it.number == id.sequence)?;
        Some(found.message.envelope.clone())
    }

    /// Deletes the messages up to and including `up_to` from the outbox of `peer`, as part of a
    /// later commit. Call [`Writer::flush_settlements`] in case there is none.
    pub fn settle_later(&self, peer: &X500Name, up_to: u64) {
        let mut state = self.write_behind();
        let last = state.settlements.entry(peer.clone()).or_default();
        *last = up_to.max(*last);
    }

    /// Commits the deletions that [`Writer::settle_later`] has postponed, if there are any.
    pub async fn flush_settlements(&self) -> Result<(), CommitError> {
        let settlements = self.write_behind().settlements.clone();
        if !settlements.is_empty() {
            let unit = PreparedUnit {
                settled: settlements.into_iter().collect(),
                ..PreparedUnit::default()
            };
            self.submit(unit, None).await?;
        }
        Ok(())
    }

    /// Returns when a unit of work last carried the postponed settlements.
    pub fn settled_at(&self) -> Option<Instant> {
        self.write_behind().settled_at
    }

    /// Commits the buffered messages of `peer` to the inbox, if there are any.
    pub(super) async fn store_buffered(&self, peer: &X500Name) -> Result<(), CommitError> {
        let has_buffered = |peer: &InboundPeer| !peer.buffered.is_empty();
        if self.write_behind().peers.get(peer).is_some_and(has_buffered) {
            self.submit(PreparedUnit::default(), Some(peer)).await?;
        }
        Ok(())
    }

    /// Commits `unit` with the writes that it carries.
    pub(super) async fn submit(
        &self,
        mut unit: PreparedUnit,
        flushed: Option<&X500Name>,
    ) -> Result<Committed, CommitError> {
        let (reply, response) = oneshot::channel();
        let slot = self.jobs.reserve().await;
        let slot = slot.map_err(|_| self.stopped_error())?;
        let unit = {
            // Queue the unit under the lock. It must not overtake an older witness, or follow a
            // message that was received after its buffered messages became durable.
            let mut state = self.write_behind();
            state.attach(&mut unit, flushed);
            let unit = Arc::new(unit);
            slot.send(Job::Unit(unit.clone(), reply));
            unit
        };
        let committed = response.await.map_err(|_| self.stopped_error())??;
        self.write_behind().note_commit(&unit, &committed);
        Ok(committed)
    }
}
