//! A notary's decisions that arrive after the node has responded to that notary's recovery.

use std::collections::BTreeSet;

use quorate_flow::{Finality, RecoveryToken, StatesToRecord};
use quorate_ledger::{NotaryError, SignedTransaction};
use quorate_testkit::assert_contains;

use crate::harness::{data, name, party};
use crate::node::{
    Call, FINAL, IN_FLIGHT, Node, VOID, acceptance, encode_signatures, payment, signature, signed,
};

fn own_payment() -> SignedTransaction {
    signed(payment("Me", &["Me"]), &["Me"])
}

/// Returns the tokens that the flow's last step requires.
fn required(node: &Node) -> BTreeSet<RecoveryToken> {
    node.harness.steps.last().unwrap().recovery_tokens.clone()
}

#[test]
fn submitter_asks_again() {
    let tx = own_payment();
    for (outcome, restarts) in [(FINAL, false), (FINAL, true), (VOID, false), (VOID, true)] {
        let decide = |node: &mut Node| match outcome {
            FINAL => node.notary_signs(&tx),
            _ => node.notary_refuses(NotaryError::Cancelled),
        };
        let mut node = Node::new().call(Call::Finalise, &tx, &[]);
        if restarts {
            node = node.restarted();
        }
        let token = node.harness.recover_notary();
        decide(&mut node);
        assert_eq!(node.recorded(), [IN_FLIGHT]);
        assert_eq!(node.notary_requests().len(), 2);
        decide(&mut node);
        assert_eq!(node.recorded(), [IN_FLIGHT, outcome]);
        assert_eq!(required(&node), [token].into());
    }
}

#[test]
fn submitter_asks_a_validating_notary_again() {
    let node = Node::new().with_network(|it| it.notaries[0].validating = true);
    let mut node = node.call(Call::Finalise, &own_payment(), &[]);
    node.harness.recover_notary();
    node.receive("Notary", acceptance());
    assert_eq!(node.notary_requests().len(), 2);
}

#[test]
fn payee_asks_the_notary_instead_of_using_a_forwarded_signature() {
    let tx = signed(payment("Me", &["You"]), &["You"]);
    let forwarded = || data(encode_signatures(&[signature("Notary", &tx)]));
    let mut node = Node::new().offered(Call::Receive(StatesToRecord::OnlyRelevant), &tx);
    node.receive("You", forwarded());
    assert_eq!(required(&node), [RecoveryToken { notary: name("Notary"), value: None }].into());

    let [mut known, mut forgotten] = [(); 2].map(|()| {
        let mut node = Node::new().offered(Call::ReceiveAndContinue, &tx);
        node.harness.recover_notary();
        node.receive("You", forwarded());
        assert_eq!(node.recorded(), [IN_FLIGHT]);
        assert!(node.is_cancelling(&tx));
        node
    });
    known.notary_signs(&tx);
    assert_eq!(known.recorded(), [IN_FLIGHT, FINAL]);
    known.receive("You", data(serde_json::to_vec(&tx).unwrap()));
    assert_eq!(known.result::<SignedTransaction>(), tx);

    forgotten.notary_refuses(NotaryError::Cancelled);
    assert_eq!(forgotten.recorded(), [IN_FLIGHT, VOID]);
    assert_contains(&forgotten.error(), "was recovered without transaction");
}

#[test]
fn signature_is_stored_even_if_the_caller_does_not_record_it() {
    let tx = own_payment();
    let mut node = Node::new().call(Call::Notarise, &tx, &[]);
    node.notary_signs(&tx);
    let kept = node.harness.steps.last().unwrap().recordings.last().unwrap();
    assert_eq!(kept.finality, Finality::InFlight);
    assert!(kept.transaction.is_signed_by(&party("Notary").owning_key));
}

#[test]
fn signature_is_committed_before_it_is_deposited() {
    let tx = own_payment();
    let mut node = Node::new().call(Call::NotariseAndRecord, &tx, &[]);
    node.notary_signs(&tx);
    let [.., received, recorded] = &node.harness.steps[..] else { panic!("too few steps") };
    assert_eq!((received.recovery_tokens.len(), recorded.recovery_tokens.len()), (1, 0));
    assert_eq!(node.recorded().last(), Some(&FINAL));
}
