//! Tests of the block store under crashes, I/O errors and data corruption.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message;
use prost::encoding::encode_varint;
use quorate_fabric::BlockNumber;
use quorate_fabric::block as rules;
use quorate_fabric::proto::common::{
    Block, BlockMetadata, BlockMetadataIndex, LastConfig, Metadata,
};
use quorate_testkit::volatile_disk::VolatileDisk;
use quorate_testkit::{directory, tier};
use tempfile::TempDir;

use super::*;

const CHANNEL: &str = "fixture";

fn recorded_file(number: usize) -> Vec<u8> {
    let root = env!("CARGO_MANIFEST_DIR");
    fs::read(format!("{root}/../../../fixtures/fabric/chain/{number:02}.block")).unwrap()
}

/// Returns the 32 blocks of the chain recorded from Fabric.
pub(crate) fn recorded_blocks() -> Vec<StoredBlock> {
    (0..32).map(|number| StoredBlock::decode(recorded_file(number).into()).unwrap()).collect()
}

fn next_block(chain: &[StoredBlock], envelope: String) -> Block {
    let previous = chain.last().map_or(&[][..], |block| &block.header_hash()[..]);
    let number = BlockNumber(chain.len() as u64);
    rules::new_block(number, previous, vec![Bytes::from(envelope)])
}

fn with_signatures(mut block: Block, signatures: &'static [u8]) -> StoredBlock {
    let metadata = vec![Bytes::from_static(signatures), Bytes::new()];
    block.metadata = Some(BlockMetadata { metadata });
    StoredBlock::new(&block).unwrap()
}

fn small_blocks(count: u64) -> Vec<StoredBlock> {
    let mut blocks = Vec::new();
    for number in 0..count {
        let block = next_block(&blocks, format!("envelope of block {number}"));
        blocks.push(with_signatures(block, b"signatures"));
    }
    blocks
}

/// Encodes a record in Fabric's block file format, independently of the code under test.
fn fabric_record(block: &Block) -> Vec<u8> {
    fn bytes(out: &mut Vec<u8>, content: &[u8]) {
        encode_varint(content.len() as u64, out);
        out.extend(content);
    }
    let header = block.header.as_ref().unwrap();
    let data = &block.data.as_ref().unwrap().data;
    let metadata = &block.metadata.as_ref().unwrap().metadata;
    let mut body = Vec::new();
    encode_varint(header.number, &mut body);
    bytes(&mut body, &header.data_hash);
    bytes(&mut body, &header.previous_hash);
    encode_varint(data.len() as u64, &mut body);
    data.iter().for_each(|item| bytes(&mut body, item));
    encode_varint(metadata.len() as u64, &mut body);
    metadata.iter().for_each(|item| bytes(&mut body, item));
    let mut record = Vec::new();
    bytes(&mut record, &body);
    record
}

fn fabric_file(blocks: &[StoredBlock]) -> Vec<u8> {
    let record = |block: &StoredBlock| fabric_record(&block.block());
    blocks.iter().flat_map(record).collect()
}

pub(crate) fn append_all(store: &BlockStore, blocks: &[StoredBlock]) {
    for block in blocks {
        store.append(block).unwrap();
    }
}

fn flipped(bytes: &[u8], offset: usize, mask: u8) -> Vec<u8> {
    let mut bytes = bytes.to_vec();
    bytes[offset] ^= mask;
    bytes
}

fn open_for_writing(path: &Path) -> fs::File {
    fs::File::options().write(true).open(path).unwrap()
}

struct LedgerDir(TempDir);

impl LedgerDir {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn path(&self) -> &Path {
        self.0.path()
    }

    fn open(&self) -> Ledgers {
        Ledgers::open(self.path()).unwrap()
    }

    fn chain_dir(&self) -> PathBuf {
        self.path().join("chains").join(CHANNEL)
    }

    fn file(&self, number: u32) -> PathBuf {
        files::path(&self.chain_dir(), number)
    }

    fn index(&self) -> PathBuf {
        self.chain_dir().join(index::FILE_NAME)
    }

    /// Copies the directory, to simulate the state on disk after a crash at this moment.
    fn snapshot(&self) -> Self {
        let dir = Self::new();
        directory::copy(self.path(), dir.path()).unwrap();
        dir
    }

    /// Copies the directory and replaces the first block file of the copy.
    fn snapshot_with_file(&self, bytes: &[u8]) -> Self {
        let dir = self.snapshot();
        fs::write(dir.file(0), bytes).unwrap();
        dir
    }

    /// Creates a ledger that contains `blocks`, then syncs and closes it.
    fn with_blocks(blocks: &[StoredBlock]) -> Self {
        let dir = Self::new();
        let store = dir.open().get_or_create(CHANNEL).unwrap();
        append_all(&store, blocks);
        store.sync().unwrap();
        dir
    }

    fn store(&self) -> Result<BlockStore, StoreError> {
        Ok(self.open().get(CHANNEL)?.unwrap())
    }

    #[track_caller]
    fn assert_corrupt_at(&self, file: u32, offset: usize) {
        let location = expect_corruption(self.store());
        assert_eq!(location, (self.file(file), offset as u64));
    }

    fn copy_to(&self, destination: &Self) -> Result<CopySummary, CopyError> {
        let from = self.chain_dir();
        let to = destination.chain_dir();
        copy(&from, &to, CHANNEL, CopyExtent::All, &mut |_, _| {})
    }
}

fn assert_chain(store: &BlockStore, blocks: &[StoredBlock]) {
    let height = BlockNumber(blocks.len() as u64);
    assert_eq!(store.height(), height);
    for block in blocks {
        let read = store.read(block.number()).unwrap().unwrap();
        assert_eq!(*read, *block);
    }
    assert!(store.read(height).unwrap().is_none());
    assert!(store.read(BlockNumber::MAX).unwrap().is_none());
    assert_eq!(store.newest().as_deref(), blocks.last());
}

