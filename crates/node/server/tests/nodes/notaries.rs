//! Tests validating and non-validating notaries, notary changes and overload.

use std::collections::BTreeSet;

use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{HashedTxId, StateRef, TxId};
use quorate_node::NodeError;
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, directory};
use serde_json::json;

use crate::ledger_recovery::wait_until_idle;
use crate::notary_retirement::retire;
use crate::world::*;

/// Checks that the network's notary prevents a double spend.
async fn assert_double_spend_is_rejected(world: &TestNetwork) {
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let issued = issue(&client_a, "10").await;
    let paid = pay(&client_a, "4", "PartyB").await.unwrap();
    let again = json!({ "states": [StateRef::new(issued, 0)] });
    let error = run_err(&client_a, "test.SpendAgain", again).await;
    // The consuming id would let a former owner trace the coin and spend its successors.
    assert_contains(&error, &HashedTxId::of(&paid).to_string());
    assert!(!error.to_string().contains(&paid.to_string()), "{error}");
    assert_eq!(balance(&client_a).await, 600);
    // Build a longer backchain.
    for _ in 0..3 {
        until("the money has arrived", async || balance(&client_b).await == 400).await;
        pay(&client_b, "4", "PartyA").await.unwrap();
        until("the money is back", async || balance(&client_a).await == 1000).await;
        pay(&client_a, "4", "PartyB").await.unwrap();
    }
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn non_validating_notary_prevents_double_spends() {
    assert_double_spend_is_rejected(&TestNetwork::new(two_parties_and_notary()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn validating_notary_prevents_double_spends() {
    let notary = node_spec("Notary").with("notary { validating = true }");
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB"), notary]).await;
    assert_double_spend_is_rejected(&world).await;
    // The notary stores the transactions that it verified and signed, but none of their states
    // enter its vault.
    let node = world.start("Notary").await;
    let client = node.client().await;
    let everything = VaultQuery { criteria: Criteria::All, ..VaultQuery::default() };
    assert_eq!(client.vault_query(everything).await.unwrap().total, Some(0));
    assert!(client.flows().await.unwrap().is_empty());
    node.stop().await;
}

/// No notary covers a payment, and each payment needs the change of the one before it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `states_change_their_notary` with three notaries"]
async fn concurrent_payments_gather_cash_in_a_configured_currency() {
    let plans = vec![
        node_spec("PartyA").with("apps.cash.additionalCurrencies = [XYZ]"),
        node_spec("PartyB"),
        node_spec("NotaryA").notary(),
        node_spec("NotaryB").notary(),
        node_spec("NotaryC").notary(),
    ];
    let world = TestNetwork::new(plans).await;
    let nodes = world.start_all(["PartyA", "PartyB", "NotaryA", "NotaryB", "NotaryC"]).await;
    let client_a = nodes[0].client().await;
    let client_b = nodes[1].client().await;
    for notary in ["NotaryA", "NotaryB", "NotaryC"] {
        let issue = json!({ "amount": 10, "currency": "XYZ", "notary": name(notary) });
        run_ok(&client_a, "cash.Issue", issue).await;
    }
    let to = |recipient| json!({ "amount": 14, "currency": "XYZ", "recipient": name(recipient) });
    let mut pinned = to("PartyB");
    pinned["notary"] = json!(name("NotaryA"));
    let error = run_err(&client_a, "cash.Payment", pinned).await;
    assert_contains(&error, &format!("and 10.00 XYZ under '{}'", name("NotaryC")));

    let pay = || run_ok(&client_a, "cash.Payment", to("PartyB"));
    tokio::join!(pay(), pay());
    assert_eq!(balance(&client_a).await, 200);
    until("the money has arrived", async || balance(&client_b).await == 2800).await;
    // PartyB does not list the currency, so it can spend it but not issue it.
    run_ok(&client_b, "cash.Payment", to("PartyA")).await;
    let error = run_err(&client_b, "cash.IssueAndPay", to("PartyA")).await;
    assert_contains(&error, "XYZ is not an ISO 4217 currency code");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn states_change_their_notary() {
    let plans = vec![
        node_spec("PartyA").accepting(&["Notary", "OtherNotary"]),
        node_spec("PartyB"),
        node_spec("PartyC"),
        node_spec("Notary").notary().accepting(&["Notary", "OtherNotary"]),
        node_spec("OtherNotary").notary(),
    ];
    let world = TestNetwork::new(plans).await;
    let [a, b, old, new] = world.start_all(["PartyA", "PartyB", "Notary", "OtherNotary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let notaries = client_a.notary_identities().await.unwrap();
    let names: BTreeSet<_> = notaries.iter().map(|notary| notary.name.clone()).collect();
    assert_eq!(names, [name("Notary"), name("OtherNotary")].into());
    let issue = json!({ "amount": "10", "currency": "GBP", "notary": name("Notary") });
    let issued = run_ok(&client_a, "cash.Issue", issue).await;
    let state: StateRef = serde_json::from_value(issued["state"].clone()).unwrap();
    let mut under_new = payment("3", "PartyB");
    under_new["notary"] = json!(name("OtherNotary"));
    let error = run_err(&client_a, "cash.Payment", under_new.clone()).await;
    assert_contains(&error, "not enough");

    let change = json!({ "states": [state], "notary": name("OtherNotary") });
    run_ok(&client_a, "quorate.ChangeNotary", change.clone()).await;
    run_ok(&client_a, "cash.Payment", under_new).await;
    until("the money has arrived", async || balance(&client_b).await == 300).await;
    assert_eq!(balance(&client_a).await, 700);
    // The original state is consumed, both in the vault and at the old notary.
    let error = run_err(&client_a, "quorate.ChangeNotary", change).await;
    assert_contains(&error, "insufficient balance");
    let again = json!({ "states": [state] });
    let error = run_err(&client_a, "test.SpendAgain", again).await;
    assert_contains(&error, "already consumed");
    let coax = json!({ "state": state, "notary": name("OtherNotary") });
    assert_contains(&run_err(&client_a, "test.Coax", coax).await, "not a participant");

    // Only the notary itself can move away a state in which it is a participant.
    let debt = json!({
        "amount": "5", "currency": "GBP", "lender": name("Notary"), "notary": name("OtherNotary"),
    });
    let issued = run_ok(&client_a, "cash.IssueIOU", debt).await;
    let issued: TxId = serde_json::from_value(issued["tx"].clone()).unwrap();
    let change = json!({ "states": [StateRef::new(issued, 0)], "notary": name("Notary") });
    let moved = run_ok(&client_a, "quorate.ChangeNotary", change).await;
    let moved: TxId = serde_json::from_value(moved).unwrap();
    let client_old = old.client().await;
    wait_until_idle([&client_a, &client_old]).await;
    let back = json!({ "states": [StateRef::new(moved, 0)], "notary": name("OtherNotary") });
    let error = run_err(&client_a, "quorate.ChangeNotary", back.clone()).await;
    assert_contains(&error, "only it can start");
    let changed = run_ok(&client_old, "quorate.ChangeNotary", back).await;
    let changed: TxId = serde_json::from_value(changed).unwrap();
    until("the borrower has the transaction", async || {
        client_a.transaction(changed).await.is_ok_and(|it| it.is_final)
    })
    .await;

    // A notary can run a health check against itself.
    let check = json!({ "notary": name("Notary") });
    let checked = run_ok(&client_old, "quorate.CheckNotary", check).await;
    assert!(checked["milliseconds"].is_u64(), "{checked}");

    // A node that starts after a notary was removed still trusts that notary's earlier signatures.
    assert_contains(&retire(&world, "Notary", false).await.unwrap_err(), "--abandon-vault");
    let history = retire(&world, "Notary", true).await.unwrap();
    old.stopped().await;
    world.remove_notary("Notary", history).await;
    let c = world.start("PartyC").await;
    let client_c = c.client().await;
    let parameters = client_c.network_parameters().await.unwrap().parameters;
    let known = (parameters.notaries.len(), parameters.former_notaries.len());
    assert_eq!(known, (1, 1));
    let mut late = payment("1", "PartyC");
    late["notary"] = json!(name("OtherNotary"));
    run_ok(&client_a, "cash.Payment", late).await;
    until("the money has arrived", async || balance(&client_c).await == 100).await;
    stop_all([a, b, c, new]).await;
}

/// A notary with a tiny queue rejects requests as overloaded, but no payment fails.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: makes many payments"]
async fn clients_retry_overloaded_notary() {
    const PAYMENTS: usize = 24;
    let small = "notary { validating = false, jpa { maxQueueSize = 1, maxBatchSize = 1 } }";
    let plans = vec![node_spec("PartyA"), node_spec("PartyB"), node_spec("Notary").with(small)];
    let world = TestNetwork::new(plans).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    for _ in 0..PAYMENTS {
        issue(&client_a, "1").await;
    }
    let start = || client_a.start_flow("cash.Payment", payment("1", "PartyB"));
    let flows = futures::future::join_all((0..PAYMENTS).map(|_| start())).await;
    for flow in flows {
        flow.unwrap().result(TIMEOUT).await.unwrap();
    }
    until("all has arrived", async || balance(&client_b).await == PAYMENTS as i64 * 100).await;
    let (_, metrics) = http(notary.operations, "GET", "/metrics", None, "").await;
    let overloads =
        metrics.lines().find_map(|line| line.strip_prefix("quorate_notary_overloads_total "));
    let overloads: u64 = overloads.expect("the metric is there").parse().unwrap();
    assert!(overloads > 0, "the test must overload the notary");
    stop_all([a, b, notary]).await;
}

/// A database created before the notary service existed records the service's identity from then
/// on.
#[tokio::test(flavor = "multi_thread")]
async fn existing_node_becomes_notary_service() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    world.start("PartyA").await.stop().await;
    let directory = world.directory("PartyA");
    let certificates = directory.join("certificates");
    let file = directory.join("node.conf");
    let before = tempfile::tempdir().unwrap();
    directory::copy(&certificates, before.path()).unwrap();
    let party = std::fs::read_to_string(&file).unwrap();
    let notary = "notary { validating = false, serviceLegalName = \"O=Service, L=Osaka, C=JP\" }";
    std::fs::write(&file, format!("{party}\n{notary}\n")).unwrap();
    for _ in 0..2 {
        world.start("PartyA").await.stop().await;
    }

    // Simulate another instance without the service key, then one that has generated a different
    // key.
    std::fs::remove_dir_all(&certificates).unwrap();
    directory::copy(before.path(), &certificates).unwrap();
    for configuration in [party.clone(), format!("{party}\n{notary}\n")] {
        std::fs::write(&file, configuration).unwrap();
        match world.try_start("PartyA").await.err() {
            Some(NodeError::IdentityMismatch { database, .. }) => {
                assert_contains(&database, "O=Service");
            }
            other => panic!("{other:?}"),
        }
    }
}
