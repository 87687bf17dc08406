//! Tests the cursors of two instances on one database. No two steps of a test overlap.

use std::time::Duration;

use quorate_flow::{Owner, Partition, SessionId, SessionMessage};
use quorate_identity::X500Name;
use quorate_runtime::Tasks;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::{Operation, Options, Relevance, UnitOfWork, migrate};
use quorate_testkit::tier;
use rand::RngExt;

use super::*;

const LOW: PartitionSet = PartitionSet::from_bits(0xffff_ffff);
const HIGH: PartitionSet = PartitionSet::from_bits(0xffff_ffff << 32);

#[derive(Clone, Default)]
struct Dispatched(Arc<Mutex<Vec<(InboxId, Envelope)>>>);

impl InboxConsumer for Dispatched {
    fn consume(&self, messages: Vec<(InboxId, Envelope)>) -> BoxFuture<'_, ()> {
        lock(&self.0).extend(messages);
        Box::pin(async {})
    }
}

impl Dispatched {
    /// Returns the partitions and inbox numbers that were dispatched since the last call.
    fn take(&self) -> Vec<(u8, u64)> {
        lock(&self.0).drain(..).map(|(id, _)| (id.stream.partition.index(), id.sequence)).collect()
    }
}

/// What happens to a message after its instance has stored it.
#[derive(Clone, Copy, PartialEq)]
enum Dispatch {
    Succeeds,
    /// The instance cannot read the earlier messages, or its commit is in doubt.
    Fails,
}

struct Database {
    store: Store,
    writer: Writer,
    tasks: Tasks,
    _directory: tempfile::TempDir,
}

fn stream(partition: u8) -> StreamId {
    let peer = X500Name::new("PartyB", "London", "GB").unwrap();
    StreamId { peer, partition: Partition::new(partition).unwrap() }
}

/// Returns a message whose session id repeats its epoch.
fn arrived(partition: u8, epoch: u8, sequence: u64) -> Arrived {
    let stream = stream(partition);
    let owner = Owner { instance: "test:/".to_owned(), generation: 1 };
    let session = (SessionId::from_bytes([epoch; 16]), true);
    let peer = || stream.peer.clone();
    let envelope = Envelope::new(peer(), peer(), session, sequence, owner, SessionMessage::End);
    let message = Received {
        stream,
        epoch: [epoch; 16],
        sequence,
        envelope: envelope.encode().into(),
        witness: None,
        is_repeat: true,
        connection: None,
    };
    Arrived { messages: vec![message], envelopes: vec![envelope] }
}

async fn start_writer(store: &Store, machine: &str, policy: Policy, tasks: &Tasks) -> Writer {
    let mut candidate = Candidate::new(store, "node", Holder::this_process(machine, "/"), policy);
    let fence = candidate.acquire().await.unwrap();
    let (writer, service) = store.writer(fence, Relevance::default());
    tasks.spawn("writer", async move {
        service.run().await;
    });
    writer
}

impl Database {
    async fn new(policy: Policy) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = format!("sqlite:{}", directory.path().join("node.db").display());
        let options: Options = url.parse().unwrap();
        let store = Store::connect(options, Vec::new()).await.unwrap();
        migrate::execute(&store).await.unwrap();
        let tasks = Tasks::new("test");
        let writer = start_writer(&store, "test", policy, &tasks).await;
        Self { store, writer, tasks, _directory: directory }
    }

    async fn instance(&self, partitions: PartitionSet) -> (InboxCursors, Dispatched) {
        let dispatched = Dispatched::default();
        let cursors = InboxCursors::new(self.store.clone(), Box::new(dispatched.clone()));
        cursors.adopt(partitions).await.unwrap();
        (cursors, dispatched)
    }

    /// Stores a message without dispatching it.
    async fn store(&self, partition: u8, sequence: u64) {
        let unit = UnitOfWork::receive(arrived(partition, 1, sequence).messages);
        self.writer.commit(unit).await.unwrap();
    }

    async fn receive(&self, inbox: &InboxCursors, partition: u8, sequence: u64) -> bool {
        self.deliver(inbox, arrived(partition, 1, sequence)).await
    }

    async fn deliver(&self, inbox: &InboxCursors, arrived: Arrived) -> bool {
        self.deliver_with(inbox, arrived, Dispatch::Succeeds).await
    }

    /// Passes a message to an instance, as the router does. Returns whether it was buffered.
    async fn deliver_with(
        &self,
        inbox: &InboxCursors,
        arrived: Arrived,
        dispatch: Dispatch,
    ) -> bool {
        let stream = arrived.messages[0].stream.clone();
        let mut cursors = inbox.lock(&BTreeMap::from([(stream.clone(), Arrived::default())])).await;
        let buffered = cursors.dispatch_buffered(&self.writer, &stream, arrived);
        let Err(arrived) = buffered.await else { return true };
        let committed = self.writer.commit(UnitOfWork::receive(arrived.messages.clone())).await;
        let outcomes = committed.unwrap().received;
        if dispatch == Dispatch::Succeeds {
            cursors.dispatch_stored(arrived, outcomes).await.unwrap();
        }
        false
    }

    async fn catch_up(&self, inbox: &InboxCursors) {
        inbox.catch_up(StoredBy::Anyone, |set| self.writer.store_buffered_in(set)).await.unwrap();
    }
}

