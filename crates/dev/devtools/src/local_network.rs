//! Runs a network of nodes as local child processes, for demos, benchmarks and system tests.
//!
//! Start with [`LocalNetwork::prepare`], which writes the configurations, bootstraps the network
//! and, if requested, starts a private PostgreSQL server. A [`LocalNode`] controls the process of
//! one instance. Dropping the network kills all its processes. By default, ports are bound to
//! 127.0.0.1. Load and fault injection are left to the caller.

mod balancer;
pub mod haproxy;
mod node;
mod replica;
mod spec;

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_cash::CashApp;
use quorate_flow::{App as _, Partition};
use quorate_identity::X500Name;
use quorate_node_config::{LoadOptions, NodeConfiguration};
use quorate_rpc::{Options, Password};
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use quorate_testkit::{directory, poll};
use rustix::process::Signal;

use crate::network_dir::NetworkDir;

pub use balancer::Balancer;
pub use node::LocalNode;
pub use quorate_node_config::Mode;
pub use spec::{DatabaseLocation, Engine, NetworkSpec, NodeSpec, Ports, Program, RPC_USER, Role};
pub(crate) use spec::{NOTARY_SERVICE, REPLACE_CASH};

/// Timeout for the instances of a hot-hot node to divide its partitions among themselves.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A network of local node processes.
#[derive(Debug)]
pub struct LocalNetwork {
    // Field order matters: the processes are dropped first, then their database server, then their
    // files.
    /// The instances of all nodes, in the order in which the network's description lists them.
    pub nodes: Vec<LocalNode>,
    /// The database that the notary's workers share, if it has workers.
    pub notary_database: Option<DatabaseLocation>,
    /// The private PostgreSQL server, if the network uses one.
    pub postgres: Option<Arc<Postgres>>,
    directory: NetworkDir,
}

impl LocalNetwork {
    /// Creates the configurations, keys and databases of all nodes without starting them.
    pub fn prepare(spec: &NetworkSpec) -> Result<Self> {
        Ok(Self::prepare_with(spec, |_| Ok(()))?.0)
    }

    /// Like [`Self::prepare`], but first lets `generate` write more nodes into the network's
    /// directory, which the bootstrapper then includes. Also returns the result of `generate`.
    pub(crate) fn prepare_with<T>(
        spec: &NetworkSpec,
        generate: impl FnOnce(&Path) -> Result<T>,
    ) -> Result<(Self, T)> {
        let options = PostgresOptions { durable: spec.durable, settings: Vec::new() };
        let mut network = Self {
            nodes: Vec::new(),
            notary_database: None,
            directory: NetworkDir::create(spec.directory.as_deref(), spec.keep)?,
            postgres: match spec.engine {
                Engine::Sqlite => None,
                Engine::Postgres => Some(Arc::new(Postgres::start(&options)?)),
            },
        };
        for node in &spec.nodes {
            network.add_node(node, spec.program, &options)?;
        }
        let generated = generate(network.path())?;
        bootstrap(spec.program, network.path())?;
        // The bootstrapper accepts each legal name only once, so every instance of a node gets a
        // copy of one directory, including the keys.
        for node in spec.nodes.iter().filter(|node| node.has_several_instances()) {
            let bootstrapped = network.path().join(node.organisation);
            for instance in network.instances(node.organisation) {
                directory::copy(&bootstrapped, &instance.directory)
                    .with_context(|| format!("cannot copy {}", bootstrapped.display()))?;
                instance.configure(&instance.configuration)?;
            }
            fs::remove_dir_all(bootstrapped)?;
        }
        Ok((network, generated))
    }

    fn add_node(
        &mut self,
        node: &NodeSpec,
        program: Program,
        options: &PostgresOptions,
    ) -> Result<()> {
        let organisation = node.organisation;
        let name: X500Name = node.legal_name().parse()?;
        let mut replica = None;
        let database = if let Some(mode) = node.replication {
            let server = Postgres::start(options)?;
            let database = organisation.to_ascii_lowercase();
            server.create_database(&database)?;
            replica = Some(Arc::new(server.start_replica(mode)?));
            let server = Arc::new(server);
            DatabaseLocation::Postgres { server, database }
        } else if self.postgres.is_none() && !node.has_several_instances() {
            DatabaseLocation::Sqlite(self.path().join(organisation).join("persistence.db"))
        } else {
            self.new_database(organisation)?
        };
        if node.role == Role::NotaryWorker && self.notary_database.is_none() {
            self.notary_database = Some(self.new_database("Shared")?);
        }
        let host = |index| *node.hosts.get(index).unwrap_or(&Ipv4Addr::LOCALHOST);
        let ports = Vec::from_iter((0..node.instances.len()).map(host).map(Ports::free_on));
        for index in 0..ports.len() {
            let label = node.label(index);
            let mut text =
                node.configuration(index, &ports, &database, self.notary_database.as_ref());
            if let Some(replica) = &replica {
                let with_replica = format!("postgresql://127.0.0.1:{},", replica.port());
                text = text.replacen("postgresql://", &with_replica, 1);
            }
            if index == 0 {
                let file = self.path().join(format!("{organisation}_node.conf"));
                write_file(&file, &text)?;
            }
            let directory = self.path().join(&label);
            self.nodes.push(LocalNode {
                process: node::NodeProcess::new(program, &directory),
                organisation,
                label,
                is_first: index == 0,
                mode: node.mode,
                name: name.clone(),
                ports: ports[index].clone(),
                directory,
                configuration: text,
                database: database.clone(),
                replica: replica.clone(),
                clock: None,
                launcher: Vec::new(),
            });
        }
        Ok(())
    }

