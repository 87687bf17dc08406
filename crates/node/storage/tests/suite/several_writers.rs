//! Tests an instance that has several writers under one lease.

use std::sync::Arc;
use std::time::Duration;

use quorate_flow::{FlowId, Partition, PartitionSet, StepCommit, StreamId};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::lease::{Candidate, Policy};
use quorate_storage::{
    Error, Fence, MAX_WRITERS, Received, RejectionError, SLOTS, Store, StreamEnd, UnitOfWork,
};
use quorate_testkit::poll::until;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tokio_postgres::NoTls;

use crate::shared_leases::{HOUR, claiming, join, releasing, set};
use crate::support::*;
use crate::writers::hold;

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

/// The bytes at which [`pause_uploads`] pauses a connection.
const PAUSE_MARKER: &[u8] = b"the upload pauses here";

/// Puts a proxy in front of the database. It holds back [`PAUSE_MARKER`] and the rest of that
/// connection's upload, until the returned semaphore is closed.
async fn pause_uploads(db: &mut Db) -> Arc<Semaphore> {
    let server = db.server.as_ref().unwrap();
    let port = server.port();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap().port();
    let url = server.url(&db.name).replace(&format!(":{port}/"), &format!(":{proxy}/"));
    db.options.url = url.parse().unwrap();
    let pause = Arc::new(Semaphore::new(0));
    let shared = pause.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(forward(client, port, shared.clone()));
        }
    });
    pause
}

async fn forward(mut client: TcpStream, port: u16, pause: Arc<Semaphore>) -> io::Result<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();
    let upload = async {
        // A small commit is one write to the socket, so one read contains the whole marker.
        let mut buffer = vec![0; 64 << 10];
        while let length @ 1.. = from_client.read(&mut buffer).await? {
            let bytes = &buffer[..length];
            let marker = bytes.windows(PAUSE_MARKER.len()).position(|it| it == PAUSE_MARKER);
            let (before, rest) = bytes.split_at(marker.unwrap_or(length));
            to_server.write_all(before).await?;
            if marker.is_some() {
                let _ = pause.acquire().await;
                to_server.write_all(rest).await?;
            }
        }
        io::Result::Ok(())
    };
    tokio::select! {
        result = upload => result,
        result = io::copy(&mut from_server, &mut to_client) => result.map(drop),
    }
}

/// To the server, the first writer's slow upload looks the same as the frozen instance.
#[tokio::test(flavor = "multi_thread")]
async fn writer_evicts_a_frozen_instance_but_not_another_writer() {
    let mut db = database(Postgres).await;
    // Only an eviction may end a session.
    db.options.idle_transaction_timeout = HOUR;
    db.options.silence_timeout = HOUR;
    let pause = pause_uploads(&mut db).await;
    let node = with_writers(&db, Policy::Always, 2).await;
    let server = db.server.as_ref().unwrap();
    let stalled_sessions = || {
        let sql = "SELECT pid FROM pg_stat_activity
                   WHERE datname = current_database() AND backend_xid IS NOT NULL
                       AND wait_event_type = 'Client'
                       AND state_change < clock_timestamp() - INTERVAL '1 second'";
        server.psql(&db.name, sql).unwrap()
    };
    let slow = StepCommit { checkpoint: PAUSE_MARKER.to_vec(), ..start(flow_in(0), None) };
    let meanwhile = async {
        until("the upload looks like a stall", async || !stalled_sessions().is_empty()).await;
        let uploading = stalled_sessions();
        // The second writer checks for stalled sessions until this one has been evicted.
        let frozen =
            hold(&db, "SELECT FROM commit_logs WHERE slot = 1 FOR UPDATE", "quorate").await;
        node.commit(starting_in(1)).await;
        assert!(frozen.batch_execute("SELECT 1").await.is_err());
        assert_eq!(stalled_sessions(), uploading, "the first writer was evicted");
        pause.close();
    };
    tokio::join!(node.commit(UnitOfWork::step(slow)), meanwhile);
}

/// A recovery voids logs by their start time, and must not void only a part of a term.
#[tokio::test(flavor = "multi_thread")]
async fn logs_of_one_term_share_their_start_time() {
    let db = database(Postgres).await;
    let node = with_writers(&db, Policy::Always, 3).await;
    let frontier = node.writer.evidence().frontier();
    let starts = Vec::from_iter(frontier.positions().map(|position| position.started));
    assert_eq!(starts, [starts[0]; 3]);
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

#[tokio::test(flavor = "multi_thread")]
async fn message_overtaken_from_its_own_connection_is_acknowledged() {
    let db = database(Sqlite).await;
    let owner = with_writers(&db, SHARED, 1).await;
    let other = join(&owner.store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    let mut end = StreamEnd { number: 1, last: Some(([1; 16], 1)) };
    let messages = vec![Received { is_repeat: false, connection: Some([1; 8]), ..received(1, 2) }];
    let batch = owner.writer.buffer(&messages, &mut end).unwrap();
    other.commit(UnitOfWork::receive(messages)).await;
    owner.writer.wait_until_durable(batch, Instant::now()).await.unwrap();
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
