//! Tests the replica of a notary cluster's worker, and the seal and export of a database notary.

use std::ops::Range;
use std::sync::Arc;

use quorate_identity::SecureHash;
use quorate_ledger::{StateRef, Timestamp, TxId};
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    Engine, Error, HistoryHead, HistoryPage, NotarisedTransaction, NotaryEntry, NotaryRepair,
    Operation, RejectionError, Relevance, ReplicaCommit, ReplicaUpdate, Spends, Store, UnitOfWork,
};
use rstest::rstest;

use crate::support::*;

fn tx(number: u8) -> TxId {
    TxId::new(SecureHash::from_bytes([number; 32]))
}

fn states(indexes: Range<u32>) -> Vec<StateRef> {
    indexes.map(|index| StateRef::new(tx(0), index)).collect()
}

fn spends(number: u8, inputs: Range<u32>) -> Spends {
    let inputs = states(inputs).into_iter();
    Spends {
        transactions: vec![NotarisedTransaction {
            tx: tx(number),
            requester: "O=Bank, L=Oslo, C=NO".to_owned(),
            request_signature: vec![1, 2],
            committed_at: Timestamp::from_micros(3),
        }],
        states: inputs.map(|state| (state, tx(number))).collect(),
    }
}

fn pages(mut head: HistoryHead, spends: Vec<Spends>) -> Vec<HistoryPage> {
    let page = |spends| {
        head = head.after(&spends);
        HistoryPage { head, spends }
    };
    spends.into_iter().map(page).collect()
}

fn replicating(version: u64, pages: Vec<HistoryPage>) -> UnitOfWork {
    let mut unit = UnitOfWork::new();
    let update = ReplicaUpdate { pages, ..ReplicaUpdate::default() };
    unit.notary_replica = Some(ReplicaCommit { version, update });
    unit
}

fn deciding(number: u8, inputs: Range<u32>) -> UnitOfWork {
    let entry = NotaryEntry {
        tx: tx(number),
        inputs: states(inputs),
        references: Vec::new(),
        requester: them().name,
        request_signature: vec![1, 2],
        within_time_window: true,
    };
    notarising(vec![entry], Arc::new(|_| Ok(Vec::new())))
}

fn repairing() -> UnitOfWork {
    UnitOfWork::of(Operation::RepairNotary(NotaryRepair::ReleaseOverridden(0)))
}

fn sealing() -> UnitOfWork {
    UnitOfWork::of(Operation::SealNotary)
}

/// Commits like a recovery command, which ignores the quarantine. Returns the rejection, if any.
async fn force(store: &Store, unit: UnitOfWork) -> Option<Arc<RejectionError>> {
    let fence = take_lease(store, "command").await;
    let (writer, service) = store.recovery_writer(fence, Relevance::default());
    let commit = async move { writer.commit(unit).await };
    tokio::join!(commit, service.run()).0.err().map(rejection)
}

async fn export(store: &Store) -> Result<Vec<Spends>, Error> {
    let mut pages = Vec::new();
    let exporting = store.export_spends(|page, _, _| {
        pages.push(page.clone());
        Ok::<(), Error>(())
    });
    exporting.await?;
    Ok(pages)
}

