//! Reads what the instances of one node share through the database: the log of flow changes, their
//! requests to each other, and the flows that other instances run.
//!
//! The content of changes, requests and responses is opaque. `apply/instances` has the writes.

use std::time::Duration;

use quorate_flow::{FlowId, FlowStatus, FlowView, PartitionSet};

use crate::Store;
use crate::columns::id_rows;
use crate::database::retry_if_disconnected;
use crate::error::{DriverError, Error, ErrorContext};
use crate::feed::{FeedEnd, FeedWait};
use crate::reads::{FlowRecord, MAX_ROWS, flow_record};
use crate::sql::{Connection, Row, batch, int, mask, values};
use crate::unit::{Cleanup, Outdated, RequestId};

/// The maximum number of database transactions whose flow changes one page contains.
const MAX_PAGE_BATCHES: u32 = 512;

/// The size limit in bytes of a page of flow changes. A page ends with the row that reaches it.
const MAX_PAGE_BYTES: u32 = 4 * 1024 * 1024;

/// The number of flow changes, and their size in bytes, beyond which older ones are outdated.
const MAX_KEPT_CHANGES: u32 = 32_768;
const MAX_KEPT_BYTES: u32 = 32 * 1024 * 1024;

/// The maximum number of pending requests that one read returns.
const MAX_PENDING_REQUESTS: u32 = 64;

/// The columns of a flow's record without its arguments, and the header of a stopped flow.
macro_rules! stored_flow_columns {
    () => {
        "f.flow_id, f.class, '', f.client_id, f.origin, f.status, f.progress, f.outcome,
         f.started_at, f.finished_at, f.owner, f.generation,
         CASE WHEN f.status IN ('HOSPITALISED', 'PAUSED') THEN f.checkpoint END"
    };
}

batch!(READ_STORED_FLOWS, 0, [flow: Bytes],
    concat!("SELECT ", stored_flow_columns!(),
        " FROM {rows} JOIN flows f ON f.flow_id = {key d.flow}"));

/// A flow as of its last commit. The record's arguments are empty.
#[derive(Debug, Clone, PartialEq)]
pub struct StoredFlow {
    /// The flow's row.
    pub record: FlowRecord,
    /// The reason why the flow is in the flow hospital, if it is.
    pub hospital_reason: Option<String>,
}

/// Consecutive commits in the log of flow changes. Their numbers increase, but have gaps.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FlowChangePage {
    /// The number after which the page starts. It exceeds the requested number if commits in between
    /// may have been deleted.
    pub after: u64,
    /// The number and the encoded changes of each commit.
    pub commits: Vec<(u64, Vec<Vec<u8>>)>,
    /// The number up to which the page is complete.
    pub end: u64,
    /// A number that no commit which ended before the read exceeds. It may be beyond this page.
    pub latest: u64,
}

/// A request to the owners of partitions that some of them have not responded to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingRequest {
    /// The id of the request.
    pub id: RequestId,
    /// The partitions for which there is no response yet.
    pub partitions: PartitionSet,
    /// The encoded request.
    pub body: Vec<u8>,
}

impl Store {
    /// Returns the flow changes that follow the number `after`. The page is empty only if none was
    /// committed before the call, so this may wait for another instance's commit in progress.
    pub async fn flow_changes(&self, after: u64) -> Result<FlowChangePage, Error> {
        let mut wait = FeedWait::new(self);
        loop {
            let reading = self.snapshot(async move |connection| {
                let end = FeedEnd::read(connection, self).await?;
                Ok((end, read_flow_changes(connection, after, end).await?))
            });
            let (end, page) = reading.await?;
            if !page.commits.is_empty() || wait.is_complete(end).await? {
                return Ok(page);
            }
        }
    }

