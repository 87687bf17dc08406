//! The queries of a selection that run outside the write transaction, and may therefore be long.

use quorate_flow::LockTarget;
use quorate_ledger::StateRef;
use quorate_ledger::vault::Criteria;

use super::supply::{FreeState, Supply};
use crate::Store;
use crate::columns::wide_sum_columns;
use crate::error::Error;
use crate::filter::Filter;
use crate::schemas::Schemas;
use crate::selection_index::IndexRanges;
use crate::sql::{Connection, Row, Value, int, values};

const OPERATION: &str = "searching for states to lock";

/// The states that have a soft lock. The outer join makes the database start from the locks.
const LOCKED_STATES: &str = "(SELECT s.* FROM vault_locks k
    LEFT JOIN vault_states s ON s.tx_id = {key k.tx_id} AND s.idx = k.idx)";

/// The search for the states that match one set of criteria.
pub(super) struct Search {
    filter: Filter,
    /// The SQL expression for a state's amount.
    amount: String,
    /// The parts of a selection index that contain the states, if one applies.
    ranges: Option<IndexRanges>,
}

impl Search {
    pub(super) fn new(
        schemas: &Schemas,
        criteria: &Criteria,
        target: &LockTarget,
    ) -> Result<Self, Error> {
        let mut filter = Filter::new(schemas, criteria)?;
        let mut amount = "CAST(1 AS BIGINT)".to_owned();
        let mut ranges = None;
        if let LockTarget::Sum { schema, column, .. } = target {
            amount = filter.numeric_column(schemas, schema, column)?;
            ranges = schemas.index_ranges(schema, column, criteria);
        }
        Ok(Self { filter, amount, ranges })
    }

    /// Reads the `limit` largest unlocked states and the locked amounts from one snapshot. With
    /// `with_total`, it also sums the remaining unlocked states, however many there are.
    pub(super) async fn supply(
        self,
        store: &Store,
        limit: usize,
        with_total: bool,
    ) -> Result<Supply, Error> {
        let owned = store.clone();
        let supply = store.snapshot(async move |connection| {
            let schemas = &owned.schemas();
            if self.ranges.is_none() {
                connection.enable_custom_plans(OPERATION).await?;
            }
            let columns = format!("v.tx_id, v.idx, {}", self.amount);
            let rows = self.unlocked(schemas, connection, &columns, Some(limit));
            let mut free = Vec::new();
            for row in rows.await? {
                free.push(FreeState::new(row.state_ref(0)?, row.int(2)?));
            }
            let mut supply = Supply::new(free, limit);
            let sum = wide_sum_columns(&self.amount).join(", ");
            if with_total && !supply.has_total() {
                let mut total = 0;
                for row in self.unlocked(schemas, connection, &sum, None).await? {
                    total += row.wide_sum(0)?.unwrap_or(0);
                }
                supply.set_total(total);
            }
            let sql = self.locked_amounts_sql(schemas);
            let values = self.filter.clone().into_values();
            for row in connection.fetch_dynamic(OPERATION, sql, values).await? {
                supply.add_locked(row.flow_id(2)?, row.wide_sum(0)?.unwrap_or(0));
            }
            Ok(supply)
        });
        supply.await
    }

    /// Returns the query for the amount that each flow has locked. Its parameters are the filter's.
    fn locked_amounts_sql(&self, schemas: &Schemas) -> String {
        // For the order of the plain column, PostgreSQL could scan its index once for each state.
        let flow = "SUBSTR(l.flow_id, 1)";
        let columns = format!("{}, {flow}", wide_sum_columns(&self.amount).join(", "));
        let is_locked = format!("l.flow_id IS NOT NULL AND {} > 0", self.amount);
        let states = schemas.engine.expand(LOCKED_STATES);
        format!("{} GROUP BY {flow}", self.filter.scan(schemas, &columns, &states, &is_locked))
    }

    /// Selects `columns` from the unlocked states, once for each index range. With a `limit`, the
    /// largest states come first.
    async fn unlocked(
        &self,
        schemas: &Schemas,
        connection: &mut Connection,
        columns: &str,
        limit: Option<usize>,
    ) -> Result<Vec<Row>, Error> {
        let mut filter = self.filter.clone();
        let limit = limit.map(|limit| int(limit as u64)).transpose()?;
        let limit = limit.map(|limit| filter.bind(limit));
        let Some(ranges) = &self.ranges else {
            let amount = &self.amount;
            let mut rest = format!("AND v.status = 0 AND l.flow_id IS NULL AND {amount} > 0");
            if let Some(limit) = limit {
                rest += &format!(" ORDER BY {amount} DESC, v.produced_seq, v.idx LIMIT {limit}");
            }
            let (sql, values) = filter.select(schemas, columns, &rest);
            return connection.fetch_dynamic(OPERATION, sql, values).await;
        };
        let mut rows = Vec::new();
        for key in &ranges.keys {
            let range = (ranges.column, *key);
            let (sql, values) =
                range_statement(filter.clone(), schemas, columns, range, limit.as_deref());
            let found = connection.fetch_dynamic(OPERATION, sql, values);
            rows.extend(found.await?);
        }
        Ok(rows)
    }

