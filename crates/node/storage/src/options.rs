//! Database URLs and connection options, which are validated before any connection is opened.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use quorate_runtime::Secret;

const DEFAULT_READERS: u32 = 4;
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_SILENCE_TIMEOUT: Duration = Duration::from_millis(2_500);
const DEFAULT_POSTGRES_PORT: u16 = 5432;

/// The maximum number of servers in a PostgreSQL URL. Each new connection tries all of them.
const MAX_SERVERS: usize = 16;

/// A supported database engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Engine {
    /// PostgreSQL, running as a separate server.
    Postgres,
    /// SQLite, stored in a local file.
    Sqlite,
}

/// The TLS mode of connections to PostgreSQL.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Tls {
    /// Connects to PostgreSQL without TLS, so the traffic is not encrypted.
    Off,
    /// Uses TLS if the PostgreSQL server offers it, without verifying the server's certificate.
    #[default]
    Prefer,
    /// Requires TLS to PostgreSQL, without verifying the server's certificate.
    Require,
    /// Requires TLS to PostgreSQL, and verifies the server's certificate and host name.
    Verify {
        /// The PEM file of the CA that must have issued the server's certificate. If `None`, the
        /// system's CAs are trusted.
        root: Option<PathBuf>,
    },
}

/// The PEM files with which a client authenticates to PostgreSQL. Each new connection reads them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientCertificate {
    /// The certificate, followed by any intermediate CAs (`sslcert`).
    pub certificate: PathBuf,
    /// The unencrypted private key (`sslkey`).
    pub key: PathBuf,
}

/// The address of a PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerAddress {
    /// The server's host name or IP address.
    pub host: String,
    /// The server's TCP port.
    pub port: u16,
}

/// The kind of PostgreSQL server to read from: JDBC's `targetServerType`, or libpq's
/// `target_session_attrs`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServerType {
    /// Only the primary.
    Primary,
    /// Only a standby.
    Standby,
    /// The primary, or a standby if the primary is unavailable. This also serves for `any`.
    #[default]
    PreferPrimary,
    /// A standby, or the primary if no standby is available.
    PreferStandby,
}

impl ServerType {
    pub(crate) fn prefers_standby(self) -> bool {
        matches!(self, Self::Standby | Self::PreferStandby)
    }

    pub(crate) fn accepts_either(self) -> bool {
        matches!(self, Self::PreferPrimary | Self::PreferStandby)
    }

    fn parse(name: &str) -> Result<Self, UrlError> {
        match name {
            "primary" | "master" | "read-write" => Ok(Self::Primary),
            "secondary" | "slave" | "standby" | "read-only" => Ok(Self::Standby),
            "any" | "preferPrimary" => Ok(Self::PreferPrimary),
            "preferSecondary" | "preferSlave" | "prefer-standby" => Ok(Self::PreferStandby),
            other => Err(malformed(format!(
                "'{other}' is not a server type; use primary, secondary, preferPrimary, \
                 preferSecondary or any"
            ))),
        }
    }
}

/// A parsed database URL.
///
/// The supported forms are PostgreSQL URLs (`postgres://`, `postgresql://`), SQLite URLs
/// (`sqlite:path`) and the JDBC forms of both (`jdbc:postgresql://host:5432/db?currentSchema=node`,
/// `jdbc:sqlite:path`). A PostgreSQL URL may list a primary and its standbys, separated by commas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DatabaseUrl {
    /// A database on a PostgreSQL server.
    Postgres {
        /// The servers that may hold the database, in no particular order. There is at least one.
        servers: Vec<ServerAddress>,
        /// The kind of server that a [read-only](Options::read_only) store uses.
        target: ServerType,
        /// The name of the database on the server.
        database: String,
        /// The database user, if the URL specifies one.
        user: Option<String>,
        /// The database password, if the URL specifies one.
        password: Option<Secret>,
        /// The PostgreSQL schema, if the URL specifies one.
        schema: Option<String>,
        /// The TLS mode, if the URL specifies one.
        tls: Option<Tls>,
        /// The client certificate, if the URL specifies one.
        client: Option<Box<ClientCertificate>>,
        /// The names of unsupported URL parameters. They are ignored with a warning.
        ignored: Vec<String>,
    },
    /// A SQLite database file.
    Sqlite {
        /// The path of the database file.
        path: PathBuf,
    },
}

