//! Drives the flow machine one event at a time, in orders that the random simulation rarely
//! produces.

use std::sync::Arc;
use std::time::Duration;

use crate::harness::{
    Harness, LIMITS, Op, data, discard, greet_then, initiate, name, only_commit, only_request,
    report_lost, session, text, transaction, user,
};
use quorate_flow::{
    Action, Context, Event, Flow, FlowError, FlowId, FlowRegistry, FlowStartError, FlowStatus,
    HostError, HostRequest, NetworkView, PartitionSet, Reply, SessionId, SessionMessage,
    TransientFailure,
};
use quorate_ledger::{AttachmentId, NotaryError};
use quorate_testkit::assert_contains;
use serde::{Deserialize, Serialize};

fn chat_script() -> Vec<Op> {
    greet_then(&[Op::Receive(0), Op::Receive(0)])
}

fn can_start(harness: &Harness) -> bool {
    let checked = harness.machine.check_start(&user("ops"), "bench.Script", r#"{"ops":[]}"#);
    checked.is_ok()
}

/// Returns a harness with a flow that has sent a greeting and waits for two responses.
fn start_chat() -> (Harness, FlowId, SessionId) {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &chat_script());
    (harness, flow, session(flow))
}

#[track_caller]
fn assert_error(body: &SessionMessage) {
    assert!(matches!(body, SessionMessage::Error { .. }), "{body:?}");
}

#[test]
fn failed_commit_requeues_messages() {
    let (mut harness, flow, id) = start_chat();
    let (first, actions) = harness.deliver("You", id, false, 0, text("one"));
    assert_eq!(only_commit(&actions).consumed, std::slice::from_ref(&first));
    let actions = harness.reject_commit(actions);
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
    assert_eq!(only_commit(&actions).consumed, []);
    assert_eq!(harness.settle(actions), []);
    // A hospitalised flow still receives messages.
    let (second, actions) = harness.deliver("You", id, false, 1, text("two"));
    assert_eq!(actions, []);
    harness.retry(flow);
    harness.run_restore(flow);
    assert_eq!(harness.consumed(), [first, second]);
    assert_eq!(harness.result(flow)[2..], ["one", "two"]);
    assert!(harness.machine.is_empty());
}

#[test]
fn message_for_finishing_flow_is_discarded() {
    let (mut harness, flow, id) = start_chat();
    harness.run_delivery("You", id, false, 0, text("one"));
    let (_, actions) = harness.deliver("You", id, false, 1, text("two"));
    assert!(only_commit(&actions).outcome.is_some());
    let (late, none) = harness.deliver("You", id, false, 2, text("three"));
    assert_eq!(none, []);
    assert_eq!(harness.settle(actions), [discard(late)]);
    assert!(harness.machine.view(flow).is_none());
}

#[test]
fn outcome_is_hidden_until_durable() {
    let (mut harness, flow, id) = start_chat();
    harness.run_delivery("You", id, false, 0, text("one"));
    let (_, actions) = harness.deliver("You", id, false, 1, text("two"));
    assert!(only_commit(&actions).outcome.is_some());
    let observed = harness.machine.view(flow).map(|view| view.status);
    assert_eq!(observed, Some(FlowStatus::Runnable));
    harness.settle(actions);
    assert!(harness.machine.view(flow).is_none());
}

#[test]
fn failed_final_commit_loses_no_message() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &greet_then(&[Op::Receive(0)]));
    let id = session(flow);
    let (first, actions) = harness.deliver("You", id, false, 0, text("one"));
    assert!(only_commit(&actions).outcome.is_some());
    let (second, _) = harness.deliver("You", id, false, 1, text("two"));
    let actions = harness.reject_commit(actions);
    harness.settle(actions);
    let actions = harness.handle(Event::Kill { flow });
    let both = [first, second];
    assert_eq!(only_commit(&actions).consumed, both);
    let actions = harness.reject_commit(actions);
    harness.settle(actions);
    harness.handle(Event::Retry { flow });
    harness.run_restore(flow);
    assert_eq!(harness.consumed(), both);
    assert_eq!(harness.result(flow)[2], "one");
}

#[test]
fn stale_host_result_is_ignored() {
    let mut harness = Harness::new();
    let (flow, actions) = harness.start(1, &[Op::Entropy, Op::Sign]);
    let (sequence, _) = only_request(&actions);
    assert_eq!(harness.run_event(Event::Pause { flow }), []);
    harness.handle(Event::Retry { flow });
    // The earlier host request is still outstanding, so the restored flow's request waits for it.
    assert_eq!(harness.restore(flow), []);
    let old = Event::HostResult {
        flow,
        sequence,
        result: Err(HostError::Failed(FlowError::failed("old"))),
    };
    let actions = harness.handle(old);
    harness.run_reply(&actions, Ok(Reply::Signatures(Vec::new())));
    assert_eq!(harness.result(flow)[1], "Ok(0)");
}

