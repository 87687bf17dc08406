//! Connects each channel to the orderer's shared services for messaging other consenters and for
//! pulling blocks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_blockstore::verify::ChainVerifier;
use quorate_blockstore::{BlockStore, StoredBlock};
use quorate_consensus::RaftId;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;

use super::{LOG, RegistrarContext};
use crate::channel::{BlockFetcher, ForwardError, Member, MembershipStatus, Peers, Transaction};
use crate::cluster::{SendOutcome, Transport};
use crate::registrar::replication::Puller;

/// Maximum number of blocks returned by one fetch, so that the channel can do other work between
/// fetches.
const MAX_BLOCKS_PER_FETCH: u64 = 100;

/// Connects one channel to its other consenters through the shared transport.
pub(super) struct ChannelPeers {
    pub(super) channel: String,
    pub(super) transport: Transport,
    /// Whether a peer has rejected this orderer as a non-member since the flag was last read.
    pub(super) rejected_as_non_member: AtomicBool,
}

impl Peers for ChannelPeers {
    fn connect(&self, members: Vec<Member>) {
        self.transport.configure(&self.channel, &members);
    }

    fn send(&self, to: RaftId, payload: Vec<Bytes>, metadata: Bytes) {
        // Other losses need no handling, because Raft retransmits and the transport counts them.
        let sent = self.transport.send(&self.channel, to, &payload, &metadata);
        if sent == SendOutcome::RejectedAsNonMember {
            self.rejected_as_non_member.store(true, Ordering::Relaxed);
        }
    }

    fn take_non_member_rejection(&self) -> bool {
        self.rejected_as_non_member.swap(false, Ordering::Relaxed)
    }

    fn rotated(&self) -> Vec<RaftId> {
        self.transport.rotated(&self.channel)
    }

    fn wait_unreachable(&self, id: RaftId, timeout: Duration) -> BoxFuture<'static, ()> {
        let transport = self.transport.clone();
        let channel = self.channel.clone();
        Box::pin(async move { transport.wait_unreachable(&channel, id, timeout).await })
    }

    fn validates_forwarded(&self, to: RaftId) -> bool {
        self.transport.validates_forwarded(&self.channel, to)
    }

    fn forward(
        &self,
        to: RaftId,
        transaction: Transaction,
    ) -> BoxFuture<'static, Result<(), ForwardError>> {
        let transport = self.transport.clone();
        let channel = self.channel.clone();
        Box::pin(async move { transport.submit(&channel, to, &transaction).await })
    }
}

/// Fetches the blocks of one channel from other orderers.
#[derive(Clone)]
pub(super) struct ChannelReplication {
    pub(super) channel: String,
    pub(super) store: BlockStore,
    pub(super) context: Arc<RegistrarContext>,
}

impl ChannelReplication {
    /// Returns a puller that continues the local ledger, and the ledger's current configuration.
    fn puller(&self) -> Option<(Puller, Arc<ChannelConfig>)> {
        let newest = self.store.read(self.store.height().prev()?).ok()??;
        let config = self.store.read(self.store.last_config_number()?).ok()??;
        let config = Arc::new(ChannelConfig::from_block(&config.block()).ok()?);
        let header = newest.header().clone();
        let verifier = ChainVerifier::new(&self.channel, Some(config.clone()), Some(header));
        let context = self.context.puller.clone();
        let sources = config.orderer_endpoints();
        let puller = Puller::new(context, &self.channel, sources, Some(verifier));
        Some((puller, config))
    }
}

impl BlockFetcher for ChannelReplication {
    fn fetch(&self, first: BlockNumber, last: BlockNumber) -> BoxFuture<'static, Vec<StoredBlock>> {
        let this = self.clone();
        Box::pin(async move {
            // Create the puller only when the future is polled. By then the previously fetched
            // blocks are appended, and the new blocks must follow them.
            let Some((mut puller, _)) = this.puller() else {
                // The local ledger is unreadable, and the next append reports the error.
                tracing::error!(target: LOG, channel = %this.channel,
                    "Cannot read the end of the ledger, so no blocks are pulled");
                return std::future::pending().await;
            };
            puller.set_target(last);
            let mut blocks: Vec<StoredBlock> = Vec::new();
            let end = last.min(first.saturating_add(MAX_BLOCKS_PER_FETCH - 1));
            let retry = this.context.puller.options.retry_timeout;
            for number in first.through(end) {
                let block = loop {
                    match puller.pull(number).await {
                        Ok(block) => break block,
                        // Return the blocks that were already pulled.
                        Err(_) if !blocks.is_empty() => return blocks,
                        Err(_) => this.context.clock.sleep(retry).await,
                    }
                };
                blocks.push(block);
            }
            blocks
        })
    }

    fn check_membership(&self) -> BoxFuture<'static, Option<MembershipStatus>> {
        let puller = self.puller();
        // A leader that orders its own removal has that block, but may never learn that its term
        // has ended.
        let own_config_block = self.store.last_config_number().unwrap_or_default();
        let context = self.context.clone();
        Box::pin(async move {
            let (puller, trusted) = puller?;
            // Verify the block, or any responder could make this orderer stop ordering for a while.
            let block = puller.last_config_block(Some(&trusted)).await.ok()?;
            membership_status(&block, own_config_block, &trusted, |config| {
                context.is_member(config)
            })
        })
    }
}

/// Determines this orderer's membership from `newest`, the newest configuration block of the other
/// orderers. `own_config` is the local configuration, from block `own_config_block`. Returns `None`
/// if `newest` is older, invalid or from another channel.
fn membership_status(
    newest: &StoredBlock,
    own_config_block: BlockNumber,
    own_config: &ChannelConfig,
    is_member: impl Fn(&ChannelConfig) -> bool,
) -> Option<MembershipStatus> {
    let number = newest.number();
    let is_member = if number == own_config_block {
        // Use the local configuration, because a genesis block is unsigned and could be forged.
        is_member(own_config)
    } else {
        let config = ChannelConfig::from_block(&newest.block()).ok()?;
        // The same orderers may have signed the block for another channel.
        if number < own_config_block || config.channel_id() != own_config.channel_id() {
            return None;
        }
        is_member(&config)
    };
    Some(if is_member {
        MembershipStatus::Member(number)
    } else {
        MembershipStatus::Evicted(number)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::registrar::tests::fixture_block;

    #[test]
    fn only_newer_config_of_same_channel_evicts() {
        let newest = fixture_block("chain/28");
        let ours = ChannelConfig::from_block(&fixture_block("chain/00").block()).unwrap();
        let another = ChannelConfig::new("another", ours.proto().clone()).unwrap();
        let status = |own_config_block, own: &ChannelConfig| {
            membership_status(&newest, own_config_block, own, |config| config.sequence() == 0)
        };
        let evicted = MembershipStatus::Evicted(BlockNumber(28));
        assert_eq!(status(BlockNumber::ZERO, &ours), Some(evicted));
        let member = MembershipStatus::Member(BlockNumber(28));
        assert_eq!(status(BlockNumber(28), &ours), Some(member));
        assert_eq!(status(BlockNumber(29), &ours), None);
        assert_eq!(status(BlockNumber::ZERO, &another), None);
    }
}
