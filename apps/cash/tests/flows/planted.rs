//! Alice plants coins in Bob's vault that are meant to block his payments.

use quorate_cash::{CashContract, IssuanceReference, Payment, Token, cash};
use quorate_flow::BackchainLimits;
use quorate_identity::SecureHash;
use quorate_ledger::{
    Contract, SignedTransaction, StateRef, TransactionBuilder, TransactionState, WireTransaction,
};
use quorate_testkit::assert_contains;
use serde_json::json;

use crate::network::{TestNetwork, VaultEntry, key, party};
use crate::{balance, failure, issue, name, net, pay, payment};

/// Starts an issuance by Alice of a coin that Bob owns, with `padding` extra bytes.
fn issuance(quantity: i64, padding: usize) -> TransactionBuilder {
    let token = Token {
        currency: "GBP".parse().unwrap(),
        issuer: party("Alice"),
        reference: IssuanceReference::default(),
    };
    let cash = token.held_by(&party("Bob"), quantity);
    let mut state = TransactionState::new(&cash, CashContract.code(), party("Notary"));
    state.data.extend(vec![0; padding]);
    TransactionBuilder::new(party("Notary"))
        .add_command(cash::issue_command(&token))
        .add_output(state)
}

/// Stores an issuance as if Bob had received it, and returns its coin.
fn store_coin(net: &mut TestNetwork, wire: WireTransaction) -> StateRef {
    let store = &mut net.node("Bob").store;
    let coin = wire.output(0).unwrap();
    let (state, consumed) = (coin.state, false);
    let entry = VaultEntry { state, consumed };
    store.vault.insert(coin.reference, entry);
    let signed = SignedTransaction::unsigned(wire).sign(&key("Alice"));
    store
        .transactions
        .insert(coin.reference.tx, signed.unwrap());
    coin.reference
}

/// Stores a coin that Bob selects first. The test network selects coins in the order of their ids.
fn plant(net: &mut TestNetwork, builder: &TransactionBuilder) -> StateRef {
    let first = *net.node("Bob").store.vault.keys().next().unwrap();
    let salts = (0_u64..).map(|number| *SecureHash::sha256(&number.to_le_bytes()).as_bytes());
    let mut wires = salts.map(|salt| builder.clone().build(salt).unwrap());
    let wire = wires.find(|wire| wire.id() < first.tx).unwrap();
    store_coin(net, wire)
}

/// Plants a coin whose backchain is just above `max_bytes`.
fn plant_large_backchain(net: &mut TestNetwork, quantity: i64, max_bytes: usize) -> StateRef {
    const PARENTS: u8 = 12;
    let mut builder = issuance(quantity, 0);
    for salt in 1..=PARENTS {
        let large = issuance(1, max_bytes / usize::from(PARENTS));
        let large = SignedTransaction::unsigned(large.build([salt; 32]).unwrap());
        builder = builder.add_reference(StateRef::new(large.id(), 0));
        net.node("Bob").store.transactions.insert(large.id(), large);
    }
    plant(net, &builder)
}

/// The planted coin covers the whole payment, so the two attempts have no input in common.
#[test]
fn payment_skips_a_coin_whose_backchain_is_too_large() {
    for limited in ["Bob", "Carol"] {
        let mut net = net();
        let limits = BackchainLimits {
            max_bytes: 200_000,
            ..BackchainLimits::default()
        };
        net.limit_backchains(limited, limits);
        issue(&mut net, "Bob", "100");
        let planted = plant_large_backchain(&mut net, 3_000, 200_000);
        pay(&mut net, "Bob", "30", "Carol");
        assert_eq!(balance(&mut net, "Carol"), "30.00 GBP");
        assert_eq!(balance(&mut net, "Bob"), "100.00 GBP");
        // Carol has the first attempt with Bob's signature, but can no longer have it notarised.
        assert!(net.node("Bob").store.vault[&planted].consumed);
        assert_eq!(net.spent(), 2);
        assert_eq!(net.in_flight("Bob"), 0);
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
        net.remove_node_info("Carol", "Alice");
        pay(&mut net, "Bob", "30", "Carol");
        assert_eq!(balance(&mut net, "Carol"), "30.00 GBP");
        assert_eq!(balance(&mut net, "Bob"), left);
        // Carol has the first attempt with Bob's signature, but can no longer have it notarised.
        assert!(net.node("Bob").store.vault[&planted].consumed);

        // Without enough other cash, the payer gets the recipient's reason and moves nothing.
        let spent = net.spent();
        let error = failure(net.run::<Payment>("Bob", payment("30", "Carol")));
        assert_contains(&error, "O=Alice");
        assert_eq!(net.spent(), spent);
    }
}

/// If the planted backchain were just below the transfer limit, that of the change would exceed it.
#[test]
fn change_does_not_inherit_the_backchain_of_an_unneeded_coin() {
    let mut net = net();
    issue(&mut net, "Bob", "100");
    let planted = plant(&mut net, &issuance(1, 0));
    pay(&mut net, "Bob", "30", "Carol");
    assert!(net.node("Carol").transaction(planted.tx).is_none());
}

#[test]
fn payment_uses_only_trusted_issuers_and_no_excluded_coins() {
    let mut net = net();
    issue(&mut net, "Bob", "100");
    let planted = plant(&mut net, &issuance(1, 0));
    for (option, value) in [
        ("issuers", json!([name("Carol"), name("Bob")])),
        ("exclude", json!([planted])),
    ] {
        let with_option = |amount| {
            let mut arguments = payment(amount, "Carol");
            arguments[option] = value.clone();
            arguments
        };
        net.run::<Payment>("Bob", with_option("10")).unwrap();
        let error = failure(net.run::<Payment>("Bob", with_option("90.01")));
        assert_contains(&error, "not enough cash");
        assert!(!net.node("Bob").store.vault[&planted].consumed, "{option}");
    }
    assert_eq!(balance(&mut net, "Carol"), "20.00 GBP");
}

#[test]
fn payment_survives_coins_whose_sum_overflows() {
    let mut net = net();
    let largest = issuance(i64::MAX, 0).build([1; 32]).unwrap();
    store_coin(&mut net, largest);
    plant(&mut net, &issuance(1, 0));
    pay(&mut net, "Bob", "30", "Carol");
    assert_eq!(balance(&mut net, "Carol"), "30.00 GBP");
}
