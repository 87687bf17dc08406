//! Keeps a run of archiving from pruning what a commit or an unfinished flow relies on (decision 0072).
//!
//! Pruning excludes all writers, so these statements see either all of its effects or none.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_flow::{Finality, Found};
use quorate_ledger::TxId;

use super::{Batch, BatchError};
use crate::columns::id_rows;
use crate::prepare::{PreparedRecording, PreparedUnit};
use crate::sql::{Step, batch, values};
use crate::unit::RejectionError;

const PINNING: &str = "protecting history from archiving";

/// The SQL expression for the number of the pins of `{item}` that count.
pub(super) const COUNT_PINS: &str = "(SELECT COUNT(p.pinned_at) FROM pins p WHERE p.id = {item}
    AND (p.holder = (SELECT o.run FROM archive_runs o WHERE o.singleton = 1)
        OR (SELECT COALESCE(f.finished_at, 0) FROM flows f WHERE f.flow_id = p.holder) = 0))";

batch!(pub(crate) READ_PRUNED, 0, [item: Bytes],
    "SELECT d.item FROM {rows} WHERE CASE
         WHEN (SELECT a.archive FROM archived_transactions a WHERE a.tx_id = d.item) IS NOT NULL
         THEN COALESCE((SELECT t.status FROM transactions t WHERE t.tx_id = d.item), 0) < 1
         WHEN (SELECT b.archive FROM archived_attachments b WHERE b.id = d.item) IS NOT NULL
         THEN (SELECT f.size FROM attachments f WHERE f.id = d.item) IS NULL
         ELSE false END");
// The run does not prune a transaction that is newer than its cutoff, so that needs no pin.
batch!(PIN_FOR_RUN, 0, [item: Bytes],
    "INSERT INTO pins (id, holder, pinned_at)
     SELECT d.item, r.run, {start} FROM archive_runs r CROSS JOIN {rows}
     WHERE r.singleton = 1 AND COALESCE(
         (SELECT t.recorded_at FROM transactions t WHERE t.tx_id = d.item) < r.cutoff, true)
     ON CONFLICT (id, holder) DO NOTHING");
batch!(PIN_FOR_FLOW, 0, [item: Bytes, flow: Bytes],
    "INSERT INTO pins (id, holder, pinned_at) SELECT d.item, d.flow, {start} FROM {rows} WHERE true
     ON CONFLICT (id, holder) DO NOTHING");

/// The ID of a transaction or of an attachment.
type ItemId = [u8; 32];

/// Queues the statements, which must follow those of the transactions and attachments. `added` has the
/// transactions that the batch inserts.
pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>], added: &BTreeSet<TxId>) {
    let mut required = BTreeSet::new();
    let mut used = BTreeSet::new();
    let mut flow_pins = BTreeSet::new();
    for unit in units {
        for recording in &unit.recordings {
            used.insert(*recording.tx.as_bytes());
            used.extend(named_by(recording));
            // A recovery may have to record a transaction before the operator can import its parent.
            if !unit.steps.is_empty() && added.contains(&recording.tx) {
                required.extend(named_by(recording));
            }
        }
        used.extend(unit.distributions.iter().map(|it| *it.tx.as_bytes()));
        used.extend(unit.deliveries.iter().map(|it| *it.tx.as_bytes()));
        used.extend(unit.attachments.iter().map(|it| *it.handle.id.as_bytes()));
        for step in &unit.steps {
            required.extend(items(&step.found));
            if step.outcome.is_none() {
                let unprotected = unprotected_items(&step.found, &unit.recordings);
                flow_pins.extend(unprotected.into_iter().map(|item| (item, step.flow)));
            }
        }
    }
    let check = Step::batch(PINNING, &READ_PRUNED, Vec::new(), id_rows(&required)).requiring(0);
    batch.write_or(check, BatchError::UnidentifiedUnit(RejectionError::Archived));
    batch.write(Step::batch(PINNING, &PIN_FOR_RUN, Vec::new(), id_rows(&used)));
    let rows = flow_pins.iter().flat_map(|(item, flow)| values![item, flow]).collect();
    batch.write(Step::batch(PINNING, &PIN_FOR_FLOW, Vec::new(), rows));
}

/// Returns what a step has found or recorded, unless one of its recordings keeps that in the database. An
/// in-flight transaction and an unconsumed vault state are never archived.
fn unprotected_items(found: &Found, recordings: &[PreparedRecording]) -> BTreeSet<ItemId> {
    let mut unprotected = BTreeSet::from_iter(items(found));
    for recording in recordings.iter().filter(|it| it.finality == Finality::Final) {
        if !recording.keeps_outputs() {
            unprotected.insert(*recording.tx.as_bytes());
        }
    }
    for recording in recordings.iter().filter(|it| it.finality != Finality::Void) {
        for item in named_by(recording) {
            unprotected.remove(&item);
        }
    }
    unprotected
}

fn items(found: &Found) -> impl Iterator<Item = ItemId> {
    let transactions = found.transactions.iter().map(|id| *id.as_bytes());
    transactions.chain(found.attachments.iter().map(|id| *id.as_bytes()))
}

/// Returns the parents and attachments of a transaction.
fn named_by(recording: &PreparedRecording) -> impl Iterator<Item = ItemId> {
    let wire = recording.transaction.wire();
    let parents = wire.inputs().iter().chain(wire.references()).map(|it| *it.tx.as_bytes());
    parents.chain(wire.attachments().iter().map(|id| *id.as_bytes()))
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&PIN_FOR_RUN, &PIN_FOR_FLOW, &READ_PRUNED]
}
