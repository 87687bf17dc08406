//! The life cycle of the system channel: bootstrapping or joining it, creating channels, and
//! removing it.
//!
//! The system channel is the channel whose configuration has consortiums. Its block comes from
//! `General.BootstrapFile` or the participation API. Like any join block, it stays on disk until
//! onboarding is complete, so onboarding can resume after a crash.
//!
//! A block that creates a channel is appended only after the new channel has its genesis block and
//! is running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use quorate_blockstore::{Ledgers, StoreError, StoredBlock};
use quorate_fabric::config::{self, ChannelConfig, ETCDRAFT, raft_config};
use quorate_fabric::proto::common::Block;
use quorate_fabric::{BlockNumber, block};
use quorate_runtime::tasks::{blocking, error_chain};
use tracing::{error, info};

use super::error::{ChannelError, try_blocking};
use super::follower::FollowTarget;
use super::inactive::{Inactive, InactiveStatus};
use super::join::JoinBlock;
use super::task::{RegistrarTask, STOP_TIMEOUT, erase_channel};
use super::{ChannelRole, LOG, RegistrarError, onboarding};
use crate::api::participation::RemoveError;

/// A summary of the validated block in `General.BootstrapFile`.
#[derive(Debug, Clone)]
pub(crate) struct BootstrapBlock {
    /// The system channel's name.
    pub channel: String,
    /// The bootstrap block's number: 0 starts a new network, and any other joins an existing one.
    pub number: BlockNumber,
}

/// The reason why a file cannot be used as a bootstrap block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapError {
    /// The bootstrap file cannot be decoded as a block.
    #[error("it is not a block")]
    NotABlock,
    /// The bootstrap block is not a configuration block, or its configuration is invalid.
    #[error("{0}")]
    Unusable(String),
    /// The bootstrap block belongs to an application channel instead of a system channel.
    #[error(
        "the block isn't a system channel block because it lacks ConsortiumsConfig; to start \
         without a system channel, set General.BootstrapMethod to none and join the channel with \
         osnadmin or quorate channel join"
    )]
    NoConsortiums,
}

impl BootstrapBlock {
    /// Validates the contents of a bootstrap file. Signatures are not verified, because the
    /// operator who configures the file trusts it.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid configuration block of an etcdraft system
    /// channel.
    pub(crate) fn validate(bytes: &Bytes) -> Result<Self, BootstrapError> {
        let unusable =
            |reason: &dyn std::fmt::Display| BootstrapError::Unusable(reason.to_string());
        let block = Block::decode(bytes.clone()).map_err(|_| BootstrapError::NotABlock)?;
        let config = ChannelConfig::from_block(&block).map_err(|error| unusable(&error))?;
        if config.consortiums().is_none() {
            return Err(BootstrapError::NoConsortiums);
        }
        if config.consensus_type() != ETCDRAFT {
            return Err(BootstrapError::Unusable(format!(
                "the consensus type is {}, but this orderer supports only {ETCDRAFT}",
                config.consensus_type()
            )));
        }
        // Detect these errors now rather than after the services have started.
        raft_config::options(config.raft_metadata()).map_err(|error| unusable(&error))?;
        block::check_data_hash(&block).map_err(|error| unusable(&error))?;
        let stored = StoredBlock::new(&block).map_err(|error| unusable(&error))?;
        Ok(Self { channel: config.channel_id().to_owned(), number: stored.number() })
    }
}

impl RegistrarTask {
    /// Finds the system channel and completes its onboarding. This must happen before any channel
    /// is opened.
    pub(super) async fn open_system(&mut self) -> Result<(), RegistrarError> {
        let ledgers = self.context.ledgers.clone();
        let (found, mut joins) = blocking("find system channel", move || {
            let joins = ledgers.join_blocks()?;
            Ok::<_, StoreError>((system_channels(&ledgers, &joins)?, joins))
        })
        .await??;
        if found.len() > 1 {
            return Err(RegistrarError::SystemChannels(found.into_iter().collect()));
        }
        let Some(name) = found.into_iter().next() else {
            return Ok(());
        };
        if let Some(bytes) = joins.remove(&name) {
            let unusable = |reason: String| RegistrarError::SystemChannel {
                channel: name.clone(),
                reason: format!("its join block is invalid: {reason}"),
            };
            let join = JoinBlock::validate(bytes, &self.context)
                .map_err(|reason| unusable(reason.to_string()))?;
            if join.channel != name {
                let reason = format!("the block belongs to channel {}", join.channel);
                return Err(unusable(reason));
            }
            self.initialise_system_ledger(join).await?;
        }
        let ledgers = self.context.ledgers.clone();
        let channel = name.clone();
        let genesis = blocking("read genesis block", move || {
            // The genesis block may have been pruned. It is needed only for the log message.
            ledgers.get(&channel).ok()??.read(BlockNumber::ZERO).ok()?
        })
        .await?;
        if let Some(genesis) = genesis {
            info!(target: LOG,
                "Starting system channel '{name}' with genesis block hash {} and orderer type \
                 {ETCDRAFT}",
                hex::encode(genesis.header_hash()));
        }
        self.system = Some(name);
        Ok(())
    }

