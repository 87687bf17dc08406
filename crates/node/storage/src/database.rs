//! Opens database connections and pools, with the session settings that each purpose requires.

mod spares;

use std::fmt;
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use tracing::{info, warn};

use self::spares::Spares;
use crate::driver::postgres::{Login, TlsSettings};
use crate::driver::sqlite::{SqliteSession, SqliteSettings, is_simulated_server};
use crate::error::{DriverError, Error, ErrorClass, ErrorContext, SchemaError, SqlResult};
use crate::options::{DatabaseUrl, Engine, Options, ServerType, UrlError};
use crate::overload::Overload;
use crate::pool::{OpenConnection, Pool, ReadHook, Session};
use crate::servers::{self, POLL_INTERVAL, Servers, SessionSettings};
use crate::sql::{Connection, values};
use crate::write_queue::WriteQueue;

/// Size of the connection pool for lease operations. It is separate from the reader pool, so that
/// heavy query load cannot delay a lease renewal.
const CONTROL_CONNECTIONS: u32 = 2;

/// Scans for display may use one in this many read connections, and at least one.
const READERS_PER_SCAN: u32 = 2;

/// How long a SQLite connection waits for another writer to release the database lock.
const SQLITE_BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// TCP keepalive settings with which the PostgreSQL server closes the session of a client host that
/// has become unreachable.
const KEEPALIVE: [(&str, &str); 3] = [
    ("tcp_keepalives_idle", "10"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "3"),
];

/// The client's timeout for a database response, as a multiple of the SQL statement timeout. A
/// server that does not respond within it is considered unreachable.
const RESPONSE_TIMEOUT_FACTOR: u32 = 2;

/// The PostgreSQL `application_name` of Quorate's sessions. A lease takeover terminates only
/// sessions with this name.
pub(crate) const APPLICATION_NAME: &str = "quorate";

/// The PostgreSQL `application_name` of a session that is taking over a lease. It is
/// terminated only if it stalls while it holds the control row.
pub(crate) const CANDIDATE_APPLICATION_NAME: &str = "candidate for a quorate lease";

/// The use of a database connection, which determines its session settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// A connection for read-only queries.
    Read,
    /// The connection on which a writer commits batches of changes.
    Write,
    /// A connection for lease operations and for checking the database server's status.
    Control,
    /// A connection on which a candidate instance takes over a lease from its holder.
    Candidate,
    /// A connection for schema migrations.
    Migrate,
}

/// Where the connections of a database lead.
enum Location {
    Postgres(Arc<Servers>),
    /// A [simulated server](crate::simulation) has no queue, because it orders its waiters itself.
    Sqlite {
        path: PathBuf,
        queue: Option<WriteQueue>,
    },
}

/// The connection pools and connection options of one database.
pub(crate) struct Database {
    location: Location,
    readers: Arc<Pool>,
    control: Arc<Pool>,
    spares: Spares,
    scans: Semaphore,
    /// Serialises the writes to the login tables, because each opens a connection.
    pub(crate) login_write: tokio::sync::Mutex<()>,
    name: String,
    overload: Mutex<Overload>,
    options: Options,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Returns the type of network file system that holds the file's directory, or `None` if the
/// directory is not on a known one.
fn network_file_system(path: &Path) -> Option<&'static str> {
    // Magic numbers of statfs(2).
    const KINDS: [(u32, &str); 5] = [
        (0x6969, "NFS"),
        (0x517b, "SMB"),
        (0xff53_4d42, "CIFS"),
        (0xfe53_4d42, "SMB2"),
        (0x0102_1997, "9p"),
    ];
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let stats = rustix::fs::statfs(dir.unwrap_or(Path::new("."))).ok()?;
    // The magic number has 32 bits, regardless of the width of the field.
    let magic = stats.f_type as u32;
    let known = KINDS.iter().find(|(kind, _)| *kind == magic);
    known.map(|(_, name)| *name)
}

