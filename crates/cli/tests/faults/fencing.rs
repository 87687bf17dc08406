//! A hot node is stopped (SIGSTOP) at moments drawn from a seed, in the middle of an open database transaction and between
//! two of them; another instance takes over; the first one is continued. It has not delayed the takeover, nothing of it
//! commits, and it ends or stands by, as its configuration says.
//!
//! In the full tier the standby waits for the lease to expire. In the default tier it is promoted by force, so that the
//! former holder resumes without any timeout having expired and the database must reject its writes.

use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use quorate_testkit::{machine, tier};

use crate::support::books::{self, Books};
use crate::support::network::{Engine, Network, NodePlan, TAKEOVER, WAIT, run};
use crate::support::payments::{Load, Payer, issue};
use crate::support::{Chance, PATIENCE, millis, until};

/// Each of the two machines is stopped in each of the two ways.
const ROUNDS: usize = 4;
const EACH: i64 = 1_000_000;
/// How much work there is before the node is stopped, in the full tier.
const WORK: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));
/// How often a moment in the middle of a transaction is sought.
const ATTEMPTS: usize = 500;

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_node_that_was_stopped_writes_no_more_on_sqlite() -> Result<()> {
    stops(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hot_node_that_was_stopped_writes_no_more_on_postgres() -> Result<()> {
    stops(Engine::Postgres).await
}

async fn stops(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut chance = Chance::seeded();
    let (under_way, coins) = tier::scale((3, 6), (8, 30));
    let node = NodePlan::hot_cold("PartyB", &["whenLost = EXIT", "whenLost = STANDBY"]);
    let plan = [
        NodePlan::single("Notary"),
        NodePlan::single("PartyA"),
        tier::scale(node.clone(), node.with_short_lease()),
    ];
    let mut network = Network::make(engine, &plan).await?;
    network.start().await?;
    let payer = Payer {
        client: network.client_with_short_timeouts("PartyB")?,
        recipient: network.machine("PartyA").name.clone(),
        prefix: "payment",
    };
    issue(&payer.client, coins, EACH).await?;
    let load = Load::closed(payer.clone(), under_way, u64::MAX);

    let mut takeovers = Vec::new();
    for round in 0..ROUNDS {
        let amid = round < 2;
        takeovers.push(one_stop(&mut network, &load, &mut chance, amid).await?);
    }
    takeovers.sort_unstable();
    let settled = load.stop().await?;
    println!(
        "{ROUNDS} takeovers from stopped nodes on {engine:?}: {} to {}; {} payments meanwhile",
        millis(takeovers[0]),
        millis(takeovers[takeovers.len() - 1]),
        settled.len()
    );
    payer.ask_again(&settled).await?;
    books::at_rest(&network).await?;
    let issued = [("PartyB", coins as i64 * EACH)];
    books::reconcile(&network, &issued, &[("PartyB", "PartyA", &settled)]).await?;
    network.finish().await
}

/// Stops the hot one, and continues it when the other one serves; how long the takeover took.
async fn one_stop(
    network: &mut Network,
    load: &Load,
    chance: &mut Chance,
    amid: bool,
) -> Result<Duration> {
    let labels = ["PartyB/1", "PartyB/2"];
    let first = network.machine(labels[0]).role().await;
    let (hot, cold) = match first.as_deref() {
        Some("active") => (labels[0], labels[1]),
        _ => (labels[1], labels[0]),
    };
    load.progress(1).await?;
    if tier::is_full() {
        sleep(chance.between(WORK.0, WORK.1)).await;
    }

    let mut books = Books::open(&network.machine(hot).database).await?;
    let generation = books.generation().await?;
    stop(network, hot, &mut books, chance, amid).await?;
    let stopped = Instant::now();
    if !tier::is_full() {
        run(&mut network.machine(cold).command(&["promote", "--force"]))?;
    }
    network.machine(cold).serving().await?;
    let took = stopped.elapsed();
    ensure!(
        took <= WAIT + TAKEOVER,
        "{cold} took over from {hot}, stopped {}, after {took:?}",
        moment(amid)
    );
    let before = written_under(&mut books, generation).await?;

    let machine = network.machine(hot);
    machine.signal(Signal::CONT)?;
    let continued = Instant::now();
    let exits = machine.configuration.contains("whenLost = EXIT");
    until("the former holder steps down", PATIENCE, async || {
        let role = machine.role().await.unwrap_or_default();
        let done = !machine.is_running()? || (!exits && role == "standby");
        Ok(if done { Ok(()) } else { Err(role) })
    })
    .await?;
    if !machine.is_running()? {
        let status = machine.ended().await?;
        ensure!(
            !status.success(),
            "{hot} has lost its lease and ended with {status}"
        );
        // On SQLite the new holder kills the former one if it has the file locked.
        let survived = status.signal() != Some(Signal::KILL.as_raw());
        if survived {
            ensure!(exits, "{hot} ended with {status} instead of standing by");
            let last = machine.log().lines().last().unwrap_or_default().to_owned();
            let why = [
                "taken over",
                "has passed from generation",
                "could not be renewed",
                "has not run for",
            ];
            ensure!(
                why.iter().any(|why| last.contains(why)),
                "the last line in the log of {hot} does not say why it ended: {last}"
            );
        }
        println!(
            "{hot} stopped {}: {cold} serves after {}; {hot} {} {} after it was continued",
            moment(amid),
            millis(took),
            if survived { "ended" } else { "had been ended" },
            millis(continued.elapsed()),
        );
        machine.spawn()?;
    } else {
        println!(
            "{hot} stopped {}: {cold} serves after {}; {hot} stood by {} after it was continued",
            moment(amid),
            millis(took),
            millis(continued.elapsed()),
        );
    }
    machine.in_role("standby").await?;
    load.progress(tier::scale(2, 5)).await?;
    // Others may have written over some of these rows.
    let after = written_under(&mut books, generation).await?;
    ensure!(
        after.0 <= before.0 && after.1 <= before.1,
        "rows of generation {generation}, and the time of the last: {before:?} when it had ended, {after:?} later"
    );
    books.check_one_writer().await?;
    Ok(took)
}

/// How many rows were written last under a generation, and the time of the latest.
async fn written_under(books: &mut Books, generation: i64) -> Result<(i64, i64)> {
    let writes = books.writes().await?;
    Ok(writes
        .get(&generation)
        .map_or((0, 0), |(rows, _, last)| (*rows, *last)))
}

fn moment(amid: bool) -> &'static str {
    if amid {
        "amid a transaction"
    } else {
        "between transactions"
    }
}

/// Stops a machine: `amid` an open transaction that has written, or when it has none.
async fn stop(
    network: &mut Network,
    hot: &str,
    books: &mut Books,
    chance: &mut Chance,
    amid: bool,
) -> Result<()> {
    let machine = network.machine(hot);
    for _ in 0..ATTEMPTS {
        machine.signal(Signal::STOP)?;
        // What it has sent to the server is dealt with before the server is asked.
        sleep(Duration::from_millis(5)).await;
        let inside = books.is_somebody_writing().await?;
        if inside == amid {
            return Ok(());
        }
        machine.signal(Signal::CONT)?;
        sleep(chance.between(Duration::from_millis(1), Duration::from_millis(20))).await;
    }
    bail!("{hot} was never stopped {}", moment(amid))
}
