//! Tests the RPC client when instances crash, stop, become unresponsive or take over.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorate_rpc::api::{FlowId, FlowKey, FlowState, NetworkMapChange, VaultCursor};
use quorate_rpc::{
    Client, ClientError, ErrorCode, Event, Events, FlowWatcher, TrackFrom, VaultTracker,
};
use quorate_testkit::assert_contains;
use quorate_testkit::proxy::Proxy;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::fake::{FakeDatabase, Instance, TIMEOUT, entry, options};
use super::{client_id, connect};

async fn event(events: &mut Events) -> Event {
    timeout(TIMEOUT, events.next()).await.unwrap().unwrap()
}

async fn expect_disconnect(events: &mut Events) {
    let lost = event(events).await;
    assert!(matches!(lost, Event::Disconnected { .. }), "{lost:?}");
}

#[tokio::test]
async fn flow_result_survives_failover() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    second.node.serving.store(false, Ordering::SeqCst);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    let mut events = client.events();
    let start = || client.start_flow_with_client_id(client_id("pay-1"), "test.Hold", json!({}));
    let flow = start().await.unwrap();

    let waiting = tokio::spawn({
        let flow = flow.clone();
        async move { flow.result(TIMEOUT).await }
    });
    let first_address = first.kill();
    assert!(matches!(event(&mut events).await, Event::Disconnected { address, .. }
        if address == first_address.to_string()));
    shared.finish(flow.id(), Ok(json!({ "tx": "A" })));
    // The second instance rejects connections while on standby. The client cycles through the
    // addresses until one is active.
    second.node.serving.store(true, Ordering::SeqCst);
    assert!(matches!(event(&mut events).await, Event::Connected { address, .. }
        if address == second.rpc.to_string()));
    assert_eq!(waiting.await.unwrap().unwrap(), json!({ "tx": "A" }));
    assert!(start().await.unwrap().handle().reattached);
    assert_eq!(shared.started.load(Ordering::SeqCst), 1);

    // Back to the first, on the same port.
    second.kill();
    expect_disconnect(&mut events).await;
    let _first = Instance::start_at(&shared, &first_address.to_string(), None);
    client.node_info().await.unwrap();
}

async fn next_cursor(tracker: &mut VaultTracker) -> VaultCursor {
    let update = timeout(TIMEOUT, tracker.next()).await;
    update.unwrap().unwrap().cursor
}

#[tokio::test]
async fn vault_tracking_is_exactly_once_across_restarts() {
    let shared = FakeDatabase::new();
    let mut instances = vec![Instance::start(&shared), Instance::start(&shared)];
    let addresses: Vec<SocketAddr> = instances.iter().map(|instance| instance.rpc).collect();
    let client = connect(&addresses, "viewer").await;
    shared.record();
    shared.record();
    let mut from_now = client.vault_track(TrackFrom::Now).await.unwrap();
    assert_eq!(from_now.cursor(), Some(VaultCursor::new(0, 2)));
    let track_from = |cursor| client.vault_track(TrackFrom::Cursor(cursor));
    let mut tracker = track_from(VaultCursor::START).await.unwrap();

    let mut seen = Vec::new();
    let mut recorded = 2;
    for round in 0..6_usize {
        for _ in 0..150 {
            shared.record();
            recorded += 1;
        }
        let turn = round % 2;
        if round % 3 == 0 {
            assert!(instances[turn].stop().await, "a graceful shutdown closes the streams");
        }
        let replaced = instances.remove(turn);
        let address = replaced.kill().to_string();
        instances.insert(turn, Instance::start_at(&shared, &address, None));
        for _ in 0..100 {
            seen.push(next_cursor(&mut tracker).await.position);
        }
    }
    while seen.len() < recorded {
        seen.push(next_cursor(&mut tracker).await.position);
    }
    assert_eq!(seen, (1..=recorded as u64).collect::<Vec<_>>());
    assert_eq!(next_cursor(&mut from_now).await, VaultCursor::new(0, 3));
    // A restarted application resumes from its saved cursor.
    let mut resumed = track_from(VaultCursor::new(0, 500)).await.unwrap();
    assert_eq!(resumed.next().await.unwrap().cursor, VaultCursor::new(0, 501));
    let beyond = track_from(VaultCursor::new(0, 10_000)).await.unwrap_err();
    assert_eq!(beyond.code(), Some(ErrorCode::InvalidArgument));
}

