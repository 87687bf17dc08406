//! Clears a state's schedule in the first commit of its flow, so that each attempt starts exactly
//! once, and sets it again in the last commit of a flow that fails.
//!
//! A first commit is rejected if the state is consumed or its attempt has already started.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_flow::{Origin, ScheduledRetry};
use quorate_ledger::StateRef;

use super::{Batch, BatchError};
use crate::prepare::PreparedUnit;
use crate::sql::{batch, int, values};
use crate::unit::RejectionError;

// `COALESCE` makes the planner use the primary key instead of the index `vault_due`.
batch!(CLEAR_SCHEDULES, 0, [tx: Bytes, number: Int],
    "UPDATE vault_states SET due_flow = NULL FROM {rows}
     WHERE tx_id = {key d.tx} AND idx = d.number AND status < 1 AND COALESCE(due_flow, '') <> ''
     RETURNING tx_id, idx, COALESCE(due_failures, 0)");
batch!(RESCHEDULE, 0, [tx: Bytes, number: Int, due: Int, flow: Text, failures: Int, paused: Int],
    "UPDATE vault_states
     SET due_at = d.due, due_flow = d.flow, due_failures = d.failures, due_paused = d.paused
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1");
batch!(READ_ATTEMPTS, 0, [tx: Bytes, number: Int],
    "SELECT v.tx_id, v.idx
     FROM {rows} JOIN vault_states v ON v.tx_id = {key d.tx} AND v.idx = d.number
     WHERE v.due_paused = 1 OR (v.due_at IS NOT NULL AND v.due_flow IS NULL)");
batch!(PAUSE_FIRST_ATTEMPTS, 0, [tx: Bytes, number: Int],
    "UPDATE vault_states SET due_paused = 1
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND due_failures IS NULL");

pub(super) async fn unschedule(
    batch: &mut Batch<'_>,
    states: &[StateRef],
) -> Result<(), BatchError> {
    let rows = Vec::from_iter(states.iter().flat_map(|it| values![&it.tx, it.index]));
    batch.read("clearing schedules", &CLEAR_SCHEDULES, &[], rows).await?;
    Ok(())
}

/// Rejects a unit that starts a flow for a state that is no longer scheduled.
pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    let mut starts = Vec::new();
    let mut states = BTreeSet::new();
    for (index, unit) in units.iter().enumerate() {
        for start in unit.steps.iter().flat_map(|step| &step.start) {
            if let Origin::Scheduled { state, attempt } = start.origin {
                starts.push((index, state, attempt.failures));
                states.insert(state);
            }
        }
    }
    let rows = states.iter().flat_map(|it| values![&it.tx, it.index]);
    let read = batch.defer_read(&CLEAR_SCHEDULES, &[], rows.collect());
    let mut cleared = BTreeSet::new();
    for row in batch.rows(read).await? {
        cleared.insert((row.state_ref(0)?, row.count(2)?));
    }
    for (index, state, failures) in starts {
        if !cleared.remove(&(state, failures)) {
            return Err(BatchError::Unit(index, RejectionError::NotScheduled(state)));
        }
    }
    let mut rows = Vec::new();
    for ScheduledRetry { state, schedule, attempt } in units.iter().flat_map(|it| &it.rescheduled) {
        rows.extend(values![&state.tx, state.index]);
        rows.extend(values![schedule.due_at.as_micros(), schedule.flow.as_str()]);
        rows.extend(values![int(attempt.failures)?, attempt.starts_paused]);
    }
    // Not deferred: the batch may also consume the state, and PostgreSQL applies only one of two
    // updates of a row in a combined statement.
    batch.write("rescheduling failed flows", &RESCHEDULE, &[], rows).await?;
    Ok(())
}

/// Makes the flow of a moved or upgraded state start paused, if that of the replaced state has
/// started without failing, or would have started paused. The deferred writes must have run.
///
/// A peer could otherwise make the flow pay twice. Dropping the schedule instead would let the peer
/// cancel the activity, by replacing the state while its flow runs.
pub(super) async fn pause_replacements(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    let operation = "pausing the flows of replaced states";
    // One transaction at a time, because the next may replace its outputs.
    for recording in units.iter().flat_map(|unit| &unit.recordings) {
        let wire = recording.transaction.wire();
        let is_replacement = wire.is_notary_change() || wire.is_contract_upgrade();
        if !is_replacement || recording.outputs.iter().all(|it| it.schedule.is_none()) {
            continue;
        }
        let inputs =
            Vec::from_iter(recording.inputs.iter().flat_map(|it| values![&it.tx, it.index]));
        let mut attempted = BTreeSet::new();
        for row in batch.read(operation, &READ_ATTEMPTS, &[], inputs).await? {
            attempted.insert(row.state_ref(0)?);
        }
        let mut outputs = Vec::new();
        for (index, input) in (0_u32..).zip(&recording.inputs) {
            if attempted.contains(input) {
                outputs.extend(values![&recording.tx, index]);
            }
        }
        batch.write(operation, &PAUSE_FIRST_ATTEMPTS, &[], outputs).await?;
    }
    Ok(())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&CLEAR_SCHEDULES, &RESCHEDULE, &READ_ATTEMPTS, &PAUSE_FIRST_ATTEMPTS]
}
