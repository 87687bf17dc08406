//! `quorate node archive`, and its subcommands `verify` and `import`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use quorate_flow::App;
use quorate_ledger::Timestamp;
use quorate_node_admin::archive::{self, ArchiveSummary, VerifiedArchive};
use quorate_node_config::NodeConfiguration;
use quorate_node_maintenance::Period;
use quorate_runtime::Clock;

use super::recover::with_node_options;
use crate::progress::Progress;

/// The period whose history is kept unless `--keep` or `--keep-from` is given.
const DEFAULT_KEEP: Period = Period::Days(90);

#[derive(Args)]
pub(super) struct Arguments {
    /// Existing directory in which to create the archive file
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Keep all history of this period, such as 30d, 6m or 1y. Members can recover from a backup
    /// made in this period without the archive [default: 90d]
    #[arg(long, value_name = "PERIOD")]
    keep: Option<Period>,
    /// Keep all history from this time on, such as 2027-01-01T00:00:00Z, instead of a period
    #[arg(long, value_name = "TIME", conflicts_with = "keep")]
    keep_from: Option<Timestamp>,
    /// Count what would be archived, and write nothing. The node may be running
    #[arg(long)]
    dry_run: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Check the checksums, IDs and signatures of archive files. Needs no node
    Verify {
        /// The archive files
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
    /// Put archived history back into the stopped node that pruned it
    Import {
        /// The archive files, in any order
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

/// Runs the command. `load` reads the node's configuration, and is not called for `verify`, which
/// works without a node.
pub(super) async fn run(
    arguments: Arguments,
    load: impl FnOnce() -> Result<NodeConfiguration>,
    apps: Vec<Arc<dyn App>>,
) -> Result<ExitCode> {
    let has_cutoff = arguments.keep.is_some() || arguments.keep_from.is_some();
    match &arguments.command {
        None => archive_history(&arguments, load()?, apps).await?,
        Some(_) if arguments.dry_run || arguments.to.is_some() || has_cutoff => {
            bail!(
                "--dry-run, --to, --keep and --keep-from cannot be used with `verify` or `import`"
            )
        }
        Some(Command::Verify { files }) => drop(verify(files).await?),
        Some(Command::Import { files }) => {
            let configuration = load()?;
            let archives = verify(files).await?;
            let imported = with_node_options(configuration, apps, async |node| {
                let progress = Progress::new();
                let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
                archive::import(node, &archives, &on_progress).await
            });
            let imported = imported.await?;
            show!("Imported {imported} transaction(s).");
        }
    }
    Ok(ExitCode::SUCCESS)
}

async fn archive_history(
    arguments: &Arguments,
    configuration: NodeConfiguration,
    apps: Vec<Arc<dyn App>>,
) -> Result<()> {
    let now = Timestamp::from_micros(Clock::system().now_micros());
    let keep = arguments.keep.unwrap_or(DEFAULT_KEEP);
    let cutoff = arguments.keep_from.unwrap_or(keep.before(now));
    let progress = Progress::new();
    let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
    if arguments.dry_run {
        let (summary, unfinished) = archive::dry_run(&configuration, cutoff, &on_progress).await?;
        drop(progress);
        print_summary("Can be pruned", &summary, cutoff);
        if unfinished > 0 {
            show!(
                "At least {unfinished} flow(s) are unfinished. They must end before you archive."
            );
        }
        show!("This was a dry run, so nothing was written.");
        return Ok(());
    }
    let Some(directory) = &arguments.to else {
        bail!("name the directory for the archive with --to, or pass --dry-run");
    };
    let archived = with_node_options(configuration, apps, async |node| {
        archive::archive(node, cutoff, directory, &on_progress).await
    });
    let (summary, file) = archived.await?;
    drop(progress);
    print_summary("Pruned", &summary, cutoff);
    match file {
        None => show!("There is nothing to archive, so no file was written."),
        Some(file) => {
            print_file(&file);
            show!("Later backups lack this history. Copy the file to another site, and keep it.");
        }
    }
    Ok(())
}

async fn verify(files: &[PathBuf]) -> Result<Vec<VerifiedArchive>> {
    let mut archives = Vec::new();
    for file in files {
        let progress = Progress::new();
        let on_progress = |stage: &str, done, total| progress.update(stage, done, total);
        let verified = archive::verify(file, &on_progress).await?;
        drop(progress);
        print_file(&verified);
        archives.push(verified);
    }
    Ok(archives)
}

fn print_summary(label: &str, summary: &ArchiveSummary, cutoff: Timestamp) {
    show!(
        "{label}: {} transaction(s) ({}), {} consumed state(s), {} attachment(s) ({})",
        summary.transactions,
        HumanBytes(summary.transaction_bytes),
        summary.states,
        summary.attachments,
        HumanBytes(summary.attachment_bytes)
    );
    show!(
        "Kept: {} transaction(s) that are needed by live states or by history since {cutoff}",
        summary.kept
    );
}

fn print_file(file: &VerifiedArchive) {
    show!("Verified {} ({})", file.path.display(), HumanBytes(file.size));
    show!(
        "  {} transaction(s) and {} attachment(s) of {} from before {}",
        file.transactions,
        file.attachments,
        file.header.node,
        file.header.cutoff
    );
    show!("  SHA-256 {}", file.checksum);
}
