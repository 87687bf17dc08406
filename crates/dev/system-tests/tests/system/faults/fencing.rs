//! Fencing. The active instance is suspended (SIGSTOP) inside or between database transactions, and
//! resumed after the standby has taken over. It must not delay the takeover or commit anything, and
//! it must exit or become a standby as configured.
//!
//! In the full tier the standby waits for the lease to expire. In the default tier it is promoted
//! by force, so the former holder resumes before any timeout has expired and the database must
//! reject its writes.

use std::ops::RangeInclusive;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec, failover_client_options};
use quorate_rpc::Client;
use quorate_testkit::poll::within;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL, TAKEOVER_LIMIT, with_peers};
use crate::faults::support::payments::{Load, Payer};
use crate::faults::support::{TIMEOUT, millis};

/// How long payments run before the instance is suspended, in the full tier.
const LOAD_DURATION: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_millis(500);
/// Maximum number of attempts to suspend the instance at the required point.
const ATTEMPTS: usize = 500;

#[tokio::test(flavor = "multi_thread")]
async fn suspended_holder_is_fenced_on_sqlite() -> Result<()> {
    check_fencing(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
async fn suspended_holder_is_fenced_on_postgres() -> Result<()> {
    check_fencing(Engine::Postgres).await
}

async fn check_fencing(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut rng = tier::rng();
    let (in_flight, coins) = tier::scale((3, 6), (8, 30));
    let mut node = NodeSpec::hot_cold("PartyB", &["whenLost = EXIT", "whenLost = STANDBY"]);
    if tier::is_full() {
        node.wait_interval = SHORT_WAIT_INTERVAL;
    }
    let mut network = Network::launch_with_separate_commits(engine, &with_peers(node)).await?;
    let client = Client::new(failover_client_options(&network.rpc_ports("PartyB")))?;
    let payer = Payer::with_client(client, &network, "PartyB", "PartyA", coins).await?;
    let load = Load::closed(payer.clone(), in_flight, u64::MAX);

    let mut takeovers = Vec::new();
    // The two instances take turns. The full tier suspends each of them at both points.
    let rounds = tier::scale(2, 4);
    for round in 0..rounds {
        let in_transaction = round < rounds / 2;
        takeovers.push(suspend_and_resume(&mut network, &load, &mut rng, in_transaction).await?);
    }
    takeovers.sort_unstable();
    let settled = load.stop().await?;
    println!(
        "{rounds} takeovers from stopped nodes on {engine:?}: {} to {}; {} payments meanwhile",
        millis(takeovers[0]),
        millis(takeovers[takeovers.len() - 1]),
        settled.len()
    );
    audit(&network, &[(&payer, &settled)]).await?;
    network.finish().await
}

/// Suspends the active instance and resumes it after the standby has taken over. Returns the
/// takeover time.
async fn suspend_and_resume(
    network: &mut Network,
    load: &Load,
    rng: &mut Xoshiro256PlusPlus,
    in_transaction: bool,
) -> Result<Duration> {
    let (hot, cold) = match network.node("PartyB-1").role().await.as_str() {
        "active" => ("PartyB-1", "PartyB-2"),
        _ => ("PartyB-2", "PartyB-1"),
    };
    let timing = describe_timing(in_transaction);
    load.wait_for_payments(1).await?;
    if tier::is_full() {
        sleep(rng.random_range(LOAD_DURATION)).await;
    }

    let mut database = NodeDatabase::open(&network.node(hot).database).await?;
    let generation = database.generation().await?;
    suspend(network, hot, &mut database, rng, in_transaction).await?;
    let stopped = Instant::now();
    if !tier::is_full() {
        network.node(cold).run(&["promote", "--force"])?;
    }
    network.node(cold).wait_until_active().await?;
    let elapsed = stopped.elapsed();
    ensure!(
        elapsed <= SHORT_WAIT_INTERVAL + TAKEOVER_LIMIT,
        "{cold} took over from {hot}, stopped {timing}, after {elapsed:?}"
    );
    let before = written_under(&mut database, generation).await?;

    let node = network.node(hot);
    node.signal(Signal::CONT)?;
    let continued = Instant::now();
    let exits = node.configuration.contains("whenLost = EXIT");
    within(TIMEOUT, "the former holder steps down", async || {
        let role = node.role().await;
        !node.is_running().unwrap() || (!exits && role == "standby")
    })
    .await?;
    let mut outcome = "stood by";
    if !node.is_running()? {
        let status = node.wait_for_exit().await?;
        ensure!(!status.success(), "{hot} has lost its lease and ended with {status}");
        // On SQLite the new holder kills the former one if it has the file locked.
        let survived = status.signal() != Some(Signal::KILL.as_raw());
        if survived {
            ensure!(exits, "{hot} exited with {status} instead of becoming a standby");
            let last = node.log().lines().last().unwrap_or_default().to_owned();
            let why = ["taken over", "has passed from generation", "could not be renewed"];
            ensure!(
                why.iter().any(|why| last.contains(why)),
                "the last log line of {hot} does not explain its exit: {last}"
            );
        }
        outcome = if survived { "ended" } else { "had been ended" };
        node.spawn()?;
    }
    println!(
        "{hot} stopped {timing}: {cold} serves after {}; {hot} {outcome} {} after SIGCONT",
        millis(elapsed),
        millis(continued.elapsed())
    );
    node.wait_for_role("standby").await?;
    load.wait_for_payments(tier::scale(2, 5)).await?;
    // Later generations may have overwritten some of these rows.
    let after = written_under(&mut database, generation).await?;
    ensure!(
        after.0 <= before.0 && after.1 <= before.1,
        "row count and last write time of generation {generation} grew from {before:?} to \
         {after:?} after the takeover"
    );
    database.check_single_writer().await?;
    Ok(elapsed)
}

/// Returns the number of rows last written under `generation`, and the time of the latest write.
async fn written_under(database: &mut NodeDatabase, generation: i64) -> Result<(i64, i64)> {
    let writes = database.writes().await?;
    let (rows, _, last) = writes.get(&generation).copied().unwrap_or_default();
    Ok((rows, last))
}

fn describe_timing(in_transaction: bool) -> &'static str {
    if in_transaction { "inside a transaction" } else { "between transactions" }
}

/// Suspends an instance while it has uncommitted writes if `in_transaction` is set, and otherwise
/// while it has none.
async fn suspend(
    network: &mut Network,
    hot: &str,
    database: &mut NodeDatabase,
    rng: &mut Xoshiro256PlusPlus,
    in_transaction: bool,
) -> Result<()> {
    let node = network.node(hot);
    for _ in 0..ATTEMPTS {
        node.signal(Signal::STOP)?;
        // Let the server process statements that were already sent.
        sleep(Duration::from_millis(5)).await;
        if database.has_open_write().await? == in_transaction {
            return Ok(());
        }
        node.signal(Signal::CONT)?;
        sleep(rng.random_range(Duration::from_millis(1)..=Duration::from_millis(20))).await;
    }
    let timing = describe_timing(in_transaction);
    bail!("{hot} was never stopped {timing}")
}
