//! Three nodes are killed with `kill -9` and restarted at random times during payments. No payment
//! may be lost or duplicated.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::Result;
use quorate_devtools::local_network::{Engine, NodeSpec};
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use crate::faults::support::consistency::audit;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{choose_victim, millis};

/// Range of the delay between two kills.
const KILL_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(150)..=Duration::from_millis(900);
/// Range of the delay before a killed node is restarted.
const DOWNTIME: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn payments_survive_kills_on_sqlite() -> Result<()> {
    kills(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payments_survive_kills_on_sqlite`"]
async fn payments_survive_kills_on_postgres() -> Result<()> {
    kills(Engine::Postgres).await
}

/// Kills every node once. In the full tier, goes on killing random nodes until 1,000 payments have
/// settled.
async fn kills(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (payments, in_flight, coins) = tier::scale((0, 4, 8), (1_000, 12, 40));
    let nodes = ["Notary", "PartyA", "PartyB"];
    let mut network = Network::launch(engine, &nodes.map(NodeSpec::single)).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", coins).await?;

    let started = Instant::now();
    let load = Load::closed(payer.clone(), in_flight, u64::MAX);
    let mut kills = 0;
    while !load.is_finished() && (kills < nodes.len() || load.count() < payments) {
        if kills < nodes.len() {
            // Each node is killed once while payments flow. Later kills may also interrupt a
            // recovery.
            load.wait_for_payments(2).await?;
        } else {
            sleep(rng.random_range(KILL_INTERVAL)).await;
            load.wait_for_late_payments().await?;
        }
        let victim = network.node(nodes[choose_victim(&mut rng, kills, nodes.len())]);
        victim.kill()?;
        sleep(rng.random_range(DOWNTIME)).await;
        victim.start().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    let slowest = settled.iter().map(|payment| payment.elapsed).max();
    println!(
        "{} payments on {engine:?} in {}, under {kills} kills; the slowest took {}",
        settled.len(),
        millis(started.elapsed()),
        millis(slowest.unwrap_or_default()),
    );
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}
