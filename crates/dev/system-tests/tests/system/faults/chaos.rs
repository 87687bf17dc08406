//! Payments run while nodes and database primaries are killed, and synchronous and lagging replicas
//! are promoted. After each rollback, the test recovers the node as an operator would.
//!
//! A payment may fail during a rollback, but must not hang. In the end the ledgers pass the same
//! checks as without a rollback, and no client id has paid twice.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec};
use quorate_testkit::poll::until;
use quorate_testkit::postgres::ReplicationMode::{Asynchronous, Synchronous};
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::command::CommandOutput;
use crate::faults::support::consistency::{NodeDatabase, audit, audit_after_losses};
use crate::faults::support::millis;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer, Settled, issue_coin};

static REPLICATED: [&str; 3] = ["Notary", "PartyA", "PartyB"];
/// The nodes that are lost together, in the order of their recovery. The notary has one worker, so
/// a site with the notary and a payer would hold the only copies of that payer's merges.
const SITES: [&[&str]; 3] = [&["PartyA", "PartyB"], &["PartyB", "PartyA"], &["PartyC", "Notary"]];
/// The smallest number of states that a payment merges.
const DUST_STATES: i64 = 16;
/// The amount of a payment that is large enough to merge the dust, in minor units.
const MERGING_QUANTITY: i64 = 5_000;
/// Only some payments search for dust, and those of the loads may be too small to merge it.
const MAX_MERGING_PAYMENTS: u64 = 200;
const COINS: usize = 12;
const IN_FLIGHT: usize = 3;
/// The number of payments that each load starts after a wait, before it pauses. They take at least a
/// second, so the next fault begins while they run. The pause bounds the ledger, all of which a
/// notary's recovery reads, however long a busy machine takes to copy the databases.
const PAYMENTS_AFTER_WAIT: u64 = 10;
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
    /// Like [`Self::RollBack`], and the nodes also lose their high-water marks. They are recovered
    /// before they start again.
    LoseSite,
}

