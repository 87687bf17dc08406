//! Writes distribution records.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::{Direction, Distribution};

use super::Batch;
use crate::columns::visibility_code;
use crate::prepare::PreparedUnit;
use crate::sql::{Step, batch, values};

batch!(WRITE_DISTRIBUTIONS, 1,
    [tx: Bytes, peer: Text, seq: Int, sent: Int, visibility: Int, tag: Bytes],
    "INSERT INTO distributions (tx_id, peer, seq, sent, visibility, client_tag)
     SELECT d.tx, d.peer, {start} * $1 + d.seq, d.sent, d.visibility, d.tag
     FROM {rows} WHERE true
     ON CONFLICT (tx_id, peer) DO UPDATE SET sent = distributions.sent | excluded.sent,
        visibility = CASE WHEN excluded.visibility > distributions.visibility
            THEN excluded.visibility ELSE distributions.visibility END,
        client_tag = COALESCE(distributions.client_tag, excluded.client_tag)");

/// A record's position is the start of its commit in microseconds multiplied by this, plus its index
/// in the batch. A counter would make all writers wait for each other. If the clock goes back,
/// recovery merely fetches more backchain.
pub(crate) const POSITIONS_PER_MICROSECOND: i64 = 1_024;

pub(super) fn apply(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    // One statement must not update a row twice.
    let mut merged: BTreeMap<_, (i64, Distribution)> = BTreeMap::new();
    let records = units.iter().flat_map(|unit| &unit.distributions);
    for (new, index) in records.zip(0..) {
        let entry = merged.entry((new.tx, &new.peer));
        let (_, record) = entry.or_insert_with(|| (index, new.clone()));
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
    let scale = values![POSITIONS_PER_MICROSECOND];
    batch.write(Step::batch("writing distribution records", &WRITE_DISTRIBUTIONS, scale, rows));
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&WRITE_DISTRIBUTIONS]
}
