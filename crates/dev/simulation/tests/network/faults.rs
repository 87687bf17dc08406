//! Injects faults. Each run has a random subset of the kinds, because some kinds hide others.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quorate_node_config::Mode;
use quorate_runtime::ShutdownReason;
use quorate_runtime::tasks::lock;
use tokio::task::{JoinSet, spawn_local};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::nodes::{Instance, Node, POLL_INTERVAL, Role, World};
use crate::os::database::{FaultRates, Snapshot};
use crate::os::process::{Machine, Process};
use crate::trace::event;
use crate::{operator, random};

/// The counters that a hundred runs must increment.
pub(crate) const COUNTERS: [&str; 22] = [
    "crash",
    "pause",
    "stop",
    "partition",
    "one-way loss",
    "delay",
    "reset",
    "clock step",
    "slow commit",
    "failed write",
    "broken commit",
    "crash at commit",
    "pause at commit",
    "failover",
    "rollback",
    "restore",
    "quarantine",
    "recovery",
    "terminated session",
    "switchover",
    "draining",
    "flow command",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Crash,
    Pause,
    Stop,
    Partition,
    OneWayLoss,
    Delay,
    Reset,
    ClockStep,
    Failover,
    Switchover,
    Draining,
    PauseFlow,
    KillFlow,
}

const KINDS: [Kind; 13] = [
    Kind::Crash,
    Kind::Pause,
    Kind::Stop,
    Kind::Partition,
    Kind::OneWayLoss,
    Kind::Delay,
    Kind::Reset,
    Kind::ClockStep,
    Kind::Failover,
    Kind::Switchover,
    Kind::Draining,
    Kind::PauseFlow,
    Kind::KillFlow,
];

pub(crate) struct Faults {
    world: Rc<World>,
    kinds: Vec<Kind>,
    /// The nodes whose databases lose commits.
    victims: Vec<Rc<Node>>,
}

impl Faults {
    pub(crate) fn new(world: &Rc<World>) -> Rc<Self> {
        let kinds = Vec::from_iter(KINDS.into_iter().filter(|_| random::chance(400)));
        let honest = Vec::from_iter(world.members().iter().filter(|it| !it.is_hostile).cloned());
        // No design can recover what both a member and the notary have lost, or what the notary has
        // lost and a hostile member withholds.
        let victims = match random::between(0..=9) {
            0..5 => Vec::new(),
            5 | 6 if world.hostile_member().is_none() => vec![random::pick(world.notary_nodes())],
            7 => honest,
            _ => vec![random::pick(&honest)],
        };
        for node in &victims {
            node.database.is_synchronous.store(false, Ordering::Relaxed);
        }
        event!(
            "faults: {kinds:?}, victims: {:?}",
            Vec::from_iter(victims.iter().map(|it| it.name))
        );
        Rc::new(Self { world: world.clone(), kinds, victims })
    }

    /// Like [`Self::new`], but no database loses commits.
    pub(crate) fn without_losses(world: &Rc<World>) -> Rc<Self> {
        let kinds = Vec::from_iter(KINDS.into_iter().filter(|_| random::chance(300)));
        event!("faults: {kinds:?}");
        Rc::new(Self { world: world.clone(), kinds, victims: Vec::new() })
    }

    /// Injects faults for `period`, and returns when all of them have ended.
    pub(crate) async fn run(self: &Rc<Self>, period: Duration) {
        let end = Instant::now() + period;
        let rate = |per_mille: u64| random::pick(&[0, 0, per_mille / 4, per_mille]);
        let rates = FaultRates {
            slow_commit: rate(80),
            failed_write: rate(8),
            broken_commit: rate(60),
            crash_at_commit: rate(40),
            pause_at_commit: rate(30),
        };
        event!("{rates:?}");
        self.set_rates(rates, true);
        let mut faults = JoinSet::new();
        for _ in 0..random::between(0..=12) * u64::from(!self.kinds.is_empty()) {
            let this = self.clone();
            let start = Instant::now() + random::millis(0..=period.as_millis() as u64);
            faults.spawn_local(async move {
                sleep_until(start).await;
                let node = random::pick(&this.world.nodes);
                // Flows take milliseconds, so most moments would find the node idle.
                if random::chance(700) {
                    let _ = timeout_at(end, node.database.flow_committed.notified()).await;
                    random::delay(10).await;
                }
                this.inject(random::pick(&this.kinds), &node).await;
            });
        }
        for node in &self.victims {
            spawn_local(lose_commits(node.clone(), end));
        }
        sleep_until(end).await;
        self.set_rates(FaultRates::default(), false);
        faults.join_all().await;
    }

