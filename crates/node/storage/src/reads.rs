//! Reads stored transactions, flows, attachments and settings. Every list has a
//! size limit or is read in pages.

pub(crate) mod browse;
pub(crate) mod flow_search;
mod takeover;

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_flow::{
    AttachmentHandle, Checkpoint, ClientId, ContentId, FlowId, FlowOutcome, FlowStart, FlowStatus,
    Origin, PartitionSet, ScopedClientId,
};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::{
    AttachmentId, SignedTransaction, StateRef, Timestamp, TransactionState, TxId,
};

use crate::Store;
use crate::apply::{PIECE_ROW_BYTES, unpack};
use crate::columns::id_rows;
use crate::database::retry_if_disconnected;
use crate::error::{DriverError, Error, ErrorContext};
use crate::sql::{Row, Value, batch, int, mask, values};

/// Maximum number of rows in one page of results.
pub const MAX_ROWS: u32 = 10_000;

batch!(READ_TRANSACTIONS, 0, [tx: Bytes],
    "SELECT t.tx_id, t.status, t.recorded_at, t.bytes, t.hidden
     FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(WEIGH_TRANSACTIONS, 0, [tx: Bytes],
    "SELECT t.tx_id, t.status, CAST(LENGTH(t.bytes) AS BIGINT), t.recorded_at
     FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(READ_SIZES_AND_SMALL, 1, [tx: Bytes],
    "SELECT t.tx_id, t.status, CAST(LENGTH(t.bytes) AS BIGINT),
            CASE WHEN t.status > 0 AND LENGTH(t.bytes) <= $1 THEN t.bytes END, t.hidden
     FROM {rows} JOIN transactions t ON t.tx_id = {key d.tx}");
batch!(READ_JOURNALS, 0, [flow: Bytes],
    "SELECT j.flow_id, j.seq, j.entries FROM {rows} JOIN journal j ON j.flow_id = {key d.flow}");
batch!(WEIGH_JOURNALS, 0, [flow: Bytes],
    "SELECT d.flow,
            COALESCE((SELECT SUM(LENGTH(j.entries)) FROM journal j WHERE j.flow_id = d.flow), 0)
     FROM {rows}");
batch!(READ_ATTACHMENTS, 0, [id: Bytes],
    "SELECT a.id, a.size
     FROM {rows} JOIN attachments a ON a.id = {key d.id}");

/// The size limit in bytes of a page of messages or journals. A page ends with the item that
/// reaches the limit.
pub(crate) const MAX_PAGE_BYTES: u64 = 16 * 1024 * 1024;

/// A transaction as stored in the database.
#[derive(Debug, Clone)]
pub struct StoredTransaction {
    /// The transaction with all signatures recorded so far.
    pub transaction: SignedTransaction,
    /// Whether the transaction is final. If not, it is still in flight.
    pub is_final: bool,
    /// The time at which the transaction was first recorded or became final.
    pub recorded_at: Timestamp,
    /// See [`Recording::is_hidden`](quorate_flow::Recording::is_hidden).
    pub is_hidden: bool,
}

/// What a node needs to know about a final transaction before it loads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionSummary {
    /// The size of its encoding.
    pub bytes: u64,
    /// See [`Recording::is_hidden`](quorate_flow::Recording::is_hidden).
    pub is_hidden: bool,
}

/// A flow's row in the database, without the journal of operation results used to replay it.
#[derive(Debug, Clone, PartialEq)]
pub struct FlowRecord {
    /// The id of the flow.
    pub flow: FlowId,
    /// The class, arguments and origin with which the flow was started.
    pub start: FlowStart,
    /// The current status of the flow.
    pub status: FlowStatus,
    /// The last progress step that the flow reported.
    pub progress: Option<String>,
    /// The outcome of the flow, if it has finished.
    pub outcome: Option<FlowOutcome>,
    /// The time at which the flow finished, by the database's clock.
    pub finished_at: Option<Timestamp>,
    /// The node instance that last wrote the flow to the database.
    pub owner: String,
    /// The lease generation (fencing token) of the node instance that last wrote the flow.
    pub generation: u64,
}

/// An unfinished flow, without its arguments or any other business data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FlowSummary {
    /// The id of the flow.
    pub id: FlowId,
    /// The registered name of the flow.
    pub class: String,
    /// The name of the flow's status, as stored.
    pub status: String,
    /// The time at which the flow was started.
    pub started_at: Timestamp,
}

/// A page of unfinished flows to resume. A corrupt flow does not fail the page, but reports the
/// corruption in its checkpoint.
#[derive(Debug, Default)]
pub struct UnfinishedFlows {
    /// The flows' checkpoints, including the journals of operation results used to replay them.
    pub flows: Vec<Checkpoint>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub next: Option<FlowId>,
}

/// A transaction that has been recorded but is not final yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlightTransaction {
    /// The time at which the transaction was recorded.
    pub since: Timestamp,
    /// The id of the transaction.
    pub tx: TxId,
}

/// An attachment as stored in the database.
#[derive(Debug, Clone)]
pub struct StoredAttachment {
    /// Refers to the content, which [`Store::read_attachment`] returns.
    pub handle: AttachmentHandle,
    /// The user or flow that uploaded the attachment.
    pub uploader: String,
    /// The time at which the attachment was stored.
    pub stored_at: Timestamp,
}

/// Selects attachments to list. The default filter matches all attachments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachmentFilter {
    /// Matches only attachments uploaded by this user or flow.
    pub uploader: Option<String>,
    /// Matches only attachments stored at or after this time.
    pub from: Option<Timestamp>,
    /// Matches only attachments stored before this time.
    pub until: Option<Timestamp>,
}

/// The metadata of a stored attachment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachmentRecord {
    /// The id of the attachment, which is the hash of its content.
    pub id: AttachmentId,
    /// The size of the attachment in bytes.
    pub size: u64,
    /// The user or flow that first uploaded the attachment.
    pub uploader: String,
    /// The time at which the attachment was stored, by the database's clock.
    pub stored_at: Timestamp,
}

