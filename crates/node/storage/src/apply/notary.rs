//! Decides notarisation requests, so that a state is consumed at most once and a repeated request
//! gets the same result.
//!
//! The entries of all units are decided in order, against the stored data and the earlier decisions
//! in the same database transaction. The number of statements does not depend on the number of
//! entries.
//!
//! Several notary workers may share one database, each under its own lease. The write turn
//! serialises their transactions, so what a worker reads still holds when it commits. Primary keys
//! alone would not ensure this for reference states, which are only read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_ledger::{ConsumingTx, StateRef, TxId};

use super::{Batch, BatchError};
use crate::columns::id_rows;
use crate::prepare::{Outgoing, PreparedUnit};
use crate::sql::{batch, values};
use crate::unit::{Committed, NotaryEntry, NotaryResult, RejectionError};

batch!(READ_COMMITTED, 0, [tx: Bytes],
    "SELECT n.tx_id FROM {rows} JOIN notary_transactions n ON n.tx_id = d.tx");
batch!(READ_SPENT, 0, [tx: Bytes, number: Int],
    "SELECT n.tx_id, n.idx, n.consumed_by
     FROM {rows} JOIN notary_states n ON n.tx_id = d.tx AND n.idx = d.number");
batch!(INSERT_STATES, 0, [tx: Bytes, number: Int, consumer: Bytes],
    "INSERT INTO notary_states (tx_id, idx, consumed_by)
     SELECT d.tx, d.number, d.consumer FROM {rows} WHERE true");
batch!(INSERT_TRANSACTIONS, 1, [tx: Bytes, requester: Text, evidence: Bytes],
    "INSERT INTO notary_transactions (tx_id, requester, request_signature, committed_at)
     SELECT d.tx, d.requester, d.evidence, $1 FROM {rows} WHERE true");

pub(super) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    committed: &mut [Committed],
    responses: &mut [Vec<Outgoing>],
) -> Result<(), BatchError> {
    let requests = || {
        let commits = units.iter().filter_map(|unit| unit.notary.as_ref());
        commits.flat_map(|notary| &notary.entries)
    };
    if units.iter().all(|unit| unit.notary.is_none()) {
        return Ok(());
    }
    let requested: BTreeSet<TxId> = requests().map(|entry| entry.tx).collect();
    let read_committed = batch.defer_read(&READ_COMMITTED, &[], id_rows(&requested));
    let used: BTreeSet<&StateRef> = requests()
        .flat_map(|entry| entry.inputs.iter().chain(&entry.references))
        .collect();
    let rows = used
        .iter()
        .flat_map(|state| values![state.tx.as_bytes(), state.index])
        .collect();
    let read_spent = batch.defer_read(&READ_SPENT, &[], rows);
    let mut notarised = BTreeSet::new();
    for row in batch.rows(read_committed).await? {
        notarised.insert(row.tx_id(0)?);
    }
    let mut spent: BTreeMap<StateRef, TxId> = BTreeMap::new();
    for row in batch.rows(read_spent).await? {
        spent.insert(row.state_ref(0)?, row.tx_id(2)?);
    }
    let (mut states, mut transactions) = (Vec::new(), Vec::new());
    for (index, unit) in units.iter().enumerate() {
        let Some(notary) = &unit.notary else { continue };
        let mut results = Vec::new();
        for entry in &notary.entries {
            let result = decide(entry, &notarised, &spent);
            if result == NotaryResult::Committed && notarised.insert(entry.tx) {
                for input in &entry.inputs {
                    // A state that a request lists twice is inserted only once.
                    if spent.insert(*input, entry.tx).is_none() {
                        states.extend(values![&input.tx, input.index, &entry.tx]);
                    }
                }
                let signature = entry.request_signature.as_slice();
                transactions.extend(values![&entry.tx, &entry.requester, signature]);
            }
            results.push(result);
        }
        responses[index] = (notary.build_responses)(&results)
            .map_err(|reason| BatchError::Unit(index, RejectionError::ResponseFailed(reason)))?
            .iter()
            .map(Outgoing::new)
            .collect();
        committed[index].notary = results;
    }
    batch.defer_write(&INSERT_STATES, &[], states);
    batch.defer_write(&INSERT_TRANSACTIONS, &[batch.now()], transactions);
    Ok(())
}

fn decide(
    entry: &NotaryEntry,
    notarised: &BTreeSet<TxId>,
    spent: &BTreeMap<StateRef, TxId>,
) -> NotaryResult {
    if notarised.contains(&entry.tx) {
        return NotaryResult::Committed;
    }
    let inputs = entry.inputs.iter().map(|state| (state, false));
    let references = entry.references.iter().map(|state| (state, true));
    let consumed: BTreeMap<StateRef, ConsumingTx> = inputs
        .chain(references)
        .filter_map(|(state, as_reference)| {
            let tx = *spent.get(state)?;
            Some((*state, ConsumingTx::new(tx, as_reference)))
        })
        .collect();
    if !consumed.is_empty() {
        return NotaryResult::Conflict(consumed);
    }
    if !entry.within_time_window {
        return NotaryResult::OutsideTimeWindow;
    }
    NotaryResult::Committed
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_COMMITTED,
        &READ_SPENT,
        &INSERT_STATES,
        &INSERT_TRANSACTIONS,
    ]
}
