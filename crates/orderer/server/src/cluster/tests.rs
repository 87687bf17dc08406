//! Tests of the cluster transport over real loopback connections, with certificates and requests
//! recorded from Fabric.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use quorate_fabric::envelope::RawEnvelope;
use quorate_identity::mutual_tls::{ClientAuth, ClientTls, Credentials, Roots, ServerTls};
use quorate_identity::{Clock as TlsClock, UnixTime};
use quorate_orderer_admin::grpc::dial;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_testkit::paused::pace_clock;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::Routes;

use super::*;
use crate::metrics::OrdererMetrics;
use crate::transport::listener::{Listener, ListenerOptions};
use crate::transport::raw_codec::RawCodec;

pub(crate) const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric");
/// 2026-11-20 14:00 UTC.
const NOW: i64 = 1_795_183_200;
/// A timeout that no passing test reaches.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
/// The directory of orderer2's certificate with a new key.
const NEW_KEY: &str = "special/orderer2-tls-new-key";
const RENEWED: &str = "special/orderer1-tls-renewed-same-key";
const ADMIN: &str = "ordererOrganizations/orderer.test/users/Admin@orderer.test/tls";

pub(crate) fn read_fixture(name: &str) -> Vec<u8> {
    std::fs::read(format!("{FIXTURES}/{name}")).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the Step requests captured from Fabric, in order.
pub(super) fn captured_requests() -> Vec<Vec<u8>> {
    let entries = std::fs::read_dir(format!("{FIXTURES}/raftpb/captured")).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths.iter().map(|path| std::fs::read(path).unwrap()).collect()
}

pub(crate) fn load_credentials(name: &str, base: &str) -> Credentials {
    Credentials::from_pem(
        &read_fixture(&format!("crypto/{name}/{base}.crt")),
        &read_fixture(&format!("crypto/{name}/{base}.key")),
    )
    .unwrap()
}

pub(crate) fn tls_dir(index: u64) -> String {
    format!("ordererOrganizations/orderer.test/orderers/orderer{index}.orderer.test/tls")
}

pub(crate) fn orderer(index: u64) -> Credentials {
    load_credentials(&tls_dir(index), "server")
}

fn orderer_ca() -> Vec<u8> {
    read_fixture(
        "crypto/ordererOrganizations/orderer.test/msp/tlscacerts/tlsca.orderer.test-cert.pem",
    )
}

fn certificate(dir: &str) -> Bytes {
    read_fixture(&format!("crypto/{dir}/server.crt")).into()
}

fn roots() -> Roots {
    Roots::from_pem([orderer_ca().as_slice()]).unwrap()
}

fn now() -> TlsClock {
    Arc::new(|| UnixTime(NOW))
}

pub(crate) fn client_tls(credentials: Option<Credentials>) -> ClientTls {
    ClientTls {
        credentials,
        roots: roots(),
        clock: now(),
        grace: Duration::ZERO,
        alpn: vec![b"h2".to_vec()],
    }
}

pub(crate) fn server_tls(credentials: Credentials) -> ServerTls {
    ServerTls {
        credentials,
        roots: roots(),
        client_auth: ClientAuth::Required,
        clock: now(),
        grace: Duration::ZERO,
        alpn: vec![b"h2".to_vec()],
    }
}

fn transaction(validated_at: Option<u64>, envelope: &Bytes) -> Transaction {
    Transaction { validated_at, term: None, envelope: envelope.clone() }
}

#[derive(Debug, PartialEq, Eq)]
enum Received {
    Consensus(String, RaftId, Bytes, Bytes),
    Submit(String, RaftId, u64, Bytes),
}

/// A dispatcher that passes everything it receives to the test. If `stuck` is set, submissions
/// never complete.
struct Recorder {
    received: mpsc::UnboundedSender<Received>,
    stuck: bool,
}

impl Dispatch for Recorder {
    fn consensus(
        &self,
        channel: &str,
        from: RaftId,
        payload: Bytes,
        metadata: Bytes,
    ) -> Result<(), StepError> {
        let received = Received::Consensus(channel.to_owned(), from, payload, metadata);
        let _ = self.received.send(received);
        Ok(())
    }

    fn submit(&self, forwarded: ForwardedStream, is_acknowledged: bool) -> OutcomeStream {
        let sender = self.received.clone();
        let stuck = self.stuck;
        let outcomes = forwarded.then(move |forwarded| {
            let sender = sender.clone();
            async move {
                let forwarded = forwarded?;
                let received = Received::Submit(
                    forwarded.channel,
                    forwarded.from,
                    forwarded.last_validation_seq,
                    forwarded.envelope.encoded().clone(),
                );
                let _ = sender.send(received);
                if stuck {
                    std::future::pending::<()>().await;
                }
                if !is_acknowledged && forwarded.envelope.payload().is_empty() {
                    return Ok(Err(Rejection::new(Status::BadRequest, "empty").into()));
                }
                Ok(Ok(()))
            }
        });
        outcomes.boxed()
    }
}

/// A Step service that ignores Quorate's extension header, as a Fabric orderer does.
#[derive(Clone)]
struct FabricLikeService(StepService);

impl tonic::server::NamedService for FabricLikeService {
    const NAME: &'static str = StepService::NAME;
}

type Request = tonic::codegen::http::Request<tonic::body::Body>;

impl tower::Service<Request> for FabricLikeService {
    type Response = <StepService as tower::Service<Request>>::Response;
    type Error = <StepService as tower::Service<Request>>::Error;
    type Future = <StepService as tower::Service<Request>>::Future;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, mut request: Request) -> Self::Future {
        request.headers_mut().remove(EXTENSION_HEADER);
        self.0.call(request)
    }
}

