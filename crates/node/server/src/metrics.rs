//! The metrics of flows and messages, under names that mirror Corda's.

use std::collections::BTreeMap;
use std::time::Duration;

use prometheus::{
    Histogram, HistogramTimer, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
};
use quorate_flow::FlowStatus;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::DURATION_BUCKETS;

/// What is measured about flows.
#[derive(Clone)]
pub(crate) struct FlowMetrics {
    pub(crate) started: IntCounter,
    pub(crate) hospitalised: IntCounter,
    pub(crate) checkpoints: IntCounter,
    pub(crate) start: Histogram,
    finished: IntCounter,
    success: IntCounter,
    error: IntCounter,
    duration: HistogramVec,
    requests: HistogramVec,
    queue: IntGauge,
    in_flight: IntGauge,
    held: IntGauge,
    by_status: IntGaugeVec,
}

impl FlowMetrics {
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            started: metrics.counter(
                "quorate_flows_started_total",
                "Flows that clients have started.",
            ),
            hospitalised: metrics.counter(
                "quorate_flows_hospitalised_total",
                "Admissions of flows to the hospital.",
            ),
            checkpoints: metrics.counter(
                "quorate_flows_checkpoints_total",
                "Steps of flows that were made durable.",
            ),
            start: metrics.histogram(
                "quorate_flows_start_seconds",
                "Time from a client's request to the durable start of its flow.",
                DURATION_BUCKETS,
            ),
            finished: metrics.counter("quorate_flows_finished_total", "Flows that have ended."),
            success: metrics.counter(
                "quorate_flows_success_total",
                "Flows that have ended with a result.",
            ),
            error: metrics.counter(
                "quorate_flows_error_total",
                "Flows that have ended with an error, or were killed.",
            ),
            duration: metrics.histogram_family(
                "quorate_flows_duration_seconds",
                "Time from a flow's start to its end.",
                DURATION_BUCKETS,
                &["class", "outcome"],
            ),
            requests: metrics.histogram_family(
                "quorate_flows_request_seconds",
                "How long the node took to answer what flows ask for, by kind.",
                DURATION_BUCKETS,
                &["request"],
            ),
            queue: metrics.gauge(
                "quorate_flows_queue_length",
                "Messages and other events that wait for the flow machine.",
            ),
            in_flight: metrics.gauge("quorate_flows_in_flight", "Flows that have not ended."),
            held: metrics.gauge(
                "quorate_flows_held_messages",
                "Messages that wait because no flow may start now.",
            ),
            by_status: metrics.gauge_family(
                "quorate_flows",
                "Flows that have not ended, by status.",
                &["status"],
            ),
        }
    }

    /// `class` is one that the node has a flow for, so there are not many.
    pub(crate) fn ended(&self, class: &str, success: bool, took: Duration) {
        self.finished.inc();
        let outcome = if success {
            self.success.inc();
            "success"
        } else {
            self.error.inc();
            "failure"
        };
        self.duration
            .with_label_values(&[class, outcome])
            .observe(took.as_secs_f64());
    }

    /// Measures until it is dropped.
    pub(crate) fn request(&self, kind: &str) -> HistogramTimer {
        self.requests.with_label_values(&[kind]).start_timer()
    }

    pub(crate) fn census(&self, census: &BTreeMap<FlowStatus, usize>, held: usize, waiting: usize) {
        self.queue.set(waiting as i64);
        self.in_flight.set(census.values().sum::<usize>() as i64);
        self.held.set(held as i64);
        for status in FlowStatus::ALL.into_iter().filter(|status| !status.ended()) {
            let count = census.get(&status).copied().unwrap_or(0);
            self.by_status
                .with_label_values(&[status.name()])
                .set(count as i64);
        }
    }
}

/// What is known of transactions that are in flight for too long.
#[derive(Clone)]
pub(crate) struct InFlightMetrics {
    pub(crate) overdue: IntGauge,
}

impl InFlightMetrics {
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            overdue: metrics.gauge(
                "quorate_transactions_in_flight_overdue",
                "Transactions that have been in flight for more than ten minutes: it is not known whether they were notarised.",
            ),
        }
    }
}

/// What checks of notaries have found.
#[derive(Clone)]
pub(crate) struct NotaryCheckMetrics {
    healthy: IntGaugeVec,
    millis: IntGaugeVec,
}

impl NotaryCheckMetrics {
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        const TARGET: &[&str] = &["notary", "node"];
        Self {
            healthy: metrics.gauge_family(
                "quorate_notary_check_healthy",
                "Whether a node of a notary has signed when it was checked last: 1 or 0.",
                TARGET,
            ),
            millis: metrics.gauge_family(
                "quorate_notary_check_milliseconds",
                "How long it took the last time that it signed.",
                TARGET,
            ),
        }
    }

    /// `millis` is how long it took; `None` if there was no signature.
    pub(crate) fn checked(&self, notary: &str, node: &str, millis: Option<u64>) {
        let target = [notary, node];
        self.healthy
            .with_label_values(&target)
            .set(i64::from(millis.is_some()));
        if let Some(millis) = millis {
            let millis = i64::try_from(millis).unwrap_or(i64::MAX);
            self.millis.with_label_values(&target).set(millis);
        }
    }
}

