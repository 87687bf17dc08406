//! Runs payments and swaps with a [hostile member](crate::hostile_app), and compares the results and
//! the vaults of the honest members with the notary.

use std::collections::BTreeSet;
use std::panic::{catch_unwind, resume_unwind};

use quorate_flow::FlowOutcome;
use quorate_flow::standard::RecoverFinality;
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{NotarisationMessage, NotarisationPayload, SignedTransaction, TxId};
use quorate_testkit::tier;
use rand::RngExt as _;

use crate::app::{Issue, Pay, Submitter, Swap};
use crate::host::{self, participants};
use crate::world::World;
use crate::{invocation, oracle};

const HONEST: [usize; 2] = [0, 1];
const HOSTILE: usize = 2;

/// The numbers of honest flows that signed or accepted a transaction, by outcome.
#[derive(Debug, Default)]
struct Outcomes {
    completed: u64,
    failed: u64,
    unknown: u64,
}

fn simulate(seed: u64, trace: bool) -> Outcomes {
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
        let flow = match world.rng().random_bool(0.6) {
            true => invocation(&Pay { to: others, amount, skip_locking: false, submitter }),
            false => invocation(&Swap { with: others.remove(0), give: amount, take: 20 }),
        };
        world.request((100_000, 3_000_000), node, flow);
    }
    world.run();
    if world.rng().random_bool(0.5) {
        submit_everything(&mut world);
    }
    cancel_abandoned(&mut world);
    submit_everything(&mut world);
    check(&world)
}

/// Submits every transaction that the hostile member has seen. It could add its own signature.
fn submit_everything(world: &mut World) {
    let key = &participants().keys[HOSTILE];
    let kept: BTreeSet<&String> = world.effects.values().flatten().collect();
    for transaction in kept {
        let transaction: SignedTransaction = serde_json::from_str(transaction).unwrap();
        let payload = NotarisationPayload::filtered(transaction.wire()).unwrap();
        let notary = &mut world.nodes[world.notary_node].store;
        host::notarise(
            notary,
            &participants().parties[HOSTILE],
            &NotarisationMessage::new(payload, key),
        );
    }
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

fn check(world: &World) -> Outcomes {
    oracle::check_no_leftovers(world);
    let spent = &world.nodes[world.notary_node].store.spent;
    let notarised: BTreeSet<TxId> = spent.values().copied().collect();
    let mut outcomes = Outcomes::default();
    for node in HONEST {
        let store = &world.nodes[node].store;
        for (flow, agreed) in &store.agreed {
            let outcome = &store.finished[flow].outcome;
            let (count, is_true) = match outcome {
                FlowOutcome::Completed { .. } => {
                    (&mut outcomes.completed, agreed.is_subset(&notarised))
                }
                FlowOutcome::Failed { .. } | FlowOutcome::Killed => {
                    (&mut outcomes.failed, agreed.is_disjoint(&notarised))
                }
                // The hostile member alone must not be able to leave a client in doubt.
                FlowOutcome::Unknown(_) => (&mut outcomes.unknown, world.killed > 0),
            };
            *count += 1;
            assert!(is_true, "the notary contradicts flow {flow} of node {node}: {outcome:?}");
            for id in agreed {
                let recorded = store.final_transaction(id);
                assert_eq!(recorded.is_some(), notarised.contains(id), "{id} on node {node}");
                let outputs = recorded.iter().flat_map(|it| it.wire().outputs_with_refs());
                for output in
                    outputs.filter(|it| store.our_keys.contains(&it.state.participants[0]))
                {
                    assert!(store.vault.contains_key(&output.reference), "{output:?} is lost");
                }
            }
        }
        assert_eq!(store.in_flight(None), [], "node {node} has not resolved these");
        for state in store.vault.keys() {
            assert_eq!(store.is_consumed(state), spent.contains_key(state), "{state}");
            let has_consumer =
                spent.get(state).is_none_or(|by| store.final_transaction(by).is_some());
            assert!(has_consumer, "node {node} lacks the transaction that spent {state}");
        }
    }
    outcomes
}

#[test]
fn results_and_vaults_agree_with_the_notary() {
    let seeds = tier::seeds(150, 2_500);
    let count = seeds.end - seeds.start;
    let mut sum = Outcomes::default();
    for seed in seeds {
        let outcomes = catch_unwind(|| simulate(seed, false)).unwrap_or_else(|panic| {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-flow \
                 --run-ignored only hostile::replay_seed"
            );
            resume_unwind(panic)
        });
        sum.completed += outcomes.completed;
        sum.failed += outcomes.failed;
        sum.unknown += outcomes.unknown;
    }
    println!("{count} runs: {sum:?}");
    // The runs prove nothing unless every outcome occurred.
    assert!(sum.completed > count && sum.failed > count / 2 && sum.unknown > count / 20, "{sum:?}");
}

#[test]
#[ignore = "replays the seed in TEST_SEED"]
fn replay_seed() {
    println!("{:?}", simulate(tier::replay_seed(), true));
}
