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
/// How soon payments must resume after the promotion of a synchronous replica.
const RESUME_LIMIT: Duration = Duration::from_secs(2);

fn payment_interval() -> Duration {
    Duration::from_millis(tier::scale(400, 100))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillNode,
    /// The primary is killed and its synchronous replica is promoted.
    FailOver,
    /// The primary is killed and a replica that lacks completed payments is promoted.
    RollBack,
}

/// One fault of a schedule.
#[derive(Debug, Clone, Copy)]
struct Step {
    fault: Fault,
    victim: &'static str,
    /// Whether the node is down during the failover, so that its memory is no evidence of a
    /// rollback.
    restart: bool,
}

/// Starts a notary and three parties. The nodes in `replicated` get PostgreSQL with a synchronous
/// replica.
async fn launch(replicated: &[&str]) -> Result<Network> {
    let nodes = ["Notary", "PartyA", "PartyB", "PartyC"].map(|name| {
        let node = NodeSpec::single(name);
        if replicated.contains(&name) { node.with_replica(Synchronous) } else { node }
    });
    Network::launch(Engine::Sqlite, &nodes).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ledgers_survive_rollbacks_of_payer_and_notary() -> Result<()> {
    let schedule = [
        Step { fault: Fault::RollBack, victim: "PartyA", restart: false },
        Step { fault: Fault::RollBack, victim: "Notary", restart: true },
    ];
    run_schedule(&schedule, tier::rng()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs 30 database failovers"]
async fn ledgers_survive_database_failovers() -> Result<()> {
    let mut rng = tier::rng();
    let mut schedule = Vec::new();
    let mut failovers = 0;
    while failovers < tier::scale(4, 30) {
        let fault = match rng.random_range(0..5) {
            0 => Fault::KillNode,
            1 | 2 => Fault::FailOver,
            _ => Fault::RollBack,
        };
        let victim = REPLICATED[rng.random_range(0..REPLICATED.len())];
        let restart = fault == Fault::KillNode || rng.random_ratio(1, 3);
        schedule.push(Step { fault, victim, restart });
        failovers += usize::from(fault != Fault::KillNode);
    }
    run_schedule(&schedule, rng).await
}

/// Injects the faults while three payers pay, and then checks the ledgers.
async fn run_schedule(schedule: &[Step], mut rng: Xoshiro256PlusPlus) -> Result<()> {
    let _machine = machine::shared();
    let victims = Vec::from_iter(schedule.iter().map(|step| step.victim));
    let mut network = launch(&victims).await?;
    let a_to_b = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let a_to_c = Payer {
        recipient: network.node("PartyC").name.clone(),
        prefix: "PartyA to PartyC",
        ..a_to_b.clone()
    };
    let b_to_a = Payer::new(&network, "PartyB", "PartyA", COINS).await?;
    let payers = [a_to_b, a_to_c, b_to_a];
    let loads = payers.clone().map(|payer| Load::tolerant(payer, IN_FLIGHT, payment_interval()));

    for step in schedule {
        println!("{step:?}");
        let injected = inject(network.node(step.victim), *step, &loads, &mut rng).await;
        injected.with_context(|| format!("{step:?}"))?;
    }

    let mut settled = Vec::new();
    for load in loads {
        settled.push(load.stop().await?);
    }
    let payments: Vec<_> = payers.iter().zip(settled.iter().map(Vec::as_slice)).collect();
    let count: usize = settled.iter().map(Vec::len).sum();
    println!("{count} payments completed during {} faults", schedule.len());
    audit_after_losses(&network, &payments).await?;
    network.finish().await
}

/// Injects one fault, repairs its effects, and waits until payments succeed again.
async fn inject(
    node: &mut LocalNode,
    Step { fault, restart, .. }: Step,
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
async fn payments_survive_promotion_of_synchronous_replicas() -> Result<()> {
    let _machine = machine::shared();
    promote_replicas(&["Notary", "PartyA"], payment_interval()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn payments_resume_promptly_on_synchronous_replica() -> Result<()> {
    let _machine = machine::exclusive();
    let pauses = promote_replicas(&REPLICATED, Duration::from_millis(100)).await?;
    ensure!(pauses.iter().all(|pause| *pause <= RESUME_LIMIT), "{pauses:?}");
    Ok(())
}

/// Kills the primary of each victim during payments, and promotes its synchronous replica. No
/// payment may fail, and no node may exit. Returns how long payments took to resume each time.
async fn promote_replicas(victims: &[&str], interval: Duration) -> Result<Vec<Duration>> {
    let mut network = launch(victims).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let load = Load::at_rate(payer.clone(), IN_FLIGHT, interval);
    let mut pauses = Vec::new();
    for victim in victims {
        load.wait_for_payments(3).await?;
        block_in_place(|| network.node(victim).fail_over_database())?;
        let promoted_at = Instant::now();
        load.wait_for_payments(IN_FLIGHT as u64 + 1).await?;
        let elapsed = promoted_at.elapsed();
        println!("{victim}: payments resumed after {}", millis(elapsed));
        pauses.push(elapsed);
    }
    let settled = load.stop().await?;
    for node in &mut network.nodes {
        ensure!(node.is_running()?, "{} has exited", node.label);
    }
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await?;
    Ok(pauses)
}
