//! Receives messages from peers, with one task per inbound connection.
//!
//! Messages are read from the AMQP link in order, validated against the connection's identity,
//! passed to [`Inbound`](crate::Inbound) in batches, and acknowledged once they are durable. While
//! one batch is being stored, the next accumulates in the link, limited by link credit and by size.
//!
//! Only one connection per peer delivers messages at a time. A new connection closes the previous
//! one and waits for it to finish. After a failover, a peer reconnects while its old connection
//! still appears open, and message order must not depend on which connection is read first.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fe2o3_amqp::acceptor::sasl_acceptor::SaslServerFrame;
use fe2o3_amqp::acceptor::{
    ConnectionAcceptor, LinkAcceptor, LinkEndpoint, ListenerConnectionHandle,
    ListenerSessionHandle, SaslAcceptor, SessionAcceptor, SupportedReceiverSettleModes,
    SupportedSenderSettleModes,
};
use fe2o3_amqp::link::delivery::DeliveryInfo;
use fe2o3_amqp::link::{CreditMode, RecvError};
use fe2o3_amqp::types::definitions::{self, AmqpError, ConnectionError, LinkError, Role};
use fe2o3_amqp::types::messaging::{Data, TargetArchetype};
use fe2o3_amqp::types::primitives::{Array, Symbol};
use fe2o3_amqp::types::sasl::{SaslCode, SaslInit, SaslOutcome, SaslResponse};
use fe2o3_amqp::{Delivery, Receiver};
use futures::FutureExt;
use quorate_identity::X500Name;
use quorate_runtime::Shutdown;
use quorate_runtime::tasks::error_chain;
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_rustls::TlsStream;
use tokio_util::sync::CancellationToken;

use crate::dial::{FRAME_QUEUE_CAPACITY, describe_close};
use crate::exchange::{Epoch, Incoming};
use crate::guard::{CREDIT, MAX_FRAME_BYTES, Side};
use crate::message::{ReceivedMessage, address_of, unpack};
use crate::options::{HostAndPort, MAX_BATCH, MAX_BATCH_BYTES, MESSAGE_OVERHEAD_BYTES};
use crate::service::{Peer, Shared};
use crate::status::{Change, Direction};
use crate::wire::{GuardedStream, StreamMonitor};

/// Timeout for the peer's part of a graceful AMQP close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Link credit is replenished once this many messages have been accepted.
const CREDIT_STEP: u32 = 128;
/// How many times the connection's idle time is checked per idle timeout.
const IDLE_CHECKS_PER_TIMEOUT: u32 = 8;

// The peer must have credit for a full window however its messages are batched. The credit has to
// cover the window, the batch being assembled, and the messages accepted since credit was last
// replenished.
const _: () =
    assert!(CREDIT as usize >= crate::options::MAX_WINDOW + MAX_BATCH + CREDIT_STEP as usize);

/// The reason why an inbound connection was closed.
enum CloseReason {
    /// The peer closed the connection, or it broke.
    Lost(String),
    Stopping,
    /// A newer connection from the same peer replaced this one.
    Superseded,
    TimedOut,
    /// The peer violated the protocol. The error is sent to the peer.
    ProtocolViolation(definitions::Error),
    /// The peer's messages could not be stored, and their deliveries have been released or
    /// rejected.
    Rejected(String),
}

/// Receives messages on an authenticated peer connection until it closes.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    shutdown: &Shutdown,
    tls: TlsStream<TcpStream>,
    name: X500Name,
    from: SocketAddr,
) {
    let max_message = (shared.options.max_message_bytes + MESSAGE_OVERHEAD_BYTES) as u64;
    let (stream, monitor) = GuardedStream::new(tls, Side::Receiver, max_message);
    let opened = tokio::select! {
        biased;
        () = shutdown.requested() => return,
        opened = timeout(shared.options.handshake_timeout, open(shared, stream, max_message)) => opened,
    };
    let opened = match opened {
        Ok(Ok(opened)) => opened,
        Ok(Err(reason)) => {
            let reason = monitor.failure().unwrap_or(reason);
            tracing::info!(peer = %name, %from, "a connection failed before its AMQP link was opened: {reason}");
            return;
        }
        Err(_) => {
            tracing::info!(peer = %name, %from, "a connection did not open its AMQP link in time");
            return;
        }
    };
    // Supersede the previous connection only after the link is open. A peer that dials several
    // addresses of this node drops all connections but the first to succeed.
    let peer = shared.peer(&name);
    shared.on_inbound_connection(&name);
    let superseded = peer.supersede();
    let delivery_lock = peer.delivery_lock.clone().lock_owned();
    let _delivery_guard = tokio::select! {
        biased;
        () = shutdown.requested() => return,
        () = superseded.cancelled() => return,
        delivery_lock = delivery_lock => delivery_lock,
    };
    peer.state().inbound_connected = true;
    shared.publish(
        &name,
        Direction::Inbound,
        Change::Connected(HostAndPort::from(from)),
    );
    let mut session = ReceiverLink {
        shared,
        peer: &peer,
        monitor,
        link: opened,
        epoch: None,
        sequence: 0,
        accepted_since_credit: 0,
    };
    let close_reason = session.receive(shutdown, &superseded).await;
    let reason = session.close(close_reason).await;
    peer.state().inbound_connected = false;
    shared.publish(&name, Direction::Inbound, Change::Disconnected(reason));
    shared.remove_if_unused(&peer);
}

