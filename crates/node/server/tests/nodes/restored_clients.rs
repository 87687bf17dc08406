//! Tests that vault cursors and client ids do not change their meaning when a database is restored.

use std::time::Duration;

use quorate_node::acknowledge;
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_rpc::api::{ClientId, VaultCursor};
use quorate_rpc::{Client, ErrorCode, Options, Password, TrackFrom};
use quorate_testkit::proxy::Proxy;
use quorate_testkit::{assert_contains, directory};
use rstest::rstest;
use serde_json::json;
use tempfile::TempDir;

use crate::ledger_recovery::recover;
use crate::world::*;

/// Copies the directory of PartyA, which must be stopped.
fn back_up(world: &TestNetwork) -> TempDir {
    let backup = tempfile::tempdir().unwrap();
    directory::copy(&world.directory("PartyA"), backup.path()).unwrap();
    backup
}

fn put_back(world: &TestNetwork, backup: &TempDir) {
    let directory = world.directory("PartyA");
    std::fs::remove_dir_all(&directory).unwrap();
    directory::copy(backup.path(), &directory).unwrap();
}

/// Restores PartyA without recovering anything from its peers, and starts it.
async fn restore(world: &TestNetwork, backup: &TempDir) -> ActiveNode {
    put_back(world, backup);
    let marked = quorate_node::mark_restored(world.node_options("PartyA"));
    marked.await.unwrap();
    world.start("PartyA").await
}

#[tokio::test(flavor = "multi_thread")]
async fn cursor_from_before_a_restore_is_rejected() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [mut a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "1").await;
    a.stop().await;
    let backup = back_up(&world);
    a = world.start("PartyA").await;
    // The second round restores the same backup again.
    for _ in 0..2 {
        let client = a.client().await;
        let mut tracker = client.vault_track(TrackFrom::Now).await.unwrap();
        issue(&client, "2").await;
        let stale = tracker.next().await.unwrap().cursor;
        a.stop().await;
        a = restore(&world, &backup).await;
        // The restored vault overtakes the position of the cursor.
        let client = a.client().await;
        let unseen = issue(&client, "3").await;
        issue(&client, "4").await;

        let resumed = tracker.next().await.unwrap_err();
        assert_contains(&resumed, "query the vault again");
        let opened = client.vault_track(TrackFrom::Cursor(stale)).await;
        for error in [resumed, opened.unwrap_err()] {
            assert_eq!(error.code(), Some(ErrorCode::StaleCursor));
        }
        let poll = async |cursor: VaultCursor| {
            let path = format!("/api/v1/vault/updates?cursor={cursor}");
            let web = a.addresses.web.unwrap();
            http(web, "GET", &path, Some("admin:secret"), "").await
        };
        let (status, body) = poll(stale).await;
        assert_eq!(status, 410, "{body}");
        assert_contains(&body, "STALE_CURSOR");

        let from_start = client.vault_track(TrackFrom::Cursor(VaultCursor::START));
        let first = from_start.await.unwrap().next().await.unwrap().cursor;
        let (status, body) = poll(first).await;
        assert_eq!(status, 200, "{body}");
        assert_contains(&body, &unseen.to_string());
        // Positions have gaps, and each commit reserves millions of them.
        for position in [first.position + (1 << 40), u64::MAX] {
            let (status, body) = poll(VaultCursor::new(first.incarnation, position)).await;
            assert_eq!(status, 410, "{body}");
            assert_contains(&body, "after this node's latest vault update");
        }
    }
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_across_a_restore_does_not_run_the_flow_again() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let start = async |client: &Client, id: &str| {
        let arguments = json!({ "text": id });
        let id = ClientId::new(id).unwrap();
        let flow = client.start_flow_with_client_id(id, "test.Notify", arguments);
        flow.await?.result(TIMEOUT).await
    };
    let a = world.start("PartyA").await;
    let kept = start(&a.client().await, "kept").await.unwrap();
    a.stop().await;
    let backup = back_up(&world);
    let a = world.start("PartyA").await;
    start(&a.client().await, "lost").await.unwrap();

    // This client sends both requests again, and gets no response before the restore.
    let proxy = Proxy::start(a.addresses.rpc.unwrap().port()).unwrap();
    let address = format!("127.0.0.1:{}", proxy.port());
    let mut options = Options::new([address], "admin", Password::new("secret"));
    options.backoff_max = Duration::from_millis(100);
    options.call_timeout = TIMEOUT;
    let client = Client::connect(options).await.unwrap();
    proxy.silence();
    let mut retried =
        Box::pin(async { tokio::join!(start(&client, "kept"), start(&client, "lost")) });
    assert!(futures::FutureExt::now_or_never(retried.as_mut()).is_none());
    proxy.cut();
    a.stop().await;
    let a = restore(&world, &backup).await;
    proxy.resume();

    let (reattached, lost) = retried.await;
    assert_eq!(reattached.unwrap(), kept);
    assert_eq!(lost.unwrap_err().code(), Some(ErrorCode::OutcomeUnknown));
    assert_eq!(world.performed("PartyA").len(), 2);
    start(&client, "new").await.unwrap();
    a.stop().await;
}

