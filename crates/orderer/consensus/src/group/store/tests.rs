//! Tests of the storage adapter, through the interface that the `raft` crate uses.

use raft::Storage;

use super::*;
use crate::Wal;
use crate::fixtures::{GROUP, entry, first_write, ids, snapshot, wal_with};

const COMPACTED: raft::Error = raft::Error::Store(StorageError::Compacted);

/// Returns a store with `entries`. Its WAL is empty, so only cached entries can be read.
fn store_with(entries: &[Entry]) -> RaftStorage {
    let mut store = RaftStorage::empty(GROUP, Arc::new(Wal::in_memory()));
    store.append(entries);
    store
}

/// Returns empty entries from index `first`, one for each element of `terms`.
fn with_terms(first: u64, terms: &[u64]) -> Vec<Entry> {
    (first..).zip(terms).map(|(index, &term)| entry(index, term, 0)).collect()
}

/// Returns an entry that takes up `bytes` in the cache.
fn sized(index: u64, bytes: u64) -> Entry {
    entry(index, 1, (bytes - ENTRY_OVERHEAD) as usize)
}

/// Returns the indexes of the entries that the store returns.
fn read(store: &RaftStorage, low: u64, high: u64, max_bytes: u64) -> Vec<u64> {
    let entries = store.entries(low, high, max_bytes, GetEntriesContext::empty(false)).unwrap();
    entries.iter().map(|entry| entry.index).collect()
}

fn cached(store: &RaftStorage) -> Vec<u64> {
    let indexes = store.first_index..=store.last_index;
    indexes.flat_map(|index| read(store, index, index + 1, 0)).collect()
}

/// Asserts that the log starts at `first`, after an entry of `prev_term`, and has these `terms`.
#[track_caller]
fn assert_log(store: &RaftStorage, first: u64, prev_term: u64, terms: &[u64]) {
    let end = first + terms.len() as u64;
    assert_eq!(Storage::first_index(store), Ok(first));
    assert_eq!(store.last_index(), Ok(end - 1));
    assert_eq!(store.prev_term(), prev_term);
    assert_eq!(store.term(first - 1), Ok(prev_term));
    assert_eq!((first..end).map(|index| store.term(index).unwrap()).collect::<Vec<_>>(), terms);
    assert_eq!(store.term(end), Err(raft::Error::Store(StorageError::Unavailable)));
    let entries = |low| store.entries(low, end, None, GetEntriesContext::empty(false));
    assert_eq!(entries(first), Ok(with_terms(first, terms)));
    if first > 1 {
        assert_eq!(store.term(first - 2), Err(COMPACTED));
        assert_eq!(entries(first - 1), Err(COMPACTED));
    }
    // Discarded entries must not use memory or count against the cache limit.
    let mut distinct = terms.to_vec();
    distinct.dedup();
    assert_eq!(store.terms.iter().map(|&(_, term)| term).collect::<Vec<_>>(), distinct);
    assert_eq!(store.tail_bytes, terms.len() as u64 * ENTRY_OVERHEAD);
}

#[test]
fn append_replaces_the_entries_from_its_first_index() {
    let mut store = store_with(&with_terms(1, &[1, 1, 2, 2, 3]));
    assert_log(&store, 1, 0, &[1, 1, 2, 2, 3]);
    store.append(&with_terms(4, &[4, 4, 5]));
    assert_log(&store, 1, 0, &[1, 1, 2, 4, 4, 5]);
    store.append(&with_terms(3, &[6]));
    assert_log(&store, 1, 0, &[1, 1, 6]);
}

#[test]
fn compaction_discards_no_entry_after_the_snapshot() {
    let terms = [2, 2, 3, 4, 4, 5];
    for (index, keep_from, first) in
        [(4, 0, 1), (4, 2, 2), (4, 4, 4), (4, 9, 5), (6, 6, 6), (6, 7, 7)]
    {
        let mut store = store_with(&with_terms(1, &terms));
        let newest = snapshot(index, terms[index as usize - 1], &[1]);
        store.compact(newest.clone(), keep_from);
        let (discarded, kept) = terms.split_at(first as usize - 1);
        assert_log(&store, first, discarded.last().copied().unwrap_or(0), kept);
        assert_eq!(store.newest_snapshot(), Some(&newest));
    }
}

