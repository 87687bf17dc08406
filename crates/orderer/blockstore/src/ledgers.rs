//! Manages the ledger directory, which holds the ledgers of all channels.
//!
//! ```text
//! <location>/chains/<channel>/blockfile_000000 …    Fabric's format
//!                            /index.quorate         the block index, rebuilt if missing
//!           /pendingops/join/<channel>.join         the join block of a channel being joined
//!           /pendingops/remove/<channel>.remove     marks a removal in progress
//!           /incarnation/<channel>.incarnation      the ID of the channel's Raft group (registrar)
//!           /lock                                   locked by the process that uses the directory
//!           /index, /_fabric                        Fabric's lock and its old indexes (ownership)
//! ```

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_consensus::disk;

use super::error::IoContext;
use super::files::{self, sync_dir};
use super::markers::MarkerFiles;
use super::ownership::Ownership;
use super::{BlockStore, ChainMetrics, StoreError, lock};

/// The maximum length of a channel name in Fabric, in bytes.
const MAX_NAME_BYTES: usize = 249;

const LOCK_FILE: &str = "lock";
const PENDING_DIR: &str = "pendingops";

/// The joins and removals that an orderer has started and not finished.
#[derive(Debug, Default)]
pub struct PendingOperations {
    /// The join blocks by channel name. They are not validated.
    pub joins: BTreeMap<String, Bytes>,
    /// The channels that are being removed.
    pub removals: Vec<String>,
}

/// The ledgers of all channels in the `FileLedger.Location` directory. Cheap to clone.
#[derive(Clone)]
pub struct Ledgers {
    inner: Arc<Inner>,
}

type MetricsFactory = Box<dyn Fn(&str) -> Box<dyn ChainMetrics> + Send + Sync>;

struct Inner {
    chains: PathBuf,
    joins: MarkerFiles,
    removals: MarkerFiles,
    stores: Mutex<BTreeMap<String, BlockStore>>,
    max_file_bytes: u64,
    metrics: Option<MetricsFactory>,
    ownership: Ownership,
    /// The lock on the ledger directory, released when the last clone is dropped.
    _lock: File,
}

impl Ledgers {
    /// Opens and locks the ledger directory, creating it if necessary. Completes interrupted
    /// channel removals and deletes partially written marker files. Each chain is opened on first
    /// use.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or another process is using the directory.
    pub fn open(location: &Path) -> Result<Self, StoreError> {
        Self::open_with(location, files::MAX_FILE_BYTES, None)
    }

    /// Like [`Ledgers::open`], but each chain reports to the [`ChainMetrics`] that `metrics`
    /// returns for its channel name.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or another process is using the directory.
    pub fn open_with_metrics(
        location: &Path,
        metrics: impl Fn(&str) -> Box<dyn ChainMetrics> + Send + Sync + 'static,
    ) -> Result<Self, StoreError> {
        Self::open_with(location, files::MAX_FILE_BYTES, Some(Box::new(metrics)))
    }

    /// Like [`Ledgers::open`], but starts a new block file after `max_file_bytes`. Tests use this
    /// to get several block files from a short chain.
    #[doc(hidden)]
    pub fn open_with_file_size(location: &Path, max_file_bytes: u64) -> Result<Self, StoreError> {
        Self::open_with(location, max_file_bytes, None)
    }

    fn open_with(
        location: &Path,
        max_file_bytes: u64,
        metrics: Option<MetricsFactory>,
    ) -> Result<Self, StoreError> {
        // Do not even create the lock file in the directory of a running Fabric orderer.
        if !location.join(LOCK_FILE).exists() {
            super::ownership::lock_if_ledger(location)?;
        }
        let chains = location.join("chains");
        let pending = location.join(PENDING_DIR);
        for dir in [&chains, &pending] {
            quorate_atomic_file::create_dir_all(dir).context("create", dir)?;
        }
        let dir_lock = lock_dir(location)?;
        let ownership = Ownership::take(location)?;
        sync_dir(location)?;
        let ledgers = Self {
            inner: Arc::new(Inner {
                chains,
                joins: MarkerFiles::open(&pending, "join")?,
                removals: MarkerFiles::open(&pending, "remove")?,
                stores: Mutex::default(),
                max_file_bytes,
                metrics,
                ownership,
                _lock: dir_lock,
            }),
        };
        for channel in ledgers.inner.removals.channels()? {
            check_name(&channel)?;
            tracing::info!(channel, "Resuming the interrupted removal of the channel's ledger");
            ledgers.remove(&channel)?;
        }
        Ok(ledgers)
    }

