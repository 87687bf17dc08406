//! The invariants that must hold when a simulation run is quiescent.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Finality, FlowError, FlowOutcome, PartitionSet};
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{NotaryError, SignedTransaction, StateRef, TxId};

use crate::app::{Chat, ChatMode, Coin, EffectRecord};
use crate::host::participants;
use crate::world::{Request, World};

/// Counters of a run, used to detect a workload that makes no progress.
#[derive(Default, Debug, Clone, Copy)]
pub(crate) struct RunStats {
    pub(crate) completed: u64,
    pub(crate) failed: u64,
    pub(crate) notarised: u64,
    pub(crate) conflicts: u64,
    pub(crate) crashes: u64,
    pub(crate) fetched: u64,
    pub(crate) gaps: u64,
    pub(crate) released: u64,
    pub(crate) merged: u64,
    pub(crate) staged: u64,
    pub(crate) lost_races: u64,
}

pub(crate) fn check(world: &World, skip_locking: bool) -> RunStats {
    check_no_leftovers(world);
    let mut stats = RunStats {
        crashes: u64::from(world.crashes),
        fetched: u64::from(world.fetched),
        gaps: u64::from(world.gaps),
        released: u64::from(world.released),
        merged: u64::from(world.merged),
        staged: world.nodes.iter().map(|it| it.store.staging.started).sum(),
        lost_races: u64::from(world.lost_races),
        ..RunStats::default()
    };
    let nodes = world.nodes.iter();
    let spent: BTreeMap<StateRef, TxId> = nodes.flat_map(|node| node.store.spent.clone()).collect();
    let notarised: BTreeSet<TxId> = spent.values().copied().collect();
    stats.notarised = notarised.len() as u64;
    let mut issued = 0;
    for request in &world.requests {
        let node = &world.nodes[request.node].store;
        let flow = node.clients.get(&request.client);
        let flow = flow.unwrap_or_else(|| panic!("{:?} was never recorded", request.client));
        let ended = &node.finished[flow];
        assert_eq!(ended.start.class, request.class);
        match &ended.outcome {
            FlowOutcome::Completed { result } => {
                stats.completed += 1;
                issued += check_result(world, request, result);
            }
            FlowOutcome::Failed { error } => {
                stats.failed += 1;
                let error: FlowError =
                    serde_json::from_str(error).expect("the stored error is valid JSON");
                stats.conflicts += u64::from(is_conflict(&error));
                if world.killed == 0 {
                    check_failure(request, &error, skip_locking);
                }
            }
            FlowOutcome::Killed | FlowOutcome::Unknown(_) => assert!(world.killed > 0),
        }
    }
    check_ledger(world, &spent, &notarised);
    for (identity, performed) in &world.effects {
        assert!(
            performed.windows(2).all(|pair| pair[0] == pair[1]),
            "side effect {identity} ran with different arguments: {performed:?}"
        );
    }
    if world.killed == 0 {
        check_agreement(world, &notarised);
        let balance = total_balance(world);
        assert_eq!(balance, issued, "money was created or destroyed");
    }
    stats
}

pub(crate) fn check_no_leftovers(world: &World) {
    for (i, node) in world.nodes.iter().enumerate() {
        let mut adopted = PartitionSet::EMPTY;
        for instance in &node.instances {
            let machine = instance.machine.as_ref().expect("every instance is up");
            let left: Vec<_> = machine.views().collect();
            assert!(left.is_empty(), "flows are left on node {i}: {left:#?}");
            assert!(machine.counts().is_empty());
            assert_eq!(machine.held(), 0);
            assert_eq!(machine.waiting_bytes(), 0);
            assert_eq!(machine.next_wakeup(), None, "a timer is left on node {i}");
            assert_eq!(machine.partitions(), instance.adopted);
            adopted = adopted.union(instance.adopted);
        }
        assert_eq!(adopted, PartitionSet::ALL);
        let store = &node.store;
        assert!(store.flows.is_empty(), "flows are left in store {i}");
        let inbox = &store.inbox;
        assert!(inbox.is_empty(), "messages are left: {inbox:?}");
        for (peer, outbox) in &store.outbox {
            let left = outbox.waiting.len();
            assert_eq!(left, 0, "node {i} has undelivered messages to {peer}");
        }
        for (reference, row) in &store.vault {
            assert_eq!(row.lock, None, "state {reference} is still locked");
        }
    }
}

