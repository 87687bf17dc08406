//! Accepts TCP and TLS connections for the gRPC services.
//!
//! Unauthenticated clients can reach this code. A connection in its handshake costs a task and a
//! socket, so pending handshakes have a short timeout and their number is limited. At the limit,
//! the oldest pending handshake is dropped. Load balancer probes, which connect and close without
//! sending data, are logged only at debug level. Every request carries a [`Peer`] extension that
//! identifies the client.
//!
//! An orderer has one [`Listener`] for all services, and optionally a second one dedicated to the
//! cluster service.

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_fabric::config::duration::GoDuration;
use quorate_identity::mutual_tls::{CertificateSummary, ServerTls, failure_text};
use quorate_orderer_admin::grpc::{MAX_FRAME_BYTES, ReadAheadStream};
use quorate_runtime::Tasks;
use quorate_runtime::listener::{self, Slots};
use quorate_runtime::metrics::IntCounter;
use quorate_runtime::telemetry::LogLimiter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::rejection::linger;
use crate::metrics::Grpc;

/// The maximum number of open connections per listener.
pub const MAX_CONNECTIONS: usize = 16_384;
/// The maximum number of unfinished handshakes per listener.
pub const MAX_PENDING_HANDSHAKES: usize = 512;
/// The maximum number of HTTP/2 streams per connection. Orderers open two streams for each channel
/// that they share.
pub const MAX_STREAMS: u32 = 16_384;
/// The HTTP/2 flow control window of one stream, in bytes.
pub const STREAM_WINDOW: u32 = 1024 * 1024;
/// The HTTP/2 flow control window shared by all streams of one connection, in bytes.
pub const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// How long open calls may continue after shutdown is requested.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of established connections waiting to be picked up by the gRPC server.
const ACCEPT_QUEUE_CAPACITY: usize = 64;

/// The log target for handshakes, named after the corresponding Fabric logger.
const LOG_TARGET: &str = "core.comm";

/// The settings of one gRPC listener.
#[derive(Clone)]
pub struct ListenerOptions {
    /// The server name in log lines. Fabric uses `Orderer` for both of its listeners.
    pub server: String,
    /// The TLS configuration, or `None` for plain TCP.
    pub tls: Option<ServerTls>,
    /// The timeout for a new connection's handshake.
    pub handshake_timeout: Duration,
    /// The interval between keepalive pings to an idle client, or `None` to disable pings.
    pub keepalive_interval: Option<Duration>,
    /// How long to wait for the response to a keepalive ping.
    pub keepalive_timeout: Duration,
    /// The maximum number of open connections. Defaults to [`MAX_CONNECTIONS`].
    pub max_connections: usize,
    /// The maximum number of unfinished handshakes. Defaults to [`MAX_PENDING_HANDSHAKES`].
    pub max_pending_handshakes: usize,
}

impl Default for ListenerOptions {
    fn default() -> Self {
        Self {
            server: "Orderer".to_owned(),
            tls: None,
            handshake_timeout: Duration::from_secs(5),
            keepalive_interval: Some(Duration::from_secs(2 * 60 * 60)),
            keepalive_timeout: Duration::from_secs(20),
            max_connections: MAX_CONNECTIONS,
            max_pending_handshakes: MAX_PENDING_HANDSHAKES,
        }
    }
}

/// The remote end of a connection. Attached to every gRPC request as an extension.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's socket address.
    pub address: SocketAddr,
    /// The TLS certificate that the client presented, if any.
    pub certificate: Option<Arc<PeerCertificate>>,
}

/// A client's TLS certificate. The client has proved that it holds the private key. Whether the
/// issuer was verified depends on the listener's TLS configuration.
#[derive(Debug)]
pub struct PeerCertificate {
    /// The client's TLS certificate, in DER.
    pub der: Bytes,
    /// The public key, common name and expiry time of the client's TLS certificate.
    pub info: CertificateSummary,
}

/// An error from binding a listener's address.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot listen on {address}; check that the port is free and that the address belongs to \
     this host"
)]
pub struct ListenError {
    /// The address that could not be bound.
    pub address: String,
    /// The I/O error from binding the address.
    pub source: io::Error,
}

