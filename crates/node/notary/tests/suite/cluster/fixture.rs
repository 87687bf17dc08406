//! A cluster of three workers that a test can kill, freeze, wipe and reconfigure.
//!
//! Each worker has its own runtime with one thread, so blocking that thread freezes the worker.
//! Timeouts use real time. The clocks that stamp records move only when the test moves them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use quorate_flow::Owner;
use quorate_identity::{SealingKey, SecureHash, X500Name};
use quorate_ledger::network::KeySuccessions;
use quorate_ledger::{
    NotarisationMessage, NotarisationResponse, TimeWindow, Timestamp, WireTransaction,
};
use quorate_notary::cluster::snapshot::Restore;
use quorate_notary::cluster::{
    INDEX_DIRECTORY, Log, NotServing, RecordKeys, Worker, WorkerContext, WorkerOptions,
    WorkerStatus,
};
use quorate_notary::{Identity, KeySuccessionFeed, NotaryHandle, NotaryMetrics, Options, Service};
use quorate_runtime::{Clock, Entropy, ManualClock, Metrics, Tasks};
use quorate_storage::{Engine, Relevance, Store, Writer};
use quorate_testkit::poll;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::memory_log::MemoryLog;
use crate::history::Decision;
use crate::support::{NOON, TestDatabase, at, database, key, notary, party, request};

pub(super) const WORKERS: usize = 3;

/// An hour in seconds.
pub(super) const HOUR: i64 = 3_600;

/// The true time and each worker's clock.
#[derive(Clone)]
pub(super) struct Clocks {
    truth: (Clock, ManualClock),
    workers: [(Clock, ManualClock); WORKERS],
}

impl Clocks {
    pub(super) fn now(&self) -> Timestamp {
        at(self.truth.0.now_micros())
    }

    pub(super) fn advance(&self, duration: Duration) {
        for (_, clock) in self.workers.iter().chain([&self.truth]) {
            clock.advance(duration);
        }
    }

    /// Advances the time for all but one worker, as if its virtual machine were paused.
    pub(super) fn pause(&self, paused: usize, duration: Duration) {
        self.truth.1.advance(duration);
        for worker in (0..WORKERS).filter(|worker| *worker != paused) {
            self.workers[worker].1.advance(duration);
        }
    }

    /// Sets a worker's clock `millis` ahead of the true time.
    pub(super) fn skew(&self, worker: usize, millis: i64) {
        let wall = self.now().as_micros() + millis * 1_000;
        self.workers[worker].1.set_wall_micros(wall);
    }

    /// Returns a time window whose ends are in seconds from the true time.
    pub(super) fn window(&self, from: i64, until: i64) -> TimeWindow {
        let time = |seconds: i64| at(self.now().as_micros() + seconds * 1_000_000);
        TimeWindow::between(time(from), time(until)).unwrap()
    }
}

/// Sends PartyA's requests to the workers that are running.
#[derive(Clone, Default)]
pub(super) struct Client(Arc<Mutex<BTreeMap<usize, NotaryHandle>>>);

impl Client {
    pub(super) fn is_running(&self, worker: usize) -> bool {
        self.0.lock().unwrap().contains_key(&worker)
    }

    /// Returns `None` if the worker is not running, or is killed before it responds.
    pub(super) async fn send(
        &self,
        worker: usize,
        message: NotarisationMessage,
    ) -> Option<NotarisationResponse> {
        let handle = self.0.lock().unwrap().get(&worker).cloned()?;
        handle.notarise(party("PartyA"), message).await
    }
}

/// A worker's database and configuration. A change takes effect at the next start.
pub(super) struct Member {
    pub(super) database: Arc<TestDatabase>,
    base_directory: TempDir,
    pub(super) keys: Vec<SealingKey>,
    pub(super) initial_digest: Option<SecureHash>,
    pub(super) skip_unreadable_blocks: BTreeSet<u64>,
    pub(super) closed: bool,
    /// A change of these takes effect at once.
    pub(super) key_successions: watch::Sender<KeySuccessions>,
}

