//! Tests the cursors of two instances on one database, with every interleaving made explicit.

use quorate_flow::{Owner, Partition, SessionId, SessionMessage};
use quorate_runtime::Tasks;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{Options, Received, Relevance, UnitOfWork, Writer, migrate};

use super::*;

const LOW: PartitionSet = PartitionSet::from_bits(0xffff_ffff);
const HIGH: PartitionSet = PartitionSet::from_bits(0xffff_ffff << 32);

type Message = (InboxId, Envelope, PartitionSet);

/// The inbox numbers and partitions that were dispatched.
#[derive(Clone, Default)]
struct Dispatched(Arc<Mutex<Vec<(u64, PartitionSet)>>>);

impl InboxConsumer for Dispatched {
    fn consume(&self, messages: Vec<Message>) -> BoxFuture<'_, ()> {
        let numbers = messages.iter().map(|(id, _, set)| (id.sequence, *set));
        lock(&self.0).extend(numbers);
        Box::pin(async {})
    }
}

impl Dispatched {
    fn take(&self) -> Vec<(u64, PartitionSet)> {
        std::mem::take(&mut lock(&self.0))
    }
}

struct Database {
    store: Store,
    writer: Writer,
    _tasks: Tasks,
    _directory: tempfile::TempDir,
}

fn only(index: u8) -> PartitionSet {
    Partition::new(index).unwrap().into()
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
    async fn store(&self, sequence: u64, partitions: PartitionSet) -> Message {
        let peer = X500Name::new("PartyB", "London", "GB").unwrap();
        let owner = Owner { instance: "test:/".to_owned(), generation: 1 };
        let session = (SessionId::from_bytes([3; 16]), true);
        let body = SessionMessage::End;
        let envelope = Envelope::new(peer.clone(), peer.clone(), session, 0, owner, body);
        let unit = UnitOfWork::receive(vec![Received {
            peer: peer.clone(),
            epoch: [1; 16],
            sequence,
            envelope: envelope.encode().into(),
            partitions,
        }]);
        self.writer.commit(unit).await.unwrap();
        (InboxId { peer, sequence }, envelope, partitions)
    }

    async fn consume(&self, (id, ..): &Message, partitions: PartitionSet) {
        let mut unit = UnitOfWork::new();
        unit.consumed_in.push((id.clone(), partitions));
        self.writer.commit(unit).await.unwrap();
    }
}

#[tokio::test]
async fn owner_dispatches_each_message_once_and_in_order() {
    let database = Database::new().await;
    let (low, by_low) = database.instance(LOW).await;
    let (high, by_high) = database.instance(HIGH).await;
    // The peer's connection moves from one instance to the other.
    let first = database.store(1, only(1)).await;
    high.dispatch(vec![first]).await.unwrap();
    let second = database.store(2, only(40)).await;
    let reset = database.store(3, PartitionSet::ALL).await;
    low.dispatch(vec![second, reset]).await.unwrap();
    assert_eq!(by_low.take(), [(1, only(1)), (3, LOW)]);
    assert_eq!(by_high.take(), []);
    let turn = high.catch_up(0).await.unwrap();
    assert_eq!(by_high.take(), [(2, only(40)), (3, HIGH)]);

    // The read overtakes the instance's own batch.
    let fourth = database.store(4, only(40)).await;
    high.catch_up(turn).await.unwrap();
    high.dispatch(vec![fourth]).await.unwrap();
    low.catch_up(0).await.unwrap();
    assert_eq!((by_low.take(), by_high.take()), (vec![], vec![(4, only(40))]));
}

#[tokio::test]
async fn adoption_replays_only_unconsumed_messages_of_new_partitions() {
    let database = Database::new().await;
    let (cursors, dispatched) = database.instance(LOW).await;
    // The peer's first number is arbitrary.
    database.store(5, only(1)).await;
    cursors.catch_up(0).await.unwrap();
    database.store(6, only(40)).await;
    let reset = database.store(7, PartitionSet::ALL).await;
    let delayed = database.store(8, only(41)).await;
    // The previous owner has processed these.
    database.consume(&reset, only(40)).await;
    database.consume(&delayed, only(41)).await;

    assert_eq!(cursors.adopt(HIGH).await.unwrap(), 2);
    cursors.dispatch(vec![delayed]).await.unwrap();
    let rest = HIGH.difference(only(40));
    let expected = [(5, only(1)), (7, LOW), (6, only(40)), (7, rest)];
    assert_eq!(dispatched.take(), expected);

    cursors.release(HIGH).await;
    let released = database.store(9, only(40)).await;
    cursors.dispatch(vec![released]).await.unwrap();
    assert_eq!(dispatched.take(), []);
    cursors.adopt(only(40)).await.unwrap();
    assert_eq!(dispatched.take(), [(6, only(40)), (9, only(40))]);
}
