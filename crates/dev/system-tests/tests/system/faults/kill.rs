//! Three nodes are killed with `kill -9` and restarted at random times during payments. No payment
//! may be lost or duplicated.

use std::time::Duration;

use anyhow::Result;
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use quorate_testkit::{machine, tier};

use crate::faults::support::network::{Engine, Network, NodePlan};
use crate::faults::support::payments::{Load, Payer, issue};
use crate::faults::support::{choose_victim, ledger_dump, millis};

/// What each coin is worth, in minor units.
const COIN_VALUE: i64 = 1_000_000;
/// Range of the delay between two kills.
const KILL_INTERVAL: (Duration, Duration) =
    (Duration::from_millis(150), Duration::from_millis(900));
/// Range of the delay before a killed node is restarted.
const DOWNTIME: (Duration, Duration) = (Duration::ZERO, Duration::from_millis(300));

#[tokio::test(flavor = "multi_thread")]
async fn payments_survive_kills_on_sqlite() -> Result<()> {
    kills(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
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
    let mut network = Network::new(engine, &nodes.map(NodePlan::single)).await?;
    network.start().await?;
    let payer = Payer {
        client: network.client("PartyA")?,
        recipient: network.machine("PartyB").name.clone(),
        prefix: "payment",
    };
    issue(&payer.client, coins, COIN_VALUE).await?;

    let started = Instant::now();
    let load = Load::closed(payer.clone(), in_flight, u64::MAX);
    let mut kills = 0;
    while !load.is_finished() && (kills < nodes.len() || load.count() < payments) {
        if kills < nodes.len() {
            // Each node is killed once while payments flow. Later kills may also interrupt a
            // recovery.
            load.wait_for_payments(2).await?;
        } else {
            sleep(rng.random_range(KILL_INTERVAL.0..=KILL_INTERVAL.1)).await;
        }
        let victim = network.machine(nodes[choose_victim(&mut rng, kills, nodes.len())]);
        victim.kill()?;
        sleep(rng.random_range(DOWNTIME.0..=DOWNTIME.1)).await;
        victim.spawn()?;
        victim.wait_until_active().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    println!(
        "{} payments on {engine:?} in {}, under {kills} kills; the slowest took {}",
        settled.len(),
        millis(started.elapsed()),
        millis(
            settled
                .iter()
                .map(|payment| payment.elapsed)
                .max()
                .unwrap_or_default()
        ),
    );
    payer.verify_results(&settled).await?;
    let rest = ledger_dump::wait_until_idle(&network).await?;
    println!("idle {} later", millis(rest));
    let issued = [("PartyA", coins as i64 * COIN_VALUE)];
    ledger_dump::reconcile(&network, &issued, &[("PartyA", "PartyB", &settled)]).await?;
    network.finish().await
}
