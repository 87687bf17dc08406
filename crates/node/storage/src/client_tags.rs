//! Reads the key of this node's client tags, and the tags that ledger recovery has brought back.

use quorate_flow::ClientTag;
use quorate_identity::HmacKey;
use quorate_ledger::TxId;

use crate::Store;
use crate::error::Error;
use crate::sql::values;

impl Store {
    /// Returns the secret key from which client tags are derived. It never changes.
    pub async fn client_tag_key(&self) -> Result<HmacKey, Error> {
        let operation = "reading the client tag key";
        let sql = "SELECT secret FROM client_tag_key";
        match self.fetch_rows(operation, sql, values![]).await?.first() {
            Some(row) => Ok(HmacKey::new(&row.bytes(0)?)),
            None => Err(Error::corrupt("client tag key", "its table is empty")),
        }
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
