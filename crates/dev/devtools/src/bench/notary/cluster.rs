//! Measures a notary cluster: three orderer processes with the generated settings, and three
//! workers in this process, each with its own SQLite database. At the end, one worker runs as a
//! process of its own, for its memory and for the time that a restart takes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use futures::future::try_join_all;
use quorate_identity::UnixTime;
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_node_keys::load_or_create;
use quorate_notary::NotaryHandle;
use quorate_notary::cluster::{INDEX_DIRECTORY, Worker, WorkerContext, WorkerOptions};
use quorate_notary_cluster::generate::CHANNEL;
use quorate_runtime::{Clock, Entropy};
use quorate_storage::DatabaseUrl;
use quorate_testkit::poll;
use serde::Serialize;

use super::load::{Load, Throughput, Timings, warm_up_requests};
use super::server::Server;
use crate::bench::latency::millis;
use crate::bench::processes::ProcessMonitor;
use crate::bench::progress;
use crate::local_network::{Engine, NetworkSpec};
use crate::local_notary_cluster::{LocalNotaryCluster, WORKERS};
use crate::process;

/// Timeout for the workers to start signing, or to catch up with each other.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for a worker's process to sign. It may first index a billion states.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(4 * 3_600);

/// How many times a filled cluster and a new one take turns.
const ROUNDS: u32 = 3;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterReport {
    #[serde(flatten)]
    pub(super) empty: Throughput,
    /// The result with `--spent-states`.
    pub(super) filled: Option<Throughput>,
    /// Like the sizes below, it belongs to the filled cluster if there is one.
    #[serde(flatten)]
    pub(super) process: ProcessReport,
    /// The size of a worker's database and index, divided by all transactions in it.
    pub(super) worker_bytes_per_transaction: u64,
    /// The same for an orderer's block files, without its WAL.
    pub(super) orderer_bytes_per_transaction: u64,
}

/// The measurements of a worker that runs as a process of its own.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ProcessReport {
    /// The peak resident memory while it applied the other workers' requests, or rebuilt its index.
    pub(super) worker_peak_bytes: u64,
    /// The time from its start after `kill -9` until it signs again.
    pub(super) restart_millis: f64,
    /// The same after its index was deleted.
    pub(super) rebuild_millis: f64,
}

pub(super) async fn measure(
    load: &Load,
    requests: u64,
    spent_states: u64,
) -> Result<ClusterReport> {
    let mut cluster = Cluster::start(load).await?;
    let mut empty = Timings::default();
    let mut filled = None;
    if spent_states == 0 {
        cluster.measure(warm_up_requests(requests)).await?;
        empty = cluster.measure(requests).await?;
    } else {
        cluster.fill(spent_states).await?;
        for _ in 0..ROUNDS {
            let timings = cluster.measure(requests).await?;
            filled.get_or_insert_with(Timings::default).add(timings);
            let mut new_cluster = Cluster::start(load).await?;
            new_cluster.measure(warm_up_requests(requests)).await?;
            empty.add(new_cluster.measure(requests).await?);
            new_cluster.stop_workers().await?;
        }
    }
    let process = cluster.measure_process(requests).await?;
    cluster.stop_workers().await?;
    let worker = &cluster.local.worker(0).directory;
    let worker_bytes =
        disk_bytes(&worker.join("persistence.db"))? + disk_bytes(&worker.join(INDEX_DIRECTORY))?;
    let chains = cluster.local.orderers[0].directory().join("data/ledger/chains");
    Ok(ClusterReport {
        empty: empty.summarise(load),
        filled: filled.map(|timings| timings.summarise(load)),
        process,
        worker_bytes_per_transaction: worker_bytes / cluster.transactions,
        orderer_bytes_per_transaction: disk_bytes(&chains.join(CHANNEL))? / cluster.transactions,
    })
}

struct Cluster<'a> {
    load: &'a Load,
    local: LocalNotaryCluster,
    members: Vec<Member>,
    /// The number of committed transactions.
    transactions: u64,
}

/// A running worker.
struct Member {
    server: Server,
    worker: Worker,
    handle: NotaryHandle,
}

impl<'a> Cluster<'a> {
    async fn start(load: &'a Load) -> Result<Self> {
        progress::announce("starting an empty notary cluster");
        let mut local = LocalNotaryCluster::prepare(&NetworkSpec {
            program: process::quorate,
            directory: None,
            keep: false,
            engine: Engine::Sqlite,
            durable: true,
            nodes: Vec::new(),
        })?;
        local.start_orderers().await?;
        let mut members = Vec::new();
        for machine in 0..WORKERS.len() {
            members.push(Member::start(&local.worker(machine).directory, load).await?);
        }
        let cluster = Self { load, local, members, transactions: 0 };
        cluster.settle().await?;
        Ok(cluster)
    }

