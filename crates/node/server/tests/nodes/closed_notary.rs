//! Tests that no new state is put under a closed notary.

use quorate_flow::Flow;
use quorate_testkit::assert_contains;
use serde_json::json;

use crate::blobs::{self, Create, Move};
use crate::ledger_recovery::rows;
use crate::world::*;

const CLOSED: &str = "is closed";

#[tokio::test(flavor = "multi_thread")]
async fn issuance_fails_once_the_notary_has_closed() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    issue(&client, "1").await;
    notary.stop().await;
    // The worker's last response counts for this long.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    let arguments = json!({ "amount": "2", "currency": "GBP" });
    let during_restart = start_flow(&client, "cash.Issue", arguments).await;

    let mut configuration = load_configuration(&world.directory("Notary"));
    configuration.notary.as_mut().unwrap().service.closed = true;
    let apps = world.apps("Notary");
    let notary = TestNetwork::launch_configured("Notary", configuration, apps, "1.2.3").await;
    let notary = notary.unwrap().wait_until_active().await.unwrap();
    assert_contains(&during_restart.result(TIMEOUT).await.unwrap_err(), CLOSED);
    assert_eq!(rows(&world, "PartyA", "SELECT 1 FROM transactions").await.len(), 1);

    notary.stop().await;
    let notary = world.start("Notary").await;
    issue(&client, "4").await;
    assert_eq!(balance(&client).await, 500);
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn change_to_a_closed_notary_is_neither_finalised_nor_signed() {
    let world = TestNetwork::new(vec![
        node_spec("PartyA"),
        node_spec("PartyB").accepting(&["Old", "New"]),
        node_spec("Old").notary(),
        node_spec("New").notary().with("notary.closed = true"),
    ])
    .await;
    let [old, new] = world.start_all(["Old", "New"]).await;
    let (a, b) = tokio::join!(blobs::start(&world, "PartyA"), blobs::start(&world, "PartyB"));
    let client = a.client().await;
    let own = Create::under("Old").run(&client).await;
    let change = json!({ "states": own, "notary": name("New") });
    assert_contains(&run_err(&client, "quorate.ChangeNotary", change).await, CLOSED);

    let states = Create::under("Old").with("PartyB").run(&client).await;
    let unchecked = Move { states, notary: name("New"), signer: Some(name("PartyB")) };
    assert_contains(&run_err(&client, Move::NAME, json!(unchecked)).await, CLOSED);
    stop_all([a, b, old, new]).await;
}
