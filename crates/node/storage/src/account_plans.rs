//! Tests that the queries for one account, or for one page of accounts, do not read the others.

use quorate_cash::CashApp;
use quorate_flow::App as _;
use quorate_identity::{AccountId, KeyPair, PublicKey, X500Name};
use quorate_ledger::account::{Account, AccountLookup};
use quorate_ledger::fresh_key::fresh_keys_of;
use quorate_ledger::vault::{Aggregate, AggregateQuery, Cmp, Criteria, Field, PageRequest};
use quorate_testkit::postgres::Postgres;
use quorate_testkit::tier;
use rstest::rstest;

use crate::database::ConnectionPurpose;
use crate::filter::Filter;
use crate::options::Engine;
use crate::reads::browse::totals_statements;
use crate::selection::search::range_statement;
use crate::sql::{Connection, Value};
use crate::vault::{configure_planner, page_statement};
use crate::{Store, aggregate, migrate};

/// The most rows that a step of a PostgreSQL plan may read. A page has 20.
const MAX_ROWS_READ: u64 = 100;

const NOTARY: &str = "O=Notary, L=Osaka, C=JP";

/// Returns the SQL that creates `count` accounts, each with a coin in a pool of its own.
fn accounts_sql(host: &PublicKey, count: u64) -> String {
    let last = 2 * count;
    let key = format!("'account:' || substr('{:032}', length('' || n) + 1) || n || '@{host}'", 0);
    let numbered = "(SELECT tx_id, idx, state_type, (produced_seq + 1) / 2 AS n FROM vault_states)";
    format!(
        "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {last})
         INSERT INTO vault_states (tx_id, idx, state_type, contract, notary, state, participants,
             status, produced_seq, recorded_at, pool_key, subpool_key, quantity)
         SELECT {{random16}}, 0, CASE i % 2 WHEN 0 THEN 'coin' ELSE 'account' END, '', '{NOTARY}',
             {{random16}}, {{random16}}, 0, i, i, CASE i % 2 WHEN 0 THEN i END,
             CASE i % 2 WHEN 0 THEN i END, 1 FROM n;
         INSERT INTO quorate_accounts SELECT tx_id, idx, '{host}', 'c' || n, {key}
             FROM {numbered} v WHERE state_type = 'account';
         INSERT INTO cash_states SELECT tx_id, idx, 'GBP', 1, {key}, '', '', ''
             FROM {numbered} v WHERE state_type = 'coin';"
    )
}

/// Checks that a query has a result, and starts with a seek that `index` describes.
async fn check(connection: &mut Connection, index: &str, (sql, values): (String, Vec<Value>)) {
    let found = connection.fetch_dynamic("querying", sql.clone(), values.clone()).await.unwrap();
    assert!(!found.is_empty(), "{sql}");
    let engine = connection.engine();
    let (explain, column) = match engine {
        Engine::Sqlite => ("EXPLAIN QUERY PLAN", 3),
        Engine::Postgres => ("EXPLAIN (ANALYZE, COSTS OFF, TIMING OFF)", 0),
    };
    let rows = connection.fetch_dynamic("planning", format!("{explain} {sql}"), values).await;
    let lines = Vec::from_iter(rows.unwrap().iter().map(|row| row.text(column).unwrap()));
    let plan = lines.join("\n");
    if engine == Engine::Sqlite {
        let first =
            lines.iter().find(|line| line.starts_with("SEARCH") || line.starts_with("SCAN"));
        assert!(first.unwrap().contains(index), "{plan}");
        // A sort would read the whole range.
        assert!(!index.contains('>') || !plan.contains("B-TREE FOR ORDER BY"), "{plan}");
        return;
    }
    for label in ["rows=", "loops=", "Removed by Filter: ", "Removed by Join Filter: "] {
        for rest in plan.split(label).skip(1) {
            let digits = rest.split(|it: char| !it.is_ascii_digit()).next().unwrap();
            assert!(digits.parse::<u64>().unwrap() <= MAX_ROWS_READ, "{plan}");
        }
    }
}

