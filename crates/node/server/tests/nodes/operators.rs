//! What operators and careful clients do.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_rpc::api::{AttachmentQuery, ClientId, FlowControl, FlowId, FlowKey, FlowState};
use quorate_rpc::{Client, ClientError, ErrorCode};
use serde_json::json;

use crate::world::*;

async fn state(client: &Client, flow: &FlowId) -> FlowState {
    let key = FlowKey::Flow(flow.clone());
    client.flow_status(key, Duration::ZERO).await.unwrap().state
}

async fn reaches(client: &Client, flow: &FlowId, wanted: FlowState) {
    let what = format!("flow {flow} is {wanted:?}");
    eventually(&what, || async { state(client, flow).await == wanted }).await;
}

fn code(result: Result<impl Sized, ClientError>) -> ErrorCode {
    let error = result.err().expect("it must be refused");
    error
        .code()
        .unwrap_or_else(|| panic!("not the node's refusal: {error}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_id_leads_to_one_flow_and_its_result_until_it_is_removed() {
    let world = World::new(vec![plan("PartyA")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let id = ClientId::new("one").unwrap();
    let start =
        || client.start_flow_with_client_id(id.clone(), "test.Notify", json!({ "text": "x" }));
    let started = futures::future::join_all((0..8).map(|_| start())).await;
    let started: Vec<_> = started.into_iter().map(Result::unwrap).collect();
    let flow = started[0].id().clone();
    assert!(started.iter().all(|running| *running.id() == flow));
    let fresh = started
        .iter()
        .filter(|running| !running.handle().reattached);
    assert_eq!(fresh.count(), 1);
    let result = started[0].result(PATIENCE).await.unwrap();
    assert_eq!(result["told"], "x");
    assert_eq!(world.outside("PartyA").performed.lock().unwrap().len(), 1);
    // The id is this flow's, whoever else would like it.
    let other = client.start_flow_with_client_id(id.clone(), "test.Nap", json!({ "millis": 1 }));
    assert_eq!(code(other.await), ErrorCode::Conflict);
    let otherwise =
        || client.start_flow_with_client_id(id.clone(), "test.Notify", json!({ "text": "y" }));
    assert_eq!(code(otherwise().await), ErrorCode::Conflict);

    // The result outlives the process.
    a.stop().await;
    let a = world.start("PartyA").await;
    let again = start().await.unwrap();
    assert_eq!((again.id(), again.handle().reattached), (&flow, true));
    assert_eq!(again.result(PATIENCE).await.unwrap(), result);
    assert_eq!(code(otherwise().await), ErrorCode::Conflict);
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished.len(), 1);
    assert!(finished[0].succeeded && finished[0].client_id == id);

    assert!(client.remove_client_id(id.clone()).await.unwrap());
    assert!(!client.remove_client_id(id.clone()).await.unwrap());
    let gone = client.reattach_flow_with_client_id(id.clone()).await;
    assert_eq!(code(gone), ErrorCode::NotFound);
    let anew = start().await.unwrap();
    assert!(*anew.id() != flow && !anew.handle().reattached);
    anew.result(PATIENCE).await.unwrap();
    // A flow that runs keeps its id.
    let id = ClientId::new("two").unwrap();
    let nap = client.start_flow_with_client_id(id.clone(), "test.Nap", json!({ "millis": 60_000 }));
    let nap = nap.await.unwrap();
    assert_eq!(
        code(client.remove_client_id(id.clone()).await),
        ErrorCode::Conflict
    );
    assert!(client.kill_flow(nap.id().clone()).await.unwrap());
    assert!(nap.result(PATIENCE).await.is_err());
    assert!(client.remove_client_id(id).await.unwrap());
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_id_is_no_other_users_while_its_flow_runs_and_afterwards() {
    let world = World::new(vec![plan("PartyA")]).await;
    let a = world.start("PartyA").await;
    let own = a.client().await;
    let other = a.client_of("colleague", "secret").await.unwrap();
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
            assert!(started.result(PATIENCE).await.is_err());
        }
        assert_eq!(code(start(&other).await), ErrorCode::PermissionDenied);
        let unknown = other.reattach_flow_with_client_id(id.clone()).await;
        assert_eq!(code(unknown), ErrorCode::NotFound);
        assert!(!other.remove_client_id(id.clone()).await.unwrap());
        let finished = other.finished_flows_with_client_ids().await.unwrap();
        assert_eq!(finished, []);
        assert!(start(&own).await.unwrap().handle().reattached);
    }
    let all = other.finished_flows_with_client_ids_as_admin().await;
    let all = all.unwrap();
    assert_eq!((all.len(), &all[0].client_id), (1, &id));
    assert_eq!(own.finished_flows_with_client_ids().await.unwrap(), all);
    assert!(other.remove_client_id_as_admin(id.clone()).await.unwrap());
    // Now it is whose who comes first.
    assert!(!start(&other).await.unwrap().handle().reattached);
    assert_eq!(code(start(&own).await), ErrorCode::PermissionDenied);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn flows_are_listed_paused_continued_cured_and_killed() {
    let world = World::new(vec![plan("PartyA"), plan("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;

    // Asleep, then paused, over a restart, then continued.
    let nap = client
        .start_flow("test.Nap", json!({ "millis": 300 }))
        .await
        .unwrap();
    let long = client
        .start_flow("test.Nap", json!({ "millis": 600_000 }))
        .await
        .unwrap();
    let listed = client.flows().await.unwrap();
    assert!(
        listed
            .iter()
            .any(|flow| flow.flow_id == *long.id() && flow.class == "test.Nap")
    );
    eventually("the flow says what it does", || async {
        let status = long.status().await.unwrap();
        status.progress.as_deref() == Some("Sleeping.") && status.waiting_for.is_some()
    })
    .await;
    assert!(client.pause_flow(long.id().clone()).await.unwrap());
    reaches(&client, long.id(), FlowState::Paused).await;
    assert_eq!(nap.result(PATIENCE).await.unwrap(), json!(300));
    a.stop().await;
    let a = world.start("PartyA").await;
    assert_eq!(state(&client, long.id()).await, FlowState::Paused);
    assert!(client.retry_flow(long.id().clone()).await.unwrap());
    reaches(&client, long.id(), FlowState::Suspended).await;
    assert!(
        !client.retry_flow(long.id().clone()).await.unwrap(),
        "it runs"
    );

    // Ill, seen by the operator, tried in vain, cured.
    let ill = client.start_flow("test.Examine", json!({})).await.unwrap();
    reaches(&client, ill.id(), FlowState::Hospitalised).await;
    let records = client.hospital().await.unwrap();
    assert_eq!(records.len(), 1);
    assert!(
        records[0].error.contains("not well"),
        "{}",
        records[0].error
    );
    assert!(client.retry_flow(ill.id().clone()).await.unwrap());
    // It has left the hospital and come back: the state alone may still be the former one.
    eventually("it was tried and is ill again", || async {
        let again = client.hospital().await.unwrap();
        again.len() == 1 && again[0] != records[0]
    })
    .await;
    reaches(&client, ill.id(), FlowState::Hospitalised).await;
    assert_eq!(
        client
            .control_flows(FlowControl::PauseAllHospitalized)
            .await
            .unwrap(),
        1
    );
    reaches(&client, ill.id(), FlowState::Paused).await;
    world.outside("PartyA").well.store(true, Ordering::SeqCst);
    assert_eq!(
        client
            .control_flows(FlowControl::RetryAllPausedHospitalized)
            .await
            .unwrap(),
        1
    );
    assert_eq!(ill.result(PATIENCE).await.unwrap(), json!("well"));
    assert!(
        client
            .dump_checkpoints()
            .await
            .unwrap()
            .iter()
            .any(|c| c.flow_id == *long.id())
    );

    // Killed: it ends, and its counterparty's flow with it.
    let client_b = b.client().await;
    let ask = json!({ "peer": name("PartyB"), "millis": 600_000 });
    let asking = client.start_flow("test.Ask", ask).await.unwrap();
    eventually("the peer's flow runs", || async {
        client_b.flows().await.unwrap().len() == 1
    })
    .await;
    let theirs = client_b.flows().await.unwrap().remove(0).flow_id;
    for flow in [asking.id(), long.id()] {
        assert!(client.kill_flow(flow.clone()).await.unwrap());
        reaches(&client, flow, FlowState::Killed).await;
    }
    assert!(
        asking
            .result(PATIENCE)
            .await
            .unwrap_err()
            .to_string()
            .contains("kill")
    );
    assert!(
        !client.kill_flow(asking.id().clone()).await.unwrap(),
        "it is over"
    );
    assert!(client_b.kill_flow(theirs).await.unwrap());
    for client in [&client, &client_b] {
        eventually("no flow is left", || async {
            client.flows().await.unwrap().is_empty()
        })
        .await;
    }

    // What cannot be started.
    let start = |flow: &'static str, arguments| client.start_flow(flow, arguments);
    assert_eq!(
        code(start("test.Nothing", json!({})).await),
        ErrorCode::NotFound
    );
    let error = start("test.Nap", json!({ "millis": "soon" }))
        .await
        .err()
        .unwrap();
    assert_eq!(error.code(), Some(ErrorCode::InvalidArgument));
    let error = error.to_string();
    assert!(error.contains("soon") && !error.contains("line"), "{error}");
    assert_eq!(
        code(start("test.Notify", json!({ "text": "x", "tone": 1 })).await),
        ErrorCode::InvalidArgument
    );
    let unknown = FlowId::from_bytes([7; 16]);
    assert!(!client.kill_flow(unknown.clone()).await.unwrap());
    let status = client.flow_status(FlowKey::Flow(unknown), Duration::ZERO);
    let error = status.await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::NotFound));
    assert!(error.to_string().contains("it has ended"), "{error}");
    for node in [a, b] {
        node.stop().await;
    }
}

/// Whoever wants to look first starts the node so that the flows of before wait, also those whose peers have answered.
#[tokio::test(flavor = "multi_thread")]
async fn after_a_safe_start_flows_of_before_wait_for_an_operator() {
    let safe = plan("PartyA").with("smmStartMode = Safe");
    let world = World::new(vec![safe, plan("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let question = json!({ "peer": name("PartyB"), "millis": 1 });
    let asking = client.start_flow("test.Ask", question).await.unwrap();
    wait_until_queued(&client, "PartyB", 1).await;
    a.stop().await;

    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client_b = b.client().await;
    eventually("PartyB has answered", || async {
        let asked = !client_b.diagnostics().await.unwrap().queues.is_empty();
        asked && client_b.flows().await.unwrap().is_empty()
    })
    .await;
    eventually("the answer is here", || async {
        let queues = client_b.diagnostics().await.unwrap().queues;
        queues.iter().all(|queue| queue.queued == 0)
    })
    .await;
    // What is started now runs.
    run(&client, "test.Nap", json!({ "millis": 1 }))
        .await
        .unwrap();
    assert_eq!(state(&client, asking.id()).await, FlowState::Paused);

    let continued = client.control_flows(FlowControl::RetryAllPaused).await;
    assert_eq!(continued.unwrap(), 1);
    assert_eq!(asking.result(PATIENCE).await.unwrap(), json!(2));
    for node in [a, b] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn who_watches_flows_hears_of_every_end() {
    let world = World::new(vec![plan("PartyA"), plan("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = b.client().await;
    let mut watcher = client.watch_flows().await.unwrap();
    // One that answers a peer, and one whose result is forgotten at once: nothing is left of either.
    let ask = json!({ "peer": name("PartyB"), "millis": 1 });
    run(&a.client().await, "test.Ask", ask).await.unwrap();
    let id = ClientId::new("one").unwrap();
    let nap = client.start_flow_with_client_id(id, "test.Nap", json!({ "millis": 1 }));
    let nap = nap.await.unwrap();
    nap.result(PATIENCE).await.unwrap();
    assert!(nap.forget().await.unwrap());
    let mut missing = BTreeSet::from(["test.Ask", "test.Nap"]);
    while !missing.is_empty() {
        let flow = tokio::time::timeout(PATIENCE, watcher.next()).await;
        let flow = flow.unwrap_or_else(|_| panic!("not told: {missing:?}"));
        let flow = flow.unwrap();
        if flow.state == FlowState::Completed {
            missing.remove(flow.class.as_str());
        }
    }
    for node in [a, b] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn diagnostics_tell_since_when_messages_wait_for_a_peer() {
    let world = World::new(vec![plan("PartyA"), plan("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let queue = async || {
        let queues = client.diagnostics().await.unwrap().queues;
        queues
            .into_iter()
            .find(|queue| queue.peer == name("PartyB"))
    };
    let ask = json!({ "peer": name("PartyB"), "millis": 1 });
    let asking = client.start_flow("test.Ask", ask).await.unwrap();
    eventually("the question waits", || async { queue().await.is_some() }).await;
    let waiting = queue().await.unwrap();
    assert!(waiting.queued > 0, "{waiting:?}");
    let started_at = client.diagnostics().await.unwrap().started_at;
    assert!(waiting.oldest_at > Some(started_at), "{waiting:?}");
    let b = world.start("PartyB").await;
    asking.result(PATIENCE).await.unwrap();
    eventually("nothing waits any more", || async {
        let queue = queue().await.unwrap();
        queue.queued == 0 && queue.oldest_at.is_none()
    })
    .await;
    for node in [a, b] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_draining_node_starts_nothing_and_lets_its_peers_wait() {
    let world = World::new(vec![plan("PartyA"), plan("PartyB")]).await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let (client_a, client_b) = (a.client().await, b.client().await);
    // What runs goes on.
    let running = client_b
        .start_flow("test.Ask", json!({ "peer": name("PartyA"), "millis": 200 }))
        .await
        .unwrap();
    client_b.set_flows_draining_mode(true).await.unwrap();
    let nap = client_b.start_flow("test.Nap", json!({ "millis": 1 }));
    let refused = nap.await.err().unwrap();
    assert_eq!(refused.code(), Some(ErrorCode::Draining));
    let way_out = "setFlowsDrainingModeEnabled enabled: false";
    assert!(refused.to_string().contains(way_out), "{refused}");
    assert_eq!(running.result(PATIENCE).await.unwrap(), json!(201));
    let waiting = client_a
        .start_flow("test.Ask", json!({ "peer": name("PartyB"), "millis": 1 }))
        .await
        .unwrap();
    // The mode is a property of the node, not of the process.
    b.stop().await;
    let b = world.start("PartyB").await;
    assert!(client_b.is_flows_draining_mode().await.unwrap());
    assert!(client_b.diagnostics().await.unwrap().draining);
    let ready = async || http(b.operations, "GET", "/readyz", None, "").await;
    let (status, report) = ready().await;
    assert!(
        status == 200 && report.contains("\"draining\":true"),
        "{status} {report}"
    );
    assert_eq!(
        code(
            client_b
                .start_flow("test.Nap", json!({ "millis": 1 }))
                .await
        ),
        ErrorCode::Draining
    );
    eventually("the peer's message is here", || async {
        let (_, text) = http(b.operations, "GET", "/metrics", None, "").await;
        text.contains("quorate_flows_held_messages 1")
    })
    .await;
    assert!(client_b.flows().await.unwrap().is_empty());
    assert!(!state(&client_a, waiting.id()).await.ended());
    client_b.set_flows_draining_mode(false).await.unwrap();
    eventually("it is seen that the node works again", || async {
        !ready().await.1.contains("draining")
    })
    .await;
    assert_eq!(waiting.result(PATIENCE).await.unwrap(), json!(2));
    for node in [a, b] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_shuts_down_gracefully_ends_its_flows_first() {
    let world = World::new(vec![plan("PartyA"), plan("PartyB")]).await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let id = ClientId::new("last").unwrap();
    // This flow cannot end until PartyB runs.
    let question = json!({ "peer": name("PartyB"), "millis": 1 });
    let asking = client.start_flow_with_client_id(id, "test.Ask", question.clone());
    let asking = asking.await.unwrap();
    client.graceful_shutdown(true).await.unwrap();
    assert_eq!(
        code(client.start_flow("test.Nap", json!({ "millis": 1 })).await),
        ErrorCode::Draining
    );
    let b = world.start("PartyB").await;
    a.stopped().await;
    b.stop().await;
    let a = world.start("PartyA").await;
    let status = asking.status().await.unwrap();
    assert_eq!(
        (status.state, status.result),
        (FlowState::Completed, Some(json!(2)))
    );
    assert!(
        !client.is_flows_draining_mode().await.unwrap(),
        "the next start serves again"
    );
    run(&client, "test.Nap", json!({ "millis": 1 }))
        .await
        .unwrap();
    // Meanwhile everybody can see that it is going to stop, and who thinks better of it switches draining off.
    let nap = json!({ "millis": 600_000 });
    let nap = client.start_flow("test.Nap", nap).await.unwrap();
    client.graceful_shutdown(true).await.unwrap();
    let will_stop = async || {
        let (_, report) = http(a.operations, "GET", "/readyz", None, "").await;
        let diagnostics = client.diagnostics().await.unwrap();
        (
            report.contains("\"stopsWhenDrained\":true"),
            diagnostics.stops_when_drained,
        )
    };
    eventually("it is said that the node will stop", || async {
        will_stop().await == (true, true)
    })
    .await;
    client.set_flows_draining_mode(false).await.unwrap();
    eventually("it is not said any more", || async {
        will_stop().await == (false, false)
    })
    .await;
    assert!(client.kill_flow(nap.id().clone()).await.unwrap());
    run(&client, "test.Nap", json!({ "millis": 200 }))
        .await
        .unwrap();
    // Without draining, flows are continued by whoever starts next.
    let asking = client.start_flow("test.Ask", question).await.unwrap();
    let nap = client.start_flow("test.Nap", json!({ "millis": 500 }));
    let nap = nap.await.unwrap();
    client.graceful_shutdown(false).await.unwrap();
    a.stopped().await;
    let b = world.start("PartyB").await;
    let a = world.start("PartyA").await;
    assert_eq!(asking.result(PATIENCE).await.unwrap(), json!(2));
    assert_eq!(nap.result(PATIENCE).await.unwrap(), json!(500));
    for node in [a, b] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn users_may_do_what_they_are_permitted() {
    let world = World::new(three()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let admin = a.client().await;
    issue(&admin, "5").await;
    let payer = a.client_of("payer", "pay").await.unwrap();
    pay(&payer, "5", "PartyB").await.unwrap();
    let issue = payer
        .start_flow("cash.Issue", json!({ "amount": "1", "currency": "GBP" }))
        .await;
    let error = issue.err().unwrap();
    assert_eq!(error.code(), Some(ErrorCode::PermissionDenied));
    assert!(
        error.to_string().contains("StartFlow.cash.Issue"),
        "{error}"
    );
    assert_eq!(code(payer.flows().await), ErrorCode::PermissionDenied);
    assert_eq!(
        code(payer.set_flows_draining_mode(true).await),
        ErrorCode::PermissionDenied
    );
    assert_eq!(
        code(payer.graceful_shutdown(false).await),
        ErrorCode::PermissionDenied
    );
    let wrong = a.client_of("payer", "secret").await;
    assert_eq!(code(wrong), ErrorCode::Unauthenticated);
    let unknown = a.client_of("nobody", "pay").await;
    assert_eq!(code(unknown), ErrorCode::Unauthenticated);
    for node in [a, b, notary] {
        node.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn effects_and_attachments() {
    let world = World::new(three()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let (client_a, client_b) = (a.client().await, b.client().await);
    // Performed once, with a name by which the outside recognises it.
    let told = run(&client_a, "test.Notify", json!({ "text": "hello" }))
        .await
        .unwrap();
    let performed = world.outside("PartyA").performed.lock().unwrap().clone();
    assert_eq!(performed, [told["identity"].as_str().unwrap()]);
    assert!(world.outside("PartyB").performed.lock().unwrap().is_empty());

    // An attachment travels with the transaction that names it.
    let bytes: Vec<u8> = (0..300_000u32).flat_map(|n| n.to_le_bytes()).collect();
    let id = client_a.upload_attachment(&bytes).await.unwrap();
    assert_eq!(client_a.upload_attachment(&bytes).await.unwrap(), id);
    assert!(!client_b.attachment_exists(id).await.unwrap());
    assert_eq!(
        code(client_b.open_attachment(id).await),
        ErrorCode::NotFound
    );
    let share = json!({ "attachment": id, "peer": name("PartyB") });
    let tx = run(&client_a, "test.Share", share).await.unwrap();
    let tx = tx.as_str().unwrap().parse().unwrap();
    eventually("the peer has it", || async {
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
    // One that nobody has.
    let nothing = quorate_ledger::AttachmentId::of(b"nothing");
    let share = json!({ "attachment": nothing, "peer": name("PartyB") });
    let error = run(&client_a, "test.Share", share)
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("attachment"), "{error}");
    for node in [a, b, notary] {
        node.stop().await;
    }
}
