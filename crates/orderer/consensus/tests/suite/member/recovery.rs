//! Tests how a member detects the loss of its WAL, learns the term and catches up.

use quorate_consensus::JOIN_ABSTAIN_TIMEOUTS;

use super::*;

fn wiped() -> Member {
    Member::new(Group::rejoin_after_wal_loss).settled()
}

fn joining() -> Member {
    Member::new(Group::join).settled()
}

/// Returns a wiped member that has learned that the term is 2.
fn recovering() -> Member {
    let mut member = wiped();
    member.group.probe_term(&ids(3));
    member.receive(term_response(2, 2));
    member.receive(term_response(3, 2));
    member
}

/// Makes `member` a voter that follows member 2 but has no entry of the current term.
fn with_old_snapshot(mut member: Member) -> Member {
    member.receive(install(&snapshot(10, 1, 3)));
    member
}

#[test]
fn heartbeat_that_commits_missing_entries_reveals_the_loss() {
    for (message, is_lost) in [
        (heartbeat(2, 4), false),
        (heartbeat(2, 5), true),
        (heartbeat(3, 5), true),
        (heartbeat(1, 5), false),
        (append(2, (4, 2), &[], 5), false),
    ] {
        let mut member = Member::follower();
        let result = member.group.step(message.clone());
        assert_eq!(matches!(result, Err(GroupError::WalLost { .. })), is_lost, "{message:?}");
        assert_eq!(member.group.probe_term(&ids(3)).len(), if is_lost { 2 } else { 0 });
        member.settle();
        member.restart();
        assert_eq!(member.group.is_recovering(), is_lost, "{message:?}");
    }
}

#[test]
fn term_is_requested_until_enough_members_have_responded() {
    let response = |from| term_response(from, 2);
    let cases: [(u64, &[Message], &[u64]); 13] = [
        (3, &[], &[2, 3]),
        (3, &[response(2), response(3)], &[]),
        (4, &[response(2), response(3)], &[]),
        (5, &[response(2), response(3)], &[4, 5]),
        // Duplicates, non-members and granted pre-votes do not count.
        (3, &[response(2), response(2)], &[3]),
        (3, &[response(2), response(9)], &[3]),
        (3, &[response(2), incoming(MsgRequestPreVoteResponse, 3, 2)], &[3]),
        // A member that has lost its WAL too cannot respond.
        (3, &[response(2), term_probe(3)], &[]),
        (3, &[term_probe(2), term_probe(3)], &[2, 3]),
        (4, &[response(2), term_probe(3)], &[3, 4]),
        // These messages come from a member that has its WAL.
        (3, &[response(2), incoming(MsgRequestPreVote, 3, 3)], &[3]),
        (3, &[response(2), with_context("NeverSeen", term_probe(3))], &[3]),
        (3, &[response(2), with_context("NeverSeen", response(3))], &[]),
    ];
    for (size, messages, pending) in cases {
        let mut member = wiped();
        member.group.probe_term(&ids(size));
        member.settle();
        for message in messages {
            assert_eq!(member.receive(message.clone()), []);
        }
        let reported = Vec::from_iter(member.group.probe_term(&ids(size)).iter().map(|id| id.0));
        assert_eq!(reported, pending, "{size} members, {messages:?}");
        let requests = pending.iter().map(|&to| message(MsgRequestPreVote, 1, to, 1));
        assert_eq!(member.settle(), Vec::from_iter(requests));
    }
}

#[test]
fn probing_member_adopts_the_highest_real_term_but_no_leader() {
    for (message, term) in [
        (heartbeat(5, 0), 5),
        (term_response(3, 5), 5),
        (term_response(3, 2), 3),
        // A pre-vote is for a term that has not started.
        (incoming(MsgRequestPreVote, 3, 5), 3),
        (incoming(MsgRequestPreVoteResponse, 3, 5), 3),
    ] {
        let mut member = wiped();
        member.receive(heartbeat(3, 0));
        member.receive(message.clone());
        assert_eq!(member.group.term_and_leader(), (Term(term), RaftId::NONE), "{message:?}");
    }
}

#[test]
fn probing_member_supports_the_current_leader_for_twelve_election_timeouts() {
    let mut member = wiped();
    for _ in 1..12 * options(1).election_tick {
        member.group.probe_term(&ids(3));
    }
    member.settle();
    assert_eq!(member.receive(heartbeat(3, 0)), [message(MsgHeartbeatResponse, 1, 2, 3)]);
    assert_eq!(member.receive(heartbeat(2, 0)), []);
    assert_eq!(member.receive(append(3, (0, 0), &[3], 1)), []);
    member.group.probe_term(&ids(3));
    member.settle();
    assert_eq!(member.receive(heartbeat(3, 0)), []);
}

