//! Tests changes of an application's schema while a writer commits (decision 0073).

use quorate_ledger::schema::{Column, ColumnKind, SchemaChange};
use quorate_storage::Engine::Postgres;
use quorate_storage::migrate;
use quorate_testkit::poll::until;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn commits_continue_while_an_index_is_built() {
    let index = SchemaChange::AddIndex { name: "later", columns: vec!["quantity"] };
    commit_while_migration_waits(index, "ROW EXCLUSIVE", "CREATE INDEX").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_continue_while_a_column_waits_for_a_reader() {
    let column = SchemaChange::AddColumn(Column::nullable("later", ColumnKind::BigInt));
    commit_while_migration_waits(column, "ACCESS SHARE", "ROLLBACK").await;
}

/// Holds a lock of `lock_mode` on the table. `waiting_query` is the migration's last query while it waits.
async fn commit_while_migration_waits(change: SchemaChange, lock_mode: &str, waiting_query: &str) {
    let db = database(Postgres).await;
    let node = node(&db).await;
    let needs_backfill = matches!(change, SchemaChange::AddColumn(_));
    let mut changed = coins();
    changed.versions.push(change);
    // The migration must wait for this session, which waits for the table `go`.
    let blocker = db.session(&format!(
        "DO $$ BEGIN LOCK TABLE {} IN {lock_mode} MODE;
         FOR attempt IN 1..3000 LOOP
             EXIT WHEN EXISTS (SELECT 1 FROM pg_tables WHERE tablename = 'go');
             PERFORM pg_sleep(0.02); END LOOP; END $$",
        changed.table
    ));
    let is_running = async |query: &str| {
        let sql = format!(
            "SELECT 1 / COUNT(*) FROM pg_stat_activity
             WHERE datname = current_database() AND query LIKE '{query}%' AND wait_event IS NOT NULL"
        );
        db.session(&sql).await.unwrap()
    };
    until("the table is locked", async || is_running("DO").await).await;
    let upgraded = node.store.with_schemas(vec![changed]).unwrap();
    let meanwhile = async {
        until("the migration waits", async || is_running(waiting_query).await).await;
        node.record(&transaction(&[], [coin(1, "GBP", &us())])).await;
        db.run_sql("CREATE TABLE go ()").await;
    };
    let (migrated, ()) = tokio::join!(migrate::execute_without_backfill(&upgraded), meanwhile);
    assert_eq!(migrated.unwrap().len(), 1);
    migrate::check_current(&upgraded).await.unwrap();
    assert_eq!(migrate::check_backfilled(&upgraded).await.is_err(), needs_backfill);
    assert!(blocker.await.unwrap());
}
