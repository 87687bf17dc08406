//! The hot-cold demo: PartyB runs as two instances, and nothing is lost when the active instance is
//! killed, hangs or hands over.
//!
//! The demo observes the nodes only from outside, through RPC clients and the lease in the
//! database, and shows all events on one timeline. It verifies everything that it prints and
//! finally compares the ledgers of both parties.

mod checks;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use quorate_cash::{Amount, Currency, Issue, IssueResult, Payment, PaymentResult};
use quorate_flow::Flow;
use quorate_identity::X500Name;
use quorate_ledger::TxId;
use quorate_rpc::api::{ClientId, FlowId};
use quorate_rpc::control::ControlClient;
use quorate_rpc::{Client, RunningFlow};
use quorate_storage::{Store, lease};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::monitors::{InstanceMonitor, VaultMonitor};
use super::timeline::Timeline;
use super::{
    FLOW_TIMEOUT, HumanDuration, LEASE_RESOURCE, PARTY_A, PARTY_B, SETTLE_TIMEOUT, print_nodes,
    print_verdict, run_flow, shut_down,
};
use crate::holdings;
use crate::local_network::{
    LocalNetwork, NetworkSpec, NodeSpec, Ports, failover_client_options, haproxy,
    load_configuration,
};
use crate::process::Process;

const FIRST: &str = "PartyB-1";
const SECOND: &str = "PartyB-2";

/// The lease renewal interval. The demo's lease intervals are much shorter than in production, so
/// that failover is quick to watch.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_INTERVAL: Duration = Duration::from_millis(1500);

/// Timeout for PartyB's active instance to start the responder flow of a payment.
const FLOW_START_TIMEOUT: Duration = Duration::from_secs(10);

/// The amounts that the failover demo issues and pays, in minor currency units.
const ISSUED: i64 = 10_000;
const PAID: i64 = 1_000;
const PAID_DURING_FAILOVER: i64 = 500;
const PAID_BACK: i64 = 200;

/// Adds PartyB to the network `plan` and runs the failover demo, behind HAProxy if `balanced` is
/// set.
pub(super) async fn run(mut plan: NetworkSpec, balanced: bool) -> Result<ExitCode> {
    let started_at = Instant::now();
    // Check that HAProxy is installed before creating the network.
    let haproxy = balanced.then(haproxy::installed).transpose()?;
    let balancer = balanced.then(Ports::free);
    plan.nodes.push(NodeSpec {
        update_interval: UPDATE_INTERVAL,
        wait_interval: WAIT_INTERVAL,
        advertised: balancer.as_ref().map(|front| vec![front.p2p]),
        ..NodeSpec::hot_cold(PARTY_B, &["", ""])
    });
    println!(
        "PartyA pays PartyB, which runs as two processes: an active instance and a standby. They"
    );
    println!(
        "share their keys and one database ({}). The instance that holds the lease is active.",
        plan.engine.name()
    );
    println!(
        "The lease is renewed every {} ms and expires after {} ms without a heartbeat.",
        UPDATE_INTERVAL.as_millis(),
        WAIT_INTERVAL.as_millis()
    );
    match haproxy {
        Some((_, version)) => {
            println!("HAProxy {version} routes connections to the instance whose ports are open.")
        }
        None => println!("PartyA and the clients know both addresses and try them in turn."),
    }
    println!();
    let mut demo = FailoverDemo::start(&plan, balancer).await?;
    demo.issue().await?;
    demo.pay("a").await?;
    demo.kill().await?;
    demo.pay("b").await?;
    demo.restart().await?;
    demo.pay("c").await?;
    demo.hand_over().await?;
    demo.pay("d").await?;
    demo.freeze().await?;
    demo.pay("e").await?;
    demo.compare().await?;
    let correct = demo.timeline.is_correct();
    demo.store.close().await;
    shut_down(&mut demo.network, &demo.rpc_addresses).await?;
    let subject = "Ledgers, leases and balances";
    Ok(print_verdict(correct, subject, started_at))
}

/// The active instance of PartyB and its lease generation, which increases at every takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ActiveInstance {
    label: &'static str,
    generation: u64,
}

