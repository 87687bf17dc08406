//! Reads the stream of vault updates.
//!
//! Each production and each consumption of a state has its own position. An update consists of the
//! adjacent positions of one transaction in one commit's block, and has the cursor of the last.

use quorate_ledger::TxId;
use quorate_ledger::vault::{Cursor, VaultUpdate, page_length};

use crate::Store;
use crate::error::{DriverError, Error, ErrorContext};
use crate::feed::{FeedEnd, FeedRevision, FeedWait, POSITIONS_PER_BLOCK, last_position};
use crate::sql::{Connection, values};

/// Maximum number of vault updates that one call returns.
pub const MAX_UPDATES: u32 = 1_000;

/// The number of states that a call reads for each requested update. Larger updates shorten its
/// result.
const STATES_PER_UPDATE: u32 = 8;

const READING: &str = "reading vault updates";

/// Expands to a query for the first `$3` positions after `$1` and up to `$2`. Its columns are the
/// position, the transaction, its time, whether the state is produced, and `$columns`.
macro_rules! positions {
    ($columns:literal) => {
        concat!(
            "SELECT * FROM (
                 SELECT * FROM (SELECT produced_seq AS seq, tx_id AS tx, recorded_at,
                     CAST(1 AS BIGINT) AS is_produced, ",
            $columns,
            " FROM vault_states WHERE produced_seq > $1 AND produced_seq <= $2
                     ORDER BY produced_seq LIMIT $3) p
                 UNION ALL SELECT * FROM (SELECT consumed_seq, consumed_by, consumed_at, 0, ",
            $columns,
            " FROM vault_states
                     WHERE consumed_seq > $1 AND consumed_seq <= $2 AND state_type IS NOT NULL
                     ORDER BY consumed_seq LIMIT $3) c
             ) AS both_kinds ORDER BY seq LIMIT $3"
        )
    };
}

/// A production or consumption, without its state.
struct Entry {
    position: i64,
    tx: TxId,
    size: usize,
}

impl Entry {
    fn is_in_update_of(&self, other: &Self) -> bool {
        // Late consumptions are in the upper half of their block.
        let half = |entry: &Self| entry.position / (POSITIONS_PER_BLOCK / 2);
        self.tx == other.tx && half(self) == half(other)
    }
}

impl Store {
    /// Returns up to `limit` (at most [`MAX_UPDATES`]) vault updates after `cursor`, oldest first.
    /// A caller that continues from the cursor of the last update receives every update exactly
    /// once, unless the [revision](Self::vault_feed_revision) changes. Large updates shorten the result;
    /// see [`page_length`].
    ///
    /// The result is empty only if no update was committed before the call. It may therefore wait for
    /// another instance's commit in progress.
    pub async fn vault_updates_since(
        &self,
        cursor: Cursor,
        limit: u32,
    ) -> Result<Vec<VaultUpdate>, Error> {
        let after = i64::try_from(cursor.0).unwrap_or(i64::MAX);
        let limit = limit.min(MAX_UPDATES);
        let mut wait = FeedWait::new(self);
        loop {
            let reading = self.snapshot(async move |connection| {
                let end = FeedEnd::read(connection, self).await?;
                let up_to = last_position(end.watermark);
                Ok((end, read_updates(connection, after, up_to, limit).await?))
            });
            let (end, updates) = reading.await?;
            if !updates.is_empty() || wait.is_complete(end).await? {
                return Ok(updates);
            }
        }
    }