/// A bound gRPC port that is not serving requests yet.
pub struct Listener {
    socket: listener::Listener,
    options: ListenerOptions,
}

impl Listener {
    /// Binds `address` (`host:port`). The operating system queues incoming connections from this
    /// point on.
    ///
    /// # Errors
    /// Returns an error if the address cannot be bound.
    pub async fn bind(address: &str, options: ListenerOptions) -> Result<Self, ListenError> {
        match listener::Listener::bind("gRPC server", address).await {
            Ok(socket) => Ok(Self { socket, options }),
            Err(error) => Err(ListenError { address: error.address, source: error.source }),
        }
    }

    /// Returns the bound address, including the assigned port if port 0 was requested.
    pub fn address(&self) -> SocketAddr {
        self.socket.address()
    }

    /// Accepts and immediately closes every connection, until the future is dropped.
    ///
    /// The orderer uses this while it replicates its channels at startup, so that clients,
    /// including the orderer itself, try another orderer without waiting for a timeout.
    pub async fn reject_connections(&self) -> ! {
        self.socket.reject_connections().await
    }

    /// Serves `routes` until `tasks` shut down. Open calls then have [`DRAIN_TIMEOUT`] to finish.
    pub fn serve(self, routes: Routes, metrics: &Grpc, tasks: &Tasks) {
        let (accepted, incoming) = mpsc::channel(ACCEPT_QUEUE_CAPACITY);
        let force_close = CancellationToken::new();
        let name = self.address();
        let mut server = Server::builder()
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_frame_size(MAX_FRAME_BYTES)
            .http2_keepalive_interval(self.options.keepalive_interval)
            .http2_keepalive_timeout(Some(self.options.keepalive_timeout));
        let acceptor = Arc::new(Acceptor {
            options: self.options,
            accepted,
            force_close: force_close.clone(),
            connections: Arc::default(),
            failed_handshakes: LogLimiter::default(),
            opened: metrics.conn_opened.clone(),
            closed: metrics.conn_closed.clone(),
        });
        let accepting = accept(self.socket, acceptor, tasks.clone());
        tasks.spawn(format!("accept on {name}"), accepting);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn(format!("serve on {name}"), async move {
            let incoming = ReceiverStream::new(incoming);
            let router = server.add_routes(routes);
            let serving = router.serve_with_incoming_shutdown(incoming, shutdown.requested());
            let drain_deadline = async {
                shutdown.requested().await;
                sleep(DRAIN_TIMEOUT).await;
            };
            let outcome = tokio::select! {
                outcome = serving => outcome,
                () = drain_deadline => Ok(()),
            };
            // Deliver and Step streams never end by themselves, so close their connections.
            force_close.cancel();
            outcome
        });
    }
}

/// The state shared by the accept loop and the handshake tasks.
struct Acceptor {
    options: ListenerOptions,
    accepted: mpsc::Sender<io::Result<Connection>>,
    force_close: CancellationToken,
    connections: Arc<AtomicUsize>,
    failed_handshakes: LogLimiter,
    opened: IntCounter,
    closed: IntCounter,
}

async fn accept(socket: listener::Listener, acceptor: Arc<Acceptor>, tasks: Tasks) {
    let pending = Slots::new(acceptor.options.max_pending_handshakes);
    let shutdown = tasks.shutdown().clone();
    let admit = move |tcp, from: SocketAddr| {
        let acceptor = acceptor.clone();
        let shutdown = shutdown.clone();
        let slot = pending.acquire_for(from.ip());
        Some(async move {
            let handshake = slot.run(Box::pin(acceptor.establish(tcp, from)));
            if let Some(Err(_)) = shutdown.run(handshake).await {
                tracing::debug!(
                    target: LOG_TARGET, remoteaddress = %from,
                    "connection dropped: too many pending handshakes, and its client has the most"
                );
            }
        })
    };
    socket.serve(tasks, admit).await;
}