/// A completed payment, with PartyB's active instance at the start of the payment and at the time
/// PartyB recorded it.
struct CompletedPayment {
    /// The letter that identifies the payment in the output, if it has one.
    letter: Option<&'static str>,
    tx: TxId,
    served_by: [ActiveInstance; 2],
}

/// An expected change of which instance holds the lease and is therefore active, with its cause.
struct LeaseChange {
    new_holder: &'static str,
    reason: &'static str,
}

struct FailoverDemo {
    network: LocalNetwork,
    _haproxy: Option<Process>,
    client_a: Client,
    client_b: Client,
    monitor: InstanceMonitor,
    vault_tracker: VaultMonitor,
    /// A connection to PartyB's database, for reading the lease.
    store: Store,
    timeline: Timeline,
    name_a: X500Name,
    name_b: X500Name,
    currency: Currency,
    /// PartyB's expected balance, in minor currency units. PartyA holds the rest of the cash.
    expected_b: i64,
    /// PartyA's issuance transaction, which PartyB receives in the backchain of the payments.
    issued: Option<TxId>,
    completed: Vec<CompletedPayment>,
    changes: Vec<LeaseChange>,
    /// The RPC addresses of both parties.
    rpc_addresses: Vec<String>,
}

impl FailoverDemo {
    async fn start(plan: &NetworkSpec, balancer: Option<Ports>) -> Result<Self> {
        let mut network = LocalNetwork::prepare(plan)?;
        network.start().await?;

        print_nodes(&network, "instance", 9);
        let mut haproxy = None;
        if let Some(front) = &balancer {
            let process = haproxy::start(&network, PARTY_B, front).await?;
            let pid = process.pid().unwrap_or_default();
            let Ports { p2p, rpc, web, .. } = front;
            println!("  HAProxy   {pid:<8} {p2p:<6} {rpc:<6} {web}");
            haproxy = Some(process);
        }
        let b_ports = match &balancer {
            Some(front) => vec![front.rpc],
            None => network.rpc_ports(PARTY_B),
        };
        let connect = || {
            let mut options = failover_client_options(&b_ports);
            options.backoff_min = Duration::from_millis(10);
            options.backoff_max = Duration::from_millis(50);
            Client::connect(options)
        };
        let client_a = network.node(PARTY_A).client().await?;
        let client_b = connect().await?;
        let mut monitor = InstanceMonitor::start(connect().await?);
        monitor.wait_for_new_term(0).await?;
        let vault_tracker = VaultMonitor::follow(&client_b).await?;
        let configuration = load_configuration(&network.node(FIRST).directory)?;
        let store = Store::connect(configuration.database.store_options(), Vec::new()).await?;
        let name_a = network.node(PARTY_A).name.clone();
        let name_b = network.node(FIRST).name.clone();
        let local = |port: &u16| format!("127.0.0.1:{port}");
        let rpc_addresses = vec![
            local(&network.node(PARTY_A).ports.rpc),
            b_ports.iter().map(local).collect::<Vec<_>>().join(","),
        ];
        let mut demo = Self {
            network,
            _haproxy: haproxy,
            client_a,
            client_b,
            monitor,
            vault_tracker,
            store,
            timeline: Timeline::start(),
            name_a,
            name_b,
            currency: "GBP".parse()?,
            expected_b: 0,
            issued: None,
            completed: Vec::new(),
            changes: vec![LeaseChange { new_holder: FIRST, reason: "was started first" }],
            rpc_addresses,
        };
        demo.timeline.start_step("PartyB-1 is active, PartyB-2 is on standby");
        demo.check_standby(SECOND).await?;
        demo.check_lease().await?;
        Ok(demo)
    }

    fn amount(&self, quantity: i64) -> Amount {
        Amount::new(quantity, self.currency)
    }

    fn payment_arguments(&self, quantity: i64, recipient: &X500Name) -> Value {
        let units = format!("{}.{:02}", quantity / 100, quantity % 100);
        json!({ "amount": units, "currency": self.currency, "recipient": recipient })
    }

    /// Queries PartyB over RPC for its active instance.
    async fn active_instance(&self) -> Result<ActiveInstance> {
        let response = self.client_b.diagnostics().await?;
        Ok(ActiveInstance {
            label: instance_label(&response.instance)?,
            generation: response.lease.context("PartyB has no lease")?.generation,
        })
    }

