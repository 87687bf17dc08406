//! PartyB and the notary each run two instances on one PostgreSQL server while clients make
//! payments and faults are injected in a seeded order. Afterwards every accepted payment must have
//! settled exactly once, no state may be double-spent, all databases must agree, and no two
//! instances of a node may have written concurrently.
//!
//! The default tier injects three kinds of fault. The full tier also injects every kind on both
//! nodes in one schedule, and checks that most takeovers are prompt.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_devtools::local_network::{Engine, NodeSpec, failover_client_options};
use quorate_ledger::TxId;
use quorate_rpc::{Client, Event, TrackFrom};
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::proxy::Proxy;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom as _;
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::faults::support::consistency::{NodeDatabase, audit};
use crate::faults::support::network::{Network, PROMPT_TAKEOVER, SHORT_WAIT_INTERVAL};
use crate::faults::support::payments::{Load, Payer, Settled};
use crate::faults::support::{TIMEOUT, hand_over, millis};

/// Intervals between the payments of the two clients.
const B_PAYS_EVERY: Duration = Duration::from_millis(150);
const A_PAYS_EVERY: Duration = Duration::from_millis(400);
/// Range of the duration of a transient fault.
const FAULT_DURATION: RangeInclusive<Duration> =
    Duration::from_millis(300)..=Duration::from_millis(2_500);
/// Range of the delay before each fault.
const FAULT_DELAY: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(400);

/// A fault of a node with two instances. It affects the active instance unless stated otherwise.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum FaultKind {
    /// `kill -9`. The standby runs on the same host and detects that the process has exited.
    Kill,
    /// `kill -9` on a simulated remote host, so the standby cannot detect the exit.
    Crash,
    /// SIGSTOP, and SIGCONT after the takeover.
    Stop,
    /// The active instance receives SIGTERM and shuts down gracefully.
    Terminate,
    /// `quorate node handover` passes the lease to the standby.
    HandOver,
    /// `kill -9` of the standby.
    KillCold,
    /// `kill -9` of both instances at once.
    KillBoth,
    /// Traffic between the active instance and the database stalls without any error.
    DatabaseSilent,
    /// The active instance's database connections are closed, and new ones are rejected.
    DatabaseCut,
    /// Like [`Self::DatabaseSilent`], for both instances.
    DatabaseSilentForBoth,
    /// Like [`Self::DatabaseCut`], for both instances.
    DatabaseCutForBoth,
    /// The database server is restarted cleanly.
    DatabaseStop,
    /// The database server crashes and recovers.
    DatabaseCrash,
    /// Traffic to the other party's P2P port stalls.
    PeerSilent,
    /// Connections to the other party's P2P port are closed.
    PeerCut,
}

impl FaultKind {
    /// Faults after which the standby must wait for the lease to expire.
    const MACHINE_FAULTS: [Self; 2] = [Self::Crash, Self::Stop];
    const PROCESS_FAULTS: [Self; 5] =
        [Self::Kill, Self::Terminate, Self::HandOver, Self::KillCold, Self::KillBoth];
    const DATABASE_CONNECTION_FAULTS: [Self; 4] = [
        Self::DatabaseSilent,
        Self::DatabaseCut,
        Self::DatabaseSilentForBoth,
        Self::DatabaseCutForBoth,
    ];
    /// Faults that are not specific to one node.
    const NETWORK_WIDE_FAULTS: [Self; 4] =
        [Self::DatabaseStop, Self::DatabaseCrash, Self::PeerSilent, Self::PeerCut];

    /// Makes `proxy` simulate this fault, which must be a network fault.
    fn apply_to(self, proxy: &Proxy) {
        match self {
            Self::DatabaseCut | Self::DatabaseCutForBoth | Self::PeerCut => proxy.cut(),
            _ => proxy.silence(),
        }
    }

    /// Whether this fault makes the other instance take over.
    fn causes_takeover(self) -> bool {
        matches!(
            self,
            Self::Kill
                | Self::Crash
                | Self::Stop
                | Self::Terminate
                | Self::HandOver
                | Self::DatabaseSilent
                | Self::DatabaseCut
        )
    }
}

