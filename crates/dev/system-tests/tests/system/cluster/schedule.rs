//! Injects a seeded random sequence of faults while clients submit.

use std::time::Duration;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::tier;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use crate::cluster::support::{Interruption, Load, Network, SETTINGS, check_load};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillLeader,
    KillFollower,
    /// Kills the largest minority, including the leader.
    KillMinority,
    PauseLeader,
    PauseFollower,
    /// Stalls all traffic to a minority, which may include the leader.
    Silence,
    /// Resets all connections to a minority.
    Cut,
    KillAll,
    /// Deletes the ledger, WAL and snapshots, then rejoins with the latest configuration block.
    Wipe,
    LoseLog,
    /// Keeps a follower down until the other orderers have compacted their WALs.
    LongAbsence,
}

const KINDS: [Fault; 11] = [
    Fault::KillLeader,
    Fault::KillFollower,
    Fault::KillMinority,
    Fault::PauseLeader,
    Fault::PauseFollower,
    Fault::Silence,
    Fault::Cut,
    Fault::KillAll,
    Fault::Wipe,
    Fault::LoseLog,
    Fault::LongAbsence,
];

/// The faults of the default tier. The tests in `disk` cover lost and wiped disks there.
const COMMON_KINDS: [Fault; 5] =
    [Fault::KillLeader, Fault::PauseLeader, Fault::Cut, Fault::KillAll, Fault::LongAbsence];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `acknowledged_envelopes_survive_kills_exactly_once`"]
async fn one_orderer_loses_no_acknowledged_envelope() {
    run_fault_schedule(1, &[Fault::KillAll], tier::scale(2, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_orderers_lose_no_acknowledged_envelope() {
    let kinds = tier::scale(&COMMON_KINDS[..], &KINDS[..]);
    run_fault_schedule(3, kinds, kinds.len()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a longer variant of `three_orderers_lose_no_acknowledged_envelope`"]
async fn five_orderers_lose_no_acknowledged_envelope() {
    run_fault_schedule(5, &KINDS, 12).await;
}

/// Returns `count` faults: each kind once in random order, then random kinds.
fn random_schedule(kinds: &[Fault], count: usize, rng: &mut Xoshiro256PlusPlus) -> Vec<Fault> {
    let mut unused = kinds.to_vec();
    let next = |_| match unused.len() {
        0 => kinds[rng.random_range(0..kinds.len())],
        left => unused.remove(rng.random_range(0..left)),
    };
    (0..count).map(next).collect()
}

/// Injects `faults` faults of these kinds into a cluster, one after the other, and checks that
/// nothing acknowledged is lost.
async fn run_fault_schedule(orderers: usize, kinds: &[Fault], faults: usize) {
    let seed = tier::seed();
    let rng = &mut Xoshiro256PlusPlus::seed_from_u64(seed);
    let schedule = random_schedule(kinds, faults, rng);
    let settings = ChannelSpec { election_tick: 5, ..SETTINGS };
    let all: Vec<usize> = (0..orderers).collect();
    let mut network = Network::start(orderers, orderers, &settings).await;
    let load = Load::start(&network, &all, tier::scale(4, 6), seed);
    load.wait_for_progress(20).await;
    let started = Instant::now();
    for (number, fault) in schedule.iter().enumerate() {
        let leader = network.leader(&all).await;
        // The fault must hit envelopes that are in flight.
        load.at_high_rate(sleep(Duration::from_millis(rng.random_range(0..tier::scale(100, 300)))))
            .await;
        let start = Instant::now();
        let served = inject(*fault, &mut network, &load, &all, leader, rng).await;
        network.wait_for_sync(&all).await;
        for orderer in &network.orderers {
            orderer.wait_until_ready().await;
        }
        println!(
            "{number:3} {fault:?}: served after {served:.2?}, all level after {:.2?}; {} acknowledged",
            start.elapsed(),
            load.acknowledged()
        );
    }
    println!("{orderers} orderers, {} faults in {:.1?}", schedule.len(), started.elapsed());
    check_load(&network, &all, load).await;
}

/// Injects a fault, waits until clients are served, and heals the fault. Returns how long the
/// clients waited.
async fn inject(
    fault: Fault,
    network: &mut Network,
    load: &Load,
    all: &[usize],
    leader: usize,
    rng: &mut Xoshiro256PlusPlus,
) -> Duration {
    // In a one-orderer cluster, all roles are the same orderer.
    let follower = (leader + 1 + rng.random_range(0..(all.len() - 1).max(1))) % all.len();
    let another =
        all.iter().copied().find(|number| ![leader, follower].contains(number)).unwrap_or(leader);
    let minority = (all.len() - 1) / 2;
    match fault {
        Fault::KillLeader => killed(network, load, &[leader]).await,
        Fault::KillFollower => killed(network, load, &[follower]).await,
        Fault::KillMinority => killed(network, load, &[leader, follower][..minority]).await,
        Fault::PauseLeader => paused(network, load, leader).await,
        Fault::PauseFollower => paused(network, load, follower).await,
        Fault::Silence | Fault::Cut => {
            let how = match fault {
                Fault::Silence => Interruption::Silent,
                _ => Interruption::Cut,
            };
            let one = [leader, another][rng.random_range(0..2)];
            let apart = [one, follower].into_iter().take(minority);
            network.switch.isolate(apart, how);
            let served = load.wait_for_progress(20).await;
            network.switch.heal();
            served
        }
        Fault::KillAll => {
            let mut order = all.to_vec();
            while !order.is_empty() {
                let number = order.remove(rng.random_range(0..order.len()));
                network.orderers[number].kill();
            }
            for number in all {
                network.spawn(*number);
            }
            let served = load.wait_for_progress(20).await;
            for number in all {
                network.orderers[*number].wait_until_listening().await;
            }
            served
        }
        Fault::Wipe => {
            network.orderers[follower].kill();
            let served = load.wait_for_progress(20).await;
            network.orderers[follower].delete_data("");
            network.run_and_join_latest(follower, leader).await;
            network.orderers[follower].wait_until_consenter().await;
            served
        }
        Fault::LoseLog => {
            network.orderers[follower].kill();
            let served = load.wait_for_progress(20).await;
            network.orderers[follower].delete_data("wal");
            network.run(follower).await;
            served
        }
        Fault::LongAbsence => {
            network.orderers[follower].kill();
            let served = load.wait_for_progress(20).await;
            load.compact_logs().await;
            network.run(follower).await;
            let orderer = &network.orderers[follower];
            orderer.wait_for_log("Catching up with snapshot").await;
            served
        }
    }
}

async fn killed(network: &mut Network, load: &Load, which: &[usize]) -> Duration {
    network.kill_all(which);
    let served = load.wait_for_progress(20).await;
    network.run_all(which).await;
    served
}

async fn paused(network: &Network, load: &Load, which: usize) -> Duration {
    network.orderers[which].signal(Signal::STOP).unwrap();
    let served = load.wait_for_progress(20).await;
    network.orderers[which].signal(Signal::CONT).unwrap();
    served
}
