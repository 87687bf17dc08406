//! Receives messages from peers, with one task per inbound connection.
//!
//! A connection arrives directly or through a firewall bridge. Once the peer is authenticated and
//! within the connection limits, [`link`] receives its messages.

mod link;

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_identity::X500Name;
use quorate_runtime::listener::Listener;
use quorate_runtime::{Shutdown, Tasks};

use crate::context::Context;
use crate::transport::BoxStream;
use crate::transport::accept::TlsListener;
use crate::tunnel::node::accept_peer;

/// Accepts peers, or bridges if the node is behind a firewall, until shutdown is requested.
pub(crate) async fn listen(context: Arc<Context>, listener: Listener, tasks: Tasks) {
    let listener = TlsListener {
        listener,
        config: context.security.server_config(),
        pending: context.pending.clone(),
        handshake_timeout: context.options.handshake_timeout,
    };
    let shutdown = tasks.shutdown().clone();
    let serve = move |stream, name, from| serve(context, shutdown, stream, name, from);
    listener.serve(tasks, serve).await;
}

async fn serve(
    context: Arc<Context>,
    shutdown: Shutdown,
    stream: BoxStream,
    name: X500Name,
    from: SocketAddr,
) {
    let peer = match &context.bridges {
        Some(hub) => accept_peer(hub, &context.security, stream, &name, from, &shutdown).await,
        None => Some((stream, name, from)),
    };
    let Some((stream, name, from)) = peer else {
        return;
    };
    let Some(_permit) = context.connections.try_acquire(&name) else {
        let peer = name;
        tracing::warn!(%from, %peer, "rejected a connection: the connection limit is reached");
        return;
    };
    link::serve(&context, &shutdown, stream, name, from).await;
}
