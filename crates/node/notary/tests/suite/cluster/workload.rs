//! Clients that send conflicting requests to all workers, the faults of workers, and the check of
//! the recorded history. It works with any [`TestLog`], whose own faults the test injects.
//!
//! The seed determines the faults and their order. Threads and timers still vary between runs.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use quorate_identity::SecureHash;
use quorate_ledger::{NotarisationMessage, TimeWindow, TxId};
use quorate_runtime::Entropy;
use quorate_storage::Engine;
use quorate_testkit::{directory, poll};
use tokio::sync::{RwLock, watch};
use tokio::task::JoinSet;

use super::fixture::{Client, Clocks, Cluster, HOUR, TestLog, WORKERS};
use crate::history::{Decision, Operation, Recorder, Request, check};
use crate::support::{TxSpec, request, spend, state};

/// How far the clocks move while each client gets one decision.
const TIME_PER_ROUND: Duration = Duration::from_millis(200);

/// The shortest average interval between two requests that a worker declines.
const DECLINE_INTERVAL: Duration = Duration::from_millis(2);

/// The size of a group of conflicting transactions, and the number of states that they share.
const GROUP_TRANSACTIONS: usize = 4;
const GROUP_STATES: usize = 4;

/// The average number of requests for each group.
const GROUP_REQUESTS: usize = 16;

/// The only worker whose clock is ever set to a wrong time.
const SKEWED_WORKER: usize = 2;

/// A fault of one worker.
#[derive(Debug, Clone, Copy)]
pub(super) enum WorkerFault {
    Kill,
    Wipe,
    Rollback,
    /// The index is replaced by an earlier copy, and the database stays.
    IndexRollback,
    /// Bytes in the index change while the worker is stopped.
    IndexDamage,
    Partition,
    /// The worker stops running, but its clocks go on.
    Freeze,
    /// The worker and both of its clocks stop, as in a paused virtual machine. The other workers
    /// write nothing meanwhile.
    ShortPause,
    /// The same for so long that the other workers write heartbeats.
    LongPause,
}

pub(super) const WORKER_FAULTS: [WorkerFault; 9] = [
    WorkerFault::Kill,
    WorkerFault::Wipe,
    WorkerFault::Rollback,
    WorkerFault::IndexRollback,
    WorkerFault::IndexDamage,
    WorkerFault::Partition,
    WorkerFault::Freeze,
    WorkerFault::ShortPause,
    WorkerFault::LongPause,
];

/// The size of a workload.
#[derive(Clone, Copy)]
pub(super) struct Size {
    /// Each client has one request in progress, so this limits the size of a batch.
    pub(super) clients_per_worker: usize,
    /// The number of decisions for which [`Workload::run_phase`] waits.
    pub(super) decisions_per_phase: usize,
}

type Transaction = (Arc<Request>, NotarisationMessage);

fn transaction(spec: &TxSpec) -> Transaction {
    let wire = spec.build();
    (Arc::new(Request::from(&wire)), request(&wire, "PartyA"))
}

