//! `quorate orderer preflight` and `quorate orderer export`: migration from and to Fabric.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use quorate_orderer::config::{self, ConfigNotice};
use quorate_orderer::service;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Clock, Entropy, Metrics, telemetry};
use rustix::fs::{Access, access};

use crate::exit::Exit;
use crate::progress::Progress;

#[derive(Args)]
pub(super) struct ExportArguments {
    /// The program that will run on the directories
    #[arg(long, value_name = "PROGRAM")]
    to: Target,
}

#[derive(Clone, Copy, ValueEnum)]
enum Target {
    /// The orderer of Hyperledger Fabric 2.5 or 3
    Fabric,
}

/// Shows the warnings that the server's own code logs while a command runs it.
fn log_warnings(options: &config::Options) -> Result<impl Sized + use<>> {
    let mut logging = config::logging_options(options, &BTreeMap::new(), &Metrics::new(), false)?;
    logging.console = Some(telemetry::Level::Warn);
    Ok(telemetry::init(&logging)?)
}

/// Fails if the ledgers belong to another user, who could not write the files that root creates.
fn require_root_owner(location: &Path) -> Result<()> {
    // The orderer creates `chains`, whereas `location` may be a mount point with any owner.
    let chains = location.join("chains");
    // The export reports a missing directory.
    let owner = chains.metadata().map_or(0, |metadata| metadata.uid());
    ensure!(
        owner == 0,
        "{} belongs to user {owner}, who could not write the files that root exports. Nothing was \
         exported. Run the command as that user. If the orderer runs as root, make root the owner",
        chains.display()
    );
    Ok(())
}

pub(super) fn export(
    arguments: &ExportArguments,
    environment: &BTreeMap<String, String>,
) -> Result<ExitCode> {
    let Target::Fabric = arguments.to;
    let loaded = config::load(environment)?;
    if rustix::process::geteuid().is_root() {
        require_root_owner(&loaded.options.file_ledger.location)?;
    }
    let _logs = log_warnings(&loaded.options)?;
    // Every ledger is open at once, as in a running orderer.
    crate::service::raise_file_limit();
    let progress = Progress::new();
    progress.update("opening the WAL", 0, 1);
    let mut update = |done, total| progress.update("exporting channels", done, total);
    let exported =
        service::export(&loaded.options, &Clock::system(), &Entropy::system(), &mut update)?;
    drop(progress);
    if exported.is_none() {
        show!("nothing to export: the directories are already in Fabric's format");
    }
    for channel in exported.into_iter().flatten() {
        let raft = match channel.raft {
            Some((term, index)) => format!("Raft term {term}, last index {index}"),
            None => "no Raft state".to_owned(),
        };
        show!("channel {}: exported; {} block(s), {raft}", channel.name, channel.height);
    }
    if loaded.fabric_conflicts.is_empty() {
        show!("Fabric's orderer can now start on these directories");
    } else {
        show!("Before you start Fabric's orderer, edit {}:", loaded.file.display());
    }
    for conflict in &loaded.fabric_conflicts {
        show!("  {conflict}");
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists what Quorate would not serve. The exit code is 1 if the list is not empty.
pub(super) async fn preflight(environment: &BTreeMap<String, String>) -> Result<ExitCode> {
    let loaded = match config::load(environment) {
        Ok(loaded) => loaded,
        Err(error) => {
            show!("problem: configuration: {}", error_chain(&error));
            show!("the channels cannot be checked until the configuration is accepted");
            return Ok(Exit::Misconfigured.into());
        }
    };
    let options = &loaded.options;
    let _logs = log_warnings(options)?;
    let progress = Progress::bytes();
    let mut report = service::preflight(options, &Clock::system(), &mut |channel, done, total| {
        progress.update(&format!("verifying {channel}"), done, total);
    })
    .await;
    drop(progress);
    let registry = Metrics::new();
    if let Err(error) = config::logging_options(options, environment, &registry, false) {
        report.problems.push(format!("configuration: {}", error_chain(&error)));
    }
    for note in &report.notes {
        show!("{note}");
    }
    for notice in &loaded.notices {
        if let ConfigNotice::Warning(text) = notice {
            show!("warning: {text}");
        }
    }
    for conflict in &loaded.fabric_conflicts {
        show!("warning: {conflict}");
    }
    // Only a warning, because the check may run on a read-only mount.
    let consensus = &options.consensus;
    for dir in [&options.file_ledger.location, &consensus.wal_dir, &consensus.snap_dir] {
        if dir.exists() && access(dir, Access::WRITE_OK).is_err() {
            show!("warning: this user cannot write to {}", dir.display());
        }
    }
    for problem in &report.problems {
        show!("problem: {problem}");
    }
    if report.problems.is_empty() {
        show!("Quorate can take over from this orderer");
        return Ok(ExitCode::SUCCESS);
    }
    show!("{} problem(s) found; nothing was changed", report.problems.len());
    Ok(ExitCode::FAILURE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_does_not_export_the_ledgers_of_another_user() {
        let dir = tempfile::tempdir().unwrap();
        let chains = dir.path().join("chains");
        std::fs::create_dir(&chains).unwrap();
        if rustix::process::geteuid().is_root() {
            require_root_owner(dir.path()).unwrap();
            std::os::unix::fs::chown(&chains, Some(1000), None).unwrap();
        }
        let error = require_root_owner(dir.path()).unwrap_err().to_string();
        assert!(error.contains("Run the command as that user"), "{error}");
    }
}
