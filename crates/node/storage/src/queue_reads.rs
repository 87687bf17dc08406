//! Queries for the inbox and outbox messages that other instances have stored.
//!
//! Every write to a peer's inbox or outbox records its turn. Turns commit in order, so a reader
//! that has seen one turn has seen all earlier ones.

use std::sync::Arc;

use quorate_flow::{InboxId, PartitionSet};
use quorate_identity::X500Name;

use crate::Store;
use crate::database::retry_if_disconnected;
use crate::error::Error;
use crate::reads::{MAX_PAGE_BYTES, name};
use crate::sql::{Row, int, mask, values};
use crate::unit::Epoch;

/// Maximum number of messages in an [`InboxPage`].
const INBOX_PAGE_ROWS: u32 = 256;

/// The size in bytes above which a message is read by a query of its own. This limits the size of
/// a page without an extra query for the sizes.
const MAX_INLINE_BYTES: u32 = 64 * 1024;

/// The end of the inbox of one peer's messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxHead {
    /// The legal name of the peer.
    pub peer: X500Name,
    /// The inbox sequence number of the last message received, even if it has been consumed.
    pub last_number: u64,
    /// Whether all of the peer's messages have been consumed.
    pub is_empty: bool,
    /// The write turn that stored the last message.
    pub turn: u64,
}

/// The end of the queue of messages to one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxHead {
    /// The legal name of the peer.
    pub peer: X500Name,
    /// The id of the current incarnation of the queue.
    pub epoch: Epoch,
    /// The sequence number of the last message queued, even if the peer has accepted it.
    pub last_sequence: u64,
    /// The write turn that queued the last message.
    pub turn: u64,
}

/// A page of one peer's unconsumed messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InboxPage {
    /// The messages in order, each with its encoded envelope and the requested partitions that have
    /// not consumed it.
    pub messages: Vec<(InboxId, Arc<[u8]>, PartitionSet)>,
    /// The inbox sequence number after which the next page starts.
    pub end: u64,
}

impl Store {
    /// Returns one entry for each peer from which a message was stored in turn `from_turn` or
    /// later. Turn 0 selects all peers.
    pub async fn inbox_heads(&self, from_turn: u64) -> Result<Vec<InboxHead>, Error> {
        let operation = "reading the ends of the inboxes";
        let sql = "SELECT p.peer, p.last_number, p.turn,
                       (SELECT i.sequence FROM inbox i WHERE i.peer = p.peer LIMIT 1)
                   FROM inbound_peers p WHERE p.turn >= $1";
        let decode = |row: &Row| {
            Ok(InboxHead {
                peer: name(row, 0)?,
                last_number: row.count(1)?,
                turn: row.count(2)?,
                is_empty: row.opt_int(3)?.is_none(),
            })
        };
        let from_turn = int(from_turn)?;
        retry_if_disconnected(|| self.fetch_all(operation, sql, values![from_turn], decode)).await
    }

    /// Returns one entry for each peer for which a message was queued in turn `from_turn` or later.
    pub async fn outbox_heads(&self, from_turn: u64) -> Result<Vec<OutboxHead>, Error> {
        let operation = "reading the ends of the outboxes";
        let sql = "SELECT peer, epoch, last_sequence, turn FROM outbox_peers WHERE turn >= $1";
        let decode = |row: &Row| {
            Ok(OutboxHead {
                peer: name(row, 0)?,
                epoch: row.epoch(1)?,
                last_sequence: row.count(2)?,
                turn: row.count(3)?,
            })
        };
        let from_turn = int(from_turn)?;
        retry_if_disconnected(|| self.fetch_all(operation, sql, values![from_turn], decode)).await
    }

    /// Returns the first page of the messages from `peer` for `partitions` whose inbox sequence
    /// numbers are greater than `after` and at most `up_to`.
    pub async fn inbox_page(
        &self,
        peer: &X500Name,
        after: u64,
        up_to: u64,
        partitions: PartitionSet,
    ) -> Result<InboxPage, Error> {
        let operation = "reading a peer's messages in the inbox";
        let sql = "SELECT sequence, partitions & $4,
                       CASE WHEN LENGTH(envelope) <= $5 THEN envelope END
                   FROM inbox
                   WHERE peer = $1 AND sequence > $2 AND sequence <= $3
                       AND (partitions & $4) <> 0
                   ORDER BY sequence LIMIT $6";
        let first = int(after)?;
        let last = int(up_to)?;
        let wanted = mask(partitions);
        let rows = retry_if_disconnected(|| {
            let parameters = values![peer, first, last, wanted, MAX_INLINE_BYTES, INBOX_PAGE_ROWS];
            self.fetch_rows(operation, sql, parameters)
        });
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
            let id = InboxId { peer: peer.clone(), sequence: end };
            let remaining = PartitionSet::from_bits(row.int(1)?.cast_unsigned());
            let inline = row.opt_bytes(2)?;
            let envelope = match inline {
                Some(envelope) => Some(envelope.into()),
                None => self.inbox_message(&id).await?,
            };
            if let Some(envelope) = envelope {
                bytes += envelope.len() as u64;
                messages.push((id, envelope, remaining));
            }
        }
        let end = if is_last_page { up_to } else { end };
        Ok(InboxPage { messages, end })
    }
}
