//! Tests that pull a chain recorded from Fabric over real connections, from healthy and faulty
//! orderers.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use quorate_blockstore::Ledgers;
use quorate_fabric::block;
use quorate_fabric::envelope::EnvelopeParts;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{BlockMetadata, OrdererAddresses, Status};
use quorate_fabric::proto::orderer::{BroadcastResponse, SeekInfo, seek_position};
use quorate_identity::SecureHash;
use quorate_identity::x509::Certificate;
use quorate_orderer_admin::grpc::DeliverResponse;
use quorate_runtime::Metrics;
use quorate_testkit::log_capture::LogCapture;
use quorate_testkit::paused::pace_clock;
use quorate_testkit::poll::within;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::service::Routes;

use super::*;
use crate::channel::assembly::{NONCE_BYTES, Tip, finalise_block};
use crate::cluster::tests::{FIXTURES, TIMEOUT, client_tls, orderer, read_fixture, server_tls};
use crate::metrics::OrdererMetrics;
use crate::registrar::follower::{self, FollowTarget, FollowerStart};
use crate::transport::grpc::{
    AtomicBroadcastServer, Broadcast, Caller, Deliver, Requests, Responses,
};
use crate::transport::listener::{Listener, ListenerOptions};

const CHANNEL: &str = "fixture";
const HEIGHT: u64 = 32;
const LAST_CONFIG: u64 = 28;

/// For the tests in which the pull timeout must expire. They run on a paused clock.
const SHORT_PULL_TIMEOUT: Duration = Duration::from_millis(300);

/// Returns the recorded blocks as Fabric delivered them.
fn chain() -> Vec<Bytes> {
    (0..HEIGHT).map(|number| read_fixture(&format!("chain/{number:02}.block")).into()).collect()
}

fn decoded() -> Vec<Block> {
    chain().into_iter().map(|bytes| Block::decode(bytes).unwrap()).collect()
}

/// The behaviour of a fake orderer.
#[derive(Default)]
struct Behaviour {
    blocks: Vec<Bytes>,
    /// The first available block. Earlier blocks count as pruned.
    first: usize,
    /// If set, every request gets this status instead of blocks.
    status: Option<Status>,
    /// Closes each stream after this many blocks, or never if 0.
    close_after: usize,
    /// Stalls each stream after this many blocks, or never if 0.
    stall_after: usize,
    /// The delay before each block.
    delay: Duration,
    /// Whether the orderer listens without TLS.
    plaintext: bool,
    /// Whether the orderer never responds.
    silent: AtomicBool,
    /// The number of block streams that were opened.
    streams: AtomicUsize,
}

struct Server(Arc<Behaviour>);

impl Broadcast for Server {
    fn broadcast(&self, _: Caller, _: Requests) -> Responses<BroadcastResponse> {
        stream::empty().boxed()
    }
}

impl Deliver for Server {
    fn deliver(&self, caller: Caller, requests: Requests) -> Responses<DeliverResponse> {
        let behaviour = self.0.clone();
        requests
            .flat_map(move |request| {
                let parts = EnvelopeParts::parse(&request.unwrap()).unwrap();
                let header = &parts.channel_header;
                assert_eq!(header.channel_id, CHANNEL);
                assert_eq!(header.header_type, 5);
                assert_eq!(caller.certificate.is_none(), behaviour.plaintext);
                if let Some(certificate) = &caller.certificate {
                    assert_eq!(
                        header.tls_cert_hash,
                        SecureHash::sha256(&certificate.der).as_bytes().as_slice()
                    );
                }
                let seek = SeekInfo::decode(parts.data.clone()).unwrap();
                respond(&behaviour, &seek)
            })
            .boxed()
    }
}

fn respond(behaviour: &Behaviour, seek: &SeekInfo) -> Responses<DeliverResponse> {
    if behaviour.silent.load(Ordering::Relaxed) {
        return stream::pending().boxed();
    }
    if let Some(status) = behaviour.status {
        return stream::iter([Ok(DeliverResponse::Status(status))]).boxed();
    }
    let start = seek.start.as_ref().unwrap().r#type.as_ref().unwrap();
    let first = match start {
        seek_position::Type::Newest(_) => behaviour.blocks.len() - 1,
        seek_position::Type::Specified(at) => {
            behaviour.streams.fetch_add(1, Ordering::Relaxed);
            usize::try_from(at.number).unwrap()
        }
        _ => panic!("{start:?}"),
    };
    if first < behaviour.first {
        return stream::iter([Ok(DeliverResponse::Status(Status::NotFound))]).boxed();
    }
    let blocks: Vec<_> = behaviour.blocks[first..]
        .iter()
        .map(|block| Ok(DeliverResponse::Block(block.clone())))
        .collect();
    if !behaviour.delay.is_zero() && blocks.len() > 1 {
        let delay = behaviour.delay;
        let delayed = stream::iter(blocks).then(move |block| async move {
            tokio::time::sleep(delay).await;
            block
        });
        return delayed.boxed();
    }
    if behaviour.stall_after > 0 {
        let some = stream::iter(blocks).take(behaviour.stall_after);
        return some.chain(stream::pending()).boxed();
    }
    match behaviour.close_after {
        0 => stream::iter(blocks).chain(stream::pending()).boxed(),
        limit => stream::iter(blocks)
            .take(limit)
            .chain(stream::iter([Err(tonic::Status::unavailable("bye"))]))
            .boxed(),
    }
}

