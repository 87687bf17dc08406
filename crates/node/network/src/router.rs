//! Routes messages between the durable queues, peer connections, flows and the notary.
//!
//! Messages travel in streams, one for each peer and partition. The partition's owner sends a stream
//! (`outbox`), and dispatches its messages to the flows or the notary service (`inbox`). Messaging
//! forwards a stream to its owner if it can, but any instance may receive any stream. It writes a batch
//! to the inbox, and then acknowledges it.
//! Messages from the node to itself (loopback) take the same path without a connection.
//!
//! The owner usually bypasses the inbox. The writer [buffers](Writer::buffer) the messages in memory,
//! and the router dispatches them at once. They are acknowledged after the commit that consumes them
//! or, after `MAX_BUFFER_TIME`, stores them.
//!
//! A *settlement* deletes the outbox messages that a peer has accepted. It usually joins another
//! commit ([`Writer::settle_later`]). A lost settlement only causes messages to be sent again.
//!
//! If the outcome of an inbox commit is unknown, this instance must stop. The resent batch would
//! otherwise count as a duplicate and might never be dispatched.

mod cache;
mod inbox;
mod outbox;
pub mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use quorate_flow::{Envelope, MessageError, Partition, PartitionSet, SessionMessage, StreamId};
use quorate_identity::X500Name;
use quorate_messaging::{
    DeliveryError, Durable, Handle, Incoming, MessageId, Outgoing, PeerStatus, PerStream,
    QueueError, StreamNumber,
};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::telemetry::LogLimiter;
use quorate_runtime::{Backoff, Shutdown, Tasks};
use quorate_storage::{
    BufferedBatch, CommitError, Committed, Queued, ReceiveOutcome, Received, RejectionError, Store,
    StoredBy, Topic, UnitOfWork, Writer,
};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

pub use self::inbox::InboxConsumer;
use self::inbox::{Arrived, CatchUpError, InboxCursors, LockedCursors};
use self::outbox::Outboxes;
use self::spans::MessageSpans;
use crate::map::NetworkSnapshot;
use crate::metrics::RouterMetrics;

/// The maximum number of messages from the node to itself that one commit moves to its inbox.
const LOOPBACK_BATCH_SIZE: usize = 256;

/// How long a buffered message waits for the commit that consumes it, before it is written to the
/// inbox. This delays only its acknowledgement.
const MAX_BUFFER_TIME: Duration = Duration::from_millis(50);

/// How long accepted messages wait for another commit to delete them from the outbox, before they
/// get a commit of their own.
const MAX_SETTLEMENT_DELAY: Duration = Duration::from_millis(200);

/// How often the metrics of the P2P message queues are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The delay before retrying a failed read or write of the queues.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The delay before retrying a failed delivery of messages from the node to itself.
const LOOPBACK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval between warnings that a stream starts after its first message. One restore
/// can affect every stream of every peer.
const LATE_START_WARNING_INTERVAL: Duration = Duration::from_secs(60);

pub struct RouterContext {
    pub store: Store,
    pub writer: Writer,
    pub consumer: Box<dyn InboxConsumer>,
    pub network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The names under which this node receives messages: its own and that of its notary service.
    pub own_names: BTreeSet<X500Name>,
    pub metrics: RouterMetrics,
    pub spans: MessageSpans,
}

/// Routes messages between the durable queues, peers, flows and the notary.
pub struct MessageRouter {
    writer: Writer,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    own_names: BTreeSet<X500Name>,
    metrics: RouterMetrics,
    spans: MessageSpans,
    inbox: InboxCursors,
    outboxes: Outboxes,
    /// Whether the router has been opened. Messages from peers wait until then.
    opened: watch::Sender<bool>,
    /// Notified when messages that this instance has stored could not be dispatched.
    dispatch_failed: Notify,
    gap_found: Notify,
    late_start_warnings: LogLimiter,
    /// Notified when accepted messages may still have to be deleted from the outbox.
    settlement_pending: Notify,
    /// The signal through which the router stops all services of the active instance.
    shutdown: Shutdown,
}

