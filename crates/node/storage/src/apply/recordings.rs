//! Records transactions and applies them to the vault, in any order of arrival.
//!
//! A transaction is stored once. While it is in flight, it does not affect the vault. When it
//! becomes final, its outputs are produced and its inputs consumed. The consumption of an input
//! that the vault does not hold is remembered, because the producing transaction may be recorded
//! later and its output must then be marked as consumed. Each transaction that changes the vault
//! gets one position in the stream of vault updates. A consumption that is applied late, when the
//! producing transaction arrives, gets its own position after that transaction.
//!
//! An update that is too large for one response is split into parts with consecutive positions. All
//! other updates are separated by a gap, from which readers derive [`VaultUpdate::more`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{ClientTag, Finality, Recording, StatesToRecord};
use quorate_ledger::vault::{Cursor, VaultUpdate, page_length};
use quorate_ledger::{HashedTxId, SignedTransaction, StateRef, TxId};

use super::{Batch, BatchError, ReadHandle};
use crate::columns::{id_rows, visibility_code};
use crate::error::Error;
use crate::prepare::{PreparedOutput, PreparedRecording, PreparedUnit};
use crate::selection_index::IndexEntry;
use crate::sql::{Value, batch, int, values};
use crate::unit::{Committed, RejectionError};

// An archived transaction has the status `ABSENT`, but keeps its visibility, so that its outputs
// are not produced again.
batch!(READ_TRANSACTIONS, 0, [tx: Bytes],
    "SELECT d.tx, COALESCE(t.status, -1), COALESCE(t.visibility, a.visibility), t.bytes,
        COALESCE(t.accepted, 0)
     FROM {rows} LEFT JOIN transactions t ON t.tx_id = {key d.tx}
     LEFT JOIN archived_transactions a ON a.tx_id = {key d.tx}
     WHERE COALESCE(t.visibility, a.visibility) IS NOT NULL");
batch!(WRITE_TRANSACTIONS, 2,
    [tx: Bytes, content: Bytes, state: Int, sight: Int, tag: Bytes, agreed: Int],
    "INSERT INTO transactions (tx_id, bytes, status, visibility, recorded_at, generation, client_tag,
        accepted)
     SELECT d.tx, d.content, d.state, d.sight, $1, $2, d.tag, d.agreed FROM {rows} WHERE true
     ON CONFLICT (tx_id) DO UPDATE SET bytes = excluded.bytes, status = excluded.status,
        visibility = excluded.visibility, recorded_at = excluded.recorded_at,
        generation = excluded.generation, accepted = excluded.accepted,
        client_tag = COALESCE(transactions.client_tag, excluded.client_tag)");
batch!(READ_CONSUMPTIONS, 0, [tx: Bytes],
    "SELECT c.tx_id, c.idx, c.consumed_by
     FROM {rows} JOIN vault_consumptions c ON c.tx_id = {key d.tx}");
batch!(WRITE_CONSUMPTIONS, 0, [tx: Bytes, number: Int, consumer: Bytes],
    "INSERT INTO vault_consumptions (tx_id, idx, consumed_by)
     SELECT d.tx, d.number, d.consumer FROM {rows} WHERE true ON CONFLICT (tx_id, idx) DO NOTHING");
batch!(CONSUME, 1, [tx: Bytes, number: Int, consumer: Bytes, place: Int],
    "UPDATE vault_states SET status = 1, consumed_at = $1, consumed_by = d.consumer,
         consumed_seq = d.place
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1");
batch!(READ_UNCONSUMED, 0, [tx: Bytes, number: Int],
    "SELECT v.tx_id, v.idx, v.state
     FROM {rows} JOIN vault_states v ON v.tx_id = {key d.tx} AND v.idx = d.number
         AND v.status <> 1");
batch!(RESERVE_POSITIONS, 0, [counter: Text, added: Int],
    "UPDATE counters SET value = value + d.added FROM {rows} WHERE name = {key d.counter}
     RETURNING value");
// A notary's conflict names the consumer only by its hashed id, which the vault stores until the
// consuming transaction is recorded.
batch!(NAME_CONSUMERS, 0, [tx: Bytes, number: Int, consumer: Bytes, hashed: Bytes],
    "UPDATE vault_states SET consumed_by = d.consumer
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND consumed_by = d.hashed");
batch!(INSERT_STATES, 1, [
        tx: Bytes, number: Int, kind: Text, contract: Text, notary: Text, content: Bytes,
        people: Bytes, state: Int, place: Int, consumed_place: Int, consumed_time: Int,
        consumer: Bytes, pool: Int, subpool: Int, quantity: Int, due: Int, flow: Text,
    ],
    "INSERT INTO vault_states (tx_id, idx, state_type, contract, notary, state, participants,
         status, produced_seq, recorded_at, consumed_seq, consumed_at, consumed_by, pool_key,
         subpool_key, quantity, due_at, due_flow)
     SELECT d.tx, d.number, d.kind, d.contract, d.notary, d.content, d.people, d.state, d.place, $1,
            d.consumed_place, d.consumed_time, d.consumer, d.pool, d.subpool, d.quantity, d.due,
            d.flow
     FROM {rows} WHERE true");

batch!(MARK_FORGED, 0, [tx: Bytes, forged: Int],
    "UPDATE vault_states SET status = CASE WHEN d.forged > 0 THEN 2 ELSE 0 END
     FROM {rows} WHERE tx_id = {key d.tx} AND status <> 1");

batch!(FORGET_TRANSACTIONS, 0, [tx: Bytes],
    "DELETE FROM transactions WHERE status < 1 AND tx_id {in d.tx}");
batch!(WRITE_VOID, 0, [notary: Text, tx: Bytes],
    "INSERT INTO void_transactions (notary, tx_id)
     SELECT d.notary, d.tx FROM {rows} WHERE true ON CONFLICT (notary, tx_id) DO NOTHING");
batch!(ABANDON, 0, [tx: Bytes],
    "UPDATE transactions SET abandoned = 1 FROM {rows} WHERE tx_id = {key d.tx} AND status < 1");

/// The status code for a ledger transaction that is not in the database or is about to be deleted.
const ABSENT: i64 = -1;
const IN_FLIGHT: i64 = 0;
const FINAL: i64 = 1;

/// A ledger transaction's database row, as it will be once the current write batch commits.
struct TransactionRow {
    status: i64,
    visibility: i64,
    /// The outputs that the node has agreed to keep by recording the transaction as in flight.
    accepted: StatesToRecord,
    /// The encoded transaction. It is decoded only if signatures must be merged.
    bytes: Vec<u8>,
    /// The tag to store, unless the row has one.
    client_tag: Option<ClientTag>,
    changed: bool,
}

/// For each final transaction whose accepted outputs are not all in the vault: the index of a unit,
/// and the recording that produces them.
pub(super) type Owed = BTreeMap<TxId, (usize, Recording)>;

/// The states that a transaction consumes and produces in the vault.
struct VaultEffect<'a> {
    unit: usize,
    tx: TxId,
    inputs: &'a [StateRef],
    outputs: Vec<&'a PreparedOutput>,
}

/// A state that this batch inserts into the vault.
pub(super) struct NewState<'a> {
    pub(super) output: &'a PreparedOutput,
    pub(super) position: i64,
    /// If the state is consumed: the position of that vault update, and the consuming transaction.
    pub(super) consumed: Option<(i64, TxId)>,
}

/// The queued reads for a batch's recordings. They cover everything that the recordings can affect,
/// so that none has to wait for the result of another.
pub(super) struct RecordingReads {
    transactions: ReadHandle,
    vault: VaultReads,
}

struct VaultReads {
    /// The outputs that were recorded as consumed before their transactions arrived.
    consumptions: ReadHandle,
    unconsumed_inputs: ReadHandle,
    /// The last of the `position_count` reserved positions in the stream of vault updates.
    last_position: ReadHandle,
    position_count: i64,
}

/// Queues the reads that [`apply`] needs. It reserves as many positions in the stream of vault
/// updates as the units could use, so the stream may have gaps.
pub(super) fn queue_reads(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<RecordingReads, Error> {
    let mut ids = BTreeSet::new();
    let mut producers = BTreeSet::new();
    let mut inputs = BTreeSet::new();
    let mut position_count = 0;
    for unit in units {
        ids.extend(unit.recordings.iter().map(|recording| recording.tx));
        let recordings = unit.recordings.iter();
        for recording in recordings.filter(|recording| recording.finality == Finality::Final) {
            if !recording.outputs.is_empty() {
                producers.insert(recording.tx);
            }
            inputs.extend(&recording.inputs);
            // One position for each state, one gap, and both for each possible late consumption.
            position_count += recording.inputs.len() + 1 + 3 * recording.outputs.len();
        }
        inputs.extend(unit.consumed_elsewhere.iter().map(|(state, _)| state));
        position_count += 2 * unit.consumed_elsewhere.len();
    }
    let position_count = int(position_count as u64)?;
    let counter = match position_count {
        0 => Vec::new(),
        _ => values!["vault", position_count],
    };
    let inputs = inputs.into_iter();
    let inputs = inputs.flat_map(|input: &StateRef| values![&input.tx, input.index]);
    Ok(RecordingReads {
        transactions: batch.defer_read(&READ_TRANSACTIONS, &[], id_rows(&ids)),
        vault: VaultReads {
            consumptions: batch.defer_read(&READ_CONSUMPTIONS, &[], id_rows(&producers)),
            unconsumed_inputs: batch.defer_read(&READ_UNCONSUMED, &[], inputs.collect()),
            last_position: batch.defer_read(&RESERVE_POSITIONS, &[], counter),
            position_count,
        },
    })
}

pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    reads: RecordingReads,
    committed: &mut [Committed],
) -> Result<Owed, BatchError> {
    let (mut effects, owed) = store_transactions(batch, units, reads.transactions).await?;
    for (unit, prepared) in units.iter().enumerate() {
        let consumed = prepared.consumed_elsewhere.iter();
        effects.extend(consumed.map(|(state, tx)| VaultEffect {
            unit,
            tx: *tx,
            inputs: std::slice::from_ref(state),
            outputs: Vec::new(),
        }));
    }
    if !effects.is_empty() {
        update_vault(batch, &effects, reads.vault, committed).await?;
    }
    Ok(owed)
}

/// Produces the outputs that [`apply`] could not, because only the stored row showed that they are
/// needed. That is rare, so no ordinary recording prepares them. The deferred writes must have run.
pub(super) async fn produce_owed(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    owed: Owed,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let mut further = Vec::new();
    further.resize_with(units.len(), PreparedUnit::default);
    for (unit, recording) in owed.into_values() {
        let prepared = PreparedRecording::new(recording, &units[unit].relevance, batch.schemas);
        further[unit].recordings.push(prepared);
    }
    let further = Vec::from_iter(further.into_iter().map(Arc::new));
    let reads = queue_reads(batch, &further)?;
    apply(batch, &further, reads, committed).await?;
    batch.flush_deferred().await?;
    super::schedules::pause_replacements(batch, &further).await
}

/// Marks the in-flight transactions of flows that have ended without a result. The same step may
/// record them, so the deferred writes must have run.
pub(super) async fn abandon(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), Error> {
    let ids: BTreeSet<TxId> = units.iter().flat_map(|unit| &unit.abandoned).copied().collect();
    batch.write("abandoning transactions", &ABANDON, &[], id_rows(&ids)).await.map(drop)
}

/// Sets or clears the mark of forged states. The deferred writes must have run.
pub(super) async fn mark_forged(
    batch: &mut Batch<'_>,
    transactions: &[TxId],
    is_forged: bool,
) -> Result<(), Error> {
    let rows = Vec::from_iter(transactions.iter().flat_map(|tx| values![tx, is_forged]));
    batch.write("marking forged states", &MARK_FORGED, &[], rows).await.map(drop)
}

/// Stores the ledger transactions in the units of work and returns their effects on the vault.
async fn store_transactions<'a>(
    batch: &mut Batch<'_>,
    units: &'a [Arc<PreparedUnit>],
    read: ReadHandle,
) -> Result<(Vec<VaultEffect<'a>>, Owed), BatchError> {
    let operation = "recording transactions";
    let mut stored: BTreeMap<TxId, TransactionRow> = BTreeMap::new();
    for row in batch.rows(read).await? {
        let existing = TransactionRow {
            status: row.int(1)?,
            visibility: row.int(2)?,
            accepted: row.visibility(4)?,
            bytes: row.opt_bytes(3)?.unwrap_or_default(),
            client_tag: None,
            changed: false,
        };
        stored.insert(row.tx_id(0)?, existing);
    }
    let mut effects = Vec::new();
    let mut owed = Owed::new();
    let mut void_rows = Vec::new();
    for (unit, prepared) in units.iter().enumerate() {
        let rejected = |rejection| BatchError::Unit(unit, rejection);
        check_step_locks(prepared, &stored).map_err(rejected)?;
        for recording in &prepared.recordings {
            if recording.finality == Finality::Void
                && let Some(notary) = recording.transaction.wire().notary()
            {
                void_rows.extend(values![&notary.name, &recording.tx]);
            }
            effects.extend(merge(unit, recording, &mut stored).map_err(rejected)?);
            if let Some(row) = stored.get(&recording.tx)
                && row.status == FINAL
                && row.visibility < visibility_code(row.accepted)
            {
                let transaction = recording.transaction.clone();
                let states = row.accepted;
                let rest = Recording { transaction, states, finality: Finality::Final };
                owed.insert(recording.tx, (unit, rest));
            }
        }
    }
    let mut rows = Vec::new();
    let mut voided = Vec::new();
    for (tx, stored) in stored.into_iter().filter(|(_, stored)| stored.changed) {
        if stored.status == ABSENT {
            voided.extend(values![&tx]);
        } else {
            let tag = stored.client_tag.map(|tag| tag.as_bytes().to_vec());
            let accepted = visibility_code(stored.accepted);
            rows.extend(values![
                &tx,
                stored.bytes,
                stored.status,
                stored.visibility,
                tag,
                accepted
            ]);
        }
    }
    let scalars = [batch.now(), int(batch.fence.generation())?.into()];
    batch.defer_write(&WRITE_TRANSACTIONS, &scalars, rows);
    batch.write(operation, &WRITE_VOID, &[], void_rows).await?;
    batch.write(operation, &FORGET_TRANSACTIONS, &[], voided).await?;
    Ok((effects, owed))
}

/// Rejects a step that has locked an output which other flows could already lock or spend.
fn check_step_locks(
    unit: &PreparedUnit,
    stored: &BTreeMap<TxId, TransactionRow>,
) -> Result<(), RejectionError> {
    let mut locked = unit.steps.iter().flat_map(|step| step.locked.keys());
    match locked.find(|state| stored.get(&state.tx).is_some_and(|row| row.status == FINAL)) {
        Some(state) => Err(RejectionError::AlreadyProduced(*state)),
        None => Ok(()),
    }
}

/// Applies a request to record a transaction to the stored rows, and returns any vault changes.
fn merge<'a>(
    unit: usize,
    recording: &'a PreparedRecording,
    stored: &mut BTreeMap<TxId, TransactionRow>,
) -> Result<Option<VaultEffect<'a>>, RejectionError> {
    if recording.finality == Finality::Void {
        if let Some(existing) = stored.get_mut(&recording.tx)
            && existing.status == IN_FLIGHT
        {
            existing.status = ABSENT;
            existing.accepted = StatesToRecord::None;
            existing.changed = true;
        }
        return Ok(None);
    }
    let is_final = recording.finality == Finality::Final;
    let existing = stored.entry(recording.tx).or_insert_with(|| TransactionRow {
        status: ABSENT,
        visibility: 0,
        accepted: StatesToRecord::None,
        bytes: Vec::new(),
        client_tag: None,
        changed: true,
    });
    let accepted = recording.states.max(StatesToRecord::OnlyRelevant);
    if !is_final && existing.accepted < accepted {
        existing.accepted = accepted;
        existing.changed = true;
    }
    let before = (existing.status, existing.visibility);
    let (status, states) = match (is_final, existing.status) {
        // This node has accepted the transaction. If it now returns in a backchain, nothing else
        // would record its states: its flow may have ended, and it is no longer in flight.
        (true, IN_FLIGHT) => (FINAL, recording.states.max(StatesToRecord::OnlyRelevant)),
        (true, _) => (FINAL, recording.states),
        (false, _) => (IN_FLIGHT, StatesToRecord::None),
    };
    let bytes = if existing.status == ABSENT || existing.bytes == recording.bytes {
        recording.bytes.clone()
    } else {
        merge_signatures(recording, &existing.bytes)?
    };
    let after = (before.0.max(status), before.1.max(visibility_code(states)));
    existing.changed |=
        after != before || bytes != existing.bytes || recording.client_tag.is_some();
    existing.client_tag = existing.client_tag.or(recording.client_tag);
    (existing.status, existing.visibility) = after;
    existing.bytes = bytes;
    let becomes_final = is_final && before.0 != FINAL;
    if !becomes_final && after.1 == before.1 {
        return Ok(None);
    }
    let is_visible = |output: &PreparedOutput, visibility: i64| match visibility {
        0 => false,
        1 => output.relevant,
        _ => true,
    };
    // An earlier recording may have produced some of the outputs.
    let is_new =
        |output: &&PreparedOutput| is_visible(output, after.1) && !is_visible(output, before.1);
    let inputs: &[StateRef] = if becomes_final { &recording.inputs } else { &[] };
    let outputs = recording.outputs.iter();
    Ok(Some(VaultEffect {
        unit,
        tx: recording.tx,
        inputs,
        outputs: outputs.filter(is_new).collect(),
    }))
}

fn merge_signatures(
    recording: &PreparedRecording,
    stored: &[u8],
) -> Result<Vec<u8>, RejectionError> {
    let rejected = |reason: String| RejectionError::Transaction { tx: recording.tx, reason };
    let existing =
        SignedTransaction::decode(stored).map_err(|error| rejected(error.to_string()))?;
    let merged = recording.transaction.with_signatures(existing.signatures().iter().cloned());
    merged.map(|merged| merged.encode()).map_err(|error| rejected(error.to_string()))
}

/// Produces and consumes vault states, and adds the resulting vault updates to `committed`.
async fn update_vault(
    batch: &mut Batch<'_>,
    effects: &[VaultEffect<'_>],
    reads: VaultReads,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    let produced: BTreeSet<StateRef> = effects
        .iter()
        .flat_map(|effect| &effect.outputs)
        .map(|output| output.state.reference)
        .collect();
    let mut consumed_before = BTreeMap::new();
    for row in batch.rows(reads.consumptions).await? {
        consumed_before.insert(row.state_ref(0)?, row.tx_id(2)?);
    }
    let row = batch.rows(reads.last_position).await?.pop();
    let corrupt = || Error::corrupt("vault counter", "the row is missing");
    let first = row.ok_or_else(corrupt)?.int(0)? - reads.position_count + 1;
    let mut unconsumed = BTreeMap::new();
    for row in batch.rows(reads.unconsumed_inputs).await? {
        unconsumed.insert(row.state_ref(0)?, row);
    }

    let now = batch.now;
    let empty_update = |tx: TxId| VaultUpdate {
        cursor: Cursor::START,
        tx,
        produced: Vec::new(),
        consumed: Vec::new(),
        recorded_at: now,
        more: false,
    };
    let mut outputs: BTreeMap<StateRef, &PreparedOutput> = BTreeMap::new();
    let mut updates = Vec::new();
    let mut late_updates = Vec::new();
    // The inputs that this batch does not produce, with the index of the first consumer's update.
    let mut stored_inputs: BTreeMap<StateRef, usize> = BTreeMap::new();
    for effect in effects {
        let mut update = empty_update(effect.tx);
        for input in effect.inputs {
            if let Some(output) = outputs.get(input) {
                update.consumed.push(output.state.clone());
            } else if produced.contains(input) {
                // The input is produced later in this batch, so treat it as a consumption that was
                // recorded earlier.
                consumed_before.insert(*input, effect.tx);
            } else {
                stored_inputs.entry(*input).or_insert(updates.len());
            }
        }
        for output in &effect.outputs {
            update.produced.push(output.state.clone());
            if let Some(consumer) = consumed_before.get(&output.state.reference) {
                let mut late = empty_update(*consumer);
                late.consumed.push(output.state.clone());
                late_updates.push((effect.unit, late));
            }
            outputs.insert(output.state.reference, output);
        }
        updates.push((effect.unit, update));
    }

    let mut rows = Vec::new();
    let mut named = Vec::new();
    for (input, index) in stored_inputs {
        let (_, update) = &mut updates[index];
        if let Some(row) = unconsumed.get(&input) {
            update.consumed.push(row.state(0)?);
            continue;
        }
        let hashed = HashedTxId::of(&update.tx).placeholder();
        rows.extend(values![&input.tx, input.index, &update.tx]);
        named.extend(values![&input.tx, input.index, &update.tx, &hashed]);
    }

    let mut new: BTreeMap<StateRef, NewState<'_>> = BTreeMap::new();
    let mut consumed = Vec::new();
    let mut position = first;
    for (unit, update) in updates.into_iter().chain(late_updates) {
        for mut part in split(update) {
            part.cursor = Cursor(position.unsigned_abs());
            for input in part.consumed.iter().map(|state| state.reference) {
                if let Some(state) = new.get_mut(&input) {
                    state.consumed.get_or_insert((position, part.tx));
                } else {
                    consumed.extend(values![&input.tx, input.index, &part.tx, position]);
                }
            }
            for state in &part.produced {
                let output = outputs[&state.reference];
                new.insert(state.reference, NewState { output, position, consumed: None });
            }
            position += if part.more { 1 } else { 2 };
            committed[unit].vault_updates.push(part);
        }
    }
    assert!(position <= first + reads.position_count, "too few vault positions were reserved");
    batch.defer_write(&CONSUME, &[batch.now()], consumed);
    batch.defer_write(&NAME_CONSUMERS, &[], named);
    batch.defer_write(&WRITE_CONSUMPTIONS, &[], rows);
    insert_states(batch, new);
    Ok(())
}

/// Splits an update into parts that each fit into a response, with the consumed states first. An
/// empty update has no parts.
fn split(mut rest: VaultUpdate) -> Vec<VaultUpdate> {
    let states = rest.consumed.iter().chain(&rest.produced);
    let mut sizes = Vec::from_iter(states.map(|it| it.state.encode().len()));
    let mut parts = Vec::new();
    while !sizes.is_empty() {
        let length = page_length(sizes.iter().copied());
        sizes.drain(..length);
        let consumed = Vec::from_iter(rest.consumed.drain(..length.min(rest.consumed.len())));
        let produced = Vec::from_iter(rest.produced.drain(..length - consumed.len()));
        parts.push(VaultUpdate { consumed, produced, more: !sizes.is_empty(), ..rest });
    }
    parts
}

pub(super) fn insert_states(batch: &mut Batch<'_>, new: BTreeMap<StateRef, NewState<'_>>) {
    let mut rows = Vec::new();
    let mut mapped: BTreeMap<usize, Vec<Value>> = BTreeMap::new();
    for (reference, new_state) in new {
        let output = new_state.output;
        let consumed = new_state.consumed;
        let state = &output.state.state;
        rows.extend(values![
            reference.tx.as_bytes(),
            reference.index,
            state.state_type.as_str(),
            state.contract.name.as_str(),
            state.notary.name.as_str(),
            output.bytes.as_slice(),
            output.participants.as_slice(),
            consumed.is_some(),
            new_state.position,
            consumed.map(|(position, _)| position),
            consumed.map(|_| batch.now.as_micros()),
            consumed.map(|(_, tx)| tx.as_bytes().to_vec()),
        ]);
        rows.extend(IndexEntry::columns(output.index_entry));
        let schedule = output.schedule.as_ref();
        let flow = schedule.filter(|_| output.relevant).map(|it| it.flow.clone());
        rows.extend(values![schedule.map(|it| it.due_at.as_micros()), flow]);
        for (schema, row) in &output.rows {
            let rows = mapped.entry(*schema).or_default();
            rows.extend(values![reference.tx.as_bytes(), reference.index]);
            rows.extend(row.iter().cloned());
        }
    }
    batch.defer_write(&INSERT_STATES, &[batch.now()], rows);
    let schemas = batch.schemas;
    for (schema, rows) in mapped {
        batch.defer_write(&schemas.mapped[schema].insert, &[], rows);
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_TRANSACTIONS,
        &WRITE_TRANSACTIONS,
        &FORGET_TRANSACTIONS,
        &WRITE_VOID,
        &ABANDON,
        &READ_CONSUMPTIONS,
        &WRITE_CONSUMPTIONS,
        &CONSUME,
        &READ_UNCONSUMED,
        &RESERVE_POSITIONS,
        &NAME_CONSUMERS,
        &INSERT_STATES,
        &MARK_FORGED,
    ]
}
