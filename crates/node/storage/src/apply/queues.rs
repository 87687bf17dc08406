//! Writes the inbox and the outbox. Assigns sequence numbers to the messages of each stream,
//! and deduplicates incoming ones.
//!
//! Any writer may add to any stream, but one usually adds many messages in a row. It therefore
//! remembers the streams' rows. Each update requires the row's previous number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_flow::{InboxId, Partition, StreamId};
use quorate_identity::{SecureHash, X500Name};

use super::{Batch, BatchError, ReadHandle};
use crate::changes::Topic;
use crate::columns::id_rows;
use crate::error::Error;
use crate::prepare::{BufferedMessage, Outgoing, PreparedUnit};
use crate::sql::{Step, Value, batch, int, values};
use crate::unit::{Committed, Epoch, Queued, ReceiveOutcome, Received, RejectionError};

const READING: &str = "reading the message streams";
const RECEIVING: &str = "writing the inbox";
const SENDING: &str = "writing the outbox";

/// Maximum number of one stream's epochs in which duplicates are detected. A peer starts an epoch
/// only when its database is restored, so only a hostile peer resends messages of an older one.
const MAX_EPOCHS_PER_STREAM: usize = 16;

/// The inbox numbers that an instance skips if it changes the epoch of another instance's stream. Until
/// the owner notices, it may give them to buffered messages of the previous epoch.
const SKIPPED_NUMBERS: u64 = 1 << 24;

