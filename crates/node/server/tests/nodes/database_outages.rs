//! Tests nodes whose PostgreSQL server is unreachable, hangs or fails over.

use std::os::unix::fs::{MetadataExt as _, chown};
use std::time::{Duration, Instant};

use quorate_node::control::NodeControl;
use quorate_node::wait_for_databases;
use quorate_runtime::Clock;
use quorate_runtime::operations::{Health, Readiness};
use quorate_storage::Store;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::{until, within};
use quorate_testkit::postgres::{Postgres, PostgresOptions, ReplicationMode, multi_host_url};
use quorate_testkit::proxy::Proxy;
use quorate_testkit::small_disk::SmallDisk;
use serde_json::json;
use tokio::task::block_in_place;

use crate::notary_recovery::{initialise, launch_unhealthy};
use crate::world::*;

/// How soon the health checks must fail when the database accepts no writes.
pub(crate) const DETECTION_LIMIT: Duration = Duration::from_secs(10);

/// A lease that the holder gives up after about 1.2 s without its database.
const SHORT_LEASE: &str = "enterpriseConfiguration.mutualExclusionConfiguration { on = true, \
                           machineName = one, updateInterval = 200, waitInterval = 2200 }";

fn start_server(databases: &[&str]) -> Postgres {
    let options = PostgresOptions { durable: false, settings: Vec::new() };
    let server = Postgres::start(&options).unwrap();
    for database in databases {
        server.create_database(database).unwrap();
    }
    server
}

/// A node whose database has the same name as its organisation.
fn node_on(organisation: &'static str, ports: &[u16]) -> NodeSpec {
    let url = multi_host_url(ports, organisation);
    node_spec(organisation).with(&format!("dataSourceProperties.dataSource.url = \"{url}\""))
}

async fn role(node: &ActiveNode) -> String {
    node.socket.report().await.unwrap().role
}

/// Waits until `/readyz` and `/healthz` both return `status`.
pub(crate) async fn wait_for_status(node: &ActiveNode, status: u16, timeout: Duration) {
    wait_for_probes(node, "/healthz", status, timeout).await;
}

async fn wait_for_probes(node: &ActiveNode, health_path: &str, status: u16, timeout: Duration) {
    within(timeout, "both probes change", async || {
        http(node.operations, "GET", "/readyz", None, "").await.0 == status
            && http(node.operations, "GET", health_path, None, "").await.0 == status
    })
    .await
    .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a short lease to expire"]
async fn outage_longer_than_lease_ends_process_only_if_lease_is_taken() {
    let server = start_server(&["PartyA"]);
    let proxy = Proxy::start(server.port()).unwrap();
    let spec = node_on("PartyA", &[proxy.port()]).with(SHORT_LEASE);
    let world = TestNetwork::new(vec![spec]).await;
    let a = world.start("PartyA").await;
    let interrupt = async || {
        proxy.cut();
        until("the instance steps down", async || role(&a).await == "standby").await;
        wait_for_status(&a, 503, Duration::ZERO).await;
    };
    interrupt().await;
    proxy.resume();
    wait_for_status(&a, 200, TIMEOUT).await;
    run_ok(&a.client().await, "test.Nap", json!({ "millis": 1 })).await;

    interrupt().await;
    let store = Store::connect(server.url("PartyA").parse().unwrap(), Vec::new()).await;
    let other = Holder::this_process("two", "/opt/node");
    let mut candidate = Candidate::new(&store.unwrap(), "node", other, Policy::Always);
    candidate.acquire().await.unwrap();
    proxy.resume();
    assert_eq!(a.exit_error().await.reason().code, "lease-lost");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn idle_node_reports_full_disk() {
    let world = TestNetwork::new(vec![node_spec("Idle").on_postgres()]).await;
    let node = world.start("Idle").await;
    let fill = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE UPDATE ON leases FOR EACH ROW EXECUTE FUNCTION no_room()";
    world.sql("Idle", fill).await;
    wait_for_status(&node, 503, DETECTION_LIMIT).await;
    let check = node.control.check_health(&Clock::system()).await;
    assert_contains(&check.message, "disk_full");
    world.sql("Idle", "DROP FUNCTION no_room CASCADE").await;
    wait_for_status(&node, 200, TIMEOUT).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_worker_retries_its_lease_on_the_shared_database() {
    let server = start_server(&["spent"]);
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "{}" }}"#,
        name("Service"),
        server.url("spent")
    );
    let world = TestNetwork::new(vec![node_spec("Worker").with(&section)]).await;
    world.start("Worker").await.stop().await;
    // The failed transaction does not roll the sequence back.
    let fail_once = "CREATE SEQUENCE attempts;
        CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER refuse BEFORE INSERT ON lease_history FOR EACH ROW
        WHEN (nextval('attempts') = 1) EXECUTE FUNCTION refuse()";
    server.psql("spent", fail_once).unwrap();
    world.start("Worker").await.stop().await;
    let attempts = server.psql("spent", "SELECT last_value FROM attempts");
    assert_eq!(attempts.unwrap().trim(), "2");
}

