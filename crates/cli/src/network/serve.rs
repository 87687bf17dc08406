//! `quorate network serve`: runs one instance of the doorman and the network map service.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use quorate_console::network_services::{self, SharedRegistry};
use quorate_network_services::config::Configuration;
use quorate_network_services::server::{self, Monitoring};
use quorate_network_services::{Error, Registry};
use quorate_runtime::listener::Listener;
use quorate_runtime::operations::{Operations, Version, require_token};
use quorate_runtime::telemetry::{self, LogControl, LogSpec};
use quorate_runtime::{Clock, Tasks, http, in_use};
use sd_notify::NotifyState;

use super::ServiceLocation;
use crate::exit::Exit;
use crate::service;

/// Timeout for finishing requests at shutdown. Clients retry a request that is cut off.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    location: ServiceLocation,
    /// Log level, or per-logger levels such as 'storage=debug:info'
    #[arg(long)]
    logging_level: Option<LogSpec>,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let configuration = match arguments.location.load() {
        Ok(configuration) => configuration,
        Err(error) => return Ok(Exit::Misconfigured.report(error.as_ref())),
    };
    let logs = telemetry::init(&telemetry::Options {
        spec: arguments.logging_level.unwrap_or_default(),
        console: Some(telemetry::Level::Debug),
        file: None,
        audit_file: None,
        layout: telemetry::Layout::Corda,
        metrics: None,
    })?;
    let logs = logs.with_token_in(&arguments.location.base_directory);
    for warning in &configuration.findings.warnings {
        tracing::warn!("{warning}");
    }
    service::raise_file_limit();
    let tasks = Tasks::new("");
    service::reopen_logs_on_sighup(&tasks)?;
    service::stop_on_signals(&tasks)?;
    let shutdown = tasks.shutdown();
    let started = shutdown.run(start(&configuration, &tasks, logs)).await;
    let registry = match started.transpose() {
        Ok(registry) => registry,
        Err(Error::Database(error)) if error.is_login_rejected() => {
            return Ok(Exit::Misconfigured.report(&error));
        }
        Err(error) if error.is_transient() => return Err(error.into()),
        Err(error) => return Ok(Exit::Misconfigured.report(&error)),
    };

    shutdown.requested().await;
    service::notify_systemd(&[NotifyState::Stopping]);
    let reason = shutdown.reason().unwrap_or_default();
    let report = tasks.stop(STOP_TIMEOUT).await;
    if !report.is_clean() {
        tracing::warn!(%report, "some tasks had not finished at shutdown");
    }
    if let Some(registry) = registry {
        let _ = tokio::time::timeout(STOP_TIMEOUT, registry.close()).await;
    }
    show!("The network services have stopped: {reason}");
    Ok(crate::exit_code(reason.is_clean()))
}

async fn start(
    configuration: &Configuration,
    tasks: &Tasks,
    logs: LogControl,
) -> Result<Arc<Registry>, Error> {
    let monitoring = Monitoring::default();
    let shared = SharedRegistry::default();
    if let Some(address) = &configuration.operations_address {
        let listener =
            in_use::retry_bind(|| Listener::bind("operations endpoint", address)).await?;
        show!("Operations endpoint on http://{}", listener.address());
        let operations = Operations {
            health: monitoring.health.clone(),
            readiness: monitoring.readiness.clone(),
            metrics: monitoring.metrics.clone(),
            logs,
            version: Version {
                version: crate::RELEASE.to_owned(),
                commit: crate::REVISION.to_owned(),
            },
            clock: Clock::system(),
        };
        let token = configuration.operations_token.as_ref();
        let console = network_services::router(shared.clone(), token.cloned());
        http::serve(listener, tasks, require_token(operations.router(), token).merge(console));
    }
    let registry = Arc::new(Registry::open(configuration, Clock::system()).await?);
    shared.get_or_init(|| registry.clone());
    let address = server::start(registry.clone(), tasks, monitoring).await?;
    let scheme = configuration.tls_files.as_ref().map_or("http", |_| "https");
    let status = format!("Network services listening on {scheme}://{address}");
    show!("{status}");
    service::notify_ready(&status);
    Ok(registry)
}
