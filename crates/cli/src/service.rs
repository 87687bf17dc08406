//! The interface between a server process and whatever runs it: signals, systemd
//! notifications, reserved environment variables and console output at startup.

use std::io::IsTerminal as _;

use anyhow::Result;
use quorate_runtime::config::DecodeSummary;
use quorate_runtime::telemetry::{self, AUDIT_TARGET};
use quorate_runtime::{ShutdownReason, Tasks};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};

/// The environment variable for the configuration obfuscation seed. This and the passphrase
/// variable have the same names as in Corda.
pub(crate) const SEED_VARIABLE: &str = "CONFIG_OBFUSCATION_SEED";
pub(crate) const PASSPHRASE_VARIABLE: &str = "CONFIG_OBFUSCATION_PASSPHRASE";

/// Environment variables that the binary uses for other purposes than overriding configuration
/// keys.
pub(crate) const RESERVED_VARIABLES: [&str; 9] = [
    SEED_VARIABLE,
    PASSPHRASE_VARIABLE,
    "QUORATE_BINARY",
    "QUORATE_DEV_BASE_PORT",
    "QUORATE_PROFILE",
    "QUORATE_REVISION",
    "QUORATE_RPC_ADDRESS",
    "QUORATE_RPC_PASSWORD",
    "QUORATE_RPC_USER",
];

/// Raises the soft limit on open files to the hard limit, as Fabric's orderer does. The usual soft
/// limit allows only a few hundred channels, and is below a node's connection limits.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let raised = Rlimit { current: limit.maximum, ..limit };
        if let Err(reason) = setrlimit(Resource::Nofile, raised) {
            tracing::warn!("Cannot raise the open file limit: {reason}");
        }
    }
}

/// Requests the shutdown of `tasks` when the process receives SIGTERM or SIGINT.
pub(crate) fn stop_on_signals(tasks: &Tasks) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("signals", async move {
        tokio::select! {
            _ = terminate.recv() => shutdown.request(ShutdownReason::Signal),
            _ = interrupt.recv() => shutdown.request(ShutdownReason::Signal),
            () = shutdown.requested() => {}
        }
    });
    Ok(())
}

/// Returns whether SIGHUP means that the process's terminal has closed. Call it at startup.
pub(crate) fn stops_on_sighup() -> bool {
    std::io::stdout().is_terminal()
}

/// Reopens the log files whenever the process receives SIGHUP, unless it [`stops_on_sighup`].
pub(crate) fn reopen_logs_on_sighup(tasks: &Tasks) -> Result<()> {
    if stops_on_sighup() {
        return Ok(());
    }
    let mut hangup = signal(SignalKind::hangup())?;
    let shutdown = tasks.shutdown().clone();
    tasks.spawn("reopen logs", async move {
        while shutdown.run(hangup.recv()).await.flatten().is_some() {
            telemetry::reopen_files();
            tracing::info!(target: AUDIT_TARGET, "received SIGHUP; reopening any log files");
        }
    });
    Ok(())
}

pub(crate) fn print_banner() {
    show!();
    show!("   ____                        _       ");
    show!("  / __ \\__  ______  _________ _/ /____  ");
    show!(" / / / / / / / __ \\/ ___/ __ `/ __/ _ \\ ");
    show!("/ /_/ / /_/ / /_/ / /  / /_/ / /_/  __/ ");
    show!("\\___\\_\\__,_/\\____/_/   \\__,_/\\__/\\___/  ");
    show!();
    show!("--- Quorate {} {}", crate::RELEASE, "-".repeat(50));
    show!();
}

/// Prints the output of `validate-configuration`: all effective values, followed by notes and
/// warnings.
pub(crate) fn print_valid_configuration(findings: &DecodeSummary) {
    show!("{}", findings.describe().trim_end());
    for note in &findings.notes {
        show!("note: {note}");
    }
    for warning in &findings.warnings {
        show!("warning: {warning}");
    }
    show!("The configuration is valid.");
}

/// Prints and logs the warnings about a configuration.
pub(crate) fn report_warnings(findings: &DecodeSummary) {
    for warning in &findings.warnings {
        show!("! {warning}");
        tracing::warn!("{warning}");
    }
}

/// Notifies systemd that the server is ready, with `status` as the status line.
pub(crate) fn notify_ready(status: &str) {
    notify_systemd(&[NotifyState::Ready, NotifyState::Status(status)]);
}

/// Sends a notification to systemd (`sd_notify`). Does nothing if systemd did not start the
/// process.
pub(crate) fn notify_systemd(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::warn!(%error, "cannot notify the service manager");
    }
}

/// Awaits `future`. Never completes if there is none.
pub(crate) async fn or_pending<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::RESERVED_VARIABLES;

    #[test]
    fn variables_of_options_are_not_configuration_keys() {
        let mut commands = vec![crate::Arguments::command()];
        while let Some(command) = commands.pop() {
            let names = command.get_arguments().filter_map(|it| it.get_env()?.to_str());
            for name in names.filter(|name| name.starts_with("QUORATE_")) {
                assert!(RESERVED_VARIABLES.contains(&name), "{name}");
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
