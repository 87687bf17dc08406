//! A client that stays connected to a node over several addresses.
//!
//! [`Client`] is cheap to clone. One background task ([`connection`]) owns the connection: it
//! tries the addresses in turn, proves the credentials, keeps the connection under observation
//! with HTTP/2 pings, and replaces it when it is lost. Calls wait for a connection within their
//! time. A call that may be repeated is repeated when its answer is lost; one that may not be
//! ends with [`ClientError::OutcomeUnknown`], because the node may have done it.
//!
//! This page has the client, its connection's events, and how a call is made. The calls themselves
//! are in [`flows`] and [`ledger`]; [`tracking`] has the streams that continue over a reconnection.

mod connection;
mod error;
mod flows;
mod ledger;
mod options;
mod tracking;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_ledger::Timestamp;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use self::connection::{Link, Stub};
pub use self::error::ClientError;
pub use self::flows::RunningFlow;
pub use self::options::{Options, OptionsError, Password, Tls};
pub use self::tracking::{FlowWatcher, NetworkMapWatcher, TrackFrom, VaultTracker};
use crate::api;
use crate::error::{ErrorCode, RpcError};
use crate::method::Method;
use crate::wire::{WireError, proto};

/// Events that wait for a slow listener before the oldest are dropped.
const EVENT_CAPACITY: usize = 64;
/// Pause before a call is tried again on a connection that answered "later".
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest such pause.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(2);

/// What happened to the connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The node answers at this address.
    Connected {
        /// The address.
        address: String,
        /// Whose node it is.
        legal_name: X500Name,
    },
    /// The connection is lost; the client tries to restore it.
    Disconnected {
        /// The address.
        address: String,
        /// Why.
        reason: String,
    },
}

/// The events of a client's connection from the moment of asking.
#[derive(Debug)]
pub struct Events(broadcast::Receiver<Event>);

impl Events {
    /// The next event, or nothing when the client is gone. A listener that falls far behind
    /// misses the oldest events. Dropping the call halfway loses nothing.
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

/// A client of one node.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    options: Arc<Options>,
    link: watch::Receiver<Link>,
    events: broadcast::Sender<Event>,
    /// Tells the connection's task that this instance does not serve, so that it moves on.
    move_on: Arc<Notify>,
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

/// One call: what it is, until when, and whether it may be repeated.
#[derive(Clone, Copy)]
struct Call {
    method: &'static str,
    started: Instant,
    deadline: Instant,
    /// Longest that one attempt is waited for.
    attempt: Duration,
    repeatable: bool,
}

impl Client {
    /// A client that connects in the background. Must be called within a tokio runtime, which
    /// also carries the client's task until the last clone is dropped.
    pub fn new(options: Options) -> Result<Self, OptionsError> {
        options.check()?;
        let options = Arc::new(options);
        let (events, _) = broadcast::channel(EVENT_CAPACITY);
        let move_on = Arc::new(Notify::new());
        let (task, link) = connection::keep(options.clone(), events.clone(), move_on.clone())?;
        Ok(Self {
            inner: Arc::new(Inner {
                options,
                link,
                events,
                move_on,
                task,
            }),
        })
    }

    /// A client that is connected and whose credentials the node has accepted; fails when that is
    /// not so within the time of a call.
    pub async fn connect(options: Options) -> Result<Self, ClientError> {
        let client = Self::new(options)?;
        client.connected().await?;
        Ok(client)
    }

    /// Waits until this client is connected and the node has accepted its credentials; fails when that is not so within
    /// the time of a call. Dropping the call halfway changes nothing.
    pub async fn connected(&self) -> Result<(), ClientError> {
        let call = Call {
            method: "connect",
            ..self.call_of(Method::NodeInfo)
        };
        self.link_up(&call).await.map(drop)
    }