pub(crate) fn name(row: &Row, column: usize) -> Result<X500Name, Error> {
    let text = row.text(column)?;
    text.parse().map_err(|error| Error::corrupt(format!("name '{text}'"), error))
}

fn page_limit(limit: u32) -> i64 {
    limit.min(MAX_ROWS).into()
}

const FLOW_COLUMNS: &str =
    "flow_id, class, arguments, client_id, origin, status, progress, outcome, started_at,
    finished_at, owner, generation";

impl Store {
    /// Returns the stored transactions with the given ids. Unknown ids are omitted.
    pub async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
        let operation = "reading transactions";
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            let rows = reader.fetch_batch(operation, &READ_TRANSACTIONS, &[], id_rows(ids));
            rows.await
        });
        stored_transactions(&rows.await?)
    }

    /// Returns the next few transactions whose ids are greater than `after`, including those in flight.
    /// An empty page means that none remain. Fails if one cannot be decoded.
    pub async fn page_of_transactions(
        &self,
        mut after: Option<TxId>,
    ) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
        // A transaction may have several megabytes.
        const PAGE_SIZE: u32 = 16;
        loop {
            let listed = self.transactions_to_deposit(after, PAGE_SIZE).await?;
            let ids = Vec::from_iter(listed.into_iter().map(|it| it.id));
            let Some(&last) = ids.last() else { return Ok(BTreeMap::new()) };
            let page = self.transactions(&ids).await?;
            if !page.is_empty() {
                return Ok(page);
            }
            // All of them were deleted between the two queries.
            after = Some(last);
        }
    }

    /// Returns the size in bytes of each final transaction among `ids`, without loading any.
    pub async fn final_transaction_sizes(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, u64>, Error> {
        let (summaries, _) = self.sizes_and_small_transactions(ids, 0).await?;
        Ok(summaries.into_iter().map(|(id, it)| (id, it.bytes)).collect())
    }

    /// Like [`Self::final_transaction_sizes`], but the same query also loads those of the transactions
    /// that have at most `max_bytes`. It omits one that it cannot decode, and leaves that error to
    /// [`Self::transactions`].
    pub async fn sizes_and_small_transactions(
        &self,
        ids: &[TxId],
        max_bytes: u32,
    ) -> Result<(BTreeMap<TxId, TransactionSummary>, Vec<SignedTransaction>), Error> {
        let operation = "reading the sizes of transactions";
        let scalars = values![max_bytes];
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            reader.fetch_batch(operation, &READ_SIZES_AND_SMALL, &scalars, id_rows(ids)).await
        });
        let mut sizes = BTreeMap::new();
        let mut small = Vec::new();
        for row in rows.await? {
            if row.int(1)? != 0 {
                let tx = row.tx_id(0)?;
                let is_hidden = row.int(4)? != 0;
                sizes.insert(tx, TransactionSummary { bytes: row.count(2)?, is_hidden });
                small.extend(row.opt_bytes(3)?.and_then(|it| decode_transaction(tx, &it).ok()));
            }
        }
        Ok((sizes, small))
    }

    /// Returns up to `limit` transactions that are not final yet and were recorded before `before`,
    /// oldest first, starting after the transaction `after`.
    pub async fn transactions_in_flight(
        &self,
        before: Timestamp,
        after: Option<InFlightTransaction>,
        limit: u32,
    ) -> Result<Vec<InFlightTransaction>, Error> {
        let operation = "reading in-flight transactions";
        let sql = "SELECT recorded_at, tx_id FROM transactions
             WHERE status = 0 AND recorded_at < $1
               AND (recorded_at > $2 OR recorded_at = $2 AND tx_id > $3)
             ORDER BY recorded_at, tx_id LIMIT $4";
        let (since, last) = match &after {
            Some(InFlightTransaction { since, tx }) => (since.as_micros(), tx.as_bytes().to_vec()),
            None => (i64::MIN, Vec::new()),
        };
        let parameters = values![before.as_micros(), since, last, page_limit(limit)];
        let decode = |row: &Row| {
            let since = row.timestamp(0)?;
            let tx = row.tx_id(1)?;
            Ok(InFlightTransaction { since, tx })
        };
        self.fetch_all(operation, sql, parameters, decode).await
    }

    /// Returns whether a transaction is in flight although its flow has ended without a result.
    pub async fn is_abandoned(&self, tx: TxId) -> Result<bool, Error> {
        let sql =
            "SELECT tx_id FROM transactions WHERE tx_id = $1 AND status < 1 AND abandoned = 1";
        let decode = |row: &Row| row.tx_id(0);
        let found = self.fetch_all("reading a transaction", sql, values![&tx], decode).await?;
        Ok(!found.is_empty())
    }

    /// Returns up to `limit` transactions of `notary` that were recorded as void, ordered by id.
    /// The first id is the lowest that is not less than `from`.
    pub async fn void_transactions_from(
        &self,
        notary: &X500Name,
        from: &[u8],
        limit: u32,
    ) -> Result<Vec<TxId>, Error> {
        let sql = "SELECT tx_id FROM void_transactions
                   WHERE notary = $1 AND tx_id >= $2 ORDER BY tx_id LIMIT $3";
        let decode = |row: &Row| row.tx_id(0);
        self.fetch_all("listing void transactions", sql, values![notary, from, limit], decode).await
    }

    /// Resolves state references to the outputs of stored final transactions, including states that
    /// belong to other nodes. Unknown references are omitted.
    pub async fn states(
        &self,
        refs: &[StateRef],
    ) -> Result<BTreeMap<StateRef, TransactionState>, Error> {
        let mut ids: Vec<TxId> = refs.iter().map(|state| state.tx).collect();
        ids.sort_unstable();
        ids.dedup();
        let transactions = self.transactions(&ids).await?;
        let output = |state: &StateRef| {
            let stored = transactions.get(&state.tx).filter(|tx| tx.is_final)?;
            let output = stored.transaction.wire().output(state.index)?;
            Some((output.reference, output.state))
        };
        Ok(refs.iter().filter_map(output).collect())
    }

    /// Returns a page of the unfinished flows in `partitions` with their journals, ordered by flow
    /// id and starting after `after`.
    pub async fn unfinished_flows(
        &self,
        partitions: PartitionSet,
        after: Option<FlowId>,
        limit: u32,
    ) -> Result<UnfinishedFlows, Error> {
        let operation = "reading flows";
        let after = after.map_or(Vec::new(), |flow| flow.as_bytes().to_vec());
        let limit = page_limit(limit.max(1));
        let mut parameters = values![after, limit];
        let mut in_partitions = "";
        if partitions != PartitionSet::ALL {
            parameters.push(mask(partitions).into());
            in_partitions = "AND (($3 >> CAST(partition_id AS INTEGER)) & 1) = 1";
        }
        let page = self.snapshot(async move |connection| {
            let sql = format!(
                "SELECT {FLOW_COLUMNS}, checkpoint FROM flows
                 WHERE finished_at IS NULL AND flow_id > $1 {in_partitions}
                 ORDER BY flow_id LIMIT $2"
            );
            let rows = connection.fetch_dynamic(operation, sql, parameters).await?;
            let ids = rows.iter().map(|row| row.flow_id(0));
            let mut ids = ids.collect::<Result<Vec<_>, _>>()?;
            let mut sizes = BTreeMap::new();
            let found = connection.fetch_batch(operation, &WEIGH_JOURNALS, &[], id_rows(&ids));
            for row in found.await? {
                sizes.insert(row.flow_id(0)?, row.count(1)?);
            }
            let page_len = count_within_page(ids.iter().map(|id| *sizes.get(id).unwrap_or(&0)));
            let has_more = page_len < ids.len() || ids.len() as i64 == limit;
            ids.truncate(page_len);
            let next = ids.last().copied().filter(|_| has_more);
            let mut journals: BTreeMap<FlowId, Vec<Row>> = BTreeMap::new();
            let found = connection.fetch_batch(operation, &READ_JOURNALS, &[], id_rows(&ids));
            for row in found.await? {
                journals.entry(row.flow_id(0)?).or_default().push(row);
            }
            let mut flows = Vec::new();
            for (row, id) in rows.iter().zip(ids) {
                let journal = journals.remove(&id).unwrap_or_default();
                flows.push(checkpoint(id, row, &journal));
            }
            Ok(UnfinishedFlows { flows, next })
        });
        page.await
    }

    /// Returns summaries of up to `limit` unfinished flows, oldest first.
    pub async fn flow_summaries(&self, limit: u32) -> Result<Vec<FlowSummary>, Error> {
        let sql = "SELECT flow_id, class, status, started_at FROM flows
                   WHERE finished_at IS NULL ORDER BY started_at LIMIT $1";
        let decode = |row: &Row| {
            Ok(FlowSummary {
                id: row.flow_id(0)?,
                class: row.text(1)?,
                status: row.text(2)?,
                started_at: row.timestamp(3)?,
            })
        };
        self.fetch_all("reading flows", sql, values![page_limit(limit)], decode).await
    }

    /// Returns the checkpoint and journal of a flow, or `None` if the flow is unknown or has
    /// finished.
    pub async fn checkpoint(&self, flow: FlowId) -> Result<Option<Checkpoint>, Error> {
        let operation = "reading a flow";
        let found = self.snapshot(async move |connection| {
            let sql = format!(
                "SELECT {FLOW_COLUMNS}, checkpoint FROM flows
                 WHERE finished_at IS NULL AND flow_id = $1"
            );
            let rows = connection.fetch_dynamic(operation, sql, values![&flow]);
            let Some(row) = rows.await?.pop() else {
                return Ok(None);
            };
            let journal = connection.fetch_batch(operation, &READ_JOURNALS, &[], values![&flow]);
            let journal = journal.await?;
            Ok(Some(checkpoint(flow, &row, &journal)))
        });
        found.await
    }

    /// Returns the stored record of a flow. A finished flow has one only if it was started with a
    /// client id. [`Self::listed_flow`] also reads the history.
    pub async fn flow(&self, flow: FlowId) -> Result<Option<FlowRecord>, Error> {
        let flows = self.flows_where("flow_id = $1", values![&flow]);
        Ok(flows.await?.pop())
    }

    /// Returns the flow that a user has started with a client id.
    pub async fn flow_by_client_id(
        &self,
        client_id: &ScopedClientId,
    ) -> Result<Option<FlowRecord>, Error> {
        let origin = serde_json::to_string(&Origin::Rpc { user: client_id.user.clone() });
        let origin = origin.map_err(|error| Error::corrupt("flow origin", error))?;
        let parameters = values![client_id.id.as_str(), origin];
        Ok(self.flows_where("client_id = $1 AND origin = $2", parameters).await?.pop())
    }

    /// Returns up to `limit` flows that different users have started with the same client id.
    pub async fn flows_by_client_id(
        &self,
        client_id: &ClientId,
        limit: u32,
    ) -> Result<Vec<FlowRecord>, Error> {
        let parameters = values![client_id.as_str(), page_limit(limit)];
        self.flows_where("client_id = $1 ORDER BY origin LIMIT $2", parameters).await
    }

    /// Returns finished flows that have a client id, ordered by client id and starting after
    /// `after`. If `origin` is given, only flows with that origin are returned.
    ///
    /// A page exceeds `limit` if more users have its last client id, which the next page skips.
    pub async fn finished_flows_with_client_ids(
        &self,
        origin: Option<&Origin>,
        after: Option<&ClientId>,
        limit: u32,
    ) -> Result<Vec<FlowRecord>, Error> {
        let origin = origin.map(serde_json::to_string).transpose();
        let origin = origin.map_err(|error| Error::corrupt("flow origin", error))?;
        let after = after.map_or("", ClientId::as_str);
        let condition = "finished_at IS NOT NULL AND client_id > $1 AND ($2 IS NULL OR origin = $2)
            AND client_id <= (SELECT MAX(client_id) FROM (
                SELECT client_id FROM flows
                WHERE finished_at IS NOT NULL AND client_id > $1 AND ($2 IS NULL OR origin = $2)
                ORDER BY client_id LIMIT $3) AS page)
            ORDER BY client_id, origin";
        self.flows_where(condition, values![after, origin, page_limit(limit)]).await
    }

    async fn flows_where(
        &self,
        condition: &'static str,
        parameters: Vec<Value>,
    ) -> Result<Vec<FlowRecord>, Error> {
        let sql = format!("SELECT {FLOW_COLUMNS} FROM flows WHERE {condition}");
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            let rows = reader.fetch_dynamic("reading flows", sql.clone(), parameters.clone());
            rows.await
        });
        rows.await?.iter().map(flow_record).collect()
    }

    /// Returns the attachment with the given id, if it is stored.
    pub async fn attachment(&self, id: &AttachmentId) -> Result<Option<StoredAttachment>, Error> {
        let operation = "reading an attachment";
        let sql =
            "SELECT content_id, size, proof, uploader, stored_at FROM attachments WHERE id = $1";
        let rows = self.fetch_rows(operation, sql, values![id.as_bytes()]);
        let Some(row) = rows.await?.pop() else {
            return Ok(None);
        };
        let handle = AttachmentHandle {
            id: *id,
            content: ContentId(row.array(0, "content id")?),
            size: row.count(1)?,
            proof: SecureHash::from_bytes(row.array(2, "attachment proof")?),
        };
        Ok(Some(StoredAttachment { handle, uploader: row.text(3)?, stored_at: row.timestamp(4)? }))
    }

    /// Returns a part of an attachment or a draft. The caller must know that it fits in memory.
    ///
    /// # Errors
    /// Fails if any byte of `range` is missing.
    pub async fn read_attachment(
        &self,
        content: ContentId,
        range: Range<u64>,
    ) -> Result<Vec<u8>, Error> {
        let operation = "reading an attachment";
        let sql = "SELECT starts_at, bytes FROM attachment_pieces
                   WHERE content_id = $1 AND starts_at > $2 AND starts_at < $3 ORDER BY starts_at";
        let after = int(range.start)? - PIECE_ROW_BYTES as i64;
        let rows = self.fetch_rows(operation, sql, values![&content.0, after, int(range.end)?]);
        let length = range.end.saturating_sub(range.start) as usize;
        let mut bytes = Vec::with_capacity(length);
        for row in rows.await? {
            let next = range.start + bytes.len() as u64;
            let Some(skipped) = next.checked_sub(row.count(0)?) else { break };
            let piece = row.bytes(1)?;
            let unread = piece.get(skipped as usize..).unwrap_or_default();
            bytes.extend_from_slice(&unread[..unread.len().min(length - bytes.len())]);
        }
        if bytes.len() < length {
            return Err(Error::corrupt("attachment", "some of its pieces are missing"));
        }
        Ok(bytes)
    }

    /// Returns the metadata of up to [`MAX_ROWS`] attachments that match `filter`, oldest first.
    pub async fn attachments(
        &self,
        filter: &AttachmentFilter,
    ) -> Result<Vec<AttachmentRecord>, Error> {
        let operation = "listing attachments";
        let sql = "SELECT id, size, uploader, stored_at FROM attachments
                   WHERE stored_at >= $1 AND stored_at < $2 AND ($3 IS NULL OR uploader = $3)
                   ORDER BY stored_at, id LIMIT $4";
        let parameters = values![
            filter.from.map_or(i64::MIN, Timestamp::as_micros),
            filter.until.map_or(i64::MAX, Timestamp::as_micros),
            filter.uploader.clone(),
            MAX_ROWS,
        ];
        let decode = |row: &Row| {
            Ok(AttachmentRecord {
                id: row.attachment_id(0)?,
                size: row.count(1)?,
                uploader: row.text(2)?,
                stored_at: row.timestamp(3)?,
            })
        };
        self.fetch_all(operation, sql, parameters, decode).await
    }

    /// Returns the attachment ids in `ids` that are not stored.
    pub async fn missing_attachments(
        &self,
        ids: &[AttachmentId],
    ) -> Result<Vec<AttachmentId>, Error> {
        let stored = self.attachment_sizes(ids).await?;
        let missing = ids.iter().filter(|id| !stored.contains_key(id));
        Ok(missing.copied().collect())
    }

    /// Returns the size in bytes of each stored attachment among `ids`, without loading any.
    pub async fn attachment_sizes(
        &self,
        ids: &[AttachmentId],
    ) -> Result<BTreeMap<AttachmentId, u64>, Error> {
        if ids.is_empty() {
            return Ok(BTreeMap::new());
        }
        let operation = "reading the sizes of attachments";
        let mut reader = self.reader().await?;
        let keys = ids.iter().flat_map(|id| values![id.as_bytes()]).collect();
        let rows = reader.fetch_batch(operation, &READ_ATTACHMENTS, &[], keys);
        let mut sizes = BTreeMap::new();
        for row in rows.await? {
            sizes.insert(row.attachment_id(0)?, row.count(1)?);
        }
        Ok(sizes)
    }

    /// Returns the value of the named node setting in the database, if it is set.
    pub async fn setting(&self, name: &str) -> Result<Option<String>, Error> {
        let operation = "reading a setting";
        let sql = "SELECT value FROM settings WHERE name = $1";
        let rows = self.fetch_rows(operation, sql, values![name]).await?;
        rows.first().map(|row| row.text(0)).transpose()
    }

    /// Returns the values of up to [`MAX_ROWS`] settings whose names start with `prefix`, ordered
    /// by name.
    pub async fn settings(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let operation = "reading settings";
        // `LIKE` would treat `%` and `_` in the prefix as wildcards, and ignores case in SQLite.
        let sql = "SELECT value FROM settings WHERE SUBSTR(name, 1, LENGTH($1)) = $1
                   ORDER BY name LIMIT $2";
        let parameters = values![prefix, MAX_ROWS];
        let value = |row: &Row| row.text(0);
        self.fetch_all(operation, sql, parameters, value).await
    }

    /// Checks that the database responds, by reading one row.
    pub async fn ping(&self) -> Result<(), Error> {
        let mut control = self.database().control().await?;
        let operation = "running a health check query";
        let sql = "SELECT incarnation FROM database_state WHERE singleton = 1";
        control.fetch_one(operation, sql, values![]).await.map(drop)
    }
}

