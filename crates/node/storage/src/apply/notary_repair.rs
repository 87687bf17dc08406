//! Rebuilds a notary's spent states from the signed transactions that members hold.
//!
//! A transaction is *proven* once a member has returned it with the notary's signature. A proven
//! transaction overrides an unproven one that spends the same state, which a rolled-back database
//! decided later. Of two proven transactions, the first keeps the state. The other transaction is
//! recorded as a *rival* in both cases, so every double spend is found in any order of arrival.
//!
//! A cancellation that a member returns spends its marker, and is recorded among the rivals too. The
//! marker alone would not show that a member treats the transaction as void, because a late
//! cancellation also spends it. A committed transaction stays committed.

use std::collections::{BTreeMap, BTreeSet};

use quorate_ledger::{NotarisationRequest, StateRef, TxId};

use super::{BatchError, Control};
use crate::sql::{batch, values};
use crate::unit::{NotaryRepair, SignedSpends};

const OPERATION: &str = "rebuilding spent states";

batch!(READ_CONSUMERS, 0, [tx: Bytes, number: Int],
    "SELECT n.tx_id, n.idx, n.consumed_by,
            COALESCE((SELECT t.proven FROM notary_transactions t WHERE t.tx_id = n.consumed_by), 0)
     FROM {rows} JOIN notary_states n ON n.tx_id = {key d.tx} AND n.idx = d.number");
batch!(WRITE_STATES, 0, [tx: Bytes, number: Int, consumer: Bytes],
    "INSERT INTO notary_states (tx_id, idx, consumed_by)
     SELECT d.tx, d.number, d.consumer FROM {rows} WHERE true
     ON CONFLICT (tx_id, idx) DO UPDATE SET consumed_by = excluded.consumed_by");
batch!(DELETE_TRANSACTIONS, 0, [tx: Bytes],
    "DELETE FROM notary_transactions WHERE tx_id {in d.tx}");
// The requester's signature is lost, so the row names the member that returned the transaction.
batch!(WRITE_TRANSACTIONS, 1, [tx: Bytes, requester: Text, evidence: Bytes, proven: Int],
    "INSERT INTO notary_transactions (tx_id, requester, request_signature, committed_at, proven)
     SELECT d.tx, d.requester, d.evidence, $1, d.proven FROM {rows} WHERE true
     ON CONFLICT (tx_id) DO UPDATE SET proven = 1 WHERE excluded.proven = 1");
batch!(WRITE_RIVALS, 0, [tx: Bytes, number: Int, rival: Bytes],
    "INSERT INTO notary_rivals (tx_id, idx, rival)
     SELECT d.tx, d.number, d.rival FROM {rows} WHERE true
     ON CONFLICT (tx_id, idx, rival) DO NOTHING");

/// Runs a repair step. The transaction must exclude all writers.
pub(super) async fn apply(
    control: &mut Control<'_>,
    repair: &NotaryRepair,
) -> Result<(), BatchError> {
    super::notary::check_database_provider(control).await?;
    match repair {
        NotaryRepair::Import(spends) => import(control, spends).await?,
        NotaryRepair::ReleaseOverridden(first_byte) => {
            let sql = "DELETE FROM notary_states WHERE tx_id >= $1 AND tx_id <= $2
                     AND consumed_by IN (SELECT r.rival FROM notary_rivals r WHERE
                         (SELECT 1 FROM notary_transactions t WHERE t.tx_id = r.rival) IS NULL)";
            let mut last = [u8::MAX; 32];
            last[0] = *first_byte;
            let range = values![&[*first_byte], &last];
            control.connection.execute(OPERATION, sql, range).await?;
        }
    }
    Ok(())
}

async fn import(control: &mut Control<'_>, page: &SignedSpends) -> Result<(), BatchError> {
    let used: BTreeSet<&StateRef> = page.spends.values().flatten().collect();
    let rows = used.iter();
    let rows = rows.flat_map(|state| values![&state.tx, state.index]);
    let mut consumers: BTreeMap<StateRef, TxId> = BTreeMap::new();
    let mut proven: BTreeSet<TxId> = BTreeSet::new();
    let stored = control.read(OPERATION, &READ_CONSUMERS, &[], rows.collect());
    for row in stored.await? {
        consumers.insert(row.state_ref(0)?, row.tx_id(2)?);
        if row.int(3)? == 1 {
            proven.insert(row.tx_id(2)?);
        }
    }
    if page.is_proof {
        proven.extend(page.spends.keys());
    }
    let mut written = BTreeMap::new();
    let mut overridden = BTreeSet::new();
    let mut transactions = Vec::new();
    let mut rivals = Vec::new();
    for (tx, inputs) in &page.spends {
        let is_taken = |input: &StateRef| consumers.get(input).is_some_and(|other| other != tx);
        if !page.is_proof && inputs.iter().any(is_taken) {
            continue;
        }
        for input in inputs {
            match consumers.get(input).copied() {
                Some(other) if other == *tx => continue,
                Some(other) if proven.contains(&other) => {
                    rivals.extend(values![&input.tx, input.index, tx]);
                    continue;
                }
                Some(other) => {
                    rivals.extend(values![&input.tx, input.index, &other]);
                    overridden.insert(other);
                }
                None => {}
            }
            consumers.insert(*input, *tx);
            written.insert(*input, *tx);
        }
        let no_signature: &[u8] = &[];
        transactions.extend(values![tx, &page.member, no_signature, page.is_proof]);
    }
    for tx in BTreeSet::from_iter(&page.cancelled) {
        let spender = NotarisationRequest::for_cancellation(*tx).tx();
        let marker = StateRef::cancellation_marker(*tx);
        written.insert(marker, spender);
        rivals.extend(values![&marker.tx, marker.index, &spender]);
        let no_signature: &[u8] = &[];
        transactions.extend(values![&spender, &page.member, no_signature, false]);
    }
    let states = written.iter();
    let states = states.flat_map(|(state, tx)| values![&state.tx, state.index, tx]);
    let overridden = crate::columns::id_rows(&overridden);
    for (statement, rows) in [
        (&*WRITE_STATES, states.collect()),
        (&*DELETE_TRANSACTIONS, overridden),
        (&*WRITE_RIVALS, rivals),
    ] {
        control.write(OPERATION, statement, &[], rows).await?;
    }
    let now = [control.now()];
    let written = control.write(OPERATION, &WRITE_TRANSACTIONS, &now, transactions);
    written.await?;
    Ok(())
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_CONSUMERS, &WRITE_STATES, &DELETE_TRANSACTIONS, &WRITE_TRANSACTIONS, &WRITE_RIVALS]
}