impl Member {
    pub(super) fn index(&self) -> PathBuf {
        self.base_directory.path().join(INDEX_DIRECTORY)
    }

    pub(super) fn record_keys(&self) -> RecordKeys {
        RecordKeys::new("notary", &notary(), self.keys.clone()).unwrap()
    }
}

/// A database with its writer.
struct OpenDatabase {
    store: Store,
    writer: Writer,
    writer_task: JoinHandle<()>,
}

impl OpenDatabase {
    async fn open(database: &TestDatabase) -> Self {
        let (store, fence) = database.acquire("node").await;
        let (writer, service) = store.writer(fence, Relevance::default());
        Self { store, writer, writer_task: tokio::spawn(async move { drop(service.run().await) }) }
    }

    async fn close(self) {
        drop(self.writer);
        self.writer_task.await.unwrap();
        self.store.close().await;
    }
}

/// A runtime that can be dropped in an async test.
struct Thread(Option<Runtime>);

impl Thread {
    fn new() -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        Self(Some(runtime.unwrap()))
    }

    fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        self.0.as_ref().unwrap().spawn(future)
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

struct Process {
    worker: Worker,
    tasks: Tasks,
    database: OpenDatabase,
    thread: Thread,
}

/// The log that the workers of a test share.
pub(super) trait TestLog: Clone + Send + 'static {
    /// Returns a worker's client. It is called on the worker's runtime.
    fn open(&self, worker: usize, tasks: &Tasks) -> Arc<dyn Log>;

    /// Sets whether a worker can neither write nor read.
    fn set_partitioned(&self, worker: usize, is_partitioned: bool);
}

impl TestLog for MemoryLog {
    fn open(&self, worker: usize, _tasks: &Tasks) -> Arc<dyn Log> {
        self.connect(worker)
    }

    fn set_partitioned(&self, worker: usize, is_partitioned: bool) {
        self.set(|faults| match is_partitioned {
            true => faults.partitioned.insert(worker),
            false => faults.partitioned.remove(&worker),
        });
    }
}

pub(super) struct Cluster<L = MemoryLog> {
    processes: BTreeMap<usize, Process>,
    pub(super) members: Vec<Member>,
    pub(super) log: L,
    pub(super) clocks: Clocks,
    pub(super) client: Client,
}

impl<L: TestLog> Cluster<L> {
    /// Creates a cluster whose workers are not running yet.
    pub(super) async fn with_log(log: L, engine: Engine) -> Self {
        let key = SealingKey::generate();
        let mut members = Vec::new();
        for _ in 0..WORKERS {
            members.push(Member {
                database: Arc::new(database(engine).await),
                base_directory: tempfile::tempdir().unwrap(),
                keys: vec![key.clone()],
                initial_digest: None,
                skip_unreadable_blocks: BTreeSet::new(),
                closed: false,
                key_successions: watch::Sender::default(),
            });
        }
        Self {
            processes: BTreeMap::new(),
            members,
            log,
            clocks: Clocks {
                truth: Clock::manual(NOON),
                workers: std::array::from_fn(|_| Clock::manual(NOON)),
            },
            client: Client::default(),
        }
    }

