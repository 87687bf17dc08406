//! The wire format of the tunnel between float, bridge and node, excluding relayed peer traffic.
//!
//! Each frame is a four-byte big-endian length followed by a Borsh-encoded value. Every connection
//! starts with a [`Greeting`] from the dialling side, which carries the protocol version.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{Certificate, CertificatePath, SecureHash, TlsParty, TrustStore, X500Name};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::STEP_TIMEOUT;

/// The version of the protocol between float, bridge and node. Both ends must use the same version.
const VERSION: u16 = 1;
/// The magic bytes at the start of a bridge's connection, which let other protocols be rejected
/// early.
const MAGIC: [u8; 4] = *b"QTUN";
/// Maximum size of a firewall tunnel frame in bytes. It fits the certificates of many nodes.
const MAX_FRAME_BYTES: u32 = 1024 * 1024;
/// Maximum number of roots in all services that a bridge or node announces. They fit in one frame.
pub(crate) const MAX_ANNOUNCED_ROOTS: usize = 256;
/// The reason with which a node rejects a revoked peer that the firewall has forwarded.
pub(crate) const PEER_REVOKED: &str = "the peer's certificate is revoked";

/// The first frame that a firewall bridge sends on a connection to a float or node.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct Greeting {
    magic: [u8; 4],
    version: u16,
    pub(crate) purpose: Purpose,
}

/// A random id that associates a firewall bridge's pre-opened idle connections with its control
/// connection. It changes on every reconnect.
pub(crate) type SessionId = [u8; 16];

/// The purpose of a bridge's connection to a float or node, as declared in its first frame.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum Purpose {
    /// The bridge's control connection, for node identities, signing requests and heartbeats.
    Control { session: SessionId },
    /// An idle connection that the bridge opens in advance, for the float or node to use for a
    /// peer.
    Spare { session: SessionId },
    /// A connection that relays the traffic of an inbound peer to a node.
    InboundPeer(InboundPeer),
}

/// An inbound peer connection that has completed its TLS handshake at the float.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct InboundPeer {
    /// The DER certificates that the peer presented, leaf first.
    pub(crate) certificates: Vec<Vec<u8>>,
    /// The peer's IP address and port.
    pub(crate) from: String,
    /// The node identity that the peer requested, as the fingerprint of its TLS certificate.
    pub(crate) requested: SecureHash,
}

/// A float's or node's request to carry a peer's traffic on an idle connection that the bridge
/// opened in advance. It is their first frame on that connection.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum OpenRequest {
    /// A float's request that the bridge forward an inbound peer connection to the node.
    InboundPeer(InboundPeer),
    Dial(DialRequest),
}

/// A node's request that the firewall bridge open a connection to a peer.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) struct DialRequest {
    /// The peer's address, as `host:port`.
    pub(crate) address: String,
    /// The legal name of the party that the bridge requests from the peer by TLS SNI.
    pub(crate) requested: X500Name,
    /// The legal names that the peer's certificate may have.
    pub(crate) expected: Vec<X500Name>,
    /// The network's maximum message size in bytes, including the message overhead.
    pub(crate) max_message: u64,
}

/// The response to a request to carry a peer connection through the firewall, such as an
/// [`OpenRequest`]. After `Opened`, the connection carries only that peer's traffic.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum OpenResponse {
    /// The peer connection through the firewall is open. For a dialled peer, this holds its
    /// certificates, leaf first. For an inbound peer, the list is empty.
    Opened { certificates: Vec<Vec<u8>> },
    /// The peer connection could not be opened through the firewall. Holds the reason.
    Failed(String),
}

impl OpenResponse {
    /// Sends this response, and returns whether it was written in time.
    pub(crate) async fn send(self, stream: &mut (impl AsyncWrite + Unpin)) -> bool {
        let written = timeout(STEP_TIMEOUT, write_frame(stream, &self)).await;
        matches!(written, Ok(Ok(())))
    }
}

/// A frame on the control connection between a firewall bridge and a float or node.
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum ControlFrame {
    /// Keeps an otherwise idle control connection alive.
    Heartbeat,
    /// Lists all node identities that the sending node or bridge serves, replacing its previous
    /// list.
    Announce(Vec<Service>),
    /// Requests a TLS handshake signature.
    Sign { id: u64, key: SecureHash, message: Vec<u8> },
    /// The response to the TLS signing request with the same `id`: a signature, or an error text.
    Signed { id: u64, outcome: Result<Vec<u8>, String> },
}

/// A node identity that the firewall serves: the certificates that it presents to peers, and the
/// roots that peers may chain to.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Service {
    /// The certificate path of the node's TLS key, leaf first.
    pub(crate) path: CertificatePath,
    /// The root certificates that the node trusts, in DER.
    pub(crate) roots: Vec<Vec<u8>>,
    /// The legal names by which peers can request this node identity from the firewall.
    pub(crate) names: Vec<X500Name>,
    /// Maximum message size in bytes, including the message overhead.
    pub(crate) max_message: u64,
}

impl Service {
    /// Creates the description of a node's identity that is announced to the firewall.
    pub(crate) fn from_party(party: &TlsParty, max_message: u64) -> Self {
        Self {
            path: party.identity().path().clone(),
            roots: party.trust().roots().iter().map(|root| root.der().to_vec()).collect(),
            names: party.served_names().to_vec(),
            max_message,
        }
    }

    /// Combines the services that have the same TLS certificate into one with all their roots.
    pub(crate) fn merge(services: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut unique: Vec<Self> = Vec::new();
        for mut service in services {
            match unique.iter_mut().find(|it| it.key() == service.key()) {
                Some(known) => {
                    service.roots.retain(|root| !known.roots.contains(root));
                    known.roots.append(&mut service.roots);
                }
                None => unique.push(service),
            }
        }
        unique
    }

