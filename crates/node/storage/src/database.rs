//! Opens database connections and pools, with the session settings that each purpose requires.

use std::fmt;
use std::fs;
use std::os::unix::fs::OpenOptionsExt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use sqlx::pool::PoolOptions;
use sqlx::postgres::{PgConnectOptions, PgSslMode};
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqliteSynchronous};
use sqlx::{ConnectOptions, Connection as _, Pool, Postgres, Sqlite};
use tracing::{info, warn};

use crate::error::{Error, ErrorClass, ErrorContext, classify};
use crate::options::{DatabaseUrl, Engine, Options, Tls, UrlError};
use crate::sql::{Connection, ConnectionHandle, Pooled, STATEMENT_CACHE, values};

/// Size of the connection pool for lease operations. It is separate from the reader pool, so that
/// heavy query load cannot delay a lease renewal.
const CONTROL_CONNECTIONS: u32 = 2;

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

/// The PostgreSQL `application_name` of a session that is taking over a lease. A concurrent
/// takeover does not terminate such a session.
pub(crate) const CANDIDATE_APPLICATION_NAME: &str = "candidate for a quorate lease";

/// The use of a database connection, which determines its session settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectionPurpose {
    /// A connection for read-only queries.
    Read,
    /// The connection on which the single writer task commits batches of changes.
    Write,
    /// A connection for lease operations and for checking the database server's status.
    Control,
    /// A connection on which a candidate instance takes over a lease from its holder.
    Candidate,
    /// A connection for schema migrations.
    Migrate,
}

enum Pools {
    Postgres {
        options: Box<PgConnectOptions>,
        readers: Pool<Postgres>,
        control: Pool<Postgres>,
    },
    Sqlite {
        options: Box<SqliteConnectOptions>,
        readers: Pool<Sqlite>,
        control: Pool<Sqlite>,
    },
}

/// The connection pools and connection options of one database.
pub(crate) struct Database {
    pools: Pools,
    name: String,
    options: Options,
}

impl fmt::Debug for Database {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Database")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Returns the type of network file system that holds the file's directory, or `None` if the
/// directory is not on a known one.
fn network_file_system(path: &std::path::Path) -> Option<&'static str> {
    // Magic numbers of statfs(2).
    const KINDS: [(u32, &str); 5] = [
        (0x6969, "NFS"),
        (0x517b, "SMB"),
        (0xff53_4d42, "CIFS"),
        (0xfe53_4d42, "SMB2"),
        (0x0102_1997, "9p"),
    ];
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let stats = rustix::fs::statfs(dir.unwrap_or(std::path::Path::new("."))).ok()?;
    // The magic number has 32 bits, regardless of the width of the field.
    let magic = stats.f_type as u32;
    let known = KINDS.iter().find(|(kind, _)| *kind == magic);
    known.map(|(_, name)| *name)
}

