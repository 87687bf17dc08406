//! Backup and restore, including fork detection.

use std::fs;

use quorate_testkit::poll::until;
use quorate_testkit::tier;

use super::{channel, command, run_ok, text, wait_until_voting};
use crate::cluster::support::{
    ALL, Load, Network, SETTINGS, check_ledgers, check_load, failover_limit,
};
use crate::orderer_harness::CHANNEL;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_orderer_needs_no_join() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let leader = network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 51);
    load.wait_for_progress(100).await;
    let lost = (leader + 1) % 3;
    let backup = tempfile::tempdir().unwrap();
    let to = text(backup.path());
    // Back up the running orderer twice. The second backup is incremental.
    run_ok(&network.orderers[lost], &["backup", "--to", to]);
    load.wait_for_progress(100).await;
    run_ok(&network.orderers[lost], &["backup", "--to", to]);
    command(&network.orderers[lost], &["verify", "--ledger", to]).assert_success(&["intact"]);
    // An unreadable ledger does not prevent the backup or verification of other channels.
    let several = tempfile::tempdir().unwrap();
    let copy = tempfile::tempdir().unwrap();
    let from = text(several.path());
    let copy = text(copy.path());
    run_ok(&network.orderers[lost], &["backup", "--to", from]);
    let broken = several.path().join("chains/a-broken-one");
    fs::create_dir(&broken).unwrap();
    fs::write(broken.join("blockfile_000001"), "").unwrap();
    for (arguments, code, good) in [
        (&["backup", "--ledger", from, "--to", copy][..], 1, "channel books: blocks 0 to"),
        (&["verify", "--ledger", from][..], 3, "channel books: intact"),
    ] {
        let outcome = command(&network.orderers[lost], arguments);
        assert_eq!(outcome.code, code);
        outcome.assert_contains(&[good, "a-broken-one", "the file is missing"]);
    }
    // `status` fails for an unknown channel.
    command(&network.orderers[lost], &["status", "-c", "boks"])
        .assert_failure(&["does not have channel boks"]);
    // A ledger in use is not restored.
    command(&network.orderers[lost], &["restore", "--from", to])
        .assert_failure(&["in use by another process"]);

    load.wait_for_progress(100).await;
    network.orderers[lost].wipe();
    command(&network.orderers[lost], &["restore", "--from", to])
        .assert_success(&["will not vote until a leader"]);
    network.run(lost).await;
    wait_until_voting(&network, lost).await;
    network.orderers[lost].assert_logged("takes no part in elections");
    network.wait_for_sync(&ALL).await;
    // The restored orderer counts towards the quorum again.
    load.assert_progress_without(&mut network, leader, 50).await;
    check_load(&network, &ALL, load).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `single_orderer_recovers_from_wal_loss`"]
