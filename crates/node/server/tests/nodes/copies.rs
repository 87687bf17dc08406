//! Tests that a copy of a node's directory does not replace the node.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_node::write_node_info;
use quorate_node_network::map::node_info_file;
use quorate_runtime::Clock;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use serde_json::json;

use crate::map_server::{Fault, MapServer};
use crate::metrics::metric_value;
use crate::rollback::replace_database;
use crate::world::*;

const NODE: &str = "PartyA";

/// Does what `quorate node generate-node-info` does.
pub(crate) fn confirm_addresses(directory: &Path) -> PathBuf {
    write_node_info(&load_configuration(directory), &Clock::system()).unwrap()
}

/// Copies the node's directory, and changes its client ports and the address in `key`.
fn copy(world: &TestNetwork, label: &str, key: &str) -> PathBuf {
    let [p2p, rpc, web] = std::array::from_fn(|_| format!("\"127.0.0.1:{}\"", free_port()));
    world.copy(NODE, label, |text| {
        format!("{text}\n{key} = {p2p}\nrpcSettings.address = {rpc}\nwebAddress = {web}\n")
    })
}

/// Starts a process that must wait instead of serving, and report `cause`.
async fn start_refused(world: &TestNetwork, directory: &Path, cause: &str) -> StartedNode {
    let node = world.launch(NODE, directory, world.apps(NODE)).await.unwrap();
    let report = until("the process has a role", async || {
        let report = node.control.report();
        ["active", "standby"].contains(&report.role.as_str()).then_some(report)
    })
    .await;
    assert_eq!(report.role, "standby");
    assert_contains(&report.report["failure"].to_string(), cause);
    node
}

