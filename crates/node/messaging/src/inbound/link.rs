//! Receives a peer's messages over one AMQP connection.
//!
//! Messages are read from the AMQP link in order, validated against the connection's identity,
//! passed to [`Inbound`](crate::Inbound) in batches, and acknowledged once they are durable. While
//! one batch is being delivered, the next accumulates in the link, limited by link credit and by
//! size. Several delivered batches may be waiting to become durable. Messages of another instance's
//! streams go to a [relay](crate::forwarding) instead.
//!
//! A peer has one connection for each instance that sends. After a failover, its old connection may
//! still deliver the messages that a new one repeats. Their order is kept, because each connection
//! starts a stream with its first unacknowledged message, and the receiver discards duplicates.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;
use std::future::{pending, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fe2o3_amqp::acceptor::{
    ConnectionAcceptor, LinkAcceptor, LinkEndpoint, ListenerConnectionHandle,
    ListenerSessionHandle, SessionAcceptor, SupportedReceiverSettleModes,
    SupportedSenderSettleModes,
};
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::link::{CreditMode, RecvError};
use fe2o3_amqp::types::definitions::{
    self, AmqpError, ConnectionError, ErrorCondition, LinkError, Role,
};
use fe2o3_amqp::types::messaging::{Data, Message, TargetArchetype};
use fe2o3_amqp::{Delivery, Receiver};
use futures::FutureExt;
use quorate_identity::X500Name;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::amqp::frame_guard::{CREDIT, MAX_FRAME_BYTES, Side};
use crate::amqp::message::{
    MalformedMessageError, ReceivedMessage, address_of, unpack, witness_properties,
};
use crate::amqp::sasl::ExternalSasl;
use crate::amqp::stream::{GuardedStream, StreamMonitor};
use crate::amqp::{
    CLOSE_TIMEOUT, FRAME_QUEUE_CAPACITY, describe_amqp_error, describe_close, idle_check,
};
use crate::context::Context;
use crate::forwarding::relay::{Relays, Routed};
use crate::options::MAX_WINDOW;
use crate::peers::Peer;
use crate::queues::{DeliveryError, Durable, Epoch, Incoming, MessageId, PerStream, StreamNumber};
use crate::status::{Change, Direction};
use crate::transport::{BoxStream, HostAndPort};

/// Maximum number of messages in one call of [`Inbound::deliver`](crate::Inbound::deliver).
const MAX_BATCH: usize = 256;
/// The total body size in bytes at which a batch of received messages is full.
const MAX_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Number of accepted messages after which the peer is granted new AMQP link credit.
const CREDIT_STEP: u32 = 128;
/// Timeout for closing a superseded connection. The instance at the other end may be frozen.
const SUPERSEDED_CLOSE_TIMEOUT: Duration = Duration::from_millis(50);

// The peer must have credit for a full window however its messages are batched. The credit has to
// cover the window, the batch being assembled, and the messages accepted since credit was last
// replenished.
const _: () = assert!(CREDIT as usize >= MAX_WINDOW + MAX_BATCH + CREDIT_STEP as usize);

/// The reason why an inbound connection was closed.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    /// The peer closed the connection, or it broke.
    #[error("{0}")]
    Lost(String),
    #[error("this node is stopping")]
    Stopping,
    #[error("a newer connection from the same party replaced this one")]
    Superseded,
    #[error("nothing was received from the peer within the idle timeout")]
    TimedOut,
    /// The peer violated the protocol. The error is sent to the peer.
    #[error("{}", describe_amqp_error(.0))]
    ProtocolViolation(definitions::Error),
    /// The peer's messages could not be stored, and the peer has been sent an AMQP `released` or
    /// `rejected` outcome for them.
    #[error("messages were rejected: {0}")]
    Rejected(String),
}

/// An error from accepting a peer's AMQP connection, session and link.
#[derive(Debug, thiserror::Error)]
enum OpenError {
    #[error(transparent)]
    Amqp(Box<dyn Error + Send + Sync>),
    #[error("the peer has ended the AMQP session without opening a link to send messages")]
    NoLink,
    #[error("this node only receives messages on inbound connections")]
    NotSender,
    #[error("this node is not the party with the address `{0}`")]
    WrongAddress(String),
    #[error("the peer tried to open a receiving link on this connection")]
    ReceivingLink,
    #[error(transparent)]
    Unavailable(DeliveryError),
}

