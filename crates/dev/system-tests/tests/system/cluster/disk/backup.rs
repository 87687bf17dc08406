//! Backup and restore, including fork detection.

use std::fs;

use quorate_testkit::tier;

use super::{channel, command, run_ok, text, wait_until_voting};
use crate::cluster::support::checker::check_ledgers;
use crate::cluster::support::client::Load;
use crate::cluster::support::network::{CHANNEL, ChannelSettings, Network};
use crate::cluster::support::until;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_orderer_needs_no_join() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 51);
    load.wait_for_progress(100).await;
    let lost = (leader + 1) % 3;
    let backup = tempfile::tempdir().unwrap();
    let to = text(backup.path());
    // Back up the running orderer twice. The second backup is incremental.
    run_ok(&network.orderers[lost], &["backup", "--to", to]);
    load.wait_for_progress(100).await;
    run_ok(&network.orderers[lost], &["backup", "--to", to]);
    let output = run_ok(&network.orderers[lost], &["verify", "--ledger", to]);
    assert!(output.contains("intact"), "{output}");
    // An unreadable ledger does not prevent the backup or verification of other channels.
    let (several, copy) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, copy) = (text(several.path()), text(copy.path()));
    run_ok(&network.orderers[lost], &["backup", "--to", from]);
    let broken = several.path().join("chains/a-broken-one");
    fs::create_dir(&broken).unwrap();
    fs::write(broken.join("blockfile_000001"), "").unwrap();
    for (arguments, code, good) in [
        (
            &["backup", "--ledger", from, "--to", copy][..],
            1,
            "channel books: blocks 0 to",
        ),
        (
            &["verify", "--ledger", from][..],
            2,
            "channel books: intact",
        ),
    ] {
        let outcome = command(&network.orderers[lost], arguments);
        assert_eq!(outcome.code, code);
        for words in [good, "a-broken-one", "the file is missing"] {
            assert!(outcome.text.contains(words), "{}", outcome.text);
        }
    }
    // `status` fails for an unknown channel.
    let absent = command(&network.orderers[lost], &["status", "-c", "boks"]);
    assert_eq!(absent.code, 1);
    assert!(
        absent.text.contains("does not have channel boks"),
        "{}",
        absent.text
    );
    // A ledger in use is not restored.
    let rejected = command(&network.orderers[lost], &["restore", "--from", to]);
    assert_eq!(rejected.code, 1);
    assert!(
        rejected.text.contains("in use by another process"),
        "{}",
        rejected.text
    );

    load.wait_for_progress(100).await;
    network.orderers[lost].kill();
    network.orderers[lost].delete_data("");
    let output = run_ok(&network.orderers[lost], &["restore", "--from", to]);
    assert!(output.contains("will not vote until a leader"), "{output}");
    network.run(lost).await;
    wait_until_voting(&network, lost).await;
    let log = network.orderers[lost].log();
    assert!(log.contains("takes no part in elections"), "{log}");
    network.wait_for_sync(&all).await;
    // The restored orderer counts towards the quorum again.
    network.orderers[leader].kill();
    load.wait_for_progress(50).await;
    network.run(leader).await;
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn channel_restarts_from_longest_ledger_after_losing_all_wals() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 54);
    load.wait_for_progress(150).await;
    for number in all {
        network.orderers[number].kill();
        network.orderers[number].delete_data("wal");
    }
    let mut submissions = load.stop().await;

    // No leader can be elected, and every orderer logs why.
    for number in all {
        network.run(number).await;
    }
    tokio::time::sleep(tier::scale(1, 4) * ChannelSettings::default().failover_limit()).await;
    let mut longest = (0, 0);
    for number in all {
        let status = command(&network.orderers[number], &["status"]);
        assert!(status.text.contains("NO LEADER"), "{}", status.text);
        let log = network.orderers[number].log();
        assert!(
            log.contains("`quorate orderer restore --begin-at`"),
            "{log}"
        );
        longest = longest.max((network.orderers[number].height().await, number));
        network.orderers[number].kill();
    }
    let (_, longest) = longest;
    let backup = tempfile::tempdir().unwrap();
    let at = text(backup.path());
    let output = run_ok(&network.orderers[longest], &["backup", "--to", at]);
    let hash = output.split("newest hash ").nth(1).unwrap();
    let hash = &hash[..64];

    let wrong = command(
        &network.orderers[0],
        &[
            "restore",
            "--from",
            at,
            "--begin-at",
            &hash.replace(&hash[..1], "x"),
        ],
    );
    assert_eq!(wrong.code, 1);
    // Two orderers restart the channel. The third finds it running and catches up.
    let (last, first): (usize, Vec<usize>) = (all[2], all[..2].to_vec());
    for number in &first {
        let ledger = network.orderers[*number].data("ledger");
        std::fs::remove_dir_all(ledger.join("chains")).unwrap();
        let start = ["restore", "--from", at, "--begin-at", hash];
        // No orderer is reachable, so `--offline` is required.
        let rejected = command(&network.orderers[*number], &start);
        assert_eq!(rejected.code, 1);
        assert!(rejected.text.contains("--offline"), "{}", rejected.text);
        run_ok(
            &network.orderers[*number],
            &[&start[..], &["--offline"]].concat(),
        );
    }
    for number in &first {
        network.run(*number).await;
    }
    network.leader(&first).await;
    let load = Load::start(&network, &first, 4, 55);
    load.wait_for_progress(50).await;
    let rejected = command(
        &network.orderers[last],
        &["restore", "--from", at, "--begin-at", hash],
    );
    assert_eq!(rejected.code, 1);
    assert!(
        rejected.text.contains("is already running"),
        "{}",
        rejected.text
    );
    network.run(last).await;
    network.wait_for_sync(&all).await;
    wait_until_voting(&network, last).await;
    // The third orderer counts towards the quorum again.
    network.orderers[first[0]].kill();
    load.wait_for_progress(50).await;
    network.run(first[0]).await;
    network.wait_for_sync(&all).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &all, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_orderer_recovers_from_wal_loss() {
    let mut network = Network::start(1, 1, &ChannelSettings::default()).await;
    network.leader(&[0]).await;
    let load = Load::start(&network, &[0], 4, 56);
    load.wait_for_progress(100).await;
    network.orderers[0].kill();
    network.orderers[0].delete_data("wal");
    let mut submissions = load.stop().await;
    let backup = tempfile::tempdir().unwrap();
    let at = text(backup.path());
    let output = run_ok(&network.orderers[0], &["backup", "--to", at]);
    let hash = output.split("newest hash ").nth(1).unwrap();
    run_ok(
        &network.orderers[0],
        &[
            "restore",
            "--from",
            at,
            "--begin-at",
            &hash[..64],
            "--offline",
        ],
    );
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
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 52);
    load.wait_for_progress(50).await;
    load.stop().await;
    let backup_height = network.wait_for_sync(&all).await;
    let (backup, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (from, other) = (text(backup.path()), text(other.path()));
    run_ok(&network.orderers[0], &["backup", "--to", from]);

    // Wipe all orderers and restart the channel from its genesis block.
    for number in all {
        network.orderers[number].kill();
        network.orderers[number].delete_data("");
    }
    // No orderer is reachable, so `--offline` is required.
    let rejected = command(&network.orderers[0], &["restore", "--from", from]);
    assert_eq!(rejected.code, 1);
    assert!(rejected.text.contains("--offline"), "{}", rejected.text);
    for number in all {
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network.leader(&all).await;
    // With only the genesis block, the orderers do not conflict with the backup but are behind it.
    network.orderers[0].kill();
    until(
        "restore detects that the channel was restarted",
        async || {
            let rejected = command(&network.orderers[0], &["restore", "--from", from]);
            assert_eq!(rejected.code, 1);
            rejected
                .text
                .contains("was restarted from an earlier block")
                .then_some(())
        },
    )
    .await;
    network.run(0).await;
    let load = Load::start(&network, &all, 4, 53);
    // A fork is reported only once the new chain is at least as long as the backup.
    while network.wait_for_sync(&all).await <= backup_height {
        load.wait_for_progress(100).await;
    }
    run_ok(&network.orderers[1], &["backup", "--to", other]);

    network.orderers[0].kill();
    network.orderers[0].delete_data("");
    for how in [
        &["restore", "--from", from][..],
        &["restore", "--from", from, "--offline", "--compare", other],
    ] {
        let rejected = command(&network.orderers[0], how);
        assert_eq!(rejected.code, 1);
        assert!(
            rejected.text.contains("fork detected in channel"),
            "{}",
            rejected.text
        );
        assert!(!network.orderers[0].data("ledger/chains/books").exists());
    }
    let output = run_ok(
        &network.orderers[0],
        &["restore", "--from", other, "--compare", other],
    );
    assert!(output.contains("common blocks are identical"), "{output}");
    network.run(0).await;
    network.wait_for_sync(&all).await;
    let submissions = load.stop().await;
    check_ledgers(&network, &all, &submissions).await;
}

/// All orderers lose their WALs. Two also lose their ledgers and restart the channel without the
/// third orderer's blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forked_orderer_reports_fork_and_rejoins() {
    let mut network = Network::start(3, 3, &ChannelSettings::default()).await;
    let (all, others, forked) = ([0, 1, 2], [0, 1], 2);
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 58);
    load.wait_for_acks(tier::scale(20, 60)).await;
    load.stop().await;
    network.wait_for_sync(&all).await;
    for number in all {
        network.orderers[number].kill();
    }
    network.orderers[forked].delete_data("wal");
    for number in others {
        network.orderers[number].delete_data("");
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network.leader(&others).await;
    // Create a different chain that is shorter than the third orderer's.
    let load = Load::start(&network, &others, 1, 59);
    load.wait_for_progress(5).await;
    let mut submissions = load.stop().await;

    network.run(forked).await;
    let orderer = &network.orderers[forked];
    orderer.wait_for_status("consenter", "failed").await;
    let log = orderer.log();
    assert!(log.contains("these are two forks"), "{log}");
    let status = command(orderer, &["status"]);
    assert!(
        status.text.contains("these are two forks"),
        "{}",
        status.text
    );

    // Back up the forked chain, then replace it with the majority's chain.
    let kept = tempfile::tempdir().unwrap();
    run_ok(orderer, &["backup", "--to", text(kept.path())]);
    let genesis = network.path().join("genesis.block");
    fs::write(&genesis, &network.genesis).unwrap();
    let admin = orderer.admin_options();
    let admin: Vec<&str> = admin.iter().map(String::as_str).collect();
    let remove = ["remove", "-c", CHANNEL];
    channel(&network, &[&remove[..], &admin[..]].concat());
    until("the channel is gone", async || {
        orderer.describe().await.is_none().then_some(())
    })
    .await;
    let join = ["join", "-b", text(&genesis)];
    channel(&network, &[&join[..], &admin[..]].concat());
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
