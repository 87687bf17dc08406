//! The two engines behind one face: connections, values, rows, and statements over many rows.
//!
//! Only this module knows which engine is at work. Everybody else writes one SQL text for both, with `$1` for
//! parameters and these words, which are replaced per engine: `{now}` (microseconds since 1970 by the database's
//! clock), `{random16}` (16 random bytes), `{bytes}` and `{text}` (types of columns), `{clustered}` (a small table kept
//! in its primary key), `{fleeting}` (a table whose rows soon go again, so that making them smaller is not worth it) and,
//! in a [`Batch`], `{rows}` (the rows given, as a table named `d`).
//!
//! sqlx's own `Any` driver was left aside: it is configured by a URL only (no session settings, the password in a
//! string), refuses columns that are computed, and has no arrays, with which PostgreSQL takes any number of rows in
//! one prepared statement.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use sqlx::pool::PoolConnection;
use sqlx::postgres::{PgArguments, PgConnection, PgRow};
use sqlx::sqlite::{SqliteArguments, SqliteConnection, SqliteRow};
use sqlx::{
    Arguments, AssertSqlSafe, Column as _, Connection as _, Executor, Postgres, Row as _,
    SqlSafeStr, SqlStr, Sqlite, TypeInfo as _, ValueRef as _,
};
use tokio::runtime::Handle;

use crate::error::{Blame, Error, blame, is_read_only};

/// Rows per statement on SQLite: a few fixed sizes, so that each statement is prepared once.
const SQLITE_CHUNKS: [usize; 5] = [256, 64, 16, 4, 1];

/// Rows per statement on PostgreSQL: bounds one message to the server, not the number of prepared statements.
const POSTGRES_CHUNK: usize = 4_096;

/// Statements that a connection keeps prepared.
pub(crate) const STATEMENT_CACHE: usize = 512;

/// Which database engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Engine {
    /// A PostgreSQL server.
    Postgres,
    /// A SQLite file.
    Sqlite,
}

impl Engine {
    /// Replaces the words that differ between the engines.
    pub(crate) fn text(self, sql: &str) -> String {
        let words = match self {
            Self::Postgres => [
                (
                    "{now}",
                    "CAST(extract(epoch FROM clock_timestamp()) * 1000000 AS BIGINT)",
                ),
                (
                    "{random16}",
                    "decode(replace(CAST(gen_random_uuid() AS TEXT), '-', ''), 'hex')",
                ),
                ("{bytes}", "BYTEA"),
                // By code points, as SQLite does it, whatever the database's locale is.
                ("{text}", "TEXT COLLATE \"C\""),
                (" {clustered}", ""),
                // The most that it takes: a row that fits on a page stays in one piece and is not compressed.
                (" {fleeting}", " WITH (toast_tuple_target = 8160)"),
            ],
            Self::Sqlite => [
                (
                    "{now}",
                    "CAST(unixepoch('now', 'subsec') * 1000000 AS INTEGER)",
                ),
                ("{random16}", "randomblob(16)"),
                ("{bytes}", "BLOB"),
                ("{text}", "TEXT"),
                (" {clustered}", " WITHOUT ROWID"),
                (" {fleeting}", ""),
            ],
        };
        words.iter().fold(sql.to_owned(), |sql, (word, meaning)| {
            sql.replace(word, meaning)
        })
    }
}

/// The three kinds of columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Int,
    Text,
    Bytes,
}

/// A parameter; an absent one keeps its kind, because PostgreSQL's parameters are typed.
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

/// The parameters of one statement.
macro_rules! values {
    ($($value:expr),* $(,)?) => { vec![$($crate::sql::Value::from($value)),*] };
}
pub(crate) use values;

/// A count or sequence number as the database keeps it.
pub(crate) fn int(value: u64) -> Result<i64, Error> {
    i64::try_from(value).map_err(|_| Error::NumberTooLarge { value })
}

/// A value of `N` bytes as the database gives it back.
pub(crate) fn exact<const N: usize>(what: &str, bytes: Vec<u8>) -> Result<[u8; N], Error> {
    <[u8; N]>::try_from(bytes).map_err(|bytes| Error::Corrupt {
        what: what.to_owned(),
        reason: format!("it has {} bytes, not {N}", bytes.len()),
    })
}

