//! Tests the RPC and web servers and the RPC client over real sockets, backed by an in-memory node.

mod failover;
mod fairness;
mod fake;
mod oidc;
mod openapi;
mod web;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fake::{FakeDatabase, Instance, TIMEOUT, client_with_short_timeout, options, party};
use quorate_ledger::vault::{AggregateQuery, AggregateValue, PageCursor, PageRequest, VaultQuery};
use quorate_node_api::ListenOptions;
use quorate_rpc::api::{AttachmentQuery, ClientId, FlowId, FlowKey, FlowState, Role};
use quorate_rpc::wire::proto;
use quorate_rpc::wire::proto::node_rpc_client::NodeRpcClient;
use quorate_rpc::{Client, ClientError, ErrorCode, Password, Tls};
use quorate_testkit::assert_contains;
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::poll::{until, within};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::codegen::Service as _;
use tonic::transport::Channel;

fn client_id(text: &str) -> ClientId {
    ClientId::new(text).unwrap()
}

async fn connect(addresses: &[SocketAddr], user: &str) -> Client {
    Client::connect(options(addresses, user)).await.unwrap()
}

fn has_failed_to_connect(client: &Client) -> bool {
    client.connect_error().is_some_and(|reason| reason != "not connected yet")
}

#[tokio::test]
async fn every_operation_round_trips() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let client = connect(&[instance.rpc], "ops").await;
    assert_eq!(client.connected_to().unwrap().1, party("PartyA").name);

    let info = client.node_info().await.unwrap();
    assert_eq!(info.legal_identities[0].certificates, [vec![1, 2], vec![3]]);
    assert_eq!(client.network_map_snapshot().await.unwrap(), [info]);
    assert_eq!(client.notary_identities().await.unwrap(), [party("Notary")]);
    let parameters = client.network_parameters().await.unwrap();
    assert_eq!(parameters.parameters.hash(), parameters.hash);
    let update = parameters.update.unwrap();
    assert_eq!((update.parameters.epoch, update.accepted), (2, false));
    let accepting = client.accept_new_network_parameters(update.hash);
    accepting.await.unwrap();
    let parameters = client.network_parameters().await.unwrap();
    assert!(parameters.update.unwrap().accepted);
    let found = client.party_from_name(party("PartyA").name).await;
    assert_eq!(found.unwrap(), Some(party("PartyA")));
    let found = client.party_from_name(party("Other").name).await;
    assert_eq!(found.unwrap(), None);
    let time = client.current_node_time().await.unwrap();
    assert_eq!(time.as_micros(), 1_234_567);
    let diagnostics = client.diagnostics().await.unwrap();
    assert_eq!(diagnostics.role, Role::Active);
    assert_eq!(diagnostics.flows_by_state[&FlowState::Hospitalised], 1);
    assert_eq!(diagnostics.queues[0].queued, 3);
    assert!(diagnostics.stops_when_drained && !diagnostics.draining);
    assert_eq!(diagnostics.lease.unwrap().generation, 4);
    assert_eq!(client.hospital().await.unwrap()[0].attempts, 2);
    let checkpoints = client.dump_checkpoints().await.unwrap();
    assert_eq!(checkpoints[0].content, json!({ "journal": [1, 2] }));
    let registered = client.registered_flows().await.unwrap();
    assert_eq!(registered[0].name, "test.Hold");
    // The fake node returns a different count from each of these methods.
    assert_eq!(client.pause_all_flows().await.unwrap(), 0);
    assert_eq!(client.pause_all_hospitalized_flows().await.unwrap(), 1);
    assert_eq!(client.retry_all_paused_flows().await.unwrap(), 2);
    assert_eq!(client.retry_all_paused_hospitalized_flows().await.unwrap(), 3);

    let page = client.vault_query(VaultQuery::default()).await.unwrap();
    assert_eq!(page.states[0].state.content, Some(json!({ "n": 1 })));
    assert_eq!(page.states[0].locked_by, Some(FlowId::from_bytes([3; 16])));
    let mut query = VaultQuery::default();
    query.page.after = Some(PageCursor("position".into()));
    let page = client.vault_query(query.clone()).await.unwrap();
    assert_eq!(page.next, query.page.after);
    let groups = client.vault_aggregate(AggregateQuery::default()).await;
    let expected = [
        AggregateValue::Integer(1 << 64),
        AggregateValue::Decimal("0.500000".into()),
        AggregateValue::Bytes(vec![1, 2]),
        AggregateValue::Null,
    ];
    assert_eq!(groups.unwrap()[0].values, expected);

    let transaction = fake::transaction();
    let fetched = client.transaction(transaction.id).await.unwrap();
    assert_eq!(fetched, transaction);

    client.set_flows_draining_mode(true).await.unwrap();
    assert!(client.is_flows_draining_mode().await.unwrap());

    let attachment: Vec<u8> = (0..1_000_000_u32).map(|n| n as u8).collect();
    let id = client.upload_attachment(&attachment).await.unwrap();
    assert!(client.attachment_exists(id).await.unwrap());
    assert_eq!(client.open_attachment(id).await.unwrap(), attachment);
    let mut query =
        AttachmentQuery { uploader: Some("user ops".into()), ..AttachmentQuery::default() };
    let found = client.query_attachments(query.clone()).await.unwrap();
    assert_eq!((found.len(), found[0].id, found[0].size), (1, id, 1_000_000));
    query.from = Some(found[0].stored_at);
    let since = client.query_attachments(query.clone()).await.unwrap();
    assert_eq!(since, found);
    query.until = query.from;
    assert!(client.query_attachments(query).await.unwrap().is_empty());

    client.graceful_shutdown(true, None).await.unwrap();
    assert_eq!(shared.shutdown_requests.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn client_id_deduplicates_starts_and_keeps_outcome() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let client = connect(&[instance.rpc], "ops").await;
    let start =
        || client.start_flow_with_client_id(client_id("pay-1"), "test.Hold", json!({ "a": 1 }));
    let first = start().await.unwrap();
    let again = start().await.unwrap();
    assert!(!first.handle().reattached && again.handle().reattached);
    assert_eq!(first.id(), again.id());
    assert_eq!(first.status().await.unwrap().state, FlowState::Running);
    let timed_out = first.result(Duration::ZERO).await.unwrap_err();
    assert!(matches!(timed_out, ClientError::TimedOut { .. }), "{timed_out}");

    let (result, ()) = tokio::join!(first.result(TIMEOUT), async {
        shared.finish(first.id(), Ok(json!("done")));
    });
    assert_eq!(result.unwrap(), "done");
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished[0].client_id, client_id("pay-1"));
    let attached = client.reattach_flow_with_client_id(client_id("pay-1")).await.unwrap();
    assert_eq!(attached.result(TIMEOUT).await.unwrap(), "done");
    assert!(attached.remove_client_id().await.unwrap());
    assert!(!client.remove_client_id(client_id("pay-1"), None).await.unwrap());
    assert_eq!(shared.started.load(Ordering::SeqCst), 1);

    let failing = client.start_flow("test.Hold", json!({})).await.unwrap();
    shared.finish(failing.id(), Err("no coins".into()));
    let failed = failing.result(TIMEOUT).await.unwrap_err();
    assert!(matches!(&failed, ClientError::FlowFailed { state: FlowState::Failed, .. }));
    assert_contains(&failed, "no coins");
}

