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
//!
//! The commits of a notary cluster's replica read and add the same rows. A database takes either
//! decisions or replica commits, and a sealed one takes neither.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_ledger::{StateRef, TxId};

use super::{Batch, BatchError, ReadHandle};
use crate::columns::id_rows;
use crate::error::Error;
use crate::prepare::{Outgoing, PreparedUnit};
use crate::spends::{NotarisedTransaction, NotaryResult, SEALED_SETTING, Spends, SpentIndex};
use crate::sql::{batch, int, values};
use crate::unit::{Committed, RejectionError};

batch!(READ_PROVIDER, 0, [seal: Text],
    "SELECT (SELECT s.value FROM settings s WHERE s.name = d.seal) AS seal,
         (SELECT r.version FROM notary_replica r WHERE r.singleton = 1) AS version FROM {rows}");
batch!(READ_COMMITTED, 0, [tx: Bytes],
    "SELECT n.tx_id, n.committed_at
     FROM {rows} JOIN notary_transactions n ON n.tx_id = {key d.tx}");
batch!(READ_SPENT, 0, [tx: Bytes, number: Int],
    "SELECT n.tx_id, n.idx, n.consumed_by
     FROM {rows} JOIN notary_states n ON n.tx_id = {key d.tx} AND n.idx = d.number");
batch!(INSERT_STATES, 0, [tx: Bytes, number: Int, consumer: Bytes],
    "INSERT INTO notary_states (tx_id, idx, consumed_by)
     SELECT d.tx, d.number, d.consumer FROM {rows} WHERE true");
batch!(INSERT_TRANSACTIONS, 0, [tx: Bytes, requester: Text, evidence: Bytes, decided: Int],
    "INSERT INTO notary_transactions (tx_id, requester, request_signature, committed_at)
     SELECT d.tx, d.requester, d.evidence, d.decided FROM {rows} WHERE true");
batch!(INSERT_PAGES, 0, [number: Int, hash: Bytes, content: Bytes],
    "INSERT INTO notary_history (page, digest, spends)
     SELECT d.number, d.hash, d.content FROM {rows} WHERE true");
batch!(WRITE_REPLICA, 0, [number: Int, content: Bytes],
    "INSERT INTO notary_replica (singleton, version, checkpoint)
     SELECT 1, d.number, d.content FROM {rows} WHERE true
     ON CONFLICT (singleton) DO UPDATE SET version = excluded.version,
         checkpoint = COALESCE(excluded.checkpoint, notary_replica.checkpoint)");
batch!(WRITE_CONFIGURATION, 0, [content: Bytes],
    "INSERT INTO notary_log_configuration (singleton, configuration)
     SELECT 1, d.content FROM {rows} WHERE true
     ON CONFLICT (singleton) DO UPDATE SET configuration = excluded.configuration");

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
    let Some(first) = units.iter().position(|unit| unit.notary.is_some()) else {
        return Ok(());
    };
    let requested: BTreeSet<TxId> = requests().map(|entry| entry.tx).collect();
    let used: BTreeSet<StateRef> = requests()
        .flat_map(|entry| entry.inputs.iter().chain(&entry.references).copied())
        .collect();
    let reads = IndexReads::queue(batch, &requested, &used);
    check_database_provider(batch, first).await?;
    let mut spent = reads.index(batch).await?;
    let mut spends = Spends::default();
    for (index, unit) in units.iter().enumerate() {
        let Some(notary) = &unit.notary else { continue };
        let mut results = Vec::new();
        for entry in &notary.entries {
            let tx = entry.tx;
            let inputs = &entry.inputs;
            let result = spent.decide(tx, inputs, &entry.references, entry.within_time_window);
            if result == NotaryResult::Committed
                && let Some(states) = spent.record(tx, inputs)
            {
                let states = states.into_iter().map(|state| (state, tx));
                spends.states.extend(states);
                spends.transactions.push(NotarisedTransaction {
                    tx,
                    requester: entry.requester.as_str().to_owned(),
                    request_signature: entry.request_signature.clone(),
                    committed_at: batch.now,
                });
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
    insert_spends(batch, &[&spends]);
    Ok(())
}

/// Applies the replica commits, each after the writes of the previous one.
pub(super) async fn apply_replica(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
) -> Result<(), BatchError> {
    for (index, unit) in units.iter().enumerate() {
        let Some(commit) = &unit.notary_replica else {
            continue;
        };
        let reads = IndexReads::queue(batch, &commit.transactions, &commit.states);
        if replica_version(batch, index).await? != commit.version {
            return Err(BatchError::Unit(index, RejectionError::ReplicaChanged));
        }
        let spent = reads.index(batch).await?;
        let update = (commit.update)(spent);
        let spends: Vec<&Spends> = update.pages.iter().map(|page| &page.spends).collect();
        insert_spends(batch, &spends);
        let mut pages = Vec::new();
        for page in &update.pages {
            let number = int(page.head.pages)?;
            let digest = page.head.digest.as_bytes();
            pages.extend(values![number, digest, page.spends.encode()]);
        }
        batch.defer_write(&INSERT_PAGES, &[], pages);
        let replica = values![int(commit.version + 1)?, update.checkpoint];
        batch.defer_write(&WRITE_REPLICA, &[], replica);
        if let Some(configuration) = update.configuration {
            batch.defer_write(&WRITE_CONFIGURATION, &[], values![&*configuration]);
        }
        batch.flush_deferred().await?;
    }
    Ok(())
}

/// Seals the spent states for the batch's only unit.
pub(super) async fn seal(batch: &mut Batch<'_>) -> Result<(), BatchError> {
    let index = 0;
    check_database_provider(batch, index).await?;
    let operation = "sealing the spent states";
    let sql = "INSERT INTO settings (name, value)
               SELECT $1, 'true' FROM database_state WHERE quarantine IS NULL";
    if batch.connection.execute(operation, sql, values![SEALED_SETTING]).await? == 0 {
        return Err(BatchError::Unit(index, RejectionError::SealQuarantined));
    }
    Ok(())
}

/// Rejects the unit at `index` if the database is sealed or has a replica.
pub(super) async fn check_database_provider(
    batch: &mut Batch<'_>,
    index: usize,
) -> Result<(), BatchError> {
    match replica_version(batch, index).await? {
        0 => Ok(()),
        _ => Err(BatchError::Unit(index, RejectionError::NotaryReplicated)),
    }
}

/// Returns the version of the replica. Rejects the unit at `index` if the database is sealed.
async fn replica_version(batch: &mut Batch<'_>, index: usize) -> Result<u64, BatchError> {
    let read = batch.defer_read(&READ_PROVIDER, &[], values![SEALED_SETTING]);
    let Some(row) = batch.rows(read).await?.pop() else {
        return Err(Error::corrupt("notary replica", "the query has no result").into());
    };
    if row.opt_text(0)?.is_some() {
        return Err(BatchError::Unit(index, RejectionError::NotarySealed));
    }
    match row.opt_int(1)? {
        Some(_) => Ok(row.count(1)?),
        None => Ok(0),
    }
}

/// The queued reads of a [`SpentIndex`].
struct IndexReads {
    notarised: ReadHandle,
    spent: ReadHandle,
}

impl IndexReads {
    fn queue(
        batch: &mut Batch<'_>,
        transactions: &BTreeSet<TxId>,
        states: &BTreeSet<StateRef>,
    ) -> Self {
        let states = states.iter();
        let states = states.flat_map(|state| values![&state.tx, state.index]);
        Self {
            notarised: batch.defer_read(&READ_COMMITTED, &[], id_rows(transactions)),
            spent: batch.defer_read(&READ_SPENT, &[], states.collect()),
        }
    }

    async fn index(self, batch: &mut Batch<'_>) -> Result<SpentIndex, Error> {
        let mut index = SpentIndex::default();
        for row in batch.rows(self.notarised).await? {
            index.notarised.insert(row.tx_id(0)?);
        }
        for row in batch.rows(self.spent).await? {
            index.spent.insert(row.state_ref(0)?, row.tx_id(2)?);
        }
        Ok(index)
    }
}

/// Queues the insertion of the rows in key order, so that each index page is visited only once.
fn insert_spends(batch: &mut Batch<'_>, spends: &[&Spends]) {
    let mut states: Vec<_> = spends.iter().flat_map(|it| &it.states).collect();
    states.sort_unstable();
    let states = states.into_iter();
    let rows = states.flat_map(|(state, consumer)| values![&state.tx, state.index, consumer]);
    batch.defer_write(&INSERT_STATES, &[], rows.collect());

    let mut transactions: Vec<_> = spends.iter().flat_map(|it| &it.transactions).collect();
    transactions.sort_unstable_by_key(|row| row.tx);
    let rows = transactions.into_iter().flat_map(|row| {
        let requester = row.requester.as_str();
        let signature = row.request_signature.as_slice();
        values![&row.tx, requester, signature, row.committed_at.as_micros()]
    });
    batch.defer_write(&INSERT_TRANSACTIONS, &[], rows.collect());
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_PROVIDER,
        &READ_COMMITTED,
        &READ_SPENT,
        &INSERT_STATES,
        &INSERT_TRANSACTIONS,
        &INSERT_PAGES,
        &WRITE_REPLICA,
        &WRITE_CONFIGURATION,
    ]
}
