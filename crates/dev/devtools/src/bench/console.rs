//! `quorate bench console`: measures the response time of every page of both web consoles.
//!
//! `node` and `orderer` each fill a server and list its pages. The servers run one after the other.

mod node;
mod orderer;

use std::fmt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use super::machine_info::MachineInfo;
use super::options::{NetworkOptions, OutputOptions};
use super::report::{build_warning, millis, percentile};
use super::{progress, slow_cash};
use crate::console_client::ConsoleClient;
use crate::local_network::{LocalNetwork, NodeSpec, RPC_USER};

/// Timeout for each wait during the setup.
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Args)]
pub(super) struct Arguments {
    /// Number of states in the node's vault
    #[arg(long, default_value_t = 100_000, value_parser = value_parser!(u32).range(100..=10_000_000))]
    states: u32,
    /// Number of flows, of which half are unfinished
    // A node accepts no new flow while 50,000 are unfinished.
    #[arg(long, default_value_t = 50_000, value_parser = value_parser!(u32).range(200..=99_000))]
    flows: u32,
    /// Number of the orderer's channels
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=10_000))]
    channels: u32,
    /// Number of requests for each page
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    requests: u16,
    /// Measure only this server
    #[arg(long)]
    only: Option<Server>,
    #[command(flatten)]
    network: NetworkOptions,
    #[command(flatten)]
    output: OutputOptions,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Server {
    Node,
    Orderer,
}

#[derive(Serialize)]
struct Report {
    machine: MachineInfo,
    release: &'static str,
    optimised: bool,
    database: &'static str,
    states: u32,
    flows: u32,
    channels: u32,
    requests: u16,
    node: Vec<Timing>,
    orderer: Vec<Timing>,
}

/// The time from opening a connection until the last byte of a page.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Timing {
    page: String,
    bytes: usize,
    median_millis: f64,
    max_millis: f64,
}

pub(super) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { states, flows, channels, requests, only, .. } = arguments;
    let nodes = ["Notary", "PartyA", "PartyB"].map(NodeSpec::single).into();
    let mut network = LocalNetwork::prepare(&arguments.network.spec(slow_cash::program, nodes))?;
    let mut report = Report {
        machine: MachineInfo::inspect(network.path())?,
        release: env!("CARGO_PKG_VERSION"),
        optimised: !cfg!(debug_assertions),
        database: arguments.network.database.name(),
        states,
        flows,
        channels,
        requests,
        node: Vec::new(),
        orderer: Vec::new(),
    };
    if only != Some(Server::Orderer) {
        let samples = node::fill(&mut network, states, flows).await?;
        let port = network.node("PartyA").ports.web;
        let client = ConsoleClient::log_in(port, RPC_USER, RPC_USER).await?;
        let pages = samples.pages(&client).await?;
        report.node = measure(pages, requests, async |page| node::get(&client, page).await).await?;
        network.stop().await?;
    }
    if only != Some(Server::Node) {
        let mut cluster = orderer::fill(network.path().join("ordering"), channels).await?;
        let get = async |page: &str| {
            orderer::get(&cluster.orderers[0], &format!("/console/{page}")).await
        };
        report.orderer = measure(orderer::pages(), requests, get).await?;
        cluster.stop().await?;
    }
    arguments.output.print(&report)?;
    Ok(ExitCode::SUCCESS)
}

/// Requests each page `requests` times, without a warm-up.
async fn measure(
    pages: Vec<String>,
    requests: u16,
    get: impl AsyncFn(&str) -> Result<String>,
) -> Result<Vec<Timing>> {
    let count = pages.len();
    let measuring = async {
        let mut timings = Vec::new();
        for page in pages {
            let (mut times, mut bytes) = (Vec::new(), 0);
            for _ in 0..requests {
                let started_at = Instant::now();
                bytes = get(&page).await?.len();
                times.push(started_at.elapsed());
            }
            times.sort_unstable();
            timings.push(Timing {
                page,
                bytes,
                median_millis: millis(percentile(&times, 0.5)),
                max_millis: millis(percentile(&times, 1.0)),
            });
        }
        Ok(timings)
    };
    progress::during(|| format!("requesting {count} pages"), measuring).await
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { machine, release, database, states, flows, channels, requests, .. } = self;
        let warning = build_warning(self.optimised);
        write!(
            f,
            "{machine}\nSettings    quorate {release}{warning}, {requests} requests per page"
        )?;
        let node = format!("Node        {states} states and {flows} flows in {database}");
        let orderer = format!("Orderer     {channels} channels");
        for (title, timings) in [(node, &self.node), (orderer, &self.orderer)] {
            if !timings.is_empty() {
                write!(f, "\n\n{title}\n median ms    max ms     KiB  page")?;
            }
            for Timing { page, bytes, median_millis, max_millis } in timings {
                let size = bytes.div_ceil(1024);
                write!(f, "\n{median_millis:>10.1}{max_millis:>10.1}{size:>8}  /{page:.68}")?;
            }
        }
        Ok(())
    }
}
