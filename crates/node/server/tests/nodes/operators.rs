//! Tests operator and client RPC calls: client ids, flow control, draining, permissions and
//! attachments.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_rpc::api::{AttachmentQuery, ClientId, FlowId, FlowKey, FlowState};
use quorate_rpc::{Client, ClientError, ErrorCode};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::world::*;

async fn state(client: &Client, flow: &FlowId) -> FlowState {
    let key = FlowKey::Flow(flow.clone());
    client.flow_status(key, Duration::ZERO).await.unwrap().state
}

async fn wait_for_state(client: &Client, flow: &FlowId, expected: FlowState) {
    let description = format!("flow {flow} is {expected:?}");
    until(&description, async || state(client, flow).await == expected).await;
}

#[track_caller]
fn assert_code(result: Result<impl Sized, ClientError>, expected: ErrorCode) {
    let error = result.err().expect("the call must be rejected");
    assert_eq!(error.code(), Some(expected), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_id_identifies_one_flow_until_removed() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let id = ClientId::new("one").unwrap();
    let start =
        || client.start_flow_with_client_id(id.clone(), "test.Notify", json!({ "text": "x" }));
    let started = futures::future::join_all((0..8).map(|_| start())).await;
    let started: Vec<_> = started.into_iter().map(Result::unwrap).collect();
    let flow = started[0].id().clone();
    assert!(started.iter().all(|running| *running.id() == flow));
    let fresh = started.iter().filter(|running| !running.handle().reattached);
    assert_eq!(fresh.count(), 1);
    let result = started[0].result(TIMEOUT).await.unwrap();
    assert_eq!(result["received"], "x");
    assert_eq!(world.performed("PartyA").len(), 1);
    // The id cannot be reused with another flow class or other arguments.
    let other = client.start_flow_with_client_id(id.clone(), "test.Nap", json!({ "millis": 1 }));
    assert_code(other.await, ErrorCode::Conflict);
    let start_other =
        || client.start_flow_with_client_id(id.clone(), "test.Notify", json!({ "text": "y" }));
    assert_code(start_other().await, ErrorCode::Conflict);

    // The result survives a restart.
    a.stop().await;
    let a = world.start("PartyA").await;
    let again = start().await.unwrap();
    assert_eq!((again.id(), again.handle().reattached), (&flow, true));
    assert_eq!(again.result(TIMEOUT).await.unwrap(), result);
    assert_code(start_other().await, ErrorCode::Conflict);
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished.len(), 1);
    assert!(finished[0].succeeded && finished[0].client_id == id);

    assert!(client.remove_client_id(id.clone(), None).await.unwrap());
    assert!(!client.remove_client_id(id.clone(), None).await.unwrap());
    let gone = client.reattach_flow_with_client_id(id.clone()).await;
    assert_code(gone, ErrorCode::NotFound);
    let new_flow = start().await.unwrap();
    assert!(*new_flow.id() != flow && !new_flow.handle().reattached);
    new_flow.result(TIMEOUT).await.unwrap();
    let stale = again.result(TIMEOUT).await;
    assert!(matches!(stale, Err(quorate_rpc::ClientError::FlowReplaced { .. })), "{stale:?}");
    assert!(!client.remove_client_id(id.clone(), Some(flow)).await.unwrap());
    assert!(!again.remove_client_id().await.unwrap());
    new_flow.status().await.unwrap();
    // The id of a running flow cannot be removed.
    let id = ClientId::new("two").unwrap();
    let nap = client.start_flow_with_client_id(id.clone(), "test.Nap", json!({ "millis": 60_000 }));
    let nap = nap.await.unwrap();
    let removed = client.remove_client_id(id.clone(), None).await;
    assert_code(removed, ErrorCode::Conflict);
    assert!(client.kill_flow(nap.id().clone()).await.unwrap());
    assert!(nap.result(TIMEOUT).await.is_err());
    assert!(client.remove_client_id(id, None).await.unwrap());
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_id_is_private_to_its_user() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    let own = a.client().await;
    let other = a.client_as("colleague", "secret").await.unwrap();
    let id = ClientId::new("one").unwrap();
    let start = async |client: &Client| {
        let nap = json!({ "millis": 600_000 });
        let started = client.start_flow_with_client_id(id.clone(), "test.Nap", nap);
        started.await
    };
    let started = start(&own).await.unwrap();
    for ends in [false, true] {
        if ends {
            assert!(own.kill_flow(started.id().clone()).await.unwrap());
            assert!(started.result(TIMEOUT).await.is_err());
        }
        let unknown = other.reattach_flow_with_client_id(id.clone()).await;
        assert_code(unknown, ErrorCode::NotFound);
        assert!(!other.remove_client_id(id.clone(), None).await.unwrap());
        let finished = other.finished_flows_with_client_ids().await.unwrap();
        assert_eq!(finished, []);
        assert!(start(&own).await.unwrap().handle().reattached);
    }
    let all = other.finished_flows_with_client_ids_as_admin().await;
    let all = all.unwrap();
    assert_eq!((all.len(), &all[0].client_id), (1, &id));
    assert_eq!(own.finished_flows_with_client_ids().await.unwrap(), all);

    // Another user has a flow of their own under the same id.
    let second = start(&other).await.unwrap();
    assert!(!second.handle().reattached);
    assert_eq!(start(&other).await.unwrap().id(), second.id());
    assert!(other.kill_flow(second.id().clone()).await.unwrap());
    assert!(second.result(TIMEOUT).await.is_err());
    let all = own.finished_flows_with_client_ids_as_admin().await.unwrap();
    assert_eq!(Vec::from_iter(all.iter().map(|flow| flow.user.as_str())), ["admin", "colleague"]);
    assert_code(own.remove_client_id_as_admin(id.clone(), None).await, ErrorCode::Conflict);
    assert!(own.remove_client_id_as_admin(id.clone(), Some("colleague".into())).await.unwrap());
    assert_eq!(start(&own).await.unwrap().id(), started.id());
    assert!(other.remove_client_id_as_admin(id.clone(), None).await.unwrap());
    assert!(!start(&own).await.unwrap().handle().reattached);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_are_listed_paused_retried_and_killed() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;

    // A sleeping flow is paused, stays paused across a restart, and is then resumed.
    let nap = start_flow(&client, "test.Nap", json!({ "millis": 300 })).await;
    let long = start_flow(&client, "test.Nap", json!({ "millis": 600_000 })).await;
    let listed = client.flows().await.unwrap();
    let listed = listed.iter().find(|flow| flow.flow_id == *long.id());
    assert_eq!(listed.unwrap().class, "test.Nap");
    until("the flow reports its progress", async || {
        let status = long.status().await.unwrap();
        status.progress.as_deref() == Some("Sleeping.") && status.waiting_for.is_some()
    })
    .await;
    assert!(client.pause_flow(long.id().clone()).await.unwrap());
    wait_for_state(&client, long.id(), FlowState::Paused).await;
    assert_eq!(nap.result(TIMEOUT).await.unwrap(), json!(300));
    a.stop().await;
    let a = world.start("PartyA").await;
    assert_eq!(state(&client, long.id()).await, FlowState::Paused);
    assert!(client.retry_flow(long.id().clone()).await.unwrap());
    wait_for_state(&client, long.id(), FlowState::Suspended).await;
    assert!(!client.retry_flow(long.id().clone()).await.unwrap(), "the flow is already running");

    // A hospitalised flow fails again when retried, and completes once the cause is fixed.
    let hospitalised = start_flow(&client, "test.Examine", json!({})).await;
    wait_for_state(&client, hospitalised.id(), FlowState::Hospitalised).await;
    let records = client.hospital().await.unwrap();
    assert_eq!(records.len(), 1);
    assert_contains(&records[0].error, "is unhealthy");
    assert!(client.retry_flow(hospitalised.id().clone()).await.unwrap());
    // Wait for a new hospital record, because the flow state may still be from before the retry.
    until("the retried flow is back in the hospital", async || {
        let again = client.hospital().await.unwrap();
        again.len() == 1 && again[0] != records[0]
    })
    .await;
    wait_for_state(&client, hospitalised.id(), FlowState::Hospitalised).await;
    assert_eq!(client.pause_all_hospitalized_flows().await.unwrap(), 1);
    wait_for_state(&client, hospitalised.id(), FlowState::Paused).await;
    world.external("PartyA").healthy.store(true, Ordering::SeqCst);
    assert_eq!(client.retry_all_paused_hospitalized_flows().await.unwrap(), 1);
    assert_eq!(hospitalised.result(TIMEOUT).await.unwrap(), "healthy");
    let checkpoints = client.dump_checkpoints().await.unwrap();
    assert!(checkpoints.iter().any(|it| it.flow_id == *long.id()));

    // Kill a flow, then its counterparty's flow.
    let client_b = b.client().await;
    let ask = json!({ "peer": name("PartyB"), "millis": 600_000 });
    let request_flow = start_flow(&client, "test.Ask", ask).await;
    until("the peer's flow runs", async || client_b.flows().await.unwrap().len() == 1).await;
    let theirs = client_b.flows().await.unwrap().remove(0).flow_id;
    for flow in [request_flow.id(), long.id()] {
        assert!(client.kill_flow(flow.clone()).await.unwrap());
        wait_for_state(&client, flow, FlowState::Killed).await;
    }
    assert_contains(&request_flow.result(TIMEOUT).await.unwrap_err(), "kill");
    assert!(
        !client.kill_flow(request_flow.id().clone()).await.unwrap(),
        "the flow has already finished"
    );
    assert!(client_b.kill_flow(theirs).await.unwrap());
    for client in [&client, &client_b] {
        until("no flow is left", async || client.flows().await.unwrap().is_empty()).await;
    }

    // Invalid start requests.
    let start = |flow: &'static str, arguments| client.start_flow(flow, arguments);
    assert_code(start("test.Nothing", json!({})).await, ErrorCode::NotFound);
    let mistyped = start("test.Nap", json!({ "millis": "soon" }));
    let error = mistyped.await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::InvalidArgument));
    let error = error.to_string();
    assert!(error.contains("soon") && !error.contains("line"), "{error}");
    let unknown_field = start("test.Notify", json!({ "text": "x", "tone": 1 }));
    assert_code(unknown_field.await, ErrorCode::InvalidArgument);
    let unknown = FlowId::from_bytes([7; 16]);
    assert!(!client.kill_flow(unknown.clone()).await.unwrap());
    let status = client.flow_status(FlowKey::Flow(unknown), Duration::ZERO);
    let error = status.await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NotFound));
    assert_contains(&error, "it has finished");
    stop_all([a, b]).await;
}

