//! The in-memory index of the WAL, which locates every record that is durable and still needed.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use super::WalDefect::{Damaged, Malformed};
use super::record::{self, HEADER_LENGTH, Record, Salt};
use super::{RecoveredGroup, RecoveryState, Snapshot, WalDefect, WalError, WalUsage};
use crate::GroupId;
use crate::disk::File;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) length: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct EntrySlot {
    pub(super) location: RecordLocation,
    pub(super) term: u64,
}

pub(super) struct Segment {
    pub(super) file: Arc<SegmentFile>,
    pub(super) length: u64,
    /// The total size of the segment's records that are still needed, in bytes.
    pub(super) live_bytes: u64,
}

impl Segment {
    pub(super) fn new(handle: Arc<dyn File>, path: String, salt: Salt, length: u64) -> Self {
        Self { file: Arc::new(SegmentFile { handle, path, salt }), length, live_bytes: 0 }
    }
}

/// The state of one Raft group in the WAL, and the locations of the records that it still needs.
pub(super) struct GroupIndex {
    pub(super) recovery_state: RecoveryState,
    pub(super) recovery_state_location: Option<RecordLocation>,
    pub(super) hard_state: HardState,
    pub(super) hard_state_location: Option<RecordLocation>,
    pub(super) snapshot_location: Option<RecordLocation>,
    pub(super) first_index: u64,
    pub(super) prev_term: u64,
    /// The group's entries, starting at `first_index`.
    pub(super) entries: VecDeque<EntrySlot>,
}

impl Default for GroupIndex {
    fn default() -> Self {
        Self {
            recovery_state: RecoveryState::Normal,
            recovery_state_location: None,
            hard_state: HardState::default(),
            hard_state_location: None,
            snapshot_location: None,
            first_index: 1,
            prev_term: 0,
            entries: VecDeque::new(),
        }
    }
}

impl GroupIndex {
    /// Returns the Raft group's state without its snapshot and membership changes, which the WAL
    /// index does not hold.
    pub(super) fn to_recovered(&self, group: GroupId) -> RecoveredGroup {
        let mut terms: VecDeque<(u64, u64)> = VecDeque::new();
        for (index, slot) in (self.first_index..).zip(&self.entries) {
            if terms.back().is_none_or(|&(_, term)| term != slot.term) {
                terms.push_back((index, slot.term));
            }
        }
        RecoveredGroup {
            group,
            recovery_state: self.recovery_state,
            hard_state: self.hard_state.clone(),
            snapshot: None,
            first_index: self.first_index,
            prev_term: self.prev_term,
            last_index: self.first_index + self.entries.len() as u64 - 1,
            terms,
            membership_changes: Vec::new(),
        }
    }

    pub(super) fn locations(&self) -> impl Iterator<Item = RecordLocation> + '_ {
        let metadata =
            [self.recovery_state_location, self.hard_state_location, self.snapshot_location];
        let entries = self.entries.iter().map(|slot| slot.location);
        metadata.into_iter().flatten().chain(entries)
    }

    pub(super) fn slot(&self, index: u64) -> Option<EntrySlot> {
        let position = usize::try_from(index.checked_sub(self.first_index)?).ok()?;
        self.entries.get(position).copied()
    }
}

/// An entry's index, location and segment file. The file stays readable even if the segment is
/// deleted.
pub(super) type LocatedEntry = (u64, RecordLocation, Arc<SegmentFile>);

/// The in-memory index of all segments and groups in the WAL.
#[derive(Default)]
pub(super) struct WalIndex {
    pub(super) segments: BTreeMap<u64, Segment>,
    pub(super) groups: HashMap<GroupId, GroupIndex>,
}

impl WalIndex {
    pub(super) fn mark_live(&mut self, location: RecordLocation) {
        if let Some(segment) = self.segments.get_mut(&location.segment) {
            segment.live_bytes += u64::from(location.length);
        }
    }

    pub(super) fn mark_dead(&mut self, location: RecordLocation) {
        if let Some(segment) = self.segments.get_mut(&location.segment) {
            segment.live_bytes -= u64::from(location.length);
        }
    }

    pub(super) fn usage(&self) -> WalUsage {
        let mut usage = WalUsage::default();
        for segment in self.segments.values() {
            usage.bytes += segment.length;
            usage.live_bytes += segment.live_bytes;
        }
        usage
    }

    pub(super) fn entry_bytes(&self, group: GroupId, first: u64) -> u64 {
        let Some(index) = self.groups.get(&group) else {
            return 0;
        };
        (index.first_index..)
            .zip(&index.entries)
            .filter(|(entry_index, _)| *entry_index >= first)
            .map(|(_, slot)| u64::from(slot.location.length))
            .sum()
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        if let Some(index) = self.groups.remove(&group) {
            index.locations().for_each(|location| self.mark_dead(location));
        }
    }

