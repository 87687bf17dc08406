//! Hot-warm and hot-hot nodes: how long payments stop when an instance fails or is drained, and
//! whether they stay correct.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_cash::Issue;
use quorate_devtools::local_network::{
    Engine, LocalNode, Mode, NodeSpec, Ports, client_options, haproxy,
};
use quorate_flow::Flow;
use quorate_rpc::Client;
use quorate_rpc::api::ClientId;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::{machine, tier};
use rustix::process::Signal;
use serde_json::json;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::faults::firewall::{EXTERNAL_BRIDGE, Firewall};
use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::{Network, SHORT_WAIT_INTERVAL, with_peers};
use crate::faults::support::payments::{CURRENCY, Load, Payer};
use crate::faults::support::{TIMEOUT, millis};

/// How soon payments must resume after an instance freezes or is cut off.
pub(super) const RESUME_LIMIT: Duration = Duration::from_secs(4);
/// How long a planned switch may delay a payment. In a debug build, the delay is mostly CPU time, so
/// the limit only shows that no standby waits for a takeover delay or a lease, which take 1 s or
/// more.
const SWITCH_LIMIT: Duration =
    Duration::from_millis(if cfg!(debug_assertions) { 1_000 } else { 500 });
/// How long a failed hot-hot instance may delay the flows that do not depend on it.
const BYSTANDER_LIMIT: Duration = Duration::from_millis(2_500);

const COINS: usize = 6;
const IN_FLIGHT: usize = 2;
const PAYMENT_INTERVAL: Duration = Duration::from_millis(150);
/// Maximum number of attempts to suspend an instance inside a transaction.
const FREEZE_ATTEMPTS: usize = 500;

/// PartyB in `mode`, with the default lease intervals.
pub(super) fn party_b(mode: Mode) -> NodeSpec {
    let count = if mode == Mode::HotHot { 3 } else { 2 };
    NodeSpec::in_mode("PartyB", mode, count).with_default_intervals()
}

/// Payments in both directions between PartyA and PartyB.
pub(super) struct Traffic {
    payers: [Payer; 2],
    loads: [Load; 2],
}

impl Traffic {
    pub(super) async fn start(network: &Network) -> Result<Self> {
        Self::with_client(network, network.client("PartyB")?).await
    }

    /// Like [`Self::start`], with a client for PartyB of the caller's choice.
    async fn with_client(network: &Network, client: Client) -> Result<Self> {
        Self::new(network, client, Load::at_rate).await
    }

    /// Like [`Self::start`], but a payment may fail. The audit checks that it then moved no cash.
    pub(super) async fn tolerant(network: &Network) -> Result<Self> {
        Self::new(network, network.client("PartyB")?, Load::tolerant).await
    }

    async fn new(
        network: &Network,
        client: Client,
        load: fn(Payer, usize, Duration) -> Load,
    ) -> Result<Self> {
        let payers = [
            Payer::new(network, "PartyA", "PartyB", COINS).await?,
            Payer::with_client(client, network, "PartyB", "PartyA", COINS).await?,
        ];
        let loads = payers.clone().map(|payer| load(payer, IN_FLIGHT, PAYMENT_INTERVAL));
        Ok(Self { payers, loads })
    }

    /// Applies [`settle`] to the payments in both directions.
    pub(super) async fn settle(&self) -> Result<Duration> {
        settle(&self.loads).await
    }

    /// Waits until the running payments have ended, and later ones succeed in both directions.
    pub(super) async fn wait_for_successes(&self) -> Result<()> {
        self.settle().await?;
        let [a, b] = &self.loads;
        tokio::try_join!(a.wait_for_payments(2), b.wait_for_payments(2))?;
        Ok(())
    }

    /// Returns the numbers of payments that PartyA and PartyB have made so far.
    pub(super) fn counts(&self) -> [u64; 2] {
        self.loads.each_ref().map(Load::count)
    }

    /// Returns the label of the instance to which PartyB's client is connected.
    pub(super) async fn serving_instance(&self, network: &Network) -> Result<String> {
        let name = self.payers[1].client.diagnostics().await?.instance;
        let node = network.nodes.iter().find(|node| node.instance_name() == name);
        Ok(node.context("the instance is in the network")?.label.clone())
    }