    /// Returns the node's roots. The store has no CRLs, because the node checks those itself.
    pub(crate) fn trust(&self) -> io::Result<TrustStore> {
        let roots = self.roots.iter().map(|der| Certificate::from_der(der));
        let roots = roots.collect::<Result<_, _>>().map_err(io::Error::other)?;
        TrustStore::new(roots).map_err(io::Error::other)
    }

    /// Returns the fingerprint of the node's TLS certificate, which identifies it to the firewall.
    pub(crate) fn key(&self) -> SecureHash {
        self.path.leaf().fingerprint()
    }

    /// Returns whether the SNI host name `host` refers to this node identity.
    pub(crate) fn matches_sni(&self, host: &str) -> bool {
        self.names.iter().any(|name| name.sni_hash().eq_ignore_ascii_case(host))
    }
}

/// An error from reading a frame on a connection between a firewall bridge and a float or node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameError {
    #[error("the connection broke")]
    Io(#[from] io::Error),
    #[error("the connection was closed")]
    Closed,
    #[error("a tunnel frame of {0} bytes exceeds the size limit")]
    Size(u32),
    #[error("received a malformed tunnel frame")]
    Malformed(#[source] io::Error),
    #[error(
        "the other side uses tunnel protocol version {0}, but this side uses version \
         {VERSION}; run the same release on both"
    )]
    Version(u16),
    #[error(
        "the other side does not use this tunnel protocol; check the address, and run \
         the same release on both"
    )]
    BadMagic,
}

impl Greeting {
    pub(crate) fn new(purpose: Purpose) -> Self {
        Self { magic: MAGIC, version: VERSION, purpose }
    }

    /// Reads and validates the first frame of a bridge's connection, and returns its declared
    /// purpose.
    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> Result<Purpose, FrameError> {
        let bytes = read_bytes(stream).await?;
        let rest = bytes.strip_prefix(&MAGIC).ok_or(FrameError::BadMagic)?;
        // Check the version before decoding, because other versions may use a different format.
        let version = u16::from_le_bytes(*rest.first_chunk().ok_or(FrameError::BadMagic)?);
        if version != VERSION {
            return Err(FrameError::Version(version));
        }
        let greeting: Self = borsh::from_slice(&bytes).map_err(FrameError::Malformed)?;
        Ok(greeting.purpose)
    }
}

/// Reads one firewall tunnel frame. This is not cancellation-safe: the stream is unusable if the
/// future is dropped midway.
pub(crate) async fn read_frame<T: BorshDeserialize>(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<T, FrameError> {
    let bytes = read_bytes(stream).await?;
    borsh::from_slice(&bytes).map_err(FrameError::Malformed)
}

async fn read_bytes(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, FrameError> {
    let length = stream.read_u32().await.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => FrameError::Closed,
        _ => FrameError::Io(error),
    })?;
    if length > MAX_FRAME_BYTES {
        return Err(FrameError::Size(length));
    }
    // Allocate as bytes arrive, instead of trusting the announced length.
    let mut bytes = Vec::new();
    stream.take(length.into()).read_to_end(&mut bytes).await?;
    if bytes.len() < length as usize {
        return Err(FrameError::Closed);
    }
    Ok(bytes)
}

/// Writes one firewall tunnel frame and flushes the stream.
pub(crate) async fn write_frame<T: BorshSerialize>(
    stream: &mut (impl AsyncWrite + Unpin),
    frame: &T,
) -> io::Result<()> {
    let mut bytes = vec![0; 4];
    borsh::to_writer(&mut bytes, frame)?;
    let length = u32::try_from(bytes.len() - 4)
        .ok()
        .filter(|length| *length <= MAX_FRAME_BYTES)
        .ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidInput, "the tunnel frame is too large")
        })?;
    bytes[..4].copy_from_slice(&length.to_be_bytes());
    stream.write_all(&bytes).await?;
    stream.flush().await
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use proptest::prelude::*;

    use super::*;

    fn read<T: BorshDeserialize>(bytes: &[u8]) -> Result<T, FrameError> {
        block_on(read_frame(&mut &bytes[..]))
    }

    #[test]
    fn frames_round_trip() {
        let mut bytes = Vec::new();
        let frame =
            ControlFrame::Sign { id: 7, key: SecureHash::sha256(b"key"), message: vec![1, 2, 3] };
        block_on(write_frame(&mut bytes, &frame)).unwrap();
        match read::<ControlFrame>(&bytes).unwrap() {
            ControlFrame::Sign { id: 7, message, .. } => assert_eq!(message, [1, 2, 3]),
            other => panic!("{other:?}"),
        }
        for length in 0..bytes.len() {
            assert!(
                read::<ControlFrame>(&bytes[..length]).is_err(),
                "a frame truncated to {length} bytes was accepted"
            );
        }
    }

    #[test]
    fn greeting_rejects_other_versions_and_protocols() {
        let mut bytes = Vec::new();
        let greeting = Greeting {
            version: VERSION + 1,
            ..Greeting::new(Purpose::Control { session: [1; 16] })
        };
        block_on(write_frame(&mut bytes, &greeting)).unwrap();
        let read = |mut bytes: &[u8]| block_on(Greeting::read(&mut bytes));
        assert!(matches!(read(&bytes), Err(FrameError::Version(2))));
        bytes[4] = b'X';
        assert!(matches!(read(&bytes), Err(FrameError::BadMagic)));
        assert!(matches!(read(b"GET / HTTP/1.1\r\n"), Err(FrameError::Size(_))));
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..400)) {
            let _ = read::<ControlFrame>(&bytes);
            let _ = read::<OpenRequest>(&bytes);
            let _ = block_on(Greeting::read(&mut &bytes[..]));
        }
    }
}
