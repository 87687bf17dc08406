//! The traits through which messaging fetches outgoing messages and delivers incoming ones.
//!
//! Both traits are implemented on a durable store, and messaging itself keeps no state across a
//! restart. A message that was not reported as settled is fetched and sent again, and a message
//! that the receiver did not accept arrives again. The receiver detects duplicates by the sender
//! and the [`MessageId`].

use std::error::Error;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_identity::X500Name;

/// Identifies one incarnation of a sender's stream to one peer.
///
/// Sequence numbers are comparable only within one epoch. When a database is recreated or restored
/// from a backup, the stream gets a new random epoch, so that new messages are not mistaken for
/// duplicates of old ones.
pub type Epoch = [u8; 16];

/// Maximum size in bytes of a [witness](OutboundQueue::witness). A larger one is ignored.
pub const MAX_WITNESS_BYTES: usize = 8192;

/// Maximum size in bytes of [`Stored::witnesses`]. It must fit into one AMQP frame.
pub const MAX_RETURNED_WITNESS_BYTES: usize = 56 * 1024;

/// The number of streams between two nodes, in each direction.
const STREAMS: usize = 64;

/// The number of a stream, which is a sequence of messages that keeps its order. It is below 64.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamNumber(u8);

impl StreamNumber {
    /// Returns the stream with this number, or `None` if the number is too high.
    pub fn new(number: u8) -> Option<Self> {
        (usize::from(number) < STREAMS).then_some(Self(number))
    }

    /// Returns the number, which is below 64.
    pub fn get(self) -> u8 {
        self.0
    }

    /// Returns the streams whose bits are set in `bits`.
    pub(crate) fn each_in(bits: u64) -> impl Iterator<Item = Self> {
        (0..STREAMS as u8).filter(move |number| bits >> number & 1 == 1).map(Self)
    }
}

/// One value for each stream of a peer.
#[derive(Debug, Clone)]
pub struct PerStream<T>(Box<[T; STREAMS]>);

impl<T: Default> Default for PerStream<T> {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| T::default())))
    }
}

impl<T> Index<StreamNumber> for PerStream<T> {
    type Output = T;

    fn index(&self, stream: StreamNumber) -> &T {
        &self.0[usize::from(stream.0)]
    }
}

impl<T> IndexMut<StreamNumber> for PerStream<T> {
    fn index_mut(&mut self, stream: StreamNumber) -> &mut T {
        &mut self.0[usize::from(stream.0)]
    }
}

/// Identifies a message among those from one node to another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MessageId {
    /// The stream that carries the message.
    pub stream: StreamNumber,
    /// The stream's epoch when the message was queued.
    pub epoch: Epoch,
    /// The message's number in its stream. Numbers are positive, and increase without gaps.
    pub sequence: u64,
}

impl std::fmt::Display for MessageId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} of stream {}", self.sequence, self.stream.0)
    }
}

/// A queued message that is waiting to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The message's place among those to this peer.
    pub id: MessageId,
    /// The encoded node-to-node message. The messaging layer sends it without interpreting it.
    pub body: Arc<[u8]>,
}

/// A message that has been received but not yet acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incoming {
    /// The message's place among those from its sender.
    pub id: MessageId,
    /// The encoded node-to-node message, exactly as it was in the sender's queue.
    pub body: Vec<u8>,
    /// The last [witness](OutboundQueue::witness) that the sender has sent on this connection.
    pub witness: Option<Arc<[u8]>>,
    /// Whether the id was [stored](Stored::last) when the connection opened. If another connection
    /// has stored it since then, the sender has not checked the witness that came with it.
    pub is_repeat: bool,
    /// The id that the receiver has drawn at random for the sender's connection. Forwarding keeps it.
    pub connection: [u8; 8],
}

/// What a receiver has stored of one peer's messages.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// The peer's witnesses, in an encoding that [`OutboundQueue::check_witnesses`] reads.
    pub witnesses: Option<Vec<u8>>,
    /// The last message of each epoch of each stream. It must not be newer than `witnesses`.
    pub last: Vec<MessageId>,
}

/// A future that resolves once a delivered batch is durable.
///
/// A connection polls these futures one at a time, in the order of their batches. It may drop one
/// before it completes.
pub type Durable<'a> = BoxFuture<'a, Result<(), DeliveryError>>;

