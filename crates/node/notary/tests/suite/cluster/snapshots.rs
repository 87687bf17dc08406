//! Snapshot files, and the databases into which they can be restored.

use std::fs;
use std::path::{Path, PathBuf};

use quorate_identity::{KeyPair, Party, SealingKey, SecureHash, X500Name};
use quorate_notary::Options;
use quorate_notary::cluster::snapshot::{
    self, FileError, Restore, Snapshot, SnapshotError, SnapshotWriter,
};
use quorate_notary::cluster::{Checkpoint, RecordKeys, SpentReader};
use quorate_runtime::tasks::error_chain;
use quorate_storage::Engine::{self, Postgres, Sqlite};
use quorate_storage::{HistoryHead, NotarisedTransaction, Relevance, Spends, Store, Writer};
use quorate_testkit::assert_contains;
use rstest::rstest;
use tempfile::tempdir;

use super::fixture::{Cluster, ignore_progress};
use crate::support::{NOON, TestDatabase, TestNotary, assert_signs, at, database, spend, state};

type Result<T> = std::result::Result<T, SnapshotError>;

fn fixed_key() -> SealingKey {
    let text = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
    text.parse().unwrap()
}

fn fixed_notary(seed: u8) -> Party {
    Party {
        name: X500Name::new("Notary", "Osaka", "JP").unwrap(),
        owning_key: KeyPair::ed25519_from_seed(&[seed; 32]).public().clone(),
    }
}

fn keys() -> RecordKeys {
    RecordKeys::new("notary", &fixed_notary(1), vec![fixed_key()]).unwrap()
}

/// Returns a page with one transaction, which spends the state that is named after `number`.
fn page(number: u64) -> Spends {
    let tx = state(&format!("consumer {number}")).tx;
    Spends {
        transactions: vec![NotarisedTransaction {
            tx,
            requester: "O=PartyA, L=Osaka, C=JP".to_owned(),
            request_signature: vec![1, 2],
            committed_at: at(NOON),
        }],
        states: vec![(state(&number.to_string()), tx)],
    }
}

/// Writes a snapshot that precedes the log.
async fn write(path: &Path, pages: std::ops::Range<u64>) -> Snapshot {
    let mut writer = SnapshotWriter::create(path, &keys()).unwrap();
    for number in pages {
        writer.append(&page(number)).unwrap();
    }
    let checkpoint = Checkpoint::initial(writer.head());
    let finished = writer.finish(&checkpoint, Some(&b"channel"[..]), &ignore_progress);
    finished.await.unwrap()
}

/// Returns the fault of a file with these bytes.
async fn fault(path: &Path, bytes: &[u8]) -> FileError {
    fs::write(path, bytes).unwrap();
    match snapshot::verify(path, &keys(), &ignore_progress).await {
        Err(SnapshotError::File { source, .. }) => source,
        other => panic!("{other:?}"),
    }
}

/// Splits a file into its magic bytes and its frames.
fn split(bytes: &[u8]) -> Vec<&[u8]> {
    let (magic, mut rest) = bytes.split_at(8);
    let mut parts = vec![magic];
    while let Some(length) = rest.first_chunk() {
        let (frame, after) = rest.split_at(4 + u32::from_le_bytes(*length) as usize);
        parts.push(frame);
        rest = after;
    }
    parts
}

/// The database of a stopped worker.
struct Target {
    store: Store,
    writer: Writer,
}

impl Target {
    async fn open(database: &TestDatabase) -> Self {
        let (store, fence) = database.acquire("node").await;
        let (writer, service) = store.writer(fence, Relevance::default());
        tokio::spawn(async move { drop(service.run().await) });
        Self { store, writer }
    }

    /// Prepares to restore a file of [`write`], in a worker that is configured for it.
    async fn prepare(&self, file: &Snapshot) -> Result<Restore> {
        let digest = Some(file.checkpoint.initial_digest());
        Restore::prepare(&self.store, &keys(), digest, &file.path, &ignore_progress).await
    }

    async fn apply(&self, restore: Result<Restore>) -> Result<Snapshot> {
        restore?.apply(&self.writer, &ignore_progress).await
    }

