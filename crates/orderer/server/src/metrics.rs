//! All metrics of the orderer, with Fabric's names, types, labels and buckets.
//!
//! [`OrdererMetrics`] is created once, and each component keeps the handles that it needs. A metric
//! family takes its label values in a fixed order, which is documented on the family and matches
//! Fabric's StatsD names. The same metrics are exported either to Prometheus, through
//! [`OrdererMetrics::render`] at `/metrics`, or to StatsD, through the `statsd` module.
//!
//! Fabric dashboards also use metrics of the Go runtime and of etcd's WAL. Those with an equivalent
//! in Quorate report its value. The others are exported as zero.

mod disk;
mod process;
mod progress;
mod timing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus::proto::MetricFamily;
use quorate_blockstore::ChainMetrics;
use quorate_orderer_admin::status::Progress;
use quorate_runtime::Metrics;
use quorate_runtime::metrics::families::{IntCounterVec, IntGaugeVec};
use quorate_runtime::metrics::{Histogram, IntCounter, IntGauge};

pub use disk::InstrumentedDisk;
pub(crate) use process::ProcessStats;
pub(crate) use progress::RateEstimator;
#[cfg(test)]
pub(crate) use progress::STALL_TIMEOUT;
#[cfg(test)]
pub(crate) use timing::MAX_SAMPLES;
pub(crate) use timing::{SampleBatch, SampleRegistry};
pub use timing::{Timing, Timings};

