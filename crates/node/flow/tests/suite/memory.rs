//! Waiting flows and messages stay within the memory budget without losing data. Each peer also has
//! a storage quota.

use std::ops::Range;
use std::time::Duration;

use crate::harness::{
    Harness, LIMITS, Op, data, discard, greet_then, initiate, only_commit, registry, session, text,
};
use quorate_flow::{Action, Event, FlowId, FlowStatus, Limits, SessionId, SessionMessage};
use quorate_testkit::assert_contains;

/// Returns a harness with a memory budget of zero, so that every waiting flow and message is
/// evicted.
fn harness_without_memory() -> Harness {
    let limits = Limits { waiting_bytes: 0, ..LIMITS };
    let mut harness = Harness::with_limits(registry(), limits);
    harness.auto_fetch = false;
    harness
}

fn start_request(harness: &mut Harness) -> (FlowId, SessionId) {
    let flow = harness.run_flow(1, &greet_then(&[Op::Receive(0)]));
    (flow, session(flow))
}

#[test]
fn evicted_flow_reloads_on_message() {
    let mut harness = harness_without_memory();
    let (flow, id) = start_request(&mut harness);
    let view = harness.view(flow);
    assert_eq!(view.status, FlowStatus::Suspended);
    assert_contains(&view.waiting_for.unwrap(), "a message from O=You");

    let (inbox, actions) = harness.deliver("You", id, false, 0, text("one"));
    assert_eq!(actions, [Action::Load { flow }]);
    // A message that arrives during the reload is not lost and does not trigger a second reload.
    let (late, actions) = harness.deliver("You", id, false, 1, SessionMessage::End);
    assert_eq!(actions, []);
    let fetch = Action::Fetch { flow, inbox: inbox.clone() };
    assert_eq!(harness.restore(flow), [fetch]);
    let actions = harness.handle(harness.fetched(flow, inbox.clone()));
    assert_eq!(only_commit(&actions).consumed, [inbox, late]);
    harness.settle(actions);
    assert_eq!(harness.result(flow)[2], "one");
    assert_eq!(harness.machine.waiting_bytes(), 0);
}