    /// Returns the unlocked states among the `limit` smallest of the subpool of `neighbour`,
    /// smallest first. Returns none without a selection index.
    pub(super) async fn smallest(
        &self,
        store: &Store,
        neighbour: StateRef,
        limit: u32,
    ) -> Result<Vec<FreeState>, Error> {
        if self.ranges.is_none() {
            return Ok(Vec::new());
        }
        let sql = "SELECT subpool_key, pool_key FROM vault_states WHERE tx_id = $1 AND idx = $2";
        let parameters = values![&neighbour.tx, neighbour.index];
        let Some(keys) = store.fetch_rows(OPERATION, sql, parameters).await?.pop() else {
            return Ok(Vec::new());
        };
        let (column, key) = match keys.opt_int(0)? {
            Some(key) => ("subpool_key", Some(key)),
            None => ("pool_key", keys.opt_int(1)?),
        };
        let mut filter = self.filter.clone();
        let key = filter.bind(key);
        let limit = filter.bind(limit);
        let states = format!(
            "(SELECT * FROM vault_states WHERE status < 1 AND {column} = {key}
              ORDER BY quantity LIMIT {limit})"
        );
        let columns = "v.tx_id, v.idx, v.quantity";
        let scan = filter.scan(&store.schemas(), columns, &states, "l.flow_id IS NULL");
        let sql = scan + " ORDER BY v.quantity";
        let mut reader = store.reader().await?;
        let rows = reader.fetch_dynamic(OPERATION, sql, filter.into_values());
        let rows = rows.await?;
        let state = |row: &Row| Ok(FreeState::new(row.state_ref(0)?, row.int(2)?));
        rows.iter().map(state).collect()
    }
}

/// Returns the query for the unlocked states that have `key` in the `column` of a selection index.
/// `limit` is an SQL expression.
pub(crate) fn range_statement(
    mut filter: Filter,
    schemas: &Schemas,
    columns: &str,
    (column, key): (&str, i64),
    limit: Option<&str>,
) -> (String, Vec<Value>) {
    let key = filter.bind(key);
    let mut sql = filter.scan(schemas, columns, "vault_states", "l.flow_id IS NULL");
    // Unlike `status = 0`, this condition lets the planner use only a selection index.
    sql += &format!(" AND v.status < 1 AND v.{column} = {key}");
    if let Some(limit) = limit {
        sql += &format!(" ORDER BY v.quantity DESC LIMIT {limit}");
    }
    (sql, filter.into_values())
}

#[cfg(test)]
mod tests {
    use quorate_identity::SecureHash;
    use quorate_ledger::TxId;
    use quorate_testkit::postgres::Postgres;
    use rstest::rstest;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::migrate::core_sql;
    use crate::options::Engine;

    /// Returns the queries for locked amounts, for the oldest states, and for named states.
    fn queries() -> [(String, Vec<Value>); 3] {
        let schemas = Schemas::new(Engine::Postgres, Vec::new()).unwrap();
        let search = Search::new(&schemas, &Criteria::of_type("a"), &LockTarget::Count(1)).unwrap();
        let refs = [0, 1].map(|index| StateRef::new(TxId::new(SecureHash::ZERO), index));
        let mut filter = search.filter.clone();
        let named = filter.named_states(&schemas, &refs);
        let named = filter.scan(&schemas, "v.state, l.flow_id", &named, "v.status < 1");
        [
            (search.locked_amounts_sql(&schemas), search.filter.clone().into_values()),
            search.filter.walk(&schemas, "a", (0, -1), 1, "1"),
            (named, filter.into_values()),
        ]
    }

    /// A session keeps these plans while the vault grows.
    #[rstest]
    #[case::new("selection_plans_new", "SELECT")]
    #[case::vacuumed("selection_plans_vacuumed", "VACUUM ANALYZE")]
    #[tokio::test]
    async fn selection_plans_use_keys_on_empty_tables(#[case] name: &str, #[case] setup: &str) {
        let server = Postgres::shared().unwrap();
        let url = server.create_database(name).unwrap();
        let database = Database::open(url.parse().unwrap()).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        connection.script(&core_sql()).await.unwrap();
        connection.script(setup).await.unwrap();
        for (number, (sql, parameters)) in queries().into_iter().enumerate() {
            let types = parameters.iter().map(|value| match value {
                Value::Int(_) => "BIGINT",
                Value::Text(_) => "TEXT",
                Value::Bytes(_) => "BYTEA",
            });
            let types = Vec::from_iter(types).join(", ");
            connection.script(&format!("PREPARE plan{number} ({types}) AS {sql}")).await.unwrap();
            let nulls = vec!["NULL"; parameters.len()].join(", ");
            let explain = format!("EXPLAIN EXECUTE plan{number}({nulls})");
            let rows = connection.fetch_dynamic("planning", explain, values![]).await.unwrap();
            let lines = Vec::from_iter(rows.iter().map(|row| row.text(0).unwrap()));
            let plan = lines.join("\n");
            assert!(!plan.contains("Seq Scan") && !plan.contains("unconsumed_order"), "{plan}");
            for (index, line) in lines.iter().enumerate() {
                // The locked amounts need one scan of all locks.
                if line.contains("Scan using") && !line.contains("vault_locks k") {
                    let is_seek = lines.get(index + 1).is_some_and(|it| it.contains("Index Cond"));
                    assert!(is_seek, "{plan}");
                }
            }
        }
        connection.close().await;
    }
}