    /// Prints the database lease that selects the active instance, and checks its holder and its
    /// generation, which increases at every takeover.
    async fn check_lease(&mut self) -> Result<()> {
        let lease = lease::current(&self.store, LEASE_RESOURCE).await?;
        let lease = lease.context("PartyB has no lease")?;
        let holder = instance_label(&lease.holder.instance())?;
        let generation = lease.generation;
        let since = self.timeline.seconds_since_start(lease.acquired_at);
        let text = format!("generation {generation}, held by {holder} since {since:.3} s");
        self.timeline.print_note("lease", &text);
        let expected = self.changes.last().map(|change| change.new_holder);
        let is_correct =
            expected == Some(holder) && generation == self.changes.len() as u64 && !lease.released;
        self.timeline.check(is_correct, "the lease has an unexpected holder or generation");
        Ok(())
    }

    async fn issue(&mut self) -> Result<()> {
        let amount = self.amount(ISSUED);
        self.timeline.start_step(&format!("PartyA issues {amount}"));
        let arguments = json!({ "amount": ISSUED / 100, "currency": self.currency });
        let (issued, elapsed) = run_flow::<Issue, IssueResult>(&self.client_a, arguments).await?;
        let text = format!("done in {elapsed}, as transaction\n{}", issued.tx);
        self.timeline.record_now(text);
        self.issued = Some(issued.tx);
        Ok(())
    }

    /// Runs one payment from PartyA to PartyB without injecting a fault.
    async fn pay(&mut self, letter: &'static str) -> Result<()> {
        let initial = self.active_instance().await?;
        let amount = self.amount(PAID);
        let title = format!("Transaction {letter}: PartyA pays {amount} to PartyB");
        self.timeline.start_step(&title);
        let arguments = self.payment_arguments(PAID, &self.name_b);
        let (paid, elapsed) = run_flow::<Payment, PaymentResult>(&self.client_a, arguments).await?;
        let text = format!("done in {elapsed}, as transaction\n{}", paid.tx);
        self.timeline.record_now(text);
        self.vault_tracker.wait_for_transaction(paid.tx).await?;
        let served_by = [initial, self.active_instance().await?];
        self.timeline.print_note("served by", &format_served_by(served_by));
        let expected = self.changes.last().map_or("", |change| change.new_holder);
        self.timeline.check(
            served_by[0] == served_by[1] && served_by[0].label == expected,
            "the payment should have been served by the other instance",
        );
        self.expected_b += PAID;
        self.completed.push(CompletedPayment { letter: Some(letter), tx: paid.tx, served_by });
        self.check_balances().await
    }

    /// Starts a payment in each direction.
    fn pay_both_ways(&mut self) -> Result<JoinSet<Result<PaymentOutcome>>> {
        let forward = self.payment_arguments(PAID_DURING_FAILOVER, &self.name_b);
        let back = self.payment_arguments(PAID_BACK, &self.name_a);
        let client_a = self.client_a.clone();
        let client_b = self.client_b.clone();
        let id = ClientId::new(format!("demo {}: payment back", self.timeline.step()))?;
        self.timeline.record_now(format!(
            "PartyA starts paying {} to PartyB, and PartyB {} to PartyA",
            self.amount(PAID_DURING_FAILOVER),
            self.amount(PAID_BACK)
        ));
        let mut payments = JoinSet::new();
        payments.spawn(async move {
            let flow = client_a.start_flow(Payment::NAME, forward).await?;
            await_payment(flow, PARTY_A).await
        });
        // The client id lets the client reattach to the flow on the other instance.
        payments.spawn(async move {
            let flow = client_b.start_flow_with_client_id(id, Payment::NAME, back).await?;
            await_payment(flow, PARTY_B).await
        });
        Ok(payments)
    }

