//! Parties are introduced: what the flows on both sides ask of their nodes, tell each other, and refuse.

use std::collections::{BTreeMap, BTreeSet};

use crate::bench::{Bench, Op, name, only_request, party, transaction};
use quorate_flow::standard::{MAX_INTRODUCED, NODE_INFOS, NodeInfoRequest, parties_of};
use quorate_flow::{Action, Event, FlowId, HostRequest, Reply, SessionId, SessionMessage};
use quorate_identity::{CertificateAuthority, NodeKeys, SignatureScheme, UnixTime, X500Name};
use quorate_ledger::network::{NetworkHostAndPort, NodeInfo, PartyAndCertificate, SignedNodeInfo};
use serde::Serialize;
use serde_json::{Value, json};

fn names(organisations: &[&str]) -> BTreeSet<X500Name> {
    organisations.iter().map(|one| name(one)).collect()
}

fn info(organisation: &str) -> SignedNodeInfo {
    let (scheme, now) = (SignatureScheme::Ed25519, UnixTime(1_750_000_000));
    let authority = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
    let keys = NodeKeys::generate(&authority, &name(organisation), scheme, now).unwrap();
    let identity = keys.legal_identity();
    let info = NodeInfo {
        addresses: vec![NetworkHostAndPort::new("localhost", 10002).unwrap()],
        identities: vec![PartyAndCertificate::from(identity)],
        platform_version: 1,
        serial: 7,
    };
    SignedNodeInfo::sign(&info, &[identity.key()]).unwrap()
}

/// A flow that talks to You.
fn begin(bench: &mut Bench, op: Op) -> (FlowId, Vec<Action>) {
    let (flow, actions) = bench.start(1, &[Op::Open("You".into()), op]);
    (flow, bench.settle(actions))
}

/// You say something.
fn hear(bench: &mut Bench, flow: FlowId, sequence: u64, words: &impl Serialize) -> Vec<Action> {
    let session = SessionId::opened_by(&name("Me"), flow, 0);
    let body = SessionMessage::Data {
        payload: serde_json::to_vec(words).unwrap(),
        last: false,
    };
    let (_, actions) = bench.deliver("You", session, false, sequence, body);
    bench.settle(actions)
}

/// The node is asked this, and answers.
fn answer(
    bench: &mut Bench,
    flow: FlowId,
    actions: &[Action],
    asked: &NodeInfoRequest,
    answer: &Value,
) -> Vec<Action> {
    let (sequence, request) = only_request(actions);
    let expected = HostRequest::SideEffect {
        name: NODE_INFOS.to_owned(),
        arguments: serde_json::to_string(asked).unwrap(),
    };
    assert_eq!(*request, expected);
    let result = Ok(Reply::Json(answer.to_string()));
    let actions = bench.handle(Event::HostResult {
        flow,
        sequence,
        result,
    });
    bench.settle(actions)
}

/// What You were told last.
fn said(bench: &Bench) -> Value {
    let told = bench.steps.iter().flat_map(|step| &step.outgoing);
    let mut payloads = told.filter_map(|envelope| match &envelope.body {
        SessionMessage::Initiate { first, .. } => first.as_ref(),
        SessionMessage::Data { payload, .. } => Some(payload),
        _ => None,
    });
    serde_json::from_slice(payloads.next_back().unwrap()).unwrap()
}

#[test]
fn only_what_is_lacking_is_asked_for() {
    let mut bench = Bench::new();
    let (flow, actions) = begin(&mut bench, Op::ReceiveIdentities(0));
    assert_eq!(actions, []);
    let offered = BTreeMap::from([(name("Other"), 7), (name("You"), 3)]);
    let actions = hear(&mut bench, flow, 0, &offered);
    let (lacking, other) = (NodeInfoRequest::Lacking(offered), names(&["Other"]));
    let actions = answer(&mut bench, flow, &actions, &lacking, &json!(other));
    assert_eq!(actions, []);
    assert_eq!(said(&bench), json!(other));
    let info = info("Other");
    let actions = hear(&mut bench, flow, 1, &info);
    let learn = NodeInfoRequest::Learn(vec![info]);
    answer(&mut bench, flow, &actions, &learn, &json!({ "Ok": other }));
    assert_eq!(said(&bench), json!(other));
    assert_eq!(bench.result(flow)[1], "Other");
}

#[test]
fn what_the_node_does_not_believe_ends_the_flow_with_the_reason() {
    let mut bench = Bench::new();
    let (flow, _) = begin(&mut bench, Op::ReceiveIdentities(0));
    let offered = BTreeMap::from([(name("Other"), 7)]);
    let actions = hear(&mut bench, flow, 0, &offered);
    let lacking = NodeInfoRequest::Lacking(offered);
    answer(
        &mut bench,
        flow,
        &actions,
        &lacking,
        &json!(names(&["Other"])),
    );
    let info = info("Other");
    let actions = hear(&mut bench, flow, 1, &info);
    let learn = NodeInfoRequest::Learn(vec![info]);
    let refusal = json!({ "Err": "it is forged" });
    answer(&mut bench, flow, &actions, &learn, &refusal);
    let told = &bench.result(flow)[1];
    assert!(
        told.contains("O=You") && told.ends_with("not a node info to be believed: it is forged"),
        "{told}"
    );

    // Nor is the node bothered with an offer without end.
    let mut bench = Bench::new();
    let (flow, _) = begin(&mut bench, Op::ReceiveIdentities(0));
    let crowd = (0..=MAX_INTRODUCED).map(|n| (name(&format!("Party{n}")), 1));
    let crowd: BTreeMap<X500Name, u64> = crowd.collect();
    assert_eq!(hear(&mut bench, flow, 0, &crowd), []);
    let told = &bench.result(flow)[1];
    assert!(told.contains("names 101 nodes"), "{told}");
}

#[test]
fn nobody_is_told_of_who_was_not_offered() {
    for (wanted, outcome) in [("Other", "Other"), ("Stranger", "was not offered")] {
        let mut bench = Bench::new();
        let (flow, actions) = begin(&mut bench, Op::SendIdentities(0, "Other".into()));
        let of = NodeInfoRequest::Of(BTreeSet::from([party("Other").owning_key]));
        let offered = json!(BTreeMap::from([(name("Other"), 7)]));
        let actions = answer(&mut bench, flow, &actions, &of, &offered);
        assert_eq!(actions, []);
        assert_eq!(said(&bench), offered);
        let wanted = names(&[wanted]);
        let actions = hear(&mut bench, flow, 0, &wanted);
        if wanted == names(&["Other"]) {
            let info = json!(info("Other"));
            let signed = NodeInfoRequest::Signed(wanted.clone());
            answer(&mut bench, flow, &actions, &signed, &json!([info]));
            assert_eq!(said(&bench), info);
            hear(&mut bench, flow, 1, &wanted);
        }
        let told = &bench.result(flow)[1];
        assert!(told.ends_with(outcome), "{told}");
    }
}

#[test]
fn participants_signers_and_notary_take_part() {
    let keys = ["Me", "Notary"].map(|who| party(who).owning_key);
    assert_eq!(parties_of(&transaction()), BTreeSet::from(keys));
}
