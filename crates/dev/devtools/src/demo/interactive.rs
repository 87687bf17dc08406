//! `quorate demo --ui`: keeps a network running under a light load. The user watches the web
//! console, and kills, freezes and restarts instances with commands on standard input.

use std::io::{self, BufRead as _, Read as _};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::join_all;
use quorate_cash::Currency;
use quorate_rpc::Client;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{PARTY_A, PARTY_B, payers, print_restart_commands};
use crate::local_network::{
    Balancer, LocalNetwork, LocalNode, Mode, NetworkSpec, NodeSpec, RPC_USER, client_options,
};
use crate::process::{last_lines, stop_signal};

/// The time between the payments of one party.
const PAYMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The amounts that each party pays in turn. Both pay the same, so neither runs out of cash.
const AMOUNTS: [u32; 5] = [12, 45, 7, 80, 26];
/// The time after which a hot-cold lease expires. The default is too long to watch.
const COLD_WAIT_INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which the demo polls the roles of the instances.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for an instance to report its role.
const ROLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of a command, in bytes. The rest of a longer line is ignored.
const MAX_COMMAND_BYTES: u64 = 256;

const HELP: &str = "\
Commands:
  kill [INSTANCE]     kill -9; by default, the instance that serves the console
  freeze [INSTANCE]   kill -STOP, so that it hangs with its ports open; the same default
  resume [INSTANCE]   kill -CONT; by default, every frozen instance
  restart [INSTANCE]  start it, after kill -9 if it is running; by default, every stopped instance
  status              show the instances, the addresses and the number of payments
  help                show this list
  quit                stop all processes, as Ctrl-C does
INSTANCE is a name such as PartyB-2 or Notary, or the number of an instance of PartyB.";

/// Adds PartyB in `mode` to the network `plan`, and runs it until `quit` or a signal.
pub(super) async fn run(mut plan: NetworkSpec, mode: Mode) -> Result<ExitCode> {
    let mut stopped = pin!(stop_signal()?);
    plan.nodes.push(match mode {
        Mode::HotHot => NodeSpec::in_mode(PARTY_B, mode, 3).with_default_intervals(),
        Mode::HotWarm => NodeSpec::in_mode(PARTY_B, mode, 2).with_default_intervals(),
        Mode::HotCold => NodeSpec::in_mode(PARTY_B, mode, 2).with_wait_interval(COLD_WAIT_INTERVAL),
    });
    println!(
        "Starting a network on {}. PartyA and PartyB pay each other, and PartyB runs {}.",
        plan.engine.name(),
        mode.name()
    );
    let mut network = LocalNetwork::prepare(&plan)?;
    tokio::select! {
        // Ctrl-C also stops the nodes, which must not be reported as a failure.
        biased;
        () = &mut stopped => {}
        result = async { Demo::start(&mut network).await?.serve().await } => result?,
    }
    // SIGKILL also ends a frozen instance, and one that waits for a frozen instance's lock.
    network.nodes.iter_mut().try_for_each(LocalNode::kill)?;
    println!("\nAll nodes have stopped.");
    print_restart_commands(&network, &[]);
    Ok(ExitCode::SUCCESS)
}

#[derive(Default)]
struct PaymentCounts {
    completed: u64,
    /// Payments that failed or timed out. One that timed out may still complete.
    unconfirmed: u64,
}

struct Demo<'a> {
    network: &'a mut LocalNetwork,
    balancer: Balancer,
    /// The last printed state of each instance, in the order of the network's nodes.
    states: Vec<String>,
    /// The instance that was last reported to serve the console.
    serving: String,
    payments: watch::Receiver<PaymentCounts>,
    _payers: JoinSet<()>,
}

