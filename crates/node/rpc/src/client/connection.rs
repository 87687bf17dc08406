//! The background task that maintains a client's connection.
//!
//! The task tries the addresses in round-robin order, performing the TCP, TLS and HTTP/2 handshakes
//! and then logging in. After a successful login, it publishes the connection and drives it until
//! it closes. HTTP/2 pings detect an unresponsive server. The task then continues with the next
//! address. Cancelling the task closes the connection, and calls in flight lose their responses.
//!
//! Silence may be a frozen instance or a short stall. A silent connection therefore stays open
//! while the task dials a replacement, and the attempt ends as soon as anything arrives.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use prost::bytes::Bytes;
use quorate_identity::X500Name;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::codegen::http::header::{AUTHORIZATION, HeaderValue};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::http::{Request, Response, Uri};
use tonic::codegen::{Service, StdError};

use super::liveness::{Liveness, ObservedStream};
use super::options::parse_host_and_port;
use super::{Event, Options, OptionsError};
use crate::error::RpcError;
use crate::wire::BytesCodec;
use crate::wire::proto::{self, node_rpc_client::NodeRpcClient};
use crate::{API_VERSION, MAX_MESSAGE_BYTES};

/// The minimum lifetime of an RPC connection that counts as a successful connection attempt. This
/// prevents a tight reconnect loop against a server that accepts and then drops connections.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The delay before logging in again after the node has rejected the credentials. It is long
/// because every failed login counts against the user.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(15);
/// How long an attempt waits for the server's first bytes before another one starts in parallel.
const ATTEMPT_STAGGER: Duration = Duration::from_millis(500);
/// The maximum number of parallel connection attempts.
const MAX_PARALLEL_ATTEMPTS: usize = 32;
/// The ratio of the time without a connection to the reconnect backoff. A node that comes back is
/// then reached after at most 10 % more downtime.
const OUTAGE_DIVISOR: u32 = 10;
/// The reason for closing a connection on which nothing arrives.
const NO_RESPONSE: &str = "the node did not respond to a keep-alive ping";
/// The HTTP/2 flow control window, in bytes. It is large so that a full page of vault states needs
/// no extra round trips.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;

/// Makes gRPC calls on an authenticated [`Connection`].
#[derive(Clone)]
pub(crate) struct Stub {
    connection: Connection,
    origin: Uri,
}

impl Stub {
    /// Returns the client that is generated from `node.proto`.
    pub(crate) fn generated(self) -> NodeRpcClient<Connection> {
        NodeRpcClient::with_origin(self.connection, self.origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Calls the non-streaming method at `path` with an encoded message.
    pub(super) async fn call_encoded(
        self,
        path: &'static str,
        request: tonic::Request<Bytes>,
    ) -> Result<tonic::Response<Bytes>, tonic::Status> {
        let mut grpc = tonic::client::Grpc::with_origin(self.connection, self.origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);
        let not_ready = |error| tonic::Status::unknown(format!("the connection failed: {error}"));
        grpc.ready().await.map_err(not_ready)?;
        grpc.unary(request, PathAndQuery::from_static(path), BytesCodec).await
    }
}

/// The state of the client's connection to the node.
#[derive(Clone)]
pub(super) enum ConnectionState {
    /// There is no connection, and the background task is trying to establish one.
    Disconnected {
        /// The most recent error in connecting to the node.
        reason: String,
    },
    /// The client is logged in and can make calls.
    Connected {
        stub: Stub,
        address: String,
        legal_name: X500Name,
        /// The incarnation of the node's database at the time of the login.
        incarnation: u64,
    },
    /// The node has rejected this client's login. The background task retries periodically.
    Rejected(RpcError),
}

/// An HTTP/2 connection that adds the client's credentials to every request.
#[derive(Clone)]
pub(crate) struct Connection {
    requests: http2::SendRequest<tonic::body::Body>,
    authorization: HeaderValue,
    liveness: Arc<Liveness>,
}

impl Service<Request<tonic::body::Body>> for Connection {
    type Response = Response<hyper::body::Incoming>;
    type Error = StdError;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, StdError>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), StdError>> {
        self.requests.poll_ready(context).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<tonic::body::Body>) -> Self::Future {
        let header = self.authorization.clone();
        request.headers_mut().insert(AUTHORIZATION, header);
        let is_upload = request.uri().path().ends_with("/UploadAttachment");
        let upload = is_upload.then(|| self.liveness.begin_upload());
        let response = self.requests.send_request(request);
        Box::pin(async move {
            let _upload = upload;
            response.await.map_err(Into::into)
        })
    }
}

/// A validated node address, with the URI and TLS server name derived from it.
struct Target {
    address: String,
    host: String,
    port: u16,
    origin: Uri,
    server_name: Option<ServerName<'static>>,
}

impl Target {
    fn new(address: &str, options: &Options) -> Result<Self, OptionsError> {
        let (host, port) = parse_host_and_port(address)?;
        let (scheme, server_name) = match &options.tls {
            None => ("http", None),
            Some(tls) => {
                let name = tls.server_name.as_deref().unwrap_or(host);
                let name = ServerName::try_from(name.to_owned())
                    .map_err(|_| OptionsError::ServerName(name.to_owned()))?;
                ("https", Some(name))
            }
        };
        let origin = format!("{scheme}://{address}")
            .parse()
            .map_err(|_| OptionsError::Address(address.to_owned()))?;
        Ok(Self { address: address.to_owned(), host: host.to_owned(), port, origin, server_name })
    }

