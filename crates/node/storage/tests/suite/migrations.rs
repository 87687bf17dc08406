//! From any schema to the one that is needed, or a refusal that says what to do.

use quorate_flow::StatesToRecord;
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_storage::migrate::{self, MigrationState};
use quorate_storage::{Engine, Error, Filling, SchemaError, Store, lease};
use rstest::rstest;

use crate::support::*;

fn schema_error(error: Error) -> SchemaError {
    match error {
        Error::Schema(error) => error,
        other => panic!("{other}"),
    }
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn an_empty_database_is_made_current_once(#[case] engine: Engine) {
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
    assert!(
        migrate::status(&store)
            .await
            .unwrap()
            .iter()
            .all(|m| m.state == MigrationState::Pending)
    );

    // Two at once: one of them does it, the other waits, is told of the lock, or finds nothing to do.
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
async fn a_migration_that_hangs_is_ended_by_an_operator() {
    let db = database(Engine::Postgres).await;
    let store = db.empty_store().await;
    // The lock of a migration in a schema without a name of its own.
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
async fn the_dry_runs_script_does_the_same(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    let script = migrate::dry_run(&store).await.unwrap();
    db.run_sql(&script).await;
    migrate::check_current(&store).await.unwrap();
    let node = node(&db).await;
    node.issue("USD", &[1]).await;
}

/// Run by somebody whose `search_path` leads elsewhere.
#[rstest]
#[case(Engine::Sqlite, true)]
#[case(Engine::Sqlite, false)]
#[case(Engine::Postgres, true)]
#[case(Engine::Postgres, false)]
#[tokio::test(flavor = "multi_thread")]
async fn an_applications_own_script_runs_before_the_nodes_and_after_it(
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
        let bare = Store::connect(db.options.clone(), Vec::new())
            .await
            .unwrap();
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
async fn foreign_histories_are_refused(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let row = |component: &str, version: u32| {
        format!(
            "INSERT INTO quorate_migrations VALUES ('{component}', {version}, 'x', 'from elsewhere', 1)"
        )
    };
    // An application that is not installed any more disturbs nobody.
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

/// A migration that breaks off has not happened.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn a_migration_happens_whole_or_not_at_all(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    // The last table of the migration is in the way.
    db.run_sql("CREATE TABLE settings (x BIGINT)").await;
    migrate::execute(&store).await.unwrap_err();
    assert!(
        migrate::status(&store)
            .await
            .unwrap()
            .iter()
            .all(|m| m.state == MigrationState::Pending)
    );
    db.run_sql("DROP TABLE settings").await;
    migrate::execute(&store).await.unwrap();
    migrate::check_current(&store).await.unwrap();
}

/// The coins' application with one more column, and another application that maps the same states.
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

/// How many states are found by what is new in the next release's tables.
async fn found_by_what_is_new(store: &Store) -> [u64; 2] {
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
async fn an_application_that_grows_finds_its_table_filled(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.issue("USD", &[5, 6]).await;
    let transaction = transaction(&[], [coin(7, "USD", &us())]);
    node.record(&transaction, StatesToRecord::OnlyRelevant)
        .await;

    let store = Store::connect(db.options.clone(), next_release())
        .await
        .unwrap();
    let error = schema_error(migrate::check_current(&store).await.unwrap_err());
    let pending = ["app:coin 3", "app:late 1", "app:late 2"]
        .map(str::to_owned)
        .to_vec();
    let place = String::new();
    assert_eq!(error, SchemaError::NotCurrent { pending, place });
    assert_eq!(migrate::execute(&store).await.unwrap().len(), 3);
    // The former release serves on. What it records now would be missing if the tables counted as filled.
    node.issue("USD", &[8]).await;
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    assert!(migrate::check_filled(&store).await.is_err());
    lease::release(&store, node.writer.fence()).await.unwrap();
    assert_eq!(migrate::execute(&store).await.unwrap().len(), 2);
    migrate::check_filled(&store).await.unwrap();
    assert_eq!(found_by_what_is_new(&store).await, [4, 4]);
}

/// The script of the dry run knows nothing of states: the next one to serve fills the tables, or the next migration.
#[rstest]
#[case(Engine::Sqlite, true)]
#[case(Engine::Sqlite, false)]
#[case(Engine::Postgres, true)]
#[case(Engine::Postgres, false)]
#[tokio::test(flavor = "multi_thread")]
async fn tables_that_grow_by_hand_are_filled_later(#[case] engine: Engine, #[case] serves: bool) {
    let db = database(engine).await;
    let former = node(&db).await;
    // More than are mapped at a time.
    let amounts: Vec<i64> = (1..=600).collect();
    former.issue("USD", &amounts).await;
    let store = Store::connect(db.options.clone(), next_release())
        .await
        .unwrap();
    db.run_sql(&migrate::dry_run(&store).await.unwrap()).await;
    // The former release serves on, and knows nothing of that.
    former.issue("USD", &[601]).await;
    assert_eq!(migrate::dry_run(&store).await.unwrap(), "");
    migrate::check_current(&store).await.unwrap();
    let unfilled = schema_error(migrate::check_filled(&store).await.unwrap_err());
    let pending = ["app:coin 3", "app:late 1"]
        .map(|change| format!("{change} (its table has yet to be filled)"))
        .to_vec();
    let place = String::new();
    assert_eq!(unfilled, SchemaError::NotCurrent { pending, place });
    assert_eq!(found_by_what_is_new(&store).await, [0, 0]);

    // Who takes over dies after the first step.
    let next = with_fence(store.clone(), take(&store, "b").await);
    let mut broken_off = Filling::new(&store).await.unwrap();
    next.commit(broken_off.next_unit().await.unwrap().unwrap())
        .await;
    assert!(migrate::check_filled(&store).await.is_err());

    if serves {
        let next = with_fence(store.clone(), take(&store, "c").await);
        let mut filling = Filling::new(&store).await.unwrap();
        while let Some(unit) = filling.next_unit().await.unwrap() {
            next.commit(unit).await;
        }
    } else {
        lease::release(&store, next.writer.fence()).await.unwrap();
        let done = migrate::execute(&store).await.unwrap();
        let states: Vec<_> = done.iter().map(|migration| migration.state).collect();
        assert!(
            matches!(
                states[..],
                [MigrationState::ToBeFilled(_), MigrationState::ToBeFilled(_)]
            ),
            "{done:?}"
        );
    }
    migrate::check_filled(&store).await.unwrap();
    assert_eq!(found_by_what_is_new(&store).await, [601, 601]);
    assert_eq!(migrate::execute(&store).await.unwrap(), []);
    let mut filling = Filling::new(&store).await.unwrap();
    assert!(filling.next_unit().await.unwrap().is_none());
}

#[tokio::test]
async fn schemas_that_collide_are_refused() {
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
async fn a_schema_of_ones_own_and_a_restricted_user_suffice() {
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
    assert_eq!(
        node.store
            .vault_query(&VaultQuery::default())
            .await
            .unwrap()
            .total,
        2
    );
    let server = db.server.clone().unwrap();
    let name = db.name.clone();
    let sql = "SELECT COUNT(*) FROM party_b.vault_states";
    let count = tokio::task::spawn_blocking(move || server.psql(&name, sql).unwrap())
        .await
        .unwrap();
    assert_eq!(count, "2");

    // Who may not migrate is told how it is done.
    let role = format!("reader_{}", db.name);
    db.run_sql(&format!(
        "CREATE ROLE {role} LOGIN; GRANT USAGE ON SCHEMA party_b TO {role}"
    ))
    .await;
    db.options.user = Some(role);
    let refused = migrate::execute(&db.empty_store().await).await.unwrap_err();
    let SchemaError::NotAllowed { reason, .. } = schema_error(refused) else {
        panic!("not a matter of rights");
    };
    assert_eq!(reason, "permission denied for schema party_b");
}