impl OpenError {
    fn amqp(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Amqp(Box::new(error))
    }
}

/// The reason why a received message fails validation. The text is sent to the peer.
#[derive(Debug, thiserror::Error)]
enum InvalidMessage {
    #[error(transparent)]
    Malformed(#[from] MalformedMessageError),
    #[error("the message's sender is {sender}, but the connection is authenticated as {peer}")]
    Sender { sender: X500Name, peer: X500Name },
    #[error("the message is for {recipient}, but this node is {own}")]
    Recipient { recipient: X500Name, own: X500Name },
    #[error("message {id} has {size} bytes, and the limit is {limit}")]
    Size { id: MessageId, size: usize, limit: usize },
    #[error("message {id} is out of sequence after message {previous}")]
    Sequence { id: MessageId, previous: u64 },
}

/// Receives messages on an authenticated peer connection until it closes. `header` has already been
/// read from it.
pub(super) async fn serve(
    context: &Context,
    shutdown: &Shutdown,
    tls: BoxStream,
    header: &[u8],
    name: X500Name,
    from: SocketAddr,
) {
    let options = &context.options;
    let (stream, monitor) = GuardedStream::new(tls, Side::Receiver, options.max_encoded_bytes());
    let opening =
        timeout(options.handshake_timeout, Box::pin(open(context, stream, header, &name)));
    let opened = match shutdown.run(opening).await {
        None => return,
        Some(Ok(Ok(opened))) => opened,
        Some(Ok(Err(error))) => {
            let reason = monitor.failure().unwrap_or_else(|| error_chain(&error));
            tracing::info!(
                peer = %name, %from,
                "a connection failed before its AMQP link was opened: {reason}"
            );
            return;
        }
        Some(Err(_)) => {
            tracing::info!(peer = %name, %from, "a connection did not open its AMQP link in time");
            return;
        }
    };
    // The connection counts against the limit only after its link is open. A peer that dials several
    // addresses of this node drops all connections but the first to succeed.
    let peer = context.peers.get_or_insert(&name);
    // The connection shows that the peer or its standby is running. Senders that cannot reach that
    // peer, or a service that it hosts, skip their backoff.
    for other in context.peers.unreachable() {
        if context.security.serving_names(&other.name).contains(&name) {
            other.on_inbound_connection(options.retry_min);
        }
    }
    let permit = peer.add_link();
    let publish = |change| context.peers.publish(&name, Direction::Inbound, change);
    publish(Change::Connected(HostAndPort::from(from)));
    let (relays, relaying) = Relays::new(context, &peer);
    let mut session = ReceiverLink {
        context,
        relays,
        peer: &peer,
        superseded: &permit.superseded,
        monitor,
        link: opened,
        connection_id: context.entropy.bytes(),
        previous: PerStream::default(),
        witness: None,
        accepted_since_credit: 0,
        unacknowledged: VecDeque::new(),
    };
    let receiving = async move {
        let close_reason = session.receive(shutdown).await;
        // After an error, the peer resends the remaining messages.
        let _ = session.acknowledge_all().await;
        session.close(close_reason).await
    };
    let (reason, ()) = tokio::join!(Box::pin(receiving), relaying);
    drop(permit);
    publish(Change::Disconnected(reason));
    context.peers.remove_if_unused(&peer);
}

/// An open AMQP link from a peer. The field order ensures that the link is dropped first, then the
/// session, then the connection.
struct InboundLink {
    receiver: Receiver,
    _session: ListenerSessionHandle,
    connection: ListenerConnectionHandle,
    /// The last sequence number that was stored in each epoch when the link opened.
    stored: BTreeMap<(StreamNumber, Epoch), u64>,
}

/// Accepts the AMQP connection, session and link.
async fn open(
    context: &Context,
    mut stream: GuardedStream,
    header: &[u8],
    peer: &X500Name,
) -> Result<InboundLink, OpenError> {
    let options = &context.options;
    stream.unread(header).map_err(OpenError::amqp)?;
    let acceptor = ConnectionAcceptor::builder()
        .container_id(options.own_name.sni_hash())
        .sasl_acceptor(ExternalSasl)
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .channel_max(0)
        .idle_time_out(options.idle_timeout_millis())
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .build();
    let mut connection = acceptor.accept(stream).await.map_err(OpenError::amqp)?;
    let mut session = SessionAcceptor::builder()
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .build()
        .accept(&mut connection)
        .await
        .map_err(OpenError::amqp)?;
    let attach = session.next_incoming_attach().await;
    let attach = attach.ok_or(OpenError::NoLink)?;
    let address = match attach.target.as_deref() {
        Some(TargetArchetype::Target(target)) => target.address.clone().unwrap_or_default(),
        _ => String::new(),
    };
    let is_local_address = std::iter::once(&options.own_name)
        .chain(&options.additional_names)
        .any(|name| address_of(name) == address);
    let stored = if attach.role != Role::Sender {
        Err((AmqpError::NotImplemented, OpenError::NotSender))
    } else if !is_local_address {
        Err((AmqpError::NotFound, OpenError::WrongAddress(address)))
    } else {
        let stored = context.inbound.stored(peer.clone()).await;
        stored.map_err(|error| (AmqpError::PreconditionFailed, OpenError::Unavailable(error)))
    };
    let stored = match stored {
        Ok(stored) => stored,
        Err((condition, fault)) => {
            let error = definitions::Error::new(condition, fault.to_string(), None);
            let _ = timeout(CLOSE_TIMEOUT, connection.close_with_error(error)).await;
            return Err(fault);
        }
    };
    let mut acceptor = LinkAcceptor::builder();
    if let Some(witnesses) = stored.witnesses {
        acceptor = acceptor.properties(witness_properties(witnesses));
    }
    let acceptor = acceptor
        .supported_sender_settle_modes(SupportedSenderSettleModes::UnsettledAndMixed)
        .supported_receiver_settle_modes(SupportedReceiverSettleModes::First)
        .max_message_size(options.max_encoded_bytes())
        .build();
    match acceptor.accept_incoming_attach(attach, &mut session).await {
        Ok(LinkEndpoint::Receiver(mut receiver)) => {
            receiver.set_credit_mode(CreditMode::Manual);
            receiver.set_credit(CREDIT).await.map_err(OpenError::amqp)?;
            let stored = stored.last.iter().map(|id| ((id.stream, id.epoch), id.sequence));
            Ok(InboundLink { receiver, _session: session, connection, stored: stored.collect() })
        }
        Ok(LinkEndpoint::Sender(_)) => Err(OpenError::ReceivingLink),
        Err(error) => Err(OpenError::amqp(error)),
    }
}

/// A batch of received messages that is being assembled.
#[derive(Default)]
struct Batch {
    messages: Vec<Incoming>,
    deliveries: Vec<DeliveryInfo>,
    bytes: usize,
}

/// A batch that has been delivered, but not yet acknowledged.
struct DeliveredBatch<'a> {
    deliveries: Vec<DeliveryInfo>,
    /// The id of the last message.
    last: MessageId,
    durable: Durable<'a>,
    /// The output of `durable`, once it has resolved.
    outcome: Option<Result<(), DeliveryError>>,
}

