//! Reads the RPC audit log, and finds outdated rows to delete in batches of limited size.

use quorate_ledger::Timestamp;

use crate::Store;
use crate::error::Error;
use crate::options::Engine;
use crate::reads::MAX_ROWS;
use crate::sql::{Row, values};
use crate::unit::{Cleanup, InvocationId, MAX_CLEANUP_ROWS, Outdated};

/// Maximum number of database transactions for which one search of the flow history finds rows.
pub const MAX_HISTORY_CLEANUPS: u32 = 200;

/// An unknown outcome is stored as the outcome of a killed flow, which otherwise has none.
const OUTDATED_FLOWS: &str = "SELECT flow_id FROM flows
    WHERE finished_at > 0 AND finished_at < $1 AND (status <> 'KILLED' OR outcome IS NULL)
    ORDER BY finished_at LIMIT $2";

/// Selects flows from the history for deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutdatedHistory {
    /// The flows that completed before this time.
    CompletedBefore(Timestamp),
    /// The flows that failed or were killed before this time.
    FailedBefore(Timestamp),
    /// The oldest completed flows, if there are more than this number.
    CompletedBeyond(u32),
    /// The oldest failures of each peer or user that has more than this number.
    FailuresBeyond(u32),
}

/// Selects records from the RPC audit log. The default filter matches all records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RpcAuditFilter {
    /// Matches only RPC calls recorded in the audit log at or after this time.
    pub from: Option<Timestamp>,
    /// Matches only RPC calls recorded in the audit log before this time.
    pub until: Option<Timestamp>,
    /// Matches only the audit records of RPC calls made by this user.
    pub username: Option<String>,
    /// Matches only the audit records of RPC calls that requested this action.
    pub action: Option<String>,
}

/// The audit record of an RPC call, written before the call was executed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcAuditRecord {
    /// The time at which the RPC call was written to the audit log, by the database's clock.
    pub recorded_at: Timestamp,
    /// The unique id of the audited RPC call.
    pub id: InvocationId,
    /// The user who made the RPC call.
    pub username: String,
    /// The name of the node interface through which the RPC call arrived.
    pub interface: String,
    /// The action that the user requested in the RPC call.
    pub action: String,
    /// The parameters of the RPC call, possibly truncated.
    pub parameters: String,
    /// Whether the user had permission for the call. The record does not show whether the call
    /// succeeded.
    pub allowed: bool,
}

impl Store {
    /// Returns up to `limit` RPC audit records that follow the time and id in `after`, oldest
    /// first. A page with fewer than `limit` (or [`MAX_ROWS`]) records is the last one.
    ///
    /// It waits for commits in progress, so that none adds an older record than the page's last.
    pub async fn rpc_audit(
        &self,
        filter: &RpcAuditFilter,
        after: Option<(Timestamp, InvocationId)>,
        limit: u32,
    ) -> Result<Vec<RpcAuditRecord>, Error> {
        let operation = "reading the RPC audit log";
        let end = self.replayed_until().await?.saturating_add(1);
        self.wait_for_commits().await?;
        let sql = "SELECT recorded_at, invocation_id, username, interface, action, parameters,
                       allowed FROM rpc_audit
                   WHERE (recorded_at, invocation_id) > ($1, $2) AND recorded_at >= $3
                       AND recorded_at < $4
                     AND ($5 IS NULL OR username = $5) AND ($6 IS NULL OR action = $6)
                   ORDER BY recorded_at, invocation_id LIMIT $7";
        let after = after.map_or((i64::MIN, Vec::new()), |(at, id)| (at.as_micros(), id.to_vec()));
        let parameters = values![
            after.0,
            after.1,
            filter.from.map_or(i64::MIN, Timestamp::as_micros),
            filter.until.map_or(end, |until| until.as_micros().min(end)),
            filter.username.clone(),
            filter.action.clone(),
            limit.min(MAX_ROWS),
        ];
        let rows = self.fetch_rows(operation, sql, parameters).await?;
        rows.iter().map(audit_record).collect()
    }

