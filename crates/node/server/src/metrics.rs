//! The node's Prometheus metrics. Their names mirror Corda's.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::{
    Histogram, HistogramTimer, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
};
use quorate_flow::FlowStatus;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::DURATION_BUCKETS;

/// Converts a count to the value of a Prometheus gauge, saturating at the maximum.
pub(crate) fn gauge_value(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Resets the gauges that only an active instance updates, after its services have stopped. A
/// standby would otherwise report their last values forever.
pub(crate) fn reset_active_gauges(metrics: &Metrics) {
    const PREFIXES: [&str; 6] = [
        "quorate_flows",
        "quorate_maintenance_",
        "quorate_notary_",
        "quorate_p2p_",
        "quorate_partitions_",
        "quorate_transactions_",
    ];
    metrics.reset_gauges(|name| {
        // An `InboundGuard` that is dropped later would make its gauge negative.
        name != INBOUND_QUEUE_LENGTH && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
    });
}

/// Resets the gauges of the jobs that run on only one instance, after they have moved to another.
pub(crate) fn reset_singleton_gauges(metrics: &Metrics) {
    const PREFIXES: [&str; 4] = [
        "quorate_maintenance_",
        "quorate_notary_check_",
        "quorate_scheduled_",
        "quorate_transactions_in_flight_overdue",
    ];
    metrics.reset_gauges(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
}

const INBOUND_QUEUE_LENGTH: &str = "quorate_p2p_inbound_queue_length";

/// The state of the polling of the network map service.
pub(crate) struct MapMetrics {
    pub(crate) last_success: IntGauge,
    pub(crate) expiry: IntGauge,
    pub(crate) listed: IntGauge,
    pub(crate) outdated: IntGauge,
    pub(crate) unavailable: IntCounter,
    pub(crate) refused: IntCounter,
}

impl MapMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        let failures = metrics.counter_family(
            "quorate_network_map_poll_failures_total",
            "Polls that returned no network map, or one that the node refused.",
            &["reason"],
        );
        Self {
            last_success: metrics.gauge(
                "quorate_network_map_last_success_timestamp",
                "Unix time of the last poll that returned a valid network map, or 0.",
            ),
            expiry: metrics.gauge(
                "quorate_network_map_expiration_timestamp",
                "Unix time at which the network map in use expires.",
            ),
            listed: metrics
                .gauge("quorate_network_map_listed", "1 if the network map lists this node."),
            outdated: metrics.gauge(
                "quorate_network_parameters_outdated",
                "1 if the network uses parameters that this node's operator has not accepted.",
            ),
            unavailable: failures.with_label_values(&["unavailable"]),
            refused: failures.with_label_values(&["refused"]),
        }
    }
}

/// The gauges of how long flows have been waiting.
pub(crate) struct FlowMonitorMetrics {
    pub(crate) heartbeat: IntGauge,
    pub(crate) suspended: IntGauge,
    pub(crate) runnable: IntGauge,
    pub(crate) stuck: IntGauge,
}

impl FlowMonitorMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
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

pub(crate) struct FlowMetrics {
    pub(crate) started: IntCounter,
    pub(crate) hospitalised: IntCounter,
    pub(crate) checkpoints: IntCounter,
    pub(crate) start: Histogram,
    finished: IntCounter,
    pub(crate) success: IntCounter,
    pub(crate) error: IntCounter,
    pub(crate) duration: HistogramVec,
    requests: HistogramVec,
    queue: IntGauge,
    pub(crate) in_flight: IntGauge,
    held: IntGauge,
    pub(crate) selecting: IntGauge,
    by_status: IntGaugeVec,
}

impl FlowMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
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

/// Registers the gauge of transactions that have been in flight (not finalised) for too long.
pub(crate) fn overdue_transactions_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_transactions_in_flight_overdue",
        "Transactions in flight for more than ten minutes, whose notarisation outcome is unknown.",
    )
}

/// Registers the gauge of the scheduler's backlog.
pub(crate) fn scheduling_delay_gauge(metrics: &Metrics) -> IntGauge {
    metrics.gauge(
        "quorate_scheduled_flow_delay_seconds",
        "How long the earliest scheduled flow that has not started has been due, or 0 if none is.",
    )
}

/// The results of notary health checks.
pub(crate) struct NotaryCheckMetrics {
    healthy: IntGaugeVec,
    millis: IntGaugeVec,
}

impl NotaryCheckMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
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

/// The metrics of P2P messages and queues.
pub(crate) struct RouterMetrics {
    pub(crate) received: IntCounter,
    pub(crate) gaps: IntCounterVec,
    pub(crate) receive: Histogram,
    pub(crate) send: Histogram,
    inbound: IntGauge,
    pub(crate) outbound_total: IntGauge,
    length: IntGaugeVec,
    age: IntGaugeVec,
    connected: IntGaugeVec,
    bridges: IntGauge,
}

