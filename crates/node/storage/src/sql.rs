//! A common interface to PostgreSQL and SQLite: connections, values, rows and multi-row statements.
//!
//! Other modules write one SQL text for both engines, with parameters `$1`, `$2`, … and these
//! placeholders, which are expanded per engine:
//!
//! * `{now}`: microseconds since the Unix epoch, by the database's clock.
//! * `{random16}`: 16 random bytes.
//! * `{bytes}` and `{text}`: the binary and text column types.
//! * `{clustered}`: the option for a small table that is stored in its primary key index.
//! * `{uncompressed}`: the option for a table whose rows are too short-lived to compress.
//! * `{rows}`: in a [`BatchStatement`], the input rows as a table named `d`.
//!
//! Statements take the name of their operation, such as "reading the inbox", for error messages.
//!
//! sqlx's `Any` driver is not used. It can be configured only by URL, which rules out session
//! settings and puts the password in a string. It also rejects computed columns and lacks arrays,
//! which let PostgreSQL take any number of rows in one prepared statement.

mod combined;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};

use futures::StreamExt as _;
use futures::future::BoxFuture;
use quorate_flow::PartitionSet;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::sqlite::{SqliteArguments, SqliteRow};
use sqlx::{
    Arguments, AssertSqlSafe, Column as _, Executor, Postgres, Row as _, SqlSafeStr, SqlStr,
    Sqlite, TypeInfo as _, ValueRef as _,
};

pub(crate) use self::combined::Combiner;
use crate::error::{Error, ErrorContext};
use crate::options::Engine;
use crate::pool::ConnectionHandle;
use crate::servers::Watchdog;

/// The allowed numbers of input rows in a multi-row SQLite statement. Using a few fixed sizes lets
/// each statement be prepared once and cached.
const SQLITE_CHUNKS: [usize; 5] = [256, 64, 16, 4, 1];

/// Maximum number of rows per statement on PostgreSQL. It limits the size of one message to the
/// server and does not affect the number of prepared statements.
const POSTGRES_CHUNK: usize = 4_096;

/// Number of prepared statements that each connection caches.
pub(crate) const STATEMENT_CACHE: usize = 512;

impl Engine {
    /// Expands the engine-specific placeholders in a SQL text.
    pub(crate) fn expand(self, sql: &str) -> String {
        let now = (
            "CAST(extract(epoch FROM clock_timestamp()) * 1000000 AS BIGINT)",
            "CAST(unixepoch('now', 'subsec') * 1000000 AS INTEGER)",
        );
        let random = "decode(replace(CAST(gen_random_uuid() AS TEXT), '-', ''), 'hex')";
        let mut sql = sql.to_owned();
        for (placeholder, (postgres, sqlite)) in [
            ("{now}", now),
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

/// The SQL type of a column or parameter.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Int,
    Text,
    Bytes,
}

/// A bind parameter. A null value keeps its type, because PostgreSQL parameters are typed.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Value {
    Int(Option<i64>),
    Text(Option<String>),
    Bytes(Option<Vec<u8>>),
}

impl From<i64> for Value {
    fn from(value: i64) -> Self {
        Self::Int(Some(value))
    }
}
impl From<u32> for Value {
    fn from(value: u32) -> Self {
        Self::Int(Some(value.into()))
    }
}
impl From<bool> for Value {
    fn from(value: bool) -> Self {
        Self::Int(Some(value.into()))
    }
}
impl From<Option<i64>> for Value {
    fn from(value: Option<i64>) -> Self {
        Self::Int(value)
    }
}
impl From<&str> for Value {
    fn from(value: &str) -> Self {
        Self::Text(Some(value.to_owned()))
    }
}
impl From<String> for Value {
    fn from(value: String) -> Self {
        Self::Text(Some(value))
    }
}
impl From<Option<String>> for Value {
    fn from(value: Option<String>) -> Self {
        Self::Text(value)
    }
}
impl From<Vec<u8>> for Value {
    fn from(value: Vec<u8>) -> Self {
        Self::Bytes(Some(value))
    }
}
impl From<&[u8]> for Value {
    fn from(value: &[u8]) -> Self {
        Self::Bytes(Some(value.to_vec()))
    }
}
impl<const N: usize> From<&[u8; N]> for Value {
    fn from(value: &[u8; N]) -> Self {
        Self::Bytes(Some(value.to_vec()))
    }
}
impl From<Option<Vec<u8>>> for Value {
    fn from(value: Option<Vec<u8>>) -> Self {
        Self::Bytes(value)
    }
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
/// The statement must find rows by key, and must not repeat the condition of a partial index.
/// Planners prefer such an index while it is small, and then scan all of it on every run. For
/// example, write `status < 1` instead of `status = 0`.
#[derive(Debug, Clone)]
pub(crate) struct BatchStatement {
    sql: Arc<str>,
    scalars: usize,
    columns: Arc<[(String, Kind)]>,
}

impl BatchStatement {
    pub(crate) fn new(sql: &str, scalars: usize, columns: &[(&str, Kind)]) -> Self {
        let owned = |(name, kind): &(&str, Kind)| ((*name).to_owned(), *kind);
        Self { sql: sql.into(), scalars, columns: columns.iter().map(owned).collect() }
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
        Engine::Postgres.expand(&self.sql.replace("{rows}", &rows))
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
        Engine::Sqlite.expand(&self.sql.replace("{rows}", &rows))
    }

