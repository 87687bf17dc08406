//! Failpoints of the node and the notary.
//!
//! The tables name each durable write once, as `area::write`. Its two failpoints are
//! `area::before_write` and `area::after_write`.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_devtools::local_network::{DatabaseLocation, Engine, LocalNode, NodeSpec, Role, run};
use quorate_identity::node_keys::NODE_KEY_STORE;
use quorate_testkit::machine;
use quorate_testkit::postgres::ReplicationMode;
use quorate_testkit::volatile_disk::VolatileDisk;
use rustix::process::Signal;
use tokio::task::block_in_place;

use crate::faults::support::consistency::{
    NodeDatabase, audit, audit_after_losses, wait_until_idle,
};
use crate::faults::support::network::Network;
use crate::faults::support::payments::{Load, Payer, Settled};
use crate::faults::support::{TIMEOUT, ensure_contains};

const IN_FLIGHT: usize = 3;
const PAYMENT_INTERVAL: Duration = Duration::from_millis(20);

const INBOX: &str = "commit::inbox";
const RENEWAL: &str = "lease::renewal";
const RELEASE: &str = "lease::release";
const ACQUISITION: &str = "lease::acquisition";

/// The writes of a running node, by the node that crashes.
const PAYER_FLOWS: &[&str] =
    &["commit::flow_start", "commit::soft_lock", "commit::flow_step", "commit::flow_end"];
const RECORDINGS: &[&str] = &["commit::in_flight_recording", "commit::final_recording"];
const MESSAGES: &[&str] = &[INBOX, "commit::inbox_bypass", "commit::settlement"];
const LEASE: &[&str] = &[ACQUISITION, RENEWAL, RELEASE];
const NOTARY: &[&str] = &["commit::notary_decision", "mark::write", "mark::sync"];
/// A worker commits its decision to the shared database, and then the response to its own.
const WORKER: &[&str] = &["commit::notary_decision", "commit::response"];
const DEPOSIT: &[&str] = &["commit::deposit"];
const FIRST_START: &[&str] = &["migration::commit", "mark::creation"];

/// The writes after a rollback, each in the order in which they happen.
const DETECTION: &[&str] = &["quarantine::detection"];
const RESET: &[&str] = &[
    "quarantine::request",
    "recovery::reset",
    "recovery::ending_flows",
    "recovery::rejecting_sessions",
    "recovery::reset_record",
];
const NOTARY_STATUS: &[&str] = &["recovery::notary_status"];
const FETCH: &[&str] = &["recovery::recording", "recovery::cursor"];
const IMPORT: &[&str] = &["notary_recovery::start", "notary_recovery::import"];
const FINISH: &[&str] = &["recovery::finish"];
const RESUME_WORKERS: &[&str] = &["notary_recovery::resuming_workers"];

/// The writes of the other commands, and of the check for a failover.
const NOTARY_INIT: &[&str] = &["notary_init::binding"];
const TIMELINE: &[&str] = &["timeline::record"];
const BACKUP: &[&str] =
    &["backup::file", "backup::dump_sync", "backup::manifest", "backup::rename"];
/// The first file of a restore is the configuration. The others follow the commit.
const RESTORE: &[&str] =
    &["restore::marker", "restore::file", "restore::commit", "restore::finish"];
const ARCHIVE: &[&str] = &["archive::rename", "archive::pruning"];
const ARCHIVE_IMPORT: &[&str] = &["archive::import"];

fn failpoints(writes: &[&str]) -> Vec<String> {
    let both = |write: &&str| ["::before_", "::after_"].map(|side| write.replace("::", side));
    writes.iter().flat_map(both).collect()
}

#[test]
fn every_failpoint_has_a_scenario() {
    let running = [PAYER_FLOWS, RECORDINGS, MESSAGES, LEASE, NOTARY, WORKER, DEPOSIT, FIRST_START];
    let recovering = [DETECTION, RESET, NOTARY_STATUS, FETCH, IMPORT, FINISH, RESUME_WORKERS];
    let others = [NOTARY_INIT, TIMELINE, BACKUP, RESTORE, ARCHIVE, ARCHIVE_IMPORT];
    let writes = [&running[..], &recovering, &others].concat().concat();
    let mut covered = BTreeSet::from_iter(failpoints(&writes));
    covered.extend(crate::production::registration::FAILPOINTS.map(str::to_owned));
    // This one adds migrations and does not crash.
    covered.insert("later_releases".to_owned());
    assert_eq!(covered, super::declared("crates/node"));
}

