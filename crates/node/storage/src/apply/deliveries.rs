//! Adds, postpones and deletes deliveries.

use std::sync::Arc;

use quorate_flow::Finality;
use quorate_flow::standard::KEEP_COPY;

use super::{Batch, micros};
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, values};

const OPERATION: &str = "writing deliveries";

/// Puts the late copy of a new transaction before all those of a repair. It is about 100 years.
const HEAD_START_MICROS: i64 = 100 * 365 * 86_400 * 1_000_000;

batch!(ADD, 1, [tx: Bytes, party: Text, responder: Text, head_start: Int],
    // Older transactions are due first, so that the recipient lacks little of each backchain. `$1`
    // is the version of the rows that this commit writes. A transaction that has just been archived
    // cannot be delivered.
    "INSERT INTO deliveries (tx_id, recipient, flow, failures, due_at)
     SELECT d.tx, d.party, d.responder, 0, COALESCE(
         (SELECT t.recorded_at FROM transactions t WHERE t.tx_id = d.tx AND t.version <> $1),
         {start} - d.head_start)
     FROM {rows} WHERE (SELECT t.status FROM transactions t WHERE t.tx_id = d.tx) IS NOT NULL
         OR (SELECT a.archive FROM archived_transactions a WHERE a.tx_id = d.tx) IS NULL
     ON CONFLICT (tx_id, recipient) DO NOTHING");
batch!(DELETE_VOID, 0, [tx: Bytes],
    "DELETE FROM deliveries WHERE tx_id {in d.tx}
         AND (SELECT t.status FROM transactions t WHERE t.tx_id = deliveries.tx_id) IS NULL");

/// Queues the changes, which must follow those of the transactions.
pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut added = Vec::new();
    let mut void = Vec::new();
    for unit in units {
        for delivery in &unit.deliveries {
            let head_start = if delivery.flow == KEEP_COPY { HEAD_START_MICROS } else { 0 };
            added.extend(values![
                &delivery.tx,
                delivery.recipient.to_string(),
                delivery.flow.as_str(),
                head_start
            ]);
        }
        for recording in unit.recordings.iter().filter(|it| it.finality == Finality::Void) {
            void.extend(values![&recording.tx]);
        }
    }
    batch.write(Step::batch(OPERATION, &ADD, values![batch.version()], added));
    batch.write(Step::batch(OPERATION, &DELETE_VOID, Vec::new(), void));
    for unit in units {
        let Some((delivery, retry_delay)) = &unit.delivery_attempt else { continue };
        let mut parameters = values![&delivery.tx, delivery.recipient.to_string()];
        let sql = match retry_delay {
            None => "DELETE FROM deliveries WHERE tx_id = $1 AND recipient = $2",
            Some(delay) => {
                parameters.extend(values![micros(*delay)]);
                "UPDATE deliveries SET failures = failures + 1, due_at = {start} + $3
                 WHERE tx_id = $1 AND recipient = $2"
            }
        };
        batch.write(Step::new(OPERATION, sql, parameters));
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&ADD, &DELETE_VOID]
}
