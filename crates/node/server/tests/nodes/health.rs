//! Tests that the health reports name every fault that stops payments.

use quorate_node_config::Mode;
use quorate_runtime::Clock;
use quorate_testkit::assert_contains;
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::poll::until;

use crate::copies::confirm_addresses;
use crate::instances::*;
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
    confirm_addresses(&directory);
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
async fn missing_bridge_is_reported_without_address_checks() {
    let settings = "enterpriseConfiguration.externalBridge = true, checkP2PAddresses = false";
    let world = TestNetwork::new(vec![node_spec("PartyA").with(settings)]).await;
    let node = world.start("PartyA").await;
    wait_for_causes(&node, &["no firewall bridge is connected"]).await;
    node.stop().await;
}

/// The runtime has one thread, because the capture sees only the events of its own thread.
#[tokio::test]
async fn grant_for_a_missing_application_causes_a_warning() {
    let log = LogCapture::start(|event| event.target().starts_with("quorate_node"));
    let spec = node_spec("PartyA").with("cordapps.grants.cash.read = [deds]");
    let world = TestNetwork::new(vec![spec]).await;
    let node = world.start("PartyA").await;
    log.wait_for("cordapps.grants.cash is set, but no application 'deds' is installed").await;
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

#[tokio::test(flavor = "multi_thread")]
async fn instance_without_peers_hands_over_only_to_a_better_one() {
    let specs = vec![node_spec("PartyA").in_mode(Mode::HotWarm), node_spec("Notary").notary()];
    let world = TestNetwork::new(specs).await;
    // Only the first instance has a later node info of the notary, with a closed port.
    let moved = world.copy("Notary", "moved", |text| text + "\np2pAddress = \"127.0.0.1:9\"\n");
    let info = quorate_node::write_node_info(&load_configuration(&moved), &Clock::system());
    let info = info.unwrap();
    let known = world.instance_directory("PartyA", 0).join("additional-node-infos");
    std::fs::copy(&info, known.join(info.file_name().unwrap())).unwrap();

    let [one, two] = world.start_instances("PartyA").await;
    let health = async |instance: &Instance| {
        http(instance.node.operations, "GET", "/healthz", None, "").await.1
    };
    until("health names the notary", async || health(&one).await.contains("no notary is")).await;
    assert_eq!(one.node.role().await, "active");

    let notary = world.start("Notary").await;
    let client = client_of(&[&one, &two]).await;
    two.wait_for_role("active").await;
    issue(&client, "10").await;
    assert_contains(&health(&one).await, "isolated");
    stop_instances([one, two]).await;
    notary.stop().await;
}
