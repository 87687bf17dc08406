//! The traits through which messaging fetches outgoing messages and delivers incoming ones.
//!
//! Both traits are implemented on a durable store, and messaging itself keeps no state across a
//! restart. A message that was not reported as settled is fetched and sent again, and a message
//! that the receiver did not accept arrives again. The receiver detects duplicates by (sender,
//! epoch, sequence).

use std::error::Error;
use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_identity::X500Name;

/// Identifies one incarnation of a sender's queue to one peer.
///
/// Sequence numbers are comparable only within one epoch. When a database is recreated or restored
/// from a backup, the queue gets a new random epoch, so that new messages are not mistaken for
/// duplicates of old ones.
pub type Epoch = [u8; 16];

/// Maximum size in bytes of a [witness](OutboundQueue::witness). A larger one is ignored.
pub const MAX_WITNESS_BYTES: usize = 8192;

/// A queued message that is waiting to be sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outgoing {
    /// The message's sequence number in the queue to this peer. Numbers increase without gaps.
    pub sequence: u64,
    /// The encoded node-to-node message. The messaging layer sends it without interpreting it.
    pub body: Arc<[u8]>,
}

/// A message that has been received but not yet acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incoming {
    /// The message's sequence number in the sender's queue to this node.
    pub sequence: u64,
    /// The encoded node-to-node message, exactly as it was in the sender's queue.
    pub body: Vec<u8>,
    /// The sender's [witness](OutboundQueue::witness), if it differs from the last one sent.
    pub witness: Option<Vec<u8>>,
}

/// A future that resolves once a delivered batch is durable.
///
/// A connection polls these futures one at a time, in the order of their batches. It may drop one
/// before it completes.
pub type Durable<'a> = BoxFuture<'a, Result<(), DeliveryError>>;

/// The durable destination of received messages.
pub trait Inbound: Send + Sync + 'static {
    /// Takes an ordered batch of messages from one peer and epoch, and resolves once the next batch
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
        epoch: Epoch,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>>;

    /// Returns the last [`Incoming::witness`] that was stored for a peer, which is returned to that
    /// peer when it opens a link. An error closes the connection, and the peer retries.
    fn stored_witness(
        &self,
        _peer: X500Name,
    ) -> BoxFuture<'_, Result<Option<Vec<u8>>, DeliveryError>> {
        Box::pin(async { Ok(None) })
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

/// The source of outgoing messages, with one durable queue per peer.
pub trait OutboundQueue: Send + Sync + 'static {
    /// Returns up to `limit` messages for `peer` with sequence numbers greater than `after`, in
    /// order and without gaps.
    ///
    /// Returning fewer than `limit` messages means that the queue is drained until the next
    /// [`Handle::notify`](crate::Handle::notify). Settled messages may be omitted even if `after`
    /// is lower, as it is after a restart (0). All returned messages belong to one epoch. The
    /// future waits until the current epoch is fully settled before it returns messages of the
    /// next. It may be dropped before it completes.
    fn fetch(
        &self,
        peer: &X500Name,
        after: u64,
        limit: usize,
    ) -> BoxFuture<'_, Result<(Epoch, Vec<Outgoing>), QueueError>>;

    /// Records that `peer` has accepted all messages up to and including `up_to`, so that they can
    /// be deleted.
    ///
    /// Reports are coalesced, and their sequence numbers increase. A failed report is retried. A
    /// report lost in a crash only causes accepted messages to be sent again.
    fn settled(&self, peer: &X500Name, up_to: u64) -> BoxFuture<'_, Result<(), QueueError>>;

    /// Replaces the queued message with this sequence number by a smaller one, because it exceeds
    /// the local or the peer's size limit as described by `reason`. Resolves once a smaller
    /// replacement can be fetched. After an error, the message stays queued and blocks later
    /// messages, and the call is retried later.
    fn replace_oversized(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>>;

    /// Returns the current witness: an opaque record of the state of this node's store. It is sent
    /// with the messages, and each peer keeps the last one.
    fn witness(&self) -> Option<Arc<[u8]>> {
        None
    }

    /// Checks the witness that `peer` has returned, before the first message of each connection.
    /// The bytes are untrusted. After an error, the connection is closed and dialled again later.
    fn check_witness(
        &self,
        _peer: X500Name,
        _witness: Option<Vec<u8>>,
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