    async fn version(&self) -> u64 {
        self.store.notary_replica().await.unwrap().version
    }
}

#[tokio::test]
async fn golden_file_is_restored() {
    let directory = tempdir().unwrap();
    let database = database(Sqlite).await;
    let expected = write(&directory.path().join("new"), 0..2).await;
    // Nonces are random, so a new file has other bytes than the golden one.
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/snapshot-v1.bin");
    let golden = snapshot::verify(&path, &keys(), &ignore_progress).await;
    let golden = golden.unwrap();
    assert_eq!(golden.checkpoint, expected.checkpoint);
    assert_eq!((golden.transactions, golden.states), (2, 2));
    assert_eq!(golden.size, expected.size);
    let target = Target::open(&database).await;
    target.apply(target.prepare(&golden).await).await.unwrap();
    let pages = target.store.notary_history(0, 10).await.unwrap();
    let pages = Vec::from_iter(pages.into_iter().map(|it| it.spends));
    assert_eq!(pages, [page(0), page(1)]);
    let stored = target.store.notary_replica().await.unwrap();
    assert_eq!(stored.configuration.as_deref(), Some(&b"channel"[..]));
}

#[tokio::test]
async fn every_changed_or_missing_byte_is_detected() {
    let directory = tempdir().unwrap();
    let path = write(&directory.path().join("file"), 0..1).await.path;
    let bytes = fs::read(&path).unwrap();
    assert!(!bytes.windows(6).any(|text| text == b"PartyA"));
    for offset in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[offset] ^= 0x80;
        fault(&path, &changed).await;
        fault(&path, &bytes[..offset]).await;
    }
    let extended = fault(&path, &[&bytes[..], &[0]].concat()).await;
    assert_contains(&extended, "data follows");
    let huge = fault(&path, &[&bytes[..8], &[0xff; 4]].concat()).await;
    assert_contains(&huge, "too large");
    let zeroed = fault(&path, &[&bytes[..12], &[0; 100]].concat()).await;
    assert_contains(&zeroed, "the first frame is malformed");
    assert_contains(&fault(&path, b"QRTSNAP\x02").await, "a later release");
}

#[tokio::test]
async fn moved_dropped_and_spliced_frames_fail_authentication() {
    let directory = tempdir().unwrap();
    let path = write(&directory.path().join("file"), 0..2).await.path;
    let twin = write(&directory.path().join("twin"), 0..2).await.path;
    let bytes = fs::read(&path).unwrap();
    let twin = fs::read(twin).unwrap();
    let [magic, start, first, second, end] = split(&bytes)[..] else {
        panic!("a file with two pages has four frames");
    };
    for frames in [
        vec![second, first, end],
        vec![first, end],
        vec![first, first, second, end],
        vec![first, split(&twin)[3], end],
        vec![first, second, split(&twin)[4]],
    ] {
        let forged = [magic, start, &frames.concat()].concat();
        assert_contains(&fault(&path, &forged).await, "fails authentication");
    }
}

#[tokio::test]
async fn only_the_same_notary_channel_and_key_open_a_snapshot() {
    let directory = tempdir().unwrap();
    let path = write(&directory.path().join("file"), 0..1).await.path;
    let verify = async |channel: &str, seed: u8, keys: Vec<SealingKey>| {
        let keys = RecordKeys::new(channel, &fixed_notary(seed), keys).unwrap();
        let verified = snapshot::verify(&path, &keys, &ignore_progress).await;
        verified.map_err(|error| error_chain(&error))
    };
    let new_key = SealingKey::generate();
    for (channel, seed, key, reason) in [
        ("other", 1, fixed_key(), "another channel"),
        ("notary", 2, fixed_key(), "another channel"),
        ("notary", 1, new_key.clone(), "does not have"),
    ] {
        assert_contains(&verify(channel, seed, vec![key]).await.unwrap_err(), reason);
    }
    let rotated = vec![new_key, fixed_key()];
    verify("notary", 1, rotated).await.unwrap();
}

