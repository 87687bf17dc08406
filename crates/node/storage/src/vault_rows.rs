//! Reads the vault's rows so that they can be verified, and compares what is derived from them.

use quorate_ledger::vault::Cursor;
use quorate_ledger::{StateRef, TransactionState, TxId};

use crate::Store;
use crate::error::Error;
use crate::participants::{self, account_columns, decode_fresh_owners};
use crate::reads::MAX_ROWS;
use crate::schemas::RowCounts;
use crate::selection_index::IndexEntry;
use crate::sql::{Row, Value, values};

const OPERATION: &str = "reading the vault for its verification";

const VAULT_TABLE: &str = "vault_states";

/// A state as the vault has stored it.
#[derive(Debug, Clone)]
pub struct VaultRow {
    /// The reference of the state.
    pub reference: StateRef,
    /// The encoded state, which may be damaged.
    pub state: Vec<u8>,
    /// Whether the vault counts it as consumed, and why.
    pub status: RowStatus,
    /// Whether it is unconsumed and [marked as lost with its key](crate::Operation::MarkKeyLost).
    pub is_key_lost: bool,
    /// Whether it has a position in the stream of vault updates, which queries and coin selection need.
    pub has_position: bool,
    fresh_owners: Option<Vec<u8>>,
}

/// Whether a vault state is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowStatus {
    /// It is unconsumed. It may be a forgery, or its key may be lost.
    Unconsumed,
    /// It is consumed. The row should name the transaction, which the node may lack.
    Consumed(Option<TxId>),
    /// The row is damaged: the node never writes this status code.
    Unknown(i64),
}

impl Store {
    /// Returns the number of stored transactions, and of states in the vault. It scans both tables.
    pub async fn ledger_size(&self) -> Result<(u64, u64), Error> {
        let sql = "SELECT (SELECT COUNT(*) FROM transactions),
                       (SELECT COUNT(*) FROM vault_states WHERE produced_seq IS NOT NULL)";
        let rows = self.fetch_rows(OPERATION, sql, values![]).await?;
        rows.first().map_or(Ok((0, 0)), |row| Ok((row.count(0)?, row.count(1)?)))
    }

    /// Returns the number of transactions that are only in archives. It reads all tombstones.
    pub async fn count_archived(&self) -> Result<u64, Error> {
        let sql = "SELECT COUNT(*) FROM archived_transactions a
                   WHERE NOT EXISTS (SELECT 1 FROM transactions t WHERE t.tx_id = a.tx_id)";
        let mut counts = self.fetch_all(OPERATION, sql, values![], |row| row.count(0)).await?;
        Ok(counts.pop().unwrap_or_default())
    }

    /// Returns up to [`MAX_ROWS`] transactions whose status code is neither that of an in-flight nor of a
    /// final one, each with that code. It scans the table.
    pub async fn transactions_with_unknown_status(&self) -> Result<Vec<(TxId, i64)>, Error> {
        let sql = "SELECT tx_id, status FROM transactions WHERE status NOT IN (0, 1) LIMIT $1";
        let decode = |row: &Row| Ok((row.tx_id(0)?, row.int(1)?));
        self.fetch_all(OPERATION, sql, values![MAX_ROWS], decode).await
    }

    /// Returns up to [`MAX_ROWS`] unconsumed states whose soft lock belongs to no unfinished flow. The
    /// commit that ends a flow deletes its locks, and nothing deletes them later.
    pub async fn states_with_orphaned_locks(&self) -> Result<Vec<StateRef>, Error> {
        let sql = "SELECT l.tx_id, l.idx FROM vault_locks l
                   WHERE (SELECT v.status FROM vault_states v
                          WHERE v.tx_id = l.tx_id AND v.idx = l.idx) <> 1
                       AND COALESCE((SELECT COALESCE(f.finished_at, 0) FROM flows f
                                     WHERE f.flow_id = l.flow_id), 1) > 0
                   ORDER BY l.tx_id, l.idx LIMIT $1";
        self.fetch_all(OPERATION, sql, values![MAX_ROWS], |row| row.state_ref(0)).await
    }

    /// If `state` is consumed by a transaction that is neither stored nor archived, returns the consumer
    /// that its row names, and the position of the vault update that consumed it. One statement reads all
    /// three tables, because the node may record, prune or import the consumer at any time.
    pub async fn missing_consumer(
        &self,
        state: StateRef,
    ) -> Result<Option<(Option<TxId>, Cursor)>, Error> {
        let sql = "SELECT v.consumed_by, COALESCE(v.consumed_seq, 0) FROM vault_states v
                   WHERE v.tx_id = $1 AND v.idx = $2 AND v.status = 1 AND v.state IS NOT NULL
                       AND NOT EXISTS (SELECT 1 FROM transactions t WHERE t.tx_id = v.consumed_by)
                       AND NOT EXISTS
                           (SELECT 1 FROM archived_transactions a WHERE a.tx_id = v.consumed_by)";
        let decode = |row: &Row| Ok((row.tx_id(0).ok(), Cursor(row.count(1)?)));
        let parameters = values![&state.tx, state.index];
        Ok(self.fetch_all(OPERATION, sql, parameters, decode).await?.pop())
    }