#[tokio::test]
async fn owner_dispatches_each_message_once_and_in_order() {
    let database = Database::new(Policy::Always).await;
    let (low, by_low) = database.instance(LOW).await;
    let (high, by_high) = database.instance(HIGH).await;
    // The peer's connection moves from one instance to the other.
    assert!(!database.receive(&high, 1, 1).await);
    assert!(!database.receive(&low, 1, 2).await);
    assert!(!database.receive(&low, 40, 1).await);
    assert_eq!((by_low.take(), by_high.take()), (vec![(1, 1), (1, 2)], vec![]));
    database.catch_up(&high).await;
    assert_eq!(by_high.take(), [(40, 1)]);

    // The owner buffers a message that the other instance has stored meanwhile.
    assert!(!database.receive(&low, 40, 2).await);
    assert!(database.receive(&high, 40, 2).await);
    assert!(!database.receive(&high, 40, 2).await);
    assert!(!database.receive(&low, 40, 3).await);
    for instance in [&low, &high, &high] {
        database.catch_up(instance).await;
    }
    assert_eq!((by_low.take(), by_high.take()), (vec![], vec![(40, 2), (40, 3)]));
}

/// An owner that has buffered message 2 of epoch 1, and another instance that has stored the first
/// message of epoch 2.
struct Overtaken {
    database: Database,
    owner: InboxCursors,
    dispatched: Dispatched,
    other: Writer,
}

impl Overtaken {
    async fn new() -> Self {
        let hour = Duration::from_secs(3_600);
        let shared = || Policy::Shared { update_interval: hour / 6, wait_interval: hour };
        let database = Database::new(shared()).await;
        let other = start_writer(&database.store, "other", shared(), &database.tasks).await;
        database.writer.commit(UnitOfWork::of(Operation::ClaimPartitions(LOW))).await.unwrap();
        let (owner, dispatched) = database.instance(LOW).await;
        assert!(!database.receive(&owner, 1, 1).await);
        assert!(database.receive(&owner, 1, 2).await);
        dispatched.take();
        other.commit(UnitOfWork::receive(in_epoch(2, 1).messages)).await.unwrap();
        Self { database, owner, dispatched, other }
    }
}

fn in_epoch(epoch: u8, sequence: u64) -> Arrived {
    arrived(1, epoch, sequence)
}

#[tokio::test]
async fn message_that_is_stored_again_after_a_new_epoch_is_dispatched_once() {
    let Overtaken { database, owner, dispatched, other } = Overtaken::new().await;
    other.commit(UnitOfWork::receive(in_epoch(1, 2).messages)).await.unwrap();
    database.catch_up(&owner).await;
    assert_eq!(dispatched.take(), [(1, 2 + (1 << 24))]);
}

/// The commit of the buffered message takes a number that follows the new epoch's first one.
#[tokio::test]
async fn no_message_is_lost_after_a_new_epoch_has_overtaken_a_buffered_one() {
    let Overtaken { database, owner, dispatched, other } = Overtaken::new().await;
    database.catch_up(&owner).await;
    other.commit(UnitOfWork::receive(in_epoch(1, 3).messages)).await.unwrap();
    database.deliver(&owner, in_epoch(2, 2)).await;
    database.deliver(&owner, in_epoch(2, 3)).await;
    database.catch_up(&owner).await;
    assert_eq!(dispatched.take().len(), 4);
}

