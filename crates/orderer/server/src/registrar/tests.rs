//! Tests of the registrar's externally visible behaviour.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use quorate_blockstore::StoredBlock;
use quorate_consensus::RaftId;
use quorate_runtime::Metrics;
use quorate_testkit::log_capture::LogCapture;
use tokio::time::timeout;

use super::*;
use crate::api::deliver::Channels as _;
use crate::cluster::TransportOptions;
use crate::cluster::tests::{TIMEOUT, orderer, read_fixture};
use crate::config::ChannelOptions;
use crate::registrar::replication::tests::context;

/// Reads the fixture `<name>.block`.
pub(super) fn fixture_block(name: &str) -> StoredBlock {
    StoredBlock::decode(read_fixture(&format!("{name}.block")).into()).unwrap()
}

/// Builds the registrar context of orderer0 at its first start.
fn registrar_context(dir: &Path, tasks: &Tasks) -> RegistrarContext {
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let puller = context(tasks);
    let signer = puller.signer.clone();
    let clock = puller.clock.clone();
    let entropy = puller.entropy.clone();
    let rules = ValidationRules::default();
    RegistrarContext {
        ledgers: Ledgers::open(dir).unwrap(),
        log: Wal::in_memory(),
        recovered: Mutex::default(),
        incarnations: Incarnations::open(dir).unwrap(),
        consensus: Consensus {
            wal_dir: dir.join("wal"),
            snap_dir: dir.join("snapshots"),
            channel: ChannelOptions::default(),
        },
        transport: Transport::new(
            TransportOptions::default(),
            None,
            clock.clone(),
            entropy.clone(),
            &metrics,
            tasks,
        ),
        puller,
        trust: Arc::new(TrustStore::new(Vec::new(), Vec::new()).unwrap()),
        checker: MessageValidator::new(1, rules, signer.clone(), entropy.clone(), clock.clone()),
        signer,
        own_credentials: Some(orderer(0)),
        own_certificate: Some(CertificateSummary::parse(&orderer(0).certificate()).unwrap()),
        rules,
        refresh_interval: Duration::from_secs(300),
        clock,
        entropy,
        metrics,
    }
}

/// Scripts wait for these log lines and then query the channel at once.
#[tokio::test]
async fn follower_is_published_before_stop_is_logged() {
    const CHANNEL: &str = "fixture1";
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new("test");
    let registrar = Registrar::start(registrar_context(dir.path(), &tasks), &tasks).await.unwrap();
    let genesis = read_fixture("genesis/fixture1.block").into();
    registrar.join(genesis).await.unwrap();

    let observer = registrar.clone();
    let (found, mut observations) = mpsc::unbounded_channel();
    let _capture = LogCapture::with_callback(
        |metadata| metadata.target().starts_with("orderer."),
        move |line| {
            let awaited = [
                "Raft node stopped channel=fixture1 node=1",
                "Created and started a follower.Chain for channel fixture1",
            ];
            if let Some(awaited) = awaited.into_iter().find(|text| line.contains(text)) {
                let channel = observer.channel(CHANNEL).unwrap();
                let _ = found.send((awaited, channel.is_orderers_only()));
            }
        },
    );
    // A Raft append message from consenter 2, addressed to consenter 9.
    let misaddressed = Bytes::from_static(&[0x08, 3, 0x10, 9, 0x18, 2, 0x20, 1]);
    let consenter = registrar.consenter(CHANNEL).unwrap();
    consenter.step(RaftId(2), misaddressed, Bytes::new());
    for awaited in ["Raft node stopped", "Created and started"] {
        let observed = timeout(TIMEOUT, observations.recv()).await.unwrap();
        let (line, is_followed) = observed.unwrap();
        assert!(line.starts_with(awaited), "{line}");
        assert!(is_followed, "the channel was not yet followed when this was logged: {line}");
    }
    tasks.stop(TIMEOUT).await;
}

/// Writes a ledger of one or two blocks in which orderer0 is one of three consenters.
fn write_chain(resources: &RegistrarContext, height: usize) {
    let store = resources.ledgers.get_or_create("fixture").unwrap();
    for block in &["genesis/fixture", "config-updates/01-batch-size"][..height] {
        store.append(&fixture_block(block)).unwrap();
    }
    store.sync().unwrap();
}

/// Returns the initial status and reason that `/readyz` reports while no other orderer runs.
async fn initial_readiness(resources: RegistrarContext, tasks: Tasks) -> (String, String) {
    let registrar = Registrar::start(resources, &tasks).await.unwrap();
    assert!(registrar.consenter("fixture").is_some());
    let report = readiness_report(&registrar);
    assert!(!report.ready);
    tasks.stop(TIMEOUT).await;
    let reason = report.detail.get("reason").map(ToString::to_string);
    (report.status, reason.unwrap_or_default())
}

/// WAL loss must block a rolling update. A new channel must not, because it is ready as soon as
/// there is a leader.
#[tokio::test]
async fn readiness_distinguishes_wal_loss_from_new_channel() {
    for (height, wal_lost, expected) in [
        (2, true, "recovering"),
        (1, true, "recovering"),
        (2, false, "recovering"),
        (1, false, "leaderless"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new("test");
        let resources = registrar_context(dir.path(), &tasks);
        write_chain(&resources, height);
        if wal_lost {
            let incarnations = &resources.incarnations;
            let entropy = &resources.entropy;
            assert!(incarnations.mark_lost("fixture", entropy).unwrap());
        }
        let (status, reason) = initial_readiness(resources, tasks).await;
        assert_eq!(status, expected);
        assert_eq!(
            reason.contains("no WAL for channel fixture and is waiting"),
            expected == "recovering",
            "{reason}"
        );
    }
}

#[tokio::test]
async fn consenter_with_a_new_key_and_no_common_name_is_not_ready() {
    let dir = tempfile::tempdir().unwrap();
    let tasks = Tasks::new("test");
    let resources = registrar_context(dir.path(), &tasks);
    write_chain(&resources, 1);
    resources.incarnations.mark_lost("fixture", &resources.entropy).unwrap();
    initial_readiness(resources, tasks).await;

    // A second directory avoids waiting for the first one's lock.
    let copy = tempfile::tempdir().unwrap();
    let tasks = Tasks::new("test");
    let mut resources = registrar_context(copy.path(), &tasks);
    write_chain(&resources, 1);
    resources.incarnations = Incarnations::open(dir.path()).unwrap();
    let own = resources.own_certificate.as_mut().unwrap();
    own.public_key.reverse();
    own.common_name.clear();
    let registrar = Registrar::start(resources, &tasks).await.unwrap();
    assert_eq!(readiness_report(&registrar).status, "unavailable");
    let advice = registrar.overview("fixture").await.unwrap().advice.unwrap();
    assert!(advice.contains(":21050 than"), "{advice}");
    tasks.stop(TIMEOUT).await;
}
