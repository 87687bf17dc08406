//! Writing many prepared units within one database transaction, a few statements for all of them together.
//!
//! The order of the chapters matters: a notary's results make messages, recorded transactions must be there before locks
//! look for states, and what a unit receives must be in the inbox before a step consumes it. Within one database
//! transaction units are independent of each other: any order among them would be right. So most writes are collected, and
//! go to the database together ([`Batch::write_later`]).
//!
//! The fence and the database transaction itself belong to [`crate::writer`].

mod cleanup;
mod flows;
mod locks;
mod notary;
mod queues;
mod recordings;

pub(crate) use flows::unpack;
pub(crate) use locks::flow_id;
pub(crate) use notary::{state_ref, tx_id};
pub(crate) use queues::epoch;

use std::sync::Arc;

use quorate_flow::FlowStatus;
use quorate_ledger::{StateAndRef, Timestamp};

use crate::error::{Doing, Error};
use crate::lease::Fence;
use crate::prepare::{Outgoing, Prepared, PreparedLock};
use crate::query::Schemas;
use crate::sql::{Connection, Row, Value, Write, batch, int, values};
use crate::unit::{Committed, LockError, Refusal};

/// Why nothing of a set of units was written.
#[derive(Debug)]
pub(crate) enum Failure {
    /// This unit is wrong; the others may be good.
    Unit(usize, Refusal),
    /// One of them is wrong, unknown which.
    Some(Refusal),
    /// The database failed.
    Database(Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error.blame() {
            crate::error::Blame::Operation => Self::Some(Refusal::Database(error)),
            _ => Self::Database(error),
        }
    }
}

/// What all chapters know about the database transaction they write in.
pub(crate) struct Batch<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) schemas: &'a Schemas,
    pub(crate) fence: &'a Fence,
    /// The database's time.
    pub(crate) now: Timestamp,
    later: Vec<Write>,
    /// How many rows the writes have changed that were left for later, in the order in which they were.
    changed: Vec<u64>,
}

/// A write that was left for later.
#[derive(Clone, Copy)]
struct Ticket(Option<usize>);

impl<'a> Batch<'a> {
    pub(crate) fn new(
        connection: &'a mut Connection,
        schemas: &'a Schemas,
        fence: &'a Fence,
        now: Timestamp,
    ) -> Self {
        Self {
            connection,
            schemas,
            fence,
            now,
            later: Vec::new(),
            changed: Vec::new(),
        }
    }

    fn now(&self) -> Value {
        self.now.as_micros().into()
    }