    /// Returns the sorted names of all channels that have a ledger, including empty ledgers.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be read.
    pub fn channels(&self) -> Result<Vec<String>, StoreError> {
        let chains = &self.inner.chains;
        let mut channels = Vec::new();
        for entry in fs::read_dir(chains).context("read", chains)? {
            let entry = entry.context("read", chains)?;
            if !entry.file_type().context("read", chains)?.is_dir() {
                continue;
            }
            match entry.file_name().into_string() {
                Ok(name) if check_name(&name).is_ok() => channels.push(name),
                name => tracing::warn!(
                    dir = ?name,
                    "Ignoring a directory whose name is not a valid channel name"
                ),
            }
        }
        channels.sort();
        Ok(channels)
    }

    /// Returns the block store of a channel, or `None` if the channel has no ledger. The first call
    /// opens the store.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or the ledger is corrupt.
    pub fn get(&self, channel: &str) -> Result<Option<BlockStore>, StoreError> {
        if check_name(channel).is_err() {
            return Ok(None);
        }
        let mut stores = lock(&self.inner.stores);
        if let Some(store) = stores.get(channel) {
            return Ok(Some(store.clone()));
        }
        if !self.chain_dir(channel).is_dir() {
            return Ok(None);
        }
        self.open_store(&mut stores, channel).map(Some)
    }

    /// Returns the block store of a channel, creating an empty ledger if none exists.
    ///
    /// # Errors
    /// Returns an error if the channel name is invalid, an I/O operation fails, or the ledger is
    /// corrupt.
    pub fn get_or_create(&self, channel: &str) -> Result<BlockStore, StoreError> {
        check_name(channel)?;
        let mut stores = lock(&self.inner.stores);
        if let Some(store) = stores.get(channel) {
            return Ok(store.clone());
        }
        let chain_dir = self.chain_dir(channel);
        fail::fail_point!("ledger::before_create");
        match fs::create_dir(&chain_dir) {
            Ok(()) => sync_dir(&self.inner.chains)?,
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(error) => return Err(StoreError::io("create", &chain_dir, error)),
        }
        fail::fail_point!("ledger::after_create");
        self.open_store(&mut stores, channel)
    }

    /// Durably marks a channel for removal. If the process stops before [`Ledgers::remove`]
    /// completes, the next [`Ledgers::open`] removes the channel.
    ///
    /// # Errors
    /// Returns an error if the channel name is invalid or the marker file cannot be written.
    pub fn mark_for_removal(&self, channel: &str) -> Result<(), StoreError> {
        check_name(channel)?;
        self.inner.removals.save(channel, &[])
    }

    /// Permanently deletes a channel's ledger and join block. Existing handles to its block store
    /// then return [`StoreError::Removed`]. A removal interrupted by a crash is completed by the
    /// next [`Ledgers::open`]. Removing a channel that does not exist succeeds.
    ///
    /// # Errors
    /// Returns an error if the channel name is invalid or an I/O operation fails.
    pub fn remove(&self, channel: &str) -> Result<(), StoreError> {
        self.mark_for_removal(channel)?;
        let mut stores = lock(&self.inner.stores);
        if let Some(store) = stores.remove(channel) {
            store.close();
        }
        let chain_dir = self.chain_dir(channel);
        fail::fail_point!("ledger::before_delete");
        match fs::remove_dir_all(&chain_dir) {
            Ok(()) => sync_dir(&self.inner.chains)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(StoreError::io("remove", &chain_dir, error)),
        }
        fail::fail_point!("ledger::after_delete");
        self.inner.joins.remove(channel)?;
        self.inner.removals.remove(channel)
    }

