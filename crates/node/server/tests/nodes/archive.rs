//! Tests that archiving loses nothing that the node, its peers or the notary need.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_cash::cash::move_command;
use quorate_flow::standard::dependencies_of;
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::{KeyPair, Party, SecureHash};
use quorate_ledger::{
    AttachmentId, ContractRef, SignedTransaction, StateRef, Timestamp, TransactionBuilder,
    TransactionState,
};
use quorate_node_admin::recovery::RecoveryOptions;
use quorate_node_archive::{ArchiveError, Job, JobState, Task};
use quorate_rpc::api::VaultCursor;
use quorate_rpc::{ClientError, ErrorCode, TrackFrom};
use quorate_storage::{ArchiveFile, Store, UnitOfWork};
use quorate_testkit::poll::until;
use quorate_testkit::{assert_contains, hostile};
use serde_json::json;

use crate::ledger_recovery::{
    back_up, delete_database, edit_database, except_lost_deposits, lose_deposits, put_back,
    recover, rows, wait_until_delivered, wait_until_idle,
};
use crate::notary_recovery::{self, commit};
use crate::verification::{FLIP_SIGNATURE, assert_consistent, verify};
use crate::world::*;

async fn wait_for_job(store: &Store) -> Job {
    let load = async || Job::load(store).await.unwrap().unwrap();
    until("the job has finished", async || load().await.is_finished()).await;
    load().await
}

/// Lets a running node perform `task`, and returns the result and the new files.
pub(crate) async fn perform(
    world: &TestNetwork,
    node: &str,
    task: Task,
) -> (JobState, Vec<ArchiveFile>) {
    let store = connect_store(&world.directory(node)).await;
    Job::submit(&store, task).await.unwrap();
    let job = wait_for_job(&store).await;
    let files = job.files(&store).await.unwrap();
    store.close().await;
    (job.state, files)
}

fn everything_into(directory: PathBuf) -> Task {
    Task::Archive { directory, cutoff: Timestamp::MAX }
}

/// Archives all of a running node's unneeded history into its base directory.
pub(crate) async fn archive(world: &TestNetwork, node: &str) -> Vec<ArchiveFile> {
    let (state, files) = perform(world, node, everything_into(world.directory(node))).await;
    assert!(matches!(state, JobState::Archived { .. }), "{state:?}");
    files
}

fn pruned(files: &[ArchiveFile]) -> u64 {
    files.iter().map(|file| file.pruned).sum()
}

/// Returns the number of restored transactions, or the error.
pub(crate) async fn import(
    world: &TestNetwork,
    node: &str,
    files: &[ArchiveFile],
) -> Result<u64, String> {
    let files = files.iter().map(|file| PathBuf::from(&file.path)).collect();
    match perform(world, node, Task::Import { files }).await.0 {
        JobState::Imported { transactions, .. } => Ok(transactions),
        other => Err(format!("{other:?}")),
    }
}

/// Returns all rows of PartyA that archiving changes, except for the list of archives.
async fn ledger(world: &TestNetwork) -> Vec<BTreeSet<String>> {
    let mut tables = Vec::new();
    for sql in [
        "SELECT tx_id, bytes, status, visibility, recorded_at FROM transactions",
        "SELECT * FROM vault_states WHERE state IS NOT NULL",
        "SELECT * FROM cash_states",
        "SELECT a.id, a.uploader, a.stored_at, a.size, a.proof, p.starts_at, LENGTH(p.bytes)
         FROM attachment_pieces p LEFT JOIN attachments a ON a.content_id = p.content_id",
        "SELECT * FROM archived_transactions",
    ] {
        tables.push(BTreeSet::from_iter(rows(world, "PartyA", sql).await));
    }
    tables
}

async fn network(mut specs: Vec<NodeSpec>, on_postgres: bool) -> TestNetwork {
    if on_postgres {
        specs[0] = node_spec("PartyA").on_postgres();
    }
    TestNetwork::new(specs).await
}