#[test]
fn installed_snapshot_replaces_the_log_and_is_sent_with_the_current_members() {
    let mut store = store_with(&with_terms(1, &[1, 2]));
    let unavailable = raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable);
    assert_eq!(store.snapshot(0, 2), Err(unavailable));
    store.install(snapshot(7, 3, &[1, 2]));
    assert_log(&store, 8, 3, &[]);
    assert_eq!(store.members(), ids(&[1, 2]));
    store.set_members(ids(&[1, 2, 3]));
    assert_eq!(Snapshot::from(&store.snapshot(0, 3).unwrap()), snapshot(7, 3, &[1, 2, 3]));
}

#[test]
fn cache_evicts_the_oldest_durable_entries_above_its_limit() {
    let half_cache = MAX_CACHED_BYTES / 2;
    let half_ready = MAX_COMMITTED_BYTES / 2;
    for (bytes, durable, delivered, expected) in [
        (half_cache, 4, 4, &[3, 4][..]),
        (half_cache + 1, 4, 4, &[4]),
        (half_cache, 1, 4, &[2, 3, 4]),
        // Entries that have not been delivered have a higher limit.
        (half_cache, 4, 1, &[2, 3, 4]),
        (half_ready, 4, 0, &[3, 4]),
    ] {
        let mut store = store_with(&[1, 2, 3, 4].map(|index| sized(index, bytes)));
        store.mark_durable(durable);
        store.trim(delivered);
        assert_eq!(cached(&store), expected, "{bytes} {durable} {delivered}");
    }
}

#[test]
fn replacement_of_a_durable_entry_stays_cached_until_it_is_durable() {
    let mut store = store_with(&with_terms(1, &[1, 1, 1]));
    store.mark_durable(3);
    store.append(&[sized(2, MAX_CACHED_BYTES + 1)]);
    store.trim(2);
    assert_eq!(cached(&store), [2]);
    store.mark_durable(2);
    store.trim(2);
    assert!(cached(&store).is_empty());
}

#[test]
fn read_continues_from_the_wal_into_the_cache_up_to_the_size_limit() {
    let entries: Vec<_> = (1..=6).map(|index| sized(index, 100)).collect();
    let (wal, recovered) = wal_with(first_write(entries[..3].to_vec()));
    let mut store = RaftStorage::from_recovered(recovered, Vec::new(), Arc::new(wal));
    store.append(&entries[3..]);
    for (low, high, max_bytes, expected) in [
        (1, 7, u64::MAX, &[1, 2, 3, 4, 5, 6][..]),
        (1, 3, u64::MAX, &[1, 2]),
        (2, 4, u64::MAX, &[2, 3]),
        (5, 6, u64::MAX, &[5]),
        (1, 7, 0, &[1]),
        (4, 7, 0, &[4]),
        (4, 7, 199, &[4]),
        (4, 7, 200, &[4, 5]),
        (3, 7, 299, &[3, 4]),
        (3, 7, 300, &[3, 4, 5]),
    ] {
        assert_eq!(read(&store, low, high, max_bytes), expected, "{low}..{high} {max_bytes}");
    }
}

#[test]
fn first_read_failure_is_recorded_instead_of_returned() {
    let (_, recovered) = wal_with(first_write(with_terms(1, &[1, 1])));
    let store = RaftStorage::from_recovered(recovered, Vec::new(), Arc::new(Wal::in_memory()));
    assert!(read(&store, 1, 3, 0).is_empty());
    let unavailable = raft::Error::Store(StorageError::LogTemporarilyUnavailable);
    assert_eq!(store.entries(2, 3, None, GetEntriesContext::empty(true)), Err(unavailable));
    assert!(matches!(store.take_failure(), Some(WalError::MissingEntry { index: 1, .. })));
    assert!(store.take_failure().is_none());
}
