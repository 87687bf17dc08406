//! The database's part of archiving: finds the history that no live state needs, reads it, and
//! builds the units of work that prune and import it.
//!
//! An ancestor of a stored transaction is never pruned. A pruned transaction leaves a *tombstone*
//! in `archived_transactions`. The tombstone keeps the transaction's outputs out of the vault if a
//! peer sends it again, and holds the proof of its spends for a notary recovery. Distribution
//! records stay too, so that a recovering member learns what it lacks.
//!
//! The caller owns the archive files. It must hold the exclusive lease from planning until pruning,
//! while no flow is unfinished. Start reading at [`Store::plan_archive`].

mod plan;

use std::collections::BTreeMap;

use quorate_flow::{Audience, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::TxId;

pub use self::plan::{ArchiveBatch, ArchivePlan, ArchiveSummary};
use crate::Store;
use crate::archived::{ArchivedState, ArchivedTransaction, Import, Pruning};
use crate::columns::id_rows;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::sql::{BatchStatement, Row, batch, values};
use crate::unit::{Cleanup, Outdated, UnitOfWork};

batch!(READ_VISIBILITIES, 0, [tx: Bytes],
    "SELECT t.tx_id, t.visibility FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(READ_STATES, 0, [tx: Bytes],
    "SELECT v.tx_id, v.idx, v.produced_seq, v.recorded_at, v.consumed_seq, v.consumed_at,
            v.consumed_by
     FROM {rows} JOIN vault_states v ON v.tx_id = {key d.tx} WHERE v.state IS NOT NULL");
batch!(READ_TOMBSTONES, 0, [tx: Bytes],
    "SELECT a.tx_id, a.visibility
     FROM {rows} JOIN archived_transactions a ON a.tx_id = {key d.tx}");
batch!(READ_EVIDENCE, 0, [tx: Bytes],
    "SELECT a.tx_id, a.evidence FROM {rows} JOIN archived_transactions a ON a.tx_id = {key d.tx}");
batch!(READ_UNAVAILABLE, 1, [tx: Bytes],
    "SELECT a.tx_id, a.archive FROM {rows} JOIN archived_transactions a ON a.tx_id = {key d.tx}
     WHERE (SELECT r.sent FROM distributions r WHERE r.tx_id = a.tx_id AND r.peer = $1) IS NOT NULL
       AND (SELECT t.status FROM transactions t WHERE t.tx_id = a.tx_id) IS NULL");

const OPERATION: &str = "reading archived history";

impl UnitOfWork {
    /// Creates a unit of work that replaces transactions with tombstones, and deletes their vault
    /// states and application rows. Commit the batches of an [`ArchivePlan`] in ascending order.
    pub fn prune(pruning: Pruning) -> Self {
        Self::cleanup(Cleanup(Outdated::Archived(pruning)))
    }

    /// Creates a unit of work that reverses the pruning of transactions. It causes no new vault
    /// update, and leaves existing rows alone. The archive must be one of this database (see
    /// [`Store::archive_number`]), and the transactions' parents must be stored or in `import`.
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

    /// Returns the number of the archive file with this checksum, if history was pruned from this
    /// database into that file. Later archives have higher numbers.
    pub async fn archive_number(&self, checksum: &SecureHash) -> Result<Option<u64>, Error> {
        let sql = "SELECT id FROM archives WHERE checksum = $1";
        let parameters = values![checksum.as_bytes()];
        let numbers = self.fetch_all(OPERATION, sql, parameters, |row| row.count(0));
        Ok(numbers.await?.pop())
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

    /// Like [`Store::transactions_from`], for pruned transactions. The sizes are those of the
    /// proofs of their spends.
    pub async fn tombstones_from(
        &self,
        from: &[u8],
        limit: u32,
    ) -> Result<Vec<(TxId, u64)>, Error> {
        let sql = "SELECT tx_id, CAST(COALESCE(LENGTH(evidence), 0) AS BIGINT)
                   FROM archived_transactions WHERE tx_id >= $1 ORDER BY tx_id LIMIT $2";
        let decode = |row: &Row| Ok((row.tx_id(0)?, row.count(1)?));
        let parameters = values![from, limit.min(MAX_ROWS)];
        self.fetch_all(OPERATION, sql, parameters, decode).await
    }

    /// Returns the proofs of spends in the tombstones of `ids`. See [`Pruning::transactions`].
    pub async fn archived_evidence(&self, ids: &[TxId]) -> Result<BTreeMap<TxId, Vec<u8>>, Error> {
        let mut found = BTreeMap::new();
        for row in self.rows_by_id(&READ_EVIDENCE, ids).await? {
            if let Some(evidence) = row.opt_bytes(1)? {
                found.insert(row.tx_id(0)?, evidence);
            }
        }
        Ok(found)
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
    vec![&READ_VISIBILITIES, &READ_STATES, &READ_TOMBSTONES, &READ_EVIDENCE, &READ_UNAVAILABLE]
}
