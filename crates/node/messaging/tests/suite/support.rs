//! Test parties with an in-memory queue and inbox, connected by real sockets and TLS.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_identity::{
    CertificateAuthority, NodeKeys, SignatureScheme, TlsParty, UnixTime, X500Name,
};
use quorate_messaging::{
    DeliveryError, Durable, Epoch, Handle, HostAndPort, Inbound, Incoming, MessageId, Messaging,
    Options, OutboundQueue, OutboundState, Outgoing, PerStream, QueryHandler, QueueError, Security,
    Stored, StreamNumber,
};
use quorate_runtime::{Entropy, Tasks};
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use tokio::io::{AsyncReadExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The longest time that a test waits before it fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const NOW: UnixTime = UnixTime(1_767_225_600);

static CA: LazyLock<CertificateAuthority> = LazyLock::new(CertificateAuthority::development);

pub(crate) fn name(organisation: &str) -> X500Name {
    X500Name::new(organisation, "Osaka", "JP").unwrap()
}

pub(crate) fn keys(name: &X500Name) -> NodeKeys {
    NodeKeys::generate(&CA, name, SignatureScheme::Ed25519, NOW).unwrap()
}

/// Returns TLS settings in which a name with a common name is a service, hosted by the party of the
/// same organisation.
pub(crate) fn security(keys: &NodeKeys) -> Security {
    Security::from_node_keys(keys, Arc::new(|| NOW))
        .with_serving_names(|party| vec![name(party.organisation())])
}

pub(crate) fn localhost() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// An unused address that is reserved for this test, also while nothing listens on it.
pub(crate) fn free_address() -> SocketAddr {
    ([127, 0, 0, 1], free_port()).into()
}

/// Sets a retry backoff that is longer than any test.
pub(crate) fn retry_rarely(options: &mut Options) {
    options.retry_min = 100 * TIMEOUT;
    options.retry_max = options.retry_min;
}

/// A connect timeout that never expires, so that a test fails if a bridge waits for an address that
/// hangs.
pub(crate) fn no_connect_timeout(options: &mut Options) {
    options.connect_timeout = 100 * TIMEOUT;
}

/// Waits until the other side closes the connection, and returns the data that it sent.
pub(crate) async fn assert_closed(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<u8> {
    let mut received = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
    let _ = read.expect("the connection is closed");
    received
}

/// One peer's queue.
#[derive(Default)]
struct Outbox {
    last: PerStream<u64>,
    messages: BTreeMap<(StreamNumber, u64), Outgoing>,
    reports: Vec<u64>,
}

/// Outbound queues in memory. Settled messages are deleted, as a database does.
pub(crate) struct Queue {
    pub(crate) epoch: Mutex<Epoch>,
    outboxes: Mutex<BTreeMap<X500Name, Outbox>>,
    pub(crate) failing: Mutex<bool>,
    /// The body that replaces oversized messages, if any.
    pub(crate) replacement: Mutex<Option<Vec<u8>>>,
    /// The maximum delay of a fetch result. Each fetch takes a random time between half of this
    /// value and all of it.
    pub(crate) delay: Mutex<Duration>,
    rng: Entropy,
    /// The number of fetches that have started their delay.
    pub(crate) delayed: AtomicUsize,
    /// While it is set, new connections do not finish opening.
    pub(crate) holds_dials: watch::Sender<bool>,
    /// The number of connections that must still fail to open.
    pub(crate) failing_dials: AtomicUsize,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            epoch: Mutex::new([7; 16]),
            outboxes: Mutex::default(),
            failing: Mutex::default(),
            replacement: Mutex::default(),
            delay: Mutex::default(),
            rng: Entropy::seeded(1),
            delayed: AtomicUsize::new(0),
            holds_dials: watch::Sender::default(),
            failing_dials: AtomicUsize::new(0),
        }
    }
}

impl Queue {
    /// Adds a message to stream 0.
    pub(crate) fn put(&self, peer: &X500Name, body: Vec<u8>) -> u64 {
        self.put_in(peer, StreamNumber::default(), body)
    }

    pub(crate) fn put_in(&self, peer: &X500Name, stream: StreamNumber, body: Vec<u8>) -> u64 {
        let mut outboxes = self.outboxes.lock().unwrap();
        let outbox = outboxes.entry(peer.clone()).or_default();
        outbox.last[stream] += 1;
        let sequence = outbox.last[stream];
        let id = MessageId { stream, epoch: *self.epoch.lock().unwrap(), sequence };
        outbox.messages.insert((stream, sequence), Outgoing { id, body: body.into() });
        sequence
    }