#[test]
fn stale_checkpoint_is_ignored() {
    let (mut harness, flow, id) = start_chat();
    harness.run_event(Event::Pause { flow });
    harness.handle(Event::Retry { flow });
    harness.handle(Event::Retry { flow });
    let early = harness.stored[&flow].clone();
    let actions = harness.restore(flow);
    assert_eq!(only_commit(&actions).status, FlowStatus::Suspended);
    let restored = |harness: &mut Harness| {
        harness.handle(Event::Restore { checkpoint: Box::new(early.clone()), seed: [1; 32] })
    };
    assert_eq!(restored(&mut harness), []);
    assert_eq!(harness.handle(Event::Committed { flow }), []);
    harness.deliver("You", id, false, 0, text("one"));
    assert_eq!(harness.machine.len(), 1);

    // A stale checkpoint is also ignored if the flow is paused again when it arrives.
    let (mut harness, flow, id) = start_chat();
    harness.run_event(Event::Pause { flow });
    harness.handle(Event::Retry { flow });
    harness.handle(Event::Retry { flow });
    harness.run_restore(flow);
    harness.run_delivery("You", id, false, 0, text("one"));
    harness.run_event(Event::Pause { flow });
    assert_eq!(restored(&mut harness), [], "no retry was requested");
    harness.handle(Event::Retry { flow });
    assert_eq!(restored(&mut harness), [], "the last step is missing");
    harness.run_restore(flow);
    harness.run_delivery("You", id, false, 1, text("two"));
    assert_eq!(harness.result(flow)[2..], ["one", "two"]);

    // A stale checkpoint does not revive a flow that has finished.
    let (mut harness, flow, _) = start_chat();
    harness.run_event(Event::Pause { flow });
    harness.handle(Event::Retry { flow });
    harness.run_event(Event::Kill { flow });
    assert_eq!(restored(&mut harness), []);
    assert!(harness.machine.is_empty());
}

#[test]
fn flow_of_an_unknown_api_version_is_hospitalised() {
    let (harness, flow, _) = start_chat();
    let mut harness = harness.restarted();
    let header = &mut harness.stored.get_mut(&flow).unwrap().header;
    let mut fields: serde_json::Value = serde_json::from_slice(header).unwrap();
    fields["api_version"] = 2.into();
    *header = serde_json::to_vec(&fields).unwrap();
    let actions = harness.restore(flow);
    let step = only_commit(&actions);
    assert_eq!(step.status, FlowStatus::Hospitalised);
    assert_contains(&harness.hospital_reason(flow), "the flow has API version 2");
    // The release that started the flow must still be able to resume it.
    let stored: serde_json::Value = serde_json::from_slice(&step.checkpoint).unwrap();
    assert_eq!(stored["api_version"], 2);
}

#[test]
fn unreadable_flow_keeps_its_messages() {
    let (mut harness, flow, id) = start_chat();
    let whole = harness.stored[&flow].clone();
    for damage in ["header", "newer header", "journal"] {
        let mut stored = whole.clone();
        match damage {
            "header" => stored.header = b"{".to_vec(),
            "newer header" => stored.header = br#"{"version":2,"more":[]}"#.to_vec(),
            _ => stored.entries[0].1 = b"?".to_vec(),
        }
        harness.stored.insert(flow, stored);
        let mut fresh = Harness::new();
        fresh.stored = harness.stored.clone();
        let actions = fresh.restore(flow);
        let step = only_commit(&actions);
        assert_eq!(step.status, FlowStatus::Hospitalised);
        if damage != "journal" {
            assert_eq!(step.checkpoint, harness.stored[&flow].header);
        }
        let reason = fresh.hospital_reason(flow);
        assert_contains(&reason, "cannot read the flow's checkpoint");
        let is_newer = damage == "newer header";
        assert_eq!(reason.contains("version 2"), is_newer, "{reason}");
        fresh.settle(actions);
        let (inbox, actions) = fresh.deliver("You", id, false, 0, text("one"));
        assert_eq!(actions, [], "{damage}");

        // Once the checkpoint is repaired, the flow resumes with its pending message.
        fresh.stored.insert(flow, whole.clone());
        fresh.retry(flow);
        assert_eq!(fresh.run_restore(flow), []);
        assert!(fresh.consumed().contains(&inbox), "{damage}");
    }
}

#[test]
fn unreadable_flow_is_hospitalised_on_retry() {
    let (mut harness, flow, _) = start_chat();
    harness.run_event(Event::Pause { flow });
    harness.handle(Event::Retry { flow });
    let stored = harness.stored.get_mut(&flow).expect("stored");
    stored.entries.clear();
    stored.damage = Some("its journal".to_owned());
    assert_eq!(harness.restore(flow), [], "the rows are not modified");
    assert_eq!(harness.view(flow).status, FlowStatus::Hospitalised);
    let reason = harness.hospital_reason(flow);
    assert_contains(&reason, "cannot read the flow's checkpoint: its journal");
}

#[test]
fn killing_unreadable_flow_discards_messages() {
    let (mut harness, flow, id) = start_chat();
    harness.stored.get_mut(&flow).expect("stored").header = b"{".to_vec();
    let mut harness = harness.restarted();
    harness.run_restore(flow);
    let (inbox, _) = harness.deliver("You", id, false, 0, text("one"));
    let actions = harness.handle(Event::Kill { flow });
    assert_eq!(harness.settle(actions), [report_lost(inbox, id, false)]);
}

#[test]
fn unreadable_responder_is_not_started_twice() {
    let mut harness = Harness::new();
    let id = SessionId::from_bytes([3; 16]);
    // The responder's first step is lost, so the initiating message is still in the inbox.
    let ops = [Op::NeedsOperator("look at me".into())];
    let (_, actions) = harness.deliver("You", id, true, 0, initiate(&ops));
    let flow = only_commit(&actions).flow;
    assert_eq!(only_commit(&actions).consumed, []);
    harness.settle(actions);
    harness.stored.get_mut(&flow).expect("stored").header = b"{".to_vec();
    let mut harness = harness.restarted();
    harness.run_restore(flow);
    let (_, actions) = harness.deliver("You", id, true, 0, initiate(&ops));
    assert_eq!(actions, []);
    assert_eq!(harness.machine.len(), 1);
}

