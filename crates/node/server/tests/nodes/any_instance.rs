//! Tests that a client gets the same service from every instance of a node.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_ledger::TxId;
use quorate_node_archive::{JobState, Task};
use quorate_node_config::Mode;
use quorate_node_network::map::node_info_file;
use quorate_rpc::api::{ClientId, FlowId, FlowKey, FlowState, FlowStatus};
use quorate_rpc::{Client, ErrorCode, TrackFrom};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;
use tokio::time::timeout;

use crate::archive::{archive, perform};
use crate::instances::*;
use crate::ledger_recovery::edit_database;
use crate::world::*;

fn hot_hot() -> NodeSpec {
    node_spec("PartyA").in_mode(Mode::HotHot)
}

async fn status(client: &Client, flow: &FlowId, wait: Duration) -> FlowStatus {
    let key = FlowKey::Flow(flow.clone());
    client.flow_status(key, wait).await.unwrap()
}

async fn wait_for_state(client: &Client, flow: &FlowId, expected: FlowState) {
    until(&format!("flow {flow} is {expected:?}"), async || {
        status(client, flow, Duration::ZERO).await.state == expected
    })
    .await;
}

async fn nap(client: &Client, millis: u64) -> FlowId {
    let started = start_flow(client, "test.Nap", json!({ "millis": millis })).await;
    started.id().clone()
}