    /// Adds a durable record to the index, and marks the records that it replaces as not needed.
    pub(super) fn apply(&mut self, group: GroupId, location: RecordLocation, change: IndexChange) {
        let mut index = self.groups.remove(&group).unwrap_or_default();
        let mut released = Vec::new();
        match change {
            IndexChange::RecoveryState(recovery_state) => {
                index.recovery_state = recovery_state;
                released.extend(index.recovery_state_location.replace(location));
            }
            IndexChange::HardState(state) => {
                index.hard_state = state;
                released.extend(index.hard_state_location.replace(location));
            }
            IndexChange::Install { index: last, term } => {
                released.extend(index.entries.drain(..).map(|slot| slot.location));
                released.extend(index.snapshot_location.replace(location));
                index.first_index = last + 1;
                index.prev_term = term;
            }
            IndexChange::Compact { keep_from, prev_term } => {
                while index.first_index < keep_from {
                    released.extend(index.entries.pop_front().map(|slot| slot.location));
                    index.first_index += 1;
                }
                index.prev_term = prev_term;
                released.extend(index.snapshot_location.replace(location));
            }
            IndexChange::Entry { index: entry_index, term } => {
                let keep = entry_index.saturating_sub(index.first_index) as usize;
                if keep < index.entries.len() {
                    released.extend(index.entries.drain(keep..).map(|slot| slot.location));
                }
                index.entries.push_back(EntrySlot { location, term });
            }
            IndexChange::Copy { index: entry_index } => {
                let slot = entry_index
                    .checked_sub(index.first_index)
                    .and_then(|entry_index| index.entries.get_mut(entry_index as usize));
                if let Some(slot) = slot {
                    released.push(std::mem::replace(&mut slot.location, location));
                }
            }
        }
        self.groups.insert(group, index);
        self.mark_live(location);
        released.into_iter().for_each(|location| self.mark_dead(location));
    }

    /// Returns a copy of a group's state that can be used after the index lock is released.
    pub(super) fn group_view(&self, group: GroupId) -> Option<GroupView> {
        let index = self.groups.get(&group)?;
        let snapshot = index.snapshot_location.and_then(|location| {
            let segment = self.segments.get(&location.segment)?;
            Some((location, Arc::clone(&segment.file)))
        });
        let state = index.to_recovered(group);
        Some(GroupView { state, snapshot })
    }

    /// Locates the entries in `range`, up to `max_bytes` in total. The first entry is included even
    /// if it is larger.
    pub(super) fn locate_entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<LocatedEntry>, WalError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        let index = self.groups.get(&group);
        for entry_index in range {
            let missing = WalError::MissingEntry { group, index: entry_index };
            let slot =
                index.and_then(|index| index.slot(entry_index)).ok_or_else(|| missing.clone())?;
            bytes += u64::from(slot.location.length);
            if bytes > max_bytes && !found.is_empty() {
                break;
            }
            let segment = self.segments.get(&slot.location.segment).ok_or(missing)?;
            found.push((entry_index, slot.location, Arc::clone(&segment.file)));
        }
        Ok(found)
    }
}

/// A point-in-time copy of a group's state in the WAL index.
pub(super) struct GroupView {
    pub(super) state: RecoveredGroup,
    snapshot: Option<(RecordLocation, Arc<SegmentFile>)>,
}

impl GroupView {
    /// Reads the group's snapshot from disk, if it has one.
    pub(super) fn snapshot(&self, group: GroupId) -> Result<Option<Snapshot>, WalError> {
        let Some((location, file)) = &self.snapshot else {
            return Ok(None);
        };
        file.read_snapshot(*location, group).map(Some)
    }
}

/// The effect of a record on the WAL index.
pub(super) enum IndexChange {
    RecoveryState(RecoveryState),
    HardState(HardState),
    Install { index: u64, term: u64 },
    Compact { keep_from: u64, prev_term: u64 },
    Entry { index: u64, term: u64 },
    Copy { index: u64 },
}

pub(super) struct SegmentFile {
    pub(super) handle: Arc<dyn File>,
    pub(super) path: String,
    pub(super) salt: Salt,
}

impl SegmentFile {
    /// Reads the entry at `location` and checks that it has the given index.
    pub(super) fn read_entry(
        &self,
        location: RecordLocation,
        group: GroupId,
        index: u64,
    ) -> Result<Entry, WalError> {
        match self.read_record(location, group)? {
            Record::Entry(entry) | Record::Copy(entry) if entry.index == index => Ok(entry),
            _ => Err(self.corruption(location, Malformed("the record is not the expected entry"))),
        }
    }

    pub(super) fn read_snapshot(
        &self,
        location: RecordLocation,
        group: GroupId,
    ) -> Result<Snapshot, WalError> {
        match self.read_record(location, group)? {
            Record::Install(snapshot) => Ok(snapshot),
            Record::Compact(compaction) => Ok(compaction.snapshot),
            _ => Err(self.corruption(location, Malformed("the record is not a snapshot"))),
        }
    }

    /// Returns a function that wraps an I/O error with `operation` and this file's path.
    pub(super) fn io_error(
        &self,
        operation: &'static str,
    ) -> impl FnOnce(std::io::Error) -> WalError {
        move |error| WalError::io(operation, self.path.clone(), error)
    }

    /// Reads a WAL record and verifies its checksum and its Raft group id.
    fn read_record(&self, location: RecordLocation, group: GroupId) -> Result<Record, WalError> {
        let offset = u64::from(location.offset);
        let mut bytes = vec![0; location.length as usize];
        self.handle.read_at(offset, &mut bytes).map_err(self.io_error("read"))?;
        let corruption = |reason| self.corruption(location, reason);
        let (header, body) = bytes
            .split_first_chunk::<HEADER_LENGTH>()
            .ok_or_else(|| corruption(Damaged("a record is truncated")))?;
        if !record::is_checksum_valid(location.segment, offset, *header, body) {
            return Err(corruption(Damaged("a record does not match its checksum")));
        }
        let framed = record::decode(body).map_err(corruption)?;
        if framed.group != group {
            return Err(corruption(Malformed("a record belongs to another group")));
        }
        Ok(framed.record)
    }

    fn corruption(&self, location: RecordLocation, reason: WalDefect) -> WalError {
        WalError::corrupt(self.path.clone(), location.offset.into(), reason)
    }
}