/// Starts a fake orderer and returns its address and its shared behaviour.
async fn serve(index: u64, behaviour: Behaviour, tasks: &Tasks) -> (String, Arc<Behaviour>) {
    let behaviour = Arc::new(behaviour);
    let metrics = OrdererMetrics::new(&Metrics::new(), false).grpc;
    let service = AtomicBroadcastServer::new(
        Arc::new(Server(behaviour.clone())),
        Arc::new(Server(behaviour.clone())),
        1 << 20,
        &metrics,
    );
    let options = ListenerOptions {
        tls: (!behaviour.plaintext).then(|| server_tls(orderer(index))),
        ..ListenerOptions::default()
    };
    let listener = Listener::bind("127.0.0.1:0", options).await.unwrap();
    let address: SocketAddr = listener.address();
    listener.serve(Routes::new(service), &metrics, tasks);
    (address.to_string(), behaviour)
}

fn serving(blocks: Vec<Bytes>) -> Behaviour {
    Behaviour { blocks, ..Behaviour::default() }
}

fn honest() -> Behaviour {
    serving(chain())
}

/// Returns an orderer that has only the first `height` blocks.
fn lagging(height: usize) -> Behaviour {
    serving(chain()[..height].to_vec())
}

/// Returns an orderer that has pruned the first 20 blocks.
fn pruned() -> Behaviour {
    Behaviour { first: 20, ..honest() }
}

fn rejecting(status: Status) -> Behaviour {
    Behaviour { status: Some(status), ..Behaviour::default() }
}

impl Behaviour {
    fn tampered(mut self, number: usize, change: impl FnOnce(&mut Block)) -> Self {
        let mut block = Block::decode(self.blocks[number].clone()).unwrap();
        change(&mut block);
        self.blocks[number] = block.encode_to_vec().into();
        self
    }

    fn streams(&self) -> usize {
        self.streams.load(Ordering::Relaxed)
    }
}

fn clear_metadata(block: &mut Block) {
    let metadata = vec![Bytes::new(); 5];
    block.metadata = Some(BlockMetadata { metadata });
}

fn sources(addresses: &[&str]) -> Vec<OrdererEndpoint> {
    let ca = read_fixture(
        "crypto/ordererOrganizations/orderer.test/msp/tlscacerts/tlsca.orderer.test-cert.pem",
    );
    let cas: Arc<[Certificate]> = [Certificate::from_pem(&ca).unwrap()].into();
    addresses
        .iter()
        .map(|address| OrdererEndpoint { address: (*address).to_owned(), tls_cas: cas.clone() })
        .collect()
}

fn msp(index: u64) -> LocalMsp {
    let dir = format!(
        "{FIXTURES}/crypto/ordererOrganizations/orderer.test/orderers/orderer{index}.orderer.test/msp"
    );
    LocalMsp::load(Path::new(&dir), "OrdererOrgMSP").unwrap()
}

pub(crate) fn context(tasks: &Tasks) -> PullerContext {
    PullerContext {
        options: PullerOptions {
            dial_timeout: TIMEOUT,
            pull_timeout: TIMEOUT,
            retry_timeout: Duration::from_millis(20),
            max_retries: 5,
            buffer_bytes: 64 * 1024,
            max_message_size: 10 << 20,
        },
        tls: Some(client_tls(Some(orderer(0)))),
        plaintext: false,
        extra_roots: Vec::new(),
        signer: Arc::new(msp(0)),
        clock: Clock::system(),
        entropy: Entropy::seeded(7),
        tasks: tasks.clone(),
    }
}

fn new_verifier() -> ChainVerifier {
    ChainVerifier::new(CHANNEL, None, None)
}

fn puller(tasks: &Tasks, addresses: &[&str]) -> Puller {
    let verifier = Some(new_verifier());
    Puller::new(context(tasks), CHANNEL, sources(addresses), verifier)
}

