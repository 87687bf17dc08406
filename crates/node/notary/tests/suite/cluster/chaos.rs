//! Conflicting requests under faults, checked for linearizability.
//!
//! The seed determines the faults and their order. Threads and timers still vary between runs.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use quorate_identity::SecureHash;
use quorate_ledger::{NotarisationMessage, TxId};
use quorate_runtime::Entropy;
use quorate_testkit::{poll, tier};

use super::fixture::{Client, Clocks, Cluster, HOUR, WORKERS};
use crate::history::{Decision, Operation, Recorder, Request, check};
use crate::support::{request, spend, state};

/// Returns the number of rounds in progress at once. A round has one request for each worker.
fn clients() -> usize {
    tier::scale(24, 120)
}

/// How far the clocks move while each client completes one round.
const TIME_PER_ROUND: Duration = Duration::from_millis(240);

/// How long a client waits for a decision before its next round. A frozen worker never responds.
const ROUND_TIMEOUT: Duration = Duration::from_millis(250);

/// The size of a group of conflicting transactions, and the number of states that they share.
const GROUP_TRANSACTIONS: usize = 5;
const GROUP_STATES: usize = 5;

/// The only worker whose clock is ever wrong.
const SKEWED_WORKER: usize = 2;

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Freeze,
    Partition,
    Wipe,
    Rollback,
    HeldRecords,
    Outage,
}

const FAULTS: [Fault; 7] = [
    Fault::Kill,
    Fault::Freeze,
    Fault::Partition,
    Fault::Wipe,
    Fault::Rollback,
    Fault::HeldRecords,
    Fault::Outage,
];

fn below(random: &Entropy, bound: usize) -> usize {
    random.below(bound as u64) as usize
}

type Transaction = (Arc<Request>, NotarisationMessage);

struct Workload {
    client: Client,
    clocks: Clocks,
    recorder: Arc<Recorder>,
    random: Entropy,
    groups: RefCell<Vec<Vec<Transaction>>>,
    decided: Arc<AtomicUsize>,
}

