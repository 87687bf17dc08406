//! The firewall rejects unauthorised and malformed connections, and keeps serving legitimate peers.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use quorate_identity::{
    CertificateAuthority, NodeKeys, SignatureScheme, TlsParty, X500Name, server_name,
};
use quorate_testkit::poll::until;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::dmz::{Dmz, FirewallProcess};
use crate::support::{NOW, Party, Relay, TIMEOUT, assert_closed, keys, name};

struct Fixture {
    dmz: Dmz,
    inside: Party,
    outside: Party,
    float: FirewallProcess,
    bridge: FirewallProcess,
    float_address: SocketAddr,
}

impl Fixture {
    async fn start(extra_config: &str) -> Self {
        let dmz = Dmz::new();
        let outside = Party::start("Outside");
        let inside = Party::start_behind("Inside", Some(dmz.node_link()));
        let float = dmz.float(extra_config).await;
        let bridge = dmz.bridge(&[&inside], &[&float], "").await;
        let float_address = float.listening().await;
        outside.add_peer_at(&inside.name, &[float_address]);
        inside.add_peer(&outside);
        let fixture = Self { dmz, inside, outside, float, bridge, float_address };
        fixture.assert_serving().await;
        fixture
    }

    async fn assert_serving(&self) {
        let inside = &self.inside;
        let outside = &self.outside;
        outside.send(&inside.name, b"still there?".to_vec());
        inside.send(&outside.name, b"still there?".to_vec());
        outside.wait_until_settled(&inside.name).await;
        inside.wait_until_settled(&outside.name).await;
    }

    async fn wait_for_audit(&self, event: &str, needle: &str) {
        self.float.wait_for_audit("inbound", event, needle).await;
    }

    async fn connect(
        &self,
        keys: &NodeKeys,
        target: &X500Name,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        self.connect_as(&TlsParty::from_node_keys(keys), target).await
    }

