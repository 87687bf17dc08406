//! Filling applications' tables with the states that the vault has, where such a table is new or has grown.
//!
//! What the row of a state is only its application knows. A migration that this program runs fills the tables as well; a
//! script that a person runs cannot, and leaves a mark (see [`crate::migrate`]). Whoever serves next works that off with
//! [`Filling`], under its fence and before anything else: what a former release has recorded since then gets its rows, too.

use quorate_ledger::TransactionState;
use quorate_ledger::schema::SchemaError;
use tracing::{info, warn};

use crate::Store;
use crate::error::{Doing, Error};
use crate::migrate;
use crate::query::Schemas;
use crate::sql::{Connection, Value, values};
use crate::unit::{Cleanup, Outdated, UnitOfWork};

/// States that are mapped at a time.
const PAGE: u32 = 500;

const DOING: &str = "filling an application's table";

/// Some states of the vault with their rows in an application's table.
#[derive(Debug)]
pub(crate) struct Page {
    /// The application's schema, by index.
    schema: usize,
    /// The keys of the states; whatever rows they have are outdated.
    states: Vec<Value>,
    rows: Vec<Value>,
    /// No state comes after these.
    last: bool,
}

impl Page {
    /// Writes the rows, and with the last ones that the table is filled; how many rows had to go for them.
    pub(crate) async fn write(
        &self,
        schemas: &Schemas,
        connection: &mut Connection,
    ) -> Result<u64, Error> {
        let mapped = &schemas.mapped[self.schema];
        let removed = connection
            .execute_batch(&mapped.remove, &[], self.states.clone())
            .await
            .doing(DOING)?;
        connection
            .execute_batch(&mapped.insert, &[], self.rows.clone())
            .await
            .doing(DOING)?;
        if self.last {
            migrate::note_filled(connection, &mapped.schema).await?;
        }
        Ok(removed)
    }
}

/// The way through the vault for one table.
#[derive(Debug)]
struct Walk {
    schema: usize,
    /// The key of the last state that was mapped.
    after: (Vec<u8>, i64),
    misfits: u64,
    misfit: Option<SchemaError>,
}

impl Walk {
    fn new(schema: usize) -> Self {
        Self {
            schema,
            after: (Vec::new(), -1),
            misfits: 0,
            misfit: None,
        }
    }

    /// Reads and maps the next states.
    async fn page(
        &mut self,
        schemas: &Schemas,
        connection: &mut Connection,
    ) -> Result<Page, Error> {
        let sql = "SELECT tx_id, idx, state FROM vault_states WHERE (tx_id, idx) > ($1, $2) ORDER BY tx_id, idx LIMIT $3";
        let found = connection
            .fetch(sql, values![self.after.0.as_slice(), self.after.1, PAGE])
            .await
            .doing(DOING)?;
        let mut page = Page {
            schema: self.schema,
            states: Vec::new(),
            rows: Vec::new(),
            last: found.len() < PAGE as usize,
        };
        for row in &found {
            self.after = (row.bytes(0).doing(DOING)?, row.int(1).doing(DOING)?);
            let key = values![self.after.0.as_slice(), self.after.1];
            let state = TransactionState::decode(&row.bytes(2).doing(DOING)?).map_err(|error| {
                Error::Corrupt {
                    what: "vault state".into(),
                    reason: error.to_string(),
                }
            })?;
            let (all, error) = schemas.rows(&state);
            if let Some(error) = error {
                self.misfits += 1;
                self.misfit.get_or_insert(error);
            }
            for (_, columns) in all.into_iter().filter(|(schema, _)| *schema == self.schema) {
                page.rows.extend(key.iter().cloned());
                page.rows.extend(columns);
            }
            page.states.extend(key);
        }
        if page.last
            && let Some(error) = self.misfit.take()
        {
            warn!(
                misfits = self.misfits,
                %error,
                "states do not fit their application's table: they are in the vault, but no query by that table's columns \
                 finds them"
            );
        }
        Ok(page)
    }
}

/// Fills the table of the schema with this index, in the database transaction that is open.
pub(crate) async fn fill(
    schemas: &Schemas,
    connection: &mut Connection,
    schema: usize,
) -> Result<(), Error> {
    let mut walk = Walk::new(schema);
    loop {
        let page = walk.page(schemas, connection).await?;
        page.write(schemas, connection).await?;
        if page.last {
            return Ok(());
        }
    }
}

/// Fills the tables for which a script has left that to be done, a bounded number of states at a time. It may be broken off
/// anywhere: who begins again begins with the first state.
#[derive(Debug)]
pub struct Filling {
    store: Store,
    left: Vec<Walk>,
}

impl Filling {
    /// Finds out which tables these are; as a rule there are none.
    pub async fn new(store: &Store) -> Result<Self, Error> {
        let schemas = migrate::unfilled(store).await?;
        for schema in &schemas {
            info!(
                table = store.schemas().mapped[*schema].table.name,
                "filling an application's table with the states that the vault has, because its migration ran by hand"
            );
        }
        Ok(Self {
            store: store.clone(),
            left: schemas.into_iter().map(Walk::new).collect(),
        })
    }

    /// What is to be committed next, before this is called again; `None` when all tables are filled.
    pub async fn next_unit(&mut self) -> Result<Option<UnitOfWork>, Error> {
        let Some(walk) = self.left.last_mut() else {
            return Ok(None);
        };
        let mut reader = self.store.database().reader().await?;
        let page = walk.page(self.store.schemas(), &mut reader).await?;
        if page.last {
            self.left.pop();
        }
        Ok(Some(UnitOfWork::cleanup(Cleanup(Outdated::Mapped(page)))))
    }
}