#[test]
fn history_digest_is_stable() {
    let head = HistoryHead::EMPTY.after(&spends(1, 5..6));
    let golden = "333AF677AD5E41435905DDAFB14EE32C50D14E1C22ABCB7FADD2C3BF2311AE01";
    assert_eq!((head.pages, head.digest.to_string().as_str()), (1, golden));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn replica_commit_only_appends_pages(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let empty = node.store.notary_replica().await.unwrap();
    assert_eq!((empty.version, empty.head), (0, HistoryHead::EMPTY));
    assert!(!empty.has_database_spends && empty.checkpoint.is_none());

    let first = pages(HistoryHead::EMPTY, vec![spends(2, 0..2), spends(1, 2..3)]);
    node.commit(replicating(0, first.clone())).await;
    let mut unit = UnitOfWork::new();
    let update = ReplicaUpdate {
        pages: Vec::new(),
        checkpoint: Some(vec![1, 0, 1]),
        configuration: Some(Arc::from([7_u8])),
    };
    unit.notary_replica = Some(ReplicaCommit { version: 1, update });
    node.commit(unit).await;
    let last = pages(first[1].head, vec![spends(3, 3..4)]);
    node.commit(replicating(2, last.clone())).await;

    let stored = node.store.notary_replica().await.unwrap();
    assert_eq!((stored.version, stored.head), (3, last[0].head));
    assert!(!stored.has_database_spends);
    assert_eq!(stored.checkpoint.unwrap(), [1, 0, 1]);
    assert_eq!(*stored.configuration.unwrap(), [7]);
    assert_eq!(node.store.notary_history(0, 2).await.unwrap(), first);
    assert_eq!(node.store.notary_history(2, 9).await.unwrap(), last);
    assert_eq!(node.store.notary_history(3, 9).await.unwrap(), []);
    // The empty tables must not pass for "unspent".
    let store = &node.store;
    for error in [
        store.spent_state(&states(3..4)[0]).await.unwrap_err(),
        store.spent_states(None, 1).await.unwrap_err(),
        store.consumers(&states(3..4)).await.unwrap_err(),
        store.notarised(&[tx(3)]).await.unwrap_err(),
        store.notarised_after(None, 1).await.unwrap_err(),
    ] {
        assert!(matches!(error, Error::NotaryReplicated), "{error}");
    }

    // A commit with an old version, and one that repeats a page, change nothing.
    let next = pages(last[0].head, vec![spends(4, 4..5)]);
    let stale = rejection(node.commit_error(replicating(2, next)).await);
    assert!(matches!(*stale, RejectionError::ReplicaChanged), "{stale}");
    rejection(node.commit_error(replicating(3, last)).await);
    for unit in [deciding(5, 9..10), repairing(), sealing()] {
        let rejected = rejection(node.commit_error(unit).await);
        assert!(matches!(*rejected, RejectionError::NotaryReplicated));
    }
    let unchanged = node.store.notary_replica().await.unwrap();
    assert_eq!((unchanged.version, unchanged.head), (3, stored.head));
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn one_of_concurrent_replica_commits_succeeds(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let commits = (0..8).map(|_| node.writer.commit(replicating(0, Vec::new())));
    let results = futures::future::join_all(commits).await;
    assert_eq!(results.iter().flatten().count(), 1);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn history_reads_are_limited_in_bytes(#[values(Sqlite, Postgres)] engine: Engine) {
    let node = new_node(engine).await;
    let mut large = spends(1, 0..1);
    large.transactions[0].request_signature = vec![0; 8 * 1024 * 1024];
    let history = pages(HistoryHead::EMPTY, vec![large, spends(2, 1..2)]);
    node.commit(replicating(0, history)).await;
    assert_eq!(node.store.notary_history(0, 9).await.unwrap().len(), 1);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn sealed_database_decides_nothing_and_exports_everything(
    #[values(Sqlite, Postgres)] engine: Engine,
) {
    let node = new_node(engine).await;
    let store = &node.store;
    node.commit(deciding(2, 100..4_200)).await;
    node.commit(deciding(1, 0..100)).await;
    assert!(matches!(export(store).await, Err(Error::NotaryNotSealed)));
    store.quarantine("a test").await.unwrap();
    let rejected = force(store, sealing()).await.unwrap();
    assert!(matches!(*rejected, RejectionError::SealQuarantined));
    assert!(force(store, UnitOfWork::of(Operation::LiftQuarantine)).await.is_none());

    assert!(force(store, sealing()).await.is_none());
    assert!(matches!(store.verify().await, Err(Error::NotarySealed)));
    for unit in [deciding(3, 5_000..5_001), repairing(), replicating(0, vec![])] {
        let rejected = force(store, unit).await.unwrap();
        assert!(matches!(*rejected, RejectionError::NotarySealed));
    }

    let exported = export(store).await.unwrap();
    assert_eq!(exported.len(), 2);
    let transactions = exported.iter().flat_map(|page| &page.transactions);
    assert!(transactions.map(|row| row.tx).eq([tx(1), tx(2)]));
    let expected = [spends(1, 0..100).states, spends(2, 100..4_200).states].concat();
    assert!(exported.iter().flat_map(|page| &page.states).eq(&expected));
    assert_eq!(export(store).await.unwrap(), exported);
}

#[rstest]
#[tokio::test(flavor = "multi_thread")]
async fn seal_stops_the_decisions_of_a_running_worker(#[values(Sqlite, Postgres)] engine: Engine) {
    let db = database(engine).await;
    let store = db.store().await;
    let running = crate::shared_leases::join(&store, "worker").await;
    let sealer = crate::shared_leases::join(&store, "command").await;
    running.commit(deciding(1, 0..1)).await;
    sealer.commit(sealing()).await;
    for unit in [deciding(1, 0..1), deciding(2, 1..2)] {
        let rejected = rejection(running.commit_error(unit).await);
        assert!(matches!(*rejected, RejectionError::NotarySealed), "{rejected}");
    }
}
