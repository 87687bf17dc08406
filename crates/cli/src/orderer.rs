//! `quorate orderer`: runs an ordering node until it is stopped.
//!
//! This command also runs when the binary is invoked under the name `orderer`. That is how scripts
//! and container images start Fabric's orderer: without arguments, and with `FABRIC_CFG_PATH`
//! pointing to `orderer.yaml`.
//!
//! The subcommands `verify`, `backup`, `restore` and `prune` maintain an orderer's ledgers, and
//! `status` reports on a running orderer. `preflight` and `export` migrate from and to Fabric.

mod backup;
mod migrate;
mod prune;
mod status;
mod verify;

use std::collections::BTreeMap;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::{Args, Subcommand};
use quorate_orderer::config::{self, CONFIG_PATH_VARIABLE, ConfigNotice};
use quorate_orderer::metrics::OrdererMetrics;
use quorate_orderer::service::{Orderer, OrdererContext};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_runtime::operations::Version;
use quorate_runtime::tasks::error_chain;
use quorate_runtime::telemetry;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info, warn};

use crate::channel::load_client_tls;
use crate::exit::Exit;
use crate::service;

/// Timeout for a graceful shutdown. Exceeding it loses no data, because the next start recovers as
/// it would after a crash.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The logger name for this module's log lines, as in Fabric.
const LOG_TARGET: &str = "orderer.common.server";

#[derive(Args)]
pub(crate) struct Arguments {
    /// Directory that contains orderer.yaml [default: FABRIC_CFG_PATH]
    #[arg(long, global = true, value_name = "DIR")]
    config_path: Option<PathBuf>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Show the status of a running orderer and its channels
    Status(status::Arguments),
    /// Verify the hashes and signatures of stored blocks, without needing a running orderer
    Verify(verify::Arguments),
    /// Back up the ledgers incrementally to another directory. The orderer may be running
    Backup(backup::BackupArguments),
    /// Restore ledgers from a backup, unless that would fork the chain. The orderer must be stopped
    Restore(backup::RestoreArguments),
    /// Free disk space: move a channel's oldest blocks to an archive
    Prune(prune::Arguments),
    /// List what Quorate would not serve in a Fabric orderer's installation. Changes nothing
    Preflight,
    /// Convert the directories in place for Fabric's orderer. The orderer must be stopped
    Export(migrate::ExportArguments),
}

pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let environment = config_environment(arguments.config_path.as_deref());
    match arguments.command {
        Some(Command::Status(status)) => return status::run(&status, &environment).await,
        Some(Command::Verify(verify)) => return verify::run(&verify, &environment),
        Some(Command::Backup(backup)) => return backup::back_up(&backup, &environment),
        Some(Command::Restore(restore)) => return backup::restore(&restore, &environment).await,
        Some(Command::Prune(prune)) => return prune::run(&prune, &environment).await,
        Some(Command::Preflight) => return migrate::preflight(&environment).await,
        Some(Command::Export(export)) => return migrate::export(&export, &environment),
        None => {}
    }
    let loaded = match arguments.config_path {
        Some(_) => config::load(&environment),
        None => config::load_with_fallback(&environment),
    };
    let loaded = match loaded {
        Ok(loaded) => loaded,
        Err(reason) => {
            // Scripts depend on this wording, which is that of Fabric's orderer.
            let reason = error_chain(&reason);
            let _ = writeln!(io::stderr(), "failed to parse config: {reason}");
            return Ok(Exit::Misconfigured.into());
        }
    };
    let registry = Metrics::new();
    let statsd = loaded.options.metrics.provider == config::MetricsProvider::Statsd;
    let metrics = OrdererMetrics::new(&registry, statsd);
    let colours = io::stderr().is_terminal();
    let logging = config::logging_options(&loaded.options, &environment, &registry, colours)?;
    let logs = telemetry::init(&logging)?;
    for warning in &loaded.notices {
        match warning {
            ConfigNotice::Info(text) => info!(target: "localconfig", "{text}"),
            ConfigNotice::Warning(text) => warn!(target: "localconfig", "{text}"),
        }
    }
    info!(
        target: LOG_TARGET,
        "Starting quorate {} ({}) as an orderer with {}",
        crate::RELEASE, crate::REVISION, loaded.file.display()
    );
    service::raise_file_limit();
    let mut signals = install_signal_handlers()?;
    let tasks = Tasks::new("");
    service::reopen_logs_on_sighup(&tasks)?;
    let starting = Orderer::start(OrdererContext {
        options: loaded.options,
        version: Version { version: crate::RELEASE.to_owned(), commit: crate::REVISION.to_owned() },
        logs,
        metrics,
        clock: Clock::system(),
        entropy: Entropy::system(),
        tasks: tasks.clone(),
        console: Some(quorate_console::orderer::router),
    });
    // Startup may wait for other orderers, so signals must be handled in the meantime.
    let started = tokio::select! {
        started = starting => started,
        code = signals.wait_for_shutdown(&tasks) => {
            tasks.stop(STOP_TIMEOUT).await;
            return Ok(code);
        }
    };
    let orderer = match started {
        Ok(orderer) => orderer,
        Err(reason) => {
            error!(target: LOG_TARGET, "The orderer cannot start: {}", error_chain(&reason));
            tasks.stop(STOP_TIMEOUT).await;
            return Ok(Exit::Failed.unless_misconfigured(&reason).into());
        }
    };
    service::notify_ready("serving");
    let code = signals.wait_for_shutdown(&tasks).await;
    orderer.transfer_leadership().await;
    let report = tasks.stop(STOP_TIMEOUT).await;
    if !report.is_clean() {
        warn!(target: LOG_TARGET, "Some tasks had not finished at shutdown: {report}");
    }
    orderer.sync_ledgers().await;
    Ok(code)
}