/// An open AMQP link from a peer. The field order ensures that the link is dropped first, then the
/// session, then the connection.
struct InboundLink {
    receiver: Receiver,
    _session: ListenerSessionHandle,
    connection: ListenerConnectionHandle,
}

/// Accepts the AMQP connection, session and link. Returns the reason on failure.
async fn open(
    shared: &Shared,
    stream: GuardedStream,
    max_message: u64,
) -> Result<InboundLink, String> {
    let idle_timeout_millis =
        u32::try_from(shared.options.idle_timeout.as_millis()).unwrap_or(u32::MAX);
    let acceptor = ConnectionAcceptor::builder()
        .container_id(shared.options.own_name.sni_hash())
        .sasl_acceptor(ExternalSasl)
        .max_frame_size(MAX_FRAME_BYTES as u32)
        .channel_max(0)
        .idle_time_out(idle_timeout_millis)
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .build();
    let mut connection = acceptor
        .accept(stream)
        .await
        .map_err(|error| error_chain(&error))?;
    let mut session = SessionAcceptor::builder()
        .buffer_size(FRAME_QUEUE_CAPACITY)
        .build()
        .accept(&mut connection)
        .await
        .map_err(|error| error_chain(&error))?;
    let Some(attach) = session.next_incoming_attach().await else {
        return Err("the peer has ended the session without opening a link".to_owned());
    };
    let address = match attach.target.as_deref() {
        Some(TargetArchetype::Target(target)) => target.address.clone().unwrap_or_default(),
        _ => String::new(),
    };
    let options = &shared.options;
    let is_local_address = std::iter::once(&options.own_name)
        .chain(&options.additional_names)
        .any(|name| address_of(name) == address);
    let fault = if attach.role != Role::Sender {
        Some((
            AmqpError::NotImplemented,
            "this node only receives messages on inbound connections".to_owned(),
        ))
    } else if !is_local_address {
        Some((
            AmqpError::NotFound,
            format!("this node is not the party with the address `{address}`"),
        ))
    } else {
        None
    };
    if let Some((condition, text)) = fault {
        let error = definitions::Error::new(condition, text.clone(), None);
        let _ = timeout(CLOSE_TIMEOUT, connection.close_with_error(error)).await;
        return Err(text);
    }
    let acceptor = LinkAcceptor::builder()
        .supported_sender_settle_modes(SupportedSenderSettleModes::UnsettledAndMixed)
        .supported_receiver_settle_modes(SupportedReceiverSettleModes::First)
        .max_message_size(max_message)
        .build();
    match acceptor.accept_incoming_attach(attach, &mut session).await {
        Ok(LinkEndpoint::Receiver(mut receiver)) => {
            receiver.set_credit_mode(CreditMode::Manual);
            receiver
                .set_credit(CREDIT)
                .await
                .map_err(|error| error_chain(&error))?;
            Ok(InboundLink {
                receiver,
                _session: session,
                connection,
            })
        }
        Ok(LinkEndpoint::Sender(_)) => {
            Err("the peer tried to open a receiving link on this connection".to_owned())
        }
        Err(error) => Err(error_chain(&error)),
    }
}

/// A batch of received messages that is being assembled.
#[derive(Default)]
struct Batch {
    epoch: Epoch,
    messages: Vec<Incoming>,
    deliveries: Vec<DeliveryInfo>,
    bytes: usize,
}

struct ReceiverLink<'a> {
    shared: &'a Shared,
    peer: &'a Peer,
    monitor: StreamMonitor,
    link: InboundLink,
    /// The queue epoch of the last received message.
    epoch: Option<Epoch>,
    sequence: u64,
    accepted_since_credit: u32,
}