/// Pulls the blocks `0..until`.
async fn pull_until(mut puller: Puller, until: u64) -> Vec<StoredBlock> {
    let pulling = async move {
        let mut blocks = Vec::new();
        for number in 0..until {
            blocks.push(puller.pull(BlockNumber(number)).await.unwrap());
        }
        blocks
    };
    timeout(TIMEOUT, pulling).await.unwrap()
}

async fn pull_all(puller: Puller) -> Vec<StoredBlock> {
    pull_until(puller, HEIGHT).await
}

#[tokio::test]
async fn puller_skips_orderer_that_pruned_the_block() {
    let tasks = Tasks::new("");
    let (without, _) = serve(0, pruned(), &tasks).await;
    let mut alone = puller(&tasks, &[&without]);
    let pulled = timeout(TIMEOUT, alone.pull(BlockNumber::ZERO)).await;
    let error = pulled.unwrap().unwrap_err();
    assert!(
        matches!(
            &error,
            PullError::Pruned { requested: BlockNumber::ZERO, last: BlockNumber(31), .. }
        ),
        "{error}"
    );
    let (with, _) = serve(1, honest(), &tasks).await;
    assert_complete_chain(&pull_all(puller(&tasks, &[&without, &with])).await);

    // The puller must not cycle forever between faster orderers that pruned the block, nor leave
    // the orderer that has it for them.
    let (also_pruned, _) = serve(2, pruned(), &tasks).await;
    let mut puller = puller(&tasks, &[&without, &also_pruned, &with]);
    puller.rates = BTreeMap::from([(with.clone(), 1)]);
    puller.pull(BlockNumber::ZERO).await.unwrap();
    assert!(!puller.may_be_faster_than(&with, 1, SLOW_BATCH_THRESHOLD));
}

/// The fake orderer compares the hash in each request with the connection's certificate.
#[tokio::test]
async fn request_is_bound_to_its_connection_after_a_renewal() {
    let tasks = Tasks::new("");
    let (address, _) = serve(1, honest(), &tasks).await;
    let puller = puller(&tasks, &[&address]);
    let probed = puller.probe(BlockNumber::ZERO).await.unwrap();
    let tls = puller.context.tls.as_ref().unwrap();
    tls.credentials.as_ref().unwrap().replace(&orderer(2), (tls.clock)()).unwrap();
    puller.fetch_block(&probed[0], BlockNumber::ZERO).await.unwrap();
}

/// `General.TLS` may be disabled if the cluster has its own listener. Blocks are still pulled from
/// the general listener.
#[tokio::test]
async fn plaintext_fallback_is_used_only_when_enabled() {
    let tasks = Tasks::new("");
    let without = Behaviour { plaintext: true, ..honest() };
    let (without, _) = serve(0, without, &tasks).await;
    let (with, _) = serve(1, honest(), &tasks).await;
    let error = puller(&tasks, &[&without]).heights().await.unwrap_err();
    assert!(error.to_string().ends_with(probe::NO_TLS), "{error}");
    for address in [&without, &with] {
        let mut ours = puller(&tasks, &[address]);
        ours.context.plaintext = true;
        assert_complete_chain(&pull_all(ours).await);
    }
}

#[tokio::test]
async fn puller_switches_away_from_slow_orderer() {
    let tasks = Tasks::new("");
    let slow = Behaviour { delay: Duration::from_millis(250), ..honest() };
    let (slow, slow_server) = serve(0, slow, &tasks).await;
    let (fast, fast_server) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&slow, &fast]);
    puller.tried = BTreeSet::from([fast]);
    // Slowness is measured per batch. A batch that ends by size just before `SLOW_BATCH_THRESHOLD`
    // has elapsed would hide it.
    puller.context.options.buffer_bytes = MAX_VERIFY_BATCH_BYTES;
    assert_complete_chain(&pull_all(puller).await);
    assert_eq!((slow_server.streams(), fast_server.streams()), (1, 1));
}

#[tokio::test]
async fn puller_leaves_orderer_that_is_known_to_be_behind() {
    let tasks = Tasks::new("");
    let (behind, _) = serve(0, lagging(10), &tasks).await;
    let (ahead, _) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&behind, &ahead]);
    puller.tried = BTreeSet::from([ahead]);
    puller.context.options.pull_timeout = 10 * TIMEOUT;
    assert_complete_chain(&pull_all(puller).await);
}

/// A follower probes repeatedly for its whole lifetime, so a leak would accumulate.
#[tokio::test]
async fn completed_probe_leaks_no_tasks() {
    let servers = Tasks::new("servers");
    let tasks = Tasks::new("probes");
    let (address, _) = serve(1, honest(), &servers).await;
    let puller = puller(&tasks, &[&address]);
    for _ in 0..3 {
        puller.heights().await.unwrap();
    }
    let finished = within(TIMEOUT, "the tasks end", async || tasks.running().is_empty()).await;
    assert!(finished.is_ok(), "{:?}", tasks.running());
}

