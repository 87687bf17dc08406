//! A deterministic, single-threaded simulation of Raft groups on simulated disks and a simulated
//! network.
//!
//! Safety must hold during faults: message loss, delay, duplication and reordering, partitions,
//! crashes with torn writes, failed or lost disks, and paused processes. Once the faults stop, all
//! members must converge.
//!
//! A failure prints its seed. Replay it with `TEST_SEED=n ./scripts/test -p quorate-consensus
//! --run-ignored only simulation::replay_seed`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::eraftpb::{Message, MessageType};
use quorate_consensus::simulation::{Fault, SimDisk};
use quorate_consensus::{
    CommittedEntry, CommittedKind, Group, GroupError, GroupId, GroupState, LogIndex,
    MembershipChange, Options, RaftId, Term, Wal, WalError, WalOptions, WalWrite,
};
use quorate_testkit::tier;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt as _, SeedableRng as _};

/// The number of rounds with faults. Most members tick once per round.
const FAULT_ROUNDS: u64 = 120;
/// The number of fault-free rounds within which all members must converge.
const RECOVERY_ROUNDS: u64 = 400;
/// The number of groups on each node. They share the node's WAL.
const GROUPS: usize = 2;
/// The maximum number of nodes in a simulation.
const MAX_NODES: u64 = 7;
const ELECTION_TICK: usize = 5;

/// The rare events that every run must cover, however few seeds it has. Message faults occur in
/// every schedule.
const EVENTS: [&str; 10] = [
    "machine crash",
    "process crash",
    "cluster crash",
    "failed write",
    "lost log",
    "partition",
    "pause",
    "snapshot installed",
    "member added",
    "member removed",
];

/// The global history of one group, used to check safety.
#[derive(Default)]
struct GroupHistory {
    /// The leader of each term.
    leaders: BTreeMap<Term, u64>,
    /// The committed entry at each index.
    committed: BTreeMap<LogIndex, CommittedEntry>,
    /// The highest member id allocated so far.
    max_id: u64,
}

impl GroupHistory {
    /// Returns the members whose addition has been committed.
    fn added_members(&self) -> impl Iterator<Item = u64> {
        self.committed.values().filter_map(|entry| match entry.kind {
            CommittedKind::MembershipChange { change: MembershipChange::Add(id), .. } => Some(id.0),
            _ => None,
        })
    }
}

struct Replica {
    group: Group,
    /// The entries that the application has applied and stored.
    store: Vec<CommittedEntry>,
    /// The last index that the application has synced.
    synced: LogIndex,
}

/// A pending WAL write, and the messages to send once it is durable.
struct PendingWrite {
    group: usize,
    write: WalWrite,
    number: u64,
    after: Vec<Message>,
}

struct Node {
    id: u64,
    disk: SimDisk,
    log: Option<Wal>,
    replicas: Vec<Option<Replica>>,
    pending: VecDeque<PendingWrite>,
    /// Each group's application store and synced index, kept while the node is down.
    stores: Vec<(Vec<CommittedEntry>, LogIndex)>,
    /// Whether the node has ever lost its WAL.
    wiped: bool,
    /// The node is paused until this round: it neither receives messages nor ticks.
    paused_until: u64,
}

struct InFlightMessage {
    due: u64,
    group: usize,
    message: Message,
}

struct Simulation {
    seed: u64,
    rng: Xoshiro256PlusPlus,
    round: u64,
    faults_stopped: bool,
    /// Whether nodes can lose their WAL. If so, membership is fixed, because a change could leave
    /// too few intact members.
    wipes: bool,
    nodes: BTreeMap<u64, Node>,
    network: Vec<InFlightMessage>,
    /// The partitioned links, as directed `(from, to)` pairs.
    cut: BTreeSet<(u64, u64)>,
    history: Vec<GroupHistory>,
    initial_members: Vec<RaftId>,
    proposals: u64,
    trace: DefaultHasher,
    /// Which of [`EVENTS`] have occurred.
    events: BTreeSet<&'static str>,
}

fn group_id(group: usize) -> GroupId {
    GroupId(((group + 1) as u128).to_be_bytes())
}

