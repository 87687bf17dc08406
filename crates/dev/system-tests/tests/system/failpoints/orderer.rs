//! Failpoints of the WAL and the block store.
//!
//! Each sweep crashes one orderer at one failpoint after another, under load. Most sweeps use a sole
//! consenter, because it cannot replace lost data with a copy from another orderer. In the lists of
//! failpoints, `name:n` means the n-th hit after the start of the process.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_devtools::local_orderers::genesis_block;
use quorate_fabric::BlockNumber;
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::volatile_disk::VolatileDisk;

use crate::cluster::support::{Load, Network, SETTINGS, check_ledgers};
use crate::command::{CommandOutput, quorate_command};
use crate::orderer_harness::client::{Submissions, SubmitOutcome, transaction_in};
use crate::orderer_harness::{CHANNEL, Orderer};

const CLIENTS: usize = 4;

/// The first WAL write of a sole consenter is its vote. Later writes contain blocks.
const WAL: &[&str] = &[
    "wal::before_append",
    "wal::before_append:12",
    "wal::after_append",
    "wal::after_append:12",
    "wal::after_sync",
    "wal::after_sync:12",
    "wal::before_create_segment",
    "wal::after_create_segment",
    "wal::after_write_start_record",
    "wal::after_sync_start_record",
    "wal::after_sync_creation",
    "wal::before_delete_segment",
    "wal::after_delete_segment",
    "wal::after_sync_deletion",
];

const SNAPSHOTS: &[&str] = &[
    "snapshot::before_create",
    "snapshot::after_create",
    "snapshot::after_write",
    "snapshot::after_sync",
    "snapshot::after_delete_oldest",
    "snapshot::after_sync_directory",
];

const BLOCKS: &[&str] = &[
    "blocks::before_append:3",
    "blocks::after_append:3",
    "blocks::after_index_entry:3",
    "blocks::before_sync",
    "blocks::after_sync",
    "blocks::after_watermark",
    "rollover::before_sync_index",
    "rollover::after_sync_index",
    "rollover::after_create_file",
    "rollover::after_sync_creation",
];

/// A crash that leaves a block that is not synced.
const UNSYNCED_BLOCK: &str = "blocks::after_index_entry:3";

/// Pairs of a first crash and a failpoint in the recovery from that crash.
const RECOVERY: &[(&str, &str)] = &[
    ("wal::after_append:8", "wal::before_repair_tail"),
    ("wal::after_append:8", "wal::after_truncate_tail"),
    ("wal::after_append:8", "wal::after_rewrite_tail"),
    ("wal::after_append:8", "wal::after_repair_tail"),
    ("wal::after_create_segment", "wal::before_delete_empty_segment"),
    ("wal::after_create_segment", "wal::after_delete_empty_segment"),
    ("snapshot::after_create", "snapshot::before_delete_incomplete"),
    ("snapshot::after_create", "snapshot::after_delete_incomplete"),
    (UNSYNCED_BLOCK, "recovery::before_truncate_tail"),
    (UNSYNCED_BLOCK, "recovery::after_truncate_tail"),
    (UNSYNCED_BLOCK, "recovery::before_rewrite_tail"),
    (UNSYNCED_BLOCK, "recovery::after_rewrite_tail"),
    (UNSYNCED_BLOCK, "recovery::after_truncate_index"),
    (UNSYNCED_BLOCK, "recovery::before_sync_index"),
    (UNSYNCED_BLOCK, "recovery::after_sync_index"),
];

const INDEX_REBUILD: &[&str] = &[
    "recovery::before_clear_index",
    "recovery::after_clear_index",
    "recovery::after_index_entry:2",
];

const PRUNE: &[&str] = &[
    "prune::before_write_base",
    "prune::after_write_base",
    "prune::after_delete_file",
    "prune::after_sync_deletion",
];

/// A join saves the join block, then the id of the Raft group, then the start of that group.
const JOIN: &[&str] = &[
    "marker::before_save",
    "marker::after_save",
    "marker::before_save:2",
    "marker::after_save:2",
    "marker::before_save:3",
    "marker::after_save:3",
    "marker::before_delete",
    "marker::after_delete",
    "ledger::before_create",
    "ledger::after_create",
];

