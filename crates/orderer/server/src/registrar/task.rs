//! The registrar's task, which owns this orderer's role in every channel and performs all role
//! changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_blockstore::{BlockStore, Ledgers, StoreError};
use quorate_consensus::snapshots::SnapshotFiles;
use quorate_consensus::{GroupId, RaftId};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, CreatedChannel};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{blocking, error_chain, lock};
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tracing::{error, info, warn};

use super::consenter::StoredChain;
use super::error::{ChannelError, StartError, try_blocking};
use super::inactive::InactiveStatus;
use super::incarnation::IncarnationError;
use super::join::JoinBlock;
use super::onboarding::write_genesis_block;
use super::{
    ChannelRole, ChannelTable, Consenter, Inactive, LOG, Registrar, RegistrarContext,
    RegistrarError, SIGNER_PROBE, SIGNER_PROBE_INTERVAL, channel_info, overview,
};
use crate::api::participation::{
    ChannelInfo, ChannelStatus, ConsensusRelation, JoinError, RemoveError,
};
use crate::channel::{ChannelCreator, ChannelHandle, CreateChannelError, Halt};
use crate::registrar::follower::{self, FollowTarget, Follower, FollowerStart, FollowerState};

/// How long a channel's tasks may take to stop before they are aborted. Aborting them loses no
/// data.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Clusters up to this size keep delivering blocks after they have lost their leader, as in Fabric.
/// Otherwise one of two orderers could never deliver alone.
const MAX_SMALL_CLUSTER_SIZE: usize = 2;

/// How many consecutive times a channel may stop because another consenter addressed this orderer
/// by a different Raft ID, before it fetches the newest blocks from other orderers.
///
/// Until then it restarts from its own ledger, because the sender may be mistaken. Fabric repeats
/// that cycle until the channel is removed, and scripts that check for it wait for five cycles.
const MAX_WRONG_ID_HALTS: u32 = 5;

/// A channel stops when another consenter addresses this orderer by a different Raft ID. Two such
/// stops further apart than this do not count as consecutive. A leader that really addresses this
/// orderer by another ID retries within moments.
const WRONG_ID_WINDOW: Duration = Duration::from_secs(3600);

/// A request to join or remove a channel, or a change in a channel's state, for the task that
/// manages this orderer's channels.
pub(super) enum RegistrarRequest {
    /// Join the channel of this configuration block.
    Join(Bytes, oneshot::Sender<Result<ChannelInfo, JoinError>>),
    /// Remove the named channel. The reply is a waiter that resolves when the removal has ended.
    Remove(String, oneshot::Sender<Result<RemovalWaiter, RemoveError>>),
    /// This orderer has stopped ordering a channel of which it was a consenter.
    Halted(String, RoleEpoch, Halt),
    /// The signing key works again, after its failure stopped the channel.
    SignerRecovered(String, RoleEpoch),
    /// A follower has pulled a block that removes this orderer from the consenters.
    Removed(String, RoleEpoch),
    /// This orderer has stopped following a channel, because it became a consenter or has pulled
    /// all the blocks that it needed.
    FollowerFinished(String, RoleEpoch),
    /// The system channel has created a channel and its genesis block is on disk. The response is
    /// sent once the channel can be looked up.
    Created(String, oneshot::Sender<()>),
    /// Another orderer reports that a channel that this orderer does not serve now lists this
    /// orderer as a consenter.
    MaybeMember(String),
    /// The removal of a channel has succeeded or failed. Dropping the sender wakes the waiting
    /// caller.
    RemovalFinished(String, RoleEpoch, Result<(), ChannelError>, oneshot::Sender<!>),
}

/// Resolves when the removal of a channel has succeeded or failed.
pub(super) type RemovalWaiter = oneshot::Receiver<!>;

/// A counter that distinguishes this orderer's successive roles (such as follower, then consenter)
/// in a channel, so that notifications from an earlier role are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RoleEpoch(u64);

pub(super) struct ChannelEntry {
    pub(super) role: ChannelRole,
    epoch: RoleEpoch,
    pub(super) tasks: Tasks,
}

pub(super) struct RegistrarTask {
    pub(super) context: Arc<RegistrarContext>,
    pub(super) entries: BTreeMap<String, ChannelEntry>,
    /// The name of the system channel, if there is one.
    pub(super) system: Option<String>,
    table: Arc<ArcSwap<ChannelTable>>,
    requests: mpsc::Sender<RegistrarRequest>,
    tasks: Tasks,
    /// Notified when a follower finishes onboarding, fails or changes membership, so that the
    /// status is republished.
    follower_changed: Arc<Notify>,
    last_epoch: u64,
    wrong_ids: WrongIdCounter,
}

