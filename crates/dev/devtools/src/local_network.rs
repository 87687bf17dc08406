//! Runs a network of nodes as local child processes, for demos and benchmarks.
//!
//! [`LocalNetwork::prepare`] writes the configurations, bootstraps the network and, if requested,
//! starts a private PostgreSQL server. A [`LocalNode`] starts, kills and stops one node process and
//! creates clients for it. Dropping the network kills all its processes. All ports are bound to
//! 127.0.0.1.

mod pair;

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_identity::X500Name;
use quorate_node::bootstrap::{self, BootstrapOptions};
use quorate_node::config::LoadOptions;
use quorate_rpc::{Client, Options, Password};
use quorate_runtime::{Clock, Entropy};
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::http;
use crate::network_dir::NetworkDir;
use crate::process::{self, Process};

pub(crate) use pair::InstancePair;

/// Timeout for a node to start or to stop.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while waiting for a node to start.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The RPC user name and password of every node. The RPC ports are reachable only from the local
/// machine.
pub(crate) const RPC_USER: &str = "demo";

/// The database engine of a local network's nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engine {
    /// One SQLite file per node
    Sqlite,
    /// A private PostgreSQL server with durable commits and one database per node
    Postgres,
}

impl Engine {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sqlite => "SQLite",
            Self::Postgres => "PostgreSQL",
        }
    }
}

/// Describes the local network to create.
#[derive(Debug)]
pub(crate) struct NetworkSpec {
    /// The network's directory, or `None` for a temporary directory.
    pub(crate) directory: Option<PathBuf>,
    /// Whether to keep the temporary directory afterwards.
    pub(crate) keep: bool,
    pub(crate) engine: Engine,
    /// Organisation, locality and country of each node, and whether it is a notary.
    pub(crate) nodes: Vec<(&'static str, &'static str, &'static str, bool)>,
    /// An additional node that runs as an active instance and a standby.
    pub(crate) pair: Option<InstancePair>,
    /// The options with which the nodes will load their configurations.
    pub(crate) load: LoadOptions,
}

/// A network of local node processes.
#[derive(Debug)]
pub(crate) struct LocalNetwork {
    // Field order matters: the processes are dropped first, then their database server, then their
    // files.
    pub(crate) nodes: Vec<LocalNode>,
    /// The ports reserved for a load balancer, if the network has one. The `operations` port is
    /// unused.
    pub(crate) balancer: Option<Ports>,
    postgres: Option<Postgres>,
    directory: NetworkDir,
}

impl LocalNetwork {
    /// Creates the configurations, keys and databases of all nodes without starting them.
    pub(crate) fn prepare(spec: &NetworkSpec) -> Result<Self> {
        let directory = NetworkDir::create(spec.directory.as_deref(), spec.keep)?;
        let postgres = match spec.engine {
            Engine::Sqlite => None,
            Engine::Postgres => Some(Postgres::start(&PostgresOptions::default())?),
        };
        let mut network = Self {
            nodes: Vec::new(),
            balancer: None,
            postgres,
            directory,
        };
        let path = network.path().to_owned();
        let ports = || Ports {
            p2p: free_port(),
            rpc: free_port(),
            web: free_port(),
            operations: free_port(),
        };
        for (organisation, locality, country, notary) in &spec.nodes {
            let ports = ports();
            let name = format!("O={organisation}, L={locality}, C={country}").parse()?;
            let mut text = base_config(&name, &[ports.p2p], &ports);
            if *notary {
                text.push_str("notary { validating = false }\n");
            }
            if let Some(url) = network.new_database(organisation)? {
                text.push_str(&data_source_config(&url));
            }
            network.write_file(&format!("{organisation}_node.conf"), &text)?;
            network.add_node(organisation, name, ports);
        }
        let second = match &spec.pair {
            Some(pair) => Some(network.add_pair(pair, [ports(), ports()], ports())?),
            None => None,
        };
        let options = BootstrapOptions {
            directory: path.clone(),
            load: spec.load.clone(),
            ..BootstrapOptions::default()
        };
        bootstrap::bootstrap(&options, &Clock::system(), &Entropy::system())
            .with_context(|| format!("cannot bootstrap the network in {}", path.display()))?;
        if let (Some(pair), Some(second)) = (&spec.pair, second) {
            network.split_pair_dir(pair, &second)?;
        }
        Ok(network)
    }

