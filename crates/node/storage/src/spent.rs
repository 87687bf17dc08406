//! Reads the notary's records of spent states, and the data from which they can be rebuilt.
//!
//! The tables are empty in the database of a cluster's worker, so the reads of spent states and
//! notarised transactions fail there with [`Error::NotaryReplicated`].

use std::collections::{BTreeMap, BTreeSet};

use quorate_identity::X500Name;
use quorate_ledger::{StateRef, Timestamp, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, batch, int, values};

const OPERATION: &str = "reading spent states";

/// The index of every [cancellation marker](StateRef::cancellation_marker).
const MARKER_INDEX: u32 = u32::MAX;

batch!(READ_CONSUMERS, 0, [tx: Bytes, number: Int],
    "SELECT n.tx_id, n.idx, n.consumed_by
     FROM {rows} JOIN notary_states n ON n.tx_id = {key d.tx} AND n.idx = d.number");
batch!(READ_NOTARISED, 0, [tx: Bytes],
    "SELECT n.tx_id, n.committed_at
     FROM {rows} JOIN notary_transactions n ON n.tx_id = {key d.tx}");

/// Two transactions that spend the same state, and that members hold with the notary's signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DoubleSpend {
    /// The state that both transactions spend.
    pub state: StateRef,
    /// The two transactions. The notary records the first as the state's consumer.
    pub transactions: [TxId; 2],
}

/// A state that the notary has recorded as spent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpentState {
    /// The reference of the spent state.
    pub state: StateRef,
    /// The transaction that spent the state.
    pub consumed_by: TxId,
    /// The party that requested notarisation, and the commit time by the database's clock. They are
    /// written together with the spent state, so `None` means a corrupt or edited database.
    pub request: Option<(X500Name, Timestamp)>,
}

impl Store {
    async fn check_not_replica(&self) -> Result<(), Error> {
        let sql = "SELECT version FROM notary_replica WHERE singleton = 1";
        match self.fetch_rows(OPERATION, sql, values![]).await?.is_empty() {
            true => Ok(()),
            false => Err(Error::NotaryReplicated),
        }
    }

    /// Returns up to `limit` spent states, ordered by state reference and starting after `after`. A
    /// page with fewer than `limit` (or [`MAX_ROWS`]) states is the last one.
    pub async fn spent_states(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<SpentState>, Error> {
        self.check_not_replica().await?;
        let sql =
            "SELECT n.tx_id, n.idx, n.consumed_by, t.requester, t.committed_at FROM notary_states n
                   LEFT JOIN notary_transactions t ON t.tx_id = {key n.consumed_by}
                   WHERE (n.tx_id, n.idx) > ($1, $2) ORDER BY n.tx_id, n.idx LIMIT $3";
        let (tx, index) = match after {
            Some(state) => (state.tx.as_bytes().to_vec(), i64::from(state.index)),
            None => (Vec::new(), -1),
        };
        let parameters = values![tx, index, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, spent_state).await
    }

    /// Returns the notary's record of a spent state, or `None` if the state is not recorded as
    /// spent.
    pub async fn spent_state(&self, state: &StateRef) -> Result<Option<SpentState>, Error> {
        self.check_not_replica().await?;
        let sql =
            "SELECT n.tx_id, n.idx, n.consumed_by, t.requester, t.committed_at FROM notary_states n
                   LEFT JOIN notary_transactions t ON t.tx_id = {key n.consumed_by}
                   WHERE n.tx_id = $1 AND n.idx = $2";
        let parameters = values![&state.tx, state.index];
        let found = self.fetch_all(OPERATION, sql, parameters, spent_state);
        Ok(found.await?.pop())
    }

    /// Returns those of `states` that the notary has recorded as spent, each with its consumer.
    pub async fn consumers(&self, states: &[StateRef]) -> Result<BTreeMap<StateRef, TxId>, Error> {
        self.check_not_replica().await?;
        let rows = states.iter();
        let rows = rows.flat_map(|state| values![&state.tx, state.index]);
        let rows = rows.collect();
        let mut reader = self.reader().await?;
        let found = reader.fetch_batch(OPERATION, &READ_CONSUMERS, &[], rows);
        let decode = |row: &Row| Ok((row.state_ref(0)?, row.tx_id(2)?));
        found.await?.iter().map(decode).collect()
    }

    /// Returns those of `transactions` that the notary has committed.
    pub async fn notarised(&self, transactions: &[TxId]) -> Result<BTreeSet<TxId>, Error> {
        self.check_not_replica().await?;
        let rows = id_rows(transactions);
        let mut reader = self.reader().await?;
        let found = reader.fetch_batch(OPERATION, &READ_NOTARISED, &[], rows);
        found.await?.iter().map(|row| row.tx_id(0)).collect()
    }

    /// Returns up to `limit` of the transactions and cancellations that the notary has committed,
    /// ordered by id and starting after `after`.
    pub async fn notarised_after(
        &self,
        after: Option<TxId>,
        limit: u32,
    ) -> Result<Vec<TxId>, Error> {
        self.check_not_replica().await?;
        let sql = "SELECT tx_id FROM notary_transactions WHERE tx_id > $1 ORDER BY tx_id LIMIT $2";
        let after = after.map(|tx| tx.as_bytes().to_vec()).unwrap_or_default();
        let parameters = values![after, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, |row| row.tx_id(0)).await
    }

    /// Returns up to `limit` of the double spends that notary recoveries have found.
    pub async fn double_spends(&self, limit: u32) -> Result<Vec<DoubleSpend>, Error> {
        let sql = "SELECT r.tx_id, r.idx, n.consumed_by, r.rival FROM notary_rivals r
                   JOIN notary_transactions t ON t.tx_id = {key r.rival} AND t.proven = 1
                   JOIN notary_states n ON n.tx_id = {key r.tx_id} AND n.idx = r.idx
                   WHERE n.consumed_by <> r.rival ORDER BY r.tx_id, r.idx, r.rival LIMIT $1";
        let decode = |row: &Row| {
            Ok(DoubleSpend {
                state: row.state_ref(0)?,
                transactions: [row.tx_id(2)?, row.tx_id(3)?],
            })
        };
        self.fetch_all(OPERATION, sql, values![limit.min(MAX_ROWS)], decode).await
    }

    /// Returns up to `limit` of the committed transactions that a member has returned as cancelled
    /// in a notary recovery.
    pub async fn contradicted_cancellations(&self, limit: u32) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT r.tx_id, t.committed_at FROM notary_rivals r
                   JOIN notary_transactions t ON t.tx_id = {key r.tx_id}
                   WHERE r.idx = $1 ORDER BY r.tx_id LIMIT $2";
        let parameters = values![MARKER_INDEX, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, |row| row.tx_id(0)).await
    }