    /// Waits for the two payments that were running during a failover, then checks the lease and
    /// the balances.
    async fn finish_payments(
        &mut self,
        mut payments: JoinSet<Result<PaymentOutcome>>,
        [old, new]: [ActiveInstance; 2],
    ) -> Result<()> {
        let lease = lease::current(&self.store, LEASE_RESOURCE).await?;
        let taken_over = lease.context("PartyB has no lease")?.acquired_at;
        while let Some(payment) = payments.join_next().await {
            let PaymentOutcome { payer, tx, at } = payment??;
            let recorded = self.vault_tracker.wait_for_transaction(tx).await?;
            let last = if recorded < taken_over { old } else { new };
            let text = format!(
                "{payer}'s payment is done; {} recorded it at {:.3} s, as transaction\n{tx}",
                last.label,
                self.timeline.seconds_since_start(recorded)
            );
            self.timeline.record(at, text);
            self.expected_b += if payer == PARTY_A { PAID_DURING_FAILOVER } else { -PAID_BACK };
            self.completed.push(CompletedPayment { letter: None, tx, served_by: [old, last] });
        }
        self.check_lease().await?;
        self.check_balances().await
    }

    /// Kills PartyB's active instance while it is processing a payment, and waits for the failover.
    async fn kill(&mut self) -> Result<()> {
        let active = self.active_instance().await?;
        let label = active.label;
        let title = format!("kill -9 of {label} during payments");
        self.timeline.start_step(&title);
        let before = self.monitor.terms().len();
        let flows = self.client_b.flows().await?;
        let known: BTreeSet<FlowId> = flows.into_iter().map(|flow| flow.flow_id).collect();
        let mut watcher = self.client_b.watch_flows().await?;
        let payments = self.pay_both_ways()?;
        // The new flow without a client id is PartyB's responder for PartyA's payment.
        let responder = async {
            loop {
                let flow = watcher.next().await?;
                let is_running = !flow.state.is_finished() && !known.contains(&flow.flow_id);
                if is_running && flow.client_id.is_none() {
                    return anyhow::Ok(flow);
                }
            }
        };
        let responder = timeout(FLOW_START_TIMEOUT, responder).await;
        let node = self.network.node(label);
        let process = node.pid();
        node.kill()?;
        let killed = Instant::now();
        let responder = responder
            .with_context(|| format!("{label} did not start the responder flow in time"))??;
        let flow = responder.flow_id;
        let text = format!("kill -9 {process}: {label} was running flow\n{flow}");
        self.timeline.record(killed, text);
        let new_holder = self.wait_for_takeover(before, label, "killed").await?;
        self.finish_payments(payments, [active, new_holder]).await
    }

    /// Suspends PartyB's active instance to simulate a hung machine, and resumes it after it has
    /// lost the lease.
    async fn freeze(&mut self) -> Result<()> {
        let active = self.active_instance().await?;
        let label = active.label;
        let title = format!("kill -STOP of {label}: it hangs with its ports open");
        self.timeline.start_step(&title);
        let before = self.monitor.terms().len();
        let node = self.network.node(label);
        let process = node.pid();
        node.signal(Signal::STOP)?;
        self.timeline.record_now(format!("kill -STOP {process}"));
        let payments = self.pay_both_ways()?;
        let new_holder = self.wait_for_takeover(before, label, "froze").await?;

        let node = self.network.node(label);
        let continued = Instant::now();
        node.signal(Signal::CONT)?;
        let status = node.wait_for_exit().await?;
        let exited_at = Instant::now();
        let console = node.console();
        let last_line = console.lines().last().unwrap_or_default();
        let last_line = last_line.split_once(": ").map_or(last_line, |(_, reason)| reason);
        if status.signal().is_some() {
            let text = format!(
                "{} had already killed process {process}, which held the database file lock",
                new_holder.label
            );
            self.timeline.record(continued, text);
        } else {
            let text = format!("kill -CONT {process}: it resumes with unread messages");
            self.timeline.record(continued, text);
            self.timeline.record(exited_at, format!("{label} exits: {last_line}"));
        }
        self.timeline.check(
            !status.success(),
            "an instance that has lost the lease must exit with an error",
        );
        self.finish_payments(payments, [active, new_holder]).await
    }

    /// Waits until the standby has taken over from `old` and responds to RPC, and records the gap
    /// in service.
    async fn wait_for_takeover(
        &mut self,
        before: usize,
        old: &'static str,
        reason: &'static str,
    ) -> Result<ActiveInstance> {
        let new_holder = other_instance(old);
        self.changes.push(LeaseChange { new_holder, reason });
        let term = self.monitor.wait_for_new_term(before).await?;
        let last = self.monitor.terms()[before - 1].last_response;
        let gap = HumanDuration(term.first_response.saturating_duration_since(last));
        self.timeline.record(last, format!("last response from {old}"));
        let text = format!("first response from {new_holder}: a gap of {gap}");
        self.timeline.record(term.first_response, text);
        let active =
            ActiveInstance { label: instance_label(&term.instance)?, generation: term.generation };
        self.timeline
            .check(active.label == new_holder, "the other instance should have taken over");
        Ok(active)
    }

