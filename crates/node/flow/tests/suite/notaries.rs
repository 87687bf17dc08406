//! Failover between the workers of a notary: the flow tries each in turn and uses the first
//! response.

use std::sync::Arc;
use std::time::Duration;

use crate::harness::{Harness, Op, key, name, only_request, transaction};
use crate::takeover::restore_header;
use quorate_flow::{
    Action, Event, FlowId, HostRequest, Reply, SessionId, SessionMessage, StepCommit,
};
use quorate_identity::X500Name;
use quorate_ledger::{
    ConsumingTx, NotarisationMessage, NotarisationPayload, NotarisationRequest,
    NotarisationResponse, NotaryError, RequestDigest, SignedRefusal, StateRef, sign_transaction,
};
use quorate_testkit::assert_contains;

/// Sets the nodes that provide the notary service.
fn set_notary_workers(harness: &mut Harness, nodes: &[&str]) {
    let mut network_view = Harness::network_view();
    let nodes = nodes.iter().map(|node| name(node)).collect();
    network_view.providers.insert(name("Notary"), nodes);
    harness.machine.set_network_view(Arc::new(network_view));
}

/// Returns a harness with a flow that has sent a notarisation request to one of `workers`.
fn start_notarisation(workers: &[&str]) -> (Harness, FlowId) {
    let mut harness = Harness::new();
    set_notary_workers(&mut harness, workers);
    let (flow, actions) = harness.start(1, &[Op::Notarise]);
    let (_, request) = only_request(&actions);
    assert!(matches!(request, HostRequest::SignNotarisation { .. }));
    let request = NotarisationRequest::for_transaction(transaction().wire());
    let signature = request.sign(&key("Me"));
    let result = Ok(Reply::RequestSignature(signature));
    assert_eq!(harness.run_reply(&actions, result), []);
    (harness, flow)
}

/// Returns the recipient and session of each notarisation request in a step.
fn notary_requests(step: &StepCommit) -> Vec<(X500Name, SessionId)> {
    let opened = step.outgoing.iter().filter(|envelope| {
        matches!(&envelope.body, SessionMessage::Initiate { flow, .. } if flow == "quorate.Notarise")
    });
    opened.map(|envelope| (envelope.recipient.clone(), envelope.session)).collect()
}

fn all_notary_requests(harness: &Harness) -> Vec<(X500Name, SessionId)> {
    harness.steps.iter().flat_map(notary_requests).collect()
}

/// Advances the clock to the next timeout, and returns the elapsed time.
fn expire_timeout(harness: &mut Harness) -> Duration {
    let due = harness.machine.next_wakeup().expect("a timeout is pending");
    let waited = due.since(harness.now);
    harness.now = due;
    assert_eq!(harness.run_event(Event::Tick), []);
    waited
}

/// Responds to `request`, and checks that the flow completes with the signature.
fn complete(harness: &mut Harness, flow: FlowId, (from, session): &(X500Name, SessionId)) {
    let signature = sign_transaction(&key("Notary"), &transaction().id());
    let body = SessionMessage::Data {
        payload: NotarisationResponse::Signed(vec![signature]).encode(),
        last: true,
    };
    harness.run_delivery(from.organisation(), *session, false, 0, body);
    assert_eq!(harness.result(flow), ["Ok(1)"]);
}

#[test]
fn signature_that_arrives_after_the_notary_has_retired_is_refused() {
    let (mut harness, flow) = start_notarisation(&["You"]);
    let (from, session) = all_notary_requests(&harness).remove(0);
    let mut network_view = Harness::network_view();
    network_view.providers.insert(name("Notary"), vec![name("You")]);
    network_view.notaries.clear();
    harness.machine.set_network_view(Arc::new(network_view));
    let signature = sign_transaction(&key("Notary"), &transaction().id());
    let payload = NotarisationResponse::Signed(vec![signature]).encode();
    let body = SessionMessage::Data { payload, last: true };
    harness.run_delivery(from.organisation(), session, false, 0, body);
    assert_contains(&harness.result(flow)[0], "not in the network parameters");
}

