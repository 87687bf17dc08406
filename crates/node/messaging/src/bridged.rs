//! The node's end of the firewall tunnel, where all inbound and outbound peer connections pass
//! through bridges.
//!
//! Only bridges connect to this listener, with certificates from the link's CA. The node trusts a
//! bridge's claim that a peer completed its TLS handshake, but validates the peer's certificates
//! itself. The node's TLS key never leaves the node. The node signs on request for handshakes at
//! the firewall, and signs only TLS handshake messages.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_identity::tls::{certificate_verify_side, validate_peer_path};
use quorate_identity::{SecureHash, SigningKey, X500Name};
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_runtime::{Shutdown, Tasks};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::accept::{self, HandshakeSlot, handshake};
use crate::dial::{DialError, verify_peer_name};
use crate::options::{HostAndPort, MESSAGE_OVERHEAD_BYTES, Options};
use crate::security::Security;
use crate::service::Shared;
use crate::tunnel::STEP_TIMEOUT;
use crate::tunnel::control::Signer;
use crate::tunnel::frame::{
    InboundPeer, OpenRequest, OpenResponse, Service, sanitise, write_frame,
};
use crate::tunnel::hub::Hub;

/// The tunnel hub that tracks the firewall bridges connected to a node.
pub(crate) type BridgeHub = Hub<TlsStream<TcpStream>>;

/// Creates the node's end of the tunnel, or returns `None` if the node is not behind a firewall.
pub(crate) fn hub(options: &Options, security: &Security) -> Option<Arc<BridgeHub>> {
    security.bridge_auth()?;
    let service = Service::from_party(security.party(), max_message(options));
    let signer = NodeSigner {
        key: service.key(),
        signing_key: security.party().identity().key().clone(),
    };
    Some(Hub::new(vec![service], Arc::new(signer)))
}

fn max_message(options: &Options) -> u64 {
    (options.max_message_bytes + MESSAGE_OVERHEAD_BYTES) as u64
}

/// Accepts connections from firewall bridges until shutdown is requested.
pub(crate) async fn run(
    shared: Arc<Shared>,
    bridges: Arc<BridgeHub>,
    listener: TcpListener,
    tasks: Tasks,
) {
    let Some(link) = shared.security.bridge_auth() else {
        return;
    };
    let config = link.party.server_config(shared.security.clock().clone());
    let acceptor = TlsAcceptor::from(config);
    let (pending, shutdown) = (shared.pending.clone(), tasks.shutdown().clone());
    accept::accept_loop(listener, &pending, &tasks, |tcp, from, slot| {
        let bridge = BridgeConnection {
            shared: shared.clone(),
            bridges: bridges.clone(),
            expected: link.expected.clone(),
            shutdown: shutdown.clone(),
        };
        bridge.serve(acceptor.clone(), tcp, from, slot)
    })
    .await;
}

struct BridgeConnection {
    shared: Arc<Shared>,
    bridges: Arc<BridgeHub>,
    expected: Option<X500Name>,
    shutdown: Shutdown,
}

impl BridgeConnection {
    async fn serve(
        self,
        acceptor: TlsAcceptor,
        tcp: TcpStream,
        from: SocketAddr,
        slot: HandshakeSlot,
    ) {
        let limit = self.shared.options.handshake_timeout;
        let handshaking = handshake(&acceptor, tcp);
        let Some((tls, bridge)) = slot
            .await_handshake(handshaking, limit, from, &self.shutdown)
            .await
        else {
            return;
        };
        if self
            .expected
            .as_ref()
            .is_some_and(|expected| *expected != bridge)
        {
            tracing::warn!(%from, "rejected a bridge: it presented the certificate of {bridge} instead of a \
                 copy of this node's");
            return;
        }
        let received = self
            .bridges
            .receive(tls.into(), &bridge, &from.to_string(), &self.shutdown)
            .await;
        if let Some((arrival, stream)) = received {
            self.handle_arrival(arrival, stream, &bridge).await;
        }
    }

