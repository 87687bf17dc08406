//! Writes what a node's instances exchange: changed topics, flow changes, requests and responses.

use std::sync::Arc;

use super::{Batch, BatchError};
use crate::changes::Topic;
use crate::error::Error;
use crate::prepare::PreparedUnit;
use crate::sql::{batch, int, mask, values};
use crate::unit::InstanceRequest;

batch!(APPEND_CHANGES, 1, [counter: Text, added: Int, content: Bytes],
    "INSERT INTO flow_changes (number, recorded_at, changes)
     SELECT c.value + d.added, $1, d.content
     FROM {rows} JOIN counters c ON c.name = {key d.counter}");
batch!(COUNT_CHANGES, 0, [counter: Text, added: Int],
    "UPDATE counters SET value = value + d.added FROM {rows} WHERE name = {key d.counter}");

batch!(RECORD_TOPICS, 6, [own: Int],
    "UPDATE commit_logs SET inbox = CASE WHEN $1 = 1 THEN commits ELSE inbox END,
         outbox = CASE WHEN $2 = 1 THEN commits ELSE outbox END,
         vault = CASE WHEN $3 = 1 THEN commits ELSE vault END,
         flow_changes = CASE WHEN $4 = 1 THEN commits ELSE flow_changes END,
         requests = CASE WHEN $5 = 1 THEN commits ELSE requests END,
         settings = CASE WHEN $6 = 1 THEN commits ELSE settings END
     FROM {rows} WHERE slot = {key d.own} AND is_latest = 1");

const COUNTER: &str = "flow_changes";

pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    append_changes(batch, units)?;
    if batch.fence.is_shared() {
        batch.defer_write(
            &RECORD_TOPICS,
            &Topic::parameters(units),
            values![batch.fence.slot_parameter()],
        );
    }
    // Requests are rare, so they are written one at a time.
    for request in units.iter().flat_map(|unit| &unit.instance_requests) {
        write_request(batch, request).await?;
    }
    Ok(())
}

/// Writes all changes of the batch as one row. Write transactions take turns, so the numbers have
/// no gaps and follow the commit order.
fn append_changes(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), Error> {
    let changes: Vec<&Vec<u8>> = units.iter().flat_map(|unit| &unit.flow_changes).collect();
    if changes.is_empty() {
        return Ok(());
    }
    let count = int(changes.len() as u64)?;
    let packed = borsh::to_vec(&changes).map_err(|error| Error::corrupt("flow changes", error))?;
    // `APPEND_CHANGES` reads the counter's old value, even if both run as one SQL statement.
    let rows = values![COUNTER, count, packed];
    batch.defer_write(&APPEND_CHANGES, &[batch.now()], rows);
    batch.defer_write(&COUNT_CHANGES, &[], values![COUNTER, count]);
    Ok(())
}

async fn write_request(batch: &mut Batch<'_>, request: &InstanceRequest) -> Result<(), Error> {
    let statements = match request {
        InstanceRequest::Ask { id, partitions, body, timeout } => {
            let timeout = i64::try_from(timeout.as_micros()).unwrap_or(i64::MAX);
            let expires_at = batch.now.as_micros().saturating_add(timeout);
            let pending = mask(*partitions);
            [
                (
                    "DELETE FROM instance_requests WHERE expires_at < $1",
                    vec![batch.now()],
                ),
                (
                    "INSERT INTO instance_requests (request_id, answered, pending, expires_at, body)
                     VALUES ($1, 0, $2, $3, $4)",
                    values![id, pending, expires_at, body.as_slice()],
                ),
            ]
        }
        InstanceRequest::Respond { id, partitions, body } => {
            let answered = mask(*partitions);
            [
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
        let operation = "writing a request between instances";
        batch.connection.execute(operation, sql, parameters).await?;
    }
    Ok(())
}

/// Deletes all flow changes and requests, and advances the change counter past any number that was
/// issued before the restore, so that old cursors become invalid.
pub(super) async fn forget_after_restore(batch: &mut Batch<'_>) -> Result<(), Error> {
    for sql in [
        "DELETE FROM flow_changes",
        "DELETE FROM instance_requests",
        // The counter starts at a time in microseconds, and rises by less than one per microsecond.
        // It is therefore below `valid_from`, the time of the restore.
        "UPDATE counters SET value = (SELECT valid_from FROM database_state)
         WHERE name = 'flow_changes'",
    ] {
        let operation = "recording the restore from a backup";
        batch.connection.execute(operation, sql, values![]).await?;
    }
    Ok(())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&APPEND_CHANGES, &COUNT_CHANGES, &RECORD_TOPICS]
}
