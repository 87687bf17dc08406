//! Replays the cluster recordings: the setups `three` and `no-leader` of `statuses.json`, all
//! config updates, maintenance mode, and `Step` calls.
//!
//! The orderers listen on the recorded ports, so only one of these tests runs at a time
//! ([`RecordedPorts`]). Intentional differences from Fabric are listed in
//! `docs/decisions/0008-differences-from-fabric.md`.

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::ChainReader;
use quorate_blockstore::backup::chain_dir;
use quorate_fabric::{BlockNumber, block};
use quorate_testkit::poll::until;
use quorate_testkit::ports::RecordedPorts;
use serde_json::Value;

use crate::command::CommandOutput;
use crate::orderer::single::none;
use crate::orderer::support::replay::{self, Differences, cases};
use crate::orderer::support::{
    Call, GrpcConnection, Identity, Node, bytes, json_fixture, same_text, text,
};

const CHANNEL: &str = "fixture";

/// Starts orderer0 to orderer2, joins them to the channel and waits until all know the leader.
async fn start_three_orderers() -> Vec<Node> {
    let mut orderers = Vec::new();
    for number in 0..3 {
        orderers.push(Node::recorded(number).for_replay().start().await);
    }
    // The recorded leader joins first, so that no other orderer reaches its election timeout while
    // it waits.
    for number in [1, 0, 2] {
        orderers[number].join_recorded("fixture").await;
    }
    for orderer in &orderers {
        // The recorded leader: the rule for the first campaign chooses it.
        orderer.wait_for_log(&format!("Raft leader changed: 0 -> 2 channel={CHANNEL} ")).await;
    }
    orderers
}

#[tokio::test]
async fn preflight_reports_an_unreachable_consenter() {
    let _ports = RecordedPorts::reserve();
    let mut orderers = start_three_orderers().await;
    orderers[2].kill();
    let directory = orderers[0].directory();
    let mut command = std::process::Command::new(crate::binary());
    command.args(["orderer", "preflight"]).env("FABRIC_CFG_PATH", directory);
    let output = CommandOutput::from(command.output().unwrap());
    output.assert_failure(&[": connected", ": cannot connect", "1 problem(s)"]);
}

