//! `operations.json`: the operations endpoint over real sockets, plain and with TLS, and the names
//! of the metrics.

use std::collections::BTreeSet;

use rustix::process::Signal;
use serde_json::Value;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::orderer::support::{
    HttpClient, HttpResponse, Identity, Node, json_fixture, same_text, text,
};

async fn send_case(client: &HttpClient, case: &Value) -> HttpResponse {
    let body = text(case, "request_body").as_bytes();
    client.replay(case, body).await
}

fn compare(response: &HttpResponse, case: &Value) -> Option<String> {
    // These bodies vary with time and version, so only their keys are compared.
    const OWN: &[&str] = &["/healthz", "/version", "/metrics"];
    let own = OWN.contains(&text(case, "path")) && case["status"] == 200;
    let body = text(case, "response_body");
    let same_body =
        if own { keys(&response.body) == keys(body) } else { same_text(&response.body, body) };
    let same_header = |name: &str| {
        let recorded = text(&case["response_headers"], name);
        let got = response.headers.get(&name.to_ascii_lowercase());
        got.map(String::as_str).unwrap_or_default() == recorded
    };
    let same_headers =
        ["Content-Type", "X-Content-Type-Options", "Allow"].into_iter().all(same_header);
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

    let mut orderer = Node::on_free_ports(0).start().await;
    let client = HttpClient::plain(orderer.ports.operations);
    for case in cases.iter().filter(|case| text(case, "setup").is_empty()) {
        differences.extend(compare(&send_case(&client, case).await, case));
    }
    let version = client.get("/version").await;
    let version: Value = serde_json::from_str(&version.body).unwrap();
    assert_eq!(version["CommitSHA"], quorate_cli::REVISION);

    let [certificate, key, ca] =
        ["server.crt", "server.key", "ca.crt"].map(|file| orderer.tls(file).display().to_string());
    orderer.stop_cleanly().await;
    orderer.set("OPERATIONS_TLS_ENABLED", "true");
    orderer.set("OPERATIONS_TLS_CERTIFICATE", &certificate);
    orderer.set("OPERATIONS_TLS_PRIVATEKEY", &key);
    orderer.set("OPERATIONS_TLS_CLIENTROOTCAS", &format!("[{ca}]"));
    orderer.run().await;
    let anonymous = HttpClient::new(orderer.ports.operations, None);
    let known = HttpClient::new(orderer.ports.operations, Some(Identity::admin()));
    for case in cases.iter().filter(|case| !text(case, "setup").is_empty()) {
        let without = text(case, "name").ends_with("without-client-certificate");
        let client = if without { &anonymous } else { &known };
        differences.extend(compare(&send_case(client, case).await, case));
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn log_format_and_sigusr1_report() {
    let mut orderer = Node::on_free_ports(0).with("CONSENSUS_TICKINTERVALOVERRIDE", "642ms");
    orderer.set_variable("FABRIC_LOGGING_FORMAT", "json");
    orderer.run().await;
    orderer.join_recorded("fixture1").await;
    orderer
        .wait_for_log(
            "TickIntervalOverride is set, overriding channel configuration tick interval to 642ms",
        )
        .await;
    orderer.signal(Signal::USR1).unwrap();
    orderer.wait_for_log("Received signal: ").await;
    orderer.wait_for_log("Go routines report").await;
    let log = orderer.log();
    // The last line may be incomplete.
    let (log, _) = log.rsplit_once('\n').unwrap();
    for line in log.lines() {
        let read: Value = serde_json::from_str(line).unwrap();
        assert!(read["fields"]["message"].is_string(), "{line}");
    }

    orderer.stop_cleanly().await;
    orderer.set_variable("FABRIC_LOGGING_FORMAT", "%{level}|%{message}");
    orderer.run().await;
    orderer.wait_for_log("INFO|Beginning to serve requests").await;
}

#[tokio::test]
async fn grpc_health_reports_the_services_of_the_port() {
    let orderer = Node::on_free_ports(0).start().await;
    let mut client = orderer.connect().await.health();
    let request = |name: &str| HealthCheckRequest { service: name.to_owned() };
    for name in ["", "orderer.AtomicBroadcast", "orderer.Cluster", "grpc.health.v1.Health"] {
        let response = client.check(request(name)).await.unwrap();
        assert_eq!(response.get_ref().status(), ServingStatus::Serving, "{name}");
    }
    assert_eq!(client.check(request("other")).await.unwrap_err().code(), tonic::Code::NotFound);
    for (name, status) in [("", ServingStatus::Serving), ("other", ServingStatus::ServiceUnknown)] {
        let mut updates = client.watch(request(name)).await.unwrap().into_inner();
        assert_eq!(updates.message().await.unwrap().unwrap().status(), status);
    }
}

#[tokio::test]
async fn status_includes_the_enrollment_ca() {
    let orderer = Node::on_free_ports(0).start().await;
    let (_, body) = orderer.get("/healthz/detailed").await.unwrap();
    assert!(body.contains("enrollment CA"), "{body}");
}
