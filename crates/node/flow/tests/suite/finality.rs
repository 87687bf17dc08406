//! Two-phase finality, as the submitter and as a receiver.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use quorate_flow::{
    Delivery, Deposit, Finality, Flow, FlowError, HostRequest, Origin, Reply, ScheduledAttempt,
    StatesToRecord,
};
use quorate_ledger::{ConsumingTx, NotaryError, SignedTransaction, StateRef};
use quorate_testkit::assert_contains;

use crate::harness::{data, key, name, party, transaction};
use crate::node::{
    ACCEPTED, Call, Caller, FINAL, FLOW, IN_FLIGHT, Node, VOID, acceptance, encode_signatures,
    issuance, notarised, offer, offer_with_ancestors, output, payment, rejection, signature,
    signed, state, wrong_signature,
};

const ACCEPTED_AS_OBSERVER: u8 = 6;
const ABORT: Vec<u8> = Vec::new();
const RECEIVE: Call = Call::Receive(StatesToRecord::OnlyRelevant);

fn outgoing_payment() -> SignedTransaction {
    signed(payment("You", &["Me"]), &["Me"])
}

fn incoming_payment() -> SignedTransaction {
    signed(payment("Me", &["You"]), &["You"])
}

fn deposits(node: &Node) -> Vec<Deposit> {
    let deposits = node.requests.iter().filter_map(|request| match request {
        HostRequest::Deposit { deposits, .. } => Some(deposits.clone()),
        _ => None,
    });
    deposits.flatten().collect()
}

/// Returns `may_detach` of each deposit request.
fn detachable(node: &Node) -> Vec<bool> {
    let flags = node.requests.iter().filter_map(|request| match request {
        HostRequest::Deposit { may_detach, .. } => Some(*may_detach),
        _ => None,
    });
    flags.collect()
}

fn recorded_transactions(node: &Node) -> Vec<SignedTransaction> {
    let recordings = node.harness.steps.iter().flat_map(|step| &step.recordings);
    recordings.map(|it| it.transaction.clone()).collect()
}

fn has_reported_sending(node: &Node) -> bool {
    let mut timeline = node.harness.steps.iter().flat_map(|step| &step.timeline);
    timeline.any(|event| event.text.starts_with("Sending the transaction"))
}

#[test]
fn transaction_is_notarised_only_after_every_peer_has_accepted() {
    let tx = outgoing_payment();
    let mut node = Node::new().call(Call::Finalise, &tx, &["You", "Other"]);
    assert_eq!(node.recorded(), [IN_FLIGHT]);
    assert_eq!(deposits(&node)[0].recipients, [name("You"), name("Other")].into());
    assert!(has_reported_sending(&node));
    for peer in ["You", "Other"] {
        assert_eq!(node.notary_requests(), []);
        node.receive(peer, acceptance());
    }
    assert_eq!(node.harness.view(FLOW).commitments.in_doubt, [tx.id()]);
    node.notary_signs(&tx);
    assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
    assert_eq!(node.recorded(), [IN_FLIGHT, FINAL]);
    for peer in ["You", "Other"] {
        assert_eq!(node.sent(peer)[1..], [encode_signatures(&[signature("Notary", &tx)])]);
    }
}

#[test]
fn transaction_is_notarised_only_after_its_detached_deposit_is_stored() {
    for (restarts_before_acceptance, restarts_after) in
        [(false, false), (true, false), (false, true)]
    {
        let tx = outgoing_payment();
        let is_down = Rc::new(Cell::new(true));
        let host_is_down = Rc::clone(&is_down);
        let mut node = Node::new()
            .with_host(move |request| match request {
                HostRequest::Deposit { may_detach: true, .. } => Some(Reply::Pending),
                HostRequest::Deposit { .. } if host_is_down.get() => {
                    Some(Reply::Unavailable("down".into()))
                }
                _ => None,
            })
            .call(Call::Finalise, &tx, &["You"]);
        assert_eq!(node.sent("You").len(), 1);
        assert_eq!(detachable(&node), [true]);
        if restarts_before_acceptance {
            node = node.restarted();
        }
        node.receive("You", acceptance());
        if restarts_after {
            node = node.restarted();
        }
        node.wait();
        assert_eq!(node.notary_requests(), []);
        assert!(node.harness.view(FLOW).commitments.in_doubt.is_empty());

        is_down.set(false);
        node.wait();
        assert_eq!(detachable(&node), [true, false, false, false]);
        // The host finds the detached deposit by its content.
        assert_eq!(deposits(&node), vec![deposits(&node)[0].clone(); 4]);
        node.notary_signs(&tx);
        assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
        assert_eq!(node.recorded(), [IN_FLIGHT, FINAL]);
    }
}

