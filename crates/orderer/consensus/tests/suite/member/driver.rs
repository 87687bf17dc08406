//! Tests the work that a member hands to its caller, and its elections, snapshots and status.

use std::collections::BTreeSet;

use quorate_consensus::MembershipChange::Add;
use quorate_consensus::{CATCH_UP_ENTRIES, Role};

use super::*;

/// Returns a member that starts from a snapshot at index 10 and has not made its first write yet.
fn restored(size: u64) -> Member {
    Member::new(|id, options, wal| Group::from_snapshot(id, options, snapshot(10, 2, size), wal))
}

#[test]
fn member_is_silent_until_its_first_write_is_durable() {
    let mut member = restored(3);
    member.group.step(heartbeat(2, 10)).unwrap();
    let mut first = member.ready();
    assert!(first.send.is_empty() && first.send_after_write.is_empty());
    assert!(member.group.ready().unwrap().is_none());
    member.persist(&mut first);
    assert_eq!(kinds(&member.settle()), [MsgHeartbeatResponse]);
}

#[test]
fn commit_index_is_written_only_for_a_membership_change() {
    for (kind, writes) in [(EntryType::EntryNormal, false), (EntryType::EntryConfChange, true)] {
        let mut member = Member::follower();
        member.receive(next_entry(kind, vec![0x18, 4]));
        member.group.step(heartbeat(2, 5)).unwrap();
        let ready = member.ready();
        assert_eq!((ready.committed.len(), ready.write.is_some()), (1, writes), "{kind:?}");
    }
}

#[test]
fn repeated_acknowledgement_waits_for_the_pending_write() {
    let mut member = Member::follower();
    let readies = [(); 2].map(|()| {
        member.group.step(append(2, (4, 2), &[2], 4)).unwrap();
        member.ready()
    });
    assert!(readies[0].number < readies[1].number);
    assert_eq!(readies[1].write, Some(WalWrite::default()));
    for ready in readies {
        assert_eq!(ready.send, []);
        assert_eq!(kinds(&ready.send_after_write), [MsgAppendResponse]);
    }
}

#[test]
fn entries_are_delivered_together_once_they_are_durable() {
    let mut member = Member::follower();
    member.group.step(append(2, (4, 2), &[2, 2], 6)).unwrap();
    let mut first = member.ready();
    member.group.step(append(2, (6, 2), &[2], 7)).unwrap();
    let mut second = member.ready();
    for (ready, indexes) in [(&mut first, vec![5, 6]), (&mut second, vec![7])] {
        assert_eq!(ready.committed, []);
        member.persist(ready);
        let delivered = member.ready().committed;
        assert_eq!(Vec::from_iter(delivered.iter().map(|entry| entry.index.0)), indexes);
    }
}

#[test]
fn only_a_change_of_role_is_reported() {
    let mut member = Member::founder(3);
    let following = Role { leader: RaftId(2), state: GroupState::Follower };
    for expected in [Some(following), None] {
        member.group.step(heartbeat(2, 0)).unwrap();
        assert_eq!(member.ready().role, expected);
    }
}

#[test]
fn only_the_highest_of_consecutive_acknowledgements_is_sent() {
    let mut member = Member::follower();
    // The third message is a duplicate, and the fourth follows an entry that the member lacks.
    for previous in [4, 5, 4, 8, 8, 6] {
        member.group.step(append(2, (previous, 2), &[2], 4)).unwrap();
    }
    member.group.step(append(3, (7, 2), &[3], 4)).unwrap();
    let sent = member.settle();
    let responses = Vec::from_iter(sent.iter().map(|sent| (sent.term, sent.index, sent.reject)));
    assert_eq!(
        responses,
        [(2, 6, false), (2, 8, true), (2, 8, true), (2, 7, false), (3, 8, false)]
    );
}

#[test]
fn only_contiguous_appends_that_fit_in_a_message_are_merged() {
    let limit = options(1).max_size_per_message as usize;
    for (second_size, is_unreachable, expected) in [
        (limit - 10, false, vec![(4, 2)]),
        (limit - 9, false, vec![(4, 1), (5, 1)]),
        // The leader sends the first entry again.
        (10, true, vec![(4, 1), (4, 2)]),
    ] {
        let mut leader = Member::leader(3);
        leader.group.propose(vec![0; 10].into()).unwrap();
        if is_unreachable {
            leader.group.report_unreachable(RaftId(2));
        }
        leader.group.propose(vec![0; second_size].into()).unwrap();
        let sent = leader.settle();
        let appends = Vec::from_iter(sent.iter().map(|sent| (sent.index, sent.entries.len())));
        assert_eq!(appends, expected);
    }
}

