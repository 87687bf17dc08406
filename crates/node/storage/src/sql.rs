//! A common interface to PostgreSQL and SQLite: connections, values, rows and multi-row statements.
//!
//! Other modules write one SQL text for both engines, with parameters `$1`, `$2`, … and these
//! placeholders, which are expanded per engine:
//!
//! * `{now}`: microseconds since the Unix epoch, by the database's clock.
//! * `{start}`: like `{now}`, but constant within a statement. On PostgreSQL, it is the start of the
//!   transaction.
//! * `{postgres text}`: text that only PostgreSQL gets.
//! * `{random16}`: 16 random bytes.
//! * `{bytes}` and `{text}`: the binary and text column types.
//! * `{clustered}`: the option for a small table that is stored in its primary key index.
//! * `{uncompressed}`: the option for a table whose rows are too short-lived to compress.
//! * `{rows}`: in a [`BatchStatement`], the input rows as a table named `d`.
//! * `column = {key expression}`: a join condition on the first column of an index. See
//!   [`BatchStatement`] for why a join needs it.
//! * `column {in d.name}`: in a [`BatchStatement`], whether an input row has the column's value.
//!
//! Statements take the name of their operation, such as "reading the inbox", for error messages.

mod steps;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_flow::PartitionSet;
use quorate_runtime::tasks::error_chain;

pub(crate) use self::steps::{CommitFailure, Step, StepError};
pub(crate) use crate::driver::Value;
use crate::driver::postgres::Parameter;
use crate::driver::sqlite::{SqliteRow, SqliteSession, SqliteSettings};
use crate::error::{DriverError, Error, ErrorContext, SqlResult};
use crate::options::Engine;
pub(crate) use crate::pool::Connection;
use crate::pool::{OpenConnection, Session};
use crate::servers::Watchdog;

/// The allowed numbers of input rows in a multi-row SQLite statement. Using a few fixed sizes lets
/// each statement be prepared once and cached.
const SQLITE_CHUNKS: [usize; 5] = [256, 64, 16, 4, 1];

/// Maximum number of rows per statement on PostgreSQL. It limits the size of one message to the
/// server and does not affect the number of prepared statements.
const POSTGRES_CHUNK: usize = 4_096;

impl Engine {
    /// Expands the engine-specific placeholders in a SQL text.
    pub(crate) fn expand(self, sql: &str) -> String {
        let now = (
            "CAST(extract(epoch FROM clock_timestamp()) * 1000000 AS BIGINT)",
            "CAST(unixepoch('now', 'subsec') * 1000000 AS INTEGER)",
        );
        let random = "decode(replace(CAST(gen_random_uuid() AS TEXT), '-', ''), 'hex')";
        let mut sql = expand_argument(sql, "{key ", |value| match self {
            Self::Postgres => format!("ANY(ARRAY[{value}])"),
            Self::Sqlite => value.to_owned(),
        });
        sql = expand_argument(&sql, "{in ", |value| match self {
            Self::Postgres => format!("= ANY(ARRAY(SELECT {value} FROM {{rows}}))"),
            Self::Sqlite => format!("IN (SELECT {value} FROM {{rows}})"),
        });
        sql = expand_argument(&sql, "{postgres ", |text| match self {
            Self::Postgres => text.to_owned(),
            Self::Sqlite => String::new(),
        });
        let start = "CAST(extract(epoch FROM transaction_timestamp()) * 1000000 AS BIGINT)";
        for (placeholder, (postgres, sqlite)) in [
            ("{now}", now),
            ("{start}", (start, now.1)),
            ("{random16}", (random, "randomblob(16)")),
            ("{bytes}", ("BYTEA", "BLOB")),
            // Sort by code point like SQLite, regardless of the database's locale.
            ("{text}", ("TEXT COLLATE \"C\"", "TEXT")),
            (" {clustered}", ("", " WITHOUT ROWID")),
            // The maximum that PostgreSQL allows. A row that fits on a page is neither split nor
            // compressed.
            (" {uncompressed}", (" WITH (toast_tuple_target = 8160)", "")),
        ] {
            sql = match self {
                Self::Postgres => sql.replace(placeholder, postgres),
                Self::Sqlite => sql.replace(placeholder, sqlite),
            };
        }
        sql
    }
}

