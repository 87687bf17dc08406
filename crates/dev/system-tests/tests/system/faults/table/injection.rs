//! Starts the network of a row, and begins and ends its fault.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use quorate_devtools::local_network::{Engine, Mode, NodeSpec, Role, run};
use quorate_devtools::process::Process;
use quorate_testkit::poll::within;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::Postgres;
use quorate_testkit::proxy::Proxy;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::task::block_in_place;
use tokio::time::sleep;

use crate::faults::namespaces::{self, Host};
use crate::faults::slow_instance::FAR;
use crate::faults::support::network::Network;
use crate::faults::support::session::Session;
use crate::faults::support::{TIMEOUT, ensure_contains};

/// Long enough that the load of other tests ends no term.
pub(super) const LEASE: Duration = Duration::from_secs(5);

/// How often an active instance connects to its advertised addresses.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// A flow retries before it counts as stuck, so a retry that resets its waiting time is detected.
const FLOW_SETTINGS: &str = "flowTimeout { timeout = 1 s, maxRestartCount = 2 }
    flowMonitorPeriodMillis = 500, flowMonitorSuspensionLoggingThresholdMillis = 4000";

/// The node of which one instance, the victim, suffers the fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Single,
    /// A hot-cold instance without a standby. Unlike `Single`, it can have a short lease.
    NoStandby,
    HotCold,
    HotWarm,
    HotHot,
    Notary,
    /// One of two notary workers.
    Worker,
}