#[tokio::test]
async fn client_id_is_visible_to_owner_and_admin() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let ops = connect(&[instance.rpc], "ops").await;
    let app = connect(&[instance.rpc], "app").await;
    let id = || client_id("pay-1");
    let start = async |client: &Client| {
        let started = client.start_flow_with_client_id(id(), "test.Hold", json!({}));
        started.await
    };
    let started = start(&app).await.unwrap();
    shared.finish(started.id(), Ok(json!("done")));

    let unknown = ops.reattach_flow_with_client_id(id()).await.unwrap_err();
    assert_eq!(unknown.code(), Some(ErrorCode::NotFound));
    assert!(!ops.remove_client_id(id(), None).await.unwrap());
    let finished = ops.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished, []);
    assert!(start(&app).await.unwrap().handle().reattached);

    // Permission to start a flow allows removing only the user's own client ids.
    let lacks = |error: ClientError, permission: &str| {
        assert_eq!(error.code(), Some(ErrorCode::PermissionDenied));
        assert_contains(&error, permission);
    };
    let removed = app.remove_client_id_as_admin(id(), None).await;
    lacks(removed.unwrap_err(), "InvokeRpc.removeClientIdAsAdmin");
    let finished = app.finished_flows_with_client_ids_as_admin().await;
    let permission = "InvokeRpc.finishedFlowsWithClientIdsAsAdmin";
    lacks(finished.unwrap_err(), permission);
    let finished = ops.finished_flows_with_client_ids_as_admin().await.unwrap();
    assert_eq!(finished[0].client_id, id());
    assert!(ops.remove_client_id_as_admin(id(), None).await.unwrap());
    assert!(!app.remove_client_id(id(), None).await.unwrap());
}

