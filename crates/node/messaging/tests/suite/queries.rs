//! Queries work directly and through the firewall, and hostile input affects only its connection.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::join_all;
use quorate_identity::{NodeKeys, TlsParty, X500Name, server_name};
use quorate_messaging::{HostAndPort, MAX_QUERY_BYTES, QueryError};
use quorate_runtime::tasks::error_chain;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::support::{NOW, Party, TIMEOUT, assert_closed, free_address, localhost};

const HEADER: &[u8] = b"QUORATE\x01";

/// Asks `to` for a response of `size` bytes, and returns the size received.
pub(crate) async fn ask(
    from: &Party,
    to: &X500Name,
    addresses: &[SocketAddr],
    size: usize,
) -> Result<usize, QueryError> {
    let addresses: Vec<_> = addresses.iter().copied().map(HostAndPort::from).collect();
    let client = from.handle.queries();
    let request = size.to_be_bytes();
    let response = timeout(TIMEOUT, client.ask(to, &addresses, &request, usize::MAX)).await;
    Ok(response.unwrap()?.len())
}

/// Checks that a connection is closed without a response if it announces an oversized request, ends
/// within a request, or has an unknown version.
pub(crate) async fn assert_bad_frames_are_rejected(keys: &NodeKeys, to: &Party, at: SocketAddr) {
    let oversized = u32::try_from(MAX_QUERY_BYTES + 1).unwrap().to_be_bytes();
    let inputs = [
        ([HEADER, &oversized[..]].concat(), false),
        ([HEADER, &b"\0\0\0\x08abc"[..]].concat(), true),
        (b"QUORATE\x02".to_vec(), false),
    ];
    for (input, ends) in inputs {
        let config = TlsParty::from_node_keys(keys).client_config(None, Arc::new(|| NOW));
        let tcp = TcpStream::connect(at).await.unwrap();
        let connecting = TlsConnector::from(config).connect(server_name(&to.name), tcp);
        let mut tls = connecting.await.unwrap();
        tls.write_all(&input).await.unwrap();
        tls.flush().await.unwrap();
        if ends {
            tls.shutdown().await.unwrap();
        }
        // The server's idle timeout would also close the connection, but only later.
        let received = timeout(TIMEOUT / 2, assert_closed(&mut tls)).await.unwrap();
        assert!(HEADER.starts_with(&received), "{received:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queries_reuse_one_connection_beside_the_amqp_link() {
    let [a, b] = ["PartyA", "PartyB"].map(Party::start);
    a.add_peer(&b);
    a.deliver(&b.name, 1).await;
    let mut events = b.handle.events();
    let largest = b.options.max_message_bytes + 544 * 1024;
    for size in (1..1000).chain([largest]) {
        assert_eq!(ask(&a, &b.name, &[b.address], size).await.unwrap(), size);
    }
    assert_eq!(b.handle.status().inbound_connections, 2);
    a.deliver(&b.name, 1).await;
    assert!(events.try_recv().is_err(), "the link was not replaced");
    let error = ask(&a, &b.name, &[b.address], largest + 1).await;
    assert_contains(&error_chain(&error.unwrap_err()), "the limit is");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_tries_each_address_and_survives_a_restart() {
    let [a, mut b, impostor] = ["PartyA", "PartyB", "PartyC"].map(Party::start);
    let silent = TcpListener::bind(localhost()).await.unwrap();
    let wrong = [free_address(), impostor.address];
    ask(&a, &b.name, &wrong, 1).await.unwrap_err();
    let all = [wrong[0], silent.local_addr().unwrap(), wrong[1], b.address];
    ask(&a, &b.name, &all, 1).await.unwrap();
    b.kill().await;
    b.restart();
    ask(&a, &b.name, &[b.address], 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_query_frames_close_only_their_connection() {
    let [a, b] = ["PartyA", "PartyB"].map(Party::start);
    assert_bad_frames_are_rejected(&a.keys, &b, b.address).await;
    ask(&a, &b.name, &[b.address], 1).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_peer_cannot_occupy_all_query_handlers() {
    let [greedy, good, node] = ["Greedy", "Good", "Receiver"].map(Party::start);
    let address = [node.address];
    node.inbox.open_gate(false);
    let flood = join_all((0..24).map(|_| ask(&greedy, &node.name, &address, 1)));
    let other = async {
        until("the flood has arrived", async || {
            node.handle.status().inbound_connections == 24 && node.inbox.waiting() == 4
        })
        .await;
        let release = async {
            until("the other query runs", async || node.inbox.waiting() == 5).await;
            node.inbox.open_gate(true);
        };
        tokio::join!(ask(&good, &node.name, &address, 1), release).0
    };
    let (flood, other) = tokio::join!(flood, other);
    assert!(other.is_ok() && flood.iter().all(Result::is_ok));
}
