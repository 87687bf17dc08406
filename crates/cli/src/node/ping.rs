//! `quorate node ping`: makes the running instance check its peers or notaries.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use quorate_rpc::api::PingResult;
use quorate_rpc::control::ControlClient;
use quorate_runtime::tasks::error_chain;

use super::configuration::NodeLocation;
use super::control::{CONTROL_TIMEOUT, query_node};

/// The exit code if nothing could be checked, as with ping(8).
const NOT_CHECKED: u8 = 2;

#[derive(Args)]
pub(super) struct Arguments {
    /// Legal name or organisation of the peer or notary [default: all]
    name: Option<String>,
    /// Request a signature from each notary worker, instead of a response from each peer
    #[arg(long)]
    notary: bool,
}

pub(super) async fn run(arguments: Arguments, location: &NodeLocation) -> ExitCode {
    let results = match request(arguments, location).await {
        Ok(results) => results,
        Err(error) => {
            eprintln!("quorate: {}", error_chain(error.as_ref()));
            return ExitCode::from(NOT_CHECKED);
        }
    };
    for result in &results {
        let node = &result.node;
        let millis = result.elapsed.as_secs_f64() * 1_000.0;
        match (&result.failure, &result.notary) {
            (Some(reason), _) => show!("FAILED  {node}: {reason}"),
            (None, Some(notary)) => show!("OK      {node}: signed as {notary} in {millis:.1} ms"),
            (None, None) => show!("OK      {node}: responded in {millis:.1} ms"),
        }
    }
    let passed = results.iter().filter(|result| result.failure.is_none());
    let passed = passed.count();
    let total = results.len();
    show!("{passed} of {total} succeeded");
    crate::exit_code(passed == total)
}

async fn request(arguments: Arguments, location: &NodeLocation) -> Result<Vec<PingResult>> {
    let node = ControlClient::new(&location.base_dir()?);
    Ok(query_node(node.ping(arguments.name, arguments.notary), CONTROL_TIMEOUT).await??)
}