#[tokio::test]
async fn finished_flows_are_fetched_across_pages() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let client = connect(&[instance.rpc], "ops").await;
    let ids = ["pay-1", "pay-2", "pay-3"].map(client_id);
    for id in &ids {
        let start = client.start_flow_with_client_id(id.clone(), "test.Hold", json!({}));
        shared.finish(start.await.unwrap().id(), Ok(json!("done")));
    }
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    let listed: Vec<_> = finished.into_iter().map(|flow| flow.client_id).collect();
    assert_eq!(listed, ids);
}

#[tokio::test]
async fn denied_call_names_missing_permission() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let ops = connect(&[instance.rpc], "ops").await;
    let app = connect(&[instance.rpc], "app").await;
    let nobody = connect(&[instance.rpc], "nobody").await;
    let denial_message = |error: ClientError| match error {
        ClientError::Rejected { error, .. } => {
            assert_eq!(error.code, ErrorCode::PermissionDenied, "{error}");
            error.message
        }
        other => panic!("{other}"),
    };
    let missing = denial_message(nobody.node_info().await.unwrap_err());
    assert_contains(&missing, "InvokeRpc.nodeInfo");
    let missing = denial_message(app.start_flow("test.Other", json!({})).await.unwrap_err());
    assert_contains(&missing, "StartFlow.test.Other");
    let missing = denial_message(app.graceful_shutdown(false, None).await.unwrap_err());
    assert_contains(&missing, "InvokeRpc.terminate");
    assert_eq!(shared.shutdown_requests.load(Ordering::SeqCst), 0);
    let missing = denial_message(app.upload_attachment(b"x").await.unwrap_err());
    assert_contains(&missing, "InvokeRpc.uploadAttachment");
    let tracking = app.vault_track(quorate_rpc::TrackFrom::Now).await;
    assert!(denial_message(tracking.unwrap_err()).contains("InvokeRpc.vaultTrack"));

    // A user may query a flow's status only with permission to start that flow class.
    let own = app.start_flow("test.Hold", json!({})).await.unwrap();
    let other = ops.start_flow("test.Other", json!({})).await.unwrap();
    shared.finish(own.id(), Ok(json!(1)));
    assert_eq!(own.result(TIMEOUT).await.unwrap(), 1);
    let key = |flow: &quorate_rpc::RunningFlow| FlowKey::Flow(flow.id().clone());
    let missing = denial_message(app.flow_status(key(&other), TIMEOUT).await.unwrap_err());
    assert_contains(&missing, "InvokeRpc.flowStatus");
    denial_message(nobody.flow_result(key(&own), TIMEOUT).await.unwrap_err());
}

#[tokio::test]
async fn flow_status_hides_which_flow_ids_exist() {
    let instance = Instance::start(&FakeDatabase::new());
    let ops = connect(&[instance.rpc], "ops").await;
    let app = connect(&[instance.rpc], "app").await;
    let other = ops.start_flow("test.Other", json!({})).await.unwrap();
    let rejection = async |id: FlowId| {
        let status = app.flow_status(FlowKey::Flow(id), Duration::ZERO).await;
        match status.unwrap_err() {
            ClientError::Rejected { error, .. } => error,
            error => panic!("{error}"),
        }
    };
    let unknown = rejection(FlowId::from_bytes([0xee; 16])).await;
    assert_eq!(rejection(other.id().clone()).await, unknown);
}

