//! The exchange of node infos between flows: host requests, messages and rejections on both sides.

use std::collections::{BTreeMap, BTreeSet};

use crate::harness::{Harness, Op, data, name, only_request, party, session, transaction};
use quorate_flow::standard::{MAX_INTRODUCED, NODE_INFOS, NodeInfoRequest, parties_of};
use quorate_flow::{Action, FlowId, HostRequest, Reply, SessionMessage};
use quorate_identity::{CertificateAuthority, NodeKeys, SignatureScheme, UnixTime, X500Name};
use quorate_ledger::network::{NetworkHostAndPort, NodeInfo, PartyAndCertificate, SignedNodeInfo};
use serde::Serialize;
use serde_json::{Value, json};

fn names(organisations: &[&str]) -> BTreeSet<X500Name> {
    organisations.iter().copied().map(name).collect()
}

fn info(organisation: &str) -> SignedNodeInfo {
    let scheme = SignatureScheme::Ed25519;
    let now = UnixTime(1_750_000_000);
    let ca = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
    let keys = NodeKeys::generate(&ca, &name(organisation), scheme, now).unwrap();
    let identity = keys.legal_identity();
    let info = NodeInfo {
        addresses: vec![NetworkHostAndPort::new("localhost", 10002).unwrap()],
        identities: vec![PartyAndCertificate::from(identity)],
        platform_version: 1,
        serial: 7,
    };
    SignedNodeInfo::sign(&info, &[identity.key()]).unwrap()
}

/// Starts a flow that opens a session with the party "You" and performs `op`.
fn start_flow(harness: &mut Harness, op: Op) -> (FlowId, Vec<Action>) {
    let (flow, actions) = harness.start(1, &[Op::Open("You".into()), op]);
    (flow, harness.settle(actions))
}

/// Delivers a message from the party "You".
fn deliver_from_peer(
    harness: &mut Harness,
    flow: FlowId,
    sequence: u64,
    payload: &impl Serialize,
) -> Vec<Action> {
    let body = data(serde_json::to_vec(payload).unwrap());
    harness.run_delivery("You", session(flow), false, sequence, body)
}

/// Checks that the flow made the expected host request, and returns `response` to it.
fn respond(
    harness: &mut Harness,
    actions: &[Action],
    expected_request: &NodeInfoRequest,
    response: &Value,
) -> Vec<Action> {
    let (_, request) = only_request(actions);
    let expected = HostRequest::SideEffect {
        name: NODE_INFOS.to_owned(),
        arguments: serde_json::to_string(expected_request).unwrap(),
    };
    assert_eq!(*request, expected);
    harness.run_reply(actions, Ok(Reply::Json(response.to_string())))
}

/// Returns the last payload that the flow sent.
fn last_sent(harness: &Harness) -> Value {
    let output = harness.steps.iter().flat_map(|step| &step.outgoing);
    let mut payloads = output.filter_map(|envelope| match &envelope.body {
        SessionMessage::Initiate { first, .. } => first.as_ref(),
        SessionMessage::Data { payload, .. } => Some(payload),
        _ => None,
    });
    serde_json::from_slice(payloads.next_back().unwrap()).unwrap()
}

#[test]
fn only_missing_node_infos_are_requested() {
    let mut harness = Harness::new();
    let (flow, actions) = start_flow(&mut harness, Op::ReceiveIdentities(0));
    assert_eq!(actions, []);
    let offered = BTreeMap::from([(name("Other"), 7), (name("You"), 3)]);
    let actions = deliver_from_peer(&mut harness, flow, 0, &offered);
    let lacking = NodeInfoRequest::Lacking(offered);
    let other = names(&["Other"]);
    let actions = respond(&mut harness, &actions, &lacking, &json!(other));
    assert_eq!(actions, []);
    assert_eq!(last_sent(&harness), json!(other));
    let info = info("Other");
    let actions = deliver_from_peer(&mut harness, flow, 1, &info);
    let learn = NodeInfoRequest::Learn(vec![info]);
    respond(&mut harness, &actions, &learn, &json!({ "Ok": other }));
    assert_eq!(last_sent(&harness), json!(other));
    assert_eq!(harness.result(flow)[1], "Other");
}

#[test]
fn untrusted_node_info_fails_the_flow() {
    let mut harness = Harness::new();
    let (flow, _) = start_flow(&mut harness, Op::ReceiveIdentities(0));
    let offered = BTreeMap::from([(name("Other"), 7)]);
    let actions = deliver_from_peer(&mut harness, flow, 0, &offered);
    let lacking = NodeInfoRequest::Lacking(offered);
    respond(&mut harness, &actions, &lacking, &json!(names(&["Other"])));
    let info = info("Other");
    let actions = deliver_from_peer(&mut harness, flow, 1, &info);
    let learn = NodeInfoRequest::Learn(vec![info]);
    let rejection = json!({ "Err": "it is forged" });
    respond(&mut harness, &actions, &learn, &rejection);
    let output = &harness.result(flow)[1];
    assert!(
        output.contains("O=You") && output.ends_with("expected a trusted node info: it is forged"),
        "{output}"
    );

    // An oversized offer is rejected without a host request.
    let mut harness = Harness::new();
    let (flow, _) = start_flow(&mut harness, Op::ReceiveIdentities(0));
    let oversized = (0..=MAX_INTRODUCED).map(|n| (name(&format!("Party{n}")), 1));
    let oversized: BTreeMap<X500Name, u64> = oversized.collect();
    assert_eq!(deliver_from_peer(&mut harness, flow, 0, &oversized), []);
    let output = &harness.result(flow)[1];
    assert!(output.contains("lists 101 nodes"), "{output}");
}

#[test]
fn only_offered_node_infos_are_sent() {
    for (requested, outcome) in [("Other", "Other"), ("Outsider", "was not offered")] {
        let mut harness = Harness::new();
        let (flow, actions) = start_flow(&mut harness, Op::SendIdentities(0, "Other".into()));
        let request = NodeInfoRequest::Of(BTreeSet::from([party("Other").owning_key]));
        let offered = json!(BTreeMap::from([(name("Other"), 7)]));
        let actions = respond(&mut harness, &actions, &request, &offered);
        assert_eq!(actions, []);
        assert_eq!(last_sent(&harness), offered);
        let requested = names(&[requested]);
        let actions = deliver_from_peer(&mut harness, flow, 0, &requested);
        if requested == names(&["Other"]) {
            let info = json!(info("Other"));
            let signed = NodeInfoRequest::Signed(requested.clone());
            respond(&mut harness, &actions, &signed, &json!([info]));
            assert_eq!(last_sent(&harness), info);
            deliver_from_peer(&mut harness, flow, 1, &requested);
        }
        let output = &harness.result(flow)[1];
        assert!(output.ends_with(outcome), "{output}");
    }
}

#[test]
fn parties_include_participants_signers_and_notary() {
    let keys = ["Me", "Notary"].map(|organisation| party(organisation).owning_key);
    assert_eq!(parties_of(&transaction()), BTreeSet::from(keys));
}
