//! The block store of one channel: appending, syncing, reading and pruning.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use quorate_fabric::BlockNumber;
use quorate_fabric::block as rules;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::base::ChainBase;
use super::files::{self, BlockFileReader, RecordRead};
use super::index::{BlockIndex, RecordLocation};
use super::recovery::{self, RecoveredChain};
use super::{StoreError, StoredBlock, format, lock};

/// The maximum size of a chain's in-memory cache of recent blocks, in bytes. The newest block is
/// cached even if it alone exceeds the limit.
const MAX_RECENT_BYTES: usize = 2 * 1024 * 1024;

/// The maximum number of blocks in a chain's in-memory cache of recent blocks.
const MAX_RECENT_BLOCKS: usize = 256;

/// The maximum number of appended but unsynced blocks whose append time is kept for the commit
/// duration metric. Further blocks are left out of the metric.
const MAX_TIMED_APPENDS: usize = 256;

/// The chain of blocks of one channel. Cheap to clone, and all clones share the same chain.
///
/// A single owner appends blocks: the channel's task, or the follower that fetches blocks. Any
/// number of readers may read concurrently without waiting for the writer.
#[derive(Clone)]
pub struct BlockStore {
    inner: Arc<Inner>,
}

struct Inner {
    channel: String,
    dir: PathBuf,
    index: BlockIndex,
    readers: BlockFileReader,
    /// The number of the chain's first unpruned block, and the genesis and config blocks kept from
    /// before it. Replaced by each prune.
    base: ArcSwap<ChainBase>,
    /// Ensures that only one prune of this chain's old block files runs at a time.
    prune_lock: Mutex<()>,
    recent: Mutex<RecentBlocks>,
    writer: Mutex<Writer>,
    sync_gate: SyncGate,
    /// The current height, for lock-free reads. [`Inner::height_sender`] notifies the tasks that
    /// wait for it to change.
    height: AtomicU64,
    synced: AtomicU64,
    /// Publishes the height to waiting tasks. `None` once the channel has been removed.
    height_sender: Mutex<Option<watch::Sender<BlockNumber>>>,
    metrics: Option<Box<dyn ChainMetrics>>,
}

/// Receives the height and block commit durations of one channel's chain, for export as metrics.
pub trait ChainMetrics: Send + Sync {
    /// Records the chain's height in blocks. Called when it is opened and after each append.
    fn set_height(&self, height: u64);

    /// Records the time from the start of a block's append until the block became durable.
    fn observe_commit(&self, duration: Duration);

    /// Stops exporting the chain's height metric. Called when the channel is removed.
    fn remove(&self);
}

struct Writer {
    state: WriterState,
    file: u32,
    size: u64,
    max_file_bytes: u64,
    /// The header hash of the newest block, which the next block must reference. `None` in an empty
    /// chain.
    newest_hash: Option<[u8; 32]>,
    newest_last_config: Option<BlockNumber>,
    /// The start time of each append that has not been synced yet, for the commit duration metric.
    append_times: Vec<Instant>,
}

/// Whether blocks can still be appended to the chain.
enum WriterState {
    /// Blocks can be appended. Holds the last block file once it has been opened.
    Ready(Option<Arc<File>>),
    Stopped {
        reason: String,
    },
    Removed,
}

/// Serialises the fsyncs of block files, and fails all fsyncs after the first failure. The kernel
/// reports a write-back error only once, so a concurrent or later fsync could falsely succeed.
#[derive(Default)]
struct SyncGate {
    has_failed: Mutex<bool>,
}

impl SyncGate {
    fn sync(&self, sync: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut has_failed = lock(&self.has_failed);
        if *has_failed {
            return Err(io::Error::other("an earlier fsync failed"));
        }
        let outcome = sync();
        *has_failed = outcome.is_err();
        outcome
    }
}

#[derive(Default)]
struct RecentBlocks {
    /// The cached blocks, with consecutive numbers, oldest first.
    blocks: VecDeque<Arc<StoredBlock>>,
    bytes: usize,
}

/// Returns the size limit of a block file, in bytes. Crash tests use small files.
fn file_limit(configured: u64) -> u64 {
    fail::fail_point!("small_files", |_| 16 << 10);
    configured
}

