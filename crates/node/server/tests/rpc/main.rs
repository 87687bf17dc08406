//! The node's doors and the client, over real sockets, in front of a node in memory.

// clippy.toml allows these in test functions; here the helpers are tests too.
#![allow(clippy::unwrap_used, clippy::panic)]

mod failover;
mod fake;
mod web;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use fake::{Instance, PATIENCE, Shared, client_with_short_timeout, options, party, until};
use quorate_ledger::vault::{PageRequest, VaultQuery};
use quorate_node::rpc::ListenOptions;
use quorate_rpc::api::{AttachmentQuery, ClientId, FlowControl, FlowId, FlowKey, FlowState, Role};
use quorate_rpc::wire::proto;
use quorate_rpc::wire::proto::node_rpc_client::NodeRpcClient;
use quorate_rpc::{Client, ClientError, ErrorCode, Password, Tls};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::codegen::Service as _;
use tonic::transport::Channel;

fn client_id(text: &str) -> ClientId {
    ClientId::new(text).unwrap()
}

fn has_failed_to_connect(client: &Client) -> bool {
    client
        .obstacle()
        .is_some_and(|why| why != "not connected yet")
}

#[tokio::test]
async fn every_operation_answers_what_the_node_says() {
    let instance = Instance::start(&Shared::new());
    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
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
    let name = party("PartyA").name;
    assert_eq!(
        client.party_from_name(&name).await.unwrap(),
        Some(party("PartyA"))
    );
    assert_eq!(
        client.party_from_name(&party("Other").name).await.unwrap(),
        None
    );
    assert_eq!(
        client.current_node_time().await.unwrap().as_micros(),
        1_234_567
    );
    let diagnostics = client.diagnostics().await.unwrap();
    assert_eq!(diagnostics.role, Role::Active);
    assert_eq!(diagnostics.flows_by_state[&FlowState::Hospitalised], 1);
    assert_eq!(diagnostics.queues[0].queued, 3);
    assert!(diagnostics.stops_when_drained && !diagnostics.draining);
    assert_eq!(diagnostics.lease.unwrap().generation, 4);
    assert_eq!(client.hospital().await.unwrap()[0].attempts, 2);
    let checkpoints = client.dump_checkpoints().await.unwrap();
    assert_eq!(checkpoints[0].content, json!({ "journal": [1, 2] }));
    assert_eq!(
        client.registered_flows().await.unwrap()[0].name,
        "test.Hold"
    );
    let paused = client
        .control_flows(FlowControl::RetryAllPaused)
        .await
        .unwrap();
    assert_eq!(paused, FlowControl::RetryAllPaused as u64);

    let page = client.vault_query(&VaultQuery::default()).await.unwrap();
    assert_eq!(page.states[0].state.content, Some(json!({ "n": 1 })));
    assert_eq!(page.states[0].locked_by, Some(FlowId::from_bytes([3; 16])));

    client.set_flows_draining_mode(true).await.unwrap();
    assert!(client.is_flows_draining_mode().await.unwrap());

    let attachment: Vec<u8> = (0..1_000_000_u32).map(|n| n as u8).collect();
    let id = client.upload_attachment(&attachment).await.unwrap();
    assert!(client.attachment_exists(id).await.unwrap());
    assert_eq!(client.open_attachment(id).await.unwrap(), attachment);
    let mut query = AttachmentQuery {
        uploader: Some("user ops".into()),
        ..AttachmentQuery::default()
    };
    let found = client.query_attachments(query.clone()).await.unwrap();
    assert_eq!(
        (found.len(), found[0].id, found[0].size),
        (1, id, 1_000_000)
    );
    query.from = Some(found[0].stored_at);
    assert_eq!(
        client.query_attachments(query.clone()).await.unwrap(),
        found
    );
    query.until = query.from;
    assert!(client.query_attachments(query).await.unwrap().is_empty());

    client.graceful_shutdown(true).await.unwrap();
    assert_eq!(instance.node.shared.stops_asked.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_flow_is_started_once_under_its_client_id_and_its_outcome_is_kept() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    let start =
        || client.start_flow_with_client_id(client_id("pay-1"), "test.Hold", json!({ "a": 1 }));
    let first = start().await.unwrap();
    let again = start().await.unwrap();
    assert!(!first.handle().reattached && again.handle().reattached);
    assert_eq!(first.id(), again.id());
    assert_eq!(first.status().await.unwrap().state, FlowState::Running);
    let impatient = first.result(Duration::ZERO).await.unwrap_err();
    assert!(
        matches!(impatient, ClientError::TimedOut { .. }),
        "{impatient}"
    );

    let (result, ()) = tokio::join!(first.result(PATIENCE), async {
        shared.finish(first.id(), Ok(json!("done")));
    });
    assert_eq!(result.unwrap(), "done");
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished[0].client_id, client_id("pay-1"));
    let attached = client
        .reattach_flow_with_client_id(client_id("pay-1"))
        .await
        .unwrap();
    assert_eq!(attached.result(PATIENCE).await.unwrap(), "done");
    assert!(attached.forget().await.unwrap());
    assert!(!client.remove_client_id(client_id("pay-1")).await.unwrap());
    assert_eq!(shared.started.load(Ordering::SeqCst), 1);

    let failing = client.start_flow("test.Hold", json!({})).await.unwrap();
    shared.finish(failing.id(), Err("no coins".into()));
    let failed = failing.result(PATIENCE).await.unwrap_err();
    assert!(matches!(
        &failed,
        ClientError::FlowEnded {
            state: FlowState::Failed,
            ..
        }
    ));
    assert!(failed.to_string().contains("no coins"), "{failed}");
}

