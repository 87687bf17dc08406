//! Disks that are lost or rolled back to an earlier state.

use std::fs;
use std::ops::Range;
use std::time::Duration;

use prost::Message as _;
use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::directory;
use quorate_testkit::poll::until;
use quorate_testkit::tier;
use rand::RngExt as _;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::time::sleep;

use super::{command, wait_until_voting};
use crate::cluster::support::{
    ALL, Interruption, Load, Network, SETTINGS, STABLE_LEADER, check_ledgers, check_load,
    failover_limit,
};
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::Submissions;

const BUFFER: &str = "GENERAL_CLUSTER_REPLICATIONBUFFERSIZE";

/// Starts three orderers and a load, and waits for `acknowledged` transactions. Also returns the
/// number of the leader.
async fn start_loaded(
    spec: &ChannelSpec,
    seed: u64,
    acknowledged: usize,
) -> (Network, Load, usize) {
    let network = Network::start(3, 3, spec).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, seed);
    load.wait_for_progress(acknowledged).await;
    (network, load, leader)
}

/// Kills an orderer, copies its disk, restarts it and waits until it catches up. Returns the copy.
async fn take_disk_image(network: &mut Network, number: usize) -> TempDir {
    let image = tempfile::tempdir().unwrap();
    network.orderers[number].kill();
    directory::copy(&network.orderers[number].data(""), image.path()).unwrap();
    network.run(number).await;
    network.wait_for_sync(&ALL).await;
    image
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_orderer_recovers_by_rejoining() {
    let (mut network, load, leader) = start_loaded(&SETTINGS, 21, 150).await;
    let wiped = (leader + 1) % 3;
    network.orderers[wiped].wipe();
    load.wait_for_progress(50).await;
    network.run(wiped).await;
    assert!(network.orderers[wiped].describe().await.is_none());
    let latest = network.latest_config(leader).await.encode_to_vec();
    network.orderers[wiped].join(&latest).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, wiped).await;
    // The rejoined orderer counts towards the quorum, so another may fail.
    load.assert_progress_without(&mut network, leader, 50).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `wiped_orderer_recovers_by_rejoining`"]
async fn wiped_orderer_joined_with_genesis_block_does_not_vote() {
    let (mut network, load, leader) = start_loaded(&SETTINGS, 25, 50).await;
    let wiped = (leader + 1) % 3;
    let lagging = (leader + 2) % 3;
    network.orderers[lagging].kill();
    load.wait_for_progress(50).await;
    network.orderers[leader].kill();
    network.orderers[wiped].wipe();
    network.run(lagging).await;
    network.run_and_join(wiped).await;
    network.orderers[wiped].wait_for_log("the group is not new").await;
    sleep(2 * failover_limit(&SETTINGS)).await;
    command(&network.orderers[lagging], &["status"]).assert_failure(&["NO LEADER"]);

    network.run(leader).await;
    wait_until_voting(&network, wiped).await;
    load.wait_for_progress(50).await;
    check_load(&network, &ALL, load).await;
}

/// The whole disk is rolled back, as with a virtual machine snapshot. The leader can prove to the
/// orderer that it has lost entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `rolled_back_orderer_without_wal_does_not_vote`"]
async fn leader_repairs_rolled_back_disk() {
    // The leader is alone for a moment. If it stepped down, it would forget what the old disk had
    // acknowledged.
    let (mut network, load, leader) = start_loaded(&STABLE_LEADER, 22, 100).await;
    let old = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let image = take_disk_image(&mut network, old).await;
    load.wait_for_progress(100).await;
    // With the third orderer down, new entries exist only on the leader and on the disk that will
    // be rolled back.
    network.orderers[other].kill();
    load.wait_for_progress(100).await;
    network.orderers[old].wipe();
    directory::copy(image.path(), &network.orderers[old].data("")).unwrap();
    network.run(old).await;
    // The orderer cannot rule out that it voted for the third orderer in a later term.
    let raft_id = other + 1;
    let waits = format!("have reported their term, and consenters [{raft_id}] have not");
    network.orderers[old].wait_for_log(&waits).await;
    network.run(other).await;
    load.wait_for_progress(50).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

/// A disk is rolled back while the leader is paused. With its old WAL, the orderer could elect a
/// leader that lacks acknowledged entries. The guide therefore says to delete the WAL, and the
/// marker next to the ledgers tells the orderer that it is recovering.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolled_back_orderer_without_wal_does_not_vote() {
    let (mut network, load, leader) = start_loaded(&SETTINGS, 24, 100).await;
    let old = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let image = take_disk_image(&mut network, old).await;
    network.orderers[other].kill();
    load.wait_for_progress(100).await;
    network.orderers[old].kill();
    network.orderers[leader].signal(Signal::STOP).unwrap();
    network.orderers[old].delete_data("");
    directory::copy(image.path(), &network.orderers[old].data("")).unwrap();
    network.orderers[old].delete_data("wal/_log");
    network.run(old).await;
    network.run(other).await;
    let before = load.acknowledged();
    let window = tier::scale(2, 4) * failover_limit(&SETTINGS);
    load.at_high_rate(sleep(window)).await;
    assert_eq!(load.acknowledged(), before, "two outdated consenters formed a quorum");
    command(&network.orderers[old], &["status"])
        .assert_failure(&["does not vote until a leader", "NO LEADER"]);

    network.orderers[leader].signal(Signal::CONT).unwrap();
    load.wait_for_progress(50).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts orderers seven times under load"]
async fn lost_snapshots_and_wal_lose_no_data() {
    let (mut network, load, _) = start_loaded(&SETTINGS, 23, 100).await;
    // Delete the snapshots of each orderer in turn, then of all at once.
    for number in ALL {
        network.kill_and_delete(number, "snap");
        network.run(number).await;
        load.wait_for_progress(30).await;
    }
    for number in ALL {
        network.kill_and_delete(number, "snap");
    }
    network.run_all(&ALL).await;
    load.wait_for_progress(30).await;
    // Delete one orderer's WAL. The orderer logs the loss and recovers from the leader.
    network.kill_and_delete(1, "wal");
    network.run(1).await;
    network.orderers[1].assert_logged("is lost: this orderer takes no part in elections");
    load.wait_for_progress(30).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

/// Submits one transaction per number, each large enough to fill a block.
async fn fill(network: &Network, through: usize, numbers: Range<usize>) -> Submissions {
    let client = network.orderers[through].client();
    client.submit_large(numbers, 70_000, &network.admin).await
}

/// Missing blocks are transferred in batches, and each batch must link to the previous one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of the long absence in `three_orderers_lose_no_acknowledged_envelope`"]
async fn lagging_consenter_fetches_missing_blocks() {
    let (missed, again, kills) = tier::scale((16, 8, 2), (250, 60, 5));
    // The log keeps the last blocks only.
    let settings = ChannelSpec { snapshot_bytes: 1, ..STABLE_LEADER };
    let mut network = Network::start(3, 3, &settings).await;
    let leader = network.leader(&ALL).await;
    let away = (leader + 1) % 3;
    network.orderers[away].kill();
    if !tier::is_full() {
        // A small buffer splits even a few blocks into several batches.
        network.orderers[away].set(BUFFER, "256 KB");
    }
    let mut submissions = fill(&network, leader, 0..missed).await;
    network.run(away).await;
    network.wait_for_sync(&ALL).await;
    network.orderers[away].assert_logged("Catching up with snapshot taken at block [");
    // Scripts count these files: one directory per channel, one file per snapshot, and nothing
    // else.
    let count = |number: usize, dir: &str| {
        let dir = network.orderers[number].data("snap").join(dir);
        fs::read_dir(dir).unwrap().count()
    };
    until("the leader has five snapshot files and the follower has one", async || {
        (count(leader, CHANNEL), count(away, CHANNEL)) == (5, 1)
    })
    .await;
    assert_eq!((count(leader, ""), count(away, "")), (1, 1));
    wait_until_voting(&network, away).await;

    // Catch-up resumes after a kill.
    network.orderers[away].kill();
    submissions.extend(fill(&network, leader, missed..missed + again).await);
    let mut rng = tier::rng();
    for _ in 0..kills {
        network.run(away).await;
        sleep(Duration::from_millis(rng.random_range(0..100))).await;
        network.orderers[away].kill();
    }
    network.run(away).await;
    wait_until_voting(&network, away).await;
    check_ledgers(&network, &ALL, &submissions).await;
}

/// A joining orderer reports its progress and is killed repeatedly before it has all blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: kills a joining orderer repeatedly"]
async fn replication_resumes_after_kill() {
    let (blocks, kills) = tier::scale((60, 3), (300, 12));
    let mut network = Network::start(2, 1, &SETTINGS).await;
    let submissions = fill(&network, 0, 0..blocks).await;
    let expected = network.orderers[0].height().await;

    // At first slowly, and block by block: 14 blocks per second leave time to observe the progress.
    network.switch.isolate([1], Interruption::Slow);
    network.orderers[1].set(BUFFER, "64 KB");
    network.run_and_join(1).await;
    let joiner = &network.orderers[1];
    let shown = until("the orderer reports replication progress", async || {
        joiner.describe().await?.replication
    })
    .await;
    // Freeze the transfer, so that it cannot finish before the checks below.
    network.switch.isolate([1], Interruption::Silent);
    assert!(shown.height < expected && shown.target >= expected, "{shown:?} of {expected}");
    let metric = "quorate_replication_target_height";
    let target = until("the metric reports the target height", async || {
        joiner.metric(metric, CHANNEL).await
    })
    .await;
    assert_eq!(target, shown.target);
    command(joiner, &["status"]).assert_contains(&[&format!(" of {target} blocks, ")]);
    network.orderers[1].kill();
    network.orderers[1].unset(BUFFER);
    network.switch.heal();
    network.run(1).await;

    let mut rng = tier::rng();
    let mut heights = vec![shown.height];
    for _ in 1..kills {
        sleep(Duration::from_millis(rng.random_range(0..60))).await;
        heights.push(network.orderers[1].height().await);
        network.crash_and_restart(1).await;
    }
    println!("killed with {heights:?} of {expected} blocks");
    // No restart lost any blocks.
    assert!(heights.is_sorted(), "{heights:?}");
    network.orderers[1].wait_until_follower().await;
    network.wait_for_sync(&[0, 1]).await;
    check_ledgers(&network, &[0], &submissions).await;
}
