//! A deterministic, single-threaded simulation of a cluster, with a seeded network, disks and
//! clock.
//!
//! Each node is a [`Channel`] with its chain and WAL. Like the real channel task, the simulation
//! performs actions in order and delivers their results later. A crash can lose messages in flight,
//! queued submissions, unsynced blocks and unconfirmed WAL writes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_consensus::simulation::{Fault, SimDisk};
use quorate_consensus::{Group, GroupId, Options, RaftId, Wal, WalOptions, WalWrite};
use quorate_fabric::config::{ChannelConfig, compute_update, sign_update};
use quorate_fabric::envelope::{self, RawEnvelope};
use quorate_fabric::msp::LocalMsp;
use quorate_fabric::proto::common::{
    Block, BlockData, BlockHeader, ChannelHeader, Config, ConfigEnvelope, ConfigUpdateEnvelope,
    HeaderType, Payload,
};
use quorate_fabric::proto::etcdraft::{self, BlockMetadata, ConfigMetadata};
use quorate_fabric::proto::orderer::ConsensusType;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer::channel::checks::{
    self, MessageKind, Rejection, UpdateContext, ValidationRules,
};
use quorate_orderer::channel::{
    Ack, Action, Channel, ChannelSetup, Divergence, Event, ForwardError, ForwardId, Halt, Now,
    Submission, SubmitError, Ticket, Transaction, View, applied_index,
};
use quorate_orderer::config::ChannelOptions;
use quorate_runtime::Entropy;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

use crate::fixtures::{NOW, client_msp, fixtures, orderer_msp, read};

const GROUP: GroupId = GroupId([7; 16]);

/// The maximum number of submissions passed to a channel at once.
const BATCH: usize = 8;

/// The percentage of messages that reach the state machine unverified.
const UNVERIFIED: u64 = 20;

/// The outcome of a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Outcome {
    Pending,
    Acknowledged,
    Rejected(String),
}

/// A message that a test has submitted.
pub(crate) struct Sent {
    pub(crate) envelope: Bytes,
    /// The index in [`Simulation::outcomes`].
    pub(crate) outcome: usize,
    pub(crate) ack: Ack,
}

pub(crate) struct Node {
    pub(crate) core: Channel,
    pub(crate) chain: Vec<StoredBlock>,
    pub(crate) synced: usize,
    pub(crate) view: Option<View>,
    pub(crate) halted: Option<Halt>,
    pub(crate) snapshots: u64,
    /// The number of times the node requested missing blocks.
    pub(crate) catch_up_requests: u64,
    /// The number of messages the node forwarded to the leader.
    pub(crate) forwards: u64,
    /// The number of consensus messages that the node sent.
    pub(crate) sends: u64,
    /// The number of times the node requested a leader watch. Probes from earlier requests are
    /// dropped.
    watch_requests: u64,
    log: Wal,
    disk: Arc<SimDisk>,
    /// Writes that the WAL thread has not started yet.
    unwritten: VecDeque<(Option<u64>, WalWrite)>,
    waiting: VecDeque<(Ticket, Submission)>,
    /// Identifies this run of the node. Deliveries addressed to an earlier run are dropped.
    incarnation: u64,
}

impl Node {
    /// Cancels any scheduled disk failure.
    pub(crate) fn repair_disk(&self) {
        self.disk.fail_after(u64::MAX, Fault::Stop);
    }
}

enum Delivery {
    Message {
        from: u64,
        payload: Bytes,
        metadata: Bytes,
    },
    /// The WAL thread performs the next write.
    Write,
    Submit(Submission),
    Forwarded(ForwardId, Result<(), ForwardError>),
    /// Fetches blocks `first..=last`. The third field is the number of the catch-up request.
    Pull(u64, u64, u64),
    /// Probes the leader's connection. The fields are the leader's id, the probe interval and the
    /// number of the watch request.
    Probe(u64, Duration, u64),
}

