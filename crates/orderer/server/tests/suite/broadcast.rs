//! Tests Broadcast streams on a real single-consenter channel: response order, stream termination
//! and acknowledgement modes.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt as _, stream};
use quorate_blockstore::{BlockStore, Ledgers, StoredBlock};
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{Group, GroupId, RaftId, Wal};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::envelope::{self, RawEnvelope};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{ChannelHeader, HeaderType, Status};
use quorate_fabric::proto::orderer::BroadcastResponse;
use quorate_orderer::api::broadcast::{Broadcast, ChannelLookup, Channels, MessageValidator};
use quorate_orderer::channel::checks::ValidationRules;
use quorate_orderer::channel::{
    Ack, BlockFetcher, ChannelHandle, ChannelMetrics, ChannelSetup, ChannelStart, ForwardError,
    Member, MembershipStatus, Peers, Transaction, start,
};
use quorate_orderer::config::ChannelOptions;
use quorate_orderer::metrics::OrdererMetrics;
use quorate_runtime::{Clock, Entropy, Metrics, Tasks};
use quorate_testkit::log_capture::LogCapture;
use tokio::time::timeout;

use crate::fixtures::{client_msp, json, orderer_msp, read, read_named};
use crate::simulated::raft_options;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A stub transport for a single-consenter channel, which has no peers.
struct NoPeers;

impl Peers for NoPeers {
    fn connect(&self, _: Vec<Member>) {}
    fn send(&self, _: RaftId, _: Vec<Bytes>, _: Bytes) {}
    fn wait_unreachable(&self, _: RaftId, _: Duration) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }

    fn validates_forwarded(&self, _: RaftId) -> bool {
        false
    }

    fn forward(&self, _: RaftId, _: Transaction) -> BoxFuture<'static, Result<(), ForwardError>> {
        Box::pin(async { Err(ForwardError::Failed("the channel has no peers".to_owned())) })
    }
}

impl BlockFetcher for NoPeers {
    fn fetch(&self, _: BlockNumber, _: BlockNumber) -> BoxFuture<'static, Vec<StoredBlock>> {
        Box::pin(std::future::pending())
    }
    fn check_membership(&self) -> BoxFuture<'static, Option<MembershipStatus>> {
        Box::pin(std::future::pending())
    }
}

struct FixedChannels(Vec<ChannelHandle>);

impl Channels for FixedChannels {
    fn find(&self, channel: &str) -> ChannelLookup {
        let known = self.0.iter().find(|known| known.id() == channel).cloned();
        known.map_or(ChannelLookup::NotServed, ChannelLookup::Served)
    }
}

/// An orderer that serves the recorded channels of one consenter.
struct Orderer {
    broadcast: Broadcast,
    channels: Vec<ChannelHandle>,
    client: LocalMsp,
    entropy: Entropy,
    metrics: OrdererMetrics,
    _dir: tempfile::TempDir,
    tasks: Tasks,
}

