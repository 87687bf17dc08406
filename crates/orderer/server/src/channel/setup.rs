//! The initial state from which a channel's state machine is constructed.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_blockstore::StoredBlock;
use quorate_consensus::{Group, LogIndex, RaftId};
use quorate_fabric::config::{ChannelConfig, ConfigError};
use quorate_fabric::msp::Signer;
use quorate_fabric::{BlockNumber, block};
use quorate_runtime::entropy::Entropy;

use super::checks::ValidationRules;
use super::consenters::ConsentersError;
use crate::config::ChannelOptions;

/// The initial state and the dependencies of a [`Channel`](super::Channel).
pub struct ChannelSetup {
    /// This orderer's Raft ID in the channel.
    pub raft_id: RaftId,
    /// The channel configuration in effect at the newest block.
    pub config: Arc<ChannelConfig>,
    /// The newest block in the ledger.
    pub newest: Arc<StoredBlock>,
    /// The number of the channel's newest configuration block.
    pub last_config: BlockNumber,
    /// The total size in bytes of the Raft entries after the newest snapshot.
    pub bytes_since_snapshot: u64,
    /// The number of the block in the channel's newest Raft snapshot, or 0 if there is none.
    pub snapshot_block: BlockNumber,
    /// The Raft group, which is newly created, recovered from the WAL, or about to join.
    pub group: Group,
    /// Whether the Raft group is newly created, rather than recovered or joining.
    pub is_new_group: bool,
    /// Signs blocks and configuration envelopes.
    pub signer: Arc<dyn Signer>,
    /// The source of the nonces in the blocks and configuration envelopes that this orderer signs.
    pub entropy: Entropy,
    /// The settings with which the channel revalidates messages after a configuration change.
    pub rules: ValidationRules,
    /// This orderer's settings for all channels.
    pub options: ChannelOptions,
    /// For a system channel, the names of the existing channels, which cannot be created again.
    pub channels: BTreeSet<String>,
}

/// An error in constructing a [`Channel`](super::Channel).
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The Raft options in the channel configuration are invalid.
    #[error("the channel configuration has invalid Raft options")]
    Options(#[from] ConfigError),
    /// The block metadata and the configuration disagree on the consenters.
    #[error("cannot determine the channel's consenter set")]
    Consenters(#[from] ConsentersError),
    /// The metadata of the newest block cannot be decoded.
    #[error("cannot read the metadata of the newest block")]
    Metadata(#[from] block::BlockError),
}

/// Returns the last Raft index that is certainly applied to a ledger that ends with block `newest`.
/// A recovered group resumes after this index. Later entries may have been applied too, and are
/// skipped when Raft delivers them again.
///
/// # Errors
/// Returns an error if the block's metadata cannot be decoded.
pub fn applied_index(newest: &StoredBlock) -> Result<LogIndex, block::BlockError> {
    Ok(block::consenter_metadata(&newest.block())?
        .map_or(LogIndex::ZERO, |metadata| LogIndex(metadata.raft_index)))
}