impl BlockStore {
    /// Opens the chain in the existing directory `dir`. `max_file_bytes` is
    /// [`files::MAX_FILE_BYTES`] except in tests.
    pub(super) fn open(
        dir: &Path,
        channel: &str,
        max_file_bytes: u64,
        metrics: Option<Box<dyn ChainMetrics>>,
    ) -> Result<Self, StoreError> {
        let RecoveredChain { index, file, size, newest, base } = recovery::open(dir, channel)?;
        let height = newest.as_ref().map_or(base.first, |block| block.number() + 1);
        let writer = Writer {
            state: WriterState::Ready(None),
            file,
            size,
            max_file_bytes: file_limit(max_file_bytes),
            newest_hash: newest
                .as_ref()
                .map_or(base.previous_hash, |block| Some(*block.header_hash())),
            newest_last_config: newest.as_ref().and_then(StoredBlock::last_config),
            append_times: Vec::new(),
        };
        let mut recent = RecentBlocks::default();
        if let Some(newest) = newest {
            recent.push(Arc::new(newest));
        }
        let store = Self {
            inner: Arc::new(Inner {
                channel: channel.to_owned(),
                dir: dir.to_owned(),
                index,
                readers: BlockFileReader::new(dir),
                base: ArcSwap::from_pointee(base),
                prune_lock: Mutex::default(),
                recent: Mutex::new(recent),
                writer: Mutex::new(writer),
                sync_gate: SyncGate::default(),
                height: AtomicU64::new(height.0),
                synced: AtomicU64::new(height.0),
                height_sender: Mutex::new(Some(watch::Sender::new(height))),
                metrics,
            }),
        };
        store.inner.set_height_metric(height);
        Ok(store)
    }

    /// Returns the name of the channel whose blocks this store holds.
    pub fn channel(&self) -> &str {
        &self.inner.channel
    }

    /// Returns the height of the chain, which is the number of the next block to append.
    pub fn height(&self) -> BlockNumber {
        BlockNumber(self.inner.height.load(Ordering::Acquire))
    }

    /// Returns the number of the first block in the block files. This is 0 unless older blocks were
    /// pruned.
    pub fn first_block(&self) -> BlockNumber {
        self.inner.base.load().first
    }

    /// Subscribes to changes of the chain's height. The watch is closed when the channel is
    /// removed.
    pub fn watch_height(&self) -> watch::Receiver<BlockNumber> {
        match &*lock(&self.inner.height_sender) {
            Some(sender) => sender.subscribe(),
            None => watch::channel(self.height()).1,
        }
    }

    /// Appends the next block. The block is readable immediately and survives a process crash. It
    /// survives a power failure only after [`BlockStore::sync`], which allows several blocks to
    /// share one fsync.
    ///
    /// Reading a block before it is durable is safe, because its source (the WAL or another
    /// orderer) keeps the block until then.
    ///
    /// # Errors
    /// Returns an error and changes nothing if the block is not the next one in the chain. An I/O
    /// error stops the store, and all later appends fail too.
    pub fn append(&self, block: &StoredBlock) -> Result<(), StoreError> {
        let started = Instant::now();
        let inner = &*self.inner;
        let mut writer = lock(&inner.writer);
        let height = self.height();
        inner.check_is_next(&writer, height, block)?;
        let record = format::encode_record(&block.block());
        let file = writer.current_file(inner)?;
        if let Err(error) = inner.write(&mut writer, file, height.0, &record) {
            return Err(inner.stop_writes(&mut writer, error));
        }
        writer.newest_hash = Some(*block.header_hash());
        writer.newest_last_config = block.last_config();
        lock(&inner.recent).push(Arc::new(block.clone()));
        if writer.append_times.len() < MAX_TIMED_APPENDS {
            writer.append_times.push(started);
        }
        inner.height.store(height.0 + 1, Ordering::Release);
        inner.set_height_metric(height + 1);
        if let Some(sender) = &*lock(&inner.height_sender) {
            sender.send_replace(height + 1);
        }
        Ok(())
    }

    /// Makes all blocks appended so far durable, and returns the durable height. Blocks may be
    /// appended concurrently.
    ///
    /// # Errors
    /// Returns an error if the fsync fails or the store has been stopped or removed. A failed fsync
    /// stops the store.
    pub fn sync(&self) -> Result<BlockNumber, StoreError> {
        let inner = &*self.inner;
        let (file, number, height, append_times) = {
            let mut writer = lock(&inner.writer);
            let height = self.height();
            let append_times = std::mem::take(&mut writer.append_times);
            if self.synced_height() >= height {
                inner.record_commit_times(&append_times);
                return Ok(height);
            }
            let file = writer.current_file(inner)?;
            (file, writer.file, height, append_times)
        };
        if let Err(error) = inner.sync_blocks(&file, number, height.0) {
            return Err(inner.stop_writes(&mut lock(&inner.writer), error));
        }
        inner.synced.fetch_max(height.0, Ordering::AcqRel);
        inner.record_commit_times(&append_times);
        Ok(height)
    }

