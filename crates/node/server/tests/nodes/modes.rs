//! Tests how the work moves between the instances of hot-warm and hot-hot nodes.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_ledger::StateRef;
use quorate_node::NodeError;
use quorate_node_config::Mode;
use quorate_rpc::api::ClientId;
use quorate_rpc::{Client, RunningFlow};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, tier};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::instances::*;
use crate::world::*;

const NO_FAILBACK_DELAY: &str = "highAvailability.failbackDelay = 0";

async fn is_open(address: SocketAddr) -> bool {
    TcpStream::connect(address).await.is_ok()
}

async fn assert_ports_closed(instance: &Instance) {
    assert!(!is_open(instance.rpc).await && !is_open(instance.p2p).await);
}

/// Returns the sum of all series of a metric.
async fn metric(instance: &Instance, name: &str) -> f64 {
    let (_, text) = http(instance.node.operations, "GET", "/metrics", None, "").await;
    let series = text.lines().filter(|line| line.starts_with(name));
    let values = series.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.sum()
}

async fn readiness(instance: &Instance) -> u16 {
    http(instance.node.operations, "GET", "/readyz", None, "").await.0
}

/// Pays PartyB from three concurrent loops while `changes` runs. No payment may fail, and each must
/// arrive once.
async fn pay_during(payer: &Client, payee: &Client, changes: impl Future<Output = ()>) {
    let is_done = AtomicBool::new(false);
    for _ in 0..3 {
        issue(payer, "100").await;
    }
    let pay_until_done = async |label: &str| {
        let mut paid = 0;
        while paid == 0 || !is_done.load(Ordering::Relaxed) {
            // Without a client id, a start cannot be retried if the connection closes during it.
            let id = ClientId::new(format!("{label}-{paid}")).unwrap();
            let flow =
                payer.start_flow_with_client_id(id, "cash.Payment", payment("0.01", "PartyB"));
            flow.await.unwrap().result(TIMEOUT).await.unwrap();
            paid += 1;
        }
        paid
    };
    let changes = async {
        changes.await;
        is_done.store(true, Ordering::Relaxed);
    };
    let (first, second, third, ()) = tokio::join!(
        pay_until_done("first"),
        pay_until_done("second"),
        pay_until_done("third"),
        changes
    );
    let paid = first + second + third;
    assert_eq!(balance(payer).await, 30_000 - paid);
    until("all payments have arrived", async || balance(payee).await == paid).await;
}

