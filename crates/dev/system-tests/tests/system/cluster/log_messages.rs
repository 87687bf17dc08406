//! Log messages about lost consenters that scripts and Fabric's test suites depend on.

use quorate_devtools::local_orderers::ChannelSpec;

use crate::cluster::support::{ALL, Network, SETTINGS, STABLE_LEADER};

/// Starts `count` orderers with debug logging for etcdraft.
async fn start_with_debug_log(count: usize, settings: &ChannelSpec) -> Network {
    let mut network = Network::create(count, count, settings, |_| ()).await;
    for number in 0..count {
        network.orderers[number]
            .set_variable("FABRIC_LOGGING_SPEC", "info:orderer.consensus.etcdraft=debug");
        network.run_and_join(number).await;
    }
    network
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_logs_active_nodes() {
    // The new leader must stay until it has logged the active nodes.
    let mut network = start_with_debug_log(3, &STABLE_LEADER).await;
    let lost = network.leader(&ALL).await;
    let left: Vec<usize> = ALL.into_iter().filter(|number| *number != lost).collect();
    network.orderers[lost].kill();
    let leader = network.leader(&left).await;
    // The leader lists itself first, as in Fabric.
    let other = left.iter().find(|number| **number != leader).unwrap();
    let active = format!("Current active nodes in cluster are: [{} {}]", leader + 1, other + 1);
    let succeeded = format!("Raft leader changed: 0 -> {} ", leader + 1);
    network.orderers[leader].wait_for_logs(&[&succeeded, &active]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_logs_cluster_size() {
    let mut network = start_with_debug_log(2, &SETTINGS).await;
    let leader = network.leader(&[0, 1]).await;
    network.orderers[1 - leader].kill();
    let down = format!("{} stepped down to follower since quorum is not active", leader + 1);
    let words = [down.as_str(), "No leader is present, cluster size is 2"];
    network.orderers[leader].wait_for_logs(&words).await;
}