    async fn measure(&mut self, requests: u64) -> Result<Timings> {
        let handles = Vec::from_iter(self.members.iter().map(|member| member.handle.clone()));
        let numbers = self.transactions..self.transactions + requests;
        self.transactions = numbers.end;
        let timings = self.load.measure(&handles, numbers).await?;
        self.settle().await?;
        Ok(timings)
    }

    async fn fill(&mut self, spent_states: u64) -> Result<()> {
        let worker = &self.members[0].worker;
        self.transactions = self.load.fill(worker, self.transactions, spent_states).await?;
        self.settle().await
    }

    /// Replaces one worker with a process, which applies `requests`, restarts, and rebuilds its index.
    async fn measure_process(&mut self, requests: u64) -> Result<ProcessReport> {
        self.members.pop().context("no worker is running")?.stop().await?;
        let machine = self.members.len();
        self.start_process(machine, "starting a worker's process").await?;
        self.measure(requests).await?;
        let applying_peak = self.kill_process(machine)?;
        let restart = self.start_process(machine, "restarting the worker after kill -9").await?;
        self.kill_process(machine)?;
        fs::remove_dir_all(self.local.worker(machine).directory.join(INDEX_DIRECTORY))?;
        let rebuild = self.start_process(machine, "rebuilding the worker's index").await?;
        Ok(ProcessReport {
            worker_peak_bytes: applying_peak.max(self.kill_process(machine)?),
            restart_millis: millis(restart),
            rebuild_millis: millis(rebuild),
        })
    }

    /// Starts a worker's process, and returns the time until it signs.
    async fn start_process(&mut self, machine: usize, phase: &str) -> Result<Duration> {
        let started_at = Instant::now();
        let starting = self.local.start_worker(machine, REBUILD_TIMEOUT);
        progress::during(|| phase.to_owned(), starting).await?;
        Ok(started_at.elapsed())
    }

    /// Kills a worker's process, and returns its peak memory in bytes.
    fn kill_process(&mut self, machine: usize) -> Result<u64> {
        let worker = self.local.worker(machine);
        let memory = ProcessMonitor::from_node(worker).memory()?;
        worker.kill()?;
        memory.first().and_then(|usage| usage.peak_bytes).context("the worker has exited")
    }

    async fn stop_workers(&mut self) -> Result<()> {
        for member in self.members.drain(..) {
            member.stop().await?;
        }
        Ok(())
    }

    /// Waits until every worker signs and has applied all decisions so far. Fails if they disagree.
    async fn settle(&self) -> Result<()> {
        let workers = || self.members.iter().map(|member| &member.worker);
        let settled = poll::within(SETTLE_TIMEOUT, "the workers agree", async || {
            try_join_all(workers().map(Worker::barrier)).await?;
            let heads = Vec::from_iter(workers().map(|it| it.status().borrow().history));
            ensure!(heads.iter().all(|head| *head == heads[0]), "{heads:?}");
            Ok(())
        });
        Ok(settled.await?)
    }
}

/// Returns the space that a file or a directory uses, without the holes of sparse files.
fn disk_bytes(path: &Path) -> Result<u64> {
    let metadata = fs::metadata(path)?;
    match metadata.is_dir() {
        true => fs::read_dir(path)?.map(|entry| disk_bytes(&entry?.path())).sum(),
        false => Ok(metadata.len().min(metadata.blocks() * 512)),
    }
}

impl Member {
    /// Starts a worker with the settings that were generated in `directory`.
    async fn start(directory: &Path, load: &Load) -> Result<Self> {
        let configuration = NodeConfiguration::load(directory, None, &LoadOptions::default())?;
        let clock = Clock::system();
        // The worker's process binds the records to the generated identity, not to that of `load`.
        let keys = load_or_create(&configuration.key_options(), UnixTime(clock.now_seconds()))?;
        let notary = keys.notary_service().context("the generated worker has no notary key")?;
        let ordering = configuration.notary.and_then(|notary| notary.ordering);
        let ordering = ordering.context("the generated node.conf lacks notary.ordering")?;
        let path = directory.join("persistence.db");
        let server = Server::open(DatabaseUrl::Sqlite { path }).await?;
        let entropy = Entropy::system();
        let log = quorate_notary_cluster::connect(&ordering, &clock, &entropy, &server.tasks);
        let options = WorkerOptions {
            name: configuration.my_legal_name,
            base_directory: directory.to_owned(),
            keys: ordering.load_record_keys(&notary.party())?,
            initial_digest: None,
            skip_unreadable_blocks: ordering.skip_unreadable_blocks,
        };
        let context = WorkerContext {
            log: log.map_err(|error| anyhow!(error))?,
            store: server.store.clone(),
            writer: server.writer.clone(),
            clock,
            entropy,
            metrics: server.metrics.clone(),
        };
        let worker = Worker::start(options, context, &server.tasks);
        let handle = server.serve(load, worker.clone());
        Ok(Self { server, worker, handle })
    }

    async fn stop(self) -> Result<()> {
        drop((self.handle, self.worker));
        self.server.stop().await
    }
}
