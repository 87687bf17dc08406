//! The high-water mark: a local file with the newest commits that this instance knows of.
//!
//! The file is updated after every commit, which rules out replacing it atomically. It has two
//! blocks with checksums instead. Updates overwrite one block until that has been synced, and then
//! the other. A power failure can therefore tear only the block that is not the last synced one.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_runtime::tasks::{blocking, lock};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::error::Error;
use crate::position::Frontier;

/// The size of a block. It equals the file system's, so that a torn write affects only one.
const BLOCK_BYTES: usize = 4_096;

/// The content of a block. The discriminant is the version of the format.
#[derive(Debug, PartialEq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
enum Block {
    /// The frontier, and the number of updates of the file, which identifies the newer block. The
    /// frontier cannot, because a restore moves it back.
    V1(Frontier, u64) = 1,
}

/// How soon an update of the high-water mark must be on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Durability {
    /// It survives a crash of the process at once, and a power failure after the next sync.
    Deferred,
    /// It is on disk when the update returns.
    Synced,
}

/// An open high-water mark file.
#[derive(Debug)]
pub(crate) struct Mark {
    path: PathBuf,
    state: Arc<Mutex<State>>,
    /// A copy of the frontier that can be read during a sync.
    frontier: std::sync::Mutex<Frontier>,
}

#[derive(Debug)]
struct State {
    /// `None` if the mark is read-only, so that updates change only the memory.
    file: Option<File>,
    frontier: Frontier,
    /// How often `frontier` has changed since the file was created.
    updates: u64,
    /// The block that may be overwritten.
    block: usize,
    /// Whether `frontier` has changed since the last sync.
    is_dirty: bool,
    /// Whether the last write or sync failed. No update succeeds until a sync has.
    has_failed: bool,
}

impl Mark {
    /// Opens the file, or creates it without a position. If `read_only`, the file is only read, and
    /// need not exist.
    pub(crate) async fn open(path: PathBuf, read_only: bool) -> Result<Self, Error> {
        let opening = path.clone();
        let open = move || State::open(&opening, read_only);
        let opened = blocking("open the high-water mark", open).await;
        match opened.map_err(io::Error::other).flatten() {
            Ok(Some(state)) => Ok(Self {
                path,
                frontier: state.frontier.clone().into(),
                state: Arc::new(Mutex::new(state)),
            }),
            Ok(None) => Err(Error::MarkCorrupt { path }),
            Err(source) => Err(Error::Mark { path, source }),
        }
    }

    pub(crate) fn frontier(&self) -> Frontier {
        lock(&self.frontier).clone()
    }

    /// Raises the mark to the latest commits that a database has shown in `seen`, while it had
    /// those in `checked`. Returns `false`, and changes nothing, if the caller must check the mark
    /// again; see [`Frontier::raised`]. Cancellation-safe.
    pub(crate) async fn advance(
        &self,
        checked: &Frontier,
        seen: &Frontier,
        durability: Durability,
    ) -> Result<bool, Error> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let Some(raised) = state.frontier.raised(checked, seen) else {
            return Ok(false);
        };
        let is_newer = raised != state.frontier;
        if is_newer {
            state.frontier = raised.clone();
            state.updates = state.updates.saturating_add(1);
            state.is_dirty = true;
            *lock(&self.frontier) = raised;
        }
        if durability == Durability::Synced || state.has_failed {
            self.sync_locked(state).await?;
        } else if is_newer {
            // This only copies to the page cache, which is faster than a switch of threads.
            let written = state.write();
            state.has_failed = written.is_err();
            written.map_err(|source| self.error(source))?;
        }
        Ok(true)
    }

    /// Makes all earlier updates durable. Cancellation-safe.
    pub(crate) async fn sync(&self) -> Result<(), Error> {
        let state = Arc::clone(&self.state).lock_owned().await;
        self.sync_locked(state).await
    }

    async fn sync_locked(&self, mut state: OwnedMutexGuard<State>) -> Result<(), Error> {
        if !state.is_dirty {
            return Ok(());
        }
        let synced = blocking("sync the high-water mark", move || state.sync()).await;
        let synced = synced.map_err(io::Error::other).flatten();
        synced.map_err(|source| self.error(source))
    }

    fn error(&self, source: io::Error) -> Error {
        let path = self.path.clone();
        Error::Mark { path, source }
    }
}