/// An error from parsing a database URL.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// The URL specifies an unsupported database engine.
    #[error(
        "the database engine '{engine}' is not supported: use PostgreSQL \
         (jdbc:postgresql://HOST/DATABASE) or SQLite (jdbc:sqlite:FILE)"
    )]
    Engine {
        /// The engine name given in the URL.
        engine: String,
    },
    /// A part of the URL is missing or invalid.
    #[error("invalid database URL: {reason}")]
    Malformed {
        /// The reason why the URL is invalid.
        reason: String,
    },
}

fn malformed(reason: impl Into<String>) -> UrlError {
    UrlError::Malformed { reason: reason.into() }
}

impl DatabaseUrl {
    /// Returns the database engine that the URL specifies.
    pub fn engine(&self) -> Engine {
        match self {
            Self::Postgres { .. } => Engine::Postgres,
            Self::Sqlite { .. } => Engine::Sqlite,
        }
    }
}

impl FromStr for DatabaseUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let url = text.strip_prefix("jdbc:").unwrap_or(text);
        let Some((engine, rest)) = url.split_once(':') else {
            return Err(malformed(
                "it names no engine; use postgres://HOST/DATABASE or sqlite:FILE",
            ));
        };
        match engine.to_ascii_lowercase().as_str() {
            "postgres" | "postgresql" => parse_postgres(rest),
            "sqlite" | "file" => parse_sqlite(rest),
            other => Err(UrlError::Engine { engine: other.chars().take(32).collect() }),
        }
    }
}