/// A statement over many rows at once. Its text reads them from `{rows}`; `$1` … are the scalars before them.
///
/// Rows are found by their keys, never by a condition that a partial index repeats: to planners such an index looks best
/// while it is small, and then they read all of it each time. `status < 1` is no such condition, `status = 0` is one.
#[derive(Debug, Clone)]
pub(crate) struct Batch {
    sql: Arc<str>,
    scalars: usize,
    columns: Arc<[(String, Kind)]>,
}

impl Batch {
    pub(crate) fn new(sql: &str, scalars: usize, columns: &[(&str, Kind)]) -> Self {
        let columns = columns
            .iter()
            .map(|(name, kind)| ((*name).to_owned(), *kind))
            .collect();
        Self {
            sql: sql.into(),
            scalars,
            columns,
        }
    }

    /// The text for PostgreSQL: one array per column.
    fn postgres(&self) -> String {
        let mut arrays = Vec::new();
        let mut names = Vec::new();
        for (i, (name, kind)) in self.columns.iter().enumerate() {
            let of = match kind {
                Kind::Int => "BIGINT",
                Kind::Text => "TEXT",
                Kind::Bytes => "BYTEA",
            };
            arrays.push(format!("${}::{of}[]", self.scalars + i + 1));
            names.push(name.as_str());
        }
        let rows = format!("unnest({}) AS d({})", arrays.join(", "), names.join(", "));
        Engine::Postgres.text(&self.sql.replace("{rows}", &rows))
    }

    /// The text for SQLite with `count` rows.
    fn sqlite(&self, count: usize) -> String {
        let width = self.columns.len();
        let mut rows = String::from("(SELECT ");
        for (i, (name, _)) in self.columns.iter().enumerate() {
            let comma = if i == 0 { "" } else { ", " };
            rows.push_str(&format!("{comma}column{} AS {name}", i + 1));
        }
        rows.push_str(" FROM (VALUES ");
        for row in 0..count {
            rows.push_str(if row == 0 { "(" } else { ", (" });
            for column in 0..width {
                let comma = if column == 0 { "" } else { ", " };
                rows.push_str(&format!(
                    "{comma}${}",
                    self.scalars + row * width + column + 1
                ));
            }
            rows.push(')');
        }
        // The limit is what tells SQLite how few rows these are. Without it, it takes the other table first and reads it
        // from end to end.
        rows.push_str(&format!(") LIMIT {count}) AS d"));
        Engine::Sqlite.text(&self.sql.replace("{rows}", &rows))
    }

    /// Asks SQLite for its plan with `count` rows.
    #[cfg(test)]
    pub(crate) fn explained_by_sqlite(&self, count: usize) -> String {
        format!("EXPLAIN QUERY PLAN {}", self.sqlite(count))
    }

    /// Prepares the statement in PostgreSQL under `name`, and asks for its plan.
    #[cfg(test)]
    pub(crate) fn explained_by_postgres(&self, name: &str) -> [String; 2] {
        let nulls = vec!["NULL"; self.scalars + self.columns.len()].join(", ");
        [
            format!("PREPARE {name} AS {}", self.postgres()),
            format!("EXPLAIN EXECUTE {name}({nulls})"),
        ]
    }

    /// The expanded text, made once per statement and number of rows.
    fn expanded(&self, engine: Engine, count: usize) -> SqlStr {
        type Texts = HashMap<(Engine, Arc<str>, usize), Arc<str>>;
        // Bounded: the program's statements and those of the installed apps, times the chunk sizes.
        static TEXTS: LazyLock<Mutex<Texts>> = LazyLock::new(Mutex::default);
        let key = (
            engine,
            self.sql.clone(),
            if engine == Engine::Postgres { 0 } else { count },
        );
        let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
        let text = texts.entry(key).or_insert_with(|| {
            match engine {
                Engine::Postgres => self.postgres(),
                Engine::Sqlite => self.sqlite(count),
            }
            .into()
        });
        AssertSqlSafe(text.clone()).into_sql_str()
    }
}

/// A statement over many rows, ready to run.
pub(crate) struct Write {
    pub(crate) statement: Batch,
    pub(crate) scalars: Vec<Value>,
    pub(crate) rows: Vec<Value>,
}

