//! Tests changes of an application's schema while a writer commits (decision 0073).

use quorate_ledger::schema::SchemaChange;
use quorate_storage::Engine::Postgres;
use quorate_storage::migrate;
use quorate_testkit::poll::until;

use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn commits_continue_while_an_index_is_built() {
    let db = database(Postgres).await;
    let node = node(&db).await;
    let mut indexed = coins();
    indexed.versions.push(SchemaChange::AddIndex { name: "later", columns: vec!["quantity"] });
    // The build must wait for this writer of the table, which waits for the table `go`.
    let blocker = db.session(&format!(
        "DO $$ BEGIN LOCK TABLE {} IN ROW EXCLUSIVE MODE;
         FOR attempt IN 1..3000 LOOP
             EXIT WHEN EXISTS (SELECT 1 FROM pg_tables WHERE tablename = 'go');
             PERFORM pg_sleep(0.02); END LOOP; END $$",
        indexed.table
    ));
    let is_running = async |query: &str| {
        let sql = format!(
            "SELECT 1 / COUNT(*) FROM pg_stat_activity
             WHERE datname = current_database() AND query LIKE '{query}%' AND wait_event IS NOT NULL"
        );
        db.session(&sql).await.unwrap()
    };
    until("the table is locked", async || is_running("DO").await).await;
    let upgraded = node.store.with_schemas(vec![indexed]).unwrap();
    let meanwhile = async {
        until("the build waits", async || is_running("CREATE INDEX").await).await;
        node.record(&transaction(&[], [coin(1, "GBP", &us())])).await;
        db.run_sql("CREATE TABLE go ()").await;
    };
    let (migrated, ()) = tokio::join!(migrate::execute_without_backfill(&upgraded), meanwhile);
    assert_eq!(migrated.unwrap().len(), 1);
    migrate::check_backfilled(&upgraded).await.unwrap();
    assert!(blocker.await.unwrap());
}
