//! Tests several writers on one database: locks, ownership and change topics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_flow::{FlowId, Partition, PartitionSet};
use quorate_storage::Engine::{self, Postgres, Sqlite};
use quorate_storage::lease::{self, Candidate, Policy};
use quorate_storage::{
    Error, Fence, LockError, NotaryEntry, NotaryResult, Operation, Position, RejectionError,
    Relevance, RestoreConditions, SLOTS, Store, Topic, UnitOfWork,
};
use quorate_testkit::poll::until;
use rstest::rstest;
use tokio_postgres::{Client, NoTls};

use crate::shared_leases::HOUR;
use crate::support::*;

pub(crate) async fn shared_fence(store: &Store, machine: &str) -> Fence {
    let policy = Policy::Shared {
        update_interval: Duration::from_secs(20),
        wait_interval: Duration::from_secs(60),
    };
    let mut candidate = Candidate::new(store, "node", holder(machine), policy);
    acquired(candidate.try_acquire().await)
}

/// Starts a writer under a shared lease, without partitions.
pub(crate) async fn join(store: Store, machine: &str) -> Node {
    let fence = shared_fence(&store, machine).await;
    with_fence(store, fence)
}

fn partition(index: u8) -> Partition {
    Partition::new(index).unwrap()
}

fn flow_in(index: u8, number: u64) -> FlowId {
    flow(number).in_partition(partition(index))
}

fn claiming(index: u8) -> UnitOfWork {
    UnitOfWork::of(Operation::ClaimPartitions(partition(index).into()))
}

const CONTROL_ROW: &str = "UPDATE row_locks SET name = name WHERE name = 'control'";
const COMMIT_LOGS: &str = "UPDATE commit_logs SET commits = commits WHERE is_latest = 1";

/// Opens a session that runs `lock` in a transaction and sends nothing more. Its application name
/// decides whether it looks like a frozen instance.
pub(crate) async fn hold(db: &Db, lock: &str, application: &str) -> Client {
    let url = db.server.as_ref().unwrap().url(&db.name);
    let (session, socket) = tokio_postgres::connect(&url, NoTls).await.unwrap();
    tokio::spawn(socket);
    let sql = format!("SET application_name = '{application}'; BEGIN; {lock}");
    session.batch_execute(&sql).await.unwrap();
    session
}