/// The reason why messages from the node to itself did not reach its inbox.
#[derive(Debug, thiserror::Error)]
enum LoopbackError {
    #[error(transparent)]
    Read(#[from] quorate_storage::Error),
    #[error(transparent)]
    Decode(#[from] MessageError),
    #[error(transparent)]
    Commit(#[from] CommitError),
}

impl MessageRouter {
    /// Creates a message router that owns no partitions, and spawns its tasks in `tasks`.
    pub fn new(context: RouterContext, tasks: &Tasks) -> Arc<Self> {
        let router = Arc::new(Self {
            inbox: InboxCursors::new(context.store.clone(), context.consumer),
            outboxes: Outboxes::new(context.store, context.own_names.clone()),
            writer: context.writer,
            network: context.network,
            own_names: context.own_names,
            metrics: context.metrics,
            spans: context.spans,
            opened: watch::Sender::new(false),
            dispatch_failed: Notify::new(),
            gap_found: Notify::new(),
            late_start_warnings: LogLimiter::new(1, LATE_START_WARNING_INTERVAL),
            settlement_pending: Notify::new(),
            shutdown: tasks.shutdown().clone(),
        });
        let this = router.clone();
        tasks.spawn("queue metrics", async move {
            this.shutdown.run(this.update_metrics()).await;
        });
        let this = router.clone();
        tasks.spawn_essential("outbox settlement", async move {
            this.shutdown.run(this.settle_when_idle()).await;
        });
        for (name, topic) in [("inbox follower", Topic::Inbox), ("outbox follower", Topic::Outbox)]
        {
            // Subscribe now, so that no change after an adoption is missed.
            let this = router.clone();
            let changes = router.writer.changes(topic);
            tasks.spawn_essential(name, async move {
                this.shutdown.run(this.follow(topic, changes)).await;
            });
        }
        let this = router.clone();
        tasks.spawn_essential("loopback messages", async move {
            this.shutdown.run(this.run_loopback()).await;
            // Close here too, because nothing else closes the router if startup is aborted.
            this.close();
        });
        router
    }

    /// Starts receiving, and sending through `messaging`, including loopback messages and messages
    /// already queued in the database. It may be called before or after an adoption.
    pub fn open(&self, messaging: Handle) {
        self.outboxes.open(messaging);
        self.opened.send_replace(true);
        // The task that closes the router at shutdown may have ended already.
        if self.shutdown.is_requested() {
            self.close();
        }
    }

    /// Starts dispatching and sending the messages of `partitions`, whose claim must have been
    /// committed. Returns the number of stored messages, all of which have been dispatched.
    ///
    /// After an error, the partitions must be released here and in the flows before another
    /// attempt. Not cancellation-safe, and must not overlap with [`MessageRouter::release`].
    pub async fn adopt(&self, partitions: PartitionSet) -> Result<usize, quorate_storage::Error> {
        self.outboxes.adopt(partitions).await?;
        self.inbox.adopt(partitions).await
    }

    /// Stops dispatching and sending the messages of `partitions`. Returns when those that were
    /// dispatched are in the database.
    pub async fn release(&self, partitions: PartitionSet) {
        tokio::join!(self.inbox.release(partitions), self.outboxes.release(partitions));
        self.spans.finish_released_spans(partitions);
        // An adoption reads only the database, so it would miss a buffered message.
        let storing = async {
            for retries in 0..u32::MAX {
                match self.store_buffered_in(partitions).await {
                    Err(CommitError::Transient(_)) => sleep(RETRY_BACKOFF.delay(retries)).await,
                    _ => return,
                }
            }
        };
        self.shutdown.run(storing).await;
        self.flush_settlements().await;
    }

    /// Deletes accepted messages from the outbox now, so that the next owner of their queue does
    /// not send them again. Cancellation-safe.
    pub async fn flush_settlements(&self) {
        if let Err(error) = self.writer.flush_settlements().await {
            let error = error_chain(&error);
            tracing::warn!(error, "cannot delete accepted messages from the outbox yet");
            self.settlement_pending.notify_one();
        }
    }

    /// Deletes accepted messages from the outbox if no other commit does so in time.
    async fn settle_when_idle(&self) {
        loop {
            self.settlement_pending.notified().await;
            let accepted_at = Instant::now();
            sleep(MAX_SETTLEMENT_DELAY).await;
            if self.writer.settled_at() > Some(accepted_at) {
                // Another commit includes the settlement. Check again later, because it may fail.
                self.settlement_pending.notify_one();
            } else {
                self.flush_settlements().await;
            }
        }
    }

    /// Updates the metrics of the P2P message queues periodically.
    async fn update_metrics(&self) {
        loop {
            sleep(METRICS_INTERVAL).await;
            self.outboxes.report(&self.metrics);
        }
    }

    /// Picks up the messages that other instances add to the inbox or to the outbox.
    async fn follow(&self, topic: Topic, mut changes: watch::Receiver<u64>) {
        let is_inbox = matches!(topic, Topic::Inbox);
        loop {
            let stored_by = tokio::select! {
                Ok(()) = changes.changed() => StoredBy::NonOwner,
                () = self.dispatch_failed.notified(), if is_inbox => StoredBy::Anyone,
                // The writer has stopped, so the instance is stopping too.
                else => std::future::pending().await,
            };
            for retries in 0..u32::MAX {
                let caught_up = match is_inbox {
                    true => self.inbox.catch_up(stored_by, |set| self.store_buffered_in(set)).await,
                    false => self.outboxes.catch_up().await.map_err(CatchUpError::Read),
                };
                let Err(error) = caught_up else { break };
                if retries == 0 {
                    let error = error_chain(&error);
                    tracing::warn!(error, "cannot pick up new messages, retrying");
                }
                sleep(RETRY_BACKOFF.delay(retries)).await;
            }
        }
    }

    /// Passes outgoing messages that were just committed to the tasks that send them.
    pub fn enqueued(&self, queued: Vec<Queued>) {
        let is_sent_here = |message: &&Queued| self.outboxes.owns(&message.stream);
        self.spans.start_send_spans(queued.iter().filter(is_sent_here));
        self.outboxes.push(queued);
    }

    /// Drops the router's handle to the P2P messaging service, after that service has stopped.
    pub fn close(&self) {
        self.outboxes.close();
    }

    /// Waits until a peer's stream skips sequence numbers, or starts after its first one. It
    /// supports one caller, and is cancellation-safe.
    pub(crate) async fn wait_for_gap(&self) {
        self.gap_found.notified().await;
    }

    /// Implements [`quorate_messaging::Inbound::commit_latency`].
    pub(crate) fn commit_latency(&self) -> Duration {
        self.writer.commit_latency()
    }

    /// Returns the status of the connection to `peer`.
    pub fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        self.outboxes.peer_status(peer)
    }

    /// Passes one peer's messages that belong to this instance to the flows or the notary. Those that
    /// cannot be buffered are first written to the inbox. After an error, some may be stored.
    async fn receive(
        &self,
        batch: BTreeMap<StreamId, Arrived>,
    ) -> Result<Vec<BufferedBatch>, CommitError> {
        let mut cursors = self.inbox.lock(&batch).await;
        let mut buffered = Vec::new();
        let mut by_writer: BTreeMap<usize, Vec<Arrived>> = BTreeMap::new();
        for (stream, arrived) in batch {
            let dispatched = match self.own_names.contains(&stream.peer) {
                true => Err(arrived),
                false => cursors.dispatch_buffered(&self.writer, &stream, arrived).await,
            };
            let writer = self.writer.fence().writer_of(stream.partition);
            match dispatched {
                Ok(batch) => buffered.push(batch),
                Err(arrived) => by_writer.entry(writer).or_default().push(arrived),
            }
        }
        let commits = join_all(by_writer.values().map(|streams| self.store(streams))).await;
        let mut result = Ok(buffered);
        for (streams, commit) in by_writer.into_values().zip(commits) {
            // A stored message is a duplicate when it is resent, so it must be dispatched now.
            match commit {
                Ok(committed) => self.dispatch(&mut cursors, streams, committed.received).await,
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Writes the messages of some streams of one writer to the inbox.
    async fn store(&self, streams: &[Arrived]) -> Result<Committed, CommitError> {
        let messages = streams.iter().flat_map(|arrived| arrived.messages.iter().cloned());
        let mut unit = UnitOfWork::receive(messages.collect());
        // A loopback message must enter the inbox in the commit that deletes it from the outbox.
        let last = streams.iter().filter_map(|arrived| arrived.messages.last());
        let loopback = last.filter(|message| self.own_names.contains(&message.stream.peer));
        unit.settled.extend(loopback.map(|message| (message.stream.clone(), message.sequence)));
        self.commit(unit).await
    }

    /// Dispatches the messages that [`Self::store`] has committed with these `outcomes`.
    async fn dispatch(
        &self,
        cursors: &mut LockedCursors<'_>,
        stored: Vec<Arrived>,
        outcomes: Vec<ReceiveOutcome>,
    ) {
        let mut outcomes = outcomes.into_iter();
        for arrived in stored {
            let outcomes = Vec::from_iter(outcomes.by_ref().take(arrived.messages.len()));
            let is_first = matches!(&outcomes[0], ReceiveOutcome::Accepted(id) if id.sequence == 1);
            if is_first && arrived.messages[0].sequence > 1 {
                // The database may have lost the whole stream.
                self.gap_found.notify_one();
                if let Some(suppressed) = self.late_start_warnings.admit() {
                    let Received { stream, sequence, .. } = &arrived.messages[0];
                    tracing::warn!(peer = %stream.peer, partition = %stream.partition, sequence,
                        "accepted a peer's message although this node's database has none of the \
                         earlier messages of its stream; this is expected after a recovery or \
                         with a new database, but otherwise the database may have lost \
                         messages{suppressed}");
                }
            }
            if let Err(error) = cursors.dispatch_stored(arrived, outcomes).await {
                // The messages are durable, so they are acknowledged and dispatched later.
                let error = error_chain(&error);
                tracing::warn!(error, "cannot read a peer's earlier messages, retrying");
                self.dispatch_failed.notify_one();
            }
        }
    }

    async fn run_loopback(&self) {
        loop {
            self.outboxes.wait_for_loopback().await;
            for own_name in &self.own_names {
                while let Err(error) = self.deliver_loopback_queue(own_name).await {
                    let error = error_chain(&error);
                    tracing::warn!(error, "cannot deliver loopback messages, retrying");
                    sleep(LOOPBACK_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Moves the node's messages to itself into the inbox. If a partition moves meanwhile, two
    /// instances may move the same batch, and the inbox discards the duplicates.
    async fn deliver_loopback_queue(&self, own_name: &X500Name) -> Result<(), LoopbackError> {
        loop {
            let messages =
                self.outboxes.next_messages(own_name, |_| 0, LOOPBACK_BATCH_SIZE).await?;
            if messages.is_empty() {
                return Ok(());
            }
            let mut batch: BTreeMap<StreamId, Arrived> = BTreeMap::new();
            let mut last = BTreeMap::new();
            for Queued { stream, sequence, epoch, envelope } in messages {
                last.insert(stream.clone(), sequence);
                let arrived = batch.entry(stream.clone()).or_default();
                arrived.envelopes.push(Envelope::decode(&envelope)?);
                let message = Received {
                    stream,
                    epoch,
                    sequence,
                    envelope,
                    witness: None,
                    is_repeat: true,
                    connection: None,
                };
                arrived.messages.push(message);
            }
            self.receive(batch).await?;
            for (stream, up_to) in last {
                self.acknowledge(&stream, up_to);
            }
        }
    }

    /// Fails the flow session of a message that is too large to send.
    ///
    /// The message is replaced with an error for the peer's flow. The local flow receives an error
    /// as if the peer had sent it. Both are committed atomically.
    pub(crate) async fn replace_oversized(
        &self,
        peer: &X500Name,
        id: MessageId,
        reason: &str,
    ) -> Result<(), QueueError> {
        let failure = format!("cannot replace message {id} to {peer} with an error");
        let sequence = id.sequence;
        let stream = stream_of(peer, id.stream);
        let found = self
            .outboxes
            .read_stored(&stream, sequence..=sequence, 1)
            .await
            .map_err(|error| QueueError::with_source(failure.clone(), error))?;
        let envelope = match found.first() {
            Some(message) if message.sequence == sequence => Envelope::decode(&message.envelope)
                .map_err(|error| QueueError::with_source(failure.clone(), error))?,
            _ => return Err(QueueError::new(failure)),
        };
        if matches!(envelope.body, SessionMessage::Error { .. }) {
            return Err(QueueError::new(format!("{failure}: it is already an error message")));
        }
        if !self.outboxes.owns(&stream) {
            return Err(QueueError::new(format!("{failure}: another instance has taken it over")));
        }
        let session = envelope.session;
        let description = format!("a message from {} is too large: {reason}", envelope.sender);
        tracing::warn!(%peer, sequence, %session,
            "{description}; the flows at both ends of the session receive an error");
        let (replacement, local_error) = envelope.undeliverable(&description);
        let unit = UnitOfWork {
            replaced: vec![(sequence, replacement)],
            outgoing: vec![local_error],
            ..UnitOfWork::default()
        };
        self.outboxes.invalidate(peer);
        let committed = self.commit(unit).await;
        let committed = committed.map_err(|error| QueueError::with_source(failure, error))?;
        self.enqueued(committed.outgoing);
        Ok(())
    }

    /// Commits a change to the message queues. If the outcome is unknown, the queue contents are
    /// unknown too, so the instance stops serving.
    async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let outcome = self.writer.commit(unit).await;
        if let Err(error @ CommitError::Unknown(_)) = &outcome {
            self.shutdown.fail(Arc::new(error.clone()));
        }
        outcome
    }

    /// Stops the instance if a commit of buffered messages was rejected or has an unknown outcome.
    /// Flows already have these messages, and the peer resends them.
    fn stop_on_loss(&self, outcome: Result<(), CommitError>) -> Result<(), CommitError> {
        match &outcome {
            Err(CommitError::Rejected(rejection))
                if matches!(**rejection, RejectionError::UnexpectedDuplicate { .. }) => {}
            Err(error @ (CommitError::Unknown(_) | CommitError::Rejected(_))) => {
                self.shutdown.fail(Arc::new(error.clone()));
            }
            _ => {}
        }
        outcome
    }

    async fn store_buffered_in(&self, partitions: PartitionSet) -> Result<(), CommitError> {
        self.stop_on_loss(self.writer.store_buffered_in(partitions).await)
    }

    /// Writes the buffered messages of `peer` to the inbox.
    pub(crate) async fn store_buffered_from(&self, peer: &X500Name) -> Result<(), DeliveryError> {
        let stored = self.stop_on_loss(self.writer.store_buffered_from(peer).await);
        stored.map_err(|error| self.delivery_error(peer, &error))
    }

    /// Logs why a peer's messages were not stored, and returns the error for that peer.
    fn delivery_error(&self, from: &X500Name, error: &CommitError) -> DeliveryError {
        let reason = error_chain(error);
        // A mispredicted inbox id is this node's fault, so the peer's messages can be sent again.
        if let CommitError::Rejected(rejection) = error
            && !matches!(**rejection, RejectionError::Mispredicted { .. })
        {
            if matches!(**rejection, RejectionError::UnexpectedDuplicate { .. }) {
                return DeliveryError::temporary(reason);
            }
            if matches!(**rejection, RejectionError::SequenceGap { .. }) {
                // The peer may be lying, so only a witness can quarantine the database.
                self.gap_found.notify_one();
                let gaps = &self.metrics.gaps;
                gaps.with_label_values(&[from.as_str()]).inc();
                tracing::error!(peer = %from, error = %reason,
                    "a peer's messages have a gap, so either the peer is faulty or this node's \
                     database has lost messages; if it was restored or failed over, run \
                     `quorate node recover --take-over`");
            }
            return DeliveryError::permanent(reason);
        }
        tracing::warn!(peer = %from, error = %reason,
            "cannot store received messages; the peer will resend them");
        // Do not reveal details of a local database failure to the peer.
        DeliveryError::temporary("the receiving node is temporarily unable to store the message")
    }

    fn acknowledge(&self, stream: &StreamId, up_to: u64) {
        self.spans.finish_send_spans(stream, up_to);
        for queued_at in self.outboxes.settle(stream, up_to) {
            self.metrics.send.observe(queued_at.elapsed().as_secs_f64());
        }
    }

    /// Implements [`quorate_messaging::OutboundQueue::fetch`].
    pub(crate) async fn fetch(
        &self,
        peer: &X500Name,
        after: PerStream<u64>,
        limit: usize,
    ) -> Result<Vec<Outgoing>, QueueError> {
        let after = |partition| after[stream_number(partition)];
        let messages = self.outboxes.next_messages(peer, after, limit).await.map_err(|error| {
            QueueError::with_source(format!("cannot read the outbound queue for {peer}"), error)
        })?;
        let outgoing = |Queued { stream, sequence, epoch, envelope }| Outgoing {
            id: MessageId { stream: stream_number(stream.partition), epoch, sequence },
            body: envelope,
        };
        Ok(messages.into_iter().map(outgoing).collect())
    }

    /// Implements [`quorate_messaging::OutboundQueue::settled`].
    pub(crate) fn settled(&self, peer: &X500Name, id: MessageId) {
        let stream = stream_of(peer, id.stream);
        self.writer.settle_later(&stream, id.sequence);
        self.acknowledge(&stream, id.sequence);
        self.settlement_pending.notify_one();
    }

    /// Implements [`quorate_messaging::Inbound::deliver`].
    pub(crate) async fn deliver(
        &self,
        from: X500Name,
        batch: Vec<Incoming>,
    ) -> Result<Durable<'_>, DeliveryError> {
        let mut opened = self.opened.subscribe();
        let opening = async { opened.wait_for(|opened| *opened).await.is_ok() };
        if !*self.opened.borrow() && self.shutdown.run(opening).await != Some(true) {
            return Err(DeliveryError::temporary("the receiving node is stopping"));
        }
        let timer = self.metrics.receive.start_timer();
        self.metrics.received.inc_by(batch.len() as u64);
        let arriving = self.metrics.inbound(batch.len());
        let batch = self.decode(&from, batch)?;
        let receive_spans =
            self.spans.start_receive_spans(batch.values().flat_map(|it| &it.envelopes));
        let deadline = Instant::now() + MAX_BUFFER_TIME;
        let buffered = self.receive(batch).await;
        let buffered = buffered.map_err(|error| self.delivery_error(&from, &error))?;
        let durable = async move {
            for batch in buffered {
                let stored =
                    self.stop_on_loss(self.writer.wait_until_durable(batch, deadline).await);
                stored.map_err(|error| self.delivery_error(&from, &error))?;
            }
            self.spans.finish_spans(receive_spans);
            timer.observe_duration();
            drop(arriving);
            Ok(())
        };
        Ok(durable.boxed())
    }

    /// Validates the messages of a peer, and groups them by stream.
    fn decode(
        &self,
        from: &X500Name,
        batch: Vec<Incoming>,
    ) -> Result<BTreeMap<StreamId, Arrived>, DeliveryError> {
        let network = self.network.borrow();
        check_member(from, &network)?;
        let mut streams: BTreeMap<StreamId, Arrived> = BTreeMap::new();
        for Incoming { id, body, witness, is_repeat, connection } in batch {
            let envelope = Envelope::decode(&body)
                .map_err(|error| DeliveryError::permanent(error_chain(&error)))?;
            check_addresses(&envelope, from, &self.own_names, &network)?;
            let stream = check_stream(&envelope, from, id)?;
            let arrived = streams.entry(stream.clone()).or_default();
            let MessageId { epoch, sequence, .. } = id;
            let message = Received {
                stream,
                epoch,
                sequence,
                envelope: body.into(),
                witness,
                is_repeat,
                connection: Some(connection),
            };
            arrived.messages.push(message);
            arrived.envelopes.push(envelope);
        }
        Ok(streams)
    }
}

/// Returns the number of the streams that carry the messages of `partition`.
pub fn stream_number(partition: Partition) -> StreamNumber {
    StreamNumber::new(partition.index()).expect("each partition has a stream")
}

fn stream_of(peer: &X500Name, number: StreamNumber) -> StreamId {
    let partition = Partition::new(number.get()).expect("each stream has a partition");
    StreamId { peer: peer.clone(), partition }
}

/// Returns the stream of a message, if that belongs to the partition of its session. On another
/// stream, the message would reach an instance that does not run its flow.
fn check_stream(
    envelope: &Envelope,
    from: &X500Name,
    id: MessageId,
) -> Result<StreamId, DeliveryError> {
    let stream = stream_of(from, id.stream);
    match envelope.partition() {
        partition if partition == stream.partition => Ok(stream),
        partition => Err(DeliveryError::permanent(format!(
            "message {id} belongs to a session that uses stream {partition}"
        ))),
    }
}

/// Temporarily rejects messages from a node that is not in the network map.
///
/// Such a node cannot be replied to and may have been removed on purpose. Its messages are not
/// decoded. The rejection is temporary because messaging keeps no state for such peers, and their
/// number is unlimited.
fn check_member(from: &X500Name, network: &NetworkSnapshot) -> Result<(), DeliveryError> {
    match network.node(from) {
        Some(_) => Ok(()),
        None if network.has_service() => {
            // The sender may have joined since the last poll.
            network.request_poll();
            let reason = format!("{from} is not in the network map of the receiving node");
            Err(DeliveryError::temporary(reason))
        }
        None => Err(DeliveryError::temporary(format!(
            "{from} is not in the network map of the receiving node; that node's operator \
             needs the sender's nodeInfo file"
        ))),
    }
}

/// Checks a message's sender and recipient. A peer may send as itself or as a service that it
/// provides according to the network map.
fn check_addresses(
    envelope: &Envelope,
    from: &X500Name,
    own_names: &BTreeSet<X500Name>,
    network: &NetworkSnapshot,
) -> Result<(), DeliveryError> {
    if envelope.sender != *from && !network.can_act_for(from, &envelope.sender) {
        return Err(DeliveryError::permanent(format!(
            "the message claims to be from {}, but {from} sent it and does not serve that \
             identity in the network map",
            envelope.sender
        )));
    }
    if !own_names.contains(&envelope.recipient) {
        return Err(DeliveryError::permanent(format!(
            "the message is addressed to {}, which this node does not serve",
            envelope.recipient
        )));
    }
    Ok(())
}

#[cfg(test)]
mod stream_tests;

#[cfg(test)]
mod tests {
    use quorate_flow::{Owner, SessionId};
    use quorate_identity::{CertificateAuthority, NodeKeys, SignatureScheme, UnixTime};
    use quorate_ledger::Timestamp;
    use quorate_ledger::network::{NetworkHostAndPort, NetworkParameters, SignedNetworkParameters};
    use quorate_runtime::Clock;

    use super::*;
    use crate::map::{
        ADDITIONAL_NODE_INFOS_DIRECTORY, LocalNodeInfo, NETWORK_PARAMETERS_FILE, NetworkMap,
    };

    pub(super) fn name(organisation: &str) -> X500Name {
        X500Name::new(organisation, "London", "GB").unwrap()
    }

    /// Builds PartyA's network map, which contains PartyB and Worker. Worker provides the service
    /// Notary.
    pub(super) fn network() -> Arc<NetworkSnapshot> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let scheme = SignatureScheme::Ed25519;
        let now = UnixTime(1_800_000_000);
        let time = Timestamp::from_seconds(now.0);
        let ca = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
        let parameters = NetworkParameters::initial(Vec::new(), time);
        let signed = SignedNetworkParameters::sign(&parameters, ca.network_map()).unwrap();
        std::fs::write(path.join(NETWORK_PARAMETERS_FILE), signed.encode()).unwrap();

        let keys_of =
            |organisation: &str| NodeKeys::generate(&ca, &name(organisation), scheme, now).unwrap();
        let service = ca.service_identity(&name("Notary"), scheme, now);
        let worker = keys_of("Worker").with_notary_service(service.unwrap());
        let party_a = keys_of("PartyA");
        let party_b = keys_of("PartyB");
        let addresses = [NetworkHostAndPort::new("localhost", 10002).unwrap()];
        let [own_info, others @ ..] = [&party_a, &party_b, &worker].map(|keys| LocalNodeInfo {
            keys,
            addresses: &addresses,
            provides_notary_service: true,
        });
        let dir = path.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        std::fs::create_dir(&dir).unwrap();
        for info in others {
            info.publish(&dir, &[], time).unwrap();
        }
        let (clock, _) = Clock::manual(now.0 * 1_000_000);
        NetworkMap::load(path, path, &own_info, clock).unwrap().snapshot()
    }

    #[test]
    fn message_must_use_the_stream_of_its_session() {
        let reset = Envelope::resets(&name("PartyB"), name("PartyA")).nth(3).unwrap();
        for (number, is_accepted) in [(3, true), (4, false)] {
            let id =
                MessageId { stream: StreamNumber::new(number).unwrap(), ..MessageId::default() };
            assert_eq!(check_stream(&reset, &name("PartyB"), id).is_ok(), is_accepted);
        }
    }

    #[test]
    fn peer_may_send_only_as_itself_or_its_services() {
        let network = network();
        let own_names = BTreeSet::from([name("PartyA")]);
        let check = |from: &str, sender: &str, recipient: &str| {
            let envelope = Envelope::new(
                name(sender),
                name(recipient),
                (SessionId::from_bytes([3; 16]), true),
                0,
                Owner { instance: "test:/".to_owned(), generation: 1 },
                SessionMessage::End,
            );
            check_member(&name(from), &network)?;
            check_addresses(&envelope, &name(from), &own_names, &network)
        };
        for (from, sender) in [("PartyB", "PartyB"), ("Worker", "Worker"), ("Worker", "Notary")] {
            assert_eq!(check(from, sender, "PartyA"), Ok(()), "{from} as {sender}");
        }
        let assert_rejected = |from, sender, recipient, retry: bool, parts: &[&str]| {
            let rejection = check(from, sender, recipient).unwrap_err();
            assert_eq!(rejection.retry, retry, "{rejection}");
            for part in parts {
                assert!(rejection.reason.contains(part), "{part}: {rejection}");
            }
        };
        let [party_b, party_c, worker] = ["PartyB", "PartyC", "Worker"].map(name);
        // The rejection is temporary, because the node info may still arrive.
        let parts = [party_c.as_str(), "not in the network map"];
        assert_rejected("PartyC", "PartyC", "PartyA", true, &parts);
        // PartyB impersonates another node, another node's service, and the receiver.
        for sender in ["Worker", "Notary", "PartyA"] {
            let claimed = name(sender);
            let reason = "does not serve that identity";
            let parts = [party_b.as_str(), claimed.as_str(), reason];
            assert_rejected("PartyB", sender, "PartyA", false, &parts);
        }
        let parts = [worker.as_str(), "which this node does not serve"];
        assert_rejected("PartyB", "PartyB", "Worker", false, &parts);
    }
}
