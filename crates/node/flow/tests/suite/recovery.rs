//! The recovery of transactions that were left in flight.

use std::time::Duration;

use quorate_flow::standard::{
    FinalityOutcome, MISSING_SIGNATURES, RecoverFinality, RecoveryResult,
};
use quorate_flow::{HostRequest, Origin, Reply};
use quorate_ledger::{NotaryError, SignedTransaction};
use quorate_testkit::assert_contains;

use crate::harness::party;
use crate::node::{FINAL, Node, VOID, issuance, payment, signature, signed};

/// Starts the recovery of all transactions on a node that has these `in_flight`.
fn recover(
    node: Node,
    in_flight: &[SignedTransaction],
    host: impl Fn(&HostRequest) -> Option<Reply> + 'static,
) -> Node {
    let found = in_flight.to_vec();
    let node = node.with_host(move |request| match request {
        HostRequest::InFlight { .. } => Some(Reply::Transactions(found.clone())),
        other => host(other),
    });
    node.start(&RecoverFinality { transaction: None }, Origin::Service)
}

fn outcomes(node: &Node) -> Vec<FinalityOutcome> {
    let results: Vec<RecoveryResult> = node.result();
    for result in &results {
        assert_eq!(result.error.is_some(), result.outcome == FinalityOutcome::InFlight);
    }
    results.iter().map(|result| result.outcome).collect()
}

fn payments() -> [SignedTransaction; 3] {
    ["Me", "You", "Other"].map(|owner| signed(payment(owner, &["Me"]), &["Me"]))
}

#[test]
fn recent_transaction_is_recovered_only_if_it_is_named() {
    let all = Node::new().start(&RecoverFinality { transaction: None }, Origin::Service);
    let before = all.harness.now - Duration::from_secs(600);
    assert_eq!(all.requests, [HostRequest::InFlight { id: None, before }]);
    assert_eq!(outcomes(&all), []);

    let id = Some(payments()[0].id());
    let named = Node::new().start(&RecoverFinality { transaction: id }, Origin::Service);
    let before = named.harness.now + Duration::from_secs(600);
    assert_eq!(named.requests, [HostRequest::InFlight { id, before }]);
    assert_contains(&named.error(), "is not known to this node");
}

#[test]
fn notary_decides_each_transaction() {
    use FinalityOutcome::{Final, InFlight, Void};
    let payments = payments();
    let mut node = recover(Node::new(), &payments, |_| None);
    node.notary_refuses(NotaryError::Overloaded { retry_after_millis: 1 });
    assert!(node.is_cancelling(&payments[1]));
    node.notary_refuses(NotaryError::Cancelled);
    node.notary_signs(&payments[2]);
    assert_eq!(outcomes(&node), [InFlight, Void, Final]);
    assert_eq!(node.recorded(), [VOID, FINAL]);
}

#[test]
fn silent_notary_delays_the_recovery_only_once() {
    let mut node = recover(Node::new(), &payments(), |_| None);
    assert_eq!(node.wait(), Duration::from_secs(60));
    assert_eq!(outcomes(&node), [FinalityOutcome::InFlight; 3]);
    assert_eq!(node.notary_requests().len(), 1);
    assert_eq!(node.recorded(), []);
}

#[test]
fn issuance_becomes_final_only_once_it_is_deposited() {
    let tx = [signed(issuance("Me", &["Me"]), &["Me"])];
    let deposited = recover(Node::new(), &tx, |_| None);
    assert_eq!(outcomes(&deposited), [FinalityOutcome::Final]);
    assert_eq!(deposited.recorded(), [FINAL]);

    let refused = recover(Node::new(), &tx, |request| {
        matches!(request, HostRequest::Deposit { .. }).then(|| Reply::Unavailable("down".into()))
    });
    assert_eq!(outcomes(&refused), [FinalityOutcome::InFlight]);
    assert_eq!(refused.recorded(), []);
}

#[test]
fn only_a_validating_notary_is_asked_for_missing_signatures() {
    for (validating, by, is_asked, outcome) in [
        (true, &["Me"][..], true, FinalityOutcome::Final),
        (true, &["Me", "You"], false, FinalityOutcome::Final),
        (false, &["Me"], false, FinalityOutcome::InFlight),
    ] {
        let tx = signed(payment("Me", &["You", "Me"]), by);
        let missing = Reply::Json(serde_json::to_string(&[signature("You", &tx)]).unwrap());
        let asks = |request: &HostRequest| match request {
            HostRequest::SideEffect { name, .. } => name == MISSING_SIGNATURES,
            _ => false,
        };
        let node = Node::new().with_network(|it| it.notaries[0].validating = validating);
        let host = move |request: &HostRequest| asks(request).then(|| missing.clone());
        let mut node = recover(node, std::slice::from_ref(&tx), host);
        node.notary_signs(&tx);
        assert_eq!(outcomes(&node), [outcome]);
        assert_eq!(node.requests.iter().any(asks), is_asked);
        // The notary's signature is stored at once, so that a recovery of the notary finds it.
        let mut recordings = node.harness.steps.iter().flat_map(|step| &step.recordings);
        assert!(recordings.next().unwrap().transaction.is_signed_by(&party("Notary").owning_key));
        assert_eq!(node.recorded().len(), 1 + usize::from(is_asked));
        // The inputs are spent even if a withheld signature keeps the transaction in flight.
        let marks = |request: &HostRequest| matches!(request, HostRequest::MarkConsumed { .. });
        assert_eq!(node.requests.iter().any(marks), outcome == FinalityOutcome::InFlight);
    }
}
