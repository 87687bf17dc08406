//! Key management, operator mistakes and manual edits of the lease table. Each must have a
//! well-defined outcome, and errors must say how to fix the problem.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_cash::Payment;
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec, RPC_USER, run};
use quorate_flow::Flow as _;
use quorate_testkit::poll::within;
use quorate_testkit::{machine, postgres};
use rustix::process::Signal;
use serde_json::json;
use tokio::time::timeout;

use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL, party_b_pair, with_peers};
use crate::faults::support::payments::{CURRENCY, Payer};
use crate::faults::support::{TIMEOUT, ensure_contains, wait_for_synchronous_deposits};

/// Runs a node that must fail to start, with an error that contains all of `expected`.
async fn expect_startup_failure(node: &LocalNode, expected: &[&str]) -> Result<()> {
    let mut command = tokio::process::Command::from(node.command(&[]));
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(TIMEOUT, command.output())
        .await
        .with_context(|| format!("{} did not fail to start", node.label))??;
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    ensure!(!output.status.success(), "the node exited successfully: {text}");
    ensure!(!text.contains("panicked"), "{text}");
    assert_error_mentions(&text, expected)
}

/// Checks that the last lines of `text` contain every expected fragment.
fn assert_error_mentions(text: &str, expected: &[&str]) -> Result<()> {
    let error = text.lines().rev().take(8).collect::<Vec<_>>().join("\n");
    ensure_contains(&error, expected).with_context(|| text.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_interval_must_exceed_update_interval() -> Result<()> {
    let _machine = machine::shared();
    let plan = [party_b_pair().with_wait_interval(SHORT_WAIT_INTERVAL)];
    let network = Network::new(Engine::Sqlite, &plan)?;
    for node in &network.nodes {
        for interval in ["500", "499"] {
            let setting = format!("waitInterval = {interval}");
            node.configure(&node.configuration.replace("waitInterval = 3000", &setting))?;
            expect_startup_failure(node, &["waitInterval", "updateInterval", "greater"]).await?;
        }
    }
    network.finish().await
}

/// An instance is identified by machine name and base directory, so a second process with the same
/// pair is not a new instance.
#[tokio::test(flavor = "multi_thread")]
async fn second_process_in_same_directory_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::launch(Engine::Sqlite, &[party_b_pair()]).await?;
    // Concurrently, because each second process first waits for the running one to exit.
    let attempts = network.nodes.iter().map(async |node| {
        // Remove the shared operations port, so that a port conflict cannot cause the failure.
        let mut lines: Vec<&str> = node.configuration.lines().collect();
        lines.retain(|line| !line.starts_with("operations"));
        node.configure(&lines.join("\n"))?;
        let directory = node.directory.display().to_string();
        expect_startup_failure(node, &[&directory, "[errorCode=already-running"]).await?;
        let log = node.log();
        ensure!(
            !log.contains("cannot run"),
            "the rejected process wrote to the running node's log: {log}"
        );
        Ok(())
    });
    futures::future::try_join_all(attempts).await?;
    for (label, role) in [("PartyB-1", "active"), ("PartyB-2", "standby")] {
        let node = network.node(label);
        assert_eq!(node.role().await, role);
        ensure_contains(&node.run(&["status"])?, &[&format!("role: {role}")])?;
    }
    network.finish().await
}

/// After a manual edit of the lease there is still only one writer, and no generation is issued
/// twice.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for several takeovers"]
async fn manual_lease_edits_never_reuse_a_generation() -> Result<()> {
    let _machine = machine::shared();
    let plan = [NodeSpec::hot_cold("PartyB", &["whenLost = STANDBY"; 2])];
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
    for edit in [
        "UPDATE leases SET generation = generation + 7 WHERE released = 0",
        "UPDATE leases SET generation = 1 WHERE released = 0",
        "UPDATE leases SET released = 1 WHERE released = 0",
        "DELETE FROM leases WHERE released = 0",
        "UPDATE leases SET machine = 'nowhere', base_directory = '/', process_id = 1, host = ''
         WHERE released = 0",
        "UPDATE leases SET renewed_at = renewed_at + 3600000000 WHERE released = 0",
        "UPDATE leases SET renewed_at = 0, acquired_at = 0 WHERE released = 0",
    ] {
        let before = database.terms().await?;
        let outcome = async {
            ensure!(database.execute(edit).await? == 1, "one lease is active");
            if edit.contains("machine =") || edit.contains("renewed_at") {
                // These edits do not fence the holder: it continues, or the standby takes over
                // normally.
                tokio::time::sleep(Duration::from_millis(800)).await;
            } else {
                within(TIMEOUT, "a new generation begins", async || {
                    database.terms().await.unwrap().len() > before.len()
                })
                .await?;
            }
            within(TIMEOUT, "one instance is active", async || {
                let roles = network.roles("PartyB").await;
                ensure!(roles == ["active", "standby"], "{roles:?}");
                Ok(())
            })
            .await?;
            database.check_single_writer().await
        };
        outcome.await.with_context(|| edit.to_owned())?;
    }

    // An invalid value stops all instances until the row is deleted.
    let given = database.terms().await?.len();
    database.execute("UPDATE leases SET generation = -5").await?;
    for node in &mut network.nodes {
        let status = node.wait_for_exit().await?;
        ensure!(!status.success(), "{} ended with {status}", node.label);
        assert_error_mentions(&node.tail(), &["lease", "-5 is negative"])?;
    }
    database.execute("DELETE FROM leases").await?;
    network.start().await?;
    let terms = database.check_single_writer().await?;
    // There can be several new generations if a slow host misses a renewal.
    ensure!(terms.len() > given, "{terms:?}");
    network.finish().await
}

/// All instances of a node must have the same keys.
#[tokio::test(flavor = "multi_thread")]
async fn instance_with_different_keys_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &[party_b_pair()])?;
    network.node("PartyB-1").start().await?;
    // In development mode a node without keys generates new ones.
    let other = network.node("PartyB-2");
    fs::remove_dir_all(other.directory.join("certificates"))?;
    expect_startup_failure(other, &["O=PartyB, L=New York, C=US", "certificates"]).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs many commands and starts a node three times"]
