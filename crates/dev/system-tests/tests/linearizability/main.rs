//! Checks a million decisions of a notary cluster on real orderers for linearizability.
//!
//! The orderers are processes. The workers run in this process, so that the test controls their
//! clocks and records each request. The workers' fixture, the workload and the checker are those of
//! the notary's tests, which cannot start an orderer themselves.

#![allow(clippy::unwrap_used, clippy::panic, clippy::print_stdout, reason = "test code")]

#[allow(dead_code, reason = "the notary's tests use the rest")]
#[path = "../../../../node/notary/tests/suite/cluster/fixture.rs"]
mod fixture;
#[path = "../../../../node/notary/tests/suite/history.rs"]
mod history;
#[allow(dead_code, reason = "the fixture names it as its default log")]
#[path = "../../../../node/notary/tests/suite/cluster/memory_log.rs"]
mod memory_log;
mod orderers;
#[allow(dead_code, reason = "the notary's tests use the rest")]
#[path = "../../../../node/notary/tests/suite/support.rs"]
mod support;
#[path = "../../../../node/notary/tests/suite/cluster/workload.rs"]
mod workload;

use std::sync::Arc;

use quorate_storage::Engine;
use quorate_testkit::tier;

use fixture::{Cluster, WORKERS};
use orderers::{ORDERER_FAULTS, Orderers};
use workload::{Size, WORKER_FAULTS, Workload};

const SIZE: Size = Size { clients_per_worker: 1_000, decisions_per_phase: 7_500 };

/// Starts a cluster, and injects each fault of a worker together with a fault of the orderers. The
/// first worker's database uses `engine`. Returns the number of decisions.
async fn check_one_cluster(seed: u64, engine: Engine) -> usize {
    let (mut orderers, channel) = Orderers::start().await;
    let mut cluster = Cluster::with_log(channel, Engine::Sqlite).await;
    cluster.members[0].database = Arc::new(support::database(engine).await);
    for worker in 0..WORKERS {
        cluster.start(worker).await;
    }
    let load = Workload::start(&cluster, seed, SIZE);
    let faults = load.shuffled(ORDERER_FAULTS).into_iter().cycle();
    for (orderer_fault, worker_fault) in faults.zip(load.shuffled(WORKER_FAULTS)) {
        load.run_phase().await;
        orderers.inject(orderer_fault).await;
        load.inject(&mut cluster, worker_fault).await;
        orderers.heal().await;
    }
    load.run_phase().await;
    load.finish(cluster).await
}

/// Checks a quarter of the million decisions. Each quarter is a test, so that they can run in
/// different shards. It uses several clusters, so that a wiped worker has a log of bounded length to
/// apply.
async fn check_quarter(quarter: u64) {
    // A quarter has two or three clusters. With this step, the quarters share no seed, and at least
    // two of them use PostgreSQL.
    let mut seed = tier::seed() + 3 * quarter;
    let mut decided = 0;
    while decided < tier::scale(1, 250_000) {
        let engine = match seed % 4 {
            0 => Engine::Postgres,
            _ => Engine::Sqlite,
        };
        decided += check_one_cluster(seed, engine).await;
        println!("{decided} decisions so far");
        seed += 1;
    }
}

#[tokio::test]
#[ignore = "full tier: takes minutes"]
async fn history_on_real_orderers_is_linearizable_1() {
    check_quarter(0).await;
}

#[tokio::test]
#[ignore = "full tier: takes minutes"]
async fn history_on_real_orderers_is_linearizable_2() {
    check_quarter(1).await;
}

#[tokio::test]
#[ignore = "full tier: takes minutes"]
async fn history_on_real_orderers_is_linearizable_3() {
    check_quarter(2).await;
}

#[tokio::test]
#[ignore = "full tier: takes minutes"]
async fn history_on_real_orderers_is_linearizable_4() {
    check_quarter(3).await;
}
