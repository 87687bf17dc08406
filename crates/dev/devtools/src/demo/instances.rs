//! The hot-warm and hot-hot demos: two parties pay each other continuously while instances of
//! PartyB are killed, frozen and drained.
//!
//! Both modes run the same steps with their default lease intervals. They differ only in the
//! placement of partitions that the demo expects.

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use quorate_cash::Currency;
use quorate_flow::Partition;
use quorate_rpc::Client;
use quorate_storage::Store;
use quorate_storage::lease::{self, Lease};
use quorate_testkit::poll;
use rustix::process::Signal;

use super::monitors::VaultMonitor;
use super::payers::{self, Payers};
use super::timeline::Timeline;
use super::{
    FLOW_TIMEOUT, LEASE_RESOURCE, PARTY_A, PARTY_B, print_nodes, print_verdict, shut_down,
};
use crate::local_network::{
    LocalNetwork, Mode, NetworkSpec, NodeSpec, client_options, load_configuration,
};

/// Adds PartyB to the network `plan` and runs the demo of `mode`.
pub(super) async fn run(mut plan: NetworkSpec, mode: Mode) -> Result<ExitCode> {
    let started_at = Instant::now();
    let (count, placement) = match mode {
        Mode::HotHot => (3, "All instances are active and divide the partitions."),
        _ => (2, "The active instance owns them all, and the standby is fully started."),
    };
    let party_b = NodeSpec::in_mode(PARTY_B, mode, count).with_default_intervals();
    plan.nodes.push(party_b);
    println!(
        "PartyA and PartyB pay each other. PartyB runs {} as {count} processes, which share their\n\
         keys and one database ({}). Each flow belongs to one of {} partitions.\n{placement}\n",
        mode.name(),
        plan.engine.name(),
        Partition::COUNT
    );
    let mut demo = Demo::start(&plan, mode).await?;
    demo.kill().await?;
    demo.freeze().await?;
    demo.drain().await?;
    demo.compare().await?;
    demo.store.close().await;
    let party_b = Vec::from_iter(demo.network.instances(PARTY_B).map(|node| node.rpc_address()));
    let addresses = [demo.network.node(PARTY_A).rpc_address(), party_b.join(",")];
    shut_down(&mut demo.network, &addresses).await?;
    let correct = demo.timeline.is_correct();
    Ok(print_verdict(correct, "Ledgers and balances", started_at))
}

struct Demo {
    payers: Payers,
    network: LocalNetwork,
    mode: Mode,
    /// The clients of PartyA and PartyB. The second has the addresses of all instances.
    clients: [Client; 2],
    vault: VaultMonitor,
    /// A connection to PartyB's database, for reading the leases.
    store: Store,
    timeline: Timeline,
}

impl Demo {
    async fn start(plan: &NetworkSpec, mode: Mode) -> Result<Self> {
        let mut network = LocalNetwork::prepare(plan)?;
        network.start().await?;
        print_nodes(&network, "instance", 9);
        let clients = [
            network.node(PARTY_A).client().await?,
            Client::connect(client_options(&network.rpc_ports(PARTY_B))).await?,
        ];
        let currency: Currency = "GBP".parse()?;
        payers::issue(&clients, currency).await?;
        let vault = VaultMonitor::follow(&clients[1]).await?;
        let configuration = load_configuration(&network.node(PARTY_B).directory)?;
        let store = Store::connect(configuration.database.store_options(), Vec::new()).await?;
        let mut demo = Self {
            payers: Payers::start(&mut network, &clients, currency),
            network,
            mode,
            clients,
            vault,
            store,
            timeline: Timeline::start(),
        };
        demo.timeline.start_step("Both parties start paying");
        demo.wait_for_placement(None).await?;
        demo.payers.report(&mut demo.timeline).await?;
        Ok(demo)
    }

