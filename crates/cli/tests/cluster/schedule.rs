//! Faults at moments drawn from a seed, one after the other, while clients submit.

use std::time::Duration;

use prost::Message as _;
use tokio::time::{Instant, sleep};

use quorate_testkit::machine;

use crate::members::latest_config;
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{Network, Rules};
use crate::support::switch::Interruption;
use crate::support::{Dice, now_micros, setting};

/// How many faults are drawn.
const FAULTS: u64 = 18;
/// How often an orderer that is alone is killed and comes back: it can bear nothing else.
const KILLS_OF_ONE: usize = 3;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_acknowledged_envelope_is_lost_whatever_happens() {
    let _machine = machine::shared();
    let seed = setting("QUORATE_CLUSTER_SEED")
        .unwrap_or_else(|| u64::try_from(now_micros() % 1_000_000).unwrap());
    let faults = setting("QUORATE_CLUSTER_FAULTS").unwrap_or(FAULTS);
    println!("QUORATE_CLUSTER_SEED={seed}");
    let mut dice = Dice::new(seed);
    let faults = usize::try_from(faults).unwrap();
    // Three are as many as most channels have. Five bear two faults at a time, so they meet with every kind.
    let few = draw(faults / 3, &mut dice);
    let many = draw(faults - few.len(), &mut dice);
    for (orderers, schedule) in [(1, vec![Fault::KillAll; KILLS_OF_ONE]), (3, few), (5, many)] {
        bear(orderers, &schedule, seed, &mut dice).await;
    }
}

/// Every kind once, in a drawn order, then whatever comes.
fn draw(count: usize, dice: &mut Dice) -> Vec<Fault> {
    let mut kinds = KINDS.to_vec();
    let next = |_| match kinds.len() {
        0 => KINDS[dice.below(KINDS.len())],
        left => kinds.remove(dice.below(left)),
    };
    (0..count).map(next).collect()
}

/// Inflicts these faults on so many orderers, one after the other, and looks whether anything is lost.
async fn bear(orderers: usize, schedule: &[Fault], seed: u64, dice: &mut Dice) {
    let rules = Rules {
        election_tick: 5,
        ..Rules::default()
    };
    let all: Vec<usize> = (0..orderers).collect();
    let mut network = Network::start(orderers, orderers, &rules).await;
    network.leader(&all).await;
    let load = Load::start(&network, &all, 6, seed);
    load.progress(20).await;
    let began = Instant::now();
    for (number, fault) in schedule.iter().enumerate() {
        sleep(dice.millis(300)).await;
        let begin = Instant::now();
        let served = inflict(*fault, &mut network, &load, &all, dice).await;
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
    dice: &mut Dice,
) -> Duration {
    let leader = network.leader(all).await;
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
            load.progress(200).await;
            network.run(follower).await;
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