impl ReceiverLink<'_> {
    async fn receive(
        &mut self,
        shutdown: &Shutdown,
        superseded: &CancellationToken,
    ) -> CloseReason {
        let mut idle_check = interval(self.shared.options.idle_timeout / IDLE_CHECKS_PER_TIMEOUT);
        idle_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let delivery = tokio::select! {
                biased;
                () = shutdown.requested() => return CloseReason::Stopping,
                () = superseded.cancelled() => return CloseReason::Superseded,
                _ = idle_check.tick() => {
                    if self.monitor.idle_time() > self.shared.options.idle_timeout {
                        return CloseReason::TimedOut;
                    }
                    continue;
                }
                delivery = self.link.receiver.recv::<Data>() => delivery,
            };
            if let Some(close_reason) = self.receive_batch(delivery).await {
                return close_reason;
            }
        }
    }

    /// Collects `first` and the other immediately available deliveries into a batch, and delivers
    /// the batch.
    async fn receive_batch(
        &mut self,
        first: Result<Delivery<Data>, RecvError>,
    ) -> Option<CloseReason> {
        let mut batch = Batch::default();
        let mut next = Some(first);
        // The batch ends when no more messages are available or an error occurs.
        let stopped_by = loop {
            let delivery = match next.take() {
                Some(Ok(delivery)) => delivery,
                Some(Err(error)) => break Some(self.classify_recv_error(error).await),
                None => break None,
            };
            self.monitor.message_consumed();
            let (info, message) = delivery.into_parts();
            let received = match unpack(message)
                .map_err(|error| error.to_string())
                .and_then(|received| self.validate(received))
            {
                Ok(received) => received,
                Err(reason) => {
                    let error = definitions::Error::new(AmqpError::NotAllowed, reason, None);
                    if let Some(close_reason) = self.deliver(&mut batch).await {
                        return Some(close_reason);
                    }
                    let _ = self.link.receiver.reject(info, error.clone()).await;
                    return Some(CloseReason::ProtocolViolation(error));
                }
            };
            if batch.epoch != received.epoch
                && let Some(close_reason) = self.deliver(&mut batch).await
            {
                return Some(close_reason);
            }
            batch.epoch = received.epoch;
            batch.bytes += received.body.len();
            batch.deliveries.push(info);
            batch.messages.push(Incoming {
                sequence: received.sequence,
                body: received.body,
            });
            let batch_limit = match self.peer.unbatched_remaining.load(Ordering::Relaxed) {
                0 => MAX_BATCH,
                _ => 1,
            };
            if batch.messages.len() < batch_limit && batch.bytes < MAX_BATCH_BYTES {
                next = self.link.receiver.recv::<Data>().now_or_never();
            }
        };
        // The messages that arrived before an error are still valid.
        self.deliver(&mut batch).await.or(stopped_by)
    }

    /// Checks a message's sender, recipient, size and sequence number against this connection.
    fn validate(&mut self, received: ReceivedMessage) -> Result<ReceivedMessage, String> {
        if received.sender != self.peer.name {
            return Err(format!(
                "the message's sender is {}, but the connection is authenticated as {}",
                received.sender, self.peer.name
            ));
        }
        if !self.shared.options.is_local_name(&received.recipient) {
            return Err(format!(
                "the message is for {}, but this node is {}",
                received.recipient, self.shared.options.own_name
            ));
        }
        let (size, limit) = (received.body.len(), self.shared.options.max_message_bytes);
        if size > limit {
            return Err(format!(
                "message {} has {size} bytes, and the limit is {limit}",
                received.sequence
            ));
        }
        if self.epoch == Some(received.epoch)
            && self.sequence.checked_add(1) != Some(received.sequence)
        {
            return Err(format!(
                "message {} is out of sequence after message {}",
                received.sequence, self.sequence
            ));
        }
        self.epoch = Some(received.epoch);
        self.sequence = received.sequence;
        Ok(received)
    }

    /// Passes the batch to the inbound store and sends the resulting dispositions to the peer.
    async fn deliver(&mut self, batch: &mut Batch) -> Option<CloseReason> {
        if batch.messages.is_empty() {
            return None;
        }
        let Batch {
            epoch,
            messages,
            deliveries,
            ..
        } = std::mem::take(batch);
        let (count, last) = (
            messages.len(),
            messages.last().map_or(0, |message| message.sequence),
        );
        let receiver = &mut self.link.receiver;
        let settled = match self
            .shared
            .inbound
            .deliver(self.peer.name.clone(), epoch, messages)
            .await
        {
            Ok(()) => {
                self.peer
                    .received
                    .fetch_add(count as u64, Ordering::Relaxed);
                let unbatched = self.peer.unbatched_remaining.load(Ordering::Relaxed);
                let remaining = unbatched.saturating_sub(count as u64);
                self.peer
                    .unbatched_remaining
                    .store(remaining, Ordering::Relaxed);
                receiver.accept_all(deliveries).await
            }
            Err(rejection) => {
                tracing::warn!(peer = %self.peer.name, "messages up to {last} were rejected: {rejection}");
                if !rejection.retry && count > 1 {
                    // One message in the batch is at fault. When the peer resends them, deliver
                    // them one at a time to identify it.
                    self.peer
                        .unbatched_remaining
                        .store(count as u64, Ordering::Relaxed);
                }
                if rejection.retry || count > 1 {
                    let _ = receiver.release_all(deliveries).await;
                } else {
                    let error = definitions::Error::new(
                        AmqpError::PreconditionFailed,
                        rejection.reason.clone(),
                        None,
                    );
                    let _ = receiver.reject_all(deliveries, error).await;
                }
                return Some(CloseReason::Rejected(rejection.reason));
            }
        };
        if let Err(error) = settled {
            return Some(CloseReason::Lost(error_chain(&error)));
        }
        self.accepted_since_credit += count as u32;
        if self.accepted_since_credit >= CREDIT_STEP {
            self.accepted_since_credit = 0;
            if let Err(error) = receiver.set_credit(CREDIT).await {
                return Some(CloseReason::Lost(error_chain(&error)));
            }
        }
        None
    }

    async fn classify_recv_error(&mut self, error: RecvError) -> CloseReason {
        match error {
            RecvError::MessageSizeExceeded(exceeded) => {
                CloseReason::ProtocolViolation(definitions::Error::new(
                    LinkError::MessageSizeExceeded,
                    format!(
                        "a message has {} bytes, and the limit is {}",
                        exceeded.size, exceeded.max_size
                    ),
                    None,
                ))
            }
            RecvError::LinkStateError(_) => {
                match timeout(CLOSE_TIMEOUT, self.link.connection.on_close()).await {
                    Ok(Err(closed)) => CloseReason::Lost(
                        self.monitor
                            .failure()
                            .unwrap_or_else(|| describe_close(&closed)),
                    ),
                    _ => CloseReason::Lost("the peer has closed the connection".to_owned()),
                }
            }
            RecvError::MessageDecode(_) => CloseReason::ProtocolViolation(definitions::Error::new(
                AmqpError::DecodeError,
                "a message cannot be decoded".to_owned(),
                None,
            )),
            other => CloseReason::ProtocolViolation(definitions::Error::new(
                AmqpError::NotAllowed,
                other.to_string(),
                None,
            )),
        }
    }

    /// Closes the connection and returns a description of the reason.
    async fn close(self, close_reason: CloseReason) -> String {
        let InboundLink {
            receiver,
            _session,
            mut connection,
        } = self.link;
        let reason = close_reason.to_string();
        let error = match close_reason {
            CloseReason::Lost(_) => None,
            CloseReason::TimedOut => {
                self.monitor.abort();
                None
            }
            CloseReason::Stopping => Some(definitions::Error::new(
                ConnectionError::ConnectionForced,
                "this node is stopping".to_owned(),
                None,
            )),
            CloseReason::Superseded => {
                let text = "a newer connection from the same party replaced this one".to_owned();
                Some(definitions::Error::new(
                    ConnectionError::ConnectionForced,
                    text,
                    None,
                ))
            }
            CloseReason::Rejected(reason) => Some(definitions::Error::new(
                AmqpError::PreconditionFailed,
                reason,
                None,
            )),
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
        let closed = timeout(CLOSE_TIMEOUT, closing).await;
        self.monitor.abort();
        if closed.is_err() {
            let _ = timeout(CLOSE_TIMEOUT, connection.on_close()).await;
        }
        reason
    }
}

