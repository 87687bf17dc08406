//! Reads the WAL at startup and repairs a torn write.
//!
//! Only unsynced data at the end of the last segment can be torn, and it is truncated. A damaged
//! record that is followed by a valid batch record had been durable, so it counts as corruption and
//! the WAL is not opened. The same applies if a segment is missing between others, or is shorter
//! than the next segment records.

use std::collections::{BTreeMap, HashMap};

use raft::eraftpb::Entry;

use super::WalDefect::{Damaged, Malformed, Missing};
use super::index::{EntrySlot, GroupIndex, RecordLocation, Segment, WalIndex};
use super::record::{
    self, BATCH_RECORD_LENGTH, FramedRecord, HEADER_LENGTH, MAX_BODY_LENGTH, Record, START_LENGTH,
    Salt,
};
use super::{RecoveredGroup, Snapshot, WalDefect, WalError};
use crate::disk::{Disk, File};
use crate::membership::{self, MembershipChange};
use crate::{GroupId, LogIndex};

/// The number of bytes read from a segment at a time. A larger record is read in one piece.
const READ_BUFFER_BYTES: u64 = 1 << 20;

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.segment")
}

fn segment_number(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(".segment")?, 16).ok()?;
    (segment_name(number) == name).then_some(number)
}

/// Reads all segments. Returns the in-memory index and the recovered state of each group.
pub(super) fn recover(disk: &dyn Disk) -> Result<(WalIndex, Vec<RecoveredGroup>), WalError> {
    let mut numbers: Vec<u64> = disk
        .list()
        .map_err(|error| WalError::io("list", disk.display_path(""), error))?
        .iter()
        .filter_map(|name| segment_number(name))
        .collect();
    numbers.sort_unstable();
    let mut wal_index = WalIndex::default();
    let mut builders = HashMap::<GroupId, GroupBuilder>::new();
    let mut previous: Option<(u64, u64)> = None;
    for (position, &number) in numbers.iter().enumerate() {
        let is_newest = position + 1 == numbers.len();
        let name = segment_name(number);
        let path = disk.display_path(&name);
        let io = |operation| {
            let file = path.clone();
            move |error| WalError::io(operation, file, error)
        };
        if let Some((previous_number, _)) = previous
            && number != previous_number + 1
        {
            let file = disk.display_path(&segment_name(previous_number + 1));
            let reason = Missing("the segment is missing");
            return Err(WalError::corrupt(file, 0, reason));
        }
        let file = disk.open(&name).map_err(io("open"))?;
        let length = file.length().map_err(io("get the size of"))?;
        let mut reader = SegmentReader {
            file: &*file,
            path: &path,
            length,
            buffer: Vec::new(),
            buffer_offset: 0,
        };
        let start = reader.bytes(0, length.min(START_LENGTH as u64)).map_err(io("read"))?;
        let salt = match record::peek_start(start) {
            Some((salt, record::VERSION)) => salt,
            // A newest segment with nothing after its start record holds no data, and its version
            // may be torn.
            Some((_, version)) if !is_newest || length > START_LENGTH as u64 => {
                let file = disk.display_path(&name);
                return Err(WalError::UnsupportedVersion { file, version });
            }
            // The start record is torn or damaged, so the scan stops there and the salt is not
            // used.
            _ => Salt::default(),
        };
        let previous_length = previous.map(|(_, length)| length);
        let scanned = scan(&mut reader, number, previous_length, &mut builders)?;
        if let Some((damage_offset, damage)) = scanned.damage {
            let was_durable = if !is_newest {
                true
            } else if scanned.valid_length == 0 {
                // The start record is synced before anything is written after it.
                length > START_LENGTH as u64
            } else {
                reader.has_batch_after(number, scanned.valid_length, salt).map_err(io("read"))?
            };
            if was_durable {
                return Err(WalError::corrupt(path, damage_offset, damage));
            }
            if scanned.valid_length > 0 && length > scanned.valid_length {
                tracing::warn!(
                    file = disk.display_path(&name),
                    offset = scanned.valid_length,
                    "truncating an incomplete write of {} bytes at the end of the WAL: \
                     {damage}",
                    length - scanned.valid_length
                );
            }
        }
        if scanned.valid_length == 0 && !is_newest {
            return Err(WalError::corrupt(path, 0, Missing("the segment is empty")));
        }
        if scanned.valid_length == 0 {
            // The crash happened while the segment was being created, so it holds no durable data.
            drop(file);
            fail::fail_point!("wal::before_delete_empty_segment");
            disk.remove(&name).map_err(io("remove"))?;
            fail::fail_point!("wal::after_delete_empty_segment");
            disk.sync().map_err(io("sync"))?;
            break;
        }
        if is_newest {
            fail::fail_point!("wal::before_repair_tail");
            repair_tail(&*file, &scanned).map_err(io("repair"))?;
            fail::fail_point!("wal::after_repair_tail");
        }
        previous = Some((number, scanned.valid_length));
        let segment = Segment::new(file, path, salt, scanned.valid_length);
        wal_index.segments.insert(number, segment);
    }
    // The newest segment's directory entry may be visible but not yet durable.
    disk.sync().map_err(|error| WalError::io("sync", disk.display_path(""), error))?;
    let mut recovered = Vec::with_capacity(builders.len());
    for (group, builder) in builders {
        let (index, found) = builder.finish(group, &wal_index)?;
        index.locations().for_each(|location| wal_index.mark_live(location));
        wal_index.groups.insert(group, index);
        recovered.push(found);
    }
    recovered.sort_by_key(|found| found.group);
    Ok((wal_index, recovered))
}

