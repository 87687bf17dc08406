//! A notary with several workers. Payments continue when any worker is killed, and no state is
//! double-spent.

use std::time::Duration;

use anyhow::{Result, ensure};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use quorate_testkit::{machine, tier};

use crate::faults::support::network::{Engine, Network, NodePlan};
use crate::faults::support::payments::{Load, Payer, issue};
use crate::faults::support::{TIMEOUT, choose_victim, ledger_dump, millis, until};

/// What each coin is worth, in minor units.
const COIN_VALUE: i64 = 1_000_000;
/// Ranges of the delay between two kills and of a killed worker's downtime. The downtime is long
/// enough to force a failover.
const KILL_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(300), Duration::from_millis(1_200));
const DOWNTIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(2_500));
/// Shortens the default flow timeout of 30 seconds.
const SHORT_FLOW_TIMEOUT: &str = "flowTimeout { timeout = 1 s, maxRestartCount = 2 }\n";

fn plan() -> [NodePlan; 4] {
    [
        NodePlan::worker("Worker1"),
        NodePlan::worker("Worker2"),
        NodePlan::single("PartyA").with_config(SHORT_FLOW_TIMEOUT),
        NodePlan::single("PartyB").with_config(SHORT_FLOW_TIMEOUT),
    ]
}

fn payer(network: &mut Network) -> Result<Payer> {
    Ok(Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    })
}

/// Payments continue on the remaining worker while one worker is down.
#[tokio::test(flavor = "multi_thread")]
async fn payments_continue_with_remaining_worker() -> Result<()> {
    let _machine = machine::shared();
    let (payments, in_flight, coins) = tier::scale((6, 3, 6), (20, 8, 20));
    let workers = ["Worker1", "Worker2"];
    for dead in workers.into_iter().take(tier::scale(1, 2)) {
        let mut network = Network::new(Engine::Sqlite, &plan()).await?;
        network.start().await?;
        let payer = payer(&mut network)?;
        issue(&payer.client, coins, COIN_VALUE).await?;
        let load = Load::closed(payer.clone(), in_flight, u64::MAX);
        load.wait_for_payments(tier::scale(1, payments)).await?;
        for worker in workers {
            until(&format!("a commit by {worker}"), TIMEOUT, async || {
                let (_, metrics) = network.machine(worker).get("/metrics").await?;
                let commits = metrics
                    .lines()
                    .find_map(|line| line.strip_prefix("quorate_notary_commits_total "));
                Ok(match commits {
                    None | Some("0") => Err(format!("{commits:?}")),
                    Some(_) => Ok(()),
                })
            })
            .await?;
        }
        let mut settled = load.stop().await?;
        network.machine(dead).kill()?;
        let started = Instant::now();
        let payer = Payer {
            prefix: "after",
            ..payer
        };
        settled.extend(
            Load::closed(payer.clone(), in_flight, payments)
                .join()
                .await?,
        );
        println!(
            "{payments} payments without {dead} in {}",
            millis(started.elapsed())
        );
        // The restarted worker processes its queued requests, which must change nothing.
        network.machine(dead).spawn()?;
        network.machine(dead).wait_until_active().await?;
        ledger_dump::wait_until_idle(&network).await?;
        let issued = [("PartyA", coins as i64 * COIN_VALUE)];
        ledger_dump::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
        // An operator can list the spent states on any worker.
        let spent = network.machine(dead).run(&[
            "database",
            "--mode",
            "JPA_NOTARY",
            "spent-states",
            "--json",
            "-b",
        ])?;
        let states = spent
            .lines()
            .filter(|line| line.contains("consumedBy"))
            .count();
        ensure!(
            states >= settled.len(),
            "{states} states are spent: {spent}"
        );
        network.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn payments_survive_worker_kills_on_postgres() -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (payments, in_flight, coins) = tier::scale((0, 3, 6), (100, 8, 20));
    let mut network = Network::new(Engine::Postgres, &plan()).await?;
    network.start().await?;
    let payer = payer(&mut network)?;
    issue(&payer.client, coins, COIN_VALUE).await?;
    let load = Load::closed(payer.clone(), in_flight, u64::MAX);
    let mut kills = 0;
    while !load.is_finished() && (kills < 2 || load.count() < payments) {
        if kills < 2 {
            // Each worker is killed once while payments flow. Later kills may also interrupt a
            // recovery.
            load.wait_for_payments(2).await?;
        } else {
            sleep(rng.random_range(KILL_INTERVAL.0..=KILL_INTERVAL.1)).await;
        }
        // Kill only one worker at a time, so that the notary stays available.
        let victim = network.machine(["Worker1", "Worker2"][choose_victim(&mut rng, kills, 2)]);
        victim.kill()?;
        if kills < 2 {
            // At least one of these payments starts and ends without the victim.
            load.wait_for_payments(in_flight as u64 + 1).await?;
        } else {
            sleep(rng.random_range(DOWNTIME.0..=DOWNTIME.1)).await;
        }
        victim.spawn()?;
        victim.wait_until_active().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    println!("{} payments under {kills} kills of workers", settled.len());
    payer.verify_results(&settled).await?;
    ledger_dump::wait_until_idle(&network).await?;
    let issued = [("PartyA", coins as i64 * COIN_VALUE)];
    ledger_dump::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
    network.finish().await
}

/// A worker that does not share the notary's database must fail to start.
#[tokio::test(flavor = "multi_thread")]
async fn worker_without_shared_database_fails_to_start() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &plan()).await?;
    let worker = network.machine("Worker2");
    let text = worker.configuration.clone();
    let start = text.find("jpa {").expect("a worker's configuration");
    let alone = format!("{} }}\n", &text[..start].trim_end().trim_end_matches(','));
    worker.configure(&alone)?;
    worker.spawn()?;
    let status = worker.wait_for_exit().await?;
    ensure!(!status.success());
    let output = worker.tail();
    for word in ["Worker1", "notary.jpa.dataSourceProperties"] {
        ensure!(
            output.contains(word),
            "the output does not contain {word}: {output}"
        );
    }
    network.finish().await
}