struct Node {
    transport: Transport,
    address: SocketAddr,
    received: mpsc::UnboundedReceiver<Received>,
    metrics: Metrics,
    tasks: Tasks,
}

#[derive(Clone)]
struct NodeSetup {
    options: TransportOptions,
    client: ClientTls,
    server: ServerTls,
    address: String,
    stuck: bool,
    fabric_like: bool,
}

impl NodeSetup {
    fn new(index: u64) -> Self {
        Self {
            options: TransportOptions::default(),
            client: client_tls(Some(orderer(index))),
            server: server_tls(orderer(index)),
            address: format!("127.0.0.1:{}", free_port()),
            stuck: false,
            fabric_like: false,
        }
    }

    fn fabric_like(index: u64) -> Self {
        Self { fabric_like: true, ..Self::new(index) }
    }

    async fn start(self) -> Node {
        let tasks = Tasks::new("node");
        let metrics = Metrics::new();
        let orderer_metrics = OrdererMetrics::new(&metrics, false);
        let transport = Transport::new(
            self.options,
            Some(self.client),
            Clock::system(),
            Entropy::seeded(1),
            &orderer_metrics,
            &tasks,
        );
        let (sender, received) = mpsc::unbounded_channel();
        let service = transport.service(Arc::new(Recorder { received: sender, stuck: self.stuck }));
        let options = ListenerOptions { tls: Some(self.server), ..ListenerOptions::default() };
        let listener = Listener::bind(&self.address, options).await.unwrap();
        let address = listener.address();
        let routes = match self.fabric_like {
            true => Routes::new(FabricLikeService(service)),
            false => Routes::new(service),
        };
        listener.serve(routes, &orderer_metrics.grpc, &tasks);
        Node { transport, address, received, metrics, tasks }
    }
}

impl Node {
    async fn next(&mut self) -> Received {
        let received = timeout(TIMEOUT, self.received.recv()).await;
        received.unwrap().unwrap()
    }

    /// Sends the consensus message `text` from Raft ID 1 to 2, and asserts that it arrives next.
    async fn deliver(&self, receiver: &mut Self, text: &str) {
        self.send_until(2, text, SendOutcome::Queued).await;
        assert_eq!(receiver.next().await, consensus("fixture", 1, text));
    }

    fn send(&self, channel: &str, to: u64, text: &str) -> SendOutcome {
        let payloads = [raft_payload(text)];
        self.transport.send(channel, RaftId(to), &payloads, &Bytes::new())
    }

    /// Makes this node orderer0 of the `fixture` channel, with orderer1 at address `other`.
    fn configure_with(&self, other: SocketAddr) {
        let members = members([self.address, other, unreachable_address()]);
        self.transport.configure("fixture", &members);
    }

    /// Sends a consensus message repeatedly until the transport reports `expected`.
    async fn send_until(&self, to: u64, text: &str, expected: SendOutcome) {
        let is_expected = async || self.send("fixture", to, text) == expected;
        until(&format!("a send is {expected:?}"), is_expected).await;
    }

    /// Sends `request` to this node as `caller`, and returns what arrives. The call must not end.
    async fn receive_from(&mut self, caller: Option<Credentials>, request: Bytes) -> Received {
        let call = step(self.address, caller, request);
        tokio::select! {
            ended = call => panic!("{ended:?}"),
            received = self.next() => received,
        }
    }

    /// Forwards a transaction in the `fixture` channel.
    async fn submit(
        &self,
        to: u64,
        validated_at: Option<u64>,
        envelope: &Bytes,
    ) -> Result<(), ForwardError> {
        let transaction = transaction(validated_at, envelope);
        self.transport.submit("fixture", RaftId(to), &transaction).await
    }

    /// Forwards an empty transaction, which must fail, and returns the error text.
    async fn submit_error(&self, channel: &str, to: u64) -> String {
        let empty = transaction(Some(0), &Bytes::new());
        let result = self.transport.submit(channel, RaftId(to), &empty).await;
        result.unwrap_err().to_string()
    }

    fn has_metric(&self, line: &str) -> bool {
        self.metrics.render().contains(line)
    }

    async fn stop(self) {
        let report = self.tasks.stop(TIMEOUT).await;
        assert!(report.aborted.is_empty(), "{report}");
    }
}

