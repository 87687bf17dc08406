//! Migrates a database from its current schema to the one that this binary requires.
//!
//! Core migrations are embedded SQL files, and application migrations are generated from the
//! applications' declared schemas. Each migration is a *version* of a *component* and is recorded
//! with a checksum in `quorate_migrations`. All pending migrations run in one database transaction,
//! so an interrupted run changes nothing. The exception is `online`, for application tables beside a
//! running instance. A database lock prevents concurrent migrations and is
//! released when its holder exits. [`release_lock`] terminates a holder that hangs.
//!
//! An operator can run the same SQL as a script. A script cannot backfill application tables, so it
//! records a negative `applied_at` time in `quorate_migrations` for each migration whose table
//! still needs a backfill.
//!
//! A release never changes the statements of a published migration. It adds a new version. Which
//! older releases can use the database afterwards is decided in `compatibility`.

mod compatibility;
pub(crate) mod network;
mod online;

use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, SchemaChange};
use tracing::info;

use crate::Store;
use crate::backfill::{self, TableScan};
use crate::database::{ConnectionPurpose, quote_identifier};
use crate::error::{Error, ErrorClass, ErrorContext, SchemaError};
use crate::options::Engine;
use crate::schemas::{ROW_NUMBER, Schemas, component_name};
use crate::sql::{Connection, Value, values};
use crate::unit::{Cleanup, Outdated, UnitOfWork};

/// The name under which migrations of the node's own (non-application) tables are recorded.
const CORE: &str = "quorate";

/// The name under which migrations of the network services' tables are recorded.
const NETWORK_SERVICES: &str = "network-services";

/// A migration of the node's own tables.
struct CoreMigration {
    description: &'static str,
    sql: &'static str,
    /// The oldest release that works on the database after this migration, given as the number of
    /// the last migration that the release contains. If that is this migration's own number, all
    /// instances must be stopped before it runs.
    oldest_compatible: u64,
}

/// The migrations of the node's own tables, oldest first. One that is compatible with an earlier
/// release must not alter `leases`, because that would block the renewals of running instances.
const CORE_VERSIONS: [CoreMigration; 1] = [CoreMigration {
    description: "core node tables",
    sql: include_str!("migrations/0001-core.sql"),
    oldest_compatible: 1,
}];

/// The version of the node's own tables that this binary requires.
pub(crate) const CORE_VERSION: u64 = CORE_VERSIONS.len() as u64;

/// Returns the names of the tables that the core migrations create, in order of creation.
pub(crate) fn core_tables() -> Vec<&'static str> {
    let lines = CORE_VERSIONS.iter().flat_map(|core| core.sql.lines());
    lines.filter_map(|line| line.strip_prefix("CREATE TABLE ")?.split(' ').next()).collect()
}

#[cfg(test)]
pub(crate) fn core_sql() -> String {
    CORE_VERSIONS.map(|core| core.sql).concat()
}

/// A migration treats a node instance as running if it renewed its lease within this many
/// microseconds.
const ACTIVE_HEARTBEAT_MICROS: i64 = 600_000_000;

/// The first half of the PostgreSQL advisory lock key for migrations. The second half is the hash
/// of the schema name.
const LOCK_KEY: i64 = 0x5155_4f52;

const BACKFILL_COMMENT: &str =
    "-- applied_at stays negative until the table has been backfilled from the vault.\n";

const MIGRATIONS_TABLE: &str = "CREATE TABLE IF NOT EXISTS quorate_migrations (
    component {text} NOT NULL,
    version BIGINT NOT NULL,
    checksum {text} NOT NULL,
    description {text} NOT NULL,
    applied_at BIGINT NOT NULL,
    PRIMARY KEY (component, version)
);";

/// One version of the node's own tables or of an application's, and whether a database has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Migration {
    /// The schema being migrated: `quorate` for the core tables, or `app:` followed by the name of
    /// an application's schema.
    pub component: String,
    /// The number of this migration among those of the same schema, starting at 1.
    pub version: u64,
    /// A short description of the schema change.
    pub description: String,
    /// Whether the migration has been applied to the database.
    pub state: MigrationState,
}