#[tokio::test]
async fn cluster_and_leaderless_responses_match_recording() {
    let _ports = RecordedPorts::reserve();
    let recorded = json_fixture("statuses/statuses.json");
    let mut differences = Differences::new();
    let mut orderers = start_three_orderers().await;
    let line = orderers[0].connect().await;
    for case in cases(&recorded, "broadcast", "three") {
        differences.extend(replay::broadcast(&line, case).await);
    }
    for orderer in &orderers {
        orderer.wait_for_height(CHANNEL, 2).await;
    }
    for case in cases(&recorded, "deliver", "three") {
        differences.extend(replay::deliver(&line, case, none()).await);
    }

    let leader = orderers[0].leader(CHANNEL).await;
    for case in cases(&recorded, "deliver", "no-leader") {
        if text(case, "name") == "leader-lost-while-waiting" {
            let kill = async { orderers[1..].iter_mut().for_each(|orderer| orderer.kill()) };
            differences.extend(replay::deliver(&line, case, Some(kill)).await);
        } else {
            differences.extend(replay::deliver(&line, case, none()).await);
        }
    }
    for case in cases(&recorded, "broadcast", "no-leader") {
        differences.extend(replay::broadcast(&line, case).await);
    }
    orderers[0].wait_for_leader_loss(CHANNEL, leader).await;

    for orderer in &mut orderers[1..] {
        orderer.run().await;
    }
    let transaction = &cases(&recorded, "broadcast", "three")[0];
    let transaction = replay::requests(transaction)[0].clone();
    until("there is a leader again", async || line.submit(transaction.clone()).await.0 == 200)
        .await;
    for orderer in &orderers {
        orderer.wait_for_height(CHANNEL, 3).await;
    }
    assert_all_metrics_present(&orderers).await;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Checks that the orderers together export every metric recorded from Fabric.
async fn assert_all_metrics_present(orderers: &[Node]) {
    let recorded = json_fixture("participation/metrics.json");
    let recorded = recorded.as_array().unwrap().iter();
    let mut missing: Vec<&str> = recorded.map(|metric| text(metric, "name")).collect();
    let size = format!("consensus_etcdraft_cluster_size{{channel=\"{CHANNEL}\"}} 3");
    for orderer in orderers {
        let (_, page) = orderer.get("/metrics").await.unwrap();
        missing.retain(|name| !page.contains(&format!("# TYPE {name} ")));
        assert!(page.lines().any(|line| line == size), "{page}");
    }
    assert!(missing.is_empty(), "{missing:?}");
}

/// Fetches an encoded block from an orderer.
async fn fetch(orderer: &Node, number: u64) -> Bytes {
    let line = orderer.connect().await;
    let block = crate::orderer::system::fetch(&line, CHANNEL, number).await;
    block.encoded().clone()
}

/// A cluster on which the recorded config updates are replayed.
struct Updates {
    /// Indexed by orderer number.
    orderers: Vec<Node>,
    differences: Differences,
}

impl Updates {
    /// Replays the events that preceded the update `name` in the recording.
    async fn before(&mut self, name: &str) {
        match name {
            "03-x01-quorum-loss-by-removal" => {
                self.orderers[1].wait_for_active_nodes(CHANNEL, 3).await;
                self.orderers[2].kill();
                self.orderers[1].wait_for_active_nodes(CHANNEL, 2).await;
            }
            "04-add-consenter-orderer3" => {
                self.orderers[2].run().await;
                self.orderers[1].wait_for_active_nodes(CHANNEL, 3).await;
            }
            _ => {}
        }
    }

    /// Replays the events that followed the update `name` in the recording.
    async fn after(&mut self, name: &str) {
        match name {
            "04-add-consenter-orderer3" => {
                let joining = Node::recorded(3).for_replay().start().await;
                let block = fetch(&self.orderers[1], 4).await;
                let response = joining.admin().join(&block).await;
                assert_eq!(response.status, 201, "{}", response.body);
                joining.wait_for_height(CHANNEL, 5).await;
                self.orderers.push(joining);
                self.orderers[1].wait_for_active_nodes(CHANNEL, 4).await;
            }
            "06-remove-consenter-orderer0" => {
                let removed = &mut self.orderers[0];
                removed.wait_for_status(CHANNEL, "follower", "active").await;
                // The orderer discards its Raft state, so the block that removed it must be
                // durable.
                let chain = chain_dir(&removed.data("ledger"), CHANNEL);
                until("its removal is on its disk", async || {
                    let durable = ChainReader::open(&chain, CHANNEL).unwrap().durable_height()?;
                    (durable > 6).then_some(())
                })
                .await;
                self.orderers[1].wait_for_active_nodes(CHANNEL, 3).await;
                self.orderers[0].kill();
            }
            "08-rotate-orderer2-new-key" => {
                self.orderers[2].stop_cleanly().await;
                self.orderers[2].use_tls_pair("orderer2-tls-new-key");
                self.orderers[2].run().await;
                self.orderers[1].wait_for_active_nodes(CHANNEL, 3).await;
            }
            "11-maintenance-on" => self.maintenance().await,
            _ => {}
        }
    }

    async fn maintenance(&mut self) {
        let line = self.orderers[1].connect().await;
        let recorded = json_fixture("config-updates/maintenance.json");
        for case in recorded.as_array().unwrap() {
            let request = bytes(&format!("config-updates/{}", text(case, "request")));
            let name = text(case, "name");
            let expected = &case["broadcast_answer"];
            if expected.is_object() {
                let (status, info) = line.submit_with_retry(request).await;
                if expected["status"] != status || text(expected, "info") != info {
                    let what = format!("{name}: {status} `{info}`, recorded {expected}");
                    self.differences.push(what);
                }
                continue;
            }
            let (_, status) = line.deliver_with_retry(request).await;
            if case["deliver_status"]["status"] != status {
                self.differences.push(format!("{name}: {status}"));
            }
        }
    }

    async fn send(&mut self, case: &Value) {
        let name = text(case, "name");
        let request = bytes(&format!("config-updates/{}", text(case, "file")));
        let line = self.orderers[1].connect().await;
        let expected = &case["answer"];
        // After a change of leader, an orderer first has no leader, and then counts too few active
        // nodes until the new leader reports them. Both rejections are temporary and change
        // nothing, so the update is sent again.
        let (status, info) = until(name, async || {
            let (status, info) = line.submit(request.clone()).await;
            let leaderless = status == 503 && info == "no Raft leader";
            let undercounted =
                info.contains("nodes are alive") && !same_text(&info, text(expected, "info"));
            (!leaderless && !undercounted).then_some((status, info))
        })
        .await;
        if expected["status"] != status || !same_text(&info, text(expected, "info")) {
            self.differences.push(format!(
                "{name}: {status} `{info}`\n    recorded {} `{}`",
                expected["status"],
                text(expected, "info")
            ));
        }
        assert_eq!(
            status == 200,
            expected["status"] == 200,
            "{name}: {}",
            self.differences.join("\n")
        );
    }

    /// Waits until every orderer has the update's config block, and compares its metadata with the
    /// recording.
    async fn applied(&mut self, case: &Value) {
        let number = case["block_number"].as_u64().unwrap();
        for orderer in self.orderers.iter().filter(|orderer| orderer.is_running()) {
            orderer.wait_for_height(CHANNEL, number + 1).await;
        }
        let found = fetch(&self.orderers[1], number).await;
        let found = quorate_fabric::proto::common::Block::decode(found).unwrap();
        assert_eq!(block::last_config(&found).unwrap(), BlockNumber(number));
        let metadata = block::consenter_metadata(&found).unwrap().unwrap();
        let recorded = &case["consenter_metadata"];
        let ids = Value::from(metadata.consenter_ids.clone());
        if recorded["consenter_ids"] != ids
            || recorded["next_consenter_id"] != metadata.next_consenter_id
        {
            self.differences
                .push(format!("{}: {metadata:?}, recorded {recorded}", text(case, "name")));
        }
    }
}

#[tokio::test]
#[ignore = "full tier: replays a long series of updates on three orderers, and blocks the recorded ports meanwhile"]
async fn config_updates_match_recording() {
    let _ports = RecordedPorts::reserve();
    let recorded = json_fixture("config-updates/updates.json");
    let mut updates =
        Updates { orderers: start_three_orderers().await, differences: Differences::new() };
    for case in recorded.as_array().unwrap() {
        let name = text(case, "name");
        updates.before(name).await;
        updates.send(case).await;
        if case["accepted"] == true {
            updates.applied(case).await;
            updates.after(name).await;
        }
    }
    let differences = updates.differences;
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// Returns the TLS identity that calls `Step` in a recorded case.
fn caller(name: &str) -> Option<Identity> {
    Some(match name {
        "no-client-cert" => return None,
        "not-a-consenter" => Identity::orderer(4),
        "admin-cert" => Identity::admin(),
        "renewed-cert" => Identity::special("orderer1-tls-renewed-same-key"),
        _ => Identity::orderer(0),
    })
}

/// Replays a `Step` call, and returns it with its difference from the recording. Dropping the call
/// resets its stream, and the orderer then discards the request unless it has read it already.
async fn step(orderer: &Node, case: &Value) -> (Option<Call>, Option<String>) {
    let mut case = case.clone();
    let name = text(&case, "name").to_owned();
    if name == "submit-no-leader" {
        // Fabric closes the stream. Quorate holds the message for the next leader.
        case["result"] = "open".into();
    }
    let case = &case;
    let request = match case["request"].as_str() {
        Some(hex) => hex::decode(hex).unwrap().into(),
        None => bytes(&format!("raftpb/{}", text(case, "request_file"))),
    };
    let line = GrpcConnection::open(orderer.ports.general, caller(&name).as_ref()).await.unwrap();
    match line.step().await {
        Ok(mut call) => {
            call.send(request);
            let difference = replay::end(&mut call, case).await;
            (Some(call), difference)
        }
        Err(ended) => (None, replay::compare_end(&ended, case)),
    }
}

#[tokio::test]
async fn step_responses_match_recording() {
    let _ports = RecordedPorts::reserve();
    let recorded = json_fixture("raftpb/step-errors.json");
    let mut orderers = start_three_orderers().await;
    let mut differences = Vec::new();
    let recorded = recorded.as_array().unwrap().iter();
    // It needs two orderers killed, so it comes last.
    let (last, before): (Vec<&Value>, Vec<&Value>) =
        recorded.partition(|case| text(case, "name") == "submit-no-leader");
    let mut unordered = 0;
    let mut open_calls = Vec::new();
    for case in before {
        let name = text(case, "name");
        let to = if text(case, "to") == "leader" { 1 } else { 2 };
        let (call, difference) = step(&orderers[to], case).await;
        open_calls.push(call);
        differences.extend(difference);
        // Fabric orders a forwarded envelope without validating it. Quorate rejects this one.
        unordered += u64::from(name == "submit-bad-signature");
        let height = case["height_after"].as_u64().unwrap() - unordered;
        orderers[to].wait_for_height(CHANNEL, height).await;
        let found = orderers[to].height_in(CHANNEL).await;
        assert_eq!(found, height, "after {name}");
    }
    orderers[2].wait_for_log("cowardly halting").await;
    let follower = orderers.pop().unwrap();
    // The chain restarts with its Raft state intact: a misaddressed message must not erase it.
    let restarted = ["cowardly halting", "Raft leader changed: 0 -> "];
    follower.wait_for_logs(&restarted).await;
    assert!(!follower.log().contains("is not what it was"));
    assert!(!follower.log().contains("is lost"));
    let leader = follower.leader(CHANNEL).await;
    drop(orderers);
    follower.wait_for_leader_loss(CHANNEL, leader).await;
    for case in last {
        let (_, difference) = step(&follower, case).await;
        differences.extend(difference);
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