pub(crate) struct Simulation {
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) down: BTreeMap<u64, (Vec<StoredBlock>, Arc<SimDisk>)>,
    pub(crate) now: Duration,
    pub(crate) rng: Xoshiro256PlusPlus,
    /// The percentage of consensus messages that are lost.
    pub(crate) loss: u64,
    /// The percentage of consensus messages that are duplicated.
    pub(crate) duplicates: u64,
    /// The maximum message delay, in milliseconds.
    pub(crate) delay: u64,
    /// The maximum time to fetch one batch of blocks, in milliseconds.
    pub(crate) pull_delay: u64,
    /// The percentage of probes that wrongly report a running leader as dead.
    pub(crate) false_alarm_percent: u64,
    /// Whether probes miss a crashed leader, as when its process is suspended or its host loses power.
    pub(crate) hides_crashes: bool,
    /// The percentage of forwarded messages that reach a leader that can neither verify them nor
    /// check their term.
    pub(crate) basic_leader_percent: u64,
    /// The options of nodes that start from now on.
    pub(crate) channel_options: ChannelOptions,
    /// Pairs of nodes that are partitioned from each other.
    pub(crate) cut: BTreeSet<(u64, u64)>,
    pub(crate) outcomes: Vec<Outcome>,
    tickets: BTreeMap<(u64, Ticket), usize>,
    next_ticket: u64,
    next_incarnation: u64,
    seed: u64,
    due: BTreeMap<(Duration, u64), (u64, u64, Delivery)>,
    next_due: u64,
    /// The header, consenter metadata and last config index of every block that any node has
    /// appended. All nodes must append the same values at each height.
    decided_blocks: Vec<Decided>,
}

type Decided = (BlockHeader, Option<BlockMetadata>, BlockNumber);

/// Loaded once for all seeds, because parsing keys and certificates takes longer than a simulated
/// election.
static SIGNERS: LazyLock<BTreeMap<u64, Arc<LocalMsp>>> =
    LazyLock::new(|| (1..=4).map(|id| (id, Arc::new(orderer_msp(id - 1)))).collect());
static CLIENT: LazyLock<LocalMsp> = LazyLock::new(client_msp);
/// Caches parsed genesis configurations across seeds, keyed by block hash.
static GENESIS_CONFIGS: Mutex<BTreeMap<[u8; 32], Arc<ChannelConfig>>> = Mutex::new(BTreeMap::new());

/// Returns the genesis block of the `fixture` channel with the given `SnapshotIntervalSize`.
pub(crate) fn genesis_with_snapshots_every(bytes: u32) -> StoredBlock {
    genesis_with(|options| options.snapshot_interval_size = bytes)
}

/// Returns the genesis block of the `fixture` channel with modified Raft options.
pub(crate) fn genesis_with(change: impl FnOnce(&mut etcdraft::Options)) -> StoredBlock {
    let mut block = Block::decode(read("genesis/fixture.block")).unwrap();
    let recorded = RawEnvelope::decode(block.data.as_ref().unwrap().data[0].clone()).unwrap();
    let mut payload = Payload::decode(recorded.payload().clone()).unwrap();
    let mut envelope = ConfigEnvelope::decode(&payload.data[..]).unwrap();
    set_options(envelope.config.as_mut().unwrap(), change);
    payload.data = envelope.encode_to_vec();
    let changed = RawEnvelope::new(&payload.encode_to_vec(), recorded.signature());
    let data = BlockData { data: vec![changed.encoded().clone()] };
    block.header.as_mut().unwrap().data_hash = block::data_hash(&data).to_vec().into();
    block.data = Some(data);
    StoredBlock::new(&block).unwrap()
}

fn set_options(config: &mut Config, change: impl FnOnce(&mut etcdraft::Options)) {
    let root = config.channel_group.as_mut().unwrap();
    let orderer = root.groups.get_mut("Orderer").unwrap();
    let value = orderer.values.get_mut("ConsensusType").unwrap();
    let mut consensus = ConsensusType::decode(&value.value[..]).unwrap();
    let mut metadata = ConfigMetadata::decode(&consensus.metadata[..]).unwrap();
    change(metadata.options.as_mut().unwrap());
    consensus.metadata = metadata.encode_to_vec();
    value.value = consensus.encode_to_vec();
}

/// Returns an update, signed by the orderer admin, that changes the Raft options of the genesis
/// configuration.
pub(crate) fn options_update(
    genesis: &StoredBlock,
    change: impl FnOnce(&mut etcdraft::Options),
) -> RawEnvelope {
    let dir = "crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp";
    let admin = LocalMsp::load(&fixtures().join(dir), "OrdererOrgMSP").unwrap();
    let current = ChannelConfig::from_block(&genesis.block()).unwrap();
    let mut desired = current.proto().clone();
    set_options(&mut desired, change);
    let config_update =
        compute_update(current.channel_id(), current.proto(), &desired).unwrap().encode_to_vec();
    let signatures = vec![sign_update(&config_update, b"nonce", &admin).unwrap()];
    let header = ChannelHeader {
        r#type: HeaderType::ConfigUpdate as i32,
        channel_id: current.channel_id().to_owned(),
        ..ChannelHeader::default()
    };
    let data = ConfigUpdateEnvelope { config_update, signatures };
    envelope::sign(&header, data.encode_to_vec(), b"nonce", &admin).unwrap()
}