fn expect_corruption(result: Result<BlockStore, StoreError>) -> (PathBuf, u64) {
    match result {
        Err(StoreError::Corrupt { path, offset, .. }) => (path, offset),
        other => panic!("expected a corruption error, found {other:?}"),
    }
}

#[test]
fn block_file_matches_fabric_format() {
    let blocks = recorded_blocks();
    let dir = LedgerDir::with_blocks(&blocks);
    assert_eq!(fs::read(dir.file(0)).unwrap(), fabric_file(&blocks));

    let store = dir.store().unwrap();
    assert_chain(&store, &blocks);
    for (number, block) in blocks.iter().enumerate() {
        let file = recorded_file(number);
        assert_eq!(block.encoded(), &file);
    }
    let newest = blocks[31].block();
    assert_eq!(store.last_config_number(), Some(rules::last_config(&newest).unwrap()));
}

#[test]
fn fabric_ledger_is_adopted() {
    let blocks = recorded_blocks();
    let dir = LedgerDir::new();
    fs::create_dir_all(dir.chain_dir()).unwrap();
    fs::create_dir_all(dir.path().join("index")).unwrap();
    fs::write(dir.path().join("index/CURRENT"), "MANIFEST-000000\n").unwrap();
    // Fabric creates the next block file as soon as the current one is full, so the last file may
    // be empty.
    let (first, second) = blocks[..31].split_at(20);
    for (number, part) in [(0, first), (1, second), (2, &[])] {
        fs::write(dir.file(number), fabric_file(part)).unwrap();
    }

    let ledgers = dir.open();
    assert_eq!(ledgers.channels().unwrap(), [CHANNEL]);
    let store = ledgers.get(CHANNEL).unwrap().unwrap();
    assert_chain(&store, &blocks[..31]);
    store.append(&blocks[31]).unwrap();
    assert_chain(&store, &blocks);
    assert_eq!(fs::read(dir.file(2)).unwrap(), fabric_file(&blocks[31..]));
    assert!(!dir.path().join("index/CURRENT").exists());
    assert!(dir.path().join("_fabric/index/1/CURRENT").exists());
}

/// Returns the distance between the byte offsets that a test corrupts. Each offset costs several
/// syncs, so all offsets are tested only in the full test suite.
fn stride() -> usize {
    tier::scale(5, 1)
}

#[test]
fn torn_tail_is_truncated() {
    let blocks = small_blocks(4);
    let original = LedgerDir::with_blocks(&blocks);
    let end = fs::metadata(original.file(0)).unwrap().len();
    let last = fabric_record(&blocks[3].block()).len() as u64;
    for kept_bytes in (end - last..end).step_by(stride()) {
        for with_index in [true, false] {
            let dir = original.snapshot();
            open_for_writing(&dir.file(0)).set_len(kept_bytes).unwrap();
            if !with_index {
                fs::remove_file(dir.index()).unwrap();
            }
            let store = dir.store().unwrap();
            assert_chain(&store, &blocks[..3]);
            assert_eq!(fs::metadata(dir.file(0)).unwrap().len(), end - last);
            store.append(&blocks[3]).unwrap();
            store.sync().unwrap();
            drop(store);
            assert_chain(&dir.store().unwrap(), &blocks);
        }
    }
}

#[test]
fn corrupt_unsynced_tail_is_truncated() {
    let blocks = small_blocks(4);
    let dir = LedgerDir::with_blocks(&blocks[..3]);
    let start = fs::metadata(dir.file(0)).unwrap().len() as usize;
    let store = dir.store().unwrap();
    store.append(&blocks[3]).unwrap();
    let bytes = fs::read(dir.file(0)).unwrap();
    for offset in (start..bytes.len()).step_by(stride()) {
        for mask in [0x01, 0x80, 0xff] {
            let crashed = dir.snapshot_with_file(&flipped(&bytes, offset, mask));
            assert_chain(&crashed.store().unwrap(), &blocks[..3]);
        }
    }
}

#[test]
fn recovery_handles_several_unsynced_blocks() {
    let blocks = small_blocks(6);
    let dir = LedgerDir::with_blocks(&blocks[..2]);
    let store = dir.store().unwrap();
    assert_eq!(store.synced_height(), BlockNumber(2));
    append_all(&store, &blocks[2..]);
    assert_eq!(store.synced_height(), BlockNumber(2));
    // Simulate a power failure that loses the pages of block 3 but not those of later blocks.
    let mut bytes = fs::read(dir.file(0)).unwrap();
    bytes[fabric_file(&blocks[..3]).len()..fabric_file(&blocks[..4]).len()].fill(0);
    let crashed = dir.snapshot_with_file(&bytes);
    assert_chain(&crashed.store().unwrap(), &blocks[..3]);
    // If no pages are lost, all blocks are recovered and made durable.
    let crashed = dir.snapshot();
    let reopened = crashed.store().unwrap();
    assert_chain(&reopened, &blocks);
    assert_eq!(reopened.synced_height(), BlockNumber(6));
}

/// After an I/O error, the kernel may keep unwritten pages in its cache and mark them clean, so
/// recovery must rewrite them.
#[test]
fn recovery_rewrites_unsynced_blocks() {
    let blocks = small_blocks(4);
    let dir = LedgerDir::with_blocks(&blocks[..2]);
    let store = dir.store().unwrap();
    append_all(&store, &blocks[2..]);
    let crashed = dir.snapshot();
    let bytes = fs::read(crashed.file(0)).unwrap();
    let long_ago = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    for known_durable in [false, true] {
        let file = open_for_writing(&crashed.file(0));
        file.set_modified(long_ago).unwrap();
        assert_chain(&crashed.store().unwrap(), &blocks);
        let written = fs::metadata(crashed.file(0)).unwrap().modified().unwrap();
        assert_eq!(written == long_ago, known_durable);
        assert_eq!(fs::read(crashed.file(0)).unwrap(), bytes);
    }
}

