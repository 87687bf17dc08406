//! Restores a stopped orderer's ledgers from a [backup](quorate_blockstore::backup).
//!
//! A backup never includes the WAL, because an outdated WAL lacks the votes and acknowledgements
//! that the orderer sent later. An orderer with a restored ledger has therefore lost its Raft
//! state. [`restore`] writes a marker file that records this, unless the orderer's own Raft state
//! still exists.
//!
//! To avoid restoring a forked chain, compare the backup first with the running orderers
//! ([`compare_with_orderers`]) and with other backups.

use std::path::Path;

use quorate_blockstore::backup::{BackupError, ChainOnDisk, chain_dir};
use quorate_blockstore::{
    CopyError, CopyExtent, CopySummary, Ledgers, StoreError, copy, header_hashes,
};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::OrdererEndpoint;
use quorate_runtime::Entropy;

use crate::config::Options;
pub use crate::registrar::IncarnationError;
use crate::registrar::Incarnations;
use crate::registrar::replication::Puller;
pub use crate::registrar::replication::{PullError, PullerContext, PullerOptions};

/// The number of attempts to fetch a block from an orderer for comparison.
const MAX_PULL_ATTEMPTS: u32 = 2;

/// An error from restoring a channel's ledger or resetting its Raft group.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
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
}

/// The result of restoring a channel's ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RestoreOutcome {
    /// A summary of the restored blocks.
    pub copied: CopySummary,
    /// Whether the restored orderer has lost its Raft votes and log for the channel. If so, it does
    /// not vote until a leader has brought its WAL up to date.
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
    height: BlockNumber,
    entropy: &Entropy,
) -> Result<(), RestoreError> {
    let _lock = Ledgers::open(location)?;
    if let Some(newest) = height.prev() {
        Incarnations::open(location)?.mark_continued(channel, newest, entropy)?;
    }
    Ok(())
}

/// Restores a channel's ledger from a backup, or extends the ledger to the end of the backup.
///
/// The orderer must be stopped, because the restore locks the ledger directory. An existing ledger
/// must be a prefix of the backup. An interrupted restore can be repeated. If the orderer is
/// started instead, it fetches the missing blocks from the other orderers. `progress` is called as
/// by [`copy`].
///
/// # Errors
/// Returns an error if an I/O operation fails or the existing ledger is not a prefix of the backup.
/// A ledger that is longer than the backup is left unchanged.
pub fn restore(
    from: &Path,
    options: &Options,
    channel: &str,
    entropy: &Entropy,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<RestoreOutcome, RestoreError> {
    let location = &options.file_ledger.location;
    let ledgers = Ledgers::open(location)?;
    // The next start imports an intact WAL of Fabric's orderer.
    let is_importable = !Incarnations::exists(location, channel)
        && matches!(options.consensus.fabric_files().read(channel), Ok(Some(_)));
    // Write the marker before any block. Without the marker, the orderer would mistake a short
    // chain for a new channel.
    let recovering = !is_importable && Incarnations::open(location)?.mark_lost(channel, entropy)?;
    let source = chain_dir(from, channel);
    let destination = chain_dir(location, channel);
    let copied = copy(&source, &destination, channel, CopyExtent::All, progress)?;
    // Opening the chain builds the index and checks that all block files are readable.
    drop(ledgers.get(channel)?);
    Ok(RestoreOutcome { copied, recovering })
}

/// The result of comparing a channel's local or backed-up blocks with those of one running orderer.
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
    last: BlockNumber,
    height: BlockNumber,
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
        let height = puller.max_height().await;
        heights.push((endpoint, puller, height));
    }
    let common = |height: BlockNumber| height.0.min(ours.height);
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
                None => Ok((height.0, 0)),
                Some(last) => {
                    let theirs = fetch_header_hash(&mut puller, BlockNumber(last), height).await;
                    if let (Ok(theirs), Some(mine)) = (&theirs, hashes.get(&last))
                        && mine[..] != theirs[..]
                    {
                        return Err(ours.fork_error(last, mine, endpoint, theirs));
                    }
                    theirs.map(|_| (height.0, last + 1))
                }
            },
        };
        comparisons.push(OrdererComparison { endpoint, result });
    }
    Ok(comparisons)
}
