//! Runs a network of nodes as local child processes, for demos and benchmarks.
//!
//! [`LocalNetwork::prepare`] writes the configurations, bootstraps the network and, if requested,
//! starts a private PostgreSQL server. A [`LocalNode`] starts, kills and stops one node process and
//! creates clients for it. Dropping the network kills all its processes. All ports are bound to
//! 127.0.0.1.

mod pair;

use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use quorate_identity::X500Name;
use quorate_node::bootstrap::{self, BootstrapOptions};
use quorate_node::config::LoadOptions;
use quorate_rpc::{Client, Options, Password};
use quorate_runtime::{Clock, Entropy};
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

pub(crate) use pair::InstancePair;

/// Timeout for a node to start or to stop.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while waiting for a node to start or to stop.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Timeout for one HTTP request.
const HTTP_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of an HTTP response, in bytes.
const MAX_HTTP_BYTES: u64 = 8 * 1024 * 1024;
/// A path to the running binary that stays valid even if the file on disk has been replaced.
pub(crate) const CURRENT_EXE: &str = "/proc/self/exe";
/// Number of lines from the end of each node log that are included in an error.
const TAIL_LINES: usize = 15;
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

/// The directory of a local network. A temporary directory is deleted on drop.
#[derive(Debug)]
pub(crate) enum NetworkDir {
    Temporary(tempfile::TempDir),
    Kept(PathBuf),
}

