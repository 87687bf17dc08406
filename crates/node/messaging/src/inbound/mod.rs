//! Receives messages from peers, with one task per inbound connection.
//!
//! A connection arrives directly or through a firewall bridge. Once the peer is authenticated and
//! within the connection limits, its protocol header decides whether [`link`] receives its messages
//! or the query server responds to it.

mod link;

use std::net::SocketAddr;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::poll_fn;
use quorate_identity::{CertificatePath, X500Name};
use quorate_runtime::listener::{Listener, Slots};
use quorate_runtime::simulation::Connections;
use quorate_runtime::{Shutdown, Tasks};
use rustls::ServerConfig;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;

use crate::broker::Broker;
use crate::context::Context;
use crate::forwarding::owner;
use crate::query::QueryServer;
use crate::transport::accept::{ServerStream, TlsListener, accept_tls, await_handshake};
use crate::transport::query_frame::QUERY_HEADER;
use crate::transport::{BoxStream, Stream};
use crate::tunnel::hub::Hub;
use crate::tunnel::node::{accept_client, report_handshake};

/// The source of inbound connections.
#[derive(Debug)]
pub(crate) enum Port {
    Tcp(Listener),
    Broker(Broker),
    Simulated(Connections),
}

/// Accepts peers, or bridges if the node is behind a firewall, until shutdown is requested.
pub(crate) async fn listen(
    context: Arc<Context>,
    port: Port,
    queries: Option<Arc<QueryServer>>,
    tasks: Tasks,
) {
    let acceptor = Acceptor {
        context: context.clone(),
        config: context.security.server_config(),
        pending: context.pending.clone(),
    };
    let shutdown = tasks.shutdown().clone();
    let serve = move |stream: ServerStream, path, from| {
        serve(context, queries, shutdown, stream, path, from)
    };
    acceptor.accept(port, tasks, serve).await;
}

/// Accepts the node's other instances on the forwarding port, until shutdown is requested.
pub(crate) async fn listen_for_instances(context: Arc<Context>, port: Port, tasks: Tasks) {
    let acceptor = Acceptor {
        context: context.clone(),
        config: context.security.peer_server_config(),
        pending: Slots::new(context.options.max_pending_handshakes),
    };
    let shutdown = tasks.shutdown().clone();
    // A bridge can complete the TLS handshake, so the next step needs a limit too.
    let greetings = Slots::new(context.options.max_pending_handshakes);
    let serve = move |stream, path, from: SocketAddr| {
        owner::serve(context, shutdown, greetings.acquire_for(from.ip()), stream, path, from)
    };
    acceptor.accept(port, tasks, serve).await;
}

/// Authenticates the clients of one port.
struct Acceptor {
    context: Arc<Context>,
    config: Arc<ServerConfig>,
    /// The connections whose TLS handshake is in progress.
    pending: Slots,
}

impl Acceptor {
    async fn accept<F: Future<Output = ()> + Send + 'static>(
        self,
        port: Port,
        tasks: Tasks,
        serve: impl FnOnce(ServerStream, CertificatePath, SocketAddr) -> F + Clone + Send + 'static,
    ) {
        match port {
            Port::Tcp(listener) => {
                let Self { context, config, pending } = self;
                let handshake_timeout = context.options.handshake_timeout;
                let listener = TlsListener { listener, config, pending, handshake_timeout };
                listener.serve(tasks, serve).await;
            }
            Port::Broker(broker) => {
                let mut streams = broker.listen(self.context.options.own_name.clone());
                self.accept_streams(poll_fn(|task| streams.poll_recv(task)), tasks, serve).await;
            }
            Port::Simulated(mut streams) => {
                self.accept_streams(poll_fn(|task| streams.poll_recv(task)), tasks, serve).await;
            }
        }
    }

    /// Serves the connections that do not come from a TCP port.
    async fn accept_streams<S: Stream + 'static, F: Future<Output = ()> + Send + 'static>(
        self,
        mut streams: impl futures::Stream<Item = (S, SocketAddr)> + Unpin,
        tasks: Tasks,
        serve: impl FnOnce(ServerStream, CertificatePath, SocketAddr) -> F + Clone + Send + 'static,
    ) {
        while let Some(Some((stream, from))) = tasks.shutdown().run(streams.next()).await {
            let slot = self.pending.acquire_for(from.ip());
            let limit = self.context.options.handshake_timeout;
            let handshake = accept_tls(self.config.clone().into(), stream);
            let serve = serve.clone();
            let shutdown = tasks.shutdown().clone();
            tasks.spawn(format!("stream from {from}"), async move {
                let client = await_handshake(slot, handshake, limit, from, &shutdown).await;
                if let Some((stream, path)) = client {
                    serve(stream, path, from).await;
                }
            });
        }
    }
}

/// Handles a connection from `bridge`. If it carries a peer, authenticates that peer, and returns
/// its stream, certificates and address.
async fn accept_forwarded(
    context: &Context,
    hub: &Arc<Hub>,
    stream: BoxStream,
    bridge: &X500Name,
    from: SocketAddr,
    shutdown: &Shutdown,
) -> Option<(BoxStream, CertificatePath, SocketAddr)> {
    let security = &context.security;
    let (stream, from) = accept_client(hub, security, stream, bridge, from, shutdown).await?;
    let acceptor = TlsAcceptor::from(security.peer_server_config());
    let handshake = async {
        let accepted = acceptor.accept(stream).into_fallible().await;
        // The firewall audits a rejection at a limited rate, so this kind keeps it out of the log.
        report_handshake(accepted.map(Into::into)).await.map_err(std::io::Error::other)
    };
    let slot = context.pending_forwarded.acquire_for(from.ip());
    let limit = context.options.handshake_timeout;
    let (stream, path) = await_handshake(slot, Box::pin(handshake), limit, from, shutdown).await?;
    Some((stream, path, from))
}

async fn serve(
    context: Arc<Context>,
    queries: Option<Arc<QueryServer>>,
    shutdown: Shutdown,
    stream: BoxStream,
    client: CertificatePath,
    from: SocketAddr,
) {
    let peer = match &context.bridges {
        Some(hub) => accept_forwarded(&context, hub, stream, client.name(), from, &shutdown).await,
        None => Some((stream, client, from)),
    };
    let Some((stream, path, from)) = peer else {
        return;
    };
    let name = path.name().clone();
    let mut stream = context.open.register(stream, path);
    let Some(_permit) = context.connections.try_acquire(&name) else {
        let peer = name;
        tracing::warn!(%from, %peer, "rejected a connection: the connection limit is reached");
        return;
    };
    let mut header = [0; QUERY_HEADER.len()];
    let reading = timeout(context.options.handshake_timeout, stream.read_exact(&mut header));
    let Some(Ok(Ok(_))) = shutdown.run(reading).await else {
        tracing::debug!(peer = %name, %from, "a connection sent no protocol header");
        return;
    };
    if header != QUERY_HEADER {
        link::serve(&context, &shutdown, stream, &header, name, from).await;
    } else if let Some(queries) = queries
        && let Some(Err(error)) = shutdown.run(queries.serve(stream, &name)).await
    {
        tracing::debug!(peer = %name, %from, "a query connection was closed: {error}");
    }
}
