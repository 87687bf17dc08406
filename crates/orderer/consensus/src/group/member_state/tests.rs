//! Tests of the comparison, validation, export and import of a member's state.

use super::*;
use crate::fixtures::{
    GROUP, add_member, entry, first_write, hard_state, ids, open_wal, remove_member, snapshot,
    wal_with,
};
use crate::simulation::{Fault, SimDisk};
use crate::wal::CatchUpTarget;

/// Returns a state in term 3 in which `entries` follow a snapshot at index 4 and term 2.
fn state_with(entries: Vec<Entry>) -> MemberState {
    let hard_state = hard_state(3, 1, 4 + entries.len() as u64);
    MemberState { hard_state, snapshot: Some(snapshot(4, 2, &[1, 2])), entries }
}

#[test]
fn log_ends_at_the_last_entry_or_at_the_snapshot() {
    assert_eq!(MemberState::default().end(), (Term::ZERO, LogIndex::ZERO));
    assert_eq!(state_with(vec![]).end(), (Term(2), LogIndex(4)));
    let state = state_with(vec![entry(5, 2, 0), entry(6, 3, 0)]);
    assert_eq!(state.start(), (Term(2), LogIndex(4)));
    assert_eq!(state.end(), (Term(3), LogIndex(6)));
}

#[test]
fn removed_member_may_own_a_state_unless_data_follows_its_removal() {
    let removal = || remove_member(5, 2, 1);
    for (entries, members, owners) in [
        (vec![], &[1, 2][..], &[1, 2][..]),
        (vec![removal()], &[2], &[1, 2]),
        (vec![removal(), entry(6, 3, 0)], &[2], &[1, 2]),
        (vec![removal(), add_member(6, 2, 3)], &[2, 3], &[1, 2, 3]),
        (vec![removal(), entry(6, 2, 10), add_member(7, 2, 3)], &[2, 3], &[2, 3]),
    ] {
        let state = state_with(entries);
        assert_eq!(state.members(), ids(members), "{state:?}");
        assert_eq!(state.possible_owners(), ids(owners), "{state:?}");
    }
}

#[test]
fn state_supersedes_another_if_it_keeps_its_vote_and_its_log() {
    let state = |term, vote, (last_term, last_index)| MemberState {
        hard_state: hard_state(term, vote, 0),
        snapshot: None,
        entries: vec![entry(last_index, last_term, 0)],
    };
    let ours = state(5, 1, (3, 10));
    for (other, expected) in [
        (state(5, 1, (3, 10)), true),
        (state(5, 0, (3, 10)), true),
        (state(5, 2, (3, 10)), false),
        (state(4, 2, (3, 10)), true),
        (state(6, 1, (3, 10)), false),
        (state(5, 1, (3, 9)), true),
        (state(5, 1, (2, 11)), true),
        (state(4, 1, (3, 11)), false),
        (state(5, 1, (4, 9)), false),
    ] {
        assert_eq!(ours.supersedes(&other), expected, "{other:?}");
    }
}

#[test]
fn invalid_state_is_rejected() {
    let validate_after = |edit: fn(&mut MemberState)| {
        let mut state = state_with(vec![entry(5, 2, 0), entry(6, 3, 0)]);
        edit(&mut state);
        state.validate()
    };
    let invalid = |reason| Err(MessageError::Invalid(reason));
    assert_eq!(validate_after(|_| ()), Ok(()));
    assert_eq!(validate_after(|state| *state = MemberState::default()), Ok(()));
    assert_eq!(validate_after(|state| state.hard_state.commit = 5), Ok(()));
    assert_eq!(validate_after(|state| state.hard_state.term = MAX_INDEX_OR_TERM - 1), Ok(()));
    assert_eq!(
        validate_after(|state| state.hard_state.term = MAX_INDEX_OR_TERM),
        invalid("the term is out of range")
    );
    assert_eq!(
        validate_after(|state| state.hard_state.commit = 7),
        invalid("committed entries are missing")
    );
    assert_eq!(
        validate_after(|state| state.snapshot = Some(snapshot(4, 2, &[]))),
        invalid("the snapshot's member list is empty or too long")
    );
    assert_eq!(
        validate_after(|state| state.snapshot = None),
        invalid("the entry indexes are not consecutive")
    );
    assert_eq!(
        validate_after(|state| state.entries[0].term = 1),
        invalid("the entry terms are out of order")
    );
}

#[test]
fn imported_state_is_exported_unchanged_after_a_crash() {
    let entries = vec![add_member(1, 1, 1), entry(2, 3, 10)];
    for state in [
        MemberState { hard_state: hard_state(4, 2, 1), snapshot: None, entries },
        state_with(vec![]),
        state_with(vec![entry(5, 2, 10), entry(6, 3, 10)]),
    ] {
        let disk = SimDisk::new(0);
        open_wal(&disk).0.import(GROUP, state.clone()).unwrap();
        disk.crash();
        let (wal, recovered) = open_wal(&disk);
        assert_eq!(wal.export(&recovered[0]).unwrap(), Some(state));
    }
}

#[test]
fn interrupted_import_leaves_one_batch_and_commits_only_the_snapshot() {
    let half_batch = MAX_BATCH_BYTES as usize / 2 - size_of::<Entry>();
    let entries = vec![entry(5, 2, half_batch), entry(6, 3, half_batch), entry(7, 3, 1000)];
    let disk = SimDisk::new(0);
    let (wal, _) = open_wal(&disk);
    // The first batch needs a write and a sync.
    disk.fail_after(2, Fault::Stop);
    assert!(wal.import(GROUP, state_with(entries)).is_err());
    disk.restart();
    let (_, recovered) = open_wal(&disk);
    assert_eq!(recovered[0].last_index(), LogIndex(6));
    assert_eq!(recovered[0].hard_state, hard_state(3, 1, 4));
}

#[test]
fn export_limits_the_commit_index_to_the_range_of_the_log() {
    for (stored, exported) in [(0, 4), (9, 5)] {
        let (wal, recovered) = wal_with(WalWrite {
            install: Some(snapshot(4, 2, &[1])),
            hard_state: Some(hard_state(2, 0, stored)),
            ..first_write(vec![entry(5, 2, 0)])
        });
        assert_eq!(wal.export(&recovered).unwrap().unwrap().hard_state.commit, exported);
    }
}

#[test]
fn state_that_may_lack_votes_is_not_exported() {
    for (state, is_exported) in [
        (RecoveryState::Recovering(CatchUpTarget::default()), false),
        (RecoveryState::Bootstrapping, false),
        (RecoveryState::Joining(CatchUpTarget::default()), true),
        (RecoveryState::AwaitingFounders(4), true),
    ] {
        let write = WalWrite { recovery_state: Some(state), ..Default::default() };
        let (wal, recovered) = wal_with(write);
        assert_eq!(wal.export(&recovered).unwrap().is_some(), is_exported, "{state:?}");
    }
}
