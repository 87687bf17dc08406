//! Tests that one client cannot deny service to another.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_node_api::ListenOptions;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fake::{FakeDatabase, Instance, TIMEOUT};

/// Sends `request` to the web port. Returns the status code and the open connection.
async fn send(instance: &Instance, request: &[u8]) -> (u16, TcpStream) {
    let mut stream = TcpStream::connect(instance.web).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut line = *b"HTTP/1.1 000";
    timeout(TIMEOUT, stream.read_exact(&mut line)).await.unwrap().unwrap();
    (String::from_utf8_lossy(&line[9..]).parse().unwrap(), stream)
}

fn hello(credentials: &str) -> Vec<u8> {
    let encoded = STANDARD.encode(credentials);
    format!("GET /api/v1/hello HTTP/1.1\r\nHost: node\r\nAuthorization: Basic {encoded}\r\n\r\n")
        .into_bytes()
}

#[tokio::test]
async fn guesses_from_the_same_address_do_not_lock_a_user_out() {
    let instance = Instance::start(&FakeDatabase::new());
    for status in [401, 401, 401, 429] {
        assert_eq!(send(&instance, &hello("ops:guess")).await.0, status);
    }
    assert_eq!(send(&instance, &hello("ops:secret")).await.0, 200);
}

#[tokio::test]
async fn user_cannot_take_all_connections() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.max_connections = 8;
    let instance = Instance::with_listen_options(&FakeDatabase::new(), listen);
    let (_, mut oldest) = send(&instance, &hello("ops:secret")).await;
    let mut held = Vec::new();
    for _ in 0..20 {
        held.push(send(&instance, &hello("nobody:secret")).await);
    }
    assert_eq!(send(&instance, &hello("app:secret")).await.0, 200);
    let probe = b"GET / HTTP/1.1\r\nHost: node\r\nConnection: close\r\n\r\n";
    assert_eq!(send(&instance, probe).await.0, 200);
    oldest.write_all(probe).await.unwrap();
    let mut rest = String::new();
    timeout(TIMEOUT, oldest.read_to_string(&mut rest)).await.unwrap().unwrap();
    assert!(rest.contains("HTTP/1.1 200"), "{rest}");
    drop(held);
}
