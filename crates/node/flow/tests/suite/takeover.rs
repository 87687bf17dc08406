//! Restoring flows from their headers while the machine already runs.

use std::time::Duration;

use quorate_flow::{
    Action, Checkpoint, Event, Flow, FlowId, FlowStartError, FlowStatus, PartitionSet, SessionId,
    SessionMessage, StoredHeader,
};

use crate::harness::{
    Harness, Op, Script, greet_then, initiate, name, only_commit, report_lost, session, text, user,
};

/// Restarts the machine, and announces the stored flows without restoring them.
fn take_over(harness: Harness) -> Harness {
    let mut harness = harness.restarted();
    for (flow, Checkpoint { start, .. }) in &harness.stored {
        harness.machine.expect_flow(*flow, &start.class, &start.origin);
    }
    harness
}

pub(crate) fn restore_header(harness: &mut Harness, flow: FlowId) -> Vec<Action> {
    let mut checkpoint = harness.stored[&flow].clone();
    checkpoint.entries.clear();
    let stored = Box::new(StoredHeader::decode(checkpoint, 0).unwrap());
    let seed = [9; 32];
    harness.handle(Event::RestoreHeader { stored, seed })
}

#[test]
fn journal_is_read_only_when_the_flow_has_to_run() {
    let mut harness = Harness::new();
    let second = Duration::from_secs(1);
    let sleeper = harness.run_flow(1, &[Op::Sleep(second)]);
    let paused = harness.run_flow(2, &[Op::Sleep(second)]);
    harness.run_event(Event::Pause { flow: paused });
    let (runnable, actions) = harness.start(3, &[Op::Effect]);
    harness.settle(actions);
    let mut harness = take_over(harness);
    assert_eq!(restore_header(&mut harness, sleeper), []);
    assert_eq!(restore_header(&mut harness, paused), []);
    let load = |flow| [Action::Load { flow }];
    assert_eq!(restore_header(&mut harness, runnable), load(runnable));
    assert!(!harness.machine.is_restoring());

    harness.now = harness.now + second;
    assert_eq!(harness.handle(Event::Tick), load(sleeper));
    harness.run_restore(sleeper);
    assert_eq!(harness.result(sleeper), ["Ok(())"]);
    assert_eq!(harness.view(paused).status, FlowStatus::Paused);
}

#[test]
fn replies_wait_for_their_flow_and_win_over_its_timeout() {
    let mut harness = Harness::new();
    let ops = greet_then(&[Op::ReceiveWithin(0, 1_000), Op::Receive(0)]);
    let [flow, other] = [1, 2].map(|id| harness.run_flow(id, &ops));
    let mut harness = take_over(harness);
    harness.now = harness.now + Duration::from_secs(2);
    let unknown = SessionId::from_bytes([3; 16]);
    let (stray, actions) = harness.deliver("You", unknown, false, 0, text("stray"));
    assert_eq!(actions, []);
    for (sequence, word) in [(0, "one"), (1, "two")] {
        let actions = harness.run_delivery("You", session(flow), false, sequence, text(word));
        assert_eq!(actions, []);
    }
    assert_eq!(restore_header(&mut harness, flow), [Action::Load { flow }]);
    assert_eq!(harness.handle(Event::Tick), []);
    harness.run_restore(flow);
    assert_eq!(harness.result(flow)[2..], ["one", "two"]);

    // Only now is it certain that the session is unknown.
    let lost = report_lost(stray, unknown, false);
    assert_eq!(restore_header(&mut harness, other), [lost]);
    assert_eq!(harness.machine.parked(), 0);
}

#[test]
fn stored_responder_does_not_start_again_but_new_sessions_do() {
    let mut harness = Harness::new();
    let [old, new] = [3, 4].map(|byte| SessionId::from_bytes([byte; 16]));
    let first = || initiate(&[Op::Receive(0)]);
    harness.run_delivery("You", old, true, 0, first());
    let mut harness = take_over(harness);
    assert_eq!(harness.deliver("You", old, true, 0, first()).1, []);
    assert_eq!(harness.deliver("You", old, true, 1, text("one")).1, []);
    let (_, actions) = harness.deliver("Other", new, true, 0, initiate(&[]));
    assert_eq!(only_commit(&actions).status, FlowStatus::Completed);
    harness.settle(actions);

    let flow = FlowId::for_responder(&name("You"), old);
    let actions = restore_header(&mut harness, flow);
    assert!(matches!(actions[..], [Action::Discard { .. }, Action::Load { .. }]));
    harness.run_restore(flow);
    assert!(harness.stored.is_empty());
}

#[test]
fn expected_flows_count_until_they_end_or_are_missing() {
    let mut harness = Harness::new();
    let ops = greet_then(&[Op::Receive(0)]);
    let [killed, missing, _] = [1, 2, 3].map(|id| harness.run_flow(id, &ops));
    let mut harness = take_over(harness);
    let check = |harness: &Harness| {
        harness.machine.check_start(&user("ops"), Script::NAME, r#"{"ops":[]}"#)
    };
    assert_eq!(check(&harness), Err(FlowStartError::Busy { limit: 3 }));
    restore_header(&mut harness, killed);
    assert_eq!(harness.machine.len(), 3);

    // The header is enough to tell the peer.
    let actions = harness.handle(Event::Kill { flow: killed });
    assert_eq!(only_commit(&actions).outgoing.len(), 1);
    harness.settle(actions);
    let flow = missing;
    let reason = String::new();
    harness.handle(Event::NotRestored { flow, reason });
    assert_eq!((harness.machine.len(), check(&harness)), (1, Ok(())));
    harness.machine.release(PartitionSet::ALL);
    assert!(harness.machine.is_empty() && !harness.machine.is_restoring());
}

/// An unread confirmation stays in the inbox, and every takeover has to deliver it again.
#[test]
fn only_a_responder_that_starts_late_confirms_its_session() {
    let mut harness = Harness::new();
    let sent = |harness: &mut Harness, byte| {
        let id = SessionId::from_bytes([byte; 16]);
        let (_, actions) = harness.deliver("You", id, true, 0, initiate(&[Op::Receive(0)]));
        let outgoing = only_commit(&actions).outgoing.iter();
        Vec::from_iter(outgoing.map(|envelope| envelope.body.clone()))
    };
    assert_eq!(sent(&mut harness, 3), []);
    let mut harness = Harness::new();
    harness.machine.begin_adoption(PartitionSet::ALL);
    assert_eq!(sent(&mut harness, 4), [SessionMessage::Confirm]);
}

#[test]
fn confirmation_does_not_load_a_flow() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &greet_then(&[Op::Receive(0)]));
    let mut harness = take_over(harness);
    restore_header(&mut harness, flow);
    let (_, actions) = harness.deliver("You", session(flow), false, 0, SessionMessage::Confirm);
    assert_eq!(actions, []);
    let (_, actions) = harness.deliver("You", session(flow), false, 1, text("one"));
    assert_eq!(actions, [Action::Load { flow }]);
    harness.run_restore(flow);
    assert_eq!(harness.result(flow)[2], "one");
}