/// Truncates a torn write and makes the remaining data durable.
///
/// The last batch is rewritten, because after a failed write the kernel may have served it from the
/// page cache although it never reached the disk.
fn repair_tail(file: &dyn File, scanned: &ScanResult) -> std::io::Result<()> {
    // Truncate even if the length is unchanged, because the length may not be durable either.
    file.truncate(scanned.valid_length)?;
    fail::fail_point!("wal::after_truncate_tail");
    let mut bytes = vec![0; (scanned.valid_length - scanned.last_batch_offset) as usize];
    file.read_at(scanned.last_batch_offset, &mut bytes)?;
    file.write_at(scanned.last_batch_offset, &bytes)?;
    fail::fail_point!("wal::after_rewrite_tail");
    file.sync()
}

#[derive(Default)]
struct ScanResult {
    /// The length of the part of the WAL segment, from its start, that consists of complete writes.
    valid_length: u64,
    last_batch_offset: u64,
    /// The offset and defect of the damaged WAL record or incomplete write that ended the scan.
    damage: Option<(u64, WalDefect)>,
}

fn scan(
    reader: &mut SegmentReader<'_>,
    segment: u64,
    previous: Option<u64>,
    builders: &mut HashMap<GroupId, GroupBuilder>,
) -> Result<ScanResult, WalError> {
    let path = reader.path;
    let corrupt = |offset, reason| WalError::corrupt(path.to_owned(), offset, reason);
    let mut scanned = ScanResult::default();
    let mut offset = 0;
    let mut pending = Vec::new();
    while offset < reader.length {
        let read = reader.read_record(segment, offset);
        let (body, length) = match read.map_err(|error| WalError::io("read", path.into(), error))? {
            Ok(found) => found,
            Err(damage) => {
                scanned.damage = Some((offset, damage));
                return Ok(scanned);
            }
        };
        // The checksum is valid, so a decoding error cannot be a torn write.
        let framed = record::decode(body).map_err(|reason| corrupt(offset, reason))?;
        match (&framed.record, offset) {
            (Record::Start { previous_length }, 0) => {
                if previous.is_some_and(|length| length != *previous_length) {
                    let reason = "the previous segment does not have its recorded length";
                    return Err(corrupt(0, Malformed(reason)));
                }
            }
            (Record::Start { .. }, _) | (_, 0) => {
                let reason = "the start record is missing or misplaced";
                return Err(corrupt(offset, Malformed(reason)));
            }
            (Record::Batch, _) if pending.is_empty() => scanned.last_batch_offset = offset,
            (Record::Batch, _) => {
                let reason = "the write before this batch is incomplete";
                return Err(corrupt(offset, Malformed(reason)));
            }
            _ => {
                let last = framed.last;
                let location =
                    RecordLocation { segment, offset: offset as u32, length: length as u32 };
                pending.push((location, framed));
                if !last {
                    offset += length;
                    continue;
                }
                for (location, framed) in pending.drain(..) {
                    apply(builders, location, framed).map_err(|reason| corrupt(offset, reason))?;
                }
            }
        }
        offset += length;
        scanned.valid_length = offset;
    }
    if scanned.valid_length < offset {
        let damage = Damaged("the last record of a write is missing");
        scanned.damage = Some((scanned.valid_length, damage));
    }
    Ok(scanned)
}