/// The default Prometheus histogram buckets, in seconds, which Fabric uses for most durations.
pub const DEFAULT_BUCKETS: &[f64] =
    &[0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// The histogram buckets of Fabric's ledger metrics, in seconds.
pub const LEDGER_BUCKETS: &[f64] = &[0.005, 0.01, 0.015, 0.05, 0.1, 1.0, 10.0];

/// The histogram buckets of etcd's WAL metrics, in seconds. They start at one millisecond and
/// double.
pub const ETCD_BUCKETS: &[f64] = &[
    0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.024, 2.048, 4.096,
    8.192,
];

/// The histogram buckets that etcd uses for saving a database snapshot, in seconds.
const ETCD_DATABASE_BUCKETS: &[f64] = &[0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 51.2];

/// A family of counters with `N` labels.
#[derive(Clone)]
pub struct Counters<const N: usize>(IntCounterVec);

impl<const N: usize> Counters<N> {
    /// Returns the counter with these label values.
    pub fn with(&self, labels: [&str; N]) -> IntCounter {
        self.0.with_label_values(&labels)
    }
}

/// A family of gauges with `N` labels.
#[derive(Clone)]
pub struct Gauges<const N: usize>(IntGaugeVec);

impl<const N: usize> Gauges<N> {
    /// Returns the gauge with these label values.
    pub fn with(&self, labels: [&str; N]) -> IntGauge {
        self.0.with_label_values(&labels)
    }

    /// Removes the gauge with these label values, so that it is no longer exported.
    pub fn remove(&self, labels: [&str; N]) {
        // The only possible error is that the gauge does not exist, which is the desired state.
        let _ = self.0.remove_label_values(&labels);
    }
}

/// The StatsD naming scheme of a metric family.
#[derive(Debug, Clone)]
pub(crate) struct StatsdName {
    /// The dot-separated metric name, without the prefix and the label values.
    pub(crate) name: &'static str,
    /// The labels whose values are appended to the name, in order.
    pub(crate) labels: Vec<&'static str>,
}

/// All metrics of an orderer. Cheap to clone.
#[derive(Clone)]
pub struct OrdererMetrics {
    /// Block cutter metrics.
    pub blockcutter: Blockcutter,
    /// Broadcast service metrics.
    pub broadcast: Broadcast,
    /// Metrics of the communication between orderers.
    pub cluster: Cluster,
    /// Raft consensus metrics.
    pub etcdraft: Etcdraft,
    /// Deliver service metrics.
    pub deliver: Deliver,
    /// Metrics of gRPC connections and calls.
    pub grpc: Grpc,
    /// Block store metrics.
    pub ledger: Ledger,
    /// Metrics of each channel's role and status in the participation API.
    pub participation: Participation,
    /// Block replication progress metrics, which Fabric does not have.
    pub replication: Replication,
    /// Metrics of certificate expiry and WAL disk usage.
    pub maintenance: MaintenanceMetrics,
    /// WAL and snapshot I/O metrics, under etcd's names.
    pub etcd: Etcd,
    registry: Metrics,
    names: Arc<BTreeMap<String, StatsdName>>,
    samples: Option<Arc<SampleRegistry>>,
}

/// Block cutter metrics.
#[derive(Clone)]
pub struct Blockcutter {
    /// The time from a block's first message until the block is cut. Labels: channel.
    pub block_fill_duration: Timings<1>,
}

/// Broadcast service metrics.
#[derive(Clone)]
pub struct Broadcast {
    /// The time taken to enqueue a message for ordering. Labels: channel, type, status.
    pub enqueue_duration: Timings<3>,
    /// The number of messages processed. Labels: channel, type, status.
    pub processed_count: Counters<3>,
    /// The time taken to validate a message. Labels: channel, type, status.
    pub validate_duration: Timings<3>,
}

/// Metrics of the communication between orderers.
#[derive(Clone)]
pub struct Cluster {
    /// The capacity of the send queue to another orderer. Labels: host, msg_type (`consensus`,
    /// `transaction`), channel.
    pub egress_queue_capacity: Gauges<3>,
    /// The number of messages in the send queue to another orderer. Labels: host, msg_type,
    /// channel.
    pub egress_queue_length: Gauges<3>,
    /// The number of workers that drain the send queues. Labels: channel.
    pub egress_queue_workers: Gauges<1>,
    /// The number of streams to other orderers. Labels: channel.
    pub egress_stream_count: Gauges<1>,
    /// The number of TLS connections to other orderers.
    pub egress_tls_connection_count: IntGauge,
    /// The number of streams from other orderers.
    pub ingress_stream_count: IntGauge,
    /// The number of messages dropped because a send queue was full. Labels: host, channel.
    pub msg_dropped_count: Counters<2>,
    /// The time taken to send a message to another orderer. Labels: host, channel.
    pub msg_send_time: Timings<2>,
}

/// Raft consensus metrics, each labelled by channel.
#[derive(Clone)]
pub struct Etcdraft {
    /// The number of consenters that are currently active.
    pub active_nodes: Gauges<1>,
    /// The number of consenters in the channel.
    pub cluster_size: Gauges<1>,
    /// The number of the latest block written to the ledger.
    pub committed_block_number: Gauges<1>,
    /// The number of config transactions received for ordering.
    pub config_proposals_received: Counters<1>,
    /// The time taken to persist Raft data to the WAL.
    pub data_persist_duration: Timings<1>,
    /// 1 if this orderer is the channel's leader, otherwise 0.
    pub is_leader: Gauges<1>,
    /// The number of leader changes since the process started.
    pub leader_changes: Counters<1>,
    /// The number of normal (non-config) transactions received for ordering.
    pub normal_proposals_received: Counters<1>,
    /// The number of messages that could not be proposed to Raft.
    pub proposal_failures: Counters<1>,
    /// The block number of the latest Raft snapshot.
    pub snapshot_block_number: Gauges<1>,
}

/// Deliver service metrics.
#[derive(Clone)]
pub struct Deliver {
    /// The number of blocks sent. Labels: channel, filtered (`false`), data_type (`block`).
    pub blocks_sent: Counters<3>,
    /// The number of Deliver requests completed. Labels: channel, filtered, data_type, success
    /// (`true`, `false`).
    pub requests_completed: Counters<4>,
    /// The number of Deliver requests received. Labels: channel, filtered, data_type.
    pub requests_received: Counters<3>,
    /// The number of Deliver streams closed.
    pub streams_closed: IntCounter,
    /// The number of Deliver streams opened.
    pub streams_opened: IntCounter,
}

/// Metrics of gRPC connections and calls.
#[derive(Clone)]
pub struct Grpc {
    /// The number of gRPC connections closed.
    pub conn_closed: IntCounter,
    /// The number of gRPC connections opened.
    pub conn_opened: IntCounter,
    /// The number of stream messages received. Labels: service (`orderer_AtomicBroadcast`), method.
    pub stream_messages_received: Counters<2>,
    /// The number of stream messages sent. Labels: service, method.
    pub stream_messages_sent: Counters<2>,
    /// The duration of streaming calls. Labels: service, method, code (`OK`, `Canceled`).
    pub stream_request_duration: Timings<3>,
    /// The number of streaming calls completed. Labels: service, method, code.
    pub stream_requests_completed: Counters<3>,
    /// The number of streaming calls started. Labels: service, method.
    pub stream_requests_received: Counters<2>,
}

/// Block store metrics, each labelled by channel.
#[derive(Clone)]
pub struct Ledger {
    /// The height of the ledger, in blocks.
    pub blockchain_height: Gauges<1>,
    /// The time taken to write a block durably.
    pub blockstorage_commit_time: Timings<1>,
}

impl Ledger {
    /// Returns a function that creates the block store metrics of one channel.
    pub(crate) fn per_chain(&self) -> impl Fn(&str) -> Box<dyn ChainMetrics> + use<> {
        let families = self.clone();
        move |channel| {
            Box::new(ChainSeries {
                channel: channel.to_owned(),
                heights: families.blockchain_height.clone(),
                height: families.blockchain_height.with([channel]),
                commit_time: families.blockstorage_commit_time.with([channel]),
            })
        }
    }
}

struct ChainSeries {
    channel: String,
    heights: Gauges<1>,
    height: IntGauge,
    commit_time: Timing,
}

impl ChainMetrics for ChainSeries {
    fn set_height(&self, height: u64) {
        self.height.set(i64::try_from(height).unwrap_or(i64::MAX));
    }

    fn observe_commit(&self, duration: Duration) {
        self.commit_time.observe(duration);
    }

    fn remove(&self) {
        self.heights.remove([&self.channel]);
    }
}

/// Channel participation metrics, each labelled by channel.
#[derive(Clone)]
pub struct Participation {
    /// This orderer's role in the channel, such as consenter or follower, as a number
    /// (`ConsensusRelation::metric_value`).
    pub consensus_relation: Gauges<1>,
    /// This orderer's status in the channel, such as active or onboarding, as a number
    /// (`ChannelStatus::metric_value`).
    pub status: Gauges<1>,
}

/// Block replication progress metrics, each labelled by channel. They are exported only while the
/// channel is catching up.
#[derive(Clone)]
pub struct Replication {
    /// The ledger height that replication must reach.
    pub target_height: Gauges<1>,
    /// The recent replication rate, in blocks per second.
    pub blocks_per_second: Gauges<1>,
    /// The estimated seconds until the target height is reached at the current rate, or -1 while no
    /// blocks arrive.
    pub seconds_left: Gauges<1>,
}

/// Metrics of certificate expiry and WAL disk usage.
#[derive(Clone)]
pub struct MaintenanceMetrics {
    /// The expiry time of each of this orderer's certificates, in seconds since the Unix epoch.
    /// Labels: role (`enrollment`, `enrollment CA`, `server TLS`, `client TLS`, `TLS CA`).
    pub certificate_expiration: Gauges<1>,
    /// The size of the WAL on disk, in bytes.
    pub wal_bytes: IntGauge,
    /// The bytes of the WAL that are still needed because no snapshot covers them yet.
    pub wal_needed_bytes: IntGauge,
}

impl Replication {
    /// Updates a channel's replication gauges, or removes them if `progress` is `None`.
    pub(crate) fn set_progress(&self, channel: &str, progress: Option<&Progress>) {
        let families = [&self.target_height, &self.blocks_per_second, &self.seconds_left];
        let Some(progress) = progress else {
            for family in families {
                family.remove([channel]);
            }
            return;
        };
        let to_gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let [target, rate, seconds_left] = families.map(|family| family.with([channel]));
        target.set(to_gauge(progress.target));
        rate.set(to_gauge(progress.blocks_per_second));
        seconds_left.set(progress.seconds_left.map_or(-1, to_gauge));
    }
}

/// WAL and snapshot I/O metrics, under etcd's names. As in Fabric, they are not sent to StatsD.
#[derive(Clone)]
pub struct Etcd {
    /// The duration of WAL fsyncs, in seconds.
    pub wal_fsync: Histogram,
    /// The total number of bytes written to the WAL.
    pub wal_write_bytes: IntGauge,
    /// The duration of WAL writes, in seconds.
    pub wal_write: Histogram,
    /// The time taken to save a Raft snapshot, in seconds.
    pub snap_save_total: Histogram,
}

/// Registers metric families and records their StatsD names.
struct MetricsBuilder {
    registry: Metrics,
    names: BTreeMap<String, StatsdName>,
    samples: Option<Arc<SampleRegistry>>,
}

impl MetricsBuilder {
    fn name<const N: usize>(&mut self, name: &'static str, labels: [&'static str; N]) -> String {
        let prometheus = name.replace('.', "_");
        let labels = labels.to_vec();
        self.names.insert(prometheus.clone(), StatsdName { name, labels });
        prometheus
    }

    fn counters<const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&'static str; N],
    ) -> Counters<N> {
        let prometheus = self.name(name, labels);
        Counters(self.registry.counter_family(&prometheus, help, &labels))
    }

    fn counter(&mut self, name: &'static str, help: &str) -> IntCounter {
        self.counters(name, help, []).with([])
    }

    fn gauges<const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        labels: [&'static str; N],
    ) -> Gauges<N> {
        let prometheus = self.name(name, labels);
        Gauges(self.registry.gauge_family(&prometheus, help, &labels))
    }

    fn gauge(&mut self, name: &'static str, help: &str) -> IntGauge {
        self.gauges(name, help, []).with([])
    }

    fn timings<const N: usize>(
        &mut self,
        name: &'static str,
        help: &str,
        buckets: &[f64],
        labels: [&'static str; N],
    ) -> Timings<N> {
        let prometheus = self.name(name, labels);
        let registry = &self.registry;
        Timings {
            family: registry.histogram_family(&prometheus, help, buckets, &labels),
            name,
            samples: self.samples.clone(),
        }
    }
}

