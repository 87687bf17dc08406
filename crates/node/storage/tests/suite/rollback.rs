//! Tests the detection of lost commits, the high-water mark and the quarantine.

use std::path::Path;
use std::sync::Arc;

use quorate_flow::PartitionSet;
use quorate_ledger::Timestamp;
use quorate_storage::Engine::{self, Postgres, Sqlite};
use quorate_storage::lease::{self, Candidate, Policy};
use quorate_storage::{
    CommitError, Error, Frontier, NotaryCommit, Operation, Position, Protection, QuarantineCause,
    Relevance, Store, UnitOfWork, migrate, simulation,
};
use quorate_testkit::assert_contains;
use quorate_testkit::poll::until;
use quorate_testkit::postgres::{self, PostgresOptions, ReplicationMode, multi_host_url};
use rstest::rstest;
use tokio::task::block_in_place;

use crate::shared_leases::{SHARED, candidate};
use crate::support::*;
use crate::writers::join;

/// The tables that these tests write to.
const TABLES: [&str; 6] =
    ["leases", "lease_history", "commit_logs", "partitions", "database_state", "settings"];

async fn back_up(db: &Db) {
    let copy = |table| format!("CREATE TABLE old_{table} AS SELECT * FROM {table};");
    db.run_sql(&TABLES.map(copy).concat()).await;
}

/// Restores the backup in place, so that the connections and the PostgreSQL timeline stay the same.
async fn restore(db: &Db) {
    let copy =
        |table| format!("DELETE FROM {table}; INSERT INTO {table} SELECT * FROM old_{table};");
    let sql = format!("BEGIN; {} COMMIT", TABLES.map(copy).concat());
    db.run_sql(&sql).await;
}

fn protection(directory: &Path, machine: &str) -> Protection {
    Protection {
        mark: directory.join(machine),
        instance: holder(machine).instance(),
        owner_setting: "owner",
        owner: "us".to_owned(),
        holds_spent_states: true,
        is_command: false,
    }
}

/// Opens the database as a new process on `machine` would.
async fn protected(db: &Db, directory: &Path, machine: &str) -> Store {
    let store = db.store().await;
    store.protect(protection(directory, machine)).await.unwrap()
}

fn frontier(node: &Node) -> Frontier {
    node.writer.evidence().frontier()
}

/// Returns whether the evidence of `reader` names the last commit of `writer`.
fn covers(reader: &Node, writer: &Node) -> bool {
    frontier(reader).positions().any(|position| *position == writer.position())
}

#[track_caller]
fn quarantine_reason(result: Result<(), Error>) -> String {
    match result {
        Err(Error::Quarantined { reason }) => reason,
        other => panic!("{other:?}"),
    }
}

async fn assert_stopped_by_quarantine(node: &Node) {
    let error = node.commit_error(UnitOfWork::setting("late", None)).await;
    let CommitError::Fenced(cause) = &error else { panic!("{error:?}") };
    assert!(matches!(**cause, Error::Quarantined { .. }), "{cause}");
    assert!(node.store.quarantine_status().await.unwrap().is_some());
}

