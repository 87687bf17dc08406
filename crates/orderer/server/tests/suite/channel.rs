//! Tests ordering, failover and reconfiguration of a channel in a simulated cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_blockstore::StoredBlock;
use quorate_consensus::RaftId;
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_orderer::channel::{Ack, Divergence, Halt};
use quorate_testkit::tier;
use rand::RngExt as _;

use crate::fixtures::{json, read, read_named, recorded_update};
use crate::simulated::{
    Outcome, Sent, Simulation, genesis_with, genesis_with_snapshots_every, options_update,
};

/// The heartbeat interval of the `fixture` channel.
const HEARTBEAT: Duration = Duration::from_millis(200);

/// A delay longer than any test, in milliseconds.
const NEVER: u64 = 1_000_000_000_000;

fn elected(world: &Simulation) -> bool {
    world.leader().is_some_and(|leader| {
        let mut nodes = world.nodes.values();
        nodes.all(|node| node.halted.is_some() || node.core.leader().0 == leader)
    })
}

/// Waits for the first election and returns the leader.
fn elect(world: &mut Simulation) -> u64 {
    world.run_until("a leader", 2, elected);
    world.leader().unwrap()
}

/// Returns the leader once it is elected and all consenters are known to be active.
fn elect_with_active_consenters(world: &mut Simulation) -> u64 {
    elect(world);
    world.advance(4000);
    world.leader().unwrap()
}

fn wait_for_other_leader(world: &mut Simulation, former: u64, seconds: u64) {
    world.run_until("another leader", seconds, |world| {
        world.leader().is_some_and(|leader| leader != former)
    });
}

fn converged(world: &Simulation) -> bool {
    elected(world) && world.heights().len() == 1
}

fn all_answered(world: &Simulation) -> bool {
    !world.outcomes.contains(&Outcome::Pending)
}

fn all_acknowledged(world: &Simulation) -> bool {
    (0..world.outcomes.len()).all(|outcome| world.is_acknowledged(outcome))
}

/// Returns `Ack::Enqueued` for every `period`-th message, and `Ack::Committed` for the others.
fn enqueued_every(period: u64, number: u64) -> Ack {
    match number % period {
        0 => Ack::Enqueued,
        _ => Ack::Committed,
    }
}

fn with_bad_signature(signed: &RawEnvelope) -> RawEnvelope {
    let mut signature = signed.signature().to_vec();
    *signature.last_mut().unwrap() ^= 1;
    RawEnvelope::new(signed.payload(), &signature)
}

#[track_caller]
fn assert_denied(outcome: &Outcome) {
    let denied = matches!(outcome, Outcome::Rejected(text) if text.contains("permission denied"));
    assert!(denied, "{outcome:?}");
}

/// Asserts that no message is ordered twice and that every acknowledged message is ordered.
#[track_caller]
fn assert_none_lost_or_duplicated(world: &Simulation, sent: &[Sent], seed: u64) {
    let ordered = world.ordered();
    for message in sent {
        let times = ordered.get(&message.envelope).copied().unwrap_or(0);
        assert!(times <= 1, "seed {seed}: ordered {times} times");
        if world.is_acknowledged(message.outcome) {
            assert_eq!(times, 1, "seed {seed}: acknowledged and lost");
        }
    }
}

#[test]
fn channel_name_selects_first_leader() {
    for seed in 0..5 {
        assert_eq!(elect(&mut Simulation::new(seed)), 2);
    }
}

#[test]
fn messages_of_all_members_are_ordered_once_and_acknowledged() {
    let mut world = Simulation::new(1);
    world.run_until("a leader", 2, elected);
    let mut sent = Vec::new();
    for number in 0_u64..95 {
        let ack = enqueued_every(2, number);
        sent.push(world.send(number % 3 + 1, &number.to_be_bytes(), ack));
    }
    world.run_until("all responses", 5, all_acknowledged);
    // Wait for the last batch timeout and for replication to the followers.
    world.advance(1000);
    assert_eq!(world.heights().len(), 1);
    world.check_chains();
    assert_none_lost_or_duplicated(&world, &sent, 1);
    let chain = &world.nodes[&1].chain;
    // The channel allows at most ten messages per block, and no block is empty.
    for block in &chain[1..] {
        let count = block.block().data.unwrap().data.len();
        assert!((1..=10).contains(&count));
    }
    assert!(chain.len() <= 1 + 95 / 10 + 4, "{} blocks", chain.len());
}

#[test]
fn submission_without_leader_is_rejected() {
    let mut world = Simulation::new(2);
    let sent = world.send(1, b"early", Ack::Enqueued);
    let expected = Outcome::Rejected("no Raft leader".to_owned());
    assert_eq!(world.outcomes[sent.outcome], expected);
}

