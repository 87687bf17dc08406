//! Routes messages between the durable queues, peer connections, flows and the notary.
//!
//! Outgoing messages are cached in memory after their commit, so that a healthy connection never
//! reads the database. Anything missing from the cache is read from the database. An incoming batch
//! is written to the inbox in one commit. Only then is it acknowledged and dispatched to the flows
//! or the notary service. Messages from the node to itself (loopback) take the same path without a
//! connection.
//!
//! Each message is dispatched once in the router's lifetime. No message, not even a loopback
//! message, may therefore be received before the inbox has been replayed. If the outcome of an
//! inbox commit is unknown, this instance must stop. The resent batch would otherwise count as a
//! duplicate and never be dispatched.

mod cache;
pub(crate) mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, MessageError, SessionMessage};
use quorate_identity::X500Name;
use quorate_messaging::{
    DeliveryError, Epoch, Handle, Inbound, Incoming, OutboundQueue, OutboundState, Outgoing,
    PeerStatus, QueueError,
};
use quorate_runtime::tasks::{error_chain, lock};
use quorate_runtime::{Shutdown, Tasks};
use quorate_storage::{
    CommitError, Committed, Queued, ReceiveOutcome, Received, RejectionError, Store, UnitOfWork,
    Writer,
};
use tokio::sync::{Notify, mpsc, watch};

use self::cache::TailCache;
use self::spans::MessageSpans;
use crate::metrics::RouterMetrics;
use crate::network::map::NetworkSnapshot;

/// The number of stored inbox messages read per query when they are redelivered at startup.
const INBOX_PAGE_SIZE: u32 = 1_000;

/// The maximum number of messages from the node to itself that one commit moves to its inbox.
const LOOPBACK_BATCH_SIZE: usize = 256;

/// How often the metrics of the P2P message queues are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The poll interval while waiting for a peer to acknowledge the messages that were queued before
/// the database was restored from a backup.
const OLD_EPOCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before retrying a failed delivery of messages from the node to itself.
const LOOPBACK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Processes received P2P messages after they have been stored in the database inbox.
pub(crate) trait InboxConsumer: Send + Sync {
    /// Takes ownership of `messages`, in order. The future stays pending to apply backpressure.
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()>;
}

pub(crate) struct RouterContext {
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) consumer: Box<dyn InboxConsumer>,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The names under which this node receives messages: its own and that of its notary service.
    pub(crate) own_names: BTreeSet<X500Name>,
    pub(crate) metrics: RouterMetrics,
    pub(crate) spans: MessageSpans,
}

/// Routes messages between the durable queues, peers, flows and the notary.
pub(crate) struct MessageRouter {
    context: RouterContext,
    /// The handle of the P2P messaging service, present while the router is sending. That service
    /// also references the router, so this must be cleared to break the reference cycle.
    messaging: RwLock<Option<Handle>>,
    /// Whether the inbox has been replayed. Messages from peers wait until then.
    opened: watch::Sender<bool>,
    tails: Mutex<TailCache>,
    loopback: mpsc::Sender<()>,
    gap_found: Notify,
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
    /// Creates a message router and spawns its background tasks in `tasks`.
    pub(crate) fn new(context: RouterContext, tasks: &Tasks) -> Arc<Self> {
        let (loopback, wake) = mpsc::channel(1);
        let shutdown = tasks.shutdown().clone();
        let router = Arc::new(Self {
            context,
            messaging: RwLock::new(None),
            opened: watch::Sender::new(false),
            tails: Mutex::default(),
            loopback,
            gap_found: Notify::new(),
            shutdown: shutdown.clone(),
        });
        let (metrics_router, stopping) = (router.clone(), shutdown.clone());
        tasks.spawn("queue metrics", async move {
            stopping.run(metrics_router.update_metrics()).await;
        });
        let worker = router.clone();
        tasks.spawn_essential("loopback messages", async move {
            shutdown.run(worker.run_loopback(wake)).await;
            // Close here too, because nothing else closes the router if startup is aborted.
            worker.close();
        });
        router
    }

