//! Tests of the cash and IOU flows between two or three parties, on real flow machines.

#![allow(clippy::unwrap_used, clippy::panic)] // for test helpers

mod backchains;
mod currencies;
mod guide;
mod malicious;
mod network;
mod notaries;
mod planted;
#[path = "../../../../crates/node/flow/tests/simulation/transfers.rs"]
mod transfers;

use std::collections::BTreeMap;
use std::sync::Arc;

use network::{Node, TestNetwork, party};
use proptest::prelude::*;
use quorate_cash::{
    Amount, Cash, CashApp, Exit, Iou, Issue, IssueAndPay, IssueIou, Payment, SettleIou, Swap,
};
use quorate_flow::standard::{FinalityOutcome, RecoverFinality, StandardApp};
use quorate_flow::{App, Flow, FlowError};
use quorate_ledger::{NotaryError, StateAndRef, UniqueId};
use quorate_testkit::assert_contains;
use serde_json::{Value, json};

fn cash() -> Vec<Arc<dyn App>> {
    vec![Arc::new(CashApp)]
}

fn cash_and(app: impl App + 'static) -> Vec<Arc<dyn App>> {
    vec![Arc::new(CashApp), Arc::new(app)]
}

/// Returns a network with two notaries, in which Alice, Bob and Carol run the cash application.
fn net() -> TestNetwork {
    let nodes = ["Alice", "Bob", "Carol"].map(|name| (name, cash()));
    TestNetwork::new(&nodes, &["Notary", "OtherNotary"])
}

fn name(organisation: &str) -> String {
    party(organisation).name.to_string()
}

/// Returns a node's cash balances as text, such as `100.50 GBP, 7.00 USD`.
fn balance(net: &mut TestNetwork, organisation: &str) -> String {
    sum_cash(&net.node(organisation).unconsumed())
}

fn sum_cash(states: &[StateAndRef]) -> String {
    let mut sums = BTreeMap::new();
    for state in states.iter().filter(|state| state.state.is::<Cash>()) {
        let amount = state.read::<Cash>().unwrap().amount;
        let zero = Amount::new(0, amount.currency);
        let sum = sums.entry(amount.currency).or_insert(zero);
        *sum = sum.checked_add(amount).unwrap();
    }
    let sums: Vec<_> = sums.values().map(ToString::to_string).collect();
    sums.join(", ")
}

fn issue(net: &mut TestNetwork, issuer: &str, amount: &str) {
    issue_under(net, issuer, amount, "Notary");
}

fn issue_under(net: &mut TestNetwork, issuer: &str, amount: &str, notary: &str) {
    let arguments = json!({ "amount": amount, "currency": "GBP", "notary": name(notary) });
    net.run::<Issue>(issuer, arguments).unwrap();
}

fn payment(amount: &str, recipient: &str) -> Value {
    json!({ "amount": amount, "currency": "GBP", "recipient": name(recipient) })
}

fn pay(net: &mut TestNetwork, payer: &str, amount: &str, recipient: &str) {
    net.run::<Payment>(payer, payment(amount, recipient))
        .unwrap();
}

fn ious(node: &Node) -> Vec<Iou> {
    let states = node.unconsumed();
    let ious = states.iter().filter(|state| state.state.is::<Iou>());
    ious.map(|state| state.read().unwrap()).collect()
}

fn failure<T: std::fmt::Debug>(result: Result<T, FlowError>) -> String {
    result.expect_err("the flow must fail").to_string()
}

