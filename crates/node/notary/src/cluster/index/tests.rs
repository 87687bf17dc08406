use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_identity::SecureHash;
use quorate_ledger::Timestamp;
use quorate_runtime::tasks::lock;
use quorate_storage::{NotarisedTransaction, ReplicaCommit, ReplicaUpdate, Spends, UnitOfWork};
use quorate_testkit::{assert_contains, directory, poll};
use tempfile::{TempDir, tempdir};

use super::tree::REBUILD_FILE;
use super::*;
use crate::cluster::fixture::{Fixture, record};
use crate::cluster::{
    Checkpoint, LogBlock, LogPosition, NotServing, SpentReader, find_spent_state, follower,
    snapshot,
};

const PAGE_TRANSACTIONS: usize = 70;

const QUIET: OnProgress<'static> = &|_, _, _| {};

fn id(name: &str) -> TxId {
    TxId::new(SecureHash::sha256(name.as_bytes()))
}

/// Returns transactions that each spend two states.
fn spends(name: &str) -> Spends {
    let mut spends = Spends::default();
    for number in 0..PAGE_TRANSACTIONS {
        let tx = id(&format!("{name} {number}"));
        let source = id(&format!("source of {name} {number}"));
        spends.states.extend([1, 256].map(|index| (StateRef::new(source, index), tx)));
        spends.transactions.push(NotarisedTransaction {
            tx,
            requester: "O=Bank, L=Oslo, C=NO".to_owned(),
            request_signature: Vec::new(),
            committed_at: Timestamp::from_micros(number as i64),
        });
    }
    spends
}

/// A worker's database with a history.
struct History {
    fixture: Fixture,
    pages: Vec<HistoryPage>,
}

impl History {
    async fn new(names: &[&str]) -> Self {
        Self::of(names.iter().map(|name| spends(name)).collect(), |_| {}).await
    }

    /// `edit` changes the pages after their digests are computed.
    async fn of(spends: Vec<Spends>, edit: fn(&mut Vec<HistoryPage>)) -> Self {
        let mut head = HistoryHead::EMPTY;
        let mut pages = Vec::new();
        for spends in spends {
            head = head.after(&spends);
            pages.push(HistoryPage { head, spends });
        }
        edit(&mut pages);
        let fixture = Fixture::new().await;
        let update = ReplicaUpdate { pages: pages.clone(), ..ReplicaUpdate::default() };
        let mut unit = UnitOfWork::new();
        unit.notary_replica = Some(ReplicaCommit { version: 0, update });
        fixture.shared.context.writer.commit(unit).await.unwrap();
        Self { fixture, pages }
    }

    fn store(&self) -> &Store {
        &self.fixture.shared.context.store
    }

    fn spent(&self) -> BTreeMap<StateRef, TxId> {
        self.pages.iter().flat_map(|page| page.spends.states.clone()).collect()
    }

    /// Returns the index, and whether it was complete without adding pages.
    async fn open(&self, directory: &Path) -> Result<(Index, bool)> {
        let was_complete = AtomicBool::new(true);
        let progress = |_: &str, _, _| was_complete.store(false, Ordering::Relaxed);
        let end = self.pages.last().unwrap().head;
        let index = Index::open(directory, self.store(), end, &progress).await?;
        Ok((index, was_complete.load(Ordering::Relaxed)))
    }

    /// Builds an index whose first `tables` pages are each in a table, and the others in the journal.
    /// Also returns the length of the journal after each page.
    fn build(&self, tables: usize) -> (TempDir, Vec<usize>) {
        let directory = tempdir().unwrap();
        let mut lengths = Vec::new();
        for (number, page) in self.pages.iter().enumerate() {
            let tree = Tree::open(directory.path()).unwrap();
            tree.append(std::slice::from_ref(page)).unwrap();
            if number < tables {
                tree.flush();
            }
            drop(tree);
            // Opening removes the journal's preallocated space.
            drop(Tree::open(directory.path()).unwrap());
            lengths.push(fs::read(directory.path().join(JOURNAL)).unwrap().len());
        }
        (directory, lengths)
    }

    /// Fails if a read fails, and panics if one returns a wrong result.
    async fn read_all(&self, index: &Index) -> Result<()> {
        let spent = self.spent();
        let states = Vec::from_iter(spent.keys().copied());
        assert!(index.consumers(&states).await? == spent, "a spent state counts as unspent");
        let transactions = BTreeSet::from_iter(spent.into_values());
        let found = index.notarised(&Vec::from_iter(transactions.clone())).await?;
        assert!(found == transactions, "a notarised transaction counts as unknown");
        Ok(())
    }

