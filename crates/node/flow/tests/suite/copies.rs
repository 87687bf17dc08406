//! The copies that the workers of a validating notary keep for each other. "Me" and "You" are the
//! workers, and "Other" is the submitter.

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::standard::{StandardApp, VALIDATING_NOTARISE};
use quorate_flow::{
    Action, Event, FlowId, HostRequest, Reply, SessionId, SessionMessage, StatesToRecord,
};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationResponse, NotaryError, TimeWindow,
    canonical, sign_transaction,
};
use quorate_testkit::assert_contains;
use serde_json::json;

use crate::harness::{Harness, LIMITS, data, key, name, party, registry, transaction};

const KEEP_COPY: &str = "quorate.KeepCopy";
const ACCEPTED: u8 = 5;
const REQUEST_PROOF: u8 = 7;

/// What a flow asks of its worker's notary service.
#[derive(Debug, PartialEq)]
enum Call {
    Commit,
    Poll,
    Cancel,
}

/// A worker whose host serves all requests except those for the notary service.
struct Worker {
    harness: Harness,
    pending: Vec<Action>,
}

impl Worker {
    fn new() -> Self {
        let mut registry = registry();
        registry.install(&StandardApp).unwrap();
        let mut harness = Harness::with_limits(registry, LIMITS);
        let mut network = Harness::network_view();
        network.notaries[0].validating = true;
        network.services.push(party("Notary"));
        network.providers.insert(name("Notary"), vec![name("Me"), name("You")]);
        harness.machine.set_network_view(Arc::new(network));
        Self { harness, pending: Vec::new() }
    }

    /// Returns a second worker that has received a copy from `sender`.
    fn second(sender: &str) -> Self {
        let mut worker = Self::new();
        let requester = serde_json::to_vec(&json!({ "Request": party("Other") })).unwrap();
        worker.receive(sender, 0, initiate(KEEP_COPY, requester));
        worker.receive(sender, 1, data(request()));
        worker
    }

    /// Returns a first worker that has sent a copy, and received `reply`.
    fn first(reply: SessionMessage) -> Self {
        let mut worker = Self::new();
        worker.receive("Other", 0, initiate(VALIDATING_NOTARISE, request()));
        assert_eq!(worker.pending, [], "the commit waits for the copy");
        worker.reply_to_copy(reply);
        worker
    }

    /// Delivers the other worker's first message in the newest session.
    fn reply_to_copy(&mut self, reply: SessionMessage) {
        let mut sent = self.harness.steps.iter().flat_map(|step| &step.outgoing);
        let session = sent.rfind(|it| it.recipient == name("You")).unwrap().session;
        let actions = self.harness.run_delivery("You", session, false, 0, reply);
        self.serve(actions);
    }

    fn receive(&mut self, from: &str, sequence: u64, body: SessionMessage) {
        let session = SessionId::opened_by(&name(from), FlowId::from_bytes([1; 16]), 0);
        let actions = self.harness.run_delivery(from, session, true, sequence, body);
        self.serve(actions);
    }

    fn serve(&mut self, mut actions: Vec<Action>) {
        while let [Action::Execute { request, .. }] = actions.as_slice() {
            let reply = match request {
                HostRequest::Verify { .. } => Reply::Done,
                HostRequest::MissingAttachments { .. } => Reply::Attachments(Vec::new()),
                HostRequest::SignNotarisation { request } => {
                    Reply::RequestSignature(request.sign(&key("Me")))
                }
                _ => break,
            };
            actions = self.harness.run_reply(&actions, Ok(reply));
        }
        self.pending = actions;
    }

    /// Advances the clock until the flow calls the notary service, and gives it `response`.
    fn respond(&mut self, response: NotarisationResponse) -> Call {
        while self.pending.is_empty() {
            self.harness.now = self.harness.machine.next_wakeup().expect("the flow waits");
            let actions = self.harness.run_event(Event::Tick);
            self.serve(actions);
        }
        let [Action::Execute { request: HostRequest::Notarise { message, invalid, .. }, .. }] =
            self.pending.as_slice()
        else {
            panic!("expected a request for the notary: {:?}", self.pending);
        };
        let call = match (&message.payload, invalid) {
            (NotarisationPayload::Cancellation { .. }, _) => Call::Cancel,
            (_, Some(_)) => Call::Poll,
            (_, None) => Call::Commit,
        };
        let actions = self.harness.run_reply(&self.pending, Ok(Reply::NotaryResponse(response)));
        self.serve(actions);
        call
    }

    /// Checks that the flow has ended, and returns how many transactions it has recorded.
    fn recorded(&self) -> usize {
        assert!(self.harness.stored.is_empty(), "the flow has ended");
        self.harness.steps.iter().map(|step| step.recordings.len()).sum()
    }
}

fn initiate(flow: &str, first: Vec<u8>) -> SessionMessage {
    SessionMessage::Initiate { flow: flow.to_owned(), app_version: 1, first: Some(first) }
}

fn request() -> Vec<u8> {
    let payload = NotarisationPayload::Full { tx: transaction(), reference_salts: Vec::new() };
    NotarisationMessage::new(payload, &key("Other")).encode()
}

fn signed() -> NotarisationResponse {
    NotarisationResponse::Signed(vec![sign_transaction(&key("Notary"), &transaction().id())])
}

