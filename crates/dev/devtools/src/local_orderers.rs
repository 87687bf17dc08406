//! Runs a cluster of orderers as local child processes, for demos and benchmarks. Generates their
//! keys, genesis block and configurations, and creates clients for them.
//!
//! Start reading at [`LocalOrderers`].

pub(crate) mod failover;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use prost::Message as _;
use quorate_fabric::envelope::{ChannelId, RawEnvelope, sign};
use quorate_fabric::msp::{LocalMsp, Signer, SigningIdentity};
use quorate_fabric::proto::common::{ChannelHeader, HeaderType};
use quorate_identity::UnixTime;
use quorate_identity::mutual_tls::{ClientTls, Credentials, Roots};
use quorate_orderer_admin::admin_client::AdminClient;
use quorate_orderer_admin::crypto_material;
use quorate_orderer_admin::deliver_client::{DeliverClient, DeliverContext};
use quorate_orderer_admin::genesis::{DiskFiles, Profile};
use quorate_orderer_admin::grpc::{AtomicBroadcastClient, Link};
use quorate_runtime::{Clock, Entropy, Tasks};
use quorate_testkit::ports::free_port;
use rustix::process::Signal;
use time::OffsetDateTime;
use tokio::time::sleep;

use crate::http;
use crate::network_dir::NetworkDir;
use crate::process::{self, Process};

/// The name of the channel that demos and benchmarks use.
pub(crate) const CHANNEL: &str = "quorate";
/// Timeout for client requests, and for an orderer to start, stop or find a leader.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Poll interval while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Poll interval while an orderer starts. It is short because benchmarks report the startup time.
const START_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum size of a gRPC message to or from an orderer, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;

/// Describes the local orderer cluster to create.
pub(crate) struct ClusterSpec {
    /// The cluster's directory, or `None` for a temporary directory.
    pub(crate) directory: Option<PathBuf>,
    /// Whether to keep the temporary directory afterwards.
    pub(crate) keep: bool,
    /// Number of consenters in each channel.
    pub(crate) count: usize,
    /// Number of additional orderers that belong to the same organisation but to no channel.
    pub(crate) spares: usize,
    /// Maximum number of messages per block.
    pub(crate) max_message_count: u32,
    /// How long the block cutter waits for more messages before cutting a partial block.
    pub(crate) batch_timeout: Duration,
    /// Whether the orderers return SUCCESS only after a majority has stored the message.
    pub(crate) committed: bool,
}

/// A cluster of local orderer processes. Dropping it kills the processes.
pub(crate) struct LocalOrderers {
    /// All orderers: the consenters first, then the spares.
    pub(crate) orderers: Vec<LocalOrderer>,
    consenters: usize,
    directory: NetworkDir,
    user: Arc<LocalMsp>,
    tls: ClientTls,
    /// The text of `configtx.yaml`.
    configtx: String,
    /// The genesis block of [`CHANNEL`].
    genesis: Vec<u8>,
    /// Owns the tasks of the client connections.
    tasks: Tasks,
}

/// One orderer of a local cluster, with its process if it is running.
pub(crate) struct LocalOrderer {
    pub(crate) label: String,
    pub(crate) port: u16,
    admin: u16,
    operations: u16,
    directory: PathBuf,
    pub(crate) process: Process,
}

