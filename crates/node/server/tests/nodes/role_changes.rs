//! Tests that role changes are fast and leak nothing.
//!
//! The tests measure their whole process, so they rely on nextest, which runs each test in its own.

use std::alloc::System;
use std::time::{Duration, Instant};

use quorate_node_config::Mode;
use quorate_rpc::api::{FlowKey, FlowState};
use quorate_testkit::poll::within;
use quorate_testkit::{machine, tier};
use serde_json::json;
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

use crate::instances::*;
use crate::world::*;

/// Counts the live heap bytes. The resident size varies by megabytes, which would hide a leak.
#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// A short update interval shortens the lease polls, for which each role change waits. A small pool
/// is full after the warm-up.
const SETTINGS: &str = "highAvailability.updateInterval = 60
    dataSourceProperties.maximumPoolSize = 1";

/// The number of role changes that fill the pools and caches.
const WARM_UP: usize = 40;

#[derive(Debug)]
struct Usage {
    heap_kib: usize,
    tasks: usize,
    file_descriptors: usize,
    connections: usize,
}

impl Usage {
    async fn measure(world: &TestNetwork) -> Self {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()";
        let connections = world.spawn_sql("PartyA", sql).await.unwrap().unwrap();
        // The minimum leaves out the memory of polls in progress.
        let mut heap_bytes = usize::MAX;
        for _ in 0..100 {
            let freed = ALLOCATOR.stats().bytes_deallocated;
            heap_bytes = heap_bytes.min(ALLOCATOR.stats().bytes_allocated - freed);
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
        Self {
            heap_kib: heap_bytes / 1024,
            tasks: tokio::runtime::Handle::current().metrics().num_alive_tasks(),
            file_descriptors: std::fs::read_dir("/proc/self/fd").unwrap().count(),
            connections: connections.trim().parse().unwrap(),
        }
    }

    /// The margins allow for pooled connections and cached statements. They do not depend on the
    /// number of role changes.
    fn is_near(&self, before: &Self) -> bool {
        self.heap_kib <= before.heap_kib + 128
            && self.tasks <= before.tasks + 4
            && self.file_descriptors <= before.file_descriptors + 6
            && self.connections <= before.connections + 4
    }
}

/// Moves all work to `to`. Returns the time until `to` served.
async fn switch(from: &Instance, to: &Instance) -> Duration {
    let started = Instant::now();
    to.set_drained(false).await;
    from.set_drained(true).await;
    to.wait_for_role("active").await;
    let elapsed = started.elapsed();
    from.wait_for_role("standby").await;
    elapsed
}

/// Makes `to` fence `from`, which then aborts its services instead of stopping them gracefully.
async fn take_over(from: &Instance, to: &Instance) {
    to.set_drained(false).await;
    to.node.socket.promote(true).await.unwrap();
    to.wait_for_role("active").await;
    from.wait_for_role("standby").await;
}

/// Runs `change` while a flow with a session, a timer and a client is in progress on `from`.
async fn with_flow<T>(from: &Instance, to: &Instance, change: impl Future<Output = T>) -> T {
    let arguments = json!({ "peer": name("PartyB"), "millis": 20 });
    let flow = start_flow(&from.client().await, "test.Ask", arguments).await;
    let result = change.await;
    // A new client does not wait for a reconnection delay.
    let client = to.client().await;
    let key = FlowKey::Flow(flow.id().clone());
    let status = client.flow_status(key, TIMEOUT).await.unwrap();
    assert_eq!(status.state, FlowState::Completed);
    result
}

/// Performs `count` role changes, and then frees the logs of recent flows. Those are bounded, but
/// would take longer to fill than the test runs.
async fn change_roles(world: &TestNetwork, mode: Mode, pair: &mut [Instance; 2], count: usize) {
    let peer = world.start("PartyB").await;
    // Each round has one activation and one deactivation.
    for round in 0..count / 2 {
        let [active, standby] = &*pair;
        if mode == Mode::HotHot && round % 25 != 0 {
            // Moving all partitions takes 16 steps, so the standby mostly leaves after its first.
            standby.set_drained(false).await;
            standby.wait_for_role("active").await;
            with_flow(standby, active, switch(standby, active)).await;
            continue;
        }
        if round % 7 == 6 && mode == Mode::HotWarm {
            with_flow(active, standby, take_over(active, standby)).await;
        } else {
            with_flow(active, standby, switch(active, standby)).await;
        }
        pair.reverse();
    }
    peer.stop().await;
    world.sql("PartyA", "DELETE FROM flow_changes").await;
    switch(&pair[0], &pair[1]).await;
    pair.reverse();
}

#[allow(clippy::print_stdout, reason = "the figures are the test's result")]
async fn assert_no_leak(mode: Mode) {
    let spec = node_spec("PartyA").on_postgres().in_mode(mode);
    let world = TestNetwork::new(vec![spec.with(SETTINGS), node_spec("PartyB")]).await;
    // The buffers and sockets of a proxy would count as the node's.
    let mut pair = [
        world.start_without_proxy("PartyA", 0).await,
        world.start_without_proxy("PartyA", 1).await,
    ];
    change_roles(&world, mode, &mut pair, WARM_UP).await;
    let before = Usage::measure(&world).await;
    let count = tier::scale(100, 1_000);
    let started = Instant::now();
    change_roles(&world, mode, &mut pair, count).await;
    let elapsed = started.elapsed();
    let settled = within(TIMEOUT, "the usage is as before", async || {
        Usage::measure(&world).await.is_near(&before)
    });
    let settled = settled.await;
    let after = Usage::measure(&world).await;
    println!("{mode}, {count} role changes in {elapsed:.1?}: from {before:?} to {after:?}");
    assert!(settled.is_ok(), "{before:?} grew to {after:?}");
    stop_instances(pair).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: 1,000 role changes take minutes"]
async fn hot_warm_role_changes_leak_nothing() {
    assert_no_leak(Mode::HotWarm).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: 1,000 role changes take minutes"]
async fn hot_hot_role_changes_leak_nothing() {
    assert_no_leak(Mode::HotHot).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn planned_switch_takes_less_than_half_a_second() {
    let _machine = machine::exclusive();
    let spec = node_spec("PartyA").on_postgres().in_mode(Mode::HotWarm);
    let world = TestNetwork::new(vec![spec, node_spec("PartyB")]).await;
    let peer = world.start("PartyB").await;
    let [one, two] = world.start_instances("PartyA").await;
    let mut durations = Vec::new();
    for (from, to) in [(&one, &two), (&two, &one)].repeat(6) {
        durations.push(with_flow(from, to, switch(from, to)).await);
    }
    durations.sort();
    let median = durations[durations.len() / 2];
    assert!(median < Duration::from_millis(500), "{durations:?}");
    stop_instances([one, two]).await;
    peer.stop().await;
}
