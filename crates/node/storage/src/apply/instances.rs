//! Writes what a node's instances exchange: flow changes, requests and responses.

use std::sync::Arc;

use super::{Batch, Control, micros};
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::sql::{Step, int, mask, values};
use crate::unit::InstanceRequest;

const APPEND_CHANGES: &str = "INSERT INTO flow_changes (number, recorded_at, entries, changes)
    SELECT l.block + s.flow_change_offset, {start}, $2, $3 FROM commit_logs l, database_state s
    WHERE l.id = $1 AND s.singleton = 1";

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), Error> {
    let changes: Vec<&Vec<u8>> = units.iter().flat_map(|unit| &unit.flow_changes).collect();
    if !changes.is_empty() {
        let packed = borsh::to_vec(&changes).map_err(|it| Error::corrupt("flow changes", it))?;
        let row = values![&batch.position.log, int(changes.len() as u64)?, packed];
        batch.write(Step::new("writing flow changes", APPEND_CHANGES, row));
    }
    // Requests are rare, so they are written one at a time.
    for request in units.iter().flat_map(|unit| &unit.instance_requests) {
        write_request(batch, request);
    }
    Ok(())
}

fn write_request(batch: &mut Batch<'_>, request: &InstanceRequest) {
    let statements = match request {
        InstanceRequest::Ask { id, partitions, body, timeout } => {
            let pending = mask(*partitions);
            vec![
                (
                    "DELETE FROM instance_requests WHERE expires_at < {start}",
                    values![],
                ),
                (
                    "INSERT INTO instance_requests (request_id, answered, pending, expires_at, body)
                     VALUES ($1, 0, $2, {start} + $3, $4)",
                    values![id, pending, micros(*timeout), body.as_slice()],
                ),
            ]
        }
        InstanceRequest::Respond { id, partitions, body } => {
            let answered = mask(*partitions);
            vec![
                // During a handover, two instances may respond for the same partitions.
                (
                    "UPDATE instance_requests SET pending = pending
                     WHERE request_id = $1 AND answered = 0",
                    values![id],
                ),
                (
                    "INSERT INTO instance_requests (request_id, answered, pending, expires_at, body)
                     SELECT request_id, $2, 0, expires_at, $3 FROM instance_requests
                     WHERE request_id = $1 AND (pending & $2) <> 0",
                    values![id, answered, body.as_slice()],
                ),
                (
                    "UPDATE instance_requests SET pending = pending & $2
                     WHERE request_id = $1 AND answered = 0",
                    values![id, !answered],
                ),
            ]
        }
    };
    for (sql, parameters) in statements {
        batch.write(Step::new("writing a request between instances", sql, parameters));
    }
}

/// Deletes all flow changes and requests. Later changes get higher numbers than any that was issued
/// before the restore, so that old cursors become invalid.
pub(super) async fn forget_after_restore(control: &mut Control<'_>) -> Result<(), Error> {
    for sql in [
        "DELETE FROM flow_changes",
        "DELETE FROM instance_requests",
        // The numbers start at a time in microseconds, and rise by less than one per microsecond.
        // They are therefore below `valid_from`, the time of the restore, unless the clock has gone
        // back. A lower offset would then hide the newest distribution records.
        "UPDATE database_state SET flow_changes_deleted = valid_from, flow_change_offset = (
             SELECT MAX(candidate) FROM (
                 SELECT flow_change_offset AS candidate FROM database_state
                 UNION ALL SELECT valid_from - (
                     SELECT MAX(block) FROM commit_logs WHERE is_latest = 1) FROM database_state
             ) AS bounds)",
    ] {
        let operation = "recording the restore from a backup";
        control.connection.execute(operation, sql, values![]).await?;
    }
    Ok(())
}