    /// Asserts that the index is right, at the latest after one failed read.
    async fn assert_recovers(&self, directory: &Path) {
        let (index, _) = self.open(directory).await.unwrap();
        if self.read_all(&index).await.is_err() {
            assert_contains(&index.failure().await, "cannot use the index");
            index.close().await;
            self.assert_rebuilds(directory).await;
        }
    }

    async fn assert_rebuilds(&self, directory: &Path) {
        let (index, was_complete) = self.open(directory).await.unwrap();
        self.read_all(&index).await.unwrap();
        assert!(!was_complete);
        let entries = 3 * PAGE_TRANSACTIONS * self.pages.len();
        assert_eq!(index.0.tree.count_entries(), entries + 1, "one for each key, and one head");
    }
}

const JOURNAL: &str = "tree/0.jnl";
const FIRST_TABLE: &str = "tree/keyspaces/1/tables/0";

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

fn copy_of(original: &TempDir) -> TempDir {
    let copy = tempdir().unwrap();
    directory::copy(original.path(), copy.path()).unwrap();
    copy
}

#[tokio::test]
async fn intact_index_is_kept_and_a_stale_one_is_extended() {
    let history = History::new(&["a", "b", "c"]).await;
    let (files, _) = history.build(2);
    let (index, was_complete) = history.open(files.path()).await.unwrap();
    history.read_all(&index).await.unwrap();
    assert!(was_complete && index.has_notarised());
    let unspent = StateRef::new(id("source of a 0"), 0);
    assert!(index.consumers(&[unspent]).await.unwrap().is_empty());

    let (stale, _) = History::new(&["a", "b"]).await.build(1);
    let (index, _) = history.open(stale.path()).await.unwrap();
    history.read_all(&index).await.unwrap();
    assert_eq!(index.0.tree.count_entries(), 9 * PAGE_TRANSACTIONS + 3, "it has three heads");
}

#[tokio::test]
async fn missing_foreign_or_later_index_is_rebuilt() {
    let history = History::new(&["a", "b"]).await;
    history.assert_rebuilds(&tempdir().unwrap().path().join("missing")).await;
    for other in [&["a", "x"][..], &["a", "b", "c"], &["x"]] {
        let (files, _) = History::new(other).await.build(1);
        history.assert_rebuilds(files.path()).await;
    }
}

#[tokio::test]
async fn no_damage_to_any_file_makes_a_state_unspent() {
    let history = History::new(&["a", "b", "c"]).await;
    let (original, _) = history.build(2);
    let places = quorate_testkit::tier::scale(3, 40);
    for file in files_below(original.path()) {
        let bytes = fs::read(&file).unwrap();
        let mut damaged = vec![None, Some(Vec::new()), Some(bytes[..bytes.len() / 2].to_vec())];
        for offset in (0..bytes.len()).step_by(bytes.len().div_ceil(places).max(1)) {
            let mut changed = bytes.clone();
            changed[offset..].iter_mut().take(8).for_each(|byte| *byte = !*byte);
            damaged.push(Some(changed));
        }
        let name = file.strip_prefix(original.path()).unwrap();
        for (number, content) in damaged.into_iter().enumerate() {
            println!("damage {number} of {}", name.display());
            let copy = copy_of(&original);
            match content {
                Some(content) => fs::write(copy.path().join(name), content).unwrap(),
                None => fs::remove_file(copy.path().join(name)).unwrap(),
            }
            history.assert_recovers(copy.path()).await;
        }
    }
}

/// `fjall` leaves such a gap when it cuts a damaged journal that is not the last one.
#[tokio::test]
async fn gap_in_the_journal_is_detected() {
    let history = History::new(&["a", "b", "c"]).await;
    let (files, lengths) = history.build(0);
    let mut journal = fs::read(files.path().join(JOURNAL)).unwrap();
    journal.drain(lengths[0]..lengths[1]);
    fs::write(files.path().join(JOURNAL), journal).unwrap();
    history.assert_rebuilds(files.path()).await;
}

