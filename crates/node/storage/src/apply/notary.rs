//! Decides notarisation requests, so that a state is consumed at most once and a repeated request
//! gets the same result.
//!
//! The entries of all units are decided in order, against the stored data and the earlier decisions
//! in the same batch. The number of statements does not depend on the number of entries.
//!
//! Several instances or workers may share one database. The commit therefore locks
//! [`RowLock::Notary`], and then checks that the spent states are those that the decisions have
//! assumed. Primary keys alone would not ensure this for reference states, which are only read.
//! Counting suffices, because only a repair changes or deletes a row, and that ends all leases.
//!
//! The commits of a notary cluster's replica only add to its history. A database takes either
//! decisions or replica commits, and a sealed one takes neither.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_ledger::{StateRef, TxId};

use super::{Batch, BatchError, Control, ReadHandle};
use crate::columns::id_rows;
use crate::error::Error;
use crate::prepare::{Outgoing, PreparedUnit};
use crate::row_locks::RowLock;
use crate::spends::{KnownSpends, NotaryResult, ReplicaCommit, SEALED_SETTING};
use crate::sql::{Row, Step, Value, batch, int, values};
use crate::unit::{Committed, RejectionError};

const READING: &str = "reading spent states";
const WRITING: &str = "writing spent states";

const READ_PROVIDER: &str = "SELECT (SELECT s.value FROM settings s WHERE s.name = $1),
    COALESCE((SELECT r.version FROM notary_replica r WHERE r.singleton = 1), 0)";
/// `$3` is 1 for decisions. A quarantine may have begun during the wait for the lock.
const CHECK_PROVIDER: &str = "SELECT 1 FROM database_state
    WHERE singleton = 1 AND (quarantine IS NULL OR $3 = 0)
        AND (SELECT s.value FROM settings s WHERE s.name = $1) IS NULL
        AND COALESCE((SELECT r.version FROM notary_replica r WHERE r.singleton = 1), 0) = $2";

