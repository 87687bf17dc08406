//! Tests an instance that has several writers under one lease.

use std::time::Duration;

use quorate_flow::{FlowId, Partition, PartitionSet, StreamId};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{Candidate, Policy};
use quorate_storage::{
    Error, Fence, MAX_WRITERS, Received, RejectionError, SLOTS, Store, StreamEnd, UnitOfWork,
};
use quorate_testkit::poll::until;
use tokio::time::Instant;
use tokio_postgres::NoTls;

use crate::shared_leases::{claiming, join, releasing, set};
use crate::support::*;

const SHARED: Policy = Policy::Shared {
    update_interval: Duration::from_secs(60),
    wait_interval: Duration::from_secs(600),
};

async fn acquire(
    store: &Store,
    machine: &str,
    policy: Policy,
    writers: usize,
) -> Result<Fence, Error> {
    let mut candidate = Candidate::new(store, "node", holder(machine), policy);
    candidate.set_writers(writers);
    candidate.acquire().await
}

async fn with_writers(db: &Db, policy: Policy, writers: usize) -> Node {
    let store = db.store().await;
    let fence = acquire(&store, "a", policy, writers).await.unwrap();
    with_fence(store, fence)
}

/// Returns a flow of the partition with this number.
fn flow_in(number: u8) -> FlowId {
    let partition = Partition::new(number).unwrap();
    let mut flows = (0..=u8::MAX).map(|byte| FlowId::from_bytes([byte; 16]));
    flows.find(|flow| Partition::of_flow(*flow) == partition).unwrap()
}

fn starting_in(number: u8) -> UnitOfWork {
    UnitOfWork::step(start(flow_in(number), None))
}

fn commits(node: &Node) -> Vec<u64> {
    node.writer.evidence().frontier().positions().map(|position| position.commit).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn blocked_writer_does_not_delay_another() {
    let db = database(Postgres).await;
    let node = with_writers(&db, Policy::Always, 2).await;
    let url = db.server.as_ref().unwrap().url(&db.name);
    let (session, socket) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(socket);
    session
        .batch_execute("BEGIN; SELECT FROM commit_logs WHERE slot = 0 FOR UPDATE")
        .await
        .unwrap();
    let other = async {
        until("the first writer is busy", async || !node.writer.commit_latency().is_zero()).await;
        node.commit(starting_in(1)).await;
        assert_eq!(commits(&node), [1, 2]);
        session.batch_execute("COMMIT").await.unwrap();
    };
    tokio::join!(node.commit(starting_in(0)), other);
    assert_eq!(commits(&node), [2, 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_fences_every_writer() {
    let db = database(Postgres).await;
    let node = with_writers(&db, Policy::Always, 3).await;
    assert_eq!(node.writer.partitions(), PartitionSet::ALL);
    take_lease(&node.store, "b").await;
    for partition in 0..3 {
        assert!(is_fenced(&node.commit_error(starting_in(partition)).await));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_writer_claims_and_releases_its_share() {
    let db = database(Postgres).await;
    let node = with_writers(&db, SHARED, 3).await;
    let other = join(&node.store, "b").await;
    other.commit(claiming(set([4]))).await;
    assert_eq!(node.commit(claiming(set(0..6))).await.claimed, set([0, 1, 2, 3, 5]));
    node.commit(starting_in(5)).await;

    // A release also stores the buffered messages of its partitions.
    let stream = StreamId { partition: Partition::new(2).unwrap(), ..stream() };
    let message = |sequence| Received { stream: stream.clone(), ..received(1, sequence) };
    node.commit(UnitOfWork::receive(vec![message(1)])).await;
    let mut end = StreamEnd { number: 1, last: Some(([1; 16], 1)) };
    node.writer.buffer(&[message(2)], &mut end).unwrap();
    node.commit(releasing(set([1, 2]))).await;
    assert_eq!(node.store.inbox(None, 10).await.unwrap().len(), 2);
    assert_eq!(node.writer.partitions(), set([0, 3, 5]));
    for partition in [1, 2] {
        let rejected = rejection(node.commit_error(starting_in(partition)).await);
        assert!(matches!(*rejected, RejectionError::NotOwner(_)), "{rejected}");
    }
    assert_eq!(other.commit(claiming(set(0..6))).await.claimed, set([1, 2, 4]));
}

#[tokio::test(flavor = "multi_thread")]
async fn writers_of_all_instances_share_the_slots() {
    let db = database(Postgres).await;
    let store = db.store().await;
    for instance in 1..usize::from(SLOTS) / MAX_WRITERS {
        acquire(&store, &instance.to_string(), SHARED, MAX_WRITERS).await.unwrap();
    }
    acquire(&store, "a", SHARED, MAX_WRITERS - 1).await.unwrap();
    assert!(matches!(acquire(&store, "b", SHARED, 2).await, Err(Error::TooManyWriters)));
    acquire(&store, "b", SHARED, 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_file_has_one_writer() {
    let db = database(Sqlite).await;
    assert_eq!(with_writers(&db, Policy::Always, 4).await.writer.fence().writers(), 1);
}

/// A copy of the sender may have used the number, and the original has not checked that witness.
#[tokio::test(flavor = "multi_thread")]
async fn overtaken_message_is_not_acknowledged() {
    let db = database(Sqlite).await;
    let owner = with_writers(&db, SHARED, 1).await;
    let other = join(&owner.store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    let mut end = StreamEnd { number: 1, last: Some(([1; 16], 1)) };
    let message = Received { is_repeat: false, ..received(1, 2) };
    let batch = owner.writer.buffer(&[message], &mut end).unwrap();
    other.receive(1, &[2]).await;
    let error = owner.writer.wait_until_durable(batch, Instant::now()).await.unwrap_err();
    assert!(matches!(*rejection(error), RejectionError::UnexpectedDuplicate { found: 2, .. }));
}
