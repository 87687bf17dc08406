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

pub(crate) mod spans;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, SessionMessage};
use quorate_identity::X500Name;
use quorate_messaging::{
    DeliveryError, Epoch, Handle, Inbound, Incoming, OutboundQueue, OutboundState, Outgoing,
    PeerStatus, QueueError,
};
use quorate_runtime::tasks::error_chain;
use quorate_runtime::{Shutdown, Tasks};
use quorate_storage::{
    CommitError, Committed, Queued, ReceiveOutcome, Received, Store, UnitOfWork, Writer,
};
use tokio::sync::{mpsc, watch};

use self::spans::MessageSpans;
use crate::metrics::RouterMetrics;
use crate::network::map::NetworkSnapshot;

/// The maximum number of outgoing messages cached per peer. Older messages are read from the
/// database.
const MAX_TAIL_MESSAGES: usize = 2_048;

/// The maximum size, in bytes, of the outgoing messages cached per peer.
const MAX_TAIL_BYTES: usize = 16 * 1024 * 1024;

/// The maximum size, in bytes, of the outgoing messages cached for all peers together.
const MAX_TOTAL_TAIL_BYTES: usize = 4 * MAX_TAIL_BYTES;

/// The number of inbox messages read per query when the inbox is replayed.
const INBOX_PAGE_SIZE: u32 = 1_000;

/// The maximum number of loopback messages moved from the outbox to the inbox in one commit.
const LOOPBACK_BATCH_SIZE: usize = 256;

/// How often the queue gauges are updated.
const METRICS_INTERVAL: Duration = Duration::from_secs(1);

/// The poll interval while waiting for a peer to acknowledge the messages that were queued before
/// the database was restored from a backup.
const OLD_EPOCH_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay before retrying a failed delivery of loopback messages.
const LOOPBACK_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Routes messages between the durable queues, peers, flows and the notary. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MessageRouter {
    inner: Arc<Inner>,
}

/// Processes messages that are durable in the inbox.
pub(crate) trait InboxConsumer: Send + Sync {
    /// Takes over `messages` in order. The future stays pending to apply backpressure.
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()>;
}

/// The components that the message router works with.
pub(crate) struct RouterContext {
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    pub(crate) consumer: Box<dyn InboxConsumer>,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The names under which this node receives messages.
    pub(crate) own_names: BTreeSet<X500Name>,
    pub(crate) metrics: RouterMetrics,
    pub(crate) spans: MessageSpans,
}

struct Inner {
    store: Store,
    writer: Writer,
    consumer: Box<dyn InboxConsumer>,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The names under which this node receives messages: its legal name and its notary service's
    /// name.
    own_names: BTreeSet<X500Name>,
    /// The messaging handle, present while the router is open. Messaging also holds the router, so
    /// this must be cleared to break the cycle.
    messaging: RwLock<Option<Handle>>,
    tails: Mutex<TailCache>,
    loopback: mpsc::Sender<()>,
    metrics: RouterMetrics,
    spans: MessageSpans,
    /// Stops all services of the active instance.
    shutdown: Shutdown,
}

/// The cached newest messages of every peer's outbound queue.
#[derive(Default)]
struct TailCache {
    by_peer: BTreeMap<X500Name, QueueTail>,
    bytes: usize,
}

/// An in-memory cache of the newest messages in one peer's outbound queue.
#[derive(Default)]
struct QueueTail {
    epoch: Epoch,
    messages: BTreeMap<u64, CachedMessage>,
    bytes: usize,
    /// The sequence number of the newest queued message, even if it is no longer cached. A reader
    /// that has reached it has read the whole queue. `None` if the database may hold newer messages
    /// that this cache has not seen.
    newest: Option<u64>,
    depth: QueueDepth,
}

struct CachedMessage {
    body: Arc<[u8]>,
    queued_at: Instant,
}

/// The length and age of a peer's outbound queue, for metrics.
#[derive(Default)]
struct QueueDepth {
    /// The sequence number of the last queued message. `settled` is that of the last acknowledged
    /// message.
    queued: u64,
    settled: u64,
    /// The time since which the queue has been non-empty without any acknowledgement.
    since: Option<Instant>,
}

impl QueueDepth {
    fn length(&self) -> u64 {
        self.queued.saturating_sub(self.settled)
    }