/// PostgreSQL's text for several writes at once; it returns how many rows each has changed. Their parameters are numbered
/// one after the other.
fn together(writes: &[Write]) -> SqlStr {
    type Texts = HashMap<Vec<Arc<str>>, Arc<str>>;
    static TEXTS: LazyLock<Mutex<Texts>> = LazyLock::new(Mutex::default);
    let key: Vec<_> = (writes.iter())
        .map(|write| write.statement.sql.clone())
        .collect();
    let mut texts = TEXTS.lock().unwrap_or_else(PoisonError::into_inner);
    if texts.len() > STATEMENT_CACHE && !texts.contains_key(&key) {
        texts.clear();
    }
    let text = texts.entry(key).or_insert_with(|| {
        let (mut parts, mut counts, mut before) = (Vec::new(), Vec::new(), 0);
        for (i, Write { statement, .. }) in writes.iter().enumerate() {
            let text = shifted(&statement.postgres(), before);
            parts.push(format!("w{i} AS ({text} RETURNING 1)"));
            counts.push(format!("(SELECT COUNT(*) FROM w{i})"));
            before += statement.scalars + statement.columns.len();
        }
        format!("WITH {} SELECT {}", parts.join(", "), counts.join(", ")).into()
    });
    AssertSqlSafe(text.clone()).into_sql_str()
}

/// The same text with the numbers of its parameters raised.
fn shifted(sql: &str, by: usize) -> String {
    let mut parts = sql.split('$');
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_digit());
        let (number, rest) = part.split_at(end.unwrap_or(part.len()));
        match number.parse::<usize>() {
            Ok(number) => text.push_str(&format!("${}{rest}", number + by)),
            Err(_) => text.push_str(&format!("${part}")),
        }
    }
    text
}

/// Declares a [`Batch`] once: `batch!(NAME, "sql", scalars, [column: Kind, …])`.
macro_rules! batch {
    ($name:ident, $scalars:expr, [$($column:ident : $kind:ident),* $(,)?], $sql:expr) => {
        static $name: std::sync::LazyLock<$crate::sql::Batch> = std::sync::LazyLock::new(|| {
            $crate::sql::Batch::new($sql, $scalars, &[$((stringify!($column), $crate::sql::Kind::$kind)),*])
        });
    };
}
pub(crate) use batch;

/// How long a connection that goes back to its pool may take to say that it is well.
const TAKING_BACK: Duration = Duration::from_secs(5);

/// One connection, of the pool or of one's own.
pub(crate) enum Connection {
    Postgres(Link<Postgres>),
    Sqlite(Link<Sqlite>),
}

/// Where a connection comes from, and goes when dropped: back to the pool, or shut.
pub(crate) enum Link<D: sqlx::Database> {
    /// Whoever works with it limits the time; a migration takes what it needs.
    Owned(Box<D::Connection>),
    Pooled(Pooled<D>),
}

/// A connection of a pool.
pub(crate) struct Pooled<D: sqlx::Database> {
    /// Present until it is taken out of the pool.
    connection: Option<PoolConnection<D>>,
    /// After this long without an answer the server counts as gone.
    patience: Duration,
    /// The line is dead, or good for reading only.
    lost: bool,
}

impl<D: sqlx::Database> Pooled<D> {
    pub(crate) fn new(connection: PoolConnection<D>, patience: Duration) -> Self {
        Self {
            connection: Some(connection),
            patience,
            lost: false,
        }
    }

    /// Takes it out of the pool, which may open another one.
    pub(crate) fn detach(mut self) -> Option<D::Connection> {
        self.connection.take().map(PoolConnection::detach)
    }
}

impl<D: sqlx::Database> Link<D> {
    /// The connection, which belongs to no pool any more.
    fn alone(self) -> Option<D::Connection> {
        match self {
            Self::Owned(connection) => Some(*connection),
            Self::Pooled(pooled) => pooled.detach(),
        }
    }
}

impl<D: sqlx::Database> Drop for Pooled<D> {
    fn drop(&mut self) {
        let Some(mut connection) = self.connection.take() else {
            return;
        };
        if self.lost {
            connection.close_on_drop();
        } else if let Ok(runtime) = Handle::try_current() {
            // The pool asks a connection how it is before it takes it back, also one whose last answer nobody has waited for. Left
            // alone with that, it would wait for a server that has vanished, and have a place less from then on.
            let taken_back = connection.return_to_pool();
            runtime.spawn(tokio::time::timeout(TAKING_BACK, taken_back));
        }
    }
}

