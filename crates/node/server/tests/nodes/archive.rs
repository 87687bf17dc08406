//! Tests that archiving loses nothing that the node, its peers or the notary need.

use std::collections::BTreeSet;
use std::path::Path;

use quorate_cash::cash::move_command;
use quorate_flow::standard::dependencies_of;
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::{KeyPair, Party, SecureHash};
use quorate_ledger::{
    AttachmentId, ContractRef, SignedTransaction, StateRef, Timestamp, TransactionBuilder,
    TransactionState,
};
use quorate_node::{NodeOptions, RecoveryError};
use quorate_node_admin::archive::{self, ArchiveError, ArchiveSummary, VerifiedArchive};
use quorate_node_admin::recovery::{OnProgress, RecoveryOptions};
use quorate_storage::lease::{self, Candidate, Holder, Policy};
use quorate_storage::{CommitError, Store, UnitOfWork};
use quorate_testkit::{assert_contains, hostile};
use serde_json::json;

use crate::ledger_recovery::{
    delete_database, except_lost_deposits, lose_deposits, recover, rows, wait_until_delivered,
    wait_until_idle,
};
use crate::notary_recovery::{self, command, commit};
use crate::world::*;

const QUIET: OnProgress<'static> = &|_, _, _| {};

type Archived = Result<(ArchiveSummary, Option<VerifiedArchive>), ArchiveError>;

async fn archive(world: &TestNetwork, progress: OnProgress<'_>) -> Archived {
    archive_of(world, "PartyA", progress).await
}

/// Archives all of a node's unneeded history into its base directory.
pub(crate) async fn archive_of(
    world: &TestNetwork,
    organisation: &str,
    progress: OnProgress<'_>,
) -> Archived {
    let directory = world.directory(organisation);
    let run = async |mut node: NodeOptions| {
        // Otherwise the command would take a running instance in this process for itself.
        node.configuration.mutual_exclusion.machine_name = "command".to_owned();
        archive::archive(node, Timestamp::MAX, &directory, progress).await
    };
    command(world, organisation, run).await
}

pub(crate) async fn import(
    world: &TestNetwork,
    organisation: &str,
    files: &[VerifiedArchive],
) -> Result<u64, ArchiveError> {
    let run = async |node| archive::import(node, files, QUIET).await;
    command(world, organisation, run).await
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
    let configuration = world.node_options("PartyA").configuration;
    let dry_run = archive::dry_run(&configuration, Timestamp::MAX, QUIET).await;
    let (planned, _) = dry_run.unwrap();
    let counts = (planned.transactions, planned.states, planned.kept);
    assert_eq!(counts, (2, 1, 1));
    stop_all([a, b]).await;

    let before = ledger(&world).await;
    let (pruned, file) = archive(&world, QUIET).await.unwrap();
    assert_eq!(pruned, planned);
    let files = [file.unwrap()];
    let counts = Vec::from_iter(ledger(&world).await.iter().map(BTreeSet::len));
    assert_eq!(counts, [1, 1, 1, 0, 2]);
    assert_eq!(archive(&world, QUIET).await.unwrap().1, None);

    // PartyB lacks nothing while it has the payment, and learns what it lacks afterwards.
    let a = world.start("PartyA").await;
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

    a.stop().await;
    let foreign = import(&world, "PartyB", &files).await;
    assert!(matches!(foreign, Err(ArchiveError::UnknownArchive(_))));
    assert_eq!(import(&world, "PartyA", &files).await.unwrap(), 2);
    assert_eq!(ledger(&world).await, before);
    let a = world.start("PartyA").await;
    options.dry_run = false;
    options.fetch_only = true;
    let report = recover(&world, "PartyB", options.clone()).await;
    let report = except_lost_deposits(report);
    assert!(report.is_complete(), "{report:?}");

    // PartyA's own recovery does not fetch what it has archived.
    a.stop().await;
    assert_eq!(archive(&world, QUIET).await.unwrap().0, planned);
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

#[tokio::test(flavor = "multi_thread")]
async fn running_busy_or_quarantined_node_is_refused() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    let a = world.start("PartyA").await;
    start_flow(&a.client().await, "test.Nap", json!({ "millis": 600_000 })).await;
    let error = archive(&world, QUIET).await.unwrap_err();
    let is_held = matches!(error, ArchiveError::Node(RecoveryError::LeaseHeld { .. }));
    assert!(is_held, "{error:?}");
    a.stop().await;
    assert_contains(&archive(&world, QUIET).await.unwrap_err(), "test.Nap");
    let store = connect_store(&world.directory("PartyA")).await;
    store.quarantine("rolled back").await.unwrap();
    let error = archive(&world, QUIET).await.unwrap_err();
    assert_contains(&format!("{error:?}"), "Quarantined");
}

