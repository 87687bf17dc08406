//! Conflicting requests under faults, checked for linearizability.
//!
//! The log in memory loses, duplicates and reorders records more often than real orderers do. The
//! test `linearizability` in the system tests runs the same workload on real orderers.

use std::time::Duration;

use quorate_runtime::Entropy;
use quorate_testkit::tier;

use super::fixture::{Cluster, WORKERS};
use super::workload::{Size, WORKER_FAULTS, Workload};

const SIZE: Size = Size { clients_per_worker: 24, decisions_per_phase: 150 };

/// Holds a worker's records, and orders them after the worker has restarted.
async fn hold_records(cluster: &mut Cluster, load: &Workload) {
    let worker = load.below(WORKERS);
    load.skew_clock();
    cluster.log.set(|faults| faults.holding.insert(worker));
    load.run_phase().await;
    cluster.restart(worker).await;
    cluster.log.release();
    cluster.wait_for_barrier(worker).await;
}

/// Holds all records until most time windows have ended.
async fn lose_quorum(cluster: &Cluster, load: &Workload) {
    load.skew_clock();
    cluster.log.set(|faults| faults.has_no_quorum = true);
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.clocks.advance(Duration::from_secs(120));
    cluster.log.release();
}

#[tokio::test]
async fn history_under_faults_is_linearizable() {
    for seed in tier::seeds(1, 20) {
        let mut cluster = Cluster::serving(WORKERS).await;
        let random = Entropy::seeded(seed);
        cluster.log.set(|faults| faults.random = Some(random));
        let load = Workload::start(&cluster, seed, SIZE);
        for fault in load.shuffled(WORKER_FAULTS) {
            load.run_phase().await;
            load.inject(&mut cluster, fault).await;
        }
        hold_records(&mut cluster, &load).await;
        load.run_phase().await;
        lose_quorum(&cluster, &load).await;
        load.run_phase().await;
        load.finish(cluster).await;
    }
}
