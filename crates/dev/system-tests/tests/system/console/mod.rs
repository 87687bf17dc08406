//! The web consoles. `browser` drives Chromium, and the other modules use plain HTTP requests.

mod browser;
mod client;
mod failover;
mod flows;
mod ledger;
mod login;
mod orderer;
mod overview;

use anyhow::Result;
use quorate_devtools::local_network::RPC_USER;

use self::client::ConsoleClient;

/// Adds a read-only user to `node.conf`. Its name and password are `viewer`.
const VIEWER: &str = r#"rpcUsers += { user = viewer, password = viewer, permissions = [
    "InvokeRpc:net.corda.core.messaging.CordaRPCOps#READ_ONLY",
    "InvokeRpc:net.corda.client.rpc.proxy.NodeFlowStatusRpcOps#READ_ONLY" ] }"#;

/// Logs in as the user who has all permissions.
async fn log_in(port: u16) -> Result<ConsoleClient> {
    ConsoleClient::log_in(port, RPC_USER, RPC_USER).await
}

/// Returns the HTML of a page, as the user who has all permissions sees it.
pub(crate) async fn page(port: u16, page: &str) -> Result<String> {
    log_in(port).await?.page(page).await
}