/// Replaying Fabric's recorded updates produces the same configurations, consenter ids and Raft
/// indexes in every block.
#[test]
fn config_block_metadata_matches_fabric() {
    let mut world = Simulation::new(3);
    world.run_until("a leader", 2, elected);
    for case in json("config-updates/updates.json").as_array().unwrap() {
        if case["accepted"] != true {
            continue;
        }
        let name = case["name"].as_str().unwrap();
        // The consenter set can only change once all consenters are known to be active.
        world.advance(4000);
        let leader = world.leader().unwrap();
        // Send half of the updates to a follower, which must forward them.
        let mut nodes = world.nodes.iter();
        let follower = nodes.find(|(id, node)| **id != leader && node.halted.is_none());
        let receiver = match follower {
            Some((id, _)) if case["block_number"].as_u64().unwrap() % 2 == 1 => *id,
            _ => leader,
        };
        let update = RawEnvelope::decode(read_named("config-updates", &case["file"])).unwrap();
        let outcome = world
            .update(receiver, &update)
            .unwrap_or_else(|rejection| panic!("{name}: {rejection}"));
        world.run_until(name, 20, |world| world.outcomes[outcome] != Outcome::Pending);
        assert_eq!(world.outcomes[outcome], Outcome::Acknowledged, "{name}");
        if name.contains("add-consenter-orderer3") {
            world.join(4, leader);
        }
        let number = case["block_number"].as_u64().unwrap();
        world.run_until(name, 20, |world| {
            let mut nodes = world.nodes.values();
            nodes.all(|node| node.halted.is_some() || node.chain.len() as u64 > number)
        });
        let recorded = read_named("config-updates", &case["block"]);
        let recorded: Block = prost::Message::decode(recorded).unwrap();
        let leader = world.leader().unwrap_or(leader);
        let ours = world.nodes[&leader].chain[number as usize].block();
        assert_eq!(
            block::consenter_metadata(&ours).unwrap(),
            block::consenter_metadata(&recorded).unwrap(),
            "{name}"
        );
        assert_eq!(block::last_config(&ours).unwrap(), BlockNumber(number));
    }
    world.check_chains();
    // The removed consenter stops receiving blocks, whether or not it learned of its removal.
    assert!(world.nodes[&1].chain.len() < world.nodes[&2].chain.len());
    assert_eq!(world.nodes[&2].chain.len(), 30);
    assert_ne!(world.nodes[&2].halted, Some(Halt::Removed));
}

/// When the leader's process exits, the followers elect a successor without an election timeout or
/// a split vote.
#[test]
fn failover_takes_at_most_three_heartbeats() {
    let mut elapsed = Vec::new();
    for seed in 0..200 {
        let mut world = Simulation::new(800 + seed);
        world.delay = 3 + seed % 20;
        let first = elect(&mut world);
        // Keep messages in flight, so that one follower may lag.
        for number in 0_u64..seed % 30 {
            world.send(first, &number.to_be_bytes(), Ack::Enqueued);
        }
        world.advance(seed * 7 % 400);
        world.crash(first);
        let died = world.now;
        world.run_until("another leader", 2, elected);
        elapsed.push((world.now - died, seed));
    }
    elapsed.sort();
    println!("{:?}, {:?}", elapsed[100], elapsed[199]);
    assert!(elapsed[199].0 <= 3 * HEARTBEAT, "{elapsed:?}");
}

/// If the network delay equals the second candidate's wait, both candidates campaign at the same
/// time.
#[test]
fn split_vote_resolves_before_election_timeout() {
    let mut slow = Vec::new();
    for seed in 0..200 {
        let mut world = Simulation::new(1_800 + seed);
        world.run_until("a leader", 2, elected);
        world.advance(1_000);
        world.crash(world.leader().unwrap());
        world.delay = u64::try_from(HEARTBEAT.as_millis()).unwrap() / 2;
        let died = world.now;
        world.run_until("another leader", 30, elected);
        let elapsed = world.now - died;
        slow.extend((elapsed >= 10 * HEARTBEAT).then_some((seed, elapsed)));
    }
    assert_eq!(slow, []);
}

/// Both followers of a silent leader may time out at the same tick. That must not cost a second
/// election timeout, of which the longest is 20 heartbeat intervals.
#[test]
fn silent_leader_is_replaced_within_one_election_timeout() {
    let mut slow = Vec::new();
    for seed in 0..200 {
        let mut world = Simulation::new(2_800 + seed);
        world.hides_crashes = true;
        world.delay = 20;
        let first = elect(&mut world);
        world.advance(1_000);
        world.crash(first);
        let died = world.now;
        world.run_until("another leader", 30, elected);
        let elapsed = world.now - died;
        slow.extend((elapsed > 22 * HEARTBEAT).then_some((seed, elapsed)));
    }
    assert_eq!(slow, []);
}

/// A failed port probe or a broken connection does not trigger an election while the leader's
/// heartbeats arrive.
#[test]
fn failed_probe_does_not_depose_active_leader() {
    for seed in 0..20 {
        let mut world = Simulation::new(900 + seed);
        world.false_alarm_percent = 50 + seed % 2 * 50;
        world.delay = 3 + seed % 4 * 10;
        world.run_until("a leader", 2, elected);
        let leader = world.leader();
        for _ in 0..100 {
            world.advance(100);
            assert_eq!(world.leader(), leader, "seed {seed}");
        }
        assert_eq!(world.nodes[&1].core.gauges().leader_changes, 1);
    }
}

/// A follower's clients see a leader crash only as a delay.
#[test]
fn forwarded_messages_survive_leader_crash() {
    for seed in 0..tier::scale(6, 50) {
        let mut world = Simulation::new(1_000 + seed);
        world.basic_leader_percent = 0;
        world.delay = 3 + seed % 20;
        world.run_until("a leader", 2, elected);
        world.advance(1_000);
        let first = world.leader().unwrap();
        let through = first % 3 + 1;
        let mut sent = Vec::new();
        for number in 0_u64..200 {
            sent.push(world.send(through, &number.to_be_bytes(), Ack::Committed));
            if number == 60 + seed {
                world.crash(first);
            }
            world.advance(2 + seed % 3);
        }
        world.run_until("all responses", 5, all_answered);
        assert!(all_acknowledged(&world), "seed {seed}");
        assert_none_lost_or_duplicated(&world, &sent, seed);
    }
}