/// Replaces each placeholder that starts with `opening` by the expansion of its argument.
fn expand_argument(sql: &str, opening: &str, expand: impl Fn(&str) -> String) -> String {
    let mut parts = sql.split(opening);
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        expanded += &match part.split_once('}') {
            Some((argument, rest)) => expand(argument) + rest,
            None => format!("{opening}{part}"),
        };
    }
    expanded
}

/// The SQL type of a column or parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Int,
    Text,
    Bytes,
}

/// Builds the list of bind parameters for one statement.
macro_rules! values {
    ($($value:expr),* $(,)?) => { vec![$($crate::sql::Value::from($value)),*] };
}
pub(crate) use values;

/// Converts a count or sequence number to the database's signed integer type, failing on overflow.
pub(crate) fn int(value: u64) -> Result<i64, Error> {
    i64::try_from(value).map_err(|_| Error::NumberTooLarge { value })
}

/// Converts partitions to the value of a `partitions` column.
pub(crate) fn mask(partitions: PartitionSet) -> i64 {
    partitions.bits().cast_signed()
}

/// A SQL statement that processes many input rows at once. Its text reads the rows from the
/// placeholder `{rows}`, and `$1`, `$2`, … are scalar parameters.
///
/// The statement must find rows by key, whatever the size of a table was when it was planned.
/// Queues are often empty during a vacuum, and PostgreSQL then expects a full scan to cost nothing.
/// So the statement must leave the planner no other choice, and a test checks that:
///
/// * Write a join as `column = {key expression}`. For a plain `=`, PostgreSQL also considers a scan
///   of the whole index, because its order would suit a merge join.
/// * Read a column that the index lacks. An index-only scan could be a full scan too.
/// * Do not repeat the condition of a partial index, which could then be scanned as a whole. For
///   example, write `status < 1` instead of `status = 0`.
#[derive(Debug, Clone)]
pub(crate) struct BatchStatement {
    sql: Arc<str>,
    /// The text for SQLite, if it differs from `sql`.
    sqlite_variant: Option<Arc<str>>,
    scalars: usize,
    columns: Arc<[(String, Kind)]>,
}

impl BatchStatement {
    pub(crate) fn new(sql: &str, scalars: usize, columns: &[(&str, Kind)]) -> Self {
        let owned = |(name, kind): &(&str, Kind)| ((*name).to_owned(), *kind);
        let columns = columns.iter().map(owned).collect();
        Self { sql: sql.into(), sqlite_variant: None, scalars, columns }
    }

    /// Returns a statement that deletes the rows of `table` that an input row matches by
    /// `condition`. `key` is the table's primary key. SQLite has no join in a deletion.
    pub(crate) fn deletion(
        table: &str,
        key: &[&str],
        condition: &str,
        scalars: usize,
        columns: &[(&str, Kind)],
    ) -> Self {
        let key = comma_separated(key.iter().map(|column| format!("{table}.{column}")));
        let matches = format!("SELECT {key} FROM {{rows}} JOIN {table} ON {condition}");
        let sqlite = format!("DELETE FROM {table} WHERE ({key}) IN ({matches})");
        let postgres = format!("DELETE FROM {table} USING {{rows}} WHERE {condition}");
        Self { sqlite_variant: Some(sqlite.into()), ..Self::new(&postgres, scalars, columns) }
    }

    /// Returns the SQL for PostgreSQL, which passes the input rows as one array per column.
    fn postgres_sql(&self) -> String {
        let mut arrays = Vec::new();
        let mut names = Vec::new();
        for (i, (name, kind)) in self.columns.iter().enumerate() {
            let sql_type = match kind {
                Kind::Int => "BIGINT",
                Kind::Text => "TEXT",
                Kind::Bytes => "BYTEA",
            };
            arrays.push(format!("${}::{sql_type}[]", self.scalars + i + 1));
            names.push(name.as_str());
        }
        let rows = format!("unnest({}) AS d({})", arrays.join(", "), names.join(", "));
        Engine::Postgres.expand(&self.sql).replace("{rows}", &rows)
    }