    /// What has kept this client from connecting so far, if there is no connection at this moment.
    pub fn obstacle(&self) -> Option<String> {
        match &*self.inner.link.borrow() {
            Link::Up { .. } => None,
            Link::Down { reason } => Some(reason.clone()),
            Link::Refused(error) => Some(error.to_string()),
        }
    }

    /// Connects and disconnects from now on.
    pub fn events(&self) -> Events {
        Events(self.inner.events.subscribe())
    }

    /// The address and the legal name at the other end at this moment.
    pub fn connected_to(&self) -> Option<(String, X500Name)> {
        match &*self.inner.link.borrow() {
            Link::Up {
                address,
                legal_name,
                ..
            } => Some((address.clone(), legal_name.clone())),
            _ => None,
        }
    }

    /// The node's own entry in the network map.
    pub async fn node_info(&self) -> Result<api::NodeInfo, ClientError> {
        let call = self.call_of(Method::NodeInfo);
        self.call(call, |mut stub, timeout| async move {
            stub.node_info(empty(timeout)).await
        })
        .await
    }

    /// The node's clock.
    pub async fn current_node_time(&self) -> Result<Timestamp, ClientError> {
        let call = self.call_of(Method::CurrentNodeTime);
        let reply = self
            .exchange(call, |mut stub, timeout| async move {
                stub.current_node_time(empty(timeout)).await
            })
            .await?;
        Ok(Timestamp::from_micros(reply.micros))
    }

    /// Version, role, lease, flows and queues.
    pub async fn diagnostics(&self) -> Result<api::Diagnostics, ClientError> {
        let call = self.call_of(Method::NodeDiagnosticInfo);
        self.call(call, |mut stub, timeout| async move {
            stub.diagnostics(empty(timeout)).await
        })
        .await
    }

    /// Turns draining mode on or off: while it is on, the node starts no flows.
    pub async fn set_flows_draining_mode(&self, enabled: bool) -> Result<(), ClientError> {
        let request = proto::SetDrainingRequest { enabled };
        let call = self.call_of(Method::SetFlowsDrainingModeEnabled);
        self.exchange(call, |mut stub, timeout| async move {
            stub.set_flows_draining_mode(timed(request, timeout)).await
        })
        .await?;
        Ok(())
    }

    /// Whether draining mode is on.
    pub async fn is_flows_draining_mode(&self) -> Result<bool, ClientError> {
        let call = self.call_of(Method::IsFlowsDrainingModeEnabled);
        self.yes_or_no(call, |mut stub, timeout| async move {
            stub.is_flows_draining_mode(empty(timeout)).await
        })
        .await
    }

    /// Stops the node in an orderly way; with `drain`, after its flows have ended. Returns when
    /// the node has agreed, not when it has stopped. Not repeated by itself: the repetition could
    /// reach, and stop, the instance that has taken over.
    pub async fn graceful_shutdown(&self, drain: bool) -> Result<(), ClientError> {
        let request = proto::ShutdownRequest { drain };
        let call = self.call_of(Method::Terminate);
        self.exchange(call, |mut stub, timeout| async move {
            stub.graceful_shutdown(timed(request, timeout)).await
        })
        .await?;
        Ok(())
    }

    fn call_of(&self, method: Method) -> Call {
        let started = Instant::now();
        let time = self.inner.options.call_timeout;
        Call {
            method: method.name(),
            started,
            deadline: started + time,
            attempt: time,
            repeatable: method.idempotent(),
        }
    }

    async fn yes_or_no<F, R>(&self, call: Call, ask: F) -> Result<bool, ClientError>
    where
        F: Fn(Stub, Duration) -> R,
        R: Future<Output = Result<tonic::Response<proto::BoolReply>, tonic::Status>>,
    {
        Ok(self.exchange(call, ask).await?.value)
    }