/// Does what a recovery command does.
async fn recover(store: &Store) {
    let fence = take_lease(store, "a").await;
    let (writer, service) = store.recovery_writer(fence, Relevance::default());
    tokio::spawn(service.run());
    writer.commit(UnitOfWork::of(Operation::RecordRestore)).await.unwrap();
    assert!(store.quarantine_status().await.unwrap().is_some());
    writer.commit(UnitOfWork::of(Operation::LiftQuarantine)).await.unwrap();
    assert!(writer.evidence().frontier().is_empty());
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn writer_notices_lost_commits(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = node(&db).await;
    node.set("name", "kept").await;
    back_up(&db).await;
    node.set("name", "lost").await;
    assert_eq!(node.position().commit, 3);
    restore(&db).await;
    assert_stopped_by_quarantine(&node).await;
    let reason = node.store.quarantine_status().await.unwrap().unwrap();
    assert_contains(&reason, "ends at commit 2 but had reached commit 3");
    assert_eq!(node.store.quarantine_cause().await.unwrap(), Some(QuarantineCause::LostCommits));
    // The flag also stops a writer that has no evidence.
    assert_stopped_by_quarantine(&start_writer(db.store().await, "b").await).await;
}

/// The fork has issued the same generation again, and has more commits than the lost history.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn fork_that_overtook_is_a_rollback(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let first = node(&db).await;
    first.set("name", "kept").await;
    back_up(&db).await;
    first.set("name", "lost").await;
    let second = start_writer(db.store().await, "b").await;
    second.set("name", "lost").await;
    restore(&db).await;
    let fork = start_writer(db.store().await, "c").await;
    assert_eq!(fork.position().generation, second.position().generation);
    for _ in 0..5 {
        fork.set("name", "forked").await;
    }
    fork.store.verify_frontier(&frontier(&fork), "a peer").await.unwrap();
    for (node, loss) in [
        (&first, "1 ends at commit 2 but had reached commit 3"),
        (&second, "lost all commits of lease generation 2"),
    ] {
        let verified = fork.store.verify_frontier(&frontier(node), "a peer").await;
        assert_contains(&quarantine_reason(verified), loss);
        assert_eq!(fork.store.quarantine_cause().await.unwrap(), Some(QuarantineCause::Witness));
        // The flag keeps its first reason, and would stop the writers below.
        let lift = "UPDATE database_state SET quarantine = NULL";
        db.run_sql(lift).await;
    }
    // The token of the lost term is worthless, although its generation is current.
    let fence = second.writer.fence();
    assert!(lease::renew(&second.store, fence).await.is_err());
    lease::release(&second.store, fence).await.unwrap();
    fork.set("name", "forked").await;
    assert_stopped_by_quarantine(&second).await;
    assert_stopped_by_quarantine(&fork).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn marks_outlive_restarts_until_recovery(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let restart = async |machine| protected(&db, marks.path(), machine).await;
    let node = start_writer(restart("active").await, "active").await;
    assert!(!node.store.had_mark());
    back_up(&db).await;
    node.set("name", "lost").await;
    restart("standby").await.verify().await.unwrap();
    let command = async |machine| {
        let mut protection = protection(marks.path(), machine);
        protection.is_command = true;
        db.store().await.protect(protection).await.unwrap()
    };
    command("nowhere").await.verify().await.unwrap();
    assert!(!marks.path().join("nowhere").exists());
    drop(node);
    restore(&db).await;
    quarantine_reason(command("active").await.verify().await);
    let mut incarnation = 0;
    for _ in 0..2 {
        for machine in ["active", "standby"] {
            restore(&db).await;
            let store = restart(machine).await;
            assert!(store.had_mark());
            assert_contains(&quarantine_reason(store.verify().await), "high-water mark");
        }
        // An instance without a mark finds the flag.
        quarantine_reason(restart("new").await.verify().await);
        let store = restart("active").await;
        recover(&store).await;
        let previous = std::mem::replace(&mut incarnation, store.incarnation().await.unwrap());
        assert!(incarnation > previous);
        store.verify().await.unwrap();
        start_writer(store, "active").await.set("name", "new").await;
        restart("standby").await.verify().await.unwrap();
    }
}

/// The mark moves to its other block only after a sync, so two synced updates change both blocks.
#[tokio::test(flavor = "multi_thread")]
async fn mark_is_synced_after_each_notary_decision() {
    let db = database(Sqlite).await;
    let marks = tempfile::tempdir().unwrap();
    let node = start_writer(protected(&db, marks.path(), "a").await, "a").await;
    let read_mark = || std::fs::read(marks.path().join("a")).unwrap();
    let before = read_mark();
    for _ in 0..2 {
        let mut unit = UnitOfWork::new();
        unit.notary = Some(NotaryCommit {
            entries: Vec::new(),
            build_responses: Arc::new(|_| Ok(Vec::new())),
        });
        node.commit(unit).await;
    }
    let after = read_mark();
    let block = before.len() / 2;
    assert!(before[..block] != after[..block] && before[block..] != after[block..]);
}

/// The lost terms were timed by a server whose clock was a day ahead.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn recovery_voids_evidence_from_the_future(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let old = node(&db).await;
    lease::release(&old.store, old.writer.fence()).await.unwrap();
    back_up(&db).await;
    db.run_sql("UPDATE commit_logs SET started_at = started_at + 86400000000").await;
    let mut positions = Vec::new();
    for machine in ["b", "c", "d"] {
        positions.push(join(old.store.clone(), machine).await.position());
    }
    let lost = Frontier::from_iter(positions);
    restore(&db).await;
    let reason = quarantine_reason(old.store.verify_frontier(&lost, "a witness").await);
    assert_contains(&reason, "according to a witness");
    recover(&old.store).await;
    old.store.verify_frontier(&lost, "a witness").await.unwrap();
    let new = start_writer(old.store.clone(), "b").await.position();
    assert!(lost.positions().all(|lost| new.started > lost.started));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn emptied_or_swapped_database_is_refused(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let node = start_writer(protected(&db, marks.path(), "a").await, "a").await;
    node.set("owner", "us").await;

    let other = database(engine).await;
    let tableless = other.empty_store().await;
    let tableless = tableless.protect(protection(marks.path(), "a")).await;
    assert_contains(&quarantine_reason(tableless.unwrap().verify().await), "emptied");
    let store = protected(&other, marks.path(), "a").await;
    assert_contains(&quarantine_reason(store.verify().await), "emptied");
    assert_eq!(store.quarantine_cause().await.unwrap(), Some(QuarantineCause::Other));
    other.run_sql("UPDATE database_state SET quarantine = NULL").await;

    // A database that another node uses is not written to, whether or not it names its owner.
    let theirs = start_writer(other.store().await, "x").await;
    quarantine_reason(store.verify().await);
    theirs.set("owner", "them").await;
    let error = store.verify().await.unwrap_err();
    assert!(matches!(error, Error::OtherOwner { .. }), "{error}");
    assert_eq!(store.quarantine_status().await.unwrap(), None);
    // Another database of the same node is quarantined.
    theirs.set("owner", "us").await;
    quarantine_reason(store.verify().await);
    assert_stopped_by_quarantine(&theirs).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn deleted_lease_row_neither_is_nor_hides_a_rollback(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let store = protected(&db, marks.path(), "a").await;
    let old = start_writer(store.clone(), "a").await;
    old.set("name", "value").await;
    db.run_sql("DELETE FROM leases").await;
    store.verify().await.unwrap();
    assert!(is_fenced(&old.commit_error(UnitOfWork::new()).await));
    let new = start_writer(store.clone(), "a").await;
    let verified = store.verify_frontier(&frontier(&old), "a peer").await;
    verified.unwrap();
    back_up(&db).await;
    new.set("name", "lost").await;
    restore(&db).await;
    db.run_sql("DELETE FROM leases").await;
    quarantine_reason(store.verify().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_worker_stops_all_others() {
    let db = database(Postgres).await;
    let worker = async |name: &str| {
        let store = db.store().await;
        let mut candidate = Candidate::new(&store, name, holder(name), Policy::Always);
        with_fence(store, acquired(candidate.try_acquire().await))
    };
    let workers = [worker("1").await, worker("2").await, worker("3").await];
    back_up(&db).await;
    workers[0].set("name", "lost").await;
    restore(&db).await;
    assert_stopped_by_quarantine(&workers[0]).await;
    assert_stopped_by_quarantine(&workers[1]).await;
    // A worker that missed the whole quarantine must not continue in its void term.
    recover(&workers[0].store).await;
    assert!(is_fenced(&workers[2].commit_error(UnitOfWork::new()).await));
}

/// The terms overlap, so the older one can have the latest commit.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn commit_of_older_term_raises_mark(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let restart = async |machine| protected(&db, marks.path(), machine).await;
    let older = join(restart("a").await, "a").await;
    let younger = join(restart("b").await, "b").await;
    younger.set("name", "kept").await;
    older.store.verify().await.unwrap();
    back_up(&db).await;
    older.set("name", "lost").await;
    younger.store.verify().await.unwrap();
    for machine in ["a", "b"] {
        restore(&db).await;
        quarantine_reason(restart(machine).await.verify().await);
    }
}

/// The survivor has lost no commit of its own, and its next one would replace the evidence.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn fork_cannot_erase_evidence_of_other_instance(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let survivor = join(protected(&db, marks.path(), "a").await, "a").await;
    let dead = join(db.store().await, "b").await;
    let unaware = join(db.store().await, "c").await;
    survivor.set("name", "kept").await;
    back_up(&db).await;
    dead.set("name", "lost").await;
    survivor.store.covered().setting("name").await.unwrap();
    restore(&db).await;
    for _ in 0..3 {
        unaware.set("name", "forked").await;
    }
    assert_stopped_by_quarantine(&survivor).await;
    assert_stopped_by_quarantine(&unaware).await;
    let reason = survivor.store.quarantine_status().await.unwrap().unwrap();
    assert_contains(&reason, "according to the high-water mark");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn mark_follows_numbers_back_after_recovery(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let restart = async || protected(&db, marks.path(), "a").await;
    let old = join(restart().await, "a").await;
    back_up(&db).await;
    for _ in 0..10 {
        old.set("name", "lost").await;
    }
    restore(&db).await;
    quarantine_reason(old.store.verify().await);
    recover(&old.store).await;
    let new = start_writer(restart().await, "a").await;
    let drop_backup = TABLES.map(|table| format!("DROP TABLE old_{table};"));
    db.run_sql(&drop_backup.concat()).await;
    back_up(&db).await;
    new.set("name", "lost again").await;
    assert!(new.position().commit < old.position().commit);
    restore(&db).await;
    quarantine_reason(restart().await.verify().await);
}

/// An instance sends the messages that others have queued, which may hold notary signatures.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn relayed_commit_is_witnessed_and_synced(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let relay = join(protected(&db, marks.path(), "a").await, "a").await;
    let origin = join(db.store().await, "b").await;
    let read_mark = || std::fs::read(marks.path().join("a")).unwrap();
    let before = read_mark();
    for number in 1..=2 {
        let mut unit = UnitOfWork::new();
        unit.outgoing.push(envelope(&them(), number));
        origin.commit(unit).await;
        assert_eq!(relay.queued_after(number - 1).await, 1);
        assert!(covers(&relay, &origin));
    }
    let after = read_mark();
    let block = before.len() / 2;
    assert!(before[..block] != after[..block] && before[block..] != after[block..]);
}

/// The instance `b` has lost no commit of its own, so only the timeline shows what others may have
/// lost.
#[rstest]
#[case::asynchronous(ReplicationMode::Asynchronous, "a", true)]
#[case::synchronous(ReplicationMode::Synchronous, "a", false)]
#[case::single_instance(ReplicationMode::Asynchronous, "b", false)]
#[tokio::test(flavor = "multi_thread")]
async fn notary_failover_needs_synchronous_replica(
    #[case] mode: ReplicationMode,
    #[case] first_holder: &str,
    #[case] is_quarantined: bool,
) {
    let options = PostgresOptions { durable: false, settings: Vec::new() };
    let primary = postgres::Postgres::start(&options).unwrap();
    primary.create_database("node").unwrap();
    let replica = primary.start_replica(mode).unwrap();
    let url = multi_host_url(&[primary.port(), replica.port()], "node");
    let store = Store::connect(url.parse().unwrap(), vec![coins()]).await;
    let marks = tempfile::tempdir().unwrap();
    let store = store.unwrap().protect(protection(marks.path(), "b")).await;
    let store = store.unwrap();
    migrate::execute(&store).await.unwrap();
    take_lease(&store, first_holder).await;
    let node = start_writer(store.clone(), "b").await;
    node.set("name", "value").await;
    block_in_place(|| {
        replica.catch_up_with(&primary).unwrap();
        primary.kill().and_then(|()| replica.promote()).unwrap();
    });
    // The writer checks before its first commit on the new primary.
    let committed = node.writer.commit(UnitOfWork::new()).await;
    assert_eq!(committed.is_err(), is_quarantined, "{committed:?}");
    let verified = until("the pool has reconnected", async || {
        let verified = store.verify().await;
        (!verified.as_ref().is_err_and(Error::is_transient)).then_some(verified)
    })
    .await;
    if is_quarantined {
        assert_contains(&quarantine_reason(verified), "timeline 2");
        recover(&store).await;
    }
    store.verify().await.unwrap();
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn each_kind_of_covered_read_raises_the_mark(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let reader = join(protected(&db, marks.path(), "a").await, "a").await;
    let other = join(db.store().await, "b").await;
    let covered = reader.store.covered();
    for kind in ["statement", "batch", "snapshot"] {
        other.set("name", kind).await;
        for (store, is_covered) in [(&reader.store, false), (&*covered, true)] {
            match kind {
                "statement" => drop(store.setting("name").await.unwrap()),
                "batch" => drop(store.flow_headers(&[flow(1)]).await.unwrap()),
                _ => drop(store.unfinished_flows(PartitionSet::ALL, None, 1).await.unwrap()),
            }
            assert_eq!(covers(&reader, &other), is_covered, "{kind}");
        }
    }
}

/// The former holder has not noticed the takeover, and returns its successor's commit to a client.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn read_after_a_takeover_raises_the_mark(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let former = start_writer(protected(&db, marks.path(), "a").await, "a").await;
    former.set("name", "kept").await;
    back_up(&db).await;
    let successor = start_writer(db.store().await, "b").await;
    successor.set("name", "lost").await;
    assert_eq!(former.store.covered().setting("name").await.unwrap().as_deref(), Some("lost"));
    restore(&db).await;
    quarantine_reason(former.store.verify().await);
}

/// The database appears to have failed over from an asynchronously replicated timeline.
#[tokio::test(flavor = "multi_thread")]
async fn only_a_notary_instance_checks_the_timeline() {
    let db = database(Postgres).await;
    let marks = tempfile::tempdir().unwrap();
    let store = db.store().await;
    take_lease(&store, "other").await;
    db.run_sql("UPDATE database_state SET timeline = 7, synchronous = 0").await;
    let ordinary = Protection { holds_spent_states: false, ..protection(marks.path(), "a") };
    let ordinary = store.clone().protect(ordinary).await.unwrap();
    ordinary.verify_as_instance().await.unwrap();

    let command = Protection { is_command: true, ..protection(marks.path(), "b") };
    let command = store.protect(command).await.unwrap();
    command.verify().await.unwrap();
    start_writer(command.clone(), "b").await.set("name", "value").await;
    assert_contains(&quarantine_reason(command.verify_as_instance().await), "timeline 1");
}

/// The mark moves to its other block only after a sync.
#[tokio::test(flavor = "multi_thread")]
async fn ordinary_commits_leave_the_sync_to_the_caller() {
    let db = database(Sqlite).await;
    let marks = tempfile::tempdir().unwrap();
    let path = marks.path().join("a");
    let node = start_writer(protected(&db, marks.path(), "a").await, "a").await;
    let empty = std::fs::read(&path).unwrap();
    let blocks_in_use = async || {
        node.set("name", "value").await;
        assert_eq!(simulation::read_mark(&path), frontier(&node));
        let bytes = std::fs::read(&path).unwrap();
        bytes.chunks(empty.len() / 2).filter(|block| !empty.starts_with(block)).count()
    };
    assert_eq!([blocks_in_use().await, blocks_in_use().await], [1, 1]);
    // The second call has nothing to write.
    node.store.sync_mark().await.unwrap();
    node.store.sync_mark().await.unwrap();
    let synced = std::fs::read(&path).unwrap();
    assert!(synced.chunks(empty.len() / 2).any(|block| empty.starts_with(block)));
    assert_eq!(blocks_in_use().await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn uncovered_read_leaves_the_mark_alone() {
    let db = database(Sqlite).await;
    let marks = tempfile::tempdir().unwrap();
    let reader = join(protected(&db, marks.path(), "a").await, "a").await;
    reader.set("name", "own").await;
    let before = frontier(&reader);
    join(db.store().await, "b").await.set("name", "foreign").await;
    reader.store.covered().uncovered().setting("name").await.unwrap();
    assert_eq!(frontier(&reader), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_writer_neither_produces_nor_uses_evidence() {
    let db = database(Sqlite).await;
    let marks = tempfile::tempdir().unwrap();
    let store = protected(&db, marks.path(), "a").await;
    let fence = acquired(candidate(&store, "a", SHARED).try_acquire().await);
    store.verify().await.unwrap();
    let mark = simulation::read_mark(&marks.path().join("a"));
    assert!(!mark.is_empty());
    let (writer, service) = store.recovery_writer(fence, Relevance::default());
    tokio::spawn(service.run());
    back_up(&db).await;
    writer.commit(UnitOfWork::new()).await.unwrap();
    assert!(writer.evidence().frontier().is_empty());
    assert_eq!(simulation::read_mark(&marks.path().join("a")), mark);
    restore(&db).await;
    assert!(is_fenced(&writer.commit(UnitOfWork::new()).await.unwrap_err()));
    assert_eq!(store.quarantine_status().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn evidence_counts_from_the_recorded_restore_onwards() {
    let db = database(Sqlite).await;
    let node = node(&db).await;
    let store = &node.store;
    let lost = Position { commit: 99, ..node.position() };
    quarantine_reason(store.verify_frontier(&lost.clone().into(), "a peer").await);
    assert!(store.has_unrecorded_rollback().await.unwrap());
    recover(store).await;
    assert!(!store.has_unrecorded_rollback().await.unwrap());

    let restored_at = 1 << 60;
    db.run_sql(&format!("UPDATE database_state SET valid_from = {restored_at}")).await;
    let started_at = |micros| {
        Frontier::from(Position { started: Timestamp::from_micros(micros), ..lost.clone() })
    };
    store.verify_frontier(&started_at(restored_at - 1), "a peer").await.unwrap();
    quarantine_reason(store.verify_frontier(&started_at(restored_at), "a peer").await);
    assert!(store.has_unrecorded_rollback().await.unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_check_is_not_a_rollback() {
    let db = database(Sqlite).await;
    let store = db.store().await;
    let unreadable = "DROP TABLE commit_logs; CREATE VIEW commit_logs AS SELECT * FROM commit_logs";
    db.run_sql(unreadable).await;
    let error = store.verify().await.unwrap_err();
    assert!(matches!(error, Error::Database { .. }), "{error}");
}

/// Commits that overlap can be lost in either order, so neither is evidence of the other.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn mark_shows_the_loss_of_any_one_log(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let reader = join(protected(&db, marks.path(), "a").await, "a").await;
    let others = [join(db.store().await, "b").await, join(db.store().await, "c").await];
    for other in &others {
        other.set("name", "value").await;
    }
    reader.store.covered().setting("name").await.unwrap();
    reader.set("name", "later").await;
    back_up(&db).await;
    let witness = frontier(&reader);
    for slot in 0..3 {
        let lose = format!("UPDATE commit_logs SET commits = commits - 1 WHERE slot = {slot}");
        db.run_sql(&lose).await;
        quarantine_reason(protected(&db, marks.path(), "a").await.verify().await);
        restore(&db).await;
        db.run_sql(&lose).await;
        quarantine_reason(reader.store.verify_frontier(&witness, "a peer").await);
        restore(&db).await;
    }
    reader.store.verify().await.unwrap();
}

/// Notary workers hold exclusive leases on one database, and report each other's spends.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn witness_of_an_idle_worker_covers_its_reads(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let worker = async |name: &str| {
        let store = protected(&db, marks.path(), name).await;
        let mut candidate = Candidate::new(&store, name, holder(name), Policy::Always);
        with_fence(store, acquired(candidate.try_acquire().await))
    };
    let idle = worker("1").await;
    let busy = worker("2").await;
    back_up(&db).await;
    busy.set("name", "lost").await;
    idle.store.covered().setting("name").await.unwrap();
    let witness = frontier(&idle);
    restore(&db).await;
    quarantine_reason(db.store().await.verify_frontier(&witness, "a member").await);
}

/// A slot that is not used again keeps its position, which only the recorded restore makes void.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn lost_slot_stays_void_after_recovery(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let marks = tempfile::tempdir().unwrap();
    let restart = async || protected(&db, marks.path(), "a").await;
    let old = join(restart().await, "a").await;
    back_up(&db).await;
    join(db.store().await, "b").await.set("name", "lost").await;
    old.store.verify().await.unwrap();
    restore(&db).await;
    quarantine_reason(old.store.verify().await);
    recover(&old.store).await;
    let new = start_writer(restart().await, "a").await;
    new.set("name", "new").await;
    new.store.verify().await.unwrap();
    assert_eq!(frontier(&new).positions().count(), 2);
    new.store.verify_frontier(&frontier(&new), "a peer").await.unwrap();
}

/// A view makes the connections for reads lack the last commit, as those to a former primary would.
#[tokio::test(flavor = "multi_thread")]
async fn read_from_a_former_primary_fails() {
    let db = database(Postgres).await;
    let marks = tempfile::tempdir().unwrap();
    let node = start_writer(protected(&db, marks.path(), "a").await, "a").await;
    node.set("name", "value").await;
    db.run_sql(
        "ALTER TABLE commit_logs RENAME TO logs;
         CREATE VIEW commit_logs AS SELECT id, slot, is_latest, generation, started_at,
             commits - CAST(current_setting('plan_cache_mode') <> 'auto' AS INTEGER) AS commits
         FROM logs",
    )
    .await;
    let error = node.store.covered().setting("name").await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    // Its caller would skip the messages that such a connection lacks.
    let error = node.store.inbox_page(&stream(), 0, 1).await.unwrap_err();
    assert!(error.is_transient(), "{error}");
    node.store.verify().await.unwrap();
}