#[tokio::test]
async fn nothing_is_buffered_behind_a_stored_message_that_was_not_dispatched() {
    let database = Database::new(Policy::Always).await;
    let (owner, dispatched) = database.instance(LOW).await;
    assert!(!database.deliver(&owner, in_epoch(1, 5)).await);
    assert!(!database.deliver_with(&owner, in_epoch(2, 1), Dispatch::Fails).await);
    assert!(!database.deliver(&owner, in_epoch(1, 6)).await);
    assert_eq!(dispatched.take(), [(1, 1), (1, 2), (1, 3)]);
}

/// A peer and a copy of it send on one stream. Their messages, which may be resent, reach the owner
/// and the other instance in a random order.
#[tokio::test]
async fn each_message_of_two_epochs_is_dispatched_once_and_in_order() {
    let mut rng = tier::rng();
    let Overtaken { database, owner, dispatched, other } = Overtaken::new().await;
    // The last message of each epoch that is stored, and the last that has reached any instance.
    let mut stored = [1, 1];
    let mut sent = [2, 1];
    let mut last_dispatched = [2, 0];
    let mut unconsumed = BTreeMap::from([1, 2].map(|n| (n, in_epoch(1, n).envelopes.remove(0))));
    let mut polled = StoredBy::NonOwner;
    let steps = tier::scale(500, 10_000);
    for step in 0..=steps {
        let index = rng.random_range(0..2);
        let epoch = index as u8 + 1;
        match if step == steps { 0 } else { rng.random_range(0..10) } {
            0 => {
                let store_buffered = |set| database.writer.store_buffered_in(set);
                owner.catch_up(polled, store_buffered).await.unwrap();
                polled = StoredBy::NonOwner;
            }
            1..=3 => {
                let sequence = stored[index] + rng.random_range(0..4).min(1);
                let unit = UnitOfWork::receive(in_epoch(epoch, sequence).messages);
                other.commit(unit).await.unwrap();
                stored[index] = sequence;
                sent[index] = sent[index].max(sequence);
            }
            4..=7 => {
                // A late message may be the owner's next one, although the other has stored it.
                let next = last_dispatched[index] + 1;
                let sequence = rng.random_range(next.min(sent[index])..=sent[index] + 1);
                let sequence = if rng.random_bool(0.5) { next } else { sequence };
                let dispatch =
                    if rng.random_bool(0.1) { Dispatch::Fails } else { Dispatch::Succeeds };
                sent[index] = sent[index].max(sequence);
                if !database.deliver_with(&owner, in_epoch(epoch, sequence), dispatch).await {
                    stored = sent;
                }
                if dispatch == Dispatch::Fails {
                    polled = StoredBy::Anyone;
                }
            }
            _ => {
                let chosen = unconsumed.extract_if(.., |_, _| rng.random_bool(0.7));
                let ids = chosen.map(|(sequence, _)| InboxId { stream: stream(1), sequence });
                let unit = UnitOfWork { consumed: ids.collect(), ..UnitOfWork::default() };
                database.writer.commit(unit).await.unwrap();
            }
        }
        for (id, envelope) in lock(&dispatched.0).drain(..) {
            let index = usize::from(envelope.session == SessionId::from_bytes([2; 16]));
            last_dispatched[index] += 1;
            assert_eq!(envelope.sequence, last_dispatched[index], "step {step}");
            unconsumed.insert(id.sequence, envelope);
        }
    }
    assert_eq!(last_dispatched, sent);
    database.writer.store_buffered_in(LOW).await.unwrap();
    let rows = database.store.inbox(None, 1_000).await.unwrap().into_iter();
    let rows = rows.map(|row| (row.id.sequence, Envelope::decode(&row.envelope).unwrap()));
    assert_eq!(BTreeMap::from_iter(rows), unconsumed);
}

#[tokio::test]
async fn adoption_replays_only_unconsumed_messages_of_new_partitions() {
    let database = Database::new(Policy::Always).await;
    let (cursors, dispatched) = database.instance(LOW).await;
    // The peer's first number is arbitrary.
    database.store(1, 5).await;
    database.catch_up(&cursors).await;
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