/// The state of a migration in a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MigrationState {
    /// The migration was applied at this time.
    Applied(Timestamp),
    /// The migration was applied at this time, but the application's table still lacks rows for the
    /// existing vault states. This happens if the migration ran as a script or while an instance
    /// was active, or if the node has since run without the application.
    BackfillPending(Timestamp),
    /// The migration has not been applied yet.
    Pending,
    /// The migration applied under this version number has a different checksum from this binary's.
    Changed,
    /// The migration was applied at this time, but this binary does not contain it. It belongs to a
    /// newer release or to a removed application.
    Unknown(Timestamp),
}

impl MigrationState {
    /// Returns whether the migration is unapplied, or its table is not yet filled from the vault.
    fn is_incomplete(self) -> bool {
        matches!(self, Self::Pending | Self::BackfillPending(_))
    }
}

/// A schema migration that is built into this binary, whether or not the database has it.
struct KnownMigration {
    component: String,
    version: u64,
    description: String,
    checksum: String,
    sql: String,
    /// See [`CoreMigration::oldest_compatible`]. `None` for an application's migration.
    oldest_compatible: Option<u64>,
    /// The index of the application schema whose table must be filled from the existing vault
    /// states after this migration, if any.
    backfill_schema: Option<usize>,
    /// The name of the index, if the migration only creates one on an application's table.
    index: Option<String>,
}

/// A migration that is recorded in the database.
struct AppliedMigration {
    component: String,
    version: u64,
    checksum: String,
    description: String,
    applied_at: Timestamp,
    needs_backfill: bool,
}

impl KnownMigration {
    /// Returns the SQL that applies the migration and records it in `quorate_migrations`.
    fn script(&self, engine: Engine) -> String {
        self.script_with(engine, &self.sql)
    }

    fn log(&self) {
        info!("migrating the database: {} {}: {}", self.component, self.version, self.description);
    }

    /// Like [`Self::script`], with `sql` in place of the migration's own statements.
    fn script_with(&self, engine: Engine, sql: &str) -> String {
        let Self {
            component,
            version,
            description,
            checksum,
            oldest_compatible,
            backfill_schema,
            ..
        } = self;
        let declaration = compatibility::declaration(*version, *oldest_compatible);
        let (comment, sign) = match backfill_schema {
            Some(_) => (BACKFILL_COMMENT, "-"),
            None => ("", ""),
        };
        engine.expand(&format!(
            "-- {component} {version}: {description}\n{}\n{declaration}{comment}\
             INSERT INTO quorate_migrations \
             (component, version, checksum, description, applied_at)\n    \
             VALUES ('{component}', {version}, '{checksum}', '{description}', {sign}{{now}});\n\n",
            sql.trim_end()
        ))
    }
}

/// Returns the checksum of `sql` without its comment lines, so that comments can be corrected.
fn statements_checksum(sql: &str) -> String {
    let statements: Vec<&str> = sql.lines().filter(|line| !line.starts_with("--")).collect();
    SecureHash::sha256(statements.join("\n").as_bytes()).to_string()
}

fn known(store: &Store) -> Vec<KnownMigration> {
    let engine = store.engine();
    let mut all: Vec<KnownMigration> = CORE_VERSIONS
        .iter()
        .zip(1..)
        .map(|(core, version)| KnownMigration {
            component: CORE.into(),
            version,
            description: core.description.into(),
            checksum: statements_checksum(core.sql),
            sql: engine.expand(core.sql),
            oldest_compatible: Some(core.oldest_compatible),
            backfill_schema: None,
            index: None,
        })
        .collect();
    all.extend(simulated_migrations());
    for (index, mapped) in store.written_schemas().mapped.iter().enumerate() {
        all.extend(application_migrations(engine, &mapped.schema, index));
    }
    all
}

