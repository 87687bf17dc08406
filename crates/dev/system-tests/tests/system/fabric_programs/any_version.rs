//! Migration, directory locks, forwarding and the benchmark, with Fabric 2.5 or 3.

use std::convert::identity;
use std::{env, fs};

use quorate_devtools::local_orderers::Ports;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::test_dir::TestDir;
use serde_json::Value;

use super::support::{
    Fabric, members, reconfigure, run, set_batch_timeout, start, stop_unconfirmed, tool,
    wait_for_blocks,
};
use crate::cluster::support::{
    ALL, Interruption, Load, Network, SETTINGS, STABLE_LEADER, check_ledgers,
};
use crate::command::quorate_command;
use crate::orderer_harness::client::{Submissions, edit_raft};
use crate::orderer_harness::{CHANNEL, Orderer, Program};

/// Orders envelopes until every orderer has taken a new Raft snapshot.
async fn order_past_snapshot(network: &Network, seed: u64) -> Submissions {
    let height = network.wait_for_sync(&members(network)).await;
    let load = Load::start(network, &members(network), 4, seed);
    for orderer in &network.orderers {
        let snapshot = || orderer.metric("consensus_etcdraft_snapshot_block_number", CHANNEL);
        let is_new = async || snapshot().await > Some(height);
        load.at_high_rate(until("there is a new snapshot", is_new)).await;
    }
    wait_for_blocks(network, &load, 1).await;
    stop_load(network, load).await
}

/// Stops the load on a cluster whose orderers all run the same program.
async fn stop_load(network: &Network, load: Load) -> Submissions {
    match network.orderers[0].program {
        Program::Subcommand => load.stop().await,
        _ => stop_unconfirmed(load).await,
    }
}

/// Moves all orderers, which are stopped, to the other program.
async fn switch_all(network: &mut Network, fabric: &Fabric) {
    for orderer in &mut network.orderers {
        if orderer.program == Program::Subcommand {
            orderer.program = fabric.orderer();
            // Fabric must not run without the Raft state.
            orderer.assert_start_fails("Error opening leveldb").await;
            tool(orderer, &["export", "--to", "fabric"]).await.assert_success(&[]);
        } else {
            orderer.program = Program::Subcommand;
        }
    }
    network.run_all(&members(network)).await;
    network.leader(&members(network)).await;
}