#[tokio::test]
async fn a_client_id_is_the_users_who_came_first_and_an_administrators() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let connect = |user: &str| Client::connect(options(&[instance.rpc], user));
    let (ops, app) = (connect("ops").await.unwrap(), connect("app").await.unwrap());
    let id = || client_id("pay-1");
    let start = async |client: &Client| {
        let started = client.start_flow_with_client_id(id(), "test.Hold", json!({}));
        started.await
    };
    let started = start(&app).await.unwrap();
    shared.finish(started.id(), Ok(json!("done")));

    let refused = start(&ops).await.unwrap_err();
    assert_eq!(refused.code(), Some(ErrorCode::PermissionDenied));
    let unknown = ops.reattach_flow_with_client_id(id()).await.unwrap_err();
    assert_eq!(unknown.code(), Some(ErrorCode::NotFound));
    assert!(!ops.remove_client_id(id()).await.unwrap());
    let finished = ops.finished_flows_with_client_ids().await.unwrap();
    assert_eq!(finished, []);
    assert!(start(&app).await.unwrap().handle().reattached);

    // Whoever may start a flow may remove what is his, and no more.
    let lacks = |error: ClientError, permission: &str| {
        assert_eq!(error.code(), Some(ErrorCode::PermissionDenied));
        assert!(error.to_string().contains(permission), "{error}");
    };
    let removed = app.remove_client_id_as_admin(id()).await;
    lacks(removed.unwrap_err(), "InvokeRpc.removeClientIdAsAdmin");
    let finished = app.finished_flows_with_client_ids_as_admin().await;
    let permission = "InvokeRpc.finishedFlowsWithClientIdsAsAdmin";
    lacks(finished.unwrap_err(), permission);
    let finished = ops.finished_flows_with_client_ids_as_admin().await.unwrap();
    assert_eq!(finished[0].client_id, id());
    assert!(ops.remove_client_id_as_admin(id()).await.unwrap());
    assert!(!app.remove_client_id(id()).await.unwrap());
}

#[tokio::test]
async fn all_finished_flows_are_told_however_many_answers_it_takes() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    let ids = ["pay-1", "pay-2", "pay-3"].map(client_id);
    for id in &ids {
        let start = client.start_flow_with_client_id(id.clone(), "test.Hold", json!({}));
        shared.finish(start.await.unwrap().id(), Ok(json!("done")));
    }
    let finished = client.finished_flows_with_client_ids().await.unwrap();
    let told: Vec<_> = finished.into_iter().map(|flow| flow.client_id).collect();
    assert_eq!(told, ids);
}

