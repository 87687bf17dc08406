//! A channel that this orderer knows of and leaves to others. Only where there is a system channel: without one, it follows.
//!
//! Clients learn that somebody else has to be asked (`SERVICE_UNAVAILABLE`); other orderers, who ask for whatever there is,
//! get the blocks that are here.

use std::sync::Arc;

use arc_swap::ArcSwap;
use quorate_fabric::config::ChannelConfig;
use tokio::sync::watch;
use tracing::error;

use super::LOG;
use crate::admin::ConsensusRelation;
use crate::broadcast::Unserved;
use crate::deliver;
use crate::store::BlockStore;

/// What this orderer has of such a channel.
pub(super) struct Inactive {
    store: BlockStore,
    /// The configuration in force at the chain's end when that was looked at last.
    known: ArcSwap<Known>,
    standing: Standing,
    reason: String,
    /// It stays so: whatever the channel becomes is another part.
    outage: watch::Sender<bool>,
    rotated_at: Option<String>,
}

struct Known {
    /// The number of its block; `None` while there are no blocks.
    block: Option<u64>,
    config: Arc<ChannelConfig>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// Others serve it.
    Left,
    /// Others serve it, and we fetch blocks of it.
    Fetching,
    /// It is a system channel that was joined: we serve it after a restart.
    Restart,
}

impl Inactive {
    /// A channel that names other orderers; `fetching` if blocks of it are going to be copied. `config` is the one in force
    /// at the chain's end.
    pub(super) fn new(
        name: &str,
        store: BlockStore,
        config: Arc<ChannelConfig>,
        fetching: bool,
    ) -> Self {
        let standing = if fetching {
            Standing::Fetching
        } else {
            Standing::Left
        };
        let reason = format!("channel {name} is not serviced by me");
        Self::with(store, config, standing, reason)
    }

    /// A system channel that was joined while the process ran.
    pub(super) fn until_restart(store: BlockStore, config: Arc<ChannelConfig>) -> Self {
        let reason = "system channel creation pending: server requires restart".to_owned();
        Self::with(store, config, Standing::Restart, reason)
    }

    fn with(
        store: BlockStore,
        config: Arc<ChannelConfig>,
        standing: Standing,
        reason: String,
    ) -> Self {
        let block = last_config(&store);
        Self {
            store,
            known: ArcSwap::from_pointee(Known { block, config }),
            standing,
            reason,
            outage: watch::Sender::new(true),
            rotated_at: None,
        }
    }

    /// Others serve it only because the channel has another TLS certificate for the consenter at this address, which we were.
    pub(super) fn after_rotation(self, address: Option<String>) -> Self {
        Self {
            rotated_at: address,
            ..self
        }
    }

    /// Where we would be a consenter if we showed another TLS certificate.
    pub(super) fn rotated_at(&self) -> Option<&str> {
        self.rotated_at.as_deref()
    }

    /// What operators are told.
    pub(super) fn relation(&self) -> ConsensusRelation {
        match self.standing {
            Standing::Restart => ConsensusRelation::Consenter,
            Standing::Left | Standing::Fetching => ConsensusRelation::ConfigTracker,
        }
    }

    /// Whether somebody should ask now and then if we are wanted.
    pub(super) fn is_left(&self) -> bool {
        self.standing == Standing::Left
    }

    /// What clients are told.
    pub(super) fn unserved(&self) -> Unserved {
        Unserved {
            config: Some(deliver::Channel::config(self)),
            reason: self.reason.clone(),
        }
    }
}

/// The number of the block whose configuration is in force at the chain's end. Never blocks.
fn last_config(store: &BlockStore) -> Option<u64> {
    store.newest()?.last_config()
}

impl deliver::Channel for Inactive {
    /// Blocks are fetched while others read them, and whoever reads now may go on when we serve the channel again. So it is
    /// the chain that says what is in force.
    fn config(&self) -> Arc<ChannelConfig> {
        let known = self.known.load();
        let block = last_config(&self.store);
        if block == known.block {
            return known.config.clone();
        }
        let read = block.map(|number| self.store.read(number));
        let config = match read {
            Some(Ok(Some(block))) => ChannelConfig::from_block(&block.block()).map(Arc::new),
            // The chain was removed, or its disk fails: then nobody is given much more.
            _ => return known.config.clone(),
        };
        let config = config.unwrap_or_else(|reason| {
            error!(target: LOG, "The configuration of channel {} cannot be used: {reason}", self.store.channel());
            known.config.clone()
        });
        self.known.store(Arc::new(Known {
            block,
            config: config.clone(),
        }));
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
    use super::*;
    use crate::deliver::Channel as _;
    use crate::store::{Ledgers, StoredBlock};

    #[test]
    fn readers_are_judged_by_the_blocks_that_were_fetched() {
        let block = |number: u64| {
            let path = format!(
                "{}/../../../fixtures/fabric/chain/{number:02}.block",
                env!("CARGO_MANIFEST_DIR")
            );
            StoredBlock::decode(std::fs::read(path).unwrap().into()).unwrap()
        };
        let folder = tempfile::tempdir().unwrap();
        let ledgers = Ledgers::open(folder.path()).unwrap();
        let store = ledgers.get_or_create("fixture").unwrap();
        store.append(&block(0)).unwrap();
        let config = ChannelConfig::from_block(&block(0).block()).unwrap();
        let inactive = Inactive::new("fixture", store.clone(), Arc::new(config), true);
        // Blocks 6 and 13 change the configuration.
        for (number, sequence) in (1..=14).zip([0, 0, 0, 0, 0, 1, 1, 1, 1, 1, 1, 1, 2, 2]) {
            store.append(&block(number)).unwrap();
            assert_eq!(inactive.config().sequence(), sequence, "block {number}");
        }
    }
}