#[test]
fn failure_of_a_detached_deposit_voids_the_transaction() {
    let mut node = Node::new()
        .with_host(|request| match request {
            HostRequest::Deposit { may_detach: true, .. } => Some(Reply::Pending),
            HostRequest::Deposit { .. } => Some(Reply::Failed(FlowError::failed("no space"))),
            _ => None,
        })
        .call(Call::Finalise, &outgoing_payment(), &["You"]);
    node.receive("You", acceptance());
    assert_contains(&node.error(), "no space");
    assert_eq!(node.recorded(), [IN_FLIGHT, VOID]);
    assert_eq!(node.notary_requests(), []);
    assert_eq!(node.sent("You")[1..], [ABORT]);
}

#[test]
fn deposit_is_detached_only_for_an_offer_that_binds_nobody() {
    let without_submitter = signed(issuance("You", &["Me"]).add_input(state(0)), &["Me"]);
    for (case, call, tx, peers) in [
        ("no submitter", Call::Finalise, without_submitter, &["You"][..]),
        ("no peer", Call::Finalise, signed(payment("Me", &["Me"]), &["Me"]), &[]),
        ("informed peer", Call::Inform, outgoing_payment(), &["You"]),
        ("issuance", Call::Finalise, signed(issuance("You", &["Me"]), &["Me"]), &["You"]),
        ("already notarised", Call::Finalise, notarised(&outgoing_payment()), &["You"]),
    ] {
        let node = Node::new().call(call, &tx, peers);
        assert_eq!(deposits(&node).len(), 1, "{case}");
        assert!(!detachable(&node).contains(&true), "{case}");
    }
}

#[test]
fn transaction_that_cannot_be_finalised_is_neither_recorded_nor_sent() {
    for (call, draft, by, peer, reason) in [
        (Call::Finalise, payment("You", &["You"]), "You", "You", "names another submitter"),
        (Call::Finalise, payment("You", &["Me"]), "Me", "Other", "no session with it"),
        (Call::Finalise, payment("You", &["Me", "You"]), "Me", "You", "a signature is missing"),
        (Call::Inform, issuance("Me", &["You"]), "You", "You", "cannot be only informed"),
    ] {
        let node = Node::new().call(call, &signed(draft, &[by]), &[peer]);
        assert_contains(&node.error(), reason);
        assert_eq!(node.recorded(), []);
        assert_eq!(node.outgoing().count(), 0);
    }
}

#[test]
fn service_as_participant_needs_a_session_with_one_of_its_nodes() {
    let tx = signed(issuance("Notary", &["Me"]), &["Me"]);
    for (worker, is_covered) in [("Me", true), ("You", true), ("Other", false)] {
        let node = Node::new()
            .with_network(|it| it.providers = [(name("Notary"), vec![name(worker)])].into())
            .call(Call::Finalise, &tx, &["You"]);
        assert_eq!(node.recorded().contains(&FINAL), is_covered, "{worker}");
    }
}

#[test]
fn informed_party_is_owed_a_delivery_and_not_awaited() {
    for tx in [outgoing_payment(), signed(issuance("You", &["Me"]), &["Me"])] {
        let mut node = Node::new().call(Call::Inform, &tx, &["You"]);
        if tx.wire().needs_notary() {
            node.notary_signs(&tx);
        }
        assert_eq!(node.result::<SignedTransaction>().id(), tx.id());
        assert_eq!(node.sent("You").len(), 0);
        assert!(!has_reported_sending(&node));
        let recipient = party("You").owning_key;
        let owed = [Delivery { tx: tx.id(), recipient, flow: Caller::NAME.to_owned() }];
        assert_eq!(deposits(&node)[0].deliveries, owed);
        let committed = node.harness.steps.iter().flat_map(|step| step.deliveries.clone());
        assert_eq!(Vec::from_iter(committed), owed);
    }
}

#[test]
fn issuance_is_final_despite_a_rejection() {
    let tx = signed(issuance("You", &["Me"]), &["Me"]);
    let mut node = Node::new().call(Call::Finalise, &tx, &["You", "Other"]);
    assert_eq!(node.recorded(), [IN_FLIGHT, FINAL]);
    assert!(has_reported_sending(&node));
    node.receive("You", rejection());
    node.receive("Other", acceptance());
    assert_eq!(node.sent("Other")[1..], [encode_signatures(&[])]);
    assert_eq!(node.commitments().finalised, [tx.id()]);
}

