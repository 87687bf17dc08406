//! The post office: between the store's queues, messaging, and those who read messages.
//!
//! Outgoing: what a commit has queued is kept here in memory for its bridge, so that a healthy
//! connection never reads the database; whatever is not here is read from there. Incoming: a
//! batch is written to the inbox in one commit, and only then accepted and passed on, to the
//! flows or, on a notary, to the notary service. Messages to ourselves take the same way without
//! a connection.
//!
//! Each message is passed on once in the post's life. So nothing may be received, from ourselves
//! neither, before the inbox has been taken up; and if it is not known whether a batch was written,
//! this instance must stop: repeated, it would count as received, and nobody would read it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use quorate_flow::{Envelope, InboxId, SessionMessage, standard};
use quorate_identity::X500Name;
use quorate_messaging::{
    BridgeState, Epoch, Handle, Inbound, Incoming, OutboundQueue, Outgoing, PeerStatus, QueueError,
    Refusal,
};
use quorate_notary::Handle as Desk;
use quorate_runtime::tasks::chain;
use quorate_runtime::{Shutdown, Tasks};
use quorate_storage::{
    CommitError, Committed, Queued, Received, Reception, Store, UnitOfWork, Writer,
};
use tokio::sync::{mpsc, watch};

use crate::driver::Flows;
use crate::instance::NodeError;
use crate::journeys::Journeys;
use crate::metrics::PostMetrics;
use crate::network_map::NetworkSnapshot;

/// Messages to one peer that are kept in memory; beyond it they are read from the database.
const MAX_TAIL: usize = 2_048;

/// Bytes of messages to one peer that are kept in memory.
const MAX_TAIL_BYTES: usize = 16 * 1024 * 1024;

/// Bytes of messages to all peers that are kept in memory.
const MAX_TAILS_BYTES: usize = 4 * MAX_TAIL_BYTES;

/// Inbox messages that are read at a time when an instance becomes active.
const INBOX_PAGE: u32 = 1_000;

/// Messages to ourselves that are moved in one commit.
const LOOPBACK_BATCH: usize = 256;

/// How often the gauges of the queues are brought up to date.
const MEASURE_EVERY: Duration = Duration::from_secs(1);

/// Between two looks whether a peer has accepted what waited when the database was restored from a backup.
const FORMER_EPOCH_POLL: Duration = Duration::from_millis(100);

/// Pause before messages to ourselves are tried again.
const LOOPBACK_PAUSE: Duration = Duration::from_secs(1);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Post {
    inner: Arc<Inner>,
}

/// What a post office needs.
pub(crate) struct Parts {
    pub(crate) store: Store,
    pub(crate) writer: Writer,
    /// Who reads messages.
    pub(crate) flows: Flows,
    /// Who reads requests to our notary.
    pub(crate) desk: Option<Desk>,
    pub(crate) network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// The names of the node.
    pub(crate) own: BTreeSet<X500Name>,
    pub(crate) metrics: PostMetrics,
    pub(crate) journeys: Journeys,
}

struct Inner {
    store: Store,
    writer: Writer,
    flows: Flows,
    desk: Option<Desk>,
    network: watch::Receiver<Arc<NetworkSnapshot>>,
    /// Names under which messages reach us: the legal name and the notary service's.
    own: BTreeSet<X500Name>,
    /// Present while the post is open. Messaging holds the post in turn.
    messaging: RwLock<Option<Handle>>,
    tails: Mutex<Tails>,
    loopback: mpsc::Sender<()>,
    metrics: PostMetrics,
    journeys: Journeys,
    /// Of everything that only the holder of the lease runs.
    shutdown: Shutdown,
}

/// What is kept of the peers' queues.
#[derive(Default)]
struct Tails {
    of: BTreeMap<X500Name, Tail>,
    bytes: usize,
}

/// The newest messages of one peer's queue, without gaps from the first one that is kept.
#[derive(Default)]
struct Tail {
    epoch: Epoch,
    messages: BTreeMap<u64, Kept>,
    bytes: usize,
    /// The newest message, also when it is here no more: whoever has that one has all. `None` if the store may have newer ones
    /// that nobody has told of.
    newest: Option<u64>,
    depth: Depth,
}

