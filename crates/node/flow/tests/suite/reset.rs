//! Sessions with a peer that has lost its flows in a database restore.

use quorate_flow::{Action, Envelope, Event, FlowId, SessionId, SessionMessage};
use quorate_testkit::assert_contains;

use crate::harness::{Harness, Op, greet_then, name, reset_for, session, text};

/// Delivers the reset from `peer` for the partition of `flow`, and returns the messages that replace it.
fn reset(harness: &mut Harness, peer: &str, flow: FlowId) -> Vec<Envelope> {
    let reset = reset_for(peer, flow);
    let actions = harness.run_delivery(peer, reset.session, true, 0, reset.body);
    match actions.as_slice() {
        [Action::EndSessions { messages, .. }] => messages.clone(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn reset_ends_both_sides_of_a_paused_flows_session_once() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &greet_then(&[Op::Receive(0)]));
    harness.run_event(Event::Pause { flow });
    assert_eq!(reset(&mut harness, "Other", flow), []);
    let [local, remote] = reset(&mut harness, "You", flow).try_into().unwrap();
    assert_eq!(reset(&mut harness, "You", flow), []);
    assert_eq!((remote.recipient, remote.session), (name("You"), session(flow)));
    assert!(matches!(remote.body, SessionMessage::Error { .. }));

    // The local message is durable, so the flow receives it after a crash too.
    let mut harness = harness.restarted();
    harness.run_restore(flow);
    assert_eq!((local.sender, local.recipient), (name("You"), name("Me")));
    harness.run_delivery("You", local.session, local.from_initiator, 0, local.body);
    harness.retry(flow);
    harness.run_restore(flow);
    assert_contains(&harness.result(flow)[2], "has lost this session");
}

#[test]
fn unknown_session_is_reported_unless_the_sender_has_ended_it() {
    let mut harness = Harness::new();
    let id = SessionId::from_bytes([3; 16]);
    for as_initiator in [false, true] {
        let mut reply_to = |body| match harness.deliver("You", id, as_initiator, 4, body).1.pop() {
            Some(Action::Discard { reply, .. }) => reply,
            other => panic!("{other:?}"),
        };
        let reply = reply_to(text("still there?")).unwrap();
        assert_eq!(reply.from_initiator, !as_initiator);
        assert_eq!(reply.body, SessionMessage::Lost);
        assert_eq!(reply_to(SessionMessage::Lost), None);
    }
}
