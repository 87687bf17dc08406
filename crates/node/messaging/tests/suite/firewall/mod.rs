//! The delivery guarantees hold end to end for parties behind a firewall, even if floats and
//! bridges crash.
//!
//! These tests run real floats and bridges in this process, with keys in files. The tests of the
//! `quorate` binary run them as separate processes.

pub(crate) mod dmz;
mod hostile;
mod proxies;
mod queries;

use std::time::{Duration, Instant};

use self::dmz::{Dmz, FirewallProcess};
use crate::support::{self, Party};
use quorate_messaging::HostAndPort;
use quorate_testkit::poll::{until, within};
use quorate_testkit::tier;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_pass_float_and_bridge_both_ways_in_order() {
    const COUNT: usize = 500;
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    let bridge = dmz.bridge(&[&inside], &[&float], "").await;
    let float_address = float.listening().await;
    inside.add_peer(&outside);
    outside.add_peer_at(&inside.name, &[float_address]);
    for index in 0..COUNT {
        outside.send(&inside.name, format!("in {index}").into_bytes());
        inside.send(&outside.name, format!("out {index}").into_bytes());
    }
    for (receiver, sender) in [(&inside, &outside), (&outside, &inside)] {
        sender.wait_until_settled(&receiver.name).await;
        assert_eq!(*receiver.inbox.duplicates.lock().unwrap(), [false; 0]);
    }
    // Decoding this can stall an unoptimised receiver for so long that the sender replaces the silent
    // connection and sends it again.
    let large = vec![7; inside.options.max_message_bytes];
    outside.send(&inside.name, large.clone());
    inside.send(&outside.name, large.clone());
    outside.wait_until_settled(&inside.name).await;
    inside.wait_until_settled(&outside.name).await;
    for (receiver, sender, word) in [(&inside, &outside, "in"), (&outside, &inside, "out")] {
        let seen = receiver.inbox.seen();
        assert_eq!(seen.len(), COUNT + 1);
        assert!(seen.iter().all(|message| message.from == sender.name));
        for (index, message) in seen[..COUNT].iter().enumerate() {
            assert_eq!(message.body, format!("{word} {index}").into_bytes());
        }
        assert!(seen[COUNT].body == large);
    }
    // The float audits inbound connections. The bridge audits both directions.
    let peer = outside.name.to_string();
    float.wait_for_audit("inbound", "connected", &peer).await;
    bridge.wait_for_audit("inbound", "connected", &peer).await;
    bridge.wait_for_audit("outbound", "connected", &peer).await;
    outside.kill().await;
    float.wait_for_audit("inbound", "disconnected", &peer).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sender_receiver_mode_relays_both_ways() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", None);
    let firewall = dmz.sender_receiver(&inside, "").await;
    inside.add_peer(&outside);
    outside.add_peer_at(&inside.name, &[firewall.listening().await]);
    outside.send_many(&inside.name, 50);
    inside.send_many(&outside.name, 50);
    outside.wait_until_settled(&inside.name).await;
    inside.wait_until_settled(&outside.name).await;
    assert_eq!((inside.inbox.count(), outside.inbox.count()), (50, 50));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_bridge_and_one_float_serve_several_nodes_by_name() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let nodes =
        ["BankA", "BankB", "BankC"].map(|name| Party::start_behind(name, Some(dmz.node_link())));
    let float = dmz.float("").await;
    let all: Vec<&Party> = nodes.iter().collect();
    let _bridge = dmz.bridge(&all, &[&float], "").await;
    let float_address = float.listening().await;
    for node in &nodes {
        node.add_peer(&outside);
        outside.add_peer_at(&node.name, &[float_address]);
        outside.send(&node.name, node.name.to_string().into_bytes());
        node.send(&outside.name, b"hello".to_vec());
    }
    // A message between two of the nodes leaves through the bridge and returns through the float.
    nodes[0].add_peer_at(&nodes[1].name, &[float_address]);
    nodes[0].send(&nodes[1].name, b"neighbour".to_vec());
    for node in &nodes {
        outside.wait_until_settled(&node.name).await;
        node.wait_until_settled(&outside.name).await;
        let seen = node.inbox.seen();
        let mut from_outside = seen.iter().filter(|message| message.from == outside.name);
        let body = node.name.to_string().into_bytes();
        assert!(from_outside.any(|message| message.body == body));
        assert_eq!(outside.inbox.count_from(&node.name), 1);
    }
    nodes[0].wait_until_settled(&nodes[1].name).await;
    assert_eq!(nodes[1].inbox.count_from(&nodes[0].name), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delivery_survives_float_and_bridge_crashes() {
    // One process crashes per 100 messages. After 12 crashes, each has been restarted both
    // immediately and after a delay.
    let count = tier::scale(1_200, 3_000);
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let mut floats = [dmz.float("").await, dmz.float("").await];
    let both: Vec<&FirewallProcess> = floats.iter().collect();
    let mut bridges =
        [dmz.bridge(&[&inside], &both, "").await, dmz.bridge(&[&inside], &both, "").await];
    let float_addresses = [floats[0].listening().await, floats[1].listening().await];
    inside.add_peer(&outside);
    outside.add_peer_at(&inside.name, &float_addresses);
    let mut sent = 0;
    let mut crashes = 0;
    while sent < count {
        for _ in 0..100 {
            outside.send(&inside.name, format!("in {sent}").into_bytes());
            inside.send(&outside.name, format!("out {sent}").into_bytes());
            sent += 1;
        }
        tokio::time::sleep(Duration::from_millis(40)).await;
        let victim = match crashes % 4 {
            0 => &mut floats[0],
            1 => &mut bridges[0],
            2 => &mut floats[1],
            _ => &mut bridges[1],
        };
        victim.kill().await;
        if crashes % 3 == 0 {
            tokio::time::sleep(Duration::from_millis(150)).await;
        }
        victim.restart().await;
        crashes += 1;
    }
    outside.wait_until_settled(&inside.name).await;
    inside.wait_until_settled(&outside.name).await;
    for (receiver, word) in [(&inside, "in"), (&outside, "out")] {
        // The inbox itself fails the test if a message is lost or reordered.
        let seen = receiver.inbox.seen();
        assert_eq!(seen.len(), count);
        for (index, message) in seen.iter().enumerate() {
            assert_eq!(message.body, format!("{word} {index}").into_bytes());
        }
        println!(
            "{} duplicates after {crashes} crashes",
            receiver.inbox.duplicates.lock().unwrap().len()
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_through_float_cancels_backoff() {
    let dmz = Dmz::new();
    let mut outside = Party::start("Outside");
    let link = Some(dmz.node_link());
    let inside = Party::start_behind_with("Inside", link, support::retry_rarely);
    let float = dmz.float("").await;
    let _bridge = dmz.bridge(&[&inside], &[&float], "").await;
    let float_address = float.listening().await;
    outside.kill().await;
    inside.enter_backoff(&outside.name, &[outside.address]).await;
    outside.restart();
    outside.add_peer_at(&inside.name, &[float_address]);
    outside.send_many(&inside.name, 1);
    inside.wait_until_settled(&outside.name).await;
    assert_eq!(outside.inbox.count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn float_listens_only_while_node_is_reachable() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let mut inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("").await;
    assert_eq!(float.handle.status().listening, None);
    assert!(!float.handle.readiness().ready);
    let mut bridge = dmz.bridge(&[&inside], &[&float], "").await;
    let float_address = float.listening().await;
    assert!(float.handle.readiness().ready && bridge.handle.readiness().ready);
    outside.add_peer_at(&inside.name, &[float_address]);
    outside.deliver(&inside.name, 5).await;

    // The float closes its port while the node is down, and reopens it when the node returns.
    inside.kill().await;
    until("the port is closed", async || {
        tokio::net::TcpStream::connect(float_address).await.is_err()
    })
    .await;
    outside.send_many(&inside.name, 5);
    inside.restart();
    outside.wait_until_settled(&inside.name).await;

    // The same happens while the bridge is down.
    bridge.kill().await;
    until("the port is closed", async || {
        tokio::net::TcpStream::connect(float_address).await.is_err()
    })
    .await;
    outside.send_many(&inside.name, 5);
    bridge.restart().await;
    outside.wait_until_settled(&inside.name).await;
    assert_eq!(inside.inbox.count(), 15);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_is_reopened_after_ttl() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let float = dmz.float("bridgeConnectionTTLSeconds = 1").await;
    let _bridge = dmz.bridge(&[&inside], &[&float], "").await;
    outside.add_peer_at(&inside.name, &[float.listening().await]);
    let peer = outside.name.to_string();
    outside.deliver(&inside.name, 1).await;
    float.wait_for_audit("inbound", "disconnected", &peer).await;
    outside.deliver(&inside.name, 1).await;
    assert_eq!(inside.inbox.count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bridge_finds_active_instance() {
    let dmz = Dmz::new();
    let outside = Party::start("Outside");
    let mut inside = Party::start_behind("Inside", Some(dmz.node_link()));
    let standby = support::free_address();
    let float = dmz.float("").await;
    let addresses = [inside.address, standby].map(HostAndPort::from);
    let _bridge = dmz.bridge_as("bridge", &addresses, &[&float], "").await;
    outside.add_peer_at(&inside.name, &[float.listening().await]);
    inside.add_peer(&outside);
    for serving in [standby, inside.address, standby] {
        outside.send_many(&inside.name, 10);
        inside.send_many(&outside.name, 10);
        outside.wait_until_settled(&inside.name).await;
        inside.wait_until_settled(&outside.name).await;
        inside.kill().await;
        outside.send_many(&inside.name, 10);
        inside.address = serving;
        inside.restart();
        inside.add_peer(&outside);
    }
    outside.wait_until_settled(&inside.name).await;
    assert_eq!(inside.inbox.count(), 60);
    assert_eq!(outside.inbox.count(), 30);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bridge_spreads_peers_over_instances_and_skips_silent_one() {
    let dmz = Dmz::new();
    let first = Party::start_behind("Inside", Some(dmz.node_link()));
    let mut second = Party::start_behind("Inside", Some(dmz.node_link()));
    second.kill().await;
    second.keys = first.keys.clone();
    let relay = support::Relay::start(first.address).await;
    let float = dmz.float("").await;
    let addresses = [relay.address, second.address].map(HostAndPort::from);
    // With this backoff, only the polling of a closed port finds the second instance.
    let backoff = "artemisReconnectionIntervalMin = 1h, artemisReconnectionIntervalMax = 1h";
    let floats = [&float];
    let _bridge = dmz.bridge_as("bridge", &addresses, &floats, backoff).await;
    let float_address = float.listening().await;
    second.restart();
    let linked = async || [&first, &second].map(|it| it.handle.bridges()) == [Some(1); 2];
    let linked = within(support::TIMEOUT, "the bridge is linked", linked);
    linked.await.unwrap();

    let deliver = async |organisation: String| {
        let peer = Party::start(&organisation);
        peer.add_peer_at(&first.name, &[float_address]);
        peer.deliver(&first.name, 1).await;
        peer.kill().await;
    };
    for number in 0..4 {
        deliver(format!("Early {number}")).await;
    }
    let by_first = first.inbox.count();
    let by_second = second.inbox.count();
    assert!(by_first > 0 && by_second > 0, "{by_first}, {by_second}");

    relay.black_hole();
    let started = Instant::now();
    for number in 0..4 {
        deliver(format!("Late {number}")).await;
    }
    assert_eq!(second.inbox.count(), by_second + 4);
    // The link to the silent instance lasts for ten seconds. Only the full tier relies on speed.
    let elapsed = started.elapsed();
    let limit = Duration::from_secs(tier::scale(30, 8));
    assert!(elapsed < limit, "{elapsed:?}");
}
