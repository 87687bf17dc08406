//! Runs a cluster of orderer processes with one channel.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::envelope::ChannelId;
use quorate_fabric::msp::LocalMsp;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_orderer_admin::admin_client::{AdminClient, ChannelInfoResponse};
use quorate_orderer_admin::crypto_material;
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_testkit::clock;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::{TestDir, create_log};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::OrdererClient;
use super::switch::Switch;
use super::until;

/// The default test channel.
pub(crate) const CHANNEL: &str = "books";
/// The orderers' MSP.
const MSP: &str = "OrdererOrgMSP";
/// The log message that shows that all listeners accept connections.
const READY: &str = "Beginning to serve requests";

/// The Raft settings of the test channel.
pub(crate) struct ChannelSettings {
    /// `TickInterval`, in milliseconds.
    pub(crate) tick: u64,
    pub(crate) election_tick: u64,
    /// `SnapshotIntervalSize`. The default is small, so that the Raft log is compacted often.
    pub(crate) snapshot_bytes: u64,
}

impl ChannelSettings {
    /// An election timeout that a loaded machine does not reach. A leader that is killed or stopped
    /// is still replaced at once, but an election after a pause, a partition or a restart of all
    /// orderers takes 5 to 10 seconds.
    pub(crate) fn stable_leader() -> Self {
        Self {
            election_tick: 50,
            ..Self::default()
        }
    }

    /// A new leader must serve within this time.
    pub(crate) fn failover_limit(&self) -> Duration {
        Duration::from_millis(2 * self.tick * self.election_tick)
    }
}

impl Default for ChannelSettings {
    fn default() -> Self {
        Self {
            tick: 100,
            election_tick: 10,
            snapshot_bytes: 20_000,
        }
    }
}

/// An orderer cluster with its crypto material and the proxy that connects the orderers.
pub(crate) struct Network {
    pub(crate) switch: Switch,
    pub(crate) orderers: Vec<Orderer>,
    pub(crate) genesis: Bytes,
    pub(crate) admin: Arc<LocalMsp>,
    directory: TestDir,
}

impl Network {
    /// Creates `total` orderers. The first `members` are consenters, and are started and joined to
    /// the channel.
    pub(crate) async fn start(total: usize, members: usize, rules: &ChannelSettings) -> Self {
        Self::start_with(total, members, rules, |_| ()).await
    }

    /// Like [`Self::start`], but first lets `prepare` modify the crypto material directory.
    pub(crate) async fn start_with(
        total: usize,
        members: usize,
        rules: &ChannelSettings,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let mut network = Self::create(total, members, rules, prepare).await;
        for number in 0..members {
            network.spawn(number);
        }
        for number in 0..members {
            network.orderers[number].wait_until_listening().await;
            network.orderers[number].join(&network.genesis).await;
        }
        network
    }

