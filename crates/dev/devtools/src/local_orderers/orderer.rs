//! One local orderer: its directory, its configuration and its process.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_runtime::Clock;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::create_log;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::sleep;

use crate::http;
use crate::process::{self, Process};

/// The MSP id of the orderer organisation.
pub const ORDERER_MSP: &str = "OrdererOrgMSP";
/// Timeout for client requests, and for an orderer to start, stop or find a leader.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while an orderer starts. It is short because benchmarks report the startup time.
const START_POLL_INTERVAL: Duration = Duration::from_millis(2);
const LOG_FILE: &str = "orderer.log";

/// The ports of an orderer on 127.0.0.1.
#[derive(Debug, Clone, Copy)]
pub struct Ports {
    /// The gRPC port, which serves Broadcast, Deliver and the cluster service.
    pub general: u16,
    /// The admin port, which serves the channel participation API.
    pub admin: u16,
    /// The operations port, which serves health checks and metrics.
    pub operations: u16,
}

impl Ports {
    /// Reserves free ports. They stay reserved while the orderer is stopped.
    pub fn reserve() -> Self {
        Self { general: free_port(), admin: free_port(), operations: free_port() }
    }
}

/// An orderer that can be started several times. Dropping it kills its process.
#[derive(Debug)]
pub struct LocalOrderer {
    /// The orderer's name: `orderer0`, `orderer1` and so on.
    pub label: String,
    /// The ports on which the orderer listens, as written to its initial `orderer.yaml`.
    pub ports: Ports,
    /// The orderer's port as the channel configuration lists it. It differs from the gRPC port on
    /// which the orderer listens if the orderer is behind a proxy.
    pub advertised_port: u16,
    /// The contents of `orderer.yaml`, which is written at every start. Null keeps the existing file.
    pub configuration: Value,
    /// Additional environment variables for the orderer's process, applied from its next start.
    pub environment: BTreeMap<String, String>,
    /// Fabric's `orderer` program, if [`Self::spawn`] starts that instead of Quorate.
    pub(super) fabric: Option<PathBuf>,
    /// The directory of the orderer organisation's keys and certificates.
    organisation: PathBuf,
    directory: PathBuf,
    process: Process,
}

impl LocalOrderer {
    /// Creates the directory of orderer `number` below `root`. `crypto` is a directory with the
    /// layout that [`generate_crypto`](super::generate_crypto) writes.
    pub fn create(number: usize, root: &Path, crypto: &Path, ports: Ports) -> Result<Self> {
        let label = format!("orderer{number}");
        let directory = root.join(&label);
        fs::create_dir_all(&directory)?;
        let mut orderer = Self::existing(label, directory, ports);
        orderer.organisation = crypto.join("ordererOrganizations/orderer.test");
        orderer.configuration = orderer.initial_configuration();
        Ok(orderer)
    }

    /// Describes an orderer whose `orderer.yaml` another tool has written. The paths of its keys
    /// are unknown, so the methods that need them do not work.
    pub(crate) fn existing(label: String, directory: PathBuf, ports: Ports) -> Self {
        Self {
            label,
            ports,
            advertised_port: ports.general,
            configuration: Value::Null,
            environment: BTreeMap::new(),
            fabric: None,
            organisation: PathBuf::new(),
            process: Process::new(directory.join(LOG_FILE)),
            directory,
        }
    }

    fn initial_configuration(&self) -> Value {
        let text = |path: PathBuf| path.display().to_string();
        let [certificate, key, ca] =
            ["server.crt", "server.key", "ca.crt"].map(|file| text(self.tls(file)));
        let tls = json!({
            "Enabled": true, "PrivateKey": key, "Certificate": certificate, "RootCAs": [ca],
        });
        let mut mutual_tls = tls.clone();
        mutual_tls["ClientAuthRequired"] = true.into();
        mutual_tls["ClientRootCAs"] = json!([ca]);
        let address = |port: u16| format!("127.0.0.1:{port}");
        json!({
            "General": {
                "ListenAddress": "127.0.0.1",
                "ListenPort": self.ports.general,
                "TLS": tls,
                "Cluster": {
                    "ClientCertificate": certificate,
                    "ClientPrivateKey": key,
                    "RootCAs": [ca],
                },
                "BootstrapMethod": "none",
                "LocalMSPDir": text(self.crypto_dir().join("msp")),
                "LocalMSPID": ORDERER_MSP,
            },
            "FileLedger": {"Location": text(self.data("ledger"))},
            "Consensus": {"WALDir": text(self.data("wal")), "SnapDir": text(self.data("snap"))},
            "Operations": {"ListenAddress": address(self.ports.operations)},
            "Metrics": {"Provider": "prometheus"},
            "Admin": {"ListenAddress": address(self.ports.admin), "TLS": mutual_tls},
            "ChannelParticipation": {"Enabled": true, "MaxRequestBodySize": "1 MB"},
        })
    }