#[tokio::test]
async fn each_user_does_what_is_permitted_and_learns_what_is_missing() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let connect = |user: &str| Client::connect(options(&[instance.rpc], user));
    let (ops, app, nobody) = (
        connect("ops").await.unwrap(),
        connect("app").await.unwrap(),
        connect("nobody").await.unwrap(),
    );
    let refusal = |error: ClientError| match error {
        ClientError::Refused { error, .. } => {
            assert_eq!(error.code, ErrorCode::PermissionDenied, "{error}");
            error.message
        }
        other => panic!("{other}"),
    };
    let missing = refusal(nobody.node_info().await.unwrap_err());
    assert!(missing.contains("InvokeRpc.nodeInfo"), "{missing}");
    let missing = refusal(app.start_flow("test.Other", json!({})).await.unwrap_err());
    assert!(missing.contains("StartFlow.test.Other"), "{missing}");
    let missing = refusal(app.graceful_shutdown(false).await.unwrap_err());
    assert!(missing.contains("InvokeRpc.terminate"), "{missing}");
    assert_eq!(shared.stops_asked.load(Ordering::SeqCst), 0);
    let missing = refusal(app.upload_attachment(b"x").await.unwrap_err());
    assert!(missing.contains("InvokeRpc.uploadAttachment"), "{missing}");
    let tracking = app.vault_track(quorate_rpc::TrackFrom::Now).await;
    assert!(refusal(tracking.unwrap_err()).contains("InvokeRpc.vaultTrack"));

    // Who may start a flow may ask how it went, and nobody else.
    let own = app.start_flow("test.Hold", json!({})).await.unwrap();
    let other = ops.start_flow("test.Other", json!({})).await.unwrap();
    shared.finish(own.id(), Ok(json!(1)));
    assert_eq!(own.result(PATIENCE).await.unwrap(), 1);
    let key = |flow: &quorate_rpc::RunningFlow| FlowKey::Flow(flow.id().clone());
    let missing = refusal(app.flow_status(key(&other), PATIENCE).await.unwrap_err());
    assert!(missing.contains("InvokeRpc.flowStatus"), "{missing}");
    refusal(nobody.flow_result(key(&own), PATIENCE).await.unwrap_err());
}

#[tokio::test]
async fn a_wrong_password_is_final_and_guessing_becomes_slow() {
    let instance = Instance::start(&Shared::new());
    let settled = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    for attempt in 0..5 {
        let mut wrong = options(&[instance.rpc], "app");
        wrong.password = Password::from("guess");
        // A throttled client retries until its call times out.
        wrong.call_timeout = Duration::from_millis(100);
        let client = Client::new(wrong).unwrap();
        until(|| has_failed_to_connect(&client)).await;
        let error = client.connected().await.unwrap_err();
        match attempt {
            0..3 => assert_eq!(error.code(), Some(ErrorCode::Unauthenticated), "{error}"),
            _ => assert!(
                error.to_string().contains("too many failed logins"),
                "{error}"
            ),
        }
        assert!(!format!("{error:?}").contains("guess"));
    }
    // The connection that has logged in is not disturbed, and its user may come again from the same address.
    settled.node_info().await.unwrap();
    let again = Client::connect(options(&[instance.rpc], "ops"));
    again.await.unwrap().node_info().await.unwrap();
}

async fn channel(instance: &Instance) -> Channel {
    let uri = format!("http://{}", instance.rpc);
    let endpoint = tonic::transport::Endpoint::new(uri).unwrap();
    endpoint.connect().await.unwrap()
}

/// The generated client, for what ours would never send.
async fn raw(instance: &Instance) -> NodeRpcClient<Channel> {
    NodeRpcClient::new(channel(instance).await).max_encoding_message_size(64 * 1024 * 1024)
}

fn signed<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let value = "Basic b3BzOnNlY3JldA==".parse().unwrap();
    request.metadata_mut().insert("authorization", value);
    request
}

