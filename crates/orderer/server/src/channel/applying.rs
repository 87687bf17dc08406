//! Applies committed Raft entries: appends their blocks to the ledger and adopts configuration
//! changes.
//!
//! Every orderer applies the same entries in the same way, so all ledgers have identical headers,
//! data and consenter metadata. This includes a quirk of Fabric: if a block's update writes
//! `ConsensusType`, its metadata repeats the `raft_index` of the previous block instead of holding
//! its own.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::StoredBlock;
use quorate_consensus::{CommittedEntry, CommittedKind, MembershipChange, Snapshot};
use quorate_fabric::block;
use quorate_fabric::config::{ChannelConfig, ConfigError, CreatedChannel, raft_config};
use quorate_fabric::proto::common::{Block, BlockHeader, ConfigEnvelope, HeaderType};
use tracing::{debug, info, warn};

use super::consenters::{Consenters, last_update};
use super::core::{Action, Channel, Halt, LOG, format_ids, timing_mismatch};
use crate::channel::Member;
use crate::channel::assembly::{self, Tip};

/// Maximum number of committed entries buffered while missing blocks are fetched. Beyond this limit
/// the buffer is dropped and its blocks are fetched too.
const MAX_BUFFERED_ENTRIES: usize = 64;

/// The state of a catch-up, which fetches blocks whose Raft entries were replaced by a snapshot.
#[derive(Debug)]
pub(super) struct CatchUp {
    /// The number of the last block to fetch.
    last: u64,
    /// Entries that were committed during the catch-up and are not applied yet.
    pub(super) buffered: VecDeque<CommittedEntry>,
}

impl CatchUp {
    /// Returns the number of the last block that the ledger lacks, including the blocks in buffered
    /// entries.
    fn last_missing_block(&self) -> u64 {
        let number = |entry: &CommittedEntry| match &entry.kind {
            CommittedKind::Data(data) => Some(Block::decode(data.clone()).ok()?.header?.number),
            CommittedKind::MembershipChange { .. } | CommittedKind::Empty => None,
        };
        self.buffered
            .iter()
            .filter_map(number)
            .fold(self.last, u64::max)
    }
}

/// Classifies a block by its effect on the orderer.
enum BlockContent {
    /// The block holds only normal messages.
    Messages,
    /// The block changes the channel's configuration.
    Config(ConfigEnvelope),
    /// The block creates another channel.
    Creation(Box<CreatedChannel>),
}

impl BlockContent {
    fn from_block(block: &Block) -> Result<Self, ConfigError> {
        let Some(parts) = block::single_message(block) else {
            return Ok(Self::Messages);
        };
        if parts.channel_header.has_type(HeaderType::Config) {
            let config = ConfigEnvelope::decode(parts.data);
            return Ok(config.map_or(Self::Messages, Self::Config));
        }
        if parts
            .channel_header
            .has_type(HeaderType::OrdererTransaction)
        {
            let created = CreatedChannel::from_parts(&parts)?;
            return Ok(Self::Creation(Box::new(created)));
        }
        Ok(Self::Messages)
    }
}

impl Channel {
    /// Applies a committed Raft entry.
    pub(super) fn apply(&mut self, committed: CommittedEntry) {
        let CommittedEntry { index, term, kind } = committed;
        match kind {
            CommittedKind::Empty => {}
            CommittedKind::Data(data) => self.apply_block(index, data),
            CommittedKind::MembershipChange { change, .. } => self.apply_membership(change),
        }
        if self.halted {
            return;
        }
        self.mark_applied(index);
        self.on_entry_applied(term);
    }

    fn mark_applied(&mut self, index: u64) {
        // During a catch-up, membership changes are applied ahead of earlier entries that are still
        // buffered.
        let has_buffered = self
            .catch_up
            .as_ref()
            .is_some_and(|catch_up| !catch_up.buffered.is_empty());
        if index > self.applied && !has_buffered {
            self.applied = index;
            self.group.applied(index);
        }
    }

