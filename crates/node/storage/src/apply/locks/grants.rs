//! Writes the soft locks that a batch has chosen, and finds out afterwards which it has got.
//!
//! The candidates were read before the transaction, so another writer may have locked or consumed
//! one since. The request then gets no state. That fails neither its unit nor the batch.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::FlowId;
use quorate_ledger::StateRef;

use crate::apply::Batch;
use crate::error::Error;
use crate::prepare::PreparedLock;
use crate::schemas::Schemas;
use crate::sql::{Row, Step, batch, values};

const WRITING: &str = "writing soft locks";

// Without the condition, the insertion could wait for a long transaction that deletes the lock.
batch!(INSERT, 0, [tx: Bytes, number: Int, flow: Bytes, request: Int],
    "INSERT INTO vault_locks (tx_id, idx, flow_id, seq, locked_at)
     SELECT d.tx, d.number, d.flow, d.request, {start} FROM {rows}
     WHERE (SELECT l.seq FROM vault_locks l WHERE l.tx_id = d.tx AND l.idx = d.number) IS NULL
     ON CONFLICT (tx_id, idx) DO NOTHING");
// Unlike the insertion, this statement sees a commit that the insertion has waited for.
batch!(UNDO_INCOMPLETE, 0, [tx: Bytes, number: Int, flow: Bytes, request: Int],
    delete "vault_locks", ["tx_id", "idx"],
    "flow_id = {key d.flow} AND seq = d.request AND (
         (SELECT l.flow_id FROM vault_locks l WHERE l.tx_id = d.tx AND l.idx = d.number)
             IS DISTINCT FROM d.flow
         OR (SELECT v.status FROM vault_states v WHERE v.tx_id = d.tx AND v.idx = d.number)
             IS DISTINCT FROM 0)");
batch!(READ_GRANTED, 0, [flow: Bytes, request: Int],
    "SELECT d.flow, d.request FROM {rows} WHERE (SELECT l.locked_at FROM vault_locks l
         WHERE l.flow_id = d.flow AND l.seq = d.request LIMIT 1) IS NOT NULL");

/// A flow, and the number of its soft lock request.
pub(in crate::apply) type RequestKey = (FlowId, u32);

/// Decodes the two columns from `first` on.
pub(super) fn request_key(row: &Row, first: usize) -> Result<RequestKey, Error> {
    Ok((row.flow_id(first)?, row.count(first + 1)?.try_into().unwrap_or(u32::MAX)))
}

/// The requests for which a batch inserts locks.
#[derive(Default)]
pub(in crate::apply) struct Grants(BTreeSet<RequestKey>);

impl Grants {
    /// Queues the writes. They must be the batch's last, because other writers may wait for them.
    ///
    /// The `unchecked` requests name states that the batch produces, so no read has checked their criteria.
    pub(super) fn write(
        batch: &mut Batch<'_>,
        locks: &BTreeMap<StateRef, RequestKey>,
        unchecked: &[&PreparedLock],
    ) -> Self {
        let mut rows = Vec::new();
        for (state, (flow, seq)) in locks {
            rows.extend(values![&state.tx, state.index, flow, *seq]);
        }
        batch.write(Step::batch(WRITING, &INSERT, Vec::new(), rows.clone()));
        batch.write(Step::batch(WRITING, &UNDO_INCOMPLETE, Vec::new(), rows));
        for request in unchecked {
            batch.write(undo_unless_matching(batch.schemas, request));
        }
        Self(locks.values().copied().collect())
    }

    /// Returns the query for [`lost`](Self::lost). It can follow the writes or their commit, because
    /// only a flow's own writer releases its locks.
    pub(in crate::apply) fn query(&self) -> Step {
        let rows = self.0.iter().flat_map(|(flow, seq)| values![flow, *seq]);
        Step::batch("reading soft locks", &READ_GRANTED, Vec::new(), rows.collect())
    }

    /// Returns the requests that have got no state.
    pub(in crate::apply) fn lost(&self, granted: &[Row]) -> Result<BTreeSet<RequestKey>, Error> {
        let mut lost = self.0.clone();
        for row in granted {
            lost.remove(&request_key(row, 0)?);
        }
        Ok(lost)
    }
}

/// Returns the step that removes the locks of `request`, unless all its named states meet its criteria.
fn undo_unless_matching(schemas: &Schemas, request: &PreparedLock) -> Step {
    let mut filter = request.filter.clone();
    // The criteria apply to the states as they were before the request.
    filter.ignore_locks_of(request.flow, request.seq);
    let states = filter.named_states(schemas, request.named());
    let matching = filter.scan(schemas, "v.idx", &states, "v.status < 1");
    let count = filter.bind(BTreeSet::from_iter(request.named()).len() as i64);
    let flow = schemas.engine.expand(&format!("{{key {}}}", filter.bind(request.flow.as_bytes())));
    let seq = filter.bind(request.seq);
    let sql = format!(
        "DELETE FROM vault_locks WHERE flow_id = {flow} AND seq = {seq}
             AND (SELECT COUNT(*) FROM ({matching}) AS matching) <> {count}"
    );
    Step::dynamic(WRITING, sql, filter.into_values())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&INSERT, &UNDO_INCOMPLETE, &READ_GRANTED]
}
