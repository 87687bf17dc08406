//! Runs nodes as processes, optionally with several instances per node.
//!
//! [`Network::new`] writes the configurations, runs `quorate network bootstrap`, and copies the
//! first instance's directory for each further instance. A [`Machine`] is one instance on a
//! simulated host. Unlike the demo network, this one can put a fault proxy in front of any
//! instance.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use quorate_identity::X500Name;
use quorate_rpc::{Client, Options, Password};
use quorate_testkit::directory;
use quorate_testkit::ports::free_port;
use quorate_testkit::postgres::{Postgres, PostgresOptions};
use quorate_testkit::test_dir::TestDir;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::gate::FaultProxy;
use super::{POLL_INTERVAL, TIMEOUT};

/// The RPC user name and password of every node. The ports are bound to loopback only.
pub(crate) const USER: &str = "tester";
/// The name of the notary that has workers.
pub(crate) const SERVICE: &str = "O=Notary Service, L=Zurich, C=CH";
/// Maximum size of an HTTP response, in bytes.
const MAX_HTTP_BYTES: u64 = 1024 * 1024;

/// How often the holder renews its lease.
pub(crate) const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// When a short lease expires. A holder that cannot renew it for about two seconds steps down.
pub(crate) const SHORT_WAIT_INTERVAL: Duration = Duration::from_secs(3);
/// When a normal lease expires. Longer than every test timeout, so a takeover never results from
/// expiry.
pub(crate) const LONG_WAIT_INTERVAL: Duration = Duration::from_secs(120);
/// Maximum time from lease expiry to the end of the takeover.
pub(crate) const TAKEOVER_LIMIT: Duration = Duration::from_secs(10);
/// Typical time from lease expiry to the end of the takeover. Only a test that holds
/// `machine::exclusive` may require it of every takeover.
pub(crate) const PROMPT_TAKEOVER: Duration = Duration::from_secs(4);

/// The database engine of the nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Engine {
    Sqlite,
    Postgres,
}

/// The specification of one node of a test network.
#[derive(Debug, Clone)]
pub(crate) struct NodePlan {
    pub(crate) organisation: &'static str,
    pub(crate) notary: bool,
    /// Extra `mutualExclusionConfiguration` settings, one entry per instance. A single empty entry
    /// disables mutual exclusion.
    pub(crate) machines: Vec<&'static str>,
    pub(crate) intervals: (Duration, Duration),
    /// Whether each instance reaches the database through a fault proxy.
    pub(crate) database_proxy: bool,
    /// Whether peers reach the first instance through a fault proxy.
    pub(crate) peer_proxy: bool,
    /// Whether the node is a notary worker. All workers share one database.
    pub(crate) worker: bool,
    /// Text appended to the node's configuration.
    pub(crate) extra_config: &'static str,
    /// The P2P port of the load balancer, if there is one.
    pub(crate) front: Option<u16>,
    /// For a node behind a firewall: the P2P ports of its floats, and its extra
    /// `enterpriseConfiguration` settings.
    pub(crate) firewall: Option<(Vec<u16>, String)>,
}

impl NodePlan {
    pub(crate) fn single(organisation: &'static str) -> Self {
        Self::hot_cold(organisation, &[""])
    }

    pub(crate) fn hot_cold(organisation: &'static str, machines: &[&'static str]) -> Self {
        Self {
            organisation,
            notary: organisation == "Notary",
            machines: machines.to_vec(),
            intervals: (UPDATE_INTERVAL, LONG_WAIT_INTERVAL),
            database_proxy: false,
            peer_proxy: false,
            worker: false,
            extra_config: "",
            front: None,
            firewall: None,
        }
    }

    pub(crate) fn worker(organisation: &'static str) -> Self {
        Self {
            worker: true,
            ..Self::single(organisation)
        }
    }

    pub(crate) fn with_config(self, extra_config: &'static str) -> Self {
        Self {
            extra_config,
            ..self
        }
    }

    /// For tests in which a lease must expire.
    pub(crate) fn with_short_lease(self) -> Self {
        Self {
            intervals: (UPDATE_INTERVAL, SHORT_WAIT_INTERVAL),
            ..self
        }
    }

    pub(crate) fn with_database_proxy(self) -> Self {
        Self {
            database_proxy: true,
            ..self
        }
    }

    pub(crate) fn with_peer_proxy(self) -> Self {
        Self {
            peer_proxy: true,
            ..self
        }
    }
}

