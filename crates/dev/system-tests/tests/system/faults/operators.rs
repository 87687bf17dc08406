//! Key management, operator mistakes and manual edits of the lease table. Each must have a
//! well-defined outcome, and errors must say how to fix the problem.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::http;
use quorate_devtools::local_network::{Engine, LocalNode, NodeSpec, RPC_USER, run};
use quorate_testkit::poll::within;
use quorate_testkit::{machine, postgres};
use rustix::process::Signal;
use tokio::time::timeout;

use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL, party_b_pair};

/// Runs a node that must fail to start, and returns its output.
async fn expect_startup_failure(machine: &LocalNode) -> Result<String> {
    let mut command = tokio::process::Command::from(machine.command(&[]));
    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = timeout(TIMEOUT, command.output())
        .await
        .with_context(|| format!("{} did not fail to start", machine.label))??;
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    ensure!(
        !output.status.success(),
        "the node exited successfully: {text}"
    );
    ensure!(!text.contains("panicked"), "{text}");
    Ok(text)
}

/// Checks that the last lines of `text` contain every expected fragment.
fn assert_error_mentions(text: &str, expected: &[&str]) -> Result<()> {
    let error = text.lines().rev().take(8).collect::<Vec<_>>().join("\n");
    for word in expected {
        ensure!(
            error.contains(word),
            "the error does not contain '{word}': {text}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_interval_must_exceed_update_interval() -> Result<()> {
    let _machine = machine::shared();
    let plan = [party_b_pair().with_wait_interval(SHORT_WAIT_INTERVAL)];
    let network = Network::new(Engine::Sqlite, &plan)?;
    for machine in &network.nodes {
        for interval in ["500", "499"] {
            let text = machine
                .configuration
                .replace("waitInterval = 3000", &format!("waitInterval = {interval}"));
            machine.configure(&text)?;
            let output = expect_startup_failure(machine).await?;
            assert_error_mentions(&output, &["waitInterval", "updateInterval", "greater"])?;
        }
    }
    network.finish().await
}

/// An instance is identified by machine name and base directory, so a second process with the same
/// pair is not a new instance.
#[tokio::test(flavor = "multi_thread")]
async fn second_process_in_same_directory_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let plan = [party_b_pair()];
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    // Concurrently, because each second process first waits for the running one to exit.
    let attempts = network.nodes.iter().map(async |machine| {
        // Remove the shared operations port, so that a port conflict cannot cause the failure.
        let text = machine
            .configuration
            .lines()
            .filter(|line| !line.starts_with("operations"))
            .collect::<Vec<_>>()
            .join("\n");
        machine.configure(&text)?;
        let output = expect_startup_failure(machine).await?;
        let directory = machine.directory.display().to_string();
        assert_error_mentions(&output, &[&directory, "[errorCode=already-running"])?;
        let log = machine.log();
        ensure!(
            !log.contains("cannot run"),
            "the rejected process wrote to the running node's log: {log}"
        );
        Ok(())
    });
    futures::future::try_join_all(attempts).await?;
    let roles = [("PartyB-1", "active"), ("PartyB-2", "standby")];
    for (label, role) in roles {
        let machine = network.node(label);
        assert_eq!(machine.role().await, role);
        let status = machine.run(&["status"])?;
        ensure!(
            status.contains(&format!("role: {role}")),
            "{label} is asked for its status: {status}"
        );
    }
    network.finish().await
}

/// After a manual edit of the lease there is still only one writer, and no generation is issued
/// twice.
#[tokio::test(flavor = "multi_thread")]
async fn manual_lease_edits_never_reuse_a_generation() -> Result<()> {
    let _machine = machine::shared();
    let plan = [NodeSpec::hot_cold(
        "PartyB",
        &["whenLost = STANDBY", "whenLost = STANDBY"],
    )];
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
    for edit in [
        "UPDATE leases SET generation = generation + 7",
        "UPDATE leases SET generation = 1",
        "UPDATE leases SET released = 1",
        "DELETE FROM leases",
        "UPDATE leases SET machine = 'nowhere', base_directory = '/', process_id = 1, host = ''",
        "UPDATE leases SET renewed_at = renewed_at + 3600000000",
        "UPDATE leases SET renewed_at = 0, acquired_at = 0",
    ] {
        let before = database.terms().await?;
        let outcome = async {
            ensure!(database.execute(edit).await? == 1, "there is one lease");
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
    database
        .execute("UPDATE leases SET generation = -5")
        .await?;
    for machine in &mut network.nodes {
        let status = machine.wait_for_exit().await?;
        ensure!(!status.success(), "{} ended with {status}", machine.label);
        assert_error_mentions(&machine.tail(), &["lease", "-5 is negative"])?;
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
    let plan = [party_b_pair()];
    let mut network = Network::new(Engine::Sqlite, &plan)?;
    let first = network.node("PartyB-1");
    first.start().await?;
    // In development mode a node without keys generates new ones.
    let other = network.node("PartyB-2");
    fs::remove_dir_all(other.directory.join("certificates"))?;
    let output = expect_startup_failure(other).await?;
    assert_error_mentions(&output, &["O=PartyB, L=New York, C=US", "certificates"])?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn incompatible_schema_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Sqlite, &[NodeSpec::single("PartyB")])?;
    let machine = network.node("PartyB");
    machine.configure(
        &machine
            .configuration
            .replace("runMigration = true", "runMigration = false"),
    )?;
    // The node creates the database file when it first opens it.
    let output = expect_startup_failure(machine).await?;
    assert_error_mentions(
        &output,
        &["quorate database execute-migration", "runMigration"],
    )?;
    // Follow the advice in the error.
    let missing = machine.run_database(&["status"]);
    ensure!(
        missing.is_err(),
        "a status without what is missing: {missing:?}"
    );
    let script = machine.run_database(&["dry-run"])?;
    ensure!(script.contains("CREATE TABLE"), "{script}");
    machine.run_database(&["execute-migration"])?;
    // Reproduce the state that the generated script leaves.
    let mut database = NodeDatabase::open(&machine.database).await?;
    let by_hand = "UPDATE quorate_migrations SET applied_at = -applied_at WHERE component = 'app:cash' AND version = 1";
    let changed = database.execute(by_hand).await?;
    ensure!(changed == 1, "{changed} migrations");
    database.close().await?;
    let status = machine.run_database(&["status"])?;
    ensure!(status.contains(", backfill pending"), "{status}");
    let served = fs::read_to_string(machine.directory.join("node.conf"))?;
    machine.configure(&format!("{served}\njarDirs = [], sshd.port = 2222\n"))?;
    let report = machine.run(&["validate-configuration"])?;
    for (kind, key) in [("note: ", "`jarDirs`"), ("warning: ", "`sshd`")] {
        let mut lines = report.lines();
        ensure!(
            lines.any(|line| line.starts_with(kind) && line.contains(key)),
            "{report}"
        );
    }
    ensure!(report.contains("The configuration is valid."), "{report}");
    machine.configure(&served)?;
    machine.start().await?;
    let status = machine.run_database(&["status"])?;
    ensure!(!status.contains("backfill pending"), "{status}");
    let rpc = format!(
        "RPC connection address            : 127.0.0.1:{}",
        machine.ports.rpc
    );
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
        within(TIMEOUT, line, async || machine.console().contains(line)).await?;
    }
    let early = machine.run_database(&["restored"]);
    let early = early
        .err()
        .context("the restore was recorded while the node was running")?;
    ensure!(
        early
            .to_string()
            .contains("is the active instance of this node"),
        "{early}"
    );
    machine.kill()?;
    machine.run_database(&["restored"])?;
    machine.configure(&machine.configuration)?;
    let mut database = NodeDatabase::open(&machine.database).await?;
    let newer = "INSERT INTO quorate_migrations SELECT component, 99, checksum, description, applied_at FROM quorate_migrations
                 WHERE component = 'quorate' AND version = 1";
    database.execute(newer).await?;
    let output = expect_startup_failure(machine).await?;
    assert_error_mentions(&output, &["99", "newer"])?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn unprivileged_database_user_is_rejected() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::new(Engine::Postgres, &[NodeSpec::single("PartyB")])?;
    let server = network.postgres.clone().context("this is on PostgreSQL")?;
    server.psql(
        "partyb",
        "CREATE ROLE nobody_at_all LOGIN; CREATE ROLE reader LOGIN",
    )?;
    let machine = network.node("PartyB");
    let user = format!("user = \"{}\"", postgres::USER);
    let as_planned = machine.configuration.clone();
    let with = |other: &str| as_planned.replace(&user, &format!("user = \"{other}\""));

    // The tables do not exist, and this user may not create them.
    machine.configure(&with("nobody_at_all"))?;
    let output = expect_startup_failure(machine).await?;
    assert_error_mentions(&output, &["permission denied for schema public"])?;
    machine.configure(&with("not_even_there"))?;
    let output = expect_startup_failure(machine).await?;
    assert_error_mentions(&output, &["not_even_there", "does not exist"])?;

    // The tables exist, and this user has read-only access.
    machine.configure(&machine.configuration)?;
    machine.start().await?;
    machine.kill()?;
    server.psql(
        "partyb",
        "GRANT SELECT ON ALL TABLES IN SCHEMA public TO reader",
    )?;
    machine.configure(&with("reader").replace("runMigration = true", "runMigration = false"))?;
    let output = expect_startup_failure(machine).await?;
    assert_error_mentions(&output, &["permission denied for table lease"])?;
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

/// Enabling RPC TLS and renewing P2P certificates each take one command and a restart.
#[tokio::test(flavor = "multi_thread")]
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

    let machine = network.node("PartyB");
    let password = machine.directory.join("rpc-password");
    fs::write(&password, PASSWORD)?;
    let mut generate = machine.command(&["generate-rpc-ssl-settings"]);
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
    let configuration = &machine.configuration;
    machine.configure(&format!(
        "{configuration}\nrpcSettings {{\n{settings}\n}}\n"
    ))?;

    let certificates = machine.directory.join("certificates");
    let before = fs::read(certificates.join("sslkeystore.json"))?;
    let output = machine.run(&["renew-certificates"])?;
    ensure!(output.contains("New certificates were written"), "{output}");
    let former = fs::read(certificates.join("sslkeystore.json.former"))?;
    ensure!(former == before, "the former key store is kept");
    let info = output
        .split_whitespace()
        .find(|word| word.contains("nodeInfo-"));
    let info = info.with_context(|| format!("the output names no nodeInfo file: {output}"))?;
    let before = fs::read(info)?;
    machine.signal(Signal::TERM)?;
    machine.wait_for_exit().await?;
    machine.start().await?;
    ensure!(fs::read(info)? != before, "{info} is not new");

    let web = machine.ports.web;
    let trust = certificates.join("export/rpcssltrust.pem");
    let trust = trust.to_str().context("the path is text")?;
    run_shell(&mut network, &["--tls-trust", trust], PAY)?;
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail", "--max-time", "20"])
        .args([
            "--cacert",
            trust,
            "--user",
            &format!("{RPC_USER}:{RPC_USER}"),
        ])
        .arg(format!("https://localhost:{web}/api/v1/node"));
    let node = run(&mut curl)?;
    ensure!(node.contains("O=PartyB"), "{node}");
    let plain = http::get(web, "/").await;
    ensure!(plain.is_err(), "passwords could be sent in the clear");
    // The error for a client without TLS names the missing option.
    let rejected = run_shell(&mut network, &["--timeout", "3"], "run currentNodeTime");
    let output = rejected.err().context("without TLS")?.to_string();
    ensure!(output.contains("--tls-trust"), "{output}");
    network.finish().await
}