    /// Returns the height below which all blocks are known to be durable.
    pub fn synced_height(&self) -> BlockNumber {
        BlockNumber(self.inner.synced.load(Ordering::Acquire))
    }

    /// Returns block `number`, or `None` if `number` is at or above the height. Recent blocks come
    /// from memory. Older blocks are read with blocking disk I/O.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails, the block is corrupt or was pruned, or the
    /// channel was removed.
    pub fn read(&self, number: BlockNumber) -> Result<Option<Arc<StoredBlock>>, StoreError> {
        match self.read_recent(number) {
            Some(block) => Ok(Some(block)),
            None if number >= self.height() => Ok(None),
            None => self.inner.read(number).map(|block| Some(Arc::new(block))),
        }
    }

    /// Returns the size of block `number` in its block file, in bytes, without reading the block.
    /// Returns `None` if the block files do not contain the block.
    ///
    /// # Errors
    /// Returns an error if the block index cannot be read.
    pub fn stored_size(&self, number: BlockNumber) -> Result<Option<usize>, StoreError> {
        if !(self.first_block()..self.height()).contains(&number) {
            return Ok(None);
        }
        Ok(Some(self.inner.location(number)?.length as usize))
    }

    /// Returns block `number` if it is in the in-memory cache of recent blocks. Performs no I/O.
    pub fn read_recent(&self, number: BlockNumber) -> Option<Arc<StoredBlock>> {
        lock(&self.inner.recent).get(number)
    }

    /// Returns the newest block, or `None` if the chain is empty. Performs no I/O.
    pub fn newest(&self) -> Option<Arc<StoredBlock>> {
        lock(&self.inner.recent).blocks.back().cloned()
    }

    /// Returns the number of the config block currently in effect, according to the newest block's
    /// metadata. Returns `None` if the chain is empty.
    pub fn last_config_number(&self) -> Option<BlockNumber> {
        lock(&self.inner.writer).newest_last_config
    }

    /// Permanently deletes the block files that contain only blocks numbered lower than `below`.
    /// The file being written is never deleted. The genesis block and the config block in effect at
    /// the first remaining block stay readable.
    ///
    /// A prune that is interrupted by a crash is completed at the next startup. Pruning an already
    /// pruned range has no effect.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or a block that must be retained cannot be read.
    pub fn prune(&self, below: BlockNumber) -> Result<PruneSummary, StoreError> {
        let inner = &*self.inner;
        let _guard = lock(&inner.prune_lock);
        let base = inner.base.load_full();
        let synced = self.synced_height();
        let Some(first_block) = inner.first_block_after_prune(&base, below, synced)? else {
            return Ok(PruneSummary { first: base.first.0, files: 0, bytes: 0 });
        };
        let file = inner.location(first_block)?.file;
        let last_pruned = self.read_existing(BlockNumber(first_block.0 - 1))?;
        let config = last_pruned.last_config().ok_or_else(|| {
            let number = first_block.0 - 1;
            let reason = format!("block {number} has no last config index in its metadata");
            StoreError::corrupt(&inner.channel, &inner.dir, 0, &reason)
        })?;
        let mut retained = vec![StoredBlock::clone(&*self.read_existing(BlockNumber::ZERO)?)];
        if config != BlockNumber::ZERO {
            retained.push(StoredBlock::clone(&*self.read_existing(config)?));
        }
        let next = ChainBase {
            first: first_block,
            file,
            previous_hash: Some(*last_pruned.header_hash()),
            retained,
        };
        fail::fail_point!("prune::before_write_base");
        next.write(&inner.dir)?;
        fail::fail_point!("prune::after_write_base");
        // From here on, no reader opens the files that are about to be deleted.
        inner.base.store(Arc::new(next));
        inner.readers.close_before(file);
        lock(&inner.recent).evict_before(first_block);
        let (files, bytes) = files::remove_before(&inner.dir, file)?;
        tracing::info!(
            channel = inner.channel,
            first_block = first_block.0,
            files,
            bytes,
            "Pruned old blocks from the ledger"
        );
        Ok(PruneSummary { first: first_block.0, files, bytes })
    }

