//! Tests of an open WAL: group commit, reads, disk usage and the relocation of old records.

use super::*;
use crate::fixtures::{
    GROUP, add_member, entry, first_write, hard_state, open_wal, persist, snapshot, wal_with,
};

const OTHER_GROUP: GroupId = GroupId([2; 16]);
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The size of the record with which a group starts.
const INITIAL_RECORD_BYTES: u64 = 27;

/// Returns a write that creates a group with `count` entries, whose records have `bytes` each.
fn records_of(count: u64, bytes: u64) -> WalWrite {
    const ENTRY_RECORD_OVERHEAD: usize = 43;
    let size = bytes as usize - ENTRY_RECORD_OVERHEAD;
    first_write((1..=count).map(|index| entry(index, 1, size)).collect())
}

/// Returns a write that supersedes all earlier records of its group with a snapshot.
fn snapshot_of(bytes: u64) -> WalWrite {
    let snapshot = Snapshot { data: vec![0; bytes as usize].into(), ..snapshot(1, 1, &[1]) };
    WalWrite { install: Some(snapshot), ..initial_write() }
}

fn remove(wal: &Wal, group: GroupId) {
    wal.remove(group, Box::new(Result::unwrap));
}

fn open_with_small_segments(disk: &SimDisk) -> Wal {
    let options = WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::default() };
    Wal::open_inline(Arc::new(disk.clone()), options).unwrap().0
}

/// Blocks the writer thread in a callback, which calls `then` once the result is dropped.
fn block_writer(wal: &Wal, then: impl FnOnce() + Send + 'static) -> Sender<()> {
    let (entered, blocked) = channel();
    let (resume, resumed) = channel();
    let callback = move |_| {
        entered.send(()).unwrap();
        resumed.recv().unwrap_err();
        then();
    };
    wal.append(GROUP, WalWrite::default(), Box::new(callback));
    blocked.recv().unwrap();
    resume
}

#[test]
fn size_limit_determines_segment_size_and_live_data() {
    for (options, segment_mib, live_mib) in [
        (WalOptions::with_size_limit(0, [0; 16]), 4, 16),
        (WalOptions::with_size_limit(128 * MIB, [0; 16]), 8, 32),
        (WalOptions::default(), 16, 1024),
    ] {
        assert_eq!(options.segment_bytes, segment_mib * MIB);
        assert_eq!(options.max_live_bytes, live_mib * MIB);
    }
}

#[test]
fn queued_writes_share_a_sync_up_to_the_batch_size() {
    let (wal, _) = Wal::open(Arc::new(SimDisk::new(0)), WalOptions::default()).unwrap();
    let resume = block_writer(&wal, || ());
    let (done, durable) = channel();
    for (id, bytes) in (1..).zip([100, 100, MAX_BATCH_BYTES, 100, 100]) {
        let done = done.clone();
        let observer = wal.clone();
        let report_batch = move |_| done.send(observer.syncs()).unwrap();
        wal.append(group_id(id), records_of(1, bytes), Box::new(report_batch));
    }
    drop((resume, done));
    assert_eq!(durable.iter().collect::<Vec<_>>(), [1, 1, 1, 2, 2]);
}

#[test]
fn queued_size_is_close_to_the_written_size() {
    let compact = snapshot_of(1000).install.map(|snapshot| Compaction {
        snapshot,
        keep_from: 1,
        prev_term: 0,
    });
    let compaction = WalWrite { compact, ..initial_write() };
    for write in [initial_write(), records_of(3, 200), snapshot_of(200), compaction] {
        let disk = SimDisk::new(0);
        let (mut writer, _) = open(&disk).unwrap();
        let empty = disk.size();
        writer.append(GROUP, write.clone());
        writer.append(OTHER_GROUP, write);
        let estimate = writer.queued_bytes();
        writer.flush().unwrap();
        let written = disk.size() - empty;
        assert!((written..2 * written).contains(&estimate), "{estimate} for {written} bytes");
        assert_eq!(writer.queued_bytes(), 0);
    }
}