impl OrdererMetrics {
    /// Registers all orderer metrics in `registry`. If `statsd` is `true`, individual durations are
    /// also buffered, and the caller must run the `statsd` exporter to send them.
    pub fn new(registry: &Metrics, statsd: bool) -> Self {
        let mut builder = MetricsBuilder {
            registry: registry.clone(),
            names: BTreeMap::new(),
            samples: statsd.then(Arc::default),
        };
        let blockcutter = Blockcutter {
            block_fill_duration: builder.timings(
                "blockcutter.block_fill_duration",
                "The time from first transaction enqueuing to the block being cut in seconds.",
                DEFAULT_BUCKETS,
                ["channel"],
            ),
        };
        let ledger = Ledger {
            blockchain_height: builder.gauges(
                "ledger.blockchain_height",
                "Height of the chain in blocks.",
                ["channel"],
            ),
            blockstorage_commit_time: builder.timings(
                "ledger.blockstorage_commit_time",
                "Time taken in seconds for committing the block to storage.",
                LEDGER_BUCKETS,
                ["channel"],
            ),
        };
        let participation = Participation {
            consensus_relation: builder.gauges(
                "participation.consensus_relation",
                "The channel participation consensus relation of the node: 0 if other, 1 if \
                 consenter, 2 if follower, 3 if config-tracker.",
                ["channel"],
            ),
            status: builder.gauges(
                "participation.status",
                "The channel participation status of the node: 0 if inactive, 1 if active, 2 if \
                 onboarding, 3 if failed.",
                ["channel"],
            ),
        };
        let replication = Replication {
            target_height: builder.gauges(
                "quorate.replication.target_height",
                "The ledger height in blocks that replication from other orderers must reach.",
                ["channel"],
            ),
            blocks_per_second: builder.gauges(
                "quorate.replication.blocks_per_second",
                "The recent replication rate in blocks per second.",
                ["channel"],
            ),
            seconds_left: builder.gauges(
                "quorate.replication.seconds_left",
                "The estimated seconds until replication completes at the current rate, or \
                 -1 while no blocks arrive.",
                ["channel"],
            ),
        };
        let maintenance = MaintenanceMetrics {
            certificate_expiration: builder.gauges(
                "quorate.certificate.expiration_timestamp",
                "The expiry time of a certificate of this orderer in seconds since the Unix \
                 epoch.",
                ["role"],
            ),
            wal_bytes: builder.gauge("quorate.wal.bytes", "The size of the WAL on disk in bytes."),
            wal_needed_bytes: builder.gauge(
                "quorate.wal.needed_bytes",
                "The bytes of the WAL that are not yet covered by snapshots.",
            ),
        };
        // The logging layer owns these counters. Only their StatsD names are registered here.
        for name in ["logging.entries_checked", "logging.entries_written"] {
            builder.name(name, ["level"]);
        }
        builder.name("fabric_version", ["version"]);
        let etcd = etcd(registry);
        registry.register(Box::new(process::ProcessCollector::new()));
        for code in ["200", "500", "503"] {
            scrapes(registry).with_label_values(&[code]);
        }
        Self {
            blockcutter,
            broadcast: broadcast(&mut builder),
            cluster: cluster(&mut builder),
            etcdraft: etcdraft(&mut builder),
            deliver: deliver(&mut builder),
            grpc: grpc(&mut builder),
            ledger,
            participation,
            replication,
            maintenance,
            etcd,
            registry: builder.registry,
            names: Arc::new(builder.names),
            samples: builder.samples,
        }
    }