    /// Returns a cursor that follows all vault updates that were committed before the call. It may
    /// wait for another instance's commit in progress.
    pub async fn vault_cursor(&self) -> Result<Cursor, Error> {
        let sql = "SELECT (SELECT MAX(produced_seq) FROM vault_states WHERE produced_seq <= $1),
                       (SELECT MAX(consumed_seq) FROM vault_states
                        WHERE consumed_seq <= $1 AND state_type IS NOT NULL)";
        let mut wait = FeedWait::new(self);
        loop {
            let reading = self.snapshot(async move |connection| {
                let end = FeedEnd::read(connection, self).await?;
                let row = connection.fetch_one(READING, sql, values![last_position(end.watermark)]);
                let row = row.await?.ok_or_else(DriverError::no_row).context(READING)?;
                Ok((end, row.opt_int(0)?.max(row.opt_int(1)?)))
            });
            let (end, last) = reading.await?;
            if wait.is_complete(end).await? {
                // The latest updates may be archived.
                let horizon = self.vault_feed_revision().await?.horizon();
                return Ok(Cursor(last.unwrap_or(0).unsigned_abs().max(horizon)));
            }
        }
    }

    /// Returns the revision of the vault feed. A reader calls this after it has read updates.
    pub async fn vault_feed_revision(&self) -> Result<FeedRevision, Error> {
        FeedRevision::read(&mut self.reader().await?).await
    }

    /// Returns the highest cursor that no future vault update precedes, once the commits in progress
    /// have ended. A higher one cannot come from this database.
    pub async fn vault_cursor_limit(&self) -> Result<Cursor, Error> {
        let end = FeedEnd::read(&mut self.reader().await?, self).await?;
        Ok(Cursor(last_position(end.highest).unsigned_abs()))
    }
}

async fn read_updates(
    connection: &mut Connection,
    after: i64,
    up_to: i64,
    limit: u32,
) -> Result<Vec<VaultUpdate>, Error> {
    // The extra entry shows whether the last update is complete.
    let mut count = limit * STATES_PER_UPDATE + 1;
    let (entries, page) = loop {
        let sql = positions!("CAST(LENGTH(state) AS BIGINT)");
        let mut entries = Vec::new();
        for row in connection.fetch(READING, sql, values![after, up_to, count]).await? {
            let size = row.count(4)? as usize;
            entries.push(Entry { position: row.int(0)?, tx: row.tx_id(1)?, size });
        }
        if let Some(page) = page(&entries, entries.len() < count as usize, limit as usize) {
            break (entries, page);
        }
        count = count.saturating_mul(STATES_PER_UPDATE);
    };
    let Some(&length) = page.last() else { return Ok(Vec::new()) };
    let sql = positions!("tx_id, idx, state");
    let parameters = values![after, entries[length - 1].position, length as i64];
    let rows = connection.fetch(READING, sql, parameters).await?;
    let mut updates = Vec::new();
    let mut start = 0;
    for end in page {
        let rows = rows.get(start..end).ok_or_else(DriverError::no_row).context(READING)?;
        let last = &entries[end - 1];
        let mut update = VaultUpdate {
            cursor: Cursor(last.position.unsigned_abs()),
            tx: last.tx,
            produced: Vec::new(),
            consumed: Vec::new(),
            recorded_at: rows[0].timestamp(2)?,
            more: entries.get(end).is_some_and(|next| next.is_in_update_of(last)),
        };
        for row in rows {
            match row.int(3)? {
                0 => update.consumed.push(row.state(4)?),
                _ => update.produced.push(row.state(4)?),
            }
        }
        updates.push(update);
        start = end;
    }
    Ok(updates)
}

/// Returns the end of each of the first `limit` updates in `entries` that fit into one response. If
/// the first does not fit, the result is its first part. Returns `None` if the first may continue
/// after `entries`, unless they are `all`.
fn page(entries: &[Entry], all: bool, limit: usize) -> Option<Vec<usize>> {
    let fitting = page_length(entries.iter().map(|entry| entry.size));
    let is_end = |end: &usize| match entries.get(*end) {
        Some(next) => !next.is_in_update_of(&entries[end - 1]),
        None => all,
    };
    let ends = Vec::from_iter((1..=fitting).filter(is_end).take(limit));
    match ends.is_empty() && limit > 0 && !entries.is_empty() {
        true => (fitting < entries.len()).then(|| vec![fitting]),
        false => Some(ends),
    }
}