impl Orderer {
    async fn start(names: &[&str], ack: Ack) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks::new("test");
        let clock = Clock::system();
        let entropy = Entropy::system();
        let metrics = OrdererMetrics::new(&Metrics::new(), false);
        let signer = Arc::new(orderer_msp(0));
        let ledgers = Ledgers::open(&dir.path().join("ledgers")).unwrap();
        let log = Wal::in_memory();
        let mut channels = Vec::new();
        for (at, name) in names.iter().enumerate() {
            let genesis = StoredBlock::decode(read(format!("genesis/{name}.block"))).unwrap();
            let store: BlockStore = ledgers.get_or_create(name).unwrap();
            store.append(&genesis).unwrap();
            let config = Arc::new(ChannelConfig::from_block(&genesis.block()).unwrap());
            let options = raft_options(1, &config);
            let group = GroupId([u8::try_from(at).unwrap(); 16]);
            let setup = ChannelSetup {
                raft_id: RaftId(1),
                config,
                newest: Arc::new(genesis),
                last_config: BlockNumber::ZERO,
                bytes_since_snapshot: 0,
                snapshot_block: BlockNumber::ZERO,
                group: Group::create(group, options, &[RaftId(1)], Arc::new(log.clone())).unwrap(),
                is_new_group: true,
                signer: signer.clone(),
                entropy: entropy.clone(),
                rules: ValidationRules::default(),
                options: ChannelOptions {
                    tick_interval_override: Some(Duration::from_millis(20)),
                    ..ChannelOptions::default()
                },
                channels: BTreeSet::new(),
            };
            let start_with = ChannelStart {
                setup,
                store,
                log: log.clone(),
                group,
                snapshots: SnapshotFiles::open(dir.path().join("snapshots").join(name)).unwrap(),
                peers: Arc::new(NoPeers),
                creator: None,
                replication: Arc::new(NoPeers),
                clock: clock.clone(),
                metrics: ChannelMetrics::new(&metrics),
                on_first_write: None,
            };
            channels.push(start(start_with, &tasks).unwrap());
        }
        for channel in &channels {
            let mut leader = channel.leader();
            let elected = leader.wait_for(|leader| *leader == RaftId(1));
            elected.await.unwrap();
        }
        let rules = ValidationRules::default();
        let validator = MessageValidator::new(2, rules, signer, entropy.clone(), clock);
        let served = Arc::new(FixedChannels(channels.clone()));
        let broadcast = Broadcast::new(served, validator, ack, &metrics.broadcast);
        Self { broadcast, channels, client: client_msp(), entropy, metrics, _dir: dir, tasks }
    }

    /// Sends the requests and collects the responses until the server closes the stream.
    async fn send(&self, requests: Vec<Bytes>) -> Vec<Result<BroadcastResponse, tonic::Status>> {
        // Keep the client side open, so that only the server can close the stream.
        let requests = decoded(requests).chain(stream::pending());
        let responses = self.broadcast.serve("client".to_owned(), requests);
        timeout(TIMEOUT, responses.collect())
            .await
            .expect("the stream closes after a response other than SUCCESS")
    }

    fn message(&self, data: &[u8]) -> RawEnvelope {
        let header = ChannelHeader {
            r#type: HeaderType::Message as i32,
            channel_id: "fixture1".to_owned(),
            ..ChannelHeader::default()
        };
        let nonce = self.entropy.bytes::<24>();
        envelope::sign(&header, data.to_vec(), &nonce, &self.client).unwrap()
    }

    async fn wait_for_height(&self, count: u64) {
        let mut heights = self.channels[0].store().watch_height();
        let reached = heights.wait_for(|height| *height >= BlockNumber(count));
        timeout(TIMEOUT, reached).await.unwrap().unwrap();
    }

    /// Returns the envelopes in a block of the first channel.
    fn envelopes(&self, number: u64) -> Vec<Bytes> {
        let stored = self.channels[0].store().read(BlockNumber(number));
        stored.unwrap().unwrap().block().data.unwrap().data
    }

    async fn stop(self) {
        let report = self.tasks.stop(Duration::from_secs(5)).await;
        assert!(report.is_clean(), "{report:?}");
    }
}

/// Decodes the requests as the service's codec does.
fn decoded(
    requests: Vec<Bytes>,
) -> impl futures::Stream<Item = Result<RawEnvelope, tonic::Status>> + Send {
    stream::iter(requests.into_iter().map(|request| {
        RawEnvelope::decode(request)
            .map_err(|error| tonic::Status::internal(format!("malformed: {error}")))
    }))
}

fn statuses(responses: &[Result<BroadcastResponse, tonic::Status>]) -> Vec<Status> {
    responses.iter().map(|response| response.as_ref().unwrap().status()).collect()
}