#[test]
fn invalid_sequence_numbers_are_harmless() {
    for sequence in [1, u64::MAX - 1, u64::MAX] {
        let (mut harness, flow, id) = start_chat();
        let (_, actions) = harness.deliver("You", id, false, sequence, text("one"));
        // The sender is notified, because it may be waiting for a response.
        assert_error(&only_commit(&actions).outgoing[0].body);
        let (again, more) = harness.deliver("You", id, false, u64::MAX, text("two"));
        assert!(more.is_empty() || more == [discard(again)]);
        harness.settle(actions);
        let results = harness.result(flow);
        assert_contains(&results[2], "message 0 of the session is missing");
    }
    let mut harness = Harness::new();
    let id = SessionId::from_bytes([3; 16]);
    let (inbox, actions) = harness.deliver("You", id, true, u64::MAX, initiate(&[]));
    assert_eq!(actions, [report_lost(inbox, id, true)]);
}

/// A node restored from a backup has lost its sequence numbers, but must still be able to end its
/// sessions.
#[test]
fn session_error_ignores_sequence_number() {
    for sequence in [0, 7] {
        let (mut harness, flow, id) = start_chat();
        harness.run_delivery("You", id, false, 0, text("one"));
        let body = SessionMessage::error("an operator killed the flow");
        let (_, actions) = harness.deliver("You", id, false, sequence, body);
        let step = only_commit(&actions);
        assert_eq!(step.outgoing, [], "the peer already knows of the failure");
        harness.settle(actions);
        let results = harness.result(flow);
        assert!(results[3].starts_with("an operator killed the flow; reported by"), "{results:?}");
    }
}

/// The flows on both sides get an error if the network cannot carry a message.
#[test]
fn undeliverable_message_ends_session() {
    let (mut harness, flow, _) = start_chat();
    let sent = harness.steps[0].outgoing[0].clone();
    let (instead, response) = sent.clone().undeliverable("too large");
    assert_eq!(
        (&instead.recipient, instead.session, instead.sequence),
        (&sent.recipient, sent.session, sent.sequence)
    );
    assert_error(&instead.body);
    let ends = (response.session, response.from_initiator);
    harness.run_delivery("You", ends.0, ends.1, response.sequence, response.body);
    let results = harness.result(flow);
    assert!(results[2].starts_with("too large; reported by"), "{results:?}");
}

#[test]
fn flood_ends_session_and_is_discarded() {
    let mut harness = Harness::new();
    let mut ops = chat_script();
    ops.insert(2, Op::Sleep(Duration::from_secs(1)));
    ops.extend(vec![Op::Receive(0); LIMITS.messages_per_session]);
    let flow = harness.run_flow(1, &ops);
    let mut discarded = 0;
    for sequence in 0..20 {
        let (_, actions) = harness.deliver("You", session(flow), false, sequence, text("spam"));
        discarded += actions.len();
    }
    assert_eq!(discarded, 20 - LIMITS.messages_per_session - 1);
    harness.run_timers(Duration::from_secs(1));
    let results = harness.result(flow);
    assert_eq!(results[3..7], ["spam"; 4]);
    assert_contains(&results[7], "more than 4 messages are pending");
    assert_contains(&results[8], "ended while this flow was waiting");
}

/// Starts a flow that offers a transaction without ancestors.
fn start_offer(harness: &mut Harness) -> FlowId {
    let (flow, actions) = harness.start(1, &[Op::Open("You".into()), Op::Offer(0)]);
    let no_ancestors = Ok(Reply::Transactions(Vec::new()));
    assert_eq!(harness.run_reply(&actions, no_ancestors), []);
    flow
}

/// Returns the request for a page that starts at `ids`, encoded by hand.
fn page_request(ids: Vec<quorate_ledger::TxId>) -> SessionMessage {
    data(borsh::to_vec(&(1_u8, ids, u32::MAX, u64::MAX, u64::MAX)).unwrap())
}

#[test]
fn pages_are_limited_and_start_only_at_unsent_ancestors() {
    let parent = transaction().id();
    let unrelated = crate::harness::successor().id();
    for (ids, reason) in [
        (vec![parent], "was already delivered"),
        (vec![unrelated], "is not in the backchain"),
        (vec![], "contains 0 transaction ids"),
    ] {
        let mut harness = Harness::new();
        let flow = start_offer(&mut harness);
        let first = page_request(vec![parent]);
        let actions = harness.run_delivery("You", session(flow), false, 0, first);
        let (_, HostRequest::Ancestors(query)) = only_request(&actions) else {
            panic!("{actions:?}");
        };
        assert_eq!((query.max_transactions, query.max_bytes), (500, 1 << 20));
        let page = Ok(Reply::Transactions(vec![transaction()]));
        assert_eq!(harness.run_reply(&actions, page), []);
        let sent = &harness.steps.last().unwrap().outgoing[0].body;
        let expected = borsh::to_vec(&(2_u8, vec![transaction()])).unwrap();
        assert_eq!(*sent, data(expected));

        let mut harness = harness.restarted();
        assert_eq!(harness.run_restore(flow), []);
        let actions = harness.run_delivery("You", session(flow), false, 1, page_request(ids));
        assert_eq!(actions, []);
        assert_contains(&harness.result(flow)[1], reason);
    }
}

/// The fourth variant of the transaction exchange message, encoded by hand, with the first token.
fn piece_request() -> SessionMessage {
    data(borsh::to_vec(&(3_u8, AttachmentId::of(b"file"), 0_u64, u64::MAX)).unwrap())
}