/// Returns nothing in a shipped build. The upgrade tests simulate a number of later releases, each
/// with a core migration that is compatible only with the release before it.
fn simulated_migrations() -> Vec<KnownMigration> {
    fail::fail_point!("later_releases", |count: Option<String>| {
        let count: u64 = count.and_then(|count| count.parse().ok()).unwrap_or(0);
        let migration = |version| KnownMigration {
            component: CORE.into(),
            version,
            description: "simulated".into(),
            checksum: "simulated".into(),
            sql: format!("ALTER TABLE flows ADD COLUMN added_{version} BIGINT;"),
            oldest_compatible: Some(version - 1),
            backfill_schema: None,
            index: None,
        };
        Vec::from_iter((CORE_VERSION + 1..=CORE_VERSION + count).map(migration))
    });
    Vec::new()
}

/// Generates the migrations of the application schema at `index`.
fn application_migrations(
    engine: Engine,
    schema: &MappedSchema,
    index: usize,
) -> Vec<KnownMigration> {
    let mut all = Vec::new();
    for (change, version) in schema.versions.iter().zip(1..) {
        let (description, sql) = change_sql(schema, change);
        all.push(KnownMigration {
            component: component_name(schema),
            version,
            // The checksum covers the description instead of the SQL, so that it is the same on
            // both database engines.
            checksum: SecureHash::sha256(description.as_bytes()).to_string(),
            description,
            sql: engine.expand(&sql),
            oldest_compatible: None,
            backfill_schema: (!matches!(change, SchemaChange::AddIndex { .. })).then_some(index),
            index: match change {
                SchemaChange::AddIndex { name, .. } => Some(format!("{}_{name}", schema.table)),
                _ => None,
            },
        });
    }
    all
}

/// Wraps `changes` in a script that applies them atomically, in `schema` if given. Returns an empty
/// string if there are no changes.
fn wrap_in_transaction(engine: Engine, schema: Option<&str>, changes: &str) -> String {
    if changes.is_empty() {
        return String::new();
    }
    let select_schema = schema.map_or(String::new(), |schema| {
        format!("SET search_path = {};\n", quote_identifier(schema))
    });
    let create_table = engine.expand(MIGRATIONS_TABLE);
    format!("BEGIN;\n{select_schema}{create_table}\n\n{changes}COMMIT;\n")
}