#[rstest]
#[tokio::test]
async fn queries_for_an_account_do_not_read_the_others(
    #[values(Engine::Sqlite, Engine::Postgres)] engine: Engine,
) {
    let directory = tempfile::tempdir().unwrap();
    let server = (engine == Engine::Postgres).then(|| Postgres::shared().unwrap());
    let url = match &server {
        Some(server) => server.create_database("account_plans").unwrap(),
        None => format!("sqlite:{}/node.db", directory.path().display()),
    };
    let mut schemas = CashApp.schemas();
    schemas.push(Account::schema());
    let store = Store::connect(url.parse().unwrap(), schemas).await.unwrap();
    migrate::execute(&store).await.unwrap();
    let schemas = &store.schemas();
    let host = KeyPair::ed25519_from_seed(&[1; 32]).public().clone();
    let mut writer = store.database().connect(ConnectionPurpose::Write).await.unwrap();
    writer.script(&accounts_sql(&host, tier::scale(5_000, 100_000))).await.unwrap();
    // The account `c2000` has its coin in the pool 4000, and the next one under a fresh key.
    let [key, next] = [0x2000_u128, 0x2001].map(|id| host.for_account(AccountId(id.to_be_bytes())));
    let fresh = fresh_keys_of(&key);
    let sql = format!("UPDATE cash_states SET owner_key = '{fresh}' WHERE owner_key = '{next}'");
    writer.script(&sql).await.unwrap();
    if engine == Engine::Postgres {
        writer.script("ANALYZE vault_states, quorate_accounts, cash_states").await.unwrap();
    }
    writer.close().await;

    let name = "c2000".parse().unwrap();
    let cash = |column, value: String| Criteria::column("cash", column, Cmp::Equal, value);
    let notaries = Criteria::Notaries(vec![NOTARY.parse::<X500Name>().unwrap()]);
    let owned = cash("owner_key", key.to_string()).and(notaries);
    let mut connection = store.reader().await.unwrap();

    let pounds = owned.clone().and(cash("currency", "GBP".into()));
    let range = schemas.index_ranges("cash", "amount", &pounds).unwrap().column;
    let filter = Filter::new(schemas, &pounds).unwrap();
    let selection = range_statement(filter, schemas, "v.tx_id", (range, 4_000), Some("10"));
    check(&mut connection, "vault_pool (pool_key=?)", selection).await;

    connection.begin_snapshot().await.unwrap();
    let mut listings = [None, Some(&name)].map(|after| Account::listing(&host, after));
    listings.iter_mut().for_each(|query| query.page = PageRequest::first(20));
    let [first_page, later_page] = listings;
    for (index, query) in [
        ("by_name (host_key=? AND name=?)", AccountLookup::Named(host.clone(), name).query()),
        ("by_key (account_key=?)", AccountLookup::Key(key.clone()).query()),
        ("by_name (host_key=? AND name>?)", first_page),
        ("by_name (host_key=? AND name>?)", later_page),
    ] {
        configure_planner(&mut connection, &query).await.unwrap();
        let filter = Filter::for_query(schemas, &query.criteria).unwrap();
        let (_, sql, values) = page_statement(filter, schemas, &query).unwrap();
        check(&mut connection, index, (sql, values)).await;
    }

    // One statement is for the account's own key, and one for its fresh keys.
    let totals: [_; 2] = totals_statements(schemas, &key, 10).unwrap().try_into().unwrap();
    for statement in totals {
        check(&mut connection, "by_owner (owner_key=?)", statement).await;
    }

    // The query of `cash.Balance`.
    let balance = AggregateQuery {
        criteria: owned,
        group_by: vec![Field::column("cash", "currency"), Field::SoftLock],
        aggregates: vec![Aggregate::Sum(Field::column("cash", "amount")), Aggregate::Count],
        after: Some(Vec::new()),
    };
    let statement = aggregate::Statement::new(schemas, &balance).unwrap();
    check(&mut connection, "by_owner (owner_key=?)", (statement.sql, statement.values)).await;
    connection.rollback().await.unwrap();
}