async fn next(watcher: &mut FlowWatcher) -> (FlowId, FlowState) {
    let flow = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();
    (flow.flow_id, flow.state)
}

/// Starts a flow and checks that the watcher reports it as running.
async fn start_watched(client: &Client, watcher: &mut FlowWatcher) -> FlowId {
    let flow = client.start_flow("test.Hold", json!({})).await.unwrap();
    let id = flow.id().clone();
    assert_eq!(next(watcher).await, (id.clone(), FlowState::Running));
    id
}

#[tokio::test]
async fn watcher_reports_flows_finished_during_failover() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    let mut events = client.events();
    let mut watcher = client.watch_flows().await.unwrap();
    let mut flows = Vec::new();
    for _ in 0..3 {
        flows.push(start_watched(&client, &mut watcher).await);
    }
    first.kill();
    expect_disconnect(&mut events).await;
    shared.finish(&flows[0], Ok(json!(null)));
    shared.finish(&flows[1], Ok(json!(null)));
    shared.remove_flow(&flows[1]);
    for (flow, state) in [(2, FlowState::Running), (0, FlowState::Completed), (1, FlowState::Gone)]
    {
        let expected = (flows[flow].clone(), state);
        assert_eq!(next(&mut watcher).await, expected);
    }
    shared.finish(&flows[2], Ok(json!(null)));
    let expected = (flows[2].clone(), FlowState::Completed);
    assert_eq!(next(&mut watcher).await, expected);
}

/// After a failover, thousands of flows may need a status query, so sequential queries would be too
/// slow.
#[tokio::test]
async fn watcher_queries_finished_flows_concurrently() {
    const FLOWS: usize = 70;
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    second.node.serving.store(false, Ordering::SeqCst);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    let mut events = client.events();
    let mut watcher = client.watch_flows().await.unwrap();
    let mut flows = BTreeSet::new();
    for _ in 0..FLOWS {
        flows.insert(start_watched(&client, &mut watcher).await);
    }
    first.kill();
    expect_disconnect(&mut events).await;
    for flow in &flows {
        shared.finish(flow, Ok(json!(null)));
    }
    // The node responds only once many queries are pending, so a sequential client would hang.
    shared.min_status_queries.store(FLOWS / 2, Ordering::SeqCst);
    second.node.serving.store(true, Ordering::SeqCst);
    while !flows.is_empty() {
        let (flow, state) = next(&mut watcher).await;
        assert_eq!(state, FlowState::Completed);
        assert!(flows.remove(&flow), "{flow} twice");
    }
}