    /// Starts sending through `messaging`, including loopback messages and messages already queued
    /// in the database. Must be called after the inbox has been replayed.
    pub(crate) async fn open(&self, messaging: Handle) -> Result<(), quorate_storage::Error> {
        // Set the handle first, so that every message is either found by the query below or wakes
        // its sender.
        *self.messaging_slot() = Some(messaging);
        self.opened.send_replace(true);
        let waiting = self.context.store.outbox_peers().await?;
        for queue in waiting.into_iter().filter(|queue| queue.waiting > 0) {
            lock(&self.tails).count_stored(&queue);
            self.wake(&queue.peer);
        }
        Ok(())
    }

    /// Updates the metrics of the P2P message queues periodically.
    async fn update_metrics(&self) {
        loop {
            tokio::time::sleep(METRICS_INTERVAL).await;
            let bridges = self.messaging().and_then(|messaging| messaging.bridges());
            self.context.metrics.bridges(bridges.unwrap_or_default());
            let mut waiting = 0;
            for (peer, length, age) in lock(&self.tails).depths() {
                waiting += length;
                let connected = self.peer_status(peer).is_some_and(|peer_status| {
                    matches!(peer_status.outbound, OutboundState::Connected(_))
                });
                self.context
                    .metrics
                    .set_peer_queue(peer.as_str(), length, age, connected);
            }
            self.context.metrics.outbound_total(waiting);
        }
    }

    /// Dispatches the messages that were in the inbox when this instance became active, and returns
    /// their number.
    pub(crate) async fn replay_inbox(&self) -> Result<usize, quorate_storage::Error> {
        let (mut count, mut after) = (0, None);
        loop {
            let page = self.context.store.inbox(after.as_ref(), INBOX_PAGE_SIZE);
            let page = page.await?;
            let Some(last) = page.last() else {
                return Ok(count);
            };
            after = Some(last.id.clone());
            count += page.len();
            let mut messages = Vec::with_capacity(page.len());
            for message in page {
                match Envelope::decode(&message.envelope) {
                    Ok(envelope) => messages.push((message.id, envelope)),
                    Err(error) => tracing::error!(
                        peer = %message.id.peer,
                        sequence = message.id.sequence,
                        error = %error_chain(&error),
                        "cannot decode a message, so it stays in the inbox; the database may \
                         have been written by a newer version"
                    ),
                }
            }
            self.context.consumer.consume(messages).await;
        }
    }

    /// Caches outgoing messages that were just committed, and wakes the tasks that send them.
    pub(crate) fn enqueued(&self, queued: Vec<Queued>) {
        let mut peers = BTreeSet::new();
        self.context.spans.start_send_spans(&queued);
        {
            let mut tails = lock(&self.tails);
            for message in queued {
                peers.insert(message.peer.clone());
                tails.push(message);
            }
        }
        for peer in peers {
            self.wake(&peer);
        }
    }

    /// Drops the router's handle to the P2P messaging service, after that service has stopped.
    pub(crate) fn close(&self) {
        *self.messaging_slot() = None;
    }