/// A process that will kill itself at a failpoint.
struct Armed {
    failpoint: String,
    /// The length of the console output of earlier processes.
    console_offset: usize,
}

impl Armed {
    /// Runs `command` as the process of `node`. It crashes at hit number `hit`.
    fn spawn(
        node: &mut LocalNode,
        mut command: Command,
        failpoint: &str,
        hit: u32,
    ) -> Result<Self> {
        println!("{} crashes at {failpoint}", node.label);
        node.kill()?;
        let console_offset = node.console().len();
        node.spawn_command(command.env("TEST_FAILPOINT", format!("{failpoint}:{hit}")))?;
        Ok(Self { failpoint: failpoint.to_owned(), console_offset })
    }

    async fn wait_for_crash(self, node: &mut LocalNode) -> Result<()> {
        let missed = || format!("{} was not reached", self.failpoint);
        let status = node.wait_for_exit().await.with_context(missed)?;
        let output = node.console().split_off(self.console_offset);
        let is_hit = output.contains(&format!("crashing at failpoint {}\n", self.failpoint));
        let is_killed = status.signal() == Some(Signal::KILL.as_raw());
        ensure!(is_hit && is_killed, "{}: {status}\n{output}", missed());
        Ok(())
    }
}

/// Runs `quorate` with `arguments` for `node`, until it crashes at `failpoint`.
async fn crash(node: &mut LocalNode, arguments: &[&str], failpoint: &str) -> Result<()> {
    let mut command = crate::quorate(arguments[0]);
    command.arg("--base-directory").arg(&node.directory);
    command.args(&arguments[1..]);
    let armed = Armed::spawn(node, command, failpoint, 1)?;
    armed.wait_for_crash(node).await
}

async fn is_quarantined(location: &DatabaseLocation) -> Result<bool> {
    let mut database = NodeDatabase::open(location).await?;
    let is_quarantined = database.is_quarantined().await?;
    drop(database);
    Ok(is_quarantined)
}

/// A network in which PartyA pays PartyB, and one node crashes.
struct Scenario {
    network: Network,
    victim: &'static str,
    payer: Payer,
    settled: Vec<Settled>,
    /// The victim's base directory, if each crash under load also cuts its power.
    disk: Option<VolatileDisk>,
}

impl Scenario {
    /// The notary is a worker with a shared database if the victim is `Worker`.
    async fn launch(engine: Engine, victim: &'static str) -> Result<Self> {
        let mut nodes = ["Notary", "PartyA", "PartyB"].map(NodeSpec::single);
        if victim == "Worker" {
            nodes[0].organisation = victim;
            nodes[0].role = Role::NotaryWorker;
        }
        Self::start(Network::new(engine, &nodes)?, victim).await
    }

    async fn start(mut network: Network, victim: &'static str) -> Result<Self> {
        network.start().await?;
        let payer = Payer::new(&network, "PartyA", "PartyB", 2 * IN_FLIGHT).await?;
        Ok(Self { network, victim, payer, settled: Vec::new(), disk: None })
    }

    fn victim(&mut self) -> &mut LocalNode {
        self.network.node(self.victim)
    }

    /// Returns the database that holds the victim's ledger or spent states.
    fn database(&mut self) -> DatabaseLocation {
        let shared = self.network.notary_database.clone();
        shared.unwrap_or_else(|| self.victim().database.clone())
    }

    async fn start_load(&self) -> Result<Load> {
        let prefix = format!("after {}:", self.settled.len()).leak();
        let payer = Payer { prefix, ..self.payer.clone() };
        let load = Load::at_rate(payer, IN_FLIGHT, PAYMENT_INTERVAL);
        load.wait_for_payments(1).await?;
        Ok(load)
    }

    /// Starts the victim. Stops the load after a payment that began later has settled.
    async fn restart(&mut self, load: Load) -> Result<()> {
        self.victim().start().await?;
        load.wait_for_payments(IN_FLIGHT as u64 + 1).await?;
        self.settled.extend(load.stop().await?);
        let nodes = self.network.nodes.iter().map(|node| &node.database);
        for database in nodes.chain(&self.network.notary_database) {
            ensure!(!is_quarantined(database).await?, "{database:?} is quarantined");
        }
        Ok(())
    }