    /// Returns up to `limit` RPC audit records that precede the time and id in `before`, newest first.
    /// It omits the allowed calls of `omitted_actions`, whose names must be alphanumeric.
    pub async fn latest_rpc_audit(
        &self,
        filter: &RpcAuditFilter,
        omitted_actions: &[&'static str],
        before: Option<(Timestamp, InvocationId)>,
        limit: u32,
    ) -> Result<Vec<RpcAuditRecord>, Error> {
        let omitted = omitted_actions.join("', '");
        let sql = format!(
            "SELECT recorded_at, invocation_id, username, interface, action, parameters, allowed
             FROM rpc_audit
             WHERE (recorded_at, invocation_id) < ($1, $2) AND recorded_at >= $3 AND recorded_at < $4
                 AND ($5 IS NULL OR username = $5) AND ($6 IS NULL OR action = $6)
                 AND (allowed = 0 OR action NOT IN ('{omitted}'))
             ORDER BY recorded_at DESC, invocation_id DESC LIMIT $7"
        );
        let before =
            before.map_or((i64::MAX, Vec::new()), |(at, id)| (at.as_micros(), id.to_vec()));
        let parameters = values![
            before.0,
            before.1,
            filter.from.map_or(i64::MIN, Timestamp::as_micros),
            filter.until.map_or(i64::MAX, Timestamp::as_micros),
            filter.username.clone(),
            filter.action.clone(),
            limit.min(MAX_ROWS),
        ];
        let _permit = self.database().scan_permit().await?;
        let mut reader = self.reader().await?;
        let rows = reader.fetch_dynamic("reading the RPC audit log", sql, parameters).await?;
        rows.iter().map(audit_record).collect()
    }

    /// Returns the server's clock in microseconds. On a replica, which may be behind its clock, it
    /// returns the time of the last replayed commit, or 0 if there is none yet.
    async fn replayed_until(&self) -> Result<i64, Error> {
        let sql = match self.engine() {
            Engine::Postgres => {
                "SELECT LEAST({now}, CASE WHEN pg_is_in_recovery() THEN
                     CAST(EXTRACT(EPOCH FROM pg_last_xact_replay_timestamp()) * 1000000 AS BIGINT) END)"
            }
            Engine::Sqlite => "SELECT {now}",
        };
        let rows = self.fetch_rows("reading the database's clock", sql, values![]).await?;
        rows.first().map_or(Ok(0), |row| row.int(0))
    }

    /// Returns the current time by the database's clock.
    pub async fn now(&self) -> Result<Timestamp, Error> {
        let operation = "reading the database's clock";
        let sql = "SELECT {now}";
        let rows = self.fetch_rows(operation, sql, values![]).await?;
        let micros = rows.first().map_or(Ok(0), |row| row.int(0));
        Ok(Timestamp::from_micros(micros?))
    }

    /// Finds the oldest RPC audit records written before `before`, at most [`MAX_CLEANUP_ROWS`],
    /// and returns a request to delete them.
    pub async fn outdated_rpc_audit(&self, before: Timestamp) -> Result<Cleanup, Error> {
        let operation = "finding expired RPC audit records";
        let sql = "SELECT recorded_at, invocation_id FROM rpc_audit WHERE recorded_at < $1
                   ORDER BY recorded_at, invocation_id LIMIT $2";
        let parameters = values![before.as_micros(), MAX_CLEANUP_ROWS];
        let key = |row: &Row| Ok((row.timestamp(0)?, row.array(1, "RPC invocation id")?));
        let found = self.fetch_all(operation, sql, parameters, key).await?;
        Ok(Cleanup(Outdated::RpcAudit(found)))
    }

    /// Finds the oldest flows that finished before `before`, at most [`MAX_CLEANUP_ROWS`], and
    /// returns a request to delete them, which frees their client ids. It omits flows with an
    /// unknown outcome. Their rows are the only record of the transactions that a client must
    /// check.
    pub async fn outdated_flows(&self, before: Timestamp) -> Result<Cleanup, Error> {
        let operation = "finding expired flow results";
        let parameters = values![before.as_micros(), MAX_CLEANUP_ROWS];
        let found = self.fetch_all(operation, OUTDATED_FLOWS, parameters, |row| row.flow_id(0));
        Ok(Cleanup(Outdated::Flows(found.await?)))
    }