    fn messaging_slot(&self) -> RwLockWriteGuard<'_, Option<Handle>> {
        let slot = self.messaging.write();
        slot.unwrap_or_else(PoisonError::into_inner)
    }

    fn messaging(&self) -> Option<Handle> {
        let slot = self.messaging.read();
        slot.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until a peer's messages have been rejected for a gap in their sequence numbers. It
    /// supports one caller, and is cancellation-safe.
    pub(crate) async fn wait_for_gap(&self) {
        self.gap_found.notified().await;
    }

    /// Returns the status of the connection to `peer`.
    pub(crate) fn peer_status(&self, peer: &X500Name) -> Option<PeerStatus> {
        self.messaging()?.peer_status(peer)
    }

    fn wake(&self, peer: &X500Name) {
        let Some(messaging) = self.messaging() else {
            // The message stays in the database until the router is opened.
            return;
        };
        if self.context.own_names.contains(peer) {
            // One pending wake-up is enough.
            let _ = self.loopback.try_send(());
        } else {
            messaging.notify(peer);
        }
    }

    /// Stores received messages in the inbox, and passes non-duplicates to the flows or the notary.
    async fn receive(&self, unit: UnitOfWork, envelopes: Vec<Envelope>) -> Result<(), CommitError> {
        let committed = self.commit(unit).await?;
        let outcomes = committed.received.into_iter().zip(envelopes);
        let new = outcomes.filter_map(|(outcome, envelope)| match outcome {
            ReceiveOutcome::Accepted(inbox) => Some((inbox, envelope)),
            ReceiveOutcome::Duplicate => None,
        });
        let new: Vec<_> = new.collect();
        self.context.consumer.consume(new).await;
        Ok(())
    }

    async fn run_loopback(&self, mut wake: mpsc::Receiver<()>) {
        let mut last_delivered = BTreeMap::new();
        while wake.recv().await.is_some() {
            for own_name in &self.context.own_names {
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
    /// and advances `last_delivered`.
    async fn deliver_loopback_queue(
        &self,
        own_name: &X500Name,
        last_delivered: &mut u64,
    ) -> Result<(), LoopbackError> {
        loop {
            let (epoch, batch) = self
                .next_messages(own_name, *last_delivered, LOOPBACK_BATCH_SIZE)
                .await?;
            let Some(last) = batch.last().map(|message| message.sequence) else {
                return Ok(());
            };
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            for message in batch {
                envelopes.push(Envelope::decode(&message.body)?);
                received.push(Received {
                    peer: own_name.clone(),
                    epoch,
                    sequence: message.sequence,
                    envelope: message.body,
                });
            }
            let mut unit = UnitOfWork::receive(received);
            unit.settled.push((own_name.clone(), last));
            self.receive(unit, envelopes).await?;
            self.acknowledge(own_name, last);
            *last_delivered = last;
        }
    }

    async fn next_messages(
        &self,
        peer: &X500Name,
        after: u64,
        limit: usize,
    ) -> Result<(Epoch, Vec<Outgoing>), quorate_storage::Error> {
        if let Some(found) = lock(&self.tails).after(peer, after, limit) {
            return Ok(found);
        }
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let stored = loop {
            let stored = self.context.store.outbox(peer, after, limit).await?;
            if !(stored.truncated && stored.messages.is_empty()) {
                break stored;
            }
            tokio::time::sleep(OLD_EPOCH_POLL_INTERVAL).await;
        };
        if stored.truncated {
            // The sender takes a short batch to mean that the queue is empty, so wake it again.
            self.wake(peer);
        }
        let messages = stored.messages.into_iter();
        let messages = messages.map(|(sequence, body)| Outgoing { sequence, body });
        Ok((stored.epoch.unwrap_or_default(), messages.collect()))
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
            .next_messages(peer, sequence.saturating_sub(1), 1)
            .await
            .map_err(|error| QueueError::with_source(failure.clone(), error))?;
        let envelope = match found.first() {
            Some(message) if message.sequence == sequence => Envelope::decode(&message.body)
                .map_err(|error| QueueError::with_source(failure.clone(), error))?,
            _ => return Err(QueueError::new(failure)),
        };
        if matches!(envelope.body, SessionMessage::Error { .. }) {
            return Err(QueueError::new(format!(
                "{failure}: it is already an error message"
            )));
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
        // The cached copy of the message is about to become stale.
        lock(&self.tails).clear(peer);
        let committed = self.commit(unit).await;
        let committed = committed.map_err(|error| QueueError::with_source(failure, error))?;
        self.enqueued(committed.outgoing);
        Ok(())
    }

    /// Commits a change to the message queues. If the outcome is unknown, the queue contents are
    /// unknown too, so the instance stops serving.
    async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let outcome = self.context.writer.commit(unit).await;
        if let Err(error @ CommitError::Unknown(_)) = &outcome {
            self.shutdown.fail(Arc::new(error.clone()));
        }
        outcome
    }

    fn acknowledge(&self, peer: &X500Name, up_to: u64) {
        self.context.spans.finish_send_spans(peer, up_to);
        let accepted = lock(&self.tails).acknowledge(peer, up_to);
        for message in accepted.values() {
            let waited = message.queued_at.elapsed();
            self.context.metrics.send.observe(waited.as_secs_f64());
        }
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
            let messages = self.next_messages(&peer, after, limit).await;
            messages.map_err(|error| {
                let message = format!("cannot read the outbound queue for {peer}");
                QueueError::with_source(message, error)
            })
        })
    }

    fn settled(&self, peer: &X500Name, up_to: u64) -> BoxFuture<'_, Result<(), QueueError>> {
        let peer = peer.clone();
        Box::pin(async move {
            let unit = UnitOfWork::settle(peer.clone(), up_to);
            self.context.writer.commit(unit).await.map_err(|error| {
                let message = format!(
                    "cannot remove acknowledged messages from the outbound queue for {peer}"
                );
                QueueError::with_source(message, error)
            })?;
            self.acknowledge(&peer, up_to);
            Ok(())
        })
    }

    fn replace_oversized(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let (peer, reason) = (peer.clone(), reason.to_owned());
        Box::pin(async move { self.fail_oversized_message(&peer, sequence, &reason).await })
    }
}

