//! The Prometheus metrics of maintenance windows.

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge};
use quorate_runtime::Metrics;
use quorate_runtime::metrics::DURATION_BUCKETS;

pub struct MaintenanceMetrics {
    pub(crate) windows: IntCounter,
    pub(crate) overruns: IntCounter,
    pub(crate) missed: IntCounter,
    pub running: IntGauge,
    pub duration: Histogram,
    removed: IntCounterVec,
    failures: IntCounterVec,
}

impl MaintenanceMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        const TASK: &[&str] = &["task"];
        Self {
            windows: metrics
                .counter("quorate_maintenance_windows_total", "Maintenance windows that were run."),
            overruns: metrics.counter(
                "quorate_maintenance_overruns_total",
                "Maintenance windows that took longer than maintenanceMode.duration.",
            ),
            missed: metrics.counter(
                "quorate_maintenance_missed_total",
                "Maintenance windows skipped because an earlier one was still running or \
                 their start time had passed.",
            ),
            running: metrics
                .gauge("quorate_maintenance_running", "1 while a maintenance window runs."),
            duration: metrics.histogram(
                "quorate_maintenance_duration_seconds",
                "Duration of maintenance windows.",
                DURATION_BUCKETS,
            ),
            removed: metrics.counter_family(
                "quorate_maintenance_removed_rows_total",
                "Expired rows deleted, by maintenance task.",
                TASK,
            ),
            failures: metrics.counter_family(
                "quorate_maintenance_failures_total",
                "Maintenance tasks that failed.",
                TASK,
            ),
        }
    }

    pub(crate) fn removed(&self, task: &str, rows: u64) {
        self.removed.with_label_values(&[task]).inc_by(rows);
    }

    pub(crate) fn record_failure(&self, task: &str) {
        self.failures.with_label_values(&[task]).inc();
    }
}
