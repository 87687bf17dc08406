//! Accepts inbound TCP connections, performs the TLS handshake, identifies the peer and enforces
//! connection limits.
//!
//! Unauthenticated clients can reach this code. A connection costs a task and a socket until its
//! certificate is verified, so pending handshakes are limited in number and duration. Load
//! balancers connect and disconnect without sending data every few seconds, so such connections are
//! logged only at debug level.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::X500Name;
use quorate_runtime::{Shutdown, Tasks};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use crate::dial::configure_socket;
use crate::inbound;
use crate::security::peer_legal_name;
use crate::service::{Shared, lock};

/// Backoff after `accept` fails. The usual cause is a lack of file descriptors or memory, which an
/// immediate retry would not fix.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);
/// One organisation may use at most the total connection limit divided by this number, so that it
/// cannot lock out other peers.
const ORGANISATION_SHARE_DIVISOR: usize = 4;
/// The minimum per-organisation connection limit. It allows one connection for each of the
/// organisation's nodes, plus stale connections after a failover.
const MIN_ORGANISATION_CONNECTIONS: usize = 16;

/// Accepts peer connections until shutdown is requested.
pub(crate) async fn run(shared: Arc<Shared>, listener: TcpListener, tasks: Tasks) {
    let acceptor = TlsAcceptor::from(shared.security.server.clone());
    let (pending, shutdown) = (shared.pending.clone(), tasks.shutdown().clone());
    accept_loop(listener, &pending, &tasks, |tcp, from, slot| {
        let incoming = IncomingConnection {
            shared: shared.clone(),
            from,
            shutdown: shutdown.clone(),
        };
        incoming.run(acceptor.clone(), tcp, slot)
    })
    .await;
}

/// Accepts connections until shutdown is requested, and runs `serve` for each in its own task.
pub(crate) async fn accept_loop<F>(
    listener: TcpListener,
    pending: &Arc<PendingHandshakes>,
    tasks: &Tasks,
    serve: impl Fn(TcpStream, SocketAddr, HandshakeSlot) -> F,
) where
    F: Future<Output = ()> + Send + 'static,
{
    let shutdown = tasks.shutdown().clone();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.requested() => return,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((tcp, from)) => {
                let slot = PendingHandshakes::admit(pending);
                tasks.spawn(format!("connection from {from}"), serve(tcp, from, slot));
            }
            Err(error) if is_peer_error(&error) => {
                tracing::debug!("a connection was closed before it was accepted: {error}")
            }
            Err(error) => {
                tracing::warn!("cannot accept connections: {error}; check the limit of open files");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

fn is_peer_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}

struct IncomingConnection {
    shared: Arc<Shared>,
    from: SocketAddr,
    shutdown: Shutdown,
}

impl IncomingConnection {
    async fn run(self, acceptor: TlsAcceptor, tcp: TcpStream, slot: HandshakeSlot) {
        let from = self.from;
        let limit = self.shared.options.handshake_timeout;
        let handshaking = handshake(&acceptor, tcp);
        let Some((tls, name)) = slot
            .await_handshake(handshaking, limit, from, &self.shutdown)
            .await
        else {
            return;
        };
        serve(&self.shared, &self.shutdown, tls.into(), name, from).await;
    }
}

/// Serves an authenticated peer's connection, unless a connection limit is reached.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    shutdown: &Shutdown,
    tls: tokio_rustls::TlsStream<TcpStream>,
    name: X500Name,
    from: SocketAddr,
) {
    let Some(_permit) = shared.connections.try_acquire(&name) else {
        tracing::warn!(%from, peer = %name, "rejected a connection: the connection limit is reached");
        return;
    };
    inbound::serve(shared, shutdown, tls, name, from).await;
}

/// Performs the server side of the TLS handshake, and returns the stream and the client's legal
/// name.
pub(crate) async fn handshake(
    acceptor: &TlsAcceptor,
    tcp: TcpStream,
) -> io::Result<(TlsStream<TcpStream>, X500Name)> {
    configure_socket(&tcp)?;
    let tls = acceptor.accept(tcp).await?;
    let name = peer_legal_name(tls.get_ref().1.peer_certificates())
        .map_err(|reason| io::Error::new(io::ErrorKind::InvalidData, reason))?;
    Ok((tls, name))
}

/// Tracks the connections whose TLS handshake is in progress. When the limit is reached, a new
/// connection evicts the oldest.
#[derive(Debug)]
pub(crate) struct PendingHandshakes {
    limit: usize,
    entries: Mutex<(u64, BTreeMap<u64, CancellationToken>)>,
}