    async fn restart(&mut self) -> Result<()> {
        let label = other_instance(self.active_instance().await?.label);
        self.timeline.start_step(&format!("{label} is restarted as a standby"));
        self.timeline.record_now(format!("{label} is started"));
        self.network.node(label).start_standby().await?;
        self.timeline.record_now(format!("{label} is on standby"));
        self.check_standby(label).await?;
        self.check_lease().await
    }

    /// Checks that a standby appears to a load balancer as alive but not ready, with its service
    /// ports closed.
    async fn check_standby(&mut self, label: &'static str) -> Result<()> {
        let node = self.network.node(label);
        let ports = node.ports.clone();
        let (alive, _) = node.get("/healthz").await?;
        let (ready, report) = node.readiness().await?;
        let closed = [ports.p2p, ports.rpc, ports.web]
            .iter()
            .all(|port| TcpStream::connect((Ipv4Addr::LOCALHOST, *port)).is_err());
        let ports = if closed { "closed" } else { "OPEN" };
        let status = report["status"].as_str().unwrap_or_default();
        self.timeline.print_note(
            label,
            &format!("P2P, RPC and web ports {ports}; /healthz {alive}, /readyz {ready}: {status}"),
        );
        self.timeline.check(
            closed && alive == 200 && ready == 503,
            "a standby must be alive and not ready, with its P2P, RPC and web ports closed",
        );
        Ok(())
    }

    async fn hand_over(&mut self) -> Result<()> {
        let active = self.active_instance().await?.label;
        self.timeline.start_step(&format!("`quorate node handover` on {active}"));
        let before = self.monitor.terms().len();
        let directory = self.network.node(active).directory.clone();
        self.timeline.record_now(format!("handover requested from {active}"));
        let handed_over = ControlClient::new(&directory).hand_over().await;
        let message = handed_over.with_context(|| format!("{active} did not hand over"))?;
        self.timeline.record_now(format!("{active}: {message}"));
        self.wait_for_takeover(before, active, "handed over").await?;
        self.check_standby(active).await?;
        self.check_lease().await
    }

    /// Waits for the balances of both parties to settle, then prints and checks them.
    async fn check_balances(&mut self) -> Result<()> {
        let clients = [&self.client_a, &self.client_b];
        let expected = [ISSUED - self.expected_b, self.expected_b];
        let held = holdings::settle(clients, self.currency, expected, SETTLE_TIMEOUT).await?;
        let actual = held.map(|holdings| self.amount(holdings.quantity));
        let expected = expected.map(|quantity| self.amount(quantity));
        self.timeline.check_balances(actual, expected);
        Ok(())
    }
}

/// The payer, transaction id and completion time of a payment.
struct PaymentOutcome {
    payer: &'static str,
    tx: TxId,
    at: Instant,
}

async fn await_payment(flow: RunningFlow, payer: &'static str) -> Result<PaymentOutcome> {
    let paid: PaymentResult = serde_json::from_value(flow.result(FLOW_TIMEOUT).await?)?;
    Ok(PaymentOutcome { payer, tx: paid.tx, at: Instant::now() })
}

/// Returns the demo's label for an instance name of the form `machineName:directory`.
fn instance_label(name: &str) -> Result<&'static str> {
    let machine_name = name.split(':').next();
    [FIRST, SECOND]
        .into_iter()
        .find(|label| machine_name == Some(label))
        .with_context(|| format!("{name} is not an instance of PartyB"))
}

fn other_instance(label: &str) -> &'static str {
    if label == FIRST { SECOND } else { FIRST }
}

fn format_served_by([first, last]: [ActiveInstance; 2]) -> String {
    let name = |ActiveInstance { label, generation }| {
        format!("{label} under lease generation {generation}")
    };
    if first == last { name(first) } else { format!("{}, then {}", name(first), name(last)) }
}
