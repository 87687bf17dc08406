//! Messaging rejects unauthenticated clients, impostors, and network members that violate the
//! protocol. A well-behaved peer is served before, during and after each attack.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::support::{NOW, Party, TIMEOUT, assert_closed, keys, localhost, name, retry_rarely};
use fe2o3_amqp::Sender;
use fe2o3_amqp::connection::ConnectionHandle;
use fe2o3_amqp::sasl_profile::SaslProfile;
use fe2o3_amqp::session::SessionHandle;
use fe2o3_amqp::types::messaging::{ApplicationProperties, Data, Message, Outcome};
use fe2o3_amqp::types::primitives::SimpleValue;
use futures::future::join_all;
use quorate_identity::{
    CertificateAuthority, NodeKeys, SignatureScheme as KeyScheme, X500Name, server_name,
    tls_client_config, tls_server_config,
};
use quorate_messaging::{Options, OutboundState};
use quorate_testkit::paused::pace_clock;
use quorate_testkit::poll::{until, within};
use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, SignatureScheme};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_util::task::AbortOnDropHandle;

const SASL_HEADER: &[u8] = b"AMQP\x03\x01\x00\x00";
const AMQP_HEADER: &[u8] = b"AMQP\x00\x01\x00\x00";

/// Sends a message from a well-behaved peer and waits until it has arrived.
async fn assert_served(good: &Party, node: &Party) {
    good.send(&node.name, b"still there?".to_vec());
    good.wait_until_settled(&node.name).await;
}

async fn pair() -> (Party, Party) {
    pair_with(|_| {}).await
}

