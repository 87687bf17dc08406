//! Migrations: from whatever schema a database has to the one that this program needs.
//!
//! The program's own migrations are SQL texts embedded here; those of applications are made from their declared
//! schemas. Each is a *version* of a *component*, recorded with a checksum in `quorate_migrations`. All that are pending
//! run in one database transaction: a migration that breaks off has not happened. The lock that keeps two migrations
//! apart is the database's own and ends with its holder; [`release_lock`] ends a holder that hangs.
//!
//! A person may run the same SQL as a script. That cannot fill applications' tables, and says so in `quorate_migrations`:
//! there the time of a change whose table has yet to be filled is below zero.
//!
//! A release never changes a version that was published; it adds one.

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, SchemaChange};
use tracing::info;

use crate::Store;
use crate::database::Purpose;
use crate::error::{Blame, Doing, Error, SchemaError, blame};
use crate::fill;
use crate::query::Schemas;
use crate::sql::{Connection, Engine, Value, values};

/// The component of the program's own tables.
const CORE: &str = "quorate";

/// Prefix of the components of applications.
const APP: &str = "app:";

/// The program's own versions, oldest first.
const CORE_VERSIONS: [(&str, &str); 4] = [
    (
        "the tables of a node",
        include_str!("migrations/0001-core.sql"),
    ),
    (
        "the audit of RPC, and when peers began their queues",
        include_str!("migrations/0002-rpc-audit.sql"),
    ),
    (
        "an index of transactions in flight",
        include_str!("migrations/0003-in-flight.sql"),
    ),
    (
        "queues that begin anew after a restoration",
        include_str!("migrations/0004-restored.sql"),
    ),
];

/// The SQL of all of them.
#[cfg(test)]
pub(crate) fn core_sql() -> String {
    CORE_VERSIONS.map(|(_, sql)| sql).concat()
}

/// Tables that no application may have.
pub(crate) const CORE_TABLES: [&str; 21] = [
    "attachments",
    "counters",
    "flows",
    "inbound_marks",
    "inbox",
    "journal",
    "lease_history",
    "leases",
    "notary_states",
    "notary_transactions",
    "outbox",
    "outbox_peers",
    "quorate_migrations",
    "rpc_audit",
    "settings",
    "transactions",
    "vault_consumptions",
    "vault_locks",
    "vault_states",
    "vault_unconsumed",
    "vault_updates",
];

/// Whoever has given a sign of life within this time may still serve, in microseconds.
const SIGN_OF_LIFE: i64 = 600_000_000;

/// First half of the key of PostgreSQL's advisory lock; the second is made from the schema's name.
const LOCK_KEY: i64 = 0x5155_4f52;

const MIGRATIONS_TABLE: &str = "CREATE TABLE IF NOT EXISTS quorate_migrations (
    component {text} NOT NULL,
    version BIGINT NOT NULL,
    checksum {text} NOT NULL,
    description {text} NOT NULL,
    applied_at BIGINT NOT NULL,
    PRIMARY KEY (component, version)
);";

/// One version of one component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// `quorate`, or `app:` and an application's schema.
    pub component: String,
    /// The version, from 1.
    pub version: u64,
    /// What it does.
    pub description: String,
    /// Whether the database has it.
    pub state: MigrationState,
}

/// Whether a database has a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationState {
    /// Since then.
    Applied(Timestamp),
    /// Since then, but its application's table has yet to be filled with the states that the vault has: it was made by
    /// hand, or while somebody served the node.
    ToBeFilled(Timestamp),
    /// Not yet.
    Pending,
    /// It has one of this version that is a different one.
    Changed,
    /// It has it and this program does not know it: a newer program's, or a removed application's.
    Unknown(Timestamp),
}

impl MigrationState {
    /// Whether something is left to be done.
    fn is_open(self) -> bool {
        matches!(self, Self::Pending | Self::ToBeFilled(_))
    }
}

/// A version that this program carries.
struct Known {
    component: String,
    version: u64,
    description: String,
    checksum: String,
    sql: String,
    /// The application's schema whose table must be filled anew.
    fills: Option<usize>,
}

/// A version that the database has.
struct Found {
    component: String,
    version: u64,
    checksum: String,
    description: String,
    applied_at: Timestamp,
    to_be_filled: bool,
}

