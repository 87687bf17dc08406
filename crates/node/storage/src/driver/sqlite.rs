//! A connection to a SQLite file. SQLite's calls block, so each connection has a thread.
//! In a simulation, the simulator runs the requests instead.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures::future::BoxFuture;
use hashlink::LruCache;
use quorate_runtime::simulation;
use rusqlite::types::{FromSql, Type, ValueRef};
use rusqlite::{CachedStatement, OpenFlags, ffi};
use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::oneshot;

use super::{STATEMENT_CACHE, Value};
use crate::error::{DbMessage, DriverError, SqlResult};

/// The number of rows that a streamed query reads ahead.
const READ_AHEAD: usize = 16;

/// How to open a connection.
#[derive(Debug, Clone)]
pub struct SqliteSettings {
    /// The empty path selects a temporary database, whose file is unlinked when it is opened.
    pub path: PathBuf,
    /// How long a statement waits for another connection's lock.
    pub busy_timeout: Duration,
    /// The statements that configure the connection.
    pub setup: String,
}

/// The blocking side of a connection.
pub struct SqliteConnection {
    connection: rusqlite::Connection,
    /// For each statement, the index of the value for each of its parameters. SQLite treats `$2` as
    /// a name and numbers the names in order of appearance, and each lookup scans all of them.
    value_indexes: LruCache<Arc<str>, Vec<usize>>,
}

impl SqliteConnection {
    /// Opens the file, or creates it.
    ///
    /// # Errors
    /// Returns an error if the file cannot be opened, or the setup fails.
    pub fn open(settings: &SqliteSettings) -> Result<Self, DbMessage> {
        Ok(Self::open_and_configure(settings)?)
    }

    /// Returns the library's connection, to which a simulator adds its functions and triggers.
    pub fn raw(&mut self) -> &mut rusqlite::Connection {
        &mut self.connection
    }

    fn open_and_configure(settings: &SqliteSettings) -> SqlResult<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE
            | OpenFlags::SQLITE_OPEN_CREATE
            | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = rusqlite::Connection::open_with_flags(&settings.path, flags)?;
        connection.set_prepared_statement_cache_capacity(STATEMENT_CACHE);
        connection.busy_timeout(settings.busy_timeout)?;
        let mut opened = Self { connection, value_indexes: LruCache::new(STATEMENT_CACHE) };
        opened.script(&settings.setup)?;
        Ok(opened)
    }

    fn bind(&mut self, sql: &Arc<str>, values: &[Value]) -> SqlResult<CachedStatement<'_>> {
        let unbound = || DriverError::invalid("a parameter of the statement has no value");
        let mut statement = self.connection.prepare_cached(sql)?;
        let indexes = match self.value_indexes.get(sql) {
            Some(indexes) => indexes,
            None => {
                let index = |position| {
                    let name = statement.parameter_name(position)?;
                    name.strip_prefix('$')?.parse::<usize>().ok()?.checked_sub(1)
                };
                let indexes: Option<_> = (1..=statement.parameter_count()).map(index).collect();
                self.value_indexes.insert(sql.clone(), indexes.ok_or_else(unbound)?);
                &self.value_indexes.peek(sql).expect("the entry was just inserted")[..]
            }
        };
        for (index, position) in indexes.iter().zip(1_usize..) {
            match values.get(*index).ok_or_else(unbound)? {
                Value::Int(value) => statement.raw_bind_parameter(position, value)?,
                Value::Text(value) => statement.raw_bind_parameter(position, value)?,
                Value::Bytes(value) => statement.raw_bind_parameter(position, value)?,
            }
        }
        Ok(statement)
    }

    /// Runs a statement and passes its rows to `visit`, until that returns false.
    fn query(
        &mut self,
        sql: &Arc<str>,
        values: &[Value],
        mut visit: impl FnMut(SqliteRow) -> bool,
    ) -> SqlResult<()> {
        let mut statement = self.bind(sql, values)?;
        let mut rows = statement.raw_query();
        let mut all_names: Option<Arc<[String]>> = None;
        while let Some(row) = rows.next()? {
            // The first step may prepare the statement again, with other columns.
            let names = all_names
                .get_or_insert_with(|| row.as_ref().column_names().map(str::to_owned).collect());
            let cell = |column| row.get_ref(column).map(Cell::from);
            let cells = (0..names.len()).map(cell).collect::<Result<_, _>>()?;
            if !visit(SqliteRow { names: names.clone(), cells }) {
                break;
            }
        }
        Ok(())
    }

    fn script(&mut self, sql: &str) -> SqlResult<()> {
        use rusqlite::fallible_iterator::FallibleIterator as _;
        let mut statements = rusqlite::Batch::new(&self.connection, sql);
        while let Some(mut statement) = statements.next()? {
            let mut rows = statement.raw_query();
            while rows.next()?.is_some() {}
        }
        Ok(())
    }
}

