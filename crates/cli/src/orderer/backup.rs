//! `quorate orderer backup` and `quorate orderer restore`: copy ledgers to and from a backup
//! directory, with checks that prevent forks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::Args;
use quorate_blockstore::backup::{self, ChainOnDisk, chain_dir, compare_with_chain};
use quorate_blockstore::{CopyError, CopySummary, ownership};
use quorate_fabric::BlockNumber;
use quorate_orderer::restore::{self, RestoreError, compare_with_orderers};
use quorate_orderer::{config, service};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Tasks};

use super::verify::{audit_chain, format_report};
use crate::progress::Progress;

/// Timeout for closing the connections to other orderers.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Args)]
pub(super) struct BackupArguments {
    #[command(flatten)]
    ledgers: super::LedgerSelection,
    /// Backup directory. An existing backup is extended incrementally
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
}

#[derive(Args)]
pub(super) struct RestoreArguments {
    /// Backup directory
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Channel to restore. Can be repeated [default: all channels in the backup]
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    channels: Vec<String>,
    /// Compare the backup with another backup or with the ledgers of a stopped orderer. Can be
    /// repeated
    #[arg(long, value_name = "DIR")]
    compare: Vec<PathBuf>,
    /// Do not compare the backup with the channel's orderers. Use this if none of them is running
    #[arg(long)]
    offline: bool,
    /// Restart the channel from the backup's newest block, which must have this hash. Use this only
    /// if all consenters have lost their WAL or the quorum is permanently lost. Run it on every
    /// consenter
    #[arg(long, value_name = "HASH")]
    begin_at: Option<String>,
}

pub(super) fn back_up(
    arguments: &BackupArguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    let location = arguments.ledgers.location(environment)?;
    let mut failed = Vec::new();
    let channels = arguments.ledgers.channels(&location)?;
    let _lock = ownership::lock_if_ledger(&arguments.to)
        .context("cannot write the backup there; choose another directory")?;
    let mut unfinished = backup::unfinished(&arguments.to)?;
    let started = unfinished.iter().chain(&channels).cloned().collect();
    backup::set_unfinished(&arguments.to, &started)?;
    for channel in channels {
        let copied = Progress::of_bytes(&format!("backing up {channel}"), |progress| {
            backup::backup(&location, &arguments.to, &channel, progress)
        });
        match copied {
            Ok(copied) => {
                unfinished.remove(&channel);
                let blocks = format_copied(&copied);
                show!("channel {channel}: {blocks} are in the backup");
            }
            // One corrupt ledger must not prevent the other channels from being backed up.
            Err(error) => {
                eprintln!("channel {channel}: {}", error_chain(&error));
                failed.push(channel);
            }
        }
    }
    // A failed channel is reported and not listed, because its earlier backup may be needed soon.
    backup::set_unfinished(&arguments.to, &unfinished)?;
    if !failed.is_empty() {
        bail!("the backup failed for {}; all other channels are up to date", failed.join(", "));
    }
    Ok(ExitCode::SUCCESS)
}

fn format_copied(copied: &CopySummary) -> String {
    let first = copied.first;
    let height = copied.height;
    let added = copied.added;
    let head = copied.head.map_or_else(|| "none".to_owned(), hex::encode);
    match height.checked_sub(1) {
        Some(last) if height > first => {
            format!("blocks {first} to {last} (newest hash {head}; {added} bytes are new)")
        }
        _ => "no blocks".to_owned(),
    }
}

pub(super) async fn restore(
    arguments: &RestoreArguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    let options = config::load(environment)?.options;
    let selection = super::LedgerSelection { ledger: None, channels: arguments.channels.clone() };
    backup::check_finished(&arguments.from, &arguments.channels)?;
    for channel in selection.channels(&arguments.from)? {
        restore_channel(arguments, &options, &channel)
            .await
            .with_context(|| format!("channel {channel}"))?;
    }
    Ok(ExitCode::SUCCESS)
}