fn parse_sqlite(rest: &str) -> Result<DatabaseUrl, UrlError> {
    let (path, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let path = path.strip_prefix("//").unwrap_or(path);
    let path = path.strip_prefix("file:").unwrap_or(path);
    if path.is_empty() || path.contains(":memory:") || parameters.contains("mode=memory") {
        return Err(malformed(
            "an in-memory database is lost when the process exits; specify a file, as in \
             sqlite:node.db",
        ));
    }
    if !parameters.is_empty() {
        return Err(malformed(
            "a SQLite URL takes no parameters; remove everything from '?' onwards",
        ));
    }
    let path = percent_decode(path)?.into();
    Ok(DatabaseUrl::Sqlite { path })
}

fn parse_postgres(rest: &str) -> Result<DatabaseUrl, UrlError> {
    let Some(rest) = rest.strip_prefix("//") else {
        return Err(malformed("'postgresql:' must be followed by //HOST[:PORT]/DATABASE"));
    };
    let (address, parameters) = rest.split_once('?').unwrap_or((rest, ""));
    let (authority, database) = address.split_once('/').unwrap_or((address, ""));
    let (credentials, server) = match authority.rsplit_once('@') {
        Some((credentials, server)) => (Some(credentials), server),
        None => (None, authority),
    };
    let servers = server.split(',').map(parse_server);
    let servers = servers.collect::<Result<Vec<_>, _>>()?;
    if servers.len() > MAX_SERVERS {
        return Err(malformed(format!("it lists more than {MAX_SERVERS} servers")));
    }
    let mut user = None;
    let mut password = None;
    if let Some(credentials) = credentials {
        let (name, secret) = match credentials.split_once(':') {
            Some((name, secret)) => (name, Some(secret)),
            None => (credentials, None),
        };
        user = Some(percent_decode(name)?);
        password = secret.map(percent_decode).transpose()?.map(Secret::new);
    }
    if servers.iter().any(|server| server.host.is_empty()) || database.is_empty() {
        return Err(malformed("it lacks a host or a database; expected //HOST[:PORT]/DATABASE"));
    }
    let mut schema = None;
    let mut tls = None;
    let mut root = None;
    let mut certificate = None;
    let mut key = None;
    let mut ignored = Vec::new();
    let mut target = ServerType::default();
    for parameter in parameters.split('&').filter(|text| !text.is_empty()) {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        let value = percent_decode(value)?;
        match name {
            "currentSchema" | "schema" => {
                // JDBC needs quotes around a name that is not in lower case.
                let quoted = value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
                schema = quoted.map(|name| name.replace("\"\"", "\"")).or(Some(value));
            }
            "targetServerType" | "target_session_attrs" => target = ServerType::parse(&value)?,
            "user" => user = Some(value),
            "password" => password = Some(Secret::new(value)),
            "sslrootcert" => root = Some(PathBuf::from(value)),
            "sslcert" => certificate = Some(PathBuf::from(value)),
            "sslkey" => key = Some(PathBuf::from(value)),
            "ssl" if value == "false" => tls = Some(Tls::Off),
            "ssl" => tls = Some(Tls::Verify { root: None }),
            "sslmode" => {
                tls = Some(match value.as_str() {
                    "disable" => Tls::Off,
                    "allow" | "prefer" => Tls::Prefer,
                    "require" => Tls::Require,
                    "verify-ca" | "verify-full" => Tls::Verify { root: None },
                    other => return Err(malformed(format!("'{other}' is not an sslmode"))),
                });
            }
            other => ignored.push(other.to_owned()),
        }
    }
    if root.is_some() {
        tls = Some(Tls::Verify { root });
    }
    let client = match (certificate, key) {
        (None, None) => None,
        _ if tls == Some(Tls::Off) => {
            return Err(malformed("sslcert and sslkey need TLS; use sslmode=verify-full"));
        }
        (Some(certificate), Some(key)) => Some(Box::new(ClientCertificate { certificate, key })),
        _ => return Err(malformed("a client certificate needs both sslcert and sslkey")),
    };
    Ok(DatabaseUrl::Postgres {
        servers,
        target,
        database: percent_decode(database)?,
        user,
        password,
        schema,
        tls,
        client,
        ignored,
    })
}

fn parse_server(server: &str) -> Result<ServerAddress, UrlError> {
    // An IPv6 address is enclosed in brackets and contains colons itself.
    let bracketed = server.strip_prefix('[');
    let (host, port) = match bracketed.and_then(|rest| rest.split_once(']')) {
        Some((host, port)) => (host, port.strip_prefix(':')),
        None => match server.rsplit_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (server, None),
        },
    };
    let port = match port {
        None | Some("") => DEFAULT_POSTGRES_PORT,
        Some(port) => port.parse().map_err(|_| malformed(format!("'{port}' is not a port")))?,
    };
    let host = host.to_owned();
    Ok(ServerAddress { host, port })
}

fn percent_decode(text: &str) -> Result<String, UrlError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digit = |byte: Option<u8>| byte.and_then(|b| (b as char).to_digit(16));
        let (Some(high), Some(low)) = (digit(rest.next()), digit(rest.next())) else {
            let reason = "a '%' is not followed by two hexadecimal digits (write %25 for '%')";
            return Err(malformed(reason));
        };
        bytes.push((high * 16 + low) as u8);
    }
    String::from_utf8(bytes).map_err(|_| malformed("its percent-encoded characters are not UTF-8"))
}

impl fmt::Display for DatabaseUrl {
    /// Formats the URL without user, password and parameters, so that it is safe to log.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Postgres { servers, database, .. } => {
                let address = |server: &ServerAddress| {
                    format!("{}:{}", quorate_runtime::net::bracketed(&server.host), server.port)
                };
                let servers = Vec::from_iter(servers.iter().map(address)).join(",");
                write!(f, "postgres://{servers}/{database}")
            }
            Self::Sqlite { path } => write!(f, "sqlite:{}", path.display()),
        }
    }
}

