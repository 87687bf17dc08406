//! Backfills new or extended application tables from the states already in the vault.
//!
//! Only the application can map a state to a row. A migration run by the binary therefore backfills
//! the tables itself, whereas a manually run SQL script can only mark them as needing a backfill.
//! The next instance to become active runs [`Backfill`] under its fence before any other work, so
//! states that an older release recorded after the migration also get their rows.

use quorate_ledger::TransactionState;
use quorate_ledger::schema::SchemaError;
use tracing::{info, warn};

use crate::Store;
use crate::error::{Error, ErrorContext};
use crate::migrate;
use crate::query::Schemas;
use crate::sql::{Connection, Value, values};
use crate::unit::{Cleanup, Outdated, UnitOfWork};

/// Number of vault states that are mapped per page.
const PAGE_SIZE: u32 = 500;

const OPERATION: &str = "backfilling an application table";

/// A page of vault states, mapped to rows of one application table.
#[derive(Debug)]
pub(crate) struct BackfillPage {
    /// The index of the application's schema.
    schema: usize,
    /// The keys of the states in this page. Their existing rows are replaced.
    state_keys: Vec<Value>,
    rows: Vec<Value>,
    /// Whether this page reaches the end of the vault.
    is_last: bool,
}

impl BackfillPage {
    /// Replaces the rows of this page's states, and marks the table as backfilled after the last
    /// page. Returns the number of old rows deleted.
    pub(crate) async fn write(
        &self,
        schemas: &Schemas,
        connection: &mut Connection,
    ) -> Result<u64, Error> {
        let mapped = &schemas.mapped[self.schema];
        let removed = connection
            .execute_batch(&mapped.remove, &[], self.state_keys.clone())
            .await
            .context(OPERATION)?;
        connection
            .execute_batch(&mapped.insert, &[], self.rows.clone())
            .await
            .context(OPERATION)?;
        if self.is_last {
            migrate::mark_backfilled(connection, &mapped.schema).await?;
        }
        Ok(removed)
    }
}

/// The progress of the scan through the vault that backfills one table.
#[derive(Debug)]
struct TableScan {
    schema: usize,
    /// The key of the last state that was mapped.
    after: (Vec<u8>, i64),
    mapping_error_count: u64,
    first_mapping_error: Option<SchemaError>,
}

impl TableScan {
    fn new(schema: usize) -> Self {
        Self {
            schema,
            after: (Vec::new(), -1),
            mapping_error_count: 0,
            first_mapping_error: None,
        }
    }

    /// Reads the next page of vault states and maps them to rows.
    async fn next_page(
        &mut self,
        schemas: &Schemas,
        connection: &mut Connection,
    ) -> Result<BackfillPage, Error> {
        let sql = "SELECT tx_id, idx, state FROM vault_states WHERE (tx_id, idx) > ($1, $2) ORDER BY tx_id, idx LIMIT $3";
        let found = connection
            .fetch(
                sql,
                values![self.after.0.as_slice(), self.after.1, PAGE_SIZE],
            )
            .await
            .context(OPERATION)?;
        let mut page = BackfillPage {
            schema: self.schema,
            state_keys: Vec::new(),
            rows: Vec::new(),
            is_last: found.len() < PAGE_SIZE as usize,
        };
        for row in &found {
            self.after = (
                row.bytes(0).context(OPERATION)?,
                row.int(1).context(OPERATION)?,
            );
            let key = values![self.after.0.as_slice(), self.after.1];
            let state =
                TransactionState::decode(&row.bytes(2).context(OPERATION)?).map_err(|error| {
                    Error::Corrupt {
                        what: "vault state".into(),
                        reason: error.to_string(),
                    }
                })?;
            let (mapped_rows, error) = schemas.rows(&state);
            if let Some(error) = error {
                self.mapping_error_count += 1;
                self.first_mapping_error.get_or_insert(error);
            }
            for (_, columns) in mapped_rows
                .into_iter()
                .filter(|(schema, _)| *schema == self.schema)
            {
                page.rows.extend(key.iter().cloned());
                page.rows.extend(columns);
            }
            page.state_keys.extend(key);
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

/// Backfills the table of the schema at index `schema`, within the open database transaction.
pub(crate) async fn backfill_table(
    schemas: &Schemas,
    connection: &mut Connection,
    schema: usize,
) -> Result<(), Error> {
    let mut scan = TableScan::new(schema);
    loop {
        let page = scan.next_page(schemas, connection).await?;
        page.write(schemas, connection).await?;
        if page.is_last {
            return Ok(());
        }
    }
}

/// Backfills, page by page, the application tables that a migration left incomplete. It can be
/// interrupted at any point, and the next backfill then starts again from the first state.
#[derive(Debug)]
pub struct Backfill {
    store: Store,
    remaining: Vec<TableScan>,
}

impl Backfill {
    /// Finds the application tables that need a backfill. Usually there are none.
    pub async fn new(store: &Store) -> Result<Self, Error> {
        let schemas = migrate::pending_backfills(store).await?;
        for schema in &schemas {
            info!(
                table = store.schemas().mapped[*schema].table.name,
                "backfilling an application table from the vault, because its migration ran \
                 by hand"
            );
        }
        Ok(Self {
            store: store.clone(),
            remaining: schemas.into_iter().map(TableScan::new).collect(),
        })
    }

    /// Returns the next unit of work of the backfill, or `None` when all tables are complete. The
    /// caller must commit each unit before requesting the next.
    pub async fn next_unit(&mut self) -> Result<Option<UnitOfWork>, Error> {
        let Some(scan) = self.remaining.last_mut() else {
            return Ok(None);
        };
        let mut reader = self.store.database().reader().await?;
        let page = scan.next_page(self.store.schemas(), &mut reader).await?;
        if page.is_last {
            self.remaining.pop();
        }
        Ok(Some(UnitOfWork::cleanup(Cleanup(Outdated::Mapped(page)))))
    }
}
