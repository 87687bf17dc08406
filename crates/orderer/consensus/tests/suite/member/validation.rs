//! Tests which messages and membership entries a member accepts.

use quorate_consensus::MembershipChange::{Add, Remove};
use quorate_consensus::eraftpb::ConfState;
use quorate_consensus::{MAX_ENTRY_BYTES, MAX_MEMBERS, MAX_MEMBERSHIP_CONTEXT_BYTES};

use super::*;

/// The lowest index or term that is out of range.
const LIMIT: u64 = 1 << 62;

/// Asserts that a follower accepts each message without a defect, and that it rejects each other
/// message with a reason that contains the defect.
#[track_caller]
fn assert_defects(cases: impl IntoIterator<Item = (Message, Option<&'static str>)>) {
    for (case, (message, defect)) in cases.into_iter().enumerate() {
        match (Member::follower().group.step(message), defect) {
            (Ok(()), None) => {}
            (Err(GroupError::InvalidMessage { reason, .. }), Some(defect))
                if reason.to_string().contains(defect) => {}
            (result, _) => panic!("case {case}: expected {defect:?}, got {result:?}"),
        }
    }
}

#[test]
fn message_needs_valid_ids_and_numbers() {
    let valid = || incoming(MsgHeartbeatResponse, 2, 2);
    assert_defects([
        (valid(), None),
        (Message { to: 3, ..valid() }, Some("another member")),
        (Message { from: 0, ..valid() }, Some("sender id")),
        (Message { from: 1, ..valid() }, Some("sender id")),
        (Message { term: 0, ..valid() }, Some("no term")),
        (Message { msg_type: MsgHeartbeat, ..append(2, (4, 2), &[2], 4) }, Some("only append")),
    ]);
    for (number, defect) in [(LIMIT - 1, None), (LIMIT, Some("out of range"))] {
        assert_defects([
            (Message { term: number, ..valid() }, defect),
            (Message { log_term: number, ..valid() }, defect),
            (Message { index: number, ..valid() }, defect),
            (Message { commit: number, ..valid() }, defect),
            (Message { reject_hint: number, ..valid() }, defect),
        ]);
    }
}

#[test]
fn appended_entries_must_be_in_order() {
    assert_defects([
        (append(4, (0, 0), &[1], 0), None),
        (append(4, (4, 2), &[2, 3, 3, 4], 0), None),
        (append(4, (9, 4), &[], 0), None),
        (append(4, (0, 1), &[], 0), Some("only one of")),
        (append(4, (9, 0), &[], 0), Some("only one of")),
        (append(4, (9, 5), &[], 0), Some("previous entry's term")),
        (Message { index: 3, ..append(4, (4, 2), &[2], 0) }, Some("not consecutive")),
        (Message { index: 5, ..append(4, (4, 2), &[2], 0) }, Some("not consecutive")),
        (append(4, (0, 0), &[0], 0), Some("out of order")),
        (append(4, (4, 2), &[1], 0), Some("out of order")),
        (append(4, (4, 2), &[3, 2], 0), Some("out of order")),
        (append(4, (4, 2), &[5], 0), Some("out of order")),
    ]);
}

#[test]
fn snapshot_needs_a_valid_position_and_plain_voters() {
    let with_members = |change: fn(&mut ConfState)| {
        let mut message = install(&snapshot(9, 2, 3));
        change(message.mut_snapshot().mut_metadata().mut_conf_state());
        message
    };
    assert_defects([
        (install(&snapshot(9, 1, 1)), None),
        (install(&snapshot(LIMIT - 1, 2, MAX_MEMBERS as u64)), None),
        (install(&snapshot(0, 2, 3)), Some("invalid index")),
        (install(&snapshot(LIMIT, 2, 3)), Some("invalid index")),
        (install(&snapshot(9, 0, 3)), Some("invalid term")),
        (install(&snapshot(9, 3, 3)), Some("invalid term")),
        (install(&snapshot(9, 2, 0)), Some("empty or too long")),
        (install(&snapshot(9, 2, MAX_MEMBERS as u64 + 1)), Some("empty or too long")),
        (with_members(|state| state.voters.push(0)), Some("duplicate or zero")),
        (with_members(|state| state.voters.push(1)), Some("duplicate or zero")),
        (with_members(|state| state.learners.push(4)), Some("learners or a joint")),
        (with_members(|state| state.learners_next.push(4)), Some("learners or a joint")),
        (with_members(|state| state.voters_outgoing.push(4)), Some("learners or a joint")),
        (with_members(|state| state.auto_leave = true), Some("learners or a joint")),
    ]);
}

#[test]
fn entries_and_snapshots_have_a_size_limit() {
    for (size, defect) in [(MAX_ENTRY_BYTES, None), (MAX_ENTRY_BYTES + 1, Some("too large"))] {
        // Nothing reads or copies these bytes, so they take no physical memory.
        let data = Bytes::from(vec![0; size]);
        assert_defects([
            (next_entry(EntryType::EntryNormal, data.clone()), defect),
            (install(&Snapshot { data: data.clone(), ..snapshot(9, 2, 3) }), defect),
        ]);
        let mut group = Member::leader(3).group;
        let snapshot_result = group.take_snapshot(LogIndex(4), data.clone()).map(drop);
        for result in [snapshot_result, group.propose(data)] {
            match defect {
                None => result.unwrap(),
                Some(_) => {
                    assert!(matches!(result, Err(GroupError::TooLarge { bytes }) if bytes == size));
                }
            }
        }
    }
}

#[test]
fn malformed_membership_change_is_rejected() {
    let change = |data: &[u8]| next_entry(EntryType::EntryConfChange, data.to_vec());
    let with_context_of = |size: usize| {
        let mut data = vec![0x18, 4];
        prost::encoding::bytes::encode(4, &vec![0_u8; size], &mut data);
        change(&data)
    };
    assert_defects([
        (with_context_of(MAX_MEMBERSHIP_CONTEXT_BYTES), None),
        (with_context_of(MAX_MEMBERSHIP_CONTEXT_BYTES + 1), Some("too long")),
        (next_entry(EntryType::EntryConfChangeV2, ""), Some("joint consensus")),
        (change(&[]), Some("no member id")),
        (change(&[0x18, 4, 0x10, 2]), Some("neither adds nor removes")),
        (change(&[0x18, 4, 0x00, 0]), Some("number 0")),
        (change(&[0x18, 4, 0x2b]), Some("unknown wire type")),
        (change(&[0x18, 4, 0x22, 2, 0]), Some("is truncated")),
        (change(&[0x18, 4, 0x29, 0, 0, 0, 0, 0, 0, 0]), Some("is truncated")),
        (change(&[0x18, 4, 0x2d, 0, 0, 0]), Some("is truncated")),
    ]);
}

#[test]
fn unknown_fields_of_a_membership_change_are_skipped() {
    // Field 5 as a varint, as 64 bits, with a length, and as 32 bits.
    let fields: [&[u8]; 4] =
        [&[0x28, 0x80, 1], &[0x29, 0, 0, 0, 0, 0, 0, 0, 0], &[0x2a, 2, 0, 0], &[0x2d, 0, 0, 0, 0]];
    for field in fields {
        for (kind, change) in [(0, Add(RaftId(3))), (1, Remove(RaftId(3)))] {
            let data = [field, &[0x10, kind, 0x18, 3, 0x22, 1, b'x']].concat();
            let mut member = Member::follower();
            member.receive(Message { commit: 5, ..next_entry(EntryType::EntryConfChange, data) });
            let expected = CommittedKind::MembershipChange { change, context: "x".into() };
            assert_eq!(member.applied.last(), Some(&expected), "{field:?}");
        }
    }
}

#[test]
fn leader_rejects_impossible_responses() {
    let mut leader = Member::leader(3);
    assert!(matches!(leader.group.step(ack(2, 5)), Err(GroupError::InvalidMessage { .. })));
    let non_member = leader.group.step(incoming(MsgHeartbeatResponse, 9, 2));
    assert!(matches!(non_member, Err(GroupError::NotMember { from: RaftId(9) })));
    // Other terms had other logs, and only the leader knows where the current log ends.
    assert_eq!(leader.receive(ack(1, 5)), []);
    assert_eq!(Member::follower().receive(ack(2, 5)), []);
}

#[test]
fn leader_rejects_a_membership_change_that_it_cannot_decode() {
    for (id, size) in [(2, MAX_MEMBERSHIP_CONTEXT_BYTES + 1), (0, 0)] {
        let mut leader = Member::leader(1);
        let proposal = leader.group.propose_membership(Add(RaftId(id)), vec![0; size].into());
        assert!(matches!(proposal, Err(GroupError::InvalidMembershipChange(_))), "{proposal:?}");
        leader.settle();
    }
}
