//! `quorate bench`: benchmarks on the local machine with real processes, TLS and durable commits.
//!
//! * `node` starts flows on PartyA over RPC and then verifies the cash balances. The notary,
//!   PartyB, their databases and the load generator all run locally.
//! * `growth` makes many payments among four parties, and samples the network as the ledger grows.
//! * `notary` measures a notary in isolation.
//! * `orderer` measures an orderer cluster and relates the result to the measured hardware limits.
//!
//! The results are meant for comparing releases and settings on one machine. Each report also
//! describes the hardware, to allow comparisons between machines.

mod accounts;
mod cgroup;
mod chart;
mod growth;
mod latency;
mod limits;
mod load;
mod machine_info;
mod metrics;
mod notary;
mod options;
mod orderer;
mod processes;
mod progress;
mod report;
mod simulation;
mod slow_cash;
mod slow_node;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use quorate_cash::{Currency, Issue, IssueAndPay, Payment};
use quorate_flow::Flow;
use quorate_ledger::vault::Aggregate;
use quorate_rpc::Client;
use serde_json::json;
use tokio::time::sleep;

use self::load::LoadSpec;
use self::machine_info::MachineInfo;
use self::metrics::MetricsSnapshot;
use self::options::{NetworkOptions, OutputOptions};
use self::processes::{MachineTime, ProcessMonitor};
use self::report::{Balances, NodeReport, ScenarioReport, Settings};
use self::simulation::{Simulation, SimulationOptions};
use crate::holdings;
use crate::local_network::{Engine, LocalNetwork, Mode, NodeSpec, Program};
use crate::process::{self, run_until_signal};

/// How long the nodes stay idle before their idle memory usage is read. The allocator keeps free
/// memory for 3 s.
const IDLE_DELAY: Duration = Duration::from_secs(4);
/// Timeout for the recipient of a payment to record a transaction that the payer has recorded.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The payer's lease renewal interval in a simulation. It is the default of hot-warm and hot-hot.
const SIMULATION_UPDATE_INTERVAL: Duration = Duration::from_secs(1);
/// The amount of every issuance and payment, in minor currency units.
const AMOUNT: i64 = 100;

/// Run benchmarks on the local machine
#[derive(Args)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure flows per second between two parties and a notary, run as three local processes
    Node(NodeArguments),
    /// Measure throughput, memory and database size as four parties keep paying each other
    Growth(growth::Arguments),
    /// Measure notarisations per second, excluding networking and flows
    Notary(notary::Arguments),
    /// Measure messages per second through a cluster of local orderer processes
    Orderer(orderer::Arguments),
    /// Run a node for `quorate bench node --slow-contract`
    #[command(hide = true)]
    SlowNode(slow_node::Arguments),
}

#[derive(Args)]
struct NodeArguments {
    /// Measurement time per scenario, in seconds
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Warm-up time before each scenario is measured, in seconds
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(0..=3600))]
    warmup: u64,
    /// Total number of concurrent flows, divided among the active instances of PartyA
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    clients: u16,
    /// Number of RPC connections to each active instance, which the concurrent flows share
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
    connections: u16,
    /// Number of instances of PartyA
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=16))]
    instances: u16,
    /// High-availability mode of PartyA: hot-cold, hot-warm or hot-hot. The default is hot-hot for
    /// several instances, and hot-cold for one
    #[arg(long)]
    mode: Option<Mode>,
    /// Number of writers of each instance of PartyA (`database.writers`). The default is the node's
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=16))]
    writers: Option<u16>,
    /// Pin the instances of PartyA to these CPUs with `taskset`, one CPU for each instance
    #[arg(long, value_delimiter = ',', value_name = "CPUS")]
    pin: Vec<u16>,
    /// Add 10 ms of CPU time to every verification of a contract
    #[arg(long)]
    slow_contract: bool,
    /// Number of accounts on each party for the scenario account-payment
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    accounts: u32,
    /// Scenarios to measure
    #[arg(long, value_delimiter = ',', default_values = ["issue", "issue-and-pay", "payment"])]
    scenarios: Vec<Scenario>,
    #[command(flatten)]
    simulation: SimulationOptions,
    #[command(flatten)]
    network: NetworkOptions,
    #[command(flatten)]
    output: OutputOptions,
}

impl NodeArguments {
    /// Describes PartyA.
    fn payer(&self) -> NodeSpec {
        let default_mode = if self.instances > 1 { Mode::HotHot } else { Mode::HotCold };
        let mode = self.mode.unwrap_or(default_mode);
        let mut payer = NodeSpec::in_mode("PartyA", mode, usize::from(self.instances));
        if let Some(writers) = self.writers {
            payer.extra_config += &format!("database.writers = {writers}\n");
        }
        if self.simulation.is_enabled() {
            // A slow commit can outlast the default lease, so keep the long one of `NodeSpec`.
            NodeSpec { update_interval: SIMULATION_UPDATE_INTERVAL, ..payer }
        } else {
            payer.with_default_intervals()
        }
    }
}

