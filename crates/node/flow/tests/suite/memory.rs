//! What waits has its bounds in memory, and loses nothing by them. What a peer has said has one in the store, too.

use std::time::Duration;

use crate::bench::{Bench, LIMITS, Op, initiate, name, only_commit, registry, text};
use quorate_flow::{
    Action, Envelope, Event, FlowId, FlowStatus, InboxId, Limits, Owner, SessionId, SessionMessage,
};

/// A bench on which nothing may stay in memory while it waits.
fn cramped() -> Bench {
    let limits = Limits {
        waiting_bytes: 0,
        ..LIMITS
    };
    let mut bench = Bench::limited(registry(), limits);
    bench.reads = false;
    bench
}

fn fetched(flow: FlowId, inbox: &InboxId, session: SessionId, body: SessionMessage) -> Event {
    let owner = Owner {
        instance: "there".to_owned(),
        generation: 1,
    };
    let envelope = Envelope::new(
        inbox.peer.clone(),
        name("Me"),
        (session, false),
        0,
        owner,
        body,
    );
    Event::Fetched {
        flow,
        inbox: inbox.clone(),
        result: Ok(Box::new(envelope)),
    }
}

fn asking(bench: &mut Bench) -> (FlowId, SessionId) {
    let ops = [
        Op::Open("You".into()),
        Op::Send(0, "hello".into()),
        Op::Receive(0),
    ];
    let (flow, actions) = bench.start(1, &ops);
    assert_eq!(bench.settle(actions), []);
    (flow, SessionId::opened_by(&name("Me"), flow, 0))
}

#[test]
fn a_flow_without_room_sleeps_until_it_is_answered() {
    let mut bench = cramped();
    let (flow, id) = asking(&mut bench);
    let view = bench.machine.view(flow).expect("it waits");
    assert_eq!(view.status, FlowStatus::Suspended);
    let waits = view.waiting_for.expect("it says for what");
    assert!(waits.contains("a message from O=You"), "{waits}");

    let (inbox, actions) = bench.deliver("You", id, false, 0, text("one"));
    assert_eq!(actions, [Action::Load { flow }]);
    // What arrives while it is being read neither wakes it again nor is lost.
    let (late, actions) = bench.deliver("You", id, false, 1, SessionMessage::End);
    assert_eq!(actions, []);
    let fetch = Action::Fetch {
        flow,
        inbox: inbox.clone(),
    };
    assert_eq!(bench.restore(flow), [fetch]);
    let actions = bench.handle(fetched(flow, &inbox, id, text("one")));
    assert_eq!(only_commit(&actions).consumed, [inbox, late]);
    bench.settle(actions);
    assert_eq!(bench.result(flow)[2], "one");
    assert_eq!(bench.machine.waiting_bytes(), 0);
}

