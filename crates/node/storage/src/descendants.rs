//! Finds the descendants of transactions. The graph may not fit in memory, so it is kept in a
//! temporary SQLite database, whose file is unlinked when it is opened.

use quorate_flow::standard::dependencies_of;
use quorate_ledger::{SignedTransaction, TxId};

use crate::error::{Error, ErrorContext};
use crate::sql::{Connection, batch, values};

const OPERATION: &str = "tracing transactions in a temporary file (set TMPDIR to move it)";

const SCHEMA: &str = "
    CREATE TABLE edges (parent BLOB, child BLOB, PRIMARY KEY (parent, child)) WITHOUT ROWID;
    CREATE TABLE roots (id BLOB);
    CREATE TABLE members (id BLOB PRIMARY KEY) WITHOUT ROWID;";

batch!(ADD_EDGES, 0, [parent: Bytes, child: Bytes],
    "INSERT INTO edges SELECT d.parent, d.child FROM {rows}");

/// Some transactions, called *roots*, together with all their descendants.
pub struct DescendantSet(Connection);

impl std::fmt::Debug for DescendantSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DescendantSet").finish_non_exhaustive()
    }
}

impl DescendantSet {
    /// Creates an empty graph.
    pub async fn create() -> Result<Self, Error> {
        let mut graph = Connection::temporary().await.context(OPERATION)?;
        graph.script(SCHEMA).await.context(OPERATION)?;
        Ok(Self(graph))
    }

    /// Adds a transaction to the graph. Add each one once, in any order.
    pub async fn add(&mut self, tx: &SignedTransaction, is_root: bool) -> Result<(), Error> {
        let id = tx.id();
        let mut edges = Vec::new();
        for parent in dependencies_of(tx) {
            edges.extend(values![parent.as_bytes(), id.as_bytes()]);
        }
        self.0.execute_batch(OPERATION, &ADD_EDGES, &[], edges).await?;
        if is_root {
            let sql = "INSERT INTO roots VALUES ($1)";
            self.0.execute(OPERATION, sql, values![id.as_bytes()]).await?;
        }
        Ok(())
    }

    /// Computes the set from the graph, and returns its size. Call this once.
    pub async fn finish(&mut self) -> Result<u64, Error> {
        let sql = "INSERT INTO members WITH RECURSIVE found (id) AS (
                       SELECT id FROM roots
                       UNION SELECT e.child FROM found f JOIN edges e ON e.parent = f.id)
                   SELECT id FROM found";
        self.0.execute(OPERATION, sql, Vec::new()).await
    }

    /// Returns the lowest `limit` IDs of the finished set that follow `after`. Cancellation-safe.
    pub async fn page(&mut self, after: Option<TxId>, limit: u32) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT id FROM members WHERE id > $1 ORDER BY id LIMIT $2";
        let after = after.map(|tx| tx.as_bytes().to_vec()).unwrap_or_default();
        let rows = self.0.fetch(OPERATION, sql, values![after, limit]).await?;
        rows.iter().map(|row| row.tx_id(0)).collect()
    }

    /// Returns whether the finished set contains `id`. Cancellation-safe.
    pub async fn contains(&mut self, id: TxId) -> Result<bool, Error> {
        let sql = "SELECT id FROM members WHERE id = $1";
        Ok(self.0.fetch_one(OPERATION, sql, values![id.as_bytes()]).await?.is_some())
    }
}
