//! `quorate node status`, `promote`, `handover`, `prefer` and `drain`: requests to a running
//! instance's control socket. They do not load the configuration, so they need no access to its
//! secrets.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use quorate_rpc::RpcResult;
use quorate_rpc::api::InstanceStatus;
use quorate_rpc::control::{ControlClient, ControlError};

use super::configuration::NodeLocation;

/// Timeout for a control socket request. It exceeds the node's own timeouts for the requested
/// operations.
pub(super) const CONTROL_TIMEOUT: Duration = Duration::from_secs(35);

/// Changes the role of the running instance, and prints its report and the outcome.
pub(super) async fn change_role(
    location: &NodeLocation,
    change: impl AsyncFnOnce(&ControlClient) -> Result<String, ControlError>,
) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir()?);
    let outcome = query_node(change(&node), CONTROL_TIMEOUT).await?;
    show_report(&node).await?;
    Ok(show_outcome(outcome))
}

/// Makes a change that concerns any instance of the node, and prints only the outcome.
pub(super) async fn change(
    location: &NodeLocation,
    change: impl AsyncFnOnce(&ControlClient) -> Result<String, ControlError>,
) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir()?);
    Ok(show_outcome(query_node(change(&node), CONTROL_TIMEOUT).await?))
}

/// Prints the running instance's report and, if it can read its database, all instances.
pub(super) async fn status(location: &NodeLocation) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir()?);
    show_report(&node).await?;
    match query_node(node.instances(), CONTROL_TIMEOUT).await? {
        Err(error) => show!("\ncannot list the node's instances: {error}"),
        Ok(instances) if instances.is_empty() => {}
        Ok(instances) => show!("\n{}", instance_table(&instances)),
    }
    Ok(ExitCode::SUCCESS)
}

async fn show_report(node: &ControlClient) -> Result<()> {
    let response = query_node(node.report(), CONTROL_TIMEOUT).await??;
    show!("role: {}", response.role);
    if let Some(report) = response.report.as_object() {
        for (name, value) in report.iter().filter(|(name, _)| *name != "status") {
            show!("{name}: {}", value.to_string().trim_matches('"'));
        }
    }
    Ok(())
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
            "the node did not respond within {} s: it is suspended or hung",
            timeout.as_secs()
        ),
    }
}
