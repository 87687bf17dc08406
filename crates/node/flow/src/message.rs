//! The wire format of messages between flows: a versioned envelope around a session message.

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_identity::{SecureHash, X500Name};

use crate::failure::{Failure, FailureKind};
use crate::ids::{ClientTag, Partition, PartitionSet, SessionId, StreamId};
use crate::trace::TraceContext;

/// The first byte of an encoded envelope.
const VERSION: u8 = 1;

/// Maximum size of an encoded envelope that is accepted, in bytes.
const MAX_ENVELOPE_BYTES: usize = quorate_ledger::MAX_MESSAGE_BYTES;

/// Maximum length of an error or rejection text that is sent to a peer, in characters.
pub(crate) const MAX_REASON_CHARS: usize = 2_000;

/// Identifies the instance of the sending node that wrote a message, and the lease generation that
/// it held.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Owner {
    /// A label for the node instance that wrote the message. Peers can read it, so a node leaves it
    /// empty: the generation already identifies the instance to the node's operator.
    pub instance: String,
    /// The generation (fencing token) of the database lease that the sending instance held.
    pub generation: u64,
}

impl Owner {
    /// Identifies the writer of a message by its lease generation alone.
    pub fn anonymous(generation: u64) -> Self {
        Self { instance: String::new(), generation }
    }
}

/// A message within a flow session.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SessionMessage {
    /// Opens the session, optionally with its first payload.
    Initiate {
        /// The name of the initiating flow, which the peer uses to select a responder.
        flow: String,
        /// The version of the application that contains the initiating flow.
        app_version: u32,
        /// The first payload of the session, if any.
        first: Option<Vec<u8>>,
    },
    /// Confirms to the initiator that the responder flow has started. Sent only if the responder
    /// started late and its first step sends no other message.
    Confirm,
    /// Reports that no responder will be started for the session.
    Reject {
        /// The reason for the rejection, for the initiator's operator.
        reason: String,
    },
    /// Carries a payload from one flow of the session to the other.
    Data {
        /// The bytes that the other flow receives.
        payload: Vec<u8>,
        /// True if the sender ends the session with this message.
        last: bool,
    },
    /// Reports that the sender ended the session normally.
    End,
    /// Reports that the sender's flow failed.
    Error {
        /// The part of the error that may be disclosed to the peer.
        message: String,
        /// The typed form of that part.
        failure: Failure,
    },
    /// Reports that the sender has no flow for this session. It ends the session.
    Lost,
    /// Reports that the sender has lost one partition's sessions with the recipient, because its
    /// database was restored. It belongs to no session. See [`Envelope::resets`].
    Reset,
    /// Reports that a draining notary worker starts no responder, so another worker should be asked.
    Draining,
}

impl SessionMessage {
    /// Creates an error that the node itself reports, and that a retry does not remove.
    pub fn error(message: impl Into<String>) -> Self {
        Self::Error { message: message.into(), failure: Failure::new(FailureKind::Internal, false) }
    }
}

/// A session message with the metadata needed to route and deduplicate it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Envelope {
    /// The sending party. The messaging layer checks it against the sender's TLS certificate.
    pub sender: X500Name,
    /// The receiving party.
    pub recipient: X500Name,
    /// The session to which the message belongs.
    pub session: SessionId,
    /// True if the sender initiated the session.
    pub from_initiator: bool,
    /// The zero-based position of the message among the sender's messages in this session.
    pub sequence: u64,
    /// The deduplication ID, which is the same in every delivery of this message.
    pub dedup: SecureHash,
    /// The node instance that wrote the message.
    pub owner: Owner,
    /// The session message that the envelope carries.
    pub body: SessionMessage,
    /// The distributed tracing span that sent the message, if tracing is enabled.
    pub trace: Option<TraceContext>,
    /// The tag of the sending flow's client ID. Only the first message of a session carries it.
    pub client_tag: Option<ClientTag>,
}

impl SessionMessage {
    /// Returns the approximate size of the message in memory, in bytes.
    pub fn size(&self) -> usize {
        match self {
            Self::Initiate { flow, first, .. } => flow.len() + first.as_ref().map_or(0, Vec::len),
            Self::Data { payload, .. } => payload.len(),
            Self::Reject { reason: text } | Self::Error { message: text, .. } => text.len(),
            Self::Confirm | Self::End | Self::Lost | Self::Reset | Self::Draining => 0,
        }
    }
}

