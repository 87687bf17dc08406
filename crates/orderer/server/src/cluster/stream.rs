//! Outgoing Step streams to another orderer, each with a bounded, ordered send queue.
//!
//! As in Fabric, each pair of channel and destination has two streams, so that consensus messages
//! do not wait behind transactions. A [`SendQueue`] opens its stream on demand and discards it when
//! it ends. The heartbeats of all channels may share one more stream, see
//! [`StreamKind::Heartbeats`].
//!
//! When a consensus message does not fit into the queue, the stream and all its queued messages are
//! dropped. Raft finds out what the peer still needs, and stale messages would only delay new ones.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use quorate_consensus::RaftId;
use quorate_fabric::config::duration::GoDuration;
use quorate_orderer_admin::grpc::ConnectError;
use quorate_runtime::Backoff;
use quorate_runtime::metrics::IntGauge;
use quorate_runtime::tasks::lock;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval_at, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::codegen::http::Request;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataValue;
use tower::util::MapRequest;

use super::connection::{Connection, GaugeGuard, LOG};
use super::expiry::ExpiryWatch;
use super::{EXTENSION_HEADER, TransportContext, wire};
use crate::channel::checks::Rejection;
use crate::metrics::Timing;
use crate::transport::raw_codec::{self, RawCodec};

const STEP: &str = "/orderer.Cluster/Step";
/// Maximum size of a response on a Step stream, in bytes. A response holds only a status and a line
/// of text.
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// The backoff before reopening a stream that the peer rejected immediately.
const REOPEN_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));
/// How long to wait for the gRPC headers by which another orderer confirms that it responds to
/// forwarded transactions. Fabric's orderers send no headers until the stream ends.
const NEGOTIATION_TIMEOUT: Duration = Duration::from_millis(300);
/// A stream to another orderer that stays open this long was not rejected by the peer, so the
/// reopen backoff resets.
const ACCEPTED_AFTER: Duration = Duration::from_secs(1);

/// Capacity of the shared heartbeat queue. It is large because all channels of a process send
/// heartbeats at the same time.
const HEARTBEAT_QUEUE_CAPACITY: usize = 8_192;

/// The kind of messages that a stream to another orderer carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StreamKind {
    Consensus,
    Transaction,
    /// The heartbeats of all channels to one destination. Used only if the peer confirms that a
    /// rejected heartbeat does not end the stream. Otherwise a thousand idle channels would wake a
    /// thousand streams.
    Heartbeats,
}

impl StreamKind {
    fn name(self) -> &'static str {
        match self {
            Self::Consensus => "consensus",
            Self::Transaction => "transaction",
            Self::Heartbeats => "heartbeats",
        }
    }

    /// Returns the value to request in the [`EXTENSION_HEADER`] header, if any.
    fn requested_extension(self) -> Option<&'static str> {
        match self {
            Self::Consensus => None,
            Self::Transaction => Some(super::TRANSACTIONS),
            Self::Heartbeats => Some(super::HEARTBEATS),
        }
    }
}

/// The reason why a message could not be sent to another orderer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum SendError {
    #[error("send queue overflown")]
    Overflow,
    #[error("{0}")]
    Closed(Arc<str>),
    #[error("rpc timeout expired")]
    Timeout,
    /// The other orderer validated the forwarded transaction and rejected it.
    #[error(transparent)]
    Rejected(Rejection),
    /// The forwarded transaction needs a response, but the other orderer is not known to send any.
    #[error("the peer does not respond to forwarded transactions")]
    ResponsesUnsupported,
}

/// Queues messages of one kind for one destination in one channel, and manages the stream that
/// carries them.
pub(super) struct SendQueue {
    context: Arc<TransportContext>,
    label: Arc<StreamLabel>,
    connection: Arc<Connection>,
    slot: Arc<Mutex<StreamSlot>>,
}

/// Identifies a stream in logs and metrics. For the shared heartbeat stream, `channel` is empty and
/// `id` is [`RaftId::NONE`].
struct StreamLabel {
    channel: String,
    id: RaftId,
    endpoint: String,
    kind: StreamKind,
}

impl StreamLabel {
    fn destination(&self) -> String {
        match self.kind {
            StreamKind::Heartbeats => self.endpoint.clone(),
            _ => format!("{}({})", self.id, self.endpoint),
        }
    }
}

