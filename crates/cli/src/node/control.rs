//! `quorate node status`, `promote` and `handover`: requests to a running instance's control
//! socket. They do not load the configuration, so they need no access to its secrets.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, bail};
use quorate_node::control::{self, ControlRequest, ControlResponse};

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