fn apply(
    builders: &mut HashMap<GroupId, GroupBuilder>,
    location: RecordLocation,
    framed: FramedRecord,
) -> Result<(), WalDefect> {
    if framed.record == Record::Remove {
        builders.remove(&framed.group);
        return Ok(());
    }
    let builder = builders.entry(framed.group).or_default();
    let index = &mut builder.index;
    match framed.record {
        Record::RecoveryState(state) => {
            index.recovery_state = state;
            index.recovery_state_location = Some(location);
        }
        Record::HardState(state) => {
            index.hard_state = state;
            index.hard_state_location = Some(location);
        }
        Record::Install(snapshot) => {
            index.first_index = snapshot.index.0 + 1;
            index.prev_term = snapshot.term.0;
            index.snapshot_location = Some(location);
            builder.entries.clear();
            builder.snapshot = Some(snapshot);
        }
        Record::Compact(compaction) => {
            index.first_index = compaction.keep_from;
            index.prev_term = compaction.prev_term;
            index.snapshot_location = Some(location);
            builder.entries = builder.entries.split_off(&compaction.keep_from);
            builder.snapshot = Some(compaction.snapshot);
        }
        Record::Entry(entry) => {
            builder.entries.split_off(&entry.index);
            builder.put(location, &entry)?;
        }
        Record::Copy(entry) => {
            let found = builder.entries.get(&entry.index);
            if found.is_none_or(|(slot, _)| slot.term == entry.term) {
                builder.put(location, &entry)?;
            }
        }
        Record::Start { .. } | Record::Batch | Record::Remove => {}
    }
    Ok(())
}

/// Accumulates the state of one group while the WAL is replayed.
///
/// Old segments are deleted once later records supersede their contents. Gaps are therefore normal
/// during replay, and are an error only at the end.
#[derive(Default)]
struct GroupBuilder {
    /// The Raft group's part of the WAL index. It has no entries until the replay has finished.
    index: GroupIndex,
    snapshot: Option<Snapshot>,
    entries: BTreeMap<u64, (EntrySlot, Option<MembershipChange>)>,
}

impl GroupBuilder {
    fn put(&mut self, location: RecordLocation, entry: &Entry) -> Result<(), WalDefect> {
        let term = entry.term;
        let found = (EntrySlot { location, term }, membership::change_in(entry)?);
        self.entries.insert(entry.index, found);
        Ok(())
    }

