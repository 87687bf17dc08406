//! Tests two writers whose transactions overlap, and counts the round trips of a commit.
//!
//! SQLite never overlaps two transactions, so only these tests can find a missing lock.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_flow::{
    Audience, Direction, Distribution, Envelope, Finality, FlowId, FlowStart, FlowStatus,
    LockTarget, Partition, PartitionSet, RecoveryToken, ScheduledAttempt, SessionId, StagedWrites,
    StatesToRecord, StepCommit, StreamId, TransferId, TransferStatus,
};
use quorate_ledger::scheduled::{DUE_AT_COLUMN, FLOW_COLUMN};
use quorate_ledger::schema::{Column, ColumnKind, MappedSchema, Mapper, SchemaChange};
use quorate_ledger::vault::{Cursor, VaultUpdate};
use quorate_ledger::{SignedTransaction, StateRef, Timestamp, sign_transaction};
use quorate_storage::Engine::Postgres;
use quorate_storage::lease::{self, Candidate, Policy};
use quorate_storage::{
    DatabaseUrl, DumpError, FlowChangePage, InstanceRequest, LockError, LockRequest, MAX_ROWS,
    NotaryEntry, NotaryResult, Operation, Options, ReceiveOutcome, Received, RejectionError,
    Relevance, ReplicaCommit, ReplicaUpdate, ResponseBuilder, RestoreConditions, RpcAuditFilter,
    RpcInvocation, Store, UnitOfWork, migrate,
};
use quorate_testkit::poll::until;
use quorate_testkit::postgres::{self, PostgresOptions, ReplicationMode, multi_host_url};
use quorate_testkit::tier;
use rstest::rstest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};
use tokio_postgres::{Client, NoTls};

use crate::shared_leases::{HOUR, SHARED, candidate, claiming, set};
use crate::support::*;

/// The partitions of the two writers.
const A: Partition = Partition::new(1).unwrap();
const B: Partition = Partition::new(2).unwrap();

/// Two writers on one database. The commits of `a` can be paused after their last statement.
struct Pair {
    a: Node,
    b: Node,
    /// Pauses `a` by holding an advisory lock.
    session: Client,
    _db: Db,
}

impl Pair {
    async fn new() -> Self {
        Self::on(database(Postgres).await, coins()).await
    }

    async fn on(db: Db, schema: MappedSchema) -> Self {
        let store = db.store_with(vec![schema.clone()]).await;
        migrate::execute(&store).await.unwrap();
        let a = start_owner(store, "a", A).await;
        let b = start_owner(db.store_with(vec![schema]).await, "b", B).await;
        let url = db.server.as_ref().unwrap().url(&db.name);
        let (session, socket) = tokio_postgres::connect(&url, NoTls).await.unwrap();
        tokio::spawn(socket);
        // A session that waits for a lock is not evicted, unlike one that waits for its client.
        // A takeover also updates the log's row, but draws no block.
        let trigger = format!(
            "CREATE FUNCTION pause() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
                 AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(1); RETURN NULL; END $$;
             CREATE CONSTRAINT TRIGGER pause AFTER UPDATE ON commit_logs INITIALLY DEFERRED
                 FOR EACH ROW WHEN (NEW.slot = {} AND NEW.block <> OLD.block)
                 EXECUTE FUNCTION pause()",
            a.position().slot
        );
        session.batch_execute(&trigger).await.unwrap();
        Self { a, b, session, _db: db }
    }

    /// Runs `meanwhile` once `first` is paused in a commit of `a`. `meanwhile` must call `resume`.
    async fn while_paused<T, U>(
        &self,
        first: impl Future<Output = T>,
        meanwhile: impl Future<Output = U>,
    ) -> (T, U) {
        self.session.batch_execute("SELECT pg_advisory_lock(1)").await.unwrap();
        let later = async {
            self.until_waiting_for("advisory").await;
            meanwhile.await
        };
        tokio::join!(first, later)
    }

    async fn resume(&self) {
        self.session.batch_execute("SELECT pg_advisory_unlock(1)").await.unwrap();
    }

    /// Pauses the commit of `first` until `second` waits for it or has finished.
    async fn overlap<T, U>(
        &self,
        first: impl Future<Output = T>,
        second: impl Future<Output = U>,
    ) -> (T, U) {
        let meanwhile = async {
            let mut second = pin!(second);
            let finished = tokio::select! {
                result = &mut second => Some(result),
                () = self.until_waiting_for("transactionid") => None,
            };
            self.resume().await;
            match finished {
                Some(result) => result,
                None => second.await,
            }
        };
        self.while_paused(first, meanwhile).await
    }

    async fn until_waiting_for(&self, event: &str) {
        let waiting = format!(
            "pg_stat_activity WHERE datname = current_database() AND wait_event = '{event}'"
        );
        until("a writer waits for a lock", async || self.count(&waiting).await > 0).await;
    }

    async fn count(&self, rows: &str) -> i64 {
        let sql = format!("SELECT COUNT(*) FROM {rows}");
        self.session.query_one(sql.as_str(), &[]).await.unwrap().get(0)
    }

    /// Returns the changes in the vault feed, in order.
    async fn feed(&self) -> Vec<Change> {
        vault_changes(&self.b.store.vault_updates_since(Cursor(0), 100).await.unwrap())
    }
}

#[derive(Debug, PartialEq)]
enum Change {
    Produced(StateRef),
    Consumed(StateRef),
}

fn vault_changes(updates: &[VaultUpdate]) -> Vec<Change> {
    let mut changes = Vec::new();
    for update in updates {
        changes.extend(update.consumed.iter().map(|it| Change::Consumed(it.reference)));
        changes.extend(update.produced.iter().map(|it| Change::Produced(it.reference)));
    }
    changes
}

/// Starts a writer under a shared lease. It owns `partition`, and has started flow 0 in it.
async fn start_owner(store: Store, machine: &str, partition: Partition) -> Node {
    let policy = Policy::Shared {
        update_interval: Duration::from_secs(20),
        wait_interval: Duration::from_secs(60),
    };
    let fence =
        acquired(Candidate::new(&store, "node", holder(machine), policy).try_acquire().await);
    let node = with_fence(store, fence);
    node.commit(UnitOfWork::of(Operation::ClaimPartitions(partition.into()))).await;
    node.start_flow(flow_in(partition, 0)).await;
    node
}

