//! Disks that are lost, or come back as they were.

use std::fs;
use std::ops::Range;

use prost::Message as _;
use quorate_testkit::folder;
use quorate_testkit::tier;
use tokio::time::sleep;

use super::{command, serves};
use crate::support::client::{Books, Load};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::switch::Interruption;
use crate::support::{Dice, until};

const BUFFER: &str = "GENERAL_CLUSTER_REPLICATIONBUFFERSIZE";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_disk_is_filled_by_joining_again() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 21);
    load.progress(150).await;
    let wiped = (leader + 1) % 3;
    network.orderers[wiped].kill();
    network.orderers[wiped].lose("");
    load.progress(50).await;
    network.run(wiped).await;
    assert!(network.orderers[wiped].describe().await.is_none());
    let height = network.orderers[leader].height().await;
    let line = network.orderers[leader].line();
    let chain = line.chain(height, &network.admin).await.unwrap();
    let config = &chain[usize::try_from(chain.last().unwrap().last_config().unwrap()).unwrap()];
    network.orderers[wiped]
        .join(&config.block().encode_to_vec())
        .await;
    network.level(&all).await;
    serves(&network, wiped).await;
    // It counts again: with it, another one may be away.
    network.orderers[leader].kill();
    load.progress(50).await;
    network.run(leader).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// Ledger, log, mark: everything is as it was an hour ago, as after the roll-back of a virtual machine. Who leads can prove
