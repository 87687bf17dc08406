//! A deterministic simulated disk with fault injection, for tests.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use crate::disk::{Disk, File};

/// The unit, in bytes, in which unsynced data survives a crash or is lost.
const SECTOR_BYTES: usize = 512;

/// An in-memory disk on which a crash loses unsynced data, either completely or sector by sector.
/// Cheap to clone, and clones share the same disk.
#[derive(Clone)]
pub struct SimDisk {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    rng: Xoshiro256PlusPlus,
    /// The number of crashes and restarts so far. File handles from an earlier epoch are invalid.
    epoch: u64,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    files: Vec<FileState>,
    /// The fault to inject into the simulated disk, and how many operations succeed before it.
    fault: Option<(u64, Fault)>,
    syncs: u64,
}

#[derive(Default)]
struct FileState {
    live: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<UnsyncedChange>,
}

enum UnsyncedChange {
    Write(usize, Vec<u8>),
    Truncate(usize),
}

/// A fault that can be injected into a simulated disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The simulated disk is full. A write may be partially applied.
    Full,
    /// The operation fails with an I/O error. If it is a sync, the file's unsynced data never
    /// becomes durable.
    Broken,
    /// The machine halts, and every further modification fails until [`SimDisk::crash`] is called.
    Stop,
}

impl SimDisk {
    /// Creates an empty disk. `seed` determines which unsynced data survives a crash.
    pub fn new(seed: u64) -> Self {
        Self {
            inner: Arc::new(Mutex::new(Inner {
                rng: Xoshiro256PlusPlus::seed_from_u64(seed),
                epoch: 0,
                names: BTreeMap::new(),
                durable_names: BTreeMap::new(),
                files: Vec::new(),
                fault: None,
                syncs: 0,
            })),
        }
    }

    /// Injects `fault` after `operations` more successful writes, syncs, file creations or
    /// removals.
    pub fn fail_after(&self, operations: u64, fault: Fault) {
        self.lock().fault = Some((operations, fault));
    }

    /// Simulates a power failure and reboot. Open handles become invalid, and unsynced data may be
    /// lost.
    pub fn crash(&self) {
        let mut inner = self.lock();
        let Inner { rng, names, durable_names, files, .. } = &mut *inner;
        for content in files.iter_mut() {
            let mut after = std::mem::take(&mut content.durable);
            let keep = rng.random_range(0..4);
            for change in content.unsynced.drain(..) {
                match change {
                    UnsyncedChange::Write(offset, bytes) => {
                        for (sector_index, sector) in bytes.chunks(SECTOR_BYTES).enumerate() {
                            // Keep all unsynced sectors, none of them, or a random subset.
                            if keep == 0 || (keep > 1 && rng.random_bool(0.5)) {
                                write(&mut after, offset + sector_index * SECTOR_BYTES, sector);
                            }
                        }
                    }
                    UnsyncedChange::Truncate(length) => {
                        if rng.random_bool(0.5) {
                            after.truncate(length);
                        }
                    }
                }
            }
            content.live = after.clone();
            content.durable = after;
        }
        let mut after = durable_names.clone();
        for (name, &file) in names.iter() {
            if !durable_names.contains_key(name) && rng.random_bool(0.5) {
                after.insert(name.clone(), file);
            }
        }
        for name in durable_names.keys() {
            if !names.contains_key(name) && rng.random_bool(0.5) {
                after.remove(name);
            }
        }
        *names = after.clone();
        *durable_names = after;
        inner.epoch += 1;
        inner.fault = None;
    }

    /// Simulates a process restart. Open handles become invalid, but unsynced data stays in the
    /// page cache.
    pub fn restart(&self) {
        let mut inner = self.lock();
        inner.epoch += 1;
        inner.fault = None;
    }

    /// Flips one bit in a file to simulate bit rot. Does nothing if the file or offset does not
    /// exist.
    pub fn flip_bit(&self, name: &str, offset: usize, bit: u8) {
        let mut inner = self.lock();
        if let Some(&file) = inner.names.get(name) {
            let content = &mut inner.files[file];
            for bytes in [&mut content.live, &mut content.durable] {
                if let Some(byte) = bytes.get_mut(offset) {
                    *byte ^= 1 << (bit & 7);
                }
            }
        }
    }

