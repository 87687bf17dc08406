//! Tests the state that is kept for each inbound stream: its epochs and its witness.

use quorate_flow::Partition;
use quorate_storage::Engine;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::ReceiveOutcome::Duplicate;
use rstest::rstest;

use crate::support::*;

/// A hostile peer starts a new epoch with every message.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_recent_epochs_of_a_stream_are_kept(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut honest = receiving(1, &[1]);
    honest.received[0].stream.peer = notary().name;
    let message = honest.received.clone();
    node.commit(honest).await;
    for epoch in 1..=40 {
        let expected = accepted(epoch.into());
        assert_eq!(node.receive(epoch, &[1]).await, [expected]);
    }
    for epoch in 25..=40 {
        assert_eq!(node.receive(epoch, &[1]).await, [Duplicate]);
    }
    // The older epochs are gone, and inbox numbers are not reused.
    assert_eq!(node.receive(24, &[1]).await, [accepted(41)]);
    let again = quorate_storage::UnitOfWork::receive(message);
    assert_eq!(node.commit(again).await.received, [Duplicate]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn last_witness_of_each_stream_is_kept(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let witnesses = async |peer| node.store.received_from(&peer).await.unwrap().witnesses;
    let cases = [(None, None), (Some(1), Some(1)), (None, Some(1)), (Some(2), Some(2))];
    for (number, (sent, stored)) in (1..).zip(cases) {
        let mut unit = receiving(1, &[number]);
        unit.received[0].witness = sent.map(|byte: u8| vec![byte].into());
        node.commit(unit).await;
        let expected = Vec::from_iter(stored.map(|byte: u8| vec![byte]));
        assert_eq!(witnesses(them().name).await, expected);
    }
    assert!(witnesses(notary().name).await.is_empty());

    // Another instance of the peer must not overwrite the evidence of the first one.
    clock_tick(&node.store).await;
    let mut other = receiving(1, &[1]);
    other.received[0].stream.partition = Partition::new(63).unwrap();
    other.received[0].witness = Some(vec![3_u8].into());
    node.commit(other).await;
    assert_eq!(witnesses(them().name).await, [[3_u8], [2]]);
}
