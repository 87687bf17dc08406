//! Payments run while nodes and database primaries are killed, and synchronous and lagging replicas
//! are promoted. After each rollback, the test recovers the node as an operator would.
//!
//! A payment may fail during a rollback, but must not hang. In the end no state is spent twice,
//! every payment that a client saw complete is in both vaults, and no flow or soft lock remains.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_testkit::postgres::ReplicationMode::{Asynchronous, Synchronous};
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::faults::support::consistency::{audit, audit_after_losses};
use crate::faults::support::millis;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};

const REPLICATED: [&str; 3] = ["Notary", "PartyA", "PartyB"];
const COINS: usize = 12;
const IN_FLIGHT: usize = 3;
const PAYMENT_INTERVAL: Duration = Duration::from_millis(100);
/// How soon payments must resume after the promotion of a synchronous replica.
const RESUME_LIMIT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillNode,
    /// The primary is killed and its synchronous replica is promoted.
    FailOver,
    /// The primary is killed and a replica that lacks completed payments is promoted.
    RollBack,
}

async fn launch() -> Result<Network> {
    let replicated = REPLICATED.map(|name| NodeSpec::single(name).with_replica(Synchronous));
    let nodes = [&replicated[..], &[NodeSpec::single("PartyC")]].concat();
    Network::launch(Engine::Sqlite, &nodes).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs 30 database failovers"]
async fn ledgers_survive_database_failovers() -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let mut network = launch().await?;
    let a_to_b = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let a_to_c = Payer {
        recipient: network.node("PartyC").name.clone(),
        prefix: "PartyA to PartyC",
        ..a_to_b.clone()
    };
    let b_to_a = Payer::new(&network, "PartyB", "PartyA", COINS).await?;
    let payers = [a_to_b, a_to_c, b_to_a];
    let loads = (payers.clone()).map(|payer| Load::tolerant(payer, IN_FLIGHT, PAYMENT_INTERVAL));

    let mut failovers = 0;
    while failovers < tier::scale(4, 30) {
        let fault = match rng.random_range(0..5) {
            0 => Fault::KillNode,
            1 | 2 => Fault::FailOver,
            _ => Fault::RollBack,
        };
        let victim = REPLICATED[rng.random_range(0..REPLICATED.len())];
        let restart = fault == Fault::KillNode || rng.random_ratio(1, 3);
        let description = format!("{fault:?} of {victim}, restart: {restart}");
        println!("{description}");
        let injected = inject(network.node(victim), fault, restart, &loads, &mut rng).await;
        injected.context(description)?;
        failovers += usize::from(fault != Fault::KillNode);
    }

    let mut settled = Vec::new();
    for load in loads {
        settled.push(load.stop().await?);
    }
    let payments: Vec<_> = payers.iter().zip(settled.iter().map(Vec::as_slice)).collect();
    let count: usize = settled.iter().map(Vec::len).sum();
    println!("{count} payments completed during {failovers} database failovers");
    audit_after_losses(&network, &payments).await?;
    network.finish().await
}

/// Injects one fault, repairs its effects, and waits until payments succeed again. With `restart`,
/// the node is down during the failover, so its memory is no evidence of a rollback.
async fn inject(
    node: &mut LocalNode,
    fault: Fault,
    restart: bool,
    loads: &[Load],
    rng: &mut Xoshiro256PlusPlus,
) -> Result<()> {
    if fault == Fault::RollBack {
        block_in_place(|| node.rebuild_replica(Asynchronous))?;
        let (_, replica) = node.servers()?;
        replica.cut_replication();
        wait_for_payments(loads).await?;
    }
    sleep(Duration::from_millis(rng.random_range(0..500))).await;
    if restart {
        node.kill()?;
    }
    if fault != Fault::KillNode {
        block_in_place(|| node.fail_over_database())?;
    }
    if restart {
        node.spawn()?;
    }
    if fault == Fault::RollBack {
        node.wait_for_quarantine().await?;
        let report = block_in_place(|| match node.organisation {
            "Notary" => node.run_notary(&["recover"]).and_then(|_| node.run_notary(&["resume"])),
            _ => node.run(&["recover"]),
        });
        println!("{}", report?);
    }
    node.wait_until_active().await?;
    if fault != Fault::KillNode {
        block_in_place(|| node.rebuild_replica(Synchronous))?;
    }
    wait_for_payments(loads).await
}

/// Waits until each load has completed a payment that it started after this call.
async fn wait_for_payments(loads: &[Load]) -> Result<()> {
    for load in loads {
        load.wait_for_payments(IN_FLIGHT as u64 + 1).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs the whole machine"]
async fn payments_resume_promptly_on_synchronous_replica() -> Result<()> {
    let _machine = machine::exclusive();
    let mut network = launch().await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let load = Load::at_rate(payer.clone(), IN_FLIGHT, PAYMENT_INTERVAL);
    for victim in REPLICATED {
        load.wait_for_payments(3).await?;
        block_in_place(|| network.node(victim).fail_over_database())?;
        let promoted_at = Instant::now();
        load.wait_for_payments(IN_FLIGHT as u64 + 1).await?;
        let elapsed = promoted_at.elapsed();
        println!("{victim}: payments resumed after {}", millis(elapsed));
        ensure!(elapsed <= RESUME_LIMIT, "{victim} took {elapsed:?}");
    }
    let settled = load.stop().await?;
    for node in &mut network.nodes {
        ensure!(node.is_running()?, "{} has exited", node.label);
    }
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
