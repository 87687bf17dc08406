//! Tests that one client cannot deny service to another.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use quorate_identity::UnixTime;
use quorate_identity::rpc_tls::{RpcIdentity, mutual_rpc_server_config, rpc_client_config};
use quorate_node_api::ListenOptions;
use quorate_rpc::{Client, ErrorCode, Password, Tls};
use quorate_testkit::poll::until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::fake::{FakeDatabase, Instance, TIMEOUT, options};
use super::has_failed_to_connect;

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
async fn login_behind_many_guesses_outlasts_the_timeouts() {
    let mut listen = ListenOptions::new("127.0.0.1:0", None);
    listen.login_timeout = Duration::from_millis(200);
    let instance = Instance::with_listen_options(&FakeDatabase::new(), listen);
    for _ in 0..3 {
        send(&instance, &hello("ops:guess")).await;
    }
    let answered = Cell::new(0);
    let guess_forever = async |_| loop {
        let mut stream = TcpStream::connect(instance.web).await.unwrap();
        let _ = stream.write_all(&hello("ops:guess")).await;
        if stream.read_u8().await.is_ok() {
            answered.update(|count| count + 1);
        }
    };
    // The guessers keep the queue full, so each login takes about 3 s.
    let guessers = futures::future::join_all((0..300).map(guess_forever));
    let mut options = options(&[instance.rpc], "ops");
    options.connect_timeout = Duration::from_millis(1_500);
    options.call_timeout = Duration::from_secs(60);
    tokio::select! {
        _ = guessers => unreachable!(),
        client = Client::connect(options) => drop(client.unwrap()),
    }
    // The user has not merely outlasted logins whose connections the node closed.
    assert!(answered.get() >= 150, "{}", answered.get());
}

#[tokio::test]
async fn administrative_calls_of_a_user_are_limited() {
    let instance = Instance::start(&FakeDatabase::new());
    let request = |line: &str, body: &str| {
        let credentials = STANDARD.encode("ops:secret");
        format!(
            "{line} HTTP/1.1\r\nHost: node\r\nAuthorization: Basic {credentials}\r\n\
             Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let mut changes = 0;
    loop {
        let body = format!(r#"{{"enabled":{}}}"#, changes % 2 == 0);
        match send(&instance, request("PUT /api/v1/draining", &body).as_bytes()).await.0 {
            204 if changes < 3000 => changes += 1,
            status => break assert_eq!(status, 503),
        }
    }
    assert!(changes >= 1000, "{changes}");

    // The limit does not affect the calls of an application.
    let client = super::connect(&[instance.rpc], "ops").await;
    client.upload_attachment(b"invoice").await.unwrap();
    client.node_info().await.unwrap();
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

#[tokio::test]
async fn only_trusted_proxies_name_the_client() {
    let trusting = |network: &str| {
        let mut listen = ListenOptions::new("127.0.0.1:0", None);
        listen.trusted_proxies = vec![network.parse().unwrap()];
        Instance::with_listen_options(&FakeDatabase::new(), listen)
    };
    let guess = |header: &[u8]| [header, hello("ops:guess").as_slice()].concat();
    let v1 = guess(b"PROXY TCP4 10.0.0.1 10.0.0.9 1 2\r\n");
    let v2 = guess(b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\x0a\0\0\x01\x0a\0\0\x09\0\x01\0\x02");
    let other = guess(b"PROXY TCP6 2001:db8::1 ::1 1 2\r\n");
    let instance = trusting("127.0.0.0/8");
    for request in [&v1, &v1, &v2, &other, &guess(b"")] {
        assert_eq!(send(&instance, request).await.0, 401);
    }
    assert_eq!(send(&instance, &v2).await.0, 429);
    assert_eq!(send(&trusting("10.0.0.0/8"), &v1).await.0, 400);
}

#[tokio::test]
async fn client_certificates_are_validated_and_have_their_own_limits() {
    const NOW: UnixTime = UnixTime(1_800_000_000);
    let [server, trusted, untrusted] = ["server", "trusted", "untrusted"]
        .map(|name| RpcIdentity::self_signed(&[name.to_owned()], NOW).unwrap());
    let ca = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(ca.path(), trusted.certificates_pem()).unwrap();
    let [required, optional] = [true, false].map(|is_required| {
        let tls = mutual_rpc_server_config(
            &server.credentials().unwrap(),
            ca.path(),
            is_required,
            Arc::new(|| NOW),
        );
        Instance::start_at(&FakeDatabase::new(), "127.0.0.1:0", Some(tls.unwrap()))
    });
    let client = |instance: &Instance, identity: Option<&RpcIdentity>, password: &str| {
        let trust = server.certificates_pem();
        let mut config = rpc_client_config(trust.as_bytes(), &[], Arc::new(|| NOW)).unwrap();
        if let Some(identity) = identity {
            config = identity.client_config(&config).unwrap();
        }
        let mut options = options(&[instance.rpc], "ops");
        options.password = Password::from(password);
        options.tls = Some(Tls { config, server_name: None });
        Client::new(options).unwrap()
    };
    client(&required, Some(&trusted), "secret").node_info().await.unwrap();
    for (instance, identity) in [(&required, None), (&optional, Some(&untrusted))] {
        let rejected = client(instance, identity, "secret");
        until("the connection fails", async || has_failed_to_connect(&rejected)).await;
    }
    let mut anonymous = options(&[required.rpc], "ops");
    let trust = server.certificates_pem();
    let config = rpc_client_config(trust.as_bytes(), &[], Arc::new(|| NOW)).unwrap();
    anonymous.tls = Some(Tls { config, server_name: None });
    let remedy = anonymous.diagnose_addresses().await.unwrap();
    assert!(remedy.contains("requires a client certificate"), "{remedy}");
    // A fourth guess without a certificate would be throttled.
    for identity in [None, None, None, Some(&trusted)] {
        let error = client(&optional, identity, "guess").connected().await.unwrap_err();
        assert_eq!(error.code(), Some(ErrorCode::Unauthenticated), "{error}");
    }
}