/// Returns the description and the SQL of a schema change. The description is checksummed, so its
/// format must never change.
fn change_sql(schema: &MappedSchema, change: &SchemaChange) -> (String, String) {
    let table = schema.table;
    let describe = |column: &Column| {
        let kind = match column.kind {
            ColumnKind::Text => "text",
            ColumnKind::BigInt => "bigint",
            ColumnKind::Bytes => "bytes",
        };
        let nullable = if column.nullable { " nullable" } else { "" };
        format!("{} {kind}{nullable}", column.name)
    };
    let sql = |column: &Column| {
        let kind = match column.kind {
            ColumnKind::Text => "{text}",
            ColumnKind::BigInt => "BIGINT",
            ColumnKind::Bytes => "{bytes}",
        };
        let constraint = if column.nullable { "" } else { " NOT NULL" };
        format!("\"{}\" {kind}{constraint}", column.name)
    };
    match change {
        SchemaChange::AddTable { columns } => {
            let described = columns.iter().map(describe).collect::<Vec<_>>().join(", ");
            let declared = columns.iter().map(sql).collect::<Vec<_>>().join(", ");
            let sql = format!(
                "CREATE TABLE \"{table}\" (tx_id {{bytes}} NOT NULL, idx BIGINT NOT NULL, \
                 {declared}, PRIMARY KEY (tx_id, idx));"
            );
            (format!("table {table} ({described})"), sql)
        }
        SchemaChange::AddChildTable { columns } => {
            let described = columns.iter().map(describe).collect::<Vec<_>>().join(", ");
            let declared = columns.iter().map(sql).collect::<Vec<_>>().join(", ");
            let sql = format!(
                "CREATE TABLE \"{table}\" (tx_id {{bytes}} NOT NULL, idx BIGINT NOT NULL, \
                 {ROW_NUMBER} BIGINT NOT NULL, {declared}, PRIMARY KEY (tx_id, idx, {ROW_NUMBER}));"
            );
            (format!("child table {table} ({described})"), sql)
        }
        SchemaChange::AddColumn(column) => (
            format!("column {table}.{}", describe(column)),
            format!("ALTER TABLE \"{table}\" ADD COLUMN {};", sql(column)),
        ),
        SchemaChange::SetSelectionIndex(index) => (
            format!(
                "selection index {table} ({} by {}; {})",
                index.amount,
                index.pool.join(", "),
                index.subpool.unwrap_or("no subpool")
            ),
            "-- The index is part of vault_states, and the node fills it.".to_owned(),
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

async fn read_applied(connection: &mut Connection) -> Result<Vec<AppliedMigration>, Error> {
    let operation = "reading the applied migrations";
    let exists = match connection.engine() {
        Engine::Postgres => {
            "SELECT CAST(to_regclass('quorate_migrations') AS TEXT)
             WHERE to_regclass('quorate_migrations') IS NOT NULL"
        }
        Engine::Sqlite => {
            "SELECT name FROM sqlite_master WHERE type = 'table' AND name = 'quorate_migrations'"
        }
    };
    let table = connection.fetch_one(operation, exists, values![]).await?;
    if table.is_none() {
        return Ok(Vec::new());
    }
    let sql = "SELECT component, version, checksum, description, applied_at FROM quorate_migrations
               ORDER BY component, version";
    let mut applied = Vec::new();
    for row in connection.fetch(operation, sql, values![]).await? {
        let applied_at = row.int(4)?;
        applied.push(AppliedMigration {
            component: row.text(0)?,
            version: row.count(1)?,
            checksum: row.text(2)?,
            description: row.text(3)?,
            applied_at: Timestamp::from_micros(applied_at.saturating_abs()),
            needs_backfill: applied_at < 0,
        });
    }
    Ok(applied)
}

/// Returns the state of every migration that this binary contains or the database records. Core
/// migrations come first, followed by those of each application.
pub async fn status(store: &Store) -> Result<Vec<Migration>, Error> {
    let applied = read_applied(&mut store.database().control().await?).await?;
    Ok(compare(&known(store), applied))
}

/// Returns the newest version of the node's own tables that this binary or the database has.
pub(crate) async fn newest_core_version(store: &Store) -> Result<u64, Error> {
    let migrations = status(store).await?;
    let core = migrations.iter().filter(|it| it.component == CORE);
    Ok(core.map(|it| it.version).fold(CORE_VERSION, u64::max))
}

/// Returns the state in the database of each `known` (built-in) migration, in the same order,
/// followed by the applied migrations that this binary does not contain.
fn compare(known: &[KnownMigration], mut applied: Vec<AppliedMigration>) -> Vec<Migration> {
    let mut all = Vec::new();
    for migration in known {
        let index = applied.iter().position(|applied| {
            applied.component == migration.component && applied.version == migration.version
        });
        let state = match index.map(|index| applied.remove(index)) {
            None => MigrationState::Pending,
            Some(row) if row.checksum != migration.checksum => MigrationState::Changed,
            Some(row) if row.needs_backfill => MigrationState::BackfillPending(row.applied_at),
            Some(row) => MigrationState::Applied(row.applied_at),
        };
        all.push(Migration {
            component: migration.component.clone(),
            version: migration.version,
            description: migration.description.clone(),
            state,
        });
    }
    all.extend(applied.into_iter().map(|unknown| Migration {
        component: unknown.component,
        version: unknown.version,
        description: unknown.description,
        state: MigrationState::Unknown(unknown.applied_at),
    }));
    all
}

/// Like [`compare`], but omits the migrations of newer releases that are compatible with this
/// binary. Fails if the database has an incompatible or modified migration.
async fn read_usable(
    known: &[KnownMigration],
    connection: &mut Connection,
) -> Result<Vec<Migration>, Error> {
    let mut applied = read_applied(connection).await?;
    if applied.iter().any(|row| row.component == NETWORK_SERVICES) {
        let owner = "the network services";
        return Err(SchemaError::Foreign { owner }.into());
    }
    compatibility::remove_tolerated(known, &mut applied, connection).await?;
    let migrations = compare(known, applied);
    check_history(&migrations)?;
    Ok(migrations)
}

/// Fails at the first migration that rules out using the database. `migrations` lists the known
/// ones first, so a history that differs from the start is never reported as a newer release.
fn check_history(migrations: &[Migration]) -> Result<(), SchemaError> {
    for migration in migrations {
        let component = migration.component.clone();
        let version = migration.version;
        match migration.state {
            MigrationState::Changed => return Err(SchemaError::Changed { component, version }),
            MigrationState::Unknown(_) => {
                let same_component = migrations.iter().filter(|m| m.component == component);
                let known = same_component
                    .filter(|m| !matches!(m.state, MigrationState::Unknown(_)))
                    .map(|m| m.version)
                    .max();
                // The tables of an application that is not installed are kept. Acquiring the lease
                // marks them as incomplete.
                if let Some(known) = known.or((component == CORE).then_some(0)) {
                    return Err(SchemaError::Newer { component, found: version, known });
                }
            }
            MigrationState::Applied(_)
            | MigrationState::BackfillPending(_)
            | MigrationState::Pending => {}
        }
    }
    Ok(())
}

/// Checks that the database schema is the one that this binary requires. A pending backfill is not
/// an error, because an instance runs [`Backfill`] before it starts serving.
pub async fn check_current(store: &Store) -> Result<(), Error> {
    check(store, |state| state == MigrationState::Pending).await
}

/// Like [`check_current`], but also fails if a backfill is pending. Read-only instances use this,
/// because their queries would miss states in an incomplete table.
pub async fn check_backfilled(store: &Store) -> Result<(), Error> {
    check(store, MigrationState::is_incomplete).await
}

async fn check(store: &Store, is_missing: fn(MigrationState) -> bool) -> Result<(), Error> {
    let migrations = read_usable(&known(store), &mut store.database().control().await?).await?;
    let mut pending = Vec::new();
    for migration in migrations.iter().filter(|m| is_missing(m.state)) {
        let suffix = match migration.state {
            MigrationState::BackfillPending(_) => " (its table needs a backfill)",
            _ => "",
        };
        let component = &migration.component;
        let version = migration.version;
        pending.push(format!("{component} {version}{suffix}"));
    }
    if pending.is_empty() {
        return Ok(());
    }
    Err(Error::Schema(SchemaError::NotCurrent {
        pending,
        command_args: store.command_args().to_owned(),
    }))
}

/// Returns the SQL that [`execute`] would run, for an operator to review or run manually. Returns
/// an empty string if no migration is pending.
pub async fn dry_run(store: &Store) -> Result<String, Error> {
    let known = known(store);
    let migrations = read_usable(&known, &mut store.database().control().await?).await?;
    let mut script = String::new();
    for known_migration in pending(&known, &migrations) {
        script.push_str(&known_migration.script(store.engine()));
    }
    let schema = store.database().options().postgres_schema();
    Ok(wrap_in_transaction(store.engine(), schema, &script))
}

fn pending<'a>(known: &'a [KnownMigration], migrations: &[Migration]) -> Vec<&'a KnownMigration> {
    select(known, migrations, |state| state == MigrationState::Pending)
}

/// Returns the known migrations whose state satisfies `predicate`. `migrations` must be the result
/// of [`compare`] for `known`.
fn select<'a>(
    known: &'a [KnownMigration],
    migrations: &[Migration],
    predicate: fn(MigrationState) -> bool,
) -> Vec<&'a KnownMigration> {
    let pairs = known.iter().zip(migrations);
    let selected = pairs.filter(|(_, migration)| predicate(migration.state));
    selected.map(|(known, _)| known).collect()
}