pub(crate) fn raft_options(id: u64, config: &ChannelConfig) -> Options {
    let options = quorate_fabric::config::raft_config::options(config.raft_metadata()).unwrap();
    Options {
        id: RaftId(id),
        name: config.channel_id().to_owned(),
        election_tick: options.election_tick as usize,
        heartbeat_tick: options.heartbeat_tick as usize,
        max_inflight: options.max_inflight_blocks as usize,
        max_size_per_message: 1 << 20,
    }
}

impl Simulation {
    /// Creates a cluster for the `fixture` channel with three consenters, Raft ids 1 to 3.
    pub(crate) fn new(seed: u64) -> Self {
        let genesis = StoredBlock::decode(read("genesis/fixture.block")).unwrap();
        Self::with_genesis(seed, genesis)
    }

    pub(crate) fn with_genesis(seed: u64, genesis: StoredBlock) -> Self {
        let mut world = Self {
            nodes: BTreeMap::new(),
            down: BTreeMap::new(),
            now: Duration::from_secs(1),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            loss: 0,
            duplicates: 0,
            delay: 3,
            pull_delay: 3,
            false_alarm_percent: 0,
            hides_crashes: false,
            basic_leader_percent: 30,
            channel_options: ChannelOptions::default(),
            cut: BTreeSet::new(),
            outcomes: Vec::new(),
            tickets: BTreeMap::new(),
            next_ticket: 0,
            next_incarnation: 0,
            seed,
            due: BTreeMap::new(),
            next_due: 0,
            decided_blocks: Vec::new(),
        };
        let founders = config_of(std::slice::from_ref(&genesis)).0;
        let founders = 1..=founders.raft_metadata().consenters.len() as u64;
        let members = Vec::from_iter(founders.clone().map(RaftId));
        for id in founders {
            let disk = Arc::new(SimDisk::new(seed ^ id));
            let (log, _) = Wal::open_inline(disk.clone(), WalOptions::default()).unwrap();
            let chain = vec![genesis.clone()];
            let options = raft_options(id, &config_of(&chain).0);
            let group = Group::create_or_rejoin(GROUP, options, &members, Arc::new(log.clone()));
            world.add(id, chain, group.unwrap(), true, log, disk);
        }
        world
    }

    fn add(
        &mut self,
        id: u64,
        chain: Vec<StoredBlock>,
        group: Group,
        bootstrapped: bool,
        log: Wal,
        disk: Arc<SimDisk>,
    ) {
        self.next_incarnation += 1;
        let (config, last_config) = config_of(&chain);
        let setup = ChannelSetup {
            raft_id: RaftId(id),
            config,
            newest: Arc::new(chain.last().unwrap().clone()),
            last_config: BlockNumber(last_config),
            bytes_since_snapshot: 0,
            snapshot_block: BlockNumber::ZERO,
            group: group.with_seed(self.seed ^ (self.next_incarnation << 8) ^ id),
            is_new_group: bootstrapped,
            signer: SIGNERS[&id].clone(),
            entropy: Entropy::seeded(self.seed ^ self.next_incarnation),
            rules: ValidationRules::default(),
            options: self.channel_options,
            channels: BTreeSet::new(),
        };
        let core = Channel::new(setup, self.time()).unwrap();
        let node = Node {
            core,
            synced: chain.len(),
            chain,
            view: None,
            halted: None,
            snapshots: 0,
            catch_up_requests: 0,
            forwards: 0,
            sends: 0,
            watch_requests: 0,
            log,
            disk,
            unwritten: VecDeque::new(),
            waiting: VecDeque::new(),
            incarnation: self.next_incarnation,
        };
        self.nodes.insert(id, node);
        self.perform(id);
    }

    fn time(&self) -> Now {
        Now { monotonic: self.now, wall: NOW }
    }

    /// Crashes a node as if it had lost power.
    pub(crate) fn crash(&mut self, id: u64) {
        let mut node = self.nodes.remove(&id).unwrap();
        // Any prefix of the pending WAL writes may have reached the disk.
        while let Some((_, write)) = node.unwritten.pop_front() {
            if self.rng.random_bool(0.4) {
                break;
            }
            if self.rng.random_bool(0.4) {
                node.disk.fail_after(self.rng.random_range(0..3), Fault::Stop);
            }
            node.log.append(GROUP, write, Box::new(|_| ()));
        }
        node.disk.crash();
        let unsynced = (node.chain.len() - node.synced) as u64;
        let lost = self.rng.random_range(0..=unsynced) as usize;
        let keep = node.chain.len() - lost;
        node.chain.truncate(keep);
        self.down.insert(id, (node.chain, node.disk));
    }