    /// Builds the error for a connection that closed before the login response. The message lists
    /// all likely causes, because the underlying error depends on timing and does not identify the
    /// cause.
    fn closed_before_login(&self, reason: String) -> ConnectError {
        let tls = match self.server_name {
            None => "or it requires TLS (--tls-trust in quorate shell), ",
            Some(_) => "or it requires a valid client certificate (--tls-cert in quorate shell), ",
        };
        ConnectError::Transient(format!(
            "this is not an RPC port, {tls}or no active node is behind it: {reason}"
        ))
    }
}

/// The reason why a connection to one address failed or closed.
enum ConnectError {
    /// A transient failure. A later attempt or another address may succeed.
    Transient(String),
    /// The node rejected this client's login.
    Rejected(RpcError),
}

/// Spawns the task that maintains the RPC client's connection. The task runs until it is aborted.
pub(super) fn spawn_reconnector(
    options: Arc<Options>,
    events: broadcast::Sender<Event>,
    switch_address: Arc<Notify>,
) -> Result<(JoinHandle<()>, watch::Receiver<ConnectionState>), OptionsError> {
    let targets = options
        .addresses
        .iter()
        .map(|address| Target::new(address, &options))
        .collect::<Result<Vec<_>, _>>()?;
    let credentials =
        zeroize::Zeroizing::new(format!("{}:{}", options.user, options.password.expose()));
    let encoded = STANDARD.encode(credentials.as_bytes());
    let mut authorization =
        HeaderValue::from_str(&format!("Basic {encoded}")).expect("base64 is ASCII");
    authorization.set_sensitive(true);
    let (state_sender, state) =
        watch::channel(ConnectionState::Disconnected { reason: "not connected yet".to_owned() });
    let reconnector =
        Reconnector { options, targets, authorization, state_sender, events, switch_address };
    Ok((tokio::spawn(reconnector.run()), state))
}

struct Reconnector {
    options: Arc<Options>,
    targets: Vec<Target>,
    authorization: HeaderValue,
    state_sender: watch::Sender<ConnectionState>,
    events: broadcast::Sender<Event>,
    switch_address: Arc<Notify>,
}

/// An HTTP/2 connection on which the server has responded.
struct Transport {
    stub: Stub,
    /// Resolves when the connection closes.
    driver: BoxFuture<'static, Result<(), hyper::Error>>,
    liveness: Arc<Liveness>,
}

/// The time that a login may take. It grows after each timeout, because a node queues a login
/// behind other clients' password guesses, and a retry starts at the end of that queue. Keep-alive
/// pings detect a frozen instance meanwhile, unless a proxy answers them.
struct LoginTimeout {
    current: Duration,
    max: Duration,
}

impl LoginTimeout {
    const GROWTH: u32 = 4;
    const MAX_CONNECT_TIMEOUTS: u32 = 64;

    fn new(options: &Options) -> Self {
        let current = options.connect_timeout;
        Self { current, max: current.saturating_mul(Self::MAX_CONNECT_TIMEOUTS) }
    }