/// Returns the indexes of the application schemas whose tables must be filled from the existing
/// vault states after the given migrations.
fn schemas_to_backfill(versions: &[&KnownMigration]) -> Vec<usize> {
    let schemas = versions.iter().filter_map(|known| known.backfill_schema);
    let mut schemas: Vec<usize> = schemas.collect();
    // The migrations of one schema are adjacent.
    schemas.dedup();
    schemas
}

/// Returns whether the vault is so small that a [`Backfill`] needs only one page for each table.
pub async fn is_backfill_short(store: &Store) -> Result<bool, Error> {
    let sql = "SELECT idx FROM vault_states LIMIT 1 OFFSET $1";
    let rows = store.fetch_rows("sizing a backfill", sql, values![backfill::PAGE_SIZE]);
    Ok(rows.await?.is_empty())
}

/// Fills newly migrated application tables with rows for the existing vault states, page by page.
/// It can be interrupted at any point, and the next run then starts again from the first state.
/// The tables also stay marked as incomplete if an instance acquires the lease meanwhile.
///
/// A clone keeps the position. To repeat a page that cannot be read or committed, continue with a
/// clone from before that page.
#[derive(Debug, Clone)]
pub struct Backfill {
    store: Store,
    schemas: Arc<Schemas>,
    remaining: Vec<TableScan>,
    last_generation: i64,
    is_final: bool,
}