#[tokio::test]
async fn nonsense_is_refused_by_name_and_the_node_lives() {
    let shared = Shared::new();
    let instance = Instance::start(&shared);
    let mut stub = raw(&instance).await;

    let unsigned = stub.node_info(proto::Empty {}).await.unwrap_err();
    assert_eq!(unsigned.code(), tonic::Code::Unauthenticated);

    let refused = |status: tonic::Status, expected: &str| {
        assert_eq!(status.code(), tonic::Code::InvalidArgument, "{status}");
        assert!(status.message().contains(expected), "{status}");
    };
    let start = |flow: &str, arguments: &str, client_id: Option<&str>| {
        signed(proto::StartFlowRequest {
            client_id: client_id.map(Into::into),
            flow: flow.into(),
            arguments_json: arguments.into(),
        })
    };
    let long = "x".repeat(129);
    for (flow, arguments, id, expected) in [
        ("test.Hold", "{\"a\":", None, "arguments_json: EOF"),
        ("test.Hold", "[1]", None, "not a list"),
        ("test.Hold", "\"{}\"", None, "not a text"),
        ("", "{}", None, "flow class"),
        ("a\nb", "{}", None, "flow class"),
        ("test.Hold", "{}", Some(""), "client_id"),
        ("test.Hold", "{}", Some(long.as_str()), "client_id"),
    ] {
        let status = stub
            .start_flow(start(flow, arguments, id))
            .await
            .unwrap_err();
        refused(status, expected);
    }
    let deep = "[".repeat(100_000);
    refused(
        stub.start_flow(start("test.Hold", &deep, None))
            .await
            .unwrap_err(),
        "recursion",
    );
    let unknown = stub
        .start_flow(start("cash.Nothing", "", None))
        .await
        .unwrap_err();
    assert_eq!(unknown.code(), tonic::Code::NotFound);

    let flow = |id: &str| signed(proto::FlowIdRequest { flow_id: id.into() });
    refused(stub.kill_flow(flow("x")).await.unwrap_err(), "flow_id: 'x'");
    let no_key = proto::FlowStatusRequest::default();
    refused(stub.flow_status(signed(no_key)).await.unwrap_err(), "key");
    let control = proto::ControlFlowsRequest { action: 99 };
    refused(
        stub.control_flows(signed(control)).await.unwrap_err(),
        "action",
    );
    let query = |json: &str| {
        signed(proto::VaultQueryRequest {
            query_json: json.into(),
        })
    };
    refused(
        stub.vault_query(query("{\"criterai\":1}"))
            .await
            .unwrap_err(),
        "criterai",
    );
    refused(
        stub.vault_query(query("{\"page\":{\"number\":0}}"))
            .await
            .unwrap_err(),
        "from 1",
    );
    let name = proto::PartyFromNameRequest {
        name: "PartyA".into(),
    };
    refused(
        stub.party_from_name(signed(name)).await.unwrap_err(),
        "name",
    );
    let tx = proto::TransactionRequest { tx: "12".into() };
    refused(stub.transaction(signed(tx)).await.unwrap_err(), "tx");
    let track = proto::VaultTrackRequest {
        cursor: 5,
        from_now: false,
    };
    refused(
        stub.vault_track(signed(track)).await.unwrap_err(),
        "cursor 5",
    );
    let nothing = tokio_stream::iter([proto::AttachmentChunk { data: vec![] }]);
    refused(
        stub.upload_attachment(signed(nothing)).await.unwrap_err(),
        "empty",
    );

    // Bytes that are not the protocol at all, and a probe that says nothing.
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
    stub.node_info(signed(proto::Empty {})).await.unwrap();
}

/// Thousands of large messages would have to be put together otherwise, from anybody.
#[tokio::test]
async fn a_stranger_is_refused_before_his_message_is_read() {
    let instance = Instance::start(&Shared::new());
    let mut channel = channel(&instance).await;
    let endless = futures::stream::pending::<Result<Vec<u8>, std::io::Error>>();
    let body = tonic::body::Body::new(axum::body::Body::from_stream(endless));
    let request = axum::http::Request::post("/quorate.rpc.v1.NodeRpc/NodeInfo")
        .header("content-type", "application/grpc")
        .body(body)
        .unwrap();
    poll_fn(|context| channel.poll_ready(context))
        .await
        .unwrap();
    let answer = timeout(PATIENCE, channel.call(request)).await.unwrap();
    assert_eq!(answer.unwrap().headers()["grpc-status"], "16");
}