/// Fills the `disk` that holds the database of an idle node, and later enlarges it.
async fn survive_full_disk(spec: NodeSpec, disk: &SmallDisk) {
    let world = TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await;
    let [node, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = node.client().await;
    issue(&client, "1").await;
    // The node would otherwise write the notary's next receipt, and not be idle.
    notary.stop().await;
    let health_path = "/healthz?exclude=notary";
    disk.fill();
    wait_for_probes(&node, health_path, 503, DETECTION_LIMIT).await;
    let cash = json!({ "amount": "1", "currency": "GBP" });
    run_err(&client, "cash.Issue", cash).await;
    // This is longer than a failed write is remembered.
    let ready = within(Duration::from_secs(17), "the node is ready", async || {
        http(node.operations, "GET", "/readyz", None, "").await.0 == 200
    });
    assert!(ready.await.is_err(), "the node is ready on a full disk");
    disk.grow(128);
    wait_for_probes(&node, health_path, 200, TIMEOUT).await;
    let notary = world.start("Notary").await;
    issue(&node.client().await, "1").await;
    wait_for_status(&node, 200, TIMEOUT).await;
    stop_all([node, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount a tmpfs"]
async fn sqlite_on_full_tmpfs_is_reported_until_space_returns() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path(), 32);
    let url = format!("jdbc:sqlite:{}/persistence.db", dir.path().display());
    let setting = format!("dataSourceProperties.dataSource.url = \"{url}\"");
    survive_full_disk(node_spec("PartyA").with(&setting), &disk).await;
}

/// The WAL is on another disk, so the server keeps running and lease renewals succeed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount a tmpfs"]
async fn postgres_on_full_tmpfs_is_reported_until_space_returns() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(dir.path(), 32);
    let server = start_server(&[]);
    let process = std::fs::metadata(format!("/proc/{}", server.pid().unwrap()));
    chown(dir.path(), Some(process.unwrap().uid()), None).unwrap();
    let tablespace = format!("CREATE TABLESPACE small LOCATION '{}'", dir.path().display());
    server.psql("postgres", &tablespace).unwrap();
    let database = "CREATE DATABASE \"PartyA\" TABLESPACE small";
    server.psql("postgres", database).unwrap();
    survive_full_disk(node_on("PartyA", &[server.port()]), &disk).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_waits_for_server_but_not_for_unknown_database() {
    let server = start_server(&["PartyA"]);
    let proxy = Proxy::start(server.port()).unwrap();
    let world = TestNetwork::new(vec![node_on("PartyA", &[proxy.port()])]).await;
    let configuration = load_configuration(&world.directory("PartyA"));
    let control = NodeControl::new(false);
    let health = Health::new();
    let readiness = Readiness::new();
    let wait = || wait_for_databases(&configuration, &control, &health, &readiness, drop);

    proxy.cut();
    let (waited, ()) = tokio::join!(wait(), async {
        within(TIMEOUT, "the node is unhealthy", async || {
            health.run().await.values().any(Result::is_err)
        })
        .await
        .unwrap();
        proxy.resume();
    });
    waited.unwrap();
    assert!(health.run().await.values().all(Result::is_ok));

    // The server fails between the login and the first query.
    proxy.cut_once_at("full_page_writes");
    wait().await.unwrap();
    assert!(!proxy.is_cut_pending());

    let drop_database = "DROP DATABASE \"PartyA\" WITH (FORCE)";
    server.psql("postgres", drop_database).unwrap();
    let error = tokio::time::timeout(TIMEOUT, wait()).await.unwrap();
    assert_contains(&format!("{:?}", error.unwrap_err()), "does not exist");
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_waits_while_replication_is_asynchronous() {
    let server = start_server(&["Notary"]);
    let production = "devMode = false, keyStorePassword = first-secret, \
        trustStorePassword = second-secret";
    let spec = node_on("Notary", &[server.port()]).notary();
    let world = TestNetwork::new(vec![spec.with(production)]).await;
    let slot = "SELECT pg_create_physical_replication_slot('standby')";
    server.psql("postgres", slot).unwrap();
    let notary = launch_unhealthy(&world, "Notary", "quorate notary init").await;
    initialise(&world).await.unwrap();
    within(TIMEOUT, "the notary names the replication", async || {
        let (status, health) = http(notary.operations, "GET", "/healthz", None, "").await;
        status == 503 && health.contains("acceptAsynchronousReplication")
    })
    .await
    .unwrap();
    let drop_slot = "SELECT pg_drop_replication_slot('standby')";
    server.psql("postgres", drop_slot).unwrap();
    notary.wait_until_active().await.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the grace period"]
async fn active_notary_steps_down_when_replication_becomes_asynchronous() {
    let server = start_server(&["Notary"]);
    let production = "devMode = false, keyStorePassword = first-secret, \
        trustStorePassword = second-secret";
    let spec = node_on("Notary", &[server.port()]).notary();
    let world = TestNetwork::new(vec![spec.with(production)]).await;
    let notary = launch_unhealthy(&world, "Notary", "quorate notary init").await;
    initialise(&world).await.unwrap();
    let notary = notary.wait_until_active().await.unwrap();
    let slot = "SELECT pg_create_physical_replication_slot('standby')";
    server.psql("postgres", slot).unwrap();
    wait_for_status(&notary, 503, 2 * TIMEOUT).await;
    let (_, health) = http(notary.operations, "GET", "/healthz", None, "").await;
    assert_contains(&health, "acceptAsynchronousReplication");
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits until hanging commits are reported"]
async fn idle_node_reports_dead_synchronous_standby() {
    let primary = start_server(&["PartyA"]);
    let standby = primary.start_replica(ReplicationMode::Synchronous).unwrap();
    let world = TestNetwork::new(vec![node_on("PartyA", &[primary.port()])]).await;
    let a = world.start("PartyA").await;
    standby.cut_replication();
    wait_for_status(&a, 503, DETECTION_LIMIT).await;
    standby.resume_replication();
    wait_for_status(&a, 200, TIMEOUT).await;
    a.stop().await;
}

/// The outage is long enough for the retry delays of flows, peers and the notary to grow.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: leaves the network without a primary for 12 s"]
async fn payments_resume_promptly_after_promotion() {
    let organisations = ["PartyA", "PartyB", "Notary"];
    let primary = start_server(&organisations);
    let standby = primary.start_replica(ReplicationMode::Synchronous).unwrap();
    let [a, b, notary] = organisations.map(|name| node_on(name, &[primary.port(), standby.port()]));
    let world = TestNetwork::new(vec![a, b, notary.notary()]).await;
    let nodes = world.start_all(organisations).await;
    let client = nodes[0].client().await;
    issue(&client, "1000").await;
    pay(&client, "1", "PartyB").await.unwrap();

    let running = start_flow(&client, "cash.Payment", payment("1", "PartyB")).await;
    block_in_place(|| primary.kill()).unwrap();
    tokio::time::sleep(Duration::from_secs(12)).await;
    block_in_place(|| standby.promote()).unwrap();
    let promoted = Instant::now();
    running.result(TIMEOUT).await.unwrap();
    let elapsed = promoted.elapsed();
    assert!(elapsed < Duration::from_secs(2), "{elapsed:?}");
    for node in &nodes {
        wait_for_status(node, 200, TIMEOUT).await;
    }
    pay(&client, "1", "PartyB").await.unwrap();
    let payee = nodes[1].client().await;
    until("the payee has every payment", async || balance(&payee).await == 300).await;
    stop_all(nodes).await;
}