/// Limits for group commit, in which the units of work of many callers share one database
/// transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupCommit {
    /// Maximum number of writes (units of work) queued for the database. When the queue is full,
    /// callers wait (backpressure).
    pub queue_capacity: usize,
    /// Maximum number of callers' writes (units of work) that share one database transaction.
    pub max_units: usize,
    /// The size in bytes at which no further queued writes are added to a database transaction.
    pub max_bytes: usize,
    /// How long commits are retried while the database rejects them, before the waiting callers get
    /// an error.
    pub retry_timeout: Duration,
    /// How long the writer keeps reconnecting to an unreachable database, to retry a commit or to
    /// learn its outcome. It applies only if it exceeds `retry_timeout`.
    pub reconnect_timeout: Duration,
}

impl Default for GroupCommit {
    fn default() -> Self {
        Self {
            queue_capacity: 4_096,
            max_units: 512,
            max_bytes: 16 << 20,
            retry_timeout: Duration::from_secs(5),
            reconnect_timeout: Duration::ZERO,
        }
    }
}

/// Options for opening a [`Store`](crate::Store).
#[derive(Debug, Clone)]
pub struct Options {
    /// The URL of the database.
    pub url: DatabaseUrl,
    /// The database user. Overrides the user in the URL.
    pub user: Option<String>,
    /// The database password. Overrides the password in the URL.
    pub password: Option<Secret>,
    /// The PostgreSQL schema that holds the node's tables. Overrides the schema in the URL. The
    /// name is case-sensitive, and the schema must exist.
    pub schema: Option<String>,
    /// The TLS mode of connections to PostgreSQL. Overrides the mode in the URL.
    pub tls: Option<Tls>,
    /// Maximum number of database connections in the pool for read-only queries.
    pub readers: u32,
    /// Timeout for opening a connection or acquiring one from a pool.
    pub connect_timeout: Duration,
    /// Whether the store is used only for reading, so that it may use a standby if the URL allows
    /// it. Otherwise all connections go to the primary.
    pub read_only: bool,
    /// How long a PostgreSQL request may go without a response before a second connection checks
    /// that the server is working on it, and the timeout of that check. A silent server is thus
    /// abandoned after twice this time.
    pub silence_timeout: Duration,
    /// Timeout for one SQL statement.
    pub statement_timeout: Duration,
    /// The time after which PostgreSQL terminates a session that is idle inside a transaction. This
    /// is only a backstop, because a lease takeover terminates such a session without waiting for
    /// it.
    pub idle_transaction_timeout: Duration,
    /// The limits for batching writes into shared database transactions.
    pub group_commit: GroupCommit,
    /// The arguments that make a `quorate database` command select this database, such as
    /// ` -b /var/lib/quorate`. Error messages append them to suggested commands, so that the
    /// commands work from any directory.
    pub command_args: String,
}

impl Options {
    /// Creates default options for the database at `url`.
    pub fn new(url: DatabaseUrl) -> Self {
        Self {
            url,
            user: None,
            password: None,
            schema: None,
            tls: None,
            readers: DEFAULT_READERS,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            read_only: false,
            silence_timeout: DEFAULT_SILENCE_TIMEOUT,
            statement_timeout: DEFAULT_STATEMENT_TIMEOUT,
            idle_transaction_timeout: DEFAULT_IDLE_TRANSACTION_TIMEOUT,
            group_commit: GroupCommit::default(),
            command_args: String::new(),
        }
    }