/// Returns the frontier in the file. It is empty if the file cannot be read. Blocks.
pub(crate) fn read(path: &Path) -> Frontier {
    State::open(path, true).ok().flatten().map(|state| state.frontier).unwrap_or_default()
}

impl State {
    /// Opens or creates the file. Returns `None` if it has no intact block, or one in another
    /// format.
    fn open(path: &Path, read_only: bool) -> io::Result<Option<Self>> {
        let mut bytes = encode(&Block::V1(Frontier::default(), 0))?;
        bytes.resize(BLOCK_BYTES, 0);
        bytes = bytes.repeat(2);
        if !read_only && !path.try_exists()? {
            // Allocate both blocks now, so that updates need no free space.
            fail::fail_point!("mark::before_creation");
            quorate_atomic_file::replace(path, &bytes, 0o644)?;
            fail::fail_point!("mark::after_creation");
        }
        let file = match OpenOptions::new().read(true).write(!read_only).open(path) {
            Err(error) if read_only && error.kind() == ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        match file.as_ref().map(|file| file.read_exact_at(&mut bytes, 0)) {
            Some(Err(error)) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
            read => read.unwrap_or(Ok(()))?,
        }
        let mut intact = Vec::new();
        for (block, bytes) in bytes.chunks(BLOCK_BYTES).enumerate() {
            let Some(content) = checked_content(bytes) else {
                continue;
            };
            // This block is not torn and may be the newer one, so the other must not be used.
            let Ok(Block::V1(frontier, updates)) = borsh::from_slice(&content) else {
                return Ok(None);
            };
            intact.push((block, frontier, updates));
        }
        let newest = intact.into_iter().max_by_key(|(_, _, updates)| *updates);
        let Some((block, frontier, updates)) = newest else {
            return Ok(None);
        };
        let file = file.filter(|_| !read_only);
        // The previous process may not have synced the newest block.
        file.iter().try_for_each(File::sync_data)?;
        Ok(Some(Self {
            file,
            frontier,
            updates,
            block: 1 - block,
            is_dirty: false,
            has_failed: false,
        }))
    }

    fn write(&self) -> io::Result<()> {
        let bytes = encode(&Block::V1(self.frontier.clone(), self.updates))?;
        let offset = (self.block * BLOCK_BYTES) as u64;
        fail::fail_point!("mark::before_write");
        self.file.iter().try_for_each(|file| file.write_all_at(&bytes, offset))?;
        fail::fail_point!("mark::after_write");
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        self.has_failed = true;
        // Always write first, because Linux marks a page as clean when its sync fails.
        self.write()?;
        fail::fail_point!("mark::before_sync");
        self.file.iter().try_for_each(File::sync_data)?;
        fail::fail_point!("mark::after_sync");
        self.block = 1 - self.block;
        self.is_dirty = false;
        self.has_failed = false;
        Ok(())
    }
}

/// Encodes a block in Borsh: a CRC-32C, and the content that it covers.
fn encode(content: &Block) -> io::Result<Vec<u8>> {
    let content = borsh::to_vec(content)?;
    let block = borsh::to_vec(&(crc32c::crc32c(&content), content))?;
    assert!(block.len() <= BLOCK_BYTES, "a frontier does not fit into a block");
    Ok(block)
}

/// Returns the encoded content of a block, or `None` if the block is damaged.
fn checked_content(mut block: &[u8]) -> Option<Vec<u8>> {
    let (checksum, content) = <(u32, Vec<u8>)>::deserialize(&mut block).ok()?;
    // A block of zeros has no content and a matching checksum.
    (!content.is_empty() && checksum == crc32c::crc32c(&content)).then_some(content)
}

#[cfg(test)]
mod tests {
    use quorate_testkit::volatile_disk::VolatileDisk;

    use super::Durability::{Deferred, Synced};
    use super::*;
    use crate::position::SLOTS;
    use crate::position::tests::position;