fn assert_complete_chain(pulled: &[StoredBlock]) {
    let expected = decoded();
    assert_eq!(pulled.len(), expected.len());
    for (pulled, expected) in pulled.iter().zip(expected) {
        assert_eq!(pulled.block(), expected);
    }
}

#[test]
fn fabric_chain_verifies_with_any_batch_size() {
    let blocks = decoded();
    for size in [1, 3, 7, 32] {
        let mut verifier = new_verifier();
        for batch in blocks.chunks(size) {
            verifier.verify(batch).unwrap();
        }
        assert_eq!(verifier.config().unwrap().sequence(), 5, "{size}");
    }
}

#[test]
fn modified_missing_and_unsigned_blocks_are_rejected() {
    let verify_tampered = |change: &dyn Fn(&mut Vec<Block>)| {
        let mut blocks = decoded();
        change(&mut blocks);
        let mut verifier = new_verifier();
        let error = verifier.verify(&blocks).unwrap_err();
        // A failed batch leaves the verifier unchanged.
        assert!(verifier.config().is_none());
        error
    };
    let error = verify_tampered(&|blocks| {
        let data = blocks[3].data.as_mut().unwrap();
        data.data[0] = Bytes::from_static(b"another");
    });
    assert!(error.to_string().contains("doesn't match claimed hash"), "{error}");
    let error = verify_tampered(&|blocks| drop(blocks.remove(4)));
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    // A forged last block has consistent hashes but no valid signature.
    let error = verify_tampered(&|blocks| {
        let last = blocks.last_mut().unwrap();
        let data = last.data.as_mut().unwrap();
        data.data[0] = Bytes::from_static(b"another");
        let hash = block::data_hash(data);
        last.header.as_mut().unwrap().data_hash = hash.to_vec().into();
    });
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    let error = verify_tampered(&|blocks| clear_metadata(blocks.last_mut().unwrap()));
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    // Signatures of configuration blocks are verified in the middle of a batch too.
    let error = verify_tampered(&|blocks| clear_metadata(&mut blocks[6]));
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    assert!(matches!(
        new_verifier().verify(&decoded()[5..]).unwrap_err(),
        VerifyError::NoConfig { .. }
    ));
    let mut other = ChainVerifier::new("another", None, None);
    assert!(other.verify(&decoded()).is_err());
}

#[test]
fn chain_must_contain_expected_block() {
    let blocks = decoded();
    let hash = block::header_hash(blocks[13].header.as_ref().unwrap());
    let verify = |number| {
        let mut verifier = new_verifier().expect(BlockNumber(number), hash);
        verifier.verify(&blocks)
    };
    assert!(verify(13).is_ok());
    let error = verify(14).unwrap_err();
    assert!(matches!(error, VerifyError::Unexpected { number: 14, .. }));
}

#[tokio::test]
async fn whole_chain_is_pulled_over_one_stream() {
    let tasks = Tasks::new("test");
    let (address, behaviour) = serve(1, honest(), &tasks).await;
    let puller = puller(&tasks, &[&address]);
    let heights = puller.heights().await.unwrap();
    assert_eq!(heights, BTreeMap::from([(address.clone(), BlockNumber(HEIGHT))]));
    assert_complete_chain(&pull_all(puller).await);
    assert_eq!(behaviour.streams(), 1);
    // Dropping the puller closes its connections.
    within(TIMEOUT, "the stream ends", async || {
        !tasks.running().iter().any(|task| task.contains("replication"))
    })
    .await
    .unwrap();
}

#[tokio::test(start_paused = true)]
async fn puller_fails_over_past_faulty_orderers() {
    pace_clock();
    let tasks = Tasks::new("test");
    let breaking = Behaviour { close_after: 2, ..honest() };
    let stalling = Behaviour { stall_after: 3, ..honest() };
    let lying = honest().tampered(20, |block| {
        block.data.as_mut().unwrap().data[0] = Bytes::from_static(b"forged");
    });
    let forbidding = rejecting(Status::Forbidden);
    let silent = Behaviour { silent: AtomicBool::new(true), ..Behaviour::default() };
    let garbage_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let garbage_address = garbage_listener.local_addr().unwrap().to_string();
    tasks.spawn("send garbage", async move {
        while let Ok((mut tcp, _)) = garbage_listener.accept().await {
            let _ = tokio::io::AsyncWriteExt::write_all(&mut tcp, &[0xff; 4096]).await;
        }
    });
    let mut addresses = vec!["127.0.0.1:1".to_owned(), "nonsense".to_owned(), garbage_address];
    let faulty = [lagging(3), breaking, lying, forbidding, silent, stalling];
    for (index, behaviour) in [0, 1, 2, 3, 4, 0].into_iter().zip(faulty) {
        addresses.push(serve(index, behaviour, &tasks).await.0);
    }
    addresses.push(serve(1, honest(), &tasks).await.0);
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let mut puller = puller(&tasks, &addresses);
    puller.context.options.pull_timeout = SHORT_PULL_TIMEOUT;
    puller.context.options.max_retries = 0;
    puller.context.options.buffer_bytes = 16 * 1024;
    assert_complete_chain(&pull_all(puller).await);
}