#[test]
fn unreadable_wal_stops_the_member() {
    let found = Member::follower().wal.recover(GROUP).unwrap().unwrap();
    let empty = Arc::new(Wal::in_memory());
    let mut group = Group::recover(found, options(1), LogIndex::ZERO, empty).unwrap();
    for _ in 0..2 {
        assert!(matches!(group.ready(), Err(GroupError::Wal(_))));
    }
}

#[test]
fn seeded_election_timeouts_are_repeatable_and_cover_their_range() {
    let timeout = |seed| {
        let mut member = Member::founder(3);
        member.group = member.group.with_seed(seed);
        (1..100).find(|_| !member.tick(1).is_empty()).unwrap()
    };
    let timeouts = Vec::from_iter((0..100).map(timeout));
    assert_eq!(timeouts, Vec::from_iter((0..100).map(timeout)));
    assert_eq!(BTreeSet::from_iter(timeouts), BTreeSet::from_iter(10..20));
}

#[test]
fn only_a_follower_clears_its_leader() {
    for (mut member, leader) in [(Member::follower(), RaftId::NONE), (Member::leader(3), RaftId(1))]
    {
        member.group.clear_leader();
        assert_eq!(member.group.term_and_leader(), (Term(2), leader));
    }
}

#[test]
fn sole_voter_campaigns_only_after_its_writes_are_durable() {
    let mut member = restored(1);
    member.group.campaign();
    let mut first = member.ready();
    member.group.campaign();
    (0..20).for_each(|_| member.group.tick());
    assert_eq!(member.state(), GroupState::Follower);
    member.persist(&mut first);
    assert_eq!(member.state(), GroupState::Leader);

    // In a larger group, the vote requests wait for the writes instead.
    let mut member = restored(3);
    member.group.campaign();
    assert_eq!(member.state(), GroupState::PreCandidate);
}

#[test]
fn campaign_waits_for_the_installation_of_a_snapshot() {
    let mut member = Member::follower();
    member.group.step(install(&snapshot(10, 2, 3))).unwrap();
    let mut ready = member.ready();
    assert_eq!(ready.snapshot, Some(snapshot(10, 2, 3)));
    member.group.campaign();
    member.group.step(incoming(MsgTimeoutNow, 2, 2)).unwrap();
    assert_eq!(member.state(), GroupState::Follower);
    member.persist(&mut ready);
    assert_eq!(member.state(), GroupState::PreCandidate);
}

#[test]
fn votes_count_only_after_the_log_is_durable() {
    let mut member = Member::follower();
    member.group.step(append(2, (4, 2), &[2], 4)).unwrap();
    member.group.campaign();
    let vote = incoming(MsgRequestPreVoteResponse, 3, 3);
    for expected in [GroupState::PreCandidate, GroupState::Candidate] {
        member.group.step(vote.clone()).unwrap();
        assert_eq!(member.state(), expected);
        member.settle();
    }
}

#[test]
fn only_the_leader_acts_on_a_transfer_request() {
    let request = incoming(MsgTransferLeader, 2, 2);
    assert_eq!(Member::follower().receive(request.clone()), []);
    let mut leader = Member::leader(3);
    assert_eq!(leader.receive(request), [message(MsgTimeoutNow, 1, 2, 2)]);
    assert!(matches!(leader.group.propose("a".into()), Err(GroupError::Transferring)));
}

#[test]
fn snapshot_covers_applied_entries_and_has_the_members_at_its_index() {
    let mut leader = Member::leader(3);
    leader.propose(4);
    leader.group.propose_membership(Add(RaftId(4)), Bytes::new()).unwrap();
    leader.propose(1);
    leader.receive(ack(2, 9));
    // Entry 9 adds a member, and entry 10 is not committed.
    for (index, size) in [(10, None), (8, Some(3)), (8, None), (7, None), (9, Some(4))] {
        let result = leader.group.take_snapshot(LogIndex(index), "state".into());
        match size {
            None => assert!(matches!(result, Err(GroupError::InvalidSnapshotIndex { .. }))),
            Some(size) => {
                leader.write(result.unwrap());
                assert_eq!(leader.group.snapshot(), Some(&snapshot(index, 2, size)));
                assert_eq!(leader.group.status().first, LogIndex(index + 1 - CATCH_UP_ENTRIES));
            }
        }
    }
    leader.restart();
    assert_eq!(leader.group.snapshot(), Some(&snapshot(9, 2, 4)));
}

