//! Reads the WAL at startup and repairs a torn write.
//!
//! Only unsynced data at the end of the last segment can be torn, and it is truncated. A damaged
//! record that is followed by a valid batch record had been durable, so it counts as corruption and
//! the WAL is not opened. The same applies if a segment is missing between others, or is shorter
//! than the next segment records.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use super::index::{EntrySlot, GroupIndex, RecordLocation, Segment, SegmentFile, WalIndex};
use super::record::{
    self, BATCH_RECORD_LENGTH, FramedRecord, HEADER_LENGTH, MAX_BODY_LENGTH, Record, START_LENGTH,
    Salt,
};
use super::{RecoveredGroup, RecoveryState, Snapshot, WalDefect, WalError};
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
        let io = |operation| {
            let file = disk.display_path(&name);
            move |error| WalError::io(operation, file, error)
        };
        if let Some((previous_number, _)) = previous
            && number != previous_number + 1
        {
            return Err(WalError::corrupt(
                disk.display_path(&segment_name(previous_number + 1)),
                0,
                WalDefect::Missing("the segment is missing"),
            ));
        }
        let file = disk.open(&name).map_err(io("open"))?;
        let length = file.length().map_err(io("get the size of"))?;
        let mut reader = SegmentReader {
            file: &*file,
            length,
            buffer: Vec::new(),
            buffer_offset: 0,
        };
        let start = reader
            .bytes(0, length.min(START_LENGTH as u64))
            .map_err(io("read"))?;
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
        let scanned = scan(
            &mut reader,
            number,
            previous.map(|(_, length)| length),
            &mut builders,
        )
        .map_err(|scan_error| scan_error.into_error(disk.display_path(&name)))?;
        if let Some(damage) = scanned.damage {
            let was_durable = if !is_newest {
                true
            } else if scanned.valid_length == 0 {
                // The start record is synced before anything is written after it.
                length > START_LENGTH as u64
            } else {
                reader
                    .has_batch_after(number, scanned.valid_length, salt)
                    .map_err(io("read"))?
            };
            if was_durable {
                return Err(WalError::corrupt(
                    disk.display_path(&name),
                    scanned.damage_offset,
                    damage,
                ));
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
            return Err(WalError::corrupt(
                disk.display_path(&name),
                0,
                WalDefect::Missing("the segment is empty"),
            ));
        }
        if scanned.valid_length == 0 {
            // The crash happened while the segment was being created, so it holds no durable data.
            drop(file);
            disk.remove(&name).map_err(io("remove"))?;
            disk.sync().map_err(io("sync"))?;
            break;
        }
        if is_newest {
            repair_tail(&*file, &scanned).map_err(io("repair"))?;
        }
        previous = Some((number, scanned.valid_length));
        wal_index.segments.insert(
            number,
            Segment {
                file: Arc::new(SegmentFile {
                    handle: file,
                    path: disk.display_path(&name),
                    salt,
                }),
                length: scanned.valid_length,
                live_bytes: 0,
            },
        );
    }
    // The newest segment's directory entry may be visible but not yet durable.
    disk.sync()
        .map_err(|error| WalError::io("sync", disk.display_path(""), error))?;
    let mut recovered = Vec::with_capacity(builders.len());
    for (group, builder) in builders {
        let (index, found) = builder.finish(group, &wal_index)?;
        index
            .locations()
            .for_each(|location| wal_index.mark_live(location));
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
    let mut bytes = vec![0; (scanned.valid_length - scanned.last_batch_offset) as usize];
    file.read_at(scanned.last_batch_offset, &mut bytes)?;
    file.write_at(scanned.last_batch_offset, &bytes)?;
    file.sync()
}

struct ScanResult {
    /// The length of the part of the WAL segment, from its start, that consists of complete writes.
    valid_length: u64,
    last_batch_offset: u64,
    /// The offset in the WAL segment of the damaged record or incomplete write, if `damage` is set.
    damage_offset: u64,
    damage: Option<WalDefect>,
}

enum ScanError {
    Io(std::io::Error),
    Corrupt(u64, WalDefect),
}

