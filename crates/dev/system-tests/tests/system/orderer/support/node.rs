//! An orderer: its directory, its orderer.yaml and its process.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::{TestDir, create_log};
use rustix::process::{Pid, Signal, kill_process};

use super::{HttpClient, Identity, fixture, until};

/// The log message that shows that all listeners accept connections.
const READY: &str = "Beginning to serve requests";

/// The file for standard output. It must stay empty, because scripts read the log from standard
/// error.
const OUTPUT: &str = "stdout.log";

/// The ports of consenters in the recorded channels: orderer0 listens at the first, orderer1 at the
/// second.
const FIRST_PORT: u16 = 21050;
const PORTS_PER_ORDERER: u16 = 10;

/// The directory and configuration of an orderer that is not running.
pub(crate) struct Node {
    number: usize,
    directory: TestDir,
    general: u16,
    admin: u16,
    operations: u16,
    tls: (PathBuf, PathBuf),
    overrides: Vec<(String, String)>,
}

impl Node {
    /// Creates fixture orderer `number` on free ports, which stay reserved while it is stopped.
    pub(crate) fn on_free_ports(number: usize) -> Self {
        Self::at(number, free_port(), free_port(), free_port())
    }

    /// Orderer `number` where the recorded channels say that it listens. The test must hold
    /// `RecordedPorts`.
    pub(crate) fn recorded(number: usize) -> Self {
        let general = FIRST_PORT + PORTS_PER_ORDERER * u16::try_from(number).unwrap();
        Self::at(number, general, general + 4, general + 3)
    }

    fn at(number: usize, general: u16, admin: u16, operations: u16) -> Self {
        let tls = Self::crypto_dir(number).join("tls");
        Self {
            number,
            directory: TestDir::new().unwrap(),
            general,
            admin,
            operations,
            tls: (tls.join("server.crt"), tls.join("server.key")),
            overrides: Vec::new(),
        }
    }

    fn crypto_dir(number: usize) -> PathBuf {
        fixture(&format!(
            "crypto/ordererOrganizations/orderer.test/orderers/orderer{number}.orderer.test"
        ))
    }

    /// Overrides a key of orderer.yaml with an `ORDERER_…` environment variable.
    #[must_use]
    pub(crate) fn with(mut self, key: &str, value: impl Into<String>) -> Self {
        self.set(key, value);
        self
    }

    pub(crate) fn set(&mut self, key: &str, value: impl Into<String>) {
        self.overrides.retain(|(other, _)| other != key);
        self.overrides.push((key.to_owned(), value.into()));
    }