impl Known {
    /// The change, and the note that it was made.
    fn script(&self, engine: Engine) -> String {
        let Self {
            component,
            version,
            description,
            checksum,
            sql,
            fills,
        } = self;
        let (remark, sign) = match fills {
            Some(_) => (
                "-- Below zero until the table has been filled with the states that the vault has.\n",
                "-",
            ),
            None => ("", ""),
        };
        engine.text(&format!(
            "-- {component} {version}: {description}\n{}\n{remark}\
             INSERT INTO quorate_migrations (component, version, checksum, description, applied_at)\n    \
             VALUES ('{component}', {version}, '{checksum}', '{description}', {sign}{{now}});\n\n",
            sql.trim_end()
        ))
    }
}

fn known(store: &Store) -> Vec<Known> {
    let engine = store.engine();
    let mut all: Vec<Known> = CORE_VERSIONS
        .iter()
        .zip(1..)
        .map(|((description, sql), version)| Known {
            component: CORE.into(),
            version,
            description: (*description).into(),
            checksum: SecureHash::of(sql.as_bytes()).to_string(),
            sql: engine.text(sql),
            fills: None,
        })
        .collect();
    for (index, mapped) in store.schemas().mapped.iter().enumerate() {
        all.extend(known_of(engine, &mapped.schema, index));
    }
    all
}

/// The versions of one application's schema, which is the one with this index.
fn known_of(engine: Engine, schema: &MappedSchema, index: usize) -> Vec<Known> {
    let mut all = Vec::new();
    for (change, version) in schema.versions.iter().zip(1..) {
        let (description, sql) = change_sql(schema, change);
        all.push(Known {
            component: format!("{APP}{}", schema.name),
            version,
            // Over the description and not the SQL, so that the same application fits databases of both engines.
            checksum: SecureHash::of(description.as_bytes()).to_string(),
            description,
            sql: engine.text(&sql),
            fills: (!matches!(change, SchemaChange::AddIndex { .. })).then_some(index),
        });
    }
    all
}

/// The SQL of everything that these schemas of applications consist of, for a person to read or to run by hand in a
/// node's database that has none of it, whether or not it has the node's own tables; empty if there is nothing.
///
/// The tables come into `schema` of a PostgreSQL database, or to where the `search_path` of who runs it leads.
///
/// # Errors
/// A schema cannot be made.
pub fn application_sql(
    engine: Engine,
    schema: Option<&str>,
    applications: Vec<MappedSchema>,
) -> Result<String, Error> {
    let applications = Schemas::new(engine, applications)?;
    let known = applications
        .mapped
        .iter()
        .enumerate()
        .flat_map(|(index, mapped)| known_of(engine, &mapped.schema, index));
    let changes: String = known.map(|known| known.script(engine)).collect();
    Ok(transaction(engine, schema, &changes))
}

/// A script of these changes: all of them happen or none, in the schema that is meant. Empty if there are none.
fn transaction(engine: Engine, schema: Option<&str>, changes: &str) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let mut head = String::new();
    if let Some(schema) = schema {
        head.push_str(&format!(
            "CREATE SCHEMA IF NOT EXISTS \"{schema}\";\nSET search_path = \"{schema}\";\n"
        ));
    }
    head.push_str(&engine.text(MIGRATIONS_TABLE));
    format!("BEGIN;\n{head}\n\n{changes}COMMIT;\n")
}

/// What a change does, in words that never change, and as SQL.
fn change_sql(schema: &MappedSchema, change: &SchemaChange) -> (String, String) {
    let table = schema.table;
    let words = |column: &Column| {
        let kind = match column.kind {
            ColumnKind::Text => "text",
            ColumnKind::BigInt => "bigint",
            ColumnKind::Bytes => "bytes",
        };
        format!(
            "{} {kind}{}",
            column.name,
            if column.nullable { " nullable" } else { "" }
        )
    };
    let sql = |column: &Column| {
        let kind = match column.kind {
            ColumnKind::Text => "{text}",
            ColumnKind::BigInt => "BIGINT",
            ColumnKind::Bytes => "{bytes}",
        };
        format!(
            "\"{}\" {kind}{}",
            column.name,
            if column.nullable { "" } else { " NOT NULL" }
        )
    };
    match change {
        SchemaChange::AddTable { columns } => (
            format!(
                "table {table} ({})",
                columns.iter().map(words).collect::<Vec<_>>().join(", ")
            ),
            format!(
                "CREATE TABLE \"{table}\" (tx_id {{bytes}} NOT NULL, idx BIGINT NOT NULL, {}, PRIMARY KEY (tx_id, idx));",
                columns.iter().map(sql).collect::<Vec<_>>().join(", ")
            ),
        ),
        SchemaChange::AddColumn(column) => (
            format!("column {table}.{}", words(column)),
            format!("ALTER TABLE \"{table}\" ADD COLUMN {};", sql(column)),
        ),
        SchemaChange::AddIndex { name, columns } => (
            format!("index {table}_{name} ({})", columns.join(", ")),
            format!(
                "CREATE INDEX \"{table}_{name}\" ON \"{table}\" (\"{}\");",
                columns.join("\", \"")
            ),
        ),
    }
}