#[test]
fn corrupt_durable_block_is_rejected() {
    let blocks = small_blocks(4);
    let original = LedgerDir::with_blocks(&blocks);
    let bytes = fs::read(original.file(0)).unwrap();
    let start = bytes.len() - fabric_record(&blocks[3].block()).len();
    for offset in start..bytes.len() {
        let bytes = flipped(&bytes, offset, 0x10);
        let dir = original.snapshot_with_file(&bytes);
        dir.assert_corrupt_at(0, start);
        // Opening does not modify the corrupt file, so a second attempt fails in the same way.
        dir.assert_corrupt_at(0, start);
        assert_eq!(fs::read(dir.file(0)).unwrap(), bytes);
    }
}

#[test]
fn mid_chain_corruption_reports_file_and_offset() {
    let blocks = small_blocks(4);
    let original = LedgerDir::with_blocks(&blocks);
    let bytes = fs::read(original.file(0)).unwrap();
    let record = fabric_record(&blocks[1].block());
    let start = fabric_record(&blocks[0].block()).len();
    // No hash covers the metadata. Without an index, only signature verification could detect a
    // change to it.
    let hashed = record.len() - fabric_metadata_len(&blocks[1]);
    for offset in (start..start + hashed).step_by(stride()) {
        for mask in [0x01, 0x10, 0x80, 0xff] {
            let bytes = flipped(&bytes, offset, mask);
            let dir = original.snapshot_with_file(&bytes);
            fs::remove_file(dir.index()).unwrap();
            assert_eq!(
                expect_corruption(dir.store()),
                (dir.file(0), start as u64),
                "byte {offset} with {mask:#x}"
            );
            assert_eq!(fs::read(dir.file(0)).unwrap(), bytes);
        }
    }
    // With an index, old blocks are checked only when they are read.
    for offset in (start + 2..start + record.len()).step_by(stride()) {
        let dir = original.snapshot_with_file(&flipped(&bytes, offset, 0x10));
        let store = dir.store().unwrap();
        assert_eq!(*store.read(BlockNumber(2)).unwrap().unwrap(), blocks[2]);
        let error = store.read(BlockNumber(1)).unwrap_err();
        assert!(matches!(error, StoreError::Corrupt { .. }), "{error}");
        assert!(error.to_string().contains("blockfile_000000"), "{error}");
    }
}

/// A corrupt length prefix makes a record look truncated. Truncating the file there would lose all
/// later blocks.
#[test]
fn corrupt_length_is_not_treated_as_torn_tail() {
    let blocks = recorded_blocks();
    let original = LedgerDir::with_blocks(&blocks);
    let start = fabric_file(&blocks[..10]).len();
    let mut bytes = fs::read(original.file(0)).unwrap();
    assert!(bytes[start + 1] < 0x80, "the length prefix must be two bytes long");
    // Setting the continuation bit extends the length into the block number, so it points beyond
    // the end of the file.
    bytes[start + 1] |= 0x80;
    for with_index in [true, false] {
        let dir = original.snapshot_with_file(&bytes);
        let mut index = fs::read(dir.index()).unwrap();
        *index.last_mut().unwrap() ^= 1;
        fs::write(dir.index(), &index).unwrap();
        if !with_index {
            fs::remove_file(dir.index()).unwrap();
        }
        dir.assert_corrupt_at(0, start);
        assert_eq!(fs::read(dir.file(0)).unwrap(), bytes);
    }
    // Corrupt the newest record's length but leave its block intact. A torn write cannot produce
    // this state.
    let last = fs::metadata(original.file(0)).unwrap().len() as usize
        - fabric_record(&blocks[31].block()).len();
    let mut bytes = fs::read(original.file(0)).unwrap();
    bytes[last + 1] |= 0x40;
    let dir = original.snapshot_with_file(&bytes);
    fs::remove_file(dir.index()).unwrap();
    dir.assert_corrupt_at(0, last);
}

/// Syncing all ledgers at shutdown ensures that a later change to the newest block counts as
/// corruption and not as a torn write.
#[test]
fn sync_covers_all_ledgers() {
    let dir = tempfile::tempdir().unwrap();
    let ledgers = Ledgers::open(dir.path()).unwrap();
    let stores = ["books", "loans"].map(|name| ledgers.get_or_create(name).unwrap());
    for store in &stores {
        append_all(store, &small_blocks(3));
        assert_eq!(store.synced_height(), BlockNumber::ZERO);
    }
    ledgers.sync().unwrap();
    for store in &stores {
        assert_eq!(store.synced_height(), BlockNumber(3));
    }
}

/// The durable height in the block index header applies even if the index entries are corrupt, so
/// recovery never truncates durable blocks.
#[test]
fn watermark_applies_despite_corrupt_entries() {
    let blocks = small_blocks(4);
    let original = LedgerDir::with_blocks(&blocks);
    let mut index = fs::read(original.index()).unwrap();
    *index.last_mut().unwrap() ^= 1;
    fs::write(original.index(), &index).unwrap();
    let bytes = fs::read(original.file(0)).unwrap();
    let start_of_2 = fabric_file(&blocks[..2]).len();
    let start_of_3 = fabric_file(&blocks[..3]).len();

    let changed = original.snapshot_with_file(&flipped(&bytes, start_of_3 + 10, 1));
    changed.assert_corrupt_at(0, start_of_3);

    // Truncating here would drop more than the last block.
    let truncated = original.snapshot_with_file(&bytes[..start_of_2 + 5]);
    truncated.assert_corrupt_at(0, start_of_2);

    // An older copy of the block file is shorter but not corrupt, so it opens successfully.
    let older = original.snapshot_with_file(&bytes[..start_of_2]);
    assert_chain(&older.store().unwrap(), &blocks[..2]);
}

fn fabric_metadata_len(block: &StoredBlock) -> usize {
    let metadata = block.block().metadata.unwrap().metadata;
    // All lengths here are below 128, so each takes one byte.
    1 + metadata.iter().map(|item| 1 + item.len()).sum::<usize>()
}