#[test]
fn rejection_or_silence_of_a_peer_voids_the_transaction() {
    for (is_silent, reason) in [(false, "no thanks"), (true, "did not respond")] {
        let mut node = Node::new().call(Call::Finalise, &outgoing_payment(), &["You", "Other"]);
        node.receive("You", acceptance());
        match is_silent {
            true => assert_eq!(node.wait(), Duration::from_secs(3600)),
            false => node.receive("Other", rejection()),
        }
        assert_contains(&node.error(), reason);
        assert_eq!(node.recorded(), [IN_FLIGHT, VOID]);
        assert_eq!(node.notary_requests(), []);
        assert_eq!(node.sent("You")[1..], [ABORT]);
    }
}

/// Checks that the notary's response to the cancellation of `tx` decides the flow's result.
#[track_caller]
fn assert_notary_decides(tx: &SignedTransaction, reason: &str, cancelling: impl Fn() -> Node) {
    let [mut cancelled, mut committed, mut undecided] = [(); 3].map(|()| cancelling());
    assert!(cancelled.is_cancelling(tx), "{reason}");

    cancelled.notary_refuses(NotaryError::Cancelled);
    assert_contains(&cancelled.error(), reason);
    assert_eq!(cancelled.recorded(), [IN_FLIGHT, VOID]);

    committed.notary_signs(tx);
    assert_eq!(committed.result::<SignedTransaction>(), notarised(tx));
    assert_eq!(committed.recorded(), [IN_FLIGHT, FINAL]);

    undecided.notary_refuses(NotaryError::General("disk full".to_owned()));
    assert_eq!(undecided.commitments().in_doubt, [tx.id()]);
    assert_eq!(undecided.recorded(), [IN_FLIGHT]);
}

#[test]
fn notary_decides_a_rejected_transaction_that_any_party_may_submit() {
    let tx = signed(issuance("You", &["Me"]).add_input(state(0)), &["Me"]);
    assert_notary_decides(&tx, "no thanks", || {
        let mut node = Node::new().call(Call::Finalise, &tx, &["You"]);
        node.receive("You", rejection());
        node
    });
}

#[test]
fn inconclusive_refusal_is_followed_by_a_cancellation() {
    let tx = outgoing_payment();
    assert_notary_decides(&tx, "too odd", || {
        let mut node = Node::new().call(Call::Inform, &tx, &["You"]);
        node.notary_refuses(NotaryError::TransactionInvalid("too odd".to_owned()));
        node
    });
}

#[test]
fn conflict_marks_only_the_transactions_own_states_as_consumed() {
    let tx = signed(payment("You", &["Me"]).add_reference(state(1)), &["Me"]);
    let mut node = Node::new().call(Call::Finalise, &tx, &["You"]);
    node.receive("You", acceptance());
    let consumer = ConsumingTx::new(transaction().id(), false);
    let placeholder = consumer.tx_hash.placeholder();
    let consumed = [0, 1, 2].map(|index| (state(index), consumer)).into();
    node.notary_refuses(NotaryError::Conflict { tx: tx.id(), consumed });
    assert_contains(&node.error(), "already consumed");
    assert_eq!(node.recorded(), [IN_FLIGHT, VOID]);
    assert_eq!(node.sent("You")[1..], [ABORT]);
    let states = vec![(state(0), placeholder), (state(1), placeholder)];
    assert_eq!(node.requests.last(), Some(&HostRequest::MarkConsumed { states }));
}

#[test]
fn fault_that_needs_an_operator_does_not_abort_the_transaction() {
    let fault = Reply::Failed(FlowError::NeedsOperator("the key is lost".to_owned()));
    let mut node = Node::new()
        .with_host(move |it| {
            matches!(it, HostRequest::SignNotarisation { .. }).then(|| fault.clone())
        })
        .call(Call::Finalise, &outgoing_payment(), &["You"]);
    node.receive("You", acceptance());
    assert_contains(&node.harness.hospital_reason(FLOW), "the key is lost");
    assert_eq!(node.recorded(), [IN_FLIGHT]);
    assert_eq!(node.sent("You").len(), 1);
}