    /// Runs a statement over `rows`; how many rows it has changed.
    async fn write(
        &mut self,
        doing: &'static str,
        statement: &crate::sql::Batch,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<u64, Error> {
        let changed = self.connection.execute_batch(statement, scalars, rows);
        changed.await.doing(doing)
    }

    /// Leaves a statement over `rows` for [`write_all`](Self::write_all). Good for whatever nothing else in this database
    /// transaction looks at before that: one question to the database is much cheaper than many.
    fn write_later(
        &mut self,
        statement: &crate::sql::Batch,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Ticket {
        if rows.is_empty() {
            return Ticket(None);
        }
        self.later.push(Write {
            statement: statement.clone(),
            scalars: scalars.to_vec(),
            rows,
        });
        Ticket(Some(self.changed.len() + self.later.len() - 1))
    }

    /// Writes what was left for later.
    async fn write_all(&mut self) -> Result<(), Error> {
        let writes = std::mem::take(&mut self.later);
        if !writes.is_empty() {
            let changed = self.connection.write_together(writes).await;
            self.changed.extend(changed.doing("writing")?);
        }
        Ok(())
    }

    /// How many rows a write has changed that was left for later and is done.
    fn changed(&self, write: Ticket) -> u64 {
        let changed = write.0.and_then(|at| self.changed.get(at));
        changed.copied().unwrap_or_default()
    }

    /// Runs a statement over `rows`; what it returns, in no particular order.
    async fn read(
        &mut self,
        doing: &'static str,
        statement: &crate::sql::Batch,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let found = self.connection.fetch_batch(statement, scalars, rows);
        found.await.doing(doing)
    }
}

batch!(STORE_ATTACHMENTS, 1, [id: Bytes, content: Bytes, uploader: Text],
    "INSERT INTO attachments (id, bytes, uploader, stored_at)
     SELECT d.id, d.content, d.uploader, $1 FROM {rows} WHERE true ON CONFLICT (id) DO NOTHING");

batch!(RECORD_RPC, 1, [id: Bytes, username: Text, interface: Text, action: Text, parameters: Text, allowed: Int],
    "INSERT INTO rpc_audit (recorded_at, invocation_id, username, interface, action, parameters, allowed)
     SELECT $1, d.id, d.username, d.interface, d.action, d.parameters, d.allowed FROM {rows} WHERE true");

/// What came of the units and of the lock requests, each in order.
pub(crate) type Results = (Vec<Committed>, Vec<Result<Vec<StateAndRef>, LockError>>);

/// Writes `units` and then answers `requests`.
pub(crate) async fn apply(
    batch: &mut Batch<'_>,
    units: &[Arc<Prepared>],
    requests: &[Arc<PreparedLock>],
) -> Result<Results, Failure> {
    let mut committed: Vec<Committed> = units.iter().map(|_| Committed::default()).collect();
    let mut answers: Vec<Vec<Outgoing>> = units.iter().map(|_| Vec::new()).collect();
    restored(batch, units).await?;
    paused(batch, units).await?;
    notary::apply(batch, units, &mut committed, &mut answers).await?;
    queues::receive(batch, units, &mut committed).await?;
    let consumed = queues::consume(batch, units, &committed).await?;
    recordings::apply(batch, units, &mut committed).await?;
    let steps = flows::apply(batch, units).await?;
    queues::send(batch, units, &answers, &mut committed).await?;
    queues::replace(batch, units).await?;
    queues::settle(batch, units);
    attachments(batch, units);
    settings(batch, units).await?;
    rpc_audit(batch, units);
    batch.write_all().await?;
    consumed.check(batch)?;
    steps.conclude(batch).await?;
    flows::forget(batch, units, &mut committed).await?;
    cleanup::apply(batch, units, &mut committed).await?;
    let locked = locks::apply(batch, requests).await?;
    Ok((committed, locked))
}

/// Takes note that the database was restored from a backup.
async fn restored(batch: &mut Batch<'_>, units: &[Arc<Prepared>]) -> Result<(), Failure> {
    if !units.iter().any(|unit| unit.restored) {
        return Ok(());
    }
    for (sql, parameters) in [
        (
            "UPDATE outbox SET epoch = (SELECT p.epoch FROM outbox_peers p WHERE p.peer = outbox.peer)
             WHERE epoch IS NULL",
            values![],
        ),
        // One number is left out, so that nobody takes the first message of the new life for the next one of the old.
        (
            "UPDATE outbox_peers SET epoch = {random16}, last_sequence = last_sequence + 1",
            values![],
        ),
        ("UPDATE inbound_marks SET resumes = 1", values![]),
        // Somebody who had the lease after the backup may still run, and must not find that his generation is there.
        (
            "UPDATE lease_history SET generation = generation + {now} / 1000000
             WHERE resource = $1 AND generation = $2",
            values![batch.fence.resource(), int(batch.fence.generation())?],
        ),
    ] {
        batch
            .connection
            .execute(sql, parameters)
            .await
            .doing("taking note of the restoration")?;
    }
    Ok(())
}

/// Pauses all flows that have not ended.
async fn paused(batch: &mut Batch<'_>, units: &[Arc<Prepared>]) -> Result<(), Failure> {
    if units.iter().any(|unit| unit.paused) {
        let sql = "UPDATE flows SET status = $1 WHERE finished_at IS NULL";
        batch
            .connection
            .execute(sql, values![FlowStatus::Paused.name()])
            .await
            .doing("pausing all flows")?;
    }
    Ok(())
}

fn attachments(batch: &mut Batch<'_>, units: &[Arc<Prepared>]) {
    let mut rows = Vec::new();
    for attachment in units.iter().flat_map(|unit| &unit.attachments) {
        rows.extend(values![
            attachment.id.as_bytes(),
            &*attachment.bytes,
            attachment.uploader.as_str()
        ]);
    }
    batch.write_later(&STORE_ATTACHMENTS, &[batch.now()], rows);
}

fn rpc_audit(batch: &mut Batch<'_>, units: &[Arc<Prepared>]) {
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
    batch.write_later(&RECORD_RPC, &[batch.now()], rows);
}

async fn settings(batch: &mut Batch<'_>, units: &[Arc<Prepared>]) -> Result<(), Failure> {
    // Few and rare: in order, one by one.
    for (name, value) in units.iter().flat_map(|unit| &unit.settings) {
        let name = name.as_str();
        match value {
            Some(value) => {
                let sql = "INSERT INTO settings (name, value) VALUES ($1, $2)
                           ON CONFLICT (name) DO UPDATE SET value = excluded.value";
                batch
                    .connection
                    .execute(sql, values![name, value.as_str()])
                    .await
            }
            None => {
                batch
                    .connection
                    .execute("DELETE FROM settings WHERE name = $1", values![name])
                    .await
            }
        }
        .doing("writing a setting")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;
    use crate::database::{Database, Purpose};
    use quorate_testkit::postgres::Postgres;
    use sqlx::ConnectOptions;

    fn statements() -> Vec<&'static crate::sql::Batch> {
        let mut statements = vec![&*STORE_ATTACHMENTS, &*RECORD_RPC];
        for chapter in [
            cleanup::statements,
            flows::statements,
            locks::statements,
            notary::statements,
            queues::statements,
            recordings::statements,
            crate::reads::statements,
        ] {
            statements.extend(chapter());
        }
        statements
    }

    /// A database transaction must take as long in a full database as in an empty one. SQLite decides by guessing how
    /// many rows there are, and guesses differently from release to release.
    #[tokio::test]
    async fn no_statement_reads_a_table_from_end_to_end() {
        let options = sqlx::sqlite::SqliteConnectOptions::new().in_memory(true);
        let mut connection = Connection::from(options.connect().await.unwrap());
        connection
            .script(&crate::migrate::core_sql())
            .await
            .unwrap();
        for statement in statements() {
            for rows in [1, 4, 16, 256] {
                let explain = statement.explained_by_sqlite(rows);
                for line in connection.fetch_text(explain, values![]).await.unwrap() {
                    let line = line.text(3).unwrap();
                    let given = [
                        "SCAN d",
                        "SCAN CONSTANT ROW",
                        "SCAN (subquery",
                        &format!("SCAN {rows}"),
                    ];
                    let reads_all = line.starts_with("SCAN")
                        && !given.iter().any(|given| line.starts_with(given));
                    assert!(
                        !reads_all && !line.contains("AUTOMATIC"),
                        "{line} with {rows} rows in {statement:?}"
                    );
                }
            }
        }
    }

    /// PostgreSQL plans each statement once, perhaps while all tables are empty, and then keeps to it.
    #[tokio::test]
    async fn postgres_finds_rows_by_their_keys_from_the_first_day_on() {
        let server = Postgres::shared().unwrap();
        let url = server.create_database("plans").unwrap();
        let database = Database::open(Options::new(url.parse().unwrap()))
            .await
            .unwrap();
        let mut connection = database.connect(Purpose::Write).await.unwrap();
        connection
            .script(&crate::migrate::core_sql())
            .await
            .unwrap();
        for (number, statement) in statements().into_iter().enumerate() {
            let [prepare, explain] = statement.explained_by_postgres(&format!("s{number}"));
            connection.script(&prepare).await.unwrap();
            let plan: Vec<String> = connection
                .fetch_text(explain, values![])
                .await
                .unwrap()
                .iter()
                .map(|line| line.text(0).unwrap().to_owned())
                .collect();
            for (at, line) in plan.iter().enumerate() {
                let by_key = plan
                    .get(at + 1)
                    .is_some_and(|next| next.contains("Index Cond"));
                let reads_all = line.contains("Seq Scan")
                    || line.contains("Index") && line.contains("Scan") && !by_key;
                assert!(!reads_all, "{statement:?}:\n{}", plan.join("\n"));
            }
        }
        connection.close().await;
    }
}