fn below(random: &Entropy, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

/// Waits until a killed worker's threads have closed its index.
async fn wait_until_closed(index: &Path) {
    let lock = fs::File::open(index.join("lock")).unwrap();
    poll::until("the index is closed", async || lock.try_lock().is_ok()).await;
}

/// The state that all clients share.
struct Clients {
    size: Size,
    client: Client,
    clocks: Clocks,
    recorder: Recorder,
    random: Entropy,
    groups: Mutex<Vec<[Transaction; GROUP_TRANSACTIONS]>>,
    decided: watch::Sender<usize>,
    /// A client holds the read lock during each request, so the write lock suspends all clients.
    gate: RwLock<()>,
}

impl Clients {
    fn count(&self) -> usize {
        WORKERS * self.size.clients_per_worker
    }

    fn new_transaction(&self, group: usize) -> Transaction {
        let mut spec = spend(&[]);
        for number in 0..GROUP_STATES {
            let state = || state(&format!("{group} {number}"));
            match self.random.below(8) {
                0..3 => spec.inputs.push(state()),
                3 => spec.references.push(state()),
                _ => {}
            }
        }
        let is_empty = spec.inputs.is_empty() && spec.references.is_empty();
        if is_empty || self.random.below(4) == 0 {
            // Some of these are valid only by the wrong clock.
            let windows = [
                (-60, 60),
                (-60, 2),
                (-60, 4),
                (3, 60),
                (-60, -3),
                (-2 * HOUR, -60),
                (60, 2 * HOUR),
            ];
            let (from, until) = windows[below(&self.random, windows.len())];
            spec.window = Some(self.clocks.window(from, until));
        }
        transaction(&spec)
    }

    /// Chooses a transaction from a new, recent or arbitrary group. The recent groups are those
    /// that the other workers are deciding for the first time.
    fn choose(&self) -> Transaction {
        let mut groups = self.groups.lock().unwrap();
        let count = groups.len();
        let recent = count.min(self.count() / GROUP_REQUESTS);
        let group = if count == 0 || below(&self.random, GROUP_REQUESTS) == 0 {
            groups.push(std::array::from_fn(|_| self.new_transaction(count)));
            count
        } else if self.random.below(5) < 3 {
            count - 1 - below(&self.random, recent)
        } else {
            below(&self.random, count)
        };
        groups[group][below(&self.random, GROUP_TRANSACTIONS)].clone()
    }

    /// Sends and records one request. Returns whether the worker decided it.
    async fn send(&self, worker: usize, (request, message): Transaction) -> bool {
        let response = self.client.send(worker, message);
        let decision = self.recorder.record(worker, &request, response).await;
        if decision.is_some() {
            self.decided.send_modify(|count| *count += 1);
            self.clocks.advance(TIME_PER_ROUND / self.count() as u32);
        }
        decision.is_some()
    }

    /// Runs one client of `worker` for ever.
    async fn run(self: Arc<Self>, worker: usize) {
        let backoff = DECLINE_INTERVAL * self.size.clients_per_worker as u32;
        loop {
            let is_decided = {
                let _guard = self.gate.read().await;
                self.client.is_running(worker) && self.send(worker, self.choose()).await
            };
            if !is_decided {
                tokio::time::sleep(backoff).await;
            }
        }
    }
}

/// Running clients. They need a runtime with one thread, because they move the clocks.
pub(super) struct Workload {
    clients: Arc<Clients>,
    tasks: JoinSet<()>,
    seed: u64,
    /// Chooses the faults.
    random: Entropy,
}

impl Workload {
    pub(super) fn start(cluster: &Cluster<impl TestLog>, seed: u64, size: Size) -> Self {
        let random = Entropy::seeded(seed);
        let clocks = cluster.clocks.clone();
        let clients = Arc::new(Clients {
            size,
            client: cluster.client.clone(),
            clocks: clocks.clone(),
            recorder: Recorder::new(move || clocks.now()),
            random: Entropy::seeded(random.below(u64::MAX)),
            groups: Mutex::default(),
            decided: watch::Sender::new(0),
            gate: RwLock::default(),
        });
        let client = |number| Arc::clone(&clients).run(number % WORKERS);
        Self { tasks: (0..clients.count()).map(client).collect(), clients, seed, random }
    }

    /// Returns a seeded random number below `bound`.
    pub(super) fn below(&self, bound: usize) -> usize {
        below(&self.random, bound)
    }

    pub(super) fn shuffled<T, const N: usize>(&self, mut items: [T; N]) -> [T; N] {
        for index in 1..N {
            items.swap(index, self.below(index + 1));
        }
        items
    }

    /// Waits until the workers have decided one more phase of requests.
    pub(super) async fn run_phase(&self) {
        let mut decided = self.clients.decided.subscribe();
        let target = *decided.borrow() + self.clients.size.decisions_per_phase;
        let reached = decided.wait_for(|count| *count >= target);
        let reached = tokio::time::timeout(poll::TIMEOUT, reached).await;
        assert!(reached.is_ok(), "the notary has stopped deciding requests");
    }

    /// Sets one worker's clock to a random time, which is sometimes the true one.
    pub(super) fn skew_clock(&self) {
        let skew = [0, 0, -HOUR, HOUR, -10, 10][self.below(6)];
        tracing::info!(skew, "setting the clock of worker {SKEWED_WORKER}");
        self.clients.clocks.skew(SKEWED_WORKER, skew * 1_000);
    }

    /// Injects a fault into a random worker, runs a phase, and heals the fault. Returns when the
    /// worker signs again.
    pub(super) async fn inject(&self, cluster: &mut Cluster<impl TestLog>, fault: WorkerFault) {
        // The fixture can copy only SQLite databases.
        let is_possible = |worker: &usize| {
            let engine = cluster.members[*worker].database.options.url.engine();
            engine == Engine::Sqlite || !matches!(fault, WorkerFault::Rollback)
        };
        let mut workers = std::iter::repeat_with(|| self.below(WORKERS));
        let worker = workers.find(is_possible).unwrap();
        self.skew_clock();
        tracing::info!(?fault, worker, "injecting a fault");
        match fault {
            WorkerFault::Kill | WorkerFault::Wipe => {
                cluster.kill(worker).await;
                if matches!(fault, WorkerFault::Wipe) {
                    cluster.wipe(worker).await;
                }
                self.run_phase().await;
                cluster.start(worker).await;
            }
            WorkerFault::Rollback => {
                cluster.kill(worker).await;
                let backup = cluster.members[worker].database.copy().await;
                cluster.start(worker).await;
                cluster.wait_for_barrier(worker).await;
                self.run_phase().await;
                cluster.kill(worker).await;
                cluster.members[worker].database = Arc::new(backup);
                cluster.start(worker).await;
            }
            WorkerFault::IndexRollback => {
                let index = cluster.members[worker].index();
                let backup = tempfile::tempdir().unwrap();
                cluster.kill(worker).await;
                wait_until_closed(&index).await;
                directory::copy(&index, backup.path()).unwrap();
                cluster.start(worker).await;
                cluster.wait_for_barrier(worker).await;
                self.run_phase().await;
                cluster.kill(worker).await;
                wait_until_closed(&index).await;
                fs::remove_dir_all(&index).unwrap();
                directory::copy(backup.path(), &index).unwrap();
                cluster.start(worker).await;
            }
            WorkerFault::IndexDamage => {
                let index = cluster.members[worker].index();
                cluster.kill(worker).await;
                wait_until_closed(&index).await;
                self.damage_files(&index);
                self.run_phase().await;
                cluster.start(worker).await;
            }
            WorkerFault::Partition => {
                cluster.log.set_partitioned(worker, true);
                self.run_phase().await;
                cluster.log.set_partitioned(worker, false);
            }
            WorkerFault::Freeze => {
                let _frozen = cluster.freeze(worker);
                self.run_phase().await;
            }
            WorkerFault::ShortPause => self.pause(cluster, worker, 3 + self.below(7), false).await,
            WorkerFault::LongPause => self.pause(cluster, worker, 20 + self.below(40), true).await,
        }
        cluster.wait_for_barrier(worker).await;
    }

    /// Changes one byte in about every fourth file below `path`.
    fn damage_files(&self, path: &Path) {
        if path.is_dir() {
            fs::read_dir(path).unwrap().for_each(|entry| self.damage_files(&entry.unwrap().path()));
        } else if self.below(4) == 0 {
            let mut bytes = fs::read(path).unwrap();
            // A journal may end with preallocated space.
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                bytes[self.below(last + 1)] ^= 1 << self.below(8);
                fs::write(path, bytes).unwrap();
            }
        }
    }

    /// Pauses a worker whose clock has just been confirmed, and sends it transactions that expire
    /// during the pause. The clients wait, because their records would reveal the true time.
    async fn pause(
        &self,
        cluster: &Cluster<impl TestLog>,
        worker: usize,
        seconds: usize,
        others_write: bool,
    ) {
        let Clients { clocks, gate, .. } = &*self.clients;
        let suspended = gate.write().await;
        // The paused clock will be the only wrong one.
        clocks.skew(SKEWED_WORKER, 0);
        let within = |window: TimeWindow| spend(&[]).within(window);
        let valid = within(clocks.window(-60, 60)).build();
        cluster.assert_signs(worker, &valid).await;
        let expiring = within(clocks.window(-60, seconds as i64 - 2));
        let frozen = cluster.freeze(worker);
        clocks.pause(worker, Duration::from_secs(seconds as u64));
        for other in (0..WORKERS).filter(|other| others_write && *other != worker) {
            cluster.wait_for_barrier(other).await;
        }
        let requests = (0..4).map(|_| self.clients.send(worker, transaction(&expiring)));
        tokio::join!(biased; join_all(requests), async { drop(frozen) });
        drop(suspended);
        self.run_phase().await;
        clocks.skew(worker, 0);
    }

    /// Stops the clients and the workers, checks the history, and returns its number of decisions.
    pub(super) async fn finish(mut self, mut cluster: Cluster<impl TestLog>) -> usize {
        let _suspended = self.clients.gate.write().await;
        self.tasks.abort_all();
        while let Some(result) = self.tasks.join_next().await {
            assert!(result.unwrap_err().is_cancelled(), "a client has panicked");
        }
        for worker in 0..WORKERS {
            cluster.wait_for_barrier(worker).await;
        }
        cluster.wait_for_equal_digests().await;
        for worker in 0..WORKERS {
            cluster.kill(worker).await;
        }
        check_history(self.seed, self.clients.recorder.history())
    }
}

