//! The `raft` crate's storage interface for one group. Index bounds, terms and recent entries are
//! kept in memory. Older entries are read through [`EntryReader`].

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb::{self, ConfState, Entry, HardState};
use raft::{GetEntriesContext, RaftState, StorageError};

use super::{MAX_COMMITTED_BYTES, Snapshot};
use crate::wal::{EntryReader, RecoveredGroup, WalError};
use crate::{GroupId, RaftId};

/// The size, in bytes, of a group's cache of durable, committed entries for followers. Entries that
/// are not yet durable stay in memory regardless, and are limited only by the number of proposals
/// in flight.
pub const MAX_CACHED_BYTES: u64 = 1 << 20;

/// The estimated memory overhead per cached entry, in bytes.
const ENTRY_OVERHEAD: u64 = 64;

pub(super) struct RaftStorage {
    group: GroupId,
    entries: Arc<dyn EntryReader>,
    hard_state: HardState,
    members: Vec<RaftId>,
    snapshot: Option<Snapshot>,
    first_index: u64,
    /// The term of the entry just before the first entry in the log.
    prev_term: u64,
    last_index: u64,
    /// The first index of each term, as `(index, term)` pairs in ascending order.
    terms: VecDeque<(u64, u64)>,
    /// A cache of the newest entries, contiguous up to the last index.
    tail: VecDeque<Entry>,
    tail_bytes: u64,
    /// The index up to which entries are durable and can be read back from the WAL.
    durable_index: u64,
    failure: RefCell<Option<WalError>>,
}

impl RaftStorage {
    pub(super) fn empty(group: GroupId, entries: Arc<dyn EntryReader>) -> Self {
        Self {
            group,
            entries,
            hard_state: HardState::default(),
            members: Vec::new(),
            snapshot: None,
            first_index: 1,
            prev_term: 0,
            last_index: 0,
            terms: VecDeque::new(),
            tail: VecDeque::new(),
            tail_bytes: 0,
            durable_index: 0,
            failure: RefCell::new(None),
        }
    }

    pub(super) fn from_recovered(
        recovered: RecoveredGroup,
        members: Vec<RaftId>,
        entries: Arc<dyn EntryReader>,
    ) -> Self {
        Self {
            hard_state: recovered.hard_state,
            members,
            snapshot: recovered.snapshot,
            first_index: recovered.first_index,
            prev_term: recovered.prev_term,
            last_index: recovered.last_index,
            terms: recovered.terms,
            durable_index: recovered.last_index,
            ..Self::empty(recovered.group, entries)
        }
    }

    pub(super) fn first_index(&self) -> u64 {
        self.first_index
    }

    pub(super) fn newest_snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    pub(super) fn members(&self) -> &[RaftId] {
        &self.members
    }

    pub(super) fn set_members(&mut self, members: Vec<RaftId>) {
        self.members = members;
    }

    /// Sets the initial hard state. Call this before the `raft` node is created.
    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Returns and clears the first error that occurred while reading entries from the WAL.
    pub(super) fn take_failure(&self) -> Option<WalError> {
        self.failure.borrow_mut().take()
    }