#[test]
fn recovering_member_requests_the_lost_entries_and_waits_for_them() {
    let mut member = recovering();
    member.receive(append(2, (0, 0), &[1, 1], 1));
    assert!(matches!(member.group.step(heartbeat(2, 5)), Err(GroupError::WalLost { .. })));
    let rejection =
        Message { index: 5, reject: true, reject_hint: 2, ..message(MsgAppendResponse, 1, 2, 2) };
    assert_eq!(member.settle().last(), Some(&with_context("LogLost", rejection)));
    assert_eq!(member.group.status().commit, LogIndex(1));
    member.receive(append(2, (2, 1), &[2, 2], 4));
    assert!(!member.group.can_vote());
    member.receive(append(2, (4, 2), &[2], 5));
    assert!(member.group.can_vote());
}

#[test]
fn leader_resends_committed_entries_only_after_a_report_of_the_loss() {
    for (term, reject_hint, context, progress) in [
        (2, 8, "", (8, 9)),
        (2, 7, "", (0, 8)),
        (2, 6, "", (0, 7)),
        (2, 5, "", (8, 9)),
        (2, 5, "LogLost", (0, 6)),
        (1, 5, "LogLost", (8, 9)),
    ] {
        // Entry 6 is committed, and member 2 has acknowledged entry 8.
        let mut leader = Member::leader(5);
        leader.propose(2);
        leader.receive(ack(2, 8));
        leader
            .receive(with_context(context, Message { reject: true, reject_hint, ..ack(term, 9) }));
        let follower = &leader.group.status().members[1];
        assert_eq!((follower.matched.0, follower.next.0), progress, "{reject_hint}, {context:?}");
    }
}

#[test]
fn member_votes_once_it_has_every_entry_that_may_be_committed() {
    let first_two = |commit| append(2, (0, 0), &[1, 2], commit);
    for (messages, votes) in [
        (vec![first_two(2)], true),
        // No entry of the leader's term is committed.
        (vec![first_two(1)], false),
        // The leader has committed entry 3.
        (vec![first_two(3)], false),
        (vec![first_two(0), append(2, (2, 2), &[], 3)], false),
        // The leader assumes that the member has entry 3.
        (vec![append(2, (3, 2), &[], 0), first_two(2)], false),
        (vec![append(2, (0, 0), &[1, 2, 2], 0), append(2, (3, 2), &[], 2)], true),
        // Only a leader's log matters.
        (vec![Message { index: 3, ..incoming(MsgRequestVote, 3, 2) }, first_two(2)], true),
    ] {
        for mut member in [joining(), recovering()] {
            for message in &messages {
                member.receive(message.clone());
            }
            assert_eq!(member.group.can_vote(), votes, "{messages:?}");
            member.restart();
            assert_eq!(member.group.can_vote(), votes, "after a restart: {messages:?}");
        }
    }
}

#[test]
fn abstaining_member_takes_no_part_in_elections() {
    for mut member in [joining(), recovering()].map(with_old_snapshot) {
        assert_eq!(member.receive(incoming(MsgTimeoutNow, 2, 2)), []);
        member.group.clear_leader();
        member.group.campaign();
        for kind in [MsgRequestPreVote, MsgRequestVote] {
            let request = Message { index: 11, log_term: 2, ..incoming(kind, 3, 3) };
            assert_eq!(member.receive(request), []);
        }
    }
}

#[test]
fn term_probes_are_answered_only_by_members_that_know_the_term() {
    let response = Message { reject: true, ..message(MsgRequestPreVoteResponse, 1, 3, 2) };
    for probe in [term_probe(3), with_context("NeverSeen", term_probe(3))] {
        for (mut member, responds) in [
            (Member::follower(), true),
            (recovering(), true),
            (wiped(), false),
            (with_old_snapshot(joining()), false),
        ] {
            assert_eq!(member.receive(probe.clone()).first(), responds.then_some(&response));
        }
    }
}

#[test]
fn recovering_member_forgets_a_silent_leader_but_does_not_campaign() {
    let mut member = with_old_snapshot(recovering());
    assert_eq!(member.tick(2 * options(1).election_tick - 1), []);
    assert_eq!(member.group.status().role.leader, RaftId(2));
    member.tick(1);
    assert_eq!(member.group.status().role.leader, RaftId::NONE);
    assert_eq!(member.tick(100), []);
}

#[test]
fn joining_member_abstains_for_a_limited_time() {
    let mut member = joining();
    member.tick(JOIN_ABSTAIN_TIMEOUTS * options(1).election_tick - 1);
    assert!(!member.group.can_vote());
    member.tick(1);
    assert!(member.group.can_vote());
    member.restart();
    assert!(member.group.can_vote());
}
