//! Follows a channel of which this orderer is not a consenter: pulls and verifies its blocks, and
//! serves them to other orderers. An orderer that was removed while it was down may know no other
//! source for the block that removed it.
//!
//! A follower starts when the orderer joins a channel or is removed from its consenters. After a
//! join, onboarding lasts until the ledger reaches the join block. The follower then keeps pulling
//! until a configuration block lists this orderer as a consenter. It then exits, and the registrar
//! starts a consenter. If there is a system channel, a follower exits as soon as it reaches its
//! target. Start reading at [`start`].

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::{BoxFuture, ready};
use quorate_blockstore::verify::ChainVerifier;
use quorate_blockstore::{BlockStore, Ledgers, StoreError, StoredBlock};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, CreatedChannel};
use quorate_orderer_admin::status::Progress;
use quorate_runtime::Tasks;
use quorate_runtime::net;
use quorate_runtime::tasks::error_chain;
use tokio::sync::watch;
use tracing::{error, info, warn};

use super::error::{ChannelError, try_blocking};
use crate::api::deliver;
use crate::channel::ChannelCreator;
use crate::metrics::{RateEstimator, Replication};
use crate::registrar::replication::{PullError, Puller, PullerContext, RETRY_MIN};

const LOG: &str = "orderer.common.follower";

/// Number of replicated blocks that a follower appends between two fsyncs of the ledger. Blocks
/// lost in a crash can be pulled again.
const BLOCKS_PER_SYNC: u64 = 100;

/// How far an orderer that follows a channel must replicate its ledger before it checks whether it
/// is a consenter.
#[derive(Debug, Clone)]
pub(crate) enum FollowTarget {
    /// No blocks need to be pulled first: the target is the current end of the local ledger.
    CurrentHeight,
    /// The target is the current end of the local ledger. This is for an orderer that has just
    /// halted as a consenter and may become one again at once.
    CurrentHeightAfterHalt,
    /// The block with which the channel was joined. The follower pulls the chain up to it.
    Block(StoredBlock),
    /// Replicate up to the block with this number, which removed this orderer from the consenters.
    Eviction(BlockNumber),
    /// Replicate up to the newest block that any other orderer has now.
    Newest,
}

/// What [`start`] needs to replicate a channel from other orderers without taking part in Raft.
pub(crate) struct FollowerStart {
    pub name: String,
    pub store: BlockStore,
    /// The ledger directory, which keeps the join block until the ledger reaches it.
    pub ledgers: Ledgers,
    /// The newest known configuration. This is the join block's configuration until the ledger
    /// reaches that block.
    pub config: Arc<ChannelConfig>,
    /// The configuration at the end of the ledger, against which the next blocks are verified.
    /// `None` if the ledger is empty.
    pub chain_config: Option<Arc<ChannelConfig>>,
    /// The block up to which the follower pulls before it checks whether it is a consenter.
    pub target: FollowTarget,
    pub puller: PullerContext,
    pub metrics: Replication,
    /// Returns whether a configuration lists this orderer as a consenter.
    pub is_member: Arc<dyn Fn(&ChannelConfig) -> bool + Send + Sync>,
    /// Whether the follower keeps pulling blocks after it has reached the block given by `target`.
    pub keep_following: bool,
    /// Creates new channels. Set only for a system channel.
    pub creator: Option<Arc<dyn ChannelCreator>>,
    /// Called when a verified configuration removes this orderer from the consenters.
    pub on_removed: Box<dyn Fn() + Send + Sync>,
    /// Called when the follower exits, either because the newest configuration lists this orderer
    /// or because it reached its target without `keep_following`.
    pub on_finished: Box<dyn FnOnce() + Send + Sync>,
}

/// The state of a follower, which replicates a channel's blocks without taking part in Raft.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerState {
    /// Whether the follower is still pulling blocks up to its initial target, such as the join
    /// block.
    pub onboarding: bool,
    /// Whether the newest known configuration lists this orderer as a consenter.
    pub is_member: bool,
    /// Whether the follower has stopped because of a local failure, such as a disk error.
    pub failed: bool,
    /// The replication progress, while the follower is behind the other orderers.
    pub progress: Option<Progress>,
}

