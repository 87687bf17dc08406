//! Tests that a node vacuums its tables, and what a payment adds to its PostgreSQL database. Run the
//! measurement of the bytes with
//! `cargo test -p quorate-node --test nodes -- --ignored measure_storage --nocapture`.
//! `TEST_PAYMENTS` sets the number of payments.

use std::collections::BTreeMap;

use futures::StreamExt;
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use quorate_testkit::poll::until;

use crate::world::*;

const PAYER: &str = "PartyA";
const IN_FLIGHT: usize = 16;

const DISABLE_AUTOVACUUM: &str = "DO $$ DECLARE name TEXT; BEGIN
    FOR name IN SELECT relname FROM pg_stat_user_tables LOOP
        EXECUTE format('ALTER TABLE %I SET (autovacuum_enabled = false)', name);
    END LOOP; END $$";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for PostgreSQL's statistics"]
async fn node_vacuums_only_its_tables_that_need_it() {
    let world = TestNetwork::new(vec![node_spec(PAYER).on_postgres()]).await;
    world.start(PAYER).await.stop().await;
    let foreign_table = "CREATE TABLE reports (number BIGINT)";
    world.sql(PAYER, foreign_table).await;
    world.sql(PAYER, DISABLE_AUTOVACUUM).await;
    world.sql(PAYER, "VACUUM rpc_audit").await;
    // `journal` and `reports` have dead rows, and `rpc_audit` has outgrown its statistics.
    let fill = "INSERT INTO journal SELECT 'flow', n, '' FROM generate_series(1, 600) n;
        INSERT INTO reports SELECT generate_series(1, 600);
        DELETE FROM journal; DELETE FROM reports;
        INSERT INTO rpc_audit SELECT n, 'id', '', '', '', '', 1 FROM generate_series(1, 600) n";
    world.sql(PAYER, fill).await;

    let node = world.start(PAYER).await;
    let vacuumed = async || {
        let sql = "SELECT relname FROM pg_stat_user_tables
                   WHERE vacuum_count > CASE relname WHEN 'rpc_audit' THEN 1 ELSE 0 END
                     AND relname IN ('journal', 'reports', 'rpc_audit', 'settings')
                   ORDER BY relname";
        world.spawn_sql(PAYER, sql).await.unwrap().unwrap()
    };
    until("two tables are vacuumed", async || vacuumed().await.lines().count() >= 2).await;
    assert_eq!(vacuumed().await, "journal\nrpc_audit");
    node.stop().await;
}

/// Returns the size in bytes of each of the payer's tables and indexes.
async fn sizes(world: &TestNetwork) -> BTreeMap<String, i64> {
    let sql = "SELECT relname || ' ' || pg_table_size(oid) FROM pg_class
               WHERE relnamespace = 'public'::regnamespace AND relkind IN ('r', 'i')";
    named_numbers(world, PAYER, sql).await
}

/// Runs a query whose rows each have a name and a number, separated by a space.
async fn named_numbers(world: &TestNetwork, node: &str, sql: &str) -> BTreeMap<String, i64> {
    let rows = world.spawn_sql(node, sql).await.unwrap().unwrap();
    let rows = rows.lines().map(|row| row.trim().split_once(' ').unwrap());
    rows.map(|(name, number)| (name.to_owned(), number.parse().unwrap())).collect()
}

/// Returns the number of live entries in each index of a node, except in those of queues, streams and
/// charts, which do not grow with the ledger.
async fn index_entries(world: &TestNetwork, node: &str) -> BTreeMap<String, i64> {
    let generate = "SELECT string_agg(format('SELECT %L || count(*) FROM %I WHERE %s',
            indexrelname || ' ', relname, coalesce(pg_get_expr(indpred, indrelid), 'true')),
            ' UNION ALL ')
        FROM pg_index JOIN pg_stat_user_indexes USING (indexrelid)
        WHERE relname NOT IN ('inbox', 'outbox', 'journal', 'flow_changes')
          AND relname NOT IN ('inbound_streams', 'outbound_streams', 'activity_samples')";
    let sql = world.spawn_sql(node, generate).await.unwrap().unwrap();
    named_numbers(world, node, &sql).await
}

