//! Accepts connections for the gRPC and HTTP servers, with TLS if configured.
//!
//! The number of connections is limited, and `shares` chooses one to close for a new
//! one. Slow handshakes, clients that do not log in and clients that stop reading time out. A load
//! balancer's plain TCP probe is cheap and causes no warning in the log.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::server::graceful::GracefulConnection;
use ipnet::IpNet;
use proxy_header::{ParseConfig, ProxyHeader};
use quorate_identity::SecureHash;
use quorate_runtime::Tasks;
use quorate_runtime::listener::{self, BindError, Slot, Slots};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;

use super::access;
use super::known_logins::KnownLogins;
use super::shares::{Client, connection_to_evict};

/// The default for [`ListenOptions::max_connections`].
const MAX_CONNECTIONS: usize = 1024;
/// The default for [`ListenOptions::unread_timeout`].
const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The default for [`ListenOptions::login_timeout`].
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a PROXY protocol header, including its extensions.
const MAX_PROXY_HEADER_BYTES: u64 = 4096;
/// How long an unauthenticated connection may take to close gracefully.
const UNAUTHENTICATED_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The address, TLS configuration and connection limits of a node's gRPC or HTTP server.
#[derive(Clone)]
pub struct ListenOptions {
    /// The address to bind, as `host:port`. Port 0 selects a free port.
    pub address: String,
    /// The TLS configuration, with the server's certificate and client authentication policy.
    /// `None` disables TLS.
    pub tls: Option<Arc<rustls::ServerConfig>>,
    /// The networks whose connections may name the client's address with the PROXY protocol.
    pub trusted_proxies: Vec<IpNet>,
    /// The maximum number of open connections, including those in the TLS handshake. At the limit,
    /// a new connection evicts one from the busiest user, network and address.
    pub max_connections: usize,
    /// How long a client may leave sent data unread before its connection is closed.
    pub unread_timeout: Duration,
    /// How long a connection may stay unauthenticated after its handshake before it is closed. A
    /// login that is in progress by then is completed first.
    pub login_timeout: Duration,
}

impl ListenOptions {
    /// Creates options with the node's default limits.
    pub fn new(address: impl Into<String>, tls: Option<Arc<rustls::ServerConfig>>) -> Self {
        Self {
            address: address.into(),
            tls,
            trusted_proxies: Vec::new(),
            max_connections: MAX_CONNECTIONS,
            unread_timeout: UNREAD_TIMEOUT,
            login_timeout: LOGIN_TIMEOUT,
        }
    }
}

/// A bound TCP listener with its TLS acceptor and connection limit.
pub(crate) struct Listener {
    listener: listener::Listener,
    tls: Option<TlsAcceptor>,
    admission: Admission,
    login_timeout: Duration,
}

/// The connection limit and the trusted proxies of a port on which users log in.
pub(crate) struct Admission {
    slots: Slots<access::Connection>,
    trusted_proxies: Vec<IpNet>,
}

/// An admitted connection from which nothing has been read.
pub(crate) struct Admitted {
    stream: TcpStream,
    is_proxy: bool,
    connection: access::Connection,
}

impl Admission {
    pub(crate) fn new(max_connections: usize, trusted_proxies: Vec<IpNet>) -> Self {
        Self { slots: Slots::new(max_connections), trusted_proxies }
    }

    /// Admits a connection, and evicts another if the port is full.
    pub(crate) fn admit(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        known: KnownLogins,
    ) -> (Slot<access::Connection>, Admitted) {
        let address = peer.ip().to_canonical();
        let is_proxy = self.trusted_proxies.iter().any(|network| network.contains(&address));
        let connection = access::Connection::new(peer, known);
        if is_proxy {
            connection.set_trusted_proxy();
        }
        let slot = self.slots.acquire_evicting(connection.clone(), |open| {
            connection_to_evict(&Vec::from_iter(open.into_iter().map(access::Connection::holder)))
        });
        (slot, Admitted { stream, is_proxy, connection })
    }
}

impl Admitted {
    /// Reads a trusted proxy's header. Returns the rest of the stream, and the connection's state.
    pub(crate) async fn open(self) -> io::Result<(Box<dyn IoStream>, access::Connection)> {
        let Self { stream, is_proxy, mut connection } = self;
        stream.set_nodelay(true)?;
        let stream: Box<dyn IoStream> = match is_proxy {
            true => {
                timeout(HANDSHAKE_TIMEOUT, read_proxy_header(stream, &mut connection)).await??
            }
            false => Box::new(stream),
        };
        Ok((stream, connection))
    }
}

/// The byte stream of a connection, with or without TLS.
pub(crate) trait IoStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> IoStream for T {}