/// Crashes and restarts the leader under load in committed mode. Acknowledged messages are ordered
/// exactly once, no message is ordered twice, and all chains agree.
#[test]
fn leader_crash_loses_no_acknowledged_message() {
    for seed in 0..20 {
        let mut world = Simulation::new(100 + seed);
        let first = elect(&mut world);
        let mut sent = Vec::new();
        for number in 0_u64..60 {
            if let Some(node) = world.nodes.keys().nth((number % 3) as usize).copied() {
                sent.push(world.send(node, &number.to_be_bytes(), Ack::Committed));
            }
            world.advance(1 + seed * 3);
            if number == 30 {
                world.crash(first);
            }
        }
        // Failover is guaranteed within two election timeouts.
        world.run_until("another leader", 2 * 10 * 200 / 1000 + 1, elected);
        assert_ne!(world.leader(), Some(first));
        world.commit(world.leader().unwrap(), "after", 5);
        world.restart(first);
        world.run_until("the former leader's return", 20, converged);
        world.advance(2000);
        world.check_chains();
        assert_none_lost_or_duplicated(&world, &sent, seed);
    }
}

/// A partitioned leader steps down. After it reconnects, the next leader orders the messages that
/// it had accepted, exactly once and in either acknowledgement mode.
#[test]
fn deposed_leader_forwards_accepted_messages() {
    for seed in 0..20 {
        let mut world = Simulation::new(200 + seed);
        let first = elect(&mut world);
        let mut sent = Vec::new();
        for number in 0_u64..40 {
            sent.push(world.send(first, &number.to_be_bytes(), enqueued_every(2, number)));
            if number == 20 {
                world.cut_off(first);
            }
            world.advance(seed);
        }
        wait_for_other_leader(&mut world, first, 10);
        // A block from the new leader settles the outcome of the old leader's proposals. Test with
        // and without one.
        if seed % 2 == 0 {
            world.send(world.leader().unwrap(), b"meanwhile", Ack::Committed);
        }
        world.advance(1000);
        world.cut.clear();
        world.run_until("all outcomes", 80, |world| converged(world) && all_answered(world));
        world.advance(2000);
        world.check_chains();
        assert!(all_answered(&world), "seed {seed}");
        assert_none_lost_or_duplicated(&world, &sent, seed);
    }
}

/// Checks safety during faults and liveness afterwards. The faults are message loss, delay and
/// duplication, partitions, crashes with torn writes, disk failures, and changes of configuration
/// and consenters.
#[test]
fn chains_agree_under_random_faults() {
    let mut faults = BTreeSet::new();
    for seed in tier::seeds(40, 2_000) {
        let run = std::panic::catch_unwind(|| run_schedule(seed));
        faults.extend(run.unwrap_or_else(|panic| {
            println!(
                "to replay: TEST_SEED={seed} ./scripts/test -p quorate-orderer \
                 --run-ignored only channel::replay_seed"
            );
            std::panic::resume_unwind(panic)
        }));
    }
    let all = [
        Fault::Crash,
        Fault::CrashAll,
        Fault::Partition,
        Fault::DiskFailure,
        Fault::ConfigUpdate,
        Fault::NewConsenter,
        Fault::SnapshotCatchUp,
    ];
    assert_eq!(faults, BTreeSet::from(all));
}

#[test]
#[ignore = "replays the seed in TEST_SEED"]
fn replay_seed() {
    run_schedule(tier::replay_seed());
}

/// The faults that a schedule picks at random. Network fault rates are derived from the seed in
/// [`FaultRun::new`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Crash,
    CrashAll,
    Partition,
    DiskFailure,
    ConfigUpdate,
    NewConsenter,
    SnapshotCatchUp,
}

/// The recorded configuration updates that a fault run sends, in order.
const UPDATES: [&str; 4] = [
    "01-batch-size",
    "02-batch-timeout-by-org1-client",
    "03-orderer-addresses",
    "04-add-consenter-orderer3",
];

struct FaultRun {
    world: Simulation,
    sent: Vec<Sent>,
    number: u64,
    /// The outcome index and the `UPDATES` index of each submitted update.
    updates: Vec<(usize, usize)>,
    faults: BTreeSet<Fault>,
}

impl FaultRun {
    fn new(seed: u64) -> Self {
        let mut world = match seed % 5 {
            // Take snapshots frequently.
            0 => Simulation::with_genesis(1000 + seed, genesis_with_snapshots_every(4_000)),
            _ => Simulation::new(1000 + seed),
        };
        world.loss = seed % 4 * 5;
        world.duplicates = seed % 3 * 10;
        world.delay = 3 + seed % 7 * 20;
        world.false_alarm_percent = seed % 4 * 10;
        Self { world, sent: Vec::new(), number: 0, updates: Vec::new(), faults: BTreeSet::new() }
    }

    fn random_node(&mut self) -> Option<u64> {
        let ids: Vec<u64> = self.world.nodes.keys().copied().collect();
        (!ids.is_empty()).then(|| ids[self.world.rng.random_range(0..ids.len())])
    }

    fn send(&mut self, count: u64) {
        for _ in 0..count {
            let Some(node) = self.random_node() else {
                return;
            };
            self.number += 1;
            let data = self.number.to_be_bytes();
            let ack = enqueued_every(3, self.number);
            self.sent.push(self.world.send(node, &data, ack));
        }
    }

    /// Sends the next configuration update to a random node.
    fn update(&mut self) {
        let Some(node) = self.random_node() else {
            return;
        };
        let Some(view) = &self.world.nodes[&node].view else {
            return;
        };
        let next = view.config.sequence() as usize;
        if let Some(name) = UPDATES.get(next)
            && let Ok(outcome) = self.world.update(node, &recorded_update(name))
        {
            self.updates.push((outcome, next));
            self.faults.insert(Fault::ConfigUpdate);
        }
    }

    /// Starts the fourth consenter once a node has applied the update that adds it.
    fn start_new_consenter(&mut self) {
        if self.world.nodes.contains_key(&4) || self.world.down.contains_key(&4) {
            return;
        }
        let knows = |id: &u64| {
            let view = self.world.nodes[id].view.as_ref();
            view.is_some_and(|view| view.consenters.contains(&RaftId(4)))
        };
        if let Some(source) = self.world.nodes.keys().copied().find(|id| knows(id)) {
            self.world.join(4, source);
            self.faults.insert(Fault::NewConsenter);
        }
    }

