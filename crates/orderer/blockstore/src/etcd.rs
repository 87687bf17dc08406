//! Reads and writes a channel's Raft state in etcd's file formats, which Fabric's orderer uses.
//!
//! ```text
//! <WALDir>/<channel>/<sequence>-<first index>.wal   frames: length u64 · record · padding
//! <SnapDir>/<channel>/<term>-<index>.snap           a checksum and a raftpb.Snapshot
//! ```
//!
//! Frames are padded to a multiple of 8 bytes. The top byte of a frame's length holds the size of
//! the padding. Each record has the CRC-32C of the data of all records so far. Segments are
//! preallocated, so a length of zero ends a segment.
//!
//! Start reading at [`EtcdFiles`].

#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use quorate_atomic_file::SECRET_MODE;
use quorate_consensus::snapshots::is_own_file;
use quorate_consensus::{MAX_ENTRY_BYTES, MemberState, Snapshot, eraftpb};
use quorate_fabric::raftpb::{self, RaftpbError};
use quorate_fabric::wire::{FieldReader, Value};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::io::Errno;

use crate::StoreError;
use crate::error::IoContext;
use crate::files::{list_names, sync_dir};
use crate::ownership::set_aside;
use crate::recovery::is_zero_filled;

// The values of `Record::kind`.
const METADATA: i64 = 1;
const ENTRY: i64 = 2;
const HARD_STATE: i64 = 3;
const CHECKSUM: i64 = 4;
const SNAPSHOT: i64 = 5;

/// The size limit of a WAL record or a snapshot file, in bytes.
const MAX_RECORD_BYTES: u64 = MAX_ENTRY_BYTES as u64 + (64 << 10);

/// The unit in which a write can be torn, in bytes.
const SECTOR_BYTES: u64 = 512;

/// `walpb.Record`.
#[derive(Message)]
struct Record {
    #[prost(int64, required, tag = "1")]
    kind: i64,
    #[prost(uint32, required, tag = "2")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "3")]
    data: Bytes,
}

/// `raftpb.HardState`.
#[derive(Message)]
struct HardState {
    #[prost(uint64, required, tag = "1")]
    term: u64,
    #[prost(uint64, required, tag = "2")]
    vote: u64,
    #[prost(uint64, required, tag = "3")]
    commit: u64,
}

/// `walpb.Snapshot`.
#[derive(Message)]
struct SnapshotMark {
    #[prost(uint64, required, tag = "1")]
    index: u64,
    #[prost(uint64, required, tag = "2")]
    term: u64,
    #[prost(bytes = "vec", tag = "3")]
    members: Vec<u8>,
}

/// `snappb.Snapshot`.
#[derive(Message)]
struct SnapshotFile {
    #[prost(uint32, required, tag = "1")]
    checksum: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

/// An error from reading Fabric's Raft state.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// A file cannot be read, although it may be intact.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The files do not add up to a complete Raft state.
    #[error("Fabric's WAL {} is unusable: {reason}", .path.display())]
    Unusable {
        /// The WAL's directory, or the damaged segment.
        path: PathBuf,
        /// What is damaged or missing.
        reason: String,
    },
}

fn unusable(path: &Path, reason: impl ToString) -> EtcdError {
    EtcdError::Unusable { path: path.to_owned(), reason: reason.to_string() }
}

