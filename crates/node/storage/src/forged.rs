//! Reads which vault states are marked as [forged](crate::Operation::MarkForged), or as
//! [lost with their key](crate::Operation::MarkKeyLost).

use quorate_ledger::{StateRef, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{batch, values};

const OPERATION: &str = "reading unusable states";

batch!(READ_SPENDABLE, 0, [tx: Bytes],
    "SELECT d.tx, (SELECT COUNT(*) FROM vault_states v WHERE v.tx_id = d.tx AND (v.status & 3) = 0)
     FROM {rows}");

impl Store {
    /// Returns the first `limit` transactions after `after` whose outputs are marked as forged.
    pub async fn marked_forgeries(
        &self,
        after: Option<TxId>,
        limit: u32,
    ) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT DISTINCT tx_id FROM vault_states WHERE status > 1 AND tx_id > $1
                   AND (status & 2) > 0 ORDER BY tx_id LIMIT $2";
        let after = after.map(|tx| tx.as_bytes().to_vec()).unwrap_or_default();
        self.fetch_all(OPERATION, sql, values![after, limit], |row| row.tx_id(0)).await
    }

    /// Returns the first `limit` unconsumed states after `after` whose keys are marked as lost.
    pub async fn states_with_lost_keys(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<StateRef>, Error> {
        let sql = "SELECT tx_id, idx FROM vault_states WHERE status > 1 AND (status & 4) > 0
                   AND tx_id >= $1 AND (tx_id, idx) > ($1, $2) ORDER BY tx_id, idx LIMIT $3";
        let (tx, index) = after.map_or((Vec::new(), 0), |it| (it.tx.as_bytes().to_vec(), it.index));
        self.fetch_all(OPERATION, sql, values![tx, index, limit], |row| row.state_ref(0)).await
    }

    /// Returns those of `ids` with an output in the vault that is neither consumed nor marked as forged.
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
