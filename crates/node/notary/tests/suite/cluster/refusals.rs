//! Faults between a request and its signature, and states from which a worker must not start.

use std::sync::Arc;

use quorate_notary::cluster::NotServing;
use quorate_storage::Engine::{Postgres, Sqlite};
use quorate_storage::{
    HistoryHead, HistoryPage, Relevance, ReplicaCommit, ReplicaUpdate, Spends, UnitOfWork,
};
use quorate_testkit::poll;

use super::fixture::Cluster;
use crate::history::Decision;
use crate::support::{assert_signs, cancellation, database, party, rejection, request, spend};

#[tokio::test]
async fn closed_worker_signs_only_committed_transactions() {
    let mut cluster = Cluster::new(Sqlite).await;
    cluster.members[0].closed = true;
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.converge().await;
    assert_eq!(cluster.send(0, &spend(&["a", "b"]).build()).await, None);
    let rival = spend(&["a"]).build();
    cluster.assert_signs(1, &rival).await;
    cluster.assert_signs(0, &rival).await;
}

#[tokio::test]
async fn decision_that_the_database_did_not_store_is_not_signed() {
    let mut cluster = Cluster::new(Sqlite).await;
    let database = Arc::new(database(Postgres).await);
    cluster.members[0].database = Arc::clone(&database);
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.converge().await;
    database.psql("ALTER TABLE notary_history ADD CONSTRAINT refuse CHECK (page < 0)");
    let wire = spend(&["a"]).build();
    assert_eq!(cluster.send(0, &wire).await, None);
    assert_eq!(cluster.status(0).history.pages, 0);
    database.psql("ALTER TABLE notary_history DROP CONSTRAINT refuse");
    cluster.assert_signs(0, &wire).await;
}

#[tokio::test]
async fn request_in_flight_is_not_signed_after_a_divergence() {
    let mut cluster = Cluster::serving(2).await;
    cluster.kill(1).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.log.set(|faults| faults.holding.insert(0));
    let client = cluster.client.clone();
    let wire = spend(&["b"]).build();
    let message = request(&wire, "PartyA");
    let response = tokio::spawn(async move { client.send(0, message).await });
    let is_held = async || cluster.log.is_holding_a_record();
    poll::until("the log holds the record", is_held).await;

    cluster.log.set(|faults| faults.missing_records.insert(1));
    cluster.start(1).await;
    cluster.wait_for(0, |it| matches!(it.not_serving, Some(NotServing::Diverged(_)))).await;
    cluster.log.release();
    let response = response.await.unwrap().unwrap();
    assert_eq!(Decision::from_response(wire.id(), &response), None);
}

#[tokio::test]
async fn record_in_the_block_that_is_its_base_reveals_a_fork() {
    let mut cluster = Cluster::new(Sqlite).await;
    cluster.start(0).await;
    cluster.wait_for(0, |it| it.block > Some(0)).await;
    cluster.kill(0).await;
    let based_on_block_0 = cluster.log.records().remove(0);
    cluster.log.truncate(0);
    cluster.log.add_block(vec![based_on_block_0]);
    cluster.start(1).await;
    cluster.wait_for_halt(1, "forked at block 0").await;
}

#[tokio::test]
async fn worker_halts_after_an_unfinished_restore() {
    let mut cluster = Cluster::new(Sqlite).await;
    let spends = Spends::default();
    let head = HistoryHead::EMPTY.after(&spends);
    let pages_without_checkpoint =
        ReplicaUpdate { pages: vec![HistoryPage { head, spends }], ..ReplicaUpdate::default() };
    let mut unit = UnitOfWork::new();
    unit.notary_replica = Some(ReplicaCommit { version: 0, update: pages_without_checkpoint });
    let (store, fence) = cluster.members[0].database.acquire("node").await;
    let (writer, service) = store.writer(fence, Relevance::default());
    let commit = async move { writer.commit(unit).await };
    tokio::join!(commit, service.run()).0.unwrap();
    store.close().await;
    cluster.start(0).await;
    cluster.wait_for_halt(0, "is unfinished").await;
}