impl Backfill {
    /// Finds the application tables that still lack rows for existing vault states (usually none).
    pub async fn new(store: &Store) -> Result<Self, Error> {
        let needs_backfill = |state| matches!(state, MigrationState::BackfillPending(_));
        let written = store.settled_schemas().await;
        // The store may switch to other schemas at any time.
        let fixed =
            store.with_schemas(written.mapped.iter().map(|it| it.schema.clone()).collect())?;
        let migrations = status(&fixed).await?;
        let schemas = schemas_to_backfill(&select(&known(&fixed), &migrations, needs_backfill));
        let mut control = store.database().control().await?;
        Ok(Self {
            store: store.clone(),
            schemas: written,
            remaining: schemas.into_iter().map(TableScan::new).collect(),
            last_generation: backfill::last_generation(&mut control).await?,
            is_final: true,
        })
    }

    /// Logs the tables that lack rows.
    pub fn log(&self) {
        for scan in &self.remaining {
            info!(
                table = self.schemas.mapped[scan.schema].table.name,
                "backfilling an application table from the vault, because it may lack rows"
            );
        }
    }

    /// Returns the schemas with which it fills the tables.
    pub fn schemas(&self) -> Vec<MappedSchema> {
        self.schemas.mapped.iter().map(|it| it.schema.clone()).collect()
    }

    /// Returns whether no table lacks rows.
    pub fn is_empty(&self) -> bool {
        self.remaining.is_empty()
    }

    /// Leaves the tables marked as incomplete, because an instance of an older release still records
    /// states without filling them.
    #[must_use]
    pub fn provisional(mut self) -> Self {
        self.is_final = false;
        self
    }

    /// Returns a unit of work after which releases with older application schemas fail
    /// [`check_current`]. Commit it before checking that none of them is running.
    pub fn exclude_older_releases(&self) -> UnitOfWork {
        compatibility::exclude_older_schemas(&self.schemas)
    }

    /// Returns the next page of rows to write to the application tables being filled, or `None`
    /// when all are complete or the store has switched to other schemas. The caller must commit each result before requesting the next.
    pub async fn next_unit(&mut self) -> Result<Option<UnitOfWork>, Error> {
        let is_current = Arc::ptr_eq(&self.schemas, &self.store.written_schemas());
        let Some(scan) = self.remaining.last_mut().filter(|_| is_current) else {
            return Ok(None);
        };
        let mut reader = self.store.reader().await?;
        let mut page = scan.next_page(&self.schemas, &mut reader).await?;
        if page.is_last {
            self.remaining.pop();
        }
        page.is_last &= self.is_final;
        page.last_generation = self.last_generation;
        Ok(Some(UnitOfWork::cleanup(Cleanup(Outdated::Mapped(page)))))
    }
}