/// Processes, their database server and their files.
#[derive(Debug)]
pub(crate) struct Network {
    // Dropped in this order.
    pub(crate) machines: Vec<Machine>,
    pub(crate) peer_proxies: BTreeMap<&'static str, FaultProxy>,
    pub(crate) postgres: Option<Arc<Postgres>>,
    /// The database that the workers of the notary share, if it has workers.
    pub(crate) notary_log: Option<DatabaseLocation>,
    directory: TestDir,
}

impl Network {
    /// Creates the configurations, keys and databases. Starts no node.
    pub(crate) async fn new(engine: Engine, nodes: &[NodePlan]) -> Result<Self> {
        let mut directory = TestDir::new()?;
        // Keep the directory until `finish`, because these tests fail by returning an error instead
        // of panicking.
        directory.set_keep(true);
        let postgres = match engine {
            Engine::Sqlite => None,
            Engine::Postgres => {
                // Host crashes are not tested here, so fsync is unnecessary.
                let options = PostgresOptions {
                    durable: false,
                    settings: Vec::new(),
                };
                Some(Arc::new(Postgres::start(&options)?))
            }
        };
        let mut network = Self {
            machines: Vec::new(),
            peer_proxies: BTreeMap::new(),
            postgres,
            notary_log: None,
            directory,
        };
        for node in nodes {
            network.add_node(node).await?;
        }
        let path = network.path().to_owned();
        let mut bootstrap = quorate();
        run(bootstrap.args(["network", "bootstrap", "--dir"]).arg(&path))?;
        for machine in &network.machines {
            let first = path.join(machine.organisation);
            if machine.directory != first {
                directory::copy(&first, &machine.directory)?;
                machine.configure(&machine.configuration)?;
            }
        }
        Ok(network)
    }

    async fn add_node(&mut self, node: &NodePlan) -> Result<()> {
        let location = match node.organisation {
            "Notary" => "L=Zurich, C=CH",
            "PartyA" => "L=London, C=GB",
            _ => "L=New York, C=US",
        };
        let name: X500Name = format!("O={}, {location}", node.organisation).parse()?;
        let database = self.new_database(node.organisation)?;
        if node.worker && self.notary_log.is_none() {
            self.notary_log = Some(self.new_database("Shared")?);
        }
        let ports: Vec<Ports> = node.machines.iter().map(|_| Ports::free()).collect();
        let mut advertised: Vec<u16> = ports.iter().map(|ports| ports.p2p).collect();
        if node.peer_proxy {
            let gate = FaultProxy::start(free_port(), advertised[0]).await?;
            advertised[0] = gate.port;
            self.peer_proxies.insert(node.organisation, gate);
        }
        if let Some(front) = node.front {
            advertised = vec![front];
        }
        if let Some((floats, _)) = &node.firewall {
            advertised.clone_from(floats);
        }
        for (index, (exclusion, ports)) in node.machines.iter().zip(ports).enumerate() {
            let number = index + 1;
            let mut database_proxy = None;
            if let (true, DatabaseLocation::Postgres { server, .. }) =
                (node.database_proxy, &database)
            {
                database_proxy = Some(FaultProxy::start(free_port(), server.port()).await?);
            }
            let database_port = database_proxy.as_ref().map(|gate| gate.port);
            let directory = match index {
                0 => self.path().join(node.organisation),
                _ => self.path().join(format!("{}-{number}", node.organisation)),
            };
            let mut configuration = configuration(&name, &ports, &advertised, node.notary);
            configuration.push_str(&database.configuration(database_port));
            configuration.push_str(node.extra_config);
            if let (true, Some(log)) = (node.worker, &self.notary_log) {
                let _ = writeln!(
                    configuration,
                    "notary {{ validating = false, serviceLegalName = \"{SERVICE}\", jpa {{ {} }} }}",
                    log.configuration(None)
                );
            }
            if node.machines.len() > 1 || !exclusion.is_empty() {
                let (update, wait) = node.intervals;
                // Writing to a String cannot fail.
                let _ = writeln!(
                    configuration,
                    "enterpriseConfiguration {{ mutualExclusionConfiguration {{ on = true, machineName = \
                     \"machine{number}\", updateInterval = {}, waitInterval = {}, {exclusion} }} }}",
                    update.as_millis(),
                    wait.as_millis(),
                );
            }
            if let Some((_, extra_config)) = &node.firewall {
                let _ = writeln!(
                    configuration,
                    "enterpriseConfiguration {{ {extra_config} }}"
                );
            }
            let machine = Machine {
                organisation: node.organisation,
                label: format!("{}/{number}", node.organisation),
                instance: format!("machine{number}:{}", directory.display()),
                name: name.clone(),
                ports,
                directory,
                configuration,
                database: database.clone(),
                database_proxy,
                clock: None,
                child: None,
                stopped: false,
            };
            if index == 0 {
                let file = self.path().join(format!("{}_node.conf", node.organisation));
                fs::write(&file, &machine.configuration)?;
            }
            self.machines.push(machine);
        }
        Ok(())
    }