#[test]
fn corrupt_index_is_rebuilt() {
    let blocks = small_blocks(12);
    let original = LedgerDir::with_blocks(&blocks);
    let index = fs::read(original.index()).unwrap();
    let mut variants = vec![Vec::new(), b"nonsense".to_vec(), index[..40].to_vec()];
    variants.push(index[..index.len() - 1].to_vec());
    for offset in (0..index.len()).step_by(stride()) {
        variants.push(flipped(&index, offset, 0x04));
    }
    for variant in variants {
        let dir = original.snapshot();
        fs::write(dir.index(), &variant).unwrap();
        let store = dir.store().unwrap();
        // Opening does not check old index entries. Reading a block checks its entry.
        for block in &blocks {
            match store.read(block.number()) {
                Ok(read) => assert_eq!(*read.unwrap(), *block),
                Err(StoreError::CorruptIndex { path, .. }) => assert_eq!(path, dir.index()),
                Err(error) => panic!("{error}"),
            }
        }
        drop(store);
        fs::remove_file(dir.index()).unwrap();
        assert_chain(&dir.store().unwrap(), &blocks);
        assert_eq!(fs::metadata(dir.index()).unwrap().len(), index.len() as u64);
    }
}

#[test]
fn block_files_rotate_at_size_limit() {
    let blocks = recorded_blocks();
    let dir = LedgerDir::new();
    let ledgers = Ledgers::open_with_file_size(dir.path(), 50_000).unwrap();
    let store = ledgers.get_or_create(CHANNEL).unwrap();
    append_all(&store, &blocks);
    assert_chain(&store, &blocks);
    drop((ledgers, store));
    assert!(dir.file(5).exists());
    for number in 0..5 {
        assert!(fs::metadata(dir.file(number)).unwrap().len() <= 50_000);
    }
    assert_chain(&dir.store().unwrap(), &blocks);

    let without_index = dir.snapshot();
    fs::remove_file(without_index.index()).unwrap();
    assert_chain(&without_index.store().unwrap(), &blocks);

    // Only the last file can have a torn tail, because each file is synced before the next one is
    // created.
    let torn = dir.snapshot();
    fs::remove_file(torn.index()).unwrap();
    let length = fs::metadata(torn.file(2)).unwrap().len();
    let file = open_for_writing(&torn.file(2));
    file.set_len(length - 1).unwrap();
    assert_eq!(expect_corruption(torn.store()).0, torn.file(2));

    let missing = dir.snapshot();
    fs::remove_file(missing.file(3)).unwrap();
    missing.assert_corrupt_at(3, 0);
}

#[test]
fn append_accepts_only_next_block() {
    let blocks = small_blocks(3);
    let dir = LedgerDir::with_blocks(&blocks[..1]);
    let store = dir.store().unwrap();
    let rejection_reason = |block: &StoredBlock| match store.append(block) {
        Err(StoreError::NotNextBlock { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    assert_eq!(rejection_reason(&blocks[0]), "the next block is 1");
    assert_eq!(rejection_reason(&blocks[2]), "the next block is 1");
    let mut other = blocks[1].block();
    other.header.as_mut().unwrap().previous_hash = Bytes::from_static(&[7; 32]);
    let reason = rejection_reason(&StoredBlock::new(&other).unwrap());
    assert!(reason.starts_with("its previous hash is 0707"), "{reason}");
    assert_chain(&store, &blocks[..1]);
    store.append(&blocks[1]).unwrap();
    assert_chain(&store, &blocks[..2]);
}

#[test]
fn full_disk_stops_store() {
    let blocks = small_blocks(3);
    let dir = LedgerDir::new();
    let ledgers = dir.open();
    let store = ledgers.get_or_create(CHANNEL).unwrap();
    // Every write to `/dev/full` fails as if the disk were full.
    std::os::unix::fs::symlink("/dev/full", dir.file(0)).unwrap();
    let error = store.append(&blocks[0]).unwrap_err();
    assert!(
        matches!(&error, StoreError::Io { operation: "write", path, source }
            if *path == dir.file(0) && source.kind() == std::io::ErrorKind::StorageFull),
        "{error:?}"
    );
    assert_eq!(store.height(), BlockNumber::ZERO);
    // The store stays stopped even after space becomes available.
    fs::remove_file(dir.file(0)).unwrap();
    for _ in 0..2 {
        let error = store.append(&blocks[0]).unwrap_err();
        assert!(matches!(error, StoreError::Stopped { .. }), "{error:?}");
    }
    drop((ledgers, store));
    let store = dir.store().unwrap();
    store.append(&blocks[0]).unwrap();
    assert_chain(&store, &blocks[..1]);
}

#[test]
fn concurrent_readers_see_all_published_blocks() {
    let blocks = Arc::new(small_blocks(600));
    let dir = LedgerDir::new();
    let store = dir.open().get_or_create(CHANNEL).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let height = store.height();
                    // Old blocks are read from disk, and recent blocks from memory.
                    for number in [0, height.0 / 2, height.0.saturating_sub(1)] {
                        if number < height.0 {
                            let read = store.read(BlockNumber(number)).unwrap().unwrap();
                            assert_eq!(*read, blocks[number as usize]);
                        }
                    }
                    if height == BlockNumber(600) {
                        break;
                    }
                }
            });
        }
        for block in blocks.iter() {
            store.append(block).unwrap();
            if block.number().0 % 50 == 0 {
                assert_eq!(store.sync().unwrap(), block.number() + 1);
            }
        }
    });
    assert!(
        store.read_recent(BlockNumber::ZERO).is_none(),
        "old blocks must be evicted from the cache"
    );
    assert!(store.read_recent(BlockNumber(599)).is_some());
}