#[tokio::test(start_paused = true)]
async fn up_to_date_puller_logs_no_errors() {
    pace_clock();
    let tasks = Tasks::new("test");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    let (address, _) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&address]);
    for number in 0..HEIGHT {
        puller.pull(BlockNumber(number)).await.unwrap();
    }
    puller.context.options.pull_timeout = SHORT_PULL_TIMEOUT;
    let failure = puller.pull(BlockNumber(HEIGHT)).await.unwrap_err();
    assert!(matches!(failure, PullError::Behind { .. }), "{failure}");
    let logged = log.take();
    assert!(logged.iter().any(|line| line.starts_with("DEBUG No further")));
    let error_line = logged.iter().find(|line| line.starts_with("ERROR"));
    assert_eq!(error_line, None, "{logged:#?}");
}

#[tokio::test]
async fn deliver_statuses_map_to_errors() {
    let tasks = Tasks::new("test");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    for (status, expected) in [
        (Status::Forbidden, PullError::Forbidden),
        (Status::NotFound, PullError::NotFound),
        (Status::ServiceUnavailable, PullError::ServiceUnavailable),
        (Status::BadRequest, PullError::Status("BAD_REQUEST".to_owned())),
    ] {
        let (address, _) = serve(1, rejecting(status), &tasks).await;
        // An unreachable orderer must not mask the status that the other one returns.
        let mut puller = puller(&tasks, &[&address, "127.0.0.1:1"]);
        puller.context.options.max_retries = 2;
        let heights = puller.heights().await;
        if matches!(expected, PullError::Status(_)) {
            assert!(heights.is_err());
        } else {
            assert_eq!(heights.unwrap_err(), expected);
            assert_eq!(puller.pull(BlockNumber::ZERO).await.unwrap_err(), expected);
        }
        if status == Status::Forbidden {
            // Fabric's integration tests match this line.
            let line = format!(
                "WARN Received status:FORBIDDEN from {address}: forbidden pulling the channel channel={CHANNEL}"
            );
            let logged = log.take();
            assert!(logged.contains(&line), "{logged:#?}");
        }
    }
    let mut no_sources = puller(&tasks, &[]);
    no_sources.context.options.max_retries = 1;
    assert_eq!(no_sources.pull(BlockNumber::ZERO).await.unwrap_err(), PullError::NoSources);
    let (address, _) = serve(1, honest(), &tasks).await;
    let mut ahead = puller(&tasks, &[&address]);
    ahead.context.options.max_retries = 1;
    let failure = ahead.pull(BlockNumber(HEIGHT)).await.unwrap_err();
    assert_eq!(
        failure.to_string(),
        format!("minimum requested sequence is 32 but {address} is at sequence 31")
    );
}

#[tokio::test]
async fn last_config_block_is_fetched_and_verified() {
    let tasks = Tasks::new("test");
    let (address, _) = serve(1, honest(), &tasks).await;
    let (other, _) = serve(2, lagging(10), &tasks).await;
    let puller = puller(&tasks, &[&other, &address]);
    let genesis = ChannelConfig::from_block(&decoded()[0]).unwrap();
    for trusted in [None, Some(&genesis)] {
        let block = puller.last_config_block(trusted).await.unwrap();
        assert_eq!(block.number(), BlockNumber(LAST_CONFIG));
        let config = ChannelConfig::from_block(&block.block()).unwrap();
        assert_eq!(config.raft_metadata().consenters.len(), 2);
    }
    let lying = honest().tampered(28, |block| {
        block.metadata.as_mut().unwrap().metadata[0] = Bytes::new();
    });
    let (address, _) = serve(1, lying, &tasks).await;
    let puller = self::puller(&tasks, &[&address]);
    let error = puller.last_config_block(Some(&genesis)).await.unwrap_err();
    assert!(matches!(error, PullError::Unverified(_)), "{error}");
}