    fn apply_block(&mut self, index: u64, data: Bytes) {
        let block = match Block::decode(data.clone()) {
            Ok(block) => block,
            Err(error) => {
                return self.fail(format!(
                    "the committed Raft entry {index} is not a valid block: {error}"
                ));
            }
        };
        let Some(header) = &block.header else {
            return self.fail(format!(
                "the block in the committed Raft entry {index} has no header"
            ));
        };
        let number = header.number;
        let expected = self.tip.number + 1;
        if number < expected {
            debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Got block [{number}], expect block [{expected}], this node was forced to catch up");
            return self.verify_existing_block(header);
        }
        if number > expected {
            return self.fail(format!(
                "the committed block {number} does not follow block {}, the last block in \
                 the local ledger",
                self.tip.number
            ));
        }
        if header.previous_hash.as_ref() != self.tip.hash {
            let tip = self.tip;
            return self.halt_on_fork(tip.number, &tip.hash, &header.previous_hash);
        }
        let envelopes = block
            .data
            .as_ref()
            .map(|data| data.data.clone())
            .unwrap_or_default();
        let (transition, created) = match self.block_effects(&block) {
            Ok(effects) => effects,
            Err(reason) => {
                return self.fail(format!(
                    "cannot apply the configuration block {number}: {reason}"
                ));
            }
        };
        match &transition {
            Some(transition) => {
                self.last_config = number;
                if !transition.writes_consensus_type {
                    self.raft_index = index;
                }
            }
            None => self.raft_index = index,
        }
        let consenters = transition
            .as_ref()
            .map_or(&self.consenters, |transition| &transition.consenters)
            .metadata(self.raft_index);
        let finished = assembly::finalise_block(
            block,
            self.last_config,
            &consenters,
            self.signer.as_ref(),
            self.entropy.bytes(),
        );
        let stored = match finished {
            Ok(stored) => stored,
            Err(error) => {
                return self.fail(quorate_runtime::tasks::error_chain(&error));
            }
        };
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Writing block [{number}] (Raft index: {index}) to ledger");
        self.tip = Tip::from_block(&stored);
        self.last_committed_block = number;
        let created = created.map(|created| self.request_channel_creation(created));
        self.append(stored, transition.as_ref());
        let hash = self.tip.hash;
        self.on_block_committed(number, &hash, &envelopes);
        if let Some(transition) = transition {
            self.adopt_config(transition);
        }
        if let Some(update) = created {
            self.on_update_committed(&update);
        }
        self.snapshot_if_due(index, number, data);
    }

    /// Requests a comparison of a committed block with the ledger's existing block of the same
    /// number.
    ///
    /// After a restart the ledger can be ahead of the entries that Raft has delivered. If the two
    /// blocks differ, this orderer's clients see a different chain than the clients of the other
    /// orderers.
    fn verify_existing_block(&mut self, header: &BlockHeader) {
        // If several committed blocks have the same number, every orderer uses the first.
        if header.number <= self.last_committed_block {
            return;
        }
        self.last_committed_block = header.number;
        // Because of the hash chain, comparing the newest block also covers all earlier blocks.
        self.pending_actions
            .pop_if(|action| matches!(action, Action::Compare { .. }));
        self.pending_actions.push(Action::Compare {
            number: header.number,
            hash: block::header_hash(header),
        });
    }

    /// Halts the channel because a block in the ledger differs from the committed block of the same
    /// number.
    pub(super) fn halt_on_fork(&mut self, number: u64, stored: &[u8], committed: &[u8]) {
        self.fail(format!(
            "block {number} has hash {} in the local ledger, but the channel's orderers \
             committed hash {}: these are two forks. Back up this ledger and find out which \
             fork the channel's clients have seen. To keep the other orderers' fork, run \
             `quorate channel remove` on this orderer and join the channel again. To keep \
             this fork, restore it on all orderers with `quorate orderer restore --begin-at`",
            hex::encode(stored),
            hex::encode(committed)
        ));
    }

    /// Requests that a block is appended. A new configuration is published first, so that a client
    /// that loses read access through this block does not receive the block.
    fn append(&mut self, stored: StoredBlock, transition: Option<&ConfigTransition>) {
        if let Some(transition) = transition {
            let view = self.view(&transition.config, &transition.consenters);
            self.pending_actions.push(Action::View(view));
        }
        self.pending_actions.push(Action::Append(stored));
    }

    /// Returns the configuration change that a block makes and the channel that it creates, if any.
    fn block_effects(
        &self,
        block: &Block,
    ) -> Result<(Option<ConfigTransition>, Option<Box<CreatedChannel>>), String> {
        match BlockContent::from_block(block).map_err(|error| error.to_string())? {
            BlockContent::Config(config) => Ok((Some(self.next_config(&config)?), None)),
            BlockContent::Creation(created) if self.config.consortiums().is_some() => {
                Ok((None, Some(created)))
            }
            // In an application channel, a channel creation transaction is a normal message.
            BlockContent::Creation(_) | BlockContent::Messages => Ok((None, None)),
        }
    }

