//! Tests instances of one node that differ in their mode, keys, applications or release.

use std::sync::Arc;

use quorate_flow::{App, FlowRegistry};
use quorate_identity::CertificateAuthority;
use quorate_ledger::Contract;
use quorate_ledger::network::SignedNetworkParameters;
use quorate_ledger::schema::{MappedSchema, SchemaChange};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_node::NodeError;
use quorate_node_config::Mode;
use quorate_runtime::tasks::error_chain;
use quorate_storage::{Store, lease, migrate};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use rstest::rstest;
use serde_json::json;

use crate::deposits::wait_for_warning;
use crate::ledger_recovery::edit_database;
use crate::world::*;

/// An application that has only a table, with a row for every cash state.
struct Coins;

impl App for Coins {
    fn name(&self) -> &str {
        "coins"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let mut cash = quorate_cash::CashApp.schemas().remove(0);
        // Only one schema of a state type may have a selection index.
        cash.versions.retain(|change| !matches!(change, SchemaChange::SetSelectionIndex(_)));
        vec![MappedSchema { name: "coins", table: "coins", ..cash }]
    }

    fn register_flows(&self, _: &mut FlowRegistry) {}
}

/// Starts an instance of PartyA, and waits until it is active or has been refused.
async fn start(
    world: &TestNetwork,
    number: usize,
    apps: &[Arc<dyn App>],
    release: &str,
) -> Result<ActiveNode, NodeError> {
    let directory = world.instance_directory("PartyA", number);
    let started = world.launch_release("PartyA", &directory, apps.to_vec(), release);
    started.await?.wait_until_active().await
}