async fn found(connection: &mut Connection) -> Result<Vec<Found>, Error> {
    let doing = "reading which migrations the database has";
    let exists = match connection.engine() {
        Engine::Postgres => {
            "SELECT CAST(to_regclass('quorate_migrations') AS TEXT) WHERE to_regclass('quorate_migrations') IS NOT NULL"
        }
        Engine::Sqlite => {
            "SELECT name FROM sqlite_master WHERE type = 'table' AND name = 'quorate_migrations'"
        }
    };
    if connection
        .fetch_one(exists, values![])
        .await
        .doing(doing)?
        .is_none()
    {
        return Ok(Vec::new());
    }
    let sql = "SELECT component, version, checksum, description, applied_at FROM quorate_migrations
               ORDER BY component, version";
    let rows = connection.fetch(sql, values![]).await.doing(doing)?;
    rows.iter()
        .map(|row| {
            let applied_at = row.int(4)?;
            Ok(Found {
                component: row.text(0)?,
                version: row.count(1)?,
                checksum: row.text(2)?,
                description: row.text(3)?,
                applied_at: Timestamp::from_micros(applied_at.saturating_abs()),
                to_be_filled: applied_at < 0,
            })
        })
        .collect::<Result<_, sqlx::Error>>()
        .doing(doing)
}

/// Every version that this program carries or the database has: the program's own first, then by application.
pub async fn status(store: &Store) -> Result<Vec<Migration>, Error> {
    let found = found(&mut store.database().control().await?).await?;
    Ok(compare(&known(store), found))
}

fn compare(known: &[Known], found: Vec<Found>) -> Vec<Migration> {
    let mut all: Vec<Migration> = known
        .iter()
        .map(|wanted| {
            let there = found
                .iter()
                .find(|f| (&f.component, f.version) == (&wanted.component, wanted.version));
            let state = match there {
                None => MigrationState::Pending,
                Some(there) if there.checksum != wanted.checksum => MigrationState::Changed,
                Some(there) if there.to_be_filled => MigrationState::ToBeFilled(there.applied_at),
                Some(there) => MigrationState::Applied(there.applied_at),
            };
            let (component, description) = (wanted.component.clone(), wanted.description.clone());
            Migration {
                component,
                version: wanted.version,
                description,
                state,
            }
        })
        .collect();
    for there in found {
        if !all
            .iter()
            .any(|m| (&m.component, m.version) == (&there.component, there.version))
        {
            all.push(Migration {
                component: there.component,
                version: there.version,
                description: there.description,
                state: MigrationState::Unknown(there.applied_at),
            });
        }
    }
    all
}

/// Refuses a database that this program must not migrate.
fn check_history(migrations: &[Migration]) -> Result<(), SchemaError> {
    for migration in migrations {
        let (component, version) = (migration.component.clone(), migration.version);
        match migration.state {
            MigrationState::Changed => return Err(SchemaError::Changed { component, version }),
            MigrationState::Unknown(_) => {
                let ours = migrations.iter().filter(|m| m.component == component);
                let known = ours
                    .filter(|m| !matches!(m.state, MigrationState::Unknown(_)))
                    .map(|m| m.version)
                    .max();
                // The tables of an application that is no longer installed stay as they are.
                if let Some(known) = known.or((component == CORE).then_some(0)) {
                    return Err(SchemaError::Newer {
                        component,
                        found: version,
                        known,
                    });
                }
            }
            MigrationState::Applied(_)
            | MigrationState::ToBeFilled(_)
            | MigrationState::Pending => {}
        }
    }
    Ok(())
}

/// Refuses a database whose schema this program cannot work with. Tables that have yet to be filled are no reason: who is
/// about to serve fills them ([`Filling`](crate::Filling)).
pub async fn check_current(store: &Store) -> Result<(), Error> {
    check(store, |state| state == MigrationState::Pending).await
}

/// As [`check_current`], for who only reads: states would be missing in tables that have yet to be filled.
pub async fn check_filled(store: &Store) -> Result<(), Error> {
    check(store, MigrationState::is_open).await
}

