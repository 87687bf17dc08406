//! The limit on the WAL's disk usage.

use std::fs;

use quorate_devtools::local_orderers::{ChannelSpec, genesis_block};
use quorate_testkit::tier;

use crate::cluster::support::{Network, SETTINGS, check_ledgers};
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::transaction_in;

/// The minimum value of `Quorate.WALSize`.
const LIMIT: u64 = 64 << 20;
const MESSAGE: usize = 900_000;
/// Messages for the idle channel: more than half of what two channels may retain in the WAL.
const RESTING: usize = 12;

fn size(dir: &std::path::Path) -> u64 {
    let lengths = fs::read_dir(dir)
        .unwrap()
        // A segment may be deleted during the scan.
        .filter_map(|entry| entry.unwrap().metadata().ok());
    lengths.map(|metadata| metadata.len()).sum()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: writes more than 64 MB to the WAL"]
async fn wal_size_limit_overrides_channel_settings() {
    // With this snapshot interval alone, the WAL would keep growing.
    let settings = ChannelSpec { snapshot_bytes: 1 << 30, ..SETTINGS };
    let mut network = Network::create(1, 1, &settings, |_| ()).await;
    network.orderers[0].set("QUORATE_WALSIZE", "64 MB");
    network.run_and_join(0).await;
    let genesis = genesis_block(network.path(), "resting").unwrap();
    network.orderers[0].join(&genesis).await;
    network.leader(&[0]).await;
    network.leader_in("resting", &[0]).await;

    // One channel orders some messages and goes idle. It would otherwise retain its segments
    // forever.
    let line = network.orderers[0].client();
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
    let mut books = Vec::new();
    let mut longest = 0;
    // With the other channel's messages, more than the limit. In the full tier, twice the limit.
    for number in 0..tier::scale(70, 140) {
        let words = format!("{number} {}", "b".repeat(MESSAGE));
        // A loaded host may time out. The final ledger check covers these envelopes.
        line.submit_recorded(words, &network.admin, &mut books).await;
        longest = longest.max(size(&log));
    }
    println!("the log had {} MB at most", longest >> 20);
    assert!(longest < LIMIT, "{longest}");
    let output = network.orderers[0].log();
    for name in [CHANNEL, "resting"] {
        let words = "The WAL is too large, taking snapshot at block [";
        let taken = output
            .lines()
            .any(|line| line.contains(words) && line.contains(&format!("channel={name} ")));
        assert!(taken, "{name} took no snapshot");
    }
    let (_, metrics) = network.orderers[0].get("/metrics").await.unwrap();
    assert!(metrics.contains("\nquorate_wal_bytes "));

    // No acknowledged envelope depended on a deleted segment.
    network.crash_and_restart(0).await;
    network.leader(&[0]).await;
    let resting = network.orderers[0].participation().info("resting").await;
    assert!(resting.unwrap().height > RESTING as u64);
    check_ledgers(&network, &[0], &books).await;
}
