//! Requests that follow recordings which the flow has not committed yet.

use quorate_flow::{
    Action, Event, Finality, FlowId, FlowStatus, HostRequest, Reply, StatesToRecord,
};

use crate::harness::{Harness, Op, only_commit, only_request, transaction};

#[test]
fn only_secret_vault_states_are_locked_without_the_store() {
    use StatesToRecord::{None, OnlyRelevant};
    for (is_secret, states, is_local) in
        [(true, OnlyRelevant, true), (true, None, false), (false, OnlyRelevant, false)]
    {
        let mut harness = Harness::new();
        let ops = [Op::RecordAndLock(is_secret, states), Op::Effect];
        let (flow, actions) = harness.start(1, &ops);
        let step = only_commit(&actions);
        let case = format!("{is_secret} {states:?}");
        assert_eq!(step.recordings.len(), 1, "{case}");
        assert_eq!(step.locked.len(), usize::from(is_local), "{case}");
        let pending = harness.machine.pending_lock(flow);
        assert_eq!(pending.is_none(), is_local, "{case}");
    }
}

/// Another flow could otherwise select the output before the issuing flow spends it.
#[test]
fn issuance_is_locked_in_the_commit_that_makes_it_final() {
    for (is_unavailable, replays) in [(false, false), (false, true), (true, false), (true, true)] {
        let case = format!("unavailable: {is_unavailable}, replays: {replays}");
        let mut harness = Harness::new();
        harness.auto_deposit = false;
        let (flow, verification) = harness.start(1, &[Op::IssueAndLock, Op::Effect]);
        let rollback_check = harness.run_reply(&verification, Ok(Reply::Done));
        assert!(harness.steps.is_empty(), "{case}");
        let mut deposit = harness.run_reply(&rollback_check, Ok(Reply::Done));
        assert_eq!(harness.steps.len(), 1, "{case}");
        let in_flight = harness.steps[0].recordings[0].clone();
        assert_eq!(in_flight.finality, Finality::InFlight, "{case}");
        if is_unavailable {
            let reply = Reply::Unavailable("no worker responds".to_owned());
            assert_eq!(harness.run_reply(&deposit, Ok(reply)), [], "{case}");
        }
        if replays {
            harness = harness.restarted();
            deposit = harness.run_restore(flow);
        }
        if is_unavailable {
            harness.now = harness.machine.next_wakeup().expect("the flow sleeps");
            deposit = harness.run_event(Event::Tick);
        }
        assert_eq!(only_request(&deposit).1.kind(), "deposit", "{case}");

        harness.steps.clear();
        let next = harness.run_reply(&deposit, Ok(Reply::Done));
        let step = &harness.steps[0];
        assert_eq!(step.recordings[0].finality, Finality::Final, "{case}");
        let locked = Vec::from_iter(step.locked.keys().map(|state| state.tx));
        if replays {
            // The output may be in the vault by now, so the store decides in the same commit.
            assert_eq!(locked, [], "{case}");
            assert!(harness.machine.pending_lock(flow).is_some(), "{case}");
        } else {
            assert_eq!(locked, [in_flight.transaction.id()], "{case}");
            assert!(matches!(only_request(&next).1, HostRequest::SideEffect { .. }), "{case}");
        }
    }
}

/// Runs an issuance up to the commit that makes it final and locks its output.
fn issuance_before_its_lock() -> (Harness, FlowId) {
    let mut harness = Harness::new();
    harness.auto_deposit = false;
    let ops = [Op::IssueAndLock, Op::Effect];
    let (flow, verification) = harness.start(1, &ops);
    let rollback_check = harness.run_reply(&verification, Ok(Reply::Done));
    let deposit = harness.run_reply(&rollback_check, Ok(Reply::Done));
    let sequence = only_request(&deposit).0;
    let commit = harness.handle(Event::HostResult { flow, sequence, result: Ok(Reply::Done) });
    assert_eq!(only_commit(&commit).locked.len(), 1);
    (harness, flow)
}

#[test]
fn outdated_lock_is_requested_from_the_store() {
    let (mut harness, flow) = issuance_before_its_lock();
    assert_eq!(harness.handle(Event::StepOutdated { flow }), [Action::Load { flow }]);
    let deposit = harness.run_restore(flow);
    let lock = harness.run_reply(&deposit, Ok(Reply::Done));
    assert!(matches!(only_request(&lock).1, HostRequest::Lock(_)), "{lock:?}");
    assert!(harness.steps.iter().all(|step| step.locked.is_empty()));
}

#[test]
fn kill_during_an_outdated_step_takes_effect() {
    let (mut harness, flow) = issuance_before_its_lock();
    assert_eq!(harness.handle(Event::Kill { flow }), []);
    let actions = harness.handle(Event::StepOutdated { flow });
    assert_eq!(only_commit(&actions).status, FlowStatus::Killed);
}

#[test]
fn verification_carries_few_recordings_and_commits_many() {
    let start = |recordings: usize| {
        let ops = [vec![Op::Record; recordings], vec![Op::VerifySuccessor]].concat();
        Harness::new().start(1, &ops).1
    };
    let actions = start(1);
    let HostRequest::Verify { recorded, .. } = only_request(&actions).1 else {
        panic!("{actions:?}");
    };
    assert_eq!(*recorded, [transaction()]);
    assert_eq!(only_commit(&start(17)).recordings.len(), 17);
}

#[test]
fn recording_is_committed_before_the_host_reads_it() {
    for op in [Op::Verify, Op::Missing, Op::Transactions, Op::States] {
        let (_, actions) = Harness::new().start(1, &[Op::Record, op.clone()]);
        assert!(matches!(actions[..], [Action::Commit(_)]), "{op:?}");
    }
}