/// A connection's slot among the pending handshakes. Dropping it frees the slot.
pub(crate) struct HandshakeSlot {
    id: u64,
    /// Cancelled when a newer connection evicts this one.
    evicted: CancellationToken,
    pending: Arc<PendingHandshakes>,
}

impl PendingHandshakes {
    /// Creates a tracker for up to `limit` pending handshakes, and at least one.
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit: limit.max(1),
            entries: Mutex::default(),
        })
    }

    /// Returns the number of pending handshakes.
    pub(crate) fn count(&self) -> usize {
        lock(&self.entries).1.len()
    }

    fn admit(pending: &Arc<Self>) -> HandshakeSlot {
        let evicted = CancellationToken::new();
        let mut entries = lock(&pending.entries);
        if entries.1.len() >= pending.limit
            && let Some((_, oldest)) = entries.1.pop_first()
        {
            oldest.cancel();
        }
        let id = entries.0;
        entries.0 += 1;
        entries.1.insert(id, evicted.clone());
        HandshakeSlot {
            id,
            evicted,
            pending: pending.clone(),
        }
    }
}

impl HandshakeSlot {
    /// Waits for a connection's handshake. Returns `None` on shutdown, or after logging that the
    /// handshake failed, timed out or was evicted.
    pub(crate) async fn await_handshake<T>(
        self,
        handshake: impl Future<Output = io::Result<T>>,
        limit: Duration,
        from: SocketAddr,
        shutdown: &Shutdown,
    ) -> Option<T> {
        let outcome = tokio::select! {
            biased;
            () = shutdown.requested() => return None,
            () = self.evicted.cancelled() => {
                tracing::debug!(%from, "dropped the oldest pending connection: too many handshakes are in \
                     progress");
                return None;
            }
            outcome = timeout(limit, handshake) => outcome,
        };
        match outcome {
            Ok(Ok(handshake_result)) => return Some(handshake_result),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::info!(%from, "rejected a connection: {error}");
            }
            Ok(Err(error)) => {
                tracing::debug!(%from, "a connection was closed during its TLS handshake: {error}");
            }
            Err(_) => {
                tracing::debug!(%from, "the TLS handshake of a connection timed out");
            }
        }
        None
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        lock(&self.pending.entries).1.remove(&self.id);
    }
}

/// Limits the number of authenticated peer connections, in total and per organisation.
#[derive(Debug)]
pub(crate) struct ConnectionLimiter {
    limit: usize,
    /// The number of open connections of each organisation.
    by_organisation: Mutex<BTreeMap<String, usize>>,
}

/// A permit for one authenticated peer connection. Dropping it releases the permit.
pub(crate) struct ConnectionPermit<'a> {
    connections: &'a ConnectionLimiter,
    organisation: String,
}

impl ConnectionLimiter {
    /// Creates a limiter that allows up to `limit` connections.
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            limit,
            by_organisation: Mutex::default(),
        }
    }

    /// Returns the number of open authenticated connections.
    pub(crate) fn count(&self) -> usize {
        lock(&self.by_organisation).values().sum()
    }

    /// Acquires a permit for a connection from `peer`. Returns `None` if the total limit or the
    /// limit of the peer's organisation is reached.
    pub(crate) fn try_acquire(&self, peer: &X500Name) -> Option<ConnectionPermit<'_>> {
        let organisation = organisation(peer);
        let mut by_organisation = lock(&self.by_organisation);
        let total: usize = by_organisation.values().sum();
        let organisation_count = by_organisation
            .get(&organisation)
            .copied()
            .unwrap_or_default();
        if total >= self.limit
            || organisation_count
                >= (self.limit / ORGANISATION_SHARE_DIVISOR).max(MIN_ORGANISATION_CONNECTIONS)
        {
            return None;
        }
        by_organisation.insert(organisation.clone(), organisation_count + 1);
        Some(ConnectionPermit {
            connections: self,
            organisation,
        })
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        let mut by_organisation = lock(&self.connections.by_organisation);
        if let Some(count) = by_organisation.get_mut(&self.organisation) {
            *count -= 1;
        }
        by_organisation.retain(|_, count| *count > 0);
    }
}

/// Returns the part of a legal name that all certificates of an organisation share. The
/// organisation's own CA can issue certificates for any number of common names and organisational
/// units.
fn organisation(peer: &X500Name) -> String {
    let state = peer.state().unwrap_or_default();
    [peer.organisation(), peer.locality(), state, peer.country()].join(", ")
}
