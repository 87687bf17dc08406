//! Writes the inbox and the outbox. Assigns gapless sequence numbers to outgoing messages and
//! deduplicates incoming ones.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::InboxId;
use quorate_identity::X500Name;

use super::{Batch, BatchError, ReadHandle, WriteHandle};
use crate::error::Error;
use crate::prepare::{Outgoing, PreparedUnit};
use crate::sql::{batch, int, mask, values};
use crate::unit::{Committed, Epoch, Queued, ReceiveOutcome, Received, RejectionError};

/// Maximum number of one peer's epochs in which duplicates are detected. A peer starts an epoch
/// only when its database is restored, so only a hostile peer resends messages of an older one.
const MAX_EPOCHS_PER_PEER: u32 = 16;

batch!(READ_SEQUENCES, 0, [peer: Text, epoch: Bytes],
    "SELECT d.peer, d.epoch, COALESCE(m.sequence, 0), m.resumes,
            COALESCE((SELECT p.last_number FROM inbound_peers p WHERE p.peer = d.peer), 0)
     FROM {rows} LEFT JOIN inbound_epochs m ON m.peer = {key d.peer} AND m.epoch = d.epoch");
batch!(WRITE_SEQUENCES, 1, [peer: Text, epoch: Bytes, sequence: Int, base: Int],
    "INSERT INTO inbound_epochs (peer, epoch, sequence, base, begun_at)
     SELECT d.peer, d.epoch, d.sequence, d.base, $1 FROM {rows} WHERE true
     ON CONFLICT (peer, epoch)
     DO UPDATE SET sequence = excluded.sequence, base = excluded.base, resumes = NULL");
batch!(WRITE_PEERS, 1, [peer: Text, last_number: Int, witness: Bytes],
    "INSERT INTO inbound_peers (peer, last_number, witness, turn)
     SELECT d.peer, d.last_number, d.witness, $1 FROM {rows} WHERE true
     ON CONFLICT (peer)
     DO UPDATE SET last_number = excluded.last_number, turn = excluded.turn,
                   witness = COALESCE(excluded.witness, inbound_peers.witness)");
batch!(INSERT_INBOX, 1, [peer: Text, sequence: Int, envelope: Bytes, partitions: Int],
    "INSERT INTO inbox (peer, sequence, envelope, partitions, received_at)
     SELECT d.peer, d.sequence, d.envelope, d.partitions, $1 FROM {rows} WHERE true");
batch!(DELETE_INBOX, 0, [whom: Text, number: Int],
    delete "inbox", ["peer", "sequence"], "peer = {key d.whom} AND sequence = d.number");
batch!(NUMBER_OUTBOX, 1, [peer: Text, many: Int],
    "INSERT INTO outbox_peers (peer, epoch, last_sequence, turn)
     SELECT d.peer, {random16}, d.many, $1 FROM {rows} WHERE true
     ON CONFLICT (peer)
     DO UPDATE SET last_sequence = outbox_peers.last_sequence + excluded.last_sequence,
                   turn = excluded.turn
     RETURNING peer, epoch, last_sequence");
batch!(INSERT_OUTBOX, 1, [peer: Text, sequence: Int, envelope: Bytes],
    "INSERT INTO outbox (peer, sequence, envelope, enqueued_at)
     SELECT d.peer, d.sequence, d.envelope, $1 FROM {rows} WHERE true");
batch!(REPLACE_OUTBOX, 0, [whom: Text, number: Int, content: Bytes],
    "UPDATE outbox SET envelope = d.content FROM {rows}
     WHERE peer = {key d.whom} AND sequence = d.number");
batch!(DELETE_OUTBOX, 0, [whom: Text, up_to: Int],
    delete "outbox", ["peer", "sequence"], "peer = {key d.whom} AND sequence <= d.up_to");

/// The highest sequence number received in one epoch (incarnation) of a peer's message queue.
#[derive(Default)]
struct InboundQueue {
    /// The last sequence number received in this epoch of the peer's queue, or 0 if there is none.
    last: u64,
    /// The offset that converts the sender's sequence number into the inbox sequence number. Inbox
    /// numbers increase across all epochs, even if an earlier epoch resumes because the peer ran on
    /// an old copy of its database by mistake.
    base: u64,
    /// Whether the local database was restored from a backup since the last message, so that the
    /// next message may skip sequence numbers.
    allows_gap: bool,
    changed: bool,
}

/// Returns the messages that a unit receives. A buffered one comes with its predicted inbox number.
fn incoming(unit: &PreparedUnit) -> impl Iterator<Item = (&Received, Option<u64>)> {
    let buffered = unit.buffered.iter();
    let buffered = buffered.map(|buffered| (&buffered.message, Some(buffered.number)));
    buffered.chain(unit.received.iter().map(|message| (message, None)))
}

/// Returns the messages that `units` consume. Rejects a unit that consumes one a second time.
pub(super) fn consumed_ids(units: &[Arc<PreparedUnit>]) -> Result<BTreeSet<&InboxId>, BatchError> {
    let mut ids = BTreeSet::new();
    for (index, unit) in units.iter().enumerate() {
        if !unit.consumed.iter().all(|id| ids.insert(id)) {
            let rejection = RejectionError::AlreadyConsumed { count: 1 };
            return Err(BatchError::Unit(index, rejection));
        }
    }
    Ok(ids)
}

/// Returns the peers and epochs of the messages that `units` receive.
fn incoming_queues(units: &[Arc<PreparedUnit>]) -> BTreeSet<(&X500Name, &Epoch)> {
    let messages = units.iter().flat_map(|unit| incoming(unit));
    let queues = messages.map(|(message, _)| (&message.peer, &message.epoch));
    queues.collect()
}

/// Queues the read of the last sequence numbers that [`receive`] needs.
pub(super) fn read_sequences(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> ReadHandle {
    let queues = incoming_queues(units).into_iter();
    let keys = queues.flat_map(|(peer, epoch)| values![peer.as_str(), epoch]);
    batch.defer_read(&READ_SEQUENCES, &[], keys.collect())
}

/// Advances the peers' last sequence numbers, and adds the new messages to the inbox. A new message
/// that is in `consumed` gets no row, and is removed from that set.
pub(super) async fn receive(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    read_sequences: ReadHandle,
    consumed: &mut BTreeSet<&InboxId>,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let keys = incoming_queues(units).into_iter();
    let mut queues: BTreeMap<_, _> = keys.map(|key| (key, InboundQueue::default())).collect();
    for row in batch.rows(read_sequences).await? {
        let peer = row.text(0)?;
        let epoch = row.bytes(1)?;
        let found = queues.iter_mut().find(|((p, e), _)| p.as_str() == peer && e[..] == epoch[..]);
        if let Some((_, queue)) = found {
            queue.last = row.count(2)?;
            queue.allows_gap = row.opt_int(3)?.is_some();
            queue.base = row.count(4)?.saturating_sub(queue.last);
        }
    }
    let mut rows = Vec::new();
    for (index, unit) in units.iter().enumerate() {
        for (message, predicted) in incoming(unit) {
            let Some(queue) = queues.get_mut(&(&message.peer, &message.epoch)) else {
                continue;
            };
            let number = queue.base.saturating_add(message.sequence);
            if predicted.is_some_and(|predicted| predicted != number) {
                let peer = message.peer.clone();
                let sequence = message.sequence;
                let rejection = RejectionError::Mispredicted { peer, sequence };
                return Err(BatchError::Unit(index, rejection));
            }
            // An earlier unit may have stored a buffered message. Consuming it then needs its row.
            if message.sequence <= queue.last {
                if predicted.is_none() {
                    committed[index].received.push(ReceiveOutcome::Duplicate);
                }
                continue;
            }
            // The first message seen in an epoch may have any sequence number, because earlier
            // messages went to a predecessor of this database. The same applies to messages
            // received between a backup and its restore.
            let may_skip = queue.last == 0 || queue.allows_gap;
            if !may_skip && message.sequence != queue.last + 1 {
                let peer = message.peer.clone();
                let last = queue.last;
                let found = message.sequence;
                let gap = RejectionError::SequenceGap { peer, last, found };
                return Err(BatchError::Unit(index, gap));
            }
            if queue.last == 0 && queue.base > 0 {
                tracing::warn!(
                    peer = %message.peer,
                    "the peer's message queue has a new epoch because its database was \
                     restored from a backup or recreated. Sessions that the peer has lost fail \
                     when the peer recovers"
                );
                evict_epochs(batch, &message.peer).await?;
            }
            let stored = int(number)
                .map_err(|error| BatchError::Unit(index, RejectionError::Database(error)))?;
            queue.last = message.sequence;
            queue.allows_gap = false;
            queue.changed = true;
            let id = InboxId { peer: message.peer.clone(), sequence: number };
            if !consumed.remove(&id) {
                let envelope = &*message.envelope;
                let partitions = mask(message.partitions);
                rows.extend(values![&message.peer, stored, envelope, partitions]);
            }
            if predicted.is_none() {
                committed[index].received.push(ReceiveOutcome::Accepted(id));
            }
        }
    }
    let mut sequence_rows = Vec::new();
    let mut last_numbers: BTreeMap<&X500Name, u64> = BTreeMap::new();
    for ((peer, epoch), queue) in queues.iter().filter(|(_, queue)| queue.changed) {
        sequence_rows.extend(values![*peer, *epoch, int(queue.last)?, int(queue.base)?]);
        let last_number = last_numbers.entry(*peer).or_default();
        *last_number = (*last_number).max(queue.base + queue.last);
    }
    let mut witnesses: BTreeMap<&X500Name, &[u8]> = BTreeMap::new();
    for (peer, witness) in units.iter().flat_map(|unit| &unit.witnesses) {
        witnesses.insert(peer, witness);
    }
    let mut peer_rows = Vec::new();
    for (peer, last_number) in last_numbers {
        let witness = witnesses.get(peer).map(|witness| witness.to_vec());
        peer_rows.extend(values![peer, int(last_number)?, witness]);
    }
    let turn = values![int(batch.turn)?];
    batch.defer_write(&WRITE_PEERS, &turn, peer_rows);
    let now = [batch.now()];
    batch.defer_write(&WRITE_SEQUENCES, &now, sequence_rows);
    batch.defer_write(&INSERT_INBOX, &now, rows);
    Ok(())
}

/// Makes room for a new epoch of `peer` by deleting its least recently used ones.
async fn evict_epochs(batch: &mut Batch<'_>, peer: &X500Name) -> Result<(), Error> {
    let operation = "deleting old epochs of a peer's queue";
    let sql = "DELETE FROM inbound_epochs WHERE peer = $1 AND epoch NOT IN
                   (SELECT m.epoch FROM inbound_epochs m WHERE m.peer = $1
                    ORDER BY m.base + m.sequence DESC LIMIT $2)";
    let parameters = values![peer, MAX_EPOCHS_PER_PEER - 1];
    batch.connection.execute(operation, sql, parameters).await?;
    Ok(())
}

/// A queued SQL write that deletes from the inbox the messages that have been processed.
pub(super) struct PendingDeletion {
    expected: u64,
    deleted: WriteHandle,
}

impl PendingDeletion {
    /// Checks that every consumed message was still in the inbox. A missing message has already
    /// been processed, and processing it again must not be committed.
    pub(super) fn check(&self, batch: &Batch<'_>) -> Result<(), BatchError> {
        match self.expected.checked_sub(batch.affected_rows(self.deleted)) {
            Some(0) | None => Ok(()),
            Some(count) => {
                Err(BatchError::UnidentifiedUnit(RejectionError::AlreadyConsumed { count }))
            }
        }
    }
}

/// Deletes the messages `ids` from the inbox, and applies the partial consumptions of `units`.
pub(super) async fn consume(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    ids: BTreeSet<&InboxId>,
) -> Result<PendingDeletion, BatchError> {
    consume_in_partitions(batch, units).await?;
    let mut rows = Vec::new();
    for id in &ids {
        rows.extend(values![id.peer.as_str(), int(id.sequence)?]);
    }
    Ok(PendingDeletion {
        expected: ids.len() as u64,
        deleted: batch.defer_write(&DELETE_INBOX, &[], rows),
    })
}

/// Removes partitions from messages, and deletes the messages that have none left. Only resets
/// belong to several partitions. They are rare, so they are written one at a time.
async fn consume_in_partitions(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    let operation = "consuming a message in some partitions";
    let update = "UPDATE inbox SET partitions = partitions & ~CAST($3 AS BIGINT)
                  WHERE peer = $1 AND sequence = $2 AND (partitions & $3) = $3";
    let delete = "DELETE FROM inbox WHERE peer = $1 AND sequence = $2 AND partitions = 0";
    for (index, unit) in units.iter().enumerate() {
        for (id, partitions) in &unit.consumed_in {
            batch.flush_deferred().await?;
            let connection = &mut *batch.connection;
            let sequence = int(id.sequence)?;
            let parameters = values![&id.peer, sequence, mask(*partitions)];
            if connection.execute(operation, update, parameters).await? == 0 {
                let rejection = RejectionError::AlreadyConsumed { count: 1 };
                return Err(BatchError::Unit(index, rejection));
            }
            let parameters = values![&id.peer, sequence];
            connection.execute(operation, delete, parameters).await?;
        }
    }
    Ok(())
}

/// Returns the messages that `units` send, each with the index of its unit.
fn outgoing<'a>(
    units: &'a [Arc<PreparedUnit>],
    responses: &'a [Vec<Outgoing>],
) -> Vec<(usize, &'a Outgoing)> {
    let mut messages = Vec::new();
    for (index, (unit, responses)) in units.iter().zip(responses).enumerate() {
        let own = unit.outgoing.iter().chain(responses);
        messages.extend(own.map(|message| (index, message)));
    }
    messages
}

/// The number of outgoing messages for each peer, and the statement that reserves their numbers.
pub(super) struct OutboxNumbers<'a> {
    counts: BTreeMap<&'a X500Name, u64>,
    reserved: ReadHandle,
}

/// Queues the statement that reserves the outbox sequence numbers that [`send`] assigns.
pub(super) fn reserve_numbers<'a>(
    batch: &mut Batch<'_>,
    units: &'a [Arc<PreparedUnit>],
    responses: &'a [Vec<Outgoing>],
) -> Result<OutboxNumbers<'a>, Error> {
    let mut counts: BTreeMap<&X500Name, u64> = BTreeMap::new();
    for (_, message) in outgoing(units, responses) {
        *counts.entry(&message.peer).or_default() += 1;
    }
    let mut rows = Vec::new();
    for (peer, count) in &counts {
        rows.extend(values![peer.as_str(), int(*count)?]);
    }
    let turn = values![int(batch.turn)?];
    let reserved = batch.defer_read(&NUMBER_OUTBOX, &turn, rows);
    Ok(OutboxNumbers { counts, reserved })
}

pub(super) async fn send(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    responses: &[Vec<Outgoing>],
    OutboxNumbers { counts, reserved }: OutboxNumbers<'_>,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let mut numbers: BTreeMap<String, (Epoch, u64)> = BTreeMap::new();
    for row in batch.rows(reserved).await? {
        numbers.insert(row.text(0)?, (row.epoch(1)?, row.count(2)?));
    }
    // Derive the first sequence number of this batch from each peer's new last sequence number.
    let mut next: BTreeMap<&X500Name, (Epoch, u64)> = BTreeMap::new();
    for (peer, count) in counts {
        let (epoch, last) = numbers.get(peer.as_str()).copied().ok_or_else(|| {
            let reason = "no sequence numbers were allocated";
            Error::corrupt(format!("outbox of {peer}"), reason)
        })?;
        next.insert(peer, (epoch, last - count + 1));
    }
    let mut rows = Vec::new();
    for (index, message) in outgoing(units, responses) {
        let Some((epoch, number)) = next.get_mut(&message.peer) else {
            continue;
        };
        let sequence = *number;
        *number += 1;
        rows.extend(values![&message.peer, int(sequence)?, &*message.envelope]);
        committed[index].outgoing.push(Queued {
            peer: message.peer.clone(),
            sequence,
            epoch: *epoch,
            envelope: message.envelope.clone(),
        });
    }
    batch.defer_write(&INSERT_OUTBOX, &[batch.now()], rows);
    Ok(())
}

pub(super) async fn replace(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    let mut rows = Vec::new();
    for (number, message) in units.iter().flat_map(|unit| &unit.replaced) {
        rows.extend(values![&message.peer, int(*number)?, &*message.envelope]);
    }
    let operation = "replacing messages";
    batch.write(operation, &REPLACE_OUTBOX, &[], rows).await?;
    Ok(())
}

pub(super) fn settle(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut highest: BTreeMap<&X500Name, u64> = BTreeMap::new();
    for (peer, up_to) in units.iter().flat_map(|unit| &unit.settled) {
        let current = highest.entry(peer).or_default();
        *current = (*current).max(*up_to);
    }
    let mut rows = Vec::new();
    for (peer, up_to) in highest {
        // `i64::MAX` covers every sequence number that can have been assigned.
        rows.extend(values![peer, i64::try_from(up_to).unwrap_or(i64::MAX)]);
    }
    batch.defer_write(&DELETE_OUTBOX, &[], rows);
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_SEQUENCES,
        &WRITE_SEQUENCES,
        &WRITE_PEERS,
        &INSERT_INBOX,
        &DELETE_INBOX,
        &NUMBER_OUTBOX,
        &INSERT_OUTBOX,
        &REPLACE_OUTBOX,
        &DELETE_OUTBOX,
    ]
}
