//! Tests whether this machine can open a new connection to a peer, without sending a request.

use futures::future::select_ok;
use quorate_identity::{X500Name, server_name};
use tokio_rustls::TlsConnector;

use super::client::{Failure, QueryError, greet};
use crate::outbound::dial::DialError;
use crate::security::Security;
use crate::transport::accept::with_readable_reason;
use crate::transport::{BoxStream, HostAndPort, connect_to_node};

/// Connects to `peer` at any of `addresses` without a messaging service, as on a standby. It never
/// uses a firewall. The caller must set a timeout. Cancellation-safe.
///
/// # Errors
/// Returns an error unless the peer authenticates itself and accepts this node's certificate.
pub async fn probe_directly(
    security: &Security,
    peer: &X500Name,
    addresses: &[HostAndPort],
) -> Result<(), QueryError> {
    if addresses.is_empty() {
        return Err(Failure::NoAddress.into());
    }
    let attempts = addresses.iter().map(|address| Box::pin(probe(security, peer, address)));
    Ok(select_ok(attempts).await.map(drop)?)
}

async fn probe(security: &Security, peer: &X500Name, address: &HostAndPort) -> Result<(), Failure> {
    let tcp = connect_to_node(address).await.map_err(DialError::from)?;
    let tls = TlsConnector::from(security.client_config(&security.serving_names(peer)))
        .connect(server_name(peer), tcp)
        .await
        .map_err(|error| DialError::Tls(address.clone(), with_readable_reason(error)))?;
    greet(&mut (Box::new(tls) as BoxStream), address).await
}