async fn flows_are_controlled_from_another_instance(spec: NodeSpec) {
    let world = TestNetwork::new(vec![spec]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let owner = one.client().await;
    let other = two.client().await;

    // The wait ends with the flow, whose result has no client id to keep it in the database.
    let short = nap(&owner, 300).await;
    let finished = timeout(TIMEOUT / 2, status(&other, &short, TIMEOUT)).await;
    assert_eq!(finished.unwrap().result, Some(json!(300)));

    let remote = nap(&owner, 600_000).await;
    let local = nap(&other, 600_000).await;
    until("both flows are listed with their timers", async || {
        let flows = other.flows().await.unwrap();
        flows.len() == 2 && flows.iter().all(|flow| flow.waiting_for.is_some())
    })
    .await;
    assert!(!other.retry_flow(remote.clone()).await.unwrap());
    assert!(other.pause_flow(remote.clone()).await.unwrap());
    wait_for_state(&other, &remote, FlowState::Paused).await;
    assert!(other.retry_flow(remote.clone()).await.unwrap());
    wait_for_state(&other, &remote, FlowState::Suspended).await;
    assert_eq!(other.pause_all_flows().await.unwrap(), 2);
    until("both flows are paused", async || {
        let counts = other.diagnostics().await.unwrap().flows_by_state;
        counts.get(&FlowState::Paused) == Some(&2)
    })
    .await;
    assert_eq!(other.retry_all_paused_flows().await.unwrap(), 2);
    for flow in [&remote, &local] {
        assert!(other.kill_flow(flow.clone()).await.unwrap());
        assert_eq!(status(&owner, flow, TIMEOUT).await.state, FlowState::Killed);
        wait_for_state(&other, flow, FlowState::Killed).await;
        assert!(!other.force_kill_flow(flow.clone()).await.unwrap());
    }

    let sick = start_flow(&owner, "test.Examine", json!({})).await;
    wait_for_state(&other, sick.id(), FlowState::Hospitalised).await;
    let error = status(&other, sick.id(), Duration::ZERO).await.error;
    assert_contains(&error.unwrap(), "is unhealthy");
    let records = other.hospital().await.unwrap();
    assert_eq!((records.len(), &records), (1, &owner.hospital().await.unwrap()));
    assert_eq!(other.pause_all_hospitalized_flows().await.unwrap(), 1);
    wait_for_state(&other, sick.id(), FlowState::Paused).await;
    let healthy = &world.external("PartyA").healthy;
    healthy.store(true, Ordering::SeqCst);
    assert_eq!(other.retry_all_paused_hospitalized_flows().await.unwrap(), 1);
    assert_eq!(sick.result(TIMEOUT).await.unwrap(), "healthy");
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `flows_are_controlled_from_another_instance_on_postgres`"]
async fn flows_are_controlled_from_another_instance_on_sqlite() {
    flows_are_controlled_from_another_instance(hot_hot()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_are_controlled_from_another_instance_on_postgres() {
    flows_are_controlled_from_another_instance(hot_hot().on_postgres()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_id_sent_to_two_instances_starts_one_flow() {
    let world = TestNetwork::new(vec![hot_hot().on_postgres()]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let clients = [one.client().await, two.client().await];
    let start = async |client: &Client, id: &ClientId, flow, arguments| {
        let started = client.start_flow_with_client_id(id.clone(), flow, arguments);
        started.await.unwrap()
    };
    for number in 0..10 {
        let id = ClientId::new(format!("race-{number}")).unwrap();
        let notify = |client| start(client, &id, "test.Notify", json!({ "text": "x" }));
        let (first, second) = tokio::join!(notify(&clients[0]), notify(&clients[1]));
        assert_eq!(first.id(), second.id());
        assert_ne!(first.handle().reattached, second.handle().reattached);
        let (first, second) = tokio::join!(first.result(TIMEOUT), second.result(TIMEOUT));
        assert_eq!(first.unwrap(), second.unwrap());
    }
    assert_eq!(world.performed("PartyA").len(), 10);

    // A stored flow is not necessarily a finished one.
    let id = ClientId::new("long").unwrap();
    start(&clients[0], &id, "test.Nap", json!({ "millis": 600_000 })).await;
    let refusal = clients[1].remove_client_id(id.clone(), None).await.unwrap_err();
    assert_eq!(refusal.code(), Some(ErrorCode::Conflict));
    let found = clients[1].reattach_flow_with_client_id(id.clone()).await;
    let found = found.unwrap();
    assert!(clients[1].kill_flow(found.id().clone()).await.unwrap());
    assert_contains(&found.result(TIMEOUT).await.unwrap_err(), "kill");
    assert!(clients[1].remove_client_id(id, None).await.unwrap());
    stop_instances([one, two]).await;
}

/// The subscriber reads nothing while its instance stops and flows finish on the other one.
async fn subscriptions_resume_on_another_instance(mode: Mode) {
    let specs = vec![node_spec("PartyA").in_mode(mode), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    let notary = world.start("Notary").await;
    let [one, two] = world.start_instances("PartyA").await;
    let subscriber = client_of(&[&one, &two]).await;
    let mut flows = subscriber.watch_flows().await.unwrap();
    let mut vault = subscriber.vault_track(TrackFrom::Now).await.unwrap();
    let is_on_first = subscriber.connected_to().unwrap().0 == one.rpc.to_string();
    let (serving, surviving) = if is_on_first { (one, two) } else { (two, one) };
    let issuer = match mode {
        Mode::HotHot => surviving.client().await,
        _ => serving.client().await,
    };
    // The feed has started once it reports a flow.
    let marker = nap(&issuer, 600_000).await;
    let reported = timeout(TIMEOUT, flows.next()).await.unwrap().unwrap();
    assert_eq!(reported.flow_id, marker);
    let mut issued = vec![issue(&issuer, "1").await];
    // The update must not wait for the end of the feed's long poll.
    let update = timeout(TIMEOUT / 3, vault.next()).await.unwrap().unwrap();
    assert_eq!(update.tx, issued[0]);
    let early = nap(&subscriber, 1).await;
    wait_for_state(&subscriber, &early, FlowState::Completed).await;

    serving.stop().await;
    wait_until_balanced(&[&surviving]).await;
    let client = surviving.client().await;
    let result = status(&client, &early, Duration::ZERO).await.result;
    assert_eq!(result, Some(json!(1)));
    for _ in 0..5 {
        issued.push(issue(&client, "1").await);
    }
    assert!(client.kill_flow(marker.clone()).await.unwrap());
    let mut reported = Vec::<TxId>::new();
    loop {
        let flow = timeout(TIMEOUT, flows.next()).await.unwrap().unwrap();
        if flow.flow_id == marker && flow.state.is_finished() {
            break;
        }
        if let Some(result) = flow.result.filter(|_| flow.class == "cash.Issue") {
            reported.push(result["tx"].as_str().unwrap().parse().unwrap());
        }
    }
    assert_eq!(reported, issued);
    for tx in &issued[1..] {
        let update = timeout(TIMEOUT, vault.next()).await.unwrap().unwrap();
        assert_eq!(update.tx, *tx);
    }
    surviving.stop().await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn subscriptions_resume_on_another_instance_in_hot_hot() {
    subscriptions_resume_on_another_instance(Mode::HotHot).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `subscriptions_resume_on_another_instance_in_hot_hot`"]
async fn subscriptions_resume_on_another_instance_in_hot_warm() {
    subscriptions_resume_on_another_instance(Mode::HotWarm).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_mode_covers_all_instances_but_a_stop_does_not() {
    let world = TestNetwork::new(vec![hot_hot()]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let stopping = one.client().await;
    let other = two.client().await;
    let start = async || other.start_flow("test.Nap", json!({ "millis": 1 })).await;
    let flow = nap(&stopping, 600_000).await;
    stopping.set_flows_draining_mode(true).await.unwrap();
    assert_eq!(start().await.unwrap_err().code(), Some(ErrorCode::Draining));
    stopping.set_flows_draining_mode(false).await.unwrap();

    stopping.graceful_shutdown(true, None).await.unwrap();
    start().await.unwrap();
    one.node.wait_for_exit(TIMEOUT).await;
    wait_until_balanced(&[&two]).await;

    // The last instance waits for the flow, until another one can continue it.
    other.graceful_shutdown(true, None).await.unwrap();
    let refused = start().await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::Draining));
    assert!(refused.to_string().contains("the instance is stopping"), "{refused}");
    assert!(other.diagnostics().await.unwrap().stops_when_drained);
    let one = world.start_instance("PartyA", 0).await;
    two.node.wait_for_exit(TIMEOUT).await;
    wait_until_balanced(&[&one]).await;
    let successor = one.client().await;
    run_ok(&successor, "test.Nap", json!({ "millis": 1 })).await;
    assert!(successor.kill_flow(flow).await.unwrap());
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_waits_until_the_successor_is_ready() {
    let world = TestNetwork::new(vec![hot_hot()]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let stopping = one.client().await;
    nap(&stopping, 600_000).await;
    // The trigger undoes the second instance's attempts to report that it is ready.
    let unready = format!(
        r#"UPDATE leases SET profile = REPLACE(profile, '"ready":true', '"ready":false')
           WHERE machine = '{}'"#,
        two.machine
    );
    let sql = format!(
        "CREATE TRIGGER unready AFTER UPDATE OF profile ON leases BEGIN {unready}; END; {unready}"
    );
    edit_database(&world, "PartyA", &sql).await;

    stopping.graceful_shutdown(true, None).await.unwrap();
    assert!(stopping.diagnostics().await.unwrap().stops_when_drained);
    edit_database(&world, "PartyA", "DROP TRIGGER unready").await;
    one.node.wait_for_exit(TIMEOUT).await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_stops_all_take_effect() {
    let world = TestNetwork::new(vec![hot_hot()]).await;
    let [one, two] = world.start_instances("PartyA").await;
    nap(&one.client().await, 600_000).await;
    let start = std::time::Instant::now();
    tokio::try_join!(one.node.socket.stop(Some(2)), two.node.socket.stop(Some(2))).unwrap();
    one.node.wait_for_exit(TIMEOUT).await;
    two.node.wait_for_exit(TIMEOUT).await;
    assert!(start.elapsed() >= Duration::from_secs(2), "an instance waits for the flow");
}

#[tokio::test(flavor = "multi_thread")]
async fn pending_stop_ends_with_a_step_down_and_spares_the_successor() {
    let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotWarm)]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let stopping = one.client().await;
    let flow = nap(&stopping, 600_000).await;
    one.node.socket.stop(Some(600)).await.unwrap();
    assert!(stopping.is_flows_draining_mode().await.unwrap());
    // A successor must not depend on this instance to clear anything, because it may crash.
    let store = connect_store(&world.directory("PartyA")).await;
    assert_eq!(store.setting("flowsDrainingMode").await.unwrap(), None);

    two.node.socket.set_drained(Some(&one.machine), true).await.unwrap();
    one.node.wait_for_exit(TIMEOUT).await;
    two.wait_for_role("active").await;
    let successor = two.client().await;
    run_ok(&successor, "test.Nap", json!({ "millis": 1 })).await;
    assert!(successor.kill_flow(flow).await.unwrap());
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: the hot-hot variant of `killed_payment_is_resolved_when_the_notary_returns`"]
async fn resolver_leaves_transactions_to_flows_on_any_instance() {
    let world = TestNetwork::new(vec![hot_hot(), node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let [one, two] = world.start_instances("PartyA").await;
    let clients = [one.client().await, two.client().await];
    let propose = async |client: &Client| {
        let flow = start_flow(client, "test.Propose", json!({})).await;
        let tx = until("the flow reports its transaction", async || {
            flow.status().await.unwrap().progress?.parse::<TxId>().ok()
        })
        .await;
        wait_for_state(client, flow.id(), FlowState::Suspended).await;
        (flow.id().clone(), tx)
    };
    let held = [propose(&clients[0]).await, propose(&clients[1]).await];
    let (killed, abandoned) = propose(&clients[0]).await;
    assert!(clients[0].force_kill_flow(killed).await.unwrap());
    let is_stored = async |tx| clients[0].transaction(tx).await.is_ok();
    until("the abandoned transaction is discarded", async || !is_stored(abandoned).await).await;
    for (_, tx) in held {
        assert!(is_stored(tx).await);
    }
    notary.stop().await;
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `peer_introduces_unknown_party`"]
async fn learnt_and_revoked_nodes_apply_to_all_instances() {
    let world = TestNetwork::new(vec![hot_hot(), node_spec("PartyB"), node_spec("PartyC")]).await;
    let aside = tempfile::tempdir_in(world.directory("")).unwrap();
    take_node_info(&world.directory("PartyA"), "PartyC", aside.path());
    let [one, two] = world.start_instances("PartyA").await;
    let clients = [one.client().await, two.client().await];
    let wait_until_known = async |party, expected| {
        for client in &clients {
            until(&format!("{party} is known: {expected}"), async || {
                client.party_from_name(name(party)).await.unwrap().is_some() == expected
            })
            .await;
        }
    };
    let b = world.start("PartyB").await;
    let arguments = json!({ "peer": name("PartyA"), "party": name("PartyC") });
    run_ok(&b.client().await, "test.Introduce", arguments).await;
    wait_until_known("PartyC", true).await;
    for client in &clients {
        until("the connection to PartyB is reported", async || {
            let queues = client.diagnostics().await.unwrap().queues;
            queues.iter().any(|queue| queue.connected)
        })
        .await;
    }

    // PartyB is known from a file on both instances, and PartyC only from the database.
    let directory = world.instance_directory("PartyA", 1);
    let file = |party| {
        let directory = directory.join("additional-node-infos");
        directory.join(node_info_file(&name(party)))
    };
    let original = std::fs::read(file("PartyB")).unwrap();
    let parties = BTreeSet::from(["PartyB", "PartyC"]);
    for party in &parties {
        std::fs::write(file(party), b"").unwrap();
    }
    for party in &parties {
        wait_until_known(party, false).await;
    }
    std::fs::write(file("PartyB"), original).unwrap();
    std::fs::remove_file(file("PartyC")).unwrap();
    for party in &parties {
        wait_until_known(party, true).await;
    }
    b.stop().await;
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `operator_accepts_proposed_parameters`"]
async fn parameters_accepted_on_one_instance_apply_to_all() {
    let world = TestNetwork::new(vec![hot_hot()]).await;
    world.propose_parameters(Duration::from_secs(2)).await;
    let [one, two] = world.start_instances("PartyA").await;
    let clients = [one.client().await, two.client().await];
    let proposal = async || clients[1].network_parameters().await.unwrap().update;
    until("the proposal is known", async || proposal().await.is_some()).await;
    let hash = proposal().await.unwrap().hash;
    let accepted = clients[1].accept_new_network_parameters(hash);
    accepted.await.unwrap();
    for client in &clients {
        until("the new parameters are in effect", async || {
            client.network_parameters().await.unwrap().hash == hash
        })
        .await;
    }
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_instance_warns_of_a_failed_archive_job() {
    let world = TestNetwork::new(vec![hot_hot()]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let clients = [one.client().await, two.client().await];
    let is_warned = async |client: &Client| {
        let warnings = client.node_overview().await.unwrap().warnings;
        warnings.iter().any(|warning| warning.code == "archiving-failed")
    };
    let files = vec![world.directory("PartyA").join("missing")];
    let (state, _) = perform(&world, "PartyA", Task::Import { files }).await;
    assert!(matches!(state, JobState::Failed(_)), "{state:?}");
    for client in &clients {
        until("the instance warns", async || is_warned(client).await).await;
    }
    archive(&world, "PartyA").await;
    for client in &clients {
        until("the warning has ended", async || !is_warned(client).await).await;
    }
    one.stop().await;
    two.stop().await;
}
