//! Reads the vault's rows without interpreting them, so that they can be verified.

use quorate_ledger::{StateRef, TxId};

use crate::Store;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, values};

const OPERATION: &str = "reading the vault for its verification";

/// A state as the vault has stored it.
#[derive(Debug, Clone)]
pub struct VaultRow {
    /// The reference of the state.
    pub reference: StateRef,
    /// The encoded state, which may be damaged.
    pub state: Vec<u8>,
    /// Whether the vault counts it as consumed, and why.
    pub status: RowStatus,
}

/// Whether a vault state is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowStatus {
    /// It is unconsumed. It may be a forgery, or its key may be lost.
    Unconsumed,
    /// It is consumed. The row should name the transaction, which the node may lack.
    Consumed(Option<TxId>),
}

impl Store {
    /// Returns the number of stored transactions, and of states in the vault. It scans both tables.
    pub async fn ledger_size(&self) -> Result<(u64, u64), Error> {
        let sql = "SELECT (SELECT COUNT(*) FROM transactions),
                       (SELECT COUNT(*) FROM vault_states WHERE produced_seq IS NOT NULL)";
        let rows = self.fetch_rows(OPERATION, sql, values![]).await?;
        rows.first().map_or(Ok((0, 0)), |row| Ok((row.count(0)?, row.count(1)?)))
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
        let sql = "SELECT tx_id, idx, state, status, consumed_by FROM vault_states
                   WHERE (tx_id, idx) > ($1, $2) AND state IS NOT NULL ORDER BY tx_id, idx LIMIT $3";
        let (tx, index) = after.map_or((Vec::new(), 0), |it| (it.tx.as_bytes().to_vec(), it.index));
        self.fetch_all(OPERATION, sql, values![tx, index, limit.min(MAX_ROWS)], decode).await
    }
}

fn decode(row: &Row) -> Result<VaultRow, Error> {
    let status = match (row.int(3)?, row.tx_id(4).ok()) {
        (1, consumer) => RowStatus::Consumed(consumer),
        _ => RowStatus::Unconsumed,
    };
    Ok(VaultRow { reference: row.state_ref(0)?, state: row.bytes(2)?, status })
}
