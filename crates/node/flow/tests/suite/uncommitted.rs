//! Requests that follow recordings which the flow has not committed yet.

use quorate_flow::{Action, HostRequest, StatesToRecord};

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
