//! `quorate node ping`: makes the running instance check its peers or notaries.

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use quorate_rpc::api::PingResult;
use quorate_rpc::control::ControlClient;

use super::configuration::NodeLocation;
use super::control::{CONTROL_TIMEOUT, query_node};
use crate::exit::Exit;

#[derive(Args)]
pub(super) struct Arguments {
    /// Legal name or organisation of the peer or notary [default: all]
    name: Option<String>,
    /// Request a signature from each notary worker, instead of a response from each peer
    #[arg(long)]
    notary: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: Arguments, location: &NodeLocation) -> Result<ExitCode> {
    location.expect_no_file()?;
    let json = arguments.json;
    let results = match request(arguments, location).await {
        Ok(results) => results,
        Err(error) => return Ok(Exit::Incomplete.report(error.as_ref())),
    };
    let passed = results.iter().filter(|result| result.failure.is_none()).count();
    let total = results.len();
    if json {
        crate::print_json(&Vec::from_iter(results.iter().map(to_json)))?;
        return Ok(crate::exit_code(passed == total));
    }
    for result in &results {
        let node = &result.node;
        let millis = result.elapsed.as_secs_f64() * 1_000.0;
        match (&result.failure, &result.notary) {
            (Some(reason), _) => show!("FAILED  {node}: {reason}"),
            (None, Some(notary)) => show!("OK      {node}: signed as {notary} in {millis:.1} ms"),
            (None, None) => show!("OK      {node}: responded in {millis:.1} ms"),
        }
    }
    show!("{passed} of {total} succeeded");
    Ok(crate::exit_code(passed == total))
}

fn to_json(result: &PingResult) -> serde_json::Value {
    serde_json::json!({
        "node": result.node,
        "notary": result.notary,
        "ok": result.failure.is_none(),
        "elapsedMillis": result.elapsed.as_secs_f64() * 1_000.0,
        "failure": result.failure,
    })
}

async fn request(arguments: Arguments, location: &NodeLocation) -> Result<Vec<PingResult>> {
    let node = ControlClient::new(&location.base_dir()?);
    Ok(query_node(node.ping(arguments.name, arguments.notary), CONTROL_TIMEOUT).await??)
}
