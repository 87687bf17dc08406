//! `quorate node status`, `promote`, `handover`, `prefer` and `drain`: requests to a running
//! instance's control socket. They do not load the configuration, so they need no access to its
//! secrets.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use quorate_node::control::{self, ControlRequest, ControlResponse, InstanceStatus};

use super::configuration::NodeLocation;

/// Timeout for a control socket request. It exceeds the node's own timeouts for the requested
/// operations.
pub(super) const CONTROL_TIMEOUT: Duration = Duration::from_secs(35);

/// Sends a request to the running instance's control socket and prints the response.
pub(super) async fn run(location: &NodeLocation, request: ControlRequest) -> Result<ExitCode> {
    let response = query_node(&location.base_dir()?, &request, CONTROL_TIMEOUT).await?;
    show!("role: {}", response.role);
    if let Some(report) = response.report.as_object() {
        for (name, value) in report.iter().filter(|(name, _)| *name != "status") {
            show!("{name}: {}", value.to_string().trim_matches('"'));
        }
    }
    if !response.message.is_empty() {
        show!("{}", response.message);
    }
    Ok(crate::exit_code(response.ok))
}

/// Sends a request that concerns any instance of the node, and prints only its result.
pub(super) async fn change(location: &NodeLocation, request: ControlRequest) -> Result<ExitCode> {
    let response = query_node(&location.base_dir()?, &request, CONTROL_TIMEOUT).await?;
    show!("{}", response.message);
    Ok(crate::exit_code(response.ok))
}

/// Prints the running instance's report and, if it can read its database, all instances.
pub(super) async fn status(location: &NodeLocation) -> Result<ExitCode> {
    let code = run(location, ControlRequest::Status).await?;
    let base = location.base_dir()?;
    let response = query_node(&base, &ControlRequest::Instances, CONTROL_TIMEOUT).await?;
    if !response.ok {
        show!("\ncannot list the node's instances: {}", response.message);
    } else if !response.instances.is_empty() {
        show!("\n{}", instance_table(&response.instances));
    }
    Ok(code)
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

/// Sends a request to the running instance's control socket. The timeout is needed because a
/// suspended process accepts the connection but never responds.
pub(super) async fn query_node(
    base: &Path,
    request: &ControlRequest,
    timeout: Duration,
) -> Result<ControlResponse> {
    let response = control::send_request(base, request);
    match tokio::time::timeout(timeout, response).await {
        Ok(response) => Ok(response?),
        Err(_) => bail!(
            "the node did not respond within {} s: it is suspended or hung",
            timeout.as_secs()
        ),
    }
}