impl Acceptor {
    /// Performs the handshake and passes the connection to the gRPC server. Dropping the future
    /// closes the connection.
    async fn establish(&self, tcp: TcpStream, from: SocketAddr) {
        match timeout(self.options.handshake_timeout, self.handshake(tcp, from)).await {
            Ok(Some(connection)) => {
                // Sending fails only after the server has stopped, which closes the connection.
                let _ = self.accepted.send(Ok(connection)).await;
            }
            Ok(None) => {}
            Err(_) => {
                tracing::debug!(target: LOG_TARGET, remoteaddress = %from,
                    "connection dropped: the handshake timed out")
            }
        }
    }

    async fn handshake(&self, tcp: TcpStream, address: SocketAddr) -> Option<Connection> {
        tcp.set_nodelay(true).ok()?;
        let Some(tls) = &self.options.tls else {
            return self.admit_connection(Either::Left(tcp), address, None);
        };
        // Load balancer probes send no data, and must not be logged as failed handshakes.
        if matches!(tcp.peek(&mut [0]).await, Ok(0) | Err(_)) {
            tracing::debug!(target: LOG_TARGET, remoteaddress = %address,
                "connection closed before sending any data");
            return None;
        }
        let started = Instant::now();
        let (config, rejection) = tls.handshake_config();
        let handshake = TlsAcceptor::from(config).accept(ReadAheadStream::new(tcp));
        match handshake.into_fallible().await {
            Ok(stream) => {
                let presented = stream.get_ref().1.peer_certificates().unwrap_or_default();
                let certificate = presented.first().and_then(|der| PeerCertificate::parse(der));
                tracing::debug!(target: LOG_TARGET,
                    server = %self.options.server, remoteaddress = %address,
                    "Server TLS handshake completed in {}", GoDuration::from(started.elapsed()));
                self.admit_connection(Either::Right(Box::new(stream)), address, certificate)
            }
            Err((error, stream)) => {
                if let Some(suppressed) = self.failed_handshakes.admit() {
                    tracing::error!(
                        target: LOG_TARGET,
                        server = %self.options.server,
                        remoteaddress = %address,
                        "Server TLS handshake failed in {} with error {}{suppressed}",
                        GoDuration::from(started.elapsed()),
                        failure_text(&error, &rejection)
                    );
                }
                linger(stream).await;
                None
            }
        }
    }

    fn admit_connection(
        &self,
        stream: ServerStream,
        address: SocketAddr,
        certificate: Option<Arc<PeerCertificate>>,
    ) -> Option<Connection> {
        let permit =
            ConnectionPermit { connections: self.connections.clone(), closed: self.closed.clone() };
        self.opened.inc();
        if self.connections.fetch_add(1, Ordering::AcqRel) >= self.options.max_connections {
            tracing::warn!(target: LOG_TARGET, remoteaddress = %address,
                "connection rejected: the limit of {} connections is reached",
                self.options.max_connections);
            return None;
        }
        Some(Connection {
            stream,
            peer: Peer { address, certificate },
            force_close: Box::pin(self.force_close.clone().cancelled_owned()),
            _permit: permit,
        })
    }
}

impl PeerCertificate {
    fn parse(der: &[u8]) -> Option<Arc<Self>> {
        // The TLS handshake has already parsed this certificate successfully.
        let info = CertificateSummary::parse(der).ok()?;
        let der = Bytes::copy_from_slice(der);
        Some(Arc::new(Self { der, info }))
    }
}

/// Counts one open connection against the listener's limit until it is dropped.
struct ConnectionPermit {
    connections: Arc<AtomicUsize>,
    closed: IntCounter,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.connections.fetch_sub(1, Ordering::AcqRel);
        self.closed.inc();
    }
}

/// A plain TCP stream or a TLS stream.
type ServerStream = Either<TcpStream, Box<tokio_rustls::server::TlsStream<ReadAheadStream>>>;

/// An accepted connection. Reads return end-of-file once the listener has stopped.
struct Connection {
    stream: ServerStream,
    peer: Peer,
    force_close: Pin<Box<WaitForCancellationFutureOwned>>,
    _permit: ConnectionPermit,
}

impl Connected for Connection {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.peer.clone()
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.force_close.as_mut().poll(cx).is_ready() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    // Without vectored writes, each HTTP/2 frame header would be sent in a separate packet.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