/// Per channel, how many consecutive times it stopped because another consenter addressed this
/// orderer by a different Raft ID, and when it last did.
#[derive(Default)]
struct WrongIdCounter(BTreeMap<String, (u32, Duration)>);

impl WrongIdCounter {
    /// Records that a channel stopped at `now` because this orderer was addressed by a different
    /// Raft ID. Returns whether that happened often enough to fetch the other orderers' newest
    /// blocks.
    fn record(&mut self, channel: &str, now: Duration) -> bool {
        let (count, last) = self.0.remove(channel).unwrap_or_default();
        let count = if now.saturating_sub(last) > WRONG_ID_WINDOW { 1 } else { count + 1 };
        let limit_reached = count >= MAX_WRONG_ID_HALTS;
        if !limit_reached {
            self.0.insert(channel.to_owned(), (count, now));
        }
        limit_reached
    }

    fn reset(&mut self, channel: &str) {
        self.0.remove(channel);
    }
}

impl RegistrarTask {
    pub(super) fn new(registrar: Registrar, tasks: &Tasks) -> Self {
        Self {
            context: registrar.context,
            entries: BTreeMap::new(),
            system: None,
            table: registrar.table,
            requests: registrar.requests,
            tasks: tasks.clone(),
            follower_changed: Arc::default(),
            last_epoch: 0,
            wrong_ids: WrongIdCounter::default(),
        }
    }

    /// Opens all channels that have a ledger or a join block on disk.
    pub(super) async fn open(&mut self) -> Result<(), RegistrarError> {
        self.open_system().await?;
        let context = self.context.clone();
        let (channels, joins) = blocking("list ledgers", move || {
            let channels = context.ledgers.channels()?;
            Ok::<_, StoreError>((channels, context.ledgers.join_blocks()?))
        })
        .await??;
        let names: BTreeSet<String> = channels.into_iter().chain(joins.keys().cloned()).collect();
        // Open the system channel last, because it checks creation requests against all existing
        // channels.
        let is_system = |name: &String| self.system.as_ref() == Some(name);
        let (system, others): (Vec<String>, Vec<String>) =
            names.iter().cloned().partition(is_system);
        for name in others.into_iter().chain(system) {
            self.open_channel(&name, joins.get(&name)).await;
        }
        let live_groups = self.remove_orphaned_incarnations(names).await?;
        // Remove the Raft groups of channels whose removal was interrupted by a crash. Keep the
        // groups of channels that failed to open, because their votes and entries are needed once
        // the ledgers are repaired.
        let unclaimed = std::mem::take(&mut *lock(&self.context.recovered));
        if let Some(live_groups) = live_groups {
            for orphan in unclaimed.into_keys().filter(|id| !live_groups.contains(id)) {
                self.context.log.remove(orphan, Box::new(|_| ()));
            }
        }
        self.publish();
        let count = self.entries.len();
        match &self.system {
            // Scripts match the start of this line, which is Fabric's text.
            None => {
                info!(target: LOG,
                    "Registrar initializing without a system channel, number of application \
                     channels: {count}")
            }
            Some(system) => {
                info!(target: LOG,
                    "Registrar initialized with the system channel {system}, number of channels: \
                     {count}")
            }
        }
        Ok(())
    }

    /// Opens a channel from its ledger or its join block.
    pub(super) async fn open_channel(&mut self, name: &str, join: Option<&Bytes>) {
        let epoch = self.next_epoch();
        let tasks = self.tasks.child(&format!("channel {name}"));
        let role = match self.reopen(name, join, epoch, &tasks).await {
            Ok(Some(role)) => role,
            Ok(None) => {
                warn!(target: LOG, channel = %name,
                    "Channel {name} has neither blocks nor a join block, ignoring it");
                return;
            }
            Err(error) => failed_to_start(name, &error),
        };
        self.entries.insert(name.to_owned(), ChannelEntry { role, epoch, tasks });
        self.log_if_follower(name);
    }

    /// Deletes the recorded Raft group IDs (incarnation files) of channels whose removal was
    /// interrupted by a crash. If such a channel were joined again, a group ID without a group
    /// would look like a lost WAL.
    ///
    /// Returns the group IDs of the remaining channels, including those that are currently only
    /// followed, or `None` if any incarnation file is unreadable.
    async fn remove_orphaned_incarnations(
        &self,
        known: BTreeSet<String>,
    ) -> Result<Option<BTreeSet<GroupId>>, RegistrarError> {
        let context = self.context.clone();
        let live_groups = blocking("remove orphaned incarnation files", move || {
            let mut live_groups = BTreeSet::new();
            let mut all_readable = true;
            for channel in context.incarnations.channels()? {
                if !known.contains(&channel) {
                    warn!(target: LOG, %channel,
                        "The ledger of channel {channel} no longer exists, so this orderer does \
                         not serve the channel. If you did not intend to remove it, join the \
                         channel again");
                    context.incarnations.remove(&channel)?;
                    continue;
                }
                match context.incarnations.read(&channel) {
                    Ok(incarnation) => live_groups.extend(incarnation.map(|known| known.group())),
                    // Keep all groups, because this one is needed if the file is repaired.
                    Err(_) => all_readable = false,
                }
            }
            Ok::<_, IncarnationError>(all_readable.then_some(live_groups))
        });
        Ok(live_groups.await??)
    }

