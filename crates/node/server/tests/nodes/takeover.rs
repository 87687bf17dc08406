//! Tests the takeover of more flows than an instance replays before it serves.

use std::time::Instant;

use futures::StreamExt;
use quorate_node_config::Mode;
use quorate_rpc::Client;
use quorate_rpc::api::{ClientId, FlowState};
use quorate_testkit::poll::until;
use serde_json::{Value, json};

use crate::instances::*;
use crate::world::*;

const FOREVER_MILLIS: u64 = 86_400_000;

async fn start_many(client: &Client, count: usize, flow: &str, arguments: Value) {
    let starts = (0..count).map(|_| start_flow(client, flow, arguments.clone()));
    let starts = futures::stream::iter(starts).buffer_unordered(64);
    starts.count().await;
}

async fn many_flows_survive_a_takeover(spec: NodeSpec) {
    const NAPS: usize = 100;
    let world = TestNetwork::new(vec![spec, node_spec("PartyB")]).await;
    let one = world.start_instance("PartyA", 0).await;
    let client = one.client().await;
    let nap = json!({ "millis": FOREVER_MILLIS });
    start_many(&client, NAPS, "test.Nap", nap.clone()).await;
    let id = ClientId::new("doomed").unwrap();
    let doomed = client.start_flow_with_client_id(id, "test.Nap", nap).await;
    let doomed = doomed.unwrap().id().clone();
    let ask = async |client: &Client| {
        let arguments = json!({ "peer": name("PartyB"), "millis": 1 });
        let id = ClientId::new("question").unwrap();
        let started = client.start_flow_with_client_id(id, "test.Ask", arguments);
        started.await.unwrap()
    };
    let asked = ask(&client).await.id().clone();
    one.stop().await;
    let is_damaged = world.postgres_database("PartyA").is_some();
    if is_damaged {
        let damage = "UPDATE flows SET checkpoint = 'junk' WHERE client_id = 'doomed'";
        world.sql("PartyA", damage).await;
    }

    let b = world.start("PartyB").await;
    let two = world.start_instance("PartyA", 1).await;
    wait_until_balanced(&[&two]).await;
    let client = two.client().await;
    let again = ask(&client).await;
    assert_eq!(*again.id(), asked);
    assert_eq!(client.hospital().await.unwrap().len(), usize::from(is_damaged));
    assert!(client.kill_flow(doomed).await.unwrap());
    assert_eq!(again.result(TIMEOUT).await.unwrap(), 2);
    let flows = until("only the sleeping flows are left", async || {
        Some(client.flows().await.unwrap()).filter(|flows| flows.len() == NAPS)
    })
    .await;
    assert!(flows.iter().all(|flow| flow.state == FlowState::Suspended));
    two.stop().await;
    b.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_flows_survive_a_takeover_on_sqlite() {
    many_flows_survive_a_takeover(node_spec("PartyA").in_mode(Mode::HotCold)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `many_flows_survive_a_takeover_on_sqlite`"]
async fn many_flows_survive_a_takeover_in_hot_hot() {
    many_flows_survive_a_takeover(node_spec("PartyA").on_postgres().in_mode(Mode::HotHot)).await;
}

/// Prints the time from the start of a planned stop until the remaining instance has completed a
/// new request, without and with `TEST_FLOWS` suspended flows. Run it with
/// `cargo test --release -p quorate-node --test nodes -- --ignored measure_takeover --nocapture`.
#[allow(clippy::print_stdout, reason = "the figures are the result")]
async fn measure(mode: Mode) {
    let count: usize = std::env::var("TEST_FLOWS").map_or(50_000, |it| it.parse().unwrap());
    let ask = |millis: u64| json!({ "peer": name("PartyA"), "millis": millis });
    for count in [0, count] {
        let spec = node_spec("PartyA").on_postgres().in_mode(mode);
        let world = TestNetwork::new(vec![spec]).await;
        let one = world.start_without_proxy("PartyA", 0).await;
        wait_until_balanced(&[&one]).await;
        let client = one.client().await;
        // Each request leaves an initiator that waits for a message, and a sleeping responder.
        start_many(&client, count / 2, "test.Ask", ask(FOREVER_MILLIS)).await;
        until("all flows are suspended", async || {
            let counts = client.diagnostics().await.unwrap().flows_by_state;
            counts.get(&FlowState::Suspended).copied().unwrap_or(0) as usize >= count / 2 * 2
        })
        .await;
        let two = world.start_without_proxy("PartyA", 1).await;
        if mode == Mode::HotHot {
            wait_until_balanced(&[&one, &two]).await;
        }

        let started = Instant::now();
        one.stop().await;
        let stopped = started.elapsed();
        wait_until_balanced(&[&two]).await;
        let client = two.client().await;
        run_ok(&client, "test.Ask", ask(0)).await;
        let served = started.elapsed();
        // A command waits until all flows are restored. No flow has this status.
        client.retry_all_paused_flows().await.unwrap();
        println!(
            "{mode}, {count} flows: stopped after {stopped:.2?}, new request completed after \
             {served:.2?}, all flows restored after {:.2?}",
            started.elapsed()
        );
        two.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which needs an optimised build"]
async fn measure_takeover_in_hot_cold() {
    measure(Mode::HotCold).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which needs an optimised build"]
async fn measure_takeover_in_hot_warm() {
    measure(Mode::HotWarm).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement, which needs an optimised build"]
async fn measure_takeover_in_hot_hot() {
    measure(Mode::HotHot).await;
}
