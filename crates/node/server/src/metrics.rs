//! The Prometheus metrics of an instance's role and partitions, and the resetting of gauges when
//! they change.

use prometheus::{Histogram, IntCounter, IntGauge};
use quorate_node_network::metrics::INBOUND_QUEUE_LENGTH;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::{DURATION_BUCKETS, gauge_value};

/// Resets the gauges that only an active instance updates, after its services have stopped. A
/// standby would otherwise report their last values forever.
pub(crate) fn reset_active_gauges(metrics: &Metrics) {
    const PREFIXES: [&str; 7] = [
        "quorate_deposits_",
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
    const PREFIXES: [&str; 6] = [
        "quorate_deposits_quota_",
        "quorate_deliveries_",
        "quorate_maintenance_",
        "quorate_notary_check_",
        "quorate_scheduled_",
        "quorate_transactions_in_flight_overdue",
    ];
    metrics.reset_gauges(|name| PREFIXES.iter().any(|prefix| name.starts_with(prefix)));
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