    pub(super) async fn start(&mut self, number: usize) {
        let member = &self.members[number];
        let thread = Thread::new();
        let database = Arc::clone(&member.database);
        let opened = thread.spawn(async move { OpenDatabase::open(&database).await });
        let database = opened.await.unwrap();
        let options = WorkerOptions {
            name: X500Name::new(&format!("Worker{number}"), "Osaka", "JP").unwrap(),
            base_directory: member.base_directory.path().to_owned(),
            keys: member.record_keys(),
            initial_digest: member.initial_digest,
            skip_unreadable_blocks: member.skip_unreadable_blocks.clone(),
        };
        let service_options = Options { closed: member.closed, ..Options::default() };
        let clock = self.clocks.workers[number].0.clone();
        let metrics = Metrics::new();
        let feed =
            KeySuccessionFeed { known: member.key_successions.subscribe(), ..Default::default() };
        let log = self.log.clone();
        let store = database.store.clone();
        let writer = database.writer.clone();
        let started = thread.spawn(async move {
            let tasks = Tasks::new("worker");
            let context = WorkerContext {
                log: log.open(number, &tasks),
                store,
                writer,
                clock: clock.clone(),
                entropy: Entropy::system(),
                metrics: metrics.clone(),
            };
            let worker = Worker::start(options, context, &tasks);
            let identity = Identity {
                party: notary(),
                key: key("Notary").into(),
                owner: Owner { instance: "a".into(), generation: 1 },
            };
            let (service, handle) = Service::new(
                identity,
                service_options,
                Arc::new(worker.clone()),
                Arc::new(|_: &X500Name| None),
                clock,
                NotaryMetrics::new(&metrics),
            );
            service.with_key_successions(feed).start(&tasks, Arc::new(|_| {}));
            (worker, tasks, handle)
        });
        let (worker, tasks, handle) = started.await.unwrap();
        self.client.0.lock().unwrap().insert(number, handle);
        let process = Process { worker, tasks, database, thread };
        assert!(self.processes.insert(number, process).is_none());
    }

    /// Aborts a worker's tasks. A database transaction in progress is completed.
    pub(super) async fn kill(&mut self, number: usize) {
        // Without a handle, the service would exit before it is stopped.
        let _handle = self.client.0.lock().unwrap().remove(&number);
        let Process { worker, tasks, database, thread } = self.processes.remove(&number).unwrap();
        drop(worker);
        let stopped = thread.spawn(async move {
            let report = tasks.stop(Duration::ZERO).await;
            database.close().await;
            report
        });
        assert_eq!(stopped.await.unwrap().failures, []);
    }

    pub(super) async fn restart(&mut self, worker: usize) {
        self.kill(worker).await;
        self.start(worker).await;
    }

    /// Gives a stopped worker an empty database. Its index stays.
    pub(super) async fn wipe(&mut self, worker: usize) {
        let engine = self.members[worker].database.options.url.engine();
        self.members[worker].database = Arc::new(database(engine).await);
    }

    /// Restores a snapshot into a stopped worker's database.
    pub(super) async fn restore(&self, worker: usize, snapshot: &Path) {
        let member = &self.members[worker];
        let database = OpenDatabase::open(&member.database).await;
        let store = &database.store;
        let keys = member.record_keys();
        let digest = member.initial_digest;
        let restore = Restore::prepare(store, &keys, digest, snapshot, &ignore_progress).await;
        let restored = restore.unwrap().apply(&database.writer, &ignore_progress);
        restored.await.unwrap();
        database.close().await;
    }

    /// Freezes a worker until the result is dropped.
    pub(super) fn freeze(&self, worker: usize) -> mpsc::Sender<()> {
        let (guard, thawed) = mpsc::channel();
        let thread = &self.processes[&worker].thread;
        thread.spawn(async move { thawed.recv() });
        guard
    }

    pub(super) fn worker(&self, worker: usize) -> &Worker {
        &self.processes[&worker].worker
    }

    pub(super) fn store(&self, worker: usize) -> &Store {
        &self.processes[&worker].database.store
    }

    pub(super) fn status(&self, worker: usize) -> WorkerStatus {
        self.worker(worker).status().borrow().clone()
    }

    pub(super) async fn wait_for(&self, worker: usize, condition: impl Fn(&WorkerStatus) -> bool) {
        poll::until("the worker has the expected status", async || {
            let status = self.status(worker);
            condition(&status).then_some(()).ok_or_else(|| format!("worker {worker}: {status:?}"))
        })
        .await;
    }

    /// Waits until a worker halts with a reason that contains `text`.
    pub(super) async fn wait_for_halt(&self, worker: usize, text: &str) {
        self.wait_for(worker, |status| {
            matches!(&status.not_serving, Some(NotServing::Halted(reason)) if reason.contains(text))
        })
        .await;
    }