/// Creates a new database file that only its owner can access, because it holds all of the node's
/// data. SQLite gives its auxiliary files the same permissions.
fn create_private_file(path: &Path) {
    let mut options = fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    // An existing file keeps its permissions. If the file cannot be created, opening the database
    // reports the reason.
    let _ = options.open(path);
}

impl Database {
    /// Creates the connection pools and checks that the database accepts connections.
    pub(crate) async fn open(options: Options) -> Result<Arc<Self>, Error> {
        let name = options.url.to_string();
        let location = match &options.url {
            DatabaseUrl::Sqlite { path } => {
                if let Some(kind) = network_file_system(path) {
                    warn!(
                        file = %path.display(),
                        "the SQLite file is on a network file system ({kind}) with \
                         unreliable locking: use a local disk, or PostgreSQL for a node with \
                         several instances"
                    );
                }
                create_private_file(path);
                let queue = (!is_simulated_server(path)).then(|| WriteQueue::new(path));
                Location::Sqlite { path: path.clone(), queue }
            }
            DatabaseUrl::Postgres { ignored, .. } => {
                if !ignored.is_empty() {
                    warn!(
                        "ignoring unsupported parameters in the database URL: {}",
                        ignored.join(", ")
                    );
                }
                Location::Postgres(postgres_servers(&options)?)
            }
        };
        let database = Arc::new(Self {
            location,
            readers: Pool::new(options.readers),
            control: Pool::new(CONTROL_CONNECTIONS),
            spares: Spares::default(),
            scans: Semaphore::new((options.readers / READERS_PER_SCAN).max(1) as usize),
            login_write: tokio::sync::Mutex::default(),
            name,
            overload: Mutex::default(),
            options,
        });
        if let Location::Postgres(servers) = &database.location {
            servers.survey().await;
            database.reject_transaction_pooling(servers).await?;
        }
        let mut connection = database.connect(ConnectionPurpose::Control).await?;
        database.check_durability(&mut connection).await?;
        database.check_schema(&mut connection).await?;
        connection.close().await;
        Ok(database)
    }

    pub(crate) fn engine(&self) -> Engine {
        self.options.url.engine()
    }

    /// Returns whether a server holds the locks, so that it can end sessions and can fail over.
    pub(crate) fn is_server(&self) -> bool {
        matches!(self.location, Location::Postgres(_) | Location::Sqlite { queue: None, .. })
    }

    pub(crate) fn overload(&self) -> &Mutex<Overload> {
        &self.overload
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the database URL without credentials, for logs and error messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    fn connect_error(&self, source: DriverError) -> Error {
        let database = self.name.clone();
        let source = source.into();
        match self.engine() {
            Engine::Postgres => Error::Connect { database, source },
            Engine::Sqlite => Error::Open { database, source },
        }
    }

    /// Opens a dedicated connection that belongs to no pool.
    pub(crate) async fn connect(&self, purpose: ConnectionPurpose) -> Result<Connection, Error> {
        self.connection(purpose, false).await
    }

    pub(crate) fn spares(&self) -> &Spares {
        &self.spares
    }

    /// Like [`connect`](Self::connect), but prefers the spare connection.
    pub(crate) fn spare_or_connect(
        &self,
        purpose: ConnectionPurpose,
    ) -> BoxFuture<'_, Result<Connection, Error>> {
        Box::pin(async move {
            match self.spares.take(purpose).await {
                Some(spare) => Ok(spare),
                None => self.connect(purpose).await,
            }
        })
    }

    /// Adds a connection to each pool that has fewer than a takeover needs.
    pub(crate) async fn replenish_pools(&self) -> Result<(), Error> {
        for purpose in [ConnectionPurpose::Control, ConnectionPurpose::Read] {
            let free_slot = match purpose {
                ConnectionPurpose::Read => self.readers.free_slot(1).await,
                _ => self.control.free_slot(CONTROL_CONNECTIONS).await,
            };
            if let Some(slot) = free_slot {
                let open = self.open_connection(purpose).await;
                let open = open.map_err(|source| self.connect_error(source))?;
                // Dropping the handle puts the connection into the pool.
                drop(Connection::new(open, Some(slot)));
            }
        }
        Ok(())
    }

