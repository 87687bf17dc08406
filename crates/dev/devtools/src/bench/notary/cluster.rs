//! Measures a notary cluster: three orderer processes with the generated settings, and three
//! workers in this process, each with its own SQLite database.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use futures::future::try_join_all;
use quorate_identity::SecureHash;
use quorate_ledger::{StateRef, TxId};
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_notary::cluster::{Worker, WorkerContext, WorkerOptions};
use quorate_notary::{BATCH_INPUT_STATES, Batch, Conditions, UniquenessProvider};
use quorate_notary_cluster::generate::CHANNEL;
use quorate_runtime::{Clock, Entropy};
use quorate_storage::{DatabaseUrl, NotaryEntry, NotaryResult};
use quorate_testkit::poll;
use serde::Serialize;

use super::load::{Load, RETRY_TIMEOUT, Throughput, input_states};
use super::server::Server;
use crate::bench::progress;
use crate::local_network::{Engine, NetworkSpec};
use crate::local_notary_cluster::{LocalNotaryCluster, WORKERS};
use crate::process;

/// Timeout for the workers to start signing, or to catch up with each other.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of an Ed25519 signature.
const SIGNATURE_BYTES: usize = 64;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ClusterReport {
    #[serde(flatten)]
    pub(super) empty: Throughput,
    /// The second measurement, after `--spent-states`.
    pub(super) filled: Option<Throughput>,
    /// The size of a worker's database, divided by all transactions in it.
    pub(super) worker_bytes_per_transaction: u64,
    /// The same for an orderer's block files, without its WAL.
    pub(super) orderer_bytes_per_transaction: u64,
}

pub(super) async fn measure(
    load: &Load,
    requests: u64,
    spent_states: u64,
) -> Result<ClusterReport> {
    progress::announce("starting a notary cluster");
    let mut cluster = LocalNotaryCluster::prepare(&NetworkSpec {
        program: process::quorate,
        directory: None,
        keep: false,
        engine: Engine::Sqlite,
        durable: true,
        nodes: Vec::new(),
    })?;
    cluster.start_orderers().await?;
    let mut servers = Vec::new();
    let mut workers = Vec::new();
    let mut handles = Vec::new();
    for machine in 0..WORKERS.len() {
        let (server, worker) = start_worker(&cluster.worker(machine).directory, load).await?;
        handles.push(server.serve(load, worker.clone()));
        servers.push(server);
        workers.push(worker);
    }
    settle(&workers).await?;
    let empty = load.measure(&handles, 0..requests).await?;
    let mut filled = None;
    let mut total = requests;
    if spent_states > 0 {
        let end = total.max(spent_states.div_ceil(load.inputs.into()));
        fill(&workers[0], load, total..end).await?;
        settle(&workers).await?;
        total = end + requests;
        filled = Some(load.measure(&handles, end..total).await?);
    }
    settle(&workers).await?;
    drop((handles, workers));
    for server in servers {
        server.stop().await;
    }
    let database = cluster.worker(0).directory.join("persistence.db");
    let chain = cluster.orderers[0].directory().join("data/ledger/chains");
    let files = fs::read_dir(chain.join(CHANNEL))?.map(|file| Ok(file?.metadata()?.len()));
    Ok(ClusterReport {
        empty,
        filled,
        worker_bytes_per_transaction: fs::metadata(database)?.len() / total,
        orderer_bytes_per_transaction: files.sum::<Result<u64>>()? / total,
    })
}

/// Starts a worker with the settings that were generated in `directory`.
async fn start_worker(directory: &Path, load: &Load) -> Result<(Server, Worker)> {
    let configuration = NodeConfiguration::load(directory, None, &LoadOptions::default())?;
    let ordering = configuration.notary.and_then(|notary| notary.ordering);
    let ordering = ordering.context("the generated node.conf lacks notary.ordering")?;
    let path = directory.join("persistence.db");
    let server = Server::open(DatabaseUrl::Sqlite { path }).await?;
    let clock = Clock::system();
    let entropy = Entropy::system();
    let log = quorate_notary_cluster::connect(&ordering, &clock, &entropy, &server.tasks);
    let options = WorkerOptions {
        name: configuration.my_legal_name,
        keys: ordering.load_record_keys(&load.notary)?,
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
    Ok((server, worker))
}

/// Waits until every worker signs and has applied all decisions so far. Fails if they disagree.
async fn settle(workers: &[Worker]) -> Result<()> {
    let settled = poll::within(SETTLE_TIMEOUT, "the workers agree", async || {
        try_join_all(workers.iter().map(Worker::barrier)).await?;
        let heads = Vec::from_iter(workers.iter().map(|it| it.status().borrow().history));
        ensure!(heads.iter().all(|head| *head == heads[0]), "{heads:?}");
        Ok(())
    });
    Ok(settled.await?)
}

/// Commits the transactions `numbers` through the log. They are neither signed nor verified, which
/// saves time and stores the same rows.
///
/// The keys are random, but fill one 256th of the key space after the other. That builds the same
/// index several times faster, because each commit writes fewer pages.
async fn fill(worker: &Worker, load: &Load, numbers: Range<u64>) -> Result<()> {
    let per_batch = (BATCH_INPUT_STATES as u64 / u64::from(load.inputs)).max(1);
    let key = |number: u64, hash: &[u8; 32]| {
        let mut bytes = *hash;
        bytes[0] = ((number - numbers.start) * 256 / (numbers.end - numbers.start)) as u8;
        TxId::from(SecureHash::from_bytes(bytes))
    };
    let entry = |number: u64| NotaryEntry {
        tx: key(number, SecureHash::sha256(&number.to_be_bytes()).as_bytes()),
        inputs: input_states(number, load.inputs)
            .map(|state| StateRef::new(key(number, state.tx.as_bytes()), state.index))
            .collect(),
        references: Vec::new(),
        requester: load.requester.name.clone(),
        request_signature: vec![0; SIGNATURE_BYTES],
        within_time_window: true,
    };
    let conditions = Conditions { window: None, is_valid: true };
    let done = AtomicU64::new(numbers.start);
    let work = async {
        for first in numbers.clone().step_by(per_batch as usize) {
            let end = numbers.end.min(first + per_batch);
            let committed = poll::within(RETRY_TIMEOUT, "a batch is committed", async || {
                let batch = Batch {
                    entries: (first..end).map(entry).collect(),
                    conditions: (first..end).map(|_| conditions).collect(),
                    consumed: Vec::new(),
                    respond: Arc::new(|_| Ok(Vec::new())),
                    respond_may_block: false,
                };
                let (results, _) = worker.commit(batch).await?;
                let other = results.iter().find(|it| **it != NotaryResult::Committed);
                ensure!(other.is_none(), "the result was {other:?}");
                Ok(())
            });
            committed.await?;
            done.store(end, Ordering::Relaxed);
        }
        Ok(())
    };
    let states = |transactions: u64| transactions * u64::from(load.inputs);
    let describe = || {
        let done = states(done.load(Ordering::Relaxed));
        let total = states(numbers.end);
        format!("{done} of {total} states spent")
    };
    progress::during(describe, work).await
}
