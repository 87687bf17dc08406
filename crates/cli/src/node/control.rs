//! `quorate node status`, `promote`, `handover`, `prefer`, `drain`, `remove-instance` and `stop`:
//! requests to a running instance's control socket. They do not load the configuration, so they need no access to its
//! secrets.

use std::io::ErrorKind;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_node::control::check_not_running;
use quorate_rpc::api::{InstanceReport, InstanceStatus};
use quorate_rpc::control::{ControlClient, ControlError};
use quorate_rpc::{ErrorCode, RpcResult};

use super::configuration::NodeLocation;
use crate::exit::Exit;
use crate::progress::Progress;

/// Timeout for a control socket request. It exceeds the node's own timeouts for the requested
/// operations.
pub(super) const CONTROL_TIMEOUT: Duration = Duration::from_secs(35);

/// How long an instance may take to exit, after it has stopped waiting for flows.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Stops the running instance, and waits until its process has exited.
pub(super) async fn stop(
    location: &NodeLocation,
    timeout_seconds: Option<u32>,
) -> Result<ExitCode> {
    let base_directory = location.base_dir_without_config()?;
    let node = ControlClient::new(&base_directory);
    let started = Instant::now();
    let process = match query_node(node.stop(timeout_seconds), CONTROL_TIMEOUT).await {
        Err(error) if has_no_listener(&error) => {
            bail!("no instance is running in {}", base_directory.display())
        }
        response => response??,
    };
    let drain_timeout = timeout_seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let limit = started.elapsed() + drain_timeout.unwrap_or_default() + EXIT_TIMEOUT;
    let progress = Progress::spinner("Waiting for the instance to stop");
    let mut was_pending = false;
    // The socket closes before the instance has released its lease.
    while process.map_or_else(|| check_not_running(&base_directory).is_err(), is_running) {
        if let Some(seconds) = timeout_seconds
            && let Ok(Ok(current)) = tokio::time::timeout(CONTROL_TIMEOUT, node.report()).await
        {
            let is_pending = current.report.get(InstanceReport::STOPS_WHEN_DRAINED_KEY).is_some();
            if was_pending && !is_pending && current.role == "active" {
                bail!("the stop was cancelled, because a user has turned draining mode off");
            }
            if is_pending && !std::mem::replace(&mut was_pending, true) {
                progress.print(&format!("Waiting up to {seconds} s for the flows to finish."));
            }
        }
        if started.elapsed() > limit {
            bail!(
                "the instance is still running after {} s; check its log, and whether draining \
                 mode was turned off, which cancels the stop",
                limit.as_secs()
            );
        }
        tokio::time::sleep(EXIT_POLL_INTERVAL).await;
    }
    progress.print("The instance has stopped.");
    if drain_timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
        progress.print(
            "The timeout has passed, so flows may be unfinished. They resume at the next start, or \
             on another instance.",
        );
    }
    Ok(ExitCode::SUCCESS)
}

fn has_no_listener(error: &anyhow::Error) -> bool {
    matches!(
        error.downcast_ref::<ControlError>(),
        Some(ControlError::Unreachable { source, .. })
            if matches!(source.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
    )
}

fn is_running(process: i32) -> bool {
    match std::fs::read_to_string(format!("/proc/{process}/status")) {
        Ok(status) => !has_exited(&status),
        Err(error) => error.kind() != ErrorKind::NotFound,
    }
}

/// Returns whether a process only waits for its parent to reap it. Its main thread can be a zombie
/// earlier, while other threads still keep its ports and files open.
fn has_exited(status: &str) -> bool {
    let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    field("State:").is_some_and(|state| state.starts_with('Z')) && field("Threads:") == Some("1")
}

/// Promotes the running instance, and prints its report and the outcome.
pub(super) async fn promote(location: &NodeLocation, force: bool) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir_without_config()?);
    let outcome = query_node(node.promote(force), CONTROL_TIMEOUT).await?;
    show_report(&node).await?;
    Ok(show_outcome(outcome))
}

/// Makes the running instance hand over, and prints its report and the outcome.
pub(super) async fn hand_over(location: &NodeLocation) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir_without_config()?);
    let outcome = query_node(node.hand_over(), CONTROL_TIMEOUT).await?;
    let report = show_report(&node).await?;
    let is_pending = match &outcome {
        Ok(_) => report.no_active_instance_notice().is_some(),
        Err(error) => error.code == ErrorCode::TimedOut,
    };
    let code = show_outcome(outcome);
    Ok(if is_pending { Exit::Incomplete.into() } else { code })
}