/// Returns the recorded genesis block and two configuration blocks that list a second orderer
/// organisation. Each of the two is signed by an orderer of the corresponding MSP in `msps`.
fn signed_by(msps: [&str; 2]) -> Vec<Bytes> {
    let both =
        Block::decode(&read_fixture("config-updates/25-add-orderer-org2.block")[..]).unwrap();
    let envelopes = both.data.unwrap().data;
    let mut newest = StoredBlock::decode(chain().swap_remove(0)).unwrap();
    let mut blocks = vec![newest.encoded().clone()];
    for msp in msps {
        let orderer = match msp {
            "OrdererOrgMSP" => "orderer.test/orderers/orderer0.orderer.test",
            _ => "orderer2.test/orderers/orderer5.orderer2.test",
        };
        let dir = format!("{FIXTURES}/crypto/ordererOrganizations/{orderer}/msp");
        let signer = LocalMsp::load(Path::new(&dir), msp).unwrap();
        let mut tip = Tip::from_block(&newest);
        let block = tip.propose(envelopes.clone());
        let consenters = Default::default();
        let nonce = [7; NONCE_BYTES];
        newest = finalise_block(block, tip.number, &consenters, &signer, nonce).unwrap();
        blocks.push(newest.encoded().clone());
    }
    blocks
}

#[tokio::test]
async fn new_signer_is_verified_through_earlier_config() {
    let tasks = Tasks::new("test");
    let genesis = ChannelConfig::from_block(&decoded()[0]).unwrap();
    let known = |channel: &str, sequence: u64| {
        let mut config = genesis.proto().clone();
        config.sequence = sequence;
        ChannelConfig::new(channel, config).unwrap()
    };
    for (first, trusted, verifiable) in [
        ("OrdererOrgMSP", known(CHANNEL, 0), true),
        ("OrdererOrg2MSP", known(CHANNEL, 0), false),
        // The earlier configuration belongs to another channel, or is not newer than the trusted
        // one.
        ("OrdererOrgMSP", known("another", 0), false),
        ("OrdererOrgMSP", known(CHANNEL, 25), false),
    ] {
        let new_consenters = serving(signed_by([first, "OrdererOrg2MSP"]));
        let (address, _) = serve(1, new_consenters, &tasks).await;
        let puller = puller(&tasks, &[&address]);
        let found = puller.last_config_block(Some(&trusted)).await;
        match found {
            Ok(block) => assert!(verifiable && block.number() == BlockNumber(2)),
            Err(error) => {
                assert!(!verifiable, "{error}");
                assert!(matches!(error, PullError::Unverified(_)), "{error}");
            }
        }
    }
}

/// Returns an orderer whose chain diverges at block `first`, with valid consenter signatures.
fn forked(first: u64) -> Behaviour {
    let mut blocks = decoded();
    blocks.truncate(usize::try_from(first).unwrap());
    for number in first..HEIGHT {
        let previous = block::header_hash(blocks.last().unwrap().header.as_ref().unwrap());
        let data = vec![Bytes::from_static(b"another")];
        let mut forged = block::new_block(BlockNumber(number), &previous, data);
        let last_config = BlockNumber(LAST_CONFIG);
        let consenters = Default::default();
        block::sign(&mut forged, last_config, &consenters, &[7; 24], &msp(1)).unwrap();
        blocks.push(forged);
    }
    let encoded = blocks.iter().map(|block| Bytes::from(block.encode_to_vec()));
    serving(encoded.collect())
}

fn last_config() -> Arc<ChannelConfig> {
    let number = usize::try_from(LAST_CONFIG).unwrap();
    Arc::new(ChannelConfig::from_block(&decoded()[number]).unwrap())
}

/// Returns the puller of an orderer that joins with the last configuration block.
fn joining_puller(tasks: &Tasks, addresses: &[&str]) -> Puller {
    let verifier = new_verifier().newer_config(last_config());
    Puller::new(context(tasks), CHANNEL, sources(addresses), Some(verifier))
}

#[tokio::test]
async fn majority_chain_is_preferred_over_fork() {
    let tasks = Tasks::new("");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    // The fork is longer than the majority's chain.
    let (server1, _) = serve(1, lagging(31), &tasks).await;
    let (server2, _) = serve(2, lagging(31), &tasks).await;
    let (fork, _) = serve(0, forked(29), &tasks).await;
    let mut puller = joining_puller(&tasks, &[&server1, &server2, &fork]);
    // Mark the others as slow, so that the forked orderer is chosen first.
    puller.rates = BTreeMap::from([(server1, 1), (server2, 1)]);
    let pulled = pull_until(puller, 31).await;
    let pulled: Vec<Block> = pulled.iter().map(StoredBlock::block).collect();
    assert_eq!(pulled, decoded()[..31]);
    let logged = log.take();
    let was_logged = |parts: [&str; 2]| {
        let mut lines = logged.iter();
        lines.any(|line| parts.iter().all(|part| line.contains(*part)))
    };
    let outvoted = format!("ERROR {fork} does not have block [30] of ");
    assert!(was_logged([&outvoted, "Its chain is not pulled"]), "{logged:#?}");
    let named = format!("does not have block [30] of {fork}: these are two forks");
    assert!(was_logged([&named, "Its chain is pulled"]), "{logged:#?}");
}

