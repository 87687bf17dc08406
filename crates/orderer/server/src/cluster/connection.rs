//! Connections to other orderers, which are dialled on first use, shared by all channels, and
//! retried forever.
//!
//! A [`Connection`] leads to one destination: an address and the public key that the server must
//! present. While it is down, callers fail immediately. Reconnection uses exponential backoff with
//! a low limit, so that an orderer that restarts, or whose certificate becomes valid, is reached
//! quickly.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::mutual_tls::{CertificateSummary, ClientTls};
use quorate_orderer_admin::grpc::{ConnectError, Destination, Link, dial};
use quorate_runtime::metrics::IntGauge;
use quorate_runtime::tasks::lock;
use quorate_runtime::{Backoff, Entropy, Tasks};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The backoff between attempts to connect to another orderer.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// A connection to another orderer that closes sooner than this counts as a failed attempt. In TLS
/// 1.3, a server rejects the client certificate only after the client has finished its side of the
/// handshake.
const STABLE_AFTER: Duration = Duration::from_secs(5);

/// The interval at which an open connection looks for renewed certificates.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// How many days before its expiry a server's certificate is looked at again. No warning is earlier.
const RENEWAL_DAYS: i64 = 31;

pub(crate) const LOG: &str = "orderer.common.cluster";

enum State {
    /// The connection has not been used yet, or is backing off until `retry_at`.
    Down {
        retry_at: Option<Instant>,
        reason: Arc<str>,
    },
    Dialling,
    Up(Link),
}

/// The settings and resources that all connections to other orderers share.
pub(crate) struct Dialler {
    pub(crate) tls: Option<ClientTls>,
    pub(crate) dial_timeout: Duration,
    pub(crate) entropy: Entropy,
    pub(crate) tasks: Tasks,
    /// The gauge of established connections to other orderers.
    pub(crate) up: IntGauge,
}

/// A reconnecting connection to another orderer. It closes when dropped.
pub(crate) struct Connection {
    shared: Arc<Shared>,
    _close_guard: DropGuard,
}

struct Shared {
    destination: Destination,
    dialler: Arc<Dialler>,
    state: Mutex<State>,
    /// Signals that a connection to another orderer was established, failed or closed.
    changed: watch::Sender<()>,
    failures: Mutex<u32>,
    closed: CancellationToken,
}