#[tokio::test]
async fn watcher_survives_oversized_results() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    second.node.serving.store(false, Ordering::SeqCst);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    let mut events = client.events();
    let mut watcher = client.watch_flows().await.unwrap();
    let mut flows = Vec::new();
    for _ in 0..5 {
        flows.push(start_watched(&client, &mut watcher).await);
    }
    let large = "x".repeat(quorate_rpc::MAX_MESSAGE_BYTES);
    shared.finish(&flows[0], Ok(json!(large)));
    let expected = (flows[0].clone(), FlowState::Completed);
    assert_eq!(next(&mut watcher).await, expected);
    shared.finish(&flows[1], Err(large.clone()));
    let expected = (flows[1].clone(), FlowState::Failed);
    assert_eq!(next(&mut watcher).await, expected);

    // Repeat with flows that finish while the watcher is disconnected.
    first.kill();
    expect_disconnect(&mut events).await;
    shared.finish(&flows[2], Ok(json!(large)));
    shared.finish(&flows[3], Err(large));
    let fitting = json!("x".repeat(quorate_rpc::MAX_MESSAGE_BYTES / 2));
    shared.finish(&flows[4], Ok(fitting.clone()));
    second.node.serving.store(true, Ordering::SeqCst);
    for (flow, state) in [(2, FlowState::Completed), (3, FlowState::Failed)] {
        let expected = (flows[flow].clone(), state);
        assert_eq!(next(&mut watcher).await, expected);
    }
    // This result fits in one message, but a batch of concurrently requested results of this size
    // would not.
    let end = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();
    assert_eq!((&end.flow_id, end.state), (&flows[4], FlowState::Completed));
    assert!(end.result.is_none());
    let key = FlowKey::Flow(flows[4].clone());
    assert!(client.flow_result(key, TIMEOUT).await.unwrap() == fitting);
    // Requesting an oversized result directly returns an error.
    let key = FlowKey::Flow(flows[2].clone());
    let rejected = client.flow_result(key, TIMEOUT).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::TooLarge));
}

#[tokio::test]
async fn watcher_misses_nothing_after_reconnect() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let (front, silence) = blackhole_proxy(instance.rpc).await;
    let client = client_with_short_keep_alive(&[front, instance.rpc]).await;
    let mut events = client.events();
    let mut watcher = client.watch_flows().await.unwrap();
    let id = start_watched(&client, &mut watcher).await;
    silence.send(true).unwrap();
    expect_disconnect(&mut events).await;
    // The flow now exists only in the instance's change log.
    shared.finish(&id, Ok(json!(null)));
    shared.remove_flow(&id);
    assert_eq!(next(&mut watcher).await, (id, FlowState::Completed));
}

#[tokio::test]
async fn network_map_watcher_reports_diff_after_failover() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    shared.set_other_nodes(vec![entry("PartyB", 1), entry("PartyC", 1)]);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    let mut watcher = client.watch_network_map().await.unwrap();
    for node in [entry("PartyA", 42), entry("PartyB", 1), entry("PartyC", 1)] {
        let change = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();
        assert_eq!(change, NetworkMapChange::Added { node });
    }
    first.kill();
    shared.set_other_nodes(vec![entry("PartyB", 2), entry("PartyD", 1)]);
    for expected in [
        NetworkMapChange::Modified { node: entry("PartyB", 2), previous_node: entry("PartyB", 1) },
        NetworkMapChange::Added { node: entry("PartyD", 1) },
        NetworkMapChange::Removed { node: entry("PartyC", 1) },
    ] {
        let change = timeout(TIMEOUT, watcher.next()).await.unwrap().unwrap();
        assert_eq!(change, expected);
    }
}

async fn client_with_short_keep_alive(addresses: &[SocketAddr]) -> Client {
    let mut options = options(addresses, "ops");
    options.keep_alive_interval = Duration::from_millis(200);
    options.keep_alive_timeout = Duration::from_secs(2);
    Client::connect(options).await.unwrap()
}

