//! Bit flips in block files, the block index and the WAL.

use std::fs;

use quorate_testkit::poll::until;
use quorate_testkit::tier;

use super::{
    block_file, chain_dir, command, flip_bit, flip_last_bit, newest_wal_segment, run_ok, text,
    wait_until_voting,
};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_load};
use crate::orderer_harness::CHANNEL;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_old_block_is_restored_from_backup() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 31);
    // Enough that the middle of the block file is behind the genesis block.
    load.wait_for_acks(tier::scale(30, 300)).await;
    network.wait_for_sync(&ALL).await;
    let corrupted = (leader + 1) % 3;
    command(&network.orderers[corrupted], &["verify"]).assert_success(&["intact"]);
    let backup = tempfile::tempdir().unwrap();
    let to = text(backup.path());
    run_ok(&network.orderers[corrupted], &["backup", "--to", to]);

    network.orderers[corrupted].kill();
    let file = block_file(&network.orderers[corrupted], 0);
    let at = flip_bit(&file, 1, 2);
    command(&network.orderers[corrupted], &["verify"])
        .assert_failure(&[&format!("{} at offset", file.display())]);
    // The damage outranks a channel that cannot be read.
    let unreadable = chain_dir(&network.orderers[corrupted]).with_file_name("unreadable");
    fs::create_dir_all(unreadable.join("blockfile_000000")).unwrap();
    assert_eq!(command(&network.orderers[corrupted], &["verify", "-c", "unreadable"]).code, 3);
    assert_eq!(command(&network.orderers[corrupted], &["verify"]).code, 1);
    fs::remove_dir_all(unreadable).unwrap();
    let json = command(&network.orderers[corrupted], &["verify", "--json"]);
    let reports: serde_json::Value = serde_json::from_str(&json.out).unwrap();
    let finding = &reports[0]["findings"][0];
    let block = finding["block"].as_u64().unwrap();
    let offset = finding["offset"].as_u64().unwrap();
    assert!(offset <= at as u64 && block > 0, "{finding}");

    // The orderer delivers intact blocks and fails at the corrupt block.
    network.run(corrupted).await;
    wait_until_voting(&network, corrupted).await;
    let client = network.orderers[corrupted].client();
    let height = network.orderers[corrupted].height().await;
    assert!(client.fetch_chain(block, &network.admin).await.is_ok());
    let fetched = client.fetch_chain(height, &network.admin).await;
    let rejected = fetched.unwrap_err();
    assert!(rejected.contains("ServiceUnavailable"), "{rejected}");
    network.orderers[corrupted]
        .assert_logged(&format!("block file {} is corrupt at offset", file.display()));
    load.wait_for_progress(50).await;

    // A damaged ledger does not get into a backup.
    command(&network.orderers[corrupted], &["backup", "--to", to]).assert_failure(&[]);
    // Restore does not overwrite the corrupt ledger.
    network.orderers[corrupted].kill();
    command(&network.orderers[corrupted], &["restore", "--from", to])
        .assert_failure(&["run `quorate orderer verify` to find out which"]);

    // Remedy: move the ledger away and restore the backup.
    let dir = chain_dir(&network.orderers[corrupted]);
    fs::rename(&dir, backup.path().join("damaged")).unwrap();
    let output = run_ok(&network.orderers[corrupted], &["restore", "--from", to]);
    assert!(output.contains("common blocks are identical"), "{output}");
    assert!(output.contains("are in the ledger"), "{output}");
    network.run(corrupted).await;
    network.wait_for_sync(&ALL).await;
    run_ok(&network.orderers[corrupted], &["verify"]);
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `corrupt_old_block_is_restored_from_backup`"]
async fn corrupt_newest_block_fails_channel_until_rejoin() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 32);
    load.wait_for_progress(100).await;
    network.wait_for_sync(&ALL).await;
    let corrupted = (leader + 1) % 3;
    network.orderers[corrupted].stop().await;
    let file = block_file(&network.orderers[corrupted], 0);
    flip_last_bit(&file);
    let ledger = network.orderers[corrupted].data("ledger");
    let incarnation = ledger.join(format!("incarnation/{CHANNEL}.incarnation"));
    flip_bit(&incarnation, 0, 1);

    network.run(corrupted).await;
    let described = network.orderers[corrupted].describe().await.unwrap();
    assert_eq!(described.status, "failed");
    network.orderers[corrupted].assert_logged(&format!("Channel {CHANNEL} cannot be served"));
    network.orderers[corrupted].assert_logged(&format!("{} is corrupt at offset", file.display()));
    network.orderers[corrupted].assert_logged("join the channel again");
    load.wait_for_progress(50).await;

    // Repair the files in place. The WAL must have survived the failed start.
    network.orderers[corrupted].stop().await;
    flip_last_bit(&file);
    flip_bit(&incarnation, 0, 1);
    network.run(corrupted).await;
    wait_until_voting(&network, corrupted).await;
    let log = network.orderers[corrupted].log();
    assert!(!log.contains("is lost"), "{log}");
    network.wait_for_sync(&ALL).await;

    // Alternative remedy: remove the channel and join it again.
    network.orderers[corrupted].stop().await;
    flip_last_bit(&file);
    network.run(corrupted).await;
    network.orderers[corrupted].leave(CHANNEL).await;
    until("the channel is gone", async || network.orderers[corrupted].describe().await.is_none())
        .await;
    network.orderers[corrupted].join(&network.genesis).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, corrupted).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_index_is_rebuilt() {
    let mut network = Network::start(1, 1, &SETTINGS).await;
    let load = Load::start(&network, &[0], 4, 33);
    load.wait_for_acks(tier::scale(30, 300)).await;
    let index = chain_dir(&network.orderers[0]).join("index.quorate");
    for (numerator, denominator) in [(1, 3), (2, 3), (1, 1000)] {
        network.orderers[0].kill();
        flip_bit(&index, numerator, denominator);
        network.run(0).await;
        load.wait_for_progress(20).await;
        let height = network.orderers[0].height().await;
        let client = network.orderers[0].client();
        client.fetch_chain(height, &network.admin).await.unwrap();
    }
    run_ok(&network.orderers[0], &["verify"]);
    check_load(&network, &[0], load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_wal_prevents_startup_until_moved() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 34);
    load.wait_for_acks(tier::scale(20, 150)).await;
    network.wait_for_sync(&ALL).await;
    let corrupted = (leader + 1) % 3;
    network.orderers[corrupted].kill();
    let file = newest_wal_segment(&network.orderers[corrupted]);
    flip_bit(&file, 1, 2);

    let orderer = &mut network.orderers[corrupted];
    let reason = format!("{} is damaged at offset", file.display());
    orderer.assert_start_fails(&reason).await;
    orderer.assert_logged("move the directory");
    load.wait_for_progress(50).await;

    // Remedy: move the WAL away.
    let dir = file.parent().unwrap();
    fs::rename(dir, dir.with_file_name("_log.damaged")).unwrap();
    network.run(corrupted).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, corrupted).await;
    // After catching up, the orderer counts towards the quorum again.
    load.assert_progress_without(&mut network, leader, 50).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}