/// Otherwise a peer could fill the outbox with pieces that it never reads.
#[test]
fn piece_is_sent_only_after_the_peer_has_read_the_previous_one() {
    let mut harness = Harness::new();
    let flow = start_offer(&mut harness);
    let actions = harness.run_delivery("You", session(flow), false, 0, piece_request());
    let large = quorate_flow::AttachmentHandle { size: 1 << 24, ..crate::harness::file() };
    let actions = harness.run_reply(&actions, Ok(Reply::Attachment(large)));
    assert_eq!(harness.run_reply(&actions, Ok(Reply::Payload(b"piece".to_vec()))), []);
    assert_eq!(harness.run_delivery("You", session(flow), false, 1, piece_request()), []);
    assert_contains(&harness.result(flow)[1], "does not follow the previous piece");
}

/// Otherwise a peer could grow a flow's journal without limit by repeating its requests.
#[test]
fn attachment_is_sent_once() {
    let request = piece_request();
    let mut harness = Harness::new();
    let flow = start_offer(&mut harness);
    let actions = harness.run_delivery("You", session(flow), false, 0, request.clone());
    let actions = harness.run_reply(&actions, Ok(Reply::Attachment(crate::harness::file())));
    assert_eq!(harness.run_reply(&actions, Ok(Reply::Payload(b"file".to_vec()))), []);
    let actions = harness.run_delivery("You", session(flow), false, 1, request);
    assert_eq!(actions, []);
    assert_contains(&harness.result(flow)[1], "was already delivered");
}

/// A flood must not block messages from a flow's other counterparties, such as the notary.
#[test]
fn flood_does_not_affect_other_sessions() {
    let mut harness = Harness::new();
    let ops = [
        Op::Open("You".into()),
        Op::Open("Other".into()),
        Op::Send(0, "hello".into()),
        Op::Receive(1),
    ];
    let flow = harness.run_flow(1, &ops);
    for sequence in 0..=LIMITS.messages_per_session as u64 {
        harness.deliver("You", session(flow), false, sequence, text("spam"));
    }
    let other = SessionId::opened_by(&name("Me"), flow, 1);
    harness.run_delivery("Other", other, false, 0, text("here I am"));
    assert_eq!(harness.result(flow)[3], "here I am");
}

#[test]
fn wrong_sender_and_duplicates_are_discarded() {
    let (mut harness, flow, id) = start_chat();
    let (inbox, actions) = harness.deliver("Other", id, false, 0, text("I am You"));
    assert_eq!(actions, [discard(inbox)]);
    harness.run_delivery("You", id, false, 0, text("one"));
    let (inbox, actions) = harness.deliver("You", id, false, 0, text("one again"));
    assert_eq!(actions, [discard(inbox)]);
    harness.run_delivery("You", id, false, 1, text("two"));
    assert_eq!(harness.result(flow)[2..], ["one", "two"]);
}

#[test]
fn error_or_rejection_fails_later_sends() {
    let message = "no".to_owned();
    let reason = "never".to_owned();
    let error = SessionMessage::error(message);
    let rejection = SessionMessage::Reject { reason };
    for (body, expected) in [(error, "no; reported by"), (rejection, "rejected the session: never")]
    {
        let mut harness = Harness::new();
        let ops = greet_then(&[
            Op::Sleep(Duration::from_secs(1)),
            Op::Send(0, "are you there?".into()),
            Op::Receive(0),
            Op::Receive(0),
        ]);
        let flow = harness.run_flow(1, &ops);
        let (_, actions) = harness.deliver("You", session(flow), false, 0, body);
        assert_eq!(actions, []);
        harness.now = harness.now + Duration::from_secs(1);
        let actions = harness.handle(Event::Tick);
        let step = only_commit(&actions);
        assert_eq!(step.outgoing, [], "the peer already knows of the failure");
        harness.settle(actions);
        let results = harness.result(flow);
        assert!(results[3].starts_with("Err"), "{results:?}");
        assert_contains(&results[4], expected);
        assert_contains(&results[5], "ended");
    }
}

/// Returns the error messages that a flow sends on its two sessions when it fails with the given
/// host error. The node restarts before the flow fails, so the error is replayed from the journal.
fn errors_sent_to_peers(response: &HostError) -> [String; 2] {
    let mut harness = Harness::new();
    let ops = [
        Op::Open("You".into()),
        Op::Open("Other".into()),
        Op::Send(0, "hello".into()),
        Op::Send(1, "hello".into()),
        Op::FailLater,
    ];
    let (flow, actions) = harness.start(1, &ops);
    let mut actions = harness.settle(actions);
    loop {
        assert_eq!(harness.run_reply(&actions, Err(response.clone())), []);
        let due = harness.machine.next_wakeup();
        let view = harness.view(flow);
        if view.transient_failure.is_none() {
            break;
        }
        harness.now = due.expect("another attempt");
        actions = harness.handle(Event::Tick);
    }
    let mut harness = harness.restarted();
    assert_eq!(harness.restore(flow), []);
    harness.now = harness.machine.next_wakeup().expect("it sleeps");
    let actions = harness.handle(Event::Tick);
    let step = only_commit(&actions);
    ["You", "Other"].map(|organisation| {
        let mut messages = step.outgoing.iter();
        let observed = messages.find(|envelope| envelope.recipient == name(organisation));
        match observed.map(|envelope| &envelope.body) {
            Some(SessionMessage::Error { message, .. }) => message.clone(),
            other => panic!("{organisation} received {other:?}"),
        }
    })
}

