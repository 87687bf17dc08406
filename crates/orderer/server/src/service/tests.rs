//! Takeover, export and preflight on the directories of a real Fabric orderer.

#![allow(clippy::unwrap_used)]

use std::fs::{self, File};
use std::path::Path;

use quorate_consensus::MemberState;
use quorate_fabric::BlockNumber;
use quorate_runtime::Metrics;
use quorate_testkit::{assert_contains, directory};
use tempfile::TempDir;

use super::storage::open_storage;
use super::*;
use crate::restore;

const CHANNEL: &str = "fixture1";
const SEGMENT: &str = "wal/fixture1/0000000000000000-0000000000000000.wal";
/// Fabric v3.1.5 continued on an export of what v2.5.16 had left.
const FIRST: &str = "storage/v2.5.16";
const SECOND: &str = "storage/v3.1.5";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../fixtures/fabric").join(name)
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match fs::read(&path) {
            Ok(bytes) => files.extend([(path, bytes)]),
            Err(_) => files.extend(contents(&path)),
        }
    }
    files
}

struct Installation {
    dir: TempDir,
    options: Options,
}

impl Installation {
    /// Orderer 0 is the channel's only consenter.
    fn of_orderer(number: usize) -> Self {
        let dir = TempDir::new().unwrap();
        let keys = fixture("crypto/ordererOrganizations/orderer.test/orderers");
        let keys = keys.join(format!("orderer{number}.orderer.test"));
        std::os::unix::fs::symlink(keys, dir.path().join("keys")).unwrap();
        let text = "
General:
  LocalMSPDir: keys/msp
  LocalMSPID: OrdererOrgMSP
  TLS: {Enabled: true, Certificate: keys/tls/server.crt, PrivateKey: keys/tls/server.key}
FileLedger: {Location: ledger}
Consensus: {WALDir: wal, SnapDir: snap}";
        let options = config::parse(text, dir.path(), &BTreeMap::new()).unwrap().options;
        let installation = Self { dir, options };
        installation.run_fabric(FIRST);
        installation
    }

    /// Writes the files of a recorded run of Fabric's orderer.
    fn run_fabric(&self, recording: &str) {
        for (path, bytes) in contents(&fixture(recording)) {
            self.write(path.strip_prefix(fixture(recording)).unwrap(), &bytes);
        }
        self.write("ledger/index/CURRENT", b"MANIFEST-000000\n");
        self.write("ledger/index/LOCK", b"");
    }

    fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: impl AsRef<Path>, bytes: &[u8]) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }

    fn open(&self) -> Result<Storage, OrdererError> {
        let metrics = OrdererMetrics::new(&Metrics::new(), false);
        open_storage(&self.options, &metrics, Clock::system(), &Entropy::system())
    }

    /// Returns the state with which Quorate starts, or `None` if it must recover first.
    fn own_state(&self) -> Option<MemberState> {
        let storage = self.open().unwrap();
        let incarnation = storage.incarnations.read(CHANNEL).unwrap().unwrap();
        assert!(incarnation.has_started());
        let group = storage.log.recover(incarnation.group()).unwrap()?;
        storage.log.export(&group).unwrap()
    }

    fn fabric_state(&self) -> Option<MemberState> {
        self.options.consensus.fabric_files().read(CHANNEL).unwrap()
    }

    fn export(&self) -> Result<Option<Vec<ExportedChannel>>, ExportError> {
        export(&self.options, &Clock::system(), &Entropy::system(), &mut |_, _| {})
    }

    #[tokio::main(flavor = "current_thread")]
    async fn problems(&self) -> String {
        preflight(&self.options, &Clock::system(), &mut |_, _, _| {}).await.problems.join("\n")
    }
}

#[test]
fn takeover_imports_the_state_and_keeps_every_file() {
    let site = Installation::of_orderer(0);
    let before = contents(site.dir.path());
    let state = site.fabric_state().unwrap();
    assert_eq!((state.hard_state.term, state.hard_state.vote), (2, 1));
    assert!(state.snapshot.is_some() && !state.entries.is_empty());
    for _ in 0..2 {
        assert_eq!(site.own_state().as_ref(), Some(&state));
    }
    assert_eq!(site.fabric_state(), None);
    let after = contents(site.dir.path());
    for (path, bytes) in before {
        assert!(after.values().any(|kept| *kept == bytes), "{path:?}");
    }
}