pub(crate) fn decode_transaction(tx: TxId, bytes: &[u8]) -> Result<SignedTransaction, Error> {
    let corrupt = |reason: String| Error::corrupt(format!("transaction {tx}"), reason);
    let transaction =
        SignedTransaction::decode(bytes).map_err(|error| corrupt(error.to_string()))?;
    // Detect corrupt storage: the decoded transaction must have the id under which it is stored.
    let id = transaction.id();
    if id != tx {
        return Err(corrupt(format!("its content has the transaction id {id}")));
    }
    Ok(transaction)
}

fn stored_transactions(rows: &[Row]) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
    let mut found = BTreeMap::new();
    for row in rows {
        let tx = row.tx_id(0)?;
        let transaction = decode_transaction(tx, &row.bytes(3)?)?;
        let stored = StoredTransaction {
            transaction,
            is_final: row.int(1)? != 0,
            recorded_at: row.timestamp(2)?,
            is_hidden: row.int(4)? != 0,
        };
        found.insert(tx, stored);
    }
    Ok(found)
}

/// Returns how many of the first items, with these sizes in bytes, fit into one page of results.
pub(crate) fn count_within_page(sizes: impl IntoIterator<Item = u64>) -> usize {
    let mut sum = 0_u64;
    let fits = |size: &u64| {
        let has_room = sum < MAX_PAGE_BYTES;
        sum = sum.saturating_add(*size);
        has_room
    };
    sizes.into_iter().take_while(fits).count()
}