/// A handle to a task that replicates a channel without taking part in Raft. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Follower {
    store: BlockStore,
    state: watch::Receiver<FollowerState>,
    config: watch::Receiver<Arc<ChannelConfig>>,
    /// Whether Deliver must treat the channel as having no leader. Always `true`, because a
    /// follower is not in the Raft group. The sender is dropped when the follower exits.
    outage: watch::Receiver<bool>,
    /// The address of the consenter entry that belongs to this orderer but lists a different TLS
    /// certificate, if any.
    pub(super) rotated_address: Option<String>,
}

impl Follower {
    pub(crate) fn state(&self) -> FollowerState {
        *self.state.borrow()
    }

    /// Returns `rotated_address`, unless a block has removed that consenter since the start.
    pub(super) fn listed_rotated_address(&self) -> Option<&str> {
        let candidates = self.rotated_address.as_deref()?;
        let config = self.config.borrow();
        let is_listed = |address: &str| {
            let mut consenters = config.raft_metadata().consenters.iter();
            consenters.any(|listed| net::join(&listed.host, listed.port) == address)
        };
        candidates.split(" or ").all(is_listed).then_some(candidates)
    }

    /// Subscribes to changes of [`Follower::state`].
    pub(crate) fn watch(&self) -> watch::Receiver<FollowerState> {
        self.state.clone()
    }
}

impl deliver::Channel for Follower {
    fn config(&self) -> Arc<ChannelConfig> {
        self.config.borrow().clone()
    }

    fn store(&self) -> &BlockStore {
        &self.store
    }

    fn outage(&self) -> watch::Receiver<bool> {
        self.outage.clone()
    }

    fn is_orderers_only(&self) -> bool {
        true
    }
}

/// Starts a follower. Its task exits when `tasks` is stopped or when this orderer becomes a
/// consenter. Aborting the task loses no data.
pub(crate) fn start(start: FollowerStart, tasks: &Tasks) -> Follower {
    let onboarding = match &start.target {
        FollowTarget::CurrentHeight | FollowTarget::CurrentHeightAfterHalt => false,
        FollowTarget::Block(block) => block.number() >= start.store.height(),
        FollowTarget::Eviction(number) => *number >= start.store.height(),
        FollowTarget::Newest => true,
    };
    let initial = FollowerState {
        onboarding,
        is_member: (start.is_member)(&start.config),
        failed: false,
        progress: None,
    };
    let (state, state_rx) = watch::channel(initial);
    let (config, config_rx) = watch::channel(start.config.clone());
    let (outage_tx, outage) = watch::channel(true);
    let store = start.store.clone();
    let shutdown = tasks.shutdown().clone();
    let metrics = start.metrics.clone();
    let name = start.name.clone();
    tasks.spawn(format!("follower of channel {}", start.name), async move {
        let state_tx = state.clone();
        let task = FollowerTask { start, state, config, _outage: outage_tx };
        let outcome = tokio::select! {
            () = shutdown.requested() => Ok(()),
            outcome = task.run() => {
                state_tx.send_modify(|state| state.failed = outcome.is_err());
                outcome
            }
        };
        metrics.set_progress(&name, None);
        outcome
    });
    Follower { store, state: state_rx, config: config_rx, outage, rotated_address: None }
}

struct FollowerTask {
    start: FollowerStart,
    state: watch::Sender<FollowerState>,
    /// Publishes the newest known channel configuration, against which Deliver authorises clients.
    config: watch::Sender<Arc<ChannelConfig>>,
    _outage: watch::Sender<bool>,
}

