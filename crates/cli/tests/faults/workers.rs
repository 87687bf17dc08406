//! A notary of several workers: whichever of them dies, payments go on, and no state is spent twice.

use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use quorate_testkit::{machine, tier};

use crate::support::network::{Engine, Network, NodePlan};
use crate::support::payments::{Load, Payer, issue};
use crate::support::{Chance, PATIENCE, books, millis, until};

/// What each coin is worth, in minor units.
const EACH: i64 = 1_000_000;
/// Pause between two kills, and how long the killed one stays dead: long enough that others have to help.
const PAUSES: (Duration, Duration) = (Duration::from_millis(300), Duration::from_millis(1_200));
const DEATHS: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(2_500));
/// Nobody waits half a minute in a test.
const IMPATIENT: &str = "flowTimeout { timeout = 1 s, maxRestartCount = 2 }\n";

fn plan() -> [NodePlan; 4] {
    [
        NodePlan::worker("Worker1"),
        NodePlan::worker("Worker2"),
        NodePlan::single("PartyA").with(IMPATIENT),
        NodePlan::single("PartyB").with(IMPATIENT),
    ]
}

fn payer(network: &mut Network) -> Result<Payer> {
    Ok(Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    })
}

/// One worker is killed and never comes back; then the other one is started again in its place.
#[tokio::test(flavor = "multi_thread")]
async fn payments_go_on_with_the_worker_that_is_left() -> Result<()> {
    let _machine = machine::shared();
    let (payments, under_way, coins) = tier::scale((6, 3, 6), (20, 8, 20));
    let workers = ["Worker1", "Worker2"];
    for dead in workers.into_iter().take(tier::scale(1, 2)) {
        let mut network = Network::make(Engine::Sqlite, &plan()).await?;
        network.start().await?;
        let payer = payer(&mut network)?;
        issue(&payer.client, coins, EACH).await?;
        let load = Load::closed(payer.clone(), under_way, u64::MAX);
        load.progress(tier::scale(1, payments)).await?;
        for worker in workers {
            until(&format!("a commit by {worker}"), PATIENCE, async || {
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
        let began = Instant::now();
        let payer = Payer {
            prefix: "after",
            ..payer
        };
        settled.extend(
            Load::closed(payer.clone(), under_way, payments)
                .all()
                .await?,
        );
        println!(
            "{payments} payments without {dead} in {}",
            millis(began.elapsed())
        );
        // What was asked of the dead one is answered when it is back, and changes nothing.
        network.machine(dead).spawn()?;
        network.machine(dead).serving().await?;
        books::at_rest(&network).await?;
        let issued = [("PartyA", coins as i64 * EACH)];
        books::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
        // Whoever has to answer for it reads it out on any worker's machine.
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
async fn kills_of_workers_lose_and_double_nothing_on_postgres() -> Result<()> {
    let _machine = machine::shared();
    let mut chance = Chance::seeded();
    let (payments, under_way, coins) = tier::scale((0, 3, 6), (100, 8, 20));
    let mut network = Network::make(Engine::Postgres, &plan()).await?;
    network.start().await?;
    let payer = payer(&mut network)?;
    issue(&payer.client, coins, EACH).await?;
    let load = Load::closed(payer.clone(), under_way, u64::MAX);
    let mut kills = 0;
    while !load.is_over() && (kills < 2 || load.count() < payments) {
        if kills < 2 {
            // Each worker is killed once while payments flow. Later kills may also interrupt a recovery.
            load.progress(2).await?;
        } else {
            sleep(chance.between(PAUSES.0, PAUSES.1)).await;
        }
        // Never both: one of two is what they are there for.
        let victim = network.machine(["Worker1", "Worker2"][chance.victim(kills, 2)]);
        victim.kill()?;
        if kills < 2 {
            // At least one of these payments starts and ends without the victim.
            load.progress(under_way as u64 + 1).await?;
        } else {
            sleep(chance.between(DEATHS.0, DEATHS.1)).await;
        }
        victim.spawn()?;
        victim.serving().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    println!("{} payments under {kills} kills of workers", settled.len());
    payer.ask_again(&settled).await?;
    books::at_rest(&network).await?;
    let issued = [("PartyA", coins as i64 * EACH)];
    books::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
    network.finish().await
}

/// Two nodes that claim one notary and share no database do not get to serve.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_without_the_shared_database_does_not_serve() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::make(Engine::Sqlite, &plan()).await?;
    let worker = network.machine("Worker2");
    let text = worker.configuration.clone();
    let start = text.find("jpa {").expect("a worker's configuration");
    let alone = format!("{} }}\n", &text[..start].trim_end().trim_end_matches(','));
    worker.configure(&alone)?;
    worker.spawn()?;
    let status = worker.ended().await?;
    ensure!(!status.success());
    let said = worker.tail();
    for word in ["Worker1", "notary.jpa.dataSourceProperties"] {
        ensure!(said.contains(word), "it does not say {word}: {said}");
    }
    network.finish().await
}