    fn add_node(&mut self, label: &'static str, name: X500Name, ports: Ports) {
        self.nodes.push(LocalNode {
            label,
            name,
            ports,
            directory: self.path().join(label),
            process: Process::new(self.path().join(label).join("console.log")),
        });
    }

    fn write_file(&self, file: &str, text: &str) -> Result<()> {
        let file = self.path().join(file);
        fs::write(&file, text).with_context(|| format!("cannot write {}", file.display()))
    }

    /// Starts every node that is not running, and waits until all are ready.
    pub(crate) async fn start(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.spawn()?;
        }
        for node in &mut self.nodes {
            node.wait_until_ready().await?;
        }
        Ok(())
    }

    /// Sends SIGTERM to every node and waits until all have exited.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        for node in &self.nodes {
            node.process.signal(Signal::TERM)?;
        }
        for node in &mut self.nodes {
            if node.process.pid().is_some() {
                let status = node.wait_for_exit().await?;
                ensure!(
                    status.success(),
                    "node {} exited with {status} during shutdown:\n{}",
                    node.label,
                    node.log_tail()
                );
            }
        }
        Ok(())
    }

    /// Returns the node whose organisation name or instance name is `label`. Panics if there is
    /// none.
    pub(crate) fn node(&mut self, label: &str) -> &mut LocalNode {
        self.nodes
            .iter_mut()
            .find(|node| node.label == label)
            .expect("the label names a node of this network")
    }

    /// Returns the directory that contains the nodes' base directories.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns whether the network's directory is kept after the network is dropped.
    pub(crate) fn is_kept(&self) -> bool {
        matches!(self.directory, NetworkDir::Kept(_))
    }

    /// Returns the private PostgreSQL server, if the network uses one.
    pub(crate) fn postgres(&self) -> Option<&Postgres> {
        self.postgres.as_ref()
    }

    /// Creates a PostgreSQL database for a node and returns its JDBC URL. Returns `None` if the
    /// network uses SQLite.
    fn new_database(&self, organisation: &str) -> Result<Option<String>> {
        let Some(postgres) = &self.postgres else {
            return Ok(None);
        };
        let database = organisation.to_ascii_lowercase();
        postgres.create_database(&database)?;
        let port = postgres.port();
        Ok(Some(format!(
            "jdbc:postgresql://127.0.0.1:{port}/{database}"
        )))
    }
}

/// Returns the part of `node.conf` that every node needs. `advertised` are the P2P ports advertised
/// to peers.
fn base_config(name: &X500Name, advertised: &[u16], ports: &Ports) -> String {
    let Ports {
        p2p,
        rpc,
        web,
        operations,
    } = ports;
    let mut addresses = advertised
        .iter()
        .map(|port| format!("\"127.0.0.1:{port}\""));
    let first = addresses.next().unwrap_or_default();
    let additional: Vec<String> = addresses.collect();
    format!(
        r#"myLegalName = "{name}"
devMode = true
p2pAddress = {first}
additionalP2PAddresses = [ {} ]
messagingServerAddress = "127.0.0.1:{p2p}"
rpcSettings {{ address = "127.0.0.1:{rpc}" }}
webAddress = "127.0.0.1:{web}"
operations {{ address = "127.0.0.1:{operations}" }}
rpcUsers = [ {{ user = "{RPC_USER}", password = "{RPC_USER}", permissions = [ "ALL" ] }} ]
database {{ runMigration = true }}
"#,
        additional.join(", ")
    )
}

/// Returns the `dataSourceProperties` section of `node.conf` for a JDBC URL.
fn data_source_config(url: &str) -> String {
    if url.starts_with("jdbc:sqlite:") {
        return format!("dataSourceProperties {{ dataSource {{ url = \"{url}\" }} }}\n");
    }
    let user = quorate_testkit::postgres::USER;
    format!(
        r#"dataSourceProperties {{
  dataSourceClassName = "org.postgresql.ds.PGSimpleDataSource"
  dataSource {{ url = "{url}", user = "{user}" }}
}}
"#
    )
}