/// The numbers of operations with each outcome.
#[derive(Debug, Default)]
struct Outcomes {
    signed: usize,
    conflicts: usize,
    /// The conflicts that were sent before the winner was first signed, by another worker.
    races: usize,
    early: usize,
    expired: usize,
    unknown: usize,
}

impl Outcomes {
    fn count(history: &[Operation]) -> Self {
        let mut first_signatures = HashMap::new();
        for operation in history {
            if let Some((end, Decision::Signed)) = operation.returned {
                for input in &operation.request.inputs {
                    let signature = (end.order, operation.worker);
                    let first = first_signatures.entry(*input).or_insert(signature);
                    *first = signature.min(*first);
                }
            }
        }
        let mut counts = Self::default();
        for operation in history {
            let Some((end, decision)) = &operation.returned else {
                counts.unknown += 1;
                continue;
            };
            match decision {
                Decision::Signed => counts.signed += 1,
                Decision::Conflict(consumed) => {
                    let mut winners = consumed.keys().filter_map(|it| first_signatures.get(it));
                    let is_race = winners.any(|(order, worker)| {
                        *order > operation.called.order && *worker != operation.worker
                    });
                    counts.conflicts += 1;
                    counts.races += usize::from(is_race);
                }
                Decision::OutsideTimeWindow => {
                    let until = operation.request.window.unwrap().until().unwrap();
                    counts.early += usize::from(end.time < until);
                    counts.expired += usize::from(end.time >= until);
                }
            }
        }
        counts
    }
}