    fn new_database(&self, name: &str) -> Result<DatabaseLocation> {
        let Some(server) = self.postgres.clone() else {
            let file = self.path().join(format!("{name}.db"));
            return Ok(DatabaseLocation::Sqlite(file));
        };
        let database = name.to_ascii_lowercase();
        server.create_database(&database)?;
        Ok(DatabaseLocation::Postgres { server, database })
    }

    /// Starts every instance that is not running. The first instance of each node becomes active
    /// before the others start.
    pub async fn start(&mut self) -> Result<()> {
        for node in self.nodes.iter_mut().filter(|node| node.is_first) {
            node.spawn()?;
        }
        for node in &mut self.nodes {
            if node.is_first {
                node.wait_until_active().await?;
            } else {
                node.join().await?;
            }
        }
        Ok(())
    }

    /// Waits until every instance of a hot-hot node owns an equal share of the partitions.
    pub async fn wait_until_balanced(&self, organisation: &str) -> Result<()> {
        let balanced = poll::within(BALANCE_TIMEOUT, "the partitions are balanced", async || {
            let mut counts = Vec::new();
            for node in self.instances(organisation) {
                counts.push(node.partitions().await);
            }
            let share = Partition::COUNT / counts.len();
            let is_even = counts.iter().all(|count| *count >= share);
            let is_complete = counts.iter().sum::<usize>() == Partition::COUNT;
            ensure!(is_even && is_complete, "the instances own {counts:?}");
            Ok(())
        });
        Ok(balanced.await?)
    }

    /// Sends SIGTERM to every instance, even a suspended one, and waits until all have exited.
    pub async fn terminate(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.signal(Signal::CONT)?;
            node.signal(Signal::TERM)?;
        }
        for node in &mut self.nodes {
            node.reap().await?;
        }
        Ok(())
    }

    /// Like [`Self::terminate`], but fails if an instance exits with an error.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        self.terminate().await?;
        self.nodes.iter().try_for_each(LocalNode::check_clean_exit)
    }

    /// Returns the instance with a label such as `PartyB-2`. An organisation name selects the
    /// node's first instance. Panics if there is none.
    pub fn node(&mut self, label: &str) -> &mut LocalNode {
        self.nodes
            .iter_mut()
            .find(|node| node.label == label || node.organisation == label)
            .expect("the label names an instance of this network")
    }

    /// Returns all instances of one node.
    pub fn instances(&self, organisation: &str) -> impl Iterator<Item = &LocalNode> {
        self.nodes.iter().filter(move |node| node.organisation == organisation)
    }

    /// Returns the RPC ports of all instances of one node.
    pub fn rpc_ports(&self, organisation: &str) -> Vec<u16> {
        let instances = self.instances(organisation);
        instances.map(|node| node.ports.rpc).collect()
    }

    /// Returns the directory that contains the nodes' base directories.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns whether the network's directory is kept after the network is dropped.
    pub(crate) fn is_kept(&self) -> bool {
        matches!(self.directory, NetworkDir::Kept(_))
    }
}

/// Runs `quorate network bootstrap`, which creates a base directory for each `*_node.conf` file in
/// `directory`.
pub fn bootstrap(program: Program, directory: &Path) -> Result<()> {
    run(program("network").args(["bootstrap", "--dir"]).arg(directory))
        .with_context(|| format!("cannot bootstrap the network in {}", directory.display()))?;
    Ok(())
}

/// Runs a command that must succeed. Returns its standard output followed by its standard error.
pub fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output =
        output.with_context(|| format!("cannot run {}", command.get_program().display()))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?} failed: {text}");
    Ok(text)
}

/// Returns the contents of all log files in the base directory of a node or firewall.
pub fn read_logs(directory: &Path) -> String {
    let files = fs::read_dir(directory.join("logs")).into_iter().flatten();
    files.flatten().map(|file| fs::read_to_string(file.path()).unwrap_or_default()).collect()
}

/// Loads the configuration in a node's base directory, with the overrides in the environment that the
/// node inherits.
pub(crate) fn load_configuration(directory: &Path) -> Result<NodeConfiguration> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)));
    let options = LoadOptions {
        environment: variables.collect(),
        built_in_apps: vec![CashApp.name().to_owned()],
        ..LoadOptions::default()
    };
    Ok(NodeConfiguration::load(directory, None, &options)?)
}

fn write_file(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("cannot write {}", file.display()))
}

/// Returns RPC client options for a node that listens on one of these local ports. The reconnection
/// backoff is short, because all connections are local.
pub fn client_options(ports: &[u16]) -> Options {
    let addresses = ports.iter().map(|port| format!("127.0.0.1:{port}"));
    let mut options = Options::new(addresses, RPC_USER, Password::new(RPC_USER));
    options.backoff_max = Duration::from_millis(200);
    options
}

/// Like [`client_options`], but the client gives up on a hung instance within a second.
pub fn failover_client_options(ports: &[u16]) -> Options {
    let timeout = Duration::from_millis(500);
    let mut options = client_options(ports);
    options.connect_timeout = timeout;
    options.keep_alive_interval = timeout;
    options.keep_alive_timeout = timeout;
    options
}
