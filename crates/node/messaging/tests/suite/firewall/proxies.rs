//! Outbound connections of the bridge through SOCKS4, SOCKS5 and HTTP proxies, which this module
//! implements.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_testkit::poll::until;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};

use super::dmz::{Dmz, FirewallProcess};
use crate::support::Party;

#[derive(Debug, Clone, Copy)]
enum ProxyKind {
    Socks4,
    Socks5,
    Http,
}

/// A proxy that accepts the user `proxyuser` and, if its protocol has passwords, the password
/// `secret`.
struct TestProxy {
    address: SocketAddr,
    used: Arc<AtomicUsize>,
}

impl TestProxy {
    async fn start(kind: ProxyKind) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let used = Arc::new(AtomicUsize::new(0));
        let counter = used.clone();
        tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let counter = counter.clone();
                tokio::spawn(async move {
                    let outcome = match kind {
                        ProxyKind::Socks4 => socks4(tcp).await,
                        ProxyKind::Socks5 => socks5(tcp).await,
                        ProxyKind::Http => http(tcp).await,
                    };
                    if let Some((mut inner, mut outer)) = outcome {
                        counter.fetch_add(1, Ordering::SeqCst);
                        let _ = copy_bidirectional(&mut inner, &mut outer).await;
                    }
                });
            }
        });
        Self { address, used }
    }
}

type ProxiedStreams = Option<(TcpStream, TcpStream)>;

async fn socks4(mut tcp: TcpStream) -> ProxiedStreams {
    let mut head = [0; 8];
    tcp.read_exact(&mut head).await.ok()?;
    assert_eq!(head[..2], [4, 1]);
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    let mut reader = BufReader::new(&mut tcp);
    let mut nul_terminated = Vec::new();
    reader.read_until(0, &mut nul_terminated).await.ok()?;
    let user = text(nul_terminated);
    let host = if head[4..7] == [0, 0, 0] {
        let mut name = Vec::new();
        reader.read_until(0, &mut name).await.ok()?;
        text(name).trim_end_matches('\0').to_owned()
    } else {
        format!("{}.{}.{}.{}", head[4], head[5], head[6], head[7])
    };
    if user != "proxyuser\0" {
        let _ = tcp.write_all(&[0, 93, 0, 0, 0, 0, 0, 0]).await;
        return None;
    }
    let port = u16::from_be_bytes([head[2], head[3]]);
    let outer = TcpStream::connect((host.as_str(), port)).await.ok()?;
    tcp.write_all(&[0, 90, 0, 0, 0, 0, 0, 0]).await.ok()?;
    Some((tcp, outer))
}

/// Reads a string that is preceded by its length in one byte.
async fn read_string(tcp: &mut TcpStream) -> Option<String> {
    let mut text = vec![0; usize::from(tcp.read_u8().await.ok()?)];
    tcp.read_exact(&mut text).await.ok()?;
    Some(String::from_utf8(text).unwrap())
}

async fn socks5(mut tcp: TcpStream) -> ProxiedStreams {
    let mut head = [0; 2];
    tcp.read_exact(&mut head).await.ok()?;
    let mut methods = vec![0; usize::from(head[1])];
    tcp.read_exact(&mut methods).await.ok()?;
    if !methods.contains(&2) {
        let _ = tcp.write_all(&[5, 0xff]).await;
        return None;
    }
    tcp.write_all(&[5, 2]).await.ok()?;
    assert_eq!(tcp.read_u8().await.ok()?, 1);
    let credentials = [read_string(&mut tcp).await?, read_string(&mut tcp).await?];
    let authenticated = credentials == ["proxyuser", "secret"];
    tcp.write_all(&[1, u8::from(!authenticated)]).await.ok()?;
    if !authenticated {
        return None;
    }
    let mut request = [0; 4];
    tcp.read_exact(&mut request).await.ok()?;
    assert_eq!(request[..3], [5, 1, 0]);
    let host = match request[3] {
        1 => std::net::Ipv4Addr::from(tcp.read_u32().await.ok()?).to_string(),
        3 => read_string(&mut tcp).await?,
        other => panic!("unexpected address type {other}"),
    };
    let port = tcp.read_u16().await.ok()?;
    let Ok(outer) = TcpStream::connect((host.as_str(), port)).await else {
        let _ = tcp.write_all(&[5, 5, 0, 1, 0, 0, 0, 0, 0, 0]).await;
        return None;
    };
    // The bound address is a domain name, because its variable length is the easiest to get wrong.
    let response = b"\x05\x00\x00\x03\x05bound\x00\x01";
    tcp.write_all(response).await.ok()?;
    Some((tcp, outer))
}