/// Returns once a writer has waited for a lock long enough to check for a stalled holder.
async fn until_writer_waits(db: &Db) {
    let waiting = "SELECT COUNT(*) FROM pg_stat_activity
                   WHERE datname = current_database() AND wait_event_type = 'Lock'
                       AND query_start < clock_timestamp() - INTERVAL '300 ms'";
    let server = db.server.as_ref().unwrap();
    until("the writer waits", async || server.psql(&db.name, waiting).unwrap() == "1").await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_writers_share_a_stream_and_spend_once(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    const ROUNDS: u64 = 20;
    let db = database(engine).await;
    let mut nodes = Vec::new();
    for (index, machine) in (0..).zip(["a", "b", "c"]) {
        let node = join(db.store().await, machine).await;
        node.commit(claiming(index)).await;
        nodes.push((index, node));
    }
    let issued = transaction(&[], (0..ROUNDS).map(|_| coin(1, "USD", &us())));
    // In each round, every writer queues a message and tries to spend the same state.
    let rounds = async |(index, node): &(u8, Node)| {
        let mut results = Vec::new();
        for round in 0..ROUNDS {
            let amount = i64::from(*index) * 100 + round as i64;
            let entry = NotaryEntry {
                tx: transaction(&[], [coin(amount, "USD", &us())]).id(),
                inputs: vec![output(&issued, round as u32)],
                references: Vec::new(),
                requester: them().name,
                request_signature: Vec::new(),
                within_time_window: true,
            };
            let mut unit = notarising(vec![entry], Arc::new(|_| Ok(Vec::new())));
            unit.steps.push(start(flow_in(*index, round), None));
            unit.outgoing.push(envelope(&them(), round));
            let committed = node.commit(unit).await;
            // Each writer counts only its own commits. Two precede the rounds.
            assert_eq!(node.position().commit, round + 3);
            let is_spender = committed.notary == [NotaryResult::Committed];
            results.push((committed.outgoing[0].sequence, is_spender));
        }
        results
    };
    let mut results = join_all(nodes.iter().map(rounds)).await.concat();
    results.sort();
    let sequences = results.iter().map(|(sequence, _)| *sequence);
    assert!(sequences.eq(1..=3 * ROUNDS), "{results:?}");
    let spenders = results.iter().filter(|(.., is_spender)| *is_spender);
    assert_eq!(spenders.count() as u64, ROUNDS);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn only_owner_writes_to_partition(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let a = join(db.store().await, "a").await;
    let b = join(db.store().await, "b").await;
    assert_eq!(a.writer.partitions(), PartitionSet::EMPTY);
    a.commit(claiming(1)).await;
    b.commit(claiming(1)).await;
    b.commit(claiming(2)).await;
    assert_eq!(b.writer.partitions(), partition(2).into());
    let first = flow_in(1, 1);
    let second = flow_in(2, 2);
    a.start_flow(first).await;
    b.start_flow(second).await;
    a.issue("USD", &[1]).await;
    let assert_not_owner = |error| {
        let error = rejection(error);
        assert!(matches!(*error, RejectionError::NotOwner(flow) if flow == first));
    };

    // A rejection does not affect the other requests of the same batch.
    let stepping = |flow| UnitOfWork::step(step(flow));
    let (foreign, own) = tokio::join!(b.commit_error(stepping(first)), b.commit(stepping(second)));
    assert_not_owner(foreign);
    assert_eq!(own.claimed, PartitionSet::EMPTY);
    let request = |flow| {
        let mut request = lock_request(0, 0, sum(1));
        request.flow = flow;
        request
    };
    let (foreign, own) = tokio::join!(b.lock_error(request(first)), b.lock(request(second)));
    let LockError::Commit(foreign) = foreign else { panic!("{foreign}") };
    assert_not_owner(foreign);
    assert_eq!(own.len(), 1);

    a.commit(UnitOfWork::of(Operation::ReleasePartitions(partition(1).into()))).await;
    assert_not_owner(a.commit_error(stepping(first)).await);
    b.commit(claiming(1)).await;
    b.commit(stepping(first)).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn topics_report_other_instances(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let other = join(db.store().await, "b").await;
    let fence = shared_fence(&store, "a").await;
    let (writer, service) = store.writer(fence, Relevance::default());
    let mut following = Box::pin(service.follow_changes());
    tokio::spawn(service.run());
    let mut sending = UnitOfWork::new();
    sending.outgoing.push(envelope(&them(), 1));
    let mut logging = UnitOfWork::new();
    logging.flow_changes.push(vec![1]);
    let issued = transaction(&[], [coin(1, "USD", &us())]);
    let consuming = UnitOfWork::consumed_elsewhere(vec![(output(&issued, 0), issued.id())]);
    let cases = [
        (Topic::Inbox, receiving(1, &[1])),
        (Topic::Outbox, sending),
        (Topic::Vault, consuming),
        (Topic::FlowChanges, logging),
        (Topic::Settings, UnitOfWork::setting("name", None)),
    ];
    for (topic, unit) in cases {
        let mut changes = writer.changes(topic);
        let unaffected = writer.changes(Topic::Requests);
        other.commit(unit).await;
        // The follower is not polled meanwhile, so a later commit must not hide the change.
        writer.commit(UnitOfWork::new()).await.unwrap();
        tokio::select! {
            () = &mut following => panic!("the follower has stopped"),
            changed = tokio::time::timeout(Duration::from_secs(20), changes.changed()) => {
                assert!(changed.is_ok(), "{topic:?}");
            }
        }
        assert!(!unaffected.has_changed().unwrap());
    }
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn topic_survives_the_reuse_of_a_slot(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let (writer, service) = store.writer(shared_fence(&store, "a").await, Relevance::default());
    let mut changes = writer.changes(Topic::Settings);
    let first = join(db.store().await, "b").await;
    first.set("name", "value").await;
    lease::release(&first.store, first.writer.fence()).await.unwrap();
    let second = join(db.store().await, "c").await;
    assert_eq!(second.position().slot, first.position().slot);
    tokio::spawn(service.follow_changes());
    let changed = tokio::time::timeout(Duration::from_secs(20), changes.changed());
    changed.await.expect("the change is reported").unwrap();
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn each_active_lease_has_a_slot_of_its_own(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let acquire = async |name: String| {
        let mut candidate = Candidate::new(&store, name.as_str(), holder(&name), Policy::Always);
        candidate.try_acquire().await
    };
    let mut fences = Vec::new();
    for number in 0..SLOTS {
        fences.push(acquired(acquire(format!("worker {number}")).await));
    }
    let refused = acquire("extra".into()).await.unwrap_err();
    assert!(matches!(refused, Error::TooManyWriters), "{refused}");
    // A restart ends the previous term first, so it needs no further slot.
    acquired(acquire("worker 9".into()).await);

    // A worker that has disappeared leaves an active lease.
    db.run_sql("UPDATE leases SET renewed_at = 0 WHERE resource = 'worker 7'").await;
    let extra = with_fence(store.clone(), acquired(acquire("extra".into()).await));
    assert_eq!((extra.position().slot, extra.position().commit), (7, 2));
    // A lease that an operator revives by hand must not continue a log that readers ignore.
    db.run_sql("UPDATE leases SET released = 0 WHERE resource = 'worker 7'").await;
    let revived = with_fence(store.clone(), fences[7].clone());
    assert!(is_fenced(&revived.commit_error(UnitOfWork::new()).await));
}

/// A reader may have seen the interrupted commit before a failover lost it, so its log must never
/// reach its number. The loss itself is no evidence of a rollback.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn commit_after_a_lost_one_opens_a_new_log(#[values(false, true)] is_shared: bool) {
    let db = database(Postgres).await;
    let a = if is_shared { join(db.store().await, "a").await } else { node(&db).await };
    let before = a.position();
    db.run_sql(
        "CREATE SEQUENCE attempts;
         CREATE FUNCTION interrupt() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('attempts') <= 2 THEN PERFORM pg_terminate_backend(pg_backend_pid());
                 PERFORM pg_sleep(10); END IF;
             RETURN NEW; END $$;
         CREATE CONSTRAINT TRIGGER interrupt AFTER UPDATE ON partitions
             INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION interrupt()",
    )
    .await;
    a.commit(claiming(1)).await;
    a.set("name", "value").await;
    assert!(a.writer.partitions().contains(partition(1)));
    // Each of the two replacements of the log counts as a commit.
    assert_eq!(a.position().commit, before.commit + 4);
    a.store.verify_frontier(&before.clone().into(), "a reader").await.unwrap();

    let lost = Position { commit: before.commit + 1, ..before };
    let verified = a.store.verify_frontier(&lost.into(), "a reader").await;
    assert!(matches!(verified, Err(Error::Quarantined { .. })), "{verified:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_writer_renews_lease_and_sees_quarantine() {
    let db = database(Postgres).await;
    let node = join(db.store().await, "a").await;
    let holder = hold(&db, COMMIT_LOGS, "another program").await;
    let meanwhile = async {
        until_writer_waits(&db).await;
        let renewed = lease::renew(&node.store, node.writer.fence()).await;
        renewed.unwrap();
        node.store.quarantine("a test").await.unwrap();
        drop(holder);
    };
    let (error, ()) = tokio::join!(node.commit_error(UnitOfWork::new()), meanwhile);
    assert!(is_fenced(&error), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_waits_neither_for_another_log_nor_for_the_control_row() {
    let db = database(Postgres).await;
    let stalled = join(db.store().await, "a").await;
    let node = join(db.store().await, "b").await;
    node.commit(claiming(1)).await;
    let locks = format!("{CONTROL_ROW}; {COMMIT_LOGS} AND slot = {}", stalled.position().slot);
    let holder = hold(&db, &locks, "another program").await;
    let work = async {
        node.start_flow(flow_in(1, 1)).await;
        node.issue("USD", &[1]).await;
    };
    let committed = tokio::time::timeout(Duration::from_secs(30), work).await;
    committed.expect("the commits are not blocked");
    holder.check_connection().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_needs_no_new_connection() {
    let db = database(Postgres).await;
    let server = db.server.as_ref().unwrap();
    let store = db.store().await;
    let holding = store.clone();
    let holding = tokio::spawn(async move { holding.hold_connections(1).await });
    // The second round of checks shows that the first one has opened every spare.
    let checked = "SELECT COUNT(*) FROM pg_stat_activity
                   WHERE datname = current_database() AND query = 'SELECT 1'";
    until("the spares are open", async || server.psql(&db.name, checked).unwrap() == "3").await;
    let frozen = hold(&db, CONTROL_ROW, "quorate").await;
    let refuse = format!("ALTER DATABASE {} ALLOW_CONNECTIONS false", db.name);
    server.psql("postgres", &refuse).unwrap();
    take_lease(&store, "a").await;
    assert!(frozen.check_connection().await.is_err());
    // The connection of the first takeover serves the second one.
    let node = start_writer(store, "b").await;
    node.set("name", "value").await;
    assert_eq!(node.store.setting("name").await.unwrap().as_deref(), Some("value"));
    holding.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_candidate_is_evicted() {
    let db = database(Postgres).await;
    let node = join(db.store().await, "a").await;
    let frozen = hold(&db, CONTROL_ROW, "candidate for a quorate lease").await;
    let commit = tokio::time::timeout(Duration::from_secs(30), node.commit(claiming(1)));
    commit.await.expect("the writer gets the control row");
    assert!(frozen.check_connection().await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn frozen_holder_of_the_log_is_evicted() {
    let db = database(Postgres).await;
    let node = join(db.store().await, "a").await;
    let frozen = hold(&db, COMMIT_LOGS, "quorate").await;
    let commit = tokio::time::timeout(Duration::from_secs(30), node.commit(UnitOfWork::new()));
    commit.await.expect("the writer gets its log");
    assert!(frozen.check_connection().await.is_err());
}

/// The commit waits for this lock only briefly at a time.
#[tokio::test(flavor = "multi_thread")]
async fn frozen_holder_of_a_later_lock_is_evicted() {
    let db = database(Postgres).await;
    let node = join(db.store().await, "a").await;
    let frozen = hold(&db, "UPDATE row_locks SET name = name", "quorate").await;
    let commit = tokio::time::timeout(Duration::from_secs(30), node.set("name", "value"));
    commit.await.expect("the writer gets the lock");
    assert!(frozen.check_connection().await.is_err());
}

/// The operation holds the control row, but neither its log nor its lease, and is not idle.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn running_operation_of_a_former_holder_is_evicted(#[values(false, true)] is_revoked: bool) {
    let mut db = database(Postgres).await;
    db.options.statement_timeout = HOUR;
    let b = join(db.store().await, "b").await;
    let a = join(db.store().await, "a").await;
    db.run_sql(
        "CREATE SEQUENCE attempts;
         CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             IF nextval('attempts') = 1 THEN PERFORM pg_sleep(60); END IF; RETURN NULL; END $$;
         CREATE TRIGGER slow BEFORE UPDATE ON partitions EXECUTE FUNCTION slow()",
    )
    .await;
    let server = db.server.as_ref().unwrap();
    let sleeping = "SELECT COUNT(*) FROM pg_stat_activity
                    WHERE datname = current_database() AND wait_event = 'PgSleep'";
    let takeover = async {
        until("the operation runs", async || server.psql(&db.name, sleeping).unwrap() == "1").await;
        if is_revoked {
            let lapsed = lease::current(&b.store, "node").await.unwrap().unwrap();
            let mut candidate = Candidate::new(&b.store, "node", holder("b"), Policy::Always);
            assert!(candidate.revoke(&lapsed).await.unwrap());
            assert_eq!(b.commit(claiming(1)).await.claimed, partition(1).into());
        } else {
            take_lease(&b.store, "c").await;
        }
    };
    let both = futures::future::join(a.commit_error(claiming(1)), takeover);
    let ended = tokio::time::timeout(Duration::from_secs(30), both).await;
    ended.expect("the takeover does not wait for the operation");
}

/// A release or a revocation locks a lease, and then its logs.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn restore_locks_no_log_while_it_waits_for_a_lease(#[values(false, true)] is_dump: bool) {
    let db = database(Postgres).await;
    let node = node(&db).await;
    let mut worker = Candidate::new(&node.store, "worker", holder("b"), Policy::Always);
    acquired(worker.try_acquire().await);
    let mut dump = Vec::new();
    node.store.dump(&mut dump, |_, _| {}).await.unwrap();
    let releasing = hold(&db, "UPDATE leases SET renewals = renewals", "another program").await;
    let restoring = Box::pin(async {
        if is_dump {
            let conditions = RestoreConditions {
                owner_setting: "owner",
                owner: "us",
                lease_timeout: Duration::ZERO,
                overwrite: true,
            };
            node.store.restore(&mut dump.as_slice(), conditions, "restored").await.unwrap();
        } else {
            node.commit(UnitOfWork::of(Operation::RecordRestore)).await;
        }
    });
    let meanwhile = async {
        until_writer_waits(&db).await;
        let closing = format!("SET LOCAL lock_timeout = 100; {COMMIT_LOGS}; COMMIT");
        releasing.batch_execute(&closing).await.unwrap();
    };
    tokio::join!(restoring, meanwhile);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn operation_gets_its_own_transaction_in_order(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let node = join(db.store().await, "a").await;
    let before = node.position().commit;
    let flow = flow_in(1, 1);
    let starting = || UnitOfWork::step(start(flow, None));
    tokio::join!(
        biased;
        node.commit_error(starting()),
        node.commit(claiming(1)),
        node.commit(starting()),
    );
    // An empty commit precedes the report of the rejection.
    assert_eq!(node.position().commit, before + 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn overloaded_instance_is_slower_to_evict() {
    let db = database(Postgres).await;
    let healthy = db.store().await;
    let overloaded = db.store().await;
    for _ in 0..5 {
        lease::record_renewal(&overloaded, Duration::from_secs(9), Duration::from_secs(9));
    }
    let frozen = hold(&db, CONTROL_ROW, "quorate").await;
    // The holder counts as stalled after one second, or after sixteen under this overload.
    let idle_since = Instant::now();
    frozen.batch_execute("SELECT 1").await.unwrap();
    until("the holder is evicted", async || {
        if lease::evict_stalled_writer(&overloaded).await.unwrap() {
            assert!(idle_since.elapsed() >= Duration::from_secs(16));
            return true;
        }
        lease::evict_stalled_writer(&healthy).await.unwrap()
    })
    .await;
    assert!(idle_since.elapsed() >= Duration::from_secs(1));
}
