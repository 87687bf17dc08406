//! Tests of cash under fresh keys.

use quorate_cash::CashContract;
use quorate_identity::PublicKey;
use quorate_ledger::{Contract as _, TxId, canonical};

use super::*;
use crate::versions::Version2;

fn pay_with(
    net: &mut MockNetwork,
    (payer, from_fresh_keys): (&str, bool),
    amount: &str,
    (payee, to_fresh_key): (&str, bool),
) -> Result<TxId, FlowError> {
    let payment = Payment { from_fresh_keys, to_fresh_key, ..parse(payment(amount, payee)) };
    Ok(net.run(payer, payment)?.tx)
}

/// Returns whether any transaction that `node` stores has the name or the identity key of `member`.
pub(crate) fn can_identify(net: &MockNetwork, node: &str, member: &str) -> bool {
    let node = net.node(node);
    let key = party(member).owning_key;
    node.transactions().into_iter().any(|id| {
        let bytes = canonical::encode(node.transaction(id).unwrap());
        let has = |pattern: &[u8]| bytes.windows(pattern.len()).any(|window| window == pattern);
        has(member.as_bytes()) || has(key.bytes())
    })
}

#[test]
fn payments_never_mix_fresh_keys_with_the_identity_key() {
    let mut net = crashing_net();
    issue(&mut net, "Alice", "100");
    pay_with(&mut net, ("Alice", false), "30", ("Bob", true)).unwrap();
    pay_with(&mut net, ("Alice", false), "20", ("Bob", true)).unwrap();
    pay(&mut net, "Alice", "5", "Bob");
    assert_eq!(
        net.run_by_name("Bob", "cash.Balance", json!({})).unwrap(),
        json!([{
            "currency": "GBP", "total": "55.00", "available": "5.00", "locked": "0.00",
            "fresh": "50.00", "states": 3,
        }])
    );
    let error = pay_with(&mut net, ("Bob", false), "6", ("Carol", false)).unwrap_err();
    assert_contains(&error, "pay with `fromFreshKeys: true`");
    let error = pay_with(&mut net, ("Bob", true), "51", ("Carol", false)).unwrap_err();
    assert_contains(&error, "50.00 GBP available");
    assert_contains(&error, "first pay yourself with `toFreshKey: true`");

    pay_with(&mut net, ("Bob", true), "45", ("Carol", true)).unwrap();
    assert_eq!([balance(&net, "Bob"), balance(&net, "Carol")], ["10.00 GBP", "45.00 GBP"]);
    let owners = net.node("Bob").states::<Cash>().into_iter().map(|it| it.owner);
    assert_eq!(owners.filter(PublicKey::is_fresh).count(), 1);
    assert!(!can_identify(&net, "Carol", "Bob"));
    assert_eq!(in_flight(&net, "Bob") + in_flight(&net, "Carol"), 0);
}

#[test]
fn merges_notary_changes_and_upgrades_do_not_name_the_payer() {
    let mut net = net();
    issue(&mut net, "Alice", "60");
    for _ in 0..60 {
        pay_with(&mut net, ("Alice", false), "1", ("Bob", true)).unwrap();
    }
    issue_under(&mut net, "Alice", "7", "OtherNotary");
    pay_with(&mut net, ("Alice", false), "7", ("Bob", true)).unwrap();
    for node in ["Alice", "Bob", "Carol"] {
        net.install(node, Arc::new(Version2(vec![CashContract.code()])));
    }
    issue(&mut net, "Alice", "3");
    pay_with(&mut net, ("Alice", false), "3", ("Bob", true)).unwrap();

    pay_with(&mut net, ("Bob", true), "70", ("Carol", false)).unwrap();
    assert_eq!(balance(&net, "Carol"), "70.00 GBP");
    assert!(!can_identify(&net, "Carol", "Bob"));
}

#[test]
fn refused_payment_to_a_fresh_key_leaves_the_cash_spendable() {
    let mut net = crashing_net();
    net.configure("Bob", "quorate", json!({ "acceptedIssuers": { "cash": [] } }));
    issue(&mut net, "Alice", "10");
    let error = pay_with(&mut net, ("Alice", false), "10", ("Bob", true)).unwrap_err();
    assert_contains(&error, "does not accept");
    pay_with(&mut net, ("Alice", false), "10", ("Carol", true)).unwrap();
    assert_eq!([balance(&net, "Bob"), balance(&net, "Carol")], ["", "10.00 GBP"]);
}
