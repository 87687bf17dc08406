#![allow(clippy::unwrap_used)]

use quorate_consensus::{LogIndex, RaftId, Term};
use tempfile::TempDir;

use super::*;

const CHANNEL: &str = "fixture1";

fn entry(term: u64, index: u64) -> eraftpb::Entry {
    let data = vec![7; 600].into();
    eraftpb::Entry { term, index, data, ..Default::default() }
}

/// A snapshot at index 5, a vote, one committed entry and one that is only acknowledged.
fn sample() -> MemberState {
    MemberState {
        hard_state: eraftpb::HardState { term: 3, vote: 2, commit: 6, ..Default::default() },
        snapshot: Some(Snapshot {
            index: LogIndex(5),
            term: Term(2),
            members: vec![RaftId(1), RaftId(2)],
            data: Bytes::from_static(b"block"),
        }),
        entries: vec![entry(2, 6), entry(3, 7)],
    }
}

/// The files of [`sample`], with the WAL and the snapshot in one directory.
struct Written(TempDir);

impl Written {
    fn new() -> Self {
        let written = Self(TempDir::new().unwrap());
        written.files().write(CHANNEL, &sample()).unwrap();
        written
    }

    fn files(&self) -> EtcdFiles<'_> {
        EtcdFiles { wal_dir: self.0.path(), snap_dir: self.0.path() }
    }

    fn path(&self, first: u64, second: u64, suffix: &str) -> PathBuf {
        self.0.path().join(CHANNEL).join(file_name(first, second, suffix))
    }

    fn read(&self) -> Result<MemberState, EtcdError> {
        self.files().read(CHANNEL).map(Option::unwrap)
    }

    /// Writes a second segment with `entries`, and returns its path.
    fn extend(&self, entries: &[eraftpb::Entry]) -> PathBuf {
        let mut checksum = None;
        read_segment(&self.path(0, 0, ".wal"), true, &mut checksum, &mut sample()).unwrap();
        let mut wal = SegmentWriter { checksum: checksum.unwrap(), bytes: Vec::new() };
        wal.put(CHECKSUM, Vec::new());
        for entry in entries {
            wal.put(ENTRY, raftpb::encode_entry(entry));
        }
        let path = self.path(1, 8, ".wal");
        fs::write(&path, wal.bytes).unwrap();
        path
    }
}

#[test]
fn later_entries_replace_earlier_ones() {
    let written = Written::new();
    assert_eq!(written.read().unwrap(), sample());
    written.extend(&[entry(3, 8), entry(4, 7)]);
    let state = written.read().unwrap();
    assert_eq!(state.entries, [entry(2, 6), entry(4, 7)]);
    assert_eq!((state.hard_state.term, state.hard_state.vote), (4, 0));
}

#[test]
fn torn_write_is_ignored_only_at_the_end() {
    let written = Written::new();
    let path = written.extend(&[entry(3, 8)]);
    let mut bytes = fs::read(&path).unwrap();
    for length in [512, 4096] {
        bytes.resize(length, 0);
        fs::write(&path, &bytes).unwrap();
        assert_eq!(written.read().unwrap(), sample());
    }
    bytes[4000] = 1;
    fs::write(&path, &bytes).unwrap();
    assert!(written.read().is_err());
}

#[test]
fn zeroed_region_before_more_data_is_not_the_end() {
    let written = Written::new();
    let path = written.extend(&[entry(3, 8)]);
    let bytes = [fs::read(&path).unwrap(), vec![0; 100_000], vec![1]].concat();
    fs::write(&path, bytes).unwrap();
    assert!(written.read().is_err());
}

#[test]
fn missing_entries_and_snapshots_are_detected() {
    let written = Written::new();
    written.extend(&[entry(3, 9)]);
    assert!(written.read().unwrap_err().to_string().contains("before index 9"));
    fs::remove_file(written.path(2, 5, ".snap")).unwrap();
    assert!(written.read().unwrap_err().to_string().contains("before index 6"));
}

#[test]
fn flipped_byte_never_changes_the_state() {
    let written = Written::new();
    for path in [written.path(0, 0, ".wal"), written.path(2, 5, ".snap")] {
        let original = fs::read(&path).unwrap();
        for (position, mask) in (0..original.len()).flat_map(|at| [(at, 0x08), (at, 0xff)]) {
            let mut bytes = original.clone();
            bytes[position] ^= mask;
            std::os::unix::fs::FileExt::write_all_at(
                &File::options().write(true).open(&path).unwrap(),
                &bytes,
                0,
            )
            .unwrap();
            assert!(written.read().ok().is_none_or(|state| state == sample()), "byte {position}");
        }
        fs::write(&path, original).unwrap();
    }
}

#[test]
fn set_aside_keeps_every_copy_and_leaves_other_files() {
    let written = Written::new();
    let root = written.0.path();
    let files = written.files();
    // The name of a SmartBFT segment.
    let other = "0000000000000001.wal";
    fs::write(root.join(CHANNEL).join(other), "other").unwrap();
    files.set_aside(|_| true).unwrap();
    files.write(CHANNEL, &sample()).unwrap();
    files.set_aside(|_| true).unwrap();
    assert_eq!(list_names(&root.join(CHANNEL)).unwrap(), [other]);
    assert_eq!(list_names(&root.join("_fabric").join(CHANNEL)).unwrap(), ["1", "2", "3", "4"]);
}
