//! Exports per-channel metrics under Fabric's metric names.

use std::time::Duration;

use quorate_orderer_admin::status::Progress;

use crate::channel::status::Gauges;
use crate::metrics::{
    Blockcutter, Counters, Etcd, Etcdraft, Gauges as Family, OrdererMetrics, Replication,
};

/// The metric families that channels update. Cheap to clone.
#[derive(Clone)]
pub struct ChannelMetrics {
    etcdraft: Etcdraft,
    blockcutter: Blockcutter,
    etcd: Etcd,
    replication: Replication,
}

impl ChannelMetrics {
    /// Selects the channel-related families from the orderer's metrics.
    pub fn new(metrics: &OrdererMetrics) -> Self {
        Self {
            etcdraft: metrics.etcdraft.clone(),
            blockcutter: metrics.blockcutter.clone(),
            etcd: metrics.etcd.clone(),
            replication: metrics.replication.clone(),
        }
    }

    /// Sets a channel's gauges to `current` and increments its counters by the difference from
    /// `previous`.
    pub(super) fn record(&self, channel: &str, previous: &Gauges, current: &Gauges) {
        if previous == current {
            return;
        }
        for (family, value) in self.gauges(current) {
            let value = i64::try_from(value).unwrap_or(i64::MAX);
            family.with([channel]).set(value);
        }
        let counters = self.counters(current).into_iter();
        for ((family, total), (_, recorded)) in counters.zip(self.counters(previous)) {
            let increase = total.saturating_sub(recorded);
            family.with([channel]).inc_by(increase);
        }
    }

    fn gauges(&self, values: &Gauges) -> [(&Family<1>, u64); 5] {
        let raft = &self.etcdraft;
        [
            (&raft.cluster_size, values.cluster_size),
            (&raft.is_leader, u64::from(values.is_leader)),
            (&raft.active_nodes, values.active_nodes),
            (&raft.committed_block_number, values.committed_block_number),
            (&raft.snapshot_block_number, values.snapshot_block_number),
        ]
    }

    fn counters(&self, values: &Gauges) -> [(&Counters<1>, u64); 4] {
        let raft = &self.etcdraft;
        let normal = values.normal_proposals_received;
        let config = values.config_proposals_received;
        [
            (&raft.leader_changes, values.leader_changes),
            (&raft.proposal_failures, values.proposal_failures),
            (&raft.normal_proposals_received, normal),
            (&raft.config_proposals_received, config),
        ]
    }

    pub(super) fn observe_block_fill(&self, channel: &str, duration: Duration) {
        let family = &self.blockcutter.block_fill_duration;
        family.with([channel]).observe(duration);
    }

    pub(super) fn observe_snapshot_save(&self, duration: Duration) {
        self.etcd.snap_save_total.observe(duration.as_secs_f64());
    }

    /// Returns a function that records the duration of one WAL write.
    pub(super) fn persist_observer(&self, channel: &str) -> impl FnOnce(Duration) + Send + use<> {
        let histogram = self.etcdraft.data_persist_duration.with([channel]);
        move |duration| histogram.observe(duration)
    }

    pub(super) fn set_progress(&self, channel: &str, progress: Option<&Progress>) {
        self.replication.set_progress(channel, progress);
    }

    /// Stops exporting the gauges of a channel.
    pub(super) fn remove(&self, channel: &str) {
        for (family, _) in self.gauges(&Gauges::default()) {
            family.remove([channel]);
        }
        self.replication.set_progress(channel, None);
    }
}