    /// Crashes the victim during payments, restarts it, and checks the ledgers.
    async fn crash_under_load(&mut self, failpoint: &str) -> Result<()> {
        let is_at = |write| failpoints(&[write]).iter().any(|name| name == failpoint);
        let load = self.start_load().await?;
        if is_at(RENEWAL) {
            // Commits serve as heartbeats, so a node renews its lease only while its flows wait.
            self.network.node("PartyB").signal(Signal::STOP)?;
        }
        // The first hits of a frequent write belong to the startup. Only a peer's first message is
        // certain to use the inbox.
        let hit = if is_at(INBOX) || LEASE.iter().copied().any(is_at) { 1 } else { 5 };
        let victim = self.victim();
        let armed = Armed::spawn(victim, victim.command(&[]), failpoint, hit)?;
        if is_at(RELEASE) {
            victim.wait_until_active().await?;
            victim.signal(Signal::TERM)?;
        }
        armed.wait_for_crash(victim).await?;
        self.disk.iter().for_each(VolatileDisk::cut_power);
        if is_at(RENEWAL) {
            self.network.node("PartyB").signal(Signal::CONT)?;
        }
        self.restart(load).await?;
        audit(&self.network, &[(&self.payer, &self.settled)]).await
    }

    /// Replaces the victim's SQLite database with a copy that was made during payments and lacks
    /// later ones. The victim then crashes while it detects this.
    async fn roll_back(&mut self) -> Result<()> {
        let DatabaseLocation::Sqlite(file) = self.database() else {
            bail!("only a SQLite database can be copied");
        };
        let backup = self.network.path().join("backup.db");
        let load = self.start_load().await?;
        // The copy must have a message in its inbox, or the recovery skips one of its commits.
        let victim = self.victim();
        loop {
            // Only the first message after a restart is certain to use the inbox. After a kill it
            // may be a duplicate, which leaves no row.
            victim.signal(Signal::TERM)?;
            victim.wait_for_exit().await?;
            let armed = Armed::spawn(victim, victim.command(&[]), "commit::after_inbox", 1)?;
            armed.wait_for_crash(victim).await?;
            let mut database = NodeDatabase::open(&victim.database).await?;
            let length = database.inbox_length().await?;
            drop(database);
            if length > 0 {
                break;
            }
            victim.start().await?;
        }
        copy_sqlite(&file, &backup)?;
        self.restart(load).await?;
        wait_until_idle(&self.network).await?;
        self.victim().kill()?;
        copy_sqlite(&backup, &file)?;
        for failpoint in failpoints(DETECTION) {
            crash(self.victim(), &["node"], &failpoint).await?;
        }
        Ok(())
    }

    /// Interrupts a recovery command at each failpoint. Each run continues the previous one.
    async fn interrupt(&mut self, command: [&str; 2], writes: &[&str]) -> Result<()> {
        for failpoint in failpoints(writes) {
            crash(self.victim(), &command, &failpoint).await?;
            let is_last = failpoint == "recovery::after_finish";
            let is_quarantined = is_quarantined(&self.database()).await?;
            ensure!(is_quarantined != is_last, "after {failpoint}, quarantined: {is_quarantined}");
        }
        Ok(())
    }

    /// Checks that the recovered victim serves again, and that no completed payment is missing.
    async fn finish_recovery(mut self) -> Result<()> {
        self.victim().start().await?;
        let load = self.start_load().await?;
        self.restart(load).await?;
        audit_after_losses(&self.network, &[(&self.payer, &self.settled)], &[]).await?;
        self.network.finish().await
    }
}

/// Copies a SQLite database that no process has open, with its WAL.
fn copy_sqlite(from: &Path, to: &Path) -> Result<()> {
    for suffix in ["", "-wal", "-shm"] {
        let [from, to] =
            [from, to].map(|path| PathBuf::from(format!("{}{suffix}", path.display())));
        if from.exists() {
            fs::copy(from, to)?;
        } else if to.exists() {
            fs::remove_file(to)?;
        }
    }
    Ok(())
}