    fn queued(&mut self, sequence: u64) {
        self.queued = self.queued.max(sequence);
        // The router may learn of a message only after the peer has acknowledged it.
        if self.length() > 0 {
            self.since.get_or_insert_with(Instant::now);
        }
    }

    fn settled(&mut self, up_to: u64) {
        self.settled = self.settled.max(up_to);
        // Restart the age at each acknowledgement, because the time of each message is not tracked.
        self.since = (self.length() > 0).then(Instant::now);
    }
}

impl MessageRouter {
    /// Creates a router and spawns its background tasks in `tasks`.
    pub(crate) fn new(context: RouterContext, tasks: &Tasks) -> Self {
        let RouterContext {
            store,
            writer,
            consumer,
            network,
            own_names,
            metrics,
            spans,
        } = context;
        let (loopback, wake) = mpsc::channel(1);
        let shutdown = tasks.shutdown().clone();
        let router = Self {
            inner: Arc::new(Inner {
                store,
                writer,
                consumer,
                network,
                own_names,
                messaging: RwLock::new(None),
                tails: Mutex::default(),
                loopback,
                metrics,
                spans,
                shutdown: shutdown.clone(),
            }),
        };
        let (metrics_router, stopping) = (router.clone(), shutdown.clone());
        tasks.spawn("queue metrics", async move {
            tokio::select! {
                () = stopping.requested() => {}
                () = metrics_router.update_metrics() => {}
            }
        });
        let worker = router.clone();
        tasks.spawn("loopback messages", async move {
            tokio::select! {
                () = shutdown.requested() => {}
                () = worker.run_loopback(wake) => {}
            }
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
        let waiting = self.inner.store.outbox_peers().await?;
        for queue in waiting.into_iter().filter(|queue| queue.waiting > 0) {
            {
                let mut tails = self.tails();
                let depth = &mut tails.by_peer.entry(queue.peer.clone()).or_default().depth;
                depth.queued(queue.last_sequence);
                let settled = queue.last_sequence - queue.waiting.min(queue.last_sequence);
                depth.settled = depth.settled.max(settled);
            }
            self.wake(&queue.peer);
        }
        Ok(())
    }

    /// Updates the queue gauges periodically.
    async fn update_metrics(self) {
        loop {
            tokio::time::sleep(METRICS_INTERVAL).await;
            let bridges = self.messaging().and_then(|messaging| messaging.bridges());
            self.inner.metrics.bridges(bridges.unwrap_or_default());
            let mut waiting = 0;
            for (peer, tail) in &self.tails().by_peer {
                waiting += tail.depth.length();
                let age = tail.depth.since.map(|since| since.elapsed());
                let connected = self.peer_status(peer).is_some_and(|peer_status| {
                    matches!(peer_status.outbound, OutboundState::Connected(_))
                });
                self.inner.metrics.set_peer_queue(
                    peer.as_str(),
                    tail.depth.length(),
                    age,
                    connected,
                );
            }
            self.inner.metrics.outbound_total(waiting);
        }
    }

    /// Dispatches the messages that were in the inbox when this instance became active, and returns
    /// their number.
    pub(crate) async fn replay_inbox(&self) -> Result<usize, quorate_storage::Error> {
        let (mut count, mut after) = (0, None);
        loop {
            let page = self
                .inner
                .store
                .inbox(after.as_ref(), INBOX_PAGE_SIZE)
                .await?;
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
            self.inner.consumer.consume(messages).await;
        }
    }

    /// Caches messages that a commit has just queued, and wakes their senders.
    pub(crate) fn enqueued(&self, queued: Vec<Queued>) {
        let mut peers = BTreeSet::new();
        self.inner.spans.start_send_spans(&queued);
        {
            let mut tails = self.tails();
            for message in queued {
                peers.insert(message.peer.clone());
                tails.push(message);
            }
        }
        for peer in peers {
            self.wake(&peer);
        }
    }

    /// Drops the messaging handle after messaging has stopped.
    pub(crate) fn close(&self) {
        *self.messaging_slot() = None;
    }

    fn messaging_slot(&self) -> RwLockWriteGuard<'_, Option<Handle>> {
        let slot = self.inner.messaging.write();
        slot.unwrap_or_else(PoisonError::into_inner)
    }

    fn messaging(&self) -> Option<Handle> {
        let slot = self.inner.messaging.read();
        slot.unwrap_or_else(PoisonError::into_inner).clone()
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
        if self.inner.own_names.contains(peer) {
            // One pending wake-up is enough.
            let _ = self.inner.loopback.try_send(());
        } else {
            messaging.notify(peer);
        }
    }

    fn tails(&self) -> MutexGuard<'_, TailCache> {
        self.inner
            .tails
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Writes messages to the inbox and dispatches those that are not duplicates.
    async fn receive(
        &self,
        received: Vec<Received>,
        envelopes: Vec<Envelope>,
        settled: Option<(X500Name, u64)>,
    ) -> Result<(), CommitError> {
        let mut unit = UnitOfWork::receive(received);
        unit.settled.extend(settled);
        let committed = self.commit(unit).await?;
        let new = committed
            .received
            .into_iter()
            .zip(envelopes)
            .filter_map(|(reception, envelope)| match reception {
                ReceiveOutcome::Accepted(inbox) => Some((inbox, envelope)),
                ReceiveOutcome::Duplicate => None,
            })
            .collect();
        self.inner.consumer.consume(new).await;
        Ok(())
    }

    async fn run_loopback(&self, mut wake: mpsc::Receiver<()>) {
        let mut last_delivered = BTreeMap::new();
        while wake.recv().await.is_some() {
            for own_name in &self.inner.own_names {
                let last_delivered = last_delivered.entry(own_name).or_default();
                while let Err(error) = self.deliver_loopback_queue(own_name, last_delivered).await {
                    tracing::warn!(error, "cannot deliver loopback messages, retrying");
                    tokio::time::sleep(LOOPBACK_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Moves the loopback messages after sequence number `last_delivered` into the inbox, and
    /// advances `last_delivered`.
    async fn deliver_loopback_queue(
        &self,
        own_name: &X500Name,
        last_delivered: &mut u64,
    ) -> Result<(), String> {
        loop {
            let (epoch, batch) = self
                .next_messages(own_name, *last_delivered, LOOPBACK_BATCH_SIZE)
                .await
                .map_err(|error| error_chain(&error))?;
            let Some(last) = batch.last().map(|message| message.sequence) else {
                return Ok(());
            };
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            for message in batch {
                let envelope =
                    Envelope::decode(&message.body).map_err(|error| error_chain(&error))?;
                envelopes.push(envelope);
                received.push(Received {
                    peer: own_name.clone(),
                    epoch,
                    sequence: message.sequence,
                    envelope: message.body,
                });
            }
            self.receive(received, envelopes, Some((own_name.clone(), last)))
                .await
                .map_err(|error| error_chain(&error))?;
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
        if let Some(found) = self
            .tails()
            .by_peer
            .get(peer)
            .and_then(|tail| tail.after(after, limit))
        {
            return Ok(found);
        }
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let stored = loop {
            let stored = self.inner.store.outbox(peer, after, limit).await?;
            if !(stored.truncated && stored.messages.is_empty()) {
                break stored;
            }
            tokio::time::sleep(OLD_EPOCH_POLL_INTERVAL).await;
        };
        if stored.truncated {
            // The sender takes a short batch to mean that the queue is empty, so wake it again.
            self.wake(peer);
        }
        let messages = stored
            .messages
            .into_iter()
            .map(|(sequence, body)| Outgoing { sequence, body })
            .collect();
        Ok((stored.epoch.unwrap_or_default(), messages))
    }

    /// Fails the session of a message that is too large to send.
    ///
    /// The message is replaced with an error for the peer's flow. The local flow receives an error
    /// as if the peer had sent it. Both are committed atomically.
    async fn fail_oversized_message(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> Result<(), QueueError> {
        let describe_failure =
            || format!("cannot replace message {sequence} to {peer} with an error");
        let (_, found) = self
            .next_messages(peer, sequence.saturating_sub(1), 1)
            .await
            .map_err(|error| QueueError::with_source(describe_failure(), error))?;
        let envelope = match found.first() {
            Some(message) if message.sequence == sequence => Envelope::decode(&message.body)
                .map_err(|error| QueueError::with_source(describe_failure(), error))?,
            _ => return Err(QueueError::new(describe_failure())),
        };
        if matches!(envelope.body, SessionMessage::Error { .. }) {
            return Err(QueueError::new(format!(
                "{}: it is already an error message",
                describe_failure()
            )));
        }
        let session = envelope.session;
        let description = format!("a message from {} is too large: {reason}", envelope.sender);
        tracing::warn!(%peer, sequence, %session, "{description}; the flows at both ends of the session receive an error");
        let (replacement, local_error) = envelope.undeliverable(&description);
        let unit = UnitOfWork {
            replaced: vec![(sequence, replacement)],
            outgoing: vec![local_error],
            ..UnitOfWork::default()
        };
        // The cached copy of the message is about to become stale.
        self.tails().clear(peer);
        let committed = self
            .commit(unit)
            .await
            .map_err(|error| QueueError::with_source(describe_failure(), error))?;
        self.enqueued(committed.outgoing);
        Ok(())
    }

    /// Commits a change to the queues. If the outcome is unknown, the queue contents are unknown
    /// too, so the instance stops serving.
    async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let outcome = self.inner.writer.commit(unit).await;
        if let Err(error @ CommitError::Unknown(_)) = &outcome {
            self.inner.shutdown.fail(Arc::new(error.clone()));
        }
        outcome
    }

    fn acknowledge(&self, peer: &X500Name, up_to: u64) {
        self.inner.spans.finish_send_spans(peer, up_to);
        let accepted = self.tails().acknowledge(peer, up_to);
        for message in accepted.values() {
            let waited = message.queued_at.elapsed();
            self.inner.metrics.send.observe(waited.as_secs_f64());
        }
    }
}

impl TailCache {
    fn push(&mut self, message: Queued) {
        let tail = self.by_peer.entry(message.peer).or_default();
        let before = tail.bytes;
        tail.push(message.epoch, message.sequence, message.envelope);
        self.bytes = self.bytes - before + tail.bytes;
        while self.bytes > MAX_TOTAL_TAIL_BYTES {
            // Evict the largest tail. It most likely belongs to a peer that has been unreachable
            // for a long time.
            let Some(largest) = self.by_peer.values_mut().max_by_key(|tail| tail.bytes) else {
                return;
            };
            self.bytes -= largest.clear();
        }
    }

    fn clear(&mut self, peer: &X500Name) {
        let cleared = self.by_peer.get_mut(peer).map(QueueTail::clear);
        self.bytes -= cleared.unwrap_or_default();
    }

    fn acknowledge(&mut self, peer: &X500Name, up_to: u64) -> BTreeMap<u64, CachedMessage> {
        let Some(tail) = self.by_peer.get_mut(peer) else {
            return BTreeMap::new();
        };
        let before = tail.bytes;
        let removed = tail.acknowledge(up_to);
        self.bytes = self.bytes - before + tail.bytes;
        removed
    }
}

impl QueueTail {
    fn push(&mut self, epoch: Epoch, sequence: u64, body: Arc<[u8]>) {
        if self.epoch != epoch {
            *self = Self {
                epoch,
                depth: std::mem::take(&mut self.depth),
                ..Self::default()
            };
        }
        self.depth.queued(sequence);
        self.newest = self.newest.max(Some(sequence));
        self.bytes += body.len();
        let queued_at = Instant::now();
        self.messages
            .insert(sequence, CachedMessage { body, queued_at });
        while self.messages.len() > MAX_TAIL_MESSAGES || self.bytes > MAX_TAIL_BYTES {
            match self.messages.pop_first() {
                Some((_, message)) => self.bytes -= message.body.len(),
                None => return,
            }
        }
    }

    /// Drops the cached messages, which remain in the database. Returns the number of bytes freed.
    fn clear(&mut self) -> usize {
        self.messages.clear();
        std::mem::take(&mut self.bytes)
    }

    /// Returns up to `limit` consecutive messages after sequence number `after`. Returns `None` if
    /// the database must be queried, because the first message is not cached or the cache has a
    /// gap.
    fn after(&self, after: u64, limit: usize) -> Option<(Epoch, Vec<Outgoing>)> {
        if self.newest == Some(after) {
            return Some((self.epoch, Vec::new()));
        }
        let mut expected = after + 1;
        let found: Vec<Outgoing> = self
            .messages
            .range(expected..)
            .take(limit)
            .take_while(|(sequence, _)| {
                let consecutive = **sequence == expected;
                expected += 1;
                consecutive
            })
            .map(|(sequence, message)| Outgoing {
                sequence: *sequence,
                body: Arc::clone(&message.body),
            })
            .collect();
        let complete = found.len() == limit || Some(found.last()?.sequence) == self.newest;
        complete.then_some((self.epoch, found))
    }

    /// Removes and returns the cached messages up to and including sequence number `up_to`.
    fn acknowledge(&mut self, up_to: u64) -> BTreeMap<u64, CachedMessage> {
        self.depth.settled(up_to);
        let remaining = self.messages.split_off(&(up_to + 1));
        let removed = std::mem::replace(&mut self.messages, remaining);
        self.bytes -= removed
            .values()
            .map(|message| message.body.len())
            .sum::<usize>();
        removed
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
            self.next_messages(&peer, after, limit)
                .await
                .map_err(|error| {
                    QueueError::with_source(
                        format!("cannot read the outbound queue for {peer}"),
                        error,
                    )
                })
        })
    }

    fn settled(&self, peer: &X500Name, up_to: u64) -> BoxFuture<'_, Result<(), QueueError>> {
        let peer = peer.clone();
        Box::pin(async move {
            let unit = UnitOfWork::settle(peer.clone(), up_to);
            self.inner.writer.commit(unit).await.map_err(|error| {
                QueueError::with_source(
                    format!(
                        "cannot remove acknowledged messages from the outbound queue for {peer}"
                    ),
                    error,
                )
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
            let timer = self.inner.metrics.receive.start_timer();
            self.inner.metrics.received.inc_by(batch.len() as u64);
            let _arriving = self.inner.metrics.inbound(batch.len());
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            {
                let network = self.inner.network.borrow();
                check_member(&from, &network)?;
                for message in batch {
                    let envelope = Envelope::decode(&message.body)
                        .map_err(|error| DeliveryError::permanent(error_chain(&error)))?;
                    check_addresses(&envelope, &from, &self.inner.own_names, &network)?;
                    received.push(Received {
                        peer: from.clone(),
                        epoch,
                        sequence: message.sequence,
                        envelope: message.body.into(),
                    });
                    envelopes.push(envelope);
                }
            }
            let receive_spans = self.inner.spans.start_receive_spans(&envelopes);
            let outcome = self.receive(received, envelopes, None).await;
            if outcome.is_ok() {
                self.inner.spans.finish_spans(receive_spans);
            }
            timer.observe_duration();
            outcome.map_err(|error| match error {
                    CommitError::Rejected(_) => DeliveryError::permanent(error_chain(&error)),
                    // Do not reveal details of a local database failure to the peer.
                    _ => {
                        tracing::warn!(peer = %from, error = %error_chain(&error), "cannot store received messages; the peer will resend them");
                        DeliveryError::temporary("the receiving node is temporarily unable to store the message")
                    }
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

    const EPOCH: Epoch = [7; 16];

    fn name(organisation: &str) -> X500Name {
        X500Name::new(organisation, "London", "GB").unwrap()
    }

    fn tail(sequences: &[u64]) -> QueueTail {
        let mut tail = QueueTail::default();
        for sequence in sequences {
            tail.push(EPOCH, *sequence, Arc::from([0; 8].as_slice()));
        }
        tail
    }

    fn after(tail: &QueueTail, after: u64, limit: usize) -> Option<Vec<u64>> {
        let (epoch, messages) = tail.after(after, limit)?;
        assert_eq!(epoch, EPOCH);
        Some(messages.iter().map(|message| message.sequence).collect())
    }

    #[test]
    fn tail_serves_only_contiguous_ranges() {
        // Commits may be reported in any order.
        let contiguous = tail(&[5, 4, 6]);
        assert_eq!(after(&contiguous, 3, 10), Some(vec![4, 5, 6]));
        assert_eq!(after(&contiguous, 3, 2), Some(vec![4, 5]));
        assert_eq!(after(&contiguous, 6, 10), Some(vec![]));
        assert_eq!(
            after(&contiguous, 7, 10),
            None,
            "message 7 has not been reported"
        );
        assert_eq!(
            after(&contiguous, 2, 10),
            None,
            "message 3 may be in the database"
        );
        // A short batch means that the queue is empty after it, so message 5 would never be
        // fetched.
        let gap = tail(&[4, 6]);
        assert_eq!(after(&gap, 3, 10), None);
        assert_eq!(after(&gap, 3, 1), Some(vec![4]));
        assert_eq!(after(&gap, 5, 10), Some(vec![6]));
    }

    #[test]
    fn tail_keeps_newest_and_drops_acknowledged() {
        let limit = MAX_TAIL_MESSAGES as u64;
        let mut full = tail(&(1..=limit + 3).collect::<Vec<_>>());
        assert_eq!(full.messages.len(), MAX_TAIL_MESSAGES);
        assert_eq!(
            after(&full, 0, 10),
            None,
            "the oldest messages are only in the database"
        );
        assert_eq!(after(&full, 3, 2), Some(vec![4, 5]));
        full.acknowledge(limit + 2);
        assert_eq!(after(&full, limit + 2, 10), Some(vec![limit + 3]));
        assert_eq!(full.bytes, 8);
        // Clearing keeps the newest sequence number, even if older messages are reported late.
        let mut cleared = tail(&[4, 6]);
        cleared.clear();
        cleared.push(EPOCH, 5, Arc::from([0; 8].as_slice()));
        assert_eq!(
            after(&cleared, 4, 10),
            None,
            "message 6 is only in the database"
        );
        assert_eq!(
            after(&cleared, 5, 10),
            None,
            "message 6 is only in the database"
        );
        // A new epoch discards the messages of the previous one.
        full.push([8; 16], 1, Arc::from([0; 8].as_slice()));
        assert_eq!(full.messages.len(), 1);
    }

    #[test]
    fn tail_cache_respects_total_limit() {
        let mut tails = TailCache::default();
        let peer = |number: usize| name(&format!("Party {number}"));
        let body: Arc<[u8]> = Arc::from(vec![0; 1024 * 1024]);
        let megabytes = 2 * MAX_TOTAL_TAIL_BYTES / body.len();
        for number in 0..megabytes {
            // One peer has far more messages than the others.
            let peer = peer(if number % 4 == 0 { number } else { 1 });
            tails.push(Queued {
                peer,
                sequence: number as u64 + 1,
                epoch: EPOCH,
                envelope: Arc::clone(&body),
            });
            assert!(tails.bytes <= MAX_TOTAL_TAIL_BYTES);
            let sum: usize = tails.by_peer.values().map(|tail| tail.bytes).sum();
            assert_eq!(tails.bytes, sum);
        }
        // The small tails were not evicted.
        assert_eq!(tails.by_peer[&peer(0)].messages.len(), 1);
        tails.acknowledge(&peer(0), 1);
        assert_eq!(tails.by_peer[&peer(0)].messages.len(), 0);
        let sum: usize = tails.by_peer.values().map(|tail| tail.bytes).sum();
        assert_eq!(tails.bytes, sum);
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
        let assert_rejected =
            |from: &str, sender: &str, recipient: &str, retry: bool, named: &[&str]| {
                let rejection = check(from, sender, recipient).unwrap_err();
                assert_eq!(rejection.retry, retry, "{rejection}");
                for party in named {
                    let party = name(party);
                    assert!(
                        rejection.reason.contains(party.as_str()),
                        "{party}: {rejection}"
                    );
                }
                rejection.reason
            };
        // The rejection is temporary, because the node info may still arrive.
        let non_member = assert_rejected("PartyC", "PartyC", "PartyA", true, &["PartyC"]);
        assert!(
            non_member.contains("not in the network map"),
            "{non_member}"
        );
        // PartyB impersonates another node, another node's service, and the receiver.
        for sender in ["Worker", "Notary", "PartyA"] {
            let impostor = assert_rejected("PartyB", sender, "PartyA", false, &["PartyB", sender]);
            assert!(
                impostor.contains("does not serve that identity"),
                "{impostor}"
            );
        }
        let misaddressed = assert_rejected("PartyB", "PartyB", "Worker", false, &["Worker"]);
        assert!(
            misaddressed.contains("which this node does not serve"),
            "{misaddressed}"
        );
    }
}