    /// Finds the flow changes that are older than `retention` or exceed the limits of the log.
    pub async fn outdated_flow_changes(&self, retention: Duration) -> Result<Cleanup, Error> {
        let sql = "SELECT MAX(number) FROM (
                SELECT number, recorded_at, SUM(entries) OVER newer - entries AS newer_changes,
                    SUM(LENGTH(changes)) OVER newer - LENGTH(changes) AS newer_bytes
                FROM flow_changes WINDOW newer AS (ORDER BY number DESC)
            ) AS kept WHERE recorded_at <= {now} - $1 OR newer_changes > $2 OR newer_bytes > $3";
        let retention = i64::try_from(retention.as_micros()).unwrap_or(i64::MAX);
        let parameters = values![retention, MAX_KEPT_CHANGES, MAX_KEPT_BYTES];
        let rows = self.fetch_rows("finding outdated flow changes", sql, parameters);
        let up_to = rows.await?.first().map(|row| row.opt_int(0)).transpose()?;
        Ok(Cleanup(Outdated::FlowChanges(up_to.flatten())))
    }

    /// Returns unexpired requests that await a response for some of `partitions`, oldest first.
    pub async fn pending_requests(
        &self,
        partitions: PartitionSet,
    ) -> Result<Vec<PendingRequest>, Error> {
        let sql = "SELECT request_id, pending, body FROM instance_requests
                   WHERE (pending & $1) <> 0 AND expires_at > {now} ORDER BY expires_at LIMIT $2";
        let parameters = values![mask(partitions), MAX_PENDING_REQUESTS];
        let decode = |row: &Row| {
            Ok(PendingRequest {
                id: row.array(0, "request id")?,
                partitions: PartitionSet::from_bits(row.int(1)?.cast_unsigned()),
                body: row.bytes(2)?,
            })
        };
        self.fetch_all("reading instance requests", sql, parameters, decode).await
    }

    /// Returns the responses to a request so far, each with the partitions that it covers.
    pub async fn responses(&self, id: RequestId) -> Result<Vec<(PartitionSet, Vec<u8>)>, Error> {
        let sql = "SELECT answered, body FROM instance_requests
                   WHERE request_id = $1 AND answered <> 0";
        let decode = |row: &Row| {
            let partitions = PartitionSet::from_bits(row.int(0)?.cast_unsigned());
            Ok((partitions, row.bytes(1)?))
        };
        self.fetch_all("reading instance responses", sql, values![&id], decode).await
    }

    /// Returns those of `flows` that are in the database, in no particular order.
    pub async fn stored_flows(&self, flows: &[FlowId]) -> Result<Vec<StoredFlow>, Error> {
        let rows = retry_if_disconnected(|| async {
            let mut reader = self.reader().await?;
            let rows = reader.fetch_batch("reading flows", &READ_STORED_FLOWS, &[], id_rows(flows));
            rows.await
        });
        rows.await?.iter().map(stored_flow).collect()
    }

    /// Returns up to [`MAX_ROWS`] unfinished flows, ordered by id and starting after `after`.
    pub async fn stored_unfinished_flows(
        &self,
        after: Option<FlowId>,
    ) -> Result<Vec<StoredFlow>, Error> {
        let sql = concat!(
            "SELECT ",
            stored_flow_columns!(),
            " FROM flows f WHERE f.finished_at IS NULL AND f.flow_id > $1
              ORDER BY f.flow_id LIMIT $2"
        );
        let after = after.map_or(Vec::new(), |flow| flow.as_bytes().to_vec());
        self.fetch_all("reading flows", sql, values![after, MAX_ROWS], stored_flow).await
    }

    /// Returns the number of unfinished flows in each status.
    pub async fn unfinished_flow_counts(&self) -> Result<Vec<(FlowStatus, u64)>, Error> {
        let sql = "SELECT status, COUNT(*) FROM flows WHERE finished_at IS NULL GROUP BY status";
        let decode = |row: &Row| {
            // A flow with a corrupt status waits for an operator.
            let status = FlowStatus::from_name(&row.text(0)?).unwrap_or(FlowStatus::Hospitalised);
            Ok((status, row.count(1)?))
        };
        self.fetch_all("counting flows", sql, values![], decode).await
    }
}

async fn read_flow_changes(
    connection: &mut Connection,
    after: u64,
    end: FeedEnd,
) -> Result<FlowChangePage, Error> {
    let operation = "reading flow changes";
    let sql = "SELECT s.flow_change_offset, s.flow_changes_deleted, page.number,
            (SELECT c.changes FROM flow_changes c WHERE c.number = page.number)
        FROM database_state s LEFT JOIN (
            SELECT number, SUM(size) OVER (ORDER BY number) - size AS earlier_bytes FROM (
                SELECT number, LENGTH(changes) AS size FROM flow_changes WHERE number > $1
                ORDER BY number LIMIT $2) AS sizes
        ) AS page ON page.earlier_bytes < $3 AND page.number <= s.flow_change_offset + $4
        WHERE s.singleton = 1 ORDER BY page.number";
    let parameters = values![int(after)?, MAX_PAGE_BATCHES, MAX_PAGE_BYTES, end.watermark];
    let rows = connection.fetch(operation, sql, parameters).await?;
    let state = rows.first().ok_or_else(DriverError::no_row).context(operation)?;
    let offset = state.int(0)?;
    let number = |block: i64| offset.saturating_add(block).unsigned_abs();
    let after = after.max(state.count(1)?);
    let mut commits = Vec::new();
    let mut bytes = 0;
    let mut last = 0;
    for row in &rows {
        let Some(packed) = row.opt_bytes(3)? else { continue };
        bytes += packed.len();
        last = row.count(2)?;
        // A commit that was in progress during a deletion can have a lower number than that.
        if last > after {
            let changes = borsh::from_slice::<Vec<Vec<u8>>>(&packed);
            commits.push((last, changes.map_err(|error| Error::corrupt("flow changes", error))?));
        }
    }
    let is_full = rows.len() >= MAX_PAGE_BATCHES as usize || bytes >= MAX_PAGE_BYTES as usize;
    let complete = if is_full { last } else { number(end.watermark) };
    Ok(FlowChangePage { after, commits, end: complete.max(after), latest: number(end.highest) })
}

fn stored_flow(row: &Row) -> Result<StoredFlow, Error> {
    let header = row.opt_bytes(12)?;
    Ok(StoredFlow {
        record: flow_record(row)?,
        hospital_reason: header.and_then(|header| FlowView::stored_hospital_reason(&header)),
    })
}

/// Returns this module's multi-row SQL statements, so that tests can check their query plans.
#[cfg(test)]
pub(crate) fn statements() -> Vec<&'static crate::sql::BatchStatement> {
    vec![&READ_STORED_FLOWS]
}