    /// Like [`Self::start_with`], but starts no orderer.
    pub(crate) async fn create(
        total: usize,
        members: usize,
        rules: &ChannelSettings,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let directory = TestDir::new().unwrap();
        let root = directory.path();
        // Generate twice as many hosts, so that each orderer has a spare certificate.
        let hosts: String = (0..2 * total)
            .map(|number| {
                format!("      - Hostname: orderer{number}\n        SANS: [localhost, 127.0.0.1]\n")
            })
            .collect();
        let crypto = format!(
            "OrdererOrgs:\n  - Name: OrdererOrg\n    Domain: orderer.test\n    EnableNodeOUs: true\n    Specs:\n{hosts}PeerOrgs:\n  - Name: Org1\n    Domain: org1.test\n    EnableNodeOUs: true\n    Users:\n      Count: 1\n"
        );
        crypto_material::generate(&crypto, SystemTime::now().into())
            .unwrap()
            .write(&root.join("crypto"))
            .unwrap();
        prepare(&root.join("crypto"));
        let mut switch = Switch::new();
        let mut orderers = Vec::new();
        for number in 0..total {
            orderers.push(Orderer::new(number, root, &mut switch).await);
        }
        let profile = configtx(&orderers[..members], rules);
        fs::write(root.join("configtx.yaml"), &profile).unwrap();
        let block = Profile::from_yaml(&profile, "Books")
            .unwrap()
            .genesis_block(
                &ChannelId::new(CHANNEL).unwrap(),
                &DiskFiles(root.to_owned()),
                super::now_micros() / 1_000_000,
                &[5; 24],
            )
            .unwrap();
        let admin =
            root.join("crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
        Self {
            switch,
            orderers,
            genesis: block.encode_to_vec().into(),
            admin: Arc::new(LocalMsp::load(&admin, MSP).unwrap()),
            directory,
        }
    }

    /// Returns the cluster's root directory.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the directory of an orderer's spare TLS certificate, issued by the same CA.
    pub(crate) fn next_tls(&self, number: usize) -> PathBuf {
        let spare = number + self.orderers.len();
        let orderers = "crypto/ordererOrganizations/orderer.test/orderers";
        self.path()
            .join(format!("{orderers}/orderer{spare}.orderer.test/tls"))
    }

    /// Starts an orderer and waits until it accepts connections.
    pub(crate) async fn run(&mut self, number: usize) {
        self.spawn(number);
        self.orderers[number].wait_until_listening().await;
    }

    /// Stops all running orderers concurrently.
    pub(crate) async fn stop_all(&mut self) {
        let running = self
            .orderers
            .iter_mut()
            .filter(|orderer| orderer.is_running());
        futures::future::join_all(running.map(Orderer::stop)).await;
    }

    /// Starts an orderer.
    pub(crate) fn spawn(&mut self, number: usize) {
        let process = self.orderers[number].spawn();
        self.switch.register_process(number, process);
    }

    /// Waits until one of these orderers is the leader and all that are running know it. Returns
    /// the leader's number.
    ///
    /// A restarted orderer learns of the leader only when the leader reconnects. Until then it
    /// rejects requests, although the channel has a leader.
    pub(crate) async fn leader(&self, among: &[usize]) -> usize {
        self.leader_in(CHANNEL, among).await
    }

    /// [`Self::leader`] for another channel.
    pub(crate) async fn leader_in(&self, channel: &str, among: &[usize]) -> usize {
        let description = format!("orderers {among:?} agree on the leader of {channel}");
        until(&description, async || {
            let mut leader = None;
            let mut known = Vec::new();
            for &number in among {
                let orderer = &self.orderers[number];
                if !orderer.is_running() {
                    continue;
                }
                // Only Quorate reports the leader in `/readyz`.
                if orderer.program.is_none() {
                    known.push(orderer.known_leader(channel).await?);
                }
                if orderer.is_leader_in(channel).await {
                    leader = Some(number);
                }
            }
            known.dedup();
            leader.filter(|_| known.len() <= 1)
        })
        .await
    }

    /// Waits until all the given orderers reach the greatest height that any of them has now.
    /// Returns that height.
    pub(crate) async fn wait_for_sync(&self, among: &[usize]) -> u64 {
        self.wait_for_sync_in(CHANNEL, among).await
    }

    /// [`Self::wait_for_sync`] for another channel.
    pub(crate) async fn wait_for_sync_in(&self, channel: &str, among: &[usize]) -> u64 {
        let mut heights = Vec::new();
        for number in among {
            heights.push(self.orderers[*number].height_in(channel).await);
        }
        let highest = *heights.iter().max().unwrap();
        for (number, _) in among
            .iter()
            .zip(heights)
            .filter(|(_, height)| *height < highest)
        {
            let orderer = &self.orderers[*number];
            until(
                &format!("orderer{number} has {highest} blocks of {channel}"),
                async || (orderer.height_in(channel).await >= highest).then_some(()),
            )
            .await;
        }
        highest
    }
}

fn configtx(members: &[Orderer], rules: &ChannelSettings) -> String {
    let consenters: String = members
        .iter()
        .map(|orderer| {
            format!(
                "        - Host: 127.0.0.1\n          Port: {}\n          ClientTLSCert: {tls}\n          ServerTLSCert: {tls}\n",
                orderer.cluster,
                tls = orderer.tls("server.crt").display()
            )
        })
        .collect();
    let endpoints: String = members
        .iter()
        .map(|orderer| format!("          - 127.0.0.1:{}\n", orderer.cluster))
        .collect();
    let ChannelSettings {
        tick,
        election_tick,
        snapshot_bytes,
    } = rules;
    let signature =
        |msp: &str, role: &str| format!("{{Type: Signature, Rule: \"OR('{msp}.{role}')\"}}");
    let organisation = |msp: &str| {
        format!(
            "{{Readers: {}, Writers: {}, Admins: {}, Endorsement: {}}}",
            signature(msp, "member"),
            signature(msp, "member"),
            signature(msp, "admin"),
            signature(msp, "member"),
        )
    };
    let implicit = "Readers: {Type: ImplicitMeta, Rule: ANY Readers}, Writers: {Type: ImplicitMeta, Rule: ANY Writers}, Admins: {Type: ImplicitMeta, Rule: MAJORITY Admins}";
    format!(
        "Profiles:
  Books:
    Policies: {{{implicit}}}
    Capabilities: {{V2_0: true}}
    Orderer:
      OrdererType: etcdraft
      BatchTimeout: 50ms
      BatchSize: {{MaxMessageCount: 10, AbsoluteMaxBytes: 1 MB, PreferredMaxBytes: 64 KB}}
      EtcdRaft:
        Consenters:
{consenters}        Options: {{TickInterval: {tick}ms, ElectionTick: {election_tick}, HeartbeatTick: 1, MaxInflightBlocks: 5, SnapshotIntervalSize: {snapshot_bytes}}}
      Policies: {{{implicit}, BlockValidation: {{Type: ImplicitMeta, Rule: ANY Writers}}}}
      Capabilities: {{V2_0: true}}
      Organizations:
      - Name: OrdererOrg
        ID: {MSP}
        MSPDir: crypto/ordererOrganizations/orderer.test/msp
        Policies: {orderers}
        OrdererEndpoints:
{endpoints}    Application:
      Capabilities: {{V2_0: true}}
      Policies: {{{implicit}, Endorsement: {{Type: ImplicitMeta, Rule: MAJORITY Endorsement}}, LifecycleEndorsement: {{Type: ImplicitMeta, Rule: MAJORITY Endorsement}}}}
      Organizations:
      - Name: Org1
        ID: Org1MSP
        MSPDir: crypto/peerOrganizations/org1.test/msp
        Policies: {peers}
",
        orderers = organisation(MSP),
        peers = organisation("Org1MSP"),
    )
}

/// An orderer's directory and, while it is running, its process.
pub(crate) struct Orderer {
    pub(crate) number: usize,
    /// The proxy port that other orderers connect to.
    pub(crate) cluster: u16,
    general: u16,
    operations: u16,
    pub(crate) admin: u16,
    crypto: PathBuf,
    directory: PathBuf,
    child: Option<Child>,
    client: OrdererClient,
    /// A binary to run instead of `quorate`.
    program: Option<PathBuf>,
    /// The file size limit of the process, in KiB.
    file_limit: Option<u64>,
    /// Environment variables that override keys of `orderer.yaml`.
    variables: BTreeMap<String, String>,
    /// The clock offset, in libfaketime syntax.
    clock: Option<&'static str>,
}

impl Orderer {
    async fn new(number: usize, root: &Path, switch: &mut Switch) -> Self {
        let (general, operations, admin) = (free_port(), free_port(), free_port());
        let crypto = root.join("crypto/ordererOrganizations/orderer.test");
        let directory = root.join(format!("orderer{number}"));
        fs::create_dir(&directory).unwrap();
        let roots = fs::read(crypto.join("users/Admin@orderer.test/tls/ca.crt")).unwrap();
        Self {
            number,
            cluster: switch.port(number, general).await,
            general,
            operations,
            admin,
            crypto,
            directory,
            child: None,
            client: OrdererClient::new(general, &roots),
            program: None,
            file_limit: None,
            variables: BTreeMap::new(),
            clock: None,
        }
    }

