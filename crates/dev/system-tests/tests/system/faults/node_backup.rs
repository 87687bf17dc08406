//! An operator diagnoses a node, backs it up, loses its base directory and restores it, using only
//! the command line.

use std::fs;
use std::process::Stdio;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_testkit::machine;
use quorate_testkit::poll::until;
use serde_json::json;

use crate::command::CommandOutput;
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::{TIMEOUT, ensure_contains, wait_for_synchronous_deposits};

#[tokio::test(flavor = "multi_thread")]
async fn lost_node_serves_again_after_restore_and_recovery() -> Result<()> {
    let _machine = machine::shared();
    let monitor =
        "flowMonitorPeriodMillis = 100\nflowMonitorSuspensionLoggingThresholdMillis = 100\n";
    let plan = with_peers(NodeSpec::single("PartyB").with_config(monitor));
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let [backup, bundle] = ["backup", "bundle.tar.gz"].map(|name| network.path().join(name));
    let [backup, bundle] = [backup, bundle].map(|path| path.display().to_string());
    let exit_code = |network: &mut Network, arguments: &[&str]| -> Result<i32> {
        let mut command = network.node("PartyB").command(arguments);
        Ok(CommandOutput::from(command.stdin(Stdio::null()).output()?).code)
    };
    let node = network.node("PartyB");
    ensure_contains(&node.run(&["ping"])?, &["2 of 2 succeeded"])?;
    ensure_contains(&node.run(&["ping", "--notary"])?, &["signed as"])?;
    let parse = |text: String| serde_json::from_str::<serde_json::Value>(&text);
    let pinged = parse(node.run(&["ping", "partya", "--json"])?)?;
    ensure!(pinged[0]["ok"] == true && pinged[0]["elapsedMillis"].is_number(), "{pinged}");
    ensure!(pinged.as_array().map(Vec::len) == Some(1), "{pinged}");
    let status = parse(node.run(&["status", "--json"])?)?;
    ensure!(status["role"] == "active" && status["instances"].is_array(), "{status}");
    let health = parse(node.run(&["health", "--json"])?)?;
    ensure!(health["status"] == "ok" && health["node"] == "PartyB", "{health}");
    let schema = parse(node.run_database(&["status", "--json"])?)?;
    ensure!(schema["current"] == true && schema["migrations"][0]["state"] == "applied", "{schema}");
    let no_notary = node.run_database(&["spent-states"]).unwrap_err();
    ensure_contains(&format!("{no_notary:#}"), &["on a notary"])?;
    node.run(&["support-bundle", "--to", &bundle])?;
    let client = node.client().await?;
    let cash = json!({ "amount": "1", "currency": "GBP" });
    let issuing = client.start_flow("cash.Issue", cash).await?;
    issuing.result(TIMEOUT).await?;
    node.run(&["backup", "--to", &backup])?;
    let restore = ["restore", "--from", &backup, "--overwrite"];
    ensure!(exit_code(&mut network, &restore)? == 1, "the node is running");
    let refused = network.node("PartyB").run(&restore).unwrap_err();
    ensure_contains(&format!("{refused:#}"), &["stop all its instances"])?;

    network.node("PartyA").kill()?;
    ensure!(exit_code(&mut network, &["ping", "PartyA"])? == 1);
    ensure!(exit_code(&mut network, &["ping", "PartyZ"])? == 3);
    ensure!(exit_code(&mut network, &["ping", "partya", "--json"])? == 1);
    let recipient = network.node("PartyA").name.clone();
    let payment = json!({ "amount": "1", "currency": "GBP", "recipient": recipient });
    wait_for_synchronous_deposits().await;
    client.start_flow("cash.Payment", payment.clone()).await?;
    let node = network.node("PartyB");
    // Any slow step of any flow is logged. This payment waits for its payee only after its deposit.
    let wait = format!("a message from {recipient}");
    let parts = ["a flow has been waiting for a long time", "cash.Payment", wait.as_str()];
    until("the stuck payment is logged", async || {
        node.log().lines().any(|line| parts.iter().all(|part| line.contains(*part)))
    })
    .await;

    node.kill()?;
    fs::remove_dir_all(&node.directory)?;
    ensure_contains(&node.run(&restore)?, &["quorate node recover"])?;
    let doubtful = network.path().join("doubtful").display().to_string();
    ensure!(exit_code(&mut network, &["backup", "--to", &doubtful])? == 3, "it is quarantined");
    network.node("PartyA").start().await?;
    let node = network.node("PartyB");
    ensure_contains(&node.run(&["recover", "--dry-run"])?, &["will be recovered"])?;
    ensure_contains(&node.run(&["recover"])?, &["Nothing is known to be missing"])?;
    node.start().await?;
    let health = || node.command(&["health"]).output().ok().and_then(|it| it.status.code());
    until("the probe passes", async || node.run(&["health", "--liveness"]).is_ok()).await;
    until("the health check warns", async || health() == Some(1)).await;
    ensure_contains(&node.run(&["acknowledge", "recovery"])?, &["issuance"])?;
    until("the warning is cleared", async || health() == Some(0)).await;
    let client = node.client().await?;
    let paying = client.start_flow("cash.Payment", payment).await?;
    paying.result(TIMEOUT).await?;
    network.finish().await
}