#[test]
fn backoff_grows_and_survives_restarts() {
    let (mut harness, flow) = start_notarisation(&["You", "Other"]);
    let mut longest = 30.0;
    for round in 1..=9 {
        let before = harness.machine.next_wakeup();
        // A restart neither extends the timeout nor resends the request.
        harness = harness.restarted();
        set_notary_workers(&mut harness, &["You", "Other"]);
        harness.restore(flow);
        assert_eq!(harness.machine.next_wakeup(), before);
        let waited = expire_timeout(&mut harness).as_secs_f64();
        assert!((longest..=longest * 1.5).contains(&waited), "{round}: {waited}");
        // The timeout stops growing after six increases.
        if round < 7 {
            longest = 30.0 * 1.8_f64.powi(round);
        }
        let requests = notary_requests(harness.steps.last().unwrap());
        assert_eq!(requests.len(), 1, "{round}");
    }
}

#[test]
fn retries_do_not_reset_the_waiting_time() {
    let (mut harness, _) = start_notarisation(&["You", "Other"]);
    let before = Vec::from_iter(harness.machine.statuses());
    assert_eq!(before.len(), 1);
    for _ in 0..3 {
        expire_timeout(&mut harness);
        assert_eq!(Vec::from_iter(harness.machine.statuses()), before);
    }
}

#[test]
fn failover_accepts_first_response() {
    let (mut harness, flow) = start_notarisation(&["You", "Other"]);
    expire_timeout(&mut harness);
    expire_timeout(&mut harness);
    let requests = all_notary_requests(&harness);
    assert_eq!(requests.len(), 3);
    assert_ne!(requests[0].0, requests[1].0, "the next worker");
    assert_eq!(requests[0].0, requests[2].0, "the first worker again");
    // The response to the second request is accepted after the third has been sent.
    complete(&mut harness, flow, &requests[1]);
    assert!(harness.machine.is_empty());
}

#[test]
fn single_worker_gets_one_request() {
    let (mut harness, flow) = start_notarisation(&["You"]);
    for _ in 0..4 {
        expire_timeout(&mut harness);
    }
    // The request is already in the worker's queue.
    assert_eq!(all_notary_requests(&harness).len(), 1);
    set_notary_workers(&mut harness, &["You", "Other"]);
    expire_timeout(&mut harness);
    let requests = all_notary_requests(&harness);
    assert_eq!(requests.len(), 2);
    complete(&mut harness, flow, &requests[1]);
}

#[test]
fn rejection_by_one_worker_does_not_fail_flow() {
    let (mut harness, flow) = start_notarisation(&["You", "Other"]);
    expire_timeout(&mut harness);
    let requests = all_notary_requests(&harness);
    let (first, session) = requests[0].clone();
    let reason = "not today".to_owned();
    let body = SessionMessage::Reject { reason };
    harness.run_delivery(first.organisation(), session, false, 0, body);
    assert!(!harness.machine.is_empty(), "the other worker may respond");
    complete(&mut harness, flow, &requests[1]);
}

#[test]
fn request_is_sent_again_when_the_notary_has_lost_it() {
    let (mut harness, flow) = start_notarisation(&["You"]);
    let (_, lost) = all_notary_requests(&harness)[0];
    harness.run_delivery("You", lost, false, 0, SessionMessage::Lost);
    let requests = all_notary_requests(&harness);
    assert_eq!(requests.len(), 2);
    assert_eq!(harness.view(flow).commitments.in_doubt, [transaction().id()]);
    complete(&mut harness, flow, &requests[1]);
}

/// Returns the refusal of `requester`'s request for the test transaction, signed by `signer`.
fn signed_refusal(signer: &str, requester: &str, error: NotaryError) -> NotarisationResponse {
    let payload = NotarisationPayload::filtered(transaction().wire()).unwrap();
    let message = NotarisationMessage::new(payload, &key(requester));
    let refusals = vec![(RequestDigest::new(&name(requester), &message.encode()), error)];
    let signed = SignedRefusal::sign_batch(&key(signer).into(), refusals);
    NotarisationResponse::SignedRefusal(signed.unwrap().remove(0))
}

/// Returns the result of a notarisation that receives `response` after `failovers` timeouts.
fn result_of(response: &NotarisationResponse, failovers: usize) -> String {
    let (mut harness, flow) = start_notarisation(&["You", "Other"]);
    for _ in 0..failovers {
        expire_timeout(&mut harness);
    }
    let (from, session) = all_notary_requests(&harness).remove(failovers);
    let body = SessionMessage::Data { payload: response.encode(), last: true };
    harness.run_delivery(from.organisation(), session, false, 0, body);
    harness.result(flow).concat()
}