    /// Returns the SQL for SQLite with `count` input rows.
    fn sqlite_sql(&self, count: usize) -> String {
        let width = self.columns.len();
        let columns = self.columns.iter().zip(1..);
        let columns = comma_separated(columns.map(|((name, _), i)| format!("column{i} AS {name}")));
        let tuples = comma_separated((0..count).map(|row| {
            let first = self.scalars + row * width + 1;
            let parameters = (first..first + width).map(|number| format!("${number}"));
            format!("({})", comma_separated(parameters))
        }));
        // The `LIMIT` gives SQLite's planner the number of input rows. Without it, the planner
        // starts with a full scan of the other table.
        let rows = format!("(SELECT {columns} FROM (VALUES {tuples}) LIMIT {count}) AS d");
        let sql = self.sqlite_variant.as_ref().unwrap_or(&self.sql);
        Engine::Sqlite.expand(sql).replace("{rows}", &rows)
    }

    /// Returns the SQL that shows SQLite's query plan for `count` input rows, and its parameters.
    #[cfg(test)]
    pub(crate) fn sqlite_explain(&self, count: usize) -> (String, Vec<Value>) {
        let nulls = vec![Value::Int(None); self.scalars + count * self.columns.len()];
        (format!("EXPLAIN QUERY PLAN {}", self.sqlite_sql(count)), nulls)
    }

    /// Returns a PostgreSQL script that prepares this statement as `name`, and shows its query plan
    /// as JSON.
    #[cfg(test)]
    pub(crate) fn postgres_explain(&self, name: &str) -> String {
        let nulls = vec!["NULL"; self.scalars + self.columns.len()].join(", ");
        let sql = self.postgres_sql();
        format!("PREPARE {name} AS {sql}; EXPLAIN (FORMAT JSON) EXECUTE {name}({nulls})")
    }

    /// Returns the SQL with its placeholders expanded for `engine` and `count` rows. It is cached.
    fn expanded(&self, engine: Engine, count: usize) -> Arc<str> {
        type Texts = HashMap<(Engine, Arc<str>, usize), Arc<str>>;
        // The cache size is limited to the number of core and application statements, times the
        // number of chunk sizes.
        static TEXTS: LazyLock<Mutex<Texts>> = LazyLock::new(Mutex::default);
        let count = if engine == Engine::Postgres { 0 } else { count };
        let key = (engine, self.sql.clone(), count);
        let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
        let text = texts.entry(key).or_insert_with(|| match engine {
            Engine::Postgres => self.postgres_sql().into(),
            Engine::Sqlite => self.sqlite_sql(count).into(),
        });
        text.clone()
    }
}