/// An error from decoding a message between flows.
#[derive(Debug, thiserror::Error)]
pub enum MessageError {
    /// The encoded envelope exceeds the size limit.
    #[error("a message of {size} bytes exceeds the limit of {MAX_ENVELOPE_BYTES} bytes")]
    TooLarge {
        /// The size of the encoded envelope, in bytes.
        size: usize,
    },
    /// The envelope has a format version that this release does not know.
    #[error(
        "a flow message has format version {0}, but this release reads version {VERSION}; run \
         releases that can communicate on both nodes"
    )]
    Version(u8),
    /// The bytes are not an encoded flow message.
    #[error(
        "cannot decode a flow message: it is not a valid envelope; check that the peer runs a \
         compatible build"
    )]
    Malformed(#[source] std::io::Error),
}

impl Envelope {
    /// Wraps `body` as message number `sequence` of `session`, from `sender` to `recipient`.
    pub fn new(
        sender: X500Name,
        recipient: X500Name,
        (session, from_initiator): (SessionId, bool),
        sequence: u64,
        owner: Owner,
        body: SessionMessage,
    ) -> Self {
        let dedup = SecureHash::sha256_parts(&[
            b"quorate message",
            sender.to_string().as_bytes(),
            session.as_bytes(),
            &[u8::from(from_initiator)],
            &sequence.to_le_bytes(),
        ]);
        Self {
            sender,
            recipient,
            session,
            from_initiator,
            sequence,
            dedup,
            owner,
            body,
            trace: None,
            client_tag: None,
        }
    }

    /// Creates the messages, one for each partition, with which the node `sender` makes the node
    /// `recipient` fail every session between the two after a database restore. Both are legal names
    /// of nodes. The sender must queue them before any message of a new flow.
    pub fn resets(sender: &X500Name, recipient: X500Name) -> impl Iterator<Item = Self> {
        PartitionSet::ALL.iter().map(move |partition| {
            let endpoint = (SessionId::of_reset(partition), true);
            let owner = Owner::anonymous(0);
            Self::new(sender.clone(), recipient.clone(), endpoint, 0, owner, SessionMessage::Reset)
        })
    }

    /// Returns the partition of the flows at both ends of the message's session.
    pub fn partition(&self) -> Partition {
        Partition::of_session(self.session)
    }

    /// Returns the stream in which the sender queues the message.
    pub fn outbound_stream(&self) -> StreamId {
        StreamId { peer: self.recipient.clone(), partition: self.partition() }
    }

    /// Converts a message that can never be delivered into two error messages with the text
    /// `cause`, each of which ends the session.
    ///
    /// The first replaces the original message to the recipient. The second goes back to the
    /// sending flow as if the recipient had sent it.
    pub fn undeliverable(self, cause: &str) -> (Self, Self) {
        let body = SessionMessage::error(truncate_reason(cause));
        let sender = self.recipient.clone();
        let recipient = self.sender.clone();
        let endpoint = (self.session, !self.from_initiator);
        let owner = self.owner.clone();
        let reply = Self::new(sender, recipient, endpoint, 0, owner, body.clone());
        (Self { body, ..self }, reply)
    }

    /// Encodes the envelope in its versioned wire format.
    pub fn encode(&self) -> Vec<u8> {
        borsh::to_vec(&(VERSION, self)).expect("writing to memory cannot fail")
    }

    /// Decodes an envelope. Rejects input that is too large, has an unknown version or has trailing
    /// bytes.
    pub fn decode(bytes: &[u8]) -> Result<Self, MessageError> {
        if bytes.len() > MAX_ENVELOPE_BYTES {
            return Err(MessageError::TooLarge { size: bytes.len() });
        }
        match bytes {
            [VERSION, rest @ ..] => borsh::from_slice(rest).map_err(MessageError::Malformed),
            [other, ..] => Err(MessageError::Version(*other)),
            [] => Err(MessageError::Malformed(std::io::ErrorKind::UnexpectedEof.into())),
        }
    }
}

/// Truncates an error text to the maximum length that is exchanged with peers.
pub(crate) fn truncate_reason(text: &str) -> String {
    text.chars().take(MAX_REASON_CHARS).collect()
}