#[tokio::test]
async fn json_values_are_limited_after_permission_check() {
    let instance = Instance::start(&FakeDatabase::new());
    let ops = connect(&[instance.rpc], "ops").await;
    let nobody = connect(&[instance.rpc], "nobody").await;
    let limit = quorate_rpc::api::MAX_JSON_VALUES;
    let many = json!({ "a": vec![0; limit] });
    let denied = nobody.start_flow("test.Hold", many.clone()).await;
    let code = denied.unwrap_err().code();
    assert_eq!(code, Some(ErrorCode::PermissionDenied));
    let rejected = ops.start_flow("test.Hold", many).await.unwrap_err();
    assert_contains(&rejected, "JSON values exceed");
    // Punctuation in a string does not count.
    let text = json!({ "a": "\",,".repeat(limit) });
    ops.start_flow("test.Hold", text).await.unwrap();
}

#[tokio::test]
async fn wrong_password_is_fatal_and_throttled() {
    let instance = Instance::start(&FakeDatabase::new());
    let logged_in = connect(&[instance.rpc], "ops").await;
    for attempt in 0..4 {
        let mut wrong = options(&[instance.rpc], "app");
        wrong.password = Password::from("guess");
        // A throttled client retries until its call times out.
        wrong.call_timeout = Duration::from_millis(100);
        let client = Client::new(wrong).unwrap();
        until("the connection fails", async || has_failed_to_connect(&client)).await;
        let error = client.connected().await.unwrap_err();
        match attempt {
            0..3 => assert_eq!(error.code(), Some(ErrorCode::Unauthenticated), "{error}"),
            _ => assert_contains(&error, "too many failed logins"),
        }
        assert!(!format!("{error:?}").contains("guess"));
    }
    // Throttling affects neither the authenticated connection nor new logins of its user from the
    // same address.
    logged_in.node_info().await.unwrap();
    let again = Client::connect(options(&[instance.rpc], "ops"));
    again.await.unwrap().node_info().await.unwrap();
}

async fn channel(instance: &Instance) -> Channel {
    let uri = format!("http://{}", instance.rpc);
    let endpoint = tonic::transport::Endpoint::new(uri).unwrap();
    endpoint.connect().await.unwrap()
}

/// Returns the generated gRPC client, for sending requests that `Client` cannot produce.
async fn raw_client(instance: &Instance) -> NodeRpcClient<Channel> {
    NodeRpcClient::new(channel(instance).await).max_encoding_message_size(64 * 1024 * 1024)
}

fn authenticated<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let value = "Basic b3BzOnNlY3JldA==".parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

#[track_caller]
fn assert_invalid<T>(response: Result<T, tonic::Status>, expected: &str) {
    let status = response.err().expect("the request must be rejected");
    assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
    assert_contains(&status.message(), expected);
}