impl<D: sqlx::Database> Link<D> {
    fn heard<T>(&mut self, outcome: Outcome<T>) -> Outcome<T> {
        if let Self::Pooled(pooled) = self {
            let lost =
                |error: &sqlx::Error| blame(error) == Blame::Connection || is_read_only(error);
            pooled.lost |= outcome.as_ref().is_err_and(lost);
        }
        outcome
    }
}

impl Link<Postgres> {
    async fn fetch(&mut self, sql: SqlStr, values: PgArguments) -> Outcome<Vec<PgRow>> {
        let (query, patience) = (sqlx::query_with(sql, values), self.patience());
        let found = answered(patience, (&mut **self).fetch_all(query)).await;
        self.heard(found)
    }

    async fn execute(&mut self, sql: SqlStr, values: PgArguments) -> Outcome<u64> {
        let (query, patience) = (sqlx::query_with(sql, values), self.patience());
        let done = answered(patience, (&mut **self).execute(query)).await;
        Ok(self.heard(done)?.rows_affected())
    }

    fn patience(&self) -> Option<Duration> {
        match self {
            Self::Owned(_) => None,
            Self::Pooled(pooled) => Some(pooled.patience),
        }
    }
}

/// The server ends a statement that takes too long. When it vanishes without a word, nobody else would.
async fn answered<T>(
    patience: Option<Duration>,
    answer: impl Future<Output = Outcome<T>>,
) -> Outcome<T> {
    match patience {
        None => answer.await,
        Some(patience) => tokio::time::timeout(patience, answer)
            .await
            .map_err(|_| vanished())?,
    }
}

/// The server has not answered for so long that it must have vanished.
pub(crate) fn vanished() -> sqlx::Error {
    std::io::Error::new(ErrorKind::TimedOut, "the server does not answer").into()
}

impl<D: sqlx::Database> Deref for Link<D> {
    type Target = D::Connection;
    fn deref(&self) -> &D::Connection {
        match self {
            Self::Owned(connection) => connection,
            Self::Pooled(pooled) => match &pooled.connection {
                Some(connection) => connection,
                None => unreachable!("only a link that is given up is detached"),
            },
        }
    }
}

impl<D: sqlx::Database> DerefMut for Link<D> {
    fn deref_mut(&mut self) -> &mut D::Connection {
        match self {
            Self::Owned(connection) => connection,
            Self::Pooled(pooled) => match &mut pooled.connection {
                Some(connection) => connection,
                None => unreachable!("only a link that is given up is detached"),
            },
        }
    }
}

impl From<PgConnection> for Connection {
    fn from(connection: PgConnection) -> Self {
        Self::Postgres(Link::Owned(Box::new(connection)))
    }
}

impl From<SqliteConnection> for Connection {
    fn from(connection: SqliteConnection) -> Self {
        Self::Sqlite(Link::Owned(Box::new(connection)))
    }
}

/// The statement's text: static ones need no allocation unless they hold words to replace.
fn prepare(engine: Engine, sql: &'static str) -> SqlStr {
    if sql.contains('{') {
        return AssertSqlSafe(engine.text(sql)).into_sql_str();
    }
    sql.into_sql_str()
}

type Outcome<T> = Result<T, sqlx::Error>;

impl Connection {
    pub(crate) fn engine(&self) -> Engine {
        match self {
            Self::Postgres(_) => Engine::Postgres,
            Self::Sqlite(_) => Engine::Sqlite,
        }
    }

