//! `quorate bench growth`: measures how throughput, memory and storage change as the ledger grows.
//!
//! Four parties each issue one cash state, and then pay each other random amounts. Unlike in
//! `quorate bench node`, payments have change and compete for cash, and backchains keep growing.
//! At the end, this network takes turns with a new one, because a machine's speed varies.

mod database_work;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use futures::{StreamExt, stream};
use quorate_cash::{Amount, Currency, Decimal, Issue, Payment};
use quorate_flow::Flow;
use quorate_identity::X500Name;
use quorate_rpc::Client;
use quorate_runtime::Entropy;
use serde::Serialize;
use serde_json::json;

use self::database_work::DatabaseWork;
use super::chart::{self, Panel};
use super::load::run_flow;
use super::machine_info::MachineInfo;
use super::options::{NetworkOptions, OutputOptions};
use super::processes::{MemoryUsage, OTHERS, ProcessMonitor};
use super::report::build_warning;
use super::{SETTLE_TIMEOUT, progress};
use crate::local_network::{DatabaseLocation, LocalNetwork, LocalNode, NetworkSpec, NodeSpec};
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
/// The number of windows in which the grown network and a new one take turns.
const ROUNDS: u32 = 6;

#[derive(Args)]
pub(super) struct Arguments {
    /// Number of payments, a multiple of --window. The network then makes six more windows of
    /// payments, in turns with the second to seventh window of a new network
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
    samples: Vec<Sample>,
    /// The windows after `samples`, each with that of a new network that ran next.
    rounds: Vec<Round>,
    /// The grown network's throughput in `rounds`, divided by the new network's. `None` if a
    /// payment or the new network has failed.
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
}

#[derive(Serialize)]
struct Round {
    grown: Sample,
    new: Sample,
}

/// The state of the network at the end of a window.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Sample {
    /// The number of payments that have completed since the start of the run.
    payments: u32,
    /// The throughput in this window.
    per_second: f64,
    /// The CPU time of each process per payment in this window, in milliseconds.
    cpu_millis: Vec<(String, f64)>,
    /// The work per payment in this window, with PostgreSQL.
    database_work: Option<DatabaseWork>,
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
        "--payments must be a multiple of --window ({}), from 2 to {MAX_SAMPLES} times as large",
        arguments.window
    );
    if let Some(file) = &arguments.chart {
        chart::check_writable(file)?;
    }
    let nodes = ["Notary"].into_iter().chain(PARTIES);
    let spec = arguments.network.spec(process::quorate, nodes.map(NodeSpec::single).collect());
    let mut ledger = Ledger::start(&arguments, &spec).await?;
    let samples = ledger.pay(windows).await?;
    let mut rounds = Vec::new();
    if ledger.run.failed == 0 {
        let directory = spec.directory.as_ref().map(|directory| directory.join("new-network"));
        match alternate(&mut ledger, NetworkSpec { directory, ..spec }).await {
            Ok(alternated) => rounds = alternated,
            // The samples of the long run are still worth reporting.
            Err(error) => eprintln!("cannot compare with a new network: {error:#}"),
        }
    }

    progress::announce("checking the balances");
    let Ledger { mut network, machine, members, currency, run, .. } = ledger;
    let clients = std::array::from_fn(|index| &members[index].client);
    let held = holdings::settle(clients, currency, run.expected_balances, SETTLE_TIMEOUT).await?;
    network.stop().await?;
    let balances = held.each_ref().map(|held| held.quantity);
    let mut seen = BTreeSet::new();
    let is_disjoint = held.iter().flat_map(|held| &held.states).all(|state| seen.insert(state));
    // All windows have the same number of payments.
    let grown_time: f64 = rounds.iter().map(|round| round.grown.per_second.recip()).sum();
    let new_time: f64 = rounds.iter().map(|round| round.new.per_second.recip()).sum();
    let report = Report {
        machine,
        release: env!("CARGO_PKG_VERSION"),
        optimised: !cfg!(debug_assertions),
        database: arguments.network.database.name(),
        in_flight: arguments.clients,
        seed: arguments.seed,
        throughput_ratio: (run.failed == 0 && !rounds.is_empty()).then_some(new_time / grown_time),
        conserved: is_disjoint && balances == run.expected_balances,
        balances,
        run,
        samples,
        rounds,
    };
    arguments.output.print(&report)?;
    if let Some(file) = &arguments.chart {
        fs::write(file, draw(&report.samples))
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    Ok(match report.conserved && report.throughput_ratio.is_some() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    })
}