/// In safe start mode, existing flows stay paused until an operator resumes them, even if their
/// peers have responded.
#[tokio::test(flavor = "multi_thread")]
async fn safe_start_pauses_existing_flows() {
    let safe = node_spec("PartyA").with("smmStartMode = Safe");
    let world = TestNetwork::new(vec![safe, node_spec("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let request = json!({ "peer": name("PartyB"), "millis": 1 });
    let request_flow = start_flow(&client, "test.Ask", request).await;
    wait_until_queued(&client, "PartyB", 1).await;
    a.stop().await;

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_b = b.client().await;
    until("PartyB has responded", async || {
        let contacted = !client_b.diagnostics().await.unwrap().queues.is_empty();
        contacted && client_b.flows().await.unwrap().is_empty()
    })
    .await;
    until("the response has arrived", async || {
        let queues = client_b.diagnostics().await.unwrap().queues;
        queues.iter().all(|queue| queue.queued == 0)
    })
    .await;
    // New flows run normally.
    run_ok(&client, "test.Nap", json!({ "millis": 1 })).await;
    assert_eq!(state(&client, request_flow.id()).await, FlowState::Paused);

    let continued = client.retry_all_paused_flows().await;
    assert_eq!(continued.unwrap(), 1);
    assert_eq!(request_flow.result(TIMEOUT).await.unwrap(), json!(2));
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flow_watcher_sees_every_completion() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = b.client().await;
    let mut watcher = client.watch_flows().await.unwrap();
    // Neither a responder flow nor a flow whose client id is removed leaves a database record.
    let ask = json!({ "peer": name("PartyB"), "millis": 1 });
    run_ok(&a.client().await, "test.Ask", ask).await;
    let id = ClientId::new("one").unwrap();
    let nap = client.start_flow_with_client_id(id, "test.Nap", json!({ "millis": 1 }));
    let nap = nap.await.unwrap();
    nap.result(TIMEOUT).await.unwrap();
    assert!(nap.remove_client_id().await.unwrap());
    let mut missing = BTreeSet::from(["test.Ask", "test.Nap"]);
    while !missing.is_empty() {
        let flow = tokio::time::timeout(TIMEOUT, watcher.next()).await;
        let flow = flow.unwrap_or_else(|_| panic!("completions not reported: {missing:?}"));
        let flow = flow.unwrap();
        if flow.state == FlowState::Completed {
            missing.remove(flow.class.as_str());
        }
    }
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnostics_report_oldest_queued_message() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let queue = async || {
        let queues = client.diagnostics().await.unwrap().queues;
        queues.into_iter().find(|queue| queue.peer == name("PartyB"))
    };
    let ask = json!({ "peer": name("PartyB"), "millis": 1 });
    let request_flow = start_flow(&client, "test.Ask", ask).await;
    until("the request is queued", async || queue().await.is_some()).await;
    let waiting = queue().await.unwrap();
    assert!(waiting.queued > 0, "{waiting:?}");
    let started_at = client.diagnostics().await.unwrap().started_at;
    assert!(waiting.oldest_at > Some(started_at), "{waiting:?}");
    let b = world.start("PartyB").await;
    request_flow.result(TIMEOUT).await.unwrap();
    until("the queue is empty", async || {
        let queue = queue().await.unwrap();
        queue.queued == 0 && queue.oldest_at.is_none()
    })
    .await;
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn draining_node_rejects_starts_and_defers_responders() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    // Running flows continue.
    let ask = json!({ "peer": name("PartyA"), "millis": 200 });
    let running = start_flow(&client_b, "test.Ask", ask).await;
    client_b.set_flows_draining_mode(true).await.unwrap();
    let nap = client_b.start_flow("test.Nap", json!({ "millis": 1 }));
    let rejected = nap.await.err().unwrap();
    assert_eq!(rejected.code(), Some(ErrorCode::Draining));
    let remedy = "setFlowsDrainingModeEnabled enabled: false";
    assert_contains(&rejected, remedy);
    assert_eq!(running.result(TIMEOUT).await.unwrap(), json!(201));
    let ask = json!({ "peer": name("PartyB"), "millis": 1 });
    let waiting = start_flow(&client_a, "test.Ask", ask).await;
    // Draining mode survives a restart.
    b.stop().await;
    let b = world.start("PartyB").await;
    assert!(client_b.is_flows_draining_mode().await.unwrap());
    assert!(client_b.diagnostics().await.unwrap().draining);
    let ready = async || http(b.operations, "GET", "/readyz", None, "").await;
    let (status, report) = ready().await;
    assert!(status == 200 && report.contains("\"draining\":true"), "{status} {report}");
    let nap = client_b.start_flow("test.Nap", json!({ "millis": 1 }));
    assert_code(nap.await, ErrorCode::Draining);
    until("the peer's message is here", async || {
        let (_, text) = http(b.operations, "GET", "/metrics", None, "").await;
        text.contains("quorate_flows_held_messages 1")
    })
    .await;
    assert!(client_b.flows().await.unwrap().is_empty());
    assert!(!state(&client_a, waiting.id()).await.is_finished());
    client_b.set_flows_draining_mode(false).await.unwrap();
    until("/readyz no longer reports draining", async || !ready().await.1.contains("draining"))
        .await;
    assert_eq!(waiting.result(TIMEOUT).await.unwrap(), json!(2));
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_flow_delays_a_stop_only_until_its_timeout() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let node = world.start("PartyA").await;
    let client = node.client().await;
    let nap = start_flow(&client, "test.Nap", json!({ "millis": 600_000 })).await;
    node.socket.stop(Some(1)).await.unwrap();
    node.stopped().await;
    let node = world.start("PartyA").await;
    wait_for_state(&client, nap.id(), FlowState::Suspended).await;
    assert!(!client.is_flows_draining_mode().await.unwrap());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn graceful_shutdown_drains_flows() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let id = ClientId::new("last").unwrap();
    // This flow cannot end until PartyB runs.
    let request = json!({ "peer": name("PartyB"), "millis": 1 });
    let request_flow = client.start_flow_with_client_id(id, "test.Ask", request.clone());
    let request_flow = request_flow.await.unwrap();
    client.graceful_shutdown(true, None).await.unwrap();
    let nap = client.start_flow("test.Nap", json!({ "millis": 1 }));
    assert_code(nap.await, ErrorCode::Draining);
    let b = world.start("PartyB").await;
    a.stopped().await;
    b.stop().await;
    let a = world.start("PartyA").await;
    let status = request_flow.status().await.unwrap();
    assert_eq!((status.state, status.result), (FlowState::Completed, Some(json!(2))));
    assert!(
        !client.is_flows_draining_mode().await.unwrap(),
        "draining must be off after the restart"
    );
    run_ok(&client, "test.Nap", json!({ "millis": 1 })).await;
    // A pending shutdown is reported, and disabling draining cancels it.
    let nap = json!({ "millis": 600_000 });
    let nap = start_flow(&client, "test.Nap", nap).await;
    client.graceful_shutdown(true, None).await.unwrap();
    let will_stop = async || {
        let (_, report) = http(a.operations, "GET", "/readyz", None, "").await;
        let diagnostics = client.diagnostics().await.unwrap();
        (report.contains("\"stopsWhenDrained\":true"), diagnostics.stops_when_drained)
    };
    until("the pending shutdown is reported", async || will_stop().await == (true, true)).await;
    client.set_flows_draining_mode(false).await.unwrap();
    until("the shutdown is no longer reported", async || will_stop().await == (false, false)).await;
    assert!(client.kill_flow(nap.id().clone()).await.unwrap());
    run_ok(&client, "test.Nap", json!({ "millis": 200 })).await;
    // Without draining, flows resume at the next start.
    let request_flow = start_flow(&client, "test.Ask", request).await;
    let nap = client.start_flow("test.Nap", json!({ "millis": 500 }));
    let nap = nap.await.unwrap();
    client.graceful_shutdown(false, None).await.unwrap();
    a.stopped().await;
    let b = world.start("PartyB").await;
    let a = world.start("PartyA").await;
    assert_eq!(request_flow.result(TIMEOUT).await.unwrap(), json!(2));
    assert_eq!(nap.result(TIMEOUT).await.unwrap(), json!(500));
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_are_enforced() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let admin = a.client().await;
    issue(&admin, "5").await;
    let payer = a.client_as("payer", "pay").await.unwrap();
    pay(&payer, "5", "PartyB").await.unwrap();
    let issue = payer.start_flow("cash.Issue", json!({ "amount": "1", "currency": "GBP" }));
    let error = issue.await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::PermissionDenied));
    assert_contains(&error, "StartFlow.cash.Issue");
    let denied = ErrorCode::PermissionDenied;
    assert_code(payer.flows().await, denied);
    assert_code(payer.set_flows_draining_mode(true).await, denied);
    assert_code(payer.graceful_shutdown(false, None).await, denied);
    let wrong = a.client_as("payer", "secret").await;
    assert_code(wrong, ErrorCode::Unauthenticated);
    let unknown = a.client_as("nobody", "pay").await;
    assert_code(unknown, ErrorCode::Unauthenticated);
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn effects_and_attachments() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    // The side effect runs once and carries an idempotency key.
    let output = run_ok(&client_a, "test.Notify", json!({ "text": "hello" })).await;
    let performed = world.performed("PartyA");
    assert_eq!(performed, [output["identity"].as_str().unwrap()]);
    assert!(world.performed("PartyB").is_empty());

    // An attachment is sent with the transaction that refers to it.
    let bytes: Vec<u8> = (0..300_000u32).flat_map(|n| n.to_le_bytes()).collect();
    let id = client_a.upload_attachment(&bytes).await.unwrap();
    assert_eq!(client_a.upload_attachment(&bytes).await.unwrap(), id);
    assert!(!client_b.attachment_exists(id).await.unwrap());
    assert_code(client_b.open_attachment(id).await, ErrorCode::NotFound);
    let share = json!({ "attachment": id, "peer": name("PartyB") });
    let tx = run_ok(&client_a, "test.Share", share).await;
    let tx = tx.as_str().unwrap().parse().unwrap();
    until("the peer has the transaction", async || {
        client_b.transaction(tx).await.is_ok_and(|t| t.is_final)
    })
    .await;
    assert_eq!(client_b.open_attachment(id).await.unwrap(), bytes);
    for (client, uploader) in [(&client_a, "user admin"), (&client_b, "flow ")] {
        let found = client.query_attachments(AttachmentQuery::default()).await;
        let found = found.unwrap();
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!((found[0].id, found[0].size), (id, bytes.len() as u64));
        assert!(found[0].uploader.starts_with(uploader), "{found:?}");
    }
    // An unknown attachment.
    let nothing = quorate_ledger::AttachmentId::of(b"nothing");
    let share = json!({ "attachment": nothing, "peer": name("PartyB") });
    let error = run_err(&client_a, "test.Share", share).await;
    assert_contains(&error, "attachment");
    stop_all([a, b, notary]).await;
}
