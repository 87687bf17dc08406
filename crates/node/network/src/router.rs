//! Routes messages between the durable queues, peer connections, flows and the notary.
//!
//! Any instance receives messages from any peer. A batch is written to the inbox in one commit and
//! is then acknowledged. The owner of each message's partition dispatches it to the flows or the
//! notary service (`inbox`). The owner of a peer's partition sends its queue (`outbox`).
//! Messages from the node to itself (loopback) take the same path without a connection.
//!
//! An instance with an exclusive lease usually bypasses the inbox. The writer
//! [buffers](Writer::buffer) the batch in memory, and the router dispatches it at once. The batch
//! is acknowledged after the commit that consumes it or, after `MAX_BUFFER_TIME`, stores it.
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
use futures::future::BoxFuture;
use quorate_flow::{Envelope, MessageError, PartitionSet, SessionMessage};
use quorate_identity::X500Name;
use quorate_messaging::{
    DeliveryError, Durable, Epoch, Handle, Inbound, Incoming, OutboundQueue, Outgoing, PeerStatus,
    QueueError,
};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Backoff, Shutdown, Tasks};
use quorate_storage::{
    BufferedBatch, CommitError, Committed, Queued, ReceiveOutcome, Received, RejectionError, Store,
    Topic, UnitOfWork, Writer,
};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub use self::inbox::InboxConsumer;
use self::inbox::InboxCursors;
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

