//! The notary cluster's log on real orderers, without workers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use prost::Message as _;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::proto::orderer::BatchTimeout;
use quorate_node_config::OrderingConfiguration;
use quorate_notary::cluster::{Log, LogBlock, LogError, LogPosition};
use quorate_runtime::{Clock, Entropy, Tasks};
use quorate_testkit::poll::{TIMEOUT, until};
use rustix::process::Signal;
use tokio::time::timeout;

use super::support::{ALL, Network, SETTINGS};
use crate::orderer_harness::CHANNEL;
use crate::orderer_harness::client::{orderer_group, update};

/// How long to wait for a record's block before resending the record, as a worker does.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);

/// Starts three orderers with small block files. All but the first require mutual TLS.
async fn start_orderers() -> Network {
    let mut network = Network::create(3, 3, &SETTINGS, |_| ()).await;
    for number in ALL {
        let orderer = &mut network.orderers[number];
        orderer.set_variable("TEST_SMALL_FILES", "1");
        if number > 0 {
            orderer.configuration["General"]["TLS"] = orderer.configuration["Admin"]["TLS"].clone();
        }
        network.run_and_join(number).await;
    }
    std::fs::write(network.path().join("notary.block"), &network.genesis).unwrap();
    network.leader(&ALL).await;
    network
}

fn address(network: &Network, number: usize) -> String {
    format!("127.0.0.1:{}", network.orderers[number].ports.general)
}

fn open_log(network: &Network, clock: &Clock, tasks: &Tasks) -> Arc<dyn Log> {
    let user = "crypto/peerOrganizations/org1.test/users/User1@org1.test/msp";
    let tls = |file| network.orderers[0].admin_tls(file);
    let configuration = OrderingConfiguration {
        channel: CHANNEL.to_owned(),
        orderers: ALL.map(|number| address(network, number)).into(),
        genesis_block: network.path().join("notary.block"),
        msp_id: "Org1MSP".to_owned(),
        msp_directory: network.path().join(user),
        tls_root_certificates: tls("ca.crt"),
        tls_certificate: tls("client.crt"),
        tls_private_key: tls("client.key"),
        record_keys: network.path().join("unused"),
        initial_digest: None,
        skip_silent_members: BTreeSet::new(),
        skip_unreadable_blocks: BTreeSet::new(),
        accept_loss_up_to_page: 0,
    };
    quorate_notary_cluster::connect(&configuration, clock, &Entropy::system(), tasks).unwrap()
}

/// Writes to a log and follows it.
struct Worker {
    log: Arc<dyn Log>,
    stream: BoxStream<'static, Result<LogBlock, LogError>>,
    blocks: Vec<LogBlock>,
}

impl Worker {
    fn follow(log: &Arc<dyn Log>, after: Option<LogPosition>) -> Self {
        Self { log: log.clone(), stream: log.follow(after), blocks: Vec::new() }
    }

    async fn next(&mut self) -> Result<&LogBlock, LogError> {
        let block = timeout(TIMEOUT, self.stream.next()).await.unwrap();
        self.blocks.push(block.unwrap()?);
        Ok(self.blocks.last().unwrap())
    }

    /// Appends `text` until it appears in a block.
    async fn commit(&mut self, text: &str) {
        let record = text.as_bytes().to_vec();
        let mut is_retry = false;
        until("the record is in a block", async || {
            let sent = self.log.append(record.clone(), is_retry);
            is_retry = true;
            let ordered = async {
                // The response proves nothing, so it is not awaited.
                tokio::spawn(timeout(RESEND_INTERVAL, sent));
                while !self.next().await.unwrap().records.contains(&record) {}
            };
            timeout(RESEND_INTERVAL, ordered).await.is_ok()
        })
        .await;
    }

    fn position(&self) -> LogPosition {
        self.blocks.last().unwrap().position.clone()
    }
}

/// Orders a transaction of another organisation, and a configuration update.
async fn order_other_envelopes(network: &Network) {
    let client = network.orderers[0].client();
    client.submit_large(0..1, 10, &network.admin).await;
    until("the configuration is updated", async || {
        let current = ChannelConfig::from_block(&network.latest_config(0).await).unwrap();
        if current.sequence() > 0 {
            return true;
        }
        let mut desired = current.proto().clone();
        let values = &mut orderer_group(&mut desired).values;
        let timeout = "10ms".to_owned();
        values.get_mut("BatchTimeout").unwrap().value = BatchTimeout { timeout }.encode_to_vec();
        let envelope = update(CHANNEL, &current, &desired, &network.admin);
        client.submit(envelope).await.is_ok()
    })
    .await;
}

