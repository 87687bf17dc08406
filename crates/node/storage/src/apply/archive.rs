//! Prunes archived history, and imports it again. See [`crate::archive`].

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::Timestamp;

use super::pins::COUNT_PINS;
use super::states::{self, StateChange};
use super::{BatchError, Control};
use crate::archived::{Import, Pruning, RunId};
use crate::columns::{id_rows, visibility_code};
use crate::error::Error;
use crate::feed::FeedRevision;
use crate::sql::{Value, batch, int, values};
use crate::unit::RejectionError;

const PRUNING: &str = "pruning archived history";

// `$1` is the cutoff.
batch!(READ_IN_USE, 1, [item: Bytes],
    &format!("SELECT d.item FROM {{rows}} WHERE {} > 0
         OR (SELECT t.recorded_at FROM transactions t WHERE t.tx_id = d.item) >= $1",
        COUNT_PINS.replace("{item}", "d.item")));
batch!(WRITE_ATTACHMENT_TOMBSTONES, 1, [file: Bytes],
    "INSERT INTO archived_attachments (id, archive) SELECT d.file, $1 FROM {rows} WHERE true
     ON CONFLICT (id) DO UPDATE SET archive = excluded.archive");
batch!(READ_STATES, 0, [tx: Bytes],
    "SELECT v.tx_id, v.idx, v.consumed_seq FROM {rows} JOIN vault_states v ON v.tx_id = {key d.tx}
     WHERE v.state IS NOT NULL");
// A transaction that arrived again has inherited the visibility of its tombstone.
batch!(WRITE_TOMBSTONES, 1, [tx: Bytes, evidence: Bytes],
    "INSERT INTO archived_transactions (tx_id, archive, visibility, states, outputs, first_archive,
         evidence)
     SELECT d.tx, $1, t.visibility,
         (SELECT COUNT(*) FROM vault_states v WHERE v.tx_id = d.tx AND v.state IS NOT NULL),
         (SELECT COALESCE(string_agg(CAST(v.idx AS TEXT) || ',', ''), '') FROM vault_states v
          WHERE v.tx_id = d.tx AND v.state IS NOT NULL),
         $1, d.evidence
     FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}
     WHERE true ON CONFLICT (tx_id) DO UPDATE SET archive = excluded.archive,
         visibility = excluded.visibility, states = archived_transactions.states + excluded.states,
         outputs = archived_transactions.outputs || excluded.outputs");
// A row without content stays, because its state may still be recorded with a higher visibility.
batch!(DELETE_STATES, 0, [tx: Bytes],
    "DELETE FROM vault_states WHERE state IS NOT NULL AND tx_id {in d.tx}");
// A consumer that has arrived again after the pruning has left such a row.
batch!(DELETE_CONSUMPTIONS, 0, [tx: Bytes, number: Int],
    delete "vault_states", ["tx_id", "idx"], "tx_id = {key d.tx} AND idx = d.number");
batch!(DELETE_TRANSACTIONS, 0, [tx: Bytes],
    "DELETE FROM transactions WHERE tx_id {in d.tx}");
// The pieces are deleted afterwards, in small commits.
batch!(DISCARD_CONTENT, 0, [id: Bytes],
    "INSERT INTO attachment_drafts (content_id, staged_bytes, size, written_at, discarded)
     SELECT a.content_id, 0, a.size, 0, 1 FROM {rows} JOIN attachments a ON a.id = {key d.id}");
batch!(DELETE_ATTACHMENTS, 0, [id: Bytes],
    "DELETE FROM attachments WHERE id {in d.id}");

// A later archive may have raised the visibility. A copy that arrived again may be in flight.
// An archive does not store the hidden flag, so every imported transaction is hidden.
batch!(RESTORE_TRANSACTIONS, 1, [tx: Bytes, content: Bytes, sight: Int, recorded: Int],
    "INSERT INTO transactions (tx_id, bytes, status, visibility, recorded_at, generation, hidden)
     SELECT d.tx, d.content, 1, COALESCE(
             (SELECT a.visibility FROM archived_transactions a WHERE a.tx_id = d.tx), d.sight),
         d.recorded, $1, 1
     FROM {rows} WHERE true
     ON CONFLICT (tx_id) DO UPDATE SET bytes = excluded.bytes, status = 1, version = 0
     WHERE transactions.status < 1");
batch!(RESTORE_TIMES, 0, [tx: Bytes, number: Int, produced: Int, consumed: Int],
    "UPDATE vault_states SET recorded_at = d.produced, consumed_at = d.consumed
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number");
batch!(COUNT_RESTORED_STATES, 0, [tx: Bytes, restored: Int],
    "UPDATE archived_transactions SET states = states - d.restored, archive = first_archive
     FROM {rows} WHERE tx_id = {key d.tx}");
batch!(DELETE_TOMBSTONES, 0, [tx: Bytes],
    "DELETE FROM archived_transactions WHERE states < 1 AND tx_id {in d.tx}");

pub(super) async fn open_run(
    control: &mut Control<'_>,
    id: RunId,
    cutoff: Timestamp,
) -> Result<(), Error> {
    let sql = "INSERT INTO archive_runs (singleton, run, cutoff) VALUES (1, $1, $2)
               ON CONFLICT (singleton) DO UPDATE SET run = excluded.run, cutoff = excluded.cutoff";
    let parameters = values![&id.0, cutoff.as_micros()];
    control.connection.execute("starting to archive", sql, parameters).await.map(drop)
}

pub(super) async fn close_run(control: &mut Control<'_>, id: RunId) -> Result<(), Error> {
    let sql = "DELETE FROM archive_runs WHERE run = $1";
    control.connection.execute("ending the archiving", sql, values![&id.0]).await.map(drop)
}

/// Returns the cutoff of a run, which must be the open one.
async fn require_run(control: &mut Control<'_>, id: RunId) -> Result<i64, BatchError> {
    let sql = "SELECT cutoff FROM archive_runs WHERE run = $1";
    let row = control.connection.fetch_one("reading the run of archiving", sql, values![&id.0]);
    Ok(row.await?.ok_or(BatchError::Unit(0, RejectionError::RunClosed))?.int(0)?)
}

/// Rejects the unit if one of its transactions is in use. Returns its attachments that are not.
async fn check_use(control: &mut Control<'_>, pruning: &Pruning) -> Result<Vec<Value>, BatchError> {
    let cutoff = values![require_run(control, pruning.run).await?];
    let ids = id_rows(pruning.transactions.iter().map(|(tx, _)| tx));
    let in_use = control.read(PRUNING, &READ_IN_USE, &cutoff, ids).await?;
    if !in_use.is_empty() {
        let ids = in_use.iter().map(|row| row.tx_id(0)).collect::<Result<_, _>>()?;
        return Err(BatchError::Unit(0, RejectionError::Pinned(ids)));
    }
    let mut unused = BTreeSet::from_iter(pruning.attachments.iter().copied());
    let ids = id_rows(unused.iter().map(|id| id.as_bytes()));
    for row in control.read(PRUNING, &READ_IN_USE, &cutoff, ids).await? {
        unused.remove(&row.attachment_id(0)?);
    }
    Ok(id_rows(unused.iter().map(|id| id.as_bytes())))
}

/// Replaces transactions with tombstones. Returns the number of transactions that were deleted.
pub(super) async fn prune(control: &mut Control<'_>, pruning: &Pruning) -> Result<u64, BatchError> {
    let operation = PRUNING;
    let attachments = check_use(control, pruning).await?;
    let sql = "INSERT INTO archives (id, checksum, created_at, file, instance, pruned)
               SELECT COALESCE(MAX(id), 0) + 1, $1, $2, $3, $4, $5 FROM archives WHERE true
               ON CONFLICT (checksum) DO UPDATE SET pruned = archives.pruned + excluded.pruned
               RETURNING id";
    let parameters = values![
        pruning.checksum.as_bytes(),
        control.now(),
        pruning.file.as_str(),
        control.fence.instance(),
        int(pruning.transactions.len() as u64)?,
    ];
    let row = control.connection.fetch_one(operation, sql, parameters);
    let missing = || Error::corrupt("list of archives", "the new row is missing");
    let archive = values![row.await?.ok_or_else(missing)?.int(0)?];
    let tombstones = pruning.transactions.iter();
    let tombstones = tombstones.flat_map(|(tx, evidence)| values![tx, evidence.clone()]);
    let tombstones = tombstones.collect();
    control.write(operation, &WRITE_TOMBSTONES, &archive, tombstones).await?;

    let ids = id_rows(pruning.transactions.iter().map(|(tx, _)| tx));
    let mut states = Vec::new();
    let mut last_position = None;
    let found = control.read(operation, &READ_STATES, &[], ids.clone());
    for row in found.await? {
        states.extend(values![row.bytes(0)?, row.int(1)?]);
        last_position = last_position.max(row.opt_int(2)?);
    }
    FeedRevision::advance(control.connection, last_position).await?;
    let schemas = control.schemas;
    for mapped in &schemas.mapped {
        let deleted = control.write(operation, &mapped.remove, &[], states.clone());
        deleted.await?;
    }
    control.write(operation, &WRITE_ATTACHMENT_TOMBSTONES, &archive, attachments.clone()).await?;
    control.write(operation, &DISCARD_CONTENT, &[], attachments.clone()).await?;
    for (statement, rows) in [(&DELETE_ATTACHMENTS, attachments), (&DELETE_STATES, ids.clone())] {
        control.write(operation, statement, &[], rows).await?;
    }
    Ok(control.write(operation, &DELETE_TRANSACTIONS, &[], ids).await?)
}

/// Restores pruned transactions. Returns the number of tombstones that were deleted. A tombstone stays
/// while another archive has vault states of its transaction.
pub(super) async fn import(control: &mut Control<'_>, import: &Import) -> Result<u64, BatchError> {
    require_run(control, import.run).await?;
    let operation = "importing archived history";
    let recordings = Vec::from_iter(control.imported.iter().zip(&import.transactions));
    let ids = id_rows(recordings.iter().map(|(prepared, _)| &prepared.tx));
    let mut existing = BTreeSet::new();
    let found = control.read(operation, &READ_STATES, &[], ids.clone());
    for row in found.await? {
        existing.insert(row.state_ref(0)?);
    }
    let mut transactions = Vec::new();
    let mut states = BTreeMap::new();
    let mut times = Vec::new();
    let mut counts = Vec::new();
    let mut last_position = None;
    for (prepared, archived) in &recordings {
        transactions.extend(values![
            &prepared.tx,
            prepared.bytes.as_slice(),
            visibility_code(archived.visibility),
            archived.recorded_at.as_micros(),
        ]);
        let earlier_states = states.len();
        for state in &archived.states {
            let output = prepared.outputs.get(state.index as usize);
            let Some(output) = output.filter(|it| !existing.contains(&it.state.reference)) else {
                continue;
            };
            let restored = StateChange {
                produced: Some((state.produced_position, output)),
                consumed: Some((state.consumed_position, state.consumed_by)),
            };
            states.insert(output.state.reference, restored);
            last_position = last_position.max(Some(state.consumed_position));
            times.extend(values![
                &prepared.tx,
                state.index,
                state.produced_at.as_micros(),
                state.consumed_at.as_micros(),
            ]);
        }
        counts.extend(values![&prepared.tx, int((states.len() - earlier_states) as u64)?]);
    }
    FeedRevision::advance(control.connection, last_position).await?;
    let generation = values![int(control.fence.generation())?];
    control.write(operation, &RESTORE_TRANSACTIONS, &generation, transactions).await?;
    let keys = states.keys().flat_map(|state| values![&state.tx, state.index]);
    control.write(operation, &DELETE_CONSUMPTIONS, &[], keys.collect()).await?;
    let steps = states::write_steps(None, states);
    control.connection.run_steps(steps).await.map_err(|failure| failure.error)?;
    // Those steps have written the current time into the rows.
    control.write(operation, &RESTORE_TIMES, &[], times).await?;
    control.write(operation, &COUNT_RESTORED_STATES, &[], counts).await?;
    Ok(control.write(operation, &DELETE_TOMBSTONES, &[], ids).await?)
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_IN_USE,
        &WRITE_ATTACHMENT_TOMBSTONES,
        &READ_STATES,
        &WRITE_TOMBSTONES,
        &DELETE_STATES,
        &DELETE_CONSUMPTIONS,
        &DELETE_TRANSACTIONS,
        &DISCARD_CONTENT,
        &DELETE_ATTACHMENTS,
        &RESTORE_TRANSACTIONS,
        &RESTORE_TIMES,
        &COUNT_RESTORED_STATES,
        &DELETE_TOMBSTONES,
    ]
}
