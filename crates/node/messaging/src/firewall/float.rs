//! The float, which runs in the DMZ, accepts peer connections and forwards them to a bridge.
//!
//! The float is assumed to be open to compromise, so no security decision depends on it. It reads
//! the server name in a client's first TLS message, and then relays encrypted bytes to that node. It
//! stores nothing and opens no connections. It listens for peers only while it has an identity to
//! serve, so that a load balancer can detect which floats are usable.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_identity::X500Name;
use quorate_runtime::listener::{Listener, Slot, Slots};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Shutdown, Tasks};
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::sleep;

use super::audit::AuditLog;
use crate::status::Direction;
use crate::transport::accept::await_handshake;
use crate::transport::configure_socket;
use crate::transport::limiter::ConnectionLimiter;
use crate::tunnel::frame::{InboundPeer, OpenRequest};
use crate::tunnel::hub::Hub;
use crate::tunnel::relay::Relay;

/// Delay before the float retries binding the port on which it listens for peers.
const LISTEN_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum size in bytes of the TLS records with a client's first message.
const MAX_HELLO_BYTES: usize = 16 * 1024;

/// The float's listener for peer connections.
pub(super) struct Float {
    pub(super) listen: SocketAddr,
    pub(super) hub: Arc<Hub>,
    pub(super) audit: Arc<AuditLog>,
    pub(super) pending: Slots,
    pub(super) connections: ConnectionLimiter,
    pub(super) handshake_timeout: Duration,
    pub(super) lifetime: Option<Duration>,
    /// The text that the float echoes when a load balancer's health probe sends it.
    pub(super) health_check_phrase: Option<String>,
    /// The address on which peers are currently accepted, or `None` while the float is not
    /// listening.
    pub(super) listening: watch::Sender<Option<SocketAddr>>,
}

/// A peer that has completed its TLS handshake with the node `identity`.
struct AuthenticatedPeer {
    relay: Relay,
    name: X500Name,
    identity: X500Name,
}

impl Float {
    /// Listens for peers whenever a connected bridge has announced at least one node identity.
    pub(super) async fn run(self: Arc<Self>, tasks: Tasks) {
        let shutdown = tasks.shutdown().clone();
        let mut services = self.hub.services();
        loop {
            let opened = services.wait_for(|services| !services.is_empty());
            tokio::select! {
                () = shutdown.requested() => return,
                opened = opened => if opened.is_err() { return },
            }
            let listener = match Listener::bind_resolved("float", self.listen) {
                Ok(listener) => listener,
                Err(error) => {
                    tracing::error!(
                        "cannot listen for peers on {}: {error}; check whether another \
                         process uses the port",
                        self.listen
                    );
                    tokio::select! {
                        () = shutdown.requested() => return,
                        () = sleep(LISTEN_RETRY_DELAY) => continue,
                    }
                }
            };
            self.listening.send_replace(Some(listener.address()));
            tracing::info!("listening for peers on {}", listener.address());
            let admit = |tcp, from: SocketAddr| {
                let float = self.clone();
                let slot = self.pending.acquire_for(from.ip());
                let shutdown = shutdown.clone();
                Some(async move { float.serve(tcp, from, slot, &shutdown).await })
            };
            tokio::select! {
                () = listener.serve(tasks.clone(), admit) => {}
                _ = services.wait_for(Vec::is_empty) => {}
            }
            self.listening.send_replace(None);
            tracing::info!("stopped listening for peers: no bridge has an identity to serve");
        }
    }

    async fn serve(&self, tcp: TcpStream, from: SocketAddr, slot: Slot, shutdown: &Shutdown) {
        let silenced = self.audit.is_silenced(from);
        let started = Instant::now();
        let address = from.to_string();
        let reject = |peer: Option<&X500Name>, reason: &str| {
            if !silenced {
                self.audit.rejected(Direction::Inbound, &address, peer, reason);
            }
        };
        // Handshake errors are audited below, so they are wrapped in `Ok` to keep them out of
        // the process log.
        let handshaking = async { Ok(self.handshake(tcp, from).await) };
        let limit = self.handshake_timeout;
        let peer = match await_handshake(slot, handshaking, limit, from, shutdown).await {
            Some(Ok(Some(peer))) => peer,
            // The connection was a health probe.
            Some(Ok(None)) => return,
            Some(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return reject(None, "the client disconnected during the TLS handshake");
            }
            Some(Err(error)) => return reject(None, &error_chain(&error)),
            None => return reject(None, "the TLS handshake did not finish in time"),
        };
        let Some(_permit) = self.connections.try_acquire(&peer.name) else {
            return reject(Some(&peer.name), "the connection limit is reached");
        };
        let AuthenticatedPeer { relay, name, identity } = peer;
        let elapsed = started.elapsed();
        let connection =
            self.audit.connected(Direction::Inbound, &address, &name, &identity, elapsed);
        let summary = shutdown.run(relay.run(self.lifetime)).await;
        if let Some((connection, summary)) = connection.zip(summary) {
            connection.record_disconnect(&summary);
        }
    }