/// The reason why a record with a correct checksum cannot be replayed.
#[derive(Debug, thiserror::Error)]
enum RecordError {
    #[error("the record is malformed")]
    Malformed(#[from] prost::DecodeError),
    #[error(transparent)]
    Entry(#[from] RaftpbError),
    #[error("the entries before index {0} are in neither the WAL nor a snapshot")]
    Gap(u64),
    #[error("the snapshot file belongs to another WAL")]
    ForeignSnapshot,
    #[error("the record has the unknown type {0}")]
    UnknownType(i64),
}

/// The WALs and snapshots of a Fabric orderer.
#[derive(Debug, Clone, Copy)]
pub struct EtcdFiles<'a> {
    /// `Consensus.WALDir`.
    pub wal_dir: &'a Path,
    /// `Consensus.SnapDir`.
    pub snap_dir: &'a Path,
}

impl EtcdFiles<'_> {
    /// Reads and validates a channel's Raft state without changing any file. Returns `None` if the
    /// channel has no WAL. As in Fabric, all entries after the snapshot are held in memory.
    ///
    /// # Errors
    /// Returns an error if a file is unreadable, damaged or missing. A torn last write is ignored.
    pub fn read(&self, channel: &str) -> Result<Option<MemberState>, EtcdError> {
        let dir = self.wal_dir.join(channel);
        let names = list_names(&dir)?;
        if names.is_empty() && dir.is_dir() {
            return Err(unusable(&dir, "the directory is empty"));
        }
        let segments = names.iter().filter_map(|name| numbers(name, ".wal"));
        let segments = Vec::from_iter(segments);
        let Some(&(last, _)) = segments.last() else {
            return Ok(None);
        };
        let mut state = MemberState {
            snapshot: newest_snapshot(&self.snap_dir.join(channel))?,
            ..Default::default()
        };
        let (start_term, start) = state.start();
        let Some(first) = segments.iter().rposition(|&(_, index)| index <= start.0) else {
            return Err(unusable(&dir, "its snapshot is missing from Consensus.SnapDir"));
        };
        let mut checksum = None;
        for &(sequence, index) in &segments[first..] {
            let path = dir.join(file_name(sequence, index, ".wal"));
            read_segment(&path, sequence == last, &mut checksum, &mut state)?;
        }
        // A leader's snapshot replaces the whole log, but the replaced entries stay in the file.
        if state.entries.first().is_some_and(|entry| entry.term < start_term.0) {
            state.entries.clear();
        }
        // A torn write can keep the first entries of a term and lose the hard state after them.
        let last_term = state.entries.last().map_or(0, |entry| entry.term);
        if state.hard_state.term < last_term {
            state.hard_state.term = last_term;
            state.hard_state.vote = 0;
        }
        state.hard_state.commit = state.hard_state.commit.max(start.0);
        state.validate().map_err(|reason| unusable(&dir, reason))?;
        Ok(Some(state))
    }

    /// Durably writes a channel's Raft state.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written or already exists.
    pub fn write(&self, channel: &str, state: &MemberState) -> Result<(), StoreError> {
        let mut wal = SegmentWriter::default();
        wal.put(CHECKSUM, Vec::new());
        wal.put(METADATA, Vec::new());
        wal.put(SNAPSHOT, SnapshotMark::default().encode_to_vec());
        if let Some(snapshot) = &state.snapshot {
            let term = snapshot.term.0;
            let index = snapshot.index.0;
            let snapshot = eraftpb::Snapshot::from(snapshot);
            let members = raftpb::encode_conf_state(snapshot.get_metadata().get_conf_state());
            wal.put(SNAPSHOT, SnapshotMark { index, term, members }.encode_to_vec());
            let data = Bytes::from(raftpb::encode_snapshot(&snapshot));
            let checksum = crc32c::crc32c(&data);
            let file = SnapshotFile { checksum, data }.encode_to_vec();
            create(self.snap_dir, channel, &file_name(term, index, ".snap"), &file)?;
        }
        for entry in &state.entries {
            wal.put(ENTRY, raftpb::encode_entry(entry));
        }
        let eraftpb::HardState { term, vote, commit, .. } = state.hard_state;
        wal.put(HARD_STATE, HardState { term, vote, commit }.encode_to_vec());
        create(self.wal_dir, channel, &file_name(0, 0, ".wal"), &wal.bytes)
    }

    /// Checks that no Fabric orderer has a WAL open. The ledger's lock does not exclude an orderer
    /// that has the same `Consensus.WALDir` and another `FileLedger.Location`.
    ///
    /// # Errors
    /// Returns [`StoreError::WalInUse`], or another error if a file cannot be opened.
    pub fn check_unused(&self) -> Result<(), StoreError> {
        for channel in channel_dirs(self.wal_dir)? {
            let dir = self.wal_dir.join(channel);
            let mut names = list_names(&dir)?.into_iter();
            if let Some(last) = names.rfind(|name| numbers(name, ".wal").is_some()) {
                let path = dir.join(last);
                let file = File::open(&path).context("open", &path)?;
                // etcd locks with `fcntl`, which is independent of `File::try_lock`.
                let locked = fcntl_lock(&file, FlockOperation::NonBlockingLockShared);
                if matches!(locked, Err(Errno::AGAIN | Errno::ACCESS)) {
                    return Err(StoreError::WalInUse(path));
                }
            }
        }
        Ok(())
    }

