//! Applies a batch of prepared units of work in one database transaction, using a few statements
//! for all units together.
//!
//! The units in one database transaction are independent of each other, so any order among them is
//! correct. The order of the phases matters:
//!
//! | Phase | What it does | Why it comes here |
//! |---|---|---|
//! | Admit | Rejects the steps of other instances' flows | It needs no query |
//! | Run alone | Runs a rare operation, and changes a notary's replica | These can change what the next phase reads |
//! | Decide | Reads, and decides on schedules, spends, duplicates and recordings | A notary's decisions produce messages, and a message is received before a step consumes it |
//! | Stage | Queues the writes that depend on no other write | They share one round trip |
//! | Flush | Sends the queued writes, and checks how many rows they changed | |
//! | Follow up | Changes rows that the queued writes may have created or changed | PostgreSQL applies only one change per row in a combined statement |
//! | Lock | Grants soft locks | It selects among the states that the batch has recorded |
//!
//! A round trip costs as much as most statements. The phases therefore first queue their reads,
//! which are sent together ([`Batch::defer_read`]), and then queue their writes, which are sent
//! together too ([`Batch::defer_write`]).
//!
//! The writer is responsible for the database transaction itself and for the fence check. It holds
//! the write turn, so no other instance writes at the same time.

mod archive;
mod cleanup;
mod deliveries;
mod deposits;
mod distributions;
mod flows;
mod instances;
mod locks;
mod notary;
mod notary_repair;
mod operations;
mod partitions;
mod queues;
mod recordings;
mod schedules;
mod staging;

pub(crate) use distributions::POSITIONS_PER_MICROSECOND;
pub(crate) use flows::unpack;

use std::sync::Arc;

use quorate_flow::{FlowId, Partition, PartitionSet};
use quorate_ledger::{StateAndRef, Timestamp};

use crate::error::{Error, ErrorClass};
use crate::lease::Fence;
use crate::prepare::{Outgoing, PreparedLock, PreparedUnit};
use crate::schemas::Schemas;
use crate::sql::{BatchStatement, BoundStatement, Combiner, Connection, Row, Value, batch, values};
use crate::unit::{CommitError, Committed, LockError, RejectionError};

/// The reason why a batch of units of work was not written.
#[derive(Debug)]
pub(crate) enum BatchError {
    /// The unit of work at this index in the batch was rejected. The other units may be valid.
    Unit(usize, RejectionError),
    /// One of the batch's units of work was rejected, but it is not known which one.
    UnidentifiedUnit(RejectionError),
    /// The database failed for a reason unrelated to the data that the batch was writing.
    Database(Error),
}

impl From<Error> for BatchError {
    fn from(error: Error) -> Self {
        match error.class() {
            ErrorClass::Operation => Self::UnidentifiedUnit(RejectionError::Database(error)),
            _ => Self::Database(error),
        }
    }
}

/// The open database transaction, and the state shared by all phases of writing a batch to it.
pub(crate) struct Batch<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) schemas: &'a Schemas,
    pub(crate) fence: &'a Fence,
    /// The time of this database transaction, by the database's clock.
    pub(crate) now: Timestamp,
    /// The number of this database transaction among those of all instances.
    pub(crate) turn: u64,
    /// The partitions that the writer owned before this database transaction.
    pub(crate) partitions: PartitionSet,
    combiner: &'a mut Combiner,
    deferred_reads: Vec<BoundStatement>,
    /// The rows of each deferred read that has run, in the order in which the reads were deferred.
    read_rows: Vec<Vec<Row>>,
    deferred: Vec<BoundStatement>,
    /// The number of rows affected by each deferred write that has run, in the order in which the
    /// writes were deferred.
    affected_rows: Vec<u64>,
}

/// Identifies a queued SQL write, so that its affected row count can be read after it has run.
#[derive(Clone, Copy)]
struct WriteHandle(Option<usize>);

/// Identifies a queued SQL statement, so that its rows can be taken with [`Batch::rows`].
struct ReadHandle(Option<usize>);

