//! Tests of the cash and IOU flows between two or three parties, on real flow machines.

#![allow(clippy::unwrap_used, clippy::panic)] // for test helpers

mod accounts;
mod backchains;
mod currencies;
mod escrow;
mod fresh_keys;
mod guide;
mod insurance;
mod key_successions;
mod malicious;
mod notaries;
mod planted;
mod samples;
mod stalling;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proptest::prelude::*;
use quorate_app_test::{MockNetwork, MockNode, party};
use quorate_cash::{
    Amount, Cash, CashApp, Exit, Iou, Issue, IssueAndPay, IssueIou, Payment, SettleIou, Swap,
};
use quorate_flow::standard::{FinalityOutcome, RecoverFinality};
use quorate_flow::{App, Flow, FlowError, SessionMessage};
use quorate_ledger::{NotaryError, StateAndRef, UniqueId};
use quorate_testkit::assert_contains;
use serde_json::{Value, json};

fn cash_and(app: impl App + 'static) -> Vec<Arc<dyn App>> {
    vec![Arc::new(CashApp), Arc::new(app)]
}

/// Returns a network with two notaries, in which Alice, Bob and Carol run the cash application.
fn net() -> MockNetwork {
    let mut net = MockNetwork::new(Arc::new(CashApp), &["Alice", "Bob", "Carol"]);
    net.add_notary("OtherNotary");
    net
}

fn crashing_net() -> MockNetwork {
    let mut net = net();
    net.crash_at_every_commit();
    net
}

/// Creates a flow from JSON arguments, as the shell does.
fn parse<F: Flow>(arguments: Value) -> F {
    serde_json::from_value(arguments).unwrap()
}

fn remove_node_info(net: &mut MockNetwork, node: &str, other: &str) {
    net.edit_network_view(node, |view| drop(view.parties.remove(&party(other).name)));
}

fn in_flight(net: &MockNetwork, node: &str) -> usize {
    net.node(node).in_flight().len()
}

/// Returns the error messages that failed flows have sent to their counterparties.
fn errors_sent(net: &mut MockNetwork) -> Vec<String> {
    let errors = net.take_messages().into_iter().filter_map(|sent| match sent.body {
        SessionMessage::Error { message, .. } => Some(message),
        _ => None,
    });
    errors.collect()
}

fn name(organisation: &str) -> String {
    party(organisation).name.to_string()
}

/// Returns a node's cash balances as text, such as `100.50 GBP, 7.00 USD`.
fn balance(net: &MockNetwork, organisation: &str) -> String {
    sum_cash(&net.node(organisation).unconsumed())
}

fn sum_cash(states: &[StateAndRef]) -> String {
    let mut sums = BTreeMap::new();
    for state in states.iter().filter(|state| state.state.is::<Cash>()) {
        let amount = state.read::<Cash>().unwrap().amount;
        let zero = Amount::new(0, amount.unit);
        let sum = sums.entry(amount.unit).or_insert(zero);
        *sum = sum.checked_add(amount).unwrap();
    }
    let sums: Vec<_> = sums.values().map(ToString::to_string).collect();
    sums.join(", ")
}

fn issue(net: &mut MockNetwork, issuer: &str, amount: &str) {
    issue_under(net, issuer, amount, "Notary");
}

fn issue_under(net: &mut MockNetwork, issuer: &str, amount: &str, notary: &str) {
    let arguments = json!({ "amount": amount, "currency": "GBP", "notary": name(notary) });
    net.run(issuer, parse::<Issue>(arguments)).unwrap();
}

fn payment(amount: &str, recipient: &str) -> Value {
    json!({ "amount": amount, "currency": "GBP", "recipient": name(recipient) })
}

fn pay(net: &mut MockNetwork, payer: &str, amount: &str, recipient: &str) {
    net.run(payer, parse::<Payment>(payment(amount, recipient))).unwrap();
}

fn ious(node: &MockNode) -> Vec<Iou> {
    node.states()
}

fn failure<T: std::fmt::Debug>(result: Result<T, FlowError>) -> String {
    result.expect_err("the flow must fail").to_string()
}