    /// Returns the SQL that shows SQLite's query plan for `count` input rows.
    #[cfg(test)]
    pub(crate) fn sqlite_explain(&self, count: usize) -> String {
        format!("EXPLAIN QUERY PLAN {}", self.sqlite_sql(count))
    }

    /// Returns two PostgreSQL statements: one prepares this statement as `name`, and the other
    /// shows its query plan.
    #[cfg(test)]
    pub(crate) fn postgres_explain(&self, name: &str) -> [String; 2] {
        let nulls = vec!["NULL"; self.scalars + self.columns.len()].join(", ");
        [
            format!("PREPARE {name} AS {}", self.postgres_sql()),
            format!("EXPLAIN EXECUTE {name}({nulls})"),
        ]
    }

    /// Returns the SQL with its placeholders expanded for `engine` and `count` rows. It is cached.
    fn expanded(&self, engine: Engine, count: usize) -> SqlStr {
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
        AssertSqlSafe(text.clone()).into_sql_str()
    }
}

fn comma_separated(items: impl Iterator<Item = String>) -> String {
    items.collect::<Vec<_>>().join(", ")
}

/// A multi-row SQL statement together with its parameters and input rows.
pub(crate) struct BoundStatement {
    pub(crate) statement: BatchStatement,
    pub(crate) scalars: Vec<Value>,
    pub(crate) rows: Vec<Value>,
}

/// The name of the column that precedes each statement's columns in a combined result. It is null
/// except in that statement's rows.
const PART_MARKER: &str = "part_marker";

/// Declares a static [`BatchStatement`]: `batch!(NAME, scalars, [column: Kind, …], "sql")`.
macro_rules! batch {
    ($name:ident, $scalars:expr, [$($column:ident : $kind:ident),* $(,)?], $sql:expr) => {
        static $name: std::sync::LazyLock<$crate::sql::BatchStatement> =
            std::sync::LazyLock::new(|| {
                let columns = [$((stringify!($column), $crate::sql::Kind::$kind)),*];
                $crate::sql::BatchStatement::new($sql, $scalars, &columns)
            });
    };
}
pub(crate) use batch;

/// A pooled or dedicated connection to either database engine.
pub(crate) enum Connection {
    Postgres(ConnectionHandle<Postgres>),
    Sqlite(ConnectionHandle<Sqlite>),
}

impl ConnectionHandle<Postgres> {
    async fn fetch(&mut self, sql: SqlStr, values: PgArguments) -> SqlResult<Vec<PgRow>> {
        let (connection, watchdog) = self.start_request();
        let rows = guarded(watchdog, connection.fetch_all(sqlx::query_with(sql, values))).await;
        self.finish_request(rows)
    }