#[tokio::test]
async fn table_of_another_index_is_detected() {
    let history = History::new(&["a", "b"]).await;
    let (files, _) = history.build(1);
    let (other, _) = History::new(&["x"]).await.build(1);
    fs::copy(other.path().join(FIRST_TABLE), files.path().join(FIRST_TABLE)).unwrap();
    history.assert_rebuilds(files.path()).await;
}

/// Returns an index that has the whole history in its first table.
async fn open_flushed(history: &History, directory: &Path) -> Index {
    let (index, _) = history.open(directory).await.unwrap();
    index.0.tree.flush();
    index.0.tree.check_tables().unwrap();
    index
}

/// Overwrites one block of the first table with another, so that each still has a valid checksum.
fn misplace_block(directory: &Path) {
    edit_blocks(directory, |source, target| target.copy_from_slice(source));
}

fn swap_blocks(directory: &Path) {
    edit_blocks(directory, |one, other| one.swap_with_slice(other));
}

/// Changes two blocks of the first table that are equally long.
fn edit_blocks(directory: &Path, edit: fn(&mut [u8], &mut [u8])) {
    let path = directory.join(FIRST_TABLE);
    let mut table = fs::read(&path).unwrap();
    // Every block starts with the same magic number.
    let starts = (0..table.len()).filter(|start| table[*start..].starts_with(&table[..4]));
    let starts = Vec::from_iter(starts);
    let blocks = Vec::from_iter(starts.windows(2).map(|pair| pair[0]..pair[1]));
    let mut pairs =
        blocks.iter().flat_map(|first| blocks.iter().map(move |second| (first, second)));
    let (one, other) = pairs.find(|(one, other)| one != other && one.len() == other.len()).unwrap();
    let [one, other] = table.get_disjoint_mut([one.clone(), other.clone()]).unwrap();
    edit(one, other);
    rewrite(&path, &table);
}

/// Writes a file in place, and restores its modification time, as `cp -p` would.
fn rewrite(path: &Path, content: &[u8]) {
    let before = fs::metadata(path).unwrap();
    let changed_at = |it: &fs::Metadata| (it.ctime(), it.ctime_nsec());
    // The clock of a file system may advance only every few milliseconds.
    while changed_at(&fs::metadata(path).unwrap()) == changed_at(&before) {
        let mut file = fs::File::options().write(true).open(path).unwrap();
        file.write_all(content).unwrap();
        file.set_modified(before.modified().unwrap()).unwrap();
    }
}

#[tokio::test]
async fn block_in_the_place_of_another_is_detected() {
    let history = History::new(&["a", "b", "c", "d"]).await;
    let files = tempdir().unwrap();
    open_flushed(&history, files.path()).await.close().await;
    misplace_block(files.path());
    assert_contains(
        &Tree::open(files.path()).err().unwrap().to_string(),
        "table 0: its file is damaged",
    );
}

#[tokio::test]
async fn block_that_is_misplaced_in_an_open_index_is_detected() {
    let history = History::new(&["a", "b", "c", "d"]).await;
    let faults: [fn(&Index); 3] = [
        |_| {},
        |index| index.0.tree.compact(),
        // The library's file descriptor still refers to the damaged file.
        |index| {
            let directory = &index.0.directory;
            fs::rename(directory.join("intact"), directory.join(FIRST_TABLE)).unwrap();
        },
    ];
    for fault in faults {
        for is_read in [true, false] {
            let files = tempdir().unwrap();
            let index = open_flushed(&history, files.path()).await;
            fs::copy(files.path().join(FIRST_TABLE), files.path().join("intact")).unwrap();
            misplace_block(files.path());
            fault(&index);
            if is_read {
                history.read_all(&index).await.unwrap_err();
                history.read_all(&index).await.unwrap_err();
            }
            index.close().await;
            let (index, _) = history.open(files.path()).await.unwrap();
            history.read_all(&index).await.unwrap();
        }
    }
}

/// The compaction writes the damage to a new table, whose checksum is valid.
#[tokio::test]
async fn damage_that_a_compaction_has_copied_is_detected() {
    let history = History::new(&["a", "b", "c", "d"]).await;
    for damage in [misplace_block, swap_blocks] {
        let files = tempdir().unwrap();
        let index = open_flushed(&history, files.path()).await;
        let table = files.path().join(FIRST_TABLE);
        let intact = fs::read(&table).unwrap();
        damage(files.path());
        index.0.tree.compact();
        rewrite(&table, &intact);
        let after_crash = copy_of(&files);
        history.assert_rebuilds(after_crash.path()).await;
        history.read_all(&index).await.unwrap_err();
    }
}