/// Starts a new network, warms it up for one window, and lets it take turns with `grown`.
async fn alternate(grown: &mut Ledger<'_>, spec: NetworkSpec) -> Result<Vec<Round>> {
    let mut new = Ledger::start(grown.arguments, &spec).await?;
    new.pay(1).await?;
    let mut rounds = Vec::new();
    for round in 1..=ROUNDS {
        progress::announce(&format!(
            "round {round} of {ROUNDS}: the grown network, then the new one"
        ));
        let samples = grown.pay(1).await?.into_iter().zip(new.pay(1).await?);
        rounds.extend(samples.map(|(grown, new)| Round { grown, new }));
    }
    if let Some(failure) = new.run.first_failure {
        bail!("a payment in the new network has failed: {failure}");
    }
    new.network.stop().await?;
    Ok(rounds)
}

/// A running network, and the payments that its parties have made.
struct Ledger<'a> {
    arguments: &'a Arguments,
    network: LocalNetwork,
    machine: MachineInfo,
    members: Vec<Member>,
    currency: Currency,
    entropy: Entropy,
    run: Run,
}

/// The totals at the start or the end of a window.
struct Counters {
    at: Instant,
    payments: u32,
    cpu: Vec<(String, f64)>,
    database_work: Option<DatabaseWork>,
}

impl<'a> Ledger<'a> {
    /// Starts the nodes, and issues each party's cash.
    async fn start(arguments: &'a Arguments, spec: &NetworkSpec) -> Result<Self> {
        progress::announce("starting the nodes");
        let mut network = LocalNetwork::prepare(spec)?;
        let machine = MachineInfo::inspect(network.path())?;
        if let Some(server) = &network.postgres {
            for (name, value) in machine.postgres_settings(network.nodes.len()) {
                server.psql("postgres", &format!("ALTER SYSTEM SET {name} = '{value}'"))?;
            }
            server.stop()?;
            server.ensure_running()?;
        }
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
        Ok(Self {
            arguments,
            network,
            machine,
            members,
            currency,
            entropy: Entropy::seeded(arguments.seed),
            run: Run { expected_balances: [FUNDS; PARTIES.len()], ..Run::default() },
        })
    }

    /// Makes the payments of some windows, with a constant number in flight, and takes a sample
    /// after each window.
    async fn pay(&mut self, windows: u32) -> Result<Vec<Sample>> {
        let Self { arguments, network, members, currency, entropy, run, .. } = self;
        let members = &*members;
        let total = windows * arguments.window;
        let finished = Cell::new(0_u32);
        let failed = Cell::new(run.failed);
        let numbers = (0..total).take_while(|_| failed.get() < MAX_FAILURES);
        let payments = numbers.map(|_| {
            let count = members.len() as u64;
            let payer = entropy.below(count);
            let payee = (payer + 1 + entropy.below(count - 1)) % count;
            let payer = payer as usize;
            let payee = payee as usize;
            let quantity = 1 + entropy.below(MAX_AMOUNT) as i64;
            let payment = json!({
                "amount": Decimal::from(Amount::new(quantity, *currency)),
                "currency": currency,
                "recipient": members[payee].name,
            });
            async move {
                let result = run_flow(&members[payer].client, Payment::NAME, &payment).await;
                result.map(|()| (payer, payee, quantity))
            }
        });
        let mut results = stream::iter(payments).buffer_unordered(arguments.clients.into());
        let paying = async {
            let mut samples = Vec::new();
            let mut start = Counters::read(network, run)?;
            start.at = Instant::now();
            while let Some(result) = results.next().await {
                match result {
                    Ok((payer, payee, quantity)) => {
                        run.expected_balances[payer] -= quantity;
                        run.expected_balances[payee] += quantity;
                        run.completed += 1;
                    }
                    Err(error) => {
                        run.failed += 1;
                        failed.set(run.failed);
                        run.first_failure.get_or_insert(error.to_string());
                    }
                }
                finished.set(finished.get() + 1);
                if finished.get().is_multiple_of(arguments.window) {
                    let end = Counters::read(network, run)?;
                    samples.push(Sample::new(network, &start, &end)?);
                    // No payment starts during the sampling.
                    start = Counters { at: Instant::now(), ..end };
                }
            }
            Ok(samples)
        };
        progress::during(|| format!("{} of {total} payments", finished.get()), paying).await
    }
}