impl Workload {
    fn new_transaction(&self, group: usize) -> Transaction {
        let mut draft = spend(&[]);
        for number in 0..GROUP_STATES {
            let state = state(&format!("{group} {number}"));
            match self.random.below(8) {
                0 | 1 => draft.inputs.push(state),
                2 => draft.references.push(state),
                _ => {}
            }
        }
        let is_empty = draft.inputs.is_empty() && draft.references.is_empty();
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
            draft.window = Some(self.clocks.window(from, until));
        }
        let wire = draft.build();
        (Arc::new(Request::from(&wire)), request(&wire, "PartyA"))
    }

    /// Chooses a transaction for each worker from a new, recent or arbitrary group.
    fn choose(&self) -> [Transaction; WORKERS] {
        let mut groups = self.groups.borrow_mut();
        let count = groups.len();
        let group = match self.random.below(5) {
            0 | 1 if count > 0 => count - 1 - below(&self.random, count.min(clients())),
            2 | 3 if count > 0 => below(&self.random, count),
            _ => {
                let transactions = (0..GROUP_TRANSACTIONS).map(|_| self.new_transaction(count));
                groups.push(transactions.collect());
                count
            }
        };
        std::array::from_fn(|_| groups[group][below(&self.random, GROUP_TRANSACTIONS)].clone())
    }

    /// Sends a request to each worker, and waits for the first decision. The other requests go on.
    async fn round(&self) {
        self.clocks.advance(TIME_PER_ROUND / clients() as u32);
        let send = |(worker, (request, message)): (usize, Transaction)| {
            let (client, recorder) = (self.client.clone(), Arc::clone(&self.recorder));
            let decided = Arc::clone(&self.decided);
            tokio::spawn(async move {
                let response = client.send(worker, message);
                let is_decided = recorder.record(&request, response).await.is_some();
                decided.fetch_add(is_decided.into(), Ordering::Relaxed);
                is_decided
            })
        };
        let requests = self.choose().into_iter().enumerate().map(send);
        let mut requests = FuturesUnordered::from_iter(requests);
        while let Some(is_decided) = requests.next().await {
            if is_decided.unwrap() {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    /// Runs `action` at a random moment while at least `decisions` requests are decided.
    async fn during<T>(&self, decisions: usize, action: impl Future<Output = T>) -> T {
        let decided = || self.decided.load(Ordering::Relaxed);
        let target = decided() + decisions;
        let rounds = join_all((0..clients()).map(|_| async move {
            while decided() < target {
                let _ = tokio::time::timeout(ROUND_TIMEOUT, self.round()).await;
            }
        }));
        let delayed = async {
            tokio::time::sleep(Duration::from_millis(self.random.below(30))).await;
            action.await
        };
        let both = async { tokio::join!(rounds, delayed).1 };
        let result = tokio::time::timeout(poll::TIMEOUT, both).await;
        result.expect("the notary decides requests while one worker has a fault")
    }
}

/// Injects a fault and heals it. At least `decisions` requests are decided in each of the phases.
async fn inject(
    cluster: &mut Cluster,
    load: &Workload,
    (fault, worker): (Fault, usize),
    decisions: usize,
) {
    let log = cluster.log.clone();
    match fault {
        Fault::Kill | Fault::Wipe => {
            load.during(decisions, cluster.kill(worker)).await;
            if matches!(fault, Fault::Wipe) {
                cluster.wipe(worker).await;
            }
            load.during(decisions, cluster.start(worker)).await;
        }
        Fault::Rollback => {
            cluster.kill(worker).await;
            let backup = cluster.members[worker].database.copy().await;
            cluster.start(worker).await;
            cluster.catch_up(worker).await;
            load.during(decisions, async {}).await;
            let roll_back = async {
                cluster.kill(worker).await;
                cluster.members[worker].database = Arc::new(backup);
                cluster.start(worker).await;
            };
            load.during(decisions, roll_back).await;
        }
        Fault::Freeze => {
            let frozen = load.during(decisions, async { cluster.freeze(worker) });
            let frozen = frozen.await;
            load.during(decisions, async { drop(frozen) }).await;
        }
        Fault::Partition => {
            let cut = async { log.set(|faults| faults.partitioned.insert(worker)) };
            load.during(decisions, cut).await;
            let heal = async { log.set(|faults| faults.partitioned.clear()) };
            load.during(decisions, heal).await;
        }
        Fault::HeldRecords => {
            let hold = async { log.set(|faults| faults.holding.insert(worker)) };
            load.during(decisions, hold).await;
            // The held records then belong to an earlier process.
            cluster.restart(worker).await;
            load.during(decisions, async { log.release() }).await;
        }
        Fault::Outage => {
            let outage = async {
                log.set(|faults| faults.has_no_quorum = true);
                tokio::time::sleep(Duration::from_millis(100)).await;
                load.clocks.advance(Duration::from_secs(120));
                log.release();
            };
            load.during(2 * decisions, outage).await;
        }
    }
    cluster.catch_up(worker).await;
}

/// Injects each fault once, while at least `decisions` requests are decided in total.
async fn record_history(seed: u64, decisions: usize) -> Vec<Operation> {
    let mut cluster = Cluster::serving(WORKERS).await;
    let random = Entropy::seeded(seed);
    let derived = || Entropy::seeded(random.below(u64::MAX));
    cluster.log.set(|faults| faults.random = Some(derived()));
    let clocks = cluster.clocks.clone();
    let load = Workload {
        client: cluster.client.clone(),
        clocks: cluster.clocks.clone(),
        recorder: Arc::new(Recorder::new(move || clocks.now())),
        random: derived(),
        groups: RefCell::default(),
        decided: Arc::default(),
    };
    let per_phase = decisions.div_ceil(FAULTS.len() * 2);
    let mut faults = FAULTS.to_vec();
    while !faults.is_empty() {
        let fault = faults.swap_remove(below(&random, faults.len()));
        let worker = below(&random, WORKERS);
        let skew = [0, 0, -HOUR, HOUR, -10, 10][below(&random, 6)];
        tracing::info!(?fault, worker, skew, "injecting a fault");
        cluster.clocks.skew(SKEWED_WORKER, skew * 1_000);
        inject(&mut cluster, &load, (fault, worker), per_phase).await;
    }
    cluster.converge().await;
    for worker in 0..WORKERS {
        cluster.kill(worker).await;
    }
    load.recorder.history()
}

/// Returns the numbers of signatures, conflicts, refusals for the time window and unknown outcomes.
fn count_outcomes(history: &[Operation]) -> [usize; 4] {
    let mut counts = [0; 4];
    for operation in history {
        counts[match operation.returned {
            Some((_, Decision::Signed)) => 0,
            Some((_, Decision::Conflict(_))) => 1,
            Some((_, Decision::OutsideTimeWindow)) => 2,
            None => 3,
        }] += 1;
    }
    counts
}

/// Adds a second signed transaction with the inputs of a signed one.
fn plant_double_spend(history: &mut Vec<Operation>) {
    let is_signed = |it: &&Operation| matches!(it.returned, Some((_, Decision::Signed)));
    let mut signed = history.iter().filter(is_signed);
    let spend = signed.rfind(|operation| !operation.request.inputs.is_empty());
    let mut planted = spend.unwrap().clone();
    Arc::make_mut(&mut planted.request).tx = TxId::new(SecureHash::sha256(b"planted"));
    history.push(planted);
}

/// The full tier checks a million decided requests, in several clusters so that a wiped worker has
/// a log of bounded length to apply.
#[tokio::test]
async fn history_under_faults_is_linearizable() {
    let decisions = tier::scale(2_000, 25_000);
    for seed in tier::seeds(1, 40) {
        let mut history = record_history(seed, decisions).await;
        let counts = count_outcomes(&history);
        println!("seed {seed}: [signed, conflict, outside the window, unknown] = {counts:?}");
        if let Err(group) = check(&history) {
            let lines = group.iter().map(|operation| format!("{operation:?}"));
            let lines = Vec::from_iter(lines).join("\n");
            panic!("seed {seed}: these operations are not linearizable:\n{lines}");
        }
        assert!(counts[..3].iter().sum::<usize>() >= decisions);
        assert!(!counts.contains(&0));
        plant_double_spend(&mut history);
        assert!(check(&history).is_err());
    }
}
