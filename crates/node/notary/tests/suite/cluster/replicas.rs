//! Replication, and the conditions under which a worker stops signing.

use quorate_ledger::StateRef;
use quorate_notary::Options;
use quorate_notary::cluster::snapshot::{SnapshotError, SnapshotWriter};
use quorate_notary::cluster::{Checkpoint, NotServing, WorkerStatus};
use quorate_storage::Engine::{self, Postgres, Sqlite};
use quorate_storage::{NotarisedTransaction, Spends};
use quorate_testkit::poll;
use rstest::rstest;

use super::fixture::{Cluster, WORKERS, ignore_progress};
use super::snapshots::take;
use crate::support::{NOON, TestNotary, assert_signs, at, spend, state};

#[rstest]
#[tokio::test]
async fn workers_share_decisions(#[values(Sqlite, Postgres)] engine: Engine) {
    let mut cluster = Cluster::new(engine).await;
    cluster.start(0).await;
    let is_alone = Some(NotServing::Unconfirmed);
    cluster.wait_for(0, |it| it.not_serving == is_alone).await;
    assert_eq!(cluster.send(0, &spend(&["a"]).build()).await, None);

    cluster.start(1).await;
    let mut first = spend(&["a"]);
    // A row that a database rejected would stop every worker. The two higher indices are those of markers.
    first.inputs.push(StateRef::new(state("a").tx, u32::MAX - 2));
    let first = first.build();
    cluster.assert_signs(0, &first).await;
    cluster.assert_signs(1, &first).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
    let reader = spend(&["b"]).with_references(&["a"]).build();
    cluster.assert_conflicts(1, &reader).await;
    cluster.converge().await;
    assert_eq!(cluster.status(1).history.pages, 1);

    // A confirmed worker signs by itself.
    cluster.kill(0).await;
    cluster.assert_signs(1, &spend(&["b"]).build()).await;
    cluster.wipe(0).await;
    cluster.start(0).await;
    cluster.assert_conflicts(0, &spend(&["b"]).build()).await;
}

#[tokio::test]
async fn idle_worker_reports_that_it_cannot_read_the_log() {
    let cluster = Cluster::serving(2).await;
    let problem = "no orderer is running".to_owned();
    let expected = Some(NotServing::NoQuorum(problem.clone()));
    cluster.log.set(|faults| faults.read_problem = Some(problem));
    cluster.wait_for(0, |it| it.not_serving == expected).await;
    cluster.log.set(|faults| faults.read_problem = None);
    cluster.converge().await;
}

#[tokio::test]
async fn barrier_waits_for_decisions_of_other_workers() {
    let cluster = Cluster::serving(2).await;
    cluster.log.set(|faults| faults.partitioned.insert(1));
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    let barrier = async {
        let worker = cluster.worker(1);
        poll::until("the barrier succeeds", async || worker.barrier().await).await;
        assert_eq!(cluster.status(1).history.pages, 1);
    };
    let heal = async { cluster.log.set(|faults| faults.partitioned.clear()) };
    futures::future::join(barrier, heal).await;
}

#[tokio::test]
async fn without_quorum_requests_are_declined_and_status_says_so() {
    let cluster = Cluster::serving(2).await;
    cluster.log.set(|faults| faults.has_no_quorum = true);
    let wire = spend(&["a"]).build();
    assert_eq!(cluster.send(0, &wire).await, None);
    let reason = cluster.status(0).not_serving;
    assert!(matches!(reason, Some(NotServing::NoQuorum(_))), "{reason:?}");
    assert_eq!(cluster.worker(0).barrier().await.err(), reason);
    assert_eq!(cluster.status(0).history.pages, 0);

    cluster.log.release();
    cluster.converge().await;
    cluster.assert_signs(1, &wire).await;
    cluster.assert_signs(0, &wire).await;
}

fn has_diverged(status: &WorkerStatus) -> bool {
    matches!(status.not_serving, Some(NotServing::Diverged(_)))
}