async fn sweep(engine: Engine, victim: &'static str, writes: &[&str]) -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(engine, victim).await?;
    for failpoint in failpoints(writes) {
        let checked = scenario.crash_under_load(&failpoint).await;
        checked.context(failpoint)?;
    }
    scenario.network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn notary_survives_a_crash_after_a_decision() -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(Engine::Sqlite, "Notary").await?;
    let failpoint = "commit::after_notary_decision";
    scenario.crash_under_load(failpoint).await?;
    scenario.network.finish().await
}

/// Defines a module with one test of [`sweep`] for each database engine.
macro_rules! sweeps {
    ($($name:ident: $victim:literal, $writes:expr;)*) => {$(
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "full tier: restarts a node many times"]
            async fn on_sqlite() -> Result<()> {
                sweep(Engine::Sqlite, $victim, $writes).await
            }

            #[tokio::test(flavor = "multi_thread")]
            #[ignore = "full tier: restarts a node many times"]
            async fn on_postgres() -> Result<()> {
                sweep(Engine::Postgres, $victim, $writes).await
            }
        }
    )*};
}

sweeps! {
    flow_start: "PartyA", &PAYER_FLOWS[..2];
    flow_progress: "PartyA", &PAYER_FLOWS[2..];
    payer_recordings: "PartyA", RECORDINGS;
    payer_messages: "PartyA", MESSAGES;
    recipient_recordings: "PartyB", RECORDINGS;
    recipient_messages: "PartyB", MESSAGES;
    lease_acquisition: "PartyA", &LEASE[..1];
    lease_term: "PartyA", &LEASE[1..];
    notary_decision: "Notary", &NOTARY[..1];
    notary_mark: "Notary", &NOTARY[1..];
    notary_deposit: "Notary", DEPOSIT;
    worker: "Worker", WORKER;
}