#[test]
fn dropping_the_last_handle_completes_writes_and_unlocks_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let open = || {
        let disk = Arc::new(DirectoryDisk::open(dir.path()).unwrap());
        Wal::open(disk, WalOptions::default()).unwrap()
    };
    let (wal, _) = open();
    let (done, durable) = channel();
    wal.append(GROUP, records_of(3, 100 * KIB), send_result(&done));
    drop(wal);
    durable.try_recv().unwrap().unwrap();
    assert_eq!(open().1[0].last_index(), LogIndex(3));
}

#[test]
fn callback_may_drop_the_last_handle() {
    let (wal, _) = Wal::open(Arc::new(SimDisk::new(0)), WalOptions::default()).unwrap();
    let last_handle = wal.clone();
    let (done, dropped) = channel();
    let resume = block_writer(&wal, move || {
        drop(last_handle);
        done.send(()).unwrap();
    });
    drop(wal);
    drop(resume);
    dropped.recv().unwrap();
}

#[test]
fn first_disk_error_is_kept_as_the_failure() {
    let disk = SimDisk::new(0);
    let (wal, _) = open_wal(&disk);
    assert!(wal.failure().is_none());
    disk.fail_after(1, Fault::Broken);
    wal.append(GROUP, initial_write(), Box::new(|result| assert!(result.is_err())));
    let expected = "cannot sync simulated disk: 0000000000000001.segment";
    assert_eq!(wal.failure().unwrap().to_string(), expected);
    assert_eq!(wal.recover(GROUP).unwrap_err().to_string(), expected);
    assert_eq!(wal.syncs(), 0);
}

#[test]
fn open_wal_recovers_the_same_state_as_a_restart() {
    let disk = SimDisk::new(0);
    let (wal, _) = open_wal(&disk);
    assert_eq!(wal.recover(GROUP).unwrap(), None);
    persist(&wal, GROUP, first_write((1..=5).map(|id| add_member(id, 1, id)).collect()));
    let newest = snapshot(3, 1, &[1, 2, 3]);
    let compact = Compaction { snapshot: newest.clone(), keep_from: 2, prev_term: 1 };
    persist(&wal, GROUP, WalWrite { compact: Some(compact), ..WalWrite::default() });

    let recovered = wal.recover(GROUP).unwrap().unwrap();
    assert_eq!(recovered.snapshot(), Some(&newest));
    assert_eq!(recovered.last_index(), LogIndex(5));
    let after_snapshot = [4, 5].map(|id| (LogIndex(id), MembershipChange::Add(RaftId(id))));
    assert_eq!(recovered.membership_changes, after_snapshot);
    assert_eq!(open_wal(&disk).1, [recovered]);
}

#[test]
fn late_write_does_not_recreate_a_removed_group() {
    let disk = SimDisk::new(0);
    let wal = open_with_small_segments(&disk);
    persist(&wal, GROUP, records_of(3, SEGMENT_BYTES));
    remove(&wal, GROUP);
    persist(&wal, GROUP, WalWrite { hard_state: Some(hard_state(2, 1, 0)), ..WalWrite::default() });
    assert_eq!(wal.recover(GROUP).unwrap(), None);
    assert_eq!(segments(&disk), [segment_name(2)]);
    assert_eq!(open_wal(&disk).1, []);
}

#[test]
fn read_stops_at_the_size_limit() {
    let write = records_of(4, 100);
    let (wal, _) = wal_with(write.clone());
    for (max_bytes, count) in [(0, 1), (199, 1), (200, 2), (299, 2), (u64::MAX, 3)] {
        let read = wal.read_entries(GROUP, 2..5, max_bytes).unwrap();
        assert_eq!(read, write.entries[1..=count], "{max_bytes}");
    }
}

#[test]
fn read_rejects_a_record_that_changed_on_disk() {
    let disk = SimDisk::new(0);
    let (wal, _) = open_wal(&disk);
    persist(&wal, GROUP, initial_write());
    let offset = disk.size() + record::BATCH_RECORD_LENGTH as u64;
    persist(&wal, GROUP, WalWrite { entries: vec![entry(1, 1, 10)], ..WalWrite::default() });
    for (segment, group, index, expected) in [
        (2, GROUP, 1, "a record does not match its checksum"),
        (1, OTHER_GROUP, 1, "a record belongs to another group"),
        (1, GROUP, 2, "the record is not the expected entry"),
    ] {
        let mut bytes = Vec::new();
        let other = record::Record::Entry(entry(index, 1, 10));
        record::put(&mut bytes, segment, offset, group, true, &other);
        disk.open(&segment_name(1)).unwrap().write_at(offset, &bytes).unwrap();
        let error = wal.read_entries(GROUP, 1..2, u64::MAX).unwrap_err().to_string();
        assert!(error.contains(&format!("at offset {offset}: {expected}")), "{error}");
    }
}