#[test]
fn takeover_with_a_wrong_directory_can_be_repeated() {
    let name = "wal/fixture1";
    let site = Installation::of_orderer(0);
    let state = site.fabric_state();
    fs::rename(site.path(name), site.path("elsewhere")).unwrap();
    assert_contains(&error_chain(&site.open().err().unwrap()), name);
    fs::rename(site.path("elsewhere"), site.path(name)).unwrap();
    assert_eq!(site.own_state(), state);
}

#[test]
fn empty_directory_confirms_that_the_state_is_lost() {
    let name = "wal/fixture1";
    let site = Installation::of_orderer(0);
    fs::remove_dir_all(site.path(name)).unwrap();
    fs::create_dir(site.path(name)).unwrap();
    assert_eq!(site.own_state(), None);
}

#[test]
fn export_writes_what_fabric_continued_from() {
    let site = Installation::of_orderer(0);
    let snapshots = contents(&site.path("snap/fixture1"));
    let state = site.own_state();
    assert_eq!(site.export().unwrap().unwrap().len(), 1);
    assert_eq!(site.fabric_state(), state);
    let continued = fs::read(fixture(SECOND).join(SEGMENT)).unwrap();
    assert!(continued.starts_with(&fs::read(site.path(SEGMENT)).unwrap()));
    assert!(contents(&site.path("snap/fixture1")) == snapshots);
    assert!(contents(&site.path("ledger/index")).is_empty());
    assert_eq!(site.export().unwrap(), None);

    site.run_fabric(SECOND);
    assert_eq!(site.export().unwrap(), None);
    let later = site.fabric_state();
    assert_ne!(later, state);
    assert_eq!(site.own_state(), later);
}

#[test]
fn fabric_run_without_export_invalidates_the_state() {
    let site = Installation::of_orderer(0);
    let state = site.own_state();
    site.run_fabric(FIRST);
    assert_eq!(site.own_state(), state, "Fabric has sent nothing new");
    site.run_fabric(SECOND);
    assert_eq!(site.own_state(), None);
}

#[test]
fn outdated_wal_is_neither_imported_nor_exported() {
    let site = Installation::of_orderer(0);
    site.run_fabric(SECOND);
    site.write(SEGMENT, &fs::read(fixture(FIRST).join(SEGMENT)).unwrap());
    assert_contains(&site.problems(), "older than its ledger");
    assert_eq!(site.own_state(), None);
    assert!(matches!(site.export(), Err(ExportError::StateLost(_))));

    let store = site.open().unwrap().ledgers.get(CHANNEL).unwrap().unwrap();
    restore::reset_raft_group(&site.path("ledger"), CHANNEL, store.height(), &Entropy::system())
        .unwrap();
    site.export().unwrap();
    let snapshot = site.fabric_state().unwrap().snapshot.unwrap();
    assert_eq!(snapshot.data, store.newest().unwrap().encoded());
    assert_eq!(site.problems(), "");
}

#[test]
fn old_wal_of_a_removed_consenter_is_not_lost_state() {
    let site = Installation::of_orderer(1);
    site.run_fabric(SECOND);
    site.write(SEGMENT, &fs::read(fixture(FIRST).join(SEGMENT)).unwrap());
    assert_eq!(site.problems(), "");
    let storage = site.open().unwrap();
    assert!(storage.incarnations.read(CHANNEL).unwrap().is_none());
    assert_eq!(site.fabric_state(), None);
}

#[test]
fn restore_keeps_the_state_in_fabrics_wal() {
    let site = Installation::of_orderer(0);
    let state = site.fabric_state();
    let backup = fixture(FIRST).join("ledger");
    restore::restore(&backup, &site.options, CHANNEL, &Entropy::system(), &mut |_, _| {}).unwrap();
    assert_eq!(site.own_state(), state);
}