#[rstest]
#[case::recovered_then_fetched(true, true)]
#[case::recovered_then_acknowledged(true, false)]
#[case::marked_then_fetched(false, true)]
#[tokio::test(flavor = "multi_thread")]
async fn unknown_client_ids_are_refused_while_deposits_are_unread(
    #[case] is_recovered: bool,
    #[case] is_fetched: bool,
) {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let issue_as = async |node: &ActiveNode, id: &str| {
        let arguments = json!({ "amount": "5", "currency": "GBP" });
        let id = ClientId::new(id).unwrap();
        let client = node.client().await;
        client.start_flow_with_client_id(id, "cash.Issue", arguments).await?.result(TIMEOUT).await
    };
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let kept = issue_as(&a, "kept").await.unwrap();
    a.stop().await;
    let backup = back_up(&world);
    let a = world.start("PartyA").await;
    let lost = issue_as(&a, "lost").await.unwrap();
    stop_all([a, notary]).await;
    put_back(&world, &backup);
    if is_recovered {
        assert!(!recover(&world, "PartyA", RecoveryOptions::default()).await.is_complete());
    } else {
        quorate_node::mark_restored(world.node_options("PartyA")).await.unwrap();
    }

    let [mut a, notary] = world.start_all(["PartyA", "Notary"]).await;
    assert_eq!(issue_as(&a, "kept").await.unwrap(), kept);
    let repeated = issue_as(&a, "lost").await.unwrap_err();
    let client = a.client().await;
    let reattached = client.reattach_flow_with_client_id(ClientId::new("lost").unwrap()).await;
    for error in [repeated, reattached.unwrap_err()] {
        assert_eq!(error.code(), Some(ErrorCode::OutcomeUnknown));
        assert_contains(&error, "have not all been read");
    }

    if is_fetched {
        a.stop().await;
        let options = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
        recover(&world, "PartyA", options).await;
        a = world.start("PartyA").await;
        assert_contains(&issue_as(&a, "lost").await.unwrap_err(), lost["tx"].as_str().unwrap());
    } else {
        acknowledge::recovery(world.node_options("PartyA")).await.unwrap();
    }
    issue_as(&a, "new").await.unwrap();
    stop_all([a, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fetch_without_a_restore_refuses_no_client_id() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    world.start("PartyA").await.stop().await;
    let fetch_only = RecoveryOptions { fetch_only: true, ..RecoveryOptions::default() };
    let report = crate::ledger_recovery::recover(&world, "PartyA", fetch_only).await;
    assert_eq!(report.deposits.failures.len(), 1);

    let a = world.start("PartyA").await;
    let id = ClientId::new("new").unwrap();
    let client = a.client().await;
    let flow = client.start_flow_with_client_id(id, "test.Notify", json!({ "text": "new" }));
    flow.await.unwrap().result(TIMEOUT).await.unwrap();
    a.stop().await;
}