#[derive(Default)]
struct StreamSlot {
    current: Option<OpenStream>,
    failures: u32,
    /// The earliest time at which a rejected stream may be reopened.
    not_before: Option<Instant>,
    reason: Option<Arc<str>>,
}

impl StreamSlot {
    fn end_reason(&self) -> Arc<str> {
        self.reason.clone().unwrap_or_else(|| "aborted".into())
    }
}

/// A handle to an open stream to another orderer. The stream ends when the last handle is dropped.
#[derive(Clone)]
struct OpenStream {
    state: Arc<StreamState>,
    _abort_guard: Arc<DropGuard>,
}

/// The state of one stream to another orderer, shared by its senders, task and request body.
struct StreamState {
    context: Arc<TransportContext>,
    label: Arc<StreamLabel>,
    queue: mpsc::Sender<QueuedRequest>,
    /// The number of messages that the connection has taken from the stream's send queue.
    dequeued: AtomicU64,
    responses: ResponseTracker,
    opened_at: Instant,
    aborted: CancellationToken,
    // These metrics are updated for every message, so they are resolved once per stream.
    queue_length: IntGauge,
    send_time: Timing,
}

impl StreamState {
    fn queued_count(&self) -> usize {
        self.queue.max_capacity() - self.queue.capacity()
    }

    fn record_queue_length(&self) {
        let length = i64::try_from(self.queued_count()).unwrap_or(i64::MAX);
        self.queue_length.set(length);
    }
}

/// Passes another orderer's response to the caller that forwarded the transaction.
type ResponseWaiter = oneshot::Sender<Result<(), Rejection>>;

/// Matches the responses on a stream to the transactions that were sent, in order.
#[derive(Default)]
struct ResponseTracker {
    state: Mutex<ResponseState>,
    /// Cancelled when the other orderer's gRPC response headers arrive or the stream ends.
    negotiated: CancellationToken,
}

#[derive(Default)]
struct ResponseState {
    /// Whether the other orderer has confirmed the Quorate extension that this stream requested.
    supported: bool,
    /// The number of transactions sent before the other orderer confirmed that it sends responses.
    /// No caller waits for the responses to these.
    responses_to_skip: u64,
    // Holds one waiter per transaction in flight, a number that the channel limits.
    waiting: VecDeque<ResponseWaiter>,
}

impl ResponseTracker {
    fn is_supported(&self) -> bool {
        lock(&self.state).supported
    }

    /// Registers the caller that awaits the response to a sent transaction. If the other orderer is
    /// not known to respond, the caller gets a success at once.
    fn on_sent(&self, waiter: ResponseWaiter) {
        let mut state = lock(&self.state);
        if state.supported {
            state.waiting.push_back(waiter);
        } else {
            state.responses_to_skip += 1;
            drop(state);
            // The waiter may have timed out.
            let _ = waiter.send(Ok(()));
        }
    }

    /// Passes another orderer's response to the caller that has waited longest. Returns `false` if
    /// no response was expected.
    fn on_response(&self, response: Result<(), Rejection>) -> bool {
        let mut state = lock(&self.state);
        if state.responses_to_skip > 0 {
            state.responses_to_skip -= 1;
            return true;
        }
        let Some(waiter) = state.waiting.pop_front() else {
            return false;
        };
        drop(state);
        let _ = waiter.send(response);
        true
    }

    /// Fails all callers that still await a response, because the stream has ended.
    fn close(&self) {
        lock(&self.state).waiting.clear();
        self.negotiated.cancel();
    }
}

struct QueuedRequest {
    /// The encoded `StepRequest`, split into chunks.
    request: Vec<Bytes>,
    queued: Instant,
    waiter: Option<ResponseWaiter>,
}

impl QueuedRequest {
    fn new(request: Vec<Bytes>, waiter: Option<ResponseWaiter>) -> Self {
        Self { request, queued: Instant::now(), waiter }
    }
}

impl SendQueue {
    pub(super) fn new(
        context: Arc<TransportContext>,
        channel: &str,
        id: RaftId,
        kind: StreamKind,
        connection: Arc<Connection>,
    ) -> Self {
        let label = StreamLabel {
            channel: channel.to_owned(),
            id,
            endpoint: connection.destination().to_string(),
            kind,
        };
        Self { context, label: Arc::new(label), connection, slot: Arc::default() }
    }