    /// Durably saves a channel's join block as `pendingops/join/<channel>.join`, replacing any
    /// earlier one. The file remains until [`Ledgers::remove_join_block`] is called.
    ///
    /// # Errors
    /// Returns an error if the channel name is invalid or the file cannot be written.
    pub fn save_join_block(&self, channel: &str, block: &[u8]) -> Result<(), StoreError> {
        check_name(channel)?;
        self.inner.joins.save(channel, block)
    }

    /// Returns all saved join blocks by channel name. The contents are not validated.
    ///
    /// # Errors
    /// Returns an error if the files cannot be read.
    pub fn join_blocks(&self) -> Result<BTreeMap<String, Bytes>, StoreError> {
        self.inner.joins.read_all()
    }

    /// Reads the pending operations in `location` without locking or changing it.
    ///
    /// # Errors
    /// Returns an error if the files cannot be read.
    pub fn pending(location: &Path) -> Result<PendingOperations, StoreError> {
        let markers = |kind| MarkerFiles::at(&location.join(PENDING_DIR), kind);
        Ok(PendingOperations {
            joins: markers("join").read_all()?,
            removals: markers("remove").channels()?,
        })
    }

    /// Returns the lock and the markers that keep Fabric's orderer out of this directory.
    pub fn ownership(&self) -> &Ownership {
        &self.inner.ownership
    }

    /// Durably deletes a channel's saved join block. Succeeds if there is none.
    ///
    /// # Errors
    /// Returns an error if the file cannot be deleted.
    pub fn remove_join_block(&self, channel: &str) -> Result<(), StoreError> {
        self.inner.joins.remove(channel)
    }

    fn open_store(
        &self,
        stores: &mut BTreeMap<String, BlockStore>,
        channel: &str,
    ) -> Result<BlockStore, StoreError> {
        let chain_dir = self.chain_dir(channel);
        let metrics = self.inner.metrics.as_ref().map(|create| create(channel));
        let store = BlockStore::open(&chain_dir, channel, self.inner.max_file_bytes, metrics)?;
        stores.insert(channel.to_owned(), store.clone());
        Ok(store)
    }

    fn chain_dir(&self, channel: &str) -> PathBuf {
        self.inner.chains.join(channel)
    }

    /// Makes the blocks appended so far durable in all open ledgers.
    ///
    /// # Errors
    /// Returns the error of the first ledger that fails to sync. The other ledgers are still
    /// synced.
    pub fn sync(&self) -> Result<(), StoreError> {
        let stores: Vec<BlockStore> = lock(&self.inner.stores).values().cloned().collect();
        let outcomes: Vec<_> = stores.iter().map(BlockStore::sync).collect();
        outcomes.into_iter().try_for_each(|synced| synced.map(drop))
    }
}

impl std::fmt::Debug for Ledgers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ledgers").field("chains", &self.inner.chains).finish_non_exhaustive()
    }
}

/// Locks the ledger directory, so that two processes cannot overwrite each other's blocks.
fn lock_dir(location: &Path) -> Result<File, StoreError> {
    let path = location.join(LOCK_FILE);
    disk::lock(&path).map_err(|error| match error.kind() {
        ErrorKind::WouldBlock => {
            StoreError::InUse { location: location.to_owned(), holder: error.to_string() }
        }
        _ => StoreError::io("lock", &path, error),
    })
}

/// Checks that a channel name is safe to use as a directory name and cannot escape the ledger
/// directory. Fabric's stricter naming rules, which have changed over time, are enforced elsewhere.
pub(super) fn check_name(name: &str) -> Result<(), StoreError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b".-_".contains(&byte);
    let reason = if name.is_empty() || name.len() > MAX_NAME_BYTES {
        "the name must be 1 to 249 characters long"
    } else if name.starts_with('.') {
        "the name must not start with a dot"
    } else if !name.bytes().all(is_allowed) {
        "only letters, digits, dots, dashes and underscores are allowed"
    } else {
        return Ok(());
    };
    Err(StoreError::InvalidName { name: name.to_owned(), reason: reason.to_owned() })
}