    async fn reopen(
        &mut self,
        name: &str,
        join: Option<&Bytes>,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> Result<Option<ChannelRole>, ChannelError> {
        let join = join.map(|bytes| JoinBlock::validate(bytes.clone(), &self.context));
        let join = join.transpose().map_err(ChannelError::InvalidJoinBlock)?;
        if let Some(join) = &join
            && join.channel != name
        {
            return Err(ChannelError::ForeignJoinBlock(join.channel.clone()));
        }
        let ledgers = self.context.ledgers.clone();
        let channel = name.to_owned();
        let has_join_block = join.is_some();
        let opened = try_blocking("open ledger", move || {
            if has_join_block {
                ledgers.get_or_create(&channel).map(Some)
            } else {
                ledgers.get(&channel)
            }
        });
        let Some(store) = opened.await? else {
            return Ok(None);
        };
        if let Some(join) = join {
            if store.height() <= join.number() {
                return self.join_ledger(join, store, epoch, tasks).await.map(Some);
            }
            let ledgers = self.context.ledgers.clone();
            let channel = name.to_owned();
            let removed =
                try_blocking("remove join block", move || ledgers.remove_join_block(&channel));
            removed.await?;
        }
        self.start_role(name, store, FollowTarget::CurrentHeight, epoch, tasks).await
    }

    /// Starts this orderer in the role, such as consenter or follower, that the channel's newest
    /// stored configuration gives it, or returns `None` if the ledger is empty. Unless `target` is
    /// `FollowTarget::CurrentHeight`, the orderer first follows the channel up to `target`.
    async fn start_role(
        &mut self,
        name: &str,
        store: BlockStore,
        target: FollowTarget,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> Result<Option<ChannelRole>, ChannelError> {
        let context = self.context.clone();
        let owner = tasks.clone();
        let creator = self.channel_creator();
        let may_serve = matches!(target, FollowTarget::CurrentHeight);
        let started = try_blocking("start channel", move || {
            let Some(chain) = StoredChain::read(store)? else {
                return Ok(None);
            };
            Ok::<_, StartError>(Some(match chain.raft_id(&context)? {
                Some(raft_id) if may_serve => {
                    StartedRole::Consenter(chain.serve(raft_id, &context, creator, &owner)?)
                }
                Some(_) => StartedRole::Follower(chain.store, chain.config, None),
                None => {
                    let rotated = chain.find_rotated_address(&context)?;
                    StartedRole::Follower(chain.store, chain.config, rotated)
                }
            }))
        });
        let (store, config, rotated) = match started.await? {
            None => return Ok(None),
            Some(StartedRole::Consenter(handle)) => {
                return Ok(Some(self.watch_consenter(name, handle, epoch, tasks)));
            }
            Some(StartedRole::Follower(store, config, rotated)) => (store, config, rotated),
        };
        if let Some(address) = &rotated {
            warn!(target: LOG, channel = %name,
                "This orderer is not a consenter of channel {name}: {}",
                overview::rotated(address));
        }
        if self.system.is_some() {
            let mut inactive = self.start_inactive(name, store, config, target, epoch, tasks);
            inactive.rotated_address = rotated;
            return Ok(Some(ChannelRole::Inactive(Arc::new(inactive))));
        }
        let configs = (config.clone(), Some(config));
        let mut follower = self.start_follower(name, store, configs, target, epoch, tasks);
        follower.rotated_address = rotated;
        Ok(Some(ChannelRole::Follower(follower)))
    }

    fn channel_creator(&self) -> Arc<dyn ChannelCreator> {
        Arc::new(RegistrarChannelCreator {
            ledgers: self.context.ledgers.clone(),
            requests: self.requests.clone(),
        })
    }

    /// Marks a channel as served only by other orderers, and pulls its blocks up to `target`.
    fn start_inactive(
        &self,
        name: &str,
        store: BlockStore,
        config: Arc<ChannelConfig>,
        target: FollowTarget,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> Inactive {
        if matches!(target, FollowTarget::CurrentHeight) {
            self.context.trust.update_channel(name, &config);
            info!(target: LOG, channel = %name, "Adding {name} to the set of chains to track");
            return Inactive::new(store, config, InactiveStatus::Tracked);
        }
        // Create this before the follower starts to extend the ledger.
        let inactive = Inactive::new(store.clone(), config.clone(), InactiveStatus::Fetching);
        let configs = (config.clone(), Some(config));
        self.start_follower(name, store, configs, target, epoch, tasks);
        inactive
    }

    /// Spawns a task that passes a running channel's configuration changes, loss of its leader and
    /// stop on to the rest of the orderer.
    fn watch_consenter(
        &self,
        name: &str,
        handle: ChannelHandle,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> ChannelRole {
        let (outage_tx, outage) = watch::channel(true);
        let mut leader = handle.leader();
        let mut view = handle.view();
        let mut halted = handle.halted();
        let requests = self.requests.clone();
        let channel = name.to_owned();
        let context = self.context.clone();
        // Trust the channel's CAs before any peer connects for this channel.
        let mut trusted_config = handle.config();
        context.trust.update_channel(name, &trusted_config);
        tasks.spawn(format!("watch channel {name}"), async move {
            // Clients take a successful Deliver request as the sign that a new channel can order.
            let mut has_had_leader = false;
            loop {
                let current_view = view.borrow_and_update().clone();
                if !Arc::ptr_eq(&trusted_config, &current_view.config) {
                    context.trust.update_channel(&channel, &current_view.config);
                    trusted_config = current_view.config.clone();
                }
                let small = current_view.consenters.len() <= MAX_SMALL_CLUSTER_SIZE;
                let leaderless = *leader.borrow_and_update() == RaftId::NONE;
                has_had_leader |= !leaderless;
                let is_outage = leaderless && !(small && has_had_leader);
                outage_tx
                    .send_if_modified(|outage| std::mem::replace(outage, is_outage) != is_outage);
                let halt = halted.borrow_and_update().clone();
                if let Some(halt) = halt {
                    let request = RegistrarRequest::Halted(channel, epoch, halt);
                    // The receiver is gone if the process is shutting down.
                    let _ = requests.send(request).await;
                    return;
                }
                let closed = tokio::select! {
                    changed = leader.changed() => changed.is_err(),
                    changed = view.changed() => changed.is_err(),
                    changed = halted.changed() => changed.is_err(),
                };
                // The channel's task has exited. If it published a halt reason, loop once more to
                // report it.
                if closed && halted.borrow().is_none() {
                    return;
                }
            }
        });
        ChannelRole::Consenter(Arc::new(Consenter { handle, outage }))
    }

    /// Starts a follower. `config` is the newest known configuration, and `chain_config` is the one
    /// at the end of the ledger.
    fn start_follower(
        &self,
        name: &str,
        store: BlockStore,
        (config, chain_config): (Arc<ChannelConfig>, Option<Arc<ChannelConfig>>),
        target: FollowTarget,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> Follower {
        // The channel's orderers may pull blocks from this follower.
        self.context.trust.update_channel(name, &config);
        let context = self.context.clone();
        let channel = name.to_owned();
        let notify = {
            let tasks = tasks.clone();
            let requests = self.requests.clone();
            move |request: RegistrarRequest| {
                let requests = requests.clone();
                tasks.spawn("notify registrar", async move {
                    // The receiver is gone if the process is shutting down.
                    let _ = requests.send(request).await;
                });
            }
        };
        let notify_removal = notify.clone();
        let removed = name.to_owned();
        let is_system = config.consortiums().is_some();
        let start = FollowerStart {
            name: name.to_owned(),
            store,
            ledgers: self.context.ledgers.clone(),
            config,
            chain_config,
            target,
            puller: self.context.puller.clone(),
            metrics: self.context.metrics.replication.clone(),
            is_member: Arc::new(move |config| context.is_member(config)),
            keep_following: self.system.is_none(),
            creator: is_system.then(|| self.channel_creator()),
            on_removed: Box::new(move || {
                notify_removal(RegistrarRequest::Removed(removed.clone(), epoch))
            }),
            on_finished: Box::new(move || {
                notify(RegistrarRequest::FollowerFinished(channel, epoch))
            }),
        };
        let follower = follower::start(start, tasks);
        // Ignore the progress, which changes constantly and has its own metrics.
        let summary = |state: &FollowerState| (state.onboarding, state.is_member, state.failed);
        let mut state = follower.watch();
        let follower_changed = self.follower_changed.clone();
        let mut known = summary(&state.borrow_and_update());
        tasks.spawn(format!("watch channel {name}"), async move {
            while state.changed().await.is_ok() {
                let now = summary(&state.borrow_and_update());
                if std::mem::replace(&mut known, now) != now {
                    follower_changed.notify_one();
                }
            }
        });
        follower
    }

    /// Processes channel joins, removals and role changes until shutdown.
    pub(super) async fn run(mut self, mut incoming: mpsc::Receiver<RegistrarRequest>) {
        let shutdown = self.tasks.shutdown().clone();
        loop {
            let request = tokio::select! {
                () = shutdown.requested() => return,
                // The queue never closes, because `self` holds a sender.
                Some(request) = incoming.recv() => request,
                () = self.follower_changed.notified() => {
                    self.publish();
                    continue;
                }
            };
            match request {
                RegistrarRequest::Join(block, reply) => {
                    let _ = reply.send(self.join(block).await);
                }
                RegistrarRequest::Remove(name, reply) => {
                    let outcome = match &self.system {
                        Some(system) if *system == name => {
                            let removed = self.remove_system_channel(&name).await;
                            removed.map(|()| oneshot::channel().1)
                        }
                        _ => self.start_removal(&name),
                    };
                    self.publish();
                    let _ = reply.send(outcome);
                }
                RegistrarRequest::RemovalFinished(name, epoch, outcome, completion) => {
                    self.finish_removal(&name, epoch, outcome);
                    self.publish();
                    drop(completion);
                }
                RegistrarRequest::Halted(name, epoch, halt) => {
                    self.on_halted(&name, epoch, halt).await
                }
                RegistrarRequest::SignerRecovered(name, epoch) => {
                    if self.is_current(&name, epoch) {
                        info!(target: LOG, channel = %name, "Restarting channel {name}");
                        self.entries[&name].tasks.stop(STOP_TIMEOUT).await;
                        self.context.transport.remove(&name);
                        self.open_channel(&name, None).await;
                    }
                }
                RegistrarRequest::Removed(name, epoch) => {
                    if self.is_current(&name, epoch) {
                        self.retire_group(&name).await;
                    }
                }
                RegistrarRequest::FollowerFinished(name, epoch) => {
                    if self.is_current(&name, epoch) {
                        self.change_role(&name, FollowTarget::CurrentHeight).await;
                    }
                }
                RegistrarRequest::Created(name, reply) => {
                    self.on_channel_created(&name).await;
                    let _ = reply.send(());
                }
                RegistrarRequest::MaybeMember(name) => self.on_maybe_member(&name).await,
            }
            self.publish();
        }
    }

    async fn join(&mut self, block: Bytes) -> Result<ChannelInfo, JoinError> {
        let join = JoinBlock::validate(block.clone(), &self.context)?;
        let name = join.channel.clone();
        match self.entries.get(&name).map(|entry| &entry.role) {
            Some(ChannelRole::Removing(_)) => return Err(JoinError::PendingRemoval),
            Some(ChannelRole::Failed { during_removal: true, .. }) => {
                return Err(JoinError::RemovalFailed);
            }
            _ if self.system.is_some() => return Err(JoinError::SystemChannelExists),
            Some(_) => return Err(JoinError::ChannelExists),
            None => {}
        }
        let is_system = join.config.consortiums().is_some();
        if is_system && !self.entries.is_empty() {
            return Err(JoinError::ApplicationChannelsExist);
        }
        let epoch = self.next_epoch();
        let tasks = self.tasks.child(&format!("channel {name}"));
        let ledgers = self.context.ledgers.clone();
        let channel = name.clone();
        let saved = try_blocking("save join block", move || {
            ledgers.save_join_block(&channel, &block)?;
            ledgers.get_or_create(&channel)
        });
        let joined = match saved.await {
            Ok(_) if is_system => self.join_system(join).await,
            Ok(store) => self.join_ledger(join, store, epoch, &tasks).await,
            Err(reason) => Err(reason),
        };
        match joined {
            Ok(role) => {
                let info = channel_info(&name, &role);
                info!(target: LOG, channel = %name,
                    "Joining channel {name}: {}, {}", info.consensus_relation, info.status);
                self.entries.insert(name.clone(), ChannelEntry { role, epoch, tasks });
                // Publish the channel before responding and before logging the follower, so that a
                // subsequent query finds it.
                self.publish();
                self.log_if_follower(&name);
                Ok(info)
            }
            Err(reason) => {
                tasks.stop(STOP_TIMEOUT).await;
                // Remove any partial state, which would block the next attempt to join.
                let context = self.context.clone();
                let channel = name;
                let cleanup = try_blocking("undo join", move || erase_channel(&context, &channel));
                if let Err(cleanup_error) = cleanup.await {
                    let reason = error_chain(&cleanup_error);
                    error!(target: LOG, "Failed to clean up after a failed join: {reason}");
                }
                Err(JoinError::Failed(error_chain(&reason)))
            }
        }
    }

    /// Starts a channel whose ledger does not yet contain its join block.
    async fn join_ledger(
        &mut self,
        join: JoinBlock,
        store: BlockStore,
        epoch: RoleEpoch,
        tasks: &Tasks,
    ) -> Result<ChannelRole, ChannelError> {
        let name = join.channel.clone();
        if join.number() == BlockNumber::ZERO && join.is_member {
            let ledgers = self.context.ledgers.clone();
            let channel = name.clone();
            let appended = try_blocking("write genesis block", move || {
                store.append(&join.block)?;
                store.sync()?;
                ledgers.remove_join_block(&channel)?;
                Ok::<_, StoreError>(store)
            });
            let store = appended.await?;
            let role =
                self.start_role(&name, store, FollowTarget::CurrentHeight, epoch, tasks).await?;
            return role.ok_or(ChannelError::GenesisNotWritten);
        }
        let ledger = store.clone();
        let read = try_blocking("read ledger", move || StoredChain::read(ledger)).await;
        let chain_config = read?.map(|chain| chain.config);
        let target = FollowTarget::Block(join.block);
        // Pull from the orderers that the join block lists, because the channel's original orderers
        // may be long gone.
        let configs = (join.config, chain_config);
        let follower = self.start_follower(&name, store, configs, target, epoch, tasks);
        Ok(ChannelRole::Follower(follower))
    }

    fn start_removal(&mut self, name: &str) -> Result<RemovalWaiter, RemoveError> {
        let epoch = self.next_epoch();
        let has_system = self.system.is_some();
        let entry = self.entries.get_mut(name);
        match entry.as_ref().map(|entry| &entry.role) {
            Some(ChannelRole::Removing(_)) => return Err(RemoveError::PendingRemoval),
            _ if has_system => return Err(RemoveError::SystemChannelExists),
            Some(ChannelRole::Failed { during_removal, .. }) if *during_removal => {
                return Err(RemoveError::ChannelNotExist);
            }
            _ => {}
        }
        let entry = entry.ok_or(RemoveError::ChannelNotExist)?;
        let consensus_relation = channel_info(name, &entry.role).consensus_relation;
        entry.role = ChannelRole::Removing(ChannelInfo {
            name: name.to_owned(),
            consensus_relation,
            status: ChannelStatus::Inactive,
            height: BlockNumber::ZERO,
        });
        entry.epoch = epoch;
        let tasks = entry.tasks.clone();
        let context = self.context.clone();
        let requests = self.requests.clone();
        let name = name.to_owned();
        let (completion, waiter) = oneshot::channel();
        info!(target: LOG, channel = %name, "Removing channel {name}");
        self.tasks.spawn(format!("remove channel {name}"), async move {
            context.transport.remove(&name);
            context.trust.remove_channel(&name);
            // Write the removal marker first. The caller may get its response before the
            // channel's tasks have stopped, and the channel must not reappear after a crash.
            let ledgers = context.ledgers.clone();
            let channel = name.clone();
            let marked =
                try_blocking("write removal marker", move || ledgers.mark_for_removal(&channel));
            let marked = marked.await;
            tasks.stop(STOP_TIMEOUT).await;
            let channel = name.clone();
            let erased = try_blocking("erase channel", move || {
                marked.and_then(|()| erase_channel(&context, &channel))
            });
            let erased = erased.await;
            let finished = RegistrarRequest::RemovalFinished(name, epoch, erased, completion);
            // The receiver is gone if the process is shutting down.
            let _ = requests.send(finished).await;
        });
        Ok(waiter)
    }

    fn finish_removal(&mut self, name: &str, epoch: RoleEpoch, outcome: Result<(), ChannelError>) {
        if !self.is_current(name, epoch) {
            return;
        }
        match outcome {
            Ok(()) => {
                self.entries.remove(name);
                self.wrong_ids.reset(name);
                info!(target: LOG, channel = %name, "Channel {name} removed");
            }
            Err(error) => {
                let reason = error_chain(&error);
                error!(target: LOG, channel = %name, "Failed to remove channel {name}: {reason}");
                if let Some(entry) = self.entries.remove(name) {
                    self.removal_failed(name, entry, reason);
                }
            }
        }
    }

    /// Marks a channel as failed because its removal did not succeed.
    pub(super) fn removal_failed(&mut self, name: &str, entry: ChannelEntry, reason: String) {
        let role = mark_failed(name, &entry.role, true, reason);
        self.entries.insert(name.to_owned(), ChannelEntry { role, ..entry });
    }

    async fn on_halted(&mut self, name: &str, epoch: RoleEpoch, halt: Halt) {
        let stopped = match self.entries.get(name) {
            Some(ChannelEntry {
                role: ChannelRole::Consenter(consenter), epoch: current, ..
            }) if *current == epoch => consenter.handle.clone(),
            _ => return,
        };
        let target = match halt {
            Halt::Failed(reason) => {
                error!(target: LOG, channel = %name,
                    "Channel {name} is stopped until the orderer restarts: {reason}");
                if let Some(entry) = self.entries.get_mut(name) {
                    entry.role = mark_failed(name, &entry.role, false, reason);
                }
                None
            }
            Halt::SigningFailed(reason) => {
                self.suspend_until_signer_recovers(name, reason);
                None
            }
            Halt::Removed => {
                self.retire_group(name).await;
                Some(FollowTarget::CurrentHeight)
            }
            // The eviction is only reported so far. Keep the Raft state until the local ledger
            // confirms it.
            Halt::Evicted(number) => {
                info!(target: LOG, channel = %name, "Periodic check is stopping.");
                Some(FollowTarget::Eviction(number))
            }
            // Either this orderer was removed and added again while it was down, or the sender is
            // mistaken. Only the ledger can settle this, so keep the Raft state until then.
            // Discarding votes that still count is unsafe, whereas keeping obsolete ones is
            // harmless.
            Halt::WrongId(_) => {
                let now = self.context.clock.monotonic();
                if self.system.is_some() || self.wrong_ids.record(name, now) {
                    Some(FollowTarget::Newest)
                } else {
                    Some(FollowTarget::CurrentHeightAfterHalt)
                }
            }
        };
        if let Some(target) = target {
            self.context.transport.remove(name);
            self.replace_role(name, target).await;
        } else {
            self.publish();
        }
        stopped.log_stopped();
        self.log_if_follower(name);
    }

    /// Marks a halted channel as failed, and requests its restart once the signing key works.
    fn suspend_until_signer_recovers(&mut self, name: &str, reason: String) {
        let Some(entry) = self.entries.get_mut(name) else {
            return;
        };
        error!(target: LOG, channel = %name,
            "Channel {name} is stopped until the signing key is available: {reason}");
        entry.role = mark_failed(name, &entry.role, false, reason);
        let recovered = RegistrarRequest::SignerRecovered(name.to_owned(), entry.epoch);
        let context = self.context.clone();
        let requests = self.requests.clone();
        let probing = async move {
            loop {
                context.clock.sleep(SIGNER_PROBE_INTERVAL).await;
                let signer = context.signer.clone();
                if let Ok(Ok(_)) = blocking("probe signer", move || signer.sign(SIGNER_PROBE)).await
                {
                    break;
                }
            }
            // The receiver is gone if the process is shutting down.
            let _ = requests.send(recovered).await;
        };
        let shutdown = entry.tasks.shutdown().clone();
        entry.tasks.spawn("wait for the signing key", async move {
            shutdown.run(probing).await;
        });
    }

    /// Discards the channel's Raft group after this orderer was removed from the consenters. If it
    /// is added again, it starts with fresh Raft state.
    async fn retire_group(&self, name: &str) {
        let context = self.context.clone();
        let channel = name.to_owned();
        let discarded = try_blocking("discard Raft group", move || {
            // First make the block that removes this orderer durable. Otherwise, after a power
            // failure, it would restart as a consenter with empty Raft state and could elect a
            // leader that lacks entries it had acknowledged.
            let ledger = context.ledgers.get(&channel);
            ledger.and_then(|store| store.map_or(Ok(()), |store| store.sync().map(drop)))?;
            discard_group(&context, &channel)
        });
        if let Err(error) = discarded.await {
            let reason = error_chain(&error);
            error!(target: LOG, channel = %name,
                "Failed to discard the Raft group of channel {name}: {reason}");
        }
    }

    /// Stops this orderer's current role in a channel and starts the role, such as consenter or
    /// follower, that the ledger's newest configuration gives it.
    pub(super) async fn change_role(&mut self, name: &str, target: FollowTarget) {
        self.replace_role(name, target).await;
        self.log_if_follower(name);
    }

    /// Changes the role like [`Self::change_role`], but does not log the start of a follower.
    async fn replace_role(&mut self, name: &str, target: FollowTarget) {
        let epoch = self.next_epoch();
        let tasks = self.tasks.child(&format!("channel {name}"));
        let Some(entry) = self.entries.get(name) else {
            return;
        };
        let Some(store) = entry.role.store().cloned() else {
            return;
        };
        entry.tasks.stop(STOP_TIMEOUT).await;
        let role = match self.start_role(name, store, target, epoch, &tasks).await {
            Ok(Some(role)) => role,
            Ok(None) => {
                error!(target: LOG, channel = %name,
                    "The ledger of channel {name} is unexpectedly empty");
                failed_role(name, "the ledger is unexpectedly empty".to_owned())
            }
            Err(error) => failed_to_start(name, &error),
        };
        self.entries.insert(name.to_owned(), ChannelEntry { role, epoch, tasks });
        self.publish();
    }

    /// Logs that this orderer has started to follow the channel, if it has. Publish the new role
    /// first, because scripts wait for this line and then query the status at once.
    fn log_if_follower(&self, name: &str) {
        let role = self.entries.get(name).map(|entry| &entry.role);
        if matches!(role, Some(ChannelRole::Follower(_))) {
            info!(target: LOG, channel = %name,
                "Created and started a follower.Chain for channel {name}");
        }
    }

    fn is_current(&self, name: &str, epoch: RoleEpoch) -> bool {
        self.entries.get(name).is_some_and(|entry| entry.epoch == epoch)
    }

    fn next_epoch(&mut self) -> RoleEpoch {
        self.last_epoch += 1;
        RoleEpoch(self.last_epoch)
    }

    /// Publishes this orderer's current role in each channel to request handlers and to the
    /// metrics.
    pub(super) fn publish(&self) {
        let entries = self.entries.iter();
        let roles = entries.map(|(name, entry)| (name.clone(), entry.role.clone()));
        let table = ChannelTable { system: self.system.clone(), roles: roles.collect() };
        let metrics = &self.context.metrics.participation;
        for removed in self.table.load().roles.keys() {
            if !table.roles.contains_key(removed) {
                metrics.consensus_relation.remove([removed]);
                metrics.status.remove([removed]);
            }
        }
        for (name, role) in &table.roles {
            let info = channel_info(name, role);
            let relation = info.consensus_relation.metric_value();
            metrics.consensus_relation.with([name]).set(relation);
            metrics.status.with([name]).set(info.status.metric_value());
        }
        self.table.store(Arc::new(table));
    }
}

enum StartedRole {
    Consenter(ChannelHandle),
    /// The orderer only pulls blocks. The last field is the address of the consenter entry that
    /// belongs to this orderer but lists a different TLS certificate, if any.
    Follower(BlockStore, Arc<ChannelConfig>, Option<String>),
}

/// Logs why a channel cannot be served, and returns the state that marks it as failed.
fn failed_to_start(name: &str, error: &ChannelError) -> ChannelRole {
    let reason = error_chain(error);
    error!(target: LOG, channel = %name, "Channel {name} cannot be served: {reason}");
    failed_role(name, reason)
}

/// Returns the state that replaces `role` after it has failed. It keeps the last known height.
fn mark_failed(
    name: &str,
    role: &ChannelRole,
    during_removal: bool,
    reason: String,
) -> ChannelRole {
    let mut info = channel_info(name, role);
    info.status = ChannelStatus::Failed;
    ChannelRole::Failed { info, during_removal, reason }
}

fn failed_role(name: &str, reason: String) -> ChannelRole {
    ChannelRole::Failed {
        info: ChannelInfo {
            name: name.to_owned(),
            consensus_relation: ConsensusRelation::Other,
            status: ChannelStatus::Failed,
            height: BlockNumber::ZERO,
        },
        during_removal: false,
        reason,
    }
}

/// Deletes all data of a channel. The ledger goes first, and its removal resumes after a crash. Any
/// Raft state left by a crash is orphaned and is deleted at the next start.
pub(super) fn erase_channel(context: &RegistrarContext, channel: &str) -> Result<(), ChannelError> {
    context.ledgers.remove(channel)?;
    discard_group(context, channel)
}

/// Deletes a channel's Raft state. This orderer never acts as that group member again.
fn discard_group(context: &RegistrarContext, channel: &str) -> Result<(), ChannelError> {
    let incarnations = &context.incarnations;
    let incarnation = incarnations.read(channel);
    incarnations.remove(channel)?;
    if let Ok(Some(incarnation)) = incarnation {
        context.log.remove(incarnation.group(), Box::new(|_| ()));
    }
    let dir = context.consensus.snap_dir.join(channel);
    SnapshotFiles::remove_all(&dir).map_err(|source| ChannelError::RemoveDir { dir, source })
}

/// Creates the channels that system channel blocks request, and has the registrar start them.
struct RegistrarChannelCreator {
    ledgers: Ledgers,
    requests: mpsc::Sender<RegistrarRequest>,
}

impl ChannelCreator for RegistrarChannelCreator {
    fn create(
        &self,
        channel: CreatedChannel,
    ) -> BoxFuture<'static, Result<(), CreateChannelError>> {
        let ledgers = self.ledgers.clone();
        let requests = self.requests.clone();
        Box::pin(async move {
            let name = channel.channel_id.clone();
            let written =
                blocking("write genesis block", move || write_genesis_block(&ledgers, &channel));
            written.await??;
            let (reply, started) = oneshot::channel();
            let sent = requests.send(RegistrarRequest::Created(name, reply)).await;
            sent.map_err(|_| CreateChannelError::Stopping)?;
            started.await.map_err(|_| CreateChannelError::Stopping)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_id_limit_is_reached_only_within_window() {
        const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
        let mut wrong_ids = WrongIdCounter::default();
        for weeks in 1..20_u32 {
            assert!(!wrong_ids.record("books", weeks * WEEK));
        }
        let limit_reached = [(); 5].map(|()| wrong_ids.record("books", 20 * WEEK));
        assert_eq!(limit_reached, [false, false, false, false, true]);
    }
}
