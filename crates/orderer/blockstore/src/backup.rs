//! Ledger backup and restore, with fork detection.
//!
//! A backup has the layout of `FileLedger.RecordLocation` but contains only `chains`. An archive of
//! pruned blocks has the same layout, so the same tools verify both. A backup never includes the
//! WAL, because an outdated WAL lacks the votes and acknowledgements that the orderer sent later.
//! An orderer with a restored ledger has therefore lost its Raft state. [`restore`] writes a marker
//! file that records this, unless the orderer's own Raft state still exists.
//!
//! To avoid restoring a forked chain, compare the backup first with the running orderers
//! ([`compare_with_orderers`]) and with other backups ([`compare_with_chain`]).

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_fabric::block;
use quorate_fabric::config::{ChannelConfig, OrdererEndpoint};
use quorate_runtime::Entropy;

use crate::registrar::{IncarnationError, Incarnations};
use crate::replication::{PullError, Puller, PullerContext};
use crate::store::{
    ChainReader, CopyError, CopyExtent, CopySummary, Ledgers, ScanItem, StoreError, copy,
    header_hashes,
};

/// The number of attempts to fetch a block from an orderer for comparison.
const MAX_PULL_ATTEMPTS: u32 = 2;

/// An error from restoring a chain or comparing it with another chain.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Copying the block files failed.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The ledgers could not be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The incarnation file, which identifies the channel's Raft group, could not be read or
    /// written.
    #[error(transparent)]
    Incarnation(#[from] IncarnationError),
    /// The two compared chains of the channel have diverged.
    #[error(transparent)]
    Fork(Box<ForkError>),
    /// The backup contains no valid config block.
    #[error(
        "the backup of channel {channel} contains no valid configuration, so it cannot be \
         compared with the channel's orderers"
    )]
    NoConfiguration {
        /// The channel name.
        channel: String,
    },
    /// The directory has no `chains` subdirectory.
    #[error("no ledgers found in {}: the `chains` subdirectory is missing", .path.display())]
    NoChains {
        /// The directory that was searched.
        path: PathBuf,
    },
}

/// Two chains of the same channel have different blocks at the same height.
#[derive(Debug, thiserror::Error)]
#[error(
    "fork detected in channel {channel}: block {number} has hash {ours} in {} but hash \
     {theirs} at {other}; nothing was restored. Determine which fork the channel's clients \
     have seen and restore a backup of that fork",
    .from.display()
)]
pub struct ForkError {
    /// The channel name.
    pub channel: String,
    /// The number of the block whose hashes differ.
    pub number: u64,
    /// The directory of the backup chain.
    pub from: PathBuf,
    /// The block's hash in the backup, in hexadecimal.
    pub ours: String,
    /// The address of the orderer, or the directory, that holds the other chain.
    pub other: String,
    /// The block's hash in the other chain, in hexadecimal.
    pub theirs: String,
}

/// Returns the directory of a channel's chain within `location`, which is a
/// `FileLedger.RecordLocation` or a backup.
#[must_use]
pub fn chain_dir(location: &Path, channel: &str) -> PathBuf {
    location.join("chains").join(channel)
}

/// Returns the sorted names of the channels in `location`, which is a `FileLedger.RecordLocation`
/// or a backup.
///
/// # Errors
/// Returns an error if an I/O operation fails or `location` has no `chains` subdirectory.
pub fn list_channels(location: &Path) -> Result<Vec<String>, BackupError> {
    let chains = location.join("chains");
    let io = |source| StoreError::Io {
        operation: "read",
        path: chains.clone(),
        source,
    };
    let entries = match fs::read_dir(&chains) {
        Ok(entries) => entries,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Err(BackupError::NoChains {
                path: location.to_owned(),
            });
        }
        Err(error) => return Err(io(error).into()),
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io)?;
        if entry.file_type().map_err(io)?.is_dir()
            && let Ok(name) = entry.file_name().into_string()
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// Creates or incrementally updates the backup of a channel's ledger. The orderer may be running.
///
/// # Errors
/// Returns an error if an I/O operation fails, the ledger is corrupt, or the existing backup does
/// not match the ledger.
pub fn backup(location: &Path, to: &Path, channel: &str) -> Result<CopySummary, CopyError> {
    copy(
        &chain_dir(location, channel),
        &chain_dir(to, channel),
        channel,
        CopyExtent::All,
    )
}

