//! Tests of how the gRPC listener handles and logs unauthenticated and misbehaving clients.

#![allow(clippy::unwrap_used, clippy::panic)]

use quorate_identity::mutual_tls::{ClientTls, Credentials};
use quorate_orderer_admin::grpc::{ConnectError, Destination, Link, check_connection, dial};
use quorate_runtime::Metrics;
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;
use crate::cluster::tests::{TIMEOUT, client_tls, load_credentials, orderer, server_tls};

async fn start(options: ListenerOptions) -> (SocketAddr, Tasks, Metrics) {
    let tasks = Tasks::new("listener");
    let metrics = Metrics::new();
    let address = format!("127.0.0.1:{}", free_port());
    let listener = Listener::bind(&address, options).await.unwrap();
    let address = listener.address();
    listener.serve(
        Routes::default(),
        &crate::metrics::OrdererMetrics::new(&metrics, false).grpc,
        &tasks,
    );
    (address, tasks, metrics)
}

fn expired_credentials() -> Credentials {
    load_credentials("special/orderer4-tls-expired", "server")
}

fn tls_options() -> ListenerOptions {
    ListenerOptions { tls: Some(server_tls(orderer(1))), ..ListenerOptions::default() }
}

async fn connect(
    address: SocketAddr,
    tls: Option<&ClientTls>,
    tasks: &Tasks,
) -> Result<Link, ConnectError> {
    let destination = Destination::parse(&address.to_string()).unwrap();
    let (link, driver) = timeout(TIMEOUT, dial(&destination, tls, tasks)).await.unwrap()?;
    tasks.spawn("driver", async move {
        let _ = driver.await;
    });
    Ok(link)
}

async fn wait_until(condition: impl Fn() -> bool) {
    let result = within(TIMEOUT, "the listener reacts", async || condition()).await;
    result.unwrap();
}

/// Waits until the server closes the connection.
async fn wait_for_close(tcp: &mut TcpStream) {
    let mut buffer = [0; 256];
    let reading = async { while let Ok(1..) = tcp.read(&mut buffer).await {} };
    timeout(TIMEOUT, reading).await.expect("the server closes the connection");
}

#[tokio::test]
async fn failed_handshakes_are_logged_in_fabric_format() {
    let log = LogCapture::start(|metadata| metadata.target() == LOG_TARGET);
    let (address, tasks, _) = start(tls_options()).await;
    // A load balancer's health probe connects and closes immediately.
    drop(TcpStream::connect(address).await.unwrap());
    log.wait_for("DEBUG connection closed before sending any data").await;
    // A client sends plain HTTP to the TLS port.
    let mut tcp = TcpStream::connect(address).await.unwrap();
    let from = tcp.local_addr().unwrap();
    tcp.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    let line = log.wait_for(&from.to_string()).await;
    assert!(line.starts_with("ERROR Server TLS handshake failed in "), "{line}");
    assert!(
        line.ends_with(&format!(
            " with error tls: first record does not look like a TLS handshake server=Orderer remoteaddress={from}"
        )),
        "{line}"
    );
    // A client presents an expired certificate.
    let expired = client_tls(Some(expired_credentials()));
    let _link = connect(address, Some(&expired), &tasks).await;
    log.wait_for("tls: failed to verify certificate: x509: certificate has expired").await;
    // A client presents no certificate.
    let _link = connect(address, Some(&client_tls(None)), &tasks).await;
    log.wait_for("tls: client didn't provide a certificate").await;
    let lines = log.take();
    let errors = lines.iter().filter(|line| line.starts_with("ERROR"));
    assert_eq!(errors.count(), 3, "{lines:#?}");
}

#[tokio::test]
async fn connection_check_detects_a_rejected_client_certificate() {
    let (address, tasks, _) = start(tls_options()).await;
    let destination = Destination::parse(&address.to_string()).unwrap();
    for (credentials, is_accepted) in [(orderer(0), true), (expired_credentials(), false)] {
        let tls = client_tls(Some(credentials));
        let check = check_connection(&destination, Some(&tls), &tasks);
        let result = timeout(TIMEOUT, check).await.unwrap();
        assert_eq!(result.is_ok(), is_accepted, "{result:?}");
    }
}

