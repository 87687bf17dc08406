//! Accepts connections for the gRPC and HTTP servers, with TLS if configured.
//!
//! The number of connections is limited, and unauthenticated connections are evicted to admit new
//! ones. Slow handshakes and clients that stop reading time out. A load balancer's plain TCP probe
//! is cheap and causes no warning in the log.

use std::collections::VecDeque;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use quorate_runtime::Tasks;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::access;

/// The default for [`ListenOptions::max_connections`].
const MAX_CONNECTIONS: usize = 1024;
/// The default for [`ListenOptions::unread_timeout`].
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unauthenticated connection may take to close gracefully when the server stops.
const UNAUTHENTICATED_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay after a failed `accept`, which means that the process has run out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The address, TLS configuration and connection limits of a server.
#[derive(Clone)]
pub struct ListenOptions {
    /// The address to bind, as `host:port`. Port 0 selects a free port.
    pub address: String,
    /// The TLS configuration, with the server's certificate and client authentication policy.
    /// `None` disables TLS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The maximum number of open connections, including those in the TLS handshake. At the limit,
    /// a new connection evicts the oldest unauthenticated one.
    pub max_connections: usize,
    /// How long a client may leave sent data unread before its connection is closed.
    pub unread_timeout: Duration,
}

impl ListenOptions {
    /// Creates options with the node's default limits.
    pub fn new(address: impl Into<String>, tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        Self {
            address: address.into(),
            tls,
            max_connections: MAX_CONNECTIONS,
            unread_timeout: UNREAD_TIMEOUT,
        }
    }
}

/// An error returned when a server cannot bind its port.
#[derive(Debug, thiserror::Error)]
#[error("the {endpoint} cannot listen on {address}")]
pub struct BindError {
    /// The name of the server that tried to bind.
    pub endpoint: &'static str,
    /// The configured listen address.
    pub address: String,
    /// The underlying I/O error.
    #[source]
    pub source: io::Error,
}

/// A bound TCP listener with its TLS acceptor and connection limit.
pub(super) struct Listener {
    listener: TcpListener,
    address: SocketAddr,
    tls: Option<TlsAcceptor>,
    slots: ConnectionSlots,
}

/// The open connections of a listener, oldest first.
///
/// New connections evict old ones instead of waiting for a free slot. Otherwise, anyone who can
/// reach the port could lock out all other clients. A timeout would not help, because an attacker
/// can keep reconnecting.
struct ConnectionSlots {
    capacity: usize,
    /// Each connection with the sender that evicts it. A connection that has closed has dropped the
    /// receiver.
    occupied: VecDeque<(access::Connection, oneshot::Sender<()>)>,
}

impl ConnectionSlots {
    /// Reserves a slot for `connection`, and returns a receiver that fires if the connection is
    /// evicted.
    ///
    /// Returns `None` if authenticated connections occupy all slots, because those are never
    /// evicted.
    fn acquire(&mut self, connection: &access::Connection) -> Option<oneshot::Receiver<()>> {
        if self.occupied.len() >= self.capacity {
            self.occupied.retain(|(_, eviction)| !eviction.is_closed());
        }
        if self.occupied.len() >= self.capacity {
            let mut occupied = self.occupied.iter();
            let unauthenticated =
                occupied.position(|(connection, _)| !connection.has_logged_in())?;
            let (_, eviction) = self.occupied.remove(unauthenticated)?;
            // Sending fails only if the connection has just closed.
            let _ = eviction.send(());
        }
        let (eviction, evicted) = oneshot::channel();
        self.occupied.push_back((connection.clone(), eviction));
        Some(evicted)
    }
}

/// The byte stream of a connection, with or without TLS.
pub(super) trait IoStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> IoStream for T {}