impl LocalOrderers {
    /// Writes the cluster's keys, configurations and genesis block without starting any orderer.
    pub(crate) fn prepare(spec: &ClusterSpec) -> Result<Self> {
        let cluster_dir = NetworkDir::create(spec.directory.as_deref(), spec.keep)?;
        let root = cluster_dir.path();
        let count = spec.count + spec.spares;
        let orderers: Vec<_> = (0..count)
            .map(|index| LocalOrderer {
                label: format!("orderer{index}"),
                port: free_port(),
                admin: free_port(),
                operations: free_port(),
                directory: root.join(format!("orderer{index}")),
                process: Process::new(root.join(format!("orderer{index}/orderer.log"))),
            })
            .collect();
        crypto_material::generate(&crypto_config(count, 1), OffsetDateTime::now_utc())?
            .write(&root.join("crypto"))?;
        let configtx = configtx(spec, &orderers[..spec.count]);
        fs::write(root.join("configtx.yaml"), &configtx)?;
        for orderer in &orderers {
            fs::create_dir_all(&orderer.directory)?;
            let text = orderer.configuration(root, spec.committed);
            fs::write(orderer.directory.join("orderer.yaml"), text)?;
        }
        let user = LocalMsp::load(&root.join("crypto").join(user_msp(1)), "Org1MSP")?;
        let ca = fs::read(root.join(
            "crypto/ordererOrganizations/orderer.local/msp/tlscacerts/tlsca.orderer.local-cert.pem",
        ))?;
        let orderer_dir = root
            .join("crypto/ordererOrganizations/orderer.local/orderers/orderer0.orderer.local/tls");
        let credentials = Credentials::from_pem(
            &fs::read(orderer_dir.join("server.crt"))?,
            &fs::read(orderer_dir.join("server.key"))?,
        )?;
        let clock = Clock::system();
        let tls = ClientTls {
            credentials: Some(credentials),
            roots: Roots::from_pem([ca.as_slice()])?,
            clock: Arc::new(move || UnixTime(clock.now_seconds())),
            grace: Duration::ZERO,
            alpn: Vec::new(),
        };
        let mut cluster = Self {
            orderers,
            consenters: spec.count,
            directory: cluster_dir,
            user: Arc::new(user),
            tls,
            configtx,
            genesis: Vec::new(),
            tasks: Tasks::new("clients"),
        };
        cluster.genesis = cluster.build_genesis(CHANNEL)?;
        fs::write(cluster.path().join("genesis.block"), &cluster.genesis)?;
        Ok(cluster)
    }

    /// Returns the genesis block of [`CHANNEL`].
    pub(crate) fn genesis(&self) -> &[u8] {
        &self.genesis
    }

    /// Builds the genesis block of `channel`, with the cluster's consenters.
    pub(crate) fn build_genesis(&self, channel: &str) -> Result<Vec<u8>> {
        let block = Profile::from_yaml(&self.configtx, "Local")?.genesis_block(
            &ChannelId::new(channel)?,
            &DiskFiles(self.path().to_owned()),
            Clock::system().now_seconds(),
            &Entropy::system().bytes::<24>(),
        )?;
        Ok(block.encode_to_vec())
    }

    /// Starts all consenters, joins them to the channel and waits until each knows the leader.
    /// Spares are not started.
    pub(crate) async fn start(&mut self) -> Result<()> {
        let count = self.consenters;
        for index in 0..count {
            self.orderers[index].spawn()?;
            self.orderers[index].wait_until_serving().await?;
            self.admin(index)?.join(&self.genesis).await?;
        }
        for orderer in &self.orderers[..count] {
            orderer.wait_for_leader().await?;
        }
        Ok(())
    }

    /// Returns a client for the admin endpoint of the orderer at `index`.
    pub(crate) fn admin(&self, index: usize) -> Result<AdminClient> {
        let address = format!("localhost:{}", self.orderers[index].admin);
        Ok(AdminClient::new(address, Some(self.tls.clone()), TIMEOUT)?)
    }

    /// Returns the cluster's directory.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the client identity that signs messages and Deliver requests.
    pub(crate) fn identity(&self) -> Arc<LocalMsp> {
        self.user.clone()
    }

