//! Tests of cash that is split between notaries.

use super::*;

/// Returns a network in which Alice has 10 under the first notary and 15 under the second.
fn split_net() -> MockNetwork {
    let mut net = net();
    issue_under(&mut net, "Alice", "10", "Notary");
    issue_under(&mut net, "Alice", "15", "OtherNotary");
    net
}

/// Returns the organisation of the notary of each unconsumed state, sorted.
fn notaries(net: &MockNetwork, organisation: &str) -> Vec<String> {
    let states = net.node(organisation).unconsumed();
    let names = states.iter().map(|it| it.state.notary.name.organisation());
    let mut names = Vec::from_iter(names.map(str::to_owned));
    names.sort();
    names
}

#[test]
fn payment_moves_no_cash_if_one_notary_has_enough() {
    let mut net = split_net();
    pay(&mut net, "Alice", "12", "Bob");
    assert_eq!(notaries(&net, "Alice"), ["Notary", "OtherNotary"]);
    assert_eq!(net.spent().len(), 1);
}

#[test]
fn payment_moves_cash_to_the_notary_with_the_most_despite_crashes() {
    let mut net = net();
    for notary in ["NotaryA", "NotaryB", "NotaryC"] {
        net.add_notary(notary);
    }
    for (amount, notary) in
        [("4", "NotaryA"), ("5", "NotaryA"), ("15", "NotaryB"), ("6", "NotaryC")]
    {
        issue_under(&mut net, "Alice", amount, notary);
    }
    net.crash_at_every_commit();
    pay(&mut net, "Alice", "29", "Bob");
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
    assert_eq!(balance(&net, "Bob"), "29.00 GBP");
    assert_eq!(notaries(&net, "Bob"), ["NotaryB"]);
    assert_eq!(in_flight(&net, "Alice"), 0);
}

#[test]
fn errors_give_the_amount_under_each_notary() {
    let mut net = split_net();
    let first = name("Notary");
    let second = name("OtherNotary");
    let split = format!("the vault has 10.00 GBP under '{first}' and 15.00 GBP under '{second}'");
    assert_eq!(
        failure(net.run("Alice", parse::<Payment>(payment("26", "Bob")))),
        format!("not enough cash in the vault: 26.00 GBP requested, 25.00 GBP available; {split}")
    );
    let mut pinned = payment("12", "Bob");
    pinned["notary"] = first.clone().into();
    assert_eq!(
        failure(net.run("Alice", parse::<Payment>(pinned))),
        format!(
            "not enough cash under notary {first} in the vault: 12.00 GBP requested, 10.00 GBP \
             available; {split}; omit `notary`, or first move the cash with the flow \
             quorate.ChangeNotary"
        )
    );
    assert_eq!(net.spent().len(), 0);
}

#[test]
fn one_of_two_competing_payments_gets_the_split_cash() {
    let mut net = split_net();
    let flows = ["Bob", "Carol"].map(|to| net.start("Alice", parse::<Payment>(payment("20", to))));
    net.settle();
    let paid = flows.map(|flow| net.result(&flow).is_ok());
    assert_eq!(paid, [true, false]);
    assert_eq!(balance(&net, "Alice"), "5.00 GBP");
}

#[test]
fn exit_gathers_cash() {
    let mut net = split_net();
    net.run("Alice", parse::<Exit>(json!({ "amount": 24, "currency": "GBP" }))).unwrap();
    assert_eq!(balance(&net, "Alice"), "1.00 GBP");
}

#[test]
fn swap_and_settlement_move_cash_to_the_notary_of_the_iou() {
    let mut net = net();
    issue_under(&mut net, "Carol", "200", "OtherNotary");
    pay(&mut net, "Carol", "100", "Alice");
    let debt = json!({
        "amount": 50, "currency": "GBP", "lender": name("Bob"), "issuer": name("Carol"),
    });
    let iou = net.run("Alice", parse::<IssueIou>(debt)).unwrap().iou;
    net.run("Carol", parse::<Swap>(swap(iou, "50", "Bob"))).unwrap();
    net.run("Alice", parse::<SettleIou>(json!({ "iou": iou }))).unwrap();
    assert_eq!(balance(&net, "Carol"), "100.00 GBP");
    assert_eq!(notaries(&net, "Alice"), ["Notary"]);
}

#[test]
fn notary_change_times_out_if_a_signer_is_silent() {
    let mut net = net();
    let debt = json!({
        "amount": 50, "currency": "GBP", "lender": name("Bob"), "notary": name("Notary"),
    });
    net.run("Alice", parse::<IssueIou>(debt)).unwrap();
    net.stop("Bob");
    let state = net.node("Alice").unconsumed()[0].reference;
    let change = json!({ "states": [state], "notary": name("OtherNotary") });
    let flow = net.start_by_name("Alice", "quorate.ChangeNotary", change);
    net.run_until_idle();
    net.advance(Duration::from_secs(121));
    assert_contains(&failure(net.result(&flow)), "did not respond");
    assert_eq!(in_flight(&net, "Alice"), 0);
}

#[test]
fn silent_payee_cannot_keep_the_payers_coin_locked() {
    let mut net = net();
    issue(&mut net, "Alice", "1000");
    net.stop("Bob");
    let flow = net.start_by_name("Alice", "cash.Payment", payment("1", "Bob"));
    net.run_until_idle();
    net.advance(Duration::from_secs(3601));
    assert_contains(&failure(net.result(&flow)), "did not respond");
    pay(&mut net, "Alice", "1000", "Carol");
}