/// Starts flows that wait for a response from PartyB, which has not started yet.
async fn ask_absent_peer(client: &Client) -> Vec<RunningFlow> {
    let mut flows = Vec::new();
    for _ in 0..8 {
        let arguments = json!({ "peer": name("PartyB"), "millis": 1 });
        flows.push(start_flow(client, "test.Ask", arguments).await);
    }
    flows
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `hot_warm_instance_is_drained_and_promoted` under load"]
async fn planned_switches_lose_no_payment() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").in_mode(Mode::HotWarm).with(NO_FAILBACK_DELAY);
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let switches = async {
        for (from, to) in [(&one, &two), (&two, &one), (&one, &two)] {
            to.prefer().await;
            to.wait_for_role("active").await;
            from.wait_for_role("standby").await;
            assert_ports_closed(from).await;
            assert_eq!((from.partitions().await, to.partitions().await), (0, 64));
            assert_eq!((readiness(from).await, readiness(to).await), (503, 200));
        }
    };
    pay_during(&client_of(&[&one, &two]).await, &b.client().await, switches).await;
    // Under load, an instance may take the lease back briefly if its successor needs over a second.
    assert!(metric(&one, "quorate_lease_terms_total").await >= 2.0);
    stop_instances([one, two]).await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn planned_switch_waits_for_neither_slow_clients_nor_side_effects() {
    let spec = node_spec("PartyA").in_mode(Mode::HotWarm);
    let spec = spec.with("highAvailability { failbackDelay = 0, waitInterval = 15s }");
    let world = TestNetwork::new(vec![spec]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let client = one.client().await;
    start_flow(&client, "test.Notify", json!({ "text": "hang" })).await;
    until("the side effect hangs", async || !world.performed("PartyA").is_empty()).await;

    // The interim response shows that the node is waiting for the body. The user is admin:secret.
    let web = load_configuration(&world.instance_directory("PartyA", 0)).web_address;
    let mut slow = TcpStream::connect(web.unwrap().to_string()).await.unwrap();
    let body = r#"{"flow":"test.Nap","arguments":{"millis":1}}"#;
    let head = format!(
        "POST /api/v1/flows HTTP/1.1\r\nhost: x\r\nauthorization: Basic YWRtaW46c2VjcmV0\r\n\
         content-type: application/json\r\ncontent-length: {}\r\nexpect: 100-continue\r\n\r\n",
        body.len()
    );
    slow.write_all(head.as_bytes()).await.unwrap();
    slow.read_u8().await.unwrap();

    two.prefer().await;
    let started = Instant::now();
    until("the standby takes over", async || two.node.role().await != "standby").await;
    // Waiting for either of them would take the whole stop timeout.
    assert!(started.elapsed() < Duration::from_secs(5));
    slow.write_all(body.as_bytes()).await.unwrap();
    let mut response = String::new();
    slow.read_to_string(&mut response).await.unwrap();
    assert_contains(&response, "NOT_READY");
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_diagnostics_show_the_own_lease() {
    let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotHot)]).await;
    let instances: [_; 2] = world.start_instances("PartyA").await;
    for instance in &instances {
        let diagnostics = instance.client().await.diagnostics().await.unwrap();
        assert_eq!(diagnostics.lease.unwrap().holder, diagnostics.instance);
    }
    stop_instances(instances).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the failback delay"]
async fn preferred_instance_returns_after_failback_delay() {
    const DELAY: Duration = Duration::from_millis(1_500);
    let delay = format!("highAvailability.failbackDelay = {}", DELAY.as_millis());
    let spec = node_spec("PartyA").in_mode(Mode::HotWarm).with(&delay);
    let world = TestNetwork::new(vec![spec]).await;
    let [one, two] = world.start_instances("PartyA").await;
    two.node.socket.prefer(Some(&one.machine)).await.unwrap();
    one.stop().await;
    two.wait_for_role("active").await;

    let restarted = Instant::now();
    let one = world.start_instance("PartyA", 0).await;
    one.wait_for_role("active").await;
    assert!(restarted.elapsed() >= DELAY, "{:?}", restarted.elapsed());

    // A handover starts the delay again.
    let handed_over = Instant::now();
    one.node.socket.hand_over().await.unwrap();
    one.wait_for_role("active").await;
    assert!(handed_over.elapsed() >= DELAY, "{:?}", handed_over.elapsed());
    assert_eq!(metric(&two, "quorate_lease_terms_total").await, 2.0);
    stop_instances([one, two]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_warm_instance_is_drained_and_promoted() {
    let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotWarm)]).await;
    let [one, two, three] = world.start_instances("PartyA").await;
    // The fenced instance becomes a standby instead of exiting.
    two.node.socket.promote(true).await.unwrap();
    two.wait_for_role("active").await;
    one.wait_for_role("standby").await;

    one.set_drained(true).await;
    two.set_drained(true).await;
    three.wait_for_role("active").await;
    two.stop().await;
    assert_eq!(metric(&one, "quorate_lease_terms_total").await, 1.0);
    // A drained instance is better than none.
    three.stop().await;
    one.wait_for_role("active").await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for the delays between failed switches"]
async fn drained_instance_backs_off_while_standby_cannot_take_over() {
    let spec = node_spec("PartyA").on_postgres().in_mode(Mode::HotWarm);
    let world = TestNetwork::new(vec![spec]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let refuse = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN RAISE disk_full; END';
        CREATE TRIGGER refuse BEFORE INSERT ON lease_history FOR EACH ROW
        WHEN (NEW.machine = 'm1') EXECUTE FUNCTION refuse()";
    world.sql("PartyA", refuse).await;
    let drained = Instant::now();
    one.set_drained(true).await;
    until("three switches have failed", async || {
        metric(&one, "quorate_lease_terms_total").await >= 4.0
    })
    .await;
    let elapsed = drained.elapsed();
    assert!(elapsed >= Duration::from_secs(2 + 4), "{elapsed:?}");

    world.sql("PartyA", "DROP FUNCTION refuse CASCADE").await;
    two.wait_for_role("active").await;
    stop_instances([one, two]).await;
}

/// The first instance loses its database silently, but can still reach its peers and clients.
async fn survive_loss_of_database(mode: Mode) {
    let spec = node_spec("PartyA").on_postgres().in_mode(mode).with(SHORT_LEASE);
    let world = TestNetwork::new(vec![spec, node_spec("PartyB")]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let client = client_of(&[&one, &two]).await;
    let flows = ask_absent_peer(&client).await;

    one.database.as_ref().unwrap().silence();
    wait_until_balanced(&[&two]).await;
    assert_ne!(one.node.role().await, "active");
    until("the ports are closed", async || !is_open(one.rpc).await && !is_open(one.p2p).await)
        .await;
    let b = world.start("PartyB").await;
    for flow in flows {
        flow.result(TIMEOUT).await.unwrap();
    }

    // Break the silent connections, so that the test need not wait for their timeouts.
    one.database.as_ref().unwrap().cut();
    one.database.as_ref().unwrap().resume();
    until("the instance is healthy again", async || {
        one.node.socket.check_health().await.unwrap().ok
    })
    .await;
    match mode {
        Mode::HotHot => wait_until_balanced(&[&one, &two]).await,
        _ => assert_eq!(one.node.role().await, "standby"),
    }
    stop_instances([one, two]).await;
    b.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a lease to expire"]
async fn hot_warm_survives_loss_of_database() {
    survive_loss_of_database(Mode::HotWarm).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a lease to expire"]
async fn hot_hot_survives_loss_of_database() {
    survive_loss_of_database(Mode::HotHot).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_database_connection_ends_serving_long_before_lease_expires() {
    let spec = node_spec("PartyA").on_postgres().in_mode(Mode::HotWarm);
    let world = TestNetwork::new(vec![spec]).await;
    let [one] = world.start_instances("PartyA").await;
    let database = one.database.as_ref().unwrap();
    let cut_at = Instant::now();
    database.cut();
    one.wait_for_role("standby").await;
    assert!(cut_at.elapsed() < Duration::from_secs(tier::scale(30, 10)));
    assert_ports_closed(&one).await;
    database.resume();
    one.wait_for_role("active").await;
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_instances_with_two_writers_forward_messages() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot).with("database.writers = 2");
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let [one, two] = world.start_instances("PartyA").await;
    wait_until_balanced(&[&one, &two]).await;
    let mut paid = 0;
    until("messages are forwarded", async || {
        // A peer's connection ends at one instance, so the other one needs forwarding.
        for instance in [&one, &two] {
            let client = instance.client().await;
            let flow = client.start_flow("cash.IssueAndPay", payment("0.01", "PartyB")).await;
            flow.unwrap().result(TIMEOUT).await.unwrap();
            paid += 1;
        }
        let name = "quorate_p2p_forwarded_total";
        metric(&one, name).await + metric(&two, name).await >= 4.0
    })
    .await;
    let payee = b.client().await;
    until("all payments have arrived", async || balance(&payee).await == paid).await;
    stop_instances([one, two]).await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_instances_join_drain_and_stop_during_payments() {
    let mut specs = two_parties_and_notary();
    specs[0] = node_spec("PartyA").on_postgres().in_mode(Mode::HotHot);
    let world = TestNetwork::new(specs).await;
    let [b, notary] = world.start_all(["PartyB", "Notary"]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let changes = async {
        let three = world.start_instance("PartyA", 2).await;
        wait_until_balanced(&[&one, &two, &three]).await;
        one.set_drained(true).await;
        one.wait_for_role("standby").await;
        assert_ports_closed(&one).await;
        wait_until_balanced(&[&two, &three]).await;
        three.stop().await;
        wait_until_balanced(&[&two]).await;
    };
    pay_during(&client_of(&[&one, &two]).await, &b.client().await, changes).await;

    // An instance that is slow to record its departure counts as a standby until its lease lapses.
    let listed = until("the stopped instance is down", async || {
        let listed = one.node.socket.instances().await.unwrap();
        (listed[2].role == "down").then_some(listed)
    })
    .await;
    let summary = listed.iter().map(|it| (it.role.as_str(), it.drained, it.partitions.len()));
    let expected = [("standby", true, 0), ("active", false, 64), ("down", false, 0)];
    assert_eq!(Vec::from_iter(summary), expected);
    assert_eq!(listed[1].release.as_deref(), Some("1.2.3"));
    assert_eq!(metric(&one, "quorate_partitions_owned").await, 0.0);
    assert_eq!(metric(&two, "quorate_partitions_owned").await, 64.0);
    stop_instances([one, two]).await;
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for several periodic checks"]
async fn singleton_jobs_move_with_their_partition() {
    const CHECKS: &str = "quorate_notary_check_healthy";
    let spec = node_spec("PartyA").in_mode(Mode::HotHot);
    let spec = spec.with("notaryHealthCheck.waitPeriodSeconds = 1");
    let world = TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await;
    let notary = world.start("Notary").await;
    let [one, two] = world.start_instances("PartyA").await;
    until("a check has passed", async || metric(&one, CHECKS).await == 1.0).await;
    let finished = metric(&one, "quorate_flows_success_total").await;
    until("two more checks have passed", async || {
        metric(&one, "quorate_flows_success_total").await >= finished + 2.0
    })
    .await;
    assert_eq!(metric(&two, CHECKS).await, 0.0);

    one.set_drained(true).await;
    until("the other instance checks", async || metric(&two, CHECKS).await == 1.0).await;
    assert_eq!(metric(&one, CHECKS).await, 0.0);
    stop_instances([one, two]).await;
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn instances_of_notary_worker_do_not_fence_each_other() {
    let shared = tempfile::tempdir().unwrap();
    let section = format!(
        r#"notary {{ validating = false, serviceLegalName = "{}"
             jpa.dataSourceProperties.dataSource.url = "jdbc:sqlite:{}/spent.db" }}"#,
        name("Service"),
        shared.path().display()
    );
    let mut specs = two_parties_and_notary();
    specs[2] = node_spec("Notary").with(&section).in_mode(Mode::HotHot);
    let world = TestNetwork::new(specs).await;
    let workers: [_; 2] = world.start_instances("Notary").await;
    let [a, b] = world.start_all(["PartyA", "PartyB"]).await;
    let client = a.client().await;
    let issued = issue(&client, "100").await;
    for worker in &workers {
        while metric(worker, "quorate_notary_commits_total").await == 0.0 {
            pay(&client, "1", "PartyB").await.unwrap();
        }
    }
    let again = json!({ "states": [StateRef::new(issued, 0)] });
    run_err(&client, "test.SpendAgain", again).await;
    for worker in &workers {
        assert_eq!(metric(worker, "quorate_lease_terms_total").await, 1.0);
    }
    stop_instances(workers).await;
    stop_all([a, b]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_refuses_what_needs_one_active_instance() {
    let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotHot)]).await;
    let [one] = world.start_instances("PartyA").await;
    let socket = &one.node.socket;
    for (outcome, expected) in [
        (socket.hand_over().await, "quorate node drain"),
        (socket.promote(true).await, "quorate node drain"),
        (socket.prefer_none().await, "only hot-warm"),
        (socket.set_drained(Some("m9"), true).await, "no instance 'm9'"),
    ] {
        assert_contains(&outcome.unwrap_err(), expected);
    }
    let mut paused = load_configuration(&world.instance_directory("PartyA", 1));
    paused.pause_all_flows = true;
    let started = TestNetwork::launch_configured("PartyA", paused, world.apps("PartyA"), "1.2.3");
    let refused = started.await.unwrap().wait_until_active().await.err();
    assert!(matches!(refused, Some(NodeError::PauseInHotHot)));
    one.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prefer_waits_for_the_instance_to_start() {
    let world = TestNetwork::new(vec![node_spec("PartyA").in_mode(Mode::HotWarm)]).await;
    let directory = world.instance_directory("PartyA", 0);
    let apps = world.apps("PartyA");
    let started = world.launch_release("PartyA", &directory, apps, "1.2.3");
    let node = started.await.unwrap();
    node.socket.prefer(None).await.unwrap();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_manual_standby_is_not_removed() {
    let manual = "enterpriseConfiguration.mutualExclusionConfiguration.whenHeld = MANUAL";
    let spec = node_spec("PartyA").in_mode(Mode::HotCold).with(manual);
    let world = TestNetwork::new(vec![spec]).await;
    let [one, two] = world.start_instances("PartyA").await;
    let refused = one.node.socket.remove(&two.machine).await.unwrap_err();
    assert_contains(&refused, "is not down");

    // Without the stopped instance's lease, the standby would not wait for its promotion.
    let stopped = one.machine.clone();
    one.stop().await;
    let refused = two.node.socket.remove(&stopped).await.unwrap_err();
    assert_contains(&refused, "no other has taken over");
    two.node.socket.promote(false).await.unwrap();
    two.wait_for_role("active").await;
    two.node.socket.remove(&stopped).await.unwrap();
    two.stop().await;
}