fn consensus(channel: &str, from: u64, text: &str) -> Received {
    let payload = raft_payload(text);
    Received::Consensus(channel.to_owned(), RaftId(from), payload, Bytes::new())
}

async fn start(index: u64) -> Node {
    NodeSetup::new(index).start().await
}

/// Returns the fixture orderer `index` as a member with Raft ID `index + 1`, as Fabric numbers it.
fn member(index: u64, address: SocketAddr) -> Member {
    let certificate = certificate(&tls_dir(index));
    Member {
        id: RaftId(index + 1),
        host: address.ip().to_string(),
        port: address.port(),
        client_cert: certificate.clone(),
        server_cert: certificate,
    }
}

/// Returns orderer0 to orderer2 as members with the given addresses.
fn members(addresses: [SocketAddr; 3]) -> Vec<Member> {
    (0..).zip(addresses).map(|(index, at)| member(index, at)).collect()
}

/// Returns an address on which nothing listens.
fn unreachable_address() -> SocketAddr {
    "127.0.0.1:1".parse().unwrap()
}

async fn pair(left: NodeSetup, right: NodeSetup) -> (Node, Node) {
    let left = left.start().await;
    let right = right.start().await;
    let members = members([left.address, right.address, unreachable_address()]);
    left.transport.configure("fixture", &members);
    right.transport.configure("fixture", &members);
    (left, right)
}

fn raft_payload(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

#[tokio::test]
async fn captured_requests_arrive_unchanged_and_in_order() {
    // With a Quorate peer, heartbeats would use a separate stream and could be reordered.
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::fabric_like(1)).await;
    let mut consensus = Vec::new();
    for request in captured_requests() {
        match wire::Step::decode(request.into()).unwrap() {
            wire::Step::Consensus(request) => {
                let channel = "fixture";
                let payload = request.payload;
                let metadata = request.metadata;
                let payloads = std::slice::from_ref(&payload);
                let sent = left.transport.send(channel, RaftId(2), payloads, &metadata);
                assert_eq!(sent, SendOutcome::Queued);
                let channel = channel.to_owned();
                consensus.push(Received::Consensus(channel, RaftId(1), payload, metadata));
            }
            wire::Step::Submit(wire::SubmitRequest { envelope, .. }) => {
                let raw = RawEnvelope::decode(envelope.clone()).unwrap();
                assert_eq!(left.submit(2, Some(7), raw.encoded()).await, Ok(()));
                let expected = Received::Submit("fixture".to_owned(), RaftId(1), 7, envelope);
                loop {
                    match right.next().await {
                        received @ Received::Submit(..) => break assert_eq!(received, expected),
                        received => assert_eq!(received, consensus.remove(0)),
                    }
                }
            }
            wire::Step::Neither => panic!(),
        }
    }
    for expected in consensus {
        assert_eq!(right.next().await, expected);
    }
    assert!(left.has_metric("cluster_comm_egress_tls_connection_count 1"));
    assert!(left.has_metric("cluster_comm_egress_stream_count{channel=\"fixture\"} 2"));
    // The third stream is the heartbeat stream, which the peer did not confirm.
    assert!(right.has_metric("cluster_comm_ingress_stream_count 3"));
    left.stop().await;
    right.stop().await;
}

#[tokio::test]
async fn each_transaction_gets_its_response_after_negotiation() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    let good = Bytes::from_static(&[0x0a, 1, b'x']);
    let validates = || left.transport.validates_forwarded("fixture", RaftId(2));
    assert!(!validates());
    let negotiated = async {
        while !validates() {
            assert_eq!(left.submit(2, Some(3), &good).await, Ok(()));
            right.next().await;
        }
    };
    timeout(TIMEOUT, negotiated).await.unwrap();
    // Pipeline valid and invalid transactions. Each must get its own response.
    let calls = (0..300).map(|number| {
        let envelope = match number % 3 {
            0 => Bytes::new(),
            _ => good.clone(),
        };
        let left = &left;
        async move { (number, left.submit(2, None, &envelope).await) }
    });
    for (number, outcome) in futures::future::join_all(calls).await {
        match (number % 3, outcome) {
            (0, Err(ForwardError::Rejected(rejection))) => assert_eq!(rejection.info, "empty"),
            (1 | 2, Ok(())) => {}
            (_, other) => panic!("{number}: {other:?}"),
        }
    }
    assert!(validates());
    right.stop().await;
    until("the stream ends", async || !validates()).await;
    assert!(left.submit(2, None, &good).await.is_err());
    left.stop().await;
}

#[tokio::test]
async fn unvalidated_transaction_is_not_sent_to_fabric_orderer() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::fabric_like(1)).await;
    let envelope = Bytes::from_static(&[0x0a, 1, b'x']);
    for _ in 0..20 {
        assert_eq!(left.submit(2, Some(3), &envelope).await, Ok(()));
        right.next().await;
    }
    assert!(!left.transport.validates_forwarded("fixture", RaftId(2)));
    let rejected = left.submit(2, None, &envelope).await;
    assert_eq!(rejected, Err(ForwardError::Unsupported));
    assert!(right.received.try_recv().is_err());
    left.stop().await;
    right.stop().await;
}