    /// Acquires a database connection from the pool for read-only queries. While the database is
    /// unavailable, it waits up to the connect timeout, so that a failover only delays a read.
    pub(crate) async fn reader(
        &self,
        hook: Option<Arc<dyn ReadHook>>,
    ) -> Result<Connection, Error> {
        let deadline = Instant::now() + self.options.connect_timeout;
        loop {
            match self.connection(ConnectionPurpose::Read, true).await {
                Err(error) if error.is_unavailable() && Instant::now() < deadline => {}
                Err(error) => return Err(error),
                Ok(mut connection) => {
                    connection.set_read_hook(hook);
                    return Ok(connection);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits up to the connect timeout for the right to scan a table for display. Open console pages
    /// repeat such scans, which must leave read connections for flows. Cancellation-safe.
    pub(crate) async fn scan_permit(&self) -> Result<SemaphorePermit<'_>, Error> {
        match tokio::time::timeout(self.options.connect_timeout, self.scans.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(DriverError::PoolTimedOut).context("waiting for other searches to finish"),
        }
    }

    /// Acquires a connection from the pool for lease operations.
    pub(crate) async fn control(&self) -> Result<Connection, Error> {
        self.connection(ConnectionPurpose::Control, true).await
    }

    /// Runs `work`, which takes SQLite's write lock, once no other connection has waited longer for
    /// that lock. PostgreSQL orders its waiters itself.
    pub(crate) async fn queued<T>(&self, work: impl Future<Output = T>) -> T {
        match &self.location {
            Location::Sqlite { queue: Some(queue), .. } => Box::pin(queue.run(work)).await,
            _ => work.await,
        }
    }

    fn connection(
        &self,
        purpose: ConnectionPurpose,
        is_pooled: bool,
    ) -> BoxFuture<'_, Result<Connection, Error>> {
        let pool = if purpose == ConnectionPurpose::Read { &self.readers } else { &self.control };
        let acquire = async move {
            if !is_pooled {
                return Ok(Connection::new(self.open_connection(purpose).await?, None));
            }
            Ok(match pool.reserve(self.options.connect_timeout).await? {
                (slot, Some(idle)) => Connection::new(idle, Some(slot)),
                (slot, None) => Connection::new(self.open_connection(purpose).await?, Some(slot)),
            })
        };
        Box::pin(acquire.map_err(|source| self.connect_error(source)))
    }

    async fn open_connection(&self, purpose: ConnectionPurpose) -> SqlResult<OpenConnection> {
        let mut timeout = self.options.connect_timeout;
        Ok(OpenConnection::new(match &self.location {
            Location::Postgres(servers) => {
                if matches!(purpose, ConnectionPurpose::Write | ConnectionPurpose::Control) {
                    // The address may move to a new primary before the lease expires.
                    timeout = timeout.min(self.options.silence_timeout * 2);
                }
                let session = self.open_session(servers, purpose, timeout).await?;
                let watchdog = (purpose != ConnectionPurpose::Migrate).then_some(session.watchdog);
                Session::Postgres(Box::new(session.connection), watchdog)
            }
            Location::Sqlite { path, .. } => {
                let session = SqliteSession::open(sqlite_settings(path, purpose));
                let session = tokio::time::timeout(timeout, session).await;
                Session::Sqlite(session.map_err(|_| DriverError::PoolTimedOut)??)
            }
        }))
    }

    async fn open_session(
        &self,
        servers: &Arc<Servers>,
        purpose: ConnectionPurpose,
        timeout: Duration,
    ) -> SqlResult<servers::Session> {
        let reads = matches!(purpose, ConnectionPurpose::Read | ConnectionPurpose::Control);
        let target = match &self.options.url {
            DatabaseUrl::Postgres { target, .. } if reads && self.options.read_only => *target,
            _ => ServerType::Primary,
        };
        let setup = session_setup(&self.options, purpose);
        let settings = SessionSettings {
            application_name: match purpose {
                ConnectionPurpose::Candidate => CANDIDATE_APPLICATION_NAME,
                _ => APPLICATION_NAME,
            },
            setup: &setup,
        };
        servers.connect(target, settings, timeout).await
    }

    /// Fails if two open connections share a server process, which shows a pooler in transaction or
    /// statement mode. A busy pooler may escape this check.
    async fn reject_transaction_pooling(&self, servers: &Arc<Servers>) -> Result<(), Error> {
        let purpose = ConnectionPurpose::Control;
        let timeout = self.options.connect_timeout;
        let first = self.open_session(servers, purpose, timeout).await;
        let first = first.map_err(|source| self.connect_error(source))?;
        let second = self.open_session(servers, purpose, timeout).await;
        let second = second.map_err(|source| self.connect_error(source))?;
        let is_shared = first.watchdog.shares_backend_with(&second.watchdog);
        first.connection.close().await;
        second.connection.close().await;
        if is_shared {
            let reason = "it names a connection pooler in transaction mode, which does not keep \
                          session settings; set pool_mode = session"
                .to_owned();
            return Err(UrlError::Malformed { reason }.into());
        }
        Ok(())
    }

    /// Polls the URL's servers for a promotion until the future is dropped.
    pub(crate) async fn watch_servers(&self) {
        if let Location::Postgres(servers) = &self.location {
            servers.watch().await;
        }
    }

    /// Returns how long to wait for a response before the database server is considered
    /// unreachable. A reachable server would have cancelled the statement by then.
    pub(crate) fn response_timeout(&self) -> Duration {
        self.options.statement_timeout * RESPONSE_TIMEOUT_FACTOR
    }

    /// Runs `work` in a read-only transaction in which all reads see the same snapshot. `hook`
    /// runs once, after the transaction.
    pub(crate) async fn snapshot<T, F>(
        &self,
        hook: Option<Arc<dyn ReadHook>>,
        work: F,
    ) -> Result<T, Error>
    where
        F: AsyncFnOnce(&mut Connection) -> Result<T, Error>,
    {
        // If this future is dropped inside the transaction, the guard closes the connection instead
        // of returning it to the pool.
        let mut guard = DiscardGuard(Some(self.reader(None).await?));
        let connection = guard.0.as_mut().expect("the guard holds a connection");
        let begun = connection.begin_snapshot().await;
        begun.context("starting a read transaction")?;
        let result = work(connection).await;
        if matches!(&result, Err(error) if error.class() == ErrorClass::Connection) {
            // A broken connection cannot roll back, so the guard closes it.
            return result;
        }
        let ended = connection.rollback().await;
        ended.context("ending a read transaction")?;
        if let (Some(mut connection), true) = (guard.0.take(), result.is_ok()) {
            connection.set_read_hook(hook);
            connection.finish_read().await?;
        }
        result
    }

    pub(crate) async fn close(&self) {
        self.spares.close().await;
        self.readers.close().await;
        self.control.close().await;
    }

    /// Fails if the session has no schema. Creating it would give a node with a misspelt name an
    /// empty ledger.
    async fn check_schema(&self, connection: &mut Connection) -> Result<(), Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(());
        }
        let sql = "SELECT current_setting('search_path'), CAST(to_json(ARRAY(
                       SELECT nspname FROM pg_namespace
                       WHERE nspname !~ '^(pg_|information_schema)' ORDER BY 1 LIMIT 20)) AS TEXT)
                   WHERE current_schema() IS NULL";
        match connection.fetch_one("selecting the schema", sql, values![]).await? {
            Some(row) => {
                Err(SchemaError::Missing { name: row.text(0)?, existing: row.text(1)? }.into())
            }
            None => Ok(()),
        }
    }

    /// Logs a warning if PostgreSQL is configured so that committed data may not reach the disk.
    async fn check_durability(&self, connection: &mut Connection) -> Result<(), Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(());
        }
        let operation = "reading the server's settings";
        let sql = "SELECT name, setting FROM pg_settings
                   WHERE name IN ('fsync', 'full_page_writes', 'server_version')";
        for row in connection.fetch(operation, sql, values![]).await? {
            let name = row.text(0)?;
            let setting = row.text(1)?;
            if name == "server_version" {
                info!("connected to PostgreSQL {setting} at {}", self.name);
            } else if setting == "off" {
                warn!(
                    "PostgreSQL runs with {name} = off: committed data may be lost if the \
                     database host fails"
                );
            }
        }
        Ok(())
    }
}