#[test]
fn payment_with_change() {
    let mut net = net();
    let issued =
        net.run("Alice", parse::<Issue>(json!({ "amount": 100.50, "currency": "GBP" }))).unwrap();
    assert_eq!(issued.amount.to_string(), "100.50 GBP");
    let paid = net.run("Alice", parse::<Payment>(payment("30.25", "Bob"))).unwrap();
    assert_eq!(paid.amount.to_string(), "30.25 GBP");
    assert_eq!(paid.change.unwrap().to_string(), "70.25 GBP");
    assert_eq!(balance(&net, "Alice"), "70.25 GBP");
    assert_eq!(balance(&net, "Bob"), "30.25 GBP");
    // Bob spends the cash that Alice issued, so Carol fetches the backchain.
    pay(&mut net, "Bob", "30.25", "Carol");
    assert_eq!(balance(&net, "Bob"), "");
    assert_eq!(balance(&net, "Carol"), "30.25 GBP");
    for tx in [issued.tx, paid.tx] {
        assert!(net.node("Carol").transaction(tx).is_some());
    }
    for organisation in ["Alice", "Bob", "Carol"] {
        assert!(net.node(organisation).in_flight().is_empty());
    }
}

#[test]
fn issue_and_pay_takes_four_steps_at_the_payer() {
    // The issuance before its deposit, the offer, the notarisation request and the result. A replayed
    // flow needs another to lock the issued state, which may have been spent meanwhile.
    for (mut net, steps) in [(net(), 4), (crashing_net(), 5)] {
        net.run("Alice", parse::<IssueAndPay>(payment("5", "Bob"))).unwrap();
        assert_eq!(net.node("Alice").statistics().commits, steps);
        assert_eq!(balance(&net, "Bob"), "5.00 GBP");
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
    assert_eq!(balance(&net, "Alice"), "2.00 GBP");
    assert_eq!(balance(&net, "Carol"), "33.00 GBP");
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
        net.crash_at_every_commit();
        let mut alternating = sizes.into_iter().cycle();
        let mut change_limit = |net: &mut MockNetwork| {
            let size = alternating.next().unwrap();
            for node in ["Alice", "Bob"] {
                net.edit_network_view(node, |view| view.max_message_size = size);
                net.restart(node);
            }
        };
        change_limit(&mut net);
        let flow = net.start("Alice", parse::<Payment>(payment("200", "Bob")));
        while net.step() {
            change_limit(&mut net);
        }
        net.result(&flow).unwrap();
        assert_eq!(balance(&net, "Bob"), "200.00 GBP");
        if sizes == [SMALL; 2] {
            let largest = net.take_messages().iter().map(|it| it.encode().len()).max();
            assert!(largest <= Some(SMALL), "{largest:?}");
        }
    }
}

#[test]
fn paying_oneself_merges_coins() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    issue(&mut net, "Alice", "5");
    pay(&mut net, "Alice", "15", "Alice");
    assert_eq!(balance(&net, "Alice"), "15.00 GBP");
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
        let error = net.run(payer, parse::<Payment>(payment(amount, payee))).unwrap_err();
        let expected = format!("not enough cash in the vault: {expected} available");
        assert_eq!(error.to_string(), expected);
        assert_eq!(error.failure().code.as_deref(), Some("quorate.NotEnoughTokens"));
    }
    // The failed flows hold no locks.
    pay(&mut net, "Alice", "10", "Bob");
    assert_eq!(balance(&net, "Bob"), "10.00 GBP");
}

#[test]
fn missing_notary_is_reported() {
    let mut net = MockNetwork::empty();
    net.add_node("Alice", vec![Arc::new(CashApp)]);
    let error =
        failure(net.run("Alice", parse::<Issue>(json!({ "amount": 1, "currency": "GBP" }))));
    assert_eq!(error, "this network has no notary");
}