#[tokio::test]
async fn messages_are_bounded_in_both_directions() {
    let instance = Instance::start(&Shared::new());
    let mut stub = raw(&instance).await;
    let request = |bytes: usize| {
        signed(proto::StartFlowRequest {
            client_id: None,
            flow: "test.Hold".into(),
            arguments_json: format!("{{\"a\":\"{}\"}}", "x".repeat(bytes)),
        })
    };
    stub.start_flow(request(7 * 1024 * 1024)).await.unwrap();
    let status = stub.start_flow(request(9 * 1024 * 1024)).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::InvalidArgument);
    let status = stub
        .start_flow(request(30 * 1024 * 1024))
        .await
        .unwrap_err();
    assert_eq!(status.code(), tonic::Code::OutOfRange, "{status}");

    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    let ask = |size| {
        let page = PageRequest { number: 1, size };
        VaultQuery {
            page,
            ..VaultQuery::default()
        }
    };
    client.vault_query(&ask(800)).await.unwrap();
    let error = client.vault_query(&ask(900)).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::TooLarge), "{error}");
    assert!(error.to_string().contains("smaller page"), "{error}");
    let too_large = vec![0; quorate_rpc::api::MAX_ATTACHMENT_BYTES + 1];
    let error = client.upload_attachment(&too_large).await.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::TooLarge), "{error}");
}

#[tokio::test]
async fn all_flows_are_shown_though_no_message_carries_them_together() {
    let instance = Instance::start(&Shared::new());
    let client = Client::connect(options(&[instance.rpc], "ops"))
        .await
        .unwrap();
    // The node in memory shows them as progress.
    let arguments = json!({ "a": "x".repeat(quorate_rpc::MAX_MESSAGE_BYTES / 3) });
    let mut started = Vec::new();
    for _ in 0..4 {
        let flow = client.start_flow("test.Hold", arguments.clone()).await;
        started.push(flow.unwrap().id().clone());
    }
    let listed = client.flows().await.unwrap();
    let listed: Vec<_> = listed.into_iter().map(|flow| flow.flow_id).collect();
    assert_eq!(listed, started);
    let ill = client.hospital().await.unwrap();
    let ill: Vec<_> = ill.into_iter().map(|record| record.flow_id).collect();
    assert_eq!(ill[1..], started);
    let dumped = client.dump_checkpoints().await.unwrap();
    let dumped: Vec<_> = dumped.into_iter().map(|one| one.flow_id).collect();
    assert_eq!(dumped[1..], started);

    let mut watcher = client.watch_flows().await.unwrap();
    for flow in &started {
        let next = timeout(PATIENCE, watcher.next()).await.unwrap();
        assert_eq!(next.unwrap().flow_id, *flow);
    }
}

#[tokio::test]
async fn a_call_ends_when_its_time_is_up() {
    let instance = Instance::start(&Shared::new());
    let client = client_with_short_timeout(&instance).await;
    let repeatable = client.start_flow_with_client_id(client_id("stuck"), "test.Stuck", json!({}));
    let once = client.start_flow("test.Stuck", json!({}));
    let both = futures::future::join(repeatable, once);
    let (repeatable, once) = timeout(Duration::from_secs(10), both).await.unwrap();
    assert!(matches!(repeatable, Err(ClientError::TimedOut { .. })));
    assert!(matches!(once, Err(ClientError::OutcomeUnknown { .. })));
    // The client is still usable, although a busy machine can exceed its short timeout.
    let answered = async { while client.node_info().await.is_err() {} };
    timeout(PATIENCE, answered).await.unwrap();
}