#[test]
fn payment_with_change() {
    let mut net = net();
    let issued = net
        .run::<Issue>("Alice", json!({ "amount": 100.50, "currency": "GBP" }))
        .unwrap();
    assert_eq!(issued.amount.to_string(), "100.50 GBP");
    let paid = net
        .run::<Payment>("Alice", payment("30.25", "Bob"))
        .unwrap();
    assert_eq!(paid.amount.to_string(), "30.25 GBP");
    assert_eq!(paid.change.unwrap().to_string(), "70.25 GBP");
    assert_eq!(balance(&mut net, "Alice"), "70.25 GBP");
    assert_eq!(balance(&mut net, "Bob"), "30.25 GBP");
    // Bob spends the cash that Alice issued, so Carol fetches the backchain.
    pay(&mut net, "Bob", "30.25", "Carol");
    assert_eq!(balance(&mut net, "Bob"), "");
    assert_eq!(balance(&mut net, "Carol"), "30.25 GBP");
    for tx in [issued.tx, paid.tx] {
        assert!(net.node("Carol").transaction(tx).is_some());
    }
    for organisation in ["Alice", "Bob", "Carol"] {
        assert!(net.node(organisation).store.in_flight.is_empty());
    }
}

#[test]
fn issue_and_pay_takes_three_steps_at_the_payer() {
    for mut net in [net(), net().crashing()] {
        net.run::<IssueAndPay>("Alice", payment("5", "Bob"))
            .unwrap();
        // The offer, the notarisation request and the result.
        assert_eq!(net.node("Alice").store.steps, 3);
        assert_eq!(balance(&mut net, "Bob"), "5.00 GBP");
    }
}

#[test]
fn a_payment_joins_coins_of_many_issuers() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    issue(&mut net, "Alice", "5");
    issue(&mut net, "Bob", "20");
    pay(&mut net, "Bob", "20", "Alice");
    pay(&mut net, "Alice", "33", "Carol");
    assert_eq!(balance(&mut net, "Alice"), "2.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "33.00 GBP");
}

/// A backchain of 200 transactions does not fit in one message. Replay after a restart must split
/// it in the same way, even if the size limit has changed.
#[test]
fn long_backchain_spans_several_messages() {
    const SMALL: usize = 100_000;
    for sizes in [[SMALL; 2], [SMALL, quorate_ledger::MAX_MESSAGE_BYTES]] {
        let mut net = net();
        for _ in 0..200 {
            issue(&mut net, "Alice", "1");
        }
        let mut net = net.with_max_message_sizes(sizes).crashing();
        pay(&mut net, "Alice", "200", "Bob");
        assert_eq!(balance(&mut net, "Bob"), "200.00 GBP");
        if sizes == [SMALL; 2] {
            assert!(net.largest_message <= SMALL, "{}", net.largest_message);
        }
    }
}

#[test]
fn paying_oneself_merges_coins() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    issue(&mut net, "Alice", "5");
    pay(&mut net, "Alice", "15", "Alice");
    assert_eq!(balance(&mut net, "Alice"), "15.00 GBP");
    assert_eq!(net.node("Alice").unconsumed().len(), 1);
}

#[test]
fn insufficient_funds_change_nothing() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    for (payer, amount, payee, expected) in [
        ("Alice", "10.01", "Bob", "10.01 GBP requested, 10.00 GBP"),
        ("Bob", "1", "Alice", "1.00 GBP requested, 0.00 GBP"),
    ] {
        let error = failure(net.run::<Payment>(payer, payment(amount, payee)));
        let expected = format!("not enough cash in the vault: {expected} available");
        assert_eq!(error, expected);
    }
    // The failed flows hold no locks.
    pay(&mut net, "Alice", "10", "Bob");
    assert_eq!(balance(&mut net, "Bob"), "10.00 GBP");
}

#[test]
fn missing_notary_is_reported() {
    let mut net = TestNetwork::new(&[("Alice", cash())], &[]);
    let error = failure(net.run::<Issue>("Alice", json!({ "amount": 1, "currency": "GBP" })));
    assert_eq!(error, "this network has no notary");
}

