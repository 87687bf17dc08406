//! Converts a stopped orderer's directories, so that Fabric's orderer can continue on them.
//!
//! The block files already have Fabric's format. [`export`] rewrites each channel's Raft state, so
//! the other consenters see an ordinary restart. See decision 0039.

use std::io;
use std::path::PathBuf;

use quorate_blockstore::backup::{BackupError, list_channels};
use quorate_blockstore::{BlockStore, StoreError, ownership};
use quorate_consensus::eraftpb::HardState;
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{LogIndex, MemberState, RaftId, Snapshot, Term, WalError};
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::{BlockNumber, block};
use quorate_runtime::{Clock, Entropy, Metrics};

use super::OrdererError;
use super::storage::{Storage, open_storage};
use super::takeover::is_outdated;
use super::tls::TlsConfigs;
use crate::config::Options;
use crate::metrics::OrdererMetrics;
use crate::registrar::{IncarnationError, Incarnations};

/// An error from an export. Afterwards Quorate can start, and the export can be repeated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// A ledger does not start at block 0.
    #[error(
        "channel {channel} was pruned below block {first}, and Fabric needs all blocks. Nothing \
         was exported. Complete the archive with `quorate orderer backup`, move the channel's \
         directory in `chains` away, and run `quorate orderer restore` from the archive"
    )]
    Pruned {
        /// The channel's name.
        channel: String,
        /// The first block in the ledger.
        first: BlockNumber,
    },
    /// A consenter lacks votes or entries that it may have acknowledged.
    #[error(
        "the Raft state of channel {0} is lost or outdated, and Fabric could lose blocks without \
         it. Nothing was exported. Check Consensus.WALDir. Then run this orderer until it is \
         ready, or start a new Raft group on all consenters with `quorate orderer restore \
         --begin-at`"
    )]
    StateLost(String),
    /// Quorate's snapshot files cannot be deleted.
    #[error("cannot delete Quorate's snapshots in {}", .0.display())]
    Snapshots(PathBuf, #[source] io::Error),
    /// The directories are in use or cannot be opened.
    #[error(transparent)]
    Open(#[from] Box<OrdererError>),
    /// `FileLedger.Location` holds no ledgers.
    #[error(transparent)]
    Location(#[from] BackupError),
    /// A ledger is damaged, or a file cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The WAL cannot be read.
    #[error(transparent)]
    Wal(#[from] WalError),
    /// The ID of a channel's Raft group cannot be read or deleted.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
}

/// The result of exporting one channel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportedChannel {
    /// The channel's name.
    pub name: String,
    /// The number of blocks in the ledger.
    pub height: BlockNumber,
    /// The current term and the last log index, or `None` if the orderer has no Raft state.
    pub raft: Option<(Term, LogIndex)>,
}

/// Exports all channels, and calls `progress` with the finished and the total number of steps.
/// Returns `None` and changes nothing if the directories are already Fabric's.
///
/// # Errors
/// Returns an error if an orderer is running, I/O fails, or Fabric cannot safely serve a channel.
pub fn export(
    options: &Options,
    clock: &Clock,
    entropy: &Entropy,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Option<Vec<ExportedChannel>>, ExportError> {
    let location = &options.file_ledger.location;
    let channels = list_channels(location)?;
    let has_group = |channel: &String| Incarnations::exists(location, channel);
    if !ownership::needs_export(location, &channels) && !channels.iter().any(has_group) {
        ownership::lock_if_ledger(location)?;
        return Ok(None);
    }
    // This recovers from a crash, completes removals, and rolls back an interrupted export.
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let storage = open_storage(options, &metrics, clock.clone(), entropy).map_err(Box::new)?;
    let ledgers = &storage.ledgers;
    let incarnations = &storage.incarnations;
    let channels = ledgers.channels()?;
    let joins = ledgers.join_blocks()?;
    let mut done = 0;
    let total = 2 * channels.len() as u64;
    // Each state is read twice, so that only one is in memory and a refusal changes nothing.
    let mut read = |channel: &str| {
        progress(done, total);
        done += 1;
        let store = ledgers.get_or_create(channel)?;
        let state = exportable_state(&storage, &store, options, clock)?;
        Ok::<_, ExportError>((store.sync()?, state))
    };
    for channel in &channels {
        read(channel)?;
    }
    let mut exported = Vec::new();
    for name in channels.iter().cloned() {
        let (height, state) = read(&name)?;
        let dir = options.consensus.snap_dir.join(&name);
        SnapshotFiles::remove_all(&dir).map_err(|error| ExportError::Snapshots(dir, error))?;
        if height == BlockNumber::ZERO && !joins.contains_key(&name) {
            // Quorate ignores an empty ledger, but Fabric would not start.
            ledgers.remove(&name)?;
            continue;
        }
        let mut raft = None;
        if state != MemberState::default() {
            options.consensus.fabric_files().write(&name, &state)?;
            raft = Some((Term(state.hard_state.term), state.end().1));
        }
        exported.push(ExportedChannel { name, height, raft });
    }
    // Without its ID, a group in Quorate's WAL is never used again. The next start deletes it.
    for channel in incarnations.channels()? {
        incarnations.remove(&channel)?;
    }
    ledgers.ownership().release(&channels)?;
    Ok(Some(exported))
}

/// Returns the Raft state for Fabric. It is empty if the orderer has not been in the Raft group.
fn exportable_state(
    storage: &Storage,
    store: &BlockStore,
    options: &Options,
    clock: &Clock,
) -> Result<MemberState, ExportError> {
    let channel = store.channel().to_owned();
    let first = store.first_block();
    if first > BlockNumber::ZERO {
        return Err(ExportError::Pruned { channel, first });
    }
    let Some(incarnation) = storage.incarnations.read(&channel)? else {
        return Ok(MemberState::default());
    };
    let newest = store.newest();
    if let Some(group) = storage.log.recover(incarnation.group())? {
        if let Some(state) = storage.log.export(&group)?
            && !newest.is_some_and(|newest| is_outdated(&state, &newest.block()))
        {
            return Ok(state);
        }
    } else if !incarnation.has_started() {
        let mut state = MemberState::default();
        // The same new group that Quorate would start after `restore --begin-at`.
        if let Some(newest) = newest
            && incarnation.continues_after(newest.number())
            && let Ok(Some(metadata)) = block::consenter_metadata(&newest.block())
            && metadata.raft_index > 0
        {
            state.hard_state =
                HardState { term: 1, commit: metadata.raft_index, ..Default::default() };
            state.snapshot = Some(Snapshot {
                index: LogIndex(metadata.raft_index),
                term: Term(1),
                members: metadata.consenter_ids.into_iter().map(RaftId).collect(),
                data: newest.encoded().clone(),
            });
        }
        return Ok(state);
    }
    // A restore marks the state as lost on a follower too, where it is not needed.
    let tls = TlsConfigs::load(options, clock).map_err(Box::new)?;
    let config = store.read(store.last_config_number().unwrap_or_default())?;
    match config.map(|block| ChannelConfig::from_block(&block.block())) {
        Some(Ok(config)) if !tls.is_consenter(&config) => Ok(MemberState::default()),
        _ => Err(ExportError::StateLost(channel)),
    }
}
