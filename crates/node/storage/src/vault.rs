//! Reads pages of vault states and vault updates.

use std::collections::BTreeMap;

use quorate_ledger::UniqueId;
use quorate_ledger::vault::{
    Cursor, Page, QueryError, SortKey, StateStatus, VaultQuery, VaultState, VaultUpdate,
};

use crate::Store;
use crate::error::Error;
use crate::filter::Filter;
use crate::schemas::Schemas;
use crate::sql::{Row, values};

/// Maximum number of vault updates that one call returns.
pub const MAX_UPDATES: u32 = 1_000;

const STATE_COLUMNS: &str =
    "v.tx_id, v.idx, v.state, v.status, v.recorded_at, v.consumed_at, v.consumed_by, l.flow_id";

fn order(filter: &mut Filter, schemas: &Schemas, query: &VaultQuery) -> Result<String, QueryError> {
    let mut keys = Vec::new();
    for sort in &query.sort {
        let direction = if sort.descending { " DESC" } else { "" };
        let mut nullable =
            |column: &str| keys.push(format!("({column} IS NULL), {column}{direction}"));
        match &sort.by {
            SortKey::ConsumedAt => nullable("v.consumed_at"),
            SortKey::Column { schema, column } => {
                nullable(&filter.column(schemas, schema, column)?)
            }
            SortKey::Recorded => keys.push(format!("v.produced_seq{direction}")),
            SortKey::StateType => keys.push(format!("v.state_type{direction}")),
            SortKey::Reference => keys.push(format!("v.tx_id{direction}, v.idx{direction}")),
        }
    }
    keys.push("v.produced_seq, v.idx".into());
    Ok(keys.join(", "))
}

impl Store {
    /// Returns one page of the vault states that match `query`, and the total number of matches,
    /// from one consistent snapshot.
    pub async fn vault_query(&self, query: &VaultQuery) -> Result<Page, Error> {
        let operation = "querying the vault";
        query.validate()?;
        let mut filter = Filter::new(self.schemas(), &query.criteria)?;
        let order = order(&mut filter, self.schemas(), query)?;
        let (count, values) = filter.select(self.schemas(), "COUNT(*)", "");
        let page = query.page;
        let offset = i64::from(page.size) * i64::from(page.number - 1);
        let (limit, offset) = (filter.bind(page.size), filter.bind(offset));
        let rest = format!("ORDER BY {order} LIMIT {limit} OFFSET {offset}");
        let (select, select_values) = filter.select(self.schemas(), STATE_COLUMNS, &rest);
        let found = self.database().snapshot(async move |connection| {
            connection.enable_custom_plans(operation).await?;
            let total = connection.fetch_dynamic(operation, count, values).await?;
            let total = total.first().map_or(Ok(0), |row| row.count(0))?;
            let rows = connection.fetch_dynamic(operation, select, select_values);
            let rows = rows.await?;
            Ok(Page {
                states: rows.iter().map(vault_state).collect::<Result<_, _>>()?,
                total,
                number: page.number,
                size: page.size,
            })
        });
        found.await
    }

    /// Returns up to `limit` (at most [`MAX_UPDATES`]) vault updates after `cursor`, oldest first.
    /// A caller that continues from the cursor of the last update receives every update exactly
    /// once.
    pub async fn vault_updates_since(
        &self,
        cursor: Cursor,
        limit: u32,
    ) -> Result<Vec<VaultUpdate>, Error> {
        let operation = "reading vault updates";
        let after = i64::try_from(cursor.0).unwrap_or(i64::MAX);
        let limit = i64::from(limit.min(MAX_UPDATES));
        self.database()
            .snapshot(async move |connection| {
                let sql = "SELECT seq FROM (
                        SELECT seq FROM (SELECT DISTINCT produced_seq AS seq FROM vault_states
                            WHERE produced_seq > $1 ORDER BY produced_seq LIMIT $2) p
                        UNION
                        SELECT seq FROM (SELECT DISTINCT consumed_seq AS seq FROM vault_states
                            WHERE consumed_seq > $1 ORDER BY consumed_seq LIMIT $2) c) both_kinds
                    ORDER BY seq LIMIT $2";
                let positions = connection.fetch(operation, sql, values![after, limit]);
                let Some(last) = positions.await?.pop() else {
                    return Ok(Vec::new());
                };
                let last = last.int(0)?;
                let produced = "SELECT produced_seq, tx_id, recorded_at, tx_id, idx, state
                    FROM vault_states WHERE produced_seq > $1 AND produced_seq <= $2
                    ORDER BY produced_seq, idx";
                let consumed = "SELECT consumed_seq, consumed_by, consumed_at,
                    tx_id, idx, state FROM vault_states
                    WHERE consumed_seq > $1 AND consumed_seq <= $2
                    ORDER BY consumed_seq, tx_id, idx";
                let mut updates: BTreeMap<u64, VaultUpdate> = BTreeMap::new();
                for (sql, is_new) in [(produced, true), (consumed, false)] {
                    let rows = connection.fetch(operation, sql, values![after, last]);
                    for row in rows.await? {
                        let seq = row.count(0)?;
                        let update = VaultUpdate {
                            cursor: Cursor(seq),
                            tx: row.tx_id(1)?,
                            produced: Vec::new(),
                            consumed: Vec::new(),
                            recorded_at: row.timestamp(2)?,
                        };
                        let update = updates.entry(seq).or_insert(update);
                        let state = row.state(3)?;
                        match is_new {
                            true => update.produced.push(state),
                            false => update.consumed.push(state),
                        }
                    }
                }
                Ok(updates.into_values().collect())
            })
            .await
    }

    /// Returns the cursor at the current end of the stream of vault updates.
    pub async fn vault_cursor(&self) -> Result<Cursor, Error> {
        let operation = "reading the vault cursor";
        let sql = "SELECT value FROM counters WHERE name = 'vault'";
        let rows = self.fetch_rows(operation, sql, values![]).await?;
        let value = rows.first().map_or(Ok(0), |row| row.count(0));
        Ok(Cursor(value?))
    }
}

fn vault_state(row: &Row) -> Result<VaultState, Error> {
    let status = match row.int(3)? {
        0 => StateStatus::Unconsumed,
        _ => StateStatus::Consumed,
    };
    let holder = |row: &Row, column| row.array(column, "soft lock holder");
    Ok(VaultState {
        state: row.state(0)?,
        status,
        recorded_at: row.timestamp(4)?,
        consumed_at: row.opt_timestamp(5)?,
        consumed_by: row.optional(6, Row::tx_id)?,
        locked_by: row.optional(7, holder)?.map(UniqueId::from_bytes),
    })
}
