//! Writes distribution records.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::{Direction, Distribution};

use super::Batch;
use crate::columns::visibility_code;
use crate::feed::POSITIONS_PER_COMMIT;
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, values};

batch!(WRITE_DISTRIBUTIONS, 2,
    [tx: Bytes, peer: Text, seq: Int, sent: Int, visibility: Int, tag: Bytes],
    "INSERT INTO distributions (tx_id, peer, seq, exchanged_at, sent, visibility, client_tag)
     SELECT d.tx, d.peer, d.seq + $1 * ((SELECT l.block FROM commit_logs l WHERE l.id = $2)
             + (SELECT s.flow_change_offset FROM database_state s WHERE s.singleton = 1)),
         {start}, d.sent, d.visibility, d.tag
     FROM {rows} WHERE true
     ON CONFLICT (tx_id, peer) DO UPDATE SET sent = distributions.sent | excluded.sent,
        visibility = CASE WHEN excluded.visibility > distributions.visibility
            THEN excluded.visibility ELSE distributions.visibility END,
        client_tag = COALESCE(distributions.client_tag, excluded.client_tag)");

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    // One statement must not update a row twice.
    let mut merged: BTreeMap<_, (i64, Distribution)> = BTreeMap::new();
    let records = units.iter().flat_map(|unit| &unit.distributions);
    // In a large commit, neighbours share a position. Recovery then merely fetches more backchain.
    let records_per_position = 1 + records.clone().count() as i64 / POSITIONS_PER_COMMIT;
    for (new, index) in records.zip(0_i64..) {
        let entry = merged.entry((new.tx, &new.peer));
        let (_, record) = entry.or_insert_with(|| (index / records_per_position, new.clone()));
        if new.direction == Direction::Sent {
            record.direction = Direction::Sent;
        }
        record.visibility = record.visibility.max(new.visibility);
        record.client_tag = record.client_tag.or(new.client_tag);
    }
    let mut rows = Vec::new();
    for (position, record) in merged.into_values() {
        rows.extend(values![
            &record.tx,
            &record.peer,
            position,
            record.direction == Direction::Sent,
            visibility_code(record.visibility),
            record.client_tag.map(|tag| tag.as_bytes().to_vec()),
        ]);
    }
    let scalars = values![POSITIONS_PER_COMMIT, &batch.position.log];
    batch.write(Step::batch("writing distribution records", &WRITE_DISTRIBUTIONS, scalars, rows));
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&WRITE_DISTRIBUTIONS]
}
