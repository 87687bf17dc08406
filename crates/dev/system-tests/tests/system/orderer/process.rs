//! Process behaviour that Fabric's scripts and integration tests rely on: signals, StatsD metrics
//! and startup errors. [`Node`] checks the invocation and the use of standard error in every test.

use std::fs;
use std::process::Command;

use quorate_fabric::envelope::RawEnvelope;
use quorate_orderer_admin::grpc::SeekTarget;
use quorate_testkit::poll::TIMEOUT;
use rustix::process::Signal;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::orderer::single::seek;
use crate::orderer::support::{CallEvent, CallStatus, Delivery, HttpClient, Node, bytes};

/// The metrics that the integration tests of Fabric v2.5 and v3.1 expect at their StatsD server.
const AWAITED: &[&str] = &[
    "grpc.server.stream_request_duration.orderer_AtomicBroadcast.Broadcast.OK",
    "grpc.server.stream_request_duration.orderer_AtomicBroadcast.Deliver.",
    "grpc.server.stream_requests_received.orderer_AtomicBroadcast.Deliver:",
    "grpc.server.stream_requests_completed.orderer_AtomicBroadcast.Deliver.",
    "grpc.server.stream_messages_received.orderer_AtomicBroadcast.Deliver",
    "grpc.server.stream_messages_sent.orderer_AtomicBroadcast.Deliver",
    "logging.entries_checked.info:",
    "logging.entries_written.info:",
    "go.mem.gc_completed_count:",
    "ledger.blockchain_height",
    "ledger.blockstorage_commit_time",
    "consensus.etcdraft.committed_block_number",
    "participation.consensus_relation",
];

fn missing(received: &[u8]) -> Vec<&'static str> {
    let received = String::from_utf8_lossy(received);
    let is_missing = |name: &&str| !received.contains(&format!("ordererorg_orderer.{name}"));
    AWAITED.iter().copied().filter(is_missing).collect()
}

#[tokio::test]
async fn statsd_metrics_and_sigterm_match_fabric() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap().to_string();
    let mut orderer = Node::on_free_ports(0)
        .with("METRICS_PROVIDER", "statsd")
        .with("METRICS_STATSD_NETWORK", "tcp")
        .with("METRICS_STATSD_ADDRESS", &address)
        .with("METRICS_STATSD_WRITEINTERVAL", "200ms")
        .with("METRICS_STATSD_PREFIX", "ordererorg_orderer")
        .start()
        .await;
    orderer.join_recorded("fixture1").await;
    orderer.wait_until_leader("fixture1").await;
    // The orderer closes a call after any status other than SUCCESS.
    let line = orderer.connect().await;
    let mut call = line.broadcast().await;
    call.send(bytes("statuses/requests/b-no-payload.pb"));
    assert_eq!(call.response().await.unwrap().0, 400);
    let event = call.next().await;
    assert!(matches!(event, CallEvent::Closed(CallStatus(0, _))));
    let mut call = line.deliver().await;
    call.send(seek("nowhere", SeekTarget::Newest, SeekTarget::Newest, 0));
    let response = call.delivery().await.unwrap();
    assert!(matches!(response, Delivery::Status(404)), "{response:?}");
    let event = call.next().await;
    assert!(matches!(event, CallEvent::Closed(CallStatus(0, _))));

    let (mut lines, _) = timeout(TIMEOUT, server.accept()).await.unwrap().unwrap();
    let mut received = Vec::with_capacity(1 << 20);
    let listening = async {
        while !missing(&received).is_empty() {
            let count = lines.read_buf(&mut received).await.unwrap();
            assert_ne!(count, 0, "the orderer closed the connection");
        }
    };
    let in_time = timeout(TIMEOUT, listening).await.is_ok();
    assert!(in_time, "metrics not received: {:?}", missing(&received));

    orderer.signal(Signal::TERM).unwrap();
    orderer.wait_for_log("Received signal: 15 (terminated)").await;
    orderer.stop_cleanly().await;
}

#[tokio::test]
#[ignore = "full tier: waits until the orderer stops retrying"]
async fn startup_failure_is_reported() {
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = taken.local_addr().unwrap();
    let mut node = Node::on_free_ports(0).with("GENERAL_LISTENPORT", &address.port().to_string());
    let reason = format!("cannot listen on {address}");
    node.assert_start_fails(&reason).await;

    let dir = tempfile::tempdir().unwrap();
    let unknown = "General: { ListenHost: localhost }";
    fs::write(dir.path().join("orderer.yaml"), unknown).unwrap();
    let ended = Command::new(crate::binary())
        .arg("orderer")
        .env("FABRIC_CFG_PATH", dir.path())
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(78), "{stderr}");
    assert!(stderr.starts_with("failed to parse config: "), "{stderr}");
    let reason = "'General' has invalid keys: ListenHost";
    assert!(stderr.contains(reason), "{stderr}");
}

#[tokio::test]
async fn rejections_are_logged_and_answered_with_the_reason() {
    let orderer = Node::on_free_ports(0).with("GENERAL_MAXRECVMSGSIZE", "1000").start().await;

    let mut call = orderer.connect().await.broadcast().await;
    call.send(RawEnvelope::new(&[0; 1997], &[]).encoded().clone());
    let CallStatus(code, reason) = call.response().await.unwrap_err();
    let expected = "grpc: received message larger than max (2000 vs. 1000)";
    assert_eq!((code, reason.as_str()), (8, expected));
    orderer.wait_for_log(expected).await;

    let response = orderer.admin().join(&vec![0; 8 << 20]).await;
    let expected = "increase ChannelParticipation.MaxRequestBodySize";
    assert!(response.body.contains(expected), "{response:?}");
    orderer.wait_for_log(expected).await;

    let anonymous = HttpClient::new(orderer.ports.admin, None);
    let error = anonymous.try_request("POST", "/", &[], &[0; 50_000]).await.unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    orderer.wait_for_log("tls: client didn't provide a certificate").await;

    for (port, line) in [
        (orderer.ports.admin, "http: TLS handshake error"),
        (orderer.ports.general, "Server TLS handshake failed"),
    ] {
        for _ in 0..100 {
            let _ = HttpClient::plain(port).try_request("GET", "/", &[], b"").await;
        }
        orderer.wait_for_log(line).await;
        assert!(orderer.log().matches(line).count() <= 60, "{line}");
    }
}
