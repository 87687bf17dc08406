//! Tests schema migrations, backfills and their errors.

use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_storage::migrate::{self, Backfill, MigrationState};
use quorate_storage::{Engine, Error, SchemaError, Store, lease};
use rstest::rstest;

use crate::support::*;

fn schema_error(error: Error) -> SchemaError {
    match error {
        Error::Schema(error) => error,
        other => panic!("{other}"),
    }
}

async fn assert_all_pending(store: &Store) {
    let status = migrate::status(store).await.unwrap();
    assert!(status.iter().all(|m| m.state == MigrationState::Pending));
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn empty_database_is_migrated_once(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    let error = migrate::check_current(&store).await.unwrap_err();
    assert!(
        error
            .to_string()
            .contains("quorate database execute-migration"),
        "{error}"
    );
    let SchemaError::NotCurrent { pending, .. } = schema_error(error) else {
        panic!()
    };
    assert_eq!(
        pending,
        [
            "quorate 1",
            "quorate 2",
            "quorate 3",
            "quorate 4",
            "app:coin 1",
            "app:coin 2"
        ]
    );
    let script = migrate::dry_run(&store).await.unwrap();
    assert!(
        script.contains("CREATE TABLE vault_states")
            && script.contains("\"coin_states_by_currency\""),
        "{script}"
    );
    assert_all_pending(&store).await;

    // Of two concurrent runs, one migrates. The other waits, reports the lock or finds nothing to
    // do.
    let (one, two) = tokio::join!(migrate::execute(&store), migrate::execute(&store));
    let done: Vec<usize> = [one, two]
        .into_iter()
        .flatten()
        .map(|migrations| migrations.len())
        .collect();
    assert!(done == [6] || done == [6, 0] || done == [0, 6], "{done:?}");
    migrate::check_current(&store).await.unwrap();
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    assert_eq!(migrate::dry_run(&store).await.unwrap(), "");
    assert_eq!(migrate::release_lock(&store).await.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn release_lock_terminates_hung_migration() {
    let db = database(Engine::Postgres).await;
    let store = db.empty_store().await;
    // Hold the migration lock of the default schema.
    let hanging = db.session(
        "BEGIN; SELECT pg_advisory_xact_lock(1364545362, hashtext('')); SELECT pg_sleep(600)",
    );
    let holder = loop {
        if let Err(error) = migrate::execute(&store).await {
            let SchemaError::Locked { holder, .. } = schema_error(error) else {
                panic!()
            };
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
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn dry_run_script_migrates_database(#[case] engine: Engine) {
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
#[case(Engine::Sqlite, true)]
#[case(Engine::Sqlite, false)]
#[case(Engine::Postgres, true)]
#[case(Engine::Postgres, false)]
#[tokio::test(flavor = "multi_thread")]
async fn application_script_runs_before_or_after_core_migrations(
    #[case] engine: Engine,
    #[case] before: bool,
) {
    let mut db = database(engine).await;
    db.options.schema = Some("party_b".into());
    let store = db.empty_store().await;
    let schema = db.options.postgres_schema();
    let script = migrate::application_sql(engine, schema, vec![coins()]).unwrap();
    if before {
        db.run_sql(&script).await;
        let rest = migrate::dry_run(&store).await.unwrap();
        assert!(!rest.contains("coin_states"), "{rest}");
        db.run_sql(&rest).await;
    } else {
        let bare = db.store_with(Vec::new()).await;
        migrate::execute(&bare).await.unwrap();
        db.run_sql(&script).await;
    }
    migrate::check_current(&store).await.unwrap();
    let node = node(&db).await;
    node.issue("USD", &[1]).await;
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn incompatible_migration_history_is_rejected(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let row = |component: &str, version: u32| {
        format!(
            "INSERT INTO quorate_migrations VALUES ('{component}', {version}, 'x', 'from elsewhere', 1)"
        )
    };
    // Migrations of an uninstalled application are ignored.
    db.run_sql(&row("app:gone", 1)).await;
    migrate::check_current(&store).await.unwrap();
    db.run_sql(&row("app:coin", 3)).await;
    let error = schema_error(migrate::check_current(&store).await.unwrap_err());
    assert_eq!(
        error,
        SchemaError::Newer {
            component: "app:coin".into(),
            found: 3,
            known: 2
        }
    );
    assert!(migrate::execute(&store).await.is_err());
    db.run_sql("DELETE FROM quorate_migrations WHERE component = 'app:coin' AND version = 3")
        .await;
    db.run_sql(&row("quorate", 999)).await;
    let error = schema_error(migrate::check_current(&store).await.unwrap_err());
    assert!(
        matches!(error, SchemaError::Newer { found: 999, .. }),
        "{error}"
    );
    db.run_sql("DELETE FROM quorate_migrations WHERE version = 999")
        .await;
    db.run_sql("UPDATE quorate_migrations SET checksum = 'other' WHERE component = 'quorate'")
        .await;
    let error = schema_error(migrate::check_current(&store).await.unwrap_err());
    assert_eq!(
        error,
        SchemaError::Changed {
            component: "quorate".into(),
            version: 1
        }
    );
    assert!(migrate::execute(&store).await.is_err());
}

/// A failed migration is rolled back.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn migration_is_atomic(#[case] engine: Engine) {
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
    grown
        .versions
        .push(SchemaChange::AddColumn(Column::nullable(
            "double",
            ColumnKind::BigInt,
        )));
    grown.map = |state| {
        let amount = amount(state);
        Some(vec![
            amount.into(),
            "USD".into(),
            quorate_ledger::schema::ColumnValue::Null,
            (2 * amount).into(),
        ])
    };
    let late = MappedSchema {
        name: "late",
        table: "late",
        ..coins()
    };
    vec![grown, late]
}

/// Counts the states found through the next release's new column and new table.
async fn count_backfilled(store: &Store) -> [u64; 2] {
    let mut found = [0; 2];
    let criteria = [
        Criteria::column("coin", "double", Cmp::Greater, 0i64),
        Criteria::column("late", "quantity", Cmp::Greater, 0i64),
    ];
    for (found, criteria) in found.iter_mut().zip(criteria) {
        let page = store.vault_query(&VaultQuery::new(criteria)).await.unwrap();
        *found = page.total;
    }
    found
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn new_columns_are_backfilled(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.issue("USD", &[5, 6]).await;
    let transaction = transaction(&[], [coin(7, "USD", &us())]);
    node.record(&transaction).await;

    let store = db.store_with(next_release()).await;
    let error = schema_error(migrate::check_current(&store).await.unwrap_err());
    let pending = ["app:coin 3", "app:late 1", "app:late 2"]
        .map(str::to_owned)
        .to_vec();
    let command_args = String::new();
    assert_eq!(
        error,
        SchemaError::NotCurrent {
            pending,
            command_args
        }
    );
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
#[case(Engine::Sqlite, true)]
#[case(Engine::Sqlite, false)]
#[case(Engine::Postgres, true)]
#[case(Engine::Postgres, false)]
#[tokio::test(flavor = "multi_thread")]
async fn manual_migration_defers_backfill(#[case] engine: Engine, #[case] serves: bool) {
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
    let pending = ["app:coin 3", "app:late 1"]
        .map(|change| format!("{change} (its table needs a backfill)"))
        .to_vec();
    let command_args = String::new();
    assert_eq!(
        unfilled,
        SchemaError::NotCurrent {
            pending,
            command_args
        }
    );
    assert_eq!(count_backfilled(&store).await, [0, 0]);

    // The instance that takes over crashes after the first batch.
    let next = with_fence(store.clone(), take_lease(&store, "b").await);
    let mut interrupted = Backfill::new(&store).await.unwrap();
    next.commit(interrupted.next_unit().await.unwrap().unwrap())
        .await;
    assert!(migrate::check_backfilled(&store).await.is_err());

    if serves {
        let next = with_fence(store.clone(), take_lease(&store, "c").await);
        let mut backfill = Backfill::new(&store).await.unwrap();
        while let Some(unit) = backfill.next_unit().await.unwrap() {
            next.commit(unit).await;
        }
    } else {
        lease::release(&store, next.writer.fence()).await.unwrap();
        let done = migrate::execute(&store).await.unwrap();
        let states: Vec<_> = done.iter().map(|migration| migration.state).collect();
        assert!(
            matches!(
                states[..],
                [
                    MigrationState::BackfillPending(_),
                    MigrationState::BackfillPending(_)
                ]
            ),
            "{done:?}"
        );
    }
    migrate::check_backfilled(&store).await.unwrap();
    assert_eq!(count_backfilled(&store).await, [601, 601]);
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    let mut backfill = Backfill::new(&store).await.unwrap();
    assert!(backfill.next_unit().await.unwrap().is_none());
}

#[tokio::test]
async fn conflicting_schemas_are_rejected() {
    let options: quorate_storage::Options = "sqlite:/nonexistent/x.db".parse().unwrap();
    let node_table = MappedSchema {
        name: "vault",
        table: "vault_locks",
        ..coins()
    };
    for schemas in [vec![coins(), coins()], vec![node_table]] {
        let error = Store::connect(options.clone(), schemas).await.unwrap_err();
        assert!(matches!(schema_error(error), SchemaError::Invalid { .. }));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn custom_schema_works_with_restricted_user() {
    let mut db = database(Engine::Postgres).await;
    let role = format!("restricted_{}", db.name);
    db.run_sql(&format!(
        "CREATE ROLE {role} LOGIN; GRANT CREATE ON DATABASE {} TO {role}",
        db.name
    ))
    .await;
    db.options.user = Some(role);
    db.options.schema = Some("party_b".into());
    let node = node(&db).await;
    node.issue("USD", &[1, 2]).await;
    assert_eq!(node.count(&VaultQuery::default()).await, 2);
    let server = db.server.clone().unwrap();
    let name = db.name.clone();
    let sql = "SELECT COUNT(*) FROM party_b.vault_states";
    let count = tokio::task::spawn_blocking(move || server.psql(&name, sql).unwrap())
        .await
        .unwrap();
    assert_eq!(count, "2");

    // A user without the rights to migrate gets a specific error.
    let role = format!("reader_{}", db.name);
    db.run_sql(&format!(
        "CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA party_b TO {role}"
    ))
    .await;
    db.options.user = Some(role);
    let rejected = migrate::execute(&db.empty_store().await).await.unwrap_err();
    let SchemaError::NotAllowed { reason, .. } = schema_error(rejected) else {
        panic!("expected a permission error");
    };
    assert_eq!(reason, "permission denied for schema party_b");
}
