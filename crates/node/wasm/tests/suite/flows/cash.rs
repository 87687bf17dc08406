//! The cash application as a package.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, party};
use quorate_cash::{Cash, CashApp, Iou};
use quorate_flow::{App, FlowRegistry, Recovered};
use quorate_ledger::{StateRef, TransactionBuilder};
use quorate_test_apps::TestApp;
use quorate_wasm::WasmApp;
use serde_json::{Value, json};

use super::assert_error;

fn packaged() -> Arc<WasmApp> {
    let package = TestApp::new("apps/cash").version(2).package();
    Arc::new(WasmApp::load(Arc::new(package)).unwrap())
}

pub(super) fn payment(to: &str) -> Value {
    json!({ "amount": "10", "currency": "GBP", "recipient": party(to).name })
}

pub(super) fn issue(network: &mut MockNetwork, node: &str) {
    let arguments = json!({ "amount": "5", "currency": "GBP" });
    network.run_by_name(node, "cash.Issue", arguments).unwrap();
}

fn balance(network: &MockNetwork, node: &str) -> i64 {
    let states = network.node(node).states::<Cash>();
    states.iter().map(|cash| cash.amount.quantity).sum()
}

#[test]
fn flows_survive_a_crash_at_every_commit() {
    let mut network = MockNetwork::new(packaged(), &["Alice", "Bob", "Carol"]);
    network.crash_at_every_commit();
    network.crash_before_every_commit();
    let mut run = |node, flow, arguments| network.run_by_name(node, flow, arguments);
    let bob = party("Bob").name;
    run("Bob", "cash.IssueAndPay", payment("Carol")).unwrap();
    let terms = json!({ "amount": "7", "currency": "GBP", "lender": bob });
    let iou = &run("Alice", "cash.IssueIOU", terms).unwrap()["iou"];
    let offer = json!({ "iou": iou, "amount": "7", "currency": "GBP", "seller": bob });
    run("Carol", "cash.Swap", offer).unwrap();
    assert_error(run("Carol", "cash.Payment", payment("Bob")), "not enough cash");
    assert_eq!(run("Carol", "cash.Balance", json!({})).unwrap()[0]["total"], "3.00");
    assert_eq!(balance(&network, "Bob"), 700);
    assert_eq!(network.node("Alice").states::<Iou>()[0].lender, party("Carol"));
}

#[test]
fn package_pays_with_fresh_keys_and_checks_their_issuers() {
    let mut network = MockNetwork::new(packaged(), &["Alice", "Bob", "Carol"]);
    network.configure("Carol", "quorate", json!({ "acceptedIssuers": { "cash": [] } }));
    let mut pay = |from, to, from_fresh_keys: bool| {
        issue(&mut network, "Alice");
        issue(&mut network, "Alice");
        let mut arguments = payment(to);
        arguments["toFreshKey"] = true.into();
        arguments["fromFreshKeys"] = from_fresh_keys.into();
        network.run_by_name(from, "cash.Payment", arguments)
    };
    pay("Alice", "Bob", false).unwrap();
    assert_error(pay("Bob", "Carol", true), "does not accept");
    pay("Bob", "Alice", true).unwrap();
    assert_eq!(balance(&network, "Bob"), 0);
}

#[test]
fn package_describes_itself_as_the_native_app_does() {
    let state = super::issue("Alice").wire().outputs()[0].clone();
    let describe = |app: &dyn App| {
        let mut registry = FlowRegistry::new();
        registry.install(app).unwrap();
        let flows = registry
            .startable()
            .map(|it| (it, registry.legal_names(it), registry.arguments_schema(it)));
        let settings = [json!({}), json!({ "typo": 1 })]
            .map(|it| app.check_settings(&it).map_err(|error| error.to_string()));
        json!({
            "flows": Vec::from_iter(flows),
            "responders": Vec::from_iter(registry.responders()),
            "settings": settings,
            "schemas": format!("{:?}", app.schemas()),
            "row": app.schemas()[0].map.apply(&state).unwrap(),
            "state": app.read_state(&state),
            "holding": format!("{:?}", app.read_holding(&state)),
        })
    };
    assert_eq!(describe(packaged().as_ref()), describe(&CashApp));
}

#[test]
fn package_consents_to_a_recovered_payment_but_not_to_another_partys_issuance() {
    let issuance = super::issue("Alice");
    let mut payment = TransactionBuilder::new(party("Notary"))
        .add_output(issuance.wire().outputs()[0].clone())
        .add_command(quorate_cash::cash::move_command([party("Bob").owning_key]));
    // The fuel must suffice for a large payment.
    for index in 0..500 {
        payment = payment.add_input(StateRef::new(issuance.id(), index));
    }
    let payment = payment.build([1; 32]).unwrap();
    let recovered = Recovered {
        transaction: &payment,
        me: &party("Alice"),
        fresh_keys: &[],
        settings: &json!({}),
    };
    let app = packaged();
    assert_eq!(app.check_recovered(recovered).unwrap().issuers, [party("Alice")]);
    let issued = Recovered { transaction: issuance.wire(), ..recovered };
    assert_eq!(app.check_recovered(issued).unwrap().issuers, [party("Alice")]);
    let refused = app.check_recovered(Recovered { me: &party("Bob"), ..issued });
    assert!(refused.unwrap_err().to_string().contains("no command other than cash.Move"));
}

#[test]
fn native_flows_finish_after_a_package_replaces_their_app() {
    let app = packaged();
    let nodes = ["Alice", "Bob"];
    let mut network = MockNetwork::new(Arc::new(CashApp), &nodes);
    network.stop("Notary");
    let flow = network.start_by_name("Alice", "cash.IssueAndPay", payment("Bob"));
    network.run_until_idle();
    for node in nodes {
        network.install(node, app.clone());
    }
    network.restart("Notary");
    network.settle();
    network.result(&flow).unwrap();
    network.run_by_name("Bob", "cash.Payment", payment("Alice")).unwrap();
    assert_eq!(balance(&network, "Alice"), 1_000);
}

#[test]
#[ignore = "full tier: issues 600 states"]
fn large_payment_merges_states_and_changes_their_notary() {
    let mut network = MockNetwork::new(packaged(), &["Alice", "Bob"]);
    network.add_notary("Second");
    let bob = party("Bob").name;
    let pay = |network: &mut MockNetwork, amount| {
        let arguments = json!({ "amount": amount, "currency": "GBP", "recipient": bob });
        network.run_by_name("Alice", "cash.Payment", arguments).unwrap();
    };
    for _ in 0..600 {
        issue(&mut network, "Alice");
    }
    pay(&mut network, "2995");
    let elsewhere = json!({ "amount": "5", "currency": "GBP", "notary": party("Second").name });
    network.run_by_name("Alice", "cash.Issue", elsewhere).unwrap();
    pay(&mut network, "10");
    assert_eq!(balance(&network, "Bob"), 300_500);
}