impl fmt::Display for CloseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Lost(reason) => f.write_str(reason),
            Self::Stopping => f.write_str("this node is stopping"),
            Self::Superseded => {
                f.write_str("a newer connection from the same party replaced this one")
            }
            Self::TimedOut => {
                f.write_str("nothing was received from the peer within the idle timeout")
            }
            Self::ProtocolViolation(error) => f.write_str(&crate::dial::describe_amqp_error(error)),
            Self::Rejected(reason) => write!(f, "messages were rejected: {reason}"),
        }
    }
}

/// Accepts the SASL EXTERNAL mechanism, because the TLS certificate has already authenticated the
/// peer.
#[derive(Debug, Clone)]
struct ExternalSasl;

const EXTERNAL: &str = "EXTERNAL";

impl SaslAcceptor for ExternalSasl {
    fn mechanisms(&self) -> Array<Symbol> {
        Array::from(vec![Symbol::from(EXTERNAL)])
    }

    fn on_init(&mut self, init: SaslInit) -> SaslServerFrame {
        let code = if init.mechanism.as_str() == EXTERNAL {
            SaslCode::Ok
        } else {
            SaslCode::Auth
        };
        SaslServerFrame::Outcome(SaslOutcome {
            code,
            additional_data: None,
        })
    }

    fn on_response(&mut self, _response: SaslResponse) -> SaslServerFrame {
        SaslServerFrame::Outcome(SaslOutcome {
            code: SaslCode::Sys,
            additional_data: None,
        })
    }
}
