//! A network is upgraded member by member and instance by instance, while its members pay each other.

use std::ffi::OsString;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, Mode, NodeSpec, run};
use quorate_testkit::{machine, poll};
use rustix::process::Signal;

use super::{older_binary, patched_binary, plain};
use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};

/// The instances of each member, in the order of the upgrade.
const MEMBERS: [(&str, &[&str]); 3] = [
    ("Notary", &["Notary"]),
    ("PartyB", &["PartyB-2", "PartyB-1"]),
    ("PartyA", &["PartyA-2", "PartyA-1"]),
];

const IN_FLIGHT: usize = 3;
/// More than are in flight, so that each batch includes payments that started after a step.
const BATCH: u64 = 8;

/// The two builds of the upgrade.
enum Builds {
    /// From an earlier binary to this build.
    FromOlder(OsString),
    /// From this build to one with another migration and another peer query.
    ToPatched(OsString),
    /// From this build to `quorate-next`, which simulates a later release.
    Simulated,
}

impl Builds {
    fn selected() -> Self {
        match (older_binary(), patched_binary()) {
            (Some(older), None) => Self::FromOlder(older),
            (None, Some(patched)) => Self::ToPatched(patched),
            (None, None) => Self::Simulated,
            (Some(_), Some(_)) => panic!("set only one of the two binaries"),
        }
    }

    fn older(subcommand: &str) -> Command {
        match Self::selected() {
            Self::FromOlder(program) => crate::quorate_at(program, subcommand),
            Self::ToPatched(_) => plain(subcommand),
            Self::Simulated => crate::quorate(subcommand),
        }
    }

    fn newer(arguments: &[&str], node: &LocalNode) -> Command {
        let subcommand = arguments[0];
        let mut command = match Self::selected() {
            Self::FromOlder(_) => plain(subcommand),
            Self::ToPatched(program) => crate::quorate_at(program, subcommand),
            Self::Simulated => crate::quorate_at(env!("CARGO_BIN_EXE_quorate-next"), subcommand),
        };
        command.args(&arguments[1..]).arg("-b").arg(&node.directory);
        command
    }
}

/// Returns the release and the revision that the active instance of a member reports.
async fn running_build(network: &Network, member: &str) -> Result<(String, String)> {
    let diagnostics = network.client(member)?.diagnostics().await?;
    Ok((diagnostics.version, diagnostics.revision))
}

/// Returns the number of rows that `sql` selects in a member's database.
async fn count(network: &mut Network, member: &str, sql: &str) -> Result<u64> {
    NodeDatabase::open(&network.node(member).database).await?.execute(sql).await
}

async fn wait_for_payments(loads: &[Load; 2]) -> Result<()> {
    tokio::try_join!(loads[0].wait_for_payments(BATCH), loads[1].wait_for_payments(BATCH))?;
    Ok(())
}

/// Restarts an instance with `command`. Payments must settle afterwards, and also meanwhile if the
/// member has another instance.
async fn restart(
    network: &mut Network,
    label: &str,
    mut command: Command,
    loads: &[Load; 2],
) -> Result<()> {
    let node = network.node(label);
    node.signal(Signal::TERM)?;
    ensure!(node.wait_for_exit().await?.success(), "{}", node.tail());
    let is_alone = node.label == node.organisation;
    if !is_alone {
        wait_for_payments(loads).await?;
    }
    node.spawn_command(&mut command)?;
    let waited = if is_alone { node.start().await } else { node.join().await };
    waited?;
    if node.mode == Mode::HotHot {
        let member = node.organisation;
        network.wait_until_balanced(member).await?;
    }
    wait_for_payments(loads).await
}

/// Waits until `member` has sent the patch's query to `peer`, and has stored the result in the
/// patch's table. The release is `None` for a peer that does not know the query.
async fn wait_for_peer_release(
    network: &mut Network,
    member: &str,
    peer: &str,
    release: Option<&str>,
) -> Result<()> {
    let name = network.node(peer).name.clone();
    let value = release.map_or_else(|| "NULL".to_owned(), |release| format!("'{release}'"));
    let sql = format!(
        "SELECT 1 FROM quorate_peer_releases
         WHERE peer = '{name}' AND release_name IS NOT DISTINCT FROM {value}"
    );
    let description = format!("{member} has the release {value} for {peer}");
    let waited =
        poll::within(TIMEOUT, &description, async || match count(network, member, &sql).await? {
            1 => Ok(()),
            rows => bail!("{rows} rows match"),
        });
    Ok(waited.await?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: long; `hot_hot_node_is_upgraded_under_load` upgrades one member"]
async fn network_is_upgraded_under_load() -> Result<()> {
    let _machine = machine::shared();
    let builds = Builds::selected();
    let nodes = [
        NodeSpec::single("Notary"),
        NodeSpec::in_mode("PartyA", Mode::HotCold, 2),
        NodeSpec::in_mode("PartyB", Mode::HotHot, 2),
    ];
    let mut network = Network::with_program(Builds::older, Engine::Postgres, &nodes)?;
    network.start().await?;
    let older = running_build(&network, "Notary").await?;
    let payers = [
        Payer::new(&network, "PartyA", "PartyB", 8).await?,
        Payer::new(&network, "PartyB", "PartyA", 8).await?,
    ];
    let interval = Duration::from_millis(20);
    let loads = payers.clone().map(|payer| Load::at_rate(payer, IN_FLIGHT, interval));
    wait_for_payments(&loads).await?;

    for (position, (member, instances)) in MEMBERS.into_iter().enumerate() {
        let migrations = "SELECT 1 FROM quorate_migrations WHERE component = 'quorate'";
        let before = count(&mut network, member, migrations).await?;
        run(&mut Builds::newer(&["database", "migrate"], network.node(member)))?;
        if !matches!(builds, Builds::FromOlder(_)) {
            let after = count(&mut network, member, migrations).await?;
            ensure!(after == before + 1, "{member} had {before} migrations, and has {after}");
        }
        wait_for_payments(&loads).await?;

        if member == "PartyB" {
            // A rollback: the older build must continue what the newer one has written.
            let label = instances[0];
            let upgrade = Builds::newer(&["node"], network.node(label));
            restart(&mut network, label, upgrade, &loads).await?;
            let rollback = network.node(label).command(&[]);
            restart(&mut network, label, rollback, &loads).await?;
        }
        for label in instances {
            let upgrade = Builds::newer(&["node"], network.node(label));
            restart(&mut network, label, upgrade, &loads).await?;
        }
        let newer = running_build(&network, member).await?;
        ensure!(newer != older, "both builds are {older:?}");
        let payments = loads[0].count() + loads[1].count();
        println!("{member} is upgraded from {older:?} to {newer:?}, after {payments} payments");

        if matches!(builds, Builds::ToPatched(_)) {
            for (peer, _) in &MEMBERS[..position] {
                wait_for_peer_release(&mut network, member, peer, Some(&newer.0)).await?;
                wait_for_peer_release(&mut network, peer, member, Some(&newer.0)).await?;
            }
            for (peer, _) in &MEMBERS[position + 1..] {
                wait_for_peer_release(&mut network, member, peer, None).await?;
            }
            wait_for_payments(&loads).await?;
        }
    }

    let [from_a, from_b] = loads;
    let from_a = from_a.stop().await?;
    let from_b = from_b.stop().await?;
    audit(&network, &[(&payers[0], &from_a), (&payers[1], &from_b)]).await?;
    println!("the books are exact after {} payments", from_a.len() + from_b.len());
    network.finish().await
}
