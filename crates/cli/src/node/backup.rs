//! `quorate node backup`, `restore` and `support-bundle`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use quorate_flow::App;
use quorate_node_admin::backup::{self, Backup, RestoreOptions};
use quorate_node_config::NodeConfiguration;
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;

use super::apps;
use super::configuration::NodeLocation;
use super::recover::exit_code;

#[derive(Args)]
pub(super) struct BackupArguments {
    /// Directory to create for the backup. It will contain private keys and passwords
    #[arg(long, value_name = "DIR")]
    to: PathBuf,
}

#[derive(Args)]
pub(super) struct RestoreArguments {
    /// Directory of the backup
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Replace a database that is not empty. Its content is lost
    #[arg(long)]
    overwrite: bool,
    /// Restore the database that a notary's workers share, instead of the node's own
    #[arg(long)]
    shared_database: bool,
}

#[derive(Args)]
pub(super) struct BundleArguments {
    /// Archive to create [default: quorate-support-<TIME>.tar.gz]
    #[arg(long, value_name = "FILE")]
    to: Option<PathBuf>,
}

/// A progress bar on standard error that restarts with each step. It is hidden unless standard
/// error is a terminal.
struct StepBar(ProgressBar);

impl StepBar {
    fn new() -> Result<Self> {
        let style = ProgressStyle::with_template("{prefix:28} {wide_bar} {percent:>3}% {eta:>4}")?;
        let bar = ProgressBar::new(0).with_style(style);
        Ok(Self(bar.with_finish(ProgressFinish::AndClear)))
    }

    fn update(&self, step: &'static str, done: u64, total: u64) {
        if self.0.length() != Some(total) {
            self.0.set_prefix(step);
            self.0.set_length(total);
            self.0.reset();
        }
        self.0.set_position(done);
    }
}

pub(super) async fn back_up(
    arguments: &BackupArguments,
    configuration: &NodeConfiguration,
) -> Result<ExitCode> {
    let to = &arguments.to;
    let clock = Clock::system();
    let bar = StepBar::new()?;
    let progress = |step, done, total| bar.update(step, done, total);
    // A recovery may end during the copy, and a loss may be detected during it.
    let earlier_doubt = find_doubt(configuration).await;
    let manifest = backup::back_up(configuration, to, crate::RELEASE, &clock, &progress).await?;
    drop(bar);
    let name = &configuration.my_legal_name;
    let size = HumanBytes(manifest.size());
    show!("Backed up {name} to {} ({size}).", to.display());
    if manifest.has_shared_database() {
        show!("The backup includes the database that the notary's workers share.");
    }
    let hsms = &configuration.crypto_services;
    if hsms.identity.is_some() || hsms.tls.is_some() {
        show!("Keys in an HSM are NOT included. Back them up with the HSM's tools.");
    }
    show!("The backup contains private keys and passwords. Store it securely, on another host.");
    let doubt = earlier_doubt.or(find_doubt(configuration).await);
    if let Some(reason) = &doubt {
        show!("WARNING: this backup may lack transactions, so keep the earlier ones: {reason}");
    }
    Ok(exit_code(doubt.is_none()))
}

/// Returns why a backup may lack transactions, or why that cannot be checked.
async fn find_doubt(configuration: &NodeConfiguration) -> Option<String> {
    let loss = backup::suspected_loss(configuration).await;
    loss.unwrap_or_else(|error| Some(error_chain(&error)))
}

/// `load` reads the node's configuration, which may first have to be copied from the backup.
pub(super) async fn restore(
    arguments: &RestoreArguments,
    location: &NodeLocation,
    load: impl FnOnce() -> Result<NodeConfiguration>,
    apps: Vec<Arc<dyn App>>,
) -> Result<ExitCode> {
    let bar = StepBar::new()?;
    let progress = |step, done, total| bar.update(step, done, total);
    let backup = Backup::verify(&arguments.from, &progress)?;
    let staged = backup.stage_configuration(&location.base_directory, &location.file())?;
    let configuration = load()?;
    let apps = apps::installed(&configuration, apps);
    let options = RestoreOptions {
        overwrite: arguments.overwrite,
        shared_database: arguments.shared_database,
    };
    let manifest = backup.manifest();
    let time = &manifest.created_at;
    let release = &manifest.release;
    let report = backup.restore(staged, &configuration, &apps, options, &progress);
    let report = report.await.with_context(|| {
        format!("cannot restore the backup that release {release} made at {time}")
    })?;
    drop(bar);
    let database = &report.database;
    let files = report.restored_files;
    show!("Restored {database} to its state at {time}, and copied back {files} file(s).");
    for file in &report.skipped_files {
        show!(
            "Not restored; copy it if it is needed, but no key store from before a key succession: {}",
            file.display()
        );
    }
    if manifest.has_shared_database() && !arguments.shared_database {
        show!("The database that the notary's workers share was not restored.");
    }
    show!("The database is quarantined, and the node does not serve until you run:");
    show!("    {}", report.recovery_command);
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn write_support_bundle(
    arguments: BundleArguments,
    configuration: &NodeConfiguration,
) -> Result<ExitCode> {
    let clock = Clock::system();
    let default = || format!("quorate-support-{}.tar.gz", clock.now_seconds()).into();
    let file = arguments.to.unwrap_or_else(default);
    let version = format!("quorate {} ({})", crate::RELEASE, crate::REVISION);
    let written = quorate_node_admin::support_bundle::write_support_bundle(
        configuration,
        &version,
        &clock,
        &file,
    )
    .await;
    for item in written.with_context(|| format!("cannot create {}", file.display()))? {
        show!("Not included: {item}");
    }
    show!("Wrote {}.", file.display());
    show!("Secrets are redacted. The logs may contain business data: review them before sharing.");
    Ok(ExitCode::SUCCESS)
}
