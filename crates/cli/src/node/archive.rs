//! `quorate node archive`, its subcommand `import`, and `quorate node verify --archive`.

use std::path::{PathBuf, absolute};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use quorate_ledger::Timestamp;
use quorate_node_archive::{ArchiveError, FileError, Job, JobState, Task, VerifiedArchive};
use quorate_node_config::NodeConfiguration;
use quorate_node_maintenance::{Period, ScheduledArchive};
use quorate_storage::{DatabaseUrl, Store, migrate};
use serde_json::{Value, json};

use crate::exit::Exit;
use crate::progress::Progress;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of polls after which the command explains why nothing happens.
const POLLS_UNTIL_NOTICE: u32 = 25;

/// How far `--keep-from` may be ahead of the database's clock. A later time is probably mistyped.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

#[derive(Args)]
pub(super) struct Arguments {
    /// Existing directory for the archive files, on the instance that writes them. Without this or
    /// another option, the command follows the current job, or shows the last one
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,
    /// Keep all history of this period, in days, months or years: 30d, 6m or 1y. Members can recover
    /// from a backup made in this period without the archive [default: 90d]
    #[arg(long, value_name = "PERIOD")]
    keep: Option<Period>,
    /// Keep all history from this time on, such as 2027-01-01T00:00:00Z, instead of a period
    #[arg(long, value_name = "TIME", conflicts_with = "keep")]
    keep_from: Option<Timestamp>,
    /// Count what would be archived, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Stop the current job. What it has archived or imported until then remains so
    #[arg(long, conflicts_with_all = ["to", "keep", "keep_from", "dry_run"])]
    cancel: bool,
    /// Print the job as JSON once it has finished
    #[arg(long, conflicts_with_all = ["dry_run", "cancel"])]
    json: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Put archived history back into the node that pruned it
    Import {
        /// The archive files, in any order
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
    },
}

pub(super) async fn run(
    arguments: Arguments,
    load: impl FnOnce() -> Result<NodeConfiguration>,
) -> Result<ExitCode> {
    let has_cutoff = arguments.keep.is_some() || arguments.keep_from.is_some();
    let has_task = arguments.dry_run || arguments.to.is_some();
    if arguments.command.is_some() && (has_task || has_cutoff || arguments.cancel) {
        let options = "--dry-run, --to, --keep, --keep-from and --cancel";
        eprintln!("quorate: {options} cannot be used with `import`");
        return Ok(Exit::Usage.into());
    }
    if has_cutoff && !has_task {
        eprintln!("quorate: name the directory for the archive with --to, or pass --dry-run");
        return Ok(Exit::Usage.into());
    }
    let options = load()?.database.store_options();
    if let DatabaseUrl::Sqlite { path } = &options.url {
        // Connecting would create the file.
        std::fs::metadata(path).with_context(|| format!("cannot use {}", path.display()))?;
    }
    let store = Store::connect(options, Vec::new()).await?;
    let result = Box::pin(run_with(&store, arguments)).await;
    store.close().await;
    result.map(|()| ExitCode::SUCCESS)
}

async fn run_with(store: &Store, arguments: Arguments) -> Result<()> {
    migrate::check_current(store).await?;
    let keep = arguments.keep.unwrap_or(ScheduledArchive::DEFAULT_KEEP);
    let now = store.now().await?;
    let cutoff = arguments.keep_from.unwrap_or(keep.before(now));
    if cutoff.since(now) > MAX_CLOCK_SKEW {
        bail!(
            "--keep-from {cutoff} is in the future, so no history would be kept; it is now {now}"
        );
    }
    let job = if arguments.dry_run {
        return dry_run(store, cutoff).await;
    } else if arguments.cancel {
        match Job::cancel(store).await? {
            true => show!("The job is cancelled."),
            false => show!("There is no job to cancel."),
        }
        return Ok(());
    } else if let Some(Command::Import { files }) = arguments.command {
        let files = files.iter().map(absolute).collect::<Result<_, _>>()?;
        Job::submit(store, Task::Import { files }).await?
    } else if let Some(directory) = arguments.to {
        Job::submit(store, Task::Archive { directory: absolute(directory)?, cutoff }).await?
    } else {
        let hint = "this node has never archived; name a directory with --to, or pass --dry-run";
        Job::load(store).await?.context(hint)?
    };
    let job = follow(store, job, arguments.json).await?;
    match arguments.json {
        true => crate::print_json(&to_json(store, &job).await?)?,
        false => report(store, &job).await?,
    }
    match &job.state {
        JobState::Failed(error) => bail!("{error}"),
        JobState::Cancelled => bail!("the job was cancelled"),
        _ => Ok(()),
    }
}

