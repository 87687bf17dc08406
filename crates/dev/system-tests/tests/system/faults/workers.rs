//! A notary with several workers. Payments continue when any worker is killed, and no state is
//! double-spent.

use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Result, ensure};
use quorate_devtools::local_network::{Engine, Mode, NodeSpec, Role};
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::faults::firewall::{EXTERNAL_BRIDGE, Firewall};
use crate::faults::support::consistency::audit;
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, choose_victim, ensure_contains, millis};

/// Ranges of the delay between two kills and of a killed worker's downtime. The downtime is long
/// enough to force a failover.
const KILL_INTERVAL: RangeInclusive<Duration> =
    Duration::from_millis(300)..=Duration::from_millis(1_200);
const DOWNTIME: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(2_500);
/// Shortens the default flow timeout of 30 seconds.
const SHORT_FLOW_TIMEOUT: &str = "flowTimeout { timeout = 1 s, maxRestartCount = 2 }";

fn plan() -> [NodeSpec; 4] {
    let worker = |name| NodeSpec { role: Role::NotaryWorker, ..NodeSpec::single(name) };
    let party = |name| NodeSpec::single(name).with_config(SHORT_FLOW_TIMEOUT);
    [worker("Worker1"), worker("Worker2"), party("PartyA"), party("PartyB")]
}

/// Payments continue on the remaining worker while one worker is down.
#[tokio::test(flavor = "multi_thread")]
async fn payments_continue_with_remaining_worker() -> Result<()> {
    let _machine = machine::shared();
    let (payments, in_flight, coins) = tier::scale((6, 3, 6), (20, 8, 20));
    let workers = ["Worker1", "Worker2"];
    for dead in workers.into_iter().take(tier::scale(1, 2)) {
        let mut network = Network::launch(Engine::Sqlite, &plan()).await?;
        let payer = Payer::new(&network, "PartyA", "PartyB", coins).await?;
        let load = Load::closed(payer.clone(), in_flight, u64::MAX);
        load.wait_for_payments(tier::scale(1, payments)).await?;
        for worker in workers {
            within(TIMEOUT, &format!("{worker} commits"), async || {
                let (_, metrics) = network.node(worker).get("/metrics").await.unwrap();
                let commits = metrics
                    .lines()
                    .find_map(|line| line.strip_prefix("quorate_notary_commits_total "));
                commits.is_some_and(|count| count != "0")
            })
            .await?;
        }
        let mut settled = load.stop().await?;
        network.node(dead).kill()?;
        let started = Instant::now();
        let payer = Payer { prefix: "after", ..payer };
        let load = Load::closed(payer.clone(), in_flight, payments);
        settled.extend(load.join().await?);
        let elapsed = millis(started.elapsed());
        println!("{payments} payments without {dead} in {elapsed}");
        // The restarted worker processes its queued requests, which must change nothing.
        network.node(dead).start().await?;
        audit(&network, &[(&payer, &settled)]).await?;
        // An operator can list the spent states on any worker.
        let list = ["--mode", "JPA_NOTARY", "spent-states", "--json"];
        let spent = network.node(dead).run_database(&list)?;
        let lines = spent.lines();
        let states = lines.filter(|line| line.contains("consumedBy")).count();
        ensure!(states >= settled.len(), "{states} states are spent: {spent}");
        network.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a longer variant of `payments_continue_with_remaining_worker`"]
async fn payments_survive_worker_kills_on_postgres() -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (payments, in_flight, coins) = tier::scale((0, 3, 6), (100, 8, 20));
    let mut network = Network::launch(Engine::Postgres, &plan()).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", coins).await?;
    let load = Load::closed(payer.clone(), in_flight, u64::MAX);
    let mut kills = 0;
    while !load.is_finished() && (kills < 2 || load.count() < payments) {
        if kills < 2 {
            // Each worker is killed once while payments flow. Later kills may also interrupt a
            // recovery.
            load.wait_for_payments(2).await?;
        } else {
            sleep(rng.random_range(KILL_INTERVAL)).await;
        }
        // Kill only one worker at a time, so that the notary stays available.
        let victim = network.node(["Worker1", "Worker2"][choose_victim(&mut rng, kills, 2)]);
        victim.kill()?;
        if kills < 2 {
            // At least one of these payments starts and ends without the victim.
            load.wait_for_payments(in_flight as u64 + 1).await?;
        } else {
            sleep(rng.random_range(DOWNTIME)).await;
        }
        victim.start().await?;
        kills += 1;
    }
    let settled = load.stop().await?;
    println!("{} payments under {kills} kills of workers", settled.len());
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}

/// PartyA runs hot-hot, and PartyB is behind a firewall. Their flow timeout never expires. Prints
/// the longest payment while a worker is frozen.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `payments_fail_over_from_silent_worker` with six processes"]
async fn payments_fail_over_from_frozen_workers() -> Result<()> {
    let _machine = machine::shared();
    let mut plan = plan();
    let port = free_port();
    let timeout = "flowTimeout.timeout = 1h";
    plan[2] = NodeSpec::in_mode("PartyA", Mode::HotHot, 2).with_config(timeout);
    let party_b = NodeSpec::single("PartyB").behind(&[port]);
    plan[3] = party_b.with_config(EXTERNAL_BRIDGE).with_config(timeout);
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let node = network.node("PartyB");
    let text = format!(
        "firewallMode = SenderReceiver, certificatesDirectory = \"{}/certificates\"\n\
         inboundConfig.listeningAddress = \"127.0.0.1:{port}\"\n\
         outboundConfig.artemisBrokerAddress = \"127.0.0.1:{}\"",
        node.directory.display(),
        node.ports.p2p,
    );
    let mut firewall = Firewall::configure(&network, "firewall", &text)?;
    firewall.spawn()?;
    firewall.ready().await?;
    let a = Payer::new(&network, "PartyA", "PartyB", 4).await?;
    let b = Payer::new(&network, "PartyB", "PartyA", 4).await?;
    let loads = [&a, &b].map(|payer| Load::at_rate(payer.clone(), 2, Duration::from_millis(100)));
    for worker in ["Worker1", "Worker2"] {
        for load in &loads {
            load.wait_for_payments(6).await?;
        }
        let before = loads.each_ref().map(Load::take_slowest);
        network.node(worker).signal(Signal::STOP)?;
        // Without failover, payments that wait for the frozen worker would soon occupy both slots.
        for load in &loads {
            load.wait_for_payments(20).await?;
        }
        let frozen = loads.each_ref().map(Load::take_slowest);
        println!("longest payments: {before:.2?} before and {frozen:.2?} with {worker} frozen");
        network.node(worker).signal(Signal::CONT)?;
    }
    let [load_a, load_b] = loads;
    let settled_a = load_a.stop().await?;
    let settled_b = load_b.stop().await?;
    audit(&network, &[(&a, &settled_a), (&b, &settled_b)]).await?;
    drop(firewall);
    network.finish().await
}

/// A worker that does not share the notary's database must fail to start.
#[tokio::test(flavor = "multi_thread")]
async fn worker_without_shared_database_fails_to_start() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &plan())?;
    let worker = network.node("Worker2");
    let text = worker.configuration.clone();
    let start = text.find("jpa {").expect("a worker's configuration");
    let alone = format!("{} }}\n", text[..start].trim_end().trim_end_matches(','));
    worker.configure(&alone)?;
    worker.spawn()?;
    let status = worker.wait_for_exit().await?;
    ensure!(!status.success());
    let output = worker.tail();
    ensure_contains(&output, &["Worker1", "notary.jpa.dataSourceProperties"])?;
    network.finish().await
}
