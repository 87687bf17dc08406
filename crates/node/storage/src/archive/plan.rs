//! Decides which transactions can be archived, and in which order.
//!
//! A transaction is *retained* if it must stay for its own sake. It can be archived if neither it nor
//! any descendant is retained. Kahn's algorithm finds these transactions, children before parents.
//! Pruning in that order leaves every stored transaction its whole backchain, wherever it stops.
//!
//! The graph may not fit in memory, so it is kept in a temporary SQLite database. SQLite unlinks
//! that file when it opens it, so a killed process leaves nothing behind.

use std::collections::BTreeSet;

use quorate_flow::standard::dependencies_of;
use quorate_ledger::{AttachmentId, Timestamp, TxId};

use crate::Store;
use crate::columns::id_rows;
use crate::error::{Error, ErrorContext};
use crate::sql::{Connection, Row, Value, batch, int, values};

/// A batch ends once it has this many transactions and attachments. All writers of the node wait while
/// one batch is pruned or imported.
pub const MAX_ARCHIVE_BATCH_ITEMS: u32 = 100;

/// A batch also ends once its transactions have this many vault states.
pub const MAX_ARCHIVE_BATCH_STATES: u64 = 500;

/// The number of transactions that the planning reads or sorts in one step.
const PAGE_SIZE: u32 = 500;

/// A batch or a read also ends once its transactions have this many bytes.
const MAX_BATCH_BYTES: u64 = 4 * 1024 * 1024;

const READING: &str = "reading the history to archive";
const PLANNING: &str = "planning the archive in a temporary file (set TMPDIR to move it)";

