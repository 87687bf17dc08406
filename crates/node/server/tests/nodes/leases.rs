//! Tests instances that lose, hand over or cannot acquire the lease.

use std::time::{Duration, Instant};

use quorate_node::NodeError;
use quorate_rpc::api::FlowState;
use quorate_runtime::Clock;
use quorate_storage::lease::{AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{CommitError, Error};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::{until, within};
use serde_json::json;
use tokio::net::TcpStream;

use crate::world::*;

/// Returns a mutual exclusion configuration with the given lease intervals, in milliseconds.
fn lease_config(update: u64, wait: u64) -> String {
    format!(
        "enterpriseConfiguration {{ mutualExclusionConfiguration {{ on = true, machineName = one, \
         updateInterval = {update}, waitInterval = {wait} }} }}"
    )
}

/// Waits until none of the node's ports is open.
async fn wait_until_ports_closed(node: &ActiveNode) {
    let addresses = &node.addresses;
    let ports = [Some(addresses.p2p), addresses.rpc, addresses.web];
    for address in ports.into_iter().flatten() {
        until("the port is closed", async || TcpStream::connect(address).await.is_err()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fenced_instance_stops() {
    // The instance must detect the takeover long before its next renewal.
    let exclusion = lease_config(120_000, 240_000);
    let world = TestNetwork::new(vec![node_spec("PartyA").with(&exclusion)]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    client.current_node_time().await.unwrap();
    let store = connect_store(&world.directory("PartyA")).await;
    // Simulate an operator's forced promotion of another instance.
    let other = Holder::this_process("two", "/opt/node");
    let taken = Candidate::new(&store, "node", other, Policy::Always).try_acquire().await;
    assert!(matches!(taken, Ok(AcquireOutcome::Acquired(_))), "{taken:?}");
    wait_until_ports_closed(&a).await;
    let failure = a.stopped().await;
    let fenced = match failure.as_deref() {
        Some(NodeError::Renewal(error)) => matches!(error, Error::Fenced { .. }),
        Some(NodeError::Commit(error)) => matches!(error, CommitError::Fenced(_)),
        _ => false,
    };
    assert!(fenced, "{failure:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn failed_renewal_closes_ports_before_lease_expires() {
    const WAIT: Duration = Duration::from_secs(6);
    let _machine = quorate_testkit::machine::exclusive();
    let exclusion = lease_config(500, WAIT.as_millis() as u64);
    let world = TestNetwork::new(vec![node_spec("PartyA").on_postgres().with(&exclusion)]).await;
    let a = world.start("PartyA").await;
    let blocked = Instant::now();
    // The database stays up, but lease renewals block.
    let lock = "BEGIN; LOCK TABLE leases IN ACCESS EXCLUSIVE MODE; SELECT pg_sleep(60); COMMIT";
    let blocking = world.spawn_sql("PartyA", lock);
    wait_until_ports_closed(&a).await;
    assert!(blocked.elapsed() < WAIT, "{:?}", blocked.elapsed());
    // The instance steps down without waiting for the database to recover.
    until("the instance is an unhealthy standby", async || {
        let check = a.control.check_health(&Clock::system()).await;
        check.role == "standby" && check.message.contains("[errorCode=database]")
    })
    .await;
    assert!(!blocking.is_finished());
    let unlock = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event = 'PgSleep'";
    world.sql("PartyA", unlock).await;
    blocking.await.unwrap().expect_err("its session was terminated");
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a timeout"]
async fn handover_without_standby_is_reported() {
    let plans = vec![node_spec("PartyA").with(&lease_config(20_000, 40_000)), node_spec("PartyB")];
    let world = TestNetwork::new(plans).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let clock = Clock::system();
    // Without mutual exclusion, no standby can exist.
    let rejected = b.socket.hand_over().await.unwrap_err();
    assert_contains(&rejected, "no instance would be active");
    assert_eq!(b.control.report().role, "active");

    // With mutual exclusion, a standby might exist.
    assert_contains(&a.socket.hand_over().await.unwrap(), "NO INSTANCE IS ACTIVE");
    let check = a.control.check_health(&clock).await;
    assert_contains(&check.message, "NO INSTANCE IS ACTIVE");
    assert_eq!(check.report["handedOver"], true);
    assert_ne!(a.socket.instances().await.unwrap()[0].role, "down");
    a.socket.promote(false).await.unwrap();
    within(TIMEOUT, "the instance is active again", async || a.control.report().role == "active")
        .await
        .unwrap();
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn table_lock_is_named_and_keeps_the_term() {
    let spec = node_spec("PartyA").on_postgres().with(&lease_config(200, 3_200));
    let world = TestNetwork::new(vec![spec]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let generation = a.control.report().report["generation"].clone();
    let lock = "BEGIN; LOCK TABLE flows IN SHARE MODE; SELECT pg_sleep(60)";
    let blocker = world.spawn_sql("PartyA", lock);
    let session = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let count = format!("SELECT COUNT(*) FROM {session}");
    until("the table is locked", async || {
        world.spawn_sql("PartyA", &count).await.unwrap().unwrap().trim() == "1"
    })
    .await;
    let get = |path: &'static str| http(a.operations, "GET", path, None, "");
    let meanwhile = async {
        until("health names the lock", async || get("/healthz").await.1.contains("table flows"))
            .await;
        until("the instance is ready", async || get("/readyz").await.0 == 200).await;
        assert_eq!(balance(&client).await, 0);
        world.sql("PartyA", &format!("SELECT pg_terminate_backend(pid) FROM {session}")).await;
        blocker.await.unwrap().unwrap_err();
    };
    tokio::join!(run_ok(&client, "test.Nap", json!({ "millis": 1 })), meanwhile);
    assert_eq!(a.control.report().report["generation"], generation);
    a.stop().await;
}

/// When a process becomes active a second time, flows that an operator resumed keep running and the
/// others stay paused.
#[tokio::test(flavor = "multi_thread")]
async fn safe_start_pauses_flows_once_per_process() {
    let exclusion = lease_config(20_000, 40_000);
    let safe = node_spec("PartyA").with(&exclusion).with("smmStartMode = Safe");
    let world = TestNetwork::new(vec![safe]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let mut naps = Vec::new();
    for _ in 0..2 {
        let nap = client.start_flow("test.Nap", json!({ "millis": 600_000 }));
        naps.push(nap.await.unwrap().id().clone());
    }
    let states = async || {
        let flows = client.flows().await.unwrap();
        let mut states = Vec::new();
        for nap in &naps {
            let listed = flows.iter().find(|flow| flow.flow_id == *nap);
            states.push(listed.unwrap().state);
        }
        states
    };
    a.stop().await;
    let a = world.start("PartyA").await;
    assert_eq!(states().await, [FlowState::Paused; 2]);
    assert!(client.retry_flow(naps[0].clone()).await.unwrap());
    let one_resumed = [FlowState::Suspended, FlowState::Paused];
    until("one flow has resumed", async || states().await == one_resumed).await;

    a.socket.hand_over().await.unwrap();
    a.socket.promote(false).await.unwrap();
    within(TIMEOUT, "the instance is active again", async || a.control.report().role == "active")
        .await
        .unwrap();
    until("one flow has resumed", async || states().await == one_resumed).await;
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_revocation_is_reported() {
    let spec = node_spec("PartyA").on_postgres().in_mode(quorate_node_config::Mode::HotHot);
    let world = TestNetwork::new(vec![spec]).await;
    let a = world.start("PartyA").await;
    let refuse = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE UPDATE ON leases FOR EACH ROW
        WHEN (OLD.machine = 'lost' AND OLD.released = 0) EXECUTE FUNCTION no_room()";
    world.sql("PartyA", refuse).await;
    let store = connect_store(&world.directory("PartyA")).await;
    let update_interval = Duration::from_millis(50);
    let policy = Policy::Shared { update_interval, wait_interval: update_interval * 2 };
    let lost = Holder::this_process("lost", "/opt/node");
    Candidate::new(&store, "node", lost, policy).acquire().await.unwrap();
    let get = |path: &'static str| http(a.operations, "GET", path, None, "");
    let problem = "cannot take over from lost:/opt/node";
    until("health names the holder", async || get("/healthz").await.1.contains(problem)).await;
    assert_eq!(get("/readyz").await.0, 200);
    world.sql("PartyA", "DROP FUNCTION no_room CASCADE").await;
    until("the problem clears", async || !get("/healthz").await.1.contains(problem)).await;
    a.stop().await;
}

/// No instance is active, and a full database disk prevents the standby from acquiring the lease.
#[tokio::test(flavor = "multi_thread")]
async fn standby_that_cannot_acquire_lease_is_unhealthy() {
    let exclusion = lease_config(120_000, 240_000);
    let world = TestNetwork::new(vec![node_spec("Hindered").on_postgres().with(&exclusion)]).await;
    world.start("Hindered").await.stop().await;
    let fill = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE UPDATE ON leases FOR EACH ROW EXECUTE FUNCTION no_room()";
    world.sql("Hindered", fill).await;
    let directory = world.directory("Hindered");
    let standby = world.launch("Hindered", &directory, world.apps("Hindered"));
    let standby = standby.await.unwrap();
    until("the instance is on standby", async || standby.role().await == "standby").await;
    let check = standby.socket.check_health().await.unwrap();
    assert!(!check.ok, "{check:?}");
    for expected in ["disk_full", "[errorCode=database]"] {
        assert_contains(&check.message, expected);
    }
    let get = |path: &'static str| http(standby.operations, "GET", path, None, "");
    let (status, health) = get("/healthz").await;
    assert!(status == 503 && health.contains("disk_full"), "{health}");
    // A restart would not help, so a liveness probe can exclude the lease.
    assert_eq!(get("/healthz?exclude=lease").await.0, 200);

    world.sql("Hindered", "DROP FUNCTION no_room CASCADE").await;
    let active = standby.wait_until_active().await.unwrap();
    assert_eq!(http(active.operations, "GET", "/healthz", None, "").await.0, 200);
    active.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_renewals_lengthen_a_shared_lease() {
    let spec = node_spec("PartyA").on_postgres();
    let settings = "highAvailability { mode = hot-hot, updateInterval = 200, waitInterval = 2000 }";
    let world = TestNetwork::new(vec![spec.with(settings)]).await;
    let a = world.start("PartyA").await;
    let store = connect_store(&world.directory("PartyA")).await;
    let delay = "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM pg_sleep(0.9); RETURN NULL; END';
        CREATE TRIGGER slow BEFORE UPDATE OF present_since ON leases EXECUTE FUNCTION slow()";
    world.sql("PartyA", delay).await;
    until("the lease is longer", async || {
        let leases = quorate_storage::lease::all(&store, "node").await.unwrap();
        leases.iter().any(|lease| lease.wait_interval >= Duration::from_secs(4))
    })
    .await;
    a.stop().await;
}

/// The database disk fills up after an instance acquires the lease and before it becomes active.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits while the write is retried"]
async fn write_failure_on_activation_returns_to_standby() {
    let exclusion = lease_config(120_000, 240_000);
    let exclusion = exclusion.replace("on = true", "on = true, whenLost = STANDBY");
    let world = TestNetwork::new(vec![node_spec("Beginner").on_postgres().with(&exclusion)]).await;
    world.start("Beginner").await.stop().await;
    // An instance first writes the identity of the node that owns the database.
    let fill = "DELETE FROM settings WHERE name = 'identity';
        CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE INSERT ON settings FOR EACH ROW EXECUTE FUNCTION no_room()";
    world.sql("Beginner", fill).await;
    let directory = world.directory("Beginner");
    let instance = world.launch("Beginner", &directory, world.apps("Beginner"));
    let instance = instance.await.unwrap();
    until("the instance is on standby", async || instance.role().await == "standby").await;
    let clear = "DROP FUNCTION no_room CASCADE";
    world.sql("Beginner", clear).await;
    instance.wait_until_active().await.unwrap().stop().await;
}

/// Blocking the runtime's only thread pauses the node.
#[tokio::test]
async fn paused_instance_keeps_its_term() {
    let world = TestNetwork::new(vec![node_spec("PartyA").with(&lease_config(200, 3_200))]).await;
    let a = world.start("PartyA").await;
    let store = connect_store(&world.directory("PartyA")).await;
    let lease = async || quorate_storage::lease::current(&store, "node").await.unwrap().unwrap();
    let generation = lease().await.generation;
    std::thread::sleep(Duration::from_millis(3_500));
    for _ in 0..3 {
        let before = lease().await.renewed_at;
        until("the lease is renewed", async || lease().await.renewed_at > before).await;
    }
    let after = lease().await;
    assert!(!after.released && after.generation == generation, "{after:?}");
    a.stop().await;
}
