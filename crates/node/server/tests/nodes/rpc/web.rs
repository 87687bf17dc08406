//! Tests the web server with raw HTTP requests.

use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fake::{FakeDatabase, Instance, TIMEOUT, entry};

/// `ops:secret`, `app:secret`.
pub(crate) const OPS: &str = "Authorization: Basic b3BzOnNlY3JldA==\r\n";
const APP: &str = "Authorization: Basic YXBwOnNlY3JldA==\r\n";
pub(crate) const JSON: &str = "Content-Type: application/json\r\n";

pub(crate) async fn open(instance: &Instance, head: &str, body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(instance.web).await.unwrap();
    let head =
        format!("{head}Host: node\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes()).await.unwrap();
    // The server may reject the request from its headers and not read the body.
    let _ = stream.write_all(body).await;
    stream
}

async fn exchange(instance: &Instance, head: &str, body: &[u8]) -> (u16, String, Vec<u8>) {
    let mut stream = open(instance, head, body).await;
    let mut response = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut response)).await;
    read.unwrap().unwrap();
    let blank_line = response.windows(4).position(|four| four == b"\r\n\r\n");
    let end = blank_line.unwrap() + 4;
    let head = std::str::from_utf8(&response[..end]).unwrap().to_lowercase();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    let mut body = response[end..].to_vec();
    if head.contains("transfer-encoding: chunked") {
        body = dechunked(&body);
    }
    (status, head, body)
}

fn dechunked(mut bytes: &[u8]) -> Vec<u8> {
    let mut whole = Vec::new();
    loop {
        let end = bytes.windows(2).position(|two| two == b"\r\n").unwrap();
        let size = usize::from_str_radix(std::str::from_utf8(&bytes[..end]).unwrap(), 16).unwrap();
        if size == 0 {
            return whole;
        }
        whole.extend_from_slice(&bytes[end + 2..end + 2 + size]);
        bytes = &bytes[end + 4 + size..];
    }
}

pub(crate) async fn request_json(
    instance: &Instance,
    line: &str,
    headers: &str,
    body: &str,
) -> (u16, Value) {
    let head = format!("{line} HTTP/1.1\r\n{headers}");
    let (status, _, body) = exchange(instance, &head, body.as_bytes()).await;
    let value = if body.is_empty() { Value::Null } else { serde_json::from_slice(&body).unwrap() };
    (status, value)
}

/// Sends a request without a body.
async fn call(instance: &Instance, line: &str, headers: &str) -> (u16, Value) {
    request_json(instance, line, headers, "").await
}

#[tokio::test]
async fn status_page_reports_role() {
    let instance = Instance::start(&FakeDatabase::new());
    let (status, head, body) = exchange(&instance, "GET / HTTP/1.1\r\n", b"").await;
    let page = String::from_utf8(body).unwrap();
    assert_eq!(status, 200);
    assert!(head.contains("text/html"));
    assert_contains(&page, "O=PartyA, L=Osaka, C=JP");
    assert_contains(&page, "serving");
    instance.node.serving.store(false, Ordering::SeqCst);
    let (status, _, body) = exchange(&instance, "GET / HTTP/1.1\r\n", b"").await;
    assert_eq!(status, 503);
    assert!(String::from_utf8(body).unwrap().contains("standby"));
    // Diagnostics remain available on a standby.
    let (status, diagnostics) = call(&instance, "GET /api/v1/diagnostics", OPS).await;
    assert_eq!((status, &diagnostics["role"]), (200, &json!("standby")));
    let (status, rejection) = call(&instance, "GET /api/v1/node", OPS).await;
    assert_eq!(status, 503);
    assert_eq!(rejection["error"]["code"], json!("NOT_READY"));
}

