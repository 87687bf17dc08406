//! Tests of the Deliver service: responses recorded from Fabric, access changes, channel removal
//! and client disconnects.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures::{FutureExt, stream};
use prost::Message;
use quorate_blockstore::Ledgers;
use quorate_fabric::block as rules;
use quorate_fabric::envelope::{ChannelHeader, EnvelopeParts};
use quorate_fabric::msp::SigningIdentity;
use quorate_fabric::proto::common::{Block, Envelope, Header, Payload};
use quorate_fabric::proto::orderer::seek_position::Type;
use quorate_fabric::proto::orderer::{
    SeekNewest, SeekNextCommit, SeekOldest, SeekPosition, SeekSpecified,
};
use quorate_identity::mutual_tls::CertificateSummary;
use quorate_identity::x509::Certificate;
use quorate_orderer_admin::grpc::SeekTarget::{Newest, NextCommit, Oldest};
use quorate_orderer_admin::grpc::{SeekRequest, SeekTarget};
use quorate_runtime::metrics::Metrics;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio_stream::wrappers::UnboundedReceiverStream;

use super::*;
use crate::cluster::tests::read_fixture;
use crate::metrics::OrdererMetrics;
use crate::transport::listener::{Peer, PeerCertificate};

/// How long a test waits for an expected response before it fails.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The time of the requests that the tests sign, in microseconds since the Unix epoch.
const NOW: i64 = 1_800_000_000_123_456;

fn read(path: &str) -> Bytes {
    read_fixture(path).into()
}

/// A fake channel with a real genesis block followed by dummy blocks.
struct FakeChannel {
    config: Mutex<Arc<ChannelConfig>>,
    store: BlockStore,
    outage: Mutex<watch::Sender<bool>>,
    orderers_only: AtomicBool,
}

impl FakeChannel {
    fn set_config(&self, config: ChannelConfig) {
        *self.config.lock().unwrap() = Arc::new(config);
    }

    fn set_outage(&self, outage: bool) {
        self.outage.lock().unwrap().send_replace(outage);
    }

    /// Closes the outage watch channel, which terminates all existing Deliver streams.
    fn stop_serving(&self) {
        *self.outage.lock().unwrap() = watch::Sender::new(false);
    }

    fn grow_to(&self, height: u64) {
        while self.store.height() < BlockNumber(height) {
            let newest = self.store.newest().unwrap();
            let number = newest.number() + 1;
            let envelope = Bytes::from(format!("envelope of block {number}"));
            let block = rules::new_block(number, newest.header_hash(), vec![envelope]);
            self.store.append(&StoredBlock::new(&block).unwrap()).unwrap();
        }
    }
}

impl Channel for FakeChannel {
    fn config(&self) -> Arc<ChannelConfig> {
        self.config.lock().unwrap().clone()
    }

    fn store(&self) -> &BlockStore {
        &self.store
    }

    fn outage(&self) -> watch::Receiver<bool> {
        self.outage.lock().unwrap().subscribe()
    }