    /// Returns the number of the first block that [`BlockStore::prune`] would keep, and the number
    /// of the block file that starts with that block.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or the block index is corrupt.
    pub fn prune_boundary(&self, below: BlockNumber) -> Result<(BlockNumber, u32), StoreError> {
        let inner = &*self.inner;
        let base = inner.base.load_full();
        match inner.first_block_after_prune(&base, below, self.synced_height())? {
            Some(first_block) => Ok((first_block, inner.location(first_block)?.file)),
            None => Ok((base.first, base.file)),
        }
    }

    fn read_existing(&self, number: BlockNumber) -> Result<Arc<StoredBlock>, StoreError> {
        self.read(number)?.ok_or_else(|| self.inner.index.corrupt_entry(number.0))
    }

    /// Rejects all further writes to the chain and wakes the tasks that wait for new blocks, before
    /// the channel's files are deleted.
    pub(super) fn close(&self) {
        lock(&self.inner.writer).state = WriterState::Removed;
        *lock(&self.inner.recent) = RecentBlocks::default();
        lock(&self.inner.height_sender).take();
        if let Some(metrics) = &self.inner.metrics {
            metrics.remove();
        }
    }
}

impl std::fmt::Debug for BlockStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockStore")
            .field("channel", &self.channel())
            .field("height", &self.height())
            .finish_non_exhaustive()
    }
}

impl Inner {
    fn set_height_metric(&self, height: BlockNumber) {
        if let Some(metrics) = &self.metrics {
            metrics.set_height(height.0);
        }
    }

    /// Reports to the metrics how long each newly synced block took from the start of its append,
    /// which `append_times` gives, until it was durable.
    fn record_commit_times(&self, append_times: &[Instant]) {
        if let Some(metrics) = &self.metrics {
            for started in append_times {
                metrics.observe_commit(started.elapsed());
            }
        }
    }

    fn check_is_next(
        &self,
        writer: &Writer,
        height: BlockNumber,
        block: &StoredBlock,
    ) -> Result<(), StoreError> {
        let not_next = |reason: String| StoreError::NotNextBlock {
            channel: self.channel.clone(),
            number: block.number(),
            reason,
        };
        if block.number() != height {
            return Err(not_next(format!("the next block is {height}")));
        }
        if let Some(hash) = &writer.newest_hash
            && block.header().previous_hash[..] != hash[..]
        {
            return Err(not_next(format!(
                "its previous hash is {}, but the hash of block {} is {}",
                hex::encode(&block.header().previous_hash),
                height.0 - 1,
                hex::encode(hash)
            )));
        }
        // The index stores a record's length in 32 bits. No channel's size limits allow a block
        // this large.
        if block.encoded().len() > u32::MAX as usize / 2 {
            return Err(not_next("the block exceeds the size limit of 2 GiB".to_owned()));
        }
        Ok(())
    }

    /// Appends a record to the last block file, or to a new file if the last one is full, and
    /// writes the record's index entry.
    fn write(
        &self,
        writer: &mut Writer,
        mut file: Arc<File>,
        number: u64,
        record: &[u8],
    ) -> Result<(), StoreError> {
        if writer.size > 0 && writer.size + record.len() as u64 > writer.max_file_bytes {
            file = self.rotate_file(writer, &file, number)?;
        }
        fail::fail_point!("blocks::before_append");
        file.write_all_at(record, writer.size)
            .map_err(|error| StoreError::io("write", files::path(&self.dir, writer.file), error))?;
        fail::fail_point!("blocks::after_append");
        let (length, prefix) =
            format::decode_varint(record).expect("a record starts with its length");
        let location = RecordLocation {
            file: writer.file,
            offset: writer.size + prefix as u64,
            length: u32::try_from(length).expect("the block size was checked before writing"),
            checksum: crc32c::crc32c(&record[prefix..]),
        };
        self.index.put(number, &location)?;
        fail::fail_point!("blocks::after_index_entry");
        writer.size = location.end();
        Ok(())
    }

    /// Syncs block file `number`, and records in the index that blocks below `height` are durable.
    fn sync_blocks(&self, file: &File, number: u32, height: u64) -> Result<(), StoreError> {
        fail::fail_point!("blocks::before_sync");
        let synced = self.sync_gate.sync(|| file.sync_data());
        synced.map_err(|error| StoreError::io("sync", files::path(&self.dir, number), error))?;
        fail::fail_point!("blocks::after_sync");
        self.index.mark_blocks_synced(height)?;
        fail::fail_point!("blocks::after_watermark");
        Ok(())
    }