    fn inject_fault(&mut self) {
        let world = &mut self.world;
        let victim = world.rng.random_range(0..4) + 1;
        let alive = world.nodes.contains_key(&victim);
        match world.rng.random_range(0..24) {
            0 if world.down.is_empty() && alive => {
                world.crash(victim);
                self.faults.insert(Fault::Crash);
            }
            1 | 2 => {
                if let Some(id) = world.down.keys().next().copied() {
                    world.restart(id);
                }
            }
            3 => {
                world.cut_off(victim);
                self.faults.extend(alive.then_some(Fault::Partition));
            }
            4 | 5 => world.cut.clear(),
            6 if world.down.is_empty() => {
                world.break_disk(victim);
                self.faults.extend(alive.then_some(Fault::DiskFailure));
            }
            7 if world.rng.random_bool(0.1) => {
                let all: Vec<u64> = world.nodes.keys().copied().collect();
                all.into_iter().for_each(|id| world.crash(id));
                self.faults.insert(Fault::CrashAll);
            }
            8 => self.update(),
            _ => {
                let count = world.rng.random_range(0..8);
                self.send(count);
            }
        }
    }

    fn stop_faults(&mut self) {
        let world = &mut self.world;
        world.loss = 0;
        world.duplicates = 0;
        world.cut.clear();
        for node in world.nodes.values() {
            node.repair_disk();
        }
        while let Some(id) = world.down.keys().next().copied() {
            world.restart(id);
        }
    }
}

/// Runs one schedule and returns the kinds of fault that occurred in it.
fn run_schedule(seed: u64) -> BTreeSet<Fault> {
    let mut run = FaultRun::new(seed);
    for _ in 0..60 {
        run.inject_fault();
        run.start_new_consenter();
        let delay = run.world.rng.random_range(0..900);
        run.world.advance(delay);
    }
    run.world.check_chains();
    run.stop_faults();
    for _ in 0..60 {
        run.start_new_consenter();
        run.world.advance(1_000);
        if converged(&run.world) {
            break;
        }
    }
    let mut world = run.world;
    let mut faults = run.faults;
    world.run_until("recovery", 1, converged);
    let leader = world.leader().unwrap();
    world.commit(leader, "last", 20);
    world.run_until("all followers", 20, |world| world.heights().len() == 1);
    world.check_chains();
    let ordered = world.ordered();
    for sent in &run.sent {
        let times = ordered.get(&sent.envelope).copied().unwrap_or(0);
        assert!(times <= 1, "seed {seed}: ordered {times} times");
        if sent.ack == Ack::Committed && world.is_acknowledged(sent.outcome) {
            assert_eq!(times, 1, "seed {seed}: acknowledged and lost");
        }
    }
    let sequence = world.view(leader).config.sequence();
    for (outcome, update) in run.updates {
        let lost = world.is_acknowledged(outcome) && sequence <= update as u64;
        assert!(!lost, "seed {seed}: an acknowledged update is lost");
    }
    if world.nodes.values().any(|node| node.catch_up_requests > 0) {
        faults.insert(Fault::SnapshotCatchUp);
    }
    faults
}

/// Submits a full block of messages to the leader and waits until they are committed.
fn order_a_block(world: &mut Simulation, leader: u64) {
    let first = world.outcomes.len();
    for number in 0_u64..10 {
        world.send(leader, &padded(number, 300), Ack::Committed);
    }
    world.run_until("a block", 20, |world| {
        let mut outcomes = world.outcomes[first..].iter();
        outcomes.all(|outcome| *outcome == Outcome::Acknowledged)
    });
}

fn padded(number: u64, padding: usize) -> Vec<u8> {
    [number.to_be_bytes().to_vec(), vec![7; padding]].concat()
}

/// A member that falls behind the compacted WAL receives a snapshot and fetches the missing blocks
/// from the other members.
#[test]
fn lagging_member_catches_up_by_snapshot() {
    for seed in 0..tier::scale(4, 10) {
        let mut world = Simulation::with_genesis(300 + seed, genesis_with_snapshots_every(10_000));
        let leader = elect(&mut world);
        let away = leader % 3 + 1;
        // Crash the member for even seeds, and partition it for odd seeds.
        if seed % 2 == 0 {
            world.crash(away);
        } else {
            world.cut_off(away);
        }
        for number in 0_u64..120 {
            world.send(leader, &padded(number, 900), Ack::Committed);
            world.advance(20);
        }
        world.run_until("all responses", 5, all_acknowledged);
        assert!(world.nodes[&leader].snapshots > 5);
        if seed % 2 == 0 {
            world.restart(away);
        } else {
            world.cut.clear();
        }
        // Ordering continues while the member catches up.
        for number in 200_u64..230 {
            let leader = world.leader().unwrap_or(leader);
            world.send(leader, &padded(number, 900), Ack::Committed);
            world.advance(30);
        }
        world.run_until("catch-up", 30, converged);
        world.advance(1000);
        assert_eq!(world.heights().len(), 1);
        world.check_chains();
        assert!(world.nodes[&away].snapshots >= 1);
    }
}

/// A configuration block that raises the snapshot interval is compared with the new interval, so
/// its own size does not trigger a snapshot.
#[test]
fn new_snapshot_interval_applies_to_its_own_block() {
    let genesis = genesis_with_snapshots_every(4_000);
    for (bytes, snapshots) in [(5_000, 1), (1 << 20, 0)] {
        let mut world = Simulation::with_genesis(1_600, genesis.clone());
        let leader = elect(&mut world);
        let update = options_update(&genesis, |options| options.snapshot_interval_size = bytes);
        world.update(leader, &update).unwrap();
        world.run_until("the block everywhere", 5, |world| {
            world.nodes.values().all(|node| node.chain.len() == 2)
        });
        for node in world.nodes.values() {
            assert_eq!(node.snapshots, snapshots, "{bytes}");
        }
    }
}

