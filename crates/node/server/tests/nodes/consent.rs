//! Mallory tries to put states into other vaults, and to move shared states to weaker notaries.

use quorate_flow::Flow;
use quorate_ledger::vault::{Criteria, VaultQuery};
use quorate_ledger::{StateRef, TxId};
use quorate_rpc::Client;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::{Value, json};

use crate::blobs::{self, Create, Move};
use crate::ledger_recovery::rows;
use crate::world::*;

const CHANGE: &str = "quorate.ChangeNotary";
const UPGRADE: &str = "quorate.UpgradeContract";
const NOT_IN_VAULT: &str = "is not an unconsumed state in the vault";
const NOT_LISTED: &str = "apps.quorate.acceptedNotaries";

fn validating(organisation: &'static str) -> NodeSpec {
    node_spec(organisation).with("notary { validating = true }")
}

fn change(states: &[StateRef], notary: &str) -> Value {
    json!({ "states": states, "notary": name(notary) })
}

/// Waits until the node has exactly one unconsumed state, under `notary`, and returns it.
async fn only_state_under(client: &Client, notary: &str) -> StateRef {
    let states = async || client.vault_query(VaultQuery::default()).await.unwrap().states;
    until(&format!("the only state is under {notary}"), async || {
        states().await.into_iter().map(|it| it.state.notary.name).eq([name(notary)])
    })
    .await;
    states().await[0].state.reference
}