fn options(id: u64) -> Options {
    Options {
        id: RaftId(id),
        name: "simulation".to_owned(),
        election_tick: ELECTION_TICK,
        heartbeat_tick: 1,
        max_inflight: 3,
        max_size_per_message: 256,
    }
}

fn last(store: &[CommittedEntry]) -> LogIndex {
    store.last().map_or(LogIndex::ZERO, |entry| entry.index)
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let size = [1, 3, 5][rng.random_range(0..3)];
        let initial_members: Vec<RaftId> = (1..=size).map(RaftId).collect();
        let mut simulation = Self {
            seed,
            rng,
            round: 0,
            faults_stopped: false,
            wipes: size > 1 && seed.is_multiple_of(3),
            nodes: BTreeMap::new(),
            network: Vec::new(),
            cut: BTreeSet::new(),
            history: (0..GROUPS)
                .map(|_| GroupHistory { max_id: size, ..GroupHistory::default() })
                .collect(),
            initial_members,
            proposals: 0,
            trace: DefaultHasher::new(),
            events: BTreeSet::new(),
        };
        for id in 1..=size {
            simulation.add(id);
        }
        simulation
    }

    fn add(&mut self, id: u64) {
        let node = Node {
            id,
            disk: SimDisk::new(self.seed ^ id << 32),
            log: None,
            replicas: (0..GROUPS).map(|_| None).collect(),
            pending: VecDeque::new(),
            stores: vec![(Vec::new(), LogIndex::ZERO); GROUPS],
            wiped: false,
            paused_until: 0,
        };
        self.nodes.insert(id, node);
        self.start(id);
    }

    /// Starts a stopped node from the contents of its disk.
    fn start(&mut self, id: u64) {
        let seed = self.seed;
        let history = &self.history;
        let initial_members = &self.initial_members;
        let node = self.nodes.get_mut(&id).unwrap();
        let wal_options = WalOptions { segment_bytes: 4000, ..WalOptions::default() };
        let (log, recovered) = match Wal::open_inline(Arc::new(node.disk.clone()), wal_options) {
            Ok(opened) => opened,
            // The disk failed while the WAL was being opened.
            Err(WalError::Io { .. }) => return,
            Err(error) => panic!("seed {seed}, node {id}: {error}"),
        };
        for found in &recovered {
            let again = log.recover(found.group()).unwrap();
            assert_eq!(again.as_ref(), Some(found), "seed {seed}, node {id}");
        }
        let mut recovered: BTreeMap<GroupId, _> =
            recovered.into_iter().map(|found| (found.group(), found)).collect();
        for group in 0..GROUPS {
            let (mut store, mut synced) = std::mem::take(&mut node.stores[group]);
            let entries = Arc::new(log.clone());
            let gid = group_id(group);
            let options = options(id);
            let created = match recovered.remove(&gid) {
                Some(found) => {
                    if let Some(snapshot) = found.snapshot() {
                        catch_up(&mut store, snapshot.index, &history[group], seed);
                        synced = synced.max(snapshot.index);
                    }
                    Group::recover(found, options, last(&store), entries)
                }
                None if node.wiped => Group::rejoin_after_wal_loss(gid, options, entries),
                None => {
                    assert!(store.is_empty(), "seed {seed}, node {id}: a group is gone");
                    if initial_members.contains(&RaftId(id)) {
                        Group::create(gid, options, initial_members, entries)
                    } else if history[group].added_members().any(|added| added == id) {
                        Group::join(gid, options, entries)
                    } else {
                        continue;
                    }
                }
            };
            let group_seed = seed ^ self.round << 20 ^ (group as u64) << 40;
            node.replicas[group] =
                Some(Replica { group: created.unwrap().with_seed(group_seed), store, synced });
        }
        node.log = Some(log);
    }

    /// Stops a node. If `machine` is true, unsynced data may be lost.
    fn stop(&mut self, id: u64, machine: bool) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.log = None;
        node.pending.clear();
        for group in 0..GROUPS {
            if let Some(mut replica) = node.replicas[group].take() {
                while machine && last(&replica.store) > replica.synced && self.rng.random_bool(0.5)
                {
                    replica.store.pop();
                }
                node.stores[group] = (replica.store, replica.synced);
            }
        }
        if machine {
            node.disk.crash();
            self.events.insert("machine crash");
        } else {
            node.disk.restart();
            self.events.insert("process crash");
        }
    }

    /// Erases a node's WAL and drops its in-flight messages, provided that a majority of nodes
    /// remains intact.
    fn wipe(&mut self, id: u64) {
        let is_intact = |node: &&Node| {
            let can_vote =
                |slot: &Option<Replica>| matches!(slot, Some(replica) if replica.group.can_vote());
            let is_restored = node.pending.is_empty() && node.replicas.iter().all(can_vote);
            node.id != id && (!node.wiped || is_restored)
        };
        if 2 * self.nodes.values().filter(is_intact).count() <= self.nodes.len() {
            return;
        }
        self.stop(id, true);
        self.network.retain(|in_flight| in_flight.message.from != id && in_flight.message.to != id);
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk = SimDisk::new(self.rng.random());
        node.wiped = true;
        self.events.insert("lost log");
        self.start(id);
    }

    fn replica(&mut self, id: u64, group: usize) -> Option<&mut Replica> {
        self.nodes.get_mut(&id).unwrap().replicas[group].as_mut()
    }

    fn is_up(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.log.is_some())
    }

    /// Processes the pending output of a node's groups until they are idle.
    fn settle(&mut self, id: u64) {
        let seed = self.seed;
        for group in 0..GROUPS {
            loop {
                let node = self.nodes.get_mut(&id).unwrap();
                let Some(replica) = node.replicas[group].as_mut() else {
                    break;
                };
                let mut ready = match replica.group.ready() {
                    Ok(Some(ready)) => ready,
                    Ok(None) => break,
                    Err(GroupError::Wal(WalError::Io { .. })) => {
                        self.stop(id, false);
                        break;
                    }
                    Err(error) => panic!("seed {seed}, node {id}: {error}"),
                };
                let history = &mut self.history[group];
                if let Some(role) = ready.role {
                    (id, group, role.leader).hash(&mut self.trace);
                    if role.state == GroupState::Leader {
                        let term = replica.group.status().term;
                        let leader = *history.leaders.entry(term).or_insert(id);
                        assert_eq!(leader, id, "seed {seed}: two leaders in term {term}");
                    }
                }
                if let Some(snapshot) = &ready.snapshot {
                    catch_up(&mut replica.store, snapshot.index, history, seed);
                    replica.synced = snapshot.index;
                    replica.group.applied(snapshot.index);
                    self.events.insert("snapshot installed");
                }
                for entry in ready.committed.drain(..) {
                    let index = entry.index;
                    index.hash(&mut self.trace);
                    if let CommittedKind::MembershipChange { change, .. } = entry.kind {
                        replica.group.apply_membership(change);
                        self.events.insert(match change {
                            MembershipChange::Add(_) => "member added",
                            MembershipChange::Remove(_) => "member removed",
                        });
                    }
                    let known = history.committed.entry(index).or_insert_with(|| entry.clone());
                    assert_eq!(*known, entry, "seed {seed}: conflicting commits at index {index}");
                    // An entry may be delivered again after a restart.
                    if index > last(&replica.store) {
                        let next = last(&replica.store) + 1;
                        assert_eq!(index, next, "seed {seed}: gap in the applied entries");
                        replica.store.push(entry);
                    }
                    replica.group.applied(index);
                }
                let sent = std::mem::take(&mut ready.send);
                match ready.write {
                    Some(write) => node.pending.push_back(PendingWrite {
                        group,
                        write,
                        number: ready.number,
                        after: ready.send_after_write,
                    }),
                    None => assert!(ready.send_after_write.is_empty()),
                }
                self.send(group, sent);
            }
        }
    }

    /// Makes up to `count` pending writes durable.
    fn flush(&mut self, id: u64, count: u64) {
        for _ in 0..count {
            let node = self.nodes.get_mut(&id).unwrap();
            let Some(log) = node.log.clone() else { return };
            let Some(pending) = node.pending.pop_front() else {
                return;
            };
            let (sender, receiver) = std::sync::mpsc::channel();
            log.append(
                group_id(pending.group),
                pending.write,
                Box::new(move |result| sender.send(result).unwrap()),
            );
            if receiver.recv().unwrap().is_err() {
                self.events.insert("failed write");
                // A failed write terminates the process, and sometimes the whole machine.
                let machine = self.rng.random_bool(0.5);
                self.stop(id, machine);
                return;
            }
            if let Some(replica) = self.replica(id, pending.group) {
                replica.group.persisted(pending.number);
            }
            self.send(pending.group, pending.after);
            self.settle(id);
        }
    }

    fn send(&mut self, group: usize, messages: Vec<Message>) {
        for message in messages {
            assert_ne!(message.get_msg_type(), MessageType::MsgPropose);
            let lost = self.cut.contains(&(message.from, message.to))
                || (!self.faults_stopped && self.rng.random_bool(0.1));
            if message.get_msg_type() == MessageType::MsgSnapshot {
                let reported = !(lost && self.rng.random_bool(0.5));
                if let Some(replica) = self.replica(message.from, group) {
                    replica.group.report_snapshot(RaftId(message.to), reported);
                }
            }
            if lost {
                if self.rng.random_bool(0.2)
                    && let Some(replica) = self.replica(message.from, group)
                {
                    replica.group.report_unreachable(RaftId(message.to));
                }
                continue;
            }
            let is_duplicated = !self.faults_stopped && self.rng.random_bool(0.05);
            let copies = if is_duplicated { 2 } else { 1 };
            for _ in 0..copies {
                let delay = match self.rng.random_range(0..20) {
                    _ if self.faults_stopped => 0,
                    0 => self.rng.random_range(0..30),
                    _ => self.rng.random_range(0..2),
                };
                self.network.push(InFlightMessage {
                    due: self.round + delay,
                    group,
                    message: message.clone(),
                });
            }
        }
    }

    /// Delivers the messages that are due, in random order during faults.
    fn deliver(&mut self) {
        for _ in 0..400 {
            let due: Vec<usize> =
                (0..self.network.len()).filter(|&at| self.network[at].due <= self.round).collect();
            if due.is_empty() {
                return;
            }
            let at =
                if self.faults_stopped { due[0] } else { due[self.rng.random_range(0..due.len())] };
            let in_flight = self.network.remove(at);
            let to = in_flight.message.to;
            let Some(replica) = self
                .nodes
                .get_mut(&to)
                .filter(|node| node.paused_until <= self.round)
                .and_then(|node| node.replicas[in_flight.group].as_mut())
            else {
                continue;
            };
            match replica.group.step(in_flight.message) {
                Ok(()) | Err(GroupError::NotMember { .. }) => {}
                Err(GroupError::WalLost { .. }) if self.nodes[&to].wiped => {}
                Err(error) => panic!("seed {}, node {to}: {error}", self.seed),
            }
            self.settle(to);
            if self.faults_stopped {
                self.flush(to, u64::MAX);
            } else if self.rng.random_bool(0.6) {
                let count = self.rng.random_range(0..3);
                self.flush(to, count);
            }
        }
    }

    fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Randomly issues proposals, snapshots, membership changes and leadership transfers.
    fn work(&mut self, id: u64) {
        for group in 0..GROUPS {
            let roll = self.rng.random_range(0..100);
            let history = &mut self.history[group];
            let proposals = &mut self.proposals;
            let node = self.nodes.get_mut(&id).unwrap();
            let Some(replica) = node.replicas[group].as_mut() else {
                continue;
            };
            let status = replica.group.status();
            if self.rng.random_bool(0.2) {
                replica.synced = last(&replica.store);
            }
            if roll < 8 && last(&replica.store) > LogIndex::ZERO {
                // The application state must be durable before the WAL discards the entries that
                // produced it.
                let newest = last(&replica.store).0;
                let index = newest - self.rng.random_range(0..3_u64).min(newest - 1);
                let data = Bytes::from(index.to_string());
                if let Ok(write) = replica.group.take_snapshot(LogIndex(index), data) {
                    replica.synced = replica.synced.max(LogIndex(index));
                    node.pending.push_back(PendingWrite {
                        group,
                        write,
                        number: 0,
                        after: Vec::new(),
                    });
                }
            }
            if status.role.state != GroupState::Leader {
                continue;
            }
            if roll < 40 {
                *proposals += 1;
                let padding = "x".repeat(self.rng.random_range(0..90));
                let data = format!("{group}/{proposals}/{padding}");
                let _ = replica.group.propose(data.into());
            } else if roll < 44 && !self.faults_stopped && !self.wipes {
                let members: Vec<RaftId> = status.members.iter().map(|member| member.id).collect();
                let change = if self.rng.random_bool(0.5) && members.len() > 2 {
                    MembershipChange::Remove(members[self.rng.random_range(0..members.len())])
                } else if history.max_id < MAX_NODES && members.len() < 5 {
                    MembershipChange::Add(RaftId(history.max_id + 1))
                } else {
                    continue;
                };
                let proposed = replica.group.propose_membership(change, Bytes::new());
                if proposed.is_ok()
                    && let MembershipChange::Add(added) = change
                {
                    history.max_id = added.0;
                }
            } else if roll < 47 {
                let to = status.members[self.rng.random_range(0..status.members.len())].id;
                replica.group.transfer_leader(to);
            }
        }
        self.settle(id);
    }

    /// Starts the members whose addition has been committed.
    fn start_added_members(&mut self) {
        let added = self.history.iter().flat_map(GroupHistory::added_members);
        for id in added.collect::<BTreeSet<u64>>() {
            if !self.nodes.contains_key(&id) {
                self.add(id);
                self.settle(id);
            } else if let Some(log) = self.nodes[&id].log.clone() {
                for group in 0..GROUPS {
                    let is_added = self.history[group].added_members().any(|added| added == id);
                    let node = self.nodes.get_mut(&id).unwrap();
                    if is_added && node.replicas[group].is_none() {
                        let created =
                            Group::join(group_id(group), options(id), Arc::new(log.clone()))
                                .unwrap();
                        node.replicas[group] = Some(Replica {
                            group: created.with_seed(self.seed),
                            store: Vec::new(),
                            synced: LogIndex::ZERO,
                        });
                        self.settle(id);
                    }
                }
            }
        }
    }

    fn inject_fault(&mut self) {
        let ids = self.ids();
        let id = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..100) {
            0..3 if self.is_up(id) => {
                let machine = self.rng.random_bool(0.6);
                self.stop(id, machine);
            }
            3 if self.rng.random_bool(0.2) => {
                self.events.insert("cluster crash");
                for id in ids {
                    if self.is_up(id) {
                        self.stop(id, true);
                    }
                }
            }
            4..6 => {
                let fault = [Fault::Stop, Fault::Stop, Fault::Broken, Fault::Full]
                    [self.rng.random_range(0..4)];
                let after = self.rng.random_range(0..30);
                self.nodes[&id].disk.fail_after(after, fault);
            }
            6..9 => {
                // Split the nodes into two sides. Some links fail in one direction only.
                self.cut.clear();
                let mut side = ids.clone();
                side.retain(|_| self.rng.random_bool(0.5));
                for &a in &ids {
                    for &b in &ids {
                        if side.contains(&a) && !side.contains(&b) {
                            self.cut.insert((a, b));
                            self.events.insert("partition");
                            if self.rng.random_bool(0.9) {
                                self.cut.insert((b, a));
                            }
                        }
                    }
                }
            }
            9..14 => self.cut.clear(),
            14..18 => {
                self.events.insert("pause");
                self.nodes.get_mut(&id).unwrap().paused_until =
                    FAULT_ROUNDS.min(self.round + self.rng.random_range(0..30))
            }
            18..30 if self.wipes => self.wipe(id),
            _ => {}
        }
        for id in self.ids() {
            if !self.is_up(id) && self.rng.random_bool(0.1) {
                // Repair the disk, keeping its contents.
                self.nodes[&id].disk.fail_after(u64::MAX, Fault::Stop);
                self.start(id);
                if self.is_up(id) {
                    self.settle(id);
                }
            }
        }
    }

    fn run_round(&mut self) {
        self.round += 1;
        for id in self.ids() {
            if !self.is_up(id) || self.round < self.nodes[&id].paused_until {
                continue;
            }
            if self.faults_stopped || self.rng.random_bool(0.9) {
                let node = self.nodes.get_mut(&id).unwrap();
                for replica in node.replicas.iter_mut().flatten() {
                    replica.group.tick();
                    replica.group.probe_term(&self.initial_members);
                }
                self.settle(id);
            }
            if self.is_up(id) {
                self.work(id);
            }
            if self.is_up(id) {
                let count =
                    if self.faults_stopped { u64::MAX } else { self.rng.random_range(0..4) };
                self.flush(id, count);
            }
        }
        self.deliver();
        self.start_added_members();
        if !self.faults_stopped {
            self.inject_fault();
        }
    }

    /// Returns whether every group has a leader, and all its members follow that leader and have
    /// caught up.
    fn has_converged(&self) -> bool {
        (0..GROUPS).all(|group| {
            let replica = |id: &u64| self.nodes.get(id)?.replicas[group].as_ref();
            let leader = self
                .nodes
                .keys()
                .filter_map(&replica)
                .map(|replica| replica.group.status())
                .filter(|status| status.role.state == GroupState::Leader)
                .max_by_key(|status| status.term);
            let Some(leader) = leader else { return false };
            let Some(newest) = self.history[group].committed.values().next_back() else {
                return false;
            };
            newest.term == leader.term
                && leader.members.iter().all(|member| {
                    replica(&member.id.0).is_some_and(|replica| {
                        // Proposals keep arriving, so allow a small lag.
                        last(&replica.store) + 5 > newest.index
                            && replica.group.can_vote()
                            && replica.group.status().role.leader == leader.id
                    })
                })
        })
    }

    fn run(&mut self) -> u64 {
        for id in self.ids() {
            self.settle(id);
        }
        while self.round < FAULT_ROUNDS {
            self.run_round();
        }
        self.faults_stopped = true;
        self.cut.clear();
        self.network.iter_mut().for_each(|in_flight| in_flight.due = 0);
        for id in self.ids() {
            self.nodes[&id].disk.fail_after(u64::MAX, Fault::Stop);
            if !self.is_up(id) {
                self.start(id);
                self.settle(id);
            }
        }
        while self.round < FAULT_ROUNDS + RECOVERY_ROUNDS {
            self.run_round();
            if self.round > FAULT_ROUNDS + 20 && self.has_converged() {
                self.trace.write_u64(self.round);
                return self.trace.finish();
            }
        }
        for node in self.nodes.values() {
            for replica in node.replicas.iter().flatten() {
                let status = replica.group.status();
                let applied = last(&replica.store);
                println!("{} {status:?} {applied}", node.id);
            }
        }
        panic!("seed {}: no convergence after the faults stopped", self.seed);
    }
}