/// Creates a new database file that only its owner can access, because it holds all of the node's
/// data. SQLite gives its auxiliary files the same permissions.
fn create_private_file(path: &std::path::Path) {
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
        let pools = match &options.url {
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
                let sqlite = SqliteConnectOptions::new()
                    .filename(path)
                    .create_if_missing(true)
                    .journal_mode(SqliteJournalMode::Wal)
                    .synchronous(SqliteSynchronous::Full)
                    .foreign_keys(true)
                    .busy_timeout(SQLITE_BUSY_TIMEOUT)
                    .statement_cache_capacity(STATEMENT_CACHE)
                    .disable_statement_logging();
                Pools::Sqlite {
                    readers: pool(&options, options.readers)
                        .connect_lazy_with(sqlite.clone().pragma("query_only", "ON")),
                    control: pool(&options, CONTROL_CONNECTIONS).connect_lazy_with(sqlite.clone()),
                    options: Box::new(sqlite),
                }
            }
            DatabaseUrl::Postgres { ignored, .. } => {
                if !ignored.is_empty() {
                    warn!(
                        "ignoring unsupported parameters in the database URL: {}",
                        ignored.join(", ")
                    );
                }
                let postgres = postgres_options(&options)?;
                let session = |purpose| session_options(&postgres, &options, purpose);
                Pools::Postgres {
                    readers: pool(&options, options.readers)
                        .connect_lazy_with(session(ConnectionPurpose::Read)),
                    control: pool(&options, CONTROL_CONNECTIONS)
                        .connect_lazy_with(session(ConnectionPurpose::Control)),
                    options: Box::new(postgres),
                }
            }
        };
        let database = Arc::new(Self {
            pools,
            name,
            options,
        });
        // The first connection bypasses the pools, so that a failure reports the server's error
        // instead of a pool timeout.
        let mut connection = database.connect(ConnectionPurpose::Control).await?;
        database.check_durability(&mut connection).await?;
        connection.close().await;
        Ok(database)
    }

    pub(crate) fn engine(&self) -> Engine {
        self.options.url.engine()
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the database URL without credentials, for logs and error messages.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    fn connect_error(&self, source: sqlx::Error) -> Error {
        let (database, source) = (self.name.clone(), source.into());
        match self.engine() {
            Engine::Postgres => Error::Connect { database, source },
            Engine::Sqlite => Error::Open { database, source },
        }
    }

    /// Opens a dedicated connection that belongs to no pool.
    pub(crate) async fn connect(&self, purpose: ConnectionPurpose) -> Result<Connection, Error> {
        let connection = async {
            Ok(match &self.pools {
                Pools::Postgres { options, .. } => {
                    let options = session_options(options, &self.options, purpose);
                    Connection::from(options.connect().await?)
                }
                Pools::Sqlite { options, .. } => {
                    let busy = match purpose {
                        // A lease candidate does not wait for the lock. It identifies the blocking
                        // process instead.
                        ConnectionPurpose::Candidate => Duration::ZERO,
                        _ => SQLITE_BUSY_TIMEOUT,
                    };
                    Connection::from((**options).clone().busy_timeout(busy).connect().await?)
                }
            })
        };
        match tokio::time::timeout(self.options.connect_timeout, connection).await {
            Ok(connection) => connection.map_err(|source| self.connect_error(source)),
            Err(_) => Err(self.connect_error(sqlx::Error::PoolTimedOut)),
        }
    }

    /// Acquires a database connection from the pool for read-only queries.
    pub(crate) async fn reader(&self) -> Result<Connection, Error> {
        Ok(match &self.pools {
            Pools::Postgres { readers, .. } => Connection::Postgres(self.acquire(readers).await?),
            Pools::Sqlite { readers, .. } => Connection::Sqlite(self.acquire(readers).await?),
        })
    }

    /// Acquires a connection from the pool for lease operations.
    pub(crate) async fn control(&self) -> Result<Connection, Error> {
        Ok(match &self.pools {
            Pools::Postgres { control, .. } => Connection::Postgres(self.acquire(control).await?),
            Pools::Sqlite { control, .. } => Connection::Sqlite(self.acquire(control).await?),
        })
    }

    /// Returns how long to wait for a response before the database server is considered
    /// unreachable. A reachable server would have cancelled the statement by then.
    pub(crate) fn response_timeout(&self) -> Duration {
        self.options.statement_timeout * RESPONSE_TIMEOUT_FACTOR
    }

    async fn acquire<D: sqlx::Database>(
        &self,
        pool: &Pool<D>,
    ) -> Result<ConnectionHandle<D>, Error> {
        let connection = pool.acquire().await;
        let connection = connection.map_err(|source| self.connect_error(source))?;
        let pooled = Pooled::new(connection, self.response_timeout());
        Ok(ConnectionHandle::Pooled(pooled))
    }

    /// Runs `work` in a read-only transaction in which all reads see the same snapshot.
    pub(crate) async fn snapshot<T, F>(&self, work: F) -> Result<T, Error>
    where
        F: AsyncFnOnce(&mut Connection) -> Result<T, Error>,
    {
        // If this future is dropped inside the transaction, the guard closes the connection instead
        // of returning it to the pool.
        let mut guard = DiscardGuard(Some(self.reader().await?));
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
        guard.0.take();
        result
    }

    pub(crate) async fn close(&self) {
        match &self.pools {
            Pools::Postgres {
                readers, control, ..
            } => {
                readers.close().await;
                control.close().await;
            }
            Pools::Sqlite {
                readers, control, ..
            } => {
                readers.close().await;
                control.close().await;
            }
        }
    }

    /// Logs a warning if PostgreSQL is configured so that committed data may not reach the disk.
    async fn check_durability(&self, connection: &mut Connection) -> Result<(), Error> {
        if self.engine() == Engine::Sqlite {
            return Ok(());
        }
        let operation = "reading the server's settings";
        let sql = "SELECT name, setting FROM pg_settings
                   WHERE name IN ('fsync', 'full_page_writes', 'synchronous_commit',
                       'server_version')";
        for row in connection.fetch(operation, sql, values![]).await? {
            let (name, setting) = (row.text(0)?, row.text(1)?);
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
struct DiscardGuard(Option<Connection>);

impl Drop for DiscardGuard {
    fn drop(&mut self) {
        match self.0.take() {
            Some(Connection::Postgres(ConnectionHandle::Pooled(pooled))) => drop(pooled.detach()),
            Some(Connection::Sqlite(ConnectionHandle::Pooled(pooled))) => drop(pooled.detach()),
            _ => {}
        }
    }
}

/// The idle time after which a pooled connection is pinged before reuse. Pinging on every use would
/// add a round trip to each read. If a more recently used connection is dead, the read fails just
/// as it would if the connection broke midway.
const PING_AFTER_IDLE: Duration = Duration::from_millis(100);

fn pool<D: sqlx::Database>(options: &Options, size: u32) -> PoolOptions<D> {
    PoolOptions::new()
        .max_connections(size.max(1))
        .acquire_timeout(options.connect_timeout)
        .test_before_acquire(false)
        .before_acquire(|connection: &mut D::Connection, metadata| {
            Box::pin(async move {
                if metadata.idle_for >= PING_AFTER_IDLE {
                    connection.ping().await?;
                }
                Ok(true)
            })
        })
}

fn postgres_options(options: &Options) -> Result<PgConnectOptions, Error> {
    let DatabaseUrl::Postgres {
        host,
        port,
        database,
        user,
        password,
        tls,
        ..
    } = &options.url
    else {
        let engine = options.url.to_string();
        return Err(UrlError::Engine { engine }.into());
    };
    let mut postgres = PgConnectOptions::new_without_pgpass()
        .host(host)
        .port(*port)
        .database(database)
        .statement_cache_capacity(STATEMENT_CACHE)
        .disable_statement_logging();
    if let Some(user) = options.user.as_ref().or(user.as_ref()) {
        postgres = postgres.username(user);
    }
    if let Some(password) = options.password.as_ref().or(password.as_ref()) {
        postgres = postgres.password(password.expose());
    }
    if let Some(schema) = options.postgres_schema() {
        check_schema_name(schema)?;
    }
    let tls = options.tls.as_ref().or(tls.as_ref());
    Ok(match tls.unwrap_or(&Tls::Prefer) {
        Tls::Off => postgres.ssl_mode(PgSslMode::Disable),
        Tls::Prefer => postgres.ssl_mode(PgSslMode::Prefer),
        Tls::Require => postgres.ssl_mode(PgSslMode::Require),
        Tls::Verify { root: None } => postgres.ssl_mode(PgSslMode::VerifyFull),
        Tls::Verify { root: Some(root) } => {
            postgres.ssl_mode(PgSslMode::VerifyFull).ssl_root_cert(root)
        }
    })
}

/// Validates a schema name, which is inserted into session settings where bind parameters are not
/// available.
fn check_schema_name(schema: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '_';
    if schema.is_empty() || schema.len() > 63 || !schema.chars().all(is_allowed) {
        let reason = format!(
            "'{}' is not a valid schema name: use 1 to 63 letters, digits or '_'",
            schema.escape_debug()
        );
        return Err(UrlError::Malformed { reason }.into());
    }
    Ok(())
}

fn session_options(
    postgres: &PgConnectOptions,
    options: &Options,
    purpose: ConnectionPurpose,
) -> PgConnectOptions {
    let millis = |duration: Duration| duration.as_millis().to_string();
    let mut settings: Vec<(&str, String)> = KEEPALIVE
        .map(|(name, value)| (name, value.to_owned()))
        .to_vec();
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
    settings.push(("jit", "off".into()));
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
    if let Some(schema) = options.postgres_schema() {
        settings.push(("search_path", schema.to_owned()));
    }
    let name = match purpose {
        ConnectionPurpose::Candidate => CANDIDATE_APPLICATION_NAME,
        _ => APPLICATION_NAME,
    };
    postgres.clone().application_name(name).options(settings)
}

/// Runs a read, and retries it once if its connection was broken. Pools keep stale connections
/// after a server restart.
pub(crate) async fn retry_if_disconnected<T, F>(work: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    match work().await {
        Err(Error::Database { source, .. }) if classify(&source.0) == ErrorClass::Connection => {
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
            let mode = database.snapshot(async |connection| {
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