    fn frontier(commit: u64) -> Frontier {
        position(0, 3, commit).into()
    }

    async fn raise(mark: &Mark, commit: u64, durability: Durability) -> Result<(), Error> {
        mark.advance(&Frontier::default(), &frontier(commit), durability).await.map(drop)
    }

    async fn stored(path: &Path) -> Result<Frontier, Error> {
        Ok(Mark::open(path.to_owned(), true).await?.frontier())
    }

    #[tokio::test]
    #[ignore = "full tier: needs permission to mount"]
    async fn synced_position_survives_a_power_failure() {
        let disk = VolatileDisk::mount();
        let path = disk.path().join("mark");
        let open = async || Mark::open(path.clone(), false).await.unwrap();
        let after_power_failure = async || {
            disk.cut_power();
            stored(&path).await.unwrap().get(0).map(|position| position.commit)
        };
        raise(&open().await, 1, Synced).await.unwrap();
        assert_eq!(after_power_failure().await, Some(1));

        raise(&open().await, 2, Deferred).await.unwrap();
        assert_eq!(after_power_failure().await, Some(1));

        let mark = open().await;
        raise(&mark, 3, Deferred).await.unwrap();
        mark.sync().await.unwrap();
        drop(mark);
        assert_eq!(after_power_failure().await, Some(3));

        // The next process relies on what it reads, although its predecessor has not synced it.
        raise(&open().await, 4, Deferred).await.unwrap();
        open().await;
        assert_eq!(after_power_failure().await, Some(4));
    }

    #[test]
    fn format_is_stable() {
        let bytes = encode(&Block::V1(frontier(5), 6)).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "59f176b8460000000101000000010101010101010101010101010101010003030303030303030303\
             0303030303030200000000000000040000000000000005000000000000000600000000000000"
        );
    }

