//! The samples from which the console draws the charts of the whole node.
//!
//! Each active instance saves its own, without a lease and outside the group commit, because nothing
//! depends on them. The instances align their intervals, so that a query can add them up.

use std::time::Duration;

use quorate_ledger::Timestamp;

use crate::Store;
use crate::error::{DriverError, Error, ErrorContext};
use crate::lease::begin;
use crate::options::Engine;
use crate::sql::{Row, Value, values};

/// The length of the interval of one sample. Intervals end at multiples of it.
pub const ACTIVITY_INTERVAL: Duration = Duration::from_secs(10);

/// How long samples are kept.
pub const ACTIVITY_RETENTION: Duration = Duration::from_secs(7 * 86_400);

/// How long a write waits for a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// The work of one instance in one interval, or the sum over several instances and intervals. Times
/// are in microseconds. The optional fields cannot be added up, so a sum has their highest values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Activity {
    /// The number of flows that completed.
    pub completed: u64,
    /// The number of flows that failed or were killed.
    pub failed: u64,
    /// The total duration of all those flows.
    pub flow_micros: u64,
    /// The number of requests that the node's notary signed.
    pub notarised: u64,
    /// The number of the notary's batches.
    pub batches: u64,
    /// Their total duration.
    pub batch_micros: u64,
    /// The number of database commits.
    pub commits: u64,
    /// Their total duration.
    pub commit_micros: u64,
    /// The number of unfinished flows at the end of the interval.
    pub unfinished: u64,
    /// The number of those that have waited for too long.
    pub stuck: u64,
    /// The number of those that are in the flow hospital.
    pub hospitalised: u64,
    /// The number of messages that peers have not acknowledged.
    pub outbound: u64,
    /// The number of requests in the notary's queue.
    pub notary_queued: u64,
    /// The 95th percentile of the flows' durations.
    pub p95_micros: Option<u64>,
    /// The duration of an empty query.
    pub round_trip_micros: Option<u64>,
    /// The size of the database.
    pub database_bytes: Option<u64>,
    /// How far the slowest replica is behind, if the database user may see that.
    pub lag_micros: Option<u64>,
}

impl Activity {
    fn values(&self) -> impl Iterator<Item = Value> {
        let sums = [
            self.completed,
            self.failed,
            self.flow_micros,
            self.notarised,
            self.batches,
            self.batch_micros,
            self.commits,
            self.commit_micros,
            self.unfinished,
            self.stuck,
            self.hospitalised,
            self.outbound,
            self.notary_queued,
        ];
        let maxima =
            [self.p95_micros, self.round_trip_micros, self.database_bytes, self.lag_micros];
        let all = sums.map(Some).into_iter().chain(maxima);
        all.map(|value| Value::Int(value.map(|it| it.try_into().unwrap_or(0))))
    }
}

/// The sum of the samples in one step of a chart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActivityStep {
    /// The end of the last interval that has a sample.
    pub ends_at: Timestamp,
    /// The number of intervals in which any instance has a sample.
    pub intervals: u64,
    /// The sum over all instances and those intervals.
    pub sum: Activity,
}

impl Store {
    /// Sets the fields of `sample` that describe the database. It needs no special privileges.
    pub async fn measure_database(&self, sample: &mut Activity) -> Result<(), Error> {
        let operation = "measuring the database";
        let mut reader = self.reader().await?;
        let started = tokio::time::Instant::now();
        reader.fetch_one(operation, "SELECT {now}", values![]).await?;
        sample.round_trip_micros = started.elapsed().as_micros().try_into().ok();
        let sql = match reader.engine() {
            // An idle replica has no lag. Without `pg_monitor`, its state is hidden.
            Engine::Postgres => {
                "SELECT pg_database_size(current_database()),
                     (SELECT CAST(MAX(COALESCE(EXTRACT(EPOCH FROM replay_lag), 0)) * 1000000 AS BIGINT)
                      FROM pg_stat_replication WHERE state IN ('streaming', 'catchup'))"
            }
            Engine::Sqlite => {
                "SELECT page_count * page_size, NULL FROM pragma_page_count(), pragma_page_size()"
            }
        };
        let row = reader.fetch_one(operation, sql, values![]).await?;
        let row = row.ok_or_else(DriverError::no_row).context(operation)?;
        sample.database_bytes = optional(&row, 0)?;
        sample.lag_micros = optional(&row, 1)?;
        Ok(())
    }

