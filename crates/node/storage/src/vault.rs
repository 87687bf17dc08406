//! Reads pages of vault states and vault updates.
//!
//! Peers choose the size of states, so both reads look at the sizes before they load large states.

mod updates;

use quorate_ledger::vault::{
    Criteria, Page, QueryError, SortKey, StateStatus, VaultQuery, VaultState, page_length,
};
use quorate_ledger::{StateAndRef, UniqueId};

pub use self::updates::MAX_UPDATES;
use crate::Store;
use crate::error::Error;
use crate::filter::Filter;
use crate::options::Engine;
use crate::order::Order;
use crate::schemas::Schemas;
use crate::sql::{Connection, Row, Value, values};

/// The largest state that the statement for a page returns, in bytes. A larger one is read
/// separately, if it fits on the page.
const MAX_INLINE_BYTES: usize = 16 * 1024;

/// The column of a page's row that has the state's size. The sort keys follow it.
const SIZE_COLUMN: usize = 8;

/// Returns the order of a query, and the SQL and parameters that select its page.
pub(crate) fn page_statement(
    mut filter: Filter,
    schemas: &Schemas,
    query: &VaultQuery,
) -> Result<(Order, String, Vec<Value>), QueryError> {
    let page = &query.page;
    let order = Order::new(&mut filter, schemas, query)?;
    let mut rest = match query.position()? {
        Some(position) => format!("AND {} ", order.after(&mut filter, position)?),
        None => String::new(),
    };
    // The extra row shows whether another page follows.
    let limit = filter.bind(page.size + 1);
    rest += &format!("ORDER BY {} LIMIT {limit}", order.terms());
    if page.number > 1 {
        let skipped = i64::from(page.size) * i64::from(page.number - 1);
        rest += &format!(" OFFSET {}", filter.bind(skipped));
    }
    let columns = format!(
        "v.tx_id, v.idx, CASE WHEN LENGTH(v.state) <= {MAX_INLINE_BYTES} THEN v.state END, v.status,
         v.recorded_at, v.consumed_at, v.consumed_by, l.flow_id, CAST(LENGTH(v.state) AS BIGINT), {}",
        order.columns()
    );
    let (select, values) = filter.select(schemas, &columns, &rest);
    Ok((order, select, values))
}

/// Sets PostgreSQL's planner options for a page query, until the end of the transaction.
pub(crate) async fn configure_planner(
    connection: &mut Connection,
    query: &VaultQuery,
) -> Result<(), Error> {
    let operation = "planning a vault query";
    connection.enable_custom_plans(operation).await?;
    let is_unconsumed = matches!(
        query.criteria.with_default_status(),
        Criteria::And(parts) if parts.contains(&Criteria::unconsumed())
    );
    let is_indexed = query.sort.iter().all(|sort| sort.by == SortKey::Recorded);
    if connection.engine() == Engine::Postgres && is_unconsumed && is_indexed {
        // The planner assumes that unconsumed states are spread evenly, but most are recent. With
        // an incremental sort, it could choose `vault_produced` and read every consumed state.
        let sql = "SELECT set_config('enable_incremental_sort', 'off', true)
            WHERE current_setting('enable_incremental_sort', true) = 'on'";
        connection.fetch(operation, sql, values![]).await?;
    }
    Ok(())
}

impl Store {
    /// Returns one page of the vault states that match `query`, and the total number of matches if
    /// the query asks for it, from one consistent snapshot. Large states shorten the page; see
    /// [`page_length`].
    pub async fn vault_query(&self, query: &VaultQuery) -> Result<Page, Error> {
        self.vault_query_up_to(query, usize::MAX).await
    }