/// The remaining tables, which are none, still add up to their latest head.
#[tokio::test]
async fn loss_of_the_newest_table_is_detected() {
    let history = History::new(&["a"]).await;
    for is_opened_again in [false, true] {
        let (files, _) = history.build(usize::from(is_opened_again));
        let (index, _) = history.open(files.path()).await.unwrap();
        if !is_opened_again {
            index.0.tree.flush();
        }
        index.0.tree.lose_tables();
        assert_contains(&error_chain(&history.read_all(&index).await.unwrap_err()), "are missing");
    }
}

/// Without the saved summaries, each start would decode every entry.
#[tokio::test]
async fn summaries_are_saved_used_and_replaceable() {
    let history = History::new(&["a", "b"]).await;
    let (files, _) = history.build(2);
    let path = files.path().join("tree/summaries");
    let mut saved = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    drop(Tree::open(files.path()).unwrap());
    assert_eq!(fs::read(&path).unwrap(), saved);
    // The first sum follows the number of tables and a table's checksum.
    saved[4 + 16] ^= 1;
    fs::write(&path, saved).unwrap();
    history.assert_rebuilds(files.path()).await;
}

#[tokio::test]
async fn idle_index_reports_a_deleted_table() {
    let files = tempdir().unwrap();
    let index = open_flushed(&History::new(&["a"]).await, files.path()).await;
    fs::remove_file(files.path().join(FIRST_TABLE)).unwrap();
    let failure = tokio::time::timeout(poll::TIMEOUT, index.failure()).await;
    assert_contains(&failure.unwrap(), "table 0");
}

/// An operator would prune the channel, although no worker could use the snapshot.
#[tokio::test]
async fn history_with_a_repeat_gives_no_snapshot() {
    let history = History::new(&["a", "a"]).await;
    let shared = &history.fixture.shared;
    let checkpoint = Some(Checkpoint::initial(history.pages[1].head).encode());
    let update = ReplicaUpdate { checkpoint, ..ReplicaUpdate::default() };
    let mut unit = UnitOfWork::new();
    unit.notary_replica = Some(ReplicaCommit { version: 1, update });
    shared.context.writer.commit(unit).await.unwrap();
    let files = tempdir().unwrap();
    let path = files.path().join("snapshot");
    let worker = "O=Worker, L=Oslo, C=NO".parse().unwrap();
    let keys = &shared.options.keys;
    let created = snapshot::create(history.store(), &worker, keys, &path, files.path(), QUIET);
    assert_contains(&error_chain(&created.await.unwrap_err()), "twice");
    assert_eq!(fs::read_dir(files.path()).unwrap().count(), 0);
}

/// Recursive `chown` commands and backups with hard links must not lengthen the pause more and more.
#[tokio::test]
async fn worker_resumes_promptly_after_each_harmless_change() {
    let fixture = Fixture::new().await;
    let shared = &fixture.shared;
    let block = |block, records| LogBlock {
        position: LogPosition { block, hash: [0; 32], configuration: Arc::from([7]) },
        records,
    };
    let sealed = record().seal(&shared.options.keys);
    *lock(&fixture.log.blocks) = vec![block(0, Vec::new()), block(1, vec![sealed])];
    fixture.log.stays_open.store(true, Ordering::Relaxed);
    let test = async {
        shared.status().wait_for(|it| it.block == Some(1)).await.unwrap();
        lock(&fixture.log.blocks).clear();
        lock(&shared.index).clone().unwrap().0.tree.flush();
        // With a growing delay, these would take over two minutes.
        for _ in 0..9 {
            let open =
                async || lock(&shared.index).clone().filter(|it| it.0.failure.borrow().is_none());
            let index = poll::until("the index is open", async || open().await.ok_or("no")).await;
            index.consumers(&[]).await.unwrap();
            let table = index.0.directory.join(FIRST_TABLE);
            rewrite(&table, &fs::read(&table).unwrap());
            index.consumers(&[]).await.unwrap_err();
        }
    };
    tokio::select! {
        () = follower::run(shared) => panic!("the worker has halted"),
        finished = tokio::time::timeout(poll::TIMEOUT, test) => finished.unwrap(),
    }
}

