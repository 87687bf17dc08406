//! Reads the inbox and the outbox, and the ends of their streams.

use std::sync::Arc;

use quorate_flow::{InboxId, Partition, PartitionSet, StreamId};
use quorate_identity::X500Name;
use quorate_ledger::Timestamp;

use crate::Store;
use crate::database::retry_if_disconnected;
use crate::error::Error;
use crate::reads::{MAX_PAGE_BYTES, MAX_ROWS, count_within_page, name};
use crate::sql::{Connection, Row, int, mask, values};
use crate::unit::{Epoch, Queued};

/// Maximum number of messages in an [`InboxPage`].
const INBOX_PAGE_ROWS: u32 = 256;

/// The size in bytes above which a message is read by a query of its own. This limits the size of
/// a page without an extra query for the sizes.
const MAX_INLINE_BYTES: u32 = 64 * 1024;

/// A message from a peer that is stored in the inbox and that no flow has processed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxMessage {
    /// The stream and inbox sequence number of the message.
    pub id: InboxId,
    /// The encoded message, including its routing metadata (the envelope).
    pub envelope: Arc<[u8]>,
}

/// The last message of an inbound stream, or of a part of it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamEnd {
    /// Its inbox sequence number, or 0 if there is no message.
    pub number: u64,
    /// Its epoch and the sender's sequence number, if they are known.
    pub last: Option<(Epoch, u64)>,
}

/// The state of a stream on which messages have arrived.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxHead {
    /// The stream.
    pub stream: StreamId,
    /// The last message received, even if it has been consumed.
    pub end: StreamEnd,
    /// Whether all of the stream's messages have been consumed.
    pub is_empty: bool,
}

/// The state of a stream in which messages have been queued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxHead {
    /// The stream.
    pub stream: StreamId,
    /// The sequence number up to which messages have been accepted and deleted.
    pub settled: u64,
    /// The sequence number of the last message queued, even if the peer has accepted it.
    pub last_sequence: u64,
}

/// Selects streams by the instance that has added their last message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoredBy {
    /// Any instance.
    Anyone,
    /// An instance that did not own the stream's partition.
    NonOwner,
}

/// A page of one stream's unconsumed messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxPage {
    /// The messages in order.
    pub messages: Vec<InboxMessage>,
    /// The inbox sequence number after which the next page starts.
    pub end: u64,
}

/// What one snapshot shows of the messages that a peer has sent.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReceivedFrom {
    /// The sender's last sequence number in each known epoch of each stream.
    pub last: Vec<(Partition, Epoch, u64)>,
    /// The distinct witnesses of the streams, the last one stored first. A witness is the signed
    /// position of the peer's database.
    pub witnesses: Vec<Vec<u8>>,
}

/// A summary of this node's outgoing messages to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxPeer {
    /// The legal name of the peer.
    pub peer: X500Name,
    /// The number of messages that were ever queued for the peer.
    pub queued: u64,
    /// The number of queued messages that the peer has not accepted yet.
    pub waiting: u64,
    /// The time at which the oldest pending message was queued, by the database's clock.
    pub oldest_at: Option<Timestamp>,
}

/// Decodes a peer from `column` and a partition from the next one.
fn stream(row: &Row, column: usize) -> Result<StreamId, Error> {
    Ok(StreamId { peer: name(row, column)?, partition: row.partition(column + 1)? })
}

/// Restricts a query on the streams `s` to those that `stored_by` selects. The condition is not a
/// parameter, because a cached plan could then not use the partial index.
macro_rules! select_streams {
    ($stored_by:expr, $query:expr) => {
        match $stored_by {
            StoredBy::Anyone => $query,
            StoredBy::NonOwner => concat!($query, " AND s.by_non_owner = 1"),
        }
    };
}

/// Selects the rows that [`inbox_head`] decodes, for the streams `s` that meet `condition`.
macro_rules! select_inbox_heads {
    ($condition:literal) => {
        concat!(
            "SELECT s.peer, s.partition_id, s.last_number, s.epoch, s.sequence,
                 (SELECT i.sequence FROM inbox i
                  WHERE i.peer = s.peer AND i.partition_id = s.partition_id LIMIT 1)
             FROM inbound_streams s WHERE ",
            $condition
        )
    };
}

