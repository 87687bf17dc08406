//! Reads for browsing the ledger: totals of fungible states, recent transactions, and transactions
//! within a memory budget. They use only indexes that the vault already has.

use std::collections::BTreeMap;

use quorate_ledger::{SignedTransaction, Timestamp, TransactionState, TxId};

use super::{MAX_ROWS, WEIGH_TRANSACTIONS};
use crate::Store;
use crate::columns::{id_rows, wide_sum_columns};
use crate::error::Error;
use crate::sql::values;

/// Maximum size of the state that represents a pool, in bytes.
const MAX_SAMPLE_BYTES: usize = 16 * 1024;

/// The number of states that are examined for each recent transaction. Larger updates shorten the list.
const STATES_PER_UPDATE: u32 = 32;

/// The unconsumed states of one subpool of a selection index, or of one pool without subpools.
#[derive(Debug)]
pub struct PoolTotal {
    /// The sum of the states' amounts.
    pub quantity: i128,
    /// The number of states.
    pub states: u64,
    /// One of the states, or `None` if it is larger than 16 KiB.
    pub sample: Option<TransactionState>,
}

/// A stored transaction whose content may not have been loaded.
#[derive(Debug)]
pub struct TransactionEntry {
    /// Whether the transaction is final. If not, it is still in flight.
    pub is_final: bool,
    /// The time at which the transaction was first recorded or became final.
    pub recorded_at: Timestamp,
    /// The transaction, or `None` if the budget was exhausted.
    pub transaction: Option<SignedTransaction>,
}

impl Store {
    /// Returns the totals of the `limit` pools or subpools that have the most states.
    ///
    /// This reads a selection index in order, without the join and the sort of
    /// [`Store::vault_aggregate`]. The index's keys are 64-bit hashes, and a collision would merge
    /// two totals, so use the result only for display.
    pub async fn pool_totals(&self, limit: u32) -> Result<Vec<PoolTotal>, Error> {
        let mut ranges = BTreeMap::new();
        let tables = self.schemas().mapped.iter();
        for index in tables.filter_map(|mapped| mapped.table.selection.as_ref()) {
            match index.subpool {
                Some(_) => ranges.insert("subpool_key", ""),
                None => ranges.insert("pool_key", "AND subpool_key IS NULL"),
            };
        }
        let [upper, lower] = wide_sum_columns("quantity");
        let mut totals = Vec::new();
        let _permit = self.database().scan_permit().await?;
        for (key, condition) in ranges {
            let sql = format!(
                "SELECT t.high, t.low, t.states,
                    (SELECT CASE WHEN LENGTH(state) <= {MAX_SAMPLE_BYTES} THEN state END
                     FROM vault_states WHERE status < 1 AND {key} = t.pool
                     ORDER BY quantity LIMIT 1)
                 FROM (SELECT {key} AS pool, {upper} AS high, {lower} AS low, COUNT(*) AS states
                       FROM vault_states WHERE status < 1 AND {key} IS NOT NULL {condition}
                       GROUP BY {key} ORDER BY states DESC, pool LIMIT $1) t"
            );
            let mut reader = self.reader().await?;
            let rows = reader.fetch_dynamic("reading balances", sql, values![limit.min(MAX_ROWS)]);
            for row in rows.await? {
                let sample = row.opt_bytes(3)?.map(|it| TransactionState::decode(&it));
                let sample = sample.transpose();
                totals.push(PoolTotal {
                    quantity: row.wide_sum(0)?.unwrap_or(0),
                    states: row.count(2)?,
                    sample: sample.map_err(|error| Error::corrupt("vault state", error))?,
                });
            }
        }
        totals.sort_by_key(|total| std::cmp::Reverse(total.states));
        totals.truncate(limit as usize);
        Ok(totals)
    }

    /// Returns up to `limit` transactions of the last vault updates, newest first and without
    /// repetitions. A consumer that only the notary has reported is not a stored transaction.
    pub async fn recent_transactions(&self, limit: u32) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT tx FROM (
                SELECT * FROM (SELECT tx_id AS tx, produced_seq AS seq FROM vault_states
                    WHERE produced_seq IS NOT NULL ORDER BY produced_seq DESC LIMIT $1) p
                UNION ALL
                SELECT * FROM (SELECT consumed_by, consumed_seq FROM vault_states
                    WHERE consumed_seq IS NOT NULL AND state_type IS NOT NULL
                    ORDER BY consumed_seq DESC LIMIT $1) c) u
            ORDER BY u.seq DESC LIMIT $1";
        let operation = "reading recent transactions";
        let states = values![limit.saturating_mul(STATES_PER_UPDATE).min(MAX_ROWS)];
        let mut ids = self.fetch_all(operation, sql, states, |row| row.tx_id(0)).await?;
        let mut seen = std::collections::BTreeSet::new();
        ids.retain(|id| seen.insert(*id));
        ids.truncate(limit as usize);
        Ok(ids)
    }

    /// Returns the stored transactions among `ids`, which must be distinct. It loads them in order
    /// and subtracts their sizes from `budget_bytes`, until that is 0. The last one that it loads
    /// may exceed the budget.
    pub async fn transactions_within(
        &self,
        ids: &[TxId],
        budget_bytes: &mut u64,
    ) -> Result<BTreeMap<TxId, TransactionEntry>, Error> {
        let operation = "reading the sizes of transactions";
        let mut reader = self.reader().await?;
        let rows = reader.fetch_batch(operation, &WEIGH_TRANSACTIONS, &[], id_rows(ids));
        let mut entries = BTreeMap::new();
        let mut sizes = BTreeMap::new();
        for row in rows.await? {
            let entry = TransactionEntry {
                is_final: row.int(1)? != 0,
                recorded_at: row.timestamp(3)?,
                transaction: None,
            };
            entries.insert(row.tx_id(0)?, entry);
            sizes.insert(row.tx_id(0)?, row.count(2)?);
        }
        drop(reader);
        let mut wanted = Vec::new();
        for id in ids {
            if let Some(size) = sizes.get(id).filter(|_| *budget_bytes > 0) {
                *budget_bytes = budget_bytes.saturating_sub(*size);
                entries.remove(id);
                wanted.push(*id);
            }
        }
        for (id, stored) in self.transactions(&wanted).await? {
            let entry = TransactionEntry {
                is_final: stored.is_final,
                recorded_at: stored.recorded_at,
                transaction: Some(stored.transaction),
            };
            entries.insert(id, entry);
        }
        Ok(entries)
    }
}