/// Makes `outlier` miss the spend of state "a" by worker 0, and makes it show its digest.
async fn diverge(cluster: &Cluster, outlier: usize) {
    cluster.log.set(|it| it.missing_records.insert(outlier));
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    let last = Some(cluster.log.height() - 1);
    cluster.wait_for(outlier, |it| it.block >= last).await;
    cluster.log.set(|faults| faults.missing_records.clear());
    // The result depends on whether the outlier has seen another worker's digest.
    let _ = cluster.worker(outlier).barrier().await;
}

#[tokio::test]
async fn diverged_worker_stops_until_it_is_wiped() {
    let mut cluster = Cluster::serving(WORKERS).await;
    diverge(&cluster, 2).await;
    cluster.wait_for(2, has_diverged).await;
    assert_eq!(cluster.send(2, &spend(&["a"]).build()).await, None);
    cluster.assert_signs(0, &spend(&["b"]).build()).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;
    cluster.restart(2).await;
    cluster.wait_for(2, has_diverged).await;
    let directory = tempfile::tempdir().unwrap();
    let refused = take(&cluster, 2, directory.path().join("snapshot")).await;
    assert!(matches!(refused, Err(SnapshotError::Diverged(_))));

    cluster.kill(2).await;
    cluster.wipe(2).await;
    cluster.start(2).await;
    cluster.converge().await;
    cluster.assert_conflicts(2, &spend(&["a"]).build()).await;
}

#[tokio::test]
async fn two_workers_that_disagree_stop_until_a_third_decides() {
    let mut cluster = Cluster::serving(2).await;
    diverge(&cluster, 1).await;
    for worker in [0, 1] {
        cluster.wait_for(worker, has_diverged).await;
        assert_eq!(cluster.send(worker, &spend(&["b"]).build()).await, None);
    }
    cluster.start(2).await;
    cluster.assert_conflicts(0, &spend(&["a"]).build()).await;
    cluster.assert_conflicts(2, &spend(&["a"]).build()).await;
    assert!(has_diverged(&cluster.status(1)));
}

#[tokio::test]
async fn after_fork_neither_old_nor_new_worker_signs() {
    let mut cluster = Cluster::serving(2).await;
    let backup = cluster.log.height();
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.converge().await;
    cluster.assert_signs(0, &spend(&["b"]).build()).await;
    let late_record = cluster.log.records().pop().unwrap();
    cluster.log.truncate(backup);
    cluster.restart(1).await;
    for worker in [0, 1] {
        cluster.wait_for_halt(worker, "has forked").await;
        assert_eq!(cluster.send(worker, &spend(&["c"]).build()).await, None);
    }

    // A worker with an empty database cannot see the fork, but no other worker confirms it.
    cluster.log.truncate(backup);
    cluster.start(2).await;
    let is_alone = Some(NotServing::Unconfirmed);
    let has_written = |it: &WorkerStatus| it.not_serving == is_alone && it.block >= Some(backup);
    cluster.wait_for(2, has_written).await;
    assert_eq!(cluster.send(2, &spend(&["a"]).build()).await, None);

    // A record from the lost chain reveals the fork to it.
    cluster.kill(2).await;
    cluster.wipe(2).await;
    cluster.log.truncate(backup);
    cluster.log.add_block(vec![late_record]);
    cluster.start(2).await;
    cluster.wait_for_halt(2, "has forked").await;
}

#[tokio::test]
async fn new_worker_needs_snapshot_after_pruning() {
    let mut cluster = Cluster::serving(2).await;
    cluster.assert_signs(0, &spend(&["a"]).build()).await;
    cluster.converge().await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let created = take(&cluster, 0, path.clone()).await;
    let block = created.unwrap().checkpoint.block().unwrap();
    cluster.assert_signs(1, &spend(&["b"]).build()).await;
    cluster.log.set(|faults| faults.pruned_below = block + 1);
    cluster.start(2).await;
    cluster.wait_for_halt(2, "has been pruned").await;

    cluster.kill(2).await;
    cluster.restore(2, &path).await;
    cluster.start(2).await;
    cluster.assert_conflicts(2, &spend(&["a"]).build()).await;
    cluster.assert_conflicts(2, &spend(&["b"]).build()).await;
    cluster.converge().await;
}