    fn set_rates(&self, rates: FaultRates, is_faulty: bool) {
        self.world.channel.is_faulty.store(is_faulty, Ordering::Relaxed);
        for node in &self.world.nodes {
            *lock(&node.database.faults) = rates;
        }
    }

    async fn inject(&self, kind: Kind, node: &Node) {
        let network = &self.world.network;
        let instance = node.active_instance().filter(|_| random::chance(800));
        let instance = instance.unwrap_or_else(|| random::pick(&node.instances));
        let duration = random::millis(100..=random::pick(&[1_000, 6_000]));
        match kind {
            Kind::Crash | Kind::Pause => {
                let Some(process) = process_on(&instance) else { return };
                if kind == Kind::Crash {
                    event!("crash" => "{process}");
                    return process.kill();
                }
                event!("pause" => "{process} for {duration:?}");
                process.pause(duration);
            }
            Kind::Stop => {
                let Some(running) = instance.running() else { return };
                event!("stop" => "{}", running.os.process);
                return running.tasks.shutdown().request(ShutdownReason::Signal);
            }
            Kind::Partition | Kind::OneWayLoss => self.block(kind, node, &instance, duration),
            Kind::Delay => {
                event!("delay" => "for {duration:?}");
                let usual = network.set_max_delay(random::pick(&[30, 300]));
                sleep(duration).await;
                network.set_max_delay(usual.min(3));
                return;
            }
            Kind::Reset => {
                event!("reset" => "connections");
                return network.reset_connections();
            }
            Kind::ClockStep => {
                let machine = random::pick(&[&instance.machine, &node.database.machine]);
                let size = random::pick(&[500, 5_000, 120_000]);
                let millis = random::between(0..=2 * size) as i64 - size as i64;
                event!("clock step" => "{} by {millis} ms for {duration:?}", machine.name);
                machine.set_clock_offset(millis);
                sleep(duration).await;
                return machine.set_clock_offset(0);
            }
            Kind::Failover if node.database.is_server => {
                event!("failover" => "of {} takes {duration:?}", node.name);
                node.database.fail_over(duration);
            }
            Kind::Failover => return,
            Kind::Switchover => return switch_over(node, &instance, duration).await,
            Kind::Draining => return drain(node, duration).await,
            Kind::PauseFlow | Kind::KillFlow => return self.command_flow(kind, node).await,
        }
        sleep(duration).await;
    }

    /// Cuts an instance off from its database, from its peers, or from both.
    fn block(&self, kind: Kind, node: &Node, instance: &Instance, duration: Duration) {
        let world = &self.world;
        let mut others: Vec<&Arc<Machine>> = Vec::new();
        let (of_database, of_peers) = random::pick(&[(true, false), (false, true), (true, true)]);
        others.extend(of_database.then_some(&node.database.machine));
        if of_peers {
            let share = random::pick(&[500, 1_000]);
            let peers = world.instances().map(|it| &it.machine).chain([&world.channel.machine]);
            others.extend(peers.filter(|_| random::chance(share)));
        }
        others.retain(|other| other.id != instance.machine.id);
        let (counter, directions): (_, &[bool]) = match kind {
            Kind::Partition => ("partition", &[true, false]),
            _ => ("one-way loss", random::pick(&[&[true], &[false]])),
        };
        let names = Vec::from_iter(others.iter().map(|it| &it.name));
        event!(counter => "{} and {names:?} for {duration:?}, outbound: {directions:?}", instance.name);
        for other in others {
            for is_outbound in directions {
                match is_outbound {
                    true => world.network.block(&instance.machine, other, duration),
                    false => world.network.block(other, &instance.machine, duration),
                }
            }
        }
    }

    async fn command_flow(&self, kind: Kind, node: &Node) {
        if node.role != Role::Member {
            return;
        }
        let Some(Ok(flows)) = node.call(async |rpc, caller| rpc.flows(caller).await).await else {
            return;
        };
        if flows.is_empty() {
            return;
        }
        let id = random::pick(&flows).flow_id;
        let is_forced = random::chance(500);
        event!("flow command" => "{kind:?} {id} on {}, forced: {is_forced}", node.name);
        node.has_lost_flows.update(|before| before || kind == Kind::KillFlow);
        node.call(async |rpc, caller| match kind {
            Kind::KillFlow if is_forced => rpc.force_kill_flow(caller, id).await,
            Kind::KillFlow => rpc.kill_flow(caller, id).await,
            _ => rpc.pause_flow(caller, id).await,
        })
        .await;
    }
}

