//! A channel that this orderer knows but does not serve. Channels are inactive only if there is a
//! system channel. Without one, the orderer follows them instead.
//!
//! Clients get `SERVICE_UNAVAILABLE`, so that they try another orderer. Other orderers can still
//! pull the blocks that are in the local ledger.

use std::sync::Arc;

use arc_swap::ArcSwap;
use quorate_blockstore::BlockStore;
use quorate_fabric::BlockNumber;
use quorate_fabric::config::ChannelConfig;
use tokio::sync::watch;
use tracing::error;

use super::LOG;
use crate::api::broadcast::Unserved;
use crate::api::deliver;
use crate::api::participation::ConsensusRelation;

/// The ledger and configuration of a channel that this orderer does not serve.
pub(super) struct Inactive {
    store: BlockStore,
    /// The configuration at the end of the ledger when it was last read.
    cached: ArcSwap<CachedConfig>,
    status: InactiveStatus,
    /// Whether Deliver must treat the channel as having no leader. Always `true`, because this
    /// value is discarded when the orderer starts to serve the channel.
    outage: watch::Sender<bool>,
    /// The address of the consenter entry that belongs to this orderer but lists a different TLS
    /// certificate, if any.
    pub(super) rotated_address: Option<String>,
}

struct CachedConfig {
    /// The number of the configuration block, or `None` while the ledger is empty.
    block: Option<BlockNumber>,
    config: Arc<ChannelConfig>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InactiveStatus {
    /// Other orderers serve the channel, and this orderer polls them to learn whether it was added
    /// as a consenter.
    Tracked,
    /// Other orderers serve the channel, and this orderer is pulling its blocks.
    Fetching,
    /// The channel is a system channel that was joined at run time. It is served after a restart.
    AwaitingRestart,
}

impl Inactive {
    /// Creates an inactive channel. `config` is the newest known channel configuration.
    pub(super) fn new(
        store: BlockStore,
        config: Arc<ChannelConfig>,
        status: InactiveStatus,
    ) -> Self {
        let block = last_config(&store);
        Self {
            store,
            cached: ArcSwap::from_pointee(CachedConfig { block, config }),
            status,
            outage: watch::Sender::new(true),
            rotated_address: None,
        }
    }

    /// Returns the consensus relation that the participation API reports.
    pub(super) fn relation(&self) -> ConsensusRelation {
        match self.status {
            InactiveStatus::AwaitingRestart => ConsensusRelation::Consenter,
            InactiveStatus::Tracked | InactiveStatus::Fetching => ConsensusRelation::ConfigTracker,
        }
    }

    /// Returns whether this orderer should poll the others to learn if it became a consenter.
    pub(super) fn is_tracked(&self) -> bool {
        self.status == InactiveStatus::Tracked
    }

    /// Returns the configuration and error text with which Broadcast rejects this channel's
    /// messages.
    pub(super) fn unserved(&self) -> Unserved {
        let reason = if self.status == InactiveStatus::AwaitingRestart {
            "system channel creation pending: server requires restart".to_owned()
        } else {
            format!("channel {} is not serviced by me", self.store.channel())
        };
        let config = Some(deliver::Channel::config(self));
        Unserved { config, reason }
    }
}

/// Returns the number of the ledger's newest configuration block. Never blocks.
fn last_config(store: &BlockStore) -> Option<BlockNumber> {
    store.newest()?.last_config()
}

impl deliver::Channel for Inactive {
    /// Returns the configuration at the end of the ledger. It is refreshed from the ledger because
    /// blocks may be pulled while clients read, and a reader may continue after the channel becomes
    /// active again.
    fn config(&self) -> Arc<ChannelConfig> {
        let cached = self.cached.load();
        let block = last_config(&self.store);
        if block == cached.block {
            return cached.config.clone();
        }
        let read = block.map(|number| self.store.read(number));
        let config = match read {
            Some(Ok(Some(block))) => ChannelConfig::from_block(&block.block()).map(Arc::new),
            // The ledger was removed or its disk is failing, so readers get few further blocks
            // anyway.
            _ => return cached.config.clone(),
        };
        let config = config.unwrap_or_else(|reason| {
            error!(target: LOG,
                "The configuration of channel {} is invalid: {reason}", self.store.channel());
            cached.config.clone()
        });
        self.cached.store(Arc::new(CachedConfig { block, config: config.clone() }));
        config
    }

    fn store(&self) -> &BlockStore {
        &self.store
    }

    fn outage(&self) -> watch::Receiver<bool> {
        self.outage.subscribe()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use quorate_blockstore::Ledgers;

    use super::*;
    use crate::api::deliver::Channel as _;
    use crate::registrar::tests::fixture_block;

    #[test]
    fn config_follows_fetched_blocks() {
        let block = |number: u64| fixture_block(&format!("chain/{number:02}"));
        let dir = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(dir.path()).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        store.append(&block(0)).unwrap();
        let config = ChannelConfig::from_block(&block(0).block()).unwrap();
        let inactive = Inactive::new(store.clone(), Arc::new(config), InactiveStatus::Fetching);
        // Blocks 6 and 13 are configuration blocks.
        for (number, sequence) in (1..=14).zip([0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 1, 2, 2]) {
            store.append(&block(number)).unwrap();
            assert_eq!(inactive.config().sequence(), sequence, "block {number}");
        }
    }
}