/// In a large database, each new entry of an index of hashes changes a page of its own. Run
/// `quorate bench growth` before you add to these lists.
#[tokio::test(flavor = "multi_thread")]
async fn payment_adds_a_fixed_number_of_index_entries() {
    const PAYMENTS: u32 = 8;
    let payer = [
        ("cash_states_by_owner", 1),
        ("cash_states_pkey", 1),
        ("distributions_peer", 1),
        ("distributions_pkey", 1),
        // A flow with a client id keeps its result.
        ("flows_client_id", 1),
        ("flows_finished", 1),
        ("flows_pkey", 1),
        ("flows_started", 1),
        ("transactions_pkey", 1),
        ("vault_consumed", 1),
        ("vault_produced", 1),
        ("vault_states_pkey", 1),
    ];
    let payee = [
        ("cash_states_by_owner", 1),
        ("cash_states_pkey", 1),
        ("distributions_peer", 1),
        ("distributions_pkey", 1),
        // These entries expire.
        ("flow_history_completed", 1),
        ("flow_history_pkey", 1),
        ("transactions_pkey", 1),
        ("vault_pool", 1),
        ("vault_produced", 1),
        // The second entry records that the payer's coin is consumed.
        ("vault_states_pkey", 2),
        ("vault_subpool", 1),
        ("vault_unconsumed", 1),
        ("vault_unconsumed_order", 1),
    ];
    let parties = [PAYER, "PartyB"].map(|name| node_spec(name).on_postgres());
    let specs = parties.into_iter().chain([node_spec("Notary").notary()]);
    let world = TestNetwork::new(specs.collect()).await;
    let nodes = world.start_all([PAYER, "PartyB", "Notary"]).await;
    let client = nodes[0].client().await;
    issue(&client, "1000").await;
    let before = [index_entries(&world, PAYER).await, index_entries(&world, "PartyB").await];
    run_payments(&client, "cash.Payment", 0, PAYMENTS).await;
    let received = async || index_entries(&world, "PartyB").await["flow_history_completed"];
    let expected = before[1]["flow_history_completed"] + i64::from(PAYMENTS);
    until("the payee's flows have finished", async || received().await >= expected).await;
    stop_all(nodes).await;

    let expected = [(PAYER, &payer[..]), ("PartyB", &payee[..])];
    for ((node, expected), before) in expected.into_iter().zip(before) {
        let after = index_entries(&world, node).await;
        let per_payment = |name: &str| (after[name] - before[name]) / i64::from(PAYMENTS);
        let added = after.keys().map(|name| (name.as_str(), per_payment(name)));
        let added = Vec::from_iter(added.filter(|(_, entries)| *entries > 0));
        assert_eq!(added, expected, "{node}");
    }
}

async fn run_payments(client: &Client, flow: &str, round: u32, count: u32) {
    let payments = futures::stream::iter(0..count);
    let pay_once = |number| async move {
        // As long as a UUID.
        let id = ClientId::new(format!("{round}-{number:034}")).unwrap();
        let started = client.start_flow_with_client_id(id, flow, payment("1", "PartyB"));
        started.await.unwrap().result(TIMEOUT).await.unwrap();
    };
    payments.for_each_concurrent(IN_FLIGHT, pay_once).await;
}

/// Prints three figures for each table and index: its growth on disk without help from autovacuum,
/// the same in the second half, when the queues and the journal have reached their working size,
/// and the size of its live rows alone.
#[allow(clippy::print_stdout, reason = "the figures are the result")]
async fn measure(flow: &str) {
    let count = std::env::var("TEST_PAYMENTS").map_or(4_000, |count| count.parse().unwrap());
    let mut specs = vec![node_spec(PAYER).on_postgres(), node_spec("PartyB")];
    specs.push(node_spec("Notary").notary());
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all([PAYER, "PartyB", "Notary"]).await;
    let client = nodes[0].client().await;
    world.sql(PAYER, DISABLE_AUTOVACUUM).await;
    for _ in 0..2 * IN_FLIGHT {
        issue(&client, "1000000").await;
    }
    run_payments(&client, flow, 0, IN_FLIGHT as u32).await;
    world.sql(PAYER, "VACUUM FULL").await;

    let start = sizes(&world).await;
    run_payments(&client, flow, 1, count / 2).await;
    let halfway = sizes(&world).await;
    run_payments(&client, flow, 2, count / 2).await;
    let grown = sizes(&world).await;
    world.sql(PAYER, "VACUUM FULL").await;
    let compacted = sizes(&world).await;

    let count = i64::from(count);
    let mut report = format!("{flow}: bytes per payment: whole run, second half, live rows\n");
    let mut totals = [0; 3];
    for name in start.keys() {
        let figures = [
            (grown[name] - start[name]) / count,
            (grown[name] - halfway[name]) / (count / 2),
            (compacted[name] - start[name]) / count,
        ];
        if figures != [0; 3] {
            report += &format!("{name:36}{figures:6?}\n");
            totals = std::array::from_fn(|column| totals[column] + figures[column]);
        }
    }
    println!("{report}{:36}{totals:6?}", "total");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_storage_of_issue_and_pay() {
    measure("cash.IssueAndPay").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_storage_of_payment_with_change() {
    measure("cash.Payment").await;
}