#[tokio::test]
async fn rejected_server_certificate_is_logged() {
    let log = LogCapture::start(|metadata| metadata.target() == LOG_TARGET);
    let options = ListenerOptions {
        tls: Some(server_tls(expired_credentials())),
        ..ListenerOptions::default()
    };
    let (address, tasks, _) = start(options).await;
    let result = connect(address, Some(&client_tls(Some(orderer(0)))), &tasks).await;
    assert!(result.is_err());
    let line = log.wait_for("Server TLS handshake failed").await;
    assert!(
        line.contains(
            " with error remote error: tls: bad certificate server=Orderer remoteaddress="
        ),
        "{line}"
    );
}

#[tokio::test]
async fn idle_handshakes_are_evicted_and_time_out() {
    let options = ListenerOptions {
        max_pending_handshakes: 3,
        handshake_timeout: TIMEOUT * 10,
        ..tls_options()
    };
    let (address, tasks, _) = start(options).await;
    let mut idle = Vec::new();
    for _ in 0..6 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    for tcp in idle.iter_mut().take(3) {
        wait_for_close(tcp).await;
    }
    let client = client_tls(Some(orderer(0)));
    connect(address, Some(&client), &tasks).await.unwrap();
    let options = ListenerOptions { handshake_timeout: Duration::from_millis(50), ..tls_options() };
    let (address, _tasks, _) = start(options).await;
    let mut tcp = TcpStream::connect(address).await.unwrap();
    wait_for_close(&mut tcp).await;
    // A partial handshake also times out.
    let mut tcp = TcpStream::connect(address).await.unwrap();
    tcp.write_all(&[22, 3, 1, 2, 0]).await.unwrap();
    wait_for_close(&mut tcp).await;
}

#[tokio::test]
async fn connections_are_counted_and_limited() {
    let options = ListenerOptions { max_connections: 2, ..tls_options() };
    let (address, tasks, metrics) = start(options).await;
    let client = client_tls(Some(orderer(0)));
    let exports = |line: String| metrics.render().contains(&line);
    let opened = |count: u32| exports(format!("grpc_comm_conn_opened {count}\n"));
    let closed = |count: u32| exports(format!("grpc_comm_conn_closed {count}\n"));
    let first = connect(address, Some(&client), &tasks).await.unwrap();
    let second = connect(address, Some(&client), &tasks).await.unwrap();
    wait_until(|| opened(2)).await;
    // The third connection exceeds the limit. It may complete its handshake, but is then closed.
    if let Ok(third) = connect(address, Some(&client), &tasks).await {
        wait_until(|| third.is_closed()).await;
    }
    wait_until(|| opened(3) && closed(1)).await;
    assert!(!first.is_closed() && !second.is_closed());
    drop(first);
    wait_until(|| closed(2)).await;
    let fourth = connect(address, Some(&client), &tasks).await.unwrap();
    wait_until(|| opened(4)).await;
    assert!(!fourth.is_closed() && !second.is_closed());
}

#[tokio::test]
async fn shutdown_closes_connections_and_frees_port() {
    let (address, tasks, _) = start(tls_options()).await;
    let clients = Tasks::new("clients");
    let client = client_tls(Some(orderer(0)));
    let link = connect(address, Some(&client), &clients).await.unwrap();
    let _idle = TcpStream::connect(address).await.unwrap();
    let report = tasks.stop(TIMEOUT).await;
    assert!(report.is_clean(), "{report}");
    wait_until(|| link.is_closed()).await;
    let rebound = Listener::bind(&address.to_string(), tls_options()).await.unwrap();
    // Binding the port a second time fails with an error that includes the address.
    let conflict = Listener::bind(&address.to_string(), tls_options()).await;
    assert!(conflict.is_err_and(|error| error.to_string().contains(&address.to_string())));
    drop(rebound);
}

#[tokio::test]
async fn listener_without_tls_serves_plain_http2() {
    let (address, tasks, _) = start(ListenerOptions::default()).await;
    let link = connect(address, None, &tasks).await.unwrap();
    let mut client = tonic::client::Grpc::new(link.clone());
    client.ready().await.unwrap();
    let path = tonic::codegen::http::uri::PathAndQuery::from_static("/no.Such/Method");
    let request = tonic::Request::new(bytes::Bytes::new());
    let result = client.unary(request, path, crate::transport::raw_codec::RawCodec).await;
    assert_eq!(result.unwrap_err().code(), tonic::Code::Unimplemented);
}