async fn hot_hot_network() -> TestNetwork {
    let spec = node_spec("PartyA").in_mode(Mode::HotHot);
    TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn mismatched_instances_are_refused_without_disturbing_the_node() {
    let world = hot_hot_network().await;
    let notary = world.start("Notary").await;
    let apps = world.apps("PartyA");
    let running = start(&world, 0, &apps, "1.2.3").await.unwrap();
    let client = running.client().await;
    let assert_refused = async |number, apps: &[Arc<dyn App>], release: &str, parts: [&str; 2]| {
        let started = start(&world, number, apps, release).await;
        let error = started.err().expect("the instance is refused");
        assert!(error.reason().permanent, "{error}");
        parts.iter().for_each(|part| assert_contains(&error, part));
        issue(&client, "1").await;
    };

    let releases = ["runs the release 1.4.0", "runs the release 1.2.3"];
    assert_refused(1, &apps, "1.4.0", releases).await;
    let missing = ["lacks the application 'test'", "has version 1 of"];
    assert_refused(1, &apps[..1], "1.2.3", missing).await;

    let file = world.instance_directory("PartyA", 1).join("node.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, text + "highAvailability.mode = hot-warm\n").unwrap();
    assert_refused(1, &apps, "1.2.3", ["mode hot-warm", "mode hot-hot"]).await;

    // In development mode, the instance generates new keys.
    let certificates = world.instance_directory("PartyA", 2).join("certificates");
    std::fs::remove_dir_all(certificates).unwrap();
    let store = connect_store(&world.instance_directory("PartyA", 0)).await;
    let identity = store.setting("identity").await.unwrap().unwrap();
    assert_refused(2, &apps, "1.2.3", [&identity, "the keys in this instance"]).await;

    let leases = lease::all(&store, lease::NODE_RESOURCE).await.unwrap();
    let terms = leases.iter().map(|it| (it.generation, it.released));
    assert_eq!(Vec::from_iter(terms), [(1, false)]);
    assert_eq!(balance(&client).await, 400);
    store.close().await;
    stop_all([running, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_warm_instance_does_not_take_over_from_idle_hot_cold_instance() {
    let spec = node_spec("PartyA").on_postgres().in_mode(Mode::HotCold);
    let spec = spec.with("highAvailability { updateInterval = 300s, waitInterval = 600s }");
    let world = TestNetwork::new(vec![spec]).await;
    let apps = world.apps("PartyA");
    let running = start(&world, 0, &apps, "1.2.3").await.unwrap();
    let file = world.instance_directory("PartyA", 1).join("node.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    let hot_warm = "highAvailability { mode = hot-warm, updateInterval = 1s, waitInterval = 60s }";
    std::fs::write(file, text + hot_warm).unwrap();

    // The last renewal is older than the hot-warm lease, but not than the hot-cold lease.
    let age = "UPDATE leases SET renewed_at = renewed_at - 100000000";
    world.sql("PartyA", age).await;
    let started = start(&world, 1, &apps, "1.2.3").await;
    let error = started.err().expect("the instance is refused");
    assert_contains(&error, "mode hot-cold");
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_mismatched_instances_that_start_together_becomes_active() {
    let spec = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot);
    let world = TestNetwork::new(vec![spec]).await;
    let apps = world.apps("PartyA");
    start(&world, 0, &apps, "1.2.3").await.unwrap().stop().await;
    let sessions = "FROM pg_stat_activity WHERE datname = current_database()";
    let wait_for_sessions = async |count: usize, condition: &str| {
        let sql = format!("SELECT pid {sessions} AND {condition}");
        until(condition, async || {
            let found = world.spawn_sql("PartyA", &sql).await.unwrap().unwrap();
            found.lines().count() >= count
        })
        .await;
    };

    // Both instances pass their first check, and then wait for the control row.
    let lock =
        "BEGIN; UPDATE row_locks SET name = name WHERE name = 'control'; SELECT pg_sleep(60)";
    let holder = world.spawn_sql("PartyA", lock);
    let is_holder = "wait_event = 'PgSleep'";
    wait_for_sessions(1, is_holder).await;
    let unlock = async {
        let is_waiting = "wait_event_type = 'Lock' AND application_name LIKE 'candidate%'";
        wait_for_sessions(2, is_waiting).await;
        let sql = format!("SELECT pg_terminate_backend(pid) {sessions} AND {is_holder}");
        world.sql("PartyA", &sql).await;
        holder.await.unwrap().unwrap_err();
    };
    let (one, two, ()) =
        tokio::join!(start(&world, 0, &apps, "1.2.3"), start(&world, 1, &apps, "2.0.0"), unlock);
    let (active, refused) = match (one, two) {
        (Ok(active), Err(refused)) | (Err(refused), Ok(active)) => (active, refused),
        (one, two) => panic!("the errors are {:?} and {:?}", one.err(), two.err()),
    };
    assert_contains(&refused, "runs the release 2.0.0");
    active.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_instance_refills_table_after_instance_without_it_has_left() {
    let world = hot_hot_network().await;
    let notary = world.start("Notary").await;
    let old_apps = world.apps("PartyA");
    let mut new_apps = old_apps.clone();
    new_apps.push(Arc::new(Coins));
    let new = start(&world, 0, &new_apps, "1.3.0").await.unwrap();
    let database = load_configuration(&world.instance_directory("PartyA", 0)).database;
    let store = Store::connect(database.store_options(), Coins.schemas());
    let store = store.await.unwrap();
    migrate::check_backfilled(&store).await.unwrap();

    let old = start(&world, 1, &old_apps, "1.2.3").await.unwrap();
    issue(&old.client().await, "1").await;
    assert!(migrate::check_backfilled(&store).await.is_err());

    // A page has 500 states, so the backfill stops in the middle of its second page.
    let damage = "CREATE TABLE intact AS SELECT state FROM vault_states;
        WITH RECURSIVE copies (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM copies WHERE n < 599)
        INSERT INTO vault_states (tx_id, idx, state_type, contract, notary, state, participants,
            status, produced_seq, recorded_at)
        SELECT tx_id, n, state_type, contract, notary, state, participants,
            status, produced_seq + n, recorded_at
        FROM vault_states CROSS JOIN copies;
        UPDATE vault_states SET state = x'00' WHERE idx = 550";
    edit_database(&world, "PartyA", damage).await;
    old.stop().await;
    wait_for_warning(&new, "backfill-failing", true).await;

    // The damage moves to the first page, so only a backfill that resumes after that page can finish.
    let move_damage = "UPDATE vault_states
        SET state = CASE idx WHEN 0 THEN x'00' ELSE (SELECT state FROM intact) END";
    edit_database(&world, "PartyA", move_damage).await;
    until("the table is complete", async || migrate::check_backfilled(&store).await).await;
    wait_for_warning(&new, "backfill-failing", false).await;
    let repair = "UPDATE vault_states SET state = (SELECT state FROM intact)";
    edit_database(&world, "PartyA", repair).await;
    let query = VaultQuery::new(Criteria::column("coins", "amount", Cmp::Greater, 0i64));
    assert_eq!(store.vault_query(&query).await.unwrap().total, Some(600));
    store.close().await;
    stop_all([new, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_refuses_to_run_beside_one_with_an_unreadable_profile() {
    let world = hot_hot_network().await;
    let apps = world.apps("PartyA");
    let later = start(&world, 0, &apps, "1.2.0").await.unwrap();
    let keep = "CREATE TRIGGER later AFTER UPDATE ON leases WHEN new.profile <> '{}'
        BEGIN UPDATE leases SET profile = '{}'; END;
        UPDATE leases SET profile = '{}'";
    edit_database(&world, "PartyA", keep).await;
    let error = start(&world, 1, &apps, "1.0.0").await.err().unwrap();
    assert_contains(&error, "a release whose profile this one cannot read");
    later.stop().await;
}

/// An upgraded instance has accepted the parameters, while this one was still running.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn instance_stops_if_the_node_adopts_a_later_platform_version(
    #[values("agreedNetworkParameters", "networkMap")] setting: &str,
) {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let node = world.start("PartyA").await;
    let file = std::fs::read(world.directory("PartyA").join("network-parameters")).unwrap();
    let mut parameters = SignedNetworkParameters::decode(&file).unwrap().unverified().unwrap();
    parameters.epoch += 1;
    parameters.minimum_platform_version = 99;
    let ca = CertificateAuthority::development();
    let signed = SignedNetworkParameters::sign(&parameters, ca.network_map()).unwrap();
    let value = json!({ "current": signed, "parameters": signed, "nodes": {} });
    let sql = format!("REPLACE INTO settings (name, value) VALUES ('{setting}', '{value}')");
    edit_database(&world, "PartyA", &sql).await;

    let failure = node.stopped().await.unwrap();
    assert_contains(&error_chain(&*failure), "requires platform version 99");
    let refusal = world.try_start("PartyA").await.err().unwrap();
    assert!(matches!(refusal, NodeError::UnsupportedParameters(_)), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_warns_while_the_application_switch_fails() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let node = world.start("PartyA").await;
    for (packages, is_raised) in [("damaged", true), ("[]", false)] {
        let sql = format!("REPLACE INTO settings (name, value) VALUES ('apps', '{packages}')");
        edit_database(&world, "PartyA", &sql).await;
        until("the warning is up to date", async || {
            let (_, body) = http(node.operations, "GET", "/healthz", None, "").await;
            body.contains("app-switch-incomplete") == is_raised
        })
        .await;
    }
    node.stop().await;
}
