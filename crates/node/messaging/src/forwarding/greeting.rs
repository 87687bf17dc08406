//! Authenticates two instances to each other with their forwarding keys.
//!
//! TLS shows only that the other end has the node's TLS key, which a bridge has too. So the relay
//! sends a signed [`Hello`], and the owner returns its own signature. Both signatures cover a secret
//! of the TLS connection, so they are worthless on any other.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{KeyPair, PublicKey, Signature, X500Name};
use rustls::{ConnectionCommon, ProtocolVersion};

use crate::instances::Instances;
use crate::transport::BoxStream;
use crate::transport::query_frame::{read_frame, write_frame};

const MAX_FRAME_BYTES: usize = 4096;

/// The `tls-exporter` channel binding of RFC 9266. Only the two ends of a TLS connection know it.
#[derive(BorshSerialize)]
pub(super) struct ChannelBinding([u8; 32]);

impl ChannelBinding {
    /// Fails before TLS 1.3, where two connections could be made to have the same value.
    pub(super) fn of<Side>(connection: &ConnectionCommon<Side>) -> io::Result<Self> {
        if connection.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
            return Err(io::Error::other("forwarding needs TLS 1.3"));
        }
        let binding = connection.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None);
        binding.map(Self).map_err(io::Error::other)
    }
}

/// The first frame of a connection. The variant is the version of the protocol.
#[derive(BorshSerialize, BorshDeserialize)]
enum Hello {
    /// `peer` has sent all messages on this connection.
    V1 { forwarder: PublicKey, peer: X500Name, signature: Signature },
}

/// What both ends sign.
#[derive(BorshSerialize)]
struct Transcript<'a> {
    binding: &'a ChannelBinding,
    forwarder: &'a PublicKey,
    owner: &'a PublicKey,
    peer: &'a X500Name,
}

impl Transcript<'_> {
    fn of_forwarder(&self) -> io::Result<Vec<u8>> {
        borsh::to_vec(&("quorate forwarder", self))
    }

    fn of_owner(&self) -> io::Result<Vec<u8>> {
        borsh::to_vec(&("quorate forwarding owner", self))
    }
}

/// Announces the messages of `peer`. Fails unless the other end has the private key of `owner`.
pub(super) async fn greet_owner(
    stream: &mut BoxStream,
    binding: &ChannelBinding,
    key: &KeyPair,
    owner: &PublicKey,
    peer: &X500Name,
) -> io::Result<()> {
    let transcript = Transcript { binding, forwarder: key.public(), owner, peer };
    let signature = key.sign(&transcript.of_forwarder()?);
    let hello = Hello::V1 { forwarder: key.public().clone(), peer: peer.clone(), signature };
    write_frame(stream, &borsh::to_vec(&hello)?).await?;
    let signature = borsh::from_slice(&read_frame(stream, MAX_FRAME_BYTES).await?)?;
    owner.verify(&transcript.of_owner()?, &signature).map_err(io::Error::other)
}

/// Returns the peer whose messages the connection carries. Fails unless the other end is one of
/// `instances`, and has meant to reach the holder of `key`.
pub(super) async fn accept_forwarder(
    stream: &mut BoxStream,
    binding: &ChannelBinding,
    key: &KeyPair,
    instances: &Instances,
) -> io::Result<X500Name> {
    let Hello::V1 { forwarder, peer, signature } =
        borsh::from_slice(&read_frame(stream, MAX_FRAME_BYTES).await?)?;
    if !instances.contains(&forwarder) {
        return Err(io::Error::other("its key is not that of an active instance"));
    }
    let transcript =
        Transcript { binding, forwarder: &forwarder, owner: key.public(), peer: &peer };
    forwarder.verify(&transcript.of_forwarder()?, &signature).map_err(io::Error::other)?;
    write_frame(stream, &borsh::to_vec(&key.sign(&transcript.of_owner()?))?).await?;
    Ok(peer)
}

#[cfg(test)]
mod tests {
    use quorate_identity::SignatureScheme;

    use super::*;
    use crate::instances::OtherInstance;

    const BINDING: ChannelBinding = ChannelBinding([1; 32]);

    /// An owner that knows one forwarder.
    struct Fixture {
        forwarder: KeyPair,
        owner: KeyPair,
        instances: Instances,
        peer: X500Name,
    }

    fn key() -> KeyPair {
        KeyPair::generate(SignatureScheme::Ed25519)
    }

    fn connection() -> (BoxStream, BoxStream) {
        let (client, server) = tokio::io::duplex(MAX_FRAME_BYTES);
        (Box::new(client), Box::new(server))
    }

    impl Fixture {
        fn new() -> Self {
            let forwarder = key();
            let instances = Instances::default();
            instances.replace(vec![OtherInstance {
                name: String::new(),
                key: forwarder.public().clone(),
                addresses: Vec::new(),
                streams: 0,
            }]);
            Self {
                forwarder,
                owner: key(),
                instances,
                peer: "O=Peer, L=Oslo, C=NO".parse().unwrap(),
            }
        }

        fn transcript<'a>(&'a self, binding: &'a ChannelBinding) -> Transcript<'a> {
            let forwarder = self.forwarder.public();
            Transcript { binding, forwarder, owner: self.owner.public(), peer: &self.peer }
        }

        async fn owner_accepts(&self, signature: Signature) -> bool {
            let (mut client, mut server) = connection();
            let forwarder = self.forwarder.public().clone();
            let hello = Hello::V1 { forwarder, peer: self.peer.clone(), signature };
            write_frame(&mut client, &borsh::to_vec(&hello).unwrap()).await.unwrap();
            accept_forwarder(&mut server, &BINDING, &self.owner, &self.instances).await.is_ok()
        }

        async fn forwarder_accepts(&self, signature: Signature) -> bool {
            let (mut client, mut server) = connection();
            write_frame(&mut server, &borsh::to_vec(&signature).unwrap()).await.unwrap();
            let owner = self.owner.public();
            greet_owner(&mut client, &BINDING, &self.forwarder, owner, &self.peer).await.is_ok()
        }
    }

    /// A bridge knows the public keys, and can intercept the signatures of other connections.
    #[tokio::test]
    async fn owner_accepts_only_the_forwarders_signature_for_this_connection() {
        let fixture = Fixture::new();
        let signed = fixture.transcript(&BINDING).of_forwarder().unwrap();
        let intercepted = fixture.transcript(&ChannelBinding([2; 32])).of_forwarder().unwrap();
        let reflected = fixture.transcript(&BINDING).of_owner().unwrap();
        assert!(fixture.owner_accepts(fixture.forwarder.sign(&signed)).await);
        assert!(!fixture.owner_accepts(key().sign(&signed)).await);
        assert!(!fixture.owner_accepts(fixture.forwarder.sign(&intercepted)).await);
        assert!(!fixture.owner_accepts(fixture.forwarder.sign(&reflected)).await);
    }

    #[tokio::test]
    async fn forwarder_accepts_only_the_owners_signature_for_this_connection() {
        let fixture = Fixture::new();
        let signed = fixture.transcript(&BINDING).of_owner().unwrap();
        let intercepted = fixture.transcript(&ChannelBinding([2; 32])).of_owner().unwrap();
        assert!(fixture.forwarder_accepts(fixture.owner.sign(&signed)).await);
        assert!(!fixture.forwarder_accepts(key().sign(&signed)).await);
        assert!(!fixture.forwarder_accepts(fixture.owner.sign(&intercepted)).await);
    }
}
