//! Reads which vault states are [marked as forged](crate::UnitOfWork::forged).

use quorate_ledger::TxId;

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{batch, values};

const OPERATION: &str = "reading forged states";

batch!(READ_SPENDABLE, 0, [tx: Bytes],
    "SELECT d.tx, (SELECT COUNT(*) FROM vault_states v WHERE v.tx_id = d.tx AND v.status < 1)
     FROM {rows}");

impl Store {
    /// Returns the first `limit` transactions after `after` whose outputs are marked as forged.
    pub async fn marked_forgeries(
        &self,
        after: Option<TxId>,
        limit: u32,
    ) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT DISTINCT tx_id FROM vault_states WHERE status > 1 AND tx_id > $1
                   ORDER BY tx_id LIMIT $2";
        let after = after.map(|tx| tx.as_bytes().to_vec()).unwrap_or_default();
        self.fetch_all(OPERATION, sql, values![after, limit], |row| row.tx_id(0)).await
    }

    /// Returns those of `ids` with an output in the vault that is neither consumed nor marked.
    pub async fn with_spendable_outputs(&self, ids: &[TxId]) -> Result<Vec<TxId>, Error> {
        let mut reader = self.reader().await?;
        let mut found = Vec::new();
        for row in reader.fetch_batch(OPERATION, &READ_SPENDABLE, &[], id_rows(ids)).await? {
            if row.int(1)? > 0 {
                found.push(row.tx_id(0)?);
            }
        }
        Ok(found)
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_SPENDABLE]
}