/// One fault of a schedule.
#[derive(Debug, Clone, Copy)]
struct Step {
    fault: Fault,
    victims: &'static [&'static str],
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
        Step { fault: Fault::RollBack, victims: &["PartyA"], restart: false },
        Step { fault: Fault::RollBack, victims: &["Notary"], restart: true },
    ];
    run_schedule(&schedule, tier::rng()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ledgers_survive_loss_of_site_with_payer_and_recipient() -> Result<()> {
    let step = Step { fault: Fault::LoseSite, victims: SITES[0], restart: true };
    run_schedule(&[step], tier::rng()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `ledgers_survive_loss_of_site_with_payer_and_recipient`"]
async fn ledgers_survive_loss_of_site_with_notary_and_recipient() -> Result<()> {
    let step = Step { fault: Fault::LoseSite, victims: SITES[2], restart: true };
    run_schedule(&[step], tier::rng()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs 30 database failovers"]
async fn ledgers_survive_database_failovers() -> Result<()> {
    let mut rng = tier::rng();
    let mut schedule = Vec::new();
    let mut failovers = 0;
    while failovers < tier::scale(4, 30) {
        let fault = match rng.random_range(0..6) {
            0 => Fault::KillNode,
            1 | 2 => Fault::FailOver,
            3 | 4 => Fault::RollBack,
            _ => Fault::LoseSite,
        };
        let victims = match fault {
            Fault::LoseSite => SITES[rng.random_range(0..SITES.len())],
            _ => std::slice::from_ref(&REPLICATED[rng.random_range(0..REPLICATED.len())]),
        };
        let restart = matches!(fault, Fault::KillNode | Fault::LoseSite) || rng.random_ratio(1, 3);
        schedule.push(Step { fault, victims, restart });
        if fault != Fault::KillNode {
            failovers += victims.len();
        }
    }
    run_schedule(&schedule, rng).await
}

/// Injects the faults while the parties pay each other and themselves, and then checks the ledgers.
async fn run_schedule(schedule: &[Step], mut rng: Xoshiro256PlusPlus) -> Result<()> {
    let _machine = machine::shared();
    let victims = Vec::from_iter(schedule.iter().flat_map(|step| step.victims).copied());
    let mut network = launch(&victims).await?;
    let a_to_b = Payer::new(&network, "PartyA", "PartyB", COINS).await?;
    let a_to_a = a_to_b.paying(&network.node("PartyA").name, "PartyA to itself");
    let a_to_c = a_to_b.paying(&network.node("PartyC").name, "PartyA to PartyC");
    let b_to_a = Payer::new(&network, "PartyB", "PartyA", COINS).await?;
    let payers = [a_to_b, a_to_a, a_to_c, b_to_a];
    let loads = payers.clone().map(|payer| Load::tolerant(payer, IN_FLIGHT, payment_interval()));

    let mut results = Vec::new();
    for (round, step) in schedule.iter().enumerate() {
        println!("{step:?}");
        let loses_commits = matches!(step.fault, Fault::RollBack | Fault::LoseSite);
        if loses_commits {
            for victim in step.victims {
                let node = network.node(victim);
                block_in_place(|| node.rebuild_replica(Asynchronous))?;
                let (_, replica) = node.servers()?;
                replica.cut_replication();
                if let Some(payer) = payers.iter().find(|payer| payer.organisation == *victim) {
                    results.push(merge_dust(node, payer, round).await?);
                }
            }
        }
        wait_for_payments(&loads).await?;
        sleep(Duration::from_millis(rng.random_range(0..500))).await;
        if loses_commits {
            payers.iter().for_each(Payer::suspend_timeouts);
        }
        inject(&mut network, *step).await.with_context(|| format!("{step:?}"))?;
        if loses_commits {
            payers.iter().for_each(Payer::restart_timeouts);
        }
        wait_for_payments(&loads).await?;
        if loses_commits && step.victims.contains(&"Notary") && round + 1 < schedule.len() {
            for payer in ["PartyA", "PartyB"] {
                wait_for_repair(network.node(payer)).await;
            }
        }
    }

    let mut in_doubt = Vec::new();
    for (payer, load) in payers.into_iter().zip(loads) {
        let (settled, unknown) = load.stop_tolerant().await?;
        results.push((payer, settled));
        in_doubt.extend(unknown);
    }
    let payments = Vec::from_iter(results.iter().map(|(payer, paid)| (payer, paid.as_slice())));
    let count: usize = payments.iter().map(|(_, settled)| settled.len()).sum();
    println!("{count} payments completed during {} faults", schedule.len());
    audit_after_losses(&network, &payments, &in_doubt).await?;
    network.finish().await
}

/// Makes a node issue dust, and pay itself until it has merged the dust. No other member takes part
/// in these transactions. Returns them in the form that the audit needs.
async fn merge_dust(
    node: &LocalNode,
    payer: &Payer,
    round: usize,
) -> Result<(Payer, Vec<Settled>)> {
    let prefix: &str = format!("merging {round}:").leak();
    let payer = Payer { issued: DUST_STATES, ..payer.paying(&node.name, prefix) };
    let issue = |number| issue_coin(&payer.client, format!("dust {round}: {number}"), 1);
    let dust = try_join_all((0..DUST_STATES).map(issue)).await?;
    let mut database = NodeDatabase::open(&node.database).await?;
    let mut settled = Vec::new();
    for number in 0..MAX_MERGING_PAYMENTS {
        settled.push(payer.pay(number, MERGING_QUANTITY).await?);
        if database.has_consumed_output(&dust).await? {
            return Ok((payer, settled));
        }
    }
    bail!("{} has not merged its dust", node.label)
}

/// Injects one fault and repairs its effects.
async fn inject(network: &mut Network, Step { fault, victims, restart }: Step) -> Result<()> {
    if restart {
        victims.iter().try_for_each(|victim| network.node(victim).kill())?;
    }
    for victim in victims {
        let node = network.node(victim);
        if fault != Fault::KillNode {
            block_in_place(|| node.fail_over_database())?;
        }
        if fault == Fault::LoseSite {
            fs::remove_file(node.directory.join("high-water-mark"))?;
            let is_last = victims.last() == Some(victim);
            block_in_place(|| if is_last { recover(node) } else { recover_partly(node) })?;
        }
        if restart {
            node.spawn()?;
        }
        if fault == Fault::RollBack {
            node.wait_for_quarantine().await?;
            block_in_place(|| recover(node))?;
        }
        node.wait_until_active().await?;
    }
    if fault != Fault::KillNode {
        for victim in victims {
            block_in_place(|| network.node(victim).rebuild_replica(Synchronous))?;
        }
    }
    Ok(())
}

/// Runs a recovery, which must be complete.
fn recover(node: &LocalNode) -> Result<()> {
    let report = match node.organisation {
        "Notary" => node.run_notary(&["recover"]).and_then(|_| node.run_notary(&["resume"])),
        _ => node.run(&["recover"]),
    };
    println!("{}", report?);
    Ok(())
}

/// Recovers a member while another node of its site is down. The recovery must report that, and
/// still lose nothing.
fn recover_partly(node: &LocalNode) -> Result<()> {
    let output = CommandOutput::from(node.command(&["recover"]).output()?);
    let report = output.text();
    println!("{report}");
    ensure!(output.code == 3 && report.contains("DID NOT RESPOND"), "{report}");
    let losses = ["LOST", "HELD", "could not be recorded"];
    ensure!(!losses.iter().any(|loss| report.contains(loss)), "{report}");
    Ok(())
}

/// Waits until a member has replaced its lost deposits, which ends the recovery of a notary.
async fn wait_for_repair(node: &LocalNode) {
    until("the deposits are repaired", async || {
        let output = block_in_place(|| node.command(&["recover", "--dry-run"]).output());
        let output = CommandOutput::from(output.expect("the program runs"));
        let report = output.text();
        report.contains("Deposits with the notary")
            && !["NOT READ", "NOT REPAIRED"].iter().any(|problem| report.contains(problem))
    })
    .await;
}

/// Waits until each load has completed a payment that it started after this call. The loads then
/// pause after [`PAYMENTS_AFTER_WAIT`].
async fn wait_for_payments(loads: &[Load]) -> Result<()> {
    loads.iter().for_each(Load::resume);
    try_join_all(loads.iter().map(|load| load.wait_for_payments(IN_FLIGHT as u64 + 1))).await?;
    loads.iter().for_each(|load| load.pause_after(PAYMENTS_AFTER_WAIT));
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