/// Applies a recorded update once all consenters are known to be active, and returns the leader
/// that received it.
fn apply_update(world: &mut Simulation, name: &str) -> u64 {
    world.advance(4000);
    let leader = world.leader().unwrap();
    let outcome = world.update(leader, &recorded_update(name)).unwrap();
    world.run_until_acknowledged(name, 20, outcome);
    leader
}

/// Grows the channel to Raft ids 1 to 4 by applying the recorded updates that precede the removal
/// of id 1.
fn grow_to_four(world: &mut Simulation) {
    world.run_until("a leader", 2, elected);
    for name in UPDATES.into_iter().chain(["05-orderer-endpoints"]) {
        let leader = apply_update(world, name);
        if name.contains("add") {
            world.join(4, leader);
        }
    }
    world.run_until("the fourth member", 20, |world| world.heights().len() == 1);
}

/// A member learns of its removal while it still lacks the block that removes it. It must keep its
/// Raft state until it has that block. Otherwise its chain would make it restart as a new member
/// that could vote for any candidate.
#[test]
fn member_removed_during_catch_up_is_evicted() {
    for seed in 0..5 {
        let mut world = Simulation::new(1_100 + seed);
        // A short delay ensures that members receive entries before they learn that the entries are
        // committed.
        world.delay = 1;
        grow_to_four(&mut world);
        let leader = world.leader().unwrap();
        assert_ne!(leader, 1);
        world.cut_off(1);
        for _ in 0..10 {
            order_a_block(&mut world, leader);
        }
        world.snapshot(leader);
        world.pull_delay = NEVER;
        world.cut.clear();
        world.run_until("a snapshot", 20, |world| world.nodes[&1].catch_up_requests > 0);
        world.advance(4000);
        let removal = recorded_update("06-remove-consenter-orderer0");
        world.update(leader, &removal).unwrap();
        world.run_until("the removal", 20, |world| world.nodes[&1].halted.is_some());
        let number = world.nodes[&leader].chain.len() as u64 - 1;
        let evicted = Halt::Evicted(BlockNumber(number));
        assert_eq!(world.nodes[&1].halted, Some(evicted), "seed {seed}");
        assert!(world.nodes[&1].chain.len() as u64 <= number);
    }
}

/// An orderer's ledger is replaced by a fork of the same height. The orderer detects the mismatch
/// with its WAL or snapshot and halts the channel.
#[test]
fn forked_ledger_is_detected() {
    for has_snapshot in [false, true] {
        let mut world = Simulation::new(1_400);
        let leader = elect(&mut world);
        let victim = leader % 3 + 1;
        order_a_block(&mut world, leader);
        order_a_block(&mut world, leader);
        world.advance(1_000);
        if has_snapshot {
            world.snapshot(victim);
            assert_eq!(world.nodes[&victim].snapshots, 1);
            world.advance(1_000);
        }
        let mut chain = world.nodes[&victim].chain.clone();
        assert_eq!(chain.len(), world.nodes[&leader].chain.len());
        let decided = chain.pop().unwrap();
        let before = chain.last().unwrap();
        let mut other = block::new_block(decided.number(), before.header_hash(), Vec::new());
        other.metadata = before.block().metadata;
        let other = StoredBlock::new(&other).unwrap();
        chain.push(other.clone());
        world.crash(victim);
        world.down.get_mut(&victim).unwrap().0 = chain;
        world.restart(victim);
        world.run_until("the channel halt", 5, |world| world.nodes[&victim].halted.is_some());
        let Some(Halt::Failed(reason)) = &world.nodes[&victim].halted else {
            panic!("{}", world.describe());
        };
        for fragment in [
            format!("block {} has", decided.number()),
            hex::encode(other.header_hash()),
            hex::encode(decided.header_hash()),
        ] {
            assert!(reason.contains(&fragment), "{reason}");
        }
        assert_eq!(world.nodes[&leader].halted, None);
    }
}

/// One consenter is restored from a later copy than the others, and starts last.
#[test]
fn follower_ahead_of_its_leader_is_reported_before_the_fork() {
    for (blocks, has_new_term) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut later = Simulation::new(1_401);
        let leader = elect_with_active_consenters(&mut later);
        let victim = leader % 3 + 1;
        for _ in 0..blocks {
            order_a_block(&mut later, leader);
        }
        later.advance(1_000);
        later.crash(victim);
        later.restart(victim);
        later.advance(5_000);
        assert_eq!(later.nodes[&victim].core.divergence(), None);
        let chain = later.nodes[&victim].chain.clone();
        later.crash(victim);
        let (_, disk) = later.down.remove(&victim).unwrap();

        let mut world = Simulation::new(1_401);
        assert_eq!(elect_with_active_consenters(&mut world), leader);
        world.crash(victim);
        if has_new_term {
            world.crash(leader);
            world.restart(leader);
            world.run_until("a new leader", 20, elected);
        }
        world.down.insert(victim, (chain, disk));
        world.restart(victim);
        world.run_until("the report", 10, |world| {
            world.nodes[&victim].core.divergence() == Some(Divergence::AheadOfLeader)
        });
        assert_eq!(world.nodes[&world.leader().unwrap()].core.divergence(), None);
    }
}

/// Forces elections until `id` is the leader, and waits until it knows the active consenters.
fn force_leader(world: &mut Simulation, id: u64) {
    while world.leader() != Some(id) {
        let leader = world.leader().unwrap();
        world.cut_off(leader);
        wait_for_other_leader(world, leader, 20);
        world.cut.clear();
        world.run_until("agreement on the leader", 20, elected);
    }
    world.advance(4000);
}

