//! Tests exactly-once delivery through the inbox and outbox.

use quorate_flow::{Envelope, FlowStatus, InboxId, PartitionSet};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::ReceiveOutcome::{Accepted, Duplicate};
use quorate_storage::{
    Engine, InboxHead, InboxMessage, Operation, OutboxHead, Received, RejectionError, StoredBy,
    StreamEnd, UnitOfWork,
};
use rstest::rstest;

use crate::shared_leases::{claiming, join};
use crate::support::*;

fn numbers(page: &[InboxMessage]) -> Vec<u64> {
    page.iter().map(|message| message.id.sequence).collect()
}

/// A unit that deletes the messages that the peer has accepted.
fn settling(up_to: u64) -> UnitOfWork {
    UnitOfWork { settled: vec![(stream(), up_to)], ..UnitOfWork::default() }
}

/// A unit that sends `count` messages.
fn sending(count: u64) -> UnitOfWork {
    UnitOfWork {
        outgoing: (0..count).map(|n| envelope(&them(), n)).collect(),
        ..UnitOfWork::default()
    }
}

/// Inbox pages are limited in bytes, regardless of the requested message count.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn large_messages_are_read_in_small_pages(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    for number in 1..=3 {
        let mut message = received(1, number);
        message.envelope = vec![number as u8; 9_000_000].into();
        node.commit(UnitOfWork::receive(vec![message])).await;
    }
    let first = node.store.inbox(None, 10).await.unwrap();
    assert_eq!(numbers(&first), [1, 2]);
    let rest = node.store.inbox(Some(&inbox(2)), 10).await.unwrap();
    assert_eq!(numbers(&rest), [3]);
    let one = node.store.inbox_message(&inbox(2)).await.unwrap();
    assert_eq!(one.as_deref(), Some(&*first[1].envelope));
    assert_eq!(node.store.inbox_message(&inbox(4)).await.unwrap(), None);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn a_message_is_received_once_and_consumed_once(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    assert_eq!(node.receive(1, &[1, 2]).await, [1, 2].map(accepted));
    // Redeliver both messages, as after a lost acknowledgement, followed by a new one.
    let expected = [Duplicate, Duplicate, accepted(3)];
    assert_eq!(node.receive(1, &[1, 2, 3]).await, expected);

    let consume = |ids: &[u64]| UnitOfWork {
        consumed: ids.iter().map(|n| inbox(*n)).collect(),
        ..UnitOfWork::default()
    };
    node.commit(consume(&[2])).await;
    let left = node.store.inbox(None, 10).await.unwrap();
    assert_eq!(numbers(&left), [1, 3]);
    assert_eq!(&*left[0].envelope, b"1/1");
    let rest = node.store.inbox(Some(&inbox(1)), 10).await.unwrap();
    assert_eq!(rest.len(), 1);

    // Only one committed step can consume a message.
    let mut again = UnitOfWork::step(start(flow(1), None));
    again.steps[0].consumed = vec![inbox(2)];
    let error = node.commit_error(again).await;
    assert!(matches!(*rejection(error), RejectionError::AlreadyConsumed));
    assert!(node.unfinished().await.is_empty());
    let results =
        tokio::join!(node.writer.commit(consume(&[1, 3])), node.writer.commit(consume(&[3])));
    assert!(results.0.is_ok() != results.1.is_ok(), "{results:?}");
    // A consumed message that is delivered once more is still a duplicate.
    assert_eq!(node.receive(1, &[2]).await, [Duplicate]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn sequence_gap_is_rejected(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    // A peer's queue may predate this database, so its first sequence number is arbitrary.
    node.receive(1, &[5]).await;
    let gap = rejection(node.commit_error(receiving(1, &[6, 8])).await);
    let RejectionError::SequenceGap { last, found, .. } = *gap else { panic!("{gap}") };
    assert_eq!((last, found), (6, 8));
    // No part of the rejected unit was stored.
    assert_eq!(node.store.inbox(None, 10).await.unwrap().len(), 1);
    let absurd = node.commit_error(receiving(2, &[u64::MAX])).await;
    assert!(matches!(*rejection(absurd), RejectionError::Database(_)));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn new_epoch_keeps_messages_of_old_epoch(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.receive(1, &[1, 2, 3]).await;
    assert_eq!(node.receive(2, &[1, 2]).await, [4, 5].map(accepted));
    assert_eq!(node.receive(1, &[3]).await, [Duplicate]);
    let messages = node.store.inbox(None, 10).await.unwrap();
    let bodies: Vec<_> = messages.iter().map(|message| &*message.envelope).collect();
    assert_eq!(bodies, ["1/1", "1/2", "1/3", "2/1", "2/2"].map(str::as_bytes));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_sends_leave_no_sequence_gaps(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    assert_eq!(node.queued_after(0).await, 0);
    let units = (0..60).map(|number| {
        let mut unit = UnitOfWork::default();
        let recipients = [them(), notary(), them()];
        unit.outgoing.extend(recipients.map(|to| envelope(&to, number)));
        // Every third unit is rejected and must not use up sequence numbers.
        if number % 3 == 0 {
            unit.steps.push(step(flow(9)));
        }
        unit
    });
    let results = node.commit_concurrently(units.collect()).await;
    let mut seen = Vec::new();
    for mut committed in results.into_iter().flatten() {
        committed.outgoing.retain(|queued| queued.stream == stream());
        let numbers: Vec<u64> = committed.outgoing.iter().map(|q| q.sequence).collect();
        assert_eq!(numbers[1], numbers[0] + 1);
        seen.extend(numbers);
    }
    seen.sort_unstable();
    assert_eq!(seen, (1..=80).collect::<Vec<u64>>());

    node.commit(settling(30)).await;
    node.commit(settling(10)).await;
    let page = node.store.outbox(&stream(), 0, 20).await.unwrap();
    let numbers: Vec<u64> = page.iter().map(|queued| queued.sequence).collect();
    assert_eq!(numbers, (31..=50).collect::<Vec<u64>>());
    assert_eq!(node.queued_after(79).await, 1);
    let peer_queue = async || {
        let peers = node.store.outbox_peers().await.unwrap();
        let mut peers = peers.into_iter();
        peers.find(|peer| peer.peer == them().name).unwrap()
    };
    let before = peer_queue().await;
    assert_eq!((before.queued, before.waiting), (80, 50));
    assert!(before.oldest_at.is_some());
    // Numbering continues after all messages are acknowledged.
    node.commit(settling(u64::MAX)).await;
    let after = peer_queue().await;
    assert_eq!((after.waiting, after.oldest_at), (0, None));
    assert_eq!(node.commit(sending(1)).await.outgoing[0].sequence, 81);
}

/// After a restore, new messages need a new epoch, because their numbers may have been used since
/// the backup. The peer's next message may follow a gap.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn queues_continue_after_restore(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let send = async |count| node.commit(sending(count)).await.outgoing;
    let queued = async || {
        let page = node.store.outbox(&stream(), 0, 10).await.unwrap();
        Vec::from_iter(page.iter().map(|queued| (queued.epoch, queued.sequence)))
    };
    node.start_flow(flow(1)).await;
    let first = send(3).await[0].epoch;
    node.commit(settling(1)).await;
    node.receive(1, &[1]).await;

    node.commit(UnitOfWork::of(Operation::RecordRestore)).await;
    let flows = node.unfinished().await;
    assert_eq!(flows[0].status, FlowStatus::Paused);
    let second = send(1).await[0].epoch;
    assert_ne!(first, second);
    // Queued messages are sent first, with their old epochs and numbers, so that the peer can detect
    // duplicates.
    assert_eq!(queued().await, [(first, 2), (first, 3), (second, 4)]);
    // Restore again before those messages are acknowledged.
    node.commit(UnitOfWork::of(Operation::RecordRestore)).await;
    let third = send(1).await[0].epoch;
    assert!(![first, second].contains(&third));
    assert_eq!(queued().await, [(first, 2), (first, 3), (second, 4), (third, 5)]);
    node.commit(settling(3)).await;
    assert_eq!(queued().await, [(second, 4), (third, 5)]);
    node.commit(settling(4)).await;
    assert_eq!(queued().await, [(third, 5)]);

    // Messages received before the backup are duplicates.
    assert_eq!(node.receive(1, &[1]).await, [Duplicate]);
    assert_eq!(node.receive(1, &[9]).await, [accepted(2)]);
    let gap = rejection(node.commit_error(receiving(1, &[11])).await);
    assert!(matches!(*gap, RejectionError::SequenceGap { last: 9, .. }));

    // The lease generation jumps ahead, so that generations acquired after the backup are not
    // reused.
    let next = take_lease(&node.store, "b").await.generation();
    assert!(next > 1_000_000, "{next}");
}

/// Replacing one message leaves the rest of the queue intact.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn replaced_message_keeps_its_position(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let queued = node.commit(sending(3)).await.outgoing;
    let other = envelope(&them(), 9);
    node.commit(UnitOfWork { replaced: vec![(2, other.clone())], ..UnitOfWork::default() }).await;
    let page = node.store.outbox(&stream(), 0, 10).await.unwrap();
    let bodies: Vec<_> = page.iter().map(|queued| &*queued.envelope).collect();
    let other = other.encode();
    let expected = [&*queued[0].envelope, &*other, &*queued[2].envelope];
    assert_eq!(bodies, expected);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn streams_are_numbered_independently(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.receive(1, &[1, 2]).await;
    node.commit(sending(2)).await;
    // The highest partition is the sign bit of a query's mask.
    let high = PartitionSet::from_bits(1 << 63);
    let mut unit = UnitOfWork::new();
    let sender = us().name;
    let resets = Envelope::resets(&sender, them().name);
    unit.outgoing.extend(resets.filter(|reset| high.contains(reset.partition())));
    let other = unit.outgoing[0].outbound_stream();
    unit.received.push(Received { stream: other.clone(), ..received(1, 1) });
    let committed = node.commit(unit).await;
    let first = InboxId { stream: other.clone(), sequence: 1 };
    assert_eq!(committed.received, [Accepted(first.clone())]);
    assert_eq!(committed.outgoing[0].sequence, 1);

    let settled = vec![(other.clone(), u64::MAX)];
    node.commit(UnitOfWork { consumed: vec![first], settled, ..UnitOfWork::default() }).await;
    let end = StreamEnd { number: 1, last: Some(([1; 16], 1)) };
    let heads = node.store.inbox_heads(high, StoredBy::Anyone).await.unwrap();
    assert_eq!(heads, [InboxHead { stream: other.clone(), end, is_empty: true }]);
    let heads = node.store.outbox_heads(high, StoredBy::Anyone).await.unwrap();
    assert_eq!(heads, [OutboxHead { stream: other, settled: 1, last_sequence: 1 }]);
    assert_eq!(numbers(&node.store.inbox(None, 10).await.unwrap()), [1, 2]);
    assert_eq!(node.queued_after(0).await, 2);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn unexpected_duplicate_is_rejected(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let fresh = |sequence| Received { is_repeat: false, ..received(1, sequence) };
    let committed = node.commit(UnitOfWork::receive(vec![fresh(1)])).await;
    assert_eq!(committed.received, [accepted(1)]);
    let error = rejection(node.commit_error(UnitOfWork::receive(vec![fresh(1), fresh(2)])).await);
    assert!(matches!(*error, RejectionError::UnexpectedDuplicate { found: 1, .. }), "{error}");
    assert_eq!(node.receive(1, &[1, 2]).await, [Duplicate, accepted(2)]);
}

/// Each case lists the stored messages, and then a duplicate, as connection, epoch and sequence number.
#[rstest]
#[case::same_connection(&[(1, 1, 1), (1, 1, 2)], (1, 1, 1), true)]
#[case::start_of_a_later_run(&[(2, 1, 1), (1, 1, 2), (1, 1, 3)], (1, 1, 2), true)]
#[case::other_connection(&[(1, 1, 1)], (2, 1, 1), false)]
#[case::before_the_run(&[(1, 1, 1), (2, 1, 2), (1, 1, 3)], (1, 1, 2), false)]
#[case::former_epoch(&[(2, 1, 1), (1, 2, 1)], (1, 1, 1), false)]
#[case::run_of_a_former_epoch(&[(2, 1, 1), (1, 2, 1), (1, 1, 2)], (1, 1, 1), false)]
#[tokio::test(flavor = "multi_thread")]
async fn duplicate_from_the_connection_of_the_original_is_ignored(
    #[values(Sqlite, Postgres)] engine: Engine,
    #[case] stored: &[(u8, u8, u64)],
    #[case] duplicate: (u8, u8, u64),
    #[case] is_ignored: bool,
) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    let forwarder = join(&store, "b").await;
    let receiving = |(connection, epoch, sequence): (u8, u8, u64)| {
        let connection = Some([connection; 8]);
        let message = Received { is_repeat: false, connection, ..received(epoch, sequence) };
        UnitOfWork::receive(vec![message])
    };
    for message in stored {
        owner.commit(receiving(*message)).await;
    }
    if is_ignored {
        assert_eq!(forwarder.commit(receiving(duplicate)).await.received, [Duplicate]);
    } else {
        let error = rejection(forwarder.commit_error(receiving(duplicate)).await);
        assert!(matches!(*error, RejectionError::UnexpectedDuplicate { .. }), "{error}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn owner_finds_streams_that_others_have_written(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let owner = join(&store, "a").await;
    let other = join(&store, "b").await;
    owner.commit(claiming(PartitionSet::ALL)).await;
    // From the third round on, the writer remembers an outdated row of each stream.
    for (number, (node, expected)) in
        (1..).zip([(&owner, 0), (&other, 1), (&owner, 0), (&other, 1)])
    {
        assert_eq!(node.receive(1, &[number]).await, [accepted(number)]);
        assert_eq!(node.commit(sending(1)).await.outgoing[0].sequence, number);
        let inbound = store.inbox_heads(PartitionSet::ALL, StoredBy::NonOwner).await.unwrap();
        let outbound = store.outbox_heads(PartitionSet::ALL, StoredBy::NonOwner).await.unwrap();
        assert_eq!((inbound.len(), outbound.len()), (expected, expected), "message {number}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn streams_are_followed_by_head_and_page(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut messages: Vec<_> = (1..=300).map(|number| received(1, number)).collect();
    for message in &mut messages[..2] {
        message.envelope = vec![7; 9_000_000].into();
    }
    node.commit(UnitOfWork::receive(messages)).await;
    node.commit(sending(2)).await;
    let store = &node.store;
    let ends = async || {
        let inbound = store.inbox_heads(PartitionSet::ALL, StoredBy::Anyone).await.unwrap();
        let outbound = store.outbox_heads(PartitionSet::ALL, StoredBy::Anyone).await.unwrap();
        assert!(!inbound[0].is_empty);
        assert_eq!(outbound[0].settled, 0);
        (inbound[0].end.number, outbound[0].last_sequence)
    };
    assert_eq!(ends().await, (300, 2));
    node.receive(1, &[301]).await;
    node.commit(sending(1)).await;
    assert_eq!(ends().await, (301, 3));
    // The first page is limited by size, the second by count, and the last by the range.
    for (after, count, end) in [(0, 2, 2), (2, 256, 258), (258, 42, 300)] {
        let page = store.inbox_page(&stream(), after, 300).await.unwrap();
        assert_eq!((page.messages.len(), page.end), (count, end));
    }
}
