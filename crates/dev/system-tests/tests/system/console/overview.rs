//! The Overview, Network and Notary pages, and the warnings that the node computes for them.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, Mode, NetworkSpec, NodeSpec, Role, run};
use quorate_devtools::local_notary_cluster::LocalNotaryCluster;
use quorate_rpc::api::{ActivitySample, NodeHealth};
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::ReplicationMode;
use quorate_testkit::test_dir::TestDir;
use serde_json::json;

use super::client::ConsoleClient;
use super::failover::act;
use super::{VIEWER, log_in};
use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::Network;
use crate::faults::support::payments::Payer;
use crate::faults::support::{TIMEOUT, ensure_contains};

/// Waits until a page contains all `fragments`, and returns it.
async fn wait_for(console: &ConsoleClient, page: &str, fragments: &[&str]) -> Result<String> {
    let shown = within(TIMEOUT, "the page changes", async || {
        let html = console.page(page).await?;
        ensure_contains(&html, fragments).map(|()| html)
    });
    Ok(shown.await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_shows_mixed_releases_and_a_failover() -> Result<()> {
    let spec = NodeSpec::in_mode("PartyA", Mode::HotWarm, 2);
    let mut network = Network::new(Engine::Sqlite, &[spec])?;
    network.node("PartyA-1").start().await?;
    let first = log_in(network.node("PartyA-1").ports.web).await?;
    wait_for(&first, "", &["Degraded", "No other instance is ready"]).await?;

    let standby = network.node("PartyA-2");
    let mut next_release = Command::new(env!("CARGO_BIN_EXE_quorate-next"));
    next_release.args(["node", "-b"]).arg(&standby.directory);
    standby.spawn_command(&mut next_release)?;
    standby.wait_for_role("standby").await?;
    let console = log_in(standby.ports.operations).await?;
    let mixed = [
        "Healthy",
        "1 instance is on standby",
        "mixed releases",
        "Finish the rolling upgrade",
        "data-chart",
    ];
    wait_for(&console, "", &mixed).await?;

    let refused = network.node("PartyA-2").run(&["remove-instance", "PartyA-1"]);
    ensure_contains(&format!("{refused:?}"), &["is not down"])?;

    // The charts keep the samples of the dead instance, and mark the failover.
    network.node("PartyA-1").kill()?;
    let failed = "Failed in the last 24 hours";
    let after = ["Degraded", "1 instance is down", "data-chart", "Show the reasons", failed];
    let page = wait_for(&console, "?range=24h", &after).await?;
    ensure!(!page.contains("mixed releases") && !page.contains("partitions"), "{page}");
    ensure!(!page.contains("Replication lag"), "{page}");
    ensure_contains(&page, &["one point per", "<small>now</small>"])?;
    ensure!(console.get("?range=1y").await?.status == 400);

    wait_for(&console, "failover", &["Remove: PartyA-1"]).await?;
    act(&console, "Remove: PartyA-1", "is no longer listed or reported as down").await?;
    let page = wait_for(&console, "", &["No other instance is ready"]).await?;
    ensure!(!page.contains("is down"), "{page}");
    ensure!(!console.page("failover").await?.contains("Remove: PartyA-1"));

    // It is listed again once it has started, and the command removes it too.
    let removed = network.node("PartyA-1");
    removed.spawn()?;
    removed.wait_for_role("standby").await?;
    removed.run(&["stop"])?;
    let node = network.node("PartyA-2");
    within(TIMEOUT, "it is down", async || node.run(&["remove-instance", "PartyA-1"])).await?;
    ensure!(!node.run(&["status"])?.contains("PartyA-1"));

    ensure_contains(&node.run(&["verify"])?, &["The ledger is consistent"])?;
    node.run(&["stop", "--timeout", "5"])?;
    ensure!(!node.is_running()?, "the command has returned before the exit");
    let refused = node.run(&["stop"]).unwrap_err();
    ensure_contains(&format!("{refused:#}"), &["no instance is running in"])?;
    node.start().await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn expiring_certificates_cause_a_warning_until_they_are_renewed() -> Result<()> {
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyA")])?;
    let node = network.node("PartyA");
    node.clock = Some("+3640d");
    node.start().await?;
    let page = log_in(node.ports.web).await?.page("").await?;
    let remedy = "<code>quorate keys renew</code>";
    ensure_contains(&page, &["P2P TLS certificate expires in", "2 warnings", remedy])?;

    network.terminate().await?;
    let node = network.node("PartyA");
    node.run_keys(&["renew"])?;
    node.start().await?;
    let warnings = node.client().await?.node_overview().await?.warnings;
    ensure!(warnings.is_empty(), "{warnings:?}");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts a PostgreSQL replica, and waits for two replication checks"]
async fn only_asynchronous_replication_causes_a_warning() -> Result<()> {
    let spec = NodeSpec::single("PartyA").with_replica(ReplicationMode::Asynchronous);
    let mut network = Network::launch(Engine::Postgres, &[spec]).await?;
    let node = network.node("PartyA");
    let console = log_in(node.ports.web).await?;
    wait_for(&console, "", &["asynchronous replication", "synchronous_standby_names"]).await?;

    node.servers()?.0.set("synchronous_standby_names", "*")?;
    let page = wait_for(&console, "", &["Commits wait for a replica", "Replication lag"]).await?;
    ensure!(!page.contains("asynchronous replication"), "{page}");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn quarantine_is_shown_by_the_instance_and_by_a_read_only_one() -> Result<()> {
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::hot_cold("PartyA", &["", ""])])?;
    network.node("PartyA-1").start().await?;
    let reader = network.node("PartyA-2");
    let read_only = "enterpriseConfiguration.readOnlyMode = true";
    reader.configure(&format!("{}\n{read_only}", reader.configuration))?;
    reader.spawn()?;
    reader.wait_for_role("read-only").await?;
    let reports = log_in(reader.ports.web).await?;
    wait_for(&reports, "", &[">read-only<", ">active<"]).await?;

    let node = network.node("PartyA-1");
    let mut database = NodeDatabase::open(&node.database).await?;
    database.execute("UPDATE database_state SET quarantine = '<b>lost'").await?;
    drop(database);
    node.wait_for_role("quarantined").await?;
    for console in [log_in(node.ports.operations).await?, reports] {
        let warning = ["Unavailable", "is quarantined: ", "<code>quorate node recover</code>"];
        let page = wait_for(&console, "", &warning).await?;
        ensure!(!page.contains("<b>lost"), "{page}");
    }
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for a database outage"]
async fn lost_database_is_reported_promptly_and_without_its_password() -> Result<()> {
    let password = "dataSourceProperties.dataSource.password = hunter2";
    let spec = NodeSpec::single("PartyA").with_config(password);
    let mut network = Network::new(Engine::Postgres, &[spec])?;
    network.add_database_proxies("PartyA")?;
    network.start().await?;
    let client = network.node("PartyA").client().await?;
    let console = log_in(network.node("PartyA").ports.operations).await?;

    let proxy = network.database_proxy("PartyA");
    proxy.silence();
    wait_for(&console, "", &["Unavailable"]).await?;
    // One after the other, these calls would take half a minute.
    let calls = futures::future::try_join_all((0..20).map(|_| client.node_overview()));
    for overview in tokio::time::timeout(Duration::from_secs(10), calls).await?? {
        ensure!(overview.health == NodeHealth::Unavailable, "{overview:?}");
        ensure!(overview.warnings[0].code == "database-unavailable");
    }
    proxy.cut();
    let page = wait_for(&console, "", &["cannot reach a database", "postgres://"]).await?;
    ensure!(!page.contains("hunter2"), "{page}");
    proxy.resume();
    wait_for(&console, "", &["Healthy"]).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts four nodes, and waits until a lost worker is reported"]
async fn payment_conflict_and_lost_worker_are_shown() -> Result<()> {
    let mut nodes = ["One", "Two", "PartyA", "PartyB"].map(NodeSpec::single);
    nodes[0].role = Role::NotaryWorker;
    nodes[1].role = Role::NotaryWorker;
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let payer = Payer::new(&network, "PartyA", "PartyB", 1).await?;
    let paid = payer.pay(0, 100).await?;
    let client = &payer.client;
    let theft = client.start_flow("thief.SpendAgain", json!({ "tx": paid.tx }));
    ensure!(theft.await?.result(TIMEOUT).await.is_err());

    // Only one worker has decided the request.
    for worker in ["One", "Two"] {
        let console = log_in(network.node(worker).ports.web).await?;
        wait_for(&console, "notary", &["shared-database", "Rejected transaction", "O=PartyA"])
            .await?;
    }
    let console = log_in(network.node("PartyA").ports.web).await?;
    wait_for(&console, "notary", &["is not a notary", ">signing<"]).await?;
    ensure!(client.notary_status().await?.conflicts.is_empty());
    wait_for(&console, "network?name=partyb", &["1 node", ">connected<"]).await?;

    network.node("Two").kill()?;
    wait_for(&console, "", &["Healthy", "1 of 2 up", "data-chart"]).await?;
    network.node("One").kill()?;
    wait_for(&console, "", &["Degraded", "Notary Service is unavailable"]).await?;
    let sampled = within(TIMEOUT, "each flow is counted once", async || {
        let samples = client.node_activity(None).await?.samples;
        let total = |(completed, failed), it: &ActivitySample| {
            (completed + it.completed, failed + it.failed)
        };
        ensure!(samples.iter().fold((0, 0), total) == (2, 1), "{samples:?}");
        ensure!(samples.iter().all(|it| it.p95_micros.is_some() == (it.completed + it.failed > 0)));
        Ok(())
    });
    sampled.await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts three orderers and three workers"]
async fn cluster_worker_shows_the_lag_of_all_workers() -> Result<()> {
    let directory = TestDir::new()?;
    let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
        program: crate::quorate,
        directory: Some(directory.path().to_owned()),
        keep: false,
        engine: Engine::Sqlite,
        durable: false,
        nodes: Vec::new(),
    })?;
    let worker = cluster.worker(0);
    let web = free_port();
    let user = "rpcUsers = [ { user = demo, password = demo, permissions = [ ALL ] } ]";
    let generated = &worker.configuration;
    worker.configure(&format!("{generated}\n{user}\nwebAddress = \"127.0.0.1:{web}\""))?;
    cluster.start().await?;
    let client = cluster.worker(0).client().await?;
    let reported = within(TIMEOUT, "all workers report their blocks", async || {
        let workers = client.notary_status().await?.notaries.remove(0).workers;
        let counters = workers.iter().filter_map(|worker| worker.counters.as_ref());
        let current = counters.filter(|it| it.applied_blocks > Some(0) && it.lag_blocks == Some(0));
        ensure!(current.count() == 3, "{workers:?}");
        Ok(())
    });
    reported.await?;
    let console = log_in(web).await?;
    wait_for(&console, "notary", &["Lag in blocks"]).await?;
    cluster.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn proposed_parameters_are_compared_and_accepted() -> Result<()> {
    let spec = NodeSpec::single("PartyA").with_config(VIEWER);
    let mut network = Network::new(Engine::Sqlite, &[spec])?;
    let mut propose = crate::quorate("network");
    propose.args(["bootstrap", "--max-transaction-size", "123456"]);
    propose.args(["--propose-until", "2099-01-01T00:00:00Z", "--description", "<b>smaller"]);
    run(propose.arg("--dir").arg(network.path()))?;
    network.start().await?;
    let node = network.node("PartyA");
    let update = node.client().await?.network_parameters().await?.update;
    let action = format!("accept-parameters?hash={}", update.context("no update")?.hash);

    let viewer = ConsoleClient::log_in(node.ports.web, "viewer", "viewer").await?;
    let page =
        wait_for(&viewer, "network", &["<strong>120.6 KiB (123,456 bytes)", "smaller"]).await?;
    ensure!(!page.contains(&action) && !page.contains("<b>"), "{page}");
    ensure!(viewer.get(&action).await?.status == 403);
    ensure!(viewer.post(&action, &[]).await?.status == 403);

    let console = log_in(node.ports.web).await?;
    wait_for(&console, "network", &["not accepted", &action]).await?;
    let page = wait_for(&console, &action, &["2099-01-01", "→ 120.6 KiB (123,456 bytes)"]).await?;
    ensure!(!page.contains("Event horizon"), "{page}");
    let other = format!("accept-parameters?hash={}", "0".repeat(64));
    ensure!(console.get(&other).await?.status == 404);
    ensure!(console.post(&action, &[]).await?.status == 303);
    wait_for(&console, "network", &[">accepted<"]).await?;
    network.finish().await
}
