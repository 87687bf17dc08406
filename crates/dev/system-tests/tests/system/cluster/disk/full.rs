//! Disks that are full.
//!
//! The default tier limits the size of an orderer's files, so that writes to the WAL or to the
//! ledger fail. The full tier also fills a small tmpfs, which needs permission to mount.

use std::fs;
use std::path::Path;
use std::time::Duration;

use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::poll::until;
use quorate_testkit::small_disk::SmallDisk;
use quorate_testkit::tier;
use tokio::time::sleep;

use super::{block_file, command, newest_wal_segment};
use crate::cluster::support::{ALL, Load, Network, SETTINGS, check_ledgers};
use crate::orderer_harness::client::{Submissions, transaction};
use crate::orderer_harness::{CHANNEL, Program};

/// File size limit in KiB. Large enough for an orderer's log file in these tests.
const LIMIT: u64 = 600;

fn kibibytes(file: &Path) -> u64 {
    fs::metadata(file).unwrap().len() / 1024
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_full_wal_steps_down_and_recovers() {
    // The WAL stores each block twice, as an entry and in a snapshot, so it fills up before the
    // ledger.
    let settings = ChannelSpec { snapshot_bytes: 1, ..SETTINGS };
    let mut network = Network::start(3, 3, &settings).await;
    let load = Load::start(&network, &ALL, 4, 41);
    load.wait_for_progress(50).await;
    let full = network.leader(&ALL).await;
    network.orderers[full].kill();
    let used = kibibytes(&newest_wal_segment(&network.orderers[full]));
    network.orderers[full].program = Program::FileLimit(used + LIMIT);
    network.run(full).await;
    let client = network.orderers[(full + 1) % 3].client();
    let mut submissions = Submissions::new();
    for number in 0.. {
        assert!(number < 200, "the disk is not full");
        let large = client.submit_large(number..number + 1, 70_000, &network.admin);
        submissions.extend(large.await);
        let log = network.orderers[full].log();
        if log.contains("cannot write to the WAL") {
            break;
        }
        sleep(Duration::from_millis(50)).await;
    }
    load.wait_for_progress(100).await;
    network.orderers[full].assert_logged("free or replace the disk and restart");
    let (code, health) = network.orderers[full].get("/healthz").await.unwrap();
    assert!(code == 503 && health.contains("WAL"), "{code} {health}");
    command(&network.orderers[full], &["status"]).assert_failure(&["WAL FAILS"]);

    network.orderers[full].kill();
    network.orderers[full].program = Program::Subcommand;
    network.run(full).await;
    network.wait_for_sync(&ALL).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &ALL, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: a variant of `leader_with_full_wal_steps_down_and_recovers`"]
async fn full_ledger_fails_its_channel() {
    let mut network = Network::start(4, 3, &SETTINGS).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    // Make the ledger larger than any WAL segment will become.
    let client = network.orderers[leader].client();
    let mut submissions =
        client.submit_large(0..tier::scale(15, 30), 100_000, &network.admin).await;
    network.wait_for_sync(&all).await;
    // A follower also fails, and its metrics report the failure.
    network.orderers[3].program = Program::FileLimit(LIMIT);
    network.run_and_join(3).await;
    network.orderers[3].wait_for_status_metrics(2, 3).await;

    let full = (leader + 1) % 3;
    network.kill_and_delete(full, "wal");
    let used = kibibytes(&block_file(&network.orderers[full], 0));
    network.orderers[full].program = Program::FileLimit(used + 20);
    network.run(full).await;
    let load = Load::start(&network, &all, 4, 42);
    let failure = network.orderers[full].wait_for_log("Cannot write to the ledger");
    load.at_high_rate(failure).await;
    load.wait_for_progress(50).await;
    let described = until("the channel has failed", async || {
        let described = network.orderers[full].describe().await?;
        (described.status == "failed").then_some(described)
    })
    .await;
    assert_eq!(described.name, CHANNEL);
    let (code, ready) = network.orderers[full].get("/readyz").await.unwrap();
    assert!(code == 503 && ready.contains("failed"), "{code} {ready}");
    // Status 503 makes clients such as Fabric's gateway try another orderer.
    let client = network.orderers[full].client();
    let rejection = until("the orderer returns a status", async || {
        let response = client.submit(transaction("here", &network.admin)).await;
        let rejection = response.err()?;
        rejection.starts_with(|first: char| first.is_ascii_digit()).then_some(rejection)
    })
    .await;
    assert!(rejection.starts_with("503 "), "{rejection}");
    let rejection = client.fetch_chain(1, &network.admin).await.unwrap_err();
    assert!(rejection.contains("ServiceUnavailable"), "{rejection}");
    command(&network.orderers[full], &["status"]).assert_failure(&["FAILED: cannot write"]);

    network.orderers[full].kill();
    network.orderers[full].program = Program::Subcommand;
    network.run(full).await;
    network.wait_for_sync(&all).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &all, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs permission to mount a tmpfs"]
async fn orderer_recovers_from_full_tmpfs() {
    let mut network = Network::create(3, 3, &SETTINGS, |_| ()).await;
    // The tmpfs holds the WAL, ledger and snapshots of orderer 0.
    let small = SmallDisk::mount(&network.orderers[0].data(""), 6);
    for number in ALL {
        network.run_and_join(number).await;
    }
    network.leader(&ALL).await;
    let load = Load::start(&network, &ALL, 4, 43);
    let client = network.orderers[1].client();
    let mut submissions = Vec::new();
    let full = "No space left on device";
    for number in 0.. {
        assert!(number < 200, "the disk is not full");
        let large = client.submit_large(number..number + 1, 100_000, &network.admin);
        submissions.extend(large.await);
        if network.orderers[0].log().contains(full) {
            break;
        }
    }
    // The other orderers continue, and orderer 0 reports its failure.
    load.wait_for_progress(100).await;
    until("the orderer is not ready", async || {
        matches!(network.orderers[0].get("/readyz").await, Ok((503, _)))
    })
    .await;
    command(&network.orderers[0], &["status"]).assert_failure(&["FAIL"]);

    // A restart on the full disk is harmless. With more space, the orderer recovers.
    network.orderers[0].kill();
    network.spawn(0);
    load.wait_for_progress(50).await;
    small.grow(60);
    if network.orderers[0].try_wait().unwrap().is_some() {
        println!("the orderer did not start on the full disk");
    } else {
        network.orderers[0].kill();
    }
    network.run(0).await;
    network.wait_for_sync(&ALL).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &ALL, &submissions).await;
    network.orderers[0].kill();
}
