//! The high-water mark: a local file with the newest commit that this instance knows of.
//!
//! The file is updated after every commit, which rules out replacing it atomically. It has two
//! slots with checksums instead. Updates overwrite one slot until that has been synced, and then
//! the other. A power failure can therefore tear only the slot that is not the last synced one.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::blocking;
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::error::Error;
use crate::position::Position;

/// The size of a slot. Each has a file system block of its own.
const SLOT_BYTES: usize = 4_096;

/// The content of a slot. The discriminant is the version of the format.
#[derive(Debug, PartialEq, BorshSerialize, BorshDeserialize)]
#[borsh(use_discriminant = true)]
#[repr(u8)]
enum Slot {
    /// The position, and the number of updates of the file, which identifies the newer slot. The
    /// position cannot, because a restore moves it back.
    V1(Option<Position>, u64) = 1,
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
    /// A copy of the position that can be read during a sync.
    position: watch::Sender<Option<Position>>,
}

#[derive(Debug)]
struct State {
    /// `None` if the mark is read-only, so that updates change only the memory.
    file: Option<File>,
    position: Option<Position>,
    /// How often `position` has changed since the file was created.
    updates: u64,
    /// The slot that may be overwritten.
    slot: usize,
    /// Whether `position` has changed since the last sync.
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
                position: watch::Sender::new(state.position.clone()),
                state: Arc::new(Mutex::new(state)),
            }),
            Ok(None) => Err(Error::MarkCorrupt { path }),
            Err(source) => Err(Error::Mark { path, source }),
        }
    }

    pub(crate) fn position(&self) -> Option<Position> {
        self.position.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<Position>> {
        self.position.subscribe()
    }

    /// Raises the mark to `position` if that [supersedes](Position::supersedes) it. The caller must
    /// have checked that the database contains the mark's commit. Cancellation-safe.
    pub(crate) async fn advance(
        &self,
        position: &Position,
        valid_from: Timestamp,
        durability: Durability,
    ) -> Result<(), Error> {
        let mut state = Arc::clone(&self.state).lock_owned().await;
        let current = state.position.as_ref();
        let is_newer = current.is_none_or(|mark| position.supersedes(mark, valid_from));
        if is_newer {
            state.position = Some(position.clone());
            state.updates = state.updates.saturating_add(1);
            state.is_dirty = true;
            self.position.send_replace(Some(position.clone()));
        }
        if durability == Durability::Synced || state.has_failed {
            return self.sync_locked(state).await;
        }
        if is_newer {
            // This only copies to the page cache, which is faster than a switch of threads.
            let written = state.write();
            state.has_failed = written.is_err();
            written.map_err(|source| self.error(source))?;
        }
        Ok(())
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

/// Returns the position in the file, or `None` if it has none or cannot be read. Blocks.
pub(crate) fn read(path: &Path) -> Option<Position> {
    State::open(path, true).ok()??.position
}

impl State {
    /// Opens or creates the file. Returns `None` if it has no intact slot, or one in another format.
    fn open(path: &Path, read_only: bool) -> io::Result<Option<Self>> {
        let mut bytes = encode(&Slot::V1(None, 0))?;
        bytes.resize(SLOT_BYTES, 0);
        bytes = bytes.repeat(2);
        if !read_only && !path.try_exists()? {
            // Allocate both slots now, so that updates need no free space.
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
        for (slot, bytes) in bytes.chunks(SLOT_BYTES).enumerate() {
            let Some(content) = checked_content(bytes) else {
                continue;
            };
            // This slot is not torn and may be the newer one, so the other must not be used.
            let Ok(Slot::V1(position, updates)) = borsh::from_slice(&content) else {
                return Ok(None);
            };
            intact.push((slot, position, updates));
        }
        let newest = intact.into_iter().max_by_key(|(_, _, updates)| *updates);
        let Some((slot, position, updates)) = newest else {
            return Ok(None);
        };
        let file = file.filter(|_| !read_only);
        // The previous process may not have synced the newest slot.
        file.iter().try_for_each(File::sync_data)?;
        Ok(Some(Self {
            file,
            position,
            updates,
            slot: 1 - slot,
            is_dirty: false,
            has_failed: false,
        }))
    }

    fn write(&self) -> io::Result<()> {
        let bytes = encode(&Slot::V1(self.position.clone(), self.updates))?;
        let offset = (self.slot * SLOT_BYTES) as u64;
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
        self.slot = 1 - self.slot;
        self.is_dirty = false;
        self.has_failed = false;
        Ok(())
    }
}

/// Encodes a slot in Borsh: a CRC-32C, and the content that it covers.
fn encode(content: &Slot) -> io::Result<Vec<u8>> {
    let content = borsh::to_vec(content)?;
    let slot = borsh::to_vec(&(crc32c::crc32c(&content), content))?;
    if slot.len() > SLOT_BYTES {
        return Err(io::Error::other("the name of the lease is too long"));
    }
    Ok(slot)
}

/// Returns the encoded content of a slot, or `None` if the slot is damaged.
fn checked_content(mut slot: &[u8]) -> Option<Vec<u8>> {
    let (checksum, content) = <(u32, Vec<u8>)>::deserialize(&mut slot).ok()?;
    // A block of zeros has no content and a matching checksum.
    (!content.is_empty() && checksum == crc32c::crc32c(&content)).then_some(content)
}

#[cfg(test)]
mod tests {
    use quorate_testkit::volatile_disk::VolatileDisk;

    use super::Durability::{Deferred, Synced};
    use super::*;

    const NO_RESTORE: Timestamp = Timestamp::from_micros(0);

    fn position(batch: u64) -> Position {
        Position {
            database: [1; 16],
            resource: "node".to_owned(),
            generation: 2,
            term: [3; 16],
            started: Timestamp::from_micros(4),
            batch,
        }
    }

    async fn raise(mark: &Mark, batch: u64, durability: Durability) -> Result<(), Error> {
        mark.advance(&position(batch), NO_RESTORE, durability).await
    }

    async fn stored(path: &Path) -> Result<Option<Position>, Error> {
        Ok(Mark::open(path.to_owned(), true).await?.position())
    }

    #[tokio::test]
    #[ignore = "full tier: needs permission to mount"]
    async fn synced_position_survives_a_power_failure() {
        let disk = VolatileDisk::mount();
        let path = disk.path().join("mark");
        let open = async || Mark::open(path.clone(), false).await.unwrap();
        let after_power_failure = async || {
            disk.cut_power();
            stored(&path).await.unwrap().map(|position| position.batch)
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
        let bytes = encode(&Slot::V1(Some(position(5)), 6)).unwrap();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "9cf1f1d94a000000010101010101010101010101010101010101040000006e6f646502000000000000\
             0003030303030303030303030303030303040000000000000005000000000000000600000000000000"
        );
    }

    /// Such a slot is not a torn write, so a readable slot beside it may be stale.
    #[tokio::test]
    async fn slot_in_another_format_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        let padded = |mut slot: Vec<u8>| {
            slot.resize(SLOT_BYTES, 0);
            slot
        };
        let readable = padded(encode(&Slot::V1(Some(position(5)), 6)).unwrap());
        let other_version = borsh::to_vec(&(2_u8, Some(position(7)), 7_u64)).unwrap();
        let other_layout = borsh::to_vec(&(1_u8, Some(position(7)))).unwrap();
        for content in [other_version, other_layout] {
            let other = padded(borsh::to_vec(&(crc32c::crc32c(&content), content)).unwrap());
            for slots in [[&other, &other], [&other, &readable], [&readable, &other]] {
                let bytes = slots.map(Vec::as_slice).concat();
                std::fs::write(&path, &bytes).unwrap();
                let error = Mark::open(path.clone(), false).await.unwrap_err();
                assert!(matches!(error, Error::MarkCorrupt { .. }), "{error}");
                assert_eq!(std::fs::read(&path).unwrap(), bytes);
            }
        }
        std::fs::write(&path, [readable, vec![0; SLOT_BYTES]].concat()).unwrap();
        assert_eq!(stored(&path).await.unwrap(), Some(position(5)));
    }

    /// Commit numbers go back after a restore.
    #[tokio::test]
    async fn newest_slot_need_not_have_the_highest_number() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        let started_at =
            |micros, batch| Position { started: Timestamp::from_micros(micros), ..position(batch) };
        let mark = Mark::open(path.clone(), false).await.unwrap();
        for (valid_from, position) in
            [(0, started_at(7, 501)), (0, started_at(6, 502)), (8, started_at(8, 20))]
        {
            let valid_from = Timestamp::from_micros(valid_from);
            mark.advance(&position, valid_from, Synced).await.unwrap();
            assert_eq!(stored(&path).await.unwrap(), Some(position));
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
            for batch in [synced + 1, synced + 2, synced] {
                raise(&mark, batch, Deferred).await.unwrap();
            }
            let mut after = std::fs::read(&path).unwrap();
            std::fs::write(&copy, &after).unwrap();
            assert_eq!(stored(&copy).await.unwrap(), Some(position(synced + 2)));
            // Destroy every block that was written since the sync.
            for (new, old) in after.chunks_mut(SLOT_BYTES).zip(before.chunks(SLOT_BYTES)) {
                if new != old {
                    new[20..].fill(0xff);
                }
            }
            std::fs::write(&copy, &after).unwrap();
            assert_eq!(stored(&copy).await.unwrap(), Some(position(synced)));
        }
    }

    #[tokio::test]
    async fn next_process_does_not_overwrite_the_newest_slot() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("mark");
        for batch in 1..=4 {
            let mark = Mark::open(path.clone(), false).await.unwrap();
            raise(&mark, batch, Deferred).await.unwrap();
            assert_eq!(read(&path), Some(position(batch)));
            let previous = Slot::V1((batch > 1).then(|| position(batch - 1)), batch - 1);
            let previous = encode(&previous).unwrap();
            let bytes = std::fs::read(&path).unwrap();
            assert!(bytes.chunks(SLOT_BYTES).any(|slot| slot.starts_with(&previous)), "{batch}");
        }
    }

    #[test]
    fn position_must_fit_into_a_slot() {
        let encode_name = |length| {
            let position = Position { resource: "x".repeat(length), ..position(1) };
            encode(&Slot::V1(Some(position), 1))
        };
        let room = SLOT_BYTES - encode_name(0).unwrap().len();
        assert!(encode_name(room).is_ok());
        assert!(encode_name(room + 1).is_err());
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
        for content in [vec![], vec![0; 2 * SLOT_BYTES], vec![0xff; 2 * SLOT_BYTES]] {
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
        assert_eq!(stored(&path).await.unwrap(), Some(position(1)));
    }
}

#[cfg(test)]
mod hostile_tests {
    use proptest::prelude::*;
    use quorate_testkit::{hostile, own_process};

    use super::*;

    fn samples() -> [Vec<u8>; 2] {
        let position = Position {
            database: [1; 16],
            resource: "node".to_owned(),
            generation: 2,
            term: [3; 16],
            started: Timestamp::from_micros(4),
            batch: 5,
        };
        [Slot::V1(None, 0), Slot::V1(Some(position), 6)].map(|slot| encode(&slot).unwrap())
    }

    /// Also corrects the checksum, which would keep all damage from the decoder of the position.
    fn check(input: &[u8]) {
        let content = input.get(8..).unwrap_or_default();
        let corrected = borsh::to_vec(&(crc32c::crc32c(content), content)).unwrap();
        for slot in [input, &corrected[..]] {
            let slot = &slot[..slot.len().min(SLOT_BYTES)];
            if let Some(Ok(content)) = checked_content(slot).map(|it| borsh::from_slice(&it)) {
                assert!(slot.starts_with(&encode(&content).unwrap()));
            }
        }
    }

    #[test]
    fn false_lengths_allocate_nothing() {
        own_process::run(|| hostile::check_false_lengths(&samples(), check));
    }

    proptest! {
        #[test]
        fn hostile_slot_is_refused_or_exact(seed: u64, noise: Vec<u8>) {
            for input in hostile::inputs(&samples(), seed, &noise) {
                check(&input);
            }
        }
    }
}