#[tokio::test]
async fn invalid_requests_are_rejected_with_field_name() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let mut stub = raw_client(&instance).await;

    let unsigned = stub.node_info(proto::Empty {}).await.unwrap_err();
    assert_eq!(unsigned.code(), tonic::Code::Unauthenticated);

    let start = |flow: &str, arguments: &str, client_id: Option<&str>| {
        authenticated(proto::StartFlowRequest {
            client_id: client_id.map(Into::into),
            flow: flow.into(),
            arguments_json: arguments.into(),
            incarnation: None,
        })
    };
    let long = "x".repeat(129);
    let deep = "[".repeat(100_000);
    for (flow, arguments, id, expected) in [
        ("test.Hold", "{\"a\":", None, "arguments_json: EOF"),
        ("test.Hold", "[1]", None, "not an array"),
        ("test.Hold", "\"{}\"", None, "not a string"),
        ("", "{}", None, "flow class"),
        ("a\nb", "{}", None, "flow class"),
        ("test.Hold", "{}", Some(""), "client_id"),
        ("test.Hold", "{}", Some(long.as_str()), "client_id"),
        ("test.Hold", deep.as_str(), None, "recursion"),
    ] {
        let response = stub.start_flow(start(flow, arguments, id)).await;
        assert_invalid(response, expected);
    }
    let unknown = stub.start_flow(start("cash.Nothing", "", None)).await;
    assert_eq!(unknown.unwrap_err().code(), tonic::Code::NotFound);

    let flow = |id: &str| authenticated(proto::FlowIdRequest { flow_id: id.into() });
    assert_invalid(stub.kill_flow(flow("x")).await, "flow_id: 'x'");
    let no_key = proto::FlowStatusRequest::default();
    assert_invalid(stub.flow_status(authenticated(no_key)).await, "key");
    let query = |json: &str| authenticated(proto::VaultQueryRequest { query_json: json.into() });
    let response = stub.vault_query(query("{\"criterai\":1}")).await;
    assert_invalid(response, "criterai");
    let response = stub.vault_query(query("{\"page\":{\"number\":0}}")).await;
    assert_invalid(response, "start at 1");
    let name = proto::PartyFromNameRequest { name: "PartyA".into() };
    assert_invalid(stub.party_from_name(authenticated(name)).await, "name");
    let tx = proto::TransactionRequest { tx: "12".into() };
    assert_invalid(stub.transaction(authenticated(tx)).await, "tx");
    let track = proto::VaultTrackRequest { cursor: 5, ..Default::default() };
    assert_invalid(stub.vault_track(authenticated(track)).await, "cursor 5");
    let nothing = tokio_stream::iter([proto::AttachmentChunk { data: vec![], size: None }]);
    let response = stub.upload_attachment(authenticated(nothing)).await;
    assert_invalid(response, "empty");
    let cancelled = tokio_stream::iter([proto::AttachmentChunk { data: vec![1], size: Some(2) }]);
    assert_invalid(stub.upload_attachment(authenticated(cancelled)).await, "ended after 1 bytes");

    // Send bytes that are not valid HTTP/2, and open a connection that sends nothing.
    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff\xff",
        b"\0",
        b"",
    ] {
        let mut stream = TcpStream::connect(instance.rpc).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        stream.shutdown().await.unwrap();
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    assert_eq!(shared.started.load(Ordering::SeqCst), 0);
    stub.node_info(authenticated(proto::Empty {})).await.unwrap();
}

/// The server's routes are not generated from the `.proto` file, so a name could differ.
#[tokio::test]
async fn every_rpc_in_the_proto_file_is_routed() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut channel = channel(&instance).await;
    let mut is_routed = async |rpc: &str| {
        let request = axum::http::Request::post(format!("/quorate.rpc.v1.NodeRpc/{rpc}"))
            .header("authorization", "Basic b3BzOnNlY3JldA==")
            .body(tonic::body::Body::empty());
        poll_fn(|context| channel.poll_ready(context)).await.unwrap();
        let response = channel.call(request.unwrap()).await.unwrap();
        // A route rejects the missing message before it calls the node.
        response.headers()["grpc-status"] != "12"
    };
    let lines = include_str!("../../../rpc/proto/quorate/rpc/v1/node.proto").lines();
    let rpcs = lines.filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
    let rpcs: Vec<_> = rpcs.collect();
    assert!(rpcs.contains(&"Hello"), "{rpcs:?}");
    for rpc in rpcs {
        assert!(is_routed(rpc).await, "{rpc}");
    }
    assert!(!is_routed("Unknown").await);
}

/// Otherwise, unauthenticated clients could make the node buffer thousands of large messages.
#[tokio::test]
async fn authentication_precedes_reading_the_body() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut channel = channel(&instance).await;
    let endless = futures::stream::pending::<Result<Vec<u8>, std::io::Error>>();
    let body = tonic::body::Body::new(axum::body::Body::from_stream(endless));
    let request = axum::http::Request::post("/quorate.rpc.v1.NodeRpc/NodeInfo")
        .header("content-type", "application/grpc")
        .body(body)
        .unwrap();
    poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let response = timeout(TIMEOUT, channel.call(request)).await.unwrap();
    assert_eq!(response.unwrap().headers()["grpc-status"], "16");
}

