//! Stores the replica of a notary cluster's worker: a checkpoint, and the history of its spends.
//!
//! The history is a sequence of *pages* that only grows. Each page holds new spends, and a digest of
//! the history up to it. A reader can therefore copy a consistent state from a running worker without
//! a long transaction. A worker's tables of spent states stay empty (decision 0067).
//!
//! The `notary` crate defines the checkpoint and the configuration, and decides what a page holds.

use std::sync::Arc;

use quorate_identity::SecureHash;

use crate::Store;
use crate::error::Error;
use crate::reads::MAX_ROWS;
use crate::spends::{HistoryHead, HistoryPage};
use crate::sql::{Row, int, values};

/// [`Store::notary_history`] adds no further page once it has this many encoded bytes.
const MAX_HISTORY_READ_BYTES: u64 = 8 * 1024 * 1024;

/// A replica as the database stores it.
#[derive(Debug, Clone)]
pub struct StoredReplica {
    /// The number of [`ReplicaCommit`](crate::ReplicaCommit)s that the database contains.
    pub version: u64,
    /// The head of the stored pages.
    pub head: HistoryHead,
    /// The latest [`ReplicaUpdate::checkpoint`](crate::ReplicaUpdate::checkpoint).
    pub checkpoint: Option<Vec<u8>>,
    /// The latest [`ReplicaUpdate::configuration`](crate::ReplicaUpdate::configuration).
    pub configuration: Option<Arc<[u8]>>,
    /// Whether a database notary has recorded a spent state or a transaction in the database.
    pub has_database_spends: bool,
}

impl Store {
    /// Reads the replica in one statement, so that its parts are consistent.
    pub async fn notary_replica(&self) -> Result<StoredReplica, Error> {
        let sql = "SELECT COALESCE((SELECT version FROM notary_replica WHERE singleton = 1), 0),
                COALESCE((SELECT page FROM notary_history ORDER BY page DESC LIMIT 1), 0),
                (SELECT digest FROM notary_history ORDER BY page DESC LIMIT 1),
                (SELECT checkpoint FROM notary_replica WHERE singleton = 1),
                (SELECT configuration FROM notary_log_configuration WHERE singleton = 1),
                COALESCE((SELECT tx_id FROM notary_states ORDER BY tx_id LIMIT 1),
                    (SELECT tx_id FROM notary_transactions ORDER BY tx_id LIMIT 1))";
        let rows = self.fetch_rows("reading the notary's replica", sql, values![]);
        let Some(row) = rows.await?.pop() else {
            return Err(Error::corrupt("notary replica", "the query has no result"));
        };
        Ok(StoredReplica {
            version: row.count(0)?,
            head: HistoryHead {
                pages: row.count(1)?,
                digest: row.optional(2, digest)?.unwrap_or(SecureHash::ZERO),
            },
            checkpoint: row.opt_bytes(3)?,
            configuration: row.opt_bytes(4)?.map(Arc::from),
            has_database_spends: row.opt_bytes(5)?.is_some(),
        })
    }

    /// Returns up to `limit` pages that follow the first `after_page` pages, in order. It returns
    /// fewer if they are large, so only an empty result means the end. The digests are not checked.
    pub async fn notary_history(
        &self,
        after_page: u64,
        limit: u32,
    ) -> Result<Vec<HistoryPage>, Error> {
        let operation = "reading the notary's history";
        let sql = "SELECT page, CAST(LENGTH(spends) AS BIGINT) FROM notary_history
                   WHERE page > $1 ORDER BY page LIMIT $2";
        let parameters = values![int(after_page)?, limit.min(MAX_ROWS)];
        let mut last_page = after_page;
        let mut bytes = 0;
        for row in self.fetch_rows(operation, sql, parameters).await? {
            last_page = row.count(0)?;
            bytes += row.count(1)?;
            if bytes >= MAX_HISTORY_READ_BYTES {
                break;
            }
        }
        let sql = "SELECT page, digest, spends FROM notary_history
                   WHERE page > $1 AND page <= $2 ORDER BY page";
        let range = values![int(after_page)?, int(last_page)?];
        self.fetch_all(operation, sql, range, history_page).await
    }
}

fn digest(row: &Row, column: usize) -> Result<SecureHash, Error> {
    let bytes = row.array(column, "digest of the notary's history")?;
    Ok(SecureHash::from_bytes(bytes))
}

fn history_page(row: &Row) -> Result<HistoryPage, Error> {
    let pages = row.count(0)?;
    let digest = digest(row, 1)?;
    let spends = borsh::from_slice(&row.bytes(2)?)
        .map_err(|error| Error::corrupt(format!("page {pages} of the notary's history"), error))?;
    let head = HistoryHead { pages, digest };
    Ok(HistoryPage { head, spends })
}