    /// Enables the web console from the next start. The operations port then uses TLS, and accepts
    /// the certificate `client.crt` with the key `client.key` from [`Self::admin_tls`] both for
    /// monitoring and for the block explorer. [`Self::get`] presents that certificate.
    pub fn enable_console(&mut self) {
        let mut tls = self.configuration["Admin"]["TLS"].clone();
        tls["ClientAuthRequired"] = false.into();
        self.configuration["Operations"]["TLS"] = tls;
        self.configuration["Quorate"]["Console"]["Enabled"] = true.into();
    }

    /// Returns the address of the console that [`Self::enable_console`] enables.
    pub fn console_url(&self) -> String {
        format!("https://127.0.0.1:{}/console/", self.ports.operations)
    }

    fn crypto_dir(&self) -> PathBuf {
        let host = format!("{}.orderer.test", self.label);
        self.organisation.join("orderers").join(host)
    }

    /// Returns the path of a file in the orderer's TLS directory.
    pub fn tls(&self, file: &str) -> PathBuf {
        self.crypto_dir().join("tls").join(file)
    }

    /// Returns the path of a file in the TLS directory of the organisation's administrator.
    pub fn admin_tls(&self, file: &str) -> PathBuf {
        let user = self.organisation.join("users/Admin@orderer.test");
        user.join("tls").join(file)
    }

    /// Returns the directory that contains `orderer.yaml` and the logs.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns a path below the data directory, which contains `ledger`, `wal` and `snap`.
    pub fn data(&self, part: &str) -> PathBuf {
        self.directory.join("data").join(part)
    }

    /// Returns the process output since its last start. Older output is in `orderer.1.log` etc.
    pub fn log(&self) -> String {
        fs::read_to_string(self.directory.join(LOG_FILE)).unwrap_or_default()
    }