    fn extend(&mut self) {
        self.current = self.current.saturating_mul(Self::GROWTH).min(self.max);
    }
}

/// A connection on which the client has logged in.
struct Session {
    transport: Transport,
    address: String,
    legal_name: X500Name,
    incarnation: u64,
}

/// The position in the list of addresses, and the failures since the last stable connection.
#[derive(Default)]
struct Rotation {
    next: usize,
    failures: usize,
    failing_since: Option<Instant>,
}

impl Rotation {
    /// Returns the reconnect backoff, without jitter.
    fn backoff(&self, options: &Options) -> Duration {
        let outage = self.failing_since.map(|since| since.elapsed());
        let backoff = outage.unwrap_or_default() / OUTAGE_DIVISOR;
        backoff.max(options.backoff_min).min(options.backoff_max)
    }

    /// Counts a failure, and returns the time for the next attempt. It is delayed after each round
    /// of addresses.
    fn fail(&mut self, options: &Options) -> Instant {
        self.failures += 1;
        self.failing_since.get_or_insert_with(Instant::now);
        if self.failures.is_multiple_of(options.addresses.len()) {
            return Instant::now() + with_jitter(self.backoff(options));
        }
        Instant::now()
    }

    fn reset(&mut self) {
        self.failures = 0;
        self.failing_since = None;
    }
}

impl Reconnector {
    async fn run(self) {
        let mut rotation = Rotation::default();
        let mut session = self.connect(&mut rotation).await;
        loop {
            let started = Instant::now();
            let replacement = self.run_session(session, &mut rotation).await;
            if started.elapsed() >= STABLE_AFTER {
                rotation.reset();
            } else if replacement.is_none() {
                sleep_until(rotation.fail(&self.options)).await;
            }
            session = match replacement {
                Some(replacement) => replacement,
                None => self.connect(&mut rotation).await,
            };
        }
    }

    /// Tries the addresses in turn until a login succeeds. Cancellation-safe.
    ///
    /// An attempt that hangs does not delay the next one. Logins do not overlap, because each
    /// failed login counts against the user.
    async fn connect(&self, rotation: &mut Rotation) -> Session {
        let mut attempts = FuturesUnordered::new();
        let mut hanging = Vec::new();
        let mut next_attempt = Instant::now();
        let mut login_timeout = LoginTimeout::new(&self.options);
        loop {
            let (index, opened) = tokio::select! {
                biased;
                Some(finished) = attempts.next() => finished,
                () = sleep_until(next_attempt), if hanging.len() < MAX_PARALLEL_ATTEMPTS => {
                    let index = rotation.next;
                    rotation.next = (index + 1) % self.targets.len();
                    // A single address may be a load balancer that has other instances behind it.
                    if hanging.contains(&index) && self.targets.len() > 1 {
                        next_attempt = rotation.fail(&self.options);
                        continue;
                    }
                    hanging.push(index);
                    let opening = self.open_transport(&self.targets[index]);
                    attempts.push(async move { (index, opening.await) });
                    next_attempt = Instant::now() + ATTEMPT_STAGGER;
                    continue;
                }
            };
            if let Some(position) = hanging.iter().position(|other| *other == index) {
                hanging.swap_remove(position);
            }
            let target = &self.targets[index];
            let address = &self.targets[index].address;
            let logged_in = match opened {
                Ok(transport) => start_session(transport, target, &mut login_timeout).await,
                Err(error) => Err(error),
            };
            next_attempt = match logged_in {
                Ok(session) => {
                    rotation.next = (index + 1) % self.targets.len();
                    return session;
                }
                Err(ConnectError::Transient(reason)) => {
                    tracing::debug!(%address, %reason, "RPC connection failed");
                    // Keep reporting a rejected login until a login succeeds.
                    self.state_sender.send_if_modified(|state| {
                        let ConnectionState::Disconnected { reason: last } = state else {
                            return false;
                        };
                        *last = format!("{address}: {reason}");
                        true
                    });
                    rotation.fail(&self.options)
                }
                Err(ConnectError::Rejected(error)) => {
                    tracing::warn!(%address, %error, "the node rejected this client's login");
                    self.state_sender.send_if_modified(|state| {
                        // The silent connection that was to be replaced may still recover.
                        let is_connected = matches!(state, ConnectionState::Connected { .. });
                        if !is_connected {
                            *state = ConnectionState::Rejected(error);
                        }
                        !is_connected
                    });
                    attempts.clear();
                    hanging.clear();
                    Instant::now() + with_jitter(LOGIN_RETRY_DELAY)
                }
            };
        }
    }