/// The ports on which a node listens, on 127.0.0.1.
#[derive(Debug, Clone)]
pub(crate) struct Ports {
    pub(crate) p2p: u16,
    pub(crate) rpc: u16,
    pub(crate) web: u16,
    pub(crate) operations: u16,
}

/// One node of a local network, with its process if it is running.
#[derive(Debug)]
pub(crate) struct LocalNode {
    /// The organisation name, or the instance name if the node has two instances.
    pub(crate) label: &'static str,
    pub(crate) name: X500Name,
    pub(crate) ports: Ports,
    pub(crate) directory: PathBuf,
    pub(crate) process: Process,
}

impl LocalNode {
    /// Starts the node's process unless it is already running.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        let mut command = process::quorate("node");
        command.arg("--base-directory").arg(&self.directory);
        self.process
            .spawn(&mut command)
            .with_context(|| format!("cannot start node {}", self.label))
    }

    /// Starts the node, for example after it was killed, and returns how long it took to become
    /// ready.
    pub(crate) async fn start(&mut self) -> Result<Duration> {
        self.spawn()?;
        self.wait_until_ready().await
    }

    /// Waits until the node reports that it is ready. Returns the time waited.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<Duration> {
        self.poll_readiness("ready", |status, _| status == 200)
            .await
    }

    /// Waits until the node reports that it is a standby and knows the lease holder.
    pub(crate) async fn wait_until_standby(&mut self) -> Result<()> {
        self.poll_readiness("a standby", |status, report| {
            status == 503 && report["status"] == "standby" && report["holder"].is_string()
        })
        .await?;
        Ok(())
    }

    /// Polls `/readyz` until its status and report satisfy `condition`. Returns the time waited.
    async fn poll_readiness(
        &mut self,
        state: &str,
        condition: impl Fn(u16, serde_json::Value) -> bool,
    ) -> Result<Duration> {
        let (label, started_at) = (self.label, Instant::now());
        while started_at.elapsed() < PROCESS_TIMEOUT {
            if let Some(status) = self.process.try_wait()? {
                bail!("node {label} exited with {status}:\n{}", self.log_tail());
            }
            if let Ok((status, text)) = self.get("/readyz").await
                && condition(status, serde_json::from_str(&text).unwrap_or_default())
            {
                return Ok(started_at.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
        let log = self.log_tail();
        bail!("node {label} was not {state} within {PROCESS_TIMEOUT:?}:\n{log}")
    }

    /// Waits until the node's process exits, and returns its exit status.
    pub(crate) async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let status = self.process.wait_or_kill(PROCESS_TIMEOUT).await?;
        status.with_context(|| {
            let (label, log) = (self.label, self.log_tail());
            format!("node {label} did not exit within {PROCESS_TIMEOUT:?}:\n{log}")
        })
    }

    /// Returns the last line of the node's console output.
    pub(crate) fn last_output_line(&self) -> String {
        let output = self.process.output_tail();
        output.lines().last().unwrap_or_default().to_owned()
    }

    /// Connects an RPC client to the node.
    pub(crate) async fn client(&self) -> Result<Client> {
        Client::connect(client_options(&[self.ports.rpc]))
            .await
            .with_context(|| format!("cannot connect to the RPC port of {}", self.label))
    }

    /// Fetches a page from the node's operations endpoint and returns the HTTP status and body.
    pub(crate) async fn get(&self, page: &str) -> Result<(u16, String)> {
        http::get(self.ports.operations, page).await
    }

    /// Returns the last lines of the node's console output and of each of its log files.
    fn log_tail(&self) -> String {
        let mut text = format!("--- console\n{}\n", self.process.output_tail());
        let logs = fs::read_dir(self.directory.join("logs"));
        for file in logs
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path())
        {
            // Writing to a String cannot fail.
            let _ = writeln!(text, "--- {}\n{}", file.display(), process::tail(&file));
        }
        text
    }
}

/// Returns RPC client options for a node that listens on one of these local ports. The reconnection
/// backoff is short, because all connections are local.
pub(crate) fn client_options(ports: &[u16]) -> Options {
    let addresses = ports.iter().map(|port| format!("127.0.0.1:{port}"));
    let mut options = Options::new(addresses, RPC_USER, Password::new(RPC_USER));
    options.backoff_max = Duration::from_millis(200);
    options
}
