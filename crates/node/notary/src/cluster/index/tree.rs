//! The files of an index: a `fjall` LSM tree, its lock, and the format of its entries. Every function
//! blocks. Nothing here knows the database.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind};
use std::ops::Bound;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use fjall::config::{PartitioningPolicy, PinningPolicy};
use fjall::{AbstractTree as _, Database, Keyspace, KeyspaceCreateOptions, LsmError, PersistMode};
use quorate_ledger::{StateRef, Timestamp, TxId};
use quorate_runtime::tasks::{TaskFailure, lock};
use quorate_storage::{HistoryHead, HistoryPage, NotarisedTransaction, SpentState};
use xxhash_rust::xxh3::xxh3_128;

use super::summary::{Entry, EntrySum, Summary};
use super::tables::{CHANGED, Tables};

const FORMAT_VERSION: u8 = 2;

const LOCK_FILE: &str = "lock";
const TREE_DIRECTORY: &str = "tree";
/// This file is inside the tree's directory, so that a rebuild deletes it.
const SUMMARIES_FILE: &str = "summaries";
/// While this file exists, the tree is deleted instead of opened.
pub(super) const REBUILD_FILE: &str = "rebuild";

/// The first byte of each kind of key. The latest head has the highest key of a tree.
const STATE: u8 = 0;
const TRANSACTION: u8 = 1;
const HEAD: u8 = 2;

/// The memory for blocks, and for the Bloom filters that are not pinned, in bytes.
const CACHE_BYTES: u64 = 64 * 1024 * 1024;

/// The size of the write buffer, in bytes, at which it is flushed, and at which writes wait.
/// This crate's unit tests use less, so that they reach flushes and compactions.
const FLUSH_BYTES: u64 = if cfg!(test) { 128 * 1024 } else { 16 * 1024 * 1024 };
const MAX_BUFFER_BYTES: u64 = 3 * FLUSH_BYTES;

/// A size of the write buffer that is never reached, so that only `limit_buffer` starts a flush.
const UNREACHED_BUFFER_BYTES: u64 = 1024 * 1024 * 1024;

/// The number of tables in level 0 at which the writer compacts the tree itself.
const MAX_LEVEL_0_TABLES: usize = 20;

const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(5);

const MAX_OPEN_FILES: usize = 128;

