//! Tests the queue writes that join other commits: buffered messages and settlements.

use std::time::Duration;

use futures::FutureExt;
use quorate_flow::{InboxId, PartitionSet, StreamId};
use quorate_identity::X500Name;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::ReceiveOutcome::Duplicate;
use quorate_storage::{
    BufferedBatch, CommitError, Engine, Received, RejectionError, StreamEnd, UnitOfWork,
};
use quorate_testkit::poll::until;
use rstest::rstest;
use tokio::task::unconstrained;
use tokio::time::Instant;

use crate::outage::{accept_writes, terminate_updates_of_settings};
use crate::shared_leases::{claiming, join, releasing};
use crate::support::*;

/// The end of a stream whose message with this inbox number has this epoch and sequence number.
fn end_at(number: u64, epoch: u8, sequence: u64) -> StreamEnd {
    StreamEnd { number, last: Some(([epoch; 16], sequence)) }
}

/// The end of a stream of epoch 1, whose inbox numbers equal their sequence numbers.
fn after(number: u64) -> StreamEnd {
    end_at(number, 1, number)
}

/// Buffers messages of epoch 1, whose inbox numbers equal their sequence numbers.
fn buffer(node: &Node, numbers: &[u64]) -> Option<BufferedBatch> {
    let messages = receiving(1, numbers).received;
    node.writer.buffer(&messages, &mut after(numbers[0] - 1))
}

fn witnessed(sequence: u64) -> Received {
    Received { witness: Some(b"witness".as_slice().into()), ..received(1, sequence) }
}

async fn witnesses(node: &Node) -> Vec<Vec<u8>> {
    node.store.received_from(&them().name).await.unwrap().witnesses
}

fn consuming(numbers: &[u64]) -> UnitOfWork {
    UnitOfWork {
        consumed: numbers.iter().map(|number| inbox(*number)).collect(),
        ..UnitOfWork::default()
    }
}

async fn stored(node: &Node) -> Vec<u64> {
    let messages = node.store.inbox(None, 1_000).await.unwrap();
    messages.iter().map(|message| message.id.sequence).collect()
}

/// Returns the number of the writer's last commit.
fn commits(node: &Node) -> u64 {
    node.position().commit
}

