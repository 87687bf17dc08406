//! Tests when a router has the witnesses of its peers checked.

use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::BoxFuture;
use quorate_flow::InboxId;
use quorate_identity::{CertificateAuthority, NodeKeys, SignatureScheme, UnixTime};
use quorate_messaging::{HostAndPort, Inbound, Messaging, Options, OutboundQueue, Security};
use quorate_runtime::{Clock, Entropy, Metrics, Traces};
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{Relevance, migrate};
use quorate_testkit::poll::until;

use super::tests::{name, network};
use super::*;

const NOW: UnixTime = UnixTime(1_800_000_000);

/// Discards what it receives, sends one message on each connection, and counts the connections.
#[derive(Default)]
struct Stub {
    connections: AtomicUsize,
}

impl InboxConsumer for Stub {
    fn consume(&self, _: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

impl Inbound for Stub {
    fn deliver(
        &self,
        _: X500Name,
        _: Vec<Incoming>,
    ) -> BoxFuture<'_, Result<Durable<'_>, DeliveryError>> {
        async { Ok(async { Ok(()) }.boxed()) }.boxed()
    }
}

impl OutboundQueue for Stub {
    fn fetch(
        &self,
        _: &X500Name,
        after: PerStream<u64>,
        _: usize,
    ) -> BoxFuture<'_, Result<Vec<Outgoing>, QueueError>> {
        let id = MessageId { sequence: 1, ..MessageId::default() };
        let message = (after[id.stream] == 0).then(|| Outgoing { id, body: vec![0_u8].into() });
        Box::pin(async move { Ok(Vec::from_iter(message)) })
    }

    fn settled(&self, _: &X500Name, _: MessageId) {}

    fn replace_oversized(
        &self,
        _: &X500Name,
        _: MessageId,
        _: &str,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        Box::pin(async { Ok(()) })
    }

    fn check_witnesses(
        &self,
        _: X500Name,
        _: Option<Vec<u8>>,
    ) -> BoxFuture<'_, Result<(), QueueError>> {
        self.connections.fetch_add(1, Ordering::SeqCst);
        Box::pin(async { Ok(()) })
    }
}

/// The open router of PartyA, and a connection to PartyB.
struct Fixture {
    router: Arc<MessageRouter>,
    stub: Arc<Stub>,
    _peer: Handle,
    _tasks: Tasks,
    _directory: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", directory.path().join("node.db").display());
        let options: quorate_storage::Options = url.parse().unwrap();
        let store = Store::connect(options, Vec::new()).await.unwrap();
        migrate::execute(&store).await.unwrap();
        let holder = Holder::this_process("test", "/");
        let mut candidate = Candidate::new(&store, "node", holder, Policy::Always);
        let fence = candidate.acquire().await.unwrap();
        let (writer, service) = store.writer(fence, Relevance::default());
        let tasks = Tasks::new("test");
        tasks.spawn("writer", async move {
            service.run().await;
        });
        let context = RouterContext {
            store,
            writer,
            consumer: Box::new(Stub::default()),
            network: watch::channel(network()).1,
            own_names: BTreeSet::from([name("PartyA")]),
            metrics: RouterMetrics::new(&Metrics::new()),
            spans: MessageSpans::new(Traces::disabled(), Clock::system()),
        };
        let router = MessageRouter::new(context, &tasks);

        let stub = Arc::new(Stub::default());
        let ca = CertificateAuthority::development();
        let [ours, theirs] = ["PartyA", "PartyB"].map(|party| {
            let keys = NodeKeys::generate(&ca, &name(party), SignatureScheme::Ed25519, NOW);
            let security = Security::from_node_keys(&keys.unwrap(), Arc::new(|| NOW));
            let options = Options::new(name(party), ([127, 0, 0, 1], 0).into());
            let messaging =
                Messaging::bind(options, security, stub.clone(), stub.clone(), Entropy::seeded(1));
            messaging.unwrap().start(&tasks)
        });
        ours.set_addresses(&name("PartyB"), vec![HostAndPort::from(theirs.address())]);
        router.open(ours);
        Self { router, stub, _peer: theirs, _tasks: tasks, _directory: directory }
    }

    async fn until_connections(&self, count: usize) {
        let connections = &self.stub.connections;
        until("the sender connects", async || connections.load(Ordering::SeqCst) >= count).await;
    }
}

/// Returns a message in the stream of `partition`.
fn message(sender: &str, recipient: &str, partition: usize) -> Envelope {
    Envelope::resets(&name(sender), name(recipient)).nth(partition).unwrap()
}

/// Only a new connection returns the witnesses of the partitions' previous owner.
#[tokio::test]
async fn adoption_reopens_connections() {
    let fixture = Fixture::new().await;
    let router = &fixture.router;
    let unit = UnitOfWork { outgoing: vec![message("PartyA", "PartyB", 0)], ..UnitOfWork::new() };
    router.commit(unit).await.unwrap();
    router.adopt(PartitionSet::from_bits(1)).await.unwrap();
    fixture.until_connections(1).await;
    router.adopt(PartitionSet::from_bits(2)).await.unwrap();
    fixture.until_connections(2).await;
}

#[tokio::test]
async fn new_stream_that_starts_above_one_counts_as_a_gap() {
    let fixture = Fixture::new().await;
    let router = &fixture.router;
    router.adopt(PartitionSet::ALL).await.unwrap();
    for (partition, sequence, is_gap) in [(0, 1, false), (0, 2, false), (1, 2, true)] {
        let envelope = message("PartyB", "PartyA", partition);
        let stream = stream_number(envelope.partition());
        let id = MessageId { stream, epoch: [1; 16], sequence };
        let incoming = Incoming {
            id,
            body: envelope.encode(),
            witness: None,
            is_repeat: false,
            connection: [1; 8],
        };
        router.deliver(name("PartyB"), vec![incoming]).await.unwrap().await.unwrap();
        assert_eq!(router.wait_for_gap().now_or_never().is_some(), is_gap, "{id}");
    }
}

/// The first delivery stands for a slow owner's, and the second for the forwarder's.
#[tokio::test]
async fn duplicate_is_acknowledged_only_on_its_own_connection() {
    let fixture = Fixture::new().await;
    let envelope = message("PartyB", "PartyA", 0);
    let id = MessageId { stream: stream_number(envelope.partition()), epoch: [1; 16], sequence: 1 };
    for (connection, is_acknowledged) in [([1; 8], true), ([1; 8], true), ([2; 8], false)] {
        let body = envelope.encode();
        let incoming = Incoming { id, body, witness: None, is_repeat: false, connection };
        let outcome = async { fixture.router.deliver(name("PartyB"), vec![incoming]).await?.await };
        assert_eq!(outcome.await.is_ok(), is_acknowledged, "{connection:?}");
    }
}
