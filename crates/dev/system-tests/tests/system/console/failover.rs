//! The Failover page and its RPC methods, with real kills and planned switches.

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, Mode, NodeSpec};
use quorate_testkit::poll::within;
use rustix::process::Signal;

use super::client::ConsoleClient;
use super::{VIEWER, log_in};
use crate::faults::support::network::Network;
use crate::faults::support::{TIMEOUT, ensure_contains};

/// Waits until the page lists changes with these reasons, oldest first, and no gap is open.
async fn wait_for_changes(console: &ConsoleClient, expected: &[&str]) -> Result<String> {
    let page = within(TIMEOUT, "the page lists the changes", async || {
        let page = console.page("failover").await?;
        let rows = page.split("data-reason=\"").skip(1);
        let mut reasons = Vec::from_iter(rows.filter_map(|row| row.split('"').next()));
        reasons.reverse();
        // A slow rebalancing is listed in several parts.
        reasons.dedup();
        ensure!(reasons == expected && !page.contains("No owner yet"), "{reasons:?}");
        Ok(page)
    });
    Ok(page.await?)
}

/// Returns the URL of the link with this accessible name.
async fn link(console: &ConsoleClient, name: &str) -> Result<String> {
    let page = console.page("failover").await?;
    let found = page.split_once(&format!("\" aria-label=\"{name}\""));
    let url = found.and_then(|(before, _)| before.rsplit('"').next());
    Ok(url.with_context(|| format!("no link {name}"))?.replace("&#38;", "&"))
}

/// Takes an action whose confirmation must contain `effect`, and returns its URL.
pub(super) async fn act(console: &ConsoleClient, name: &str, effect: &str) -> Result<String> {
    let url = link(console, name).await?;
    ensure_contains(&console.page(&url).await?, &[effect])?;
    let response = console.post(&url, &[]).await?;
    ensure!(response.status == 303, "{response:?}");
    Ok(url)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for five role changes"]
async fn hot_warm_switches_are_listed_and_stale_requests_change_nothing() -> Result<()> {
    let node = NodeSpec::in_mode("PartyB", Mode::HotWarm, 2).with_config(VIEWER);
    let node = node.with_config("highAvailability.failbackDelay = 1");
    let mut network = Network::launch(Engine::Postgres, &[node]).await?;
    let first = log_in(network.node("PartyB-1").ports.web).await?;
    let second = log_in(network.node("PartyB-2").ports.operations).await?;
    let url = link(&first, "Operations port of PartyB-2").await?;
    assert_eq!(url, format!("http://127.0.0.1:{}/console/failover", second.port));
    let viewer = ConsoleClient::log_in(first.port, "viewer", "viewer").await?;
    assert!(!viewer.page("failover").await?.contains("instance-action"));
    for name in ["Hand over: PartyB-1", "Prefer: PartyB-2", "Drain: PartyB-1"] {
        assert_eq!(viewer.post(&link(&first, name).await?, &[]).await?.status, 403);
    }

    let handover = act(&first, "Hand over: PartyB-1", "PartyB-2 takes over").await?;
    network.node("PartyB-2").wait_until_active().await?;
    assert_eq!(second.post(&handover, &[]).await?.status, 409);
    act(&second, "Prefer: PartyB-1", "PartyB-2 closes").await?;
    network.node("PartyB-1").wait_until_active().await?;
    assert_eq!(first.post(&handover, &[]).await?.status, 409);
    let client = network.node("PartyB-1").client().await?;
    client.set_instance_preferred("PartyB-2".into(), false).await?;
    act(&second, "Clear preference: PartyB-1", "stays active").await?;
    assert!(!client.failover_history().await?.instances[0].preferred);

    act(&first, "Drain: PartyB-1", "passes the lease to PartyB-2").await?;
    network.node("PartyB-2").wait_until_active().await?;
    network.node("PartyB-2").kill()?;
    wait_for_changes(&first, &["started", "handover", "preferred", "drained", "crashed"]).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_cold_standby_shows_an_open_gap() -> Result<()> {
    let node = NodeSpec::hot_cold("PartyB", &["", "whenHeld = MANUAL"]);
    let mut network = Network::launch(Engine::Sqlite, &[node]).await?;
    let standby = log_in(network.node("PartyB-2").ports.operations).await?;
    let page = standby.page("failover").await?;
    assert!(!page.contains("No instance is active") && !page.contains("instance-action"));
    network.node("PartyB-1").kill()?;
    let expected = ["No instance is active", "Process died", "No owner yet"];
    ensure_contains(&standby.page("failover").await?, &expected)?;
    network.node("PartyB-2").run(&["promote"])?;
    wait_for_changes(&standby, &["started", "crashed"]).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for partitions to move four times"]
async fn hot_hot_lists_partition_moves() -> Result<()> {
    let node = NodeSpec::in_mode("PartyB", Mode::HotHot, 2);
    let mut network = Network::launch(Engine::Postgres, &[node]).await?;
    network.wait_until_balanced("PartyB").await?;
    let first = log_in(network.node("PartyB-1").ports.operations).await?;
    act(&first, "Drain: PartyB-1", "passes 32 partitions to PartyB-2").await?;
    network.node("PartyB-1").wait_for_role("standby").await?;
    act(&first, "Undrain: PartyB-1", "equal share").await?;
    network.wait_until_balanced("PartyB").await?;
    network.node("PartyB-2").kill()?;
    let expected = ["started", "rebalanced", "drained", "rebalanced", "crashed"];
    let page = wait_for_changes(&first, &expected).await?;
    assert!(!page.contains("Hand over") && !page.contains("Prefer"));
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a node three times"]
async fn single_instance_keeps_its_history_across_restarts() -> Result<()> {
    let mut network = Network::launch(Engine::Sqlite, &[NodeSpec::single("PartyB")]).await?;
    let node = network.node("PartyB");
    for signal in [Signal::KILL, Signal::TERM] {
        node.signal(signal)?;
        node.wait_for_exit().await?;
        node.start().await?;
    }
    let console = log_in(node.ports.web).await?;
    let page = wait_for_changes(&console, &["started", "restarted", "shutdown"]).await?;
    assert!(!page.contains("instance-action"));
    for query in
        ["range=1h&until=2001-01-01T00:00:00Z", "range=3650d&until=-290308-12-22T00:00:00Z"]
    {
        let page = console.page(&format!("failover?{query}")).await?;
        ensure_contains(&page, &["No changes in this range"])?;
    }
    for query in ["range=0s", "range=9999999999999999999d", "range=%C3%A4", "until=x"] {
        assert_eq!(console.get(&format!("failover?{query}")).await?.status, 400);
    }
    network.finish().await
}
