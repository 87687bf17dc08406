//! Tests of the state in which each constructor starts a member, and of its first write.

use super::*;
use crate::fixtures::{
    GROUP, add_member, entry, first_write, hard_state, ids, remove_member, snapshot, wal_with,
};
use crate::{Term, Wal};

fn options() -> Options {
    Options {
        id: RaftId(1),
        name: "testchannel".to_owned(),
        election_tick: 7,
        heartbeat_tick: 3,
        max_inflight: 5,
        max_size_per_message: 1000,
    }
}

fn empty_wal() -> Arc<Wal> {
    Arc::new(Wal::in_memory())
}

fn next_write(group: &mut Group) -> WalWrite {
    group.ready().unwrap().unwrap().write.unwrap()
}

fn members(group: &Group) -> Vec<RaftId> {
    group.status().members.iter().map(|member| member.id).collect()
}

/// Returns the indexes of the committed entries in the next [`Ready`](crate::Ready).
fn next_committed(group: &mut Group) -> Vec<u64> {
    let ready = group.ready().unwrap().unwrap_or_default();
    ready.committed.iter().map(|entry| entry.index.0).collect()
}

/// Restarts a member from a WAL that holds only `write`.
fn restart(write: WalWrite, applied: u64) -> Group {
    let (wal, recovered) = wal_with(write);
    Group::recover(recovered, options(), LogIndex(applied), Arc::new(wal)).unwrap()
}