/// A diverged worker has such a history. Its hash chain is valid.
#[tokio::test]
async fn history_with_a_repeat_is_neither_indexed_nor_searched() {
    let (state, first) = spends("a").states[5];
    let second_spend = Spends { transactions: Vec::new(), states: vec![(state, id("thief"))] };
    let mut same_page = spends("a");
    same_page.states.extend(&second_spend.states);
    for pages in [vec![spends("a"), spends("b"), second_spend], vec![same_page]] {
        let history = History::of(pages, |_| {}).await;
        let parent = tempdir().unwrap();
        let mut errors = vec![
            history.open(parent.path()).await.err(),
            history.open(parent.path()).await.err(),
            SpentReader::open(history.store(), parent.path(), QUIET).await.err(),
            find_spent_state(history.store(), &state, QUIET).await.err(),
        ];
        if history.pages.len() > 1 {
            let (stale, _) = History::new(&["a"]).await.build(1);
            errors.push(history.open(stale.path()).await.err());
        }
        let expected = format!("spends {state} twice, in {first} and in {}", id("thief"));
        for error in errors {
            assert_contains(&error.expect("the repeat is hidden").to_string(), &expected);
        }
    }
    let transactions = spends("a").transactions[..1].to_vec();
    let expected = format!("records the transaction {} twice", transactions[0].tx);
    let repeat = Spends { transactions, states: Vec::new() };
    let history = History::of(vec![spends("a"), repeat], |_| {}).await;
    let error = history.open(tempdir().unwrap().path()).await.err().unwrap();
    assert_contains(&error.to_string(), &expected);
}

/// A rebuild would stop all workers for long after a recursive `chown`.
#[tokio::test]
async fn table_that_is_touched_but_intact_is_opened_again_and_kept() {
    let history = History::new(&["a", "b", "c", "d"]).await;
    let files = tempdir().unwrap();
    let index = open_flushed(&history, files.path()).await;
    let path = files.path().join(FIRST_TABLE);
    let intact = fs::read(&path).unwrap();
    // A lookup caches the misplaced block, and the damage is undone before the check.
    misplace_block(files.path());
    index.0.tree.consumers(&Vec::from_iter(history.spent().into_keys())).unwrap();
    rewrite(&path, &intact);
    history.read_all(&index).await.unwrap_err();
    index.close().await;
    let (index, was_complete) = history.open(files.path()).await.unwrap();
    assert!(was_complete);
    history.read_all(&index).await.unwrap();
}

/// `fjall` accepts a changed table checksum or sequence number in the list.
#[tokio::test]
async fn every_byte_of_the_list_of_tables_is_verified() {
    let (original, _) = History::new(&["a"]).await.build(1);
    let keyspace = Path::new(FIRST_TABLE).ancestors().nth(2).unwrap();
    let current = fs::read(original.path().join(keyspace).join("current")).unwrap();
    let list = keyspace.join(format!("v{}", current[0]));
    let bytes = fs::read(original.path().join(&list)).unwrap();
    for offset in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[offset] ^= 1;
        fs::write(original.path().join(&list), changed).unwrap();
        assert!(Tree::open(original.path()).is_err(), "byte {offset}");
        fs::remove_file(original.path().join(REBUILD_FILE)).unwrap();
    }
}

#[test]
fn new_index_is_private_and_a_broken_link_is_explained() {
    let parent = tempdir().unwrap();
    let directory = parent.path().join(INDEX_DIRECTORY);
    drop(Tree::open(&directory).unwrap());
    assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o777, 0o700);

    let link = parent.path().join("link");
    std::os::unix::fs::symlink("missing", &link).unwrap();
    assert_contains(&Tree::open(&link).err().unwrap().to_string(), "a broken link");
}

#[tokio::test]
async fn index_in_use_is_neither_opened_nor_deleted() {
    let history = History::new(&["a"]).await;
    let (files, _) = history.build(1);
    let (index, _) = history.open(files.path()).await.unwrap();
    let refused = History::new(&["x"]).await.open(files.path()).await.err().unwrap();
    assert_contains(&error_chain(&refused), "another process is using it");
    index.close().await;
    assert!(history.open(files.path()).await.unwrap().1);
}