fn inbox_head(row: &Row) -> Result<InboxHead, Error> {
    let last = Some((row.epoch(3)?, row.count(4)?));
    Ok(InboxHead {
        stream: stream(row, 0)?,
        end: StreamEnd { number: row.count(2)?, last },
        is_empty: row.opt_int(5)?.is_none(),
    })
}

impl Store {
    /// Returns the state of the inbound streams of `partitions`. The read is [covered](Self::covered),
    /// because the caller relies on the numbers never going back.
    pub async fn inbox_heads(
        &self,
        partitions: PartitionSet,
        stored_by: StoredBy,
    ) -> Result<Vec<InboxHead>, Error> {
        let operation = "reading the ends of the inbox's streams";
        let sql = select_streams!(
            stored_by,
            select_inbox_heads!("(($1 >> CAST(s.partition_id AS INTEGER)) & 1) = 1")
        );
        let parameters = values![mask(partitions)];
        let store = self.covered();
        retry_if_disconnected(|| store.fetch_all(operation, sql, parameters.clone(), inbox_head))
            .await
    }

    /// Like [`inbox_heads`](Self::inbox_heads), for one stream. Returns `None` if no message has
    /// arrived on it.
    pub async fn inbox_head(&self, stream: &StreamId) -> Result<Option<InboxHead>, Error> {
        let operation = "reading the end of a stream in the inbox";
        let sql = select_inbox_heads!("s.peer = $1 AND s.partition_id = $2");
        let parameters = values![&stream.peer, stream.partition];
        let store = self.covered();
        let read = || store.fetch_all(operation, sql, parameters.clone(), inbox_head);
        Ok(retry_if_disconnected(read).await?.pop())
    }