async fn http(mut tcp: TcpStream) -> ProxiedStreams {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(tcp.read_u8().await.ok()?);
    }
    let head = String::from_utf8(head).unwrap();
    let expected = format!("Proxy-Authorization: Basic {}\r\n", BASE64.encode("proxyuser:secret"));
    if !head.contains(&expected) {
        let response =
            b"HTTP/1.1 407 Proxy Authentication Required\r\nProxy-Authenticate: Basic\r\n\r\n";
        let _ = tcp.write_all(response).await;
        return None;
    }
    let target = head.strip_prefix("CONNECT ")?.split(' ').next()?.to_owned();
    let Ok(outer) = TcpStream::connect(&target).await else {
        let _ = tcp.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n").await;
        return None;
    };
    let response = b"HTTP/1.1 200 Connection established\r\nVia: test\r\n\r\n";
    tcp.write_all(response).await.ok()?;
    Some((tcp, outer))
}

async fn start_behind_proxy(
    kind: ProxyKind,
    credentials: &str,
) -> (Dmz, Party, Party, TestProxy, FirewallProcess) {
    let proxy = TestProxy::start(kind).await;
    let dmz = Dmz::new();
    let inside = Party::start_behind("Inside", None);
    let outside = Party::start("Outside");
    let version = format!("{kind:?}").to_uppercase();
    let address = proxy.address;
    let config = format!(
        "outboundConfig.proxyConfig {{ version = {version}, proxyAddress = \"{address}\", \
         {credentials} }}"
    );
    let firewall = dmz.sender_receiver(&inside, &config).await;
    (dmz, inside, outside, proxy, firewall)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_are_reached_through_each_kind_of_proxy() {
    for (kind, credentials) in [
        (ProxyKind::Socks4, "userName = proxyuser"),
        (ProxyKind::Socks5, "userName = proxyuser, password = secret"),
        (ProxyKind::Http, "userName = proxyuser, password = secret"),
    ] {
        let (_dmz, inside, outside, proxy, firewall) = start_behind_proxy(kind, credentials).await;
        // Uses a host name, which the proxy resolves.
        let by_name = format!("localhost:{}", outside.address.port());
        inside.handle.set_addresses(&outside.name, vec![by_name.parse().unwrap()]);
        inside.deliver(&outside.name, 20).await;
        assert_eq!(outside.inbox.count(), 20, "{kind:?}");
        assert!(proxy.used.load(Ordering::SeqCst) > 0, "{kind:?}");
        let peer = outside.name.to_string();
        firewall.wait_for_audit("outbound", "connected", &peer).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for each kind of proxy to fail"]
async fn proxy_auth_error_names_proxy_and_reason() {
    for (kind, credentials, reason) in [
        (ProxyKind::Socks4, "userName = somebody", "the identd check failed"),
        (
            ProxyKind::Socks5,
            "userName = proxyuser, password = guess",
            "user name or password was rejected",
        ),
        (ProxyKind::Socks5, "", "a user name and password are required"),
        (ProxyKind::Http, "userName = proxyuser, password = guess", "407"),
    ] {
        let (_dmz, inside, outside, proxy, _firewall) = start_behind_proxy(kind, credentials).await;
        inside.add_peer(&outside);
        inside.send_many(&outside.name, 1);
        // Keeps the matching error, because the next attempt may soon replace it with another.
        let last_error = Mutex::new(String::new());
        until("the reason is known", async || {
            let error = inside.last_error(&outside.name);
            let is_known = error.contains(reason);
            *last_error.lock().unwrap() = error;
            is_known
        })
        .await;
        let error = last_error.into_inner().unwrap();
        assert!(error.contains(&proxy.address.to_string()), "{error}");
        assert!(!error.contains("guess"), "{error}");
        assert_eq!(outside.inbox.count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_peer_blocks_only_its_queue() {
    let (_dmz, inside, outside, _proxy, _firewall) =
        start_behind_proxy(ProxyKind::Http, "userName = proxyuser, password = secret").await;
    let gone = Party::start("Gone");
    gone.kill().await;
    inside.add_peer(&gone);
    inside.add_peer(&outside);
    inside.send_many(&gone.name, 5);
    inside.deliver(&outside.name, 5).await;
    until("the reason is known", async || inside.last_error(&gone.name).contains("502")).await;
}
