//! Tests how the writer groups units of work into transactions, and which failures it retries.

use std::time::Duration;

use futures::future::join_all;
use quorate_runtime::Metrics;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{CommitError, Committed, Relevance, UnitOfWork};
use quorate_testkit::poll::until;
use tokio::task::unconstrained;

use crate::shared_leases::HOUR;
use crate::support::*;

/// Queues all `units` before a new writer starts, and returns their results.
pub(crate) async fn commit_backlog(
    db: &Db,
    metrics: &Metrics,
    units: Vec<UnitOfWork>,
) -> Vec<Result<Committed, CommitError>> {
    let store = db.empty_store().await;
    let (writer, service) = store.writer(take_lease(&store, "a").await, Relevance::default());
    let mut commits = Vec::new();
    for unit in units {
        let mut commit = Box::pin(unconstrained(writer.commit(unit)));
        assert!(futures::poll!(&mut commit).is_pending());
        commits.push(commit);
    }
    tokio::spawn(service.with_metrics(metrics).run());
    join_all(commits).await
}

/// Commits a backlog of units with these sizes. Returns the number of units in each transaction.
async fn batches(max_units: usize, max_bytes: usize, sizes: &[usize]) -> Vec<usize> {
    let mut db = database(Sqlite).await;
    db.options.group_commit.max_units = max_units;
    db.options.group_commit.max_bytes = max_bytes;
    let store = db.store().await;
    db.run_sql(
        "CREATE TRIGGER note_commit AFTER INSERT ON settings BEGIN
             UPDATE settings SET value = (SELECT MAX(commits) FROM commit_logs)
             WHERE name = NEW.name;
         END",
    )
    .await;
    let units = sizes.iter().enumerate().map(|(number, size)| {
        let mut unit = UnitOfWork::setting(format!("unit {number:03}"), Some(String::new()));
        unit.flow_changes.push(vec![0; *size]);
        unit
    });
    for result in commit_backlog(&db, &Metrics::new(), units.collect()).await {
        result.unwrap();
    }
    let commits = store.settings("unit ").await.unwrap();
    commits.chunk_by(|one, other| one == other).map(<[_]>::len).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_ends_at_its_limit_of_units_or_bytes() {
    assert_eq!(batches(3, 100, &[1; 7]).await, [3, 3, 1]);
    assert_eq!(batches(9, 100, &[100, 50, 50, 50, 49, 2, 1]).await, [1, 2, 3, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_grow_while_the_database_is_fast() {
    // On a loaded machine, the first batch can be slow.
    until("the second batch is larger", async || batches(512, 1_000, &[1; 96]).await == [32, 64])
        .await;
}

/// Where in a transaction a fault occurs, as the timing of a constraint trigger.
const IN_STATEMENT: &str = "IMMEDIATE";
const IN_COMMIT: &str = "DEFERRED";

const INVALID: &str = "RAISE check_violation";
const DISK_FULL: &str = "RAISE disk_full";
const LOCKED: &str = "RAISE lock_not_available";
/// A lock that outlasts the immediate retries.
const BLOCKED: &str = "PERFORM pg_sleep(1.5); RAISE lock_not_available";
const DISCONNECT: &str = "PERFORM pg_terminate_backend(pg_backend_pid()); PERFORM pg_sleep(60)";

/// Deletes all settings, and makes the next `times` insertions of a setting run into `fault`. The
/// sequence `sessions` counts the sessions that insert.
async fn inject(db: &Db, fault: &str, timing: &str, times: u32) {
    let sql = format!(
        "DELETE FROM settings;
         DROP FUNCTION IF EXISTS fault CASCADE;
         DROP SEQUENCE IF EXISTS attempts, sessions;
         CREATE SEQUENCE attempts;
         CREATE SEQUENCE sessions;
         CREATE SEQUENCE IF NOT EXISTS backend;
         CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF (SELECT last_value FROM backend) <> pg_backend_pid() THEN
                 PERFORM setval('backend', pg_backend_pid()), nextval('sessions');
             END IF;
             IF nextval('attempts') <= {times} THEN {fault}; END IF;
             RETURN NEW; END $$;
         CREATE CONSTRAINT TRIGGER fault AFTER INSERT ON settings
             DEFERRABLE INITIALLY {timing} FOR EACH ROW EXECUTE FUNCTION fault()"
    );
    db.run_sql(&sql).await;
}

fn setting(name: &str) -> UnitOfWork {
    UnitOfWork::setting(name, Some("value".into()))
}

fn outcome(result: &Result<Committed, CommitError>) -> &'static str {
    match result {
        Ok(_) => "committed",
        Err(CommitError::Rejected(_)) => "rejected",
        Err(CommitError::Transient(_)) => "transient",
        Err(CommitError::Unknown(_)) => "unknown",
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fault_is_retried_only_within_its_timeout() {
    let mut db = database(Postgres).await;
    let store = db.store().await;
    // The retry, reconnect and idle transaction timeouts.
    let no_retry = (Duration::ZERO, Duration::ZERO, HOUR);
    let retry = (HOUR, Duration::ZERO, HOUR);
    let reconnect = (Duration::ZERO, HOUR, HOUR);
    // Every attempt outlasts the idle timeout, as if the process had been paused.
    let paused = (Duration::ZERO, Duration::ZERO, Duration::ZERO);
    for (fault, timing, times, timeouts, expected, retries) in [
        (INVALID, IN_STATEMENT, 1, retry, "rejected", 0),
        (INVALID, IN_COMMIT, 1, retry, "rejected", 0),
        (DISK_FULL, IN_STATEMENT, 2, retry, "committed", 2),
        (DISK_FULL, IN_COMMIT, 1, retry, "committed", 1),
        (DISK_FULL, IN_STATEMENT, 1, reconnect, "transient", 0),
        (DISK_FULL, IN_STATEMENT, 1, paused, "transient", 0),
        (LOCKED, IN_STATEMENT, 1, no_retry, "committed", 0),
        (BLOCKED, IN_STATEMENT, 1, no_retry, "committed", 0),
        (DISCONNECT, IN_STATEMENT, 1, no_retry, "transient", 0),
        (DISCONNECT, IN_STATEMENT, 1, reconnect, "committed", 1),
        (DISCONNECT, IN_COMMIT, 1, reconnect, "committed", 1),
        (DISCONNECT, IN_STATEMENT, 2, paused, "transient", 1),
    ] {
        let case = format!("{fault}, {timing}, {timeouts:?}");
        db.options.group_commit.retry_timeout = timeouts.0;
        db.options.group_commit.reconnect_timeout = timeouts.1;
        db.options.idle_transaction_timeout = timeouts.2;
        inject(&db, fault, timing, times).await;
        let metrics = Metrics::new();
        let results = commit_backlog(&db, &metrics, vec![setting("name")]).await;
        assert_eq!(outcome(&results[0]), expected, "{case}");
        let counted = metrics.counter("quorate_database_commit_retries_total", "").get();
        assert_eq!(counted, retries, "{case}");
        assert_eq!(store.setting("name").await.unwrap().is_some(), results[0].is_ok(), "{case}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn writer_continues_after_a_fault_and_keeps_a_healthy_session() {
    let mut db = database(Postgres).await;
    let store = db.store().await;
    db.options.group_commit.max_units = 1;
    db.options.group_commit.retry_timeout = HOUR;
    for (fault, timing, expected, sessions) in [
        (INVALID, IN_STATEMENT, "rejected", 1),
        (LOCKED, IN_STATEMENT, "committed", 1),
        (DISK_FULL, IN_STATEMENT, "committed", 2),
        (INVALID, IN_COMMIT, "rejected", 1),
    ] {
        inject(&db, fault, timing, 1).await;
        let units = vec![setting("first"), setting("second")];
        let results = commit_backlog(&db, &Metrics::new(), units).await;
        assert_eq!(Vec::from_iter(results.iter().map(outcome)), [expected, "committed"], "{fault}");
        let used = store.ad_hoc_query("SELECT last_value AS n FROM sessions", 1).await.unwrap();
        assert_eq!(used, [format!(r#"{{"n":{sessions}}}"#)], "{fault}, {timing}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_write_does_not_fail_an_expected_setting() {
    let db = database(Postgres).await;
    db.store().await;
    inject(&db, INVALID, IN_COMMIT, 1).await;
    let mut expecting = setting("name");
    expecting.expected_settings.push(("name".into(), None));
    let results = commit_backlog(&db, &Metrics::new(), vec![setting("name"), expecting]).await;
    assert_eq!(Vec::from_iter(results.iter().map(outcome)), ["rejected", "committed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_interrupted_commit_has_an_unknown_outcome() {
    let mut db = database(Postgres).await;
    db.options.group_commit.retry_timeout = Duration::ZERO;
    let node = node(&db).await;
    let allow_connections = |allow: bool| {
        let sql = format!("ALTER DATABASE {} ALLOW_CONNECTIONS {allow}", db.name);
        db.server.as_ref().unwrap().psql("postgres", &sql).unwrap();
    };
    for (fault, expected) in [(DISCONNECT, "unknown"), (INVALID, "rejected")] {
        node.commit(UnitOfWork::new()).await;
        inject(&db, fault, IN_COMMIT, 1).await;
        allow_connections(false);
        assert_eq!(outcome(&node.writer.commit(setting("name")).await), expected);
        allow_connections(true);
    }
    node.commit(setting("name")).await;
}

/// The writer has reported that the commit failed, and then reaches a former primary that has it.
#[tokio::test(flavor = "multi_thread")]
async fn server_with_a_refuted_commit_is_not_written_to() {
    let mut db = database(Postgres).await;
    db.options.group_commit.retry_timeout = Duration::ZERO;
    db.options.group_commit.reconnect_timeout = Duration::ZERO;
    let node = node(&db).await;
    inject(&db, DISCONNECT, IN_COMMIT, 1).await;
    assert_eq!(outcome(&node.writer.commit(setting("name")).await), "transient");
    db.run_sql("UPDATE commit_logs SET commits = commits + 1").await;
    assert!(is_fenced(&node.commit_error(setting("name")).await));
}