    fn crypto_dir(&self) -> PathBuf {
        let number = self.number;
        self.crypto
            .join(format!("orderers/orderer{number}.orderer.test"))
    }

    /// Returns the path of a file in the orderer's TLS directory.
    pub(crate) fn tls(&self, file: &str) -> PathBuf {
        self.crypto_dir().join("tls").join(file)
    }

    fn configuration(&self) -> String {
        let (certificate, key) = (self.tls("server.crt"), self.tls("server.key"));
        let roots = self.tls("ca.crt");
        let (certificate, key, roots) = (certificate.display(), key.display(), roots.display());
        let msp = self.crypto_dir().join("msp");
        let (msp, root) = (msp.display(), self.directory.display());
        let Self {
            general,
            admin,
            operations,
            ..
        } = self;
        // Only Quorate understands this section.
        let ours = match self.program {
            None => "Quorate:\n  Ack: committed\n",
            Some(_) => "",
        };
        format!(
            r"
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
    DialTimeout: 3s
    RPCTimeout: 2s
    ReplicationRetryTimeout: 500ms
    ReplicationBackgroundRefreshInterval: 1s
  BootstrapMethod: none
  LocalMSPDir: {msp}
  LocalMSPID: {MSP}
FileLedger:
  Location: {root}/data/ledger
Consensus:
  WALDir: {root}/data/wal
  SnapDir: {root}/data/snap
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
{ours}"
        )
    }