    /// Stops the payments, and checks that each was made exactly once. Returns their number.
    pub(super) async fn audit(self, network: &Network) -> Result<usize> {
        let [a, b] = self.loads;
        let (a, b) = tokio::try_join!(a.stop(), b.stop())?;
        audit(network, &[(&self.payers[0], &a), (&self.payers[1], &b)]).await?;
        Ok(a.len() + b.len())
    }
}

/// Waits until every payment that has started is settled, and a later one too. Returns the duration
/// of the slowest payment since the previous call.
pub(super) async fn settle(loads: &[Load; 2]) -> Result<Duration> {
    let started = loads.each_ref().map(Load::started);
    let mut slowest = Duration::ZERO;
    for (load, started) in loads.iter().zip(started) {
        load.wait_for_first(started + 1).await?;
        slowest = slowest.max(load.take_slowest());
    }
    Ok(slowest)
}

/// Waits until all instances of a node have their normal roles and partitions again.
pub(super) async fn recover(network: &mut Network, organisation: &str) -> Result<()> {
    let mode = network.node(organisation).mode;
    for node in &mut network.nodes {
        if node.organisation == organisation {
            node.spawn()?;
        }
    }
    if mode == Mode::HotHot {
        return network.wait_until_balanced(organisation).await;
    }
    let recovered = within(TIMEOUT, "one instance is active", async || {
        let roles = network.roles(organisation).await;
        ensure!(roles == ["active", "standby"], "{roles:?}");
        Ok(())
    });
    Ok(recovered.await?)
}