fn flow_in(partition: Partition, number: u64) -> FlowId {
    flow(number).in_partition(partition)
}

fn stream_in(partition: Partition) -> StreamId {
    StreamId { peer: them().name, partition }
}

fn envelope_in(partition: Partition, number: u64) -> Envelope {
    let session = SessionId::from_bytes([partition.index(); 16]);
    let envelope = Envelope { session, ..envelope(&them(), number) };
    assert_eq!(envelope.partition(), partition);
    envelope
}

fn receiving_in(partition: Partition, sequence: u64) -> UnitOfWork {
    let stream = stream_in(partition);
    UnitOfWork::receive(vec![Received { stream, ..received(1, sequence) }])
}

/// A request of flow 0 in `partition`.
fn request_in(partition: Partition, seq: u32, target: LockTarget) -> LockRequest {
    LockRequest { flow: flow_in(partition, 0), ..lock_request(0, seq, target) }
}

fn new_coin() -> SignedTransaction {
    transaction(&[], [coin(1, "USD", &us())])
}

fn recording_as(transaction: &SignedTransaction, finality: Finality) -> UnitOfWork {
    recording(transaction, StatesToRecord::OnlyRelevant, finality)
}

#[track_caller]
fn assert_insufficient(error: &LockError) {
    assert!(matches!(error, LockError::Insufficient { .. }), "{error}");
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn producer_and_consumer_find_each_other(#[values(true, false)] is_producer_first: bool) {
    let pair = Pair::new().await;
    let producer = new_coin();
    let state = output(&producer, 0);
    let consumer = transaction(&[state], []);
    let (first, second) =
        if is_producer_first { (&producer, &consumer) } else { (&consumer, &producer) };
    pair.overlap(pair.a.record(first), pair.b.record(second)).await;
    assert_eq!(pair.feed().await, [Change::Produced(state), Change::Consumed(state)]);
    assert_insufficient(&pair.b.lock_error(request_in(B, 0, sum(1))).await);
}

/// The consumer draws its block first, but reaches the state's row after the producer has committed.
#[tokio::test(flavor = "multi_thread")]
async fn consumer_with_lower_block_follows_producer() {
    let pair = Pair::new().await;
    let producer = new_coin();
    let state = output(&producer, 0);
    let consumer = transaction(&[state], []);
    pair.a.commit(recording_as(&consumer, Finality::InFlight)).await;
    pair.session.batch_execute("BEGIN; SELECT 1 FROM transactions FOR UPDATE").await.unwrap();
    let producing = async {
        // Unlike `pg_stat_activity`, this view changes within a transaction.
        let blocked =
            "pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until("the consumer waits", async || pair.count(blocked).await > 0).await;
        pair.b.record(&producer).await;
        pair.session.batch_execute("ROLLBACK").await.unwrap();
    };
    tokio::join!(pair.a.record(&consumer), producing);
    assert_eq!(pair.feed().await, [Change::Produced(state), Change::Consumed(state)]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn both_recordings_keep_their_signatures(#[values(false, true)] is_stored: bool) {
    let pair = Pair::new().await;
    let issue = new_coin();
    if is_stored {
        pair.b.commit(recording_as(&issue, Finality::InFlight)).await;
    }
    let [ours, theirs] = ["PartyA", "Notary"].map(|signer| {
        let signature = sign_transaction(&key(signer), &issue.id());
        issue.with_signatures([signature]).unwrap()
    });
    pair.overlap(pair.a.record(&ours), pair.b.record(&theirs)).await;
    let stored = pair.a.store.transactions(&[issue.id()]).await.unwrap();
    assert_eq!(stored[&issue.id()].transaction.signatures().len(), 2);
    assert_eq!(pair.feed().await, [Change::Produced(output(&issue, 0))]);
}

/// Each writer first locks the transaction that it leaves unchanged, and then updates the other one.
#[tokio::test(flavor = "multi_thread")]
async fn deadlock_of_two_writers_ends_within_half_a_second() {
    let pair = Pair::new().await;
    let trigger = "CREATE TRIGGER pause AFTER UPDATE ON transactions
                       FOR EACH ROW EXECUTE FUNCTION pause()";
    pair.session.batch_execute(trigger).await.unwrap();
    let paused = "pg_stat_activity WHERE datname = current_database() AND wait_event = 'advisory'";
    // On a loaded machine, a round can be slow for other reasons.
    until("a deadlock ends quickly", async || {
        let issues = [new_coin(), new_coin()];
        let unit = |first, second| {
            let mut unit = recording_as(&issues[0], first);
            unit.recordings.extend(recording_as(&issues[1], second).recordings);
            unit
        };
        for node in [&pair.a, &pair.b] {
            node.commit(unit(Finality::InFlight, Finality::InFlight)).await;
        }
        let first = pair.a.commit(unit(Finality::InFlight, Finality::Final));
        let second = pair.b.commit(unit(Finality::Final, Finality::InFlight));
        let meanwhile = async {
            until("both writers hold a row", async || pair.count(paused).await == 2).await;
            let resumed = Instant::now();
            pair.resume().await;
            resumed
        };
        let both = futures::future::join(first, second);
        let (_, resumed) = pair.while_paused(both, meanwhile).await;
        let stall = resumed.elapsed();
        let ids = [issues[0].id(), issues[1].id()];
        let stored = pair.a.store.transactions(&ids).await.unwrap();
        assert!(ids.iter().all(|id| stored[id].is_final));
        stall < Duration::from_millis(500)
    })
    .await;
}

#[rstest]
#[case::final_then_void(Finality::Final, Finality::Void, true)]
#[case::void_then_final(Finality::Void, Finality::Final, true)]
#[case::void_then_in_flight(Finality::Void, Finality::InFlight, false)]
#[tokio::test(flavor = "multi_thread")]
async fn voiding_does_not_lose_a_recording(
    #[case] first: Finality,
    #[case] second: Finality,
    #[case] is_final: bool,
) {
    let pair = Pair::new().await;
    let issue = new_coin();
    pair.b.commit(recording_as(&issue, Finality::InFlight)).await;
    let first = pair.a.commit(recording_as(&issue, first));
    pair.overlap(first, pair.b.commit(recording_as(&issue, second))).await;
    let stored = pair.a.store.transactions(&[issue.id()]).await.unwrap();
    assert_eq!(stored.get(&issue.id()).map(|it| it.is_final), Some(is_final));
    assert_eq!(pair.feed().await.len(), usize::from(is_final));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn state_is_locked_by_one_flow(#[values(false, true)] by_reference: bool) {
    let pair = Pair::new().await;
    let issue = pair.a.issue("USD", &[1, 1, 1]).await;
    let two_from = |index| match by_reference {
        true => LockTarget::References(vec![output(&issue, index), output(&issue, index + 1)]),
        false => sum(2),
    };
    let first = pair.a.lock(request_in(A, 0, two_from(0)));
    let second = pair.b.lock_error(request_in(B, 0, two_from(1)));
    let (granted, refused) = pair.overlap(first, second).await;
    assert_eq!(granted.len(), 2);
    assert_insufficient(&refused);
    assert_eq!(pair.count("vault_locks").await, 2, "a refused request keeps no lock");
}

#[tokio::test(flavor = "multi_thread")]
async fn state_consumed_after_its_selection_is_not_locked() {
    let pair = Pair::new().await;
    let issue = pair.a.issue("USD", &[1]).await;
    // The settings make the second commit wait between its selection and its grant.
    let mut consuming = recording_as(&transaction(&[output(&issue, 0)], []), Finality::Final);
    consuming.settings.push(("a".into(), None));
    let mut locking = UnitOfWork::setting("b", None);
    locking.lock = Some(request_in(B, 0, sum(1)));
    let (_, committed) = pair.overlap(pair.a.commit(consuming), pair.b.commit(locking)).await;
    assert_eq!(committed.locked, None);
    assert_eq!(pair.count("vault_locks").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn state_is_consumed_while_it_is_being_locked() {
    let pair = Pair::new().await;
    let state = output(&pair.a.issue("USD", &[1]).await, 0);
    let consumer = transaction(&[state], []);
    let request = |seq| request_in(A, seq, LockTarget::References(vec![state]));
    pair.overlap(pair.a.lock(request(0)), pair.b.record(&consumer)).await;
    assert_eq!(pair.feed().await, [Change::Produced(state), Change::Consumed(state)]);
    assert_insufficient(&pair.a.lock_error(request(1)).await);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn notary_signs_one_use_of_a_spent_state(#[values(false, true)] is_reference: bool) {
    let pair = Pair::new().await;
    let state = output(&new_coin(), 0);
    // Each writer responds on its own stream, so that only the notary's lock orders them.
    let request = |partition: Partition, inputs: Vec<StateRef>, references: Vec<StateRef>| {
        let entry = NotaryEntry {
            tx: new_coin().id(),
            inputs,
            references,
            requester: them().name,
            request_signature: Vec::new(),
            within_time_window: true,
        };
        let sign: ResponseBuilder = Arc::new(move |results| {
            let signed = results.iter().filter(|it| **it == NotaryResult::Committed);
            Ok(signed.map(|_| envelope_in(partition, 1)).collect())
        });
        notarising(vec![entry], sign)
    };
    let first = request(A, vec![state], Vec::new());
    let second = match is_reference {
        true => request(B, vec![output(&new_coin(), 0)], vec![state]),
        false => request(B, vec![state], Vec::new()),
    };
    let (first, second) = pair.overlap(pair.a.commit(first), pair.b.commit(second)).await;
    assert_eq!(first.notary, [NotaryResult::Committed]);
    assert!(matches!(second.notary[..], [NotaryResult::Conflict(_)]), "{second:?}");
    for table in ["outbox", "notary_transactions", "notary_states"] {
        assert_eq!(pair.count(table).await, 1, "{table}");
    }
}

/// The first round inserts the replica's row, and the second updates it.
#[tokio::test(flavor = "multi_thread")]
async fn one_writer_commits_each_version_of_a_replica() {
    let pair = Pair::new().await;
    for version in 0..2 {
        let writing = |checkpoint: u8| {
            let checkpoint = Some(vec![checkpoint]);
            let update = ReplicaUpdate { checkpoint, ..ReplicaUpdate::default() };
            let commit = ReplicaCommit { version, update };
            UnitOfWork { notary_replica: Some(commit), ..UnitOfWork::new() }
        };
        let first = pair.a.commit(writing(1));
        let (_, error) = pair.overlap(first, pair.b.commit_error(writing(2))).await;
        assert!(matches!(*rejection(error), RejectionError::ReplicaChanged));
        let stored = pair.b.store.notary_replica().await.unwrap();
        assert_eq!((stored.version, stored.checkpoint), (version + 1, Some(vec![1])));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn parcels_of_both_writers_follow_each_other() {
    let pair = Pair::new().await;
    let depositing =
        |byte: u8| UnitOfWork { parcels: vec![(us().name, vec![byte])], ..UnitOfWork::new() };
    let (a, b) = pair.overlap(pair.a.commit(depositing(1)), pair.b.commit(depositing(2))).await;
    let parcels = pair.b.store.parcels(&us().name, 0, u32::MAX).await.unwrap();
    let ends = [a, b].map(|committed| committed.deposit_account.unwrap().end);
    assert_eq!(ends, [parcels[0].position, parcels[1].position]);
    assert_eq!(Vec::from_iter(parcels.iter().map(|it| it.bytes[0])), [1, 2]);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn one_writer_finds_the_expected_setting(#[values(None, Some("old"))] before: Option<&str>) {
    let pair = Pair::new().await;
    let before = before.map(str::to_owned);
    pair.a.commit(UnitOfWork::setting("name", before.clone())).await;
    let replacing = |value: &str| UnitOfWork {
        expected_settings: vec![("name".into(), before.clone())],
        ..UnitOfWork::setting("name", Some(value.into()))
    };
    let first = pair.a.commit(replacing("a"));
    let (_, error) = pair.overlap(first, pair.b.commit_error(replacing("b"))).await;
    assert!(matches!(*rejection(error), RejectionError::SettingChanged(_)));
    assert_eq!(pair.b.store.setting("name").await.unwrap().as_deref(), Some("a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_recovery_token_waits_for_a_commit_with_the_old_one() {
    let pair = Pair::new().await;
    let notary = "O=Notary,L=Oslo,C=NO".parse().unwrap();
    let old = pair.a.store.recovery_token(&notary).await.unwrap();
    let decision = |token: &RecoveryToken, number| UnitOfWork {
        recovery_tokens: [token.clone()].into(),
        ..UnitOfWork::step(start(flow_in(A, number), None))
    };
    let meanwhile = async {
        let replacing = pair.b.store.replace_recovery_token(&pair.b.writer, &notary);
        let mut replacing = pin!(replacing);
        let is_replaced = async || pair.b.store.recovery_token(&notary).await.unwrap() != old;
        let waiting = async {
            until("the token is replaced", is_replaced).await;
            sleep(Duration::from_millis(200)).await;
        };
        tokio::select! {
            biased;
            _ = &mut replacing => panic!("a commit with the old token is still in progress"),
            () = waiting => pair.resume().await,
        }
        replacing.await
    };
    let (_, new): (_, Result<_, Box<dyn std::error::Error>>) =
        pair.while_paused(pair.a.commit(decision(&old, 1)), meanwhile).await;
    let error = pair.a.commit_error(decision(&old, 2)).await;
    assert!(matches!(*rejection(error), RejectionError::NotaryRecovered(_)));
    pair.a.commit(decision(&new.unwrap(), 2)).await;
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn started_or_consumed_state_starts_no_flow(#[values(false, true)] is_consumed: bool) {
    const FLOW: &str = "coin.Expire";
    let columns = vec![
        Column::required(DUE_AT_COLUMN, ColumnKind::BigInt),
        Column::required(FLOW_COLUMN, ColumnKind::Text),
    ];
    let schema = MappedSchema {
        name: "coin_due",
        table: "coin_due",
        versions: vec![SchemaChange::AddTable { columns }],
        map: Mapper::new(|state| Some(vec![amount(state).into(), FLOW.into()])),
        ..coins()
    };
    let pair = Pair::on(database(Postgres).await, schema).await;
    let state = output(&pair.a.issue("USD", &[1]).await, 0);
    assert_eq!(pair.b.store.scheduled_states(FLOW, 10).await.unwrap().len(), 1);
    let firing = |partition| {
        let start =
            FlowStart::scheduled(state, FLOW, ScheduledAttempt::default(), Timestamp::EPOCH);
        UnitOfWork::step(StepCommit { start: Some(start), ..step(flow_in(partition, 1)) })
    };
    let first = match is_consumed {
        true => recording_as(&transaction(&[state], []), Finality::Final),
        false => firing(A),
    };
    let (_, error) = pair.overlap(pair.a.commit(first), pair.b.commit_error(firing(B))).await;
    assert!(matches!(*rejection(error), RejectionError::NotScheduled(_)));
    assert!(pair.b.store.flow(flow_in(B, 1)).await.unwrap().is_none());
}

/// Each instance starts flows in its own partitions, so only a unique index orders the two commits.
#[tokio::test(flavor = "multi_thread")]
async fn client_id_used_by_both_writers_starts_one_flow() {
    let pair = Pair::new().await;
    let starting_in = |partition| UnitOfWork::step(start(flow_in(partition, 1), Some("same")));
    let first = pair.a.commit(starting_in(A));
    let (_, error) = pair.overlap(first, pair.b.commit_error(starting_in(B))).await;
    let rejected = rejection(error);
    assert!(matches!(*rejected, RejectionError::ClientIdTaken(_)), "{rejected}");
    assert!(pair.b.store.flow(flow_in(A, 1)).await.unwrap().is_some());
    assert!(pair.b.store.flow(flow_in(B, 1)).await.unwrap().is_none());
}

/// The commit has passed the fence. Until it renews the lease, it locks only its log.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn commit_in_progress_does_not_outlive_its_lease(
    #[values(false, true)] is_revoked: bool,
    #[values(false, true)] has_renewed: bool,
) {
    let mut db = database(Postgres).await;
    // The evicted writer must reach the fence again, even on a loaded machine.
    db.options.group_commit.retry_timeout = HOUR;
    let pair = Pair::on(db, coins()).await;
    let store = &pair.b.store;
    if !has_renewed {
        let trigger =
            "CREATE TRIGGER pause AFTER INSERT ON flows FOR EACH ROW EXECUTE FUNCTION pause()";
        pair.session.batch_execute(trigger).await.unwrap();
    }
    let ending = Box::pin(async {
        if is_revoked {
            let leases = lease::all(store, "node").await.unwrap();
            let lapsed = leases.iter().find(|it| it.holder.machine == "a").unwrap();
            assert!(candidate(store, "b", SHARED).revoke(lapsed).await.unwrap());
        } else {
            take_lease(store, "c").await;
        }
    });
    let meanwhile = async {
        timeout(Duration::from_secs(20), ending).await.expect("the commit is evicted");
        pair.resume().await;
    };
    let first = pair.a.commit_error(UnitOfWork::step(start(flow_in(A, 1), None)));
    let (error, ()) = pair.while_paused(first, meanwhile).await;
    assert!(is_fenced(&error), "{error}");
    assert!(store.flow(flow_in(A, 1)).await.unwrap().is_none());
}

/// Otherwise the export would lack a state that the notary has signed as spent.
#[tokio::test(flavor = "multi_thread")]
async fn seal_waits_for_a_decision_in_progress() {
    let pair = Pair::new().await;
    let state = output(&new_coin(), 0);
    let entry = NotaryEntry {
        tx: new_coin().id(),
        inputs: vec![state],
        references: Vec::new(),
        requester: them().name,
        request_signature: Vec::new(),
        within_time_window: true,
    };
    let deciding = pair.a.commit(notarising(vec![entry], Arc::new(|_| Ok(Vec::new()))));
    let sealing = async {
        pair.b.commit(UnitOfWork::of(Operation::SealNotary)).await;
        pair.b.store.spent_state(&state).await.unwrap()
    };
    let (decided, spent) = pair.overlap(deciding, sealing).await;
    assert_eq!(decided.notary, [NotaryResult::Committed]);
    assert!(spent.is_some(), "the decision was committed after the seal");
}

#[tokio::test(flavor = "multi_thread")]
async fn recorded_restore_pauses_a_flow_whose_start_is_in_progress() {
    let pair = Pair::new().await;
    let flow = flow_in(A, 1);
    let restoring = pair.b.commit(UnitOfWork::of(Operation::RecordRestore));
    pair.overlap(pair.a.start_flow(flow), restoring).await;
    assert_eq!(pair.b.store.flow(flow).await.unwrap().unwrap().status, FlowStatus::Paused);
}

/// Both leases seem to have lapsed, but the commit renews one of them.
#[tokio::test(flavor = "multi_thread")]
async fn dump_does_not_overwrite_a_commit_in_progress() {
    let pair = Pair::new().await;
    let store = &pair.b.store;
    let flow = flow_in(A, 1);
    let mut dump = Vec::new();
    store.dump(&mut dump, |_, _| {}).await.unwrap();
    pair.session.batch_execute("UPDATE leases SET renewed_at = 0").await.unwrap();
    let conditions = RestoreConditions {
        owner_setting: "owner",
        owner: "us",
        lease_timeout: HOUR,
        overwrite: true,
    };
    let mut input = dump.as_slice();
    let restoring = Box::pin(store.restore(&mut input, conditions, "restored"));
    let resuming = async {
        pair.until_waiting_for("relation").await;
        pair.resume().await;
    };
    let meanwhile = futures::future::join(restoring, resuming);
    let ((), (restored, ())) = pair.while_paused(pair.a.start_flow(flow), meanwhile).await;
    assert!(matches!(restored, Err(DumpError::InUse { .. })), "{restored:?}");
    assert!(store.flow(flow).await.unwrap().is_some());
}

/// The first round inserts the stream's row, and the second updates it.
#[tokio::test(flavor = "multi_thread")]
async fn message_received_by_both_writers_is_stored_once() {
    let pair = Pair::new().await;
    for sequence in 1..=2 {
        let first = pair.a.commit(receiving_in(A, sequence));
        let (first, second) = pair.overlap(first, pair.b.commit(receiving_in(A, sequence))).await;
        assert!(
            matches!(&first.received[..], [ReceiveOutcome::Accepted(id)] if id.sequence == sequence)
        );
        assert_eq!(second.received, [ReceiveOutcome::Duplicate]);
    }
    assert_eq!(pair.count("inbox").await, 2);
}

/// The first round inserts the stream's row, and the second updates it.
#[tokio::test(flavor = "multi_thread")]
async fn messages_sent_by_both_writers_have_gapless_numbers() {
    let pair = Pair::new().await;
    let sending =
        |number| UnitOfWork { outgoing: vec![envelope_in(A, number)], ..UnitOfWork::new() };
    let mut reported = Vec::new();
    for number in [1, 3] {
        let first = pair.a.commit(sending(number));
        let (first, second) = pair.overlap(first, pair.b.commit(sending(number + 1))).await;
        reported.extend(first.outgoing.into_iter().chain(second.outgoing));
    }
    let queued = pair.a.store.outbox(&stream_in(A), 0, MAX_ROWS).await.unwrap();
    assert_eq!(Vec::from_iter(queued.iter().map(|it| it.sequence)), [1, 2, 3, 4]);
    assert!(queued.iter().all(|it| it.epoch == queued[0].epoch));
    assert_eq!(queued, reported);
}

#[tokio::test(flavor = "multi_thread")]
async fn feeds_wait_for_a_commit_with_a_lower_block() {
    let pair = Pair::new().await;
    let store = &pair.b.store;
    let issues = [new_coin(), new_coin(), new_coin()];
    let unit = |number: u8| UnitOfWork {
        flow_changes: vec![vec![number]],
        ..recording_as(&issues[usize::from(number)], Finality::Final)
    };
    let changes = |page: FlowChangePage| -> Vec<u8> {
        page.commits.into_iter().flat_map(|(_, changes)| changes.concat()).collect()
    };
    pair.a.commit(unit(0)).await;
    let meanwhile = async {
        pair.b.commit(unit(2)).await;
        let updates = store.vault_updates_since(Cursor(0), 10).await.unwrap();
        assert_eq!(Vec::from_iter(updates.iter().map(|it| it.tx)), [issues[0].id()]);
        let page = store.flow_changes(0).await.unwrap();
        let end = page.end;
        assert_eq!(changes(page), [0]);

        // An empty result would wrongly report that nothing more was committed.
        let resuming = async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            pair.resume().await;
        };
        let updates = store.vault_updates_since(updates[0].cursor, 10);
        tokio::join!(updates, store.flow_changes(end), store.vault_cursor(), resuming)
    };
    let (_, (updates, page, now, ())) = pair.while_paused(pair.a.commit(unit(1)), meanwhile).await;
    let updates = updates.unwrap();
    assert_eq!(Vec::from_iter(updates.iter().map(|it| it.tx)), [issues[1].id(), issues[2].id()]);
    assert_eq!(changes(page.unwrap()), [1, 2]);
    assert_eq!(now.unwrap(), updates[1].cursor);
}

/// A standby's snapshots do not list the running transactions, so the watermark has its own rule.
#[tokio::test(flavor = "multi_thread")]
async fn feeds_on_a_standby_stop_at_a_commit_with_a_lower_block() {
    let settings = PostgresOptions { durable: false, settings: Vec::new() };
    let primary = Arc::new(postgres::Postgres::start(&settings).unwrap());
    let db = database_on(primary.clone());
    let standby = primary.start_replica(ReplicationMode::Asynchronous).unwrap();
    let url = multi_host_url(&[primary.port(), standby.port()], &db.name);
    let mut options: Options = url.replace("=primary", "=secondary").parse().unwrap();
    options.read_only = true;
    let store = Store::connect(options, vec![coins()]).await.unwrap();
    let pair = Pair::on(db, coins()).await;

    let issues = [(); 5].map(|()| new_coin());
    let unit = |number: u8| UnitOfWork {
        flow_changes: vec![vec![number]],
        ..recording_as(&issues[usize::from(number)], Finality::Final)
    };
    let assert_feeds_show = async |count: u8| {
        block_in_place(|| standby.catch_up_with(&primary)).unwrap();
        let updates = store.vault_updates_since(Cursor::START, 10).await.unwrap();
        let expected = Vec::from_iter(issues.iter().take(count.into()).map(|it| it.id()));
        assert_eq!(Vec::from_iter(updates.iter().map(|it| it.tx)), expected);
        let page = store.flow_changes(0).await.unwrap();
        let changes = page.commits.into_iter().flat_map(|(_, changes)| changes.concat());
        assert_eq!(Vec::from_iter(changes), Vec::from_iter(0..count));
    };
    pair.a.commit(unit(0)).await;
    let meanwhile = async {
        pair.b.commit(unit(2)).await;
        assert_feeds_show(1).await;
        let replayed = store.transactions(&[issues[2].id()]).await.unwrap();
        assert_eq!(replayed.len(), 1, "the standby must have the later commit");
        pair.resume().await;
    };
    pair.while_paused(pair.a.commit(unit(1)), meanwhile).await;
    assert_feeds_show(3).await;

    // An older transaction that changes no log must not hold the feeds back.
    pair.session.batch_execute("BEGIN; SELECT txid_current()").await.unwrap();
    pair.a.commit(unit(3)).await;
    pair.b.commit(unit(4)).await;
    assert_feeds_show(5).await;
}

/// Follows both feeds, and reads each page through the next instance's store.
#[derive(Default)]
struct FeedReader {
    pages: usize,
    vault_cursor: Cursor,
    flow_cursor: u64,
    vault_changes: Vec<Change>,
    flow_changes: Vec<Vec<u8>>,
}

impl FeedReader {
    /// Reads one page of each feed. Returns whether both were empty.
    async fn read_pages(&mut self, nodes: &[Node]) -> bool {
        let store = &nodes[self.pages % nodes.len()].store;
        self.pages += 1;
        let updates = store.vault_updates_since(self.vault_cursor, 3).await.unwrap();
        self.vault_cursor = updates.last().map_or(self.vault_cursor, |it| it.cursor);
        self.vault_changes.extend(vault_changes(&updates));
        let page = store.flow_changes(self.flow_cursor).await.unwrap();
        self.flow_cursor = page.end;
        let is_empty = updates.is_empty() && page.commits.is_empty();
        self.flow_changes.extend(page.commits.into_iter().flat_map(|(_, changes)| changes));
        is_empty
    }
}

/// Three instances with two writers each record a chain of transactions. Neighbours in the chain
/// have different writers, so a state's consumer commits before, during or after its producer.
#[tokio::test(flavor = "multi_thread")]
async fn feeds_show_each_change_of_concurrent_writers_once() {
    const WRITERS: u8 = 6;
    const ROUND_LENGTH: usize = 3 * WRITERS as usize;
    let db = database(Postgres).await;
    let mut nodes = Vec::new();
    for (index, machine) in (0_u8..).zip(["a", "b", "c"]) {
        let store = db.store().await;
        let mut instance = candidate(&store, machine, SHARED);
        instance.set_writers(2);
        let node = with_fence(store, acquired(instance.try_acquire().await));
        node.commit(claiming(set([2 * index, 2 * index + 1]))).await;
        nodes.push(node);
    }
    // Without a delay, commits would rarely end in another order than that of their blocks.
    db.run_sql(
        "CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql
             AS $$ BEGIN PERFORM pg_sleep(0.03); RETURN NULL; END $$;
         CREATE CONSTRAINT TRIGGER delay AFTER UPDATE ON commit_logs INITIALLY DEFERRED FOR EACH ROW
             WHEN (NEW.block <> OLD.block AND NEW.block % 5 = 0) EXECUTE FUNCTION delay()",
    )
    .await;
    let mut chain = vec![new_coin()];
    for previous in 0..tier::scale(8_usize, 200) * ROUND_LENGTH - 1 {
        let input = output(&chain[previous], 0);
        chain.push(transaction(&[input], [coin(1, "USD", &us())]));
    }

    let mut reader = FeedReader::default();
    // The reader catches up in each round. Far behind the writers, it could not skip a commit.
    for first in (0..chain.len()).step_by(ROUND_LENGTH) {
        let write = async |writer: u8| {
            let node = &nodes[usize::from(writer / 2)];
            let partition = Partition::new(writer).unwrap();
            for number in (first..first + ROUND_LENGTH).skip(writer.into()).step_by(WRITERS.into())
            {
                let mut unit = recording_as(&chain[number], Finality::Final);
                // The flow's partition selects the instance's writer.
                unit.steps.push(start(flow_in(partition, number as u64), None));
                unit.flow_changes.push(number.to_be_bytes().to_vec());
                node.commit(unit).await;
            }
        };
        let is_written = Cell::new(false);
        let writing = async {
            join_all((0..WRITERS).map(write)).await;
            is_written.set(true);
        };
        let reading = async {
            while !is_written.get() {
                reader.read_pages(&nodes).await;
            }
            while !reader.read_pages(&nodes).await {}
        };
        tokio::join!(writing, reading);
    }

    let mut histories: BTreeMap<StateRef, Vec<Change>> = BTreeMap::new();
    for change in reader.vault_changes {
        let (Change::Produced(state) | Change::Consumed(state)) = change;
        histories.entry(state).or_default().push(change);
    }
    for (number, producer) in chain.iter().enumerate() {
        let state = output(producer, 0);
        let mut expected = vec![Change::Produced(state)];
        expected.extend((number + 1 < chain.len()).then_some(Change::Consumed(state)));
        assert_eq!(histories.remove(&state), Some(expected), "transaction {number}");
    }
    reader.flow_changes.sort();
    let expected = Vec::from_iter((0..chain.len()).map(|number| number.to_be_bytes().to_vec()));
    assert_eq!(reader.flow_changes, expected);
}

/// Runs `read` while `first` is paused in a commit of `a`, and after `b` has committed `second`.
async fn read_after_overtaking<T>(
    pair: &Pair,
    first: UnitOfWork,
    second: UnitOfWork,
    read: impl Future<Output = T>,
) -> T {
    let meanwhile = async {
        pair.b.commit(second).await;
        let resuming = async {
            // A read that does not wait has ended by then.
            tokio::time::sleep(Duration::from_millis(200)).await;
            pair.resume().await;
        };
        tokio::join!(read, resuming).0
    };
    pair.while_paused(pair.a.commit(first), meanwhile).await.1
}

/// A recovery continues after the last record of a page, and would never get an earlier one.
#[tokio::test(flavor = "multi_thread")]
async fn distribution_list_skips_no_commit_in_progress() {
    let pair = Pair::new().await;
    let peers = [Audience::Node(them().name), Audience::Owner(them().owning_key)];
    let issues = [new_coin(), new_coin()];
    let [first, second] = [0_usize, 1].map(|index| {
        let mut unit = recording_as(&issues[index], Finality::Final);
        unit.distributions.push(Distribution {
            tx: issues[index].id(),
            peer: peers[index].clone(),
            direction: Direction::Sent,
            visibility: StatesToRecord::OnlyRelevant,
            client_tag: None,
        });
        unit
    });
    let listing = pair.b.store.distributions(&peers, None, 10);
    let page = read_after_overtaking(&pair, first, second, listing).await.unwrap();
    let listed = Vec::from_iter(page.iter().map(|it| it.distribution.tx));
    assert_eq!(listed, [issues[0].id(), issues[1].id()]);
    let rest = pair.b.store.distributions(&peers, Some((page[0].position, listed[0])), 10);
    assert_eq!(rest.await.unwrap(), page[1..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn audit_page_skips_no_commit_in_progress() {
    let pair = Pair::new().await;
    let [first, second] = [1_u8, 2].map(|number| {
        UnitOfWork::rpc_invocation(RpcInvocation {
            id: [number; 16],
            username: "ops".into(),
            interface: "test",
            action: "nodeInfo".into(),
            parameters: String::new(),
            allowed: true,
        })
    });
    let all = RpcAuditFilter::default();
    let listing = pair.b.store.rpc_audit(&all, None, 10);
    let page = read_after_overtaking(&pair, first, second, listing).await.unwrap();
    assert_eq!(Vec::from_iter(page.iter().map(|it| it.id[0])), [1, 2]);
}

/// A frozen instance must not delay the downloads of another.
#[tokio::test(flavor = "multi_thread")]
async fn download_does_not_wait_for_a_commit_in_progress() {
    let pair = Pair::new().await;
    let peer = them().name;
    let id = |partition: Partition| TransferId([partition.index(); 16]);
    let [first, second] = [A, B].map(|partition| {
        let staged = Some(StagedWrites {
            transfer: id(partition),
            peer: peer.clone(),
            status: TransferStatus::Receiving,
            entries: vec![(vec![1], vec![1])],
        });
        UnitOfWork::step(StepCommit { staged, ..step(flow_in(partition, 0)) })
    });
    let meanwhile = async {
        pair.b.commit(second).await;
        let usage = pair.b.store.staging_usage(&peer, Some(id(B))).await;
        pair.resume().await;
        usage
    };
    assert_eq!(pair.while_paused(pair.a.commit(first), meanwhile).await.1.unwrap().ahead, 0);
    assert_eq!(pair.b.store.staging_usage(&peer, Some(id(B))).await.unwrap().ahead, 1);
    assert_eq!(pair.a.store.staging_usage(&peer, Some(id(A))).await.unwrap().ahead, 0);
}

/// During a handover, two instances respond for the same partitions.
#[tokio::test(flavor = "multi_thread")]
async fn second_response_for_the_same_partitions_is_ignored() {
    let pair = Pair::new().await;
    let id = [1; 16];
    let partitions = PartitionSet::ALL;
    let writing = |request| UnitOfWork { instance_requests: vec![request], ..UnitOfWork::new() };
    let timeout = Duration::from_secs(3_600);
    pair.a.commit(writing(InstanceRequest::Ask { id, partitions, body: vec![0], timeout })).await;
    let [first, second] =
        [1, 2].map(|body| writing(InstanceRequest::Respond { id, partitions, body: vec![body] }));
    pair.overlap(pair.a.commit(first), pair.b.commit(second)).await;
    assert_eq!(pair.b.store.responses(id).await.unwrap(), [(partitions, vec![1])]);
}

/// Makes the four commits of a payment, and calls `measure` after each. The second selects a coin.
async fn pay(node: &Node, partition: Partition, number: u64, mut measure: impl FnMut()) {
    let flow = flow_in(partition, number);
    let received = node.commit(receiving_in(partition, number)).await.received;
    let [ReceiveOutcome::Accepted(message)] = &received[..] else { panic!("{received:?}") };
    measure();

    let mut selecting = UnitOfWork::step(start(flow, None));
    selecting.lock = Some(LockRequest { flow, ..lock_request(0, 0, sum(1)) });
    let locked = node.commit(selecting).await.locked.unwrap();
    measure();

    let payment = transaction(&[locked[0].reference], [coin(1, "USD", &us())]);
    let consuming = StepCommit { consumed: vec![message.clone()], ..step(flow) };
    for (mut step, finality) in [(consuming, Finality::InFlight), (end(flow, "1"), Finality::Final)]
    {
        step.recordings = recording_as(&payment, finality).recordings;
        step.outgoing.push(envelope_in(partition, number));
        node.commit(UnitOfWork { flow_changes: vec![vec![1]], ..UnitOfWork::step(step) }).await;
        measure();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_commit_does_not_delay_an_unrelated_payment() {
    let pair = Pair::new().await;
    pair.b.issue("USD", &[1]).await;
    let paused = UnitOfWork {
        steps: vec![start(flow_in(A, 1), None)],
        received: receiving_in(A, 1).received,
        outgoing: vec![envelope_in(A, 1)],
        flow_changes: vec![vec![1]],
        ..recording_as(&new_coin(), Finality::Final)
    };
    let meanwhile = async {
        let paid = timeout(Duration::from_secs(20), pay(&pair.b, B, 1, || ())).await;
        pair.resume().await;
        paid.is_ok()
    };
    let (_, is_paid) = pair.while_paused(pair.a.commit(paused), meanwhile).await;
    assert!(is_paid, "the payment has waited for the paused commit");
}

/// Forwards a connection, and counts each time that the client sends after the server has. It
/// pauses for `pause` after each full buffer from the client.
async fn count_round_trips(
    mut client: TcpStream,
    port: u16,
    count: Arc<AtomicUsize>,
    pause: Duration,
) -> Option<()> {
    let mut server = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
    client.set_nodelay(true).ok()?;
    server.set_nodelay(true).ok()?;
    let mut request = vec![0; 1 << 16];
    let mut response = vec![0; 1 << 16];
    let mut has_responded = true;
    loop {
        tokio::select! {
            biased;
            length = client.read(&mut request) => {
                let length = length.ok().filter(|length| *length > 0)?;
                count.fetch_add(usize::from(has_responded), Ordering::SeqCst);
                has_responded = false;
                server.write_all(&request[..length]).await.ok()?;
                if length == request.len() {
                    tokio::time::sleep(pause).await;
                }
            }
            length = server.read(&mut response) => {
                let length = length.ok().filter(|length| *length > 0)?;
                has_responded = true;
                client.write_all(&response[..length]).await.ok()?;
            }
        }
    }
}

/// Returns a database behind [`count_round_trips`], and the count.
async fn proxied_database(pause: Duration) -> (Db, Arc<AtomicUsize>) {
    let mut db = database(Postgres).await;
    let server = db.server.clone().unwrap();
    let port = server.port();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let proxy = listener.local_addr().unwrap().port();
    let url = server.url(&db.name).replace(&format!(":{port}/"), &format!(":{proxy}/"));
    db.options.url = url.parse::<DatabaseUrl>().unwrap();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(count_round_trips(client, port, counter.clone(), pause));
        }
    });
    (db, count)
}

/// The server waits for the client in the middle of a transaction, as it does for a frozen one.
#[tokio::test(flavor = "multi_thread")]
async fn writer_does_not_evict_its_own_slow_upload() {
    let (db, _) = proxied_database(Duration::from_millis(50)).await;
    let node = start_owner(db.store().await, "a", A).await;
    let bytes = vec![7; 3 << 20];
    let unit = UnitOfWork::attachment(&bytes, "user me".into());
    let log = node.position().log;
    node.commit(unit).await;
    assert_eq!(node.position().log, log, "the commit was interrupted");
}

#[tokio::test(flavor = "multi_thread")]
async fn commit_takes_one_round_trip_and_two_with_a_selection() {
    let (db, count) = proxied_database(Duration::ZERO).await;
    let node = start_owner(db.store().await, "a", A).await;
    node.issue("USD", &[1]).await;

    let mut payments = Vec::new();
    for number in 1..=12 {
        let mut trips = Vec::new();
        pay(&node, A, number, || trips.push(count.swap(0, Ordering::SeqCst))).await;
        payments.push(trips);
    }
    // The first two payments prepare statements. A slow commit also checks for a stalled writer.
    let expected = payments[2..].iter().filter(|trips| matches!(trips[..], [1, 1 | 2, 1, 1]));
    assert!(expected.count() >= 7, "{payments:?}");
}

/// A second locker would replace the transaction id in the row's `xmax`, and feeds would skip the commit.
#[tokio::test(flavor = "multi_thread")]
async fn commit_in_progress_shares_its_log_with_no_other_lock() {
    let pair = Pair::new().await;
    let slot = pair.a.position().slot;
    let meanwhile = async {
        let lockable = format!(
            "(SELECT FROM commit_logs WHERE slot = {slot} AND is_latest = 1
              FOR KEY SHARE SKIP LOCKED) AS logs"
        );
        let count = pair.count(&lockable).await;
        pair.resume().await;
        count
    };
    let commit = pair.a.commit(recording_as(&new_coin(), Finality::Final));
    assert_eq!(pair.while_paused(commit, meanwhile).await.1, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_on_the_log_of_an_idle_writer_is_reported() {
    let pair = Pair::new().await;
    let fence = acquired(candidate(&pair.b.store, "c", SHARED).try_acquire().await);
    let (writer, service) = pair.b.store.writer(fence, Relevance::default());
    let health = writer.health();
    let slot = pair.a.position().slot;
    let locking = format!("BEGIN; SELECT FROM commit_logs WHERE slot = {slot} FOR UPDATE");
    pair.session.batch_execute(&locking).await.unwrap();
    let backend = pair.session.query_one("SELECT pg_backend_pid()", &[]).await.unwrap();
    let session = format!("session {} ", backend.get::<_, i32>(0));
    pair.b.commit(recording_as(&new_coin(), Finality::Final)).await;

    let checks = async {
        let stalled = until("the lock is reported", async || health.stalled_feeds()).await;
        assert!(stalled.to_string().contains(&session), "{stalled}");
        assert_eq!(health.outage(), None);
        pair.session.batch_execute("ROLLBACK").await.unwrap();
        until("the report ends", async || health.stalled_feeds().is_none()).await;
    };
    tokio::select! {
        () = service.probe() => unreachable!("a probe never ends"),
        () = checks => {}
    }
}

/// `pg_locks` also names the table while a writer waits for a row, or adds a page to the table.
#[tokio::test(flavor = "multi_thread")]
async fn vault_check_ignores_the_locks_of_ordinary_writes() {
    let pair = Pair::new().await;
    let coin = new_coin();
    pair.a.commit(recording_as(&coin, Finality::InFlight)).await;
    pair.session.batch_execute("BEGIN; SELECT 1 FROM transactions FOR UPDATE").await.unwrap();
    let check = async {
        let waiting = "pg_locks WHERE locktype = 'tuple' AND relation = 'transactions'::regclass
                           AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until("the writer waits for the row", async || pair.count(waiting).await > 0).await;
        let problems = pair.b.store.vault_problems().await.unwrap();
        pair.session.batch_execute("ROLLBACK").await.unwrap();
        problems
    };
    let (_, problems) = tokio::join!(pair.a.record(&coin), check);
    assert_eq!(problems, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_on_a_closed_log_does_not_hold_feeds_back() {
    let pair = Pair::new().await;
    let slot = pair.a.position().slot;
    let closing = format!("UPDATE commit_logs SET term = NULL WHERE slot = {slot}");
    pair.session.batch_execute(&closing).await.unwrap();
    let locking = format!("BEGIN; SELECT FROM commit_logs WHERE slot = {slot} FOR UPDATE");
    pair.session.batch_execute(&locking).await.unwrap();

    let issued = new_coin();
    pair.b.commit(recording_as(&issued, Finality::Final)).await;
    assert_eq!(pair.feed().await, [Change::Produced(output(&issued, 0))]);
}
