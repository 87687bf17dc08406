//! Tests recording transactions in any order, the vault's update stream and vault queries.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use quorate_app_test::MockNetwork;
use quorate_flow::{App, Finality, FlowRegistry, LockTarget, StatesToRecord};
use quorate_ledger::schema::{ColumnValue, MappedSchema};
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Cursor, Field, Group, Page,
    PageRequest, SoftLockFilter, Sort, SortKey, StateStatus, VaultQuery, VaultState, VaultUpdate,
};
use quorate_ledger::{
    Contract, SignedTransaction, StateAndRef, StateRef, Timestamp, TransactionState, UniqueId,
    sign_transaction,
};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, Error, LockRequest, UnitOfWork};
use quorate_testkit::tier;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use rstest::rstest;

use crate::support::*;

async fn query(node: &Node, query: &VaultQuery) -> Page {
    let page = node.store.vault_query(query).await;
    page.unwrap_or_else(|error| panic!("{query:?}: {error:?}"))
}

fn vault_references(states: &[VaultState]) -> Vec<StateRef> {
    states.iter().map(|state| state.state.reference).collect()
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn states_are_found_from_each_of_their_accounts(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let account = |id| us().owning_key.for_account(quorate_identity::AccountId([id; 16]));
    // The state with amount `n` belongs to the first `n` accounts.
    let shared = |count: u8| TransactionState {
        participants: (1..=count).map(account).collect(),
        ..coin(count.into(), "GBP", &us())
    };
    node.record(&transaction(&[], (1..=4).map(shared))).await;
    for id in 1..=5 {
        let page = query(&node, &VaultQuery::new(Criteria::Participants(vec![account(id)]))).await;
        let amounts = Vec::from_iter(page.states.iter().map(|it| amount(&it.state.state)));
        assert_eq!(amounts, Vec::from_iter(i64::from(id)..=4));
    }
}

async fn unconsumed(node: &Node) -> BTreeSet<StateRef> {
    let page = query(node, &VaultQuery::default()).await;
    assert_eq!(page.total, Some(page.states.len() as u64));
    vault_references(&page.states).into_iter().collect()
}

async fn all_updates(node: &Node) -> Vec<VaultUpdate> {
    let updates = node.store.vault_updates_since(Cursor::START, 100);
    updates.await.unwrap()
}

/// Commits `unit`, and returns the vault updates that it has added.
async fn commit_updates(node: &Node, unit: UnitOfWork) -> Vec<VaultUpdate> {
    let cursor = node.store.vault_cursor().await.unwrap();
    node.commit(unit).await;
    node.store.vault_updates_since(cursor, 100).await.unwrap()
}

/// Records a final transaction with its relevant states, and returns the added vault updates.
async fn record_updates(node: &Node, transaction: &SignedTransaction) -> Vec<VaultUpdate> {
    let unit = recording(transaction, StatesToRecord::OnlyRelevant, Finality::Final);
    commit_updates(node, unit).await
}

/// A unit that records all transactions as final.
fn recording_all(transactions: &[&SignedTransaction], states: StatesToRecord) -> UnitOfWork {
    let mut unit = UnitOfWork::default();
    for transaction in transactions {
        let single = recording(transaction, states, Finality::Final);
        unit.recordings.extend(single.recordings);
    }
    unit
}

fn coin_column(column: &str) -> SortKey {
    SortKey::Column { schema: "coin".into(), column: column.into() }
}

fn references(states: &[StateAndRef]) -> Vec<StateRef> {
    states.iter().map(|state| state.reference).collect()
}

/// After a restore from an old backup, the notary may report that a state was consumed by a
/// transaction that the node lacks.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn state_is_consumed_by_unknown_transaction(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let issue = node.issue("USD", &[5, 7]).await;
    let spend = transaction(&[output(&issue, 0)], [coin(5, "USD", &us())]);
    let hashed = quorate_ledger::HashedTxId::of(&spend.id()).placeholder();
    let consumed = || {
        let states = vec![(output(&issue, 0), hashed)];
        commit_updates(&node, UnitOfWork::consumed_elsewhere(states))
    };
    let updates = consumed().await;
    assert_eq!((updates.len(), updates[0].tx), (1, hashed));
    assert_eq!(updates[0].consumed[0].reference, output(&issue, 0));
    assert_eq!(unconsumed(&node).await, [output(&issue, 1)].into());
    assert_eq!(consumed().await, []);
    // The consuming transaction arrives later.
    let updates = record_updates(&node, &spend).await;
    assert_eq!(updates[0].consumed, []);
    let left = [output(&issue, 1), output(&spend, 0)];
    assert_eq!(unconsumed(&node).await, left.into());
    let all = node.store.vault_query(&VaultQuery::new(Criteria::All)).await;
    let states = all.unwrap().states.into_iter();
    assert!(states.filter_map(|row| row.consumed_by).eq([spend.id()]));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn in_flight_transaction_that_returns_in_a_backchain_produces_its_states(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let issue = transaction(&[], [coin(5, "USD", &us())]);
    node.record(&issue).await;
    let payment =
        transaction(&[output(&issue, 0)], [coin(4, "USD", &them()), coin(1, "USD", &us())]);
    node.commit(recording(&payment, StatesToRecord::None, Finality::InFlight)).await;

    // The payer's flow has ended without a result, and the payee now spends the payment.
    node.commit(recording(&payment, StatesToRecord::None, Finality::Final)).await;
    assert_eq!(unconsumed(&node).await, [output(&payment, 1)].into());
    assert_eq!(record_updates(&node, &payment).await, []);

    // This node has never accepted this transaction.
    let unsolicited = transaction(&[], [coin(9, "USD", &us())]);
    node.commit(recording(&unsolicited, StatesToRecord::None, Finality::Final)).await;
    assert_eq!(unconsumed(&node).await, [output(&payment, 1)].into());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn accepted_outputs_enter_the_vault_in_either_order(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let mut expected = BTreeSet::new();
    for (states, kept) in [(StatesToRecord::None, 1), (StatesToRecord::AllVisible, 2)] {
        for (currency, is_backchain_first) in [("USD", false), ("GBP", true)] {
            let amount = if kept == 1 { 5 } else { 6 };
            let issue = transaction(&[], [coin(amount, currency, &us()), coin(7, "USD", &them())]);
            let mut steps = [(states, Finality::InFlight), (StatesToRecord::None, Finality::Final)];
            if is_backchain_first {
                steps.reverse();
            }
            for (states, finality) in steps {
                assert_eq!(unconsumed(&node).await, expected);
                node.commit(recording(&issue, states, finality)).await;
            }
            expected.extend((0..kept).map(|index| output(&issue, index)));
            assert_eq!(unconsumed(&node).await, expected);
            assert_eq!(record_updates(&node, &issue).await, []);
        }
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_final_transactions_update_vault(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let issue = transaction(&[], [coin(5, "USD", &us()), coin(7, "USD", &them())]);
    node.record(&issue).await;
    let outputs = [coin(4, "USD", &them()), coin(1, "USD", &us())];
    let spend = transaction(&[output(&issue, 0)], outputs);
    let [ours, theirs] = ["PartyA", "Notary"].map(|signer| {
        let signature = sign_transaction(&key(signer), &spend.id());
        spend.with_signatures([signature]).unwrap()
    });
    let id = spend.id();
    let payment = output(&spend, 0);
    let stored = async || node.store.transactions(&[id]).await.unwrap().remove(&id);
    let resolved = async || node.store.states(&[payment]).await.unwrap();

    let in_flight = || recording(&ours, StatesToRecord::OnlyRelevant, Finality::InFlight);
    let void = || recording(&ours, StatesToRecord::None, Finality::Void);
    let soon = Timestamp::from_seconds(i64::from(u32::MAX));
    let waiting = async || {
        let found = node.store.transactions_in_flight(soon, None, 10).await;
        let found = found.unwrap();
        if let Some(last) = found.last() {
            let more = node.store.transactions_in_flight(soon, Some(*last), 10);
            assert_eq!(more.await.unwrap(), []);
        }
        found.into_iter().map(|found| found.tx).collect::<Vec<_>>()
    };
    node.commit(void()).await;
    node.commit(in_flight()).await;
    assert_eq!(waiting().await, [spend.id()]);
    // A voided transaction is deleted and can be recorded again.
    node.commit(void()).await;
    assert_eq!(waiting().await, []);
    assert!(stored().await.is_none());
    assert_eq!(commit_updates(&node, in_flight()).await, []);
    assert_eq!(unconsumed(&node).await, [output(&issue, 0)].into());
    assert!(!stored().await.unwrap().is_final);
    assert_eq!(resolved().await, BTreeMap::new());

    let updates = record_updates(&node, &theirs).await;
    let [update] = &updates[..] else { panic!("{updates:?}") };
    assert_eq!(update.tx, spend.id());
    assert_eq!(references(&update.produced), [output(&spend, 1)]);
    assert_eq!(references(&update.consumed), [output(&issue, 0)]);
    assert_eq!(unconsumed(&node).await, [output(&spend, 1)].into());
    // Both recordings' signatures are kept.
    let merged = stored().await.unwrap();
    assert!(merged.is_final);
    assert_eq!(merged.transaction.signatures().len(), 2);
    assert_eq!(resolved().await.len(), 1);

    // Recording the transaction again, as final or in flight, changes nothing.
    assert_eq!(record_updates(&node, &theirs).await, []);
    node.commit(in_flight()).await;
    assert!(stored().await.unwrap().is_final);
    // Recording with `AllVisible` adds only the missing states.
    let all_visible = recording(&spend, StatesToRecord::AllVisible, Finality::Final);
    let updates = commit_updates(&node, all_visible).await;
    assert_eq!(references(&updates[0].produced), [payment]);
    assert_eq!(unconsumed(&node).await, [payment, output(&spend, 1)].into());
    assert_eq!(all_updates(&node).await.len(), 3);
    // A final transaction cannot be voided.
    node.commit(void()).await;
    assert!(stored().await.unwrap().is_final);
    assert_eq!(waiting().await, []);
}

/// A state's creator controls the mapped column values, so unstorable values must not prevent
/// recording.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn unmappable_state_is_still_stored(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    // The texts are too long for a PostgreSQL index, too long for a column, and invalid because of
    // a NUL.
    let noise: String = (0..10_000u32)
        .map(|n| char::from_u32(0x4e00 + n.wrapping_mul(7_919) % 20_000).unwrap())
        .collect();
    let currencies = [&noise[..4_200], &noise.repeat(3), "U\0D", "USD"];
    let outputs = currencies.iter().map(|currency| coin(5, currency, &us()));
    let issue = transaction(&[], outputs);
    let updates = record_updates(&node, &issue).await;
    assert_eq!(updates[0].produced.len(), 4);
    let all: BTreeSet<StateRef> = (0..4).map(|index| output(&issue, index)).collect();
    assert_eq!(unconsumed(&node).await, all);
    let mapped = Criteria::column("coin", "quantity", Cmp::Equal, 5);
    let found = query(&node, &VaultQuery::new(mapped)).await;
    assert_eq!(vault_references(&found.states), [output(&issue, 3)]);
    // They can be consumed like any other.
    let inputs: Vec<StateRef> = all.into_iter().collect();
    node.record(&transaction(&inputs, [])).await;
    assert!(unconsumed(&node).await.is_empty());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn backchain_state_recorded_later_is_consumed(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let issue = transaction(&[], [coin(5, "USD", &us())]);
    let spend = transaction(&[output(&issue, 0)], [coin(5, "USD", &us())]);
    // Record both transactions as backchain, without states, and then each with its relevant
    // states.
    let unit = recording_all(&[&issue, &spend], StatesToRecord::None);
    assert_eq!(commit_updates(&node, unit).await, []);
    let updates = record_updates(&node, &issue).await;
    let expected = [(issue.id(), 1, 0), (spend.id(), 0, 1), (spend.id(), 1, 0)];
    let summary = |u: &VaultUpdate| (u.tx, u.produced.len(), u.consumed.len());
    assert_eq!(Vec::from_iter(updates.iter().map(summary)), expected[..2]);
    assert_eq!(unconsumed(&node).await, BTreeSet::new());
    node.record(&spend).await;
    assert_eq!(unconsumed(&node).await, [output(&spend, 0)].into());
    let stream = all_updates(&node).await;
    assert_eq!(Vec::from_iter(stream.iter().map(summary)), expected);
    assert_eq!(stream[..2], updates);
}

/// Generates a transaction graph in which each transaction consumes up to two earlier outputs.
fn random_graph(size: usize, seed: u64) -> Vec<SignedTransaction> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut next = |bound: usize| rng.random_range(0..bound);
    let mut free: Vec<StateRef> = Vec::new();
    let mut all = Vec::new();
    for _ in 0..size {
        let mut inputs = Vec::new();
        for _ in 0..next(3) {
            if !free.is_empty() {
                inputs.push(free.swap_remove(next(free.len())));
            }
        }
        let outputs = (0..1 + next(3)).map(|i| {
            let owner = if next(4) == 0 { them() } else { us() };
            coin(10 + i as i64, "USD", &owner)
        });
        let outputs: Vec<_> = outputs.collect();
        let created = transaction(&inputs, outputs.clone());
        free.extend((0..outputs.len() as u32).map(|index| output(&created, index)));
        all.push(created);
    }
    all
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn vault_is_independent_of_recording_order(#[values(Sqlite, Postgres)] engine: Engine) {
    for seed in tier::seeds(2, 6) {
        let node = new_node(engine).await;
        let graph = random_graph(40, seed);
        let inputs = graph.iter().flat_map(|t| t.wire().inputs().to_vec());
        let spent: BTreeSet<StateRef> = inputs.collect();
        let ours = |state: &TransactionState| state.participants == [us().owning_key];
        let expected: BTreeSet<StateRef> = graph
            .iter()
            .flat_map(|t| t.wire().outputs_with_refs())
            .filter(|state| ours(&state.state) && !spent.contains(&state.reference))
            .map(|state| state.reference)
            .collect();
        // Sorting by id shuffles the transactions. They are recorded concurrently, some of them
        // twice.
        let mut order: Vec<_> = graph.iter().chain(graph.iter().step_by(5)).collect();
        order.sort_by_key(|t| t.id());
        let chunks = order.chunks(3);
        let units = chunks.map(|chunk| recording_all(chunk, StatesToRecord::OnlyRelevant));
        for result in node.commit_concurrently(units.collect()).await {
            result.unwrap();
        }
        assert_eq!(unconsumed(&node).await, expected, "seed {seed}");

        // The update stream, read in small pages, matches one large page and is causally ordered.
        let mut stream = Vec::new();
        let mut cursor = Cursor::START;
        loop {
            let page = node.store.vault_updates_since(cursor, 7).await.unwrap();
            let Some(last) = page.last() else { break };
            cursor = last.cursor;
            stream.extend(page);
        }
        assert!(cursor <= node.store.vault_cursor().await.unwrap());
        let mut held = BTreeSet::new();
        for update in &stream {
            for state in &update.produced {
                assert!(held.insert(state.reference), "seed {seed}: produced twice");
            }
            for state in &update.consumed {
                let was_held = held.remove(&state.reference);
                assert!(was_held, "seed {seed}: consumed before it was produced");
            }
        }
        assert_eq!(held, expected, "seed {seed}");
        let whole = node.store.vault_updates_since(Cursor::START, 1_000).await.unwrap();
        assert_eq!(stream, whole, "seed {seed}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn large_states_shorten_pages_and_split_updates(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let state = |fifths: usize| TransactionState {
        state_type: "coin.Large".into(),
        data: vec![0; quorate_ledger::limits::MAX_PAGE_BYTES / 5 * fifths],
        ..coin(1, "USD", &us())
    };
    let issue = transaction(&[], [2, 2, 6, 0].map(state));
    let spend = transaction(&[0, 1, 3].map(|index| output(&issue, index)), [0, 2].map(state));
    node.record(&issue).await;
    node.record(&spend).await;
    let mut read: Vec<VaultUpdate> = Vec::new();
    // A page ends before an update that does not fit, and splits one only if it is the first.
    for length in [1, 1, 1, 1, 1, 0] {
        let cursor = read.last().map_or(Cursor::START, |last| last.cursor);
        let batch = node.store.vault_updates_since(cursor, 100).await.unwrap();
        assert_eq!(batch.len(), length);
        read.extend(batch);
    }
    let shapes = read.iter().map(|it| (it.consumed.len(), it.produced.len(), it.more));
    let expected = [(0, 2, true), (0, 1, true), (0, 1, false), (3, 1, true), (0, 1, false)];
    assert_eq!(Vec::from_iter(shapes), expected);
    assert!(node.store.vault_updates_since(Cursor::START, 1).await.unwrap()[0].more);

    let mut all = VaultQuery::new(Criteria::All);
    let first = node.store.vault_query_up_to(&all, 1).await.unwrap();
    assert_eq!((first.states.len(), first.total, first.next.is_some()), (1, Some(6), true));
    let mut states = Vec::new();
    for length in [2, 1, 3] {
        let page = query(&node, &all).await;
        assert_eq!(page.states.len(), length);
        states.extend(page.states.into_iter().map(|it| it.state));
        all.page.after = page.next;
    }
    assert_eq!(all.page.after, None);
    assert!(states.iter().eq(read.iter().flat_map(|it| &it.produced)));
}

/// A reference model that evaluates queries by scanning all states.
struct Model {
    states: Vec<VaultState>,
}

impl Model {
    /// Returns `None` if the state has no row in the coin table.
    fn value(state: &VaultState, column: &str) -> Option<ColumnValue> {
        if state.state.state.state_type != "coin.Coin" {
            return None;
        }
        let index = match column {
            "quantity" => 0,
            "currency" => 1,
            _ => 2,
        };
        Some(coins().map.apply(&state.state.state).unwrap().pop()?.swap_remove(index))
    }

    fn satisfies(state: &VaultState, criteria: &Criteria) -> bool {
        let content = &state.state.state;
        match criteria {
            Criteria::All | Criteria::Status(StateStatus::All) => true,
            Criteria::Status(status) => state.status == *status,
            Criteria::StateTypes(types) => types.contains(&content.state_type),
            Criteria::Refs(refs) => refs.contains(&state.state.reference),
            Criteria::Contracts(names) => names.contains(&content.contract.name),
            Criteria::Apps(apps) => {
                apps.iter().any(|app| content.contract.name.starts_with(&format!("{app}.")))
            }
            Criteria::ContractCodes(codes) => codes.contains(&content.contract.code),
            Criteria::LinearIds(_) | Criteria::ExternalIds(_) => false,
            Criteria::HasRow { criteria, .. } => {
                Self::value(state, "quantity").is_some()
                    && criteria.iter().all(|part| Self::satisfies(state, part))
            }
            Criteria::Notaries(names) => names.contains(&content.notary.name),
            Criteria::RecordedBetween { from, until } => {
                from.is_none_or(|from| state.recorded_at >= from)
                    && until.is_none_or(|until| state.recorded_at < until)
            }
            Criteria::SoftLocked(filter) => match filter {
                SoftLockFilter::Unlocked => state.locked_by.is_none(),
                SoftLockFilter::Locked => state.locked_by.is_some(),
                SoftLockFilter::LockedBy(flow) => state.locked_by == Some(*flow),
                SoftLockFilter::UnlockedOr(flow) => state.locked_by.is_none_or(|by| by == *flow),
            },
            Criteria::Hosts(keys) => keys.iter().any(|key| content.has_host(key)),
            Criteria::Participants(keys) => content.participants.iter().any(|k| keys.contains(k)),
            Criteria::Column { column, op, value, .. } => {
                let Some(found) = Self::value(state, column) else {
                    return false;
                };
                let null = found == ColumnValue::Null;
                let wants_null = *value == ColumnValue::Null;
                match op {
                    _ if null != wants_null && (null || *op == Cmp::Equal) => false,
                    Cmp::NotEqual if wants_null => !null,
                    Cmp::Equal => found == *value,
                    Cmp::NotEqual => found != *value,
                    Cmp::Less => found < *value,
                    Cmp::LessOrEqual => found <= *value,
                    Cmp::Greater => found > *value,
                    Cmp::GreaterOrEqual => found >= *value,
                    Cmp::StartsWith => match (&found, value) {
                        (ColumnValue::Text(found), ColumnValue::Text(value)) => {
                            found.starts_with(value)
                        }
                        _ => false,
                    },
                }
            }
            Criteria::And(parts) => parts.iter().all(|part| Self::satisfies(state, part)),
            Criteria::Or(parts) => parts.iter().any(|part| Self::satisfies(state, part)),
            Criteria::Not(part) => !Self::satisfies(state, part),
        }
    }

    fn compare(&self, a: &VaultState, b: &VaultState, sort: &Sort) -> Ordering {
        let directed = |order: Ordering| match sort.descending {
            true => order.reverse(),
            false => order,
        };
        let nulls_last = |a: Option<ColumnValue>, b: Option<ColumnValue>| {
            let present = |v: Option<ColumnValue>| v.filter(|v| *v != ColumnValue::Null);
            match (present(a), present(b)) {
                (Some(a), Some(b)) => directed(a.cmp(&b)),
                (a, b) => b.is_some().cmp(&a.is_some()),
            }
        };
        let consumed_at = |s: &VaultState| Some(ColumnValue::BigInt(s.consumed_at?.as_micros()));
        // Times do not give the order: on SQLite they are coarse, and advance within a commit.
        let recording = |s: &VaultState| {
            self.states.iter().position(|it| it.state.reference.tx == s.state.reference.tx)
        };
        match &sort.by {
            SortKey::Recorded => directed(recording(a).cmp(&recording(b))),
            SortKey::StateType => directed(a.state.state.state_type.cmp(&b.state.state.state_type)),
            SortKey::Reference => directed(a.state.reference.cmp(&b.state.reference)),
            SortKey::ConsumedAt => nulls_last(consumed_at(a), consumed_at(b)),
            SortKey::Column { column, .. } => {
                nulls_last(Self::value(a, column), Self::value(b, column))
            }
        }
    }

    /// Returns whether a state satisfies the criteria through a part that asks for consumed states.
    fn is_asked_for(state: &VaultState, criteria: &Criteria) -> bool {
        Self::satisfies(state, criteria)
            && match criteria {
                Criteria::All | Criteria::Status(_) => true,
                Criteria::Not(part) => **part == Criteria::unconsumed(),
                Criteria::And(parts) | Criteria::Or(parts) => {
                    parts.iter().any(|part| Self::is_asked_for(state, part))
                }
                _ => false,
            }
    }

    fn matches(&self, criteria: &Criteria) -> Vec<&VaultState> {
        let evaluated = criteria.with_default_status();
        let mut found: Vec<&VaultState> = self.states.iter().collect();
        found.retain(|state| Self::satisfies(state, &evaluated));
        // The default status removes only consumed states, and all that were not asked for.
        for state in &self.states {
            let is_found = Self::satisfies(state, &evaluated);
            let is_correct = match state.status {
                StateStatus::Unconsumed => is_found == Self::satisfies(state, criteria),
                _ => !is_found || Self::is_asked_for(state, criteria),
            };
            assert!(is_correct, "{criteria:?}");
        }
        found
    }

    fn field(state: &VaultState, field: &Field) -> Option<AggregateValue> {
        let content = &state.state.state;
        Some(AggregateValue::Text(match field {
            Field::StateType => content.state_type.clone(),
            Field::Notary => content.notary.name.to_string(),
            Field::Status => format!("{:?}", state.status).to_lowercase(),
            Field::SoftLock => state.locked_by.map_or("unlocked", |_| "locked").into(),
            Field::Column { column, .. } => match Self::value(state, column)? {
                ColumnValue::Text(text) => text,
                ColumnValue::BigInt(number) => return Some(AggregateValue::Integer(number.into())),
                ColumnValue::Bytes(bytes) => return Some(AggregateValue::Bytes(bytes)),
                ColumnValue::Null => return Some(AggregateValue::Null),
            },
        }))
    }

    fn aggregate(&self, query: &AggregateQuery) -> Vec<Group> {
        let mut groups: BTreeMap<Vec<AggregateValue>, Vec<&VaultState>> = BTreeMap::new();
        if query.group_by.is_empty() {
            groups.insert(Vec::new(), Vec::new());
        }
        for state in self.matches(&query.criteria) {
            let value = |field: &Field| Self::field(state, field);
            if query.fields().all(|field| value(field).is_some()) {
                let key = query.group_by.iter().filter_map(value).collect();
                groups.entry(key).or_default().push(state);
            }
        }
        let compute = |aggregate: &Aggregate, states: &[&VaultState]| {
            let values = states.iter().filter_map(|state| Self::field(state, aggregate.field()?));
            let sum = values.clone().filter_map(|value| value.as_integer()).sum();
            match aggregate {
                Aggregate::Count => AggregateValue::Integer(states.len() as i128),
                _ if states.is_empty() => AggregateValue::Null,
                Aggregate::Sum(_) => AggregateValue::Integer(sum),
                Aggregate::Avg(_) => AggregateValue::average(sum, states.len() as u64),
                Aggregate::Min(_) => values.min().unwrap(),
                Aggregate::Max(_) => values.max().unwrap(),
            }
        };
        let groups = groups.into_iter().map(|(key, states)| Group {
            key,
            values: query.aggregates.iter().map(|of| compute(of, &states)).collect(),
        });
        groups.collect()
    }

    /// Returns the states of all pages.
    fn evaluate(&self, query: &VaultQuery) -> Vec<StateRef> {
        // The states are in the order of recording, and sorting is stable.
        let mut found = self.matches(&query.criteria);
        let recorded = query.sort.iter().find(|sort| sort.by == SortKey::Recorded);
        if recorded.is_some_and(|sort| sort.descending) {
            found.reverse();
        }
        for sort in query.sort.iter().rev() {
            found.sort_by(|a, b| self.compare(a, b, sort));
        }
        found.iter().map(|state| state.state.reference).collect()
    }
}

fn criteria(states: Vec<VaultState>) -> impl Strategy<Value = Criteria> {
    let times: Vec<_> = states.iter().map(|state| state.recorded_at).collect();
    let time = prop::option::of(select(times));
    let holder = UniqueId::from_bytes(*flow(1).as_bytes());
    let op = select(vec![
        Cmp::Equal,
        Cmp::NotEqual,
        Cmp::Less,
        Cmp::LessOrEqual,
        Cmp::Greater,
        Cmp::GreaterOrEqual,
    ]);
    fn column(name: &'static str, op: Cmp, value: ColumnValue) -> Criteria {
        Criteria::column("coin", name, op, value)
    }
    let statuses = vec![StateStatus::Unconsumed, StateStatus::Consumed, StateStatus::All];
    let codes = [&b"coins"[..], b"x"].map(quorate_identity::SecureHash::sha256).to_vec();
    let types = vec!["coin.Coin".to_owned(), "coin.Note".into(), "x".into()];
    let keys = vec![us().owning_key, them().owning_key, notary().owning_key];
    let currency = select(vec!["EUR", "USD", "US", "é", "'; DROP TABLE flows --"]);
    let prefix = select(vec!["U", "US", "", "é", "%"]);
    let equality = select(vec![Cmp::Equal, Cmp::NotEqual]);
    let leaf = prop_oneof![
        Just(Criteria::All),
        (op.clone(), 0i64..30).prop_map(|(op, value)| {
            let other = Criteria::Not(Box::new(column("quantity", op, value.into())));
            Criteria::has_row("coin", [other])
        }),
        select(statuses).prop_map(Criteria::Status),
        select(vec!["coin.Coins", "x"]).prop_map(|name| Criteria::Contracts(vec![name.into()])),
        subsequence(codes, 0..2).prop_map(Criteria::ContractCodes),
        subsequence(types, 0..3).prop_map(Criteria::StateTypes),
        subsequence(vault_references(&states), 0..20).prop_map(Criteria::Refs),
        subsequence(vec![notary().name, us().name], 0..2).prop_map(Criteria::Notaries),
        (time.clone(), time).prop_map(|(from, until)| Criteria::RecordedBetween { from, until }),
        select(vec![
            SoftLockFilter::Unlocked,
            SoftLockFilter::Locked,
            SoftLockFilter::LockedBy(holder),
            SoftLockFilter::UnlockedOr(holder),
            SoftLockFilter::LockedBy(UniqueId::from_bytes([9; 16])),
        ])
        .prop_map(Criteria::SoftLocked),
        subsequence(keys, 0..3).prop_map(Criteria::Participants),
        (op.clone(), 0i64..30).prop_map(|(op, value)| column("quantity", op, value.into())),
        (op.clone(), currency).prop_map(|(op, value)| column("currency", op, value.into())),
        prefix.prop_map(|value| column("currency", Cmp::StartsWith, value.into())),
        (op, vec(0u8..30, 0..2)).prop_map(|(op, value)| column("memo", op, value.into())),
        equality.prop_map(|op| column("memo", op, ColumnValue::Null)),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Criteria::And),
            vec(inner.clone(), 0..3).prop_map(Criteria::Or),
            inner.prop_map(|part| Criteria::Not(Box::new(part))),
        ]
    })
}

fn queries(states: Vec<VaultState>) -> impl Strategy<Value = VaultQuery> {
    let keys = vec![
        SortKey::Recorded,
        SortKey::ConsumedAt,
        SortKey::StateType,
        SortKey::Reference,
        coin_column("quantity"),
        coin_column("currency"),
        coin_column("memo"),
    ];
    let sort = (select(keys), any::<bool>()).prop_map(|(by, descending)| Sort { by, descending });
    let page = (1u32..4, 1u32..16).prop_map(|(number, size)| PageRequest {
        number,
        size,
        ..PageRequest::default()
    });
    (criteria(states), vec(sort, 0..3), page).prop_map(|(criteria, sort, page)| VaultQuery {
        criteria,
        sort,
        page,
    })
}

fn aggregate_queries(states: Vec<VaultState>) -> impl Strategy<Value = AggregateQuery> {
    let [quantity, currency, memo] =
        ["quantity", "currency", "memo"].map(|name| Field::column("coin", name));
    let aggregates = vec![
        Aggregate::Count,
        Aggregate::Sum(quantity.clone()),
        Aggregate::Avg(quantity.clone()),
        Aggregate::Min(quantity.clone()),
        Aggregate::Max(quantity.clone()),
        Aggregate::Min(currency.clone()),
        Aggregate::Max(Field::StateType),
    ];
    let fields = vec![
        Field::StateType,
        Field::Notary,
        Field::Status,
        Field::SoftLock,
        quantity,
        currency,
        memo,
    ];
    let parts = (criteria(states), vec(select(fields), 0..3), vec(select(aggregates), 1..4));
    parts.prop_map(|(criteria, group_by, aggregates)| AggregateQuery {
        criteria,
        group_by,
        aggregates,
        after: None,
    })
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn outputs_of_a_transaction_tie_on_recording(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut expected = Vec::new();
    for number in 0..3 {
        // The vault does not hold the second output.
        let t = transaction(&[], [us(), them(), us()].map(|owner| coin(number, "USD", &owner)));
        node.record(&t).await;
        expected.extend([output(&t, 2), output(&t, 0)]);
    }
    let sort = vec![
        Sort { by: SortKey::Recorded, descending: false },
        Sort { by: SortKey::Reference, descending: true },
    ];
    let page = query(&node, &VaultQuery { sort, ..VaultQuery::new(Criteria::All) }).await;
    assert_eq!(vault_references(&page.states), expected);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn queries_match_reference_model(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut created = Vec::new();
    for number in 0..12i64 {
        let currency = ["USD", "EUR", "é🪙"][number as usize % 3];
        let note =
            TransactionState { state_type: "coin.Note".into(), ..coin(number, currency, &us()) };
        let outputs =
            [coin(number * 2, currency, &us()), coin(number + 3, currency, &them()), note];
        let t = transaction(&[], outputs);
        node.commit(recording(&t, StatesToRecord::AllVisible, Finality::Final)).await;
        created.push(t);
    }
    for t in created.iter().step_by(3) {
        node.record(&transaction(&[output(t, 0), output(t, 2)], [])).await;
    }
    for number in [1, 2] {
        node.start_flow(flow(number)).await;
        let request = LockRequest {
            criteria: Criteria::of_type("coin.Coin"),
            ..lock_request(number, 0, LockTarget::Count(4))
        };
        node.lock(request).await;
    }
    let everything =
        VaultQuery { page: PageRequest::first(1_000), ..VaultQuery::new(Criteria::All) };
    let states = query(&node, &everything).await.states;
    let locked = states.iter().filter(|state| state.locked_by.is_some());
    let consumed = states.iter().filter(|s| s.status == StateStatus::Consumed);
    assert_eq!((states.len(), locked.count(), consumed.count()), (36, 8, 8));

    let mut runner = TestRunner::default();
    let strategy = queries(states.clone());
    let aggregates = aggregate_queries(states.clone());
    let model = Model { states };
    for _ in 0..tier::scale(60, 250) {
        let mut random = strategy.new_tree(&mut runner).unwrap().current();
        let expected = model.evaluate(&random);
        let mut page = query(&node, &random).await;
        assert_eq!(page.total, Some(expected.len() as u64), "{random:?}");
        let skipped = (random.page.size * (random.page.number - 1)) as usize;
        let mut found = vault_references(&page.states);
        random.page.number = 1;
        while page.next.is_some() {
            assert_eq!(page.states.len(), random.page.size as usize, "{random:?}");
            random.page.after = page.next;
            page = query(&node, &random).await;
            assert!(page.total.is_none() && !page.states.is_empty(), "{random:?}");
            found.extend(vault_references(&page.states));
            assert!(found.len() <= expected.len(), "{random:?}");
        }
        assert_eq!(found, expected[skipped.min(expected.len())..], "{random:?}");

        let random = aggregates.new_tree(&mut runner).unwrap().current();
        let groups = node.store.vault_aggregate(&random).await;
        let groups = groups.unwrap_or_else(|error| panic!("{random:?}: {error:?}"));
        assert_eq!(groups, model.aggregate(&random), "{random:?}");
    }
}

/// An application that only has these schemas.
pub(crate) struct CoinApp(pub(crate) Vec<MappedSchema>);

impl App for CoinApp {
    fn name(&self) -> &str {
        "coin"
    }

    fn version(&self) -> u32 {
        1
    }

    fn contracts(&self) -> Vec<Arc<dyn Contract>> {
        Vec::new()
    }

    fn schemas(&self) -> Vec<MappedSchema> {
        self.0.clone()
    }

    fn register_flows(&self, _: &mut FlowRegistry) {}
}

/// Applications rely on the test kit's vault to answer as the database does.
#[test]
fn mock_network_matches_reference_model() {
    let mut net = MockNetwork::new(Arc::new(CoinApp(vec![coins()])), &["Alice"]);
    let mut inputs = Vec::new();
    for number in 0..12 {
        let currency = ["USD", "EUR", "é🪙"][number as usize % 3];
        let mut outputs = [(number * 2, us()), (number + 3, them()), (number, us())]
            .map(|(amount, owner)| coin(amount, currency, &owner));
        outputs[2].state_type = "coin.Note".into();
        let recorded = transaction(&inputs, outputs);
        inputs = vec![output(&recorded, number as u32 / 4)];
        net.import("Alice", recorded, StatesToRecord::AllVisible);
        net.advance(Duration::from_secs(1));
    }
    let node = net.node("Alice");
    let states = node.query(&VaultQuery::new(Criteria::All)).unwrap().states;
    assert_eq!((states.len(), node.unconsumed().len()), (36, 25));
    let strategy = (queries(states.clone()), aggregate_queries(states.clone()));
    let model = Model { states };
    let mut runner = TestRunner::default();
    for _ in 0..tier::scale(300, 3_000) {
        let (mut query, aggregate) = strategy.new_tree(&mut runner).unwrap().current();
        let expected = model.evaluate(&query);
        let skipped = (query.page.size * (query.page.number - 1)) as usize;
        let mut page = node.query(&query).unwrap();
        assert_eq!(page.total, Some(expected.len() as u64), "{query:?}");
        let mut found = vault_references(&page.states);
        while page.next.is_some() && found.len() <= expected.len() {
            query.page.number = 1;
            query.page.after = page.next;
            page = node.query(&query).unwrap();
            found.extend(vault_references(&page.states));
        }
        assert_eq!(found, expected[skipped.min(expected.len())..], "{query:?}");
        let groups = node.aggregate(&aggregate).unwrap();
        assert_eq!(groups, model.aggregate(&aggregate), "{aggregate:?}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_queries_are_rejected(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let tx = transaction(&[], [coin(1, "USD", &us())]);
    let too_many = (0..40).map(|index| Criteria::Refs(vec![output(&tx, index); 900]));
    let bad = [
        Criteria::column("coin", "nothing", Cmp::Equal, 1i64),
        Criteria::column("nothing", "quantity", Cmp::Equal, 1i64),
        Criteria::column("coin", "quantity", Cmp::Equal, "text"),
        Criteria::column("coin", "quantity\" OR 1=1 --", Cmp::Equal, 1i64),
        Criteria::Or(too_many.collect()),
    ];
    let mut unknown_sort_key = VaultQuery::default();
    unknown_sort_key.sort.push(Sort { by: coin_column("x"), descending: false });
    for query in bad.into_iter().map(VaultQuery::new).chain([unknown_sort_key]) {
        let error = store.vault_query(&query).await.unwrap_err();
        assert!(matches!(error, Error::Query(_)), "{error:?}");
    }
}