/// The tables of the temporary database, whose cache has 32 MiB:
///
/// * `nodes` has the transactions that are not planned yet. `blockers` counts the children that are
///   not planned yet, plus 1 for a retained transaction. `size` is NULL until the transaction itself
///   has been read. `items` counts the transaction and its attachments.
/// * `edges` has the parents of the transactions that are not retained.
/// * `uses` has the attachments that each transaction names.
/// * `planned` has the result, children first.
/// * `written` has the attachments in the current file, and `kept` is used by [`ArchivePlan::keep`].
const SCHEMA: &str = "
    PRAGMA cache_size = -32768;
    CREATE TABLE nodes (id BLOB PRIMARY KEY, blockers BIGINT, size BIGINT, items BIGINT,
        states BIGINT) WITHOUT ROWID;
    CREATE INDEX ready ON nodes (id) WHERE blockers = 0 AND size IS NOT NULL;
    CREATE TABLE edges (child BLOB, parent BLOB, PRIMARY KEY (child, parent)) WITHOUT ROWID;
    CREATE TABLE uses (attachment BLOB, tx BLOB, PRIMARY KEY (tx, attachment)) WITHOUT ROWID;
    CREATE TABLE written (id BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE kept (id BLOB PRIMARY KEY) WITHOUT ROWID;
    CREATE TABLE planned (position INTEGER PRIMARY KEY, batch BIGINT, id BLOB UNIQUE);
    CREATE INDEX planned_batch ON planned (batch);";

/// Assigns each attachment to the last batch that names it. `needed` counts the transactions that
/// name it and stay in the database.
const PLAN_ATTACHMENTS: &str = "
    CREATE TABLE files (batch BIGINT, id BLOB UNIQUE, needed BIGINT, PRIMARY KEY (batch, id));
    INSERT INTO files SELECT MAX(p.batch), u.attachment, COUNT(*) - COUNT(p.batch)
    FROM uses u LEFT JOIN planned p ON p.id = u.tx
    GROUP BY u.attachment HAVING COUNT(p.batch) > 0;";

/// Removes the transactions in `kept` and their ancestors from the plan, and keeps their attachments.
const KEEP_ANCESTORS: &str = "
    WITH RECURSIVE chain (id) AS (
        SELECT id FROM kept
        UNION SELECT e.parent FROM chain CROSS JOIN edges e CROSS JOIN planned p
        WHERE e.child = chain.id AND p.id = e.parent)
    INSERT OR IGNORE INTO kept SELECT id FROM chain;
    UPDATE files SET needed = 1
    WHERE id IN (SELECT u.attachment FROM kept k CROSS JOIN uses u WHERE u.tx = k.id);";

batch!(ADD_KEPT, 0, [id: Bytes], "INSERT OR IGNORE INTO kept SELECT d.id FROM {rows}");
batch!(ADD_NODES, 0, [id: Bytes, retained: Int, size: Int, items: Int, states: Int],
    "INSERT INTO nodes SELECT d.id, d.retained, d.size, d.items, d.states FROM {rows} WHERE true
     ON CONFLICT (id) DO UPDATE SET blockers = blockers + excluded.blockers, size = excluded.size,
         items = excluded.items, states = excluded.states");
batch!(BLOCK_PARENTS, 0, [id: Bytes],
    "INSERT INTO nodes (id, blockers) SELECT d.id, 1 FROM {rows} WHERE true
     ON CONFLICT (id) DO UPDATE SET blockers = blockers + 1");
batch!(ADD_EDGES, 0, [child: Bytes, parent: Bytes],
    "INSERT INTO edges SELECT d.child, d.parent FROM {rows}");
batch!(ADD_USES, 0, [attachment: Bytes, tx: Bytes],
    "INSERT INTO uses SELECT d.attachment, d.tx FROM {rows}");
batch!(ADD_PLANNED, 0, [position: Int, batch: Int, id: Bytes],
    "INSERT INTO planned SELECT d.position, d.batch, d.id FROM {rows}");
// `+ 0` keeps the planner from scanning the index of `stored_at`.
batch!(READ_PRUNABLE_ATTACHMENTS, 1, [id: Bytes],
    "SELECT a.id, a.size FROM {rows} JOIN attachments a ON a.id = d.id
     WHERE a.stored_at + 0 < $1 AND a.uploader NOT LIKE 'user %'");

/// The amount of history in an [`ArchivePlan`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ArchiveSummary {
    /// The number of transactions that stay in the database.
    pub kept: u64,
    /// The number of transactions to archive.
    pub transactions: u64,
    /// Their stored size in bytes, without vault rows and indexes.
    pub transaction_bytes: u64,
    /// The number of their outputs in the vault, which are all consumed.
    pub states: u64,
    /// The number of attachments that can be pruned with them.
    pub attachments: u64,
    /// The size of those attachments in bytes.
    pub attachment_bytes: u64,
}

/// The part of an [`ArchivePlan`] that is pruned in one commit.
#[derive(Debug)]
pub struct ArchiveBatch {
    /// The transactions, parents first. Their children are in this batch or in earlier ones.
    pub transactions: Vec<TxId>,
    /// Their attachments that can be pruned, with their sizes in bytes. They are old, no remaining
    /// transaction names them, and no RPC user uploaded them.
    pub prunable: Vec<(AttachmentId, u64)>,
}

/// The history that can be archived, in numbered batches.
pub struct ArchivePlan {
    store: Store,
    graph: Connection,
    cutoff: Timestamp,
    summary: ArchiveSummary,
    batches: u32,
}

/// What the database knows about a stored transaction without decoding it.
struct ListedTransaction {
    id: TxId,
    size: u64,
    states: i64,
    is_retained: bool,
}

impl Store {
    /// Finds the transactions that can be archived. It keeps the following ones and their
    /// backchains, which include reference states:
    ///
    /// * Those that are in flight, lack a required signature, or are owed to an informed party.
    /// * Those that were recorded, or first exchanged with some peer, at or after `cutoff`.
    /// * Those with a vault state that is unconsumed, was consumed at or after `cutoff`, or was
    ///   consumed by a transaction that this node has never had.
    /// * Those that an unfinished flow has pinned.
    ///
    /// Later commits may need some of the result, so pruning checks each batch again. Between its steps,
    /// the planning awaits `progress` with the name of a stage, the number of its finished items, and
    /// their total or 0.
    pub async fn plan_archive<F: Future<Output = ()>>(
        &self,
        cutoff: Timestamp,
        progress: impl Fn(&'static str, u64, u64) -> F,
    ) -> Result<ArchivePlan, Error> {
        let mut plan = ArchivePlan {
            store: self.clone(),
            graph: Connection::temporary().await.context(PLANNING)?,
            cutoff,
            summary: ArchiveSummary::default(),
            batches: 0,
        };
        plan.graph.script(SCHEMA).await.context(PLANNING)?;
        plan.read_graph(&progress).await?;
        plan.sort(&progress).await?;
        let attachments = plan.graph.script(PLAN_ATTACHMENTS);
        attachments.await.context(PLANNING)?;
        for number in 0..plan.batches {
            for (_, size) in plan.batch(number).await?.prunable {
                plan.summary.attachments += 1;
                plan.summary.attachment_bytes += size;
            }
        }
        Ok(plan)
    }
}

impl ArchivePlan {
    /// Returns the amount of history in the plan.
    pub fn summary(&self) -> ArchiveSummary {
        self.summary
    }

    /// Returns the batch numbers. Prune in ascending order, and export in descending order.
    pub fn batches(&self) -> std::ops::Range<u32> {
        0..self.batches
    }

    /// Returns the batch with this number.
    pub async fn batch(&mut self, number: u32) -> Result<ArchiveBatch, Error> {
        let sql = "SELECT id FROM planned WHERE batch = $1 ORDER BY position DESC";
        let rows = self.graph.fetch(PLANNING, sql, values![number]).await?;
        let transactions = rows.iter().map(|row| row.tx_id(0));
        let mut batch = ArchiveBatch {
            transactions: transactions.collect::<Result<_, _>>()?,
            prunable: Vec::new(),
        };
        let sql = "SELECT id FROM files WHERE batch = $1 AND needed = 0";
        let mut unneeded = Vec::new();
        for row in self.graph.fetch(PLANNING, sql, values![number]).await? {
            unneeded.push(Value::from(row.bytes(0)?));
        }
        if !unneeded.is_empty() {
            let mut reader = self.store.reader().await?;
            let cutoff = values![self.cutoff.as_micros()];
            let rows = reader.fetch_batch(READING, &READ_PRUNABLE_ATTACHMENTS, &cutoff, unneeded);
            for row in rows.await? {
                batch.prunable.push((row.attachment_id(0)?, row.count(1)?));
            }
        }
        Ok(batch)
    }

    /// Starts a new file, which has no attachments yet.
    pub async fn begin_file(&mut self) -> Result<(), Error> {
        self.graph.execute(PLANNING, "DELETE FROM written", values![]).await.map(drop)
    }

    /// Returns the attachments of a batch that no earlier call has returned for the current file.
    pub async fn unwritten_attachments(&mut self, number: u32) -> Result<Vec<AttachmentId>, Error> {
        let sql =
            "INSERT OR IGNORE INTO written SELECT u.attachment FROM planned p CROSS JOIN uses u
                   WHERE p.batch = $1 AND u.tx = p.id RETURNING id";
        let rows = self.graph.fetch(PLANNING, sql, values![number]).await?;
        rows.iter().map(|row| row.attachment_id(0)).collect()
    }

    /// Removes `ids`, their ancestors and the attachments of both from all batches. In the
    /// [summary](Self::summary), only the numbers of transactions change.
    pub async fn keep(&mut self, ids: &[TxId]) -> Result<(), Error> {
        self.graph.execute_batch(PLANNING, &ADD_KEPT, &[], id_rows(ids)).await?;
        self.graph.script(KEEP_ANCESTORS).await.context(PLANNING)?;
        let sql = "DELETE FROM planned WHERE id IN (SELECT id FROM kept)";
        let removed = self.graph.execute(PLANNING, sql, values![]).await?;
        self.summary.transactions -= removed;
        self.summary.kept += removed;
        self.graph.execute(PLANNING, "DELETE FROM kept", values![]).await.map(drop)
    }

    /// Copies the graph of all stored transactions into the temporary database.
    async fn read_graph<F: Future<Output = ()>>(
        &mut self,
        progress: &impl Fn(&'static str, u64, u64) -> F,
    ) -> Result<(), Error> {
        let mut after = Vec::new();
        loop {
            let listed = self.list(after).await?;
            let Some(last) = listed.last() else {
                return Ok(());
            };
            after = last.id.as_bytes().to_vec();
            let mut rest = listed.as_slice();
            while !rest.is_empty() {
                let mut count = 0;
                let mut bytes = 0;
                while count < rest.len() && bytes < MAX_BATCH_BYTES {
                    bytes += rest[count].size;
                    count += 1;
                }
                self.add(&rest[..count]).await?;
                rest = &rest[count..];
            }
            self.summary.kept += listed.len() as u64;
            // Ids are uniformly distributed, so the last one shows which fraction has been read.
            // Counting the rows could time out.
            let prefix = u16::from_be_bytes([after[0], after[1]]);
            let total = (self.summary.kept << 16) / (u64::from(prefix) + 1);
            progress("Reading transactions", self.summary.kept, total).await;
        }
    }

    /// Returns the next page of stored transactions, in order of their ids.
    ///
    /// The query's fourth column counts the vault states that were consumed before the cutoff by a
    /// final or archived transaction. Any other vault state retains its transaction.
    async fn list(&mut self, after: Vec<u8>) -> Result<Vec<ListedTransaction>, Error> {
        let sql = "SELECT t.tx_id, CAST(LENGTH(t.bytes) AS BIGINT),
                (SELECT COUNT(*) FROM vault_states v WHERE v.tx_id = t.tx_id AND v.state IS NOT NULL),
                (SELECT COUNT(*) FROM vault_states v
                 WHERE v.tx_id = t.tx_id AND v.state IS NOT NULL AND v.consumed_at < $3 AND COALESCE(
                     (SELECT 1 FROM archived_transactions a WHERE a.tx_id = v.consumed_by),
                     (SELECT 1 FROM transactions c WHERE c.tx_id = v.consumed_by AND c.status > 0),
                     0) > 0),
                t.status, t.recorded_at,
                (SELECT MAX(r.exchanged_at) FROM distributions r WHERE r.tx_id = t.tx_id),
                (SELECT COUNT(*) FROM deliveries o WHERE o.tx_id = t.tx_id) + (
                    SELECT COUNT(*) FROM pins p JOIN flows f ON f.flow_id = p.holder
                    WHERE p.id = t.tx_id AND f.finished_at IS NULL)
            FROM transactions t WHERE t.tx_id > $1 ORDER BY t.tx_id LIMIT $2";
        let cutoff = self.cutoff.as_micros();
        let parameters = values![after, PAGE_SIZE, cutoff];
        let decode = |row: &Row| {
            let states = row.int(2)?;
            let archivable_states = row.int(3)?;
            let exchanged_at = row.opt_int(6)?;
            let is_recent = row.int(5)? >= cutoff || exchanged_at >= Some(cutoff);
            let is_in_use = row.int(7)? > 0;
            Ok(ListedTransaction {
                id: row.tx_id(0)?,
                size: row.count(1)?,
                states,
                is_retained: row.int(4)? == 0
                    || is_in_use
                    || is_recent
                    || archivable_states < states,
            })
        };
        let rows = self.store.fetch_rows(READING, sql, parameters).await?;
        rows.iter().map(decode).collect()
    }

    /// Loads transactions, and adds them and their edges to the graph.
    async fn add(&mut self, listed: &[ListedTransaction]) -> Result<(), Error> {
        let ids: Vec<TxId> = listed.iter().map(|listed| listed.id).collect();
        let stored = self.store.transactions(&ids).await?;
        let [mut nodes, mut parents, mut edges, mut uses] = [const { Vec::<Value>::new() }; 4];
        for listed in listed {
            // The node may have discarded an in-flight transaction.
            let Some(stored) = stored.get(&listed.id) else {
                continue;
            };
            let id = &listed.id;
            let transaction = &stored.transaction;
            // An application can record an unsigned transaction, which would fail verification.
            let is_retained = listed.is_retained || !transaction.missing_signers().is_empty();
            let attachments = BTreeSet::from_iter(transaction.wire().attachments());
            let size = int(listed.size)?;
            let items = 1 + attachments.len() as i64;
            nodes.extend(values![id, is_retained, size, items, listed.states]);
            for parent in dependencies_of(transaction) {
                parents.extend(values![&parent]);
                if !is_retained {
                    edges.extend(values![id, &parent]);
                }
            }
            for attachment in attachments {
                uses.extend(values![attachment.as_bytes(), id]);
            }
        }
        for (statement, rows) in
            [(&ADD_NODES, nodes), (&BLOCK_PARENTS, parents), (&ADD_EDGES, edges), (&ADD_USES, uses)]
        {
            let added = self.graph.execute_batch(PLANNING, statement, &[], rows);
            added.await?;
        }
        Ok(())
    }

    /// Moves transactions without blockers to `planned` until none is left.
    async fn sort<F: Future<Output = ()>>(
        &mut self,
        progress: &impl Fn(&'static str, u64, u64) -> F,
    ) -> Result<(), Error> {
        let take = "DELETE FROM nodes WHERE id IN (SELECT id FROM nodes INDEXED BY ready
                        WHERE blockers = 0 AND size IS NOT NULL LIMIT $1)
                    RETURNING id, size, items, states";
        let unblock = "INSERT INTO nodes (id, blockers)
                       SELECT e.parent, 0 FROM planned p CROSS JOIN edges e
                       WHERE p.position >= $1 AND e.child = p.id
                       ON CONFLICT (id) DO UPDATE SET blockers = blockers - 1";
        let summary = &mut self.summary;
        let graph = &mut self.graph;
        let mut items = 0;
        let mut bytes = 0;
        let mut states = 0;
        loop {
            progress("Finding unneeded history", summary.transactions, 0).await;
            let ready = graph.fetch(PLANNING, take, values![PAGE_SIZE]);
            let ready = ready.await?;
            let first = int(summary.transactions)?;
            if ready.is_empty() {
                summary.kept -= summary.transactions;
                return Ok(());
            }
            let mut planned = Vec::new();
            for (row, position) in ready.into_iter().zip(first..) {
                let is_full = items >= u64::from(MAX_ARCHIVE_BATCH_ITEMS)
                    || bytes >= MAX_BATCH_BYTES
                    || states >= MAX_ARCHIVE_BATCH_STATES;
                if is_full || self.batches == 0 {
                    items = 0;
                    bytes = 0;
                    states = 0;
                    self.batches += 1;
                }
                planned.extend(values![position, self.batches - 1, row.bytes(0)?]);
                items += row.count(2)?;
                bytes += row.count(1)?;
                states += row.count(3)?;
                summary.transactions += 1;
                summary.transaction_bytes += row.count(1)?;
                summary.states += row.count(3)?;
            }
            let added = graph.execute_batch(PLANNING, &ADD_PLANNED, &[], planned);
            added.await?;
            graph.execute(PLANNING, unblock, values![first]).await?;
        }
    }
}
