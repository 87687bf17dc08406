//! Fetches missing blocks and the newest configuration from a channel's other orderers.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_blockstore::StoredBlock;
use quorate_fabric::BlockNumber;
use quorate_orderer_admin::status::Progress;

use super::await_optional;
use super::metrics::ChannelMetrics;
use crate::channel::events::Event;
use crate::channel::label::{Label, log};
use crate::metrics::RateEstimator;

/// Whether this orderer is a consenter according to the newest configuration block of the other
/// orderers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The configuration block with this number does not list this orderer as a consenter.
    Evicted(BlockNumber),
    /// The configuration block with this number lists this orderer as a consenter.
    Member(BlockNumber),
}

/// Fetches a channel's blocks and configuration from its other orderers.
pub trait BlockFetcher: Send + Sync + 'static {
    /// Fetches verified, consecutive blocks from `first` up to at most `last`. Retries until it has
    /// at least one block.
    fn fetch(&self, first: BlockNumber, last: BlockNumber) -> BoxFuture<'static, Vec<StoredBlock>>;

    /// Fetches the newest configuration block and checks whether it lists this orderer. Returns
    /// `None` if no orderer that is at least as up to date as this one could be reached.
    fn check_membership(&self) -> BoxFuture<'static, Option<MembershipStatus>>;
}

/// The result of asking other orderers for missing blocks or for this orderer's membership.
pub(super) enum Fetched {
    /// Some or all of the missing blocks up to number `last`.
    Blocks { blocks: Vec<StoredBlock>, last: BlockNumber },
    /// Whether this orderer is still a consenter, or `None` if no up-to-date orderer responded.
    Membership(Option<Event>),
}

/// A channel's running requests to other orderers: block fetches and membership checks.
pub(super) struct Fetcher {
    source: Arc<dyn BlockFetcher>,
    blocks: Option<BoxFuture<'static, Vec<StoredBlock>>>,
    /// The number of the last block that the fetch in progress (the `blocks` field) requests.
    last: BlockNumber,
    membership: Option<BoxFuture<'static, Option<MembershipStatus>>>,
    /// Estimates how fast missing blocks arrive from other orderers, across successive fetches.
    rate_estimator: RateEstimator,
    progress: Option<Progress>,
}

impl Fetcher {
    pub(super) fn new(source: Arc<dyn BlockFetcher>) -> Self {
        Self {
            source,
            blocks: None,
            last: BlockNumber::ZERO,
            membership: None,
            rate_estimator: RateEstimator::default(),
            progress: None,
        }
    }

    /// Starts fetching blocks, in place of any fetch in progress.
    pub(super) fn fetch(&mut self, first: BlockNumber, last: BlockNumber) {
        self.blocks = Some(self.source.fetch(first, last));
        self.last = last;
    }

    pub(super) fn is_fetching(&self) -> bool {
        self.blocks.is_some()
    }

    /// Starts to ask other orderers whether this one is still a consenter, unless already asking.
    pub(super) fn check_membership(&mut self) {
        self.membership.get_or_insert_with(|| self.source.check_membership());
    }

    /// Waits for a block fetch or a membership check to complete. Cancellation-safe.
    pub(super) async fn next(&mut self) -> Fetched {
        tokio::select! {
            blocks = await_optional(self.blocks.as_mut()) => {
                self.blocks = None;
                Fetched::Blocks { blocks, last: self.last }
            }
            status = await_optional(self.membership.as_mut()) => {
                self.membership = None;
                Fetched::Membership(status.map(|status| match status {
                    MembershipStatus::Evicted(number) => Event::Evicted(number),
                    MembershipStatus::Member(number) => Event::StillMember(number),
                }))
            }
        }
    }

    pub(super) fn progress(&self) -> Option<Progress> {
        self.progress
    }

    /// Updates the progress and metrics of fetching missing blocks for a ledger of `height` blocks,
    /// and logs the progress periodically.
    pub(super) fn update_progress(
        &mut self,
        now: Duration,
        height: BlockNumber,
        label: &Label,
        metrics: &ChannelMetrics,
    ) {
        let target = self.last + 1;
        if let Some(sample) = self.rate_estimator.sample(now, height.0, target.0) {
            self.progress = (height < target).then_some(sample.progress);
            metrics.set_progress(label.channel(), self.progress.as_ref());
            if sample.should_log {
                log!(info, label, "Catching up: {}", sample.progress);
            }
        }
    }
}
