//! How much of the disk the consensus log takes.

use std::fs;

use quorate_testkit::tier;

use super::{channel, text};
use crate::support::client::{Answer, transaction, transaction_in};
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};

/// `Quorate.ConsensusLogSize`, the smallest there is.
const LIMIT: u64 = 64 << 20;
const MESSAGE: usize = 900_000;
/// More than half of what two channels may keep of such a log.
const RESTING: usize = 12;

fn size(folder: &std::path::Path) -> u64 {
    let lengths = fs::read_dir(folder)
        .unwrap()
        // One may go while it is looked at.
        .filter_map(|entry| entry.unwrap().metadata().ok());
    lengths.map(|metadata| metadata.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_keeps_to_its_size_whatever_channels_ask_for() {
    // The channels' own settings would let it grow for ever.
    let rules = Rules {
        snapshot_bytes: 1 << 30,
        ..Rules::default()
    };
    let mut network = Network::draw_up(1, 1, &rules, |_| ()).await;
    network.orderers[0].set("QUORATE_CONSENSUSLOGSIZE", "64 MB");
    network.run(0).await;
    network.orderers[0].join(&network.genesis).await;
    let first = network.path().join("resting.block");
    channel(
        &network,
        &[
            "genesis",
            "--profile",
            "Books",
            "-c",
            "resting",
            "--output-block",
            text(&first),
        ],
    );
    network.orderers[0].join(&fs::read(&first).unwrap()).await;
    network.leader(&[0]).await;
    network.leader_in("resting", &[0]).await;

    // One channel orders something, and then nothing more: it alone would keep its segments for ever.
    let line = network.orderers[0].line();
    let mut resting = 0;
    for number in 0.. {
        assert!(number < 10 * RESTING, "nothing is ordered");
        let words = format!("{number} {}", "r".repeat(MESSAGE));
        let message = transaction_in("resting", &words, &network.admin);
        resting += usize::from(line.submit(message).await.is_ok());
        if resting == RESTING {
            break;
        }
    }
    let log = network.orderers[0].data("wal").join("_log");
    let (mut books, mut longest) = (Vec::new(), 0);
    // With the other channel's messages, more than the limit. In the full tier, twice the limit.
    for number in 0..tier::scale(70, 140) {
        let words = format!("{number} {}", "b".repeat(MESSAGE));
        let message = transaction(&words, &network.admin);
        let answer = match line.submit(message).await {
            Ok(()) => Answer::Acknowledged,
            // A busy machine takes its time; what becomes of it is looked up in the end.
            Err(_) => Answer::Unknown,
        };
        books.push((words, answer));
        longest = longest.max(size(&log));
    }
    println!("the log had {} MB at most", longest >> 20);
    assert!(longest < LIMIT, "{longest}");
    let said = network.orderers[0].log();
    for name in [CHANNEL, "resting"] {
        let words = "The consensus log is too long, taking snapshot at block [";
        let taken = said
            .lines()
            .any(|line| line.contains(words) && line.contains(&format!("channel={name} ")));
        assert!(taken, "{name} took no snapshot");
    }
    let metrics = network.orderers[0].operations("/metrics").await.unwrap();
    assert!(metrics.contains("\nquorate_consensus_log_bytes "));

    // Nothing that was acknowledged was only there.
    network.orderers[0].kill();
    network.run(0).await;
    network.leader(&[0]).await;
    let resting = network.orderers[0].participation().info("resting").await;
    assert!(resting.unwrap().height > RESTING as u64);
    judge(&network, &[0], &books).await;
}