    /// Replaces a message of stream 0.
    pub(crate) fn replace(&self, peer: &X500Name, sequence: u64, body: Vec<u8>) {
        let mut outboxes = self.outboxes.lock().unwrap();
        let messages = &mut outboxes.get_mut(peer).unwrap().messages;
        messages.get_mut(&(StreamNumber::default(), sequence)).unwrap().body = body.into();
    }

    pub(crate) fn remaining(&self, peer: &X500Name) -> usize {
        let outboxes = self.outboxes.lock().unwrap();
        outboxes.get(peer).map_or(0, |outbox| outbox.messages.len())
    }

    pub(crate) fn reports(&self, peer: &X500Name) -> Vec<u64> {
        let outboxes = self.outboxes.lock().unwrap();
        let reports = outboxes.get(peer).map(|outbox| outbox.reports.clone());
        reports.unwrap_or_default()
    }
}

impl OutboundQueue for Queue {
    fn fetch(
        &self,
        peer: &X500Name,
        after: PerStream<u64>,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>> {
        let peer = peer.clone();
        async move {
            if *self.failing.lock().unwrap() {
                return Err(QueueError::new("the database is unavailable"));
            }
            let messages = self.outboxes.lock().unwrap().get(&peer).map(|outbox| {
                let next =
                    outbox.messages.values().filter(|it| it.id.sequence > after[it.id.stream]);
                next.take(limit).cloned().collect()
            });
            let delay = self.rng.jitter(*self.delay.lock().unwrap());
            if !delay.is_zero() {
                self.delayed.fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(delay).await;
            }
            Ok(messages.unwrap_or_default())
        }
        .boxed()
    }

    fn settled(&self, peer: &X500Name, id: MessageId) {
        let mut outboxes = self.outboxes.lock().unwrap();
        let outbox = outboxes.get_mut(peer).expect("only fetched messages are settled");
        outbox.reports.push(id.sequence);
        let settled = (id.stream, 0)..=(id.stream, id.sequence);
        outbox.messages.extract_if(settled, |_, _| true).for_each(drop);
    }

    fn replace_oversized(
        &self,
        peer: &X500Name,
        MessageId { sequence, .. }: MessageId,
        reason: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        let replacement = self.replacement.lock().unwrap().clone();
        let outcome = match replacement {
            Some(body) => {
                self.replace(peer, sequence, body);
                Ok(())
            }
            None => {
                Err(QueueError::new(format!("no replacement for message {sequence}: {reason}")))
            }
        };
        async move { outcome }.boxed()
    }

    fn check_witnesses(
        &self,
        _: X500Name,
        _: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        async {
            self.holds_dials.subscribe().wait_for(|holds| !holds).await.unwrap();
            let order = Ordering::SeqCst;
            match self.failing_dials.try_update(order, order, |count| count.checked_sub(1)) {
                Ok(_) => Err(QueueError::new("the dial must fail")),
                Err(_) => Ok(()),
            }
        }
        .boxed()
    }
}

/// A message that the inbox has accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReceivedMessage {
    pub(crate) from: X500Name,
    pub(crate) connection: [u8; 8],
    pub(crate) epoch: Epoch,
    pub(crate) sequence: u64,
    pub(crate) body: Vec<u8>,
}

type LastSequences = BTreeMap<(X500Name, StreamNumber, Epoch), u64>;

/// An in-memory inbox that drops duplicates as a node does. Tests can make it reject or block
/// deliveries.
#[derive(Default)]
pub(crate) struct Inbox {
    /// The accepted messages, without duplicates.
    seen: Mutex<Vec<ReceivedMessage>>,
    /// The instances of a node share it.
    last_sequences: Arc<Mutex<LastSequences>>,
    pub(crate) commit_latency: Mutex<Duration>,
    /// For each duplicate, whether it was marked as a repeat.
    pub(crate) duplicates: Mutex<Vec<bool>>,
    rejection: Mutex<Option<DeliveryError>>,
    /// The inbox rejects every batch that contains this sequence number.
    bad_sequence: Mutex<Option<u64>>,
    gate_closed: watch::Sender<bool>,
    /// If set, the messages after this sequence number are taken but do not become durable.
    pub(crate) durable_limit: watch::Sender<Option<u64>>,
    waiting: AtomicUsize,
}

