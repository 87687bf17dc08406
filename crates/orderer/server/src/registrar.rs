//! Tracks the channels of this orderer and its role in each of them.
//!
//! One task (`RegistrarTask`) owns this state. It opens the ledgers on disk, joins and removes
//! channels for the participation API, turns a removed consenter into a follower, and turns an
//! added follower into a consenter. All other components read a table that the task replaces
//! atomically. The roles are implemented in [`crate::channel`] (consenter) and [`follower`].
//!
//! A network may have a system channel, whose blocks create the other channels. Submodules handle
//! its life cycle, the onboarding of orderers that join later, the inactive channels that only
//! other orderers serve, and the detection that such a channel has added this orderer.
//!
//! Start reading at [`Registrar`].

mod admin;
mod consenter;
mod error;
mod follower;
mod handlers;
mod inactive;
mod incarnation;
mod join;
mod onboarding;
mod overview;
pub(crate) mod replication;
mod system;
mod task;
#[cfg(test)]
mod tests;
mod tracker;
mod trust;
mod wiring;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::join_all;
use quorate_blockstore::{BlockStore, Ledgers, StoreError};
use quorate_consensus::{GroupId, RecoveredGroup, Wal, WalError};
use quorate_fabric::config::ChannelConfig;
use quorate_fabric::msp::Signer;
use quorate_identity::mutual_tls::{CertificateSummary, Credentials, public_key};
use quorate_runtime::tasks::lock;
use quorate_runtime::{Clock, Entropy, Tasks};
use tokio::sync::{mpsc, oneshot, watch};

use self::inactive::Inactive;
pub use self::incarnation::IncarnationError;
pub(crate) use self::incarnation::Incarnations;
pub(crate) use self::join::JoinBlock;
pub(crate) use self::onboarding::OnboardingError;
pub(crate) use self::overview::readiness_report;
pub(crate) use self::system::{BootstrapBlock, BootstrapError};
use self::task::{RegistrarRequest, RegistrarTask};
pub(crate) use self::trust::TrustStore;

use crate::api::broadcast::MessageValidator;
use crate::api::deliver::Channel as _;
use crate::api::participation::{
    ChannelInfo, ChannelStatus, ConsensusRelation, JoinError, RemoveError,
};
use crate::channel::checks::ValidationRules;
use crate::channel::{ChannelHandle, Member};
use crate::cluster::Transport;
use crate::config::Consensus;
use crate::metrics::OrdererMetrics;
use crate::registrar::follower::Follower;
use crate::registrar::replication::PullerContext;

const LOG: &str = "orderer.commmon.multichannel";

/// How long a request to remove a channel waits for its data to be deleted before it returns.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(10);

/// Capacity of the queue of join, remove and status-change requests to the channel registrar.
/// Operators send requests one at a time, and each channel reports its halt once.
const MAX_REQUESTS: usize = 64;

/// The message that is signed to test the signing key. It is not a valid Fabric message.
pub(crate) const SIGNER_PROBE: &[u8] = b"\0Quorate signing key probe";

/// The interval between tests of a signing key that can fail.
pub(crate) const SIGNER_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The resources and settings that all channels of an orderer share.
pub(crate) struct RegistrarContext {
    /// The block stores of all channels.
    pub ledgers: Ledgers,
    /// The WAL that all Raft groups share.
    pub log: Wal,
    /// The Raft groups recovered from the WAL at startup whose channels have not been started yet.
    pub recovered: Mutex<BTreeMap<GroupId, RecoveredGroup>>,
    /// The files that record each channel's Raft group ID, and so which groups the WAL must
    /// contain.
    pub incarnations: Incarnations,
    /// The `Consensus` section of the configuration.
    pub consensus: Consensus,
    /// The transport to the other orderers.
    pub transport: Transport,
    /// The settings for pulling blocks from other orderers.
    pub puller: PullerContext,
    /// The TLS CAs that the orderer trusts, from its configuration and from its channels.
    pub trust: Arc<TrustStore>,
    /// The identity that signs blocks.
    pub signer: Arc<dyn Signer>,
    /// Validates the transactions that other orderers forward.
    pub checker: MessageValidator,
    /// The cluster listener's certificate, if it uses TLS. Its public key identifies this orderer
    /// among a channel's consenters.
    pub own_certificate: Option<CertificateSummary>,
    /// The source of `own_certificate`, which has its expiry time after a renewal.
    pub own_credentials: Option<Credentials>,
    /// The orderer's settings for validating Broadcast messages, such as identity expiry checks.
    pub rules: ValidationRules,
    /// The value of `General.Cluster.ReplicationBackgroundRefreshInterval`: the maximum interval
    /// between polls of inactive channels.
    pub refresh_interval: Duration,
    /// The source of wall-clock and monotonic time.
    pub clock: Clock,
    /// The source of nonces, jitter and Raft group IDs.
    pub entropy: Entropy,
    /// The orderer's metrics.
    pub metrics: OrdererMetrics,
}