    /// Exports `version` as the label of the `fabric_version` metric.
    pub fn set_version(&self, version: &str) {
        let help = "The active version of Fabric.";
        let family = self.registry.gauge_family("fabric_version", help, &["version"]);
        family.with_label_values(&[version]).set(1);
    }

    /// Counts one successful scrape of `/metrics`.
    pub(crate) fn count_scrape(&self) {
        scrapes(&self.registry).with_label_values(&["200"]).inc();
    }

    /// Returns the underlying metrics registry.
    pub fn registry(&self) -> &Metrics {
        &self.registry
    }

    /// Renders all metrics in the Prometheus text format.
    pub fn render(&self) -> String {
        self.registry.render()
    }

    pub(crate) fn gather(&self) -> Vec<MetricFamily> {
        self.registry.gather()
    }

    pub(crate) fn statsd_name(&self, prometheus: &str) -> Option<&StatsdName> {
        self.names.get(prometheus)
    }

    pub(crate) fn take_samples(&self) -> Vec<SampleBatch> {
        let samples = self.samples.as_deref();
        samples.map(SampleRegistry::take).unwrap_or_default()
    }
}

/// Registers the counter of `/metrics` responses that Go's Prometheus handler exports in Fabric.
fn scrapes(registry: &Metrics) -> IntCounterVec {
    registry.counter_family(
        "promhttp_metric_handler_requests_total",
        "Total number of scrapes by HTTP status code.",
        &["code"],
    )
}

