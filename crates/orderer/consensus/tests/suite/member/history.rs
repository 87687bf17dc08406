//! Tests how a founding member without any data finds out whether it has run before.

use super::*;

#[derive(Debug, PartialEq)]
enum Outcome {
    Undecided,
    New,
    Recovering,
}

fn undecided(members: &[RaftId]) -> Member {
    Member::new(|id, options, wal| Group::create_or_rejoin(id, options, members, wal)).settled()
}

fn question(from: u64) -> Message {
    with_context("NewGroup", term_probe(from))
}

/// Returns the response of a member that started the group without member 1.
fn never_seen(from: u64) -> Message {
    with_context("NeverSeen", term_response(from, 5))
}

fn probes(context: &'static str, recipients: &[u64]) -> Vec<Message> {
    let probe = |&to| with_context(context, message(MsgRequestPreVote, 1, to, 1));
    recipients.iter().map(probe).collect()
}

/// Returns whether `member` confirms to the founder `id` that it has never seen it run.
fn has_never_seen(member: &mut Member, id: u64) -> bool {
    let sent = member.receive(question(id));
    assert_eq!(kinds(&sent), [MsgRequestPreVoteResponse]);
    sent[0].context == "NeverSeen"
}

#[test]
fn responses_decide_whether_a_founder_is_new() {
    use Outcome::*;
    // The group's size, the ticks before the messages arrive, the messages and the outcome.
    for (size, ticks, messages, expected) in [
        (3, 0, vec![question(2), term_response(3, 1)], New),
        (3, 0, vec![never_seen(2), never_seen(3)], New),
        (3, 0, vec![question(2), term_response(3, 2)], Recovering),
        // After an election timeout, a majority is enough.
        (3, 9, vec![question(2)], Undecided),
        (3, 10, vec![question(2)], New),
        (4, 10, vec![question(2)], Undecided),
        (5, 10, vec![question(2), question(3)], New),
        (7, 10, vec![question(2), question(3)], Undecided),
        // Half of the founders are enough if the group is already running.
        (4, 9, vec![never_seen(2)], Undecided),
        (4, 10, vec![never_seen(2)], New),
        (6, 10, vec![never_seen(2), question(3)], New),
        (5, 10, vec![never_seen(2)], Undecided),
        (4, 10, vec![question(2), never_seen(9)], Undecided),
        // A leader's heartbeat starts recovery if the founders have not confirmed in time.
        (3, 9, vec![heartbeat(2, 0)], Undecided),
        (3, 10, vec![heartbeat(2, 0)], Recovering),
        // Other messages prove nothing.
        (3, 10, vec![term_probe(2)], Undecided),
        (3, 10, vec![with_context("NeverSeen", term_probe(2))], Undecided),
        (3, 10, vec![Message { term: 2, ..question(2) }], Undecided),
        (3, 10, vec![incoming(MsgRequestPreVoteResponse, 2, 1)], Undecided),
        (3, 10, vec![Message { reject: true, ..ack(2, 3) }], Undecided),
        (3, 10, vec![append(2, (3, 1), &[2], 4)], Undecided),
    ] {
        let mut member = undecided(&ids(size));
        member.tick(ticks);
        for message in &messages {
            member.receive(message.clone());
        }
        let outcome = match (member.group.can_vote(), member.group.is_recovering()) {
            (true, _) => New,
            (false, true) => Recovering,
            (false, false) => Undecided,
        };
        assert_eq!(outcome, expected, "{size} members, {ticks} ticks, {messages:?}");
        assert_eq!(member.group.status().last, LogIndex(size));
    }
}

#[test]
fn founder_answers_questions_and_asks_only_unconfirmed_members() {
    let mut member = undecided(&ids(3));
    assert_eq!(member.tick(1), probes("NewGroup", &[2, 3]));
    let response = Message { reject: true, ..message(MsgRequestPreVoteResponse, 1, 2, 1) };
    assert_eq!(member.receive(question(2)), [response]);
    assert_eq!(member.tick(1), probes("NewGroup", &[3]));
}

#[test]
fn restarted_founder_does_not_decide_before_it_knows_the_members() {
    let mut member = undecided(&ids(3));
    member.restart();
    member.tick(1);
    assert!(!member.group.can_vote());
}

#[test]
fn absent_founder_is_confirmed_until_it_has_been_seen_running() {
    // Absence is recorded only for ids below 64.
    let mut member = undecided(&[1, 2, 3, 4, 5, 63, 64].map(RaftId));
    for from in 2..=4 {
        member.receive(question(from));
    }
    member.tick(10);
    assert_eq!(member.tick(1), probes("NeverSeen", &[5, 63]));
    assert_eq!(
        [2, 5, 63, 64].map(|id| has_never_seen(&mut member, id)),
        [false, true, true, false]
    );

    assert_eq!(kinds(&member.receive(incoming(MsgHeartbeat, 5, 2))), [MsgHeartbeatResponse]);
    member.restart();
    member.settle();
    assert_eq!(member.tick(1), probes("NeverSeen", &[63]));
    assert_eq!([5, 63].map(|id| has_never_seen(&mut member, id)), [false, true]);

    member.receive(term_response(63, 2));
    assert_eq!(member.tick(1), []);
    assert!(!has_never_seen(&mut member, 63));
}

#[test]
fn late_founder_does_not_confirm_silent_founders() {
    let mut member = undecided(&ids(3));
    member.receive(never_seen(2));
    member.tick(10);
    assert!(member.group.can_vote());
    assert!(!has_never_seen(&mut member, 3));
}
