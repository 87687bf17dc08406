//! Tests nodes and notaries whose database has gone back, been emptied or been swapped.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use quorate_node::NodeError;
use quorate_runtime::Clock;
use quorate_storage::lease::{self, Candidate, Holder, Policy};
use quorate_storage::{Operation, Relevance, Store, UnitOfWork};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::Postgres;
use quorate_testkit::{assert_contains, directory};
use serde_json::json;
use tokio::net::TcpStream;

use crate::world::*;

/// Copies the tables that determine the database's position.
pub(crate) const BACK_UP: &str = "CREATE TABLE old_leases AS SELECT * FROM leases;
    CREATE TABLE old_history AS SELECT * FROM lease_history;
    CREATE TABLE old_logs AS SELECT * FROM commit_logs";

/// Restores them in place, so that the connections and the PostgreSQL timeline stay the same.
pub(crate) const RESTORE: &str =
    "BEGIN; DELETE FROM leases; INSERT INTO leases SELECT * FROM old_leases;
    DELETE FROM lease_history; INSERT INTO lease_history SELECT * FROM old_history;
    DELETE FROM commit_logs; INSERT INTO commit_logs SELECT * FROM old_logs; COMMIT";

const HOT_COLD: &str = "enterpriseConfiguration.mutualExclusionConfiguration \
     { on = true, machineName = one, updateInterval = 20000, waitInterval = 40000 }";

/// Waits until the instance's probes report a quarantine that `command` ends.
async fn wait_for_quarantine(operations: SocketAddr, command: &str) {
    for path in ["/readyz", "/healthz"] {
        let body = until("the instance is quarantined", async || {
            let (status, body) = http(operations, "GET", path, None, "").await;
            (status == 503 && body.contains(command)).then_some(body)
        })
        .await;
        assert_contains(&body, "errorCode=database-quarantined");
    }
}

async fn wait_until_ready(operations: SocketAddr) {
    until("the instance is ready", async || {
        http(operations, "GET", "/readyz", None, "").await.0 == 200
    })
    .await;
}

/// Voids the evidence and lifts the quarantine, as the recovery commands do.
async fn recover(store: &Store) {
    let holder = Holder::this_process("recovery", "/opt/node");
    let mut candidate = Candidate::new(store, "node", holder, Policy::Always);
    let fence = candidate.acquire().await.unwrap();
    let (writer, service) = store.recovery_writer(fence.clone(), Relevance::default());
    tokio::spawn(service.run());
    for unit in
        [UnitOfWork::of(Operation::RecordRestore), UnitOfWork::of(Operation::LiftQuarantine)]
    {
        writer.commit(unit).await.unwrap();
    }
    lease::release(store, &fence).await.unwrap();
}

async fn launch(world: &TestNetwork, organisation: &'static str, base: &Path) -> StartedNode {
    let launched = world.launch(organisation, base, world.apps(organisation));
    launched.await.unwrap()
}

/// Creates another instance of PartyA with its own ports and the additional configuration `extra`.
fn another_instance(world: &TestNetwork, label: &str, extra: &str) -> PathBuf {
    let [rpc, web] = std::array::from_fn(|_| free_port());
    world.copy("PartyA", label, |text| {
        let ports = format!("rpcSettings.address = \"127.0.0.1:{rpc}\"");
        format!("{text}\n{ports}\nwebAddress = \"127.0.0.1:{web}\"\n{extra}\n")
    })
}

