//! Orderers and the channel that they order.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use prost::Message as _;
use quorate_fabric::crypto_material;
use quorate_fabric::envelope::ChannelId;
use quorate_fabric::genesis::{BesideConfigtx, Profile};
use quorate_fabric::msp::LocalMsp;
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_orderer::admin_client::{AdminClient, Described};
use quorate_testkit::clock;
use quorate_testkit::ports::free_port;
use quorate_testkit::test_dir::{TestDir, create_log};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::client::Line;
use super::switch::Switch;
use super::until;

/// The channel of all tests.
pub(crate) const CHANNEL: &str = "books";
/// The orderers' MSP.
const MSP: &str = "OrdererOrgMSP";
/// The text that says that every listener accepts.
const READY: &str = "Beginning to serve requests";

/// How the channel is configured.
pub(crate) struct Rules {
    /// `TickInterval`, in milliseconds.
    pub(crate) tick: u64,
    pub(crate) election_tick: u64,
    /// Small, so that the log is compacted under everybody's feet.
    pub(crate) snapshot_bytes: u64,
}

impl Rules {
    /// An election timeout that a loaded machine does not reach. A leader that is killed or stopped is still replaced at once,
    /// but an election after a pause, a partition or a restart of all orderers takes 5 to 10 seconds.
    pub(crate) fn stable_leader() -> Self {
        Self {
            election_tick: 50,
            ..Self::default()
        }
    }

    /// A new leader must serve within this time.
    pub(crate) fn takeover(&self) -> Duration {
        Duration::from_millis(2 * self.tick * self.election_tick)
    }
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            tick: 100,
            election_tick: 10,
            snapshot_bytes: 20_000,
        }
    }
}

/// A cluster: its material, its orderers and what is between them.
pub(crate) struct Network {
    pub(crate) switch: Switch,
    pub(crate) orderers: Vec<Orderer>,
    pub(crate) genesis: Bytes,
    pub(crate) admin: Arc<LocalMsp>,
    directory: TestDir,
}

impl Network {
    /// `total` orderers, of which the first `members` are consenters of the channel. All of these run and have joined.
    pub(crate) async fn start(total: usize, members: usize, rules: &Rules) -> Self {
        Self::start_with(total, members, rules, |_| ()).await
    }

    /// The same, after something was done to the folder with all keys and certificates.
    pub(crate) async fn start_with(
        total: usize,
        members: usize,
        rules: &Rules,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let mut network = Self::draw_up(total, members, rules, prepare).await;
        for number in 0..members {
            network.spawn(number);
        }
        for number in 0..members {
            network.orderers[number].ready().await;
            network.orderers[number].join(&network.genesis).await;
        }
        network
    }

    /// The same, but nobody runs.
    pub(crate) async fn draw_up(
        total: usize,
        members: usize,
        rules: &Rules,
        prepare: impl FnOnce(&Path),
    ) -> Self {
        let directory = TestDir::new().unwrap();
        let here = directory.path();
        // Twice as many, for each one's next certificate.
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
            .write(&here.join("crypto"))
            .unwrap();
        prepare(&here.join("crypto"));
        let mut switch = Switch::new();
        let mut orderers = Vec::new();
        for number in 0..total {
            orderers.push(Orderer::new(number, here, &mut switch).await);
        }
        let profile = configtx(&orderers[..members], rules);
        fs::write(here.join("configtx.yaml"), &profile).unwrap();
        let block = Profile::read(&profile, "Books")
            .unwrap()
            .genesis_block(
                &ChannelId::new(CHANNEL).unwrap(),
                &BesideConfigtx(here.to_owned()),
                super::now_micros() / 1_000_000,
                &[5; 24],
            )
            .unwrap();
        let admin =
            here.join("crypto/ordererOrganizations/orderer.test/users/Admin@orderer.test/msp");
        Self {
            switch,
            orderers,
            genesis: block.encode_to_vec().into(),
            admin: Arc::new(LocalMsp::load(&admin, MSP).unwrap()),
            directory,
        }
    }