    async fn connect_as(
        &self,
        party: &TlsParty,
        target: &X500Name,
    ) -> std::io::Result<TlsStream<TcpStream>> {
        let expected = [self.inside.name.clone()];
        let config = party.client_config(Some(&expected), std::sync::Arc::new(|| NOW));
        let tcp = TcpStream::connect(self.float_address).await?;
        TlsConnector::from(config).connect(server_name(target), tcp).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn float_rejects_and_audits_garbage() {
    let fixture = Fixture::start("").await;
    for bytes in [
        b"GET / HTTP/1.1\r\n\r\n".as_slice(),
        b"AMQP\x03\x01\x00\x00",
        &[0x16, 3, 1, 0xff, 0xff],
        &[0; 4096],
    ] {
        let mut tcp = TcpStream::connect(fixture.float_address).await.unwrap();
        let _ = tcp.write_all(bytes).await;
        let _ = tcp.shutdown().await;
        assert_closed(&mut tcp).await;
    }
    for _ in 0..5 {
        let probe = |_| async { drop(TcpStream::connect(fixture.float_address).await.unwrap()) };
        join_all((0..100).map(probe)).await;
    }
    fixture.assert_serving().await;
    fixture.wait_for_audit("refused", "127.0.0.1").await;
    until("no handshakes are pending", async || {
        fixture.float.handle.status().pending_handshakes == 0
    })
    .await;
    // None of these connections reached the node.
    assert_eq!(fixture.inside.handle.status().peers.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_are_evicted_for_peers() {
    let fixture =
        Fixture::start("inboundConfig.maxPendingHandshakes = 10\nsslHandshakeTimeout = 1000").await;
    let mut silent = Vec::new();
    for _ in 0..50 {
        silent.push(TcpStream::connect(fixture.float_address).await.unwrap());
    }
    assert!(fixture.float.handle.status().pending_handshakes <= 10);
    let new_peer = Party::start("Newcomer");
    new_peer.add_peer_at(&fixture.inside.name, &[fixture.float_address]);
    new_peer.deliver(&fixture.inside.name, 3).await;
    for tcp in &mut silent {
        assert_closed(tcp).await;
    }
    fixture.assert_serving().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flood_from_one_address_evicts_only_its_own_connections() {
    let settings = "inboundConfig.maxPendingHandshakes = 10\nsslHandshakeTimeout = 120000";
    let fixture = Fixture::start(settings).await;
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.3:0".parse().unwrap()).unwrap();
    let mut slow_peer = socket.connect(fixture.float_address).await.unwrap();
    let mut flood = Vec::new();
    for _ in 0..50 {
        flood.push(TcpStream::connect(fixture.float_address).await.unwrap());
    }
    for tcp in &mut flood[..40] {
        assert_closed(tcp).await;
    }
    assert!(timeout(Duration::from_millis(100), slow_peer.read_u8()).await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn float_admits_only_members_to_served_nodes() {
    let fixture = Fixture::start("").await;
    // A member of another network.
    let foreign =
        CertificateAuthority::generate(&name("Foreign"), SignatureScheme::Ed25519, NOW).unwrap();
    let outsider =
        NodeKeys::generate(&foreign, &name("Outsider"), SignatureScheme::Ed25519, NOW).unwrap();
    // The client presents its own certificate but trusts our root. Otherwise it would abort the
    // handshake before the node could reject it.
    let member = keys(&name("Member"));
    let party = TlsParty::new(outsider.tls().clone(), member.trust().clone());
    let target = fixture.inside.name.clone();
    // In TLS 1.3, the client finishes its handshake before it learns of the rejection.
    if let Ok(mut tls) = fixture.connect_as(&party, &target).await {
        assert_closed(&mut tls).await;
    }
    fixture.wait_for_audit("refused", "leads to").await;
    // A member that requests an identity that the float does not serve.
    assert!(fixture.connect(&member, &name("Elsewhere")).await.is_err());
    fixture.wait_for_audit("refused", "not served here").await;
    // A member with a valid certificate that violates the protocol.
    for bytes in [
        b"\x00\x00\x00\x08\x02\x00\x00\x00".as_slice(),
        b"AMQP\x03\x01\x00\x00\xff\xff\xff\xff\x02\x00\x00\x00",
        &[0xab; 10_000],
    ] {
        let mut tls = fixture.connect(&member, &target).await.unwrap();
        let _ = tls.write_all(bytes).await;
        assert_closed(&mut tls).await;
    }
    fixture.wait_for_audit("disconnected", "Member").await;
    fixture.assert_serving().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn float_accepts_only_expected_bridge() {
    let mut fixture = Fixture::start("").await;
    // The unexpected bridge dials through a relay, which counts the connections that the float
    // closes.
    let relay = Relay::start(fixture.float.tunnel).await;
    fixture.float.tunnel = relay.address;
    let node = Party::start_behind("Intruder", Some(fixture.dmz.node_link()));
    let outsider =
        fixture.dmz.bridge_as("outsider", &[node.address.into()], &[&fixture.float], "").await;
    // The unexpected bridge connects to its node, but the float rejects it on every attempt.
    until("the node is linked", async || outsider.handle.status().nodes == 1).await;
    until("the float has closed a connection", async || relay.closed.load(Ordering::SeqCst) > 0)
        .await;
    assert_eq!(fixture.float.handle.status().bridges, 1);
    let member = keys(&name("Member"));
    assert!(fixture.connect(&member, &node.name).await.is_err());
    fixture.assert_serving().await;
    assert_eq!(fixture.bridge.handle.status().floats, 1);
}

async fn read_tunnel_frame(stream: &mut (impl AsyncRead + Unpin)) -> Vec<u8> {
    let mut frame = vec![0; stream.read_u32().await.unwrap() as usize];
    stream.read_exact(&mut frame).await.unwrap();
    frame
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compromised_float_cannot_speak_for_a_peer() {
    const SPARE_GREETING: &[u8] = b"QTUN\x01\x00\x01";
    const OPENED: &[u8] = &[0];
    let dmz = Dmz::new();
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let attacker = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut float = dmz.float("").await;
    float.tunnel = attacker.local_addr().unwrap();
    let _bridge = dmz.bridge(&[&inside], &[&float], "").await;
    let acceptor = TlsAcceptor::from(dmz.float_link().server_config(std::sync::Arc::new(|| NOW)));
    let request = borsh::to_vec(&(0_u8, "192.0.2.1:1", &inside.name)).unwrap();
    let mut others = Vec::new();
    // A query and an AMQP connection, as the float would forward them after terminating TLS.
    for header in [b"QUORATE\x01", b"AMQP\x03\x01\x00\x00"] {
        let mut tunnel = loop {
            let mut tunnel = acceptor.accept(attacker.accept().await.unwrap().0).await.unwrap();
            if read_tunnel_frame(&mut tunnel).await.starts_with(SPARE_GREETING) {
                tunnel.write_u32(request.len().try_into().unwrap()).await.unwrap();
                tunnel.write_all(&request).await.unwrap();
                tunnel.flush().await.unwrap();
                if read_tunnel_frame(&mut tunnel).await == OPENED {
                    break tunnel;
                }
            } else {
                others.push(tunnel);
            }
        };
        tunnel.write_all(header).await.unwrap();
        tunnel.flush().await.unwrap();
        let response = String::from_utf8_lossy(&assert_closed(&mut tunnel).await).into_owned();
        assert!(response.contains("corrupt message"), "{response:?}");
    }
    assert_eq!(inside.handle.status().inbound_connections, 0);
    drop(others);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_cannot_bypass_firewall() {
    let fixture = Fixture::start("").await;
    let outside = Party::start("Shortcut");
    outside.add_peer_at(&fixture.inside.name, &[fixture.inside.address]);
    outside.send_many(&fixture.inside.name, 1);
    until("the connection is rejected", async || {
        !outside.last_error(&fixture.inside.name).is_empty()
    })
    .await;
    // Garbage sent to the node's own port is harmless too.
    for _ in 0..20 {
        let mut tcp = TcpStream::connect(fixture.inside.address).await.unwrap();
        let _ = tcp.write_all(&[0x55; 500]).await;
        assert_closed(&mut tcp).await;
    }
    fixture.assert_serving().await;
    assert_eq!(fixture.inside.inbox.count_from(&outside.name), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_check_phrase_is_echoed() {
    let fixture =
        Fixture::start("healthCheckPhrase = \"are you well?\"\nsilencedIPs = [ \"127.0.0.1\" ]")
            .await;
    let mut probe = TcpStream::connect(fixture.float_address).await.unwrap();
    probe.write_all(b"are you").await.unwrap();
    // Splits the phrase into two TCP segments. The test does not depend on the duration.
    tokio::time::sleep(Duration::from_millis(50)).await;
    probe.write_all(b" well?").await.unwrap();
    let mut response = Vec::new();
    timeout(TIMEOUT, probe.read_to_end(&mut response)).await.unwrap().unwrap();
    assert_eq!(response, b"are you well?");
    fixture.assert_serving().await;
}
