//! Several workers of one notary. Each has its own database, and all share a database of spent
//! states.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use quorate_flow::{InboxId, Partition, StreamId};
use quorate_identity::{SecureHash, SigningError};
use quorate_ledger::{StateRef, TxId};
use quorate_notary::{Batch, LocalDatabaseProvider, SharedDatabaseProvider, UniquenessProvider};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    Engine, NotaryEntry, NotaryResult, Operation, Relevance, UnitOfWork, Writer,
};
use quorate_testkit::tier;
use rstest::rstest;

use crate::support::*;

/// Returns the number of rounds in which all workers receive requests concurrently.
fn rounds() -> u64 {
    tier::scale(25, 150)
}

/// The number of competing workers.
const WORKERS: usize = 3;

/// Acquires the lease `resource` and returns a writer for the database.
async fn writer(db: &TestDatabase, resource: &str) -> Writer {
    let (store, fence) = db.acquire(resource).await;
    let (writer, service) = store.writer(fence, Relevance::default());
    tokio::spawn(async move { drop(service.run().await) });
    writer
}

/// Creates the workers of a notary. Also returns their databases, which must outlive them.
async fn workers(
    engine: Engine,
    log: &TestDatabase,
) -> (Vec<SharedDatabaseProvider>, Vec<TestDatabase>) {
    let mut workers = Vec::new();
    let mut kept = Vec::new();
    for number in 0..WORKERS {
        let own = database(engine).await;
        let log = writer(log, &format!("worker {number}")).await;
        workers.push(SharedDatabaseProvider::new(log, writer(&own, "node").await));
        kept.push(own);
    }
    (workers, kept)
}

fn entry(tx: TxId, inputs: Vec<StateRef>, references: Vec<StateRef>) -> NotaryEntry {
    NotaryEntry {
        tx,
        inputs,
        references,
        requester: party("PartyA").name,
        request_signature: vec![1],
        within_time_window: true,
    }
}

fn tx(worker: usize, round: u64, kind: &str) -> TxId {
    let name = format!("{worker} {round} {kind}");
    TxId::new(SecureHash::sha256(name.as_bytes()))
}

fn batch(entries: Vec<NotaryEntry>) -> Batch {
    Batch {
        conditions: Vec::new(),
        entries,
        consumed: Vec::new(),
        respond: Arc::new(|_| Ok(Vec::new())),
        respond_may_block: false,
    }
}

async fn decide(worker: &SharedDatabaseProvider, entries: Vec<NotaryEntry>) -> Vec<NotaryResult> {
    worker.commit(batch(entries)).await.unwrap().0
}

/// Returns the only committed transaction, and checks that every conflict names it.
#[track_caller]
fn winner(results: &[(TxId, NotaryResult)]) -> TxId {
    let committed: Vec<_> = results
        .iter()
        .filter(|(_, result)| *result == NotaryResult::Committed)
        .map(|(tx, _)| *tx)
        .collect();
    assert_eq!(committed.len(), 1, "{results:?}");
    for (_, result) in results {
        if let NotaryResult::Conflict(consumed) = result {
            let winner = quorate_ledger::HashedTxId::of(&committed[0]);
            assert!(consumed.values().all(|by| by.tx_hash == winner));
        }
    }
    committed[0]
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_workers_spend_state_once(#[values(Sqlite, Postgres)] engine: Engine) {
    let log = database(engine).await;
    let (workers, _kept) = workers(engine, &log).await;
    let mut winners: BTreeMap<u64, TxId> = BTreeMap::new();
    for round in 0..rounds() {
        let contested = state(&format!("contested {round}"));
        let contend = |(number, worker): (usize, _)| async move {
            // Each worker's batch has different states, with the contested state at a different
            // position.
            let mine = |kind: &str| {
                let input = state(&format!("{number} {round} {kind}"));
                entry(tx(number, round, kind), vec![input], Vec::new())
            };
            let mut entries = vec![mine("first"), mine("second")];
            let contender = tx(number, round, "contender");
            entries.insert(number % 3, entry(contender, vec![contested], Vec::new()));
            let mut results = decide(worker, entries).await;
            let result = results.remove(number % 3);
            assert_eq!(results, [NotaryResult::Committed, NotaryResult::Committed]);
            (contender, result)
        };
        let requests = workers.iter().enumerate().map(contend);
        winners.insert(round, winner(&join_all(requests).await));
    }
    // A repeated request gets the same decision.
    for (round, won) in &winners {
        let contested = state(&format!("contested {round}"));
        for (number, worker) in workers.iter().enumerate() {
            let again = tx(number, *round, "contender");
            let results = decide(worker, vec![entry(again, vec![contested], Vec::new())]).await;
            assert_eq!(results.len(), 1);
            assert_eq!(results[0] == NotaryResult::Committed, again == *won);
        }
    }
}

/// If each of two transactions references the state that the other spends, no serial order allows
/// both.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_workers_prevent_write_skew(#[values(Sqlite, Postgres)] engine: Engine) {
    let log = database(engine).await;
    let (workers, _kept) = workers(engine, &log).await;
    for round in 0..rounds() {
        let pair = ["left", "right"].map(|side| state(&format!("{side} {round}")));
        let contend = |(number, worker): (usize, _)| async move {
            let contender = tx(number, round, "reader");
            let request = entry(contender, vec![pair[number]], vec![pair[1 - number]]);
            (contender, decide(worker, vec![request]).await.remove(0))
        };
        let requests = workers.iter().take(2).enumerate().map(contend);
        winner(&join_all(requests).await);
    }
}