/// A statement or script that a session has sent. Dropping it without a response reports a broken
/// connection.
pub struct Request {
    sql: Arc<str>,
    job: Box<dyn Job>,
}

/// The result of running a [`Request`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// It has taken effect.
    Succeeded,
    /// Another connection holds the write lock. It may be run again.
    Locked,
    /// It has failed for another reason.
    Failed,
}

impl Request {
    /// Returns the SQL text, which is empty for a ping.
    pub fn sql(&self) -> &str {
        &self.sql
    }

    /// Runs the request, and keeps the result for [`respond`](Self::respond). Blocks.
    pub fn run(&mut self, connection: &mut SqliteConnection) -> Outcome {
        match self.job.run(connection, &self.sql) {
            None => Outcome::Succeeded,
            Some(DriverError::Sqlite { code: ffi::SQLITE_BUSY, .. }) => Outcome::Locked,
            Some(_) => Outcome::Failed,
        }
    }

    /// Sends the result of the last run.
    pub fn respond(self) {
        self.job.respond(None);
    }

    /// Sends the error of a full disk.
    pub fn fail_with_full_disk(self) {
        let message = "database or disk is full".to_owned();
        self.job.respond(Some(DriverError::Sqlite { code: ffi::SQLITE_FULL, message }));
    }
}

/// Hides the result type of a request.
trait Job: Send {
    /// Returns the error, if there is one.
    fn run(&mut self, connection: &mut SqliteConnection, sql: &Arc<str>) -> Option<&DriverError>;

    /// Sends `failure`, or else the result of the last run.
    fn respond(self: Box<Self>, failure: Option<DriverError>);
}

struct TypedJob<T, F> {
    work: F,
    result: Option<SqlResult<T>>,
    report: oneshot::Sender<SqlResult<T>>,
}

impl<T, F> Job for TypedJob<T, F>
where
    T: Send,
    F: FnMut(&mut SqliteConnection, &Arc<str>) -> SqlResult<T> + Send,
{
    fn run(&mut self, connection: &mut SqliteConnection, sql: &Arc<str>) -> Option<&DriverError> {
        self.result.insert((self.work)(connection, sql)).as_ref().err()
    }

    fn respond(self: Box<Self>, failure: Option<DriverError>) {
        if let Some(result) = failure.map(Err).or(self.result) {
            let _ = self.report.send(result);
        }
    }
}

/// The channel to a simulated connection. Dropping it closes the connection.
pub type Requests = UnboundedSender<Request>;

/// The SQLite databases of a simulation, as one process sees them.
pub trait Databases: Send + Sync {
    /// Opens a connection. Dropping the future cancels the attempt.
    fn connect(&self, settings: SqliteSettings) -> BoxFuture<'static, io::Result<Requests>>;

    /// Returns whether the database at `path` stands in for a PostgreSQL server.
    fn is_server(&self, path: &Path) -> bool;
}

pub(crate) fn is_simulated_server(path: &Path) -> bool {
    simulation::service::<Arc<dyn Databases>>().is_some_and(|databases| databases.is_server(path))
}

