//! The database's part of archiving: finds the history that no live state needs, reads it, and
//! builds the units of work that prune and import it.
//!
//! An ancestor of a stored transaction is never pruned. A pruned transaction leaves a *tombstone*
//! in `archived_transactions`. The tombstone keeps the transaction's outputs out of the vault if a
//! peer sends it again, and holds the proof of its spends for a notary recovery. Distribution
//! records stay too, so that a recovering member learns what it lacks.
//!
//! The caller owns the archive files. It must [open a run](crate::Operation::OpenArchiveRun) before it
//! plans, so that other commits pin what they use meanwhile. Start reading at [`Store::plan_archive`].

mod plan;

use std::collections::{BTreeMap, BTreeSet};

use quorate_flow::{Audience, Found, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::{SignedTransaction, TxId};

pub use self::plan::{
    ArchiveBatch, ArchivePlan, ArchiveSummary, MAX_ARCHIVE_BATCH_ITEMS, MAX_ARCHIVE_BATCH_STATES,
};
use crate::Store;
use crate::apply::READ_PRUNED;
use crate::archived::{ArchiveFile, ArchivedState, ArchivedTransaction, Import, Pruning, RunId};
use crate::columns::id_rows;
use crate::error::Error;
use crate::reads::{MAX_ROWS, decode_transaction};
use crate::sql::{BatchStatement, Row, batch, values};
use crate::unit::{Cleanup, MAX_CLEANUP_ROWS, Outdated, UnitOfWork};

batch!(READ_VISIBILITIES, 0, [tx: Bytes],
    "SELECT t.tx_id, t.visibility FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
// Reads only consumed states. An unconsumed one keeps its transaction from being pruned, also if it has
// entered the vault since the planning.
batch!(READ_STATES, 0, [tx: Bytes],
    "SELECT v.tx_id, v.idx, v.produced_seq, v.recorded_at, v.consumed_seq, v.consumed_at,
            v.consumed_by
     FROM {rows} JOIN vault_states v ON v.tx_id = {key d.tx} WHERE v.state IS NOT NULL
         AND v.status = 1");
batch!(READ_TOMBSTONES, 0, [tx: Bytes],
    "SELECT a.tx_id, a.visibility
     FROM {rows} JOIN archived_transactions a ON a.tx_id = {key d.tx}");
batch!(READ_SPENDS, 0, [tx: Bytes],
    "SELECT d.tx, a.evidence, t.bytes, t.status
     FROM {rows} LEFT JOIN archived_transactions a ON a.tx_id = {key d.tx}
     LEFT JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(READ_UNAVAILABLE, 1, [tx: Bytes],
    "SELECT a.tx_id, a.archive FROM {rows} JOIN archived_transactions a ON a.tx_id = {key d.tx}
     WHERE (SELECT r.sent FROM distributions r WHERE r.tx_id = a.tx_id AND r.peer = $1) IS NOT NULL
       AND (SELECT t.status FROM transactions t WHERE t.tx_id = a.tx_id) IS NULL");

const OPERATION: &str = "reading archived history";

/// What the database has to prove the spends of a transaction.
#[derive(Debug)]
pub enum SpendRecord {
    /// The proof in its tombstone. See [`Pruning::transactions`].
    Archived(Vec<u8>),
    /// The transaction itself.
    Stored {
        /// The transaction with its signatures.
        transaction: SignedTransaction,
        /// Whether it is final, instead of in flight.
        is_final: bool,
    },
}

impl UnitOfWork {
    /// Creates a unit of work that replaces transactions with tombstones, and deletes their vault
    /// states and application rows. Commit the batches of an [`ArchivePlan`] in ascending order. If the unit is
    /// rejected with [`Pinned`](crate::RejectionError::Pinned), call [`ArchivePlan::keep`] and repeat the batch.
    pub fn prune(pruning: Pruning) -> Self {
        Self::cleanup(Cleanup(Outdated::Archived(pruning)))
    }

    /// Creates a unit of work that reverses the pruning of transactions. It causes no new vault
    /// update, and leaves existing rows alone. The archive must be one of this database (see
    /// [`Store::find_archive`]), and the transactions' parents must be stored or in `import`.
    pub fn import(import: Import) -> Self {
        Self::cleanup(Cleanup(Outdated::Imported(import)))
    }
}

impl Store {
    /// Returns the transactions of one [`ArchiveBatch`] with their vault rows, in the order of
    /// `ids`.
    pub async fn export_transactions(
        &self,
        ids: &[TxId],
    ) -> Result<Vec<ArchivedTransaction>, Error> {
        let mut stored = self.transactions(ids).await?;
        let visibilities = self.visibilities(&READ_VISIBILITIES, ids).await?;
        let mut states: BTreeMap<TxId, Vec<ArchivedState>> = BTreeMap::new();
        for row in self.rows_by_id(&READ_STATES, ids).await? {
            let reference = row.state_ref(0)?;
            states.entry(reference.tx).or_default().push(ArchivedState {
                index: reference.index,
                produced_position: row.int(2)?,
                produced_at: row.timestamp(3)?,
                consumed_position: row.int(4)?,
                consumed_at: row.timestamp(5)?,
                consumed_by: row.tx_id(6)?,
            });
        }
        let export = |id: &TxId| {
            let Some((stored, visibility)) = stored.remove(id).zip(visibilities.get(id)) else {
                let reason = "it was deleted while it was being archived";
                return Err(Error::corrupt(format!("transaction {id}"), reason));
            };
            let mut states = states.remove(id).unwrap_or_default();
            states.sort_by_key(|state| state.index);
            Ok(ArchivedTransaction {
                transaction: stored.transaction,
                visibility: *visibility,
                recorded_at: stored.recorded_at,
                states,
            })
        };
        ids.iter().map(export).collect()
    }

    /// Returns the number of the archive file with this checksum and the path to which it was written,
    /// if history was pruned from this database into that file. Later archives have higher numbers.
    pub async fn find_archive(
        &self,
        checksum: &SecureHash,
    ) -> Result<Option<(u64, String)>, Error> {
        let sql = "SELECT id, file FROM archives WHERE checksum = $1";
        let decode = |row: &Row| Ok((row.count(0)?, row.text(1)?));
        Ok(self.fetch_all(OPERATION, sql, values![checksum.as_bytes()], decode).await?.pop())
    }

    /// Returns the path to which the archive that holds a pruned transaction was written.
    pub async fn archive_of(&self, tx: &TxId) -> Result<Option<String>, Error> {
        let sql =
            "SELECT f.file FROM archived_transactions a JOIN archives f ON f.id = {key a.archive}
                   WHERE a.tx_id = $1";
        let files = self.fetch_all(OPERATION, sql, values![tx], |row| row.text(0));
        Ok(files.await?.pop())
    }

    /// Returns those of `ids` that were pruned, each with the outputs that the vault had kept. A
    /// peer may have sent such a transaction again since.
    pub async fn tombstones(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, StatesToRecord>, Error> {
        self.visibilities(&READ_TOMBSTONES, ids).await
    }

    /// Returns those of `ids` that were exchanged with `peer` and are now only in an archive.
    pub async fn archived_exchanges(
        &self,
        peer: &Audience,
        ids: &[TxId],
    ) -> Result<Vec<TxId>, Error> {
        let mut reader = self.reader().await?;
        let scalars = values![peer];
        let rows = reader.fetch_batch(OPERATION, &READ_UNAVAILABLE, &scalars, id_rows(ids));
        rows.await?.iter().map(|row| row.tx_id(0)).collect()
    }

    /// Like [`Store::transactions_from`], but includes the pruned transactions, whose sizes are those
    /// of the proofs of their spends. One statement reads both, so it misses none that is being pruned or imported.
    pub async fn spend_records_from(
        &self,
        from: &[u8],
        limit: u32,
    ) -> Result<Vec<(TxId, u64)>, Error> {
        let sql = "SELECT tx_id, MAX(size) FROM (
                SELECT * FROM (SELECT tx_id, CAST(LENGTH(bytes) AS BIGINT) AS size
                    FROM transactions WHERE tx_id >= $1 ORDER BY tx_id LIMIT $2) t
                UNION ALL
                SELECT * FROM (SELECT tx_id, CAST(COALESCE(LENGTH(evidence), 0) AS BIGINT)
                    FROM archived_transactions WHERE tx_id >= $1 ORDER BY tx_id LIMIT $2) a
            ) r GROUP BY tx_id ORDER BY tx_id LIMIT $2";
        let decode = |row: &Row| Ok((row.tx_id(0)?, row.count(1)?));
        let parameters = values![from, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, decode).await
    }

    /// Returns the records of those of `ids` that are stored, or were pruned and have inputs.
    pub async fn spend_records(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, SpendRecord>, Error> {
        let mut found = BTreeMap::new();
        for row in self.rows_by_id(&READ_SPENDS, ids).await? {
            let tx = row.tx_id(0)?;
            if let Some(evidence) = row.opt_bytes(1)? {
                found.insert(tx, SpendRecord::Archived(evidence));
            } else if let Some(bytes) = row.opt_bytes(2)? {
                let transaction = decode_transaction(tx, &bytes)?;
                found.insert(tx, SpendRecord::Stored { transaction, is_final: row.int(3)? > 0 });
            }
        }
        Ok(found)
    }

    /// Returns those of `items` that are only in an archive.
    pub async fn pruned_among(&self, items: &Found) -> Result<Found, Error> {
        let mut rows = id_rows(&items.transactions);
        rows.extend(id_rows(items.attachments.iter().map(|id| id.as_bytes())));
        let mut reader = self.reader().await?;
        let rows = reader.fetch_batch(OPERATION, &READ_PRUNED, &[], rows).await?;
        let ids = rows.iter().map(|row| row.bytes(0)).collect::<Result<BTreeSet<_>, _>>()?;
        let mut pruned = items.clone();
        pruned.transactions.retain(|id| ids.contains(&id.as_bytes()[..]));
        pruned.attachments.retain(|id| ids.contains(&id.as_bytes()[..]));
        Ok(pruned)
    }

    /// Returns the paths of the archive files that have not been imported. It reads all tombstones.
    pub async fn unimported_archives(&self) -> Result<Vec<String>, Error> {
        let sql =
            "SELECT file FROM archives WHERE id IN (SELECT archive FROM archived_transactions)";
        self.fetch_all(OPERATION, sql, values![], |row| row.text(0)).await
    }

    /// Returns the open run of archiving.
    pub async fn open_archive_run(&self) -> Result<Option<RunId>, Error> {
        let decode = |row: &Row| Ok(RunId(row.array(0, "run of archiving")?));
        Ok(self
            .fetch_all(OPERATION, "SELECT run FROM archive_runs", values![], decode)
            .await?
            .pop())
    }

    /// Returns the number of the latest archive file, or 0.
    pub async fn last_archive_number(&self) -> Result<u64, Error> {
        let sql = "SELECT COALESCE(MAX(id), 0) FROM archives";
        let mut numbers = self.fetch_all(OPERATION, sql, values![], |row| row.count(0)).await?;
        Ok(numbers.pop().unwrap_or_default())
    }

    /// Returns the first [`MAX_ROWS`] archive files with a number above `after`, oldest first.
    pub async fn archive_files(&self, after: u64) -> Result<Vec<ArchiveFile>, Error> {
        let sql = "SELECT file, instance, checksum, pruned FROM archives WHERE id > $1
                   ORDER BY id LIMIT $2";
        let decode = |row: &Row| {
            Ok(ArchiveFile {
                path: row.text(0)?,
                instance: row.text(1)?,
                checksum: SecureHash::from_bytes(row.array(2, "checksum of an archive")?),
                pruned: row.count(3)?,
            })
        };
        self.fetch_all(OPERATION, sql, values![crate::sql::int(after)?, MAX_ROWS], decode).await
    }

    /// Returns a request to delete up to [`MAX_CLEANUP_ROWS`] pins of finished flows and closed runs. It is
    /// empty while a run is open, whose many pins would make the search slow.
    pub async fn outdated_pins(&self) -> Result<Cleanup, Error> {
        let sql = "SELECT p.id, p.holder FROM pins p WHERE NOT EXISTS (SELECT 1 FROM archive_runs)
                   AND COALESCE(
                       (SELECT COALESCE(f.finished_at, 0) FROM flows f WHERE f.flow_id = p.holder),
                       1) > 0 LIMIT $1";
        let decode = |row: &Row| Ok((row.bytes(0)?, row.bytes(1)?));
        let pins = self.fetch_all(OPERATION, sql, values![MAX_CLEANUP_ROWS], decode).await?;
        Ok(Cleanup(Outdated::Pins(pins)))
    }

    async fn visibilities(
        &self,
        statement: &BatchStatement,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, StatesToRecord>, Error> {
        let rows = self.rows_by_id(statement, ids).await?;
        let decode = |row: &Row| Ok((row.tx_id(0)?, row.visibility(1)?));
        rows.iter().map(decode).collect()
    }

    async fn rows_by_id(
        &self,
        statement: &BatchStatement,
        ids: &[TxId],
    ) -> Result<Vec<Row>, Error> {
        let mut reader = self.reader().await?;
        let rows = reader.fetch_batch(OPERATION, statement, &[], id_rows(ids));
        rows.await
    }
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static BatchStatement> {
    vec![&READ_VISIBILITIES, &READ_STATES, &READ_TOMBSTONES, &READ_SPENDS, &READ_UNAVAILABLE]
}