#[tokio::test]
async fn channels_share_a_connection_that_closes_when_unused() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    let members = members([left.address, right.address, unreachable_address()]);
    for index in 0..200 {
        let channel = format!("channel{index}");
        left.transport.configure(&channel, &members);
        right.transport.configure(&channel, &members);
        left.send(&channel, 2, "x");
    }
    for _ in 0..200 {
        right.next().await;
    }
    assert!(left.has_metric("cluster_comm_egress_tls_connection_count 1"));
    for index in 0..200 {
        left.transport.remove(&format!("channel{index}"));
    }
    left.transport.configure("fixture", &[]);
    let closed = "cluster_comm_ingress_stream_count 0";
    until(closed, async || right.has_metric(closed)).await;
    // The connection closes once no channel uses it.
    let closed = "cluster_comm_egress_tls_connection_count 0";
    until(closed, async || left.has_metric(closed)).await;
    assert_eq!(left.send("channel7", 2, "x"), SendOutcome::Lost);
}

#[tokio::test]
async fn shared_heartbeat_stream_survives_rejections() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    let members = members([left.address, right.address, unreachable_address()]);
    left.transport.configure("only left", &members);
    for node in [&left, &right] {
        node.transport.configure("second", &members);
    }
    let heartbeat = "\x08\x08\x10\x02";
    let shared = |channel: &str| {
        let remote = left.transport.core.lookup(channel, RaftId(2)).unwrap();
        let request = consensus_request(channel, heartbeat);
        remote.route.heartbeats.try_send_if_supported(&[request])
    };
    until("heartbeats are negotiated", async || shared("fixture")).await;
    let expected = |channel| consensus(channel, 1, heartbeat);
    assert_eq!(right.next().await, expected("fixture"));
    // The peer rejects the heartbeat of an unknown channel, but later heartbeats still arrive.
    assert!(shared("only left") && shared("second"));
    assert_eq!(right.next().await, expected("second"));
    assert!(shared("fixture"));
    assert_eq!(right.next().await, expected("fixture"));
    left.stop().await;
    right.stop().await;

    // A Fabric orderer does not confirm the shared stream, so heartbeats use the channel's own
    // stream.
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::fabric_like(1)).await;
    for _ in 0..3 {
        left.send_until(2, heartbeat, SendOutcome::Queued).await;
        assert_eq!(right.next().await, expected("fixture"));
    }
    let remote = left.transport.core.lookup("fixture", RaftId(2)).unwrap();
    assert!(!remote.route.heartbeats.supports_responses());
    left.stop().await;
    right.stop().await;
}

#[tokio::test]
async fn idle_channels_spawn_no_tasks() {
    let left = start(0).await;
    let right = start(1).await;
    let before = left.tasks.running();
    let members = members([left.address, right.address, unreachable_address()]);
    for index in 0..1000 {
        left.transport.configure(&format!("channel{index}"), &members);
    }
    assert_eq!(left.tasks.running(), before);
    assert_eq!(left.transport.core.routes.lock().unwrap().len(), 3);
    // All channels share one failed connection attempt and its backoff.
    left.submit_error("channel0", 3).await;
    for index in 0..1000 {
        left.send(&format!("channel{index}"), 3, "x");
    }
    let have_ended = async || left.tasks.running().len() <= before.len();
    until("the tasks end", have_ended).await;
}

#[tokio::test]
async fn consenter_sending_garbage_is_disconnected() {
    // A server that presents the right certificate and then sends garbage.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = Tasks::new("garbage server");
    tasks.spawn("send garbage", async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let acceptor = tokio_rustls::TlsAcceptor::from(server_tls(orderer(1)).config());
            if let Ok(mut tls) = acceptor.accept(tcp).await {
                let _ = tls.write_all(&[0xff; 100_000]).await;
                let _ = tls.read(&mut [0; 64]).await;
            }
        }
    });
    let mut left = start(0).await;
    left.configure_with(address);
    left.send_until(2, "x", SendOutcome::Lost).await;
    // A client that does the same.
    let tcp = TcpStream::connect(left.address).await.unwrap();
    let (config, _) = client_tls(Some(orderer(1))).handshake_config(&[]);
    let name = rustls_pki_types::ServerName::try_from("localhost").unwrap();
    let connector = tokio_rustls::TlsConnector::from(config);
    let mut tls = connector.connect(name, tcp).await.unwrap();
    let _ = tls.write_all(&[0xff; 100_000]).await;
    let ended = async { while let Ok(1..) = tls.read(&mut [0; 4096]).await {} };
    timeout(TIMEOUT, ended).await.unwrap();
    // Other connections are still served.
    let request = consensus_request("fixture", "served");
    let received = left.receive_from(Some(orderer(1)), request).await;
    assert_eq!(received, consensus("fixture", 2, "served"));
}