fn undecided() -> NotarisationResponse {
    NotarisationResponse::Refused(NotaryError::General("no result".to_owned()))
}

#[test]
fn copy_from_a_member_is_refused() {
    let worker = Worker::second("Other");
    assert_eq!(worker.recorded(), 0);
    let outcome = format!("{:?}", worker.harness.steps.last().unwrap().outcome);
    assert_contains(&outcome, "not a worker of this notary");
}

#[test]
fn second_worker_polls_if_the_first_is_silent() {
    let mut worker = Worker::second("You");
    assert_eq!(worker.respond(undecided()), Call::Poll);
    assert_eq!(worker.respond(signed()), Call::Poll);
    assert_eq!(worker.recorded(), 1);
}

#[test]
fn second_worker_records_a_result_in_the_step_that_receives_it() {
    let mut worker = Worker::second("You");
    worker.receive("You", 2, data(signed().encode()));
    let step = worker.harness.steps.last().unwrap();
    assert_eq!((step.recovery_tokens.len(), step.recordings.len()), (1, 1));
}

#[test]
fn second_worker_polls_instead_of_using_a_result_from_before_a_recovery() {
    let mut worker = Worker::second("You");
    worker.harness.recover_notary();
    worker.receive("You", 2, data(signed().encode()));
    assert!(worker.harness.steps.iter().all(|step| step.recordings.is_empty()));
    assert_eq!(worker.respond(signed()), Call::Poll);
    assert_eq!(worker.recorded(), 1);
}

#[test]
fn second_worker_cancels_after_an_hour_until_that_is_decided() {
    let mut worker = Worker::second("You");
    let start = worker.harness.now;
    let call = (0..100).map(|_| worker.respond(undecided())).find(|call| *call != Call::Poll);
    assert_eq!(call, Some(Call::Cancel));
    assert_eq!(worker.harness.now.since(start).as_secs() / 60, 60);
    assert_eq!(worker.respond(NotarisationResponse::Refused(NotaryError::Cancelled)), Call::Cancel);
    assert_eq!(worker.recorded(), 0);
}

#[test]
fn draining_worker_does_not_block_the_other() {
    let mut second = Worker::new();
    second.harness.machine.set_draining(true);
    second.receive("You", 0, initiate(KEEP_COPY, Vec::new()));
    let [Action::Discard { reply: Some(reply), .. }] = second.pending.as_slice() else {
        panic!("expected a rejection: {:?}", second.pending);
    };
    let mut first = Worker::first(reply.body.clone());
    assert_eq!(first.respond(signed()), Call::Commit);
    assert_eq!(first.recorded(), 1);
}

#[test]
fn silent_worker_is_owed_a_late_copy() {
    for (reply, owed) in [(SessionMessage::Confirm, 1), (data(vec![ACCEPTED]), 0)] {
        let mut worker = Worker::first(reply);
        assert_eq!(worker.respond(signed()), Call::Commit);
        assert_eq!(worker.recorded(), 1);
        assert_eq!(worker.harness.steps.iter().flat_map(|step| &step.deliveries).count(), owed);
    }
}

#[test]
fn attempt_that_is_committed_after_a_refusal_is_recorded() {
    let now = Harness::new().now;
    let window = TimeWindow::from_time(now + Duration::from_secs(1));
    let early = NotarisationResponse::Refused(NotaryError::TimeWindowInvalid { window, now });
    for refusal in [early, undecided()] {
        let mut worker = Worker::first(data(vec![ACCEPTED]));
        assert_eq!(worker.respond(refusal), Call::Commit);
        assert_eq!(worker.respond(signed()), Call::Cancel);
        assert_eq!(worker.recorded(), 1);
    }
}

#[test]
fn proof_for_an_undelivered_transaction_is_refused() {
    let request = canonical::encode(&(REQUEST_PROOF, vec![transaction().id()]));
    let mut worker = Worker::first(data(request));
    // The other worker takes the empty copy, so this one must not commit alone.
    worker.reply_to_copy(data(vec![ACCEPTED]));
    assert_eq!(worker.recorded(), 0);
}

#[test]
fn empty_copy_is_acknowledged() {
    let mut worker = Worker::new();
    let kind = serde_json::to_vec(&json!({ "Empty": name("Notary") })).unwrap();
    worker.receive("You", 0, initiate(KEEP_COPY, kind));
    let mut sent = worker.harness.steps.iter().flat_map(|step| &step.outgoing);
    assert!(sent.any(|it| matches!(it.body, SessionMessage::Data { .. })));
    assert_eq!(worker.recorded(), 0);
}

#[test]
fn late_copy_needs_a_worker_and_stays_out_of_the_vault() {
    let tx = transaction().sign(&key("Notary")).unwrap();
    for (sender, recorded) in [("You", 1), ("Other", 0)] {
        let mut worker = Worker::new();
        worker.receive(sender, 0, initiate(KEEP_COPY, serde_json::to_vec("Late").unwrap()));
        worker.receive(sender, 1, data(canonical::encode(&**tx.wire())));
        worker.receive(sender, 2, data(canonical::encode(&tx.signatures())));
        assert_eq!(worker.recorded(), recorded);
        let mut recordings = worker.harness.steps.iter().flat_map(|step| &step.recordings);
        assert!(recordings.all(|it| it.states == StatesToRecord::None));
    }
}