    /// Requests the creation of a channel and returns the bytes that identify the creation request.
    ///
    /// The channel is created before its creation block is appended. After a crash between the two
    /// steps, the block is applied again and finds that the channel exists.
    fn request_channel_creation(&mut self, created: Box<CreatedChannel>) -> Vec<u8> {
        let (update, _) = last_update(&created.config);
        self.channels.insert(created.channel_id.clone());
        self.pending_actions.push(Action::CreateChannel(created));
        update
    }

    /// Computes the transition from the current configuration to the one in `envelope`.
    fn next_config(&self, envelope: &ConfigEnvelope) -> Result<ConfigTransition, String> {
        let config = envelope
            .config
            .clone()
            .ok_or_else(|| "the block contains no configuration".to_owned())?;
        let config = ChannelConfig::new(&self.name, config).map_err(|error| error.to_string())?;
        let options =
            raft_config::options(config.raft_metadata()).map_err(|error| error.to_string())?;
        let (update, writes_consensus_type) = last_update(envelope);
        let (consenters, membership, rotated) = if writes_consensus_type {
            let change = self
                .consenters
                .change(config.raft_metadata())
                .map_err(|error| error.to_string())?;
            (change.consenters, change.membership, change.rotated)
        } else {
            (self.consenters.clone(), None, None)
        };
        Ok(ConfigTransition {
            config: Arc::new(config),
            options,
            update,
            writes_consensus_type,
            consenters,
            membership,
            rotated,
        })
    }

