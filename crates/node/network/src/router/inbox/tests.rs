//! Tests the cursors of two instances on one database, with every interleaving made explicit.

use quorate_flow::{Owner, Partition, SessionId, SessionMessage};
use quorate_identity::X500Name;
use quorate_runtime::Tasks;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{Options, Relevance, UnitOfWork, migrate};

use super::*;

const LOW: PartitionSet = PartitionSet::from_bits(0xffff_ffff);
const HIGH: PartitionSet = PartitionSet::from_bits(0xffff_ffff << 32);

/// The partitions and inbox numbers that were dispatched.
#[derive(Clone, Default)]
struct Dispatched(Arc<Mutex<Vec<(u8, u64)>>>);

impl InboxConsumer for Dispatched {
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()> {
        let numbers = messages.iter().map(|(id, _)| (id.stream.partition.index(), id.sequence));
        lock(&self.0).extend(numbers);
        Box::pin(async {})
    }
}

impl Dispatched {
    fn take(&self) -> Vec<(u8, u64)> {
        std::mem::take(&mut lock(&self.0))
    }
}

struct Database {
    store: Store,
    writer: Writer,
    _tasks: Tasks,
    _directory: tempfile::TempDir,
}

fn stream(partition: u8) -> StreamId {
    let peer = X500Name::new("PartyB", "London", "GB").unwrap();
    StreamId { peer, partition: Partition::new(partition).unwrap() }
}

fn arrived(partition: u8, sequence: u64) -> Arrived {
    let stream = stream(partition);
    let owner = Owner { instance: "test:/".to_owned(), generation: 1 };
    let session = (SessionId::from_bytes([partition; 16]), true);
    let peer = || stream.peer.clone();
    let envelope = Envelope::new(peer(), peer(), session, 0, owner, SessionMessage::End);
    let message = Received {
        stream,
        epoch: [1; 16],
        sequence,
        envelope: envelope.encode().into(),
        witness: None,
        is_repeat: true,
        connection: None,
    };
    Arrived { messages: vec![message], envelopes: vec![envelope] }
}

impl Database {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", directory.path().join("node.db").display());
        let options: Options = url.parse().unwrap();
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
        Self { store, writer, _tasks: tasks, _directory: directory }
    }

    async fn instance(&self, partitions: PartitionSet) -> (InboxCursors, Dispatched) {
        let dispatched = Dispatched::default();
        let cursors = InboxCursors::new(self.store.clone(), Box::new(dispatched.clone()));
        cursors.adopt(partitions).await.unwrap();
        (cursors, dispatched)
    }

    /// Stores a message without dispatching it.
    async fn store(&self, partition: u8, sequence: u64) -> Vec<ReceiveOutcome> {
        let unit = UnitOfWork::receive(arrived(partition, sequence).messages);
        self.writer.commit(unit).await.unwrap().received
    }

    /// Passes a message to an instance, as the router does. Returns whether it was buffered.
    async fn receive(&self, inbox: &InboxCursors, partition: u8, sequence: u64) -> bool {
        let stream = stream(partition);
        let mut cursors = inbox.lock(&BTreeMap::from([(stream.clone(), Arrived::default())])).await;
        let buffered =
            cursors.dispatch_buffered(&self.writer, &stream, arrived(partition, sequence));
        let Err(arrived) = buffered.await else { return true };
        cursors.dispatch_stored(arrived, self.store(partition, sequence).await).await.unwrap();
        false
    }
}

#[tokio::test]
async fn owner_dispatches_each_message_once_and_in_order() {
    let database = Database::new().await;
    let (low, by_low) = database.instance(LOW).await;
    let (high, by_high) = database.instance(HIGH).await;
    // The peer's connection moves from one instance to the other.
    assert!(!database.receive(&high, 1, 1).await);
    assert!(!database.receive(&low, 1, 2).await);
    assert!(!database.receive(&low, 40, 1).await);
    assert_eq!((by_low.take(), by_high.take()), (vec![(1, 1), (1, 2)], vec![]));
    high.catch_up(StoredBy::Anyone).await.unwrap();
    assert_eq!(by_high.take(), [(40, 1)]);

    // The owner buffers a message that the other instance has stored meanwhile.
    assert!(!database.receive(&low, 40, 2).await);
    assert!(database.receive(&high, 40, 2).await);
    assert!(!database.receive(&high, 40, 2).await);
    assert!(!database.receive(&low, 40, 3).await);
    for instance in [&low, &high, &high] {
        instance.catch_up(StoredBy::Anyone).await.unwrap();
    }
    assert_eq!((by_low.take(), by_high.take()), (vec![], vec![(40, 2), (40, 3)]));
}

#[tokio::test]
async fn adoption_replays_only_unconsumed_messages_of_new_partitions() {
    let database = Database::new().await;
    let (cursors, dispatched) = database.instance(LOW).await;
    // The peer's first number is arbitrary.
    database.store(1, 5).await;
    cursors.catch_up(StoredBy::Anyone).await.unwrap();
    database.store(40, 6).await;
    database.store(40, 7).await;
    // The previous owner has processed this message.
    let consumed = vec![InboxId { stream: stream(40), sequence: 2 }];
    database.writer.commit(UnitOfWork { consumed, ..UnitOfWork::default() }).await.unwrap();

    assert_eq!(cursors.adopt(HIGH).await.unwrap(), 1);
    database.receive(&cursors, 40, 7).await;
    assert_eq!(dispatched.take(), [(1, 1), (40, 1)]);

    cursors.release(HIGH).await;
    database.receive(&cursors, 40, 8).await;
    assert_eq!(dispatched.take(), []);
    cursors.adopt(stream(40).partition.into()).await.unwrap();
    assert_eq!(dispatched.take(), [(40, 1), (40, 3)]);
}