    /// Returns how many of the notary's decisions notary recoveries have overridden.
    pub async fn overridden_decisions(&self) -> Result<u64, Error> {
        let sql = "SELECT COUNT(DISTINCT r.rival) FROM notary_rivals r
                   WHERE (SELECT 1 FROM notary_transactions t WHERE t.tx_id = r.rival) IS NULL";
        let counts = self.fetch_all(OPERATION, sql, values![], |row| row.count(0));
        Ok(counts.await?.pop().unwrap_or_default())
    }

    /// Returns the ids and sizes in bytes of up to `limit` final or in-flight transactions, ordered
    /// by id. The first id is the lowest that is not less than `from`.
    pub async fn transactions_from(
        &self,
        from: &[u8],
        limit: u32,
    ) -> Result<Vec<(TxId, u64)>, Error> {
        let sql = "SELECT tx_id, CAST(LENGTH(bytes) AS BIGINT) FROM transactions
                   WHERE tx_id >= $1 AND status IN (0, 1) ORDER BY tx_id LIMIT $2";
        let operation = "listing transactions";
        let parameters = values![from, limit.min(MAX_ROWS)];
        let decode = |row: &Row| Ok((row.tx_id(0)?, row.count(1)?));
        self.fetch_all(operation, sql, parameters, decode).await
    }

    /// Returns up to `limit` of the messages of at most `max_bytes` that are queued in `stream` after
    /// sequence number `after`. Unlike [`Store::outbox`], it also works in a quarantine.
    pub async fn queued_messages(
        &self,
        stream: &quorate_flow::StreamId,
        after: u64,
        max_bytes: u32,
        limit: u32,
    ) -> Result<Vec<(u64, Vec<u8>)>, Error> {
        let sql = "SELECT sequence, envelope FROM outbox
                   WHERE peer = $1 AND partition_id = $2 AND sequence > $3 AND LENGTH(envelope) <= $4
                   ORDER BY sequence LIMIT $5";
        let parameters =
            values![&stream.peer, stream.partition, int(after)?, max_bytes, limit.min(MAX_ROWS)];
        let decode = |row: &Row| Ok((row.count(0)?, row.bytes(1)?));
        self.fetch_all("reading the outbox", sql, parameters, decode).await
    }
}

fn spent_state(row: &Row) -> Result<SpentState, Error> {
    let request = match (row.opt_text(3)?, row.opt_timestamp(4)?) {
        (Some(requester), Some(at)) => {
            let name = requester
                .parse::<X500Name>()
                .map_err(|error| Error::corrupt(format!("requester '{requester}'"), error))?;
            Some((name, at))
        }
        _ => None,
    };
    Ok(SpentState { state: row.state_ref(0)?, consumed_by: row.tx_id(2)?, request })
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_CONSUMERS, &READ_NOTARISED]
}
