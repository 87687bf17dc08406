//! The node's end of the firewall tunnel, where all inbound and outbound peer connections pass
//! through bridges.
//!
//! Only bridges connect to this listener, with certificates from the link's CA. A tunnel connection
//! stands in for a TCP connection: the node runs its own TLS handshake with the peer inside it, and
//! takes only the peer's address from the firewall.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_identity::{CertificatePath, X500Name};
use quorate_runtime::Shutdown;
use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsStream;

use super::frame::{HandshakeReport, Service, write_frame};
use super::hub::Hub;
use crate::security::Security;
use crate::transport::BoxStream;
use crate::transport::accept::{peer_path, readable_reason};

/// Creates the node's registry of firewall bridges, or `None` if it is not behind a firewall.
pub(crate) fn hub(security: &Security) -> Option<Arc<Hub>> {
    security.bridge_auth.as_ref()?;
    Some(Hub::new(vec![Service::from_party(&security.party)]))
}

/// Handles a connection from `bridge`. If it carries an inbound client, returns it with the address
/// of that client, which is not authenticated yet. Other connections are passed to `hub`.
pub(crate) async fn accept_client(
    hub: &Arc<Hub>,
    security: &Security,
    stream: BoxStream,
    bridge: &X500Name,
    from: SocketAddr,
    shutdown: &Shutdown,
) -> Option<(BoxStream, SocketAddr)> {
    let expected = security.bridge_auth.as_ref()?.expected.as_ref();
    if expected.is_some_and(|expected| expected != bridge) {
        tracing::warn!(
            %from,
            "rejected a bridge: it presented the certificate of {bridge} instead of a copy of \
             this node's"
        );
        return None;
    }
    let (arrival, stream) = hub.receive(stream, bridge, &from.to_string(), shutdown).await?;
    let Ok(client) = arrival.from.parse() else {
        tracing::warn!(%from, "the firewall forwarded a connection with an invalid address");
        return None;
    };
    Some((stream, client))
}

/// Reports the result of a TLS handshake in a tunnel connection to the firewall. Returns the TLS
/// stream and the peer's certificates, or the handshake's error.
pub(crate) async fn report_handshake(
    handshake: Result<TlsStream<BoxStream>, (io::Error, BoxStream)>,
) -> io::Result<(BoxStream, CertificatePath)> {
    match handshake {
        Ok(tls) => {
            let mut tls = Box::new(tls);
            let path = peer_path(tls.get_ref().1).map_err(io::Error::other)?;
            // The report must not split a TLS record.
            tls.flush().await?;
            let report: HandshakeReport = Ok(path.name().clone());
            let tunnel = tls.get_mut().0;
            write_frame(tunnel, &report).await?;
            Ok((tls, path))
        }
        Err((error, mut tunnel)) => {
            let report: HandshakeReport = Err(readable_reason(&error));
            // The handshake's error is the more useful one.
            let _ = write_frame(&mut tunnel, &report).await;
            Err(error)
        }
    }
}
