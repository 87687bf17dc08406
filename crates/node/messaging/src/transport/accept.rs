//! Accepts inbound connections, performs their TLS handshakes and identifies the clients.
//!
//! Unauthenticated clients can reach this code. A connection costs a task and a socket until its
//! certificate is verified, so pending handshakes are limited in number and duration. Load
//! balancers connect and disconnect without sending data every few seconds, so such connections are
//! logged only at debug level.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use quorate_identity::tls::peer_rejection;
use quorate_identity::{CertificatePath, PathError, PeerError};
use quorate_runtime::listener::{Evicted, Listener, Slot, Slots};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Shutdown, Tasks};
use rustls::{CommonState, ServerConfig};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::{BoxStream, Stream, configure_socket};

/// The server's side of a TLS connection. It converts to a [`BoxStream`].
pub(crate) type ServerStream = Box<TlsStream<BoxStream>>;

/// A port that accepts clients with mutual TLS.
pub(crate) struct TlsListener {
    pub(crate) listener: Listener,
    pub(crate) config: Arc<ServerConfig>,
    /// The connections whose TLS handshake is in progress.
    pub(crate) pending: Slots,
    pub(crate) handshake_timeout: Duration,
}

impl TlsListener {
    /// Accepts connections until `tasks` shuts down, and calls `serve` in the connection's task
    /// with the certificates and address of each authenticated client.
    pub(crate) async fn serve<F>(
        self,
        tasks: Tasks,
        serve: impl FnOnce(ServerStream, CertificatePath, SocketAddr) -> F + Clone + Send + 'static,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let shutdown = tasks.shutdown().clone();
        let limit = self.handshake_timeout;
        let admit = move |tcp, from: SocketAddr| {
            let slot = self.pending.acquire_for(from.ip());
            let handshake = handshake(TlsAcceptor::from(self.config.clone()), tcp);
            let serve = serve.clone();
            let shutdown = shutdown.clone();
            Some(async move {
                let client = await_handshake(slot, handshake, limit, from, &shutdown).await;
                if let Some((stream, path)) = client {
                    serve(stream, path, from).await;
                }
            })
        };
        self.listener.serve(tasks, admit).await;
    }
}

async fn handshake(
    acceptor: TlsAcceptor,
    tcp: TcpStream,
) -> io::Result<(ServerStream, CertificatePath)> {
    configure_socket(&tcp)?;
    accept_tls(acceptor, tcp).await
}

/// Performs the server's side of a TLS handshake, and returns the client's certificates.
pub(crate) async fn accept_tls(
    acceptor: TlsAcceptor,
    stream: impl Stream + 'static,
) -> io::Result<(ServerStream, CertificatePath)> {
    let tls = acceptor.accept(Box::new(stream) as BoxStream).await?;
    let path = peer_path(tls.get_ref().1)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    Ok((Box::new(tls), path))
}

/// Returns the certificates that the other side presented in a completed handshake.
pub(crate) fn peer_path(connection: &CommonState) -> Result<CertificatePath, PeerError> {
    let certificates = connection.peer_certificates().unwrap_or_default();
    CertificatePath::from_ders(certificates).map_err(PeerError::Certificate)
}

/// Returns the certificate verifier's reason if it made a handshake fail.
fn rejection(error: &io::Error) -> Option<&PeerError> {
    peer_rejection(error.get_ref()?.downcast_ref()?)
}

/// Replaces a handshake's error with the certificate verifier's reason, if there is one. The TLS
/// library would display that reason in its debug format.
pub(crate) fn with_readable_reason(error: io::Error) -> io::Error {
    match rejection(&error) {
        Some(reason) => io::Error::new(error.kind(), error_chain(reason)),
        None => error,
    }
}

/// Describes a handshake's error as [`with_readable_reason`] does.
pub(crate) fn readable_reason(error: &io::Error) -> String {
    match rejection(error) {
        Some(reason) => error_chain(reason),
        None => error_chain(error),
    }
}

/// Waits for a connection's TLS handshake. Returns `None` on shutdown, or after logging that the
/// handshake failed, timed out or was evicted.
pub(crate) async fn await_handshake<T>(
    slot: Slot,
    handshake: impl Future<Output = io::Result<T>>,
    limit: Duration,
    from: SocketAddr,
    shutdown: &Shutdown,
) -> Option<T> {
    // The handshake's state is large, and each wrapper would hold a copy if it were not boxed.
    let handshake = timeout(limit, Box::pin(handshake));
    match shutdown.run(slot.run(handshake)).await? {
        Ok(Ok(Ok(client))) => return Some(client),
        // A revoked peer keeps dialling, and the node has already logged its revocation.
        Ok(Ok(Err(error)))
            if matches!(rejection(&error), Some(PeerError::Path(PathError::Revoked { .. }))) =>
        {
            tracing::debug!(%from, "rejected a connection from a revoked peer");
        }
        Ok(Ok(Err(error))) if error.kind() == io::ErrorKind::InvalidData => {
            let reason = error_chain(&with_readable_reason(error));
            tracing::info!(%from, "rejected a connection: {reason}");
        }
        Ok(Ok(Err(error))) => {
            tracing::debug!(%from, "a connection was closed during its TLS handshake: {error}");
        }
        Ok(Err(_)) => tracing::debug!(%from, "the TLS handshake of a connection timed out"),
        Err(Evicted) => tracing::debug!(
            %from,
            "dropped a pending connection: too many handshakes are in progress"
        ),
    }
    None
}