/// Replaces the SQLite database in the directory `to` with the one in `from`, if that has one.
pub(crate) fn replace_database(from: &Path, to: &Path) {
    for file in ["persistence.db", "persistence.db-wal", "persistence.db-shm"] {
        let _ = std::fs::remove_file(to.join(file));
        if from.join(file).exists() {
            std::fs::copy(from.join(file), to.join(file)).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_node_waits_for_recovery_when_its_generation_goes_back() {
    let world = TestNetwork::new(vec![node_spec("PartyA").on_postgres()]).await;
    let reports =
        another_instance(&world, "reports", "enterpriseConfiguration.readOnlyMode = true");
    world.start("PartyA").await.stop().await;
    world.sql("PartyA", BACK_UP).await;
    let a = world.start("PartyA").await;
    let reports = launch(&world, "PartyA", &reports).await;
    wait_until_ready(reports.operations).await;

    world.sql("PartyA", RESTORE).await;
    wait_for_quarantine(a.operations, "quorate node recover").await;
    wait_for_quarantine(reports.operations, "quorate node recover").await;
    // The probes report the quarantine while the instance is still stopping its services.
    let clock = Clock::system();
    let health = until("the instance has stopped serving", async || {
        let health = a.control.check_health(&clock).await;
        (health.role != "stopping").then_some(health)
    })
    .await;
    assert_eq!((health.ok, health.role.as_str()), (false, "quarantined"));
    assert_contains(&health.message, "quorate node recover");
    assert!(!reports.socket.check_health().await.unwrap().ok);
    for address in [a.addresses.p2p, a.addresses.rpc.unwrap()] {
        assert!(TcpStream::connect(address).await.is_err());
    }
    let store = connect_store(&world.directory("PartyA")).await;
    let lease = lease::current(&store, "node").await.unwrap().unwrap();
    assert_eq!((lease.generation, lease.released), (1, true));
    let is_unknown = async || reports.socket.instances().await.unwrap()[0].role == "unknown";
    until("the running instance is not listed as down", is_unknown).await;

    recover(&store).await;
    wait_until_ready(a.operations).await;
    wait_until_ready(reports.operations).await;
    run_ok(&a.client().await, "test.Nap", json!({ "millis": 1 })).await;
    reports.stop().await;
    a.stop().await;
}

/// The standby has never written, and the instance that made the lost commits is gone.
#[tokio::test(flavor = "multi_thread")]
async fn standby_does_not_take_over_a_rolled_back_database() {
    let world = TestNetwork::new(vec![node_spec("PartyA").on_postgres().with(HOT_COLD)]).await;
    let manual = "enterpriseConfiguration.mutualExclusionConfiguration \
         { machineName = two, whenHeld = MANUAL }";
    let base = another_instance(&world, "standby", manual);
    let a = world.start("PartyA").await;
    world.sql("PartyA", BACK_UP).await;
    run_ok(&a.client().await, "test.Nap", json!({ "millis": 1 })).await;
    let standby = launch(&world, "PartyA", &base).await;
    until("the standby has polled", async || standby.role().await == "standby").await;
    a.stop().await;

    world.sql("PartyA", RESTORE).await;
    wait_for_quarantine(standby.operations, "quorate node recover").await;
    standby.socket.promote(true).await.unwrap_err();
    standby.stop().await;
}

/// The payer and the notary both lose a payment while all their processes are stopped. The notary
/// must not sign a second payment with the same coin.
#[tokio::test(flavor = "multi_thread")]
async fn restarted_notary_refuses_an_old_or_empty_database() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "100").await;
    stop_all([a, notary]).await;
    let [old_a, old_notary, empty] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
    let base_a = world.directory("PartyA");
    let base_notary = world.directory("Notary");
    directory::copy(&base_a, old_a.path()).unwrap();
    directory::copy(&base_notary, old_notary.path()).unwrap();
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    pay(&a.client().await, "100", "PartyB").await.unwrap();
    stop_all([a, b, notary]).await;

    replace_database(old_a.path(), &base_a);
    let a = launch(&world, "PartyA", &base_a).await;
    wait_for_quarantine(a.operations, "quorate node recover").await;
    a.stop().await;
    for database in [old_notary, empty] {
        replace_database(database.path(), &base_notary);
        let notary = launch(&world, "Notary", &base_notary).await;
        wait_for_quarantine(notary.operations, "quorate notary recover").await;
        let p2p = load_configuration(&base_notary).p2p_listen.to_string();
        assert!(TcpStream::connect(p2p).await.is_err());
        notary.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn database_of_another_node_is_not_written_to() {
    let specs = vec![node_spec("PartyA").on_postgres(), node_spec("PartyB")];
    let world = TestNetwork::new(specs).await;
    let a = world.start("PartyA").await;
    let swap = "BEGIN; DELETE FROM leases; DELETE FROM lease_history; DELETE FROM commit_logs;
        UPDATE settings SET value = 'PartyB' WHERE name = 'identity'; COMMIT";
    world.sql("PartyA", swap).await;
    let failure = a.stopped().await;
    let is_refused = matches!(failure.as_deref(), Some(NodeError::IdentityMismatch { .. }));
    assert!(is_refused, "{failure:?}");
    // Not even a pending migration runs.
    let pending = "DELETE FROM quorate_migrations WHERE component = 'quorate' AND version = 5";
    world.sql("PartyA", pending).await;
    let error = world.try_start("PartyA").await.err().unwrap();
    assert_eq!(error.reason().code, "other-identity", "{error}");
    let store = connect_store(&world.directory("PartyA")).await;
    assert_eq!(store.quarantine_status().await.unwrap(), None);
    assert_eq!(lease::current(&store, "node").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_mark_stops_the_node_until_it_is_deleted() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let mark = world.directory("PartyA").join("high-water-mark");
    std::fs::write(&mark, [7; 8_192]).unwrap();
    let error = world.try_start("PartyA").await.err().unwrap();
    assert_eq!(error.reason().code, "high-water-mark");
    assert_contains(&error, "delete the file");
    std::fs::remove_file(mark).unwrap();
    world.start("PartyA").await.stop().await;
}

/// Only the second worker has evidence of the loss, and it is not running at that time.
#[tokio::test(flavor = "multi_thread")]
async fn rollback_of_the_shared_database_stops_every_worker() {
    let server = tokio::task::block_in_place(Postgres::shared).unwrap();
    let database = format!("rollback_{}", std::process::id());
    let url = server.create_database(&database).unwrap();
    let notary = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "{url}" }}"#,
        name("Service")
    );
    let specs = ["First", "Second"].map(|worker| node_spec(worker).with(&notary));
    let world = TestNetwork::new(specs.into()).await;
    let first = world.start("First").await;
    server.psql(&database, BACK_UP).unwrap();
    world.start("Second").await.stop().await;
    server.psql(&database, RESTORE).unwrap();

    let base = world.directory("Second");
    let second = launch(&world, "Second", &base).await;
    for operations in [second.operations, first.operations] {
        wait_for_quarantine(operations, "quorate notary recover").await;
    }
    let own = connect_store(&base).await;
    assert_eq!(own.quarantine_status().await.unwrap(), None);
    let shared = load_configuration(&base).notary.unwrap().shared_database;
    let shared = Store::connect(shared.unwrap().store_options(), Vec::new());
    recover(&shared.await.unwrap()).await;
    for operations in [second.operations, first.operations] {
        wait_until_ready(operations).await;
    }
    second.stop().await;
    first.stop().await;
}