    /// Starts the next block file. All existing blocks and index entries are synced first, so that
    /// only the last file can have a torn write.
    fn rotate_file(
        &self,
        writer: &mut Writer,
        file: &File,
        height: u64,
    ) -> Result<Arc<File>, StoreError> {
        self.sync_blocks(file, writer.file, height)?;
        fail::fail_point!("rollover::before_sync_index");
        self.index.sync_entries(height)?;
        fail::fail_point!("rollover::after_sync_index");
        self.synced.fetch_max(height, Ordering::AcqRel);
        let next = writer.file + 1;
        let file = Arc::new(files::open_for_writing(&self.dir, next)?);
        fail::fail_point!("rollover::after_create_file");
        files::sync_dir(&self.dir)?;
        fail::fail_point!("rollover::after_sync_creation");
        writer.file = next;
        writer.size = 0;
        writer.state = WriterState::Ready(Some(file.clone()));
        Ok(file)
    }

    /// Stops the store so that all further writes fail. After a failed write or fsync the state on
    /// disk is unknown, and a later successful fsync proves nothing.
    fn stop_writes(&self, writer: &mut Writer, error: StoreError) -> StoreError {
        if matches!(writer.state, WriterState::Ready(_)) {
            let reason = quorate_runtime::tasks::error_chain(&error);
            tracing::error!(
                channel = self.channel,
                reason,
                "Cannot write to the ledger; the channel is stopped until the orderer is \
                 restarted"
            );
            writer.state = WriterState::Stopped { reason };
        }
        error
    }

    fn read(&self, number: BlockNumber) -> Result<StoredBlock, StoreError> {
        let removed = || StoreError::Removed { channel: self.channel.clone() };
        if lock(&self.height_sender).is_none() {
            return Err(removed());
        }
        let pruned = || {
            let base = self.base.load();
            (number < base.first).then(|| match base.retained(number) {
                Some(block) => Ok(block.clone()),
                None => Err(StoreError::Pruned {
                    channel: self.channel.clone(),
                    number,
                    first: base.first,
                }),
            })
        };
        if let Some(outcome) = pruned() {
            return outcome;
        }
        let read = self.location(number).and_then(|location| {
            self.readers
                .read(location.file, location.offset, location.length)
                .map(|body| (location, body))
        });
        let (location, body) = match read {
            Ok(read) => read,
            Err(_) if lock(&self.height_sender).is_none() => return Err(removed()),
            // The block may have been pruned since the check above.
            Err(error) => return pruned().unwrap_or(Err(error)),
        };
        let damaged = |reason: &str| {
            let path = files::path(&self.dir, location.file);
            let reason = format!("block {number}: {reason}");
            StoreError::corrupt(&self.channel, &path, location.offset, &reason)
        };
        if crc32c::crc32c(&body) != location.checksum {
            return Err(damaged("checksum mismatch"));
        }
        let block = format::decode_body(&body).map_err(|error| damaged(error.0))?;
        let stored = StoredBlock::new(&block).map_err(|error| damaged(&error.to_string()))?;
        if stored.number() != number {
            return Err(self.index.corrupt_entry(number.0));
        }
        Ok(stored)
    }

    /// Returns the location of block `number` in the block files, repairing its index entry if
    /// necessary.
    fn location(&self, number: BlockNumber) -> Result<RecordLocation, StoreError> {
        match self.index.get(number.0)? {
            Some(location) => Ok(location),
            None => self.repair_index_entry(number.0),
        }
    }

