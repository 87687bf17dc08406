//! The chain that Fabric's orderers made, pulled over real connections from orderers of all kinds.

#![allow(clippy::unwrap_used, clippy::panic)]

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream;
use quorate_fabric::block;
use quorate_fabric::envelope::EnvelopeParts;
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{BlockMetadata, OrdererAddresses, Status};
use quorate_fabric::proto::orderer::{BroadcastResponse, SeekInfo, seek_position};
use quorate_identity::SecureHash;
use quorate_identity::x509::Certificate;
use quorate_runtime::Metrics;
use quorate_testkit::ear::Ear;
use quorate_testkit::paused::pace_clock;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tonic::service::Routes;

use super::*;
use crate::assembly::{NONCE_BYTES, Tip, finish};
use crate::cluster::tests::{FIXTURES, PATIENCE, client_tls, file, orderer, server_tls};
use crate::follower::{self, FollowerStart, Target};
use crate::grpc::{
    AtomicBroadcastServer, Broadcast, Caller, Deliver, DeliverResponse, Requests, Responses,
};
use crate::listener::{Listener, ListenerOptions};
use crate::metrics::OrdererMetrics;
use crate::store::Ledgers;

const CHANNEL: &str = "fixture";
const HEIGHT: u64 = 32;
const LAST_CONFIG: u64 = 28;

/// For the tests in which the pull timeout must expire. They run on a paused clock.
const SHORT_PULL_TIMEOUT: Duration = Duration::from_millis(300);

/// The recorded blocks as they came.
fn chain() -> Vec<Bytes> {
    (0..HEIGHT)
        .map(|number| file(&format!("chain/{number:02}.block")).into())
        .collect()
}

fn decoded() -> Vec<Block> {
    chain()
        .into_iter()
        .map(|bytes| Block::decode(bytes).unwrap())
        .collect()
}

/// What an orderer of the tests gives out.
#[derive(Default)]
struct Behaviour {
    blocks: Vec<Bytes>,
    /// Older blocks were pruned.
    first: usize,
    /// Answers with this instead.
    status: Option<Status>,
    /// Ends each stream after so many blocks; 0: never.
    ends_after: usize,
    /// Falls silent after so many blocks; 0: never.
    sleeps_after: usize,
    /// Takes so long for each block.
    pause: Duration,
    /// Speaks no TLS.
    plaintext: bool,
    /// Says nothing.
    silent: AtomicBool,
    /// Streams of blocks that began.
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
                if let Some(shown) = &caller.certificate {
                    assert_eq!(
                        header.tls_cert_hash,
                        SecureHash::of(&shown.der).as_bytes().as_slice()
                    );
                }
                let seek = SeekInfo::decode(parts.data.clone()).unwrap();
                answer(&behaviour, &seek)
            })
            .boxed()
    }
}

fn answer(behaviour: &Behaviour, seek: &SeekInfo) -> Responses<DeliverResponse> {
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
    if !behaviour.pause.is_zero() && blocks.len() > 1 {
        let pause = behaviour.pause;
        let slowly = stream::iter(blocks).then(move |block| async move {
            tokio::time::sleep(pause).await;
            block
        });
        return slowly.boxed();
    }
    if behaviour.sleeps_after > 0 {
        let some = stream::iter(blocks).take(behaviour.sleeps_after);
        return some.chain(stream::pending()).boxed();
    }
    match behaviour.ends_after {
        0 => stream::iter(blocks).chain(stream::pending()).boxed(),
        limit => stream::iter(blocks)
            .take(limit)
            .chain(stream::iter([Err(tonic::Status::unavailable("bye"))]))
            .boxed(),
    }
}

/// An orderer of the tests, at whose address.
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
    let address: SocketAddr = listener.local_address().unwrap();
    listener.serve(Routes::new(service), &metrics, tasks);
    (address.to_string(), behaviour)
}

fn honest() -> Behaviour {
    Behaviour {
        blocks: chain(),
        ..Behaviour::default()
    }
}