#[test]
fn a_sleeping_flow_keeps_its_time_and_hears_operators() {
    let mut bench = cramped();
    let (flow, actions) = bench.start(1, &[Op::Sleep(Duration::from_secs(5))]);
    bench.settle(actions);
    let actions = bench.handle(Event::Pause { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Paused);
    bench.settle(actions);
    assert_eq!(bench.machine.next_wakeup(), None);
    assert_eq!(bench.handle(Event::Retry { flow }), [Action::Load { flow }]);
    let actions = bench.restore(flow);
    bench.settle(actions);
    bench.now = bench.machine.next_wakeup().expect("it has a time");
    assert_eq!(bench.handle(Event::Tick), [Action::Load { flow }]);
    let actions = bench.restore(flow);
    assert!(only_commit(&actions).outcome.is_some());
}

#[test]
fn a_flow_that_cannot_be_read_again_goes_to_the_hospital() {
    let mut bench = cramped();
    let (flow, id) = asking(&mut bench);
    bench.deliver("You", id, false, 0, text("one"));
    let actions = bench.handle(Event::NotRestored {
        flow,
        reason: "disk on fire".to_owned(),
    });
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
    let view = bench.machine.view(flow).expect("in the hospital");
    let why = view.ailment.expect("a reason");
    assert!(why.contains("cannot be read: disk on fire"), "{why}");
    bench.settle(actions);
    // So does one whose message is gone, and a retry asks again.
    bench.handle(Event::Retry { flow });
    let actions = bench.restore(flow);
    let actions = bench.settle(actions);
    let [Action::Fetch { inbox, .. }] = actions.as_slice() else {
        panic!("{actions:?}");
    };
    let actions = bench.handle(Event::Fetched {
        flow,
        inbox: inbox.clone(),
        result: Err("gone".to_owned()),
    });
    assert_eq!(only_commit(&actions).status, FlowStatus::Hospitalised);
}

/// One peer alone gets half of the room (and what a last message exceeds it by), so that others find theirs.
#[test]
fn a_hostile_peer_cannot_take_all_memory() {
    let limits = Limits {
        flows: 100,
        mail_per_session: 100,
        waiting_messages: 200,
        waiting_bytes: 100_000,
        ..LIMITS
    };
    let mut bench = Bench::limited(registry(), limits);
    let ops = [Op::Sleep(Duration::from_secs(5)), Op::Receive(0)];
    let large = || SessionMessage::Data {
        payload: vec![b'"'; 10_000],
        last: false,
    };
    let flood = |bench: &mut Bench, who: &str, first: u8| {
        for n in first..first + 10 {
            let id = SessionId::from_bytes([n; 16]);
            let (_, actions) = bench.deliver(who, id, true, 0, initiate(&ops));
            bench.settle(actions);
            for sequence in 1..15 {
                bench.deliver(who, id, true, sequence, large());
            }
        }
        bench.machine.waiting_bytes()
    };
    let alone = flood(&mut bench, "You", 1);
    assert!((30_000..=55_000).contains(&alone), "{alone}");
    let both = flood(&mut bench, "Other", 20);
    assert!((alone + 10_000..=85_000).contains(&both), "{both}");
}

/// What a flow was told is in its journal until it ends, and its peer may let it wait for ever.
#[test]
fn a_hostile_peer_cannot_fill_the_store() {
    let limits = Limits {
        flows: 100,
        peer_bytes: 50_000,
        ..LIMITS
    };
    let mut bench = Bench::limited(registry(), limits);
    let ops = [Op::Receive(0), Op::Receive(0)];
    let session = |n: u8| SessionId::from_bytes([n; 16]);
    let large = || text(&"x".repeat(10_000));
    let talk = |bench: &mut Bench, who: &str, n: u8| {
        let (_, actions) = bench.deliver(who, session(n), true, 0, initiate(&ops));
        let refused = bench.settle(actions);
        let (_, actions) = bench.deliver(who, session(n), true, 1, large());
        bench.settle(actions);
        refused
    };
    let mut flows = 0;
    while talk(&mut bench, "You", flows + 1).is_empty() {
        flows += 1;
        assert!(flows < 10, "there is no end");
    }
    assert!(flows >= 3, "{flows}");
    assert_eq!(talk(&mut bench, "Other", 20), []);

    // Nor does it get further where it is heard already: it is told why, and the flow ends.
    let (_, actions) = bench.deliver("You", session(1), true, 2, large());
    bench.settle(actions);
    let last = bench.steps.last().expect("the last step");
    assert!(last.outcome.is_some());
    let [envelope] = last.outgoing.as_slice() else {
        panic!("{:?}", last.outgoing);
    };
    let SessionMessage::Error { message } = &envelope.body else {
        panic!("{envelope:?}");
    };
    assert!(message.contains("try again"), "{message}");
    // Now there is room for one more.
    assert_eq!(talk(&mut bench, "You", 30), []);
    assert!(!talk(&mut bench, "You", 31).is_empty());
}

#[test]
fn a_flow_with_damaged_rows_is_left_as_it_is_and_keeps_its_mail() {
    let mut bench = Bench::new();
    let (flow, id) = asking(&mut bench);
    let whole = bench.stored[&flow].clone();
    let mut damaged = whole.clone();
    damaged.damage = Some("its status is 'MOLTEN'".to_owned());
    for header in [whole.header.clone(), Vec::new()] {
        let mut bench = Bench::new();
        damaged.header = header;
        bench.stored.insert(flow, damaged.clone());
        assert_eq!(bench.restore(flow), [], "nothing is written over it");
        let view = bench.machine.view(flow).expect("it is shown");
        assert_eq!(view.status, FlowStatus::Hospitalised);
        assert!(view.ailment.expect("a reason").contains("MOLTEN"));
        let (_, actions) = bench.deliver("You", id, false, 0, text("one"));
        assert_eq!(actions, []);
        // What is for nobody does not pile up meanwhile.
        let stranger = SessionId::from_bytes([9; 16]);
        let (late, actions) = bench.deliver("You", stranger, false, 3, SessionMessage::End);
        let discard = Action::Discard {
            inbox: late,
            reply: None,
        };
        assert_eq!(actions, [discard]);

        bench.stored.insert(flow, whole.clone());
        assert_eq!(bench.handle(Event::Retry { flow }), [Action::Load { flow }]);
        let actions = bench.restore(flow);
        bench.settle(actions);
        assert_eq!(bench.result(flow)[2], "one");
    }
    // Without hope it can be killed.
    let mut bench = Bench::new();
    bench.stored.insert(flow, damaged);
    bench.restore(flow);
    let actions = bench.handle(Event::Kill { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Killed);
    bench.settle(actions);
    assert!(bench.machine.is_empty());
}
