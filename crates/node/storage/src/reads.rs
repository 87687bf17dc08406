//! What is stored, for whoever continues, sends, resolves or shows it. Every list is bounded and read in pages.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_flow::{
    Checkpoint, ClientId, FlowId, FlowOutcome, FlowStart, FlowStatus, InboxId, Origin,
};
use quorate_identity::{SecureHash, X500Name};
use quorate_ledger::{
    AttachmentId, SignedTransaction, StateAndRef, StateRef, Timestamp, TransactionState, TxId,
};

use crate::Store;
use crate::apply::{epoch, flow_id, tx_id, unpack};
use crate::database::again_if_disconnected;
use crate::error::{Doing, Error};
use crate::sql::{Row, batch, exact, int, values};
use crate::unit::Epoch;

/// Rows that one page has at the most.
pub const MAX_ROWS: u32 = 10_000;

batch!(READ_TRANSACTIONS, 0, [tx: Bytes],
    "SELECT t.tx_id, t.status, t.recorded_at, t.bytes FROM {rows} JOIN transactions t ON t.tx_id = d.tx");
batch!(READ_JOURNALS, 0, [flow: Bytes],
    "SELECT j.flow_id, j.seq, j.entries FROM {rows} JOIN journal j ON j.flow_id = d.flow");
batch!(WEIGH_JOURNALS, 0, [flow: Bytes],
    "SELECT d.flow, COALESCE((SELECT SUM(LENGTH(j.entries)) FROM journal j WHERE j.flow_id = d.flow), 0) FROM {rows}");
batch!(READ_ATTACHMENTS, 0, [id: Bytes],
    "SELECT a.id FROM {rows} JOIN attachments a ON a.id = d.id");

/// Bytes of messages or journals that one page has. It is cut short after the first that goes beyond.
const PAGE_BYTES: u64 = 16 * 1024 * 1024;

/// A transaction as it is stored.
#[derive(Debug, Clone)]
pub struct StoredTransaction {
    /// The transaction with all signatures that were recorded.
    pub transaction: SignedTransaction,
    /// Whether it is final; otherwise it is in flight.
    pub is_final: bool,
    /// When it was recorded first, or became final.
    pub recorded_at: Timestamp,
}

/// A flow as it is stored, without its journal.
#[derive(Debug, Clone, PartialEq)]
pub struct FlowRecord {
    /// The flow.
    pub flow: FlowId,
    /// Its first record.
    pub start: FlowStart,
    /// Where it stands.
    pub status: FlowStatus,
    /// The progress step it has reached.
    pub progress: Option<String>,
    /// How it ended, if it has.
    pub outcome: Option<FlowOutcome>,
    /// When it ended, by the database's clock.
    pub finished_at: Option<Timestamp>,
    /// The instance that wrote it last.
    pub owner: String,
    /// The generation under which it was written last.
    pub generation: u64,
}

/// Flows to be continued. One that cannot be read does not keep the others from going on: it says so itself.
#[derive(Debug, Default)]
pub struct UnfinishedFlows {
    /// The flows with their journals.
    pub flows: Vec<Checkpoint>,
    /// Ask for the next page from here; `None` after the last.
    pub next: Option<FlowId>,
}

/// A received message that no step has consumed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxMessage {
    /// Its name.
    pub id: InboxId,
    /// The encoded envelope.
    pub envelope: Arc<[u8]>,
}

/// A part of a peer's queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxPage {
    /// The life of the queue in which these messages have their numbers; `None` if nothing was ever queued for the
    /// peer.
    pub epoch: Option<Epoch>,
    /// Numbers and encoded envelopes, in order.
    pub messages: Vec<(u64, Arc<[u8]>)>,
    /// Whether there are more, however few these are: messages are large, or the next ones have their numbers in a
    /// later life of the queue. Those are read when the peer has accepted all before them; until then there may be
    /// none here.
    pub cut_short: bool,
}

