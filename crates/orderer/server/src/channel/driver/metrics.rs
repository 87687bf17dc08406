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
        let label = [channel];
        let etcdraft = &self.etcdraft;
        let set = |family: &Family<1>, value: u64| {
            family
                .with(label)
                .set(i64::try_from(value).unwrap_or(i64::MAX));
        };
        set(&etcdraft.cluster_size, current.cluster_size);
        set(&etcdraft.is_leader, u64::from(current.is_leader));
        set(&etcdraft.active_nodes, current.active_nodes);
        set(
            &etcdraft.committed_block_number,
            current.committed_block_number,
        );
        set(
            &etcdraft.snapshot_block_number,
            current.snapshot_block_number,
        );
        let count = |family: &Counters<1>, previous: u64, current: u64| {
            family.with(label).inc_by(current.saturating_sub(previous));
        };
        count(
            &etcdraft.leader_changes,
            previous.leader_changes,
            current.leader_changes,
        );
        count(
            &etcdraft.proposal_failures,
            previous.proposal_failures,
            current.proposal_failures,
        );
        count(
            &etcdraft.normal_proposals_received,
            previous.normal_proposals_received,
            current.normal_proposals_received,
        );
        count(
            &etcdraft.config_proposals_received,
            previous.config_proposals_received,
            current.config_proposals_received,
        );
    }

    pub(super) fn observe_block_fill(&self, channel: &str, duration: Duration) {
        self.blockcutter
            .block_fill_duration
            .with([channel])
            .observe(duration);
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

    /// Removes a channel's gauges.
    pub(super) fn remove(&self, channel: &str) {
        let etcdraft = &self.etcdraft;
        let label = [channel];
        for family in [
            &etcdraft.cluster_size,
            &etcdraft.is_leader,
            &etcdraft.active_nodes,
            &etcdraft.committed_block_number,
            &etcdraft.snapshot_block_number,
        ] {
            family.remove(label);
        }
        self.replication.set_progress(channel, None);
    }
}