    /// Waits until every partition has an owner other than `absent`. In hot-hot, also waits until
    /// every other instance owns some. Records the owners.
    async fn wait_for_placement(&mut self, absent: Option<&str>) -> Result<()> {
        let expected = match self.mode {
            Mode::HotHot => self.network.instances(PARTY_B).count() - absent.iter().len(),
            _ => 1,
        };
        let placed = poll::within(FLOW_TIMEOUT, "the partitions have owners", async || {
            let mut owners = lease::all(&self.store, LEASE_RESOURCE).await?;
            owners.retain(|lease| !lease.partitions.is_empty() && Some(label(lease)) != absent);
            owners.sort_by(|a, b| label(a).cmp(label(b)));
            let owned: usize = owners.iter().map(|lease| lease.partitions.len()).sum();
            let describe =
                |lease: &Lease| format!("{} owns {}", label(lease), lease.partitions.len());
            let text = Vec::from_iter(owners.iter().map(describe)).join(", ");
            let is_placed = owned == Partition::COUNT && owners.len() == expected;
            ensure!(is_placed, "{text}");
            Ok(text)
        });
        let text = placed.await?;
        self.timeline.record_now(format!("partitions: {text}"));
        Ok(())
    }

    /// Returns the label of the instance that PartyB's client is connected to. Its failure
    /// interrupts the client as well as the flows.
    async fn serving_instance(&self) -> Result<String> {
        let name = self.clients[1].diagnostics().await?.instance;
        let mut instances = self.network.instances(PARTY_B);
        let node = instances.find(|node| node.instance_name() == name);
        let node = node.with_context(|| format!("{name} is not an instance of PartyB"))?;
        Ok(node.label.clone())
    }

    async fn kill(&mut self) -> Result<()> {
        let label = self.serving_instance().await?;
        self.timeline.start_step(&format!("kill -9 of {label}"));
        let node = self.network.node(&label);
        self.timeline.record_now(format!("kill -9 {}", node.pid()));
        node.kill()?;
        self.wait_for_placement(Some(&label)).await?;
        self.payers.report(&mut self.timeline).await?;
        self.timeline.start_step(&format!("{label} is restarted"));
        self.rejoin(&label).await
    }

    async fn freeze(&mut self) -> Result<()> {
        let label = self.serving_instance().await?;
        let title = format!("kill -STOP of {label}: it hangs with its ports open");
        self.timeline.start_step(&title);
        let node = self.network.node(&label);
        let process = node.pid();
        self.timeline.record_now(format!("kill -STOP {process}"));
        node.signal(Signal::STOP)?;
        self.wait_for_placement(Some(&label)).await?;
        self.payers.report(&mut self.timeline).await?;

        self.timeline.start_step(&format!("{label} comes back"));
        let node = self.network.node(&label);
        let text = if node.is_running()? {
            node.signal(Signal::CONT)?;
            format!("kill -CONT {process}: the database rejects writes under its old lease")
        } else {
            format!("another instance has killed {process}, which held the database file lock")
        };
        self.timeline.record_now(text);
        self.rejoin(&label).await
    }

    /// Starts an instance unless it is running, and waits until it takes part again.
    async fn rejoin(&mut self, label: &str) -> Result<()> {
        let node = self.network.node(label);
        node.join().await?;
        let text = format!("{label} is {}", node.role().await);
        self.timeline.record_now(text);
        self.wait_for_placement(None).await?;
        self.payers.report(&mut self.timeline).await
    }

    async fn drain(&mut self) -> Result<()> {
        let label = self.serving_instance().await?;
        let title = format!("`quorate node drain` on {label}: a planned switch for maintenance");
        self.timeline.start_step(&title);
        let node = self.network.node(&label);
        self.timeline.record_now(format!("{label} is drained"));
        tokio::task::block_in_place(|| node.run(&["drain"]))?;
        self.wait_for_placement(Some(&label)).await?;
        self.payers.report(&mut self.timeline).await?;
        // Draining is stored in the database, and would outlast a restart of a kept network.
        let node = self.network.node(&label);
        tokio::task::block_in_place(|| node.run(&["drain", "--off"])).map(drop)
    }

    async fn compare(&mut self) -> Result<()> {
        self.timeline.start_step("Final consistency checks");
        let timeline = &mut self.timeline;
        let clients = self.clients.each_ref();
        self.payers.audit(timeline, clients, &mut self.vault).await
    }
}

/// Returns the demo's label of the instance that has `lease`.
fn label(lease: &Lease) -> &str {
    &lease.holder.machine
}
