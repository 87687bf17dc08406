//! Login sessions, CSRF protection and rate limiting.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec, RPC_USER, run};
use quorate_identity::password_hash::PasswordHash;
use quorate_testkit::poll::{TIMEOUT, within};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::client::ConsoleClient;
use super::{VIEWER, log_in};
use crate::faults::support::network::{Network, party_b_pair};

const CREDENTIALS: [(&str, &str); 2] = [("user", RPC_USER), ("password", RPC_USER)];
/// The address of an honest user.
const USER: &str = "10.0.0.1";
const RPC_PROXY: &str = r#"rpcSettings.trustedProxies = ["127.0.0.1"]"#;
const OPERATIONS_PROXY: &str = r#"operations.trustedProxies = ["127.0.0.1"]"#;

async fn has_session(client: &ConsoleClient, port: u16) -> Result<bool> {
    let client = ConsoleClient { port, ..client.clone() };
    Ok(client.get("").await?.body.contains("Log out"))
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_valid_on_all_instances_until_it_ends() -> Result<()> {
    let nodes = [party_b_pair().with_config(VIEWER)];
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let active = network.node("PartyB-1").ports.web;
    let standby = network.node("PartyB-2").ports.operations;
    let first = log_in(standby).await?;
    let second = log_in(active).await?;
    let viewer = ConsoleClient::log_in(active, "viewer", "viewer").await?;
    assert!(has_session(&first, active).await?);
    assert_eq!(first.get("vault").await?.status, 404);

    assert_eq!(first.post("logout", &[]).await?.status, 303);
    assert!(!has_session(&first, active).await?);
    assert!(has_session(&viewer, standby).await?);

    let node = network.node("PartyB-2");
    node.kill()?;
    node.configure(&node.configuration.replace("password = viewer", "password = new"))?;
    node.start_standby().await?;
    assert!(has_session(&second, standby).await?);
    assert!(!has_session(&viewer, standby).await?);

    node.kill()?;
    node.clock = Some("+13h");
    node.start_standby().await?;
    assert!(!has_session(&second, standby).await?);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_requests_and_password_guessing_are_rejected() -> Result<()> {
    let nodes = [NodeSpec::single("PartyA").with_config(VIEWER)];
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let port = network.node("PartyA").ports.web;
    let mut anonymous = ConsoleClient::anonymous(port);
    let response = anonymous.get("flows?state=paused").await?;
    assert_eq!(response.header("location"), "login?next=flows%3Fstate%3Dpaused");
    assert!(response.header("content-security-policy").contains("script-src 'self';"));

    anonymous.headers.insert("x-forwarded-proto", "https".parse()?);
    for next in ["//example.org", "https://example.org", "..", "a?%0Ab"] {
        let response = anonymous.post(&format!("login?next={next}"), &CREDENTIALS).await?;
        assert_eq!(response.header("location"), "./", "{next}");
        assert!(response.header("set-cookie").ends_with("; HttpOnly; SameSite=Strict; Secure"));
    }

    let client = log_in(port).await?;
    for csrf_token in [String::new(), log_in(port).await?.csrf_token] {
        let forged = ConsoleClient { csrf_token, ..client.clone() };
        assert_eq!(forged.post("logout", &[]).await?.status, 403);
    }
    for (name, value) in
        [("origin", "http://example.org"), ("origin", "null"), ("sec-fetch-site", "same-site")]
    {
        let mut forged = client.clone();
        forged.headers.insert(name, value.parse()?);
        assert_eq!(forged.post("logout", &[]).await?.status, 403);
        assert_eq!(forged.post("login", &CREDENTIALS).await?.status, 403);
    }
    let cookie = client.headers["cookie"].to_str()?;
    for (index, character) in cookie.char_indices() {
        let mut forged = client.clone();
        let mut cookie = cookie.to_owned();
        cookie.replace_range(index..=index, if character == 'A' { "B" } else { "A" });
        forged.headers.insert("cookie", cookie.parse()?);
        assert!(!has_session(&forged, port).await?, "{cookie}");
    }
    assert!(has_session(&client, port).await?);
    client.post("logout", &[]).await?;
    assert!(!has_session(&client, port).await?);

    for (password, status) in [("guess1", 401), ("guess2", 401), ("guess3", 401), ("guess4", 429)] {
        let form = [("user", "viewer"), ("password", password)];
        assert_eq!(anonymous.post("login", &form).await?.status, status);
    }
    network.finish().await
}

/// Connects like a proxy whose client has `address`.
async fn connect_for(port: u16, address: &str) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.write_all(format!("PROXY TCP4 {address} 127.0.0.1 1 2\r\n").as_bytes()).await?;
    Ok(stream)
}

/// Sends a request, and returns the status code. Reads the headers of the response, but no body.
async fn status_of(stream: &mut TcpStream, request: &str) -> Result<u16> {
    stream.write_all(request.as_bytes()).await?;
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await?);
    }
    Ok(str::from_utf8(&head[9..12])?.parse()?)
}