    /// Issues `count` more identities that may write to the channel.
    ///
    /// They stay in memory, because writing and deleting a thousand MSP directories takes longer
    /// than a benchmark.
    pub(crate) fn issue_signers(&self, count: usize) -> Result<Vec<SigningIdentity>> {
        let config = crypto_config(self.orderers.len(), 1 + count);
        let now = OffsetDateTime::now_utc();
        let material = crypto_material::extend(&config, &self.path().join("crypto"), now)?;
        let files: BTreeMap<&Path, &[u8]> = material.files().collect();
        let signer = |number| {
            let file = |name: &str| {
                let path = user_msp(number).join(name);
                let content = files.get(path.as_path());
                content.with_context(|| format!("{} was not generated", path.display()))
            };
            let certificate = file(&format!("signcerts/User{number}@org1.local-cert.pem"))?;
            let key = file("keystore/priv_sk")?;
            Ok(SigningIdentity::from_pem("Org1MSP", certificate, key)?)
        };
        (2..2 + count).map(signer).collect()
    }

    /// Opens a TLS connection to the Broadcast and Deliver services of the orderer at `index`.
    pub(crate) async fn connect(&self, index: usize) -> Result<AtomicBroadcastClient<Link>> {
        let mut tls = self.tls.clone();
        tls.credentials = None;
        tls.alpn = vec![b"h2".to_vec()];
        let address = format!("localhost:{}", self.orderers[index].port);
        let context = DeliverContext {
            tls: Some(tls),
            signer: self.identity(),
            timeout: TIMEOUT,
            clock: Clock::system(),
            entropy: Entropy::system(),
            tasks: self.tasks.clone(),
        };
        let client = DeliverClient::connect(&address, context).await?;
        Ok(client.grpc_client(MAX_MESSAGE_BYTES))
    }

    /// Waits until all running consenters report the same leader, and that leader is running.
    /// Returns its index.
    ///
    /// A follower reports no leader during an election, and still reports a killed leader until it
    /// detects the failure.
    pub(crate) async fn leader(&self) -> Result<usize> {
        let consenters = &self.orderers[..self.consenters];
        let started_at = Instant::now();
        loop {
            let mut reported = Vec::new();
            for orderer in consenters.iter().filter(|member| member.is_running()) {
                reported.push(orderer.leader().await);
            }
            reported.dedup();
            if let [Some(leader)] = reported[..]
                && let Some(index) = (leader as usize).checked_sub(1)
                && consenters
                    .get(index)
                    .is_some_and(|member| member.is_running())
            {
                return Ok(index);
            }
            ensure!(
                started_at.elapsed() < TIMEOUT,
                "the orderers did not agree on a running leader within {} s",
                TIMEOUT.as_secs()
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops every orderer gracefully.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        for orderer in &mut self.orderers {
            orderer.stop().await?;
        }
        Ok(())
    }
}

/// Builds a signed message whose payload is `text`, padded to `bytes` bytes.
pub(crate) fn signed_message(
    identity: &dyn Signer,
    entropy: &Entropy,
    text: &str,
    bytes: usize,
) -> Result<RawEnvelope> {
    let header = ChannelHeader {
        r#type: HeaderType::Message.into(),
        channel_id: CHANNEL.to_owned(),
        ..ChannelHeader::default()
    };
    let mut data = text.as_bytes().to_vec();
    data.resize(bytes.max(data.len()), b'.');
    Ok(sign(&header, data, &entropy.bytes::<24>(), identity)?)
}

impl LocalOrderer {
    fn configuration(&self, root: &Path, committed: bool) -> String {
        let Self {
            label,
            port,
            admin,
            operations,
            directory,
            ..
        } = self;
        let orderer_dir = root.join(format!(
            "crypto/ordererOrganizations/orderer.local/orderers/{label}.orderer.local"
        ));
        let (orderer_dir, data) = (orderer_dir.display(), directory.display());
        let ack = if committed { "committed" } else { "enqueued" };
        let tls = format!(
            "Enabled: true, PrivateKey: {orderer_dir}/tls/server.key, Certificate: {orderer_dir}/tls/server.crt, RootCAs: [{orderer_dir}/tls/ca.crt]"
        );
        format!(
            "General:
  ListenAddress: 127.0.0.1
  ListenPort: {port}
  TLS: {{ {tls} }}
  Cluster: {{ ClientCertificate: {orderer_dir}/tls/server.crt, ClientPrivateKey: {orderer_dir}/tls/server.key, RootCAs: [{orderer_dir}/tls/ca.crt] }}
  BootstrapMethod: none
  LocalMSPDir: {orderer_dir}/msp
  LocalMSPID: OrdererMSP
FileLedger: {{ Location: {data}/ledger }}
Consensus: {{ WALDir: {data}/wal, SnapDir: {data}/snap }}
Operations: {{ ListenAddress: '127.0.0.1:{operations}' }}
Metrics: {{ Provider: prometheus }}
Admin:
  ListenAddress: 127.0.0.1:{admin}
  TLS: {{ {tls}, ClientAuthRequired: true, ClientRootCAs: [{orderer_dir}/tls/ca.crt] }}
ChannelParticipation: {{ Enabled: true, MaxRequestBodySize: 1 MB }}
Quorate: {{ Ack: {ack} }}
"
        )
    }

    /// Starts the orderer's process unless it is already running.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        let mut command = process::quorate("orderer");
        command.env("FABRIC_CFG_PATH", &self.directory);
        self.process
            .spawn(&mut command)
            .with_context(|| format!("cannot start {}", self.label))
    }

    /// Fetches a page from the orderer's operations endpoint and returns the HTTP status and body.
    pub(crate) async fn get(&self, page: &str) -> Result<(u16, String)> {
        http::get(self.operations, page).await
    }

    /// Waits until the orderer has finished starting and accepts connections. Returns the time
    /// waited.
    pub(crate) async fn wait_until_serving(&mut self) -> Result<Duration> {
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            if let Some(status) = self.process.try_wait()? {
                bail!(
                    "{} exited with {status}:\n{}",
                    self.label,
                    self.process.output_tail()
                );
            }
            // The operations endpoint opens before the other ports, and reports `starting` until
            // they are open.
            if let Ok((_, text)) = self.get("/readyz").await
                && serde_json::from_str::<serde_json::Value>(&text)
                    .is_ok_and(|report| report["status"] != "starting")
            {
                return Ok(started_at.elapsed());
            }
            sleep(START_POLL_INTERVAL).await;
        }
        bail!(
            "{} did not start serving within {} s:\n{}",
            self.label,
            TIMEOUT.as_secs(),
            self.process.output_tail()
        )
    }