fn comma_separated(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

/// Declares a static [`BatchStatement`]: `batch!(NAME, scalars, [column: Kind, …], "sql")`. For
/// a [deletion](BatchStatement::deletion), write `delete "table", ["key", …], "condition"` instead
/// of the SQL.
macro_rules! batch {
    (
        $name:ident, $scalars:expr, [$($column:ident : $kind:ident),* $(,)?],
        delete $table:literal, $key:expr, $condition:literal
    ) => {
        static $name: std::sync::LazyLock<$crate::sql::BatchStatement> =
            std::sync::LazyLock::new(|| {
                let columns = [$((stringify!($column), $crate::sql::Kind::$kind)),*];
                $crate::sql::BatchStatement::deletion($table, &$key, $condition, $scalars, &columns)
            });
    };
    ($vis:vis $name:ident, $scalars:expr, [$($column:ident : $kind:ident),* $(,)?], $sql:expr) => {
        $vis static $name: std::sync::LazyLock<$crate::sql::BatchStatement> =
            std::sync::LazyLock::new(|| {
                let columns = [$((stringify!($column), $crate::sql::Kind::$kind)),*];
                $crate::sql::BatchStatement::new($sql, $scalars, &columns)
            });
    };
}
pub(crate) use batch;

impl Session {
    fn execute(&mut self, sql: Arc<str>, values: Parameters) -> BoxFuture<'_, SqlResult<u64>> {
        Box::pin(async move {
            match (self, values) {
                (Self::Postgres(session, watchdog), Parameters::Postgres(values)) => {
                    guarded(watchdog, Box::pin(session.execute(&sql, values))).await
                }
                (Self::Sqlite(session), Parameters::Sqlite(values)) => {
                    session.execute(sql, values).await
                }
                _ => unreachable!("the parameters are built for the connection's engine"),
            }
        })
    }

    fn fetch(
        &mut self,
        sql: Arc<str>,
        values: Parameters,
    ) -> BoxFuture<'_, SqlResult<Vec<DriverRow>>> {
        Box::pin(async move {
            Ok(match (self, values) {
                (Self::Postgres(session, watchdog), Parameters::Postgres(values)) => {
                    let rows = guarded(watchdog, Box::pin(session.fetch(&sql, values))).await?;
                    rows.into_iter().map(DriverRow::Postgres).collect()
                }
                (Self::Sqlite(session), Parameters::Sqlite(values)) => {
                    session.fetch(sql, values).await?.into_iter().map(DriverRow::Sqlite).collect()
                }
                _ => unreachable!("the parameters are built for the connection's engine"),
            })
        })
    }
}

/// Awaits a response under the connection's watchdog, if it has one. The server's statement timeout
/// does not help if the server itself becomes unreachable.
fn guarded<'a, T: Send + 'a>(
    watchdog: &'a Option<Watchdog>,
    response: BoxFuture<'a, SqlResult<T>>,
) -> BoxFuture<'a, SqlResult<T>> {
    match watchdog {
        Some(watchdog) => Box::pin(watchdog.guard(response)),
        None => response,
    }
}

/// Returns the SQL for the engine.
fn expand_placeholders(engine: Engine, sql: &'static str) -> Arc<str> {
    if sql.contains('{') { engine.expand(sql).into() } else { sql.into() }
}

impl Connection {
    /// Opens an empty SQLite database for data that may not fit in memory. It has no journal, and
    /// its file is unlinked when it is opened.
    pub(crate) async fn temporary() -> SqlResult<Self> {
        let setup = "PRAGMA journal_mode = OFF".to_owned();
        let settings = SqliteSettings { path: "".into(), busy_timeout: Duration::ZERO, setup };
        let session = Session::Sqlite(SqliteSession::open(settings).await?);
        Ok(Self::new(OpenConnection::new(session), None))
    }

    pub(crate) fn engine(&self) -> Engine {
        match self.session() {
            Session::Postgres(..) => Engine::Postgres,
            Session::Sqlite(_) => Engine::Sqlite,
        }
    }

