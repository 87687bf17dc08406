//! Login sessions, CSRF protection and rate limiting.

use anyhow::Result;
use quorate_devtools::console_client::ConsoleClient;
use quorate_devtools::local_network::{Engine, NodeSpec, RPC_USER};

use super::{VIEWER, log_in};
use crate::faults::support::network::{Network, party_b_pair};

const CREDENTIALS: [(&str, &str); 2] = [("user", RPC_USER), ("password", RPC_USER)];

async fn has_session(client: &ConsoleClient, port: u16) -> Result<bool> {
    let client = ConsoleClient {
        port,
        ..client.clone()
    };
    Ok(client.get("").await?.body.contains("Log out"))
}

#[tokio::test(flavor = "multi_thread")]
async fn session_is_valid_on_all_instances_until_logout_or_new_password() -> Result<()> {
    let nodes = [party_b_pair().with_config(VIEWER)];
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let active = network.node("PartyB-1").ports.web;
    let standby = network.node("PartyB-2").ports.operations;
    let (first, second) = (log_in(standby).await?, log_in(active).await?);
    let viewer = ConsoleClient::log_in(active, "viewer", "viewer").await?;
    assert!(has_session(&first, active).await?);
    assert_eq!(first.get("vault").await?.status, 404);

    assert_eq!(first.post("logout", &[]).await?.status, 303);
    assert!(!has_session(&first, active).await?);
    assert!(has_session(&viewer, standby).await?);

    let node = network.node("PartyB-2");
    node.kill()?;
    node.configure(
        &node
            .configuration
            .replace("password = viewer", "password = new"),
    )?;
    node.start_standby().await?;
    assert!(has_session(&second, standby).await?);
    assert!(!has_session(&viewer, standby).await?);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_requests_and_password_guessing_are_rejected() -> Result<()> {
    let nodes = [NodeSpec::single("PartyA").with_config(VIEWER)];
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let port = network.node("PartyA").ports.web;
    let mut anonymous = ConsoleClient::anonymous(port);
    let response = anonymous.get("flows?state=paused").await?;
    assert_eq!(
        response.header("location"),
        "login?next=flows%3Fstate%3Dpaused"
    );
    assert!(
        response
            .header("content-security-policy")
            .contains("script-src 'self';")
    );

    anonymous
        .headers
        .insert("x-forwarded-proto", "https".parse()?);
    for next in ["//example.org", "https://example.org", "..", "a?%0Ab"] {
        let response = anonymous
            .post(&format!("login?next={next}"), &CREDENTIALS)
            .await?;
        assert_eq!(response.header("location"), "./", "{next}");
        assert!(
            response
                .header("set-cookie")
                .ends_with("; HttpOnly; SameSite=Strict; Secure")
        );
    }

    let client = log_in(port).await?;
    for csrf_token in [String::new(), log_in(port).await?.csrf_token] {
        let forged = ConsoleClient {
            csrf_token,
            ..client.clone()
        };
        assert_eq!(forged.post("logout", &[]).await?.status, 403);
    }
    for (name, value) in [
        ("origin", "http://example.org"),
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
    ] {
        let mut forged = client.clone();
        forged.headers.insert(name, value.parse()?);
        assert_eq!(forged.post("logout", &[]).await?.status, 403);
        assert_eq!(forged.post("login", &CREDENTIALS).await?.status, 403);
    }
    let cookie = client.headers["cookie"].to_str()?;
    for (index, character) in cookie.char_indices() {
        let (mut forged, mut cookie) = (client.clone(), cookie.to_owned());
        cookie.replace_range(index..=index, if character == 'A' { "B" } else { "A" });
        forged.headers.insert("cookie", cookie.parse()?);
        assert!(!has_session(&forged, port).await?, "{cookie}");
    }
    assert!(has_session(&client, port).await?);
    client.post("logout", &[]).await?;
    assert!(!has_session(&client, port).await?);

    for (password, status) in [
        ("guess1", 401),
        ("guess2", 401),
        ("guess3", 401),
        ("viewer", 429),
    ] {
        let form = [("user", "viewer"), ("password", password)];
        assert_eq!(anonymous.post("login", &form).await?.status, status);
    }
    network.finish().await
}