async fn check(store: &Store, missing: fn(MigrationState) -> bool) -> Result<(), Error> {
    let migrations = status(store).await?;
    check_history(&migrations)?;
    let pending = migrations
        .iter()
        .filter(|migration| missing(migration.state));
    let pending: Vec<String> = pending
        .map(|migration| {
            let what = match migration.state {
                MigrationState::ToBeFilled(_) => " (its table has yet to be filled)",
                _ => "",
            };
            format!("{} {}{what}", migration.component, migration.version)
        })
        .collect();
    if pending.is_empty() {
        Ok(())
    } else {
        let place = store.place().to_owned();
        Err(SchemaError::NotCurrent { pending, place }.into())
    }
}

/// The SQL that [`execute`] would run, for a person to read or to run by hand; empty if nothing is pending.
pub async fn dry_run(store: &Store) -> Result<String, Error> {
    let known = known(store);
    let migrations = compare(&known, found(&mut store.database().control().await?).await?);
    check_history(&migrations)?;
    let mut script = String::new();
    for wanted in pending(&known, &migrations) {
        script.push_str(&wanted.script(store.engine()));
    }
    let schema = store.database().options().postgres_schema();
    Ok(transaction(store.engine(), schema, &script))
}

fn pending<'a>(known: &'a [Known], migrations: &[Migration]) -> Vec<&'a Known> {
    select(known, migrations, |state| state == MigrationState::Pending)
}

/// The versions whose state in the database is such.
fn select<'a>(
    known: &'a [Known],
    migrations: &[Migration],
    such: fn(MigrationState) -> bool,
) -> Vec<&'a Known> {
    let selected = |wanted: &&Known| {
        migrations.iter().any(|m| {
            such(m.state) && (&m.component, m.version) == (&wanted.component, wanted.version)
        })
    };
    known.iter().filter(selected).collect()
}

/// The applications' schemas, by index, whose tables have to be filled for these versions.
fn fills(versions: &[&Known]) -> Vec<usize> {
    let mut schemas: Vec<usize> = versions.iter().filter_map(|known| known.fills).collect();
    // The versions of a schema stand together.
    schemas.dedup();
    schemas
}

/// The applications' schemas, by index, whose tables a script has left to be filled.
pub(crate) async fn unfilled(store: &Store) -> Result<Vec<usize>, Error> {
    let known = known(store);
    let migrations = compare(&known, found(&mut store.database().control().await?).await?);
    let to_be_filled = |state| matches!(state, MigrationState::ToBeFilled(_));
    Ok(fills(&select(&known, &migrations, to_be_filled)))
}

/// Notes that the schema's table has a row for each state that has one.
pub(crate) async fn note_filled(
    connection: &mut Connection,
    schema: &MappedSchema,
) -> Result<(), Error> {
    let sql = "UPDATE quorate_migrations SET applied_at = -applied_at WHERE component = $1 AND applied_at < 0";
    let component = format!("{APP}{}", schema.name);
    connection
        .execute(sql, values![component])
        .await
        .doing("noting that an application's table is filled")?;
    Ok(())
}

/// Brings the database to this program's schema and returns what had to be done, in the state in which it was. All of it
/// happens or nothing.
///
/// An application that is installed after states of its types were recorded finds its table filled with them, also if
/// the table itself was made by hand. While somebody serves the node, that is left to the next one to do so: a former
/// release goes on recording states, and knows nothing of what is new.
pub async fn execute(store: &Store) -> Result<Vec<Migration>, Error> {
    let mut connection = store.database().connect(Purpose::Migrate).await?;
    let migrated = migrate(store, &mut connection).await;
    // Also after a failure: a connection that is only dropped keeps the lock until the server notices.
    connection.close().await;
    migrated.map_err(|error| not_allowed(store, error))
}

/// Names the way out if the user lacks a right.
fn not_allowed(store: &Store, error: Error) -> Error {
    // PostgreSQL's `insufficient_privilege`.
    if let Error::Database { source, .. } = &error
        && source.code().as_deref() == Some("42501")
    {
        let (reason, place) = (source.to_string(), store.place().to_owned());
        return SchemaError::NotAllowed { reason, place }.into();
    }
    error
}