batch!(READ_COMMITTED, 0, [tx: Bytes],
    "SELECT n.tx_id, n.committed_at
     FROM {rows} JOIN notary_transactions n ON n.tx_id = {key d.tx}");
batch!(READ_SPENT, 0, [tx: Bytes, number: Int],
    "SELECT n.tx_id, n.idx, n.consumed_by
     FROM {rows} JOIN notary_states n ON n.tx_id = {key d.tx} AND n.idx = d.number");
batch!(INSERT_STATES, 0, [tx: Bytes, number: Int, consumer: Bytes],
    "INSERT INTO notary_states (tx_id, idx, consumed_by)
     SELECT d.tx, d.number, d.consumer FROM {rows} WHERE true");
batch!(INSERT_TRANSACTIONS, 0, [tx: Bytes, requester: Text, evidence: Bytes],
    "INSERT INTO notary_transactions (tx_id, requester, request_signature, committed_at)
     SELECT d.tx, d.requester, d.evidence, {start} FROM {rows} WHERE true");
batch!(INSERT_PAGES, 0, [number: Int, hash: Bytes, content: Bytes],
    "INSERT INTO notary_history (page, digest, spends)
     SELECT d.number, d.hash, d.content FROM {rows} WHERE true");
const WRITE_REPLICA: &str = "INSERT INTO notary_replica (singleton, version, checkpoint)
    VALUES (1, $1, $2) ON CONFLICT (singleton) DO UPDATE SET version = excluded.version,
        checkpoint = COALESCE(excluded.checkpoint, notary_replica.checkpoint)";
const WRITE_CONFIGURATION: &str = "INSERT INTO notary_log_configuration (singleton, configuration)
    VALUES (1, $1) ON CONFLICT (singleton) DO UPDATE SET configuration = excluded.configuration";

/// The transactions and states that a batch's decisions depend on.
pub(super) struct NotaryReads {
    transactions: Vec<Value>,
    states: Vec<Value>,
    /// The reads of the provider, the transactions and the states. Without them, the batch expects
    /// new transactions with unspent states.
    reads: Option<[ReadHandle; 3]>,
}

/// The result of [`NotaryReads::decide`].
#[derive(Default)]
pub(super) struct Decisions {
    /// The steps that check and record the decisions. The first takes a lock, so they come late.
    pub(super) steps: Vec<Step>,
    /// The responses of each unit.
    pub(super) responses: Vec<Vec<Outgoing>>,
}

/// The rows that a batch adds, in any order.
#[derive(Default)]
struct NewSpends {
    states: Vec<(StateRef, TxId)>,
    /// Each transaction with the other columns of [`INSERT_TRANSACTIONS`].
    transactions: Vec<(TxId, Vec<Value>)>,
}

impl NotaryReads {
    /// A batch has at most one replica commit.
    pub(super) fn queue(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) -> Self {
        let mut transactions = BTreeSet::new();
        let mut states: BTreeSet<&StateRef> = BTreeSet::new();
        let mut must_read = false;
        for unit in units {
            for entry in unit.notary.iter().flat_map(|notary| &notary.entries) {
                transactions.insert(&entry.tx);
                states.extend(entry.inputs.iter().chain(&entry.references));
            }
            must_read |= unit.notary.is_some() && batch.predictions.is_cautious();
            must_read |= unit.notary_replica.is_some();
        }
        let transactions = id_rows(transactions);
        let states = Vec::from_iter(states.iter().flat_map(|it| values![&it.tx, it.index]));
        let reads = must_read.then(|| {
            [
                Step::new(READING, READ_PROVIDER, values![SEALED_SETTING]),
                Step::batch(READING, &READ_COMMITTED, Vec::new(), transactions.clone()),
                Step::batch(READING, &READ_SPENT, Vec::new(), states.clone()),
            ]
            .map(|step| batch.read(step))
        });
        Self { transactions, states, reads }
    }

    pub(super) async fn decide(
        self,
        batch: &mut Batch<'_>,
        units: &[Arc<PreparedUnit>],
        committed: &mut [Committed],
    ) -> Result<Decisions, BatchError> {
        let mut decisions = Decisions::default();
        decisions.responses.resize_with(units.len(), Vec::new);
        let first_decision = units.iter().position(|unit| unit.notary.is_some());
        let mut indexed = units.iter().enumerate();
        let replica =
            indexed.find_map(|(index, unit)| Some((index, unit.notary_replica.as_ref()?)));
        let Some(first) = replica.map(|(index, _)| index).or(first_decision) else {
            return Ok(decisions);
        };
        let mut version = 0;
        let mut spent = KnownSpends::default();
        if let Some([provider, transactions, states]) = self.reads {
            version = replica_version(batch.rows(provider).await?.pop(), first)?;
            for row in batch.rows(transactions).await? {
                spent.notarised.insert(row.tx_id(0)?);
            }
            for row in batch.rows(states).await? {
                spent.spent.insert(row.state_ref(0)?, row.tx_id(2)?);
            }
        }
        if let Some((index, _)) = replica.filter(|(_, commit)| commit.version != version) {
            return Err(BatchError::Unit(index, RejectionError::ReplicaChanged));
        }
        if let Some(index) = first_decision.filter(|_| version > 0 || replica.is_some()) {
            return Err(BatchError::Unit(index, RejectionError::NotaryReplicated));
        }
        let provider = values![SEALED_SETTING, int(version)?, replica.is_none()];
        let steps = &mut decisions.steps;
        steps.extend([
            RowLock::Notary.step(),
            Step::new(WRITING, CHECK_PROVIDER, provider).requiring(1),
        ]);
        if let Some((_, commit)) = replica {
            update_replica(commit, steps)?;
            return Ok(decisions);
        }
        let transactions = Step::batch(WRITING, &READ_COMMITTED, Vec::new(), self.transactions);
        let states = Step::batch(WRITING, &READ_SPENT, Vec::new(), self.states);
        steps.push(transactions.requiring(spent.notarised.len()));
        steps.push(states.requiring(spent.spent.len()));
        let new = decide_entries(units, spent, &mut decisions.responses, committed)?;
        decisions.steps.extend(new.into_steps());
        Ok(decisions)
    }
}

fn decide_entries(
    units: &[Arc<PreparedUnit>],
    mut spent: KnownSpends,
    responses: &mut [Vec<Outgoing>],
    committed: &mut [Committed],
) -> Result<NewSpends, BatchError> {
    let mut new = NewSpends::default();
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
                new.states.extend(states.into_iter().map(|state| (state, tx)));
                let signature = entry.request_signature.as_slice();
                new.transactions.push((tx, values![&entry.requester, signature]));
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
    Ok(new)
}

/// Adds the steps that write the replica's history and checkpoint.
fn update_replica(commit: &ReplicaCommit, steps: &mut Vec<Step>) -> Result<(), Error> {
    let update = &commit.update;
    let mut pages = Vec::new();
    for page in &update.pages {
        pages.extend(values![
            int(page.head.pages)?,
            page.head.digest.as_bytes(),
            page.spends.encode()
        ]);
    }
    steps.push(Step::batch(WRITING, &INSERT_PAGES, Vec::new(), pages));
    let replica = values![int(commit.version + 1)?, update.checkpoint.clone()];
    steps.push(Step::new(WRITING, WRITE_REPLICA, replica));
    if let Some(configuration) = update.configuration.as_deref() {
        steps.push(Step::new(WRITING, WRITE_CONFIGURATION, values![configuration]));
    }
    Ok(())
}

impl NewSpends {
    /// Inserts the rows in key order, so that each index page is visited only once.
    fn into_steps(mut self) -> [Step; 2] {
        self.states.sort_unstable();
        self.transactions.sort_unstable_by_key(|(tx, _)| *tx);
        let states = self.states.iter();
        let states = states.flat_map(|(state, consumer)| values![&state.tx, state.index, consumer]);
        let transactions = self.transactions.into_iter();
        let transactions = transactions.flat_map(|(tx, rest)| values![&tx].into_iter().chain(rest));
        [
            Step::batch(WRITING, &INSERT_STATES, Vec::new(), states.collect()),
            Step::batch(WRITING, &INSERT_TRANSACTIONS, Vec::new(), transactions.collect()),
        ]
    }
}

/// Seals the spent states. The transaction must exclude all writers.
pub(super) async fn seal(control: &mut Control<'_>) -> Result<(), BatchError> {
    check_database_provider(control).await?;
    let operation = "sealing the spent states";
    let sql = "INSERT INTO settings (name, value)
               SELECT $1, 'true' FROM database_state WHERE quarantine IS NULL";
    if control.connection.execute(operation, sql, values![SEALED_SETTING]).await? == 0 {
        return Err(BatchError::Unit(0, RejectionError::SealQuarantined));
    }
    Ok(())
}

/// Rejects an operation if the database is sealed or has a replica.
pub(super) async fn check_database_provider(control: &mut Control<'_>) -> Result<(), BatchError> {
    let row = control.connection.fetch_one(READING, READ_PROVIDER, values![SEALED_SETTING]).await?;
    match replica_version(row, 0)? {
        0 => Ok(()),
        _ => Err(BatchError::Unit(0, RejectionError::NotaryReplicated)),
    }
}

/// Decodes the result of [`READ_PROVIDER`]. Rejects the unit at `index` if the database is sealed.
fn replica_version(row: Option<Row>, index: usize) -> Result<u64, BatchError> {
    let row = row.ok_or_else(|| Error::corrupt("notary replica", "the query has no result"))?;
    match row.opt_text(0)? {
        Some(_) => Err(BatchError::Unit(index, RejectionError::NotarySealed)),
        None => Ok(row.count(1)?),
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(super) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_COMMITTED, &READ_SPENT, &INSERT_STATES, &INSERT_TRANSACTIONS, &INSERT_PAGES]
}