struct Kept {
    body: Arc<[u8]>,
    queued_at: Instant,
}

/// How long a peer's queue is, for whoever watches it.
#[derive(Default)]
struct Depth {
    /// The last message that was queued, and the last that the peer has accepted.
    queued: u64,
    settled: u64,
    /// Since when nothing has been accepted although something waits.
    since: Option<Instant>,
}

impl Depth {
    fn length(&self) -> u64 {
        self.queued.saturating_sub(self.settled)
    }

    fn queued(&mut self, sequence: u64) {
        self.queued = self.queued.max(sequence);
        // A message may be heard of after the peer has accepted it.
        if self.length() > 0 {
            self.since.get_or_insert_with(Instant::now);
        }
    }

    fn settled(&mut self, up_to: u64) {
        self.settled = self.settled.max(up_to);
        // Counted anew: each message's own time is not kept.
        self.since = (self.length() > 0).then(Instant::now);
    }
}

impl Post {
    /// A post office with tasks in `tasks`.
    pub(crate) fn new(parts: Parts, tasks: &Tasks) -> Self {
        let Parts {
            store,
            writer,
            flows,
            desk,
            network,
            own,
            metrics,
            journeys,
        } = parts;
        let (loopback, wake) = mpsc::channel(1);
        let shutdown = tasks.shutdown().clone();
        let post = Self {
            inner: Arc::new(Inner {
                store,
                writer,
                flows,
                desk,
                network,
                own,
                messaging: RwLock::new(None),
                tails: Mutex::default(),
                loopback,
                metrics,
                journeys,
                shutdown: shutdown.clone(),
            }),
        };
        let (watched, stopping) = (post.clone(), shutdown.clone());
        tasks.spawn("queue lengths", async move {
            tokio::select! {
                () = stopping.requested() => {}
                () = watched.measure() => {}
            }
        });
        let worker = post.clone();
        tasks.spawn("messages to ourselves", async move {
            tokio::select! {
                () = shutdown.requested() => {}
                () = worker.move_own_messages(wake) => {}
            }
            // Also where the start was broken off, and nobody has the post to close it.
            worker.close();
        });
        post
    }

    /// From now on messages leave through `messaging`, those to ourselves too; and those that wait
    /// in the store. To be called when the inbox has been taken up.
    pub(crate) async fn open(&self, messaging: Handle) -> Result<(), quorate_storage::Error> {
        // First of all, so that a message is either seen in the store or wakes its bridge.
        *self.messaging_slot() = Some(messaging);
        let waiting = self.inner.store.outbox_peers().await?;
        for queue in waiting.into_iter().filter(|queue| queue.waiting > 0) {
            {
                let mut tails = self.tails();
                let depth = &mut tails.of.entry(queue.peer.clone()).or_default().depth;
                depth.queued(queue.last_sequence);
                let settled = queue.last_sequence - queue.waiting.min(queue.last_sequence);
                depth.settled = depth.settled.max(settled);
            }
            self.wake(&queue.peer);
        }
        Ok(())
    }

    /// Keeps the gauges of the queues up to date.
    async fn measure(self) {
        loop {
            tokio::time::sleep(MEASURE_EVERY).await;
            let bridges = self.messaging().and_then(|messaging| messaging.bridges());
            self.inner.metrics.bridges(bridges.unwrap_or_default());
            let mut waiting = 0;
            for (peer, tail) in &self.tails().of {
                waiting += tail.depth.length();
                let age = tail.depth.since.map(|since| since.elapsed());
                let connected = self
                    .link(peer)
                    .is_some_and(|link| matches!(link.bridge, BridgeState::Connected(_)));
                self.inner
                    .metrics
                    .queue(peer.as_str(), tail.depth.length(), age, connected);
            }
            self.inner.metrics.waiting(waiting);
        }
    }