/// A final error makes the caller delete the transaction, and a conflict consumes vault states.
#[test]
fn only_the_notarys_refusal_of_this_request_is_final() {
    let invalid = || NotaryError::TransactionInvalid("no".to_owned());
    let genuine = signed_refusal("Notary", "Me", invalid());
    assert!(result_of(&genuine, 0).contains("error: TransactionInvalid"));

    let tx = transaction().id();
    let consumed = [(StateRef::new(tx, 7), ConsumingTx::new(tx, false))].into();
    let unrelated = NotaryError::Conflict { tx, consumed };
    let mut altered = signed_refusal("Notary", "Me", NotaryError::General("busy".to_owned()));
    if let NotarisationResponse::SignedRefusal(refusal) = &mut altered {
        refusal.error = invalid();
    }
    for (response, failovers, reason) in [
        (NotarisationResponse::Refused(invalid()), 0, "signature"),
        (NotarisationResponse::Refused(unrelated.clone()), 0, "signature"),
        (signed_refusal("You", "Me", invalid()), 0, "signature"),
        (signed_refusal("Notary", "Other", invalid()), 0, "signature"),
        (altered, 0, "signature"),
        (signed_refusal("Notary", "Me", unrelated), 0, "none of the"),
        (NotarisationResponse::Refused(NotaryError::Cancelled), 1, "signature"),
        (signed_refusal("Notary", "Other", NotaryError::Cancelled), 1, "signature"),
    ] {
        let result = result_of(&response, failovers);
        let is_inconclusive = result.contains("error: General") && result.contains(reason);
        assert!(is_inconclusive, "{response:?}: {result}");
    }
}

const WORKERS: [&str; 2] = ["You", "Other"];

/// The delay that a worker of a cluster without a quorum requests.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Reports the unavailable workers, and runs the flows that are due.
fn set_unavailable(harness: &mut Harness, workers: &[&str]) -> Vec<Action> {
    let workers = workers.iter().map(|worker| name(worker)).collect();
    harness.machine.set_unavailable_workers(harness.now, workers);
    harness.run_event(Event::Tick)
}

fn last_request(harness: &Harness) -> (X500Name, SessionId) {
    let mut requests = harness.steps.iter().rev().flat_map(notary_requests);
    requests.next().expect("a request was sent")
}

/// Responds to the most recent request.
fn respond(harness: &mut Harness, response: &NotarisationResponse) {
    let (from, session) = last_request(harness);
    let body = SessionMessage::Data { payload: response.encode(), last: true };
    harness.run_delivery(from.organisation(), session, false, 0, body);
}

fn report_overload(harness: &mut Harness) {
    let retry_after_millis = RETRY_AFTER.as_millis() as u64;
    let error = NotaryError::Overloaded { retry_after_millis };
    respond(harness, &NotarisationResponse::Refused(error));
}

/// Refuses every request for at least `duration`, and leaves the flow in a backoff.
fn stay_overloaded(harness: &mut Harness, duration: Duration) {
    let end = harness.now + duration;
    report_overload(harness);
    while harness.now < end {
        expire_timeout(harness);
        report_overload(harness);
    }
}

fn restart(harness: Harness) -> Harness {
    let mut harness = harness.restarted();
    set_notary_workers(&mut harness, &WORKERS);
    harness
}

#[test]
fn flow_leaves_unavailable_worker_at_once_and_replays() {
    let (mut harness, flow) = start_notarisation(&WORKERS);
    assert_eq!(last_request(&harness).0, name("Other"));
    assert!(harness.machine.awaits_any_worker(&WORKERS.map(name)));
    assert!(!harness.machine.awaits_any_worker(&[name("Unrelated")]));
    // A worker that is only slow keeps its timeout.
    let timeout = harness.machine.next_wakeup();
    set_unavailable(&mut harness, &["You"]);
    assert_eq!(harness.machine.next_wakeup(), timeout);

    set_unavailable(&mut harness, &["Other"]);
    let requests = all_notary_requests(&harness);
    assert_eq!((requests.len(), &requests[1].0), (2, &name("You")));
    let mut harness = restart(harness);
    assert_eq!(harness.run_restore(flow), []);
    assert_eq!(all_notary_requests(&harness), []);
    complete(&mut harness, flow, &requests[0]);
}

#[test]
fn requests_skip_unavailable_worker() {
    let (mut harness, _) = start_notarisation(&WORKERS);
    set_unavailable(&mut harness, &["Other"]);
    stay_overloaded(&mut harness, 4 * RETRY_AFTER);
    let requests = all_notary_requests(&harness);
    let workers: Vec<_> = requests.iter().map(|(to, _)| to.organisation()).collect();
    assert_eq!(workers, ["Other", "You", "You", "You", "You", "You"]);
}