impl RouterMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        const PEER: &[&str] = &["peer"];
        Self {
            received: metrics.counter(
                "quorate_p2p_received_total",
                "Messages received from peers, including duplicates.",
            ),
            gaps: metrics.counter_family(
                "quorate_p2p_sequence_gaps_total",
                "Message batches that were rejected because earlier messages are missing.",
                PEER,
            ),
            receive: metrics.histogram(
                "quorate_p2p_receive_seconds",
                "Time from the arrival of a message batch until it is durable.",
                DURATION_BUCKETS,
            ),
            send: metrics.histogram(
                "quorate_p2p_send_seconds",
                "Time from queueing a message until the peer acknowledges it. Messages that \
                 were queued only in the database are not measured.",
                DURATION_BUCKETS,
            ),
            inbound: metrics.gauge(
                INBOUND_QUEUE_LENGTH,
                "Received messages that are not yet durable and acknowledged.",
            ),
            outbound_total: metrics.gauge(
                "quorate_p2p_send_queue_size",
                "Unacknowledged outbound messages, for all peers together.",
            ),
            length: metrics.gauge_family(
                "quorate_p2p_outbound_queue_length",
                "Outbound messages that the peer has not acknowledged yet.",
                PEER,
            ),
            age: metrics.gauge_family(
                "quorate_p2p_outbound_first_message_age_seconds",
                "Whole seconds for which the peer has acknowledged nothing while messages \
                 are queued for it.",
                PEER,
            ),
            connected: metrics.gauge_family(
                "quorate_p2p_outbound_connected",
                "1 if there is an outbound connection to the peer, otherwise 0.",
                PEER,
            ),
            bridges: metrics.gauge(
                "quorate_p2p_bridges",
                "Connected firewall bridges. Always 0 if the node has no firewall.",
            ),
        }
    }

    /// Adds `count` messages to the inbound queue gauge until the returned guard is dropped.
    pub(crate) fn inbound(&self, count: usize) -> InboundGuard {
        let count = gauge_value(count);
        self.inbound.add(count);
        InboundGuard { count, gauge: self.inbound.clone() }
    }

    pub(crate) fn outbound_total(&self, count: u64) {
        self.outbound_total.set(gauge_value(count));
    }

    pub(crate) fn bridges(&self, count: usize) {
        self.bridges.set(gauge_value(count));
    }

    pub(crate) fn set_peer_queue(
        &self,
        peer: &str,
        length: u64,
        age: Option<Duration>,
        connected: bool,
    ) {
        let labels = &[peer];
        self.length.with_label_values(labels).set(gauge_value(length));
        let age = age.map_or(0, |age| age.as_secs());
        self.age.with_label_values(labels).set(gauge_value(age));
        self.connected.with_label_values(labels).set(i64::from(connected));
    }

    /// Removes the series of a queue that another instance now sends.
    pub(crate) fn remove_peer_queue(&self, peer: &str) {
        for gauges in [&self.length, &self.age, &self.connected] {
            // The series does not exist until the queue has been reported once.
            let _ = gauges.remove_label_values(&[peer]);
        }
    }
}

/// A guard that counts received messages while they are being processed. It also corrects the gauge
/// if the peer disconnects and processing is cancelled.
pub(crate) struct InboundGuard {
    count: i64,
    gauge: IntGauge,
}

impl Drop for InboundGuard {
    fn drop(&mut self) {
        self.gauge.sub(self.count);
    }
}

pub(crate) struct MaintenanceMetrics {
    pub(crate) windows: IntCounter,
    pub(crate) overruns: IntCounter,
    pub(crate) missed: IntCounter,
    pub(crate) running: IntGauge,
    pub(crate) duration: Histogram,
    removed: IntCounterVec,
    failures: IntCounterVec,
}

impl MaintenanceMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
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

/// The metrics of a node instance's role (active or standby) and its lease.
pub(crate) struct RoleMetrics {
    active: IntGauge,
    generation: IntGauge,
    terms: IntCounter,
    pub(crate) revocations: IntCounter,
}

impl RoleMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            active: metrics.gauge(
                "quorate_node_active",
                "1 while this instance is active, 0 while it is a standby, starting or \
                 stopping.",
            ),
            generation: metrics.gauge(
                "quorate_lease_generation",
                "The last lease generation that this instance held.",
            ),
            terms: metrics.counter(
                "quorate_lease_terms_total",
                "Number of times this process has become active.",
            ),
            revocations: metrics.counter(
                "quorate_lease_revocations_total",
                "Expired leases of other hot-hot instances that this instance has revoked.",
            ),
        }
    }

    pub(crate) fn active(&self, generation: u64) {
        self.active.set(1);
        self.generation.set(gauge_value(generation));
        self.terms.inc();
    }

    pub(crate) fn set_inactive(&self) {
        self.active.set(0);
    }
}

/// The partitions that this instance owns, and how they move.
pub(crate) struct PartitionMetrics {
    owned: IntGauge,
    adopted: IntCounter,
    released: IntCounter,
    pub(crate) adoption: Histogram,
}

impl PartitionMetrics {
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            owned: metrics.gauge(
                "quorate_partitions_owned",
                "Partitions that this instance serves, out of 64.",
            ),
            adopted: metrics.counter(
                "quorate_partitions_adopted_total",
                "Partitions that this instance has adopted.",
            ),
            released: metrics.counter(
                "quorate_partitions_released_total",
                "Partitions that this instance has released to others while it was active.",
            ),
            adoption: metrics.histogram(
                "quorate_partitions_adoption_seconds",
                "Time to restore the flows and messages of a set of partitions.",
                DURATION_BUCKETS,
            ),
        }
    }

    pub(crate) fn adopted(&self, count: usize, owned: usize) {
        self.adopted.inc_by(count as u64);
        self.owned.set(gauge_value(owned));
    }

    pub(crate) fn released(&self, count: usize, owned: usize) {
        self.released.inc_by(count as u64);
        self.owned.set(gauge_value(owned));
    }
}
