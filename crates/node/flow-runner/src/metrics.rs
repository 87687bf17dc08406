//! The Prometheus metrics of flows and notary health checks. Their names mirror Corda's.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::{Histogram, HistogramTimer, HistogramVec, IntCounter, IntGauge, IntGaugeVec};
use quorate_flow::FlowStatus;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::{DURATION_BUCKETS, gauge_value};

/// The gauges of how long flows have been waiting.
pub struct FlowMonitorMetrics {
    pub(crate) heartbeat: IntGauge,
    pub(crate) suspended: IntGauge,
    pub(crate) runnable: IntGauge,
    pub stuck: IntGauge,
}

impl FlowMonitorMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            heartbeat: metrics.gauge(
                "quorate_flows_heartbeat_latency_milliseconds",
                "Time that the flow state machine took to respond to the latest periodic probe.",
            ),
            suspended: metrics.gauge(
                "quorate_flows_suspended_duration_max_seconds",
                "Longest time for which a flow has been waiting for a message or a timer.",
            ),
            runnable: metrics.gauge(
                "quorate_flows_time_in_queue_oldest_seconds",
                "Longest time for which a runnable flow has been waiting for this node.",
            ),
            stuck: metrics.gauge(
                "quorate_flows_stuck",
                "Flows that have waited for flowMonitorSuspensionLoggingThresholdMillis or more.",
            ),
        }
    }
}

pub struct FlowMetrics {
    pub(crate) started: IntCounter,
    pub(crate) hospitalised: IntCounter,
    pub(crate) checkpoints: IntCounter,
    pub start: Histogram,
    finished: IntCounter,
    pub success: IntCounter,
    pub error: IntCounter,
    pub duration: HistogramVec,
    requests: HistogramVec,
    queue: IntGauge,
    pub in_flight: IntGauge,
    held: IntGauge,
    pub(crate) selecting: IntGauge,
    by_status: IntGaugeVec,
}

impl FlowMetrics {
    /// Returns the number of this instance's flows that have `status`.
    pub fn count(&self, status: FlowStatus) -> u64 {
        self.by_status.with_label_values(&[status.name()]).get().unsigned_abs()
    }

    pub fn new(metrics: &Metrics) -> Self {
        Self {
            started: metrics.counter("quorate_flows_started_total", "Flows started by clients."),
            hospitalised: metrics
                .counter("quorate_flows_hospitalised_total", "Admissions to the flow hospital."),
            checkpoints: metrics.counter(
                "quorate_flows_checkpoints_total",
                "Flow steps committed to the database.",
            ),
            start: metrics.histogram(
                "quorate_flows_start_seconds",
                "Time from a client's request to the durable start of its flow.",
                DURATION_BUCKETS,
            ),
            finished: metrics.counter("quorate_flows_finished_total", "Flows that have finished."),
            success: metrics
                .counter("quorate_flows_success_total", "Flows that have finished successfully."),
            error: metrics
                .counter("quorate_flows_error_total", "Flows that have failed or were killed."),
            duration: metrics.histogram_family(
                "quorate_flows_duration_seconds",
                "Time from the start of a flow until it finishes.",
                DURATION_BUCKETS,
                &["class", "outcome"],
            ),
            requests: metrics.histogram_family(
                "quorate_flows_request_seconds",
                "Time the node took to handle requests from flows, by request type.",
                DURATION_BUCKETS,
                &["request"],
            ),
            queue: metrics.gauge(
                "quorate_flows_queue_length",
                "Messages and other events queued for the flow state machine.",
            ),
            in_flight: metrics.gauge("quorate_flows_in_flight", "Flows that have not finished."),
            selecting: metrics.gauge(
                "quorate_flows_waiting_for_states",
                "Flows whose coin selection waits for a search or for soft-locked states.",
            ),
            held: metrics.gauge(
                "quorate_flows_held_messages",
                "Messages held back because no new flow may start at the moment.",
            ),
            by_status: metrics.gauge_family(
                "quorate_flows",
                "Flows that have not finished, by status.",
                &["status"],
            ),
        }
    }

    /// Records a finished flow. `class` is a registered flow class, so the label's cardinality is
    /// low.
    pub(crate) fn record_finished(&self, class: &str, success: bool, elapsed: Duration) {
        self.finished.inc();
        let outcome = if success {
            self.success.inc();
            "success"
        } else {
            self.error.inc();
            "failure"
        };
        self.duration.with_label_values(&[class, outcome]).observe(elapsed.as_secs_f64());
    }

    /// Starts timing a request from a flow. The duration is recorded when the timer is dropped.
    pub(crate) fn start_request_timer(&self, kind: &str) -> HistogramTimer {
        self.requests.with_label_values(&[kind]).start_timer()
    }

    pub(crate) fn set_flow_counts(
        &self,
        counts: &BTreeMap<FlowStatus, usize>,
        held: usize,
        waiting: usize,
    ) {
        self.queue.set(waiting as i64);
        self.in_flight.set(counts.values().sum::<usize>() as i64);
        self.held.set(held as i64);
        let statuses = FlowStatus::ALL.into_iter();
        for status in statuses.filter(|status| !status.is_terminal()) {
            let count = counts.get(&status).copied().unwrap_or(0);
            self.by_status.with_label_values(&[status.name()]).set(count as i64);
        }
    }
}

/// Registers the gauge of informed parties that do not accept their deliveries.
pub fn failing_deliveries_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_deliveries_failing_parties",
        "Informed parties that are still owed transactions after a failed attempt to deliver.",
    )
}

/// Registers the gauge of notaries that do not store this node's deposits.
pub fn failing_deposits_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_deposits_failing_notaries",
        "Notaries of which no worker stored this instance's last deposit.",
    )
}

/// Registers the gauge of how much of its quota for deposits the node has used.
pub fn deposit_quota_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_deposits_quota_percent",
        "The highest use of this node's quota for deposits at any notary worker.",
    )
}

/// Registers the gauge of transactions that have been in flight (not finalised) for too long.
pub fn overdue_transactions_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_transactions_in_flight_overdue",
        "Transactions in flight for more than ten minutes, whose notarisation outcome is unknown.",
    )
}

/// Registers the gauge of the scheduler's backlog.
pub fn scheduling_delay_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_scheduled_flow_delay_seconds",
        "How long the earliest scheduled flow that has not started has been due, or 0 if none is.",
    )
}

/// The results of notary health checks.
pub struct NotaryCheckMetrics {
    healthy: IntGaugeVec,
    millis: IntGaugeVec,
}

impl NotaryCheckMetrics {
    pub fn new(metrics: &Metrics) -> Self {
        const TARGET: &[&str] = &["notary", "node"];
        Self {
            healthy: metrics.gauge_family(
                "quorate_notary_check_healthy",
                "1 if the notary worker returned a signature in its last health check, \
                 otherwise 0.",
                TARGET,
            ),
            millis: metrics.gauge_family(
                "quorate_notary_check_milliseconds",
                "Duration of the notary worker's last successful health check.",
                TARGET,
            ),
        }
    }

    /// Records a notary health check. `millis` is its duration, or `None` if the worker returned no
    /// signature.
    pub(crate) fn record_check(&self, notary: &str, node: &str, millis: Option<u64>) {
        let target = [notary, node];
        self.healthy.with_label_values(&target).set(i64::from(millis.is_some()));
        if let Some(millis) = millis {
            self.millis.with_label_values(&target).set(gauge_value(millis));
        }
    }
}
