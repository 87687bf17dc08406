//! An RPC client that stays connected to a node and fails over between its addresses.
//!
//! [`Client`] is cheap to clone. One background task owns the connection. It tries the addresses in
//! turn, authenticates, monitors the connection with HTTP/2 pings, and reconnects when the
//! connection is lost. Calls wait for a connection until their timeout. If a response is lost, an
//! idempotent call is retried. Any other call fails with [`ClientError::OutcomeUnknown`], because
//! the node may have executed it.
//!
//! This module contains the client, its connection events and the retry logic. It knows no RPC
//! method. The `methods` and `calls` modules add the functions that make calls.

mod connection;
mod error;
mod liveness;
mod options;
mod probe;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost::bytes::Bytes;
use quorate_identity::X500Name;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use self::connection::ConnectionState;
pub(crate) use self::connection::Stub;
pub use self::error::ClientError;
pub use self::options::{Options, OptionsError, Password, Tls};
use crate::error::{ErrorCode, RpcError};
use crate::wire::{self, Wire, WireError};

/// The number of connection events buffered for a slow subscriber before the oldest are dropped.
const EVENT_CAPACITY: usize = 64;
/// The initial backoff delay before a failed call is retried.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The maximum backoff delay between retries of a call.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A change in the client's connection to the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The client has connected and logged in to the node.
    Connected {
        /// The `host:port` address of the node that the RPC client connected to.
        address: String,
        /// The legal name of the node.
        legal_name: X500Name,
    },
    /// The connection was lost, and the client is reconnecting.
    Disconnected {
        /// The `host:port` address of the node to which the RPC connection was lost.
        address: String,
        /// The reason why the RPC connection was lost.
        reason: String,
    },
}

/// A subscription to a client's connection events, starting when it was created.
#[derive(Debug)]
pub struct Events(broadcast::Receiver<Event>);

impl Events {
    /// Waits for the next connection event, or returns `None` once the client has been dropped. A
    /// subscriber that lags far behind misses the oldest events. Cancellation-safe.
    pub async fn next(&mut self) -> Option<Event> {
        loop {
            match self.0.recv().await {
                Ok(event) => return Some(event),
                Err(broadcast::error::RecvError::Lagged(_)) => {}
                Err(broadcast::error::RecvError::Closed) => return None,
            }
        }
    }
}

/// An RPC client for one node. Cheap to clone.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    options: Arc<Options>,
    connection_state: watch::Receiver<ConnectionState>,
    events: broadcast::Sender<Event>,
    /// Notifies the connection task that the connected node instance is not serving, so that it
    /// tries the next address.
    switch_address: Arc<Notify>,
    task: JoinHandle<()>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("addresses", &self.inner.options.addresses)
            .field("user", &self.inner.options.user)
            .finish_non_exhaustive()
    }
}

/// The method name, deadline and retry policy of one RPC call.
#[derive(Clone, Copy)]
pub(crate) struct CallSpec {
    pub(crate) method: &'static str,
    pub(crate) started: Instant,
    pub(crate) deadline: Instant,
    /// The timeout for a single attempt at the RPC call.
    pub(crate) attempt_timeout: Duration,
    pub(crate) idempotent: bool,
}

impl Client {
    /// Creates a client that connects in the background. Must be called within a Tokio runtime,
    /// which runs the connection task until the last clone of the client is dropped.
    pub fn new(options: Options) -> Result<Self, OptionsError> {
        options.validate()?;
        let options = Arc::new(options);
        let (events, _) = broadcast::channel(EVENT_CAPACITY);
        let switch_address = Arc::new(Notify::new());
        let (task, connection_state) =
            connection::spawn_reconnector(options.clone(), events.clone(), switch_address.clone())?;
        Ok(Self {
            inner: Arc::new(Inner { options, connection_state, events, switch_address, task }),
        })
    }

    /// Creates a client and waits until it is connected and authenticated. Fails if the node
    /// rejects the credentials or the call timeout expires first.
    pub async fn connect(options: Options) -> Result<Self, ClientError> {
        let client = Self::new(options)?;
        client.connected().await?;
        Ok(client)
    }

