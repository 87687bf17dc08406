//! The write-ahead log (WAL) that all Raft groups of a process share.
//!
//! Groups submit [`WalWrite`]s. One thread writes them in batches with a single sync per batch
//! (group commit), while the next batch accumulates. A write is reported as durable only after its
//! sync. After the first disk error, all writes fail until the WAL is reopened.
//!
//! This module contains the public types and the writer thread. Submodules implement the record
//! format, recovery, the in-memory index, and batch writing and segment deletion.

mod index;
mod journal;
mod record;
mod recovery;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};

use self::journal::{SharedState, WalWriter};
pub(crate) use self::record::{MAGIC, decode_snapshot_file, encode_snapshot_file};
use crate::disk::Disk;
use crate::membership::{self, EntryError, MembershipChange};
#[cfg(feature = "simulation")]
use crate::simulation::SimDisk;
use crate::{GroupId, LogIndex, RaftId, Term};

/// The maximum number of queued writes. When the queue is full, [`Wal::append`] blocks.
pub const MAX_QUEUED_WRITES: usize = 16_384;

/// The target size of a write batch, in bytes. The write that reaches this size is the last in its
/// batch.
pub const MAX_BATCH_BYTES: u64 = 8 << 20;

/// The maximum size of a WAL segment file, in bytes.
pub const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// The smallest WAL size limit, in bytes, that [`WalOptions::with_size_limit`] applies.
pub const MIN_WAL_BYTES: u64 = 64 << 20;

/// The default limit on the WAL's disk usage, in bytes.
pub const DEFAULT_WAL_BYTES: u64 = 4 << 30;

/// A Raft snapshot: the state at a log index, which replaces all entries up to that index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// The index of the last entry that the snapshot covers.
    pub index: LogIndex,
    /// The term of the last entry that the snapshot covers.
    pub term: Term,
    /// The ids of the Raft group's members that the snapshot records, in ascending order.
    pub members: Vec<RaftId>,
    /// The application's state in the snapshot, which is opaque to the Raft group.
    pub data: Bytes,
}

/// An atomic update to a Raft group's durable state: hard state, entries, a snapshot or a
/// compaction. Only a [`Group`](crate::Group) creates these updates.
#[derive(Clone, Debug, Default, PartialEq)]
#[must_use = "a write is not durable until it is appended to the WAL"]
pub struct WalWrite {
    pub(crate) recovery_state: Option<RecoveryState>,
    pub(crate) install: Option<Snapshot>,
    pub(crate) entries: Vec<Entry>,
    pub(crate) hard_state: Option<HardState>,
    pub(crate) compact: Option<Compaction>,
}

impl WalWrite {
    /// Returns the approximate size of this write on disk, in bytes.
    fn estimated_size(&self) -> u64 {
        let entries: usize = self.entries.iter().map(|entry| entry.data.len() + 64).sum();
        let compacted = self.compact.as_ref().map(|compact| &compact.snapshot);
        let snapshots = self.install.iter().chain(compacted);
        let snapshots: usize = snapshots.map(|snapshot| snapshot.data.len() + 64).sum();
        (entries + snapshots + 64) as u64
    }
}

/// Whether a member's WAL still records every vote and acknowledgement that the member has sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryState {
    /// The member's WAL is complete, and the member takes part in elections.
    Normal,
    /// The Raft member started with an empty log. It cannot detect whether it is new or lost its
    /// data.
    Joining(CatchUpTarget),
    /// The member is known to have lost its WAL and has not caught up yet.
    Recovering(CatchUpTarget),
    /// The member has the initial log of a new group, but the other members have not confirmed
    /// that it has never run before.
    Bootstrapping,
    /// Like `Normal`, but the group started without some founding members, and this member has not
    /// seen them run. Bit `n` stands for Raft id `n`.
    AwaitingFounders(u64),
}

impl RecoveryState {
    pub(crate) fn catch_up_target(self) -> Option<CatchUpTarget> {
        match self {
            Self::Normal | Self::Bootstrapping | Self::AwaitingFounders(_) => None,
            Self::Joining(target) | Self::Recovering(target) => Some(target),
        }
    }
}

