//! Values and WAL operations that the unit tests share.

use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};

use crate::simulation::SimDisk;
use crate::wal::RecoveryState;
use crate::{
    GroupId, LogIndex, MembershipChange, RaftId, RecoveredGroup, Snapshot, Term, Wal, WalOptions,
    WalWrite, membership,
};

pub(crate) const GROUP: GroupId = GroupId([1; 16]);

pub(crate) fn ids(ids: &[u64]) -> Vec<RaftId> {
    ids.iter().copied().map(RaftId).collect()
}

/// Returns an entry with `size` bytes of data.
pub(crate) fn entry(index: u64, term: u64, size: usize) -> Entry {
    Entry { index, term, data: vec![index as u8; size].into(), ..Default::default() }
}

pub(crate) fn add_member(index: u64, term: u64, id: u64) -> Entry {
    Entry { index, term, ..membership::to_entry(MembershipChange::Add(RaftId(id)), &[]) }
}

pub(crate) fn remove_member(index: u64, term: u64, id: u64) -> Entry {
    Entry { index, term, ..membership::to_entry(MembershipChange::Remove(RaftId(id)), &[]) }
}

pub(crate) fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit, ..Default::default() }
}

pub(crate) fn snapshot(index: u64, term: u64, members: &[u64]) -> Snapshot {
    let data = Bytes::from_static(b"state");
    Snapshot { index: LogIndex(index), term: Term(term), members: ids(members), data }
}

/// Returns a write that creates a group with `entries`.
pub(crate) fn first_write(entries: Vec<Entry>) -> WalWrite {
    WalWrite { recovery_state: Some(RecoveryState::Normal), entries, ..Default::default() }
}

pub(crate) fn open_wal(disk: &SimDisk) -> (Wal, Vec<RecoveredGroup>) {
    Wal::open_inline(Arc::new(disk.clone()), WalOptions::default()).unwrap()
}

/// Appends `write` and waits until it is durable.
pub(crate) fn persist(wal: &Wal, group: GroupId, write: WalWrite) {
    let (done, durable) = channel();
    wal.append(group, write, Box::new(move |result| done.send(result).unwrap()));
    durable.recv().unwrap().unwrap();
}

/// Returns a WAL that holds only `write`, and the state that it recovers for [`GROUP`].
pub(crate) fn wal_with(write: WalWrite) -> (Wal, RecoveredGroup) {
    let wal = Wal::in_memory();
    persist(&wal, GROUP, write);
    let recovered = wal.recover(GROUP).unwrap().unwrap();
    (wal, recovered)
}