#[tokio::test]
async fn json_api_enforces_rpc_permissions() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let (status, head, body) = exchange(&instance, "GET /api/v1/node HTTP/1.1\r\n", b"").await;
    assert_eq!(status, 401);
    assert_contains(&head, "www-authenticate: basic");
    assert!(String::from_utf8(body).unwrap().contains("UNAUTHENTICATED"));
    let (status, info) = call(&instance, "GET /api/v1/node", APP).await;
    assert_eq!((status, &info["serial"]), (200, &json!(42)));
    let (status, rejection) = call(&instance, "GET /api/v1/flows", APP).await;
    assert_eq!(status, 403);
    assert_eq!(rejection["error"]["code"], json!("PERMISSION_DENIED"));
    let message = rejection["error"]["message"].as_str().unwrap();
    assert_contains(&message, "InvokeRpc.stateMachinesSnapshot");

    let headers = format!("{APP}{JSON}");
    let start =
        json!({ "clientId": "pay-1", "flow": "test.Hold", "arguments": { "a": 1 } }).to_string();
    let (status, handle) = request_json(&instance, "POST /api/v1/flows", &headers, &start).await;
    assert_eq!(status, 200, "{handle}");
    assert_eq!(handle["reattached"], json!(false), "{handle}");
    let flow = handle["flowId"].as_str().unwrap();
    shared.finish(&flow.parse().unwrap(), Ok(json!([1, 2])));
    let line = format!("GET /api/v1/flows/{flow}?waitMillis=5000");
    let (_, flow_by_id) = call(&instance, &line, APP).await;
    assert_eq!(flow_by_id["result"], json!([1, 2]), "{flow_by_id}");
    let (_, by_client) = call(&instance, "GET /api/v1/client-ids/pay-1", APP).await;
    assert_eq!(by_client, flow_by_id);
    // Only the owner and the admin endpoints can access the client id.
    let path = "/api/v1/client-ids/pay-1";
    assert_eq!(call(&instance, &format!("GET {path}"), OPS).await.0, 404);
    let delete = format!("DELETE {path}");
    assert_eq!(call(&instance, &delete, OPS).await.1, json!(false));
    let all = "GET /api/v1/admin/client-ids";
    assert_eq!(call(&instance, all, APP).await.0, 403);
    let (_, finished) = call(&instance, all, OPS).await;
    assert_eq!(finished[0]["clientId"], json!("pay-1"), "{finished}");
    let as_admin = "DELETE /api/v1/admin/client-ids/pay-1";
    assert_eq!(call(&instance, as_admin, APP).await.0, 403);
    let other_flow = flow.replace(|it: char| it.is_ascii_hexdigit(), "f");
    let of_other_flow = format!("{delete}?flowId={other_flow}");
    assert_eq!(call(&instance, &of_other_flow, APP).await.1, json!(false));
    assert_eq!(call(&instance, &format!("{delete}?flowId={flow}"), APP).await.1, json!(true));
    assert_eq!(call(&instance, as_admin, OPS).await.1, json!(false));

    let headers = format!("{OPS}{JSON}");
    let query = r#"{"criteria":{"stateTypes":["test.Thing.State"]},"page":{"size":1}}"#;
    let (status, page) = request_json(&instance, "POST /api/v1/vault/query", &headers, query).await;
    assert_eq!(status, 200, "{page}");
    assert_eq!(page["states"][0]["content"]["n"], json!(1), "{page}");
    let enable = r#"{"enabled":true}"#;
    let (status, _) = request_json(&instance, "PUT /api/v1/draining", &headers, enable).await;
    assert_eq!(status, 204);
    let (_, draining) = call(&instance, "GET /api/v1/draining", OPS).await;
    assert_eq!(draining, json!(true));
    let line = "GET /api/v1/parties?name=O=PartyA,%20L=Osaka,C=JP";
    let (_, party) = call(&instance, line, OPS).await;
    assert_eq!(party["name"], json!("O=PartyA, L=Osaka, C=JP"));

    let head = format!("POST /api/v1/attachments HTTP/1.1\r\n{OPS}");
    let (status, _, body) = exchange(&instance, &head, b"some bytes").await;
    let uploaded: Value = serde_json::from_slice(&body).unwrap();
    let id = uploaded["id"].as_str().unwrap();
    assert_eq!(status, 201);
    let head = format!("GET /api/v1/attachments/{id} HTTP/1.1\r\n{OPS}");
    assert_eq!(exchange(&instance, &head, b"").await.2, b"some bytes");
    let line = "GET /api/v1/attachments?uploader=user%20ops&from=1970-01-01T00:00:01Z";
    let (_, found) = call(&instance, line, OPS).await;
    assert_eq!(found[0]["id"], json!(id));
    assert_eq!(found[0]["size"], json!(10));
    let line = format!("{line}&until=1970-01-01T00:00:01Z");
    assert_eq!(call(&instance, &line, OPS).await.1, json!([]));
}