#[tokio::test]
async fn height_watch_reports_growth_and_removal() {
    let blocks = small_blocks(2);
    let dir = LedgerDir::new();
    let ledgers = dir.open();
    let store = ledgers.get_or_create(CHANNEL).unwrap();
    let mut height = store.watch_height();
    assert_eq!(*height.borrow_and_update(), BlockNumber::ZERO);
    store.append(&blocks[0]).unwrap();
    height.changed().await.unwrap();
    assert_eq!(*height.borrow_and_update(), BlockNumber(1));

    ledgers.remove(CHANNEL).unwrap();
    assert!(height.changed().await.is_err());
    assert!(store.watch_height().changed().await.is_err());
    for error in [store.append(&blocks[1]).unwrap_err(), store.read(BlockNumber::ZERO).unwrap_err()]
    {
        assert!(matches!(error, StoreError::Removed { .. }), "{error:?}");
    }
    assert!(!dir.chain_dir().exists());
    assert!(ledgers.channels().unwrap().is_empty());
    assert!(ledgers.get(CHANNEL).unwrap().is_none());
    // A new channel with the same name starts with an empty ledger.
    let recreated = ledgers.get_or_create(CHANNEL).unwrap();
    assert_eq!(recreated.height(), BlockNumber::ZERO);
    recreated.append(&blocks[0]).unwrap();
    assert_chain(&recreated, &blocks[..1]);
}

#[test]
fn interrupted_removal_is_completed() {
    let dir = LedgerDir::with_blocks(&small_blocks(2));
    let marker = dir.path().join("pendingops/remove/fixture.remove");
    let ledgers = dir.open();
    ledgers.save_join_block(CHANNEL, b"a later block").unwrap();
    ledgers.mark_for_removal(CHANNEL).unwrap();
    drop(ledgers);
    assert!(marker.exists());
    let ledgers = dir.open();
    assert!(ledgers.channels().unwrap().is_empty());
    assert!(ledgers.join_blocks().unwrap().is_empty());
    assert!(!marker.exists());
    // The removal also completes if the chain directory was already deleted.
    drop(ledgers);
    fs::write(&marker, "").unwrap();
    drop(dir.open());
    assert!(!marker.exists());
}

#[test]
fn join_blocks_are_written_atomically() {
    let dir = LedgerDir::new();
    let ledgers = dir.open();
    ledgers.save_join_block("one", b"first").unwrap();
    ledgers.save_join_block("one", b"second").unwrap();
    ledgers.save_join_block("two", b"").unwrap();
    drop(ledgers);
    let join_dir = dir.path().join("pendingops/join");
    assert_eq!(fs::read(join_dir.join("one.join")).unwrap(), b"second");
    fs::write(join_dir.join("three.join~"), "half of").unwrap();

    let ledgers = dir.open();
    let blocks = ledgers.join_blocks().unwrap();
    assert_eq!(blocks.keys().collect::<Vec<_>>(), ["one", "two"]);
    assert_eq!(blocks["one"], "second");
    assert!(join_dir.join("three.join~").exists(), "the file is Fabric's");
    ledgers.remove_join_block("one").unwrap();
    ledgers.remove_join_block("one").unwrap();
    assert_eq!(ledgers.join_blocks().unwrap().len(), 1);
}

#[test]
fn ledger_dir_is_locked_exclusively() {
    let dir = LedgerDir::new();
    let ledgers = dir.open();
    let error = Ledgers::open(dir.path()).unwrap_err();
    assert!(matches!(error, StoreError::InUse { .. }), "{error:?}");
    let pid = format!("another process (pid {})", std::process::id());
    assert!(error.to_string().contains(&pid), "{error}");
    drop(ledgers);
    dir.open();
}

#[test]
fn channel_names_cannot_escape_ledger_dir() {
    let dir = LedgerDir::new();
    let ledgers = dir.open();
    let too_long = "x".repeat(250);
    for name in ["", ".", "..", "../x", "a/b", "a\0b", ".hidden", &too_long] {
        let assert_rejected = |result: Result<(), StoreError>| {
            assert!(matches!(result, Err(StoreError::InvalidName { .. })), "{name:?}");
        };
        assert_rejected(ledgers.get_or_create(name).map(drop));
        assert_rejected(ledgers.remove(name));
        assert_rejected(ledgers.save_join_block(name, b""));
        assert!(ledgers.get(name).unwrap().is_none());
    }
    fs::write(dir.path().join("chains/file"), "").unwrap();
    fs::create_dir(dir.path().join("chains/not a channel")).unwrap();
    ledgers.get_or_create("Legacy_Channel.1").unwrap();
    ledgers.get_or_create("a-channel").unwrap();
    assert_eq!(ledgers.channels().unwrap(), ["Legacy_Channel.1", "a-channel"]);
}

#[test]
fn malformed_blocks_are_rejected() {
    let header_only = Block { header: Some(Default::default()), ..Block::default() };
    for (block, part) in [(Block::default(), "header"), (header_only, "data")] {
        let error = StoredBlock::decode(block.encode_to_vec().into()).unwrap_err();
        assert_eq!(error, BlockFormatError::Missing(part));
    }
    assert!(matches!(
        StoredBlock::decode(Bytes::from_static(b"\xff\xff")),
        Err(BlockFormatError::Protobuf(_))
    ));
    // Unknown fields in a received block are dropped, so the stored form is canonical.
    let block = small_blocks(1)[0].block();
    let mut received = block.encode_to_vec();
    received.extend([0x7a, 1, 0]);
    let stored = StoredBlock::decode(received.into()).unwrap();
    assert_eq!(stored.encoded(), &block.encode_to_vec());
}

/// Creates a ledger whose block files hold only a few blocks each.
fn store_with_small_files(blocks: &[StoredBlock]) -> (LedgerDir, BlockStore) {
    let dir = LedgerDir::new();
    let ledgers = Ledgers::open_with_file_size(dir.path(), 500).unwrap();
    let store = ledgers.get_or_create(CHANNEL).unwrap();
    append_all(&store, blocks);
    store.sync().unwrap();
    (dir, store)
}

