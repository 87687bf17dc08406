//! A seeded, single-threaded simulation of several nodes. It runs flows under crashes, message
//! loss, duplication, operator commands and moves of partitions between a node's instances.
//!
//! A failure prints the command that replays its seed with a trace. Start reading with the flows in
//! `app`, then `world` (events and faults), then `oracle` (invariants). `hostile` has the workload
//! for a network with a hostile member and rollbacks, and `hostile_oracle` has its invariants.

#![allow(
    clippy::panic,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "tests report failures by panicking and printing"
)]

mod app;
mod host;
mod hostile;
mod hostile_app;
mod hostile_oracle;
mod oracle;
mod recovery;
mod store;
#[path = "../../../app-test/src/staging.rs"]
mod transfers;
mod world;

use std::panic::{catch_unwind, resume_unwind};

use quorate_flow::Flow;
use quorate_testkit::tier;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::app::{Chat, ChatMode, Cheat, Chores, Issue, Pay, Submitter, Swap};
use crate::oracle::RunStats;
use crate::world::World;

/// Generates a workload from the seed, runs it and checks the invariants.
fn simulate(seed: u64, trace: bool) -> RunStats {
    let mut world = World::new(seed, trace, None);
    let skip_locking = world.rng().random_bool(0.2);
    let nodes = 3;
    for node in 0..nodes {
        let amount = world.rng().random_range(80..=300);
        world.request((0, 100_000), node, invocation(&Issue { amount }));
    }
    for _ in 0..world.rng().random_range(3..10) {
        let node = world.rng().random_range(0..3);
        let other = world.rng().random_range(0..3);
        let with = world.name(other).clone();
        let flow = match world.rng().random_range(0..10) {
            0..4 => {
                let mut to = vec![with];
                if !world.has_low_flow_limit() && world.rng().random_bool(0.3) {
                    let another = world.rng().random_range(0..3);
                    to.push(world.name(another).clone());
                }
                let pay = Pay {
                    to,
                    observer: None,
                    submitter: Submitter::Initiator,
                    amount: world.rng().random_range(1..=70),
                    skip_locking: skip_locking && world.rng().random_bool(0.5),
                };
                invocation(&pay)
            }
            4..6 => {
                let swap = Swap {
                    with: vec![with],
                    give: world.rng().random_range(1..=60),
                    take: world.rng().random_range(1..=60),
                };
                invocation(&swap)
            }
            6 => invocation(&Cheat {}),
            7 => {
                let sleeps_ms = (0..world.rng().random_range(0..4))
                    .map(|_| world.rng().random_range(0..800))
                    .collect();
                let long = world.rng().random_bool(0.02);
                let chores = Chores { sleeps_ms, clock_reads: if long { 2_100 } else { 2 } };
                invocation(&chores)
            }
            _ => {
                let questions = 1 + world.rng().random_range(0..5);
                let at = world.rng().random_range(0..questions);
                let wait = world.rng().random_range(0..120);
                let mode = *[
                    ChatMode::Alternating,
                    ChatMode::Burst,
                    ChatMode::ResponderFails(at),
                    ChatMode::InitiatorFails(at),
                    ChatMode::Close,
                    ChatMode::TrailingSend,
                    ChatMode::WithTimeout(wait),
                    ChatMode::NoResponder,
                ]
                .choose(world.rng())
                .unwrap();
                let chat = Chat { with, questions, mode };
                invocation(&chat)
            }
        };
        world.request((20_000, 3_000_000), node, flow);
    }
    world.run();
    oracle::check(&world, skip_locking)
}

/// Returns the name and arguments with which a client starts `flow`.
fn invocation<F: Flow>(flow: &F) -> (&'static str, String) {
    (F::NAME, serde_json::to_string(flow).expect("arguments serialise to JSON"))
}

#[test]
fn flows_survive_random_faults() {
    let seeds = tier::seeds(100, 2_500);
    let count = seeds.end - seeds.start;
    let mut sum = RunStats::default();
    for seed in seeds {
        let tally = catch_unwind(|| simulate(seed, false)).unwrap_or_else(|panic| {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-flow \
                 --run-ignored only replay_seed"
            );
            resume_unwind(panic)
        });
        sum.completed += tally.completed;
        sum.failed += tally.failed;
        sum.notarised += tally.notarised;
        sum.conflicts += tally.conflicts;
        sum.crashes += tally.crashes;
        sum.fetched += tally.fetched;
        sum.gaps += tally.gaps;
        sum.released += tally.released;
        sum.merged += tally.merged;
        sum.staged += tally.staged;
        sum.lost_races += tally.lost_races;
    }
    println!("{count} runs: {sum:?}");
    // The runs prove nothing unless flows completed and faults occurred.
    assert!(sum.completed > 4 * count, "{sum:?}");
    assert!(sum.notarised > count, "{sum:?}");
    assert!(sum.conflicts > 0 && sum.crashes > count, "{sum:?}");
    assert!(sum.fetched > count, "{sum:?}");
    assert!(sum.staged > count / 20, "{sum:?}");
    assert!(sum.gaps > count / 10, "{sum:?}");
    assert!(sum.released > count && sum.merged > count, "{sum:?}");
    assert!(sum.lost_races > count / 10, "{sum:?}");
}

#[test]
#[ignore = "replays the seed in TEST_SEED"]
fn replay_seed() {
    println!("{:?}", simulate(tier::replay_seed(), true));
}

#[test]
fn simulation_is_deterministic() {
    for seed in tier::seeds(10, 20) {
        let first = simulate(seed, false);
        let other = simulate(seed, false);
        assert_eq!(format!("{first:?}"), format!("{other:?}"));
    }
}