#[test]
fn errors_are_disclosed_selectively() {
    let flow = FlowId::from_bytes([1; 16]);
    let you = name("You");
    let tx = transaction().id();
    let reason = || "a reason".to_owned();
    let invalid = FlowError::Verification { tx, reason: reason() };
    let error = NotaryError::General(reason());
    let malformed = FlowError::Malformed {
        peer: you.clone(),
        expected: "a number".to_owned(),
        reason: reason(),
    };
    let from_peer =
        FlowError::Counterparty { peer: you, message: reason(), failure: invalid.failure() };
    let wanted = 5;
    let available = 3;
    let insufficient = FlowError::Insufficient { wanted, available };
    for (error, disclosed) in [
        (FlowError::failed(reason()), [true, true]),
        (invalid, [true, true]),
        (FlowError::failed(reason()).with_code("a"), [true, true]),
        (FlowError::internal(reason()).with_code("a"), [false, false]),
        (FlowError::Notary { tx, error }, [true, true]),
        (malformed, [true, false]),
        (from_peer, [true, false]),
        (FlowError::internal(reason()), [false, false]),
        (FlowError::unknown("a state"), [false, false]),
        (insufficient, [false, false]),
    ] {
        let expected = disclosed.map(|is_disclosed| match is_disclosed {
            true => error.to_string(),
            false => format!(
                "flow {flow} failed with an internal error; ask the operator of its node for \
                 details"
            ),
        });
        assert_eq!(errors_sent_to_peers(&HostError::Failed(error)), expected);
    }
    // HSM errors are not disclosed, because they can name tokens and other keys.
    let hsm_error = HostError::KeyUnavailable("the token 'vault' is away".to_owned());
    for observed in errors_sent_to_peers(&hsm_error) {
        assert!(!observed.contains("vault"), "{observed}");
    }
}

#[test]
fn last_message_can_end_session() {
    let (mut harness, flow, id) = start_chat();
    let body = SessionMessage::Data { payload: b"\"bye\"".to_vec(), last: true };
    let (_, actions) = harness.deliver("You", id, false, 0, body);
    let step = only_commit(&actions);
    assert_eq!(step.outgoing, [], "the peer's flow has finished");
    harness.settle(actions);
    let results = harness.result(flow);
    assert_eq!(results[2], "bye");
    assert_contains(&results[3], "ended while this flow was waiting");
}

#[test]
fn closed_session_cannot_be_used() {
    let mut harness = Harness::new();
    let ops = [Op::Open("You".into()), Op::Close(0), Op::Receive(0), Op::Send(0, "x".into())];
    let (flow, actions) = harness.start(1, &ops);
    assert_eq!(only_commit(&actions).outgoing, []);
    harness.settle(actions);
    let results = harness.result(flow);
    assert_contains(&results[2], "was closed by this flow");
    assert_contains(&results[3], "was closed by this flow");
}

/// Sets the network's maximum message size, in bytes.
fn set_max_message_size(harness: &mut Harness, max_message_size: usize) {
    let network_view = NetworkView { max_message_size, ..Harness::network_view() };
    harness.machine.set_network_view(Arc::new(network_view));
}

#[test]
fn oversized_message_is_not_sent() {
    let small = 200_000;
    let large = quorate_ledger::MAX_MESSAGE_BYTES;
    for (limit, later) in [(small, large), (large, small)] {
        let mut harness = Harness::new();
        set_max_message_size(&mut harness, limit);
        let ops = [
            Op::Open("You".into()),
            Op::SendBytes(0, limit - 65_535),
            Op::SendBytes(0, limit - 65_536),
            Op::Receive(0),
        ];
        let (flow, actions) = harness.start(1, &ops);
        let step = only_commit(&actions);
        assert_eq!(step.outgoing.len(), 1);
        assert!(step.outgoing[0].encode().len() <= limit);
        harness.settle(actions);
        // Replay returns the same results, even if the size limit has changed.
        let mut harness = harness.restarted();
        set_max_message_size(&mut harness, later);
        assert_eq!(harness.restore(flow), []);
        harness.run_delivery("You", session(flow), false, 0, text("one"));
        let results = harness.result(flow);
        assert!(results[1].starts_with("Err(TooLarge"), "{results:?}");
        assert_eq!(results[2..], ["Ok(())", "one"]);
    }
}

#[test]
fn restart_keeps_paused_and_retries_hospitalised() {
    let (mut harness, flow, id) = start_chat();
    harness.run_event(Event::Pause { flow });
    let mut harness = harness.restarted();
    assert_eq!(harness.restore(flow), []);
    let (_, actions) = harness.deliver("You", id, false, 0, text("one"));
    assert_eq!(actions, []);
    assert_eq!(harness.view(flow).status, FlowStatus::Paused);
    harness.retry(flow);
    harness.run_restore(flow);
    harness.run_delivery("You", id, false, 1, text("two"));
    assert_eq!(harness.result(flow)[2..], ["one", "two"]);

    let failing = harness.run_flow(2, &[Op::Now, Op::NeedsOperator("look".into())]);
    let mut harness = harness.restarted();
    let actions = harness.restore(failing);
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
    let view = harness.view(failing);
    assert_eq!(view.admissions, 2);
    assert_eq!(view.hospital_reason.as_deref(), Some("look"));
}