/// Like [`sweep`] on SQLite, with a power failure after each write.
async fn sweep_power_failures(victim: &'static str, writes: &[&str]) -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(Engine::Sqlite, victim).await?;
    // A graceful stop removes the control socket, which cannot be copied.
    scenario.victim().signal(Signal::TERM)?;
    scenario.victim().wait_for_exit().await?;
    scenario.disk = Some(VolatileDisk::mount_over(&scenario.victim().directory));
    scenario.victim().start().await?;
    for write in writes {
        let failpoint = write.replace("::", "::after_");
        scenario.crash_under_load(&failpoint).await.context(failpoint)?;
    }
    // The network's directory cannot be deleted while it contains a mount point.
    scenario.victim().signal(Signal::TERM)?;
    scenario.victim().wait_for_exit().await?;
    scenario.disk = None;
    scenario.network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount"]
async fn payer_survives_power_failures() -> Result<()> {
    sweep_power_failures("PartyA", &[PAYER_FLOWS, RECORDINGS, MESSAGES].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount"]
async fn notary_survives_power_failures() -> Result<()> {
    sweep_power_failures("Notary", &[NOTARY, DEPOSIT].concat()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount"]
async fn worker_survives_power_failures() -> Result<()> {
    sweep_power_failures("Worker", WORKER).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs permission to mount"]
async fn backup_and_archive_survive_a_power_failure() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA"].map(NodeSpec::single);
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let node = network.node("PartyA");
    let client = node.client().await?;
    for flow in ["cash.Issue", "cash.Exit"] {
        let cash = serde_json::json!({ "amount": "1", "currency": "GBP" });
        client.start_flow(flow, cash).await?.result(TIMEOUT).await?;
    }
    let disk = VolatileDisk::mount();
    let directory = disk.path().display().to_string();
    block_in_place(|| node.run(&["backup", "--to", &format!("{directory}/backup")]))?;
    disk.assert_durable();
    let archive = ["archive", &crate::keep_no_history(), "--to", &directory];
    ensure_contains(&block_in_place(|| node.run(&archive))?, &["Pruned: 2 "])?;
    disk.assert_durable();
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts five nodes twice"]
async fn nodes_survive_crashes_in_their_first_start() -> Result<()> {
    let _machine = machine::shared();
    let names = ["PartyA", "PartyB", "PartyC", "PartyD", "Notary"];
    for engine in [Engine::Sqlite, Engine::Postgres] {
        let mut network = Network::new(engine, &names.map(NodeSpec::single))?;
        for (index, failpoint) in failpoints(FIRST_START).iter().enumerate() {
            crash(network.node(names[index]), &["node"], failpoint).await?;
        }
        network.start().await?;
        let first = Payer::new(&network, "PartyA", "PartyB", 1).await?;
        let second = Payer::new(&network, "PartyC", "PartyD", 1).await?;
        let paid = [first.pay(1, 100).await?, second.pay(1, 200).await?];
        audit(&network, &[(&first, &paid[..1]), (&second, &paid[1..])]).await?;
        network.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a recovery many times"]
async fn node_recovery_continues_after_crashes() -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(Engine::Sqlite, "PartyA").await?;
    let recover = ["node", "recover"];
    scenario.roll_back().await?;
    scenario.interrupt(recover, RESET).await?;
    // Without the recipient and the deposits, only the notary knows which states are spent.
    scenario.network.node("PartyB").kill()?;
    let mut notary = NodeDatabase::open(&scenario.network.node("Notary").database).await?;
    ensure!(notary.execute("DELETE FROM deposits").await? > 0);
    drop(notary);
    scenario.interrupt(recover, NOTARY_STATUS).await?;
    scenario.network.node("PartyB").start().await?;
    scenario.interrupt(recover, FETCH).await?;
    scenario.interrupt(recover, FINISH).await?;
    scenario.finish_recovery().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a recovery many times"]
async fn notary_recovery_continues_after_crashes() -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(Engine::Sqlite, "Notary").await?;
    scenario.roll_back().await?;
    scenario.interrupt(["notary", "recover"], &[RESET, IMPORT].concat()).await?;
    block_in_place(|| scenario.victim().run_notary(&["recover"]))?;
    scenario.interrupt(["notary", "resume"], FINISH).await?;
    scenario.finish_recovery().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a recovery many times"]
async fn worker_recovery_continues_after_crashes() -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(Engine::Sqlite, "Worker").await?;
    scenario.roll_back().await?;
    // The worker's own database is intact, so its inbox is empty and it has no session to reject.
    scenario.interrupt(["notary", "recover"], &[&RESET[..2], IMPORT].concat()).await?;
    for failpoint in failpoints(RESUME_WORKERS) {
        // Between the commits to its two databases, `resume` can continue only after `recover`.
        ensure!(is_quarantined(&scenario.database()).await?);
        block_in_place(|| scenario.victim().run_notary(&["recover"]))?;
        crash(scenario.victim(), &["notary", "resume"], &failpoint).await?;
    }
    scenario.finish_recovery().await
}

/// Runs a command that must fail, and returns its error.
fn refusal(command: impl FnOnce() -> Result<String>) -> Result<String> {
    match block_in_place(command) {
        Ok(output) => bail!("the command succeeded: {output}"),
        Err(error) => Ok(format!("{error:#}")),
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: starts two networks, and crashes the notary of each"]
async fn interrupted_notary_init_can_be_repeated() -> Result<()> {
    let _machine = machine::shared();
    for (engine, victim) in [(Engine::Sqlite, "Notary"), (Engine::Postgres, "Worker")] {
        let mut nodes = [victim, "PartyA", "PartyB"].map(NodeSpec::single);
        if victim == "Worker" {
            nodes[0].role = Role::NotaryWorker;
        }
        let mut network = Network::new(engine, &nodes)?;
        for member in ["PartyA", "PartyB"] {
            network.node(member).start().await?;
        }
        let notary = network.node(victim);
        // The second run reaches its failpoint only if the first has bound nothing.
        for failpoint in failpoints(NOTARY_INIT) {
            crash(notary, &["notary", "init"], &failpoint).await?;
        }
        let error = refusal(|| notary.run_notary(&["init"]))?;
        ensure_contains(&error, &["already initialised"])?;
        Scenario::start(network, victim).await?.finish_recovery().await?;
    }
    Ok(())
}

/// A crash must not record the new timeline without the quarantine, which would hide the failover.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: crashes a notary four times, promotes its replica and recovers it"]
async fn failover_is_detected_despite_crashes_around_the_timeline_record() -> Result<()> {
    let _machine = machine::shared();
    let mut nodes = ["Notary", "PartyA", "PartyB"].map(NodeSpec::single);
    nodes[0].replication = Some(ReplicationMode::Asynchronous);
    let mut network = Network::new(Engine::Sqlite, &nodes)?;
    for failpoint in failpoints(TIMELINE) {
        crash(network.node("Notary"), &["node"], &failpoint).await?;
    }
    let mut scenario = Scenario::start(network, "Notary").await?;
    let load = scenario.start_load().await?;
    scenario.restart(load).await?;
    wait_until_idle(&scenario.network).await?;
    let notary = scenario.victim();
    notary.kill()?;
    // Only a database that another instance has used is quarantined for its timeline.
    let mut database = NodeDatabase::open(&notary.database).await?;
    let renaming = database.execute("UPDATE lease_history SET machine = 'another'");
    ensure!(renaming.await? > 0);
    drop(database);
    let (primary, replica) = notary.servers()?;
    block_in_place(|| replica.catch_up_with(&primary))?;
    block_in_place(|| notary.fail_over_database())?;
    for (failpoint, expected) in failpoints(TIMELINE).iter().zip([false, true]) {
        crash(notary, &["node"], failpoint).await?;
        let is_quarantined = is_quarantined(&notary.database).await?;
        ensure!(is_quarantined == expected, "{failpoint}");
    }
    notary.spawn()?;
    ensure_contains(&notary.wait_for_quarantine().await?, &["timeline"])?;
    notary.kill()?;
    for command in ["recover", "resume"] {
        block_in_place(|| notary.run_notary(&[command]))?;
    }
    scenario.finish_recovery().await
}

/// Interrupts a backup at each failpoint, and returns the backup that the last run completed.
async fn interrupt_backup(scenario: &mut Scenario) -> Result<String> {
    let parent = scenario.network.path().join("backups");
    fs::create_dir(&parent)?;
    let backup = parent.join("backup").display().to_string();
    let node = scenario.victim();
    let mut leftovers = BTreeSet::new();
    for failpoint in failpoints(BACKUP) {
        crash(node, &["node", "backup", "--to", &backup], &failpoint).await?;
        let is_last = failpoint == "backup::after_rename";
        ensure!(Path::new(&backup).exists() == is_last, "{failpoint}");
        // The manifest is written last, so a directory that has one holds a whole backup.
        let is_whole = failpoint == "backup::after_manifest" || failpoint.ends_with("rename");
        for entry in fs::read_dir(&parent)? {
            let path = entry?.path().display().to_string();
            if leftovers.insert(path.clone()) && !is_whole {
                let error = refusal(|| node.run(&["restore", "--from", &path, "--overwrite"]))?;
                ensure_contains(&error, &["manifest.json"])?;
            }
        }
    }
    Ok(backup)
}

/// Interrupts a restore at `failpoint`, and checks that the node does not start.
async fn interrupt_restore(node: &mut LocalNode, backup: &str, failpoint: &str) -> Result<()> {
    let restore = ["node", "restore", "--from", backup, "--overwrite"];
    crash(node, &restore, failpoint).await?;
    if failpoint == "restore::after_finish" {
        ensure!(is_quarantined(&node.database).await?);
    } else if node.directory.join("node.conf").exists() {
        let offset = node.console().len();
        node.spawn()?;
        ensure!(!node.wait_for_exit().await?.success(), "{failpoint}");
        ensure_contains(&node.console().split_off(offset), &["partly restored"])?;
    }
    Ok(())
}

/// The victim loses its base directory. Each run of the restore continues the previous one.
async fn back_up_and_restore(engine: Engine) -> Result<()> {
    let _machine = machine::shared();
    let mut scenario = Scenario::launch(engine, "PartyA").await?;
    let load = scenario.start_load().await?;
    let backup = interrupt_backup(&mut scenario).await?;
    scenario.restart(load).await?;
    wait_until_idle(&scenario.network).await?;
    let node = scenario.victim();
    node.kill()?;
    fs::remove_dir_all(&node.directory)?;
    fs::create_dir(&node.directory)?;
    let identity = node.directory.join("certificates").join(NODE_KEY_STORE);
    for failpoint in failpoints(RESTORE) {
        while failpoint == "restore::before_finish" && !identity.exists() {
            interrupt_restore(node, &backup, "restore::after_file").await?;
        }
        interrupt_restore(node, &backup, &failpoint).await?;
    }
    block_in_place(|| node.run(&["recover"]))?;
    scenario.finish_recovery().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a backup and a restore many times"]
async fn backup_and_restore_continue_after_crashes_on_sqlite() -> Result<()> {
    back_up_and_restore(Engine::Sqlite).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs a backup and a restore many times"]
async fn backup_and_restore_continue_after_crashes_on_postgres() -> Result<()> {
    back_up_and_restore(Engine::Postgres).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: makes a backup, runs a restore twice and restarts a node"]
async fn repeated_restore_checks_the_configuration_from_the_backup() -> Result<()> {
    let _machine = machine::shared();
    let mut network = Network::launch(Engine::Sqlite, &[NodeSpec::single("Notary")]).await?;
    let backup = network.path().join("backup").display().to_string();
    let moved = network.path().join("moved");
    let node = network.node("Notary");
    let outside = node.directory.join("certificates");
    node.configure(&format!("{}\ncertificatesDirectory = {outside:?}\n", node.configuration))?;
    block_in_place(|| node.run(&["backup", "--to", &backup]))?;
    node.kill()?;
    // In another base directory, this configuration would make the restore write outside it.
    let mut restore = crate::quorate("node");
    restore.arg("--base-directory").arg(&moved);
    restore.args(["restore", "--from", &backup, "--overwrite"]);
    let crashed = restore.env("TEST_FAILPOINT", "restore::after_file").output()?;
    ensure!(crashed.status.signal().is_some() && moved.join("node.conf").exists());
    let error = refusal(|| run(restore.env_remove("TEST_FAILPOINT")))?;
    ensure_contains(&error, &["review the configuration"])?;
    ensure!(fs::read_dir(&moved)?.next().is_none());
    network.node("Notary").start().await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: crashes a process at six failpoints"]
async fn archive_and_import_continue_after_crashes() -> Result<()> {
    let _machine = machine::shared();
    let nodes = ["Notary", "PartyA"].map(NodeSpec::single);
    let mut network = Network::launch(Engine::Sqlite, &nodes).await?;
    let directory = network.path().join("archives").display().to_string();
    fs::create_dir(&directory)?;
    let node = network.node("PartyA");
    let client = node.client().await?;
    for flow in ["cash.Issue", "cash.Exit"] {
        let cash = serde_json::json!({ "amount": "1", "currency": "GBP" });
        client.start_flow(flow, cash).await?.result(TIMEOUT).await?;
    }
    let output = block_in_place(|| node.run(&["archive", "--dry-run"]))?;
    ensure_contains(&output, &["Can be pruned: 0 ", "Kept: 2 "])?;

    let archive = ["archive", &crate::keep_no_history(), "--to", &directory];
    Box::pin(crash_during_job(node, &archive, ARCHIVE)).await?;
    ensure_contains(&block_in_place(|| node.run(&["archive"]))?, &["Pruned: 2 ", "Kept: 0 "])?;
    let job = block_in_place(|| node.run(&["archive", "--json"]))?;
    let job: serde_json::Value = serde_json::from_str(&job)?;
    ensure!(job["state"] == "archived" && job["pruned"] == 2 && job["kept"] == 0, "{job}");
    // The first run left a partial file, and only the last one pruned anything.
    let mut files = Vec::new();
    for entry in fs::read_dir(&directory)? {
        files.push(entry?.path().display().to_string());
    }
    files.sort();
    ensure!(files.len() == 4 && files[0].contains(".partial-"));
    let mut verify = crate::quorate("node");
    verify.args(["verify", "--archive", &files[3]]);
    ensure_contains(&run(&mut verify)?, &["2 transaction(s)", "PartyA"])?;
    let error = refusal(|| node.run(&["archive", "import", &files[2]]))?;
    ensure_contains(&error, &["has pruned nothing into"])?;

    Box::pin(crash_during_job(node, &["archive", "import", &files[3]], ARCHIVE_IMPORT)).await?;
    let archive = ["archive", &crate::keep_no_history(), "--to", &directory];
    ensure_contains(&block_in_place(|| node.run(&archive))?, &["Pruned: 2 ", "Kept: 0 "])?;
    network.finish().await
}

/// Submits an archive job, crashes the node at each failpoint of `writes`, and lets it finish the job.
async fn crash_during_job(node: &mut LocalNode, arguments: &[&str], writes: &[&str]) -> Result<()> {
    node.kill()?;
    let mut command = crate::quorate("node");
    command.arg("--base-directory").arg(&node.directory).args(arguments);
    let waiting = tokio::task::spawn_blocking(move || run(&mut command));
    for failpoint in failpoints(writes) {
        crash(node, &["node"], &failpoint).await?;
    }
    node.start().await?;
    waiting.await?.map(drop)
}