async fn incompatible_schema_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyB")])?;
    let node = network.node("PartyB");
    let generated = &node.configuration;
    node.configure(&generated.replace("runMigration = true", "runMigration = false"))?;
    // The node creates the database file when it first opens it.
    expect_startup_failure(node, &["quorate database migrate", "runMigration"]).await?;
    // Follow the advice in the error.
    let missing = node.run_database(&["status"]);
    ensure!(missing.is_err(), "the status reports no error: {missing:?}");
    ensure_contains(&node.run_database(&["migrate", "--dry-run"])?, &["CREATE TABLE"])?;
    node.run_database(&["migrate"])?;
    // Reproduce the state that the generated script leaves.
    let mut database = NodeDatabase::open(&node.database).await?;
    let by_hand = "UPDATE quorate_migrations SET applied_at = -applied_at
                   WHERE component = 'app:cash' AND version = 1";
    let changed = database.execute(by_hand).await?;
    ensure!(changed == 1, "{changed} migrations");
    drop(database);
    ensure_contains(&node.run_database(&["status"])?, &[", backfill pending"])?;
    let served = fs::read_to_string(node.directory.join("node.conf"))?;
    node.configure(&format!("{served}\njarDirs = [], sshd.port = 2222\n"))?;
    let report = node.run(&["validate-configuration"])?;
    for (kind, key) in [("note: ", "`jarDirs`"), ("warning: ", "`sshd`")] {
        let mentions_key = |line: &str| line.starts_with(kind) && line.contains(key);
        ensure!(report.lines().any(mentions_key), "{report}");
    }
    ensure!(report.contains("The configuration is valid."), "{report}");
    node.configure(&served)?;
    node.start().await?;
    let status = node.run_database(&["status"])?;
    ensure!(!status.contains("backfill pending"), "{status}");
    let port = node.ports.rpc;
    let rpc = format!("RPC connection address            : 127.0.0.1:{port}");
    for line in [
        concat!("--- Quorate ", env!("CARGO_PKG_VERSION"), " ---"),
        "Logs can be found in",
        "! ATTENTION: This node is running in development mode!",
        "Database connection url is        : sqlite:",
        "Advertised P2P messaging addresses: ",
        "app(s)",
        &rpc,
        "Node for \"PartyB\" started up and registered in ",
        " sec (lease generation ",
    ] {
        within(TIMEOUT, line, async || node.console().contains(line)).await?;
    }
    let early = node.run(&["recover", "--no-fetch"]).err();
    let early = early.context("the restore was recorded while the node was running")?;
    ensure_contains(&early.to_string(), &["is the active instance of this node"])?;
    node.kill()?;
    node.run(&["recover", "--no-fetch"])?;
    node.configure(&node.configuration)?;
    let mut database = NodeDatabase::open(&node.database).await?;
    let newer = "INSERT INTO quorate_migrations
                 SELECT component, 99, checksum, description, applied_at FROM quorate_migrations
                 WHERE component = 'quorate' AND version = 1";
    database.execute(newer).await?;
    expect_startup_failure(node, &["99", "newer"]).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `node_runs_unprivileged_after_admin_migration`"]
