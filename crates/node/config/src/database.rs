//! Decodes the `dataSourceProperties` and `database` sections.

use std::path::Path;
use std::time::Duration;

use quorate_runtime::config::{Section, Unprotected};
use quorate_runtime::hocon::Value;
use quorate_runtime::{Secret, net};
use quorate_storage::{DatabaseUrl, Options, Tls, UrlError};

use super::availability::{DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL};

/// The name of the SQLite file that a node uses in its base directory when `dataSourceProperties`
/// is absent.
pub const DEFAULT_FILE: &str = "persistence.db";

/// The maximum length of a schema name in bytes. This is PostgreSQL's identifier limit.
const MAX_SCHEMA_BYTES: usize = 63;

/// The settings of the database that holds a node's durable state.
#[derive(Debug, Clone)]
pub struct DatabaseConfiguration {
    /// The database URL. Its `Display` output omits the user and password.
    pub url: DatabaseUrl,
    /// The value of `dataSource.user`, which overrides the user in the URL.
    pub user: Option<String>,
    /// The value of `dataSource.password`, which overrides the password in the URL.
    pub password: Option<Secret>,
    /// The PostgreSQL schema that holds the node's tables (`database.schema`).
    pub schema: Option<String>,
    /// Whether an outdated schema is migrated at startup. If not, the node fails to start. Defaults
    /// to `true` in development mode.
    pub run_migration: bool,
    /// If set, the node runs a recovery by itself once its database has lacked commits for this long.
    pub auto_recover_after: Option<Duration>,
    /// The number of database connections for read queries, from `maximumPoolSize`.
    pub readers: Option<u32>,
    /// The value of `database.writers`. See [`NodeConfiguration::writers`](crate::NodeConfiguration::writers).
    pub writers: Option<usize>,
    /// The timeout for opening a database connection, from `connectionTimeout`.
    pub connect_timeout: Option<Duration>,
    /// Whether the node only reads from the database, so that it may use a standby.
    pub read_only: bool,
    /// The node's lease intervals, `updateInterval` and `waitInterval`, from which the timeouts for
    /// a database failover are derived.
    pub lease_intervals: (Duration, Duration),
    /// The command-line arguments that select this database. Error messages append them to the
    /// commands they suggest.
    pub command_args: String,
}

/// How long a notary worker's database transaction may be idle before the server aborts it. A
/// worker that stalls mid-transaction blocks the other workers for this long.
const SHARED_IDLE_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The default number of read connections to the notary workers' shared database. Workers rarely
/// read from it.
const SHARED_READERS: u32 = 2;

/// The silence timeout is the lease's slack (`waitInterval` minus `updateInterval`) divided by
/// this. An instance steps down after half of the slack, and abandons a silent server after a
/// quarter.
const SLACK_PER_SILENCE_TIMEOUT: u32 = 8;

/// The limits of the silence timeout. A shorter one would mistake a busy server for a silent one. A
/// longer one would delay the health checks.
const MIN_SILENCE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_SILENCE_TIMEOUT: Duration = Duration::from_millis(2_500);

impl DatabaseConfiguration {
    /// Returns the options for opening the database that a notary's workers share.
    pub fn shared_store_options(&self) -> Options {
        let mut options = self.store_options();
        options.readers = self.readers.unwrap_or(SHARED_READERS);
        options.idle_transaction_timeout = SHARED_IDLE_TRANSACTION_TIMEOUT;
        options
    }

