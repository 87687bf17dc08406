//! Tests of recovery from segments that are built record by record.

use quorate_testkit::log_capture::LogCapture;

use super::*;
use crate::fixtures::{GROUP, entry, open_wal, snapshot};
use crate::wal::record::{HEADER_LENGTH, Record, START_LENGTH};

const START: Record = Record::Start { previous_length: 0 };
const INITIAL: Record = Record::RecoveryState(RecoveryState::Normal);

/// Encodes `records` as the first segment, each as a complete write.
fn segment(records: &[Record]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for next in records {
        // The group id also serves as the salt.
        record::put(&mut bytes, 1, 0, GROUP, true, next);
    }
    bytes
}

/// Returns a disk whose only segment is `bytes`.
fn disk_with(bytes: &[u8]) -> SimDisk {
    let disk = SimDisk::new(0);
    disk.create(&segment_name(1)).unwrap().write_at(0, bytes).unwrap();
    disk
}

/// Adds a segment that holds only its start record.
fn add_segment(disk: &SimDisk, number: u64, previous_length: usize) {
    let mut bytes = Vec::new();
    record::put_start(&mut bytes, number, previous_length as u64, GROUP.0);
    disk.create(&segment_name(number)).unwrap().write_at(0, &bytes).unwrap();
}

fn entry_record(index: u64) -> Record {
    Record::Entry(entry(index, 1, 10))
}

#[track_caller]
fn assert_corrupt(disk: &SimDisk, segment: u64, offset: usize, reason: &str) {
    let error = open(disk).err().expect(reason).to_string();
    let expected = format!("{} is damaged at offset {offset}: {reason}.", segment_name(segment));
    assert!(error.contains(&expected), "{error}");
}

#[test]
fn record_in_the_wrong_place_is_corruption() {
    let misplaced = "the start record is missing or misplaced";
    assert_corrupt(&disk_with(&segment(&[INITIAL])), 1, 0, misplaced);
    assert_corrupt(&disk_with(&segment(&[START, START])), 1, START_LENGTH, misplaced);

    let mut bytes = segment(&[START]);
    record::put(&mut bytes, 1, 0, GROUP, false, &INITIAL);
    let offset = bytes.len();
    record::put_batch(&mut bytes, 1, 0, GROUP.0);
    assert_corrupt(&disk_with(&bytes), 1, offset, "the write before this batch is incomplete");
}

#[test]
fn incomplete_write_is_truncated_only_in_the_newest_segment() {
    let capture = LogCapture::start(|metadata| *metadata.level() == tracing::Level::WARN);
    let complete = segment(&[START, Record::Batch, INITIAL]);
    let end = complete.len();
    let mut unfinished = complete.clone();
    record::put(&mut unfinished, 1, 0, GROUP, false, &entry_record(1));
    let followed_by = |tail: &[u8]| [&complete[..], tail].concat();
    for (bytes, reason) in [
        (unfinished.clone(), "the last record of a write is missing"),
        (unfinished[..unfinished.len() - 1].to_vec(), "a record is truncated"),
        (followed_by(&[0; HEADER_LENGTH - 1]), "a record is truncated"),
        (followed_by(&[0; HEADER_LENGTH]), "a record has an invalid length"),
        (followed_by(&[0xff; HEADER_LENGTH]), "a record has an invalid length"),
    ] {
        let disk = disk_with(&bytes);
        assert_eq!(open_wal(&disk).1[0].last_index(), LogIndex::ZERO);
        assert_eq!(contents(&disk, &segment_name(1)), complete);
        // The second start finds nothing to repair.
        open_wal(&disk);
        let warnings = capture.take();
        let expected = format!("{} bytes at the end of the WAL: {reason}", bytes.len() - end);
        assert!(matches!(&warnings[..], [line] if line.contains(&expected)), "{warnings:?}");

        let disk = disk_with(&bytes);
        add_segment(&disk, 2, bytes.len());
        assert_corrupt(&disk, 1, end, reason);
    }
}

#[test]
fn loss_before_the_newest_segment_is_reported_with_its_file() {
    let bytes = segment(&[START, INITIAL]);
    for (length, next, reported, reason) in [
        (bytes.len(), 3, 2, "the segment is missing"),
        (0, 2, 1, "the segment is empty"),
        (START_LENGTH, 2, 2, "the previous segment does not have its recorded length"),
    ] {
        let disk = disk_with(&bytes[..length]);
        add_segment(&disk, next, bytes.len());
        assert_corrupt(&disk, reported, 0, reason);
    }
}