/// The log index that a Raft member that is joining or has lost its WAL must reach before it votes.
/// A target from a later term takes precedence.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct CatchUpTarget {
    /// The term of the leader whose commit index this member must reach before it votes.
    pub(crate) term: u64,
    pub(crate) index: u64,
}

/// A log compaction: a snapshot that replaces the entries before the index `keep_from`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Compaction {
    pub(crate) snapshot: Snapshot,
    pub(crate) keep_from: u64,
    /// The term of the last Raft entry that the compaction discards.
    pub(crate) prev_term: u64,
}

/// A callback that runs once, when a write has become durable or has failed. It runs on the WAL's
/// writer thread and must not block.
pub type OnDurable = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// The settings of the shared WAL.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The size, in bytes, at which a segment is closed and a new one is started. Capped at
    /// [`MAX_SEGMENT_BYTES`].
    pub segment_bytes: u64,
    /// The limit, in bytes, on the WAL records that the Raft groups still need. Above it,
    /// [`Wal::group_quota`] returns how much each group may keep.
    pub max_live_bytes: u64,
    /// Random bytes in the marker record that starts each synced batch of WAL writes. Clients must
    /// not know them: a marker forged inside an entry would make a torn write look like corruption.
    /// The default (zeros) is for tests.
    pub salt: [u8; 16],
}

impl WalOptions {
    /// Creates options that keep the WAL's files below `bytes` in total, provided that groups take
    /// snapshots to stay within [`Wal::group_quota`]. A limit below [`MIN_WAL_BYTES`] is raised to
    /// that value.
    pub fn with_size_limit(bytes: u64, salt: [u8; 16]) -> Self {
        let bytes = bytes.max(MIN_WAL_BYTES);
        // The files can grow to twice the size of the live data, plus a few segments.
        Self { segment_bytes: (bytes / 16).min(16 << 20), max_live_bytes: bytes / 4, salt }
    }
}

impl Default for WalOptions {
    fn default() -> Self {
        Self::with_size_limit(DEFAULT_WAL_BYTES, [0; 16])
    }
}

/// The disk usage of the WAL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalUsage {
    /// The total size of all WAL segment files, in bytes.
    pub bytes: u64,
    /// The size, in bytes, of the records that groups still need because no snapshot covers them
    /// yet.
    pub live_bytes: u64,
}

/// The state of a group as read from the WAL. Pass it to [`Group::recover`](crate::Group::recover)
/// to restart the group.
#[derive(Clone, Debug, PartialEq)]
pub struct RecoveredGroup {
    pub(crate) group: GroupId,
    pub(crate) recovery_state: RecoveryState,
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Option<Snapshot>,
    pub(crate) first_index: u64,
    pub(crate) prev_term: u64,
    pub(crate) last_index: u64,
    /// The first index of each term, as `(index, term)` pairs.
    pub(crate) terms: VecDeque<(u64, u64)>,
    /// The membership changes after the snapshot, with their indexes.
    pub(crate) membership_changes: Vec<(LogIndex, MembershipChange)>,
}

impl RecoveredGroup {
    /// Returns the id of the recovered group.
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// Returns the index of the last entry, or the snapshot's index if there are no entries, or 0
    /// if there is neither.
    pub fn last_index(&self) -> LogIndex {
        LogIndex(self.last_index)
    }

    /// Returns the group's newest snapshot, if any.
    pub fn snapshot(&self) -> Option<&Snapshot> {
        self.snapshot.as_ref()
    }

    /// Returns the first Raft invariant that the recovered state violates, if any. Valid records
    /// can still add up to a state that the `raft` crate cannot handle.
    pub(crate) fn find_inconsistency(&self) -> Option<&'static str> {
        // The term before the first entry is 0 if and only if the log has never been compacted.
        if (self.first_index == 1) != (self.prev_term == 0) {
            return Some("the first index and the term before it do not match");
        }
        let mut latest_term = self.prev_term;
        for &(_, term) in &self.terms {
            if term < latest_term.max(1) {
                return Some("the entry terms are zero or decreasing");
            }
            latest_term = term;
        }
        if self.hard_state.term < latest_term {
            return Some("an entry's term is higher than the current term");
        }
        let snapshot = self.snapshot.as_ref()?;
        let snapshot_term = self
            .terms
            .iter()
            .rev()
            .find(|(since, _)| *since <= snapshot.index.0)
            .map_or(self.prev_term, |&(_, term)| term);
        if snapshot.term != Term(snapshot_term) || snapshot.members.contains(&RaftId::NONE) {
            return Some("the snapshot's term or members do not match the log");
        }
        None
    }
}