    /// Returns the term of the entry at `index`, which must be in the log or directly before its
    /// first entry.
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        if index + 1 == self.first_index {
            return Some(self.prev_term);
        }
        if index < self.first_index || index > self.last_index {
            return None;
        }
        let after = self.terms.partition_point(|&(start, _)| start <= index);
        Some(self.terms[after - 1].1)
    }

    /// Appends entries that are not yet durable, replacing any existing entries from the first new
    /// index onwards.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(start) = entries.first().map(|entry| entry.index) else {
            return;
        };
        assert!(
            self.first_index <= start && start <= self.last_index + 1,
            "appended entries must be contiguous with the log"
        );
        let kept_terms = self.terms.partition_point(|&(since, _)| since < start);
        self.terms.truncate(kept_terms);
        while let Some(entry) = self.tail.pop_back_if(|entry| entry.index >= start) {
            self.tail_bytes -= cached_size(&entry);
        }
        self.durable_index = self.durable_index.min(start - 1);
        for entry in entries {
            let last_term = self.terms.back().map(|&(_, term)| term);
            if last_term != Some(entry.term) {
                self.terms.push_back((entry.index, entry.term));
            }
            self.tail_bytes += cached_size(entry);
            self.tail.push_back(entry.clone());
            self.last_index = entry.index;
        }
    }

    /// Records that the entries up to `index` can be read back from the WAL.
    pub(super) fn mark_durable(&mut self, index: u64) {
        self.durable_index = self.durable_index.max(index.min(self.last_index));
    }

    /// Evicts the oldest durable Raft entries while the cache is over its size limit. Entries after
    /// `last_delivered` have a higher limit, because they are needed as soon as they commit.
    pub(super) fn trim(&mut self, last_delivered: u64) {
        while let Some(entry) = self.tail.pop_front_if(|entry| {
            let budget =
                if entry.index <= last_delivered { MAX_CACHED_BYTES } else { MAX_COMMITTED_BYTES };
            entry.index <= self.durable_index && self.tail_bytes > budget
        }) {
            self.tail_bytes -= cached_size(&entry);
        }
    }

    /// Replaces the whole log with a snapshot received from the leader.
    pub(super) fn install(&mut self, snapshot: Snapshot) {
        self.first_index = snapshot.index.0 + 1;
        self.prev_term = snapshot.term.0;
        self.last_index = snapshot.index.0;
        self.durable_index = snapshot.index.0;
        self.terms.clear();
        self.tail.clear();
        self.tail_bytes = 0;
        self.members = snapshot.members.clone();
        self.snapshot = Some(snapshot);
    }

    /// Stores a locally taken snapshot and discards the entries before `keep_from`.
    pub(super) fn compact(&mut self, snapshot: Snapshot, keep_from: u64) {
        let keep_from = keep_from.clamp(self.first_index, snapshot.index.0 + 1);
        self.prev_term =
            self.term_of(keep_from - 1).expect("the new first index is within the log");
        self.first_index = keep_from;
        while let Some(entry) = self.tail.pop_front_if(|entry| entry.index < keep_from) {
            self.tail_bytes -= cached_size(&entry);
        }
        while self.terms.len() > 1 && self.terms[1].0 <= keep_from {
            self.terms.pop_front();
        }
        if keep_from > self.last_index {
            self.terms.clear();
        }
        self.snapshot = Some(snapshot);
    }

    pub(super) fn prev_term(&self) -> u64 {
        self.prev_term
    }

    fn read(&self, low: u64, high: u64, max_bytes: u64) -> Result<Vec<Entry>, WalError> {
        let mut result = Vec::new();
        let mut bytes = 0;
        let tail_first = self.last_index + 1 - self.tail.len() as u64;
        if low < tail_first {
            result = self.entries.read_entries(self.group, low..high.min(tail_first), max_bytes)?;
            bytes = result.iter().map(cached_size).sum();
        }
        let next = low + result.len() as u64;
        if next >= tail_first {
            let cached = (next - tail_first) as usize..(high.max(next) - tail_first) as usize;
            for entry in self.tail.range(cached) {
                bytes += cached_size(entry);
                if bytes > max_bytes && !result.is_empty() {
                    break;
                }
                result.push(entry.clone());
            }
        }
        Ok(result)
    }
}

fn cached_size(entry: &Entry) -> u64 {
    entry.data.len() as u64 + ENTRY_OVERHEAD
}

pub(super) fn conf_state(members: &[RaftId]) -> ConfState {
    ConfState { voters: members.iter().map(|id| id.0).collect(), ..Default::default() }
}

impl raft::Storage for RaftStorage {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let members = conf_state(&self.members);
        Ok(RaftState::new(self.hard_state.clone(), members))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low < self.first_index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        match self.read(low, high, max_size.into().unwrap_or(u64::MAX)) {
            Ok(entries) => Ok(entries),
            Err(error) => {
                // The `raft` crate panics on storage errors, so record the error instead. The group
                // checks for it before emitting any output that depends on this result.
                self.failure.borrow_mut().get_or_insert(error);
                if context.can_async() {
                    Err(raft::Error::Store(StorageError::LogTemporarilyUnavailable))
                } else {
                    Ok(Vec::new())
                }
            }
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        match self.term_of(index) {
            Some(term) => Ok(term),
            None if index < self.first_index => Err(raft::Error::Store(StorageError::Compacted)),
            None => Err(raft::Error::Store(StorageError::Unavailable)),
        }
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first_index)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last_index)
    }

    fn snapshot(&self, _request_index: u64, _to: u64) -> raft::Result<eraftpb::Snapshot> {
        let Some(snapshot) = &self.snapshot else {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        };
        let mut message = eraftpb::Snapshot::from(snapshot);
        let metadata = message.mut_metadata();
        // Send the current members instead of those at the snapshot's index. A member that was
        // added later rejects a snapshot that does not list it.
        metadata.set_conf_state(conf_state(&self.members));
        Ok(message)
    }
}

#[cfg(test)]
mod tests;