#[derive(Debug, thiserror::Error)]
pub(super) enum TreeError {
    #[error("another process is using it, or it is still being closed")]
    Locked,
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Library(fjall::Error),
    #[error("a flush or a compaction has failed; the disk may be full or faulty")]
    Poisoned,
    #[error(transparent)]
    Task(#[from] TaskFailure),
    #[error("{0}")]
    Invalid(&'static str),
}

impl TreeError {
    /// Returns whether the files may be intact, which the checks of [`Tree::open`] would show.
    pub(super) fn may_be_intact(&self) -> bool {
        matches!(self, Self::Io(error) if error.kind() == CHANGED)
    }
}

impl From<fjall::Error> for TreeError {
    fn from(error: fjall::Error) -> Self {
        match error {
            fjall::Error::Poisoned => Self::Poisoned,
            fjall::Error::Io(error) | fjall::Error::Storage(LsmError::Io(error)) => Self::Io(error),
            error => Self::Library(error),
        }
    }
}

type Result<T> = std::result::Result<T, TreeError>;

const MALFORMED: TreeError = TreeError::Invalid("an entry is malformed");

/// The part of the history that a tree contains, and the numbers of its entries.
#[derive(Debug, Clone, Copy, BorshSerialize, BorshDeserialize)]
pub(super) struct Head {
    version: u8,
    pub(super) history: HistoryHead,
    transactions: u64,
    states: u64,
    /// The number of states that are markers of cancellations or cut-offs.
    markers: u64,
    /// The sum of all entries that were written before this one, including the earlier heads.
    earlier: EntrySum,
}

impl Head {
    const EMPTY: Self = Self {
        version: FORMAT_VERSION,
        history: HistoryHead::EMPTY,
        transactions: 0,
        states: 0,
        markers: 0,
        earlier: EntrySum::ZERO,
    };

    /// Returns whether there is more than cancellations and cut-offs, each of which spends one marker.
    pub(super) fn has_notarised(&self) -> bool {
        self.transactions.max(self.states) > self.markers
    }

    fn entry(&self) -> Entry {
        ([&[HEAD][..], &self.history.pages.to_be_bytes()].concat(), encode(self))
    }

    /// Returns the sum of all entries up to and including this head.
    fn sum(&self) -> EntrySum {
        if self.history == HistoryHead::EMPTY {
            return EntrySum::ZERO;
        }
        let (key, value) = self.entry();
        self.earlier.with(&key, &value)
    }

    /// Returns the latest head among some entries. Fails unless they are exactly those that were
    /// written up to that head.
    fn verified(entries: &Summary) -> Result<Self> {
        const DIFFERENT: TreeError =
            TreeError::Invalid("its entries are not those that were written");
        let head = match &entries.last {
            None => Self::EMPTY,
            Some((key, _)) if key.first() != Some(&HEAD) => return Err(DIFFERENT),
            Some((_, value)) if value.first() != Some(&FORMAT_VERSION) => {
                return Err(TreeError::Invalid("another release has written it"));
            }
            Some((_, value)) => decode(value)?,
        };
        if entries.sum == head.sum() { Ok(head) } else { Err(DIFFERENT) }
    }
}

/// The value of a transaction's entry.
#[derive(BorshSerialize, BorshDeserialize)]
struct Request {
    committed_at: Timestamp,
    requester: String,
}

fn state_key(state: &StateRef) -> Vec<u8> {
    [&[STATE][..], state.tx.as_bytes(), &state.index.to_be_bytes()].concat()
}

fn transaction_key(tx: &TxId) -> Vec<u8> {
    [&[TRANSACTION][..], tx.as_bytes()].concat()
}

fn state_entry((state, consumer): &(StateRef, TxId)) -> Entry {
    (state_key(state), encode(consumer))
}

fn transaction_entry(row: &NotarisedTransaction) -> Entry {
    let request = Request { committed_at: row.committed_at, requester: row.requester.clone() };
    (transaction_key(&row.tx), encode(&request))
}

fn encode(value: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(value).expect("writing to memory does not fail")
}

fn decode<T: BorshDeserialize>(bytes: &[u8]) -> Result<T> {
    borsh::from_slice(bytes).map_err(|_| MALFORMED)
}

/// An open tree. Dropping it waits for a running compaction.
pub(super) struct Tree {
    tables: Mutex<Tables>,
    /// The path of [`REBUILD_FILE`].
    rebuild: PathBuf,
    entries: Keyspace,
    database: Database,
    head: Mutex<Head>,
    /// The number of pages at the start of the latest flush, which may still be running.
    sealed_pages: AtomicU64,
    /// The number of pages that the tables must have, because they have left the write buffer.
    flushed_pages: AtomicU64,
    /// The last field, because `fjall` opens and deletes files by their paths until it has closed.
    _lock: File,
}

impl Tree {
    /// Opens or creates the tree in `directory`, and checks that it has lost no entries. After an
    /// error other than [`TreeError::Locked`], or a crash, the next call starts an empty tree.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        // The entries name the requesters, so they are as private as the database.
        let created = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => TreeError::Invalid("it is a file or a broken link"),
            _ => error.into(),
        })?;
        let lock = touch(&directory.join(LOCK_FILE))?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => TreeError::Locked,
            TryLockError::Error(error) => error.into(),
        })?;
        let path = directory.join(TREE_DIRECTORY);
        let rebuild = directory.join(REBUILD_FILE);
        if rebuild.try_exists()? && path.try_exists()? {
            tracing::warn!("rebuilding the index of spent states from the history");
            fs::remove_dir_all(&path)?;
        }
        touch(&rebuild)?;
        check_manifests(&path)?;
        // With more threads, one of them spins for as long as another compacts.
        let database = Database::builder(&path)
            .worker_threads(1)
            .cache_size(CACHE_BYTES)
            .max_cached_files(Some(MAX_OPEN_FILES))
            .open()?;
        let entries = database.keyspace("entries", keyspace_options)?;
        let tree = Self {
            tables: Mutex::new(Tables::new(path.join(SUMMARIES_FILE))),
            rebuild,
            entries,
            database,
            head: Mutex::new(Head::EMPTY),
            sealed_pages: AtomicU64::new(0),
            flushed_pages: AtomicU64::new(0),
            _lock: lock,
        };
        tree.load_head()?;
        fs::remove_file(&tree.rebuild)?;
        Ok(tree)
    }

    /// Fails if a table is damaged, or if a flush or a compaction has changed the entries. Call it
    /// before you use the result of a read.
    pub(super) fn check_tables(&self) -> Result<()> {
        let flushed = self.note_finished_flush();
        // A flush takes only whole batches, so the tables end with a head.
        let pages = Head::verified(&lock(&self.tables).verify(&self.entries)?)?.history.pages;
        // Without its newest table, a tree still adds up to an earlier head.
        if pages < flushed {
            return Err(TreeError::Invalid("its latest entries are missing"));
        }
        self.flushed_pages.fetch_max(pages, SeqCst);
        Ok(())
    }

    /// Returns the number of pages that the tables must now have.
    fn note_finished_flush(&self) -> u64 {
        let sealed = self.sealed_pages.load(SeqCst);
        if self.entries.sealed_memtable_count() == 0 {
            self.flushed_pages.fetch_max(sealed, SeqCst);
        }
        self.flushed_pages.load(SeqCst)
    }

    /// Starts to move the write buffer to a table. No other flush may be running.
    fn start_flush(&self) -> Result<()> {
        self.note_finished_flush();
        self.entries.rotate_memtable()?;
        self.sealed_pages.store(self.head().history.pages, SeqCst);
        Ok(())
    }

    /// Makes the next [`Self::open`] delete the tree.
    pub(super) fn mark_for_rebuild(&self) {
        if let Err(error) = touch(&self.rebuild) {
            tracing::warn!(%error, "cannot mark the index of spent states for a rebuild");
        }
    }

    fn load_head(&self) -> Result<()> {
        self.wait_while(|| self.entries.sealed_memtable_count() > 0)?;
        let mut entries = lock(&self.tables).verify(&self.entries)?;
        let buffer = self.entries.tree.active_memtable();
        entries.merge(&Summary::of(buffer.iter().map(|it| Ok((it.key.user_key, it.value))))?);
        *lock(&self.head) = Head::verified(&entries)?;
        self.check_tables()
    }

    /// Waits for the background thread. Unlike the waits in `fjall`, it ends if that thread fails.
    fn wait_while(&self, condition: impl Fn() -> bool) -> Result<()> {
        while condition() {
            self.database.persist(PersistMode::Buffer)?;
            std::thread::sleep(FLUSH_POLL_INTERVAL);
        }
        Ok(())
    }

    pub(super) fn head(&self) -> Head {
        *lock(&self.head)
    }

    /// Adds the pages that follow the head, atomically and without a sync. Calls must not overlap.
    pub(super) fn append(&self, pages: &[HistoryPage]) -> Result<()> {
        let mut head = self.head();
        head.earlier = head.sum();
        let mut batch = self.database.batch();
        for HistoryPage { head: history, spends } in pages {
            assert_eq!(history.pages, head.history.pages + 1, "the index would miss a page");
            // Readers see a batch entry by entry, and expect to find a spent state's consumer.
            let transactions = spends.transactions.iter().map(transaction_entry);
            for (key, value) in transactions.chain(spends.states.iter().map(state_entry)) {
                head.earlier = head.earlier.with(&key, &value);
                batch.insert(&self.entries, key, value);
            }
            let markers = spends.states.iter().filter(|(state, _)| state.is_marker());
            head.history = *history;
            head.transactions += spends.transactions.len() as u64;
            head.states += spends.states.len() as u64;
            head.markers += markers.count() as u64;
        }
        let (key, value) = head.entry();
        batch.insert(&self.entries, key, value);
        batch.commit()?;
        *lock(&self.head) = head;
        self.limit_buffer()
    }

    /// `fjall` would request a flush with every write until its thread is free. Those requests can
    /// fill the queue to which that thread also sends, which is a deadlock.
    fn limit_buffer(&self) -> Result<()> {
        let is_flushing = || self.entries.sealed_memtable_count() > 0;
        self.wait_while(|| is_flushing() && self.database.write_buffer_size() > MAX_BUFFER_BYTES)?;
        if !is_flushing() && self.database.write_buffer_size() > FLUSH_BYTES {
            // `fjall` runs one step of compaction for each flush. A step moves the data of several
            // flushes down one level, so only a very deep tree can fall behind. At 30 tables it would
            // stop all writes, and with them all flushes.
            if self.entries.l0_table_count() >= MAX_LEVEL_0_TABLES {
                self.entries.major_compact()?;
            }
            self.start_flush()?;
        }
        Ok(())
    }

    fn get<T: BorshDeserialize>(&self, key: &[u8]) -> Result<Option<T>> {
        self.entries.get(key)?.map(|value| decode(&value)).transpose()
    }

    pub(super) fn consumers(&self, states: &[StateRef]) -> Result<BTreeMap<StateRef, TxId>> {
        let mut found = BTreeMap::new();
        for state in states {
            found.extend(self.get(&state_key(state))?.map(|consumer| (*state, consumer)));
        }
        Ok(found)
    }

    pub(super) fn notarised(&self, transactions: &[TxId]) -> Result<BTreeSet<TxId>> {
        let mut found = BTreeSet::new();
        for tx in transactions {
            found.extend(self.entries.get(transaction_key(tx))?.map(|_| *tx));
        }
        Ok(found)
    }

    /// Returns up to `limit` entries of one `kind` whose keys follow `after`, in key order.
    fn scan(&self, kind: u8, after: Option<Vec<u8>>, limit: u32) -> Result<Vec<fjall::KvPair>> {
        let start = Bound::Excluded(after.unwrap_or_else(|| vec![kind]));
        let entries = self.entries.range((start, Bound::Excluded(vec![kind + 1])));
        entries.take(limit as usize).map(|entry| Ok(entry.into_inner()?)).collect()
    }

    pub(super) fn notarised_after(&self, after: Option<TxId>, limit: u32) -> Result<Vec<TxId>> {
        let entries = self.scan(TRANSACTION, after.as_ref().map(transaction_key), limit)?;
        entries.iter().map(|(key, _)| decode(&key[1..])).collect()
    }

    pub(super) fn spent_states(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<SpentState>> {
        let mut states = Vec::new();
        for (key, value) in self.scan(STATE, after.as_ref().map(state_key), limit)? {
            let (tx, index) = key[1..].split_last_chunk().ok_or(MALFORMED)?;
            let consumed_by = decode(&value)?;
            let request: Option<Request> = self.get(&transaction_key(&consumed_by))?;
            states.push(SpentState {
                state: StateRef::new(decode(tx)?, u32::from_be_bytes(*index)),
                consumed_by,
                request: request.and_then(|it| Some((it.requester.parse().ok()?, it.committed_at))),
            });
        }
        Ok(states)
    }
}