impl Connection {
    pub(crate) fn new(destination: Destination, dialler: Arc<Dialler>) -> Self {
        let closed = CancellationToken::new();
        Self {
            shared: Arc::new(Shared {
                destination,
                dialler,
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

    pub(crate) fn destination(&self) -> &Destination {
        &self.shared.destination
    }

    /// Returns the details of the other orderer's server certificate while the connection is up.
    pub(crate) fn server_certificate(&self) -> Option<Arc<CertificateSummary>> {
        match &*lock(&self.shared.state) {
            State::Up(link) => link.server.clone(),
            State::Dialling | State::Down { .. } => None,
        }
    }

    /// Returns the last error while the connection is backing off, and `None` otherwise.
    pub(crate) fn backoff_error(&self) -> Option<ConnectError> {
        match &*lock(&self.shared.state) {
            State::Down { retry_at: Some(at), reason } if *at > Instant::now() => {
                Some(ConnectError(reason.clone()))
            }
            _ => None,
        }
    }

    /// Returns the open connection to the other orderer, dialling if there is none. Dropping the
    /// future does not cancel the dial.
    ///
    /// # Errors
    /// Returns an error if the attempt fails, or immediately if the connection is backing off.
    pub(crate) async fn link(&self) -> Result<Link, ConnectError> {
        let mut changed = self.shared.changed.subscribe();
        let mut dialled = false;
        loop {
            {
                let mut state = lock(&self.shared.state);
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
            let next = match &*lock(&self.shared.state) {
                State::Down { retry_at, .. } => *retry_at,
                State::Dialling | State::Up(_) => None,
            };
            sleep_until(next.unwrap_or(now)).await;
        }
    }

    fn start(&self) {
        let shared = self.shared.clone();
        let tasks = &self.shared.dialler.tasks;
        let name = format!("connection to {}", shared.destination);
        let shutdown = tasks.shutdown().clone();
        tasks.spawn(name, async move {
            let reason: Arc<str> = tokio::select! {
                biased;
                () = shutdown.requested() => "communication has been shut down".into(),
                () = shared.closed.cancelled() => return,
                reason = shared.run() => reason,
            };
            shared.record_failure(reason);
        });
    }
}

impl Shared {
    /// Dials another orderer, drives the connection until it closes, and returns the reason.
    async fn run(&self) -> Arc<str> {
        let destination = &self.destination;
        let dialler = &self.dialler;
        let own_certificate = self.own_certificate();
        let dialling = dial(destination, dialler.tls.as_ref(), &dialler.tasks);
        let (link, mut driver) = match timeout(dialler.dial_timeout, dialling).await {
            Ok(Ok(connected)) => connected,
            Ok(Err(ConnectError(reason))) => return reason,
            Err(_) => return format!("no connection within {:?}", dialler.dial_timeout).into(),
        };
        tracing::debug!(target: LOG, "Connected to {destination}");
        let _up = GaugeGuard::new(dialler.up.clone());
        let renewal = Box::pin(self.wait_for_renewal(own_certificate, link.server.clone()));
        self.set(State::Up(link));
        let result = tokio::select! {
            result = &mut driver => result,
            () = tokio::time::sleep(STABLE_AFTER) => {
                *lock(&self.failures) = 0;
                tokio::select! {
                    result = &mut driver => result,
                    () = renewal => return "reconnecting, because a certificate was renewed".into(),
                }
            }
        };
        match result {
            Ok(()) => "the connection was closed by the peer".into(),
            Err(ConnectError(reason)) => reason,
        }
    }

    fn own_certificate(&self) -> Option<Vec<u8>> {
        Some(self.dialler.tls.as_ref()?.credentials.as_ref()?.certificate())
    }

    /// Resolves when either end has replaced the certificate of an open connection. Only a handshake
    /// shows a certificate, so the other end would otherwise report the old one as expired.
    async fn wait_for_renewal(
        &self,
        own: Option<Vec<u8>>,
        server: Option<Arc<CertificateSummary>>,
    ) {
        let dialler = &self.dialler;
        let (Some(tls), Some(server)) = (&dialler.tls, server) else {
            return std::future::pending().await;
        };
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if self.own_certificate() != own {
                return;
            }
            if (tls.clock)().plus_days(RENEWAL_DAYS) < server.not_after {
                continue;
            }
            let probe = dial(&self.destination, Some(tls), &dialler.tasks);
            if let Ok(Ok((link, _))) = timeout(dialler.dial_timeout, probe).await
                && link.server.is_some_and(|current| current.not_after != server.not_after)
            {
                return;
            }
        }
    }

    fn set(&self, state: State) {
        *lock(&self.state) = state;
        self.changed.send_replace(());
    }

    fn record_failure(&self, reason: Arc<str>) {
        let destination = &self.destination;
        let mut count = lock(&self.failures);
        let failures = *count;
        *count = failures.saturating_add(1);
        drop(count);
        // Fabric logs every failed attempt. Here only the first and every sixteenth are warnings.
        if failures.is_multiple_of(16) {
            tracing::warn!(target: LOG, "Unable to obtain connection to {destination}: {reason}");
        } else {
            tracing::debug!(target: LOG, "Unable to obtain connection to {destination}: {reason}");
        }
        let backoff = RECONNECT_BACKOFF.delay(failures);
        let retry_at = Some(Instant::now() + self.dialler.entropy.jitter(backoff));
        self.set(State::Down { retry_at, reason });
    }
}

/// Counts an open connection or stream in a gauge until it is dropped.
pub(super) struct GaugeGuard(IntGauge);

impl GaugeGuard {
    pub(super) fn new(gauge: IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}
