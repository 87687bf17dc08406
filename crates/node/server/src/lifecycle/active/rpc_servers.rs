//! Opens the ports on which an active or read-only instance serves clients.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_node_api::logins::Logins;
use quorate_node_api::{
    ListenOptions, NodeOperations, RpcDispatcher, RpcOptions, RpcServer, Users, WebServer,
    new_dispatcher,
};
use quorate_runtime::{Tasks, Traces, in_use};

use crate::error::NodeError;
use crate::lifecycle::prepared::PreparedNode;

/// The addresses on which an active node listens.
#[derive(Debug, Clone)]
pub struct ListenAddresses {
    /// The address on which the node accepts connections from other nodes.
    pub p2p: SocketAddr,
    /// The address for gRPC clients, if configured.
    pub rpc: Option<SocketAddr>,
    /// The address for HTTP clients and health probes, if configured.
    pub web: Option<SocketAddr>,
}

/// Starts the gRPC and HTTP servers, each if configured. Returns their listen addresses and
/// their dispatcher.
pub(crate) async fn start_rpc_servers(
    prepared: &PreparedNode,
    operations: Arc<dyn NodeOperations>,
    traces: Traces,
    tasks: &Tasks,
) -> Result<(Option<SocketAddr>, Option<SocketAddr>, Arc<RpcDispatcher>), NodeError> {
    let configuration = &prepared.configuration;
    prepared.serving.set(&operations);
    let dispatcher = new_dispatcher(operations, rpc_options(prepared, traces)?);
    // Both servers carry the same passwords, so both use the same TLS configuration.
    let listen = |address: String| ListenOptions {
        trusted_proxies: configuration.rpc.trusted_proxies.clone(),
        ..ListenOptions::new(address, prepared.rpc_tls.as_ref().map(|tls| tls.config.clone()))
    };
    let mut rpc = None;
    if let Some(address) = &configuration.rpc.address {
        let options = listen(address.to_string());
        rpc = Some(in_use::retry_bind(|| RpcServer::bind(&options)).await?);
    }
    let address = rpc.as_ref().map(RpcServer::address);
    let mut web = None;
    if let Some(address) = &configuration.web_address {
        let options = listen(address.to_string());
        let server = in_use::retry_bind(|| WebServer::bind(&options)).await?;
        web = Some(server.address());
        let server = server.with_console(prepared.console.clone());
        server.serve(tasks, Arc::clone(&dispatcher));
    }
    if let Some(rpc) = rpc {
        rpc.serve(tasks, Arc::clone(&dispatcher));
    }
    Ok((address, web, dispatcher))
}

/// Lets users log in to the console. On the operations port, they can call only `operations`.
pub(crate) fn connect_console(
    prepared: &PreparedNode,
    operations: Arc<dyn NodeOperations>,
    tasks: &Tasks,
) -> Result<(), NodeError> {
    let Some(console) = &prepared.console else {
        return Ok(());
    };
    let options = rpc_options(prepared, Traces::disabled())?;
    let logins = Logins {
        key: prepared.login_key.clone(),
        users: options.users.clone(),
        oidc: options.oidc.clone(),
        store: prepared.store.clone(),
        is_read_only: prepared.configuration.read_only,
        clock: prepared.clock.clone(),
        entropy: prepared.entropy.clone(),
    };
    let dispatcher = Arc::new(RpcDispatcher::new(operations, options));
    console.connect(
        logins,
        prepared.rpc_tls.as_ref().map(|tls| &*tls.config),
        dispatcher,
        tasks.shutdown().clone(),
    );
    Ok(())
}

/// Shares the known logins with the node's other instances and later processes, if it has users.
pub(crate) fn share_known_logins(prepared: &PreparedNode, tasks: &Tasks) {
    let configuration = &prepared.configuration;
    if !configuration.rpc_users.is_empty() || prepared.oidc.is_some() {
        let known = prepared.known_logins.clone();
        let store = prepared.store.clone();
        let shutdown = tasks.shutdown().clone();
        let clock = prepared.clock.clone();
        let syncing = known.sync_until(store, clock, configuration.read_only, shutdown);
        tasks.spawn("known logins", syncing);
    }
}

fn rpc_options(prepared: &PreparedNode, traces: Traces) -> Result<RpcOptions, NodeError> {
    Ok(RpcOptions {
        users: Users::new(prepared.configuration.rpc_users.iter().cloned())?,
        known_logins: prepared.known_logins.clone(),
        oidc: prepared.oidc.clone(),
        legal_name: prepared.instance_info.legal_name.clone(),
        release: prepared.instance_info.release.clone(),
        traces,
        entropy: prepared.entropy.clone(),
        clock: prepared.clock.clone(),
    })
}