enum Command {
    Run(Request),
    /// The sender is dropped once the file is closed.
    Close(oneshot::Sender<()>),
}

enum Channel {
    Thread(mpsc::Sender<Command>),
    Simulated(Requests),
}

/// An open connection. A request whose future is dropped still takes effect. Dropping the session
/// closes the connection in the background, which rolls back its transaction.
pub(crate) struct SqliteSession(Channel);

impl SqliteSession {
    /// Opens the file, or creates it. Cancellation-safe.
    pub(crate) async fn open(settings: SqliteSettings) -> SqlResult<Self> {
        if let Some(databases) = simulation::service::<Arc<dyn Databases>>() {
            return Ok(Self(Channel::Simulated(databases.connect(settings).await?)));
        }
        let (commands, receiver) = mpsc::channel();
        let (report, opened) = oneshot::channel();
        thread::Builder::new().name("sqlite".into()).spawn(move || {
            let mut connection = match SqliteConnection::open_and_configure(&settings) {
                Ok(connection) => connection,
                Err(error) => return drop(report.send(Err(error))),
            };
            let _ = report.send(Ok(()));
            for command in receiver {
                match command {
                    Command::Run(mut request) => {
                        request.run(&mut connection);
                        request.respond();
                    }
                    Command::Close(done) => return drop((connection, done)),
                }
            }
        })?;
        opened.await.map_err(|_| connection_ended())??;
        Ok(Self(Channel::Thread(commands)))
    }

    /// Starts `work` on `sql` at once, and returns the future of its result.
    fn run<T: Send + 'static>(
        &self,
        sql: Arc<str>,
        work: impl FnMut(&mut SqliteConnection, &Arc<str>) -> SqlResult<T> + Send + 'static,
    ) -> impl Future<Output = SqlResult<T>> {
        let (report, result) = oneshot::channel();
        let request = Request { sql, job: Box::new(TypedJob { work, result: None, report }) };
        // A failed send drops the request, which the result reports.
        match &self.0 {
            Channel::Thread(commands) => drop(commands.send(Command::Run(request))),
            Channel::Simulated(requests) => drop(requests.send(request)),
        }
        async { result.await.map_err(|_| connection_ended())? }
    }

    /// Runs a statement and returns the number of affected rows.
    pub(crate) async fn execute(&self, sql: Arc<str>, values: Vec<Value>) -> SqlResult<u64> {
        self.run(sql, move |blocking, sql| {
            blocking.query(sql, &values, |_| true)?;
            Ok(blocking.connection.changes())
        })
        .await
    }

    /// Runs a statement and returns its rows.
    pub(crate) async fn fetch(
        &self,
        sql: Arc<str>,
        values: Vec<Value>,
    ) -> SqlResult<Vec<SqliteRow>> {
        // A cancelled query stops at its next row. A write is complete before its first one.
        let (cancellation, _cancel_on_drop) = oneshot::channel::<()>();
        self.run(sql, move |blocking, sql| {
            let mut rows = Vec::new();
            blocking.query(sql, &values, |row| {
                rows.push(row);
                !cancellation.is_closed()
            })?;
            Ok(rows)
        })
        .await
    }

    /// Runs a query and passes its rows to `visit` as they arrive, until `visit` fails.
    pub(crate) async fn for_each_row<E>(
        &self,
        sql: Arc<str>,
        mut visit: impl FnMut(SqliteRow) -> Result<(), E>,
    ) -> SqlResult<Result<(), E>> {
        if let Channel::Simulated(_) = self.0 {
            // Waiting for the reader would block a simulation's only thread.
            return Ok(self.fetch(sql, Vec::new()).await?.into_iter().try_for_each(visit));
        }
        let (sender, mut rows) = tokio::sync::mpsc::channel(READ_AHEAD);
        let finished = self.run(sql, move |blocking, sql| {
            blocking.query(sql, &[], |row| sender.blocking_send(row).is_ok())
        });
        while let Some(row) = rows.recv().await {
            if let Err(error) = visit(row) {
                return Ok(Err(error));
            }
        }
        finished.await.map(Ok)
    }

    /// Runs several statements without parameters.
    pub(crate) async fn script(&self, sql: String) -> SqlResult<()> {
        self.run(sql.into(), |blocking, sql| blocking.script(sql)).await
    }

    /// Waits until all earlier requests have finished.
    pub(crate) async fn ping(&self) -> SqlResult<()> {
        self.run(Arc::default(), |_, _| Ok(())).await
    }

    /// Closes the connection, and waits until it has released the file.
    pub(crate) async fn close(self) {
        if let Channel::Thread(commands) = self.0 {
            let (done, closed) = oneshot::channel();
            let _ = commands.send(Command::Close(done));
            let _ = closed.await;
        }
    }
}