fn broadcast(builder: &mut MetricsBuilder) -> Broadcast {
    let labels = ["channel", "type", "status"];
    Broadcast {
        enqueue_duration: builder.timings(
            "broadcast.enqueue_duration",
            "The time to enqueue a transaction in seconds.",
            DEFAULT_BUCKETS,
            labels,
        ),
        processed_count: builder.counters(
            "broadcast.processed_count",
            "The number of transactions processed.",
            labels,
        ),
        validate_duration: builder.timings(
            "broadcast.validate_duration",
            "The time to validate a transaction in seconds.",
            DEFAULT_BUCKETS,
            labels,
        ),
    }
}

fn cluster(builder: &mut MetricsBuilder) -> Cluster {
    let queue = ["host", "msg_type", "channel"];
    Cluster {
        egress_queue_capacity: builder.gauges(
            "cluster.comm.egress_queue_capacity",
            "Capacity of the egress queue.",
            queue,
        ),
        egress_queue_length: builder.gauges(
            "cluster.comm.egress_queue_length",
            "Length of the egress queue.",
            queue,
        ),
        egress_queue_workers: builder.gauges(
            "cluster.comm.egress_queue_workers",
            "Count of egress queue workers.",
            ["channel"],
        ),
        egress_stream_count: builder.gauges(
            "cluster.comm.egress_stream_count",
            "Count of streams to other nodes.",
            ["channel"],
        ),
        egress_tls_connection_count: builder.gauge(
            "cluster.comm.egress_tls_connection_count",
            "Count of TLS connections to other nodes.",
        ),
        ingress_stream_count: builder
            .gauge("cluster.comm.ingress_stream_count", "Count of streams from other nodes."),
        msg_dropped_count: builder.counters(
            "cluster.comm.msg_dropped_count",
            "Count of messages dropped.",
            ["host", "channel"],
        ),
        msg_send_time: builder.timings(
            "cluster.comm.msg_send_time",
            "The time it takes to send a message in seconds.",
            DEFAULT_BUCKETS,
            ["host", "channel"],
        ),
    }
}

fn etcdraft(builder: &mut MetricsBuilder) -> Etcdraft {
    let channel = ["channel"];
    Etcdraft {
        active_nodes: builder.gauges(
            "consensus.etcdraft.active_nodes",
            "Number of active nodes in this channel.",
            channel,
        ),
        cluster_size: builder.gauges(
            "consensus.etcdraft.cluster_size",
            "Number of nodes in this channel.",
            channel,
        ),
        committed_block_number: builder.gauges(
            "consensus.etcdraft.committed_block_number",
            "The block number of the latest block committed.",
            channel,
        ),
        config_proposals_received: builder.counters(
            "consensus.etcdraft.config_proposals_received",
            "The total number of proposals received for config type transactions.",
            channel,
        ),
        data_persist_duration: builder.timings(
            "consensus.etcdraft.data_persist_duration",
            "The time taken for etcd/raft data to be persisted in storage (in seconds).",
            DEFAULT_BUCKETS,
            channel,
        ),
        is_leader: builder.gauges(
            "consensus.etcdraft.is_leader",
            "The leadership status of the current node: 1 if it is the leader else 0.",
            channel,
        ),
        leader_changes: builder.counters(
            "consensus.etcdraft.leader_changes",
            "The number of leader changes since process start.",
            channel,
        ),
        normal_proposals_received: builder.counters(
            "consensus.etcdraft.normal_proposals_received",
            "The total number of proposals received for normal type transactions.",
            channel,
        ),
        proposal_failures: builder.counters(
            "consensus.etcdraft.proposal_failures",
            "The number of proposal failures.",
            channel,
        ),
        snapshot_block_number: builder.gauges(
            "consensus.etcdraft.snapshot_block_number",
            "The block number of the latest snapshot.",
            channel,
        ),
    }
}