    /// Starts a graceful shutdown of a node.
    pub(crate) fn resign(&mut self, id: u64) {
        let now = self.time();
        let core = &mut self.nodes.get_mut(&id).unwrap().core;
        core.handle(now, Event::PrepareShutdown);
        self.drive(id);
    }

    /// Submits an update to a node and starts a graceful shutdown before the node proposes it.
    pub(crate) fn resign_with(&mut self, id: u64, update: &RawEnvelope) {
        let submission = self.validate_update(id, update).unwrap();
        self.next_ticket += 1;
        let event = Event::Submit(vec![(Ticket(self.next_ticket), submission)]);
        let now = self.time();
        self.nodes.get_mut(&id).unwrap().core.handle(now, event);
        self.resign(id);
    }

    /// Makes a node take a snapshot, as if its WAL had grown too large.
    pub(crate) fn snapshot(&mut self, id: u64) {
        let now = self.time();
        let node = self.nodes.get_mut(&id).unwrap();
        let newest = Arc::new(node.chain.last().unwrap().clone());
        node.core.handle(now, Event::WalTooLarge(newest));
        self.drive(id);
    }

    /// Starts a node that has crashed.
    pub(crate) fn restart(&mut self, id: u64) {
        let (chain, disk) = self.down.remove(&id).unwrap();
        let (log, recovered) = Wal::open_inline(disk.clone(), WalOptions::default()).unwrap();
        let options = raft_options(id, &config_of(&chain).0);
        let entries = Arc::new(log.clone());
        let applied = applied_index(chain.last().unwrap()).unwrap();
        let found = recovered.into_iter().find(|found| found.group() == GROUP);
        let group = match found {
            Some(found) => Group::recover(found, options, applied, entries).unwrap(),
            // The node crashed before its first WAL write.
            None if id > 3 => Group::join(GROUP, options, entries).unwrap(),
            None => {
                Group::create_or_rejoin(GROUP, options, &[1, 2, 3].map(RaftId), entries).unwrap()
            }
        };
        self.add(id, chain, group, false, log, disk);
    }

    /// Starts a new consenter with the chain of `from`.
    pub(crate) fn join(&mut self, id: u64, from: u64) {
        let chain = self.nodes[&from].chain.clone();
        let disk = Arc::new(SimDisk::new(self.seed ^ id));
        let (log, _) = Wal::open_inline(disk.clone(), WalOptions::default()).unwrap();
        let options = raft_options(id, &config_of(&chain).0);
        let group = Group::join(GROUP, options, Arc::new(log.clone())).unwrap();
        self.add(id, chain, group, false, log, disk);
    }

    /// Returns a signed message that contains `data`.
    pub(crate) fn envelope(&mut self, data: &[u8]) -> RawEnvelope {
        let header = ChannelHeader {
            r#type: HeaderType::EndorserTransaction as i32,
            channel_id: "fixture".to_owned(),
            ..ChannelHeader::default()
        };
        let nonce = self.rng.random::<u64>().to_be_bytes();
        envelope::sign(&header, data.to_vec(), &nonce, &*CLIENT).unwrap()
    }

    /// Signs `data` and submits it to a node.
    pub(crate) fn send(&mut self, node: u64, data: &[u8], ack: Ack) -> Sent {
        let envelope = self.envelope(data);
        Sent {
            envelope: envelope.encoded().clone(),
            outcome: self.submit(node, envelope, ack),
            ack,
        }
    }

    /// Sends `data` to a node and waits up to `timeout` seconds until it is committed.
    pub(crate) fn commit(&mut self, node: u64, data: &str, timeout: u64) {
        let sent = self.send(node, data.as_bytes(), Ack::Committed);
        self.run_until_acknowledged(data, timeout, sent.outcome);
    }

    /// Submits a message to a node, randomly marked as verified or unverified, and returns its
    /// index in `outcomes`.
    pub(crate) fn submit(&mut self, node: u64, envelope: RawEnvelope, ack: Ack) -> usize {
        let verified = self.rng.random_range(0..100) >= UNVERIFIED;
        let validated_at = verified.then(|| self.view(node).config.sequence());
        self.submit_validated_at(node, envelope, validated_at, ack)
    }

