//! The synchronous core of the WAL. It collects writes, syncs them as one batch, and only then adds
//! them to the in-memory index.
//!
//! A segment is deleted once it holds no live records. An idle group would pin old segments
//! forever. When the WAL is much larger than its live data, the live records of the oldest segment
//! are therefore copied to the newest one, a few with each batch.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use super::index::{GroupIndex, IndexChange, RecordLocation, Segment, WalIndex};
use super::record::{self, Record};
use super::recovery::{recover, segment_name};
use super::{
    Compaction, MAX_SEGMENT_BYTES, RecoveredGroup, WalError, WalOptions, WalUsage, WalWrite,
};
use crate::GroupId;
use crate::disk::Disk;

/// The minimum number of bytes that each write batch copies out of the oldest WAL segment, so that
/// the segment can be deleted. The amount grows to twice the batch size for larger batches.
const MIN_RELOCATION_BYTES: u64 = 64 << 10;

/// Still-needed records are copied out of the oldest WAL segment, so that it can be deleted, once
/// the WAL exceeds twice the size of all such records by this many segments.
const SLACK_SEGMENTS: u64 = 4;

/// Extra buffer capacity for a batch's record headers, in bytes.
const BATCH_OVERHEAD_BYTES: usize = 1024;

/// The value of the limit on each Raft group's WAL bytes while the WAL is within its size limit: no
/// quota applies.
pub(super) const NO_QUOTA: u64 = u64::MAX;

/// The state that the WAL's writer updates and that its handles read.
pub(super) struct SharedState {
    wal_index: Mutex<WalIndex>,
    /// The error that disabled writing to the WAL, if any.
    pub(super) failure: OnceLock<WalError>,
    /// The number of WAL write batches that have been synced.
    pub(super) syncs: AtomicU64,
    /// The number of WAL bytes that each Raft group may keep, or [`NO_QUOTA`] for no limit.
    pub(super) group_quota: AtomicU64,
}

impl SharedState {
    pub(super) fn lock_index(&self) -> MutexGuard<'_, WalIndex> {
        self.wal_index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(super) struct WalWriter {
    disk: Arc<dyn Disk>,
    options: WalOptions,
    shared: Arc<SharedState>,
    /// The number of the segment that is being written.
    head_segment: u64,
    head_length: u64,
    queue: Vec<QueuedWrite>,
    queued_bytes: u64,
    /// The still-needed records to copy out of the oldest WAL segment before it can be deleted.
    pending_relocations: Vec<(GroupId, LiveRecord)>,
}

/// A Raft group and its queued WAL write. `None` deletes the group from the WAL.
type QueuedWrite = (GroupId, Option<WalWrite>);

/// A WAL record that a Raft group still needs. Records are relocated in the order of the variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LiveRecord {
    RecoveryState,
    HardState,
    Snapshot,
    Entry(u64),
}

impl LiveRecord {
    /// Returns the location of the Raft group's record if it is in the WAL segment `segment`.
    fn location_in(self, segment: u64, index: &GroupIndex) -> Option<RecordLocation> {
        let location = match self {
            Self::RecoveryState => index.recovery_state_location,
            Self::HardState => index.hard_state_location,
            Self::Snapshot => index.snapshot_location,
            Self::Entry(entry_index) => index.slot(entry_index).map(|slot| slot.location),
        };
        location.filter(|location| location.segment == segment)
    }
}

/// Encoded records that are written and synced together.
struct Batch {
    segment: u64,
    offset: u64,
    bytes: Vec<u8>,
    changes: Vec<(GroupId, RecordLocation, Option<IndexChange>)>,
}

impl Batch {
    fn put(&mut self, group: GroupId, last: bool, record: &Record) {
        let offset = self.offset + self.bytes.len() as u64;
        let length = record::put(&mut self.bytes, self.segment, self.offset, group, last, record);
        let location =
            RecordLocation { segment: self.segment, offset: offset as u32, length: length as u32 };
        self.changes.push((group, location, index_change(record)));
    }

