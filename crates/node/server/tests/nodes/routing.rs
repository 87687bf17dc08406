//! Messages reach their flows and peers from any instance, also while partitions move.

use futures::future::join_all;
use quorate_node_config::Mode;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::instances::*;
use crate::world::*;

/// The number of concurrent payments. Each falls into a random partition.
const PAYMENTS: usize = 3;

/// Every outbound stream, including the loopback streams, moves to the other instance and back.
async fn pay_while_queues_move(payer: NodeSpec) {
    let payer = payer.in_mode(Mode::HotHot);
    let notary = node_spec("Notary").notary();
    let world = TestNetwork::new(vec![payer, node_spec("PartyB"), notary]).await;
    let instances: [Instance; 2] = world.start_instances("PartyA").await;
    let [one, two] = &instances;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let client_b = b.client().await;
    let mut paid = 0;
    let client = one.client().await;
    join_all((0..PAYMENTS).map(|_| issue(&client, "1000"))).await;
    let mut pay_from = async |instance: &Instance| {
        let client = instance.client().await;
        let payments = (0..PAYMENTS).map(|_| pay(&client, "1", "PartyB"));
        for payment in join_all(payments).await {
            payment.unwrap();
            paid += 100;
        }
        let loopback = json!({ "peer": name("PartyA"), "millis": 0 });
        assert_eq!(run_ok(&client, "test.Ask", loopback).await, json!(1));
    };
    for (leaving, staying) in [(one, two), (two, one)] {
        pay_from(leaving).await;
        leaving.set_drained(true).await;
        pay_from(staying).await;
        wait_until_balanced(&[staying]).await;
        leaving.set_drained(false).await;
        pay_from(staying).await;
        wait_until_balanced(&[one, two]).await;
    }
    pay_from(one).await;

    until("every payment has arrived once", async || balance(&client_b).await == paid).await;
    let store = connect_store(&world.directory("PartyA")).await;
    until("the queues are empty", async || {
        let outboxes = store.outbox_peers().await.unwrap();
        outboxes.iter().all(|queue| queue.waiting == 0)
            && store.inbox(None, 1).await.unwrap().is_empty()
    })
    .await;
    stop_all([b, notary]).await;
    stop_instances(instances).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: rebalances four times"]
async fn queues_move_between_instances_on_sqlite() {
    pay_while_queues_move(node_spec("PartyA")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: rebalances four times"]
async fn queues_move_between_instances_on_postgres() {
    pay_while_queues_move(node_spec("PartyA").on_postgres()).await;
}