#[tokio::test]
async fn damaged_history_is_neither_indexed_nor_searched() {
    let edits: [fn(&mut Vec<HistoryPage>); 2] =
        [|pages| pages[1].spends.states.truncate(1), |pages| drop(pages.remove(1))];
    for edit in edits {
        let history = History::of(["a", "b", "c"].map(spends).into(), edit).await;
        let opened = history.open(tempdir().unwrap().path()).await;
        assert!(matches!(opened, Err(IndexError::DamagedHistory { page: 2 })));
        let lost = spends("b").states[1].0;
        let found = find_spent_state(history.store(), &lost, QUIET).await;
        assert!(matches!(found, Err(IndexError::DamagedHistory { page: 2 })));
    }
}

#[tokio::test]
async fn commands_read_a_migrated_history_in_key_order() {
    let Spends { transactions, states } = spends("migrated");
    let pages = vec![
        Spends { transactions, states: Vec::new() },
        Spends { transactions: Vec::new(), states },
        spends("later"),
    ];
    let history = History::of(pages, |_| {}).await;
    let parent = tempdir().unwrap();
    let reader = SpentReader::open(history.store(), parent.path(), QUIET).await.unwrap();
    let mut listed = reader.spent_states(None, 101).await.unwrap();
    listed.extend(reader.spent_states(Some(listed[100].state), 1_000).await.unwrap());
    assert!(listed.iter().map(|it| (it.state, it.consumed_by)).eq(history.spent()));
    for spent in listed.iter().step_by(20) {
        let found = find_spent_state(history.store(), &spent.state, QUIET).await.unwrap();
        assert!(spent.request.is_some() && found.as_ref() == Some(spent));
    }
    let unspent = StateRef::new(id("other"), 0);
    assert_eq!(find_spent_state(history.store(), &unspent, QUIET).await.unwrap(), None);

    let mut ids = reader.notarised_after(None, 3).await.unwrap();
    ids.extend(reader.notarised_after(Some(ids[2]), 1_000).await.unwrap());
    assert!(ids.into_iter().eq(BTreeSet::from_iter(history.spent().into_values())));
    reader.close().await;
    assert_eq!(files_below(parent.path()), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn index_of_many_flushes_and_compactions_is_complete_and_kept() {
    let pages = (0..quorate_testkit::tier::scale(80, 800)).map(|page| spends(&page.to_string()));
    let history = History::of(pages.collect(), |_| {}).await;
    let files = tempdir().unwrap();
    let tree = Tree::open(files.path()).unwrap();
    history.pages.chunks(1).for_each(|page| tree.append(page).unwrap());
    drop(tree);
    assert!(!files.path().join(FIRST_TABLE).exists(), "nothing was compacted");
    let (index, was_complete) = history.open(files.path()).await.unwrap();
    assert!(was_complete);
    history.read_all(&index).await.unwrap();
}

#[tokio::test]
async fn running_worker_stops_and_rebuilds_after_a_read_error() {
    let fixture = Fixture::new().await;
    let shared = &fixture.shared;
    let block = |block, records| LogBlock {
        position: LogPosition { block, hash: [0; 32], configuration: Arc::from([7]) },
        records,
    };
    let spent = record().entries[0].inputs.clone();
    let sealed = record().seal(&shared.options.keys);
    *lock(&fixture.log.blocks) = vec![block(0, Vec::new()), block(1, vec![sealed])];
    fixture.log.stays_open.store(true, Ordering::Relaxed);
    let mut status = shared.status();
    let is_failure = |reason: &Option<_>| matches!(reason, Some(NotServing::Index(_)));
    let test = async {
        status.wait_for(|it| it.block == Some(1)).await.unwrap();
        lock(&fixture.log.blocks).clear();
        let index = lock(&shared.index).clone().unwrap();
        index.0.tree.flush();
        let table = index.0.directory.join(FIRST_TABLE);
        fs::write(&table, vec![0; fs::read(&table).unwrap().len()]).unwrap();
        // A status query finds the damage, while the follower waits for a block.
        index.consumers(&spent).await.unwrap_err();
        drop(index);
        status.wait_for(|it| is_failure(&it.not_serving)).await.unwrap();
        assert!(lock(&shared.index).is_none());
        let rebuilt = async || lock(&shared.index).clone().ok_or("there is no index");
        let index = poll::until("the index is rebuilt", rebuilt).await;
        assert_eq!(index.consumers(&spent).await.unwrap().len(), spent.len());
    };
    tokio::select! {
        () = follower::run(shared) => panic!("the worker has halted"),
        finished = tokio::time::timeout(poll::TIMEOUT, test) => finished.unwrap(),
    }
}