/// A peer's queue in short.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxPeer {
    /// The peer.
    pub peer: X500Name,
    /// The life of the queue.
    pub epoch: Epoch,
    /// The last number that was given.
    pub last_sequence: u64,
    /// Messages that the peer has not accepted yet.
    pub waiting: u64,
    /// When the first of them was queued, by the database's clock.
    pub oldest_at: Option<Timestamp>,
}

/// A transaction that has not become final yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlight {
    /// When it was recorded.
    pub since: Timestamp,
    /// Its id.
    pub tx: TxId,
}

/// An attachment as it is stored.
#[derive(Debug, Clone)]
pub struct StoredAttachment {
    /// The bytes.
    pub bytes: Vec<u8>,
    /// Who brought it.
    pub uploader: String,
    /// When.
    pub stored_at: Timestamp,
}

/// Which attachments to list; nothing means all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AttachmentFilter {
    /// Brought by this user or flow.
    pub uploader: Option<String>,
    /// Stored at this time or later.
    pub from: Option<Timestamp>,
    /// Stored before this time.
    pub until: Option<Timestamp>,
}

/// What is known of an attachment besides its bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttachmentRecord {
    /// The hash of the bytes.
    pub id: AttachmentId,
    /// How many there are.
    pub size: u64,
    /// Who brought it first.
    pub uploader: String,
    /// When, by the database's clock.
    pub stored_at: Timestamp,
}

fn name(row: &Row, column: usize) -> Result<X500Name, Error> {
    let text = row.text(column).doing("reading a name")?;
    text.parse().map_err(|error| Error::Corrupt {
        what: format!("name '{text}'"),
        reason: format!("{error}"),
    })
}

fn page(limit: u32) -> i64 {
    limit.min(MAX_ROWS).into()
}

const FLOW_COLUMNS: &str =
    "flow_id, class, arguments, client_id, origin, status, progress, outcome, started_at,
    finished_at, owner, generation";

