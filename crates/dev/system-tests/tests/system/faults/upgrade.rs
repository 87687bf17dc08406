//! A node is upgraded to another build, with schema migrations, while it makes payments.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, run};
use quorate_testkit::{machine, poll, tier};
use rustix::process::Signal;

use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains};

const BACKFILL_PENDING: &str = "backfill pending";

/// Selects the cash states that have no row in the next build's table.
const MISSING: &str = "SELECT tx_id, idx FROM cash_states
                       EXCEPT SELECT tx_id, idx FROM thief_coins";

/// Selects the releases that the instances have published.
const RELEASES: &str = "SELECT DISTINCT profile::json -> 'compatibility' ->> 'release' FROM leases";

/// Returns a command of the next build for the node's base directory.
fn next_build(node: &LocalNode, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-next"));
    command.args(arguments).arg("-b").arg(&node.directory);
    command
}

fn database_status(node: &LocalNode) -> Result<String> {
    run(&mut next_build(node, &["database", "status"]))
}

async fn wait_until_backfilled(node: &LocalNode) -> Result<()> {
    let waited = poll::within(TIMEOUT, "the new table is complete", async || {
        let status = database_status(node)?;
        ensure!(!status.contains(BACKFILL_PENDING), "{status}");
        Ok(())
    });
    waited.await?;
    ensure!(count(node, MISSING).await? == 0, "rows are missing");
    Ok(())
}

/// Returns the number of rows that `sql` selects.
async fn count(node: &LocalNode, sql: &'static str) -> Result<u64> {
    let mut database = NodeDatabase::open(&node.database).await?;
    let rows = database.execute(sql).await?;
    drop(database);
    Ok(rows)
}

async fn stop(node: &mut LocalNode) -> Result<()> {
    node.signal(Signal::TERM)?;
    ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `hot_hot_node_is_upgraded_under_load`"]
async fn hot_cold_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotCold).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `hot_hot_node_is_upgraded_under_load`"]
async fn hot_warm_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotWarm).await
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotHot).await
}

async fn upgrade(mode: Mode) -> Result<()> {
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::in_mode("PartyB", mode, 2));
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let payer = Payer::new(&network, "PartyB", "PartyA", tier::scale(6, 16)).await?;
    let interval = Duration::from_millis(tier::scale(300, 1));
    let load = Load::at_rate(payer.clone(), tier::scale(2, 4), interval);
    // More than are in flight, so that each batch includes a payment that started after the wait.
    let batch = tier::scale(3, 10);
    load.wait_for_payments(batch).await?;

    let second = network.node("PartyB-2");
    run(&mut next_build(second, &["database", "migrate"]))?;
    load.wait_for_payments(batch).await?;
    // The old build can still restart on the migrated database.
    stop(second).await?;
    second.join().await?;

    for label in ["PartyB-2", "PartyB-1"] {
        let node = network.node(label);
        stop(node).await?;
        load.wait_for_payments(batch).await?;
        node.spawn_command(&mut next_build(node, &["node"]))?;
        node.join().await?;
        load.wait_for_payments(batch).await?;
    }
    let first = network.node("PartyB-1");
    wait_until_backfilled(first).await?;

    // After a rollback, the old build records states without their rows in the new table.
    stop(first).await?;
    first.join().await?;
    ensure!(count(first, RELEASES).await? == 2, "the releases are equal");
    stop(network.node("PartyB-2")).await?;
    load.wait_for_payments(batch).await?;
    let second = network.node("PartyB-2");
    ensure!(count(second, MISSING).await? > 0);
    ensure_contains(&database_status(second)?, &[BACKFILL_PENDING])?;
    second.spawn_command(&mut next_build(second, &["node"]))?;
    second.join().await?;
    load.wait_for_payments(batch).await?;
    stop(network.node("PartyB-1")).await?;
    load.wait_for_payments(batch).await?;
    let first = network.node("PartyB-1");
    wait_until_backfilled(first).await?;

    // The migration of the release after next declares the next release as the oldest compatible.
    let mut migration = next_build(first, &["database", "migrate"]);
    run(migration.env("TEST_LATER_RELEASES", "2"))?;
    first.spawn()?;
    ensure!(!first.wait_for_exit().await?.success());
    ensure_contains(&first.console(), &["of 'quorate'", "run the newer release"])?;
    first.spawn_command(&mut next_build(first, &["node"]))?;
    first.join().await?;
    load.wait_for_payments(batch).await?;

    let settled = load.stop().await?;
    ensure!(count(first, MISSING).await? == 0, "rows are missing");
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}

/// The instance freezes while it holds SQLite's write lock, before it has a lease row.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits under load until a frozen instance is killed"]
async fn frozen_joining_instance_does_not_block_the_others() -> Result<()> {
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::in_mode("PartyB", Mode::HotHot, 2));
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let joining = network.node("PartyB-2");
    stop(joining).await?;
    let mut database = NodeDatabase::open(&joining.database).await?;
    let forget = "DELETE FROM leases WHERE released = 1";
    ensure!(database.execute(forget).await? == 1);
    drop(database);
    let payer = Payer::new(&network, "PartyB", "PartyA", 4).await?;
    let load = Load::closed(payer.clone(), 2, u64::MAX);

    let joining = network.node("PartyB-2");
    let mut command = joining.command(&[]);
    command.env("TEST_FAILPOINT", "lease::before_acquisition");
    joining.spawn_command(command.env("TEST_FREEZE", "1"))?;
    // The other instance kills it.
    ensure!(!joining.wait_for_exit().await?.success());
    ensure_contains(&joining.console(), &["at failpoint"])?;
    load.wait_for_payments(10).await?;
    let settled = load.stop().await?;
    joining.join().await?;
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
