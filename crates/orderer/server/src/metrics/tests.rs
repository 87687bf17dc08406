#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prometheus::proto::{MetricFamily, MetricType};
use quorate_blockstore::{Ledgers, StoredBlock};
use quorate_testkit::monitoring::{ORDERER_FILES, queried_metrics};
use serde_json::Value;

use super::*;

const RECORDED: &str = include_str!(concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../fixtures/fabric/participation/metrics.json"
));

const RECORDED_CHAIN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fixtures/fabric/chain");

/// Returns metrics with one recorded series per family, using `x` for every label value.
fn populated_metrics() -> OrdererMetrics {
    fn counters<const N: usize>(family: &Counters<N>) {
        family.with(["x"; N]).inc();
    }
    fn gauges<const N: usize>(family: &Gauges<N>) {
        family.with(["x"; N]).set(1);
    }
    fn timings<const N: usize>(family: &Timings<N>) {
        family.with(["x"; N]).observe(Duration::from_millis(1));
    }
    let registry = Metrics::new();
    for name in ["logging_entries_checked", "logging_entries_written"] {
        // In production, the logging layer registers these counters.
        registry
            .counter_family(name, "Number of log entries.", &["level"])
            .with_label_values(&["info"])
            .inc();
    }
    let metrics = OrdererMetrics::new(&registry, false);
    metrics.set_version("v2.5.16");
    timings(&metrics.blockcutter.block_fill_duration);
    let group = &metrics.broadcast;
    timings(&group.enqueue_duration);
    timings(&group.validate_duration);
    counters(&group.processed_count);
    let group = &metrics.cluster;
    gauges(&group.egress_queue_capacity);
    gauges(&group.egress_queue_length);
    gauges(&group.egress_queue_workers);
    gauges(&group.egress_stream_count);
    counters(&group.msg_dropped_count);
    timings(&group.msg_send_time);
    let group = &metrics.etcdraft;
    for family in [
        &group.active_nodes,
        &group.cluster_size,
        &group.committed_block_number,
        &group.is_leader,
        &group.snapshot_block_number,
    ] {
        gauges(family);
    }
    for family in [
        &group.config_proposals_received,
        &group.leader_changes,
        &group.normal_proposals_received,
        &group.proposal_failures,
    ] {
        counters(family);
    }
    timings(&group.data_persist_duration);
    let group = &metrics.deliver;
    counters(&group.blocks_sent);
    counters(&group.requests_completed);
    counters(&group.requests_received);
    let group = &metrics.grpc;
    counters(&group.stream_messages_received);
    counters(&group.stream_messages_sent);
    counters(&group.stream_requests_completed);
    counters(&group.stream_requests_received);
    timings(&group.stream_request_duration);
    gauges(&metrics.ledger.blockchain_height);
    timings(&metrics.ledger.blockstorage_commit_time);
    gauges(&metrics.participation.consensus_relation);
    gauges(&metrics.participation.status);
    metrics
}

fn type_name(family: &MetricFamily) -> &'static str {
    match family.get_field_type() {
        MetricType::COUNTER => "counter",
        MetricType::GAUGE => "gauge",
        MetricType::SUMMARY => "summary",
        MetricType::UNTYPED => "untyped",
        MetricType::HISTOGRAM => "histogram",
    }
}