    /// Returns the options for opening the node's database.
    pub fn store_options(&self) -> Options {
        let mut options = Options::new(self.url.clone());
        options.user = self.user.clone();
        options.password = self.password.clone();
        options.schema = self.schema.clone();
        options.readers = self.readers.unwrap_or(options.readers);
        options.connect_timeout = self.connect_timeout.unwrap_or(options.connect_timeout);
        options.command_args = self.command_args.clone();
        options.read_only = self.read_only;
        let (update_interval, wait_interval) = self.lease_intervals;
        let silence = wait_interval.saturating_sub(update_interval) / SLACK_PER_SILENCE_TIMEOUT;
        options.silence_timeout = silence.clamp(MIN_SILENCE_TIMEOUT, MAX_SILENCE_TIMEOUT);
        // The writer outlasts the lease, so that the lease alone decides when an instance gives up.
        options.group_commit.reconnect_timeout = wait_interval * 2;
        options
    }
}

/// The supported database engines that `dataSourceClassName` can select.
#[derive(Clone, Copy, PartialEq)]
enum Engine {
    Postgres,
    Sqlite,
}

/// The settings of Corda's connection pool, HikariCP, that only tune or monitor it.
const POOL_TUNING: &[&str] = &[
    "allowPoolSuspension",
    "autoCommit",
    "connectionTestQuery",
    "driverClassName",
    "idleTimeout",
    "initializationFailTimeout",
    "isolateInternalQueries",
    "keepaliveTime",
    "leakDetectionThreshold",
    "maxLifetime",
    "minimumIdle",
    "poolName",
    "registerMbeans",
    "transactionIsolation",
    "validationTimeout",
];

/// The properties of JDBC drivers that only tune or monitor them.
const DRIVER_TUNING: &[&str] = &[
    "ApplicationName",
    "applicationName",
    "cachePrepStmts",
    "connectTimeout",
    "defaultRowFetchSize",
    "loginTimeout",
    "prepStmtCacheSize",
    "prepStmtCacheSqlLimit",
    "prepareThreshold",
    "preparedStatementCacheQueries",
    "preparedStatementCacheSizeMiB",
    "reWriteBatchedInserts",
    "socketTimeout",
    "tcpKeepAlive",
    "useServerPrepStmts",
];

/// The properties of the PostgreSQL driver that select the data or protect the connection.
const URL_ONLY: &[&str] = &[
    "currentSchema",
    "databaseName",
    "portNumber",
    "serverName",
    "ssl",
    "sslCert",
    "sslKey",
    "sslMode",
    "sslRootCert",
    "sslcert",
    "sslkey",
    "sslmode",
    "sslrootcert",
    "targetServerType",
];

/// Decodes the node's own database.
pub(crate) fn decode(
    root: &Section<'_>,
    base: &Path,
    dev_mode: bool,
) -> Option<DatabaseConfiguration> {
    let properties = root.section("dataSourceProperties");
    let cause = embedded_h2_cause(&properties).filter(|_| dev_mode);
    if let Some(cause) = cause {
        let reason = format!(
            "{cause}; in development mode, the node uses the SQLite file {DEFAULT_FILE} in its \
             base directory instead. To use PostgreSQL, set dataSource.url"
        );
        root.report_warning("dataSourceProperties", reason);
    }
    decode_sections(root, properties, base, Use::Node { dev_mode }, cause.is_some())
}

/// Decodes `dataSourceProperties` and `database` for a server other than a node. Returns `None`
/// only if it has reported a problem. `runMigration` defaults to `true` for the default SQLite file.
pub fn decode_database(root: &Section<'_>, base: &Path) -> Option<DatabaseConfiguration> {
    decode_sections(root, root.section("dataSourceProperties"), base, Use::OtherServer, false)
}

/// Decodes the database at `key` that a notary's workers share. H2 is never replaced here, because
/// workers with separate files would allow double spends.
pub(crate) fn decode_shared(
    jpa: &Section<'_>,
    key: &str,
    base: &Path,
    dev_mode: bool,
) -> Option<DatabaseConfiguration> {
    decode_sections(jpa, jpa.section(key), base, Use::Node { dev_mode }, false)
}