    /// Relays the TLS handshake to the node that the client requests by SNI. Returns `None` after
    /// responding to a health probe.
    async fn handshake(
        &self,
        mut tcp: TcpStream,
        from: SocketAddr,
    ) -> io::Result<Option<AuthenticatedPeer>> {
        configure_socket(&tcp)?;
        if let Some(phrase) = &self.health_check_phrase
            && starts_with(&tcp, phrase.as_bytes()).await?
        {
            tcp.write_all(phrase.as_bytes()).await?;
            tcp.shutdown().await?;
            return Ok(None);
        }
        let (hello, host) = read_hello(&mut tcp).await?;
        let identity = self.select_node(host.as_deref())?;
        let arrival = InboundPeer { from: from.to_string(), requested: identity.clone() };
        let request = OpenRequest::InboundPeer(arrival);
        let inside = self.hub.open(Some(&identity), &request).await.map_err(io::Error::other)?;
        let mut relay = Relay::new(Box::new(tcp), inside);
        relay.send_inward(&hello).await?;
        let name = relay.handshake().await.map_err(io::Error::other)?;
        Ok(Some(AuthenticatedPeer { relay, name, identity }))
    }

    /// Returns the node identity that matches the SNI host name. Without SNI, succeeds only if
    /// exactly one identity is served.
    fn select_node(&self, host: Option<&str>) -> io::Result<X500Name> {
        let services = self.hub.services();
        let services = services.borrow();
        let found = match (host, services.as_slice()) {
            (Some(host), services) => services.iter().find(|service| service.matches_sni(host)),
            (None, [only]) => Some(only),
            (None, _) => None,
        };
        found.map(|service| service.identity.clone()).ok_or_else(|| {
            io::Error::other(match host {
                Some(_) => "the client requested an identity that is not served here",
                None => "the client did not request an identity (no SNI)",
            })
        })
    }
}

/// Reads until a well-formed TLS ClientHello has arrived. Returns the bytes, and its server name.
async fn read_hello(tcp: &mut TcpStream) -> io::Result<(Vec<u8>, Option<String>)> {
    let mut acceptor = Acceptor::default();
    let mut bytes = vec![0; MAX_HELLO_BYTES];
    let mut length = 0;
    let mut parsed = 0;
    while parsed < MAX_HELLO_BYTES {
        if parsed == length {
            length += tcp.read(&mut bytes[length..]).await?;
        }
        match acceptor.read_tls(&mut &bytes[parsed..length])? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => parsed += count,
        }
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| io::Error::other(error))? {
            bytes.truncate(length);
            return Ok((bytes, accepted.client_hello().server_name().map(str::to_owned)));
        }
    }
    Err(io::Error::other("the client's first TLS message is too large"))
}

/// Returns whether the stream starts with `phrase`, without consuming any bytes. Returns as soon as
/// a byte differs.
async fn starts_with(tcp: &TcpStream, phrase: &[u8]) -> io::Result<bool> {
    /// Poll interval while only a prefix of the health check phrase has arrived on a connection.
    const PEEK_INTERVAL: Duration = Duration::from_millis(20);
    let mut peeked = vec![0; phrase.len()];
    loop {
        let length = tcp.peek(&mut peeked).await?;
        if length == 0 || !phrase.starts_with(&peeked[..length]) {
            return Ok(false);
        }
        if length == phrase.len() {
            return Ok(true);
        }
        // The socket stays readable while it has unread bytes, so waiting for readiness would spin.
        sleep(PEEK_INTERVAL).await;
    }
}
