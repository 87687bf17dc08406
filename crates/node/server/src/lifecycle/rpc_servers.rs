//! Opens the ports on which an active or read-only instance serves clients.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_runtime::{Tasks, Traces, in_use};

use super::prepared::PreparedNode;
use crate::api::{
    ListenOptions, NodeOperations, RpcDispatcher, RpcOptions, RpcServer, Users, WebServer,
    new_dispatcher,
};
use crate::error::NodeError;

/// The addresses on which an active node listens.
#[derive(Debug, Clone)]
pub struct ListenAddresses {
    /// The address on which the node accepts connections from other nodes.
    pub p2p: SocketAddr,
    /// The address for gRPC clients.
    pub rpc: SocketAddr,
    /// The address for HTTP clients and health probes, if configured.
    pub web: Option<SocketAddr>,
}

/// Starts the gRPC server and, if configured, the HTTP server. Returns their listen addresses and
/// their dispatcher.
pub(super) async fn start_rpc_servers(
    prepared: &PreparedNode,
    operations: Arc<dyn NodeOperations>,
    traces: Traces,
    tasks: &Tasks,
) -> Result<(SocketAddr, Option<SocketAddr>, Arc<RpcDispatcher>), NodeError> {
    let configuration = &prepared.configuration;
    let options = RpcOptions {
        users: Users::new(configuration.rpc_users.iter().cloned())?,
        legal_name: prepared.instance_info.legal_name.clone(),
        release: prepared.instance_info.release.clone(),
        traces,
        entropy: prepared.entropy.clone(),
        clock: prepared.clock.clone(),
    };
    let dispatcher = new_dispatcher(operations, options);
    // Both servers carry the same passwords, so both use the same TLS configuration.
    let listen = |address: String| ListenOptions::new(address, prepared.rpc_tls.clone());
    let options = listen(configuration.rpc.address.to_string());
    let rpc = in_use::retry_bind(|| RpcServer::bind(&options)).await?;
    let address = rpc.address();
    let mut web = None;
    if let Some(address) = &configuration.web_address {
        let options = listen(address.to_string());
        let server = in_use::retry_bind(|| WebServer::bind(&options)).await?;
        web = Some(server.address());
        server.serve(tasks, Arc::clone(&dispatcher));
    }
    rpc.serve(tasks, Arc::clone(&dispatcher));
    Ok((address, web, dispatcher))
}