/// Returns an unsigned message, which the server rejects before it closes the stream.
fn unsigned_message(orderer: &Orderer) -> Bytes {
    let signed = orderer.message(b"refused");
    RawEnvelope::new(signed.payload(), b"").encoded().clone()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_keep_order_and_rejection_ends_stream() {
    let orderer = Orderer::start(&["fixture1"], Ack::Committed).await;
    let good: Vec<Bytes> = (0_u32..200)
        .map(|number| orderer.message(&number.to_be_bytes()).encoded().clone())
        .collect();
    let never = orderer.message(b"never").encoded().clone();
    let mut requests = good.clone();
    requests.push(unsigned_message(&orderer));
    requests.push(never.clone());
    let responses = orderer.send(requests).await;
    let mut expected = vec![Status::Success; 200];
    expected.push(Status::Forbidden);
    assert_eq!(statuses(&responses), expected);

    // In committed mode, acknowledged messages are already in the chain, in stream order.
    let height = orderer.channels[0].store().height().0;
    let ordered: Vec<Bytes> = (1..height).flat_map(|at| orderer.envelopes(at)).collect();
    assert_eq!(ordered, good);
    let text = orderer.metrics.render();
    assert!(text.contains("broadcast_processed_count"), "{text}");
    orderer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_request_ends_stream_after_earlier_responses() {
    let orderer = Orderer::start(&["fixture1"], Ack::Enqueued).await;
    let good = orderer.message(b"good").encoded().clone();
    let malformed = Bytes::from_static(b"\xff\xff\xff");
    let responses = orderer.send(vec![good.clone(), malformed, good]).await;
    assert_eq!(responses.len(), 2);
    assert_eq!(responses[0].as_ref().unwrap().status(), Status::Success);
    let broken = responses[1].as_ref().unwrap_err();
    assert_eq!(broken.code(), tonic::Code::Internal);
    orderer.stop().await;
}

/// Replays the requests recorded from a single Fabric orderer, and compares the responses and
/// blocks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn responses_and_blocks_match_fabric() {
    let orderer = Orderer::start(&["fixture1", "fixturecrl"], Ack::Committed).await;
    let recorded = json("statuses/statuses.json");
    let mut checked = 0;
    for case in recorded["broadcast"].as_array().unwrap() {
        if case["setup"] != "single" || case["replay"] != "yes" {
            continue;
        }
        let name = case["name"].as_str().unwrap();
        let paths = case["requests"].as_array().unwrap().iter();
        let requests: Vec<Bytes> = paths.map(|path| read_named("statuses", path)).collect();
        if requests.is_empty() {
            // The request was too large to keep as a fixture.
            continue;
        }
        let expected = case["answers"].as_array().unwrap();
        // Read only the recorded number of responses, because the stream may stay open.
        let requests = decoded(requests).chain(stream::pending());
        let responses = orderer.broadcast.serve("client".to_owned(), requests);
        let count = expected.len().max(1);
        let responses: Vec<_> = timeout(TIMEOUT, responses.take(count).collect::<Vec<_>>())
            .await
            .unwrap_or_else(|_| panic!("{name}: no response"));
        if expected.is_empty() {
            assert!(responses[0].is_err(), "{name}");
            continue;
        }
        for (response, expected) in responses.iter().zip(expected) {
            let response = response.as_ref().unwrap();
            assert_eq!(
                i64::from(response.status),
                expected["status"].as_i64().unwrap(),
                "{name}: {}",
                response.info
            );
            assert_eq!(
                response.info.replace('\u{a0}', " "),
                expected["info"].as_str().unwrap().replace('\u{a0}', " "),
                "{name}"
            );
            checked += 1;
        }
        if case["channel"] == "fixture1"
            && let Some(block) = case["block"].as_u64()
        {
            let theirs = match case["stored_envelope"].as_str() {
                Some(text) if text.starts_with("re-encoded: ") => {
                    read(Path::new("statuses").join(text.trim_start_matches("re-encoded: ")))
                }
                _ => read_named("statuses", &case["requests"][0]),
            };
            assert_eq!(orderer.envelopes(block)[0], theirs, "{name}");
        }
    }
    assert!(checked > 90, "only {checked} responses were compared");
    orderer.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enqueued_message_is_acknowledged_and_ordered() {
    let orderer = Orderer::start(&["fixture1"], Ack::Enqueued).await;
    let message = orderer.message(b"one").encoded().clone();
    let requests = decoded(vec![message.clone()]);
    let responses = orderer.broadcast.serve("client".to_owned(), requests);
    let responses: Vec<_> = responses.collect().await;
    assert_eq!(statuses(&responses), [Status::Success]);
    orderer.wait_for_height(2).await;
    assert_eq!(orderer.envelopes(1), [message]);
    orderer.stop().await;
}

#[tokio::test]
async fn unknown_channel_is_named_in_the_log_but_not_in_metrics() {
    let orderer = Orderer::start(&[], Ack::Enqueued).await;
    let log = LogCapture::start(|_| true);
    orderer.send(vec![unsigned_message(&orderer)]).await;
    let lines = log.take().join("\n");
    assert!(lines.contains("[channel: fixture1] Rejecting"), "{lines}");
    assert!(!orderer.metrics.render().contains("fixture1"));
    orderer.stop().await;
}