    fn spawn(&mut self) -> u32 {
        fs::write(self.directory.join("orderer.yaml"), self.configuration()).unwrap();
        let file = create_log(&self.log_file()).unwrap();
        let program = crate::binary();
        let mut command = match (&self.program, self.file_limit) {
            (Some(other), _) => Command::new(other),
            (None, None) => {
                let mut command = Command::new(program);
                command.arg("orderer");
                command
            }
            // A write beyond the limit fails, as on a full disk, instead of ending the process.
            (None, Some(limit)) => {
                let mut command = Command::new("bash");
                command.arg("-c").arg(format!(
                    "trap '' XFSZ; ulimit -f {limit}; exec '{program}' orderer"
                ));
                command
            }
        };
        if let Some(offset) = self.clock {
            clock::shift(&mut command, offset);
        }
        let child = command
            .env("FABRIC_CFG_PATH", &self.directory)
            .envs(&self.variables)
            .stdin(Stdio::null())
            .stdout(file.try_clone().unwrap())
            .stderr(file)
            .spawn()
            .unwrap();
        let process = child.id();
        self.child = Some(child);
        process
    }

    /// Sets the binary for later starts: a Fabric-compatible orderer, or `None` for Quorate.
    pub(crate) fn run_as(&mut self, program: Option<&Path>) {
        self.program = program.map(Path::to_owned);
    }

    /// Waits until `/readyz` reports that the orderer is ready.
    pub(crate) async fn wait_until_ready(&self) {
        until("the orderer is ready", async || {
            let response = self.operations("/readyz").await.ok()?;
            response.starts_with("HTTP/1.1 200").then_some(())
        })
        .await;
    }

    /// Waits until the orderer accepts connections.
    pub(crate) async fn wait_until_listening(&mut self) {
        until("the orderer serves", async || {
            let outcome = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(
                outcome.is_none(),
                "orderer{} ended: {}",
                self.number,
                self.log()
            );
            self.log().contains(READY).then_some(())
        })
        .await;
    }