/// An update that removes the leader is proposed after a leadership transfer and acknowledged on
/// commit. It is not lost even if no successor is reachable at first.
#[test]
fn an_update_that_removes_the_leader_is_not_lost() {
    for seed in 0..tier::scale(4, 10) {
        let mut world = Simulation::new(400 + seed);
        grow_to_four(&mut world);
        force_leader(&mut world, 1);
        let removal = recorded_update("06-remove-consenter-orderer0");
        let outcome = world.update(1, &removal).unwrap();
        if seed % 2 == 1 {
            // No successor is reachable for a while.
            world.cut_off(1);
            world.advance(1500);
            world.cut.clear();
        }
        world.run_until("the removal", 60, |world| world.outcomes[outcome] != Outcome::Pending);
        assert!(world.is_acknowledged(outcome), "seed {seed}");
        wait_for_other_leader(&mut world, 1, 30);
        let leader = world.leader().unwrap();
        assert_eq!(world.view(leader).consenters[..], [2, 3, 4].map(RaftId));
        world.commit(leader, "after", 20);
        world.check_chains();
    }
}

/// On graceful shutdown the leader transfers leadership promptly and loses no acknowledged message,
/// even if another member has just crashed.
#[test]
fn resigning_leader_transfers_promptly() {
    for seed in 0..tier::scale(10, 40) {
        let mut world = Simulation::new(900 + seed);
        // All leaders check the term of forwarded messages, so a follower can safely resend them to
        // the new leader.
        world.basic_leader_percent = 0;
        let leader = elect_with_active_consenters(&mut world);
        let follower = leader % 3 + 1;
        let other = (leader + 1) % 3 + 1;
        let mut sent = Vec::new();
        for number in 0_u64..100 {
            let (node, ack) = match number % 2 {
                0 => (leader, Ack::Enqueued),
                _ => (follower, Ack::Committed),
            };
            sent.push(world.send(node, &number.to_be_bytes(), ack));
            world.advance(1);
        }
        if seed % 2 == 1 {
            world.crash(other);
        }
        let requested_at = world.now;
        world.resign(leader);
        world.run_until("the resignation", 2, |world| {
            world.nodes[&leader].core.is_ready_for_shutdown()
        });
        let taken = world.now - requested_at;
        let limit = HEARTBEAT * if seed % 2 == 1 { 3 } else { 1 };
        assert!(taken <= limit, "seed {seed}: {taken:?}");
        let next = world.leader().unwrap();
        assert_ne!(next, leader);
        world.crash(leader);
        if seed % 2 == 1 {
            world.restart(other);
        }
        world.run_until("all responses", 5, |world| {
            let mut of_follower = sent.iter().skip(1).step_by(2);
            of_follower.all(|message| world.is_acknowledged(message.outcome))
        });
        world.advance(1000);
        assert_none_lost_or_duplicated(&world, &sent, seed);
        world.check_chains();
    }
}

/// Raft rejects proposals during a leadership transfer, but earlier proposals still commit.
/// Proposing those again would order their messages twice.
#[test]
fn failed_leader_transfer_creates_no_duplicates() {
    let mut world = Simulation::new(1_500);
    let leader = elect_with_active_consenters(&mut world);
    world.loss = 100;
    for number in 0_u64..10 {
        world.send(leader, &number.to_be_bytes(), Ack::Committed);
    }
    world.resign_with(leader, &recorded_update("01-batch-size"));
    // The leader tries each follower in turn and remains the leader, because no election timeout
    // has expired.
    world.advance(1_000);
    assert_eq!(world.leader(), Some(leader));
    let mut outcomes = world.outcomes.iter();
    assert!(outcomes.all(|outcome| *outcome == Outcome::Pending));

    world.loss = 0;
    world.run_until("the resignation", 20, |world| {
        world.nodes[&leader].core.is_ready_for_shutdown()
    });
    assert!(all_acknowledged(&world));
    assert!(world.ordered().values().all(|times| *times == 1));
    // The genesis block, the messages and the update.
    assert_eq!(world.nodes[&leader].chain.len(), 3);
    world.check_chains();
}

/// The leader verifies every unverified message, whether it was submitted directly or forwarded.
#[test]
fn leader_verifies_unverified_messages() {
    let mut world = Simulation::new(501);
    let leader = elect_with_active_consenters(&mut world);
    let mut expected = Vec::new();
    for round in 0..20 {
        for node in 1..=3 {
            let mut envelope = world.envelope(format!("{round} at {node}").as_bytes());
            let good = round % 2 == 0;
            if !good {
                envelope = with_bad_signature(&envelope);
            }
            let encoded = envelope.encoded().clone();
            let outcome = world.submit_validated_at(node, envelope, None, Ack::Committed);
            // A simulated follower only learns that its message was forwarded, not whether the
            // leader accepted it.
            expected.push((outcome, encoded, good, node == leader));
        }
    }
    world.run_until("ordering of the valid messages", 20, |world| {
        expected
            .iter()
            .all(|(outcome, _, good, _)| !good || world.outcomes[*outcome] == Outcome::Acknowledged)
    });
    let ordered = world.ordered();
    for (outcome, encoded, good, here) in expected {
        assert_eq!(ordered.get(&encoded).copied(), good.then_some(1));
        if !good && here {
            assert_denied(&world.outcomes[outcome]);
        }
    }
    world.check_chains();
}

