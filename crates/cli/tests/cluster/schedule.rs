//! Faults at moments drawn from a seed, one after the other, while clients submit.

use std::time::Duration;

use prost::Message as _;
use quorate_testkit::tier;
use tokio::time::{Instant, sleep};

use crate::members::latest_config;
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{Network, Rules};
use crate::support::switch::Interruption;
use crate::support::{Dice, until};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillLeader,
    KillFollower,
    /// As many as the others can do without: a second one dies while the first is away.
    KillMinority,
    PauseLeader,
    PauseFollower,
    /// Nobody answers the minority, which the leader is in or not.
    Silence,
    /// The same with broken connections.
    Cut,
    KillAll,
    /// Ledger, log and snapshots are gone; the channel is joined with the latest configuration.
    Wipe,
    LoseLog,
    /// Away until the others' logs are compacted.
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

/// The faults that the default tier injects into five orderers, where they hit two at once.
/// The tests with three orderers inject the remaining kinds.
const DOUBLE_FAULTS: [Fault; 3] = [Fault::KillMinority, Fault::Silence, Fault::Cut];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_orderer_loses_no_acknowledged_envelope() {
    bear(1, &[Fault::KillAll], tier::scale(2, 3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_orderers_lose_no_acknowledged_envelope() {
    let mut kinds = KINDS.to_vec();
    kinds.retain(|kind| tier::is_full() || !DOUBLE_FAULTS.contains(kind));
    bear(3, &kinds, kinds.len()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn five_orderers_lose_no_acknowledged_envelope() {
    let (kinds, faults) = tier::scale((&DOUBLE_FAULTS[..], DOUBLE_FAULTS.len()), (&KINDS[..], 12));
    bear(5, kinds, faults).await;
}

/// Every kind once, in a drawn order, then whatever comes.
fn draw(kinds: &[Fault], count: usize, dice: &mut Dice) -> Vec<Fault> {
    let mut unused = kinds.to_vec();
    let next = |_| match unused.len() {
        0 => kinds[dice.below(kinds.len())],
        left => unused.remove(dice.below(left)),
    };
    (0..count).map(next).collect()
}

/// Injects `faults` faults of these kinds into a cluster, one after the other, and checks that nothing acknowledged is lost.
async fn bear(orderers: usize, kinds: &[Fault], faults: usize) {
    let seed = tier::seed();
    let dice = &mut Dice::new(seed);
    let schedule = draw(kinds, faults, dice);
    let rules = Rules {
        election_tick: 5,
        ..Rules::default()
    };
    let all: Vec<usize> = (0..orderers).collect();
    let mut network = Network::start(orderers, orderers, &rules).await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, tier::scale(4, 6), seed);
    load.progress(20).await;
    let began = Instant::now();
    for (number, fault) in schedule.iter().enumerate() {
        let leader = network.leader(&all).await;
        // The fault must hit envelopes that are in flight.
        load.at_high_rate(sleep(dice.millis(tier::scale(100, 300))))
            .await;
        let begin = Instant::now();
        let served = inflict(*fault, &mut network, &load, &all, leader, dice).await;
        network.level(&all).await;
        for orderer in &network.orderers {
            orderer.takes_clients().await;
        }
        println!(
            "{number:3} {fault:?}: served after {served:.2?}, all level after {:.2?}; {} acknowledged",
            begin.elapsed(),
            load.acknowledged()
        );
    }
    println!(
        "{orderers} orderers, {} faults in {:.1?}",
        schedule.len(),
        began.elapsed()
    );
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// Inflicts it, waits until clients are served, and heals it. How long clients waited.
async fn inflict(
    fault: Fault,
    network: &mut Network,
    load: &Load,
    all: &[usize],
    leader: usize,
    dice: &mut Dice,
) -> Duration {
    // Where there is one orderer, it is all of these.
    let follower = (leader + 1 + dice.below((all.len() - 1).max(1))) % all.len();
    let another = all
        .iter()
        .copied()
        .find(|number| ![leader, follower].contains(number))
        .unwrap_or(leader);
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
            let one = [leader, another][dice.below(2)];
            let apart = [one, follower].into_iter().take(minority);
            network.switch.part(apart, how);
            let served = load.progress(20).await;
            network.switch.heal();
            served
        }
        Fault::KillAll => {
            let mut order = all.to_vec();
            while !order.is_empty() {
                let number = order.remove(dice.below(order.len()));
                network.orderers[number].kill();
            }
            for number in all {
                network.spawn(*number);
            }
            let served = load.progress(20).await;
            for number in all {
                network.orderers[*number].ready().await;
            }
            served
        }
        Fault::Wipe => {
            network.orderers[follower].kill();
            let served = load.progress(20).await;
            network.orderers[follower].lose("");
            let latest = latest_config(network, leader).await.encode_to_vec();
            network.run(follower).await;
            network.orderers[follower].join(&latest).await;
            network.orderers[follower]
                .becomes("consenter", "active")
                .await;
            served
        }
        Fault::LoseLog => {
            network.orderers[follower].kill();
            let served = load.progress(20).await;
            network.orderers[follower].lose("wal");
            network.run(follower).await;
            served
        }
        Fault::LongAbsence => {
            network.orderers[follower].kill();
            let served = load.progress(20).await;
            load.compact_logs().await;
            network.run(follower).await;
            until("the orderer catches up from a snapshot", async || {
                let log = network.orderers[follower].log();
                log.contains("Catching up with snapshot").then_some(())
            })
            .await;
            served
        }
    }
}

async fn killed(network: &mut Network, load: &Load, which: &[usize]) -> Duration {
    for number in which {
        network.orderers[*number].kill();
    }
    let served = load.progress(20).await;
    for number in which {
        network.run(*number).await;
    }
    served
}

async fn paused(network: &Network, load: &Load, which: usize) -> Duration {
    network.orderers[which].pause();
    let served = load.progress(20).await;
    network.orderers[which].resume();
    served
}
