//! Opens and locks the orderer's data on disk: the ledgers and the WAL.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use quorate_blockstore::{Ledgers, StoreError};
use quorate_consensus::disk::DirectoryDisk;
use quorate_consensus::{GroupId, RecoveredGroup, Wal, WalOptions};
use quorate_fabric::BlockNumber;
use quorate_runtime::tasks::blocking;
use quorate_runtime::{Clock, Entropy, in_use};
use tracing::info;

use super::takeover::{Takeover, TakeoverError, check_directories};
use super::{LOG_TARGET, OrdererContext, OrdererError};
use crate::config::{self, BootstrapMethod, Options};
use crate::metrics::{InstrumentedDisk, OrdererMetrics};
use crate::registrar::{BootstrapBlock, Incarnations};

/// The subdirectory of `Consensus.WALDir` that holds the WAL shared by all channels. The name is
/// not a valid channel name, so it cannot collide with one.
const WAL_SUBDIR: &str = "_log";

pub(super) struct Storage {
    pub(super) ledgers: Ledgers,
    pub(super) incarnations: Incarnations,
    pub(super) log: Wal,
    pub(super) recovered: BTreeMap<GroupId, RecoveredGroup>,
}

impl Storage {
    /// Opens the storage, waiting briefly for a previous process to release its locks.
    pub(super) async fn open(context: &OrdererContext) -> Result<Self, OrdererError> {
        in_use::retry(is_locked, || async {
            let options = context.options.clone();
            let metrics = context.metrics.clone();
            let clock = context.clock.clone();
            let entropy = context.entropy.clone();
            blocking("opening the ledgers and the WAL", move || {
                let storage = open_storage(&options, &metrics, clock, &entropy)?;
                bootstrap(&options.general, &storage.ledgers)?;
                Ok(storage)
            })
            .await?
        })
        .await
    }
}

/// Saves the system channel's block from `General.BootstrapFile` as if the channel had been joined
/// with it, so that startup opens the channel. Does nothing if the orderer already has channels or
/// join blocks.
fn bootstrap(general: &config::General, ledgers: &Ledgers) -> Result<(), OrdererError> {
    if general.bootstrap_method != BootstrapMethod::File {
        return Ok(());
    }
    if !ledgers.channels()?.is_empty() || !ledgers.join_blocks()?.is_empty() {
        info!(target: LOG_TARGET,
            "Not bootstrapping the system channel because of existing channels");
        return Ok(());
    }
    let (block, bytes) = read_bootstrap_block(general)?;
    if block.number == BlockNumber::ZERO {
        info!(target: LOG_TARGET, "Bootstrapping the system channel");
    } else {
        info!(target: LOG_TARGET,
            "Not bootstrapping the system channel because the bootstrap block number is {} (>0), \
             replication is needed", block.number);
    }
    ledgers.save_join_block(&block.channel, &bytes)?;
    Ok(())
}

pub(super) fn read_bootstrap_block(
    general: &config::General,
) -> Result<(BootstrapBlock, Bytes), OrdererError> {
    let path = general.bootstrap_file.clone();
    let bytes = match fs::read(&path) {
        Ok(bytes) => Bytes::from(bytes),
        Err(source) => return Err(OrdererError::BootstrapFile { path, source }),
    };
    match BootstrapBlock::validate(&bytes) {
        Ok(block) => Ok((block, bytes)),
        Err(source) => Err(OrdererError::Bootstrap { path, source }),
    }
}

/// Locks and recovers the directories, and takes them over if they are Fabric's.
pub(super) fn open_storage(
    options: &Options,
    metrics: &OrdererMetrics,
    clock: Clock,
    entropy: &Entropy,
) -> Result<Storage, OrdererError> {
    let wal = &options.consensus.wal_dir;
    let dirs = [
        ("FileLedger.Location", &options.file_ledger.location),
        ("Consensus.WALDir", wal),
        ("Consensus.SnapDir", &options.consensus.snap_dir),
    ];
    for (key, path) in dirs {
        quorate_atomic_file::create_dir_all(path).map_err(dir_error(key, path))?;
    }
    let ledgers =
        Ledgers::open_with_metrics(&options.file_ledger.location, metrics.ledger.per_chain())?;
    let files = options.consensus.fabric_files();
    files.check_unused().map_err(TakeoverError::from)?;
    check_directories(options, &ledgers, &clock)?;
    let incarnations = Incarnations::open(&options.file_ledger.location)?;
    let dir = wal.join(WAL_SUBDIR);
    let disk = DirectoryDisk::open(&dir).map_err(dir_error("Consensus.WALDir", &dir))?;
    let disk = Arc::new(InstrumentedDisk::new(disk, &metrics.etcd, clock.clone()));
    let wal_options = WalOptions::with_size_limit(options.quorate.max_wal_bytes, entropy.bytes());
    let opened = Wal::open(disk, wal_options);
    let (log, groups) = opened.map_err(|source| OrdererError::Wal { dir, source })?;
    let takeover = Takeover {
        files,
        ledgers: &ledgers,
        incarnations: &incarnations,
        log: &log,
        options,
        clock: &clock,
        entropy,
    };
    takeover.run()?;
    let recovered = groups.into_iter().map(|group| (group.group(), group));
    Ok(Storage { ledgers, incarnations, log, recovered: recovered.collect() })
}

fn dir_error(key: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OrdererError {
    let path = path.to_owned();
    move |source| OrdererError::CreateDir { key, path, source }
}

/// Returns `true` if [`open_storage`] failed because another process holds the lock on the ledgers
/// or on the WAL.
fn is_locked(error: &OrdererError) -> bool {
    match error {
        OrdererError::Ledgers(StoreError::InUse { .. }) => true,
        OrdererError::CreateDir { source, .. } => source.kind() == io::ErrorKind::WouldBlock,
        _ => false,
    }
}