    fn finish(
        self,
        group: GroupId,
        wal_index: &WalIndex,
    ) -> Result<(GroupIndex, RecoveredGroup), WalError> {
        let inconsistent = |reason| WalError::Inconsistent {
            group,
            reason: Missing(reason),
            segments: wal_index.segments.len(),
        };
        let mut index = self.index;
        let snapshot = self.snapshot;
        if index.recovery_state_location.is_none() {
            return Err(inconsistent("the group's initial record is missing"));
        }
        let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.index.0);
        if index.first_index == 0 || index.first_index > snapshot_index + 1 {
            return Err(inconsistent("entries after the snapshot are missing"));
        }
        let mut membership_changes = Vec::new();
        for (&entry_index, &(slot, change)) in self.entries.range(index.first_index..) {
            if entry_index != index.first_index + index.entries.len() as u64 {
                return Err(inconsistent("the entries have a gap"));
            }
            index.entries.push_back(slot);
            if let Some(change) = change
                && entry_index > snapshot_index
            {
                membership_changes.push((LogIndex(entry_index), change));
            }
        }
        let found = RecoveredGroup { snapshot, membership_changes, ..index.to_recovered(group) };
        if found.last_index < snapshot_index {
            return Err(inconsistent("the log ends before the snapshot's index"));
        }
        Ok((index, found))
    }
}

struct SegmentReader<'a> {
    file: &'a dyn File,
    path: &'a str,
    length: u64,
    buffer: Vec<u8>,
    buffer_offset: u64,
}

impl SegmentReader<'_> {
    /// Returns `length` bytes at `offset`. The range must be within the file.
    fn bytes(&mut self, offset: u64, length: u64) -> std::io::Result<&[u8]> {
        let end = self.buffer_offset + self.buffer.len() as u64;
        if offset < self.buffer_offset || offset + length > end {
            let read_length = length.max(READ_BUFFER_BYTES).min(self.length - offset);
            self.buffer.resize(read_length as usize, 0);
            self.file.read_at(offset, &mut self.buffer)?;
            self.buffer.shrink_to(READ_BUFFER_BYTES as usize);
            self.buffer_offset = offset;
        }
        let from = (offset - self.buffer_offset) as usize;
        Ok(&self.buffer[from..from + length as usize])
    }

    /// Reads the record at `offset`. Returns its body and total length, or a description of the
    /// damage.
    #[allow(clippy::type_complexity)]
    fn read_record(
        &mut self,
        segment: u64,
        offset: u64,
    ) -> std::io::Result<Result<(&[u8], u64), WalDefect>> {
        let remaining = self.length - offset;
        if remaining < HEADER_LENGTH as u64 {
            return Ok(Err(Damaged("a record is truncated")));
        }
        let mut header = [0; HEADER_LENGTH];
        header.copy_from_slice(self.bytes(offset, HEADER_LENGTH as u64)?);
        let length = record::body_length(header);
        if length == 0 || length > MAX_BODY_LENGTH {
            return Ok(Err(Damaged("a record has an invalid length")));
        }
        if remaining - (HEADER_LENGTH as u64) < length {
            return Ok(Err(Damaged("a record is truncated")));
        }
        let record_bytes = self.bytes(offset, HEADER_LENGTH as u64 + length)?;
        let body = &record_bytes[HEADER_LENGTH..];
        if !record::is_checksum_valid(segment, offset, header, body) {
            return Ok(Err(Damaged("a record does not match its checksum")));
        }
        Ok(Ok((body, HEADER_LENGTH as u64 + length)))
    }

    /// Returns whether a valid batch marker follows `offset` in the WAL segment, which proves that
    /// the data at `offset` had been durable.
    fn has_batch_after(&mut self, segment: u64, offset: u64, salt: Salt) -> std::io::Result<bool> {
        let mut position = offset;
        while position + BATCH_RECORD_LENGTH as u64 <= self.length {
            let read_length = (self.length - position).min(READ_BUFFER_BYTES);
            let bytes = self.bytes(position, read_length)?;
            for (candidate, start) in bytes.windows(BATCH_RECORD_LENGTH).zip(position..) {
                if start > offset
                    && let Some(batch) = candidate.first_chunk()
                    && record::is_batch(segment, start, salt, batch)
                {
                    return Ok(true);
                }
            }
            position += read_length - BATCH_RECORD_LENGTH as u64 + 1;
        }
        Ok(false)
    }
}