impl RegistrarContext {
    /// Returns whether a certificate has the same public key as the cluster listener's certificate.
    fn is_own_certificate(&self, server_certificate: &[u8]) -> bool {
        let own = self.own_certificate.as_ref().map(|own| &own.public_key);
        own.is_some() && public_key(server_certificate).ok().as_ref() == own
    }

    /// Returns whether this orderer's TLS client and server certificates have the keys that the
    /// channel lists for consenter `own`.
    fn presents_certificates_of(&self, own: &Member) -> bool {
        let client = self.puller.tls.as_ref();
        let client =
            client.and_then(|tls| public_key(&tls.credentials.as_ref()?.certificate()).ok());
        client.is_some()
            && client == public_key(&own.client_cert).ok()
            && self.is_own_certificate(&own.server_cert)
    }

    fn is_member(&self, config: &ChannelConfig) -> bool {
        let consenters = &config.raft_metadata().consenters;
        consenters.iter().any(|consenter| self.is_own_certificate(&consenter.server_tls_cert))
    }

    /// Returns the WAL state of a Raft group, either as recovered at startup or as left by an
    /// earlier role in the channel.
    fn claim_group(&self, id: GroupId) -> Result<Option<RecoveredGroup>, WalError> {
        match lock(&self.recovered).remove(&id) {
            Some(found) => Ok(Some(found)),
            None => self.log.recover(id),
        }
    }
}

/// This orderer's role in one channel.
#[derive(Clone)]
enum ChannelRole {
    /// The orderer is a consenter and orders the channel.
    Consenter(Arc<Consenter>),
    /// The orderer pulls the channel's blocks from other orderers.
    Follower(Follower),
    /// Only other orderers serve the channel. This role exists only if there is a system channel.
    Inactive(Arc<Inactive>),
    /// The channel is being removed from this orderer.
    Removing(ChannelInfo),
    /// The channel has failed on this orderer. The reason has been logged.
    Failed {
        info: ChannelInfo,
        /// Whether the channel failed while being removed, in which case the orderer must be
        /// restarted.
        during_removal: bool,
        reason: String,
    },
}

impl ChannelRole {
    /// Returns the channel's block store, unless the channel has failed or is being removed.
    fn store(&self) -> Option<&BlockStore> {
        match self {
            Self::Consenter(consenter) => Some(consenter.handle.store()),
            Self::Follower(follower) => Some(follower.store()),
            Self::Inactive(inactive) => Some(inactive.store()),
            Self::Removing(_) | Self::Failed { .. } => None,
        }
    }

    /// Returns the address of the consenter entry that belongs to this orderer but lists a
    /// different TLS certificate, if that is why this orderer does not order the channel.
    fn rotated_address(&self) -> Option<&str> {
        match self {
            Self::Follower(follower) => follower.listed_rotated_address(),
            Self::Inactive(inactive) => inactive.rotated_address.as_deref(),
            Self::Consenter(_) | Self::Removing(_) | Self::Failed { .. } => None,
        }
    }
}

/// A running channel of which this orderer is a consenter.
struct Consenter {
    handle: ChannelHandle,
    outage: watch::Receiver<bool>,
}

/// An immutable snapshot of this orderer's role, such as consenter or follower, in each channel.
#[derive(Default)]
struct ChannelTable {
    /// The name of the system channel, if there is one.
    system: Option<String>,
    roles: BTreeMap<String, ChannelRole>,
}

/// A handle to look up, join and remove this orderer's channels. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Registrar {
    context: Arc<RegistrarContext>,
    table: Arc<ArcSwap<ChannelTable>>,
    requests: mpsc::Sender<RegistrarRequest>,
}

