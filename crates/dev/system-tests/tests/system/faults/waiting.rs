//! A starting node waits for its database, and a recovery command says whom it is waiting for.

use std::fs::{self, File};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_testkit::machine;
use quorate_testkit::poll::within;
use rustix::process::Signal;
use tokio::task::{block_in_place, spawn_blocking};

use crate::faults::support::TIMEOUT;
use crate::faults::support::network::{Network, with_peers};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `node_waits_for_its_database_until_stopped`"]
async fn node_waits_for_database_that_vanishes_during_migration() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Postgres, &[NodeSpec::single("PartyA")])?;
    let server = network.postgres.clone().context("no server")?;
    let wait_for_session = async |event: &str| {
        let sql = format!("SELECT pid FROM pg_stat_activity WHERE wait_event = '{event}'");
        let has_session = || server.psql("partya", &sql).is_ok_and(|it| !it.trim().is_empty());
        within(TIMEOUT, &sql, async || block_in_place(has_session)).await
    };
    // The migration waits for this transaction, which creates a table of the same name.
    let sql = "BEGIN; CREATE TABLE settings (); SELECT pg_sleep(60)";
    let blocked_server = server.clone();
    let blocker = spawn_blocking(move || blocked_server.psql("partya", sql));
    wait_for_session("PgSleep").await?;
    let node = network.node("PartyA");
    node.spawn()?;
    wait_for_session("transactionid").await?;

    block_in_place(|| server.kill())?;
    ensure!(blocker.await?.is_err());
    node.wait_for_role("standby").await?;
    ensure!(node.get("/healthz").await?.0 == 503);
    block_in_place(|| server.ensure_running())?;
    node.wait_until_active().await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits until responses are overdue"]
async fn recovery_commands_name_frozen_member() -> Result<()> {
    let _machine = machine::shared();
    let plan = with_peers(NodeSpec::single("PartyB"));
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let expected = format!("Waiting for a response from {}", network.node("PartyA").name);
    for (subcommand, label) in [("node", "PartyB"), ("notary", "Notary")] {
        network.node("PartyA").signal(Signal::STOP)?;
        let log = network.path().join(format!("{subcommand}-recover.log"));
        let mut command = crate::quorate(subcommand);
        command.args(["recover", "--dry-run", "-b"]);
        command.arg(&network.node(label).directory);
        command.stdout(Stdio::null()).stderr(File::create(&log)?);
        let mut child = command.spawn()?;
        let named = within(TIMEOUT, &expected, async || {
            fs::read_to_string(&log).is_ok_and(|text| text.contains(&expected))
        });
        let named = named.await;
        network.node("PartyA").signal(Signal::CONT)?;
        block_in_place(|| child.wait())?;
        named?;
        ensure!(!fs::read_to_string(&log)?.contains("O=PartyB"));
    }
    network.finish().await
}
