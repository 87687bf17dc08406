//! Tests recording transactions in any order, the vault's update stream and vault queries.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use quorate_flow::{Finality, LockTarget, Recording, StatesToRecord};
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{
    Cmp, Criteria, Cursor, PageRequest, SoftLockFilter, Sort, SortKey, StateStatus, VaultQuery,
    VaultState,
};
use quorate_ledger::{
    SignedTransaction, StateAndRef, StateRef, Timestamp, TransactionState, UniqueId,
    sign_transaction,
};
use quorate_storage::{Engine, Error, LockRequest, UnitOfWork};
use quorate_testkit::tier;
use rand::SeedableRng as _;
use rand::rngs::Xoshiro256PlusPlus;
use rstest::rstest;

use crate::support::*;

async fn unconsumed(node: &Node) -> BTreeSet<StateRef> {
    let page = node
        .store
        .vault_query(&VaultQuery::default())
        .await
        .unwrap();
    assert_eq!(page.total as usize, page.states.len());
    page.states
        .iter()
        .map(|state| state.state.reference)
        .collect()
}

fn references(states: &[StateAndRef]) -> Vec<StateRef> {
    states.iter().map(|state| state.reference).collect()
}

/// After a restore from an old backup, the notary may report that a state was consumed by a
/// transaction that the node lacks.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn state_is_consumed_by_unknown_transaction(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let issue = transaction(&[], [coin(5, "USD", &us()), coin(7, "USD", &us())]);
    node.record(&issue).await;
    let spend = transaction(&[output(&issue, 0)], [coin(5, "USD", &us())]);
    let consumed = || {
        let states = vec![(output(&issue, 0), spend.id())];
        node.commit(UnitOfWork::consumed_elsewhere(states))
    };
    let updates = consumed().await.vault_updates;
    assert_eq!((updates.len(), updates[0].tx), (1, spend.id()));
    assert_eq!(updates[0].consumed[0].reference, output(&issue, 0));
    assert_eq!(unconsumed(&node).await, [output(&issue, 1)].into());
    assert_eq!(consumed().await.vault_updates, []);
    // The consuming transaction arrives later.
    let updates = node.record(&spend).await;
    assert_eq!(updates.vault_updates[0].consumed, []);
    let left = [output(&issue, 1), output(&spend, 0)];
    assert_eq!(unconsumed(&node).await, left.into());
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn only_final_transactions_update_vault(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let issue = transaction(&[], [coin(5, "USD", &us()), coin(7, "USD", &them())]);
    node.record(&issue).await;
    let spend = transaction(
        &[output(&issue, 0)],
        [coin(4, "USD", &them()), coin(1, "USD", &us())],
    );
    let ours = spend
        .with_signatures([sign_transaction(&key("PartyA"), &spend.id())])
        .unwrap();
    let theirs = spend
        .with_signatures([sign_transaction(&key("Notary"), &spend.id())])
        .unwrap();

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
    assert!(
        node.store
            .transactions(&[spend.id()])
            .await
            .unwrap()
            .is_empty()
    );
    assert_eq!(node.commit(in_flight()).await.vault_updates, []);
    assert_eq!(unconsumed(&node).await, [output(&issue, 0)].into());
    assert!(!node.store.transactions(&[spend.id()]).await.unwrap()[&spend.id()].is_final);
    assert_eq!(
        node.store.states(&[output(&spend, 0)]).await.unwrap(),
        BTreeMap::new()
    );

    let updates = node.record(&theirs).await.vault_updates;
    let [update] = &updates[..] else {
        panic!("{updates:?}")
    };
    assert_eq!(update.tx, spend.id());
    assert_eq!(references(&update.produced), [output(&spend, 1)]);
    assert_eq!(references(&update.consumed), [output(&issue, 0)]);
    assert_eq!(unconsumed(&node).await, [output(&spend, 1)].into());
    // Both recordings' signatures are kept.
    let stored = &node.store.transactions(&[spend.id()]).await.unwrap()[&spend.id()];
    assert!(stored.is_final);
    assert_eq!(stored.transaction.signatures().len(), 2);
    assert_eq!(
        node.store.states(&[output(&spend, 0)]).await.unwrap().len(),
        1
    );

    // Recording the transaction again, as final or in flight, changes nothing.
    assert_eq!(node.record(&theirs).await.vault_updates, []);
    node.commit(recording(
        &ours,
        StatesToRecord::OnlyRelevant,
        Finality::InFlight,
    ))
    .await;
    assert!(node.store.transactions(&[spend.id()]).await.unwrap()[&spend.id()].is_final);
    // Recording with `AllVisible` adds only the missing states.
    let updates = node
        .commit(recording(
            &spend,
            StatesToRecord::AllVisible,
            Finality::Final,
        ))
        .await
        .vault_updates;
    assert_eq!(references(&updates[0].produced), [output(&spend, 0)]);
    assert_eq!(
        unconsumed(&node).await,
        [output(&spend, 0), output(&spend, 1)].into()
    );
    assert_eq!(
        node.store
            .vault_updates_since(Cursor::START, 100)
            .await
            .unwrap()
            .len(),
        3
    );
    // A final transaction cannot be voided.
    node.commit(void()).await;
    assert!(node.store.transactions(&[spend.id()]).await.unwrap()[&spend.id()].is_final);
    assert_eq!(waiting().await, []);
}