    fn new_database(&self, name: &str) -> Result<DatabaseLocation> {
        let Some(postgres) = &self.postgres else {
            let file = self.path().join(format!("{name}.db"));
            return Ok(DatabaseLocation::Sqlite(file));
        };
        let database = name.to_ascii_lowercase();
        postgres.create_database(&database)?;
        Ok(DatabaseLocation::Postgres {
            database,
            server: Arc::clone(postgres),
        })
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the instance with a label such as `PartyB/2`. An organisation name alone selects the
    /// node's first instance.
    pub(crate) fn machine(&mut self, label: &str) -> &mut Machine {
        self.machines
            .iter_mut()
            .find(|machine| machine.label == label || machine.organisation == label)
            .expect("the label names an instance of this network")
    }

    pub(crate) fn machines_of<'a>(
        &'a self,
        organisation: &'a str,
    ) -> impl Iterator<Item = &'a Machine> + 'a {
        self.machines
            .iter()
            .filter(move |machine| machine.organisation == organisation)
    }

    /// Starts every instance that is not running. The first instance of each node becomes active
    /// before the others start.
    pub(crate) async fn start(&mut self) -> Result<()> {
        for machine in &mut self.machines {
            if machine.label.ends_with("/1") {
                machine.spawn()?;
            }
        }
        for machine in &mut self.machines {
            if machine.label.ends_with("/1") {
                machine.wait_until_active().await?;
            } else {
                machine.spawn()?;
                machine.wait_for_role("standby").await?;
            }
        }
        Ok(())
    }

    fn rpc_addresses(&self, organisation: &str) -> Vec<String> {
        let address = |machine: &Machine| format!("127.0.0.1:{}", machine.ports.rpc);
        self.machines_of(organisation).map(address).collect()
    }

    /// A client with the addresses of all machines of a node.
    pub(crate) fn client(&self, organisation: &str) -> Result<Client> {
        client_for(self.rpc_addresses(organisation))
    }

    /// Like [`Self::client`], but gives up on an unresponsive machine within a second.
    pub(crate) fn client_with_short_timeouts(&self, organisation: &str) -> Result<Client> {
        let mut options = client_options(self.rpc_addresses(organisation));
        options.connect_timeout = Duration::from_millis(500);
        options.keep_alive_interval = Duration::from_millis(500);
        options.keep_alive_timeout = Duration::from_millis(500);
        Ok(Client::new(options)?)
    }

    /// Shuts down every process gracefully.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        for machine in &mut self.machines {
            machine.signal(Signal::CONT)?;
            machine.signal(Signal::TERM)?;
        }
        for machine in &mut self.machines {
            if machine.is_running()? {
                machine.wait_for_exit().await?;
            }
        }
        Ok(())
    }

    /// Shuts down every process and discards the test directory. Call it at the end of a successful
    /// test.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.stop().await?;
        self.directory.set_keep(false);
        Ok(())
    }
}

fn client_options(addresses: impl IntoIterator<Item = String>) -> Options {
    let mut options = Options::new(addresses, USER, Password::new(USER));
    options.backoff_max = Duration::from_millis(200);
    options
}

/// A client with the default timeouts, which keeps its connection on a busy machine.
pub(crate) fn client_for(addresses: impl IntoIterator<Item = String>) -> Result<Client> {
    Ok(Client::new(client_options(addresses))?)
}

/// The ports of one instance, on 127.0.0.1.
#[derive(Debug, Clone)]
pub(crate) struct Ports {
    pub(crate) p2p: u16,
    pub(crate) rpc: u16,
    pub(crate) web: u16,
    pub(crate) operations: u16,
}

impl Ports {
    fn free() -> Self {
        Self {
            p2p: free_port(),
            rpc: free_port(),
            web: free_port(),
            operations: free_port(),
        }
    }
}