    /// Passes on what lay in the inbox when this instance became active.
    pub(crate) async fn take_up_inbox(&self) -> Result<usize, quorate_storage::Error> {
        let (mut count, mut after) = (0, None);
        loop {
            let page = self.inner.store.inbox(after.as_ref(), INBOX_PAGE).await?;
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
                        error = %chain(&error),
                        "a message in the inbox cannot be read and stays there; \
                         was this database written by a newer version?"
                    ),
                }
            }
            self.pass_on(messages).await;
        }
    }

    /// Messages that a commit has put into their queues.
    pub(crate) fn enqueued(&self, queued: Vec<Queued>) {
        let mut peers = BTreeSet::new();
        self.inner.journeys.leave(&queued);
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

    /// Lets go of messaging, which has stopped.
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

    /// How the connection to a peer stands.
    pub(crate) fn link(&self, peer: &X500Name) -> Option<PeerStatus> {
        self.messaging()?.peer_status(peer)
    }

    fn wake(&self, peer: &X500Name) {
        let Some(messaging) = self.messaging() else {
            // It waits in the store until the post is opened.
            return;
        };
        if self.inner.own.contains(peer) {
            // One wake-up in the channel is enough.
            let _ = self.inner.loopback.try_send(());
        } else {
            messaging.notify(peer);
        }
    }

    fn tails(&self) -> MutexGuard<'_, Tails> {
        self.inner
            .tails
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands messages to those who read them.
    async fn pass_on(&self, messages: Vec<(InboxId, Envelope)>) {
        for (inbox, envelope) in messages {
            match &self.inner.desk {
                Some(desk) if is_notarisation(&envelope) => desk.submit(inbox, envelope).await,
                _ => self.inner.flows.deliver(inbox, envelope).await,
            }
        }
    }

    /// Writes messages to the inbox and passes on those that are new.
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
                Reception::Accepted(inbox) => Some((inbox, envelope)),
                Reception::Duplicate => None,
            })
            .collect();
        self.pass_on(new).await;
        Ok(())
    }

    async fn move_own_messages(&self, mut wake: mpsc::Receiver<()>) {
        let mut moved = BTreeMap::new();
        while wake.recv().await.is_some() {
            for own in &self.inner.own {
                let moved = moved.entry(own).or_default();
                while let Err(error) = self.move_queue_of(own, moved).await {
                    tracing::warn!(error, "messages to ourselves wait");
                    tokio::time::sleep(LOOPBACK_PAUSE).await;
                }
            }
        }
    }

    /// Moves what waits behind message `moved`, and counts that on.
    async fn move_queue_of(&self, own: &X500Name, moved: &mut u64) -> Result<(), String> {
        loop {
            let (epoch, batch) = self
                .next_messages(own, *moved, LOOPBACK_BATCH)
                .await
                .map_err(|error| chain(&error))?;
            let Some(last) = batch.last().map(|message| message.sequence) else {
                return Ok(());
            };
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            for message in batch {
                let envelope = Envelope::decode(&message.body).map_err(|error| chain(&error))?;
                envelopes.push(envelope);
                received.push(Received {
                    peer: own.clone(),
                    epoch,
                    sequence: message.sequence,
                    envelope: message.body,
                });
            }
            self.receive(received, envelopes, Some((own.clone(), last)))
                .await
                .map_err(|error| chain(&error))?;
            self.forget(own, last);
            *moved = last;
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
            .of
            .get(peer)
            .and_then(|tail| tail.after(after, limit))
        {
            return Ok(found);
        }
        let limit = u32::try_from(limit).unwrap_or(u32::MAX);
        let stored = loop {
            let stored = self.inner.store.outbox(peer, after, limit).await?;
            if !(stored.cut_short && stored.messages.is_empty()) {
                break stored;
            }
            tokio::time::sleep(FORMER_EPOCH_POLL).await;
        };
        if stored.cut_short {
            // Whoever gets fewer than it asked for believes that these are all.
            self.wake(peer);
        }
        let messages = stored
            .messages
            .into_iter()
            .map(|(sequence, body)| Outgoing { sequence, body })
            .collect();
        Ok((stored.epoch.unwrap_or_default(), messages))
    }

    /// Ends the session of a message that is too large to leave: the peer's flow is told in the message's place, and
    /// ours as if the peer had answered. Both become durable in one commit.
    async fn end_session_of(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> Result<(), QueueError> {
        let what = || format!("message {sequence} to {peer} cannot be replaced by an error");
        let (_, found) = self
            .next_messages(peer, sequence.saturating_sub(1), 1)
            .await
            .map_err(|error| QueueError::caused(what(), error))?;
        let envelope = match found.first() {
            Some(message) if message.sequence == sequence => Envelope::decode(&message.body)
                .map_err(|error| QueueError::caused(what(), error))?,
            _ => return Err(QueueError::new(what())),
        };
        if matches!(envelope.body, SessionMessage::Error { .. }) {
            return Err(QueueError::new(format!("{}: it is one", what())));
        }
        let session = envelope.session;
        let why = format!("a message from {} is too large: {reason}", envelope.sender);
        tracing::warn!(%peer, sequence, %session, "{why}; both flows of its session get an error");
        let (instead, answer) = envelope.undeliverable(&why);
        let unit = UnitOfWork {
            replaced: vec![(sequence, instead)],
            outgoing: vec![answer],
            ..UnitOfWork::default()
        };
        // What is in memory is not what will be in the store.
        self.tails().clear(peer);
        let committed = self
            .commit(unit)
            .await
            .map_err(|error| QueueError::caused(what(), error))?;
        self.enqueued(committed.outgoing);
        Ok(())
    }

    /// Commits a change of the queues. If the outcome is unknown, so is what they hold, and the instance ends.
    async fn commit(&self, unit: UnitOfWork) -> Result<Committed, CommitError> {
        let outcome = self.inner.writer.commit(unit).await;
        if let Err(error @ CommitError::Unknown(_)) = &outcome {
            let failure = Arc::new(NodeError::Commit(error.clone()));
            self.inner.shutdown.fail(failure);
        }
        outcome
    }

    fn forget(&self, peer: &X500Name, up_to: u64) {
        self.inner.journeys.arrived(peer, up_to);
        let accepted = self.tails().forget(peer, up_to);
        for message in accepted.values() {
            let waited = message.queued_at.elapsed();
            self.inner.metrics.send.observe(waited.as_secs_f64());
        }
    }
}

impl Tails {
    fn push(&mut self, message: Queued) {
        let tail = self.of.entry(message.peer).or_default();
        let before = tail.bytes;
        tail.push(message.epoch, message.sequence, message.envelope);
        self.bytes = self.bytes - before + tail.bytes;
        while self.bytes > MAX_TAILS_BYTES {
            // That of a peer which has been away for long, most likely.
            let Some(largest) = self.of.values_mut().max_by_key(|tail| tail.bytes) else {
                return;
            };
            self.bytes -= largest.clear();
        }
    }

    fn clear(&mut self, peer: &X500Name) {
        let cleared = self.of.get_mut(peer).map(Tail::clear);
        self.bytes -= cleared.unwrap_or_default();
    }

    fn forget(&mut self, peer: &X500Name, up_to: u64) -> BTreeMap<u64, Kept> {
        let Some(tail) = self.of.get_mut(peer) else {
            return BTreeMap::new();
        };
        let before = tail.bytes;
        let gone = tail.forget(up_to);
        self.bytes = self.bytes - before + tail.bytes;
        gone
    }
}

impl Tail {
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
        self.messages.insert(sequence, Kept { body, queued_at });
        while self.messages.len() > MAX_TAIL || self.bytes > MAX_TAIL_BYTES {
            match self.messages.pop_first() {
                Some((_, message)) => self.bytes -= message.body.len(),
                None => return,
            }
        }
    }

    /// Leaves the messages to the store; answers how many bytes they had.
    fn clear(&mut self) -> usize {
        self.messages.clear();
        std::mem::take(&mut self.bytes)
    }

    /// Consecutive messages after `after`; `None` if the store must be asked: the first of them is
    /// not here, or one is missing before others that are.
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

    /// The messages that were kept up to this one.
    fn forget(&mut self, up_to: u64) -> BTreeMap<u64, Kept> {
        self.depth.settled(up_to);
        let kept = self.messages.split_off(&(up_to + 1));
        let gone = std::mem::replace(&mut self.messages, kept);
        self.bytes -= gone
            .values()
            .map(|message| message.body.len())
            .sum::<usize>();
        gone
    }
}