/// The durable destination of received messages.
pub trait Inbound: Send + Sync + 'static {
    /// Takes an ordered batch of messages from one connection, and resolves once the next batch
    /// may follow. The messages are acknowledged to the sender only when the returned [`Durable`]
    /// has resolved. The two steps let later batches be processed while this one is being stored.
    ///
    /// `from` is the legal name in the peer's TLS certificate. Calls for one peer never overlap,
    /// however many connections the peer opens, but calls for different peers run concurrently. The
    /// future is dropped early only if the service's shutdown times out.
    ///
    /// After an error from either future, no message of this or a later batch counts as accepted.
    /// The connection is closed, and the sender sends them again.
    fn deliver(
        &self,
        from: X500Name,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>>;

    /// Estimates how long storing a batch takes at present. Another instance gets a multiple of
    /// that for a forwarded batch.
    fn commit_latency(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns what is stored for a peer that is opening a link. The witnesses are returned to that
    /// peer. An error closes the connection, and the peer retries.
    fn stored(&self, _peer: X500Name) -> BoxFuture<'_, Result<Stored, DeliveryError>> {
        Box::pin(async { Ok(Stored::default()) })
    }
}

/// The reason why a batch of received messages was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub struct DeliveryError {
    /// The reason for rejecting the messages, which is sent to the peer. It must not contain
    /// secrets.
    pub reason: String,
    /// Whether the failure is temporary, such as a database outage, so that the sending node
    /// retries soon. If false, the message itself is at fault: the sending node retries only
    /// rarely, and its later messages to this node stay blocked.
    pub retry: bool,
}

impl DeliveryError {
    /// Creates a temporary rejection of received messages, which may be accepted when resent.
    pub fn temporary(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), retry: true }
    }

    /// Creates a permanent rejection of a received message, which needs an operator's attention.
    pub fn permanent(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), retry: false }
    }
}

/// The source of outgoing messages, with one durable queue for each stream of each peer.
pub trait OutboundQueue: Send + Sync + 'static {
    /// Returns up to `limit` messages for `peer` that are not settled, and whose sequence numbers
    /// exceed their stream's number in `after`. Those of one stream are in order and have no gaps.
    /// A number of `u64::MAX` skips its stream.
    ///
    /// An empty result means that the queues are drained until the next
    /// [`Handle::notify`](crate::Handle::notify). The future may be dropped before it completes.
    fn fetch(
        &self,
        peer: &X500Name,
        after: PerStream<u64>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>>;

    /// Records that `peer` has accepted this message and the earlier ones of its stream, so that they
    /// can be deleted. If a crash loses the record, they are only sent again.
    fn settled(&self, peer: &X500Name, id: MessageId);

    /// Replaces the queued message with this id by a smaller one, because it exceeds
    /// the local or the peer's size limit as described by `reason`. Resolves once a smaller
    /// replacement can be fetched. After an error, the message stays queued and blocks later
    /// messages, and the call is retried later.
    fn replace_oversized(
        &self,
        peer: &X500Name,
        id: MessageId,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>>;

    /// Returns the current witness: an opaque record of the state of this node's store. It is sent
    /// with the messages, and each peer keeps the last one of each stream.
    fn witness(&self) -> Option<Arc<[u8]>> {
        None
    }

    /// Checks the [witnesses](Stored::witnesses) that `peer` has returned, before the first message of
    /// each connection. The bytes are untrusted. After an error, the connection is closed and
    /// dialled again later.
    fn check_witnesses(
        &self,
        _peer: X500Name,
        _witnesses: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(async { Ok(()) })
    }
}

/// An error from reading or updating an outbound queue.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct QueueError {
    message: String,
    #[source]
    source: Option<Box<dyn Error + Send + Sync>>,
}

impl QueueError {
    /// Creates an outbound queue error with a message and no source.
    pub fn new(message: impl Into<String>) -> Self {
        Self { message: message.into(), source: None }
    }

    /// Creates an outbound queue error with a message and an underlying source error.
    pub fn with_source(
        message: impl Into<String>,
        source: impl Into<Box<dyn Error + Send + Sync>>,
    ) -> Self {
        Self { message: message.into(), source: Some(source.into()) }
    }
}