/// A removal deletes the ledger, then the removal marker, then the id of the Raft group.
const REMOVAL: &[&str] = &[
    "marker::before_save",
    "marker::after_save",
    "ledger::before_delete",
    "ledger::after_delete",
    "marker::after_delete",
    "marker::after_delete:2",
];

/// A restore copies a pruned chain in the same way as a backup.
const COPY: &[&str] = &[
    "copy::before_write_base",
    "copy::after_write_base",
    "copy::before_create_file",
    "copy::before_extend_file",
    "copy::after_extend_file",
    "copy::before_extend_file:2",
    "copy::before_sync_directory",
    "copy::after_sync_directory",
];

/// A backup lists its channels as unfinished before the copy, and removes the list after it.
const BACKUP_START: &[&str] = &["backup::before_unfinished", "backup::after_unfinished"];
const BACKUP_END: &[&str] = &["backup::before_unfinished:2", "backup::after_unfinished:2"];

/// An export writes the snapshot and the WAL, deletes the id of the Raft group, and unlocks.
const EXPORT: &[&str] = &[
    "export::before_write",
    "export::after_write",
    "export::after_write:2",
    "marker::after_delete",
    "export::before_release",
    "export::after_unlock",
];

/// A takeover fills a new Raft group, saves its id, and moves the WAL and the snapshot aside.
const TAKEOVER: &[&str] = &[
    "wal::after_append",
    "marker::before_save",
    "takeover::before_move",
    "takeover::after_move",
    "takeover::after_move:2",
];

fn name(point: &str) -> &str {
    match point.rsplit_once(':') {
        Some((name, hit)) if hit.parse::<u32>().is_ok() => name,
        _ => point,
    }
}

#[test]
fn every_failpoint_has_a_scenario() {
    let lists = [WAL, SNAPSHOTS, BLOCKS, INDEX_REBUILD, PRUNE, JOIN, REMOVAL];
    let in_recovery = RECOVERY.iter().map(|(_, point)| *point);
    let lists = [&lists[..], &[COPY, BACKUP_START, BACKUP_END, EXPORT, TAKEOVER]].concat();
    let points = lists.concat().into_iter().chain(in_recovery);
    let mut covered: BTreeSet<String> = points.map(|point| name(point).to_owned()).collect();
    // This one changes a size and does not crash.
    covered.insert("small_files".to_owned());
    assert_eq!(covered, super::declared("crates/orderer"));
}

/// A network under load, whose first orderer is crashed repeatedly.
struct Sweep {
    network: Network,
    all: Vec<usize>,
    load: Load,
    /// The submissions of the loads that have been stopped.
    earlier: Submissions,
    /// The disk of the first orderer, if each crash also cuts its power.
    disk: Option<VolatileDisk>,
}

impl Sweep {
    async fn start(consenters: usize) -> Self {
        Self::start_with(consenters, false).await
    }

    async fn start_with(consenters: usize, cuts_power: bool) -> Self {
        let mut network = Network::create(consenters, consenters, &SETTINGS, |_| ()).await;
        let disk = cuts_power.then(|| VolatileDisk::mount_over(&network.orderers[0].data("")));
        let all = Vec::from_iter(0..consenters);
        for &number in &all {
            network.orderers[number].set_variable("TEST_SMALL_FILES", "1");
            network.run_and_join(number).await;
        }
        network.leader(&all).await;
        Self {
            load: Load::start(&network, &all, CLIENTS, 0),
            network,
            all,
            earlier: Submissions::new(),
            disk,
        }
    }

    fn victim(&self) -> &Orderer {
        &self.network.orderers[0]
    }

    fn chain_dir(&self, channel: &str) -> PathBuf {
        self.victim().data("ledger").join("chains").join(channel)
    }

    /// Restarts the orderer with the failpoint armed, and waits until it has crashed there.
    async fn crash(&mut self, point: &str) {
        self.crash_during(point, async |_| true).await;
    }