/// The result of restoring a channel's ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// A summary of the restored blocks.
    pub copied: CopySummary,
    /// Whether the orderer has lost its state in the channel's Raft group. If so, it does not vote
    /// until a leader has brought its WAL up to date.
    pub recovering: bool,
}

/// Marks the channel to continue in a new Raft group from the end of its ledger, which has `height`
/// blocks. Use this on each consenter when all of them have lost their WALs. The orderer must be
/// stopped.
///
/// # Errors
/// Returns an error if the ledger directory is in use or the incarnation file cannot be written.
pub fn reset_raft_group(
    location: &Path,
    channel: &str,
    height: u64,
    entropy: &Entropy,
) -> Result<(), BackupError> {
    let _lock = Ledgers::open(location)?;
    if let Some(newest) = height.checked_sub(1) {
        Incarnations::open(location)?.mark_continued(channel, newest, entropy)?;
    }
    Ok(())
}

/// Restores a channel's ledger from a backup, or extends the ledger to the end of the backup.
///
/// The orderer must be stopped, because the restore locks the ledger directory. An existing ledger
/// must be a prefix of the backup. An interrupted restore can be repeated. If the orderer is
/// started instead, it fetches the missing blocks from the other orderers.
///
/// # Errors
/// Returns an error if an I/O operation fails or the existing ledger is not a prefix of the backup.
/// A ledger that is longer than the backup is left unchanged.
pub fn restore(
    from: &Path,
    location: &Path,
    channel: &str,
    entropy: &Entropy,
) -> Result<RestoreOutcome, BackupError> {
    let ledgers = Ledgers::open(location)?;
    // Write the marker before any block. Without the marker, the orderer would mistake a short
    // chain for a new channel.
    let recovering = Incarnations::open(location)?.mark_lost(channel, entropy)?;
    let copied = copy(
        &chain_dir(from, channel),
        &chain_dir(location, channel),
        channel,
        CopyExtent::All,
    )?;
    // Opening the chain builds the index and checks that all block files are readable.
    drop(ledgers.get(channel)?);
    Ok(RestoreOutcome { copied, recovering })
}

/// A chain on disk that is to be checked for forks.
#[derive(Debug, Clone)]
pub struct ChainOnDisk {
    /// The channel name.
    pub channel: String,
    /// The directory that contains the chain's block files.
    pub dir: PathBuf,
    /// The number of the first block in the block files.
    pub first: u64,
    /// The height of the chain, in blocks.
    pub height: u64,
}

impl ChainOnDisk {
    /// Returns the channel configuration in effect at the end of the chain.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or the chain contains no valid configuration.
    pub fn latest_config(&self) -> Result<ChannelConfig, BackupError> {
        let mut walk = ChainReader::open(&self.dir, &self.channel)?;
        let mut newest = None;
        for retained in walk.retained_blocks() {
            newest = ChannelConfig::from_block(&retained.block()).ok().or(newest);
        }
        while let Some(ScanItem::Record(record)) = walk.next_item()? {
            if let Ok(decoded) = record.block
                && block::is_config(&decoded)
                && let Ok(config) = ChannelConfig::from_block(&decoded)
                && config.channel_id() == self.channel
            {
                newest = Some(config);
            }
        }
        newest.ok_or_else(|| BackupError::NoConfiguration {
            channel: self.channel.clone(),
        })
    }

    fn fork_error(&self, number: u64, ours: &[u8], other: String, theirs: &[u8]) -> BackupError {
        BackupError::Fork(Box::new(ForkError {
            channel: self.channel.clone(),
            number,
            from: self.dir.clone(),
            ours: hex::encode(ours),
            other,
            theirs: hex::encode(theirs),
        }))
    }
}