/// A state's creator controls the mapped column values, so unstorable values must not prevent
/// recording.
#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn unmappable_state_is_still_stored(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    // The texts are too long for a PostgreSQL index, too long for a column, and invalid because of
    // a NUL.
    let noise: String = (0..10_000u32)
        .map(|n| char::from_u32(0x4e00 + n.wrapping_mul(7_919) % 20_000).unwrap())
        .collect();
    let currencies = [
        noise[..4_200].to_owned(),
        noise.repeat(3),
        "U\0D".to_owned(),
        "USD".to_owned(),
    ];
    let outputs = currencies.iter().map(|currency| coin(5, currency, &us()));
    let issue = transaction(&[], outputs);
    let updates = node.record(&issue).await;
    assert_eq!(updates.vault_updates[0].produced.len(), 4);
    let all: BTreeSet<StateRef> = (0..4).map(|index| output(&issue, index)).collect();
    assert_eq!(unconsumed(&node).await, all);
    let query = VaultQuery {
        criteria: Criteria::column("coin", "quantity", Cmp::Equal, 5),
        ..VaultQuery::default()
    };
    let found = node.store.vault_query(&query).await.unwrap();
    let found: Vec<StateRef> = found
        .states
        .iter()
        .map(|state| state.state.reference)
        .collect();
    assert_eq!(found, [output(&issue, 3)]);
    // They can be consumed like any other.
    let inputs: Vec<StateRef> = all.into_iter().collect();
    node.record(&transaction(&inputs, [])).await;
    assert!(unconsumed(&node).await.is_empty());
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn backchain_state_recorded_later_is_consumed(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let issue = transaction(&[], [coin(5, "USD", &us())]);
    let spend = transaction(&[output(&issue, 0)], [coin(5, "USD", &us())]);
    // Record both transactions as backchain, without states, and then each with its relevant
    // states.
    let unit = UnitOfWork {
        recordings: [&issue, &spend]
            .map(|t| Recording {
                transaction: t.clone(),
                states: StatesToRecord::None,
                finality: Finality::Final,
            })
            .to_vec(),
        ..UnitOfWork::default()
    };
    assert_eq!(node.commit(unit).await.vault_updates, []);
    let updates = node.record(&issue).await.vault_updates;
    let expected = [(issue.id(), 1, 0), (spend.id(), 0, 1)];
    let summary = |updates: &[quorate_ledger::vault::VaultUpdate]| {
        updates
            .iter()
            .map(|u| (u.tx, u.produced.len(), u.consumed.len()))
            .collect::<Vec<_>>()
    };
    assert_eq!(summary(&updates), expected);
    assert_eq!(unconsumed(&node).await, BTreeSet::new());
    node.record(&spend).await;
    assert_eq!(unconsumed(&node).await, [output(&spend, 0)].into());
    let stream = node
        .store
        .vault_updates_since(Cursor::START, 100)
        .await
        .unwrap();
    assert_eq!(
        summary(&stream),
        [expected[0], expected[1], (spend.id(), 1, 0)]
    );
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
            coin(
                10 + i as i64,
                "USD",
                &if next(4) == 0 { them() } else { us() },
            )
        });
        let outputs: Vec<_> = outputs.collect();
        let created = transaction(&inputs, outputs.clone());
        free.extend((0..outputs.len() as u32).map(|index| output(&created, index)));
        all.push(created);
    }
    all
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn vault_is_independent_of_recording_order(#[case] engine: Engine) {
    for seed in tier::seeds(2, 6) {
        let db = database(engine).await;
        let node = node(&db).await;
        let random_graph = random_graph(40, seed);
        let spent: BTreeSet<StateRef> = random_graph
            .iter()
            .flat_map(|t| t.wire().inputs().to_vec())
            .collect();
        let ours = |state: &TransactionState| state.participants == [public_key()];
        let expected: BTreeSet<StateRef> = random_graph
            .iter()
            .flat_map(|t| t.wire().outputs_with_refs())
            .filter(|state| ours(&state.state) && !spent.contains(&state.reference))
            .map(|state| state.reference)
            .collect();
        // Sorting by id shuffles the transactions. They are recorded concurrently, some of them
        // twice.
        let mut order: Vec<&SignedTransaction> = random_graph
            .iter()
            .chain(random_graph.iter().step_by(5))
            .collect();
        order.sort_by_key(|t| t.id());
        let mut waiting = Vec::new();
        for chunk in order.chunks(3) {
            let to_recording = |t: &&SignedTransaction| Recording {
                transaction: (*t).clone(),
                states: StatesToRecord::OnlyRelevant,
                finality: Finality::Final,
            };
            let unit = UnitOfWork {
                recordings: chunk.iter().map(to_recording).collect(),
                ..UnitOfWork::default()
            };
            let writer = node.writer.clone();
            waiting.push(tokio::spawn(async move {
                writer.commit(unit).await.unwrap().vault_updates
            }));
        }
        let mut reported = Vec::new();
        for result in waiting {
            reported.extend(result.await.unwrap());
        }
        assert_eq!(unconsumed(&node).await, expected, "seed {seed}");

        // The update stream, read in small pages, matches the commit results and is causally
        // ordered.
        let (mut stream, mut cursor) = (Vec::new(), Cursor::START);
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
                assert!(
                    held.remove(&state.reference),
                    "seed {seed}: consumed before it was produced"
                );
            }
        }
        assert_eq!(held, expected, "seed {seed}");
        reported.sort_by_key(|update| update.cursor);
        assert_eq!(
            reported.iter().map(|u| u.cursor).collect::<Vec<_>>(),
            stream.iter().map(|u| u.cursor).collect::<Vec<_>>()
        );
    }
}

