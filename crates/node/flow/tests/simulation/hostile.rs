//! Runs issuances, merges, payments and swaps with a [hostile member](crate::hostile_app), while the
//! honest members crash, kill flows and are rolled back.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use quorate_flow::standard::{RecoverFinality, dependencies_of};
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_ledger::{
    NotarisationMessage, NotarisationPayload, NotarisationResponse, SignedTransaction,
};
use quorate_testkit::tier;
use rand::RngExt as _;

use crate::app::{Issue, Merge, Pay, Submitter, Swap};
use crate::host::{self, participants};
use crate::hostile_oracle::{self, HONEST, Outcomes};
use crate::invocation;
use crate::world::World;

const HOSTILE: usize = 2;

/// Counters of several runs, used to detect a workload that exercises too little.
#[derive(Debug, Default)]
struct Totals {
    outcomes: Outcomes,
    recovered: u64,
    supplied: u64,
}

fn simulate(seed: u64, trace: bool, totals: &mut Totals) {
    let mut world = World::new(seed, trace, Some(HOSTILE));
    for node in [0, 1, 2].repeat(2) {
        // An odd amount avoids the large issuances, which only slow this simulation down.
        world.request((0, 100_000), node, invocation(&Issue { amount: 301 }));
    }
    for _ in 0..world.rng().random_range(3..8) {
        let node = world.rng().random_range(0..3);
        let mut others =
            vec![world.name((node + 1) % 3).clone(), world.name((node + 2) % 3).clone()];
        others.rotate_left(world.rng().random_range(0..2));
        others.truncate(world.rng().random_range(1..=2));
        let amount = world.rng().random_range(1..=70);
        let submitter = [Submitter::Initiator, Submitter::Any][world.rng().random_range(0..2)];
        let hostile = world.name(HOSTILE);
        let observes = node != HOSTILE && !others.contains(hostile) && world.rng().random_bool(0.4);
        let observer = observes.then(|| hostile.clone());
        let flow = match world.rng().random_bool(0.6) {
            true => {
                invocation(&Pay { to: others, observer, amount, skip_locking: false, submitter })
            }
            false => invocation(&Swap { with: others, give: amount, take: 20 }),
        };
        world.request((100_000, 3_000_000), node, flow);
    }
    for node in HONEST {
        let flow = match world.rng().random_bool(0.6) {
            true => invocation(&Merge { at_least: world.rng().random_range(200..500) }),
            false => invocation(&Issue { amount: 101 }),
        };
        world.request((100_000, 3_000_000), node, flow);
    }
    world.run();
    for node in HONEST {
        // By now, the node has reported every result.
        if world.kills && world.rng().random_bool(0.5) {
            world.roll_back(node);
        }
    }
    world.run_to_quiescence();
    if world.rng().random_bool(0.5) {
        submit_everything(&mut world);
    }
    cancel_abandoned(&mut world);
    submit_everything(&mut world);
    hostile_oracle::check(&mut world, &mut totals.outcomes);
    totals.recovered += world.recovered;
    totals.supplied += world.supplied;
}

/// Signs and submits every transaction that the hostile member has seen.
fn submit_everything(world: &mut World) {
    let key = &participants().keys[HOSTILE];
    let kept: BTreeSet<String> = world.effects.values().flatten().cloned().collect();
    for transaction in kept {
        let transaction: SignedTransaction = serde_json::from_str(&transaction).unwrap();
        let notary = &mut world.nodes[world.notary_node].store;
        if notary.has_notarised(transaction.id()) || notary.cancelled.contains(&transaction.id()) {
            continue;
        }
        let transaction = transaction.sign(key).unwrap().without_unrequired_signatures();
        if world.validating && !host::is_signed_by_parties(&transaction) {
            continue;
        }
        let payload = NotarisationPayload::filtered(transaction.wire()).unwrap();
        let message = NotarisationMessage::new(payload, key);
        let response = host::notarise(notary, &participants().parties[HOSTILE], &message);
        if world.validating
            && let NotarisationResponse::Signed(signatures) = response
        {
            keep_for_parties(world, transaction.with_signatures(signatures).unwrap());
        }
    }
}

/// Does the work of a validating notary's flow. The hostile member has seen the backchain, but its
/// node may not have stored it.
fn keep_for_parties(world: &mut World, transaction: SignedTransaction) {
    for node in HONEST {
        let name = world.name(node).clone();
        let [member, notary] = world.nodes.get_disjoint_mut([node, world.notary_node]).unwrap();
        for parent in dependencies_of(&transaction) {
            notary.store.import(&member.store, parent, StatesToRecord::None);
        }
        notary.store.served.insert((transaction.id(), name));
    }
    let recording =
        Recording { transaction, states: StatesToRecord::None, finality: Finality::Final };
    world.nodes[world.notary_node].store.record(&recording);
}

/// Does the work of the honest nodes' in-flight resolvers.
fn cancel_abandoned(world: &mut World) {
    for node in HONEST {
        for transaction in world.nodes[node].store.in_flight(None) {
            let id = transaction.id();
            if world.nodes[node].store.abandoned.contains(&id) {
                world.request(
                    (0, 1_000),
                    node,
                    invocation(&RecoverFinality { transaction: Some(id) }),
                );
            }
        }
    }
    world.run_to_quiescence();
}

/// Runs one of the eight parts of the full tier's 20,000 seeds.
fn run_part(part: u64) {
    let seeds = tier::seeds(150, 2_500);
    let count = seeds.end - seeds.start;
    let mut totals = Totals::default();
    for seed in seeds.map(|seed| seed + part * count) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| simulate(seed, false, &mut totals))) {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-flow \
                 --run-ignored only hostile::replay_seed"
            );
            resume_unwind(panic);
        }
    }
    println!("{count} runs: {totals:?}");
    // The runs prove nothing unless every outcome occurred.
    let Outcomes { completed, failed, unknown } = totals.outcomes;
    assert!(completed > count && failed > count / 2 && unknown > count / 20, "{totals:?}");
    assert!(totals.recovered > count / 5, "{totals:?}");
    assert!(totals.supplied > 0 || !tier::is_full(), "{totals:?}");
}

#[test]
fn results_and_vaults_agree_with_the_notary() {
    run_part(0);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_1() {
    run_part(1);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_2() {
    run_part(2);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_3() {
    run_part(3);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_4() {
    run_part(4);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_5() {
    run_part(5);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_6() {
    run_part(6);
}

#[test]
#[ignore = "full tier: 2,500 more seeds"]
fn more_seeds_7() {
    run_part(7);
}

#[test]
#[ignore = "replays the seed in TEST_SEED"]
fn replay_seed() {
    simulate(tier::replay_seed(), true, &mut Totals::default());
}
