//! Clusters of our orderers and another one: a consenter on etcd's Raft and grpc-go, which are most of what other orderers see
//! of Fabric's own (`tests/etcd`).
//!
//! It is built once, into cargo's folder for the files of tests. `TEST_OTHER_ORDERER` names a program to run in its place;
//! it is started and asked as Fabric's orderer is.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use prost::Message as _;
use quorate_orderer::store::Ledgers;

use crate::members::{as_consenter, change, latest_config};
use crate::support::client::Load;
use crate::support::judge::judge;
use crate::support::network::{CHANNEL, Network, Rules};
use crate::support::until;

/// What an orderer says that orders, of either make.
const ORDERS: &str = "Created block [";
/// What an orderer says, of either make, when the others have no longer all that it lacks in their logs.
const BY_SNAPSHOT: &str = "Catching up with snapshot taken at block [";

fn other_program() -> &'static Path {
    static PROGRAM: OnceLock<PathBuf> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        if let Some(given) = env::var_os("TEST_OTHER_ORDERER") {
            return given.into();
        }
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join("etcd");
        let build = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/etcd/build");
        let built = Command::new(build).arg(&home).output().unwrap();
        let said = String::from_utf8_lossy(&built.stderr);
        assert!(built.status.success(), "{said}");
        home.join("consenter")
    })
}

/// So many orderers, of which the first `members` are consenters of the channel and run. `others` are not ours.
async fn mixed(total: usize, members: usize, others: &[usize], rules: &Rules) -> Network {
    let program = other_program();
    let mut network = Network::draw_up(total, members, rules, |_| ()).await;
    for number in others {
        network.orderers[*number].run_as(Some(program));
    }
    for number in 0..members {
        network.run(number).await;
        network.orderers[number].join(&network.genesis).await;
    }
    network
}

/// Has one of these lead and order. All others, of whom there are two at most, lack something when the leader dies, so they
/// cannot succeed it.
async fn lead(network: &mut Network, load: &Load, members: &[usize], wanted: &[usize]) {
    let leader = network.leader(members).await;
    if !wanted.contains(&leader) {
        let rival = members
            .iter()
            .copied()
            .find(|number| *number != leader && !wanted.contains(number));
        if let Some(rival) = rival {
            network.orderers[rival].kill();
        }
        load.order(10).await;
        network.orderers[leader].kill();
        if let Some(rival) = rival {
            network.run(rival).await;
        }
        let next = network.leader(members).await;
        assert!(wanted.contains(&next), "orderer{next} leads");
        network.run(leader).await;
    }
    until("it orders", async || {
        let mut logs = wanted.iter().map(|number| network.orderers[*number].log());
        logs.any(|log| log.contains(ORDERS)).then_some(())
    })
    .await;
}

/// An orderer is away for a while, and has everything again soon after it came back.
async fn leave(network: &mut Network, load: &Load, members: &[usize], number: usize) {
    network.orderers[number].kill();
    load.order(80).await;
    network.run(number).await;
    network.level(members).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn each_make_leads_the_other_and_brings_it_up_to_date() {
    let (all, ours, other) = ([0, 1, 2], [0, 1], 2);
    for (snapshot_bytes, by_snapshot) in [(10_000_000, false), (20_000, true)] {
        let rules = Rules {
            snapshot_bytes,
            ..Rules::default()
        };
        let mut network = mixed(3, 3, &[other], &rules).await;
        network.leader(&all).await;
        // Only ours answer when an envelope is in a block.
        let load = Load::start(&network, &ours, 4, 15);

        lead(&mut network, &load, &all, &[other]).await;
        leave(&mut network, &load, &all, 0).await;
        let log = network.orderers[0].log();
        assert_eq!(log.contains(BY_SNAPSHOT), by_snapshot, "{log}");

        lead(&mut network, &load, &all, &ours).await;
        leave(&mut network, &load, &all, other).await;
        let log = network.orderers[other].log();
        assert_eq!(log.contains(BY_SNAPSHOT), by_snapshot, "{log}");

        let books = load.stop().await;
        judge(&network, &all, &books).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn consenters_of_each_make_come_and_go_under_the_other() {
    let ours = [0, 1];
    let mut network = mixed(5, 3, &[2, 4], &Rules::default()).await;
    network.leader(&[0, 1, 2]).await;
    let load = Load::start(&network, &ours, 4, 16);

    lead(&mut network, &load, &[0, 1, 2], &[2]).await;
    for newcomer in [3, 4] {
        let consenter = as_consenter(&network.orderers[newcomer]);
        change(&network, 0, &ours, |consenters| {
            consenters.push(consenter.clone());
        })
        .await;
        let latest = latest_config(&network, 0).await.encode_to_vec();
        network.run(newcomer).await;
        network.orderers[newcomer].join(&latest).await;
        network.orderers[newcomer]
            .becomes("consenter", "active")
            .await;
        load.progress(20).await;
        network.level(&[0, 1, 2, newcomer]).await;
    }
    let gone = as_consenter(&network.orderers[3]);
    change(&network, 0, &ours, |consenters| {
        consenters.retain(|consenter| *consenter != gone);
    })
    .await;
    network.orderers[3].becomes("follower", "active").await;

    lead(&mut network, &load, &[0, 1, 2, 4], &ours).await;
    // Who lags behind when it is removed is not told.
    network.level(&[0, 1, 2, 4]).await;
    let gone = as_consenter(&network.orderers[2]);
    change(&network, 0, &ours, |consenters| {
        consenters.retain(|consenter| *consenter != gone);
    })
    .await;
    until("it knows that it is none any more", async || {
        let log = network.orderers[2].log();
        log.contains("Raft node stopped").then_some(())
    })
    .await;
    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &[0, 1, 4], &books).await;
}

/// The guide's "Replace Fabric's orderers one after the other", under load.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: builds a consenter in Go"]
async fn orderers_of_the_other_make_are_replaced_in_place() {
    let (all, mut others) = ([0, 1, 2], vec![1, 2]);
    let mut network = mixed(3, 3, &others, &Rules::default()).await;
    network.leader(&all).await;
    let load = Load::start(&network, &[0], 4, 17);
    lead(&mut network, &load, &all, &others).await;

    while let Some(&any) = others.first() {
        load.progress(20).await;
        let leader = network.leader(&all).await;
        let next = if others.contains(&leader) {
            leader
        } else {
            any
        };
        others.retain(|other| *other != next);
        let orderer = &mut network.orderers[next];
        let chain = orderer
            .line()
            .chain(orderer.height().await, &network.admin)
            .await
            .unwrap();
        orderer.kill();
        if !orderer.data("wal").join(CHANNEL).is_dir() {
            // What Fabric's program would have left.
            fs::create_dir_all(orderer.data("wal").join(CHANNEL)).unwrap();
            let ledgers = Ledgers::open(&orderer.data("ledger")).unwrap();
            let store = ledgers.get_or_create(CHANNEL).unwrap();
            chain.iter().for_each(|block| store.append(block).unwrap());
        }
        orderer.run_as(None);
        network.run(next).await;
        network.orderers[next].takes_clients().await;
        assert!(network.orderers[next].log().contains("is not read"));
    }
    // The two are a majority now.
    network.orderers[0].kill();
    network.leader(&[1, 2]).await;
    network.run(0).await;
    load.progress(20).await;
    let books = load.stop().await;
    judge(&network, &all, &books).await;
}
