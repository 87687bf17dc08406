//! The partitions of flows and messages, and their adoption and release.

use std::time::Duration;

use quorate_flow::{
    Action, Envelope, Event, FlowId, FlowStatus, Partition, PartitionSet, SessionId,
};

use crate::harness::{
    Harness, Op, greet_then, initiate, name, only_commit, reset_for, session, text,
};

fn partition_of(flow: FlowId) -> PartitionSet {
    Partition::of_flow(flow).into()
}

#[test]
fn sets_are_displayed_as_ranges() {
    let indexes = (0..=21).chain([40, 62, 63, 64]);
    let set: PartitionSet = indexes.filter_map(Partition::new).collect();
    assert_eq!(set.to_string(), "0-21,40,62-63");
    assert_eq!(PartitionSet::EMPTY.to_string(), "none");
}

/// Both ends of a session must agree on its stream.
#[test]
fn responder_has_the_partition_of_its_initiator() {
    for partition in PartitionSet::ALL.iter() {
        let initiator = FlowId::from_bytes([1; 16]).in_partition(partition);
        let responder = FlowId::for_responder(&name("Me"), session(initiator));
        assert_eq!(Partition::of_flow(responder), partition);
    }
}

#[test]
fn each_stream_gets_one_reset() {
    let sender = name("Me");
    let resets = Envelope::resets(&sender, name("You"));
    let partitions = Vec::from_iter(resets.map(|reset| reset.partition()));
    assert_eq!(partitions, Vec::from_iter(PartitionSet::ALL.iter()));
}

#[test]
fn messages_of_released_partitions_stay_in_the_inbox() {
    let mut harness = Harness::new();
    let flow = harness.run_flow(1, &greet_then(&[Op::ReceiveWithin(0, 1_000)]));
    harness.machine.set_draining(true);
    let held = SessionId::from_bytes([3; 16]);
    harness.deliver("You", held, true, 0, initiate(&[]));
    assert_eq!(harness.machine.held(), 1);

    harness.machine.release(PartitionSet::ALL);
    harness.machine.set_draining(false);
    let machine = &harness.machine;
    assert_eq!((machine.len(), machine.held()), (0, 0));
    assert_eq!((machine.waiting_bytes(), machine.next_wakeup()), (0, None));
    let (_, actions) = harness.deliver("You", session(flow), false, 0, text("one"));
    assert_eq!(actions, []);
    assert_eq!(harness.deliver("You", held, true, 0, initiate(&[])).1, []);
}

#[test]
fn adoption_holds_back_only_its_own_timers() {
    let mut harness = Harness::new();
    let second = Duration::from_secs(1);
    let flows = [1, 2, 3].map(|id| harness.run_flow(id, &[Op::Sleep(second)]));
    for flow in &flows[1..] {
        harness.machine.release(partition_of(*flow));
        harness.machine.begin_adoption(partition_of(*flow));
        harness.run_restore(*flow);
    }
    for (finished, flow) in flows.into_iter().enumerate() {
        harness.machine.finish_adoption(partition_of(flow));
        harness.run_timers(second);
        assert_eq!(harness.stored.len(), 2 - finished);
        assert!(!harness.stored.contains_key(&flow));
    }
}

#[test]
fn release_commits_an_accepted_kill() {
    let mut harness = Harness::new();
    let (flow, _) = harness.start(1, &[Op::Sleep(Duration::from_secs(1))]);
    assert_eq!(harness.handle(Event::Kill { flow }), []);
    harness.machine.begin_release(partition_of(flow));
    let actions = harness.handle(Event::Committed { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Killed);
}

#[test]
fn reset_affects_only_its_partition_and_only_if_that_is_owned() {
    let mut harness = Harness::new();
    let ops = greet_then(&[Op::Receive(0)]);
    let [affected, _, released] = [1, 2, 3].map(|id| harness.run_flow(id, &ops));
    harness.machine.begin_release(partition_of(released));
    let mut reset = |flow| {
        let envelope = reset_for("You", flow);
        harness.deliver("You", envelope.session, true, 0, envelope.body)
    };
    assert_eq!(reset(released).1, []);
    let (delivered, actions) = reset(affected);
    let [Action::EndSessions { inbox, messages }] = &actions[..] else {
        panic!("{actions:?}");
    };
    assert_eq!(*inbox, delivered);
    let sessions: Vec<SessionId> = messages.iter().map(|message| message.session).collect();
    assert_eq!(sessions, [session(affected); 2]);
}

#[test]
fn peers_that_use_one_session_id_get_separate_responders() {
    let mut harness = Harness::new();
    let id = SessionId::from_bytes([3; 16]);
    for peer in ["You", "Other"] {
        harness.run_delivery(peer, id, true, 0, initiate(&[Op::Receive(0)]));
    }
    assert_eq!(harness.stored.len(), 2);
    harness.run_delivery("You", id, true, 1, text("one"));
    let left: Vec<&FlowId> = harness.stored.keys().collect();
    assert_eq!(left, [&FlowId::for_responder(&name("Other"), id)]);
}