    /// Publishes a connection and drives it until it closes. Returns the connection that replaces
    /// it, if it went silent.
    async fn run_session(&self, session: Session, rotation: &mut Rotation) -> Option<Session> {
        let transport = session.transport;
        let address = session.address;
        // A request to switch that is still pending was about the previous connection.
        pin!(self.switch_address.notified()).enable();
        // Sending an event fails if there are no subscribers, which is harmless.
        let _ = self.events.send(Event::Connected {
            address: address.clone(),
            legal_name: session.legal_name.clone(),
        });
        self.state_sender.send_replace(ConnectionState::Connected {
            stub: transport.stub,
            address: address.clone(),
            legal_name: session.legal_name,
            incarnation: session.incarnation,
        });
        let (reason, replacement) = tokio::select! {
            close_result = transport.driver => (disconnect_reason(close_result), None),
            () = self.switch_address.notified() => {
                ("this instance is not serving requests".to_owned(), None)
            }
            replacement = self.find_replacement(&transport.liveness, rotation) => {
                (NO_RESPONSE.to_owned(), Some(replacement))
            }
        };
        tracing::debug!(%address, %reason, "RPC connection closed");
        self.state_sender
            .send_replace(ConnectionState::Disconnected { reason: format!("{address}: {reason}") });
        if replacement.is_some() {
            transport.liveness.abort();
        }
        let _ = self.events.send(Event::Disconnected { address, reason });
        replacement
    }

    /// Returns a new connection if one opens while the current one is silent.
    async fn find_replacement(&self, current: &Liveness, rotation: &mut Rotation) -> Session {
        let interval = self.options.keep_alive_interval;
        let timeout = self.options.keep_alive_timeout;
        loop {
            current.silence(interval.saturating_add(timeout / 3)).await;
            rotation.reset();
            tokio::select! {
                biased;
                () = current.next_read() => {}
                session = self.connect(rotation) => return session,
            }
        }
    }

