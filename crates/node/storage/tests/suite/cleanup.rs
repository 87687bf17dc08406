//! Tests the RPC audit log and the cleanup of expired rows.

use std::time::Duration;

use quorate_flow::{FlowOutcome, StepCommit};
use quorate_ledger::Timestamp;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::ReceiveOutcome::Duplicate;
use quorate_storage::{
    Engine, MAX_CLEANUP_ROWS, MAX_ROWS, RpcAuditFilter, RpcAuditRecord, RpcInvocation, UnitOfWork,
};
use rstest::rstest;

use crate::support::*;

fn invocation(number: u64, username: &str, action: &str) -> RpcInvocation {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&number.to_be_bytes());
    RpcInvocation {
        id,
        username: username.into(),
        interface: "test",
        action: action.into(),
        parameters: format!("number: {number}"),
        allowed: !number.is_multiple_of(3),
    }
}

/// Returns a time later than that of any existing row.
async fn future_time(node: &Node) -> Timestamp {
    node.store.now().await.unwrap() + Duration::from_secs(3600)
}

fn auditing(number: u64, username: &str, action: &str) -> UnitOfWork {
    UnitOfWork::rpc_invocation(invocation(number, username, action))
}

async fn audit_log(node: &Node, filter: &RpcAuditFilter) -> Vec<RpcAuditRecord> {
    node.store.rpc_audit(filter, None, MAX_ROWS).await.unwrap()
}

