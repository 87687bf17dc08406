//! The reads for backchain transfers: ancestors to send, and the staging area in which flows keep
//! the data of long transfers. `apply/staging` writes it, and defines the codes in
//! `backchain_transfers.status`: 1 is receiving and 2 is finished.

use std::collections::BTreeMap;

use quorate_flow::{StagingUsage, TransferId};
use quorate_identity::X500Name;
use quorate_ledger::{SignedTransaction, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::database::retry_if_disconnected;
use crate::error::Error;
use crate::reads::decode_transaction;
use crate::sql::{Row, batch, values};
use crate::unit::{Cleanup, MAX_CLEANUP_ROWS, Outdated};

// Follows first inputs in SQL, because a query per level would cost more than verifying the level.
// In a transaction without inputs, the bytes at the offset match no id. $1 is the size limit, $2
// the peer whose transactions are skipped, and $3 the depth.
batch!(READ_ANCESTORS, 3, [tx: Bytes],
    &format!("WITH RECURSIVE chain (tx_id, content, depth) AS (
        SELECT t.tx_id, CASE WHEN LENGTH(t.bytes) <= $1 THEN t.bytes END, 0
        FROM {{rows}} JOIN transactions t ON t.tx_id = {{key d.tx}}
        WHERE t.status > 0 AND
            (SELECT r.sent FROM distributions r WHERE r.tx_id = t.tx_id AND r.peer = $2) IS NULL
        UNION ALL
        SELECT t.tx_id, CASE WHEN LENGTH(t.bytes) <= $1 THEN t.bytes END, chain.depth + 1
        FROM chain JOIN transactions t ON t.tx_id = {{key SUBSTR(chain.content, {offset} + 1, 32)}}
        WHERE chain.depth < $3 AND t.status > 0 AND
            (SELECT r.sent FROM distributions r WHERE r.tx_id = t.tx_id AND r.peer = $2) IS NULL)
     SELECT tx_id, content FROM chain", offset = SignedTransaction::FIRST_INPUT_OFFSET));
batch!(READ_STAGED, 0, [id: Bytes, name: Bytes],
    "SELECT s.name, s.content
     FROM {rows} JOIN backchain_staging s ON s.transfer_id = {key d.id} AND s.name = d.name");

impl Store {
    /// Returns the final transactions among `ids` in one query, except those that were exchanged
    /// with `unless_known_to`. One that is larger than `max_bytes` is returned as `None`.
    ///
    /// It reads ahead by following the first input of each result, up to `depth` times. The caller
    /// must check that these further transactions are ancestors before it discloses them.
    pub async fn small_transactions(
        &self,
        ids: &[TxId],
        depth: u32,
        max_bytes: u32,
        unless_known_to: Option<&X500Name>,
    ) -> Result<BTreeMap<TxId, Option<SignedTransaction>>, Error> {
        let operation = "reading a backchain";
        let peer = unless_known_to.map(|name| name.as_str().to_owned());
        let scalars = values![max_bytes, peer, depth];
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            let rows = reader.fetch_batch(operation, &READ_ANCESTORS, &scalars, id_rows(ids));
            rows.await
        });
        let decode = |row: &Row| {
            let tx = row.tx_id(0)?;
            let bytes = row.opt_bytes(1)?;
            let transaction = bytes.map(|bytes| decode_transaction(tx, &bytes));
            Ok((tx, transaction.transpose()?))
        };
        rows.await?.iter().map(decode).collect()
    }

    /// Returns the staged entries of a transfer that have one of `keys`.
    pub async fn staged(
        &self,
        transfer: TransferId,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>, Error> {
        let operation = "reading a staged backchain";
        let mut rows = Vec::new();
        for key in keys {
            rows.extend(values![&transfer.0, key]);
        }
        let mut reader = self.reader().await?;
        let rows = reader.fetch_batch(operation, &READ_STAGED, &[], rows);
        let decode = |row: &Row| Ok((row.bytes(0)?, row.bytes(1)?));
        rows.await?.iter().map(decode).collect()
    }

    /// Returns the staged bytes of the transfers and drafts of `peer`, and the number of those transfers
    /// that are ahead of `transfer`.
    ///
    /// It misses transfers that other writers are committing. Waiting for those commits would let a
    /// frozen instance delay the downloads of all others.
    pub async fn staging_usage(
        &self,
        peer: &X500Name,
        transfer: Option<TransferId>,
    ) -> Result<StagingUsage, Error> {
        let sql = "SELECT CAST(COALESCE(SUM(t.staged_bytes), 0) + (
                       SELECT COALESCE(SUM(a.staged_bytes), 0) FROM attachment_drafts a
                       WHERE a.peer = $1) AS BIGINT), COUNT(
                       CASE WHEN t.status = 1
                           AND (t.block, t.transfer_id) < (o.block, o.transfer_id)
                           AND (SELECT COALESCE(f.finished_at, 0) FROM flows f
                                WHERE f.flow_id = t.flow_id) = 0
                       THEN 1 END)
                   FROM backchain_transfers t
                   LEFT JOIN backchain_transfers o ON o.transfer_id = $2
                   WHERE t.peer = $1";
        let parameters = values![peer, transfer.map(|id| id.0.to_vec())];
        let decode = |row: &Row| {
            let bytes = row.count(0)?;
            let ahead = row.count(1)?;
            Ok(StagingUsage { bytes, ahead })
        };
        let operation = "reading the size of staged backchains";
        let mut found = self.fetch_all(operation, sql, parameters, decode).await?;
        Ok(found.pop().unwrap_or_default())
    }

    /// Returns a request to delete up to [`MAX_CLEANUP_ROWS`] staged entries of one transfer that
    /// has finished, or whose flow has finished or no longer exists. The request for the last
    /// entries also deletes the transfer.
    pub async fn outdated_staging(&self) -> Result<Cleanup, Error> {
        let operation = "finding finished backchain transfers";
        let sql = "SELECT t.transfer_id, (
                       SELECT s.name FROM backchain_staging s WHERE s.transfer_id = t.transfer_id
                       ORDER BY s.name LIMIT 1 OFFSET $1)
                   FROM backchain_transfers t
                   WHERE t.status = 2 OR COALESCE(
                       (SELECT COALESCE(f.finished_at, 0) FROM flows f WHERE f.flow_id = t.flow_id),
                       1) > 0
                   ORDER BY t.transfer_id LIMIT 1";
        let decode = |row: &Row| Ok((TransferId(row.array(0, "transfer id")?), row.opt_bytes(1)?));
        let parameters = values![MAX_CLEANUP_ROWS];
        let mut found = self.fetch_all(operation, sql, parameters, decode).await?;
        Ok(Cleanup(Outdated::Staging(found.pop())))
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_ANCESTORS, &READ_STAGED]
}