#[test]
fn new_group_needs_a_limited_number_of_distinct_members() {
    let first = |count: usize| (1..=count as u64).collect::<Vec<_>>();
    for (members, is_valid) in [
        (first(0), false),
        (first(1), true),
        (first(MAX_MEMBERS), true),
        (first(MAX_MEMBERS + 1), false),
        (vec![1, 2, 1], false),
        (vec![1, 0], false),
    ] {
        match Group::create(GROUP, options(), &ids(&members), empty_wal()) {
            Ok(_) => assert!(is_valid, "{members:?}"),
            Err(GroupError::InvalidMembers { .. }) => assert!(!is_valid, "{members:?}"),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn new_group_starts_with_one_committed_entry_per_member() {
    let mut group = Group::create(GROUP, options(), &ids(&[2, 1]), empty_wal()).unwrap();
    assert_eq!(members(&group), ids(&[1, 2]));
    let log = first_write(vec![add_member(1, 1, 2), add_member(2, 1, 1)]);
    assert_eq!(next_write(&mut group), WalWrite { hard_state: Some(hard_state(1, 0, 2)), ..log });
}

#[test]
fn founder_needs_confirmation_unless_it_is_alone() {
    for (members, expected) in
        [(&[1][..], RecoveryState::Normal), (&[1, 2], RecoveryState::Bootstrapping)]
    {
        let mut group =
            Group::create_or_rejoin(GROUP, options(), &ids(members), empty_wal()).unwrap();
        assert_eq!(next_write(&mut group).recovery_state, Some(expected));
    }
}

#[test]
fn member_started_from_a_snapshot_has_the_same_state_after_a_restart() {
    let initial = snapshot(9, 3, &[1, 2]);
    let mut group = Group::from_snapshot(GROUP, options(), initial.clone(), empty_wal()).unwrap();
    let status = group.status();
    assert_eq!(status.term, Term(3));
    assert_eq!([status.commit, status.applied, status.last], [LogIndex(9); 3]);
    assert_eq!(status.first, LogIndex(10));
    assert_eq!(members(&group), ids(&[1, 2]));
    let write = next_write(&mut group);
    assert_eq!(write.hard_state, Some(hard_state(3, 0, 9)));
    let restarted = restart(write, 9);
    assert_eq!(restarted.status(), status);
    assert_eq!(restarted.snapshot(), Some(&initial));
}

#[test]
fn joining_member_abstains_for_two_election_timeouts() {
    let mut group = Group::join(GROUP, options(), empty_wal()).unwrap();
    let joining = RecoveryState::Joining(CatchUpTarget::default());
    assert_eq!(next_write(&mut group).recovery_state, Some(joining));
    for _ in 0..2 * options().election_tick {
        assert!(group.is_abstaining());
        group.tick();
    }
    assert!(!group.is_abstaining());
}

#[test]
fn raft_runs_with_the_options_and_with_pre_vote_and_quorum_checks() {
    let group = Group::join(GROUP, options(), empty_wal()).unwrap();
    let raft = &group.node.raft;
    assert_eq!((raft.election_timeout(), raft.heartbeat_timeout()), (7, 3));
    assert_eq!((raft.max_inflight, raft.max_msg_size), (5, 1000));
    assert!(raft.pre_vote && raft.check_quorum);
}

#[test]
fn restart_resumes_after_the_last_entry_that_is_applied_and_committed() {
    let entries = vec![add_member(3, 1, 3), entry(4, 1, 10), remove_member(5, 1, 2)];
    for (commit, applied, expected_members, delivered) in [
        (5, 0, &[1, 2][..], &[3, 4, 5][..]),
        (5, 3, &[1, 2, 3], &[4, 5]),
        (5, 5, &[1, 3], &[]),
        (4, 5, &[1, 2, 3], &[]),
        // The commit index is limited to the range of the log.
        (0, 5, &[1, 2], &[]),
        (9, 4, &[1, 2, 3], &[5]),
    ] {
        let write = WalWrite {
            install: Some(snapshot(2, 1, &[1, 2])),
            hard_state: Some(hard_state(1, 0, commit)),
            ..first_write(entries.clone())
        };
        let mut group = restart(write, applied);
        assert_eq!(members(&group), ids(expected_members), "{commit} {applied}");
        assert_eq!(next_committed(&mut group), delivered, "{commit} {applied}");
    }
}

#[test]
fn committed_entries_are_delivered_in_batches_of_limited_size() {
    let large = entry(3, 1, MAX_COMMITTED_BYTES as usize);
    let log = first_write(vec![entry(1, 1, 10), entry(2, 1, 10), large]);
    let mut group = restart(WalWrite { hard_state: Some(hard_state(1, 0, 3)), ..log }, 0);
    assert_eq!(next_committed(&mut group), [1, 2]);
}

#[test]
fn restart_rejects_a_state_that_violates_raft_invariants() {
    let (_, valid) = wal_with(WalWrite {
        install: Some(snapshot(4, 2, &[1])),
        hard_state: Some(hard_state(4, 0, 4)),
        ..first_write(vec![entry(5, 2, 0), entry(6, 3, 0), entry(7, 4, 0)])
    });
    let defect_after = |edit: fn(&mut RecoveredGroup)| {
        let mut state = valid.clone();
        edit(&mut state);
        match Group::recover(state, options(), LogIndex::ZERO, empty_wal()) {
            Ok(_) => None,
            Err(GroupError::InconsistentState { reason, .. }) => Some(reason),
            Err(error) => panic!("{error}"),
        }
    };
    assert_eq!(defect_after(|_| ()), None);
    assert_eq!(defect_after(|state| state.hard_state.term = 5), None);
    assert_eq!(defect_after(|state| state.snapshot = Some(snapshot(6, 3, &[1]))), None);
    let start = Some("the first index and the term before it do not match");
    assert_eq!(defect_after(|state| state.prev_term = 0), start);
    assert_eq!(defect_after(|state| state.first_index = 1), start);
    let order = Some("the entry terms are zero or decreasing");
    assert_eq!(defect_after(|state| state.terms[0].1 = 1), order);
    assert_eq!(defect_after(|state| state.terms[2].1 = 2), order);
    let future = Some("an entry's term is higher than the current term");
    assert_eq!(defect_after(|state| state.hard_state.term = 3), future);
    let mismatch = Some("the snapshot's term or members do not match the log");
    assert_eq!(defect_after(|state| state.snapshot = Some(snapshot(6, 2, &[1]))), mismatch);
    assert_eq!(defect_after(|state| state.snapshot = Some(snapshot(4, 2, &[0, 1]))), mismatch);
}