impl<'a> Batch<'a> {
    pub(crate) fn new(
        connection: &'a mut Connection,
        combiner: &'a mut Combiner,
        schemas: &'a Schemas,
        fence: &'a Fence,
        now: Timestamp,
        turn: u64,
        partitions: PartitionSet,
    ) -> Self {
        Self {
            connection,
            schemas,
            fence,
            now,
            turn,
            partitions,
            combiner,
            deferred_reads: Vec::new(),
            read_rows: Vec::new(),
            deferred: Vec::new(),
            affected_rows: Vec::new(),
        }
    }

    fn owns(&self, flow: FlowId) -> bool {
        self.partitions.contains(Partition::of_flow(flow))
    }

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

    /// Queues a statement over `rows` until [`flush_deferred`](Self::flush_deferred), which saves
    /// database round trips. Use it only if nothing in this database transaction reads the affected
    /// rows before the flush.
    fn defer_write(
        &mut self,
        statement: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> WriteHandle {
        if rows.is_empty() {
            return WriteHandle(None);
        }
        self.deferred.push(BoundStatement {
            statement: statement.clone(),
            scalars: scalars.to_vec(),
            rows,
        });
        WriteHandle(Some(self.affected_rows.len() + self.deferred.len() - 1))
    }

    async fn flush_deferred(&mut self) -> Result<(), Error> {
        let writes = std::mem::take(&mut self.deferred);
        if !writes.is_empty() {
            let affected_rows = self.combiner.execute(self.connection, "writing a batch", writes);
            self.affected_rows.extend(affected_rows.await?);
        }
        Ok(())
    }

    /// Returns the number of rows affected by a queued SQL write, once the queue has been flushed.
    fn affected_rows(&self, write: WriteHandle) -> u64 {
        let affected_rows = write.0.and_then(|index| self.affected_rows.get(index));
        affected_rows.copied().unwrap_or_default()
    }

    /// Queues a statement that returns rows. All queued ones run when [`rows`](Self::rows) first
    /// needs one of them, and none sees the changes of another. The statement may write and use
    /// `RETURNING`, but it might never run unless its rows are taken.
    fn defer_read(
        &mut self,
        statement: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> ReadHandle {
        if rows.is_empty() {
            return ReadHandle(None);
        }
        self.deferred_reads.push(BoundStatement {
            statement: statement.clone(),
            scalars: scalars.to_vec(),
            rows,
        });
        ReadHandle(Some(self.read_rows.len() + self.deferred_reads.len() - 1))
    }

    /// Returns the rows of a queued statement, in no particular order.
    async fn rows(&mut self, read: ReadHandle) -> Result<Vec<Row>, Error> {
        let Some(index) = read.0 else {
            return Ok(Vec::new());
        };
        if index >= self.read_rows.len() {
            let reads = std::mem::take(&mut self.deferred_reads);
            let rows = self.combiner.fetch(self.connection, "reading for a batch", reads);
            self.read_rows.extend(rows.await?);
        }
        Ok(std::mem::take(&mut self.read_rows[index]))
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

batch!(STORE_ATTACHMENTS, 1, [id: Bytes, content: Bytes, uploader: Text],
    "INSERT INTO attachments (id, bytes, uploader, stored_at)
     SELECT d.id, d.content, d.uploader, $1 FROM {rows} WHERE true ON CONFLICT (id) DO NOTHING");

batch!(RECORD_RPC, 1,
    [id: Bytes, username: Text, interface: Text, action: Text, parameters: Text, allowed: Int],
    "INSERT INTO rpc_audit
         (recorded_at, invocation_id, username, interface, action, parameters, allowed)
     SELECT $1, d.id, d.username, d.interface, d.action, d.parameters, d.allowed
     FROM {rows} WHERE true");

/// The results of a batch's units of work and of its soft lock requests, each in input order.
pub(crate) type BatchResults = (Vec<Committed>, Vec<Result<Vec<StateAndRef>, LockError>>);

/// Writes the units of work to the open database transaction, then grants the soft lock `requests`.
pub(crate) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    requests: &[Arc<PreparedLock>],
) -> Result<BatchResults, BatchError> {
    check_ownership(batch, units)?;
    let mut committed: Vec<Committed> = units.iter().map(|_| Committed::default()).collect();
    if let Some(operation) = units.iter().find_map(|unit| unit.operation.as_ref()) {
        assert!(units.len() == 1 && requests.is_empty(), "an operation shares its transaction");
        Box::pin(operations::run(batch, operation, &mut committed[0])).await?;
    }
    notary::apply_replica(batch, units).await?;
    let mut responses: Vec<Vec<Outgoing>> = units.iter().map(|_| Vec::new()).collect();
    let decided = decide(batch, units, &mut responses, &mut committed).await?;
    let staged = stage(batch, units, decided, &mut committed).await?;
    let flushed = flush(batch, units, staged).await?;
    follow_up(batch, units, flushed, &mut committed).await?;
    let locked = lock_states(batch, units, requests, &mut committed).await?;
    assert!(batch.deferred.is_empty(), "a write was queued after the last flush");
    Ok((committed, locked))
}

/// The result of [`decide`].
struct Decided<'a> {
    /// The notary's responses, for each unit.
    responses: &'a [Vec<Outgoing>],
    outbox_numbers: queues::OutboxNumbers<'a>,
    inbox_deletion: queues::PendingDeletion,
    owed: recordings::Owed,
}

/// The result of [`stage`], with the writes whose row counts [`flush`] checks.
struct Staged {
    inbox_deletion: queues::PendingDeletion,
    steps: flows::PendingSteps,
    owed: recordings::Owed,
}

/// The result of [`flush`].
struct Flushed {
    owed: recordings::Owed,
}

async fn decide<'a>(
    batch: &mut Batch<'_>,
    units: &'a [Arc<PreparedUnit>],
    responses: &'a mut [Vec<Outgoing>],
    committed: &mut [Committed],
) -> Result<Decided<'a>, BatchError> {
    schedules::apply(batch, units).await?;
    let sequences = queues::read_sequences(batch, units);
    let recording_reads = recordings::queue_reads(batch, units)?;
    notary::apply(batch, units, committed, responses).await?;
    let responses = &*responses;
    let outbox_numbers = queues::reserve_numbers(batch, units, responses)?;
    let mut consumed = queues::consumed_ids(units)?;
    queues::receive(batch, units, sequences, &mut consumed, committed).await?;
    let inbox_deletion = queues::consume(batch, units, consumed).await?;
    let owed = recordings::apply(batch, units, recording_reads, committed).await?;
    Ok(Decided { responses, outbox_numbers, inbox_deletion, owed })
}

async fn stage(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    decided: Decided<'_>,
    committed: &mut [Committed],
) -> Result<Staged, BatchError> {
    let Decided { responses, outbox_numbers, inbox_deletion, owed } = decided;
    let steps = flows::apply(batch, units)?;
    queues::send(batch, units, responses, outbox_numbers, committed).await?;
    queues::replace(batch, units).await?;
    queues::settle(batch, units);
    distributions::apply(batch, units);
    staging::apply(batch, units)?;
    locks::write_step_locks(batch, units);
    write_attachments(batch, units);
    for (index, unit) in units.iter().enumerate() {
        check_settings(batch, index, unit).await?;
        write_settings(batch, unit).await?;
    }
    instances::apply(batch, units).await?;
    write_rpc_audit(batch, units);
    Ok(Staged { inbox_deletion, steps, owed })
}

async fn flush(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    staged: Staged,
) -> Result<Flushed, BatchError> {
    let flushed = batch.flush_deferred().await;
    flushed.map_err(|error| flows::classify_error(error, units))?;
    staged.inbox_deletion.check(batch)?;
    staged.steps.check(batch)?;
    Ok(Flushed { owed: staged.owed })
}

async fn follow_up(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    Flushed { owed }: Flushed,
    committed: &mut [Committed],
) -> Result<(), BatchError> {
    schedules::pause_replacements(batch, units).await?;
    if !owed.is_empty() {
        Box::pin(recordings::produce_owed(batch, units, owed, committed)).await?;
    }
    recordings::abandon(batch, units).await?;
    deliveries::apply(batch, units).await?;
    flows::delete_results(batch, units, committed).await?;
    Ok(deposits::apply(batch, units).await?)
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

/// Grants the soft lock requests of the writer's own flows, and rejects the others. Returns the
/// results of the `separate` requests, and stores those of the units' requests in `committed`.
async fn lock_states(
    batch: &mut Batch<'_>,
    units: &[Arc<PreparedUnit>],
    separate: &[Arc<PreparedLock>],
    committed: &mut [Committed],
) -> Result<Vec<Result<Vec<StateAndRef>, LockError>>, BatchError> {
    // A separate selection precedes those of units, because it has usually failed once in a unit.
    let of_units = units.iter().flat_map(|unit| &unit.lock);
    let requests: Vec<Arc<PreparedLock>> = separate.iter().chain(of_units).cloned().collect();
    let owned = requests.iter().filter(|request| batch.owns(request.flow));
    let owned: Vec<_> = owned.cloned().collect();
    let mut results = locks::apply(batch, &owned).await?;
    for (index, request) in requests.iter().enumerate() {
        if !batch.owns(request.flow) {
            let rejection = Arc::new(RejectionError::NotOwner(request.flow));
            results.insert(index, Err(CommitError::Rejected(rejection).into()));
        }
    }
    let mut unit_results = results.split_off(separate.len()).into_iter();
    for (unit, committed) in units.iter().zip(committed) {
        if unit.lock.is_some() {
            committed.locked = unit_results.next().and_then(Result::ok);
        }
    }
    Ok(results)
}

fn write_attachments(batch: &mut Batch<'_>, units: &[Arc<PreparedUnit>]) {
    let mut rows = Vec::new();
    for new in units.iter().flat_map(|unit| &unit.attachments) {
        rows.extend(values![new.id.as_bytes(), &*new.bytes, &*new.uploader]);
    }
    batch.defer_write(&STORE_ATTACHMENTS, &[batch.now()], rows);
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
    batch.defer_write(&RECORD_RPC, &[batch.now()], rows);
}

/// Rejects the unit at `index` if a setting does not have the value that the unit expects.
async fn check_settings(
    batch: &mut Batch<'_>,
    index: usize,
    unit: &PreparedUnit,
) -> Result<(), BatchError> {
    for (name, expected) in &unit.expected_settings {
        let sql = "SELECT value FROM settings WHERE name = $1";
        let operation = "reading a setting";
        let parameters = values![name.as_str()];
        let row = batch.connection.fetch_one(operation, sql, parameters).await?;
        if row.map(|row| row.text(0)).transpose()? != *expected {
            let rejection = RejectionError::SettingChanged(name.clone());
            return Err(BatchError::Unit(index, rejection));
        }
    }
    Ok(())
}

async fn write_settings(batch: &mut Batch<'_>, unit: &PreparedUnit) -> Result<(), BatchError> {
    // Settings change rarely, so they are written one at a time, in order.
    for (name, value) in &unit.settings {
        let (sql, parameters) = match value {
            Some(value) => (
                "INSERT INTO settings (name, value) VALUES ($1, $2)
                 ON CONFLICT (name) DO UPDATE SET value = excluded.value",
                values![name.as_str(), value.as_str()],
            ),
            None => ("DELETE FROM settings WHERE name = $1", values![name.as_str()]),
        };
        let operation = "writing a setting";
        batch.connection.execute(operation, sql, parameters).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_testkit::postgres::Postgres;
    use rstest::rstest;
    use serde_json::Value as Json;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::migrate::core_sql;
    use crate::pool::Session;

    fn statements() -> Vec<&'static BatchStatement> {
        [
            vec![&*STORE_ATTACHMENTS, &*RECORD_RPC],
            archive::statements(),
            crate::archive::statements(),
            cleanup::statements(),
            crate::copies::statements(),
            deliveries::statements(),
            distributions::statements(),
            crate::distributions::statements(),
            flows::statements(),
            crate::forged::statements(),
            instances::statements(),
            crate::instances::statements(),
            locks::statements(),
            notary::statements(),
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
