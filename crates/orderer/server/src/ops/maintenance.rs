//! Maintenance metrics, which give operators early warning of certificate expiry and WAL growth.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_consensus::Wal;
use quorate_identity::UnixTime;
use quorate_runtime::{Clock, Tasks};

use crate::metrics::MaintenanceMetrics;

/// The interval at which the WAL size metrics are updated.
const WAL_METRICS_INTERVAL: Duration = Duration::from_secs(5);

/// Exports the expiry time of the certificates. If several certificates have the same role, exports
/// the earliest time.
pub(crate) fn set_certificate_metrics(
    certificates: &[(&'static str, UnixTime)],
    metrics: &MaintenanceMetrics,
) {
    let mut earliest: BTreeMap<&str, i64> = BTreeMap::new();
    for (role, UnixTime(expiry)) in certificates {
        let current = earliest.entry(role).or_insert(*expiry);
        *current = (*current).min(*expiry);
    }
    for (role, expiry) in earliest {
        metrics.certificate_expiration.with([role]).set(expiry);
    }
}

/// Spawns a task that periodically exports the WAL's disk usage until `tasks` shut down.
pub(crate) fn spawn_wal_metrics(
    log: &Wal,
    metrics: &MaintenanceMetrics,
    clock: &Clock,
    tasks: &Tasks,
) {
    let log = log.clone();
    let metrics = metrics.clone();
    let clock = clock.clone();
    let shutdown = tasks.shutdown().clone();
    let to_gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    tasks.spawn("WAL size metrics", async move {
        loop {
            let usage = log.usage();
            metrics.wal_bytes.set(to_gauge(usage.bytes));
            metrics.wal_needed_bytes.set(to_gauge(usage.live_bytes));
            tokio::select! {
                () = shutdown.requested() => return,
                () = clock.sleep(WAL_METRICS_INTERVAL) => {}
            }
        }
    });
}