    /// Rebuilds the index entry of block `number` by scanning the block files from the nearest
    /// earlier valid entry.
    fn repair_index_entry(&self, number: u64) -> Result<RecordLocation, StoreError> {
        let base = self.base.load_full();
        let damaged = || self.index.corrupt_entry(number);
        let mut valid_entry = None;
        for earlier in (base.first.0..number).rev() {
            valid_entry = self.index.get(earlier)?;
            if valid_entry.is_some() {
                break;
            }
        }
        let (mut next, mut file, mut offset) = match valid_entry {
            Some(location) => {
                let body = self.readers.read(location.file, location.offset, location.length)?;
                let block = format::decode_body(&body).map_err(|_| damaged())?;
                let number = block.header.as_ref().map_or(0, |header| header.number);
                let next = number.checked_add(1).ok_or_else(damaged)?;
                (next, location.file, location.end())
            }
            None => (base.first.0, base.file, 0),
        };
        loop {
            let (location, body) = match self.readers.read_record(file, offset)? {
                RecordRead::Complete(location, body) => (location, body),
                RecordRead::End => {
                    file += 1;
                    offset = 0;
                    continue;
                }
                RecordRead::Truncated => return Err(damaged()),
            };
            let block = format::decode_body(&body).map_err(|_| damaged())?;
            let stored = StoredBlock::new(&block).map_err(|_| damaged())?;
            if stored.number().0 != next || rules::check_data_hash(&block).is_err() {
                return Err(damaged());
            }
            self.index.put(next, &location)?;
            tracing::warn!(
                channel = self.channel,
                block = next,
                "Rebuilt a corrupt block index entry from the block file"
            );
            if next == number {
                return Ok(location);
            }
            next += 1;
            offset = location.end();
        }
    }

    /// Returns the first block that remains after the block files entirely below `below` are
    /// deleted, or `None` if no file can be deleted. At least one durable block always remains.
    fn first_block_after_prune(
        &self,
        base: &ChainBase,
        below: BlockNumber,
        synced: BlockNumber,
    ) -> Result<Option<BlockNumber>, StoreError> {
        let Some(newest) = synced.prev() else {
            return Ok(None);
        };
        if below <= base.first {
            return Ok(None);
        }
        let file = self.location(below.min(newest))?.file;
        if file <= base.file {
            return Ok(None);
        }
        // Binary search for the first block in `file`. File numbers never decrease as block numbers
        // increase.
        let mut low = base.first;
        let mut high = below.min(newest);
        while low < high {
            let middle = low + high.blocks_since(low) / 2;
            if self.location(middle)?.file < file {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        Ok(Some(low))
    }
}

/// The result of pruning a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PruneSummary {
    /// The number of the first block that remains in the block files.
    pub first: u64,
    /// The number of block files deleted.
    pub files: u32,
    /// The total size of the deleted block files, in bytes.
    pub bytes: u64,
}

impl Writer {
    /// Returns the last block file, opening it on first use.
    fn current_file(&mut self, inner: &Inner) -> Result<Arc<File>, StoreError> {
        match &self.state {
            WriterState::Ready(Some(file)) => Ok(file.clone()),
            WriterState::Ready(None) => {
                let opened = files::open_for_writing(&inner.dir, self.file)
                    .and_then(|file| files::sync_dir(&inner.dir).map(|()| Arc::new(file)));
                match opened {
                    Ok(file) => {
                        self.state = WriterState::Ready(Some(file.clone()));
                        Ok(file)
                    }
                    Err(error) => Err(inner.stop_writes(self, error)),
                }
            }
            WriterState::Stopped { reason } => {
                Err(StoreError::Stopped { channel: inner.channel.clone(), reason: reason.clone() })
            }
            WriterState::Removed => Err(StoreError::Removed { channel: inner.channel.clone() }),
        }
    }
}

impl RecentBlocks {
    fn get(&self, number: BlockNumber) -> Option<Arc<StoredBlock>> {
        let first = self.blocks.front()?.number();
        let index = usize::try_from(number.0.checked_sub(first.0)?).ok()?;
        self.blocks.get(index).cloned()
    }

    fn evict_before(&mut self, first: BlockNumber) {
        while let Some(oldest) = self.blocks.pop_front_if(|block| block.number() < first) {
            self.bytes -= oldest.encoded().len();
        }
    }

    fn push(&mut self, block: Arc<StoredBlock>) {
        self.bytes += block.encoded().len();
        self.blocks.push_back(block);
        while self.blocks.len() > 1
            && (self.bytes > MAX_RECENT_BYTES || self.blocks.len() > MAX_RECENT_BLOCKS)
            && let Some(oldest) = self.blocks.pop_front()
        {
            self.bytes -= oldest.encoded().len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_failure_is_permanent() {
        let sync_gate = SyncGate::default();
        assert!(sync_gate.sync(|| Ok(())).is_ok());
        let fail = || Err(io::Error::other("injected failure"));
        assert!(sync_gate.sync(fail).is_err());
        assert!(sync_gate.sync(|| Ok(())).is_err());
    }
}