/// to it that it has forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_comes_back_old_is_put_right_by_the_leader() {
    // The leader is alone for a moment. If it stepped down, it would forget what the old disk had acknowledged.
    let mut network = Network::start(3, 3, &Rules::stable_leader()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 22);
    load.progress(100).await;
    let (old, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let image = tempfile::tempdir().unwrap();
    network.orderers[old].kill();
    folder::copy(&network.orderers[old].data(""), image.path()).unwrap();
    network.run(old).await;
    network.level(&all).await;
    load.progress(100).await;
    // The third is away: what is acknowledged now is on the leader, and was on the one that forgets.
    network.orderers[other].kill();
    load.progress(100).await;
    network.orderers[old].kill();
    network.orderers[old].lose("");
    folder::copy(image.path(), &network.orderers[old].data("")).unwrap();
    network.run(old).await;
    // For all it knows, it has elected the third since.
    until("it says whom it waits for", async || {
        let waits = format!("which term it is, and [{}] have not", other + 1);
        network.orderers[old].log().contains(&waits).then_some(())
    })
    .await;
    network.run(other).await;
    load.progress(50).await;
    network.level(&all).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// The same while nobody is there who knows better. Its old log would let it elect, together with one that was away, a
/// leader without what was acknowledged; so the log is deleted, as the guide says, and the mark beside the ledgers tells it
/// that it has forgotten.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_disk_without_its_log_elects_nobody_while_those_who_know_are_away() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 24);
    load.progress(100).await;
    let (old, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let image = tempfile::tempdir().unwrap();
    network.orderers[old].kill();
    folder::copy(&network.orderers[old].data(""), image.path()).unwrap();
    network.run(old).await;
    network.level(&all).await;
    network.orderers[other].kill();
    load.progress(100).await;
    network.orderers[old].kill();
    network.orderers[leader].pause();
    network.orderers[old].lose("");
    folder::copy(image.path(), &network.orderers[old].data("")).unwrap();
    network.orderers[old].lose("wal/_log");
    network.run(old).await;
    network.run(other).await;
    let before = load.acknowledged();
    let window = tier::scale(2, 4) * Rules::default().takeover();
    load.at_high_rate(sleep(window)).await;
    assert_eq!(
        load.acknowledged(),
        before,
        "two that do not know ordered anew"
    );
    let status = command(&network.orderers[old], &["status"]);
    assert_eq!(status.code, 1);
    assert!(
        status.said.contains("takes no part in elections"),
        "{}",
        status.said
    );
    assert!(status.said.contains("NO LEADER"), "{}", status.said);

    network.orderers[leader].resume();
    load.progress(50).await;
    network.level(&all).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_folders_and_logs_that_are_gone_do_no_harm() {
    let mut network = Network::start(3, 3, &Rules::default()).await;
    let all = [0, 1, 2];
    network.leader(&all).await;
    let load = Load::start(&network, &all, 4, 23);
    load.progress(100).await;
    // Snapshots of all, one after the other; then of all at once.
    for number in all {
        network.orderers[number].kill();
        network.orderers[number].lose("snap");
        network.run(number).await;
        load.progress(30).await;
    }
    for number in all {
        network.orderers[number].kill();
        network.orderers[number].lose("snap");
    }
    for number in all {
        network.run(number).await;
    }
    load.progress(30).await;
    // The log of one, which says so and is given back what it may have forgotten.
    network.orderers[1].kill();
    network.orderers[1].lose("wal");
    network.run(1).await;
    let log = network.orderers[1].log();
    assert!(
        log.contains("is lost: this orderer takes no part in elections"),
        "{log}"
    );
    load.progress(30).await;
    network.level(&all).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}

/// Submits transactions with these numbers, one after the other, of which each is enough for a block of its own.
async fn fill(network: &Network, through: usize, numbers: Range<usize>) -> Books {
    let line = network.orderers[through].line();
    line.fill(numbers, 70_000, &network.admin).await
}

/// Blocks that are missing are handed over in pieces, each of which has to follow the one before.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consenter_that_has_missed_hundreds_of_blocks_fetches_them() {
    let (missed, again, kills) = tier::scale((16, 8, 2), (250, 60, 5));
    // The log keeps the last blocks only.
    let rules = Rules {
        snapshot_bytes: 1,
        ..Rules::stable_leader()
    };
    let mut network = Network::start(3, 3, &rules).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let away = (leader + 1) % 3;
    network.orderers[away].kill();
    if !tier::is_full() {
        // A small buffer splits even a few blocks into several batches.
        network.orderers[away].set(BUFFER, "256 KB");
    }
    let mut books = fill(&network, leader, 0..missed).await;
    network.run(away).await;
    network.level(&all).await;
    let log = network.orderers[away].log();
    assert!(log.contains("Catching up with snapshot taken at block ["));
    // A folder for each channel, in it one file for each snapshot, and nothing else: scripts count them.
    let count = |number: usize, folder: &str| {
        let folder = network.orderers[number].data("snap").join(folder);
        fs::read_dir(folder).unwrap().count()
    };
    until(
        "the leader has five snapshot files and the follower has one",
        async || ((count(leader, CHANNEL), count(away, CHANNEL)) == (5, 1)).then_some(()),
    )
    .await;
    assert_eq!((count(leader, ""), count(away, "")), (1, 1));
    serves(&network, away).await;

    // Killed on its way, it goes on where it was.
    network.orderers[away].kill();
    books.extend(fill(&network, leader, missed..missed + again).await);
    let mut dice = Dice::new(tier::seed());
    for _ in 0..kills {
        network.run(away).await;
        sleep(dice.millis(100)).await;
        network.orderers[away].kill();
    }
    network.run(away).await;
    serves(&network, away).await;
    judge(&network, &all, &books).await;
}

/// Somebody who joins, and is killed again and again before it has all blocks. On its way it tells how far it is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_newcomer_that_is_killed_on_its_way_goes_on_where_it_was() {
    let (blocks, kills) = tier::scale((60, 3), (300, 12));
    let mut network = Network::start(2, 1, &Rules::default()).await;
    network.leader(&[0]).await;
    let books = fill(&network, 0, 0..blocks).await;
    let wanted = network.orderers[0].height().await;

    // At first slowly, and block by block: 14 blocks per second leave time to observe the progress.
    network.switch.part([1], Interruption::Slow);
    network.orderers[1].set(BUFFER, "64 KB");
    network.run(1).await;
    network.orderers[1].join(&network.genesis).await;
    let newcomer = &network.orderers[1];
    let shown = until("it tells how far it is", async || {
        newcomer.describe().await?.replication
    })
    .await;
    // Freeze the transfer, so that it cannot finish before the checks below.
    network.switch.part([1], Interruption::Silent);
    assert!(
        shown.height < wanted && shown.target >= wanted,
        "{shown:?} of {wanted}"
    );
    let metric = format!("quorate_replication_target_height{{channel=\"{CHANNEL}\"}}");
    let target = until("a metric tells it", async || newcomer.metric(&metric).await).await;
    assert_eq!(target, shown.target);
    let status = command(newcomer, &["status"]).said;
    let told = format!(" of {target} blocks, ");
    assert!(status.contains(&told), "{status}");
    network.orderers[1].kill();
    network.orderers[1].unset(BUFFER);
    network.switch.heal();
    network.run(1).await;

    let mut dice = Dice::new(tier::seed());
    let mut heights = vec![shown.height];
    for _ in 1..kills {
        sleep(dice.millis(60)).await;
        heights.push(network.orderers[1].height().await);
        network.orderers[1].kill();
        network.run(1).await;
    }
    println!("killed with {heights:?} of {wanted} blocks");
    // What it had it has kept.
    assert!(heights.is_sorted(), "{heights:?}");
    network.orderers[1].becomes("follower", "active").await;
    network.level(&[0, 1]).await;
    judge(&network, &[0], &books).await;
}