/// A member without a WAL cannot vote, so the others must form a quorum without it.
const DISCARD_ADVICE: &str = "In a cluster of at least three, you can instead restart with an \
                              empty WAL, on one orderer at a time while all others run";

/// An error from the WAL. After a failed write or sync, all further writes fail.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WalError {
    /// The WAL has been closed.
    #[error("the WAL is closed")]
    Closed,
    /// A requested entry is not in the WAL.
    #[error("the WAL has no entry {index} for group {group}")]
    MissingEntry {
        /// The id of the group whose entry was requested.
        group: GroupId,
        /// The index of the first requested Raft entry that is not in the WAL.
        index: u64,
    },
    /// A file system operation failed.
    #[error("cannot {operation} {file}")]
    Io {
        /// The file operation on the WAL that failed, such as `write` or `sync`.
        operation: &'static str,
        /// The path of the WAL file or directory on which the operation failed.
        file: String,
        /// The operating system's error for the failed operation on the WAL.
        #[source]
        source: Arc<io::Error>,
    },
    /// Data that had been durably written to the WAL is corrupt.
    #[error(
        "{file} is damaged at offset {offset}: {reason}. Durable data was lost; this is not \
         an interrupted write. Restore the file. {DISCARD_ADVICE}"
    )]
    Corrupt {
        /// The path of the corrupt WAL segment file.
        file: String,
        /// The byte offset of the corruption in the WAL segment file.
        offset: u64,
        /// The defect that was found in the corrupt WAL segment file.
        reason: WalDefect,
    },
    /// A segment has a format version that this binary cannot read.
    #[error(
        "{file} has log format version {version}, but this program reads only version {}. Run the \
         binary that wrote it. {DISCARD_ADVICE}",
        record::VERSION
    )]
    UnsupportedVersion {
        /// The path of the WAL segment file whose format version is unsupported.
        file: String,
        /// The WAL format version that the segment file declares.
        version: u32,
    },
    /// All WAL records are valid, but part of a Raft group's state is missing.
    #[error(
        "group {group} is incomplete in the {segments} segments of the WAL: {reason}. \
         Restore the missing files. {DISCARD_ADVICE}"
    )]
    Inconsistent {
        /// The id of the Raft group whose state in the WAL is incomplete.
        group: GroupId,
        /// The part of the Raft group's state that is missing from the WAL or cannot be read.
        reason: WalDefect,
        /// The number of segments in the WAL.
        segments: usize,
    },
}

