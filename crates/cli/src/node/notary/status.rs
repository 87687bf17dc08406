//! `quorate notary status`: asks a running worker of a notary cluster through its control socket.

use std::process::ExitCode;

use anyhow::{Result, anyhow};
use quorate_rpc::control::ControlClient;

use crate::node::configuration::NodeLocation;
use crate::node::control::{CONTROL_TIMEOUT, query_node};

/// Prints the worker's status. The exit code is 0 only if the worker signs.
pub(super) async fn run(location: &NodeLocation, json: bool) -> Result<ExitCode> {
    let node = ControlClient::new(&location.base_dir_without_config()?);
    let status = query_node(node.notary_worker_status(), CONTROL_TIMEOUT).await?;
    let status = status.map_err(|error| anyhow!("no notary worker is active here: {error}"))?;
    if json {
        show!("{}", serde_json::to_string(&status)?);
        return Ok(crate::exit_code(status.serving));
    }
    show!("serving: {}", if status.serving { "yes" } else { "no" });
    if let Some(reason) = &status.reason {
        show!("reason: {reason}");
    }
    match status.block {
        Some(block) => show!("applied block: {block}"),
        None => show!("applied block: none"),
    }
    show!("log height: {}", status.log_height);
    show!("history pages: {}", status.pages);
    show!("digest: {}", status.digest);
    if let Some(problem) = &status.clock_problem {
        show!("clock problem: {problem}");
    }
    Ok(crate::exit_code(status.serving))
}