    /// Validates and serves an inbound peer connection that a bridge has forwarded.
    async fn handle_arrival(
        &self,
        arrival: InboundPeer,
        mut stream: TlsStream<TcpStream>,
        bridge: &X500Name,
    ) {
        let security = &self.shared.security;
        let own_fingerprint = security.party().identity().path().leaf().fingerprint();
        let verified = if arrival.requested == own_fingerprint {
            let root = security.party().trust_root();
            validate_peer_path(root, &arrival.certificates, security.now())
                .map_err(|error| error_chain(&error))
        } else {
            Err("the firewall presented a TLS certificate that is not this node's".to_owned())
        };
        let from = arrival.from.parse::<SocketAddr>();
        let (name, from) = match (verified, from) {
            (Ok(name), Ok(from)) => (name, from),
            (verified, _) => {
                let reason = verified
                    .err()
                    .unwrap_or_else(|| "the peer's address is invalid".to_owned());
                tracing::warn!(%bridge, from = sanitise(&arrival.from), "rejected a peer that connected through the firewall: {reason}");
                let rejection = OpenResponse::Failed(reason);
                let write = write_frame(&mut stream, &rejection);
                let _ = timeout(STEP_TIMEOUT, write).await;
                return;
            }
        };
        let certificates = Vec::new();
        let response = OpenResponse::Opened { certificates };
        let written = timeout(STEP_TIMEOUT, write_frame(&mut stream, &response)).await;
        if matches!(written, Ok(Ok(()))) {
            accept::serve(&self.shared, &self.shutdown, stream, name, from).await;
        }
    }
}

/// Opens a connection to a peer through a firewall bridge. The bridge verifies the peer's identity,
/// and the node verifies it again.
pub(crate) async fn dial_via_bridge(
    shared: &Shared,
    bridges: &BridgeHub,
    peer: &X500Name,
    address: &HostAndPort,
) -> Result<TlsStream<TcpStream>, DialError> {
    let expected = shared.security.serving_names(peer);
    let request = OpenRequest::Dial {
        address: address.to_string(),
        requested: peer.clone(),
        expected: expected.clone(),
        max_message: max_message(&shared.options),
    };
    let (stream, certificates) = bridges
        .open(None, &request)
        .await
        .map_err(|error| DialError::Firewall(address.clone(), error.to_string()))?;
    let security = &shared.security;
    let found = validate_peer_path(security.party().trust_root(), &certificates, security.now());
    verify_peer_name(
        address,
        peer,
        &expected,
        found.map_err(|error| error_chain(&error)),
    )?;
    Ok(stream)
}

/// Signs with the node's TLS key for handshakes that the firewall performs.
struct NodeSigner {
    key: SecureHash,
    signing_key: SigningKey,
}

impl Signer for NodeSigner {
    fn sign(
        &self,
        key: SecureHash,
        message: Vec<u8>,
    ) -> BoxFuture<'static, Result<Vec<u8>, String>> {
        if key != self.key {
            return Box::pin(async {
                Err("the requested key is not this node's TLS key".to_owned())
            });
        }
        if certificate_verify_side(&message).is_none() {
            tracing::error!(
                "rejected a bridge's request to sign data that is not a TLS handshake; the \
                 firewall may be compromised"
            );
            return Box::pin(async { Err("only TLS 1.3 handshakes are signed".to_owned()) });
        }
        let signing_key = self.signing_key.clone();
        Box::pin(async move {
            // Signing may block on an HSM.
            let signed = blocking("signing for the firewall", move || {
                signing_key.sign(&message)
            })
            .await;
            let signature = signed.map_err(|error| error.to_string())?;
            let signature = signature.map_err(|error| error.to_string())?;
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
        let node = NodeSigner {
            key,
            signing_key: pair.clone().into(),
        };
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
        for message in [
            b"a transaction".as_slice(),
            &handshake[1..],
            &handshake[..129],
        ] {
            assert!(sign(key, message).unwrap_err().contains("handshakes"));
        }
    }
}