/// What is measured about messages.
#[derive(Clone)]
pub(crate) struct PostMetrics {
    pub(crate) received: IntCounter,
    pub(crate) receive: Histogram,
    pub(crate) send: Histogram,
    arriving: IntGauge,
    waiting: IntGauge,
    length: IntGaugeVec,
    age: IntGaugeVec,
    connected: IntGaugeVec,
    bridges: IntGauge,
}

impl PostMetrics {
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        const PEER: &[&str] = &["peer"];
        Self {
            received: metrics.counter(
                "quorate_p2p_received_total",
                "Messages that peers have sent, repetitions included.",
            ),
            receive: metrics.histogram(
                "quorate_p2p_receive_seconds",
                "Time from the arrival of messages to their being durable in the inbox.",
                DURATION_BUCKETS,
            ),
            send: metrics.histogram(
                "quorate_p2p_send_seconds",
                "Time from a message's being queued until the peer has accepted it; those that waited in the database only are not \
                 measured.",
                DURATION_BUCKETS,
            ),
            arriving: metrics.gauge(
                "quorate_p2p_inbound_queue_length",
                "Messages that have arrived and are not taken yet: by the inbox, and then by those who read them.",
            ),
            waiting: metrics.gauge(
                "quorate_p2p_send_queue_size",
                "Messages that have not been accepted yet, of all peers together.",
            ),
            length: metrics.gauge_family(
                "quorate_p2p_outbound_queue_length",
                "Messages that a peer has not accepted yet.",
                PEER,
            ),
            age: metrics.gauge_family(
                "quorate_p2p_outbound_first_message_age_seconds",
                "For how long a peer has accepted nothing although messages wait, in whole seconds.",
                PEER,
            ),
            connected: metrics.gauge_family(
                "quorate_p2p_outbound_connected",
                "Whether there is a connection to a peer for sending.",
                PEER,
            ),
            bridges: metrics.gauge(
                "quorate_p2p_bridges",
                "Bridges of the node's firewall that are connected; 0 without a firewall.",
            ),
        }
    }

    /// Counts messages that have arrived, until what is returned is dropped.
    pub(crate) fn arriving(&self, count: usize) -> Arriving {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        self.arriving.add(count);
        Arriving {
            count,
            gauge: self.arriving.clone(),
        }
    }

    pub(crate) fn waiting(&self, count: u64) {
        self.waiting.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn bridges(&self, count: usize) {
        self.bridges.set(i64::try_from(count).unwrap_or(i64::MAX));
    }

    pub(crate) fn queue(&self, peer: &str, length: u64, age: Option<Duration>, connected: bool) {
        let labels = &[peer];
        let clamp = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        self.length.with_label_values(labels).set(clamp(length));
        let age = age.map_or(0, |age| age.as_secs());
        self.age.with_label_values(labels).set(clamp(age));
        self.connected
            .with_label_values(labels)
            .set(i64::from(connected));
    }
}

/// Messages that are being taken. Whoever brought them may be gone before they are, and the taking is broken off then.
pub(crate) struct Arriving {
    count: i64,
    gauge: IntGauge,
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.gauge.sub(self.count);
    }
}

/// What is measured about maintenance.
#[derive(Clone)]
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
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        const TASK: &[&str] = &["task"];
        Self {
            windows: metrics.counter(
                "quorate_maintenance_windows_total",
                "Maintenance windows that were run.",
            ),
            overruns: metrics.counter(
                "quorate_maintenance_overruns_total",
                "Windows that took longer than maintenanceMode.duration.",
            ),
            missed: metrics.counter(
                "quorate_maintenance_missed_total",
                "Windows that were not run, because an earlier one had not finished or the time had passed.",
            ),
            running: metrics.gauge(
                "quorate_maintenance_running",
                "1 while a maintenance window runs.",
            ),
            duration: metrics.histogram(
                "quorate_maintenance_duration_seconds",
                "How long windows took.",
                DURATION_BUCKETS,
            ),
            removed: metrics.counter_family(
                "quorate_maintenance_removed_rows_total",
                "Outdated rows that were removed, by task.",
                TASK,
            ),
            failures: metrics.counter_family(
                "quorate_maintenance_failures_total",
                "Tasks that broke off with an error.",
                TASK,
            ),
        }
    }

    pub(crate) fn removed(&self, task: &str, rows: u64) {
        self.removed.with_label_values(&[task]).inc_by(rows);
    }

    pub(crate) fn failed(&self, task: &str) {
        self.failures.with_label_values(&[task]).inc();
    }
}

/// What is measured about the instance's role.
#[derive(Clone)]
pub(crate) struct RoleMetrics {
    active: IntGauge,
    generation: IntGauge,
    terms: IntCounter,
}

impl RoleMetrics {
    /// Registers them.
    pub(crate) fn new(metrics: &Metrics) -> Self {
        Self {
            active: metrics.gauge(
                "quorate_node_active",
                "1 while this instance serves, 0 while it stands by, starts or stops.",
            ),
            generation: metrics.gauge(
                "quorate_lease_generation",
                "The generation of the lease that this instance held last.",
            ),
            terms: metrics.counter(
                "quorate_lease_terms_total",
                "How often this process has become active.",
            ),
        }
    }

    pub(crate) fn active(&self, generation: u64) {
        self.active.set(1);
        self.generation
            .set(i64::try_from(generation).unwrap_or(i64::MAX));
        self.terms.inc();
    }

    pub(crate) fn not_active(&self) {
        self.active.set(0);
    }
}