async fn prune(network: &Network, number: usize, below: u64) {
    until("block 1 is pruned", async || {
        let admin = network.orderers[number].participation();
        let pruned = admin.prune(CHANNEL, BlockNumber(below)).await;
        pruned.is_ok_and(|summary| summary.first > 1)
    })
    .await;
}

/// Waits until appending fails with an error that names every orderer and contains `cause`.
async fn wait_for_append_error(network: &Network, log: &dyn Log, cause: &str) {
    until("appending fails", async || {
        let result = log.append(b"lost".to_vec(), false).await;
        let text = format!("{result:?}");
        let names_all = ALL.iter().all(|number| text.contains(&address(network, *number)));
        (names_all && text.contains(cause)).then_some(()).ok_or(text)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: restarts the orderers of a real cluster"]
async fn log_survives_orderer_faults_and_reports_permanent_errors() {
    let mut network = start_orderers().await;
    let tasks = Tasks::new("workers");
    let log = open_log(&network, &Clock::system(), &tasks);
    assert_eq!(log.height(), 0);
    let mut worker = Worker::follow(&log, None);
    worker.commit("record: first").await;
    let first = worker.position();
    order_other_envelopes(&network).await;
    worker.commit("record: after the update").await;
    assert_ne!(worker.position().configuration, first.configuration);

    // Only orderers that check the TLS binding remain.
    network.orderers[0].kill();
    worker.commit("record: after a kill").await;
    network.run(0).await;
    let leader = network.leader(&ALL).await;
    network.orderers[leader].signal(Signal::STOP).unwrap();
    worker.commit("record: during a freeze").await;
    network.orderers[leader].signal(Signal::CONT).unwrap();
    worker.commit("record: last").await;
    let last = worker.position();
    assert!(log.height() > last.block);
    for (number, block) in (0..).zip(&worker.blocks) {
        assert_eq!(block.position.block, number);
        assert!(block.records.iter().all(|record| record.starts_with(b"record:")));
    }

    // One orderer with the old blocks is enough for a new worker.
    network.wait_for_sync(&ALL).await;
    prune(&network, 0, last.block).await;
    prune(&network, 1, last.block).await;
    let mut new_worker = Worker::follow(&open_log(&network, &Clock::system(), &tasks), None);
    for expected in &worker.blocks {
        let block = new_worker.next().await.unwrap();
        assert_eq!(block.position, expected.position);
        assert_eq!(block.records, expected.records);
    }
    drop((worker, new_worker));
    prune(&network, 2, last.block).await;
    let mut too_late = Worker::follow(&log, None);
    assert_eq!(too_late.next().await.unwrap().position.block, 0);
    assert_eq!(too_late.next().await.unwrap_err(), LogError::Pruned { block: 1 });
    assert!(too_late.stream.next().await.is_none());
    let mut restored = Worker::follow(&log, Some(last.clone()));
    restored.commit("record: after pruning").await;

    let mut forked = Worker::follow(&log, Some(LogPosition { hash: [7; 32], ..last }));
    assert!(matches!(forked.next().await, Err(LogError::Fork { .. })));

    let slightly_ahead =
        LogPosition { block: restored.position().block + 500, ..restored.position() };
    let ahead_log = open_log(&network, &Clock::system(), &tasks);
    let ahead = Worker::follow(&ahead_log, Some(slightly_ahead));
    wait_for_append_error(&network, &*ahead_log, "is behind").await;
    drop((ahead, ahead_log));

    // A worker that is far ahead of the channel still writes, so that the others learn of the loss.
    let far_ahead = LogPosition { block: 1_000_000, ..restored.position() };
    let ahead = Worker::follow(&open_log(&network, &Clock::system(), &tasks), Some(far_ahead));
    wait_for_append_error(&network, &*ahead.log, "is behind").await;
    let evidence = b"record: from a lost block".to_vec();
    until("the record is in a block", async || {
        assert!(ahead.log.append(evidence.clone(), false).await.is_err());
        let ordered =
            async { while !restored.next().await.unwrap().records.contains(&evidence) {} };
        timeout(RESEND_INTERVAL, ordered).await.is_ok()
    })
    .await;
    drop(ahead);

    let (an_hour_ahead, _handle) = Clock::manual(Clock::system().now_micros() + 3_600_000_000);
    let skewed =
        Worker::follow(&open_log(&network, &an_hour_ahead, &tasks), Some(restored.position()));
    wait_for_append_error(&network, &*skewed.log, "clock").await;
    assert_eq!(skewed.log.height(), 0);
    network.kill_all(&ALL);
    wait_for_append_error(&network, &*log, "cannot connect").await;

    drop((log, too_late, restored, forked, skewed));
    until("all tasks have ended", async || tasks.running().is_empty()).await;
}
