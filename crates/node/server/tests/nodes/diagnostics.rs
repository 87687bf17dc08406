//! Tests the support bundle, pings, and the gauges of waiting flows.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use quorate_node_admin::support_bundle::write_support_bundle;
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_rpc::control::CONTROL_SOCKET;
use quorate_runtime::{Clock, Tasks};
use quorate_testkit::poll::until;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::world::*;

/// Writes a support bundle and returns its files by name.
async fn bundle(configuration: &NodeConfiguration, file: &Path) -> BTreeMap<String, String> {
    let written = write_support_bundle(configuration, "1.2.3", &Clock::system(), file).await;
    written.unwrap();
    let mode = fs::metadata(file).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0);
    let mut archive =
        tar::Archive::new(flate2::read::GzDecoder::new(fs::File::open(file).unwrap()));
    let mut files = BTreeMap::new();
    for entry in archive.entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        let path = entry.path().unwrap();
        files.insert(path.file_name().unwrap().display().to_string(), text);
    }
    files
}

#[tokio::test(flavor = "multi_thread")]
async fn support_bundle_of_a_stopped_node_has_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path();
    let port = quorate_testkit::ports::free_port();
    let main = format!(
        r#"myLegalName = "O=PartyA, L=Osaka, C=JP"
p2pAddress = "a:1", rpcSettings.address = "a:2"
include "included.conf"
keyStorePassword = "PLANTED\"file"
rpcUsers = [{{ user = a, password = ${{RPC_PASSWORD}}, permissions = [ALL] }}]
dataSourceProperties.dataSource.url = "postgres://a:PLANTED%2Furl@127.0.0.1:{port}/a?sslpassword=PLANTED"
dataSourceProperties.connectionTimeout = 100
telemetry {{ openTelemetryEnabled = true, endpoint = "http://a:3/traces?token=PLANTED" }}
cryptoServiceName = PKCS11, cryptoServiceConf = hsm.conf
acceptUnprotected = [rpc-without-tls, clear-text-rpc-password, telemetry-without-tls]
"#
    );
    let log = r#"first PLANTED"file PLANTED\"file PLANTED-include PLANTED-variable