#[tokio::test]
async fn fork_without_majority_is_not_pulled() {
    let tasks = Tasks::new("");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    let (server1, _) = serve(1, honest(), &tasks).await;
    let (fork, _) = serve(0, forked(29), &tasks).await;
    let mut puller = joining_puller(&tasks, &[&server1, &fork]);
    puller.context.options.max_retries = 2;
    let error = puller.pull(BlockNumber::ZERO).await.unwrap_err();
    assert!(matches!(error, PullError::Fork(_)), "{error}");
    let error = error.to_string();
    for named in [server1.as_str(), &fork, "[31]"] {
        assert!(error.contains(named), "{error}");
    }
    // An immediate retry does not log the fork again.
    puller.pull(BlockNumber::ZERO).await.unwrap_err();
    let logged = log.take();
    let error_lines = logged.iter().filter(|line| line.contains("Its chain is not pulled"));
    let error_lines = error_lines.filter(|line| line.starts_with("ERROR"));
    assert_eq!(error_lines.count(), 1, "{logged:#?}");

    // With only one reachable orderer, there is nothing to compare with.
    let alone = joining_puller(&tasks, &[&fork, "127.0.0.1:1"]);
    let pulled = pull_all(alone).await;
    assert_ne!(pulled[29].block(), decoded()[29]);

    // A local ledger that extends past the fork point counts as a vote.
    let end = decoded()[30].header.clone();
    let verifier = ChainVerifier::new(CHANNEL, Some(last_config()), end);
    let known = sources(&[&server1, &fork]);
    let mut late = Puller::new(context(&tasks), CHANNEL, known, Some(verifier));
    late.tried = BTreeSet::from([fork.clone()]);
    assert_eq!(late.pull(BlockNumber(31)).await.unwrap().block(), decoded()[31]);

    let (server2, _) = serve(2, honest(), &tasks).await;
    puller.update_sources(sources(&[&server1, &server2, &fork]));
    assert_complete_chain(&pull_all(puller).await);
}

#[tokio::test]
async fn unsigned_block_is_ignored_in_fork_check() {
    let tasks = Tasks::new("");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    let lying = forked(31).tampered(31, clear_metadata);
    let (liar, _) = serve(0, lying, &tasks).await;
    let (server1, _) = serve(1, honest(), &tasks).await;
    let mut puller = joining_puller(&tasks, &[&liar, &server1]);
    puller.tried = BTreeSet::from([liar.clone()]);
    assert_complete_chain(&pull_all(puller).await);
    let logged = log.take();
    let line = format!(
        "ERROR Ignoring block [31] of {liar}: it differs from the block of {server1} and \
         does not satisfy the channel's block validation policy channel={CHANNEL}"
    );
    assert!(logged.contains(&line), "{logged:#?}");
}

/// One orderer may have pruned the newest block of another orderer that is still catching up.
#[tokio::test]
async fn impossible_fork_check_logs_no_errors() {
    let tasks = Tasks::new("");
    let log = LogCapture::start(|metadata| metadata.target() == LOG);
    let (pruned, _) = serve(1, pruned(), &tasks).await;
    let (late, _) = serve(2, lagging(10), &tasks).await;
    let mut puller = puller(&tasks, &[&pruned, &late]);
    puller.tried = BTreeSet::from([pruned]);
    puller.pull(BlockNumber::ZERO).await.unwrap();
    let logged = log.take();
    let error_line = logged.iter().find(|line| line.starts_with("ERROR"));
    assert_eq!(error_line, None, "{logged:#?}");
}

#[tokio::test]
async fn puller_rotates_sources() {
    let tasks = Tasks::new("");
    let (first, server1) = serve(1, honest(), &tasks).await;
    let (second, server2) = serve(2, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first, &second]);
    let (clock, time) = Clock::manual(0);
    puller.context.clock = clock;
    puller.context.options.buffer_bytes = 1;
    puller.pull(BlockNumber::ZERO).await.unwrap();
    time.advance(SOURCE_ROTATION_INTERVAL);
    puller.pull(BlockNumber(1)).await.unwrap();
    puller.pull(BlockNumber(2)).await.unwrap();
    assert_eq!(server1.streams(), 1);
    assert_eq!(server2.streams(), 1);
}

