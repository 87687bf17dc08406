//! Disks that are full.
//!
//! The default tier limits the size of an orderer's files, so that writes to the WAL or to the ledger fail. The full tier also
//! fills a small tmpfs, which needs permission to mount.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use quorate_testkit::tier;
use tokio::time::sleep;

use super::{block_file, command, segment};
use crate::support::client::{Books, Load, transaction};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::until;

/// Above what an orderer's log file needs in these tests.
const LIMIT: u64 = 600;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_consensus_log_has_no_room_gives_way_and_comes_back_with_room() {
    // Every block goes into the log twice, as an entry and in a snapshot: it is longer than the ledger.
    let rules = Rules {
        snapshot_bytes: 1,
        ..Rules::default()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    let load = Load::start(&network, &all, 4, 41);
    load.progress(50).await;
    let full = network.leader(&all).await;
    network.orderers[full].kill();
    let used = fs::metadata(segment(&network.orderers[full], true))
        .unwrap()
        .len()
        / 1024;
    network.orderers[full].limit_files(Some(used + LIMIT));
    network.run(full).await;
    let line = network.orderers[(full + 1) % 3].line();
    let mut books = Books::new();
    for number in 0.. {
        assert!(number < 200, "the disk is not full");
        books.extend(line.fill(number..number + 1, 70_000, &network.admin).await);
        if network.orderers[full]
            .log()
            .contains("the log cannot be written any more")
        {
            break;
        }
        sleep(Duration::from_millis(50)).await;
    }
    load.progress(100).await;
    let log = network.orderers[full].log();
    assert!(
        log.contains("free or replace the disk and restart"),
        "{log}"
    );
    let health = network.orderers[full].operations("/healthz").await.unwrap();
    assert!(health.contains("503"), "{health}");
    assert!(health.contains("consensus log"), "{health}");
    let status = command(&network.orderers[full], &["status"]);
    assert_eq!(status.code, 1);
    assert!(
        status.said.contains("consensus log FAILS"),
        "{}",
        status.said
    );

    network.orderers[full].kill();
    network.orderers[full].limit_files(None);
    network.run(full).await;
    network.level(&all).await;
    books.extend(load.stop().await);
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ledger_that_has_no_room_stops_its_channel_and_says_so() {
    let mut network = Network::start(4, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    // A ledger that is longer than any segment of the log will be.
    let line = network.orderers[leader].line();
    let mut books = line
        .fill(0..tier::scale(15, 30), 100_000, &network.admin)
        .await;
    network.level(&all).await;
    // Who follows stops as well, and whoever watches over it sees that.
    network.orderers[3].limit_files(Some(LIMIT));
    network.run(3).await;
    network.orderers[3].join(&network.genesis).await;
    network.orderers[3].shows(2, 3).await;

    let full = (leader + 1) % 3;
    network.orderers[full].kill();
    network.orderers[full].lose("wal");
    let used = fs::metadata(block_file(&network.orderers[full], 0))
        .unwrap()
        .len()
        / 1024;
    network.orderers[full].limit_files(Some(used + 20));
    network.run(full).await;
    let load = Load::start(&network, &all, 4, 42);
    load.at_high_rate(until("the disk is full", async || {
        network.orderers[full]
            .log()
            .contains("The ledger cannot be written any more")
            .then_some(())
    }))
    .await;
    load.progress(50).await;
    let described = until("the channel has failed", async || {
        let described = network.orderers[full].describe().await?;
        (described.status == "failed").then_some(described)
    })
    .await;
    assert_eq!(described.name, CHANNEL);
    let ready = network.orderers[full].operations("/readyz").await.unwrap();
    assert!(ready.contains("503") && ready.contains("failed"), "{ready}");
    // Its clients go to another one, as Fabric's gateway does if this is no mistake of its own.
    let line = network.orderers[full].line();
    let refusal = until("it answers", async || {
        let answer = line.submit(transaction("here", &network.admin)).await;
        let refusal = answer.err()?;
        refusal
            .starts_with(|first: char| first.is_ascii_digit())
            .then_some(refusal)
    })
    .await;
    assert!(refusal.starts_with("503 "), "{refusal}");
    let refusal = line.chain(1, &network.admin).await.unwrap_err();
    assert!(refusal.contains("ServiceUnavailable"), "{refusal}");
    let status = command(&network.orderers[full], &["status"]);
    assert_eq!(status.code, 1);
    assert!(
        status.said.contains("FAILED: cannot write"),
        "{}",
        status.said
    );

    network.orderers[full].kill();
    network.orderers[full].limit_files(None);
    network.run(full).await;
    network.level(&all).await;
    books.extend(load.stop().await);
    judge(&network, &all, &books).await;
}

/// A file system of its own, which goes with this value.
struct SmallDisk(PathBuf);

impl SmallDisk {
    /// Mounts a tmpfs of this size.
    fn mount(place: &Path, mebibytes: u32) -> Self {
        fs::create_dir_all(place).unwrap();
        let size = format!("size={mebibytes}m");
        mount(&["-t", "tmpfs", "-o", &size, "tmpfs"], place);
        Self(place.to_owned())
    }

    /// Gives it more room.
    fn grow(&self, mebibytes: u32) {
        let size = format!("remount,size={mebibytes}m");
        mount(&["-o", &size], &self.0);
    }
}

fn mount(options: &[&str], place: &Path) {
    let output = Command::new("mount")
        .args(options)
        .arg(place)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "this test needs permission to mount a tmpfs; run it as root: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Lazily, since a process may still have files there when a test fails.
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs permission to mount a tmpfs"]
async fn an_orderer_whose_whole_disk_is_full_gives_way_and_comes_back_with_room() {
    let mut network = Network::draw_up(3, 3, &Rules::default(), |_| ()).await;
    let all = [0, 1, 2];
    // Everything of one orderer is on it: log, ledger, snapshots.
    let small = SmallDisk::mount(&network.orderers[0].data(""), 6);
    for number in all {
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 43);
    let line = network.orderers[1].line();
    let mut books = Vec::new();
    let full = "No space left on device";
    for number in 0.. {
        assert!(number < 200, "the disk is not full");
        books.extend(line.fill(number..number + 1, 100_000, &network.admin).await);
        if network.orderers[0].log().contains(full) {
            break;
        }
    }
    // The others go on, and it says what is the matter.
    load.progress(100).await;
    until("it is not ready", async || {
        let ready = network.orderers[0].operations("/readyz").await.ok()?;
        ready.contains(" 503 ").then_some(())
    })
    .await;
    let status = command(&network.orderers[0], &["status"]);
    assert_eq!(status.code, 1);
    assert!(status.said.contains("FAIL"), "{}", status.said);

    // Started again without more room it does no harm; with room it is one of them again.
    network.orderers[0].kill();
    network.spawn(0);
    load.progress(50).await;
    small.grow(60);
    if network.orderers[0].has_ended() {
        println!("without room it did not start");
    } else {
        network.orderers[0].kill();
    }
    network.run(0).await;
    network.level(&all).await;
    books.extend(load.stop().await);
    judge(&network, &all, &books).await;
    network.orderers[0].kill();
}