impl OutboundQueue for Post {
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
                    QueueError::caused(format!("the queue to {peer} cannot be read"), error)
                })
        })
    }

    fn settled(&self, peer: &X500Name, up_to: u64) -> BoxFuture<'_, Result<(), QueueError>> {
        let peer = peer.clone();
        Box::pin(async move {
            let unit = UnitOfWork::settle(peer.clone(), up_to);
            self.inner.writer.commit(unit).await.map_err(|error| {
                QueueError::caused(format!("the queue to {peer} cannot be shortened"), error)
            })?;
            self.forget(&peer, up_to);
            Ok(())
        })
    }

    fn too_large(
        &self,
        peer: &X500Name,
        sequence: u64,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let (peer, reason) = (peer.clone(), reason.to_owned());
        Box::pin(async move { self.end_session_of(&peer, sequence, &reason).await })
    }
}

impl Inbound for Post {
    fn deliver(
        &self,
        from: X500Name,
        epoch: Epoch,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let timer = self.inner.metrics.receive.start_timer();
            self.inner.metrics.received.inc_by(batch.len() as u64);
            let _arriving = self.inner.metrics.arriving(batch.len());
            let mut received = Vec::with_capacity(batch.len());
            let mut envelopes = Vec::with_capacity(batch.len());
            {
                let network = self.inner.network.borrow();
                check_member(&from, &network)?;
                for message in batch {
                    let envelope = Envelope::decode(&message.body)
                        .map_err(|error| Refusal::permanent(chain(&error)))?;
                    check_addresses(&envelope, &from, &self.inner.own, &network)?;
                    received.push(Received {
                        peer: from.clone(),
                        epoch,
                        sequence: message.sequence,
                        envelope: message.body.into(),
                    });
                    envelopes.push(envelope);
                }
            }
            let arrivals = self.inner.journeys.arrivals(&envelopes);
            let outcome = self.receive(received, envelopes, None).await;
            if outcome.is_ok() {
                self.inner.journeys.taken(arrivals);
            }
            timer.observe_duration();
            outcome.map_err(|error| match error {
                    CommitError::Refused(_) => Refusal::permanent(chain(&error)),
                    // What is wrong with our database is not the peer's business.
                    _ => {
                        tracing::warn!(peer = %from, error = %chain(&error), "messages were not taken; they come again");
                        Refusal::later("the receiving node could not store the message just now")
                    }
                })
        })
    }
}