    /// Queues a message without waiting, or drops it.
    ///
    /// # Errors
    /// Returns an error if this message was dropped, or if earlier messages were lost because the
    /// stream ended since the last call.
    pub(super) fn try_send(&self, request: Vec<Bytes>) -> Result<(), SendError> {
        let mut slot = lock(&self.slot);
        let (open, previous_error) = self.get_or_open(&mut slot)?;
        match open.state.queue.try_send(QueuedRequest::new(request, None)) {
            Ok(()) => {
                open.state.record_queue_length();
                previous_error.map_or(Ok(()), |reason| Err(SendError::Closed(reason)))
            }
            Err(TrySendError::Full(_)) => {
                slot.current = None;
                let endpoint = &*self.label.endpoint;
                let channel = &*self.label.channel;
                let dropped = &self.context.metrics.msg_dropped_count;
                dropped.with([endpoint, channel]).inc();
                tracing::debug!(target: LOG, %channel,
                    "Dropping the stream to {endpoint}: send queue overflown");
                Err(SendError::Overflow)
            }
            Err(TrySendError::Closed(_)) => Err(SendError::Closed(slot.end_reason())),
        }
    }

    /// Queues a message if the other orderer has confirmed the Quorate extension that this stream
    /// requested and the queue has capacity. Returns whether the message was queued.
    pub(super) fn try_send_if_supported(&self, request: &[Bytes]) -> bool {
        let mut slot = lock(&self.slot);
        let Ok((open, _)) = self.get_or_open(&mut slot) else {
            return false;
        };
        let item = QueuedRequest::new(request.to_vec(), None);
        open.state.responses.is_supported() && open.state.queue.try_send(item).is_ok()
    }

    /// Returns whether the stream is open and the peer has confirmed that it sends responses.
    pub(super) fn supports_responses(&self) -> bool {
        let slot = lock(&self.slot);
        let stream = slot.current.as_ref().map(|open| &open.state);
        stream.is_some_and(|stream| !stream.queue.is_closed() && stream.responses.is_supported())
    }

    /// Queues a message, waiting for capacity, and waits for the response. If the peer sends no
    /// responses, waits until the connection has taken the message. Dropping the future may leave
    /// the message queued.
    ///
    /// # Errors
    /// Returns an error if `deadline` passes, the stream ends, or the peer rejects the message. If
    /// `requires_response` is set and the peer sends no responses, returns an error without
    /// sending.
    pub(super) async fn send_and_wait(
        &self,
        request: Bytes,
        requires_response: bool,
        deadline: Instant,
    ) -> Result<(), SendError> {
        let open = self.get_or_open(&mut lock(&self.slot))?.0;
        let stream = &open.state;
        let closed_error = || SendError::Closed(lock(&self.slot).end_reason());
        if requires_response && !stream.responses.is_supported() {
            let negotiation_deadline = deadline.min(stream.opened_at + NEGOTIATION_TIMEOUT);
            let negotiated = stream.responses.negotiated.cancelled();
            let _ = timeout_at(negotiation_deadline, negotiated).await;
            if !stream.responses.is_supported() {
                return Err(match stream.queue.is_closed() {
                    true => closed_error(),
                    false => SendError::ResponsesUnsupported,
                });
            }
        }
        let (waiter, response) = oneshot::channel();
        let item = QueuedRequest::new(vec![request], Some(waiter));
        let sending = async {
            stream.queue.send(item).await.map_err(|_| closed_error())?;
            stream.record_queue_length();
            let response = response.await.map_err(|_| closed_error())?;
            response.map_err(SendError::Rejected)
        };
        let sent = timeout_at(deadline, sending).await;
        sent.unwrap_or(Err(SendError::Timeout))
    }

    /// Returns the open stream or opens a new one. Also returns the reason why the previous stream
    /// ended, if it did.
    fn get_or_open(
        &self,
        slot: &mut StreamSlot,
    ) -> Result<(OpenStream, Option<Arc<str>>), SendError> {
        let mut previous_error = None;
        if let Some(stream) = &slot.current {
            if !stream.state.queue.is_closed() {
                return Ok((stream.clone(), None));
            }
            previous_error = Some(slot.end_reason());
            slot.current = None;
        }
        if let Some(ConnectError(reason)) = self.connection.backoff_error() {
            return Err(SendError::Closed(reason));
        }
        if slot.not_before.is_some_and(|at| at > Instant::now()) {
            let reason = slot.reason.clone().unwrap_or_else(|| "rejected".into());
            return Err(SendError::Closed(reason));
        }
        let stream = self.start();
        slot.current = Some(stream.clone());
        Ok((stream, previous_error))
    }