/// Forwards connections to `target` until `true` is sent on the returned channel. After that, the
/// proxy forwards nothing and closes nothing, like a network partition.
async fn blackhole_proxy(target: SocketAddr) -> (SocketAddr, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (silence, silent) = watch::channel(false);
    tokio::spawn(async move {
        loop {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut silent = silent.clone();
            tokio::spawn(async move {
                if !*silent.borrow() {
                    let mut far = TcpStream::connect(target).await.unwrap();
                    tokio::select! {
                        biased;
                        _ = silent.wait_for(|silent| *silent) => {}
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
                    }
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (address, silence)
}

#[tokio::test]
async fn client_fails_over_from_unresponsive_server() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    let (front, silence) = blackhole_proxy(first.rpc).await;
    let client = client_with_short_keep_alive(&[front, second.rpc]).await;
    let mut events = client.events();
    assert_eq!(client.connected_to().unwrap().0, front.to_string());
    silence.send(true).unwrap();
    let started = Instant::now();
    client.node_info().await.unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_secs(5), "{elapsed:?}");
    match event(&mut events).await {
        Event::Disconnected { reason, .. } => {
            assert_eq!(reason, "the node did not respond to a keep-alive ping")
        }
        other => panic!("{other:?}"),
    }
    assert!(matches!(event(&mut events).await, Event::Connected { address, .. }
        if address == second.rpc.to_string()));
}

/// The load balancer passes two of three connections to the frozen instance.
#[tokio::test]
async fn client_leaves_silent_instance_behind_load_balancer() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    let (frozen, silence) = blackhole_proxy(first.rpc).await;
    let balancer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut options = options(&[balancer.local_addr().unwrap()], "ops");
    let backends = [frozen, frozen, second.rpc];
    tokio::spawn(async move {
        for backend in backends.into_iter().cycle() {
            let (mut near, _) = balancer.accept().await.unwrap();
            let mut far = TcpStream::connect(backend).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });
    options.connect_timeout = 100 * TIMEOUT;
    options.keep_alive_timeout = Duration::from_secs(12);
    let client = Client::connect(options).await.unwrap();
    silence.send(true).unwrap();
    let started = Instant::now();
    timeout(TIMEOUT, client.node_info()).await.unwrap().unwrap();
    let elapsed = started.elapsed();
    // The client does not wait for the keep-alive timeout.
    assert!(elapsed < Duration::from_secs(12), "{elapsed:?}");
}

#[tokio::test]
#[ignore = "full tier: can fail on a loaded machine"]
async fn client_keeps_connection_that_recovers_from_stall() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let proxy = Proxy::start(instance.rpc.port()).unwrap();
    let mut options = options(&[([127, 0, 0, 1], proxy.port()).into()], "ops");
    options.keep_alive_interval = Duration::from_millis(100);
    options.keep_alive_timeout = Duration::from_millis(4500);
    let client = Client::connect(options).await.unwrap();
    let mut events = client.events();
    // This is longer than the silence after which the client looks for a replacement.
    proxy.set_delay(Duration::from_secs(2));
    client.node_info().await.unwrap();
    assert!(futures::FutureExt::now_or_never(events.next()).is_none());
}

#[tokio::test]
async fn non_idempotent_call_is_not_retried() {
    let shared = FakeDatabase::new();
    let instance = Instance::start(&shared);
    let client = connect(&[instance.rpc], "ops").await;
    let stuck = tokio::spawn({
        let client = client.clone();
        async move { client.start_flow("test.Stuck", json!({})).await }
    });
    // A response to a later call on the same connection proves that the first call is in flight.
    tokio::task::yield_now().await;
    client.node_info().await.unwrap();
    let address = instance.kill();
    let outcome = timeout(TIMEOUT, stuck).await.unwrap().unwrap().unwrap_err();
    assert!(matches!(outcome, ClientError::OutcomeUnknown { .. }), "{outcome}");
    assert_contains(&outcome, "client id");

    let mut short_timeout = options(&[address], "ops");
    short_timeout.call_timeout = Duration::from_millis(300);
    let client = Client::new(short_timeout).unwrap();
    let unreachable = client.node_info().await.unwrap_err();
    assert!(unreachable.is_retryable());
    assert_contains(&unreachable, &address.to_string());
}

#[tokio::test]
async fn client_leaves_inactive_instance() {
    let shared = FakeDatabase::new();
    let first = Instance::start(&shared);
    let second = Instance::start(&shared);
    let client = connect(&[first.rpc, second.rpc], "ops").await;
    first.node.serving.store(false, Ordering::SeqCst);
    client.node_info().await.unwrap();
    assert_eq!(client.connected_to().unwrap().0, second.rpc.to_string());
}
