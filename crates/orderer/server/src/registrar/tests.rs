//! What others see of the registrar's work.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use quorate_runtime::Metrics;
use quorate_testkit::ear::Ear;
use tokio::time::timeout;

use super::*;
use crate::cluster::TransportOptions;
use crate::cluster::tests::{PATIENCE, file, orderer};
use crate::deliver::Channels as _;
use crate::replication::tests::context;
use crate::service::report;
use crate::store::StoredBlock;

/// What orderer 0 has when it starts for the first time.
fn premises(folder: &Path, tasks: &Tasks) -> Premises {
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let puller = context(tasks);
    let (signer, clock, entropy) = (
        puller.signer.clone(),
        puller.clock.clone(),
        puller.entropy.clone(),
    );
    let rules = Rules::default();
    Premises {
        ledgers: Ledgers::open(folder).unwrap(),
        log: Log::in_memory(),
        recovered: Mutex::default(),
        incarnations: Incarnations::open(folder).unwrap(),
        wal: folder.join("wal"),
        snapshots: folder.join("snapshots"),
        transport: Transport::new(
            TransportOptions::default(),
            None,
            clock.clone(),
            entropy.clone(),
            &metrics,
            tasks,
        ),
        puller,
        trust: Arc::new(Trust::new(Vec::new(), Vec::new()).unwrap()),
        checker: Checker::new(1, rules, signer.clone(), entropy.clone(), clock.clone()),
        signer,
        own_certificate: Some(CertificateFacts::read(orderer(0).certificate()).unwrap()),
        rules,
        tick_override: None,
        eviction_suspicion: Duration::from_secs(600),
        refresh_interval: Duration::from_secs(300),
        clock,
        entropy,
        metrics,
    }
}

/// Scripts wait for these lines, and ask at once.
#[tokio::test]
async fn a_channel_is_followed_when_the_log_says_that_its_raft_node_has_stopped() {
    const CHANNEL: &str = "fixture1";
    let folder = tempfile::tempdir().unwrap();
    let tasks = Tasks::new("test");
    let registrar = Registrar::start(premises(folder.path(), &tasks), &tasks)
        .await
        .unwrap();
    let genesis = file("genesis/fixture1.block").into();
    registrar.join(genesis).await.unwrap();

    let (asked, (found, mut answers)) = (registrar.clone(), mpsc::unbounded_channel());
    let _ear = Ear::attentive(
        |of| of.target().starts_with("orderer."),
        move |line| {
            let awaited = [
                "Raft node stopped channel=fixture1 node=1",
                "Created and started a follower.Chain for channel fixture1",
            ];
            if let Some(awaited) = awaited.into_iter().find(|text| line.contains(text)) {
                let channel = asked.channel(CHANNEL).unwrap();
                let _ = found.send((awaited, channel.is_for_orderers()));
            }
        },
    );
    // An append message of consenter 2 for consenter 9.
    let astray = Bytes::from_static(&[0x08, 3, 0x10, 9, 0x18, 2, 0x20, 1]);
    let consenter = registrar.consenter(CHANNEL).unwrap();
    consenter.step(2, astray, Bytes::new());
    for awaited in ["Raft node stopped", "Created and started"] {
        let (line, is_followed) = timeout(PATIENCE, answers.recv()).await.unwrap().unwrap();
        assert!(line.starts_with(awaited), "{line}");
        assert!(is_followed, "when the log said: {line}");
    }
    tasks.stop(PATIENCE).await;
}

/// A chain of one or two blocks that has orderer 0 among its three consenters.
fn begin_chain(premises: &Premises, height: usize) {
    let store = premises.ledgers.get_or_create("fixture").unwrap();
    for block in &["genesis/fixture", "config-updates/01-batch-size"][..height] {
        let block = file(&format!("{block}.block"));
        store
            .append(&StoredBlock::decode(block.into()).unwrap())
            .unwrap();
    }
    store.sync().unwrap();
}

/// What `/readyz` says first, where nobody else runs.
async fn ready_at_first(premises: Premises, tasks: Tasks) -> (String, String) {
    let registrar = Registrar::start(premises, &tasks).await.unwrap();
    assert!(registrar.consenter("fixture").is_some());
    let report = report(&registrar);
    assert!(!report.ready);
    tasks.stop(PATIENCE).await;
    let reason = report.detail.get("reason").map(ToString::to_string);
    (report.status, reason.unwrap_or_default())
}

/// The one keeps a rolling update from going on, and the other must not: it is ready as soon as there is a leader.
#[tokio::test]
async fn who_has_lost_a_log_is_told_from_who_joins() {
    for (height, lost, fabrics, wanted) in [
        (2, true, false, "forgetful"),
        (2, false, true, "forgetful"),
        (1, false, true, "forgetful"),
        (2, false, false, "leaderless"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let tasks = Tasks::new("test");
        let premises = premises(folder.path(), &tasks);
        begin_chain(&premises, height);
        if lost {
            let (incarnations, entropy) = (&premises.incarnations, &premises.entropy);
            assert!(incarnations.mark_lost("fixture", entropy).unwrap());
        }
        if fabrics {
            // Where Fabric's program has its log of the channel.
            std::fs::create_dir_all(premises.wal.join("fixture")).unwrap();
        }
        let (status, reason) = ready_at_first(premises, tasks).await;
        assert_eq!(status, wanted);
        assert_eq!(
            reason.contains("log of channel fixture until"),
            lost || fabrics,
            "{reason}"
        );
    }
}