impl From<std::io::Error> for ScanError {
    fn from(error: std::io::Error) -> Self {
        Self::Io(error)
    }
}

impl ScanError {
    fn into_error(self, file: String) -> WalError {
        match self {
            Self::Io(error) => WalError::io("read", file, error),
            Self::Corrupt(offset, reason) => WalError::corrupt(file, offset, reason),
        }
    }
}

fn scan(
    reader: &mut SegmentReader<'_>,
    segment: u64,
    previous: Option<u64>,
    builders: &mut HashMap<GroupId, GroupBuilder>,
) -> Result<ScanResult, ScanError> {
    let mut scanned = ScanResult {
        valid_length: 0,
        last_batch_offset: 0,
        damage_offset: 0,
        damage: None,
    };
    let mut offset = 0;
    let mut pending = Vec::new();
    while offset < reader.length {
        let framed = match reader.read_record(segment, offset)? {
            Ok(framed) => framed,
            Err(damage) => {
                scanned.damage_offset = offset;
                scanned.damage = Some(damage);
                return Ok(scanned);
            }
        };
        let (body, length) = framed;
        // The checksum is valid, so a decoding error cannot be a torn write.
        let framed = record::decode(body).map_err(|reason| ScanError::Corrupt(offset, reason))?;
        match (&framed.record, offset) {
            (
                Record::Start {
                    previous_length: expected,
                },
                0,
            ) => {
                if previous.is_some_and(|length| length != *expected) {
                    return Err(ScanError::Corrupt(
                        0,
                        WalDefect::Malformed(
                            "the previous segment does not have its recorded length",
                        ),
                    ));
                }
            }
            (Record::Start { .. }, _) | (_, 0) => {
                return Err(ScanError::Corrupt(
                    offset,
                    WalDefect::Malformed("the start record is missing or misplaced"),
                ));
            }
            (Record::Batch, _) if pending.is_empty() => scanned.last_batch_offset = offset,
            (Record::Batch, _) => {
                return Err(ScanError::Corrupt(
                    offset,
                    WalDefect::Malformed("the write before this batch is incomplete"),
                ));
            }
            _ => {
                let last = framed.last;
                pending.push((
                    RecordLocation {
                        segment,
                        offset: offset as u32,
                        length: length as u32,
                    },
                    framed,
                ));
                if !last {
                    offset += length;
                    continue;
                }
                for (location, framed) in pending.drain(..) {
                    apply(builders, location, framed)
                        .map_err(|reason| ScanError::Corrupt(offset, reason))?;
                }
            }
        }
        offset += length;
        scanned.valid_length = offset;
    }
    if scanned.valid_length < offset {
        scanned.damage_offset = scanned.valid_length;
        scanned.damage = Some(WalDefect::Damaged("the last record of a write is missing"));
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
    match framed.record {
        Record::RecoveryState(recovery_state) => {
            builder.recovery_state = Some((recovery_state, location))
        }
        Record::HardState(state) => builder.state = Some((state, location)),
        Record::Install(snapshot) => {
            builder.entries.clear();
            builder.first_index = snapshot.index.0 + 1;
            builder.prev_term = snapshot.term.0;
            builder.snapshot = Some((snapshot, location));
        }
        Record::Compact(compaction) => {
            builder.entries = builder.entries.split_off(&compaction.keep_from);
            builder.first_index = compaction.keep_from;
            builder.prev_term = compaction.prev_term;
            builder.snapshot = Some((compaction.snapshot, location));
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
struct GroupBuilder {
    recovery_state: Option<(RecoveryState, RecordLocation)>,
    state: Option<(raft::eraftpb::HardState, RecordLocation)>,
    snapshot: Option<(Snapshot, RecordLocation)>,
    first_index: u64,
    prev_term: u64,
    entries: BTreeMap<u64, (EntrySlot, Option<MembershipChange>)>,
}

impl Default for GroupBuilder {
    fn default() -> Self {
        Self {
            recovery_state: None,
            state: None,
            snapshot: None,
            first_index: 1,
            prev_term: 0,
            entries: BTreeMap::new(),
        }
    }
}

impl GroupBuilder {
    fn put(
        &mut self,
        location: RecordLocation,
        entry: &raft::eraftpb::Entry,
    ) -> Result<(), WalDefect> {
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
            reason: WalDefect::Missing(reason),
            segments: wal_index.segments.len(),
        };
        let (recovery_state, recovery_state_location) = self
            .recovery_state
            .ok_or_else(|| inconsistent("the group's initial record is missing"))?;
        let mut index = GroupIndex {
            recovery_state,
            recovery_state_location: Some(recovery_state_location),
            ..GroupIndex::new()
        };
        if let Some((state, location)) = &self.state {
            index.hard_state = state.clone();
            index.hard_state_location = Some(*location);
        }
        (index.first_index, index.prev_term) = (self.first_index, self.prev_term);
        index.snapshot_location = self.snapshot.as_ref().map(|(_, location)| *location);
        let snapshot = self.snapshot.map(|(snapshot, _)| snapshot);
        let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.index.0);
        if self.first_index == 0 || self.first_index > snapshot_index + 1 {
            return Err(inconsistent("entries after the snapshot are missing"));
        }
        let mut found = RecoveredGroup {
            group,
            recovery_state,
            hard_state: index.hard_state.clone(),
            first_index: self.first_index,
            prev_term: self.prev_term,
            last_index: self.first_index - 1,
            terms: Default::default(),
            membership_changes: Vec::new(),
            snapshot,
        };
        for (&entry_index, (slot, change)) in self.entries.range(self.first_index..) {
            if entry_index != found.last_index + 1 {
                return Err(inconsistent("the entries have a gap"));
            }
            found.last_index = entry_index;
            if found
                .terms
                .back()
                .is_none_or(|&(_, term)| term != slot.term)
            {
                found.terms.push_back((entry_index, slot.term));
            }
            index.entries.push_back(*slot);
            if let Some(change) = change
                && entry_index > snapshot_index
            {
                found
                    .membership_changes
                    .push((LogIndex(entry_index), *change));
            }
        }
        if found.last_index < snapshot_index {
            return Err(inconsistent("the log ends before the snapshot's index"));
        }
        Ok((index, found))
    }
}

struct SegmentReader<'a> {
    file: &'a dyn File,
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
            return Ok(Err(WalDefect::Damaged("a record is truncated")));
        }
        let mut header = [0; HEADER_LENGTH];
        header.copy_from_slice(self.bytes(offset, HEADER_LENGTH as u64)?);
        let length = record::body_length(header);
        if length == 0 || length > MAX_BODY_LENGTH {
            return Ok(Err(WalDefect::Damaged("a record has an invalid length")));
        }
        if remaining - (HEADER_LENGTH as u64) < length {
            return Ok(Err(WalDefect::Damaged("a record is truncated")));
        }
        let record_bytes = self.bytes(offset, HEADER_LENGTH as u64 + length)?;
        let body = &record_bytes[HEADER_LENGTH..];
        Ok(
            if record::is_checksum_valid(segment, offset, header, body) {
                Ok((body, HEADER_LENGTH as u64 + length))
            } else {
                Err(WalDefect::Damaged("a record does not match its checksum"))
            },
        )
    }

    /// Returns whether a valid batch marker follows `offset` in the WAL segment, which proves that
    /// the data at `offset` had been durable.
    fn has_batch_after(&mut self, segment: u64, offset: u64, salt: Salt) -> std::io::Result<bool> {
        let mut position = offset;
        while position + BATCH_RECORD_LENGTH as u64 <= self.length {
            let read_length = (self.length - position).min(READ_BUFFER_BYTES);
            let bytes = self.bytes(position, read_length)?;
            let found =
                bytes
                    .windows(BATCH_RECORD_LENGTH)
                    .zip(position..)
                    .any(|(candidate, position)| {
                        position > offset
                            && candidate.first_chunk().is_some_and(|batch| {
                                record::is_batch(segment, position, salt, batch)
                            })
                    });
            if found {
                return Ok(true);
            }
            position += read_length - BATCH_RECORD_LENGTH as u64 + 1;
        }
        Ok(false)
    }
}