#[tokio::test]
async fn failed_snapshot_leaves_no_file_and_replaces_none() {
    let directory = tempdir().unwrap();
    let path = directory.path().join("file");
    let empty = Checkpoint::initial(HistoryHead::EMPTY);
    let mut writer = SnapshotWriter::create(&path, &keys()).unwrap();
    writer.append(&page(0)).unwrap();
    let finished = writer.finish(&empty, None, &ignore_progress).await;
    assert!(matches!(finished, Err(SnapshotError::DamagedHistory)));
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);

    // The disk damages what is written.
    let writer = SnapshotWriter::create(&path, &keys()).unwrap();
    let partial = fs::read_dir(&directory).unwrap().next().unwrap().unwrap();
    fs::write(partial.path(), [0; 4096]).unwrap();
    let finished = writer.finish(&empty, None, &ignore_progress).await;
    assert_contains(&error_chain(&finished.unwrap_err()), "damaged");
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 0);

    let writer = SnapshotWriter::create(&path, &keys()).unwrap();
    fs::write(&path, "other").unwrap();
    let finished = writer.finish(&empty, None, &ignore_progress).await;
    assert_contains(&error_chain(&finished.unwrap_err()), "exists");
    let refused = SnapshotWriter::create(&path, &keys()).err().unwrap();
    assert_contains(&error_chain(&refused), "already exists");
    assert_eq!(fs::read(&path).unwrap(), b"other");
}

#[rstest]
#[tokio::test]
async fn interrupted_restore_continues(#[values(Sqlite, Postgres)] engine: Engine) {
    let directory = tempdir().unwrap();
    let database = database(engine).await;
    let target = Target::open(&database).await;
    let copy = directory.path().join("copy");
    let keys = keys();
    let name = worker_name(0);
    let create = async || {
        snapshot::create(
            &target.store,
            &name,
            &keys,
            &copy,
            copy.parent().unwrap(),
            &ignore_progress,
        )
        .await
    };
    assert!(matches!(create().await, Err(SnapshotError::Empty)));
    let file = write(&directory.path().join("file"), 0..1_010).await;
    let bytes = fs::read(&file.path).unwrap();

    // The file loses its last byte after the verification, which stops the last commit.
    let prepared = target.prepare(&file).await;
    fs::write(&file.path, &bytes[..bytes.len() - 1]).unwrap();
    target.apply(prepared).await.unwrap_err();
    let stored = target.store.notary_replica().await.unwrap();
    assert_eq!((stored.head.pages, stored.checkpoint), (1_000, None));
    let refused = create().await;
    assert!(matches!(refused, Err(SnapshotError::UnfinishedRestore)));
    let other = write(&directory.path().join("other"), 1..1_001).await;
    let refused = target.prepare(&other).await;
    assert!(matches!(refused, Err(SnapshotError::OtherHistory)));
    let shorter = write(&directory.path().join("shorter"), 0..1).await;
    let refused = target.prepare(&shorter).await;
    assert!(matches!(refused, Err(SnapshotError::Ahead)));

    fs::write(&file.path, bytes).unwrap();
    // The second run is for a crash after the last commit.
    for _ in 0..2 {
        target.apply(target.prepare(&file).await).await.unwrap();
    }
    let states = ["0", "999", "1000", "1009"].map(state);
    let records = SpentReader::open(&target.store, directory.path(), &ignore_progress).await;
    assert_eq!(records.unwrap().consumers(&states).await.unwrap().len(), 4);
    assert_eq!(create().await.unwrap().checkpoint, file.checkpoint);
}

#[tokio::test]
async fn refused_restore_writes_nothing() {
    let directory = tempdir().unwrap();
    let database = database(Sqlite).await;
    let target = Target::open(&database).await;
    let file = write(&directory.path().join("file"), 0..2).await;
    let store = &target.store;
    let keys = keys();
    for digest in [None, Some(SecureHash::ALL_ONES)] {
        let refused = Restore::prepare(store, &keys, digest, &file.path, &ignore_progress).await;
        assert!(matches!(refused, Err(SnapshotError::InitialDigest { .. })));
    }

    let prepared = target.prepare(&file).await;
    let other = write(&directory.path().join("other"), 5..7).await;
    fs::copy(&other.path, &file.path).unwrap();
    let refused = target.apply(prepared).await.unwrap_err();
    assert_contains(&error_chain(&refused), "has changed since");
    assert_eq!(target.version().await, 0);

    // Another process writes to the database after the comparison.
    let late = target.prepare(&other).await;
    let short = write(&directory.path().join("short"), 0..1).await;
    target.apply(target.prepare(&short).await).await.unwrap();
    let refused = target.apply(late).await;
    assert!(matches!(refused, Err(SnapshotError::Commit(_))));

    // The stored pages are a prefix of this file's, but the log began after fewer of them.
    let longer = write(&directory.path().join("longer"), 0..2).await;
    let refused = target.prepare(&longer).await;
    assert!(matches!(refused, Err(SnapshotError::OtherHistory)));
    assert_eq!(target.version().await, 1);
}