#[test]
fn invalid_arguments_are_explained() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    for (arguments, reason) in [
        (payment("1.001", "Bob"), "GBP has 2 decimals"),
        (payment("1", "Nobody"), "O=Nobody, L=London, C=GB' (no node info is available"),
        (payment("92233720368547758.08", "Bob"), "larger than"),
    ] {
        let error = failure(net.run("Alice", parse::<Payment>(arguments)));
        assert_contains(&error, reason);
    }
    let mut elsewhere = payment("1", "Bob");
    elsewhere["notary"] = name("Carol").into();
    let error = failure(net.run("Alice", parse::<Payment>(elsewhere)));
    assert_contains(&error, "notary 'O=Carol");
    assert_eq!(balance(&net, "Alice"), "10.00 GBP");
}

#[test]
fn notary_rejects_double_spend() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    let backup = net.back_up_vault("Alice");
    let first = net.run("Alice", parse::<Payment>(payment("10", "Bob"))).unwrap();
    // Alice restores an old backup and pays with the same state again.
    net.restore_vault("Alice", backup);
    let error = net.run("Alice", parse::<Payment>(payment("10", "Carol"))).unwrap_err();
    let FlowError::Notary { error: NotaryError::Conflict { consumed, .. }, .. } = &error else {
        panic!("{error:?}");
    };
    assert!(consumed.values().all(|by| by.tx_hash == quorate_ledger::HashedTxId::of(&first.tx)));
    // Neither party keeps an in-flight transaction that can never be notarised.
    assert_eq!((in_flight(&net, "Alice"), in_flight(&net, "Carol")), (0, 0));
    assert_eq!(balance(&net, "Bob"), "10.00 GBP");
    assert_eq!(balance(&net, "Carol"), "");
    // Alice has marked the state as consumed, so she will not select it again.
    assert_eq!(balance(&net, "Alice"), "");
}

fn recover(net: &mut MockNetwork, name: &str) -> Vec<FinalityOutcome> {
    // Recovery leaves recent transactions to their flows.
    net.advance(Duration::from_secs(600));
    let results = net.run(name, parse::<RecoverFinality>(json!({})));
    results.unwrap().iter().map(|entry| entry.outcome).collect()
}

/// A payment to oneself has no counterparty that could report its outcome.
#[test]
fn killed_self_payment_is_recovered() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    let flow = net.start("Alice", parse::<Payment>(payment("10", "Alice")));
    net.run_until(|net| net.spent().len() == 1);
    net.kill(&flow);
    net.settle();
    assert_eq!(in_flight(&net, "Alice"), 1);
    assert_eq!(recover(&mut net, "Alice"), [FinalityOutcome::Final]);
    assert_eq!(balance(&net, "Alice"), "10.00 GBP");
    assert_eq!(in_flight(&net, "Alice"), 0);
    assert_eq!(net.node("Alice").unconsumed().len(), 1);
}

/// An operator kills a payment flow after the recipient has received the transaction, either before
/// or after the notary signs it.
#[test]
fn killed_payment_is_recovered() {
    for signed in [false, true] {
        let mut net = net();
        issue(&mut net, "Alice", "10");
        let flow = net.start("Alice", parse::<Payment>(payment("10", "Bob")));
        net.run_until(|net| match signed {
            true => net.spent().len() == 1,
            false => in_flight(net, "Bob") == 1,
        });
        net.kill(&flow);
        net.settle();
        let (outcome, alice, bob) = match signed {
            true => (FinalityOutcome::Final, "", "10.00 GBP"),
            false => (FinalityOutcome::Void, "10.00 GBP", ""),
        };
        // Bob's flow has asked the notary by itself.
        assert_eq!(balance(&net, "Bob"), bob);
        assert_eq!(balance(&net, "Alice"), "10.00 GBP", "Alice has not recovered it yet");
        assert_eq!(recover(&mut net, "Alice"), [outcome]);
        assert_eq!(balance(&net, "Alice"), alice);
        assert_eq!((in_flight(&net, "Alice"), in_flight(&net, "Bob")), (0, 0));
    }
}

/// The lender has signed, so only the notary can rule out that the IOU appears later.
#[test]
fn killed_iou_issue_is_cancelled() {
    let mut net = net();
    let arguments = json!({ "amount": 50, "currency": "GBP", "lender": name("Bob") });
    let flow = net.start("Alice", parse::<IssueIou>(arguments));
    net.run_until(|net| in_flight(net, "Bob") == 1);
    net.kill(&flow);
    net.settle();
    assert_eq!(recover(&mut net, "Alice"), [FinalityOutcome::Void]);
    for organisation in ["Alice", "Bob"] {
        assert_eq!(in_flight(&net, organisation), 0);
        assert_eq!(ious(net.node(organisation)).len(), 0, "{organisation}");
    }
}