    fn log_file(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// Returns the orderer's log since its last start.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// Returns the logs of all runs of this orderer, in no particular order.
    pub(crate) fn all_logs(&self) -> String {
        let files = fs::read_dir(&self.directory).unwrap().map(Result::unwrap);
        files
            .filter(|file| file.file_name().to_string_lossy().starts_with("log"))
            .map(|file| fs::read_to_string(file.path()).unwrap())
            .collect()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.as_ref().unwrap().id()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Kills the orderer with SIGKILL.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().unwrap();
        assert_eq!(
            child.try_wait().unwrap(),
            None,
            "orderer{} had ended: {}",
            self.number,
            self.log()
        );
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Stops the orderer gracefully with SIGTERM.
    pub(crate) async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let mut child = self.child.take().unwrap();
        until("the orderer exits", async || child.try_wait().unwrap()).await;
    }

    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Deletes a data directory: `ledger`, `wal`, `snap`, or all of them if `part` is empty.
    pub(crate) fn delete_data(&self, part: &str) {
        assert!(!self.is_running(), "the orderer must be stopped");
        fs::remove_dir_all(self.directory.join("data").join(part)).unwrap();
    }

    /// Returns a Broadcast and Deliver client for this orderer.
    pub(crate) fn client(&self) -> OrdererClient {
        self.client.clone()
    }

    /// Returns a client for the channel participation API.
    pub(crate) fn participation(&self) -> AdminClient {
        let user = self.crypto.join("users/Admin@orderer.test/tls");
        let read = |file: &str| fs::read(user.join(file)).unwrap();
        let tls = ClientTls {
            credentials: Some(
                Credentials::from_pem(&read("client.crt"), &read("client.key")).unwrap(),
            ),
            roots: Roots::from_pem([read("ca.crt").as_slice()]).unwrap(),
            clock: Arc::new(|| UnixTime(super::now_micros() / 1_000_000)),
            grace: Duration::ZERO,
            alpn: Vec::new(),
        };
        let address = format!("127.0.0.1:{}", self.admin);
        AdminClient::new(address, Some(tls), Duration::from_secs(30)).unwrap()
    }

    /// Joins the channel with this block.
    pub(crate) async fn join(&self, block: &[u8]) {
        self.participation().join(block).await.unwrap();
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
    async fn height_in(&self, channel: &str) -> u64 {
        let described = self.participation().info(channel).await;
        described.map_or(0, |described| described.height)
    }

    /// Waits until the orderer has the given consensus relation and status in the default channel.
    pub(crate) async fn wait_for_status(&self, relation: &str, status: &str) {
        self.wait_for_status_in(CHANNEL, relation, status).await;
    }

    /// [`Self::wait_for_status`] for another channel.
    pub(crate) async fn wait_for_status_in(&self, channel: &str, relation: &str, status: &str) {
        let number = self.number;
        let description = format!("orderer{number} is {relation}, {status} in {channel}");
        until(&description, async || {
            let now = self.participation().info(channel).await.ok()?;
            (now.consensus_relation == relation && now.status == status).then_some(())
        })
        .await;
    }

    /// Returns whether the orderer's metrics report it as the leader of `channel`.
    pub(crate) async fn is_leader_in(&self, channel: &str) -> bool {
        let metric = format!("consensus_etcdraft_is_leader{{channel=\"{channel}\"}}");
        self.metric(&metric).await == Some(1)
    }

    /// The Raft id of the channel's leader according to this orderer, or `None` if it knows no
    /// leader.
    pub(crate) async fn known_leader(&self, channel: &str) -> Option<u64> {
        let response = timeout(Duration::from_secs(5), self.operations("/readyz")).await;
        let response = response.ok()?.ok()?;
        let (_, body) = response.split_once("\r\n\r\n")?;
        let report: serde_json::Value = serde_json::from_str(body).ok()?;
        let leader = report["channels"][channel]["leader"].as_u64()?;
        (leader != 0).then_some(leader)
    }

    /// Returns the number of leader changes that the orderer has seen in `channel`.
    pub(crate) async fn leader_changes(&self, channel: &str) -> Option<u64> {
        let metric = format!("consensus_etcdraft_leader_changes{{channel=\"{channel}\"}}");
        self.metric(&metric).await
    }

    /// Returns the value of a metric, given its name and labels, or `None` if it is unavailable.
    pub(crate) async fn metric(&self, metric: &str) -> Option<u64> {
        if !self.is_running() {
            return None;
        }
        let asked = timeout(Duration::from_secs(5), self.metrics()).await;
        let text = asked.ok()?.ok()?;
        let client = text
            .lines()
            .find_map(|client| client.strip_prefix(metric))?;
        client.trim().parse().ok()
    }

    async fn metrics(&self) -> std::io::Result<String> {
        self.operations("/metrics").await
    }

    /// Fetches a page of the operations endpoint and returns the raw HTTP response.
    pub(crate) async fn operations(&self, page: &str) -> std::io::Result<String> {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.operations)).await?;
        let request =
            format!("GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await?;
        let mut text = String::new();
        socket.read_to_string(&mut text).await?;
        Ok(text)
    }

    /// Sets the environment variable `ORDERER_<key>` for later starts.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        self.variables
            .insert(format!("ORDERER_{key}"), value.to_owned());
    }