    /// Builds the system channel's ledger from its join block, then deletes the join block.
    async fn initialise_system_ledger(&mut self, join: JoinBlock) -> Result<(), RegistrarError> {
        let name = join.channel.clone();
        info!(target: LOG,
            "Join-block was found for the system channel: {name}, number: {}", join.number());
        let ledgers = self.context.ledgers.clone();
        if join.number() == BlockNumber::ZERO {
            let ledgers = ledgers.clone();
            let channel = name.clone();
            blocking("write genesis block", move || {
                let store = ledgers.get_or_create(&channel)?;
                if store.height() == BlockNumber::ZERO {
                    store.append(&join.block)?;
                }
                store.sync()
            })
            .await??;
            info!(target: LOG, "Initialized the system channel '{name}' from bootstrap block");
        } else {
            onboarding::onboard(&self.context, join).await?;
        }
        blocking("remove join block", move || ledgers.remove_join_block(&name)).await??;
        Ok(())
    }

    /// Joins a system channel, which stays inactive until the next restart.
    pub(super) async fn join_system(
        &mut self,
        join: JoinBlock,
    ) -> Result<ChannelRole, ChannelError> {
        let name = join.channel.clone();
        info!(target: LOG,
            "Joining system channel '{name}', with config block number: {}", join.number());
        let ledgers = self.context.ledgers.clone();
        let channel = name.clone();
        let number = join.number();
        let block = join.block;
        let config = join.config;
        let opened = try_blocking("write genesis block", move || {
            let store = ledgers.get_or_create(&channel)?;
            if number == BlockNumber::ZERO {
                store.append(&block)?;
                store.sync()?;
            }
            Ok::<_, StoreError>(store)
        });
        let store = opened.await?;
        self.system = Some(name);
        info!(target: LOG, "System channel creation pending: server requires restart!");
        let inactive = Inactive::new(store, config, InactiveStatus::AwaitingRestart);
        Ok(ChannelRole::Inactive(Arc::new(inactive)))
    }

    /// Starts a channel that the system channel created. Its genesis block is already durable.
    pub(super) async fn on_channel_created(&mut self, name: &str) {
        if self.entries.contains_key(name) {
            return;
        }
        self.open_channel(name, None).await;
        // Publish first, so that a script that sees the log line finds the channel.
        self.publish();
        info!(target: LOG, "Created and started new channel {name}");
    }

    /// Starts pulling a channel that this orderer does not serve, after another orderer reported
    /// that its newest configuration lists this orderer.
    pub(super) async fn on_maybe_member(&mut self, name: &str) {
        let role = self.entries.get(name).map(|entry| &entry.role);
        if matches!(role, Some(ChannelRole::Inactive(inactive)) if inactive.is_tracked()) {
            self.change_role(name, FollowTarget::Newest).await;
        }
    }

    /// Removes the system channel and all inactive channels, which only other orderers serve. The
    /// orderer then runs without a system channel.
    pub(super) async fn remove_system_channel(&mut self, name: &str) -> Result<(), RemoveError> {
        info!(target: LOG, channel = %name, "Removing system channel {name}");
        self.system = None;
        // Inactive channels are useless without a system channel. Remove the system channel first,
        // so that after a crash the remaining channels are followed as on any orderer without one.
        let others = self.entries.iter().filter(|(other, entry)| {
            *other != name && matches!(entry.role, ChannelRole::Inactive(_))
        });
        let to_remove: Vec<String> = std::iter::once(name.to_owned())
            .chain(others.map(|(other, _)| other.clone()))
            .collect();
        let mut failures = Vec::new();
        for channel in to_remove {
            let Some(entry) = self.entries.remove(&channel) else {
                continue;
            };
            self.context.transport.remove(&channel);
            self.context.trust.remove_channel(&channel);
            entry.tasks.stop(STOP_TIMEOUT).await;
            let context = self.context.clone();
            let erased = channel.clone();
            let erased =
                try_blocking("erase channel", move || erase_channel(&context, &erased)).await;
            if let Err(error) = erased {
                let reason = error_chain(&error);
                error!(target: LOG, channel = %channel,
                    "Failed to remove channel {channel}: {reason}");
                failures.push(channel.clone());
                self.removal_failed(&channel, entry, reason);
            }
        }
        if !failures.is_empty() {
            let channels = failures.join(", ");
            let reason = format!("failed removing ledger for channel(s): {channels}");
            return Err(RemoveError::Failed(reason));
        }
        info!(target: LOG, "removed system channel: {name}");
        Ok(())
    }
}

/// Returns the channels whose configuration or join block has consortiums. Unreadable ledgers are
/// skipped here and reported when the channel is opened.
fn system_channels(
    ledgers: &Ledgers,
    joins: &BTreeMap<String, Bytes>,
) -> Result<BTreeSet<String>, StoreError> {
    let mut found = BTreeSet::new();
    for (name, bytes) in joins {
        if Block::decode(bytes.clone()).is_ok_and(|block| config::is_system_channel(&block)) {
            found.insert(name.clone());
        }
    }
    for name in ledgers.channels()? {
        if let Ok(Some(store)) = ledgers.get(&name)
            && let Some(number) = store.last_config_number()
            && let Ok(Some(block)) = store.read(number)
            && config::is_system_channel(&block.block())
        {
            found.insert(name);
        }
    }
    Ok(found)
}