/// Checks that two chains on disk have not forked, and returns the smaller of their heights. Only
/// the last common block is compared, because its hash covers all earlier blocks.
///
/// # Errors
/// Returns [`BackupError::Fork`] if the hashes differ, or another error if an I/O operation fails.
pub fn compare_with_chain(ours: &ChainOnDisk, theirs: &ChainOnDisk) -> Result<u64, BackupError> {
    let common = ours.height.min(theirs.height);
    let Some(last) = common.checked_sub(1) else {
        return Ok(0);
    };
    let numbers = BTreeSet::from([last]);
    let hashes = |chain: &ChainOnDisk| header_hashes(&chain.dir, &chain.channel, &numbers);
    let (mine, other) = (hashes(ours)?, hashes(theirs)?);
    match (mine.get(&last), other.get(&last)) {
        (Some(mine), Some(other)) if mine != other => {
            Err(ours.fork_error(last, mine, theirs.dir.display().to_string(), other))
        }
        // If one chain was pruned beyond the end of the other, there is no block to compare.
        _ => Ok(common),
    }
}

/// The result of comparing a chain with one running orderer.
#[derive(Debug)]
pub struct OrdererComparison {
    /// The orderer's address.
    pub endpoint: String,
    /// The orderer's height and the number of blocks that both chains share, or the reason why the
    /// orderer could not be queried.
    pub result: Result<(u64, u64), PullError>,
}

/// Fetches the header hash of block `last` from an orderer whose ledger height is `height`. If the
/// orderer has pruned that block, uses the previous hash of the next block.
async fn fetch_header_hash(
    puller: &mut Puller,
    last: u64,
    height: u64,
) -> Result<Vec<u8>, PullError> {
    match puller.pull(last).await {
        Ok(block) => Ok(block.header_hash().to_vec()),
        Err(PullError::Pruned { .. }) if height > last + 1 => {
            let next = puller.pull(last + 1).await?;
            Ok(next.header().previous_hash.to_vec())
        }
        Err(failure) => Err(failure),
    }
}

/// Checks that a chain has not forked from the chains of the running orderers. An unreachable
/// orderer is reported in its entry of the result and does not fail the call.
///
/// # Errors
/// Returns [`BackupError::Fork`] if an orderer has a different block, or another error if an I/O
/// operation fails.
pub async fn compare_with_orderers(
    ours: &ChainOnDisk,
    sources: Vec<OrdererEndpoint>,
    context: &PullerContext,
) -> Result<Vec<OrdererComparison>, BackupError> {
    let mut context = context.clone();
    context.options.max_retries = MAX_PULL_ATTEMPTS;
    let mut heights = Vec::new();
    for source in sources {
        let endpoint = source.address.clone();
        let puller = Puller::new(context.clone(), &ours.channel, vec![source], None);
        let height = puller
            .heights()
            .await
            .map(|heights| heights.into_values().max().unwrap_or_default());
        heights.push((endpoint, puller, height));
    }
    let common = |height: u64| height.min(ours.height);
    let numbers = heights
        .iter()
        .filter_map(|(_, _, height)| common(*height.as_ref().ok()?).checked_sub(1))
        .collect();
    let hashes = header_hashes(&ours.dir, &ours.channel, &numbers)?;
    let mut comparisons = Vec::new();
    for (endpoint, mut puller, height) in heights {
        let result = match height {
            Err(failure) => Err(failure),
            Ok(height) => match common(height).checked_sub(1) {
                None => Ok((height, 0)),
                Some(last) => match fetch_header_hash(&mut puller, last, height).await {
                    Err(failure) => Err(failure),
                    Ok(theirs) => {
                        if let Some(mine) = hashes.get(&last)
                            && mine[..] != theirs[..]
                        {
                            return Err(ours.fork_error(last, mine, endpoint, &theirs));
                        }
                        Ok((height, last + 1))
                    }
                },
            },
        };
        comparisons.push(OrdererComparison { endpoint, result });
    }
    Ok(comparisons)
}