#[test]
fn invalid_arguments_are_explained() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    for (arguments, reason) in [
        (payment("1.001", "Bob"), "GBP has 2 decimals"),
        (
            payment("1", "Nobody"),
            "O=Nobody, L=London, C=GB' (no node info is available",
        ),
        (payment("92233720368547758.08", "Bob"), "larger than"),
    ] {
        let error = failure(net.run::<Payment>("Alice", arguments));
        assert_contains(&error, reason);
    }
    let mut elsewhere = payment("1", "Bob");
    elsewhere["notary"] = name("Carol").into();
    let error = failure(net.run::<Payment>("Alice", elsewhere));
    assert_contains(&error, "notary 'O=Carol");
    assert_eq!(balance(&mut net, "Alice"), "10.00 GBP");
}

#[test]
fn notary_rejects_double_spend() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    let backup = net.node("Alice").store.vault.clone();
    let first = net.run::<Payment>("Alice", payment("10", "Bob")).unwrap();
    // Alice restores an old backup and pays with the same state again.
    net.node("Alice").store.vault = backup;
    let error = net
        .run::<Payment>("Alice", payment("10", "Carol"))
        .unwrap_err();
    let FlowError::Notary {
        error: NotaryError::Conflict { consumed, .. },
        ..
    } = &error
    else {
        panic!("{error:?}");
    };
    assert!(
        consumed
            .values()
            .all(|by| by.tx_hash == quorate_ledger::HashedTxId::of(&first.tx))
    );
    // Neither party keeps an in-flight transaction that can never be notarised.
    assert_eq!((net.in_flight("Alice"), net.in_flight("Carol")), (0, 0));
    assert_eq!(balance(&mut net, "Bob"), "10.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "");
    // Alice has marked the state as consumed, so she will not select it again.
    assert_eq!(balance(&mut net, "Alice"), "");
}

fn recover(net: &mut TestNetwork, name: &str, force: bool) -> Vec<FinalityOutcome> {
    let results = net.run::<RecoverFinality>(name, json!({ "force": force }));
    results.unwrap().iter().map(|entry| entry.outcome).collect()
}

/// A payment to oneself has no counterparty that could report its outcome.
#[test]
fn killed_self_payment_is_recovered() {
    let mut net = TestNetwork::new(&[("Alice", cash_and(StandardApp))], &["Notary"]);
    issue(&mut net, "Alice", "10");
    let flow = net.start::<Payment>("Alice", payment("10", "Alice"));
    net.settle_until(|net| net.spent() == 1);
    net.kill("Alice", flow);
    net.settle();
    assert_eq!(net.in_flight("Alice"), 1);
    assert_eq!(recover(&mut net, "Alice", false), [FinalityOutcome::Final]);
    assert_eq!(balance(&mut net, "Alice"), "10.00 GBP");
    assert_eq!(net.in_flight("Alice"), 0);
    assert_eq!(net.node("Alice").unconsumed().len(), 1);
}

/// An operator kills a payment flow after the recipient has received the transaction, either before
/// or after the notary signs it.
#[test]
fn killed_payment_is_recovered() {
    let nodes = [
        ("Alice", cash_and(StandardApp)),
        ("Bob", cash_and(StandardApp)),
    ];
    for signed in [false, true] {
        let mut net = TestNetwork::new(&nodes, &["Notary"]);
        issue(&mut net, "Alice", "10");
        let flow = net.start::<Payment>("Alice", payment("10", "Bob"));
        net.settle_until(|net| match signed {
            true => net.spent() == 1,
            false => net.in_flight("Bob") == 1,
        });
        net.kill("Alice", flow);
        net.settle();
        if !signed {
            // Recovery does not notarise on Alice's behalf by default. All parties have signed, so
            // an operator may force it.
            assert_eq!(recover(&mut net, "Bob", false), [FinalityOutcome::InFlight]);
            assert_eq!((net.spent(), net.in_flight("Bob")), (0, 1));
            assert_eq!(recover(&mut net, "Bob", true), [FinalityOutcome::Final]);
        }
        // If the notary had signed, Bob's flow has recovered the transaction by itself.
        assert_eq!(balance(&mut net, "Bob"), "10.00 GBP");
        assert_eq!(
            balance(&mut net, "Alice"),
            "10.00 GBP",
            "Alice has not recovered the transaction yet"
        );
        assert_eq!(recover(&mut net, "Alice", false), [FinalityOutcome::Final]);
        assert_eq!(balance(&mut net, "Alice"), "");
        assert_eq!((net.in_flight("Alice"), net.in_flight("Bob")), (0, 0));
    }
}