/// Whoever can reach the port could keep everybody else out otherwise. Who has logged in may be as quiet as he likes.
#[tokio::test]
async fn connections_on_which_nobody_has_logged_in_give_way_to_new_ones() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.max_connections = 3;
    let instance = Instance::listening(&Shared::new(), listen);
    let connect = || Client::connect(options(&[instance.rpc], "ops"));
    let settled = connect().await.unwrap();
    let mut events = settled.events();
    let mut strangers = Vec::new();
    for _ in 0..20 {
        strangers.push(TcpStream::connect(instance.rpc).await.unwrap());
    }
    let others = [connect().await.unwrap(), connect().await.unwrap()];
    // All places belong to users now.
    strangers.push(TcpStream::connect(instance.rpc).await.unwrap());
    for mut stranger in strangers {
        // It may have been greeted before.
        let _ = timeout(PATIENCE, stranger.read_to_end(&mut Vec::new()))
            .await
            .unwrap();
    }
    for client in others.iter().chain([&settled]) {
        client.node_info().await.unwrap();
    }
    let disturbed = timeout(Duration::ZERO, events.next()).await;
    assert!(disturbed.is_err(), "{disturbed:?}");
}

#[tokio::test]
async fn who_reads_nothing_of_what_he_is_sent_is_disconnected() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.unread_patience = Duration::from_secs(1);
    let instance = Instance::listening(&Shared::new(), listen);
    let socket = TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    let mut client = socket.connect(instance.web).await.unwrap();
    let login =
        "GET /api/v1/node HTTP/1.1\r\nHost: node\r\nAuthorization: Basic b3BzOnNlY3JldA==\r\n\r\n";
    client.write_all(login.as_bytes()).await.unwrap();
    assert!(client.read(&mut [0; 64]).await.unwrap() > 0);
    // More than the system takes for the server.
    let large = b"GET /openapi.json HTTP/1.1\r\nHost: node\r\n\r\n".repeat(1_000);
    client.write_all(&large).await.unwrap();
    until(|| instance.connections() == 0).await;
}

#[tokio::test]
async fn whoever_takes_another_port_for_that_of_rpc_is_told() {
    let instance = Instance::start(&Shared::new());
    let client = Client::new(options(&[instance.web], "ops")).unwrap();
    let is_told = |why: String| why.contains("this is not an RPC port");
    until(|| client.obstacle().is_some_and(is_told)).await;
}

#[tokio::test]
async fn tls_protects_both_doors() {
    let certificate = rcgen::generate_simple_self_signed(vec!["node.example".into()]).unwrap();
    let key = certificate.signing_key.serialize_der().try_into().unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.cert.der().clone()], key)
        .unwrap();
    let instance = Instance::start_at(&Shared::new(), "127.0.0.1:0", Some(Arc::new(server)));

    let trusting = |roots: rustls::RootCertStore, name: &str| {
        let config = rustls::ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut options = options(&[instance.rpc], "ops");
        options.tls = Some(Tls {
            config: Arc::new(config),
            server_name: Some(name.into()),
        });
        // Less than the 10 s after which the server drops a silent connection.
        options.call_timeout = Duration::from_secs(9);
        options
    };
    // Those who connect and say nothing keep nobody from a handshake.
    let mut silent = Vec::new();
    for _ in 0..100 {
        silent.push(TcpStream::connect(instance.rpc).await.unwrap());
    }
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.cert.der().clone()).unwrap();
    let client = Client::connect(trusting(roots.clone(), "node.example"))
        .await
        .unwrap();
    client.node_info().await.unwrap();

    for wrong in [
        trusting(roots, "other.example"),
        trusting(rustls::RootCertStore::empty(), "node.example"),
        options(&[instance.rpc], "ops"),
    ] {
        let impatient = quorate_rpc::Options {
            call_timeout: Duration::from_millis(100),
            ..wrong
        };
        let refused = Client::new(impatient).unwrap();
        until(|| has_failed_to_connect(&refused)).await;
        let error = refused.connected().await.unwrap_err();
        assert!(matches!(error, ClientError::Unreachable { .. }), "{error}");
    }
    client.node_info().await.unwrap();
}
