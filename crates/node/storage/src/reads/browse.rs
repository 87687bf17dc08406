//! Reads for browsing the ledger: totals of fungible states, recent transactions, and transactions
//! within a memory budget. They use only indexes that the vault already has.

use std::collections::BTreeMap;

use quorate_identity::PublicKey;
use quorate_ledger::fresh_key::fresh_keys_of;
use quorate_ledger::schema::ColumnKind;
use quorate_ledger::vault::{Cmp, Criteria};
use quorate_ledger::{SignedTransaction, Timestamp, TransactionState, TxId};

use super::{MAX_ROWS, WEIGH_TRANSACTIONS};
use crate::Store;
use crate::columns::{id_rows, wide_sum_columns};
use crate::error::Error;
use crate::filter::Filter;
use crate::schemas::{MappedTable, Schemas};
use crate::sql::{Value, values};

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

/// Returns the queries for [`Store::pool_totals`].
pub(crate) fn totals_statements(
    schemas: &Schemas,
    owner: &PublicKey,
    limit: u32,
) -> Result<Vec<(String, Vec<Value>)>, Error> {
    let [upper, lower] = wide_sum_columns("v.quantity");
    let mut statements = Vec::new();
    // The states of an account's fresh keys have a value of their own in its owner column.
    let mut names = vec![owner.to_string()];
    names.extend(owner.account().map(|_| fresh_keys_of(owner)));
    let tables = schemas.mapped.iter().flat_map(|it| names.iter().map(move |name| (it, name)));
    for (MappedTable { schema, table, .. }, name) in tables {
        let Some(index) = &table.selection else {
            continue;
        };
        let (key, condition) = match index.subpool {
            Some(_) => ("subpool_key", ""),
            None => ("pool_key", "AND v.subpool_key IS NULL"),
        };
        let sums = format!("v.{key} AS pool, {upper} AS high, {lower} AS low, COUNT(*) AS states");
        let grouping = format!("AND v.{key} IS NOT NULL {condition} GROUP BY v.{key}");
        let sample = format!(
            "FROM vault_states WHERE status < 1 AND {key} = t.pool ORDER BY quantity LIMIT 1"
        );
        let (pools, values) = if owner.account().is_some() {
            let column = index.pool.first().and_then(|name| table.column(name));
            let Some(column) = column.filter(|it| it.kind == ColumnKind::Text) else {
                continue;
            };
            let owned = Criteria::column(schema.name, column.name, Cmp::Equal, name.clone());
            Filter::for_query(schemas, &owned)?.select(schemas, &sums, &grouping)
        } else {
            // The index of the owner's column would also cover the node's whole history.
            let filter = Filter::new(schemas, &Criteria::Participants(vec![owner.clone()]))?;
            let owned = filter.scan(schemas, "1", &format!("(SELECT * {sample})"), "1 = 1");
            let all = format!("SELECT {sums} FROM vault_states v WHERE v.status < 1 {grouping}");
            (format!("SELECT * FROM ({all}) t WHERE EXISTS ({owned})"), filter.into_values())
        };
        let sql = format!(
            "SELECT t.high, t.low, t.states,
                (SELECT CASE WHEN LENGTH(state) <= {MAX_SAMPLE_BYTES} THEN state END {sample})
             FROM ({pools} ORDER BY states DESC, pool LIMIT {limit}) t"
        );
        let statement = (sql, values);
        if !statements.contains(&statement) {
            statements.push(statement);
        }
    }
    Ok(statements)
}

impl Store {
    /// Returns the totals of the `limit` pools or subpools of `owner` that have the most states.
    ///
    /// For an account, this reads the rows that have its key in the first column of a pool. For any
    /// other key, it reads a selection index in order, and one state of each pool. The index's keys
    /// are 64-bit hashes, and a collision would merge two totals, so use the result only for display.
    pub async fn pool_totals(
        &self,
        owner: &PublicKey,
        limit: u32,
    ) -> Result<Vec<PoolTotal>, Error> {
        let operation = "reading balances";
        let is_account = owner.account().is_some();
        let mut totals = Vec::new();
        let _permit = self.database().scan_permit().await?;
        for (sql, values) in totals_statements(&self.schemas(), owner, limit.min(MAX_ROWS))? {
            let rows = self.snapshot(async move |connection| {
                if is_account {
                    connection.enable_custom_plans(operation).await?;
                }
                connection.fetch_dynamic(operation, sql, values).await
            });
            for row in rows.await? {
                let sample = row.opt_bytes(3)?.map(|it| TransactionState::decode(&it));
                let sample = sample.transpose();
                totals.push(PoolTotal {
                    quantity: row.wide_sum(0)?.unwrap_or(0),
                    states: row.count(2)?,
                    sample: sample.map_err(|error| Error::corrupt("vault state", error))?,
                });
            }
            totals.sort_by_key(|total| std::cmp::Reverse(total.states));
            totals.truncate(limit as usize);
        }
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