    /// Waits until the participation metrics report the given consensus relation and status.
    pub(crate) async fn wait_for_status_metrics(&self, relation: u64, status: u64) {
        let metric = |name: &str| format!("participation_{name}{{channel=\"{CHANNEL}\"}}");
        let (relation_metric, status_metric) = (metric("consensus_relation"), metric("status"));
        let description = format!("orderer{} shows {relation} and {status}", self.number);
        until(&description, async || {
            let shown = (
                self.metric(&relation_metric).await?,
                self.metric(&status_metric).await?,
            );
            (shown == (relation, status)).then_some(())
        })
        .await;
    }

    /// Sets `FABRIC_LOGGING_SPEC` for later starts.
    pub(crate) fn log_level(&mut self, specification: &str) {
        let key = "FABRIC_LOGGING_SPEC".to_owned();
        self.variables.insert(key, specification.to_owned());
    }

    /// Removes the environment variable `ORDERER_<key>` for later starts.
    pub(crate) fn unset(&mut self, key: &str) {
        self.variables.remove(&format!("ORDERER_{key}"));
    }

    /// Configures a separate cluster listener with the certificate in the directory `tls`, for
    /// later starts. Returns the new client port, which the orderer's test client uses from now on.
    pub(crate) fn use_cluster_listener(&mut self, tls: &Path) -> u16 {
        let clients = quorate_testkit::ports::free_port();
        let file = |name: &str| tls.join(name).display().to_string();
        for (key, value) in [
            ("LISTENPORT", clients.to_string()),
            ("CLUSTER_LISTENADDRESS", "127.0.0.1".to_owned()),
            ("CLUSTER_LISTENPORT", self.general.to_string()),
            ("CLUSTER_SERVERCERTIFICATE", file("server.crt")),
            ("CLUSTER_SERVERPRIVATEKEY", file("server.key")),
        ] {
            self.set(&format!("GENERAL_{key}"), &value);
        }
        let roots = fs::read(self.tls("ca.crt")).unwrap();
        self.client = OrdererClient::new(clients, &roots);
        clients
    }

    /// Sets the clock offset for later starts.
    pub(crate) fn set_clock(&mut self, ahead: Option<&'static str>) {
        self.clock = ahead;
    }

    /// Sets the file size limit in KiB for later starts.
    pub(crate) fn limit_files(&mut self, kibibytes: Option<u64>) {
        self.file_limit = kibibytes;
    }

    /// Waits for the orderer to exit and returns its log.
    pub(crate) async fn wait_for_exit(&mut self) -> String {
        until("the orderer exits", async || {
            self.child.as_mut().unwrap().try_wait().unwrap().map(drop)
        })
        .await;
        self.child = None;
        self.log()
    }

    /// Returns whether the orderer has exited.
    pub(crate) fn has_exited(&mut self) -> bool {
        let outcome = match &mut self.child {
            Some(child) => child.try_wait().unwrap().is_some(),
            None => true,
        };
        if outcome {
            self.child = None;
        }
        outcome
    }

    /// Returns the path of a data directory: `ledger`, `wal` or `snap`.
    pub(crate) fn data(&self, part: &str) -> PathBuf {
        self.directory.join("data").join(part)
    }

    /// Returns the directory that contains `orderer.yaml`.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the command-line options for connecting to the admin endpoint.
    pub(crate) fn admin_options(&self) -> Vec<String> {
        let user = self.crypto.join("users/Admin@orderer.test/tls");
        let file = |name: &str| user.join(name).display().to_string();
        [
            "-o".to_owned(),
            format!("127.0.0.1:{}", self.admin),
            "--ca-file".to_owned(),
            file("ca.crt"),
            "--client-cert".to_owned(),
            file("client.crt"),
            "--client-key".to_owned(),
            file("client.key"),
        ]
        .to_vec()
    }
}

impl Drop for Orderer {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // SIGKILL also terminates a paused process.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