    /// Returns the indexes of the outputs of `tx` that are in the vault, in ascending order.
    pub async fn vault_indexes(&self, tx: &TxId) -> Result<Vec<u32>, Error> {
        let sql = "SELECT tx_id, idx FROM vault_states WHERE tx_id = $1 AND state IS NOT NULL
                   ORDER BY idx";
        self.fetch_all(OPERATION, sql, values![tx], |row| Ok(row.state_ref(0)?.index)).await
    }

    /// Like [`Self::vault_indexes`], without the unconsumed states that have no fresh key of this node.
    pub async fn fresh_or_consumed_indexes(&self, tx: &TxId) -> Result<Vec<u32>, Error> {
        let sql = "SELECT tx_id, idx FROM vault_states WHERE tx_id = $1 AND state IS NOT NULL
                   AND (status = 1 OR fresh_owners IS NOT NULL) ORDER BY idx";
        self.fetch_all(OPERATION, sql, values![tx], |row| Ok(row.state_ref(0)?.index)).await
    }

    /// Returns up to `limit` vault states after `after`, ordered by reference.
    pub async fn vault_rows(
        &self,
        after: Option<StateRef>,
        limit: u32,
    ) -> Result<Vec<VaultRow>, Error> {
        let sql = "SELECT tx_id, idx, state, status, consumed_by, fresh_owners, produced_seq
                   FROM vault_states
                   WHERE (tx_id, idx) > ($1, $2) AND state IS NOT NULL ORDER BY tx_id, idx LIMIT $3";
        let (tx, index) = after.map_or((Vec::new(), 0), |it| (it.tx.as_bytes().to_vec(), it.index));
        self.fetch_all(OPERATION, sql, values![tx, index, limit.min(MAX_ROWS)], decode).await
    }

    /// Returns a table that lacks the values which queries, balances and coin selection need for `row`,
    /// whose true content is `state`. The applications' tables must be
    /// [backfilled](crate::migrate::check_backfilled).
    ///
    /// It checks only spendable states. It skips child tables, whose rows depend on the other outputs.
    pub async fn table_with_wrong_row(
        &self,
        row: &VaultRow,
        state: &TransactionState,
    ) -> Result<Option<&'static str>, Error> {
        if row.status != RowStatus::Unconsumed {
            return Ok(None);
        }
        let Ok(fresh_owners) = decode_fresh_owners(row.fresh_owners.clone()) else {
            return Ok(Some(VAULT_TABLE));
        };
        let schemas = self.schemas();
        let mapped = schemas.rows(state, &fresh_owners, &mut RowCounts::default());
        let keys = fresh_owners.with_participants(state);
        let mut columns = vec![
            ("state_type", Value::from(state.state_type.as_str())),
            ("contract", Value::from(state.contract.name.as_str())),
            ("notary", Value::from(state.notary.name.as_str())),
            ("participants", Value::from(participants::encode(&keys))),
        ];
        let accounts = account_columns(&keys).map(Value::from);
        columns.extend(["account_1", "account_2"].into_iter().zip(accounts));
        // The states of a removed application keep their entries.
        if mapped.index_entry.is_some() {
            let entry = IndexEntry::columns(mapped.index_entry);
            columns.extend(["pool_key", "subpool_key", "quantity"].into_iter().zip(entry));
        }
        if self.lacks_row(row.reference, VAULT_TABLE, columns).await? {
            return Ok(Some(VAULT_TABLE));
        }
        for (schema, expected) in mapped.rows {
            let table = &schemas.mapped[schema].table;
            let columns = Vec::from_iter(table.columns.iter().map(|it| it.name).zip(expected));
            if !table.is_child && self.lacks_row(row.reference, table.name, columns).await? {
                return Ok(Some(table.name));
            }
        }
        Ok(None)
    }

    /// Returns whether `state` is spendable, and has no row with these values in `table`. One statement
    /// reads both, because the node may consume and prune the state at any time.
    async fn lacks_row(
        &self,
        state: StateRef,
        table: &str,
        columns: Vec<(&str, Value)>,
    ) -> Result<bool, Error> {
        let mut parameters = values![&state.tx, state.index];
        let mut conditions = String::new();
        for (name, value) in columns {
            parameters.push(value);
            let number = parameters.len();
            conditions.push_str(&format!(" AND a.\"{name}\" IS NOT DISTINCT FROM ${number}"));
        }
        let sql = format!(
            "SELECT v.idx FROM vault_states v WHERE v.tx_id = $1 AND v.idx = $2 AND v.status = 0
                 AND NOT EXISTS
                     (SELECT 1 FROM \"{table}\" a WHERE a.tx_id = $1 AND a.idx = $2{conditions})"
        );
        let mut reader = self.reader().await?;
        let rows = reader.fetch_dynamic(OPERATION, sql, parameters).await?;
        Ok(!rows.is_empty())
    }
}

fn decode(row: &Row) -> Result<VaultRow, Error> {
    // In the status of an unconsumed state, 2 is the bit of a forgery, and 4 that of a lost key.
    let code = row.int(3)?;
    let status = match code {
        0 | 2 | 4 | 6 => RowStatus::Unconsumed,
        1 => RowStatus::Consumed(row.tx_id(4).ok()),
        _ => RowStatus::Unknown(code),
    };
    Ok(VaultRow {
        reference: row.state_ref(0)?,
        state: row.bytes(2)?,
        status,
        is_key_lost: matches!(code, 4 | 6),
        has_position: row.opt_int(6)?.is_some(),
        fresh_owners: row.opt_bytes(5)?,
    })
}
