//! The background task that maintains a client's connection.
//!
//! The task tries the addresses in round-robin order, performing the TCP, TLS and HTTP/2 handshakes
//! and then logging in. After a successful login, it publishes the connection and drives it until
//! it closes. HTTP/2 pings detect an unresponsive server. The task then continues with the next
//! address. Cancelling the task closes the connection, and calls in flight lose their responses.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBuilder};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use quorate_identity::X500Name;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::codegen::http::header::{AUTHORIZATION, HeaderValue};
use tonic::codegen::http::{Request, Response, Uri};
use tonic::codegen::{Service, StdError};

use super::{Event, Options, OptionsError};
use crate::error::RpcError;
use crate::wire::proto::{self, node_rpc_client::NodeRpcClient};
use crate::{API_VERSION, MAX_MESSAGE_BYTES};

/// The minimum lifetime of an RPC connection that counts as a successful connection attempt. This
/// prevents a tight reconnect loop against a server that accepts and then drops connections.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The delay before logging in again after the node has rejected the credentials. It is long
/// because every failed login counts against the user.
const LOGIN_RETRY_DELAY: Duration = Duration::from_secs(15);
/// The HTTP/2 flow control window, in bytes. It is large so that a full page of vault states needs
/// no extra round trips.
const WINDOW_BYTES: u32 = 2 * 1024 * 1024;

/// The generated gRPC client on top of an authenticated [`Connection`].
pub(crate) type Stub = NodeRpcClient<Connection>;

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
        let response = self.requests.send_request(request);
        Box::pin(async move { response.await.map_err(Into::into) })
    }
}

