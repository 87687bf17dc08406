//! Fault injection, waits and assertions for one orderer process.

use std::fs;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use quorate_devtools::local_orderers::{LocalOrderer, Ports};
use quorate_fabric::proto::etcdraft::Consenter;
use quorate_orderer_admin::admin_client::{AdminClient, ChannelInfoResponse};
use quorate_testkit::clock;
use quorate_testkit::poll::until;
use quorate_testkit::ports::free_port;
use rustix::process::Signal;
use tokio::time::timeout;

use super::CHANNEL;
use super::client::OrdererClient;

/// The log message that shows that all listeners accept connections.
const READY: &str = "Beginning to serve requests";
/// The file for the standard output of [`Program::ByName`].
const OUTPUT: &str = "stdout.log";
/// Timeout for the operations endpoint, which does not respond while the orderer is paused.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// How an orderer is started.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Program {
    /// `quorate orderer`.
    Subcommand,
    /// As Fabric's scripts do: by the name `orderer`, without arguments.
    ByName,
    /// With a file size limit in KiB. A write beyond the limit fails, as on a full disk.
    FileLimit(u64),
    /// Another Fabric-compatible orderer.
    Other(PathBuf),
}

/// An orderer under test. Its methods panic on failure.
pub(crate) struct Orderer {
    local: LocalOrderer,
    client: OrdererClient,
    /// The program for later starts.
    pub(crate) program: Program,
    /// The clock offset for later starts, in libfaketime syntax.
    pub(crate) clock: Option<&'static str>,
}

impl Deref for Orderer {
    type Target = LocalOrderer;

    fn deref(&self) -> &LocalOrderer {
        &self.local
    }
}

impl DerefMut for Orderer {
    fn deref_mut(&mut self) -> &mut LocalOrderer {
        &mut self.local
    }
}

impl Orderer {
    /// Creates an orderer that retries replication sooner than by default. Does not start it.
    pub(crate) fn new(number: usize, root: &Path, crypto: &Path, ports: Ports) -> Self {
        let mut local = LocalOrderer::create(number, root, crypto, ports).unwrap();
        let cluster = &mut local.configuration["General"]["Cluster"];
        cluster["ReplicationRetryTimeout"] = "500ms".into();
        cluster["ReplicationBackgroundRefreshInterval"] = "1s".into();
        Self {
            client: OrdererClient::new(ports.general, &local.admin_tls("ca.crt")),
            local,
            program: Program::Subcommand,
            clock: None,
        }
    }