/// Whoever is not in the network map could not be answered, and may have been put out of it. What it sends is not
/// looked at: messaging keeps nothing of peers that are refused for now, and there may be any number of them.
fn check_member(from: &X500Name, network: &NetworkSnapshot) -> Result<(), Refusal> {
    match network.node(from) {
        Some(_) => Ok(()),
        None => Err(Refusal::later(format!(
            "{from} is not in the network map of this node; its operator needs the nodeInfo file"
        ))),
    }
}

/// A peer may speak for itself and for the services that the network map says it serves.
fn check_addresses(
    envelope: &Envelope,
    from: &X500Name,
    own: &BTreeSet<X500Name>,
    network: &NetworkSnapshot,
) -> Result<(), Refusal> {
    if envelope.sender != *from && !network.serves(from, &envelope.sender) {
        return Err(Refusal::permanent(format!(
            "the message says that it is from {}, but {from} sent it and does not serve that \
             identity in the network map",
            envelope.sender
        )));
    }
    if !own.contains(&envelope.recipient) {
        return Err(Refusal::permanent(format!(
            "the message is for {}, whom this node does not serve",
            envelope.recipient
        )));
    }
    Ok(())
}

pub(crate) fn is_notarisation(envelope: &Envelope) -> bool {
    envelope.from_initiator
        && matches!(
            &envelope.body,
            SessionMessage::Initiate { flow, first: Some(_), .. } if flow == standard::NOTARISE
        )
}