    /// Waits until the orderer knows the channel's leader. Returns the time waited.
    pub(crate) async fn wait_for_leader(&self) -> Result<Duration> {
        let started_at = Instant::now();
        while started_at.elapsed() < TIMEOUT {
            if self.leader().await.is_some() {
                return Ok(started_at.elapsed());
            }
            sleep(POLL_INTERVAL).await;
        }
        bail!(
            "{} had no leader within {} s:\n{}",
            self.label,
            TIMEOUT.as_secs(),
            self.process.output_tail()
        )
    }

    /// Returns the Raft id of the channel's leader, if this orderer knows one.
    pub(crate) async fn leader(&self) -> Option<u64> {
        let (_, text) = self.get("/readyz").await.ok()?;
        let report: serde_json::Value = serde_json::from_str(&text).ok()?;
        report["channels"][CHANNEL]["leader"]
            .as_u64()
            .filter(|leader| *leader != 0)
    }

    /// Returns the number of blocks of the channel that this orderer has.
    pub(crate) async fn height(&self) -> Result<u64> {
        let (_, text) = self.get("/readyz").await?;
        let report: serde_json::Value = serde_json::from_str(&text)?;
        report["channels"][CHANNEL]["height"]
            .as_u64()
            .context("the orderer did not report the channel's height")
    }