/// Does it over this connection, which is of no use afterwards if it fails.
async fn migrate(store: &Store, connection: &mut Connection) -> Result<Vec<Migration>, Error> {
    lock(store, connection).await?;
    let doing = "migrating";
    if let Some(schema) = store.database().options().postgres_schema() {
        let doing = "creating the schema";
        let sql = "SELECT nspname::TEXT FROM pg_namespace WHERE nspname = $1";
        let there = connection.fetch_one(sql, values![schema]).await;
        // `IF NOT EXISTS` asks for the right to create schemas even where there is nothing to create.
        if there.doing(doing)?.is_none() {
            let sql = format!("CREATE SCHEMA \"{schema}\"");
            connection.script(&sql).await.doing(doing)?;
        }
    }
    connection.script(MIGRATIONS_TABLE).await.doing(doing)?;
    let known = known(store);
    let mut migrations = compare(&known, found(connection).await?);
    check_history(&migrations)?;
    for wanted in pending(&known, &migrations) {
        info!(
            "migrating the database: {} {}: {}",
            wanted.component, wanted.version, wanted.description
        );
        let script = wanted.script(store.engine());
        connection.script(&script).await.doing(doing)?;
    }
    let served = is_served(connection).await?;
    if !served {
        for schema in fills(&select(&known, &migrations, MigrationState::is_open)) {
            fill::fill(store.schemas(), connection, schema).await?;
        }
    }
    connection
        .commit()
        .await
        .doing("committing the migration")?;
    migrations.retain(|migration| match migration.state {
        MigrationState::ToBeFilled(_) => !served,
        state => state == MigrationState::Pending,
    });
    Ok(migrations)
}

/// Whether somebody may be serving the node.
async fn is_served(connection: &mut Connection) -> Result<bool, Error> {
    let sql = "SELECT resource FROM leases WHERE released = 0 AND renewed_at > {now} - $1 LIMIT 1";
    let served = connection.fetch_one(sql, values![SIGN_OF_LIFE]).await;
    Ok(served.doing("looking who serves the node")?.is_some())
}

/// Opens the migration's transaction under the lock that keeps two migrations apart.
async fn lock(store: &Store, connection: &mut Connection) -> Result<(), Error> {
    let doing = "locking the database for the migration";
    let locked = |holder| {
        let place = store.place().to_owned();
        Error::from(SchemaError::Locked { holder, place })
    };
    match connection.begin().await {
        Err(error)
            if connection.engine() == Engine::Sqlite && blame(&error) == Blame::Condition =>
        {
            return Err(locked("a process that writes to the database file".into()));
        }
        other => other.doing(doing)?,
    }
    if connection.engine() == Engine::Sqlite {
        return Ok(());
    }
    let sql = "SELECT CAST(pg_try_advisory_xact_lock(CAST($1 AS INTEGER), hashtext($2)) AS TEXT)";
    let row = connection
        .fetch_one(sql, lock_key(store))
        .await
        .doing(doing)?;
    if row
        .map_or(Ok("false".to_owned()), |row| row.text(0))
        .doing(doing)?
        == "true"
    {
        return Ok(());
    }
    let holders = connection
        .fetch(LOCK_HOLDERS, lock_key(store))
        .await
        .doing(doing)?;
    let mut names = Vec::new();
    for row in holders {
        names.push(format!(
            "session {} since {}",
            row.int(0).doing(doing)?,
            row.text(1).doing(doing)?
        ));
    }
    Err(locked(names.join(", ")))
}

/// Sessions that hold the migration's lock: ids and times. PostgreSQL hides the times of other users' sessions.
const LOCK_HOLDERS: &str = "SELECT CAST(a.pid AS BIGINT), COALESCE(CAST(a.xact_start AS TEXT), 'a time that this user may not see') FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid
    WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 2 AND l.classid = CAST($1 AS OID)
      AND CAST(CAST(l.objid AS BIGINT) AS BIT(32)) = CAST(hashtext($2) AS BIT(32)) AND a.datname = current_database()";

fn lock_key(store: &Store) -> Vec<Value> {
    let schema = store.database().options().postgres_schema();
    values![LOCK_KEY, schema.unwrap_or_default()]
}

/// Ends migrations that hang, and returns how many there were. Nothing of them has happened.
///
/// A SQLite database is locked by a living process; ending that process is the only way, and is left to the operator.
pub async fn release_lock(store: &Store) -> Result<u64, Error> {
    let doing = "releasing the migration lock";
    if store.engine() == Engine::Sqlite {
        return Ok(0);
    }
    let mut connection = store.database().control().await?;
    let holders = connection
        .fetch(LOCK_HOLDERS, lock_key(store))
        .await
        .doing(doing)?;
    for row in &holders {
        let pid = row.int(0).doing(doing)?;
        let sql = "SELECT CAST(pg_terminate_backend(CAST($1 AS INTEGER)) AS TEXT)";
        connection.fetch_one(sql, values![pid]).await.doing(doing)?;
    }
    Ok(holders.len() as u64)
}