#[test]
fn commands_during_commit_are_deferred() {
    // A retry right after a pause is not lost.
    let (mut harness, flow, _) = start_chat();
    let pausing = harness.handle(Event::Pause { flow });
    assert_eq!(harness.handle(Event::Retry { flow }), []);
    assert_eq!(harness.settle(pausing), [Action::Load { flow }]);

    // Later commands do not override a kill.
    let mut harness = Harness::new();
    let (flow, actions) = harness.start(1, &chat_script());
    assert_eq!(harness.handle(Event::Kill { flow }), []);
    assert_eq!(harness.handle(Event::Pause { flow }), []);
    assert_eq!(harness.handle(Event::Retry { flow }), []);
    harness.settle(actions);
    assert!(harness.machine.is_empty());
    let last = harness.steps.last().expect("steps");
    assert_eq!(last.status, FlowStatus::Killed);
    assert_error(&last.outgoing[0].body);
}

#[test]
fn failed_start_leaves_no_state() {
    let mut harness = Harness::new();
    let (_, actions) = harness.start(1, &chat_script());
    assert_eq!(harness.reject_commit(actions), []);
    assert!(harness.machine.is_empty());
    assert_eq!(harness.machine.next_wakeup(), None);
    // A responder flow is kept, because the peer's message is still in the inbox.
    let id = SessionId::from_bytes([3; 16]);
    let (inbox, actions) = harness.deliver("You", id, true, 0, initiate(&[Op::Now]));
    let actions = harness.reject_commit(actions);
    let flow = only_commit(&actions).flow;
    assert_eq!(harness.reject_commit(actions), []);
    let actions = harness.handle(Event::Retry { flow });
    assert!(only_commit(&actions).start.is_some());
    harness.settle(actions);
    assert_eq!(harness.consumed(), [inbox]);
    assert!(harness.machine.is_empty());
}

#[test]
fn draining_node_starts_only_local_responders() {
    let mut harness = Harness::new();
    harness.machine.set_draining(true);
    assert!(!can_start(&harness));
    let [theirs, ours] = [3, 4].map(|n| SessionId::from_bytes([n; 16]));
    let ops = [Op::Receive(0)];
    let (_, actions) = harness.deliver("You", theirs, true, 0, initiate(&ops));
    assert_eq!(actions, []);
    let (_, actions) = harness.deliver("You", theirs, true, 1, text("more"));
    assert_eq!(actions, []);
    assert_eq!(harness.machine.held(), 2);
    let (_, actions) = harness.deliver("Me", ours, true, 0, initiate(&[]));
    assert!(only_commit(&actions).outcome.is_some());
    harness.settle(actions);
    harness.machine.set_draining(false);
    harness.run_event(Event::Tick);
    assert_eq!(harness.machine.held(), 0);
    assert!(harness.machine.is_empty());
    assert_eq!(harness.steps.last().unwrap().status, FlowStatus::Completed);
}

#[test]
fn sessions_beyond_limit_are_queued() {
    let mut harness = Harness::new();
    let id = |n: u8| SessionId::from_bytes([n; 16]);
    for n in 0..5 {
        harness.run_delivery("You", id(n), true, 0, initiate(&[Op::Receive(0)]));
    }
    // A peer gets a slot only while it holds no more slots than are free.
    assert_eq!((harness.machine.len(), harness.machine.held()), (2, 3));
    // A second peer gets the remaining slot, and its next session is queued.
    for n in 5..7 {
        harness.run_delivery("Other", id(n), true, 0, initiate(&[Op::Receive(0)]));
    }
    assert_eq!(harness.machine.len(), LIMITS.flows);
    assert_eq!(harness.machine.held(), 4);
    // Locally started flows have their own slots.
    assert!(can_start(&harness));
    for n in 0..7 {
        let organisation = if n < 5 { "You" } else { "Other" };
        harness.run_delivery(organisation, id(n), true, 1, text("go"));
    }
    assert_eq!((harness.machine.len(), harness.machine.held()), (0, 0));
    let ended = harness.steps.iter().filter(|step| step.outcome.is_some());
    assert_eq!(ended.count(), 7);
}

/// A peer with many queued sessions does not starve other peers.
#[test]
fn free_slot_goes_to_peer_with_fewest() {
    let mut harness = Harness::new();
    let id = |n: u8| SessionId::from_bytes([n; 16]);
    for n in 0..20 {
        harness.run_delivery("You", id(n), true, 0, initiate(&[Op::Receive(0)]));
    }
    for n in 20..22 {
        harness.run_delivery("Other", id(n), true, 0, initiate(&[Op::Receive(0)]));
    }
    let responders = |harness: &Harness| {
        [name("You"), name("Other")].map(|peer| {
            let views = harness.machine.views();
            views.filter(|view| view.peers.contains(&peer)).count()
        })
    };
    assert_eq!(responders(&harness), [2, 1]);
    // The slot goes to the peer that has none, however many sessions the other has queued.
    harness.run_delivery("Other", id(20), true, 1, text("go"));
    assert_eq!(responders(&harness), [2, 1]);
}

/// The node's self-checks can start even if clients and peers occupy all other slots.
#[test]
fn system_flows_have_reserved_slots() {
    let mut harness = Harness::new();
    for n in 1..=LIMITS.flows {
        harness.run_flow(n as u8, &[Op::Sleep(Duration::MAX)]);
    }
    assert!(!can_start(&harness));
    let system = harness.machine.check_start(&user("ops"), "quorate.SelfCheck", "{}");
    // The harness has no such flow. The start fails for that reason, not for lack of a slot.
    assert!(matches!(system, Err(FlowStartError::UnknownFlow { .. })), "{system:?}");
}

