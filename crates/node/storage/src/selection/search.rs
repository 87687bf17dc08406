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
use crate::sql::{Connection, Row, int, values};

const OPERATION: &str = "searching for states to lock";

/// The states that have a soft lock. The outer join makes the database start from the locks.
const LOCKED_STATES: &str = "(SELECT s.* FROM vault_locks k
    LEFT JOIN vault_states s ON s.tx_id = k.tx_id AND s.idx = k.idx)";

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
            let schemas = owned.schemas();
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
            let columns = format!("{sum}, l.flow_id");
            let is_locked = format!("l.flow_id IS NOT NULL AND {} > 0", self.amount);
            let scan = self.filter.scan(schemas, &columns, LOCKED_STATES, &is_locked);
            let sql = scan + " GROUP BY l.flow_id";
            let values = self.filter.clone().into_values();
            for row in connection.fetch_dynamic(OPERATION, sql, values).await? {
                supply.add_locked(row.flow_id(2)?, row.wide_sum(0)?.unwrap_or(0));
            }
            Ok(supply)
        });
        supply.await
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
            let mut filter = filter.clone();
            let column = ranges.column;
            let key = filter.bind(*key);
            let mut sql = filter.scan(schemas, columns, "vault_states", "l.flow_id IS NULL");
            // Unlike `status = 0`, this condition lets the planner use only a selection index.
            sql += &format!(" AND v.status < 1 AND v.{column} = {key}");
            if let Some(limit) = &limit {
                sql += &format!(" ORDER BY v.quantity DESC LIMIT {limit}");
            }
            let found = connection.fetch_dynamic(OPERATION, sql, filter.into_values());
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
        let scan = filter.scan(store.schemas(), columns, &states, "l.flow_id IS NULL");
        let sql = scan + " ORDER BY v.quantity";
        let mut reader = store.reader().await?;
        let rows = reader.fetch_dynamic(OPERATION, sql, filter.into_values());
        let rows = rows.await?;
        let state = |row: &Row| Ok(FreeState::new(row.state_ref(0)?, row.int(2)?));
        rows.iter().map(state).collect()
    }
}