impl Inbox {
    pub(crate) fn seen(&self) -> Vec<ReceivedMessage> {
        self.seen.lock().unwrap().clone()
    }

    pub(crate) fn count(&self) -> usize {
        self.seen.lock().unwrap().len()
    }

    pub(crate) fn count_from(&self, peer: &X500Name) -> usize {
        let seen = self.seen.lock().unwrap();
        seen.iter().filter(|seen| seen.from == *peer).count()
    }

    pub(crate) fn sequences(&self) -> Vec<u64> {
        let seen = self.seen.lock().unwrap();
        seen.iter().map(|seen| seen.sequence).collect()
    }

    pub(crate) fn reject(&self, rejection: Option<DeliveryError>) {
        *self.rejection.lock().unwrap() = rejection;
    }

    pub(crate) fn reject_message(&self, sequence: Option<u64>) {
        *self.bad_sequence.lock().unwrap() = sequence;
    }

    /// Returns the number of deliveries that are blocked at the gate.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::SeqCst)
    }

    /// Opens or closes the gate. Deliveries block while it is closed.
    pub(crate) fn open_gate(&self, open: bool) {
        self.gate_closed.send_replace(!open);
    }
}

impl Inbound for Inbox {
    fn deliver(
        &self,
        from: X500Name,
        batch: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        async move {
            self.waiting.fetch_add(1, Ordering::SeqCst);
            let mut gate = self.gate_closed.subscribe();
            gate.wait_for(|closed| !closed).await.expect("the sender lives as long as the inbox");
            self.waiting.fetch_sub(1, Ordering::SeqCst);
            if let Some(rejection) = self.rejection.lock().unwrap().clone() {
                return Err(rejection);
            }
            let bad_sequence = *self.bad_sequence.lock().unwrap();
            if batch.iter().any(|message| Some(message.id.sequence) == bad_sequence) {
                return Err(DeliveryError::permanent("the message is invalid"));
            }
            let mut last_sequences = self.last_sequences.lock().unwrap();
            let last = batch.last().unwrap().id.sequence;
            for Incoming { id, body, is_repeat, connection, .. } in batch {
                let MessageId { stream, epoch, sequence } = id;
                let last_sequence =
                    last_sequences.entry((from.clone(), stream, epoch)).or_default();
                if sequence <= *last_sequence {
                    self.duplicates.lock().unwrap().push(is_repeat);
                    continue;
                }
                assert_eq!(
                    sequence,
                    *last_sequence + 1,
                    "a message from {from} was lost or reordered"
                );
                *last_sequence = sequence;
                self.seen.lock().unwrap().push(ReceivedMessage {
                    from: from.clone(),
                    connection,
                    epoch,
                    sequence,
                    body,
                });
            }
            let durable = async move {
                let mut limit = self.durable_limit.subscribe();
                let is_durable = |limit: &Option<u64>| limit.is_none_or(|limit| last <= limit);
                limit.wait_for(is_durable).await.unwrap();
                Ok(())
            };
            Ok(durable.boxed())
        }
        .boxed()
    }

    fn commit_latency(&self) -> Duration {
        *self.commit_latency.lock().unwrap()
    }

    fn stored(&self, peer: X500Name) -> BoxFuture<'_, Result<Stored, DeliveryError>> {
        let mut stored = Stored::default();
        for (&(ref from, stream, epoch), &sequence) in &*self.last_sequences.lock().unwrap() {
            stored.last.extend((*from == peer).then_some(MessageId { stream, epoch, sequence }));
        }
        async move { Ok(stored) }.boxed()
    }
}

/// Responds with as many bytes as the request specifies. Queries also block at the gate.
impl QueryHandler for Inbox {
    fn respond(&self, _: X500Name, request: Vec<u8>, _: usize) -> BoxFuture<'_, Vec<u8>> {
        async move {
            self.waiting.fetch_add(1, Ordering::SeqCst);
            let mut gate = self.gate_closed.subscribe();
            gate.wait_for(|closed| !closed).await.unwrap();
            self.waiting.fetch_sub(1, Ordering::SeqCst);
            vec![7; usize::from_be_bytes(request.try_into().unwrap())]
        }
        .boxed()
    }
}