/// Closes a pooled connection on drop, unless the connection has been taken out of the guard.
pub(crate) struct DiscardGuard(pub(crate) Option<Connection>);

impl Drop for DiscardGuard {
    fn drop(&mut self) {
        if let Some(connection) = self.0.take() {
            connection.abandon();
        }
    }
}

fn sqlite_settings(path: &Path, purpose: ConnectionPurpose) -> SqliteSettings {
    let mut setup =
        "PRAGMA journal_mode = WAL; PRAGMA foreign_keys = ON; PRAGMA synchronous = FULL;"
            .to_owned();
    if purpose == ConnectionPurpose::Read {
        setup += "PRAGMA query_only = ON;";
    }
    let busy_timeout = match purpose {
        // A lease candidate does not wait for the lock. It identifies the blocking process instead.
        ConnectionPurpose::Candidate => Duration::ZERO,
        _ => SQLITE_BUSY_TIMEOUT,
    };
    SqliteSettings { path: path.to_owned(), busy_timeout, setup }
}

fn postgres_servers(options: &Options) -> Result<Arc<Servers>, Error> {
    let DatabaseUrl::Postgres { servers, database, user, password, tls, client, .. } = &options.url
    else {
        let engine = options.url.to_string();
        return Err(UrlError::Engine { engine }.into());
    };
    if let Some(schema) = options.postgres_schema() {
        check_schema_name(schema)?;
    }
    let mode = options.tls.clone().or(tls.clone()).unwrap_or_default();
    let tls = TlsSettings::new(mode, client.as_deref().cloned());
    let login = Login {
        database: database.clone(),
        user: options.user.clone().or(user.clone()),
        password: options.password.clone().or(password.clone()),
        tls: tls.map_err(|error| UrlError::Malformed { reason: error.to_string() })?,
    };
    let response_timeout = options.statement_timeout * RESPONSE_TIMEOUT_FACTOR;
    Ok(Servers::new(servers.clone(), login, options.silence_timeout, response_timeout))
}

