//! Block application: appends committed and fetched blocks to the ledger, and owns the state that
//! follows from them, such as the configuration and the consenters.
//!
//! Every orderer applies the same entries in the same way, so all ledgers have identical headers,
//! data and consenter metadata. This includes a quirk of Fabric: if a block's update writes
//! `ConsensusType`, its metadata repeats the `raft_index` of the previous block instead of holding
//! its own.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_consensus::{LogIndex, MembershipChange, RaftId, Snapshot};
use quorate_fabric::BlockNumber;
use quorate_fabric::block::{self, BlockError};
use quorate_fabric::config::raft_config::{self, RaftOptions};
use quorate_fabric::config::{ChannelConfig, ConfigError, CreatedChannel};
use quorate_fabric::envelope::RawEnvelope;
use quorate_fabric::msp::Signer;
use quorate_fabric::proto::common::{Block, BlockHeader, ConfigEnvelope, HeaderType};
use quorate_identity::UnixTime;
use quorate_runtime::entropy::Entropy;

use super::assembly::{self, AssemblyError, Tip};
use super::checks::{self, Rejection, UpdateContext, ValidationRules};
use super::consenters::{Change, Consenters, ConsentersError, Member, last_update};
use super::events::{Action, View};
use super::label::{Label, log};
use super::outbox::Outbox;
use super::setup::{ChannelSetup, SetupError};
use super::timing::Timing;