/// PartyA archives a payment whose coin PartyB still holds.
async fn archived_payment_is_recovered_and_received_again(on_postgres: bool) {
    let world = network(two_parties_and_notary(), on_postgres).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let issued = issue(&client_a, "100").await;
    pay(&client_a, "100", "PartyB").await.unwrap();
    issue(&client_a, "7").await;
    wait_until_idle([&client_a, &client_b]).await;
    b.stop().await;

    let before = ledger(&world).await;
    let files = archive(&world, "PartyA").await;
    assert_eq!(pruned(&files), 2);
    let counts = Vec::from_iter(ledger(&world).await.iter().map(BTreeSet::len));
    assert_eq!(counts, [1, 1, 1, 0, 2]);
    assert_eq!(archive(&world, "PartyA").await, []);

    // PartyB lacks nothing while it has the payment, and learns what it lacks afterwards.
    let mut options = RecoveryOptions { dry_run: true, ..RecoveryOptions::default() };
    assert!(recover(&world, "PartyB", options.clone()).await.is_complete());
    delete_database(&world, "PartyB");
    lose_deposits(&world, "PartyB").await;
    let report = recover(&world, "PartyB", RecoveryOptions::default()).await;
    let report = except_lost_deposits(report);
    let archived: u64 = report.members.iter().map(|member| member.archived).sum();
    assert!(archived == 1 && !report.is_complete(), "{report:?}");

    // Only PartyA's tombstone still proves the spend.
    let report = notary_recovery::recover(&world, "Notary", true).await;
    let proven: u64 = report.members.iter().map(|it| it.transactions).sum();
    assert_eq!(proven, 1, "{report}");

    let b = world.start("PartyB").await;
    assert_contains(
        &import(&world, "PartyB", &files).await.unwrap_err(),
        "has pruned nothing into",
    );
    b.stop().await;
    assert_eq!(import(&world, "PartyA", &files).await.unwrap(), 2);
    assert_eq!(ledger(&world).await, before);
    options.dry_run = false;
    options.fetch_only = true;
    let report = recover(&world, "PartyB", options.clone()).await;
    let report = except_lost_deposits(report);
    assert!(report.is_complete(), "{report:?}");

    // PartyA's own recovery does not fetch what it has archived.
    assert_eq!(pruned(&archive(&world, "PartyA").await), 2);
    a.stop().await;
    let b = world.start("PartyB").await;
    let report = recover(&world, "PartyA", options).await;
    assert!(report.is_complete(), "{report:?}");
    assert!(report.members.iter().all(|member| member.recovered == 0));
    assert_eq!(report.deposits.recovered, 0);

    // The archived history arrives by itself, and then as a backchain.
    let a = world.start("PartyA").await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    wait_until_delivered(&client_b).await;
    let replay = json!({ "tx": issued, "peer": name("PartyA") });
    run_ok(&client_b, "test.Report", replay).await;
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!(balance(&client_a).await, 700);
    pay(&client_b, "40", "PartyA").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    assert_eq!(balance(&client_a).await, 4_700);
    pay(&client_a, "47", "PartyB").await.unwrap();
    stop_all([a, b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn archived_payment_is_recovered_and_received_again_on_postgres() {
    Box::pin(archived_payment_is_recovered_and_received_again(true)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: runs several recoveries"]
async fn archived_payment_is_recovered_and_received_again_on_sqlite() {
    Box::pin(archived_payment_is_recovered_and_received_again(false)).await;
}

/// The payee still has the pruned parent in its cache, so it first requests no backchain.
#[tokio::test(flavor = "multi_thread")]
async fn coin_returns_to_a_running_node_that_has_archived_its_history() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    let issued = issue(&client_a, "100").await;
    let paid = pay(&client_a, "100", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    start_flow(&client_a, "test.Nap", json!({ "millis": 600_000 })).await;
    assert_eq!(pruned(&archive(&world, "PartyA").await), 2);
    assert_eq!(assert_consistent(&world, "PartyA").await.archived, 2);

    pay(&client_b, "40", "PartyA").await.unwrap();
    until("the payee has the payment", async || balance(&client_a).await == 4_000).await;
    assert_eq!(ledger(&world).await[0].len(), 3, "the backchain is stored again");
    pay(&client_a, "40", "PartyB").await.unwrap();
    a.stop().await;

    // The tombstones remain, but the stored backchain is verified again.
    assert_consistent(&world, "PartyA").await;
    let prune_parent = format!("DELETE FROM transactions WHERE tx_id = x'{issued}'");
    edit_database(&world, "PartyA", &prune_parent).await;
    let report = verify(&world, "PartyA").await;
    assert_eq!((report.faults.count, report.unverified.count), (0, 1), "{report:?}");
    edit_database(&world, "PartyA", &format!("{FLIP_SIGNATURE} WHERE tx_id = x'{paid}'")).await;
    assert_contains(&verify(&world, "PartyA").await.faults.first.join("\n"), "signature");
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn vault_cursor_is_stale_if_archiving_changes_later_updates() {
    let world = TestNetwork::new(vec![node_spec("PartyA"), node_spec("Notary").notary()]).await;
    let [a, notary] = world.start_all(["PartyA", "Notary"]).await;
    issue(&a.client().await, "7").await;
    a.stop().await;
    let store = connect_store(&world.directory("PartyA")).await;
    record_chain(&store, 2).await;
    store.close().await;
    let a = world.start("PartyA").await;
    let client = a.client().await;
    let next = async |cursor: VaultCursor| -> Result<VaultCursor, ClientError> {
        let mut tracker = client.vault_track(TrackFrom::Cursor(cursor)).await?;
        Ok(tracker.next().await?.cursor)
    };
    let unconsumed = next(VaultCursor::START).await.unwrap();
    let produced = next(unconsumed).await.unwrap();
    let consumed = next(produced).await.unwrap();

    let files = archive(&world, "PartyA").await;
    assert_eq!(next(produced).await.unwrap_err().code(), Some(ErrorCode::StaleCursor));
    let now = client.vault_track(TrackFrom::Now).await.unwrap().cursor();
    assert_eq!(now, Some(consumed));
    issue(&client, "8").await;
    let latest = next(consumed).await.unwrap();

    // A new replay passes the gap, until an import fills it.
    let replayed = next(VaultCursor::START).await.unwrap();
    assert_eq!(replayed.to_string().parse::<VaultCursor>().unwrap(), replayed);
    assert_eq!(next(replayed).await.unwrap(), latest);
    assert_eq!(import(&world, "PartyA", &files).await, Ok(2));
    assert_eq!(next(replayed).await.unwrap_err().code(), Some(ErrorCode::StaleCursor));
    assert_eq!(next(consumed).await.unwrap(), latest);
    stop_all([a, notary]).await;
}

/// A deposit omits the backchain that the node had, and a restore undoes the import of that backchain.
#[tokio::test(flavor = "multi_thread")]
async fn recovery_names_the_archive_with_a_recovered_backchain() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "100").await;
    pay(&client_a, "100", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    let files = archive(&world, "PartyA").await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");

    let a = world.start("PartyA").await;
    assert_eq!(import(&world, "PartyA", &files).await, Ok(2));
    pay(&client_b, "40", "PartyA").await.unwrap();
    wait_until_idle([&a.client().await, &client_b]).await;
    stop_all([a, b]).await;
    put_back(&world, "PartyA", &backup);
    // The first run may be killed before it prints its report. The second finds nothing missing.
    for _ in 0..2 {
        let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
        assert_eq!(report.needed_archives, BTreeSet::from([files[0].path.clone()]), "{report:?}");
    }
    notary.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_does_not_report_an_archived_issuance_as_new() {
    let world = TestNetwork::new(two_parties_and_notary()).await;
    let [a, b, notary] = world.start_all(["PartyA", "PartyB", "Notary"]).await;
    let client_a = a.client().await;
    let client_b = b.client().await;
    issue(&client_a, "100").await;
    pay(&client_a, "100", "PartyB").await.unwrap();
    wait_until_idle([&client_a, &client_b]).await;
    archive(&world, "PartyA").await;
    a.stop().await;
    let backup = back_up(&world, "PartyA");

    let a = world.start("PartyA").await;
    pay(&client_b, "40", "PartyA").await.unwrap();
    wait_until_idle([&a.client().await, &client_b]).await;
    a.stop().await;
    put_back(&world, "PartyA", &backup);
    let report = recover(&world, "PartyA", RecoveryOptions::default()).await;
    assert_eq!(report.signed.transactions.count, 0, "{report:?}");
    stop_all([b, notary]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn job_waits_for_the_node_and_can_be_cancelled() {
    let (world, store) = node_with_chain(false, 2).await;
    let task = everything_into(world.directory("PartyA"));
    Job::submit(&store, task.clone()).await.unwrap();
    assert!(matches!(Job::submit(&store, task.clone()).await, Err(ArchiveError::Busy)));
    assert!(Job::cancel(&store).await.unwrap());
    Job::submit(&store, Task::Import { files: Vec::new() }).await.unwrap();
    assert!(Job::cancel(&store).await.unwrap());
    assert!(Job::submit_scheduled(&store, task.clone()).await.unwrap(), "nothing was imported");
    let a = world.start("PartyA").await;
    let files = wait_for_job(&store).await.files(&store).await.unwrap();
    assert_eq!(import(&world, "PartyA", &files).await, Ok(2));
    assert!(!Job::submit_scheduled(&store, task.clone()).await.unwrap(), "an import is protected");
    a.stop().await;
    Job::submit(&store, task.clone()).await.unwrap();
    assert!(Job::cancel(&store).await.unwrap());
    assert!(!Job::submit_scheduled(&store, task.clone()).await.unwrap(), "also after another job");

    store.quarantine("rolled back").await.unwrap();
    assert_contains(&format!("{:?}", Job::submit(&store, task).await), "Quarantined");
}

#[tokio::test(flavor = "multi_thread")]
async fn job_with_a_field_of_another_release_is_cancelled_or_run() {
    let (world, store) = node_with_chain(false, 2).await;
    let submit = async || {
        Job::submit(&store, everything_into(world.directory("PartyA"))).await.unwrap();
        let sql = r#"UPDATE settings SET value = '{"later":1,' || SUBSTR(value, 2)
                     WHERE name = 'archiveJob'"#;
        edit_database(&world, "PartyA", sql).await;
    };
    submit().await;
    assert!(tokio::time::timeout(TIMEOUT, Job::cancel(&store)).await.unwrap().unwrap());

    submit().await;
    let a = world.start("PartyA").await;
    let state = wait_for_job(&store).await.state;
    assert!(matches!(state, JobState::Archived { .. }), "{state:?}");
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn maintenance_window_archives() {
    let (world, store) = node_with_chain(false, 2).await;
    let directory = world.directory("PartyA");
    let age = "UPDATE transactions SET recorded_at = 1; UPDATE vault_states SET consumed_at = 1";
    crate::ledger_recovery::edit_database(&world, "PartyA", age).await;
    let configuration = directory.join("node.conf");
    let section = format!(
        r#"
        enterpriseConfiguration.maintenanceMode {{ schedule = "* * * * * *", duration = 1s,
            rpcAuditDataRetentionPeriod = 1d, archive {{ directory = {directory:?}, keep = 1d }} }}"#
    );
    std::fs::write(&configuration, std::fs::read_to_string(&configuration).unwrap() + &section)
        .unwrap();
    let a = world.start("PartyA").await;
    until("the history is archived", async || pruned(&store.archive_files(0).await.unwrap()) == 2)
        .await;
    a.stop().await;
}

/// Records a chain of `length` transactions that share an attachment. Each has a vault state that
/// the next one consumes. The last one has no output.
async fn record_chain(store: &Store, length: u32) {
    record_end_of_chain(store, 0, length).await;
}

/// Like [`record_chain`], but omits the first `skipped` transactions.
async fn record_end_of_chain(store: &Store, skipped: u32, length: u32) {
    let [owner, notary_key] = [1, 2].map(|seed| KeyPair::ed25519_from_seed(&[seed; 32]));
    let notary = Party::new(name("Notary"), notary_key.public().clone());
    let state = TransactionState {
        contract: ContractRef { name: "test.Note".to_owned(), code: SecureHash::ZERO },
        state_type: "test.Note.State".to_owned(),
        data: Vec::new(),
        participants: vec![owner.public().clone()],
        notary: notary.clone(),
    };
    // It has two pieces.
    let terms = b"terms".repeat(250_000);
    let id = AttachmentId::of(&terms);
    let mut unit = UnitOfWork::attachment(&terms, "flow 1".to_owned());
    let mut last: Option<SignedTransaction> = None;
    for number in 1..=length {
        let mut builder = TransactionBuilder::new(notary.clone())
            .add_command(move_command([owner.public().clone()]))
            .add_attachment(id);
        if let Some(parent) = &last {
            builder = builder.add_input(StateRef::new(parent.id(), 0));
        }
        if number < length {
            builder = builder.add_output(state.clone());
        }
        let unsigned = SignedTransaction::unsigned(builder.build([1; 32]).unwrap());
        let transaction = unsigned.sign(&owner).unwrap().sign(&notary_key).unwrap();
        last = Some(transaction.clone());
        if number <= skipped {
            continue;
        }
        unit.recordings.push(Recording {
            transaction,
            states: StatesToRecord::AllVisible,
            finality: Finality::Final,
            is_hidden: false,
        });
        if number % 1_000 == 0 || number == length {
            commit(store, std::mem::take(&mut unit)).await;
        }
    }
}

/// Returns a time that is later than all recordings so far.
async fn next_instant(store: &Store) -> Timestamp {
    let recorded = store.now().await.unwrap();
    while store.now().await.unwrap() <= recorded {}
    store.now().await.unwrap()
}

/// Prepares a stopped PartyA with a chain of `length` transactions.
async fn node_with_chain(on_postgres: bool, length: u32) -> (TestNetwork, Store) {
    let world = network(vec![node_spec("PartyA")], on_postgres).await;
    world.start("PartyA").await.stop().await;
    let store = connect_store(&world.directory("PartyA")).await;
    record_chain(&store, length).await;
    (world, store)
}

/// The node stops after it has pruned some batches of 50 transactions, and continues when it starts.
async fn interrupted_pruning_keeps_backchains(on_postgres: bool) {
    let (world, store) = node_with_chain(on_postgres, 200).await;
    let before = ledger(&world).await;
    let a = world.start("PartyA").await;
    Job::submit(&store, everything_into(world.directory("PartyA"))).await.unwrap();
    until("a batch is pruned", async || store.last_archive_number().await.unwrap() > 0).await;
    a.stop().await;
    let listed = store.transactions_from(&[], 1_000).await.unwrap();
    let ids = Vec::from_iter(listed.into_iter().map(|(id, _)| id));
    for stored in store.transactions(&ids).await.unwrap().into_values() {
        let parents = dependencies_of(&stored.transaction);
        assert!(parents.iter().all(|parent| ids.contains(parent)));
        let attachments = stored.transaction.wire().attachments();
        assert_eq!(store.missing_attachments(attachments).await.unwrap(), []);
    }

    let a = world.start("PartyA").await;
    let files = wait_for_job(&store).await.files(&store).await.unwrap();
    assert_eq!(pruned(&files), 200);
    let counts = async || Vec::from_iter(ledger(&world).await.iter().map(BTreeSet::len));
    // The sweep of a new term deletes the attachment's pieces.
    a.stop().await;
    let a = world.start("PartyA").await;
    until("only tombstones are left", async || counts().await == [0, 0, 0, 0, 200]).await;
    for expected in [200, 0] {
        assert_eq!(import(&world, "PartyA", &files).await, Ok(expected));
        assert_eq!(ledger(&world).await, before);
    }
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_pruning_keeps_backchains_on_sqlite() {
    Box::pin(interrupted_pruning_keeps_backchains(false)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `interrupted_pruning_keeps_backchains_on_sqlite`"]
async fn interrupted_pruning_keeps_backchains_on_postgres() {
    Box::pin(interrupted_pruning_keeps_backchains(true)).await;
}

fn archive_files_in(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    Vec::from_iter(paths.filter(|path| path.to_string_lossy().contains(".archive")))
}

/// A second thread keeps damaging the file, from its creation until its verification.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_pruned_into_a_damaged_file() {
    let (world, store) = node_with_chain(false, 60).await;
    let before = ledger(&world).await;
    let directory = world.directory("PartyA");
    let a = world.start("PartyA").await;
    Job::submit(&store, everything_into(directory.clone())).await.unwrap();
    let (stop, stopped) = std::sync::mpsc::channel::<()>();
    let damaged = directory.clone();
    let damaging = std::thread::spawn(move || {
        while stopped.try_recv().is_err_and(|it| it == std::sync::mpsc::TryRecvError::Empty) {
            for path in archive_files_in(&damaged) {
                if let Ok(file) = std::fs::File::options().write(true).open(path) {
                    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", 1_000).unwrap();
                }
            }
        }
    });
    let state = wait_for_job(&store).await.state;
    drop(stop);
    damaging.join().unwrap();
    assert_contains(&format!("{state:?}"), "it is damaged");
    assert_eq!(ledger(&world).await, before);
    assert_eq!(archive_files_in(&directory), [] as [PathBuf; 0]);
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pruning_stops_when_its_file_vanishes() {
    let (world, store) = node_with_chain(false, 600).await;
    let directory = world.directory("PartyA");
    let a = world.start("PartyA").await;
    let task = everything_into(directory.clone());
    let delete = move || {
        let is_complete = |path: &PathBuf| path.extension().is_some_and(|it| it == "archive");
        for path in archive_files_in(&directory).into_iter().filter(is_complete) {
            // Other tests in this process also pass the failpoint.
            let _ = std::fs::remove_file(path);
        }
    };
    fail::cfg_callback("archive::after_pruning", delete).unwrap();
    Job::submit(&store, task).await.unwrap();
    let state = wait_for_job(&store).await.state;
    fail::remove("archive::after_pruning");
    assert_contains(&format!("{state:?}"), "was moved, deleted or changed");
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_needs_the_archives_with_the_backchain() {
    // The first transaction is the same in both chains, and the longer one is recorded last.
    let (world, store) = node_with_chain(false, 2).await;
    let cutoff = next_instant(&store).await;
    record_chain(&store, 3).await;
    let a = world.start("PartyA").await;
    let directory = world.directory("PartyA");
    let (_, child) = perform(&world, "PartyA", Task::Archive { directory, cutoff }).await;
    let parent = archive(&world, "PartyA").await;

    assert_contains(&import(&world, "PartyA", &child).await.unwrap_err(), &parent[0].path);
    assert_eq!(import(&world, "PartyA", &[child, parent].concat()).await, Ok(4));
    a.stop().await;
}

/// A recovery can record a transaction whose parent is archived, and a later job can archive it too.
#[tokio::test(flavor = "multi_thread")]
async fn import_accepts_a_child_that_was_archived_after_its_parent() {
    let (world, store) = node_with_chain(false, 2).await;
    let a = world.start("PartyA").await;
    let parent = archive(&world, "PartyA").await;
    a.stop().await;
    record_end_of_chain(&store, 1, 3).await;
    let a = world.start("PartyA").await;
    let child = archive(&world, "PartyA").await;

    assert_contains(&import(&world, "PartyA", &child).await.unwrap_err(), &parent[0].path);
    assert_eq!(import(&world, "PartyA", &[parent, child].concat()).await, Ok(4));
    a.stop().await;
}

/// The newer file holds both the parent and a child of a transaction in the older one.
#[tokio::test(flavor = "multi_thread")]
async fn import_accepts_files_that_need_each_other() {
    let (world, store) = node_with_chain(false, 3).await;
    let cutoff = next_instant(&store).await;
    // This younger child keeps the first transaction out of the older file.
    record_chain(&store, 2).await;
    let a = world.start("PartyA").await;
    let directory = world.directory("PartyA");
    let (_, older) = perform(&world, "PartyA", Task::Archive { directory, cutoff }).await;
    a.stop().await;
    record_end_of_chain(&store, 2, 4).await;
    let a = world.start("PartyA").await;
    let newer = archive(&world, "PartyA").await;
    assert_eq!([pruned(&older), pruned(&newer)], [2, 4]);

    assert_eq!(import(&world, "PartyA", &[older, newer].concat()).await, Ok(6));
    a.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn import_asks_for_a_file_that_the_command_lacks() {
    let (world, store) = node_with_chain(false, 2).await;
    let a = world.start("PartyA").await;
    let mut files = archive(&world, "PartyA").await;
    a.stop().await;
    // Each of these files needs the one before it.
    for length in [3, 4] {
        record_end_of_chain(&store, length - 2, length).await;
        let a = world.start("PartyA").await;
        files.extend(archive(&world, "PartyA").await);
        a.stop().await;
    }

    let a = world.start("PartyA").await;
    assert_contains(&import(&world, "PartyA", &files[1..]).await.unwrap_err(), &files[0].path);
    a.stop().await;
}

/// Prints the time and memory for a chain of `LENGTH` transactions, and the size of a tombstone.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measurement"]
async fn measure_archiving() {
    let length = std::env::var("LENGTH").map_or(200_000, |text| text.parse().unwrap());
    let (world, store) = node_with_chain(true, length).await;
    let a = world.start("PartyA").await;
    let memory = hostile::peak_resident_kib();
    let started = std::time::Instant::now();
    let job = Job::submit(&store, everything_into(world.directory("PartyA"))).await.unwrap();
    while !Job::load(&store).await.unwrap().unwrap().is_finished() {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    }
    let files = job.files(&store).await.unwrap();
    a.stop().await;
    let time = started.elapsed();
    let peak = hostile::peak_resident_kib();
    println!("{files:?}\n{time:?}, peak memory from {memory} to {peak} KiB");
    let sql = "SELECT MAX(LENGTH(evidence)) AS evidence_bytes FROM archived_transactions";
    println!("{:?}", rows(&world, "PartyA", sql).await);
}