/// Checks that the history is linearizable, and that it could have revealed a violation. Returns
/// its number of decisions.
fn check_history(seed: u64, mut history: Vec<Operation>) -> usize {
    let counts = Outcomes::count(&history);
    println!("seed {seed}: {counts:?}");
    if let Err(group) = check(&history) {
        let lines = group.iter().map(|operation| format!("{operation:?}"));
        let lines = Vec::from_iter(lines).join("\n");
        panic!("seed {seed}: these operations are not linearizable:\n{lines}");
    }
    let decided = history.len() - counts.unknown;
    assert!(counts.signed.min(counts.conflicts) > decided / 10);
    assert!(counts.races.min(counts.early).min(counts.expired) > decided / 1_000);
    plant_double_spend(&mut history);
    assert!(check(&history).is_err());
    decided
}

/// Adds a second signed transaction with the inputs of a signed one.
fn plant_double_spend(history: &mut Vec<Operation>) {
    let is_signed = |it: &&Operation| matches!(it.returned, Some((_, Decision::Signed)));
    let mut signed = history.iter().filter(is_signed);
    let spend = signed.find(|operation| !operation.request.inputs.is_empty());
    let mut planted = spend.unwrap().clone();
    Arc::make_mut(&mut planted.request).tx = TxId::new(SecureHash::sha256(b"planted"));
    history.push(planted);
}
