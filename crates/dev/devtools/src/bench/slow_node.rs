//! The node of `quorate bench node --slow-contract`. The server does not contain [`SlowCash`], so
//! this program runs the node itself, without the console and the control socket.

use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use clap::Args;
use quorate_node::{Node, NodeOptions};
use quorate_runtime::listener::Listener;
use quorate_runtime::operations::{Health, Operations, Readiness, Version};
use quorate_runtime::{Clock, Entropy, Metrics, ShutdownReason, Tasks, http, in_use, telemetry};

use super::slow_cash::SlowCash;
use crate::local_network::load_configuration;
use crate::process;

const RELEASE: &str = env!("CARGO_PKG_VERSION");
const REVISION: &str = "unknown";
/// Timeout for stopping the operations endpoint.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(super) struct Arguments {
    /// Base directory of the node
    #[arg(long)]
    base_directory: PathBuf,
}

/// Like [`process::quorate`], but nodes are started with [`run`].
pub(super) fn program(subcommand: &str) -> Command {
    if subcommand != "node" {
        return process::quorate(subcommand);
    }
    let mut command = process::quorate("bench");
    command.arg("slow-node");
    command
}

/// Runs the node until it receives a signal or fails.
pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let configuration = load_configuration(&arguments.base_directory.canonicalize()?)?;
    let logs = telemetry::init(&telemetry::Options {
        spec: configuration.logging.spec.clone(),
        console: Some(telemetry::Level::Info),
        file: None,
        audit_file: None,
        layout: telemetry::Layout::Corda,
        metrics: None,
    })?;
    let tasks = Tasks::new("");
    let shutdown = tasks.shutdown().clone();
    let stopped = process::stop_signal()?;
    tasks.spawn("signals", async move {
        if shutdown.run(stopped).await.is_some() {
            shutdown.request(ShutdownReason::Signal);
        }
    });

    let address = configuration.operations_address.as_ref();
    let address = address.context("operations.address is not set")?.to_string();
    let options = NodeOptions {
        configuration,
        apps: vec![Arc::new(SlowCash)],
        release: RELEASE.to_owned(),
        revision: REVISION.to_owned(),
        clock: Clock::system(),
        entropy: Entropy::system(),
        metrics: Metrics::new(),
        health: Health::new(),
        readiness: Readiness::new(),
        tasks: tasks.clone(),
        notary_log: None,
    };
    let operations = Operations {
        health: options.health.clone(),
        readiness: options.readiness.clone(),
        metrics: options.metrics.clone(),
        logs,
        version: Version { version: RELEASE.to_owned(), commit: REVISION.to_owned() },
        clock: Clock::system(),
    };
    let listener = in_use::retry_bind(|| Listener::bind("operations endpoint", &address)).await?;
    http::serve(listener, &tasks, operations.router());

    let result = Node::prepare(options).await?.run(&tasks, &mut |_| {}).await;
    let reason = tasks.shutdown().reason();
    tasks.stop(STOP_TIMEOUT).await;
    result?;
    match reason {
        Some(reason) if !reason.is_clean() => bail!("{reason}"),
        _ => Ok(ExitCode::SUCCESS),
    }
}