/// Builds the checkpoint of an unfinished flow from its row and journal rows. Unreadable parts are
/// reported in the checkpoint instead of causing an error.
fn checkpoint(flow: FlowId, row: &Row, journal: &[Row]) -> Checkpoint {
    let mut damage = None;
    let header = row.bytes(12).unwrap_or_else(|error| {
        damage = Some(format!("its header: {}", error.cause()));
        Vec::new()
    });
    let mut entries = Vec::new();
    for row in journal {
        match journal_entries(row) {
            Ok(decoded) => entries.extend(decoded),
            Err(error) => damage = Some(format!("its journal: {}", error.cause())),
        }
    }
    entries.sort_by_key(|(number, _)| *number);
    let record = flow_record(row)
        .map_err(|error| damage = Some(quorate_runtime::tasks::error_chain(&error)));
    let (start, status, progress) = match record {
        Ok(record) => (record.start, record.status, record.progress),
        Err(()) => {
            let text = |column| row.text(column).unwrap_or_default();
            let start = FlowStart {
                class: text(1),
                arguments: text(2),
                client_id: ClientId::new(text(3)).ok(),
                origin: serde_json::from_str(&text(4)).unwrap_or(Origin::Service),
                started_at: Timestamp::from_micros(row.int(8).unwrap_or_default()),
            };
            (start, FlowStatus::Hospitalised, None)
        }
    };
    Checkpoint { flow, start, status, header, progress, entries, damage }
}

