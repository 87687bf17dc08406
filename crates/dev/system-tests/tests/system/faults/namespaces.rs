//! Hot-warm and hot-hot nodes whose instances run in network namespaces, so that packets can be
//! dropped as in a real network partition. These tests need root.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_devtools::local_network::{Engine, Mode, NodeSpec};
use quorate_testkit::clock::JumpingClock;
use quorate_testkit::namespace::{self, Namespace};
use quorate_testkit::poll::within;
use quorate_testkit::postgres::ReplicationMode::Synchronous;
use quorate_testkit::{machine, tier};
use rand::RngExt as _;
use rand::rngs::Xoshiro256PlusPlus;
use rustix::process::Signal;
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep};

use crate::faults::instances::{RESUME_LIMIT, Traffic, check_limit, party_b, recover};
use crate::faults::support::TIMEOUT;
use crate::faults::support::consistency::NodeDatabase;
use crate::faults::support::network::{Network, separate_commits, with_peers};

/// The number of faults in the chaos test, unless `TEST_FAULTS` is set.
const FAULTS: usize = 500;
/// After this many faults, all are repaired and the payments that are running must finish.
const FAULTS_PER_ROUND: usize = 10;
/// The lease of the chaos test. About half of the faults last longer.
const WAIT_INTERVAL: Duration = Duration::from_millis(1_500);
const FAULT_DURATION: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(2_500);
const FAULT_INTERVAL: RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(700);
/// The other instances detect a killed process at once, so a longer absence would add nothing.
const MAX_KILL_DURATION: Duration = Duration::from_millis(500);
/// The clock offsets, in seconds. They are far longer than a lease. They stay below the timeout of
/// a payment, because a flow's timers follow the wall clock.
const CLOCK_OFFSET: RangeInclusive<i32> = -10..=10;
/// Maximum number of attempts to suspend an instance inside a transaction. An instance without
/// partitions may have nothing to write.
const FREEZE_ATTEMPTS: usize = 100;

/// Records which client wrote the flows of each partition, and who owned the partition then. The
/// client's address identifies the instance without relying on anything that the instance writes.
const RECORD_WRITERS: &str = "
    CREATE SCHEMA test;
    CREATE TABLE test.writers (
        part BIGINT, epoch BIGINT, owner TEXT, client TEXT, PRIMARY KEY (part, epoch, owner, client)
    );
    CREATE FUNCTION test.record_writer() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
        INSERT INTO test.writers
        SELECT p.id, p.epoch, COALESCE(l.machine, 'nobody'), host(inet_client_addr())
        FROM partitions p LEFT JOIN leases l ON l.term = p.term AND l.released = 0
        WHERE p.id = get_byte(COALESCE(NEW.flow_id, OLD.flow_id), 0) % 64
        ON CONFLICT DO NOTHING;
        RETURN NULL;
    END $$;
    CREATE TRIGGER writers AFTER INSERT OR UPDATE ON flows
        FOR EACH ROW EXECUTE FUNCTION test.record_writer();
    CREATE TRIGGER finishers AFTER DELETE ON flows
        FOR EACH ROW WHEN (OLD.finished_at IS NULL) EXECUTE FUNCTION test.record_writer();
    CREATE TRIGGER writers AFTER INSERT ON journal
        FOR EACH ROW EXECUTE FUNCTION test.record_writer()";

/// Revokes the lease of the instance that runs the newest flow, and returns the instance's label.
/// Like a real revocation, it closes the commit log, which waits for a commit in progress.
const REVOKE_BUSY_LEASE: &str = "
    WITH revoked AS (
        UPDATE leases SET released = 1, wait_interval = 0, renewals = renewals + 1
        WHERE released = 0 AND term = (
            SELECT p.term FROM flows f JOIN partitions p ON p.id = f.partition_id
            WHERE f.finished_at IS NULL ORDER BY f.started_at DESC LIMIT 1)
        RETURNING machine, term
    ), closed AS (
        UPDATE commit_logs c SET term = NULL FROM revoked
        WHERE c.is_latest = 1 AND c.term = revoked.term
    )
    SELECT machine FROM revoked";

/// What surrounds one instance of PartyB.
pub(super) struct Host {
    pub(super) namespace: Namespace,
    clock: JumpingClock,
}

