//! Reads the deliveries that the node owes to informed parties.

use std::collections::BTreeMap;

use quorate_flow::Delivery;
use quorate_identity::PublicKey;
use quorate_ledger::TxId;

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::sql::{Row, batch, values};

const OPERATION: &str = "reading deliveries";

batch!(READ_DELIVERIES, 0, [tx: Bytes],
    "SELECT o.tx_id, o.recipient, o.flow FROM {rows} JOIN deliveries o ON o.tx_id = {key d.tx}");

impl Store {
    /// Returns the keys of all parties to which a delivery is owed.
    pub async fn delivery_recipients(&self) -> Result<Vec<PublicKey>, Error> {
        // One index lookup per party, because an absent one can be owed millions of deliveries.
        let sql = "SELECT recipient FROM deliveries WHERE recipient > $1 AND failures >= 0
                   ORDER BY recipient LIMIT 1";
        let mut recipients = Vec::new();
        let mut last = String::new();
        while let Some(row) = self.fetch_rows(OPERATION, sql, values![last.as_str()]).await?.pop() {
            last = row.text(0)?;
            let key = last.parse::<PublicKey>();
            recipients.push(key.map_err(|error| Error::corrupt("recipient of a delivery", error))?);
        }
        Ok(recipients)
    }

    /// Returns the deliveries of `ids` that are still owed, whether or not they are due.
    pub async fn deliveries_of(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, Vec<Delivery>>, Error> {
        let mut reader = self.reader().await?;
        let mut deliveries = BTreeMap::<TxId, Vec<Delivery>>::new();
        for row in reader.fetch_batch(OPERATION, &READ_DELIVERIES, &[], id_rows(ids)).await? {
            let tx = row.tx_id(0)?;
            let key = row.text(1)?.parse::<PublicKey>();
            let recipient =
                key.map_err(|error| Error::corrupt("recipient of a delivery", error))?;
            deliveries.entry(tx).or_default().push(Delivery { tx, recipient, flow: row.text(2)? });
        }
        Ok(deliveries)
    }

    /// Returns up to `limit` deliveries of final transactions to `recipient` that are due, earliest
    /// first. Each comes with its number of failed attempts.
    pub async fn due_deliveries(
        &self,
        recipient: &PublicKey,
        limit: u32,
    ) -> Result<Vec<(Delivery, u32)>, Error> {
        let sql = "SELECT d.tx_id, d.flow, d.failures FROM deliveries d
                   WHERE d.recipient = $1 AND d.due_at <= {now} AND d.failures >= 0
                     AND (SELECT t.status FROM transactions t WHERE t.tx_id = d.tx_id) = 1
                   ORDER BY d.due_at LIMIT $2";
        let decode = |row: &Row| {
            let delivery =
                Delivery { tx: row.tx_id(0)?, recipient: recipient.clone(), flow: row.text(1)? };
            Ok((delivery, u32::try_from(row.count(2)?).unwrap_or(u32::MAX)))
        };
        let rows = self.fetch_rows(OPERATION, sql, values![recipient.to_string(), limit]).await?;
        rows.iter().map(decode).collect()
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_DELIVERIES]
}