    /// Moves the WALs and snapshots of the selected channels to
    /// [`crate::ownership::SET_ASIDE_DIR`]. Files of other kinds stay in place.
    ///
    /// # Errors
    /// Returns an error if a file cannot be read or moved.
    pub fn set_aside(&self, is_selected: impl Fn(&String) -> bool) -> Result<(), StoreError> {
        for (root, suffix) in [(self.wal_dir, ".wal"), (self.snap_dir, ".snap")] {
            for channel in channel_dirs(root)?.into_iter().filter(&is_selected) {
                let dir = root.join(&channel);
                let mut names = list_names(&dir)?;
                names.retain(|name| {
                    let is_preallocated = ["0.tmp", "1.tmp"].contains(&name.as_str());
                    let matches = numbers(name.trim_end_matches(".broken"), suffix).is_some();
                    is_preallocated
                        || (matches && (suffix == ".wal" || !is_own_file(&dir.join(name))))
                });
                set_aside(root, &channel, &names)?;
                if !names.is_empty() {
                    // This fails if other files remain.
                    let _ = fs::remove_dir(&dir);
                }
            }
        }
        Ok(())
    }
}

fn channel_dirs(root: &Path) -> Result<Vec<String>, StoreError> {
    let mut names = list_names(root)?;
    names.retain(|name| crate::ledgers::check_name(name).is_ok() && root.join(name).is_dir());
    Ok(names)
}

fn file_name(first: u64, second: u64, suffix: &str) -> String {
    format!("{first:016x}-{second:016x}{suffix}")
}

/// The inverse of [`file_name`].
fn numbers(name: &str, suffix: &str) -> Option<(u64, u64)> {
    let (first, second) = name.strip_suffix(suffix)?.split_once('-')?;
    let parse = |hex| u64::from_str_radix(hex, 16).ok();
    let first = parse(first)?;
    let second = parse(second)?;
    (file_name(first, second, suffix) == name).then_some((first, second))
}

fn create(root: &Path, channel: &str, name: &str, bytes: &[u8]) -> Result<(), StoreError> {
    let dir = root.join(channel);
    fs::create_dir_all(&dir).context("create", &dir)?;
    sync_dir(root)?;
    let path = dir.join(name);
    fail::fail_point!("export::before_write");
    quorate_atomic_file::create_new(&path, bytes, SECRET_MODE).context("write", &path)?;
    fail::fail_point!("export::after_write");
    Ok(())
}