    /// Returns the total number of file syncs on this disk.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// Returns the total size of all files, in bytes.
    pub fn size(&self) -> u64 {
        let inner = self.lock();
        let length = |&file: &usize| inner.files[file].live.len() as u64;
        inner.names.values().map(length).sum()
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn handle(&self, inner: &Inner, file: usize) -> Arc<dyn File> {
        Arc::new(SimFile { disk: self.clone(), epoch: inner.epoch, file })
    }
}

impl Inner {
    /// Counts one operation, and returns the scheduled fault if it is due.
    fn count_operation(&mut self) -> Result<(), Fault> {
        match &mut self.fault {
            Some((0, fault)) => {
                let fault = *fault;
                if fault != Fault::Stop {
                    self.fault = None;
                }
                Err(fault)
            }
            Some((remaining, _)) => {
                *remaining -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }
}

impl From<Fault> for io::Error {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Full => io::Error::from(io::ErrorKind::StorageFull),
            Fault::Broken => io::Error::other("the simulated disk is broken"),
            Fault::Stop => io::Error::other("the simulated machine has stopped"),
        }
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let mut inner = self.lock();
        inner.count_operation()?;
        if inner.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        inner.files.push(FileState::default());
        let file = inner.files.len() - 1;
        inner.names.insert(name.to_owned(), file);
        Ok(self.handle(&inner, file))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let inner = self.lock();
        let &file = inner.names.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(self.handle(&inner, file))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut inner = self.lock();
        inner.count_operation()?;
        inner.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut inner = self.lock();
        inner.count_operation()?;
        inner.durable_names = inner.names.clone();
        Ok(())
    }

    fn display_path(&self, name: &str) -> String {
        format!("simulated disk: {name}")
    }
}

struct SimFile {
    disk: SimDisk,
    epoch: u64,
    file: usize,
}

impl SimFile {
    fn with_disk<R>(&self, work: impl FnOnce(&mut Inner) -> io::Result<R>) -> io::Result<R> {
        let mut inner = self.disk.lock();
        if inner.epoch != self.epoch {
            return Err(io::Error::other("the simulated machine was restarted"));
        }
        work(&mut inner)
    }
}

impl File for SimFile {
    fn length(&self) -> io::Result<u64> {
        self.with_disk(|inner| Ok(inner.files[self.file].live.len() as u64))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.with_disk(|inner| {
            let offset = usize::try_from(offset).map_err(|_| io::ErrorKind::UnexpectedEof)?;
            let live = &inner.files[self.file].live;
            let bytes = live.get(offset..).and_then(|rest| rest.get(..buffer.len()));
            buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
            Ok(())
        })
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with_disk(|inner| {
            let mut bytes = bytes;
            let result = inner.count_operation();
            if result.is_err() {
                // A failed write may be partially applied.
                let written_length = inner.rng.random_range(0..=bytes.len());
                bytes = &bytes[..written_length];
            }
            let content = &mut inner.files[self.file];
            write(&mut content.live, offset as usize, bytes);
            content.unsynced.push(UnsyncedChange::Write(offset as usize, bytes.to_vec()));
            Ok(result?)
        })
    }

    fn truncate(&self, length: u64) -> io::Result<()> {
        self.with_disk(|inner| {
            inner.count_operation()?;
            let content = &mut inner.files[self.file];
            content.live.truncate(length as usize);
            content.unsynced.push(UnsyncedChange::Truncate(length as usize));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.with_disk(|inner| {
            let result = inner.count_operation();
            inner.syncs += 1;
            let content = &mut inner.files[self.file];
            match result {
                Ok(()) => {
                    for change in content.unsynced.drain(..) {
                        match change {
                            UnsyncedChange::Write(offset, bytes) => {
                                write(&mut content.durable, offset, &bytes)
                            }
                            UnsyncedChange::Truncate(length) => content.durable.truncate(length),
                        }
                    }
                }
                Err(Fault::Stop) => {}
                // After a failed sync, the kernel marks the dirty pages as clean although they were
                // never written.
                Err(_) => content.unsynced.clear(),
            }
            Ok(result?)
        })
    }
}

fn write(target: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    if target.len() < offset + bytes.len() {
        target.resize(offset + bytes.len(), 0);
    }
    target[offset..offset + bytes.len()].copy_from_slice(bytes);
}
