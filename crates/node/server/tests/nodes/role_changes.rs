//! Tests that role changes are fast and leak nothing.
//!
//! The tests measure their whole process, so they rely on nextest, which runs each test in its own.

use std::time::{Duration, Instant};

use quorate_node::config::Mode;
use quorate_rpc::Client;
use quorate_testkit::poll::within;
use quorate_testkit::{machine, tier};
use serde_json::json;

use crate::instances::*;
use crate::modes::NO_FAILBACK_DELAY;
use crate::world::*;

#[derive(Debug)]
struct Usage {
    memory_kib: usize,
    tasks: usize,
    file_descriptors: usize,
    connections: usize,
}

impl Usage {
    async fn measure(world: &TestNetwork) -> Self {
        let sql = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()";
        let connections = world.spawn_sql("PartyA", sql).await.unwrap().unwrap();
        let status = std::fs::read_to_string("/proc/self/status").unwrap();
        let memory = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"));
        Self {
            memory_kib: memory
                .unwrap()
                .trim_end_matches("kB")
                .trim()
                .parse()
                .unwrap(),
            tasks: tokio::runtime::Handle::current()
                .metrics()
                .num_alive_tasks(),
            file_descriptors: std::fs::read_dir("/proc/self/fd").unwrap().count(),
            connections: connections.trim().parse().unwrap(),
        }
    }

    /// The margins allow for connection pools and the allocator. They do not depend on the number
    /// of role changes.
    fn is_near(&self, before: &Self) -> bool {
        self.memory_kib <= before.memory_kib + 8 * 1024
            && self.tasks <= before.tasks + 10
            && self.file_descriptors <= before.file_descriptors + 30
            && self.connections <= before.connections + 6
    }
}

/// Moves all work to `to`, which changes the roles of both instances. Returns the time until `to`
/// served.
async fn switch(from: &Instance, to: &Instance, client: &Client) -> Duration {
    // This flow moves with its session, its timer and its client.
    let arguments = json!({ "peer": name("PartyB"), "millis": 20 });
    let flow = start_flow(client, "test.Ask", arguments).await;
    let started = Instant::now();
    to.set_drained(false).await;
    from.set_drained(true).await;
    to.wait_for_role("active").await;
    let elapsed = started.elapsed();
    from.wait_for_role("standby").await;
    flow.result(TIMEOUT).await.unwrap();
    elapsed
}

/// Returns the median duration of a switch.
async fn assert_no_leak(mode: Mode, role_changes: usize) -> Duration {
    let spec = node_spec("PartyA").on_postgres().in_mode(mode);
    let world = TestNetwork::new(vec![spec.with(NO_FAILBACK_DELAY), node_spec("PartyB")]).await;
    let b = world.start("PartyB").await;
    let [one, two] = world.start_instances("PartyA").await;
    let client = client_of(&[&one, &two]).await;
    let switch_back_and_forth = async |role_changes: usize| {
        let mut durations = Vec::new();
        for _ in 0..role_changes / 4 {
            durations.push(switch(&one, &two, &client).await);
            durations.push(switch(&two, &one, &client).await);
        }
        durations.sort();
        durations[durations.len() / 2]
    };
    // Let the pools and caches fill first.
    switch_back_and_forth(role_changes / 5).await;
    let before = Usage::measure(&world).await;
    let median = switch_back_and_forth(role_changes).await;
    let settled = within(TIMEOUT, "the usage is as before", async || {
        Usage::measure(&world).await.is_near(&before)
    });
    let (settled, after) = (settled.await, Usage::measure(&world).await);
    tracing::info!(role_changes, ?median, ?before, ?after, "resource usage");
    assert!(settled.is_ok(), "{before:?} grew to {after:?}");
    stop_instances([one, two]).await;
    b.stop().await;
    median
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: 1,000 role changes take minutes"]
async fn hot_warm_role_changes_leak_nothing() {
    assert_no_leak(Mode::HotWarm, tier::scale(60, 1_000)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs the CPUs to itself"]
async fn planned_switch_takes_less_than_half_a_second() {
    let _machine = machine::exclusive();
    let median = assert_no_leak(Mode::HotWarm, 40).await;
    assert!(median < Duration::from_millis(500), "{median:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: each role change moves all partitions gradually"]
async fn hot_hot_role_changes_leak_nothing() {
    assert_no_leak(Mode::HotHot, tier::scale(20, 100)).await;
}