/// Decodes the entries in a row of a flow's journal, and returns them with their numbers.
fn journal_entries(row: &Row) -> Result<Vec<(u32, Vec<u8>)>, Error> {
    let (Ok(first), Some(entries)) = (u32::try_from(row.int(1)?), unpack(&row.bytes(2)?)) else {
        let damaged = DriverError::invalid("the journal entries of a step are corrupt");
        return Err(damaged).context("reading a flow");
    };
    Ok((first..=u32::MAX).zip(entries).collect())
}

pub(crate) fn flow_record(row: &Row) -> Result<FlowRecord, Error> {
    let flow = row.flow_id(0)?;
    let corrupt = |reason: String| Error::corrupt(format!("flow {flow}"), reason);
    let status = row.text(5)?;
    let status = FlowStatus::from_name(&status)
        .ok_or_else(|| corrupt(format!("its status is '{status}'")))?;
    let client_id = row.opt_text(3)?.map(ClientId::new).transpose();
    let text = row.opt_text(7)?.unwrap_or_default();
    let outcome = match status {
        FlowStatus::Completed => Some(FlowOutcome::Completed { result: text }),
        FlowStatus::Failed => Some(FlowOutcome::Failed { error: text }),
        FlowStatus::Killed if text.is_empty() => Some(FlowOutcome::Killed),
        FlowStatus::Killed => {
            let unknown = serde_json::from_str(&text).map_err(|error| corrupt(error.to_string()));
            Some(FlowOutcome::Unknown(unknown?))
        }
        FlowStatus::Runnable
        | FlowStatus::Suspended
        | FlowStatus::Hospitalised
        | FlowStatus::Paused => None,
    };
    Ok(FlowRecord {
        flow,
        start: FlowStart {
            class: row.text(1)?,
            arguments: row.text(2)?,
            client_id: client_id.map_err(|error| corrupt(error.to_string()))?,
            origin: serde_json::from_str(&row.text(4)?)
                .map_err(|error| corrupt(error.to_string()))?,
            started_at: row.timestamp(8)?,
        },
        status,
        progress: row.opt_text(6)?,
        outcome,
        finished_at: row.opt_timestamp(9)?,
        owner: row.text(10)?,
        generation: row.count(11)?,
    })
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![
        &READ_TRANSACTIONS,
        &WEIGH_TRANSACTIONS,
        &READ_SIZES_AND_SMALL,
        &READ_JOURNALS,
        &WEIGH_JOURNALS,
        takeover::statement(),
        &READ_ATTACHMENTS,
    ]
}
