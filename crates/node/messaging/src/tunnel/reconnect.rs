//! The dialling end of the tunnel, with which a bridge connects to one float or one node.
//!
//! It maintains a control connection and a pool of spare connections. When the control connection
//! breaks, the idle spares are closed and the link is reopened after a backoff. Connections that
//! already carry peer traffic stay open.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::{Clock, TlsParty, X500Name, peer_name, server_name};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Entropy, Tasks};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::control::{Control, ControlHandler};
use super::frame::{Greeting, OpenRequest, Purpose, SessionId, read_frame, write_frame};
use super::{BoxStream, SPARE_CONNECTIONS, STEP_TIMEOUT};
use crate::dial::connect;
use crate::options::HostAndPort;

/// Maximum number of open connections on one link, including spare connections.
const MAX_STREAMS: usize = 4096;

/// The means of connecting to the other end of a link.
#[derive(Clone)]
pub(crate) enum Endpoint {
    /// The other end is a separate process, reached over TLS.
    Tls(Arc<TlsEndpoint>),
    /// The other end runs in this process and is reached through an in-memory stream.
    InProcess(Arc<dyn Fn() -> BoxStream + Send + Sync>),
}

/// The address of a float or node, with the TLS credentials and the name expected there.
pub(crate) struct TlsEndpoint {
    pub(crate) address: HostAndPort,
    pub(crate) party: TlsParty,
    /// The subject that the server's certificate must have. `None` accepts any certificate from the
    /// link's CA.
    pub(crate) expected: Option<X500Name>,
    pub(crate) clock: Clock,
}

impl Endpoint {
    /// Opens a tunnel connection and sends the greeting that declares its `purpose`.
    pub(crate) async fn open(&self, purpose: Purpose) -> io::Result<BoxStream> {
        let opened = async {
            let mut stream = match self {
                Self::Tls(endpoint) => endpoint.connect().await?,
                Self::InProcess(connect) => connect(),
            };
            write_frame(&mut stream, &Greeting::new(purpose)).await?;
            Ok(stream)
        };
        match timeout(STEP_TIMEOUT, opened).await {
            Ok(outcome) => outcome,
            Err(_) => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the connection attempt timed out",
            )),
        }
    }
}

impl TlsEndpoint {
    async fn connect(&self) -> io::Result<BoxStream> {
        let tcp = connect(&self.address)
            .await
            .map_err(|error| io::Error::other(error_chain(&error)))?;
        let expected = self.expected.as_ref();
        let config = self
            .party
            .client_config(expected.map(std::slice::from_ref), self.clock.clone());
        let sni = server_name(expected.unwrap_or(self.party.identity().name()));
        let tls = TlsConnector::from(config).connect(sni, tcp).await?;
        // Check the name again, independently of the TLS verifier.
        let found = peer_name(tls.get_ref().1.peer_certificates().unwrap_or_default())
            .map_err(|error| io::Error::other(error_chain(&error)))?;
        match expected {
            Some(expected) if found != *expected => Err(io::Error::other(format!(
                "the certificate subject is {found}, but {expected} was expected"
            ))),
            _ => Ok(Box::new(tls)),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tls(endpoint) => endpoint.address.fmt(f),
            Self::InProcess(_) => f.write_str("this process"),
        }
    }
}

/// Callbacks for the events of a link that a [`Reconnector`] maintains.
pub(crate) trait LinkHandler: Send + Sync + 'static {
    /// Called when the link is established. Returns the handler for the control requests that
    /// arrive while the link is up.
    fn on_link_up(self: Arc<Self>, control: Arc<Control>) -> Arc<dyn ControlHandler>;

    /// Sends announcements to the other end for as long as the link is up.
    fn announce(self: Arc<Self>, control: Arc<Control>) -> BoxFuture<'static, ()>;

    /// Called when the link's control connection has closed.
    fn on_link_down(&self, control: &Arc<Control>);

    /// Handles a request with which the other end has put a spare connection to use.
    fn on_open_request(
        self: Arc<Self>,
        request: OpenRequest,
        stream: BoxStream,
    ) -> BoxFuture<'static, ()>;
}