#[tokio::test]
async fn message_size_is_limited_in_both_directions() {
    let instance = Instance::start(&FakeDatabase::new());
    let mut stub = raw_client(&instance).await;
    let request = |bytes: usize| {
        authenticated(proto::StartFlowRequest {
            client_id: None,
            flow: "test.Hold".into(),
            arguments_json: format!("{{\"a\":\"{}\"}}", "x".repeat(bytes)),
            incarnation: None,
        })
    };
    stub.start_flow(request(7 * 1024 * 1024)).await.unwrap();
    let status = stub.start_flow(request(9 * 1024 * 1024)).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    let status = stub.start_flow(request(30 * 1024 * 1024)).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::OutOfRange, "{status}");

    let client = connect(&[instance.rpc], "ops").await;
    let page_query = |size| VaultQuery { page: PageRequest::first(size), ..VaultQuery::default() };
    client.vault_query(page_query(800)).await.unwrap();
    let error = client.vault_query(page_query(900)).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::TooLarge), "{error}");
    assert_contains(&error, "smaller page");
    let too_large = quorate_rpc::api::MAX_ATTACHMENT_BYTES as u64 + 1;
    let error = client.upload_attachment_from(too_large, |_, _| true).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::TooLarge), "{error}");
}

#[tokio::test]
#[ignore = "full tier: transfers four responses that exceed the message size limit"]
async fn flow_lists_may_exceed_message_limit() {
    let instance = Instance::start(&FakeDatabase::new());
    let client = connect(&[instance.rpc], "ops").await;
    // The fake node reports the arguments as the flow's progress.
    let arguments = json!({ "a": "x".repeat(quorate_rpc::MAX_MESSAGE_BYTES / 3) });
    let mut started = Vec::new();
    for _ in 0..4 {
        let flow = client.start_flow("test.Hold", arguments.clone()).await;
        started.push(flow.unwrap().id().clone());
    }
    let listed = client.flows().await.unwrap();
    let listed: Vec<_> = listed.into_iter().map(|flow| flow.flow_id).collect();
    assert_eq!(listed, started);
    let hospitalised = client.hospital().await.unwrap();
    let hospitalised: Vec<_> = hospitalised.into_iter().map(|it| it.flow_id).collect();
    assert_eq!(hospitalised[1..], started);
    let dumped = client.dump_checkpoints().await.unwrap();
    let dumped: Vec<_> = dumped.into_iter().map(|it| it.flow_id).collect();
    assert_eq!(dumped[1..], started);

    let mut watcher = client.watch_flows().await.unwrap();
    for flow in &started {
        let next = timeout(TIMEOUT, watcher.next()).await.unwrap();
        assert_eq!(next.unwrap().flow_id, *flow);
    }
}

#[tokio::test]
async fn call_times_out() {
    let instance = Instance::start(&FakeDatabase::new());
    let client = client_with_short_timeout(&instance).await;
    let repeatable = client.start_flow_with_client_id(client_id("stuck"), "test.Stuck", json!({}));
    let once = client.start_flow("test.Stuck", json!({}));
    let both = futures::future::join(repeatable, once);
    let (repeatable, once) = timeout(Duration::from_secs(10), both).await.unwrap();
    assert!(matches!(repeatable, Err(ClientError::TimedOut { .. })));
    assert!(matches!(once, Err(ClientError::OutcomeUnknown { .. })));
    // The client is still usable, although a heavily loaded host can exceed its short timeout.
    let call_succeeds = async { while client.node_info().await.is_err() {} };
    timeout(TIMEOUT, call_succeeds).await.unwrap();
}

/// Otherwise, any client that can reach the port could use up all connection slots. Authenticated
/// connections may stay idle indefinitely.
#[tokio::test]
async fn unauthenticated_connections_are_evicted() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.max_connections = 3;
    listen.login_timeout = TIMEOUT * 2;
    let instance = Instance::with_listen_options(&FakeDatabase::new(), listen);
    let connect = || Client::connect(options(&[instance.rpc], "ops"));
    let logged_in = connect().await.unwrap();
    let mut events = logged_in.events();
    let mut unauthenticated = Vec::new();
    for _ in 0..20 {
        unauthenticated.push(TcpStream::connect(instance.rpc).await.unwrap());
    }
    let others = [connect().await.unwrap(), connect().await.unwrap()];
    for mut connection in unauthenticated {
        // The server may have sent data before closing the connection.
        let _ = timeout(TIMEOUT, connection.read_to_end(&mut Vec::new())).await.unwrap();
    }
    for client in others.iter().chain([&logged_in]) {
        client.node_info().await.unwrap();
    }
    let disturbed = timeout(Duration::ZERO, events.next()).await;
    assert!(disturbed.is_err(), "{disturbed:?}");
}

