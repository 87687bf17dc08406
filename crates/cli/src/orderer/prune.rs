//! `quorate orderer prune`: copies a channel's oldest blocks to an archive and removes them from
//! the ledger.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{ArgGroup, Args};
use quorate_blockstore::backup::chain_dir;
use quorate_blockstore::{
    ChainReader, CopyExtent, Ledgers, PruneSummary, ScanItem, StoreError, copy, ownership,
};
use quorate_fabric::BlockNumber;
use quorate_orderer::config;

use crate::progress::Progress;

/// Timeout for a running orderer to remove the block files that were archived by pruning.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Args)]
#[command(group = ArgGroup::new("extent").required(true).args(["keep_blocks", "below"]))]
pub(super) struct Arguments {
    /// Channel name
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    channel: String,
    /// Archive directory. An existing archive is extended
    #[arg(long, value_name = "DIR")]
    archive: PathBuf,
    /// Keep at least this many of the newest blocks
    #[arg(long, value_name = "NUMBER")]
    keep_blocks: Option<u64>,
    /// Keep at least this block and all later blocks
    #[arg(long, value_name = "NUMBER")]
    below: Option<u64>,
    /// Show what would be pruned without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Admin endpoint of the running orderer. Without this option, the orderer must be stopped
    #[arg(short = 'o', long, value_name = "HOST:PORT")]
    orderer_address: Option<String>,
    #[command(flatten)]
    tls: super::EndpointTls,
}

pub(super) async fn run(
    arguments: &Arguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    let location = config::load(environment)?.options.file_ledger.location;
    let channel = &arguments.channel;
    let dir = chain_dir(&location, channel);
    if !dir.is_dir() {
        let location = location.display();
        bail!("there is no ledger for channel {channel} in {location}");
    }
    let (first, height) = Progress::of_bytes(&format!("reading {channel}"), |progress| {
        block_range(&dir, channel, progress)
    })?;
    let below = match (arguments.below, arguments.keep_blocks) {
        (Some(below), _) => below.min(height),
        (None, keep) => height.saturating_sub(keep.unwrap_or(height)),
    };
    if arguments.dry_run {
        show!(
            "channel {channel}: the ledger has blocks {first} to {}; block files that \
             contain only blocks below {below} would be archived in {} and removed",
            height.saturating_sub(1),
            arguments.archive.display()
        );
        return Ok(ExitCode::SUCCESS);
    }
    // Write a verified, durable copy first. Only blocks in that copy may be removed.
    let archive = chain_dir(&arguments.archive, channel);
    let _lock = ownership::lock_if_ledger(&arguments.archive)
        .context("cannot write the archive there; choose another directory")?;
    let extent = CopyExtent::WholeFilesBelow(below);
    let archived = Progress::of_bytes(&format!("archiving {channel}"), |progress| {
        copy(&dir, &archive, channel, extent, progress)
    })
    .context("cannot write the archive, so nothing was removed")?;
    let below = archived.height;
    let pruned = match &arguments.orderer_address {
        Some(address) => {
            let client = arguments.tls.client(address, PRUNE_TIMEOUT)?;
            client.prune(channel, BlockNumber(below)).await?
        }
        None => prune_offline(&location, channel, below)?,
    };
    let first = pruned.first;
    let files = pruned.files;
    let bytes = pruned.bytes;
    if files == 0 {
        show!(
            "channel {channel}: nothing to remove, because only whole block files are pruned \
             and never the one being written; the first block is {first}"
        );
    } else {
        show!(
            "channel {channel}: moved {files} block file(s) ({bytes} bytes) from the ledger \
             to {}; the first block is {first}",
            arguments.archive.display()
        );
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the number of the first stored block and the height of the chain in `dir`.
fn block_range(
    dir: &Path,
    channel: &str,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(u64, u64)> {
    let mut walk = ChainReader::open(dir, channel)?;
    let first = walk.first_block();
    let mut height = first;
    let mut done = 0;
    let total = walk.remaining_bytes();
    while let Some(ScanItem::Record(record)) = walk.next_item()? {
        done += record.end - record.offset;
        progress(done, total);
        height += 1;
    }
    Ok((first, height))
}

fn prune_offline(location: &Path, channel: &str, below: u64) -> Result<PruneSummary> {
    let ledgers = Ledgers::open(location).map_err(|error| match error {
        StoreError::InUse { .. } => anyhow::Error::new(error).context(
            "the orderer is running: pass its admin endpoint (-o, --ca-file, --client-cert, \
             --client-key), or stop it",
        ),
        error => error.into(),
    })?;
    let store = ledgers
        .get(channel)?
        .with_context(|| format!("there is no ledger for channel {channel}"))?;
    Ok(store.prune(BlockNumber(below))?)
}