/// Opens or creates a file. It does not truncate it, because the path may be a link to another file.
fn touch(path: &Path) -> io::Result<File> {
    File::options().create(true).append(true).open(path)
}

fn keyspace_options() -> KeyspaceCreateOptions {
    KeyspaceCreateOptions::default()
        .max_memtable_size(UNREACHED_BUFFER_BYTES)
        // Nearly every lookup ends at the Bloom filters, and a pinned filter is faster than a cached one.
        // Those that are written for levels 0 to 2 take up to 60 MB for 45 million keys, and twice that
        // while a level is added. Larger levels have partitioned filters, of which only the top-level
        // index is pinned.
        .filter_block_pinning_policy(PinningPolicy::all(true))
        .filter_block_partitioning_policy(PartitioningPolicy::new([false, false, false, true]))
        .index_block_partitioning_policy(PartitioningPolicy::new([false, true]))
}

/// Verifies the checksums of the lists of tables, which `fjall` 3.1 writes but does not check. A
/// changed byte in a list can hide all keys of a table.
fn check_manifests(tree: &Path) -> Result<()> {
    let keyspaces = match fs::read_dir(tree.join("keyspaces")) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        keyspaces => keyspaces?,
    };
    for keyspace in keyspaces {
        let keyspace: PathBuf = keyspace?.path();
        let current = fs::read(keyspace.join("current"))?;
        let (version, checksum, _algorithm): (u64, u128, u8) = decode(&current)?;
        if xxh3_128(&fs::read(keyspace.join(format!("v{version}")))?) != checksum {
            return Err(TreeError::Invalid("its list of files is damaged"));
        }
    }
    Ok(())
}

#[cfg(test)]
impl Tree {
    /// Moves all entries from the journal to a table.
    pub(super) fn flush(&self) {
        let is_flushing = || self.entries.sealed_memtable_count() > 0;
        self.wait_while(is_flushing).unwrap();
        self.start_flush().unwrap();
        self.wait_while(is_flushing).unwrap();
    }

    /// Does what a faulty flush or compaction might.
    pub(super) fn lose_tables(&self) {
        self.entries.tree.drop_range::<&[u8], _>(..).unwrap();
    }

    pub(super) fn compact(&self) {
        self.entries.major_compact().unwrap();
    }

    pub(super) fn count_entries(&self) -> usize {
        self.entries.len().unwrap()
    }
}