#[test]
fn idempotency_key_is_durable_before_request() {
    for (op, name) in [(Op::Lock, "lock"), (Op::Effect, "effect")] {
        let mut harness = Harness::new();
        let (_, actions) = harness.start(1, &[Op::Entropy, op]);
        assert_eq!(only_commit(&actions).entries.len(), 1, "{name}");
        let actions = harness.settle(actions);
        assert_eq!(only_request(&actions).0, 1);
    }
    // Recorded transactions are durable before the flow queries the store.
    let mut harness = Harness::new();
    let (_, actions) = harness.start(1, &[Op::Record, Op::Query]);
    assert_eq!(only_commit(&actions).recordings.len(), 1);
    let (_, actions) = harness.start(2, &[Op::Now, Op::Query]);
    assert!(matches!(only_request(&actions).1, HostRequest::Query(_)));
}

/// The store keeps the progress step as text, which cannot hold every character that a peer may
/// send.
#[test]
fn progress_step_is_sanitised() {
    let step = Op::Progress("paid\0 by\u{1b} You".into());
    let (_, actions) = Harness::new().start(1, &[step]);
    let progress = &only_commit(&actions).progress;
    assert_eq!(progress.as_deref(), Some("paid by You"));
}

#[test]
fn recordings_survive_flow_failure() {
    let mut harness = Harness::new();
    let (_, actions) = harness.start(1, &[Op::Record, Op::Fail("after all".into())]);
    let step = only_commit(&actions);
    assert_eq!(step.status, FlowStatus::Failed);
    assert_eq!(step.recordings.len(), 1);
}

#[test]
fn an_endless_sleep_survives_a_restart() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &[Op::Sleep(Duration::MAX)]);
    let mut harness = harness.restarted();
    assert_eq!(harness.restore(flow), []);
    assert_eq!(harness.view(flow).status, FlowStatus::Suspended);
}

#[test]
fn restart_does_not_extend_timeout() {
    let ops = greet_then(&[Op::ReceiveWithin(0, 1_000)]);
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &ops);
    let due = harness.machine.next_wakeup();
    harness.now = harness.now + Duration::from_millis(600);
    // Pausing or hospitalising a flow does not extend its timeout either.
    harness.run_event(Event::Pause { flow });
    assert_eq!(harness.machine.next_wakeup(), None);
    harness.handle(Event::Retry { flow });
    harness.run_restore(flow);
    assert_eq!(harness.machine.next_wakeup(), due);
    let mut harness = harness.restarted();
    harness.restore(flow);
    assert_eq!(harness.machine.next_wakeup(), due);
    harness.now = due.expect("a deadline");
    harness.run_event(Event::Tick);
    assert!(harness.result(flow)[2].contains("did not respond within 1000 ms"));
    assert_eq!(harness.machine.next_wakeup(), None);
}

/// The node was down for longer than its flows' timeouts, and one response was already in its
/// inbox.
#[test]
fn stored_response_wins_over_expired_timeout() {
    let mut harness = Harness::new();
    let ops = greet_then(&[Op::ReceiveWithin(0, 1_000)]);
    let [answered, alone] = [1, 2].map(|id| harness.run_flow(id, &ops));
    let mut harness = harness.restarted();
    harness.machine.begin_adoption(PartitionSet::ALL);
    harness.now = harness.now + Duration::from_secs(60);
    for flow in [answered, alone] {
        assert_eq!(harness.restore(flow), []);
    }
    assert_eq!(harness.machine.next_wakeup(), None);
    assert_eq!(harness.handle(Event::Tick), []);
    harness.run_delivery("You", session(answered), false, 0, text("one"));
    assert_eq!(harness.result(answered)[2], "one");
    harness.machine.finish_adoption(PartitionSet::ALL);
    harness.run_event(Event::Tick);
    assert!(harness.result(alone)[2].contains("did not respond within 1000 ms"));
}

#[test]
fn simultaneous_timers_span_several_ticks() {
    let mut harness = Harness::new();
    let second = Duration::from_secs(1);
    for id in 0..200 {
        harness.run_flow(id, &[Op::Sleep(second)]);
    }
    harness.now = harness.now + second;
    let mut ticks = 0;
    while !harness.machine.is_empty() {
        let due = harness.machine.next_wakeup();
        assert!(due.is_some_and(|at| at <= harness.now), "{due:?}");
        harness.run_event(Event::Tick);
        ticks += 1;
    }
    assert!(ticks > 1);
}

#[test]
fn transient_failure_is_retried_then_hospitalised() {
    let mut harness = Harness::new();
    let (flow, mut actions) = harness.start(1, &[Op::Query]);
    let since = harness.now;
    for failures in 1..=2 {
        let result = Err(HostError::Transient("no database".into()));
        assert_eq!(harness.run_reply(&actions, result), []);
        assert_eq!(harness.steps, []);
        let next_attempt = harness.machine.next_wakeup();
        let transient_failure = |next_attempt| TransientFailure {
            operation: "query",
            reason: "no database".to_owned(),
            failures,
            since,
            next_attempt,
        };
        let observed = |harness: &Harness| harness.view(flow).transient_failure;
        assert_eq!(observed(&harness), Some(transient_failure(next_attempt)));
        harness.now = next_attempt.expect("another attempt");
        actions = harness.handle(Event::Tick);
        assert_eq!(observed(&harness), Some(transient_failure(None)));
    }
    let (sequence, _) = only_request(&actions);
    let actions = harness.handle(Event::HostResult {
        flow,
        sequence,
        result: Err(HostError::Transient("no database".into())),
    });
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
    assert_eq!(harness.view(flow).transient_failure, None);
    assert_eq!(harness.hospital_reason(flow), "no database (tried 3 times)");
    harness.settle(actions);
    assert_eq!(harness.machine.next_wakeup(), None);
}