/// The delay before retrying a failed read of the queues that other instances have changed.
const CATCH_UP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The delay before retrying a failed delivery of messages from the node to itself.
const LOOPBACK_RETRY_DELAY: Duration = Duration::from_secs(1);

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

    /// Returns when no more messages of `partitions` are dispatched or sent to peers.
    pub async fn release(&self, partitions: PartitionSet) {
        let inbox = &self.inbox;
        let outboxes = &self.outboxes;
        let ((), peers) = tokio::join!(inbox.release(partitions), outboxes.release(partitions));
        for peer in peers {
            self.spans.finish_send_spans(&peer, u64::MAX);
            self.metrics.remove_peer_queue(peer.as_str());
        }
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
            tokio::time::sleep(MAX_SETTLEMENT_DELAY).await;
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
            tokio::time::sleep(METRICS_INTERVAL).await;
            self.outboxes.report(&self.metrics);
        }
    }

    /// Picks up the messages that other instances add to the inbox or to the outbox.
    async fn follow(&self, topic: Topic, mut changes: watch::Receiver<u64>) {
        let is_inbox = matches!(topic, Topic::Inbox);
        let mut next_turn = 0;
        loop {
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = self.dispatch_failed.notified(), if is_inbox => {}
                // The writer has stopped, so the instance is stopping too.
                else => std::future::pending().await,
            }
            let mut retries = 0_u32;
            next_turn = loop {
                let caught_up = if is_inbox {
                    self.inbox.catch_up(next_turn).await
                } else {
                    self.outboxes.catch_up(next_turn).await
                };
                match caught_up {
                    Ok(turn) => break turn,
                    Err(error) if retries == 0 => {
                        let error = error_chain(&error);
                        tracing::warn!(error, "cannot read new messages, retrying");
                    }
                    Err(_) => {}
                }
                tokio::time::sleep(CATCH_UP_BACKOFF.delay(retries)).await;
                retries = retries.saturating_add(1);
            };
        }
    }

    /// Passes outgoing messages that were just committed to the tasks that send them.
    pub fn enqueued(&self, queued: Vec<Queued>) {
        let is_sent_here = |message: &&Queued| self.outboxes.owns(&message.peer);
        self.spans.start_send_spans(queued.iter().filter(is_sent_here));
        self.outboxes.push(queued);
    }

    /// Drops the router's handle to the P2P messaging service, after that service has stopped.
    pub fn close(&self) {
        self.outboxes.close();
    }

    /// Waits until a peer's messages have been rejected for a gap in their sequence numbers. It
    /// supports one caller, and is cancellation-safe.
    pub(crate) async fn wait_for_gap(&self) {
        self.gap_found.notified().await;
    }

    /// Returns the status of the connection to `peer`.
    pub fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        self.outboxes.peer_status(peer)
    }

    /// Stores one peer's messages in the inbox, and passes the new ones that belong to this
    /// instance to the flows or the notary.
    async fn receive(&self, unit: UnitOfWork, envelopes: Vec<Envelope>) -> Result<(), CommitError> {
        let partitions: Vec<_> = unit.received.iter().map(|new| new.partitions).collect();
        let outcomes = self.commit(unit).await?.received;
        let outcomes = outcomes.into_iter().zip(envelopes).zip(partitions);
        let new = outcomes.filter_map(|((outcome, envelope), partitions)| match outcome {
            ReceiveOutcome::Accepted(inbox) => Some((inbox, envelope, partitions)),
            ReceiveOutcome::Duplicate => None,
        });
        let new: Vec<_> = new.collect();
        if let Err(error) = self.inbox.dispatch(new).await {
            // The messages are durable, so they are acknowledged and dispatched later.
            let error = error_chain(&error);
            tracing::warn!(error, "cannot read a peer's earlier messages, retrying");
            self.dispatch_failed.notify_one();
        }
        Ok(())
    }

    async fn run_loopback(&self) {
        let mut last_delivered = BTreeMap::new();
        loop {
            self.outboxes.wait_for_loopback().await;
            for own_name in &self.own_names {
                let last_delivered = last_delivered.entry(own_name).or_default();
                while let Err(error) = self.deliver_loopback_queue(own_name, last_delivered).await {
                    let error = error_chain(&error);
                    tracing::warn!(error, "cannot deliver loopback messages, retrying");
                    tokio::time::sleep(LOOPBACK_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Moves the node's messages to itself after sequence number `last_delivered` into the inbox,
    /// and advances `last_delivered`. If the partition moves meanwhile, two instances may move the
    /// same batch, and the inbox discards the duplicates.
    async fn deliver_loopback_queue(
        &self,
        own_name: &X500Name,
        last_delivered: &mut u64,
    ) -> Result<(), LoopbackError> {
        while self.outboxes.owns(own_name) {
            let (epoch, batch) =
                self.outboxes.next_messages(own_name, *last_delivered, LOOPBACK_BATCH_SIZE).await?;
            let Some(last) = batch.last().map(|message| message.sequence) else {
                return Ok(());
            };
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            for message in batch {
                let envelope = Envelope::decode(&message.body)?;
                received.push(Received {
                    peer: own_name.clone(),
                    epoch,
                    sequence: message.sequence,
                    envelope: message.body,
                    partitions: envelope.partitions(),
                });
                envelopes.push(envelope);
            }
            let mut unit = UnitOfWork::receive(received);
            unit.settled.push((own_name.clone(), last));
            self.receive(unit, envelopes).await?;
            self.acknowledge(own_name, last);
            *last_delivered = last;
        }
        Ok(())
    }

    /// Fails the flow session of a message that is too large to send.
    ///
    /// The message is replaced with an error for the peer's flow. The local flow receives an error
    /// as if the peer had sent it. Both are committed atomically.
    async fn fail_oversized_message(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> Result<(), QueueError> {
        let failure = format!("cannot replace message {sequence} to {peer} with an error");
        let (_, found) = self
            .outboxes
            .next_messages(peer, sequence.saturating_sub(1), 1)
            .await
            .map_err(|error| QueueError::with_source(failure.clone(), error))?;
        let envelope = match found.first() {
            Some(message) if message.sequence == sequence => Envelope::decode(&message.body)
                .map_err(|error| QueueError::with_source(failure.clone(), error))?,
            _ => return Err(QueueError::new(failure)),
        };
        if matches!(envelope.body, SessionMessage::Error { .. }) {
            return Err(QueueError::new(format!("{failure}: it is already an error message")));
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

    /// Waits until buffered messages are durable, and writes them to the inbox at `deadline`.
    ///
    /// Flows already have these messages. If the commit is rejected or its outcome is unknown, the
    /// instance therefore stops serving, and the peer resends them.
    async fn wait_until_durable(
        &self,
        buffered: BufferedBatch,
        deadline: Instant,
    ) -> Result<(), CommitError> {
        let outcome = self.writer.wait_until_durable(buffered, deadline).await;
        if let Err(error @ (CommitError::Unknown(_) | CommitError::Rejected(_))) = &outcome {
            self.shutdown.fail(Arc::new(error.clone()));
        }
        outcome
    }

    /// Logs why a peer's messages were not stored, and returns the error for that peer.
    fn delivery_error(&self, from: &X500Name, error: &CommitError) -> DeliveryError {
        let reason = error_chain(error);
        // A mispredicted inbox id is this node's fault, so the peer's messages can be sent again.
        if let CommitError::Rejected(rejection) = error
            && !matches!(**rejection, RejectionError::Mispredicted { .. })
        {
            if matches!(**rejection, RejectionError::SequenceGap { .. }) {
                // The peer may be lying, so only a witness can quarantine the database.
                self.gap_found.notify_one();
                let gaps = &self.metrics.gaps;
                gaps.with_label_values(&[from.as_str()]).inc();
                tracing::error!(peer = %from, error = %reason,
                    "a peer's messages have a gap, so either the peer is faulty or this node's \
                     database has lost messages; if it was restored or failed over, stop the node \
                     and run `quorate node recover` (a worker of a notary cluster recovers by \
                     itself)");
            }
            return DeliveryError::permanent(reason);
        }
        tracing::warn!(peer = %from, error = %reason,
            "cannot store received messages; the peer will resend them");
        // Do not reveal details of a local database failure to the peer.
        DeliveryError::temporary("the receiving node is temporarily unable to store the message")
    }

    fn acknowledge(&self, peer: &X500Name, up_to: u64) {
        self.spans.finish_send_spans(peer, up_to);
        self.outboxes.acknowledge(peer, up_to, &self.metrics);
    }
}

impl OutboundQueue for MessageRouter {
    fn fetch(
        &self,
        peer: &X500Name,
        after: u64,
        limit: usize,
    ) -> BoxFuture<'_, Result<(Epoch, Vec<Outgoing>), QueueError>> {
        let peer = peer.clone();
        Box::pin(async move {
            let messages = self.outboxes.next_messages(&peer, after, limit).await;
            messages.map_err(|error| {
                let message = format!("cannot read the outbound queue for {peer}");
                QueueError::with_source(message, error)
            })
        })
    }

    fn settled(&self, peer: &X500Name, up_to: u64) -> BoxFuture<'_, Result<(), QueueError>> {
        self.writer.settle_later(peer, up_to);
        self.acknowledge(peer, up_to);
        self.settlement_pending.notify_one();
        Box::pin(async { Ok(()) })
    }

    fn replace_oversized(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let peer = peer.clone();
        let reason = reason.to_owned();
        Box::pin(async move { self.fail_oversized_message(&peer, sequence, &reason).await })
    }
}

impl Inbound for MessageRouter {
    fn deliver(
        &self,
        from: X500Name,
        epoch: Epoch,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        Box::pin(async move {
            let mut opened = self.opened.subscribe();
            let opening = async { opened.wait_for(|opened| *opened).await.is_ok() };
            if !*self.opened.borrow() && self.shutdown.run(opening).await != Some(true) {
                return Err(DeliveryError::temporary("the receiving node is stopping"));
            }
            let mut witness = None;
            let timer = self.metrics.receive.start_timer();
            self.metrics.received.inc_by(batch.len() as u64);
            let arriving = self.metrics.inbound(batch.len());
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            {
                let network = self.network.borrow();
                check_member(&from, &network)?;
                for message in batch {
                    let envelope = Envelope::decode(&message.body)
                        .map_err(|error| DeliveryError::permanent(error_chain(&error)))?;
                    check_addresses(&envelope, &from, &self.own_names, &network)?;
                    received.push(Received {
                        peer: from.clone(),
                        epoch,
                        sequence: message.sequence,
                        envelope: message.body.into(),
                        partitions: envelope.partitions(),
                    });
                    envelopes.push(envelope);
                    witness = message.witness.or(witness);
                }
            }
            let receive_spans = self.spans.start_receive_spans(&envelopes);
            let deadline = Instant::now() + MAX_BUFFER_TIME;
            // The commits of the node's messages to itself could overlap with buffering.
            let may_buffer = !self.own_names.contains(&from);
            let buffer = |after| {
                may_buffer.then(|| self.writer.buffer(&received, witness.as_deref(), after))?
            };
            let dispatched = self.inbox.dispatch_buffered(&from, envelopes, buffer).await;
            let buffered = match dispatched {
                Ok(buffered) => Some(buffered),
                Err(envelopes) => {
                    let mut unit = UnitOfWork::receive(received);
                    unit.witness = witness.map(|witness| (from.clone(), witness));
                    let stored = self.receive(unit, envelopes).await;
                    stored.map_err(|error| self.delivery_error(&from, &error))?;
                    None
                }
            };
            let durable = async move {
                if let Some(buffered) = buffered {
                    let stored = self.wait_until_durable(buffered, deadline).await;
                    stored.map_err(|error| self.delivery_error(&from, &error))?;
                }
                self.spans.finish_spans(receive_spans);
                timer.observe_duration();
                drop(arriving);
                Ok(())
            };
            Ok(durable.boxed())
        })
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

    fn name(organisation: &str) -> X500Name {
        X500Name::new(organisation, "London", "GB").unwrap()
    }

    /// Builds PartyA's network map, which contains PartyB and Worker. Worker provides the service
    /// Notary.
    fn network() -> Arc<NetworkSnapshot> {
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