fn login_request(password: &str) -> String {
    let form = format!("user={RPC_USER}&password={password}");
    format!(
        "POST /console/login HTTP/1.1\r\nHost: node\r\nContent-Length: {}\r\n\
         Content-Type: application/x-www-form-urlencoded\r\n\r\n{form}",
        form.len()
    )
}

async fn log_in_from(port: u16, address: &str, password: &str) -> Result<u16> {
    status_of(&mut connect_for(port, address).await?, &login_request(password)).await
}

fn is_saved(node: &LocalNode, address: &str) -> bool {
    let rows = node.run_database(&["query", "SELECT client FROM known_logins"]);
    rows.is_ok_and(|rows| rows.contains(address))
}

/// Returns whether more failed logins are tolerated from `address` than from a new address.
async fn is_known(port: u16, address: &str) -> Result<bool> {
    for _ in 0..4 {
        if log_in_from(port, address, "guess").await? != 401 {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Each address is in another network, because a flood from one network evicts only itself.
fn flood_address(number: usize) -> String {
    format!("11.{}.{}.1", number / 256, number % 256)
}

/// Fills the operations port from many addresses, and then logs in from [`USER`]. The user's
/// connection is the oldest, and no client has more than one.
async fn log_in_during_flood(node: &LocalNode, password: &str) -> Result<()> {
    const PROBE: &str = "HEAD /version HTTP/1.1\r\nHost: node\r\n\r\n";
    let port = node.ports.operations;
    let mut user = connect_for(port, USER).await?;
    assert_eq!(status_of(&mut user, PROBE).await?, 200);
    let warnings = || node.log().matches("a port has too many connections").count();
    let earlier_warnings = warnings();
    let mut flood = Vec::new();
    let is_full = async || {
        for _ in 0..64 {
            let mut stream = connect_for(port, &flood_address(flood.len())).await.unwrap();
            status_of(&mut stream, PROBE).await.unwrap();
            flood.push(stream);
            // The node closes a connection that is idle for ten seconds.
            status_of(&mut user, PROBE).await.expect("the user's connection is open");
        }
        warnings() > earlier_warnings
    };
    within(TIMEOUT, "the port is full", is_full).await?;
    assert_eq!(status_of(&mut user, &login_request(password)).await?, 303);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn known_address_survives_a_failover_a_restart_and_a_flood() -> Result<()> {
    let nodes = [party_b_pair().with_config(RPC_PROXY)];
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let active = network.node("PartyB-1").ports.clone();
    let standby = network.node("PartyB-2").ports.clone();
    assert_eq!(log_in_from(active.web, USER, RPC_USER).await?, 303);
    // The proxies of RPC are not trusted on the operations port.
    assert_eq!(log_in_from(active.operations, USER, RPC_USER).await?, 400);

    let node = network.node("PartyB-1");
    within(TIMEOUT, "the login is saved", async || is_saved(node, USER)).await?;
    node.kill()?;
    network.node("PartyB-2").wait_until_active().await?;
    let has_learned = async || is_known(standby.web, USER).await.unwrap_or(false);
    within(TIMEOUT, "the other instance knows the address", has_learned).await?;

    let node = network.node("PartyB-1");
    node.configure(&format!("{}\n{OPERATIONS_PROXY}", node.configuration))?;
    node.start_standby().await?;
    assert!(is_known(active.operations, USER).await?);
    assert!(!is_known(active.operations, "10.0.0.2").await?);

    log_in_during_flood(node, RPC_USER).await?;
    network.finish().await
}

async fn restart_with_password(node: &mut LocalNode, password: &str) -> Result<()> {
    let setting = |password| format!("password = \"{password}\"");
    node.kill()?;
    node.configure(&node.configuration.replace(&setting(RPC_USER), &setting(password)))?;
    node.start().await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn thief_of_a_former_password_cannot_evict_the_user() -> Result<()> {
    /// More than half of the operations port.
    const STOLEN_LOGINS: usize = 200;
    let nodes = [NodeSpec::single("PartyA").with_config(RPC_PROXY).with_config(OPERATIONS_PROXY)];
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let node = network.node("PartyA");
    let port = node.ports.web;
    for number in 0..STOLEN_LOGINS {
        assert_eq!(log_in_from(port, &flood_address(number), RPC_USER).await?, 303);
    }
    assert_eq!(log_in_from(port, USER, RPC_USER).await?, 303);
    within(TIMEOUT, "the logins are saved", async || is_saved(node, USER)).await?;

    restart_with_password(node, "second").await?;
    assert!(is_known(port, USER).await?);
    assert_eq!(log_in_from(port, USER, "second").await?, 303);
    log_in_during_flood(node, "second").await?;

    // The node saves logins in order, so the user's is saved when this one is.
    assert_eq!(log_in_from(port, "10.0.0.2", "second").await?, 303);
    within(TIMEOUT, "the logins are saved", async || is_saved(node, "10.0.0.2")).await?;
    restart_with_password(node, "third").await?;
    log_in_during_flood(node, "third").await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: computes more than a hundred password hashes"]
async fn first_login_overtakes_the_hashes_of_one_network() -> Result<()> {
    const GUESSERS: usize = 600;
    let nodes = [NodeSpec::single("PartyA").with_config(RPC_PROXY)];
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let node = network.node("PartyA");
    restart_with_password(node, &PasswordHash::generate("secret").unwrap().to_string()).await?;
    let port = node.ports.web;
    let throttled = Arc::new(AtomicUsize::new(0));
    let mut guessers = JoinSet::new();
    for number in 0..GUESSERS {
        let throttled = throttled.clone();
        let address = format!("11.0.0.{}", number % 256);
        guessers.spawn(async move {
            loop {
                if log_in_from(port, &address, "guess").await.is_ok_and(|status| status == 429) {
                    throttled.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
    }
    let count = || throttled.load(Ordering::Relaxed);
    within(TIMEOUT, "the guesses are throttled", async || count() >= 20).await?;

    let before = count();
    assert_eq!(log_in_from(port, USER, "secret").await?, 303);
    let ahead = count() - before;
    assert!(ahead < GUESSERS / 3, "the login has waited for {ahead} guesses");
    guessers.shutdown().await;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn both_ports_require_tls_and_audit_calls_if_rpc_does() -> Result<()> {
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyA")])?;
    let node = network.node("PartyA");
    let password = node.directory.join("password");
    std::fs::write(&password, "key-store-secret")?;
    let mut generate = node.keys_command(&["generate", "rpc", "--host", "127.0.0.1"]);
    run(generate.arg("--key-store-password-file").arg(password))?;
    let settings = r#"
        enterpriseConfiguration.auditService.eventsToRecord = RPC
        rpcSettings.useSsl = true
        rpcSettings.ssl.keyStorePath = "certificates/rpcsslkeystore.json"
        rpcSettings.ssl.keyStorePassword = key-store-secret"#;
    node.configure(&format!("{}{settings}", node.configuration))?;
    node.start().await?;

    let plain = ConsoleClient::anonymous(node.ports.operations);
    assert_eq!(plain.post("login", &CREDENTIALS).await?.status, 403);
    for port in [node.ports.web, node.ports.operations] {
        let pages = run(Command::new("curl")
            .args(["--include", "--location", "--noproxy", "*", "--cookie", ""])
            .args(["--data", &format!("user={RPC_USER}&password={RPC_USER}"), "--cacert"])
            .arg(node.directory.join("certificates/export/rpcssltrust.pem"))
            .arg(format!("https://127.0.0.1:{port}/console/login")))?;
        assert!(pages.contains("; Secure") && pages.contains("Log out"), "{pages}");
    }
    let audit = node.run_database(&["rpc-audit"])?;
    let calls = audit.lines().filter(|line| line.contains("nodeOverview"));
    assert_eq!(calls.count(), 2, "{audit}");
    network.finish().await
}
