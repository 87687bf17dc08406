//! An instance that may not serve any more.

use std::time::{Duration, Instant};

use quorate_node::NodeError;
use quorate_node::config::{LoadOptions, NodeConfiguration};
use quorate_node::control::Question;
use quorate_rpc::api::FlowState;
use quorate_runtime::Clock;
use quorate_storage::lease::{Attempt, Candidate, Holder, Policy};
use quorate_storage::{CommitError, Error, Store};
use serde_json::json;
use tokio::net::TcpStream;

use crate::world::*;

/// The intervals of the lease, in milliseconds.
fn exclusive(update: u64, wait: u64) -> String {
    format!(
        "enterpriseConfiguration {{ mutualExclusionConfiguration {{ on = true, machineName = one, \
         updateInterval = {update}, waitInterval = {wait} }} }}"
    )
}

/// Waits until none of the node's ports is open.
async fn every_port_is_closed(node: &Running) {
    let addresses = &node.addresses;
    let ports = [Some(addresses.p2p), Some(addresses.rpc), addresses.web];
    for address in ports.into_iter().flatten() {
        eventually("the port is closed", || async {
            TcpStream::connect(address).await.is_err()
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_whose_lease_was_taken_stops() {
    // It finds out long before it has to renew the lease.
    let world = World::new(vec![plan("PartyA").with(&exclusive(120_000, 240_000))]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    client.current_node_time().await.unwrap();
    let directory = world.directory("PartyA");
    let configuration = NodeConfiguration::load(&directory, None, &LoadOptions::default()).unwrap();
    let store = Store::connect(configuration.database.store_options(), Vec::new())
        .await
        .unwrap();
    // As a person does who promotes another instance by force.
    let other = Holder::this_process("two", "/opt/node");
    let taken = Candidate::new(&store, "node", other, Policy::Always)
        .attempt()
        .await;
    assert!(matches!(taken, Ok(Attempt::Acquired(_))), "{taken:?}");
    every_port_is_closed(&a).await;
    let failure = a.stopped().await;
    let fenced = match failure.as_deref() {
        Some(NodeError::Renewal(error)) => matches!(error, Error::Fenced { .. }),
        Some(NodeError::Commit(error)) => matches!(error, CommitError::Fenced(_)),
        _ => false,
    };
    assert!(fenced, "{failure:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_instance_that_cannot_renew_is_silent_before_another_may_take_over() {
    const WAIT: Duration = Duration::from_secs(6);
    let exclusion = exclusive(500, WAIT.as_millis() as u64);
    let world = World::new(vec![plan("PartyA").on_postgres().with(&exclusion)]).await;
    let a = world.start("PartyA").await;
    let blocked = Instant::now();
    // The database answers, but not to this.
    let lock = "BEGIN; LOCK TABLE leases IN ACCESS EXCLUSIVE MODE; SELECT pg_sleep(60); COMMIT";
    let blocking = world.spawn_sql("PartyA", lock);
    every_port_is_closed(&a).await;
    assert!(blocked.elapsed() < WAIT, "{:?}", blocked.elapsed());
    // It does not wait for the database to get better.
    let failure = a.stopped().await;
    let silent = matches!(failure.as_deref(), Some(NodeError::NotRenewed { .. }));
    assert!(silent, "{failure:?}");
    assert!(!blocking.is_finished());
    let unlock = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE datname = current_database() AND wait_event = 'PgSleep'";
    world.sql("PartyA", unlock).await;
    blocking
        .await
        .unwrap()
        .expect_err("its session was terminated");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_standby_is_not_handed_over_unnoticed() {
    let plans = vec![
        plan("PartyA").with(&exclusive(20_000, 40_000)),
        plan("PartyB"),
    ];
    let world = World::new(plans).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let clock = Clock::system();
    // There cannot be a standby.
    let refused = b.control.answer(Question::HandOver, &clock).await;
    assert_eq!((refused.ok, refused.role.as_str()), (false, "active"));
    assert!(
        refused.message.contains("nobody would serve"),
        "{refused:?}"
    );

    // There could be one.
    for question in [Question::HandOver, Question::Check] {
        let answer = a.control.answer(question, &clock).await;
        assert!(answer.message.contains("NOBODY SERVES"), "{answer:?}");
        assert_eq!(answer.report["handedOver"], true);
    }
    let promote = Question::Promote { force: false };
    assert!(a.control.answer(promote, &clock).await.ok);
    eventually("it serves again", || async {
        a.control.answer(Question::Status, &clock).await.role == "active"
    })
    .await;
    for node in [a, b] {
        node.stop().await;
    }
}

/// What an operator has let go on is not stopped when the process serves a second time, and the rest still waits.
#[tokio::test(flavor = "multi_thread")]
async fn a_process_pauses_the_flows_of_before_once() {
    let exclusion = exclusive(20_000, 40_000);
    let safe = plan("PartyA").with(&exclusion).with("smmStartMode = Safe");
    let world = World::new(vec![safe]).await;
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
    let one_goes_on = [FlowState::Suspended, FlowState::Paused];
    eventually("one goes on", async || states().await == one_goes_on).await;

    let clock = Clock::system();
    a.control.answer(Question::HandOver, &clock).await;
    let promote = Question::Promote { force: false };
    assert!(a.control.answer(promote, &clock).await.ok);
    eventually("it serves again", async || {
        a.control.answer(Question::Status, &clock).await.role == "active"
    })
    .await;
    eventually("one goes on", async || states().await == one_goes_on).await;
    a.stop().await;
}

/// Nobody serves, and the database has no room for a change of hands.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_cannot_take_the_lease_is_not_well() {
    let exclusion = exclusive(120_000, 240_000);
    let world = World::new(vec![plan("Hindered").on_postgres().with(&exclusion)]).await;
    world.start("Hindered").await.stop().await;
    let fill = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE UPDATE ON leases FOR EACH ROW EXECUTE FUNCTION no_room()";
    world.sql("Hindered", fill).await;
    let directory = world.directory("Hindered");
    let standby = world.launch("Hindered", &directory, world.apps("Hindered"));
    let standby = standby.await.unwrap();
    eventually("it stands by", async || standby.role().await == "standby").await;
    let check = standby.answer(Question::Check).await;
    assert!(!check.ok, "{check:?}");
    for words in ["disk_full", "[errorCode=database]"] {
        assert!(check.message.contains(words), "{check:?}");
    }
    let get = |path: &'static str| http(standby.operations, "GET", path, None, "");
    let (status, health) = get("/healthz").await;
    assert!(status == 503 && health.contains("disk_full"), "{health}");
    // To start it again would not help.
    assert_eq!(get("/healthz?exclude=lease").await.0, 200);

    world.sql("Hindered", "DROP FUNCTION no_room CASCADE").await;
    let active = standby.serving().await.unwrap();
    assert_eq!(
        http(active.operations, "GET", "/healthz", None, "").await.0,
        200
    );
    active.stop().await;
}

/// The database's disk is full when an instance has the lease and is about to serve.
#[tokio::test(flavor = "multi_thread")]
async fn an_instance_that_cannot_write_when_it_begins_to_serve_stands_by() {
    let exclusion = exclusive(120_000, 240_000);
    let exclusion = exclusion.replace("on = true", "on = true, whenLost = STANDBY");
    let world = World::new(vec![plan("Beginner").on_postgres().with(&exclusion)]).await;
    world.start("Beginner").await.stop().await;
    // The first thing that it writes is whose database this is.
    let fill = "DELETE FROM settings WHERE name = 'identity';
        CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER no_room BEFORE INSERT ON settings FOR EACH ROW EXECUTE FUNCTION no_room()";
    world.sql("Beginner", fill).await;
    let directory = world.directory("Beginner");
    let beginner = world.launch("Beginner", &directory, world.apps("Beginner"));
    let beginner = beginner.await.unwrap();
    eventually("it stands by", async || beginner.role().await == "standby").await;
    let clear = "DROP FUNCTION no_room CASCADE";
    world.sql("Beginner", clear).await;
    beginner.serving().await.unwrap().stop().await;
}