    /// Connects to one address, and waits for the server's first bytes. An open connection alone
    /// does not show that the instance is running, because the kernel of a frozen instance still
    /// accepts connections.
    async fn open_transport(&self, target: &Target) -> Result<Transport, ConnectError> {
        let deadline = Instant::now() + self.options.connect_timeout;
        let opening = timeout_at(deadline, self.open(target)).await;
        let timed_out = |_| ConnectError::Transient("timed out while connecting".to_owned());
        let liveness = Arc::new(Liveness::default());
        let stream = ObservedStream {
            stream: opening.map_err(timed_out)??,
            liveness: Arc::clone(&liveness),
        };
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(self.options.keep_alive_interval)
            .keep_alive_timeout(self.options.keep_alive_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(TokioIo::new(stream));
        let timed_out = |_| ConnectError::Transient("the HTTP/2 handshake timed out".to_owned());
        let handshake = timeout_at(deadline, handshake).await.map_err(timed_out)?;
        let (requests, driver) =
            handshake.map_err(|error| target.closed_before_login(error_chain(&error)))?;
        let mut driver = driver.boxed();
        tokio::select! {
            biased;
            close_result = &mut driver => {
                return Err(target.closed_before_login(disconnect_reason(close_result)));
            }
            first_read = timeout_at(deadline, liveness.first_read()) => {
                first_read.map_err(timed_out)?;
            }
        }
        let connection = Connection {
            requests,
            authorization: self.authorization.clone(),
            liveness: Arc::clone(&liveness),
        };
        let stub = Stub { connection, origin: target.origin.clone() };
        Ok(Transport { stub, driver, liveness })
    }

    async fn open(&self, target: &Target) -> Result<Box<dyn ByteStream>, ConnectError> {
        let tcp_error = |error: std::io::Error| ConnectError::Transient(error.to_string());
        let tcp =
            TcpStream::connect((target.host.as_str(), target.port)).await.map_err(tcp_error)?;
        tcp.set_nodelay(true).map_err(tcp_error)?;
        let (Some(name), Some(tls)) = (&target.server_name, &self.options.tls) else {
            return Ok(Box::new(tcp));
        };
        let mut config = (*tls.config).clone();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let tls_error = |error: std::io::Error| {
            ConnectError::Transient(format!("the TLS handshake failed: {error}"))
        };
        let stream = connector.connect(name.clone(), tcp).await;
        Ok(Box::new(stream.map_err(tls_error)?))
    }
}

/// A plain TCP or TLS byte stream.
trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// Logs in on a new connection.
async fn start_session(
    mut transport: Transport,
    target: &Target,
    timeout: &mut LoginTimeout,
) -> Result<Session, ConnectError> {
    let login = tokio::time::timeout(timeout.current, log_in(transport.stub.clone(), target));
    let (legal_name, incarnation) = tokio::select! {
        close_result = &mut transport.driver => {
            return Err(target.closed_before_login(disconnect_reason(close_result)));
        }
        response = login => {
            let Ok(response) = response else {
                timeout.extend();
                return Err(ConnectError::Transient("the login timed out".to_owned()));
            };
            response?
        }
    };
    Ok(Session { transport, address: target.address.clone(), legal_name, incarnation })
}

/// Logs in, and returns the node's legal name and the incarnation of its database.
async fn log_in(stub: Stub, target: &Target) -> Result<(X500Name, u64), ConnectError> {
    let request = proto::HelloRequest { api_version: API_VERSION };
    let reply = match stub.generated().hello(request).await {
        Ok(reply) => reply.into_inner(),
        Err(status) if RpcError::is_from_node(&status) => {
            let error = RpcError::from_status(&status);
            return Err(if error.retryable {
                ConnectError::Transient(error.to_string())
            } else {
                ConnectError::Rejected(error)
            });
        }
        // A transport error has a source, whereas a status from a proxy does not.
        Err(status) if std::error::Error::source(&status).is_some() => {
            return Err(target.closed_before_login(error_chain(&status)));
        }
        Err(status) => return Err(ConnectError::Transient(error_chain(&status))),
    };
    if reply.api_version != API_VERSION {
        return Err(ConnectError::Transient(format!(
            "the node uses API version {}, but this client uses version {API_VERSION}",
            reply.api_version
        )));
    }
    let legal_name = reply.legal_name.parse().map_err(|error| {
        ConnectError::Transient(format!("the node returned an invalid legal name: {error}"))
    })?;
    Ok((legal_name, reply.incarnation))
}

fn disconnect_reason(close_result: Result<(), hyper::Error>) -> String {
    match close_result {
        Ok(()) => "the node closed the connection".to_owned(),
        Err(error) if error.is_timeout() => NO_RESPONSE.to_owned(),
        Err(error) => error_chain(&error),
    }
}

fn error_chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let cause_text = error.to_string();
        if !text.contains(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        cause = error.source();
    }
    text
}

/// Returns the delay after `retries` earlier retries. It starts at `min` and doubles up to `max`.
pub(super) fn backoff(min: Duration, max: Duration, retries: usize) -> Duration {
    const MAX_DOUBLINGS: usize = 16;
    let delays =
        ExponentialBuilder::new().with_min_delay(min).with_max_delay(max).without_max_times();
    delays.build().nth(retries.min(MAX_DOUBLINGS)).unwrap_or(max)
}

/// Returns a random duration between half of `delay` and `delay`, so that clients do not all retry
/// at the same time.
pub(super) fn with_jitter(delay: Duration) -> Duration {
    // The standard library seeds each hasher randomly, which is good enough for jitter.
    let random = RandomState::new().build_hasher().finish() % 1000;
    let factor = 0.5 + f64::from(u32::try_from(random).unwrap_or(0)) / 2000.0;
    delay.mul_f64(factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jitter_is_between_half_and_full_delay() {
        let delay = Duration::from_secs(10);
        for _ in 0..1000 {
            let jittered = with_jitter(delay);
            assert!((delay / 2..=delay).contains(&jittered), "{jittered:?}");
        }
        assert_eq!(with_jitter(Duration::ZERO), Duration::ZERO);
    }
}
