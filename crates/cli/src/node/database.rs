//! `quorate database`: inspects and migrates the schema of a node's database, and exports the RPC
//! audit log and a notary's spent states.
//!
//! On SQLite, a migration is rejected while the node is running. The audit log can be read at any time.

use std::io::{self, BufWriter, ErrorKind, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use quorate_flow::App;
use quorate_ledger::{StateRef, Timestamp};
use quorate_node::cordapps::required_schemas;
use quorate_node_admin::notary::{SpentReader, find_spent_state};
use quorate_node_config::{DatabaseConfiguration, NodeConfiguration};
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::{Secret, in_use};
use quorate_storage::migrate::{self, Migration, MigrationState};
use quorate_storage::{
    Engine, Error as StoreError, RpcAuditFilter, RpcAuditRecord, SchemaError, SpentState, Store,
};
use serde_json::json;

use super::apps;
use super::configuration::NodeLocation;
use crate::exit::Exit;
use crate::password_file;
use crate::progress::Progress;
use crate::shell::output::escape_controls;

/// Inspect and migrate a node's database, and read the RPC audit log
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    location: NodeLocation,
    /// Connect as this database user, who may change the schema, instead of the node's user
    #[arg(long, global = true, requires = "db_admin_password_file")]
    db_admin_user: Option<String>,
    /// File whose first line is the password of --db-admin-user
    #[arg(long, global = true, requires = "db_admin_user")]
    db_admin_password_file: Option<PathBuf>,
    /// Database to operate on
    #[arg(long, global = true, value_enum, ignore_case = true, default_value_t)]
    mode: Mode,
    #[command(subcommand)]
    command: Command,
}

/// Selects one of the databases in a node's configuration.
#[derive(Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
enum Mode {
    /// The node's own database
    #[default]
    #[value(name = "NODE")]
    Node,
    /// The database that a notary's workers share (notary.jpa.dataSourceProperties)
    #[value(name = "JPA_NOTARY")]
    Notary,
}