#[test]
fn replication_resumes_when_the_outcome_of_a_snapshot_is_reported() {
    for (is_sent, next) in [(true, MsgAppend), (false, MsgSnapshot)] {
        let mut leader = Member::leader(3);
        leader.propose(7);
        leader.receive(ack(2, 11));
        let write = leader.group.take_snapshot(LogIndex(10), "state".into()).unwrap();
        leader.write(write);
        let response = incoming(MsgHeartbeatResponse, 3, 2);
        assert_eq!(kinds(&leader.receive(response.clone())), [MsgSnapshot]);
        assert_eq!(leader.receive(response.clone()), []);
        leader.group.report_snapshot(RaftId(3), is_sent);
        assert_eq!(kinds(&leader.receive(response)), [next]);
    }
}

#[test]
fn installed_snapshot_overrides_an_unapplied_membership_change() {
    let mut member = Member::follower();
    member.receive(next_entry(EntryType::EntryConfChange, vec![0x18, 4]));
    member.group.step(heartbeat(2, 5)).unwrap();
    let mut delivery = member.ready();
    member.persist(&mut delivery);
    member.receive(install(&snapshot(10, 2, 3)));
    assert_eq!(member.group.apply_membership(Add(RaftId(4))), ids(3));
}

#[test]
fn restart_restores_the_members_from_applied_entries() {
    let mut member = Member::follower();
    // Removes member 2.
    let removal = next_entry(EntryType::EntryConfChange, vec![0x10, 1, 0x18, 2]);
    member.receive(Message { commit: 5, ..removal });
    let found = member.wal.recover(GROUP).unwrap().unwrap();
    let group = Group::recover(found, options(1), LogIndex(5), Arc::new(member.wal)).unwrap();
    assert_eq!(Vec::from_iter(group.status().members.iter().map(|member| member.id.0)), [1, 3]);
}

#[test]
fn only_the_leader_reports_replication_progress() {
    for (member, expected) in [
        (Member::leader(3), [(4, 5, true), (4, 5, true), (0, 4, false)]),
        (Member::follower(), [(0, 0, true), (0, 0, false), (0, 0, false)]),
    ] {
        let members = member.group.status().members.into_iter();
        let progress =
            members.map(|member| (member.matched.0, member.next.0, member.recent_active));
        assert_eq!(Vec::from_iter(progress), expected);
    }
}

#[test]
fn member_is_ahead_of_a_candidate_with_an_older_log() {
    let group = Member::follower().group;
    for (kind, term, (index, log_term), is_ahead) in [
        (MsgRequestVote, 3, (3, 2), true),
        (MsgRequestPreVote, 3, (9, 1), true),
        (MsgRequestVote, 3, (4, 2), false),
        (MsgRequestPreVote, 3, (2, 3), false),
        (MsgHeartbeat, 3, (0, 0), false),
        // A term probe is not a candidacy.
        (MsgRequestPreVote, 1, (0, 0), false),
    ] {
        let request = Message { index, log_term, ..incoming(kind, 3, term) };
        assert_eq!(group.is_ahead_of_candidate(&request), is_ahead, "{request:?}");
    }
}

#[test]
fn only_a_current_leader_with_other_committed_entries_contradicts() {
    // The log starts after entry 10 and is committed up to entry 11. Entry 12 is the last.
    let mut member = restored(3).settled();
    member.receive(append(3, (10, 2), &[3, 3], 11));
    for (message, index) in [
        (append(3, (10, 2), &[3, 3], 0), None),
        (append(3, (11, 2), &[], 0), Some(11)),
        (append(4, (10, 1), &[], 0), Some(10)),
        (append(4, (10, 2), &[4], 0), Some(11)),
        (append(4, (11, 3), &[4], 0), None),
        (append(4, (9, 1), &[], 0), None),
        (append(2, (11, 2), &[], 0), None),
        (Message { msg_type: MsgRequestVote, ..append(4, (11, 2), &[], 0) }, None),
    ] {
        assert_eq!(member.group.contradicted_index(&message), index.map(LogIndex), "{message:?}");
    }
}