/// Returns the instance's process, or sometimes another one on its machine, such as a recovery.
fn process_on(instance: &Instance) -> Option<Arc<Process>> {
    let mut processes = instance.machine.processes();
    processes.retain(|process| process.is_command);
    processes.extend(instance.running().map(|running| running.os.process.clone()));
    (!processes.is_empty()).then(|| random::pick(&processes))
}

/// Moves the work of an instance to the others, as an operator does for maintenance.
async fn switch_over(node: &Node, instance: &Instance, duration: Duration) {
    let Some(running) = instance.running().filter(|_| node.mode.is_some()) else { return };
    event!("switchover" => "from {}", instance.name);
    let name = || instance.name.clone();
    if node.mode == Some(Mode::HotCold) {
        let generation = running.control.report().report["generation"].as_u64().unwrap_or(0);
        instance.call(async |rpc, caller| rpc.hand_over(caller, name(), generation).await).await;
    } else if node.mode == Some(Mode::HotWarm) && random::chance(500) {
        node.call(async |rpc, caller| rpc.set_instance_preferred(caller, name(), true).await).await;
    } else {
        node.call(async |rpc, caller| rpc.set_instance_drained(caller, name(), true).await).await;
        sleep(duration).await;
        undrain(node).await;
    }
}

/// Turns the draining mode on for a while, in which the node starts no new flows.
async fn drain(node: &Node, duration: Duration) {
    event!("draining" => "{} for {duration:?}", node.name);
    node.call(async |rpc, caller| rpc.set_flows_draining_mode(caller, true).await).await;
    sleep(duration).await;
    node.call(async |rpc, caller| rpc.set_flows_draining_mode(caller, false).await).await;
}

async fn undrain(node: &Node) {
    for name in node.database.column::<String>("SELECT machine FROM leases WHERE drained = 1") {
        node.call(async |rpc, caller| rpc.set_instance_drained(caller, name, false).await).await;
    }
}

/// Reverts the operator's temporary commands. A fault may have lost the first attempt.
pub(crate) async fn revert_commands(node: &Node) {
    undrain(node).await;
    node.call(async |rpc, caller| {
        if rpc.is_flows_draining_mode(caller).await? {
            rpc.set_flows_draining_mode(caller, false).await?;
        }
        rpc.retry_all_paused_flows(caller).await
    })
    .await;
}

/// Takes a snapshot of the node's database, and installs it later. It may do that repeatedly.
async fn lose_commits(node: Rc<Node>, end: Instant) {
    loop {
        for _ in 0..random::between(1..=25) {
            if timeout_at(end, node.database.flow_committed.notified()).await.is_err() {
                return;
            }
        }
        let snapshot = node.database.snapshot();
        let lag = random::millis(0..=random::pick(&[20, 500, 5_000]));
        sleep_until(end.min(Instant::now() + lag)).await;
        if node.is_recovering.get() {
            continue;
        }
        if node.database.is_server && is_detectable(&node, &snapshot) && random::chance(700) {
            event!("rollback" => "of {} to commit {}", node.name, snapshot.last_commit);
            node.has_lost_flows.set(true);
            node.database.restore(&snapshot);
            node.database.fail_over(random::millis(0..=2_000));
        } else {
            restore(&node, &snapshot, random::chance(500)).await;
            operator::recover(&node).await;
            node.is_recovering.set(false);
        }
        if random::chance(700) {
            return;
        }
        while node.is_recovering.get() || operator::has_quarantine_flag(&node) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether every instance notices the loss before it serves. A single instance need not,
/// because nothing that its mark lacks has left it.
fn is_detectable(node: &Node, snapshot: &Snapshot) -> bool {
    let instances = &node.instances;
    let history = node.database.history.read();
    let record = history.node(node.name);
    instances.len() == 1
        || instances.iter().all(|it| record.marked_commit(&it.mark()) > snapshot.last_commit)
}

/// Stops the node and restores a backup. The node stays stopped.
pub(crate) async fn restore(node: &Node, snapshot: &Snapshot, loses_marks: bool) {
    node.has_lost_flows.set(true);
    node.is_recovering.set(true);
    node.stop().await;
    let commit = snapshot.last_commit;
    event!("restore" => "of {} to commit {commit}, without marks: {loses_marks}", node.name);
    node.database.restore(snapshot);
    node.has_lost_marks.update(|before| before || loses_marks);
    for instance in node.instances.iter().filter(|_| loses_marks) {
        let _ = std::fs::remove_file(instance.mark());
    }
}
