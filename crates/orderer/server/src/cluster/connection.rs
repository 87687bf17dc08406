//! Connections to other orderers, which are dialled on first use, shared by all channels, and
//! retried forever.
//!
//! A [`Connection`] leads to one destination: an address and the public key that the server must
//! present. While it is down, callers fail immediately. Reconnection uses exponential backoff with
//! a low limit, so that an orderer that restarts, or whose certificate becomes valid, is reached
//! quickly.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioIo, TokioTimer};
use quorate_identity::mutual_tls::{CertificateSummary, ClientTls, failure_text};
use quorate_runtime::metrics::IntGauge;
use quorate_runtime::{Entropy, Tasks};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::body::Body;
use tonic::codegen::http;

use crate::socket::ReadAheadStream;

/// The backoff after the first failed connection attempt.
pub const RECONNECT_MIN: Duration = Duration::from_millis(50);
/// The maximum backoff between connection attempts.
pub const RECONNECT_MAX: Duration = Duration::from_secs(1);
/// A connection that closes sooner than this counts as a failed attempt. In TLS 1.3, a server
/// rejects the client certificate only after the client has finished its side of the handshake.
const STABLE_AFTER: Duration = Duration::from_secs(5);
/// Interval between HTTP/2 pings to a silent server. Fabric's servers disconnect clients that ping
/// more often.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// Timeout for the response to an HTTP/2 ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long sent bytes may stay unacknowledged before the connection counts as dead. This detects a
/// host that has lost power.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(15);
/// The HTTP/2 receive window of one stream, in bytes.
const STREAM_WINDOW: u32 = 2 * 1024 * 1024;
/// The HTTP/2 receive window of a whole connection, in bytes.
const CONNECTION_WINDOW: u32 = 8 * 1024 * 1024;

pub(crate) const LOG: &str = "orderer.common.cluster";

/// The address of an orderer and the public keys that it may present.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Destination {
    pub(crate) host: String,
    pub(crate) port: u16,
    /// The accepted SubjectPublicKeyInfo values: the current key and, during a rotation, the
    /// previous key. If empty, any certificate issued by a trusted root is accepted.
    pub(crate) public_keys: Vec<Vec<u8>>,
}

