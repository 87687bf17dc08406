//! `quorate demo`: runs a local network, kills processes under load and shows that nothing is lost.
//!
//! In `hot-hot` (the default), `hot-warm` and `hot-cold`, one party runs as several instances,
//! which fail during payments. `--cash` runs three nodes with one instance each. `orderer` kills
//! the leader of an ordering service. `disaster` promotes lagging database replicas and recovers
//! from the loss. `notary-cluster` kills a machine of a notary cluster and attempts double spends.
//! With `--ui`, the user injects the faults and watches the web console.

mod audit;
mod cash;
mod disaster;
mod failover;
mod instances;
mod interactive;
mod monitors;
mod notary_cluster;
mod orderer;
mod payers;
mod thief;
mod timeline;

use std::fmt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use quorate_cash::Amount;
use quorate_flow::Flow;
use quorate_rpc::{Client, RunningFlow};
use quorate_testkit::poll;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::local_network::{Engine, LocalNetwork, Mode, NetworkSpec, NodeSpec, RPC_USER, haproxy};
use crate::process::{self, run_until_signal};

/// Timeout for one flow. It allows for a node restart.
const FLOW_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the recipient of a payment to record a transaction that the payer has recorded.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The name under which a node's database stores the leases of its instances.
const LEASE_RESOURCE: &str = quorate_storage::lease::NODE_RESOURCE;

const PARTY_A: &str = "PartyA";
const PARTY_B: &str = "PartyB";
const NOTARY: &str = "Notary";

/// Run a demo in which a node's instances are killed and frozen during payments
#[derive(Args)]
pub(crate) struct Arguments {
    /// Demo to run
    #[arg(value_enum, default_value = "hot-hot")]
    scenario: Scenario,
    /// Keep the network running, print the web console's address, and read commands that kill,
    /// freeze and restart instances. For hot-hot, hot-warm and hot-cold
    #[arg(long)]
    ui: bool,
    /// Run three nodes without a standby. They issue and pay cash, and are killed and restarted
    #[arg(long, conflicts_with = "haproxy")]
    cash: bool,
    /// Put HAProxy in front of the two instances of the hot-cold demo
    #[arg(long)]
    haproxy: bool,
    /// Create the network in this new or empty directory and keep it afterwards
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Keep the network's temporary directory afterwards
    #[arg(long)]
    keep: bool,
    /// Use a private PostgreSQL server instead of SQLite files
    #[arg(long)]
    postgres: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Three active instances of a node share its work, and adopt that of one that fails
    HotHot,
    /// A fully started standby takes over from a node's active instance
    HotWarm,
    /// A standby takes over from a node's active instance, shown one payment at a time
    HotCold,
    /// Three orderers order 10,000 messages while their leader is killed
    Orderer,
    /// A node and the notary lose payments in a database failover, detect it and recover
    Disaster,
    /// A notary cluster loses a machine and a database, and still refuses double spends
    NotaryCluster,
}

/// Runs the selected demo. The exit code is a failure if one of the demo's checks fails.
///
/// # Errors
/// Returns an error if a process or a request fails, or if a signal interrupts a scripted demo.
pub(crate) async fn run(arguments: Arguments) -> Result<ExitCode> {
    let mode = match arguments.scenario {
        Scenario::HotHot => Some(Mode::HotHot),
        Scenario::HotWarm => Some(Mode::HotWarm),
        Scenario::HotCold => Some(Mode::HotCold),
        Scenario::Orderer | Scenario::Disaster | Scenario::NotaryCluster => None,
    };
    ensure!(
        !arguments.ui || (mode.is_some() && !arguments.cash && !arguments.haproxy),
        "--ui works only with hot-hot, hot-warm and hot-cold, and not with --cash or --haproxy; \
         run `quorate demo --ui`"
    );
    ensure!(
        !arguments.haproxy || arguments.scenario == Scenario::HotCold,
        "--haproxy belongs to the hot-cold demo; run `quorate demo hot-cold --haproxy`"
    );
    if arguments.scenario == Scenario::Orderer {
        return run_until_signal(orderer::run(arguments.dir, arguments.keep)).await;
    }
    let engine = if arguments.postgres { Engine::Postgres } else { Engine::Sqlite };
    let mut plan = NetworkSpec {
        program: process::quorate,
        directory: arguments.dir,
        keep: arguments.keep,
        engine,
        durable: true,
        nodes: vec![NodeSpec::single(NOTARY), NodeSpec::single(PARTY_A)],
    };
    if let Some(mode) = mode.filter(|_| arguments.ui) {
        interactive::run(plan, mode).await
    } else if arguments.scenario == Scenario::Disaster {
        run_until_signal(disaster::run(plan)).await
    } else if arguments.scenario == Scenario::NotaryCluster {
        run_until_signal(notary_cluster::run(plan)).await
    } else if arguments.cash {
        plan.nodes.push(NodeSpec::single(PARTY_B));
        run_until_signal(cash::run(&plan)).await
    } else if arguments.scenario == Scenario::HotCold {
        run_until_signal(failover::run(plan, arguments.haproxy)).await
    } else if arguments.scenario == Scenario::HotWarm {
        run_until_signal(instances::run(plan, Mode::HotWarm)).await
    } else {
        run_until_signal(instances::run(plan, Mode::HotHot)).await
    }
}

