//! Tests what an operator can find out later: finished flows, the configuration and the audit log.

use quorate_rpc::api::{FlowEntry, FlowQuery, FlowState};
use quorate_rpc::{Client, ErrorCode};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

async fn flows_in(client: &Client, state: FlowState) -> Vec<FlowEntry> {
    let query = FlowQuery { states: vec![state], ..FlowQuery::default() };
    client.query_flows(query).await.unwrap().flows
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_without_client_ids_outlast_a_restart_on_both_sides() {
    let brief =
        node_spec("PartyA").on_postgres().with("flowHistory { retention = 1s, maxFailures = 1 }");
    let world =
        TestNetwork::new(vec![brief, node_spec("PartyB"), node_spec("Notary").notary()]).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let payer = a.client().await;
    issue(&payer, "10").await;
    let paid = pay(&payer, "4", "PartyB").await.unwrap();
    for amount in ["7", "8"] {
        pay(&payer, amount, "PartyB").await.unwrap_err();
    }
    let payee = b.client().await;
    until("the responder has finished", async || {
        !flows_in(&payee, FlowState::Completed).await.is_empty()
    })
    .await;
    stop_all([a, b]).await;
    world.sql("PartyA", "UPDATE flow_history SET started_at = started_at - 2000000, finished_at = finished_at - 2000000").await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;

    let by_transaction = FlowQuery { text: Some(paid.to_string()), ..FlowQuery::default() };
    let [responder] = &payee.query_flows(by_transaction).await.unwrap().flows[..] else { panic!() };
    assert_eq!(responder.started_by, Some(name("PartyA").to_string()));

    until("only the latest failure is left", async || {
        flows_in(&payer, FlowState::Completed).await.is_empty()
            && flows_in(&payer, FlowState::Failed).await.len() == 1
    })
    .await;
    let failed = flows_in(&payer, FlowState::Failed).await.remove(0);
    let details = payer.flow_details(failed.status.flow_id).await.unwrap();
    assert_eq!(details.arguments, Some(payment("8", "PartyB")));
    assert_contains(&details.flow.status.error.unwrap(), "8.00 GBP");
    let other_user = a.client_as("payer", "pay").await.unwrap();
    assert_eq!(flows_in(&other_user, FlowState::Failed).await, []);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn configuration_has_no_secret() {
    let secrets = r#"keyStorePassword = hush-1, trustStorePassword = hush-2
        rpcUsers += { user = ops, password = hush-3, permissions = [ "InvokeRpc.*" ] }
        apps.later.apiKey = hush-4"#;
    let world = TestNetwork::new(vec![node_spec("PartyA").with(secrets)]).await;
    let node = world.start("PartyA").await;
    let configuration = node.client().await.node_configuration().await.unwrap();
    let text = format!("{configuration:?}");
    assert!(text.contains("flowHistory.retention") && !text.contains("hush-"), "{text}");
    let ops = node.client_as("ops", "hush-3").await.unwrap();
    assert_eq!(
        ops.node_configuration().await.unwrap_err().code(),
        Some(ErrorCode::PermissionDenied)
    );
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_log_is_paged_from_the_newest_call() {
    let audited = "enterpriseConfiguration.auditService.eventsToRecord = RPC";
    let world = TestNetwork::new(vec![node_spec("PartyA").on_postgres().with(audited)]).await;
    let node = world.start("PartyA").await;
    let client = node.client().await;
    // Concurrent calls share a commit, and so the time of their records.
    for _ in 0..5 {
        futures::future::try_join_all((0..24).map(|_| client.current_node_time())).await.unwrap();
    }
    run_ok(&client, "test.Nap", json!({ "millis": 1 })).await;
    node.client_as("payer", "pay").await.unwrap().diagnostics().await.unwrap_err();

    let changes = client.audit_log(None, None, false, None).await.unwrap();
    let calls = Vec::from_iter(changes.records.iter().map(|it| (it.user.as_str(), it.allowed)));
    assert_eq!(calls, [("payer", false), ("admin", true)], "{changes:?}");
    let page = |after| {
        client.audit_log(Some("admin".into()), Some("currentNodeTime".into()), false, after)
    };
    let first = page(None).await.unwrap();
    let second = page(first.next).await.unwrap();
    assert_eq!((first.records.len(), second.records.len(), second.next), (100, 20, None));
    let refused = page(Some("1_zz".into())).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::InvalidArgument));
    node.stop().await;
}