    /// Sets the environment variable `ORDERER_<key>` for later starts.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        self.set_variable(&format!("ORDERER_{key}"), value);
    }

    /// Removes the environment variable `ORDERER_<key>` for later starts.
    pub(crate) fn unset(&mut self, key: &str) {
        self.environment.remove(&format!("ORDERER_{key}"));
    }

    /// Sets an environment variable for later starts.
    pub(crate) fn set_variable(&mut self, name: &str, value: &str) {
        self.environment.insert(name.to_owned(), value.to_owned());
    }

    /// Configures `block` as the system channel's bootstrap block.
    pub(crate) fn bootstrap(&mut self, block: &[u8]) {
        let file = self.directory().join("bootstrap.block");
        fs::write(&file, block).unwrap();
        self.set("GENERAL_BOOTSTRAPMETHOD", "file");
        self.set("GENERAL_BOOTSTRAPFILE", file.to_str().unwrap());
    }

    /// Configures a separate cluster listener with the certificate in the directory `tls`, for
    /// later starts. Returns the new client port, which the orderer's test client uses from now on.
    pub(crate) fn use_cluster_listener(&mut self, tls: &Path) -> u16 {
        let clients = free_port();
        let file = |name: &str| tls.join(name).display().to_string();
        for (key, value) in [
            ("LISTENPORT", clients.to_string()),
            ("CLUSTER_LISTENADDRESS", "127.0.0.1".to_owned()),
            ("CLUSTER_LISTENPORT", self.ports.general.to_string()),
            ("CLUSTER_SERVERCERTIFICATE", file("server.crt")),
            ("CLUSTER_SERVERPRIVATEKEY", file("server.key")),
        ] {
            self.set(&format!("GENERAL_{key}"), &value);
        }
        self.client = OrdererClient::new(clients, &self.tls("ca.crt"));
        clients
    }

    /// Replaces the orderer's TLS certificate and key with those in the directory `tls`.
    pub(crate) fn install_certificate(&self, tls: &Path) {
        for file in ["server.crt", "server.key"] {
            fs::copy(tls.join(file), self.tls(file)).unwrap();
        }
    }

    /// Returns the orderer's entry for a channel's consenter set.
    pub(crate) fn as_consenter(&self) -> Consenter {
        let certificate = fs::read(self.tls("server.crt")).unwrap();
        Consenter {
            host: "127.0.0.1".to_owned(),
            port: self.advertised_port.into(),
            client_tls_cert: certificate.clone(),
            server_tls_cert: certificate,
        }
    }

    /// Starts the process without waiting for it.
    pub(crate) fn spawn(&mut self) {
        assert!(!self.is_running(), "{} is already running", self.label);
        let shell = |script: String| {
            let mut command = Command::new("bash");
            command.arg("-c").arg(script);
            command
        };
        let binary = crate::binary();
        let directory = self.directory();
        let mut command = match &self.program {
            Program::Subcommand => crate::command::quorate_command(directory, &["orderer"]),
            Program::ByName => {
                let link = directory.join("orderer");
                if !link.exists() {
                    symlink(binary, &link).unwrap();
                }
                let output = directory.join(OUTPUT);
                shell(format!("exec '{}' >'{}'", link.display(), output.display()))
            }
            Program::FileLimit(limit) => {
                shell(format!("trap '' XFSZ; ulimit -f {limit}; exec '{binary}' orderer"))
            }
            Program::Other(program) => Command::new(program),
        };
        if let Some(offset) = self.clock {
            clock::shift(&mut command, offset);
        }
        self.local.spawn_with(command).unwrap();
    }

    /// Starts the process and waits until it accepts connections.
    pub(crate) async fn run(&mut self) {
        self.spawn();
        self.wait_until_listening().await;
    }

    pub(crate) async fn wait_until_listening(&mut self) {
        until("the orderer serves", async || {
            self.assert_alive();
            self.log().contains(READY)
        })
        .await;
    }

    fn assert_alive(&mut self) {
        let status = self.try_wait().unwrap();
        assert_eq!(status, None, "{} ended: {}", self.label, self.log());
    }

    /// Kills the orderer, which must still be running, with SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.assert_alive();
        self.local.kill().unwrap();
    }

    /// Kills the orderer and deletes all of its data.
    pub(crate) fn wipe(&mut self) {
        self.kill();
        self.delete_data("");
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) async fn stop(&mut self) -> ExitStatus {
        self.signal(Signal::TERM).unwrap();
        self.wait_for_exit().await
    }

    /// Stops an orderer that runs as [`Program::ByName`], and checks that it exits cleanly.
    /// Standard output must be empty, because scripts read the log from standard error.
    pub(crate) async fn stop_cleanly(&mut self) {
        let status = self.stop().await;
        let log = self.log();
        assert!(status.success(), "{status}: {log}");
        assert!(!log.contains("Some tasks had not finished"), "{log}");
        let output = fs::read_to_string(self.directory().join(OUTPUT)).unwrap();
        assert_eq!(output, "", "on standard output");
    }

    /// Starts the process, which must fail and log `reason`.
    pub(crate) async fn assert_start_fails(&mut self, reason: &str) {
        self.spawn();
        assert!(!self.wait_for_exit().await.success(), "{}", self.log());
        self.assert_logged(reason);
    }

    async fn wait_for_exit(&mut self) -> ExitStatus {
        until("the orderer exits", async || self.try_wait().unwrap()).await
    }

    /// Deletes a data directory: `ledger`, `wal`, `snap`, or all of them if `part` is empty.
    pub(crate) fn delete_data(&self, part: &str) {
        assert!(!self.is_running(), "the orderer must be stopped");
        fs::remove_dir_all(self.data(part)).unwrap();
    }

    /// Returns the logs of all runs of this orderer, in no particular order.
    pub(crate) fn all_logs(&self) -> String {
        let files = fs::read_dir(self.directory()).unwrap().map(Result::unwrap);
        files
            .filter(|file| file.file_name().to_string_lossy().ends_with(".log"))
            .map(|file| fs::read_to_string(file.path()).unwrap())
            .collect()
    }

    /// Asserts that the log since the last start contains `text`.
    #[track_caller]
    pub(crate) fn assert_logged(&self, text: &str) {
        let log = self.log();
        assert!(log.contains(text), "no {text:?} in:\n{log}");
    }

    /// Waits until the log since the last start contains `text`.
    pub(crate) async fn wait_for_log(&self, text: &str) {
        self.wait_for_logs(&[text]).await;
    }

    /// Waits until the log since the last start contains `texts` in this order.
    pub(crate) async fn wait_for_logs(&self, texts: &[&str]) {
        let description = format!("{} logs {texts:?}", self.label);
        until(&description, async || contains_in_order(&self.log(), texts)).await;
    }

    /// Returns a Broadcast and Deliver client for this orderer.
    pub(crate) fn client(&self) -> OrdererClient {
        self.client.clone()
    }

    /// Returns a client for the channel participation API.
    pub(crate) fn participation(&self) -> AdminClient {
        self.admin_client().unwrap()
    }

    /// Returns the command-line options for connecting to the admin endpoint.
    pub(crate) fn admin_options(&self) -> [String; 4] {
        let file = |name: &str| self.admin_tls(name).display().to_string();
        [
            format!("-o127.0.0.1:{}", self.ports.admin),
            format!("--ca-file={}", file("ca.crt")),
            format!("--client-cert={}", file("client.crt")),
            format!("--client-key={}", file("client.key")),
        ]
    }

    /// Joins the channel with this block.
    pub(crate) async fn join(&self, block: &[u8]) {
        self.participation().join(block).await.unwrap();
    }

    /// Removes a channel through the participation API.
    pub(crate) async fn leave(&self, channel: &str) {
        self.participation().remove(channel).await.unwrap();
    }

    /// Returns the channel's status from the participation API.
    pub(crate) async fn describe(&self) -> Option<ChannelInfoResponse> {
        self.participation().info(CHANNEL).await.ok()
    }

    /// Returns the height of the channel's ledger.
    pub(crate) async fn height(&self) -> u64 {
        self.height_in(CHANNEL).await
    }

    /// [`Self::height`] for another channel.
    pub(crate) async fn height_in(&self, channel: &str) -> u64 {
        let described = self.participation().info(channel).await;
        described.map_or(0, |described| described.height)
    }

    /// Waits until `channel` has at least `height` blocks.
    pub(crate) async fn wait_for_height(&self, channel: &str, height: u64) {
        let description = format!("{} has {height} blocks of {channel}", self.label);
        until(&description, async || self.height_in(channel).await >= height).await;
    }

    /// Waits until the orderer is an active consenter of the default channel.
    pub(crate) async fn wait_until_consenter(&self) {
        self.wait_for_status(CHANNEL, "consenter", "active").await;
    }

    /// Waits until the orderer is an active follower of the default channel.
    pub(crate) async fn wait_until_follower(&self) {
        self.wait_for_status(CHANNEL, "follower", "active").await;
    }

    /// Waits until the orderer has the given consensus relation and status in `channel`.
    pub(crate) async fn wait_for_status(&self, channel: &str, relation: &str, status: &str) {
        let description = format!("{} is {relation}, {status} in {channel}", self.label);
        until(&description, async || {
            let info = self.participation().info(channel).await;
            info.is_ok_and(|info| info.consensus_relation == relation && info.status == status)
        })
        .await;
    }

    /// Waits until the participation metrics report the given consensus relation and status.
    pub(crate) async fn wait_for_status_metrics(&self, relation: u64, status: u64) {
        let description = format!("{} shows {relation} and {status}", self.label);
        until(&description, async || {
            let shown = self.metric("participation_consensus_relation", CHANNEL).await;
            shown == Some(relation)
                && self.metric("participation_status", CHANNEL).await == Some(status)
        })
        .await;
    }

    /// Waits until the orderer counts `count` active consenters in `channel`.
    pub(crate) async fn wait_for_active_nodes(&self, channel: &str, count: u64) {
        let description = format!("{} counts {count} active nodes", self.label);
        let active = async || self.metric("consensus_etcdraft_active_nodes", channel).await;
        until(&description, async || active().await == Some(count)).await;
    }

    /// Waits until `/readyz` reports that the orderer is ready.
    pub(crate) async fn wait_until_ready(&self) {
        let is_ready = async || matches!(self.get("/readyz").await, Ok((200, _)));
        until("the orderer is ready", is_ready).await;
    }

    /// Returns the Raft id of the channel's leader, or `None` if this orderer knows no leader.
    pub(crate) async fn known_leader(&self, channel: &str) -> Option<u64> {
        let leader = timeout(PROBE_TIMEOUT, self.reported_leader(channel)).await;
        leader.ok()?.filter(|leader| *leader != 0)
    }

    /// Returns the value of a channel's metric, or `None` if it is unavailable.
    pub(crate) async fn metric(&self, name: &str, channel: &str) -> Option<u64> {
        let value = timeout(PROBE_TIMEOUT, self.local.metric(name, channel));
        value.await.ok()?
    }
}

/// Returns whether `text` contains all `parts` in this order.
pub(crate) fn contains_in_order(text: &str, parts: &[&str]) -> bool {
    let mut parts = parts.iter();
    let rest = parts.try_fold(text, |rest, part| Some(rest.split_once(*part)?.1));
    rest.is_some()
}