/// Fills in the entries that a snapshot covers from the global history, as an orderer fetches
/// missing blocks.
fn catch_up(store: &mut Vec<CommittedEntry>, index: LogIndex, history: &GroupHistory, seed: u64) {
    for missing in (last(store).0 + 1..=index.0).map(LogIndex) {
        let entry = history.committed.get(&missing);
        let entry = entry.unwrap_or_else(|| {
            panic!("seed {seed}: the snapshot covers the uncommitted entry {missing}")
        });
        store.push(entry.clone());
    }
}

#[test]
fn safe_under_faults_and_live_afterwards() {
    let mut events = BTreeSet::new();
    for seed in tier::seeds(300, 2000) {
        let result = std::panic::catch_unwind(|| {
            let mut simulation = Simulation::new(seed);
            simulation.run();
            simulation.events
        });
        events.extend(result.unwrap_or_else(|_| {
            panic!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-consensus \
                 --run-ignored only simulation::replay_seed"
            )
        }));
    }
    assert_eq!(events, BTreeSet::from(EVENTS));
}

#[test]
fn a_seed_is_repeatable() {
    for seed in tier::seeds(4, 20) {
        assert_eq!(Simulation::new(seed).run(), Simulation::new(seed).run(), "seed {seed}");
    }
}

#[test]
#[ignore = "replays the schedule given by TEST_SEED"]
fn replay_seed() {
    Simulation::new(tier::replay_seed()).run();
}