#[tokio::test]
async fn invalid_requests_get_helpful_errors() {
    let instance = Instance::start(&FakeDatabase::new());
    let json_ops = format!("{OPS}{JSON}");
    for (line, headers, body, status, expected) in [
        ("POST /api/v1/flows", &*json_ops, "{\"flow\":", 400, "EOF"),
        ("POST /api/v1/flows", &json_ops, "{\"flow\":\"test.Hold\",\"args\":{}}", 400, "args"),
        ("POST /api/v1/flows", OPS, "{}", 400, "Content-Type"),
        ("POST /api/v1/vault/query", &json_ops, "{\"page\":{\"size\":0}}", 400, "states"),
        ("GET /api/v1/flows/x", OPS, "", 400, "'x' is not a flow id"),
        ("GET /api/v1/flows/00000000-0000-0000-0000-000000000000", OPS, "", 404, "not known"),
        ("GET /api/v1/flows?unknown=1&waitMillis=x", OPS, "", 200, ""),
        ("GET /api/v1/vault/updates?cursor=x", OPS, "", 400, "cursor"),
        ("GET /api/v1/transactions/12", OPS, "", 400, "id"),
        ("GET /api/v1/attachments?from=today", OPS, "", 400, "invalid time"),
        (
            "GET /api/v1/attachments?from=2026-01-31T10:30:00+01:00&until=2027-01-31T10:30:00%2B01:00",
            OPS,
            "",
            200,
            "",
        ),
        ("GET /api/v1/nothing", OPS, "", 404, "openapi.json"),
        ("DELETE /api/v1/flows", OPS, "", 405, "openapi.json"),
    ] {
        let (actual_status, value) = request_json(&instance, line, headers, body).await;
        assert_eq!(actual_status, status, "{line}: {value}");
        assert!(value.to_string().contains(expected), "{line}: {value}");
    }
    let large = "x".repeat(12 * 1024 * 1024);
    let head = format!("POST /api/v1/flows HTTP/1.1\r\n{json_ops}");
    let mut stream = open(&instance, &head, large.as_bytes()).await;
    let mut start = [0; 12];
    if stream.read_exact(&mut start).await.is_ok() {
        assert_eq!(&start[9..], b"413");
    }
    // CSRF protection: cross-origin requests cannot use the browser's cached credentials.
    let head = format!(
        "POST /api/v1/flow-control/pauseAll HTTP/1.1\r\n{OPS}Origin: http://evil.example\r\n"
    );
    assert_eq!(exchange(&instance, &head, b"").await.0, 403);
    let head =
        format!("POST /api/v1/flow-control/pauseAll HTTP/1.1\r\n{OPS}Origin: http://node\r\n");
    assert_eq!(exchange(&instance, &head, b"").await.0, 200);
}

#[tokio::test]
async fn large_body_is_denied_before_it_is_read() {
    let instance = Instance::start(&FakeDatabase::new());
    // `nobody:secret`.
    let nobody = "Authorization: Basic bm9ib2R5OnNlY3JldA==\r\n";
    for path in ["flows", "vault/query"] {
        let mut stream = TcpStream::connect(instance.web).await.unwrap();
        let head = format!(
            "POST /api/v1/{path} HTTP/1.1\r\nHost: node\r\n{nobody}{JSON}\
             Content-Length: 8000000\r\n\r\n"
        );
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut start = [0; 12];
        let read = timeout(TIMEOUT, stream.read_exact(&mut start)).await;
        read.unwrap().unwrap();
        assert_eq!(&start[9..], b"403", "{path}");
    }
}

#[tokio::test]
async fn oversized_json_gets_short_error() {
    let instance = Instance::start(&FakeDatabase::new());
    let headers = format!("{OPS}{JSON}");
    let long_key = format!("{{\"{}\":1}}", "x".repeat(100_000));
    let many = vec![0; quorate_rpc::api::MAX_JSON_VALUES];
    let many = json!({ "flow": "test.Hold", "arguments": { "a": many } }).to_string();
    for (body, expected) in [(long_key, "unknown field"), (many, "JSON values exceed")] {
        let (status, error) = request_json(&instance, "POST /api/v1/flows", &headers, &body).await;
        let error = error.to_string();
        assert_eq!(status, 400);
        assert_contains(&error, expected);
        assert!(error.len() < 4096, "{} bytes", error.len());
    }
}