async fn channel_restarts_from_longest_ledger_after_losing_all_wals() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let load = Load::start(&network, &ALL, 4, 54);
    load.wait_for_progress(150).await;
    for number in ALL {
        network.kill_and_delete(number, "wal");
    }
    let mut submissions = load.stop().await;

    // No leader can be elected, and every orderer logs why.
    network.run_all(&ALL).await;
    tokio::time::sleep(tier::scale(1, 4) * failover_limit(&SETTINGS)).await;
    let mut longest = (0, 0);
    for number in ALL {
        command(&network.orderers[number], &["status"]).assert_contains(&["NO LEADER"]);
        network.orderers[number].assert_logged("`quorate orderer restore --begin-at`");
        longest = longest.max((network.orderers[number].height().await, number));
        network.orderers[number].kill();
    }
    let (_, longest) = longest;
    let backup = tempfile::tempdir().unwrap();
    let at = text(backup.path());
    let output = run_ok(&network.orderers[longest], &["backup", "--to", at]);
    let hash = output.split("newest hash ").nth(1).unwrap();
    let hash = &hash[..64];

    let wrong = hash.replace(&hash[..1], "x");
    let wrong = ["restore", "--from", at, "--begin-at", &wrong];
    command(&network.orderers[0], &wrong).assert_failure(&[]);
    // Two orderers restart the channel. The third finds it running and catches up.
    let last: usize = ALL[2];
    let first: Vec<usize> = ALL[..2].to_vec();
    let start = ["restore", "--from", at, "--begin-at", hash];
    let offline = [&start[..], &["--offline"]].concat();
    for number in &first {
        let ledger = network.orderers[*number].data("ledger");
        std::fs::remove_dir_all(ledger.join("chains")).unwrap();
        // No orderer is reachable, so `--offline` is required.
        command(&network.orderers[*number], &start).assert_failure(&["--offline"]);
        run_ok(&network.orderers[*number], &offline);
    }
    network.run_all(&first).await;
    network.leader(&first).await;
    let load = Load::start(&network, &first, 4, 55);
    load.wait_for_progress(50).await;
    command(&network.orderers[last], &start).assert_failure(&["is already running"]);
    network.run(last).await;
    network.wait_for_sync(&ALL).await;
    wait_until_voting(&network, last).await;
    // The third orderer counts towards the quorum again.
    load.assert_progress_without(&mut network, first[0], 50).await;
    network.wait_for_sync(&ALL).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &ALL, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_orderer_recovers_from_wal_loss() {
    let mut network = Network::start(1, 1, &SETTINGS).await;
    let load = Load::start(&network, &[0], 4, 56);
    load.wait_for_progress(100).await;
    network.kill_and_delete(0, "wal");
    let mut submissions = load.stop().await;
    let backup = tempfile::tempdir().unwrap();
    let at = text(backup.path());
    let output = run_ok(&network.orderers[0], &["backup", "--to", at]);
    let hash = output.split("newest hash ").nth(1).unwrap();
    let hash = &hash[..64];
    let restore = ["restore", "--from", at, "--begin-at", hash, "--offline"];
    run_ok(&network.orderers[0], &restore);
    for _ in 0..2 {
        network.run(0).await;
        network.leader(&[0]).await;
        let load = Load::start(&network, &[0], 4, 57 + submissions.len() as u64);
        load.wait_for_progress(50).await;
        submissions.extend(load.stop().await);
        network.orderers[0].kill();
    }
    network.run(0).await;
    network.leader(&[0]).await;
    check_ledgers(&network, &[0], &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forked_backup_is_rejected() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let load = Load::start(&network, &ALL, 4, 52);
    load.wait_for_progress(50).await;
    load.stop().await;
    let backup_height = network.wait_for_sync(&ALL).await;
    let backup = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let from = text(backup.path());
    let other = text(other.path());
    run_ok(&network.orderers[0], &["backup", "--to", from]);

    // Wipe all orderers and restart the channel from its genesis block.
    for number in ALL {
        network.orderers[number].wipe();
    }
    // No orderer is reachable, so `--offline` is required.
    command(&network.orderers[0], &["restore", "--from", from]).assert_failure(&["--offline"]);
    for number in ALL {
        network.run_and_join(number).await;
    }
    network.leader(&ALL).await;
    // With only the genesis block, the orderers do not conflict with the backup but are behind it.
    network.orderers[0].kill();
    until("restore detects the restarted channel", async || {
        let rejected = command(&network.orderers[0], &["restore", "--from", from]);
        assert_eq!(rejected.code, 1);
        let text = rejected.text();
        text.contains("was restarted from an earlier block")
    })
    .await;
    network.run(0).await;
    let load = Load::start(&network, &ALL, 4, 53);
    // A fork is reported only once the new chain is at least as long as the backup.
    while network.wait_for_sync(&ALL).await <= backup_height {
        load.wait_for_progress(100).await;
    }
    run_ok(&network.orderers[1], &["backup", "--to", other]);

    network.orderers[0].wipe();
    for how in [
        &["restore", "--from", from][..],
        &["restore", "--from", from, "--offline", "--compare", other],
    ] {
        command(&network.orderers[0], how).assert_failure(&["fork detected in channel"]);
        assert!(!network.orderers[0].data("ledger/chains/books").exists());
    }
    command(&network.orderers[0], &["restore", "--from", other, "--compare", other])
        .assert_success(&["common blocks are identical"]);
    network.run(0).await;
    network.wait_for_sync(&ALL).await;
    check_load(&network, &ALL, load).await;
}

/// All orderers lose their WALs. Two also lose their ledgers and restart the channel without the
/// third orderer's blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a slower variant of `forked_backup_is_rejected`"]
async fn forked_orderer_reports_fork_and_rejoins() {
    let mut network = Network::start(3, 3, &SETTINGS).await;
    let all = [0, 1, 2];
    let others = [0, 1];
    let forked = 2;
    let load = Load::start(&network, &all, 4, 58);
    load.wait_for_acks(tier::scale(20, 60)).await;
    load.stop().await;
    network.wait_for_sync(&all).await;
    network.kill_all(&all);
    network.orderers[forked].delete_data("wal");
    for number in others {
        network.orderers[number].delete_data("");
        network.run_and_join(number).await;
    }
    network.leader(&others).await;
    // Create a different chain that is shorter than the third orderer's.
    let load = Load::start(&network, &others, 1, 59);
    load.wait_for_progress(5).await;
    let mut submissions = load.stop().await;

    network.run(forked).await;
    let orderer = &network.orderers[forked];
    orderer.wait_for_status(CHANNEL, "consenter", "failed").await;
    orderer.assert_logged("these are two forks");
    command(orderer, &["status"]).assert_contains(&["these are two forks"]);

    // Back up the forked chain, then replace it with the majority's chain.
    let kept = tempfile::tempdir().unwrap();
    run_ok(orderer, &["backup", "--to", text(kept.path())]);
    let genesis = network.path().join("genesis.block");
    fs::write(&genesis, &network.genesis).unwrap();
    channel(orderer, &["remove", "-c", CHANNEL]);
    until("the channel is gone", async || orderer.describe().await.is_none()).await;
    channel(orderer, &["join", "-b", text(&genesis)]);
    network.wait_for_sync(&all).await;
    wait_until_voting(&network, forked).await;
    // The rejoined orderer counts towards the quorum again.
    network.orderers[0].kill();
    let load = Load::start(&network, &all, 4, 60);
    load.wait_for_progress(50).await;
    network.run(0).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &all, &submissions).await;
}