#[tokio::test]
async fn connections_without_login_time_out() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.login_timeout = Duration::from_millis(500);
    let instance = Instance::with_listen_options(&FakeDatabase::new(), listen);
    let logged_in = connect(&[instance.rpc], "ops").await;
    let is_closed_after = async |bytes: &[u8]| {
        let mut stream = TcpStream::connect(instance.rpc).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut received = Vec::new();
        let read = timeout(TIMEOUT, stream.read_to_end(&mut received));
        read.await.is_ok()
    };
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
    let closed = tokio::join!(is_closed_after(&[]), is_closed_after(&preface[..]));
    assert_eq!(closed, (true, true));
    logged_in.node_info().await.unwrap();
}

#[tokio::test]
async fn client_that_stops_reading_is_disconnected() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.unread_timeout = Duration::from_secs(1);
    let instance = Instance::with_listen_options(&FakeDatabase::new(), listen);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut client = socket.connect(instance.web).await.unwrap();
    let login =
        "GET /api/v1/node HTTP/1.1\r\nHost: node\r\nAuthorization: Basic b3BzOnNlY3JldA==\r\n\r\n";
    client.write_all(login.as_bytes()).await.unwrap();
    assert!(client.read(&mut [0; 64]).await.unwrap() > 0);
    // Request more data than the socket buffers can hold.
    let large = b"GET /openapi.json HTTP/1.1\r\nHost: node\r\n\r\n".repeat(1_000);
    client.write_all(&large).await.unwrap();
    within(TIMEOUT, "all connections are closed", async || instance.connections() == 0)
        .await
        .unwrap();
}

#[tokio::test]
async fn call_is_logged_if_its_client_disconnects() {
    let log = LogCapture::start(|event| event.target() == "quorate::audit");
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let client = connect(&[instance.rpc], "ops").await;
    let flow = client.start_flow("test.Hold", json!({})).await.unwrap();
    let mut queries = shared.status_queries.subscribe();
    tokio::select! {
        status = client.flow_status(FlowKey::Flow(flow.id().clone()), TIMEOUT) => panic!("{status:?}"),
        _ = queries.changed() => {}
    }
    assert_contains(&log.wait_for("INTERRUPTED").await, "flowStatus");
}

#[tokio::test]
async fn wrong_port_is_reported() {
    let instance = Instance::start(&FakeDatabase::new());
    let client = Client::new(options(&[instance.web], "ops")).unwrap();
    let is_wrong_port = |reason: String| reason.contains("this is not an RPC port");
    until("the wrong port is reported", async || client.connect_error().is_some_and(is_wrong_port))
        .await;
}

#[tokio::test]
async fn tls_handshake_verifies_server() {
    let certificate = rcgen::generate_simple_self_signed(vec!["node.example".into()]).unwrap();
    let key = certificate.signing_key.serialize_der().try_into().unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.cert.der().clone()], key)
        .unwrap();
    let instance = Instance::start_at(&FakeDatabase::new(), "127.0.0.1:0", Some(Arc::new(server)));

    let trusting = |roots: rustls::RootCertStore, name: &str| {
        let config = rustls::ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut options = options(&[instance.rpc], "ops");
        options.tls = Some(Tls { config: Arc::new(config), server_name: Some(name.into()) });
        // Less than the 10 s after which the server drops a silent connection.
        options.call_timeout = Duration::from_secs(9);
        options
    };
    // Idle connections do not block other clients' handshakes.
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(instance.rpc).await.unwrap());
    }
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.cert.der().clone()).unwrap();
    let client = Client::connect(trusting(roots.clone(), "node.example")).await.unwrap();
    client.node_info().await.unwrap();

    for wrong in [
        trusting(roots, "other.example"),
        trusting(rustls::RootCertStore::empty(), "node.example"),
        options(&[instance.rpc], "ops"),
    ] {
        let timed_out = quorate_rpc::Options { call_timeout: Duration::from_millis(100), ..wrong };
        let rejected = Client::new(timed_out).unwrap();
        until("the connection fails", async || has_failed_to_connect(&rejected)).await;
        let error = rejected.connected().await.unwrap_err();
        assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
    }
    client.node_info().await.unwrap();
}
