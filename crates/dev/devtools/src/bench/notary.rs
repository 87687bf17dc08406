//! `quorate bench notary`: measures an in-process notary, excluding networking and flows.
//!
//! Requests are built and signed in advance. Latency runs from submitting a request to receiving
//! the signed response. It covers verifying the tear-off and the requester's signature, batching,
//! the durable commit and signing the batch.

use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use quorate_flow::Owner;
use quorate_identity::{KeyPair, Party, SecureHash, SignatureScheme};
use quorate_ledger::{
    Command, ContractRef, NotarisationMessage, NotarisationPayload, StateRef, TransactionBuilder,
    TransactionState, TxId,
};
use quorate_notary::{
    Identity, LocalDatabaseProvider, NotaryHandle, NotaryMetrics, Options, Service,
};
use quorate_runtime::{Clock, Metrics, Tasks};
use quorate_storage::lease::{AcquireOutcome, Candidate, Holder, Policy};
use quorate_storage::{DatabaseUrl, Relevance, Store, migrate};
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use serde::Serialize;
use tokio::task::JoinSet;

use super::machine_info::MachineInfo;
use super::metrics::MetricsSnapshot;
use super::options::OutputOptions;
use super::progress;
use super::report::{build_warning, millis, percentile};
use crate::local_network::Engine;

/// Timeout for stopping the notary's tasks.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Args)]
pub(crate) struct Arguments {
    /// Database engine in which the notary records spent states
    #[arg(long, default_value = "sqlite")]
    database: Engine,
    /// Number of notarisation requests
    #[arg(long, default_value_t = 20_000,
          value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    requests: u32,
    /// Number of input states per request
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    inputs: u32,
    /// Number of concurrent requests
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u16).range(1..=8192))]
    clients: u16,
    #[command(flatten)]
    output: OutputOptions,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    machine: MachineInfo,
    optimised: bool,
    database: &'static str,
    inputs_per_request: u32,
    in_flight: u16,
    requests: usize,
    seconds: f64,
    requests_per_second: f64,
    states_per_second: f64,
    latency_millis_p50: f64,
    latency_millis_p99: f64,
    latency_millis_max: f64,
    commits_per_second: f64,
    mean_commit_millis: f64,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let directory = tempfile::Builder::new()
        .prefix("quorate-notary-")
        .tempdir()?;
    let machine = MachineInfo::inspect(directory.path())?;
    let server = match arguments.database {
        Engine::Sqlite => None,
        Engine::Postgres => Some(Postgres::start(&PostgresOptions::default())?),
    };
    let url: DatabaseUrl = match &server {
        Some(server) => server.create_database("notary")?.parse()?,
        None => DatabaseUrl::Sqlite {
            path: directory.path().join("notary.db"),
        },
    };
    let store = Store::connect(quorate_storage::Options::new(url), Vec::new()).await?;
    migrate::execute(&store).await?;

    let key = KeyPair::generate(SignatureScheme::Ed25519);
    let notary = Party::new("O=Notary, L=Zurich, C=CH".parse()?, key.public().clone());
    let requester_key = KeyPair::generate(SignatureScheme::Ed25519);
    let requester_name = "O=PartyA, L=London, C=GB".parse()?;
    let requester = Party::new(requester_name, requester_key.public().clone());
    progress::announce("signing the requests");
    let requests = (0..arguments.requests)
        .map(|number| signed_request(number, arguments.inputs, &notary, &requester_key))
        .collect::<Result<VecDeque<_>>>()?;

    let location = directory.path().display().to_string();
    let holder = Holder::this_process("bench", location);
    let owner = Owner {
        instance: holder.instance(),
        generation: 1,
    };
    let mut candidate = Candidate::new(&store, "node", holder, Policy::Always);
    let AcquireOutcome::Acquired(fence) = candidate.try_acquire().await? else {
        bail!("the lease of the new database is unexpectedly held by another instance");
    };
    let metrics = Metrics::new();
    let tasks = Tasks::new("bench");
    let (writer, writer_task) = store.writer(fence, Relevance::from_keys([]));
    let writer_task = writer_task.with_metrics(&metrics);
    tasks.spawn("writer", async move {
        writer_task.run().await;
    });
    let (service, handle) = Service::new(
        Identity {
            party: notary,
            key: key.into(),
            owner,
        },
        Options::default(),
        Arc::new(LocalDatabaseProvider::new(writer)),
        Arc::new(|_| None),
        Clock::system(),
        NotaryMetrics::new(&metrics),
    );
    service.start(&tasks, Arc::new(|_| {}));

    let started_at = Instant::now();
    let count = requests.len();
    let mut latencies = notarise_all(&handle, &requester, requests, arguments.clients).await?;
    let seconds = started_at.elapsed().as_secs_f64();
    ensure!(
        latencies.len() == count,
        "only {} of {count} requests received a response",
        latencies.len()
    );
    latencies.sort_unstable();
    let commits =
        MetricsSnapshot::parse(&metrics.render()).commits_since(&MetricsSnapshot::default());
    drop(handle);
    tasks.stop(STOP_TIMEOUT).await;
    store.close().await;

    let latency_at = |quantile| millis(percentile(&latencies, quantile));
    let report = Report {
        machine,
        optimised: !cfg!(debug_assertions),
        database: arguments.database.name(),
        inputs_per_request: arguments.inputs,
        in_flight: arguments.clients,
        requests: count,
        seconds,
        requests_per_second: count as f64 / seconds,
        states_per_second: count as f64 * f64::from(arguments.inputs) / seconds,
        latency_millis_p50: latency_at(0.50),
        latency_millis_p99: latency_at(0.99),
        latency_millis_max: latency_at(1.0),
        commits_per_second: commits.count / seconds,
        mean_commit_millis: 1000.0 * commits.seconds / commits.count.max(1.0),
    };
    if arguments.output.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        print_report(&report);
    }
    Ok(ExitCode::SUCCESS)
}