/// A client or the scheduler repeats a flow that has failed.
#[test]
fn error_after_finality_is_a_failure_only_if_repeating_the_flow_is_safe() {
    let scheduled = Origin::Scheduled { state: state(0), attempt: ScheduledAttempt::default() };
    for (draft, peers, origin, is_safe) in [
        (issuance("Me", &["Me"]), &[][..], Origin::Service, true),
        (issuance("Me", &["Me"]), &[], scheduled.clone(), false),
        (payment("Me", &["Me"]), &[], scheduled, true),
        (payment("Me", &["Me"]), &["You"], Origin::Service, false),
        (payment("NonMember", &["Me"]), &[], Origin::Service, false),
        (payment("Me", &["Me", "You"]), &[], Origin::Service, false),
    ] {
        let tx = signed(draft, &["Me", "You"]);
        let mut node = Node::new().start(&Caller::new(Call::InformThenFail, &tx, peers), origin);
        if tx.wire().needs_notary() {
            node.notary_signs(&tx);
        }
        match is_safe {
            true => assert_contains(&node.error(), "not today"),
            false => assert_eq!(node.commitments().finalised, [tx.id()]),
        }
    }
}

#[test]
fn receiver_keeps_a_transaction_in_flight_until_it_has_the_notarys_signature() {
    use StatesToRecord::{AllVisible, None, OnlyRelevant};
    let tx = incoming_payment();
    for (call, accepted, in_flight, deposited, kept) in [
        (RECEIVE, ACCEPTED, None, OnlyRelevant, OnlyRelevant),
        (Call::ReceiveAny, ACCEPTED, None, OnlyRelevant, OnlyRelevant),
        (Call::Receive(None), ACCEPTED, None, OnlyRelevant, None),
        (Call::Receive(AllVisible), ACCEPTED_AS_OBSERVER, AllVisible, AllVisible, AllVisible),
    ] {
        let mut node = Node::new().offered(call, &tx);
        assert_eq!(node.sent("You"), [[accepted]]);
        assert_eq!(deposits(&node), [Deposit::new(&tx, deposited)]);
        assert_eq!(node.harness.view(FLOW).commitments.in_doubt, [tx.id()]);
        node.receive("You", data(encode_signatures(&[signature("Notary", &tx)])));
        assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
        assert_eq!(node.recorded(), [(Finality::InFlight, in_flight), (Finality::Final, kept)]);
    }
}

#[test]
fn offer_is_final_at_once_only_if_all_its_signatures_are_valid() {
    let tx = incoming_payment();
    let forged = tx.with_signatures([wrong_signature("Notary")]).unwrap();
    assert_eq!(Node::new().offered(RECEIVE, &forged).recorded(), [IN_FLIGHT]);

    let mut node = Node::new().offered(RECEIVE, &notarised(&tx));
    assert_eq!(node.recorded(), [IN_FLIGHT, FINAL]);
    node.receive("You", rejection());
    assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
}

/// Returns a payment from "You" that spends the first output of `parent`.
fn spending(parent: &SignedTransaction) -> SignedTransaction {
    let draft = issuance("Me", &["You"]).add_input(StateRef::new(parent.id(), 0));
    signed(draft.submitter(party("You").owning_key), &["You"])
}

fn offered_with(tx: &SignedTransaction, ancestors: Vec<SignedTransaction>) -> Node {
    let mut node = Node::new().call(RECEIVE, tx, &["You"]);
    node.receive("You", offer_with_ancestors(tx, ancestors));
    node
}

fn has_asked_for_missing(node: &Node) -> bool {
    node.requests.iter().any(|it| matches!(it, HostRequest::MissingTransactions { .. }))
}

/// The host has every backchain, so this also covers an issuance that the receiver already has.
#[test]
fn fresh_issuance_is_verified_and_recorded_without_a_lookup() {
    let parent = signed(issuance("You", &["You"]), &["You"]);
    let tx = spending(&parent);
    let mut node = offered_with(&tx, vec![parent.clone()]);
    assert!(!has_asked_for_missing(&node));
    assert!(node.requests.iter().any(|request| match request {
        HostRequest::Verify { dependencies, .. } => dependencies.contains(&parent),
        _ => false,
    }));
    assert_eq!(deposits(&node)[0], Deposit::new(&parent, StatesToRecord::None));
    node.receive("You", data(encode_signatures(&[signature("Notary", &tx)])));
    assert_eq!(node.result::<SignedTransaction>(), notarised(&tx));
    assert_eq!(node.recorded(), [(Finality::Final, StatesToRecord::None), IN_FLIGHT, FINAL]);
}

