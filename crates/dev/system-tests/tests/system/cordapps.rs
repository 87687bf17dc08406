//! Installs, upgrades and retires packages on running nodes.

use std::fs;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{self, Engine, LocalNode, Mode, NodeSpec, RPC_USER};
use quorate_ledger::vault::{Cmp, Criteria, VaultQuery};
use quorate_rpc::Client;
use quorate_rpc::api::AppStatus;
use quorate_test_apps::{TestApp, key};
use quorate_testkit::poll::{until, within};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL};
use crate::faults::support::{TIMEOUT, ensure_contains};

const FAST_POLL: &str = "cordapps.pollInterval = 50ms";

/// Returns a release of the notes application, and compiles it before a test starts to wait.
fn notes(release: u32) -> TestApp {
    let app = TestApp::new("tests/apps/notes");
    let app = if release == 2 { app.feature("v2") } else { app };
    drop(app.package());
    app
}

/// Creates `bank` and a notary. Nothing is started.
fn network_of(engine: Engine, bank: NodeSpec) -> Result<Network> {
    Network::new(engine, &[bank.with_config(FAST_POLL), NodeSpec::single("Notary")])
}

async fn run(client: &Client, flow: &str, arguments: Value) -> Result<Value> {
    Ok(client.start_flow(flow, arguments).await?.result(TIMEOUT).await?)
}

/// Records a note, and returns the release that did so.
async fn write(client: &Client, text: &str) -> Result<Value> {
    run(client, "notes.Write", json!({ "texts": [text] })).await
}

async fn count(client: &Client, criteria: Criteria) -> Result<u64> {
    client.vault_query(VaultQuery::new(criteria)).await?.total.context("the page has a total")
}

/// Counts the notes that have the column of the second release.
async fn count_migrated(client: &Client) -> Result<u64> {
    count(client, Criteria::column("notes", "length", Cmp::Greater, 0_i64)).await
}

async fn wait_for_version(client: &Client, version: u32) -> Result<()> {
    let is_current = within(TIMEOUT, "the package is current", async || {
        let listed = client.installed_apps().await?;
        let mut current = listed.apps.iter().filter(|app| app.status == AppStatus::Current);
        ensure!(current.any(|app| app.package.is_some() && app.version == version), "{listed:?}");
        Ok(())
    });
    Ok(is_current.await?)
}

async fn wait_for_rejection(client: &Client, reason: &str) -> Result<()> {
    let is_rejected = within(TIMEOUT, reason, async || {
        let rejected = client.installed_apps().await?.rejected;
        ensure_contains(&format!("{rejected:?}"), &[reason])
    });
    Ok(is_rejected.await?)
}

fn app_command(node: &LocalNode, user: &str, arguments: &[&str]) -> Result<String> {
    let login = ["--address", &node.rpc_address(), "--user", user, "--password", user];
    local_network::run(crate::quorate("app").args(arguments).args(login))
}

async fn generation(node: &LocalNode) -> Result<u64> {
    node.readiness().await?.1["generation"].as_u64().context("the instance is active")
}

/// Keeps every backfill from marking its table as complete, until [`RELEASE_BACKFILLS`].
const HOLD_BACKFILLS: &str = "DO $$ BEGIN
    CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
    CREATE TRIGGER held BEFORE UPDATE ON quorate_migrations FOR EACH ROW EXECUTE FUNCTION hold();
END $$";
const RELEASE_BACKFILLS: &str = "DROP FUNCTION hold CASCADE";