    fn write(&mut self, group: GroupId, write: WalWrite) {
        let mut records = Vec::with_capacity(write.entries.len() + 3);
        records.extend(write.recovery_state.map(Record::RecoveryState));
        records.extend(write.install.map(Record::Install));
        records.extend(write.entries.into_iter().map(Record::Entry));
        records.extend(write.hard_state.map(Record::HardState));
        records.extend(write.compact.map(Record::Compact));
        let count = records.len();
        for (position, record) in records.into_iter().enumerate() {
            self.put(group, position + 1 == count, &record);
        }
    }
}

/// Returns the effect of a Raft group's record on the WAL index. `None` removes the group.
fn index_change(record: &Record) -> Option<IndexChange> {
    Some(match record {
        Record::RecoveryState(state) => IndexChange::RecoveryState(*state),
        Record::HardState(state) => IndexChange::HardState(state.clone()),
        Record::Install(snapshot) => {
            IndexChange::Install { index: snapshot.index.0, term: snapshot.term.0 }
        }
        Record::Compact(compaction) => IndexChange::Compact {
            keep_from: compaction.keep_from,
            prev_term: compaction.prev_term,
        },
        Record::Entry(entry) => IndexChange::Entry { index: entry.index, term: entry.term },
        Record::Copy(entry) => IndexChange::Copy { index: entry.index },
        Record::Remove => return None,
        Record::Start { .. } | Record::Batch => unreachable!("these records belong to no group"),
    })
}

/// Returns the size, in bytes, at which a segment is closed. Crash tests use small segments.
fn segment_limit(configured: u64) -> u64 {
    fail::fail_point!("small_files", |_| 16 << 10);
    configured.clamp(1, MAX_SEGMENT_BYTES)
}