/// An IOU issuance is not notarised, so no notary could report its outcome.
#[test]
fn killed_iou_issue_is_recorded_by_both() {
    let mut net = net();
    let arguments = json!({ "amount": 50, "currency": "GBP", "lender": name("Bob") });
    let flow = net.start::<IssueIou>("Alice", arguments);
    net.settle_until(|net| net.in_flight("Bob") == 1);
    net.kill("Alice", flow);
    net.settle();
    for organisation in ["Alice", "Bob"] {
        assert_eq!(ious(net.node(organisation)).len(), 1, "{organisation}");
    }
}

#[test]
fn issue_and_pay() {
    let mut net = net();
    issue(&mut net, "Alice", "1");
    let done = net
        .run::<IssueAndPay>("Alice", payment("25", "Bob"))
        .unwrap();
    assert_eq!(done.paid.change, None);
    let payment_tx = net.node("Bob").transaction(done.paid.tx).unwrap();
    assert_eq!(payment_tx.wire().inputs(), [done.issued.state]);
    assert_eq!(balance(&mut net, "Alice"), "1.00 GBP");
    assert_eq!(balance(&mut net, "Bob"), "25.00 GBP");
    let error = failure(net.run::<IssueAndPay>("Alice", payment("25", "Nobody")));
    assert_contains(&error, "O=Nobody");
    assert_eq!(balance(&mut net, "Alice"), "1.00 GBP");
}

#[test]
fn exit_needs_cash_of_our_own_issue() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    pay(&mut net, "Alice", "4", "Bob");
    let exit = |amount| json!({ "amount": amount, "currency": "GBP" });
    failure(net.run::<Exit>("Bob", exit("4")));
    let exited = net.run::<Exit>("Alice", exit("5")).unwrap();
    assert_eq!(exited.change.unwrap().to_string(), "1.00 GBP");
    assert_eq!(balance(&mut net, "Alice"), "1.00 GBP");
    pay(&mut net, "Bob", "4", "Alice");
    net.run::<Exit>("Alice", exit("5")).unwrap();
    assert_eq!(balance(&mut net, "Alice"), "");
}

/// Sets up an IOU of 50 from Alice to Bob, payable in cash issued by Carol. Alice and Carol each
/// hold 100 of that cash.
fn set_up_iou(net: &mut TestNetwork) -> UniqueId {
    issue(net, "Carol", "200");
    pay(net, "Carol", "100", "Alice");
    let arguments = json!({
        "amount": 50, "currency": "GBP", "lender": name("Bob"), "issuer": name("Carol"),
    });
    net.run::<IssueIou>("Alice", arguments).unwrap().iou
}

fn swap(iou: UniqueId, price: &str, seller: &str) -> Value {
    json!({ "iou": iou, "amount": price, "currency": "GBP", "seller": name(seller) })
}