/// The flow that PartyA runs during a benchmark.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// PartyA issues cash to itself (not notarised)
    Issue,
    /// PartyA issues cash and pays it to PartyB (notarised)
    IssueAndPay,
    /// PartyA pays previously issued cash to PartyB (notarised)
    Payment,
    /// Like payment, between the accounts of both parties in turns (see --accounts)
    AccountPayment,
}

impl Scenario {
    fn flow_name(self) -> &'static str {
        match self {
            Self::Issue => Issue::NAME,
            Self::IssueAndPay => IssueAndPay::NAME,
            Self::Payment | Self::AccountPayment => Payment::NAME,
        }
    }
}

/// Runs the selected benchmark. The exit code is a failure if its results are incorrect.
///
/// # Errors
/// Returns an error if a process or a request fails, or if a signal interrupts the benchmark.
pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    match arguments.command {
        Command::Node(arguments) => run_until_signal(bench_node(arguments)).await,
        Command::Growth(arguments) => run_until_signal(growth::run(arguments)).await,
        Command::Notary(arguments) => run_until_signal(notary::run(arguments)).await,
        Command::Orderer(arguments) => run_until_signal(orderer::run(arguments)).await,
        Command::SlowNode(arguments) => slow_node::run(arguments).await,
    }
}

async fn bench_node(arguments: NodeArguments) -> Result<ExitCode> {
    let print_line = |text: String| {
        if !arguments.output.json {
            println!("{text}");
        }
    };
    let instances = usize::from(arguments.instances);
    ensure!(
        arguments.pin.is_empty() || arguments.pin.len() == instances,
        "--pin needs one CPU for each of the {instances} instance(s)"
    );
    ensure!(
        arguments.writers.is_none() || arguments.network.database == Engine::Postgres,
        "--writers needs --database postgres"
    );
    // Declared before the network, so that it is dropped after the nodes have exited.
    let mut simulation =
        Simulation::new(arguments.simulation, arguments.network.database, instances)?;
    let party_a = arguments.payer();
    let mode = party_a.mode;
    let program: Program = match arguments.slow_contract {
        true => slow_node::program,
        false => process::quorate,
    };
    let nodes = vec![NodeSpec::single("Notary"), party_a, NodeSpec::single("PartyB")];
    let plan = arguments.network.spec(program, nodes);
    progress::announce("starting the nodes");
    let mut network = LocalNetwork::prepare(&plan)?;
    let machine = MachineInfo::inspect(network.path())?;
    print_line(machine.to_string());
    let payers = network.nodes.iter_mut().filter(|node| node.organisation == "PartyA");
    for (node, cpu) in payers.zip(&arguments.pin) {
        node.launcher = vec!["taskset".into(), "--cpu-list".into(), cpu.to_string()];
    }
    simulation.configure(&network)?;
    network.start().await?;
    if mode == Mode::HotHot {
        network.wait_until_balanced("PartyA").await?;
    }
    let settings = Settings {
        release: env!("CARGO_PKG_VERSION"),
        optimised: !cfg!(debug_assertions),
        database: arguments.network.database.name(),
        in_flight: arguments.clients,
        connections: arguments.connections,
        instances: arguments.instances,
        mode: mode.name(),
        writers: arguments.writers,
        pinned: !arguments.pin.is_empty(),
        slow_contract: arguments.slow_contract,
        warmup_seconds: arguments.warmup,
        seconds: arguments.seconds,
    };
    print_line(settings.to_string());
    let simulations = simulation.start(&mut network)?;
    for simulated in &simulations {
        print_line(simulated.to_string());
    }
    sleep(IDLE_DELAY).await;
    let processes = ProcessMonitor::from_network(&network);
    let mut report = NodeReport {
        machine,
        settings,
        simulations,
        idle: processes.memory()?,
        scenarios: Vec::new(),
        loaded: Vec::new(),
        balances: Balances::default(),
    };
    print_line(report::format_memory("Idle", &report.idle));

    // In the other modes, the first instance is the active one.
    let active = if mode == Mode::HotHot { instances } else { 1 };
    let mut clients = Vec::new();
    for _ in 0..arguments.connections {
        for instance in network.instances("PartyA").take(active) {
            clients.push(instance.client().await?);
        }
    }
    let recipient = network.node("PartyB").name.clone();
    let currency: Currency = "GBP".parse()?;
    let load = LoadSpec {
        in_flight: arguments.clients.into(),
        warmup: Duration::from_secs(arguments.warmup),
        window: Duration::from_secs(arguments.seconds),
    };
    // The scenario `payment` would count the accounts' coins as its own, and issue none.
    let mut scenarios = Vec::from_iter(&arguments.scenarios);
    scenarios.sort_by_key(|it| **it == Scenario::AccountPayment);
    for scenario in scenarios {
        let mut flow = issuance(currency);
        if *scenario != Scenario::Issue {
            flow["recipient"] = json!(recipient);
        }
        if *scenario == Scenario::Payment {
            let coins =
                issue_payment_coins(&clients, &load, currency, arguments.simulation).await?;
            report.balances.issued += coins * AMOUNT;
        }
        let mut flows = vec![flow.clone()];
        let mut label = scenario.flow_name();
        if *scenario == Scenario::AccountPayment {
            let count = arguments.accounts;
            let payee = network.node("PartyB").client().await?;
            accounts::create(&clients[0], &network.node("PartyA").name, &payee, count).await?;
            let issuances = accounts::for_each(&issuance(currency), &["account"], count);
            report.balances.issued +=
                AMOUNT * issue_coins(&clients, &load, issuances, arguments.simulation).await?;
            flows = accounts::for_each(&flow, &["account", "recipientAccount"], count);
            label = "between accounts";
        }
        let sample = || Sample::take(&network, &processes);
        let run = load::run_load(&clients, scenario.flow_name(), flows, &load, sample).await?;
        let quantity = run.completed as i64 * AMOUNT;
        if matches!(scenario, Scenario::Issue | Scenario::IssueAndPay) {
            report.balances.issued += quantity;
        }
        if *scenario != Scenario::Issue {
            report.balances.paid += quantity;
        }
        let measured = ScenarioReport::new(label, run);
        print_line(measured.to_string());
        report.scenarios.push(measured);
    }
    report.loaded = processes.memory()?;
    print_line(report::format_memory("Loaded", &report.loaded));

    progress::announce("checking the balances");
    let client_a = network.node("PartyA").client().await?;
    let client_b = network.node("PartyB").client().await?;
    let balances = &mut report.balances;
    let expected = [balances.issued - balances.paid, balances.paid];
    let [a, b] =
        holdings::settle([&client_a, &client_b], currency, expected, SETTLE_TIMEOUT).await?;
    balances.party_a = a.quantity;
    balances.party_b = b.quantity;
    balances.correct = a.states.is_disjoint(&b.states) && [a.quantity, b.quantity] == expected;
    print_line(report.balances.to_string());
    network.stop().await?;
    if arguments.output.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    }
    let failed = report.scenarios.iter().any(|scenario| scenario.failed > 0);
    Ok(if report.balances.correct && !failed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Issues enough cash states for the payment scenario, unless the vault already has plenty. Returns
/// the number of states issued.
async fn issue_payment_coins(
    clients: &[Client],
    load: &LoadSpec,
    currency: Currency,
    simulation: SimulationOptions,
) -> Result<i64> {
    let existing = holdings::aggregate(&clients[0], currency, Aggregate::Count).await?;
    if existing > load.in_flight as i64 * 100 {
        return Ok(0);
    }
    issue_coins(clients, load, vec![issuance(currency)], simulation).await
}

fn issuance(currency: Currency) -> serde_json::Value {
    json!({ "amount": AMOUNT as f64 / 100.0, "currency": currency })
}

/// Runs `issuances` in turns, and returns the number of new states.
async fn issue_coins(
    clients: &[Client],
    load: &LoadSpec,
    issuances: Vec<serde_json::Value>,
    simulation: SimulationOptions,
) -> Result<i64> {
    // Issuing is faster than paying, so issuing for the scenario's duration yields enough states.
    // With a slow database, both take the time of one row, so a margin is needed.
    let margin: u32 = if simulation.has_slow_database() { 2 } else { 1 };
    let load = LoadSpec {
        warmup: Duration::ZERO,
        window: (load.warmup + load.window) * margin,
        in_flight: load.in_flight,
    };
    let run = load::run_load(clients, Issue::NAME, issuances, &load, async || Ok(())).await?;
    Ok(run.completed as i64)
}

/// The CPU time of each process and the metrics of each node at one point in time.
struct Sample {
    cpu: Vec<(String, f64)>,
    machine: MachineTime,
    metrics: Vec<(String, MetricsSnapshot)>,
}

impl Sample {
    async fn take(network: &LocalNetwork, processes: &ProcessMonitor) -> Result<Self> {
        let mut metrics = Vec::new();
        for node in &network.nodes {
            let (_, text) = node.get("/metrics").await?;
            metrics.push((node.label.clone(), MetricsSnapshot::parse(&text)));
        }
        let cpu = processes.cpu()?;
        Ok(Self { cpu, machine: MachineTime::read()?, metrics })
    }
}