    /// Waits until the client is connected and authenticated. Fails if the node rejects the
    /// credentials or the call timeout expires first. Cancellation-safe.
    pub async fn connected(&self) -> Result<(), ClientError> {
        let call = self.call_spec("connect", true);
        self.wait_for_connection(&call).await.map(drop)
    }

    /// Returns the reason why the client is not connected, or `None` if it is connected.
    pub fn connect_error(&self) -> Option<String> {
        match &*self.inner.connection_state.borrow() {
            ConnectionState::Connected { .. } => None,
            ConnectionState::Disconnected { reason } => Some(reason.clone()),
            ConnectionState::Rejected(error) => Some(error.to_string()),
        }
    }

    /// Subscribes to future connection and disconnection events.
    pub fn events(&self) -> Events {
        Events(self.inner.events.subscribe())
    }

    /// Returns the address and legal name of the connected node, or `None` if there is no
    /// connection.
    pub fn connected_to(&self) -> Option<(String, X500Name)> {
        match &*self.inner.connection_state.borrow() {
            ConnectionState::Connected { address, legal_name, .. } => {
                Some((address.clone(), legal_name.clone()))
            }
            _ => None,
        }
    }

    pub(crate) fn options(&self) -> &Options {
        &self.inner.options
    }

    /// Makes the client's background connection task try the node's next address.
    pub(crate) fn switch_address(&self) {
        self.inner.switch_address.notify_one();
    }

    pub(crate) fn call_spec(&self, method: &'static str, idempotent: bool) -> CallSpec {
        let started = Instant::now();
        let call_timeout = self.inner.options.call_timeout;
        CallSpec {
            method,
            started,
            deadline: started + call_timeout,
            attempt_timeout: call_timeout,
            idempotent,
        }
    }

    /// Passes `message` to `send` with retries, and converts the protobuf response to its API type.
    pub(crate) async fn call<Q: Clone, P, T: Wire<P>, R>(
        &self,
        call: CallSpec,
        message: Q,
        send: impl Fn(Stub, tonic::Request<Q>) -> R,
    ) -> Result<T, ClientError>
    where
        R: Future<Output = Result<tonic::Response<P>, tonic::Status>>,
    {
        let response = self.call_with_retry(call, |stub, timeout| {
            let mut request = tonic::Request::new(message.clone());
            request.set_timeout(timeout);
            send(stub, request)
        });
        wire::decode(response.await?).map_err(|source| invalid_response(call, source))
    }