    /// Like [`Self::crash`], but repeats `request` until it succeeds. Returns whether it did.
    async fn crash_during(&mut self, point: &str, request: impl AsyncFn(&Orderer) -> bool) -> bool {
        println!("crashing at {point}");
        let victim = &mut self.network.orderers[0];
        if victim.is_running() {
            victim.kill();
        }
        victim.set_variable("TEST_FAILPOINT", point);
        self.network.spawn(0);
        let victim = &mut self.network.orderers[0];
        victim.environment.remove("TEST_FAILPOINT");
        let description = format!("the orderer reaches {point}");
        let mut succeeded = false;
        let exited = until(&description, async || {
            succeeded = succeeded || request(victim).await;
            victim.try_wait().unwrap()
        });
        self.load.at_high_rate(exited).await;
        victim.assert_logged(&format!("crashing at failpoint {}", name(point)));
        self.disk.iter().for_each(VolatileDisk::cut_power);
        succeeded
    }

    /// Starts the crashed orderer, and waits until it stores new blocks.
    async fn recover(&mut self) {
        self.network.run(0).await;
        self.load.wait_for_acks(CLIENTS).await;
        self.network.wait_for_sync(&self.all).await;
    }

    /// Checks the ledgers against all responses so far, and replaces the load with a new one.
    /// Returns the number of the oldest block.
    async fn check(&mut self) -> BlockNumber {
        self.load.wait_for_acks(1).await;
        // A load without clients, so that nothing is ordered during the check.
        let idle = Load::start(&self.network, &self.all, 0, 0);
        let stopped = std::mem::replace(&mut self.load, idle).stop().await;
        self.earlier.extend(stopped);
        let chain = check_ledgers(&self.network, &self.all, &self.earlier).await;
        // The seed is part of each envelope's name, which must be unique.
        let seed = self.earlier.len() as u64;
        self.load = Load::start(&self.network, &self.all, CLIENTS, seed);
        chain[0].number()
    }

    /// Checks the ledgers, and then the files of the crashed orderer.
    async fn finish(mut self) {
        self.check().await;
        self.network.orderers[0].kill();
        self.run(&["verify"]).assert_success(&["intact"]);
        // The network's directory cannot be deleted while it contains a mount point.
        self.disk = None;
    }

    /// Returns `quorate orderer` with `arguments` and the configuration of the crashed orderer.
    fn command(&self, arguments: &[&str]) -> Command {
        let directory = self.victim().directory();
        let mut command = quorate_command(directory, &["orderer"]);
        command.args(arguments).env("FABRIC_CFG_PATH", directory);
        command
    }

    fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.command(arguments).output().unwrap().into()
    }

    /// Runs a command until it crashes at `point`.
    fn interrupt(&self, arguments: &[&str], point: &str) {
        println!("crashing {arguments:?} at {point}");
        let mut command = self.command(arguments);
        let output = command.env("TEST_FAILPOINT", point).output().unwrap();
        let expected = format!("crashing at failpoint {}", name(point));
        assert_contains(&String::from_utf8_lossy(&output.stderr), &expected);
    }

    /// Waits until the orderer has ordered an envelope in `channel`.
    async fn order_in(&self, channel: &str) {
        let client = self.victim().client();
        until(&format!("{channel} orders"), async || {
            let envelope = transaction_in(channel, "probe", &self.network.admin);
            client.submit(envelope).await
        })
        .await;
    }
}

async fn crash_while_ordering(consenters: usize, points: &[&str]) {
    let mut sweep = Sweep::start(consenters).await;
    for point in points {
        sweep.crash(point).await;
        sweep.recover().await;
    }
    sweep.finish().await;
}