/// Starts a network in which each instance of `party_b` has a host of its own. Returns the hosts by
/// the instances' labels.
pub(super) async fn launch(mut party_b: NodeSpec) -> Result<(BTreeMap<String, Host>, Network)> {
    let namespaces = party_b.instances.iter().map(|_| Namespace::create());
    let namespaces = namespaces.collect::<Result<Vec<_>, _>>()?;
    party_b.hosts = namespaces.iter().map(Namespace::address).collect();
    let plan = with_peers(party_b.with_replica(Synchronous));
    let mut network = Network::new(Engine::Sqlite, &plan)?;
    let (primary, replica) = network.node("PartyB").servers()?;
    primary.trust(namespace::NETWORK)?;
    replica.trust(namespace::NETWORK)?;
    let mut hosts = BTreeMap::new();
    let instances = network.nodes.iter_mut().filter(|node| node.organisation == "PartyB");
    for (node, namespace) in instances.zip(namespaces) {
        let clock = JumpingClock::create(node.directory.join("clock-offset"))?;
        node.launcher = [namespace.launcher(), clock.launcher()].concat();
        hosts.insert(node.label.clone(), Host { namespace, clock });
    }
    network.start().await?;
    Ok((hosts, network))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs root, and asserts an upper bound on a real duration"]
async fn payments_resume_promptly_after_isolation() -> Result<()> {
    let _machine = machine::exclusive();
    for mode in [Mode::HotWarm, Mode::HotHot] {
        let (hosts, mut network) = launch(party_b(mode)).await?;
        let traffic = Traffic::start(&network).await?;
        let mut slowest = Vec::new();
        for _ in 0..3 {
            recover(&mut network, "PartyB").await?;
            traffic.settle().await?;
            let victim = &hosts[&traffic.serving_instance(&network).await?];
            victim.namespace.isolate()?;
            slowest.push(traffic.settle().await?);
            victim.namespace.reconnect()?;
        }
        traffic.audit(&network).await?;
        let subject = format!("{}, slowest payment after an isolation", mode.name());
        check_limit(&subject, &slowest, RESUME_LIMIT)?;
        network.finish().await?;
    }
    Ok(())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    /// A kill that the other instances cannot detect in their process table.
    HostCrash,
    Freeze,
    FreezeInTransaction,
    Isolate,
    CutOffFromDatabase,
    /// The instance cannot send to its peers, but they can send to it.
    CutOffFromPeers,
    ClockJump,
    DatabaseFailover,
    /// A healthy instance loses its lease, as after a forward jump of the database's clock.
    Revocation,
}

/// The faults to choose from at random. The more important ones appear several times.
const MIX: [Fault; 14] = [
    Fault::Kill,
    Fault::Kill,
    Fault::HostCrash,
    Fault::FreezeInTransaction,
    Fault::FreezeInTransaction,
    Fault::FreezeInTransaction,
    Fault::Isolate,
    Fault::Isolate,
    Fault::CutOffFromDatabase,
    Fault::CutOffFromDatabase,
    Fault::CutOffFromPeers,
    Fault::ClockJump,
    Fault::ClockJump,
    Fault::DatabaseFailover,
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: needs root and injects 500 faults"]
async fn hot_hot_survives_chaos() -> Result<()> {
    let _machine = machine::shared();
    let faults = std::env::var("TEST_FAULTS").map_or(Ok(FAULTS), |text| text.parse())?;
    let node = NodeSpec::in_mode("PartyB", Mode::HotHot, 3).with_wait_interval(WAIT_INTERVAL);
    let (hosts, mut network) = launch(node).await?;
    // Two instances can be frozen inside a transaction. The third commits as in production.
    for label in ["PartyB-2", "PartyB-3"] {
        let node = network.node(label);
        separate_commits(node);
        node.kill()?;
        node.start().await?;
    }
    network.wait_until_balanced("PartyB").await?;
    let mut chaos = Chaos { network, hosts, impaired: BTreeMap::new(), rng: tier::rng() };
    chaos.sql(RECORD_WRITERS)?;
    let traffic = Traffic::start(&chaos.network).await?;
    let mut counts = BTreeMap::<Fault, usize>::new();
    for number in 1..=faults {
        let fault = match number % FAULTS_PER_ROUND {
            1 => chaos.revoke().await,
            _ => chaos.inject().await,
        };
        *counts.entry(fault.with_context(|| format!("fault {number}"))?).or_default() += 1;
        if number % FAULTS_PER_ROUND == 0 || number == faults {
            chaos.repair_until_impaired(0).await?;
            // A second writer can make payments hang, so this check comes first.
            chaos.check_writers()?;
            traffic.settle().await?;
        }
    }
    chaos.network.wait_until_balanced("PartyB").await?;
    let payments = traffic.audit(&chaos.network).await?;
    let periods = chaos.check_writers()?;
    println!("{payments} payments and {periods} periods of ownership under {counts:?}");
    chaos.network.finish().await
}

struct Chaos {
    network: Network,
    hosts: BTreeMap<String, Host>,
    /// The instances that have a fault, and when it ends.
    impaired: BTreeMap<String, (Fault, Instant)>,
    rng: Xoshiro256PlusPlus,
}

impl Chaos {
    /// Runs SQL on PartyB's primary server.
    fn sql(&mut self, sql: &str) -> Result<String> {
        let (primary, _) = self.network.node("PartyB").servers()?;
        Ok(block_in_place(|| primary.psql("partyb", sql))?)
    }

    /// Revokes the lease of an instance that is about to write, so that only the fence check can
    /// stop it. After the other faults, its own timer nearly always makes it step down first.
    async fn revoke(&mut self) -> Result<Fault> {
        let revoked = within(TIMEOUT, "an instance runs a flow", async || {
            let label = self.sql(REVOKE_BUSY_LEASE)?;
            ensure!(!label.is_empty(), "no flow is running");
            Ok(label)
        });
        let label = revoked.await?;
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
        println!("{now:.3}: Revocation of {label}");
        Ok(Fault::Revocation)
    }

    /// Injects a random fault after a random delay. Up to two instances are impaired at a time.
    async fn inject(&mut self) -> Result<Fault> {
        sleep(self.rng.random_range(FAULT_INTERVAL)).await;
        self.repair_until_impaired(1).await?;
        let mut fault = MIX[self.rng.random_range(0..MIX.len())];
        let mut duration = self.rng.random_range(FAULT_DURATION);
        let offset = self.rng.random_range(CLOCK_OFFSET);
        let mut labels = self.hosts.keys().cycle().skip(self.rng.random_range(0..3));
        let label = labels.find(|label| !self.impaired.contains_key(*label));
        let label = label.context("an instance is healthy")?.clone();
        let peers = ["Notary", "PartyA"].map(|peer| self.network.node(peer).ports.p2p);
        let host = &self.hosts[&label];
        let node = self.network.node(&label);
        ensure!(node.is_running()?, "{label} has exited: {}", node.tail());
        let (primary, replica) = node.servers()?;
        match fault {
            Fault::Kill => {
                node.kill()?;
                duration = duration.min(MAX_KILL_DURATION);
            }
            Fault::HostCrash => {
                host.namespace.isolate()?;
                self.sql(&format!("UPDATE leases SET host = 'another' WHERE machine = '{label}'"))?;
                self.network.node(&label).kill()?;
            }
            Fault::Freeze | Fault::FreezeInTransaction => fault = self.freeze(&label).await?,
            Fault::Isolate => host.namespace.isolate()?,
            Fault::CutOffFromDatabase => {
                host.namespace.block_ports(&[primary.port(), replica.port()])?;
            }
            Fault::CutOffFromPeers => host.namespace.block_ports(&peers)?,
            Fault::ClockJump => host.clock.set_offset(offset)?,
            Fault::DatabaseFailover => block_in_place(|| {
                self.network.fail_over_database("PartyB")?;
                self.network.node("PartyB").rebuild_replica(Synchronous)
            })?,
            Fault::Revocation => unreachable!("it is not in the mix"),
        }
        let now = std::time::SystemTime::UNIX_EPOCH.elapsed()?.as_secs_f64();
        println!("{now:.3}: {fault:?} of {label} for {duration:.1?}");
        if !matches!(fault, Fault::ClockJump | Fault::DatabaseFailover) {
            self.impaired.insert(label, (fault, Instant::now() + duration));
        }
        Ok(fault)
    }

    /// Suspends an instance, if possible inside a transaction. Returns the fault that it injected.
    async fn freeze(&mut self, label: &str) -> Result<Fault> {
        let node = self.network.node(label);
        let mut database = NodeDatabase::open(&node.database).await?;
        for _ in 0..FREEZE_ATTEMPTS {
            node.signal(Signal::STOP)?;
            // Let the server process statements that were already sent.
            sleep(Duration::from_millis(3)).await;
            if database.has_open_write_from(node.ports.host).await? {
                return Ok(Fault::FreezeInTransaction);
            }
            node.signal(Signal::CONT)?;
            sleep(Duration::from_millis(7)).await;
        }
        node.signal(Signal::STOP)?;
        Ok(Fault::Freeze)
    }

    /// Repairs the faults that are due, and waits for more until at most `count` remain.
    async fn repair_until_impaired(&mut self, count: usize) -> Result<()> {
        while let Some((label, &(fault, end))) = self.impaired.iter().min_by_key(|(_, f)| f.1)
            && (self.impaired.len() > count || end <= Instant::now())
        {
            let label = label.clone();
            tokio::time::sleep_until(end).await;
            self.impaired.remove(&label);
            self.hosts[&label].namespace.reconnect()?;
            let node = self.network.node(&label);
            match fault {
                Fault::Kill | Fault::HostCrash => node.spawn()?,
                _ => node.signal(Signal::CONT)?,
            }
        }
        Ok(())
    }

    /// Checks that only the owner wrote to each partition. Returns the number of periods between
    /// changes of owner in which a partition was written.
    fn check_writers(&mut self) -> Result<usize> {
        let rows = self.sql("SELECT part, epoch, owner, client FROM test.writers")?;
        let mut writers = BTreeMap::new();
        for row in rows.lines() {
            let columns = Vec::from_iter(row.split('|'));
            let [partition, epoch, owner, client] = columns[..] else {
                panic!("the query has four columns: {row}");
            };
            let address = self.hosts.get(owner).map(|host| host.namespace.address().to_string());
            ensure!(
                address.as_deref() == Some(client),
                "{client} wrote to partition {partition} in epoch {epoch}, when {owner} owned it"
            );
            let other = writers.insert((partition, epoch), client);
            ensure!(other.is_none(), "partition {partition} has two writers in epoch {epoch}");
        }
        ensure!(!writers.is_empty(), "no write was recorded");
        Ok(writers.len())
    }
}