/// A test party: the state that survives a restart, and the running messaging service.
pub(crate) struct Party {
    pub(crate) name: X500Name,
    pub(crate) keys: NodeKeys,
    pub(crate) queue: Arc<Queue>,
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) address: SocketAddr,
    pub(crate) handle: Handle,
    pub(crate) tasks: Tasks,
    pub(crate) options: Options,
    /// Set if the party is behind a firewall. Contains the TLS identity of its link to the bridges,
    /// if it has a separate one.
    link: Option<Option<TlsParty>>,
}

impl Party {
    pub(crate) fn start(organisation: &str) -> Self {
        Self::start_with(organisation, |_| {})
    }

    pub(crate) fn start_with(organisation: &str, change: impl FnOnce(&mut Options)) -> Self {
        Self::start_linked(organisation, None, change)
    }

    /// Starts a party behind a firewall. If `link` is `None`, the bridges have a copy of the
    /// party's key.
    pub(crate) fn start_behind(organisation: &str, link: Option<TlsParty>) -> Self {
        Self::start_behind_with(organisation, link, |_| {})
    }

    pub(crate) fn start_behind_with(
        organisation: &str,
        link: Option<TlsParty>,
        change: impl FnOnce(&mut Options),
    ) -> Self {
        Self::start_linked(organisation, Some(link), change)
    }

    fn start_linked(
        organisation: &str,
        link: Option<Option<TlsParty>>,
        change: impl FnOnce(&mut Options),
    ) -> Self {
        let name = name(organisation);
        let mut options = Options::new(name.clone(), free_address());
        options.retry_min = Duration::from_millis(200);
        change(&mut options);
        let queue = Arc::default();
        let inbox = Arc::default();
        let keys = keys(&name);
        let (tasks, handle) = run(&options, &keys, &link, &inbox, &queue);
        Self { name, keys, queue, inbox, address: handle.address(), handle, tasks, options, link }
    }

    /// Starts another instance of this party, which deduplicates messages together with this one.
    pub(crate) fn start_instance(&self, change: impl FnOnce(&mut Options)) -> Self {
        let mut options = Options { listen: free_address(), ..self.options.clone() };
        change(&mut options);
        let last_sequences = self.inbox.last_sequences.clone();
        let inbox = Arc::new(Inbox { last_sequences, ..Inbox::default() });
        let queue = Arc::default();
        let name = self.name.clone();
        let keys = keys(&name);
        let link = self.link.clone();
        let (tasks, handle) = run(&options, &keys, &link, &inbox, &queue);
        Self { name, keys, queue, inbox, address: handle.address(), handle, tasks, options, link }
    }

    /// Stops the service abruptly, as a crash would.
    pub(crate) async fn kill(&self) {
        self.tasks.stop(Duration::ZERO).await;
    }

    /// Restarts the service on the same port, with the same queue and inbox.
    pub(crate) fn restart(&mut self) {
        self.options.listen = self.address;
        (self.tasks, self.handle) =
            run(&self.options, &self.keys, &self.link, &self.inbox, &self.queue);
    }

    pub(crate) fn add_peer(&self, other: &Party) {
        self.add_peer_at(&other.name, &[other.address]);
    }

    pub(crate) fn add_peer_at(&self, other: &X500Name, addresses: &[SocketAddr]) {
        let addresses = addresses.iter().copied().map(HostAndPort::from);
        self.handle.set_addresses(other, addresses.collect());
    }

    /// Queues a message for a peer that is unreachable at `addresses`, and waits until the bridge
    /// is in backoff.
    pub(crate) async fn enter_backoff(&self, other: &X500Name, addresses: &[SocketAddr]) {
        self.send_many(other, 1);
        // Waits for the bridge to start first, because new addresses would cancel its backoff.
        self.wait_for_state(other, OutboundState::NoAddress).await;
        self.add_peer_at(other, addresses);
        self.wait_for_state(other, OutboundState::Waiting).await;
    }

    pub(crate) fn send(&self, to: &X500Name, body: Vec<u8>) -> u64 {
        let sequence = self.queue.put(to, body);
        self.handle.notify(to);
        sequence
    }

    pub(crate) fn send_many(&self, to: &X500Name, count: usize) {
        for _ in 0..count {
            self.queue.put(to, vec![b'x'; 100]);
        }
        self.handle.notify(to);
    }