impl Listener {
    /// Binds the port. `protocols` are the ALPN protocols that TLS may negotiate.
    pub(crate) async fn open(
        endpoint: &'static str,
        options: &ListenOptions,
        protocols: &[&[u8]],
    ) -> Result<Self, BindError> {
        let listener = listener::Listener::bind(endpoint, &options.address).await?;
        // Accepted connections inherit this option. The kernel starts the timer when the client's
        // receive window is full.
        #[cfg(target_os = "linux")]
        socket2::SockRef::from(&listener)
            .set_tcp_user_timeout(Some(options.unread_timeout))
            .map_err(|source| BindError { endpoint, address: options.address.clone(), source })?;
        let tls = options.tls.as_ref().map(|config| tls_acceptor(config, protocols));
        Ok(Self {
            listener,
            tls,
            admission: Admission::new(options.max_connections, options.trusted_proxies.clone()),
            login_timeout: options.login_timeout,
        })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    /// Serves connections until `tasks` is stopped. Requests in progress may then finish within the
    /// stop timeout.
    ///
    /// `serve_http` runs the HTTP protocol on one connection's byte stream.
    pub(crate) fn serve<C>(
        self,
        tasks: &Tasks,
        known: KnownLogins,
        serve_http: impl Fn(Box<dyn IoStream>, access::Connection) -> C + Clone + Send + 'static,
    ) where
        C: GracefulConnection<Error = hyper::Error> + Send + 'static,
    {
        let owner = tasks.clone();
        let admit = move |stream, peer: SocketAddr| {
            let (slot, admitted) = self.admission.admit(stream, peer, known.clone());
            let tls = self.tls.clone();
            let serve_http = serve_http.clone();
            let owner = owner.clone();
            let login_timeout = self.login_timeout;
            let handling = handle_connection(admitted, tls, login_timeout, serve_http, owner);
            let handling = Box::pin(handling);
            Some(async move {
                let result = slot.run(handling).await;
                if let Err(error) = result.unwrap_or_else(|evicted| Err(evicted.into())) {
                    // Probes and disconnected clients are normal, so log at debug level.
                    tracing::debug!(%peer, %error, "a connection closed early");
                }
            })
        };
        tasks.spawn_essential("accept", self.listener.serve(tasks.clone(), admit));
    }
}

/// Serves one connection from its handshake until it closes. Holding `owner` keeps the task group
/// alive while it has connections.
async fn handle_connection<C>(
    admitted: Admitted,
    tls: Option<TlsAcceptor>,
    login_timeout: Duration,
    serve_http: impl FnOnce(Box<dyn IoStream>, access::Connection) -> C,
    owner: Tasks,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    C: GracefulConnection<Error = hyper::Error>,
{
    let shutdown = owner.shutdown();
    let establishing = async {
        let (stream, mut connection) = admitted.open().await?;
        let stream = handshake(stream, tls.as_ref(), &mut connection).await?;
        io::Result::Ok((stream, connection))
    };
    let (stream, connection) = tokio::select! {
        () = shutdown.requested() => return Ok(()),
        established = establishing => established?,
    };
    let mut serving = pin!(serve_http(stream, connection.clone()));
    let login_period = async {
        sleep(login_timeout).await;
        connection.finish_logins().await;
    };
    tokio::select! {
        result = serving.as_mut() => return Ok(result?),
        () = shutdown.requested() => {}
        () = unauthenticated_after(login_period, &connection) => {}
    }
    // HTTP/2's GOAWAY frame identifies the requests that were not accepted, so none is lost.
    serving.as_mut().graceful_shutdown();
    tokio::select! {
        result = serving.as_mut() => Ok(result?),
        () = unauthenticated_after(sleep(UNAUTHENTICATED_CLOSE_TIMEOUT), &connection) => Ok(()),
    }
}

/// Completes after `delay` if no user has logged in on the connection by then, and otherwise never.
async fn unauthenticated_after(delay: impl Future<Output = ()>, connection: &access::Connection) {
    delay.await;
    if connection.has_logged_in() {
        std::future::pending::<()>().await;
    }
}

/// Returns an acceptor that may negotiate these ALPN protocols.
pub(crate) fn tls_acceptor(config: &rustls::ServerConfig, protocols: &[&[u8]]) -> TlsAcceptor {
    let mut config = config.clone();
    config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
    TlsAcceptor::from(Arc::new(config))
}

/// Performs the TLS handshake if `tls` is given, and records its result in `connection`.
pub(crate) async fn handshake(
    stream: Box<dyn IoStream>,
    tls: Option<&TlsAcceptor>,
    connection: &mut access::Connection,
) -> io::Result<Box<dyn IoStream>> {
    let Some(tls) = tls else {
        return Ok(stream);
    };
    let stream = timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await??;
    connection.is_tls = true;
    if let Some([leaf, ..]) = stream.get_ref().1.peer_certificates() {
        connection.set_source(Client::Certificate(SecureHash::sha256(&leaf[..])));
    }
    Ok(Box::new(stream))
}

/// Reads a PROXY protocol header of version 1 or 2, and returns the rest of the stream.
///
/// The header is optional, so that probes and other clients on a proxy's host can connect. TLS or
/// HTTP rejects a malformed header.
async fn read_proxy_header(
    stream: TcpStream,
    connection: &mut access::Connection,
) -> io::Result<Box<dyn IoStream>> {
    let (reader, writer) = stream.into_split();
    let mut reader = reader.take(MAX_PROXY_HEADER_BYTES);
    let mut received = Vec::new();
    let header_bytes = loop {
        if reader.read_buf(&mut received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match ProxyHeader::parse(&received, ParseConfig::default()) {
            Ok((header, bytes)) => {
                if let Some(address) = header.proxied_address() {
                    connection.peer = quorate_runtime::net::canonical(address.source);
                    connection.set_source(Client::at(connection.peer));
                }
                break bytes;
            }
            Err(proxy_header::Error::BufferTooShort) => {}
            Err(_) => break 0,
        }
    };
    let unread = io::Cursor::new(received.split_off(header_bytes));
    Ok(Box::new(tokio::io::join(unread.chain(reader.into_inner()), writer)))
}