impl FollowerTask {
    async fn run(mut self) -> Result<(), ChannelError> {
        let name = self.start.name.clone();
        let mut puller = self.puller()?;
        let mut target_block = match &self.start.target {
            FollowTarget::CurrentHeight | FollowTarget::CurrentHeightAfterHalt => None,
            FollowTarget::Block(block) => Some(block.number()),
            FollowTarget::Eviction(number) => Some(*number),
            FollowTarget::Newest => self.max_height(&puller).await.prev(),
        };
        puller.set_target(target_block.unwrap_or_default());
        info!(target: LOG, channel = %name, height = self.start.store.height().0,
            "Starting to follow the channel");
        let mut unsynced = 0;
        let mut syncing = None;
        let mut estimator = RateEstimator::default();
        // The ledger height of the most recent source.
        let mut source_height = None;
        let mut source_has_more = false;
        loop {
            let height = self.start.store.height();
            // Append buffered blocks first, so that they share one sync with the earlier blocks.
            let reached = target_block.is_none_or(|number| height > number) && !puller.has_next();
            if reached && unsynced > 0 || unsynced >= BLOCKS_PER_SYNC {
                if let Some(earlier) = syncing.replace(start_sync(self.start.store.clone())) {
                    earlier.await?;
                }
                unsynced = 0;
            }
            if reached {
                if let Some(last) = syncing.take() {
                    last.await?;
                }
                self.finish_onboarding().await?;
                // In an outdated configuration, a wiped consenter can look like the one that was
                // added last, which votes without recovery.
                let is_member = !source_has_more && (self.start.is_member)(&self.start.config);
                if is_member {
                    info!(target: LOG, channel = %name, height = height.0,
                        "This orderer is now a consenter of the channel");
                }
                if is_member || !self.start.keep_following {
                    (self.start.on_finished)();
                    return Ok(());
                }
            }
            let block = match puller.pull(height).await {
                Ok(block) => block,
                // The puller has logged the error. A target that was only reported by another
                // orderer is unverified, so fall back to the blocks that exist.
                Err(failure) => {
                    source_has_more = false;
                    if matches!(self.start.target, FollowTarget::Eviction(_) | FollowTarget::Newest)
                    {
                        target_block = None;
                    }
                    if matches!(failure, PullError::Behind { .. }) {
                        source_height = None;
                    }
                    self.report_progress(&mut estimator, target_block, source_height);
                    // With `max_retries` set to 1, the puller returns without a backoff.
                    self.start.puller.clock.sleep(RETRY_MIN).await;
                    continue;
                }
            };
            if !self.create_channel(&block).await {
                return Ok(());
            }
            let config = self.newer_config(&block);
            if let Some(config) = &config {
                // Publish the configuration first, so that a reader that loses access through this
                // block does not receive the block.
                self.config.send_replace(config.clone());
            }
            self.start.store.append(&block)?;
            unsynced += 1;
            source_height = puller.source_height().or(source_height);
            source_has_more = self.start.keep_following
                && source_height.is_some_and(|end| block.number().saturating_add(1) < end);
            self.report_progress(&mut estimator, target_block, source_height);
            if let Some(config) = config {
                self.adopt_config(config, &mut puller);
            }
        }
    }

    /// Creates the channel that a system channel block requests, if any, before the block is
    /// appended. On failure, logs the error, marks the follower as failed and returns `false`.
    async fn create_channel(&self, block: &StoredBlock) -> bool {
        let Some(creator) = &self.start.creator else {
            return true;
        };
        let created = match CreatedChannel::from_block(&block.block()) {
            Ok(None) => return true,
            Ok(Some(created)) => {
                let name = created.channel_id.clone();
                let outcome = creator.create(created).await;
                outcome.map_err(|error| {
                    format!("cannot create channel {name}: {}", error_chain(&error))
                })
            }
            Err(reason) => Err(reason.to_string()),
        };
        if let Err(reason) = &created {
            error!(target: LOG, channel = %self.start.name,
                "Cannot apply block [{}]: {reason}", block.number());
            self.state.send_modify(|state| state.failed = true);
        }
        created.is_ok()
    }

    /// Publishes the replication progress while the follower is behind, and logs it periodically.
    fn report_progress(
        &self,
        estimator: &mut RateEstimator,
        target_block: Option<BlockNumber>,
        source_height: Option<BlockNumber>,
    ) {
        let start = &self.start;
        let height = start.store.height();
        let target_block =
            target_block.map_or(BlockNumber::ZERO, |number| number.saturating_add(1));
        let target = target_block.max(source_height.unwrap_or_default()).max(height);
        let Some(sample) = estimator.sample(start.puller.clock.monotonic(), height.0, target.0)
        else {
            return;
        };
        let progress = (height < target).then_some(sample.progress);
        if sample.should_log && progress.is_some() {
            info!(target: LOG, channel = %start.name, "Replicating: {}", sample.progress);
        }
        start.metrics.set_progress(&start.name, progress.as_ref());
        self.state
            .send_if_modified(|state| std::mem::replace(&mut state.progress, progress) != progress);
    }