    /// Runs a statement and returns how many rows it changed.
    pub(crate) async fn execute(&mut self, sql: &'static str, values: Vec<Value>) -> Outcome<u64> {
        let values = Parameters::new(self.engine(), values)?;
        self.execute_with(prepare(self.engine(), sql), values).await
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn fetch(
        &mut self,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Outcome<Vec<Row>> {
        let values = Parameters::new(self.engine(), values)?;
        self.fetch_with(prepare(self.engine(), sql), values).await
    }

    /// Runs a statement and returns its only row, if it has one.
    pub(crate) async fn fetch_one(
        &mut self,
        sql: &'static str,
        values: Vec<Value>,
    ) -> Outcome<Option<Row>> {
        Ok(self.fetch(sql, values).await?.into_iter().next())
    }

    /// As [`fetch`](Self::fetch), for a text that was put together from checked identifiers.
    pub(crate) async fn fetch_text(
        &mut self,
        sql: String,
        values: Vec<Value>,
    ) -> Outcome<Vec<Row>> {
        let values = Parameters::new(self.engine(), values)?;
        self.fetch_with(AssertSqlSafe(sql).into_sql_str(), values)
            .await
    }

    async fn execute_with(&mut self, sql: SqlStr, values: Parameters) -> Outcome<u64> {
        match (self, values) {
            (Self::Postgres(link), Parameters::Postgres(values)) => link.execute(sql, values).await,
            (Self::Sqlite(link), Parameters::Sqlite(values)) => {
                let done = (&mut **link).execute(sqlx::query_with(sql, values));
                let done = done.await;
                Ok(link.heard(done)?.rows_affected())
            }
            _ => unreachable!("parameters are made for the connection's engine"),
        }
    }

    async fn fetch_with(&mut self, sql: SqlStr, values: Parameters) -> Outcome<Vec<Row>> {
        Ok(match (self, values) {
            (Self::Postgres(link), Parameters::Postgres(values)) => {
                let rows = link.fetch(sql, values).await?;
                rows.into_iter().map(Row::Postgres).collect()
            }
            (Self::Sqlite(link), Parameters::Sqlite(values)) => {
                let rows = (&mut **link).fetch_all(sqlx::query_with(sql, values));
                let rows = rows.await;
                link.heard(rows)?.into_iter().map(Row::Sqlite).collect()
            }
            _ => unreachable!("parameters are made for the connection's engine"),
        })
    }

    /// Runs several statements without parameters.
    pub(crate) async fn script(&mut self, sql: &str) -> Outcome<()> {
        let sql = sqlx::raw_sql(AssertSqlSafe(self.engine().text(sql)));
        match self {
            Self::Postgres(link) => (&mut **link).execute(sql).await.map(drop),
            Self::Sqlite(link) => (&mut **link).execute(sql).await.map(drop),
        }
    }

    /// Runs `batch` over `rows` (all columns of the first row, then of the second, …); returns how many rows changed.
    pub(crate) async fn execute_batch(
        &mut self,
        batch: &Batch,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Outcome<u64> {
        let mut changed = 0;
        let mut chunks = Chunks::new(self.engine(), batch, scalars, rows);
        while let Some((sql, values)) = chunks.next()? {
            changed += self.execute_with(sql, values).await?;
        }
        Ok(changed)
    }

    /// Runs writes of which none looks at what another one changes; how many rows each has changed. PostgreSQL is asked once for
    /// all of them: that it is asked costs as much as most of them.
    pub(crate) async fn write_together(&mut self, writes: Vec<Write>) -> Outcome<Vec<u64>> {
        let small =
            |write: &Write| write.rows.len() <= POSTGRES_CHUNK * write.statement.columns.len();
        if writes.len() < 2 || self.engine() == Engine::Sqlite || !writes.iter().all(small) {
            let mut changed = Vec::with_capacity(writes.len());
            for write in writes {
                let done = self.execute_batch(&write.statement, &write.scalars, write.rows);
                changed.push(done.await?);
            }
            return Ok(changed);
        }
        let (sql, count) = (together(&writes), writes.len());
        let mut arguments = PgArguments::default();
        for Write {
            statement,
            scalars,
            rows,
        } in writes
        {
            let mut chunks = Chunks::new(Engine::Postgres, &statement, &scalars, rows);
            let whole = chunks.rows.len() / statement.columns.len();
            chunks.arrays(whole, &mut arguments)?;
        }
        let changed = self
            .fetch_with(sql, Parameters::Postgres(arguments))
            .await?;
        let changed = changed.first().ok_or(sqlx::Error::RowNotFound)?;
        (0..count).map(|column| changed.count(column)).collect()
    }

    /// Runs `batch` over `rows` and returns what it returns, in no particular order.
    pub(crate) async fn fetch_batch(
        &mut self,
        batch: &Batch,
        scalars: &[Value],
        rows: Vec<Value>,
    ) -> Outcome<Vec<Row>> {
        let mut found = Vec::new();
        let mut chunks = Chunks::new(self.engine(), batch, scalars, rows);
        while let Some((sql, values)) = chunks.next()? {
            found.extend(self.fetch_with(sql, values).await?);
        }
        Ok(found)
    }

    /// Opens a transaction that is going to write.
    pub(crate) async fn begin(&mut self) -> Outcome<()> {
        match self {
            Self::Postgres(link) => (&mut **link).execute("BEGIN").await.map(drop),
            // A deferred transaction that turned to writing later could fail half-way on a lock.
            Self::Sqlite(link) => (&mut **link).execute("BEGIN IMMEDIATE").await.map(drop),
        }
    }

    /// Opens a transaction whose reads all see the same moment.
    pub(crate) async fn begin_snapshot(&mut self) -> Outcome<()> {
        match self {
            Self::Postgres(link) => {
                let begin = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY".into_sql_str();
                link.execute(begin, PgArguments::default()).await.map(drop)
            }
            Self::Sqlite(link) => (&mut **link).execute("BEGIN DEFERRED").await.map(drop),
        }
    }

    /// Has PostgreSQL plan each question in the rest of this transaction by its values and by how large the tables are.
    /// For readers it does not, as a rule, because their questions are known.
    pub(crate) async fn plan_freely(&mut self) -> Outcome<()> {
        if self.engine() == Engine::Postgres {
            let sql = "SELECT set_config('plan_cache_mode', 'auto', true), set_config('enable_seqscan', 'on', true),
                              set_config('enable_hashjoin', 'on', true), set_config('enable_mergejoin', 'on', true)";
            self.fetch(sql, Vec::new()).await?;
        }
        Ok(())
    }

    pub(crate) async fn commit(&mut self) -> Outcome<()> {
        self.execute("COMMIT", Vec::new()).await.map(drop)
    }

    /// Commits, and opens the next transaction in the same breath. Only for PostgreSQL, where that locks nothing yet.
    pub(crate) async fn commit_and_chain(&mut self) -> Outcome<()> {
        self.execute("COMMIT AND CHAIN", Vec::new()).await.map(drop)
    }

    pub(crate) async fn rollback(&mut self) -> Outcome<()> {
        self.execute("ROLLBACK", Vec::new()).await.map(drop)
    }

    /// Takes a connection out of use that may have been left inside a transaction.
    pub(crate) async fn discard(self) {
        // The connection is being given up: how that ends changes nothing.
        match self {
            Self::Postgres(link) => {
                if let Some(connection) = link.alone() {
                    let _ = connection.close_hard().await;
                }
            }
            Self::Sqlite(link) => {
                if let Some(connection) = link.alone() {
                    let _ = connection.close().await;
                }
            }
        }
    }

    /// Closes the connection in good order.
    pub(crate) async fn close(self) {
        match self {
            Self::Postgres(link) => {
                if let Some(connection) = link.alone() {
                    let _ = connection.close().await;
                }
            }
            Self::Sqlite(link) => {
                if let Some(connection) = link.alone() {
                    let _ = connection.close().await;
                }
            }
        }
    }
}

fn bad_argument(error: sqlx::error::BoxDynError) -> sqlx::Error {
    sqlx::Error::Encode(error)
}

fn add_to(arguments: &mut PgArguments, values: Vec<Value>) -> Outcome<()> {
    for value in values {
        match value {
            Value::Int(value) => arguments.add(value),
            Value::Text(value) => arguments.add(value),
            Value::Bytes(value) => arguments.add(value),
        }
        .map_err(bad_argument)?;
    }
    Ok(())
}

fn sqlite_arguments(values: Vec<Value>) -> Outcome<SqliteArguments> {
    let mut arguments = SqliteArguments::default();
    for value in values {
        match value {
            Value::Int(value) => Arguments::add(&mut arguments, value),
            Value::Text(value) => Arguments::add(&mut arguments, value),
            Value::Bytes(value) => Arguments::add(&mut arguments, value),
        }
        .map_err(bad_argument)?;
    }
    Ok(arguments)
}

/// Values as an engine takes them.
enum Parameters {
    Postgres(PgArguments),
    Sqlite(SqliteArguments),
}

impl Parameters {
    fn new(engine: Engine, values: Vec<Value>) -> Outcome<Self> {
        Ok(match engine {
            Engine::Postgres => {
                let mut arguments = PgArguments::default();
                add_to(&mut arguments, values)?;
                Self::Postgres(arguments)
            }
            Engine::Sqlite => Self::Sqlite(sqlite_arguments(values)?),
        })
    }
}

/// Cuts rows into statements.
struct Chunks<'a> {
    engine: Engine,
    batch: &'a Batch,
    scalars: &'a [Value],
    rows: std::vec::IntoIter<Value>,
}

impl<'a> Chunks<'a> {
    fn new(engine: Engine, batch: &'a Batch, scalars: &'a [Value], rows: Vec<Value>) -> Self {
        assert_eq!(scalars.len(), batch.scalars, "scalars of {}", batch.sql);
        assert_eq!(
            rows.len() % batch.columns.len(),
            0,
            "whole rows for {}",
            batch.sql
        );
        Self {
            engine,
            batch,
            scalars,
            rows: rows.into_iter(),
        }
    }

    fn next(&mut self) -> Outcome<Option<(SqlStr, Parameters)>> {
        let width = self.batch.columns.len();
        let left = self.rows.len() / width;
        if left == 0 {
            return Ok(None);
        }
        let (count, parameters) = match self.engine {
            Engine::Postgres => {
                let count = left.min(POSTGRES_CHUNK);
                let mut arguments = PgArguments::default();
                self.arrays(count, &mut arguments)?;
                (count, Parameters::Postgres(arguments))
            }
            Engine::Sqlite => {
                let fits = |size: &&usize| **size <= left;
                let count = SQLITE_CHUNKS.iter().find(fits).copied().unwrap_or(1);
                let mut values = self.scalars.to_vec();
                values.extend(self.rows.by_ref().take(count * width));
                (count, Parameters::new(self.engine, values)?)
            }
        };
        Ok(Some((self.batch.expanded(self.engine, count), parameters)))
    }

    /// Adds the scalars and the next `count` rows, column by column.
    fn arrays(&mut self, count: usize, arguments: &mut PgArguments) -> Outcome<()> {
        enum Array {
            Int(Vec<Option<i64>>),
            Text(Vec<Option<String>>),
            Bytes(Vec<Option<Vec<u8>>>),
        }
        let mut arrays: Vec<Array> = (self.batch.columns.iter())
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
                        let text =
                            format!("a value is not of its column's kind in {}", self.batch.sql);
                        return Err(sqlx::Error::Encode(text.into()));
                    }
                }
            }
        }
        add_to(arguments, self.scalars.to_vec())?;
        for array in arrays {
            match array {
                Array::Int(array) => arguments.add(array),
                Array::Text(array) => arguments.add(array),
                Array::Bytes(array) => arguments.add(array),
            }
            .map_err(bad_argument)?;
        }
        Ok(())
    }
}