impl WalWriter {
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        options: WalOptions,
    ) -> Result<(Self, Vec<RecoveredGroup>), WalError> {
        let options = WalOptions { segment_bytes: segment_limit(options.segment_bytes), ..options };
        let (wal_index, recovered) = recover(&*disk)?;
        let newest =
            wal_index.segments.last_key_value().map(|(&number, segment)| (number, segment.length));
        let mut writer = Self {
            disk,
            options,
            shared: Arc::new(SharedState {
                wal_index: Mutex::new(wal_index),
                failure: OnceLock::new(),
                syncs: AtomicU64::new(0),
                group_quota: AtomicU64::new(NO_QUOTA),
            }),
            head_segment: 0,
            head_length: 0,
            queue: Vec::new(),
            queued_bytes: 0,
            pending_relocations: Vec::new(),
        };
        match newest {
            Some(head) => (writer.head_segment, writer.head_length) = head,
            None => writer.start_segment(1, 0)?,
        }
        let usage = writer.lock_index().usage();
        writer.update_group_quota(usage);
        Ok((writer, recovered))
    }

    pub(super) fn shared(&self) -> Arc<SharedState> {
        Arc::clone(&self.shared)
    }

    pub(super) fn append(&mut self, group: GroupId, write: WalWrite) {
        self.queued_bytes += write.estimated_size();
        self.queue.push((group, Some(write)));
    }

    pub(super) fn remove(&mut self, group: GroupId) {
        self.queue.push((group, None));
    }

    /// Returns the approximate number of bytes that the next flush will write.
    pub(super) fn queued_bytes(&self) -> u64 {
        self.queued_bytes
    }

    /// Writes and syncs all queued writes. After an error, every later flush fails too.
    pub(super) fn flush(&mut self) -> Result<(), WalError> {
        let queue = std::mem::take(&mut self.queue);
        let queued = std::mem::take(&mut self.queued_bytes);
        if let Some(failure) = self.shared.failure.get() {
            return Err(failure.clone());
        }
        let empty = Some(WalWrite::default());
        if queue.iter().all(|(_, write)| *write == empty) {
            return Ok(());
        }
        let result = self.write_batch(queue, queued).and_then(|()| self.reclaim_segments());
        if let Err(failure) = &result {
            tracing::error!(
                error = failure as &dyn std::error::Error,
                "cannot write to the WAL: all Raft groups that use it are stopping; free or \
                 replace the disk and restart"
            );
            // Only the first failure reaches this point, so the cell is empty.
            let _ = self.shared.failure.set(failure.clone());
        }
        result
    }

    fn write_batch(&mut self, queue: Vec<QueuedWrite>, queued: u64) -> Result<(), WalError> {
        if self.head_length >= self.options.segment_bytes {
            self.start_segment(self.head_segment + 1, self.head_length)?;
        }
        let file = Arc::clone(&self.lock_index().segments[&self.head_segment].file);
        let mut batch = Batch {
            segment: self.head_segment,
            offset: self.head_length,
            // Preallocate, because blocks are large. Growing by doubling would copy them and use up
            // to twice the memory.
            bytes: Vec::with_capacity(usize::try_from(queued).unwrap_or(0) + BATCH_OVERHEAD_BYTES),
            changes: Vec::new(),
        };
        record::put_batch(&mut batch.bytes, batch.segment, batch.offset, file.salt);
        // Relocated records come first. They reflect the current durable state, which the new
        // writes may supersede.
        self.relocate_records(&mut batch, MIN_RELOCATION_BYTES.max(2 * queued))?;
        let mut known: HashMap<GroupId, bool> = HashMap::new();
        for (group, write) in queue {
            match write {
                Some(write) => {
                    let known = known
                        .entry(group)
                        .or_insert_with(|| self.lock_index().groups.contains_key(&group));
                    *known |= write.recovery_state.is_some();
                    // Drop writes for a removed group. They would recreate the group without its
                    // initial record.
                    if *known {
                        batch.write(group, write);
                    }
                }
                None => {
                    known.insert(group, false);
                    batch.put(group, true, &Record::Remove);
                }
            }
        }
        let end = batch.offset + batch.bytes.len() as u64;
        if u32::try_from(end).is_err() {
            let error = std::io::Error::other("the batch is too large for one segment");
            return Err(file.io_error("write")(error));
        }
        fail::fail_point!("wal::before_append");
        file.handle.write_at(batch.offset, &batch.bytes).map_err(file.io_error("write"))?;
        fail::fail_point!("wal::after_append");
        // Never retry a failed sync, because the kernel may have discarded dirty pages.
        file.handle.sync().map_err(file.io_error("sync"))?;
        fail::fail_point!("wal::after_sync");
        self.shared.syncs.fetch_add(1, Ordering::Relaxed);
        self.head_length = end;
        let mut wal_index = self.lock_index();
        if let Some(head_segment) = wal_index.segments.get_mut(&self.head_segment) {
            head_segment.length = end;
        }
        for (group, location, change) in batch.changes {
            match change {
                Some(change) => wal_index.apply(group, location, change),
                None => wal_index.remove(group),
            }
        }
        Ok(())
    }

    /// Creates the segment `number` and makes it the target of new writes.
    fn start_segment(&mut self, number: u64, previous_length: u64) -> Result<(), WalError> {
        let name = segment_name(number);
        let io = |operation| {
            let file = self.disk.display_path(&name);
            move |error| WalError::io(operation, file, error)
        };
        let salt = self.options.salt;
        let mut start = Vec::new();
        record::put_start(&mut start, number, previous_length, salt);
        fail::fail_point!("wal::before_create_segment");
        let handle = self.disk.create(&name).map_err(io("create"))?;
        fail::fail_point!("wal::after_create_segment");
        handle.write_at(0, &start).map_err(io("write"))?;
        fail::fail_point!("wal::after_write_start_record");
        // Recovery relies on the start record being durable before anything is written after it.
        handle.sync().map_err(io("sync"))?;
        fail::fail_point!("wal::after_sync_start_record");
        self.disk.sync().map_err(io("sync"))?;
        fail::fail_point!("wal::after_sync_creation");
        let path = self.disk.display_path(&name);
        let segment = Segment::new(handle, path, salt, start.len() as u64);
        self.head_segment = number;
        self.head_length = segment.length;
        self.lock_index().segments.insert(number, segment);
        Ok(())
    }

    /// Deletes old WAL segments whose records are no longer needed, and updates each Raft group's
    /// size quota. If necessary, schedules copying the needed records out of the oldest segment.
    fn reclaim_segments(&mut self) -> Result<(), WalError> {
        loop {
            let (number, Segment { file, .. }) = match self.lock_index().segments.first_entry() {
                Some(oldest)
                    if *oldest.key() != self.head_segment && oldest.get().live_bytes == 0 =>
                {
                    oldest.remove_entry()
                }
                _ => break,
            };
            // Delete and sync one segment at a time, oldest first. Recovery would treat a gap
            // between segments as data loss.
            let name = segment_name(number);
            fail::fail_point!("wal::before_delete_segment");
            self.disk.remove(&name).map_err(file.io_error("remove"))?;
            fail::fail_point!("wal::after_delete_segment");
            self.disk.sync().map_err(file.io_error("sync"))?;
            fail::fail_point!("wal::after_sync_deletion");
            self.pending_relocations.clear();
        }
        let usage = self.lock_index().usage();
        self.update_group_quota(usage);
        if self.pending_relocations.is_empty() {
            self.pending_relocations = self.records_to_relocate(usage);
        }
        Ok(())
    }

    /// Divides the WAL's size limit equally among the Raft groups if the records that they still
    /// need exceed it, and lifts their quota otherwise.
    fn update_group_quota(&self, usage: WalUsage) {
        let quota = if usage.live_bytes > self.options.max_live_bytes {
            self.options.max_live_bytes / self.lock_index().groups.len().max(1) as u64
        } else {
            NO_QUOTA
        };
        self.shared.group_quota.store(quota, Ordering::Relaxed);
    }

    /// Returns the still-needed records to copy out of the oldest segment if the WAL has grown too
    /// large, and an empty list otherwise.
    fn records_to_relocate(&self, usage: WalUsage) -> Vec<(GroupId, LiveRecord)> {
        let wal_index = self.lock_index();
        let Some((&oldest, _)) = wal_index.segments.first_key_value() else {
            return Vec::new();
        };
        let slack = SLACK_SEGMENTS * self.options.segment_bytes;
        if oldest == self.head_segment || usage.bytes <= 2 * usage.live_bytes + slack {
            return Vec::new();
        }
        let mut items = Vec::new();
        for (&group, index) in &wal_index.groups {
            let metadata = [LiveRecord::RecoveryState, LiveRecord::HardState, LiveRecord::Snapshot];
            let entries = (index.first_index..).take(index.entries.len());
            for item in metadata.into_iter().chain(entries.map(LiveRecord::Entry)) {
                if item.location_in(oldest, index).is_some() {
                    items.push((group, item));
                }
            }
        }
        // Sort in reverse, because records are popped from the end. The order must not depend on
        // hash map iteration.
        items.sort_by_key(|&item| std::cmp::Reverse(item));
        items
    }

    fn relocate_records(&mut self, batch: &mut Batch, budget: u64) -> Result<(), WalError> {
        let start = batch.bytes.len() as u64;
        while batch.bytes.len() as u64 - start < budget
            && let Some((group, item)) = self.pending_relocations.pop()
        {
            let wal_index = self.lock_index();
            let Some((&oldest, segment)) = wal_index.segments.first_key_value() else {
                break;
            };
            let Some(index) = wal_index.groups.get(&group) else {
                continue;
            };
            // The record may have been superseded since it was scheduled for relocation.
            let Some(location) = item.location_in(oldest, index) else {
                continue;
            };
            let recovery_state = index.recovery_state;
            let state = index.hard_state.clone();
            let keep_from = index.first_index;
            let prev_term = index.prev_term;
            let file = Arc::clone(&segment.file);
            drop(wal_index);
            let record = match item {
                LiveRecord::RecoveryState => Record::RecoveryState(recovery_state),
                LiveRecord::HardState => Record::HardState(state),
                LiveRecord::Snapshot => Record::Compact(Compaction {
                    snapshot: file.read_snapshot(location, group)?,
                    keep_from,
                    prev_term,
                }),
                LiveRecord::Entry(index) => Record::Copy(file.read_entry(location, group, index)?),
            };
            batch.put(group, true, &record);
        }
        Ok(())
    }

    fn lock_index(&self) -> MutexGuard<'_, WalIndex> {
        self.shared.lock_index()
    }
}