fn connection_ended() -> DriverError {
    io::Error::new(ErrorKind::BrokenPipe, "the SQLite connection has ended").into()
}

impl From<rusqlite::Error> for DriverError {
    fn from(error: rusqlite::Error) -> Self {
        let (failure, message) = match error {
            rusqlite::Error::SqliteFailure(failure, message) => (failure, message),
            rusqlite::Error::SqlInputError { error, msg, .. } => (error, Some(msg)),
            other => return Self::invalid(other),
        };
        let message = message.unwrap_or_else(|| failure.to_string());
        // The low byte of the extended code is the primary one.
        Self::Sqlite { code: failure.extended_code.get() & 0xff, message }
    }
}

/// A result row that owns its values.
pub(crate) struct SqliteRow {
    names: Arc<[String]>,
    cells: Vec<Cell>,
}

enum Cell {
    Null,
    Integer(i64),
    Real(f64),
    /// It is validated only when it is read, so that one damaged value does not fail a whole query.
    Text(Vec<u8>),
    Blob(Vec<u8>),
}

impl From<ValueRef<'_>> for Cell {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => Self::Text(bytes.to_vec()),
            ValueRef::Blob(bytes) => Self::Blob(bytes.to_vec()),
        }
    }
}

impl SqliteRow {
    /// Returns the value in `column`. Text is decoded as bytes unless `expected` is `Text`.
    pub(crate) fn get<T: FromSql>(&self, column: usize, expected: Type) -> SqlResult<T> {
        let invalid = |reason: &dyn std::fmt::Display| {
            DriverError::invalid(format!("cannot decode column {column}: {reason}"))
        };
        let value = match self.cells.get(column).ok_or_else(|| invalid(&"the row is too short"))? {
            Cell::Null => ValueRef::Null,
            Cell::Integer(number) => ValueRef::Integer(*number),
            Cell::Real(number) => ValueRef::Real(*number),
            Cell::Text(bytes) if expected == Type::Text => ValueRef::Text(bytes),
            // SQLite's string functions turn bytes into text.
            Cell::Text(bytes) | Cell::Blob(bytes) => ValueRef::Blob(bytes),
        };
        T::column_result(value).map_err(|error| invalid(&error))
    }

    /// Returns the row as a JSON object, in the format of PostgreSQL's `row_to_json`.
    pub(crate) fn json(&self) -> String {
        let field = |(name, cell): (&String, &Cell)| {
            let value = match cell {
                Cell::Null => serde_json::Value::Null,
                Cell::Integer(number) => (*number).into(),
                Cell::Real(number) => (*number).into(),
                Cell::Text(bytes) => String::from_utf8_lossy(bytes).into(),
                Cell::Blob(bytes) => {
                    let digits = bytes.iter().map(|byte| format!("{byte:02x}"));
                    format!("\\x{}", digits.collect::<String>()).into()
                }
            };
            format!("{}:{value}", serde_json::Value::from(name.as_str()))
        };
        let fields = Vec::from_iter(self.names.iter().zip(&self.cells).map(field));
        format!("{{{}}}", fields.join(","))
    }
}
