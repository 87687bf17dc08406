//! `operations.json`: the operations endpoint over real sockets, plain and with TLS, and the names
//! of the metrics.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::Value;

use crate::orderer::support::{
    HttpClient, HttpResponse, Identity, Node, fixture, json_fixture, same_text, text,
};

fn headers(case: &Value) -> Vec<(String, String)> {
    let headers = case["request_headers"].as_object();
    let headers = headers.into_iter().flatten();
    headers
        .map(|(name, value)| (name.clone(), value.as_str().unwrap().to_owned()))
        .collect()
}

async fn send_case(client: &HttpClient, case: &Value) -> HttpResponse {
    let body = text(case, "request_body").as_bytes();
    client
        .request(
            text(case, "method"),
            text(case, "path"),
            &headers(case),
            body,
        )
        .await
}

fn compare(response: &HttpResponse, case: &Value) -> Option<String> {
    // These bodies vary with time and version, so only their keys are compared.
    const OWN: &[&str] = &["/healthz", "/version", "/metrics"];
    let own = OWN.contains(&text(case, "path")) && case["status"] == 200;
    let body = text(case, "response_body");
    let same_body = if own {
        keys(&response.body) == keys(body)
    } else {
        same_text(&response.body, body)
    };
    let same_header = |name: &str| {
        let recorded = text(&case["response_headers"], name);
        let got = response.headers.get(&name.to_ascii_lowercase());
        got.map(String::as_str).unwrap_or_default() == recorded
    };
    let same_headers = ["Content-Type", "X-Content-Type-Options", "Allow"]
        .into_iter()
        .all(same_header);
    let same = Some(u64::from(response.status)) == case["status"].as_u64();
    (!(same && same_body && same_headers))
        .then(|| format!("{}: {response:?}\n    recorded {case}", text(case, "name")))
}

/// Returns the keys of a JSON object, or an empty set for any other text.
fn keys(body: &str) -> BTreeSet<String> {
    let value: Value = serde_json::from_str(body).unwrap_or_default();
    let keys = value.as_object().into_iter().flatten();
    keys.map(|(key, _)| key.clone()).collect()
}

#[tokio::test]
async fn operations_responses_match_recording() {
    let recorded = json_fixture("participation/operations.json");
    let cases = recorded.as_array().unwrap();
    let mut differences = Vec::new();

    let orderer = Node::on_free_ports(0).start().await;
    let client = HttpClient::plain(orderer.operations_port());
    for case in cases.iter().filter(|case| text(case, "setup").is_empty()) {
        differences.extend(compare(&send_case(&client, case).await, case));
    }
    let version = client.request("GET", "/version", &[], b"").await;
    let version: Value = serde_json::from_str(&version.body).unwrap();
    assert_eq!(version["CommitSHA"], quorate_cli::REVISION);

    let tls =
        fixture("crypto/ordererOrganizations/orderer.test/orderers/orderer0.orderer.test/tls");
    let file = |name: &str| tls.join(name).display().to_string();
    let mut node = orderer.stop().await;
    node.set("ORDERER_OPERATIONS_TLS_ENABLED", "true");
    node.set("ORDERER_OPERATIONS_TLS_CERTIFICATE", file("server.crt"));
    node.set("ORDERER_OPERATIONS_TLS_PRIVATEKEY", file("server.key"));
    node.set(
        "ORDERER_OPERATIONS_TLS_CLIENTROOTCAS",
        format!("[{}]", file("ca.crt")),
    );
    let orderer = node.start().await;
    let anonymous = HttpClient::new(orderer.operations_port(), None);
    let known = HttpClient::new(orderer.operations_port(), Some(Identity::admin()));
    for case in cases.iter().filter(|case| !text(case, "setup").is_empty()) {
        let without = text(case, "name").ends_with("without-client-certificate");
        let client = if without { &anonymous } else { &known };
        differences.extend(compare(&send_case(client, case).await, case));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn log_format_and_sigusr1_report() {
    let orderer = Node::on_free_ports(0)
        .with("FABRIC_LOGGING_FORMAT", "json")
        .with("ORDERER_CONSENSUS_TICKINTERVALOVERRIDE", "642ms")
        .start()
        .await;
    orderer.join("genesis/fixture1.block").await;
    orderer
        .wait_for_log(
            "TickIntervalOverride is set, overriding channel configuration tick interval to 642ms",
        )
        .await;
    orderer.signal(Signal::USR1);
    orderer.wait_for_log("Received signal: ").await;
    orderer.wait_for_log("Go routines report").await;
    let log = orderer.log();
    // The last line may be incomplete.
    let (log, _) = log.rsplit_once('\n').unwrap();
    for line in log.lines() {
        let read: Value = serde_json::from_str(line).unwrap();
        assert!(read["fields"]["message"].is_string(), "{line}");
    }

    let mut node = orderer.stop().await;
    node.set("FABRIC_LOGGING_FORMAT", "%{level}|%{message}");
    let orderer = node.start().await;
    orderer
        .wait_for_log("INFO|Beginning to serve requests")
        .await;
}