#[tokio::test(flavor = "multi_thread")]
async fn member_cannot_plant_a_state() {
    let world = TestNetwork::new(vec![
        node_spec("Mallory"),
        node_spec("Victim").accepting(&["Old", "New"]),
        node_spec("Old").notary(),
        node_spec("New").notary(),
    ])
    .await;
    let (m, v, notary) = tokio::join!(
        blobs::start(&world, "Mallory"),
        blobs::start(&world, "Victim"),
        world.start("Old")
    );
    let mallory = m.client().await;
    let victim = v.client().await;
    let new = world.start("New").await;
    let secret = || Create { is_secret: true, ..Create::under("Old").with("Victim") };
    for (size, reason) in [(1_000, "must have no data"), (0, "of a probe state must sign")] {
        let probe = Create { contract: "quorate.Probe".to_owned(), sizes: vec![size], ..secret() };
        let states = probe.run(&mallory).await;
        assert_contains(&run_err(&mallory, CHANGE, change(&states, "New")).await, reason);
    }

    let states = secret().run(&mallory).await;
    let issuance = states[0].tx;
    assert_contains(&run_err(&mallory, CHANGE, change(&states, "New")).await, NOT_IN_VAULT);
    let upgrade = |states: &[StateRef]| json!({ "contract": blobs::CONTRACT, "states": states });
    assert_contains(&run_err(&mallory, UPGRADE, upgrade(&states)).await, NOT_IN_VAULT);
    let through_app = Move { states, notary: name("New"), signer: Some(name("Victim")) };
    assert_contains(&run_err(&mallory, Move::NAME, json!(through_app)).await, NOT_IN_VAULT);
    assert_eq!(victim.vault_query(VaultQuery::new(Criteria::All)).await.unwrap().states, []);
    assert!(victim.transaction(issuance).await.is_err());

    // A state that the victim has accepted can change, but cannot carry another one along.
    let shared = Create::under("Old").with("Victim").run(&mallory).await;
    for (other, reason) in [(secret(), NOT_IN_VAULT), (Create::under("Old"), "not a participant")] {
        let both = [shared[0], other.run(&mallory).await[0]];
        assert_contains(&run_err(&mallory, CHANGE, change(&both, "New")).await, reason);
    }
    let upgraded = run_ok(&mallory, UPGRADE, upgrade(&shared)).await;
    run_ok(&mallory, CHANGE, json!({ "states": upgraded["upgraded"], "notary": name("New") }))
        .await;
    only_state_under(&victim, "New").await;
    stop_all([m, v, notary, new]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn debtor_cannot_choose_the_notary_of_a_debt() {
    let world = TestNetwork::new(vec![
        node_spec("Mallory"),
        node_spec("Lender").accepting(&["Old", "New", "Weak"]),
        validating("Old"),
        validating("New"),
        validating("Unlisted"),
        node_spec("Weak").notary(),
    ])
    .await;
    let nodes = world.start_all(["Mallory", "Lender", "Old", "New", "Unlisted"]).await;
    let mallory = nodes[0].client().await;
    let lender = nodes[1].client().await;
    let debt = |notary: &str| {
        let notary = name(notary);
        json!({ "amount": 5, "currency": "GBP", "lender": name("Lender"), "notary": notary })
    };
    run_ok(&mallory, "cash.IssueIOU", debt("Old")).await;
    let iou = [only_state_under(&lender, "Old").await];
    for (notary, reason) in [("Weak", "from the validating notary"), ("Unlisted", NOT_LISTED)] {
        assert_contains(&run_err(&mallory, CHANGE, change(&iou, notary)).await, reason);
    }
    // A node without the list agrees to no change.
    assert_contains(&run_err(&lender, CHANGE, change(&iou, "New")).await, NOT_LISTED);

    // The list also applies to new states, whether or not the node signs.
    assert_contains(&run_err(&mallory, "cash.IssueIOU", debt("Unlisted")).await, NOT_LISTED);
    let mut gift = payment("5", "Lender");
    gift["notary"] = json!(name("Unlisted"));
    let error = run_err(&mallory, "cash.IssueAndPay", gift).await;
    assert_contains(&error, NOT_LISTED);
    assert_contains(&error, "has issued 5.00 GBP");

    run_ok(&mallory, CHANGE, change(&iou, "New")).await;
    only_state_under(&lender, "New").await;
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn notarisation_is_not_the_consent_of_the_notary() {
    let member = node_spec("Mallory").accepting(&["Old", "New"]);
    let world = TestNetwork::new(vec![member, validating("Old"), validating("New")]).await;
    let (m, notary) = tokio::join!(blobs::start(&world, "Mallory"), blobs::start(&world, "Old"));
    let mallory = m.client().await;
    let states = Create::under("Old").with("Old").run(&mallory).await;
    let unasked = Move { states: states.clone(), notary: name("New"), signer: None };
    assert_contains(&run_err(&mallory, Move::NAME, json!(unasked)).await, "only it can start");
    let old = notary.client().await;
    let new = world.start("New").await;
    run_ok(&old, CHANGE, change(&states, "New")).await;
    run_ok(&mallory, "quorate.CheckNotary", json!({ "notary": name("Old") })).await;
    only_state_under(&old, "New").await;

    // With the notary's signature on the proposal, Mallory could duplicate the state.
    let states = Create::under("Old").with("Old").run(&mallory).await;
    m.stop().await;
    let _waiting = start_flow(&old, CHANGE, change(&states, "New")).await;
    let sql = "SELECT hex(tx_id) AS id FROM transactions WHERE status = 0";
    until("the change is proposed", async || !rows(&world, "Old", sql).await.is_empty()).await;
    let row: Value = serde_json::from_str(&rows(&world, "Old", sql).await[0]).unwrap();
    let proposal: TxId = serde_json::from_value(row["id"].clone()).unwrap();
    assert!(old.transaction(proposal).await.unwrap().signed.signatures().is_empty());
    stop_all([notary, new]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn gathered_cash_stays_under_a_validating_notary() {
    let weak = node_spec("Weak").notary();
    let specs = vec![node_spec("Payer"), node_spec("Mallory"), validating("Strong"), weak];
    let world = TestNetwork::new(specs).await;
    let nodes = world.start_all(["Payer", "Mallory", "Strong", "Weak"]).await;
    let payer = nodes[0].client().await;
    let mallory = nodes[1].client().await;
    for (amount, notary) in [("10", "Strong"), ("15", "Weak")] {
        let mut gift = payment(amount, "Payer");
        gift["notary"] = json!(name(notary));
        run_ok(&mallory, "cash.IssueAndPay", gift).await;
    }
    until("the money has arrived", async || balance(&payer).await == 2500).await;
    pay(&payer, "20", "Mallory").await.unwrap();
    only_state_under(&payer, "Strong").await;

    let debt = json!({
        "amount": 5, "currency": "GBP", "lender": name("Mallory"), "notary": name("Weak"),
    });
    let issued = run_ok(&payer, "cash.IssueIOU", debt).await;
    let error = run_err(&payer, "cash.SettleIOU", json!({ "iou": issued["iou"] })).await;
    assert_contains(&error, "from a validating notary");
    stop_all(nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn final_delivery_may_continue_a_state_under_an_unlisted_notary() {
    let strict = node_spec("Victim").accepting(&["New"]);
    let world =
        TestNetwork::new(vec![node_spec("Mallory"), strict, node_spec("Old").notary()]).await;
    let (m, v, notary) = tokio::join!(
        blobs::start(&world, "Mallory"),
        blobs::start(&world, "Victim"),
        world.start("Old")
    );
    let mallory = m.client().await;
    let victim = v.client().await;
    let shared = Create { sizes: vec![0, 0], ..Create::under("Old").with("Mallory") };
    let shared = shared.run(&victim).await;
    let states = async || mallory.vault_query(VaultQuery::default()).await.unwrap().states;
    until("the issuance is final", async || states().await.len() == 2).await;
    let update = |index: usize| Create {
        inputs: vec![shared[index]],
        informs: true,
        ..Create::under("Old").with("Victim")
    };
    let proposal = Create { informs: false, ..update(0) };
    assert_contains(&run_err(&mallory, Create::NAME, json!(proposal)).await, NOT_LISTED);

    let continued = update(0).run(&mallory).await[0].tx;
    until("the update has arrived", async || victim.transaction(continued).await.is_ok()).await;

    let multiplied = Create { sizes: vec![0, 0], ..update(1) }.run(&mallory).await[0].tx;
    let sql = "SELECT hex(tx_id) AS id FROM deliveries WHERE failures > 0";
    until("the delivery has failed", async || !rows(&world, "Mallory", sql).await.is_empty()).await;
    assert!(victim.transaction(multiplied).await.is_err());
    stop_all([m, v, notary]).await;
}