#[test]
fn total_outage_causes_no_failover_until_a_worker_returns() {
    let (mut harness, flow) = start_notarisation(&WORKERS);
    let steps = harness.steps.len();
    let timeout = harness.machine.next_wakeup();
    set_unavailable(&mut harness, &WORKERS);
    assert_eq!(harness.machine.next_wakeup(), timeout);
    assert_eq!(harness.steps.len(), steps);
    set_unavailable(&mut harness, &["Other"]);
    let request = last_request(&harness);
    assert_eq!(request.0, name("You"));
    complete(&mut harness, flow, &request);
}

#[test]
fn flapping_workers_cause_a_limited_number_of_failovers() {
    let (mut harness, _) = start_notarisation(&WORKERS);
    for worker in WORKERS.iter().cycle().take(300) {
        set_unavailable(&mut harness, &[*worker]);
    }
    assert_eq!(all_notary_requests(&harness).len(), 101);
}

/// The worker fails before or after the new owner of the flow restores its header.
#[test]
fn flow_that_is_not_in_memory_fails_over() {
    for fails_before in [true, false] {
        let (harness, flow) = start_notarisation(&WORKERS);
        let mut harness = restart(harness);
        let start = &harness.stored[&flow].start;
        harness.machine.expect_flow(flow, &start.class, &start.origin);
        if fails_before {
            set_unavailable(&mut harness, &["Other"]);
        }
        assert_eq!(restore_header(&mut harness, flow), []);
        assert!(harness.machine.awaits_any_worker(&WORKERS.map(name)));
        let actions = set_unavailable(&mut harness, &["Other"]);
        assert_eq!(actions, [Action::Load { flow }]);
        harness.run_restore(flow);
        assert_eq!(last_request(&harness).0, name("You"));
    }
}

#[test]
fn overloaded_notary_is_retried_quickly_and_then_rarely() {
    let (mut harness, flow) = start_notarisation(&WORKERS);
    for _ in 0..12 {
        let (refused_by, _) = last_request(&harness);
        report_overload(&mut harness);
        assert_eq!(expire_timeout(&mut harness), RETRY_AFTER);
        assert_ne!(last_request(&harness).0, refused_by);
    }
    stay_overloaded(&mut harness, Duration::from_secs(3600));
    let requests = all_notary_requests(&harness).len();
    assert!(requests < 100, "{requests}");
    // A restart changes neither the wait nor the next one.
    let due = harness.machine.next_wakeup();
    let mut harness = restart(harness);
    harness.run_restore(flow);
    assert_eq!(harness.machine.next_wakeup(), due);
    expire_timeout(&mut harness);
    report_overload(&mut harness);
    assert_eq!(expire_timeout(&mut harness), Duration::from_secs(60));
}

#[test]
fn recovery_of_the_notary_ends_and_restarts_the_backoff() {
    let (mut harness, flow) = start_notarisation(&WORKERS);
    set_unavailable(&mut harness, &WORKERS);
    stay_overloaded(&mut harness, Duration::from_secs(600));
    assert!(harness.machine.awaits_any_worker(&WORKERS.map(name)));
    let before = all_notary_requests(&harness).len();
    harness.run_timers(Duration::from_secs(1));
    assert_eq!(all_notary_requests(&harness).len(), before);
    set_unavailable(&mut harness, &["You"]);
    assert_eq!(all_notary_requests(&harness).len(), before + 1);
    for factor in [1, 1, 2, 4] {
        report_overload(&mut harness);
        assert_eq!(expire_timeout(&mut harness), factor * RETRY_AFTER);
    }
    let request = last_request(&harness);
    complete(&mut harness, flow, &request);
}

/// A worker of a cluster also reports an overload if its request is in the log but not yet decided.
#[test]
fn refusal_after_another_workers_overload_is_not_final() {
    let invalid = NotaryError::TransactionInvalid("no".into());
    assert!(!invalid.is_final());
    let (mut harness, flow) = start_notarisation(&WORKERS);
    report_overload(&mut harness);
    let mut harness = harness.restarted();
    set_notary_workers(&mut harness, &WORKERS);
    harness.run_restore(flow);
    expire_timeout(&mut harness);
    respond(&mut harness, &signed_refusal("Notary", "Me", invalid));
    assert_contains(&harness.result(flow).concat(), "error: TransactionInvalid");
}