#[test]
fn any_other_backchain_is_looked_up() {
    let draft = || issuance("You", &["You"]);
    let fresh = signed(draft(), &["You"]);
    let referring = issuance("Me", &["You"]).add_reference(StateRef::new(fresh.id(), 0));
    let spent = |parent: SignedTransaction| (spending(&parent), vec![parent]);
    for (case, (tx, ancestors)) in [
        ("two outputs", spent(signed(draft().add_output(output("Other", "Notary")), &["You"]))),
        ("own state", spent(signed(issuance("Me", &["You"]), &["You"]))),
        ("own issuance", spent(signed(issuance("You", &["Me"]), &["Me"]))),
        ("no issuance", spent(notarised(&signed(payment("You", &["You"]), &["You"])))),
        ("not in the offer", (spending(&fresh), Vec::new())),
        ("reference", (signed(referring, &["You"]), vec![fresh.clone()])),
    ] {
        let node = offered_with(&tx, ancestors);
        assert!(has_asked_for_missing(&node), "{case}");
        assert_eq!(node.recorded(), [IN_FLIGHT], "{case}");
    }
}

// The store merges the signatures of all copies of a transaction. Two copies with different padding
// could exceed the limit together, which would hospitalise the flow.

#[test]
fn backchain_and_final_offer_are_recorded_without_unrequired_signatures() {
    let padded = |tx: &SignedTransaction| tx.sign(&key("Other")).unwrap();
    let parent = signed(issuance("You", &["You"]), &["You"]);
    let tx = notarised(&spending(&parent));
    let node = offered_with(&padded(&tx), vec![padded(&parent)]);
    assert_eq!(recorded_transactions(&node), [parent, tx.clone(), tx]);
}

#[test]
fn notarised_transaction_is_recorded_without_unrequired_signatures() {
    let tx = incoming_payment();
    let mut node = Node::new().offered(RECEIVE, &tx);
    let signatures = [signature("Notary", &tx), signature("Other", &tx)];
    node.receive("You", data(encode_signatures(&signatures)));
    assert_eq!(recorded_transactions(&node), [tx.clone(), notarised(&tx)]);
}

#[test]
fn refused_offer_is_neither_recorded_nor_accepted() {
    let expected = incoming_payment();
    for (call, offered, reason) in [
        (Call::RefuseToReceive, expected.clone(), "not today"),
        (RECEIVE, signed(issuance("Me", &["You"]), &["You"]), "a different transaction"),
        (RECEIVE, signed(payment("Me", &["You"]), &[]), "a signature is missing"),
    ] {
        let mut node = Node::new().call(call, &expected, &["You"]);
        node.receive("You", offer(&offered));
        assert_contains(&node.error(), reason);
        assert_eq!(node.recorded(), []);
        assert_eq!(node.sent("You").len(), 0);
    }
}

#[test]
fn receiver_asks_the_notary_if_the_submitter_sends_no_valid_signature() {
    let tx = incoming_payment();
    let malformed = "expected the notary's signature";
    for (messages, reason) in [
        (vec![rejection()], "no thanks"),
        (vec![data(ABORT), rejection()], "no thanks"),
        (vec![data(ABORT), acceptance()], "was aborted"),
        (vec![data(vec![1])], malformed),
        (vec![data(encode_signatures(&[]))], malformed),
        (vec![data(encode_signatures(&[wrong_signature("Notary")]))], malformed),
    ] {
        assert_notary_decides(&tx, reason, || {
            let mut node = Node::new().offered(RECEIVE, &tx);
            for message in &messages {
                node.receive("You", message.clone());
            }
            node
        });
    }
}

#[test]
fn receiver_does_not_trust_the_signature_of_a_retired_notary() {
    let tx = incoming_payment();
    let mut node = Node::new().offered(RECEIVE, &tx).with_network(|it| it.notaries.clear());
    node.receive("You", data(encode_signatures(&[signature("Notary", &tx)])));
    assert_eq!(node.commitments().in_doubt, [tx.id()]);
    assert_eq!(node.recorded(), [IN_FLIGHT]);
    assert_eq!(node.notary_requests(), []);
}

#[test]
fn signer_asks_the_notary_if_the_submitter_is_silent() {
    let draft = || payment("Me", &["You", "Me"]);
    assert_notary_decides(&signed(draft(), &["You", "Me"]), "did not respond", || {
        let mut node = Node::new().offered(Call::SignAndReceive, &signed(draft(), &["You"]));
        assert_eq!(node.wait(), Duration::from_secs(15 * 60));
        node
    });
}