fn print_report(report: &Report) {
    println!("{}", report.machine);
    println!(
        "Settings    {}{} with durable commits, {} requests of {} state(s), {} in flight",
        report.database,
        build_warning(report.optimised),
        report.requests,
        report.inputs_per_request,
        report.in_flight
    );
    println!();
    println!(
        "Notary      {:.1} requests per second, {:.1} states per second",
        report.requests_per_second, report.states_per_second
    );
    println!(
        "  latency   p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms",
        report.latency_millis_p50, report.latency_millis_p99, report.latency_millis_max
    );
    println!(
        "  commits   {:.1} per second, {:.2} ms each",
        report.commits_per_second, report.mean_commit_millis
    );
}

/// Notarises all `requests`, `in_flight` at a time, and returns the latency of each.
async fn notarise_all(
    handle: &NotaryHandle,
    requester: &Party,
    requests: VecDeque<NotarisationMessage>,
    in_flight: u16,
) -> Result<Vec<Duration>> {
    let count = requests.len();
    let requests = Arc::new(Mutex::new(requests));
    let mut workers = JoinSet::new();
    for _ in 0..in_flight {
        let (handle, requester, requests) =
            (handle.clone(), requester.clone(), Arc::clone(&requests));
        let next = move || {
            let mut requests = requests.lock().unwrap_or_else(PoisonError::into_inner);
            requests.pop_front()
        };
        workers.spawn(async move {
            let mut latencies = Vec::new();
            while let Some(message) = next() {
                let started_at = Instant::now();
                let response = handle.notarise(requester.clone(), message).await;
                if let Some(error) = response.context("the notary did not respond")?.error() {
                    bail!("the notary rejected a request: {error}");
                }
                latencies.push(started_at.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let describe = || {
        let left = requests
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .len();
        format!("{} of {count} requests sent", count - left)
    };
    let mut latencies = Vec::new();
    for worker in progress::during(describe, workers.join_all()).await {
        latencies.extend(worker?);
    }
    Ok(latencies)
}

/// Builds a signed notarisation request whose input states are unique to `number`, so that requests
/// never conflict.
fn signed_request(
    number: u32,
    inputs: u32,
    notary: &Party,
    requester: &KeyPair,
) -> Result<NotarisationMessage> {
    let salt = |purpose: u8| {
        let mut bytes = [purpose; 32];
        bytes[..4].copy_from_slice(&number.to_be_bytes());
        bytes
    };
    let input_tx = TxId::from(SecureHash::from_bytes(salt(1)));
    let mut builder = TransactionBuilder::new(notary.clone());
    for index in 0..inputs {
        builder = builder.add_input(StateRef::new(input_tx, index));
    }
    let output = TransactionState {
        contract: ContractRef {
            name: "bench.Nothing".to_owned(),
            code: SecureHash::ZERO,
        },
        state_type: "bench.Nothing.State".to_owned(),
        data: Vec::new(),
        participants: vec![requester.public().clone()],
        notary: notary.clone(),
    };
    let wire = builder
        .add_output(output)
        .add_command(Command::new("bench.Move", [requester.public().clone()]))
        .build(salt(2))?;
    let payload = NotarisationPayload::filtered(&wire)?;
    Ok(NotarisationMessage::new(payload, requester))
}