    /// Runs a statement and returns the number of affected rows.
    pub(crate) async fn execute(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Result<u64, Error> {
        self.execute_static(sql, values).await.context(operation)
    }

    async fn execute_static(&mut self, sql: &'static str, values: Vec<Value>) -> SqlResult<u64> {
        let values = Parameters::new(self.engine(), values);
        self.execute_with(expand_placeholders(self.engine(), sql), values).await
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn fetch(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let values = Parameters::new(self.engine(), values);
        let rows =
            self.fetch_with(operation, expand_placeholders(self.engine(), sql), values).await?;
        self.finish_read().await.map(|()| rows)
    }

    /// Runs a statement and returns its first row, if any.
    pub(crate) async fn fetch_one(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Result<Option<Row>, Error> {
        Ok(self.fetch(operation, sql, values).await?.into_iter().next())
    }

    /// Like [`fetch`](Self::fetch), for SQL built at run time from validated identifiers.
    pub(crate) async fn fetch_dynamic(
        &mut self,
        operation: &'static str,
        sql: String,
        values: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let values = Parameters::new(self.engine(), values);
        let rows = self.fetch_with(operation, sql.into(), values).await?;
        self.finish_read().await.map(|()| rows)
    }

    /// Runs a query and passes its rows to `visit` as they arrive, so that they need not fit in
    /// memory. There is no response timeout. After an error, the connection must be discarded.
    pub(crate) async fn for_each_row<E: From<Error>>(
        &mut self,
        operation: &'static str,
        sql: String,
        mut visit: impl FnMut(Row) -> Result<(), E>,
    ) -> Result<(), E> {
        assert!(!self.has_read_hook(), "streamed rows would leave before the read hook runs");
        let mut visit = |row| visit(Row::new(row, operation));
        let result = match self.start_request() {
            Session::Postgres(session, _) => {
                Box::pin(session.for_each_row(&sql, |row| visit(DriverRow::Postgres(row)))).await
            }
            Session::Sqlite(session) => {
                session.for_each_row(sql.into(), |row| visit(DriverRow::Sqlite(row))).await
            }
        };
        self.finish_request(result).context(operation)?
    }

    async fn execute_with(&mut self, sql: Arc<str>, values: Parameters) -> SqlResult<u64> {
        let changed = self.start_request().execute(sql, values).await;
        self.finish_request(changed)
    }

    async fn fetch_with(
        &mut self,
        operation: &'static str,
        sql: Arc<str>,
        values: Parameters,
    ) -> Result<Vec<Row>, Error> {
        let rows = self.start_request().fetch(sql, values).await;
        let rows = self.finish_request(rows).context(operation)?;
        Ok(rows.into_iter().map(|row| Row::new(row, operation)).collect())
    }

    /// Runs several statements without parameters. There is no response timeout.
    pub(crate) async fn script(&mut self, sql: &str) -> SqlResult<()> {
        let sql = self.engine().expand(sql);
        let result = match self.start_request() {
            Session::Postgres(session, _) => Box::pin(session.script(&sql)).await,
            Session::Sqlite(session) => session.script(sql).await,
        };
        self.finish_request(result)
    }

    /// Runs the multi-row SQL statement `batch` on `rows`, a flat list of values, row after row.
    /// Returns the number of affected rows.
    pub(crate) async fn execute_batch(
        &mut self,
        operation: &'static str,
        batch: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<u64, Error> {
        let mut changed = 0;
        let mut chunks = Chunks::new(self.engine(), batch, scalars, rows);
        while let Some((sql, values)) = chunks.next().context(operation)? {
            changed += self.execute_with(sql, values).await.context(operation)?;
        }
        Ok(changed)
    }

    /// Runs the multi-row SQL query `batch` on the input `rows`, and returns its rows unordered.
    pub(crate) async fn fetch_batch(
        &mut self,
        operation: &'static str,
        batch: &BatchStatement,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let mut results = Vec::new();
        let mut chunks = Chunks::new(self.engine(), batch, scalars, rows);
        while let Some((sql, values)) = chunks.next().context(operation)? {
            results.extend(self.fetch_with(operation, sql, values).await?);
        }
        self.finish_read().await.map(|()| results)
    }

    /// Starts a read-write transaction.
    pub(crate) async fn begin(&mut self) -> SqlResult<()> {
        self.execute_static(self.begin_sql(), Vec::new()).await.map(drop)
    }

    fn begin_sql(&self) -> &'static str {
        match self.engine() {
            Engine::Postgres if self.forbids_autocommit => "BEGIN READ WRITE",
            Engine::Postgres => "BEGIN",
            // A deferred transaction could fail midway when it tries to take the write lock.
            Engine::Sqlite => "BEGIN IMMEDIATE",
        }
    }

    /// Makes a PostgreSQL session refuse writes outside the transactions that this type starts.
    /// Fails if the session is read-only already, so that the operator's setting is respected.
    pub(crate) async fn forbid_autocommit(&mut self) -> SqlResult<()> {
        let Session::Postgres(session, watchdog) = self.start_request() else {
            return self.finish_request(Ok(()));
        };
        // Unlike a write to a table, this waits for no lock. The rollback waits for no standby.
        let sql = "BEGIN; SELECT nextval('quorate_blocks'); ROLLBACK;
                   SET default_transaction_read_only = on";
        let result = guarded(watchdog, Box::pin(session.script(sql))).await;
        self.finish_request(result)?;
        self.forbids_autocommit = true;
        Ok(())
    }

    /// Undoes [`forbid_autocommit`](Self::forbid_autocommit).
    pub(crate) async fn allow_autocommit(&mut self) -> SqlResult<()> {
        match std::mem::take(&mut self.forbids_autocommit) {
            true => self.script("RESET default_transaction_read_only").await,
            false => Ok(()),
        }
    }

    /// Starts a read transaction in which all reads see the same snapshot.
    pub(crate) async fn begin_snapshot(&mut self) -> SqlResult<()> {
        let sql = match self.engine() {
            Engine::Postgres => "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY",
            Engine::Sqlite => "BEGIN DEFERRED",
        };
        self.execute_static(sql, Vec::new()).await.map(drop)
    }

    /// Makes PostgreSQL plan each remaining query in this transaction from its parameter values and
    /// the table sizes. By default, reader connections use generic plans, because their queries are
    /// fixed.
    pub(crate) async fn enable_custom_plans(
        &mut self,
        operation: &'static str,
    ) -> Result<(), Error> {
        if self.engine() == Engine::Postgres {
            let sql = "SELECT set_config('plan_cache_mode', 'auto', true),
                set_config('enable_seqscan', 'on', true), set_config('enable_hashjoin', 'on', true),
                set_config('enable_mergejoin', 'on', true)";
            self.fetch(operation, sql, Vec::new()).await?;
        }
        Ok(())
    }

    /// Commits the transaction. Fails if an earlier error has aborted it.
    pub(crate) async fn commit(&mut self) -> SqlResult<()> {
        let result = match self.start_request() {
            Session::Postgres(session, watchdog) => {
                // In an aborted transaction, `COMMIT` alone rolls back and reports no error.
                guarded(watchdog, Box::pin(session.script("SELECT; COMMIT"))).await
            }
            Session::Sqlite(session) => {
                session.execute("COMMIT".into(), Vec::new()).await.map(drop)
            }
        };
        self.finish_request(result)
    }

    pub(crate) async fn rollback(&mut self) -> SqlResult<()> {
        self.execute_static("ROLLBACK", Vec::new()).await.map(drop)
    }
}

/// The bind parameters of a SQL statement, in the format of the PostgreSQL or SQLite driver.
enum Parameters {
    Postgres(Vec<Parameter>),
    Sqlite(Vec<Value>),
}

impl Parameters {
    fn new(engine: Engine, values: Vec<Value>) -> Self {
        match engine {
            Engine::Postgres => Self::Postgres(values.into_iter().map(Parameter::Scalar).collect()),
            Engine::Sqlite => Self::Sqlite(values),
        }
    }
}

/// Splits the input rows of a multi-row SQL statement into chunks that are executed separately.
struct Chunks<'a> {
    engine: Engine,
    batch: &'a BatchStatement,
    scalars: &'a [Value],
    rows: std::vec::IntoIter<Value>,
}

impl<'a> Chunks<'a> {
    fn new(
        engine: Engine,
        batch: &'a BatchStatement,
        scalars: &'a [Value],
        rows: Vec<Value>,
    ) -> Self {
        let sql = &batch.sql;
        let partial_row = rows.len() % batch.columns.len();
        assert_eq!(scalars.len(), batch.scalars, "wrong number of scalar parameters for {sql}");
        assert_eq!(partial_row, 0, "incomplete input row for {sql}");
        Self { engine, batch, scalars, rows: rows.into_iter() }
    }

    fn next(&mut self) -> SqlResult<Option<(Arc<str>, Parameters)>> {
        let width = self.batch.columns.len();
        let remaining = self.rows.len() / width;
        if remaining == 0 {
            return Ok(None);
        }
        let (count, parameters) = match self.engine {
            Engine::Postgres => {
                let count = remaining.min(POSTGRES_CHUNK);
                let mut arguments = Vec::new();
                self.add_arrays(count, &mut arguments)?;
                (count, Parameters::Postgres(arguments))
            }
            Engine::Sqlite => {
                let fits = |size: &&usize| **size <= remaining;
                let count = SQLITE_CHUNKS.iter().find(fits).copied().unwrap_or(1);
                let mut values = self.scalars.to_vec();
                values.extend(self.rows.by_ref().take(count * width));
                (count, Parameters::Sqlite(values))
            }
        };
        Ok(Some((self.batch.expanded(self.engine, count), parameters)))
    }

    /// Binds the scalar parameters and the next `count` input rows, as one array per column.
    fn add_arrays(&mut self, count: usize, arguments: &mut Vec<Parameter>) -> SqlResult<()> {
        let empty_array = |(_, kind): &(String, Kind)| match kind {
            Kind::Int => Parameter::Ints(Vec::with_capacity(count)),
            Kind::Text => Parameter::Texts(Vec::with_capacity(count)),
            Kind::Bytes => Parameter::Bytes(Vec::with_capacity(count)),
        };
        let mut arrays = Vec::from_iter(self.batch.columns.iter().map(empty_array));
        for _ in 0..count {
            for array in &mut arrays {
                match (array, self.rows.next()) {
                    (Parameter::Ints(array), Some(Value::Int(value))) => array.push(value),
                    (Parameter::Texts(array), Some(Value::Text(value))) => array.push(value),
                    (Parameter::Bytes(array), Some(Value::Bytes(value))) => array.push(value),
                    _ => {
                        let sql = &self.batch.sql;
                        let text = format!("a value does not match its column's type in {sql}");
                        return Err(DriverError::invalid(text));
                    }
                }
            }
        }
        arguments.extend(self.scalars.iter().cloned().map(Parameter::Scalar));
        arguments.extend(arrays);
        Ok(())
    }
}

/// A result row from either database engine. Column indexes start at 0.
pub(crate) struct Row {
    row: DriverRow,
    /// The name of the operation that read the row, which is included in column decoding errors.
    operation: &'static str,
}

enum DriverRow {
    Postgres(tokio_postgres::Row),
    Sqlite(SqliteRow),
}

macro_rules! getter {
    ($name:ident, $of:ty, $sqlite:ident) => {
        pub(crate) fn $name(&self, column: usize) -> Result<$of, Error> {
            match &self.row {
                DriverRow::Postgres(row) => {
                    row.try_get(column).map_err(|error| DriverError::invalid(error_chain(&error)))
                }
                DriverRow::Sqlite(row) => row.get(column, rusqlite::types::Type::$sqlite),
            }
            .context(self.operation)
        }
    };
}

impl Row {
    fn new(row: DriverRow, operation: &'static str) -> Self {
        Self { row, operation }
    }

    getter!(int, i64, Integer);
    getter!(opt_int, Option<i64>, Integer);
    getter!(text, String, Text);
    getter!(opt_text, Option<String>, Text);
    getter!(bytes, Vec<u8>, Blob);
    getter!(opt_bytes, Option<Vec<u8>>, Blob);

    /// Returns the row as a JSON object. On PostgreSQL, the query must already return that object
    /// in its first column.
    pub(crate) fn json(&self) -> Result<String, Error> {
        match &self.row {
            DriverRow::Postgres(_) => self.text(0),
            DriverRow::Sqlite(row) => Ok(row.json()),
        }
    }

    /// Returns a column that holds a count or sequence number, failing if it is negative.
    pub(crate) fn count(&self, column: usize) -> Result<u64, Error> {
        let value = self.int(column)?;
        let negative = |_| DriverError::invalid(format!("column {column}: {value} is negative"));
        u64::try_from(value).map_err(negative).context(self.operation)
    }
}