/// Reads `limit` bytes, or fewer at the end of the input.
fn read_up_to(input: impl Read, limit: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    input.take(limit).read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

/// Returns the newest intact snapshot. Like Fabric, it skips damaged files.
fn newest_snapshot(dir: &Path) -> Result<Option<Snapshot>, StoreError> {
    let names = list_names(dir)?;
    for name in names.iter().rev().filter(|name| numbers(name, ".snap").is_some()) {
        let path = dir.join(name);
        let bytes = File::open(&path).and_then(|file| read_up_to(file, MAX_RECORD_BYTES));
        if let Ok(file) = SnapshotFile::decode(bytes.context("read", &path)?)
            && !file.data.is_empty()
            && file.checksum == crc32c::crc32c(&file.data)
            && let Ok(snapshot) = raftpb::decode_snapshot(&file.data)
        {
            return Ok(Some(Snapshot::from(&snapshot)));
        }
    }
    Ok(None)
}

/// Replays one segment into `state`. `checksum` is that of the preceding record, if one was read.
/// It also reveals a missing segment.
fn read_segment(
    path: &Path,
    is_last: bool,
    checksum: &mut Option<u32>,
    state: &mut MemberState,
) -> Result<(), EtcdError> {
    let file = File::open(path).context("open", path)?;
    let mut input = BufReader::new(&file);
    let mut offset = 0;
    loop {
        let damaged = move || unusable(path, format!("the record at offset {offset} is damaged"));
        let header = read_up_to(&mut input, 8).context("read", path)?;
        let header = header.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        // A segment gets its name only after its first records are durable.
        if header == 0 && offset > 0 && is_zero_filled(&file, offset + 8).context("read", path)? {
            return Ok(());
        }
        let length = header & (u64::MAX >> 8);
        if length == 0 || length > MAX_RECORD_BYTES || header != frame_header(length) {
            return Err(damaged());
        }
        let padded = length.next_multiple_of(8);
        let frame = read_up_to(&mut input, padded).context("read", path)?;
        let is_complete = frame.len() as u64 == padded;
        let record = is_complete.then(|| Record::decode(frame.slice(..length as usize)).ok());
        let is_next = |record: &Record| match *checksum {
            Some(previous) => record.checksum == crc32c::crc32c_append(previous, &record.data),
            None => record.kind == CHECKSUM,
        };
        let record = record.flatten().filter(is_next);
        let end = offset + 8 + padded;
        let Some(record) = record else {
            let last_sector = ((end - 1) / SECTOR_BYTES * SECTOR_BYTES).max(offset + 8);
            let is_torn =
                !is_complete || is_zero_filled(&file, last_sector).context("read", path)?;
            // A damaged length looks the same, but its frame starts with an intact record.
            let is_intact = leading_record(frame).is_some_and(|record| is_next(&record));
            return if is_last && offset > 0 && is_torn && !is_intact {
                Ok(())
            } else {
                Err(damaged())
            };
        };
        *checksum = Some(record.checksum);
        replay(record, state)
            .map_err(|error| unusable(path, format!("offset {offset}: {error}")))?;
        offset = end;
    }
}

/// Decodes the record at the start of `frame`, which ends with its data or before an invalid field.
fn leading_record(frame: Bytes) -> Option<Record> {
    let mut record = Record::default();
    let mut fields = FieldReader::new(&frame);
    for number in 1..=3 {
        let field = fields.next().ok().flatten().filter(|field| field.number == number);
        match (number, field.map(|field| field.value)) {
            (1, Some(Value::Varint(kind))) => record.kind = kind as i64,
            (2, Some(Value::Varint(checksum))) => record.checksum = checksum as u32,
            (3, Some(Value::Bytes(range))) => record.data = frame.slice(range),
            (3, _) => {}
            _ => return None,
        }
    }
    Some(record)
}

fn replay(record: Record, state: &mut MemberState) -> Result<(), RecordError> {
    let (start_term, start) = state.start();
    match record.kind {
        ENTRY => {
            // An entry replaces all earlier ones from its index onwards.
            let entry = raftpb::decode_entry(&record.data)?;
            let kept = entry.index.saturating_sub(start.0).saturating_sub(1);
            if kept > state.entries.len() as u64 {
                return Err(RecordError::Gap(entry.index));
            }
            state.entries.truncate(kept as usize);
            state.entries.extend((entry.index > start.0).then_some(entry));
        }
        HARD_STATE => {
            let HardState { term, vote, commit } = HardState::decode(record.data)?;
            state.hard_state = eraftpb::HardState { term, vote, commit, ..Default::default() };
        }
        SNAPSHOT => {
            let mark = SnapshotMark::decode(record.data)?;
            if mark.index == start.0 && mark.term != start_term.0 {
                return Err(RecordError::ForeignSnapshot);
            }
        }
        // The checksum does not cover the type, and Fabric puts no data in these records.
        METADATA | CHECKSUM if record.data.is_empty() => {}
        other => return Err(RecordError::UnknownType(other)),
    }
    Ok(())
}

fn frame_header(length: u64) -> u64 {
    match length.next_multiple_of(8) - length {
        0 => length,
        padding => (0x80 | padding) << 56 | length,
    }
}

#[derive(Default)]
struct SegmentWriter {
    bytes: Vec<u8>,
    checksum: u32,
}

impl SegmentWriter {
    fn put(&mut self, kind: i64, data: Vec<u8>) {
        self.checksum = crc32c::crc32c_append(self.checksum, &data);
        let checksum = self.checksum;
        let data = data.into();
        let record = Record { kind, checksum, data }.encode_to_vec();
        self.bytes.extend(frame_header(record.len() as u64).to_le_bytes());
        self.bytes.extend(record);
        self.bytes.resize(self.bytes.len().next_multiple_of(8), 0);
    }
}