/// A new instance of a worker takes over the worker's lease, after which the old instance can no
/// longer commit.
#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn second_instance_fences_first(#[values(Sqlite, Postgres)] engine: Engine) {
    let log = database(engine).await;
    let own = database(engine).await;
    let own = writer(&own, "node").await;
    let first = SharedDatabaseProvider::new(writer(&log, "worker").await, own.clone());
    let entries = |name: &str| vec![entry(tx(0, 0, name), vec![state(name)], Vec::new())];
    let committed = [NotaryResult::Committed];
    assert_eq!(decide(&first, entries("a")).await, committed);
    let second = SharedDatabaseProvider::new(writer(&log, "worker").await, own);
    let error = first.commit(batch(entries("b"))).await.unwrap_err();
    assert!(!error.transient && !error.is_rejection(), "{error:?}");
    assert_eq!(decide(&second, entries("b")).await, committed);
}

/// A rejected batch is answered with an error, which would fail flows that the cluster can finish.
#[tokio::test(flavor = "multi_thread")]
async fn seal_stops_the_worker_instead_of_rejecting_the_batch() {
    let log = database(Sqlite).await;
    let own = database(Sqlite).await;
    let spent_states = writer(&log, "worker").await;
    let provider = SharedDatabaseProvider::new(spent_states.clone(), writer(&own, "node").await);
    spent_states.commit(UnitOfWork::of(Operation::SealNotary)).await.unwrap();
    let entries = vec![entry(tx(0, 0, "a"), vec![state("a")], Vec::new())];
    let error = provider.commit(batch(entries)).await.unwrap_err();
    assert!(!error.transient && !error.is_rejection(), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn signing_failure_is_transient_and_unknown_request_is_rejected() {
    let db = database(Sqlite).await;
    let writer = writer(&db, "node").await;
    let local = LocalDatabaseProvider::new(writer.clone());
    let shared = SharedDatabaseProvider::new(writer.clone(), writer);
    let valid = || batch(vec![entry(tx(0, 0, "a"), vec![state("a")], Vec::new())]);
    for provider in [&local as &dyn UniquenessProvider, &shared] {
        let failure = || SigningError::Unavailable { key: "k".into(), reason: "busy".into() };
        let unsigned = Batch { respond: Arc::new(move |_| Err(failure())), ..valid() };
        let error = provider.commit(unsigned).await.unwrap_err();
        assert!(error.transient && !error.is_rejection(), "{error:?}");

        let stream = StreamId { peer: party("PartyA").name, partition: Partition::FIRST };
        let consumed = vec![InboxId { stream, sequence: 1 }];
        let error = provider.commit(Batch { consumed, ..valid() }).await.unwrap_err();
        assert!(!error.transient && error.is_rejection(), "{error:?}");
    }
}
