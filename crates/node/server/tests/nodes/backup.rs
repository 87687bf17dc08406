//! Tests backing up a node and restoring it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use quorate_identity::SecureHash;
use quorate_node_admin::backup::{Backup, BackupError, RestoreOptions, RestoreReport, back_up};
use quorate_node_admin::recovery::{RecoveryOptions, recover_node};
use quorate_runtime::Clock;
use quorate_runtime::tasks::error_chain;
use quorate_testkit::directory;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::ledger_recovery::{recover, rows};
use crate::world::*;

pub(crate) const OVERWRITE: RestoreOptions =
    RestoreOptions { overwrite: true, shared_database: false };

pub(crate) async fn backup_of(world: &TestNetwork, organisation: &str) -> PathBuf {
    let configuration = load_configuration(&world.directory(organisation));
    let to = world.directory("backup");
    let clock = Clock::system();
    let backing_up = back_up(&configuration, &to, "1.2.3", &clock, &|_, _, _| {});
    backing_up.await.unwrap();
    to
}

pub(crate) async fn restore(
    from: &Path,
    base: &Path,
    options: RestoreOptions,
) -> Result<RestoreReport, BackupError> {
    let backup = Backup::verify(from, &|_, _, _| {})?;
    let staged = backup.stage_configuration(base, &base.join("node.conf"))?;
    let configuration = load_configuration(base);
    let restoring = backup.restore(staged, &configuration, &[], options, &|_, _, _| {});
    restoring.await
}

async fn assert_refused(from: &Path, base: &Path, options: RestoreOptions, reason: &str) {
    let error = error_chain(&restore(from, base, options).await.unwrap_err());
    assert!(error.contains(reason), "{reason}: {error}");
}