/// Applies all pending migrations, and returns them with the state that they had
/// beforehand.
///
/// Application tables are backfilled from the states already in the vault, including tables that a
/// script created. If an instance is active, the backfill is left to the next instance that takes
/// over, because an older release keeps recording states without writing the new tables or columns.
pub async fn execute(store: &Store) -> Result<Vec<Migration>, Error> {
    execute_with(store, true).await
}

/// Like [`execute`], but always leaves the backfill to an instance. The node can run with its
/// previous application schemas until then, so use this for packages that are not installed yet.
pub async fn execute_without_backfill(store: &Store) -> Result<Vec<Migration>, Error> {
    execute_with(store, false).await
}

async fn execute_with(store: &Store, may_backfill: bool) -> Result<Vec<Migration>, Error> {
    let mut connection = store.database().connect(ConnectionPurpose::Migrate).await?;
    let migrated = migrate(store, &mut connection, may_backfill).await;
    // Close the connection after a failure too. A connection that is only dropped keeps the lock
    // until the server notices.
    connection.close().await;
    migrated.map_err(|error| map_privilege_error(store, error))
}

/// Converts a missing-privilege error into one that explains how to migrate as a privileged user.
fn map_privilege_error(store: &Store, error: Error) -> Error {
    // PostgreSQL's `insufficient_privilege`.
    if let Error::Database { source, .. } = &error
        && source.code() == Some("42501")
    {
        return Error::Schema(SchemaError::NotAllowed {
            reason: source.to_string(),
            command_args: store.command_args().to_owned(),
        });
    }
    error
}

/// Starts the migration transaction, and creates `quorate_migrations` if necessary.
async fn lock_and_prepare(store: &Store, connection: &mut Connection) -> Result<(), Error> {
    lock(store, connection).await?;
    let created = connection.script(MIGRATIONS_TABLE).await;
    created.context("migrating the schema")
}

/// Runs the pending migrations on `connection`, which must not be reused after a failure.
async fn migrate(
    store: &Store,
    connection: &mut Connection,
    may_backfill: bool,
) -> Result<Vec<Migration>, Error> {
    lock_and_prepare(store, connection).await?;
    let operation = "migrating the schema";
    let known = known(store);
    let mut migrations = read_usable(&known, connection).await?;
    let pending = pending(&known, &migrations);
    if store.engine() == Engine::Postgres
        && pending.first().is_some_and(|first| first.component != CORE)
        && has_active_instance(connection).await?
    {
        let sql = "SELECT CAST(pg_advisory_lock(CAST($1 AS INTEGER), hashtext($2)) AS TEXT)";
        connection.fetch_one(operation, sql, lock_key(store)).await?;
        connection.commit().await.context(operation)?;
        online::apply(&pending, connection).await?;
        // A connection pooler may keep the session.
        connection.script("SELECT pg_advisory_unlock_all()").await.context(operation)?;
        migrations.retain(|migration| migration.state == MigrationState::Pending);
        return Ok(migrations);
    }
    compatibility::coordinate_with_instances(&pending, connection).await?;
    for known_migration in pending {
        known_migration.log();
        let script = known_migration.script(store.engine());
        connection.script(&script).await.context(operation)?;
    }
    let incomplete = select(&known, &migrations, MigrationState::is_incomplete);
    let mut backfills = may_backfill && !has_active_instance(connection).await?;
    if backfills && !incomplete.is_empty() {
        // No instance may become active and record states during the backfill.
        crate::row_locks::exclude_writers(connection).await?;
        backfills = !has_active_instance(connection).await?;
    }
    if backfills {
        for schema in schemas_to_backfill(&incomplete) {
            backfill::backfill_table(&store.written_schemas(), connection, schema).await?;
        }
    }
    fail::fail_point!("migration::before_commit");
    let committed = connection.commit().await;
    committed.context("committing the migration")?;
    fail::fail_point!("migration::after_commit");
    migrations.retain(|migration| match migration.state {
        MigrationState::BackfillPending(_) => backfills,
        state => state == MigrationState::Pending,
    });
    Ok(migrations)
}

