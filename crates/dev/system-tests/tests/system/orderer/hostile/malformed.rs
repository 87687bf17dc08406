//! Fuzzed input from unauthenticated clients on every port, and from a consenter on the cluster
//! port.

use std::fs;

use quorate_testkit::hostile::{InputFormat, Mutator};
use quorate_testkit::ports::RecordedPorts;
use quorate_testkit::tier;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Duration, timeout};

use super::frames::{hello, message, open_call};
use super::victim::Victim;
use crate::orderer::support::{GrpcConnection, Identity, STEP};
use crate::orderer_harness::fixture;

/// Returns opening bytes of HTTP, gRPC and TLS connections, as seeds for the fuzzer.
fn seed_inputs() -> Vec<Vec<u8>> {
    let mut http = b"POST /participation/v1/channels HTTP/1.1\r\nHost: a\r\n\
        Content-Type: multipart/form-data; boundary=b\r\n\
        Transfer-Encoding: chunked\r\n\r\n5\r\n--b--\r\n0\r\n\r\n"
        .to_vec();
    http.extend(
        b"GET /healthz HTTP/1.1\r\nHost: a\r\nContent-Length: 18446744073709551615\r\n\r\n",
    );
    let mut grpc = hello();
    grpc.extend(open_call(1, STEP));
    grpc.extend(message(1, b"\x0a\x05hello"));
    let tls = b"\x16\x03\x01\x00\x2f\x01\x00\x00\x2b\x03\x03aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\x00\x00\x04\x13\x01\x13\x02\x01\x00\x00\x00".to_vec();
    let long = [&b"GET /"[..], &[b'a'; 100_000], b" HTTP/1.1\r\n\r\n"].concat();
    vec![http, grpc, tls, long]
}

async fn send_and_read(mut to: impl AsyncRead + AsyncWrite + Unpin, input: &[u8]) {
    let _ = timeout(Duration::from_millis(200), async {
        let _ = to.write_all(input).await;
        let _ = to.flush().await;
        let mut ignored = [0; 4096];
        let _ = to.read(&mut ignored).await;
    })
    .await;
}

/// A victim that is also a consenter of `fixture`. It dials the other consenters, so the test must
/// hold [`RecordedPorts`].
async fn consenter() -> Victim {
    let victim = Victim::start().await;
    victim.orderer.join_recorded("fixture").await;
    victim
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzzed_input_on_every_port_is_harmless() {
    let _ports = RecordedPorts::reserve();
    let victim = consenter().await;
    let samples = seed_inputs();
    let mut forger = Mutator::new(tier::seed() + 1, InputFormat::Plain, &samples);
    for round in 0..tier::scale(10, 40) {
        let mut tasks = Vec::new();
        for port in victim.ports() {
            for _ in 0..5 {
                let input = forger.next_input();
                tasks.push(tokio::spawn(async move {
                    let socket = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                    send_and_read(socket, &input).await;
                }));
            }
        }
        // Also fuzz after a valid TLS handshake.
        for identity in [None, Some(Identity::orderer(1))] {
            let input = forger.next_input();
            let connection = victim.connect(identity.as_ref()).await.unwrap();
            tasks.push(tokio::spawn(async move { send_and_read(connection, &input).await }));
        }
        for task in tasks {
            task.await.unwrap();
        }
        if round % 10 == 0 {
            victim.assert_serving("nonsense on every port").await;
        }
    }
    victim.assert_healthy(250 * 1024);
    victim.stop().await;
}

/// A consenter of `fixture` sends mutations of recorded cluster messages.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzzed_step_requests_are_harmless() {
    let _ports = RecordedPorts::reserve();
    let victim = consenter().await;
    let mut files: Vec<_> = fs::read_dir(fixture("raftpb/captured"))
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.sort();
    let samples: Vec<Vec<u8>> = files.iter().map(|file| fs::read(file).unwrap()).collect();
    let mut forger = Mutator::new(tier::seed() + 2, InputFormat::Protobuf, &samples);
    for number in 0..tier::scale(10, 40) {
        let identity = Identity::orderer(1 + number % 2);
        let line =
            GrpcConnection::open(victim.orderer.ports.general, Some(&identity)).await.unwrap();
        for _ in 0..8 {
            if let Ok(call) = line.step().await {
                for _ in 0..10 {
                    call.send(forger.next_input().into());
                }
            }
        }
        if number % 10 == 0 {
            victim.assert_serving("a consenter speaks nonsense").await;
        }
    }
    victim.assert_healthy(300 * 1024);
    // The targeted channel is intact.
    assert_eq!(victim.orderer.height_in("fixture").await, 1);
    victim.stop().await;
}