async fn pair_with(change: impl FnOnce(&mut Options)) -> (Party, Party) {
    let good = Party::start("Good");
    let node = Party::start_with("Receiver", change);
    good.add_peer(&node);
    assert_served(&good, &node).await;
    (good, node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn load_balancer_probes_are_harmless() {
    let (good, node) = pair().await;
    for _ in 0..10 {
        join_all((0..100).map(|_| async { drop(TcpStream::connect(node.address).await.unwrap()) }))
            .await;
    }
    assert_served(&good, &node).await;
    until("all probe connections are closed", async || {
        let status = node.handle.status();
        status.pending_handshakes == 0 && status.inbound_connections == 1 && status.peers.len() == 1
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn silent_connections_are_limited_and_time_out() {
    pace_clock();
    let (good, node) = pair_with(|options| {
        options.max_pending_handshakes = 20;
        options.handshake_timeout = Duration::from_secs(2);
    })
    .await;
    let mut silent = Vec::new();
    for _ in 0..100 {
        let mut tcp = TcpStream::connect(node.address).await.unwrap();
        // Every other connection sends a partial handshake.
        if silent.len() % 2 == 0 {
            tcp.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03").await.unwrap();
        }
        silent.push(tcp);
        assert!(node.handle.status().pending_handshakes <= 20);
    }
    // The existing peer is still served, and a new peer can connect while the handshake limit is
    // reached.
    assert_served(&good, &node).await;
    let new_peer = Party::start("Newcomer");
    new_peer.add_peer(&node);
    assert_served(&new_peer, &node).await;
    for tcp in &mut silent {
        assert_closed(tcp).await;
    }
    until("no handshakes are pending", async || node.handle.status().pending_handshakes == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plaintext_connection_is_closed() {
    let (good, node) = pair().await;
    let texts: [&[u8]; 4] =
        [b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", AMQP_HEADER, SASL_HEADER, &[0xff; 5000]];
    for text in texts {
        let mut tcp = TcpStream::connect(node.address).await.unwrap();
        tcp.write_all(text).await.unwrap();
        assert_closed(&mut tcp).await;
    }
    assert_served(&good, &node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn impostor_at_peer_address_receives_nothing() {
    let [a, b, c] = ["PartyA", "PartyB", "PartyC"].map(Party::start);
    // The address configured for PartyB belongs to PartyC.
    a.add_peer_at(&b.name, &[c.address]);
    a.send(&b.name, b"for B only".to_vec());
    a.wait_for_state(&b.name, OutboundState::Waiting).await;
    let error = a.last_error(&b.name);
    assert!(error.contains("handshake"), "{error}");
    // An impostor that accepts any server name and presents PartyC's valid certificate.
    let impostor = TcpListener::bind(localhost()).await.unwrap();
    a.add_peer_at(&b.name, &[impostor.local_addr().unwrap()]);
    let mut config = (*tls_server_config(&c.keys, Arc::new(|| NOW))).clone();
    config.cert_resolver = Arc::new(AnyName(certified(&c.keys)));
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (tcp, _) = timeout(TIMEOUT, impostor.accept()).await.unwrap().unwrap();
    if let Ok(mut tls) = acceptor.accept(tcp).await {
        let mut received = Vec::new();
        let _ = timeout(TIMEOUT, tls.read_to_end(&mut received)).await;
        assert!(received.is_empty(), "{received:?}");
    }
    until("the error names both parties", async || {
        let error = a.last_error(&b.name);
        error.contains("PartyC") && error.contains("PartyB")
    })
    .await;
    assert_eq!((c.inbox.count(), a.queue.remaining(&b.name)), (0, 1));
    a.add_peer(&b);
    a.wait_until_settled(&b.name).await;
}

/// Presents the same certificate for every requested server name.
#[derive(Debug)]
struct AnyName(Arc<CertifiedKey>);

impl ResolvesServerCert for AnyName {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.clone())
    }
}

fn certified(keys: &NodeKeys) -> Arc<CertifiedKey> {
    let certificates = keys.tls().path().certificates().iter();
    let path = certificates.map(|certificate| certificate.der().clone());
    let pkcs8 = keys.tls().key().pair().unwrap().to_pkcs8();
    let key = any_supported_type(&PrivatePkcs8KeyDer::from(&pkcs8[..]).into()).unwrap();
    Arc::new(CertifiedKey::new(path.collect(), key))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_certificate_is_rejected_on_both_sides() {
    let (good, node) = pair().await;
    let root = name("Foreign Root");
    let foreign = CertificateAuthority::generate(&root, KeyScheme::EcdsaP256, NOW).unwrap();
    let foreign_keys = |subject: &X500Name| {
        NodeKeys::generate(&foreign, subject, KeyScheme::Ed25519, NOW).unwrap()
    };
    // As a client, under the name of a party that the node knows.
    let config = client_config(&foreign_keys(&good.name), &node.name);
    let tls = connect(&node, config).await;
    assert!(tls.is_err(), "the foreign client does not trust the node");
    // As a server, under the right name.
    let impostor = TcpListener::bind(localhost()).await.unwrap();
    let config = tls_server_config(&foreign_keys(&node.name), Arc::new(|| NOW));
    let acceptor = TlsAcceptor::from(config);
    let other = Party::start("Other");
    other.add_peer_at(&node.name, &[impostor.local_addr().unwrap()]);
    other.send(&node.name, b"secret".to_vec());
    let (tcp, _) = timeout(TIMEOUT, impostor.accept()).await.unwrap().unwrap();
    let handshake = timeout(TIMEOUT, acceptor.accept(tcp)).await.unwrap();
    assert!(handshake.is_err());
    until("the failure is shown", async || other.last_error(&node.name).contains("TLS handshake"))
        .await;
    assert_served(&good, &node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_without_certificate_is_rejected() {
    let (good, node) = pair().await;
    let mut config = (*client_config(&good.keys, &node.name)).clone();
    config.client_auth_cert_resolver = Arc::new(NoCertificate);
    if let Ok(mut tls) = connect(&node, Arc::new(config)).await {
        let _ = tls.write_all(SASL_HEADER).await;
        assert!(assert_closed(&mut tls).await.is_empty());
    }
    assert_served(&good, &node).await;
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesClientCert for NoCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        None
    }

    fn has_certs(&self) -> bool {
        false
    }
}

fn client_config(keys: &NodeKeys, server: &X500Name) -> Arc<ClientConfig> {
    tls_client_config(keys, std::slice::from_ref(server), Arc::new(|| NOW))
}

async fn connect(node: &Party, config: Arc<ClientConfig>) -> std::io::Result<TlsStream<TcpStream>> {
    let tcp = TcpStream::connect(node.address).await.unwrap();
    let connector = TlsConnector::from(config);
    connector.connect(server_name(&node.name), tcp).await
}

async fn tls_to(node: &Party, keys: &NodeKeys) -> TlsStream<TcpStream> {
    let config = client_config(keys, &node.name);
    connect(node, config).await.unwrap()
}

fn frame(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut frame = (body.len() as u32 + 8).to_be_bytes().to_vec();
    frame.extend_from_slice(&[2, kind, 0, 0]);
    frame.extend_from_slice(body);
    frame
}

/// Returns `prefix` followed by one frame of the given kind.
fn then_frame(prefix: &[u8], kind: u8, body: &[u8]) -> Vec<u8> {
    [prefix, &frame(kind, body)].concat()
}

const SASL_INIT: &[u8] = b"\x00\x53\x41\xc0\x0d\x02\xa3\x08EXTERNAL\xa0\x00";
const OPEN: &[u8] = b"\x00\x53\x10\xc0\x04\x01\xa1\x01x";
const BEGIN: &[u8] = b"\x00\x53\x11\xc0\x09\x04\x40\x43\x70\x00\x00\x10\x00\x43";

// Needs the real clock: the AMQP library busy-polls while its close frame is unanswered, so a
// paused clock would never advance.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn protocol_violation_closes_only_that_connection() {
    let (good, node) =
        pair_with(|options| options.handshake_timeout = Duration::from_secs(2)).await;
    let evil = keys(&name("Evil"));
    let logged_in = [SASL_HEADER, &frame(1, SASL_INIT), AMQP_HEADER].concat();
    // A deeply nested value in the session's properties, where AMQP allows any value.
    let mut value = b"\x45".to_vec();
    for _ in 0..7000 {
        let size = (value.len() as u32 + 4).to_be_bytes();
        value = [b"\xd0".as_slice(), &size, b"\x00\x00\x00\x01", &value].concat();
    }
    let map_size = (value.len() as u32 + 7).to_be_bytes();
    let map = [b"\xd1".as_slice(), &map_size, b"\x00\x00\x00\x02\xa3\x01k", &value].concat();
    let fields = [b"\x40\x43\x70\x00\x00\x10\x00\x43\x40\x40\x40".as_slice(), &map].concat();
    let list_size = (fields.len() as u32 + 4).to_be_bytes();
    let deep = [b"\x00\x53\x11\xd0".as_slice(), &list_size, b"\x00\x00\x00\x08", &fields].concat();
    let opened = then_frame(&logged_in, 0, OPEN);
    let begun = then_frame(&opened, 0, BEGIN);
    let sent: Vec<Vec<u8>> = vec![
        vec![],
        vec![0; 100],
        vec![0xff; 100_000],
        AMQP_HEADER.to_vec(),
        SASL_HEADER.to_vec(),
        b"AMQP\x02\x01\x00\x00AMQP".to_vec(),
        [SASL_HEADER, &[0xff; 1000]].concat(),
        then_frame(SASL_HEADER, 1, b"\x00\x53\x41\xc0\x08\x01\xa3\x05PLAIN"),
        then_frame(SASL_HEADER, 1, b"\x00\x53\x41\xd0\xff\xff\xff\xff\xff\xff\xff\xff"),
        [SASL_HEADER, &frame(1, SASL_INIT), b"nonsense"].concat(),
        [&logged_in[..], &[0xee; 2000]].concat(),
        [&logged_in[..], b"\xff\xff\xff\xff\x02\x00\x00\x00"].concat(),
        [&logged_in[..], b"\x00\x00\x00\x00\x02\x00\x00\x00"].concat(),
        then_frame(&logged_in, 0, BEGIN),
        then_frame(&opened, 0, OPEN),
        then_frame(&opened, 0, &deep),
        then_frame(&opened, 0, b"\x00\x53\x14\x45"),
        then_frame(&begun, 0, BEGIN),
        then_frame(&begun, 0, b"\x00\x53\x12\xc0\x05\x03\xa1\x00\x43\x42"),
        then_frame(&begun, 0, b"\x00\x53\x15\xc0\x08\x03\x41\x43\x70\xff\xff\xff\xff"),
    ];
    for bytes in sent {
        let mut tls = tls_to(&node, &evil).await;
        // The node may close the connection before it has read everything.
        let _ = tls.write_all(&bytes).await;
        let _ = tls.flush().await;
        assert_closed(&mut tls).await;
        assert_served(&good, &node).await;
    }
    until("only the good peer is left", async || node.handle.status().inbound_connections == 1)
        .await;
    assert_eq!(node.inbox.count_from(&name("Evil")), 0);
}

/// A peer built on the AMQP library alone, with the library's own TLS and SASL.
struct RawClient {
    connection: ConnectionHandle<()>,
    _session: SessionHandle<()>,
    sender: Sender,
}

impl RawClient {
    async fn send(&mut self, properties: Properties, body: &[u8]) -> Outcome {
        self.sender.send(message(properties, body)).await.unwrap()
    }
}

/// Connects to a node and attaches a link to its inbox.
async fn raw_client(node: &Party, keys: &NodeKeys) -> RawClient {
    let inbox = inbox_of(&node.name);
    let client = raw_client_at(node.address, &node.name, keys, &inbox).await;
    client.unwrap()
}

async fn raw_client_at(
    at: SocketAddr,
    node: &X500Name,
    keys: &NodeKeys,
    address: &str,
) -> Result<RawClient, Box<dyn Error + Send + Sync>> {
    let connector = TlsConnector::from(client_config(keys, node));
    let host = node.sni_hash();
    let mut connection = fe2o3_amqp::Connection::builder()
        .container_id("outsider")
        .scheme("amqps")
        .domain(Some(host.as_str()))
        .hostname(Some(host.as_str()))
        .alt_tls_establishment(true)
        .sasl_profile(SaslProfile::External)
        .tls_connector(connector)
        .open_with_stream(TcpStream::connect(at).await.unwrap())
        .await?;
    let mut session = fe2o3_amqp::Session::begin(&mut connection).await?;
    match Sender::attach(&mut session, "link", address).await {
        Ok(sender) => Ok(RawClient { connection, _session: session, sender }),
        Err(error) => match timeout(TIMEOUT, connection.on_close()).await {
            Ok(Err(closed)) => Err(closed.into()),
            _ => Err(error.into()),
        },
    }
}

fn inbox_of(name: &X500Name) -> String {
    format!("internal.peers.{}", name.sni_hash())
}

type Properties = Vec<(&'static str, SimpleValue)>;

fn properties(sender: &X500Name, recipient: &X500Name, sequence: u64) -> Properties {
    let epoch = "00112233445566778899aabbccddeeff";
    vec![
        ("version", SimpleValue::Uint(1)),
        ("sender", SimpleValue::String(sender.to_string())),
        ("recipient", SimpleValue::String(recipient.to_string())),
        ("stream", SimpleValue::Ubyte(0)),
        ("epoch", SimpleValue::String(epoch.into())),
        ("sequence", SimpleValue::Ulong(sequence)),
    ]
}

fn message(properties: Properties, body: &[u8]) -> Message<Data> {
    let mut application = ApplicationProperties::builder();
    for (key, value) in properties {
        application = application.insert(key, value);
    }
    Message::builder().application_properties(application.build()).data(body.to_vec()).build()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_amqp_client_with_a_certificate_can_deliver() {
    let node = Party::start("Receiver");
    let own = name("Outsider");
    let mut client = raw_client(&node, &keys(&own)).await;
    for sequence in 1..4 {
        let sent = properties(&own, &node.name, sequence);
        let outcome = client.send(sent, b"hello").await;
        assert!(matches!(outcome, Outcome::Accepted(_)), "{outcome:?}");
    }
    assert_eq!(node.inbox.sequences(), [1, 2, 3]);
    client.connection.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_or_malformed_message_closes_connection() {
    let (good, node) = pair().await;
    let own = name("Liar");
    let keys = keys(&own);
    let without = |property: &str| {
        let mut properties = properties(&own, &node.name, 1);
        properties.retain(|(key, _)| *key != property);
        properties
    };
    let with = |property: &'static str, value: SimpleValue| {
        let mut properties = without(property);
        properties.push((property, value));
        properties
    };
    let other = "O=Somebody, L=Osaka, C=JP".to_owned();
    let cases = [
        (properties(&good.name, &node.name, 1), "sender is"),
        (with("recipient", SimpleValue::String(other)), "the message is for"),
        (without("sender"), "`sender`"),
        (without("epoch"), "`epoch`"),
        (with("stream", SimpleValue::Ubyte(64)), "`stream`"),
        (with("epoch", SimpleValue::String("xyz".into())), "`epoch`"),
        (with("sequence", SimpleValue::String("1".into())), "`sequence`"),
        (with("version", SimpleValue::Uint(2)), "version 2"),
        (vec![], "`version`"),
    ];
    for (properties, expected) in cases {
        let mut client = raw_client(&node, &keys).await;
        match client.send(properties, b"x").await {
            Outcome::Rejected(rejected) => {
                let text = rejected.error.unwrap().description.unwrap();
                assert!(text.contains(expected), "{text}");
            }
            outcome => panic!("{expected}: {outcome:?}"),
        }
        let closed =
            timeout(TIMEOUT, client.connection.on_close()).await.expect("the connection is closed");
        assert!(closed.is_err_and(|error| error.to_string().contains(expected)));
    }
    // A gap in the sequence numbers of one connection would mean a lost message.
    let mut client = raw_client(&node, &keys).await;
    let first = client.send(properties(&own, &node.name, 1), b"x").await;
    assert!(matches!(first, Outcome::Accepted(_)));
    let third = client.send(properties(&own, &node.name, 3), b"x").await;
    assert!(matches!(third, Outcome::Rejected(_)));
    assert_served(&good, &node).await;
    assert_eq!(node.inbox.count_from(&own), 1);
    assert_eq!(node.inbox.count_from(&good.name), 2);
}

/// A member can issue any number of certificates for names under its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_many_names_cannot_exhaust_connections() {
    let (good, node) = pair_with(|options| {
        options.max_connections = 24;
        // No connection times out before all others have been opened.
        options.handshake_timeout = 2 * TIMEOUT;
    })
    .await;
    let keys_for = |number: u32| {
        let common_name = format!("Unit {number}");
        keys(&name("Evil").with_common_name(&common_name).unwrap())
    };
    let mut silent = Vec::new();
    for number in 0..30 {
        silent.push(tls_to(&node, &keys_for(number)).await);
    }
    let new_peer = Party::start("Newcomer");
    new_peer.add_peer(&node);
    assert_served(&new_peer, &node).await;
    assert_served(&good, &node).await;
    drop(silent);
    within(TIMEOUT, "the silent connections are closed", async || {
        node.handle.status().inbound_connections == 2
    })
    .await
    .unwrap();
    for number in 0..3 {
        let mut client = raw_client(&node, &keys_for(number)).await;
        // The node's credit frame may cross the close frame, which the client library treats as an
        // error.
        let _ = client.connection.close().await;
    }
    until("only peers that have sent a message are tracked", || async {
        node.handle.status().peers.len() == 2
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_wrong_inbox_is_rejected() {
    let (good, node) = pair().await;
    let keys = keys(&name("Lost"));
    let inbox = inbox_of(&good.name);
    let wrong = raw_client_at(node.address, &node.name, &keys, &inbox).await;
    let error = wrong.err().unwrap().to_string();
    assert!(error.contains("this node is not the party"));
    assert_served(&good, &node).await;
}

/// Leaves replacement as the only reason for the node to close a connection.
fn long_timeouts(options: &mut Options) {
    options.handshake_timeout = 10 * TIMEOUT;
    options.idle_timeout = 10 * TIMEOUT;
}

/// Opens as many links as one peer may have, oldest first, and sends messages 1 to 16 on them.
async fn open_sixteen_links(node: &Party, own: &X500Name, keys: &NodeKeys) -> Vec<RawClient> {
    let mut clients = Vec::new();
    for sequence in 1..=16 {
        let mut client = raw_client(node, keys).await;
        // The outcome shows that the node has counted this link before the next one opens.
        let outcome = client.send(properties(own, &node.name, sequence), b"x").await;
        assert!(matches!(outcome, Outcome::Accepted(_)));
        clients.push(client);
    }
    clients
}

/// A peer leaves such connections behind when it dials several of our addresses and uses another
/// one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_without_link_does_not_replace_older() {
    let node = Party::start_with("Receiver", long_timeouts);
    let own = name("Many");
    let keys = keys(&own);
    let mut clients = open_sixteen_links(&node, &own, &keys).await;
    for bytes in [b"".as_slice(), SASL_HEADER] {
        let mut tls = tls_to(&node, &keys).await;
        tls.write_all(bytes).await.unwrap();
        tls.shutdown().await.unwrap();
        assert_closed(&mut tls).await;
    }
    let repeated = clients[0].send(properties(&own, &node.name, 2), b"x").await;
    assert!(matches!(repeated, Outcome::Accepted(_)), "the oldest link is still open");
}

// The node has only 50 ms to close a replaced connection, which a busy machine can miss on the real
// clock.
#[tokio::test(start_paused = true)]
async fn seventeenth_connection_replaces_the_oldest() {
    pace_clock();
    let (good, node) = pair_with(long_timeouts).await;
    let own = name("Many");
    let keys = keys(&own);
    let mut clients = open_sixteen_links(&node, &own, &keys).await;
    // Each link must continue its own sequence, so this repeats message 2.
    node.inbox.open_gate(false);
    let gated = message(properties(&own, &node.name, 2), b"x");
    let gated = clients[0].sender.send_batchable(gated).await.unwrap();
    until("the message is being delivered", async || node.inbox.waiting() > 0).await;

    // The node publishes the new connection after it has marked the oldest as replaced.
    let mut events = node.handle.events();
    let mut newest = raw_client(&node, &keys).await;
    let connected = async { while events.recv().await.unwrap().peer != own {} };
    timeout(TIMEOUT, connected).await.expect("the newest link is counted");
    node.inbox.open_gate(true);
    let outcome = timeout(TIMEOUT, gated).await.unwrap().unwrap();
    assert!(matches!(outcome, Outcome::Accepted(_)), "the message in delivery is accepted");

    let closed = timeout(TIMEOUT, clients[0].connection.on_close()).await;
    let closed = closed.expect("the oldest connection is closed");
    assert!(closed.is_err_and(|error| error.to_string().contains("newer connection")));
    let last = newest.send(properties(&own, &node.name, 17), b"x").await;
    assert!(matches!(last, Outcome::Accepted(_)));
    let repeated = clients[1].send(properties(&own, &node.name, 3), b"x").await;
    assert!(matches!(repeated, Outcome::Accepted(_)));
    assert_served(&good, &node).await;
    assert_eq!(node.inbox.count_from(&own), 17);
}

/// The peer connects repeatedly, but closes every connection that is made to it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_inbound_connections_do_not_defeat_backoff() {
    let node = Party::start_with("Receiver", retry_rarely);
    let own = name("Restless");
    let keys = keys(&own);
    let connect_once = async || {
        let mut client = raw_client(&node, &keys).await;
        // The node's credit frame may cross the close frame, which the client library treats as an
        // error.
        let _ = client.connection.close().await;
    };
    // The same applies to the queue of a service identity that the peer hosts.
    for target in [own.clone(), own.with_common_name("Service").unwrap()] {
        let listener = TcpListener::bind(localhost()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let dialled = Arc::new(AtomicUsize::new(0));
        let _counting = AbortOnDropHandle::new(tokio::spawn({
            let dialled = dialled.clone();
            async move {
                while listener.accept().await.is_ok() {
                    dialled.fetch_add(1, Ordering::SeqCst);
                }
            }
        }));
        node.enter_backoff(&target, &[address]).await;
        until("the inbound connection triggers a dial", async || {
            connect_once().await;
            dialled.load(Ordering::SeqCst) > 1
        })
        .await;
        for _ in 0..10 {
            connect_once().await;
        }
        assert_eq!(dialled.load(Ordering::SeqCst), 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_response_causes_redial_without_loss() {
    let a = Party::start("PartyA");
    let b = Party::start("PartyB");
    let server = TcpListener::bind(localhost()).await.unwrap();
    a.add_peer_at(&b.name, &[server.local_addr().unwrap()]);
    a.send_many(&b.name, 10);
    let acceptor = TlsAcceptor::from(tls_server_config(&b.keys, Arc::new(|| NOW)));
    let mechanisms = frame(1, b"\x00\x53\x40\xc0\x0e\x01\xe0\x0b\x01\xa3\x08EXTERNAL");
    let outcome = |code: u8| frame(1, &[0x00, 0x53, 0x44, 0xc0, 0x03, 0x01, 0x50, code]);
    let logged_in = [SASL_HEADER, &mechanisms, &outcome(0), AMQP_HEADER].concat();
    let opened = then_frame(&logged_in, 0, OPEN);
    let responses: Vec<Vec<u8>> = vec![
        vec![],
        b"HTTP/1.1 400 Bad Request\r\n\r\n".to_vec(),
        AMQP_HEADER.to_vec(),
        then_frame(SASL_HEADER, 1, b"\x00\x53\x40\xc0\x08\x01\xa3\x05PLAIN"),
        [SASL_HEADER, &mechanisms, &outcome(1)].concat(),
        [SASL_HEADER, &mechanisms, &frame(1, b"\x00\x53\x44\x45")].concat(),
        [&logged_in[..], &[0xee; 100]].concat(),
        then_frame(&logged_in, 0, BEGIN),
        then_frame(&opened, 0, b"\x00\x53\x14\x45"),
        then_frame(&opened, 0, b"\x00\x53\x18\x45"),
    ];
    for response in responses {
        let (tcp, _) =
            timeout(TIMEOUT, server.accept()).await.expect("the sender dials again").unwrap();
        let mut tls = acceptor.accept(tcp).await.unwrap();
        tls.write_all(&response).await.unwrap();
        tls.shutdown().await.unwrap();
        assert_closed(&mut tls).await;
    }
    a.add_peer(&b);
    a.wait_until_settled(&b.name).await;
    assert_eq!(b.inbox.sequences(), (1..=10).collect::<Vec<_>>());
}