#[test]
fn metrics_match_fabric_recording() {
    let recorded: Vec<Value> = serde_json::from_str(RECORDED).unwrap();
    let gathered = populated_metrics().gather();
    let ours: BTreeMap<&str, &MetricFamily> =
        gathered.iter().map(|family| (family.name(), family)).collect();
    for metric in &recorded {
        let name = metric["name"].as_str().unwrap();
        let family = ours.get(name).unwrap_or_else(|| panic!("{name} is missing"));
        assert_eq!(type_name(family), metric["type"], "{name}");
        let sample = &family.get_metric()[0];
        let labels: BTreeSet<&str> = sample.get_label().iter().map(|pair| pair.name()).collect();
        let expected: BTreeSet<&str> = metric["labels"]
            .as_array()
            .unwrap()
            .iter()
            .map(|label| label.as_str().unwrap())
            .filter(|label| *label != "quantile")
            .collect();
        assert_eq!(labels, expected, "{name}");
        if let Some(buckets) = metric.get("buckets") {
            let ours: Vec<f64> = sample
                .get_histogram()
                .get_bucket()
                .iter()
                .map(|bucket| bucket.upper_bound())
                .filter(|bound| bound.is_finite())
                .collect();
            let expected: Vec<f64> = buckets
                .as_array()
                .unwrap()
                .iter()
                .map(|bound| bound.as_str().unwrap().replace("+Inf", "inf").parse().unwrap())
                .filter(|bound: &f64| bound.is_finite())
                .collect();
            assert_eq!(ours, expected, "{name}");
        }
    }
    // The only metrics absent from the recording are one that Fabric has but did not emit, and
    // those of the WAL shared by all channels.
    let known: BTreeSet<&str> =
        recorded.iter().map(|metric| metric["name"].as_str().unwrap()).collect();
    let extra: Vec<&&str> = ours.keys().filter(|name| !known.contains(*name)).collect();
    assert_eq!(
        extra,
        [&"cluster_comm_msg_dropped_count", &"quorate_wal_bytes", &"quorate_wal_needed_bytes",]
    );
}

#[test]
fn rendered_text_contains_lines_fabric_tools_expect() {
    let metrics = populated_metrics();
    metrics
        .grpc
        .stream_request_duration
        .with(["orderer_AtomicBroadcast", "Deliver", "OK"])
        .observe(Duration::from_secs(1));
    let text = metrics.render();
    for expected in [
        "# TYPE go_gc_duration_seconds summary\n",
        "go_gc_duration_seconds{quantile=\"0.25\"} 0\n",
        "# TYPE grpc_server_stream_request_duration histogram\n",
        "grpc_server_stream_request_duration_sum{code=\"OK\",method=\"Deliver\",service=\"orderer_AtomicBroadcast\"",
        "# TYPE grpc_comm_conn_closed counter\n",
        "# TYPE grpc_comm_conn_opened counter\n",
        "ledger_blockchain_height{channel=\"x\"} 1\n",
        "ledger_blockstorage_commit_time_bucket{channel=\"x\",le=\"0.015\"} 1\n",
        "fabric_version{version=\"v2.5.16\"} 1\n",
    ] {
        assert!(text.contains(expected), "{expected}\n{text}");
    }
}

#[test]
fn dashboard_and_alerts_use_only_existing_metrics() {
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    for name in queried_metrics(ORDERER_FILES) {
        assert!(metrics.statsd_name(&name).is_some(), "{name}");
    }
}

#[test]
fn height_and_commit_metrics_are_recorded() {
    let registry = Metrics::new();
    let metrics = OrdererMetrics::new(&registry, false);
    let blocks = [0, 1, 2, 3].map(|number| {
        let bytes = std::fs::read(format!("{RECORDED_CHAIN}/{number:02}.block")).unwrap();
        StoredBlock::decode(bytes.into()).unwrap()
    });
    let dir = tempfile::tempdir().unwrap();
    let store = Ledgers::open(dir.path()).unwrap().get_or_create("fixture").unwrap();
    store.append(&blocks[0]).unwrap();
    store.sync().unwrap();
    drop(store);
    let ledgers = Ledgers::open_with_metrics(dir.path(), metrics.ledger.per_chain()).unwrap();
    let store = ledgers.get("fixture").unwrap().unwrap();
    let has_line = |line: &str| registry.render().lines().any(|rendered| rendered == line);
    let height = |height| format!("ledger_blockchain_height{{channel=\"fixture\"}} {height}");
    let commits =
        |count| format!("ledger_blockstorage_commit_time_count{{channel=\"fixture\"}} {count}");
    assert!(has_line(&height(1)));
    for block in &blocks[1..] {
        store.append(block).unwrap();
    }
    assert!(has_line(&height(4)));
    assert!(has_line(&commits(0)), "no block has been synced yet");
    store.sync().unwrap();
    store.sync().unwrap();
    assert!(has_line(&commits(3)));
    ledgers.remove("fixture").unwrap();
    assert!(!has_line(&height(4)));
}