/// Rejects a schema name that PostgreSQL would truncate or cannot store.
fn check_schema_name(schema: &str) -> Result<(), Error> {
    if schema.is_empty() || schema.len() > 63 || schema.contains('\0') {
        let reason =
            format!("{schema:?} is not a valid schema name: use 1 to 63 bytes other than NUL");
        return Err(UrlError::Malformed { reason }.into());
    }
    Ok(())
}

/// Quotes a PostgreSQL identifier, which preserves its case and special characters.
pub(crate) fn quote_identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the SQL that configures a new PostgreSQL session.
fn session_setup(options: &Options, purpose: ConnectionPurpose) -> String {
    let millis = |duration: Duration| duration.as_millis().to_string();
    let mut settings: Vec<(&str, String)> =
        KEEPALIVE.map(|(name, value)| (name, value.to_owned())).to_vec();
    let idle = match purpose {
        // A lease candidate that stalls in its transaction must not block the next takeover.
        ConnectionPurpose::Candidate => {
            Duration::from_secs(2).min(options.idle_transaction_timeout)
        }
        _ => options.idle_transaction_timeout,
    };
    settings.push(("idle_in_transaction_session_timeout", millis(idle)));
    let statement = match purpose {
        // A migration may rewrite large tables.
        ConnectionPurpose::Migrate => Duration::ZERO,
        _ => options.statement_timeout,
    };
    settings.push(("statement_timeout", millis(statement)));
    settings.push(("TimeZone", "UTC".into()));
    settings.push(("jit", "off".into()));
    // Only a warning shows that a commit has not waited for the synchronous standby.
    settings.push(("client_min_messages", "warning".into()));
    // A read after waiting for a lock must see the previous lock holder's changes.
    settings.push(("default_transaction_isolation", "read committed".into()));
    if matches!(purpose, ConnectionPurpose::Read | ConnectionPurpose::Write) {
        // These sessions run a fixed set of statements that find rows by key, so replanning would
        // only cost time. Full scans are disabled because a plan that is cheap on a small table
        // would stay cached after the table has grown. Ad hoc queries opt out with
        // `Connection::enable_custom_plans`.
        settings.push(("plan_cache_mode", "force_generic_plan".into()));
        for method in ["enable_seqscan", "enable_hashjoin", "enable_mergejoin"] {
            settings.push((method, "off".into()));
        }
    }
    if purpose == ConnectionPurpose::Write {
        // A writer that waits keeps its commit log locked, which delays the feeds and the release of
        // its lease. This is longer than PostgreSQL's default delay before it finds a deadlock.
        // The fence shortens it for the rest of each commit.
        settings.push(("lock_timeout", "1500".into()));
    }
    if let Some(schema) = options.postgres_schema() {
        settings.push(("search_path", quote_identifier(schema)));
    }
    // A commit must be on the disks of the server and of its synchronous standby, whatever the
    // server's default. Only `remote_apply` is stricter than `on`.
    let mut sql =
        "SELECT set_config('synchronous_commit', CASE current_setting('synchronous_commit')
                       WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END, false)"
            .to_owned();
    for (name, value) in settings {
        // An escape string does not depend on `standard_conforming_strings`.
        let value = value.replace('\\', "\\\\").replace('\'', "''");
        sql.push_str(&format!(", set_config('{name}', E'{value}', false)"));
    }
    sql + ";"
}

