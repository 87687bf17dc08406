//! Tests the RPC audit log and the cleanup of expired rows.

use std::time::Duration;

use quorate_ledger::Timestamp;
use quorate_storage::{
    Engine, MAX_CLEANUP_ROWS, ReceiveOutcome, RpcAuditFilter, RpcInvocation, UnitOfWork, migrate,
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

/// Receives these messages of the queue with this epoch.
async fn receive(node: &Node, epoch: u8, numbers: &[u64]) -> Vec<ReceiveOutcome> {
    let messages = numbers.iter().map(|number| received(epoch, *number));
    node.commit(UnitOfWork::receive(messages.collect()))
        .await
        .received
}

/// Removes all queue epochs superseded before `before`. Returns the number of rows removed.
async fn remove_epochs(node: &Node, before: Timestamp) -> u64 {
    let mut removed = 0;
    loop {
        let outdated = node.store.outdated_epochs(before).await.unwrap();
        if outdated.is_empty() {
            return removed;
        }
        removed += node
            .commit(UnitOfWork::cleanup(outdated))
            .await
            .removed_rows;
    }
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn audit_is_filtered_and_paginated(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let started = node.store.now().await.unwrap();
    // Record many calls concurrently. Each is visible once its commit returns.
    let mut calls = tokio::task::JoinSet::new();
    for number in 0..40 {
        let user = if number % 2 == 0 { "even" } else { "odd" };
        let action = if number < 10 {
            "nodeInfo"
        } else {
            "vaultQuery"
        };
        let call = invocation(number, user, action);
        let writer = node.writer.clone();
        calls.spawn(async move { writer.commit(UnitOfWork::rpc_invocation(call)).await });
    }
    while let Some(recorded) = calls.join_next().await {
        recorded.unwrap().unwrap();
    }
    let all = RpcAuditFilter::default();
    let whole = node.store.rpc_audit(&all, None, 1_000).await.unwrap();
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
    let some = node.store.rpc_audit(&some, None, 1_000).await.unwrap();
    assert_eq!(some.len(), 5);
    assert!(some.iter().all(|record| record.username == "odd"));
    let middle = whole[20].recorded_at;
    let before = RpcAuditFilter {
        until: Some(middle),
        ..all.clone()
    };
    let since = RpcAuditFilter {
        from: Some(middle),
        ..all
    };
    let before = node.store.rpc_audit(&before, None, 1_000).await.unwrap();
    let since = node.store.rpc_audit(&since, None, 1_000).await.unwrap();
    assert_eq!([before, since].concat(), whole);
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn expired_audit_records_are_removed_in_batches(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let many = u64::from(MAX_CLEANUP_ROWS) + 10;
    node.commit(UnitOfWork {
        rpc_audit: (0..many).map(|n| invocation(n, "ops", "old")).collect(),
        ..UnitOfWork::default()
    })
    .await;
    let all = RpcAuditFilter::default();
    let last = node.store.rpc_audit(&all, None, 10_000).await.unwrap();
    let boundary = last.last().unwrap().recorded_at + Duration::from_micros(1);
    clock_tick(&node.store).await;
    node.commit(UnitOfWork::rpc_invocation(invocation(0, "ops", "new")))
        .await;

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
    let left = node.store.rpc_audit(&all, None, 10_000).await.unwrap();
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].action, "new");
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn only_superseded_epochs_expire(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    receive(&node, 1, &[1, 2, 3]).await;
    clock_tick(&node.store).await;
    let left = node.store.now().await.unwrap();
    clock_tick(&node.store).await;
    assert_eq!(
        receive(&node, 2, &[1]).await,
        [ReceiveOutcome::Accepted(inbox(4))]
    );
    // The first epoch started before this time, but was superseded after it.
    assert_eq!(remove_epochs(&node, left).await, 0);
    assert_eq!(receive(&node, 1, &[3]).await, [ReceiveOutcome::Duplicate]);

    let future_time = future_time(&node).await;
    assert_eq!(remove_epochs(&node, future_time).await, 1);
    assert_eq!(remove_epochs(&node, future_time).await, 0);
    // The current epoch continues: duplicates are detected and no inbox number is reused.
    assert_eq!(receive(&node, 2, &[1]).await, [ReceiveOutcome::Duplicate]);
    assert_eq!(
        receive(&node, 2, &[2]).await,
        [ReceiveOutcome::Accepted(inbox(5))]
    );
    assert_eq!(
        receive(&node, 3, &[1]).await,
        [ReceiveOutcome::Accepted(inbox(6))]
    );
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn reused_epoch_is_kept(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    receive(&node, 1, &[1]).await;
    receive(&node, 2, &[1, 2]).await;
    let outdated = node
        .store
        .outdated_epochs(future_time(&node).await)
        .await
        .unwrap();
    assert!(!outdated.is_empty());
    // The old epoch is used again between the search and the removal. Its next inbox numbers
    // already belong to the other epoch.
    assert_eq!(
        receive(&node, 1, &[2]).await,
        [ReceiveOutcome::Accepted(inbox(4))]
    );
    let committed = node.commit(UnitOfWork::cleanup(outdated)).await;
    assert_eq!(committed.removed_rows, 0);
    assert_eq!(receive(&node, 1, &[2]).await, [ReceiveOutcome::Duplicate]);
    assert_eq!(remove_epochs(&node, future_time(&node).await).await, 0);
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn undated_epochs_are_dated_before_removal(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    receive(&node, 1, &[1]).await;
    receive(&node, 2, &[1]).await;
    // Simulate rows written by the previous release.
    db.run_sql("UPDATE inbound_marks SET begun_at = NULL").await;
    let before = node.store.now().await.unwrap();
    clock_tick(&node.store).await;
    assert_eq!(remove_epochs(&node, before).await, 0);
    assert_eq!(receive(&node, 1, &[1]).await, [ReceiveOutcome::Duplicate]);
    assert_eq!(remove_epochs(&node, future_time(&node).await).await, 1);
    assert_eq!(receive(&node, 2, &[1]).await, [ReceiveOutcome::Duplicate]);
}

/// Deletions are fenced like any other write.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn fenced_writer_cannot_audit_or_clean_up(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.commit(UnitOfWork::rpc_invocation(invocation(1, "ops", "old")))
        .await;
    let outdated = node.store.outdated_rpc_audit(future_time(&node).await);
    let outdated = outdated.await.unwrap();
    take_lease(&node.store, "b").await;
    let removing = node.writer.commit(UnitOfWork::cleanup(outdated));
    assert!(removing.await.is_err());
    let recording = invocation(2, "ops", "new");
    let recording = node.writer.commit(UnitOfWork::rpc_invocation(recording));
    assert!(recording.await.is_err());
    let all = RpcAuditFilter::default();
    let left = node.store.rpc_audit(&all, None, 10).await.unwrap();
    assert_eq!(left.len(), 1);
    assert_eq!(left[0].action, "old");
}

/// A populated database is migrated from the first schema version to the current one.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn migration_from_v1_keeps_data(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.issue("USD", &[1, 2]).await;
    receive(&node, 1, &[1, 2]).await;
    receive(&node, 2, &[1]).await;
    let (status, vault) = {
        let query = quorate_ledger::vault::VaultQuery::default();
        let vault = node.store.vault_query(&query).await.unwrap();
        (migrate::status(&node.store).await.unwrap(), vault.total)
    };
    assert_eq!(vault, 2);
    // Revert to the first schema version.
    db.run_sql(
        "DROP TABLE rpc_audit; ALTER TABLE inbound_marks DROP COLUMN begun_at; DROP INDEX transactions_in_flight;
         ALTER TABLE outbox DROP COLUMN epoch; ALTER TABLE inbound_marks DROP COLUMN resumes;
         DELETE FROM quorate_migrations WHERE component = 'quorate' AND version > 1",
    )
    .await;
    let error = migrate::check_current(&node.store).await.unwrap_err();
    assert!(error.to_string().contains("quorate 2"), "{error}");
    let script = migrate::dry_run(&node.store).await.unwrap();
    assert!(script.contains("CREATE TABLE rpc_audit"), "{script}");
    assert!(!script.contains("CREATE TABLE vault_states"), "{script}");
    let done = migrate::execute(&node.store).await.unwrap();
    let done: Vec<_> = done
        .iter()
        .map(|m| (m.component.as_str(), m.version))
        .collect();
    assert_eq!(done, [("quorate", 2), ("quorate", 3), ("quorate", 4)]);
    migrate::check_current(&node.store).await.unwrap();
    let names = |all: &[migrate::Migration]| -> Vec<(String, u64)> {
        all.iter()
            .map(|m| (m.component.clone(), m.version))
            .collect()
    };
    let again = migrate::status(&node.store).await.unwrap();
    assert_eq!(names(&again), names(&status));

    // All data is intact and the queues continue.
    assert_eq!(receive(&node, 1, &[2]).await, [ReceiveOutcome::Duplicate]);
    assert_eq!(
        receive(&node, 2, &[1, 2]).await,
        [
            ReceiveOutcome::Duplicate,
            ReceiveOutcome::Accepted(inbox(4))
        ]
    );
    assert_eq!(node.store.inbox(None, 10).await.unwrap().len(), 4);
    let query = quorate_ledger::vault::VaultQuery::default();
    assert_eq!(node.count(&query).await, 2);
    node.issue("USD", &[3]).await;
    node.commit(UnitOfWork::rpc_invocation(invocation(1, "ops", "new")))
        .await;
    assert_eq!(remove_epochs(&node, future_time(&node).await).await, 1);
}

/// An operator runs the dry-run script by hand on a database created at the first schema version.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn dry_run_script_upgrades_v1(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.empty_store().await;
    let script = migrate::dry_run(&store).await.unwrap();
    let (first, rest) = script.split_once("-- quorate 2:").unwrap();
    let (_, applications) = rest.split_once("-- app:").unwrap();
    db.run_sql(&format!("{first}-- app:{applications}")).await;
    db.run_sql("INSERT INTO settings (name, value) VALUES ('kept', 'yes')")
        .await;
    assert!(migrate::check_current(&store).await.is_err());
    let script = migrate::dry_run(&store).await.unwrap();
    db.run_sql(&script).await;
    migrate::check_current(&store).await.unwrap();
    assert_eq!(store.setting("kept").await.unwrap().as_deref(), Some("yes"));
    let node = node(&db).await;
    receive(&node, 1, &[1]).await;
    node.commit(UnitOfWork::rpc_invocation(invocation(1, "ops", "new")))
        .await;
}