    /// Returns the state of the outbound streams of `partitions`. The read is covered too.
    pub async fn outbox_heads(
        &self,
        partitions: PartitionSet,
        stored_by: StoredBy,
    ) -> Result<Vec<OutboxHead>, Error> {
        let operation = "reading the ends of the outbox's streams";
        let sql = select_streams!(
            stored_by,
            "SELECT s.peer, s.partition_id, s.last_sequence, COALESCE(
                 (SELECT o.sequence - 1 FROM outbox o
                  WHERE o.peer = s.peer AND o.partition_id = s.partition_id
                  ORDER BY o.sequence LIMIT 1),
                 s.last_sequence)
             FROM outbound_streams s WHERE (($1 >> CAST(s.partition_id AS INTEGER)) & 1) = 1"
        );
        let decode = |row: &Row| {
            let stream = stream(row, 0)?;
            Ok(OutboxHead { stream, last_sequence: row.count(2)?, settled: row.count(3)? })
        };
        let parameters = values![mask(partitions)];
        let store = self.covered();
        retry_if_disconnected(|| store.fetch_all(operation, sql, parameters.clone(), decode)).await
    }

    /// Returns the first page of the messages of `stream` whose inbox sequence numbers are greater
    /// than `after` and at most `up_to`. The read is covered, because the caller takes a missing
    /// message as consumed.
    pub async fn inbox_page(
        &self,
        stream: &StreamId,
        after: u64,
        up_to: u64,
    ) -> Result<InboxPage, Error> {
        let operation = "reading a stream's messages in the inbox";
        let sql = "SELECT sequence, CASE WHEN LENGTH(envelope) <= $5 THEN envelope END FROM inbox
                   WHERE peer = $1 AND partition_id = $2 AND sequence > $3 AND sequence <= $4
                   ORDER BY sequence LIMIT $6";
        let mut parameters = values![&stream.peer, stream.partition, int(after)?, int(up_to)?];
        parameters.extend(values![MAX_INLINE_BYTES, INBOX_PAGE_ROWS]);
        let store = self.covered();
        let rows = retry_if_disconnected(|| store.fetch_rows(operation, sql, parameters.clone()));
        let rows = rows.await?;
        let mut messages = Vec::new();
        let mut end = after;
        let mut bytes = 0;
        let mut is_last_page = rows.len() < INBOX_PAGE_ROWS as usize;
        for row in rows {
            if bytes >= MAX_PAGE_BYTES {
                is_last_page = false;
                break;
            }
            end = row.count(0)?;
            let id = InboxId { stream: stream.clone(), sequence: end };
            let inline = row.opt_bytes(1)?;
            let envelope = match inline {
                Some(envelope) => Some(envelope.into()),
                None => store.inbox_message(&id).await?,
            };
            if let Some(envelope) = envelope {
                bytes += envelope.len() as u64;
                messages.push(InboxMessage { id, envelope });
            }
        }
        let end = if is_last_page { up_to } else { end };
        Ok(InboxPage { messages, end })
    }

    /// Returns a page of unconsumed inbox messages, ordered by id and starting after `after`. Only
    /// an empty page is the last, because large messages shorten a page.
    pub async fn inbox(
        &self,
        after: Option<&InboxId>,
        limit: u32,
    ) -> Result<Vec<InboxMessage>, Error> {
        let operation = "reading the inbox";
        let start = match after {
            Some(id) => values![&id.stream.peer, id.stream.partition, int(id.sequence)?],
            None => values!["", Partition::FIRST, 0_i64],
        };
        let mut reader = self.reader().await?;
        let sql = "SELECT peer, partition_id, sequence, CAST(LENGTH(envelope) AS BIGINT) FROM inbox
                   WHERE (peer, partition_id, sequence) > ($1, $2, $3)
                   ORDER BY peer, partition_id, sequence LIMIT $4";
        let parameters = [start.clone(), values![limit.min(MAX_ROWS)]].concat();
        let size_rows = reader.fetch(operation, sql, parameters).await?;
        let sizes = size_rows.iter().map(|row| row.count(3));
        let sizes = sizes.collect::<Result<Vec<_>, _>>()?;
        let Some(last) = size_rows[..count_within_page(sizes)].last() else {
            return Ok(Vec::new());
        };
        let sql = "SELECT peer, partition_id, sequence, envelope FROM inbox
                   WHERE (peer, partition_id, sequence) > ($1, $2, $3)
                       AND (peer, partition_id, sequence) <= ($4, $5, $6)
                   ORDER BY peer, partition_id, sequence";
        let parameters = [start, values![last.text(0)?, last.int(1)?, last.int(2)?]].concat();
        let mut messages = Vec::new();
        for row in reader.fetch(operation, sql, parameters).await? {
            let id = InboxId { stream: stream(&row, 0)?, sequence: row.count(2)? };
            messages.push(InboxMessage { id, envelope: row.bytes(3)?.into() });
        }
        Ok(messages)
    }

    /// Returns the encoded envelope of an inbox message, or `None` if the message is unknown or
    /// has been consumed.
    pub async fn inbox_message(&self, id: &InboxId) -> Result<Option<Arc<[u8]>>, Error> {
        let operation = "reading an inbox message";
        let sql =
            "SELECT envelope FROM inbox WHERE peer = $1 AND partition_id = $2 AND sequence = $3";
        let parameters = values![&id.stream.peer, id.stream.partition, int(id.sequence)?];
        let rows = self.fetch_rows(operation, sql, parameters).await?;
        let envelope = rows.first().map(|row| row.bytes(0)).transpose();
        Ok(envelope?.map(Into::into))
    }

    /// Returns the last sequence numbers and witnesses that are stored for the streams of `peer`.
    pub async fn received_from(&self, peer: &X500Name) -> Result<ReceivedFrom, Error> {
        let sql = "SELECT partition_id, epoch, sequence, witness, stored_at FROM inbound_streams
                   WHERE peer = $1
                   UNION ALL SELECT partition_id, epoch, sequence, NULL, ended_at FROM former_epochs
                   WHERE peer = $1 ORDER BY 5 DESC";
        let mut received = ReceivedFrom::default();
        for row in self.fetch_rows("reading a peer's streams", sql, values![peer]).await? {
            received.last.push((row.partition(0)?, row.epoch(1)?, row.count(2)?));
            if let Some(witness) = row.opt_bytes(3)?.filter(|it| !received.witnesses.contains(it)) {
                received.witnesses.push(witness);
            }
        }
        Ok(received)
    }

    /// Returns up to `limit` of the messages that are queued in `stream` after the sequence number
    /// `after`, in order. Large messages shorten the result. The read is [covered](Self::covered),
    /// because the messages leave the node.
    pub async fn outbox(
        &self,
        stream: &StreamId,
        after: u64,
        limit: u32,
    ) -> Result<Vec<Queued>, Error> {
        let after = i64::try_from(after).unwrap_or(i64::MAX);
        let store = self.covered();
        retry_if_disconnected(|| async {
            read_outbox(&mut store.reader().await?, stream, after, limit.min(MAX_ROWS)).await
        })
        .await
    }

    /// Returns a summary of the messages to each peer, sorted by legal name.
    pub async fn outbox_peers(&self) -> Result<Vec<OutboxPeer>, Error> {
        let operation = "reading the outboxes";
        let sql = "SELECT p.peer, p.queued, (SELECT COUNT(*) FROM outbox o WHERE o.peer = p.peer),
                       (SELECT MIN(o.enqueued_at) FROM outbox o WHERE o.peer = p.peer)
                   FROM (SELECT peer, CAST(SUM(last_sequence) AS BIGINT) AS queued
                         FROM outbound_streams GROUP BY peer ORDER BY peer LIMIT $1) AS p
                   ORDER BY p.peer";
        let decode = |row: &Row| {
            Ok(OutboxPeer {
                peer: name(row, 0)?,
                queued: row.count(1)?,
                waiting: row.count(2)?,
                oldest_at: row.opt_timestamp(3)?,
            })
        };
        self.fetch_all(operation, sql, values![MAX_ROWS], decode).await
    }
}

