//! The Prometheus metrics of the network map and of P2P messages.

use std::time::Duration;

use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};
use quorate_runtime::Metrics;
use quorate_runtime::metrics::{DURATION_BUCKETS, gauge_value};

/// The name of the gauge of received messages that are being processed.
pub const INBOUND_QUEUE_LENGTH: &str = "quorate_p2p_inbound_queue_length";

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

/// The metrics of P2P messages and queues.
pub struct RouterMetrics {
    pub(crate) received: IntCounter,
    pub(crate) gaps: IntCounterVec,
    pub(crate) receive: Histogram,
    pub(crate) send: Histogram,
    inbound: IntGauge,
    pub outbound_total: IntGauge,
    length: IntGaugeVec,
    age: IntGaugeVec,
    connected: IntGaugeVec,
    bridges: IntGauge,
}

impl RouterMetrics {
    pub fn new(metrics: &Metrics) -> Self {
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

    /// Removes the series of a peer to which only other instances send now.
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
