//! The node's end of the firewall tunnel, where all inbound and outbound peer connections pass
//! through bridges.
//!
//! Only bridges connect to this listener, with certificates from the link's CA. The node trusts a
//! bridge's claim that a peer completed its TLS handshake, but validates the peer's certificates
//! itself. The node's TLS key never leaves the node. The node signs on request for handshakes at
//! the firewall, and signs only TLS handshake messages.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_identity::tls::certificate_verify_side;
use quorate_identity::{CertificatePath, PathError, PeerError, SecureHash, SigningKey, X500Name};
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::{blocking, error_chain};

use super::control::{SignError, SignFuture, Signer};
use super::frame::{InboundPeer, OpenResponse, PEER_REVOKED, Service};
use super::hub::Hub;
use crate::options::Options;
use crate::security::Security;
use crate::transport::{BoxStream, sanitise};

/// The reason why a node rejects a peer that a bridge has forwarded.
#[derive(Debug, thiserror::Error)]
enum ArrivalError {
    #[error("the firewall presented a TLS certificate that is not this node's")]
    OtherIdentity,
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("the firewall forwarded a connection with an invalid peer address")]
    Address,
}

/// Creates the node's registry of firewall bridges, or `None` if it is not behind a firewall.
pub(crate) fn hub(options: &Options, security: &Security) -> Option<Arc<Hub>> {
    security.bridge_auth.as_ref()?;
    let service = Service::from_party(&security.party, options.max_encoded_bytes());
    let signer =
        NodeSigner { key: service.key(), signing_key: security.party.identity().key().clone() };
    Some(Hub::new(vec![service], Some(Box::new(signer))))
}

/// Handles a connection from `bridge`. If it carries an inbound peer with valid certificates,
/// returns it with that peer's path and address. Other connections are passed to `hub`.
pub(crate) async fn accept_peer(
    hub: &Arc<Hub>,
    security: &Security,
    stream: BoxStream,
    bridge: &X500Name,
    from: SocketAddr,
    shutdown: &Shutdown,
) -> Option<(BoxStream, CertificatePath, SocketAddr)> {
    let expected = security.bridge_auth.as_ref()?.expected.as_ref();
    if expected.is_some_and(|expected| expected != bridge) {
        tracing::warn!(
            %from,
            "rejected a bridge: it presented the certificate of {bridge} instead of a copy of \
             this node's"
        );
        return None;
    }
    let from = from.to_string();
    let (arrival, mut stream) = hub.receive(stream, bridge, &from, shutdown).await?;
    match validate_arrival(security, &arrival) {
        Ok((path, from)) => {
            let certificates = Vec::new();
            let sent = OpenResponse::Opened { certificates }.send(&mut stream).await;
            sent.then_some((stream, path, from))
        }
        Err(ArrivalError::Peer(PeerError::Path(PathError::Revoked { .. }))) => {
            let response = OpenResponse::Failed(PEER_REVOKED.to_owned());
            response.send(&mut stream).await;
            None
        }
        Err(error) => {
            let reason = error_chain(&error);
            tracing::warn!(
                %bridge, from = sanitise(&arrival.from),
                "rejected a peer that connected through the firewall: {reason}"
            );
            OpenResponse::Failed(reason).send(&mut stream).await;
            None
        }
    }
}

fn validate_arrival(
    security: &Security,
    arrival: &InboundPeer,
) -> Result<(CertificatePath, SocketAddr), ArrivalError> {
    if arrival.requested != security.party.identity().path().leaf().fingerprint() {
        return Err(ArrivalError::OtherIdentity);
    }
    let path = security.validate_peer(&arrival.certificates)?;
    let from = arrival.from.parse().map_err(|_| ArrivalError::Address)?;
    Ok((path, from))
}

/// Signs with the node's TLS key for handshakes that the firewall performs.
struct NodeSigner {
    key: SecureHash,
    signing_key: SigningKey,
}

impl Signer for NodeSigner {
    fn sign(&self, key: SecureHash, message: Vec<u8>) -> SignFuture {
        if key != self.key {
            return Box::pin(async { Err(SignError::WrongKey) });
        }
        if certificate_verify_side(&message).is_none() {
            tracing::error!(
                "rejected a bridge's request to sign data that is not a TLS handshake; the \
                 firewall may be compromised"
            );
            return Box::pin(async { Err(SignError::NotHandshake) });
        }
        let signing_key = self.signing_key.clone();
        Box::pin(async move {
            // Signing may block on an HSM.
            let sign = move || signing_key.sign(&message);
            let signed = blocking("signing for the firewall", sign).await;
            let signature = signed.map_err(|error| SignError::Key(error.into()))?;
            let signature = signature.map_err(|error| SignError::Key(error.into()))?;
            Ok(signature.as_bytes().to_vec())
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_identity::{KeyPair, SignatureScheme};

    use super::*;

    #[test]
    fn signs_only_handshakes_for_own_key() {
        let pair = KeyPair::generate(SignatureScheme::EcdsaP256);
        let key = SecureHash::sha256(b"certificate");
        let node = NodeSigner { key, signing_key: pair.clone().into() };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let sign = |key, message: &[u8]| runtime.block_on(node.sign(key, message.to_vec()));
        let mut handshake = vec![b' '; 64];
        handshake.extend(b"TLS 1.3, server CertificateVerify\0");
        handshake.extend([7; 32]);
        let signature = sign(key, &handshake).unwrap();
        let signature = quorate_identity::Signature::from_bytes(&signature).unwrap();
        pair.public().verify(&handshake, &signature).unwrap();
        let other = SecureHash::sha256(b"another certificate");
        assert!(sign(other, &handshake).is_err());
        for message in [b"a transaction".as_slice(), &handshake[1..], &handshake[..129]] {
            let error = sign(key, message).unwrap_err().to_string();
            assert!(error.contains("handshakes"), "{error}");
        }
    }
}