#[cfg(test)]
mod tests {
    use quorate_flow::{Owner, SessionId};
    use quorate_identity::{CertificateAuthority, NodeKeys, SignatureScheme, UnixTime};
    use quorate_ledger::Timestamp;
    use quorate_ledger::network::{NetworkHostAndPort, NetworkParameters, SignedNetworkParameters};
    use quorate_runtime::Clock;

    use super::*;
    use crate::network_map::{
        ADDITIONAL_NODE_INFOS_DIRECTORY, NETWORK_PARAMETERS_FILE, NetworkMap, OwnInfo,
    };

    const EPOCH: Epoch = [7; 16];

    fn name(organisation: &str) -> X500Name {
        X500Name::new(organisation, "London", "GB").unwrap()
    }

    fn tail(sequences: &[u64]) -> Tail {
        let mut tail = Tail::default();
        for sequence in sequences {
            tail.push(EPOCH, *sequence, Arc::from([0; 8].as_slice()));
        }
        tail
    }

    fn after(tail: &Tail, after: u64, limit: usize) -> Option<Vec<u64>> {
        let (epoch, messages) = tail.after(after, limit)?;
        assert_eq!(epoch, EPOCH);
        Some(messages.iter().map(|message| message.sequence).collect())
    }

    #[test]
    fn a_tail_answers_for_the_store_only_where_it_is_whole() {
        // Commits are heard of in any order.
        let whole = tail(&[5, 4, 6]);
        assert_eq!(after(&whole, 3, 10), Some(vec![4, 5, 6]));
        assert_eq!(after(&whole, 3, 2), Some(vec![4, 5]));
        assert_eq!(after(&whole, 6, 10), Some(vec![]));
        assert_eq!(after(&whole, 7, 10), None, "nothing was heard of 7");
        assert_eq!(after(&whole, 2, 10), None, "3 may lie in the store");
        // A short answer says that the queue is empty behind it: nobody would fetch 5.
        let gap = tail(&[4, 6]);
        assert_eq!(after(&gap, 3, 10), None);
        assert_eq!(after(&gap, 3, 1), Some(vec![4]));
        assert_eq!(after(&gap, 5, 10), Some(vec![6]));
    }

    #[test]
    fn a_tail_keeps_the_newest_and_forgets_what_was_accepted() {
        let limit = MAX_TAIL as u64;
        let mut full = tail(&(1..=limit + 3).collect::<Vec<_>>());
        assert_eq!(full.messages.len(), MAX_TAIL);
        assert_eq!(
            after(&full, 0, 10),
            None,
            "the oldest are in the store only"
        );
        assert_eq!(after(&full, 3, 2), Some(vec![4, 5]));
        full.forget(limit + 2);
        assert_eq!(after(&full, limit + 2, 10), Some(vec![limit + 3]));
        assert_eq!(full.bytes, 8);
        // What was told of before stays known when the messages are left to the store, though others are told of late.
        let mut cleared = tail(&[4, 6]);
        cleared.clear();
        cleared.push(EPOCH, 5, Arc::from([0; 8].as_slice()));
        assert_eq!(after(&cleared, 4, 10), None, "6 is in the store");
        assert_eq!(after(&cleared, 5, 10), None, "6 is in the store");
        // A queue that counts anew has nothing to do with the former one.
        full.push([8; 16], 1, Arc::from([0; 8].as_slice()));
        assert_eq!(full.messages.len(), 1);
    }

