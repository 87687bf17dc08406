//! The wire format of the tunnel between float, bridge and node, excluding relayed peer traffic.
//!
//! Each frame is a four-byte big-endian length followed by a Borsh-encoded value. Every connection
//! starts with a [`Greeting`] from the dialling side, which carries the protocol version.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{TlsParty, X500Name};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use super::STEP_TIMEOUT;

/// The version of the protocol between float, bridge and node. Both ends must use the same version.
const VERSION: u16 = 1;
/// The magic bytes at the start of a bridge's connection, which let other protocols be rejected
/// early.
const MAGIC: [u8; 4] = *b"QTUN";
/// Maximum size of a firewall tunnel frame in bytes. A frame therefore starts with a zero byte,
/// which no TLS record does.
const MAX_FRAME_BYTES: u32 = 1024 * 1024;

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
    /// The bridge's control connection, for node identities and heartbeats.
    Control { session: SessionId },
    /// An idle connection that the bridge opens in advance, for the float or node to use for a
    /// peer.
    Spare { session: SessionId },
    /// A connection that relays the traffic of an inbound peer to a node.
    InboundPeer(InboundPeer),
}

/// An unauthenticated inbound connection, as the float describes it.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct InboundPeer {
    /// The client's IP address and port. It is only logged.
    pub(crate) from: String,
    /// The legal name of the node that the client requested.
    pub(crate) requested: X500Name,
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
    /// The legal name of the party that the node dials, for the audit log.
    pub(crate) requested: X500Name,
    /// The node's own legal name, for the audit log.
    pub(crate) identity: X500Name,
}

/// The result of a node's TLS handshake with a peer: the peer's name, or the reason for the failure.
///
/// The node sends this frame between two TLS records, and the firewall does not pass it to the peer.
/// The firewall needs it for its audit log and its connection limits.
pub(crate) type HandshakeReport = Result<X500Name, String>;

/// The response to a request to carry a peer connection through the firewall, such as an
/// [`OpenRequest`]. After `Opened`, the connection carries that peer's TLS records and one
/// [`HandshakeReport`].
#[derive(Debug, BorshSerialize, BorshDeserialize)]
pub(crate) enum OpenResponse {
    Opened,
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
}

/// A node identity that the firewall serves.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(crate) struct Service {
    /// The node's legal name.
    pub(crate) identity: X500Name,
    /// The legal names by which peers can request this node identity from the firewall.
    pub(crate) names: Vec<X500Name>,
}

impl Service {
    /// Creates the description of a node's identity that is announced to the firewall.
    pub(crate) fn from_party(party: &TlsParty) -> Self {
        Self { identity: party.identity().name().clone(), names: party.served_names().to_vec() }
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
        let identity: X500Name = "O=Bank, L=Osaka, C=JP".parse().unwrap();
        let services = vec![Service { names: vec![identity.clone()], identity }];
        block_on(write_frame(&mut bytes, &ControlFrame::Announce(services.clone()))).unwrap();
        match read::<ControlFrame>(&bytes).unwrap() {
            ControlFrame::Announce(decoded) => assert_eq!(decoded, services),
            ControlFrame::Heartbeat => panic!("another frame was decoded"),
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
            let _ = read::<HandshakeReport>(&bytes);
            let _ = block_on(Greeting::read(&mut &bytes[..]));
        }
    }
}