impl Destination {
    /// Parses `host:port`.
    pub(crate) fn parse(endpoint: &str) -> Option<Self> {
        let (host, port) = endpoint.rsplit_once(':')?;
        Some(Self {
            host: host.to_owned(),
            port: port.parse().ok()?,
            public_keys: Vec::new(),
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

/// The reason why a connection failed or closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ConnectError(pub(crate) Arc<str>);

/// An established HTTP/2 connection that gRPC clients use as their transport. Cheap to clone.
#[derive(Clone)]
pub struct Link {
    requests: http2::SendRequest<Body>,
    /// Details of the server's certificate, or `None` without TLS.
    pub(crate) server: Option<Arc<CertificateSummary>>,
    origin: http::Uri,
}

impl tower::Service<http::Request<Body>> for Link {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = BoxFuture<'static, Result<Self::Response, hyper::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.requests.poll_ready(cx)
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
        Box::pin(self.requests.send_request(request))
    }
}

impl Link {
    /// Returns whether the connection has closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.requests.is_closed()
    }
}

/// The future that performs a connection's I/O. The connection makes progress only while this
/// future is polled.
pub(crate) type Driver = BoxFuture<'static, Result<(), ConnectError>>;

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

/// Connects over TCP and performs the TLS and HTTP/2 handshakes. Dropping the future cancels the
/// attempt.
pub(crate) async fn dial(
    destination: &Destination,
    tls: Option<&ClientTls>,
    tasks: &Tasks,
) -> Result<(Link, Driver), ConnectError> {
    let to_error = |text: String| ConnectError(text.into());
    let host = destination
        .host
        .trim_start_matches('[')
        .trim_end_matches(']');
    let tcp = TcpStream::connect((host, destination.port))
        .await
        .map_err(|error| to_error(format!("dial tcp {destination}: {error}")))?;
    configure_socket(&tcp).map_err(|error| to_error(error.to_string()))?;
    let (socket, server): (Box<dyn Socket>, _) = match tls {
        None => (Box::new(tcp), None),
        Some(tls) => {
            let name = ServerName::try_from(host.to_owned())
                .map_err(|error| to_error(format!("{host}: {error}")))?;
            let (config, rejection) = tls.handshake_config(&destination.public_keys);
            let stream = TlsConnector::from(config)
                .connect(name, ReadAheadStream::new(tcp))
                .await
                .map_err(|error| {
                    to_error(format!(
                        "authentication handshake failed: {}",
                        failure_text(&error, &rejection)
                    ))
                })?;
            let certificate = stream
                .get_ref()
                .1
                .peer_certificates()
                .and_then(<[_]>::first)
                .and_then(|der| CertificateSummary::parse(der).ok())
                .map(Arc::new);
            (Box::new(stream), certificate)
        }
    };
    let (requests, connection) = http2::Builder::new(Spawner(tasks.clone()))
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(crate::listener::MAX_FRAME_BYTES)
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
    let driver = Box::pin(async move {
        connection
            .await
            .map_err(|error| to_error(error_text(&error)))
    });
    let link = Link {
        requests,
        server,
        origin,
    };
    Ok((link, driver))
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
    let mut cause = Some(error);
    while let Some(current) = cause {
        if let Some(error) = current.downcast_ref::<io::Error>() {
            return failure_text(error, &Default::default());
        }
        cause = current.source();
    }
    quorate_runtime::tasks::error_chain(error)
}

enum State {
    /// The connection has not been used yet, or is backing off until `retry_at`.
    Down {
        retry_at: Option<Instant>,
        reason: Arc<str>,
    },
    Dialling,
    Up(Link),
}

/// The settings and resources that all connections share.
pub(crate) struct Dialler {
    pub(crate) tls: Option<ClientTls>,
    pub(crate) dial_timeout: Duration,
    pub(crate) entropy: Entropy,
    pub(crate) tasks: Tasks,
    /// The gauge of established connections.
    pub(crate) up: IntGauge,
}

/// A reconnecting connection to one destination. It closes when dropped.
pub(crate) struct Connection {
    pub(crate) destination: Destination,
    dialler: Arc<Dialler>,
    shared: Arc<Shared>,
    _close_guard: DropGuard,
}

struct Shared {
    state: Mutex<State>,
    /// Signals every change of `state`.
    changed: watch::Sender<()>,
    failures: Mutex<u32>,
    closed: CancellationToken,
}

impl Connection {
    pub(crate) fn new(destination: Destination, dialler: Arc<Dialler>) -> Self {
        let closed = CancellationToken::new();
        Self {
            destination,
            dialler,
            shared: Arc::new(Shared {
                state: Mutex::new(State::Down {
                    retry_at: None,
                    reason: "not connected yet".into(),
                }),
                changed: watch::Sender::new(()),
                failures: Mutex::new(0),
                closed: closed.clone(),
            }),
            _close_guard: closed.drop_guard(),
        }
    }

    /// Returns the details of the server's certificate while the connection is up.
    pub(crate) fn server_certificate(&self) -> Option<Arc<CertificateSummary>> {
        match &*self.shared.state() {
            State::Up(link) => link.server.clone(),
            State::Dialling | State::Down { .. } => None,
        }
    }

    /// Returns the last error while the connection is backing off, and `None` otherwise.
    pub(crate) fn backoff_error(&self) -> Option<ConnectError> {
        match &*self.shared.state() {
            State::Down {
                retry_at: Some(at),
                reason,
            } if *at > Instant::now() => Some(ConnectError(reason.clone())),
            _ => None,
        }
    }

    /// Returns the established link, dialling if there is none. Dropping the future does not cancel
    /// the dial.
    ///
    /// # Errors
    /// Returns an error if the attempt fails, or immediately if the connection is backing off.
    pub(crate) async fn link(&self) -> Result<Link, ConnectError> {
        let mut changed = self.shared.changed.subscribe();
        let mut dialled = false;
        loop {
            {
                let mut state = self.shared.state();
                match &*state {
                    State::Up(link) if !link.is_closed() => return Ok(link.clone()),
                    // A closed link is about to be marked as down by its driver, so wait for that.
                    State::Up(_) | State::Dialling => {}
                    State::Down { retry_at, reason } => {
                        if dialled || retry_at.is_some_and(|at| at > Instant::now()) {
                            return Err(ConnectError(reason.clone()));
                        }
                        *state = State::Dialling;
                        self.start();
                    }
                }
            }
            if changed.changed().await.is_err() {
                return Err(ConnectError("closed".into()));
            }
            dialled = true;
        }
    }

    /// Keeps the connection up, and resolves when every attempt to connect has failed for
    /// `unreachable_after`.
    ///
    /// This detects an orderer whose process has exited. It does not resolve for a slow orderer or
    /// a connection reset.
    pub(crate) async fn wait_unreachable(&self, unreachable_after: Duration) {
        let mut changed = self.shared.changed.subscribe();
        let mut since = None;
        loop {
            changed.mark_unchanged();
            if self.link().await.is_ok() {
                since = None;
                // Wait for the connection to close. The sender lives as long as `self`, so this
                // cannot fail in practice.
                if changed.changed().await.is_err() {
                    return std::future::pending().await;
                }
                continue;
            }
            let now = Instant::now();
            if now - *since.get_or_insert(now) >= unreachable_after {
                return;
            }
            // Wait out the backoff so that every iteration makes a real attempt.
            let next = match &*self.shared.state() {
                State::Down { retry_at, .. } => *retry_at,
                State::Dialling | State::Up(_) => None,
            };
            sleep_until(next.unwrap_or(now)).await;
        }
    }

    fn start(&self) {
        let destination = self.destination.clone();
        let dialler = self.dialler.clone();
        let shared = self.shared.clone();
        self.dialler.tasks.spawn(
            format!("connection to {destination}"),
            async move {
                let shutdown = dialler.tasks.shutdown().clone();
                let outcome = tokio::select! {
                    biased;
                    () = shutdown.requested() => Err(ConnectError("communication has been shut down".into())),
                    () = shared.closed.cancelled() => return,
                    outcome = run(&destination, &dialler, &shared) => outcome,
                };
                if let Err(reason) = outcome {
                    shared.record_failure(&dialler, &destination, reason);
                }
            },
        );
    }
}

/// Dials and drives the connection until it closes. The error gives the reason.
async fn run(
    destination: &Destination,
    dialler: &Dialler,
    shared: &Shared,
) -> Result<(), ConnectError> {
    let dialled = timeout(
        dialler.dial_timeout,
        dial(destination, dialler.tls.as_ref(), &dialler.tasks),
    );
    let (link, mut driver) = match dialled.await {
        Ok(outcome) => outcome?,
        Err(_) => {
            return Err(ConnectError(
                format!("no connection within {:?}", dialler.dial_timeout).into(),
            ));
        }
    };
    tracing::debug!(target: LOG, "Connected to {destination}");
    let _up = Up::new(dialler.up.clone());
    shared.set(State::Up(link));
    let stable = tokio::time::sleep(STABLE_AFTER);
    let result = tokio::select! {
        result = &mut driver => result,
        () = stable => {
            *shared.failures.lock().unwrap_or_else(PoisonError::into_inner) = 0;
            poll_fn(|cx| driver.as_mut().poll(cx)).await
        }
    };
    Err(match result {
        Ok(()) => ConnectError("the connection was closed by the peer".into()),
        Err(reason) => reason,
    })
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, state: State) {
        *self.state() = state;
        self.changed.send_replace(());
    }

    fn record_failure(&self, dialler: &Dialler, destination: &Destination, reason: ConnectError) {
        let failures = {
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            let previous = *failures;
            *failures = previous.saturating_add(1);
            previous
        };
        // Fabric logs every failed attempt. Here only the first and every sixteenth are warnings.
        if failures % 16 == 0 {
            tracing::warn!(target: LOG, "Unable to obtain connection to {destination}: {reason}");
        } else {
            tracing::debug!(target: LOG, "Unable to obtain connection to {destination}: {reason}");
        }
        let backoff = RECONNECT_MAX.min(RECONNECT_MIN * 2u32.saturating_pow(failures.min(16)));
        self.set(State::Down {
            retry_at: Some(Instant::now() + dialler.entropy.jitter(backoff)),
            reason: reason.0,
        });
    }
}

/// A guard that counts a connection in a gauge while the connection is up.
struct Up(IntGauge);

impl Up {
    fn new(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for Up {
    fn drop(&mut self) {
        self.0.dec();
    }
}