    fn is_orderers_only(&self) -> bool {
        self.orderers_only.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
struct FakeChannels(BTreeMap<String, Arc<FakeChannel>>);

impl Channels for FakeChannels {
    fn channel(&self, id: &str) -> Result<Arc<dyn Channel>, Status> {
        let channel = self.0.get(id).ok_or(Status::NotFound)?.clone();
        Ok(channel)
    }
}

/// A test orderer whose channels are created from genesis blocks.
struct TestNode {
    channels: Arc<FakeChannels>,
    ledgers: Ledgers,
    _dir: TempDir,
}

impl TestNode {
    fn new(ids: &[&str]) -> Self {
        Self::with_max_file_bytes(64 << 20, ids)
    }

    fn with_max_file_bytes(bytes: u64, ids: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open_with_file_size(dir.path(), bytes).unwrap();
        let mut channels = FakeChannels::default();
        for id in ids {
            let path = match *id {
                "fixturetx" => "statuses/system-channel/fixturetx-genesis.block".to_owned(),
                _ => format!("genesis/{id}.block"),
            };
            let block = Block::decode(read(&path)).unwrap();
            let store = ledgers.get_or_create(id).unwrap();
            store.append(&StoredBlock::new(&block).unwrap()).unwrap();
            let channel = FakeChannel {
                config: Mutex::new(Arc::new(ChannelConfig::from_block(&block).unwrap())),
                store,
                outage: Mutex::new(watch::Sender::new(false)),
                orderers_only: AtomicBool::new(false),
            };
            channels.0.insert((*id).to_owned(), Arc::new(channel));
        }
        Self { channels: Arc::new(channels), ledgers, _dir: dir }
    }

    fn channel(&self, id: &str) -> &FakeChannel {
        &self.channels.0[id]
    }

    /// Opens a call with the default options at time `now`, and sends `request`.
    fn request(&self, request: RawEnvelope, now: i64) -> TestCall {
        let call = self.call(options(), Clock::manual(now).0, None);
        call.send(request);
        call
    }

    fn service(&self, options: DeliverOptions, clock: Clock, metrics: &Metrics) -> DeliverService {
        let metrics = OrdererMetrics::new(metrics, false);
        DeliverService::new(self.channels.clone(), options, clock, &metrics.deliver)
    }

    fn call(&self, options: DeliverOptions, clock: Clock, certificate: Option<&str>) -> TestCall {
        self.call_with_metrics(options, clock, certificate, &Metrics::new())
    }

    fn call_with_metrics(
        &self,
        options: DeliverOptions,
        clock: Clock,
        certificate: Option<&str>,
        metrics: &Metrics,
    ) -> TestCall {
        let service = self.service(options, clock, metrics);
        let certificate = certificate.map(|path| {
            let der = Certificate::from_pem(&read(path)).unwrap();
            Arc::new(PeerCertificate {
                der: Bytes::copy_from_slice(der.der()),
                info: CertificateSummary::parse(der.der()).unwrap(),
            })
        });
        let (requests, incoming) = mpsc::unbounded_channel();
        let incoming = UnboundedReceiverStream::new(incoming).boxed();
        TestCall {
            requests: Some(requests),
            responses: service.deliver(local_peer(certificate), incoming),
        }
    }
}

fn local_peer(certificate: Option<Arc<PeerCertificate>>) -> Peer {
    Peer { address: SocketAddr::from((Ipv4Addr::LOCALHOST, 7000)), certificate }
}

/// The client side of one Deliver call.
struct TestCall {
    requests: Option<mpsc::UnboundedSender<Result<RawEnvelope, tonic::Status>>>,
    responses: Responses<DeliverResponse>,
}

#[derive(Debug, PartialEq, Eq)]
enum Received {
    Block(u64),
    Status(i32),
    /// No response is available yet.
    Pending,
    End,
}

impl TestCall {
    fn send(&self, envelope: RawEnvelope) {
        self.requests.as_ref().unwrap().send(Ok(envelope)).unwrap();
    }

    async fn recv(&mut self) -> Received {
        let next = tokio::time::timeout(TIMEOUT, self.responses.next()).await;
        match next.expect("a response arrives before the timeout") {
            Some(Ok(DeliverResponse::Block(block))) => {
                Received::Block(Block::decode(block).unwrap().header.unwrap().number)
            }
            Some(Ok(DeliverResponse::Status(status))) => Received::Status(status.into()),
            Some(Err(status)) => panic!("{status}"),
            None => Received::End,
        }
    }

    /// Returns the next response if one is ready, without waiting. Reliable only if the requested
    /// blocks are cached in memory.
    fn try_recv(&mut self) -> Received {
        self.recv().now_or_never().unwrap_or(Received::Pending)
    }

    /// Asserts that the call is open with no pending response, and that it ends when the client
    /// closes its request stream.
    async fn finish(mut self) {
        assert_eq!(self.try_recv(), Received::Pending);
        self.requests = None;
        assert_eq!(self.recv().await, Received::End);
    }
}

fn options() -> DeliverOptions {
    DeliverOptions {
        time_window: Duration::from_secs(15 * 60),
        no_expiration_checks: false,
        tls_binding: false,
    }
}

fn channel_header(envelope: &Bytes) -> Option<ChannelHeader> {
    let envelope = RawEnvelope::decode(envelope.clone()).ok()?;
    Some(EnvelopeParts::parse(&envelope).ok()?.channel_header)
}

/// Returns the timestamp of a request, in microseconds since the Unix epoch.
fn request_time(envelope: &Bytes) -> Option<i64> {
    let timestamp = channel_header(envelope)?.timestamp?;
    Some(timestamp.seconds * 1_000_000)
}

/// Replays the Deliver requests recorded from Fabric in order, with the clock set to each request's
/// timestamp.
#[tokio::test]
async fn responses_match_fabric_recordings() {
    let recorded: serde_json::Value =
        serde_json::from_slice(&read("statuses/statuses.json")).unwrap();
    let nodes = BTreeMap::from([
        ("single", TestNode::new(&["fixture1", "fixturecrl"])),
        ("follower", TestNode::new(&[])),
        ("three", TestNode::new(&["fixture"])),
        ("no-leader", TestNode::new(&["fixture"])),
        ("system-channel", TestNode::new(&["syschannel", "fixturetx"])),
        ("mutual-tls", TestNode::new(&["fixture1"])),
    ]);

    let mut now = 0;
    let mut failures = Vec::new();
    for case in recorded["deliver"].as_array().unwrap() {
        let text = |key: &str| case[key].as_str().unwrap_or_default();
        let name = text("name");
        // These cases fail in the gRPC and TLS layers respectively, and are tested there.
        if ["malformed-envelope", "mtls-no-client-cert"].contains(&name) {
            continue;
        }
        let requests: Vec<Bytes> = case["requests"]
            .as_array()
            .unwrap()
            .iter()
            .map(|path| read(&format!("statuses/{}", path.as_str().unwrap())))
            .collect();
        if !name.starts_with("timestamp-")
            && let Some(created_at) = request_time(&requests[0])
        {
            now = created_at;
        }

        let setup = text("setup");
        let node = &nodes[setup];
        let channel = node.channels.0.get(text("channel"));
        let height = case["height_before"].as_u64().unwrap_or_default();
        if let Some(channel) = channel {
            channel.grow_to(height);
            channel.set_outage(name.starts_with("no-leader-"));
        }
        let mutual = setup == "mutual-tls";
        let mut call = node.call(
            DeliverOptions { tls_binding: mutual, ..options() },
            Clock::manual(now).0,
            mutual.then_some(
                "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/tls/client.crt",
            ),
        );
        for request in requests {
            call.send(RawEnvelope::decode(request).unwrap());
        }

        let blocks = case["blocks"].as_array().unwrap();
        let blocks: Vec<u64> = blocks.iter().map(|n| n.as_u64().unwrap()).collect();
        let mut statuses = case["statuses"].as_array().unwrap().iter();
        let mut expected: Vec<Received> = Vec::new();
        // The `two-seeks` case sends two requests on one stream: the first for one block, the
        // second for two.
        for (at, block) in blocks.iter().enumerate() {
            if name == "two-seeks" && at == 1 {
                expected.push(Received::Status(200));
                statuses.next();
            }
            expected.push(Received::Block(*block));
        }
        expected.extend(statuses.map(|status| {
            Received::Status(i32::try_from(status["status"].as_i64().unwrap()).unwrap())
        }));

        let mut received = Vec::new();
        for expected in &expected {
            match (name, expected, channel) {
                (_, Received::Block(number), Some(channel)) if *number >= height => {
                    assert_eq!(call.try_recv(), Received::Pending, "{name}");
                    channel.grow_to(number + 1);
                }
                ("access-withdrawn", Received::Status(_), Some(channel)) => {
                    assert_eq!(call.try_recv(), Received::Pending, "{name}");
                    let update = read("statuses/requests/d-access-withdrawn-config-update.pb");
                    let update = RawEnvelope::decode(update).unwrap();
                    let proposed = channel.config().propose_update(&update).unwrap().envelope;
                    let next = proposed.config.unwrap();
                    channel.set_config(ChannelConfig::new("fixturecrl", next).unwrap());
                    channel.grow_to(height + 1);
                }
                ("leader-lost-while-waiting", Received::Status(_), Some(channel)) => {
                    assert_eq!(call.try_recv(), Received::Pending, "{name}");
                    channel.set_outage(true);
                }
                _ => {}
            }
            received.push(call.recv().await);
            if received.last() != Some(expected) {
                break;
            }
        }
        if received != expected {
            failures.push(format!("{name}: expected {expected:?}, received {received:?}"));
            continue;
        }
        match text("stream_after") {
            "open" => call.finish().await,
            "open, waiting" => assert_eq!(call.try_recv(), Received::Pending, "{name}"),
            "closed with gRPC status OK" => assert_eq!(call.recv().await, Received::End, "{name}"),
            other => panic!("{name}: {other}"),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn maintenance_mode_allows_only_orderer_readers() {
    let recorded: serde_json::Value =
        serde_json::from_slice(&read("config-updates/maintenance.json")).unwrap();
    let node = TestNode::new(&["fixture"]);
    let block = Block::decode(read("config-updates/11-maintenance-on.block")).unwrap();
    let channel = node.channel("fixture");
    channel.set_config(ChannelConfig::from_block(&block).unwrap());
    let recorded = recorded.to_string();
    for (signer, status) in [("orderer-admin", 200), ("org1-user1", 403)] {
        let name = format!("maintenance-deliver-by-{signer}");
        assert!(recorded.contains(&name));
        let request = read(&format!("config-updates/{name}.pb"));
        channel.grow_to(40);
        let created_at = request_time(&request).unwrap();
        let mut call = node.request(RawEnvelope::decode(request).unwrap(), created_at);
        let response = loop {
            match call.try_recv() {
                Received::Block(_) => {}
                other => break other,
            }
        };
        assert_eq!(response, Received::Status(status), "{signer}");
    }
}

/// Returns a recorded request for blocks 0 to 2^64-1, as peers send it, and the request's
/// timestamp.
fn follow_from_zero_request() -> (RawEnvelope, i64) {
    let request = read("statuses/requests/d-leader-lost-while-waiting.pb");
    let created_at = request_time(&request).unwrap();
    (RawEnvelope::decode(request).unwrap(), created_at)
}

#[tokio::test]
async fn expired_identity_loses_access() {
    let node = TestNode::new(&["fixture"]);
    let (request, created_at) = follow_from_zero_request();
    let (clock, time) = Clock::manual(created_at);
    let mut call = node.call(options(), clock, None);
    call.send(request.clone());
    assert_eq!(call.recv().await, Received::Block(0));
    // The certificate is valid exactly at its expiry time, but not one microsecond later.
    let expires = creator_certificate(&request).not_after().0 * 1_000_000;
    time.set_wall_micros(expires);
    node.channel("fixture").grow_to(2);
    assert_eq!(call.recv().await, Received::Block(1));
    time.set_wall_micros(expires + 1);
    assert_eq!(call.try_recv(), Received::Pending);
    node.channel("fixture").grow_to(3);
    assert_eq!(call.recv().await, Received::Status(403));
    assert_eq!(call.recv().await, Received::End);

    // The expired identity is accepted if expiry checks are disabled.
    let lenient = DeliverOptions {
        no_expiration_checks: true,
        time_window: Duration::from_secs(200_000 * 3600),
        ..options()
    };
    let mut call = node.call(lenient, Clock::manual(expires + 1).0, None);
    call.send(request);
    assert_eq!(call.recv().await, Received::Block(0));
}

fn creator_certificate(envelope: &RawEnvelope) -> Certificate {
    let parts = EnvelopeParts::parse(envelope).unwrap();
    let creator = parts.signature_header().unwrap().creator;
    let identity = quorate_fabric::proto::msp::SerializedIdentity::decode(creator).unwrap();
    Certificate::from_pem(&identity.id_bytes).unwrap()
}

#[tokio::test]
async fn channel_removal_closes_streams() {
    let node = TestNode::new(&["fixture", "fixture1"]);
    let (request, created_at) = follow_from_zero_request();
    let mut call = node.request(request, created_at);
    assert_eq!(call.recv().await, Received::Block(0));
    assert_eq!(call.try_recv(), Received::Pending);
    node.ledgers.remove("fixture").unwrap();
    assert_eq!(call.recv().await, Received::Status(503));
    assert_eq!(call.recv().await, Received::End);
}

fn client() -> SigningIdentity {
    let user = "crypto/peerOrganizations/org1.test/users/User1@org1.test/msp";
    identity("Org1MSP", user, "User1@org1.test")
}

fn identity(msp_id: &str, dir: &str, name: &str) -> SigningIdentity {
    SigningIdentity::from_pem(
        msp_id,
        &read(&format!("{dir}/signcerts/{name}-cert.pem")),
        &read(&format!("{dir}/keystore/priv_sk")),
    )
    .unwrap()
}

fn at_block(number: u64) -> SeekTarget {
    SeekTarget::Number(BlockNumber(number))
}

fn seek_request(from: SeekTarget, to: SeekTarget) -> SeekRequest {
    SeekRequest::new("fixture", from, to)
}

/// Returns a request for all present and future blocks.
fn follow_request(best_effort: bool) -> SeekRequest {
    SeekRequest { best_effort, ..seek_request(Oldest, SeekTarget::Number(BlockNumber::MAX)) }
}

fn signed(request: &SeekRequest, signer: &SigningIdentity) -> RawEnvelope {
    request.sign(signer, b"a nonce", NOW).unwrap()
}

/// A follower serves blocks only to best-effort requests from orderers. All other requests get
/// `NOT_FOUND`.
#[tokio::test]
async fn orderers_only_channel_is_hidden_from_other_clients() {
    let node = TestNode::new(&["fixture"]);
    let channel = node.channel("fixture");
    channel.orderers_only.store(true, Ordering::Relaxed);
    channel.set_outage(true);
    let strict = follow_request(false);
    let lenient = follow_request(true);
    let dir = "crypto/ordererOrganizations/orderer.test/orderers/orderer3.orderer.test/msp";
    let orderer = identity("OrdererOrgMSP", dir, "orderer3.orderer.test");
    let forged = RawEnvelope::new(signed(&lenient, &orderer).payload(), b"forged");
    for request in [signed(&lenient, &client()), signed(&strict, &orderer), forged] {
        let mut call = node.request(request, NOW);
        assert_eq!(call.recv().await, Received::Status(404));
        assert_eq!(call.recv().await, Received::End);
    }
    let mut call = node.request(signed(&lenient, &orderer), NOW);
    assert_eq!(call.recv().await, Received::Block(0));
    channel.grow_to(2);
    assert_eq!(call.recv().await, Received::Block(1));

    // An organisation that stops being an orderer organisation loses access here, although it may
    // still read from consenters.
    let mut without = channel.config().proto().clone();
    let mut with = without.clone();
    let groups = &mut with.channel_group.as_mut().unwrap().groups;
    let org1 = groups["Application"].groups["Org1"].clone();
    let orderers = groups.get_mut("Orderer").unwrap();
    orderers.groups.insert("Org1".to_owned(), org1);
    channel.set_config(ChannelConfig::new("fixture", with).unwrap());
    let mut call = node.request(signed(&lenient, &client()), NOW);
    assert_eq!(call.recv().await, Received::Block(0));
    assert_eq!(call.recv().await, Received::Block(1));
    without.sequence += 1;
    channel.set_config(ChannelConfig::new("fixture", without).unwrap());
    channel.grow_to(3);
    assert_eq!(call.recv().await, Received::Status(403));
}

/// After the orderer's role in a channel changes, existing streams no longer see configuration
/// updates. They must be closed, because a later block might revoke their access.
#[tokio::test]
async fn best_effort_stream_survives_outage_until_role_change() {
    let node = TestNode::new(&["fixture"]);
    let channel = node.channel("fixture");
    channel.set_outage(true);
    let mut call = node.request(signed(&follow_request(true), &client()), NOW);
    assert_eq!(call.recv().await, Received::Block(0));
    channel.grow_to(2);
    assert_eq!(call.recv().await, Received::Block(1));
    assert_eq!(call.try_recv(), Received::Pending);
    channel.stop_serving();
    channel.grow_to(3);
    assert_eq!(call.recv().await, Received::Status(503));
    assert_eq!(call.recv().await, Received::End);
}

#[tokio::test]
async fn old_blocks_are_read_from_disk_and_counted() {
    let node = TestNode::new(&["fixture"]);
    let channel = node.channel("fixture");
    channel.grow_to(600);
    assert!(channel.store.read_recent(BlockNumber::ZERO).is_none());
    let (request, created_at) = follow_from_zero_request();
    let metrics = Metrics::new();
    let mut call = node.call_with_metrics(options(), Clock::manual(created_at).0, None, &metrics);
    call.send(request);
    for number in 0..600 {
        assert_eq!(call.recv().await, Received::Block(number));
    }
    assert_eq!(call.try_recv(), Received::Pending);
    // The client disconnects while waiting for the next block.
    drop(call);
    let text = metrics.render();
    for line in [
        "deliver_streams_opened 1",
        "deliver_streams_closed 1",
        r#"deliver_requests_received{channel="fixture",data_type="block",filtered="false"} 1"#,
        r#"deliver_requests_completed{channel="fixture",data_type="block",filtered="false",success="false"} 1"#,
        r#"deliver_blocks_sent{channel="fixture",data_type="block",filtered="false"} 600"#,
    ] {
        assert!(text.contains(line), "{line} not found in\n{text}");
    }
}

#[tokio::test]
async fn seek_respects_pruned_blocks() {
    let signer = client();
    let node = TestNode::with_max_file_bytes(2000, &["fixture"]);
    let channel = node.channel("fixture");
    channel.grow_to(100);
    channel.store.sync().unwrap();
    // Prune old blocks while a client is reading them.
    let request = |from, to| node.request(signed(&seek_request(from, to), &signer), NOW);
    let mut reader_call = request(at_block(0), at_block(99));
    assert_eq!(reader_call.recv().await, Received::Block(0));

    let first = channel.store.prune(BlockNumber(60)).unwrap().first;
    assert!(first > 40, "{first}");
    assert_eq!(reader_call.recv().await, Received::Status(404));
    assert_eq!(reader_call.recv().await, Received::End);

    let found = |number| [Received::Block(number), Received::Status(200)];
    let not_found = || [Received::Status(404), Received::End];
    for (from, to, expected) in [
        (Oldest, Oldest, found(first)),
        (at_block(0), at_block(0), found(0)),
        (at_block(7), Newest, not_found()),
        (at_block(first - 1), Newest, not_found()),
        (at_block(99), Newest, found(99)),
    ] {
        let mut call = request(from, to);
        for expected in expected {
            assert_eq!(call.recv().await, expected, "{from:?} to {to:?}");
        }
    }
}

#[tokio::test]
async fn connection_error_closes_stream() {
    let node = TestNode::new(&[]);
    let mut call = node.call(options(), Clock::manual(0).0, None);
    let error = Err(tonic::Status::internal("malformed message"));
    call.requests.as_ref().unwrap().send(error).unwrap();
    let status = call.responses.next().await.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::Internal);
    assert!(call.responses.next().await.is_none());
}

#[test]
fn timestamp_outside_window_is_rejected() {
    let request = |seconds, nanos| {
        let mut channel_header = quorate_fabric::proto::common::ChannelHeader::default();
        let timestamp = channel_header.timestamp.get_or_insert_default();
        timestamp.seconds = seconds;
        timestamp.nanos = nanos;
        let payload = Payload {
            header: Some(Header {
                channel_header: channel_header.encode_to_vec(),
                signature_header: Vec::new(),
            }),
            data: Vec::new(),
        };
        let envelope =
            Envelope { payload: payload.encode_to_vec().into(), signature: Bytes::new() };
        DeliverRequest::parse(&RawEnvelope::from(&envelope)).unwrap()
    };
    let window = Duration::from_secs(900);
    let now = 1_800_000_000;
    let is_accepted =
        |seconds, nanos| request(seconds, nanos).check_time(now * 1_000_000, window).is_ok();
    assert!(is_accepted(now, 0));
    assert!(is_accepted(now - 900, 0));
    assert!(!is_accepted(now - 901, 999_999_999));
    assert!(is_accepted(now + 900, 0));
    assert!(!is_accepted(now + 900, 1));
    for seconds in [i64::MIN, -1, 0, i64::MAX] {
        for nanos in [i32::MIN, 0, i32::MAX] {
            assert!(!is_accepted(seconds, nanos));
        }
    }
}

fn position(kind: Option<Type>) -> SeekPosition {
    SeekPosition { r#type: kind }
}

fn at(number: u64) -> SeekPosition {
    position(Some(Type::Specified(SeekSpecified { number })))
}

/// For all pairs of seek positions at several heights, a resolved range starts at or below the
/// ledger height.
#[test]
fn resolved_start_never_exceeds_height() {
    let positions = |height: u64| {
        vec![
            position(None),
            position(Some(Type::Oldest(SeekOldest {}))),
            position(Some(Type::Newest(SeekNewest {}))),
            position(Some(Type::NextCommit(SeekNextCommit {}))),
            at(0),
            at(height.saturating_sub(1)),
            at(height),
            at(height + 1),
            at(u64::MAX),
        ]
    };
    for height in [0, 1, 2, 10] {
        for start in positions(height) {
            for stop in positions(height) {
                match seek::resolve(&start, &stop, BlockNumber::ZERO, BlockNumber(height)) {
                    Ok((first, _)) => assert!(first <= BlockNumber(height)),
                    Err(error) => assert!(
                        [Status::NotFound, Status::BadRequest].contains(&error.status),
                        "{error:?}"
                    ),
                }
            }
        }
    }
    // An empty ledger has no newest block.
    let newest = position(Some(Type::Newest(SeekNewest {})));
    let resolved = seek::resolve(&newest, &newest, BlockNumber::ZERO, BlockNumber::ZERO);
    assert_eq!(resolved.unwrap_err().status, Status::NotFound);
}

#[tokio::test]
async fn corrupted_request_gets_error_status() {
    let node = TestNode::new(&["fixture"]);
    let (valid, created_at) = follow_from_zero_request();
    let valid = valid.encoded().clone();
    let service = node.service(options(), Clock::manual(created_at).0, &Metrics::new());
    for at in 0..valid.len() {
        let mut bytes = valid.to_vec();
        bytes[at] ^= 0x15;
        for bytes in [Bytes::from(bytes), valid.slice(..at)] {
            let Ok(envelope) = RawEnvelope::decode(bytes) else {
                continue;
            };
            let requests = stream::iter([Ok(envelope)]).boxed();
            let first = service.deliver(local_peer(None), requests).next().await;
            let Some(Ok(DeliverResponse::Status(status))) = first else {
                panic!("byte {at}: {first:?}");
            };
            assert_ne!(status, Status::Success);
        }
    }
}

/// Sends requests built with `SeekRequest` through the gRPC client and server.
#[tokio::test]
async fn seek_requests_round_trip_over_grpc() {
    use quorate_fabric::proto::orderer::BroadcastResponse;
    use quorate_orderer_admin::grpc::AtomicBroadcastClient;

    use crate::transport::grpc::AtomicBroadcastServer;

    struct NoBroadcast;
    impl crate::transport::grpc::Broadcast for NoBroadcast {
        fn broadcast(&self, _: Caller, _: Requests) -> Responses<BroadcastResponse> {
            stream::empty().boxed()
        }
    }

    let node = TestNode::new(&["fixture"]);
    let channel = node.channel("fixture");
    channel.grow_to(5);
    let signer = client();
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let deliver = node.service(options(), Clock::manual(NOW).0, &Metrics::new());
    let server = AtomicBroadcastServer::new(
        Arc::new(NoBroadcast),
        Arc::new(deliver),
        1_000_000,
        &metrics.grpc,
    );
    let mut client = AtomicBroadcastClient::new(server, 1_000_000);

    for (request, expected) in [
        (seek_request(at_block(1), Newest), vec![1, 2, 3, 4]),
        (seek_request(Newest, Newest), vec![4]),
        (seek_request(Oldest, Oldest), vec![0]),
    ] {
        let envelope = signed(&request, &signer);
        let mut responses = client.deliver(stream::iter([envelope])).await.unwrap();
        for number in expected {
            let stored = channel.store.read(BlockNumber(number)).unwrap().unwrap();
            assert_eq!(
                responses.message().await.unwrap(),
                Some(DeliverResponse::Block(stored.encoded().clone()))
            );
        }
        assert_eq!(
            responses.message().await.unwrap(),
            Some(DeliverResponse::Status(Status::Success))
        );
        assert_eq!(responses.message().await.unwrap(), None);
    }
    let beyond = SeekRequest {
        fail_if_not_ready: true,
        ..seek_request(NextCommit, SeekTarget::Number(BlockNumber::MAX))
    };
    let envelope = signed(&beyond, &signer);
    let mut responses = client.deliver(stream::iter([envelope])).await.unwrap();
    assert_eq!(responses.message().await.unwrap(), Some(DeliverResponse::Status(Status::NotFound)));
}
