//! Pruning old blocks into an archive.

use std::fs;
use std::path::Path;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_fabric::BlockNumber;

use super::{block_file, chain_dir, command, run_ok, text, wait_until_voting};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_ledgers};
use crate::command::CommandOutput;
use crate::orderer_harness::client::Submissions;
use crate::orderer_harness::{CHANNEL, Orderer};

/// The number of 900 KB envelopes needed to fill more than one 64 MiB block file.
const ENVELOPES: usize = 80;

const KEEP_FIVE: [&str; 2] = ["--keep-blocks", "5"];

fn prune(orderer: &Orderer, archive: &Path, options: &[&str]) -> CommandOutput {
    let prune = ["prune", "-c", CHANNEL, "--archive", text(archive)];
    command(orderer, &[&prune, options].concat())
}

/// Starts `count` orderers and fills the first block file of each.
async fn filled_network(count: usize) -> (Network, Submissions) {
    let settings = ChannelSpec { snapshot_bytes: 4_000_000, ..SETTINGS };
    let network = Network::start(count, count, &settings).await;
    let all: Vec<usize> = (0..count).collect();
    let client = network.orderers[network.leader(&all).await].client();
    let submissions = client.submit_large(0..ENVELOPES, 900_000, &network.admin).await;
    network.wait_for_sync(&all).await;
    (network, submissions)
}

/// Moves the first block file of the running orderer `pruned` to `archive`, and restarts that
/// orderer.
async fn prune_running(network: &mut Network, load: &Load, pruned: usize, archive: &Path) {
    let height = network.orderers[pruned].height().await;
    let to = text(archive);
    let target = &network.orderers[pruned];
    // Pruning a running orderer requires its admin endpoint.
    prune(target, archive, &KEEP_FIVE).assert_failure(&["admin endpoint"]);
    // The archive must not be the ledger itself.
    let ledger = target.data("ledger");
    prune(target, &ledger, &KEEP_FIVE).assert_failure(&["choose another directory"]);
    assert!(block_file(target, 0).exists());

    let admin = target.admin_options();
    let admin = admin.each_ref().map(String::as_str);
    prune(target, archive, &[&KEEP_FIVE[..], &admin].concat()).assert_success(&["1 block file(s)"]);
    assert!(!block_file(target, 0).exists());
    assert!(archive.join("chains/books/blockfile_000000").exists());
    // Pruning again with the same or a lower limit removes nothing.
    for more in [KEEP_FIVE, ["--below", "3"]] {
        prune(target, archive, &[&more[..], &admin].concat())
            .assert_success(&["nothing to remove"]);
    }
    run_ok(target, &["verify", "--ledger", to]);
    command(target, &["verify"]).assert_success(&["older blocks were pruned"]);
    let client = target.client();
    let blocks = client.fetch_chain(height, &network.admin).await.unwrap();
    let first = blocks[0].number().0;
    assert!(first > 50, "{first}");
    load.wait_for_progress(30).await;

    // The pruned orderer restarts and serves again.
    network.crash_and_restart(pruned).await;
    wait_until_voting(network, pruned).await;
    load.wait_for_progress(30).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: fills several block files"]
async fn running_orderer_moves_old_blocks_to_the_archive() {
    let (mut network, _) = filled_network(1).await;
    let archive = tempfile::tempdir().unwrap();
    let load = Load::start(&network, &[0], 2, 61);
    prune_running(&mut network, &load, 0, archive.path()).await;
    load.stop().await;

    let orderer = &mut network.orderers[0];
    orderer.kill();
    command(orderer, &["verify"]).assert_success(&["intact"]);

    orderer.delete_data("");
    run_ok(orderer, &["restore", "--offline", "--from", text(archive.path())]);
    assert!(block_file(orderer, 0).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: writes and verifies a 64 MiB block file many times"]
async fn channel_keeps_ordering_after_pruning() {
    let (mut network, mut submissions) = filled_network(3).await;
    let leader = network.leader(&ALL).await;
    let pruned = (leader + 1) % 3;
    let whole = (leader + 2) % 3;
    let archive = tempfile::tempdir().unwrap();
    let to = text(archive.path());
    let load = Load::start(&network, &ALL, 2, 61);
    prune_running(&mut network, &load, pruned, archive.path()).await;
    network.wait_for_sync(&ALL).await;

    // A wiped orderer replicates from the orderer that still has all blocks.
    network.orderers[leader].wipe();
    network.run_and_join(leader).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, leader).await;
    assert!(block_file(&network.orderers[leader], 0).exists());

    // Once no orderer has the old blocks, they are restored from the archive.
    let others = tempfile::tempdir().unwrap();
    network.orderers[whole].kill();
    prune(&network.orderers[whole], others.path(), &KEEP_FIVE).assert_success(&["1 block file(s)"]);
    network.run(whole).await;
    wait_until_voting(&network, whole).await;
    network.orderers[leader].wipe();
    command(&network.orderers[leader], &["restore", "--from", to])
        .assert_success(&["common blocks are identical"]);
    network.run(leader).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, leader).await;
    load.wait_for_progress(30).await;
    submissions.extend(load.stop().await);
    network.wait_for_sync(&ALL).await;
    // Only the restored orderer has the whole chain.
    let blocks = check_ledgers(&network, &[leader], &submissions).await;
    assert_eq!(blocks[0].number(), BlockNumber::ZERO);
    for number in ALL {
        network.orderers[number].kill();
        command(&network.orderers[number], &["verify"]).assert_success(&["intact"]);
    }
    let files = fs::read_dir(chain_dir(&network.orderers[leader])).unwrap();
    assert!(files.count() > 2);
}