#[tokio::test]
async fn migrated_worker_starts_only_from_initial_snapshot() {
    let mut cluster = Cluster::new(Sqlite).await;
    let old = spend(&["a"]).build();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("snapshot");
    let mut writer = SnapshotWriter::create(&path, &cluster.members[0].record_keys()).unwrap();
    let spends = Spends {
        transactions: vec![NotarisedTransaction {
            tx: old.id(),
            requester: "O=PartyA, L=Osaka, C=JP".to_owned(),
            request_signature: vec![1],
            committed_at: at(NOON),
        }],
        states: vec![(state("a"), old.id())],
    };
    writer.append(&spends).unwrap();
    let checkpoint = Checkpoint::initial(writer.head());
    let finished = writer.finish(&checkpoint, None, &ignore_progress).await;
    finished.unwrap();
    for worker in [0, 1] {
        cluster.members[worker].initial_digest = Some(checkpoint.initial_digest());
        cluster.start(worker).await;
        cluster.wait_for_halt(worker, "before the migration").await;
        cluster.kill(worker).await;
        cluster.restore(worker, &path).await;
        cluster.start(worker).await;
    }
    cluster.assert_signs(0, &old).await;
    cluster.assert_conflicts(1, &spend(&["a"]).build()).await;

    // A worker without the setting and the snapshot is outvoted.
    cluster.start(2).await;
    cluster.wait_for(2, has_diverged).await;
    assert_eq!(cluster.send(2, &spend(&["a"]).build()).await, None);
    cluster.assert_signs(0, &spend(&["b"]).build()).await;
}

#[tokio::test]
async fn worker_halts_on_database_of_another_provider() {
    let mut cluster = Cluster::new(Sqlite).await;
    let notary = TestNotary::open(&cluster.members[0].database, Options::default()).await;
    let wire = spend(&["a"]).build();
    assert_signs(notary.notarise(&wire).await, &wire);
    notary.close().await;
    cluster.start(0).await;
    cluster.wait_for_halt(0, "quorate notary seal").await;
}

#[tokio::test]
async fn worker_backs_off_while_its_records_are_not_applied() {
    let cluster = Cluster::serving(2).await;
    cluster.log.set(|faults| faults.has_no_quorum = true);
    cluster.worker(0).barrier().await.unwrap_err();
    let longer = Some(NotServing::NoQuorum("no record was ordered within 6s".to_owned()));
    cluster.wait_for(0, |status| status.not_serving == longer).await;
    cluster.log.release();
    cluster.converge().await;
}

#[tokio::test]
async fn worker_signs_nothing_until_it_can_use_its_index() {
    let mut cluster = Cluster::serving(2).await;
    let spent = spend(&["a"]).build();
    cluster.assert_signs(0, &spent).await;
    let index = cluster.members[2].index();
    std::fs::write(&index, "not a directory").unwrap();
    cluster.start(2).await;
    cluster.wait_for(2, |it| matches!(it.not_serving, Some(NotServing::Index(_)))).await;
    assert_eq!(cluster.send(2, &spend(&["a"]).build()).await, None);
    cluster.worker(2).consumers(&[state("a")]).await.unwrap_err();
    cluster.worker(2).notarised(&[spent.id()]).await.unwrap_err();

    std::fs::remove_file(&index).unwrap();
    cluster.assert_conflicts(2, &spend(&["a"]).build()).await;
    let consumers = cluster.worker(2).consumers(&[state("a"), state("b")]).await;
    assert_eq!(consumers.unwrap(), [(state("a"), spent.id())].into());
    // A row for each state is what made a large replica slow.
    assert!(!cluster.store(2).notary_replica().await.unwrap().has_database_spends);
}
