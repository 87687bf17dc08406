//! Collecting signatures, as the initiator and as a signer.

use quorate_ledger::limits::MAX_SIGNATURES;
use quorate_ledger::{Command, SignedTransaction, TransactionBuilder};
use quorate_testkit::assert_contains;

use crate::harness::{data, party};
use crate::node::{
    ACCEPTED, Call, IN_FLIGHT, Node, VOID, acceptance, command, encode_signatures, issuance,
    output, payment, signature, signed, state, wrong_signature,
};

/// Returns a draft that "You" submits, and that moves a state of "You" from one notary to another.
fn move_between(from: &str, to: &str, signers: &[&str]) -> TransactionBuilder {
    let kind = if from == to { "bench.Move" } else { Command::NOTARY_CHANGE };
    TransactionBuilder::new(party(from))
        .add_input(state(0))
        .add_output(output("You", to))
        .add_command(command(kind, signers).with_data(&party(to)))
        .submitter(party("You").owning_key)
}

#[test]
fn signatures_of_all_peers_are_collected() {
    let parties = ["Me", "You", "Other"];
    let tx = signed(payment("You", &parties), &["Me"]);
    let mut node = Node::new().call(Call::Collect, &tx, &["You", "Other"]);
    assert_eq!(node.recorded(), [IN_FLIGHT]);
    for (peer, count) in [("You", 1), ("Other", MAX_SIGNATURES)] {
        node.receive(peer, acceptance());
        node.receive(peer, data(encode_signatures(&vec![signature(peer, &tx); count])));
    }
    assert_eq!(node.result::<SignedTransaction>(), signed(payment("You", &parties), &parties));
}

#[test]
fn invalid_signatures_void_the_transaction() {
    let tx = signed(payment("You", &["Me", "You"]), &["Me"]);
    for payload in [
        vec![1],
        encode_signatures(&[signature("You", &tx), wrong_signature("Other")]),
        encode_signatures(&vec![signature("You", &tx); MAX_SIGNATURES + 1]),
    ] {
        let mut node = Node::new().call(Call::Collect, &tx, &["You"]);
        node.receive("You", acceptance());
        node.receive("You", data(payload));
        assert_contains(&node.error(), "expected signatures");
        assert_eq!(node.recorded(), [IN_FLIGHT, VOID]);
    }
}

#[test]
fn collecting_from_a_peer_needs_a_notary() {
    let tx = signed(issuance("Me", &["Me", "You"]), &["Me"]);
    let node = Node::new().call(Call::Collect, &tx, &["You"]);
    assert_contains(&node.error(), "needs a notary");
    assert_eq!(node.outgoing().count(), 0);

    let alone = Node::new().call(Call::Collect, &tx, &[]);
    assert_eq!(alone.result::<SignedTransaction>(), tx);
    assert_eq!(alone.recorded(), []);
}

#[test]
fn signer_records_the_transaction_and_returns_its_signature() {
    for tx in [
        signed(payment("Me", &["You", "Me", "Other"]), &["You"]),
        // A notary that moves its own state signs only during notarisation.
        signed(move_between("You", "Notary", &["You", "Me"]), &[]),
    ] {
        let node = Node::new().offered(Call::Sign, &tx);
        let own = [signature("Me", &tx)];
        assert_eq!(node.sent("You"), [vec![ACCEPTED], encode_signatures(&own)]);
        assert_eq!(node.recorded(), [IN_FLIGHT]);
        assert_eq!(node.result::<SignedTransaction>(), tx.with_signatures(own).unwrap());
    }
}

/// Its signature would notarise the transaction without a check for double spends.
#[test]
fn notary_does_not_sign_as_a_party() {
    let tx = signed(move_between("Me", "Me", &["You"]), &["You"]);
    let node = Node::new().offered(Call::Sign, &tx);
    assert_eq!(node.sent("You"), [vec![ACCEPTED], encode_signatures(&[])]);
    assert_eq!(node.result::<SignedTransaction>(), tx);
}

#[test]
fn refused_transaction_is_neither_signed_nor_recorded() {
    let unsigned = "the sender has not signed";
    for (call, draft, by, reason) in [
        (Call::RefuseToSign, payment("Me", &["You", "Me"]), &["You"][..], "not today"),
        (Call::Sign, payment("Me", &["You"]), &["You"], "does not require this node's signature"),
        (Call::Sign, issuance("Me", &["You", "Me"]), &["You"], "needs a notary"),
        (Call::Sign, payment("Me", &["You", "Me"]), &[], unsigned),
        (Call::Sign, move_between("Other", "Notary", &["You", "Me"]), &[], unsigned),
        (Call::Sign, move_between("You", "You", &["Me"]), &[], unsigned),
    ] {
        let node = Node::new().offered(call, &signed(draft, by));
        assert_contains(&node.error(), reason);
        assert_eq!(node.recorded(), []);
        assert_eq!(node.sent("You").len(), 0);
    }
}