/// Where a node's database is.
#[derive(Debug, Clone)]
pub(crate) enum DatabaseLocation {
    Sqlite(PathBuf),
    Postgres {
        server: Arc<Postgres>,
        database: String,
    },
}

impl DatabaseLocation {
    /// Returns a URL that bypasses the fault proxies.
    pub(crate) fn url(&self) -> String {
        match self {
            Self::Sqlite(path) => format!("sqlite://{}", path.display()),
            Self::Postgres { server, database } => server.url(database),
        }
    }

    fn configuration(&self, port: Option<u16>) -> String {
        let (class, url, user) = match self {
            Self::Sqlite(path) => (
                "org.sqlite.SQLiteDataSource",
                format!("jdbc:sqlite:{}", path.display()),
                String::new(),
            ),
            Self::Postgres { server, database } => (
                "org.postgresql.ds.PGSimpleDataSource",
                format!(
                    "jdbc:postgresql://127.0.0.1:{}/{database}",
                    port.unwrap_or_else(|| server.port())
                ),
                format!(", user = \"{}\"", quorate_testkit::postgres::USER),
            ),
        };
        format!(
            "dataSourceProperties {{ dataSourceClassName = \"{class}\", dataSource {{ url = \"{url}\"{user} }} }}\n"
        )
    }
}

fn configuration(name: &X500Name, ports: &Ports, advertised: &[u16], notary: bool) -> String {
    let Ports {
        p2p,
        rpc,
        web,
        operations,
    } = ports;
    let first = advertised[0];
    let others: Vec<String> = advertised[1..]
        .iter()
        .map(|port| format!("\"127.0.0.1:{port}\""))
        .collect();
    let mut text = format!(
        r#"myLegalName = "{name}"
devMode = true
p2pAddress = "127.0.0.1:{first}"
additionalP2PAddresses = [ {} ]
messagingServerAddress = "127.0.0.1:{p2p}"
rpcSettings {{ address = "127.0.0.1:{rpc}" }}
webAddress = "127.0.0.1:{web}"
operations {{ address = "127.0.0.1:{operations}" }}
rpcUsers = [ {{ user = "{USER}", password = "{USER}", permissions = [ "ALL" ] }} ]
database {{ runMigration = true }}
"#,
        others.join(", ")
    );
    if notary {
        text.push_str("notary { validating = false }\n");
    }
    text
}

/// Returns a command for the `quorate` binary, without any `QUORATE_` environment variables.
pub(crate) fn quorate() -> Command {
    let mut command = Command::new(crate::binary());
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("QUORATE_") {
            command.env_remove(name);
        }
    }
    command
}

/// Runs a command that must succeed, and returns its output.
pub(crate) fn run(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output()?;
    let text = text_of(&output);
    ensure!(output.status.success(), "{command:?} failed: {text}");
    Ok(text)
}

/// Returns standard output followed by standard error.
fn text_of(output: &Output) -> String {
    let mut text = String::from_utf8_lossy(&output.stdout).into_owned();
    text.push_str(&String::from_utf8_lossy(&output.stderr));
    text
}

/// One instance of a node on a simulated host. Its process may or may not be running.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) organisation: &'static str,
    pub(crate) label: String,
    /// The instance's name in the lease.
    pub(crate) instance: String,
    pub(crate) name: X500Name,
    pub(crate) ports: Ports,
    pub(crate) directory: PathBuf,
    pub(crate) configuration: String,
    pub(crate) database: DatabaseLocation,
    pub(crate) database_proxy: Option<FaultProxy>,
    /// The offset of the instance's clock in libfaketime syntax, such as `+1h` or `-1h`.
    pub(crate) clock: Option<&'static str>,
    child: Option<Child>,
    stopped: bool,
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Errors cannot be reported from `drop`.
        let _ = self.kill();
    }
}

impl Machine {
    /// Writes the configuration with which the next process starts.
    pub(crate) fn configure(&self, text: &str) -> Result<()> {
        Ok(fs::write(self.directory.join("node.conf"), text)?)
    }