impl Target {
    /// Returns the nodes of the network. The first is the target.
    fn plan(self) -> Vec<NodeSpec> {
        let single = NodeSpec::single;
        let worker = |name| NodeSpec { role: Role::NotaryWorker, ..NodeSpec::single(name) };
        let party_b = |mode, count| NodeSpec::in_mode("PartyB", mode, count);
        let mut plan = match self {
            Self::Single => vec![single("PartyB"), single("Notary")],
            Self::NoStandby => {
                let lease = format!(
                    "enterpriseConfiguration.mutualExclusionConfiguration {{ on = true, \
                     machineName = one, updateInterval = 500, waitInterval = {} }}",
                    LEASE.as_millis()
                );
                vec![single("PartyB").with_config(&lease), single("Notary")]
            }
            Self::HotCold => vec![party_b(Mode::HotCold, 2), single("Notary")],
            Self::HotWarm => vec![party_b(Mode::HotWarm, 2), single("Notary")],
            Self::HotHot => vec![party_b(Mode::HotHot, 3), single("Notary")],
            Self::Notary => vec![single("Notary"), single("PartyB")],
            Self::Worker => vec![worker("Worker1"), worker("Worker2"), single("PartyB")],
        };
        plan[0].wait_interval = LEASE;
        plan.push(single("PartyA").with_config(FLOW_SETTINGS));
        plan
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Freeze,
    /// Another client takes every free connection of the server, and then the victim freezes.
    FreezeOnFullServer,
    /// The victim's connections to PostgreSQL are closed.
    DatabaseCut,
    /// The victim's connections to PostgreSQL deliver nothing.
    DatabaseSilent,
    /// The victim is 100 ms from PostgreSQL.
    DatabaseFar,
    DatabaseCrash,
    /// A session holds the lock that `CREATE INDEX` takes, in this database and on this table.
    Lock(&'static str, &'static str),
    /// Statements that begin and end the fault in PartyB's database.
    Sql(&'static str, &'static str),
    /// The load balancer at the victim's advertised address stops.
    AddressClosed,
    /// The victim's packets to the other nodes are dropped.
    PeersSilent,
    /// The same happens to all instances of the target.
    PeersSilentForAll,
    /// The victim restarts with this setting, and later without it.
    Setting(&'static str),
    /// A copy of the victim's directory starts with other ports, and with the same database.
    StartCopy,
}

impl Fault {
    pub(super) fn stops_victim(self) -> bool {
        matches!(self, Self::Kill | Self::Freeze | Self::FreezeOnFullServer)
    }
}

/// A running network and the resources of its fault.
pub(super) struct Scenario {
    pub(super) network: Network,
    /// The target's organisation.
    pub(super) organisation: &'static str,
    target: Target,
    fault: Fault,
    /// The network namespace of each instance, if the fault needs them.
    hosts: BTreeMap<String, Host>,
    sessions: Vec<Session>,
    /// The load balancer of each instance, if the fault needs them, with its port.
    balancers: BTreeMap<String, (u16, Option<Proxy>)>,
    copy: Option<(Process, TempDir)>,
}

impl Scenario {
    pub(super) async fn launch(target: Target, fault: Fault) -> Result<Self> {
        let mut plan = target.plan();
        let organisation = plan[0].organisation;
        let mut balancers = BTreeMap::new();
        let (hosts, network) = if matches!(fault, Fault::PeersSilent | Fault::PeersSilentForAll) {
            // A namespace cannot connect to its own address, as behind NAT without hairpinning.
            namespaces::launch(plan.swap_remove(0).with_config("checkP2PAddresses = false")).await?
        } else {
            let has_balancer = fault == Fault::AddressClosed;
            let count = if target == Target::Single { 1 } else { 2 };
            let ports = Vec::from_iter((0..count).map(|_| free_port()));
            plan[0].advertised = has_balancer.then(|| ports.clone());
            let mut network = Network::new(Engine::Postgres, &plan)?;
            if matches!(fault, Fault::DatabaseCut | Fault::DatabaseSilent | Fault::DatabaseFar) {
                network.add_database_proxies(organisation)?;
            }
            for (node, port) in network.instances(organisation).zip(ports).filter(|_| has_balancer)
            {
                let balancer = Proxy::start_on(port, node.ports.p2p)?;
                balancers.insert(node.label.clone(), (port, Some(balancer)));
            }
            network.start().await?;
            (BTreeMap::new(), network)
        };
        if target == Target::HotHot {
            network.wait_until_balanced(organisation).await?;
        }
        let sessions = Vec::new();
        Ok(Self { network, organisation, target, fault, hosts, sessions, balancers, copy: None })
    }

    fn server(&self) -> &Postgres {
        self.network.postgres.as_ref().expect("the fault needs a shared server")
    }

    pub(super) async fn begin_fault(&mut self, victim: &str) -> Result<()> {
        match self.fault {
            Fault::Kill => self.network.node(victim).kill()?,
            Fault::Freeze => self.network.node(victim).signal(Signal::STOP)?,
            Fault::FreezeOnFullServer => {
                self.take_all_connections().await?;
                self.network.node(victim).signal(Signal::STOP)?;
            }
            Fault::DatabaseCut => self.network.database_proxy(victim).cut(),
            Fault::DatabaseSilent => self.network.database_proxy(victim).silence(),
            Fault::DatabaseFar => self.network.database_proxy(victim).set_round_trip(FAR),
            Fault::DatabaseCrash => block_in_place(|| self.server().kill())?,
            Fault::Lock(database, table) => {
                let mut session = Session::postgres(&self.server().url(database)).await?;
                let sql = format!("BEGIN; LOCK TABLE {table} IN SHARE MODE");
                session.script(&sql).await?;
                self.sessions.push(session);
            }
            Fault::Sql(begin, _) => self.execute(begin)?,
            Fault::AddressClosed => {
                // Only an address that has worked shows that the fault is the instance's own.
                sleep(ADDRESS_CHECK_INTERVAL * 2).await;
                self.balancers.get_mut(victim).context("no load balancer")?.1 = None;
            }
            Fault::PeersSilent | Fault::PeersSilentForAll => {
                let ports = ["Notary", "PartyA"].map(|peer| self.network.node(peer).ports.p2p);
                for (label, host) in &self.hosts {
                    if label == victim || self.fault == Fault::PeersSilentForAll {
                        host.namespace.block_ports(&ports)?;
                    }
                }
            }
            Fault::Setting(setting) => self.restart_with(victim, setting).await?,
            Fault::StartCopy => self.start_copy(victim).await?,
        }
        Ok(())
    }

    /// Removes the cause. Restarts the victim only where a supervisor or an operator has to.
    pub(super) async fn end_fault(&mut self, victim: &str) -> Result<()> {
        match self.fault {
            Fault::Kill => self.network.node(victim).spawn()?,
            Fault::Freeze | Fault::FreezeOnFullServer => {
                self.sessions.clear();
                let node = self.network.node(victim);
                node.signal(Signal::CONT)?;
                if self.target == Target::HotCold {
                    node.wait_for_exit().await?;
                    node.spawn()?;
                }
            }
            Fault::DatabaseCut | Fault::DatabaseSilent => {
                self.network.database_proxy(victim).resume();
            }
            Fault::DatabaseFar => {
                self.network.database_proxy(victim).set_round_trip(Duration::ZERO);
            }
            Fault::DatabaseCrash => block_in_place(|| self.server().ensure_running())?,
            Fault::Lock(..) => self.sessions.clear(),
            Fault::Sql(_, end) => self.execute(end)?,
            Fault::AddressClosed => {
                let p2p = self.network.node(victim).ports.p2p;
                let (port, balancer) =
                    self.balancers.get_mut(victim).context("no load balancer")?;
                *balancer = Some(Proxy::start_on(*port, p2p)?);
            }
            Fault::PeersSilent | Fault::PeersSilentForAll => {
                self.hosts.values().try_for_each(|host| host.namespace.reconnect())?;
            }
            Fault::Setting(_) => self.restart_with(victim, "").await?,
            Fault::StartCopy => drop(self.copy.take()),
        }
        Ok(())
    }

    /// Starts the copy, and waits until it has explained why it does not serve.
    async fn start_copy(&mut self, victim: &str) -> Result<()> {
        let node = self.network.node(victim);
        let parent = TempDir::new()?;
        let base = parent.path().join("copy");
        run(Command::new("cp").arg("-R").arg(&node.directory).arg(&base))?;
        let mut text = node.configuration.clone();
        for port in [node.ports.p2p, node.ports.rpc, node.ports.web, node.ports.operations] {
            text = text.replace(&format!(":{port}\""), &format!(":{}\"", free_port()));
        }
        fs::write(base.join("node.conf"), text)?;
        let mut process = Process::new(parent.path().join("console.log"));
        let program = node.command(&[]).get_program().to_owned();
        process.spawn(Command::new(program).args(["node", "-b"]).arg(&base))?;
        within(TIMEOUT, "the copy refuses to serve", async || {
            ensure_contains(&process.output_tail(), &["may be a copy"])
        })
        .await?;
        self.copy = Some((process, parent));
        Ok(())
    }

    async fn take_all_connections(&mut self) -> Result<()> {
        let url = self.server().url("postgres");
        loop {
            match Session::postgres(&url).await {
                Ok(session) => self.sessions.push(session),
                Err(error) if format!("{error:#}").contains("too many clients") => return Ok(()),
                Err(error) => return Err(error),
            }
        }
    }

    fn execute(&self, sql: &str) -> Result<()> {
        block_in_place(|| self.server().psql("partyb", sql))?;
        Ok(())
    }

    async fn restart_with(&mut self, victim: &str, setting: &str) -> Result<()> {
        let node = self.network.node(victim);
        node.kill()?;
        node.configure(&format!("{}\n{setting}\n", node.configuration))?;
        node.start().await.map(drop)
    }
}