impl Counters {
    fn read(network: &LocalNetwork, run: &Run) -> Result<Self> {
        Ok(Self {
            at: Instant::now(),
            payments: run.completed,
            cpu: ProcessMonitor::from_network(network).cpu()?,
            database_work: DatabaseWork::read(network)?,
        })
    }
}

impl Sample {
    fn new(network: &LocalNetwork, start: &Counters, end: &Counters) -> Result<Self> {
        let payments = f64::from(end.payments - start.payments);
        let cpu = end.cpu.iter().zip(&start.cpu);
        let cpu_millis = cpu.map(|((name, after), (_, before))| {
            (name.clone(), 1000.0 * (after - before) / payments)
        });
        let work = end.database_work.zip(start.database_work);
        Ok(Self {
            payments: end.payments,
            per_second: payments / (end.at - start.at).as_secs_f64(),
            cpu_millis: cpu_millis.collect(),
            database_work: work.map(|(end, start)| end.per_payment_since(start, payments)),
            memory: ProcessMonitor::from_network(network).memory()?,
            databases: network.nodes.iter().map(database_size).collect::<Result<_>>()?,
        })
    }
}

/// One row of the report's table.
impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { payments, per_second, .. } = self;
        let own = self.cpu_millis.iter().filter(|(process, _)| process != OTHERS);
        let cpu: f64 = own.map(|(_, millis)| millis).sum();
        let size = mebibytes(self.databases.iter().map(|size| size.bytes).sum());
        write!(f, "{payments:>10}  {per_second:>10.1}  {cpu:>6.1}")?;
        if let Some(work) = &self.database_work {
            let DatabaseWork { buffer_hits, buffer_reads, transactions, .. } = work;
            let wal = work.wal_bytes / 1024.0;
            write!(
                f,
                "  {buffer_hits:>6.0}  {buffer_reads:>6.2}  {wal:>7.1}  {transactions:>12.2}"
            )?;
        }
        write!(f, "  {size:>13.1}{:10}", "")?;
        self.memory
            .iter()
            .try_for_each(|usage| write!(f, " {:>10.1}", mebibytes(usage.resident_bytes)))
    }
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
        if let Some(first) = self.samples.first() {
            writeln!(f, "CPU time is per payment.")?;
            if first.database_work.is_some() {
                let size = self.machine.shared_buffers();
                writeln!(
                    f,
                    "So are the hits and reads of shared_buffers ({size}), the WAL and the stored transactions.\n\
                     max_wal_size is PostgreSQL's default of 1 GB for each node."
                )?;
            }
            write!(f, "  payments  per second  CPU ms")?;
            if first.database_work.is_some() {
                write!(f, "    hits   reads  WAL KiB  transactions")?;
            }
            write!(f, "  databases MiB  RSS MiB:")?;
            first.memory.iter().try_for_each(|usage| write!(f, " {:>10}", usage.process))?;
        }
        self.samples.iter().try_for_each(|sample| write!(f, "\n{sample}"))?;
        if !self.rounds.is_empty() {
            write!(
                f,
                "\n\nIn turns; the first row of each pair is this network, the second a new one:"
            )?;
        }
        for Round { grown, new } in &self.rounds {
            write!(f, "\n{grown}\n{new}")?;
        }
        writeln!(f, "\n\nPayments    {} completed, {} failed", run.completed, run.failed)?;
        if let Some(failure) = &run.first_failure {
            writeln!(f, "            first failure: {failure}")?;
        }
        if let Some(ratio) = self.throughput_ratio {
            writeln!(f, "Throughput  at the end, {:.0} % of a new network's", 100.0 * ratio)?;
        }
        write!(
            f,
            "Balances    {}: expected {:?} pence, found {:?}",
            if self.conserved { "correct" } else { "WRONG" },
            run.expected_balances,
            self.balances
        )
    }
}
