//! Reads the client tags of transactions, and the tags that ledger recovery has brought back.

use std::collections::BTreeMap;

use quorate_flow::ClientTag;
use quorate_ledger::TxId;

use crate::Store;
use crate::columns::id_rows;
use crate::database::retry_if_disconnected;
use crate::error::Error;
use crate::sql::{Row, batch, values};

batch!(READ_TAGS, 0, [tx: Bytes],
    "SELECT t.tx_id, t.client_tag FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}
     WHERE t.client_tag IS NOT NULL");

impl Store {
    /// Returns the tags of those transactions among `ids` that a flow with a client id has made.
    pub async fn client_tags(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, ClientTag>, Error> {
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            reader.fetch_batch("reading client tags", &READ_TAGS, &[], id_rows(ids)).await
        });
        let decode =
            |row: &Row| Ok((row.tx_id(0)?, ClientTag::from_bytes(row.array(1, "client tag")?)));
        rows.await?.iter().map(decode).collect()
    }

    /// Returns whether ledger recovery has brought back any client tag.
    pub async fn has_recovered_client_tags(&self) -> Result<bool, Error> {
        let operation = "checking for recovered client tags";
        let sql = "SELECT tag FROM recovered_client_tags LIMIT 1";
        Ok(!self.fetch_rows(operation, sql, values![]).await?.is_empty())
    }

    /// Returns the transaction that ledger recovery brought back with this client tag, if any.
    pub async fn recovered_transaction(&self, tag: ClientTag) -> Result<Option<TxId>, Error> {
        let operation = "reading a recovered client tag";
        let sql = "SELECT tx_id FROM recovered_client_tags WHERE tag = $1";
        let rows = self.fetch_rows(operation, sql, values![tag.as_bytes()]);
        rows.await?.first().map(|row| row.tx_id(0)).transpose()
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_TAGS]
}
