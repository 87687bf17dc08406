//! Clusters of groups on simulated disks and a simulated network, one thread, one seed.
//!
//! While faults rage (loss, delay, duplication, reordering, partitions, crashes with torn writes, disks that fail or are
//! lost, processes that sleep) nothing unsafe may happen; after they cease, everybody must agree soon.
//!
//! A failure names its seed; run it alone with
//! `TEST_SEED=n ./scripts/test -p quorate-consensus --run-ignored only simulation::replay_seed`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use bytes::Bytes;
use quorate_consensus::eraftpb::{Message, MessageType};
use quorate_consensus::simulation::{Dice, Fault, SimDisk};
use quorate_consensus::{
    Committed, CommittedKind, Group, GroupError, GroupId, GroupState, Log, LogError, LogOptions,
    Membership, Options, Write,
};
use quorate_testkit::tier;

/// Rounds with faults; in each, about every member hears one tick.
const STORM: u64 = 120;
/// Rounds without faults in which everybody must agree.
const CALM: u64 = 400;
/// Groups on each node; they share its log.
const GROUPS: usize = 2;
/// Nodes that may ever exist.
const MAX_NODES: u64 = 7;
const ELECTION_TICK: usize = 5;

/// The rare events that every run must cover, however few seeds it has. Message faults occur in every schedule.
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

/// What is known of one group from above.
#[derive(Default)]
struct Truth {
    /// Who led in which term.
    leaders: BTreeMap<u64, u64>,
    /// What was committed where.
    committed: BTreeMap<u64, Committed>,
    /// Ids that a change of members has used.
    used: u64,
}

struct Replica {
    group: Group,
    /// What the owner has on its own disk.
    store: Vec<Committed>,
    /// The owner has synced up to here.
    synced: u64,
}

/// A write on its way, and the messages that wait for it.
struct Pending {
    group: usize,
    write: Write,
    number: u64,
    after: Vec<Message>,
}

struct Node {
    id: u64,
    disk: SimDisk,
    log: Option<Log>,
    replicas: Vec<Option<Replica>>,
    pending: VecDeque<Pending>,
    /// What the owners keep when the node is down: store and how much of it is synced.
    stores: Vec<(Vec<Committed>, u64)>,
    /// Whether it has ever lost its log.
    wiped: bool,
    /// Before this round it neither hears nor ticks.
    wakes: u64,
}

struct Letter {
    due: u64,
    group: usize,
    message: Message,
}

struct World {
    seed: u64,
    dice: Dice,
    round: u64,
    calm: bool,
    /// Whether logs get lost. Members stay the same then: each change would have to mind who is left to remember.
    wipes: bool,
    nodes: BTreeMap<u64, Node>,
    mail: Vec<Letter>,
    /// Links that carry nothing, in this direction.
    cut: BTreeSet<(u64, u64)>,
    truth: Vec<Truth>,
    born: Vec<u64>,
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
        id,
        name: "simulation".to_owned(),
        election_tick: ELECTION_TICK,
        heartbeat_tick: 1,
        max_inflight: 3,
        max_size_per_message: 256,
    }
}

fn last(store: &[Committed]) -> u64 {
    store.last().map_or(0, |entry| entry.index)
}

impl World {
    fn new(seed: u64) -> Self {
        let mut dice = Dice::new(seed);
        let size = [1, 3, 5][dice.below(3) as usize];
        let born: Vec<u64> = (1..=size).collect();
        let mut world = Self {
            seed,
            dice,
            round: 0,
            calm: false,
            wipes: size > 1 && seed.is_multiple_of(3),
            nodes: BTreeMap::new(),
            mail: Vec::new(),
            cut: BTreeSet::new(),
            truth: (0..GROUPS)
                .map(|_| Truth {
                    used: size,
                    ..Truth::default()
                })
                .collect(),
            born: born.clone(),
            proposals: 0,
            trace: DefaultHasher::new(),
            events: BTreeSet::new(),
        };
        for id in born {
            world.add(id);
        }
        world
    }

    fn add(&mut self, id: u64) {
        let node = Node {
            id,
            disk: SimDisk::new(self.seed ^ id << 32),
            log: None,
            replicas: (0..GROUPS).map(|_| None).collect(),
            pending: VecDeque::new(),
            stores: vec![(Vec::new(), 0); GROUPS],
            wiped: false,
            wakes: 0,
        };
        self.nodes.insert(id, node);
        self.start(id);
    }