#[test]
fn issue_and_pay() {
    let mut net = net();
    issue(&mut net, "Alice", "1");
    let done = net.run("Alice", parse::<IssueAndPay>(payment("25", "Bob"))).unwrap();
    assert_eq!(done.paid.change, None);
    let payment_tx = net.node("Bob").transaction(done.paid.tx).unwrap();
    assert_eq!(payment_tx.wire().inputs(), [done.issued.state]);
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
    assert_eq!(balance(&net, "Bob"), "25.00 GBP");
    let error = failure(net.run("Alice", parse::<IssueAndPay>(payment("25", "Nobody"))));
    assert_contains(&error, "O=Nobody");
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
}

#[test]
fn exit_needs_cash_of_our_own_issue() {
    let mut net = net();
    issue(&mut net, "Alice", "10");
    pay(&mut net, "Alice", "4", "Bob");
    let exit = |amount| json!({ "amount": amount, "currency": "GBP" });
    failure(net.run("Bob", parse::<Exit>(exit("4"))));
    let exited = net.run("Alice", parse::<Exit>(exit("5"))).unwrap();
    assert_eq!(exited.change.unwrap().to_string(), "1.00 GBP");
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
    pay(&mut net, "Bob", "4", "Alice");
    net.run("Alice", parse::<Exit>(exit("5"))).unwrap();
    assert_eq!(balance(&net, "Alice"), "");
}

/// Sets up an IOU of 50 from Alice to Bob, payable in cash issued by Carol. Alice and Carol each
/// hold 100 of that cash.
fn set_up_iou(net: &mut MockNetwork) -> UniqueId {
    issue(net, "Carol", "200");
    pay(net, "Carol", "100", "Alice");
    let arguments = json!({
        "amount": 50, "currency": "GBP", "lender": name("Bob"), "issuer": name("Carol"),
    });
    net.run("Alice", parse::<IssueIou>(arguments)).unwrap().iou
}

fn swap(iou: UniqueId, price: &str, seller: &str) -> Value {
    json!({ "iou": iou, "amount": price, "currency": "GBP", "seller": name(seller) })
}

#[test]
fn swap_delivers_versus_payment() {
    let mut net = net();
    let iou = set_up_iou(&mut net);
    let swapped = net.run("Carol", parse::<Swap>(swap(iou, "55", "Bob"))).unwrap();
    assert_eq!(swapped.price.to_string(), "55.00 GBP");
    assert_eq!(balance(&net, "Bob"), "55.00 GBP");
    assert_eq!(balance(&net, "Carol"), "45.00 GBP");
    assert_eq!(ious(net.node("Bob")), []);
    for organisation in ["Alice", "Carol"] {
        let known = ious(net.node(organisation));
        assert_eq!(known.len(), 1, "{organisation}");
        assert_eq!((known[0].id, &known[0].lender), (iou, &party("Carol")));
    }
    // The borrower pays the new lender, in two parts.
    let settled =
        net.run("Alice", parse::<SettleIou>(json!({ "iou": iou, "amount": 20 }))).unwrap();
    assert_eq!(settled.outstanding.to_string(), "30.00 GBP");
    let settled = net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))).unwrap();
    assert_eq!(settled.outstanding.to_string(), "0.00 GBP");
    assert_eq!(balance(&net, "Carol"), "95.00 GBP");
    assert_eq!(balance(&net, "Alice"), "50.00 GBP");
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
        let error = failure(net.run(buyer, parse::<Swap>(swap(iou, price, seller))));
        assert_contains(&error, reason);
    }
    let error = failure(net.run("Alice", parse::<SettleIou>(json!({ "iou": iou, "amount": 51 }))));
    assert_contains(&error, "more than the 50.00 GBP");
    let error = failure(net.run("Bob", parse::<SettleIou>(json!({ "iou": iou }))));
    assert_contains(&error, not_in_vault);
    assert_eq!(balance(&net, "Alice"), "100.00 GBP");
    assert_eq!(balance(&net, "Carol"), "100.00 GBP");
    assert_eq!(ious(net.node("Bob")).len(), 1);
}