#[derive(Subcommand)]
enum Command {
    /// List the migrations and their status. Exits with code 3 if any are pending
    Status {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Create or upgrade the tables: apply all pending migrations
    ///
    /// The node may keep running: the command refuses a migration that the running release cannot work with.
    /// If no instance is active, all migrations are applied in one transaction, and the applications' new
    /// tables are backfilled.
    Migrate {
        /// Print the SQL of the pending migrations without running it
        #[arg(long)]
        dry_run: bool,
        /// First terminate a hung migration that holds the migration lock. Its changes are rolled back
        #[arg(long, conflicts_with = "dry_run")]
        take_over: bool,
    },
    /// Print the RPC audit log, which is recorded if auditService.eventsToRecord is RPC or ALL
    RpcAudit(AuditSelection),
    /// Print and check the states that the notary has recorded as spent. Exits with code 1 if a
    /// consuming transaction is missing
    SpentStates {
        /// Print only this state, given as TRANSACTION(INDEX). Exits with code 3 if it is unspent
        #[arg(long)]
        state: Option<StateRef>,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Run a read-only SELECT statement and print each row as a JSON object on its own line
    #[command(visible_alias = "jdbc")]
    Query {
        /// SQL statement, such as "select status, count(*) from flows group by status"
        sql: String,
        /// Maximum number of rows to print
        #[arg(long, default_value_t = 1_000)]
        limit: u32,
    },
}

/// Filters for the RPC audit log.
#[derive(Args)]
struct AuditSelection {
    /// Only calls recorded at or after this time, such as 2026-01-31T09:30:00Z
    #[arg(long, value_name = "TIME")]
    from: Option<Timestamp>,
    /// Only calls recorded before this time
    #[arg(long, value_name = "TIME")]
    until: Option<Timestamp>,
    /// Only calls by this user
    #[arg(long)]
    user: Option<String>,
    /// Only calls of this operation, such as startFlow
    #[arg(long)]
    action: Option<String>,
    /// Print one JSON object per line
    #[arg(long)]
    json: bool,
}

/// Number of audit records or spent states that are read per query.
const PAGE_SIZE: u32 = 1_000;

pub(crate) async fn run(arguments: Arguments, apps: Vec<Arc<dyn App>>) -> Result<ExitCode> {
    let (store, has_new_packages) = open_store(&arguments, apps).await?;
    let result = run_with_store(&arguments, &store, has_new_packages).await;
    store.close().await;
    result
}

/// Terminates a hung migration.
async fn release_lock(store: &Store) -> Result<()> {
    let terminated = migrate::release_lock(store).await?;
    if store.engine() == Engine::Sqlite {
        show!(
            "Only a running process can lock a SQLite file. Stop that process to release the lock."
        );
    } else if terminated == 0 {
        show!("No migration holds the lock of {}.", store.name());
    } else {
        show!("Terminated {terminated} migration(s). Their changes were rolled back.");
    }
    Ok(())
}

async fn run_with_store(
    arguments: &Arguments,
    store: &Store,
    has_new_packages: bool,
) -> Result<ExitCode> {
    match &arguments.command {
        Command::Status { json: true } => return print_status_json(store).await,
        Command::Status { json: false } => return print_status(store).await,
        Command::Migrate { dry_run: true, .. } => {
            let script = migrate::dry_run(store).await?;
            if script.is_empty() {
                eprintln!("No migrations are pending in {}.", store.name());
            } else {
                crate::print(&script)?;
            }
        }
        Command::Migrate { take_over, .. } => {
            // A terminated session keeps the lock until it has exited.
            let is_releasing = |error: &StoreError| {
                *take_over && matches!(error, StoreError::Schema(SchemaError::Locked { .. }))
            };
            let execute = || async {
                match has_new_packages {
                    true => migrate::execute_without_backfill(store).await,
                    false => migrate::execute(store).await,
                }
            };
            let applied = in_use::retry(is_releasing, execute).await?;
            show!("Database: {}", store.name());
            if applied.is_empty() {
                show!("No migrations were pending.");
            } else {
                let width = component_width(&applied);
                for migration in &applied {
                    let suffix = match migration.state {
                        MigrationState::BackfillPending(_) => " (applied earlier, backfilled now)",
                        _ => "",
                    };
                    show!(
                        "  {:<width$} {:>3}  {}{suffix}",
                        migration.component,
                        migration.version,
                        migration.description
                    );
                }
                show!("Done: {} applied.", applied.len());
            }
            if has_new_packages {
                show!(
                    "The node installs the new packages and fills their tables when it is active."
                );
            } else if migrate::check_backfilled(store).await.is_err() {
                show!(
                    "An instance of the node is active, or was until recently. The \
                     application tables will be backfilled when an instance next becomes \
                     active."
                );
            }
        }
        Command::RpcAudit(selection) => {
            migrate::check_current(store).await?;
            if !print_rpc_audit(selection, store).await? {
                eprintln!(
                    "{} has no matching audit records. RPC calls are recorded only if \
                     node.conf sets enterpriseConfiguration.auditService.eventsToRecord = \
                     RPC.",
                    store.name()
                );
            }
        }
        Command::SpentStates { state, json } => {
            migrate::check_current(store).await?;
            return match state {
                Some(state) => print_spent_state(state, *json, store).await,
                None => print_spent_states(*json, store).await,
            };
        }
        Command::Query { sql, limit } => {
            let mut out = BufWriter::new(io::stdout());
            for row in store.ad_hoc_query(sql, *limit).await? {
                writeln!(out, "{row}")?;
            }
            out.flush()?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_status_json(store: &Store) -> Result<ExitCode> {
    let migrations = migrate::status(store).await?;
    let checked = migrate::check_current(store).await;
    crate::print_json(&json!({
        "database": store.name(),
        "current": checked.is_ok(),
        "migrations": Vec::from_iter(migrations.iter().map(migration_json)),
    }))?;
    match checked {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(StoreError::Schema(SchemaError::NotCurrent { .. })) => Ok(Exit::Incomplete.into()),
        Err(error) => Err(error.into()),
    }
}

fn migration_json(migration: &Migration) -> serde_json::Value {
    let (state, applied_at) = match migration.state {
        MigrationState::Applied(at) => ("applied", Some(at)),
        MigrationState::BackfillPending(at) => ("backfillPending", Some(at)),
        MigrationState::Pending => ("pending", None),
        MigrationState::Changed => ("changed", None),
        MigrationState::Unknown(at) => ("unknown", Some(at)),
    };
    json!({
        "component": migration.component,
        "version": migration.version,
        "description": migration.description,
        "state": state,
        "appliedAt": applied_at,
    })
}

async fn print_status(store: &Store) -> Result<ExitCode> {
    let migrations = migrate::status(store).await?;
    let location_flags = store.command_args();
    show!("Database: {}", store.name());
    print_table(&migrations);
    let states = || migrations.iter().map(|migration| &migration.state);
    let pending = states().filter(|state| **state == MigrationState::Pending).count();
    if let Err(error) = migrate::check_current(store).await {
        if !matches!(error, StoreError::Schema(SchemaError::NotCurrent { .. })) {
            return Err(error.into());
        }
        show!(
            "{pending} missing: view them with `quorate database migrate --dry-run{location_flags}`, \
             apply them with `quorate database migrate{location_flags}`."
        );
        return Ok(Exit::Incomplete.into());
    }
    show!("The schema is current.");
    if states().any(|state| matches!(state, MigrationState::BackfillPending(_))) {
        show!(
            "The node backfills the marked tables when it becomes active. To backfill them now, \
             run `quorate database migrate{location_flags}` while no instance is active."
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the matching RPC audit records, oldest first. Reads them in pages, because there may be
/// millions. Returns whether any record matched.
async fn print_rpc_audit(selection: &AuditSelection, store: &Store) -> Result<bool> {
    let filter = RpcAuditFilter {
        from: selection.from,
        until: selection.until,
        username: selection.user.clone(),
        action: selection.action.clone(),
    };
    let mut out = BufWriter::new(io::stdout());
    let mut after = None;
    let mut found = false;
    loop {
        let page = store.rpc_audit(&filter, after, PAGE_SIZE).await?;
        found |= !page.is_empty();
        for record in &page {
            let line = if selection.json {
                audit_json(record).to_string()
            } else {
                format_audit_record(record)
            };
            match writeln!(out, "{line}") {
                // The reader, such as `head`, has closed the pipe.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(true),
                other => other?,
            }
        }
        match page.last() {
            Some(last) if page.len() == PAGE_SIZE as usize => {
                after = Some((last.recorded_at, last.id));
            }
            _ => break,
        }
    }
    match out.flush() {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(found),
    }
}

/// Prints all of a notary's spent states and their count. Returns a failure exit code if a
/// consuming transaction is missing from the database.
async fn print_spent_states(json: bool, store: &Store) -> Result<ExitCode> {
    let progress = Progress::new();
    let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
    let reader = SpentReader::open(store, &std::env::temp_dir(), &on_progress).await?;
    drop(progress);
    let mut out = BufWriter::new(io::stdout());
    let mut after = None;
    let mut count = 0_u64;
    let mut corrupt = 0_u64;
    loop {
        let page = reader.spent_states(after, PAGE_SIZE).await?;
        for spent in &page {
            count += 1;
            corrupt += u64::from(spent.request.is_none());
            match writeln!(out, "{}", format_spent_state(spent, json)) {
                // The reader, such as `head`, has closed the pipe.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    return Ok(ExitCode::SUCCESS);
                }
                other => other?,
            }
        }
        match page.last() {
            Some(last) if page.len() == PAGE_SIZE as usize => after = Some(last.state),
            _ => break,
        }
    }
    match out.flush() {
        Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(ExitCode::SUCCESS),
        other => other?,
    }
    reader.close().await;
    eprintln!("{count} states are spent in {}.", store.name());
    if corrupt > 0 {
        eprintln!(
            "{corrupt} of them refer to transactions that are missing from the database, \
             which is corrupt or was edited."
        );
        return Ok(ExitCode::FAILURE);
    }
    Ok(ExitCode::SUCCESS)
}

async fn print_spent_state(state: &StateRef, json: bool, store: &Store) -> Result<ExitCode> {
    let progress = Progress::new();
    let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
    let found = find_spent_state(store, state, &on_progress).await?;
    drop(progress);
    let Some(spent) = found else {
        eprintln!("{state} is not recorded as spent in {}.", store.name());
        return Ok(Exit::Incomplete.into());
    };
    show!("{}", format_spent_state(&spent, json));
    Ok(match spent.request {
        Some(_) => ExitCode::SUCCESS,
        None => ExitCode::FAILURE,
    })
}

fn format_spent_state(spent: &SpentState, json: bool) -> String {
    let state = &spent.state;
    let consumed_by = &spent.consumed_by;
    match (json, &spent.request) {
        (true, request) => json!({
            "state": state,
            "consumedBy": consumed_by,
            "requester": request.as_ref().map(|(requester, _)| requester),
            "committedAt": request.as_ref().map(|(_, at)| at),
        })
        .to_string(),
        (false, Some((requester, at))) => {
            format!("{at}  {state}  by {consumed_by}  for {requester}")
        }
        (false, None) => {
            format!("MISSING  {state}  by {consumed_by}, which is not in the database")
        }
    }
}

/// Converts an audit record to JSON, using Corda's field names.
fn audit_json(record: &RpcAuditRecord) -> serde_json::Value {
    json!({
        "invocationtime": record.recorded_at,
        "invocationid": call_id(record),
        "username": record.username,
        "interface": record.interface,
        "action": record.action,
        "parameters": record.parameters,
        "allowed": record.allowed,
    })
}

fn format_audit_record(record: &RpcAuditRecord) -> String {
    let allowed = if record.allowed { "allowed" } else { "REJECTED" };
    let id = call_id(record);
    format!(
        "{}  {id}  {allowed}  {}  {}  {}({})",
        record.recorded_at, record.username, record.interface, record.action, record.parameters
    )
}

fn call_id(record: &RpcAuditRecord) -> String {
    let id = u128::from_be_bytes(record.id);
    format!("{id:032x}")
}

fn load_configuration(arguments: &Arguments) -> Result<NodeConfiguration> {
    arguments.location.load_configuration(OnUnknownKeys::default())
}

/// Returns the configuration of the node's or the notary's shared database, as `mode` selects.
fn select_database(
    configuration: &NodeConfiguration,
    mode: Mode,
) -> Result<&DatabaseConfiguration> {
    let notary = configuration.notary.as_ref();
    match mode {
        Mode::Node => Ok(&configuration.database),
        Mode::Notary => notary.and_then(|notary| notary.shared_database.as_ref()).context(
            "the configuration has no notary.jpa.dataSourceProperties; omit --mode to \
                 use the node's own database",
        ),
    }
}

/// Opens the selected database. Also returns whether its schemas include those of packages in
/// `cordapps/` that are not installed yet.
async fn open_store(arguments: &Arguments, apps: Vec<Arc<dyn App>>) -> Result<(Store, bool)> {
    let configuration = load_configuration(arguments)?;
    let database = select_database(&configuration, arguments.mode)?;
    let mut options = database.store_options();
    if matches!(arguments.command, Command::SpentStates { .. })
        && configuration.notary_ordering().is_none()
        && !configuration.holds_spent_states(&options)
    {
        bail!(
            "this database has no record of spent states; run the command on a notary, with \
             --mode JPA_NOTARY if its workers share a database"
        );
    }
    if let Some(user) = &arguments.db_admin_user {
        if database.url.engine() == Engine::Sqlite {
            bail!("--db-admin-user does not apply to SQLite, which has no users");
        }
        options.user = Some(user.clone());
    }
    if let Some(file) = &arguments.db_admin_password_file {
        let password = password_file::read(file)?;
        options.password = Some(Secret::new(password.as_str()));
    }
    let store = Store::connect(options, Vec::new()).await?;
    // This comes before the first query, which the hung migration's table locks could block.
    if matches!(arguments.command, Command::Migrate { take_over: true, .. }) {
        release_lock(&store).await?;
    }
    let is_migration =
        matches!(arguments.command, Command::Status { .. } | Command::Migrate { .. });
    // The shared notary database has no application tables.
    if arguments.mode == Mode::Notary || !is_migration {
        return Ok((store, false));
    }
    let linked = apps::installed(&configuration, apps);
    let required = required_schemas(&configuration, &linked, &store).await?;
    for package in required.rejected {
        eprintln!("{}", escape_controls(&format!("Ignoring {}: {}", package.file, package.reason)));
    }
    Ok((store.with_schemas(required.schemas)?, required.has_new_packages))
}

fn component_width(migrations: &[Migration]) -> usize {
    let component = |migration: &Migration| migration.component.len();
    migrations.iter().map(component).max().unwrap_or_default()
}

fn print_table(migrations: &[Migration]) {
    let width = component_width(migrations);
    for migration in migrations {
        let state = match migration.state {
            MigrationState::Applied(at) => format!("applied {at}"),
            MigrationState::BackfillPending(at) => format!("applied {at}, backfill pending"),
            MigrationState::Pending => "MISSING".to_owned(),
            MigrationState::Changed => "DIFFERENT from this binary's".to_owned(),
            MigrationState::Unknown(at) => format!("applied {at}, unknown to this binary"),
        };
        show!(
            "  {:<width$} {:>3}  {state:<38}  {}",
            migration.component,
            migration.version,
            migration.description
        );
    }
}