impl<'a> Demo<'a> {
    async fn start(network: &'a mut LocalNetwork) -> Result<Self> {
        network.start().await?;
        let clients = [
            network.node(PARTY_A).client().await?,
            Client::connect(client_options(&network.rpc_ports(PARTY_B))).await?,
        ];
        let currency: Currency = "GBP".parse()?;
        payers::issue(&clients, currency).await?;
        let (counts, payments) = watch::channel(PaymentCounts::default());
        let mut tasks = JoinSet::new();
        for (client, recipient) in clients.into_iter().zip([PARTY_B, PARTY_A]) {
            let recipient = &network.node(recipient).name;
            let arguments = json!({ "currency": currency, "recipient": recipient });
            tasks.spawn(pay_continuously(client, arguments, counts.clone()));
        }
        let balancer = Balancer::start(network, PARTY_B).await?;
        Ok(Self {
            states: join_all(network.nodes.iter().map(state)).await,
            serving: balancer.selected(),
            network,
            balancer,
            payments,
            _payers: tasks,
        })
    }

    /// Executes commands and prints changes until the user quits.
    async fn serve(mut self) -> Result<()> {
        self.print_status();
        println!("{HELP}\n\nOpen the console's Failover page, then type `kill`.");
        let mut commands = read_commands();
        let mut has_input = true;
        loop {
            let line = tokio::select! {
                line = commands.recv(), if has_input => line,
                () = sleep(POLL_INTERVAL) => Some(String::new()),
            };
            self.print_changes().await?;
            let Some(line) = line else {
                println!("Standard input is closed. The demo runs until Ctrl-C or SIGTERM.");
                has_input = false;
                continue;
            };
            let words = Vec::from_iter(line.split_whitespace());
            if matches!(words[..], ["quit" | "exit"]) {
                return Ok(());
            }
            if let Err(error) = self.execute(&words) {
                eprintln!("error: {error:#}");
            }
        }
    }

    fn execute(&mut self, words: &[&str]) -> Result<()> {
        let (fault, name) = match *words {
            [] => return Ok(()),
            ["help"] => {
                println!("{HELP}");
                return Ok(());
            }
            ["status"] => {
                self.print_status();
                return Ok(());
            }
            [verb] => (Fault::parse(verb), None),
            [verb, name] => (Fault::parse(verb), Some(name)),
            _ => (None, None),
        };
        let Some(fault) = fault else {
            bail!("unknown command {:?}; type `help`", words.join(" "));
        };
        for label in self.targets(fault, name)? {
            fault.apply(self.network.node(&label))?;
        }
        Ok(())
    }

    /// Returns the labels of the instances to which a command applies.
    fn targets(&self, fault: Fault, name: Option<&str>) -> Result<Vec<String>> {
        let select = |filter: &dyn Fn(&LocalNode) -> bool| {
            let nodes = self.network.nodes.iter().filter(|node| filter(node));
            let labels = Vec::from_iter(nodes.map(|node| node.label.clone()));
            (!labels.is_empty()).then_some(labels)
        };
        match (name, fault) {
            (Some(name), _) => {
                let numbered = format!("{PARTY_B}-{name}");
                let all = select(&|_| true).unwrap_or_default().join(", ");
                select(&|node| node.label.eq_ignore_ascii_case(name) || node.label == numbered)
                    .with_context(|| format!("unknown instance {name:?}; choose one of {all}"))
            }
            (None, Fault::Kill | Fault::Freeze) => Ok(vec![self.serving.clone()]),
            (None, Fault::Resume) => select(&LocalNode::is_frozen).context("no instance is frozen"),
            (None, Fault::Restart) => select(&|node| node.pid() == 0)
                .context("no instance is stopped; to restart a running instance, add its name"),
        }
    }

    async fn print_changes(&mut self) -> Result<()> {
        for node in &mut self.network.nodes {
            if node.pid() != 0 && !node.is_running()? {
                let status = node.wait_for_exit().await?;
                let reason = match status.code() {
                    Some(_) => last_lines(&node.console(), 1),
                    None => "With SQLite, a node kills an instance that hangs in a write.".into(),
                };
                println!("  {} exited with {status}. {reason}", node.label);
            }
        }
        let states = join_all(self.network.nodes.iter().map(state)).await;
        for ((node, old), new) in self.network.nodes.iter().zip(&self.states).zip(&states) {
            if old != new {
                println!("  {}: {new}", node.label);
            }
        }
        let serving = self.balancer.selected();
        if serving != self.serving {
            println!("  {serving} now serves the console");
        }
        self.states = states;
        self.serving = serving;
        Ok(())
    }

