//! The errors of a channel reconfiguration. The CLI appends advice that names its own options.

use std::io;
use std::time::Duration;

use quorate_fabric::BlockNumber;
use quorate_fabric::block::BlockError;
use quorate_fabric::config::ConfigError;
use quorate_fabric::msp::SignError;
use quorate_runtime::tasks::error_chain;

use super::health::UnsafeChange;
use crate::admin_client::AdminError;
use crate::deliver_client::DeliverError;
use crate::desired::DesiredConfigError;

/// The reason why a channel reconfiguration failed, or why its completion could not be confirmed.
#[derive(Debug, thiserror::Error)]
pub enum ReconfigureError {
    // Reading the channel.
    #[error("cannot fetch the current configuration from any orderer:\n{}", lines(.0))]
    ConfigUnavailable(Vec<DeliverError>),
    #[error("cannot fetch a block from any orderer:\n{}", lines(.0))]
    BlockUnavailable(Vec<DeliverError>),
    #[error("block {number} does not contain a valid configuration")]
    InvalidConfigBlock { number: BlockNumber, source: ConfigError },
    #[error(transparent)]
    Block(#[from] BlockError),

    // Building the update.
    #[error(transparent)]
    Desired(#[from] DesiredConfigError),
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The Raft options or consenter certificates in the updated configuration would be invalid.
    #[error(transparent)]
    InvalidRaftConfig(ConfigError),
    #[error(
        "the update does not apply to the current configuration; if the channel has changed \
         since, create the update again"
    )]
    NotApplicable(#[source] Box<Self>),
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error("cannot read {file}")]
    ReadCertificate { file: String, source: io::Error },
    #[error("{file} is already the certificate of consenter {owner}; each consenter needs its own")]
    CertificateInUse { file: String, owner: String },
    #[error(
        "{address} is not a consenter of channel {channel}; its consenters are {}",
        .consenters.join(", ")
    )]
    NotAConsenter { address: String, channel: String, consenters: Vec<String> },
    #[error("{address} is already a consenter with different certificates")]
    AlreadyAConsenter { address: String },
    /// The consenter uses different client and server TLS certificates, but the request to replace
    /// them supplies only a server certificate.
    #[error(
        "consenter {address} has different client and server certificates, so the rotation needs \
         a new client certificate too"
    )]
    ClientCertificateRequired { address: String },
    #[error("unknown orderer organisation {name}; the channel has {}", .known.join(", "))]
    UnknownOrganisation { name: String, known: Vec<String> },
    #[error("specify the consenter's organisation: {}", .known.join(", "))]
    OrganisationRequired { known: Vec<String> },

    // Safety checks. The channel is unchanged.
    #[error(
        "rejected: the update changes several consenters at once, including the address or \
         server certificate of {}; change one at a time and wait until it is healthy",
        .moved.join(", ")
    )]
    SeveralConsenters { moved: Vec<String> },
    #[error(
        "rejected: {risk}. A channel without a leader cannot be repaired by an update, only by \
         setting Consensus.TickIntervalOverride on all orderers"
    )]
    DangerousRaftOptions { risk: String },
    #[error("rejected: {0}")]
    Unsafe(UnsafeChange),
    #[error(
        "rejected: the TLS certificate of the orderer at {address} differs from {file}, so the \
         other orderers would not connect to it; pass the certificate from its orderer.yaml \
         (General.TLS.Certificate or General.Cluster.ServerCertificate)"
    )]
    CertificateMismatch { address: String, file: String },
    #[error("rejected: cannot reach the new orderer at its cluster address {address}")]
    ClusterAddressUnreachable { address: String, source: DeliverError },
    #[error("rejected: the new orderer does not serve clients at {endpoint}")]
    EndpointUnreachable { endpoint: String, source: DeliverError },
    #[error("signatures are missing")]
    SignaturesMissing,
    #[error("signatures are missing, so nothing was changed")]
    SignaturesMissingBeforeJoin,

    // Submitting the update.
    /// An orderer rejected the configuration update as invalid or unauthorised.
    #[error(transparent)]
    Rejected(DeliverError),
    #[error("no orderer accepted the update:\n{}", lines(.0))]
    NotAccepted(Vec<DeliverError>),
    #[error(
        "a conflicting update was committed first, in block {block}; review it and run the \
         command again"
    )]
    Conflict { block: BlockNumber },
    #[error(
        "the update was submitted but has not taken effect after {timeout:?}; it may still be \
         committed"
    )]
    NotCommitted { timeout: Duration },
    #[error(
        "the update is in effect, but after {timeout:?} it has not reached {address}: {reason}"
    )]
    NotPropagated { timeout: Duration, address: String, reason: String },

    // Joining a new consenter.
    #[error(transparent)]
    Admin(#[from] AdminError),
    #[error("{address} failed to join the channel and was not added as a consenter")]
    JoinFailed { address: String, source: AdminError },
    #[error("{address} is now a consenter but failed to join the channel")]
    ConsenterJoinFailed { address: String, source: AdminError },
    #[error(
        "{address} is now a consenter of the system channel, but must be restarted to serve it"
    )]
    RestartRequired { address: String },
    #[error(
        "{address} has all blocks but knows no leader, because the other orderers cannot reach \
         it at that address"
    )]
    Isolated { address: String },
    /// The new orderer is still copying blocks, so its client address has not been added to the
    /// channel configuration. Repeat the operation to finish adding the orderer.
    #[error("{address} is still catching up after {timeout:?}: {height} of {target} blocks")]
    CatchingUp {
        address: String,
        is_consenter: bool,
        timeout: Duration,
        height: BlockNumber,
        target: BlockNumber,
    },
}

fn lines(errors: &[DeliverError]) -> String {
    let lines: Vec<String> = errors.iter().map(|error| error_chain(error)).collect();
    lines.join("\n")
}