/// Makes a change that concerns any instance of the node, and prints only the outcome.
pub(super) async fn change(
    location: &NodeLocation,
    change: impl AsyncFnOnce(&ControlClient) -> Result<String, ControlError>,
) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir_without_config()?);
    Ok(show_outcome(query_node(change(&node), CONTROL_TIMEOUT).await?))
}

/// Prints the running instance's report and, if it can read its database, all instances.
pub(super) async fn status(location: &NodeLocation, json: bool) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir_without_config()?);
    if json {
        let response = query_node(node.report(), CONTROL_TIMEOUT).await??;
        let instances = query_node(node.instances(), CONTROL_TIMEOUT).await?;
        crate::print_json(&serde_json::json!({
            "role": response.role,
            "report": response.report,
            "instances": instances.as_ref().ok(),
            "instancesError": instances.as_ref().err().map(ToString::to_string),
        }))?;
        return Ok(ExitCode::SUCCESS);
    }
    show_report(&node).await?;
    match query_node(node.instances(), CONTROL_TIMEOUT).await? {
        Err(error) => show!("\ncannot list the node's instances: {error}"),
        Ok(instances) if instances.is_empty() => {}
        Ok(instances) => show!("\n{}", instance_table(&instances)),
    }
    Ok(ExitCode::SUCCESS)
}

async fn show_report(node: &ControlClient) -> Result<InstanceReport> {
    let response = query_node(node.report(), CONTROL_TIMEOUT).await??;
    show!("role: {}", response.role);
    if let Some(report) = response.report.as_object() {
        for (name, value) in report.iter().filter(|(name, _)| *name != "status") {
            show!("{name}: {}", value.to_string().trim_matches('"'));
        }
    }
    Ok(response)
}

fn show_outcome(outcome: RpcResult<String>) -> ExitCode {
    let code = crate::exit_code(outcome.is_ok());
    show!("{}", outcome.unwrap_or_else(|error| error.to_string()));
    code
}

fn instance_table(instances: &[InstanceStatus]) -> String {
    let heading = ["INSTANCE", "ROLE", "RELEASE", "LEASE", "RENEWED", "PARTITIONS"];
    let mut rows = vec![heading.map(str::to_owned)];
    for status in instances {
        let preferred = if status.preferred { ", preferred" } else { "" };
        let drained = if status.drained { ", drained" } else { "" };
        rows.push([
            status.instance.clone(),
            format!("{}{preferred}{drained}", status.role),
            status.release.clone().unwrap_or_else(|| "-".to_owned()),
            status.generation.map_or_else(|| "-".to_owned(), |it| it.to_string()),
            format!("{:.1} s ago", status.renewed_millis_ago as f64 / 1e3),
            match status.partitions.len() {
                0 => "0".to_owned(),
                count => format!("{count} ({})", status.partitions),
            },
        ]);
    }
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let lines = rows.iter().map(|row| {
        let cells = row.iter().enumerate();
        let cells = cells.map(|(column, cell)| (cell, width(column).unwrap_or(0)));
        let cells = cells.map(|(cell, width)| format!("{cell:width$}  "));
        cells.collect::<String>().trim_end().to_owned()
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Awaits a call on the control socket. The outer error means that the node did not respond. The
/// timeout is needed because a suspended process accepts the connection but never responds.
pub(super) async fn query_node<T>(
    call: impl Future<Output = Result<T, ControlError>>,
    timeout: Duration,
) -> Result<RpcResult<T>> {
    match tokio::time::timeout(timeout, call).await {
        Ok(Ok(response)) => Ok(Ok(response)),
        Ok(Err(ControlError::Node(error))) => Ok(Err(error)),
        Ok(Err(unreachable)) => Err(unreachable.into()),
        Err(_) => bail!(
            "the node did not respond within {} s: it is suspended or hung, and may still \
             execute the request when it resumes",
            timeout.as_secs()
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_has_exited_only_when_all_its_threads_have() {
        let status =
            |state, threads| format!("Name:\tquorate\nState:\t{state}\nThreads:\t{threads}\n");
        assert!(has_exited(&status("Z (zombie)", 1)));
        assert!(!has_exited(&status("Z (zombie)", 3)));
        assert!(!has_exited(&status("R (running)", 1)));
    }
}