#[test]
fn torn_start_record_is_not_reported_as_a_lost_write() {
    let capture = LogCapture::start(|metadata| *metadata.level() == tracing::Level::WARN);
    assert!(open_wal(&disk_with(&[0; START_LENGTH])).1.is_empty());
    assert_eq!(capture.take(), Vec::<String>::new());
}

#[test]
fn other_version_is_rejected_unless_the_start_record_may_be_torn() {
    for (records, is_newest, is_rejected) in
        [(&[START][..], true, false), (&[START], false, true), (&[START, INITIAL], true, true)]
    {
        let mut bytes = segment(records);
        let version_offset = 34;
        bytes[version_offset] = 2;
        let disk = disk_with(&bytes);
        if !is_newest {
            add_segment(&disk, 2, bytes.len());
        }
        match open(&disk) {
            Ok(_) => assert!(!is_rejected),
            Err(WalError::UnsupportedVersion { version: 2, .. }) => assert!(is_rejected),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn batch_marker_is_found_beyond_the_read_buffer() {
    let read_buffer = 1 << 20;
    // The first distance puts the marker's last byte just outside the first read.
    for distance in [read_buffer - record::BATCH_RECORD_LENGTH + 1, read_buffer + 1000] {
        let mut bytes = segment(&[START]);
        bytes.resize(START_LENGTH + distance, 0);
        record::put_batch(&mut bytes, 1, 0, GROUP.0);
        assert_corrupt(&disk_with(&bytes), 1, START_LENGTH, "a record has an invalid length");
    }
}

#[test]
fn records_are_recovered_across_read_buffers() {
    let sizes = [700 << 10, 700 << 10, 10, 1100 << 10, 10];
    let entries: Vec<_> = (1..).zip(sizes).map(|(index, size)| entry(index, 1, size)).collect();
    let mut records = vec![START, INITIAL, Record::Batch];
    records.extend(entries.iter().cloned().map(Record::Entry));
    let (wal, _) = open_wal(&disk_with(&segment(&records)));
    assert!(wal.read_entries(GROUP, 1..6, u64::MAX).unwrap() == entries);
}

#[test]
fn files_with_other_names_are_ignored() {
    let disk = disk_with(&segment(&[START, INITIAL]));
    for name in ["2.segment", "0000000000000002.segment.bak", "000000000000000A.segment"] {
        disk.create(name).unwrap();
    }
    assert_eq!(open_wal(&disk).1.len(), 1);
    assert_eq!(segments(&disk).len(), 4);
}

#[test]
fn group_with_missing_records_is_rejected() {
    let compact = |keep_from| {
        Record::Compact(Compaction { snapshot: snapshot(5, 1, &[1]), keep_from, prev_term: 1 })
    };
    for (records, expected) in [
        (vec![entry_record(1)], "the group's initial record is missing"),
        (vec![INITIAL, compact(0)], "entries after the snapshot are missing"),
        (vec![INITIAL, compact(7)], "entries after the snapshot are missing"),
        (vec![INITIAL, entry_record(2)], "the entries have a gap"),
        (vec![INITIAL, entry_record(1), entry_record(3)], "the entries have a gap"),
        (vec![INITIAL, compact(5)], "the log ends before the snapshot's index"),
    ] {
        let disk = disk_with(&segment(&[vec![START], records].concat()));
        let error = open(&disk).err().expect(expected).to_string();
        let group = "01".repeat(16);
        let prefix = format!("group {group} is incomplete in the 1 segments of the WAL");
        assert!(error.starts_with(&format!("{prefix}: {expected}.")), "{error}");
    }
}

#[test]
fn relocated_copy_replaces_only_an_entry_of_the_same_term() {
    let original = entry(1, 2, 10);
    for (copy, is_used) in [(entry(1, 2, 20), true), (entry(1, 1, 20), false)] {
        let records = [START, INITIAL, Record::Entry(original.clone()), Record::Copy(copy.clone())];
        let (wal, _) = open_wal(&disk_with(&segment(&records)));
        let expected = if is_used { copy } else { original.clone() };
        assert_eq!(wal.read_entries(GROUP, 1..2, 0).unwrap(), [expected]);
    }
}
