//! Fabric 3's peer and `osnadmin`, on a channel with the capability `V3_0`.

use std::fs;

use quorate_blockstore::StoredBlock;

use super::peer::{PEER_SETTINGS, Peer};
use super::support::{
    Fabric, config_update, replace, run, set_batch_timeout, start, stop_unconfirmed,
    wait_for_blocks,
};
use crate::cluster::support::{ALL, Load, Network, check_ledgers};
use crate::orderer_harness::client::Submissions;
use crate::orderer_harness::{CHANNEL, Program};

async fn v3_network(fabric: &Fabric, count: usize) -> Network {
    // The channel's capabilities are the first in the file.
    fabric.network(count, &PEER_SETTINGS, |text| text.replacen("V2_0", "V3_0", 1)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs Fabric 3 in FABRIC_BIN"]
async fn peer_commits_during_rolling_migration_and_return() {
    let fabric = Fabric::from_variable("FABRIC_BIN");
    let mut network = v3_network(&fabric, 3).await;
    start(&mut network).await;
    let peer = Peer::start(&fabric, &network).await;
    let load = Load::start(&network, &ALL, 2, 0);
    let mut submissions = Submissions::new();
    let migration = async {
        peer.wait_for_commits().await;
        for step in 1..=6 {
            let program = if step <= 3 { Program::Subcommand } else { fabric.orderer() };
            // In each direction a follower goes first, and the leader second.
            let leader = network.leader(&ALL).await;
            let mut candidates = [1, 0, 2].into_iter().map(|offset| (leader + offset) % 3);
            let next =
                candidates.find(|number| network.orderers[*number].program != program).unwrap();
            // Nothing that the remaining Quorate orderers acknowledge may be lost.
            let mut ours = ALL.to_vec();
            ours.retain(|number| {
                *number != next && network.orderers[*number].program == Program::Subcommand
            });
            let confirmed = (!ours.is_empty()).then(|| Load::start(&network, &ours, 2, step));
            replace(&mut network, next, program).await;
            wait_for_blocks(&network, &load, 5).await;
            peer.wait_for_commits().await;
            if let Some(confirmed) = confirmed {
                confirmed.wait_for_acks(4).await;
                submissions.extend(confirmed.stop().await);
            }
        }
    };
    tokio::select! {
        () = load.at_high_rate(migration) => (),
        () = peer.transact() => unreachable!("the client runs until it is cancelled"),
    }
    submissions.extend(stop_unconfirmed(load).await);
    let chain = check_ledgers(&network, &ALL, &submissions).await;
    peer.check_ledger(&chain).await;
}

/// Fabric's orderer runs too, to confirm the expected responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs Fabric 3 in FABRIC_BIN"]
async fn osnadmin_updates_a_channel_and_fetches_blocks() {
    let fabric = Fabric::from_variable("FABRIC_BIN");
    for program in [fabric.orderer(), Program::Subcommand] {
        println!("against {program:?}");
        let mut network = v3_network(&fabric, 1).await;
        network.orderers[0].program = program;
        network.run(0).await;
        let root = network.path();
        let orderer = &network.orderers[0];
        let osnadmin = async |arguments: &str, status: u16| {
            let mut command =
                fabric.command(root, &format!("osnadmin channel {arguments} -c {CHANNEL}"));
            let output = run(command.args(orderer.admin_options())).await;
            output.assert_success(&[&format!("Status: {status}")]);
        };
        osnadmin("fetch -b oldest -f fetched.block", 404).await;
        osnadmin("join -b genesis.block", 201).await;
        network.leader(&[0]).await;

        let update = config_update(&network, |config| set_batch_timeout(config, 20)).await;
        fs::write(root.join("update.pb"), update.encoded()).unwrap();
        osnadmin("update -e update.pb", 201).await;
        orderer.wait_for_height(CHANNEL, 2).await;
        let submissions = orderer.client().submit_large(0..1, 10, &network.admin).await;
        orderer.wait_for_height(CHANNEL, 3).await;
        osnadmin("update -e update.pb", 400).await;

        let chain = check_ledgers(&network, &[0], &submissions).await;
        for (id, number) in [("oldest", 0), ("config", 1), ("newest", 2), ("1", 1)] {
            osnadmin(&format!("fetch -b {id} -f fetched.block"), 200).await;
            let fetched = fs::read(root.join("fetched.block")).unwrap();
            let fetched = StoredBlock::decode(fetched.into()).unwrap();
            assert_eq!(fetched.block(), chain[number].block(), "{id}");
        }
        osnadmin("fetch -b 99 -f fetched.block", 404).await;
    }
}
