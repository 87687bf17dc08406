//! Backups of chains, and fork detection between copies of a chain.
//!
//! A backup has the layout of `FileLedger.Location` but contains only `chains`. An archive of
//! pruned blocks has the same layout, so the same tools verify both. Restoring is left to the
//! orderer, because it also affects the Raft state. Start reading at [`backup`].

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use quorate_fabric::block;
use quorate_fabric::config::ChannelConfig;

use crate::error::IoContext;
use crate::{
    ChainReader, CopyError, CopyExtent, CopySummary, ScanItem, StoreError, copy, files,
    header_hashes,
};

/// The file in a backup that lists, one per line, the channels whose copy has not finished. Without
/// it, a copy that ends early could not be told from an older, complete one.
const UNFINISHED_FILE: &str = "unfinished";

/// An error from reading a backup or comparing it with another chain.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// Copying a channel's block files to or from a backup failed.
    #[error(transparent)]
    Copy(#[from] CopyError),
    /// The ledgers could not be opened or read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// Two copies of the channel's chain have different blocks at the same height.
    #[error(transparent)]
    Fork(Box<ForkError>),
    /// The backup contains no valid config block.
    #[error(
        "the backup of channel {channel} contains no valid configuration, so it cannot be \
         compared with the channel's orderers"
    )]
    NoConfiguration {
        /// The name of the channel whose backup has no valid config block.
        channel: String,
    },
    /// The last backup of a channel was interrupted, or is still running.
    #[error(
        "the last backup of channel {channel} did not finish, so it may lack blocks; run \
         `quorate orderer backup` again, or delete {} to accept the blocks that it has",
        .path.display()
    )]
    Unfinished {
        /// The name of the channel.
        channel: String,
        /// The file that lists the channel as unfinished.
        path: PathBuf,
    },
    /// The directory is neither a ledger nor a backup, because it has no `chains` subdirectory.
    #[error("no ledgers found in {}: the `chains` subdirectory is missing", .path.display())]
    NoChains {
        /// The directory that was expected to contain ledgers or a backup of them.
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
    /// The name of the channel that has forked.
    pub channel: String,
    /// The number of the block whose hashes differ.
    pub number: u64,
    /// The directory of the backup chain.
    pub from: PathBuf,
    /// The block's hash in the backup, in hexadecimal.
    pub ours: String,
    /// The address of the orderer, or the directory, whose chain was compared with the backup.
    pub other: String,
    /// The block's hash in the chain that was compared with the backup, in hexadecimal.
    pub theirs: String,
}

/// Returns the directory of a channel's chain within `location`, which is a
/// `FileLedger.Location` or a backup.
#[must_use]
pub fn chain_dir(location: &Path, channel: &str) -> PathBuf {
    location.join("chains").join(channel)
}

/// Returns the sorted names of the channels in `location`, which is a `FileLedger.Location`
/// or a backup.
///
/// # Errors
/// Returns an error if an I/O operation fails or `location` has no `chains` subdirectory.
pub fn list_channels(location: &Path) -> Result<Vec<String>, BackupError> {
    let chains = location.join("chains");
    let entries = match fs::read_dir(&chains) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let path = location.to_owned();
            return Err(BackupError::NoChains { path });
        }
        entries => entries.context("read", &chains)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let entry = entry.context("read", &chains)?;
        if entry.file_type().context("read", &chains)?.is_dir()
            && let Ok(name) = entry.file_name().into_string()
        {
            names.push(name);
        }
    }
    names.sort();
    Ok(names)
}

/// Returns the channels whose last copy to the backup in `location` did not finish.
///
/// # Errors
/// Returns an error if an I/O operation fails.
pub fn unfinished(location: &Path) -> Result<BTreeSet<String>, StoreError> {
    let path = location.join(UNFINISHED_FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        text => Ok(text.context("read", &path)?.lines().map(Into::into).collect()),
    }
}

/// Durably replaces the list that [`unfinished`] returns. Creates `location` if necessary.
///
/// # Errors
/// Returns an error if an I/O operation fails.
pub fn set_unfinished(location: &Path, channels: &BTreeSet<String>) -> Result<(), StoreError> {
    let path = location.join(UNFINISHED_FILE);
    quorate_atomic_file::create_dir_all(location).context("create", location)?;
    fail::fail_point!("backup::before_unfinished");
    if !channels.is_empty() {
        let text: String = channels.iter().map(|name| format!("{name}\n")).collect();
        quorate_atomic_file::replace(&path, text.as_bytes(), 0o666).context("write", &path)?;
    } else if path.exists() {
        fs::remove_file(&path).context("remove", &path)?;
        files::sync_dir(location)?;
    }
    fail::fail_point!("backup::after_unfinished");
    Ok(())
}

/// Checks that the backup in `location` finished for `channels`, or for all if none is named.
///
/// # Errors
/// Returns [`BackupError::Unfinished`], or another error if an I/O operation fails.
pub fn check_finished(location: &Path, channels: &[String]) -> Result<(), BackupError> {
    let mut listed = unfinished(location)?.into_iter();
    let path = location.join(UNFINISHED_FILE);
    match listed.find(|channel| channels.is_empty() || channels.contains(channel)) {
        Some(channel) => Err(BackupError::Unfinished { channel, path }),
        None => Ok(()),
    }
}

/// Creates or incrementally updates the backup of a channel's ledger. The orderer may be running.
/// `progress` is called as by [`copy`].
///
/// # Errors
/// Returns an error if an I/O operation fails, the ledger is corrupt, or the existing backup does
/// not match the ledger.
pub fn backup(
    location: &Path,
    to: &Path,
    channel: &str,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<CopySummary, CopyError> {
    let from = chain_dir(location, channel);
    let to = chain_dir(to, channel);
    copy(&from, &to, channel, CopyExtent::All, progress)
}

/// The location and block range of a channel's chain on disk, for comparing it with another copy.
#[derive(Debug, Clone)]
pub struct ChainOnDisk {
    /// The name of the channel to which the chain belongs.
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
        let mut reader = ChainReader::open(&self.dir, &self.channel)?;
        let mut newest = None;
        for retained in reader.retained_blocks() {
            newest = ChannelConfig::from_block(&retained.block()).ok().or(newest);
        }
        while let Some(ScanItem::Record(record)) = reader.next_item()? {
            if let Ok(decoded) = record.block
                && block::is_config(&decoded)
                && let Ok(config) = ChannelConfig::from_block(&decoded)
                && config.channel_id() == self.channel
            {
                newest = Some(config);
            }
        }
        newest.ok_or_else(|| BackupError::NoConfiguration { channel: self.channel.clone() })
    }

    /// Builds the error that reports a fork at block `number`, whose hash is `ours` in this chain
    /// and `theirs` in the chain at `other`, an orderer's address or a directory.
    pub fn fork_error(
        &self,
        number: u64,
        ours: &[u8],
        other: String,
        theirs: &[u8],
    ) -> BackupError {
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
    let mine = hashes(ours)?;
    let other = hashes(theirs)?;
    match (mine.get(&last), other.get(&last)) {
        (Some(mine), Some(other)) if mine != other => {
            Err(ours.fork_error(last, mine, theirs.dir.display().to_string(), other))
        }
        // If one chain was pruned beyond the end of the other, there is no block to compare.
        _ => Ok(common),
    }
}