    /// Where everything is.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// The TLS folder with another certificate for an orderer, of the same authority.
    pub(crate) fn next_tls(&self, number: usize) -> PathBuf {
        let spare = number + self.orderers.len();
        let orderers = "crypto/ordererOrganizations/orderer.test/orderers";
        self.path()
            .join(format!("{orderers}/orderer{spare}.orderer.test/tls"))
    }

    /// Starts an orderer and waits until it accepts.
    pub(crate) async fn run(&mut self, number: usize) {
        self.spawn(number);
        self.orderers[number].ready().await;
    }

    /// Stops all running orderers concurrently.
    pub(crate) async fn stop_all(&mut self) {
        let running = self.orderers.iter_mut().filter(|orderer| orderer.runs());
        futures::future::join_all(running.map(Orderer::stop)).await;
    }

    /// Starts an orderer.
    pub(crate) fn spawn(&mut self, number: usize) {
        let process = self.orderers[number].spawn();
        self.switch.runs(number, process);
    }

    /// Waits until one of these orderers is the leader and all that are running know it. Returns the leader's number.
    ///
    /// A restarted orderer learns of the leader only when the leader reconnects. Until then it rejects requests, although
    /// the channel has a leader.
    pub(crate) async fn leader(&self, among: &[usize]) -> usize {
        self.leader_in(CHANNEL, among).await
    }

    /// [`Self::leader`] for another channel.
    pub(crate) async fn leader_in(&self, channel: &str, among: &[usize]) -> usize {
        let what = format!("orderers {among:?} agree on the leader of {channel}");
        until(&what, async || {
            let mut leader = None;
            let mut known = Vec::new();
            for &number in among {
                let orderer = &self.orderers[number];
                if !orderer.runs() {
                    continue;
                }
                // Only Quorate reports the leader in `/readyz`.
                if orderer.program.is_none() {
                    known.push(orderer.known_leader(channel).await?);
                }
                if orderer.leads_in(channel).await {
                    leader = Some(number);
                }
            }
            known.dedup();
            leader.filter(|_| known.len() <= 1)
        })
        .await
    }

    /// Waits until all of these have as many blocks as the one with the most has now; that number.
    pub(crate) async fn level(&self, among: &[usize]) -> u64 {
        self.level_in(CHANNEL, among).await
    }