    /// Uses the TLS certificate and key in `crypto/special/<name>` from the next start.
    pub(crate) fn use_tls_pair(&mut self, name: &str) {
        let dir = fixture(&format!("crypto/special/{name}"));
        self.tls = (dir.join("server.crt"), dir.join("server.key"));
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the gRPC port.
    pub(crate) fn port(&self) -> u16 {
        self.general
    }

    /// Configures `block` as the system channel's bootstrap block.
    pub(crate) fn bootstrap(&mut self, block: &[u8]) {
        let file = self.path().join("bootstrap.block");
        fs::write(&file, block).unwrap();
        self.set("ORDERER_GENERAL_BOOTSTRAPMETHOD", "file");
        self.set("ORDERER_GENERAL_BOOTSTRAPFILE", file.display().to_string());
    }

    fn configuration(&self) -> String {
        let own = Self::crypto_dir(self.number);
        let (certificate, key) = (self.tls.0.display(), self.tls.1.display());
        let roots = own.join("tls/ca.crt");
        let (roots, msp) = (roots.display(), own.join("msp"));
        let (msp, here) = (msp.display(), self.path().display());
        let Self {
            general,
            admin,
            operations,
            ..
        } = self;
        format!(
            r#"
General:
  ListenAddress: 127.0.0.1
  ListenPort: {general}
  TLS:
    Enabled: true
    PrivateKey: {key}
    Certificate: {certificate}
    RootCAs: [{roots}]
    ClientAuthRequired: false
  Cluster:
    ClientCertificate: {certificate}
    ClientPrivateKey: {key}
    RootCAs: [{roots}]
    ReplicationRetryTimeout: 500ms
    ReplicationBackgroundRefreshInterval: 1s
  BootstrapMethod: none
  LocalMSPDir: {msp}
  LocalMSPID: OrdererOrgMSP
  Authentication:
    TimeWindow: 15m
FileLedger:
  Location: {here}/ledger
Consensus:
  WALDir: {here}/wal
  SnapDir: {here}/snap
  EvictionSuspicion: 5s
Operations:
  ListenAddress: 127.0.0.1:{operations}
Metrics:
  Provider: prometheus
Admin:
  ListenAddress: 127.0.0.1:{admin}
  TLS:
    Enabled: true
    PrivateKey: {key}
    Certificate: {certificate}
    RootCAs: [{roots}]
    ClientAuthRequired: true
    ClientRootCAs: [{roots}]
ChannelParticipation:
  Enabled: true
  MaxRequestBodySize: 1 MB
"#
        )
    }

    /// Starts the process and waits until it serves.
    pub(crate) async fn start(self) -> Orderer {
        let mut orderer = self.spawn();
        until("the orderer serves", async || {
            let ended = orderer.child.try_wait().unwrap();
            assert!(ended.is_none(), "it ended: {}", orderer.log());
            orderer.log().contains(READY).then_some(())
        })
        .await;
        orderer
    }

    /// Starts the process, which must fail, and returns its log.
    pub(crate) async fn expect_failure(self) -> String {
        let mut orderer = self.spawn();
        let status = until("the process ends", async || {
            orderer.child.try_wait().unwrap()
        })
        .await;
        assert!(!status.success(), "{}", orderer.log());
        orderer.log()
    }

    /// Starts the process and kills it after `time`.
    pub(crate) async fn kill_after(self, time: Duration) -> Self {
        let orderer = self.spawn();
        tokio::time::sleep(time).await;
        orderer.kill()
    }

    /// Starts the process as Fabric's scripts do: by the name `orderer`, without arguments.
    pub(crate) fn spawn(self) -> Orderer {
        let configuration = self.path().join("orderer.yaml");
        fs::write(configuration, self.configuration()).unwrap();
        let program = self.path().join("orderer");
        if !program.exists() {
            symlink(crate::binary(), &program).unwrap();
        }
        let log = self.path().join(format!("orderer{}.log", self.number));
        let child = Command::new(program)
            .env("FABRIC_CFG_PATH", self.path())
            .envs(self.overrides.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(create_log(&self.path().join(OUTPUT)).unwrap())
            .stderr(create_log(&log).unwrap())
            .spawn()
            .unwrap();
        Orderer {
            node: Some(self),
            child,
            log,
        }
    }
}

/// A running orderer. Its process is killed when this is dropped.
pub(crate) struct Orderer {
    node: Option<Node>,
    child: Child,
    log: PathBuf,
}

impl Orderer {
    fn node(&self) -> &Node {
        self.node
            .as_ref()
            .expect("the node is only taken when the orderer is consumed")
    }

    /// Returns the gRPC port.
    pub(crate) fn port(&self) -> u16 {
        self.node().general
    }

    pub(crate) fn path(&self) -> &Path {
        self.node().path()
    }

    /// The participation API, for the organisation's admin.
    pub(crate) fn admin(&self) -> HttpClient {
        HttpClient::new(self.node().admin, Some(Identity::admin()))
    }

    /// The participation API's port.
    pub(crate) fn admin_port(&self) -> u16 {
        self.node().admin
    }

    /// The operations port.
    pub(crate) fn operations_port(&self) -> u16 {
        self.node().operations
    }

    /// How much memory the process holds now, in KiB.
    pub(crate) fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.and_then(|rest| rest.trim().strip_suffix(" kB"));
        number.unwrap().trim().parse().unwrap()
    }

    /// Returns the log since the process started.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.id()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Sends SIGTERM and checks that the orderer exits cleanly.
    pub(crate) async fn stop(mut self) -> Node {
        self.signal(Signal::TERM);
        let status = until("the orderer stops", async || self.child.try_wait().unwrap()).await;
        let log = self.log();
        assert!(status.success(), "{status}: {log}");
        assert!(!log.contains("Some tasks had not finished"), "{log}");
        let output = fs::read_to_string(self.path().join(OUTPUT)).unwrap();
        assert_eq!(output, "", "on standard output");
        self.node.take().unwrap()
    }

    /// Kills the process with SIGKILL.
    pub(crate) fn kill(mut self) -> Node {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
        self.node.take().unwrap()
    }

    /// Joins a channel with a block of the fixtures.
    pub(crate) async fn join(&self, block: &str) {
        let response = self.admin().join(&super::bytes(block)).await;
        assert_eq!(response.status, 201, "{block}: {}", response.body);
    }

    /// Returns the channel's entry in the participation API.
    pub(crate) async fn describe(&self, channel: &str) -> serde_json::Value {
        let path = format!("/participation/v1/channels/{channel}");
        let response = self.admin().request("GET", &path, &[], b"").await;
        serde_json::from_str(&response.body).unwrap_or_default()
    }

    pub(crate) async fn height(&self, channel: &str) -> u64 {
        self.describe(channel).await["height"].as_u64().unwrap_or(0)
    }

    /// Waits until the channel has at least `height` blocks.
    pub(crate) async fn wait_for_height(&self, channel: &str, height: u64) {
        let what = format!("{channel} has {height} blocks");
        until(&what, async || {
            (self.height(channel).await >= height).then_some(())
        })
        .await;
    }

    /// The Raft id of the channel's leader according to `/readyz`, or 0 if this orderer knows no
    /// leader.
    ///
    /// Returns `None` if the request fails or the orderer is not a consenter of the channel.
    async fn reported_leader(&self, channel: &str) -> Option<u64> {
        let client = HttpClient::plain(self.operations_port());
        let response = client.try_request("GET", "/readyz", &[], b"").await.ok()?;
        let report: serde_json::Value = serde_json::from_str(&response.body).ok()?;
        report["channels"][channel]["leader"].as_u64()
    }

    /// Waits until this orderer knows the channel's leader. Returns the leader's Raft id.
    pub(crate) async fn leader(&self, channel: &str) -> u64 {
        until(&format!("{channel} has a leader"), async || {
            self.reported_leader(channel).await.filter(|id| *id != 0)
        })
        .await
    }

    /// Waits until this orderer has no leader and has logged the loss of the leader with Raft id
    /// `leader`.
    ///
    /// The log line alone is not sufficient, because an earlier election may have produced the same
    /// line.
    pub(crate) async fn wait_for_leader_loss(&self, channel: &str, leader: u64) {
        until(&format!("{channel} has no leader"), async || {
            (self.reported_leader(channel).await == Some(0)).then_some(())
        })
        .await;
        self.wait_for_log(&format!("Raft leader changed: {leader} -> 0"))
            .await;
    }

    /// Waits for a text in the log.
    pub(crate) async fn wait_for_log(&self, fragment: &str) {
        let what = format!("the log contains `{fragment}`");
        until(&what, async || self.log().contains(fragment).then_some(())).await;
    }
}

impl Drop for Orderer {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