#[tokio::test]
async fn previous_source_is_used_while_new_sources_are_down() {
    let tasks = Tasks::new("");
    let (first, _) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first]);
    puller.context.options.buffer_bytes = 1;
    puller.pull(BlockNumber::ZERO).await.unwrap();
    puller.update_sources(sources(&["127.0.0.1:1"]));
    puller.pull(BlockNumber(1)).await.unwrap();

    let (second, second_server) = serve(2, honest(), &tasks).await;
    puller.update_sources(sources(&[&second]));
    puller.pull(BlockNumber(2)).await.unwrap();
    assert_eq!(second_server.streams(), 1);
}

#[tokio::test]
async fn updated_sources_take_effect() {
    let tasks = Tasks::new("test");
    let (first, server1) = serve(1, honest(), &tasks).await;
    let (second, server2) = serve(2, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first]);
    puller.context.options.buffer_bytes = 1;
    let genesis = puller.pull(BlockNumber::ZERO).await.unwrap();
    // A caller that failed to store the block can pull it again.
    assert_eq!(puller.pull(BlockNumber::ZERO).await.unwrap(), genesis);
    puller.update_sources(sources(&[&second]));
    puller.pull(BlockNumber(1)).await.unwrap();
    puller.update_sources(sources(&[&second]));
    puller.pull(BlockNumber(2)).await.unwrap();
    assert_eq!(server1.streams(), 1);
    assert_eq!(server2.streams(), 1);
}

/// Returns a follower that is joined with the genesis block and pulls only from `source`.
fn follower_of(source: &str, dir: &Path, tasks: &Tasks) -> FollowerStart {
    let genesis = StoredBlock::decode(chain().swap_remove(0)).unwrap();
    let config = ChannelConfig::from_block(&genesis.block()).unwrap();
    let mut config = config.proto().clone();
    // No configuration in the chain may replace the endpoints.
    config.sequence = HEIGHT;
    let channel = config.channel_group.as_mut().unwrap();
    let orderers = channel.groups.get_mut("Orderer").unwrap();
    let organisation = orderers.groups.get_mut("OrdererOrg").unwrap();
    let addresses = vec![source.to_owned()];
    organisation.values.get_mut("Endpoints").unwrap().value =
        OrdererAddresses { addresses }.encode_to_vec();
    let ledgers = Ledgers::open(dir).unwrap();
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    FollowerStart {
        name: CHANNEL.to_owned(),
        store: ledgers.get_or_create(CHANNEL).unwrap(),
        ledgers,
        config: Arc::new(ChannelConfig::new(CHANNEL, config).unwrap()),
        chain_config: None,
        target: FollowTarget::Block(genesis),
        puller: context(tasks),
        metrics: metrics.replication.clone(),
        is_member: Arc::new(|_| false),
        keep_following: true,
        creator: None,
        on_removed: Box::new(|| ()),
        on_finished: Box::new(|| ()),
    }
}

#[tokio::test]
async fn follower_reaches_its_source_before_it_becomes_a_consenter() {
    let tasks = Tasks::new("test");
    let dir = tempfile::tempdir().unwrap();
    let (address, _) = serve(1, lagging(4), &tasks).await;
    let mut start = follower_of(&address, dir.path(), &tasks);
    start.puller.options.buffer_bytes = 1;
    start.is_member = Arc::new(|_| true);
    let store = start.store.clone();
    let (done, finished) = tokio::sync::oneshot::channel();
    start.on_finished = Box::new(move || done.send(()).unwrap());
    let _follower = follower::start(start, &tasks);
    timeout(TIMEOUT, finished).await.unwrap().unwrap();
    assert_eq!(store.height(), BlockNumber(4));
}

#[tokio::test]
async fn stalled_follower_reports_progress() {
    let tasks = Tasks::new("test");
    let dir = tempfile::tempdir().unwrap();
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let (clock, time) = Clock::manual(0);
    let mut start = follower_of("127.0.0.1:1", dir.path(), &tasks);
    start.puller.clock = clock;
    start.metrics = metrics.replication.clone();
    let follower = follower::start(start, &tasks);
    let reported = async {
        loop {
            if let Some(progress) = follower.state().progress {
                return progress;
            }
            time.advance(crate::metrics::STALL_TIMEOUT);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let progress = timeout(TIMEOUT, reported).await.unwrap();
    assert_eq!((progress.height, progress.target), (0, 1));
    assert_eq!(progress.seconds_left, None);
    let metric = format!("quorate_replication_seconds_left{{channel=\"{CHANNEL}\"}} -1\n");
    assert!(metrics.render().contains(&metric), "{}", metrics.render());
}