    /// Waits until a worker signs, writes a record, and has applied all earlier decisions.
    ///
    /// The time to catch up depends on the log's length and on the machine, so the wait goes on
    /// for as long as the worker's lag shrinks.
    pub(super) async fn wait_for_barrier(&self, worker: usize) {
        let description = "the worker passes a barrier";
        let barrier = async || self.worker(worker).barrier().await;
        let mut previous_lag = u64::MAX;
        while let Err(timeout) = poll::within(poll::TIMEOUT, description, &barrier).await {
            let status = self.status(worker);
            let lag = status.log_height.saturating_sub(status.block.map_or(0, |last| last + 1));
            assert!(lag < previous_lag, "{timeout}; worker {worker}: {status:?}");
            previous_lag = lag;
        }
    }

    pub(super) async fn wait_for_equal_digests(&self) {
        poll::until("the digests are equal", async || {
            let heads = self.processes.keys().map(|it| self.status(*it).history);
            let heads = Vec::from_iter(heads);
            heads.iter().all(|head| *head == heads[0])
        })
        .await;
    }

    /// Sends one request. Returns `None` if the response is `Overloaded`.
    pub(super) async fn send(&self, worker: usize, wire: &WireTransaction) -> Option<Decision> {
        let response = self.client.send(worker, request(wire, "PartyA"));
        let response = tokio::time::timeout(poll::TIMEOUT, response).await;
        Decision::from_response(wire.id(), &response.unwrap().unwrap())
    }

    /// Repeats a request until the worker decides it.
    pub(super) async fn decide(&self, worker: usize, wire: &WireTransaction) -> Decision {
        poll::until("the worker decides", async || {
            let decision = self.send(worker, wire).await;
            decision.ok_or_else(|| format!("worker {worker}: {:?}", self.status(worker)))
        })
        .await
    }

    pub(super) async fn assert_signs(&self, worker: usize, wire: &WireTransaction) {
        assert_eq!(self.decide(worker, wire).await, Decision::Signed);
    }

    pub(super) async fn assert_conflicts(&self, worker: usize, wire: &WireTransaction) {
        let decision = self.decide(worker, wire).await;
        assert!(matches!(decision, Decision::Conflict(_)), "{decision:?}");
    }
}

impl Cluster {
    /// Creates a cluster on a log in memory. Its workers are not running yet.
    pub(super) async fn new(engine: Engine) -> Self {
        Self::with_log(MemoryLog::new(), engine).await
    }

    /// Returns a cluster on SQLite in which the first `workers` workers sign.
    pub(super) async fn serving(workers: usize) -> Self {
        let mut cluster = Self::new(Engine::Sqlite).await;
        for worker in 0..workers {
            cluster.start(worker).await;
        }
        cluster.converge().await;
        cluster
    }

    /// Waits until a worker signs and has applied the blocks that exist now.
    pub(super) async fn catch_up(&self, worker: usize) {
        let last = Some(self.log.height() - 1);
        self.wait_for(worker, |it| it.not_serving.is_none() && it.block >= last).await;
    }

    /// Waits until all running workers sign and have the same digest.
    pub(super) async fn converge(&self) {
        for worker in self.processes.keys() {
            self.catch_up(*worker).await;
        }
        self.wait_for_equal_digests().await;
    }

    /// Sends a request whose record the log holds, and kills the worker.
    pub(super) async fn hold_request(&mut self, worker: usize, wire: &WireTransaction) {
        self.log.set(|faults| faults.holding.insert(worker));
        let is_held = async || self.log.is_holding_a_record();
        tokio::select! {
            decision = self.decide(worker, wire) => panic!("decided without the log: {decision:?}"),
            () = poll::until("the log holds the record", is_held) => {}
        }
        self.kill(worker).await;
    }
}

pub(super) fn ignore_progress(_stage: &str, _done: u64, _total: u64) {}