/// Checks the result of a completed flow against its request. Returns the amount that the flow
/// issued.
fn check_result(world: &World, request: &Request, result: &str) -> i64 {
    let store = &world.nodes[request.node].store;
    match request.class {
        "sim.Issue" | "sim.Pay" | "sim.Swap" | "sim.Cheat" => {
            let id: TxId = serde_json::from_str(result).expect("a transaction id");
            let tx = store.final_transaction(&id).expect("recorded as final");
            if tx.wire().inputs().is_empty() {
                return total_amount(tx);
            }
        }
        "sim.Chores" => {
            let effects: Vec<EffectRecord> =
                serde_json::from_str(result).expect("the result lists side effects");
            for (nonce, response) in effects {
                let arguments = serde_json::to_string(&nonce).expect("a string serialises to JSON");
                let performed = world.effects.values().find(|log| log.contains(&arguments));
                let times = performed.expect("the side effect was performed").len() as u64;
                assert!((1..=times).contains(&response));
            }
        }
        _ => {
            let chat: Chat = serde_json::from_str(&request.arguments).expect("arguments");
            let expected: &[&str] = match chat.mode {
                ChatMode::WithTimeout(_) => &["\"timed out\"", "\"done\""],
                _ => &["\"done\""],
            };
            assert!(expected.contains(&result), "{:?} returned {result}", chat.mode);
        }
    }
    0
}

fn total_amount(tx: &SignedTransaction) -> i64 {
    let coins = tx.wire().outputs_of::<Coin>().expect("coins");
    coins.iter().map(|coin| coin.amount).sum()
}

fn is_conflict(error: &FlowError) -> bool {
    let FlowError::Notary { error, .. } = error else {
        return false;
    };
    matches!(error, NotaryError::Conflict { .. })
}

/// Checks that a flow failed with an error that its code anticipates.
fn check_failure(request: &Request, error: &FlowError, skip_locking: bool) {
    let expected = match (request.class, error) {
        ("sim.Pay" | "sim.Swap" | "sim.Cheat", FlowError::Insufficient { .. }) => true,
        ("sim.Pay" | "sim.Swap" | "sim.Cheat", error) if is_conflict(error) => skip_locking,
        ("sim.Swap", FlowError::Counterparty { message, .. }) => message.contains("not enough"),
        ("sim.Chat", error) => {
            let chat: Chat = serde_json::from_str(&request.arguments).expect("arguments");
            match (chat.mode, error) {
                (ChatMode::ResponderFails(_), FlowError::Counterparty { message, .. }) => {
                    message == "no more"
                }
                (ChatMode::InitiatorFails(_), FlowError::Failed(message)) => message == "enough",
                (ChatMode::NoResponder, FlowError::Rejected { .. }) => true,
                _ => false,
            }
        }
        _ => false,
    };
    assert!(
        expected,
        "{} {} failed with an unexpected error: {error:?}",
        request.class, request.arguments
    );
}

/// Checks that no state is consumed twice, and that the notary has recorded the inputs of every
/// final transaction.
fn check_ledger(world: &World, spent: &BTreeMap<StateRef, TxId>, notarised: &BTreeSet<TxId>) {
    let mut consumed: BTreeMap<StateRef, TxId> = BTreeMap::new();
    for (i, node) in world.nodes.iter().enumerate() {
        for (id, (transaction, finality)) in &node.store.transactions {
            if *finality == Finality::InFlight {
                assert!(
                    world.killed > 0 || !notarised.contains(id),
                    "{id} is notarised, and node {i} has it only in flight"
                );
                continue;
            }
            transaction
                .verify_required_signatures()
                .expect("final transactions have all signatures");
            for input in transaction.wire().inputs() {
                assert_eq!(spent.get(input), Some(id), "final without the notary");
                let other = *consumed.entry(*input).or_insert(*id);
                assert_eq!(other, *id, "{input} is consumed twice");
            }
        }
    }
}

/// Checks that the owner of each output of a notarised transaction has recorded it as final.
fn check_agreement(world: &World, notarised: &BTreeSet<TxId>) {
    for id in notarised {
        let known = world.nodes.iter().find_map(|node| {
            let (transaction, _) = node.store.transactions.get(id)?;
            Some(transaction)
        });
        let wire = known.unwrap_or_else(|| panic!("{id} is notarised, but no node has it")).wire();
        for output in wire.outputs() {
            let owner = output.read::<Coin>().expect("a coin").owner;
            let mut parties = participants().parties.iter();
            let party = parties.position(|party| party.owning_key == owner);
            let store = &world.nodes[party.expect("the owner is a simulated node")].store;
            assert!(
                store.final_transaction(id).is_some(),
                "{id} is notarised, and {party:?} has not recorded it"
            );
        }
    }
}

/// Returns the total amount in all vaults.
fn total_balance(world: &World) -> i64 {
    let vaults = world.nodes.iter().flat_map(|node| node.store.unconsumed());
    vaults.map(|(state, _)| state.read::<Coin>().expect("a coin").amount).sum()
}