#[tokio::test]
async fn cancellation_binds_every_worker() {
    let cluster = Cluster::serving(2).await;
    let cancelled = spend(&["a"]).build();
    let response = cluster.client.send(0, cancellation(&cancelled, "PartyA")).await;
    assert_eq!(rejection(response.unwrap()), quorate_ledger::NotaryError::Cancelled);
    let response = cluster.client.send(1, request(&cancelled, "PartyA")).await;
    assert_eq!(rejection(response.unwrap()), quorate_ledger::NotaryError::Cancelled);

    let committed = spend(&["a", "b"]).build();
    cluster.assert_signs(1, &committed).await;
    let response = cluster.client.send(0, cancellation(&committed, "PartyA")).await;
    assert_signs(response.unwrap(), &committed);
}

#[tokio::test]
async fn cut_off_binds_the_workers_that_lack_the_key_succession() {
    let mut cluster = Cluster::serving(2).await;
    cluster.members[0].key_successions.send_replace(crate::support::key_successions(1));
    cluster.wait_for(1, |it| it.history.pages > 0).await;
    assert!(!cluster.status(1).has_notarised);
    cluster.start(2).await;
    cluster.wait_for(2, |it| it.not_serving.is_none()).await;
    for worker in 0..3 {
        let response = cluster.client.send(worker, request(&spend(&["a"]).build(), "PartyA")).await;
        assert_eq!(rejection(response.unwrap()), quorate_ledger::NotaryError::CutOff);
    }
    cluster.assert_signs(1, &spend(&["a"]).after_key_successions(1).build()).await;
}

#[tokio::test]
async fn history_with_only_cancellations_counts_as_empty() {
    let mut cluster = Cluster::serving(2).await;
    let response = cluster.client.send(0, cancellation(&spend(&["a"]).build(), "PartyA")).await;
    assert_eq!(rejection(response.unwrap()), quorate_ledger::NotaryError::Cancelled);
    cluster.worker(0).refuse_empty_history(Some(NotServing::AskingMembers));
    assert_eq!(cluster.status(0).not_serving, Some(NotServing::AskingMembers));
    cluster.restart(0).await;
    cluster.converge().await;
    assert!(!cluster.status(0).has_notarised);

    // This transaction spends nothing, but a member can return it as evidence.
    let mut without_inputs = spend(&[]);
    without_inputs.references.push(crate::support::state("a"));
    cluster.assert_signs(0, &without_inputs.build()).await;
    assert!(cluster.status(0).has_notarised);
    cluster.restart(0).await;
    cluster.wait_for(0, |it| it.has_notarised).await;
}

#[tokio::test]
async fn worker_stops_signing_on_evidence_of_lost_spends() {
    let cluster = Cluster::serving(2).await;
    cluster.worker(0).require_pages(1);
    let lost = Some(NotServing::LostSpends { required: 1, found: 0 });
    cluster.wait_for(0, |it| it.not_serving == lost).await;
    assert_eq!(cluster.send(0, &spend(&["a"]).build()).await, None);

    let signed_before = NotServing::SignedBefore(party("PartyA").name);
    cluster.worker(1).refuse(signed_before.clone());
    cluster.wait_for(1, |it| it.not_serving.as_ref() == Some(&signed_before)).await;
    assert_eq!(cluster.send(1, &spend(&["a"]).build()).await, None);
}

#[tokio::test]
async fn worker_halts_on_a_page_that_cannot_be_decoded() {
    let mut cluster = Cluster::new(Sqlite).await;
    let database = Arc::new(database(Postgres).await);
    cluster.members[0].database = Arc::clone(&database);
    cluster.start(0).await;
    cluster.start(1).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.kill(0).await;
    database.psql("UPDATE notary_history SET spends = substring(spends FROM 1 FOR 9)");
    cluster.start(0).await;
    cluster.wait_for_halt(0, "the history in the database is damaged, at page 1").await;
}