impl Store {
    /// Those of the transactions that are stored.
    pub async fn transactions(
        &self,
        ids: &[TxId],
    ) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
        let doing = "reading transactions";
        let rows = again_if_disconnected(|| async {
            let asked = ids.iter().flat_map(|tx| values![tx.as_bytes()]).collect();
            self.database()
                .reader()
                .await?
                .fetch_batch(&READ_TRANSACTIONS, &[], asked)
                .await
                .doing(doing)
        })
        .await?;
        stored_transactions(&rows)
    }

    /// Transactions that have been in flight since before a time, oldest first, from after this place among them.
    pub async fn transactions_in_flight(
        &self,
        before: Timestamp,
        after: Option<InFlight>,
        limit: u32,
    ) -> Result<Vec<InFlight>, Error> {
        let doing = "looking for transactions in flight";
        let sql = "SELECT recorded_at, tx_id FROM transactions
             WHERE status = 0 AND recorded_at < $1 AND (recorded_at > $2 OR recorded_at = $2 AND tx_id > $3)
             ORDER BY recorded_at, tx_id LIMIT $4";
        let (since, last) = match &after {
            Some(InFlight { since, tx }) => (since.as_micros(), tx.as_bytes().to_vec()),
            None => (i64::MIN, Vec::new()),
        };
        let parameters = values![before.as_micros(), since, last, page(limit)];
        let rows = self.rows(doing, sql, parameters).await?;
        rows.iter()
            .map(|row| {
                Ok(InFlight {
                    since: Timestamp::from_micros(row.int(0).doing(doing)?),
                    tx: tx_id(row.bytes(1).doing(doing)?)?,
                })
            })
            .collect()
    }

    /// The outputs of stored final transactions, those of other nodes included. Unknown ones are left out.
    pub async fn states(
        &self,
        refs: &[StateRef],
    ) -> Result<BTreeMap<StateRef, TransactionState>, Error> {
        let mut ids: Vec<TxId> = refs.iter().map(|state| state.tx).collect();
        ids.sort_unstable();
        ids.dedup();
        let transactions = self.transactions(&ids).await?;
        let output = |state: &StateRef| {
            let stored = transactions
                .get(&state.tx)
                .filter(|stored| stored.is_final)?;
            let StateAndRef {
                state: output,
                reference,
            } = stored.transaction.wire().output(state.index)?;
            Some((reference, output))
        };
        Ok(refs.iter().filter_map(output).collect())
    }

    /// Flows that have not ended, with their journals, in the order of their ids from after `after`.
    pub async fn unfinished_flows(
        &self,
        after: Option<FlowId>,
        limit: u32,
    ) -> Result<UnfinishedFlows, Error> {
        let doing = "reading flows";
        let after = after.map_or(Vec::new(), |flow| flow.as_bytes().to_vec());
        let limit = page(limit.max(1));
        self.database()
            .snapshot(async move |connection| {
                let sql = format!(
                    "SELECT {FLOW_COLUMNS}, checkpoint FROM flows
                     WHERE finished_at IS NULL AND flow_id > $1 ORDER BY flow_id LIMIT $2"
                );
                let rows = connection
                    .fetch_text(sql, values![after, limit])
                    .await
                    .doing(doing)?;
                let ids = rows.iter().map(|row| row.bytes(0));
                let mut ids = ids.collect::<Result<Vec<_>, _>>().doing(doing)?;
                let mut all = UnfinishedFlows::default();
                if ids.len() as i64 == limit {
                    all.next = ids.last().cloned().map(flow_id).transpose()?;
                }
                let asked =
                    |ids: &[Vec<u8>]| ids.iter().flat_map(|id| values![id.as_slice()]).collect();
                let mut weights = BTreeMap::new();
                for row in connection
                    .fetch_batch(&WEIGH_JOURNALS, &[], asked(&ids))
                    .await
                    .doing(doing)?
                {
                    weights.insert(row.bytes(0).doing(doing)?, row.count(1).doing(doing)?);
                }
                let fitting = fitting(
                    ids.iter()
                        .map(|id| weights.get(id).copied().unwrap_or_default()),
                );
                if fitting < ids.len() {
                    ids.truncate(fitting);
                    all.next = ids.last().cloned().map(flow_id).transpose()?;
                }
                let mut journals: BTreeMap<Vec<u8>, Vec<Row>> = BTreeMap::new();
                for row in connection
                    .fetch_batch(&READ_JOURNALS, &[], asked(&ids))
                    .await
                    .doing(doing)?
                {
                    journals
                        .entry(row.bytes(0).doing(doing)?)
                        .or_default()
                        .push(row);
                }
                for (row, id) in rows.iter().zip(ids) {
                    let journal = journals.remove(&id).unwrap_or_default();
                    all.flows.push(checkpoint(flow_id(id)?, row, &journal));
                }
                Ok(all)
            })
            .await
    }

    /// A flow that has not ended, with its journal.
    pub async fn checkpoint(&self, flow: FlowId) -> Result<Option<Checkpoint>, Error> {
        let doing = "reading a flow";
        self.database()
            .snapshot(async move |connection| {
                let sql = format!(
                    "SELECT {FLOW_COLUMNS}, checkpoint FROM flows WHERE finished_at IS NULL AND flow_id = $1"
                );
                let rows = connection
                    .fetch_text(sql, values![flow.as_bytes()])
                    .await
                    .doing(doing)?;
                let Some(row) = rows.first() else {
                    return Ok(None);
                };
                let journal = connection
                    .fetch_batch(&READ_JOURNALS, &[], values![flow.as_bytes()])
                    .await
                    .doing(doing)?;
                Ok(Some(checkpoint(flow, row, &journal)))
            })
            .await
    }

    /// A flow. One that has ended is kept only if a client has named it.
    pub async fn flow(&self, flow: FlowId) -> Result<Option<FlowRecord>, Error> {
        self.flows_where("flow_id = $1", values![flow.as_bytes()])
            .await
            .map(|mut flows| flows.pop())
    }

    /// The flow that a client has given this name.
    pub async fn flow_by_client_id(
        &self,
        client_id: &ClientId,
    ) -> Result<Option<FlowRecord>, Error> {
        self.flows_where("client_id = $1", values![client_id.as_str()])
            .await
            .map(|mut flows| flows.pop())
    }

    /// Ended flows that a client has named, in the order of those names from after `after`: those of one origin, or all.
    pub async fn finished_flows_with_client_ids(
        &self,
        origin: Option<&Origin>,
        after: Option<&ClientId>,
        limit: u32,
    ) -> Result<Vec<FlowRecord>, Error> {
        let origin = origin.map(serde_json::to_string).transpose();
        let origin = origin.map_err(|error| Error::Corrupt {
            what: "origin of flows".to_owned(),
            reason: error.to_string(),
        })?;
        let after = after.map_or("", ClientId::as_str);
        let condition = "finished_at IS NOT NULL AND client_id > $1 AND ($2 IS NULL OR origin = $2)
                         ORDER BY client_id LIMIT $3";
        self.flows_where(condition, values![after, origin, page(limit)])
            .await
    }

    async fn flows_where(
        &self,
        condition: &'static str,
        parameters: Vec<crate::sql::Value>,
    ) -> Result<Vec<FlowRecord>, Error> {
        let sql = format!("SELECT {FLOW_COLUMNS} FROM flows WHERE {condition}");
        let rows = again_if_disconnected(|| async {
            self.database()
                .reader()
                .await?
                .fetch_text(sql.clone(), parameters.clone())
                .await
                .doing("reading flows")
        })
        .await?;
        rows.iter().map(flow_record).collect()
    }

    /// Received messages that no step has consumed, by peer and number, from after `after`.
    pub async fn inbox(
        &self,
        after: Option<&InboxId>,
        limit: u32,
    ) -> Result<Vec<InboxMessage>, Error> {
        let doing = "reading the inbox";
        let (peer, sequence) = match after {
            Some(id) => (id.peer.as_str(), int(id.sequence)?),
            None => ("", 0),
        };
        let mut reader = self.database().reader().await?;
        let sql = "SELECT peer, sequence, CAST(LENGTH(envelope) AS BIGINT) FROM inbox WHERE (peer, sequence) > ($1, $2)
                   ORDER BY peer, sequence LIMIT $3";
        let weighed = reader
            .fetch(sql, values![peer, sequence, page(limit)])
            .await
            .doing(doing)?;
        let weights = weighed.iter().map(|row| row.count(2));
        let weights = weights.collect::<Result<Vec<_>, _>>().doing(doing)?;
        let Some(last) = fitting(weights)
            .checked_sub(1)
            .and_then(|last| weighed.get(last))
        else {
            return Ok(Vec::new());
        };
        let (last_peer, last_sequence) = (last.text(0).doing(doing)?, last.int(1).doing(doing)?);
        let sql = "SELECT peer, sequence, envelope FROM inbox
                   WHERE (peer, sequence) > ($1, $2) AND (peer, sequence) <= ($3, $4) ORDER BY peer, sequence";
        let rows = reader
            .fetch(sql, values![peer, sequence, last_peer, last_sequence])
            .await
            .doing(doing)?;
        rows.iter()
            .map(|row| {
                let id = InboxId {
                    peer: name(row, 0)?,
                    sequence: row.count(1).doing(doing)?,
                };
                Ok(InboxMessage {
                    id,
                    envelope: row.bytes(2).doing(doing)?.into(),
                })
            })
            .collect()
    }

    /// A received message that no step has consumed.
    pub async fn inbox_message(&self, id: &InboxId) -> Result<Option<Arc<[u8]>>, Error> {
        let doing = "reading a message of the inbox";
        let sql = "SELECT envelope FROM inbox WHERE peer = $1 AND sequence = $2";
        let parameters = values![id.peer.as_str(), int(id.sequence)?];
        let rows = self.rows(doing, sql, parameters).await?;
        let envelope = rows.first().map(|row| row.bytes(0)).transpose();
        Ok(envelope.doing(doing)?.map(Into::into))
    }

    /// Messages queued for `peer` with numbers greater than `after`, in order.
    pub async fn outbox(
        &self,
        peer: &X500Name,
        after: u64,
        limit: u32,
    ) -> Result<OutboxPage, Error> {
        let doing = "reading an outbox";
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        again_if_disconnected(|| async {
            let mut reader = self.database().reader().await?;
            let sql = "SELECT COALESCE(
                           (SELECT o.epoch FROM outbox o WHERE o.peer = p.peer ORDER BY o.sequence LIMIT 1), p.epoch)
                       FROM outbox_peers p WHERE p.peer = $1";
            let Some(row) = reader.fetch_one(sql, values![peer.as_str()]).await.doing(doing)? else {
                return Ok(OutboxPage { epoch: None, messages: Vec::new(), cut_short: false });
            };
            let epoch = epoch(row.bytes(0).doing(doing)?)?;
            let sql = "SELECT o.sequence, CAST(LENGTH(o.envelope) AS BIGINT), COALESCE(o.epoch, p.epoch)
                       FROM outbox o JOIN outbox_peers p ON p.peer = o.peer
                       WHERE o.peer = $1 AND o.sequence > $2 ORDER BY o.sequence LIMIT $3";
            let weighed = reader.fetch(sql, values![peer.as_str(), after, page(limit)]).await.doing(doing)?;
            let mut weights = Vec::with_capacity(weighed.len());
            for row in &weighed {
                if row.bytes(2).doing(doing)? != epoch {
                    break;
                }
                weights.push(row.count(1).doing(doing)?);
            }
            let fitting = fitting(weights);
            // By number: what was first when it was weighed may be gone by now.
            let last = fitting.checked_sub(1).and_then(|last| weighed.get(last));
            let last = last.map_or(Ok(after), |row| row.int(0)).doing(doing)?;
            let sql = "SELECT sequence, envelope FROM outbox
                       WHERE peer = $1 AND sequence > $2 AND sequence <= $3 ORDER BY sequence";
            let rows = reader.fetch(sql, values![peer.as_str(), after, last]).await.doing(doing)?;
            let messages = rows.iter().map(|row| Ok((row.count(0)?, row.bytes(1)?.into())));
            let messages = messages.collect::<Result<_, sqlx::Error>>().doing(doing)?;
            Ok(OutboxPage { epoch: Some(epoch), messages, cut_short: fitting < weighed.len() })
        })
        .await
    }

    /// Every peer that ever had a message queued, with how many wait.
    pub async fn outbox_peers(&self) -> Result<Vec<OutboxPeer>, Error> {
        let doing = "reading the outboxes";
        let sql = "SELECT p.peer, p.epoch, p.last_sequence, (SELECT COUNT(*) FROM outbox o WHERE o.peer = p.peer),
                          (SELECT o.enqueued_at FROM outbox o WHERE o.peer = p.peer ORDER BY o.sequence LIMIT 1)
                   FROM outbox_peers p ORDER BY p.peer LIMIT $1";
        let rows = self.rows(doing, sql, values![MAX_ROWS]).await?;
        rows.iter()
            .map(|row| {
                Ok(OutboxPeer {
                    peer: name(row, 0)?,
                    epoch: epoch(row.bytes(1).doing(doing)?)?,
                    last_sequence: row.count(2).doing(doing)?,
                    waiting: row.count(3).doing(doing)?,
                    oldest_at: row.opt_int(4).doing(doing)?.map(Timestamp::from_micros),
                })
            })
            .collect()
    }

    /// An attachment.
    pub async fn attachment(&self, id: &AttachmentId) -> Result<Option<StoredAttachment>, Error> {
        let doing = "reading an attachment";
        let sql = "SELECT bytes, uploader, stored_at FROM attachments WHERE id = $1";
        let rows = self.rows(doing, sql, values![id.as_bytes()]).await?;
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        Ok(Some(StoredAttachment {
            bytes: row.bytes(0).doing(doing)?,
            uploader: row.text(1).doing(doing)?,
            stored_at: Timestamp::from_micros(row.int(2).doing(doing)?),
        }))
    }

    /// Attachments without their bytes, oldest first, at most [`MAX_ROWS`].
    pub async fn attachments(
        &self,
        filter: &AttachmentFilter,
    ) -> Result<Vec<AttachmentRecord>, Error> {
        let doing = "listing attachments";
        let sql = "SELECT id, CAST(LENGTH(bytes) AS BIGINT), uploader, stored_at FROM attachments
                   WHERE stored_at >= $1 AND stored_at < $2 AND ($3 IS NULL OR uploader = $3)
                   ORDER BY stored_at, id LIMIT $4";
        let parameters = values![
            filter.from.map_or(i64::MIN, Timestamp::as_micros),
            filter.until.map_or(i64::MAX, Timestamp::as_micros),
            filter.uploader.clone(),
            MAX_ROWS,
        ];
        let rows = self.rows(doing, sql, parameters).await?;
        rows.iter()
            .map(|row| {
                let id = exact("id of an attachment", row.bytes(0).doing(doing)?)?;
                Ok(AttachmentRecord {
                    id: AttachmentId::new(SecureHash::from_bytes(id)),
                    size: row.count(1).doing(doing)?,
                    uploader: row.text(2).doing(doing)?,
                    stored_at: Timestamp::from_micros(row.int(3).doing(doing)?),
                })
            })
            .collect()
    }

    /// Those of `ids` that are not stored.
    pub async fn missing_attachments(
        &self,
        ids: &[AttachmentId],
    ) -> Result<Vec<AttachmentId>, Error> {
        let doing = "looking for attachments";
        let mut reader = self.database().reader().await?;
        let asked = ids.iter().flat_map(|id| values![id.as_bytes()]).collect();
        let rows = reader
            .fetch_batch(&READ_ATTACHMENTS, &[], asked)
            .await
            .doing(doing)?;
        let found = rows
            .iter()
            .map(|row| row.bytes(0))
            .collect::<Result<Vec<_>, _>>()
            .doing(doing)?;
        Ok(ids
            .iter()
            .filter(|id| !found.iter().any(|there| there[..] == id.as_bytes()[..]))
            .copied()
            .collect())
    }

    /// A setting's value.
    pub async fn setting(&self, name: &str) -> Result<Option<String>, Error> {
        let doing = "reading a setting";
        let sql = "SELECT value FROM settings WHERE name = $1";
        let rows = self.rows(doing, sql, values![name]).await?;
        rows.first().map(|row| row.text(0)).transpose().doing(doing)
    }

    /// The values of the settings whose names begin with `prefix`, at most [`MAX_ROWS`], in the order of their names.
    pub async fn settings(&self, prefix: &str) -> Result<Vec<String>, Error> {
        let doing = "reading settings";
        let sql = "SELECT value FROM settings WHERE name LIKE $1 ORDER BY name LIMIT $2";
        let names = format!("{prefix}%");
        let rows = self.rows(doing, sql, values![names, MAX_ROWS]).await?;
        let values = rows.iter().map(|row| row.text(0));
        values.collect::<Result<Vec<_>, _>>().doing(doing)
    }

    /// Writes nothing, reads one row: whether the database answers.
    pub async fn ping(&self) -> Result<(), Error> {
        let mut control = self.database().control().await?;
        control
            .fetch_one("SELECT value FROM counters WHERE name = 'vault'", values![])
            .await
            .doing("asking for an answer")?;
        Ok(())
    }
}

