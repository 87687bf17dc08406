//! Alice plants coins in Bob's vault that are meant to block his payments.

use std::sync::Arc;

use quorate_app_test::{MockNetwork, key, party};
use quorate_cash::{CashApp, CashContract, IssuanceReference, Payment, Token};
use quorate_flow::{App, FlowRegistry, StatesToRecord};
use quorate_ledger::schema::{MappedSchema, SchemaChange};
use quorate_ledger::{Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState};
use quorate_testkit::assert_contains;
use serde_json::json;

use crate::{balance, failure, in_flight, issue, name, net, parse, pay, payment, remove_node_info};

/// Starts an issuance by Alice of a coin that Bob owns, with `padding` extra bytes.
fn issuance(quantity: i64, padding: usize) -> TransactionBuilder {
    let token = Token {
        unit: "GBP".parse().unwrap(),
        issuer: party("Alice"),
        reference: IssuanceReference::default(),
    };
    let cash = token.held_by(party("Bob"), quantity);
    let mut state = TransactionState::new(&cash, CashContract.code(), party("Notary"));
    state.data.extend(vec![0; padding]);
    TransactionBuilder::new(party("Notary")).add_command(token.issue_command()).add_output(state)
}

/// Stores an issuance as if Bob had received it, and returns its coin.
fn plant(net: &mut MockNetwork, builder: &TransactionBuilder) -> StateRef {
    let unsigned = SignedTransaction::unsigned(builder.clone().build([1; 32]).unwrap());
    let signed = unsigned.sign(&key("Alice")).unwrap();
    net.import("Bob", signed, StatesToRecord::OnlyRelevant);
    StateRef::new(unsigned.id(), 0)
}

/// Plants a coin whose backchain is just above `max_bytes`.
fn plant_large_backchain(net: &mut MockNetwork, quantity: i64, max_bytes: usize) -> StateRef {
    const PARENTS: u8 = 12;
    let mut builder = issuance(quantity, 0);
    for salt in 1..=PARENTS {
        let large = issuance(1, max_bytes / usize::from(PARENTS));
        let large = SignedTransaction::unsigned(large.build([salt; 32]).unwrap());
        builder = builder.add_reference(StateRef::new(large.id(), 0));
        net.import("Bob", large, StatesToRecord::None);
    }
    plant(net, &builder)
}

/// The planted coin covers the whole payment, so the two attempts have no input in common.
#[test]
fn payment_skips_a_coin_whose_backchain_is_too_large() {
    for limited in ["Bob", "Carol"] {
        let mut net = net();
        net.edit_network_view(limited, |view| {
            view.backchain_limits.max_bytes = 200_000;
        });
        issue(&mut net, "Bob", "100");
        let planted = plant_large_backchain(&mut net, 3_000, 200_000);
        pay(&mut net, "Bob", "30", "Carol");
        assert_eq!(balance(&net, "Carol"), "30.00 GBP");
        assert_eq!(balance(&net, "Bob"), "100.00 GBP");
        // Carol has the first attempt with Bob's signature, but only Bob may submit it.
        assert!(!net.spent().contains(&planted));
        assert_eq!(net.spent().len(), 1);
        assert_eq!(in_flight(&net, "Bob"), 0);
    }
}

/// The planted coin covers either all of the payment or a part of it.
#[test]
fn payment_skips_a_coin_that_the_recipient_rejects() {
    for (quantity, left) in [(3_000, "40.00 GBP"), (2_999, "39.99 GBP")] {
        let mut net = net();
        issue(&mut net, "Bob", "20");
        issue(&mut net, "Bob", "20");
        let planted = plant(&mut net, &issuance(quantity, 0));
        remove_node_info(&mut net, "Carol", "Alice");
        pay(&mut net, "Bob", "30", "Carol");
        assert_eq!(balance(&net, "Carol"), "30.00 GBP");
        assert_eq!(balance(&net, "Bob"), left);
        // Carol has the first attempt with Bob's signature, but only Bob may submit it.
        assert!(!net.spent().contains(&planted));

        // Without enough other cash, the payer gets the recipient's reason and moves nothing.
        let spent = net.spent().len();
        let error = failure(net.run("Bob", parse::<Payment>(payment("30", "Carol"))));
        assert_contains(&error, "O=Alice");
        assert_eq!(net.spent().len(), spent);
    }
}

/// The cash application without its selection index. A selection then locks the oldest coins, even
/// those that a payment does not need.
struct UnindexedCash;

impl App for UnindexedCash {
    fn name(&self) -> &str {
        CashApp.name()
    }

    fn version(&self) -> u32 {
        CashApp.version()
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        CashApp.contracts()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        let mut schemas = CashApp.schemas();
        for MappedSchema { versions, .. } in &mut schemas {
            versions.retain(|change| !matches!(change, SchemaChange::SetSelectionIndex { .. }));
        }
        schemas
    }

    fn register_flows(&self, registry: &mut FlowRegistry) {
        CashApp.register_flows(registry);
    }
}

/// If the planted backchain were just below the transfer limit, that of the change would exceed it.
#[test]
fn change_does_not_inherit_the_backchain_of_an_unneeded_coin() {
    let mut net = MockNetwork::new(Arc::new(UnindexedCash), &["Alice", "Bob", "Carol"]);
    let planted = plant(&mut net, &issuance(1, 0));
    issue(&mut net, "Bob", "100");
    pay(&mut net, "Bob", "30", "Carol");
    assert!(net.node("Carol").transaction(planted.tx).is_none());
}

#[test]
fn payment_uses_only_trusted_issuers_and_no_excluded_coins() {
    let mut net = net();
    issue(&mut net, "Bob", "100");
    // Without the options, this coin would be the best fit.
    let planted = plant(&mut net, &issuance(1_000, 0));
    for (option, value) in
        [("issuers", json!([name("Carol"), name("Bob")])), ("exclude", json!([planted]))]
    {
        let with_option = |amount| {
            let mut arguments = payment(amount, "Carol");
            arguments[option] = value.clone();
            arguments
        };
        net.run("Bob", parse::<Payment>(with_option("10"))).unwrap();
        let error = failure(net.run("Bob", parse::<Payment>(with_option("90.01"))));
        assert_contains(&error, "not enough cash");
        assert!(!net.spent().contains(&planted), "{option}");
    }
    assert_eq!(balance(&net, "Carol"), "20.00 GBP");
}

#[test]
fn payment_survives_coins_whose_sum_overflows() {
    let mut net = MockNetwork::new(Arc::new(UnindexedCash), &["Alice", "Bob", "Carol"]);
    plant(&mut net, &issuance(1, 0));
    plant(&mut net, &issuance(i64::MAX, 0));
    pay(&mut net, "Bob", "30", "Carol");
    assert_eq!(balance(&net, "Carol"), "30.00 GBP");
}