    /// Submits a message that was verified at the given configuration sequence, or not at all.
    pub(crate) fn submit_validated_at(
        &mut self,
        node: u64,
        envelope: RawEnvelope,
        validated_at: Option<u64>,
        ack: Ack,
    ) -> usize {
        let submission = Submission {
            envelope,
            kind: MessageKind::Normal,
            validated_at,
            term: None,
            ack,
            is_acknowledged: false,
        };
        self.enqueue(node, submission)
    }

    /// Signs `data` and passes it to a node as a Fabric follower would, which has acknowledged it.
    pub(crate) fn forward_from_fabric(&mut self, node: u64, data: &[u8]) -> Sent {
        let envelope = self.envelope(data);
        let ack = Ack::Enqueued;
        let submission = Submission {
            envelope: envelope.clone(),
            kind: MessageKind::Normal,
            validated_at: Some(self.view(node).config.sequence()),
            term: None,
            ack,
            is_acknowledged: true,
        };
        Sent { envelope: envelope.encoded().clone(), outcome: self.enqueue(node, submission), ack }
    }

    pub(crate) fn view(&self, node: u64) -> &View {
        self.nodes[&node].view.as_ref().unwrap()
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap()
    }

    /// Validates a configuration update on a node and submits it there.
    pub(crate) fn update(&mut self, node: u64, update: &RawEnvelope) -> Result<usize, Rejection> {
        let submission = self.validate_update(node, update)?;
        Ok(self.enqueue(node, submission))
    }

    /// Like [`Self::update`], but pads the resulting configuration transaction with a signature of
    /// `bytes` bytes.
    pub(crate) fn padded_update(&mut self, node: u64, update: &RawEnvelope, bytes: usize) -> usize {
        let mut submission = self.validate_update(node, update).unwrap();
        submission.envelope = RawEnvelope::new(submission.envelope.payload(), &vec![0; bytes]);
        self.enqueue(node, submission)
    }

    fn validate_update(
        &mut self,
        node: u64,
        update: &RawEnvelope,
    ) -> Result<Submission, Rejection> {
        let view = self.view(node).clone();
        let entropy = Entropy::seeded(self.rng.random());
        let context = UpdateContext {
            config: &view.config,
            consenters: &view.consenters,
            active: &view.active,
            signer: SIGNERS[&node].as_ref(),
            entropy: &entropy,
        };
        let envelope = checks::validate_update(&context, update, &ValidationRules::default(), NOW)?;
        Ok(Submission {
            envelope,
            kind: MessageKind::Config,
            validated_at: Some(view.config.sequence()),
            term: None,
            ack: Ack::Enqueued,
            is_acknowledged: false,
        })
    }

    fn enqueue(&mut self, node: u64, submission: Submission) -> usize {
        self.outcomes.push(Outcome::Pending);
        let outcome = self.outcomes.len() - 1;
        self.next_ticket += 1;
        let ticket = Ticket(self.next_ticket);
        self.tickets.insert((node, ticket), outcome);
        self.node_mut(node).waiting.push_back((ticket, submission));
        self.drive(node);
        outcome
    }

