//! Clients that are slow, silent or many.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::stream::{self, StreamExt as _};
use quorate_orderer::transport::listener::MAX_PENDING_HANDSHAKES;
use quorate_testkit::tier;
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::sleep;

use super::frames::{hello, message, open_call};
use super::victim::{TRANSACTION, Victim, raise_open_file_limit};
use crate::orderer::support::{BROADCAST, DELIVER, bytes};

/// Connections that are opened at the same time.
const AT_ONCE: usize = 64;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: opens 500 streams on a chain of several megabytes"]
async fn unread_deliver_calls_use_little_memory() {
    let victim = Victim::start().await;
    let line = victim.orderer.connect().await;
    // A chain of some megabytes.
    let transaction = bytes("statuses/requests/b-size-at-limit.pb");
    let mut sender = line.broadcast().await;
    for _ in 0..60 {
        sender.send(transaction.clone());
    }
    for _ in 0..60 {
        assert_eq!(sender.response().await.unwrap().0, 200);
    }
    victim.orderer.wait_for_height("fixture1", 60).await;
    // Request all blocks, with no end position.
    let request = bytes("statuses/requests/d-follow-to-max.pb");
    let mut held = Vec::new();
    for _ in 0..50 {
        let mut connection = victim.connect(None).await.unwrap();
        let mut out = hello();
        for stream in 0..10 {
            out.extend(open_call(2 * stream + 1, DELIVER));
            out.extend(message(2 * stream + 1, &request));
        }
        connection.write_all(&out).await.unwrap();
        connection.flush().await.unwrap();
        held.push(connection);
    }
    sleep(Duration::from_secs(2)).await;
    victim.assert_serving("500 calls are not read").await;
    victim.assert_healthy(350 * 1024);
    drop(held);
    victim.stop().await;
}

/// Regression test: such clients once held every connection slot of the operations endpoint.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for timeouts"]
async fn unread_metrics_do_not_block_health_checks() {
    let victim = Victim::start().await;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, victim.orderer.ports.operations));
    let requests = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n".repeat(16);
    let mut held = Vec::new();
    for _ in 0..300 {
        let socket = TcpSocket::new_v4().unwrap();
        // Simulate a remote client. On loopback the kernel would buffer megabytes before the
        // orderer blocks.
        SockRef::from(&socket).set_tcp_mss(536).unwrap();
        socket.set_recv_buffer_size(4096).unwrap();
        let mut connection = socket.connect(address).await.unwrap();
        connection.write_all(&requests).await.unwrap();
        held.push(connection);
    }
    victim.assert_serving("300 clients read no metrics").await;
    victim.assert_healthy(200 * 1024);
    victim.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: waits for timeouts"]
async fn slow_senders_do_not_block_clients() {
    let victim = Victim::start().await;
    let mut out = hello();
    out.extend(open_call(1, BROADCAST));
    out.extend(message(1, &bytes(TRANSACTION)));
    let mut slow = Vec::new();
    for _ in 0..100 {
        slow.push(victim.connect(None).await.unwrap());
    }
    let mut plain = Vec::new();
    for _ in 0..100 {
        for port in victim.ports() {
            plain.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
    }
    for byte in &out[..tier::scale(2, 4)] {
        for connection in &mut slow {
            connection.write_all(&[*byte]).await.unwrap();
            connection.flush().await.unwrap();
        }
        for (number, connection) in plain.iter_mut().enumerate() {
            // The first byte of a TLS handshake or an HTTP request. The orderer may already have
            // closed the connection.
            let byte = if number % 3 == 2 { b'G' } else { 22 };
            let _ = connection.write_all(&[byte]).await;
        }
        victim.assert_serving("400 clients send a byte a second").await;
        sleep(Duration::from_secs(1)).await;
    }
    victim.assert_healthy(200 * 1024);
    victim.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_handshakes_do_not_block_clients() {
    let victim = Victim::start().await;
    let hello = [22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3];
    for port in victim.ports() {
        let mut held = Vec::new();
        for _ in 0..tier::scale(MAX_PENDING_HANDSHAKES + 100, 1_500) {
            let mut connection = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let _ = connection.write_all(&hello).await;
            held.push(connection);
        }
        victim.assert_serving("many handshakes are incomplete").await;
    }
    victim.assert_healthy(200 * 1024);
    victim.stop().await;
}

/// Connections that send the HTTP/2 preface and then nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `stalled_handshakes_do_not_block_clients`"]
async fn idle_connections_do_not_block_clients() {
    let (count, limit_mib) = tier::scale((MAX_PENDING_HANDSHAKES + 50, 200), (10_000, 900));
    let limit = raise_open_file_limit();
    let needed = count as u64 + 400;
    assert!(
        limit >= needed,
        "this test needs {needed} file descriptors, but the hard limit is {limit}"
    );
    let victim = Victim::start().await;
    let started = std::time::Instant::now();
    let connector = crate::orderer::support::connector(None, &[b"h2"]);
    let port = victim.orderer.ports.general;
    let held: Vec<_> = stream::iter(0..count)
        .map(|_| async {
            let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            let name = rustls::pki_types::ServerName::try_from("localhost").unwrap();
            let mut connection = connector.connect(name, socket).await.unwrap();
            connection.write_all(&hello()).await.unwrap();
            connection.flush().await.unwrap();
            connection
        })
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    eprintln!("{count} connections in {:?}", started.elapsed());
    victim.assert_serving("many connections are idle").await;
    victim.assert_healthy(limit_mib * 1024);
    drop(held);
    victim.assert_serving("the idle ones are gone").await;
    victim.stop().await;
}
