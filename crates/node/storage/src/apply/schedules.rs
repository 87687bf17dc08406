//! Clears a state's schedule in the first commit of its flow, so that the flow starts exactly once.
//!
//! The commit is rejected if the state is consumed or its schedule is already cleared.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_flow::Origin;

use super::{Batch, BatchError};
use crate::prepare::PreparedUnit;
use crate::sql::{batch, values};
use crate::unit::RejectionError;

// `COALESCE` makes the planner use the primary key instead of the index `vault_due`.
batch!(CLEAR_SCHEDULES, 0, [tx: Bytes, number: Int],
    "UPDATE vault_states SET due_flow = NULL FROM {rows}
     WHERE tx_id = d.tx AND idx = d.number AND status < 1 AND COALESCE(due_flow, '') <> ''
     RETURNING tx_id, idx");

/// Rejects a unit that starts a flow for a state that is no longer scheduled.
pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    let mut starts = Vec::new();
    let mut states = BTreeSet::new();
    for (index, unit) in units.iter().enumerate() {
        states.extend(unit.unscheduled.iter().copied());
        for start in unit.steps.iter().flat_map(|step| &step.start) {
            if let Origin::Scheduled { state } = start.origin {
                starts.push((index, state));
                states.insert(state);
            }
        }
    }
    let rows = states.iter().flat_map(|it| values![&it.tx, it.index]);
    let read = batch.defer_read(&CLEAR_SCHEDULES, &[], rows.collect());
    let mut cleared = BTreeSet::new();
    for row in batch.rows(read).await? {
        cleared.insert(row.state_ref(0)?);
    }
    match starts.into_iter().find(|(_, state)| !cleared.remove(state)) {
        Some((index, state)) => Err(BatchError::Unit(index, RejectionError::NotScheduled(state))),
        None => Ok(()),
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&CLEAR_SCHEDULES]
}
