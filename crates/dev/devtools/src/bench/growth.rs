//! `quorate bench growth`: measures how throughput, memory and storage change as the ledger grows.
//!
//! Four parties each issue one cash state, and then pay each other random amounts. Unlike in
//! `quorate bench node`, payments have change and compete for cash, and backchains keep growing.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::Args;
use futures::{StreamExt, stream};
use quorate_cash::{Amount, Currency, Decimal, Issue, Payment};
use quorate_flow::Flow;
use quorate_identity::X500Name;
use quorate_rpc::Client;
use quorate_runtime::Entropy;
use serde::Serialize;
use serde_json::json;

use super::chart::{self, Panel};
use super::load::run_flow;
use super::machine_info::MachineInfo;
use super::options::{NetworkOptions, OutputOptions};
use super::processes::{MemoryUsage, ProcessMonitor};
use super::report::build_warning;
use super::{SETTLE_TIMEOUT, progress};
use crate::local_network::{DatabaseLocation, LocalNetwork, LocalNode, NodeSpec};
use crate::{holdings, process};

const PARTIES: [&str; 4] = ["PartyA", "PartyB", "PartyC", "PartyD"];
/// The cash that each party starts with, in minor units. It is many times the amount by which a
/// balance drifts in the longest run.
const FUNDS: i64 = 100_000_000;
/// The largest payment, in minor units.
const MAX_AMOUNT: u64 = 10_000;
/// The number of failed payments after which no more are started.
const MAX_FAILURES: u32 = 100;
/// Maximum number of samples in a run.
const MAX_SAMPLES: u32 = 10_000;

#[derive(Args)]
pub(super) struct Arguments {
    /// Number of payments, a multiple of --window
    #[arg(long, default_value_t = 200_000,
          value_parser = clap::value_parser!(u32).range(2..=10_000_000))]
    payments: u32,
    /// Number of payments between two samples
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    window: u32,
    /// Number of concurrent payments, across all parties
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    clients: u16,
    /// Seed that determines the payer, recipient and amount of each payment
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write a chart of the samples to this SVG file
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    #[command(flatten)]
    network: NetworkOptions,
    #[command(flatten)]
    output: OutputOptions,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    machine: MachineInfo,
    release: &'static str,
    optimised: bool,
    database: &'static str,
    in_flight: u16,
    seed: u64,
    #[serde(flatten)]
    run: Run,
    /// The throughput of the last window divided by that of the second. The first window is the
    /// warm-up. `None` if the run ended before the second.
    throughput_ratio: Option<f64>,
    /// Whether no state is in two vaults, and each balance matches the completed payments.
    conserved: bool,
    /// The final balance of each party, in minor units.
    balances: [i64; PARTIES.len()],
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Run {
    completed: u32,
    failed: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_failure: Option<String>,
    /// The balance that each party should have, in minor units.
    expected_balances: [i64; PARTIES.len()],
    samples: Vec<Sample>,
}

/// The state of the network at the end of a window.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    /// The number of payments that have completed since the start of the run.
    payments: u32,
    /// The throughput in this window.
    per_second: f64,
    memory: Vec<MemoryUsage>,
    databases: Vec<DatabaseSize>,
}

#[derive(Serialize)]
struct DatabaseSize {
    node: String,
    bytes: u64,
}

struct Member {
    name: X500Name,
    client: Client,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let windows = arguments.payments / arguments.window;
    ensure!(
        (2..=MAX_SAMPLES).contains(&windows) && windows * arguments.window == arguments.payments,
        "--payments must be a multiple of --window, from 2 to {MAX_SAMPLES} times as large"
    );
    if let Some(file) = &arguments.chart {
        chart::check_writable(file)?;
    }
    progress::announce("starting the nodes");
    let nodes = ["Notary"].into_iter().chain(PARTIES);
    let nodes = nodes.map(NodeSpec::single).collect();
    let mut network = LocalNetwork::prepare(&arguments.network.spec(process::quorate, nodes))?;
    let machine = MachineInfo::inspect(network.path())?;
    network.start().await?;
    let currency: Currency = "GBP".parse()?;
    let funds = Decimal::from(Amount::new(FUNDS, currency));
    let issue = json!({ "amount": funds, "currency": currency });
    let mut members = Vec::new();
    for party in PARTIES {
        let node = network.node(party);
        let name = node.name.clone();
        let client = node.client().await?;
        run_flow(&client, Issue::NAME, &issue).await?;
        members.push(Member { name, client });
    }

    let completed = Cell::new(0);
    let describe = || format!("{} of {} payments", completed.get(), arguments.payments);
    let paying = pay(&arguments, &network, &members, currency, &completed);
    let run = progress::during(describe, paying).await?;

