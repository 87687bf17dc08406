//! Backfills new or extended application tables from the states already in the vault.
//!
//! Only the application can map a state to a row. A migration run by the binary therefore backfills
//! the tables itself, whereas a manually run SQL script can only mark them as needing a backfill.
//! The next instance to become active runs [`Backfill`](crate::migrate::Backfill) under its fence
//! before any other work, so states that an older release recorded after the migration also get
//! their rows. Only the tables of a package that no flow has used yet are filled in the background.
//! A process that acquires the node's lease without an application marks that
//! application's tables again.
//!
//! A table that is marked as complete therefore has a row for every state that it maps.

use std::sync::Arc;

use quorate_ledger::TransactionState;
use quorate_ledger::schema::SchemaError;
use tracing::warn;

use crate::error::Error;
use crate::lease::NODE_RESOURCE;
use crate::participants::decode_fresh_owners;
use crate::schemas::{RowCounts, Schemas, component_name};
use crate::selection_index::IndexEntry;
use crate::sql::{Connection, Value, batch, values};

/// Number of vault states that are read at a time to fill an application's table with their rows.
pub(crate) const PAGE_SIZE: u32 = 500;

/// A page also ends when its rows have this many values, because a state can have many child rows.
const MAX_PAGE_VALUES: usize = 50_000;

const OPERATION: &str = "backfilling an application table";