    /// Returns the greatest ledger height among the other orderers, retrying until one responds.
    async fn max_height(&self, puller: &Puller) -> BlockNumber {
        loop {
            match puller.max_height().await {
                Ok(height) => return height,
                Err(failure) => {
                    warn!(target: LOG, channel = %self.start.name,
                        "Cannot get the channel's height from any other orderer: {failure}");
                    let retry = self.start.puller.options.retry_timeout;
                    self.start.puller.clock.sleep(retry).await;
                }
            }
        }
    }

    fn puller(&self) -> Result<Puller, StoreError> {
        let start = &self.start;
        let newest = match start.store.height().prev() {
            Some(number) => start.store.read(number)?,
            None => None,
        };
        let newest = newest.map(|newest| newest.header().clone());
        let mut verifier = ChainVerifier::new(&start.name, start.chain_config.clone(), newest)
            .newer_config(start.config.clone());
        if let FollowTarget::Block(block) = &start.target {
            verifier = verifier.expect(block.number(), *block.header_hash());
        }
        let context = start.puller.clone();
        let sources = start.config.orderer_endpoints();
        Ok(Puller::new(context, &start.name, sources, Some(verifier)))
    }

    /// Returns the configuration in a verified configuration block, unless a newer one is already
    /// known from the join block.
    fn newer_config(&self, block: &StoredBlock) -> Option<Arc<ChannelConfig>> {
        if block.last_config() != Some(block.number()) {
            return None;
        }
        match ChannelConfig::from_block(&block.block()) {
            Ok(config) => {
                (config.sequence() >= self.start.config.sequence()).then(|| Arc::new(config))
            }
            Err(reason) => {
                error!(target: LOG, channel = %self.start.name,
                    "The configuration in block [{}] is invalid: {reason}", block.number());
                None
            }
        }
    }

    /// Adopts the configuration of a block that was just appended, and updates the orderers to pull
    /// from and whether this orderer is a consenter.
    fn adopt_config(&mut self, config: Arc<ChannelConfig>, puller: &mut Puller) {
        puller.update_sources(config.orderer_endpoints());
        self.start.config = config;
        let is_member = (self.start.is_member)(&self.start.config);
        let was_member = self.state.borrow().is_member;
        self.state.send_modify(|state| state.is_member = is_member);
        if was_member && !is_member {
            (self.start.on_removed)();
        }
    }

    async fn finish_onboarding(&mut self) -> Result<(), ChannelError> {
        if !self.state.borrow().onboarding {
            return Ok(());
        }
        if let FollowTarget::Eviction(number) = self.start.target
            && self.start.store.height() > number
        {
            info!(target: LOG, channel = %self.start.name,
                "Pulled all blocks up to eviction block.");
        }
        let ledgers = self.start.ledgers.clone();
        let name = self.start.name.clone();
        try_blocking("remove join block", move || ledgers.remove_join_block(&name)).await?;
        self.state.send_modify(|state| state.onboarding = false);
        Ok(())
    }
}

/// Starts a background sync of the appended blocks, so that pulling can continue meanwhile.
fn start_sync(store: BlockStore) -> BoxFuture<'static, Result<BlockNumber, ChannelError>> {
    let mut syncing = Box::pin(try_blocking("sync blocks", move || store.sync()));
    // Poll the future once, because the sync starts only on the first poll.
    match syncing.as_mut().now_or_never() {
        Some(done) => Box::pin(ready(done)),
        None => syncing,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic)]

    use std::time::Duration;

    use quorate_blockstore::ChainMetrics;

    use super::*;
    use crate::registrar::tests::fixture_block;

    struct PanicsDuringSync;

    impl ChainMetrics for PanicsDuringSync {
        fn set_height(&self, _: u64) {}

        fn observe_commit(&self, _: Duration) {
            panic!("injected");
        }

        fn remove(&self) {}
    }

    #[tokio::test]
    async fn panic_during_sync_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open_with_metrics(dir.path(), |_| Box::new(PanicsDuringSync));
        let store = ledgers.unwrap().get_or_create("fixture").unwrap();
        store.append(&fixture_block("chain/00")).unwrap();
        let outcome = start_sync(store).await;
        assert!(matches!(outcome, Err(ChannelError::Task(_))));
    }
}