/// Waits until the oldest of `batches` is durable or has failed, or forever if there is none.
/// Cancellation-safe.
async fn wait_for_oldest(batches: &mut VecDeque<DeliveredBatch<'_>>) {
    match batches.front_mut() {
        None => pending().await,
        Some(oldest) if oldest.outcome.is_some() => {}
        Some(oldest) => oldest.outcome = Some((&mut oldest.durable).await),
    }
}

struct ReceiverLink<'a> {
    context: &'a Context,
    relays: Relays<'a>,
    peer: &'a Peer,
    superseded: &'a CancellationToken,
    monitor: StreamMonitor,
    link: InboundLink,
    /// See [`Incoming::connection`].
    connection_id: [u8; 8],
    /// The last message that each stream has had on this connection.
    previous: PerStream<Option<MessageId>>,
    /// The last witness on this connection. The sender repeats none.
    witness: Option<Arc<[u8]>>,
    accepted_since_credit: u32,
    /// The delivered batches that wait for their acknowledgement, oldest first. There are at most
    /// [`MAX_WINDOW`].
    unacknowledged: VecDeque<DeliveredBatch<'a>>,
}

impl ReceiverLink<'_> {
    async fn receive(&mut self, shutdown: &Shutdown) -> CloseReason {
        let mut idle_check = idle_check(self.context.options.idle_timeout);
        loop {
            let delivery = tokio::select! {
                biased;
                () = shutdown.requested() => return CloseReason::Stopping,
                () = self.superseded.cancelled() => return CloseReason::Superseded,
                _ = idle_check.tick() => {
                    if self.monitor.idle_time() > self.context.options.idle_timeout {
                        return CloseReason::TimedOut;
                    }
                    continue;
                }
                () = wait_for_oldest(&mut self.unacknowledged) => None,
                delivery = self.link.receiver.recv::<Data>() => Some(delivery),
            };
            let handled = match delivery {
                Some(delivery) => self.receive_batch(delivery).await,
                None => self.acknowledge_durable().await,
            };
            if let Err(close_reason) = handled {
                return close_reason;
            }
        }
    }

    /// Collects `first` and the other immediately available deliveries into a batch, and delivers
    /// the batch.
    async fn receive_batch(
        &mut self,
        first: Result<Delivery<Data>, RecvError>,
    ) -> Result<(), CloseReason> {
        let mut batch = Batch::default();
        let mut next = Some(first);
        // The batch ends when no more messages are available or an error occurs.
        let stopped_by = loop {
            let delivery = match next.take() {
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => break Err(self.classify_recv_error(error).await),
                None => break Ok(()),
            };
            self.monitor.message_consumed();
            let (info, message) = delivery.into_parts();
            let received = match self.validate(message) {
                Ok(received) => received,
                Err(reason) => {
                    let error =
                        definitions::Error::new(AmqpError::NotAllowed, reason.to_string(), None);
                    self.deliver(&mut batch).await?;
                    self.acknowledge_all().await?;
                    let _ = self.link.receiver.reject(info, error.clone()).await;
                    return Err(CloseReason::ProtocolViolation(error));
                }
            };
            let ReceivedMessage { id, body, witness, .. } = received;
            self.witness = witness.map(Arc::from).or(self.witness.take());
            let stored = self.link.stored.get(&(id.stream, id.epoch));
            let is_repeat = stored.is_some_and(|last| id.sequence <= *last);
            batch.bytes += body.len();
            batch.deliveries.push(info);
            let witness = self.witness.clone();
            let connection = self.connection_id;
            batch.messages.push(Incoming { id, body, witness, is_repeat, connection });
            let batch_limit = match self.peer.unbatched_remaining.load(Ordering::Relaxed) {
                0 => MAX_BATCH,
                _ => 1,
            };
            if batch.messages.len() < batch_limit && batch.bytes < MAX_BATCH_BYTES {
                next = self.link.receiver.recv::<Data>().now_or_never();
            }
        };
        // The messages that arrived before an error are still valid.
        self.deliver(&mut batch).await.and(stopped_by)
    }

    /// Decodes a message, and checks its sender, recipient, size and sequence number.
    fn validate(&mut self, message: Message<Data>) -> Result<ReceivedMessage, InvalidMessage> {
        let received = unpack(message)?;
        let options = &self.context.options;
        if received.sender != self.peer.name {
            let sender = received.sender;
            let peer = self.peer.name.clone();
            return Err(InvalidMessage::Sender { sender, peer });
        }
        if !options.is_local_name(&received.recipient) {
            let recipient = received.recipient;
            let own = options.own_name.clone();
            return Err(InvalidMessage::Recipient { recipient, own });
        }
        let id = received.id;
        let size = received.body.len();
        let limit = options.max_message_bytes;
        if size > limit {
            return Err(InvalidMessage::Size { id, size, limit });
        }
        if let Some(previous) = self.previous[id.stream].replace(id)
            && previous.epoch == id.epoch
            && previous.sequence.checked_add(1) != Some(id.sequence)
        {
            return Err(InvalidMessage::Sequence { id, previous: previous.sequence });
        }
        Ok(received)
    }

    /// Passes a batch to [`Inbound`](crate::Inbound), and queues it for acknowledgement. If the
    /// delivery fails, it acknowledges the earlier batches and then rejects this one.
    async fn deliver(&mut self, batch: &mut Batch) -> Result<(), CloseReason> {
        let Some(last) = batch.messages.last().map(|message| message.id) else {
            return Ok(());
        };
        let batch = std::mem::take(batch);
        let context = self.context;
        let peer = self.peer;
        let superseded = self.superseded;
        let Routed { local: messages, forwarded } = match self.relays.forward(batch.messages) {
            Ok(routed) => routed,
            Err(messages) => {
                // A superseded link must not keep its batch in memory while it waits.
                let superseded = self.superseded;
                let draining = superseded.run_until_cancelled(self.wait_until_durable());
                draining.await.ok_or(CloseReason::Superseded)?;
                self.acknowledge_all().await?;
                self.relays.forward_after_drain(messages)
            }
        };
        let mut delivering = std::pin::pin!(async move {
            if messages.is_empty() {
                return Ok(ready(Ok(())).boxed());
            }
            // A superseded link must not keep its batch in memory while other links deliver.
            let Some(_one_at_a_time) =
                superseded.run_until_cancelled(peer.delivery_lock.lock()).await
            else {
                return Err(DeliveryError::temporary("the sender has opened too many connections"));
            };
            context.inbound.deliver(peer.name.clone(), messages).await
        });
        let delivered = tokio::select! {
            biased;
            delivered = &mut delivering => delivered,
            // Keep polling the oldest batch, which may hold resources that the delivery needs.
            () = wait_for_oldest(&mut self.unacknowledged) => delivering.await,
        };
        let has_failed = delivered.is_err();
        let durable = async move {
            delivered?.await?;
            for durable in forwarded {
                durable.await?;
            }
            Ok(())
        };
        self.unacknowledged.push_back(DeliveredBatch {
            deliveries: batch.deliveries,
            last,
            durable: durable.boxed(),
            outcome: None,
        });
        if has_failed || self.unacknowledged.len() >= MAX_WINDOW {
            self.acknowledge_all().await?;
        }
        Ok(())
    }

    /// Waits until all delivered batches are durable, or one has failed. Cancellation-safe.
    async fn wait_until_durable(&mut self) {
        for batch in &mut self.unacknowledged {
            if batch.outcome.is_none() {
                batch.outcome = Some((&mut batch.durable).await);
            }
            if matches!(batch.outcome, Some(Err(_))) {
                return;
            }
        }
    }

    /// Waits for the delivered batches, and acknowledges them up to the first that has failed.
    async fn acknowledge_all(&mut self) -> Result<(), CloseReason> {
        while !self.unacknowledged.is_empty() {
            wait_for_oldest(&mut self.unacknowledged).await;
            self.acknowledge_durable().await?;
        }
        Ok(())
    }

    /// Acknowledges the oldest batches that are already durable, without waiting for the others. If
    /// it reaches a failed batch, it rejects that batch and drops the later ones.
    async fn acknowledge_durable(&mut self) -> Result<(), CloseReason> {
        let mut durable = Vec::new();
        while wait_for_oldest(&mut self.unacknowledged).now_or_never().is_some()
            && let Some(mut batch) = self.unacknowledged.pop_front()
        {
            if let Some(Err(rejection)) = batch.outcome {
                self.unacknowledged.clear();
                self.accept(durable).await?;
                return Err(self.reject(batch.deliveries, batch.last, rejection).await);
            }
            durable.append(&mut batch.deliveries);
        }
        self.accept(durable).await
    }

    /// Sends the AMQP `accepted` outcome for `deliveries`, and replenishes the peer's link credit.
    async fn accept(&mut self, deliveries: Vec<DeliveryInfo>) -> Result<(), CloseReason> {
        if deliveries.is_empty() {
            return Ok(());
        }
        let peer = self.peer;
        let receiver = &mut self.link.receiver;
        let count = deliveries.len() as u64;
        peer.received.fetch_add(count, Ordering::Relaxed);
        let unbatched = peer.unbatched_remaining.load(Ordering::Relaxed);
        let remaining = unbatched.saturating_sub(count);
        peer.unbatched_remaining.store(remaining, Ordering::Relaxed);
        let accepted = receiver.accept_all(deliveries).await;
        accepted.map_err(|error| CloseReason::Lost(error_chain(&error)))?;
        self.accepted_since_credit += count as u32;
        if self.accepted_since_credit >= CREDIT_STEP {
            self.accepted_since_credit = 0;
            let granted = receiver.set_credit(CREDIT).await;
            granted.map_err(|error| CloseReason::Lost(error_chain(&error)))?;
        }
        Ok(())
    }

    /// Rejects a batch whose last message has the id `last`.
    async fn reject(
        &mut self,
        deliveries: Vec<DeliveryInfo>,
        last: MessageId,
        rejection: DeliveryError,
    ) -> CloseReason {
        let peer = self.peer;
        let receiver = &mut self.link.receiver;
        let count = deliveries.len() as u64;
        tracing::warn!(peer = %peer.name, "messages up to {last} were rejected: {rejection}");
        if !rejection.retry && count > 1 {
            // One message in the batch is at fault. When the peer resends them, deliver them one at
            // a time to identify it.
            peer.unbatched_remaining.store(count, Ordering::Relaxed);
        }
        if rejection.retry || count > 1 {
            let _ = receiver.release_all(deliveries).await;
        } else {
            let reason = rejection.reason.clone();
            let error = definitions::Error::new(AmqpError::PreconditionFailed, reason, None);
            let _ = receiver.reject_all(deliveries, error).await;
        }
        CloseReason::Rejected(rejection.reason)
    }

    async fn classify_recv_error(&mut self, error: RecvError) -> CloseReason {
        let violation = |condition: ErrorCondition, text: String| {
            CloseReason::ProtocolViolation(definitions::Error::new(condition, text, None))
        };
        match error {
            RecvError::MessageSizeExceeded(exceeded) => {
                let size = exceeded.size;
                let limit = exceeded.max_size;
                let text = format!("a message has {size} bytes, and the limit is {limit}");
                violation(LinkError::MessageSizeExceeded.into(), text)
            }
            RecvError::LinkStateError(_) => {
                match timeout(CLOSE_TIMEOUT, self.link.connection.on_close()).await {
                    Ok(Err(closed)) => {
                        let failure = self.monitor.failure();
                        CloseReason::Lost(failure.unwrap_or_else(|| describe_close(&closed)))
                    }
                    _ => CloseReason::Lost("the peer has closed the connection".to_owned()),
                }
            }
            RecvError::MessageDecode(_) => {
                let text = "a message cannot be decoded".to_owned();
                violation(AmqpError::DecodeError.into(), text)
            }
            other => violation(AmqpError::NotAllowed.into(), other.to_string()),
        }
    }

    /// Closes the connection and returns a description of the reason.
    async fn close(self, close_reason: CloseReason) -> String {
        let InboundLink { receiver, _session, mut connection, .. } = self.link;
        let reason = close_reason.to_string();
        let close_timeout = match close_reason {
            CloseReason::Superseded => SUPERSEDED_CLOSE_TIMEOUT,
            _ => CLOSE_TIMEOUT,
        };
        let error = match close_reason {
            CloseReason::Lost(_) => None,
            CloseReason::TimedOut => {
                self.monitor.abort();
                None
            }
            CloseReason::Stopping | CloseReason::Superseded => {
                let condition = ConnectionError::ConnectionForced;
                Some(definitions::Error::new(condition, reason.clone(), None))
            }
            CloseReason::Rejected(reason) => {
                let condition = AmqpError::PreconditionFailed;
                Some(definitions::Error::new(condition, reason, None))
            }
            CloseReason::ProtocolViolation(error) => {
                tracing::warn!(peer = %self.peer.name, "closing the connection: {reason}");
                Some(error)
            }
        };
        let closing = async {
            // Close the link first. Its completion confirms that the earlier dispositions have been
            // sent.
            let _ = receiver.close().await;
            match error {
                Some(error) => connection.close_with_error(error).await,
                None => connection.close().await,
            }
        };
        let closed = timeout(close_timeout, closing).await;
        self.monitor.abort();
        if closed.is_err() {
            let _ = timeout(CLOSE_TIMEOUT, connection.on_close()).await;
        }
        reason
    }
}