    /// Starts a node that is down, on what its disk still has.
    fn start(&mut self, id: u64) {
        let (seed, truth, born) = (self.seed, &self.truth, &self.born);
        let node = self.nodes.get_mut(&id).unwrap();
        let options_of_log = LogOptions {
            segment_bytes: 4000,
            ..LogOptions::default()
        };
        let (log, recovered) = match Log::open_inline(Arc::new(node.disk.clone()), options_of_log) {
            Ok(opened) => opened,
            // The disk broke while the log was being opened.
            Err(LogError::Io { .. }) => return,
            Err(error) => panic!("seed {seed}, node {id}: {error}"),
        };
        for found in &recovered {
            let again = log.recover(found.group()).unwrap();
            assert_eq!(again.as_ref(), Some(found), "seed {seed}, node {id}");
        }
        let mut recovered: BTreeMap<GroupId, _> = recovered
            .into_iter()
            .map(|found| (found.group(), found))
            .collect();
        for group in 0..GROUPS {
            let (mut store, mut synced) = std::mem::take(&mut node.stores[group]);
            let entries = Arc::new(log.clone());
            let (gid, options) = (group_id(group), options(id));
            let made = match recovered.remove(&gid) {
                Some(found) => {
                    if let Some(snapshot) = found.snapshot() {
                        catch_up(&mut store, snapshot.index, &truth[group], seed);
                        synced = synced.max(snapshot.index);
                    }
                    Group::recover(found, options, last(&store), entries)
                }
                None if node.wiped => Group::forgotten(gid, options, entries),
                None => {
                    assert!(store.is_empty(), "seed {seed}, node {id}: a group is gone");
                    if born.contains(&id) {
                        Group::create(gid, options, born, entries)
                    } else if truth[group]
                        .committed
                        .values()
                        .any(|entry| matches!(entry.kind, CommittedKind::Membership { change, .. } if change == Membership::Add(id)))
                    {
                        Group::join(gid, options, entries)
                    } else {
                        continue;
                    }
                }
            };
            let group_seed = seed ^ self.round << 20 ^ (group as u64) << 40;
            node.replicas[group] = Some(Replica {
                group: made.unwrap().with_seed(group_seed),
                store,
                synced,
            });
        }
        node.log = Some(log);
    }

    /// Stops a node; what its owners did not sync may be gone.
    fn stop(&mut self, id: u64, machine: bool) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.log = None;
        node.pending.clear();
        for group in 0..GROUPS {
            if let Some(mut replica) = node.replicas[group].take() {
                while machine && last(&replica.store) > replica.synced && self.dice.chance(50) {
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

    /// A node loses its log, if the others are enough to remember. Its connections end with it.
    fn wipe(&mut self, id: u64) {
        let remembers = |node: &&Node| {
            let whole = |replica: &Option<Replica>| {
                replica
                    .as_ref()
                    .is_some_and(|replica| replica.group.remembers())
            };
            let durably = node.pending.is_empty() && node.replicas.iter().all(whole);
            node.id != id && (!node.wiped || durably)
        };
        if 2 * self.nodes.values().filter(remembers).count() <= self.nodes.len() {
            return;
        }
        self.stop(id, true);
        self.mail
            .retain(|letter| letter.message.from != id && letter.message.to != id);
        let node = self.nodes.get_mut(&id).unwrap();
        node.disk = SimDisk::new(self.dice.roll());
        node.wiped = true;
        self.events.insert("lost log");
        self.start(id);
    }

    fn up(&self, id: u64) -> bool {
        self.nodes.get(&id).is_some_and(|node| node.log.is_some())
    }

    /// Does what the groups of a node want until they want nothing more.
    fn settle(&mut self, id: u64) {
        for group in 0..GROUPS {
            loop {
                let node = self.nodes.get_mut(&id).unwrap();
                let Some(replica) = node.replicas[group].as_mut() else {
                    break;
                };
                let mut ready = match replica.group.ready() {
                    Ok(Some(ready)) => ready,
                    Ok(None) => break,
                    Err(GroupError::Log(LogError::Io { .. })) => {
                        self.stop(id, false);
                        break;
                    }
                    Err(error) => panic!("seed {}, node {id}: {error}", self.seed),
                };
                let truth = &mut self.truth[group];
                if let Some(role) = ready.role {
                    (id, group, role.leader).hash(&mut self.trace);
                    if role.state == GroupState::Leader {
                        let term = replica.group.status().term;
                        let leader = *truth.leaders.entry(term).or_insert(id);
                        assert_eq!(leader, id, "seed {}: two leaders in term {term}", self.seed);
                    }
                }
                if let Some(snapshot) = &ready.snapshot {
                    catch_up(&mut replica.store, snapshot.index, truth, self.seed);
                    replica.synced = snapshot.index;
                    replica.group.applied(snapshot.index);
                    self.events.insert("snapshot installed");
                }
                for entry in ready.committed.drain(..) {
                    let index = entry.index;
                    index.hash(&mut self.trace);
                    if let CommittedKind::Membership { change, .. } = entry.kind {
                        replica.group.apply_membership(change);
                        self.events.insert(match change {
                            Membership::Add(_) => "member added",
                            Membership::Remove(_) => "member removed",
                        });
                    }
                    let known = truth
                        .committed
                        .entry(index)
                        .or_insert_with(|| entry.clone());
                    assert_eq!(*known, entry, "seed {}: two truths at {index}", self.seed);
                    // After a restart it may be given once more.
                    if index > last(&replica.store) {
                        assert_eq!(index, last(&replica.store) + 1, "seed {}: a gap", self.seed);
                        replica.store.push(entry);
                    }
                    replica.group.applied(index);
                }
                let sent = std::mem::take(&mut ready.send);
                match ready.write {
                    Some(write) => node.pending.push_back(Pending {
                        group,
                        write,
                        number: ready.number,
                        after: ready.send_after_write,
                    }),
                    None => assert!(ready.send_after_write.is_empty()),
                }
                self.post(group, sent);
            }
        }
    }

    /// The disk works: some of the writes that wait become durable.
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
                // It fails for good: the process ends, loudly. The machine may have stopped altogether.
                let machine = self.dice.chance(50);
                self.stop(id, machine);
                return;
            }
            if let Some(replica) = self.nodes.get_mut(&id).unwrap().replicas[pending.group].as_mut()
            {
                replica.group.written(pending.number);
            }
            self.post(pending.group, pending.after);
            self.settle(id);
        }
    }

