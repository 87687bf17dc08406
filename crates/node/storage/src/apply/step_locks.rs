//! Handles the soft locks that share a database transaction with a flow's step.

use std::sync::Arc;

use quorate_ledger::StateAndRef;

use super::Batch;
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::sql::{batch, values};
use crate::unit::{Committed, LockError};

batch!(WRITE_LOCKS, 1, [tx: Bytes, number: Int, flow: Bytes, request: Int],
    "INSERT INTO vault_locks (tx_id, idx, flow_id, seq, locked_at)
     SELECT d.tx, d.number, d.flow, d.request, $1 FROM {rows} WHERE true");

/// Writes the locks that steps hold on states which they produce themselves. They must be flushed
/// before any request selects states.
pub(super) fn write_held(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut rows = Vec::new();
    let steps = units.iter().flat_map(|unit| &unit.steps);
    for step in steps.filter(|step| step.outcome.is_none()) {
        for (state, seq) in &step.locked {
            rows.extend(values![&state.tx, state.index, &step.flow, *seq]);
        }
    }
    batch.defer_write(&WRITE_LOCKS, &[batch.now()], rows);
}

/// Returns `separate` followed by the requests of the units. A separate request is served first,
/// because it has usually been tried before.
pub(super) fn all_requests(
    separate: &[Arc<PreparedLock>],
    units: &[Arc<PreparedUnit>],
) -> Vec<Arc<PreparedLock>> {
    let of_units = units.iter().flat_map(|unit| &unit.lock);
    separate.iter().chain(of_units).cloned().collect()
}

/// Moves the results for the units' requests from the end of `results` to `committed`.
pub(super) fn move_results(
    results: &mut Vec<Result<Vec<StateAndRef>, LockError>>,
    units: &[Arc<PreparedUnit>],
    committed: &mut [Committed],
) {
    for (unit, committed) in units.iter().zip(committed).rev() {
        if unit.lock.is_some() {
            committed.locked = results.pop().and_then(Result::ok);
        }
    }
}
