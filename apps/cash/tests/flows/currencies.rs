//! Tests of currency codes that are not in ISO 4217.

use super::*;

const UNLISTED: &str = "XYZ is not an ISO 4217 currency code";

fn in_xyz(mut arguments: Value) -> Value {
    arguments["currency"] = "XYZ".into();
    arguments
}

fn xyz(amount: u32) -> Value {
    in_xyz(json!({ "amount": amount }))
}

fn debt() -> Value {
    in_xyz(json!({ "amount": 5, "lender": name("Bob"), "issuer": name("Carol") }))
}

fn list(net: &mut TestNetwork, organisation: &str, codes: &[&str]) {
    net.configure(organisation, json!({ "additionalCurrencies": codes }));
}

#[test]
fn every_flow_rejects_an_unlisted_code() {
    let mut net = net();
    list(&mut net, "Alice", &["ABC"]);
    let iou = UniqueId::from_bytes([9; 16]);
    for error in [
        failure(net.run::<Issue>("Alice", xyz(1))),
        failure(net.run::<IssueAndPay>("Alice", in_xyz(payment("1", "Bob")))),
        failure(net.run::<Payment>("Alice", in_xyz(payment("1", "Bob")))),
        failure(net.run::<Exit>("Alice", xyz(1))),
        failure(net.run::<quorate_cash::Balance>("Alice", in_xyz(json!({})))),
        failure(net.run::<IssueIou>("Alice", debt())),
        failure(net.run::<Swap>("Alice", in_xyz(swap(iou, "1", "Bob")))),
    ] {
        assert_contains(&error, UNLISTED);
        assert_contains(&error, "additionalCurrencies in the node.conf of O=Alice");
    }
    assert!(net.node("Alice").store.transactions.is_empty());
}

#[test]
fn lender_rejects_a_code_that_only_the_borrower_lists() {
    let mut net = net();
    list(&mut net, "Alice", &["XYZ"]);
    let error = failure(net.run::<IssueIou>("Alice", debt()));
    assert_contains(&error, UNLISTED);
    assert_contains(&error, "node.conf of O=Bob");
}

#[test]
fn existing_states_stay_usable_without_the_setting() {
    let mut net = net().crashing();
    let parties = ["Alice", "Bob", "Carol"];
    for organisation in parties {
        list(&mut net, organisation, &["XYZ"]);
    }
    net.run::<Issue>("Carol", xyz(20)).unwrap();
    let iou = net.run::<IssueIou>("Alice", debt()).unwrap().iou;
    for organisation in parties {
        list(&mut net, organisation, &[]);
    }
    let paid = net.run::<Payment>("Carol", in_xyz(payment("7", "Alice")));
    assert_eq!(paid.unwrap().amount.to_string(), "7.00 XYZ");
    net.run::<Swap>("Carol", in_xyz(swap(iou, "5", "Bob")))
        .unwrap();
    net.run::<SettleIou>("Alice", json!({ "iou": iou }))
        .unwrap();
    net.run::<Exit>("Carol", xyz(13)).unwrap();
    let balances = parties.map(|organisation| balance(&mut net, organisation));
    assert_eq!(balances, ["2.00 XYZ", "5.00 XYZ", ""]);
    assert_contains(&failure(net.run::<Issue>("Alice", xyz(1))), UNLISTED);
}

#[test]
fn suspended_flow_replays_with_the_settings_that_it_read() {
    let mut net = net();
    list(&mut net, "Alice", &["XYZ"]);
    let flow = net.start::<IssueAndPay>("Alice", in_xyz(payment("1", "Bob")));
    list(&mut net, "Alice", &[]);
    net.settle();
    net.outcome::<IssueAndPay>("Alice", flow).unwrap();
    assert_eq!(balance(&mut net, "Bob"), "1.00 XYZ");
}
