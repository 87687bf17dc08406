//! Tests child tables on both engines, and that the test kit's vault gives the same results.

use std::sync::Arc;

use quorate_app_test::MockNetwork;
use quorate_flow::{LockTarget, StatesToRecord};
use quorate_ledger::limits::MAX_CHILD_ROWS;
use quorate_ledger::schema::{Column, ColumnKind, ColumnValue, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{
    Aggregate, AggregateQuery, Cmp, Criteria, Field, Group, Page, Sort, SortKey, VaultQuery,
};
use quorate_ledger::{SignedTransaction, TransactionState};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{Engine, LockRequest, Store, UnitOfWork, lease, migrate};
use quorate_testkit::assert_contains;
use rstest::rstest;

use crate::support::*;
use crate::vault::CoinApp;
use crate::{archive, dumps};

const PARTS: &str = "coin_parts";

/// Maps a coin with the currency `a:1,b:` to the rows ("a", 1) and ("b", null).
fn parts() -> MappedSchema {
    let columns = vec![
        Column::required("kind", ColumnKind::Text),
        Column::nullable("size", ColumnKind::BigInt),
    ];
    MappedSchema {
        name: PARTS,
        table: PARTS,
        versions: vec![
            SchemaChange::AddChildTable { columns },
            SchemaChange::AddIndex { name: "by_kind", columns: vec!["kind"] },
        ],
        state_types: vec!["coin.Coin"],
        map: Mapper::many(|state| {
            let text = std::str::from_utf8(&state.data).unwrap();
            let parts = text.split([' ', ',']).filter_map(|part| part.split_once(':'));
            parts.map(|(kind, size)| vec![kind.into(), size.parse::<i64>().ok().into()]).collect()
        }),
    }
}

/// Returns the coins' ordinary table, and two child tables with the same rows.
fn schemas() -> Vec<MappedSchema> {
    vec![coins(), parts(), MappedSchema { name: "coin_copy", table: "coin_copy", ..parts() }]
}

async fn migrated(db: &Db, schemas: Vec<MappedSchema>) -> Store {
    let store = db.store_with(schemas).await;
    migrate::execute(&store).await.unwrap();
    store
}

/// Issues the coins 1 to 5, and consumes the last one.
fn history() -> [SignedTransaction; 2] {
    let parts = ["a:1,b:9", "a:9,a:9,b:1", "b:", "none", "a:100"];
    let issued = transaction(&[], (1..).zip(parts).map(|(number, it)| coin(number, it, &us())));
    let spent = transaction(&[output(&issued, 4)], []);
    [issued, spent]
}

fn kind(name: &str) -> Criteria {
    Criteria::column(PARTS, "kind", Cmp::Equal, name)
}

fn large() -> Criteria {
    Criteria::column(PARTS, "size", Cmp::Greater, 5_i64)
}

fn not(criteria: Criteria) -> Criteria {
    Criteria::Not(Box::new(criteria))
}

fn descending(schema: &str, column: &str) -> Vec<Sort> {
    let by = SortKey::Column { schema: schema.into(), column: column.into() };
    vec![Sort { by, descending: true }]
}

async fn check_queries(
    query: impl AsyncFn(&VaultQuery) -> Result<Page, String>,
    aggregate: impl AsyncFn(&AggregateQuery) -> Result<Vec<Group>, String>,
) {
    let row = |criteria: &[Criteria]| Criteria::has_row(PARTS, criteria.to_vec());
    let is_first = Criteria::column("coin", "quantity", Cmp::Equal, 1_i64);
    for (criteria, expected) in [
        (kind("a"), vec![2, 1]),
        (Criteria::All.and(kind("a")), vec![5, 2, 1]),
        (not(kind("a")), vec![4, 3]),
        (kind("a").and(large()), vec![2, 1]),
        (row(&[kind("a"), large()]), vec![2]),
        (row(&[kind("b"), not(large())]), vec![3, 2]),
        (row(&[kind("a"), large()]).or(is_first.clone()), vec![2, 1]),
        (row(&[kind("b")]).and(is_first.clone()), vec![1]),
        (not(row(&[])), vec![4]),
        (Criteria::column(PARTS, "size", Cmp::Equal, ColumnValue::Null), vec![3]),
    ] {
        let mut pages = VaultQuery::new(criteria);
        pages.sort = descending("coin", "quantity");
        pages.page.size = 1;
        let mut page = query(&pages).await.unwrap();
        assert_eq!(page.total, Some(expected.len() as u64), "{pages:?}");
        let mut found = vec![amount(&page.states[0].state.state)];
        while page.next.is_some() {
            pages.page.after = page.next;
            page = query(&pages).await.unwrap();
            found.push(amount(&page.states[0].state.state));
        }
        assert_eq!(found, expected, "{pages:?}");
    }

    let size = || Field::column(PARTS, "size");
    let sums = |criteria, group_by| AggregateQuery {
        criteria,
        group_by,
        aggregates: vec![Aggregate::Count, Aggregate::Sum(size())],
        after: None,
    };
    let in_copy = Criteria::column("coin_copy", "kind", Cmp::Equal, "a");
    let by_kind = vec![Field::column(PARTS, "kind")];
    let by_coin = vec![Field::column("coin", "quantity")];
    for (query, expected) in [
        (sums(Criteria::unconsumed(), by_kind), vec![3, 19, 3, 10]),
        (sums(kind("a"), by_coin), vec![1, 1, 2, 18]),
        (sums(large(), Vec::new()), vec![3, 27]),
        (sums(row(&[kind("a"), large()]), Vec::new()), vec![3, 19]),
        (sums(row(&[kind("a")]).and(in_copy).and(kind("b")), Vec::new()), vec![2, 10]),
        // Without a field of the child table, the query counts states.
        (AggregateQuery { criteria: kind("a"), ..AggregateQuery::default() }, vec![2]),
    ] {
        let values = aggregate(&query).await.unwrap().into_iter().flat_map(|group| group.values);
        assert_eq!(Vec::from_iter(values.filter_map(|it| it.as_integer())), expected, "{query:?}");
    }

    let sorted = VaultQuery { sort: descending(PARTS, "size"), ..VaultQuery::new(large()) };
    for (invalid, reason) in [
        (sorted, "can have several rows"),
        (VaultQuery::new(row(&[is_first])), "can only compare"),
        (VaultQuery::new(row(&[not(Criteria::All)])), "can only compare"),
        (VaultQuery::new(Criteria::has_row("nothing", [])), "has a schema nothing"),
    ] {
        assert_contains(&query(&invalid).await.unwrap_err(), reason);
    }
    let two_children = sums(Criteria::All, vec![Field::column("coin_copy", "kind")]);
    assert_contains(&aggregate(&two_children).await.unwrap_err(), "only one child table");
}

fn text(error: quorate_storage::Error) -> String {
    match error {
        quorate_storage::Error::Query(error) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn queries_join_child_tables(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = start_writer(migrated(&db, schemas()).await, "a").await;
    for transaction in history() {
        node.record(&transaction).await;
    }
    check_queries(
        async |query| node.store.vault_query(query).await.map_err(text),
        async |query| node.store.vault_aggregate(query).await.map_err(text),
    )
    .await;

    node.start_flow(flow(1)).await;
    let request = |target| LockRequest { criteria: kind("a"), ..lock_request(1, 0, target) };
    let sizes = LockTarget::Sum { schema: PARTS.into(), column: "size".into(), at_least: 1 };
    assert_contains(&format!("{:?}", node.lock_error(request(sizes)).await), "ChildColumn");
    // The second coin has two matching rows, but counts once.
    assert_contains(&format!("{:?}", node.lock_error(request(sum(4))).await), "Insufficient");
    assert_eq!(node.lock(request(sum(3))).await.len(), 2);
}

#[tokio::test]
async fn mock_network_joins_child_tables() {
    let mut net = MockNetwork::new(Arc::new(CoinApp(schemas())), &["Alice"]);
    for transaction in history() {
        net.import("Alice", transaction, StatesToRecord::AllVisible);
    }
    let node = net.node("Alice");
    check_queries(
        async |query| node.query(query).map_err(|error| error.to_string()),
        async |query| node.aggregate(query).map_err(|error| error.to_string()),
    )
    .await;
}

async fn row_count(store: &Store) -> i128 {
    let aggregates = vec![Aggregate::Count, Aggregate::Max(Field::column(PARTS, "size"))];
    let query = AggregateQuery { criteria: Criteria::All, aggregates, ..Default::default() };
    store.vault_aggregate(&query).await.unwrap()[0].values[0].as_integer().unwrap()
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn child_rows_are_backfilled_archived_and_restored(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let old = node(&db).await;
    let first = archive::signed(transaction(&[], [coin(1, "a:1,a:1,b:2", &us())]));
    old.record(&first).await;
    old.record(&archive::signed(transaction(&[output(&first, 0)], []))).await;
    old.issue("c:3,d:4", &[2]).await;
    lease::release(&old.store, old.writer.fence()).await.unwrap();

    let node = start_writer(migrated(&db, schemas()).await, "b").await;
    let all = dumps::rows(&node.store, PARTS).await;
    assert_eq!(row_count(&node.store).await, 5);

    let plan = archive::plan(&node, archive::cutoff(&node.store).await).await;
    let archived = archive::prune(&node, plan).await;
    assert_eq!(dumps::rows(&node.store, PARTS).await.len(), all.len() - 3);
    node.commit(UnitOfWork::import(archived)).await;
    assert_eq!(dumps::rows(&node.store, PARTS).await, all);

    let other = database(Sqlite).await;
    let copy = other.store_with(schemas()).await;
    dumps::restore(&copy, &dumps::dump(&node.store).await, dumps::OVERWRITE).await.unwrap();
    assert_eq!(dumps::rows(&copy, PARTS).await, all);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn states_with_too_many_rows_are_recorded_without_them(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let with_rows = |count| -> TransactionState { coin(1, &"a:100000,".repeat(count), &us()) };
    let db = database(engine).await;
    let node = start_writer(migrated(&db, vec![parts()]).await, "a").await;
    node.record(&transaction(&[], [with_rows(MAX_CHILD_ROWS + 1), with_rows(1)])).await;
    // The last of these states exceeds the limit of a transaction.
    node.record(&transaction(&[], vec![with_rows(MAX_CHILD_ROWS); 21])).await;
    assert_eq!(node.count(&VaultQuery::default()).await, 23);
    assert_eq!(row_count(&node.store).await, 20_001);

    // A backfill applies the same limits, although it needs several pages for that transaction.
    let other = database(Sqlite).await;
    let copy = other.store_with(vec![parts()]).await;
    dumps::restore(&copy, &dumps::dump(&node.store).await, dumps::OVERWRITE).await.unwrap();
    assert_eq!(row_count(&copy).await, 20_001);
}