    /// Saves the samples of `instance`, each with the end of its interval, and deletes expired ones.
    /// It is idempotent, and writes nothing to a quarantined database.
    pub async fn save_activity(
        &self,
        instance: &str,
        samples: &[(Timestamp, Activity)],
    ) -> Result<(), Error> {
        let operation = "saving the node's activity";
        let mut connection = begin(self, LOCK_TIMEOUT).await?;
        if self.engine() == Engine::Postgres {
            // An earlier attempt may still be waiting for a synchronous standby, with the same rows.
            let limit = format!("SET LOCAL lock_timeout = {}", LOCK_TIMEOUT.as_millis());
            connection.script(&limit).await.context(operation)?;
        }
        for (ends_at, sample) in samples {
            let sql = "INSERT INTO activity_samples
                       SELECT $1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, $16,
                           $17, $18, $19
                       FROM database_state WHERE quarantine IS NULL ON CONFLICT DO NOTHING";
            let mut parameters = values![ends_at.as_micros(), instance];
            parameters.extend(sample.values());
            connection.execute(operation, sql, parameters).await?;
        }
        // The instance's own clock may be far ahead.
        let sql = "DELETE FROM activity_samples WHERE ends_at < {start} - $1
                       AND EXISTS (SELECT 1 FROM database_state WHERE quarantine IS NULL)";
        connection.execute(operation, sql, values![micros(ACTIVITY_RETENTION)]).await?;
        connection.commit().await.context(operation)?;
        connection.close().await;
        Ok(())
    }

    /// Returns the activity of all instances in the intervals that end after `from` and not after
    /// `until`, oldest first. The steps end at multiples of `step`. One without samples is omitted.
    pub async fn activity(
        &self,
        from: Timestamp,
        until: Timestamp,
        step: Duration,
    ) -> Result<Vec<ActivityStep>, Error> {
        let sql = "SELECT MAX(ends_at), COUNT(DISTINCT ends_at),
                CAST(SUM(completed) AS BIGINT), CAST(SUM(failed) AS BIGINT),
                CAST(SUM(flow_micros) AS BIGINT), CAST(SUM(notarised) AS BIGINT),
                CAST(SUM(batches) AS BIGINT), CAST(SUM(batch_micros) AS BIGINT),
                CAST(SUM(commits) AS BIGINT), CAST(SUM(commit_micros) AS BIGINT),
                CAST(SUM(unfinished) AS BIGINT), CAST(SUM(stuck) AS BIGINT),
                CAST(SUM(hospitalised) AS BIGINT), CAST(SUM(outbound) AS BIGINT),
                CAST(SUM(notary_queued) AS BIGINT),
                MAX(p95_micros), MAX(round_trip_micros), MAX(database_bytes), MAX(lag_micros)
            FROM activity_samples WHERE ends_at > $1 AND ends_at <= $2
            GROUP BY (ends_at - 1) / $3 ORDER BY 1";
        let step = micros(step.max(ACTIVITY_INTERVAL));
        let parameters = values![from.as_micros(), until.as_micros(), step];
        self.fetch_all("reading the node's activity", sql, parameters, decode).await
    }
}

fn micros(duration: Duration) -> i64 {
    duration.as_micros().try_into().unwrap_or(i64::MAX)
}

fn optional(row: &Row, column: usize) -> Result<Option<u64>, Error> {
    Ok(row.opt_int(column)?.and_then(|value| value.try_into().ok()))
}

fn decode(row: &Row) -> Result<ActivityStep, Error> {
    Ok(ActivityStep {
        ends_at: row.timestamp(0)?,
        intervals: row.count(1)?,
        sum: Activity {
            completed: row.count(2)?,
            failed: row.count(3)?,
            flow_micros: row.count(4)?,
            notarised: row.count(5)?,
            batches: row.count(6)?,
            batch_micros: row.count(7)?,
            commits: row.count(8)?,
            commit_micros: row.count(9)?,
            unfinished: row.count(10)?,
            stuck: row.count(11)?,
            hospitalised: row.count(12)?,
            outbound: row.count(13)?,
            notary_queued: row.count(14)?,
            p95_micros: optional(row, 15)?,
            round_trip_micros: optional(row, 16)?,
            database_bytes: optional(row, 17)?,
            lag_micros: optional(row, 18)?,
        },
    })
}