/// Builds a chain whose last config index is 0 before block 5, and 5 from then on.
fn blocks_with_last_config(count: u64) -> Vec<StoredBlock> {
    let mut blocks = Vec::new();
    for number in 0..count {
        let mut block = next_block(&blocks, format!("envelope of block {number}"));
        let index = if number < 5 { 0 } else { 5 };
        let metadata =
            Metadata { value: LastConfig { index }.encode_to_vec(), signatures: Vec::new() };
        let encoded = metadata.encode_to_vec().into();
        rules::set_metadata(&mut block, BlockMetadataIndex::LastConfig, encoded);
        blocks.push(StoredBlock::new(&block).unwrap());
    }
    blocks
}

#[test]
fn prune_deletes_whole_files_and_only_advances() {
    let blocks = blocks_with_last_config(60);
    let (dir, store) = store_with_small_files(&blocks[..50]);
    let files = files::list_numbers(&dir.chain_dir()).unwrap();
    assert!(files.len() > 5, "{files:?}");
    assert_eq!(store.first_block(), BlockNumber::ZERO);

    let pruned = store.prune(BlockNumber(30)).unwrap();
    assert!(pruned.first > 20 && pruned.first <= 30, "{pruned:?}");
    assert!(pruned.files > 0 && pruned.bytes > 0);
    assert_eq!(store.first_block(), BlockNumber(pruned.first));
    assert_eq!(
        files::list_numbers(&dir.chain_dir()).unwrap().len(),
        files.len() - pruned.files as usize
    );
    let check = |store: &BlockStore, height: u64| {
        for (number, block) in (0..height).zip(&blocks) {
            match store.read(BlockNumber(number)) {
                Ok(Some(read)) if number == 0 || number == 5 || number >= pruned.first => {
                    assert_eq!(*read, *block);
                }
                Err(StoreError::Pruned { number: rejected, first, .. }) => {
                    assert_eq!((rejected.0, first.0), (number, pruned.first))
                }
                other => panic!("block {number}: {other:?}"),
            }
        }
        assert_eq!(store.first_block(), BlockNumber(pruned.first));
        assert_eq!(store.height(), BlockNumber(height));
    };
    check(&store, 50);

    // Pruning the same or a smaller range again has no effect.
    for below in [30, 3, 0] {
        let repeated = store.prune(BlockNumber(below)).unwrap();
        assert_eq!((repeated.first, repeated.files), (pruned.first, 0));
    }
    store.append(&blocks[50]).unwrap();
    store.sync().unwrap();
    check(&store, 51);
    drop(store);

    // Reopen the chain with its index, and then without the index after an interrupted prune.
    let reopened = dir.store().unwrap();
    check(&reopened, 51);
    drop(reopened);
    fs::remove_file(dir.index()).unwrap();
    fs::write(dir.file(1), b"a file that was still to be removed").unwrap();
    let reopened = dir.store().unwrap();
    assert!(!dir.file(1).exists());
    check(&reopened, 51);
    reopened.append(&blocks[51]).unwrap();
    check(&reopened, 52);

    // Pruning everything keeps the block file that is being written.
    let all = reopened.prune(BlockNumber::MAX).unwrap();
    assert!(all.first > pruned.first && all.first < 52, "{all:?}");
    assert_eq!(*reopened.read(BlockNumber(51)).unwrap().unwrap(), blocks[51]);
    reopened.append(&blocks[52]).unwrap();
}

#[test]
fn pruned_chain_without_valid_base_is_rejected() {
    let blocks = blocks_with_last_config(40);
    let (dir, store) = store_with_small_files(&blocks);
    store.prune(BlockNumber(20)).unwrap();
    drop(store);
    let base = dir.chain_dir().join(base::FILE_NAME);
    let original = fs::read(&base).unwrap();
    for offset in (0..original.len()).step_by(stride()) {
        fs::write(&base, flipped(&original, offset, 0x10)).unwrap();
        assert!(matches!(dir.store(), Err(StoreError::Corrupt { .. })), "{offset}");
    }
    fs::remove_file(&base).unwrap();
    assert!(matches!(dir.store(), Err(StoreError::Corrupt { .. })));
    fs::write(&base, &original).unwrap();
    assert_eq!(dir.store().unwrap().height(), BlockNumber(40));
}

#[test]
fn corrupt_index_entry_is_repaired_on_read() {
    let blocks = small_blocks(50);
    let (dir, store) = store_with_small_files(&blocks);
    let index = fs::read(dir.index()).unwrap();
    for number in [0usize, 1, 20, 21, 22] {
        let mut bytes = fs::read(dir.index()).unwrap();
        bytes[32 + 24 * number + 5] ^= 1;
        fs::write(dir.index(), &bytes).unwrap();
    }
    // The newest blocks are served from memory.
    store.read(BlockNumber(49)).unwrap();
    drop(store);
    let store =
        Ledgers::open_with_file_size(dir.path(), 500).unwrap().get(CHANNEL).unwrap().unwrap();
    for number in [22u64, 0, 1, 20] {
        let read = store.read(BlockNumber(number)).unwrap().unwrap();
        assert_eq!(*read, blocks[usize::try_from(number).unwrap()]);
    }
    assert_eq!(fs::read(dir.index()).unwrap()[32..], index[32..]);
}

#[test]
fn index_entry_longer_than_its_file_is_rejected_before_allocation() {
    let dir = LedgerDir::with_blocks(&small_blocks(5));
    let store = dir.store().unwrap();
    let (index, _) = index::BlockIndex::open(&dir.chain_dir()).unwrap();
    let mut location = index.get(1).unwrap().unwrap();
    location.length = u32::MAX;
    index.put(1, &location).unwrap();
    match store.read(BlockNumber(1)) {
        Err(StoreError::Io { source, .. }) => {
            assert!(source.to_string().contains("exceed the file size"));
        }
        other => panic!("expected an I/O error, found {other:?}"),
    }
}

