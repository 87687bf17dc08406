//! The phases of a run: startup, faults under load, and the return to an idle network whose ledgers
//! agree. A key succession under load, a late attack or a restore that only peers can detect may follow.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};

use crate::faults::{self, Faults};
use crate::nodes::{Node, Role, World};
use crate::oracle::{self, Pending};
use crate::os::database::Snapshot;
use crate::trace::{self, SIMULATED_MILLIS, event};
use crate::workload::Workload;
use crate::{archiving, key_succession, operator, random};

const FAULT_PERIOD: Duration = Duration::from_secs(8);

/// The length of the load during which a key is replaced.
const KEY_SUCCESSION_PERIOD: Duration = Duration::from_secs(4);

/// The time in which the network must become idle once the faults have ended.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(400);

/// How long a notary worker polls for the result of a copied request before it cancels the request
/// (decision 0054). The worker adds up its polling intervals, so a skip would not shorten the wait.
const COPY_TIMEOUT: Duration = Duration::from_secs(3_600);

/// A flow waits up to an hour for a silent peer. Polling for that long would take most of the CPU
/// time, so a run with a hostile member pauses all processes for an hour after [`SKIP_INTERVAL`],
/// which then doubles.
const SKIPPED_TIME: Duration = Duration::from_secs(3_700);
const SKIP_INTERVAL: Duration = Duration::from_secs(6);

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

struct Scenario {
    world: Rc<World>,
    workload: Workload,
    skipped: Cell<Duration>,
}

pub(crate) async fn run(templates: &Path, directory: &Path) {
    let world = Rc::new(World::new(templates, directory));
    let scenario = Scenario {
        workload: Workload::new(&world),
        skipped: Cell::default(),
        world: world.clone(),
    };
    let faults = Faults::new(&world);
    join_all(world.nodes.iter().map(Node::start)).await;
    for node in &world.nodes {
        spawn_local(operator::watch(node.clone()));
        if node.role == Role::Worker {
            spawn_local(operator::watch_gaps(node.clone()));
        }
    }
    scenario
        .wait_until("the nodes have started", async || oracle::check_health(&world).await)
        .await;
    for node in world.nodes.iter().filter(|node| !node.is_hostile && random::chance(400)) {
        spawn_local(archiving::watch(world.clone(), node.clone()));
    }
    let backups = Vec::from_iter(world.members().iter().map(|it| (it, it.database.snapshot())));

    scenario.workload.schedule(FAULT_PERIOD);
    faults.run(FAULT_PERIOD).await;
    scenario.settle().await;

    let replaces_key = random::chance(if world.hostile_member().is_some() { 600 } else { 250 });
    if replaces_key {
        scenario.replace_key(&random::pick(&world.members()[..2]), templates).await;
    }
    if let Some(hostile) = world.hostile_member() {
        event!("late submission" => "by {}", hostile.name);
        scenario.workload.submit_everything(hostile, world.effects.kept_transactions());
        scenario.settle().await;
        if world.notary.is_validating {
            scenario.fetch_withheld(random::pick(&world.members()[..2]).as_ref()).await;
        }
    } else if !world.has_lost_flows() && random::chance(400) {
        let (node, backup) = random::pick(&Vec::from_iter(&backups));
        scenario.restore_silently(node, backup).await;
    }
    if world.has_lost_flows() {
        scenario.workload.repeat_requests(random::pick(&world.members()[..2]).as_ref());
        scenario.settle().await;
    }
    let simulated = trace::elapsed() - scenario.skipped.get();
    trace::count(SIMULATED_MILLIS, simulated.as_millis() as u64);
}

impl Scenario {
    /// Waits until the network is idle and healthy, and its ledgers agree.
    async fn settle(&self) {
        let mut next_revert = Instant::now();
        self.wait_until("the network is idle", async || {
            if Instant::now() >= next_revert {
                join_all(self.world.nodes.iter().map(|node| faults::revert_commands(node))).await;
                next_revert = Instant::now() + CHECK_INTERVAL * 6;
            }
            oracle::check_ledgers(&self.world, &self.workload)?;
            oracle::check_health(&self.world).await
        })
        .await;
        oracle::check_results(&self.world, &self.workload);
    }

    async fn wait_until(&self, goal: &str, mut check: impl AsyncFnMut() -> Result<(), Pending>) {
        let mut deadline = Instant::now() + SETTLE_TIMEOUT;
        let mut interval = SKIP_INTERVAL;
        let mut next_skip = Instant::now() + interval;
        while let Err(pending) = check().await {
            let is_in_time = Instant::now() < deadline
                || Instant::now() < deadline + COPY_TIMEOUT
                    && oracle::awaits_only_orphaned_copies(&self.world);
            assert!(is_in_time, "timed out until {goal}: {pending}");
            if Instant::now() >= next_skip && self.may_skip() {
                tracing::info!("{pending}");
                self.skip_time().await;
                deadline += SKIPPED_TIME;
                interval *= 2;
                next_skip = Instant::now() + interval;
            }
            sleep(CHECK_INTERVAL).await;
        }
        event!("{goal}");
    }

    /// A skip would make a flow among honest parties time out.
    fn may_skip(&self) -> bool {
        self.world.hostile_member().is_some()
            && !oracle::awaits_undisturbed_flow(&self.world, &self.workload)
    }

    async fn skip_time(&self) {
        event!("skipped hour" => "all processes pause");
        self.world.nodes.iter().for_each(|node| node.pause(SKIPPED_TIME));
        sleep(SKIPPED_TIME).await;
        self.skipped.set(self.skipped.get() + SKIPPED_TIME);
    }

    /// Replaces a member's key under load. The hostile member then uses the old one.
    async fn replace_key(&self, victim: &Rc<Node>, templates: &Path) {
        self.world.has_key_succession.set(true);
        self.workload.schedule(KEY_SUCCESSION_PERIOD);
        let replace = async {
            sleep(random::millis(0..=KEY_SUCCESSION_PERIOD.as_millis() as u64 / 2)).await;
            let replacing = key_succession::replace_key(&self.world, victim, templates);
            timeout(SETTLE_TIMEOUT, replacing).await.expect("the key succession does not finish");
        };
        let faults = Faults::without_losses(&self.world);
        tokio::join!(replace, faults.run(KEY_SUCCESSION_PERIOD));
        self.settle().await;
        self.workload.schedule_after_cut_off(victim);
        self.settle().await;
    }

    /// Runs a recovery, which must obtain every transaction that pays the node.
    async fn fetch_withheld(&self, node: &Node) {
        event!("fetch of withheld transactions" => "by {}", node.name);
        node.is_recovering.set(true);
        node.stop().await;
        recover(node).await;
        node.has_fetched_withheld.set(true);
        self.settle().await;
    }

    /// Restores a member's first backup without its marks, and without a recovery. Only its
    /// witnesses and deposits can reveal that.
    async fn restore_silently(&self, node: &Node, backup: &Snapshot) {
        faults::restore(node, backup, true).await;
        node.is_stopped.set(false);
        let is_noticed = async || node.is_quarantined().then_some(()).ok_or("it serves".to_owned());
        self.wait_until("the restored node is quarantined", is_noticed).await;
        event!("silent restore" => "of {} is noticed", node.name);
        recover(node).await;
        self.settle().await;
    }
}

/// Recovers a node in a network without faults.
async fn recover(node: &Node) {
    let recovery = timeout(SETTLE_TIMEOUT, operator::recover(node));
    recovery.await.unwrap_or_else(|_| panic!("the recovery of {} does not finish", node.name));
    node.is_recovering.set(false);
}
