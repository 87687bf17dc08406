//! A node is upgraded to another build, with a schema migration, while it makes payments.

use std::process::Command;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, run};
use quorate_testkit::{machine, poll};
use rustix::process::Signal;

use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::{Network, with_peers};
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains};

/// Returns a command of the next build for the node's base directory.
fn next_build(node: &LocalNode, arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate-next"));
    command.args(arguments).arg("-b").arg(&node.directory);
    command
}

async fn stop(node: &mut LocalNode) -> Result<()> {
    node.signal(Signal::TERM)?;
    ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a second build"]
async fn hot_cold_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotCold).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a second build"]
async fn hot_warm_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotWarm).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a second build"]
async fn hot_hot_node_is_upgraded_under_load() -> Result<()> {
    upgrade(Mode::HotHot).await
}

async fn upgrade(mode: Mode) -> Result<()> {
    let _machine = machine::shared();
    let nodes = with_peers(NodeSpec::in_mode("PartyB", mode, 2));
    let mut network = Network::launch(Engine::Postgres, &nodes).await?;
    let payer = Payer::new(&network, "PartyB", "PartyA", 16).await?;
    let load = Load::closed(payer.clone(), 4, u64::MAX);
    load.wait_for_payments(10).await?;

    let second = network.node("PartyB-2");
    run(&mut next_build(second, &["database", "execute-migration"]))?;
    load.wait_for_payments(10).await?;
    // The old build can still restart on the migrated database.
    stop(second).await?;
    second.join().await?;

    for label in ["PartyB-2", "PartyB-1"] {
        let node = network.node(label);
        stop(node).await?;
        load.wait_for_payments(10).await?;
        node.spawn_command(&mut next_build(node, &["node"]))?;
        node.join().await?;
        load.wait_for_payments(10).await?;
    }
    let first = network.node("PartyB-1");
    poll::within(TIMEOUT, "the new table is complete", async || {
        run(&mut next_build(first, &["database", "status"]))
    })
    .await?;
    let settled = load.stop().await?;

    // The old build would record states without their rows in the new table.
    stop(first).await?;
    first.spawn()?;
    ensure!(!first.wait_for_exit().await?.success());
    ensure_contains(&first.console(), &["'app:thief'", "run the newer release"])?;

    let mut database = NodeDatabase::open(&first.database).await?;
    let missing = "UPDATE cash_states SET idx = idx WHERE (tx_id, idx) NOT IN
                       (SELECT tx_id, idx FROM thief_coins)";
    ensure!(database.execute(missing).await? == 0, "rows are missing");
    database.close().await?;
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