#[test]
fn evicted_flow_keeps_timer_and_accepts_commands() {
    let mut harness = harness_without_memory();
    let flow = harness.run_flow(1, &[Op::Sleep(Duration::from_secs(5))]);
    let actions = harness.handle(Event::Pause { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Paused);
    harness.settle(actions);
    assert_eq!(harness.machine.next_wakeup(), None);
    harness.retry(flow);
    harness.run_restore(flow);
    harness.now = harness.machine.next_wakeup().expect("the flow has a timer");
    assert_eq!(harness.handle(Event::Tick), [Action::Load { flow }]);
    let actions = harness.restore(flow);
    assert!(only_commit(&actions).outcome.is_some());
}

#[test]
fn failed_reload_hospitalises_flow() {
    let mut harness = harness_without_memory();
    let (flow, id) = start_request(&mut harness);
    harness.deliver("You", id, false, 0, text("one"));
    let reason = "disk on fire".to_owned();
    let actions = harness.handle(Event::NotRestored { flow, reason });
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
    let reason = harness.hospital_reason(flow);
    assert_contains(&reason, "cannot load the flow from the store: disk on fire");
    harness.settle(actions);
    // A retry fetches the message again. If the message is missing, the flow is hospitalised too.
    harness.handle(Event::Retry { flow });
    let actions = harness.run_restore(flow);
    let [Action::Fetch { inbox, .. }] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    let actions =
        harness.handle(Event::Fetched { flow, inbox: inbox.clone(), result: Err("gone".into()) });
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
}

#[test]
fn one_starter_cannot_take_all_flows() {
    let mut harness = Harness::with_limits(registry(), Limits { flows: 100, ..LIMITS });
    for id in 0..100 {
        harness.run_flow(id, &[Op::Sleep(Duration::from_secs(5))]);
    }
    let check = |origin| harness.machine.check_start(&origin, "bench.Script", r#"{"ops":[]}"#);
    check(quorate_flow::Origin::Service).unwrap_err();
    check(crate::harness::user("ops")).unwrap();
}

/// One peer can use half of the budget, plus the excess of its last message, so that capacity
/// remains for others.
#[test]
fn a_hostile_peer_cannot_take_all_memory() {
    let limits = Limits {
        flows: 100,
        messages_per_session: 100,
        waiting_messages: 200,
        waiting_bytes: 100_000,
        ..LIMITS
    };
    let mut harness = Harness::with_limits(registry(), limits);
    let ops = [Op::Sleep(Duration::from_secs(5)), Op::Receive(0)];
    let large = || data(vec![b'"'; 10_000]);
    let flood = |harness: &mut Harness, organisation: &str, first: u8| {
        for n in first..first + 10 {
            let id = SessionId::from_bytes([n; 16]);
            harness.run_delivery(organisation, id, true, 0, initiate(&ops));
            for sequence in 1..15 {
                harness.deliver(organisation, id, true, sequence, large());
            }
        }
        harness.machine.waiting_bytes()
    };
    let alone = flood(&mut harness, "You", 1);
    assert!((30_000..=55_000).contains(&alone), "{alone}");
    let both = flood(&mut harness, "Other", 20);
    assert!((alone + 10_000..=85_000).contains(&both), "{both}");
}

/// Received messages stay in a flow's journal until it finishes, and a peer can keep the flow
/// waiting indefinitely.
#[test]
fn a_hostile_peer_cannot_fill_the_store() {
    let limits = Limits { flows: 100, peer_bytes: 50_000, ..LIMITS };
    let mut harness = Harness::with_limits(registry(), limits);
    let ops = [Op::Receive(0), Op::Receive(0)];
    let session = |n: u8| SessionId::from_bytes([n; 16]);
    let large = || text(&"x".repeat(10_000));
    let talk = |harness: &mut Harness, organisation: &str, n: u8| {
        let rejections = harness.run_delivery(organisation, session(n), true, 0, initiate(&ops));
        harness.run_delivery(organisation, session(n), true, 1, large());
        rejections
    };
    let mut flows = 0;
    while talk(&mut harness, "You", flows + 1).is_empty() {
        flows += 1;
        assert!(flows < 10, "the quota is never reached");
    }
    assert!(flows >= 3, "{flows}");
    assert_eq!(talk(&mut harness, "Other", 20), []);

    // The quota also applies to existing sessions: the flow fails and the peer receives the reason.
    harness.run_delivery("You", session(1), true, 2, large());
    let last = harness.steps.last().expect("the last step");
    assert!(last.outcome.is_some());
    let [envelope] = last.outgoing.as_slice() else {
        panic!("{:?}", last.outgoing);
    };
    let SessionMessage::Error { message, .. } = &envelope.body else {
        panic!("{envelope:?}");
    };
    assert!(message.contains("try again"), "{message}");
    // The finished flow has freed quota for one more.
    assert_eq!(talk(&mut harness, "You", 30), []);
    assert!(!talk(&mut harness, "You", 31).is_empty());
}

/// The factor by which the following tests reduce the default limits and the size of the attack.
const SCALE: usize = 1_024;

/// The most that one peer may make running flows hold: its quota, and the message that exceeds it.
const MAX_RUNNING_BYTES: usize = 256 * 1024 * 1024 / SCALE + OFFER_BYTES;

const OFFER_BYTES: usize = 10 * 1024 * 1024 / SCALE;

fn harness_with_scaled_defaults() -> Harness {
    let defaults = Limits::default();
    let limits = Limits {
        waiting_messages: defaults.waiting_messages / SCALE,
        waiting_bytes: defaults.waiting_bytes / SCALE,
        peer_bytes: defaults.peer_bytes / SCALE,
        ..defaults
    };
    Harness::with_limits(registry(), limits)
}

/// Opens each session with a large message, after which the responder makes `request`. The node
/// never answers, as if it were busy. Returns the bytes that the flows hold meanwhile.
fn offer_in_sessions(harness: &mut Harness, peer: &str, ids: Range<u8>, request: &Op) -> usize {
    let offer = initiate(&[Op::Progress("x".repeat(OFFER_BYTES)), request.clone()]);
    let ids = ids.map(|n| SessionId::from_bytes([n; 16]));
    running_bytes(ids.flat_map(|id| harness.run_delivery(peer, id, true, 0, offer.clone())))
}

fn running_bytes(actions: impl Iterator<Item = Action>) -> usize {
    let requests = actions.filter(|action| matches!(action, Action::Execute { .. }));
    requests.count() * OFFER_BYTES
}

/// A flow that waits for the node cannot be evicted, whether or not it has committed its messages.
#[test]
fn running_flows_of_a_hostile_peer_are_bounded_across_restarts() {
    for request in [Op::Verify, Op::Effect] {
        let mut harness = harness_with_scaled_defaults();
        let bytes = offer_in_sessions(&mut harness, "You", 0..100, &request);
        assert!(bytes <= MAX_RUNNING_BYTES, "{bytes}");
        assert!(bytes > MAX_RUNNING_BYTES / 2, "{bytes}");

        let mut standby = harness_with_scaled_defaults();
        standby.stored.clone_from(&harness.stored);
        let flows = harness.stored.keys();
        let restored = running_bytes(flows.flat_map(|flow| standby.run_restore(*flow)));
        let bytes = restored + offer_in_sessions(&mut standby, "You", 100..200, &request);
        assert!(bytes <= MAX_RUNNING_BYTES, "{bytes}");
        let honest = offer_in_sessions(&mut standby, "Other", 200..201, &request);
        assert_eq!(honest, OFFER_BYTES);
    }
}

#[test]
fn exhausted_message_quota_does_not_lift_the_storage_quota() {
    let mut harness = harness_with_scaled_defaults();
    let id = SessionId::from_bytes([255; 16]);
    let sleep = [Op::Sleep(Duration::from_secs(5))];
    harness.run_delivery("You", id, true, 0, initiate(&sleep));
    for sequence in 1..300 {
        harness.deliver("You", id, true, sequence, text("x"));
    }
    let bytes = offer_in_sessions(&mut harness, "You", 0..100, &Op::Verify);
    assert!(bytes <= MAX_RUNNING_BYTES, "{bytes}");
}

#[test]
fn failed_commit_releases_storage_quota() {
    // The quota has room for the message, but not for its journal entry as well.
    let limits = Limits { peer_bytes: 15_000, ..LIMITS };
    let mut harness = Harness::with_limits(registry(), limits);
    let ops = [Op::Receive(0), Op::Receive(0)];
    let [first, second] = [1, 2].map(|n| SessionId::from_bytes([n; 16]));
    harness.run_delivery("You", first, true, 0, initiate(&ops));
    let (_, actions) = harness.deliver("You", first, true, 1, text(&"x".repeat(10_000)));
    let actions = harness.reject_commit(actions);
    harness.settle(actions);
    let rejections = harness.run_delivery("You", second, true, 0, initiate(&ops));
    assert_eq!(rejections, []);
}

#[test]
fn corrupt_flow_keeps_rows_and_messages() {
    let mut harness = Harness::new();
    let (flow, id) = start_request(&mut harness);
    let whole = harness.stored[&flow].clone();
    let mut damaged = whole.clone();
    damaged.damage = Some("its status is 'MOLTEN'".to_owned());
    for header in [whole.header.clone(), Vec::new()] {
        let mut harness = Harness::new();
        damaged.header = header;
        harness.stored.insert(flow, damaged.clone());
        assert_eq!(harness.restore(flow), [], "the rows are not overwritten");
        assert_eq!(harness.view(flow).status, FlowStatus::Hospitalised);
        assert_contains(&harness.hospital_reason(flow), "MOLTEN");
        let (_, actions) = harness.deliver("You", id, false, 0, text("one"));
        assert_eq!(actions, []);
        // Messages for unknown sessions are still discarded.
        let unknown = SessionId::from_bytes([9; 16]);
        let (late, actions) = harness.deliver("You", unknown, false, 3, SessionMessage::End);
        assert_eq!(actions, [discard(late)]);

        harness.stored.insert(flow, whole.clone());
        harness.retry(flow);
        harness.run_restore(flow);
        assert_eq!(harness.result(flow)[2], "one");
    }
    // A flow that cannot be repaired can be killed.
    let mut harness = Harness::new();
    harness.stored.insert(flow, damaged);
    harness.restore(flow);
    let actions = harness.handle(Event::Kill { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Killed);
    harness.settle(actions);
    assert!(harness.machine.is_empty());
}