batch!(READ_INBOUND, 0, [whom: Text],
    "SELECT s.peer, s.partition_id, s.epoch, s.sequence, s.resumes, s.last_number,
         s.run_connection, s.run_start
     FROM {rows} JOIN inbound_streams s ON s.peer = {key d.whom}");
batch!(READ_FORMER_EPOCHS, 0, [whom: Text],
    "SELECT f.peer, f.partition_id, f.epoch, f.sequence, f.resumes, f.ended_at
     FROM {rows} JOIN former_epochs f ON f.peer = {key d.whom}");
batch!(READ_OUTBOUND, 0, [whom: Text],
    "SELECT s.peer, s.partition_id, s.epoch, s.last_sequence
     FROM {rows} JOIN outbound_streams s ON s.peer = {key d.whom}");

batch!(INSERT_INBOUND, 0,
    [whom: Text, part: Int, number: Int, id: Bytes, sent: Int, proof: Bytes, other: Int,
        link: Bytes, since: Int],
    "INSERT INTO inbound_streams (peer, partition_id, last_number, epoch, sequence, witness,
         by_non_owner, resumes, stored_at, run_connection, run_start)
     SELECT d.whom, d.part, d.number, d.id, d.sent, d.proof, d.other, 0, {start}, d.link, d.since
     FROM {rows} WHERE true ON CONFLICT (peer, partition_id) DO NOTHING");
batch!(UPDATE_INBOUND, 0,
    [whom: Text, part: Int, number: Int, id: Bytes, sent: Int, proof: Bytes, other: Int,
        link: Bytes, since: Int, old: Int],
    "UPDATE inbound_streams SET last_number = d.number, epoch = d.id, sequence = d.sent,
         witness = COALESCE(d.proof, witness), by_non_owner = d.other, resumes = 0,
         stored_at = {start}, run_connection = d.link, run_start = d.since
     FROM {rows} WHERE peer = {key d.whom} AND partition_id = d.part AND last_number = d.old");
batch!(DELETE_FORMER_EPOCHS, 0, [whom: Text, part: Int, id: Bytes],
    delete "former_epochs", ["peer", "partition_id", "epoch"],
    "peer = {key d.whom} AND partition_id = d.part AND epoch = d.id");
batch!(INSERT_FORMER_EPOCHS, 0, [whom: Text, part: Int, id: Bytes, sent: Int, gap: Int],
    "INSERT INTO former_epochs (peer, partition_id, epoch, sequence, resumes, ended_at)
     SELECT d.whom, d.part, d.id, d.sent, d.gap, {start} FROM {rows}");
batch!(INSERT_INBOX, 0, [whom: Text, part: Int, number: Int, id: Bytes, sent: Int, content: Bytes],
    "INSERT INTO inbox (peer, partition_id, sequence, epoch, sent_sequence, envelope, received_at)
     SELECT d.whom, d.part, d.number, d.id, d.sent, d.content, {start} FROM {rows} WHERE true
     ON CONFLICT (peer, partition_id, sequence) DO NOTHING");
// Deletes the second copy of a buffered message. The owner has dispatched the message as `number`,
// but another instance has stored it under a higher one.
batch!(DELETE_RENUMBERED, 0, [whom: Text, part: Int, number: Int, id: Bytes, sent: Int],
    delete "inbox", ["peer", "partition_id", "sequence"],
    "peer = {key d.whom} AND partition_id = d.part AND sequence > d.number
         AND epoch = d.id AND sent_sequence = d.sent");
batch!(DELETE_INBOX, 0, [whom: Text, part: Int, number: Int],
    delete "inbox", ["peer", "partition_id", "sequence"],
    "peer = {key d.whom} AND partition_id = d.part AND sequence = d.number");

batch!(INSERT_OUTBOUND, 0, [whom: Text, part: Int, id: Bytes, number: Int, other: Int],
    "INSERT INTO outbound_streams (peer, partition_id, epoch, last_sequence, by_non_owner)
     SELECT d.whom, d.part, d.id, d.number, d.other
     FROM {rows} WHERE true ON CONFLICT (peer, partition_id) DO NOTHING");
batch!(UPDATE_OUTBOUND, 0, [whom: Text, part: Int, id: Bytes, number: Int, other: Int, old: Int],
    "UPDATE outbound_streams SET last_sequence = d.number, by_non_owner = d.other FROM {rows}
     WHERE peer = {key d.whom} AND partition_id = d.part AND epoch = d.id
         AND last_sequence = d.old");
batch!(INSERT_OUTBOX, 0, [whom: Text, part: Int, number: Int, id: Bytes, content: Bytes],
    "INSERT INTO outbox (peer, partition_id, sequence, epoch, envelope, enqueued_at)
     SELECT d.whom, d.part, d.number, d.id, d.content, {start} FROM {rows}");
batch!(REPLACE_OUTBOX, 0, [whom: Text, part: Int, number: Int, content: Bytes],
    "UPDATE outbox SET envelope = d.content FROM {rows}
     WHERE peer = {key d.whom} AND partition_id = d.part AND sequence = d.number");
batch!(DELETE_OUTBOX, 0, [whom: Text, part: Int, up_to: Int],
    delete "outbox", ["peer", "partition_id", "sequence"],
    "peer = {key d.whom} AND partition_id = d.part AND sequence <= d.up_to");

/// The rows of all streams to and from one peer.
#[derive(Default)]
pub(super) struct PeerStreams {
    inbound: BTreeMap<Partition, InboundStream>,
    /// The epoch and the last sequence number of each stream.
    outbound: BTreeMap<Partition, (Epoch, u64)>,
}

#[derive(Default)]
struct InboundStream {
    /// The inbox sequence number of the last message, or 0 if the stream has no row.
    last_number: u64,
    /// The epochs in the order of their last messages.
    epochs: Vec<EpochEnd>,
    run: Option<Run>,
}

/// The last messages of a stream, which are consecutive and were all stored from one connection.
#[derive(Clone, Copy)]
struct Run {
    connection: [u8; 8],
    /// The sequence number of the first one.
    start: u64,
}

/// The last message that was received in one epoch (incarnation) of a peer's stream.
struct EpochEnd {
    epoch: Epoch,
    sequence: u64,
    /// Whether the local database was restored from a backup since that message, so that the next
    /// one may skip sequence numbers.
    allows_gap: bool,
    /// When another epoch followed, if that was read from the database.
    ended_at: Option<i64>,
}

/// What a batch has changed in an inbound stream.
struct InboundChange<'a> {
    previous_number: u64,
    witness: Option<&'a [u8]>,
    /// The epochs that have ended, become current or been forgotten. The rows of the others stay as
    /// they are, so they keep their times, and one that a cleanup has deleted does not return.
    changed_epochs: BTreeSet<Epoch>,
    /// Whether the owner may not have read all messages that another instance has stored.
    has_unread: bool,
}

impl InboundStream {
    /// Returns whether `message` is new. It is a duplicate otherwise.
    fn is_new(&self, message: &Received) -> Result<bool, RejectionError> {
        // The first message seen in an epoch may have any sequence number, because earlier messages
        // went to a predecessor of this database. The same applies to messages received between a
        // backup and its restore.
        let Some(end) = self.epochs.iter().find(|end| end.epoch == message.epoch) else {
            return Ok(true);
        };
        let stream = || message.stream.clone();
        let found = message.sequence;
        if found <= end.sequence {
            return match message.is_repeat || self.is_in_run(message) {
                true => Ok(false),
                false => Err(RejectionError::UnexpectedDuplicate { stream: stream(), found }),
            };
        }
        match end.allows_gap || found == end.sequence + 1 {
            true => Ok(true),
            false => {
                Err(RejectionError::SequenceGap { stream: stream(), last: end.sequence, found })
            }
        }
    }

    /// Returns the stream's run, if that has the connection and the epoch of `message`.
    fn run_of(&self, message: &Received) -> Option<Run> {
        let has_epoch = self.epochs.last().is_some_and(|end| end.epoch == message.epoch);
        self.run.filter(|run| has_epoch && Some(run.connection) == message.connection)
    }

    /// Returns whether the duplicate `message` was stored from its own connection. That happens when a
    /// forwarder stores a message because its owner is slow, and both try.
    fn is_in_run(&self, message: &Received) -> bool {
        self.run_of(message).is_some_and(|run| message.sequence >= run.start)
    }

    fn is_unknown(&self, message: &Received) -> bool {
        !self
            .epochs
            .iter()
            .any(|end| end.epoch == message.epoch && end.sequence >= message.sequence)
    }

    /// Gives `message` the next inbox number. Adds the epochs whose rows change to `changed`.
    fn append(&mut self, message: &Received, is_owner: bool, changed: &mut BTreeSet<Epoch>) {
        let Received { epoch, mut sequence, connection, .. } = *message;
        let last = self.epochs.iter().find(|end| end.epoch == epoch).map(|end| end.sequence);
        self.run = match self.run_of(message) {
            Some(run) if last.is_some_and(|last| last + 1 == sequence) => Some(run),
            // The message is not the stream's last, so it cannot start a run.
            _ if last >= Some(sequence) => None,
            _ => connection.map(|connection| Run { connection, start: sequence }),
        };
        if let Some(ended) = self.epochs.last().filter(|end| end.epoch != epoch) {
            changed.extend([ended.epoch, epoch]);
            if !is_owner {
                self.last_number += SKIPPED_NUMBERS;
            }
        }
        if let Some(index) = self.epochs.iter().position(|end| end.epoch == epoch) {
            // A buffered message can be older if its sender has equivocated.
            sequence = sequence.max(self.epochs.remove(index).sequence);
        }
        self.epochs.push(EpochEnd { epoch, sequence, allows_gap: false, ended_at: None });
        if self.epochs.len() > MAX_EPOCHS_PER_STREAM {
            changed.insert(self.epochs.remove(0).epoch);
        }
        self.last_number += 1;
    }
}

/// Returns the messages that a unit receives. A buffered one comes with its entry in the buffer.
fn incoming(unit: &PreparedUnit) -> impl Iterator<Item = (&Received, Option<&BufferedMessage>)> {
    let buffered = unit.buffered.iter();
    let buffered = buffered.map(|buffered| (&buffered.message, Some(&**buffered)));
    buffered.chain(unit.received.iter().map(|message| (message, None)))
}

fn key(stream: &StreamId) -> Vec<Value> {
    values![&stream.peer, stream.partition]
}

/// Returns the inbox row of `message` without its envelope.
fn inbox_row(message: &Received, number: u64) -> Result<Vec<Value>, Error> {
    let mut row = key(&message.stream);
    row.extend(values![int(number)?, &message.epoch, int(message.sequence)?]);
    Ok(row)
}

/// The queued reads of the streams of some peers.
pub(super) struct StreamReads {
    peers: BTreeSet<X500Name>,
    inbound: ReadHandle,
    former_epochs: ReadHandle,
    outbound: ReadHandle,
}

impl StreamReads {
    /// Queues the reads for those peers of `units` that the writer does not remember.
    pub(super) fn of_units(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Self {
        let received = units.iter().flat_map(|unit| incoming(unit)).map(|(it, _)| &it.stream);
        let sent = units.iter().flat_map(|unit| &unit.outgoing).map(|it| &it.stream);
        Self::queue(batch, received.chain(sent))
    }

    fn queue<'a>(batch: &mut Batch<'_>, streams: impl Iterator<Item = &'a StreamId>) -> Self {
        let mut peers = BTreeSet::new();
        for StreamId { peer, .. } in streams {
            if batch.learned.peers.contains_key(peer) {
                continue;
            }
            match batch.predictions.take_peer(peer) {
                Some(streams) => drop(batch.learned.peers.insert(peer.clone(), streams)),
                None => drop(peers.insert(peer.clone())),
            }
        }
        let mut read =
            |statement| batch.read(Step::batch(READING, statement, Vec::new(), id_rows(&peers)));
        // The epochs come second. If a commit lands in between, the stream's number is then stale.
        let inbound = read(&READ_INBOUND);
        let former_epochs = read(&READ_FORMER_EPOCHS);
        let outbound = read(&READ_OUTBOUND);
        Self { peers, inbound, former_epochs, outbound }
    }

    /// Makes the streams available to the batch, and returns the peers that were read.
    async fn load(self, batch: &mut Batch<'_>) -> Result<BTreeSet<X500Name>, Error> {
        let mut peers: BTreeMap<String, PeerStreams> = BTreeMap::new();
        let former = batch.rows(self.former_epochs).await?.into_iter().map(|row| (row, false));
        let current = batch.rows(self.inbound).await?.into_iter().map(|row| (row, true));
        for (row, is_current) in former.chain(current) {
            let streams = peers.entry(row.text(0)?).or_default();
            let stream = streams.inbound.entry(row.partition(1)?).or_default();
            let epoch = row.epoch(2)?;
            let ended_at = (!is_current).then_some(row.int(5)?);
            let allows_gap = row.int(4)? != 0;
            stream.epochs.retain(|end| end.epoch != epoch);
            stream.epochs.push(EpochEnd { epoch, sequence: row.count(3)?, allows_gap, ended_at });
            stream.epochs.sort_by_key(|end| end.ended_at.unwrap_or(i64::MAX));
            if is_current {
                stream.last_number = row.count(5)?;
                if row.opt_int(7)?.is_some() {
                    let connection = row.array(6, "connection id")?;
                    stream.run = Some(Run { connection, start: row.count(7)? });
                }
            }
        }
        for row in batch.rows(self.outbound).await? {
            let streams = peers.entry(row.text(0)?).or_default();
            streams.outbound.insert(row.partition(1)?, (row.epoch(2)?, row.count(3)?));
        }
        for peer in &self.peers {
            let streams = peers.remove(peer.as_str()).unwrap_or_default();
            batch.learned.peers.insert(peer.clone(), streams);
        }
        Ok(self.peers)
    }
}

fn streams_of<'a>(batch: &'a mut Batch<'_>, peer: &X500Name) -> &'a mut PeerStreams {
    batch.learned.peers.get_mut(peer).expect("the streams of each peer are loaded before their use")
}

/// Advances the inbound streams, adds their new messages to the inbox, and deletes the consumed
/// ones. A message that is both new and consumed gets no row.
pub(super) async fn receive(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    reads: StreamReads,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let read_peers = reads.load(batch).await?;
    let mut consumed = BTreeSet::new();
    for (index, unit) in units.iter().enumerate() {
        if !unit.consumed.iter().all(|id| consumed.insert(id)) {
            return Err(BatchError::Unit(index, RejectionError::AlreadyConsumed));
        }
    }
    let mut changes: BTreeMap<&StreamId, InboundChange<'_>> = BTreeMap::new();
    let mut inserted = Vec::new();
    let mut renumbered = Vec::new();
    let mut carried = BTreeSet::new();
    let is_shared = batch.fence.is_shared();
    for (index, unit) in units.iter().enumerate() {
        for (message, buffered) in incoming(unit) {
            let id = &message.stream;
            let predicted = buffered.map(|it| it.number);
            if predicted.is_some_and(|number| !carried.insert((id, number))) {
                continue;
            }
            let is_owner = batch.partitions.contains(id.partition);
            let stream = streams_of(batch, &id.peer).inbound.entry(id.partition).or_default();
            let previous_number = stream.last_number;
            let is_new = match predicted {
                None => stream.is_new(message),
                // An earlier unit or another instance may have stored a buffered message. Consuming
                // it then needs its row.
                Some(number) if number <= previous_number + 1 => Ok(number > previous_number),
                Some(_) => Err(RejectionError::Mispredicted {
                    stream: id.clone(),
                    sequence: message.sequence,
                }),
            };
            let is_new = is_new.map_err(|rejection| match read_peers.contains(&id.peer) {
                true => BatchError::Unit(index, rejection),
                // Another instance may have advanced the stream.
                false => BatchError::Conflict,
            })?;
            let is_unwritten = |it: &&BufferedMessage| !it.is_written.load(Ordering::Relaxed);
            // Another instance has either stored this buffered message, or skipped its number.
            let overtaken = buffered.filter(|it| !is_new && is_shared && is_unwritten(it));
            if let Some(buffered) = overtaken {
                inserted.extend(inbox_row(message, buffered.number)?);
                inserted.extend(values![&*message.envelope]);
                // Below this, no change of epoch has skipped numbers, so no second copy exists.
                if previous_number >= SKIPPED_NUMBERS {
                    renumbered.extend(inbox_row(message, buffered.number)?);
                }
            }
            let is_skipped = overtaken.is_some() && stream.is_unknown(message);
            if let Some(buffered) = overtaken.filter(|_| !is_skipped && !stream.is_in_run(message))
            {
                buffered.is_overtaken.store(true, Ordering::Relaxed);
            }
            if !is_new && !is_skipped {
                committed[index]
                    .received
                    .extend(predicted.is_none().then_some(ReceiveOutcome::Duplicate));
                continue;
            }
            int(message.sequence)
                .map_err(|error| BatchError::Unit(index, RejectionError::Database(error)))?;
            let unchanged = InboundChange {
                previous_number,
                witness: None,
                changed_epochs: BTreeSet::new(),
                has_unread: false,
            };
            let change = changes.entry(id).or_insert(unchanged);
            stream.append(message, is_owner, &mut change.changed_epochs);
            change.witness = message.witness.as_deref().or(change.witness);
            if is_skipped {
                // The message has its row already, so the number that it has just taken stays unused.
                change.has_unread = true;
                continue;
            }
            let inbox = InboxId { stream: id.clone(), sequence: stream.last_number };
            if !consumed.remove(&inbox) {
                inserted.extend(inbox_row(message, inbox.sequence)?);
                inserted.extend(values![&*message.envelope]);
            }
            if predicted.is_none() {
                committed[index].received.push(ReceiveOutcome::Accepted(inbox));
            }
        }
    }
    write_inbound_streams(batch, changes)?;
    batch.write(Step::batch(RECEIVING, &INSERT_INBOX, Vec::new(), inserted));
    batch.write(Step::batch(RECEIVING, &DELETE_RENUMBERED, Vec::new(), renumbered));
    let mut deleted = Vec::new();
    for id in consumed {
        deleted.extend(key(&id.stream));
        deleted.push(int(id.sequence)?.into());
    }
    // A missing message has already been processed, and processing it again must not be committed.
    let deletion = Step::batch(RECEIVING, &DELETE_INBOX, Vec::new(), deleted).requiring_each();
    batch.write_or(deletion, BatchError::UnidentifiedUnit(RejectionError::AlreadyConsumed));
    Ok(())
}

fn write_inbound_streams(
    batch: &mut Batch<'_>,
    changes: BTreeMap<&StreamId, InboundChange<'_>>,
) -> Result<(), Error> {
    let mut inserted = Vec::new();
    let mut updated = Vec::new();
    let mut outdated_epochs = Vec::new();
    let mut former_epochs = Vec::new();
    for (id, change) in changes {
        let by_non_owner = batch.note_stream(id, Topic::Inbox) || change.has_unread;
        let stream = &streams_of(batch, &id.peer).inbound[&id.partition];
        let (current, former) = stream.epochs.split_last().expect("the stream has a new message");
        let rows = if change.previous_number == 0 { &mut inserted } else { &mut updated };
        rows.extend(key(id));
        rows.extend(values![int(stream.last_number)?, &current.epoch, int(current.sequence)?]);
        rows.extend(values![change.witness.map(<[u8]>::to_vec), by_non_owner]);
        let run_start = stream.run.map(|run| int(run.start)).transpose()?;
        rows.extend(values![stream.run.map(|run| run.connection.to_vec()), run_start]);
        if change.previous_number > 0 {
            rows.push(int(change.previous_number)?.into());
        }
        for epoch in &change.changed_epochs {
            outdated_epochs.extend(key(id));
            outdated_epochs.extend(values![epoch]);
            if let Some(end) = former.iter().find(|end| end.epoch == *epoch) {
                former_epochs.extend(key(id));
                former_epochs.extend(values![epoch, int(end.sequence)?, end.allows_gap]);
            }
        }
    }
    batch.write(Step::batch(RECEIVING, &INSERT_INBOUND, Vec::new(), inserted).requiring_each());
    batch.write(Step::batch(RECEIVING, &UPDATE_INBOUND, Vec::new(), updated).requiring_each());
    batch.write(Step::batch(RECEIVING, &DELETE_FORMER_EPOCHS, Vec::new(), outdated_epochs));
    batch.write(Step::batch(RECEIVING, &INSERT_FORMER_EPOCHS, Vec::new(), former_epochs));
    Ok(())
}

/// Queues the messages of `units`, each followed by its notary's `responses`.
pub(super) async fn send(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    responses: &[Vec<Outgoing>],
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let reads = StreamReads::queue(batch, responses.iter().flatten().map(|it| &it.stream));
    reads.load(batch).await?;
    let log = batch.position.log;
    let mut previous: BTreeMap<&StreamId, u64> = BTreeMap::new();
    let mut messages = Vec::new();
    for ((unit, responses), committed) in units.iter().zip(responses).zip(committed) {
        for Outgoing { stream, envelope } in unit.outgoing.iter().chain(responses) {
            let outbound = streams_of(batch, &stream.peer).outbound.entry(stream.partition);
            let (epoch, last) = outbound.or_insert_with(|| (first_epoch(&log, stream), 0));
            previous.entry(stream).or_insert(*last);
            *last += 1;
            messages.extend(key(stream));
            messages.extend(values![int(*last)?, &*epoch, &**envelope]);
            committed.outgoing.push(Queued {
                stream: stream.clone(),
                sequence: *last,
                epoch: *epoch,
                envelope: envelope.clone(),
            });
        }
    }
    let mut inserted = Vec::new();
    let mut updated = Vec::new();
    for (stream, previous) in previous {
        let by_non_owner = batch.note_stream(stream, Topic::Outbox);
        let (epoch, last) = streams_of(batch, &stream.peer).outbound[&stream.partition];
        let rows = if previous == 0 { &mut inserted } else { &mut updated };
        rows.extend(key(stream));
        rows.extend(values![&epoch, int(last)?, by_non_owner]);
        if previous > 0 {
            rows.push(int(previous)?.into());
        }
    }
    batch.write(Step::batch(SENDING, &INSERT_OUTBOUND, Vec::new(), inserted).requiring_each());
    batch.write(Step::batch(SENDING, &UPDATE_OUTBOUND, Vec::new(), updated).requiring_each());
    batch.write(Step::batch(SENDING, &INSERT_OUTBOX, Vec::new(), messages));
    Ok(())
}

/// Derives the epoch of a new stream from the random id of the writer's commit log. A copy of the
/// database, or one that was rolled back, creates the stream in another log.
fn first_epoch(log: &[u8; 16], stream: &StreamId) -> Epoch {
    let parts =
        [b"quorate epoch", &log[..], &[stream.partition.index()], stream.peer.as_str().as_bytes()];
    let hash = SecureHash::sha256_parts(&parts);
    *hash.as_bytes().first_chunk().expect("a hash is longer than an epoch")
}

/// Replaces queued messages, and deletes those that peers have accepted.
pub(super) fn replace_and_settle(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), Error> {
    let mut replaced = Vec::new();
    for (number, message) in units.iter().flat_map(|unit| &unit.replaced) {
        replaced.extend(key(&message.stream));
        replaced.extend(values![int(*number)?, &*message.envelope]);
    }
    batch.write(Step::batch(SENDING, &REPLACE_OUTBOX, Vec::new(), replaced));
    let mut highest: BTreeMap<&StreamId, u64> = BTreeMap::new();
    for (stream, up_to) in units.iter().flat_map(|unit| &unit.settled) {
        let current = highest.entry(stream).or_default();
        *current = (*current).max(*up_to);
    }
    let mut settled = Vec::new();
    for (stream, up_to) in highest {
        settled.extend(key(stream));
        // `i64::MAX` covers every sequence number that can have been assigned.
        settled.push(i64::try_from(up_to).unwrap_or(i64::MAX).into());
    }
    batch.write(Step::batch(SENDING, &DELETE_OUTBOX, Vec::new(), settled));
    Ok(())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_INBOUND,
        &READ_FORMER_EPOCHS,
        &READ_OUTBOUND,
        &INSERT_INBOUND,
        &UPDATE_INBOUND,
        &DELETE_FORMER_EPOCHS,
        &INSERT_FORMER_EPOCHS,
        &INSERT_INBOX,
        &DELETE_RENUMBERED,
        &DELETE_INBOX,
        &INSERT_OUTBOUND,
        &UPDATE_OUTBOUND,
        &INSERT_OUTBOX,
        &REPLACE_OUTBOX,
        &DELETE_OUTBOX,
    ]
}