/// Opens a Step stream as `caller`, sends `request`, and waits for the first response or the end
/// of the stream.
async fn step(
    address: SocketAddr,
    caller: Option<Credentials>,
    request: Bytes,
) -> Result<Option<Bytes>, tonic::Status> {
    let tasks = Tasks::new("caller");
    let tls = client_tls(caller);
    let destination = Destination::parse(&address.to_string()).unwrap();
    let (link, driver) = dial(&destination, Some(&tls), &tasks).await.unwrap();
    tasks.spawn("driver", async move {
        let _ = driver.await;
    });
    let open = stream::iter([request]).chain(stream::pending());
    let mut grpc = tonic::client::Grpc::new(link.clone());
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static("/orderer.Cluster/Step");
    let responses = grpc.streaming(tonic::Request::new(open), path, RawCodec).await?;
    responses.into_inner().message().await
}

#[tokio::test]
async fn removed_consenter_gets_queued_messages_then_is_rejected() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    left.deliver(&mut right, "before").await;
    let mut rest = members([left.address, right.address, unreachable_address()]);
    rest.retain(|member| member.id != RaftId(2));
    left.send_until(2, "the last", SendOutcome::Queued).await;
    left.transport.configure("fixture", &rest);
    assert_eq!(right.next().await, consensus("fixture", 1, "the last"));
    let rejected = SendOutcome::RejectedAsNonMember;
    right.send_until(1, "x", rejected).await;
}

#[tokio::test]
async fn invalid_callers_and_requests_get_fabric_errors() {
    let mut setup = NodeSetup::new(0);
    setup.server.client_auth = ClientAuth::Requested;
    let mut node = setup.start().await;
    let addresses = [unreachable_address(); 3];
    node.transport.configure("fixture", &members(addresses));
    let cases: Value = serde_json::from_slice(&read_fixture("raftpb/step-errors.json")).unwrap();
    let mut seen = 0;
    for case in cases.as_array().unwrap() {
        let name = case["name"].as_str().unwrap();
        // These errors come from the registrar, not from the transport.
        if ["garbage-message", "submit-no-leader"].contains(&name) {
            continue;
        }
        let request = match case["request"].as_str() {
            Some(text) => hex::decode(text).unwrap(),
            None => read_fixture(&format!("raftpb/{}", case["request_file"].as_str().unwrap())),
        };
        let caller = match name {
            "no-client-cert" => None,
            "not-a-consenter" => Some(orderer(4)),
            "admin-cert" => Some(load_credentials(ADMIN, "client")),
            "renewed-cert" => Some(load_credentials(RENEWED, "server")),
            _ => Some(orderer(1)),
        };
        let result = case["result"].as_str().unwrap();
        seen += 1;
        if let Some(expected) = result.strip_prefix("closed with gRPC status ") {
            let call = step(node.address, caller, request.into());
            let status = timeout(TIMEOUT, call).await.unwrap().unwrap_err();
            let code = status.code();
            let message = status.message();
            let received = format!("{} {code:?}: {message}", code as i32);
            assert_eq!(received, expected, "{name}");
        } else {
            let (Received::Consensus(channel, from, ..) | Received::Submit(channel, from, ..)) =
                node.receive_from(caller, request.into()).await;
            assert_eq!((channel.as_str(), from), ("fixture", RaftId(2)), "{name}");
        }
    }
    assert_eq!(seen, cases.as_array().unwrap().len() - 2);
    node.stop().await;
}

#[tokio::test]
async fn non_member_message_size_is_limited() {
    let node = start(0).await;
    node.transport.configure("fixture", &members([unreachable_address(); 3]));
    let long = consensus_request("fixture", &"\x07".repeat(100_000));
    let call = step(node.address, Some(orderer(4)), long);
    let status = timeout(TIMEOUT, call).await.unwrap().unwrap_err();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted, "{status}");
}