    /// Returns the leader, if exactly one running node considers itself the leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        let mut leaders = self.nodes.iter().filter(|(id, node)| {
            node.halted.is_none()
                && node.core.gauges().is_leader
                && node.core.leader() == RaftId(**id)
        });
        let leader = *leaders.next()?.0;
        leaders.next().is_none().then_some(leader)
    }

    pub(crate) fn is_cut(&self, a: u64, b: u64) -> bool {
        self.cut.contains(&(a.min(b), a.max(b)))
    }

    pub(crate) fn cut_off(&mut self, node: u64) {
        for other in 1..=4 {
            self.cut.insert((node.min(other), node.max(other)));
        }
    }

    fn schedule(&mut self, to: u64, delivery: Delivery) {
        let Some(node) = self.nodes.get(&to) else {
            return;
        };
        let incarnation = node.incarnation;
        let longest = match delivery {
            Delivery::Pull(..) => self.pull_delay,
            _ => self.delay,
        };
        let delay = Duration::from_micros(500 + self.rng.random_range(0..longest * 1000));
        self.next_due += 1;
        let key = (self.now + delay, self.next_due);
        self.due.insert(key, (to, incarnation, delivery));
    }

    fn schedule_probe(&mut self, to: u64, leader: u64, timeout: Duration) {
        let node = &self.nodes[&to];
        let probe = Delivery::Probe(leader, timeout, node.watch_requests);
        self.next_due += 1;
        let key = (self.now + timeout, self.next_due);
        self.due.insert(key, (to, node.incarnation, probe));
    }

    /// Advances the clock to the next event and processes it.
    pub(crate) fn step(&mut self) {
        let delivery = self.due.keys().next().map(|(at, _)| *at);
        let deadline = self
            .nodes
            .values()
            .filter(|node| node.halted.is_none())
            .map(|node| node.core.deadline())
            .min();
        let Some(next) = delivery.into_iter().chain(deadline).min() else {
            // No node is running.
            self.now += Duration::from_millis(10);
            return;
        };
        self.now = self.now.max(next);
        if delivery == Some(next) {
            let (_, (to, incarnation, delivery)) = self.due.pop_first().unwrap();
            let node = self.nodes.get(&to);
            if node.is_some_and(|node| node.incarnation == incarnation) {
                self.deliver(to, delivery);
                self.drive(to);
            }
            return;
        }
        let ids: Vec<u64> = self.nodes.keys().copied().collect();
        for id in ids {
            let now = self.time();
            let node = self.nodes.get_mut(&id).unwrap();
            if node.halted.is_none() && node.core.deadline() <= now.monotonic {
                node.core.handle_time(now);
                self.drive(id);
            }
        }
    }

    fn deliver(&mut self, to: u64, delivery: Delivery) {
        let now = self.time();
        let event = match delivery {
            Delivery::Message { from, payload, metadata } => {
                if self.is_cut(from, to) {
                    return;
                }
                Event::Message { from: RaftId(from), payload, metadata }
            }
            Delivery::Write => {
                let node = self.nodes.get_mut(&to).unwrap();
                let Some((number, write)) = node.unwritten.pop_front() else {
                    return;
                };
                let durable = Arc::new(Mutex::new(false));
                let result_slot = durable.clone();
                node.log.append(
                    GROUP,
                    write,
                    Box::new(move |result| *result_slot.lock().unwrap() = result.is_ok()),
                );
                if !*durable.lock().unwrap() {
                    // A disk failure terminates the process.
                    self.crash(to);
                    return;
                }
                match number {
                    Some(number) => Event::Written(number),
                    None => return,
                }
            }
            Delivery::Submit(submission) => {
                self.next_ticket += 1;
                let ticket = Ticket(self.next_ticket);
                self.node_mut(to).waiting.push_back((ticket, submission));
                return;
            }
            Delivery::Forwarded(id, result) => Event::Forwarded(id, result),
            Delivery::Probe(.., watch_requests)
                if watch_requests < self.nodes[&to].watch_requests =>
            {
                return;
            }
            Delivery::Probe(leader, timeout, _) => {
                // A partition only sometimes breaks the connection visibly.
                let apart = self.is_cut(to, leader) && self.rng.random_bool(0.3);
                if (self.nodes.contains_key(&leader) || self.hides_crashes)
                    && !apart
                    && self.rng.random_range(0..100) >= self.false_alarm_percent
                {
                    self.schedule_probe(to, leader, timeout);
                    return;
                }
                Event::PeerUnreachable(RaftId(leader))
            }
            // A newer request has superseded this one.
            Delivery::Pull(.., catch_up_requests)
                if catch_up_requests < self.nodes[&to].catch_up_requests =>
            {
                return;
            }
            Delivery::Pull(first, last, catch_up_requests) => {
                let source = self.nodes.iter().find(|(id, node)| {
                    **id != to && !self.is_cut(**id, to) && node.chain.len() as u64 > first
                });
                let Some((_, source)) = source else {
                    self.schedule(to, Delivery::Pull(first, last, catch_up_requests));
                    return;
                };
                let count = (last - first + 1).min(3) as usize;
                let missing = &source.chain[first as usize..];
                let blocks: Vec<StoredBlock> = missing.iter().take(count).cloned().collect();
                let next = first + blocks.len() as u64;
                if next <= last {
                    self.schedule(to, Delivery::Pull(next, last, catch_up_requests));
                }
                Event::BlocksFetched(blocks)
            }
        };
        self.node_mut(to).core.handle(now, event);
    }

    /// Performs a node's pending actions and passes it the queued submissions.
    fn drive(&mut self, id: u64) {
        loop {
            self.perform(id);
            let now = self.time();
            let Some(node) = self.nodes.get_mut(&id) else {
                return;
            };
            // No test restores a majority that then follows an intact leader.
            assert_ne!(node.core.divergence(), Some(Divergence::ContradictedByFollowers));
            if node.waiting.is_empty() || !node.core.accepts_submissions() {
                return;
            }
            let count = node.waiting.len().min(BATCH);
            let batch: Vec<_> = node.waiting.drain(..count).collect();
            if node.halted.is_some() {
                for (ticket, _) in batch {
                    let error = SubmitError::Unavailable("stopped".to_owned());
                    self.settle(id, ticket, Err(error));
                }
                continue;
            }
            node.core.handle(now, Event::Submit(batch));
        }
    }

    /// Asserts that a block equals the one that other nodes appended at this height, ignoring
    /// signatures.
    fn compare(&mut self, id: u64, stored: &StoredBlock) {
        let block = stored.block();
        let decided = (
            stored.header().clone(),
            block::consenter_metadata(&block).unwrap(),
            block::last_config(&block).unwrap(),
        );
        let number = stored.number();
        let seed = self.seed;
        // The genesis block is not decided by consensus, so it is not recorded.
        let index = number.0 as usize - 1;
        if let Some(earlier) = self.decided_blocks.get(index) {
            assert_eq!(*earlier, decided, "seed {seed}: node {id}, block {number}");
        } else {
            let recorded = self.decided_blocks.len();
            assert_eq!(recorded, index, "seed {seed}: gap in the chain");
            self.decided_blocks.push(decided);
        }
    }

    fn settle(&mut self, node: u64, ticket: Ticket, result: Result<(), SubmitError>) {
        // Submissions forwarded by other orderers have no entry in `outcomes`.
        if let Some(outcome) = self.tickets.remove(&(node, ticket)) {
            self.outcomes[outcome] = match result {
                Ok(()) => Outcome::Acknowledged,
                Err(error) => Outcome::Rejected(error.to_string()),
            };
        }
    }

    fn perform(&mut self, id: u64) {
        let now = self.time();
        let Some(node) = self.nodes.get_mut(&id) else {
            // The node has just crashed on a disk failure.
            return;
        };
        let actions = node.core.actions();
        for action in actions {
            let node = self.nodes.get_mut(&id).unwrap();
            match action {
                Action::Append(block) => {
                    let height = BlockNumber(node.chain.len() as u64);
                    assert_eq!(block.number(), height, "node {id}");
                    if block.last_config() == Some(block.number()) {
                        // The new configuration must be published before its block, so that a
                        // client whose access it revokes cannot read the block.
                        let message = block::single_message(&block.block()).unwrap();
                        let envelope = ConfigEnvelope::decode(message.data).unwrap();
                        let shown = node.view.as_ref().unwrap().config.sequence();
                        assert_eq!(shown, envelope.config.unwrap().sequence, "node {id}");
                    }
                    node.chain.push(block.clone());
                    self.compare(id, &block);
                }
                Action::Compare { number, hash } => {
                    let stored = *node.chain[number.0 as usize].header_hash();
                    if stored != hash {
                        let forked = Event::Forked { number, stored, committed: hash };
                        node.core.handle(now, forked);
                    }
                }
                Action::SyncBlocks => node.synced = node.chain.len(),
                Action::Persist { number, write } => {
                    node.unwritten.push_back((number, write));
                    self.schedule(id, Delivery::Write);
                }
                Action::SaveSnapshot(_) => node.snapshots += 1,
                Action::Send { to: RaftId(to), payload, metadata } => {
                    node.sends += 1;
                    let payload = Bytes::from(payload.concat());
                    if self.is_cut(id, to) || self.rng.random_range(0..100) < self.loss {
                        continue;
                    }
                    let copies = 1 + usize::from(self.rng.random_range(0..100) < self.duplicates);
                    for _ in 0..copies {
                        let message = Delivery::Message {
                            from: id,
                            payload: payload.clone(),
                            metadata: metadata.clone(),
                        };
                        self.schedule(to, message);
                    }
                }
                Action::Forward { id: forward, to: RaftId(to), transaction } => {
                    node.forwards += 1;
                    let Transaction { validated_at, term, envelope } = transaction;
                    let demanding = validated_at.is_none() || term.is_some();
                    let result = if self.is_cut(id, to) || !self.nodes.contains_key(&to) {
                        Err(ForwardError::Failed("no connection".to_owned()))
                    } else if demanding && self.rng.random_range(0..100) < self.basic_leader_percent
                    {
                        Err(ForwardError::Unsupported)
                    } else {
                        let envelope = RawEnvelope::decode(envelope).unwrap();
                        let header = checks::channel_header(&envelope).unwrap();
                        let kind = if header.has_type(HeaderType::Config) {
                            MessageKind::Config
                        } else {
                            MessageKind::Normal
                        };
                        let submission = Submission {
                            envelope,
                            kind,
                            validated_at,
                            term,
                            ack: Ack::Enqueued,
                            is_acknowledged: false,
                        };
                        self.schedule(to, Delivery::Submit(submission));
                        Ok(())
                    };
                    self.schedule(id, Delivery::Forwarded(forward, result));
                }
                Action::Reply(ticket, result) => self.settle(id, ticket, result),
                Action::PublishView(view) => node.view = Some(view),
                Action::FetchBlocks { first, last } => {
                    node.catch_up_requests += 1;
                    let catch_up_requests = node.catch_up_requests;
                    self.schedule(id, Delivery::Pull(first.0, last.0, catch_up_requests));
                }
                Action::Halt(halt) => node.halted = Some(halt),
                Action::WatchPeer { peer, timeout } => {
                    node.watch_requests += 1;
                    if let Some(peer) = peer {
                        self.schedule_probe(id, peer.0, timeout.max(Duration::from_millis(1)));
                    }
                }
                Action::PublishLeader(_)
                | Action::SetMembers(_)
                | Action::SuspectEviction(_)
                | Action::CreateChannel(_) => {}
            }
        }
    }

    /// Runs the simulation until `done` returns true. Panics after `timeout` seconds of simulated
    /// time.
    pub(crate) fn run_until(
        &mut self,
        description: &str,
        timeout: u64,
        done: impl Fn(&Simulation) -> bool,
    ) {
        let end = self.now + Duration::from_secs(timeout);
        while !done(self) {
            assert!(
                self.now < end,
                "seed {}: timed out after {timeout} s waiting for {description}: {}",
                self.seed,
                self.describe()
            );
            self.step();
        }
    }

    pub(crate) fn run_until_acknowledged(
        &mut self,
        description: &str,
        timeout: u64,
        outcome: usize,
    ) {
        self.run_until(description, timeout, |world| world.is_acknowledged(outcome));
    }

    pub(crate) fn is_acknowledged(&self, outcome: usize) -> bool {
        self.outcomes[outcome] == Outcome::Acknowledged
    }

    /// Runs the simulation for `millis` milliseconds.
    pub(crate) fn advance(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while self.now < end {
            self.step();
        }
    }

    pub(crate) fn describe(&self) -> String {
        self.nodes
            .iter()
            .map(|(id, node)| {
                format!(
                    "node {id}: height {}, {} catch-up requests, leader {}, {:?}, waiting \
                     {}, {:?}",
                    node.chain.len(),
                    node.catch_up_requests,
                    node.core.leader(),
                    node.halted,
                    node.waiting.len(),
                    node.core.gauges(),
                )
            })
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Asserts that every node's chain is a prefix of the decided chain.
    pub(crate) fn check_chains(&self) {
        for (id, node) in &self.nodes {
            let decided = &self.decided_blocks;
            assert!(node.chain.len() <= decided.len() + 1, "node {id}");
            for (block, (header, ..)) in node.chain[1..].iter().zip(decided) {
                let number = block.number();
                assert_eq!(block.header(), header, "node {id}, block {number}");
            }
        }
    }

    /// Schedules a disk failure after a random number of operations. The failure crashes the node.
    pub(crate) fn break_disk(&mut self, id: u64) {
        let after = self.rng.random_range(0..20);
        let fault = [Fault::Broken, Fault::Full, Fault::Stop][self.rng.random_range(0..3)];
        if let Some(node) = self.nodes.get(&id) {
            node.disk.fail_after(after, fault);
        }
    }

    /// Counts the occurrences of each envelope in the longest chain.
    pub(crate) fn ordered(&self) -> BTreeMap<Bytes, usize> {
        let chains = self.nodes.values().map(|node| &node.chain);
        let longest = chains.max_by_key(|chain| chain.len()).unwrap();
        let mut counts = BTreeMap::new();
        for block in longest {
            for envelope in block.block().data.unwrap().data {
                *counts.entry(envelope).or_insert(0) += 1;
            }
        }
        counts
    }

    pub(crate) fn heights(&self) -> BTreeSet<usize> {
        self.nodes.values().map(|node| node.chain.len()).collect()
    }
}

/// Returns the configuration in effect at the end of a chain, and its block number.
fn config_of(chain: &[StoredBlock]) -> (Arc<ChannelConfig>, u64) {
    let newest = chain.last().unwrap().block();
    let number = block::last_config(&newest).unwrap();
    let stored = &chain[number.0 as usize];
    let read = || Arc::new(ChannelConfig::from_block(&stored.block()).unwrap());
    if number > BlockNumber::ZERO {
        return (read(), number.0);
    }
    let mut known = GENESIS_CONFIGS.lock().unwrap_or_else(PoisonError::into_inner);
    let config = known.entry(*stored.header_hash()).or_insert_with(read);
    (config.clone(), 0)
}