fn stored_transactions(rows: &[Row]) -> Result<BTreeMap<TxId, StoredTransaction>, Error> {
    let doing = "reading transactions";
    let mut found = BTreeMap::new();
    for row in rows {
        let tx = tx_id(row.bytes(0).doing(doing)?)?;
        let corrupt = |reason: String| Error::Corrupt {
            what: format!("transaction {tx}"),
            reason,
        };
        let transaction = SignedTransaction::decode(&row.bytes(3).doing(doing)?)
            .map_err(|error| corrupt(error.to_string()))?;
        // The disk may lie; what is taken for a transaction must be that transaction.
        if transaction.id() != tx {
            return Err(corrupt(format!(
                "its bytes are those of {}",
                transaction.id()
            )));
        }
        let stored = StoredTransaction {
            transaction,
            is_final: row.int(1).doing(doing)? != 0,
            recorded_at: Timestamp::from_micros(row.int(2).doing(doing)?),
        };
        found.insert(tx, stored);
    }
    Ok(found)
}

/// How many of them go on one page.
fn fitting(weights: impl IntoIterator<Item = u64>) -> usize {
    let mut sum = 0_u64;
    let before = |weight| {
        let before = sum;
        sum = sum.saturating_add(weight);
        before
    };
    weights
        .into_iter()
        .map(before)
        .take_while(|before| *before < PAGE_BYTES)
        .count()
}