    /// An exchange whose answer is then read.
    async fn call<T, P, F, R>(&self, call: Call, ask: F) -> Result<T, ClientError>
    where
        T: TryFrom<P, Error = WireError>,
        F: Fn(Stub, Duration) -> R,
        R: Future<Output = Result<tonic::Response<P>, tonic::Status>>,
    {
        let answer = self.exchange(call, ask).await?;
        T::try_from(answer).map_err(|source| bad_answer(call, source))
    }

    /// Asks until there is an answer that counts, or the call's time is up.
    async fn exchange<P, F, R>(&self, call: Call, ask: F) -> Result<P, ClientError>
    where
        F: Fn(Stub, Duration) -> R,
        R: Future<Output = Result<tonic::Response<P>, tonic::Status>>,
    {
        let mut pause = RETRY_PAUSE_MIN;
        loop {
            let stub = self.link_up(&call).await?;
            let until = call.deadline.min(Instant::now() + call.attempt);
            let remaining = until.saturating_duration_since(Instant::now());
            let failure = match timeout_at(until, ask(stub, remaining)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => Failure::of(&status),
                Err(_) => Failure::Lost("the time was up".into()),
            };
            match failure {
                Failure::Answered(error) => {
                    if error.code == ErrorCode::NotReady {
                        self.inner.move_on.notify_one();
                    }
                    let later = Instant::now() + pause < call.deadline;
                    if !(error.retryable && call.repeatable && later) {
                        return Err(ClientError::Refused {
                            method: call.method,
                            error,
                        });
                    }
                }
                Failure::Lost(reason) => {
                    if !call.repeatable {
                        return Err(ClientError::OutcomeUnknown {
                            method: call.method,
                            reason,
                        });
                    }
                    if Instant::now() >= call.deadline {
                        return Err(ClientError::TimedOut {
                            method: call.method,
                            waited: call.started.elapsed(),
                        });
                    }
                }
            }
            // The pause gives the connection's task time to notice that the connection is gone.
            sleep(connection::jittered(pause)).await;
            pause = (pause * 2).min(RETRY_PAUSE_MAX);
        }
    }

    /// Waits for a connection within the call's time.
    async fn link_up(&self, call: &Call) -> Result<Stub, ClientError> {
        let mut link = self.inner.link.clone();
        let settled = |link: &Link| matches!(link, Link::Up { .. } | Link::Refused(_));
        let reason = match timeout_at(call.deadline, link.wait_for(settled)).await {
            Ok(Ok(link)) => match &*link {
                Link::Up { stub, .. } => return Ok(stub.clone()),
                Link::Refused(error) => {
                    return Err(ClientError::Refused {
                        method: call.method,
                        error: error.clone(),
                    });
                }
                Link::Down { reason } => reason.clone(),
            },
            Ok(Err(_)) => "the client's task has ended with its runtime".to_owned(),
            Err(_) => match &*self.inner.link.borrow() {
                Link::Down { reason } => reason.clone(),
                _ => "the time was up".to_owned(),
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

/// How an attempt failed.
enum Failure {
    /// The node said so.
    Answered(RpcError),
    /// The connection broke, or the answer did not come.
    Lost(String),
}

impl Failure {
    fn of(status: &tonic::Status) -> Self {
        // What comes from the connection has a source, or one of the codes that gRPC libraries
        // and proxies make of a broken connection; what the node itself says carries a trailer.
        let broken = std::error::Error::source(status).is_some()
            || matches!(
                status.code(),
                tonic::Code::Unavailable
                    | tonic::Code::Unknown
                    | tonic::Code::Cancelled
                    | tonic::Code::DeadlineExceeded
            );
        if broken && !RpcError::is_ours(status) {
            Self::Lost(status.message().to_owned())
        } else {
            Self::Answered(RpcError::from_status(status))
        }
    }
}

fn bad_answer(call: Call, source: WireError) -> ClientError {
    ClientError::BadAnswer {
        method: call.method,
        source,
    }
}

fn timed<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

fn empty(timeout: Duration) -> tonic::Request<proto::Empty> {
    timed(proto::Empty {}, timeout)
}