/// Returns whether any unreleased lease has a recent heartbeat, which means that an instance may be
/// active.
async fn has_active_instance(connection: &mut Connection) -> Result<bool, Error> {
    let sql = "SELECT resource FROM leases WHERE released = 0 AND renewed_at > {now} - $1 LIMIT 1";
    let operation = "checking for active instances";
    let active = connection.fetch_one(operation, sql, values![ACTIVE_HEARTBEAT_MICROS]);
    Ok(active.await?.is_some())
}

/// Starts the migration transaction and takes the lock that prevents concurrent migrations.
async fn lock(store: &Store, connection: &mut Connection) -> Result<(), Error> {
    let operation = "locking the database for the migration";
    let locked = |holder| {
        Error::Schema(SchemaError::Locked { holder, command_args: store.command_args().to_owned() })
    };
    match connection.begin().await {
        Err(error)
            if connection.engine() == Engine::Sqlite && error.class() == ErrorClass::Temporary =>
        {
            return Err(locked("a process that writes to the database file".into()));
        }
        other => other.context(operation)?,
    }
    if connection.engine() == Engine::Sqlite {
        return Ok(());
    }
    let sql = "SELECT CAST(pg_try_advisory_xact_lock(CAST($1 AS INTEGER), hashtext($2)) AS TEXT)";
    if let Some(row) = connection.fetch_one(operation, sql, lock_key(store)).await?
        && row.text(0)? == "true"
    {
        return Ok(());
    }
    let holders = connection.fetch(operation, LOCK_HOLDERS, lock_key(store));
    let mut names = Vec::new();
    for row in holders.await? {
        names.push(format!("session {} since {}", row.int(0)?, row.text(1)?));
    }
    Err(locked(names.join(", ")))
}

/// Selects the PID and transaction start time of the sessions that hold the migration lock.
/// PostgreSQL hides the start time of other users' sessions.
const LOCK_HOLDERS: &str = "SELECT CAST(a.pid AS BIGINT),
        COALESCE(CAST(a.xact_start AS TEXT), 'a time that this user may not see')
    FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid
    WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 2 AND l.classid = CAST($1 AS OID)
      AND CAST(CAST(l.objid AS BIGINT) AS BIT(32)) = CAST(hashtext($2) AS BIT(32))
          AND a.datname = current_database()";

fn lock_key(store: &Store) -> Vec<Value> {
    let schema = store.database().options().postgres_schema();
    values![LOCK_KEY, schema.unwrap_or_default()]
}

/// Terminates the sessions that hold the migration lock, which rolls back their migrations, and
/// returns their number.
///
/// On SQLite, this does nothing. The lock is held by a running process, which the operator must
/// stop.
pub async fn release_lock(store: &Store) -> Result<u64, Error> {
    let operation = "releasing the migration lock";
    if store.engine() == Engine::Sqlite {
        return Ok(0);
    }
    let mut connection = store.database().control().await?;
    let holders = connection.fetch(operation, LOCK_HOLDERS, lock_key(store)).await?;
    for row in &holders {
        let pid = row.int(0)?;
        let sql = "SELECT CAST(pg_terminate_backend(CAST($1 AS INTEGER)) AS TEXT)";
        connection.fetch_one(operation, sql, values![pid]).await?;
    }
    Ok(holders.len() as u64)
}

#[cfg(test)]
mod tests {
    use quorate_ledger::schema::NODE_RELATIONS;

    use super::{core_sql, core_tables};

    #[test]
    fn applications_cannot_claim_a_table_or_index_of_the_node() {
        let sql = core_sql();
        let statements = sql.lines().filter(|line| line.starts_with("CREATE "));
        let indexes = statements.filter_map(|line| line.split_once(" INDEX ")?.1.split(' ').next());
        let mut relations = core_tables();
        relations.extend(indexes);
        relations.push("quorate_migrations");
        relations.sort_unstable();
        assert_eq!(relations, NODE_RELATIONS);
    }
}