/// Returns why Corda would run H2 in its own process, if it would. That is its default for a
/// missing class or URL.
fn embedded_h2_cause(properties: &Section<'_>) -> Option<&'static str> {
    let source = properties.value("dataSource").and_then(Value::as_object);
    // An environment variable may set the URL in any letter case.
    let members = source.into_iter().flatten();
    let urls = members.filter(|(key, _)| key.eq_ignore_ascii_case("url"));
    let mut urls = urls.map(|(_, url)| url).chain(properties.value("jdbcUrl"));
    let is_embedded = |url: &str| {
        let location = url.strip_prefix("jdbc:h2:");
        location.is_some_and(|it| !it.starts_with("tcp:") && !it.starts_with("ssl:"))
    };
    let class = properties.value("dataSourceClassName").and_then(Value::text);
    let cause = if class.is_none() && urls.clone().next().is_none() {
        "has no URL"
    } else {
        "selects Corda's embedded H2 database, whose files Quorate cannot read"
    };
    let selects_h2 = properties.is_present()
        && class.is_none_or(|class| class.starts_with("org.h2."))
        && urls.all(|url| url.text().is_some_and(is_embedded));
    selects_h2.then_some(cause)
}

/// The kind of server that uses a database, on which the defaults depend.
#[derive(Clone, Copy)]
enum Use {
    Node { dev_mode: bool },
    OtherServer,
}

fn decode_sections(
    root: &Section<'_>,
    properties: Section<'_>,
    base: &Path,
    used_by: Use,
    replaces_h2: bool,
) -> Option<DatabaseConfiguration> {
    let (dev_mode, migrates_by_default) = match used_by {
        Use::Node { dev_mode } => (dev_mode, dev_mode),
        Use::OtherServer => (false, !properties.is_present()),
    };
    let source = properties.section("dataSource");
    let (class, found) = if replaces_h2 {
        (Some(Engine::Sqlite), UrlSetting::Missing)
    } else {
        let found = match url(&source, "url") {
            UrlSetting::Missing => url(&properties, "jdbcUrl"),
            found => {
                properties
                    .reject_if_set("jdbcUrl", "dataSource.url is also set; keep one of the two");
                found
            }
        };
        (engine_of_class(&properties), found)
    };
    let mut url = match found {
        UrlSetting::Valid(url) => Some(url),
        UrlSetting::Invalid => None,
        UrlSetting::Missing if !properties.is_present() || class == Some(Engine::Sqlite) => {
            let url = DatabaseUrl::Sqlite { path: DEFAULT_FILE.into() };
            source.record_setting("url", url.to_string());
            Some(url)
        }
        // The unsupported class has already been reported, and adding a URL would not fix it.
        UrlSetting::Missing if properties.has("dataSourceClassName") && class.is_none() => None,
        UrlSetting::Missing => {
            properties.report_problem(
                "dataSource",
                "`url` is missing; set it, for example to \
                 \"jdbc:postgresql://host:5432/database\", or remove dataSourceProperties to \
                 use a SQLite file in the base directory",
            );
            None
        }
    };
    if !dev_mode && let Some(url) = &mut url {
        match source.has("url") {
            true => verify_if_remote(&source, "url", url),
            false => verify_if_remote(&properties, "jdbcUrl", url),
        }
    }
    let is_sqlite = matches!(url, Some(DatabaseUrl::Sqlite { .. }));
    if url.is_some() && class.is_some_and(|class| (class == Engine::Sqlite) != is_sqlite) {
        properties.report_problem(
            "dataSourceClassName",
            "selects a different database engine than dataSource.url; make them agree",
        );
    }
    let user = source.text("user").or_else(|| properties.text("username"));
    let password = source.secret("password");
    let password = password.or_else(|| properties.secret("password"));
    if is_sqlite && !replaces_h2 && (user.is_some() || password.is_some()) {
        source.report_warning("user", "has no effect: a SQLite file has no users");
    }
    if let Some(DatabaseUrl::Postgres { ignored, .. }) = &url
        && !ignored.is_empty()
    {
        source.report_warning(
            "url",
            format!("these parameters have no effect: {}", ignored.join(", ")),
        );
    }

    let readers = properties.integer("maximumPoolSize", 1..=1000).map(|size| size as u32);
    let connect_timeout = properties.has("connectionTimeout").then(|| {
        properties.duration_or(
            "connectionTimeout",
            "milliseconds",
            Duration::from_secs(10),
            Duration::from_millis(100)..=Duration::from_secs(600),
        )
    });
    check_java_settings(&properties, &source);

    let section = root.section("database");
    let run_migration = section.boolean_or("runMigration", migrates_by_default);
    let auto_recover_after = section.has("autoRecoverAfter").then(|| {
        let range = Duration::ZERO..=Duration::from_secs(86_400);
        section.duration_or("autoRecoverAfter", "seconds", Duration::ZERO, range)
    });
    if auto_recover_after.is_some() && root.has("notary") {
        let reason = "cannot be set on a notary, which resumes only on the operator's decision";
        section.report_problem("autoRecoverAfter", reason);
    }
    let schema = section.text("schema");
    if let Some(schema) = &schema {
        if schema.is_empty() || schema.len() > MAX_SCHEMA_BYTES || schema.contains('\0') {
            section.report_problem(
                "schema",
                format!("must have 1 to {MAX_SCHEMA_BYTES} bytes other than NUL"),
            );
        } else if is_sqlite {
            section.report_warning("schema", "has no effect: a SQLite file has no schemas");
        }
    }
    let writers = match used_by {
        Use::Node { .. } => section.integer("writers", 1..=quorate_storage::MAX_WRITERS as _),
        Use::OtherServer => None,
    };
    if is_sqlite && writers.is_some() {
        section.report_warning("writers", "has no effect: a SQLite file has one writer");
    }
    if let Some(level) = section.raw_text("transactionIsolationLevel") {
        const LEVELS: [&str; 5] =
            ["NONE", "READ_UNCOMMITTED", "READ_COMMITTED", "REPEATABLE_READ", "SERIALIZABLE"];
        if LEVELS.contains(&level) {
            section.note_unneeded(
                "transactionIsolationLevel",
                "the node chooses the isolation level of each database transaction",
            );
        } else {
            section.report_problem(
                "transactionIsolationLevel",
                format!("must be one of {}; or remove it", LEVELS.join(", ")),
            );
        }
    }
    for key in ["initialiseSchema", "initialiseAppSchema"] {
        section.note_unneeded(key, "`runMigration` controls migrations");
    }
    section.note_unneeded("validateSchema", "the schema is checked at every start");
    for key in [
        "exportHibernateJMXStatistics",
        "hibernateDialect",
        "mappedSchemaCacheSize",
        "serverNameTablePrefix",
    ] {
        section.note_unneeded(key, "Quorate does not use Hibernate");
    }
    section.finish();
    source.finish();
    properties.finish();
    let mut url = url?;
    if let DatabaseUrl::Sqlite { path }
    | DatabaseUrl::Postgres { tls: Some(Tls::Verify { root: Some(path) }), .. } = &mut url
    {
        *path = base.join(&*path);
    }
    if let DatabaseUrl::Postgres { client: Some(client), .. } = &mut url {
        client.certificate = base.join(&client.certificate);
        client.key = base.join(&client.key);
    }
    Some(DatabaseConfiguration {
        url,
        user,
        password,
        schema,
        run_migration,
        auto_recover_after,
        readers,
        writers: writers.map(|count| count as usize),
        connect_timeout,
        read_only: false,
        lease_intervals: (DEFAULT_UPDATE_INTERVAL, DEFAULT_WAIT_INTERVAL),
        command_args: format!(" -b {}", base.display()),
    })
}

/// Makes `verify-full` the default if any server is on another machine, and reports a weaker mode.
fn verify_if_remote(section: &Section<'_>, key: &str, url: &mut DatabaseUrl) {
    let DatabaseUrl::Postgres { servers, tls, .. } = url else { return };
    if servers.iter().all(|server| net::is_loopback(&server.host)) {
        return;
    }
    match tls {
        None => {
            *tls = Some(Tls::Verify { root: None });
            section.report_note(
                key,
                "has no sslmode, so the database needs a certificate from one of the system's CAs \
                 (verify-full); for a private CA, add sslrootcert=FILE",
            );
        }
        Some(Tls::Verify { .. }) => {}
        Some(_) => section.report_unprotected(key, Unprotected::UNVERIFIED_DATABASE),
    }
}

/// Handles the settings of Corda's connection pool (`properties`) and JDBC driver (`source`).
fn check_java_settings(properties: &Section<'_>, source: &Section<'_>) {
    for (section, keys) in [(properties, POOL_TUNING), (source, DRIVER_TUNING)] {
        for key in keys {
            section.note_unneeded(key, "the node manages its own connections");
        }
    }
    for key in URL_ONLY {
        source.reject_if_set(
            key,
            "is read only from the URL; move it there, as in \
             \"jdbc:postgresql://host:5432/database?sslmode=verify-full\"",
        );
    }
    properties.reject_if_set("schema", "use database.schema instead");
    properties.reject_if_set(
        "connectionInitSql",
        "is never run; apply the settings with ALTER ROLE … SET, and remove this key",
    );
    properties.reject_if_true("readOnly", "use enterpriseConfiguration.readOnlyMode instead");
}

enum UrlSetting {
    Missing,
    Invalid,
    Valid(DatabaseUrl),
}

fn url(source: &Section<'_>, key: &str) -> UrlSetting {
    let Some(text) = source.raw_text(key) else {
        return if source.has(key) { UrlSetting::Invalid } else { UrlSetting::Missing };
    };
    let problem = match text.parse::<DatabaseUrl>() {
        Ok(url) => {
            source.record_setting(key, url.to_string());
            return UrlSetting::Valid(url);
        }
        Err(UrlError::Engine { engine }) => unsupported_engine_message(engine_name(&engine)),
        Err(error) => error.to_string(),
    };
    source.report_problem(key, problem);
    UrlSetting::Invalid
}

/// Returns the database engine that `dataSourceClassName` selects. An unsupported engine is
/// reported by name.
fn engine_of_class(properties: &Section<'_>) -> Option<Engine> {
    let class = properties.text("dataSourceClassName")?;
    let lower = class.to_ascii_lowercase();
    if lower.contains("postgresql") {
        return Some(Engine::Postgres);
    }
    if lower.contains("sqlite") {
        return Some(Engine::Sqlite);
    }
    let engine = ["sqlserver", "oracle", "h2", "mysql", "mariadb", "cockroach"]
        .into_iter()
        .find(|engine| lower.contains(engine))
        .map_or_else(
            || format!("behind `{}`", class.escape_debug()),
            |engine| engine_name(engine).to_owned(),
        );
    properties.report_problem("dataSourceClassName", unsupported_engine_message(&engine));
    None
}

/// Returns the product name of a database engine, given its JDBC URL scheme.
fn engine_name(scheme: &str) -> &str {
    match scheme {
        "sqlserver" | "jtds" => "Microsoft SQL Server",
        "oracle" => "Oracle",
        "h2" => "H2",
        "mysql" => "MySQL",
        "mariadb" => "MariaDB",
        "cockroach" | "cockroachdb" => "CockroachDB",
        other => other,
    }
}

fn unsupported_engine_message(engine: &str) -> String {
    format!(
        "the database engine {engine} is not supported; use PostgreSQL (dataSourceClassName = \
         \"org.postgresql.ds.PGSimpleDataSource\", dataSource.url = \
         \"jdbc:postgresql://host:5432/database\"), or remove \
         dataSourceProperties to use a SQLite file in the base directory"
    )
}