/// A defect in the WAL or a snapshot file. The string in a variant says which record or field is
/// affected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WalDefect {
    /// A WAL record is incomplete or fails its checksum, as after a torn write.
    #[error("{0}")]
    Damaged(&'static str),
    /// A WAL record has invalid content, which a torn write cannot explain.
    #[error("{0}")]
    Malformed(&'static str),
    /// A WAL segment file, or a part of a Raft group's stored state, is absent.
    #[error("{0}")]
    Missing(&'static str),
    /// A log entry cannot be interpreted.
    #[error(transparent)]
    Entry(#[from] EntryError),
}

impl WalError {
    fn io(operation: &'static str, file: String, error: io::Error) -> Self {
        Self::Io { operation, file, source: Arc::new(error) }
    }

    fn corrupt(file: String, offset: u64, reason: WalDefect) -> Self {
        Self::Corrupt { file, offset, reason }
    }
}

/// Reads the log entries that a group no longer caches in memory.
pub trait EntryReader: Send + Sync {
    /// Reads the entries of `group` in `range`, up to `max_bytes` in total. The first entry is
    /// returned even if it is larger.
    fn read_entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, WalError>;
}

/// A handle to the shared write-ahead log. Cheap to clone. Dropping the last handle closes the WAL
/// and unlocks its directory.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<Inner>,
}

struct Inner {
    shared: Arc<SharedState>,
    writer: WriterHandle,
}

enum WriterHandle {
    Thread {
        // Requests are boxed because the channel allocates its full capacity up front.
        sender: Option<SyncSender<Box<WriteRequest>>>,
        thread: Option<JoinHandle<()>>,
    },
    /// Writes to the WAL on the caller's thread instead of a writer thread, for simulations.
    Inline(Mutex<WalWriter>),
}

struct WriteRequest {
    group: GroupId,
    /// The Raft state to write to the WAL, or `None` to delete the group from it.
    write: Option<WalWrite>,
    on_durable: OnDurable,
}

impl Wal {
    /// Opens the WAL on `disk` and reads it completely. Returns the WAL and the state of every
    /// group in it, sorted by group id.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: WalOptions,
    ) -> Result<(Self, Vec<RecoveredGroup>), WalError> {
        let location = disk.display_path("");
        let (wal_writer, recovered) = WalWriter::open(disk, options)?;
        let shared = wal_writer.shared();
        let (sender, receiver) = sync_channel(MAX_QUEUED_WRITES);
        let thread = thread::Builder::new()
            .name("quorate-log".to_owned())
            .spawn(move || run_writer(wal_writer, &receiver))
            .map_err(|error| WalError::io("start the WAL writer thread for", location, error))?;
        let writer = WriterHandle::Thread { sender: Some(sender), thread: Some(thread) };
        let inner = Arc::new(Inner { shared, writer });
        Ok((Self { inner }, recovered))
    }

    /// Opens the WAL on `disk` without a writer thread, for deterministic simulations.
    /// [`Wal::append`] then returns only once the write is durable or has failed.
    pub fn open_inline(
        disk: Arc<dyn Disk>,
        options: WalOptions,
    ) -> Result<(Self, Vec<RecoveredGroup>), WalError> {
        let (wal_writer, recovered) = WalWriter::open(disk, options)?;
        let shared = wal_writer.shared();
        let writer = WriterHandle::Inline(Mutex::new(wal_writer));
        let inner = Arc::new(Inner { shared, writer });
        Ok((Self { inner }, recovered))
    }

    /// Creates a synchronous in-memory WAL for tests.
    #[cfg(feature = "simulation")]
    pub fn in_memory() -> Self {
        let opened = Self::open_inline(Arc::new(SimDisk::new(0)), WalOptions::default());
        opened.expect("opening an empty simulated disk succeeds").0
    }

    /// Queues a write and calls `on_durable` when it is durable or has failed. The writes of one
    /// group become durable in order. Blocks if [`MAX_QUEUED_WRITES`] writes are already queued.
    pub fn append(&self, group: GroupId, write: WalWrite, on_durable: OnDurable) {
        self.submit(WriteRequest { group, write: Some(write), on_durable });
    }

    /// Removes a group and all its data from the WAL. Removing an unknown group succeeds.
    pub fn remove(&self, group: GroupId, on_durable: OnDurable) {
        self.submit(WriteRequest { group, write: None, on_durable });
    }

    /// Returns the current state of a group as it would be recovered by reopening the WAL, or
    /// `None` if the group is unknown.
    ///
    /// The group's previous instance must have stopped writing. Blocks until queued writes are
    /// durable.
    ///
    /// # Errors
    /// Returns an error if the WAL has failed or the group's records cannot be read.
    pub fn recover(&self, group: GroupId) -> Result<Option<RecoveredGroup>, WalError> {
        // Wait for the writes that the group's previous instance has queued.
        let (done, durable) = sync_channel(1);
        let on_durable: OnDurable = Box::new(move |result| {
            let _ = done.send(result);
        });
        self.append(group, WalWrite::default(), on_durable);
        durable.recv().unwrap_or(Err(WalError::Closed))?;
        let group_view = self.inner.shared.lock_index().group_view(group);
        let Some(group_view) = group_view else {
            return Ok(None);
        };
        let snapshot = group_view.snapshot(group)?;
        let snapshot_index = snapshot.as_ref().map_or(0, |snapshot| snapshot.index.0);
        let mut found = RecoveredGroup { snapshot, ..group_view.state };
        let mut next = found.first_index.max(snapshot_index + 1);
        while next <= found.last_index {
            for entry in self.read_entries(group, next..found.last_index + 1, MAX_BATCH_BYTES)? {
                next = entry.index + 1;
                let change = membership::change_in(&entry).map_err(|reason| {
                    let segments = self.inner.shared.lock_index().segments.len();
                    WalError::Inconsistent { group, reason: reason.into(), segments }
                })?;
                found
                    .membership_changes
                    .extend(change.map(|change| (LogIndex(entry.index), change)));
            }
        }
        Ok(Some(found))
    }

    /// Returns the number of write batches, one fsync each, that have been made durable since the
    /// WAL was opened.
    pub fn syncs(&self) -> u64 {
        self.inner.shared.syncs.load(Ordering::Relaxed)
    }

    /// Returns the WAL's current disk usage.
    pub fn usage(&self) -> WalUsage {
        self.inner.shared.lock_index().usage()
    }

    /// Returns how many bytes of entries each Raft group may keep while the records that are still
    /// needed exceed the WAL's size limit, or `None` while they do not. A group that exceeds the
    /// quota should take a snapshot.
    pub fn group_quota(&self) -> Option<u64> {
        let group_quota = self.inner.shared.group_quota.load(Ordering::Relaxed);
        (group_quota != journal::NO_QUOTA).then_some(group_quota)
    }

    /// Returns the size on disk, in bytes, of a group's entries from index `first` onwards.
    pub fn entry_bytes(&self, group: GroupId, first: LogIndex) -> u64 {
        self.inner.shared.lock_index().entry_bytes(group, first.0)
    }

    /// Returns the error that has disabled writing, if any. Writes keep failing until the WAL is
    /// reopened.
    pub fn failure(&self) -> Option<&WalError> {
        self.inner.shared.failure.get()
    }

    fn submit(&self, request: WriteRequest) {
        match &self.inner.writer {
            WriterHandle::Thread { sender, .. } => {
                let sender =
                    sender.as_ref().expect("the sender exists until the last handle is dropped");
                if let Err(returned) = sender.send(Box::new(request)) {
                    (returned.0.on_durable)(Err(WalError::Closed));
                }
            }
            WriterHandle::Inline(wal_writer) => {
                let mut wal_writer = wal_writer.lock().unwrap_or_else(PoisonError::into_inner);
                let on_durable = enqueue(&mut wal_writer, request);
                let result = wal_writer.flush();
                drop(wal_writer);
                on_durable(result);
            }
        }
    }
}

impl EntryReader for Wal {
    fn read_entries(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<Entry>, WalError> {
        let wal_index = self.inner.shared.lock_index();
        let found = wal_index.locate_entries(group, range, max_bytes)?;
        drop(wal_index);
        let read =
            |(index, location, file): index::LocatedEntry| file.read_entry(location, group, index);
        found.into_iter().map(read).collect()
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if let WriterHandle::Thread { sender, thread } = &mut self.writer {
            drop(sender.take());
            // A callback may drop the last handle on the writer thread, which must not join itself.
            if let Some(thread) = thread.take()
                && thread.thread().id() != thread::current().id()
            {
                let _ = thread.join();
            }
        }
    }
}

/// Runs the writer thread's group commit loop until all handles are dropped and the queue is empty.
fn run_writer(mut wal_writer: WalWriter, requests: &Receiver<Box<WriteRequest>>) {
    let mut callbacks = Vec::new();
    while let Ok(first) = requests.recv() {
        callbacks.push(enqueue(&mut wal_writer, *first));
        while wal_writer.queued_bytes() < MAX_BATCH_BYTES
            && let Ok(request) = requests.try_recv()
        {
            callbacks.push(enqueue(&mut wal_writer, *request));
        }
        let result = wal_writer.flush();
        for on_durable in callbacks.drain(..) {
            on_durable(result.clone());
        }
    }
}

fn enqueue(wal_writer: &mut WalWriter, request: WriteRequest) -> OnDurable {
    match request.write {
        Some(write) => wal_writer.append(request.group, write),
        None => wal_writer.remove(request.group),
    }
    request.on_durable
}