    /// Like [`Self::vault_query`], but ends the page after `max_states`, which must be positive.
    /// Unlike a smaller page size, this does not move the start of a numbered page.
    pub async fn vault_query_up_to(
        &self,
        query: &VaultQuery,
        max_states: usize,
    ) -> Result<Page, Error> {
        let operation = "querying the vault";
        query.validate()?;
        let schemas = &self.schemas();
        let page = &query.page;
        let filter = Filter::for_query(schemas, &query.criteria)?;
        let (count, count_values) = filter.select(schemas, "COUNT(*)", "");
        let (order, select, values) = page_statement(filter, schemas, query)?;
        let number = page.number;
        let size = page.size as usize;
        let wants_total = page.after.is_none() && !page.skip_total;
        let found = self.snapshot(async move |connection| {
            configure_planner(connection, query).await?;
            let rows = connection.fetch_dynamic(operation, select, values).await?;
            let total = if !wants_total {
                None
            } else if number == 1 && rows.len() <= size {
                Some(rows.len() as u64)
            } else {
                let total = connection.fetch_dynamic(operation, count, count_values);
                Some(total.await?.first().map_or(Ok(0), |row| row.count(0))?)
            };
            let length = fitting_rows(&rows, SIZE_COLUMN)?.min(size).min(max_states);
            let mut states = Vec::with_capacity(length);
            for row in &rows[..length] {
                states.push(vault_state(row, load_state(connection, row).await?)?);
            }
            let mut next = None;
            if rows.len() > length {
                let position = order.position(&rows[length - 1], SIZE_COLUMN + 1)?;
                next = Some(query.cursor_after(&position));
            }
            Ok(Page { states, total, number, size: page.size, next })
        });
        found.await
    }
}

/// Returns how many of `rows` fit on a page, according to the sizes in `column`.
fn fitting_rows(rows: &[Row], column: usize) -> Result<usize, Error> {
    let sizes: Vec<u64> = rows.iter().map(|row| row.count(column)).collect::<Result<_, _>>()?;
    Ok(page_length(sizes.into_iter().map(|size| size as usize)))
}

/// Returns the state of a page's row. Call it in the snapshot that has returned the row.
async fn load_state(connection: &mut Connection, row: &Row) -> Result<StateAndRef, Error> {
    if row.count(SIZE_COLUMN)? <= MAX_INLINE_BYTES as u64 {
        return row.state(0);
    }
    let state = row.state_ref(0)?;
    let sql = "SELECT tx_id, idx, state FROM vault_states WHERE tx_id = $1 AND idx = $2";
    let found = connection.fetch_one("reading a large state", sql, values![&state.tx, state.index]);
    let missing = || Error::corrupt(format!("vault state {state}"), "the row is missing");
    found.await?.ok_or_else(missing)?.state(0)
}

fn vault_state(row: &Row, state: StateAndRef) -> Result<VaultState, Error> {
    let status = match row.int(3)? {
        0 => StateStatus::Unconsumed,
        _ => StateStatus::Consumed,
    };
    let holder = |row: &Row, column| row.array(column, "soft lock holder");
    Ok(VaultState {
        state,
        status,
        recorded_at: row.timestamp(4)?,
        consumed_at: row.opt_timestamp(5)?,
        consumed_by: row.optional(6, Row::tx_id)?,
        locked_by: row.optional(7, holder)?.map(UniqueId::from_bytes),
    })
}

#[cfg(test)]
mod tests {
    use quorate_identity::{AccountId, KeyPair};
    use quorate_ledger::linear::LINEAR_ID_COLUMN;
    use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
    use quorate_ledger::vault::Sort;
    use quorate_testkit::postgres::Postgres;
    use rstest::rstest;

    use super::*;
    use crate::database::{ConnectionPurpose, Database};
    use crate::migrate::core_sql;

    /// 10,000 states of two types, of which two thirds are consumed.
    const STATES: &str = "WITH RECURSIVE n (i) AS
            (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 10000)
        INSERT INTO vault_states (tx_id, idx, state_type, contract, notary, state, participants,
            status, produced_seq, recorded_at, account_1, account_2)
        SELECT {random16}, 0, CASE i % 2 WHEN 0 THEN 'a' ELSE 'b' END, '', '', {random16},
            {random16}, CASE i % 3 WHEN 0 THEN 0 ELSE 1 END, i, i, i, -i FROM n";

    const LINEAR_IDS: &str = "CREATE TABLE ids AS
            SELECT tx_id, idx, CAST(produced_seq AS TEXT) AS quorate_linear_id FROM vault_states;
        CREATE INDEX ids_by_id ON ids (quorate_linear_id)";

    fn linear_schema() -> MappedSchema {
        let columns = vec![Column::required(LINEAR_ID_COLUMN, ColumnKind::Text)];
        MappedSchema {
            name: "ids",
            table: "ids",
            versions: vec![SchemaChange::AddTable { columns }],
            state_types: vec!["a"],
            map: Mapper::new(|_| None),
        }
    }