    /// Returns up to [`MAX_HISTORY_CLEANUPS`] requests to delete flows from the history. One search serves
    /// many commits, because it may have to sort all failures.
    pub async fn outdated_flow_history(
        &self,
        rule: OutdatedHistory,
    ) -> Result<Vec<Cleanup>, Error> {
        let (sql, bound) = match rule {
            OutdatedHistory::CompletedBefore(time) => (
                "SELECT flow_id FROM flow_history
                 WHERE status = 'COMPLETED' AND started_at < $1 AND finished_at < $1
                 ORDER BY started_at LIMIT $2",
                time.as_micros(),
            ),
            OutdatedHistory::FailedBefore(time) => (
                "SELECT flow_id FROM flow_history
                 WHERE status <> 'COMPLETED' AND started_at < $1 AND finished_at < $1
                 ORDER BY started_at LIMIT $2",
                time.as_micros(),
            ),
            OutdatedHistory::CompletedBeyond(count) => (
                "SELECT flow_id FROM flow_history WHERE status = 'COMPLETED'
                 ORDER BY started_at DESC LIMIT $2 OFFSET $1",
                count.into(),
            ),
            OutdatedHistory::FailuresBeyond(count) => (
                // Each attempt of a scheduled flow has an origin of its own. They share one limit.
                "SELECT flow_id FROM (
                     SELECT flow_id, ROW_NUMBER() OVER (
                         PARTITION BY CASE WHEN origin LIKE '_\"Scheduled\"%' THEN '' ELSE origin END
                         ORDER BY finished_at DESC) AS place
                     FROM flow_history WHERE status <> 'COMPLETED') failures
                 WHERE place > $1 ORDER BY place DESC LIMIT $2",
                count.into(),
            ),
        };
        let parameters = values![bound, MAX_CLEANUP_ROWS * MAX_HISTORY_CLEANUPS];
        let found =
            self.fetch_all("finding expired flow history", sql, parameters, |row| row.flow_id(0));
        let found = found.await?;
        let batches = found.chunks(MAX_CLEANUP_ROWS as usize);
        Ok(batches.map(|flows| Cleanup(Outdated::FlowHistory(flows.to_vec()))).collect())
    }

    /// Returns a request to delete the deduplication state of up to [`MAX_CLEANUP_ROWS`] epochs
    /// (incarnations) of peers' message streams whose last message was followed by one of another
    /// epoch before `before`.
    pub async fn outdated_epochs(&self, before: Timestamp) -> Result<Cleanup, Error> {
        let operation = "finding superseded epochs of peers' queues";
        let sql =
            "SELECT peer, partition_id, epoch FROM former_epochs WHERE ended_at < $1 LIMIT $2";
        let parameters = values![before.as_micros(), MAX_CLEANUP_ROWS];
        let key = |row: &Row| Ok((row.text(0)?, row.partition(1)?, row.epoch(2)?));
        let superseded = self.fetch_all(operation, sql, parameters, key).await?;
        Ok(Cleanup(Outdated::Epochs { superseded, before }))
    }
}

fn audit_record(row: &Row) -> Result<RpcAuditRecord, Error> {
    Ok(RpcAuditRecord {
        recorded_at: row.timestamp(0)?,
        id: row.array(1, "RPC invocation id")?,
        username: row.text(2)?,
        interface: row.text(3)?,
        action: row.text(4)?,
        parameters: row.text(5)?,
        allowed: row.int(6)? != 0,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sql::Connection;

    #[tokio::test]
    async fn expired_flows_are_found_by_index_without_sorting() {
        let mut connection = Connection::temporary().await.unwrap();
        connection.script(&crate::migrate::core_sql()).await.unwrap();
        let explain = format!("EXPLAIN QUERY PLAN {OUTDATED_FLOWS}");
        let plan = connection.fetch_dynamic("planning", explain, values![1_i64, 1_i64]);
        let plan = Vec::from_iter(plan.await.unwrap().iter().map(|row| row.text(3).unwrap()));
        let uses_index = |line: &str| line.starts_with("SEARCH flows USING INDEX flows_finished");
        assert!(matches!(&plan[..], [line] if uses_index(line)), "{plan:?}");
    }
}