    /// Like [`Self::call`], for the encoded messages of the non-streaming method at `path`. The
    /// future is boxed, so that all such methods and their callers share one copy of the code.
    pub(crate) fn call_encoded(
        &self,
        call: CallSpec,
        path: &'static str,
        message: Vec<u8>,
    ) -> BoxFuture<'_, Result<Bytes, ClientError>> {
        let message = Bytes::from(message);
        Box::pin(self.call_with_retry(call, move |stub, timeout| {
            let mut request = tonic::Request::new(message.clone());
            request.set_timeout(timeout);
            stub.call_encoded(path, request)
        }))
    }

    /// Sends a request until it succeeds, fails with an error that must not be retried, or reaches
    /// its deadline.
    pub(crate) async fn call_with_retry<P, F, R>(
        &self,
        call: CallSpec,
        send: F,
    ) -> Result<P, ClientError>
    where
        F: Fn(Stub, Duration) -> R,
        R: Future<Output = Result<tonic::Response<P>, tonic::Status>>,
    {
        let method = call.method;
        let mut retries = 0;
        loop {
            let delay = connection::backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY, retries);
            let stub = self.wait_for_connection(&call).await?;
            let attempt_deadline = call.deadline.min(Instant::now() + call.attempt_timeout);
            let remaining = attempt_deadline.saturating_duration_since(Instant::now());
            let failure = match timeout_at(attempt_deadline, send(stub, remaining)).await {
                Ok(Ok(response)) => return Ok(response.into_inner()),
                Ok(Err(status)) => AttemptError::from_status(&status),
                Err(_) => AttemptError::ResponseLost("the request timed out".into()),
            };
            match failure {
                AttemptError::Rejected(error) => {
                    if error.code == ErrorCode::NotReady {
                        self.switch_address();
                    }
                    let has_time_to_retry = Instant::now() + delay < call.deadline;
                    if !(error.retryable && call.idempotent && has_time_to_retry) {
                        return Err(ClientError::Rejected { method, error });
                    }
                }
                AttemptError::ResponseLost(reason) if !call.idempotent => {
                    return Err(ClientError::OutcomeUnknown { method, reason });
                }
                AttemptError::ResponseLost(_) if Instant::now() >= call.deadline => {
                    let waited = call.started.elapsed();
                    return Err(ClientError::TimedOut { method, waited });
                }
                AttemptError::ResponseLost(_) => {}
            }
            // The delay also gives the connection task time to detect a broken connection.
            back_off(&mut retries).await;
        }
    }

    /// Waits for a connection until the call's deadline.
    pub(crate) async fn wait_for_connection(&self, call: &CallSpec) -> Result<Stub, ClientError> {
        Ok(self.wait_for_login(call).await?.0)
    }

    /// Like [`Self::wait_for_connection`], but also returns the incarnation of the node's database.
    pub(crate) async fn wait_for_login(&self, call: &CallSpec) -> Result<(Stub, u64), ClientError> {
        let mut connection_state = self.inner.connection_state.clone();
        let is_settled =
            |state: &ConnectionState| !matches!(state, ConnectionState::Disconnected { .. });
        let reason = match timeout_at(call.deadline, connection_state.wait_for(is_settled)).await {
            Ok(Ok(connection_state)) => match &*connection_state {
                ConnectionState::Connected { stub, incarnation, .. } => {
                    return Ok((stub.clone(), *incarnation));
                }
                ConnectionState::Rejected(error) => {
                    let method = call.method;
                    let error = error.clone();
                    return Err(ClientError::Rejected { method, error });
                }
                ConnectionState::Disconnected { reason } => reason.clone(),
            },
            Ok(Err(_)) => {
                "the connection task stopped because its Tokio runtime shut down".to_owned()
            }
            Err(_) => match &*self.inner.connection_state.borrow() {
                ConnectionState::Disconnected { reason } => reason.clone(),
                _ => "timed out waiting for a connection".to_owned(),
            },
        };
        Err(ClientError::Unreachable {
            method: call.method,
            addresses: self.inner.options.addresses.join(", "),
            waited: call.started.elapsed(),
            reason,
        })
    }
}

/// Waits with exponential backoff before an RPC call is retried, and increments `retries`.
pub(crate) async fn back_off(retries: &mut usize) {
    let delay = connection::backoff(MIN_RETRY_DELAY, MAX_RETRY_DELAY, *retries);
    sleep(connection::with_jitter(delay)).await;
    *retries += 1;
}

/// The failure of one attempt at an RPC call.
pub(crate) enum AttemptError {
    /// The node returned an error.
    Rejected(RpcError),
    /// The connection broke or the response did not arrive in time.
    ResponseLost(String),
}

impl AttemptError {
    pub(crate) fn from_status(status: &tonic::Status) -> Self {
        // A transport error has a source, or a code that gRPC libraries and proxies use for broken
        // connections. An error from the node itself carries Quorate's error trailer.
        let is_transport_error = std::error::Error::source(status).is_some()
            || matches!(
                status.code(),
                tonic::Code::Unavailable
                    | tonic::Code::Unknown
                    | tonic::Code::Cancelled
                    | tonic::Code::DeadlineExceeded
            );
        if is_transport_error && !RpcError::is_from_node(status) {
            Self::ResponseLost(status.message().to_owned())
        } else {
            Self::Rejected(RpcError::from_status(status))
        }
    }
}

/// Decodes the protobuf message `P`, and converts it to its API type.
pub(crate) fn decode_response<P: prost::Message + Default, T: Wire<P>>(
    call: CallSpec,
    response: Bytes,
) -> Result<T, ClientError> {
    let message = P::decode(response).map_err(|error| WireError::new("message", error.to_string()));
    message.and_then(wire::decode).map_err(|source| invalid_response(call, source))
}

pub(crate) fn invalid_response(call: CallSpec, source: WireError) -> ClientError {
    ClientError::InvalidResponse { method: call.method, source }
}
