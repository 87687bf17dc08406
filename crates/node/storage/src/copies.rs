//! Reads what a validating notary's worker needs to replace lost copies (decision 0054).

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use quorate_flow::standard::{COPYING, KEEP_COPY};
use quorate_flow::{Delivery, Flow as _};
use quorate_ledger::{Timestamp, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{batch, values};

const OPERATION: &str = "reading the copies of notarised transactions";

batch!(READ_LEVELS, 0, [tx: Bytes],
    // An owner is the audience that is neither a legal name nor the readers.
    "SELECT d.tx, COALESCE(
         (SELECT t.status FROM transactions t WHERE t.tx_id = d.tx),
         (SELECT 1 FROM archived_transactions a WHERE a.tx_id = d.tx), 0),
         (SELECT COUNT(*) FROM distributions r
          WHERE r.tx_id = d.tx AND r.peer NOT LIKE '%=%' AND r.peer <> 'readers')
     FROM {rows}");

/// What a worker can serve of a transaction. Each level includes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum CopyLevel {
    /// The transaction is neither final nor archived.
    Absent,
    /// A holder of the transaction can fetch its signatures.
    Signatures,
    /// The owners of its outputs can recover it.
    Owners,
}

impl Store {
    /// Returns the level of each of `ids`, in the same order, without loading the transactions.
    pub async fn copy_levels(&self, ids: &[TxId]) -> Result<Vec<CopyLevel>, Error> {
        let mut reader = self.reader().await?;
        let mut levels = BTreeMap::new();
        for row in reader.fetch_batch(OPERATION, &READ_LEVELS, &[], id_rows(ids)).await? {
            let level = match (row.int(1)?, row.int(2)?) {
                (0, _) => CopyLevel::Absent,
                (_, 0) => CopyLevel::Signatures,
                _ => CopyLevel::Owners,
            };
            levels.insert(row.tx_id(0)?, level);
        }
        Ok(ids.iter().map(|id| levels.get(id).copied().unwrap_or(CopyLevel::Absent)).collect())
    }

    /// Counts the unfinished flows that send or hold a copy, and that started by `time`.
    pub async fn count_copying_flows(&self, time: Timestamp) -> Result<u64, Error> {
        let sql = "SELECT COUNT(*) FROM flows
                   WHERE finished_at IS NULL AND started_at > -1 AND started_at <= $1
                       AND (class IN ($2, $3) OR progress = $4)";
        let parameters = values![time.as_micros(), KEEP_COPY, Delivery::NAME, COPYING];
        let rows = self.fetch_rows(OPERATION, sql, parameters).await?;
        rows.first().map_or(Ok(0), |row| row.count(0))
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_LEVELS]
}
