//! Extracts a node's commit statistics and an orderer's WAL sync count from the `/metrics` page.

use std::collections::BTreeMap;

/// The values of all unlabelled metrics of one process at one point in time.
#[derive(Debug, Default)]
pub(super) struct MetricsSnapshot(BTreeMap<String, f64>);

/// Names of a node's histograms of how many units of work (atomic writes) share one database
/// transaction, and of how long the transaction takes.
const COMMIT_UNITS: &str = "quorate_database_commit_units";
const COMMIT_SECONDS: &str = "quorate_database_commit_seconds";
/// Name of the counter of commits that were repeated because of another writer.
const CONFLICTS: &str = "quorate_database_commit_conflicts_total";

/// Name of the metric that counts an orderer's WAL fsyncs.
const WAL_FSYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";

/// Totals for the database transactions committed between two metrics snapshots.
#[derive(Debug, Clone, Copy)]
pub(super) struct CommitStats {
    pub(super) count: f64,
    /// The total number of units of work (atomic writes) in the database transactions.
    pub(super) units: f64,
    /// Total duration of the database transactions, in seconds.
    pub(super) seconds: f64,
    /// The number of attempts that another writer has made fail.
    pub(super) conflicts: f64,
}

impl MetricsSnapshot {
    /// Parses the Prometheus text format, skipping comments, labelled metrics and malformed lines.
    pub(super) fn parse(text: &str) -> Self {
        let values = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.contains('{'))
            .filter_map(|line| {
                let (name, value) = line.split_once(' ')?;
                Some((name.to_owned(), value.trim().parse().ok()?))
            });
        Self(values.collect())
    }

    fn value(&self, name: &str) -> f64 {
        self.0.get(name).copied().unwrap_or_default()
    }

    /// Returns the number of WAL fsyncs since the orderer started.
    pub(super) fn wal_fsyncs(&self) -> f64 {
        self.value(WAL_FSYNCS)
    }

    /// Returns the totals for the database transactions committed since the snapshot `before`.
    pub(super) fn commits_since(&self, before: &Self) -> CommitStats {
        let delta = |name: &str| self.value(name) - before.value(name);
        CommitStats {
            count: delta(&format!("{COMMIT_UNITS}_count")),
            units: delta(&format!("{COMMIT_UNITS}_sum")),
            seconds: delta(&format!("{COMMIT_SECONDS}_sum")),
            conflicts: delta(CONFLICTS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_stats_are_difference_of_snapshots() {
        let text = |count, units, seconds| {
            format!(
                "# HELP quorate_database_commit_units Units\n\
                 quorate_database_commit_units_bucket{{le=\"1\"}} 7\n\
                 quorate_database_commit_units_sum {units}\n\
                 quorate_database_commit_units_count {count}\n\
                 quorate_database_commit_seconds_sum {seconds}\n\
                 not a metric\n"
            )
        };
        let before = MetricsSnapshot::parse(&text(10, 40, 0.5));
        let after = MetricsSnapshot::parse(&text(15, 100, 1.25));
        let commits = after.commits_since(&before);
        assert_eq!(commits.count, 5.0);
        assert_eq!(commits.units, 60.0);
        assert_eq!(commits.seconds, 0.75);
        assert_eq!(after.commits_since(&MetricsSnapshot::parse("")).count, 15.0);
    }
}
