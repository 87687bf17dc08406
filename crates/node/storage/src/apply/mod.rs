//! Turns a batch of prepared units of work into the statements of one commit, using a few statements
//! for all units together.
//!
//! Other writers commit at the same time, so [`plan`] writes nothing and holds no lock. It decides
//! from what the writer [predicts](Predictions) or reads, and repeats each such input as a condition
//! of a statement. If a condition fails, nothing commits, and the writer plans again.
//!
//! The units in one commit are independent of each other, so any order among them is correct. The
//! statements follow one order of tables, and their rows follow key order, which makes deadlocks rare.
//! A short lock timeout ends those that remain. A statement sees what the earlier ones have written
//! or waited for.
//!
//! A round trip costs as much as most statements. All reads are therefore queued first
//! ([`Batch::read`]), and are sent together.
//!
//! The writer is responsible for the fence and for sending the commit. A rare operation is the
//! exception to all this: it runs first, in an open transaction ([`Control`]).

mod archive;
mod attachments;
mod cleanup;
mod deliveries;
mod deposits;
mod distributions;
mod flow_history;
mod flows;
mod instances;
mod locks;
mod notary;
mod notary_repair;
mod operations;
mod partitions;
mod pins;
mod predictions;
mod queues;
mod recordings;
mod schedules;
mod staging;
mod states;

pub(crate) use attachments::PIECE_ROW_BYTES;
pub(crate) use flows::{classify_error, unpack};
pub(crate) use pins::READ_PRUNED;
pub(crate) use predictions::Predictions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, PartitionSet, StreamId};
use quorate_ledger::{StateAndRef, StateRef, Timestamp};

use self::deposits::PendingAccount;
use self::locks::{PendingLocks, Selections};
use self::notary::NotaryReads;
use self::predictions::Learned;
use self::queues::StreamReads;
use self::recordings::RecordingReads;
use crate::changes::{Topic, Topics};
use crate::error::{Error, ErrorClass};
use crate::lease::Fence;
use crate::position::{Position, SLOTS};
use crate::prepare::{PreparedLock, PreparedUnit};
use crate::row_locks::RowLock;
use crate::schemas::Schemas;
use crate::sql::{BatchStatement, Connection, Row, Step, Value, batch, values};
use crate::unit::{Committed, LockError, Operation, RejectionError};

/// The reason why a batch of units of work was not written.
#[derive(Debug)]
pub(crate) enum BatchError {
    /// The unit of work at this index in the batch was rejected. The other units may be valid.
    Unit(usize, RejectionError),
    /// One of the batch's units of work was rejected, but it is not known which one.
    UnidentifiedUnit(RejectionError),
    /// The database differs from what the batch has predicted or read. A new plan may succeed.
    Conflict,
    /// The database failed for a reason unrelated to the data that the batch was writing.
    Database(Error),
}

impl From<Error> for BatchError {
    fn from(error: Error) -> Self {
        match error.class() {
            _ if error.is_race() => Self::Conflict,
            ErrorClass::Operation => Self::UnidentifiedUnit(RejectionError::Database(error)),
            _ => Self::Database(error),
        }
    }
}

/// The writer for which a commit is planned.
pub(crate) struct Context<'a> {
    /// It is in a transaction if and only if the batch has an operation.
    pub(crate) connection: &'a mut Connection,
    /// The schemas that selections use.
    pub(crate) schemas: &'a Schemas,
    pub(crate) written_schemas: &'a Arc<Schemas>,
    pub(crate) fence: &'a Fence,
    /// The position that the commit will have.
    pub(crate) position: Position,
    /// The partitions that the writer owns before the commit.
    pub(crate) partitions: PartitionSet,
    pub(crate) predictions: &'a mut Predictions,
}

/// A commit that is being planned.
struct Batch<'a> {
    connection: &'a mut Connection,
    schemas: &'a Schemas,
    written_schemas: &'a Arc<Schemas>,
    fence: &'a Fence,
    position: Position,
    partitions: PartitionSet,
    predictions: &'a mut Predictions,
    learned: Learned,
    topics: Topics,
    /// The states that the commit consumes, which no soft lock request may get.
    consumed: BTreeSet<StateRef>,
    /// The states that the batch's soft lock requests name.
    named: BTreeSet<StateRef>,
    /// Those of the named states that the commit produces, encoded and with their offsets in its
    /// block. No read finds them.
    produced: BTreeMap<StateRef, (i64, Vec<u8>)>,
    queued_reads: Vec<Step>,
    /// The rows of each read that has run, in the order in which the reads were queued.
    read_rows: Vec<Vec<Row>>,
    writes: Vec<(Step, BatchError)>,
}