/// Prints the measured durations, and fails if one exceeds `limit`.
pub(super) fn check_limit(subject: &str, durations: &[Duration], limit: Duration) -> Result<()> {
    let text = Vec::from_iter(durations.iter().copied().map(millis)).join(", ");
    println!("{subject}: {text}");
    let is_met = durations.iter().all(|duration| *duration <= limit);
    ensure!(is_met, "{subject}: {text}, but the limit is {limit:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn payments_resume_promptly_after_freeze_in_hot_warm() -> Result<()> {
    check_freezes(Mode::HotWarm).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn payments_resume_promptly_after_freeze_in_hot_hot() -> Result<()> {
    check_freezes(Mode::HotHot).await
}

/// Freezes the instance that serves the client, alternately between and inside transactions.
async fn check_freezes(mode: Mode) -> Result<()> {
    let _machine = machine::exclusive();
    let plan = with_peers(party_b(mode));
    let mut network = Network::launch_with_separate_commits(Engine::Postgres, &plan).await?;
    let traffic = Traffic::start(&network).await?;
    let mut slowest = Vec::new();
    for in_transaction in [false, true, false, true] {
        recover(&mut network, "PartyB").await?;
        traffic.settle().await?;
        let victim = traffic.serving_instance(&network).await?;
        let frozen_at = if in_transaction {
            freeze_in_transaction(network.node(&victim)).await?
        } else {
            network.node(&victim).signal(Signal::STOP)?;
            Instant::now()
        };
        // The attempts to freeze the instance in a transaction also delay the running payments.
        traffic.loads.iter().for_each(|load| load.time_from(frozen_at));
        slowest.push(traffic.settle().await?);
        network.node(&victim).signal(Signal::CONT)?;
    }
    traffic.audit(&network).await?;
    let subject = format!("{}, slowest payment after a freeze", mode.name());
    check_limit(&subject, &slowest, RESUME_LIMIT)?;
    network.finish().await
}

/// Suspends an instance while it has uncommitted writes. On PostgreSQL, it needs separate commits.
/// Returns the time of the last signal.
async fn freeze_in_transaction(node: &mut LocalNode) -> Result<Instant> {
    let mut database = NodeDatabase::open(&node.database).await?;
    for _ in 0..FREEZE_ATTEMPTS {
        let frozen_at = Instant::now();
        node.signal(Signal::STOP)?;
        // Another instance's transaction would not stay open through all of these checks.
        let mut is_open = true;
        for _ in 0..10 {
            sleep(Duration::from_millis(3)).await;
            is_open = database.has_open_write().await?;
            if !is_open {
                break;
            }
        }
        if is_open {
            return Ok(frozen_at);
        }
        node.signal(Signal::CONT)?;
        sleep(Duration::from_millis(7)).await;
    }
    bail!("{} was never stopped inside a transaction", node.label)
}

/// A flow without sessions on a healthy instance waits only until a frozen instance is evicted.
/// That one may hold SQLite's write lock, or hold the feeds back with its commit log.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn unaffected_flows_resume_promptly_in_hot_hot() -> Result<()> {
    let _machine = machine::exclusive();
    for engine in [Engine::Postgres, Engine::Sqlite] {
        let plan = [NodeSpec::single("Notary"), party_b(Mode::HotHot)];
        let mut network = Network::launch_with_separate_commits(engine, &plan).await?;
        let bystander = network.node("PartyB-1").client().await?;
        let mut slowest = Vec::new();
        for victim in ["PartyB-2", "PartyB-3"] {
            recover(&mut network, "PartyB").await?;
            let client = network.node(victim).client().await?;
            tokio::select! {
                frozen = freeze_in_transaction(network.node(victim)) => frozen?,
                issued = slowest_issue(&client, TIMEOUT) => bail!("{issued:?}"),
            };
            slowest.push(slowest_issue(&bystander, RESUME_LIMIT).await?);
            network.node(victim).kill()?;
        }
        let subject = format!("{engine:?}, slowest flow on a healthy instance");
        check_limit(&subject, &slowest, BYSTANDER_LIMIT)?;
        network.finish().await?;
    }
    Ok(())
}

/// Issues cash again and again for `duration`, and returns the time that the slowest flow took.
async fn slowest_issue(client: &Client, duration: Duration) -> Result<Duration> {
    let end = Instant::now() + duration;
    let mut slowest = Duration::ZERO;
    while Instant::now() < end {
        let started_at = Instant::now();
        let id = ClientId::new(format!("{started_at:?}"))?;
        let arguments = json!({ "amount": 1, "currency": CURRENCY });
        let started = client.start_flow_with_client_id(id, Issue::NAME, arguments);
        started.await?.result(TIMEOUT).await?;
        slowest = slowest.max(started_at.elapsed());
    }
    Ok(slowest)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: asserts an upper bound on a real duration"]
async fn payments_resume_promptly_after_planned_switch() -> Result<()> {
    let _machine = machine::exclusive();
    for mode in [Mode::HotWarm, Mode::HotHot] {
        let mut network = Network::launch(Engine::Postgres, &with_peers(party_b(mode))).await?;
        let traffic = Traffic::start(&network).await?;
        let mut delays = Vec::new();
        for _ in 0..4 {
            recover(&mut network, "PartyB").await?;
            traffic.settle().await?;
            let usual = traffic.settle().await?;
            let label = traffic.serving_instance(&network).await?;
            let node = network.node(&label);
            block_in_place(|| node.run(&["drain"]))?;
            within(TIMEOUT, "the instance is drained", async || node.partitions().await == 0)
                .await?;
            delays.push(traffic.settle().await?.saturating_sub(usual));
            block_in_place(|| node.run(&["drain", "--off"]))?;
        }
        traffic.audit(&network).await?;
        let subject = format!("{}, delay of payments by a planned switch", mode.name());
        check_limit(&subject, &delays, SWITCH_LIMIT)?;
        network.finish().await?;
    }
    Ok(())
}

/// An instance that reaches its peers and clients but not the database must stop serving them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: waits for leases to expire"]
async fn instance_without_database_steps_down() -> Result<()> {
    let _machine = machine::shared();
    for mode in [Mode::HotWarm, Mode::HotHot] {
        let mut network = Network::new(Engine::Postgres, &with_peers(party_b(mode)))?;
        network.add_database_proxies("PartyB")?;
        network.start().await?;
        let traffic = Traffic::start(&network).await?;
        for is_silent in [true, false] {
            recover(&mut network, "PartyB").await?;
            traffic.settle().await?;
            let victim = traffic.serving_instance(&network).await?;
            match is_silent {
                true => network.database_proxy(&victim).silence(),
                false => network.database_proxy(&victim).cut(),
            }
            let node = network.node(&victim);
            within(TIMEOUT, "the instance steps down", async || {
                node.readiness().await.unwrap().0 == 503
            })
            .await?;
            let mode = mode.name();
            let slowest = millis(traffic.settle().await?);
            println!("{mode}, slowest payment after losing the database: {slowest}");
            ensure!(node.is_running()?, "{victim} has exited: {}", node.tail());
            network.database_proxy(&victim).resume();
        }
        recover(&mut network, "PartyB").await?;
        traffic.audit(&network).await?;
        network.finish().await?;
    }
    Ok(())
}

/// Kills the first instance of a hot-hot node, and checks that payments continue without it. The
/// full tier kills and freezes each instance in turn.
async fn fail_each_instance(network: &mut Network, node: &str, traffic: Traffic) -> Result<()> {
    let labels = Vec::from_iter(network.instances(node).map(|node| node.label.clone()));
    let signals: &[Signal] = tier::scale(&[Signal::KILL], &[Signal::KILL, Signal::STOP]);
    for &signal in signals {
        for label in &labels[..tier::scale(1, labels.len())] {
            network.node(label).signal(signal)?;
            let slowest = millis(traffic.settle().await?);
            let fault = if signal == Signal::KILL { "kill" } else { "freeze" };
            println!("{fault} of {label}: the slowest payment took {slowest}");
            network.node(label).kill()?;
            network.node(label).start().await?;
            if tier::is_full() {
                network.wait_until_balanced(node).await?;
            }
        }
    }
    traffic.audit(network).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_warm_standby_takes_over_after_kill() -> Result<()> {
    let _machine = machine::shared();
    let plan = with_peers(NodeSpec::in_mode("PartyB", Mode::HotWarm, 2));
    let mut network = Network::launch(Engine::Sqlite, &plan).await?;
    let traffic = Traffic::start(&network).await?;
    traffic.settle().await?;
    network.node("PartyB-1").kill()?;
    traffic.settle().await?;
    assert_eq!(traffic.serving_instance(&network).await?, "PartyB-2");
    recover(&mut network, "PartyB").await?;
    traffic.audit(&network).await?;
    network.finish().await
}

fn hot_hot_pair(organisation: &'static str) -> NodeSpec {
    let node = NodeSpec::in_mode(organisation, Mode::HotHot, 2);
    tier::scale(node.clone(), node.with_wait_interval(SHORT_WAIT_INTERVAL))
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_notary_survives_instance_failures() -> Result<()> {
    let _machine = machine::shared();
    let parties = ["PartyA", "PartyB"].map(NodeSpec::single);
    let plan = [&[hot_hot_pair("Notary")], &parties[..]].concat();
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let traffic = Traffic::start(&network).await?;
    fail_each_instance(&mut network, "Notary", traffic).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn hot_hot_works_behind_haproxy() -> Result<()> {
    let _machine = machine::shared();
    let front = Ports::free();
    let plan = with_peers(hot_hot_pair("PartyB").behind(&[front.p2p]));
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let _proxy = haproxy::start(&network, "PartyB", &front).await?;
    let client = Client::new(client_options(&[front.rpc]))?;
    let traffic = Traffic::with_client(&network, client).await?;
    fail_each_instance(&mut network, "PartyB", traffic).await?;
    network.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: a variant of `hot_hot_works_behind_haproxy`"]
async fn hot_hot_works_behind_firewall() -> Result<()> {
    let _machine = machine::shared();
    let front = free_port();
    let party_b = hot_hot_pair("PartyB").behind(&[front]);
    let plan = with_peers(party_b.with_config(EXTERNAL_BRIDGE));
    let mut network = Network::launch(Engine::Postgres, &plan).await?;
    let second = network.node("PartyB-2").ports.p2p;
    let first = network.node("PartyB-1");
    let text = format!(
        "firewallMode = SenderReceiver, certificatesDirectory = \"{}/certificates\"\n\
         inboundConfig.listeningAddress = \"127.0.0.1:{front}\"\n\
         outboundConfig.artemisBrokerAddress = \"127.0.0.1:{}\"\n\
         outboundConfig.alternateArtemisBrokerAddresses = [ \"127.0.0.1:{second}\" ]",
        first.directory.display(),
        first.ports.p2p,
    );
    let mut firewall = Firewall::configure(&network, "firewall", &text)?;
    firewall.spawn()?;
    firewall.ready().await?;
    let traffic = Traffic::start(&network).await?;
    fail_each_instance(&mut network, "PartyB", traffic).await?;
    drop(firewall);
    network.finish().await
}