/// If a round trip exceeds the election timeout, no leader is elected and no update can repair the
/// channel. Overriding the tick interval locally restores a leader.
#[test]
fn tick_override_restores_leader() {
    let genesis = genesis_with(|options| options.tick_interval = "40us".to_owned());
    let mut world = Simulation::with_genesis(1_300, genesis);
    world.advance(50);
    for node in world.nodes.values() {
        assert_eq!(node.core.gauges().leader_changes, 0);
    }

    world.channel_options.tick_interval_override = Some(Duration::from_millis(500));
    for id in 1..=3 {
        world.crash(id);
    }
    for id in 1..=3 {
        world.restart(id);
    }
    world.run_until("a leader", 60, elected);
    world.advance(1_000);
    // The election timeout is now five seconds. A follower waits that long, not one tick, before it
    // forwards an update again.
    world.delay = 2_000;
    let follower = world.leader().unwrap() % 3 + 1;
    let update = recorded_update("01-batch-size");
    let outcome = world.update(follower, &update).unwrap();
    world.run_until_acknowledged("the update", 60, outcome);
    let forwards = world.nodes[&follower].forwards;
    assert!(forwards <= 5, "{forwards}");
}

#[test]
fn max_inflight_blocks_is_enforced() {
    for limit in [1, 4] {
        let genesis = genesis_with(|options| options.max_inflight_blocks = limit);
        let mut world = Simulation::with_genesis(1_302, genesis);
        world.delay = 20;
        world.run_until("a leader", 5, elected);
        world.advance(1_000);
        let leader = world.leader().unwrap();
        for number in 0_u64..100 {
            world.send(leader, &number.to_be_bytes(), Ack::Committed);
        }
        let mut undecided = 0;
        while world.outcomes.contains(&Outcome::Pending) {
            let status = world.nodes[&leader].core.raft_status().status;
            undecided = undecided.max(status.last.entries_since(status.applied));
            world.step();
        }
        assert_eq!(undecided, u64::from(limit));
    }
}

/// Extreme tick settings prevent an election but do not crash the orderers.
#[test]
fn extreme_tick_settings_do_not_panic() {
    let genesis = genesis_with(|options| {
        options.tick_interval = "2562047h".to_owned();
        options.heartbeat_tick = u32::MAX - 1;
        options.election_tick = u32::MAX;
    });
    let mut world = Simulation::with_genesis(1_301, genesis);
    world.advance(1_000);
    assert_eq!((world.nodes.len(), world.leader()), (3, None));
}

/// A message that was queued behind a configuration update is validated again under the new
/// configuration.
#[test]
fn queued_messages_are_revalidated_after_update() {
    let mut world = Simulation::new(500);
    let leader = elect_with_active_consenters(&mut world);
    let update = recorded_update("01-batch-size");
    let update = world.update(leader, &update).unwrap();
    // The message was accepted under the old configuration, so its signature is verified again
    // under the new one.
    let good = world.send(leader, b"good", Ack::Committed);
    let bad = with_bad_signature(&world.envelope(b"bad"));
    let bad = world.submit(leader, bad, Ack::Committed);
    world.run_until("all responses", 5, all_answered);
    assert_eq!(world.outcomes[update], Outcome::Acknowledged);
    assert_eq!(world.outcomes[good.outcome], Outcome::Acknowledged);
    assert_denied(&world.outcomes[bad]);
    // The configuration update has a block of its own.
    let chain = &world.nodes[&leader].chain;
    assert_eq!(chain[1].block().data.unwrap().data.len(), 1);
    assert!(block::is_config(&chain[1].block()));
    assert_eq!(chain.len(), 3);
}

/// The leader crashes between the configuration block that adds a consenter and the corresponding
/// Raft membership change. The next leader completes the change, and the new consenter
/// participates.
#[test]
fn next_leader_completes_membership_change() {
    for seed in 0..20 {
        let mut world = Simulation::new(600 + seed);
        world.run_until("a leader", 2, elected);
        for name in &UPDATES[..3] {
            apply_update(&mut world, name);
        }
        world.advance(4000);
        let leader = world.leader().unwrap();
        let update = recorded_update("04-add-consenter-orderer3");
        world.update(leader, &update).unwrap();
        for _ in 0..seed * 2 {
            world.step();
        }
        world.crash(leader);
        // Two of three members can elect a leader. If the change commits, two of four cannot until
        // the new consenter starts.
        world.advance(12_000);
        let next = *world.nodes.keys().next().unwrap();
        if world.nodes[&next].chain.len() < 5 {
            // The update was neither committed nor acknowledged.
            let again = world.update(next, &update);
            assert!(again.is_err_and(|rejection| rejection.info.contains("quorum loss")));
            continue;
        }
        world.join(4, next);
        world.run_until("catch-up of the new consenter", 60, converged);
        world.commit(world.leader().unwrap(), "with the newcomer's vote", 20);
        world.restart(leader);
        world.run_until("catch-up of all members", 20, converged);
        world.check_chains();
        assert_eq!(world.view(leader).consenters[..], [1, 2, 3, 4].map(RaftId));
    }
}

/// A member is elected while it fetches blocks. The first entry of its term overflows its buffer of
/// committed entries, so it must fetch those blocks too before it can serve.
#[test]
fn leader_elected_during_catch_up_serves_afterwards() {
    /// The number of committed entries that a member buffers while it fetches blocks.
    const KEPT: u64 = 64;

    let mut world = Simulation::with_genesis(1_200, genesis_with_snapshots_every(10_000));
    let leader = elect(&mut world);
    // The lower id is chosen as successor if both followers are equally up to date.
    let candidate = if leader == 1 { 2 } else { 1 };
    let status = |world: &Simulation, id: u64| world.nodes[&id].core.raft_status().status;
    world.cut_off(candidate);
    for _ in 0..10 {
        order_a_block(&mut world, leader);
    }
    world.pull_delay = NEVER;
    world.cut.clear();
    world.run_until("a snapshot", 20, |world| world.nodes[&candidate].catch_up_requests > 0);
    let kept = |world: &Simulation| {
        let candidate = status(world, candidate);
        candidate.commit.entries_since(candidate.applied)
    };
    let is_level =
        |world: &Simulation| status(world, candidate).commit == status(world, leader).commit;
    world.run_until("the entries after it", 20, is_level);
    while kept(&world) < KEPT {
        order_a_block(&mut world, leader);
        world.run_until("replication to the candidate", 20, is_level);
    }
    assert_eq!(kept(&world), KEPT);
    world.advance(4000);

    world.pull_delay = 3;
    world.resign(leader);
    world.run_until("the candidate's election", 5, |world| world.leader() == Some(candidate));
    world.commit(candidate, "to the new leader", 20);
    world.check_chains();
}