    async fn execute(&mut self, sql: SqlStr, values: PgArguments) -> SqlResult<u64> {
        let (connection, watchdog) = self.start_request();
        let result = guarded(watchdog, connection.execute(sqlx::query_with(sql, values))).await;
        Ok(self.finish_request(result)?.rows_affected())
    }
}

/// Awaits a response under the connection's watchdog, if it has one. The server's statement timeout
/// does not help if the server itself becomes unreachable.
fn guarded<'a, T: Send + 'a>(
    watchdog: Option<&'a Watchdog>,
    response: BoxFuture<'a, SqlResult<T>>,
) -> BoxFuture<'a, SqlResult<T>> {
    match watchdog {
        Some(watchdog) => Box::pin(watchdog.guard(response)),
        None => response,
    }
}

/// Returns the SQL for the engine. It allocates only if the text contains placeholders.
fn prepare(engine: Engine, sql: &'static str) -> SqlStr {
    if sql.contains('{') {
        return AssertSqlSafe(engine.expand(sql)).into_sql_str();
    }
    sql.into_sql_str()
}

type SqlResult<T> = Result<T, sqlx::Error>;

impl Connection {
    pub(crate) fn engine(&self) -> Engine {
        match self {
            Self::Postgres(_) => Engine::Postgres,
            Self::Sqlite(_) => Engine::Sqlite,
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
        let values = Parameters::new(self.engine(), values)?;
        self.execute_with(prepare(self.engine(), sql), values).await
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn fetch(
        &mut self,
        operation: &'static str,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Result<Vec<Row>, Error> {
        let values = Parameters::new(self.engine(), values).context(operation)?;
        self.fetch_with(operation, prepare(self.engine(), sql), values).await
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
        let values = Parameters::new(self.engine(), values).context(operation)?;
        self.fetch_with(operation, AssertSqlSafe(sql).into_sql_str(), values).await
    }

    /// Runs a query and passes its rows to `visit` as they arrive, so that they need not fit in
    /// memory. There is no response timeout. After an error, the connection must be discarded.
    pub(crate) async fn for_each_row<E: From<Error>>(
        &mut self,
        operation: &'static str,
        sql: String,
        mut visit: impl FnMut(Row) -> Result<(), E>,
    ) -> Result<(), E> {
        let sql = AssertSqlSafe(sql).into_sql_str();
        let mut rows = match self {
            Self::Postgres(handle) => {
                let rows = (&mut **handle).fetch(sqlx::query::<Postgres>(sql));
                rows.map(|row| row.map(DriverRow::Postgres)).left_stream()
            }
            Self::Sqlite(handle) => {
                let rows = (&mut **handle).fetch(sqlx::query::<Sqlite>(sql));
                rows.map(|row| row.map(DriverRow::Sqlite)).right_stream()
            }
        };
        while let Some(row) = rows.next().await {
            let row = row.context(operation)?;
            visit(Row::new(row, operation))?;
        }
        Ok(())
    }

    async fn execute_with(&mut self, sql: SqlStr, values: Parameters) -> SqlResult<u64> {
        match (self, values) {
            (Self::Postgres(handle), Parameters::Postgres(values)) => {
                handle.execute(sql, values).await
            }
            (Self::Sqlite(handle), Parameters::Sqlite(values)) => {
                let result = (&mut **handle).execute(sqlx::query_with(sql, values));
                let result = result.await;
                Ok(handle.check_broken(result)?.rows_affected())
            }
            _ => unreachable!("the parameters are built for the connection's engine"),
        }
    }

    async fn fetch_with(
        &mut self,
        operation: &'static str,
        sql: SqlStr,
        values: Parameters,
    ) -> Result<Vec<Row>, Error> {
        let row = |row| Row::new(row, operation);
        Ok(match (self, values) {
            (Self::Postgres(handle), Parameters::Postgres(values)) => {
                let rows = handle.fetch(sql, values).await.context(operation)?;
                rows.into_iter().map(DriverRow::Postgres).map(row).collect()
            }
            (Self::Sqlite(handle), Parameters::Sqlite(values)) => {
                let rows = (&mut **handle).fetch_all(sqlx::query_with(sql, values));
                let rows = rows.await;
                let rows = handle.check_broken(rows).context(operation)?;
                rows.into_iter().map(DriverRow::Sqlite).map(row).collect()
            }
            _ => unreachable!("the parameters are built for the connection's engine"),
        })
    }

    /// Runs several statements without parameters.
    pub(crate) async fn script(&mut self, sql: &str) -> SqlResult<()> {
        let sql = sqlx::raw_sql(AssertSqlSafe(self.engine().expand(sql)));
        match self {
            Self::Postgres(handle) => (&mut **handle).execute(sql).await.map(drop),
            Self::Sqlite(handle) => (&mut **handle).execute(sql).await.map(drop),
        }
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
        Ok(results)
    }

    /// Starts a read-write transaction.
    pub(crate) async fn begin(&mut self) -> SqlResult<()> {
        match self {
            Self::Postgres(handle) => {
                let begun = handle.execute("BEGIN".into_sql_str(), PgArguments::default());
                begun.await.map(drop)
            }
            // A deferred transaction could fail midway when it tries to take the write lock.
            Self::Sqlite(handle) => (&mut **handle).execute("BEGIN IMMEDIATE").await.map(drop),
        }
    }

    /// Starts a read transaction in which all reads see the same snapshot.
    pub(crate) async fn begin_snapshot(&mut self) -> SqlResult<()> {
        match self {
            Self::Postgres(handle) => {
                let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY".into_sql_str();
                let begun = handle.execute(begin, PgArguments::default());
                begun.await.map(drop)
            }
            Self::Sqlite(handle) => (&mut **handle).execute("BEGIN DEFERRED").await.map(drop),
        }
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

    pub(crate) async fn commit(&mut self) -> SqlResult<()> {
        self.execute_static("COMMIT", Vec::new()).await.map(drop)
    }

    /// Commits and starts the next transaction in one round trip. Use this only on PostgreSQL,
    /// where starting a transaction takes no locks.
    pub(crate) async fn commit_and_chain(&mut self) -> SqlResult<()> {
        self.execute_static("COMMIT AND CHAIN", Vec::new()).await.map(drop)
    }

    pub(crate) async fn rollback(&mut self) -> SqlResult<()> {
        self.execute_static("ROLLBACK", Vec::new()).await.map(drop)
    }

    /// Closes a connection that may still be inside a transaction, without returning it to a pool.
    pub(crate) async fn discard(self) {
        match self {
            // Not `close_hard`: over TLS, it first waits for data that an idle server never sends.
            Self::Postgres(handle) => drop(handle.detach()),
            Self::Sqlite(_) => self.close().await,
        }
    }

    /// Closes the connection gracefully.
    pub(crate) async fn close(self) {
        match self {
            Self::Postgres(handle) => handle.close().await,
            Self::Sqlite(handle) => handle.close().await,
        }
    }
}

fn add_pg_arguments(arguments: &mut PgArguments, values: Vec<Value>) -> SqlResult<()> {
    for value in values {
        match value {
            Value::Int(value) => arguments.add(value),
            Value::Text(value) => arguments.add(value),
            Value::Bytes(value) => arguments.add(value),
        }
        .map_err(sqlx::Error::Encode)?;
    }
    Ok(())
}

fn sqlite_arguments(values: Vec<Value>) -> SqlResult<SqliteArguments> {
    let mut arguments = SqliteArguments::default();
    for value in values {
        match value {
            Value::Int(value) => Arguments::add(&mut arguments, value),
            Value::Text(value) => Arguments::add(&mut arguments, value),
            Value::Bytes(value) => Arguments::add(&mut arguments, value),
        }
        .map_err(sqlx::Error::Encode)?;
    }
    Ok(arguments)
}

/// The bind parameters of a SQL statement, in the format of the PostgreSQL or SQLite driver.
enum Parameters {
    Postgres(PgArguments),
    Sqlite(SqliteArguments),
}

impl Parameters {
    fn new(engine: Engine, values: Vec<Value>) -> SqlResult<Self> {
        Ok(match engine {
            Engine::Postgres => {
                let mut arguments = PgArguments::default();
                add_pg_arguments(&mut arguments, values)?;
                Self::Postgres(arguments)
            }
            Engine::Sqlite => Self::Sqlite(sqlite_arguments(values)?),
        })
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

    fn next(&mut self) -> SqlResult<Option<(SqlStr, Parameters)>> {
        let width = self.batch.columns.len();
        let remaining = self.rows.len() / width;
        if remaining == 0 {
            return Ok(None);
        }
        let (count, parameters) = match self.engine {
            Engine::Postgres => {
                let count = remaining.min(POSTGRES_CHUNK);
                let mut arguments = PgArguments::default();
                self.add_arrays(count, &mut arguments)?;
                (count, Parameters::Postgres(arguments))
            }
            Engine::Sqlite => {
                let fits = |size: &&usize| **size <= remaining;
                let count = SQLITE_CHUNKS.iter().find(fits).copied().unwrap_or(1);
                let mut values = self.scalars.to_vec();
                values.extend(self.rows.by_ref().take(count * width));
                (count, Parameters::new(self.engine, values)?)
            }
        };
        Ok(Some((self.batch.expanded(self.engine, count), parameters)))
    }

    /// Binds the scalar parameters and the next `count` input rows, as one array per column.
    fn add_arrays(&mut self, count: usize, arguments: &mut PgArguments) -> SqlResult<()> {
        enum Array {
            Int(Vec<Option<i64>>),
            Text(Vec<Option<String>>),
            Bytes(Vec<Option<Vec<u8>>>),
        }
        let mut arrays: Vec<Array> = self
            .batch
            .columns
            .iter()
            .map(|(_, kind)| match kind {
                Kind::Int => Array::Int(Vec::with_capacity(count)),
                Kind::Text => Array::Text(Vec::with_capacity(count)),
                Kind::Bytes => Array::Bytes(Vec::with_capacity(count)),
            })
            .collect();
        for _ in 0..count {
            for array in &mut arrays {
                match (array, self.rows.next()) {
                    (Array::Int(array), Some(Value::Int(value))) => array.push(value),
                    (Array::Text(array), Some(Value::Text(value))) => array.push(value),
                    (Array::Bytes(array), Some(Value::Bytes(value))) => array.push(value),
                    _ => {
                        let sql = &self.batch.sql;
                        let text = format!("a value does not match its column's type in {sql}");
                        return Err(sqlx::Error::Encode(text.into()));
                    }
                }
            }
        }
        add_pg_arguments(arguments, self.scalars.to_vec())?;
        for array in arrays {
            match array {
                Array::Int(array) => arguments.add(array),
                Array::Text(array) => arguments.add(array),
                Array::Bytes(array) => arguments.add(array),
            }
            .map_err(sqlx::Error::Encode)?;
        }
        Ok(())
    }
}

/// A result row from either database engine. Column indexes start at 0.
pub(crate) struct Row {
    row: DriverRow,
    /// The index in `row` of column 0. It is positive in a part of a combined result.
    first_column: usize,
    /// The name of the operation that read the row, which is included in column decoding errors.
    operation: &'static str,
}

enum DriverRow {
    Postgres(PgRow),
    Sqlite(SqliteRow),
}

macro_rules! getter {
    ($name:ident, $of:ty) => {
        pub(crate) fn $name(&self, column: usize) -> Result<$of, Error> {
            let column = self.first_column + column;
            match &self.row {
                DriverRow::Postgres(row) => row.try_get(column),
                DriverRow::Sqlite(row) => row.try_get(column),
            }
            .context(self.operation)
        }
    };
}

impl Row {
    fn new(row: DriverRow, operation: &'static str) -> Self {
        Self { row, first_column: 0, operation }
    }

    /// For a row of a combined result, returns the number of its statement and the index of that
    /// statement's [`PART_MARKER`]. Returns `None` for the filler row of a statement without rows.
    fn part(&self) -> Option<(usize, usize)> {
        let DriverRow::Postgres(row) = &self.row else {
            return None;
        };
        let markers = row.columns().iter().filter(|it| it.name() == PART_MARKER);
        let mut markers = markers.map(|marker| marker.ordinal()).enumerate();
        markers.find(|(_, marker)| row.try_get_raw(*marker).is_ok_and(|it| !it.is_null()))
    }

    getter!(int, i64);
    getter!(opt_int, Option<i64>);
    getter!(text, String);
    getter!(opt_text, Option<String>);
    getter!(bytes, Vec<u8>);
    getter!(opt_bytes, Option<Vec<u8>>);

    /// Returns the row as a JSON object. On PostgreSQL, the query must already return that object
    /// in its first column.
    pub(crate) fn json(&self) -> Result<String, Error> {
        match &self.row {
            DriverRow::Postgres(_) => self.text(0),
            DriverRow::Sqlite(row) => sqlite_json(row).context(self.operation),
        }
    }

    /// Returns a column that holds a count or sequence number, failing if it is negative.
    pub(crate) fn count(&self, column: usize) -> Result<u64, Error> {
        let value = self.int(column)?;
        let count = u64::try_from(value).map_err(|_| sqlx::Error::ColumnDecode {
            index: column.to_string(),
            source: format!("{value} is negative").into(),
        });
        count.context(self.operation)
    }
}

fn sqlite_json(row: &SqliteRow) -> SqlResult<String> {
    let mut fields = Vec::with_capacity(row.columns().len());
    for (index, column) in row.columns().iter().enumerate() {
        let raw = row.try_get_raw(index)?;
        let value = match raw.type_info().name() {
            // A null value reports the declared type of its column.
            _ if raw.is_null() => serde_json::Value::Null,
            "INTEGER" => row.try_get::<i64, _>(index)?.into(),
            "REAL" => row.try_get::<f64, _>(index)?.into(),
            "BLOB" => {
                let bytes: Vec<u8> = row.try_get(index)?;
                let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
                format!("\\x{}", digits.collect::<String>()).into()
            }
            _ => row.try_get::<String, _>(index)?.into(),
        };
        let name = serde_json::Value::from(column.name());
        fields.push(format!("{name}:{value}"));
    }
    Ok(format!("{{{}}}", fields.join(",")))
}