#[tokio::test]
async fn database_of_another_provider_is_refused() {
    let directory = tempdir().unwrap();
    let database = database(Sqlite).await;
    let notary = TestNotary::open(&database, Options::default()).await;
    let wire = spend(&["a"]).build();
    assert_signs(notary.notarise(&wire).await, &wire);
    notary.close().await;
    let file = write(&directory.path().join("file"), 0..1).await;
    let refused = Target::open(&database).await.prepare(&file).await;
    assert!(matches!(refused, Err(SnapshotError::OtherHistory)));
}

fn worker_name(worker: usize) -> X500Name {
    X500Name::new(&format!("Worker{worker}"), "Osaka", "JP").unwrap()
}

/// Takes a snapshot of a running worker.
pub(super) async fn take(cluster: &Cluster, worker: usize, path: PathBuf) -> Result<Snapshot> {
    let name = worker_name(worker);
    let keys = cluster.members[worker].record_keys();
    let scratch = path.parent().unwrap();
    snapshot::create(cluster.store(worker), &name, &keys, &path, scratch, &ignore_progress).await
}

#[tokio::test]
async fn worker_that_is_behind_gets_the_missing_pages() {
    let directory = tempdir().unwrap();
    let mut cluster = Cluster::serving(2).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    let old = take(&cluster, 0, directory.path().join("old")).await;
    // This adds blocks, but no page.
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
    cluster.converge().await;
    let store = cluster.store(1);
    let keys = cluster.members[1].record_keys();
    let old = old.unwrap();
    let refused = Restore::prepare(store, &keys, None, &old.path, &ignore_progress).await;
    assert!(matches!(refused, Err(SnapshotError::Ahead)));

    cluster.kill(1).await;
    cluster.assert_signs(0, &spend(&["b"]).build()).await;
    let new = take(&cluster, 0, directory.path().join("new")).await;
    let new = new.unwrap();
    let block = new.checkpoint.block().unwrap();
    cluster.log.set(|faults| faults.pruned_below = block);
    cluster.restore(1, &new.path).await;
    cluster.start(1).await;
    for spent in ["a", "b"] {
        cluster.assert_conflicts(1, &spend(&[spent]).build()).await;
    }
    cluster.converge().await;
}

#[tokio::test]
async fn large_pages_are_restored_in_commits_of_about_one_mib() {
    let directory = tempdir().unwrap();
    let mut writer = SnapshotWriter::create(&directory.path().join("file"), &keys()).unwrap();
    for number in 0..7 {
        let mut page = page(number);
        page.transactions[0].request_signature = vec![0; 400 * 1_024];
        writer.append(&page).unwrap();
    }
    let checkpoint = Checkpoint::initial(writer.head());
    let file = writer.finish(&checkpoint, None, &ignore_progress).await.unwrap();
    let database = database(Sqlite).await;
    let target = Target::open(&database).await;
    target.apply(target.prepare(&file).await).await.unwrap();
    assert_eq!(target.version().await, 3);
}

#[tokio::test]
async fn migrated_worker_halts_without_its_initial_digest() {
    let directory = tempdir().unwrap();
    let file = write(&directory.path().join("file"), 0..1).await;
    let mut cluster = Cluster::new(Sqlite).await;
    let target = Target::open(&cluster.members[0].database).await;
    target.apply(target.prepare(&file).await).await.unwrap();
    drop(target);
    cluster.start(0).await;
    let digest = file.checkpoint.initial_digest();
    cluster.wait_for_halt(0, &format!("set notary.ordering.initialDigest to {digest}")).await;
}
