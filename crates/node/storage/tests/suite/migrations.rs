//! Tests schema migrations, backfills and their errors.

use quorate_ledger::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::migrate::{self, Backfill, MigrationState};
use quorate_storage::{Engine, Error, SchemaError, Store, lease};
use quorate_testkit::assert_contains;
use rstest::rstest;

use crate::support::*;

fn schema_error(error: Error) -> SchemaError {
    match error {
        Error::Schema(error) => error,
        other => panic!("{other}"),
    }
}

async fn check_error(store: &Store) -> SchemaError {
    schema_error(migrate::check_current(store).await.unwrap_err())
}

fn not_current(pending: &[&str]) -> SchemaError {
    SchemaError::NotCurrent {
        pending: pending.iter().map(|name| (*name).to_owned()).collect(),
        command_args: String::new(),
    }
}

async fn assert_all_pending(store: &Store) {
    let status = migrate::status(store).await.unwrap();
    assert!(status.iter().all(|m| m.state == MigrationState::Pending));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn empty_database_is_migrated_once(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    let error = migrate::check_current(&store).await.unwrap_err();
    assert_contains(&error, "quorate database migrate");
    let pending = ["quorate 1", "app:coin 1", "app:coin 2"];
    assert_eq!(schema_error(error), not_current(&pending));
    let script = migrate::dry_run(&store).await.unwrap();
    assert_contains(&script, "CREATE TABLE vault_states");
    assert_contains(&script, "\"coin_states_by_currency\"");
    assert_all_pending(&store).await;

    // Of two concurrent runs, one migrates. The other waits, reports the lock or finds nothing to
    // do.
    let (one, two) = tokio::join!(migrate::execute(&store), migrate::execute(&store));
    let done: Vec<usize> = [one, two].iter().flatten().map(Vec::len).collect();
    assert!(done == [3] || done == [3, 0] || done == [0, 3], "{done:?}");
    migrate::check_current(&store).await.unwrap();
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    assert_eq!(migrate::dry_run(&store).await.unwrap(), "");
    assert_eq!(migrate::release_lock(&store).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_lock_terminates_hung_migration() {
    let db = database(Postgres).await;
    let store = db.empty_store().await;
    // Hold the migration lock of the default schema.
    let hanging = db.session(
        "BEGIN; SELECT pg_advisory_xact_lock(1364545362, hashtext('')); SELECT pg_sleep(600)",
    );
    let holder = loop {
        if let Err(error) = migrate::execute(&store).await {
            let SchemaError::Locked { holder, .. } = schema_error(error) else { panic!() };
            break holder;
        }
    };
    assert!(holder.starts_with("session "), "{holder}");
    assert_eq!(migrate::release_lock(&store).await.unwrap(), 1);
    assert!(!hanging.await.unwrap(), "its session was ended");
    migrate::execute(&store).await.unwrap();
    migrate::check_current(&store).await.unwrap();
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn dry_run_script_migrates_database(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    let script = migrate::dry_run(&store).await.unwrap();
    db.run_sql(&script).await;
    migrate::check_current(&store).await.unwrap();
    let node = node(&db).await;
    node.issue("USD", &[1]).await;
}

/// The script must work even if the session's `search_path` names another schema.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn dry_run_script_creates_application_tables_in_the_schema(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(true, false)] has_core_tables: bool,
) {
    let mut db = database(engine).await;
    if engine == Postgres {
        db.run_sql("CREATE SCHEMA party_b").await;
    }
    db.options.schema = Some("party_b".into());
    let store = db.empty_store().await;
    if has_core_tables {
        migrate::execute(&db.store_with(Vec::new()).await).await.unwrap();
    }
    db.run_sql(&migrate::dry_run(&store).await.unwrap()).await;
    migrate::check_current(&store).await.unwrap();
    let node = node(&db).await;
    node.issue("USD", &[1]).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn incompatible_migration_history_is_rejected(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let row = |component: &str, version: u32| {
        format!(
            "INSERT INTO quorate_migrations
             VALUES ('{component}', {version}, 'x', 'from elsewhere', 1)"
        )
    };
    // Migrations of an uninstalled application are ignored.
    db.run_sql(&row("app:gone", 1)).await;
    migrate::check_current(&store).await.unwrap();
    db.run_sql(&row("app:coin", 3)).await;
    let newer = SchemaError::Newer { component: "app:coin".into(), found: 3, known: 2 };
    assert_eq!(check_error(&store).await, newer);
    assert!(migrate::execute(&store).await.is_err());
    db.run_sql("DELETE FROM quorate_migrations WHERE component = 'app:coin' AND version = 3").await;
    db.run_sql(&row("quorate", 999)).await;
    let error = check_error(&store).await;
    assert!(matches!(error, SchemaError::Newer { found: 999, .. }), "{error}");
    db.run_sql("DELETE FROM quorate_migrations WHERE version = 999").await;
    db.run_sql("UPDATE quorate_migrations SET checksum = 'other' WHERE component = 'app:coin'")
        .await;
    let changed = SchemaError::Changed { component: "app:coin".into(), version: 1 };
    assert_eq!(check_error(&store).await, changed);
    assert_contains(&changed, "append new ones");
    assert!(migrate::execute(&store).await.is_err());
}

/// Development builds had other core migrations, some of which declared older builds compatible.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn database_of_a_development_build_is_refused(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    db.run_sql("UPDATE quorate_migrations SET checksum = 'other' WHERE component = 'quorate'")
        .await;
    let expected = SchemaError::Changed { component: "quorate".into(), version: 1 };
    assert_contains(&expected, "start again with an empty database");
    assert_eq!(check_error(&store).await, expected);
    for version in 2..=11 {
        let sql = format!(
            "INSERT INTO quorate_migrations VALUES ('quorate', {version}, 'other', 'other', 1)"
        );
        db.run_sql(&sql).await;
    }
    db.run_sql(
        "INSERT INTO settings
         VALUES ('oldestCompatible quorate 2', '1'), ('oldestCompatible quorate 11', '7')",
    )
    .await;
    assert_eq!(check_error(&store).await, expected);
    assert_eq!(schema_error(migrate::dry_run(&store).await.unwrap_err()), expected);
    assert_eq!(schema_error(migrate::execute(&store).await.unwrap_err()), expected);
}

/// A failed migration is rolled back.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn migration_is_atomic(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    // The last table that the migration creates already exists.
    db.run_sql("CREATE TABLE settings (x BIGINT)").await;
    migrate::execute(&store).await.unwrap_err();
    assert_all_pending(&store).await;
    db.run_sql("DROP TABLE settings").await;
    migrate::execute(&store).await.unwrap();
    migrate::check_current(&store).await.unwrap();
}

/// Returns the coin schema with an added column, and a second schema that maps the same states.
fn next_release() -> Vec<MappedSchema> {
    let mut grown = coins();
    let double = Column::nullable("double", ColumnKind::BigInt);
    grown.versions.push(SchemaChange::AddColumn(double));
    grown.map = Mapper::new(|state| {
        let amount = amount(state);
        let memo = ColumnValue::Null;
        Some(vec![amount.into(), "USD".into(), memo, (2 * amount).into()])
    });
    let late = MappedSchema { name: "late", table: "late", ..coins() };
    vec![grown, late]
}

/// Counts the states found through the next release's new column and new table.
async fn count_backfilled(store: &Store) -> [u64; 2] {
    let count = async |schema: &'static str, column: &'static str| {
        let query = VaultQuery::new(Criteria::column(schema, column, Cmp::Greater, 0i64));
        store.vault_query(&query).await.unwrap().total.unwrap()
    };
    let column = count("coin", "double");
    let table = count("late", "quantity");
    [column.await, table.await]
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn new_columns_are_backfilled(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.issue("USD", &[5, 6]).await;
    node.issue("USD", &[7]).await;

    let store = db.store_with(next_release()).await;
    let expected = not_current(&["app:coin 3", "app:late 1", "app:late 2"]);
    assert_eq!(check_error(&store).await, expected);
    assert_eq!(migrate::execute(&store).await.unwrap().len(), 3);
    // The previous release is still active. If the backfill were marked complete now, its new
    // states would be missing.
    node.issue("USD", &[8]).await;
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    assert!(migrate::check_backfilled(&store).await.is_err());
    lease::release(&store, node.writer.fence()).await.unwrap();
    assert_eq!(migrate::execute(&store).await.unwrap().len(), 2);
    migrate::check_backfilled(&store).await.unwrap();
    assert_eq!(count_backfilled(&store).await, [4, 4]);
}

/// The dry-run script does not backfill. The next active instance or the next migration run does.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn manual_migration_defers_backfill(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[values(true, false)] serves: bool,
) {
    let db = database(engine).await;
    let previous = node(&db).await;
    // More states than fit in one backfill batch.
    let amounts: Vec<i64> = (1..=600).collect();
    previous.issue("USD", &amounts).await;
    let store = db.store_with(next_release()).await;
    db.run_sql(&migrate::dry_run(&store).await.unwrap()).await;
    // The previous release keeps running, unaware of the migration.
    previous.issue("USD", &[601]).await;
    assert_eq!(migrate::dry_run(&store).await.unwrap(), "");
    migrate::check_current(&store).await.unwrap();
    let unfilled = schema_error(migrate::check_backfilled(&store).await.unwrap_err());
    let expected = not_current(&[
        "app:coin 3 (its table needs a backfill)",
        "app:late 1 (its table needs a backfill)",
    ]);
    assert_eq!(unfilled, expected);
    assert_eq!(count_backfilled(&store).await, [0, 0]);

    // The instance that takes over crashes after the first batch.
    let next = start_writer(store.clone(), "b").await;
    let mut interrupted = Backfill::new(&store).await.unwrap();
    next.commit(interrupted.next_unit().await.unwrap().unwrap()).await;
    assert!(migrate::check_backfilled(&store).await.is_err());

    if serves {
        let next = start_writer(store.clone(), "c").await;
        let mut backfill = Backfill::new(&store).await.unwrap();
        while let Some(unit) = backfill.next_unit().await.unwrap() {
            next.commit(unit).await;
        }
    } else {
        lease::release(&store, next.writer.fence()).await.unwrap();
        let done = migrate::execute(&store).await.unwrap();
        let needs_backfill = |state| matches!(state, MigrationState::BackfillPending(_));
        assert_eq!(done.len(), 2, "{done:?}");
        assert!(done.iter().all(|m| needs_backfill(m.state)), "{done:?}");
    }
    migrate::check_backfilled(&store).await.unwrap();
    assert_eq!(count_backfilled(&store).await, [601, 601]);
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    let mut backfill = Backfill::new(&store).await.unwrap();
    assert!(backfill.next_unit().await.unwrap().is_none());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn table_is_refilled_after_running_without_its_application(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let schemas = vec![coins(), next_release().remove(1)];
    let store = db.store_with(schemas).await;
    migrate::execute(&store).await.unwrap();
    let without = node(&db).await;
    without.issue("USD", &[5, 6]).await;
    migrate::check_backfilled(&without.store).await.unwrap();
    let unfilled = schema_error(migrate::check_backfilled(&store).await.unwrap_err());
    let expected = not_current(&["app:late 1 (its table needs a backfill)"]);
    assert_eq!(unfilled, expected);

    // A backfill does not count if an instance became active after it began.
    let overtaken = Backfill::new(&store).await.unwrap();
    let next = start_writer(store.clone(), "b").await;
    let repeated = Backfill::new(&store).await.unwrap();
    for (mut backfill, is_complete) in [(overtaken, false), (repeated, true)] {
        while let Some(unit) = backfill.next_unit().await.unwrap() {
            next.commit(unit).await;
        }
        assert_eq!(migrate::check_backfilled(&store).await.is_ok(), is_complete);
    }
    let query = VaultQuery::new(Criteria::column("late", "quantity", Cmp::Greater, 0i64));
    assert_eq!(store.vault_query(&query).await.unwrap().total, Some(2));
}

#[tokio::test]
async fn conflicting_schemas_are_rejected() {
    let options: quorate_storage::Options = "sqlite:/nonexistent/x.db".parse().unwrap();
    let node_table = MappedSchema { name: "vault", table: "vault_locks", ..coins() };
    for schemas in [vec![coins(), coins()], vec![node_table]] {
        let error = Store::connect(options.clone(), schemas).await.unwrap_err();
        assert!(matches!(schema_error(error), SchemaError::Invalid { .. }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_schema_works_with_restricted_user() {
    let mut db = database(Postgres).await;
    let name = db.name.clone();
    let role = format!("restricted_{}", db.name);
    let sql = format!("CREATE ROLE {role} LOGIN; CREATE SCHEMA party_b AUTHORIZATION {role}");
    db.run_sql(&sql).await;
    db.options.user = Some(role);
    db.options.schema = Some("party_b".into());
    let node = node(&db).await;
    node.issue("USD", &[1, 2]).await;
    assert_eq!(node.count(&VaultQuery::default()).await, 2);
    let server = db.server.clone().unwrap();
    let sql = "SELECT COUNT(*) FROM party_b.vault_states";
    let count = tokio::task::spawn_blocking(move || server.psql(&name, sql).unwrap());
    assert_eq!(count.await.unwrap(), "2");

    // A user without the rights to migrate gets a specific error.
    let role = format!("reader_{}", db.name);
    let sql = format!("CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA party_b TO {role}");
    db.run_sql(&sql).await;
    db.options.user = Some(role);
    let rejected = migrate::execute(&db.empty_store().await).await.unwrap_err();
    let SchemaError::NotAllowed { reason, .. } = schema_error(rejected) else {
        panic!("expected a permission error");
    };
    assert_eq!(reason, "permission denied for schema party_b");
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_and_indexes_need_distinct_names() {
    let schema = |table: &'static str, index: &'static str| {
        let index = SchemaChange::AddIndex { name: index, columns: vec!["currency"] };
        let versions = vec![coins().versions.remove(0), index];
        MappedSchema { name: table, table, versions, ..coins() }
    };
    let db = database(Sqlite).await;
    let store = db.empty_store().await;
    let check = |schemas| store.with_schemas(schemas).map(drop);
    check(vec![schema("bond", "id"), schema("bond_holder", "id")]).unwrap();
    for (schemas, name) in [
        (vec![schema("bond", "holder_id"), schema("bond_holder", "id")], "bond_holder_id"),
        (vec![schema("bond", "holder"), schema("bond_holder", "id")], "bond_holder"),
        (vec![schema("bond", "pkey")], "bond_pkey"),
    ] {
        assert_contains(&check(schemas).unwrap_err(), &format!("also has the name {name}"));
    }
}