fn sources(addresses: &[&str]) -> Vec<OrdererEndpoint> {
    let ca =
        file("crypto/ordererOrganizations/orderer.test/msp/tlscacerts/tlsca.orderer.test-cert.pem");
    let authorities: Arc<[Certificate]> = [Certificate::from_pem(&ca).unwrap()].into();
    addresses
        .iter()
        .map(|address| OrdererEndpoint {
            address: (*address).to_owned(),
            authorities: authorities.clone(),
        })
        .collect()
}

fn msp(index: u64) -> LocalMsp {
    let folder = format!(
        "{FIXTURES}/crypto/ordererOrganizations/orderer.test/orderers/orderer{index}.orderer.test/msp"
    );
    LocalMsp::load(Path::new(&folder), "OrdererOrgMSP").unwrap()
}

pub(crate) fn context(tasks: &Tasks) -> PullerContext {
    PullerContext {
        options: PullerOptions {
            dial_timeout: PATIENCE,
            pull_timeout: PATIENCE,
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

fn fresh() -> ChainVerifier {
    ChainVerifier::new(CHANNEL, None, None)
}

fn puller(tasks: &Tasks, addresses: &[&str]) -> Puller {
    Puller::new(context(tasks), CHANNEL, sources(addresses), Some(fresh()))
}

async fn pull_all(puller: Puller) -> Vec<StoredBlock> {
    let pulling = puller.blocks(0, HEIGHT).map(Result::unwrap).collect();
    timeout(PATIENCE, pulling).await.unwrap()
}

#[tokio::test]
async fn who_has_pruned_a_block_is_left_for_another() {
    let tasks = Tasks::new("");
    let pruned = || Behaviour {
        first: 20,
        ..honest()
    };
    let (without, _) = serve(0, pruned(), &tasks).await;
    let mut alone = puller(&tasks, &[&without]);
    let Err(refused) = timeout(PATIENCE, alone.pull(0)).await.unwrap() else {
        panic!("a pruned block came");
    };
    assert!(
        matches!(
            &refused,
            PullFailure::Pruned {
                wanted: 0,
                last: 31,
                ..
            }
        ),
        "{refused}"
    );
    let (with, _) = serve(1, honest(), &tasks).await;
    assert_whole(&pull_all(puller(&tasks, &[&without, &with])).await);

    // Several that have pruned it and are faster do not take turns for ever, and whoever has it is not left for them.
    let (either, _) = serve(2, pruned(), &tasks).await;
    let mut puller = puller(&tasks, &[&without, &either, &with]);
    puller.rates = BTreeMap::from([(with.clone(), 1)]);
    puller.pull(0).await.unwrap();
    assert!(!puller.may_be_faster_than(&with, 1, SLOW));
}

/// `General.TLS` may be off where the cluster has a listener of its own: blocks come from the other one all the same.
#[tokio::test]
async fn orderers_without_tls_for_clients_are_asked_without_by_their_like() {
    let tasks = Tasks::new("");
    let without = Behaviour {
        plaintext: true,
        ..honest()
    };
    let (without, _) = serve(0, without, &tasks).await;
    let (with, _) = serve(1, honest(), &tasks).await;
    let refused = puller(&tasks, &[&without]).heights().await.unwrap_err();
    assert!(refused.to_string().ends_with(probe::NO_TLS), "{refused}");
    for address in [&without, &with] {
        let mut ours = puller(&tasks, &[address]);
        ours.plaintext = true;
        assert_whole(&pull_all(ours).await);
    }
}

#[tokio::test]
async fn who_is_slow_is_left_for_whoever_may_be_faster() {
    let tasks = Tasks::new("");
    let slow = Behaviour {
        pause: Duration::from_millis(250),
        ..honest()
    };
    let (slow, slowly) = serve(0, slow, &tasks).await;
    let (fast, quickly) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&slow, &fast]);
    puller.tried = BTreeSet::from([fast]);
    // Slowness is measured per batch. A batch that ends by size just before `SLOW` has elapsed would hide it.
    puller.options.buffer_bytes = VERIFIED_TOGETHER;
    assert_whole(&pull_all(puller).await);
    let streams = |of: &Behaviour| of.streams.load(Ordering::Relaxed);
    assert_eq!((streams(&slowly), streams(&quickly)), (1, 1));
}

/// A follower asks again and again, for as long as it lives.
#[tokio::test]
async fn nothing_is_left_of_a_question_that_was_answered() {
    let (servers, tasks) = (Tasks::new("servers"), Tasks::new("questions"));
    let (address, _) = serve(1, honest(), &servers).await;
    let puller = puller(&tasks, &[&address]);
    for _ in 0..3 {
        puller.heights().await.unwrap();
    }
    let over = async {
        while !tasks.running().is_empty() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let over = timeout(PATIENCE, over).await;
    assert!(over.is_ok(), "{:?}", tasks.running());
}

fn assert_whole(pulled: &[StoredBlock]) {
    let expected = decoded();
    assert_eq!(pulled.len(), expected.len());
    for (pulled, expected) in pulled.iter().zip(expected) {
        assert_eq!(pulled.block(), expected);
    }
}

#[test]
fn fabrics_chain_is_believed_however_it_is_cut() {
    let blocks = decoded();
    for size in [1, 3, 7, 32] {
        let mut verifier = fresh();
        for batch in blocks.chunks(size) {
            verifier.verify(batch).unwrap();
        }
        assert_eq!(verifier.config().unwrap().sequence(), 5, "{size}");
    }
}

#[test]
fn changed_missing_and_unsigned_blocks_are_not_believed() {
    let refused = |change: &dyn Fn(&mut Vec<Block>)| {
        let mut blocks = decoded();
        change(&mut blocks);
        let mut verifier = fresh();
        let error = verifier.verify(&blocks).unwrap_err();
        // Nothing of it counts.
        assert!(verifier.config().is_none());
        error
    };
    let error = refused(&|blocks| {
        let data = blocks[3].data.as_mut().unwrap();
        data.data[0] = Bytes::from_static(b"another");
    });
    assert!(
        error.to_string().contains("doesn't match claimed hash"),
        "{error}"
    );
    let error = refused(&|blocks| drop(blocks.remove(4)));
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    // A whole forged end of the chain has the right hashes and nobody's signature.
    let error = refused(&|blocks| {
        let last = blocks.last_mut().unwrap();
        let data = last.data.as_mut().unwrap();
        data.data[0] = Bytes::from_static(b"another");
        let hash = block::data_hash(data);
        last.header.as_mut().unwrap().data_hash = hash.to_vec().into();
    });
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    let error = refused(&|blocks| {
        blocks.last_mut().unwrap().metadata = Some(BlockMetadata {
            metadata: vec![Bytes::new(); 5],
        });
    });
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    // In the middle, signatures of configuration blocks count.
    let error = refused(&|blocks| {
        blocks[6].metadata = Some(BlockMetadata {
            metadata: vec![Bytes::new(); 5],
        });
    });
    assert!(matches!(error, VerifyError::Block(_)), "{error}");
    assert!(matches!(
        fresh().verify(&decoded()[5..]).unwrap_err(),
        VerifyError::NoConfig { .. }
    ));
    let mut other = ChainVerifier::new("another", None, None);
    assert!(other.verify(&decoded()).is_err());
}

#[test]
fn a_chain_must_lead_to_the_block_that_is_expected() {
    let blocks = decoded();
    let hash = block::header_hash(blocks[13].header.as_ref().unwrap());
    assert!(fresh().expect(13, hash).verify(&blocks).is_ok());
    let error = fresh().expect(14, hash).verify(&blocks).unwrap_err();
    assert!(matches!(error, VerifyError::Unexpected { number: 14, .. }));
}

#[tokio::test]
async fn the_whole_chain_is_pulled() {
    let tasks = Tasks::new("test");
    let (address, behaviour) = serve(1, honest(), &tasks).await;
    let puller = puller(&tasks, &[&address]);
    let heights = puller.heights().await.unwrap();
    assert_eq!(heights, BTreeMap::from([(address.clone(), HEIGHT)]));
    assert_whole(&pull_all(puller).await);
    assert_eq!(behaviour.streams.load(Ordering::Relaxed), 1);
    // Its connections end with it.
    let ended = async {
        while tasks
            .running()
            .iter()
            .any(|task| task.contains("replication"))
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(PATIENCE, ended).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn others_are_asked_when_one_fails() {
    pace_clock();
    let tasks = Tasks::new("test");
    let short = Behaviour {
        blocks: chain()[..3].to_vec(),
        ..Behaviour::default()
    };
    let breaking = Behaviour {
        ends_after: 2,
        ..honest()
    };
    let sleeping = Behaviour {
        sleeps_after: 3,
        ..honest()
    };
    let mut forged = chain();
    let mut block = Block::decode(forged[20].clone()).unwrap();
    block.data.as_mut().unwrap().data[0] = Bytes::from_static(b"forged");
    forged[20] = block.encode_to_vec().into();
    let lying = Behaviour {
        blocks: forged,
        ..Behaviour::default()
    };
    let refusing = Behaviour {
        status: Some(Status::Forbidden),
        ..Behaviour::default()
    };
    let silent = Behaviour {
        silent: AtomicBool::new(true),
        ..Behaviour::default()
    };
    let babbling = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let babbler = babbling.local_addr().unwrap().to_string();
    tasks.spawn("babble", async move {
        while let Ok((mut tcp, _)) = babbling.accept().await {
            let _ = tokio::io::AsyncWriteExt::write_all(&mut tcp, &[0xff; 4096]).await;
        }
    });
    let mut addresses = vec!["127.0.0.1:1".to_owned(), "nonsense".to_owned(), babbler];
    for (index, behaviour) in [0, 1, 2, 3, 4, 0]
        .into_iter()
        .zip([short, breaking, lying, refusing, silent, sleeping])
    {
        addresses.push(serve(index, behaviour, &tasks).await.0);
    }
    addresses.push(serve(1, honest(), &tasks).await.0);
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let mut puller = puller(&tasks, &addresses);
    puller.options.pull_timeout = SHORT_PULL_TIMEOUT;
    puller.options.max_retries = 0;
    puller.options.buffer_bytes = 16 * 1024;
    assert_whole(&pull_all(puller).await);
}

#[tokio::test(start_paused = true)]
async fn whoever_has_everything_waits_for_more_without_alarm() {
    pace_clock();
    let tasks = Tasks::new("test");
    let log = Ear::open(|of| of.target() == LOG);
    let (address, _) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&address]);
    for number in 0..HEIGHT {
        puller.pull(number).await.unwrap();
    }
    puller.options.pull_timeout = SHORT_PULL_TIMEOUT;
    let failure = puller.pull(HEIGHT).await.unwrap_err();
    assert!(matches!(failure, PullFailure::Behind { .. }), "{failure}");
    let said = log.take();
    assert!(said.iter().any(|line| line.starts_with("DEBUG No further")));
    let alarm = said.iter().find(|line| line.starts_with("ERROR"));
    assert_eq!(alarm, None, "{said:#?}");
}

#[tokio::test]
async fn what_orderers_say_is_a_value() {
    let tasks = Tasks::new("test");
    let log = Ear::open(|of| of.target() == LOG);
    for (status, expected) in [
        (Status::Forbidden, PullFailure::Forbidden),
        (Status::NotFound, PullFailure::NotFound),
        (Status::ServiceUnavailable, PullFailure::ServiceUnavailable),
        (
            Status::BadRequest,
            PullFailure::Status("BAD_REQUEST".to_owned()),
        ),
    ] {
        let refusing = Behaviour {
            status: Some(status),
            ..Behaviour::default()
        };
        let (address, _) = serve(1, refusing, &tasks).await;
        // Who cannot be reached says nothing about the channel.
        let mut puller = puller(&tasks, &[&address, "127.0.0.1:1"]);
        puller.options.max_retries = 2;
        let heights = puller.heights().await;
        if matches!(expected, PullFailure::Status(_)) {
            assert!(heights.is_err());
        } else {
            assert_eq!(heights.unwrap_err(), expected);
            assert_eq!(puller.pull(0).await.unwrap_err(), expected);
        }
        if status == Status::Forbidden {
            // Fabric's specs look for it, two spaces included.
            let line = format!(
                "WARN Received status:FORBIDDEN  from {address}: forbidden pulling the channel channel={CHANNEL}"
            );
            let said = log.take();
            assert!(said.contains(&line), "{said:#?}");
        }
    }
    let mut nobody = puller(&tasks, &[]);
    nobody.options.max_retries = 1;
    assert_eq!(nobody.pull(0).await.unwrap_err(), PullFailure::NoSources);
    let (address, _) = serve(1, honest(), &tasks).await;
    let mut ahead = puller(&tasks, &[&address]);
    ahead.options.max_retries = 1;
    let failure = ahead.pull(HEIGHT).await.unwrap_err();
    assert_eq!(
        failure.to_string(),
        format!("minimum requested sequence is 32 but {address} is at sequence 31")
    );
}

#[tokio::test]
async fn the_last_config_block_tells_who_is_still_a_consenter() {
    let tasks = Tasks::new("test");
    let (address, _) = serve(1, honest(), &tasks).await;
    let behind = Behaviour {
        blocks: chain()[..10].to_vec(),
        ..Behaviour::default()
    };
    let (other, _) = serve(2, behind, &tasks).await;
    let puller = puller(&tasks, &[&other, &address]);
    let genesis = ChannelConfig::from_block(&decoded()[0]).unwrap();
    for trusted in [None, Some(&genesis)] {
        let block = puller.last_config_block(trusted).await.unwrap();
        assert_eq!(block.number(), LAST_CONFIG);
        let config = ChannelConfig::from_block(&block.block()).unwrap();
        assert_eq!(config.raft_metadata().consenters.len(), 2);
    }
    let mut unsigned = chain();
    let mut block = Block::decode(unsigned[28].clone()).unwrap();
    block.metadata.as_mut().unwrap().metadata[0] = Bytes::new();
    unsigned[28] = block.encode_to_vec().into();
    let lying = Behaviour {
        blocks: unsigned,
        ..Behaviour::default()
    };
    let (address, _) = serve(1, lying, &tasks).await;
    let puller = self::puller(&tasks, &[&address]);
    let refused = puller.last_config_block(Some(&genesis)).await.unwrap_err();
    assert!(matches!(refused, PullFailure::Unverified(_)), "{refused}");
}

/// The first block of the recorded chain, and two after it that name a second organisation of orderers. Each of them is signed
/// by an orderer of one of these MSPs.
fn signed_by(msps: [&str; 2]) -> Vec<Bytes> {
    let both = Block::decode(&file("config-updates/25-add-orderer-org2.block")[..]).unwrap();
    let envelopes = both.data.unwrap().data;
    let mut newest = StoredBlock::decode(chain().swap_remove(0)).unwrap();
    let mut blocks = vec![newest.encoded().clone()];
    for msp in msps {
        let orderer = match msp {
            "OrdererOrgMSP" => "orderer.test/orderers/orderer0.orderer.test",
            _ => "orderer2.test/orderers/orderer5.orderer2.test",
        };
        let folder = format!("{FIXTURES}/crypto/ordererOrganizations/{orderer}/msp");
        let signer = LocalMsp::load(Path::new(&folder), msp).unwrap();
        let mut tip = Tip::of(&newest);
        let block = tip.propose(envelopes.clone());
        let (consenters, nonce) = (Default::default(), [7; NONCE_BYTES]);
        newest = finish(block, tip.number, &consenters, &signer, nonce).unwrap();
        blocks.push(newest.encoded().clone());
    }
    blocks
}

#[tokio::test]
async fn who_came_later_is_known_by_the_configuration_before() {
    let tasks = Tasks::new("test");
    let genesis = ChannelConfig::from_block(&decoded()[0]).unwrap();
    let known = |channel: &str, sequence: u64| {
        let mut config = genesis.proto().clone();
        config.sequence = sequence;
        ChannelConfig::new(channel, config).unwrap()
    };
    for (first, trusted, proved) in [
        ("OrdererOrgMSP", known(CHANNEL, 0), true),
        ("OrdererOrg2MSP", known(CHANNEL, 0), false),
        // The configuration before is of another channel, or no newer than what is known.
        ("OrdererOrgMSP", known("another", 0), false),
        ("OrdererOrgMSP", known(CHANNEL, 25), false),
    ] {
        let newcomers = Behaviour {
            blocks: signed_by([first, "OrdererOrg2MSP"]),
            ..Behaviour::default()
        };
        let (address, _) = serve(1, newcomers, &tasks).await;
        let puller = puller(&tasks, &[&address]);
        let found = puller.last_config_block(Some(&trusted)).await;
        match found {
            Ok(block) => assert!(proved && block.number() == 2),
            Err(refused) => {
                assert!(!proved, "{refused}");
                assert!(matches!(refused, PullFailure::Unverified(_)), "{refused}");
            }
        }
    }
}

/// The chain with other blocks from `first` on, signed by a consenter.
fn forked(first: u64) -> Behaviour {
    let mut blocks = decoded();
    blocks.truncate(usize::try_from(first).unwrap());
    for number in first..HEIGHT {
        let previous = block::header_hash(blocks.last().unwrap().header.as_ref().unwrap());
        let data = vec![Bytes::from_static(b"another")];
        let mut made = block::new_block(number, &previous, data);
        block::sign(
            &mut made,
            LAST_CONFIG,
            &Default::default(),
            &[7; 24],
            &msp(1),
        )
        .unwrap();
        blocks.push(made);
    }
    Behaviour {
        blocks: blocks
            .iter()
            .map(|block| block.encode_to_vec().into())
            .collect(),
        ..Behaviour::default()
    }
}

fn last_config() -> Arc<ChannelConfig> {
    let number = usize::try_from(LAST_CONFIG).unwrap();
    Arc::new(ChannelConfig::from_block(&decoded()[number]).unwrap())
}

/// Of an orderer that joins with the last configuration block.
fn joining(tasks: &Tasks, addresses: &[&str]) -> Puller {
    let verifier = fresh().ahead(last_config());
    Puller::new(context(tasks), CHANNEL, sources(addresses), Some(verifier))
}

#[tokio::test]
async fn a_fork_is_left_for_the_chain_that_most_have() {
    let tasks = Tasks::new("");
    let log = Ear::open(|of| of.target() == LOG);
    // The fork is longer.
    let most = || Behaviour {
        blocks: chain()[..31].to_vec(),
        ..Behaviour::default()
    };
    let (one, _) = serve(1, most(), &tasks).await;
    let (two, _) = serve(2, most(), &tasks).await;
    let (fork, _) = serve(0, forked(29), &tasks).await;
    let mut puller = joining(&tasks, &[&one, &two, &fork]);
    // Nobody else is fast: it is the first choice.
    puller.rates = BTreeMap::from([(one, 1), (two, 1)]);
    let pulling = puller.blocks(0, 31).map(Result::unwrap);
    let pulled: Vec<_> = timeout(PATIENCE, pulling.collect()).await.unwrap();
    let pulled: Vec<Block> = pulled.iter().map(StoredBlock::block).collect();
    assert_eq!(pulled, decoded()[..31]);
    let said = log.take();
    let heard = |parts: [&str; 2]| {
        let mut lines = said.iter();
        lines.any(|line| parts.iter().all(|part| line.contains(*part)))
    };
    let outvoted = format!("ERROR {fork} does not have block [30] of ");
    assert!(heard([&outvoted, "It is not taken"]), "{said:#?}");
    let named = format!("does not have block [30] of {fork}: these are two forks");
    assert!(heard([&named, "It is taken"]), "{said:#?}");
}

#[tokio::test]
async fn nothing_is_taken_of_two_forks_until_more_than_half_have_one() {
    let tasks = Tasks::new("");
    let log = Ear::open(|of| of.target() == LOG);
    let (one, _) = serve(1, honest(), &tasks).await;
    let (fork, _) = serve(0, forked(29), &tasks).await;
    let mut puller = joining(&tasks, &[&one, &fork]);
    puller.options.max_retries = 2;
    let refused = puller.pull(0).await.unwrap_err();
    assert!(matches!(refused, PullFailure::Fork(_)), "{refused}");
    let refused = refused.to_string();
    for named in [one.as_str(), &fork, "[31]"] {
        assert!(refused.contains(named), "{refused}");
    }
    // Whoever asks again does not hear of it again at once.
    puller.pull(0).await.unwrap_err();
    let said = log.take();
    let alarms = said.iter().filter(|line| line.contains("It is not taken"));
    let alarms = alarms.filter(|line| line.starts_with("ERROR"));
    assert_eq!(alarms.count(), 1, "{said:#?}");

    // Where nobody else can be asked there is nothing to compare.
    let alone = joining(&tasks, &[&fork, "127.0.0.1:1"]);
    let pulled = pull_all(alone).await;
    assert_ne!(pulled[29].block(), decoded()[29]);

    // Whose ledger goes beyond the fork has a say as well.
    let end = decoded()[30].header.clone();
    let verifier = ChainVerifier::new(CHANNEL, Some(last_config()), end);
    let known = sources(&[&one, &fork]);
    let mut late = Puller::new(context(&tasks), CHANNEL, known, Some(verifier));
    late.tried = BTreeSet::from([fork.clone()]);
    assert_eq!(late.pull(31).await.unwrap().block(), decoded()[31]);

    let (two, _) = serve(2, honest(), &tasks).await;
    puller.update_sources(sources(&[&one, &two, &fork]));
    assert_whole(&pull_all(puller).await);
}

#[tokio::test]
async fn a_block_that_nobody_signed_is_no_objection() {
    let tasks = Tasks::new("");
    let log = Ear::open(|of| of.target() == LOG);
    let mut lying = forked(31);
    let mut last = Block::decode(lying.blocks[31].clone()).unwrap();
    last.metadata = Some(BlockMetadata {
        metadata: vec![Bytes::new(); 5],
    });
    lying.blocks[31] = last.encode_to_vec().into();
    let (liar, _) = serve(0, lying, &tasks).await;
    let (one, _) = serve(1, honest(), &tasks).await;
    let mut puller = joining(&tasks, &[&liar, &one]);
    puller.tried = BTreeSet::from([liar.clone()]);
    assert_whole(&pull_all(puller).await);
    let said = log.take();
    let line = format!(
        "ERROR Block [31] of {liar} is not that of {one}, and is not signed as the channel demands: it does not count channel={CHANNEL}"
    );
    assert!(said.contains(&line), "{said:#?}");
}

/// It may have pruned what one that catches up has come to.
#[tokio::test]
async fn who_cannot_be_compared_is_no_reason_for_alarm() {
    let tasks = Tasks::new("");
    let log = Ear::open(|of| of.target() == LOG);
    let pruned = Behaviour {
        first: 20,
        ..honest()
    };
    let late = Behaviour {
        blocks: chain()[..10].to_vec(),
        ..Behaviour::default()
    };
    let (pruned, _) = serve(1, pruned, &tasks).await;
    let (late, _) = serve(2, late, &tasks).await;
    let mut puller = puller(&tasks, &[&pruned, &late]);
    puller.tried = BTreeSet::from([pruned]);
    puller.pull(0).await.unwrap();
    let said = log.take();
    let alarm = said.iter().find(|line| line.starts_with("ERROR"));
    assert_eq!(alarm, None, "{said:#?}");
}

#[tokio::test]
async fn orderers_take_turns() {
    let tasks = Tasks::new("");
    let (first, one) = serve(1, honest(), &tasks).await;
    let (second, two) = serve(2, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first, &second]);
    let (clock, time) = Clock::manual(0);
    puller.clock = clock;
    puller.options.buffer_bytes = 1;
    puller.pull(0).await.unwrap();
    time.advance(TURN);
    puller.pull(1).await.unwrap();
    puller.pull(2).await.unwrap();
    assert_eq!(one.streams.load(Ordering::Relaxed), 1);
    assert_eq!(two.streams.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn who_was_read_from_is_asked_while_no_new_source_is_there() {
    let tasks = Tasks::new("");
    let (first, _) = serve(1, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first]);
    puller.options.buffer_bytes = 1;
    puller.pull(0).await.unwrap();
    puller.update_sources(sources(&["127.0.0.1:1"]));
    puller.pull(1).await.unwrap();

    let (second, asked) = serve(2, honest(), &tasks).await;
    puller.update_sources(sources(&[&second]));
    puller.pull(2).await.unwrap();
    assert_eq!(asked.streams.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn new_sources_count_from_then_on() {
    let tasks = Tasks::new("test");
    let (first, one) = serve(1, honest(), &tasks).await;
    let (second, two) = serve(2, honest(), &tasks).await;
    let mut puller = puller(&tasks, &[&first]);
    puller.options.buffer_bytes = 1;
    let genesis = puller.pull(0).await.unwrap();
    // Whoever could not store it may have it again.
    assert_eq!(puller.pull(0).await.unwrap(), genesis);
    puller.update_sources(sources(&[&second]));
    puller.pull(1).await.unwrap();
    puller.update_sources(sources(&[&second]));
    puller.pull(2).await.unwrap();
    assert_eq!(one.streams.load(Ordering::Relaxed), 1);
    assert_eq!(two.streams.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn who_follows_and_gets_no_blocks_says_so() {
    let tasks = Tasks::new("test");
    let genesis = StoredBlock::decode(chain().swap_remove(0)).unwrap();
    // Nobody is where its orderers are said to be.
    let config = ChannelConfig::from_block(&genesis.block()).unwrap();
    let mut config = config.proto().clone();
    let channel = config.channel_group.as_mut().unwrap();
    let orderers = channel.groups.get_mut("Orderer").unwrap();
    let organisation = orderers.groups.get_mut("OrdererOrg").unwrap();
    let nowhere = OrdererAddresses {
        addresses: vec!["127.0.0.1:1".to_owned()],
    };
    organisation.values.get_mut("Endpoints").unwrap().value = nowhere.encode_to_vec();

    let folder = tempfile::tempdir().unwrap();
    let ledgers = Ledgers::open(folder.path()).unwrap();
    let metrics = OrdererMetrics::new(&Metrics::new(), false);
    let (clock, time) = Clock::manual(0);
    let start = FollowerStart {
        name: CHANNEL.to_owned(),
        store: ledgers.get_or_create(CHANNEL).unwrap(),
        ledgers,
        config: Arc::new(ChannelConfig::new(CHANNEL, config).unwrap()),
        chain_config: None,
        target: Target::Block(genesis),
        puller: PullerContext {
            clock,
            ..context(&tasks)
        },
        metrics: metrics.replication.clone(),
        is_member: Arc::new(|_| false),
        stays: true,
        creation: None,
        removed: Box::new(|| ()),
        ended: Box::new(|| ()),
    };
    let follower = follower::start(start, &tasks);
    let told = async {
        loop {
            if let Some(progress) = follower.state().progress {
                return progress;
            }
            time.advance(progress::SILENCE);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let told = timeout(PATIENCE, told).await.unwrap();
    assert_eq!((told.height, told.target, told.seconds_left), (0, 1, None));
    let shown = format!("quorate_replication_seconds_left{{channel=\"{CHANNEL}\"}} -1\n");
    assert!(metrics.render().contains(&shown), "{}", metrics.render());
}
