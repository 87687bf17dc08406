//! Tests cash payments between two parties and the resulting vault contents.

use std::time::Duration;

use quorate_ledger::TxId;
use quorate_ledger::vault::{Criteria, StateStatus, VaultQuery};
use quorate_rpc::api::{ClientId, FlowKey, VaultUpdate};
use quorate_rpc::{ErrorCode, TrackFrom, VaultTracker};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, tier};
use serde_json::json;

use crate::world::*;

async fn next(tracker: &mut VaultTracker) -> VaultUpdate {
    let update = tokio::time::timeout(TIMEOUT, tracker.next()).await;
    update.unwrap().unwrap()
}

async fn pay_and_check_vaults(world: TestNetwork) {
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let mut track = client_b.vault_track(TrackFrom::Now).await.unwrap();

    let issued = issue(&client_a, "100").await;
    let paid = pay(&client_a, "30.50", "PartyB").await.unwrap();
    assert_eq!(balance(&client_a).await, 6950);
    // The recipient records the transaction shortly after the payer's flow finishes.
    let update = next(&mut track).await;
    assert_eq!(update.tx, paid);
    assert_eq!((update.produced.len(), update.consumed.len()), (1, 0));
    assert_eq!(update.produced[0].content.as_ref().unwrap()["amount"], json!("30.50 GBP"));
    assert_eq!(balance(&client_b).await, 3050);

    // Both have the same transaction with the notary's signature; the payer sees what it consumed.
    let payer_tx = client_a.transaction(paid).await.unwrap();
    let recipient_tx = client_b.transaction(paid).await.unwrap();
    assert!(payer_tx.is_final && recipient_tx.is_final);
    assert_eq!(payer_tx.signed, recipient_tx.signed);
    payer_tx.signed.verify_required_signatures().unwrap();
    assert_eq!(payer_tx.signed.signatures().len(), 2);
    assert_eq!(payer_tx.content, recipient_tx.content);
    // The recipient also received the backchain.
    assert!(client_b.transaction(issued).await.unwrap().is_final);
    let consumed =
        VaultQuery { criteria: Criteria::Status(StateStatus::Consumed), ..VaultQuery::default() };
    let page = client_a.vault_query(consumed.clone()).await.unwrap();
    assert_eq!(page.total, Some(1));
    assert_eq!(page.states[0].state.reference.tx, issued);
    assert_eq!(page.states[0].consumed_by, Some(paid));
    assert_eq!(client_b.vault_query(consumed).await.unwrap().total, Some(0));

    let cash = VaultQuery::new(Criteria::of_type("cash.Cash.State"));
    assert_eq!(client_a.vault_query(cash).await.unwrap().total, Some(1));
    let pounds = json!({
        "currency": "GBP", "total": "69.50", "available": "69.50", "locked": "0.00", "states": 1,
    });
    for (arguments, expected) in
        [(json!({}), json!([pounds])), (json!({ "currency": "USD" }), json!([]))]
    {
        let balances = run(&client_a, "cash.Balance", arguments).await;
        assert_eq!(balances.unwrap(), expected);
    }
    // An invalid query fails its flow, because no retry could succeed.
    let arguments = json!({ "query": { "groupBy": ["cash.colour"] } });
    let error = run(&client_a, "test.Summarise", arguments).await.unwrap_err();
    assert!(error.to_string().contains("column cash.colour"), "{error}");

    // Pay everything back, then try to overspend.
    pay(&client_b, "30.50", "PartyA").await.unwrap();
    until("the money is back", async || balance(&client_a).await == 10000).await;
    assert_eq!(balance(&client_b).await, 0);
    let error = pay(&client_b, "0.01", "PartyA").await.unwrap_err();
    assert_contains(&error, "not enough");
    let unknown = TxId::from(quorate_identity::SecureHash::sha256(b"nothing"));
    let error = client_a.transaction(unknown).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NotFound));
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `two_parties_pay_each_other_on_postgres`"]
async fn two_parties_pay_each_other_on_sqlite() {
    pay_and_check_vaults(TestNetwork::new(two_parties_and_notary()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_parties_pay_each_other_on_postgres() {
    let plans = two_parties_and_notary().into_iter().map(NodeSpec::on_postgres).collect();
    pay_and_check_vaults(TestNetwork::new(plans).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `vault_tracking_is_exactly_once_across_restarts` on real nodes"]
async fn vault_tracking_survives_node_restart() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    // Issue one coin per payment, so that no payment waits for another's change.
    for _ in 0..4 {
        issue(&client_a, "2").await;
    }
    let mut track = client_b.vault_track(TrackFrom::Now).await.unwrap();
    let mut expected = vec![pay(&client_a, "1", "PartyB").await.unwrap()];
    let first = next(&mut track).await;
    assert_eq!(first.tx, expected[0]);

    // The node is paid while it is stopped, then restarts. The client and its tracker are reused.
    b.stop().await;
    let mut flows = Vec::new();
    for _ in 0..3 {
        flows.push(start_flow(&client_a, "cash.Payment", payment("2", "PartyB")).await);
    }
    let b = world.start("PartyB").await;
    for flow in flows {
        let paid = flow.result(TIMEOUT).await.unwrap();
        expected.push(paid["tx"].as_str().unwrap().parse().unwrap());
    }
    let mut seen = vec![first.tx];
    while seen.len() < expected.len() {
        seen.push(next(&mut track).await.tx);
    }
    seen[1..].sort();
    expected[1..].sort();
    assert_eq!(seen, expected);
    // A restarted application resumes from its saved cursor.
    let mut again = client_b.vault_track(TrackFrom::Cursor(first.cursor)).await.unwrap();
    let mut later = Vec::new();
    for _ in 0..3 {
        later.push(next(&mut again).await.tx);
    }
    later.sort();
    assert_eq!(later, expected[1..]);
    let more = tokio::time::timeout(Duration::from_millis(100), again.next()).await;
    assert!(more.is_err(), "no update may be delivered twice");
    stop_all([a, b, notary]).await;
}

/// Every payment completes exactly once, even when any of the nodes restarts while payments are in
/// flight.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payments_survive_kills_on_sqlite` with clean stops"]
async fn payments_survive_restarts_of_all_nodes() {
    const RESTARTS: [usize; 5] = [0, 1, 2, 0, 1];
    let batch = tier::scale(2, 8);
    let payments = 2 * batch * RESTARTS.len();
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    for _ in 0..payments {
        issue(&client_a, "1").await;
    }
    let mut nodes = [Some(a), Some(b), Some(notary)];
    let mut numbers = 0..payments;
    let mut start_batch = async || {
        for number in numbers.by_ref().take(batch) {
            let id = ClientId::new(format!("payment {number}")).unwrap();
            let start = || {
                client_a.start_flow_with_client_id(
                    id.clone(),
                    "cash.Payment",
                    payment("1", "PartyB"),
                )
            };
            // The client retries a start whose response was lost. The client id makes the retry
            // safe.
            until("the payment has started", async || match start().await {
                Ok(_) => true,
                Err(error) if error.is_retryable() => false,
                Err(error) => panic!("{error}"),
            })
            .await;
        }
    };
    for index in RESTARTS {
        // One batch is in flight when the node stops, and another starts during the restart.
        start_batch().await;
        let restart = async {
            nodes[index].take().unwrap().stop().await;
            let organisation = ["PartyA", "PartyB", "Notary"][index];
            nodes[index] = Some(world.start(organisation).await);
        };
        tokio::join!(restart, start_batch());
    }
    for number in 0..payments {
        let id = ClientId::new(format!("payment {number}")).unwrap();
        let result = client_a.flow_result(FlowKey::Client(id), TIMEOUT);
        result.await.unwrap();
    }
    let all = payments as i64 * 100;
    until("the recipient has it all", async || balance(&client_b).await == all).await;
    assert_eq!(balance(&client_a).await, 0);
    for client in [&client_a, &client_b] {
        until("no flow is left", async || client.flows().await.unwrap().is_empty()).await;
    }
    stop_all(nodes.into_iter().flatten()).await;
}