    fn adopt_config(&mut self, transition: ConfigTransition) {
        if transition.options.snapshot_interval_size != self.options.snapshot_interval_size {
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Update snapshot interval size to {} bytes (was {})",
                transition.options.snapshot_interval_size, self.options.snapshot_interval_size);
        }
        let previous = std::mem::replace(&mut self.consenters, transition.consenters);
        self.config = transition.config;
        // Only these options take effect at once. The tick settings and the limit on in-flight
        // messages to a follower are fixed until the Raft group restarts.
        self.options.snapshot_interval_size = transition.options.snapshot_interval_size;
        self.options.max_inflight_blocks = transition.options.max_inflight_blocks;
        if transition.options != self.options {
            let running = raft_config::RaftOptions {
                tick_interval: self.tick,
                ..self.options
            };
            if let Some(mismatch) = timing_mismatch(&running, &transition.options) {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "If the other orderers restart before this one, {mismatch}");
            }
            for danger in transition.options.warnings() {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "After the orderers restart, {danger}. Change the channel's tick \
                     settings before restarting them");
            }
        }
        self.ordering.set_limits(self.config.batch_size());
        if let Some(id) = transition.rotated {
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Config block [{}] rotates TLS certificate of node {id}", self.tip.number);
            if id == self.raft_id {
                warn!(target: LOG, channel = %self.name, node = self.raft_id,
                    "The rotated certificate belongs to this orderer. Unless the new \
                     certificate has the same key, install it (General.TLS, General.Cluster) \
                     and restart this orderer");
            }
        }
        let mut members = self.consenters.members();
        if let Some(MembershipChange::Remove(id)) = transition.membership {
            // Stay connected to the removed consenter, because its vote is still needed to commit
            // its removal.
            members.extend(
                previous
                    .members()
                    .into_iter()
                    .filter(|member| member.id == id),
            );
        }
        if transition.writes_consensus_type {
            self.connect(members);
        }
        self.on_update_committed(&transition.update);
        if let Some(change) = transition.membership {
            let description = match change {
                MembershipChange::Add(id) => format!("adds node {id}"),
                MembershipChange::Remove(id) => format!("removes node {id}"),
            };
            info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Config block just committed {description}, pause accepting transactions till config change is applied");
            self.start_membership_change(change);
        }
    }

    fn connect(&mut self, members: Vec<Member>) {
        self.pending_actions.push(Action::Connect(members));
        self.watch_leader();
    }

    fn apply_membership(&mut self, change: MembershipChange) {
        let members = self.group.apply_membership(change);
        match change {
            MembershipChange::Add(id) => {
                info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Applied config change to add node {id}, current nodes in channel: {}", format_ids(&members))
            }
            MembershipChange::Remove(id) => {
                info!(target: LOG, channel = %self.name, node = self.raft_id,
                "Applied config change to remove node {id}, current nodes in channel: {}", format_ids(&members))
            }
        }
        if let MembershipChange::Remove(id) = change
            && !self.consenters.contains(id)
        {
            self.connect(self.consenters.members());
        }
        self.on_membership_applied(change);
    }

    fn snapshot_if_due(&mut self, index: u64, number: u64, data: Bytes) {
        self.bytes_since_snapshot += u64::try_from(data.len()).unwrap_or(u64::MAX);
        let limit = u64::from(self.options.snapshot_interval_size);
        if self.bytes_since_snapshot < limit {
            return;
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Accumulated {} bytes since last snapshot, exceeding size limit ({limit} bytes), taking snapshot at block [{number}] (index: {index}), last snapshotted block number is {}, current nodes: {}",
            self.bytes_since_snapshot, self.gauges.snapshot_block_number, format_ids(self.consenters.ids()));
        self.mark_applied(index);
        self.take_snapshot(index, number, data);
    }

    /// Takes a snapshot before `SnapshotIntervalSize` is reached, so that the shared WAL can
    /// shrink.
    pub(super) fn force_snapshot(&mut self, newest: &StoredBlock) {
        if newest.number() != self.tip.number || !self.wal_usage_exceeds(0) {
            return;
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "The WAL is too large, taking snapshot at block [{}] (index: {}) after {} bytes",
            self.tip.number, self.applied, self.bytes_since_snapshot);
        self.take_snapshot(self.applied, newest.number(), newest.encoded().clone());
    }

    fn take_snapshot(&mut self, index: u64, number: u64, data: Bytes) {
        match self.group.take_snapshot(index, data) {
            Ok(write) => {
                // Blocks must be durable in the ledger before the WAL discards their entries.
                self.pending_actions.push(Action::SyncBlocks);
                self.pending_actions.push(Action::Persist {
                    number: None,
                    write,
                });
                if let Some(snapshot) = self.group.snapshot() {
                    self.pending_actions
                        .push(Action::SaveSnapshot(snapshot.clone()));
                }
                self.bytes_since_snapshot = 0;
                self.gauges.snapshot_block_number = number;
            }
            Err(error) => warn!(target: LOG, channel = %self.name, node = self.raft_id,
                "Failed to take a snapshot at block [{number}]: {error}"),
        }
    }

    // ---- catching up
    // --------------------------------------------------------------------------------------------

    /// Applies a Raft snapshot, and starts a catch-up if the ledger lacks blocks that the snapshot
    /// covers.
    pub(super) fn apply_snapshot(&mut self, snapshot: &Snapshot) {
        let header = match Block::decode(snapshot.data.clone()) {
            Ok(Block {
                header: Some(header),
                ..
            }) => header,
            _ => {
                return self.fail(format!(
                    "the snapshot at Raft index {} does not contain a valid block",
                    snapshot.index
                ));
            }
        };
        let number = header.number;
        if let Some(catch_up) = &mut self.catch_up {
            catch_up
                .buffered
                .retain(|buffered| buffered.index > snapshot.index);
        }
        self.on_entry_applied(snapshot.term);
        if snapshot.index > self.applied {
            self.applied = snapshot.index;
            self.group.applied(snapshot.index);
        }
        self.gauges.snapshot_block_number = self.gauges.snapshot_block_number.max(number);
        if number <= self.tip.number {
            debug!(target: LOG, channel = %self.name, node = self.raft_id,
                "Snapshot is at block [{number}], local block number is {}, no sync needed", self.tip.number);
            return self.verify_existing_block(&header);
        }
        self.bytes_since_snapshot = 0;
        self.fetch_up_to(number);
    }

    /// Halts the channel after the removal of this orderer from the Raft group was committed.
    pub(super) fn halt_after_removal(&mut self) {
        // On `Halt::Removed` the registrar discards the Raft state, and it starts a fresh group if
        // the ledger still lists this orderer as a consenter. So if the block that removes this
        // orderer is among the missing blocks, it must be fetched first.
        let halt = match &self.catch_up {
            Some(catch_up) if self.consenters.contains(self.raft_id) => {
                Halt::Evicted(catch_up.last_missing_block())
            }
            _ => Halt::Removed,
        };
        self.halt(halt);
    }

    pub(super) fn fetch_up_to(&mut self, last: u64) {
        let buffered = self
            .catch_up
            .take()
            .map(|catch_up| catch_up.buffered)
            .unwrap_or_default();
        self.catch_up = Some(CatchUp { last, buffered });
        let first = self.tip.number + 1;
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Catching up with snapshot taken at block [{last}], starting from block [{first}]");
        self.pending_actions.push(Action::CatchUp { first, last });
    }

    /// Applies a committed entry, or buffers it during a catch-up. If the buffer overflows, its
    /// blocks are fetched with the other missing blocks instead.
    pub(super) fn apply_or_buffer(&mut self, committed: CommittedEntry) {
        let Some(catch_up) = &mut self.catch_up else {
            return self.apply(committed);
        };
        catch_up.buffered.push_back(committed);
        if catch_up.buffered.len() <= MAX_BUFFERED_ENTRIES {
            return;
        }
        let last = catch_up.last_missing_block();
        let buffered = std::mem::take(&mut catch_up.buffered);
        if let Some(newest) = buffered.back() {
            self.mark_applied(newest.index);
            // This may be the first entry of this leader's term, which must be applied before the
            // leader accepts requests.
            self.on_entry_applied(newest.term);
        }
        self.fetch_up_to(last);
    }

    /// Appends blocks that were pulled from other orderers, keeping those orderers' signatures.
    pub(super) fn on_blocks_pulled(&mut self, blocks: Vec<StoredBlock>) {
        for block in blocks {
            let Some(catch_up) = &self.catch_up else {
                return;
            };
            if block.number() <= self.tip.number || block.number() > catch_up.last {
                // The block answers an earlier fetch that has been superseded.
                continue;
            }
            if let Err(reason) = self.append_pulled_block(block) {
                return self.fail(reason);
            }
        }
        let done = self
            .catch_up
            .as_ref()
            .is_some_and(|catch_up| catch_up.last <= self.tip.number);
        if !done {
            return;
        }
        info!(target: LOG, channel = %self.name, node = self.raft_id,
            "Finished syncing with cluster up to and including block [{}]", self.tip.number);
        let buffered = self
            .catch_up
            .take()
            .map(|catch_up| catch_up.buffered)
            .unwrap_or_default();
        for committed in buffered {
            if self.halted {
                return;
            }
            self.apply(committed);
        }
    }

    fn append_pulled_block(&mut self, stored: StoredBlock) -> Result<(), String> {
        let number = stored.number();
        if number != self.tip.number + 1 || stored.header().previous_hash.as_ref() != self.tip.hash
        {
            return Err(format!(
                "the fetched block {number} does not follow block {}, the last block in the \
                 local ledger",
                self.tip.number
            ));
        }
        let block = stored.block();
        let metadata = block::consenter_metadata(&block).map_err(|error| {
            format!("cannot read the metadata of the fetched block {number}: {error}")
        })?;
        let (mut transition, created) = self.block_effects(&block).map_err(|reason| {
            format!("cannot apply the fetched configuration block {number}: {reason}")
        })?;
        if let Some(transition) = &mut transition {
            if transition.writes_consensus_type {
                transition.consenters =
                    Consenters::new(metadata.as_ref(), transition.config.raft_metadata())
                        .map_err(|error| error.to_string())?;
            }
            // Raft has already committed the membership change of this block.
            transition.membership = None;
        }
        self.tip = Tip::from_block(&stored);
        let created = created.map(|created| self.request_channel_creation(created));
        self.append(stored, transition.as_ref());
        if let Some(data) = &block.data {
            let hash = self.tip.hash;
            self.on_block_committed(number, &hash, &data.data);
        }
        if let Some(metadata) = &metadata {
            self.raft_index = metadata.raft_index;
        }
        if let Some(update) = created {
            self.on_update_committed(&update);
        }
        if let Some(transition) = transition {
            self.last_config = number;
            self.adopt_config(transition);
        }
        Ok(())
    }
}

/// The changes that a configuration block makes to a channel.
struct ConfigTransition {
    config: Arc<ChannelConfig>,
    options: raft_config::RaftOptions,
    /// The bytes that identify the configuration update.
    update: Vec<u8>,
    writes_consensus_type: bool,
    consenters: Consenters,
    membership: Option<MembershipChange>,
    rotated: Option<u64>,
}