/// Identifies a queued read, so that its rows can be taken with [`Batch::rows`].
struct ReadHandle(Option<usize>);

impl Batch<'_> {
    fn owns(&self, flow: FlowId) -> bool {
        self.partitions.contains_flow(flow)
    }

    /// Returns the version of the rows that the commit writes. No other commit has the same.
    fn version(&self) -> i64 {
        let Position { commit, slot, .. } = self.position;
        commit.wrapping_mul(SLOTS.into()).wrapping_add(slot.into()).cast_signed()
    }

    /// Returns whether another instance may own `stream`, to which the commit adds a message. That
    /// instance then learns of it through `topic`.
    fn note_stream(&mut self, stream: &StreamId, topic: Topic) -> bool {
        let is_foreign = !self.partitions.contains(stream.partition);
        if is_foreign {
            self.topics.insert(topic);
        }
        is_foreign
    }

    /// Adds a statement to the commit. If it has a condition that is not met, the batch is planned
    /// again.
    fn write(&mut self, step: Step) {
        self.write_or(step, BatchError::Conflict);
    }

    /// Like [`write`](Self::write), for a condition whose failure is the error `unmet`.
    fn write_or(&mut self, step: Step, unmet: BatchError) {
        if !step.is_empty() {
            self.writes.push((step, unmet));
        }
    }

    /// Queues a query. All queued ones run when [`rows`](Self::rows) first needs one of them. They see
    /// none of the batch's writes, and each has its own snapshot.
    fn read(&mut self, step: Step) -> ReadHandle {
        if step.is_empty() {
            return ReadHandle(None);
        }
        self.queued_reads.push(step);
        ReadHandle(Some(self.read_rows.len() + self.queued_reads.len() - 1))
    }

    /// Returns the rows of a queued query.
    async fn rows(&mut self, read: ReadHandle) -> Result<Vec<Row>, Error> {
        let Some(index) = read.0 else {
            return Ok(Vec::new());
        };
        if index >= self.read_rows.len() {
            let rows = self.connection.run_steps(std::mem::take(&mut self.queued_reads)).await;
            self.read_rows.extend(rows.map_err(|failure| failure.error)?);
        }
        Ok(std::mem::take(&mut self.read_rows[index]))
    }
}

/// The open transaction of an operation, which holds the control row.
struct Control<'a> {
    connection: &'a mut Connection,
    schemas: &'a Arc<Schemas>,
    /// See [`PreparedUnit::imported`].
    imported: &'a [crate::prepare::PreparedRecording],
    fence: &'a Fence,
    /// The time of the operation, by the database's clock.
    now: Timestamp,
}

impl Control<'_> {
    fn now(&self) -> Value {
        self.now.as_micros().into()
    }

    /// Runs a multi-row SQL statement on the input `rows` and returns the number of affected rows.
    async fn write(
        &mut self,
        operation: &'static str,
        statement: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<u64, Error> {
        self.connection.execute_batch(operation, statement, scalars, rows).await
    }

    /// Runs a multi-row SQL query on the input `rows` and returns its rows in no particular order.
    async fn read(
        &mut self,
        operation: &'static str,
        statement: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        self.connection.fetch_batch(operation, statement, scalars, rows).await
    }
}

/// Converts a delay to the database's unit. The limit leaves room for adding the time.
fn micros(delay: Duration) -> i64 {
    delay.as_micros().min(1 << 62) as i64
}

