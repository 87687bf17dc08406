//! Tests the default status, page cursors and aggregates of vault queries at their limits.

use std::time::Instant;

use quorate_flow::{Finality, StatesToRecord};
use quorate_ledger::StateRef;
use quorate_ledger::limits::GROUPS_PER_PAGE;
use quorate_ledger::schema::ColumnValue;
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, AggregateValue, Cmp, Criteria, Field, Page, PageRequest, QueryError,
    VaultQuery,
};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, Error, UnitOfWork};
use rstest::rstest;
use serde_json::{Value, json};

use crate::support::*;

fn amounts(page: &Page) -> Vec<i64> {
    let states = page.states.iter();
    states.map(|row| amount(&row.state.state)).collect()
}

async fn spend(node: &Node, state: StateRef) {
    node.record(&transaction(&[state], [])).await;
}

/// Runs an aggregate query, and returns its result or its error message as JSON.
async fn aggregate(node: &Node, query: Value) -> Value {
    let query: AggregateQuery = serde_json::from_value(query).unwrap();
    match node.store.vault_aggregate(&query).await {
        Ok(groups) => json!(groups),
        Err(Error::Query(error)) => json!(error.to_string()),
        Err(error) => panic!("{query:?}: {error:?}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn consumed_states_need_an_explicit_status(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    // The coins 1 and 3 are consumed.
    let dollars = node.issue("USD", &[1, 2]).await;
    let euros = node.issue("EUR", &[3, 4]).await;
    spend(&node, output(&dollars, 0)).await;
    spend(&node, output(&euros, 0)).await;
    let currency = |code: &str| json!(Criteria::column("coin", "currency", Cmp::Equal, code));
    let usd = currency("USD");
    let eur = currency("EUR");
    let [unconsumed, consumed, any] =
        ["unconsumed", "consumed", "all"].map(|status| json!({ "status": status }));
    let spent_usd = json!({ "and": [consumed, usd] });
    // This is the most that one criterion allows.
    let references = Vec::from_iter((0..1_000).map(|index| output(&dollars, index)));
    let cases: [(Value, &[i64]); 16] = [
        (json!({ "stateTypes": ["coin.Coin"] }), &[2, 4]),
        (json!({ "refs": references }), &[2]),
        (usd.clone(), &[2]),
        (json!({ "and": [] }), &[2, 4]),
        (json!({ "not": usd }), &[4]),
        (json!({ "or": [unconsumed, usd] }), &[2, 4]),
        (json!({ "not": { "and": [unconsumed, usd] } }), &[4]),
        (json!({ "not": spent_usd }), &[2, 4]),
        (json!({ "not": consumed }), &[2, 4]),
        (json!({ "not": unconsumed }), &[1, 3]),
        (json!("all"), &[1, 2, 3, 4]),
        (spent_usd.clone(), &[1]),
        (json!({ "and": [any, { "not": usd }] }), &[3, 4]),
        (json!({ "or": [spent_usd, eur] }), &[1, 4]),
        (json!({ "and": [{ "or": [spent_usd, eur] }, { "and": [] }] }), &[1, 4]),
        (json!({ "and": [{ "or": [spent_usd, eur] }, any] }), &[1, 3, 4]),
    ];
    for (criteria, expected) in cases {
        let query = json!({ "criteria": criteria });
        let count = json!([{ "key": [], "values": [{ "integer": expected.len().to_string() }] }]);
        assert_eq!(aggregate(&node, query.clone()).await, count, "{criteria}");
        let query: VaultQuery = serde_json::from_value(query).unwrap();
        let page = node.store.vault_query(&query).await.unwrap();
        assert_eq!(amounts(&page), expected, "{criteria}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn cursor_survives_vault_changes(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let issue = node.issue("USD", &[1, 2, 3, 4, 5]).await;
    let mut query = VaultQuery { page: PageRequest::first(2), ..VaultQuery::default() };
    let mut pages = Vec::new();
    for round in 0..3 {
        let page = node.store.vault_query(&query).await.unwrap();
        assert_eq!((page.total, page.next.is_some()), (None, round < 2));
        pages.push(amounts(&page));
        // With an offset, consuming the state at the cursor would hide another state.
        spend(&node, page.states[1].state.reference).await;
        if round == 0 {
            node.issue("USD", &[6]).await;
        }
        query.page.after = page.next;
    }
    assert_eq!(pages, [[1, 2], [3, 4], [5, 6]]);

    // These cursors have a valid checksum, but do not fit the sort order.
    let id = ColumnValue::from(issue.id().as_bytes().to_vec());
    for position in [
        vec![],
        vec![1.into(), 1.into(), 1.into()],
        vec![ColumnValue::Null, 1.into()],
        vec![id, "1".into()],
    ] {
        query.page.after = Some(query.cursor_after(&position));
        let error = node.store.vault_query(&query).await.unwrap_err();
        assert!(matches!(error, Error::Query(QueryError::PageCursor)), "{error:?}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn sums_are_exact_beyond_64_bits(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let quantity = || Field::column("coin", "quantity");
    let mut query = AggregateQuery {
        aggregates: vec![Aggregate::Sum(quantity()), Aggregate::Avg(quantity())],
        ..AggregateQuery::default()
    };
    let groups = node.store.vault_aggregate(&query).await.unwrap();
    assert_eq!(groups[0].values, [AggregateValue::Null, AggregateValue::Null]);

    node.issue("MAX", &[i64::MAX, i64::MAX, i64::MAX - 1]).await;
    node.issue("MIN", &[i64::MIN, i64::MIN, -1, 3]).await;
    query.group_by = vec![Field::column("coin", "currency")];
    let groups = node.store.vault_aggregate(&query).await.unwrap();
    let expected = [
        (i128::from(i64::MAX) * 3 - 1, "9223372036854775806.666667"),
        (i128::from(i64::MIN) * 2 + 2, "-4611686018427387903.500000"),
    ];
    let expected = expected.map(|(sum, average)| {
        [AggregateValue::Integer(sum), AggregateValue::Decimal(average.into())]
    });
    let found = Vec::from_iter(groups.into_iter().map(|group| group.values));
    assert_eq!(found, expected);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn invalid_aggregates_are_rejected(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.issue(&"é".repeat(1_024), &[1]).await;
    node.issue("USD", &Vec::from_iter(1..=1_000)).await;
    let by = |field: &str| json!({ "groupBy": [field] });
    for (field, expected) in [("coin.quantity", 1_000), ("coin.currency", 2)] {
        let groups = aggregate(&node, by(field)).await;
        assert_eq!(groups.as_array().unwrap().len(), expected);
    }
    node.issue(&"é".repeat(1_100), &[1_001]).await;
    let of = |function: &str, field: &str| json!({ "aggregates": [{ function: field }] });
    for (query, expected) in [
        (by("coin.quantity"), "more than 1000 groups"),
        (by("coin.currency"), "coin.currency is longer than 1024"),
        (of("max", "coin.currency"), "longer than 1024"),
        (by("coin.nothing"), "no installed application has"),
        (of("sum", "coin.currency"), "need an integer column"),
        (of("avg", "notary"), "cannot aggregate notary"),
        (of("min", "coin.memo"), "cannot aggregate coin.memo"),
    ] {
        let error = aggregate(&node, query).await;
        assert!(error.as_str().unwrap().contains(expected), "{error}");
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn no_state_blocks_a_paged_aggregate(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    node.issue("USD", &Vec::from_iter(1..=999)).await;
    // A page ends with the first of these keys. The last two are equal after truncation.
    for length in [1_024, 1_100, 1_200] {
        node.issue(&"é".repeat(length), &[1]).await;
    }
    let mut query = AggregateQuery {
        group_by: vec![Field::column("coin", "currency"), Field::column("coin", "quantity")],
        after: Some(Vec::new()),
        ..AggregateQuery::default()
    };
    let mut groups = Vec::new();
    for _ in 0..=1_000 / GROUPS_PER_PAGE {
        let page = node.store.vault_aggregate(&query).await.unwrap();
        query.after = Some(page.last().unwrap().key.clone());
        groups.extend(page);
    }
    assert!(node.store.vault_aggregate(&query).await.unwrap().is_empty());
    assert_eq!(groups.len(), 1_001);
    assert!(groups.is_sorted_by(|a, b| a.key < b.key));
    assert_eq!(groups[1_000].key[0], AggregateValue::Text("é".repeat(1_025)));
    assert_eq!(groups[1_000].values, [AggregateValue::Integer(2)]);
}

/// Prints the duration of aggregates and pages in a vault of 100,000 coins. Run it with `--release`.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_large_vault(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    for _ in 0..100 {
        let mut unit = UnitOfWork::default();
        for _ in 0..100 {
            let issue = transaction(&[], vec![coin(1, "USD", &us()); 10]);
            let recorded = recording(&issue, StatesToRecord::OnlyRelevant, Finality::Final);
            unit.recordings.extend(recorded.recordings);
        }
        node.commit(unit).await;
    }
    if engine == Postgres {
        // Autovacuum would do this within a minute.
        db.run_sql("VACUUM ANALYZE").await;
    }
    let sum = json!([{ "sum": "coin.quantity" }]);
    let typed = Criteria::of_type("coin.Coin");
    for query in [
        json!({}),
        json!({ "aggregates": sum, "groupBy": ["coin.currency"] }),
        json!({ "aggregates": sum, "groupBy": ["coin.currency", "softLock"] }),
        json!({ "aggregates": sum, "groupBy": ["coin.currency"], "criteria": typed }),
    ] {
        let mut durations = Vec::new();
        for _ in 0..7 {
            let started = Instant::now();
            assert!(aggregate(&node, query.clone()).await.is_array());
            durations.push(started.elapsed());
        }
        durations.sort();
        println!("{engine:?} {query}: median {:.0?}, best {:.0?}", durations[3], durations[0]);
    }
    for criteria in [Criteria::unconsumed(), typed] {
        let mut query = VaultQuery::new(criteria);
        query.page = PageRequest::first(200);
        let mut durations = Vec::new();
        while durations.is_empty() || query.page.after.is_some() {
            let started = Instant::now();
            query.page.after = node.store.vault_query(&query).await.unwrap().next;
            durations.push(started.elapsed());
        }
        let first = &durations[..3];
        let last = &durations[497..];
        println!("{engine:?} {:?}: pages {first:.1?} to {last:.1?}", query.criteria);
    }
}
