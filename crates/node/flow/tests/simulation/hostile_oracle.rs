//! Compares the results and the vaults of the honest members with the notary.
//!
//! There is one exemption. A non-validating notary cannot help a member if a hostile submitter has
//! never sent it the transaction with the signatures of all parties.

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::FlowOutcome;
use quorate_ledger::verifier::MemoryStore;
use quorate_ledger::{SignedTransaction, TxId};

use crate::host::participants;
use crate::store::Store;
use crate::world::World;
use crate::{oracle, recovery};

pub(crate) const HONEST: [usize; 2] = [0, 1];

/// The numbers of honest flows that signed or accepted a transaction with inputs, by outcome.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) completed: u64,
    pub(crate) failed: u64,
    pub(crate) unknown: u64,
}

/// The notarised transactions, and the issuances that were ever final on any node.
type Ledger = BTreeMap<TxId, SignedTransaction>;

pub(crate) fn check(world: &mut World, outcomes: &mut Outcomes) {
    oracle::check_no_leftovers(world);
    let ledger = ledger_of(world);
    for node in HONEST {
        check_results(world, node, &ledger, outcomes);
        check_vault(world, node, &ledger);
        if world.validating {
            // An owner that has never seen a transaction obtains it with a recovery.
            let name = world.name(node);
            let [member, notary] = world.nodes.get_disjoint_mut([node, world.notary_node]).unwrap();
            recovery::fetch_served(&mut member.store, name, &notary.store);
            for transaction in ledger.values() {
                check_outputs(&member.store, node, transaction);
            }
        }
    }
}

fn ledger_of(world: &World) -> Ledger {
    let notary = &world.nodes[world.notary_node].store;
    let mut ledger = Ledger::new();
    for history in world.nodes.iter().map(|node| &node.store.history) {
        for (id, transaction) in &history.transactions {
            let was_final = history.finalised.contains(id);
            if notary.has_notarised(*id) || (was_final && !transaction.wire().needs_notary()) {
                ledger.insert(*id, transaction.clone());
            } else {
                assert!(!was_final, "{id} was final without the notary");
            }
        }
    }
    ledger
}

/// Checks every result that a node has ever reported, even if a rollback has lost it since.
fn check_results(world: &World, node: usize, ledger: &Ledger, outcomes: &mut Outcomes) {
    let store = &world.nodes[node].store;
    let mut by_client = BTreeMap::new();
    for (flow, agreed) in &store.history.agreed {
        let finished = &store.finished[flow];
        let outcome = &finished.outcome;
        let effective = Vec::from_iter(agreed.iter().filter_map(|id| ledger.get(id)));
        let (count, is_true) = match outcome {
            FlowOutcome::Completed { .. } => {
                (&mut outcomes.completed, effective.len() == agreed.len())
            }
            FlowOutcome::Failed { .. } | FlowOutcome::Killed => {
                (&mut outcomes.failed, effective.is_empty())
            }
            // The hostile member alone must not be able to leave a client in doubt. A responder may
            // lack a third party's signature, which even a validating notary stores a little later.
            FlowOutcome::Unknown(_) => {
                let may_lack_signature = finished.start.client_id.is_none()
                    && effective.iter().any(|it| it.wire().commands()[0].signers.len() > 2);
                (&mut outcomes.unknown, world.killed > 0 || may_lack_signature)
            }
        };
        assert!(is_true, "the notary contradicts flow {flow} of node {node}: {outcome:?}");
        let mut transactions = agreed.iter().map(|id| &store.history.transactions[id]);
        *count += u64::from(transactions.any(|it| it.wire().needs_notary()));
        if let Some(client) = &finished.start.client_id {
            for transaction in effective {
                let earlier = by_client.insert(client, transaction.id());
                assert_eq!(earlier, None, "{client} has taken effect twice");
            }
        }
    }
}

fn check_vault(world: &World, node: usize, ledger: &Ledger) {
    let store = &world.nodes[node].store;
    let agreed: BTreeSet<TxId> = store.history.agreed.values().flatten().copied().collect();
    let honest_keys = HONEST.map(|honest| &participants().parties[honest].owning_key);
    let mut exempt = BTreeSet::new();
    for (id, transaction) in ledger {
        let submitter = transaction.wire().submitter();
        let has_honest_submitter = submitter.is_some_and(|key| honest_keys.contains(&key));
        if !(world.validating || has_honest_submitter || store.history.complete.contains(id)) {
            exempt.insert(*id);
        } else if agreed.contains(id) {
            assert!(store.final_transaction(id).is_some(), "node {node} has lost {id}");
            check_outputs(store, node, transaction);
        } else if has_honest_submitter {
            check_outputs(store, node, transaction);
        }
    }
    for id in store.in_flight(None).iter().map(SignedTransaction::id) {
        assert!(exempt.contains(&id), "node {node} has not resolved {id}");
    }
    let spent = &world.nodes[world.notary_node].store.spent;
    for state in store.vault.keys() {
        match spent.get(state) {
            None => assert!(!store.is_consumed(state), "node {node} cannot spend {state}"),
            Some(by) if exempt.contains(by) && agreed.contains(by) => {}
            Some(by) => assert!(
                store.is_consumed(state) && store.final_transaction(by).is_some(),
                "node {node} lacks the transaction that spent {state}"
            ),
        }
    }
}

fn check_outputs(store: &Store, node: usize, transaction: &SignedTransaction) {
    for output in transaction.wire().outputs_with_refs() {
        let is_own = store.our_keys.contains(&output.state.participants[0]);
        let state = output.reference;
        assert_eq!(store.vault.contains_key(&state), is_own, "{state} in the vault of node {node}");
    }
}