/// Returns the environment variables for loading the configuration. `config_path`, if given,
/// replaces `FABRIC_CFG_PATH`.
fn config_environment(config_path: Option<&Path>) -> BTreeMap<String, String> {
    let mut environment: BTreeMap<String, String> = crate::environment();
    if let Some(path) = config_path {
        let path = path.to_string_lossy().into_owned();
        environment.insert(CONFIG_PATH_VARIABLE.to_owned(), path);
    }
    environment
}

/// Selects the ledgers that a subcommand operates on.
#[derive(Args)]
struct LedgerSelection {
    /// Directory of the ledgers or of a backup [default: FileLedger.Location in orderer.yaml]
    #[arg(long, value_name = "DIR")]
    ledger: Option<PathBuf>,
    /// Channel name. Can be repeated [default: all channels]
    #[arg(short = 'c', long = "channelID", visible_alias = "channel-id", value_name = "NAME")]
    channels: Vec<String>,
}

impl LedgerSelection {
    fn location(&self, environment: &BTreeMap<String, String>) -> Result<PathBuf> {
        match &self.ledger {
            Some(location) => Ok(location.clone()),
            None => Ok(config::load(environment)?.options.file_ledger.location),
        }
    }

    /// Returns the selected channels, or all channels in `location` if none were selected. Fails if
    /// a selected channel has no ledger there.
    fn channels(&self, location: &Path) -> Result<Vec<String>> {
        let found = quorate_blockstore::backup::list_channels(location)?;
        if self.channels.is_empty() {
            return Ok(found);
        }
        if let Some(channel) = self.channels.iter().find(|name| !found.contains(name)) {
            let location = location.display();
            bail!("there is no ledger for channel {channel} in {location}");
        }
        Ok(self.channels.clone())
    }
}

/// TLS options for connecting to an orderer's admin or operations endpoint.
#[derive(Args)]
struct EndpointTls {
    /// CA certificates (PEM) for verifying the orderer's TLS certificate
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Client TLS certificate (PEM)
    #[arg(long, requires_all = ["client_key", "ca_file"], value_name = "FILE")]
    client_cert: Option<PathBuf>,
    /// Private key (PEM) of the client TLS certificate
    #[arg(long, requires = "client_cert", value_name = "FILE")]
    client_key: Option<PathBuf>,
}

impl EndpointTls {
    fn client(&self, address: &str, timeout: Duration) -> Result<AdminClient> {
        let client_files = self.client_cert.as_deref().zip(self.client_key.as_deref());
        let tls = load_client_tls(self.ca_file.as_deref(), client_files, Duration::ZERO)?;
        Ok(AdminClient::new(address, tls, timeout)?)
    }
}

struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
    user_defined1: tokio::signal::unix::Signal,
}

fn install_signal_handlers() -> io::Result<Signals> {
    Ok(Signals {
        terminate: signal(SignalKind::terminate())?,
        interrupt: signal(SignalKind::interrupt())?,
        user_defined1: signal(SignalKind::user_defined1())?,
    })
}

impl Signals {
    /// Handles signals until SIGTERM or SIGINT arrives or a critical task fails, and returns the
    /// exit code.
    async fn wait_for_shutdown(&mut self, tasks: &Tasks) -> ExitCode {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => {
                    info!(target: LOG_TARGET, "Received signal: 15 (terminated)");
                    return ExitCode::SUCCESS;
                }
                _ = self.interrupt.recv() => {
                    info!(target: LOG_TARGET, "Received signal: 2 (interrupt)");
                    return ExitCode::SUCCESS;
                }
                _ = self.user_defined1.recv() => {
                    info!(target: LOG_TARGET, "Received signal: 10 (user defined signal 1)");
                    let running = tasks.running().join("\n");
                    info!(target: LOG_TARGET, "Go routines report:\n{running}");
                }
                () = tasks.shutdown().requested() => {
                    let reason = tasks.shutdown().reason().unwrap_or_default();
                    error!(target: LOG_TARGET, "The orderer is stopping: {reason}");
                    return ExitCode::FAILURE;
                }
            }
        }
    }
}