    fn print_status(&self) {
        let url = |port: u16| format!("http://127.0.0.1:{port}/console/");
        println!("\n  instance  process  state           own console");
        for (node, state) in self.network.nodes.iter().zip(&self.states) {
            let console = match node.organisation {
                PARTY_B => format!("{} (operations port)", url(node.ports.operations)),
                _ => url(node.ports.web),
            };
            let process = match node.pid() {
                0 => "-".to_owned(),
                pid => pid.to_string(),
            };
            println!("  {:<9} {process:<8} {state:<15} {console}", node.label);
        }
        let payments = self.payments.borrow();
        println!(
            "\n  Console:  {} (survives failover; now on {})\n  \
             Login:    user {RPC_USER}, password {RPC_USER}\n  \
             Payments: {} completed, {} failed or timed out\n",
            url(self.balancer.address().port()),
            self.serving,
            payments.completed,
            payments.unconfirmed
        );
    }
}

/// A command that injects or ends a fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze,
    Resume,
    Restart,
}

impl Fault {
    fn parse(verb: &str) -> Option<Self> {
        match verb {
            "kill" => Some(Self::Kill),
            "freeze" => Some(Self::Freeze),
            "resume" => Some(Self::Resume),
            "restart" => Some(Self::Restart),
            _ => None,
        }
    }

    fn apply(self, node: &mut LocalNode) -> Result<()> {
        let label = node.label.clone();
        let pid = node.pid();
        ensure!(
            pid != 0 || self == Self::Restart,
            "{label} is not running; type `restart {label}`"
        );
        match self {
            Self::Kill => {
                node.kill()?;
                println!("  kill -9 {pid} ({label})");
            }
            Self::Freeze => {
                ensure!(!node.is_frozen(), "{label} is already frozen");
                node.signal(Signal::STOP)?;
                println!("  kill -STOP {pid} ({label})");
            }
            Self::Resume => {
                ensure!(node.is_frozen(), "{label} is not frozen");
                node.signal(Signal::CONT)?;
                println!("  kill -CONT {pid} ({label})");
            }
            Self::Restart => {
                node.kill()?;
                node.spawn()?;
                println!("  started process {} ({label})", node.pid());
            }
        }
        Ok(())
    }
}

/// Returns an instance's role, or the reason why it has none.
async fn state(node: &LocalNode) -> String {
    if node.pid() == 0 {
        return "stopped".into();
    }
    if node.is_frozen() {
        return "frozen".into();
    }
    match timeout(ROLE_TIMEOUT, node.role()).await {
        Ok(role) if role.is_empty() => "starting".into(),
        Ok(role) => role,
        Err(_) => "not responding".into(),
    }
}

async fn pay_continuously(
    client: Client,
    mut arguments: Value,
    counts: watch::Sender<PaymentCounts>,
) {
    for (number, amount) in (1_u64..).zip(AMOUNTS.into_iter().cycle()) {
        arguments["amount"] = amount.into();
        let paid = payers::pay(&client, format!("demo payment {number}"), arguments.clone()).await;
        counts.send_modify(|counts| match paid {
            Ok(_) => counts.completed += 1,
            Err(_) => counts.unconfirmed += 1,
        });
        sleep(PAYMENT_INTERVAL).await;
    }
}

/// Reads the lines of standard input on a thread that ends with the process. A read by
/// `tokio::io::stdin` cannot be cancelled, and would block the shutdown of the runtime.
fn read_commands() -> mpsc::Receiver<String> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || -> Result<()> {
        let mut input = io::stdin().lock();
        let mut line = Vec::new();
        while input.by_ref().take(MAX_COMMAND_BYTES).read_until(b'\n', &mut line)? > 0 {
            if !line.ends_with(b"\n") {
                input.skip_until(b'\n')?;
            }
            sender.blocking_send(String::from_utf8_lossy(&line).into_owned())?;
            line.clear();
        }
        Ok(())
    });
    receiver
}