/// The seller learns that the swap failed, but not the buyer's balance.
#[test]
fn buyer_balance_is_not_disclosed() {
    let mut net = crashing_net();
    let iou = set_up_iou(&mut net);
    let buying = net.start("Carol", parse::<Swap>(swap(iou, "5000", "Bob")));
    net.settle();
    let error = failure(net.result(&buying));
    assert!(error.ends_with("5000.00 GBP requested, 100.00 GBP available"), "{error}");
    let expected = format!(
        "flow {} failed with an internal error; ask the operator of its node for \
         details",
        buying.id()
    );
    assert_eq!(errors_sent(&mut net), [expected]);
}

/// The error is disclosed because the seller can introduce the borrower to the buyer.
#[test]
fn unknown_borrower_is_reported_to_seller() {
    let mut net = net();
    let iou = set_up_iou(&mut net);
    remove_node_info(&mut net, "Carol", "Alice");
    let error = failure(net.run("Carol", parse::<Swap>(swap(iou, "50", "Bob"))));
    assert_contains(&error, "O=Alice, L=London, C=GB' (no node info");
    assert_eq!(errors_sent(&mut net), [error]);
}

#[test]
fn cash_of_another_issuer_does_not_pay_a_debt() {
    let mut net = net();
    set_up_iou(&mut net);
    let arguments = json!({ "amount": 10, "currency": "GBP", "lender": name("Bob") });
    // Payable in the lender's own cash, of which the borrower has none.
    let iou = net.run("Alice", parse::<IssueIou>(arguments)).unwrap().iou;
    issue(&mut net, "Alice", "10");
    let error = failure(net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))));
    let expected = format!("not enough cash issued by {} under notary", name("Bob"));
    assert!(error.starts_with(&expected), "{error}");
    assert!(error.ends_with("10.00 GBP requested, 0.00 GBP available"), "{error}");
    net.run("Bob", parse::<IssueAndPay>(payment("10", "Alice"))).unwrap();
    net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))).unwrap();
    assert_eq!(balance(&net, "Bob"), "10.00 GBP");
}

#[test]
fn every_flow_survives_a_crash_after_every_commit() {
    let mut net = crashing_net();
    let iou = set_up_iou(&mut net);
    net.run("Carol", parse::<Swap>(swap(iou, "50", "Bob"))).unwrap();
    net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))).unwrap();
    net.run("Bob", parse::<IssueAndPay>(payment("7", "Alice"))).unwrap();
    net.run("Carol", parse::<Exit>(json!({ "amount": 40, "currency": "GBP" }))).unwrap();
    assert_eq!(balance(&net, "Alice"), "57.00 GBP");
    assert_eq!(balance(&net, "Bob"), "50.00 GBP");
    assert_eq!(balance(&net, "Carol"), "60.00 GBP");
    let crashes = ["Alice", "Bob", "Carol"].map(|node| net.node(node).statistics().crashes);
    assert!(crashes.iter().sum::<usize>() > 50, "{crashes:?}");
}

#[test]
fn concurrent_payments_use_distinct_states() {
    let mut net = net();
    for _ in 0..3 {
        issue(&mut net, "Alice", "10");
    }
    let flows = [
        net.start("Alice", parse::<Payment>(payment("5", "Bob"))),
        net.start("Alice", parse::<Payment>(payment("5", "Carol"))),
        net.start("Alice", parse::<Payment>(payment("5", "Bob"))),
        net.start("Alice", parse::<Payment>(payment("5", "Carol"))),
    ];
    net.settle();
    let paid = flows.map(|flow| net.result(&flow).is_ok());
    // Three coins, each locked by one flow; the fourth payment waits for change.
    assert_eq!(paid, [true; 4]);
    for organisation in ["Alice", "Bob", "Carol"] {
        assert_eq!(balance(&net, organisation), "10.00 GBP");
    }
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
            let _ = net.run(names[from], parse::<Payment>(payment(&amount, names[to])));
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