/// Splits a `host:port` address. An IPv6 host must be enclosed in brackets, which are removed.
pub(super) fn parse_host_and_port(address: &str) -> Result<(&str, u16), OptionsError> {
    let invalid = || OptionsError::Address(address.chars().take(300).collect());
    let (host, port) = address.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let bare = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').ok_or_else(invalid)?,
        None => host,
    };
    let colon_outside_brackets = bare.len() == host.len() && host.contains(':');
    let is_illegal = |c: char| c.is_whitespace() || c.is_control() || "/@[]".contains(c);
    if bare.is_empty() || colon_outside_brackets || bare.contains(is_illegal) {
        return Err(invalid());
    }
    Ok((bare, port))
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
        Ok(Self {
            address: address.to_owned(),
            host: host.to_owned(),
            port,
            origin,
            server_name,
        })
    }

    /// Builds the error for a connection that closed before the login response. The message lists
    /// all likely causes, because the underlying error depends on timing and does not identify the
    /// cause.
    fn closed_before_login(&self, reason: String) -> ConnectError {
        let tls = match self.server_name {
            None => "or it requires TLS (--tls-trust in quorate shell), ",
            Some(_) => "",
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
    let (state_sender, state) = watch::channel(ConnectionState::Disconnected {
        reason: "not connected yet".to_owned(),
    });
    let reconnector = Reconnector {
        options,
        targets,
        authorization,
        state_sender,
        events,
        switch_address,
    };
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

impl Reconnector {
    async fn run(self) {
        let mut failures = 0_usize;
        for attempt in 0_usize.. {
            let target = &self.targets[attempt % self.targets.len()];
            let started = Instant::now();
            let mut delay = Duration::ZERO;
            let address = &target.address;
            match self.run_connection(target).await {
                ConnectError::Transient(reason) => {
                    tracing::debug!(%address, %reason, "RPC connection failed or closed");
                    let reason = format!("{address}: {reason}");
                    // Keep reporting a rejected login until a login succeeds.
                    self.state_sender.send_if_modified(|state| {
                        let should_update = !matches!(state, ConnectionState::Rejected(_));
                        if should_update {
                            *state = ConnectionState::Disconnected { reason };
                        }
                        should_update
                    });
                }
                ConnectError::Rejected(error) => {
                    tracing::warn!(%address, %error, "the node rejected this client's login");
                    self.state_sender
                        .send_replace(ConnectionState::Rejected(error));
                    delay = LOGIN_RETRY_DELAY;
                }
            }
            if started.elapsed() >= STABLE_AFTER {
                failures = 0;
            } else {
                failures += 1;
            }
            if failures > 0 && failures.is_multiple_of(self.targets.len()) {
                let rounds = failures / self.targets.len();
                let (min, max) = (self.options.backoff_min, self.options.backoff_max);
                delay = delay.max(backoff(min, max, rounds - 1));
            }
            sleep(with_jitter(delay)).await;
        }
    }

    /// Connects to one address and drives the connection until it closes. Returns the reason for
    /// the failure or closure.
    async fn run_connection(&self, target: &Target) -> ConnectError {
        let deadline = Instant::now() + self.options.connect_timeout;
        let stream = match timeout_at(deadline, self.open(target)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return error,
            Err(_) => return ConnectError::Transient("timed out while connecting".to_owned()),
        };
        let handshake = http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .keep_alive_interval(self.options.keep_alive_interval)
            .keep_alive_timeout(self.options.keep_alive_timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(TokioIo::new(stream));
        let (requests, driver) = match timeout_at(deadline, handshake).await {
            Ok(Ok(pair)) => pair,
            Ok(Err(error)) => return target.closed_before_login(error_chain(&error)),
            Err(_) => return ConnectError::Transient("the HTTP/2 handshake timed out".to_owned()),
        };
        let mut driver = std::pin::pin!(driver);
        let connection = Connection {
            requests,
            authorization: self.authorization.clone(),
        };
        let stub = NodeRpcClient::with_origin(connection, target.origin.clone())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES);

        let login = timeout_at(deadline, log_in(stub.clone(), target));
        let (legal_name, incarnation) = tokio::select! {
            close_result = &mut driver => {
                return target.closed_before_login(disconnect_reason(close_result));
            }
            response = login => match response {
                Ok(Ok(node)) => node,
                Ok(Err(connect_error)) => return connect_error,
                Err(_) => return ConnectError::Transient("the login timed out".to_owned()),
            },
        };

        let address = target.address.clone();
        // Sending an event fails if there are no subscribers, which is harmless.
        let _ = self.events.send(Event::Connected {
            address: address.clone(),
            legal_name: legal_name.clone(),
        });
        self.state_sender.send_replace(ConnectionState::Connected {
            stub,
            address: address.clone(),
            legal_name,
            incarnation,
        });
        let reason = tokio::select! {
            close_result = driver => disconnect_reason(close_result),
            () = self.switch_address.notified() => {
                "this instance is not serving requests".to_owned()
            }
        };
        self.state_sender
            .send_replace(ConnectionState::Disconnected {
                reason: format!("{address}: {reason}"),
            });
        let _ = self.events.send(Event::Disconnected {
            address,
            reason: reason.clone(),
        });
        ConnectError::Transient(reason)
    }

    async fn open(&self, target: &Target) -> Result<Box<dyn ByteStream>, ConnectError> {
        let tcp_error = |error: std::io::Error| ConnectError::Transient(error.to_string());
        let tcp = TcpStream::connect((target.host.as_str(), target.port))
            .await
            .map_err(tcp_error)?;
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

/// Logs in, and returns the node's legal name and the incarnation of its database.
async fn log_in(mut stub: Stub, target: &Target) -> Result<(X500Name, u64), ConnectError> {
    let request = proto::HelloRequest {
        api_version: API_VERSION,
    };
    let reply = match stub.hello(request).await {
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
        Err(error) if error.is_timeout() => {
            "the node did not respond to a keep-alive ping".to_owned()
        }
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
    let delays = ExponentialBuilder::new()
        .with_min_delay(min)
        .with_max_delay(max)
        .without_max_times();
    delays
        .build()
        .nth(retries.min(MAX_DOUBLINGS))
        .unwrap_or(max)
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
    fn addresses_are_parsed_and_validated() {
        assert_eq!(parse_host_and_port("node-a:10003"), Ok(("node-a", 10003)));
        assert_eq!(parse_host_and_port("127.0.0.1:1"), Ok(("127.0.0.1", 1)));
        assert_eq!(parse_host_and_port("[::1]:10003"), Ok(("::1", 10003)));
        for bad in [
            "",
            ":",
            "node",
            "node:",
            ":1",
            "node:70000",
            "::1:1",
            "[::1:1",
            "no de:1",
            "a/b:1",
            "u@h:1",
            "[]:1",
        ] {
            assert!(parse_host_and_port(bad).is_err(), "{bad}");
        }
    }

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