/// Lists the files below `directory`, and asserts that only the owner can access them.
fn private_files(directory: &Path) -> Vec<PathBuf> {
    let Ok(metadata) = fs::metadata(directory) else {
        return Vec::new();
    };
    assert_eq!(metadata.permissions().mode() & 0o077, 0, "{directory:?}");
    match fs::read_dir(directory) {
        Ok(entries) => Vec::from_iter(entries.flat_map(|e| private_files(&e.unwrap().path()))),
        Err(_) => vec![directory.to_owned()],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn running_node_is_backed_up_and_restored_on_a_new_host() {
    let spec = node_spec("PartyA").with("include \"extra/logging.conf\"");
    let world = TestNetwork::new(vec![spec, node_spec("Notary").notary()]).await;
    let base = world.directory("PartyA");
    fs::create_dir(base.join("extra")).unwrap();
    fs::write(base.join("extra/logging.conf"), "logging.json = true").unwrap();
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    let client = a.client().await;
    let kept = issue(&client, "1").await;
    let backup = backup_of(&world, "PartyA").await;
    let lost = issue(&client, "2").await;
    let files = private_files(&backup);
    assert!(!format!("{files:?}").contains("high-water"), "{files:?}");

    assert_refused(&backup, &base, OVERWRITE, "is using the database").await;
    stop_all([a, notary]).await;
    assert_refused(&backup, &base, RestoreOptions::default(), "--overwrite").await;
    let notary = world.directory("Notary");
    assert_refused(&backup, &notary, OVERWRITE, "the backup belongs to").await;

    let new_host = world.directory("new");
    let report = restore(&backup, &new_host, RestoreOptions::default()).await;
    let report = report.unwrap();
    assert!(report.recovery_command.starts_with("quorate node recover"));
    assert_eq!(report.skipped_files, Vec::<PathBuf>::new());
    // The backup also has a manifest and a dump.
    assert_eq!(report.restored_files, files.len() - 2);
    assert!(private_files(&new_host).len() > report.restored_files);
    assert!(load_configuration(&new_host).logging.json);

    // A restore in place keeps the newer files.
    fs::write(base.join("extra/logging.conf"), "").unwrap();
    let report = restore(&backup, &base, OVERWRITE).await.unwrap();
    let older = backup.join("configuration/extra/logging.conf");
    assert_eq!(report.restored_files, 0);
    assert_eq!(report.skipped_files, [older]);
    for directory in [new_host, base] {
        let store = connect_store(&directory).await;
        let found = store.transactions(&[kept, lost]).await.unwrap();
        assert_eq!(Vec::from_iter(found.into_keys()), [kept]);
        let reason = store.quarantine_status().await.unwrap().unwrap();
        assert!(reason.contains("restored from the backup"), "{reason}");
        store.close().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `running_node_is_backed_up_and_restored_on_a_new_host`"]
async fn backup_made_during_a_recovery_is_reset_again() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let node = world.node_options("PartyA");
    let options = RecoveryOptions::default();
    let tasks = node.tasks.clone();
    let fetching = Notify::new();
    let on_progress = |_: &str, _, _| fetching.notify_one();
    tokio::select! {
        result = recover_node(node, &options, &on_progress) => panic!("{result:?}"),
        () = fetching.notified() => {}
    }
    tasks.stop(TIMEOUT).await;
    let backup = backup_of(&world, "PartyA").await;
    recover(&world, "PartyA", options.clone()).await;
    let sql = "SELECT incarnation FROM database_state";
    let before = rows(&world, "PartyA", sql).await;

    let base = world.directory("PartyA");
    restore(&backup, &base, OVERWRITE).await.unwrap();
    recover(&world, "PartyA", options).await;
    assert_ne!(rows(&world, "PartyA", sql).await, before);
}

/// Adds a file to a backup or replaces one, with a matching entry in the manifest.
fn forge(backup: &Path, name: &str, content: &str) {
    let file = backup.join(name);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, content).unwrap();
    let path = backup.join("manifest.json");
    let mut manifest: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    let files = manifest["files"].as_array_mut().unwrap();
    files.retain(|entry| entry["name"] != name);
    let hash = SecureHash::sha256(content.as_bytes());
    files.push(json!({ "name": name, "size": content.len(), "sha256": hash }));
    fs::write(path, manifest.to_string()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_or_forged_backup_writes_no_file() {
    let world = TestNetwork::new(vec![node_spec("Notary").notary()]).await;
    world.start("Notary").await.stop().await;
    let original = backup_of(&world, "Notary").await;
    let conf = "configuration/node.conf";
    let outside = world.directory("outside");
    let settings = fs::read_to_string(original.join(conf)).unwrap();
    let elsewhere = format!("{settings}\ncertificatesDirectory = {outside:?}");
    type Attack<'a> = &'a dyn Fn(&Path);
    let attacks: [(Attack<'_>, &str); 6] = [
        (&|at| fs::write(at.join("database"), "x").unwrap(), "checksum"),
        (&|at| forge(at, "network/../../escaped", "x"), "unsafe"),
        (&|at| forge(at, "configuration/.profile", "x"), "unsafe"),
        (&|at| forge(at, "configuration/unused", "x"), "review"),
        (&|at| forge(at, conf, &elsewhere), "review"),
        (
            &|at| {
                fs::remove_file(at.join(conf)).unwrap();
                std::os::unix::fs::symlink(original.join(conf), at.join(conf)).unwrap();
            },
            "not a regular file",
        ),
    ];
    let new_host = world.directory("new");
    for (number, (attack, reason)) in attacks.into_iter().enumerate() {
        let backup = world.directory(&format!("backup{number}"));
        directory::copy(&original, &backup).unwrap();
        attack(&backup);
        assert_refused(&backup, &new_host, OVERWRITE, reason).await;
        assert_eq!(private_files(&new_host), Vec::<PathBuf>::new(), "{number}");
        assert!(!outside.exists());
    }

    forge(&original, "network/planted", "x");
    let report = restore(&original, &new_host, OVERWRITE).await.unwrap();
    assert!(!new_host.join("planted").exists());
    let command = report.recovery_command;
    assert!(command.starts_with("quorate notary recover"), "{command}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_database_is_restored_only_on_request() {
    let server = tokio::task::spawn_blocking(quorate_testkit::postgres::Postgres::shared);
    let server = server.await.unwrap().unwrap();
    let [live, replacement] = ["live", "replacement"].map(|label| {
        let database = format!("backup_{label}_{}", std::process::id());
        server.create_database(&database).unwrap()
    });
    let service = name("Service");
    let notary = format!(
        r#"notary {{ validating = false, serviceLegalName = "{service}"
             jpa.dataSourceProperties.dataSource.url = "{live}" }}"#
    );
    let world = TestNetwork::new(vec![node_spec("Worker").with(&notary)]).await;
    world.start("Worker").await.stop().await;
    let backup = backup_of(&world, "Worker").await;
    let shared_quarantine = async |base: &Path| {
        let shared = load_configuration(base).notary.unwrap().shared_database;
        let store = quorate_storage::Store::connect(shared.unwrap().store_options(), Vec::new());
        store.await.unwrap().quarantine_status().await.unwrap()
    };

    let base = world.directory("Worker");
    let report = restore(&backup, &base, OVERWRITE).await.unwrap();
    assert!(report.recovery_command.starts_with("quorate node recover"));
    assert_eq!(shared_quarantine(&base).await, None);

    let moved = world.copy("Worker", "moved", |text| text.replace(&live, &replacement));
    let options = RestoreOptions { overwrite: false, shared_database: true };
    let command = restore(&backup, &moved, options).await.unwrap().recovery_command;
    assert!(command.starts_with("quorate notary recover"), "{command}");
    assert!(shared_quarantine(&moved).await.is_some());
}