#[tokio::test]
async fn transport_reconnects_to_restarted_orderer() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    left.deliver(&mut right, "before").await;
    let members = members([left.address, right.address, unreachable_address()]);
    let address = right.address.to_string();
    right.stop().await;
    // The transport reports the loss to Raft.
    left.send_until(2, "lost", SendOutcome::Lost).await;
    let mut setup = NodeSetup::new(1);
    setup.address = address;
    let mut right = setup.start().await;
    right.transport.configure("fixture", &members);
    until("the transport reconnects", async || {
        left.send("fixture", 2, "after");
        right.received.try_recv() == Ok(consensus("fixture", 1, "after"))
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn consenter_is_unreachable_only_when_reconnecting_fails() {
    pace_clock();
    let unreachable_after = Duration::from_millis(1500);
    let left = start(0).await;
    let right = start(1).await;
    let relay = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let relay_address = relay.local_addr().unwrap();
    left.configure_with(relay_address);
    let target = right.address;
    let (cut, _) = tokio::sync::broadcast::channel::<()>(1);
    let cuts = cut.clone();
    let relaying = tokio::spawn(async move {
        while let Ok((mut from, _)) = relay.accept().await {
            let mut cut = cuts.subscribe();
            tokio::spawn(async move {
                if let Ok(mut to) = TcpStream::connect(target).await {
                    tokio::select! {
                        _ = tokio::io::copy_bidirectional(&mut from, &mut to) => {}
                        _ = cut.recv() => {}
                    }
                }
            });
        }
    });
    let transport = &left.transport;
    let mut lost = Box::pin(transport.wait_unreachable("fixture", RaftId(2), unreachable_after));
    for _ in 0..4 {
        assert!(timeout(unreachable_after / 2, &mut lost).await.is_err());
        let _ = cut.send(());
    }
    // The last reconnection may still be pending, in which case the unreachable period started one
    // round earlier.
    let stopped_at = Instant::now();
    right.stop().await;
    timeout(TIMEOUT, &mut lost).await.unwrap();
    assert!(stopped_at.elapsed() >= unreachable_after / 4);
    // A consenter that was never connected is unreachable too.
    let never = transport.wait_unreachable("fixture", RaftId(3), unreachable_after);
    timeout(TIMEOUT, never).await.unwrap();
    relaying.abort();
    drop(lost);
    left.stop().await;
}

#[tokio::test]
async fn queue_overflow_drops_the_stream() {
    // A server that accepts connections and never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut setup = NodeSetup::new(0);
    setup.options.send_buffer_size = 5;
    let left = setup.start().await;
    let address = silent.local_addr().unwrap();
    left.configure_with(address);
    let send = || left.send("fixture", 2, "x");
    for _ in 0..5 {
        assert_eq!(send(), SendOutcome::Queued);
    }
    assert_eq!(send(), SendOutcome::Lost);
    let text = left.metrics.render();
    let dropped =
        format!("cluster_comm_msg_dropped_count{{channel=\"fixture\",host=\"{address}\"}} 1");
    assert!(text.contains(&dropped), "{text}");
    // The next send opens a new stream with an empty queue.
    assert_eq!(send(), SendOutcome::Queued);
}

#[tokio::test(start_paused = true)]
async fn forwarding_to_bad_destinations_fails_with_specific_errors() {
    pace_clock();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let garbage_server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addresses = [&silent, &garbage_server].map(|server| server.local_addr().unwrap());
    let tasks = Tasks::new("garbage server");
    tasks.spawn("send garbage", async move {
        while let Ok((mut tcp, _)) = garbage_server.accept().await {
            let _ = tcp.write_all(&[0xff; 4096]).await;
        }
    });
    let mut setup = NodeSetup::new(0);
    setup.options.dial_timeout = Duration::from_millis(100);
    let left = setup.start().await;
    let members = members([left.address, addresses[0], addresses[1]]);
    left.transport.configure("fixture", &members);
    let text = left.submit_error("fixture", 2).await;
    assert_eq!(text, "no connection within 100ms");
    let text = left.submit_error("fixture", 3).await;
    assert!(text.starts_with("authentication handshake failed"));
    let text = left.submit_error("fixture", 9).await;
    assert_eq!(text, "node 9 doesn't exist in channel fixture's membership");
    let text = left.submit_error("nowhere", 1).await;
    assert_eq!(text, "channel nowhere doesn't exist");
}

#[tokio::test(start_paused = true)]
async fn stalled_transaction_stream_times_out_without_blocking_consensus() {
    pace_clock();
    let mut left = NodeSetup::new(0);
    let mut right = NodeSetup::new(1);
    left.options.rpc_timeout = Duration::from_millis(200);
    left.options.send_buffer_size = 2;
    right.stuck = true;
    let (left, mut right) = pair(left, right).await;
    let large = quorate_fabric::proto::common::Envelope {
        payload: Bytes::from(vec![7; 1 << 20]),
        signature: Bytes::new(),
    };
    let large = prost::Message::encode_to_vec(&large);
    let large = RawEnvelope::decode(large.into()).unwrap();
    let mut rejected = None;
    for _ in 0..64 {
        if let Err(error) = left.submit(2, Some(0), large.encoded()).await {
            rejected = Some(error.to_string());
            break;
        }
    }
    let rejected = rejected.unwrap();
    assert!(
        rejected == "timed out (200ms) waiting on forwarding to 2"
            || rejected == "rpc timeout expired",
        "{rejected}"
    );
    // Consensus messages use a separate stream.
    left.send_until(2, "alive", SendOutcome::Queued).await;
    let found = async { while right.next().await != consensus("fixture", 1, "alive") {} };
    timeout(TIMEOUT, found).await.unwrap();
}

#[tokio::test]
async fn expired_certificate_is_accepted_within_grace_period() {
    let expired = load_credentials("special/orderer4-tls-expired", "server");
    let certificate = certificate("special/orderer4-tls-expired");
    for (grace, connects) in [(0, false), (51 * 60 + 30, true)] {
        let grace = Duration::from_secs(grace);
        let mut left = NodeSetup::new(0);
        let mut right = NodeSetup::new(4);
        left.client.grace = grace;
        right.server.grace = grace;
        right.server.credentials = expired.clone();
        let left = left.start().await;
        let mut right = right.start().await;
        let mut members = members([left.address, unreachable_address(), unreachable_address()]);
        members.push(Member {
            client_cert: certificate.clone(),
            server_cert: certificate.clone(),
            ..member(4, right.address)
        });
        left.transport.configure("fixture", &members);
        right.transport.configure("fixture", &members);
        let submitted = left.submit(5, Some(3), &Bytes::new()).await;
        if connects {
            assert_eq!(submitted, Ok(()));
            let received = right.next().await;
            assert!(matches!(received, Received::Submit(_, RaftId(1), 3, _)));
        } else {
            let text = submitted.unwrap_err().to_string();
            assert!(text.contains("x509: certificate has expired"), "{text}");
        }
    }
}

#[tokio::test]
async fn connection_succeeds_once_certificate_becomes_valid() {
    let time = Arc::new(AtomicI64::new(NOW - 24 * 3600));
    let mut left = NodeSetup::new(0);
    let right = NodeSetup::new(1);
    let source = time.clone();
    left.client.clock = Arc::new(move || UnixTime(source.load(Ordering::Relaxed)));
    let (left, mut right) = pair(left, right).await;
    for _ in 0..20 {
        let text = left.submit_error("fixture", 2).await;
        assert!(text.contains("not yet valid"), "{text}");
    }
    time.store(NOW, Ordering::Relaxed);
    left.deliver(&mut right, "at last").await;
}

#[tokio::test]
async fn new_root_ca_is_trusted_without_restart() {
    let left = NodeSetup::new(0);
    let right = NodeSetup::new(1);
    let known = right.server.roots.clone();
    let org1 =
        read_fixture("crypto/peerOrganizations/org1.test/msp/tlscacerts/tlsca.org1.test-cert.pem");
    known.replace([org1.as_slice()]).unwrap();
    let (left, mut right) = pair(left, right).await;
    // In TLS 1.3 the rejection may arrive after the first message was sent.
    until("the client is rejected", async || left.submit(2, Some(0), &Bytes::new()).await.is_err())
        .await;
    let orderers = orderer_ca();
    known.replace([org1.as_slice(), &orderers]).unwrap();
    until("the transport connects", async || {
        left.send("fixture", 2, "new");
        right.received.try_recv().is_ok()
    })
    .await;
}

#[tokio::test]
async fn server_with_wrong_key_is_rejected() {
    let left = start(0).await;
    let right = start(2).await;
    left.configure_with(right.address);
    let text = left.submit_error("fixture", 2).await;
    assert!(text.contains("doesn't match"), "{text}");
}

/// Returns orderer0 at `left` and orderer2 at `right`. If `rotated` is set, orderer2 has a
/// certificate with a new key.
fn rotation_members(left: SocketAddr, right: SocketAddr, rotated: bool) -> Vec<Member> {
    let mut members = vec![member(0, left), member(2, right)];
    if rotated {
        members[1].client_cert = certificate(NEW_KEY);
        members[1].server_cert = certificate(NEW_KEY);
    }
    members
}

#[tokio::test]
async fn both_keys_are_accepted_until_the_new_key_is_presented() {
    let mut left = start(0).await;
    let mut right = start(2).await;
    let original = rotation_members(left.address, right.address, false);
    right.transport.configure("fixture", &original);
    left.transport.configure("fixture", &original);
    let rotated = rotation_members(left.address, right.address, true);
    left.transport.configure("fixture", &rotated);

    // The rotated consenter has not restarted, so it presents its previous certificate as server
    // and as client.
    left.send_until(3, "to it", SendOutcome::Queued).await;
    assert_eq!(right.next().await, consensus("fixture", 1, "to it"));
    let request = || consensus_request("fixture", "from it");
    for caller in [orderer(2), load_credentials(NEW_KEY, "server")] {
        let received = left.receive_from(Some(caller), request()).await;
        assert_eq!(received, consensus("fixture", 3, "from it"));
    }

    // Once the new certificate has been presented, the previous one is rejected.
    let rejected = step(left.address, Some(orderer(2)), request()).await;
    let text = rejected.unwrap_err().message().to_owned();
    assert!(text.contains("isn't authorized"), "{text}");
    let text = left.submit_error("fixture", 3).await;
    assert!(text.contains("doesn't match"), "{text}");
    // It stays rejected after the next configuration change.
    left.transport.configure("fixture", &rotated);
    let rejected = step(left.address, Some(orderer(2)), request()).await;
    assert!(rejected.is_err());
}

/// The client certificate is unchanged, so incoming calls do not reveal whether the consenter has
/// restarted.
#[tokio::test]
async fn server_only_rotation_is_pending_until_the_new_key_is_presented() {
    let left = start(0).await;
    let mut right = start(2).await;
    let original = rotation_members(left.address, right.address, false);
    right.transport.configure("fixture", &original);
    left.transport.configure("fixture", &original);
    let mut members = rotation_members(left.address, right.address, true);
    members[1].client_cert = original[1].client_cert.clone();
    left.transport.configure("fixture", &members);
    left.send_until(3, "to it", SendOutcome::Queued).await;
    right.next().await;
    assert_eq!(left.transport.rotated("fixture"), [RaftId(3)]);

    let address = right.address.to_string();
    right.stop().await;
    let new = NodeSetup {
        server: server_tls(load_credentials(NEW_KEY, "server")),
        address,
        ..NodeSetup::new(2)
    };
    let mut right = new.start().await;
    right.transport.configure("fixture", &original);
    until("the transport reconnects", async || {
        left.send("fixture", 3, "to it");
        right.received.try_recv().is_ok()
    })
    .await;
    assert!(left.transport.rotated("fixture").is_empty());
}

/// Returns a transport without TLS or a listener.
fn isolated_transport() -> Transport {
    Transport::new(
        TransportOptions::default(),
        None,
        Clock::system(),
        Entropy::seeded(1),
        &OrdererMetrics::new(&Metrics::new(), false),
        &Tasks::new("node"),
    )
}

#[tokio::test]
async fn previous_key_is_dropped_when_another_consenter_uses_it() {
    let node = isolated_transport();
    let left = unreachable_address();
    let right = unreachable_address();
    node.configure("fixture", &rotation_members(left, right, false));
    let mut members = rotation_members(left, right, true);
    node.configure("fixture", &members);
    let accepted = || {
        let remote = node.core.lookup("fixture", RaftId(3)).unwrap();
        remote.destination.public_keys.len()
    };
    assert_eq!(accepted(), 2);
    // The previous certificate is added again as a separate consenter at the same address.
    members.push(Member { id: RaftId(4), ..member(2, right) });
    node.configure("fixture", &members);
    assert_eq!(accepted(), 1);
}

#[tokio::test]
async fn previous_key_expires_after_rotation_overlap() {
    let node = isolated_transport();
    let previous = public_key(&certificate(&tls_dir(2))).unwrap();
    let new = public_key(&certificate(NEW_KEY)).unwrap();
    let start = Instant::now();
    let configure = |rotated, after| {
        let members = rotation_members(unreachable_address(), unreachable_address(), rotated);
        node.configure_at("fixture", &members, start + after);
    };
    let caller = |key: &[u8], after| node.core.authenticate_at("fixture", Some(key), start + after);
    configure(false, Duration::ZERO);
    // Repeating the same configuration does not extend the overlap.
    for after in [Duration::ZERO, ROTATION_OVERLAP * 2 / 3] {
        configure(true, after);
        assert_eq!(caller(&previous, after), Ok(RaftId(3)));
    }
    assert!(caller(&previous, ROTATION_OVERLAP).is_err());
    assert_eq!(caller(&new, ROTATION_OVERLAP), Ok(RaftId(3)));
    assert!(caller(&previous, Duration::ZERO).is_err());
}

#[tokio::test]
async fn previous_key_is_rejected_after_address_change() {
    let previous = public_key(&certificate(&tls_dir(2))).unwrap();
    let elsewhere = SocketAddr::from(([127, 0, 0, 1], 2));
    // The address changes either together with the certificate or in a later update.
    for rotates_first in [false, true] {
        let node = isolated_transport();
        let configure = |at, rotated| {
            let members = rotation_members(unreachable_address(), at, rotated);
            node.configure("fixture", &members);
            node.core.authenticate("fixture", Some(&previous))
        };
        assert_eq!(configure(unreachable_address(), false), Ok(RaftId(3)));
        if rotates_first {
            assert_eq!(configure(unreachable_address(), true), Ok(RaftId(3)));
        }
        assert!(configure(elsewhere, true).is_err());
        let remote = node.core.lookup("fixture", RaftId(3)).unwrap();
        assert_eq!(remote.destination.public_keys.len(), 1);
    }
}

#[tokio::test]
async fn garbage_and_idle_connections_do_not_affect_consenters() {
    let (left, mut right) = pair(NodeSetup::new(0), NodeSetup::new(1)).await;
    let mut silent = Vec::new();
    for index in 0..50u8 {
        let mut tcp = TcpStream::connect(right.address).await.unwrap();
        match index % 3 {
            0 => silent.push(tcp),
            1 => drop(tcp),
            _ => {
                let _ = tcp.write_all(&[index; 2048]).await;
                let _ = tcp.read(&mut [0; 64]).await;
            }
        }
    }
    left.deliver(&mut right, "served").await;
}

fn consensus_request(channel: &str, text: &str) -> Bytes {
    let chunks = wire::encode_consensus(channel, &[raft_payload(text)], &Bytes::new());
    chunks.concat().into()
}