/// Maintains one link to a float or node, reconnecting with exponential backoff.
pub(crate) struct Reconnector {
    pub(crate) endpoint: Endpoint,
    pub(crate) handler: Arc<dyn LinkHandler>,
    pub(crate) entropy: Entropy,
    /// The initial and maximum backoff between connection attempts.
    pub(crate) backoff: (Duration, Duration),
    pub(crate) tasks: Tasks,
}

impl Reconnector {
    /// Maintains the link until shutdown is requested.
    pub(crate) async fn run(self) {
        let shutdown = self.tasks.shutdown().clone();
        let reconnect_loop = async {
            let mut delay = self.backoff.0;
            let mut last_logged = None;
            loop {
                let session: SessionId = self.entropy.bytes();
                match self.endpoint.open(Purpose::Control { session }).await {
                    Ok(stream) => {
                        last_logged = None;
                        let reason = self.run_link(stream, session).await;
                        delay = self.backoff.0;
                        tracing::warn!(to = %self.endpoint, "the link is down: {reason}");
                    }
                    Err(error) => {
                        let error = error_chain(&error);
                        // A standby node may be unreachable indefinitely, so the same error is
                        // logged as a warning only once.
                        if last_logged.as_ref() == Some(&error) {
                            tracing::debug!(to = %self.endpoint, "cannot establish the link: {error}");
                        } else {
                            tracing::warn!(to = %self.endpoint, "cannot establish the link: {error}; retrying");
                            last_logged = Some(error);
                        }
                    }
                }
                sleep(self.entropy.jitter(delay)).await;
                delay = (delay * 2).min(self.backoff.1);
            }
        };
        tokio::select! {
            biased;
            () = shutdown.requested() => {}
            () = reconnect_loop => {}
        }
    }

    /// Runs an established link until its control connection closes, and returns the reason.
    async fn run_link(&self, stream: BoxStream, session: SessionId) -> String {
        let (control, queue) = Control::new();
        let control_handler = Arc::clone(&self.handler).on_link_up(control.clone());
        let link_closed = CancellationToken::new();
        let _cancel_on_drop = link_closed.clone().drop_guard();
        let announce = async {
            Arc::clone(&self.handler).announce(control.clone()).await;
            std::future::pending::<()>().await;
        };
        tracing::info!(to = %self.endpoint, "the link is up");
        // On shutdown, this future is dropped. The other end then sees the connection close, and
        // `on_link_down` is not called.
        let reason = tokio::select! {
            reason = control.run(stream, queue, control_handler.as_ref()) => reason,
            () = announce => String::new(),
            () = self.maintain_spares(session, &link_closed) => String::new(),
        };
        self.handler.on_link_down(&control);
        reason
    }

    /// Keeps the link's pool of spare connections filled.
    async fn maintain_spares(&self, session: SessionId, link_closed: &CancellationToken) {
        let (idle, total) = (
            Arc::new(Semaphore::new(SPARE_CONNECTIONS)),
            Arc::new(Semaphore::new(MAX_STREAMS)),
        );
        loop {
            let (Ok(idle_permit), Ok(stream_permit)) = (
                idle.clone().acquire_owned().await,
                total.clone().acquire_owned().await,
            ) else {
                return;
            };
            let (endpoint, handler, link_closed) = (
                self.endpoint.clone(),
                self.handler.clone(),
                link_closed.clone(),
            );
            let (shutdown, delay) = (self.tasks.shutdown().clone(), self.backoff.0);
            self.tasks.spawn("tunnel connection", async move {
                let _stream_permit = stream_permit;
                let received = async {
                    let mut spare = endpoint.open(Purpose::Spare { session }).await?;
                    let request = read_frame::<OpenRequest>(&mut spare)
                        .await
                        .map_err(|error| io::Error::other(error_chain(&error)))?;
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
                        tokio::select! {
                            biased;
                            () = shutdown.requested() => {}
                            () = handler.on_open_request(request, spare) => {}
                        }
                    }
                    Err(error) => {
                        tracing::debug!(to = %endpoint, "a spare connection was closed: {error}");
                        tokio::select! {
                            () = shutdown.requested() => {}
                            () = link_closed.cancelled() => {}
                            () = sleep(delay) => {}
                        }
                    }
                }
            });
        }
    }
}