    /// Returns the PostgreSQL schema that holds the node's tables. Returns `None` for SQLite or if
    /// no schema is configured.
    pub fn postgres_schema(&self) -> Option<&str> {
        match &self.url {
            DatabaseUrl::Postgres { schema, .. } => self.schema.as_deref().or(schema.as_deref()),
            DatabaseUrl::Sqlite { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(host: &str, port: u16) -> ServerAddress {
        let host = host.to_owned();
        ServerAddress { host, port }
    }

    #[test]
    fn multi_host_urls_are_parsed() {
        for (parameter, expected) in [
            ("targetServerType=primary", ServerType::Primary),
            ("targetServerType=preferSecondary", ServerType::PreferStandby),
            ("target_session_attrs=read-write", ServerType::Primary),
            ("target_session_attrs=standby", ServerType::Standby),
        ] {
            let url = format!("jdbc:postgresql://me@db1:5433,[::1],db3/ledger?{parameter}");
            let url: DatabaseUrl = url.parse().unwrap();
            let DatabaseUrl::Postgres { servers, target, .. } = url else { panic!("{url}") };
            let all = [server("db1", 5433), server("::1", 5432), server("db3", 5432)];
            assert_eq!((servers.as_slice(), target), (all.as_slice(), expected));
        }
    }

    #[test]
    fn native_and_jdbc_urls_are_parsed() {
        let jdbc =
            "jdbc:postgresql://db.example:5433/node?currentSchema=party_b&sslmode=require&x=1";
        let expected = DatabaseUrl::Postgres {
            servers: vec![server("db.example", 5433)],
            target: ServerType::PreferPrimary,
            database: "node".into(),
            user: None,
            password: None,
            schema: Some("party_b".into()),
            tls: Some(Tls::Require),
            client: None,
            ignored: vec!["x".into()],
        };
        assert_eq!(jdbc.parse(), Ok(expected));
        let plain: DatabaseUrl = "postgres://me:p%40ss@[::1]/x".parse().unwrap();
        let expected = DatabaseUrl::Postgres {
            servers: vec![server("::1", 5432)],
            target: ServerType::PreferPrimary,
            database: "x".into(),
            user: Some("me".into()),
            password: Some(Secret::new(String::from("p@ss"))),
            schema: None,
            tls: None,
            client: None,
            ignored: Vec::new(),
        };
        assert_eq!(plain, expected);
        assert!(!format!("{plain:?} {plain}").contains("p@ss"));
        for url in [
            "sqlite:/a/b.db",
            "jdbc:sqlite:/a/b.db",
            "sqlite:///a/b.db",
            "jdbc:sqlite:file:/a/b.db",
        ] {
            let path = "/a/b.db".into();
            assert_eq!(url.parse(), Ok(DatabaseUrl::Sqlite { path }), "{url}");
        }
    }

    #[test]
    fn invalid_urls_report_the_reason() {
        for (url, expected) in [
            ("jdbc:h2:file:./persistence", "'h2' is not supported"),
            ("jdbc:sqlserver://x;databaseName=y", "'sqlserver' is not supported"),
            ("jdbc:oracle:thin:@x", "'oracle' is not supported"),
            ("node.db", "names no engine"),
            ("postgres:node", "must be followed by //HOST"),
            ("postgres://a:b@/x", "lacks a host"),
            ("postgres://h:port/x", "'port' is not a port"),
            ("postgres://h1,/x", "lacks a host"),
            ("postgres://h/x?targetServerType=x", "not a server type"),
            ("postgres://h/x?sslmode=never", "not an sslmode"),
            ("postgres://h/x?sslcert=a", "both sslcert and sslkey"),
            ("postgres://h/x?sslcert=a&sslkey=b&ssl=false", "need TLS"),
            ("postgres://h/x%zz", "two hexadecimal digits"),
            ("sqlite::memory:", "lost when the process exits"),
            ("sqlite:", "lost when the process exits"),
        ] {
            let error = url.parse::<DatabaseUrl>().unwrap_err().to_string();
            assert!(error.contains(expected), "{url}: {error}");
        }
    }
}
