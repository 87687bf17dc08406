//! The bodies of the AMQP messages between instances and bridges: a version byte, followed by a
//! Borsh-encoded [`Message`].

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::X500Name;

const VERSION: u8 = 1;
/// Maximum length in bytes of the AMQP address of an inbox.
const MAX_ADDRESS_BYTES: usize = 512;
/// Maximum number of stream bytes in one message.
pub(super) const MAX_CHUNK_BYTES: usize = 32 * 1024;

/// A random id of a stream, or of one activation of an instance.
pub(super) type Id = [u8; 16];

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum Message {
    /// An instance's periodic broadcast, which tests the control address. A bridge's queries do the
    /// same.
    Probe,
    /// A bridge's broadcast, to which every active instance responds.
    QueueQuery {
        reply_to: String,
    },
    /// An active instance's response to a query.
    QueueSnapshot(Instance),
    /// The broadcast of an instance that has become active or has reconnected.
    BridgeRequest(Instance),
    /// A bridge opens a stream to an instance.
    Open {
        stream: Id,
        instance: Id,
        reply_to: String,
    },
    Segment {
        stream: Id,
        segment: Segment,
    },
    /// Sent by each process to its own inbox, to test that the broker delivers messages.
    Echo,
}

/// An active instance, as seen on one broker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(super) struct Instance {
    pub(super) id: Id,
    pub(super) name: X500Name,
    pub(super) inbox: String,
}

/// One message of a stream.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct Segment {
    /// Counts the segments of one direction, from 0.
    pub(super) sequence: u64,
    /// The number of chunks that this segment's sender has consumed. It grants credit.
    pub(super) consumed: u64,
    pub(super) content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) enum Content {
    /// Only grants credit, and shows that the sender is alive.
    Heartbeat,
    Chunk(Vec<u8>),
    /// No more chunks follow in this direction.
    Finish,
    /// The stream is broken in both directions.
    Reset,
}

impl Message {
    pub(super) fn encode(&self) -> Vec<u8> {
        borsh::to_vec(&(VERSION, self)).expect("writing to a vector cannot fail")
    }

    /// Returns `None` if the message is malformed, exceeds a limit or has another version.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let message = borsh::from_slice(bytes.strip_prefix(&[VERSION])?).ok()?;
        let is_valid = match &message {
            Self::Probe | Self::Echo => true,
            Self::QueueQuery { reply_to: inbox }
            | Self::QueueSnapshot(Instance { inbox, .. })
            | Self::BridgeRequest(Instance { inbox, .. })
            | Self::Open { reply_to: inbox, .. } => (1..=MAX_ADDRESS_BYTES).contains(&inbox.len()),
            Self::Segment { segment, .. } => match &segment.content {
                Content::Chunk(chunk) => (1..=MAX_CHUNK_BYTES).contains(&chunk.len()),
                Content::Heartbeat | Content::Finish | Content::Reset => true,
            },
        };
        is_valid.then_some(message)
    }
}
