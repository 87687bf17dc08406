//! Tests that RPC calls are audited before they run, and that expired records are removed.

use std::time::Duration;

use quorate_ledger::vault::VaultQuery;
use quorate_rpc::ErrorCode;
use quorate_rpc::api::{ClientId, FlowKey};
use quorate_storage::{RpcAuditFilter, RpcAuditRecord, Store};
use quorate_testkit::assert_contains;
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

const AUDIT: &str = "enterpriseConfiguration.auditService.eventsToRecord = RPC";

async fn audit(store: &Store, filter: &RpcAuditFilter) -> Vec<RpcAuditRecord> {
    store.rpc_audit(filter, None, 10_000).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_are_audited_without_secrets() {
    let world = TestNetwork::new(vec![node_spec("PartyA").with(AUDIT)]).await;
    let a = world.start("PartyA").await;
    let admin = a.client().await;
    let id = ClientId::new("one").unwrap();
    let text = "nobody's business";
    let flow = admin
        .start_flow_with_client_id(id.clone(), "test.Notify", json!({ "text": text }))
        .await
        .unwrap();
    flow.result(TIMEOUT).await.unwrap();
    admin.vault_query(VaultQuery::default()).await.unwrap();
    admin.set_flows_draining_mode(false).await.unwrap();
    let web = a.addresses.web.unwrap();
    let (status, _) = http(web, "GET", "/api/v1/node", Some("admin:secret"), "").await;
    assert_eq!(status, 200);
    // Denied calls are audited. Unauthenticated calls are not.
    let payer = a.client_as("payer", "pay").await.unwrap();
    let rejected = payer.kill_flow(flow.id().clone()).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::PermissionDenied));
    let rejected = payer.start_flow("test.Notify", json!({})).await;
    let rejected = rejected.expect_err("the call must be rejected");
    assert_eq!(rejected.code(), Some(ErrorCode::PermissionDenied));
    let key = FlowKey::Client(id);
    assert!(payer.flow_status(key, Duration::ZERO).await.is_err());
    let (status, _) = http(web, "GET", "/api/v1/flows", Some("admin:guess"), "").await;
    assert_eq!(status, 401);

    let store = connect_store(&world.directory("PartyA")).await;
    let all = audit(&store, &RpcAuditFilter::default()).await;
    let describe = |call: &RpcAuditRecord| {
        format!(
            "{} {} {}({}) {}",
            call.username, call.interface, call.action, call.parameters, call.allowed
        )
    };
    let lines: Vec<String> = all.iter().map(describe).collect();
    let flow = flow.id();
    for expected in [
        "admin quorate.rpc.v1.NodeRpc startFlow(flow: test.Notify, clientId: one) true".to_owned(),
        "admin quorate.rpc.v1.NodeRpc reattachFlowWithClientId(clientId: one) true".to_owned(),
        "admin quorate.rpc.v1.NodeRpc setFlowsDrainingModeEnabled(enabled: false) true".to_owned(),
        "admin JSON over HTTP nodeInfo() true".to_owned(),
        format!("payer quorate.rpc.v1.NodeRpc killFlow(flowId: {flow}) false"),
        "payer quorate.rpc.v1.NodeRpc startFlow(flow: test.Notify) false".to_owned(),
        "payer quorate.rpc.v1.NodeRpc reattachFlowWithClientId(clientId: one) false".to_owned(),
    ] {
        assert!(lines.contains(&expected), "{expected}\n=> {lines:#?}");
    }
    let query = "admin quorate.rpc.v1.NodeRpc vaultQuery(criteria: ";
    assert!(lines.iter().any(|line| line.starts_with(query)), "{lines:#?}");
    for secret in [text, "secret", "guess"] {
        assert!(!lines.iter().any(|line| line.contains(secret)), "{lines:#?}");
    }
    // Records are in call order.
    assert!(lines[0].contains("startFlow"), "{lines:#?}");
    a.stop().await;

    // Records survive a restart. Without the configuration key, no new records are written.
    let file = world.directory("PartyA").join("node.conf");
    let text = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, text.replace(AUDIT, "")).unwrap();
    let a = world.start("PartyA").await;
    a.client().await.node_info().await.unwrap();
    assert_eq!(audit(&store, &RpcAuditFilter::default()).await, all);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn call_is_rejected_if_audit_fails() {
    let world = TestNetwork::new(vec![node_spec("Refusing").on_postgres().with(AUDIT)]).await;
    let a = world.start("Refusing").await;
    let client = a.client().await;
    let flow = || client.start_flow("test.Notify", json!({ "text": "x" }));
    let rename_table = "ALTER TABLE rpc_audit RENAME TO away";
    world.sql("Refusing", rename_table).await;
    let rejected = flow().await.expect_err("the call must be rejected");
    assert_eq!(rejected.code(), Some(ErrorCode::Internal), "{rejected}");
    assert_contains(&rejected, "audit record cannot be written");
    assert!(world.performed("Refusing").is_empty());
    let restore_table = "ALTER TABLE away RENAME TO rpc_audit";
    world.sql("Refusing", restore_table).await;
    flow().await.unwrap().result(TIMEOUT).await.unwrap();
    assert_eq!(world.performed("Refusing").len(), 1);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_windows_remove_expired_rows() {
    let maintenance = r#"enterpriseConfiguration {
  auditService { eventsToRecord = ALL }
  maintenanceMode { schedule = "* * * * * *", duration = "1s", rpcAuditDataRetentionPeriod = "100d" }
  processedMessageCleanup { senderRetentionPeriodInDays = 7 }
}"#;
    let world = TestNetwork::new(vec![node_spec("Cleaning").on_postgres().with(maintenance)]).await;
    let a = world.start("Cleaning").await;
    let client = a.client().await;
    let store = connect_store(&world.directory("Cleaning")).await;
    let all = RpcAuditFilter::default();
    for _ in 0..5 {
        client.node_info().await.unwrap();
    }
    assert_eq!(audit(&store, &all).await.len(), 5);
    let metric_value = async |suffix: &str| {
        let (_, page) = http(a.operations, "GET", "/metrics", None, "").await;
        let name = format!("quorate_maintenance_{suffix} ");
        let line = page.lines().find_map(|line| line.strip_prefix(&name));
        line.unwrap_or("0").parse::<u64>().unwrap()
    };
    // Maintenance windows keep recent records.
    let before = metric_value("windows_total").await;
    until("two windows", async || metric_value("windows_total").await >= before + 2).await;
    assert_eq!(audit(&store, &all).await.len(), 5);

    // Make three records 101 days old, and add two long-superseded epochs of a peer's stream.
    let day: i64 = 86_400_000_000;
    let age_rows = format!(
        "UPDATE rpc_audit SET recorded_at = recorded_at - 101 * {day} WHERE invocation_id IN
             (SELECT invocation_id FROM rpc_audit ORDER BY recorded_at LIMIT 3);
         INSERT INTO former_epochs (peer, partition_id, epoch, sequence, resumes, ended_at) VALUES
             ('O=X, L=Osaka, C=JP', 5, decode(repeat('0a', 16), 'hex'), 3, 0, 2),
             ('O=X, L=Osaka, C=JP', 5, decode(repeat('0b', 16), 'hex'), 4, 0, 3)"
    );
    world.sql("Cleaning", &age_rows).await;
    // Each counter is updated after its commit, and the two tasks may remove their rows in
    // different windows.
    let calls = r#"removed_rows_total{task="rpc-audit"}"#;
    until("the expired rows are removed", async || {
        let messages = r#"removed_rows_total{task="processed-messages"}"#;
        audit(&store, &all).await.len() == 2
            && metric_value(messages).await == 2
            && metric_value(calls).await >= 3
    })
    .await;
    assert_eq!(metric_value(calls).await, 3);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn finished_flows_expire_without_maintenance_mode() {
    let spec = node_spec("Expiring").on_postgres();
    let world = TestNetwork::new(vec![spec.with("finishedFlowRetentionPeriod = 7d")]).await;
    let notify = async |node: &ActiveNode, id: &str| {
        let client = node.client().await;
        let id = ClientId::new(id).unwrap();
        let flow = client.start_flow_with_client_id(id, "test.Notify", json!({ "text": "x" }));
        let flow = flow.await.unwrap();
        flow.result(TIMEOUT).await.unwrap();
        flow.id().clone()
    };
    let a = world.start("Expiring").await;
    let old = notify(&a, "old").await;
    let recent = notify(&a, "recent").await;
    a.stop().await;
    let age_rows = "UPDATE flows SET finished_at = finished_at
                        - 86400000000 * CASE client_id WHEN 'old' THEN 8 ELSE 6 END";
    world.sql("Expiring", age_rows).await;

    let a = world.start("Expiring").await;
    let client = a.client().await;
    until("the old flow has expired", async || {
        let finished = client.finished_flows_with_client_ids().await.unwrap();
        finished.len() == 1
    })
    .await;
    assert_eq!(notify(&a, "recent").await, recent);
    assert_ne!(notify(&a, "old").await, old);
    a.stop().await;
}

/// The runtime has one thread, because the capture sees only the events of its own thread.
#[tokio::test]
async fn transaction_is_attributed_after_a_restart() {
    let log = LogCapture::start(|event| event.target() == "quorate::audit");
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let issued = issue(&client, "2").await;
    let signed = log.wait_for(&format!("signing a transaction tx={issued}")).await;
    assert_contains(&signed, "user admin");
    let paying = client.start_flow("cash.Payment", payment("2", "PartyB")).await.unwrap();
    a.stop().await;
    drop(log.take());

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let attribution = format!("flow={} started_by=\"user admin\"", paying.id());
    until("the payment is attributed", async || {
        log.take().iter().any(|line| line.contains("recording") && line.contains(&attribution))
    })
    .await;
    for node in [a, b, notary] {
        node.stop().await;
    }
}

#[tokio::test]
async fn clients_cannot_flood_or_disable_the_audit_log() {
    let log = LogCapture::start(|event| event.target() == "quorate::audit");
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    let web = a.addresses.web.unwrap();
    for credentials in ["admin:secret", "payer:pay", "nobody:guess"] {
        let calls = (0..60).map(|_| http(web, "GET", "/api/v1/flows", Some(credentials), ""));
        futures::future::join_all(calls).await;
        assert!(log.take().len() < 45, "{credentials}");
    }
    let admin = a.client().await;
    for _ in 0..20 {
        admin.set_flows_draining_mode(false).await.unwrap();
    }
    assert_eq!(log.take().iter().filter(|line| line.contains("enabled: false")).count(), 20);
    for _ in 0..60 {
        admin.upload_attachment(b"invoice").await.unwrap();
    }
    assert!(log.take().len() < 45);
    let finished = admin.start_flow("test.Nap", json!({ "millis": 1 })).await.unwrap();
    finished.result(TIMEOUT).await.unwrap();
    for _ in 0..30 {
        assert!(!admin.pause_flow(finished.id().clone()).await.unwrap());
    }
    assert!(log.take().iter().filter(|line| line.contains("pauseFlow")).count() < 20);
    let (status, _) = http(a.operations, "PUT", "/logspec", None, r#"{"spec":"fatal"}"#).await;
    assert_eq!(status, 401);
    a.stop().await;
}
