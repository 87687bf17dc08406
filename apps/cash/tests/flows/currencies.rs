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

fn list(net: &mut MockNetwork, organisation: &str, codes: &[&str]) {
    net.configure(organisation, "cash", json!({ "additionalCurrencies": codes }));
}

#[test]
fn every_flow_rejects_an_unlisted_code() {
    let mut net = net();
    list(&mut net, "Alice", &["ABC"]);
    let iou = UniqueId::from_bytes([9; 16]);
    for error in [
        failure(net.run("Alice", parse::<Issue>(xyz(1)))),
        failure(net.run("Alice", parse::<IssueAndPay>(in_xyz(payment("1", "Bob"))))),
        failure(net.run("Alice", parse::<Payment>(in_xyz(payment("1", "Bob"))))),
        failure(net.run("Alice", parse::<Exit>(xyz(1)))),
        failure(net.run("Alice", parse::<quorate_cash::Balance>(in_xyz(json!({}))))),
        failure(net.run("Alice", parse::<IssueIou>(debt()))),
        failure(net.run("Alice", parse::<Swap>(in_xyz(swap(iou, "1", "Bob"))))),
    ] {
        assert_contains(&error, UNLISTED);
        assert_contains(&error, "additionalCurrencies in the node.conf of O=Alice");
    }
    assert!(net.node("Alice").transactions().is_empty());
}

#[test]
fn lender_rejects_a_code_that_only_the_borrower_lists() {
    let mut net = net();
    list(&mut net, "Alice", &["XYZ"]);
    let error = failure(net.run("Alice", parse::<IssueIou>(debt())));
    assert_contains(&error, UNLISTED);
    assert_contains(&error, "node.conf of O=Bob");
}

#[test]
fn existing_states_are_query_compatible_without_the_setting() {
    let mut net = crashing_net();
    let parties = ["Alice", "Bob", "Carol"];
    for organisation in parties {
        list(&mut net, organisation, &["XYZ"]);
    }
    net.run("Carol", parse::<Issue>(xyz(20))).unwrap();
    let iou = net.run("Alice", parse::<IssueIou>(debt())).unwrap().iou;
    for organisation in parties {
        list(&mut net, organisation, &[]);
    }
    let paid = net.run("Carol", parse::<Payment>(in_xyz(payment("7", "Alice"))));
    assert_eq!(paid.unwrap().amount.to_string(), "7.00 XYZ");
    net.run("Carol", parse::<Swap>(in_xyz(swap(iou, "5", "Bob")))).unwrap();
    net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))).unwrap();
    net.run("Carol", parse::<Exit>(xyz(13))).unwrap();
    let balances = parties.map(|organisation| balance(&net, organisation));
    assert_eq!(balances, ["2.00 XYZ", "5.00 XYZ", ""]);
    assert_contains(&failure(net.run("Alice", parse::<Issue>(xyz(1)))), UNLISTED);
}

#[test]
fn suspended_flow_replays_with_the_settings_that_it_read() {
    let mut net = net();
    list(&mut net, "Alice", &["XYZ"]);
    let flow = net.start("Alice", parse::<IssueAndPay>(in_xyz(payment("1", "Bob"))));
    list(&mut net, "Alice", &[]);
    net.settle();
    net.result(&flow).unwrap();
    assert_eq!(balance(&net, "Bob"), "1.00 XYZ");
}