    fn start(&self) -> OpenStream {
        let label = &self.label;
        let kind = self.label.kind.name();
        let metrics = &self.context.metrics;
        let endpoint = &*label.endpoint;
        let channel = &*label.channel;
        let capacity = match label.kind {
            StreamKind::Heartbeats => HEARTBEAT_QUEUE_CAPACITY,
            _ => self.context.options.send_buffer_size.max(1),
        };
        let (queue, receiver) = mpsc::channel(capacity);
        let capacity_gauge = metrics.egress_queue_capacity.with([endpoint, kind, channel]);
        capacity_gauge.set(i64::try_from(capacity).unwrap_or(i64::MAX));
        let state = Arc::new(StreamState {
            context: self.context.clone(),
            label: label.clone(),
            queue,
            dequeued: AtomicU64::new(0),
            responses: ResponseTracker::default(),
            opened_at: Instant::now(),
            aborted: CancellationToken::new(),
            queue_length: metrics.egress_queue_length.with([endpoint, kind, channel]),
            send_time: metrics.msg_send_time.with([endpoint, channel]),
        });
        let worker = Worker {
            stream: state.clone(),
            connection: self.connection.clone(),
            slot: self.slot.clone(),
        };
        let name = format!("{kind} stream to {endpoint} for {channel}");
        self.context.dialler.tasks.spawn(name, worker.run(receiver));
        OpenStream { _abort_guard: Arc::new(state.aborted.clone().drop_guard()), state }
    }
}

impl Drop for SendQueue {
    fn drop(&mut self) {
        // The worker also holds the slot, to record why it ended, so the stream must be dropped
        // explicitly.
        lock(&self.slot).current = None;
    }
}

/// The task that sends and receives on one stream to another orderer until the stream ends.
struct Worker {
    stream: Arc<StreamState>,
    connection: Arc<Connection>,
    slot: Arc<Mutex<StreamSlot>>,
}

impl Worker {
    async fn run(self, receiver: mpsc::Receiver<QueuedRequest>) {
        let StreamState { context, label, .. } = &*self.stream;
        let metrics = &context.metrics;
        let channel = &*label.channel;
        let gauges = [&metrics.egress_queue_workers, &metrics.egress_stream_count]
            .map(|family| GaugeGuard::new(family.with([channel])));
        let started = Instant::now();
        let shutdown = context.dialler.tasks.shutdown().clone();
        let ended = tokio::select! {
            biased;
            () = shutdown.requested() => None,
            () = self.stream.aborted.cancelled() => None,
            ended = self.drive(receiver) => Some(ended),
        };
        // Make the request body release the queue's receiver.
        self.stream.aborted.cancel();
        self.stream.responses.close();
        drop(gauges);
        let Some((reason, connected)) = ended else {
            return;
        };
        let mut slot = lock(&self.slot);
        // A lost connection affects all channels. The connection logs it once and has its own
        // backoff.
        let already_logged = !connected || slot.reason.as_ref() == Some(&reason);
        if connected && started.elapsed() < ACCEPTED_AFTER {
            let backoff = REOPEN_BACKOFF.delay(slot.failures);
            slot.failures = slot.failures.saturating_add(1);
            slot.not_before = Some(Instant::now() + context.dialler.entropy.jitter(backoff));
        } else {
            slot.failures = 0;
            slot.not_before = None;
        }
        slot.reason = Some(reason.clone());
        drop(slot);
        let kind = label.kind.name();
        let destination = label.destination();
        let message = format!("The {kind} stream to {destination} ended: {reason}");
        if already_logged {
            tracing::debug!(target: LOG, %channel, "{message}");
        } else {
            tracing::warn!(target: LOG, %channel, "{message}");
        }
    }