#[test]
fn follower_and_pending_operations_are_exported() {
    let site = Installation::of_orderer(1);
    site.write(SEGMENT, b"a follower does not need its damaged WAL");
    assert_eq!(site.own_state(), None);
    site.write("ledger/pendingops/join/joined.join", b"block");
    site.write("ledger/pendingops/remove/removed.remove", b"");
    directory::copy(&site.path("ledger/chains/fixture1"), &site.path("ledger/chains/removed"))
        .unwrap();
    for name in ["joined", "empty"] {
        site.write(format!("ledger/chains/{name}/blockfile_000000"), b"");
    }
    let exported = site.export().unwrap().unwrap();
    assert!(exported.iter().all(|channel| channel.raft.is_none()));
    let channels = quorate_blockstore::backup::list_channels(&site.path("ledger"));
    assert_eq!(channels.unwrap(), [CHANNEL, "joined"]);
}

#[test]
fn pruned_ledger_prevents_the_export() {
    let site = Installation::of_orderer(0);
    drop(site.open().unwrap());
    let ledgers = Ledgers::open_with_file_size(&site.path("ledger"), 1).unwrap();
    let [source, store] = [CHANNEL, "pruned"].map(|name| ledgers.get_or_create(name).unwrap());
    for number in (0..3).map(BlockNumber) {
        store.append(&source.read(number).unwrap().unwrap()).unwrap();
    }
    store.prune(store.sync().unwrap()).unwrap();
    drop(ledgers);
    assert!(matches!(site.export(), Err(ExportError::Pruned { .. })));
    assert_eq!(site.fabric_state(), None);
}

#[test]
fn running_orderers_exclude_each_other() {
    let site = Installation::of_orderer(0);
    let lock = File::open(site.path("ledger/index/LOCK")).unwrap();
    lock.try_lock().unwrap();
    let before = contents(site.dir.path());
    assert_contains(&error_chain(&site.open().err().unwrap()), "Fabric's orderer");
    assert_contains(&error_chain(&site.export().unwrap_err()), "in use");
    assert_eq!(site.problems(), "");
    assert!(contents(site.dir.path()) == before);
    lock.unlock().unwrap();
    let _storage = site.open().unwrap();
    assert!(lock.try_lock().is_err());
}

#[test]
fn preflight_lists_all_problems() {
    let mut site = Installation::of_orderer(0);
    site.options.general.local_msp_dir = site.path("missing");
    site.options.consensus.wal_dir = site.path("missing");
    site.write("ledger/pendingops/join/joined.join", b"");
    site.write("ledger/chains/damaged/blockfile_000000", b"\x02ab");
    let problems = site.problems();
    for expected in ["LocalMSPDir", "has no WAL", "channel joined", "channel damaged: block 0"] {
        assert_contains(&problems, expected);
    }
}

#[test]
fn settings_that_fabric_reads_differently_are_listed() {
    let conflicts = |text| {
        let loaded = config::parse(text, Path::new("/etc"), &BTreeMap::new());
        loaded.unwrap().fabric_conflicts.join("\n")
    };
    assert_eq!(conflicts("Consensus: {WALDir: /wal, snapdir: /snap}"), "");
    let listed = conflicts("{quorate: {Ack: committed}, Consensus: {WALDir: wal}}");
    for expected in ["Quorate section", "WALDir", "SnapDir"] {
        assert_contains(&listed, expected);
    }
}

#[test]
fn wal_without_a_ledger_is_moved_only_in_a_takeover() {
    let mut site = Installation::of_orderer(0);
    site.options.file_ledger.location = site.path("wrong");
    site.open().unwrap();
    assert!(site.path(SEGMENT).exists());
    site.write("wrong/index/CURRENT", b"");
    site.open().unwrap();
    assert!(!site.path(SEGMENT).exists());
}

#[test]
fn variable_applies_to_a_key_without_a_value() {
    let variables = BTreeMap::from(
        ["WALDIR", "SNAPDIR"].map(|key| (format!("ORDERER_CONSENSUS_{key}"), format!("/{key}"))),
    );
    let loaded = config::parse("Consensus:\n  WALDir:\n", Path::new("/etc"), &variables).unwrap();
    assert_eq!(loaded.fabric_conflicts.len(), 1);
    assert_contains(&loaded.fabric_conflicts[0], "Consensus.SnapDir");
}

#[test]
fn takeover_with_another_tls_key_records_the_raft_id() {
    let site = Installation::of_orderer(1);
    let incarnation = site.open().unwrap().incarnations.read(CHANNEL).unwrap().unwrap();
    assert_eq!(incarnation.raft_ids(), [quorate_consensus::RaftId(1)]);
}
