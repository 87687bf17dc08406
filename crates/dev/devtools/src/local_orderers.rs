//! Runs orderers as local child processes, for demos, benchmarks and system tests.
//!
//! Start reading at [`LocalOrderer`], which configures and runs one orderer. [`generate_crypto`],
//! [`write_configtx`] and [`genesis_block`] prepare a channel. `LocalOrderers` combines them into
//! the cluster that demos and benchmarks use. Fault injection and assertions are left to the tests.

pub(crate) mod failover;
mod genesis;
mod orderer;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result};
use quorate_fabric::BlockNumber;
use quorate_fabric::envelope::{RawEnvelope, sign};
use quorate_fabric::msp::{LocalMsp, Signer, SigningIdentity};
use quorate_fabric::proto::common::{ChannelHeader, HeaderType};
use quorate_orderer_admin::crypto_material;
use quorate_orderer_admin::deliver_client::{DeliverClient, DeliverContext};
use quorate_orderer_admin::grpc::{AtomicBroadcastClient, Link, SeekRequest, SeekTarget};
use quorate_runtime::{Clock, Entropy, Tasks};
use quorate_testkit::poll::within;
use time::OffsetDateTime;

use self::genesis::crypto_config;
pub use self::genesis::{ChannelSpec, generate_crypto, genesis_block, write_configtx};
use self::orderer::TIMEOUT;
pub use self::orderer::{LocalOrderer, ORDERER_MSP, Ports};
use crate::network_dir::NetworkDir;

/// The name of the channel that demos and benchmarks use.
pub(crate) const CHANNEL: &str = "quorate";
/// Maximum size of a gRPC message to or from an orderer, in bytes.
const MAX_MESSAGE_BYTES: usize = 100 * 1024 * 1024;

/// Describes the local orderer cluster to create.
pub(crate) struct ClusterSpec {
    /// The cluster's directory, or `None` for a temporary directory.
    pub(crate) directory: Option<PathBuf>,
    /// Whether to keep the cluster's temporary directory after the cluster is dropped.
    pub(crate) keep: bool,
    /// Number of consenters in each channel.
    pub(crate) count: usize,
    /// Number of additional orderers that belong to the same organisation but to no channel.
    pub(crate) spares: usize,
    pub(crate) channel: ChannelSpec,
    /// Whether the orderers return SUCCESS only after a majority has stored the message.
    pub(crate) committed: bool,
}

/// A cluster of local orderer processes. Dropping it kills the processes.
pub(crate) struct LocalOrderers {
    /// All orderers: the consenters first, then the spares.
    pub(crate) orderers: Vec<LocalOrderer>,
    consenters: usize,
    directory: NetworkDir,
    /// The client identity that signs messages and Deliver requests.
    user: Arc<LocalMsp>,
    /// The encoded genesis block of the channel that demos and benchmarks use.
    pub(crate) genesis: Vec<u8>,
    /// Owns the tasks of the client connections.
    tasks: Tasks,
}

impl LocalOrderers {
    /// Writes the cluster's keys and genesis block without starting any orderer.
    pub(crate) fn prepare(spec: &ClusterSpec) -> Result<Self> {
        let cluster_dir = NetworkDir::create(spec.directory.as_deref(), spec.keep)?;
        let root = cluster_dir.path();
        let count = spec.count + spec.spares;
        let crypto = root.join("crypto");
        generate_crypto(root, count)?;
        let mut orderers = Vec::new();
        for number in 0..count {
            let mut orderer = LocalOrderer::create(number, root, &crypto, Ports::reserve())?;
            // Fabric's orderer refuses a `Quorate` section, so the default is not written.
            if spec.committed {
                orderer.configuration["Quorate"]["Ack"] = "committed".into();
            }
            orderers.push(orderer);
        }
        let genesis = write_genesis(root, &orderers[..spec.count], &spec.channel)?;
        Ok(Self {
            orderers,
            consenters: spec.count,
            user: Arc::new(LocalMsp::load(&crypto.join(user_msp(1)), "Org1MSP")?),
            directory: cluster_dir,
            genesis,
            tasks: Tasks::new("clients"),
        })
    }

    /// Kills the orderers, deletes their data and defines the channel again, with the same keys.
    /// Later starts run Fabric's `orderer` program if `fabric` names it, or else Quorate.
    pub(crate) fn reset(&mut self, channel: &ChannelSpec, fabric: Option<&Path>) -> Result<()> {
        for orderer in &mut self.orderers {
            orderer.kill()?;
            orderer.fabric = fabric.map(Path::to_owned);
            if orderer.data("").exists() {
                fs::remove_dir_all(orderer.data(""))?;
            }
        }
        self.genesis = write_genesis(self.path(), &self.orderers[..self.consenters], channel)?;
        Ok(())
    }