#[test]
fn index_repair_rejects_the_largest_block_number() {
    let dir = LedgerDir::with_blocks(&small_blocks(5));
    let store = dir.store().unwrap();
    // Entry 1 points to a block numbered `u64::MAX`, and entry 2 needs repair.
    let mut block = small_blocks(1)[0].block();
    block.header.as_mut().unwrap().number = u64::MAX;
    let record = fabric_record(&block);
    fs::write(dir.file(0), &record).unwrap();
    let location =
        index::RecordLocation { file: 0, offset: 1, length: u32::from(record[0]), checksum: 0 };
    let (index, _) = index::BlockIndex::open(&dir.chain_dir()).unwrap();
    index.put(1, &location).unwrap();
    index.truncate(2).unwrap();
    assert!(matches!(store.read(BlockNumber(2)), Err(StoreError::CorruptIndex { .. })));
}

#[test]
fn truncated_record_at_the_largest_block_number_does_not_overflow() {
    let dir = LedgerDir::with_blocks(&small_blocks(1));
    let base = base::ChainBase { first: BlockNumber::MAX, ..Default::default() };
    base.write(&dir.chain_dir()).unwrap();
    fs::write(dir.file(0), [0x80]).unwrap();
    fs::write(dir.file(1), []).unwrap();
    dir.assert_corrupt_at(0, 0);
}

#[test]
fn copy_is_incremental_and_opens_as_chain() {
    let blocks = blocks_with_last_config(60);
    let (dir, store) = store_with_small_files(&blocks[..30]);
    let backup = LedgerDir::new();
    let run = || dir.copy_to(&backup);
    let first = run().unwrap();
    assert_eq!((first.first, first.height), (0, 30));
    assert_eq!(first.head, Some(*blocks[29].header_hash()));
    assert_eq!(run().unwrap().added, 0);
    append_all(&store, &blocks[30..50]);
    let second = run().unwrap();
    assert_eq!(second.height, 50);
    assert!(second.added > 0);
    let restored = backup.snapshot();
    let opened = restored.store().unwrap();
    assert_eq!(opened.height(), BlockNumber(50));
    assert_eq!(*opened.read(BlockNumber(17)).unwrap().unwrap(), blocks[17]);

    // A chain cannot be copied over a longer copy of itself.
    let (behind, _) = store_with_small_files(&blocks[..40]);
    let error = behind.copy_to(&backup).unwrap_err();
    assert!(matches!(error, CopyError::DestinationAhead { .. }), "{error}");

    // After pruning, an existing copy keeps its older blocks, a new copy starts at the chain's
    // first block, and a copy with a gap is rejected.
    store.sync().unwrap();
    let pruned = store.prune(BlockNumber(25)).unwrap();
    append_all(&store, &blocks[50..]);
    assert_eq!(run().unwrap().height, 60);
    assert_eq!(backup.snapshot().store().unwrap().first_block(), BlockNumber::ZERO);
    let fresh = LedgerDir::new();
    let copied = dir.copy_to(&fresh).unwrap();
    assert_eq!((copied.first, copied.height), (pruned.first, 60));
    let opened = fresh.store().unwrap();
    assert_eq!((opened.first_block().0, opened.height().0), (pruned.first, 60));
    let short = LedgerDir::new();
    let (short_chain, _) = store_with_small_files(&blocks[..5]);
    short_chain.copy_to(&short).unwrap();
    let error = dir.copy_to(&short).unwrap_err();
    assert!(matches!(error, CopyError::Gap { .. }), "{error}");

    // The last file before the pruned chain must be complete, which an interrupted copy is not.
    let first_file = files::list_numbers(&dir.chain_dir()).unwrap()[0];
    let interrupted = backup.snapshot();
    for number in files::list_numbers(&interrupted.chain_dir()).unwrap() {
        if number >= first_file {
            fs::remove_file(interrupted.file(number)).unwrap();
        }
    }
    assert_eq!(dir.copy_to(&interrupted.snapshot()).unwrap().height, 60);
    let last = open_for_writing(&interrupted.file(first_file - 1));
    for length in [last.metadata().unwrap().len() - 1, 0] {
        last.set_len(length).unwrap();
        let error = dir.copy_to(&interrupted).unwrap_err();
        assert!(matches!(error, CopyError::Gap { .. }), "{error}");
    }

    // A symbolic link to the source is detected as the same directory.
    let link = short.path().join("link");
    std::os::unix::fs::symlink(dir.chain_dir(), &link).unwrap();
    let error =
        copy(&dir.chain_dir(), &link, CHANNEL, CopyExtent::All, &mut |_, _| {}).unwrap_err();
    assert!(matches!(error, CopyError::SameDirectory { .. }), "{error}");
}

#[test]
fn archive_contains_only_complete_files() {
    let blocks = blocks_with_last_config(50);
    let (dir, store) = store_with_small_files(&blocks);
    let archive = LedgerDir::new();
    let from = dir.chain_dir();
    let to = archive.chain_dir();
    let archive_below =
        |number| copy(&from, &to, CHANNEL, CopyExtent::WholeFilesBelow(number), &mut |_, _| {});
    let copied = archive_below(30).unwrap();
    assert_eq!(
        (BlockNumber(copied.height), copied.files),
        store.prune_boundary(BlockNumber(30)).unwrap()
    );
    let pruned = store.prune(BlockNumber(30)).unwrap();
    assert_eq!((pruned.first, pruned.files), (copied.height, copied.files));
    // The next archive run continues where the previous one ended.
    let next = archive_below(45).unwrap();
    assert!(next.height > copied.height && next.height <= 45);
    assert_eq!(archive.store().unwrap().height(), BlockNumber(next.height));
}

