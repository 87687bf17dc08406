//! `quorate firewall`: runs a float, a bridge or both.

use std::io::{self, Write as _};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use quorate_messaging::firewall::{
    Configuration, Firewall, FirewallContext, FirewallHandle, LoadOptions,
};
use quorate_runtime::config::OnUnknownKeys;
use quorate_runtime::listener::Listener;
use quorate_runtime::operations::{Health, Operations, Readiness, Version, require_token};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::telemetry::{self, FileOptions, LogSpec, RollingFile};
use quorate_runtime::{Clock, Entropy, Metrics, Tasks, host, http, in_use};
use sd_notify::NotifyState;

use crate::exit::Exit;
use crate::service::{self, RESERVED_VARIABLES, print_banner, stop_on_signals};

/// Timeout for closing peer connections at shutdown. Cutting a connection off loses no messages.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the firewall's status is polled for changes to report.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args)]
pub(crate) struct Arguments {
    /// Base directory of the firewall
    #[arg(short, long, default_value = ".", global = true)]
    base_directory: PathBuf,
    /// Configuration file [default: firewall.conf in the base directory]
    #[arg(short = 'f', long, global = true)]
    config_file: Option<PathBuf>,
    /// Also log to the console
    #[arg(short = 'v', long, alias = "verbose")]
    log_to_console: bool,
    /// Log level, or per-logger levels such as 'messaging=debug:info'
    #[arg(long)]
    logging_level: Option<LogSpec>,
    /// How to handle unknown configuration keys: fail, warn or ignore
    #[arg(long, global = true)]
    on_unknown_config_keys: Option<OnUnknownKeys>,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Validate the configuration and print the effective values
    ValidateConfiguration,
}

pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let configuration = match load_configuration(&arguments) {
        Ok(configuration) => configuration,
        Err(error) => return Ok(report_misconfiguration(&error)),
    };
    if arguments.command.is_some() {
        service::print_valid_configuration(&configuration.findings);
        return Ok(ExitCode::SUCCESS);
    }
    serve(arguments, configuration).await
}

fn load_configuration(arguments: &Arguments) -> Result<Configuration> {
    let base = crate::canonical_base_directory(&arguments.base_directory)?;
    let options = LoadOptions {
        environment: crate::environment(),
        reserved_variables: RESERVED_VARIABLES.to_vec(),
        on_unknown_keys: arguments.on_unknown_config_keys.unwrap_or_default(),
    };
    let file = arguments.config_file.as_deref();
    Ok(Configuration::load(&base, file, &options)?)
}

/// Reports a startup error and returns the exit code that signals to a supervisor that restarting
/// will not help.
fn report_misconfiguration(error: &anyhow::Error) -> ExitCode {
    let error = error_chain(error.as_ref());
    let _ = writeln!(io::stderr(), "quorate: {error}");
    tracing::error!(error, "the firewall cannot start");
    Exit::Misconfigured.into()
}

async fn serve(arguments: Arguments, configuration: Configuration) -> Result<ExitCode> {
    let started = Instant::now();
    let host = host::host_name().unwrap_or_else(|_| "localhost".to_owned());
    let logs = configuration.base_directory.join("logs");
    let log_file = logs.join(format!("firewall-{host}.log"));
    let audit_file = logs.join(format!("firewall-audit-{host}.log"));
    let control = telemetry::init(&telemetry::Options {
        spec: arguments.logging_level.unwrap_or_default(),
        console: arguments.log_to_console.then_some(telemetry::Level::Info),
        file: Some(FileOptions::new(&log_file)),
        audit_file: None,
        layout: telemetry::Layout::Corda,
        metrics: None,
    })?;
    print_banner();
    show!("Logs can be found in              : {}", log_file.display());
    show!("Connections are recorded in       : {}", audit_file.display());
    service::report_warnings(&configuration.findings);

    let tasks = Tasks::new("");
    service::reopen_logs_on_sighup(&tasks)?;
    let metrics = Metrics::new();
    let health = Health::new();
    let readiness = Readiness::new();
    if let Some(address) = &configuration.operations_address {
        let address = address.to_string();
        let server = in_use::retry_bind(|| Listener::bind("operations endpoint", &address)).await?;
        show!("Operations address                : {}", server.address());
        let operations = Operations {
            health: health.clone(),
            readiness: readiness.clone(),
            metrics: metrics.clone(),
            logs: control.with_token_in(&configuration.base_directory),
            version: Version {
                version: crate::RELEASE.to_owned(),
                commit: crate::REVISION.to_owned(),
            },
            clock: Clock::system(),
        };
        let router = require_token(operations.router(), configuration.operations_token.as_ref());
        http::serve(server, &tasks, router);
    }
    let audit_log = RollingFile::open_audit(&audit_file, u64::MAX)
        .with_context(|| format!("cannot open the audit log {}", audit_file.display()))?;
    audit_log.register_health(&health);
    let context = FirewallContext {
        clock: Clock::system(),
        entropy: Entropy::system(),
        metrics,
        audit_log: Some(audit_log),
    };
    let firewall = match Firewall::prepare(&configuration, context).await {
        Ok(firewall) => firewall,
        Err(error) => return Ok(report_misconfiguration(&error.into())),
    };
    stop_on_signals(&tasks)?;
    let mode = configuration.mode;
    let handle = firewall.start(&tasks);
    if let Some(address) = handle.tunnel_address() {
        show!("Listening for bridges on          : {address}");
    }
    let reporter = handle.clone();
    readiness.set_reporter(move || reporter.readiness());
    show!("Firewall as {mode} started up in {:.2} sec", started.elapsed().as_secs_f64());
    spawn_status_reporter(handle, &tasks);

    let shutdown = tasks.shutdown().clone();
    shutdown.requested().await;
    let reason = shutdown.reason().unwrap_or_default();
    let report = tasks.stop(STOP_TIMEOUT).await;
    if !report.is_clean() {
        tracing::warn!(%report, "some tasks had not finished at shutdown");
    }
    show!("Firewall as {mode} has stopped: {reason}");
    tracing::info!(reason = reason.to_string(), "the firewall has stopped");
    Ok(crate::exit_code(reason.is_clean()))
}

/// Spawns a task that reports each change of the firewall's status to the console and to systemd.
fn spawn_status_reporter(handle: FirewallHandle, tasks: &Tasks) {
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("service manager", async move {
        let mut reported = None;
        while !shutdown.is_requested() {
            let status = handle.status();
            let summary = Some((status.listening, status.nodes, status.floats, status.bridges));
            if reported != summary {
                let report = handle.readiness();
                let text = match status.listening {
                    Some(address) => format!("{}: accepting peers on {address}", report.status),
                    None => report.status,
                };
                show!("{text}");
                service::notify_ready(&text);
                reported = summary;
            }
            tokio::select! {
                () = shutdown.requested() => {}
                () = tokio::time::sleep(STATUS_POLL_INTERVAL) => {}
            }
        }
        service::notify_systemd(&[NotifyState::Stopping]);
    });
}