/// A reference model that evaluates queries by scanning all states.
struct Model {
    states: Vec<VaultState>,
}

impl Model {
    fn row(state: &VaultState) -> Option<(i64, String, Option<Vec<u8>>)> {
        if state.state.state.state_type != "coin.Coin" {
            return None;
        }
        let row = (coins().map)(&state.state.state)?;
        let [
            ColumnValue::BigInt(quantity),
            ColumnValue::Text(currency),
            memo,
        ] = &row[..]
        else {
            return None;
        };
        let memo = if let ColumnValue::Bytes(bytes) = memo {
            Some(bytes.clone())
        } else {
            None
        };
        Some((*quantity, currency.clone(), memo))
    }

    fn value(state: &VaultState, column: &str) -> Option<ColumnValue> {
        let (quantity, currency, memo) = Self::row(state)?;
        Some(match column {
            "quantity" => quantity.into(),
            "currency" => currency.into(),
            _ => memo.into(),
        })
    }

    fn satisfies(state: &VaultState, criteria: &Criteria) -> bool {
        match criteria {
            Criteria::All | Criteria::Status(StateStatus::All) => true,
            Criteria::Status(status) => state.status == *status,
            Criteria::StateTypes(types) => types.contains(&state.state.state.state_type),
            Criteria::Refs(refs) => refs.contains(&state.state.reference),
            Criteria::Notaries(names) => names.contains(&state.state.state.notary.name),
            Criteria::RecordedBetween { from, until } => {
                from.is_none_or(|from| state.recorded_at >= from)
                    && until.is_none_or(|until| state.recorded_at < until)
            }
            Criteria::SoftLocked(SoftLockFilter::Unlocked) => state.locked_by.is_none(),
            Criteria::SoftLocked(SoftLockFilter::Locked) => state.locked_by.is_some(),
            Criteria::SoftLocked(SoftLockFilter::LockedBy(holder)) => {
                state.locked_by == Some(*holder)
            }
            Criteria::SoftLocked(SoftLockFilter::UnlockedOr(holder)) => {
                state.locked_by.is_none_or(|by| by == *holder)
            }
            Criteria::Participants(keys) => state
                .state
                .state
                .participants
                .iter()
                .any(|key| keys.contains(key)),
            Criteria::Column {
                column, op, value, ..
            } => {
                let Some(found) = Self::value(state, column) else {
                    return false;
                };
                let (null, wants_null) = (found == ColumnValue::Null, *value == ColumnValue::Null);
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

    fn evaluate(&self, query: &VaultQuery) -> (u64, Vec<StateRef>) {
        // The states are in the order of recording, and sorting is stable.
        let mut found: Vec<&VaultState> = self
            .states
            .iter()
            .filter(|state| Self::satisfies(state, &query.criteria))
            .collect();
        for sort in query.sort.iter().rev() {
            let apply_direction = |order: std::cmp::Ordering| {
                if sort.descending {
                    order.reverse()
                } else {
                    order
                }
            };
            found.sort_by(|a, b| {
                let last = |a: Option<ColumnValue>, b: Option<ColumnValue>| {
                    let present = |v: Option<ColumnValue>| v.filter(|v| *v != ColumnValue::Null);
                    match (present(a), present(b)) {
                        (Some(a), Some(b)) => apply_direction(a.cmp(&b)),
                        (a, b) => b.is_some().cmp(&a.is_some()),
                    }
                };
                match &sort.by {
                    SortKey::Recorded => apply_direction(a.recorded_at.cmp(&b.recorded_at)),
                    SortKey::StateType => {
                        apply_direction(a.state.state.state_type.cmp(&b.state.state.state_type))
                    }
                    SortKey::Reference => {
                        apply_direction(a.state.reference.cmp(&b.state.reference))
                    }
                    SortKey::ConsumedAt => {
                        let micros = |s: &VaultState| {
                            s.consumed_at.map(|at| ColumnValue::BigInt(at.as_micros()))
                        };
                        last(micros(a), micros(b))
                    }
                    SortKey::Column { column, .. } => {
                        last(Self::value(a, column), Self::value(b, column))
                    }
                }
            });
        }
        let skip = (query.page.size * (query.page.number - 1)) as usize;
        let page = found.iter().skip(skip).take(query.page.size as usize);
        (
            found.len() as u64,
            page.map(|state| state.state.reference).collect(),
        )
    }
}

fn criteria(states: Vec<VaultState>) -> impl Strategy<Value = Criteria> {
    let refs: Vec<StateRef> = states.iter().map(|state| state.state.reference).collect();
    let times: Vec<_> = states.iter().map(|state| state.recorded_at).collect();
    let holder = UniqueId::from_bytes(*flow(1).as_bytes());
    let op = prop::sample::select(vec![
        Cmp::Equal,
        Cmp::NotEqual,
        Cmp::Less,
        Cmp::LessOrEqual,
        Cmp::Greater,
        Cmp::GreaterOrEqual,
    ]);
    let column = |column: &'static str, op: Cmp, value: ColumnValue| {
        Criteria::column("coin", column, op, value)
    };
    let leaf = prop_oneof![
        Just(Criteria::All),
        prop::sample::select(vec![
            StateStatus::Unconsumed,
            StateStatus::Consumed,
            StateStatus::All
        ])
        .prop_map(Criteria::Status),
        prop::sample::subsequence(
            vec!["coin.Coin".to_owned(), "coin.Note".into(), "x".into()],
            0..3
        )
        .prop_map(Criteria::StateTypes),
        prop::sample::subsequence(refs, 0..20).prop_map(Criteria::Refs),
        prop::sample::subsequence(vec![notary().name, us().name], 0..2)
            .prop_map(Criteria::Notaries),
        (
            prop::option::of(prop::sample::select(times.clone())),
            prop::option::of(prop::sample::select(times))
        )
            .prop_map(|(from, until)| Criteria::RecordedBetween { from, until }),
        prop::sample::select(vec![
            SoftLockFilter::Unlocked,
            SoftLockFilter::Locked,
            SoftLockFilter::LockedBy(holder),
            SoftLockFilter::UnlockedOr(holder),
            SoftLockFilter::LockedBy(UniqueId::from_bytes([9; 16])),
        ])
        .prop_map(Criteria::SoftLocked),
        prop::sample::subsequence(
            vec![us().owning_key, them().owning_key, notary().owning_key],
            0..3
        )
        .prop_map(Criteria::Participants),
        (op.clone(), 0i64..30).prop_map(move |(op, value)| column("quantity", op, value.into())),
        (
            op.clone(),
            prop::sample::select(vec!["EUR", "USD", "US", "é", "'; DROP TABLE flows --"])
        )
            .prop_map(move |(op, value)| column("currency", op, value.into())),
        prop::sample::select(vec!["U", "US", "", "é", "%"]).prop_map(move |value| column(
            "currency",
            Cmp::StartsWith,
            value.into()
        )),
        (op, prop::collection::vec(0u8..30, 0..2)).prop_map(move |(op, value)| column(
            "memo",
            op,
            value.into()
        )),
        prop::sample::select(vec![Cmp::Equal, Cmp::NotEqual]).prop_map(move |op| column(
            "memo",
            op,
            ColumnValue::Null
        )),
    ];
    leaf.prop_recursive(3, 12, 3, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..3).prop_map(Criteria::And),
            prop::collection::vec(inner.clone(), 0..3).prop_map(Criteria::Or),
            inner.prop_map(|part| Criteria::Not(Box::new(part))),
        ]
    })
}

