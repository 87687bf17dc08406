//! Tests the staging area of backchain transfers, and the read of ancestors.

use quorate_flow::{
    Audience, Direction, Distribution, StagedWrites, StatesToRecord, StepCommit, TransferId,
    TransferStatus,
};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, MAX_CLEANUP_ROWS, UnitOfWork};
use rstest::rstest;

use crate::support::*;

fn id(number: u8) -> TransferId {
    TransferId([number; 16])
}

/// Returns writes that set the first `count` keys to `value`.
fn writes(number: u8, status: TransferStatus, count: u32, value: u8) -> StagedWrites {
    let entry = |key: u32| (key.to_be_bytes().to_vec(), vec![value]);
    StagedWrites {
        transfer: id(number),
        peer: them().name,
        status,
        entries: (0..count).map(entry).collect(),
    }
}

/// Commits the writes in a step of the flow that has the transfer's number.
async fn stage(node: &Node, staged: StagedWrites) {
    let owner = flow(staged.transfer.0[0].into());
    let staged = Some(staged);
    node.commit(UnitOfWork::step(StepCommit { staged, ..step(owner) })).await;
}

/// Deletes the data of finished transfers, and returns the number of rows of each commit.
async fn sweep(node: &Node) -> Vec<u64> {
    let mut removed = Vec::new();
    loop {
        let outdated = node.store.outdated_staging().await.unwrap();
        if outdated.is_empty() {
            return removed;
        }
        removed.push(node.commit(UnitOfWork::cleanup(outdated)).await.removed_rows);
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn staged_data_counts_against_its_peer_until_it_is_swept(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    use TransferStatus::{Finished, Receiving, Sending};
    let node = new_node(engine).await;
    let all = [
        writes(1, Receiving, MAX_CLEANUP_ROWS + 1, 1),
        writes(2, Sending, 1, 2),
        writes(3, Receiving, 1, 3),
        writes(4, Receiving, 1, 4),
    ];
    for (staged, number) in all.iter().zip(1..) {
        node.start_flow(flow(number)).await;
        stage(&node, staged.clone()).await;
    }
    let replaced = writes(4, Receiving, 1, 9);
    stage(&node, replaced.clone()).await;
    let found = node.store.staged(id(4), vec![vec![0; 4], vec![0, 0, 0, 1]]);
    assert_eq!(found.await.unwrap(), replaced.entries);
    let usage = async |transfer| {
        let usage = node.store.staging_usage(&them().name, transfer).await;
        usage.map(|it| (it.bytes, it.ahead)).unwrap()
    };
    let total = all.iter().map(StagedWrites::size).sum::<u64>() + replaced.size();
    assert_eq!(usage(None).await, (total, 0));
    assert_eq!(usage(Some(id(4))).await, (total, 2));
    let other = node.store.staging_usage(&us().name, None).await;
    assert_eq!(other.unwrap().bytes, 0);
    assert!(sweep(&node).await.is_empty());

    node.commit(UnitOfWork::step(end(flow(1), "null"))).await;
    stage(&node, writes(3, Finished, 0, 0)).await;
    assert_eq!(usage(Some(id(4))).await, (total, 0));
    assert_eq!(sweep(&node).await, [u64::from(MAX_CLEANUP_ROWS), 2, 2]);
    assert_eq!(usage(None).await, (3 * replaced.size(), 0));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn read_of_ancestors_skips_what_the_peer_has_and_what_is_large(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let small = node.issue("GBP", &[1]).await;
    let large = node.issue("GBP", &[1, 2, 3]).await;
    let mut unit = UnitOfWork::new();
    unit.distributions.push(Distribution {
        tx: small.id(),
        peer: Audience::Node(them().name),
        direction: Direction::Received,
        visibility: StatesToRecord::None,
        client_tag: None,
    });
    node.commit(unit).await;
    let ids = [small.id(), large.id()];
    let limit = small.encoded_len() as u32;
    let found = node.store.small_transactions(&ids, 0, limit, None).await;
    let expected = [(small.id(), Some(small)), (large.id(), None)];
    assert_eq!(found.unwrap(), expected.into());
    let peer = them().name;
    let found = node.store.small_transactions(&ids, 0, limit, Some(&peer));
    assert_eq!(found.await.unwrap(), [(large.id(), None)].into());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn read_of_sizes_loads_only_small_transactions(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let small = node.issue("GBP", &[1]).await;
    let large = node.issue("GBP", &[1, 2, 3]).await;
    let missing = transaction(&[], [coin(1, "GBP", &us())]);
    let ids = [small.id(), large.id(), missing.id()];
    let read = node.store.sizes_and_small_transactions(&ids, small.encoded_len() as u32);
    let sizes = [&small, &large].map(|it| {
        (
            it.id(),
            quorate_storage::TransactionSummary {
                bytes: it.encoded_len() as u64,
                is_hidden: false,
            },
        )
    });
    assert_eq!(read.await.unwrap(), (sizes.into(), vec![small]));
}

/// The query depends on the position of the first input in the encoding of a transaction.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn read_of_ancestors_follows_first_inputs(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut chain = vec![node.issue("GBP", &[1]).await];
    for _ in 0..3 {
        let input = output(chain.last().unwrap(), 0);
        chain.push(transaction(&[input], [coin(1, "GBP", &us())]));
        node.record(chain.last().unwrap()).await;
    }
    // SQLite takes four ids in one statement. Only the last is stored.
    let mut newest = [(); 4].map(|()| transaction(&[], [coin(1, "GBP", &us())]).id());
    newest[3] = chain[3].id();
    for (depth, oldest) in [(0, 3), (2, 1), (9, 0)] {
        let found = node.store.small_transactions(&newest, depth, 10_000, None);
        let expected = chain[oldest..].iter().map(|it| (it.id(), Some(it.clone())));
        assert_eq!(found.await.unwrap(), expected.collect());
    }
}