    /// The cost of a page must depend neither on its position nor on the consumed states.
    #[rstest]
    #[tokio::test]
    async fn pages_in_recording_order_linear_ids_and_accounts_seek_in_an_index(
        #[values(Engine::Sqlite, Engine::Postgres)] engine: Engine,
    ) {
        let directory = tempfile::tempdir().unwrap();
        let server = (engine == Engine::Postgres).then(|| Postgres::shared().unwrap());
        let url = match &server {
            Some(server) => server.create_database("page_plans").unwrap(),
            None => format!("sqlite:{}/node.db", directory.path().display()),
        };
        let database = Database::open(url.parse().unwrap()).await.unwrap();
        let mut connection = database.connect(ConnectionPurpose::Write).await.unwrap();
        connection.script(&core_sql()).await.unwrap();
        connection.script(STATES).await.unwrap();
        connection.script(LINEAR_IDS).await.unwrap();
        let (explain, column, seek, sort) = match engine {
            Engine::Sqlite => ("EXPLAIN QUERY PLAN", 3, "produced_seq", "B-TREE"),
            Engine::Postgres => {
                connection.script("ANALYZE vault_states, ids").await.unwrap();
                ("EXPLAIN", 0, "Index Cond: ", "Sort")
            }
        };
        connection.begin_snapshot().await.unwrap();
        let schemas = Schemas::new(engine, vec![linear_schema()]).unwrap();
        for criteria in [Criteria::unconsumed(), Criteria::of_type("a")] {
            for descending in [false, true] {
                let mut query = VaultQuery::new(criteria.clone());
                let by = SortKey::Recorded;
                query.sort = Vec::from_iter(descending.then_some(Sort { by, descending }));
                query.page.size = 10;
                query.page.after = Some(query.cursor_after(&[5_000.into(), 0.into()]));
                configure_planner(&mut connection, &query).await.unwrap();
                let filter = Filter::for_query(&schemas, &criteria).unwrap();
                let (_, sql, values) = page_statement(filter, &schemas, &query).unwrap();
                let rows = connection.fetch_dynamic("planning", format!("{explain} {sql}"), values);
                let rows = rows.await.unwrap();
                let lines = Vec::from_iter(rows.iter().map(|row| row.text(column).unwrap()));
                let seeks = |line: &String| line.contains(seek) && line.contains("produced_seq");
                let plan = lines.join("\n");
                assert!(lines.iter().any(seeks), "{plan}");
                assert!(plan.contains("vault_unconsumed"), "{plan}");
                assert!(!plan.contains(sort), "{plan}");
            }
        }
        let id = Criteria::LinearIds(vec![UniqueId::from_bytes([1; 16])]);
        let query = VaultQuery::new(Criteria::of_type("a").and(id));
        let filter = Filter::for_query(&schemas, &query.criteria).unwrap();
        let (_, sql, values) = page_statement(filter, &schemas, &query).unwrap();
        let rows = connection.fetch_dynamic("planning", format!("{explain} {sql}"), values);
        let rows = rows.await.unwrap();
        let plan = String::from_iter(rows.iter().map(|row| row.text(column).unwrap()));
        let has_key = plan.contains("vault_states_pkey") || plan.contains("autoindex_vault_states");
        assert!(has_key && plan.contains("ids_by_id"), "{plan}");

        let host = KeyPair::ed25519_from_seed(&[1; 32]);
        let accounts = [1, 2].map(|id| host.public().for_account(AccountId([id; 16])));
        for criteria in [Criteria::All, Criteria::unconsumed(), Criteria::of_type("a")] {
            let mut query =
                VaultQuery::new(criteria.and(Criteria::Participants(accounts.to_vec())));
            for after in [None, Some(query.cursor_after(&[5_000.into(), 0.into()]))] {
                query.page.after = after;
                let filter = Filter::for_query(&schemas, &query.criteria).unwrap();
                let (_, sql, values) = page_statement(filter, &schemas, &query).unwrap();
                let rows = connection.fetch_dynamic("planning", format!("{explain} {sql}"), values);
                let rows = rows.await.unwrap();
                let plan = String::from_iter(rows.iter().map(|row| row.text(column).unwrap()));
                assert!(
                    plan.contains("vault_account_1") && plan.contains("vault_account_2"),
                    "{plan}"
                );
            }
        }
        connection.close().await;
    }
}