fn queries(states: Vec<VaultState>) -> impl Strategy<Value = VaultQuery> {
    let column = |column: &str| SortKey::Column {
        schema: "coin".into(),
        column: column.into(),
    };
    let keys = vec![
        SortKey::Recorded,
        SortKey::ConsumedAt,
        SortKey::StateType,
        SortKey::Reference,
        column("quantity"),
        column("currency"),
        column("memo"),
    ];
    let sort = (prop::sample::select(keys), any::<bool>())
        .prop_map(|(by, descending)| Sort { by, descending });
    let page = (1u32..4, 1u32..40).prop_map(|(number, size)| PageRequest { number, size });
    (criteria(states), prop::collection::vec(sort, 0..3), page).prop_map(
        |(criteria, sort, page)| VaultQuery {
            criteria,
            sort,
            page,
        },
    )
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn queries_match_reference_model(#[case] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    let mut created = Vec::new();
    for number in 0..12i64 {
        let currency = ["USD", "EUR", "é🪙"][number as usize % 3];
        let note = TransactionState {
            state_type: "coin.Note".into(),
            ..coin(number, currency, &us())
        };
        let outputs = [
            coin(number * 2, currency, &us()),
            coin(number + 3, currency, &them()),
            note,
        ];
        let t = transaction(&[], outputs);
        node.commit(recording(&t, StatesToRecord::AllVisible, Finality::Final))
            .await;
        created.push(t);
    }
    for t in created.iter().step_by(3) {
        node.record(&transaction(&[output(t, 0), output(t, 2)], []))
            .await;
    }
    for number in [1, 2] {
        node.start_flow(flow(number)).await;
        let request = LockRequest {
            flow: flow(number),
            seq: 0,
            criteria: Criteria::of_type("coin.Coin"),
            target: LockTarget::Count(4),
            max_states: 10,
        };
        node.lock(request).await;
    }
    let everything = VaultQuery {
        page: PageRequest {
            number: 1,
            size: 1_000,
        },
        ..VaultQuery::new(Criteria::All)
    };
    let states = node.store.vault_query(&everything).await.unwrap().states;
    assert_eq!(states.len(), 36);
    assert_eq!(
        states
            .iter()
            .filter(|state| state.locked_by.is_some())
            .count(),
        8
    );
    assert_eq!(
        states
            .iter()
            .filter(|state| state.status == StateStatus::Consumed)
            .count(),
        8
    );

    let mut runner = TestRunner::default();
    let strategy = queries(states.clone());
    let model = Model { states };
    for _ in 0..tier::scale(150, 250) {
        let query = strategy.new_tree(&mut runner).unwrap().current();
        let page = node
            .store
            .vault_query(&query)
            .await
            .unwrap_or_else(|error| panic!("{query:?}: {error:?}"));
        let found: Vec<StateRef> = page
            .states
            .iter()
            .map(|state| state.state.reference)
            .collect();
        assert_eq!((page.total, found), model.evaluate(&query), "{query:?}");
    }
}

#[rstest]
#[case(Engine::Sqlite)]
#[case(Engine::Postgres)]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_queries_are_rejected(#[case] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let bad = [
        Criteria::column("coin", "nothing", Cmp::Equal, 1i64),
        Criteria::column("nothing", "quantity", Cmp::Equal, 1i64),
        Criteria::column("coin", "quantity", Cmp::Equal, "text"),
        Criteria::column("coin", "quantity\" OR 1=1 --", Cmp::Equal, 1i64),
        Criteria::Or(
            (0..40)
                .map(|n| {
                    Criteria::Refs(vec![
                        StateRef::new(
                            transaction(&[], [coin(1, "USD", &us())]).id(),
                            n
                        );
                        900
                    ])
                })
                .collect(),
        ),
    ];
    for criteria in bad {
        let error = store
            .vault_query(&VaultQuery::new(criteria))
            .await
            .unwrap_err();
        assert!(matches!(error, Error::Query(_)), "{error:?}");
    }
    let sort = vec![Sort {
        by: SortKey::Column {
            schema: "coin".into(),
            column: "x".into(),
        },
        descending: false,
    }];
    let error = store
        .vault_query(&VaultQuery {
            sort,
            ..VaultQuery::default()
        })
        .await
        .unwrap_err();
    assert!(matches!(error, Error::Query(_)), "{error:?}");
}
