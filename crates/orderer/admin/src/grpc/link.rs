//! Establishes one HTTP/2 connection to an orderer, with optional TLS and public key pinning.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_identity::SecureHash;
use quorate_identity::mutual_tls::{CertificateSummary, ClientTls, failure_text};
use quorate_runtime::{Tasks, net, proxy};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tonic::body::Body;
use tonic::codegen::{StdError, http};

use super::read_ahead::ReadAheadStream;

/// Interval between HTTP/2 keepalive pings to an orderer that sends no data. Fabric's servers
/// disconnect clients that ping more often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the response to an HTTP/2 ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long sent bytes may stay unacknowledged before the connection counts as dead. This detects a
/// host that has lost power.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a request may wait for its response once the connection accepts no more requests.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The HTTP/2 receive window of one stream, in bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The HTTP/2 receive window of a whole connection, in bytes.
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;
/// The maximum HTTP/2 frame size that either side may send, in bytes. Each frame costs the sender a
/// system call, and the TLS layer accepts about this much in one write.
pub const MAX_FRAME_BYTES: u32 = 63 * 1024;

/// The address of an orderer and the public keys that it may present.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Destination {
    /// The orderer's host name or IP address.
    pub host: String,
    /// The TCP port on which the orderer listens.
    pub port: u16,
    /// The TLS public keys (SubjectPublicKeyInfo) that the orderer may present: the current key
    /// and, during a rotation, the previous key. If empty, any certificate issued by a trusted root
    /// is accepted.
    pub public_keys: Vec<Vec<u8>>,
}

impl Destination {
    /// Parses `host:port`.
    pub fn parse(endpoint: &str) -> Option<Self> {
        let (host, port) = endpoint.rsplit_once(':')?;
        Some(Self { host: host.to_owned(), port: port.parse().ok()?, public_keys: Vec::new() })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", net::bracketed(&self.host), self.port)
    }
}

/// The reason why an HTTP/2 connection to an orderer could not be established or was closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConnectError(pub Arc<str>);

/// An established HTTP/2 connection that gRPC clients use as their transport. Cheap to clone.
#[derive(Clone)]
pub struct Link {
    requests: http2::SendRequest<Body>,
    /// Details of the server's certificate, or `None` without TLS.
    pub server: Option<Arc<CertificateSummary>>,
    /// The SHA-256 hash of the client certificate of this connection, if it has one. A Deliver
    /// request must state this hash, even if the certificate has been renewed since.
    pub client_certificate_hash: Option<[u8; 32]>,
    origin: http::Uri,
    /// A channel without messages, which closes when the [`Driver`] ends or is dropped.
    driver_alive: watch::Receiver<()>,
}

impl tower::Service<http::Request<Body>> for Link {
    type Response = http::Response<Incoming>;
    type Error = StdError;
    type Future = BoxFuture<'static, Result<Self::Response, StdError>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.requests.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // Add the scheme and authority for clients that set only a path.
        if request.uri().authority().is_none() {
            let mut parts = self.origin.clone().into_parts();
            parts.path_and_query = request.uri().path_and_query().cloned();
            if let Ok(absolute) = http::Uri::from_parts(parts) {
                *request.uri_mut() = absolute;
            }
        }
        // The call keeps a sender, because the driver also ends when the last sender is dropped.
        let mut requests = self.requests.clone();
        let driver_alive = self.driver_alive.clone();
        Box::pin(async move { unless_closed(requests.send_request(request), driver_alive).await })
    }
}

/// Awaits a response, but fails soon after the driver has ended. A request that is queued just as
/// the connection closes can otherwise be left without a result.
async fn unless_closed<T>(
    response: impl Future<Output = hyper::Result<T>>,
    mut driver_alive: watch::Receiver<()>,
) -> Result<T, StdError> {
    let closed = async {
        let _ = driver_alive.changed().await;
        tokio::time::sleep(CLOSE_TIMEOUT).await;
    };
    tokio::select! {
        biased;
        result = response => Ok(result?),
        () = closed => Err(tonic::Status::unavailable("the connection was closed").into()),
    }
}

impl Link {
    /// Returns whether the HTTP/2 connection has closed, so that no more calls can be made on it.
    pub fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }
}

/// The future that performs the I/O of an HTTP/2 connection to an orderer. The connection makes
/// progress only while this future is polled.
pub type Driver = BoxFuture<'static, Result<(), ConnectError>>;

/// Spawns hyper's background tasks for HTTP/2 I/O and request bodies. The tasks are cancelled on
/// shutdown, because an endless streaming request would otherwise keep them alive forever.
#[derive(Clone)]
struct Spawner(Tasks);

impl<F> hyper::rt::Executor<F> for Spawner
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, future: F) {
        let shutdown = self.0.shutdown().clone();
        self.0.spawn("connection or request", async move {
            tokio::select! {
                () = shutdown.requested() => {}
                () = future => {}
            }
        });
    }
}

trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Makes `config` present the current client certificate even if a reload replaces it during the
/// handshake. Returns the certificate's hash.
fn pin_client_certificate(config: &mut ClientConfig) -> Option<[u8; 32]> {
    let certified = config.client_auth_cert_resolver.resolve(&[], &[])?;
    let hash = *SecureHash::sha256(certified.cert.first()?.as_ref()).as_bytes();
    config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(certified));
    Some(hash)
}

/// Connects to an orderer, through `HTTPS_PROXY` if it applies, and performs the TLS and HTTP/2
/// handshakes. Dropping the future cancels the attempt.
pub async fn dial(
    destination: &Destination,
    tls: Option<&ClientTls>,
    tasks: &Tasks,
) -> Result<(Link, Driver), ConnectError> {
    let to_error = |text: String| ConnectError(text.into());
    let host = net::unbracketed(&destination.host);
    let tcp = proxy::connect(&destination.to_string())
        .await
        .map_err(|error| to_error(format!("dial tcp {destination}: {error}")))?;
    configure_socket(&tcp).map_err(|error| to_error(error.to_string()))?;
    let mut client_certificate_hash = None;
    let (socket, server): (Box<dyn Socket>, _) = match tls {
        None => (Box::new(tcp), None),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|error| to_error(format!("{host}: {error}")))?;
            let (mut config, rejection) = tls.handshake_config(&destination.public_keys);
            client_certificate_hash = pin_client_certificate(Arc::make_mut(&mut config));
            let stream = TlsConnector::from(config)
                .connect(name, ReadAheadStream::new(tcp))
                .await
                .map_err(|error| {
                    let reason = failure_text(&error, &rejection);
                    to_error(format!("authentication handshake failed: {reason}"))
                })?;
            let (_, session) = stream.get_ref();
            let leaf = session.peer_certificates().and_then(<[_]>::first);
            let summary = leaf.and_then(|der| CertificateSummary::parse(der).ok());
            (Box::new(stream), summary.map(Arc::new))
        }
    };
    let (requests, connection) = http2::Builder::new(Spawner(tasks.clone()))
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(MAX_FRAME_BYTES)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .handshake(TokioIo::new(socket))
        .await
        .map_err(|error| to_error(error_text(&error)))?;
    let scheme = if tls.is_some() { "https" } else { "http" };
    let origin = http::Uri::builder()
        .scheme(scheme)
        .authority(destination.to_string())
        .path_and_query("/")
        .build()
        .map_err(|error| to_error(error.to_string()))?;
    let (alive, driver_alive) = watch::channel(());
    let driver = Box::pin(async move {
        let _alive = alive;
        connection.await.map_err(|error| to_error(error_text(&error)))
    });
    let link = Link { requests, server, client_certificate_hash, origin, driver_alive };
    Ok((link, driver))
}

/// Checks that an orderer accepts a connection and responds on it. Dropping the future cancels the
/// check.
///
/// # Errors
/// Returns the reason why the connection failed or was closed.
pub async fn check_connection(
    destination: &Destination,
    tls: Option<&ClientTls>,
    tasks: &Tasks,
) -> Result<(), ConnectError> {
    let (mut link, driver) = dial(destination, tls, tasks).await?;
    // In TLS 1.3 a server rejects a client certificate after the client has completed the
    // handshake. Any response proves acceptance, including the one for an unknown method.
    let request = http::Request::post("/quorate.Preflight/Check")
        .header("content-type", "application/grpc")
        .body(Body::empty())
        .expect("the path and the header are valid");
    tokio::select! {
        biased;
        Err(error) = driver => Err(error),
        response = tower::Service::call(&mut link, request) => {
            response.map(drop).map_err(|error| ConnectError(error_text(&*error).into()))
        }
    }
}

fn configure_socket(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let socket = socket2::SockRef::from(tcp);
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(TCP_USER_TIMEOUT))?;
    socket.set_keepalive(true)
}

/// Formats an HTTP/2 error. An underlying TLS alert is formatted as Go formats it.
fn error_text(error: &(dyn std::error::Error + 'static)) -> String {
    let mut causes = std::iter::successors(Some(error), |error| error.source());
    match causes.find_map(|cause| cause.downcast_ref::<io::Error>()) {
        Some(error) => failure_text(error, &Default::default()),
        None => quorate_runtime::tasks::error_chain(error),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unanswered_request_fails_after_the_driver_ends() {
        let (alive, driver_alive) = watch::channel(());
        let response = std::future::pending::<hyper::Result<()>>();
        let mut call = Box::pin(unless_closed(response, driver_alive));
        assert!(timeout(10 * CLOSE_TIMEOUT, &mut call).await.is_err());
        drop(alive);
        let error = timeout(2 * CLOSE_TIMEOUT, call).await.unwrap().unwrap_err();
        assert!(error.to_string().contains("the connection was closed"));
    }
}