async fn unprivileged_database_user_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Postgres, &[NodeSpec::single("PartyB")])?;
    let server = network.postgres.clone().context("this is on PostgreSQL")?;
    let roles = "CREATE ROLE nobody_at_all LOGIN; CREATE ROLE reader LOGIN";
    server.psql("partyb", roles)?;
    let node = network.node("PartyB");
    let user = format!("user = \"{}\"", postgres::USER);
    let as_planned = node.configuration.clone();
    let with = |other: &str| as_planned.replace(&user, &format!("user = \"{other}\""));

    // The tables do not exist, and this user may not create them.
    node.configure(&with("nobody_at_all"))?;
    expect_startup_failure(node, &["permission denied for schema public"]).await?;
    node.configure(&with("not_even_there"))?;
    expect_startup_failure(node, &["not_even_there", "does not exist"]).await?;

    // The tables exist, and this user has read-only access.
    node.configure(&node.configuration)?;
    node.start().await?;
    node.kill()?;
    let grant = "GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader";
    server.psql("partyb", grant)?;
    node.configure(&with("reader").replace("runMigration = true", "runMigration = false"))?;
    expect_startup_failure(node, &["permission denied for table row_locks"]).await?;
    network.finish().await
}

/// Runs a shell command on PartyB and returns its output.
fn run_shell(network: &mut Network, tls: &[&str], command: &str) -> Result<String> {
    let address = format!("127.0.0.1:{}", network.node("PartyB").ports.rpc);
    let mut shell = crate::quorate("shell");
    shell
        .args(["--address", &address])
        .args(["--user", RPC_USER, "--password", RPC_USER])
        .args(tls)
        .arg(command);
    run(&mut shell)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: the shell's variant of `killed_payment_is_resolved_when_the_notary_returns`"]
async fn forced_kill_names_the_transaction_in_doubt() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &with_peers(NodeSpec::single("PartyB")))?;
    // The notary must store both parties' deposits, but receive no request. The recipient therefore
    // crashes between its deposit and sending its acceptance.
    let recipient = network.node("PartyA");
    let mut command = recipient.command(&[]);
    recipient.spawn_command(command.env("TEST_FAILPOINT", "commit::after_in_flight_recording"))?;
    network.start().await?;
    let payer = Payer::new(&network, "PartyB", "PartyA", 1).await?;
    let arguments = json!({ "amount": "1", "currency": CURRENCY, "recipient": payer.recipient });
    wait_for_synchronous_deposits().await;
    payer.client.start_flow(Payment::NAME, arguments).await?;
    network.node("PartyA").wait_for_exit().await?;
    network.node("Notary").kill()?;
    network.node("PartyA").start().await?;
    let flow = within(TIMEOUT, "the payment waits for the notary", async || {
        let flow = payer.client.flows().await.ok()?.pop()?;
        flow.progress?.contains("notary's signature").then_some(flow.flow_id)
    });
    let command = format!("flow kill --force {}", flow.await?);
    let output = run_shell(&mut network, &[], &command)?;
    ensure_contains(&output, &["outcome unknown", "may have been notarised"])?;
    network.finish().await
}