batch!(INDEX_STATES, 0, [tx: Bytes, number: Int, pool: Int, subpool: Int, amount: Int],
    "UPDATE vault_states SET pool_key = d.pool, subpool_key = d.subpool, quantity = d.amount
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1");
batch!(SCHEDULE_STATES, 0, [tx: Bytes, number: Int, due: Int, flow: Text],
    "UPDATE vault_states SET due_at = d.due, due_flow = d.flow
     FROM {rows} WHERE tx_id = {key d.tx} AND idx = d.number AND status <> 1 AND due_at IS NULL");

/// The rows of one application table that were derived from one page of existing vault states.
#[derive(Debug)]
pub(crate) struct BackfillPage {
    schemas: Arc<Schemas>,
    /// The position, among `schemas`, of the schema whose table is filled.
    schema: usize,
    /// The keys of this page's vault states, whose existing application table rows are replaced.
    state_keys: Vec<Value>,
    /// The inclusive range of transaction IDs that this page covers. The pages leave no gaps.
    tx_range: (Vec<u8>, Vec<u8>),
    rows: Vec<Value>,
    /// The rows for [`INDEX_STATES`], if the schema has a selection index.
    index_entries: Vec<Value>,
    /// The rows for [`SCHEDULE_STATES`].
    schedules: Vec<Value>,
    /// Whether this is the last page of vault states from which the application table is filled.
    pub(crate) is_last: bool,
    /// The table stays incomplete if a later lease generation than this exists. Its holder may lack
    /// the application, and may have recorded states that the scan has missed.
    pub(crate) last_generation: i64,
}

impl BackfillPage {
    /// Replaces the application table's rows for this page of vault states, and marks the table as
    /// complete after the last page. Returns the number of old rows deleted.
    pub(crate) async fn write(&self, connection: &mut Connection) -> Result<u64, Error> {
        let mapped = &self.schemas.mapped[self.schema];
        // After a restore, the table can have rows of states that are no longer in the vault.
        let sql = format!(
            "DELETE FROM \"{}\" AS a WHERE a.tx_id BETWEEN $1 AND $2 AND NOT EXISTS
                (SELECT 1 FROM vault_states v
                 WHERE v.tx_id BETWEEN $1 AND $2 AND v.tx_id = a.tx_id AND v.idx = a.idx
                     AND v.state IS NOT NULL)",
            mapped.table.name
        );
        let range = values![self.tx_range.0.as_slice(), self.tx_range.1.as_slice()];
        connection.fetch_dynamic(OPERATION, sql, range).await?;
        let removed = connection
            .execute_batch(OPERATION, &mapped.remove, &[], self.state_keys.clone())
            .await?;
        connection.execute_batch(OPERATION, &mapped.insert, &[], self.rows.clone()).await?;
        connection.execute_batch(OPERATION, &INDEX_STATES, &[], self.index_entries.clone()).await?;
        connection.execute_batch(OPERATION, &SCHEDULE_STATES, &[], self.schedules.clone()).await?;
        if self.is_last {
            let operation = "marking an application table as backfilled";
            let sql = "UPDATE quorate_migrations SET applied_at = -applied_at
                       WHERE component = $1 AND version <= $2 AND applied_at < 0 AND NOT EXISTS
                           (SELECT 1 FROM lease_history WHERE resource = $3 AND generation > $4)";
            // A newer release may have added columns that this one cannot fill.
            let version = mapped.schema.versions.len() as i64;
            let component = component_name(&mapped.schema);
            let parameters = values![component, version, NODE_RESOURCE, self.last_generation];
            connection.execute(operation, sql, parameters).await?;
        }
        Ok(removed)
    }
}

/// The progress of a scan that fills one application table from the states already in the vault.
#[derive(Debug, Clone)]
pub(crate) struct TableScan {
    pub(crate) schema: usize,
    /// The key of the last vault state that the scan converted into an application table row.
    after: (Vec<u8>, i64),
    /// The rows of that state's transaction.
    counts: RowCounts,
    mapping_error_count: u64,
    first_mapping_error: Option<SchemaError>,
}

impl TableScan {
    pub(crate) fn new(schema: usize) -> Self {
        Self {
            schema,
            after: (Vec::new(), -1),
            counts: RowCounts::default(),
            mapping_error_count: 0,
            first_mapping_error: None,
        }
    }

    /// Reads the next page of vault states and converts them into rows of the application's table.
    pub(crate) async fn next_page(
        &mut self,
        schemas: &Arc<Schemas>,
        connection: &mut Connection,
    ) -> Result<BackfillPage, Error> {
        let sql = "SELECT tx_id, idx, state, fresh_owners FROM vault_states
                   WHERE (tx_id, idx) > ($1, $2) AND state IS NOT NULL ORDER BY tx_id, idx LIMIT $3";
        let parameters = values![self.after.0.as_slice(), self.after.1, PAGE_SIZE];
        let found = connection.fetch(OPERATION, sql, parameters).await?;
        let mut page = BackfillPage {
            schemas: Arc::clone(schemas),
            schema: self.schema,
            state_keys: Vec::new(),
            tx_range: (self.after.0.clone(), vec![u8::MAX; 32]),
            rows: Vec::new(),
            index_entries: Vec::new(),
            schedules: Vec::new(),
            is_last: found.len() < PAGE_SIZE as usize,
            last_generation: i64::MAX,
        };
        for row in &found {
            if page.rows.len() >= MAX_PAGE_VALUES {
                page.is_last = false;
                break;
            }
            let tx = row.bytes(0)?;
            if tx != self.after.0 {
                self.counts = RowCounts::default();
            }
            self.after = (tx, row.int(1)?);
            let key = values![self.after.0.as_slice(), self.after.1];
            let state = TransactionState::decode(&row.bytes(2)?)
                .map_err(|error| Error::corrupt("vault state", error))?;
            let state_types = &schemas.mapped[self.schema].schema.state_types;
            if !state_types.contains(&state.state_type.as_str()) {
                page.state_keys.extend(key);
                continue;
            }
            // A sandboxed mapper is slow, and the caller's task also renews the lease.
            tokio::task::yield_now().await;
            let fresh_owners = decode_fresh_owners(row.opt_bytes(3)?)?;
            let mapped = schemas.rows(&state, &fresh_owners, &mut self.counts);
            if let Some(schedule) = mapped.schedule {
                page.schedules.extend(key.iter().cloned());
                page.schedules.extend(values![schedule.due_at.as_micros(), schedule.flow]);
            }
            if let Some(error) = mapped.error {
                self.mapping_error_count += 1;
                self.first_mapping_error.get_or_insert(error);
            }
            for (schema, columns) in mapped.rows {
                if schema == self.schema {
                    page.rows.extend(key.iter().cloned());
                    page.rows.extend(columns);
                    if schemas.mapped[schema].table.selection.is_some() {
                        page.index_entries.extend(key.iter().cloned());
                        page.index_entries.extend(IndexEntry::columns(mapped.index_entry));
                    }
                }
            }
            page.state_keys.extend(key);
        }
        if !page.is_last {
            page.tx_range.1.clone_from(&self.after.0);
        }
        if page.is_last
            && let Some(error) = self.first_mapping_error.take()
        {
            warn!(
                mapping_error_count = self.mapping_error_count,
                %error,
                "some states cannot be mapped to their application table: they are in the \
                 vault, but queries on that table's columns will not find them"
            );
        }
        Ok(page)
    }
}

/// Returns the latest generation of the node's lease, or 0 if there is none.
pub(crate) async fn last_generation(connection: &mut Connection) -> Result<i64, Error> {
    let sql = "SELECT generation FROM lease_history WHERE resource = $1
               ORDER BY generation DESC LIMIT 1";
    let row = connection.fetch_one(OPERATION, sql, values![NODE_RESOURCE]);
    row.await?.map_or(Ok(0), |row| row.int(0))
}

/// Fills the table of the application schema at index `schema` from the existing vault states,
/// within the open database transaction, which must prevent lease acquisitions.
pub(crate) async fn backfill_table(
    schemas: &Arc<Schemas>,
    connection: &mut Connection,
    schema: usize,
) -> Result<(), Error> {
    let mut scan = TableScan::new(schema);
    loop {
        let page = scan.next_page(schemas, connection).await?;
        page.write(connection).await?;
        if page.is_last {
            return Ok(());
        }
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&INDEX_STATES, &SCHEDULE_STATES]
}