/// Returns an error message if the balances of PartyA and PartyB differ from the expected ones.
fn balance_mismatch(actual: [Amount; 2], expected: [Amount; 2]) -> Option<String> {
    let [a, b] = expected;
    (actual != expected).then(|| format!("{PARTY_A} should have {a}, {PARTY_B} {b}"))
}

/// Prints the last line of a demo and returns its exit code, which is a failure unless `correct` is
/// set.
fn print_verdict(correct: bool, subject: &str, started_at: Instant) -> ExitCode {
    let seconds = started_at.elapsed().as_secs_f64();
    if correct {
        println!("{subject} are correct. Total time: {seconds:.1} s.");
        ExitCode::SUCCESS
    } else {
        println!("THE DEMO FAILED, see above. Total time: {seconds:.1} s.");
        ExitCode::FAILURE
    }
}

/// Prints the process id and ports of each node. The first column is `width` characters wide.
fn print_nodes(network: &LocalNetwork, heading: &str, width: usize) {
    println!("  {heading:<width$} process  P2P    RPC    web    operations");
    for node in &network.nodes {
        let process = node.pid();
        let ports = &node.ports;
        println!(
            "  {:<width$} {process:<8} {:<6} {:<6} {:<6} {}",
            node.label, ports.p2p, ports.rpc, ports.web, ports.operations
        );
    }
}

/// Stops the network and calls [`print_restart_commands`].
async fn shut_down(network: &mut LocalNetwork, rpc_addresses: &[String]) -> Result<()> {
    network.stop().await?;
    println!();
    print_restart_commands(network, rpc_addresses);
    Ok(())
}

/// If the network's directory is kept, prints the commands to restart the network and to open a
/// shell on each of `rpc_addresses`.
fn print_restart_commands(network: &LocalNetwork, rpc_addresses: &[String]) {
    if !network.is_kept() {
        return;
    }
    let path = network.path().display();
    if network.postgres.is_some() || network.nodes.iter().any(|node| node.replica.is_some()) {
        println!("The network is kept in {path}, but its PostgreSQL server stops now.");
        return;
    }
    println!("The network is kept in {path}. To restart it:");
    for node in &network.nodes {
        println!("  quorate node -b {}", node.directory.display());
    }
    if let Some(command) = haproxy::restart_command(network.path()) {
        println!("  {command}");
    }
    for address in rpc_addresses {
        println!("  quorate shell -u {RPC_USER} -a {address}");
    }
}

/// Runs a flow to completion and returns its result and duration.
async fn run_flow<F: Flow, R: DeserializeOwned>(
    client: &Client,
    arguments: Value,
) -> Result<(R, HumanDuration)> {
    let started_at = Instant::now();
    let flow: RunningFlow = client.start_flow(F::NAME, arguments).await?;
    let result = flow.result(FLOW_TIMEOUT).await?;
    let elapsed = HumanDuration(started_at.elapsed());
    Ok((serde_json::from_value(result)?, elapsed))
}

/// Returns the number of unfinished flows of both parties, once it is zero or the timeout expires.
async fn count_unfinished_flows(clients: [&Client; 2]) -> Result<usize> {
    let count = async || {
        let mut flows = clients[0].flows().await?;
        flows.extend(clients[1].flows().await?);
        flows.retain(|flow| !flow.state.is_finished());
        anyhow::Ok(flows.len())
    };
    let finished = async || match count().await {
        Ok(1..) => None,
        result => Some(result),
    };
    match poll::within(SETTLE_TIMEOUT, "all flows finish", finished).await {
        Ok(result) => result,
        Err(_) => count().await,
    }
}

/// Displays a duration in milliseconds below one second, and in seconds otherwise.
struct HumanDuration(Duration);

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if self.0 < Duration::from_secs(1) {
            format!("{} ms", self.0.as_millis())
        } else {
            format!("{:.2} s", self.0.as_secs_f64())
        };
        f.pad(&text)
    }
}

#[cfg(test)]
mod tests {
    use super::timeline::Timeline;
    use super::*;

    #[test]
    fn wrong_balance_fails_demo() {
        let pounds =
            |pence: [i64; 2]| pence.map(|quantity| Amount::new(quantity, "GBP".parse().unwrap()));
        let expected = pounds([900, 100]);
        for (actual, code) in [
            ([900, 100], ExitCode::SUCCESS),
            ([901, 100], ExitCode::FAILURE),
            ([900, 99], ExitCode::FAILURE),
            ([100, 900], ExitCode::FAILURE),
        ] {
            let mut timeline = Timeline::start();
            timeline.check_balances(pounds(actual), expected);
            // A later correct balance must not clear the failure.
            timeline.check_balances(expected, expected);
            let exit_code = print_verdict(timeline.is_correct(), "Balances", Instant::now());
            assert_eq!(exit_code, code, "{actual:?}");
        }
    }
}