    #[test]
    fn tails_of_many_peers_together_stay_within_their_bound() {
        let mut tails = Tails::default();
        let peer = |number: usize| name(&format!("Party {number}"));
        let body: Arc<[u8]> = Arc::from(vec![0; 1024 * 1024]);
        let megabytes = 2 * MAX_TAILS_BYTES / body.len();
        for number in 0..megabytes {
            // One peer has much more than the others.
            let peer = peer(if number % 4 == 0 { number } else { 1 });
            tails.push(Queued {
                peer,
                sequence: number as u64 + 1,
                epoch: EPOCH,
                envelope: Arc::clone(&body),
            });
            assert!(tails.bytes <= MAX_TAILS_BYTES);
            let sum: usize = tails.of.values().map(|tail| tail.bytes).sum();
            assert_eq!(tails.bytes, sum);
        }
        // The small ones were not sacrificed.
        assert_eq!(tails.of[&peer(0)].messages.len(), 1);
        tails.forget(&peer(0), 1);
        assert_eq!(tails.of[&peer(0)].messages.len(), 0);
        let sum: usize = tails.of.values().map(|tail| tail.bytes).sum();
        assert_eq!(tails.bytes, sum);
    }

    /// What PartyA knows of the network: PartyB, and Worker, which provides the service Notary.
    fn network() -> Arc<NetworkSnapshot> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let (scheme, now) = (SignatureScheme::Ed25519, UnixTime(1_800_000_000));
        let time = Timestamp::from_seconds(now.0);
        let authority = CertificateAuthority::generate(&name("Some Network"), scheme, now).unwrap();
        let parameters = NetworkParameters::first(Vec::new(), time);
        let signed = SignedNetworkParameters::sign(&parameters, authority.network_map()).unwrap();
        std::fs::write(path.join(NETWORK_PARAMETERS_FILE), signed.encode()).unwrap();

        let keys_of = |organisation: &str| {
            NodeKeys::generate(&authority, &name(organisation), scheme, now).unwrap()
        };
        let service = authority.service_identity(&name("Notary"), scheme, now);
        let worker = keys_of("Worker").with_notary_service(service.unwrap());
        let (party_a, party_b) = (keys_of("PartyA"), keys_of("PartyB"));
        let addresses = [NetworkHostAndPort::new("localhost", 10002).unwrap()];
        let [own, others @ ..] = [&party_a, &party_b, &worker].map(|keys| OwnInfo {
            keys,
            addresses: &addresses,
            provides_notary_service: true,
        });
        let folder = path.join(ADDITIONAL_NODE_INFOS_DIRECTORY);
        std::fs::create_dir(&folder).unwrap();
        for info in others {
            info.publish(&folder, &[], time).unwrap();
        }
        let (clock, _) = Clock::manual(now.0 * 1_000_000);
        NetworkMap::load(path, &own, clock).unwrap().snapshot()
    }

    #[test]
    fn a_peer_speaks_for_itself_and_for_the_services_that_it_provides() {
        let network = network();
        let own = BTreeSet::from([name("PartyA")]);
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
            check_addresses(&envelope, &name(from), &own, &network)
        };
        for (from, sender) in [
            ("PartyB", "PartyB"),
            ("Worker", "Worker"),
            ("Worker", "Notary"),
        ] {
            assert_eq!(check(from, sender, "PartyA"), Ok(()), "{from} as {sender}");
        }
        let refused = |from: &str, sender: &str, recipient: &str, retry: bool, named: &[&str]| {
            let refusal = check(from, sender, recipient).unwrap_err();
            assert_eq!(refusal.retry, retry, "{refusal}");
            for party in named {
                let party = name(party);
                assert!(
                    refusal.reason.contains(party.as_str()),
                    "{party}: {refusal}"
                );
            }
            refusal.reason
        };
        // Its node info may be on its way.
        let stranger = refused("PartyC", "PartyC", "PartyA", true, &["PartyC"]);
        assert!(stranger.contains("not in the network map"), "{stranger}");
        // Another node, a service of another one, and the receiver itself.
        for sender in ["Worker", "Notary", "PartyA"] {
            let impostor = refused("PartyB", sender, "PartyA", false, &["PartyB", sender]);
            assert!(
                impostor.contains("does not serve that identity"),
                "{impostor}"
            );
        }
        let astray = refused("PartyB", "PartyB", "Worker", false, &["Worker"]);
        assert!(astray.contains("whom this node does not serve"), "{astray}");
    }
}