#[test]
fn panic_affects_only_its_flow() {
    let (mut harness, healthy, id) = start_chat();
    let (failing, actions) = harness.start(2, &[Op::Now, Op::Panic("index out of bounds".into())]);
    assert_eq!(only_commit(&actions).entries, []);
    harness.settle(actions);
    let reason = harness.hospital_reason(failing);
    assert_eq!(reason, "the flow's code panicked: index out of bounds");
    harness.run_delivery("You", id, false, 0, text("one"));
    harness.run_delivery("You", id, false, 1, text("two"));
    assert_eq!(harness.result(healthy)[2..], ["one", "two"]);
}

/// Another version of the same flow.
#[derive(Serialize, Deserialize)]
struct Rewritten {}

impl Flow for Rewritten {
    const NAME: &'static str = "bench.Script";
    type Output = ();

    async fn call(self, ctx: Context) -> Result<(), FlowError> {
        ctx.now().await?;
        Ok(())
    }
}

#[test]
fn changed_flow_code_is_detected() {
    let second = Duration::from_secs(1);
    let cases = [
        (vec![Op::Entropy, Op::Sleep(second)], "as 'entropy', but its code now requests 'now'"),
        (vec![Op::Now, Op::Now, Op::Sleep(second)], "finished although its journal has 1 more"),
    ];
    for (ops, expected) in cases {
        let mut harness = Harness::new();
        let flow = harness.run_flow(1, &ops);
        let mut registry = FlowRegistry::new();
        registry.flow::<Rewritten>();
        let mut changed = harness.restarted_with(registry);
        let actions = changed.restore(flow);
        assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
        let reason = changed.hospital_reason(flow);
        assert_contains(&reason, "not deterministic");
        assert_contains(&reason, expected);
        changed.settle(actions);
        // The flow completes once the old version is installed again.
        let mut harness = changed.restarted();
        harness.run_restore(flow);
        harness.run_timers(second);
        assert_eq!(harness.result(flow).len(), ops.len());
    }
}

/// A flow whose arguments panic during deserialisation.
#[derive(Serialize, Deserialize)]
#[serde(from = "serde_json::Value")]
struct PanickingArguments {}

impl From<serde_json::Value> for PanickingArguments {
    fn from(arguments: serde_json::Value) -> Self {
        assert!(arguments.is_null(), "unexpected arguments");
        Self {}
    }
}

impl Flow for PanickingArguments {
    const NAME: &'static str = "bench.Script";
    type Output = ();

    async fn call(self, _: Context) -> Result<(), FlowError> {
        Ok(())
    }
}

#[test]
fn invalid_arguments_are_explained() {
    let rejection = Harness::new().machine.check_start(&user("ops"), "bench.Script", "{}");
    assert_eq!(
        rejection.unwrap_err().to_string(),
        "invalid arguments for flow bench.Script: missing field `ops`"
    );
    let rejection =
        Harness::new().machine.check_start(&user("ops"), "bench.Script", r#"{"ops":1}"#);
    let rejection = rejection.unwrap_err().to_string();
    assert!(rejection.contains("bench.Script: ops: invalid type"), "{rejection}");
}

#[test]
fn argument_panic_affects_only_its_flow() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &[Op::Sleep(Duration::MAX)]);
    let mut registry = FlowRegistry::new();
    registry.flow::<PanickingArguments>();
    let mut harness = harness.restarted_with(registry);
    let rejection = harness.machine.check_start(&user("ops"), "bench.Script", "{}");
    let rejection = rejection.expect_err("deserialisation panics").to_string();
    assert_contains(&rejection, "panicked: unexpected arguments");
    // A flow that the previous release started is hospitalised.
    let actions = harness.restore(flow);
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
}

#[test]
fn flow_time_is_monotonic_across_failover() {
    let mut harness = Harness::new();
    let ops = [
        Op::Open("You".into()),
        Op::Now,
        Op::Receive(0),
        Op::Now,
        Op::Sleep(Duration::from_secs(5)),
    ];
    let flow = harness.run_flow(1, &ops);
    let started = harness.now;
    let mut harness = harness.restarted();
    harness.now = started - Duration::from_secs(3_600);
    harness.restore(flow);
    harness.run_delivery("You", session(flow), false, 0, text("one"));
    let due = started + Duration::from_secs(5);
    assert_eq!(harness.machine.next_wakeup(), Some(due));
    harness.now = due;
    harness.run_event(Event::Tick);
    assert_eq!(harness.result(flow)[3], format!("Ok({started:?})"));
}

#[test]
fn session_without_responder_is_rejected() {
    let mut harness = Harness::new();
    let body = SessionMessage::Initiate { flow: "other.Flow".into(), app_version: 1, first: None };
    let id = SessionId::from_bytes([3; 16]);
    let (inbox_id, actions) = harness.deliver("You", id, true, 0, body);
    let [Action::Discard { inbox, reply }] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    let reply = reply.as_ref().expect("a reply");
    assert_eq!(*inbox, inbox_id);
    assert_eq!((&reply.recipient, reply.sequence), (&name("You"), 0));
    let SessionMessage::Reject { reason } = &reply.body else {
        panic!("{reply:?}");
    };
    assert!(reason.contains("no responder for the flow 'other.Flow' is installed"));
}