impl NetworkDir {
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Temporary(directory) => directory.path(),
            Self::Kept(path) => path,
        }
    }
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
        let directory = directory(spec.directory.as_deref(), spec.keep)?;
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
            child: None,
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
            node.request_stop()?;
        }
        for node in &mut self.nodes {
            node.wait_until_stopped().await?;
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

/// Creates the directory for a local network. Uses `requested`, which must be new or empty, or else
/// a temporary directory.
pub(crate) fn directory(requested: Option<&Path>, keep: bool) -> Result<NetworkDir> {
    let Some(path) = requested else {
        let directory = tempfile::Builder::new()
            .prefix("quorate-network-")
            .tempdir()
            .context("cannot create a temporary directory")?;
        return Ok(if keep {
            NetworkDir::Kept(directory.keep())
        } else {
            NetworkDir::Temporary(directory)
        });
    };
    fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
    let path = path.canonicalize()?;
    ensure!(
        fs::read_dir(&path)?.next().is_none(),
        "{} is not empty; choose a new or empty directory",
        path.display()
    );
    Ok(NetworkDir::Kept(path))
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
    child: Option<Child>,
}

impl LocalNode {
    /// Starts the node's process unless it is already running.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        if self.child.is_some() {
            return Ok(());
        }
        let output = File::options()
            .create(true)
            .append(true)
            .open(self.console_log_path())
            .with_context(|| format!("cannot open {}", self.console_log_path().display()))?;
        let child = Command::new(CURRENT_EXE)
            .arg0("quorate")
            .arg("node")
            .arg("--base-directory")
            .arg(&self.directory)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("cannot start node {}", self.label))?;
        self.child = Some(child);
        Ok(())
    }

    /// Waits until the node's `/readyz` reports that it is ready. Returns the time waited.
    pub(crate) async fn wait_until_ready(&mut self) -> Result<Duration> {
        let started_at = Instant::now();
        while started_at.elapsed() < PROCESS_TIMEOUT {
            if let Some(status) = self.try_wait()? {
                bail!(
                    "node {} exited with {status}:\n{}",
                    self.label,
                    self.log_tail()
                );
            }
            if matches!(self.get("/readyz").await, Ok((200, _))) {
                return Ok(started_at.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "node {} was not ready within {} s:\n{}",
            self.label,
            PROCESS_TIMEOUT.as_secs(),
            self.log_tail()
        )
    }

    /// Waits until the node reports that it is a standby and knows the lease holder.
    pub(crate) async fn wait_until_standby(&mut self) -> Result<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < PROCESS_TIMEOUT {
            if let Some(status) = self.try_wait()? {
                bail!(
                    "standby {} exited with {status}:\n{}",
                    self.label,
                    self.log_tail()
                );
            }
            if let Ok((503, text)) = self.get("/readyz").await
                && let Ok(report) = serde_json::from_str::<serde_json::Value>(&text)
                && report["status"] == "standby"
                && report["holder"].is_string()
            {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "{} did not become a standby within {} s:\n{}",
            self.label,
            PROCESS_TIMEOUT.as_secs(),
            self.log_tail()
        )
    }

    /// Returns the node's process id, if it is running.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Kills the node's process with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Starts the node, for example after [`Self::kill`], and returns how long it took to become
    /// ready.
    pub(crate) async fn start(&mut self) -> Result<Duration> {
        self.spawn()?;
        self.wait_until_ready().await
    }

    /// Suspends the node's process with SIGSTOP, to simulate a hung machine.
    pub(crate) fn freeze(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the node's process after [`Self::freeze`].
    pub(crate) fn thaw(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Waits until the node's process exits on its own, and returns its exit status.
    pub(crate) async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let started_at = Instant::now();
        while started_at.elapsed() < PROCESS_TIMEOUT {
            if let Some(status) = self.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "{} did not exit within {} s:\n{}",
            self.label,
            PROCESS_TIMEOUT.as_secs(),
            self.log_tail()
        )
    }

    /// Returns the last line of the node's console output.
    pub(crate) fn last_output_line(&self) -> String {
        let output = fs::read_to_string(self.console_log_path()).unwrap_or_default();
        output.lines().last().unwrap_or_default().to_owned()
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), signal)?;
        }
        Ok(())
    }

    fn request_stop(&self) -> Result<()> {
        self.signal(Signal::TERM)
    }

    async fn wait_until_stopped(&mut self) -> Result<()> {
        let started_at = Instant::now();
        while self.child.is_some() {
            if let Some(status) = self.try_wait()? {
                self.child = None;
                ensure!(
                    status.success(),
                    "node {} exited with {status} during shutdown:\n{}",
                    self.label,
                    self.log_tail()
                );
            } else if started_at.elapsed() > PROCESS_TIMEOUT {
                bail!(
                    "node {} did not stop within {} s:\n{}",
                    self.label,
                    PROCESS_TIMEOUT.as_secs(),
                    self.log_tail()
                );
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        match &mut self.child {
            Some(child) => Ok(child.try_wait()?),
            None => bail!("node {} was not started", self.label),
        }
    }

    /// Connects an RPC client to the node.
    pub(crate) async fn client(&self) -> Result<Client> {
        Client::connect(client_options(&[self.ports.rpc]))
            .await
            .with_context(|| format!("cannot connect to the RPC port of {}", self.label))
    }

    /// Fetches a page from the node's operations endpoint and returns the HTTP status and body.
    pub(crate) async fn get(&self, page: &str) -> Result<(u16, String)> {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.ports.operations));
        timeout(HTTP_TIMEOUT, get(address, page))
            .await
            .with_context(|| format!("timed out fetching {page} from {}", self.label))?
    }

    /// Returns the path of the file that captures the node's console output.
    fn console_log_path(&self) -> PathBuf {
        self.directory.join("console.log")
    }

    /// Returns the last lines of the node's console output and of each of its log files.
    fn log_tail(&self) -> String {
        let mut files = vec![self.console_log_path()];
        if let Ok(logs) = fs::read_dir(self.directory.join("logs")) {
            files.extend(logs.flatten().map(|entry| entry.path()));
        }
        let mut text = String::new();
        for file in files {
            let content = fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<&str> = content.lines().collect();
            let last_lines = &lines[lines.len().saturating_sub(TAIL_LINES)..];
            // Writing to a String cannot fail.
            let _ = write!(text, "--- {}\n{}\n", file.display(), last_lines.join("\n"));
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

impl Drop for LocalNode {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.kill();
    }
}

/// Sends an HTTP GET request and returns the status and body. Uses HTTP/1.0, so that the response
/// is not chunked and ends when the connection closes.
pub(crate) async fn get(address: SocketAddr, page: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {page} HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream
        .take(MAX_HTTP_BYTES)
        .read_to_end(&mut response)
        .await?;
    let response = String::from_utf8(response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("the response is not valid HTTP")?;
    let status = head.split(' ').nth(1).and_then(|code| code.parse().ok());
    Ok((
        status.context("the response is not valid HTTP")?,
        body.to_owned(),
    ))
}

/// Runs `work` to completion, or cancels it on SIGTERM, SIGINT or SIGHUP. Cancelling drops `work`,
/// which kills the processes that it started.
pub(crate) async fn run_until_signal<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => bail!("stopped by a signal"),
        _ = interrupt.recv() => bail!("stopped by a signal"),
        _ = hang_up.recv() => bail!("stopped by a signal"),
    }
}