fn never() -> Instant {
    Instant::now() + Duration::from_secs(3_600)
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn consumed_message_needs_no_commit_and_no_row(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.receive(1, &[1]).await;
    // A row for message 3 would violate this index.
    let index = "CREATE UNIQUE INDEX no_row ON inbox (peer) WHERE sequence IN (1, 3)";
    db.run_sql(index).await;
    let before = commits(&node);
    let mut end = after(1);
    let first = node.writer.buffer(&[2, 3].map(witnessed), &mut end).unwrap();
    assert_eq!(end, after(3));
    let second = buffer(&node, &[4]).unwrap();
    let envelope = node.writer.buffered_message(&inbox(2)).unwrap();
    assert_eq!(&*envelope, b"1/2");

    node.commit(consuming(&[3])).await;
    let durable = node.writer.wait_until_durable(first, never());
    durable.await.unwrap();
    assert_eq!(commits(&node), before + 1);
    // The earlier message is stored, and the later one stays in the buffer.
    assert_eq!(stored(&node).await, [1, 2]);
    assert_eq!(node.writer.buffered_message(&inbox(2)), None);
    assert_eq!(witnesses(&node).await, [b"witness"]);

    let expired = node.writer.wait_until_durable(second, Instant::now());
    expired.await.unwrap();
    assert_eq!(stored(&node).await, [1, 2, 4]);
    assert_eq!(node.receive(1, &[3, 4]).await, [Duplicate, Duplicate]);
    let again = rejection(node.commit_error(consuming(&[3])).await);
    assert!(matches!(*again, RejectionError::AlreadyConsumed));
}

/// The units carry overlapping messages, and the batch is bisected.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn competing_units_consume_each_message_once(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.receive(1, &[1]).await;
    let numbers: Vec<u64> = (2..=9).collect();
    let batch = buffer(&node, &numbers).unwrap();
    let mut invalid = consuming(&[9]);
    invalid.steps.push(step(flow(1)));
    node.commit_error(invalid).await;
    assert_eq!(stored(&node).await, [1]);

    let twice = numbers.iter().rev().chain(&numbers);
    let units = twice.map(|number| consuming(&[*number])).collect();
    let results = node.commit_concurrently(units).await;
    for (one, other) in results[..8].iter().rev().zip(&results[8..]) {
        assert!(one.is_ok() != other.is_ok(), "{results:?}");
    }
    let durable = node.writer.wait_until_durable(batch, never());
    durable.await.unwrap();
    assert_eq!(stored(&node).await, [1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_next_messages_are_buffered() {
    let node = new_node(Sqlite).await;
    let second = [received(1, 2)];
    // Another instance may have stored the first message.
    assert!(node.writer.buffer(&second, &mut StreamEnd::default()).is_none());
    node.writer.buffer(&[received(1, 1)], &mut StreamEnd::default()).unwrap();
    let mut unknown = StreamEnd { number: 1, last: None };
    assert!(node.writer.buffer(&second, &mut unknown).is_none());
    buffer(&node, &[2]).unwrap();
    let mut large = received(1, 3);
    large.envelope = vec![0; 9_000_000].into();
    for (messages, last) in [
        (vec![received(1, 2)], 1),
        (vec![received(1, 2), received(1, 3)], 2),
        (vec![received(1, 4)], 2),
        (vec![received(1, 3), received(1, 5)], 2),
        (vec![received(2, 3)], 2),
        (vec![received(1, 3)], 1),
        ((3..300).map(|number| received(1, number)).collect(), 2),
        (vec![large], 2),
    ] {
        let mut end = after(last);
        assert!(node.writer.buffer(&messages, &mut end).is_none());
        assert_eq!(end, after(last));
    }
    // A resent message is a duplicate of the buffered one.
    assert_eq!(node.receive(1, &[2, 3]).await, [Duplicate, accepted(3)]);
    buffer(&node, &[4]).unwrap();
    // A new epoch follows the buffered messages of the old one.
    assert_eq!(node.receive(2, &[1]).await, [accepted(5)]);
    let mut end = end_at(5, 2, 1);
    assert!(node.writer.buffer(&[received(1, 5)], &mut end).is_none());
    node.writer.buffer(&[received(2, 2)], &mut end).unwrap();
    node.commit(consuming(&[6])).await;
    assert_eq!(stored(&node).await, [1, 2, 3, 4, 5]);

    // The next sequence number would not fit in its column.
    let last = i64::MAX.cast_unsigned();
    assert_eq!(node.receive(3, &[last]).await, [accepted(7)]);
    let next = [received(3, last + 1)];
    assert!(node.writer.buffer(&next, &mut end_at(7, 3, last)).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_peer_cannot_fill_the_buffer() {
    let node = new_node(Sqlite).await;
    let buffer_mebibyte = |sequence: u64| {
        let mut message = received(1, sequence);
        message.envelope = vec![0; 1024 * 1024].into();
        node.writer.buffer(&[message], &mut after(sequence - 1))
    };
    node.receive(1, &[1]).await;
    buffer_mebibyte(2).unwrap();
    buffer_mebibyte(3).unwrap();
    assert!(buffer_mebibyte(4).is_none());

    let mut others = [received(1, 1), received(1, 2)];
    for message in &mut others {
        message.stream.peer = notary().name;
    }
    node.commit(UnitOfWork::receive(others[..1].to_vec())).await;
    node.writer.buffer(&others[1..], &mut after(1)).unwrap();

    node.commit(consuming(&[2])).await;
    buffer_mebibyte(4).unwrap();
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn owner_buffers_until_it_releases(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = join(&db.store().await, "a").await;
    let partition = PartitionSet::from_iter([stream().partition]);
    node.receive(1, &[1]).await;
    assert!(buffer(&node, &[2]).is_none());
    node.commit(claiming(PartitionSet::ALL)).await;
    let batch = buffer(&node, &[2, 3]).unwrap();
    node.commit(releasing(PartitionSet::ALL.difference(partition))).await;
    assert_eq!(stored(&node).await, [1]);

    node.commit(releasing(partition)).await;
    assert_eq!(stored(&node).await, [1, 2, 3]);
    node.writer.wait_until_durable(batch, never()).await.unwrap();
    assert!(buffer(&node, &[4]).is_none());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn other_instance_may_store_a_buffered_message(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    let other = join(&store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    buffer(&owner, &[2, 3]).unwrap();
    assert_eq!(other.receive(1, &[2]).await, [accepted(2)]);
    owner.commit(consuming(&[2, 3])).await;
    assert_eq!(stored(&owner).await, [1]);
    assert_eq!(other.receive(1, &[3, 4]).await, [Duplicate, accepted(4)]);
}

/// A restored peer starts a new epoch with a reset, which must not be lost.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn buffered_message_does_not_displace_a_new_epoch(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    let other = join(&store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    assert!(owner.writer.buffer(&[received(1, 1)], &mut StreamEnd::default()).is_none());
    owner.receive(1, &[1]).await;
    buffer(&owner, &[2, 3, 4]).unwrap();
    let reset = 2 + (1 << 24);
    assert_eq!(other.receive(2, &[2]).await, [accepted(reset)]);
    // Both units carry message 2, and the second must not store it again.
    tokio::join!(owner.commit(consuming(&[2])), owner.commit(consuming(&[4])));
    assert_eq!(stored(&owner).await, [1, 3, reset]);
    let heads = store.inbox_heads(PartitionSet::ALL, quorate_storage::StoredBy::NonOwner).await;
    assert_eq!(heads.unwrap().len(), 1, "the owner finds the reset");
    assert_eq!(other.receive(1, &[4]).await, [Duplicate]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn message_that_has_two_numbers_keeps_the_owners(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    let other = join(&store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    buffer(&owner, &[2, 3]).unwrap();
    let reset = 2 + (1 << 24);
    let second = reset + 1 + (1 << 24);
    assert_eq!(other.receive(2, &[2]).await, [accepted(reset)]);
    assert_eq!(other.receive(1, &[2, 3, 4]).await, [0, 1, 2].map(|n| accepted(second + n)));
    owner.commit(consuming(&[3])).await;
    assert_eq!(stored(&owner).await, [1, 2, reset, second + 2]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn overtaken_message_is_stored_after_a_commit_in_doubt_has_failed(
    #[values(false, true)] is_resent: bool,
) {
    let mut db = database(Postgres).await;
    db.options.group_commit.retry_timeout = Duration::from_millis(200);
    db.options.group_commit.reconnect_timeout = Duration::from_millis(200);
    let owner = join(&db.store().await, "a").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    owner.set("a", "1").await;
    buffer(&owner, &[2]).unwrap();
    terminate_updates_of_settings(&db, "DEFERRED").await;
    let unit =
        UnitOfWork { consumed: vec![inbox(2)], ..UnitOfWork::setting("a", Some("2".into())) };
    assert!(matches!(owner.commit_error(unit).await, CommitError::Unknown(_)));
    accept_writes(&db).await;

    let other = join(&db.store().await, "b").await;
    other.receive(2, &[1]).await;
    if is_resent {
        other.receive(1, &[2]).await;
    }
    until("the buffered message is committed", async || {
        owner.writer.store_buffered_from(&them().name).await.is_ok()
    })
    .await;
    assert_eq!(stored(&other).await, [1, 2, 2 + (1 << 24)]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn consumed_message_does_not_return_when_its_epoch_is_forgotten(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    owner.receive(1, &[1]).await;
    buffer(&owner, &[2]).unwrap();
    // Nobody waits for this commit, so the message stays buffered.
    drop(unconstrained(owner.writer.commit(consuming(&[2]))).now_or_never());
    owner.commit(consuming(&[1])).await;
    assert!(owner.writer.buffered_message(&inbox(2)).is_some());
    let other = join(&store, "b").await;
    for epoch in 2..=17 {
        other.receive(epoch, &[1]).await;
    }
    // The unit that receives this duplicate also carries the buffered message.
    assert_eq!(owner.receive(17, &[1]).await, [Duplicate]);
    assert!(!stored(&owner).await.contains(&2));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn successor_receives_a_buffered_message_again(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let old = node(&db).await;
    old.receive(1, &[1]).await;
    let batch = buffer(&old, &[2]).unwrap();
    let new = start_writer(db.store().await, "b").await;
    assert_eq!(new.receive(1, &[2]).await, [accepted(2)]);
    assert!(is_fenced(&old.commit_error(consuming(&[2])).await));
    let durable = old.writer.wait_until_durable(batch, Instant::now());
    assert!(is_fenced(&durable.await.unwrap_err()));
    assert_eq!(stored(&new).await, [1, 2]);
}

/// The database transaction does not rely on the writer's memory.
#[tokio::test(flavor = "multi_thread")]
async fn message_that_contradicts_the_sequence_numbers_has_no_effect() {
    for (change, is_duplicate) in [
        ("UPDATE inbound_streams SET last_number = 1", false),
        ("UPDATE inbound_streams SET last_number = 7", true),
        ("UPDATE inbound_streams SET last_number = 3, sequence = 3", true),
    ] {
        let db = database(Sqlite).await;
        let node = node(&db).await;
        node.receive(1, &[1, 2]).await;
        db.run_sql(change).await;
        buffer(&node, &[3]).unwrap();
        let mut unit = start_and_send(1);
        unit.consumed.push(inbox(3));
        match &*rejection(node.commit_error(unit).await) {
            RejectionError::AlreadyConsumed => assert!(is_duplicate),
            RejectionError::Mispredicted { .. } => assert!(!is_duplicate),
            other => panic!("{other}"),
        }
        assert!(node.unfinished().await.is_empty());
        assert_eq!(node.queued_after(0).await, 0);
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn settlements_join_the_next_commit(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    for number in 1..=3 {
        node.commit(start_and_send(number)).await;
    }
    let before = commits(&node);
    node.writer.settle_later(&stream(), 2);
    node.writer.settle_later(&stream(), 1);
    node.set("name", "value").await;
    node.writer.flush_settlements().await.unwrap();
    assert_eq!(node.queued_after(0).await, 1);
    assert_eq!(commits(&node), before + 1);

    node.writer.settle_later(&stream(), 3);
    node.commit_error(UnitOfWork::step(step(flow(9)))).await;
    node.writer.flush_settlements().await.unwrap();
    assert_eq!(node.queued_after(0).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_may_have_256_buffered_messages() {
    let node = new_node(Sqlite).await;
    node.receive(1, &[1]).await;
    for (numbers, fits) in [(2..202, true), (202..259, false), (202..258, true), (258..259, false)]
    {
        let numbers = Vec::from_iter(numbers);
        assert_eq!(buffer(&node, &numbers).is_some(), fits, "{numbers:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn buffer_holds_two_mebibytes_per_peer_and_eight_in_total() {
    const MEBIBYTE: usize = 1024 * 1024;
    let node = new_node(Sqlite).await;
    let stream_of = |peer: u8| StreamId {
        peer: X500Name::new(&format!("Peer{peer}"), "Osaka", "JP").unwrap(),
        ..stream()
    };
    let message = |peer, sequence, bytes| Received {
        stream: stream_of(peer),
        envelope: vec![0; bytes].into(),
        ..received(1, sequence)
    };
    let fits = |peer, sequence: u64, bytes| {
        node.writer.buffer(&[message(peer, sequence, bytes)], &mut after(sequence - 1)).is_some()
    };
    let consume = async |peer, sequence| {
        let consumed = vec![InboxId { stream: stream_of(peer), sequence }];
        node.commit(UnitOfWork { consumed, ..UnitOfWork::default() }).await;
    };
    node.commit(UnitOfWork::receive((0..5).map(|peer| message(peer, 1, 1)).collect())).await;
    assert!(!fits(0, 2, 2 * MEBIBYTE + 1));
    assert!(fits(0, 2, MEBIBYTE) && fits(0, 3, MEBIBYTE));
    consume(0, 2).await;
    assert!(!fits(0, 4, MEBIBYTE + 1) && fits(0, 4, MEBIBYTE));

    assert!((1..4).all(|peer| fits(peer, 2, 2 * MEBIBYTE)));
    assert!(!fits(4, 2, 1));
    consume(0, 3).await;
    assert!(!fits(4, 2, MEBIBYTE + 1) && fits(4, 2, MEBIBYTE));
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_is_durable_only_with_its_last_message() {
    let node = new_node(Sqlite).await;
    node.receive(1, &[1]).await;
    let batch = node.writer.buffer(&[2, 3].map(witnessed), &mut after(1)).unwrap();
    // The witness is stored only with a message of its batch.
    node.commit(consuming(&[1])).await;
    assert!(witnesses(&node).await.is_empty());
    node.commit(consuming(&[2])).await;
    node.writer.wait_until_durable(batch, Instant::now()).await.unwrap();
    assert_eq!(stored(&node).await, [3]);
}

/// Such a message would be acknowledged without being stored.
#[tokio::test(flavor = "multi_thread")]
async fn reused_number_does_not_make_a_message_durable() {
    let db = database(Sqlite).await;
    let node = node(&db).await;
    node.receive(1, &[1]).await;
    for number in [2, 3] {
        buffer(&node, &[number]).unwrap();
        node.commit(consuming(&[number])).await;
    }
    db.run_sql("UPDATE inbound_streams SET last_number = 1").await;
    assert_eq!(node.receive(2, &[1]).await, [accepted(2)]);
    let batch = node.writer.buffer(&[received(2, 2)], &mut end_at(2, 2, 1)).unwrap();
    node.writer.wait_until_durable(batch, Instant::now()).await.unwrap();
    assert_eq!(stored(&node).await, [1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn settlements_join_a_commit_at_most_every_100_ms() {
    let node = new_node(Sqlite).await;
    for number in 1..=2 {
        node.commit(start_and_send(number)).await;
    }
    assert_eq!(node.writer.settled_at(), None);
    let settle = async |up_to: u64| {
        node.writer.settle_later(&stream(), up_to);
        until("a commit carries the settlement", async || {
            node.commit(UnitOfWork::new()).await;
            node.queued_after(0).await as u64 == 2 - up_to
        })
        .await;
        node.writer.settled_at().unwrap()
    };
    let first = settle(1).await;
    assert!(settle(2).await - first >= Duration::from_millis(100));
}
