//! What a channel's core needs of the outside, made from what the process has: the transport for its messages, pullers for
//! blocks that it lacks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use quorate_fabric::config::ChannelConfig;

use super::{LOG, Premises};
use crate::channel::{Belonging, Peers, Replication};
use crate::cluster::{ForwardError, Member, Sent, Transaction, Transport};
use crate::replication::{ChainVerifier, Puller};
use crate::store::{BlockStore, StoredBlock};

/// Blocks handed to a channel at once, so that it goes on with others things between them.
const MAX_FETCHED: u64 = 100;

/// The other consenters of one channel, through the transport of all.
pub(super) struct ChannelPeers {
    pub(super) channel: String,
    pub(super) transport: Transport,
    /// Somebody has refused us as a stranger since we were asked.
    pub(super) disowned: AtomicBool,
}

impl Peers for ChannelPeers {
    fn connect(&self, members: Vec<Member>) {
        self.transport.configure(&self.channel, &members);
    }

    fn send(&self, to: u64, payload: Vec<Bytes>, metadata: Bytes) {
        // Raft repeats what matters, and the transport has counted the loss.
        let sent = self.transport.send(&self.channel, to, &payload, &metadata);
        if sent == Sent::Disowned {
            self.disowned.store(true, Ordering::Relaxed);
        }
    }

    fn disowned(&self) -> bool {
        self.disowned.swap(false, Ordering::Relaxed)
    }

    fn rotated(&self) -> Vec<u64> {
        self.transport.rotated(&self.channel)
    }

    fn lost(&self, id: u64, patience: Duration) -> BoxFuture<'static, ()> {
        let (transport, channel) = (self.transport.clone(), self.channel.clone());
        Box::pin(async move { transport.lost(&channel, id, patience).await })
    }

    fn checks(&self, to: u64) -> bool {
        self.transport.checks(&self.channel, to)
    }

    fn forward(
        &self,
        to: u64,
        transaction: Transaction,
    ) -> BoxFuture<'static, Result<(), ForwardError>> {
        let (transport, channel) = (self.transport.clone(), self.channel.clone());
        Box::pin(async move { transport.submit(&channel, to, &transaction).await })
    }
}

/// Blocks of one channel as other orderers have them.
pub(super) struct ChannelReplication {
    pub(super) channel: String,
    pub(super) store: BlockStore,
    pub(super) premises: Arc<Premises>,
}

impl ChannelReplication {
    /// The end of our chain: the configuration in force and the newest block.
    fn end(&self) -> Option<(Arc<ChannelConfig>, Arc<StoredBlock>)> {
        let newest = self
            .store
            .read(self.store.height().checked_sub(1)?)
            .ok()??;
        let config = self.store.read(self.store.last_config_number()?).ok()??;
        let config = ChannelConfig::from_block(&config.block()).ok()?;
        Some((Arc::new(config), newest))
    }

    fn puller(&self) -> Option<(Puller, Arc<ChannelConfig>)> {
        let (config, newest) = self.end()?;
        let verifier = ChainVerifier::new(
            &self.channel,
            Some(config.clone()),
            Some(newest.header().clone()),
        );
        let puller = Puller::new(
            self.premises.puller.clone(),
            &self.channel,
            config.orderer_endpoints(),
            Some(verifier),
        );
        Some((puller, config))
    }
}

impl Replication for ChannelReplication {
    fn fetch(&self, first: u64, last: u64) -> BoxFuture<'static, Vec<StoredBlock>> {
        let own = Self {
            channel: self.channel.clone(),
            store: self.store.clone(),
            premises: self.premises.clone(),
        };
        let clock = self.premises.clock.clone();
        let retry = self.premises.puller.options.retry_timeout;
        let channel = self.channel.clone();
        Box::pin(async move {
            // Not before somebody waits for the blocks: those that were fetched last are appended until then, and what comes
            // has to follow them.
            let Some((mut puller, _)) = own.puller() else {
                // Our own chain cannot be read: the next append will say so.
                tracing::error!(target: LOG, %channel, "The end of the chain cannot be read; no blocks are pulled");
                return std::future::pending().await;
            };
            let mut blocks = Vec::new();
            let end = last.min(first.saturating_add(MAX_FETCHED - 1));
            for number in first..=end {
                loop {
                    match puller.pull(number).await {
                        Ok(block) => {
                            blocks.push(block);
                            break;
                        }
                        // What there is already is of use.
                        Err(_) if !blocks.is_empty() => return blocks,
                        Err(_) => clock.sleep(retry).await,
                    }
                }
            }
            blocks
        })
    }

    fn belonging(&self) -> BoxFuture<'static, Option<Belonging>> {
        let puller = self.puller();
        // A leader that orders its own removal has the block that says so, and may never hear that its term is over.
        let known = self.store.last_config_number().unwrap_or(0);
        let premises = self.premises.clone();
        Box::pin(async move {
            let (puller, trusted) = puller?;
            // Proved, or anybody who answers could keep us from ordering for a while.
            let block = puller.last_config_block(Some(&trusted)).await.ok()?;
            judge(&block, known, &trusted, |config| premises.is_member(config))
        })
    }
}

/// What the newest configuration block that others show says of us; `own` is the configuration that we have, of block `known`.
fn judge(
    newest: &StoredBlock,
    known: u64,
    own: &ChannelConfig,
    is_member: impl Fn(&ChannelConfig) -> bool,
) -> Option<Belonging> {
    let number = newest.number();
    let is_member = if number == known {
        // Not what they show: nobody signs a first block, so it could say anything.
        is_member(own)
    } else {
        let config = ChannelConfig::from_block(&newest.block()).ok()?;
        // The same orderers may have signed it for another channel.
        if number < known || config.channel_id() != own.channel_id() {
            return None;
        }
        is_member(&config)
    };
    Some(if is_member {
        Belonging::Member(number)
    } else {
        Belonging::Evicted(number)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newer_configuration_of_the_channel_evicts() {
        let block = |number: u64| {
            let path = format!(
                "{}/../../../fixtures/fabric/chain/{number:02}.block",
                env!("CARGO_MANIFEST_DIR")
            );
            StoredBlock::decode(std::fs::read(path).unwrap().into()).unwrap()
        };
        let ours = ChannelConfig::from_block(&block(0).block()).unwrap();
        let another = ChannelConfig::new("another", ours.proto().clone()).unwrap();
        let judged =
            |known, own: &ChannelConfig| judge(&block(28), known, own, |one| one.sequence() == 0);
        assert_eq!(judged(0, &ours), Some(Belonging::Evicted(28)));
        assert_eq!(judged(28, &ours), Some(Belonging::Member(28)));
        assert_eq!(judged(29, &ours), None);
        assert_eq!(judged(0, &another), None);
    }
}