async fn dry_run(store: &Store, cutoff: Timestamp) -> Result<()> {
    let progress = Progress::new();
    let on_progress = |stage, done, total| {
        progress.update(stage, done, total);
        std::future::ready(())
    };
    let summary = store.plan_archive(cutoff, on_progress).await?.summary();
    drop(progress);
    show!(
        "Can be pruned: {} transaction(s) ({}), {} consumed state(s), {} attachment(s) ({})",
        summary.transactions,
        HumanBytes(summary.transaction_bytes),
        summary.states,
        summary.attachments,
        HumanBytes(summary.attachment_bytes)
    );
    print_kept(summary.kept, cutoff);
    show!("This was a dry run, so nothing was written.");
    Ok(())
}

/// Shows the progress of `job`, and returns it once it has finished. With `json`, prints nothing to
/// standard output.
async fn follow(store: &Store, mut job: Job, json: bool) -> Result<Job> {
    let progress = Progress::new();
    let mut unchanged_polls = 0;
    while !job.is_finished() {
        if let JobState::Running(current) = &job.state {
            progress.update(&current.stage, current.done, current.total);
        }
        unchanged_polls += 1;
        if unchanged_polls == POLLS_UNTIL_NOTICE && !json {
            progress.print(
                "Waiting for an active instance to work on the job. If you interrupt this command, \
                 the job continues.",
            );
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        let stored = match Job::load(store).await {
            // The job survives a failover of the database.
            Err(error) if error.is_transient() => continue,
            result => result?,
        };
        let stored = stored.filter(|it| it.submitted_at == job.submitted_at);
        let stored = stored.context("another job has replaced this one; see the node's log")?;
        if stored != job && unchanged_polls < POLLS_UNTIL_NOTICE {
            unchanged_polls = 0;
        }
        job = stored;
    }
    Ok(job)
}

async fn to_json(store: &Store, job: &Job) -> Result<Value> {
    let mut value = match &job.state {
        JobState::Waiting => json!({ "state": "waiting" }),
        JobState::Running(_) => json!({ "state": "running" }),
        JobState::Archived { kept } => json!({ "state": "archived", "kept": kept }),
        JobState::Imported { transactions, forgeries } => {
            json!({ "state": "imported", "imported": transactions, "forgeries": forgeries })
        }
        JobState::Failed(error) => json!({ "state": "failed", "error": error }),
        JobState::Cancelled => json!({ "state": "cancelled" }),
    };
    value["submittedAt"] = json!(job.submitted_at);
    if let Task::Archive { cutoff, .. } = job.task {
        let files = job.files(store).await?;
        value["keepFrom"] = json!(cutoff);
        value["pruned"] = files.iter().map(|file| file.pruned).sum::<u64>().into();
        let files = files.iter().map(|file| {
            json!({ "path": file.path, "instance": file.instance, "sha256": file.checksum.to_string() })
        });
        value["files"] = files.collect();
    }
    Ok(value)
}

async fn report(store: &Store, job: &Job) -> Result<()> {
    show!("The job was submitted at {}.", job.submitted_at);
    if let Task::Archive { cutoff, .. } = job.task {
        let files = job.files(store).await?;
        if !files.is_empty() || matches!(job.state, JobState::Archived { .. }) {
            show!("Pruned: {} transaction(s)", files.iter().map(|it| it.pruned).sum::<u64>());
        }
        if let JobState::Archived { kept } = job.state {
            print_kept(kept, cutoff);
            if files.is_empty() {
                show!("There was nothing to archive, so no file was written.");
            }
        }
        for file in &files {
            show!("Wrote {} on instance {}", file.path, file.instance);
            show!("  SHA-256 {}", file.checksum);
        }
        if !files.is_empty() {
            show!("Later backups lack this history. Copy each file to another site, and keep it.");
        }
    }
    if let JobState::Imported { transactions, forgeries } = job.state {
        show!("Imported {transactions} transaction(s).");
        if forgeries > 0 {
            show!("Left out {forgeries} that contradict the history of a retired notary.");
        }
    }
    Ok(())
}

pub(super) async fn verify(files: &[PathBuf]) -> Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for file in files {
        let progress = Progress::bytes();
        let on_progress = |done, total| {
            progress.update("Verifying", done, total);
            std::future::ready(())
        };
        let verified = quorate_node_archive::verify(file, on_progress).await;
        drop(progress);
        match verified {
            Ok(verified) => print_file(&verified),
            Err(error @ ArchiveError::File { source: FileError::Io(_), .. }) => {
                code = Exit::Incomplete.report(&error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(code)
}

fn print_kept(kept: u64, cutoff: Timestamp) {
    show!(
        "Kept: {kept} transaction(s) that are needed by live states or by history since {cutoff}"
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