    progress::announce("checking the balances");
    let clients = std::array::from_fn(|index| &members[index].client);
    let held = holdings::settle(clients, currency, run.expected_balances, SETTLE_TIMEOUT).await?;
    network.stop().await?;
    let balances = held.each_ref().map(|held| held.quantity);
    let mut seen = BTreeSet::new();
    let is_disjoint = held.iter().flat_map(|held| &held.states).all(|state| seen.insert(state));
    let compared = run.samples.last().zip(run.samples.get(1));
    let report = Report {
        machine,
        release: env!("CARGO_PKG_VERSION"),
        optimised: !cfg!(debug_assertions),
        database: arguments.network.database.name(),
        in_flight: arguments.clients,
        seed: arguments.seed,
        throughput_ratio: compared.map(|(last, second)| last.per_second / second.per_second),
        conserved: is_disjoint && balances == run.expected_balances,
        balances,
        run,
    };
    arguments.output.print(&report)?;
    if let Some(file) = &arguments.chart {
        fs::write(file, draw(&report.run.samples))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(match report.conserved && report.run.failed == 0 {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

/// Makes the payments, with a constant number in flight, and takes a sample after each window.
/// `completed` counts the payments for the progress display.
async fn pay(
    arguments: &Arguments,
    network: &LocalNetwork,
    members: &[Member],
    currency: Currency,
    completed: &Cell<u32>,
) -> Result<Run> {
    let entropy = Entropy::seeded(arguments.seed);
    let failed = Cell::new(0);
    let numbers = (0..arguments.payments).take_while(|_| failed.get() < MAX_FAILURES);
    let payments = numbers.map(|_| {
        let count = members.len() as u64;
        let payer = entropy.below(count);
        let payee = (payer + 1 + entropy.below(count - 1)) % count;
        let payer = payer as usize;
        let payee = payee as usize;
        let quantity = 1 + entropy.below(MAX_AMOUNT) as i64;
        let payment = json!({
            "amount": Decimal::from(Amount::new(quantity, currency)),
            "currency": currency,
            "recipient": members[payee].name,
        });
        async move {
            let result = run_flow(&members[payer].client, Payment::NAME, &payment).await;
            result.map(|()| (payer, payee, quantity))
        }
    });
    let mut results = stream::iter(payments).buffer_unordered(arguments.clients.into());
    let processes = ProcessMonitor::from_network(network);
    let mut run = Run { expected_balances: [FUNDS; PARTIES.len()], ..Run::default() };
    let mut window_start = Instant::now();
    while let Some(result) = results.next().await {
        match result {
            Ok((payer, payee, quantity)) => {
                run.expected_balances[payer] -= quantity;
                run.expected_balances[payee] += quantity;
                run.completed += 1;
                completed.set(run.completed);
            }
            Err(error) => {
                run.failed += 1;
                failed.set(run.failed);
                run.first_failure.get_or_insert(error.to_string());
            }
        }
        if (run.completed + run.failed).is_multiple_of(arguments.window) {
            // The time for sampling counts towards the next window, because payments continue.
            let start = std::mem::replace(&mut window_start, Instant::now());
            let before = run.samples.last().map_or(0, |sample| sample.payments);
            run.samples.push(Sample {
                payments: run.completed,
                per_second: f64::from(run.completed - before)
                    / (window_start - start).as_secs_f64(),
                memory: processes.memory()?,
                databases: network.nodes.iter().map(database_size).collect::<Result<_>>()?,
            });
        }
    }
    Ok(run)
}

/// Returns the size of a node's database, without its WAL.
fn database_size(node: &LocalNode) -> Result<DatabaseSize> {
    let bytes = match &node.database {
        DatabaseLocation::Sqlite(file) => fs::metadata(file)
            .with_context(|| format!("cannot read the size of {}", file.display()))?
            .len(),
        DatabaseLocation::Postgres { server, database } => {
            let size = server.psql(database, "SELECT pg_database_size(current_database())")?;
            size.trim().parse()?
        }
    };
    let node = node.label.clone();
    Ok(DatabaseSize { node, bytes })
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

fn draw(samples: &[Sample]) -> String {
    let mut throughput = Panel::new("Payments per second");
    let mut memory = Panel::new("Resident memory, MiB");
    let mut databases = Panel::new("Database size, MiB");
    for sample in samples {
        let x = f64::from(sample.payments);
        throughput.add("All parties", x, sample.per_second);
        for usage in &sample.memory {
            memory.add(&usage.process, x, mebibytes(usage.resident_bytes));
        }
        for database in &sample.databases {
            databases.add(&database.node, x, mebibytes(database.bytes));
        }
    }
    chart::render("Payments completed", &[throughput, memory, databases])
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let run = &self.run;
        writeln!(f, "{}", self.machine)?;
        writeln!(
            f,
            "Settings    quorate {}{}, {} with durable commits, {} payments in flight, seed {}\n",
            self.release,
            build_warning(self.optimised),
            self.database,
            self.in_flight,
            self.seed
        )?;
        write!(f, "  payments  per second  databases MiB  RSS MiB:")?;
        for usage in run.samples.iter().take(1).flat_map(|first| &first.memory) {
            write!(f, " {:>10}", usage.process)?;
        }
        for sample in &run.samples {
            let stored = mebibytes(sample.databases.iter().map(|size| size.bytes).sum());
            let payments = sample.payments;
            let per_second = sample.per_second;
            write!(f, "\n{payments:>10}  {per_second:>10.1}  {stored:>13.1}{:10}", "")?;
            for usage in &sample.memory {
                write!(f, " {:>10.1}", mebibytes(usage.resident_bytes))?;
            }
        }
        writeln!(f, "\n\nPayments    {} completed, {} failed", run.completed, run.failed)?;
        if let Some(failure) = &run.first_failure {
            writeln!(f, "            first failure: {failure}")?;
        }
        // The baseline is the second window, which starts after the payments of the first.
        if let Some((ratio, first)) = self.throughput_ratio.zip(run.samples.first()) {
            writeln!(
                f,
                "Throughput  at the end, {:.0} % of that after {} payments",
                100.0 * ratio,
                first.payments
            )?;
        }
        write!(
            f,
            "Balances    {}: expected {:?}, found {:?}",
            if self.conserved { "correct" } else { "WRONG" },
            run.expected_balances,
            self.balances
        )
    }
}