#[test]
fn usage_counts_only_needed_records_as_live() {
    let disk = SimDisk::new(0);
    let wal = open_with_small_segments(&disk);
    let usage = |live_bytes| WalUsage { bytes: disk.size(), live_bytes };
    persist(&wal, GROUP, records_of(3, 1000));
    persist(&wal, OTHER_GROUP, records_of(2, 100));
    assert_eq!(wal.usage(), usage(3200 + 2 * INITIAL_RECORD_BYTES));
    assert_eq!(open_wal(&disk).0.usage(), wal.usage());
    let bytes_from = |first| wal.entry_bytes(GROUP, LogIndex(first));
    assert_eq!([0, 1, 3, 4].map(bytes_from), [3000, 3000, 1000, 0]);

    persist(&wal, GROUP, records_of(1, 500));
    assert_eq!(wal.usage(), usage(700 + 2 * INITIAL_RECORD_BYTES));
    remove(&wal, GROUP);
    assert_eq!(wal.usage(), usage(200 + INITIAL_RECORD_BYTES));
    assert_eq!(bytes_from(0), 0);
}

#[test]
fn groups_get_equal_quotas_while_live_data_exceeds_the_limit() {
    let disk = SimDisk::new(0);
    let max_live_bytes = 1000 + 2 * INITIAL_RECORD_BYTES;
    let open = || {
        let options = WalOptions { max_live_bytes, ..WalOptions::default() };
        Wal::open_inline(Arc::new(disk.clone()), options).unwrap().0
    };
    let wal = open();
    persist(&wal, GROUP, records_of(1, 900));
    persist(&wal, OTHER_GROUP, records_of(1, 100));
    assert_eq!(wal.group_quota(), None);
    persist(&wal, OTHER_GROUP, records_of(1, 101));
    assert_eq!(wal.group_quota(), Some(max_live_bytes / 2));
    drop(wal);

    let wal = open();
    assert_eq!(wal.group_quota(), Some(max_live_bytes / 2));
    remove(&wal, OTHER_GROUP);
    assert_eq!(wal.group_quota(), None);
}

/// Returns whether the WAL is more than four segments larger than twice its live data.
fn is_oversized(wal: &Wal) -> bool {
    let usage = wal.usage();
    usage.bytes > 2 * usage.live_bytes + 4 * SEGMENT_BYTES
}

#[test]
fn oldest_segment_is_relocated_once_the_wal_is_oversized() {
    let disk = SimDisk::new(0);
    let wal = open_with_small_segments(&disk);
    persist(&wal, GROUP, records_of(2, 1000));
    for _ in 0..200 {
        let is_due = is_oversized(&wal);
        persist(&wal, OTHER_GROUP, snapshot_of(0));
        assert_eq!(!segments(&disk).contains(&segment_name(1)), is_due, "{:?}", wal.usage());
        if is_due {
            break;
        }
    }
    assert!(!segments(&disk).contains(&segment_name(1)));
    assert_eq!(wal.read_entries(GROUP, 1..3, u64::MAX).unwrap(), records_of(2, 1000).entries);
}

#[test]
fn batch_relocates_64_kib_or_twice_its_own_size() {
    let disk = SimDisk::new(0);
    let wal = open_with_small_segments(&disk);
    persist(&wal, GROUP, records_of(300, KIB));
    for _ in (0..100).take_while(|_| !is_oversized(&wal)) {
        persist(&wal, OTHER_GROUP, snapshot_of(50 * KIB));
    }
    // Relocation stops after the record that reaches the amount.
    for (own_kib, relocated_kib) in [(0, 64), (0, 64), (50, 101)] {
        let before = disk.size();
        persist(&wal, OTHER_GROUP, snapshot_of(own_kib * KIB));
        assert_eq!((disk.size() - before) / KIB, own_kib + relocated_kib);
    }
}