    /// Starts the orderer, unless it is already running. Quorate's orderer is a subcommand of the
    /// running binary.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        let fabric = self.fabric.as_ref().map(Command::new);
        self.spawn_with(fabric.unwrap_or_else(|| process::quorate("orderer")))
    }

    /// Starts `command` as this orderer, unless the orderer is already running.
    pub fn spawn_with(&mut self, mut command: Command) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }
        if !self.configuration.is_null() {
            // JSON is valid YAML.
            let configuration = format!("{:#}\n", self.configuration);
            fs::write(self.directory.join("orderer.yaml"), configuration)?;
        }
        create_log(&self.directory.join(LOG_FILE))?;
        command.env("FABRIC_CFG_PATH", &self.directory);
        self.process
            .spawn(command.envs(&self.environment))
            .with_context(|| format!("cannot start {}", self.label))
    }

    /// Returns the process id, if the orderer is running.
    pub fn pid(&self) -> Option<u32> {
        self.process.pid()
    }

    /// Returns whether the orderer was started and its exit has not been observed.
    pub fn is_running(&self) -> bool {
        self.pid().is_some()
    }

    /// Sends a signal, if the orderer is running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.process.signal(signal)
    }

    /// Kills the process with SIGKILL and waits for it to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.process.kill()
    }

    /// Returns the exit status if the process has exited, after which it can be started again.
    pub fn try_wait(&mut self) -> Result<Option<ExitStatus>> {
        self.process.try_wait()
    }

    /// Sends SIGTERM, if the orderer is running, and waits for it to exit. A process that misses
    /// the timeout is killed, and an error is returned.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        if self.is_running() {
            self.signal(Signal::TERM)?;
            if self.process.wait_or_kill(TIMEOUT).await?.is_none() {
                bail!(self.timeout_message("stop"));
            }
        }
        Ok(())
    }

    /// Waits until the orderer has finished starting and accepts connections.
    pub(crate) async fn wait_until_serving(&mut self) -> Result<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            if let Some(status) = self.try_wait()? {
                let output = self.process.output_tail();
                bail!("{} exited with {status}:\n{output}", self.label);
            }
            if self.is_serving().await {
                return Ok(());
            }
            sleep(START_POLL_INTERVAL).await;
        }
        bail!(self.timeout_message("start serving"))
    }

    async fn is_serving(&self) -> bool {
        if self.fabric.is_some() {
            // Fabric has no `/readyz`. It opens the admin port after it has loaded its channels.
            return TcpStream::connect(("127.0.0.1", self.ports.admin)).await.is_ok();
        }
        // The operations endpoint opens before the other ports, and reports `starting` until they
        // are open.
        self.readiness().await.is_ok_and(|report| report["status"] != "starting")
    }

    /// Builds the error message for a timed-out wait on this orderer, with the end of its log.
    pub(super) fn timeout_message(&self, action: &str) -> String {
        let label = &self.label;
        let seconds = TIMEOUT.as_secs();
        let output = self.process.output_tail();
        format!("{label} did not {action} within {seconds} s:\n{output}")
    }

    /// Returns TLS settings with the certificate of the organisation's administrator.
    pub(super) fn client_tls(&self) -> Result<ClientTls> {
        let read = |file: &str| fs::read(self.admin_tls(file));
        let credentials = Credentials::from_pem(&read("client.crt")?, &read("client.key")?)?;
        let clock = Clock::system();
        Ok(ClientTls {
            credentials: Some(credentials),
            roots: Roots::from_pem([read("ca.crt")?.as_slice()])?,
            clock: Arc::new(move || UnixTime(clock.now_seconds())),
            grace: Duration::ZERO,
            alpn: Vec::new(),
        })
    }

    /// Returns a client for the channel participation API.
    pub fn admin_client(&self) -> Result<AdminClient> {
        let address = format!("127.0.0.1:{}", self.ports.admin);
        let tls = self.client_tls()?;
        Ok(AdminClient::new(address, Some(tls), TIMEOUT)?)
    }

    /// Fetches a page from the operations endpoint and returns the HTTP status and body.
    pub async fn get(&self, page: &str) -> Result<(u16, String)> {
        if self.configuration["Operations"]["TLS"]["Enabled"] != true {
            return http::get(self.ports.operations, page).await;
        }
        let address = format!("127.0.0.1:{}", self.ports.operations);
        let client = AdminClient::new(address, Some(self.client_tls()?), TIMEOUT)?;
        let (status, body) = client.get(page).await?;
        Ok((status, String::from_utf8(body.into())?))
    }

    async fn readiness(&self) -> Result<Value> {
        Ok(serde_json::from_str(&self.get("/readyz").await?.1)?)
    }

    /// Returns the Raft id of the channel's leader according to this orderer, or 0 if it knows no
    /// leader. Returns `None` if the request fails or the orderer is not a consenter.
    pub async fn reported_leader(&self, channel: &str) -> Option<u64> {
        self.readiness().await.ok()?["channels"][channel]["leader"].as_u64()
    }

    /// Returns whether the orderer, which has just started, has found a leader of `channel`.
    pub(super) async fn has_found_leader(&self, channel: &str) -> bool {
        let value = match self.fabric {
            Some(_) => self.metric("consensus_etcdraft_leader_changes", channel).await,
            None => self.reported_leader(channel).await,
        };
        matches!(value, Some(1..))
    }

    /// Returns the value of a channel's metric, or `None` if it is unavailable.
    pub async fn metric(&self, name: &str, channel: &str) -> Option<u64> {
        let (_, page) = self.get("/metrics").await.ok()?;
        let series = format!("{name}{{channel=\"{channel}\"}} ");
        let value = page.lines().find_map(|line| line.strip_prefix(&series))?;
        value.parse().ok()
    }

    /// Returns the number of blocks of `channel` that this orderer has.
    pub(crate) async fn height(&self, channel: &str) -> Result<u64> {
        self.readiness().await?["channels"][channel]["height"]
            .as_u64()
            .context("the orderer did not report the channel's height")
    }
}
