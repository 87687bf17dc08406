//! `quorate bench notary`: measures a single database notary and then a notary cluster, both
//! without flows and peer connections.
//!
//! Requests are built and signed in advance. Latency runs from submitting a request to receiving
//! the signed response. It covers verifying the tear-off and the requester's signature, batching,
//! ordering in a cluster, the durable commit and signing the batch.

mod cluster;
mod load;
mod server;

use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use quorate_notary::LocalDatabaseProvider;
use quorate_storage::DatabaseUrl;
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use serde::Serialize;

use self::cluster::{ClusterReport, ProcessReport};
use self::load::{Load, Throughput, warm_up_requests};
use self::server::Server;
use super::machine_info::MachineInfo;
use super::metrics::MetricsSnapshot;
use super::options::OutputOptions;
use super::report::build_warning;
use crate::local_network::Engine;

#[derive(Args)]
pub(crate) struct Arguments {
    /// Database engine in which the single notary records spent states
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
    /// Also measure both notaries after they have recorded this many spent states
    #[arg(long, value_name = "COUNT", default_value_t = 0,
          value_parser = clap::value_parser!(u64).range(..=1_000_000_000))]
    spent_states: u64,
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
    requests: u64,
    /// The result of the single database notary, to which the commit figures also belong.
    #[serde(flatten)]
    single: Throughput,
    commits_per_second: f64,
    mean_commit_millis: f64,
    spent_states: u64,
    /// The result of the single notary with `--spent-states`.
    filled: Option<Throughput>,
    cluster: ClusterReport,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let directory = tempfile::Builder::new().prefix("quorate-notary-").tempdir()?;
    let machine = MachineInfo::inspect(directory.path())?;
    let postgres = match arguments.database {
        Engine::Sqlite => None,
        Engine::Postgres => {
            let settings = machine.postgres_settings(1);
            Some(Postgres::start(&PostgresOptions { durable: true, settings })?)
        }
    };
    let url: DatabaseUrl = match &postgres {
        Some(postgres) => postgres.create_database("notary")?.parse()?,
        None => DatabaseUrl::Sqlite { path: directory.path().join("notary.db") },
    };
    let load = Load::new(arguments.inputs, arguments.clients)?;
    let requests = u64::from(arguments.requests);
    let server = Server::open(url).await?;
    let provider = || LocalDatabaseProvider::new(server.writer.clone());
    let handles = [server.serve(&load, provider())];
    let first = warm_up_requests(requests);
    load.measure(&handles, 0..first).await?;
    let before = MetricsSnapshot::parse(&server.metrics.render());
    let single = load.measure(&handles, first..first + requests).await?.summarise(&load);
    let commits = MetricsSnapshot::parse(&server.metrics.render()).commits_since(&before);
    let mut filled = None;
    if arguments.spent_states > 0 {
        let next = load.fill(&provider(), first + requests, arguments.spent_states).await?;
        filled = Some(load.measure(&handles, next..next + requests).await?.summarise(&load));
    }
    drop(handles);
    server.stop().await?;
    drop(postgres);

    let report = Report {
        machine,
        optimised: !cfg!(debug_assertions),
        database: arguments.database.name(),
        inputs_per_request: arguments.inputs,
        in_flight: arguments.clients,
        requests,
        commits_per_second: commits.count / single.seconds,
        mean_commit_millis: 1000.0 * commits.seconds / commits.count.max(1.0),
        single,
        spent_states: arguments.spent_states,
        filled,
        cluster: cluster::measure(&load, requests, arguments.spent_states).await?,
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
    report.single.print("Single");
    println!(
        "  commits   {:.1} database transactions per second, {:.2} ms each",
        report.commits_per_second, report.mean_commit_millis
    );
    let percent = |part: &Throughput, whole: &Throughput| {
        100.0 * part.requests_per_second / whole.requests_per_second
    };
    let print_filled = |filled: &Option<Throughput>, empty: &Throughput| {
        if let Some(filled) = filled {
            filled.print("  filled");
            let states = report.spent_states;
            println!(
                "  ratio     {:.0}% of empty, with at least {states} spent states",
                percent(filled, empty)
            );
        }
    };
    print_filled(&report.filled, &report.single);
    let cluster = &report.cluster;
    cluster.empty.print("Cluster");
    println!("  ratio     {:.0}% of the single notary", percent(&cluster.empty, &report.single));
    print_filled(&cluster.filled, &cluster.empty);
    println!(
        "  disk      {} bytes per transaction on each worker, with its index, and {} on each orderer",
        cluster.worker_bytes_per_transaction, cluster.orderer_bytes_per_transaction
    );
    let ProcessReport { worker_peak_bytes, restart_millis, rebuild_millis } = cluster.process;
    println!("  memory    {} MiB at the peak of a worker's process", worker_peak_bytes >> 20);
    println!("  restart   {restart_millis:.0} ms until a killed worker signs again");
    println!("  rebuild   {rebuild_millis:.0} ms until a worker without its index signs again");
}
