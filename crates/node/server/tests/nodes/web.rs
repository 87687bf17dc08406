//! Tests a running node's status page, JSON API, health probes and metrics endpoint.

use quorate_testkit::assert_contains;
use serde_json::{Value, json};

use crate::world::*;

#[tokio::test(flavor = "multi_thread")]
async fn web_api_and_operations_endpoint_respond() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let web = a.addresses.web.unwrap();
    let (status, page) = http(web, "GET", "/", None, "").await;
    assert_eq!(status, 200);
    assert_contains(&page, "PartyA");
    let (status, description) = http(web, "GET", "/openapi.json", None, "").await;
    let description: Value = serde_json::from_str(&description).unwrap();
    assert_eq!(status, 200);
    assert!(description["paths"].get("/api/v1/vault/query").is_some());

    let api = async |method: &str, path: &str, body: Value| {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let path = format!("/api/v1{path}");
        let (status, body) = http(web, method, &path, Some("admin:secret"), &body).await;
        let body: Value = serde_json::from_str(&body).unwrap_or_default();
        (status, body)
    };
    let arguments = json!({ "amount": "7.25", "currency": "GBP" });
    let start = json!({ "flow": "cash.Issue", "arguments": arguments, "clientId": "web" });
    let (status, handle) = api("POST", "/flows", start).await;
    assert_eq!(status, 200, "{handle}");
    let (status, flow) = api("GET", "/client-ids/web?waitMillis=20000", Value::Null).await;
    assert_eq!(status, 200, "{flow}");
    assert_eq!(flow["state"], json!("completed"), "{flow}");
    assert_eq!(flow["flowId"], handle["flowId"]);
    let (_, finished) = api("GET", "/client-ids", Value::Null).await;
    assert_eq!(finished[0]["clientId"], json!("web"), "{finished}");
    let (_, later) = api("GET", "/client-ids?after=web", Value::Null).await;
    assert_eq!(later, json!([]));
    let (status, states) = api("POST", "/vault/query", json!({})).await;
    assert_eq!((status, &states["total"]), (200, &json!(1)), "{states}");
    assert_eq!(states["states"][0]["content"]["amount"], json!("7.25 GBP"));
    let query = json!({ "groupBy": ["cash.currency"], "aggregates": [{ "sum": "cash.amount" }] });
    let (_, groups) = api("POST", "/vault/aggregate", query).await;
    let expected = json!([{ "key": [{ "text": "GBP" }], "values": [{ "integer": "725" }] }]);
    assert_eq!(groups, expected);
    for (path, query) in [
        ("/vault/aggregate", json!({ "groupBy": ["cash.colour"] })),
        ("/vault/query", json!({ "page": { "after": "x" } })),
    ] {
        let (status, error) = api("POST", path, query).await;
        assert_eq!(status, 400, "{error}");
    }
    let path = format!("/transactions/{}", flow["result"]["tx"].as_str().unwrap());
    let (status, transaction) = api("GET", &path, Value::Null).await;
    assert_eq!((status, &transaction["final"]), (200, &json!(true)));
    let (status, error) = api("POST", "/flows", json!({ "flow": "no.Such" })).await;
    assert_eq!(status, 404);
    assert_eq!(error["error"]["code"], json!("NOT_FOUND"));
    let (status, _) = http(web, "GET", "/api/v1/flows", None, "").await;
    assert_eq!(status, 401);
    let rounded = r#"{"flow": "cash.Issue",
        "arguments": {"amount": 1.000000000000000001, "currency": "GBP"}}"#;
    let (status, error) = http(web, "POST", "/api/v1/flows", Some("admin:secret"), rounded).await;
    assert!(status == 400 && error.contains("in quotes"), "{status}: {error}");

    let get = |path: &'static str| http(a.operations, "GET", path, None, "");
    let (status, ready) = get("/readyz").await;
    let ready: Value = serde_json::from_str(&ready).unwrap();
    assert_eq!(status, 200, "{ready}");
    assert_eq!(ready["status"], json!("active"), "{ready}");
    assert!(ready["generation"].is_u64() && ready["node"].as_str().unwrap().contains("PartyA"));
    let (status, health) = get("/healthz").await;
    assert_eq!(status, 200, "{health}");
    let (_, detail) = get("/healthz/detailed").await;
    for component in ["database", "flows"] {
        assert_contains(&detail, component);
    }
    let (status, metrics) = get("/metrics").await;
    assert_eq!(status, 200);
    for metric in [
        "quorate_flows_started_total 1",
        "quorate_flows_success_total 1",
        "quorate_flows_in_flight 0",
        "quorate_flows_duration_seconds_count{class=\"cash.Issue\",outcome=\"success\"} 1",
        "quorate_flows_start_seconds_count 1",
        "quorate_flows_request_seconds_count{request=\"sign\"} 1",
        "quorate_flows_queue_length 0",
        "quorate_p2p_inbound_queue_length 0",
        "quorate_p2p_send_queue_size 0",
        "quorate_database_commit_seconds_count ",
    ] {
        assert!(metrics.contains(metric), "{metric} is not in {metrics}");
    }
    let (_, metrics) = http(notary.operations, "GET", "/metrics", None, "").await;
    assert_contains(&metrics, "quorate_notary_request_queue_size 0");
    stop_all([a, notary]).await;
}