/// A flow that has not ended, from its row and those of its journal: what can be read of it, and what cannot.
fn checkpoint(flow: FlowId, row: &Row, journal: &[Row]) -> Checkpoint {
    let mut damage = None;
    let header = row.bytes(12).unwrap_or_else(|error| {
        damage = Some(format!("its header: {error}"));
        Vec::new()
    });
    let mut entries = Vec::new();
    for row in journal {
        match journal_entries(row) {
            Ok(some) => entries.extend(some),
            Err(error) => damage = Some(format!("its journal: {error}")),
        }
    }
    entries.sort_by_key(|(number, _)| *number);
    let record =
        flow_record(row).map_err(|error| damage = Some(quorate_runtime::tasks::chain(&error)));
    let (start, status, progress) = match record {
        Ok(FlowRecord {
            start,
            status,
            progress,
            ..
        }) => (start, status, progress),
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
    Checkpoint {
        flow,
        start,
        status,
        header,
        progress,
        entries,
        damage,
    }
}

/// The entries in a row of a journal, with their numbers.
fn journal_entries(row: &Row) -> Result<Vec<(u32, Vec<u8>)>, sqlx::Error> {
    let damaged = || sqlx::Error::Decode("the entries of a step are damaged".into());
    let first = u32::try_from(row.int(1)?).map_err(|_| damaged())?;
    let entries = unpack(&row.bytes(2)?).ok_or_else(damaged)?;
    Ok((first..=u32::MAX).zip(entries).collect())
}

fn flow_record(row: &Row) -> Result<FlowRecord, Error> {
    let doing = "reading a flow";
    let flow = flow_id(row.bytes(0).doing(doing)?)?;
    let corrupt = |reason: String| Error::Corrupt {
        what: format!("flow {flow}"),
        reason,
    };
    let status = row.text(5).doing(doing)?;
    let status = FlowStatus::from_name(&status)
        .ok_or_else(|| corrupt(format!("its status is '{status}'")))?;
    let client_id = row.opt_text(3).doing(doing)?.map(ClientId::new).transpose();
    let outcome = row.opt_text(7).doing(doing)?;
    let outcome = match status {
        FlowStatus::Completed => Some(FlowOutcome::Completed {
            result: outcome.unwrap_or_default(),
        }),
        FlowStatus::Failed => Some(FlowOutcome::Failed {
            error: outcome.unwrap_or_default(),
        }),
        FlowStatus::Killed => Some(FlowOutcome::Killed),
        FlowStatus::Runnable
        | FlowStatus::Suspended
        | FlowStatus::Hospitalised
        | FlowStatus::Paused => None,
    };
    Ok(FlowRecord {
        flow,
        start: FlowStart {
            class: row.text(1).doing(doing)?,
            arguments: row.text(2).doing(doing)?,
            client_id: client_id.map_err(|error| corrupt(error.to_string()))?,
            origin: serde_json::from_str(&row.text(4).doing(doing)?)
                .map_err(|error| corrupt(error.to_string()))?,
            started_at: Timestamp::from_micros(row.int(8).doing(doing)?),
        },
        status,
        progress: row.opt_text(6).doing(doing)?,
        outcome,
        finished_at: row.opt_int(9).doing(doing)?.map(Timestamp::from_micros),
        owner: row.text(10).doing(doing)?,
        generation: row.count(11).doing(doing)?,
    })
}

/// Every statement over many rows, for the test that looks at how the engine finds them.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::Batch> {
    vec![
        &*READ_TRANSACTIONS,
        &*READ_JOURNALS,
        &*WEIGH_JOURNALS,
        &*READ_ATTACHMENTS,
    ]
}
