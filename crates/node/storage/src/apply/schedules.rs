//! Clears a state's schedule in the first commit of its flow, so that each attempt starts exactly
//! once, and sets it again in the last commit of a flow that fails.
//!
//! A first commit is rejected if the state is consumed or its attempt has already started.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::{Origin, ScheduledRetry};
use quorate_ledger::StateRef;

use super::{Batch, BatchError, Control};
use crate::prepare::{PreparedRecording, PreparedUnit};
use crate::sql::{Step, batch, int, values};
use crate::unit::RejectionError;

const WRITING: &str = "writing schedules";

// `COALESCE` makes the planner use the primary key instead of the index `vault_due`. Without a
// number of failures, any attempt is cleared.
batch!(CLEAR_SCHEDULES, 0, [tx: Bytes, number: Int, failures: Int],
    "UPDATE vault_states SET due_flow = NULL FROM {rows}
     WHERE tx_id = {key d.tx} AND idx = d.number AND status < 1 AND COALESCE(due_flow, '') <> ''
         AND (d.failures <> COALESCE(due_failures, 0)) IS NOT TRUE");
batch!(RESCHEDULE, 0, [tx: Bytes, number: Int, due: Int, flow: Text, failures: Int, paused: Int],
    "UPDATE vault_states
     SET due_at = d.due, due_flow = d.flow, due_failures = d.failures, due_paused = d.paused
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1");
batch!(PAUSE_REPLACEMENTS, 0, [tx: Bytes, number: Int, old_tx: Bytes, old_number: Int],
    "UPDATE vault_states SET due_paused = 1 FROM {rows}
     WHERE tx_id = {key d.tx} AND idx = d.number AND due_failures IS NULL AND (
         SELECT v.due_paused = 1 OR (v.due_at IS NOT NULL AND v.due_flow IS NULL)
         FROM vault_states v WHERE v.tx_id = d.old_tx AND v.idx = d.old_number)");

pub(super) async fn unschedule(
    control: &mut Control<'_>,
    states: &[StateRef],
) -> Result<(), BatchError> {
    let rows = Vec::from_iter(states.iter().flat_map(|it| values![&it.tx, it.index, None::<i64>]));
    control.write(WRITING, &CLEAR_SCHEDULES, &[], rows).await?;
    Ok(())
}

/// Rejects a unit that starts a flow for a state that is no longer scheduled.
pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), BatchError> {
    let mut starts = BTreeMap::new();
    for (index, unit) in units.iter().enumerate() {
        for start in unit.steps.iter().flat_map(|step| &step.start) {
            if let Origin::Scheduled { state, attempt } = start.origin
                && starts.insert(state, int(attempt.failures)?).is_some()
            {
                return Err(BatchError::Unit(index, RejectionError::NotScheduled(state)));
            }
        }
    }
    if let Some((first, _)) = starts.first_key_value() {
        let rows = starts.iter().flat_map(|(it, failures)| values![&it.tx, it.index, *failures]);
        let clear = Step::batch(WRITING, &CLEAR_SCHEDULES, Vec::new(), rows.collect());
        // The state is accurate once bisection has reduced the batch to one unit.
        let rejection = BatchError::UnidentifiedUnit(RejectionError::NotScheduled(*first));
        batch.write_or(clear.requiring_each(), rejection);
    }
    let mut rows = Vec::new();
    for ScheduledRetry { state, schedule, attempt } in units.iter().flat_map(|it| &it.rescheduled) {
        rows.extend(values![&state.tx, state.index]);
        rows.extend(values![schedule.due_at.as_micros(), schedule.flow.as_str()]);
        rows.extend(values![int(attempt.failures)?, attempt.starts_paused]);
    }
    batch.write(Step::batch(WRITING, &RESCHEDULE, Vec::new(), rows));
    Ok(())
}

/// Makes the flow of a moved or upgraded state start paused, if that of the replaced state has
/// started without failing, or would have started paused. This must follow the states' writes.
///
/// A peer could otherwise make the flow pay twice. Dropping the schedule instead would let the peer
/// cancel the activity, by replacing the state while its flow runs.
pub(super) fn pause_replacements<'a>(
    batch: &mut Batch<'_>,
    recordings: impl Iterator<Item = &'a PreparedRecording>,
) {
    // One transaction at a time, because the next may replace its outputs.
    for recording in recordings {
        let wire = recording.transaction.wire();
        let is_replacement = wire.is_notary_change() || wire.is_contract_upgrade();
        if !is_replacement || recording.outputs.iter().all(|it| it.schedule.is_none()) {
            continue;
        }
        let pairs = (0_u32..).zip(&recording.inputs);
        let rows = pairs.flat_map(|(index, old)| values![&recording.tx, index, &old.tx, old.index]);
        batch.write(Step::batch(WRITING, &PAUSE_REPLACEMENTS, Vec::new(), rows.collect()));
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&CLEAR_SCHEDULES, &RESCHEDULE, &PAUSE_REPLACEMENTS]
}