async fn read_outbox(
    reader: &mut Connection,
    stream: &StreamId,
    after: i64,
    limit: u32,
) -> Result<Vec<Queued>, Error> {
    let operation = "reading an outbox";
    let start = values![&stream.peer, stream.partition, after];
    let sql = "SELECT sequence, epoch, CASE WHEN LENGTH(envelope) <= $4 THEN envelope END,
                   CAST(LENGTH(envelope) AS BIGINT)
               FROM outbox WHERE peer = $1 AND partition_id = $2 AND sequence > $3
               ORDER BY sequence LIMIT $5";
    // Messages up to this size come with the first query, because a page of them is small enough.
    let max_inline_bytes = int(MAX_PAGE_BYTES / u64::from(limit.max(1)))?;
    let parameters = [start.clone(), values![max_inline_bytes, limit]].concat();
    let mut rows = reader.fetch(operation, sql, parameters).await?;
    let sizes = rows.iter().map(|row| row.count(3)).collect::<Result<Vec<_>, _>>()?;
    rows.truncate(count_within_page(sizes.iter().copied()));
    let is_inline = sizes[..rows.len()].iter().all(|size| size.cast_signed() <= max_inline_bytes);
    if let Some(last) = rows.last().filter(|_| !is_inline) {
        // Select by sequence range instead of by count, because the first messages may have been
        // deleted since their sizes were read.
        let sql = "SELECT sequence, epoch, envelope FROM outbox
                   WHERE peer = $1 AND partition_id = $2 AND sequence > $3 AND sequence <= $4
                   ORDER BY sequence";
        let last = last.int(0)?;
        rows = reader.fetch(operation, sql, [start, values![last]].concat()).await?;
        if rows.is_empty() {
            // An empty result would mean that no later message is queued either.
            return Box::pin(read_outbox(reader, stream, last, limit)).await;
        }
    }
    let decode = |row: &Row| {
        Ok(Queued {
            stream: stream.clone(),
            sequence: row.count(0)?,
            epoch: row.epoch(1)?,
            envelope: row.bytes(2)?.into(),
        })
    };
    rows.iter().map(decode).collect()
}