/// Waits until the database lists a package with this version.
async fn wait_until_stored(database: &mut NodeDatabase, version: u32) {
    let sql = format!(
        r#"UPDATE settings SET value = value WHERE name = 'apps' AND value LIKE '%"version":{version},%'"#
    );
    until("the package is stored", async || database.execute(&sql).await.unwrap() > 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn package_replaces_the_built_in_app_and_outlives_its_file() -> Result<()> {
    let cash = || TestApp::new("apps/cash");
    let bank = NodeSpec::single("PartyA").with_config("cordapps.grants.cash.read = [notes]");
    let mut network =
        network_of(Engine::Postgres, bank.with_config("cordapps.replaceBuiltIn = [cash]"))?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    node.start().await?;
    let client = node.client().await?;
    let directory = node.directory.join("cordapps");
    let issue = json!({ "amount": "5", "currency": "GBP" });
    run(&client, "cash.Issue", issue.clone()).await?;
    cash().version(7).write_to(&directory);
    wait_for_version(&client, 7).await?;

    cash().version(8).signer(key(1)).write_to(&directory);
    wait_for_rejection(&client, "shares no signer with the installed version 7").await?;
    let before = generation(node).await?;
    node.kill()?;
    fs::remove_dir_all(&directory)?;
    node.start().await?;
    assert_eq!(generation(node).await?, before + 1, "a normal start has one term");
    run(&client, "cash.Issue", issue.clone()).await?;
    let code = cash().package().contract_code().context("cash has contracts")?;
    assert_eq!(count(&client, Criteria::ContractCodes(vec![code])).await?, 1);
    assert_eq!(count(&client, Criteria::column("cash", "amount", Cmp::Equal, 500_i64)).await?, 2);
    let listed = app_command(node, RPC_USER, &["list"])?;
    ensure_contains(&listed, &["(superseded, built in)", "cash 7 (current)", &code.to_string()])?;
    let page = crate::console::page(node.ports.web, "apps").await?;
    let row = |status: &str| {
        let mut rows = page.split("<tr>").filter(|row| row.contains(">cash</th>"));
        rows.find(|row| row.contains(status)).with_context(|| page.clone())
    };
    ensure_contains(row(">superseded<")?, &["Not restricted"])?;
    ensure_contains(row(">current<")?, &[">7</td>", "<p>Reads the states of notes</p>"])?;

    // While an upgrade waits for its table, flows continue on the version that it replaces.
    let mut database = NodeDatabase::open(&node.database).await?;
    let flip_mark =
        "UPDATE quorate_migrations SET applied_at = -applied_at WHERE component = 'app:cash'
         AND version = 1";
    database.execute(flip_mark).await?;
    database.execute(HOLD_BACKFILLS).await?;
    cash().version(9).write_to(&directory);
    wait_until_stored(&mut database, 9).await;
    until("the backfill runs", async || node.log().contains("backfilling an application")).await;
    run(&client, "cash.Issue", issue.clone()).await?;
    wait_for_version(&client, 7).await?;
    let refusal = client.retire_app("cash".to_owned(), 7, None).await.unwrap_err();
    ensure_contains(&refusal.to_string(), &["version 9 of 'cash' is still being installed"])?;
    database.execute(RELEASE_BACKFILLS).await?;
    database.execute(&format!("{flip_mark} AND applied_at < 0")).await?;
    drop(database);
    wait_for_version(&client, 9).await?;
    client.retire_app("cash".to_owned(), 7, None).await?;
    run(&client, "cash.Issue", issue).await?;
    assert_eq!(generation(node).await?, before + 1, "an upgrade needs no new term");
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn joining_instance_does_not_start_a_pending_package() -> Result<()> {
    let app = TestApp::new("apps/cash").version(7);
    drop(app.package());
    let bank = NodeSpec::in_mode("PartyB", Mode::HotHot, 2).with_config("builtInApps = []");
    let mut network = network_of(Engine::Postgres, bank)?;
    let first = network.node("PartyB-1");
    first.start().await?;
    let mut database = NodeDatabase::open(&first.database).await?;
    database.execute(HOLD_BACKFILLS).await?;
    app.write_to(first.directory.join("cordapps"));
    wait_until_stored(&mut database, 7).await;

    let joining = network.node("PartyB-2");
    joining.start().await?;
    let client = joining.client().await?;
    let listed = client.installed_apps().await?;
    ensure!(listed.apps.iter().all(|it| it.package.is_none()), "{listed:?}");
    database.execute(RELEASE_BACKFILLS).await?;
    drop(database);
    wait_for_version(&client, 7).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn node_serves_after_a_crash_during_a_backfill() -> Result<()> {
    let [first, second] = [1, 2].map(notes);
    let mut network = network_of(Engine::Postgres, NodeSpec::single("PartyA"))?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    first.write_to(node.directory.join("cordapps"));
    node.start().await?;
    let client = node.client().await?;
    // A backfill of one page would run before the node serves.
    for _ in 0..6 {
        run(&client, "notes.Write", json!({ "texts": vec!["early"; 100] })).await?;
    }
    let mut database = NodeDatabase::open(&node.database).await?;
    database.execute(HOLD_BACKFILLS).await?;
    second.write_to(node.directory.join("cordapps"));
    wait_until_stored(&mut database, 2).await;
    node.kill()?;
    node.start().await?;
    assert_eq!(write(&client, "during the backfill").await?, 1);

    node.kill()?;
    database.execute(RELEASE_BACKFILLS).await?;
    drop(database);
    node.start().await?;
    wait_for_version(&client, 2).await?;
    assert_eq!(count_migrated(&client).await?, 601);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn manual_standby_still_waits_after_an_installation() -> Result<()> {
    let app = notes(1);
    let instances = ["", "whenHeld = MANUAL"];
    let mut network = network_of(Engine::Postgres, NodeSpec::hot_cold("PartyB", &instances))?;
    network.start().await?;
    network.node("PartyB-2").signal(Signal::STOP)?;
    let active = network.node("PartyB-1");
    app.write_to(active.directory.join("cordapps"));
    wait_for_version(&active.client().await?, 1).await?;
    active.signal(Signal::TERM)?;
    active.wait_for_exit().await?;

    let standby = network.node("PartyB-2");
    standby.signal(Signal::CONT)?;
    let is_waiting = within(TIMEOUT, "the standby asks for a promotion", async || {
        ensure_contains(&standby.readiness().await?.1.to_string(), &["node promote"])
    });
    is_waiting.await?;
    standby.run(&["promote"])?;
    standby.wait_until_active().await?;
    assert_eq!(write(&standby.client().await?, "promoted").await?, 1);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn graceful_shutdown_outlasts_a_retirement() -> Result<()> {
    let mut network = network_of(Engine::Sqlite, NodeSpec::single("PartyA"))?;
    let node = network.node("PartyA");
    notes(1).write_to(node.directory.join("cordapps"));
    node.start().await?;
    let client = node.client().await?;
    client.start_flow("notes.Await", json!({ "text": "never" })).await?;
    client.graceful_shutdown(true, None).await?;
    app_command(node, RPC_USER, &["retire", "notes", "1"])?;
    let flow = client.flows().await?.remove(0).flow_id;
    // The node may exit before it responds.
    tokio::spawn(async move { client.kill_flow(flow).await });
    assert!(node.wait_for_exit().await?.success());
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn node_starts_with_settings_for_later_versions() -> Result<()> {
    let mut network = network_of(Engine::Sqlite, NodeSpec::single("PartyA"))?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    notes(1).write_to(node.directory.join("cordapps"));
    node.start().await?;
    node.kill()?;
    let settings = "apps { notes.size = 1, cash.size = 1 }, cordapps.replaceBuiltIn = [cash]";
    node.configure(&format!("{}\n{settings}", node.configuration))?;
    node.start().await?;
    let client = node.client().await?;
    wait_for_rejection(&client, "apps.notes is invalid").await?;
    assert_eq!(write(&client, "still available").await?, 1);
    network.finish().await
}

/// Only the first instance ever has the files. It is killed after the upgrade.
async fn upgrade_and_fail_over(engine: Engine, bank: NodeSpec) -> Result<()> {
    let first = notes(1);
    let second = notes(2);
    let mode = bank.mode;
    let mut network = network_of(engine, bank)?;
    network.start().await?;
    let client = network.client("PartyB")?;
    let directory = network.node("PartyB-1").directory.join("cordapps");
    let mut waiting = Vec::new();
    for (release, app) in [(1, first), (2, second)] {
        app.write_to(&directory);
        wait_for_version(&client, release).await?;
        // The client may use any hot-hot instance, and they do not switch at the same instant.
        for node in network.instances("PartyB").filter(|_| mode == Mode::HotHot) {
            wait_for_version(&node.client().await?, release).await?;
        }
        assert_eq!(write(&client, "early").await?, release);
        for _ in 0..8 {
            let flow = client.start_flow("notes.Await", json!({ "text": "go" })).await?;
            waiting.push((release, flow));
        }
    }
    if mode != Mode::HotHot {
        assert_eq!(
            network.node("PartyB-1").role().await,
            "active",
            "an installation is no failover"
        );
    }
    network.node("PartyB-1").kill()?;
    network.node("PartyB-2").wait_until_active().await?;
    assert_eq!(write(&client, "go").await?, 2);
    for (release, flow) in waiting {
        assert_eq!(flow.result(TIMEOUT).await?, release);
    }
    assert_eq!(count_migrated(&client).await?, 3);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn hot_cold_flows_keep_their_version() -> Result<()> {
    upgrade_and_fail_over(Engine::Sqlite, NodeSpec::hot_cold("PartyB", &["", ""])).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn hot_warm_flows_keep_their_version() -> Result<()> {
    upgrade_and_fail_over(Engine::Postgres, NodeSpec::in_mode("PartyB", Mode::HotWarm, 2)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn hot_hot_flows_keep_their_version() -> Result<()> {
    upgrade_and_fail_over(Engine::Postgres, NodeSpec::in_mode("PartyB", Mode::HotHot, 3)).await
}

/// A long reader of the application's table delays the upgrade, but no flow and no instance.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn flows_continue_while_an_upgrade_waits_for_its_table() -> Result<()> {
    let [first, second] = [1, 2].map(notes);
    let mut network = network_of(Engine::Postgres, NodeSpec::in_mode("PartyB", Mode::HotHot, 2))?;
    network.start().await?;
    network.wait_until_balanced("PartyB").await?;
    let directory = network.node("PartyB-1").directory.join("cordapps");
    let terms =
        [generation(network.node("PartyB-1")).await?, generation(network.node("PartyB-2")).await?];
    let client = network.node("PartyB-2").client().await?;
    first.write_to(&directory);
    wait_for_version(&client, 1).await?;

    let mut reader = NodeDatabase::open(&network.node("PartyB-1").database).await?;
    reader.execute("BEGIN").await?;
    reader.execute("LOCK TABLE notes IN ACCESS SHARE MODE").await?;
    second.write_to(&directory);
    let installer = network.node("PartyB-1");
    until("the migration waits", async || installer.log().contains("waits for a long reader"))
        .await;
    assert_eq!(write(&client, "while it waits").await?, 1);
    reader.execute("COMMIT").await?;
    let mut written = 2;
    while write(&client, "during the switch").await? != 2 {
        written += 1;
    }
    assert_eq!(count_migrated(&client).await?, written);
    for (label, term) in ["PartyB-1", "PartyB-2"].into_iter().zip(terms) {
        assert_eq!(generation(network.node(label)).await?, term, "{label} has begun a new term");
    }
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn frozen_instance_is_fenced_before_a_new_package_runs() -> Result<()> {
    let app = notes(1);
    let mut network = network_of(
        Engine::Postgres,
        NodeSpec::in_mode("PartyB", Mode::HotHot, 2).with_wait_interval(SHORT_WAIT_INTERVAL),
    )?;
    network.start().await?;
    network.wait_until_balanced("PartyB").await?;
    let client = network.node("PartyB-1").client().await?;
    network.node("PartyB-2").signal(Signal::STOP)?;
    app.write_to(network.node("PartyB-1").directory.join("cordapps"));
    wait_for_version(&client, 1).await?;
    assert_eq!(network.node("PartyB-1").partitions().await, 64);
    network.node("PartyB-2").signal(Signal::CONT)?;
    network.wait_until_balanced("PartyB").await?;
    assert_eq!(write(&network.node("PartyB-2").client().await?, "thawed").await?, 1);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn bad_packages_never_stop_the_node() -> Result<()> {
    let mut network = network_of(Engine::Postgres, NodeSpec::single("PartyA"))?;
    notes(2).write_to(network.path());
    local_network::bootstrap(crate::quorate, network.path())?;
    let postgres = network.postgres.clone().context("this is on PostgreSQL")?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    let directory = node.directory.join("cordapps");
    node.configure(&format!("{}\napps.notes.size = 1", node.configuration))?;
    node.start().await?;
    let client = node.client().await?;
    wait_for_rejection(&client, "apps.notes is invalid").await?;
    node.kill()?;
    node.configure(&node.configuration)?;
    fs::write(directory.join("junk.qapp"), "junk")?;
    node.start().await?;
    assert_eq!(write(&client, "installed at the start").await?, 2);

    let before = generation(node).await?;
    for (app, reason) in [
        (notes(1).version(2), "version 2 is already installed with other content"),
        (notes(1).version(3), "its schema 'notes' is incompatible"),
        (TestApp::new("apps/cash"), "cordapps.replaceBuiltIn = [cash]"),
    ] {
        app.write_to(&directory);
        wait_for_rejection(&client, reason).await?;
    }
    assert_eq!(generation(node).await?, before);
    assert_eq!(node.get("/healthz").await?.0, 200);
    ensure_contains(&app_command(node, RPC_USER, &["list"])?, &["REJECTED junk.qapp"])?;
    ensure_contains(&format!("{:?}", client.node_overview().await?.warnings), &["junk.qapp"])?;

    node.kill()?;
    fs::remove_dir_all(&directory)?;
    let name: Value = serde_json::from_str(
        &node.run_database(&["query", "select current_database()::text as name"])?,
    )?;
    postgres.psql(
        name["name"].as_str().context("a name")?,
        "UPDATE app_packages SET package = 'damaged'",
    )?;
    node.start().await?;
    wait_for_rejection(&client, "stored version 2 of notes").await?;
    notes(2).version(3).write_to(&directory);
    wait_for_version(&client, 3).await?;
    assert_eq!(count_migrated(&client).await?, 1);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn manual_migration_precedes_the_installation() -> Result<()> {
    let mut network = network_of(Engine::Postgres, NodeSpec::single("PartyA"))?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    node.configure(&format!("{}\ndatabase.runMigration = false", node.configuration))?;
    let directory = node.directory.join("cordapps");
    node.run_database(&["migrate"])?;
    notes(1).write_to(&directory);
    node.start().await?;
    let client = node.client().await?;
    wait_for_rejection(&client, "database migrate").await?;
    ensure_contains(&node.run_database(&["migrate", "--dry-run"])?, &[r#"CREATE TABLE "notes""#])?;
    node.run_database(&["migrate"])?;
    wait_for_version(&client, 1).await?;

    // The operator migrates for an upgrade, and then abandons it.
    node.signal(Signal::TERM)?;
    node.wait_for_exit().await?;
    let file = notes(2).write_to(&directory);
    ensure_contains(&node.run_database(&["migrate"])?, &["notes.length"])?;
    fs::remove_file(file)?;
    node.start().await?;
    assert_eq!(write(&client, "old release").await?, 1);
    notes(2).write_to(&directory);
    wait_for_version(&client, 2).await?;
    assert_eq!(count_migrated(&client).await?, 1);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn retirement_is_audited_and_survives_a_restore() -> Result<()> {
    let config = r#"enterpriseConfiguration.auditService.eventsToRecord = RPC
        rpcUsers += { user = viewer, password = viewer, permissions = ["InvokeRpc.installedApps"] }"#;
    let mut network = network_of(Engine::Postgres, NodeSpec::single("PartyA").with_config(config))?;
    let backup = network.path().join("backup").display().to_string();
    let directory = network.node("PartyA").directory.join("cordapps");
    notes(1).write_to(&directory);
    notes(2).upgrades(&notes(1).package()).write_to(&directory);
    network.start().await?;
    let node = network.node("PartyA");
    let client = node.client().await?;
    let running = client.start_flow("notes.Await", json!({ "text": "go" })).await?;
    for (user, version, reason) in
        [("viewer", "2", "InvokeRpc.retireApp"), (RPC_USER, "9", "no package has version 9")]
    {
        let refusal = app_command(node, user, &["retire", "notes", version]).unwrap_err();
        ensure_contains(&refusal.to_string(), &[reason])?;
    }
    ensure_contains(
        &app_command(node, RPC_USER, &["retire", "notes", "2"])?,
        &["New flows use version 1", "version 2 cannot be spent", "has no deadline"],
    )?;
    let with_deadline = ["retire", "notes", "2", "--upgrade-deadline=2100-01-01T00:00:00Z"];
    ensure_contains(&app_command(node, RPC_USER, &with_deadline)?, &["until 2100-01-01"])?;
    assert_eq!(write(&client, "go").await?, 1);
    assert_eq!(running.result(TIMEOUT).await?, 2);
    let audit = node.run_database(&["rpc-audit", "--user", RPC_USER])?;
    ensure_contains(&audit, &["retireApp(name: notes, version: 2)"])?;

    node.run(&["backup", "--to", &backup])?;
    node.kill()?;
    fs::remove_dir_all(&directory)?;
    node.run(&["restore", "--from", &backup, "--overwrite"])?;
    node.run(&["recover"])?;
    node.start().await?;
    let client = node.client().await?;
    assert_eq!(write(&client, "restored").await?, 1);
    assert_eq!(count_migrated(&client).await?, 2);
    app_command(node, RPC_USER, &["retire", "notes", "1"])?;
    let refusal = write(&client, "too late").await.unwrap_err();
    ensure_contains(&refusal.to_string(), &["notes.Write"])?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn read_only_instance_follows_an_installation() -> Result<()> {
    let app = notes(2);
    let mut network = network_of(Engine::Postgres, NodeSpec::hot_cold("PartyB", &["", ""]))?;
    network.node("Notary").start().await?;
    network.node("PartyB-1").start().await?;
    let reader = network.node("PartyB-2");
    reader.configure(&format!(
        "{}\nenterpriseConfiguration.readOnlyMode = true",
        reader.configuration
    ))?;
    reader.spawn()?;
    reader.wait_for_role("read-only").await?;
    let reader = reader.client().await?;
    let active = network.node("PartyB-1");
    app.write_to(active.directory.join("cordapps"));
    wait_for_version(&reader, 2).await?;
    write(&active.client().await?, "visible").await?;
    assert_eq!(count_migrated(&reader).await?, 1);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: compiles the notes application"]
async fn misbehaving_app_fails_only_its_own_work() -> Result<()> {
    let mut network = network_of(Engine::Postgres, NodeSpec::single("PartyA"))?;
    network.node("Notary").start().await?;
    let node = network.node("PartyA");
    notes(1).write_to(node.directory.join("cordapps"));
    node.start().await?;
    let client = node.client().await?;
    let before = generation(node).await?;
    let faults = async {
        for part in ["flow", "contract"] {
            for (fault, reason) in
                [("loops", "fuel"), ("panics", "requested panic"), ("allocates", "memory")]
            {
                let failure = write(&client, &format!("{part} {fault}")).await.unwrap_err();
                ensure_contains(&format!("{part}: {failure}"), &[reason])?;
            }
        }
        let texts =
            ["mapper loops", "mapper panics", "mapper allocates", "mapper returns garbage", "fine"];
        run(&client, "notes.Write", json!({ "texts": texts.repeat(20) })).await
    };
    let mut issued = 0;
    let others = async {
        loop {
            run(&client, "cash.Issue", json!({ "amount": "1", "currency": "GBP" })).await?;
            issued += 1;
        }
    };
    tokio::select! { result = faults => result, result = others => result }?;
    assert!(issued > 10, "{issued}");
    assert_eq!(count(&client, Criteria::StateTypes(vec!["notes.Note".into()])).await?, 100);
    assert_eq!(count(&client, Criteria::column("notes", "body", Cmp::Greater, "")).await?, 20);
    assert_eq!(generation(node).await?, before);
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: backs up, restores and recovers a node in a network of three"]
async fn recovery_uses_a_package_that_is_newer_than_the_backup() -> Result<()> {
    let notary = NodeSpec::single("Notary").with_config("notary.validating = true");
    let nodes = [notary, NodeSpec::single("PartyA"), NodeSpec::single("PartyB")];
    let mut network =
        Network::launch(Engine::Postgres, &nodes.map(|it| it.with_config("builtInApps = []")))
            .await?;
    let backup = network.path().join("backup").display().to_string();
    // Without a repair mark in the backup, the recovery would report the emptied notary.
    let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
    let sql = "UPDATE settings SET value = value WHERE name LIKE 'depositsRepaired %'";
    until("PartyB has a repair mark", async || database.execute(sql).await.unwrap() > 0).await;
    drop(database);
    network.node("PartyB").run(&["backup", "--to", &backup])?;
    for node in &network.nodes {
        TestApp::new("apps/cash").version(7).write_to(node.directory.join("cordapps"));
        wait_for_version(&node.client().await?, 7).await?;
    }
    let payer = network.client("PartyA")?;
    let mut notary = NodeDatabase::open(&network.node("Notary").database).await?;
    let node = network.node("PartyB");
    run(&payer, "cash.Issue", json!({ "amount": "5", "currency": "GBP" })).await?;
    run(
        &payer,
        "cash.Payment",
        json!({ "amount": "2", "currency": "GBP", "recipient": node.name }),
    )
    .await?;

    node.kill()?;
    // A deposit would be recorded without running the package's contract.
    notary.execute("DELETE FROM deposits").await?;
    drop(notary);
    node.run(&["restore", "--from", &backup, "--overwrite"])?;
    node.run(&["recover"])?;
    node.start().await?;
    let received = Criteria::column("cash", "amount", Cmp::Equal, 200_i64);
    assert_eq!(count(&node.client().await?, received).await?, 1);
    network.finish().await
}