/// If blocks commit faster than a lagging member can fetch them, the member buffers a limited
/// number and fetches the rest.
#[test]
fn slow_member_eventually_catches_up() {
    for seed in 0..tier::scale(1, 4) {
        let mut world = Simulation::with_genesis(700 + seed, genesis_with_snapshots_every(10_000));
        world.pull_delay = 6000;
        let leader = elect(&mut world);
        let away = leader % 3 + 1;
        world.crash(away);
        for round in 0_u64..300 {
            if round == 60 {
                world.restart(away);
            }
            for number in 0_u64..10 {
                let data = [&round.to_be_bytes()[..], &number.to_be_bytes(), &[7; 300]].concat();
                world.send(leader, &data, Ack::Committed);
            }
            world.advance(20);
        }
        assert_eq!(world.nodes[&leader].chain.len(), 301);
        assert!(
            world.nodes[&away].chain.len() < 200,
            "the member should still lag: {}",
            world.describe()
        );
        world.run_until("the slow member", 900, |world| world.heights().len() == 1);
        let requests = world.nodes[&away].catch_up_requests;
        assert!(requests > 1, "{}", world.describe());
        world.check_chains();
    }
}

#[test]
fn oversized_config_block_is_rejected_and_ordering_continues() {
    let mut world = Simulation::new(1);
    let leader = elect_with_active_consenters(&mut world);
    let update = options_update(&world.nodes[&leader].chain[0], |options| {
        options.max_inflight_blocks += 1;
    });
    let outcome = world.padded_update(leader, &update, quorate_consensus::MAX_ENTRY_BYTES);
    world.commit(leader, "after", 30);
    let outcome = &world.outcomes[outcome];
    assert!(
        matches!(outcome, Outcome::Rejected(reason) if reason.contains("entry size limit")),
        "{outcome:?}"
    );
}

#[test]
fn sole_consenter_leads_before_its_first_tick() {
    let genesis = StoredBlock::decode(read("genesis/fixture1.block")).unwrap();
    let mut world = Simulation::with_genesis(1, genesis);
    for _ in 0..2 {
        let started = world.now;
        world.run_until("a leader", 20, elected);
        assert!(world.now - started < HEARTBEAT / 4);
        world.advance(1_000);
        world.crash(1);
        world.restart(1);
    }
}

#[test]
fn removal_does_not_wait_for_unreachable_consenter() {
    let mut world = Simulation::new(2_000);
    grow_to_four(&mut world);
    // Stop between ticks, when the leader has just received a response from every consenter.
    world.advance(4000);
    let leader = world.leader().unwrap();
    order_a_block(&mut world, leader);
    world.crash(1);
    let started = world.now;
    let removal = recorded_update("06-remove-consenter-orderer0");
    world.update(leader, &removal).unwrap();
    world.run_until("the membership change", 5, |world| {
        world.nodes[&leader].core.raft_status().status.members.len() == 3
    });
    assert!(world.now - started < HEARTBEAT / 2);
}

#[test]
fn unanswered_pre_votes_back_off() {
    let mut world = Simulation::new(2_100);
    let leader = elect_with_active_consenters(&mut world);
    let survivor = leader % 3 + 1;
    world.crash(leader);
    world.crash(survivor % 3 + 1);
    let before = world.nodes[&survivor].sends;
    world.advance(1_800);
    let rounds = (world.nodes[&survivor].sends - before) / 2;
    assert!((3..=7).contains(&rounds), "{rounds}");
}

/// Messages from a Fabric follower keep arriving for a moment after the leader has changed.
#[test]
fn departing_leader_relays_acknowledged_messages() {
    for is_removed in [false, true] {
        let mut world = Simulation::new(2_200);
        grow_to_four(&mut world);
        force_leader(&mut world, 1);
        let mut sent = vec![world.forward_from_fabric(1, b"first")];
        if is_removed {
            let removal = recorded_update("06-remove-consenter-orderer0");
            world.update(1, &removal).unwrap();
        } else {
            world.resign(1);
        }
        let has_left = |world: &Simulation| world.nodes[&1].core.is_ready_for_shutdown();
        for number in 0_u64..100 {
            assert!(!has_left(&world), "{is_removed}");
            sent.push(world.forward_from_fabric(1, &number.to_be_bytes()));
            world.advance(1);
        }
        world.run_until("the departure", 3, |world| {
            has_left(world) || world.view(1).consenters.len() == 3
        });
        world.crash(1);
        world.advance(3_000);
        assert!(all_acknowledged(&world), "{is_removed}");
        assert_none_lost_or_duplicated(&world, &sent, 2_200);
    }
}

#[test]
fn leaderless_member_holds_a_limited_amount_for_the_next_leader() {
    let mut world = Simulation::new(2_300);
    let held = world.forward_from_fabric(1, b"held");
    let direct = world.send(1, b"direct", Ack::Enqueued);
    assert!(matches!(world.outcomes[direct.outcome], Outcome::Rejected(_)));
    world.run_until("the block", 5, |world| world.ordered().contains_key(&held.envelope));

    world.cut_off(1);
    world.advance(5_000);
    let is_held = [(); 2].map(|()| {
        let sent = world.forward_from_fabric(1, &vec![0; 32 << 20]);
        world.is_acknowledged(sent.outcome)
    });
    assert_eq!(is_held, [true, false]);
}