/// An error that prevents the orderer from opening any of its channels at startup.
#[derive(Debug, thiserror::Error)]
pub enum RegistrarError {
    /// The ledger directory cannot be read.
    #[error("cannot read the ledgers")]
    Store(#[from] StoreError),
    /// The files that store the channels' Raft group IDs cannot be read.
    #[error("cannot read the Raft group IDs of the channels")]
    Incarnation(#[from] IncarnationError),
    /// More than one ledger is a system channel, so it is unclear which one creates channels.
    #[error(
        "found several system channels ({}): move the ledgers of all but one out of \
         FileLedger.Location",
        .0.join(", ")
    )]
    SystemChannels(Vec<String>),
    /// The system channel cannot be opened, and all other channels depend on it.
    #[error("cannot open the system channel {channel}: {reason}")]
    SystemChannel {
        /// The system channel's name.
        channel: String,
        /// The reason why the system channel cannot be opened.
        reason: String,
    },
    /// The system channel or the channels it created could not be replicated from other orderers.
    #[error("cannot replicate the channels from the other orderers")]
    Onboarding(#[from] OnboardingError),
    /// A background task that opens the channels at startup panicked.
    #[error(transparent)]
    Panicked(#[from] quorate_runtime::tasks::TaskFailure),
}

impl Registrar {
    /// Opens and starts every channel on disk.
    ///
    /// A channel that cannot be opened is logged and reported as failed, and does not affect the
    /// others. If a system channel is joined with a block other than its genesis block, this
    /// returns only after all channels have been replicated.
    ///
    /// # Errors
    /// Returns an error if the ledger directory cannot be read, or if the system channel cannot be
    /// opened or replicated.
    pub(crate) async fn start(
        context: RegistrarContext,
        tasks: &Tasks,
    ) -> Result<Self, RegistrarError> {
        let (requests, incoming) = mpsc::channel(MAX_REQUESTS);
        let registrar = Self { context: Arc::new(context), table: Arc::default(), requests };
        let mut task = RegistrarTask::new(registrar.clone(), tasks);
        task.open().await?;
        if task.system.is_some() {
            let tracker = registrar.clone();
            let shutdown = tasks.shutdown().clone();
            tasks.spawn("track inactive channels", async move {
                shutdown.run(tracker.track_inactive_channels()).await;
            });
        }
        tasks.spawn_essential("registrar", task.run(incoming));
        Ok(registrar)
    }

    fn role(&self, channel: &str) -> Option<ChannelRole> {
        self.table.load().roles.get(channel).cloned()
    }

    /// Returns the names of all channels, including the system channel.
    pub(crate) fn channels(&self) -> Vec<String> {
        self.table.load().roles.keys().cloned().collect()
    }

    /// Returns this orderer's consensus relation, status and ledger height in a channel, or `None`
    /// if the channel does not exist.
    pub(crate) fn info(&self, channel: &str) -> Option<ChannelInfo> {
        self.role(channel).map(|role| channel_info(channel, &role))
    }

    /// Returns the channel's handle if this orderer is one of its consenters.
    pub(crate) fn consenter(&self, channel: &str) -> Option<ChannelHandle> {
        match self.role(channel)? {
            ChannelRole::Consenter(consenter) => Some(consenter.handle.clone()),
            _ => None,
        }
    }

    /// Prepares all channels for process exit, which may transfer leadership, see
    /// [`ChannelHandle::prepare_shutdown`].
    pub(crate) async fn prepare_shutdown(&self) {
        let consenters = self.channels().into_iter();
        let consenters = consenters.filter_map(|name| self.consenter(&name));
        join_all(consenters.map(|channel| async move { channel.prepare_shutdown().await })).await;
    }

    pub(crate) fn store(&self, channel: &str) -> Option<BlockStore> {
        self.role(channel)?.store().cloned()
    }

    /// Joins the channel to which the encoded configuration block belongs.
    ///
    /// # Errors
    /// Returns an error if the block is invalid, the orderer's existing channels do not allow the
    /// join, or the channel cannot be started.
    pub(crate) async fn join(&self, block: Bytes) -> Result<ChannelInfo, JoinError> {
        let (reply, response) = oneshot::channel();
        let stopping = || JoinError::Failed("the orderer is stopping".to_owned());
        let request = RegistrarRequest::Join(block, reply);
        self.requests.send(request).await.map_err(|_| stopping())?;
        response.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Removes a channel from this orderer. Returns when the channel is deleted, or after
    /// `REMOVAL_TIMEOUT`. The removal then continues in the background, and resumes after a crash.
    ///
    /// # Errors
    /// Returns an error if the channel does not exist or cannot be removed now.
    pub(crate) async fn remove(&self, channel: &str) -> Result<(), RemoveError> {
        let (reply, response) = oneshot::channel();
        let stopping = || RemoveError::Failed("the orderer is stopping".to_owned());
        let request = RegistrarRequest::Remove(channel.to_owned(), reply);
        self.requests.send(request).await.map_err(|_| stopping())?;
        let removal = response.await.unwrap_or_else(|_| Err(stopping()))?;
        tokio::select! {
            _ = removal => {}
            () = self.context.clock.sleep(REMOVAL_TIMEOUT) => {}
        }
        Ok(())
    }
}

fn channel_info(channel: &str, role: &ChannelRole) -> ChannelInfo {
    let (consensus_relation, status) = match role {
        ChannelRole::Consenter(_) => (ConsensusRelation::Consenter, ChannelStatus::Active),
        ChannelRole::Follower(follower) => {
            let state = follower.state();
            let relation = if state.is_member {
                ConsensusRelation::Consenter
            } else {
                ConsensusRelation::Follower
            };
            let status = if state.failed {
                ChannelStatus::Failed
            } else if state.onboarding {
                ChannelStatus::Onboarding
            } else {
                ChannelStatus::Active
            };
            (relation, status)
        }
        ChannelRole::Inactive(inactive) => (inactive.relation(), ChannelStatus::Inactive),
        ChannelRole::Removing(info) | ChannelRole::Failed { info, .. } => return info.clone(),
    };
    ChannelInfo {
        name: channel.to_owned(),
        consensus_relation,
        status,
        height: role.store().map(BlockStore::height).unwrap_or_default(),
    }
}