    /// Sends SIGTERM to the orderer's process and waits for it to exit. A process that misses the
    /// timeout is killed, and an error is returned.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        if self.is_running() {
            self.process.signal(Signal::TERM)?;
            ensure!(
                self.process.wait_or_kill(TIMEOUT).await?.is_some(),
                "{} did not stop within {} s:\n{}",
                self.label,
                TIMEOUT.as_secs(),
                self.process.output_tail()
            );
        }
        Ok(())
    }

    fn is_running(&self) -> bool {
        self.process.pid().is_some()
    }
}

/// Returns a user's MSP directory, relative to the directory of the generated keys and
/// certificates.
fn user_msp(number: usize) -> PathBuf {
    format!("peerOrganizations/org1.local/users/User{number}@org1.local/msp").into()
}

fn crypto_config(count: usize, users: usize) -> String {
    let hosts: String = (0..count)
        .map(|index| {
            format!("      - {{ Hostname: orderer{index}, SANS: [localhost, 127.0.0.1] }}\n")
        })
        .collect();
    format!(
        "OrdererOrgs:
  - Name: Orderer
    Domain: orderer.local
    EnableNodeOUs: true
    Specs:
{hosts}PeerOrgs:
  - Name: Org1
    Domain: org1.local
    EnableNodeOUs: true
    Template: {{ Count: 0 }}
    Users: {{ Count: {users} }}
"
    )
}

fn configtx(spec: &ClusterSpec, orderers: &[LocalOrderer]) -> String {
    let addresses: String = orderers
        .iter()
        .map(|orderer| format!("      - 127.0.0.1:{}\n", orderer.port))
        .collect();
    let consenters: String = orderers
        .iter()
        .map(|LocalOrderer { label, port, .. }| {
            let certificate = format!(
                "crypto/ordererOrganizations/orderer.local/orderers/{label}.orderer.local/tls/server.crt"
            );
            format!(
                "        - {{ Host: 127.0.0.1, Port: {port}, ClientTLSCert: {certificate}, ServerTLSCert: {certificate} }}\n"
            )
        })
        .collect();
    let organisation = |name: &str, msp: &str, dir: &str| {
        format!(
            "      - Name: {name}
        ID: {msp}
        MSPDir: crypto/{dir}/msp
        Policies:
          Readers: {{ Type: Signature, Rule: \"OR('{msp}.member')\" }}
          Writers: {{ Type: Signature, Rule: \"OR('{msp}.member')\" }}
          Admins: {{ Type: Signature, Rule: \"OR('{msp}.admin')\" }}
"
        )
    };
    let implicit = |indent: &str| {
        format!(
            "{indent}Readers: {{ Type: ImplicitMeta, Rule: ANY Readers }}
{indent}Writers: {{ Type: ImplicitMeta, Rule: ANY Writers }}
{indent}Admins: {{ Type: ImplicitMeta, Rule: MAJORITY Admins }}
"
        )
    };
    format!(
        "Profiles:
  Local:
    Policies:
{}    Capabilities: {{ V2_0: true }}
    Orderer:
      OrdererType: etcdraft
      Addresses:
{addresses}      BatchTimeout: {}ms
      BatchSize: {{ MaxMessageCount: {}, AbsoluteMaxBytes: 10 MB, PreferredMaxBytes: 2 MB }}
      EtcdRaft:
        Consenters:
{consenters}        Options: {{ TickInterval: 500ms, ElectionTick: 10, HeartbeatTick: 1, MaxInflightBlocks: 5, SnapshotIntervalSize: 16 MB }}
      Policies:
{}        BlockValidation: {{ Type: ImplicitMeta, Rule: ANY Writers }}
      Capabilities: {{ V2_0: true }}
      Organizations:
{}    Application:
      Policies:
{}      Capabilities: {{ V2_0: true }}
      Organizations:
{}",
        implicit("      "),
        spec.batch_timeout.as_millis(),
        spec.max_message_count,
        implicit("        "),
        organisation("Orderer", "OrdererMSP", "ordererOrganizations/orderer.local"),
        implicit("        "),
        organisation("Org1", "Org1MSP", "peerOrganizations/org1.local"),
    )
}