#[test]
fn copy_rejects_forks_and_corruption() {
    let blocks = small_blocks(30);
    let (dir, _) = store_with_small_files(&blocks);
    let backup = LedgerDir::new();
    dir.copy_to(&backup).unwrap();

    // Build a fork that shares the first 12 blocks.
    let mut fork = blocks[..12].to_vec();
    for number in 12..40u64 {
        let block = next_block(&fork, format!("another one {number:>9}"));
        fork.push(with_signatures(block, b"signatures"));
    }
    let (forked, _) = store_with_small_files(&fork);
    let error = forked.copy_to(&backup).unwrap_err();
    assert!(matches!(error, CopyError::ContentMismatch { block: 11..=12, .. }), "{error}");
    // Build the same blocks with another orderer's signatures.
    let resigned_blocks: Vec<StoredBlock> =
        blocks.iter().map(|stored| with_signatures(stored.block(), b"of another")).collect();
    let (other_ledger, _) = store_with_small_files(&resigned_blocks);
    let error = other_ledger.copy_to(&backup).unwrap_err();
    assert!(matches!(error, CopyError::SignatureMismatch { .. }), "{error}");

    // Corrupt the source at offsets throughout a block file.
    let path = dir.file(2);
    let original = fs::read(&path).unwrap();
    for offset in (0..original.len()).step_by(stride()) {
        fs::write(&path, flipped(&original, offset, 0x40)).unwrap();
        let fresh = LedgerDir::new();
        let outcome = dir.copy_to(&fresh);
        // No hash covers the metadata, so a new copy may succeed. Comparison with an existing copy
        // still detects the change.
        if let Ok(copied) = outcome {
            assert_eq!(copied.height, 30);
        }
        assert!(dir.copy_to(&backup).is_err(), "{offset}");
    }
    fs::write(&path, &original).unwrap();
    assert_eq!(dir.copy_to(&backup).unwrap().added, 0);
}

#[test]
fn opening_a_chain_removes_temporary_files() {
    let dir = TempDir::new().unwrap();
    let chain = dir.path().join("chains").join(CHANNEL);
    fs::create_dir_all(&chain).unwrap();
    let temporary = chain.join(".tmpAb12Cd~");
    let other = chain.join("notes~");
    fs::write(&temporary, b"partial").unwrap();
    fs::write(&other, b"notes").unwrap();
    let ledgers = Ledgers::open(dir.path()).unwrap();
    assert!(ledgers.get(CHANNEL).unwrap().is_some());
    assert!(!temporary.exists());
    assert!(other.exists());
}

/// Opens the ledgers on `disk` with files of a few blocks, runs `work`, and cuts the power.
fn then_cut_power<T>(disk: &VolatileDisk, work: impl FnOnce(&Ledgers) -> T) -> T {
    let result = work(&Ledgers::open_with_file_size(disk.path(), 500).unwrap());
    disk.cut_power();
    result
}

#[test]
#[ignore = "full tier: needs permission to mount"]
fn synced_blocks_survive_power_failures() {
    let disk = VolatileDisk::mount();
    let blocks = small_blocks(30);
    let mut synced = 0;
    for (count, syncs) in [(1, true), (2, false), (2, true), (9, false), (7, true), (0, false)] {
        synced = then_cut_power(&disk, |ledgers| {
            let store = ledgers.get_or_create(CHANNEL).unwrap();
            let height = store.height().0 as usize;
            assert!(height >= synced, "{height} of {synced} synced blocks remain");
            for block in &blocks[..height] {
                assert_eq!(store.read(block.number()).unwrap().unwrap().encoded(), block.encoded());
            }
            append_all(&store, &blocks[height..height + count]);
            if syncs {
                store.sync().unwrap();
            }
            store.synced_height().0 as usize
        });
    }
}

/// Otherwise the next start would have to read all block files to rebuild the index.
#[test]
#[ignore = "full tier: needs permission to mount"]
fn index_of_full_files_survives_a_power_failure() {
    let disk = VolatileDisk::mount();
    let chain = disk.path().join("chains").join(CHANNEL);
    let read_index = || index::BlockIndex::open(&chain).unwrap();
    let indexed = then_cut_power(&disk, |ledgers| {
        append_all(&ledgers.get_or_create(CHANNEL).unwrap(), &small_blocks(30));
        read_index().1.unwrap().indexed
    });
    assert!(indexed > 0);
    assert!(read_index().0.are_valid(0, indexed).unwrap());
}

/// A restarted process reports all blocks as synced, so it must sync those that it finds.
#[test]
#[ignore = "full tier: needs permission to mount"]
fn blocks_found_after_a_crash_survive_a_power_failure() {
    let disk = VolatileDisk::mount();
    let open = || Ledgers::open(disk.path()).unwrap().get_or_create(CHANNEL).unwrap();
    append_all(&open(), &small_blocks(3));
    assert_eq!(open().synced_height(), BlockNumber(3));
    disk.cut_power();
    assert_eq!(open().height(), BlockNumber(3));
}

#[test]
#[ignore = "full tier: needs permission to mount"]
fn joins_and_removals_survive_power_failures() {
    let disk = VolatileDisk::mount();
    let state = |ledgers: &Ledgers| {
        (ledgers.join_blocks().unwrap().len(), ledgers.channels().unwrap().len())
    };
    then_cut_power(&disk, |ledgers| ledgers.save_join_block(CHANNEL, b"block").unwrap());
    assert_eq!(then_cut_power(&disk, state), (1, 0));
    then_cut_power(&disk, |ledgers| drop(ledgers.get_or_create(CHANNEL).unwrap()));
    assert_eq!(then_cut_power(&disk, state), (1, 1));
    then_cut_power(&disk, |ledgers| ledgers.remove_join_block(CHANNEL).unwrap());
    assert_eq!(then_cut_power(&disk, state), (0, 1));
    then_cut_power(&disk, |ledgers| ledgers.remove(CHANNEL).unwrap());
    assert_eq!(then_cut_power(&disk, state), (0, 0));
}