async fn restore_channel(
    arguments: &RestoreArguments,
    options: &config::Options,
    channel: &str,
) -> Result<()> {
    let report = audit_chain(&arguments.from, channel)?;
    if !report.is_intact() {
        bail!("the backup is damaged, so nothing was restored\n{}", format_report(&report));
    }
    let candidate = ChainOnDisk {
        channel: channel.to_owned(),
        dir: chain_dir(&arguments.from, channel),
        first: report.first,
        height: report.height,
    };
    for other in &arguments.compare {
        let report = audit_chain(other, channel)?;
        let other_chain = ChainOnDisk {
            channel: channel.to_owned(),
            dir: chain_dir(other, channel),
            first: report.first,
            height: report.height,
        };
        let common = compare_with_chain(&candidate, &other_chain)?;
        show!(
            "channel {channel}: {} has {} blocks; the {common} common blocks are identical",
            other.display(),
            other_chain.height
        );
        if other_chain.height > candidate.height {
            show!(
                "channel {channel}: that copy has more blocks; restore it instead, unless \
                 other orderers have those blocks"
            );
        }
    }
    if let Some(hash) = &arguments.begin_at
        && report.head.as_ref() != Some(hash)
    {
        bail!(
            "the newest block of the backup has the hash {}, not {hash}; all consenters must \
             restart from the same block",
            report.head.as_deref().unwrap_or("none")
        );
    }
    if !arguments.offline {
        let highest = check_against_orderers(&candidate, options).await?;
        match (highest, &arguments.begin_at) {
            (Some(height), Some(_)) if height > candidate.height => bail!(
                "the channel is already running and has {height} blocks; omit --begin-at, \
                 and this orderer will catch up"
            ),
            // An orderer does not recheck blocks that it already has, so it would keep delivering
            // blocks that no other orderer has.
            (Some(height), _) if height < candidate.height => bail!(
                "the reachable orderers have {height} blocks, but the backup has {}: either \
                 they are behind, or the channel was restarted from an earlier block and \
                 restoring would fork it. Nothing was restored. Start an orderer that has the \
                 missing blocks, or use --offline if you are sure that they are still part of \
                 the chain",
                candidate.height
            ),
            (None, None) => bail!(
                "nothing was restored, because no orderer of the channel could be reached to \
                 compare the backup with its chain; start an orderer that has the channel, or \
                 use --offline if all are lost"
            ),
            // Unreachable orderers may still be extending the chain, so restarting the channel here
            // could fork it.
            (None, Some(_)) => bail!(
                "nothing was restored, because no orderer could be reached to check whether \
                 the channel is still running; use --offline if you are sure that none of its \
                 orderers is running"
            ),
            _ => {}
        }
    }
    let location = &options.file_ledger.location;
    let restored = Progress::of_bytes(&format!("restoring {channel}"), |progress| {
        restore::restore(&arguments.from, options, channel, &Entropy::system(), progress)
    });
    let restored = match restored {
        Ok(restored) => restored,
        Err(RestoreError::Copy(CopyError::DestinationAhead { .. }))
            if arguments.begin_at.is_some() =>
        {
            bail!(
                "the ledger of channel {channel} is ahead of the backup; back up this ledger \
                 and restart all consenters from the new backup"
            );
        }
        Err(RestoreError::Copy(CopyError::DestinationAhead { .. })) => {
            show!(
                "channel {channel}: the ledger is already ahead of the backup; nothing was \
                 changed"
            );
            return Ok(());
        }
        Err(error) => return Err(error.into()),
    };
    let blocks = format_copied(&restored.copied);
    show!("channel {channel}: {blocks} are in the ledger");
    if arguments.begin_at.is_some() {
        let height = BlockNumber(restored.copied.height);
        restore::reset_raft_group(location, channel, height, &Entropy::system())?;
        show!(
            "channel {channel}: the channel resumes from this block once a majority of its \
             consenters have been restored in the same way and are running"
        );
    } else if restored.recovering {
        show!(
            "channel {channel}: this orderer has lost its Raft votes and acknowledgements; \
             it will start as a follower and will not vote until a leader has brought it up \
             to date"
        );
    }
    Ok(())
}

/// Compares the ledger backup with each of the channel's orderers at the newest block that both
/// have. Returns the greatest height among the orderers that responded.
async fn check_against_orderers(
    candidate: &ChainOnDisk,
    options: &config::Options,
) -> Result<Option<u64>> {
    let channel = &candidate.channel;
    let tasks = Tasks::new("restore");
    let context = service::puller_context(options, &Clock::system(), &Entropy::system(), &tasks)
        .context("cannot query the channel's orderers (use --offline to skip this check)")?;
    let sources = candidate.latest_config()?.orderer_endpoints();
    let outcome = compare_with_orderers(candidate, sources, &context).await;
    tasks.stop(CLOSE_TIMEOUT).await;
    let mut highest = None;
    for comparison in outcome? {
        match comparison.result {
            Ok((height, common)) => {
                highest = highest.max(Some(height));
                show!(
                    "channel {channel}: {} has {height} blocks; the {common} common blocks \
                     are identical",
                    comparison.endpoint
                );
            }
            Err(failure) => show!(
                "channel {channel}: cannot query {}: {}",
                comparison.endpoint,
                error_chain(&failure)
            ),
        }
    }
    Ok(highest)
}
