//! `quorate bench app`: compares the cash application as a WebAssembly package with the built-in
//! one. Two networks take turns, so that changes in the machine's speed affect both alike.

use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::Args;
use quorate_cash::{CashApp, IssueAndPay};
use quorate_flow::{App, Flow};
use rustix::process::Signal;
use serde::Serialize;
use serde_json::json;

use super::load::{self, LoadSpec};
use super::machine_info::MachineInfo;
use super::options::OutputOptions;
use super::report::build_warning;
use super::{AMOUNT, SETTLE_TIMEOUT, progress};
use crate::local_network::{Engine, LocalNetwork, NetworkSpec, NodeSpec, REPLACE_CASH};
use crate::{holdings, process};

const WARMUP: Duration = Duration::from_secs(1);
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval for a starting node. It is the resolution of the startup time.
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(2);

#[derive(Args)]
pub(super) struct Arguments {
    /// The cash application's package, which `quorate app build` creates from `apps/cash`
    package: PathBuf,
    /// Number of measurements of each network
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=100))]
    rounds: u16,
    /// Duration of one throughput measurement, in seconds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Number of concurrent flows
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=4096))]
    clients: u16,
    /// Database engine of the nodes
    #[arg(long, default_value = "sqlite")]
    database: Engine,
    #[command(flatten)]
    output: OutputOptions,
}

/// The results of one network, with one entry per round.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Measurements {
    flows_per_second: Vec<f64>,
    startup_millis: Vec<f64>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    machine: MachineInfo,
    optimised: bool,
    database: &'static str,
    native: Measurements,
    package: Measurements,
    /// The package's median throughput divided by the native one.
    throughput_ratio: f64,
    /// The difference between the median startup times.
    added_startup_millis: f64,
}

/// One of the two networks that are compared.
struct MeasuredNetwork {
    network: LocalNetwork,
    payments: i64,
    results: Measurements,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    progress::announce("starting the nodes");
    let packages = [arguments.package];
    let mut package = MeasuredNetwork::start(arguments.database, &packages).await?;
    let mut native = MeasuredNetwork::start(arguments.database, &[]).await?;
    let machine = MachineInfo::inspect(native.network.path())?;
    progress::announce("measuring the startup time");
    for _ in 0..arguments.rounds {
        native.measure_startup().await?;
        package.measure_startup().await?;
    }
    let load = LoadSpec {
        in_flight: arguments.clients.into(),
        warmup: WARMUP,
        window: Duration::from_secs(arguments.seconds),
    };
    for _ in 0..arguments.rounds {
        native.measure_throughput(&load).await?;
        package.measure_throughput(&load).await?;
    }
    native.network.stop().await?;
    package.network.stop().await?;
    let (native, package) = (native.results, package.results);
    arguments.output.print(&Report {
        machine,
        optimised: !cfg!(debug_assertions),
        database: arguments.database.name(),
        throughput_ratio: median(&package.flows_per_second) / median(&native.flows_per_second),
        added_startup_millis: median(&package.startup_millis) - median(&native.startup_millis),
        native,
        package,
    })?;
    Ok(ExitCode::SUCCESS)
}

impl MeasuredNetwork {
    async fn start(engine: Engine, packages: &[PathBuf]) -> Result<Self> {
        let node = |name| NodeSpec::single(name).with_config(REPLACE_CASH);
        let mut network = LocalNetwork::prepare(&NetworkSpec {
            program: process::quorate,
            directory: None,
            keep: false,
            engine,
            durable: true,
            nodes: ["Notary", "PartyA", "PartyB"].map(node).into(),
        })?;
        for node in &network.nodes {
            packages.iter().try_for_each(|it| node.copy_package(it))?;
        }
        network.start().await?;
        for node in network.nodes.iter().filter(|_| !packages.is_empty()) {
            node.check_packages_accepted(packages).await?;
            let apps = node.client().await?.installed_apps().await?.apps;
            ensure!(
                (apps.iter()).any(|app| app.name == CashApp.name() && app.package.is_some()),
                "the package is not the cash application; build it from apps/cash"
            );
        }
        Ok(Self { network, payments: 0, results: Measurements::default() })
    }

    /// Restarts PartyA, and measures the time from the start of its process until it is ready.
    async fn measure_startup(&mut self) -> Result<()> {
        let node = self.network.node("PartyA");
        node.signal(Signal::TERM)?;
        node.wait_for_exit().await?;
        let started_at = Instant::now();
        node.spawn()?;
        while !matches!(node.readiness().await, Ok((200, _))) {
            ensure!(
                node.is_running()? && started_at.elapsed() < STARTUP_TIMEOUT,
                "PartyA did not restart:\n{}",
                node.tail()
            );
            tokio::time::sleep(STARTUP_POLL_INTERVAL).await;
        }
        let millis = 1000.0 * started_at.elapsed().as_secs_f64();
        self.results.startup_millis.push(millis);
        Ok(())
    }

    async fn measure_throughput(&mut self, load: &LoadSpec) -> Result<()> {
        let payers = [self.network.node("PartyA").client().await?];
        let recipient = self.network.node("PartyB");
        let amount = AMOUNT as f64 / 100.0;
        let flow = json!({ "amount": amount, "currency": "GBP", "recipient": recipient.name });
        let run = load::run_load(&payers, IssueAndPay::NAME, &flow, load, async || Ok(())).await?;
        if let Some(failure) = run.first_failure {
            bail!("{} flows failed, the first with: {failure}", run.failed);
        }
        self.payments += run.completed as i64;
        let expected = [0, self.payments * AMOUNT];
        let clients = [&payers[0], &recipient.client().await?];
        let held = holdings::settle(clients, "GBP".parse()?, expected, SETTLE_TIMEOUT).await?;
        let held = held.map(|holding| holding.quantity);
        ensure!(held == expected, "the balances are {held:?}, not {expected:?}");
        let rate = run.latencies.len() as f64 / run.window.as_secs_f64();
        self.results.flows_per_second.push(rate);
        Ok(())
    }
}

fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) / 2].midpoint(sorted[sorted.len() / 2])
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.machine)?;
        let (database, warning) = (self.database, build_warning(self.optimised));
        writeln!(f, "Settings    {database} with durable commits{warning}")?;
        for (name, results) in [("Native", &self.native), ("Package", &self.package)] {
            let (rates, times) = (&results.flows_per_second, &results.startup_millis);
            writeln!(f, "{name:<11} {rates:.0?} flows per second, startup in {times:.0?} ms")?;
        }
        write!(
            f,
            "Medians     the package has {:.0}% of the native throughput and adds {:.0} ms to startup",
            100.0 * self.throughput_ratio,
            self.added_startup_millis
        )
    }
}