/// Enabling RPC TLS and renewing P2P certificates each take one command and a restart.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs many commands and restarts"]
async fn rpc_tls_setup_and_certificate_renewal() -> Result<()> {
    const PASSWORD: &str = "of the RPC key store";
    // A payment needs the notary's signature, so it exercises P2P TLS.
    const PAY: &str =
        "flow start cash.Payment amount: 1, currency: GBP, recipient: O=PartyB, L=New York, C=US";
    let _machine = machine::shared();
    let plan = ["Notary", "PartyB"].map(NodeSpec::single);
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let issue = "flow start cash.Issue amount: 5, currency: GBP";
    run_shell(&mut network, &[], issue)?;
    run_shell(&mut network, &[], PAY)?;

    let node = network.node("PartyB");
    let password = node.directory.join("rpc-password");
    fs::write(&password, PASSWORD)?;
    let mut generate = node.keys_command(&["generate", "rpc"]);
    generate.arg("--key-store-password-file").arg(&password);
    // An environment variable that is not UTF-8 must not break the command.
    generate.env("NOT_TEXT", OsStr::from_bytes(b"\xff"));
    let output = run(&mut generate)?;
    // Add the printed settings to node.conf.
    let settings = output
        .split_once("\nrpcSettings {\n")
        .and_then(|(_, rest)| rest.split_once("\n}\n"))
        .with_context(|| format!("the output contains no rpcSettings: {output}"))?;
    let settings = settings.0.replace('…', PASSWORD);
    let configuration = &node.configuration;
    node.configure(&format!("{configuration}\nrpcSettings {{\n{settings}\n}}\n"))?;

    let certificates = node.directory.join("certificates");
    let before = fs::read(certificates.join("sslkeystore.json"))?;
    let output = node.run_keys(&["renew"])?;
    ensure!(output.contains("New certificates were written"), "{output}");
    let former = fs::read(certificates.join("sslkeystore.json.former"))?;
    ensure!(former == before, "the former key store is kept");
    let info = output.split_whitespace().find(|word| word.contains("nodeInfo-"));
    let info = info.with_context(|| format!("the output names no nodeInfo file: {output}"))?;
    let before = fs::read(info)?;
    node.signal(Signal::TERM)?;
    node.wait_for_exit().await?;
    node.start().await?;
    ensure!(fs::read(info)? != before, "{info} is not new");

    let web = node.ports.web;
    let trust = certificates.join("export/rpcssltrust.pem");
    let trust = trust.to_str().context("the path is text")?;
    run_shell(&mut network, &["--tls-trust", trust], PAY)?;
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail", "--max-time", "20"])
        .args(["--cacert", trust])
        .args(["--user", &format!("{RPC_USER}:{RPC_USER}")])
        .arg(format!("https://localhost:{web}/api/v1/node"));
    ensure_contains(&run(&mut curl)?, &["O=PartyB"])?;
    let plain = http::get(web, "/").await;
    ensure!(plain.is_err(), "passwords could be sent in the clear");
    // The error for a client without TLS names the missing option.
    let rejected = run_shell(&mut network, &["--timeout", "3"], "run currentNodeTime");
    let output = rejected.err().context("without TLS")?.to_string();
    ensure!(output.contains("--tls-trust"), "{output}");
    network.finish().await
}
