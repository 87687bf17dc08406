//! The dialling end of the tunnel, with which a bridge connects to one float or one node.
//!
//! It maintains a control connection and a pool of spare connections. When the control connection
//! breaks, the idle spares are closed and the link is reopened after a backoff. Connections that
//! already carry peer traffic stay open.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::{Clock, TlsParty, X500Name, peer_name, server_name};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Backoff, Entropy, Tasks};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::control::{Control, ControlHandler};
use super::frame::{Greeting, OpenRequest, Purpose, SessionId, read_frame, write_frame};
use super::{SPARE_CONNECTIONS, STEP_TIMEOUT};
use crate::broker::Route;
use crate::transport::accept::with_readable_reason;
use crate::transport::{BoxStream, ConnectError, HostAndPort, connect};

/// Maximum number of open connections, including idle ones, from a bridge to one float or node.
const MAX_STREAMS: usize = 4096;
/// The longest delay between attempts to connect to a closed port. A standby opens its port when it
/// takes over, and a refused connection costs almost nothing, so there is no backoff.
const CLOSED_PORT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How a firewall bridge connects to a float or node: over TLS, or in memory.
#[derive(Clone)]
pub(crate) enum Endpoint {
    /// The float or node is a separate process, which the bridge reaches over TLS.
    Tls(Arc<TlsEndpoint>),
    /// The float runs in the bridge's process and is reached through an in-memory stream.
    InProcess(Arc<dyn Fn() -> BoxStream + Send + Sync>),
}

/// The address of a float or node, with the TLS credentials and the name expected there.
pub(crate) struct TlsEndpoint {
    pub(crate) remote: Remote,
    pub(crate) party: TlsParty,
    /// The subject that the float's or node's certificate must have. `None` accepts any certificate
    /// from the CA that the bridge trusts for this connection.
    pub(crate) expected: Option<X500Name>,
    pub(crate) clock: Clock,
}

/// The transport below a bridge's TLS connections to a float or node.
pub(crate) enum Remote {
    Tcp(HostAndPort),
    Broker(Arc<Route>),
}

impl Endpoint {
    /// Connects the bridge to a float or node, and declares the connection's `purpose`.
    pub(crate) async fn open(&self, purpose: Purpose) -> io::Result<BoxStream> {
        let opened = async {
            let mut stream = match self {
                Self::Tls(endpoint) => endpoint.connect().await?,
                Self::InProcess(connect) => connect(),
            };
            write_frame(&mut stream, &Greeting::new(purpose)).await?;
            Ok(stream)
        };
        timeout(STEP_TIMEOUT, opened).await.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "the connection attempt timed out")
        })?
    }
}

impl TlsEndpoint {
    async fn connect(&self) -> io::Result<BoxStream> {
        let stream: BoxStream = match &self.remote {
            Remote::Tcp(address) => Box::new(connect(address).await.map_err(io::Error::other)?),
            Remote::Broker(route) => route.connect().await?,
        };
        let expected = self.expected.as_ref();
        let config =
            self.party.client_config(expected.map(std::slice::from_ref), self.clock.clone());
        let identity = self.party.identity();
        let sni = server_name(expected.unwrap_or(identity.name()));
        let tls = TlsConnector::from(config).connect(sni, stream).await;
        let tls = tls.map_err(with_readable_reason)?;
        // Check the name again, independently of the TLS verifier.
        let found = peer_name(tls.get_ref().1.peer_certificates().unwrap_or_default())
            .map_err(io::Error::other)?;
        match expected {
            Some(expected) if found != *expected => Err(io::Error::other(format!(
                "the certificate subject is {found}, but {expected} was expected"
            ))),
            _ => Ok(Box::new(tls)),
        }
    }
}

/// Returns whether [`Endpoint::open`] failed because nothing listens on the port.
fn is_refused(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(ConnectError::Connect(_, error)) if error.kind() == io::ErrorKind::ConnectionRefused
    )
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tls(endpoint) => match &endpoint.remote {
                Remote::Tcp(address) => address.fmt(f),
                Remote::Broker(route) => route.fmt(f),
            },
            Self::InProcess(_) => f.write_str("this process"),
        }
    }
}

/// Callbacks for the events and requests on a bridge's connections to one float or node.
pub(crate) trait LinkHandler: ControlHandler + 'static {
    /// Called when the bridge has opened its control connection to the float or node.
    fn on_link_up(&self, control: Arc<Control>);

    /// Announces the bridge's node identities to the remote process while it stays connected.
    fn announce(&self, _control: &Control) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Called when the bridge's control connection to the float or node has closed.
    fn on_link_down(&self);

    /// Handles a float's or node's request to carry a peer's traffic on an idle bridge connection.
    fn on_open_request(
        &self,
        request: OpenRequest,
        stream: BoxStream,
    ) -> impl Future<Output = ()> + Send;
}