#[tokio::test]
async fn vault_updates_support_polling_and_sse() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    for _ in 0..5 {
        shared.record();
    }
    let line = "GET /api/v1/vault/updates?cursor=2&limit=2";
    let (_, batch) = call(&instance, line, OPS).await;
    assert_eq!(batch["cursor"], json!("4"));
    assert_eq!(batch["updates"][0]["cursor"], json!("3"));
    let line = "GET /api/v1/vault/updates?cursor=5&waitMillis=10000";
    let waiting = call(&instance, line, OPS);
    let recording = async {
        until("the request waits", async || shared.has_waiter()).await;
        shared.record();
    };
    let ((_, batch), ()) = tokio::join!(waiting, recording);
    assert_eq!(batch["updates"][0]["cursor"], json!("6"));

    let head = format!(
        "GET /api/v1/vault/updates HTTP/1.1\r\n{OPS}Accept: text/event-stream\r\n\
         Last-Event-ID: 4\r\n"
    );
    let mut lines = BufReader::new(open(&instance, &head, b"").await).lines();
    let mut ids = Vec::new();
    while ids.len() < 3 {
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap();
        if let Some(id) = line.unwrap().unwrap().strip_prefix("id: ") {
            ids.push(id.to_owned());
            if ids.len() == 2 {
                shared.record();
            }
        }
    }
    assert_eq!(ids, ["5", "6", "7"]);
    // An open stream does not block a graceful shutdown.
    assert!(instance.stop().await);
}

#[tokio::test]
async fn flow_updates_reset_on_foreign_cursor() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let headers = format!("{OPS}{JSON}");
    let start = r#"{"flow":"test.Hold"}"#;
    let (_, handle) = request_json(&instance, "POST /api/v1/flows", &headers, start).await;
    let path = "GET /api/v1/flow-updates";
    let (_, first) = call(&instance, path, OPS).await;
    assert_eq!(first["all"], json!(true), "{first}");
    assert_eq!(first["flows"][0]["flowId"], handle["flowId"], "{first}");
    let id = handle["flowId"].as_str().unwrap().parse().unwrap();
    shared.finish(&id, Ok(json!(null)));
    shared.remove_flow(&id);
    let line = format!("{path}?cursor={}", first["cursor"]);
    let (_, second) = call(&instance, &line, OPS).await;
    assert_eq!(second["all"], json!(false), "{second}");
    assert_eq!(second["flows"][0]["state"], json!("completed"), "{second}");
    let (_, other) = call(&instance, &format!("{path}?cursor=7"), OPS).await;
    assert_eq!((&other["all"], &other["flows"]), (&json!(true), &json!([])));
}

#[tokio::test]
async fn network_map_updates_return_changed_map() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let path = "GET /api/v1/network-map-updates";
    let (_, previous) = call(&instance, path, OPS).await;
    assert_eq!(previous["nodes"].as_array().unwrap().len(), 1, "{previous}");
    let hash = previous["hash"].as_str().unwrap();
    let line = format!("{path}?hash={hash}");
    assert_eq!(call(&instance, &line, OPS).await.1, previous);

    let line = format!("{line}&waitMillis=20000");
    let ((_, map), ()) = tokio::join!(call(&instance, &line, OPS), async {
        shared.set_other_nodes(vec![entry("PartyB", 1)]);
    });
    assert_eq!(map["nodes"][1]["serial"], json!(1), "{map}");

    let head =
        format!("{path} HTTP/1.1\r\n{OPS}Accept: text/event-stream\r\nLast-Event-ID: {hash}\r\n");
    let mut lines = BufReader::new(open(&instance, &head, b"").await).lines();
    let id = loop {
        let line = timeout(TIMEOUT, lines.next_line()).await.unwrap();
        if let Some(id) = line.unwrap().unwrap().strip_prefix("id: ") {
            break id.to_owned();
        }
    };
    assert_eq!(json!(id), map["hash"]);
}

#[tokio::test]
async fn openapi_paths_are_served() {
    let instance = Instance::start(&FakeDatabase::new());
    let (status, description) = request_json(&instance, "GET /openapi.json", "", "").await;
    assert_eq!(status, 200);
    let paths = description["paths"].as_object().unwrap();
    let mut operations = 0;
    for (path, verbs) in paths {
        for verb in verbs.as_object().unwrap().keys() {
            operations += 1;
            let path = path.replace("{flowId}", "00000000-0000-0000-0000-000000000000");
            let path = path.replace("{id}", &"0".repeat(64)).replace("{clientId}", "none");
            let line = format!("{} {path}", verb.to_uppercase());
            // A 401 shows that the route exists and requires authentication.
            let (status, _) = request_json(&instance, &line, "", "").await;
            assert_eq!(status, 401, "{line}");
        }
    }
    // `hello` is not in the method table.
    assert_eq!(operations, quorate_rpc::Method::all().count() + 1);
}