/// Faults in reverse order of injection, each with the name of the affected node or `all`.
type Schedule = Vec<(FaultKind, &'static str)>;

/// The time of each takeover, by the fault that caused it.
type Takeovers = BTreeMap<FaultKind, Vec<Duration>>;

const NODES: [&str; 2] = ["PartyB", "Notary"];

#[tokio::test(flavor = "multi_thread")]
async fn payments_survive_common_faults() -> Result<()> {
    let schedule = vec![
        (FaultKind::Kill, "Notary"),
        (FaultKind::DatabaseSilent, "PartyB"),
        (FaultKind::DatabaseCrash, "all"),
    ];
    inject(schedule, tier::rng()).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: injects every kind of fault on each node, which takes minutes"]
async fn payments_survive_all_faults() -> Result<()> {
    let node_faults = FaultKind::PROCESS_FAULTS
        .into_iter()
        .chain(FaultKind::MACHINE_FAULTS)
        .chain(FaultKind::DATABASE_CONNECTION_FAULTS);
    let schedule = node_faults
        .flat_map(|kind| NODES.map(|node| (kind, node)))
        .chain(FaultKind::NETWORK_WIDE_FAULTS.map(|kind| (kind, "all")));
    let times = inject(schedule.collect(), tier::rng()).await?;
    let all: Vec<Duration> = times.into_values().flatten().collect();
    let limit = SHORT_WAIT_INTERVAL + PROMPT_TAKEOVER;
    let late = all.iter().filter(|elapsed| **elapsed > limit).count();
    ensure!(late * 2 <= all.len(), "most takeovers were late: {all:?}");
    Ok(())
}

/// Injects the faults in random order while payments flow, and then checks the databases.
async fn inject(mut schedule: Schedule, mut rng: Xoshiro256PlusPlus) -> Result<Takeovers> {
    let _machine = machine::shared();
    schedule.shuffle(&mut rng);
    // Each in-flight payment needs its own coin.
    let (in_flight, coins) = tier::scale((2, 6), (30, 100));
    let pair = |name, instances: [&'static str; 2]| {
        NodeSpec::hot_cold(name, &instances).with_wait_interval(SHORT_WAIT_INTERVAL)
    };
    let proxy_port = free_port();
    let plan = [
        pair("Notary", ["whenLost = STANDBY", "whenLost = EXIT"]),
        NodeSpec::single("PartyA").behind(&[proxy_port]),
        pair("PartyB", ["whenLost = EXIT", "whenLost = STANDBY"]),
    ];
    let mut network = Network::new(Engine::Postgres, &plan)?;
    let peer_proxy = Proxy::start_on(proxy_port, network.node("PartyA").ports.p2p)?;
    for node in NODES {
        network.add_database_proxies(node)?;
    }
    start(&mut network).await?;
    let client = Client::new(failover_client_options(&network.rpc_ports("PartyB")))?;
    let monitor = ClientMonitor::start(&client, &mut network).await?;
    let a = Payer::new(&network, "PartyA", "PartyB", coins).await?;
    let b = Payer::with_client(client, &network, "PartyB", "PartyA", coins).await?;

    let started = Instant::now();
    let loads = [
        Load::at_rate(b.clone(), in_flight, B_PAYS_EVERY),
        Load::at_rate(a.clone(), in_flight, A_PAYS_EVERY),
    ];
    let mut times = Takeovers::new();
    let mut degraded = false;
    let mut number = 0;
    while let Some((kind, node)) = schedule.pop() {
        number += 1;
        sleep(rng.random_range(FAULT_DELAY)).await;
        let at = started.elapsed();
        let duration = rng.random_range(FAULT_DURATION);
        let lasting = millis(duration);
        let description = format!("fault {number}: {kind:?} of {node} for {lasting}");
        let elapsed = apply_fault(&mut network, &peer_proxy, kind, node, duration)
            .await
            .with_context(|| description.clone())?;
        times.entry(kind).or_default().extend(elapsed);
        let elapsed =
            elapsed.map_or_else(String::new, |elapsed| format!("takeover {}, ", millis(elapsed)));
        // Sometimes the next fault hits another node before this node has recovered.
        let next = schedule.last().map_or(node, |(_, next)| *next);
        let overlapping = !degraded
            && node != "all"
            && next != node
            && next != "all"
            && rng.random_range(0..3) == 0;
        degraded = overlapping;
        let healed = if overlapping {
            "no time to recover".to_owned()
        } else {
            let healed =
                recover(&mut network, &loads).await.with_context(|| description.clone())?;
            format!("recovered after {}", millis(healed))
        };
        println!("{:>9} {description}; {elapsed}{healed}", millis(at));
    }
    recover(&mut network, &loads).await?;
    let [from_b, from_a] = loads;
    let from_b = from_b.stop().await?;
    let from_a = from_a.stop().await?;
    print_summary(&times, started.elapsed(), &from_a, &from_b);

    audit(&network, &[(&a, &from_a), (&b, &from_b)]).await?;
    let settled = [from_a, from_b].concat();
    monitor.check(&mut network, &settled).await?;
    network.finish().await?;
    Ok(times)
}

fn print_summary(times: &Takeovers, elapsed: Duration, from_a: &[Settled], from_b: &[Settled]) {
    println!(
        "{} payments of PartyA and {} of PartyB in {}",
        from_a.len(),
        from_b.len(),
        millis(elapsed)
    );
    for (kind, times) in times.iter().filter(|(_, times)| !times.is_empty()) {
        let all: Vec<_> = times.iter().map(|elapsed| elapsed.as_millis()).collect();
        println!("takeover after {kind:?}: {all:?} ms");
    }
}

/// Injects a fault and then clears it. Returns the takeover time if the fault causes a takeover.
async fn apply_fault(
    network: &mut Network,
    peer_proxy: &Proxy,
    kind: FaultKind,
    node: &str,
    duration: Duration,
) -> Result<Option<Duration>> {
    if node == "all" {
        if matches!(kind, FaultKind::PeerSilent | FaultKind::PeerCut) {
            kind.apply_to(peer_proxy);
            sleep(duration).await;
            peer_proxy.resume();
        } else {
            restart_database(network, kind == FaultKind::DatabaseCrash, duration).await?;
        }
        return Ok(None);
    }
    let (hot, cold) = roles(network, node).await?;
    let started = Instant::now();
    match kind {
        FaultKind::Kill => network.node(&hot).kill()?,
        FaultKind::Crash => {
            let mut database = NodeDatabase::open(&network.node(&hot).database).await?;
            let move_away = "UPDATE leases SET host = 'another' WHERE released = 0";
            database.execute(move_away).await?;
            network.node(&hot).kill()?;
        }
        FaultKind::Stop => network.node(&hot).signal(Signal::STOP)?,
        FaultKind::Terminate => network.node(&hot).signal(Signal::TERM)?,
        FaultKind::HandOver => hand_over(network.node(&hot))?,
        FaultKind::KillCold => network.node(&cold).kill()?,
        FaultKind::KillBoth => {
            network.node(&hot).kill()?;
            network.node(&cold).kill()?;
        }
        FaultKind::DatabaseSilent | FaultKind::DatabaseCut => {
            kind.apply_to(network.database_proxy(&hot));
        }
        FaultKind::DatabaseSilentForBoth | FaultKind::DatabaseCutForBoth => {
            kind.apply_to(network.database_proxy(&hot));
            kind.apply_to(network.database_proxy(&cold));
        }
        _ => bail!("{kind:?} does not happen to one node"),
    }
    let mut elapsed = None;
    if kind.causes_takeover() {
        network.node(&cold).wait_until_active().await?;
        elapsed = Some(started.elapsed());
    } else {
        sleep(duration).await;
    }
    network.node(&hot).signal(Signal::CONT)?;
    network.database_proxy(&hot).resume();
    network.database_proxy(&cold).resume();
    Ok(elapsed)
}

/// Returns the labels of the active instance and of a standby that can take over.
async fn roles(network: &mut Network, node: &str) -> Result<(String, String)> {
    let first = format!("{node}-1");
    let second = format!("{node}-2");
    // Poll, because a stall of the test host can expire a lease at any time.
    let found = within(TIMEOUT, "one instance is active", async || {
        for label in [&first, &second] {
            network.node(label).spawn().unwrap();
        }
        let first_role = network.node(&first).role().await;
        let second_role = network.node(&second).role().await;
        let (hot, cold) = match (first_role.as_str(), second_role.as_str()) {
            ("active", "standby") => (&first, &second),
            ("standby", "active") => (&second, &first),
            roles => bail!("{node} has the roles {roles:?}"),
        };
        // After an outage, an instance is an unhealthy standby until it finds that its lease was
        // taken. With `whenLost = EXIT`, it then exits.
        let (status, report) = network.node(cold).get("/readyz?standby=ok").await?;
        ensure!(status == 200, "{cold} cannot take over: {report}");
        Ok((hot.clone(), cold.clone()))
    });
    Ok(found.await?)
}

async fn restart_database(network: &Network, crash: bool, down: Duration) -> Result<()> {
    let server = network.postgres.clone().context("this is on PostgreSQL")?;
    tokio::task::spawn_blocking(move || {
        if crash {
            server.kill()?;
        } else {
            server.stop()?;
        }
        std::thread::sleep(down);
        server.ensure_running()
    })
    .await??;
    Ok(())
}

/// Starts all instances. Unlike `LocalNetwork::start`, this tolerates a holder that stalls and
/// loses its short lease.
async fn start(network: &mut Network) -> Result<()> {
    within(TIMEOUT, "all first instances are active", async || {
        let mut active = true;
        for node in network.nodes.iter_mut().filter(|node| node.is_first) {
            node.spawn().unwrap();
            active &= node.role().await == "active";
        }
        active
    })
    .await?;
    recover(network, &[]).await.map(drop)
}

/// Restarts exited processes, as a supervisor would, until every node has one active instance, the
/// others are on standby, and payments settle in both directions.
async fn recover(network: &mut Network, loads: &[Load]) -> Result<Duration> {
    let from: Vec<u64> = loads.iter().map(Load::count).collect();
    let started = Instant::now();
    within(TIMEOUT, "the network recovers", async || {
        assert!(!loads.iter().any(Load::is_finished), "payments have ended early");
        for node in &mut network.nodes {
            node.spawn().unwrap();
        }
        for (load, from) in loads.iter().zip(&from) {
            let count = load.count();
            ensure!(count >= from + 2, "payments stand at {count}");
        }
        let roles = network.roles("PartyA").await;
        ensure!(roles == ["active"], "PartyA is not active");
        for node in NODES {
            let roles = network.roles(node).await;
            ensure!(roles == ["active", "standby"], "{node} has the roles {roles:?}");
        }
        Ok(())
    })
    .await?;
    Ok(started.elapsed())
}

/// Records the connection events and vault updates of a PartyB client. Updates must arrive without
/// gaps or duplicates across takeovers.
struct ClientMonitor {
    observed: watch::Receiver<Observations>,
    tasks: [JoinHandle<Result<()>>; 2],
    /// The number of lease generations when the client had connected.
    initial_terms: usize,
}

#[derive(Debug, Default)]
struct Observations {
    transactions: BTreeSet<TxId>,
    connects: u64,
    disconnects: u64,
}

impl Drop for ClientMonitor {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl ClientMonitor {
    async fn start(client: &Client, network: &mut Network) -> Result<Self> {
        let mut tracker = client.vault_track(TrackFrom::Now).await?;
        let mut events = client.events();
        let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
        let initial_terms = database.terms().await?.len();
        let sender = watch::Sender::new(Observations::default());
        let observed = sender.subscribe();
        let event_sender = sender.clone();
        let listening = tokio::spawn(async move {
            let mut up = true;
            while let Some(event) = events.next().await {
                let connect = matches!(event, Event::Connected { .. });
                ensure!(connect != up, "unexpected connection event: {event:?}");
                up = connect;
                event_sender.send_modify(|observed| {
                    observed.connects += u64::from(connect);
                    observed.disconnects += u64::from(!connect);
                });
            }
            Ok(())
        });
        let tracking = tokio::spawn(async move {
            let mut last = None;
            loop {
                let update = tracker.next().await?;
                let cursor = update.cursor;
                ensure!(last < Some(cursor), "{cursor:?} came after {last:?}");
                last = Some(cursor);
                let new =
                    sender.send_if_modified(|observed| observed.transactions.insert(update.tx));
                ensure!(new, "duplicate vault update for {}", update.tx);
            }
        });
        Ok(Self { observed, tasks: [listening, tracking], initial_terms })
    }

    /// Checks that the client received an update for every payment, and a disconnect event if there
    /// was a takeover.
    async fn check(mut self, network: &mut Network, settled: &[Settled]) -> Result<()> {
        within(TIMEOUT, "all vault updates arrive", async || {
            for task in &mut self.tasks {
                if task.is_finished() {
                    task.await.unwrap().unwrap();
                }
            }
            let observed = self.observed.borrow();
            let is_missing = |payment: &&Settled| !observed.transactions.contains(&payment.tx);
            let missing = settled.iter().filter(is_missing).count();
            ensure!(missing == 0, "{missing} transactions have no vault update");
            Ok(())
        })
        .await?;
        let mut database = NodeDatabase::open(&network.node("PartyB").database).await?;
        let terms = database.terms().await?;
        let observed = self.observed.borrow();
        println!(
            "PartyB had {} generations; its client lost its connection {} times \
             and found one {} times",
            terms.len(),
            observed.disconnects,
            observed.connects
        );
        ensure!(
            terms.len() == self.initial_terms || observed.disconnects > 0,
            "the client received no disconnect event"
        );
        Ok(())
    }
}