/// Maintains a firewall bridge's connections to floats and nodes, reconnecting with exponential
/// backoff.
#[derive(Clone)]
pub(crate) struct Reconnector {
    pub(crate) entropy: Entropy,
    pub(crate) backoff: Backoff,
    pub(crate) tasks: Tasks,
}

impl Reconnector {
    /// Keeps the bridge connected to the float or node at `endpoint` until shutdown is requested.
    pub(crate) async fn run(self, endpoint: Endpoint, handler: impl LinkHandler) {
        let handler = Arc::new(handler);
        let link = Box::pin(self.reconnect_forever(&endpoint, &handler));
        self.tasks.shutdown().run(link).await;
    }

    async fn reconnect_forever(&self, to: &Endpoint, handler: &Arc<impl LinkHandler>) {
        let mut retries = 0_u32;
        let mut last_logged = None;
        loop {
            let session: SessionId = self.entropy.bytes();
            let retries_quickly = match to.open(Purpose::Control { session }).await {
                Ok(stream) => {
                    retries = 0;
                    last_logged = None;
                    let opened = Instant::now();
                    let reason = self.run_link(to, handler, stream, session).await;
                    tracing::warn!(%to, "the link is down: {reason}");
                    // A link that closes right after opening keeps the backoff.
                    opened.elapsed() >= self.backoff.delay(0)
                }
                Err(error) => {
                    let is_closed_port = is_refused(&error);
                    let error = error_chain(&error);
                    // A standby node may be unreachable indefinitely, so the same error is logged
                    // as a warning only once.
                    if last_logged.as_ref() == Some(&error) {
                        tracing::debug!(%to, "cannot establish the link: {error}");
                    } else {
                        tracing::warn!(%to, "cannot establish the link: {error}; retrying");
                        last_logged = Some(error);
                    }
                    is_closed_port
                }
            };
            let mut delay = self.backoff.delay(retries);
            if retries_quickly {
                retries = 0;
                delay = delay.min(CLOSED_PORT_POLL_INTERVAL);
            } else {
                retries = retries.saturating_add(1);
            }
            sleep(self.entropy.jitter(delay)).await;
        }
    }

    /// Serves a connected float or node until the control connection closes, and returns the
    /// reason.
    async fn run_link(
        &self,
        to: &Endpoint,
        handler: &Arc<impl LinkHandler>,
        stream: BoxStream,
        session: SessionId,
    ) -> String {
        let (control, queue) = Control::new();
        handler.on_link_up(control.clone());
        let link_closed = CancellationToken::new();
        let _cancel_on_drop = link_closed.clone().drop_guard();
        let announce = async {
            handler.announce(&control).await;
            std::future::pending::<()>().await;
        };
        tracing::info!(%to, "the link is up");
        // On shutdown, this future is dropped. The other end then sees the connection close, and
        // `on_link_down` is not called.
        let reason = tokio::select! {
            reason = control.run(stream, queue, &**handler) => reason,
            () = announce => String::new(),
            () = self.maintain_spares(to, handler, session, &link_closed) => String::new(),
        };
        handler.on_link_down();
        reason
    }

    /// Keeps a pool of idle connections open to the float or node, ready to carry peers' traffic.
    async fn maintain_spares(
        &self,
        to: &Endpoint,
        handler: &Arc<impl LinkHandler>,
        session: SessionId,
        link_closed: &CancellationToken,
    ) {
        let idle = Arc::new(Semaphore::new(SPARE_CONNECTIONS));
        let total = Arc::new(Semaphore::new(MAX_STREAMS));
        loop {
            let (Ok(idle_permit), Ok(stream_permit)) =
                (idle.clone().acquire_owned().await, total.clone().acquire_owned().await)
            else {
                return;
            };
            let endpoint = to.clone();
            let handler = handler.clone();
            let link_closed = link_closed.clone();
            let shutdown = self.tasks.shutdown().clone();
            let delay = self.backoff.delay(0);
            self.tasks.spawn("tunnel connection", async move {
                let _stream_permit = stream_permit;
                let received = async {
                    let mut spare = endpoint.open(Purpose::Spare { session }).await?;
                    let request =
                        read_frame::<OpenRequest>(&mut spare).await.map_err(io::Error::other)?;
                    Ok::<_, io::Error>((spare, request))
                };
                let received = tokio::select! {
                    biased;
                    () = shutdown.requested() => return,
                    () = link_closed.cancelled() => return,
                    received = received => received,
                };
                match received {
                    Ok((spare, request)) => {
                        drop(idle_permit);
                        shutdown.run(handler.on_open_request(request, spare)).await;
                    }
                    Err(error) => {
                        let error = error_chain(&error);
                        tracing::debug!(to = %endpoint, "a spare connection was closed: {error}");
                        shutdown.run(timeout(delay, link_closed.cancelled())).await;
                    }
                }
            });
        }
    }
}