batch!(RECORD_RPC, 0,
    [id: Bytes, username: Text, interface: Text, action: Text, parameters: Text, allowed: Int],
    // A reader waits only for commits that have passed the fence, and `{start}` precedes that.
    "INSERT INTO rpc_audit
         (recorded_at, invocation_id, username, interface, action, parameters, allowed)
     SELECT (SELECT {now}), d.id, d.username, d.interface, d.action, d.parameters, d.allowed
     FROM {rows} WHERE true");

/// The results of a batch's units of work and of its soft lock requests, each in input order.
pub(crate) type BatchResults = (Vec<Committed>, Vec<Result<Vec<StateAndRef>, LockError>>);

/// A commit that is ready to be sent.
pub(crate) struct Plan {
    /// Each statement, with the error that a failure of its condition means.
    pub(crate) writes: Vec<(Step, BatchError)>,
    pub(crate) topics: Topics,
    /// The partitions that the writer owns after the commit.
    pub(crate) partitions: PartitionSet,
    pub(crate) results: PendingResults,
}

/// The results that a batch has if its commit succeeds.
pub(crate) struct PendingResults {
    committed: Vec<Committed>,
    /// The separate requests, and then those of the units.
    locks: PendingLocks,
    /// The indexes of the units that have a soft lock request.
    locking_units: Vec<usize>,
    accounts: Vec<PendingAccount>,
    learned: Learned,
}

impl PendingResults {
    /// Returns the queries whose rows [`confirm`](Self::confirm) needs. Run them after the writes,
    /// or after their commit.
    pub(crate) fn queries(&self) -> Vec<Step> {
        let locks = Some(self.locks.query()).filter(|step| !step.is_empty());
        self.accounts.iter().map(PendingAccount::query).chain(locks).collect()
    }

    /// Returns the results of a commit that has succeeded, and remembers its rows.
    pub(crate) fn confirm(
        mut self,
        rows: Vec<Vec<Row>>,
        predictions: &mut Predictions,
    ) -> Result<BatchResults, Error> {
        predictions.note_commit(self.learned, tokio::time::Instant::now());
        let mut rows = rows.into_iter();
        for (account, rows) in self.accounts.into_iter().zip(&mut rows) {
            account.confirm(&rows, &mut self.committed)?;
        }
        let mut locked = self.locks.confirm(&rows.next().unwrap_or_default())?;
        let of_units = locked.split_off(locked.len() - self.locking_units.len());
        for (index, result) in self.locking_units.into_iter().zip(of_units) {
            self.committed[index].locked = result.ok();
        }
        Ok((self.committed, locked))
    }
}

/// Plans the commit of `units` and of the `separate` soft lock requests. At most one unit may have a
/// replica commit, and one with an operation must be alone.
pub(crate) async fn plan(
    context: Context<'_>,
    units: &[Arc<PreparedUnit>],
    separate: &[Arc<PreparedLock>],
) -> Result<Plan, BatchError> {
    let Context { connection, schemas, written_schemas, fence, position, partitions, predictions } =
        context;
    let mut batch = Batch {
        connection,
        schemas,
        written_schemas,
        fence,
        position,
        partitions,
        predictions,
        learned: Learned::default(),
        topics: Topics::of(units),
        consumed: BTreeSet::new(),
        named: BTreeSet::new(),
        produced: BTreeMap::new(),
        queued_reads: Vec::new(),
        read_rows: Vec::new(),
        writes: Vec::new(),
    };
    check_ownership(&batch, units)?;
    let mut committed: Vec<Committed> = units.iter().map(|_| Committed::default()).collect();
    let mut owned = partitions;
    if let Some(operation) = units.iter().find_map(|unit| unit.operation.as_ref()) {
        let imported = &units[0].imported;
        assert!(units.len() == 1 && separate.is_empty(), "an operation shares its transaction");
        Box::pin(operations::run(&mut batch, operation, imported, &mut committed[0])).await?;
        owned = match operation {
            Operation::ReleasePartitions(released) => owned.difference(*released),
            _ => owned.union(committed[0].claimed),
        };
    }
    // A separate selection precedes those of units, because it has usually failed once in a unit.
    let of_units = units.iter().flat_map(|unit| &unit.lock);
    let requests: Vec<Arc<PreparedLock>> = separate.iter().chain(of_units).cloned().collect();
    let locks = plan_writes(&mut batch, units, &requests, &mut committed).await?;
    let locking_units = (0..units.len()).filter(|index| units[*index].lock.is_some()).collect();
    let accounts = PendingAccount::of_units(units);
    let results =
        PendingResults { committed, locks, locking_units, accounts, learned: batch.learned };
    Ok(Plan { writes: batch.writes, topics: batch.topics, partitions: owned, results })
}

async fn plan_writes(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    requests: &[Arc<PreparedLock>],
    committed: &mut [Committed],
) -> Result<PendingLocks, BatchError> {
    let streams = StreamReads::of_units(batch, units);
    let transactions = RecordingReads::queue(batch, units);
    let spent = NotaryReads::queue(batch, units);
    let finished = flows::read_results(batch, units);
    let selections = Selections::queue(batch, requests);

    check_recovery_tokens(batch, units);
    let decisions = spent.decide(batch, units, committed).await?;
    queues::receive(batch, units, streams, committed).await?;
    queues::send(batch, units, &decisions.responses, committed).await?;
    queues::replace_and_settle(batch, units)?;
    let added = recordings::apply(batch, units, transactions).await?;
    distributions::apply(batch, units);
    deliveries::apply(batch, units);
    attachments::apply(batch, units)?;
    pins::apply(batch, units, &added);
    flows::apply(batch, units)?;
    flows::delete_results(batch, units, finished, committed).await?;
    locks::write_step_locks(batch, units);
    staging::apply(batch, units)?;
    instances::apply(batch, units)?;
    write_rpc_audit(batch, units);

    // The remaining statements take locks that many commits need, so they come last.
    write_settings(batch, units);
    deposits::apply(batch, units)?;
    decisions.steps.into_iter().for_each(|step| batch.write(step));
    selections.decide(batch, units).await
}

/// Rejects a unit with a step of a flow that another instance may be running. A partition changes
/// owner only if its writer releases it or loses the lease, so this needs no query.
fn check_ownership(batch: &Batch<'_>, units: &[Arc<PreparedUnit>]) -> Result<(), BatchError> {
    for (index, unit) in units.iter().enumerate() {
        if let Some(step) = unit.steps.iter().find(|step| !batch.owns(step.flow)) {
            return Err(BatchError::Unit(index, RejectionError::NotOwner(step.flow)));
        }
    }
    Ok(())
}

fn write_rpc_audit(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut rows = Vec::new();
    for invocation in units.iter().flat_map(|unit| &unit.rpc_audit) {
        rows.extend(values![
            &invocation.id,
            invocation.username.as_str(),
            invocation.interface,
            invocation.action.as_str(),
            invocation.parameters.as_str(),
            invocation.allowed
        ]);
    }
    batch.write(Step::batch("recording RPC calls", &RECORD_RPC, Vec::new(), rows));
}

/// Returns the condition that a setting has the value `expected`.
fn expect_setting(name: &str, expected: Option<String>) -> Step {
    let sql = "SELECT 1 WHERE (SELECT value FROM settings WHERE name = $1) IS NOT DISTINCT FROM $2";
    Step::new("reading a setting", sql, values![name, expected]).requiring(1)
}

/// Rejects a unit whose recovery token has changed. Most batches have one, so this takes no lock.
fn check_recovery_tokens(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut checked = BTreeSet::new();
    for (index, unit) in units.iter().enumerate() {
        for token in unit.recovery_tokens.iter().filter(|token| checked.insert(*token)) {
            let name = crate::unit::recovery_token_setting(&token.notary);
            let rejection = RejectionError::NotaryRecovered(token.notary.clone());
            let check = expect_setting(&name, token.value.clone());
            batch.write_or(check, BatchError::Unit(index, rejection));
        }
    }
}

/// Rejects a unit if a setting does not have the value that the unit expects.
fn write_settings(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    if units.iter().all(|unit| unit.settings.is_empty() && unit.expected_settings.is_empty()) {
        return;
    }
    batch.write(RowLock::Settings.step());
    // Settings change rarely, so they are written one at a time, in order.
    for (index, unit) in units.iter().enumerate() {
        for (name, expected) in &unit.expected_settings {
            let rejection = RejectionError::SettingChanged(name.clone());
            // An earlier unit's write may never commit. Bisecting the batch settles that first.
            let mut earlier = units[..index].iter().flat_map(|unit| &unit.settings);
            let unmet = match earlier.any(|(written, _)| written == name) {
                true => BatchError::UnidentifiedUnit(rejection),
                false => BatchError::Unit(index, rejection),
            };
            batch.write_or(expect_setting(name, expected.clone()), unmet);
        }
        for (name, value) in &unit.settings {
            let (sql, parameters) = match value {
                Some(value) => (
                    "INSERT INTO settings (name, value) VALUES ($1, $2)
                     ON CONFLICT (name) DO UPDATE SET value = excluded.value",
                    values![name.as_str(), value.as_str()],
                ),
                None => ("DELETE FROM settings WHERE name = $1", values![name.as_str()]),
            };
            batch.write(Step::new("writing a setting", sql, parameters));
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_testkit::postgres::Postgres;
    use rstest::rstest;
    use serde_json::Value as Json;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::migrate::core_sql;
    use crate::pool::Session;

    fn statements() -> Vec<&'static BatchStatement> {
        [
            vec![&*RECORD_RPC],
            attachments::statements(),
            archive::statements(),
            crate::archive::statements(),
            cleanup::statements(),
            crate::copies::statements(),
            deliveries::statements(),
            distributions::statements(),
            crate::distributions::statements(),
            flow_history::statements(),
            flows::statements(),
            crate::forged::statements(),
            states::statements(),
            crate::progress::statements(),
            crate::instances::statements(),
            locks::statements(),
            notary::statements(),
            pins::statements(),
            queues::statements(),
            recordings::statements(),
            schedules::statements(),
            staging::statements(),
            crate::staging::statements(),
            crate::reads::statements(),
            crate::backfill::statements(),
            crate::client_tags::statements(),
            crate::deliveries::statements(),
            crate::spent::statements(),
            deposits::statements(),
            notary_repair::statements(),
        ]
        .concat()
    }

    /// Returns the lines of SQLite's plan for `count` input rows.
    async fn sqlite_plan(
        connection: &mut Connection,
        statement: &BatchStatement,
        count: usize,
    ) -> Vec<String> {
        let (explain, parameters) = statement.sqlite_explain(count);
        let rows = connection.fetch_dynamic("planning", explain, parameters).await.unwrap();
        rows.iter().map(|row| row.text(3).unwrap()).collect()
    }

    /// The duration of a database transaction must not depend on table sizes. SQLite plans from row
    /// count estimates, which differ between releases.
    #[tokio::test]
    async fn sqlite_plans_avoid_full_scans() {
        let mut connection = Connection::temporary().await.unwrap();
        connection.script(&core_sql()).await.unwrap();
        for statement in statements() {
            for rows in [1, 4, 16, 256] {
                let input_scan = format!("SCAN {rows}");
                let allowed =
                    ["SCAN d", "SCAN chain", "SCAN CONSTANT ROW", "SCAN (subquery", &input_scan];
                for line in sqlite_plan(&mut connection, statement, rows).await {
                    let is_allowed = allowed.iter().any(|scan| line.starts_with(scan))
                        || line.ends_with("-ROW VALUES CLAUSE");
                    let is_full_scan = line.starts_with("SCAN") && !is_allowed;
                    assert!(
                        !is_full_scan && !line.contains("AUTOMATIC"),
                        "{line} with {rows} rows in {statement:?}"
                    );
                }
            }
        }
    }

    /// Returns why a node of a PostgreSQL plan, or one below it, reads rows that it does not need.
    /// `first_columns` has the first column of each index.
    fn waste(node: &Json, first_columns: &BTreeMap<String, String>) -> Option<String> {
        let text = |name: &str| node[name].as_str().unwrap_or_default();
        // This index has at most 64 rows.
        if node.to_string().contains("commit_logs_latest") {
            return None;
        }
        if text("Node Type") == "Seq Scan" || text("Join Filter").contains(" = ") {
            return Some(format!("a full scan or a join without an index in {node:#}"));
        }
        if let Some(first) = first_columns.get(text("Index Name")) {
            let is_seek = text("Index Cond").contains(&format!("({first} "));
            let filters_key = ["(tx_id = ", "(idx = "].iter().any(|it| text("Filter").contains(it));
            let skips_column = text("Index Name") == "distributions_peer";
            if !is_seek || filters_key || skips_column {
                return Some(format!("a scan of an unsuitable index in {node:#}"));
            }
        }
        let mut children = node["Plans"].as_array().into_iter().flatten();
        children.find_map(|child| waste(child, first_columns))
    }

    /// PostgreSQL plans each statement once, and then reuses that plan. It assumes ten pages for a
    /// new table, but trusts a vacuum that has found a table empty.
    #[rstest]
    #[case::new("plans_new", "SELECT")]
    #[case::vacuumed("plans_vacuumed", "VACUUM ANALYZE")]
    #[tokio::test]
    async fn postgres_plans_use_keys_on_empty_tables(#[case] name: &str, #[case] setup: &str) {
        let server = Postgres::shared().unwrap();
        let url = server.create_database(name).unwrap();
        let database = Database::open(url.parse().unwrap()).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        connection.script(&core_sql()).await.unwrap();
        connection.script(setup).await.unwrap();
        let sql = "SELECT CAST(CAST(indexrelid AS regclass) AS TEXT),
                       pg_get_indexdef(indexrelid, 1, true) FROM pg_index";
        let rows = connection.fetch("reading indexes", sql, values![]).await.unwrap();
        let first_columns = rows.iter().map(|row| (row.text(0).unwrap(), row.text(1).unwrap()));
        let first_columns = BTreeMap::from_iter(first_columns);
        for (number, statement) in statements().into_iter().enumerate() {
            let script = statement.postgres_explain(&format!("plan{number}"));
            let Session::Postgres(session, _) = connection.start_request() else { unreachable!() };
            let row = session.last_row(&script).await.unwrap();
            let plan: Json = serde_json::from_str(row.get(0).unwrap()).unwrap();
            if let Some(waste) = waste(&plan[0]["Plan"], &first_columns) {
                panic!("{statement:?} has {waste}");
            }
        }
        connection.close().await;
    }
}
