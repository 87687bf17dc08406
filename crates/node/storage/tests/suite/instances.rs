//! Tests what instances share through the database: flow changes, requests and settings.

use std::time::Duration;

use quorate_flow::PartitionSet;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    CommitError, Engine, InstanceRequest, Operation, RejectionError, UnitOfWork,
};
use rstest::rstest;

use crate::support::*;

const HOUR: Duration = Duration::from_secs(3_600);

fn changes(changes: Vec<Vec<u8>>) -> UnitOfWork {
    let mut unit = UnitOfWork::new();
    unit.flow_changes = changes;
    unit
}

async fn delete_outdated(node: &Node, retention: Duration) {
    let outdated = node.store.outdated_flow_changes(retention).await.unwrap();
    node.commit(UnitOfWork::cleanup(outdated)).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn flow_changes_are_ordered_and_bounded(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let read = async |after| node.store.flow_changes(after).await.unwrap();
    let start = read(0).await.after;
    node.commit(changes(vec![vec![1], vec![2]])).await;
    node.commit(changes(vec![vec![3]])).await;
    let page = read(0).await;
    let [(first, _), (second, _)] = page.commits[..] else { panic!("{page:?}") };
    assert!(start < first && first < second, "{page:?}");
    assert_eq!((page.after, page.end, page.latest), (start, second, second));
    assert_eq!(page.commits[0].1, [[1], [2]]);
    assert_eq!(page.commits[1].1, [[3]]);
    assert_eq!(read(first).await.commits, page.commits[1..]);
    let outdated = node.store.outdated_flow_changes(HOUR).await.unwrap();
    assert!(outdated.is_empty());

    // A page ends at its size limit, and the log keeps a limited number of changes.
    node.commit(changes(vec![vec![4; 128]; 40_000])).await;
    node.commit(changes(vec![vec![5]])).await;
    let page = read(start).await;
    assert!(page.commits.iter().map(|(_, changes)| changes.len()).eq([2, 1, 40_000]));
    assert_eq!(page.end, page.commits[2].0);
    let last = page.latest;
    assert_eq!(read(page.end).await.commits, [(last, vec![vec![5]])]);
    delete_outdated(&node, HOUR).await;
    assert_eq!(read(start).await.after, second);
    delete_outdated(&node, Duration::ZERO).await;
    let page = read(start).await;
    assert_eq!((page.after, page.commits.len()), (last, 0));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn restore_skips_the_numbers_of_lost_changes(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.commit(changes(vec![vec![1]])).await;
    let before = node.store.flow_changes(0).await.unwrap().latest;
    clock_tick(&node.store).await;
    node.commit(UnitOfWork::of(Operation::RecordRestore)).await;
    let page = node.store.flow_changes(0).await.unwrap();
    assert!(page.commits.is_empty() && page.after > before, "{page:?}");
    node.commit(changes(vec![vec![2]])).await;
    assert_eq!(node.store.flow_changes(page.after).await.unwrap().commits.len(), 1);
}

/// Distribution records have the same numbers, and those above the latest would not be listed.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn restore_never_lowers_the_numbers(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    // The former server's clock was an hour ahead.
    db.run_sql("UPDATE database_state SET flow_change_offset = flow_change_offset + 3600000000")
        .await;
    let before = node.store.flow_changes(0).await.unwrap().latest;
    node.commit(UnitOfWork::of(Operation::RecordRestore)).await;
    assert!(node.store.flow_changes(0).await.unwrap().latest > before);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn request_is_pending_until_answered_or_expired(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let write = async |request| {
        let mut unit = UnitOfWork::new();
        unit.instance_requests.push(request);
        node.commit(unit).await;
    };
    let ask = |id, timeout| InstanceRequest::Ask {
        id,
        partitions: PartitionSet::ALL,
        body: vec![0],
        timeout,
    };
    let respond =
        |partitions, body| InstanceRequest::Respond { id: [1; 16], partitions, body: vec![body] };
    let pending = async |partitions| node.store.pending_requests(partitions).await.unwrap();
    let high = PartitionSet::from_bits(u64::MAX << 32);
    let low = PartitionSet::ALL.difference(high);
    write(ask([1; 16], HOUR)).await;
    write(ask([2; 16], Duration::ZERO)).await;
    write(respond(high, 1)).await;
    write(respond(high, 2)).await;
    assert_eq!(pending(high).await, []);
    let remaining = pending(PartitionSet::ALL).await;
    assert_eq!((remaining.len(), remaining[0].partitions), (1, low));
    let responses = node.store.responses([1; 16]).await.unwrap();
    assert_eq!(responses, [(high, vec![1])]);
    write(respond(low, 3)).await;
    assert_eq!(pending(PartitionSet::ALL).await, []);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn changed_setting_is_not_overwritten(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let replace = |old: Option<&str>, new: &str| {
        let mut unit = UnitOfWork::setting("colour", Some(new.to_owned()));
        unit.expected_settings = vec![("colour".to_owned(), old.map(str::to_owned))];
        unit
    };
    node.commit(replace(None, "red")).await;
    let error = node.commit_error(replace(None, "green")).await;
    assert!(
        matches!(&error, CommitError::Rejected(reason)
            if matches!(**reason, RejectionError::SettingChanged(_))),
        "{error:?}"
    );
    node.commit(replace(Some("red"), "blue")).await;
    let stored = node.store.setting("colour").await.unwrap();
    assert_eq!(stored.as_deref(), Some("blue"));
}