    /// Starts all consenters, joins them to the channel and waits until each knows the leader.
    /// Spares are not started.
    pub(crate) async fn start(&mut self) -> Result<()> {
        for orderer in &mut self.orderers[..self.consenters] {
            orderer.spawn()?;
            orderer.wait_until_serving().await?;
            orderer.admin_client()?.join(&self.genesis).await?;
        }
        for index in 0..self.consenters {
            self.wait_for_leader(index).await?;
        }
        Ok(())
    }

    /// Waits until the orderer at `index` knows the channel's leader.
    pub(crate) async fn wait_for_leader(&self, index: usize) -> Result<()> {
        let orderer = &self.orderers[index];
        let knows_leader = async || orderer.has_found_leader(CHANNEL).await;
        within(TIMEOUT, "there is a leader", knows_leader)
            .await
            .with_context(|| orderer.timeout_message("find a leader"))
    }

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Issues `count` more identities that may write to the channel, in groups as they are needed.
    ///
    /// They stay in memory, because writing and deleting a thousand MSP directories takes longer
    /// than a benchmark.
    pub(crate) fn issue_signers(
        &self,
        count: usize,
    ) -> impl Iterator<Item = Result<Vec<SigningIdentity>>> {
        const GROUP: usize = 500;
        (0..count).step_by(GROUP).map(move |first| self.issue_users(GROUP.min(count - first)))
    }

    fn issue_users(&self, count: usize) -> Result<Vec<SigningIdentity>> {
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
            let certificate = file(&format!("signcerts/User{number}@org1.test-cert.pem"))?;
            let key = file("keystore/priv_sk")?;
            Ok(SigningIdentity::from_pem("Org1MSP", certificate, key)?)
        };
        (2..2 + count).map(signer).collect()
    }

    /// Opens a TLS connection to the Broadcast and Deliver services of the orderer at `index`.
    pub(crate) async fn connect(&self, index: usize) -> Result<AtomicBroadcastClient<Link>> {
        let mut tls = self.orderers[index].client_tls()?;
        tls.credentials = None;
        tls.alpn = vec![b"h2".to_vec()];
        let address = format!("localhost:{}", self.orderers[index].ports.general);
        let context = DeliverContext {
            tls: Some(tls),
            signer: self.user.clone(),
            timeout: TIMEOUT,
            clock: Clock::system(),
            entropy: Entropy::system(),
            tasks: self.tasks.clone(),
        };
        let client = DeliverClient::connect(&address, context).await?;
        Ok(client.grpc_client(MAX_MESSAGE_BYTES))
    }

    /// Returns a signed Deliver request for the blocks of [`CHANNEL`] from `first` to `last`.
    pub(crate) fn seek_request(&self, first: SeekTarget, last: BlockNumber) -> Result<RawEnvelope> {
        let seek = SeekRequest::new(CHANNEL, first, SeekTarget::Number(last));
        let nonce = Entropy::system().bytes::<24>();
        Ok(seek.sign(self.user.as_ref(), &nonce, Clock::system().now_micros())?)
    }

    /// Returns the index of the channel's leader. See [`agreed_leader`].
    pub(crate) async fn leader(&self) -> Result<usize> {
        agreed_leader(&self.orderers[..self.consenters], CHANNEL).await
    }

    /// Stops every orderer gracefully.
    pub(crate) async fn stop(&mut self) -> Result<()> {
        for orderer in &mut self.orderers {
            orderer.stop().await?;
        }
        Ok(())
    }
}

/// Writes `configtx.yaml` and the genesis block of [`CHANNEL`] into `root`. Returns the block.
fn write_genesis(root: &Path, consenters: &[LocalOrderer], spec: &ChannelSpec) -> Result<Vec<u8>> {
    write_configtx(root, &Vec::from_iter(consenters), spec)?;
    let genesis = genesis_block(root, CHANNEL)?;
    fs::write(root.join("genesis.block"), &genesis)?;
    Ok(genesis)
}

/// Waits until all running consenters report the same leader, and that leader is running.
/// Returns its index.
///
/// A follower reports no leader during an election, and still reports a killed leader until it
/// detects the failure.
pub(crate) async fn agreed_leader(consenters: &[LocalOrderer], channel: &str) -> Result<usize> {
    let agreed = async || {
        let mut reported = Vec::new();
        for orderer in consenters.iter().filter(|member| member.is_running()) {
            reported.push(orderer.reported_leader(channel).await?);
        }
        reported.dedup();
        let index = (*reported.first()? as usize).checked_sub(1)?;
        (reported.len() == 1 && consenters.get(index)?.is_running()).then_some(index)
    };
    Ok(within(TIMEOUT, "the orderers agree on a running leader", agreed).await?)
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

/// Returns a user's MSP directory, relative to the directory of the generated keys and
/// certificates.
fn user_msp(number: usize) -> PathBuf {
    format!("peerOrganizations/org1.test/users/User{number}@org1.test/msp").into()
}