    fn post(&mut self, group: usize, messages: Vec<Message>) {
        for message in messages {
            assert_ne!(message.get_msg_type(), MessageType::MsgPropose);
            let lost = self.cut.contains(&(message.from, message.to))
                || (!self.calm && self.dice.chance(10));
            if message.get_msg_type() == MessageType::MsgSnapshot {
                let reported = !(lost && self.dice.chance(50));
                let sender = self.nodes.get_mut(&message.from).unwrap();
                if let Some(replica) = sender.replicas[group].as_mut() {
                    replica.group.report_snapshot(message.to, reported);
                }
            }
            if lost {
                if self.dice.chance(20) {
                    let sender = self.nodes.get_mut(&message.from).unwrap();
                    if let Some(replica) = sender.replicas[group].as_mut() {
                        replica.group.report_unreachable(message.to);
                    }
                }
                continue;
            }
            let copies = if !self.calm && self.dice.chance(5) {
                2
            } else {
                1
            };
            for _ in 0..copies {
                let delay = match self.dice.below(20) {
                    _ if self.calm => 0,
                    0 => self.dice.below(30),
                    _ => self.dice.below(2),
                };
                self.mail.push(Letter {
                    due: self.round + delay,
                    group,
                    message: message.clone(),
                });
            }
        }
    }

    /// Delivers what is due, in any order.
    fn deliver(&mut self) {
        for _ in 0..400 {
            let due: Vec<usize> = (0..self.mail.len())
                .filter(|&at| self.mail[at].due <= self.round)
                .collect();
            if due.is_empty() {
                return;
            }
            let at = if self.calm {
                due[0]
            } else {
                due[self.dice.below(due.len() as u64) as usize]
            };
            let letter = self.mail.remove(at);
            let to = letter.message.to;
            let Some(replica) = self
                .nodes
                .get_mut(&to)
                .filter(|node| node.wakes <= self.round)
                .and_then(|node| node.replicas[letter.group].as_mut())
            else {
                continue;
            };
            match replica.group.step(letter.message) {
                Ok(()) | Err(GroupError::NotMember { .. }) => {}
                Err(GroupError::LogLost { .. }) if self.nodes[&to].wiped => {}
                Err(error) => panic!("seed {}, node {to}: {error}", self.seed),
            }
            self.settle(to);
            if self.calm {
                self.flush(to, u64::MAX);
            } else if self.dice.chance(60) {
                let count = self.dice.below(3);
                self.flush(to, count);
            }
        }
    }

    fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Proposals, snapshots, changes of members, transfers.
    fn work(&mut self, id: u64) {
        for group in 0..GROUPS {
            let roll = self.dice.below(100);
            let (truth, proposals) = (&mut self.truth[group], &mut self.proposals);
            let node = self.nodes.get_mut(&id).unwrap();
            let Some(replica) = node.replicas[group].as_mut() else {
                continue;
            };
            let status = replica.group.status();
            if self.dice.chance(20) {
                replica.synced = last(&replica.store);
            }
            if roll < 8 && last(&replica.store) > 0 {
                // The owner's state must be safe before the log lets go of what made it.
                let index = last(&replica.store) - self.dice.below(3).min(last(&replica.store) - 1);
                if let Ok(write) = replica
                    .group
                    .take_snapshot(index, Bytes::from(index.to_string()))
                {
                    replica.synced = replica.synced.max(index);
                    node.pending.push_back(Pending {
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
                let data = format!(
                    "{group}/{}/{}",
                    proposals,
                    "x".repeat(self.dice.below(90) as usize)
                );
                let _ = replica.group.propose(data.into());
            } else if roll < 44 && !self.calm && !self.wipes {
                let members: Vec<u64> = status.members.iter().map(|member| member.id).collect();
                let change = if self.dice.chance(50) && members.len() > 2 {
                    Membership::Remove(members[self.dice.below(members.len() as u64) as usize])
                } else if truth.used < MAX_NODES && members.len() < 5 {
                    Membership::Add(truth.used + 1)
                } else {
                    continue;
                };
                if replica
                    .group
                    .propose_membership(change, Bytes::new())
                    .is_ok()
                    && let Membership::Add(added) = change
                {
                    truth.used = added;
                }
            } else if roll < 47 {
                let to = status.members[self.dice.below(status.members.len() as u64) as usize].id;
                replica.group.transfer_leader(to);
            }
        }
        self.settle(id);
    }

    /// Members that were added come to life.
    fn welcome(&mut self) {
        let added: BTreeSet<u64> = self
            .truth
            .iter()
            .flat_map(|truth| truth.committed.values())
            .filter_map(|entry| match entry.kind {
                CommittedKind::Membership {
                    change: Membership::Add(id),
                    ..
                } => Some(id),
                _ => None,
            })
            .collect();
        for id in added {
            if !self.nodes.contains_key(&id) {
                self.add(id);
                self.settle(id);
            } else if let Some(log) = self.nodes[&id].log.clone() {
                for group in 0..GROUPS {
                    let wanted = self.truth[group].committed.values().any(|entry| {
                        matches!(entry.kind, CommittedKind::Membership { change, .. } if change == Membership::Add(id))
                    });
                    let node = self.nodes.get_mut(&id).unwrap();
                    if wanted && node.replicas[group].is_none() {
                        let made = Group::join(group_id(group), options(id), Arc::new(log.clone()))
                            .unwrap();
                        node.replicas[group] = Some(Replica {
                            group: made.with_seed(self.seed),
                            store: Vec::new(),
                            synced: 0,
                        });
                        self.settle(id);
                    }
                }
            }
        }
    }

    fn misfortune(&mut self) {
        let ids = self.ids();
        let id = ids[self.dice.below(ids.len() as u64) as usize];
        match self.dice.below(100) {
            0..3 if self.up(id) => {
                let machine = self.dice.chance(60);
                self.stop(id, machine);
            }
            3 if self.dice.chance(20) => {
                self.events.insert("cluster crash");
                for id in ids {
                    if self.up(id) {
                        self.stop(id, true);
                    }
                }
            }
            4..6 => {
                let fault = [Fault::Stop, Fault::Stop, Fault::Broken, Fault::Full]
                    [self.dice.below(4) as usize];
                let after = self.dice.below(30);
                self.nodes[&id].disk.fail_after(after, fault);
            }
            6..9 => {
                // Two sides, or one node that only hears or only speaks.
                self.cut.clear();
                let side: BTreeSet<u64> = ids
                    .iter()
                    .copied()
                    .filter(|_| self.dice.chance(50))
                    .collect();
                for &a in &ids {
                    for &b in &ids {
                        if side.contains(&a) && !side.contains(&b) {
                            self.cut.insert((a, b));
                            self.events.insert("partition");
                            if self.dice.chance(90) {
                                self.cut.insert((b, a));
                            }
                        }
                    }
                }
            }
            9..14 => self.cut.clear(),
            14..18 => {
                self.events.insert("pause");
                self.nodes.get_mut(&id).unwrap().wakes = STORM.min(self.round + self.dice.below(30))
            }
            18..30 if self.wipes => self.wipe(id),
            _ => {}
        }
        for id in self.ids() {
            if !self.up(id) && self.dice.chance(10) {
                // Dead disks are replaced by their own contents.
                self.nodes[&id].disk.fail_after(u64::MAX, Fault::Stop);
                self.start(id);
                if self.up(id) {
                    self.settle(id);
                }
            }
        }
    }

    fn one_round(&mut self) {
        self.round += 1;
        for id in self.ids() {
            if !self.up(id) || self.round < self.nodes[&id].wakes {
                continue;
            }
            if self.calm || self.dice.chance(90) {
                let node = self.nodes.get_mut(&id).unwrap();
                for replica in node.replicas.iter_mut().flatten() {
                    replica.group.tick();
                    replica.group.ask_for_term(&self.born);
                }
                self.settle(id);
            }
            if self.up(id) {
                self.work(id);
            }
            if self.up(id) {
                let count = if self.calm {
                    u64::MAX
                } else {
                    self.dice.below(4)
                };
                self.flush(id, count);
            }
        }
        self.deliver();
        self.welcome();
        if !self.calm {
            self.misfortune();
        }
    }

    /// Whether the members of every group have the same, with a leader and everything that was ever committed.
    fn agreed(&self) -> bool {
        (0..GROUPS).all(|group| {
            let replica = |id: &u64| {
                self.nodes
                    .get(id)
                    .and_then(|node| node.replicas[group].as_ref())
            };
            let leader = self
                .nodes
                .keys()
                .filter_map(&replica)
                .map(|replica| replica.group.status())
                .filter(|status| status.role.state == GroupState::Leader)
                .max_by_key(|status| status.term);
            let Some(leader) = leader else { return false };
            let all = self.truth[group]
                .committed
                .keys()
                .next_back()
                .copied()
                .unwrap_or(0);
            let recent = self.truth[group]
                .committed
                .values()
                .next_back()
                .is_some_and(|entry| entry.term == leader.term);
            recent
                && leader.members.iter().all(|member| {
                    replica(&member.id).is_some_and(|replica| {
                        // Proposals keep coming; a little behind is enough.
                        last(&replica.store) + 5 > all
                            && replica.group.remembers()
                            && replica.group.status().role.leader == leader.id
                    })
                })
        })
    }

    fn run(&mut self) -> u64 {
        for id in self.ids() {
            self.settle(id);
        }
        while self.round < STORM {
            self.one_round();
        }
        self.calm = true;
        self.cut.clear();
        self.mail.iter_mut().for_each(|letter| letter.due = 0);
        for id in self.ids() {
            self.nodes[&id].disk.fail_after(u64::MAX, Fault::Stop);
            if !self.up(id) {
                self.start(id);
                self.settle(id);
            }
        }
        while self.round < STORM + CALM {
            self.one_round();
            if self.round > STORM + 20 && self.agreed() {
                self.trace.write_u64(self.round);
                return self.trace.finish();
            }
        }
        for node in self.nodes.values() {
            for replica in node.replicas.iter().flatten() {
                println!(
                    "{} {:?} {}",
                    node.id,
                    replica.group.status(),
                    last(&replica.store)
                );
            }
        }
        panic!("seed {}: no agreement after the storm", self.seed);
    }
}

/// What a snapshot stands for comes from elsewhere, as blocks do.
fn catch_up(store: &mut Vec<Committed>, index: u64, truth: &Truth, seed: u64) {
    for missing in last(store) + 1..=index {
        let entry = truth.committed.get(&missing);
        let entry = entry
            .unwrap_or_else(|| panic!("seed {seed}: a snapshot of {missing}, never committed"));
        store.push(entry.clone());
    }
}

#[test]
fn safe_in_the_storm_and_alive_in_the_calm() {
    let mut events = BTreeSet::new();
    for seed in tier::seeds(300, 2000) {
        let result = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            world.run();
            world.events
        });
        events.extend(result.unwrap_or_else(|_| {
            panic!("to replay: TEST_SEED={seed} ./scripts/test -p quorate-consensus --run-ignored only simulation::replay_seed")
        }));
    }
    assert_eq!(events, BTreeSet::from(EVENTS));
}

#[test]
fn a_seed_is_repeatable() {
    for seed in tier::seeds(4, 20) {
        assert_eq!(
            World::new(seed).run(),
            World::new(seed).run(),
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "replays the schedule given by TEST_SEED"]
fn replay_seed() {
    World::new(tier::replay_seed()).run();
}