fn deliver(builder: &mut MetricsBuilder) -> Deliver {
    let labels = ["channel", "filtered", "data_type"];
    Deliver {
        blocks_sent: builder.counters(
            "deliver.blocks_sent",
            "The number of blocks sent by the deliver service.",
            labels,
        ),
        requests_completed: builder.counters(
            "deliver.requests_completed",
            "The number of deliver requests that have been completed.",
            ["channel", "filtered", "data_type", "success"],
        ),
        requests_received: builder.counters(
            "deliver.requests_received",
            "The number of deliver requests that have been received.",
            labels,
        ),
        streams_closed: builder.counter(
            "deliver.streams_closed",
            "The number of GRPC streams that have been closed for the deliver service.",
        ),
        streams_opened: builder.counter(
            "deliver.streams_opened",
            "The number of GRPC streams that have been opened for the deliver service.",
        ),
    }
}

fn grpc(builder: &mut MetricsBuilder) -> Grpc {
    let call_labels = ["service", "method"];
    let completion_labels = ["service", "method", "code"];
    Grpc {
        conn_closed: builder.counter(
            "grpc.comm.conn_closed",
            "gRPC connections closed. Open minus closed is the active number of connections.",
        ),
        conn_opened: builder.counter(
            "grpc.comm.conn_opened",
            "gRPC connections opened. Open minus closed is the active number of connections.",
        ),
        stream_messages_received: builder.counters(
            "grpc.server.stream_messages_received",
            "The number of stream messages received.",
            call_labels,
        ),
        stream_messages_sent: builder.counters(
            "grpc.server.stream_messages_sent",
            "The number of stream messages sent.",
            call_labels,
        ),
        stream_request_duration: builder.timings(
            "grpc.server.stream_request_duration",
            "The time to complete a stream request.",
            DEFAULT_BUCKETS,
            completion_labels,
        ),
        stream_requests_completed: builder.counters(
            "grpc.server.stream_requests_completed",
            "The number of stream requests completed.",
            completion_labels,
        ),
        stream_requests_received: builder.counters(
            "grpc.server.stream_requests_received",
            "The number of stream requests received.",
            call_labels,
        ),
    }
}

fn etcd(registry: &Metrics) -> Etcd {
    // These etcd metrics have no equivalent in Quorate: database snapshots, and the individual
    // steps of saving a Raft snapshot.
    let help = "Always zero: this orderer has no database snapshots.";
    registry.histogram("etcd_snap_db_fsync_duration_seconds", help, ETCD_BUCKETS);
    let name = "etcd_snap_db_save_total_duration_seconds";
    registry.histogram(name, help, ETCD_DATABASE_BUCKETS);
    let help = "Always zero: see etcd_debugging_snap_save_total_duration_seconds for the total \
                duration.";
    registry.histogram("etcd_snap_fsync_duration_seconds", help, ETCD_BUCKETS);
    let name = "etcd_debugging_snap_save_marshalling_duration_seconds";
    registry.histogram(name, help, ETCD_BUCKETS);
    Etcd {
        wal_fsync: registry.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "The latency distributions of fsync called by the WAL.",
            ETCD_BUCKETS,
        ),
        wal_write_bytes: registry
            .gauge("etcd_disk_wal_write_bytes_total", "Total number of bytes written to the WAL."),
        wal_write: registry.histogram(
            "etcd_disk_wal_write_duration_seconds",
            "The latency distributions of writes to the WAL.",
            ETCD_BUCKETS,
        ),
        snap_save_total: registry.histogram(
            "etcd_debugging_snap_save_total_duration_seconds",
            "The total latency distributions of saving a snapshot.",
            ETCD_BUCKETS,
        ),
    }
}

#[cfg(test)]
mod tests;