    /// Such a block is not a torn write, so a readable block beside it may be stale.
    #[tokio::test]
    async fn block_in_another_format_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        let padded = |mut block: Vec<u8>| {
            block.resize(BLOCK_BYTES, 0);
            block
        };
        let readable = padded(encode(&Block::V1(frontier(5), 6)).unwrap());
        let other_version = borsh::to_vec(&(2_u8, frontier(7), 7_u64)).unwrap();
        let other_layout = borsh::to_vec(&(1_u8, frontier(7))).unwrap();
        for content in [other_version, other_layout] {
            let other = padded(borsh::to_vec(&(crc32c::crc32c(&content), content)).unwrap());
            for blocks in [[&other, &other], [&other, &readable], [&readable, &other]] {
                let bytes = blocks.map(Vec::as_slice).concat();
                std::fs::write(&path, &bytes).unwrap();
                let error = Mark::open(path.clone(), false).await.unwrap_err();
                assert!(matches!(error, Error::MarkCorrupt { .. }), "{error}");
                assert_eq!(std::fs::read(&path).unwrap(), bytes);
            }
        }
        std::fs::write(&path, [readable, vec![0; BLOCK_BYTES]].concat()).unwrap();
        assert_eq!(stored(&path).await.unwrap(), frontier(5));
    }

    /// Commit numbers go back after a restore.
    #[tokio::test]
    async fn newest_block_need_not_have_the_highest_number() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        let mark = Mark::open(path.clone(), false).await.unwrap();
        for (log, commit) in [(1, 501), (2, 502), (3, 20)] {
            let seen = Frontier::from(position(0, log, commit));
            assert!(mark.advance(&mark.frontier(), &seen, Synced).await.unwrap());
            assert_eq!(stored(&path).await.unwrap(), seen);
        }
    }

    #[tokio::test]
    async fn torn_write_keeps_the_last_synced_position() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a");
        let copy = directory.path().join("b");
        let mark = Mark::open(path.clone(), false).await.unwrap();
        for synced in [10, 20, 30] {
            raise(&mark, synced, Synced).await.unwrap();
            let before = std::fs::read(&path).unwrap();
            for commit in [synced + 1, synced + 2, synced] {
                raise(&mark, commit, Deferred).await.unwrap();
            }
            let mut after = std::fs::read(&path).unwrap();
            std::fs::write(&copy, &after).unwrap();
            assert_eq!(stored(&copy).await.unwrap(), frontier(synced + 2));
            // Destroy every block that was written since the sync.
            for (new, old) in after.chunks_mut(BLOCK_BYTES).zip(before.chunks(BLOCK_BYTES)) {
                if new != old {
                    new[20..].fill(0xff);
                }
            }
            std::fs::write(&copy, &after).unwrap();
            assert_eq!(stored(&copy).await.unwrap(), frontier(synced));
        }
    }

    #[tokio::test]
    async fn next_process_does_not_overwrite_the_newest_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        for commit in 1..=4 {
            let mark = Mark::open(path.clone(), false).await.unwrap();
            raise(&mark, commit, Deferred).await.unwrap();
            assert_eq!(read(&path), frontier(commit));
            let previous = (commit > 1).then(|| position(0, 3, commit - 1));
            let previous = encode(&Block::V1(Frontier::from_iter(previous), commit - 1)).unwrap();
            let bytes = std::fs::read(&path).unwrap();
            assert!(
                bytes.chunks(BLOCK_BYTES).any(|block| block.starts_with(&previous)),
                "{commit}"
            );
        }
    }

    #[test]
    fn largest_frontier_fits_into_a_block() {
        let largest = (0..SLOTS).map(|slot| position(slot, 1, 1)).collect();
        assert!(encode(&Block::V1(largest, 1)).unwrap().len() <= BLOCK_BYTES);
    }

    #[tokio::test]
    async fn unreadable_file_is_neither_missing_nor_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        std::fs::write(&file, "").unwrap();
        for path in [directory.path(), &file.join("mark")] {
            let error = stored(path).await.unwrap_err();
            assert!(matches!(error, Error::Mark { .. }), "{error}");
        }
    }

    #[tokio::test]
    async fn corrupt_file_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        for content in [vec![], vec![0; 2 * BLOCK_BYTES], vec![0xff; 2 * BLOCK_BYTES]] {
            std::fs::write(&path, content).unwrap();
            let error = stored(&path).await.unwrap_err();
            assert!(matches!(error, Error::MarkCorrupt { .. }), "{error}");
        }
    }

    #[tokio::test]
    async fn updates_fail_until_the_file_is_writable_again() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        let mark = Mark::open(path.clone(), false).await.unwrap();
        let read_only = Some(File::open(&path).unwrap());
        let writable = std::mem::replace(&mut mark.state.lock().await.file, read_only);
        for _ in 0..2 {
            let error = raise(&mark, 1, Deferred).await.unwrap_err();
            assert!(matches!(error, Error::Mark { .. }), "{error}");
        }
        mark.state.lock().await.file = writable;
        raise(&mark, 1, Deferred).await.unwrap();
        assert_eq!(stored(&path).await.unwrap(), frontier(1));
    }
}

#[cfg(test)]
mod hostile_tests {
    use proptest::prelude::*;
    use quorate_testkit::{hostile, own_process};

    use super::*;
    use crate::position::tests::position;

    fn samples() -> [Vec<u8>; 2] {
        let frontier = Frontier::from_iter([position(0, 3, 5), position(2, 4, 7)]);
        let blocks = [Block::V1(Frontier::default(), 0), Block::V1(frontier, 6)];
        blocks.map(|block| encode(&block).unwrap())
    }

    /// Also corrects the checksum, which would keep all damage from the decoder of the position.
    fn check(input: &[u8]) {
        let content = input.get(8..).unwrap_or_default();
        let corrected = borsh::to_vec(&(crc32c::crc32c(content), content)).unwrap();
        for block in [input, &corrected[..]] {
            let block = &block[..block.len().min(BLOCK_BYTES)];
            if let Some(Ok(content)) = checked_content(block).map(|it| borsh::from_slice(&it)) {
                assert!(block.starts_with(&encode(&content).unwrap()));
            }
        }
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&samples(), check));
    }

    proptest! {
        #[test]
        fn hostile_block_is_refused_or_exact(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&samples(), seed, &noise) {
                check(&input);
            }
        }
    }
}