impl Listener {
    /// Binds the port. `protocols` are the ALPN protocols that TLS may negotiate.
    pub(super) async fn open(
        endpoint: &'static str,
        options: &ListenOptions,
        protocols: &[&[u8]],
    ) -> Result<Self, BindError> {
        let bind_error = |source| BindError {
            endpoint,
            address: options.address.clone(),
            source,
        };
        let listener = TcpListener::bind(&options.address)
            .await
            .map_err(bind_error)?;
        // Accepted connections inherit this option. The kernel starts the timer when the client's
        // receive window is full.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&listener)
            .set_tcp_user_timeout(Some(options.unread_timeout))
            .map_err(bind_error)?;
        let address = listener.local_addr().map_err(bind_error)?;
        let tls = options.tls.as_ref().map(|config| {
            let mut config = rustls::ServerConfig::clone(config);
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            TlsAcceptor::from(Arc::new(config))
        });
        Ok(Self {
            listener,
            address,
            tls,
            slots: ConnectionSlots {
                capacity: options.max_connections,
                occupied: VecDeque::new(),
            },
        })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Serves connections until `tasks` is stopped. Requests in progress may then finish within the
    /// stop timeout.
    ///
    /// `serve_http` runs the HTTP protocol on one connection's byte stream.
    pub(super) fn serve<C>(
        mut self,
        tasks: &Tasks,
        serve_http: impl Fn(Box<dyn IoStream>, access::Connection) -> C + Clone + Send + 'static,
    ) where
        C: GracefulConnection<Error = hyper::Error> + Send + 'static,
    {
        let owner = tasks.clone();
        // The accept loop has no work to finish, so it exits as soon as shutdown is requested.
        tasks.spawn_essential("accept", async move {
            let shutdown = owner.shutdown().clone();
            loop {
                let accepted = tokio::select! {
                    () = shutdown.requested() => return,
                    accepted = self.listener.accept() => accepted,
                };
                let (stream, peer) = match accepted {
                    Ok(accepted) => accepted,
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        sleep(ACCEPT_BACKOFF).await;
                        continue;
                    }
                };
                let connection = access::Connection::new(peer);
                let Some(eviction) = self.slots.acquire(&connection) else {
                    let limit = self.slots.capacity;
                    tracing::warn!(%peer, limit, "connection rejected: limit reached, and all open connections are \
                         authenticated");
                    continue;
                };
                let tls = self.tls.clone();
                let handling = handle_connection(stream, connection, tls, serve_http.clone(), owner.clone());
                owner.spawn(format!("connection from {peer}"), async move {
                    let result = tokio::select! {
                        result = handling => result,
                        // A receive error only means that the accept loop has exited.
                        Ok(()) = eviction => Err("evicted to admit a new connection".into()),
                    };
                    if let Err(error) = result {
                        // Probes and disconnected clients are normal, so log at debug level.
                        tracing::debug!(%peer, %error, "a connection closed early");
                    }
                });
            }
        });
    }
}

/// Serves one connection from its handshake until it closes. Holding `owner` keeps the task group
/// alive while it has connections.
async fn handle_connection<C>(
    stream: TcpStream,
    connection: access::Connection,
    tls: Option<TlsAcceptor>,
    serve_http: impl FnOnce(Box<dyn IoStream>, access::Connection) -> C,
    owner: Tasks,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    C: GracefulConnection<Error = hyper::Error>,
{
    let shutdown = owner.shutdown();
    let stream = tokio::select! {
        () = shutdown.requested() => return Ok(()),
        established = handshake(stream, tls.as_ref()) => established?,
    };
    let mut serving = pin!(serve_http(stream, connection.clone()));
    tokio::select! {
        result = serving.as_mut() => return Ok(result?),
        () = shutdown.requested() => {}
    }
    // HTTP/2's GOAWAY frame identifies the requests that were not accepted, so none is lost.
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        result = serving.as_mut() => Ok(result?),
        () = sleep(UNAUTHENTICATED_CLOSE_TIMEOUT), if !connection.has_logged_in() => Ok(()),
    }
}

async fn handshake(stream: TcpStream, tls: Option<&TlsAcceptor>) -> io::Result<Box<dyn IoStream>> {
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
    Ok(Box::new(stream))
}