/// Appends an incomplete record to the newest file in `directory` whose name contains `kind`.
/// SIGKILL alone rarely interrupts a write. Returns the file and its previous content.
fn tear_tail(directory: &Path, kind: &str) -> (PathBuf, Vec<u8>) {
    let entries = fs::read_dir(directory).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let newest = directory.join(names.filter(|name| name.contains(kind)).max().unwrap());
    let content = fs::read(&newest).unwrap();
    let mut file = OpenOptions::new().append(true).open(&newest).unwrap();
    file.write_all(&[0xe8, 0x07, 1, 2, 3]).unwrap();
    (newest, content)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashes_in_append_and_rollover_lose_nothing() {
    crash_while_ordering(1, &["wal::after_append:8", "rollover::after_create_file"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn sole_consenter_survives_wal_crashes() {
    crash_while_ordering(1, WAL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn sole_consenter_survives_snapshot_and_block_crashes() {
    crash_while_ordering(1, &[SNAPSHOTS, BLOCKS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn cluster_member_survives_wal_crashes() {
    crash_while_ordering(3, WAL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn cluster_member_survives_snapshot_and_block_crashes() {
    crash_while_ordering(3, &[SNAPSHOTS, BLOCKS].concat()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer twice for each failpoint"]
async fn interrupted_recovery_is_repeated() {
    let mut sweep = Sweep::start(1).await;
    let wal = sweep.victim().data("wal").join("_log");
    let chain = sweep.chain_dir(CHANNEL);
    for (first, second) in RECOVERY {
        sweep.crash(first).await;
        let (segment, complete) = tear_tail(&wal, ".segment");
        tear_tail(&chain, "blockfile_");
        sweep.crash(second).await;
        // No client has seen the last batch, so the ledger would not show its loss. The recovery
        // cannot know that, and must keep every complete batch.
        if first.starts_with("wal::after_append") {
            let is_kept = fs::read(segment).unwrap().starts_with(&complete);
            assert!(is_kept, "{second}: the WAL has lost a complete batch");
        }
        sweep.recover().await;
    }
    for point in INDEX_REBUILD {
        sweep.network.orderers[0].kill();
        fs::remove_file(chain.join("index.quorate")).unwrap();
        sweep.crash(point).await;
        sweep.recover().await;
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn interrupted_prune_keeps_later_blocks() {
    let mut sweep = Sweep::start(1).await;
    for point in PRUNE {
        // Fill several block files.
        sweep.load.wait_for_acks(60).await;
        let below = BlockNumber(sweep.victim().height().await);
        let before = sweep.check().await;
        // The envelopes so far may be pruned. All later ones must remain.
        for (_, outcome) in &mut sweep.earlier {
            *outcome = SubmitOutcome::Unknown;
        }
        let prune = async |orderer: &Orderer| {
            let admin = orderer.participation();
            admin.prune(CHANNEL, below).await.is_ok()
        };
        sweep.crash_during(point, prune).await;
        sweep.recover().await;
        let after = sweep.check().await;
        assert!(after <= below, "{point}: the chain starts at {after}");
        assert_eq!(after == before, *point == PRUNE[0], "{point}");
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn interrupted_join_completes_or_can_be_repeated() {
    let mut sweep = Sweep::start(1).await;
    for (number, point) in JOIN.iter().enumerate() {
        let channel = format!("joined{number}");
        let genesis = genesis_block(sweep.network.path(), &channel).unwrap();
        let join = async |orderer: &Orderer| orderer.participation().join(&genesis).await.is_ok();
        let acknowledged = sweep.crash_during(point, join).await;
        sweep.recover().await;
        if sweep.victim().participation().info(&channel).await.is_err() {
            assert!(!acknowledged, "{point}: an acknowledged join was lost");
            sweep.victim().join(&genesis).await;
        }
        sweep.order_in(&channel).await;
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn interrupted_removal_deletes_all_or_nothing() {
    let mut sweep = Sweep::start(1).await;
    for (number, point) in REMOVAL.iter().enumerate() {
        let channel = format!("removed{number}");
        let genesis = genesis_block(sweep.network.path(), &channel).unwrap();
        sweep.victim().join(&genesis).await;
        sweep.order_in(&channel).await;
        let remove =
            async |orderer: &Orderer| orderer.participation().remove(&channel).await.is_ok();
        let acknowledged = sweep.crash_during(point, remove).await;
        sweep.recover().await;
        let victim = sweep.victim();
        if *point == REMOVAL[0] {
            assert!(!acknowledged, "acknowledged before the marker was saved");
            victim.wait_for_height(&channel, 2).await;
        } else {
            assert!(!sweep.chain_dir(&channel).exists(), "{point}");
            // The old Raft log must not bring blocks back.
            victim.join(&genesis).await;
            sweep.network.leader_in(&channel, &[0]).await;
            assert_eq!(victim.height_in(&channel).await, 1, "{point}");
        }
        sweep.order_in(&channel).await;
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn interrupted_backup_is_rejected_and_copies_can_be_repeated() {
    let mut sweep = Sweep::start(1).await;
    sweep.load.wait_for_acks(60).await;
    let below = BlockNumber(sweep.victim().height().await);
    sweep.check().await;
    for (_, outcome) in &mut sweep.earlier {
        *outcome = SubmitOutcome::Unknown;
    }
    let admin = sweep.victim().participation();
    admin.prune(CHANNEL, below).await.unwrap();
    sweep.load.wait_for_acks(60).await;
    sweep.network.orderers[0].kill();

    let backups = tempfile::tempdir().unwrap();
    let mut path = String::new();
    for (number, point) in [BACKUP_START, COPY, BACKUP_END].concat().iter().enumerate() {
        path = format!("{}/{number}", backups.path().display());
        let backup = ["backup", "--to", &path];
        sweep.interrupt(&backup, point);
        let verified = sweep.run(&["verify", "--ledger", &path]);
        assert_eq!(verified.code == 0, *point == BACKUP_END[1], "{point}");
        if ![BACKUP_START[0], BACKUP_END[1]].contains(point) {
            let restored = sweep.run(&["restore", "--from", &path, "--offline"]);
            restored.assert_failure(&["did not finish"]);
        }
        sweep.run(&backup).assert_success(&[]);
        let verified = sweep.run(&["verify", "--ledger", &path]);
        verified.assert_success(&["intact"]);
    }

    // The WAL remains, and needs every block that the ledger had.
    let restore = ["restore", "--from", &path, "--offline"];
    for point in COPY {
        fs::remove_dir_all(sweep.chain_dir(CHANNEL)).unwrap();
        sweep.interrupt(&restore, point);
        sweep.run(&restore).assert_success(&["are in the ledger"]);
        sweep.recover().await;
        sweep.network.orderers[0].kill();
        sweep.run(&["backup", "--to", &path]).assert_success(&[]);
    }
    // An interrupted write leaves a part of a block, which must not spoil the earlier ones.
    tear_tail(&Path::new(&path).join("chains").join(CHANNEL), "blockfile_");
    fs::remove_dir_all(sweep.chain_dir(CHANNEL)).unwrap();
    sweep.run(&restore).assert_success(&["are in the ledger"]);
    sweep.recover().await;
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: crashes an orderer once for each failpoint"]
async fn interrupted_export_and_takeover_lose_nothing() {
    let mut sweep = Sweep::start(1).await;
    // Enough for a snapshot.
    sweep.load.wait_for_acks(200).await;
    let export = ["export", "--to", "fabric"];
    let index = sweep.victim().data("ledger").join("index");
    for (point, is_repeated) in EXPORT.iter().flat_map(|point| [(point, false), (point, true)]) {
        sweep.network.orderers[0].kill();
        sweep.interrupt(&export, point);
        if is_repeated {
            sweep.run(&export).assert_success(&["Raft term"]);
        }
        let fabric_can_start = fs::read_dir(&index).unwrap().count() == 0;
        assert_eq!(fabric_can_start, is_repeated, "{point}");
        sweep.recover().await;
    }
    for point in TAKEOVER {
        sweep.network.orderers[0].kill();
        sweep.run(&export).assert_success(&["Raft term"]);
        sweep.crash(point).await;
        sweep.recover().await;
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs permission to mount"]
async fn sole_consenter_survives_power_failures() {
    let mut sweep = Sweep::start_with(1, true).await;
    for point in [WAL, SNAPSHOTS, BLOCKS].concat() {
        sweep.crash(point).await;
        sweep.recover().await;
    }
    sweep.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs permission to mount"]
async fn backup_survives_a_power_failure() {
    let mut sweep = Sweep::start(1).await;
    sweep.load.wait_for_acks(60).await;
    sweep.network.orderers[0].kill();
    let disk = VolatileDisk::mount();
    let backup = disk.path().join("backup").display().to_string();
    sweep.run(&["backup", "--to", &backup]).assert_success(&[]);
    disk.assert_durable();
}
