//! Reads the parcels that a notary worker holds, and what a member needs to deposit or recover.

use quorate_flow::StatesToRecord;
use quorate_identity::X500Name;
use quorate_ledger::{Timestamp, TxId};

use crate::Store;
use crate::deposit_account::{DepositAccount, READ_ACCOUNT};
use crate::error::Error;
use crate::reads::name;
use crate::sql::{Row, Value, values};

const OPERATION: &str = "reading deposits";

/// One of a member's parcels.
#[derive(Debug, Clone)]
pub struct StoredParcel {
    /// The parcel's position, as in [`DepositAccount`].
    pub position: u64,
    /// When the worker stored it.
    pub stored_at: Timestamp,
    /// The encrypted content.
    pub bytes: Vec<u8>,
}

/// An entry of [`Store::transactions_to_deposit`].
#[derive(Debug, Clone, Copy)]
pub struct ListedTransaction {
    /// The transaction's id.
    pub id: TxId,
    /// The time of its last change.
    pub recorded_at: Timestamp,
    /// The outputs that the vault keeps once it is final.
    pub states: StatesToRecord,
    /// Whether it is not final yet.
    pub is_in_flight: bool,
}

impl Store {
    /// Returns the range of the parcels that `member` has deposited.
    pub async fn deposit_account(&self, member: &X500Name) -> Result<DepositAccount, Error> {
        DepositAccount::decode(&self.only_row(READ_ACCOUNT, values![member]).await?)
    }

    /// Returns the bytes that each member's parcels take. It reads three rows for each member.
    pub async fn deposit_sizes(&self) -> Result<Vec<(X500Name, u64)>, Error> {
        let sql = "WITH RECURSIVE m (member) AS (
                SELECT MIN(member) FROM deposits
                UNION ALL
                SELECT (SELECT MIN(d.member) FROM deposits d WHERE d.member > m.member)
                FROM m WHERE m.member IS NOT NULL)
            SELECT m.member,
                (SELECT d.ends_at FROM deposits d WHERE d.member = m.member
                 ORDER BY d.starts_at DESC LIMIT 1),
                (SELECT MIN(d.starts_at) FROM deposits d WHERE d.member = m.member)
            FROM m WHERE m.member IS NOT NULL";
        let decode = |row: &Row| Ok((name(row, 0)?, row.count(1)?.saturating_sub(row.count(2)?)));
        self.fetch_all(OPERATION, sql, values![], decode).await
    }

    /// Returns the first parcel of `member` at or after position `from`, and as many of the next
    /// ones as fit with it in `max_bytes`.
    pub async fn parcels(
        &self,
        member: &X500Name,
        from: u64,
        max_bytes: u32,
    ) -> Result<Vec<StoredParcel>, Error> {
        // A join with `f` would let the planner read all parcels of the member.
        let sql = "WITH f AS (
                SELECT MIN(starts_at) AS head FROM deposits WHERE member = $1 AND starts_at >= $2)
            SELECT d.starts_at, d.stored_at, d.parcel FROM deposits d
            WHERE d.member = $1 AND d.starts_at >= (SELECT head FROM f)
                AND d.starts_at <= (SELECT head + $3 FROM f)
                AND (d.starts_at = (SELECT head FROM f) OR d.ends_at <= (SELECT head + $3 FROM f))
            ORDER BY d.starts_at";
        let from = i64::try_from(from).unwrap_or(i64::MAX);
        let rows = self.fetch_rows(OPERATION, sql, values![member, from, max_bytes]).await?;
        let decode = |row: &Row| {
            Ok(StoredParcel {
                position: row.count(0)?,
                stored_at: row.timestamp(1)?,
                bytes: row.bytes(2)?,
            })
        };
        rows.iter().map(decode).collect()
    }

    /// Returns up to `limit` transactions after `after`, ordered by id.
    pub async fn transactions_to_deposit(
        &self,
        after: Option<TxId>,
        limit: u32,
    ) -> Result<Vec<ListedTransaction>, Error> {
        let sql =
            "SELECT tx_id, recorded_at, CASE WHEN status = 0 THEN accepted ELSE visibility END,
                       status
                   FROM transactions WHERE tx_id > $1 ORDER BY tx_id LIMIT $2";
        let after = after.map(|id| id.as_bytes().to_vec()).unwrap_or_default();
        let rows = self.fetch_rows(OPERATION, sql, values![after, limit]).await?;
        let decode = |row: &Row| {
            Ok(ListedTransaction {
                id: row.tx_id(0)?,
                recorded_at: row.timestamp(1)?,
                states: row.visibility(2)?,
                is_in_flight: row.int(3)? == 0,
            })
        };
        rows.iter().map(decode).collect()
    }

    /// Returns the time that a transaction would get if it were recorded now.
    pub async fn recording_time(&self) -> Result<Timestamp, Error> {
        self.only_row("SELECT {now}", values![]).await?.timestamp(0)
    }

    /// Returns when a transaction was last recorded. It reads all of them.
    pub async fn last_recording_time(&self) -> Result<Option<Timestamp>, Error> {
        let mut last = None;
        let mut after = None;
        loop {
            let page = self.transactions_to_deposit(after, crate::MAX_ROWS).await?;
            last = last.max(page.iter().map(|it| it.recorded_at).max());
            let Some(end) = page.last() else { return Ok(last) };
            after = Some(end.id);
        }
    }

    async fn only_row(&self, sql: &'static str, parameters: Vec<Value>) -> Result<Row, Error> {
        let row = self.fetch_rows(OPERATION, sql, parameters).await?.pop();
        row.ok_or_else(|| Error::corrupt("database state", "its row is missing"))
    }
}
