//! Validates the configuration block with which an orderer joins a channel.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_fabric::config::{self, ChannelConfig, ETCDRAFT, raft_config};
use quorate_fabric::envelope::{EnvelopeParts, RawEnvelope, WireError};
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_identity::UnixTime;

use super::RegistrarContext;
use crate::api::participation::JoinError;

/// A validated configuration block with which a channel can be joined.
pub(crate) struct JoinBlock {
    pub(crate) channel: String,
    pub(crate) block: StoredBlock,
    pub(crate) config: Arc<ChannelConfig>,
    /// Whether the configuration lists this orderer as a consenter.
    pub(crate) is_member: bool,
}

impl JoinBlock {
    /// Decodes and validates a join block.
    ///
    /// Signatures are not verified, because the operator who joins the channel trusts the block's
    /// source. Blocks that are pulled later are verified against it.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a usable configuration block of an etcdraft channel.
    pub(super) fn validate(bytes: Bytes, context: &RegistrarContext) -> Result<Self, JoinError> {
        let now = UnixTime(context.clock.now_seconds());
        Self::validate_at(bytes, now, |config| context.is_member(config))
    }

    /// Like [`Self::validate`], without a running orderer.
    pub(crate) fn validate_at(
        bytes: Bytes,
        now: UnixTime,
        is_member: impl FnOnce(&ChannelConfig) -> bool,
    ) -> Result<Self, JoinError> {
        let block = Block::decode(bytes.clone())
            .map_err(|_| JoinError::NotABlock(WireError::Malformed.to_string()))?;
        let invalid = |reason: &str| JoinError::InvalidBlock(reason.to_owned());
        if !block::is_config(&block) {
            return Err(invalid("block is not a config block"));
        }
        if block.header.is_none() {
            return Err(invalid("block has no header"));
        }
        if block.metadata.as_ref().is_none_or(|all| all.metadata.is_empty()) {
            return Err(invalid("invalid block: does not have metadata"));
        }
        if block::check_data_hash(&block).is_err() {
            return Err(invalid(
                "invalid block: Header.DataHash is different from Hash(block.Data)",
            ));
        }
        if config::is_system_channel(&block) && !config::has_orderer_group(&block) {
            // Fabric v3 returns this error for every system channel. Here it applies only to a
            // system channel without orderers.
            return Err(invalid(
                "invalid config: contains consortiums: system channel not supported",
            ));
        }
        let config = ChannelConfig::from_block(&block).map_err(|error| {
            if error.is_incompatible() {
                JoinError::Failed(format!(
                    "failed creating ledger resources: error checking bundle for channel: \
                     {}: {error}",
                    channel_name(&block)
                ))
            } else {
                invalid(&error.to_string())
            }
        })?;
        if config.application().is_none() && config.consortiums().is_none() {
            return Err(invalid(
                "invalid config: must have at least one of application or consortiums",
            ));
        }
        if config.consensus_type() != ETCDRAFT {
            return Err(JoinError::Failed(config.explain_consensus_type(format!(
                "failed to find a consenter for consensus type: {}",
                config.consensus_type()
            ))));
        }
        raft_config::check(&config, now).map_err(|error| {
            JoinError::Failed(format!(
                "failed to determine cluster membership from join-block: failed to validate \
                 config metadata of ordering config: {error}"
            ))
        })?;
        let channel = config.channel_id().to_owned();
        let block = StoredBlock::new(&block).map_err(|error| invalid(&error.to_string()))?;
        let is_member = is_member(&config);
        Ok(Self { channel, block, config: Arc::new(config), is_member })
    }

    /// Returns the number of the join block, which the ledger must reach before onboarding is
    /// complete.
    pub(crate) fn number(&self) -> BlockNumber {
        self.block.number()
    }
}

/// Returns the channel name from the block's first envelope, for error messages about an invalid
/// configuration.
fn channel_name(block: &Block) -> String {
    let first = block.data.as_ref().and_then(|data| data.data.first());
    first
        .and_then(|bytes| RawEnvelope::decode(bytes.clone()).ok())
        .and_then(|envelope| EnvelopeParts::parse(&envelope).ok())
        .map_or_else(String::new, |parts| parts.channel_header.channel_id)
}
