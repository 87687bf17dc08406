//! Tests that the health reports name every fault that stops payments.

use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;

use crate::world::*;

/// Waits until `/healthz` names all `causes`, and checks that the other reports do too.
async fn wait_for_causes(node: &ActiveNode, causes: &[&str]) {
    until("/healthz names every cause", async || {
        let (status, body) = http(node.operations, "GET", "/healthz", None, "").await;
        status == 503 && causes.iter().all(|cause| body.contains(cause))
    })
    .await;
    let check = node.socket.check_health().await.unwrap();
    assert!(!check.ok);
    let overview = node.client().await.node_overview().await.unwrap();
    for cause in causes {
        assert_contains(&check.message, cause);
        assert_contains(&overview.summary, cause);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_notary_kind_and_wrong_addresses_are_all_reported() {
    let world = TestNetwork::new(vec![node_spec("Notary").notary()]).await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let directory = world.copy("Notary", "changed", |text| {
        let text = text.replace("validating = false", "validating = true");
        format!("{text}\nadditionalP2PAddresses = [\"127.0.0.1:9\", \"{address}\"]\n")
    });
    let started = world.launch("Notary", &directory, world.apps("Notary")).await.unwrap();
    let node = started.wait_until_active().await.unwrap();
    let causes = ["notary.validating", "cannot connect to 127.0.0.1:9", address.as_str()];
    wait_for_causes(&node, &causes).await;
    for path in ["/readyz", "/healthz?exclude=notary-kind&exclude=p2p-address"] {
        assert_eq!(http(node.operations, "GET", path, None, "").await.0, 200);
    }
    // This field keeps the watchdog from restarting the node.
    assert!(node.socket.check_health().await.unwrap().report["failure"].is_string());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_node_reports_a_locked_vault_until_it_is_released() {
    let world = TestNetwork::new(vec![node_spec("Idle").on_postgres()]).await;
    let node = world.start("Idle").await;
    let lock = "BEGIN; LOCK TABLE vault_states IN SHARE MODE; SELECT pg_sleep(100); COMMIT";
    let holder = world.spawn_sql("Idle", lock);
    wait_for_causes(&node, &["has locked the table vault_states"]).await;
    let unlock = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
                  WHERE datname = current_database() AND wait_event = 'PgSleep'";
    world.sql("Idle", unlock).await;
    holder.await.unwrap().unwrap_err();
    until("the node is healthy", async || node.socket.check_health().await.unwrap().ok).await;
    node.stop().await;
}
