//! Records transactions, in any order of arrival, and derives their effects on the vault.
//!
//! A transaction is stored once. While it is in flight, it does not affect the vault. When it
//! becomes final, its outputs are produced and its inputs consumed (`states`).
//!
//! The new row is merged in memory from the stored one, which the writer remembers, reads or expects
//! to be absent. Each write requires that row's version, so of two concurrent recordings only one
//! changes the vault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_flow::{ClientTag, Finality, Recording, StatesToRecord};
use quorate_ledger::{SignedTransaction, StateRef, TxId};

use super::states::{self, VaultEffect};
use super::{Batch, BatchError, Control, ReadHandle, schedules};
use crate::columns::{id_rows, visibility_code};
use crate::error::Error;
use crate::prepare::{PreparedOutput, PreparedRecording, PreparedUnit};
use crate::sql::{Step, batch, int, values};
use crate::unit::RejectionError;

const RECORDING: &str = "recording transactions";

/// A larger transaction, in bytes, is read before it is written, and is not remembered.
const MAX_PREDICTED_BYTES: usize = 256 * 1024;

// An archived transaction has the status `ABSENT`, but keeps its visibility, so that its outputs
// are not produced again.
batch!(READ_TRANSACTIONS, 0, [tx: Bytes],
    "SELECT d.tx, COALESCE(t.status, -1), COALESCE(t.visibility, a.visibility), t.bytes,
        COALESCE(t.accepted, 0), t.version, COALESCE(t.hidden, 0), a.outputs
     FROM {rows} LEFT JOIN transactions t ON t.tx_id = {key d.tx}
     LEFT JOIN archived_transactions a ON a.tx_id = {key d.tx}
     WHERE COALESCE(t.visibility, a.visibility) IS NOT NULL");
batch!(INSERT_TRANSACTIONS, 2,
    [tx: Bytes, content: Bytes, state: Int, sight: Int, tag: Bytes, agreed: Int, hide: Int,
        tombstone: Int],
    "INSERT INTO transactions (tx_id, bytes, status, visibility, recorded_at, generation, version,
        client_tag, accepted, hidden)
     SELECT d.tx, d.content, d.state, d.sight, {start}, $1, $2, d.tag, d.agreed, d.hide FROM {rows}
     WHERE (SELECT a.visibility FROM archived_transactions a WHERE a.tx_id = d.tx)
         IS NOT DISTINCT FROM d.tombstone
     ON CONFLICT (tx_id) DO NOTHING");
batch!(UPDATE_TRANSACTIONS, 2,
    [tx: Bytes, content: Bytes, state: Int, sight: Int, tag: Bytes, agreed: Int, hide: Int, old: Int],
    "UPDATE transactions SET bytes = d.content, status = d.state, visibility = d.sight,
        recorded_at = {start}, generation = $1, version = $2, accepted = d.agreed,
        client_tag = COALESCE(client_tag, d.tag), hidden = d.hide
     FROM {rows} WHERE tx_id = {key d.tx} AND version = d.old");
// A recording that changes nothing still relies on the row, which must not be voided meanwhile.
batch!(LOCK_TRANSACTIONS, 0, [tx: Bytes, old: Int],
    "UPDATE transactions SET version = version
     FROM {rows} WHERE tx_id = {key d.tx} AND version = d.old");

// In the status of an unconsumed state, 2 is the bit of a forgery, and 4 that of a lost key.
batch!(MARK_FORGED, 0, [tx: Bytes, forged: Int],
    "UPDATE vault_states SET status = (status & 4) + 2 * d.forged
     FROM {rows} WHERE tx_id = {key d.tx} AND status <> 1");
batch!(MARK_KEY_LOST, 0, [tx: Bytes, number: Int, lost: Int],
    "UPDATE vault_states SET status = (status & 2) + 4 * d.lost
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1");
// The new version invalidates what a writer remembers of the row.
batch!(REVIEW_OUTPUTS, 0, [tx: Bytes],
    "UPDATE transactions SET visibility = 0, accepted = 0, version = -1
     FROM {rows} WHERE tx_id = {key d.tx}");
batch!(FORGET_OUTPUTS, 0, [tx: Bytes, number: Int],
    delete "vault_states", ["tx_id", "idx"], "tx_id = {key d.tx} AND idx = d.number AND status <> 1");

batch!(FORGET_TRANSACTIONS, 0, [tx: Bytes, old: Int],
    delete "transactions", ["tx_id"], "tx_id = {key d.tx} AND version = d.old");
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
pub(super) struct TransactionRow {
    stored: Stored,
    status: i64,
    visibility: i64,
    /// The outputs that the node has agreed to keep by recording the transaction as in flight.
    accepted: StatesToRecord,
    is_hidden: bool,
    /// The sorted indexes of the outputs that were pruned from the vault. `visibility` does not imply
    /// them if the node has lost a key since, or if [`review_outputs`] has reset it.
    pruned_outputs: Vec<u32>,
    /// The encoded transaction. It is decoded only if signatures must be merged.
    bytes: Vec<u8>,
    /// The tag to store, unless the row has one.
    client_tag: Option<ClientTag>,
    changed: bool,
}

/// What the database has of a transaction before the batch.
#[derive(Clone, Copy)]
enum Stored {
    /// No row, but perhaps a tombstone with this visibility.
    Absent {
        tombstone: Option<i64>,
    },
    Version(i64),
}

impl TransactionRow {
    /// Returns the row's size in memory, in bytes.
    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.bytes.len() + self.pruned_outputs.len() * size_of::<u32>()
    }
}

/// The stored rows of a batch's transactions. One that is in neither part is expected to be absent.
pub(super) struct RecordingReads {
    remembered: BTreeMap<TxId, TransactionRow>,
    read: ReadHandle,
}

impl RecordingReads {
    pub(super) fn queue(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Self {
        let mut remembered = BTreeMap::new();
        let mut ids = BTreeSet::new();
        for recording in units.iter().flat_map(|unit| &unit.recordings) {
            let tx = recording.tx;
            remembered.extend(batch.predictions.take_transaction(&tx).map(|row| (tx, row)));
            // Voiding an absent transaction writes no row, so no condition would check that.
            if batch.predictions.is_cautious()
                || recording.finality == Finality::Void
                || recording.bytes.len() > MAX_PREDICTED_BYTES
            {
                ids.insert(tx);
            }
        }
        remembered.retain(|tx, _| !ids.contains(tx));
        let read =
            batch.read(Step::batch(RECORDING, &READ_TRANSACTIONS, Vec::new(), id_rows(&ids)));
        Self { remembered, read }
    }

    async fn load(self, batch: &mut Batch<'_>) -> Result<BTreeMap<TxId, TransactionRow>, Error> {
        let mut stored = self.remembered;
        for row in batch.rows(self.read).await? {
            let visibility = row.int(2)?;
            let archived = Stored::Absent { tombstone: Some(visibility) };
            let existing = TransactionRow {
                stored: row.opt_int(5)?.map_or(archived, Stored::Version),
                status: row.int(1)?,
                visibility,
                accepted: row.visibility(4)?,
                is_hidden: row.int(6)? != 0,
                pruned_outputs: parse_indexes(&row.opt_text(7)?.unwrap_or_default())?,
                bytes: row.opt_bytes(3)?.unwrap_or_default(),
                client_tag: None,
                changed: false,
            };
            stored.insert(row.tx_id(0)?, existing);
        }
        Ok(stored)
    }
}

/// Parses a tombstone's column `outputs`, and sorts the result.
fn parse_indexes(column: &str) -> Result<Vec<u32>, Error> {
    let parsed: Result<Vec<u32>, _> = column.split_terminator(',').map(str::parse).collect();
    let mut indexes = parsed.map_err(|error| Error::corrupt("tombstone", error))?;
    indexes.sort_unstable();
    Ok(indexes)
}

/// Stores the ledger transactions of `units`, and applies them to the vault. Returns those that had no
/// row before.
pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    reads: RecordingReads,
) -> Result<BTreeSet<TxId>, BatchError> {
    let mut stored = reads.load(batch).await?;
    let mut effects = Vec::new();
    // The recordings that produce accepted outputs which only the stored row shows to be needed.
    // That is rare, so no ordinary recording prepares them.
    let mut owed = BTreeMap::new();
    let mut void_rows = Vec::new();
    for (index, unit) in units.iter().enumerate() {
        let rejected = |rejection| BatchError::Unit(index, rejection);
        check_step_locks(unit, &stored).map_err(rejected)?;
        for recording in &unit.recordings {
            if recording.finality == Finality::Void
                && let Some(notary) = recording.transaction.wire().notary()
            {
                void_rows.extend(values![&notary.name, &recording.tx]);
            }
            effects.extend(merge(recording, &mut stored).map_err(rejected)?);
            if let Some(row) = stored.get(&recording.tx)
                && row.status == FINAL
                && row.visibility < visibility_code(row.accepted)
            {
                let transaction = recording.transaction.clone();
                let rest = Recording::of_stored(transaction, row.accepted, Finality::Final);
                let rest = PreparedRecording::new(rest, &unit.relevance, batch.written_schemas);
                owed.insert(recording.tx, (index, rest));
            }
        }
    }
    for (index, recording) in owed.values() {
        let effect = merge(recording, &mut stored);
        effects.extend(effect.map_err(|rejection| BatchError::Unit(*index, rejection))?);
    }
    for (state, tx) in units.iter().flat_map(|unit| &unit.consumed_elsewhere) {
        let inputs = std::slice::from_ref(state);
        effects.push(VaultEffect { tx: *tx, inputs, outputs: Vec::new() });
    }
    let is_added =
        |row: &TransactionRow| matches!(row.stored, Stored::Absent { .. }) && row.status != ABSENT;
    let added = stored.iter().filter(|(_, row)| is_added(row)).map(|(tx, _)| *tx).collect();
    write_transactions(batch, stored)?;
    batch.write(Step::batch(RECORDING, &WRITE_VOID, Vec::new(), void_rows));
    // The same step may record a transaction and abandon it.
    let abandoned = BTreeSet::from_iter(units.iter().flat_map(|unit| &unit.abandoned));
    batch.write(Step::batch(RECORDING, &ABANDON, Vec::new(), id_rows(abandoned)));
    // A scheduled flow may start in the batch that consumes its state.
    schedules::apply(batch, units)?;
    states::apply(batch, &effects)?;
    let recordings = units.iter().flat_map(|unit| &unit.recordings);
    schedules::pause_replacements(batch, recordings.chain(owed.values().map(|(_, it)| it)));
    Ok(added)
}

/// Sets or clears the mark of forged states.
pub(super) async fn mark_forged(
    control: &mut Control<'_>,
    transactions: &[TxId],
    is_forged: bool,
) -> Result<(), Error> {
    let rows = Vec::from_iter(transactions.iter().flat_map(|tx| values![tx, is_forged]));
    control.write("marking forged states", &MARK_FORGED, &[], rows).await.map(drop)
}

/// Sets or clears the mark of states whose keys are lost.
pub(super) async fn mark_key_lost(
    control: &mut Control<'_>,
    states: &[StateRef],
    is_lost: bool,
) -> Result<(), Error> {
    let rows = Vec::from_iter(states.iter().flat_map(|it| values![&it.tx, it.index, is_lost]));
    control.write("marking states whose keys are lost", &MARK_KEY_LOST, &[], rows).await.map(drop)
}

/// Makes the next recording of each state's transaction produce its outputs. The vault ignores those
/// that it still has.
pub(super) async fn review_outputs(
    control: &mut Control<'_>,
    states: &[StateRef],
) -> Result<(), Error> {
    let keys = Vec::from_iter(states.iter().flat_map(|it| values![&it.tx, it.index]));
    let schemas = control.schemas;
    for mapped in &schemas.mapped {
        control.write(RECORDING, &mapped.remove, &[], keys.clone()).await?;
    }
    control.write(RECORDING, &FORGET_OUTPUTS, &[], keys).await?;
    let ids = BTreeSet::from_iter(states.iter().map(|it| it.tx));
    control.write(RECORDING, &REVIEW_OUTPUTS, &[], id_rows(&ids)).await.map(drop)
}

fn write_transactions(
    batch: &mut Batch<'_>,
    stored: BTreeMap<TxId, TransactionRow>,
) -> Result<(), Error> {
    let version = batch.version();
    let mut inserted = Vec::new();
    let mut updated = Vec::new();
    let mut unchanged = Vec::new();
    let mut voided = Vec::new();
    for (tx, mut row) in stored {
        let tag = row.client_tag.take().map(|tag| tag.as_bytes().to_vec());
        let accepted = visibility_code(row.accepted);
        let columns = || {
            values![&tx, &row.bytes[..], row.status, row.visibility, tag, accepted, row.is_hidden]
        };
        match (row.stored, row.status) {
            (Stored::Absent { .. }, ABSENT) => {}
            (Stored::Absent { tombstone }, _) => {
                inserted.extend(columns().into_iter().chain([tombstone.into()]));
            }
            (Stored::Version(old), ABSENT) => voided.extend(values![&tx, old]),
            (Stored::Version(old), _) if !row.changed => unchanged.extend(values![&tx, old]),
            (Stored::Version(old), _) => updated.extend(columns().into_iter().chain([old.into()])),
        }
        if std::mem::take(&mut row.changed) {
            row.stored = Stored::Version(version);
        }
        if row.status != ABSENT && row.bytes.len() <= MAX_PREDICTED_BYTES {
            batch.learned.transactions.push((tx, row));
        }
    }
    let scalars = values![int(batch.fence.generation())?, version];
    for step in [
        Step::batch(RECORDING, &LOCK_TRANSACTIONS, Vec::new(), unchanged),
        Step::batch(RECORDING, &FORGET_TRANSACTIONS, Vec::new(), voided),
        Step::batch(RECORDING, &UPDATE_TRANSACTIONS, scalars.clone(), updated),
        Step::batch(RECORDING, &INSERT_TRANSACTIONS, scalars, inserted),
    ] {
        batch.write(step.requiring_each());
    }
    Ok(())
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
        stored: Stored::Absent { tombstone: None },
        status: ABSENT,
        visibility: 0,
        accepted: StatesToRecord::None,
        is_hidden: false,
        pruned_outputs: Vec::new(),
        bytes: Vec::new(),
        client_tag: None,
        changed: true,
    });
    // An offer that is not final may be withdrawn, and other members would then lack the transaction.
    let is_hidden = match existing.status {
        ABSENT => recording.is_hidden,
        _ => existing.is_hidden && (recording.is_hidden || !is_final),
    };
    existing.changed |= is_hidden != existing.is_hidden;
    existing.is_hidden = is_hidden;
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
    let is_new = |output: &&PreparedOutput| {
        is_visible(output, after.1)
            && !is_visible(output, before.1)
            && existing.pruned_outputs.binary_search(&output.state.reference.index).is_err()
    };
    let inputs: &[StateRef] = if becomes_final { &recording.inputs } else { &[] };
    let outputs = recording.outputs.iter();
    Ok(Some(VaultEffect { tx: recording.tx, inputs, outputs: outputs.filter(is_new).collect() }))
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

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_TRANSACTIONS,
        &INSERT_TRANSACTIONS,
        &UPDATE_TRANSACTIONS,
        &LOCK_TRANSACTIONS,
        &FORGET_TRANSACTIONS,
        &WRITE_VOID,
        &ABANDON,
        &MARK_FORGED,
        &MARK_KEY_LOST,
        &REVIEW_OUTPUTS,
        &FORGET_OUTPUTS,
    ]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_identity::SecureHash;
    use tokio::time::Instant;

    use super::*;
    use crate::apply::predictions::{Learned, Predictions};

    #[test]
    fn writer_forgets_the_transactions_that_it_has_not_used_for_minutes() {
        let start = Instant::now();
        let ids = [1, 2, 3].map(|byte| TxId::new(SecureHash::sha256(&[byte])));
        let mut predictions = Predictions::default();
        for (id, seconds) in ids.into_iter().zip([0, 100, 200]) {
            let row = TransactionRow {
                stored: Stored::Version(1),
                status: FINAL,
                visibility: 1,
                accepted: StatesToRecord::None,
                is_hidden: false,
                pruned_outputs: Vec::new(),
                bytes: vec![0; 100],
                client_tag: None,
                changed: false,
            };
            let learned = Learned { transactions: vec![(id, row)], ..Learned::default() };
            predictions.note_commit(learned, start + Duration::from_secs(seconds));
        }
        assert_eq!(ids.map(|id| predictions.take_transaction(&id).is_some()), [false, true, true]);
    }
}