/// Removes all queue epochs superseded before `before`. Returns the number of rows removed.
async fn remove_epochs(node: &Node, before: Timestamp) -> u64 {
    let mut removed = 0;
    loop {
        let outdated = node.store.outdated_epochs(before).await.unwrap();
        if outdated.is_empty() {
            return removed;
        }
        let committed = node.commit(UnitOfWork::cleanup(outdated)).await;
        removed += committed.removed_rows;
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn audit_is_filtered_and_paginated(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let started = node.store.now().await.unwrap();
    // Record many calls concurrently. Each is visible once its commit returns.
    let calls = (0..40).map(|number| {
        let user = if number % 2 == 0 { "even" } else { "odd" };
        match number {
            ..10 => auditing(number, user, "nodeInfo"),
            _ => auditing(number, user, "vaultQuery"),
        }
    });
    for recorded in node.commit_concurrently(calls.collect()).await {
        recorded.unwrap();
    }
    let all = RpcAuditFilter::default();
    let whole = audit_log(&node, &all).await;
    assert_eq!(whole.len(), 40);
    assert!(whole.is_sorted_by_key(|record| (record.recorded_at, record.id)));
    assert!(whole.iter().all(|record| record.recorded_at >= started));
    assert_eq!(whole.iter().filter(|record| !record.allowed).count(), 14);

    let mut pages = Vec::new();
    let mut after = None;
    loop {
        let page = node.store.rpc_audit(&all, after, 7).await.unwrap();
        let Some(last) = page.last() else { break };
        after = Some((last.recorded_at, last.id));
        pages.extend(page);
    }
    assert_eq!(pages, whole);

    let some = RpcAuditFilter {
        username: Some("odd".into()),
        action: Some("nodeInfo".into()),
        ..all.clone()
    };
    let some = audit_log(&node, &some).await;
    assert_eq!(some.len(), 5);
    assert!(some.iter().all(|record| record.username == "odd"));
    let middle = whole[20].recorded_at;
    let before = RpcAuditFilter { until: Some(middle), ..all.clone() };
    let since = RpcAuditFilter { from: Some(middle), ..all };
    let before = audit_log(&node, &before).await;
    let since = audit_log(&node, &since).await;
    assert_eq!([before, since].concat(), whole);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn expired_audit_records_are_removed_in_batches(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let many = u64::from(MAX_CLEANUP_ROWS) + 10;
    node.commit(UnitOfWork {
        rpc_audit: (0..many).map(|n| invocation(n, "ops", "old")).collect(),
        ..UnitOfWork::default()
    })
    .await;
    let all = RpcAuditFilter::default();
    let last = audit_log(&node, &all).await;
    let boundary = last.last().unwrap().recorded_at + Duration::from_micros(1);
    clock_tick(&node.store).await;
    node.commit(auditing(0, "ops", "new")).await;

    let mut removed = Vec::new();
    loop {
        let outdated = node.store.outdated_rpc_audit(boundary).await.unwrap();
        if outdated.is_empty() {
            break;
        }
        let committed = node.commit(UnitOfWork::cleanup(outdated)).await;
        removed.push(committed.removed_rows);
    }
    assert_eq!(removed, [u64::from(MAX_CLEANUP_ROWS), 10]);
    let left = audit_log(&node, &all).await;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].action, "new");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_old_flows_with_a_known_outcome_expire(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let begin = |number: u64| start(flow(number), Some(&format!("id-{number}")));
    let finish = |number: u64, outcome| StepCommit { outcome: Some(outcome), ..step(flow(number)) };
    let running = 1;
    let unknown = 2;
    let recent = 3;
    let killed = 4;
    let failed = 5;
    let completed = 6..6 + u64::from(MAX_CLEANUP_ROWS);
    let starts = steps((running..completed.end).map(begin).collect());
    node.commit(starts).await;
    let mut ends = vec![
        finish(unknown, FlowOutcome::unknown("restored", b"")),
        finish(killed, FlowOutcome::Killed),
        finish(failed, FlowOutcome::Failed { error: "{}".into() }),
    ];
    ends.extend(completed.map(|number| end(flow(number), "1")));
    node.commit(steps(ends)).await;
    clock_tick(&node.store).await;
    let cutoff = node.store.now().await.unwrap();
    // The period counts from the end of a flow, not from its start.
    node.commit(UnitOfWork::step(end(flow(recent), "1"))).await;

    for expected in [u64::from(MAX_CLEANUP_ROWS), 2] {
        let outdated = node.store.outdated_flows(cutoff).await.unwrap();
        let committed = node.commit(UnitOfWork::cleanup(outdated)).await;
        assert_eq!(committed.removed_rows, expected);
    }
    assert!(node.store.outdated_flows(cutoff).await.unwrap().is_empty());
    for kept in [running, unknown, recent] {
        assert!(node.store.flow(flow(kept)).await.unwrap().is_some());
    }
    // An expired client id is free again.
    node.commit(UnitOfWork::step(start(flow(0), Some("id-6")))).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_superseded_epochs_expire(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.receive(1, &[1, 2, 3]).await;
    clock_tick(&node.store).await;
    let left = node.store.now().await.unwrap();
    clock_tick(&node.store).await;
    assert_eq!(node.receive(2, &[1]).await, [accepted(4)]);
    // The first epoch started before this time, but was superseded after it.
    assert_eq!(remove_epochs(&node, left).await, 0);
    assert_eq!(node.receive(1, &[3]).await, [Duplicate]);

    let future_time = future_time(&node).await;
    assert_eq!(remove_epochs(&node, future_time).await, 1);
    assert_eq!(remove_epochs(&node, future_time).await, 0);
    // The current epoch continues: duplicates are detected and no inbox number is reused.
    assert_eq!(node.receive(2, &[1]).await, [Duplicate]);
    assert_eq!(node.receive(2, &[2]).await, [accepted(5)]);
    assert_eq!(node.receive(3, &[1]).await, [accepted(6)]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn new_epoch_neither_renews_nor_revives_older_ones(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    node.receive(1, &[1]).await;
    node.receive(2, &[1]).await;
    clock_tick(&node.store).await;
    let cutoff = node.store.now().await.unwrap();
    node.receive(3, &[1]).await;
    assert_eq!(remove_epochs(&node, cutoff).await, 1);
    node.receive(4, &[1]).await;
    assert_eq!(remove_epochs(&node, future_time(&node).await).await, 2);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn reused_epoch_is_kept(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.receive(1, &[1]).await;
    node.receive(2, &[1, 2]).await;
    let outdated = node.store.outdated_epochs(future_time(&node).await);
    let outdated = outdated.await.unwrap();
    assert!(!outdated.is_empty());
    // The old epoch is used again between the search and the removal.
    assert_eq!(node.receive(1, &[2]).await, [accepted(4)]);
    let committed = node.commit(UnitOfWork::cleanup(outdated)).await;
    assert_eq!(committed.removed_rows, 0);
    assert_eq!(node.receive(1, &[2]).await, [Duplicate]);
    // The other epoch is now the superseded one.
    assert_eq!(remove_epochs(&node, future_time(&node).await).await, 1);
    let stored = node.store.received_from(&them().name).await.unwrap();
    assert_eq!(stored.last, [(stream().partition, [1; 16], 2)]);
}

/// Deletions are fenced like any other write.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn fenced_writer_cannot_audit_or_clean_up(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.commit(auditing(1, "ops", "old")).await;
    let outdated = node.store.outdated_rpc_audit(future_time(&node).await);
    let outdated = outdated.await.unwrap();
    take_lease(&node.store, "b").await;
    node.commit_error(UnitOfWork::cleanup(outdated)).await;
    node.commit_error(auditing(2, "ops", "new")).await;
    let left = audit_log(&node, &RpcAuditFilter::default()).await;
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].action, "old");
}