async fn wait_until_listed(node: &ActiveNode, expected: bool) {
    until(&format!("the node is listed and healthy: {expected}"), async || {
        let listed = metric_value(node, "quorate_network_map_listed").await == Some(1.0);
        let (_, body) = http(node.operations, "GET", "/healthz", None, "").await;
        listed == expected && body.contains("copy of this node") != expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_at_another_address_is_not_published() {
    let (server, world) = MapServer::start(vec![node_spec(NODE)]).await;
    let node = world.start(NODE).await;
    wait_until_listed(&node, true).await;
    node.stop().await;
    let full = copy(&world, "full", "p2pAddress");
    let bare = copy(&world, "bare", "p2pAddress");
    fs::remove_file(bare.join(node_info_file(&name(NODE)))).unwrap();
    replace_database(&world.directory("missing"), &bare);

    // A first start must leave nothing that counts as a confirmation.
    for directory in [&full, &bare, &full, &bare] {
        let copy = start_refused(&world, directory, "quorate node generate-node-info").await;
        server.wait_for_polls(2).await;
        copy.stop().await;
    }
    assert_eq!(server.state().infos.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_node_reports_it_and_returns_after_one_command() {
    let (server, world) = MapServer::start(vec![node_spec(NODE)]).await;
    let directory = copy(&world, "copy", "p2pAddress");
    let node = world.start(NODE).await;
    wait_until_listed(&node, true).await;
    let copy = start_refused(&world, &directory, "may be a copy").await;
    confirm_addresses(&directory);
    let copy = copy.wait_until_active().await.unwrap();
    wait_until_listed(&copy, true).await;
    wait_until_listed(&node, false).await;
    for path in ["/readyz", "/healthz?exclude=network-map"] {
        assert_eq!(http(node.operations, "GET", path, None, "").await.0, 200);
    }

    // A restart does not take the entry back.
    node.stop().await;
    let node = start_refused(&world, &world.directory(NODE), "may be a copy").await;
    confirm_addresses(&world.directory(NODE));
    let node = node.wait_until_active().await.unwrap();
    wait_until_listed(&copy, false).await;

    // The command also works on an active instance.
    confirm_addresses(&directory);
    wait_until_listed(&node, false).await;
    wait_until_listed(&copy, true).await;
    server.wait_for_polls(10).await;
    assert_eq!(server.state().infos.len(), 4);
    stop_all([node, copy]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrapped_copy_waits_for_a_new_node_info() {
    let world = TestNetwork::new(vec![node_spec(NODE)]).await;
    let directory = copy(&world, "copy", "p2pAddress");
    start_refused(&world, &directory, "may be a copy").await.stop().await;
    let copy = start_refused(&world, &directory, "may be a copy").await;
    confirm_addresses(&directory);
    copy.wait_until_active().await.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_with_the_same_address_does_not_serve() {
    let world = TestNetwork::new(vec![node_spec(NODE)]).await;
    let directory = copy(&world, "copy", "messagingServerAddress");
    let node = world.start(NODE).await;
    let copy = start_refused(&world, &directory, "already served this node").await;
    // A restart of the node is no opportunity for the copy.
    node.stop().await;
    let node = world.start(NODE).await;
    assert_eq!(copy.role().await, "standby");
    copy.stop().await;
    node.stop().await;
}

/// Another instance's recovery lifts the quarantine before it closes its port. The node stands in for it.
#[tokio::test(flavor = "multi_thread")]
async fn port_that_closes_just_after_a_quarantine_is_no_copy() {
    let world = TestNetwork::new(vec![node_spec(NODE)]).await;
    world.start(NODE).await.stop().await;
    let directory = copy(&world, "waiting", "messagingServerAddress");
    let set_quarantine = |reason: Option<&str>| {
        let connection = rusqlite::Connection::open(directory.join("persistence.db")).unwrap();
        connection.execute("UPDATE database_state SET quarantine = ?1", [reason]).unwrap();
    };
    set_quarantine(Some("lost"));
    let recovery = world.start(NODE).await;
    let waiting = world.launch(NODE, &directory, world.apps(NODE)).await.unwrap();
    until("it is quarantined", async || waiting.role().await == "quarantined").await;

    set_quarantine(None);
    until("it has probed the address", async || waiting.role().await == "standby").await;
    recovery.stop().await;
    waiting.wait_until_active().await.unwrap().stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_copy_neither_serves_nor_publishes_even_if_confirmed() {
    let (server, world) = MapServer::start(vec![node_spec(NODE), node_spec("PartyB")]).await;
    let peer = world.start("PartyB").await;
    world.start(NODE).await.stop().await;
    let same_address = copy(&world, "same", "messagingServerAddress");
    let moved = copy(&world, "moved", "p2pAddress");
    let node = world.start(NODE).await;
    for member in [&node, &peer] {
        let client = member.client().await;
        let knows_both = async || client.network_map_snapshot().await.unwrap().len() == 2;
        until("the members know each other", knows_both).await;
    }
    run_ok(&node.client().await, "test.Ask", json!({ "peer": name("PartyB"), "millis": 1 })).await;
    node.stop().await;

    confirm_addresses(&moved);
    let published = server.state().infos.len();
    for directory in [same_address, moved] {
        let copy = world.launch(NODE, &directory, world.apps(NODE)).await.unwrap();
        until("the copy is quarantined", async || copy.role().await == "quarantined").await;
        copy.stop().await;
    }
    assert_eq!(server.state().infos.len(), published);
    peer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_download_does_not_let_a_copy_replace_the_node() {
    let (server, world) = MapServer::start(vec![node_spec(NODE)]).await;
    let node = world.start(NODE).await;
    wait_until_listed(&node, true).await;
    node.stop().await;
    let moved = copy(&world, "moved", "p2pAddress");
    let bare = copy(&world, "bare", "p2pAddress");
    fs::remove_file(bare.join(node_info_file(&name(NODE)))).unwrap();
    replace_database(&world.directory("missing"), &bare);
    confirm_addresses(&moved);
    let node = world.launch(NODE, &moved, world.apps(NODE)).await.unwrap();
    let node = node.wait_until_active().await.unwrap();
    wait_until_listed(&node, true).await;
    let listed = server.state().map.node_infos[&name(NODE)];
    server.state().faults.insert(format!("/node-info/{listed}"), Fault::Unavailable);

    start_refused(&world, &bare, "cannot be fetched").await.stop().await;
    // The directory from before the move has a node info with its own address.
    let stale = world.start(NODE).await;
    server.wait_for_polls(8).await;
    assert_eq!(server.state().infos.len(), 2);
    stop_all([node, stale]).await;
}