/// A row that was read. Columns are counted from 0.
pub(crate) enum Row {
    Postgres(PgRow),
    Sqlite(SqliteRow),
}

macro_rules! getter {
    ($name:ident, $of:ty) => {
        pub(crate) fn $name(&self, column: usize) -> Outcome<$of> {
            match self {
                Self::Postgres(row) => row.try_get(column),
                Self::Sqlite(row) => row.try_get(column),
            }
        }
    };
}

impl Row {
    getter!(int, i64);
    getter!(opt_int, Option<i64>);
    getter!(text, String);
    getter!(opt_text, Option<String>);
    getter!(bytes, Vec<u8>);
    getter!(opt_bytes, Option<Vec<u8>>);

    /// The whole row as a JSON object. From PostgreSQL it comes as one, in the first column.
    pub(crate) fn json(&self) -> Outcome<String> {
        let row = match self {
            Self::Postgres(row) => return row.try_get(0),
            Self::Sqlite(row) => row,
        };
        let mut fields = Vec::with_capacity(row.columns().len());
        for (index, column) in row.columns().iter().enumerate() {
            let kind = row.try_get_raw(index)?.type_info().name().to_owned();
            let value = match kind.as_str() {
                "NULL" => serde_json::Value::Null,
                "INTEGER" => row.try_get::<i64, _>(index)?.into(),
                "REAL" => row.try_get::<f64, _>(index)?.into(),
                "BLOB" => {
                    let bytes: Vec<u8> = row.try_get(index)?;
                    let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
                    format!("\\x{}", digits.collect::<String>()).into()
                }
                _ => row.try_get::<String, _>(index)?.into(),
            };
            fields.push(format!(
                "{}:{value}",
                serde_json::Value::from(column.name())
            ));
        }
        Ok(format!("{{{}}}", fields.join(",")))
    }

    /// A column that holds a count or number, never below zero.
    pub(crate) fn count(&self, column: usize) -> Outcome<u64> {
        let value = self.int(column)?;
        u64::try_from(value).map_err(|_| sqlx::Error::ColumnDecode {
            index: column.to_string(),
            source: format!("{value} is below zero").into(),
        })
    }
}