#[test]
fn swap_delivers_versus_payment() {
    let mut net = net();
    let iou = set_up_iou(&mut net);
    let swapped = net.run::<Swap>("Carol", swap(iou, "55", "Bob")).unwrap();
    assert_eq!(swapped.price.to_string(), "55.00 GBP");
    assert_eq!(balance(&mut net, "Bob"), "55.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "45.00 GBP");
    assert_eq!(ious(net.node("Bob")), []);
    for organisation in ["Alice", "Carol"] {
        let known = ious(net.node(organisation));
        assert_eq!(known.len(), 1, "{organisation}");
        assert_eq!((known[0].id, &known[0].lender), (iou, &party("Carol")));
    }
    // The borrower pays the new lender, in two parts.
    let settled = net
        .run::<SettleIou>("Alice", json!({ "iou": iou, "amount": 20 }))
        .unwrap();
    assert_eq!(settled.outstanding.to_string(), "30.00 GBP");
    let settled = net
        .run::<SettleIou>("Alice", json!({ "iou": iou }))
        .unwrap();
    assert_eq!(settled.outstanding.to_string(), "0.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "95.00 GBP");
    assert_eq!(balance(&mut net, "Alice"), "50.00 GBP");
    for organisation in ["Alice", "Carol"] {
        assert_eq!(ious(net.node(organisation)), [], "{organisation}");
    }
}

#[test]
fn swaps_and_settlements_without_agreement_change_nothing() {
    let mut net = net();
    let iou = set_up_iou(&mut net);
    let other = UniqueId::from_bytes([9; 16]);
    let not_in_vault = "is not in this node's vault";
    let not_another_party = "the counterparty must be another party";
    for (buyer, iou, price, seller, reason) in [
        ("Carol", iou, "49.99", "Bob", "must be at least 50.00 GBP"),
        ("Carol", other, "50", "Bob", not_in_vault),
        ("Carol", iou, "50", "Alice", not_in_vault),
        ("Carol", iou, "5000", "Bob", "not enough"),
        ("Bob", iou, "50", "Bob", not_another_party),
        ("Alice", iou, "50", "Bob", not_another_party),
    ] {
        let error = failure(net.run::<Swap>(buyer, swap(iou, price, seller)));
        assert_contains(&error, reason);
    }
    let error = failure(net.run::<SettleIou>("Alice", json!({ "iou": iou, "amount": 51 })));
    assert_contains(&error, "more than the 50.00 GBP");
    let error = failure(net.run::<SettleIou>("Bob", json!({ "iou": iou })));
    assert_contains(&error, not_in_vault);
    assert_eq!(balance(&mut net, "Alice"), "100.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "100.00 GBP");
    assert_eq!(ious(net.node("Bob")).len(), 1);
}

/// The seller learns that the swap failed, but not the buyer's balance.
#[test]
fn buyer_balance_is_not_disclosed() {
    let mut net = net().crashing();
    let iou = set_up_iou(&mut net);
    let buying = net.start::<Swap>("Carol", swap(iou, "5000", "Bob"));
    net.settle();
    let error = failure(net.outcome::<Swap>("Carol", buying));
    assert!(
        error.ends_with("5000.00 GBP requested, 100.00 GBP available"),
        "{error}"
    );
    let expected = format!(
        "flow {buying} failed with an internal error; ask the operator of its node for \
         details"
    );
    assert_eq!(net.errors_sent, [expected]);
}

/// The error is disclosed because the seller can introduce the borrower to the buyer.
#[test]
fn unknown_borrower_is_reported_to_seller() {
    let mut net = net();
    let iou = set_up_iou(&mut net);
    net.remove_node_info("Carol", "Alice");
    let error = failure(net.run::<Swap>("Carol", swap(iou, "50", "Bob")));
    assert_contains(&error, "O=Alice, L=London, C=GB' (no node info");
    assert_eq!(net.errors_sent, [error]);
}

#[test]
fn cash_of_another_issuer_does_not_pay_a_debt() {
    let mut net = net();
    set_up_iou(&mut net);
    let arguments = json!({ "amount": 10, "currency": "GBP", "lender": name("Bob") });
    // Payable in the lender's own cash, of which the borrower has none.
    let iou = net.run::<IssueIou>("Alice", arguments).unwrap().iou;
    issue(&mut net, "Alice", "10");
    let error = failure(net.run::<SettleIou>("Alice", json!({ "iou": iou })));
    let expected = format!("not enough cash issued by {} under notary", name("Bob"));
    assert!(error.starts_with(&expected), "{error}");
    assert!(
        error.ends_with("10.00 GBP requested, 0.00 GBP available"),
        "{error}"
    );
    net.run::<IssueAndPay>("Bob", payment("10", "Alice"))
        .unwrap();
    net.run::<SettleIou>("Alice", json!({ "iou": iou }))
        .unwrap();
    assert_eq!(balance(&mut net, "Bob"), "10.00 GBP");
}

#[test]
fn every_flow_survives_a_crash_after_every_commit() {
    let mut net = net().crashing();
    let iou = set_up_iou(&mut net);
    net.run::<Swap>("Carol", swap(iou, "50", "Bob")).unwrap();
    net.run::<SettleIou>("Alice", json!({ "iou": iou }))
        .unwrap();
    net.run::<IssueAndPay>("Bob", payment("7", "Alice"))
        .unwrap();
    net.run::<Exit>("Carol", json!({ "amount": 40, "currency": "GBP" }))
        .unwrap();
    assert_eq!(balance(&mut net, "Alice"), "57.00 GBP");
    assert_eq!(balance(&mut net, "Bob"), "50.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "60.00 GBP");
    assert!(net.restarts > 50, "{} restarts only", net.restarts);
}

#[test]
fn concurrent_payments_use_distinct_states() {
    let mut net = net();
    for _ in 0..3 {
        issue(&mut net, "Alice", "10");
    }
    let flows = [
        net.start::<Payment>("Alice", payment("5", "Bob")),
        net.start::<Payment>("Alice", payment("5", "Carol")),
        net.start::<Payment>("Alice", payment("5", "Bob")),
        net.start::<Payment>("Alice", payment("5", "Carol")),
    ];
    net.settle();
    let paid = flows.map(|flow| net.outcome::<Payment>("Alice", flow).is_ok());
    // Three coins, each locked by one flow; the fourth payment finds none.
    assert_eq!(paid, [true, true, true, false]);
    assert_eq!(balance(&mut net, "Alice"), "15.00 GBP");
    assert_eq!(balance(&mut net, "Bob"), "10.00 GBP");
    assert_eq!(balance(&mut net, "Carol"), "5.00 GBP");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    /// The total cash is unchanged by any sequence of payments, whether they succeed or fail.
    #[test]
    fn money_is_conserved(
        payments in proptest::collection::vec((0..3_usize, 0..3_usize, 1..700_i64), 1..12),
    ) {
        let names = ["Alice", "Bob", "Carol"];
        let mut net = net();
        for organisation in names {
            issue(&mut net, organisation, "5.00");
        }
        for (from, to, pence) in payments {
            let amount = format!("{}.{:02}", pence / 100, pence % 100);
            let _ = net.run::<Payment>(names[from], payment(&amount, names[to]));
        }
        let all: Vec<_> = names.iter().flat_map(|name| net.node(name).unconsumed()).collect();
        prop_assert_eq!(sum_cash(&all), "15.00 GBP");
    }
}

#[test]
fn shell_arguments_are_parsed() {
    let with = |field: &str, value: Value| {
        let mut arguments = json!({ "amount": 1, "currency": "GBP", "recipient": name("Bob") });
        arguments[field] = value;
        arguments
    };
    for amount in [json!(100.50), json!("100.50")] {
        let payment: Payment = serde_json::from_value(with("amount", amount)).unwrap();
        let back = serde_json::to_value(&payment).unwrap();
        let amount = back["amount"].as_str().unwrap();
        assert_eq!(amount.trim_end_matches('0'), "100.5");
    }
    for (arguments, reason) in [
        (json!({ "amount": 100, "currency": "GBP" }), "recipient"),
        (with("recipient", json!("Bob")), "O"),
        (with("x", json!(1)), "unknown field `x`"),
        (with("amount", json!(0)), "positive"),
        (with("amount", json!(-1)), "sign"),
        (with("currency", json!("pounds")), "three letters"),
    ] {
        let error = serde_json::from_value::<Payment>(arguments).expect_err(reason);
        assert_contains(&error, reason);
    }
    assert_eq!(<Payment as Flow>::NAME, "cash.Payment");
}