/// Starts with Fabric and migrates there and back three times: after a graceful shutdown, after
/// `kill -9` under load, and after `kill -9` directly after a change of the Raft options.
async fn migrate_all_at_once(count: usize) {
    let fabric = Fabric::from_variable("FABRIC_BIN");
    let mut network = fabric.network(count, &SETTINGS, identity).await;
    start(&mut network).await;
    let all = members(&network);
    let mut submissions = order_past_snapshot(&network, 0).await;
    for step in 1..=6 {
        println!("step {step}: leaving {:?}", network.orderers[0].program);
        reconfigure(&network, |config| set_batch_timeout(config, 20 + step)).await;
        if step > 4 {
            // This block records the Raft index of an earlier block.
            reconfigure(&network, |config| {
                edit_raft(config, |raft| {
                    raft.options.as_mut().unwrap().snapshot_interval_size += 1
                });
            })
            .await;
        }
        let before = check_ledgers(&network, &all, &submissions).await;
        match step {
            1 | 2 => network.stop_all().await,
            3 | 4 => {
                let load = Load::start(&network, &all, 4, 10 + step);
                load.wait_for_acks(30).await;
                network.kill_all(&all);
                submissions.extend(stop_load(&network, load).await);
            }
            _ => network.kill_all(&all),
        }
        let last = before.last().unwrap();
        switch_all(&mut network, &fabric).await;
        submissions.extend(order_past_snapshot(&network, step).await);
        let after = check_ledgers(&network, &all, &submissions).await;
        assert_eq!(after[before.len() - 1].header(), last.header());
    }
    // Fabric's orderer must also read the exported WAL after it has appended to it.
    network.kill_all(&all);
    network.run_all(&all).await;
    submissions.extend(order_past_snapshot(&network, 7).await);
    check_ledgers(&network, &all, &submissions).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs FABRIC_BIN"]
async fn whole_cluster_migrates_and_returns() {
    migrate_all_at_once(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs FABRIC_BIN"]
async fn sole_consenter_migrates_and_returns() {
    migrate_all_at_once(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs FABRIC_BIN"]
async fn neither_program_starts_on_live_directories_of_the_other() {
    let fabric = Fabric::from_variable("FABRIC_BIN");
    for (first, second, reason) in [
        (fabric.orderer(), Program::Subcommand, "in use by another process"),
        (Program::Subcommand, fabric.orderer(), "resource temporarily unavailable"),
    ] {
        let mut network = fabric.network(1, &SETTINGS, identity).await;
        network.orderers[0].program = first;
        start(&mut network).await;
        let mut submissions = order_past_snapshot(&network, 1).await;
        let root = network.path();
        let owner = &network.orderers[0];
        let index = || {
            let files = fs::read_dir(owner.data("ledger/index")).unwrap();
            Vec::from_iter(files.map(|file| file.unwrap().path()))
        };
        let before = index();

        // It has its own ports, so that only the lock can stop it.
        let mut intruder = Orderer::new(1, root, &root.join("crypto"), Ports::reserve());
        intruder.program = second;
        for section in ["FileLedger", "Consensus"] {
            intruder.configuration[section] = owner.configuration[section].clone();
        }
        intruder.configuration["General"]["Cluster"] =
            owner.configuration["General"]["Cluster"].clone();
        intruder.assert_start_fails(reason).await;
        tool(owner, &["export", "--to", "fabric"]).await.assert_failure(&["in use"]);
        assert_eq!(index(), before);

        network.crash_and_restart(0).await;
        submissions.extend(order_past_snapshot(&network, 2).await);
        check_ledgers(&network, &[0], &submissions).await;
    }
}

/// A Fabric follower acknowledges an envelope once it has sent it to the leader. The proxy delays
/// these envelopes until the leader has stepped down and no other can have been elected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs FABRIC_BIN"]
async fn envelopes_from_fabric_follower_survive_leader_change() {
    let fabric = Fabric::from_variable("FABRIC_BIN");
    let mut network = fabric.network(3, &STABLE_LEADER, identity).await;
    for number in [0, 1] {
        network.orderers[number].program = Program::Subcommand;
        network.run_and_join(number).await;
    }
    let leader = network.leader(&[0, 1]).await;
    network.run_and_join(2).await;
    let follower = network.orderers[2].client();
    // This opens the stream to the leader.
    let mut submissions = follower.submit_large(0..1, 10, &network.admin).await;
    network.orderers[2].wait_for_height(CHANNEL, 2).await;

    network.orderers[1 - leader].kill();
    network.switch.isolate([leader], Interruption::Silent);
    submissions.extend(follower.submit_large(1..21, 10, &network.admin).await);
    let has_stepped_down =
        async || network.orderers[leader].reported_leader(CHANNEL).await == Some(0);
    until("the leader steps down", has_stepped_down).await;
    network.switch.heal();
    network.run(1 - leader).await;

    let load = Load::start(&network, &[leader], 2, 1);
    wait_for_blocks(&network, &load, 10).await;
    submissions.extend(load.stop().await);
    check_ledgers(&network, &ALL, &submissions).await;
}

#[tokio::test]
#[ignore = "full tier: needs FABRIC_BIN"]
async fn benchmark_compares_both_programs() {
    let directory = TestDir::new().unwrap();
    let line = "bench orderer --dir=cluster --chart=chart.svg --json --cases=small-blocks \
                --rounds=1 --seconds=2 --warmup=0 --rate=100 --fabric";
    let mut command = quorate_command(directory.path(), &Vec::from_iter(line.split(' ')));
    command.arg(env::var_os("FABRIC_BIN").expect("FABRIC_BIN is set"));
    let output = run(&mut command.into()).await;
    output.assert_success(&[]);
    let report: Value = serde_json::from_str(&output.out).unwrap();
    for figure in ["perSecond", "peakMebibytes", "restartMillis"] {
        let ratio = report["comparisons"][0][figure]["ratio"].as_f64();
        assert!(ratio > Some(0.0), "{report}");
    }
    let chart = fs::read_to_string(directory.path().join("chart.svg")).unwrap();
    assert_contains(&chart, "Blocks of 10: messages per second");
    // Only Fabric's orderer, which ran last, writes a LevelDB index.
    assert!(directory.path().join("cluster/orderer0/data/ledger/index/CURRENT").exists());
}