/// Runs a read, and retries it once if its connection was broken. Pools keep stale connections
/// after a server restart.
pub(crate) async fn retry_if_disconnected<T, F>(work: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    match work().await {
        Err(Error::Database { source, .. }) if source.0.class() == ErrorClass::Connection => {
            work().await
        }
        other => other,
    }
}

impl FromStr for Options {
    type Err = Error;

    fn from_str(url: &str) -> Result<Self, Error> {
        Ok(Self::new(url.parse()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_testkit::postgres::Postgres;

    #[tokio::test]
    async fn commit_of_an_aborted_transaction_fails() {
        let server = Postgres::shared().unwrap();
        let url = server.create_database("aborted").unwrap();
        let database = Database::open(Options::new(url.parse().unwrap())).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        connection.begin().await.unwrap();
        connection.script("SELECT 1 / 0").await.unwrap_err();
        connection.commit().await.unwrap_err();
    }

    /// Checks that PostgreSQL plans only ad hoc queries from their parameter values, and that the
    /// next query on the same connection uses a generic plan again.
    #[tokio::test]
    async fn only_ad_hoc_queries_get_custom_plans() {
        let server = Postgres::shared().unwrap();
        let url = server.create_database("planning").unwrap();
        let mut options = Options::new(url.parse().unwrap());
        options.readers = 1;
        let database = Database::open(options).await.unwrap();
        let mut modes = Vec::new();
        for ad_hoc in [false, true, false] {
            let operation = "reading the plan cache mode";
            let mode = database.snapshot(None, async |connection| {
                if ad_hoc {
                    connection.enable_custom_plans(operation).await?;
                }
                let sql = "SELECT current_setting('plan_cache_mode')";
                let rows = connection.fetch(operation, sql, values![]).await?;
                rows[0].text(0)
            });
            modes.push(mode.await.unwrap());
        }
        assert_eq!(modes, ["force_generic_plan", "auto", "force_generic_plan"]);
    }
}
