//! Recoveries that need one command, or none, and stops with a deadline.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{DatabaseLocation, Engine, Mode, NodeSpec, run};
use quorate_devtools::process::Process;
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use quorate_testkit::postgres::ReplicationMode;
use serde_json::json;
use tokio::task::block_in_place;

use super::recovery::lose_database;
use super::support::consistency::{audit, wait_until_idle};
use super::support::network::{Network, with_peers};
use super::support::payments::Payer;
use super::support::{TIMEOUT, ensure_contains};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: promotes a lagging standby, and waits for a recovery"]
async fn hot_hot_node_recovers_by_itself_once() -> Result<()> {
    let _machine = machine::shared();
    let bank = NodeSpec::in_mode("PartyB", Mode::HotHot, 2)
        .with_replica(ReplicationMode::Asynchronous)
        .with_config("database.autoRecoverAfter = 0s");
    let mut network = Network::launch(Engine::Postgres, &with_peers(bank)).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let (primary, replica) = network.node("PartyB-1").servers()?;
    block_in_place(|| replica.catch_up_with(&primary))?;
    replica.cut_replication();
    let mut settled = vec![payer.pay(1, 100).await?];
    wait_until_idle(&network).await?;
    block_in_place(|| network.fail_over_database("PartyB"))?;

    let reports =
        || network.instances("PartyB").filter(|it| it.log().contains("recovery: O=PartyA")).count();
    within(TIMEOUT * 2, "an instance has recovered the node", async || reports() > 0).await?;
    // A session fails if it starts before the payer has the recovery's reset.
    wait_until_idle(&network).await?;
    settled.push(payer.pay(2, 200).await?);
    assert_eq!(reports(), 1);
    payer.verify_results(&settled).await?;
    let client = network.client("PartyB")?;
    within(TIMEOUT, "the payee has both payments", async || {
        let balances = client.start_flow("cash.Balance", json!({})).await?.result(TIMEOUT).await?;
        ensure!(balances[0]["total"] == "3.00", "{balances}");
        Ok(())
    })
    .await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_takes_a_running_node_over() -> Result<()> {
    let _machine = machine::shared();
    let mut network =
        Network::launch(Engine::Sqlite, &with_peers(NodeSpec::single("PartyB"))).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let mut settled = vec![payer.pay(1, 100).await?];
    let node = network.node("PartyB");
    let refused = block_in_place(|| node.run(&["recover", "--fetch-only"])).unwrap_err();
    ensure_contains(&refused.to_string(), &["--take-over"])?;
    let take_over = ["recover", "--fetch-only", "--take-over"];
    // The command needs temporary files only after it has quarantined the database.
    let mut failing = node.command(&take_over);
    failing.env("TMPDIR", node.directory.join("missing"));
    let failed = block_in_place(|| run(&mut failing)).unwrap_err();
    ensure_contains(
        &failed.to_string(),
        &["is left quarantined", "repeat this command", "TMPDIR"],
    )?;
    block_in_place(|| node.run(&take_over))?;
    settled.push(payer.pay(2, 200).await?);
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}

fn copy_database(from: &Path, to: &Path) -> Result<()> {
    for entry in fs::read_dir(from)? {
        let file = entry?.file_name();
        if file.to_string_lossy().starts_with("persistence.db") {
            fs::copy(from.join(&file), to.join(&file))?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn node_recovers_by_itself_after_losing_a_lease_term() -> Result<()> {
    let _machine = machine::shared();
    let spec = NodeSpec::single("PartyA").with_config("database.autoRecoverAfter = 0s");
    let mut network = Network::new(Engine::Sqlite, &[spec])?;
    let node = network.node("PartyA");
    node.start().await?;
    block_in_place(|| node.run(&["stop"]))?;
    node.wait_for_exit().await?;
    let old = tempfile::tempdir()?;
    copy_database(&node.directory, old.path())?;
    node.start().await?;
    lose_database(node)?;
    copy_database(old.path(), &node.directory)?;

    node.spawn()?;
    let is_recovered = async || node.log().contains("recovery: Transactions recovered");
    within(TIMEOUT, "the node has recovered", is_recovered).await?;
    ensure_contains(&node.log(), &["starts a recovery that cannot be undone"])?;
    node.wait_until_active().await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_reports_its_cancellation_and_needs_no_database() -> Result<()> {
    let _machine = machine::shared();
    let bank = NodeSpec::in_mode("PartyB", Mode::HotHot, 2);
    let mut network = Network::new(Engine::Postgres, &with_peers(bank))?;
    let payee = network.node("PartyA").name.to_string();
    let node = network.node("PartyB-1");
    node.start().await?;
    let client = node.client().await?;
    // The payee is not running, so this flow never ends.
    let payment = json!({ "amount": "1", "currency": "GBP", "recipient": payee });
    client.start_flow("cash.IssueAndPay", payment).await?;

    let mut stop = Process::new(node.directory.join("stop.log"));
    stop.spawn(&mut node.command(&["stop", "--timeout", "600"]))?;
    within(TIMEOUT, "the stop waits", async || stop.output_tail().contains("Waiting up to"))
        .await?;
    client.set_flows_draining_mode(false).await?;
    ensure!(stop.wait_or_kill(TIMEOUT).await?.is_some_and(|status| !status.success()));
    ensure_contains(&stop.output_tail(), &["the stop was cancelled"])?;

    let DatabaseLocation::Postgres { server, .. } = &node.database else { unreachable!() };
    server.kill()?;
    block_in_place(|| node.run(&["stop", "--timeout", "1"])).map(drop)
}