    /// [`Self::level`] for another channel.
    pub(crate) async fn level_in(&self, channel: &str, among: &[usize]) -> u64 {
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

fn configtx(members: &[Orderer], rules: &Rules) -> String {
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
    let Rules {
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

/// One orderer: its directory, and its process when it runs.
pub(crate) struct Orderer {
    pub(crate) number: usize,
    /// Where other orderers call: a port of the switch.
    pub(crate) cluster: u16,
    general: u16,
    operations: u16,
    pub(crate) admin: u16,
    crypto: PathBuf,
    directory: PathBuf,
    child: Option<Child>,
    line: Line,
    /// Another program than ours.
    program: Option<PathBuf>,
    /// How many KiB each file of its may have.
    file_limit: Option<u64>,
    /// Keys of `orderer.yaml` as the environment has them.
    variables: BTreeMap<String, String>,
    /// By how much its clock is ahead, as libfaketime writes it.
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
            line: Line::new(general, &roots),
            program: None,
            file_limit: None,
            variables: BTreeMap::new(),
            clock: None,
        }
    }

    fn own(&self) -> PathBuf {
        let number = self.number;
        self.crypto
            .join(format!("orderers/orderer{number}.orderer.test"))
    }

    /// A file of its TLS folder.
    pub(crate) fn tls(&self, file: &str) -> PathBuf {
        self.own().join("tls").join(file)
    }

    fn configuration(&self) -> String {
        let (certificate, key) = (self.tls("server.crt"), self.tls("server.key"));
        let roots = self.tls("ca.crt");
        let (certificate, key, roots) = (certificate.display(), key.display(), roots.display());
        let msp = self.own().join("msp");
        let (msp, here) = (msp.display(), self.directory.display());
        let Self {
            general,
            admin,
            operations,
            ..
        } = self;
        // Nobody else knows this section.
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
  Location: {here}/data/ledger
Consensus:
  WALDir: {here}/data/wal
  SnapDir: {here}/data/snap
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
        let program = env!("CARGO_BIN_EXE_quorate");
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

    /// From its next process on it is another program, which is started as Fabric's orderer is; or ours again.
    pub(crate) fn run_as(&mut self, program: Option<&Path>) {
        self.program = program.map(Path::to_owned);
    }

    /// Waits until `/readyz` says that clients may come.
    pub(crate) async fn takes_clients(&self) {
        until("it is ready", async || {
            let answer = self.operations("/readyz").await.ok()?;
            answer.starts_with("HTTP/1.1 200").then_some(())
        })
        .await;
    }

    /// Waits until it accepts.
    pub(crate) async fn ready(&mut self) {
        until("the orderer serves", async || {
            let ended = self.child.as_mut().unwrap().try_wait().unwrap();
            assert!(
                ended.is_none(),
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

    /// What it has written since its start.
    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_file()).unwrap_or_default()
    }

    /// The logs of all its processes, in no particular order.
    pub(crate) fn all_logs(&self) -> String {
        let files = fs::read_dir(&self.directory).unwrap().map(Result::unwrap);
        files
            .filter(|file| file.file_name().to_string_lossy().starts_with("log"))
            .map(|file| fs::read_to_string(file.path()).unwrap())
            .collect()
    }

    pub(crate) fn runs(&self) -> bool {
        self.child.is_some()
    }

    fn signal(&self, signal: Signal) {
        let id = i32::try_from(self.child.as_ref().unwrap().id()).unwrap();
        kill_process(Pid::from_raw(id).unwrap(), signal).unwrap();
    }

    /// Kills it, as a power cut would.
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

    /// Ends it in an orderly way.
    pub(crate) async fn stop(&mut self) {
        self.signal(Signal::TERM);
        let mut child = self.child.take().unwrap();
        until("the orderer ends", async || child.try_wait().unwrap()).await;
    }

    pub(crate) fn pause(&self) {
        self.signal(Signal::STOP);
    }

    pub(crate) fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Deletes a part of what it has kept: `ledger`, `wal`, `snap`, or everything.
    pub(crate) fn lose(&self, part: &str) {
        assert!(!self.runs(), "it does not run");
        fs::remove_dir_all(self.directory.join("data").join(part)).unwrap();
    }

    /// How clients talk to it.
    pub(crate) fn line(&self) -> Line {
        self.line.clone()
    }

    /// Its participation API.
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

    /// What it says of the channel.
    pub(crate) async fn describe(&self) -> Option<Described> {
        self.participation().info(CHANNEL).await.ok()
    }

    /// How many blocks it has.
    pub(crate) async fn height(&self) -> u64 {
        self.height_in(CHANNEL).await
    }

    /// [`Self::height`] for another channel.
    async fn height_in(&self, channel: &str) -> u64 {
        let described = self.participation().info(channel).await;
        described.map_or(0, |described| described.height)
    }

    /// Waits until it is this to the channel, with this status.
    pub(crate) async fn becomes(&self, relation: &str, status: &str) {
        self.becomes_in(CHANNEL, relation, status).await;
    }

    /// The same of another channel.
    pub(crate) async fn becomes_in(&self, channel: &str, relation: &str, status: &str) {
        let number = self.number;
        let what = format!("orderer{number} is {relation}, {status} in {channel}");
        until(&what, async || {
            let now = self.participation().info(channel).await.ok()?;
            (now.consensus_relation == relation && now.status == status).then_some(())
        })
        .await;
    }

    /// Whether its metrics say that it is the leader of a channel.
    pub(crate) async fn leads_in(&self, channel: &str) -> bool {
        let metric = format!("consensus_etcdraft_is_leader{{channel=\"{channel}\"}}");
        self.metric(&metric).await == Some(1)
    }

    /// The Raft id of the channel's leader according to this orderer, or `None` if it knows no leader.
    pub(crate) async fn known_leader(&self, channel: &str) -> Option<u64> {
        let response = timeout(Duration::from_secs(5), self.operations("/readyz")).await;
        let response = response.ok()?.ok()?;
        let (_, body) = response.split_once("\r\n\r\n")?;
        let report: serde_json::Value = serde_json::from_str(body).ok()?;
        let leader = report["channels"][channel]["leader"].as_u64()?;
        (leader != 0).then_some(leader)
    }

    /// How often the leader of a channel has changed, as it has seen it.
    pub(crate) async fn leader_changes(&self, channel: &str) -> Option<u64> {
        let metric = format!("consensus_etcdraft_leader_changes{{channel=\"{channel}\"}}");
        self.metric(&metric).await
    }

    /// A metric, named with its labels; `None` while it is not shown.
    pub(crate) async fn metric(&self, metric: &str) -> Option<u64> {
        if !self.runs() {
            return None;
        }
        let asked = timeout(Duration::from_secs(5), self.metrics()).await;
        let text = asked.ok()?.ok()?;
        let line = text.lines().find_map(|line| line.strip_prefix(metric))?;
        line.trim().parse().ok()
    }

    async fn metrics(&self) -> std::io::Result<String> {
        self.operations("/metrics").await
    }

    /// Head and body of a page of its operations endpoint.
    pub(crate) async fn operations(&self, page: &str) -> std::io::Result<String> {
        let mut socket = TcpStream::connect((Ipv4Addr::LOCALHOST, self.operations)).await?;
        let request =
            format!("GET {page} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        socket.write_all(request.as_bytes()).await?;
        let mut text = String::new();
        socket.read_to_string(&mut text).await?;
        Ok(text)
    }

    /// Its next process has this setting: `GENERAL_TLS_…`, as Fabric's variables have it after `ORDERER_`.
    pub(crate) fn set(&mut self, key: &str, value: &str) {
        self.variables
            .insert(format!("ORDERER_{key}"), value.to_owned());
    }

    /// Waits until its metrics have these values for its relation to the channel and for its status there.
    pub(crate) async fn shows(&self, relation: u64, status: u64) {
        let metric = |name: &str| format!("participation_{name}{{channel=\"{CHANNEL}\"}}");
        let (relation_metric, status_metric) = (metric("consensus_relation"), metric("status"));
        let what = format!("orderer{} shows {relation} and {status}", self.number);
        until(&what, async || {
            let shown = (
                self.metric(&relation_metric).await?,
                self.metric(&status_metric).await?,
            );
            (shown == (relation, status)).then_some(())
        })
        .await;
    }

    /// Its next process logs what this specification says, as `FABRIC_LOGGING_SPEC` has it.
    pub(crate) fn log_level(&mut self, specification: &str) {
        let key = "FABRIC_LOGGING_SPEC".to_owned();
        self.variables.insert(key, specification.to_owned());
    }

    /// Its next process has that setting no more.
    pub(crate) fn unset(&mut self, key: &str) {
        self.variables.remove(&format!("ORDERER_{key}"));
    }

    /// Its next process has a listener of its own for other orderers, which shows the certificate of this TLS folder. The
    /// port where clients find it, to which its line leads from now on.
    pub(crate) fn serve_apart(&mut self, tls: &Path) -> u16 {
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
        self.line = Line::new(clients, &roots);
        clients
    }

    /// The clock of its next process is ahead by that much.
    pub(crate) fn set_clock(&mut self, ahead: Option<&'static str>) {
        self.clock = ahead;
    }

    /// No file of its next process can be longer than so many KiB.
    pub(crate) fn limit_files(&mut self, kibibytes: Option<u64>) {
        self.file_limit = kibibytes;
    }

    /// Waits until it has ended by itself; what it has written.
    pub(crate) async fn ends(&mut self) -> String {
        until("the orderer ends", async || {
            self.child.as_mut().unwrap().try_wait().unwrap().map(drop)
        })
        .await;
        self.child = None;
        self.log()
    }

    /// Whether it has ended by itself.
    pub(crate) fn has_ended(&mut self) -> bool {
        let ended = match &mut self.child {
            Some(child) => child.try_wait().unwrap().is_some(),
            None => true,
        };
        if ended {
            self.child = None;
        }
        ended
    }

    /// Where it keeps something: `ledger`, `wal`, `snap`.
    pub(crate) fn data(&self, part: &str) -> PathBuf {
        self.directory.join("data").join(part)
    }

    /// The directory of its `orderer.yaml`.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// The options by which a command reaches its admin endpoint.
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
            // It may be stopped; SIGKILL ends it all the same.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
