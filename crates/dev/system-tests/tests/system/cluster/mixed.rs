//! Mixed clusters of Quorate and a consenter built on etcd's Raft and grpc-go (`tests/etcd`), which
//! stands in for Fabric's orderer.
//!
//! The consenter is built once, in Cargo's temporary test directory. `TEST_OTHER_ORDERER` names a
//! Fabric-compatible binary to run instead.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use quorate_blockstore::Ledgers;
use quorate_devtools::local_orderers::ChannelSpec;
use quorate_testkit::poll::until;

use crate::cluster::members::{add, remove};
use crate::cluster::support::{Load, Network, SETTINGS, check_load};
use crate::orderer_harness::{CHANNEL, Program};

/// Logged by both implementations when the leader creates a block.
const ORDERS: &str = "Created block [";
/// Logged by both implementations when catching up from a snapshot.
const BY_SNAPSHOT: &str = "Catching up with snapshot taken at block [";

fn other_program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        if let Some(given) = env::var_os("TEST_OTHER_ORDERER") {
            return given.into();
        }
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("etcd");
        let build = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/etcd/build");
        let built = Command::new(build).arg(&home).output().unwrap();
        let output = String::from_utf8_lossy(&built.stderr);
        assert!(built.status.success(), "{output}");
        home.join("consenter")
    })
}

/// Creates `total` orderers and starts the first `members` as consenters. Those in `others` run the
/// other implementation.
async fn mixed(total: usize, members: usize, others: &[usize], settings: &ChannelSpec) -> Network {
    let program = other_program();
    let mut network = Network::create(total, members, settings, |_| ()).await;
    for number in others {
        network.orderers[*number].program = Program::Other(program.to_owned());
    }
    for number in 0..members {
        network.run_and_join(number).await;
    }
    network
}

/// Makes one of the given orderers the leader. The other members, at most two, are made to lag so
/// that they cannot win the election.
async fn force_leader(network: &mut Network, load: &Load, members: &[usize], expected: &[usize]) {
    let leader = network.leader(members).await;
    if !expected.contains(&leader) {
        let rival =
            members.iter().copied().find(|number| *number != leader && !expected.contains(number));
        if let Some(rival) = rival {
            network.orderers[rival].kill();
        }
        load.wait_for_acks(10).await;
        network.orderers[leader].kill();
        if let Some(rival) = rival {
            network.run(rival).await;
        }
        let next = network.leader(members).await;
        assert!(expected.contains(&next), "orderer{next} leads");
        network.run(leader).await;
    }
    until("the new leader creates a block", async || {
        let mut logs = expected.iter().map(|number| network.orderers[*number].log());
        logs.any(|log| log.contains(ORDERS))
    })
    .await;
}

/// Kills an orderer, orders more envelopes, restarts it and waits for it to catch up.
async fn leave(network: &mut Network, load: &Load, members: &[usize], number: usize) {
    network.orderers[number].kill();
    load.wait_for_acks(80).await;
    network.run(number).await;
    network.wait_for_sync(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn each_implementation_leads_and_catches_up_the_other() {
    let all = [0, 1, 2];
    let ours = [0, 1];
    let other = 2;
    for (snapshot_bytes, by_snapshot) in [(10_000_000, false), (20_000, true)] {
        let settings = ChannelSpec { snapshot_bytes, ..SETTINGS };
        let mut network = mixed(3, 3, &[other], &settings).await;
        network.leader(&all).await;
        // Only Quorate delays the response until the envelope is committed.
        let load = Load::start(&network, &ours, 4, 15);

        force_leader(&mut network, &load, &all, &[other]).await;
        leave(&mut network, &load, &all, 0).await;
        let log = network.orderers[0].log();
        assert_eq!(log.contains(BY_SNAPSHOT), by_snapshot, "{log}");

        force_leader(&mut network, &load, &all, &ours).await;
        leave(&mut network, &load, &all, other).await;
        let log = network.orderers[other].log();
        assert_eq!(log.contains(BY_SNAPSHOT), by_snapshot, "{log}");

        check_load(&network, &all, load).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn membership_changes_work_across_implementations() {
    let ours = [0, 1];
    let mut network = mixed(5, 3, &[2, 4], &SETTINGS).await;
    network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &ours, 4, 16);

    force_leader(&mut network, &load, &[0, 1, 2], &[2]).await;
    for joiner in [3, 4] {
        let consenter = network.orderers[joiner].as_consenter();
        add(&network, 0, &ours, &consenter).await;
        network.run_and_join_latest(joiner, 0).await;
        network.orderers[joiner].wait_until_consenter().await;
        load.wait_for_progress(20).await;
        network.wait_for_sync(&[0, 1, 2, joiner]).await;
    }
    let gone = network.orderers[3].as_consenter();
    remove(&network, 0, &ours, &gone).await;
    network.orderers[3].wait_until_follower().await;

    force_leader(&mut network, &load, &[0, 1, 2, 4], &ours).await;
    // A consenter that lags when it is removed is not notified.
    network.wait_for_sync(&[0, 1, 2, 4]).await;
    let gone = network.orderers[2].as_consenter();
    remove(&network, 0, &ours, &gone).await;
    network.orderers[2].wait_for_log("Raft node stopped").await;
    load.wait_for_progress(20).await;
    check_load(&network, &[0, 1, 4], load).await;
}

/// Replaces orderers whose WAL cannot be imported, leader first and under load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn fabric_orderers_are_replaced_in_place() {
    let all = [0, 1, 2];
    let mut others = vec![1, 2];
    let mut network = mixed(3, 3, &others, &SETTINGS).await;
    network.leader(&all).await;
    let load = Load::start(&network, &[0], 4, 17);
    force_leader(&mut network, &load, &all, &others).await;

    while let Some(&any) = others.first() {
        load.wait_for_progress(20).await;
        let leader = network.leader(&all).await;
        let next = if others.contains(&leader) { leader } else { any };
        others.retain(|other| *other != next);
        let orderer = &mut network.orderers[next];
        let chain =
            orderer.client().fetch_chain(orderer.height().await, &network.admin).await.unwrap();
        orderer.kill();
        if !orderer.data("wal").join(CHANNEL).is_dir() {
            // Recreate the ledger. The stand-in has no WAL to import, so Quorate must recover.
            fs::create_dir_all(orderer.data("wal").join(CHANNEL)).unwrap();
            let ledgers = Ledgers::open(&orderer.data("ledger")).unwrap();
            let store = ledgers.get_or_create(CHANNEL).unwrap();
            chain.iter().for_each(|block| store.append(block).unwrap());
        }
        orderer.program = Program::Subcommand;
        network.run(next).await;
        network.orderers[next].wait_until_ready().await;
        network.orderers[next].assert_logged("Fabric's Raft state of channel");
    }
    // The two are a majority now.
    network.orderers[0].kill();
    network.leader(&[1, 2]).await;
    network.run(0).await;
    load.wait_for_progress(20).await;
    check_load(&network, &all, load).await;
}