    /// Waits until all messages to the given peer have been accepted and removed from the queue.
    pub(crate) async fn wait_until_settled(&self, to: &X500Name) {
        let description = format!("everything to {to} is settled");
        self.wait_for_bridge(to, &description, |_| self.queue.remaining(to) == 0).await;
    }

    /// Sends `count` messages and waits until they are settled.
    pub(crate) async fn deliver(&self, to: &X500Name, count: usize) {
        self.send_many(to, count);
        self.wait_until_settled(to).await;
    }

    pub(crate) fn bridge(&self, to: &X500Name) -> OutboundState {
        self.handle.peer_status(to).map(|status| status.outbound).unwrap_or_default()
    }

    pub(crate) fn last_error(&self, to: &X500Name) -> String {
        self.handle.peer_status(to).and_then(|status| status.last_error).unwrap_or_default()
    }

    pub(crate) async fn wait_for_state(&self, to: &X500Name, expected: OutboundState) {
        let description = format!("expected {expected:?}");
        self.wait_for_bridge(to, &description, |state| state == expected).await;
    }

    pub(crate) async fn wait_for_bridge(
        &self,
        to: &X500Name,
        description: &str,
        mut condition: impl FnMut(OutboundState) -> bool,
    ) {
        until(description, async || {
            let state = self.bridge(to);
            condition(state)
                .then_some(())
                .ok_or_else(|| format!("{:?}, {}", self.bridge(to), self.last_error(to)))
        })
        .await;
    }
}

fn run(
    options: &Options,
    keys: &NodeKeys,
    link: &Option<Option<TlsParty>>,
    inbox: &Arc<Inbox>,
    queue: &Arc<Queue>,
) -> (Tasks, Handle) {
    let tasks = Tasks::new("");
    let mut security = security(keys);
    if let Some(link) = link {
        security = security.behind_firewall(link.clone());
    }
    let service = Messaging::bind(
        options.clone(),
        security,
        inbox.clone(),
        queue.clone(),
        Entropy::seeded(1),
    )
    .unwrap();
    let handle = service.with_queries(inbox.clone()).start(&tasks);
    (tasks, handle)
}

/// A TCP relay in front of a party, used to inject network faults.
pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    /// The number of connections that have ended.
    pub(crate) closed: Arc<AtomicUsize>,
    /// The address to which connections are forwarded, or `None` while all traffic is dropped.
    target: watch::Sender<Option<SocketAddr>>,
    _accepting: AbortOnDropHandle<()>,
}

impl Relay {
    pub(crate) async fn start(to: SocketAddr) -> Self {
        let listener = TcpListener::bind(localhost()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (target, mut target_rx) = watch::channel(Some(to));
        let closed = Arc::new(AtomicUsize::new(0));
        let counter = closed.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let to = target_rx.wait_for(|target| target.is_some()).await.map(|to| *to);
                let Ok(Some(to)) = to else { return };
                let target_rx = target_rx.clone();
                let counter = counter.clone();
                tokio::spawn(async move {
                    forward(client, to, target_rx).await;
                    counter.fetch_add(1, Ordering::SeqCst);
                });
            }
        });
        Self { address, closed, target, _accepting: AbortOnDropHandle::new(accepting) }
    }

    /// Keeps connections open but forwards nothing, like a host that is unplugged or suspended.
    pub(crate) fn black_hole(&self) {
        self.target.send_replace(None);
    }

    /// Forwards new connections to `to`. Closes connections that had another target or were
    /// black-holed.
    pub(crate) fn forward_to(&self, to: SocketAddr) {
        self.target.send_if_modified(|target| target.replace(to) != Some(to));
    }

    /// Closes all current connections.
    pub(crate) fn disconnect(&self) {
        self.target.send_modify(|_| {});
    }
}

async fn forward(
    mut client: TcpStream,
    to: SocketAddr,
    mut target_rx: watch::Receiver<Option<SocketAddr>>,
) {
    let Ok(mut server) = TcpStream::connect(to).await else {
        return;
    };
    tokio::select! {
        _ = copy_bidirectional(&mut client, &mut server) => {}
        _ = target_rx.changed() => {
            let _ = target_rx.wait_for(|target| target.is_some()).await;
        }
    }
}
