//! The notary's metrics. Their names mirror those in Corda.

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use quorate_identity::X500Name;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::{BATCH_BUCKETS, DURATION_BUCKETS};

/// The Prometheus metrics of the notary service.
#[derive(Clone)]
pub struct NotaryMetrics {
    /// The number of signed requests.
    pub commits: IntCounter,
    /// The number of requests whose states were already spent.
    pub conflicts: IntCounter,
    pub(crate) rejections: IntCounter,
    pub(crate) overloads: IntCounter,
    pub(crate) states: IntCounter,
    pub(crate) retries: IntCounter,
    /// The number of requests that wait for a batch.
    pub queue: IntGauge,
    pub(crate) eta: IntGauge,
    pub(crate) batch_size: Histogram,
    /// The seconds from the start of each batch until its results are durable.
    pub batch_duration: Histogram,
    pub(crate) sign: Histogram,
    pub(crate) members: MemberFamilies,
}

impl NotaryMetrics {
    /// Registers the notary's metrics in `metrics`.
    pub fn new(metrics: &Metrics) -> Self {
        Self {
            commits: metrics.counter(
                "quorate_notary_commits_total",
                "Transactions that the notary has signed.",
            ),
            conflicts: metrics.counter(
                "quorate_notary_conflicts_total",
                "Transactions rejected because other transactions had already consumed their \
                 states.",
            ),
            rejections: metrics.counter(
                "quorate_notary_refusals_total",
                "Requests rejected for reasons other than a conflict or overload.",
            ),
            overloads: metrics.counter(
                "quorate_notary_overloads_total",
                "Requests rejected with a retry delay because the notary was overloaded.",
            ),
            states: metrics.counter(
                "quorate_notary_input_states_total",
                "Input and reference states in requests. The rate is the notary's input \
                 states per second (IPS).",
            ),
            retries: metrics.counter(
                "quorate_notary_database_retries_total",
                "Retries of batch commits after a transient failure.",
            ),
            queue: metrics.gauge(
                "quorate_notary_request_queue_size",
                "Requests waiting in the queue for a batch.",
            ),
            eta: metrics.gauge(
                "quorate_notary_request_processing_eta_seconds",
                "Estimated time to process a request that arrives now, in seconds.",
            ),
            batch_size: metrics.histogram(
                "quorate_notary_processed_batch_size",
                "Requests per batch.",
                BATCH_BUCKETS,
            ),
            batch_duration: metrics.histogram(
                "quorate_notary_commit_seconds",
                "Time from the start of a batch until its results are durable.",
                DURATION_BUCKETS,
            ),
            sign: metrics.histogram(
                "quorate_notary_batch_sign_seconds",
                "Time to sign a batch.",
                DURATION_BUCKETS,
            ),
            members: MemberFamilies::new(metrics),
        }
    }
}

/// The metrics that have one series for each member.
#[derive(Clone)]
pub(crate) struct MemberFamilies {
    requests: IntGaugeVec,
    bytes: IntGaugeVec,
    states: IntCounterVec,
    overloads: IntCounterVec,
}

impl MemberFamilies {
    fn new(metrics: &Metrics) -> Self {
        Self {
            requests: metrics.gauge_family(
                "quorate_notary_member_queue_size",
                "Requests of one member that wait for a batch.",
                &["member"],
            ),
            bytes: metrics.gauge_family(
                "quorate_notary_member_queue_bytes",
                "Size of the requests of one member that wait for a batch.",
                &["member"],
            ),
            states: metrics.counter_family(
                "quorate_notary_member_states_total",
                "States charged to one member's rate limit.",
                &["member"],
            ),
            overloads: metrics.counter_family(
                "quorate_notary_member_overloads_total",
                "Requests declined with a retry delay because their member had used up its share.",
                &["member"],
            ),
        }
    }

    pub(crate) fn of(&self, member: &X500Name) -> MemberMetrics {
        let labels = [member.as_str()];
        MemberMetrics {
            requests: self.requests.with_label_values(&labels),
            bytes: self.bytes.with_label_values(&labels),
            states: self.states.with_label_values(&labels),
            overloads: self.overloads.with_label_values(&labels),
            families: self.clone(),
            member: member.clone(),
        }
    }
}

/// The series of one member, which are exported until this value is dropped.
pub(crate) struct MemberMetrics {
    pub(crate) requests: IntGauge,
    pub(crate) bytes: IntGauge,
    pub(crate) states: IntCounter,
    pub(crate) overloads: IntCounter,
    families: MemberFamilies,
    member: X500Name,
}

impl Drop for MemberMetrics {
    fn drop(&mut self) {
        let labels = [self.member.as_str()];
        // A removal fails only if the series is already gone.
        let _ = self.families.requests.remove_label_values(&labels);
        let _ = self.families.bytes.remove_label_values(&labels);
        let _ = self.families.states.remove_label_values(&labels);
        let _ = self.families.overloads.remove_label_values(&labels);
    }
}