/// Records a chain of `length` transactions that share an attachment. Each has a vault state that
/// the next one consumes. The last one has no output.
async fn record_chain(store: &Store, length: u32) {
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

/// Prepares a stopped PartyA with a chain of `length` transactions.
async fn node_with_chain(on_postgres: bool, length: u32) -> (TestNetwork, Store) {
    let world = network(vec![node_spec("PartyA")], on_postgres).await;
    world.start("PartyA").await.stop().await;
    let store = connect_store(&world.directory("PartyA")).await;
    record_chain(&store, length).await;
    (world, store)
}

async fn verify_archives(directory: &Path) -> Vec<VerifiedArchive> {
    let paths = std::fs::read_dir(directory).unwrap();
    let paths = BTreeSet::from_iter(paths.map(|entry| entry.unwrap().path()));
    let is_archive = |path: &&std::path::PathBuf| path.extension() == Some("archive".as_ref());
    let mut archives = Vec::new();
    for path in paths.iter().filter(is_archive) {
        archives.push(archive::verify(path, QUIET).await.unwrap());
    }
    archives
}

/// An instance takes the lease after the first batch of 250 transactions has been pruned.
async fn interrupted_pruning_keeps_backchains(on_postgres: bool) {
    let (world, store) = node_with_chain(on_postgres, 260).await;
    let before = ledger(&world).await;
    let take_over = async || {
        let holder = Holder::this_process("other", "other");
        let mut candidate = Candidate::new(&store, lease::NODE_RESOURCE, holder, Policy::Always);
        let fence = candidate.acquire().await.unwrap();
        lease::release(&store, &fence).await.unwrap();
    };
    let runtime = tokio::runtime::Handle::current();
    let progress = |stage: &str, done, _| {
        if stage == "Pruning" && done > 0 {
            tokio::task::block_in_place(|| runtime.block_on(take_over()));
        }
    };
    let error = archive(&world, &progress).await.unwrap_err();
    let ArchiveError::Node(RecoveryError::Commit(CommitError::Fenced(_))) = error else {
        panic!("{error:?}");
    };
    let listed = store.transactions_from(&[], 1_000).await.unwrap();
    let ids = Vec::from_iter(listed.into_iter().map(|(id, _)| id));
    assert_eq!(ids.len(), 10);
    for stored in store.transactions(&ids).await.unwrap().into_values() {
        let parents = dependencies_of(&stored.transaction);
        assert!(parents.iter().all(|parent| ids.contains(parent)));
    }
    assert_eq!(ledger(&world).await[3], before[3]);

    let (pruned, _) = archive(&world, QUIET).await.unwrap();
    assert_eq!((pruned.transactions, pruned.attachments), (10, 1));
    let counts = Vec::from_iter(ledger(&world).await.iter().map(BTreeSet::len));
    assert_eq!(counts, [0, 0, 0, 0, 260]);
    let files = verify_archives(&world.directory("PartyA")).await;
    for expected in [260, 0] {
        assert_eq!(import(&world, "PartyA", &files).await.unwrap(), expected);
        assert_eq!(ledger(&world).await, before);
    }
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

/// The file is damaged between its writing and its verification.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_pruned_into_a_damaged_file() {
    let (world, _) = node_with_chain(false, 2).await;
    let before = ledger(&world).await;
    let directory = world.directory("PartyA");
    let partial_files = || {
        let paths = std::fs::read_dir(&directory).unwrap();
        let paths = paths.map(|entry| entry.unwrap().path());
        Vec::from_iter(paths.filter(|path| path.to_string_lossy().contains(".archive")))
    };
    let progress = |stage: &str, _, _| {
        if stage == "Writing the archive" {
            std::fs::write(&partial_files()[0], vec![0; 2_000_000]).unwrap();
        }
    };
    let error = archive(&world, &progress).await.unwrap_err();
    assert!(matches!(error, ArchiveError::File { .. }), "{error:?}");
    assert_eq!((ledger(&world).await, partial_files()), (before, vec![]));
}

#[tokio::test(flavor = "multi_thread")]
async fn import_needs_the_archives_with_the_backchain() {
    let world = TestNetwork::new(vec![node_spec("PartyA")]).await;
    world.start("PartyA").await.stop().await;
    let store = connect_store(&world.directory("PartyA")).await;
    // The first transaction is the same in both chains, and the longer one is recorded last.
    record_chain(&store, 2).await;
    let recorded = store.now().await.unwrap();
    while store.now().await.unwrap() <= recorded {}
    let cutoff = store.now().await.unwrap();
    let directory = world.directory("PartyA");
    record_chain(&store, 3).await;
    let run = async |node| archive::archive(node, cutoff, &directory, QUIET).await;
    let (_, child) = command(&world, "PartyA", run).await.unwrap();
    let (_, parent) = archive(&world, QUIET).await.unwrap();
    let files = [child.unwrap(), parent.unwrap()];

    let error = import(&world, "PartyA", &files[..1]).await.unwrap_err();
    assert_contains(&error, &files[1].path.display().to_string());

    // Another valid archive has taken the place of the verified one.
    let mut swapped = files[0].clone();
    swapped.path.clone_from(&files[1].path);
    let error = import(&world, "PartyA", &[swapped]).await.unwrap_err();
    let ArchiveError::File { source, .. } = error else {
        panic!("{error:?}");
    };
    assert_contains(&source, "changed since it was verified");
    assert_eq!(import(&world, "PartyA", &files).await.unwrap(), 4);
}

/// Prints the time and memory for a chain of `LENGTH` transactions, and the size of a tombstone.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "measurement"]
async fn measure_archiving() {
    let length = std::env::var("LENGTH").map_or(200_000, |text| text.parse().unwrap());
    let (world, _) = node_with_chain(true, length).await;
    let memory = hostile::peak_resident_kib();
    let started = std::time::Instant::now();
    let (summary, file) = archive(&world, QUIET).await.unwrap();
    let time = started.elapsed();
    let peak = hostile::peak_resident_kib();
    println!("{summary:?} {file:?}\n{time:?}, peak memory from {memory} to {peak} KiB");
    let sql = "SELECT MAX(LENGTH(evidence)) AS evidence_bytes FROM archived_transactions";
    println!("{:?}", rows(&world, "PartyA", sql).await);
}
