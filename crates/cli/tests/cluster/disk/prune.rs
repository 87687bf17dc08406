//! Old blocks that were moved to an archive.

use std::fs;
use std::path::Path;

use super::{block_file, chain, command, done, serves, text};
use crate::support::client::{Books, Load};
use crate::support::judge::judge;
use crate::support::network::{Network, Rules};

/// One envelope of nearly 1 MB makes a block of its own; so many fill more than one block file of 64 MiB.
const ENVELOPES: usize = 80;

/// Starts `count` orderers and fills the first block file of each.
async fn filled_network(count: usize) -> (Network, Books) {
    let rules = Rules {
        snapshot_bytes: 4_000_000,
        ..Rules::default()
    };
    let network = Network::start(count, count, &rules).await;
    let all: Vec<usize> = (0..count).collect();
    let line = network.orderers[network.leader(&all).await].line();
    let books = line.fill(0..ENVELOPES, 900_000, &network.admin).await;
    network.level(&all).await;
    (network, books)
}

/// Moves the first block file of the running orderer `pruned` to `archive`, and restarts that orderer.
async fn prune_running(network: &mut Network, load: &Load, pruned: usize, archive: &Path) {
    let height = network.orderers[pruned].height().await;
    let to = text(archive);
    let prune = |orderer: &crate::support::network::Orderer, live: bool, more: &[&str]| {
        let options = orderer.admin_options();
        let mut arguments = vec!["prune", "-c", "books", "--archive", to];
        arguments.extend(more);
        if live {
            arguments.extend(options.iter().map(String::as_str));
        }
        command(orderer, &arguments)
    };
    let one = &network.orderers[pruned];
    // The orderer runs, and nobody said where.
    let refused = prune(one, false, &["--keep-blocks", "5"]);
    assert_eq!(refused.code, 1);
    assert!(refused.said.contains("admin endpoint"), "{}", refused.said);
    // What would be removed is not there a second time.
    let ledger = one.data("ledger");
    let itself = [
        "prune",
        "-c",
        "books",
        "--archive",
        text(&ledger),
        "--keep-blocks",
        "5",
    ];
    let refused = command(one, &itself);
    assert_eq!(refused.code, 1);
    assert!(
        refused.said.contains("choose another folder"),
        "{}",
        refused.said
    );
    assert!(block_file(one, 0).exists());

    let said = prune(one, true, &["--keep-blocks", "5"]);
    assert_eq!(said.code, 0);
    assert!(said.said.contains("1 block file(s)"), "{}", said.said);
    assert!(!block_file(one, 0).exists());
    assert!(archive.join("chains/books/blockfile_000000").exists());
    // Again, and less.
    for more in [["--keep-blocks", "5"], ["--below", "3"]] {
        let again = prune(one, true, &more);
        assert_eq!(again.code, 0);
        assert!(
            again.said.contains("nothing to be removed"),
            "{}",
            again.said
        );
    }
    done(one, &["verify", "--ledger", to]);
    let said = done(one, &["verify"]);
    assert!(said.contains("older ones were pruned"), "{said}");
    let line = one.line();
    let blocks = line.chain(height, &network.admin).await.unwrap();
    let first = blocks[0].number();
    assert!(first > 50, "{first}");
    load.progress(30).await;

    // It starts again, stopped ones can be pruned too, and it is elected.
    network.orderers[pruned].kill();
    network.run(pruned).await;
    serves(network, pruned).await;
    load.progress(30).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_orderer_moves_old_blocks_to_the_archive() {
    let (mut network, _) = filled_network(1).await;
    let archive = tempfile::tempdir().unwrap();
    let load = Load::start(&network, &[0], 2, 61);
    prune_running(&mut network, &load, 0, archive.path()).await;
    load.stop().await;

    let orderer = &mut network.orderers[0];
    orderer.kill();
    let output = done(orderer, &["verify"]);
    assert!(output.contains("intact"), "{output}");

    orderer.lose("");
    done(
        orderer,
        &["restore", "--offline", "--from", text(archive.path())],
    );
    assert!(block_file(orderer, 0).exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: writes and verifies a 64 MiB block file many times"]
async fn old_blocks_go_to_the_archive_and_the_channel_goes_on() {
    let (mut network, mut books) = filled_network(3).await;
    let all = [0, 1, 2];
    let leader = network.leader(&all).await;
    let (pruned, whole) = ((leader + 1) % 3, (leader + 2) % 3);
    let archive = tempfile::tempdir().unwrap();
    let to = text(archive.path());
    let load = Load::start(&network, &all, 2, 61);
    prune_running(&mut network, &load, pruned, archive.path()).await;
    network.level(&all).await;

    // A lost one finds the orderer that still has everything.
    network.orderers[leader].kill();
    network.orderers[leader].lose("");
    network.run(leader).await;
    network.orderers[leader].join(&network.genesis).await;
    network.level(&all).await;
    serves(&network, leader).await;
    assert!(block_file(&network.orderers[leader], 0).exists());

    // When nobody has them any more, the archive has.
    let others = tempfile::tempdir().unwrap();
    let elsewhere = text(others.path());
    network.orderers[whole].kill();
    let said = command(
        &network.orderers[whole],
        &[
            "prune",
            "-c",
            "books",
            "--archive",
            elsewhere,
            "--keep-blocks",
            "5",
        ],
    );
    assert_eq!(said.code, 0);
    assert!(said.said.contains("1 block file(s)"), "{}", said.said);
    network.run(whole).await;
    serves(&network, whole).await;
    network.orderers[leader].kill();
    network.orderers[leader].lose("");
    let said = done(&network.orderers[leader], &["restore", "--from", to]);
    assert!(said.contains("are the same"), "{said}");
    network.run(leader).await;
    network.level(&all).await;
    serves(&network, leader).await;
    load.progress(30).await;
    books.extend(load.stop().await);
    network.level(&all).await;
    // It alone has the whole chain.
    let blocks = judge(&network, &[leader], &books).await;
    assert_eq!(blocks[0].number(), 0);
    for number in all {
        network.orderers[number].kill();
        let said = done(&network.orderers[number], &["verify"]);
        assert!(said.contains("intact"), "{said}");
    }
    assert!(
        fs::read_dir(chain(&network.orderers[leader]))
            .unwrap()
            .count()
            > 2
    );
}