    /// `quorate node` in this machine's directory.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        let mut command = quorate();
        command
            .arg("node")
            .arg("--base-directory")
            .arg(&self.directory)
            .args(arguments);
        if let Some(offset) = self.clock {
            quorate_testkit::clock::shift(&mut command, offset);
        }
        command
    }

    /// Runs `quorate` with this instance's directory as the last argument, and returns the output.
    pub(crate) fn run(&self, arguments: &[&str]) -> Result<String> {
        run(quorate().args(arguments).arg(&self.directory))
    }

    /// Starts the process; does nothing if it runs.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        if self.is_running()? {
            return Ok(());
        }
        let output = File::options()
            .create(true)
            .append(true)
            .open(self.console())?;
        let child = self
            .command(&[])
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .spawn()
            .with_context(|| format!("starting {}", self.label))?;
        self.child = Some(child);
        self.stopped = false;
        Ok(())
    }

    pub(crate) fn is_running(&mut self) -> Result<bool> {
        Ok(match &mut self.child {
            None => false,
            Some(child) => child.try_wait()?.is_none(),
        })
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        self.stopped = false;
        Ok(())
    }

    /// Sends a signal, if there still is a process.
    pub(crate) fn signal(&mut self, signal: Signal) -> Result<()> {
        if !self.is_running()? {
            return Ok(());
        }
        if let Some(child) = &self.child {
            kill_process(Pid::from_child(child), signal)?;
            match signal {
                Signal::STOP => self.stopped = true,
                Signal::CONT => self.stopped = false,
                _ => {}
            }
        }
        Ok(())
    }

    pub(crate) async fn wait_for_exit(&mut self) -> Result<ExitStatus> {
        let started = Instant::now();
        let Some(child) = &mut self.child else {
            bail!("{} was not started", self.label)
        };
        while started.elapsed() < TIMEOUT {
            if let Some(status) = child.try_wait()? {
                self.child = None;
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!("{} did not exit in time:\n{}", self.label, self.tail())
    }

    pub(crate) async fn wait_until_active(&mut self) -> Result<Duration> {
        self.wait_for_role("active").await
    }

    /// Waits until `/readyz` reports `role`.
    pub(crate) async fn wait_for_role(&mut self, role: &str) -> Result<Duration> {
        let started = Instant::now();
        let mut last = String::new();
        while started.elapsed() < TIMEOUT {
            if let Some(child) = &mut self.child
                && let Some(status) = child.try_wait()?
            {
                bail!("{} ended with {status}:\n{}", self.label, self.tail());
            }
            match self.role().await {
                Some(now) if now == role => return Ok(started.elapsed()),
                now => last = now.unwrap_or_default(),
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "{} did not become {role} in time; it is '{last}':\n{}",
            self.label,
            self.tail()
        )
    }

    /// Returns the role that `/readyz` reports, or `None` if the instance does not respond.
    pub(crate) async fn role(&self) -> Option<String> {
        if self.child.is_none() || self.stopped {
            return None;
        }
        let (_, report) = self.readiness().await.ok()?;
        Some(report["status"].as_str()?.to_owned())
    }

    /// Status and body of `/readyz`.
    pub(crate) async fn readiness(&self) -> Result<(u16, Value)> {
        let (status, body) = self.get("/readyz").await?;
        Ok((status, serde_json::from_str(&body)?))
    }

    /// Status and body of a page of the operations endpoint.
    pub(crate) async fn get(&self, page: &str) -> Result<(u16, String)> {
        get(self.ports.operations, page).await
    }

    /// Returns the path of the file that holds the process's output.
    pub(crate) fn console(&self) -> PathBuf {
        self.directory.join("console.log")
    }

    /// Returns the contents of all of the node's log files.
    pub(crate) fn log(&self) -> String {
        let mut text = String::new();
        if let Ok(logs) = fs::read_dir(self.directory.join("logs")) {
            for file in logs.flatten() {
                text.push_str(&fs::read_to_string(file.path()).unwrap_or_default());
            }
        }
        text
    }

    /// Returns the last lines of the console output and of the log.
    pub(crate) fn tail(&self) -> String {
        let console = fs::read_to_string(self.console()).unwrap_or_default();
        let end = |text: &str| {
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(15)..].join("\n")
        };
        format!(
            "--- console\n{}\n--- log\n{}",
            end(&console),
            end(&self.log())
        )
    }
}

/// Fetches a page and returns its status and body. Uses HTTP/1.0 to avoid chunked encoding.
pub(crate) async fn get(port: u16, page: &str) -> Result<(u16, String)> {
    let exchange = async {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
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
    };
    timeout(TIMEOUT, exchange)
        .await
        .with_context(|| format!("timed out fetching {page}"))?
}
