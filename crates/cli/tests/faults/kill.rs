//! `kill -9` of any of three processes at random moments during many payments. Whoever was killed is started again, and
//! in the end nothing is lost and nothing is doubled.

use std::time::Duration;

use anyhow::Result;
use tokio::time::{Instant, sleep};

use quorate_testkit::{machine, tier};

use crate::support::network::{Engine, Network, NodePlan};
use crate::support::payments::{Load, Payer, issue};
use crate::support::{Chance, books, millis};

/// What each coin is worth, in minor units.
const EACH: i64 = 1_000_000;
/// Pause between two kills.
const PAUSES: (Duration, Duration) = (Duration::from_millis(150), Duration::from_millis(900));
/// How long the killed one stays dead.
const DEATHS: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(300));

#[tokio::test(flavor = "multi_thread")]
async fn kills_during_payments_lose_and_double_nothing_on_sqlite() -> Result<()> {
    kills(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_during_payments_lose_and_double_nothing_on_postgres() -> Result<()> {
    kills(Engine::Postgres).await
}

/// Kills every node once. In the full tier, goes on killing random nodes until 1,000 payments have settled.
async fn kills(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut chance = Chance::seeded();
    let (payments, under_way, coins) = tier::scale((0, 4, 8), (1_000, 12, 40));
    let nodes = ["Notary", "PartyA", "PartyB"];
    let mut network = Network::make(engine, &nodes.map(NodePlan::single)).await?;
    network.start().await?;
    let payer = Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    };
    issue(&payer.client, coins, EACH).await?;

    let began = Instant::now();
    let load = Load::closed(payer.clone(), under_way, u64::MAX);
    let mut kills = 0;
    while !load.is_over() && (kills < nodes.len() || load.count() < payments) {
        if kills < nodes.len() {
            // Each node is killed once while payments flow. Later kills may also interrupt a recovery.
            load.progress(2).await?;
        } else {
            sleep(chance.between(PAUSES.0, PAUSES.1)).await;
        }
        let victim = network.machine(nodes[chance.victim(kills, nodes.len())]);
        victim.kill()?;
        sleep(chance.between(DEATHS.0, DEATHS.1)).await;
        victim.spawn()?;
        victim.serving().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    println!(
        "{} payments on {engine:?} in {}, under {kills} kills; the slowest took {}",
        settled.len(),
        millis(began.elapsed()),
        millis(
            settled
                .iter()
                .map(|payment| payment.took)
                .max()
                .unwrap_or_default()
        ),
    );
    payer.ask_again(&settled).await?;
    let rest = books::at_rest(&network).await?;
    println!("at rest {} later", millis(rest));
    let issued = [("PartyA", coins as i64 * EACH)];
    books::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
    network.finish().await
}