    /// Runs a stream to another orderer until it ends. Returns the reason, and whether the
    /// connection is still up, in which case only this stream failed.
    async fn drive(&self, receiver: mpsc::Receiver<QueuedRequest>) -> (Arc<str>, bool) {
        let link = match self.connection.link().await {
            Ok(link) => link,
            Err(ConnectError(reason)) => return (reason, false),
        };
        let options = &self.stream.context.options;
        let label = &self.stream.label;
        let tracker = &self.stream.responses;
        let outgoing = Outgoing {
            stream: self.stream.clone(),
            receiver,
            expiry: link.server.as_deref().map(|certificate| {
                let threshold = options.certificate_warning;
                ExpiryWatch::new(certificate, label.endpoint.clone(), threshold)
            }),
            aborted: Box::pin(self.stream.aborted.clone().cancelled_owned()),
        };
        // tonic makes the call and reads the responses, but the request body is framed here to
        // avoid copies.
        let mut body = raw_codec::body(outgoing, options.max_message_size);
        let with_body = move |request: Request<Body>| request.map(|_| std::mem::take(&mut body));
        let mut client = Grpc::new(MapRequest::new(link.clone(), with_body));
        let responses = async {
            if let Err(error) = client.ready().await {
                return format!("cannot open a stream: {error}").into();
            }
            let path = PathAndQuery::from_static(STEP);
            let mut request = tonic::Request::new(futures::stream::empty());
            let requested = label.kind.requested_extension();
            if let Some(requested) = requested {
                let value = MetadataValue::from_static(requested);
                request.metadata_mut().insert(EXTENSION_HEADER, value);
            }
            // A Fabric orderer sends its response headers only when the stream ends.
            let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
            let responses = match client.streaming(request, path, RawCodec).await {
                Ok(responses) => responses,
                Err(status) => return status_text(&status),
            };
            let confirmation = responses.metadata().get(EXTENSION_HEADER);
            if let (Some(requested), Some(confirmation)) = (requested, confirmation)
                && confirmation == requested
            {
                lock(&tracker.state).supported = true;
            }
            tracker.negotiated.cancel();
            let mut responses = responses.into_inner();
            loop {
                let response = match responses.message().await {
                    Ok(Some(response)) => wire::decode_response(response),
                    Ok(None) => return "closed by the peer".into(),
                    Err(status) => return status_text(&status),
                };
                if !response.is_some_and(|response| tracker.on_response(response)) {
                    return "the peer sent an unexpected response".into();
                }
            }
        };
        let reason: Arc<str> = tokio::select! {
            reason = responses => reason,
            () = self.wait_stalled() => {
                let timeout = GoDuration::from(options.rpc_timeout);
                tracing::warn!(target: LOG, channel = %label.channel,
                    "Stream to {} was forcibly terminated because timeout ({timeout}) expired",
                    label.destination());
                SendError::Timeout.to_string().into()
            }
        };
        (reason, !link.is_closed())
    }

    /// Resolves when messages have waited in a stream's send queue for a whole `RPCTimeout` without
    /// any being dequeued.
    async fn wait_stalled(&self) {
        let timeout = self.stream.context.options.rpc_timeout;
        let period = timeout.max(Duration::from_millis(1));
        let mut ticks = interval_at(Instant::now() + period, period);
        let mut previous = None;
        loop {
            ticks.tick().await;
            let current = self.stream.dequeued.load(Ordering::Relaxed);
            let has_queued = self.stream.queued_count() > 0;
            if has_queued && previous == Some(current) {
                return;
            }
            previous = has_queued.then_some(current);
        }
    }
}

/// Formats the gRPC status that ended a stream, including the peer's message.
fn status_text(status: &tonic::Status) -> Arc<str> {
    let code = status.code();
    let message = status.message();
    format!("rpc error: code = {code:?} desc = {message}").into()
}

/// The request body of a `Cluster.Step` call, which passes queued messages to the connection.
struct Outgoing {
    stream: Arc<StreamState>,
    receiver: mpsc::Receiver<QueuedRequest>,
    expiry: Option<ExpiryWatch>,
    aborted: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl Stream for Outgoing {
    type Item = Vec<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.aborted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(None);
        }
        let Some(item) = ready!(self.receiver.poll_recv(cx)) else {
            return Poll::Ready(None);
        };
        let Self { stream, expiry, .. } = &mut *self;
        stream.dequeued.fetch_add(1, Ordering::Relaxed);
        stream.send_time.observe(item.queued.elapsed());
        stream.record_queue_length();
        if let Some(watch) = expiry {
            watch.warn_if_due(&stream.context.clock, &stream.label.channel);
        }
        if let Some(waiter) = item.waiter {
            stream.responses.on_sent(waiter);
        }
        Poll::Ready(Some(item.request))
    }
}