/// The reason why a block cannot be appended to the ledger. The channel must halt.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("the committed Raft entry {0} is not a valid block")]
    InvalidEntry(LogIndex, #[source] prost::DecodeError),
    #[error("the block in the committed Raft entry {0} has no header")]
    NoHeader(LogIndex),
    #[error("the snapshot at Raft index {0} does not contain a valid block")]
    InvalidSnapshot(LogIndex),
    #[error(
        "the committed block {number} does not follow block {tip}, the last block in the local \
         ledger"
    )]
    CommittedGap { number: BlockNumber, tip: BlockNumber },
    #[error(
        "the fetched block {number} does not follow block {tip}, the last block in the local \
         ledger"
    )]
    FetchedGap { number: BlockNumber, tip: BlockNumber },
    #[error(
        "block {number} has hash {} in the local ledger, but the channel's orderers \
         committed hash {}: these are two forks. Back up this ledger and find out which \
         fork the channel's clients have seen. To keep the other orderers' fork, run \
         `quorate channel remove` on this orderer and join the channel again. To keep \
         this fork, restore it on all orderers with `quorate orderer restore --begin-at`",
        hex::encode(.stored),
        hex::encode(.committed)
    )]
    Fork { number: BlockNumber, stored: [u8; 32], committed: Vec<u8> },
    #[error("cannot apply the configuration block {0}")]
    CommittedConfig(BlockNumber, #[source] ConfigBlockError),
    #[error("cannot apply the fetched configuration block {0}")]
    FetchedConfig(BlockNumber, #[source] ConfigBlockError),
    #[error("cannot read the metadata of the fetched block {0}")]
    FetchedMetadata(BlockNumber, #[source] BlockError),
    #[error(transparent)]
    Consenters(#[from] ConsentersError),
    #[error(transparent)]
    Assembly(#[from] AssemblyError),
}

/// The reason why a block's configuration is unusable.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigBlockError {
    #[error("the block contains no configuration")]
    Missing,
    #[error(transparent)]
    Invalid(#[from] ConfigError),
    #[error(transparent)]
    Consenters(#[from] ConsentersError),
}

/// The changes that a just-appended block requires in the rest of the channel's state machine.
pub(super) struct AppendedBlock {
    pub envelopes: Vec<Bytes>,
    /// The bytes that identify the block's configuration update or channel creation request.
    pub update: Option<Vec<u8>>,
    /// The consenters to connect to from now on, if the block's update writes `ConsensusType`.
    pub members: Option<Vec<Member>>,
    /// The addition or removal of a member that the block requires Raft to commit next, if any.
    pub membership: Option<MembershipChange>,
}

/// Classifies a block by its effect on the orderer.
enum BlockContent {
    /// The block holds only normal messages.
    Messages,
    /// The block changes the channel's configuration.
    Config(Box<ConfigTransition>),
    /// The block creates another channel.
    Creation(Box<CreatedChannel>),
}

/// The changes that a configuration block makes to a channel.
struct ConfigTransition {
    config: Arc<ChannelConfig>,
    options: RaftOptions,
    /// The encoded configuration update, by which its waiting submitters are found.
    update: Vec<u8>,
    /// The change to the consenters, or `None` if the update does not write `ConsensusType`.
    change: Option<Change>,
}

/// A channel's configuration and consenters as of the newest block issued for writing to its
/// ledger.
pub(super) struct Chain {
    label: Label,
    signer: Arc<dyn Signer>,
    entropy: Entropy,
    rules: ValidationRules,
    timing: Timing,
    config: Arc<ChannelConfig>,
    options: RaftOptions,
    consenters: Consenters,
    tip: Tip,
    last_config: BlockNumber,
    /// The Raft log index that the newest block's consenter metadata records.
    raft_index: LogIndex,
    /// The number of the newest block that Raft has delivered as committed since the channel
    /// started. The ledger may be ahead of it.
    last_committed_block: BlockNumber,
    /// For a system channel, the channels that existed at startup and those that its blocks have
    /// created since.
    channels: BTreeSet<String>,
}

impl Chain {
    pub(super) fn new(label: Label, setup: &ChannelSetup) -> Result<Self, SetupError> {
        let options = raft_config::options(setup.config.raft_metadata())?;
        let metadata = block::consenter_metadata(&setup.newest.block())?;
        let consenters = Consenters::new(metadata.as_ref(), setup.config.raft_metadata())?;
        Ok(Self {
            timing: Timing::new(&label, &options, setup.options.tick_interval_override),
            label,
            signer: setup.signer.clone(),
            entropy: setup.entropy.clone(),
            rules: setup.rules,
            config: setup.config.clone(),
            options,
            consenters,
            tip: Tip::from_block(&setup.newest),
            last_config: setup.last_config,
            raft_index: metadata.map_or(LogIndex::ZERO, |metadata| LogIndex(metadata.raft_index)),
            last_committed_block: BlockNumber::ZERO,
            channels: setup.channels.clone(),
        })
    }

    pub(super) fn config(&self) -> &ChannelConfig {
        &self.config
    }

    pub(super) fn options(&self) -> &RaftOptions {
        &self.options
    }

    pub(super) fn timing(&self) -> Timing {
        self.timing
    }

    pub(super) fn consenters(&self) -> &Consenters {
        &self.consenters
    }

    pub(super) fn tip(&self) -> Tip {
        self.tip
    }

    /// Publishes what message validation needs: the channel configuration, the consenters, and the
    /// `active` consenters, which have recently responded to the leader.
    pub(super) fn publish_view(&self, active: &[RaftId], outbox: &mut Outbox) {
        outbox.push(Action::PublishView(View {
            config: self.config.clone(),
            consenters: self.consenters.ids().into(),
            active: active.into(),
        }));
    }

    /// Validates a normal message against the current configuration.
    pub(super) fn validate_normal(
        &self,
        envelope: &RawEnvelope,
        now: UnixTime,
    ) -> Result<(), Rejection> {
        checks::validate_normal(&self.config, envelope, &self.rules, now)
    }

    /// Validates a configuration message against the current configuration, and returns the
    /// envelope to order instead of it.
    pub(super) fn revalidate_config(
        &self,
        envelope: &RawEnvelope,
        active: &[RaftId],
        now: UnixTime,
    ) -> Result<RawEnvelope, Rejection> {
        let context = UpdateContext {
            config: &self.config,
            consenters: self.consenters.ids(),
            active,
            signer: self.signer.as_ref(),
            entropy: &self.entropy,
        };
        checks::revalidate_config(&context, envelope, &self.rules, now)
    }

    /// Rejects a request to create a channel that exists.
    pub(super) fn check_not_duplicate(&self, envelope: &RawEnvelope) -> Result<(), Rejection> {
        checks::check_not_duplicate(envelope, &self.channels)
    }

    /// Returns the Raft index in the newest block's metadata.
    pub(super) fn raft_index(&self) -> LogIndex {
        self.raft_index
    }

    /// Signs and appends the block in the committed Raft entry at `index`. Returns `None` if the
    /// ledger already has a block with that number.
    pub(super) fn append_committed(
        &mut self,
        index: LogIndex,
        data: Bytes,
        active: &[RaftId],
        outbox: &mut Outbox,
    ) -> Result<Option<AppendedBlock>, ApplyError> {
        let block = Block::decode(data).map_err(|error| ApplyError::InvalidEntry(index, error))?;
        let header = block.header.as_ref().ok_or(ApplyError::NoHeader(index))?;
        let number = BlockNumber(header.number);
        let tip = self.tip.number;
        if number <= tip {
            log!(
                debug,
                self.label,
                "Got block [{number}], expect block [{}], this node was forced to catch up",
                tip + 1
            );
            self.verify_existing_block(header, outbox);
            return Ok(None);
        }
        if number > tip + 1 {
            return Err(ApplyError::CommittedGap { number, tip });
        }
        if header.previous_hash.as_ref() != self.tip.hash {
            return Err(ApplyError::Fork {
                number: tip,
                stored: self.tip.hash,
                committed: header.previous_hash.to_vec(),
            });
        }
        let envelopes = block.data.clone().unwrap_or_default().data;
        let content =
            self.classify(&block).map_err(|error| ApplyError::CommittedConfig(number, error))?;
        let (last_config, change) = match &content {
            BlockContent::Config(next) => (number, next.change.as_ref()),
            _ => (self.last_config, None),
        };
        // As in Fabric, a block that writes the consensus type repeats the previous Raft index.
        if change.is_none() {
            self.raft_index = index;
        }
        let consenters = change.map_or(&self.consenters, |change| &change.consenters);
        let metadata = consenters.metadata(self.raft_index);
        let signer = self.signer.as_ref();
        let nonce = self.entropy.bytes();
        let stored = assembly::finalise_block(block, last_config, &metadata, signer, nonce)?;
        log!(info, self.label, "Writing block [{number}] (Raft index: {index}) to ledger");
        self.last_committed_block = number;
        let appended = self.append(stored, envelopes, content, active, outbox);
        Ok(Some(appended))
    }

    /// Appends a block that was fetched from another orderer, keeping that orderer's signature.
    pub(super) fn append_fetched(
        &mut self,
        stored: StoredBlock,
        active: &[RaftId],
        outbox: &mut Outbox,
    ) -> Result<AppendedBlock, ApplyError> {
        let number = stored.number();
        let tip = self.tip.number;
        if number != tip + 1 || stored.header().previous_hash.as_ref() != self.tip.hash {
            return Err(ApplyError::FetchedGap { number, tip });
        }
        let block = stored.block();
        let metadata = block::consenter_metadata(&block)
            .map_err(|error| ApplyError::FetchedMetadata(number, error))?;
        let mut content =
            self.classify(&block).map_err(|error| ApplyError::FetchedConfig(number, error))?;
        if let BlockContent::Config(next) = &mut content
            && let Some(change) = &mut next.change
        {
            change.consenters = Consenters::new(metadata.as_ref(), next.config.raft_metadata())?;
            // Raft has already committed the membership change of this block.
            change.membership = None;
        }
        if let Some(metadata) = metadata {
            self.raft_index = LogIndex(metadata.raft_index);
        }
        let envelopes = block.data.unwrap_or_default().data;
        Ok(self.append(stored, envelopes, content, active, outbox))
    }

    /// Returns the number of the block in `snapshot`. If the ledger has a block with that number,
    /// requests a comparison of the two blocks' hashes to detect a fork.
    pub(super) fn check_snapshot(
        &mut self,
        snapshot: &Snapshot,
        outbox: &mut Outbox,
    ) -> Result<BlockNumber, ApplyError> {
        let block = Block::decode(snapshot.data.clone()).ok();
        let header = block.and_then(|block| block.header);
        let header = header.ok_or(ApplyError::InvalidSnapshot(snapshot.index))?;
        let number = BlockNumber(header.number);
        let tip = self.tip.number;
        if number <= tip {
            log!(
                debug,
                self.label,
                "Snapshot is at block [{number}], local block number is {tip}, no sync needed"
            );
            self.verify_existing_block(&header, outbox);
        }
        Ok(number)
    }

    /// Requests a comparison of a committed block with the ledger's existing block of the same
    /// number.
    ///
    /// After a restart the ledger can be ahead of the entries that Raft has delivered. If the two
    /// blocks differ, this orderer's clients see a different chain than the clients of the other
    /// orderers.
    fn verify_existing_block(&mut self, header: &BlockHeader, outbox: &mut Outbox) {
        // If several committed blocks have the same number, every orderer uses the first.
        let number = BlockNumber(header.number);
        if number > self.last_committed_block {
            self.last_committed_block = number;
            outbox.compare(number, block::header_hash(header));
        }
    }

    fn classify(&self, block: &Block) -> Result<BlockContent, ConfigBlockError> {
        let Some(parts) = block::single_message(block) else {
            return Ok(BlockContent::Messages);
        };
        let header = &parts.channel_header;
        if header.has_type(HeaderType::Config) {
            if let Ok(envelope) = ConfigEnvelope::decode(parts.data) {
                return Ok(BlockContent::Config(Box::new(self.transition(&envelope)?)));
            }
        } else if header.has_type(HeaderType::OrdererTransaction) {
            let created = CreatedChannel::from_parts(&parts)?;
            // In an application channel, a channel creation transaction is a normal message.
            if self.config.consortiums().is_some() {
                return Ok(BlockContent::Creation(Box::new(created)));
            }
        }
        Ok(BlockContent::Messages)
    }

    fn transition(&self, envelope: &ConfigEnvelope) -> Result<ConfigTransition, ConfigBlockError> {
        let config = envelope.config.clone().ok_or(ConfigBlockError::Missing)?;
        let config = ChannelConfig::new(self.label.channel(), config)?;
        let options = raft_config::options(&raft_config::metadata(&config)?)?;
        let (update, writes_consensus_type) = last_update(envelope);
        let change = writes_consensus_type.then(|| self.consenters.change(config.raft_metadata()));
        Ok(ConfigTransition {
            config: Arc::new(config),
            options,
            update,
            change: change.transpose()?,
        })
    }

    fn append(
        &mut self,
        stored: StoredBlock,
        envelopes: Vec<Bytes>,
        content: BlockContent,
        active: &[RaftId],
        outbox: &mut Outbox,
    ) -> AppendedBlock {
        self.tip = Tip::from_block(&stored);
        let mut appended =
            AppendedBlock { envelopes, update: None, members: None, membership: None };
        match content {
            BlockContent::Messages => {}
            BlockContent::Creation(created) => {
                appended.update = Some(last_update(&created.config).0);
                self.channels.insert(created.channel_id.clone());
                // The channel is created before its creation block is appended. After a crash
                // between the two steps, the block is applied again and finds the channel.
                outbox.push(Action::CreateChannel(created));
            }
            BlockContent::Config(next) => {
                self.last_config = self.tip.number;
                self.config = next.config;
                self.adopt_options(&next.options);
                appended.update = Some(next.update);
                if let Some(change) = next.change {
                    appended.membership = change.membership;
                    appended.members = Some(self.adopt_consenters(change));
                }
                // Publish the configuration first, so that a client that loses read access through
                // this block does not receive the block.
                self.publish_view(active, outbox);
            }
        }
        outbox.push(Action::Append(stored));
        appended
    }

    fn adopt_options(&mut self, next: &RaftOptions) {
        if next.snapshot_interval_size != self.options.snapshot_interval_size {
            log!(
                info,
                self.label,
                "Update snapshot interval size to {} bytes (was {})",
                next.snapshot_interval_size,
                self.options.snapshot_interval_size
            );
        }
        // Only these options take effect at once. The tick settings and the limit on in-flight
        // messages to a follower are fixed until the Raft group restarts.
        self.options.snapshot_interval_size = next.snapshot_interval_size;
        self.options.max_inflight_blocks = next.max_inflight_blocks;
        if *next != self.options {
            self.timing.warn_about_restart(&self.label, next);
        }
    }

    /// Replaces the consenter set, and returns the members that the cluster transport now needs.
    fn adopt_consenters(&mut self, change: Change) -> Vec<Member> {
        let previous = std::mem::replace(&mut self.consenters, change.consenters);
        if let Some(id) = change.rotated {
            log!(
                info,
                self.label,
                "Config block [{}] rotates TLS certificate of node {id}",
                self.tip.number
            );
            if id == self.label.raft_id() {
                log!(
                    warn,
                    self.label,
                    "The rotated certificate belongs to this orderer. Unless the new \
                     certificate has the same key, install it (General.TLS, General.Cluster) \
                     and restart this orderer"
                );
            }
        }
        let mut members = self.consenters.members();
        if let Some(MembershipChange::Remove(id)) = change.membership {
            // Stay connected to the removed consenter, because its vote is still needed to commit
            // its removal.
            let previous = previous.members().into_iter();
            members.extend(previous.filter(|member| member.id == id));
        }
        members
    }
}
