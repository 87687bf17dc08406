//! What the log says when members are lost, in the words that scripts and Fabric's own test suites wait for.

use crate::support::network::{Network, Rules};
use crate::support::until;

/// So many orderers, which also log what Fabric's do at level DEBUG.
async fn talkative(count: usize, rules: &Rules) -> Network {
    let mut network = Network::draw_up(count, count, rules, |_| ()).await;
    for number in 0..count {
        network.orderers[number].log_level("info:orderer.consensus.etcdraft=debug");
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network
}

/// Waits until an orderer has written these, one after the other.
async fn says(network: &Network, number: usize, words: &[&str]) {
    until(&format!("orderer{number} says {words:?}"), async || {
        let log = network.orderers[number].log();
        let mut rest = log.as_str();
        for words in words {
            rest = rest.split_once(words)?.1;
        }
        Some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_leader_names_those_that_are_left() {
    let all = [0, 1, 2];
    // The new leader must stay until it has logged the active nodes.
    let mut network = talkative(3, &Rules::stable_leader()).await;
    let lost = network.leader(&all).await;
    let left: Vec<usize> = all.into_iter().filter(|number| *number != lost).collect();
    network.orderers[lost].kill();
    let leader = network.leader(&left).await;
    // It counts itself first, as Fabric's does.
    let other = left.iter().find(|number| **number != leader).unwrap();
    let active = format!(
        "Current active nodes in cluster are: [{} {}]",
        leader + 1,
        other + 1
    );
    let succeeded = format!("Raft leader changed: 0 -> {} ", leader + 1);
    says(&network, leader, &[&succeeded, &active]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_of_two_steps_down_and_says_how_small_the_cluster_is() {
    let mut network = talkative(2, &Rules::default()).await;
    let leader = network.leader(&[0, 1]).await;
    network.orderers[1 - leader].kill();
    let down = format!(
        "{} stepped down to follower since quorum is not active",
        leader + 1
    );
    let words = [down.as_str(), "No leader is present, cluster size is 2"];
    says(&network, leader, &words).await;
}