impl Inbound for MessageRouter {
    fn deliver(
        &self,
        from: X500Name,
        epoch: Epoch,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<(), DeliveryError>> {
        Box::pin(async move {
            let mut opened = self.opened.subscribe();
            let opening = async { opened.wait_for(|opened| *opened).await.is_ok() };
            if !*self.opened.borrow() && self.shutdown.run(opening).await != Some(true) {
                return Err(DeliveryError::temporary("the receiving node is stopping"));
            }
            let mut witness = None;
            let timer = self.context.metrics.receive.start_timer();
            self.context.metrics.received.inc_by(batch.len() as u64);
            let _arriving = self.context.metrics.inbound(batch.len());
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            {
                let network = self.context.network.borrow();
                check_member(&from, &network)?;
                for message in batch {
                    let envelope = Envelope::decode(&message.body)
                        .map_err(|error| DeliveryError::permanent(error_chain(&error)))?;
                    check_addresses(&envelope, &from, &self.context.own_names, &network)?;
                    received.push(Received {
                        peer: from.clone(),
                        epoch,
                        sequence: message.sequence,
                        envelope: message.body.into(),
                    });
                    envelopes.push(envelope);
                    witness = message.witness.or(witness);
                }
            }
            let receive_spans = self.context.spans.start_receive_spans(&envelopes);
            let mut unit = UnitOfWork::receive(received);
            unit.witness = witness.map(|witness| (from.clone(), witness));
            let outcome = self.receive(unit, envelopes).await;
            if outcome.is_ok() {
                self.context.spans.finish_spans(receive_spans);
            }
            timer.observe_duration();
            outcome.map_err(|error| {
                let reason = error_chain(&error);
                if let CommitError::Rejected(rejection) = &error {
                    if matches!(**rejection, RejectionError::SequenceGap { .. }) {
                        // The peer may be lying, so only a witness can quarantine the database.
                        self.gap_found.notify_one();
                        let gaps = &self.context.metrics.gaps;
                        gaps.with_label_values(&[from.as_str()]).inc();
                        tracing::error!(peer = %from, error = %reason,
                            "a peer's messages have a gap, so either the peer is faulty or this \
                             node's database has lost messages; if it was restored or failed \
                             over, stop the node and run `quorate node recover`");
                    }
                    return DeliveryError::permanent(reason);
                }
                tracing::warn!(peer = %from, error = %reason,
                    "cannot store received messages; the peer will resend them");
                // Do not reveal details of a local database failure to the peer.
                DeliveryError::temporary(
                    "the receiving node is temporarily unable to store the message",
                )
            })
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
    use crate::network::map::{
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
        let (scheme, now) = (SignatureScheme::Ed25519, UnixTime(1_800_000_000));
        let time = Timestamp::from_seconds(now.0);
        let ca = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
        let parameters = NetworkParameters::initial(Vec::new(), time);
        let signed = SignedNetworkParameters::sign(&parameters, ca.network_map()).unwrap();
        std::fs::write(path.join(NETWORK_PARAMETERS_FILE), signed.encode()).unwrap();

        let keys_of =
            |organisation: &str| NodeKeys::generate(&ca, &name(organisation), scheme, now).unwrap();
        let service = ca.service_identity(&name("Notary"), scheme, now);
        let worker = keys_of("Worker").with_notary_service(service.unwrap());
        let (party_a, party_b) = (keys_of("PartyA"), keys_of("PartyB"));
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
        NetworkMap::load(path, &own_info, clock).unwrap().snapshot()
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
                Owner {
                    instance: "test:/".to_owned(),
                    generation: 1,
                },
                SessionMessage::End,
            );
            check_member(&name(from), &network)?;
            check_addresses(&envelope, &name(from), &own_names, &network)
        };
        for (from, sender) in [
            ("PartyB", "PartyB"),
            ("Worker", "Worker"),
            ("Worker", "Notary"),
        ] {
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