PLANTED-override PLANTED-pin PLANTED/url postgres://a:PLANTED%2Furl@a/a last
unfinished PLANTED-inc"#;
    fs::create_dir(base.join("logs")).unwrap();
    for (file, text) in [
        ("node.conf", main.as_str()),
        ("included.conf", "trustStorePassword = PLANTED-include"),
        ("hsm.conf", "library = a, tokenLabel = a, pin = PLANTED-pin"),
        ("logs/node-a.log", log),
        ("logs/notes", "PLANTED"),
    ] {
        fs::write(base.join(file), text).unwrap();
    }
    std::os::unix::fs::symlink("notes", base.join("logs/node-b.log")).unwrap();
    let variables = [
        ("RPC_PASSWORD", "PLANTED-variable"),
        ("CORDA_dataSourceProperties_dataSource_password", "PLANTED-override"),
    ];
    let options =
        LoadOptions { environment: variables.into_iter().collect(), ..LoadOptions::default() };
    let configuration = NodeConfiguration::load(base, None, &options).unwrap();

    let files = bundle(&configuration, &base.join("bundle.tar.gz")).await;
    for (name, text) in &files {
        assert!(!text.contains("PLANTED"), "{name}: {text}");
    }
    for (name, part) in [
        ("configuration.txt", "keyStorePassword = ********"),
        ("node-a.log", "first"),
        ("node-a.log", "last"),
        ("status.json", "unavailable: no node responds"),
        ("database.txt", "unavailable: "),
    ] {
        assert!(files[name].contains(part), "{name}: {}", files[name]);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for gauges to be refreshed"]
async fn waiting_flow_appears_in_gauges_and_bundle_until_the_instance_steps_down() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA")
        .with("flowMonitorPeriodMillis = 100, flowMonitorSuspensionLoggingThresholdMillis = 100")
        .with("enterpriseConfiguration.mutualExclusionConfiguration.on = true");
    let world = TestNetwork::new(specs).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let base = world.directory("PartyA");
    let tasks = Tasks::new("");
    a.control.listen(&base, &name("PartyA"), "1.2.3", &tasks).unwrap();
    let client = a.client().await;
    issue(&client, "987654").await;
    start_flow(&client, "cash.Payment", payment("987654", "PartyB")).await;
    let metrics = async || http(a.operations, "GET", "/metrics", None, "").await.1;
    until("the payment counts as stuck", async || {
        let text = metrics().await;
        text.contains("quorate_flows_stuck 1\n")
            && text.contains("quorate_p2p_outbound_queue_length{")
            && !text.contains("quorate_flows_suspended_duration_max_seconds 0\n")
    })
    .await;

    let files = bundle(&load_configuration(&base), &base.join("bundle.tar.gz")).await;
    for (name, part) in [
        ("version.txt", "1.2.3"),
        ("certificates.txt", "subject: O=PartyA"),
        ("status.json", r#""role": "active""#),
        ("health.json", r#""database": "OK""#),
        ("metrics.txt", "quorate_flows_stuck"),
        ("database.txt", "quarantine: none"),
        ("database.txt", "lease: held"),
        ("database.txt", "cash.Payment, SUSPENDED"),
    ] {
        assert!(files[name].contains(part), "{name}: {}", files[name]);
    }
    assert!(!files["database.txt"].contains("GBP"));

    for _ in 0..2 {
        start_flow(&client, "test.Examine", json!({})).await;
    }
    let sample = until("a sample counts the stuck and the hospitalised flows", async || {
        let latest = client.node_activity(None).await.unwrap().latest;
        latest.filter(|it| (it.stuck, it.hospitalised) == (1, 2))
    })
    .await;
    assert!(sample.round_trip_micros > Some(0), "{sample:?}");

    let stepped_down =
        until("the instance is a standby", async || a.control.report().role == "standby");
    tokio::select! {
        _ = a.socket.hand_over() => {}
        _ = stepped_down => {}
    }
    let text = metrics().await;
    for gauge in ["stuck", "in_flight", "suspended_duration_max_seconds"] {
        let line = format!("quorate_flows_{gauge} 0\n");
        assert!(text.contains(&line), "{gauge}: {text}");
    }
    assert!(!text.contains("quorate_p2p_outbound_queue_length{"));
    let refusal = a.socket.ping(None, false).await.unwrap_err().to_string();
    assert!(refusal.contains("this instance is standby"), "{refusal}");
    tasks.stop(Duration::from_secs(5)).await;
    stop_all([a, notary]).await;
}

/// PartyB is offline.
#[tokio::test(flavor = "multi_thread")]
async fn ping_reports_each_peer_and_notary() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let ping = async |name: Option<&str>, notaries| {
        let name = name.map(str::to_owned);
        let results = match a.socket.ping(name, notaries).await {
            Ok(results) => results.into_iter(),
            Err(error) => {
                assert!(error.to_string().contains("has no such"), "{error}");
                return Vec::new();
            }
        };
        Vec::from_iter(results.map(|result| (result.node, result.failure.is_none())))
    };
    let up = || (name("Notary"), true);
    let down = || (name("PartyB"), false);
    assert_eq!(ping(None, false).await, [up(), down()]);
    assert_eq!(ping(Some("partyb"), false).await, [down()]);
    assert_eq!(ping(Some(name("Notary").as_str()), false).await, [up()]);
    assert_eq!(ping(None, true).await, [up()]);
    assert!(ping(Some("PartyB"), true).await.is_empty());
    let unknown = a.socket.ping(Some("PartyC".to_owned()), false).await.unwrap_err();
    assert!(unknown.to_string().contains("no party 'PartyC'; similar names"), "{unknown}");
    stop_all([a, notary]).await;
}

/// Sends one HTTP request to a node's control socket, and returns the whole response.
async fn raw_control_request(node: &ActiveNode, request: &str) -> String {
    let path = node.socket_directory.path().join(CONTROL_SOCKET);
    let mut stream = UnixStream::connect(path).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn control_socket_and_web_port_serve_different_methods() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    for (request, expected) in [
        ("GET /api/v1/local/report HTTP/1.1", r#""role":"active""#),
        ("GET /api/v1/apps HTTP/1.1", "200 OK"),
        ("GET /api/v1/flows HTTP/1.1", "the control socket does not serve"),
        ("POST /api/v1/local/ping HTTP/1.1\r\nContent-Length: 65537", "TOO_LARGE"),
        ("GET / HTTP/1.1", "404 Not Found"),
        ("not HTTP", "400 Bad Request"),
    ] {
        let response = raw_control_request(&a, &format!("{request}\r\n\r\n")).await;
        assert!(response.contains(expected), "{request}: {response}");
    }
    let web = a.addresses.web.unwrap();
    assert_eq!(http(web, "GET", "/api/v1/local/report", None, "").await.0, 404);
    assert_eq!(http(web, "GET", "/api/v1/apps", None, "").await.0, 401);
    a.stop().await;
}
