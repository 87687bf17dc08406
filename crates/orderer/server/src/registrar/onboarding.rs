//! Replicates all channels to an orderer that joins an existing network with a system channel.
//!
//! The orderer starts from a trusted configuration block of the system channel. It first pulls the
//! system channel up to that block, whose hash authenticates the chain. It then writes the genesis
//! block of every channel that the system channel created. Finally it pulls all blocks of the
//! channels that list it as a consenter. Onboarding is resumable and does not fetch existing blocks
//! again.
//!
//! Start reading at [`onboard`]. [`probe`] is also used later, to detect that this orderer was
//! added to a channel.

use std::collections::BTreeMap;

use quorate_blockstore::verify::ChainVerifier;
use quorate_blockstore::{BlockStore, Ledgers, StoreError, StoredBlock};
use quorate_fabric::BlockNumber;
use quorate_fabric::config::{ChannelConfig, ConfigError, CreatedChannel, OrdererEndpoint};
use quorate_runtime::tasks::{TaskFailure, blocking};
use tracing::{info, warn};

use super::RegistrarContext;
use super::consenter::StoredChain;
use super::error::StartError;
use super::join::JoinBlock;
use crate::registrar::replication::{PullError, Puller};

/// The log target, which is the name of Fabric's logger for the same messages.
const LOG: &str = "orderer.common.cluster";

/// Number of blocks that onboarding appends between two fsyncs of the ledger. Blocks lost in a
/// crash can be pulled again.
const BLOCKS_PER_SYNC: u64 = 100;

/// The reason why onboarding could not replicate the channels.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OnboardingError {
    /// A ledger cannot be read or written.
    #[error("cannot store the blocks of channel {channel}")]
    Store {
        /// The channel's name.
        channel: String,
        /// The block store's error.
        source: StoreError,
    },
    /// The existing ledger of a channel is unusable.
    #[error("cannot resume from the existing ledger of channel {channel}")]
    Ledger {
        /// The channel's name.
        channel: String,
        /// The error from reading the ledger.
        source: StartError,
    },
    /// A block of the system channel could not be pulled from the other orderers.
    #[error(
        "cannot pull block {number} of the system channel {channel} from the orderers listed \
         in its configuration block: restart this orderer when they are reachable"
    )]
    Pull {
        /// The system channel's name.
        channel: String,
        /// The number of the block that could not be pulled.
        number: BlockNumber,
        /// The last error from pulling the block.
        source: PullError,
    },
    /// A channel creation block of the system channel is invalid.
    #[error("cannot decode block {number} of the system channel {channel}")]
    Creation {
        /// The system channel's name.
        channel: String,
        /// The number of the invalid channel creation block.
        number: BlockNumber,
        /// The reason why the channel creation block is invalid.
        source: ConfigError,
    },
    /// A background task panicked while channels were being replicated to this new orderer.
    #[error(transparent)]
    Panicked(#[from] TaskFailure),
}

fn store_error(channel: &str) -> impl FnOnce(StoreError) -> OnboardingError {
    let channel = channel.to_owned();
    move |source| OnboardingError::Store { channel, source }
}

/// Pulls the system channel up to its join block, then all blocks of the channels that list this
/// orderer as a consenter.
pub(super) async fn onboard(
    context: &RegistrarContext,
    join: JoinBlock,
) -> Result<(), OnboardingError> {
    let name = join.channel.clone();
    let number = join.number();
    info!(target: LOG, "Will now replicate chains");
    let sources = join.config.orderer_endpoints();
    let store = open_ledger(context, &name).await?;
    let verifier = verifier(&name, &store)
        .await?
        .expect(number, *join.block.header_hash())
        .newer_config(join.config.clone());
    let settings = context.puller.clone();
    let mut puller = Puller::new(settings, &name, sources.clone(), Some(verifier));
    copy_blocks(&name, &store, &mut puller, number + 1).await?.map_err(|(number, source)| {
        OnboardingError::Pull { channel: name.clone(), number, source }
    })?;
    // The chain is authenticated only now that it has reached the join block's hash.
    let channels = created(context, &name, &store, number).await?;
    info!(target: LOG, "Discovered {} channels: {}", channels.len(), format_names(&channels));
    for channel in channels {
        if probe(context, &channel, sources.clone()).await {
            replicate(context, &channel, sources.clone()).await?;
        }
    }
    Ok(())
}

/// Returns whether the other orderers report a newest configuration that lists this orderer as a
/// consenter. The response is only a hint, because blocks are verified against the preceding chain
/// when they are pulled.
pub(super) async fn probe(
    context: &RegistrarContext,
    channel: &str,
    sources: Vec<OrdererEndpoint>,
) -> bool {
    info!(target: LOG, "Probing whether I should pull channel {channel}");
    let config_block =
        Puller::new(context.puller.clone(), channel, sources, None).last_config_block(None).await;
    should_pull(channel, config_block, |config| context.is_member(config))
}

/// Returns whether the configuration block fetched from other orderers lists this orderer as a
/// consenter, so that the channel must be pulled. Logs the reason if it is skipped.
fn should_pull(
    channel: &str,
    config_block: Result<StoredBlock, PullError>,
    is_member: impl Fn(&ChannelConfig) -> bool,
) -> bool {
    let log_not_member = |reason: &str| {
        info!(target: LOG,
            "I do not belong to channel {channel} or am forbidden pulling it ({reason}), skipping \
             chain retrieval");
        false
    };
    match config_block {
        Ok(block) => match ChannelConfig::from_block(&block.block()) {
            Ok(config) if is_member(&config) => {
                info!(target: LOG, "I need to pull channel {channel}");
                true
            }
            Ok(_) => log_not_member("not in the channel"),
            Err(reason) => {
                warn!(target: LOG,
                    "The newest configuration of channel {channel} is invalid: {reason}");
                false
            }
        },
        Err(forbidden @ PullError::Forbidden) => log_not_member(&forbidden.to_string()),
        Err(reason @ PullError::ServiceUnavailable) => {
            info!(target: LOG,
                "All orderers in the system channel are either down, or do not service channel \
                 {channel} ({reason}), skipping chain retrieval");
            false
        }
        Err(reason) => {
            warn!(target: LOG,
                "Could not obtain blocks needed for classifying whether I am in the channel, \
                 skipping the retrieval of the chan {channel}: {reason}");
            false
        }
    }
}

/// Pulls a channel up to the greatest height of any other orderer. A failure to pull is only
/// logged, because Raft or background replication supplies the remaining blocks later.
async fn replicate(
    context: &RegistrarContext,
    channel: &str,
    sources: Vec<OrdererEndpoint>,
) -> Result<(), OnboardingError> {
    info!(target: LOG, "Pulling channel {channel}");
    let store = open_ledger(context, channel).await?;
    let verifier = verifier(channel, &store).await?;
    let mut puller = Puller::new(context.puller.clone(), channel, sources, Some(verifier));
    let pulled = match puller.max_height().await {
        Ok(height) => {
            info!(target: LOG, "Latest block height for channel {channel} is {height}");
            copy_blocks(channel, &store, &mut puller, height).await?
        }
        Err(failure) => Err((store.height(), failure)),
    };
    if let Err((number, failure)) = pulled {
        warn!(target: LOG, "Failed pulling channel {channel}: block [{number}]: {failure}");
    }
    Ok(())
}

/// Pulls blocks until the ledger reaches `height`, and syncs them. The outer error is a local
/// failure, and the inner error is a failure to pull.
async fn copy_blocks(
    channel: &str,
    store: &BlockStore,
    puller: &mut Puller,
    height: BlockNumber,
) -> Result<Result<(), (BlockNumber, PullError)>, OnboardingError> {
    let mut outcome = Ok(());
    for number in store.height().until(height) {
        match puller.pull(number).await {
            Ok(block) => store.append(&block).map_err(store_error(channel))?,
            Err(failure) => {
                outcome = Err((number, failure));
                break;
            }
        }
        info!(target: LOG, "Committed block [{number}] for channel {channel}");
        if number.0 % BLOCKS_PER_SYNC == BLOCKS_PER_SYNC - 1 {
            sync(channel, store).await?;
        }
    }
    sync(channel, store).await?;
    Ok(outcome)
}

async fn sync(channel: &str, store: &BlockStore) -> Result<BlockNumber, OnboardingError> {
    let store = store.clone();
    let synced = blocking("sync blocks", move || store.sync()).await?;
    synced.map_err(store_error(channel))
}

async fn open_ledger(
    context: &RegistrarContext,
    channel: &str,
) -> Result<BlockStore, OnboardingError> {
    let ledgers = context.ledgers.clone();
    let name = channel.to_owned();
    let opened = blocking("open ledger", move || ledgers.get_or_create(&name)).await?;
    opened.map_err(store_error(channel))
}

/// Creates a verifier for pulled blocks that continues from the end of the local ledger.
async fn verifier(channel: &str, store: &BlockStore) -> Result<ChainVerifier, OnboardingError> {
    let store = store.clone();
    let read = blocking("read ledger", move || StoredChain::read(store)).await?;
    let found =
        read.map_err(|source| OnboardingError::Ledger { channel: channel.to_owned(), source })?;
    Ok(match found {
        None => ChainVerifier::new(channel, None, None),
        Some(chain) => {
            let newest = chain.newest.header().clone();
            ChainVerifier::new(channel, Some(chain.config), Some(newest))
        }
    })
}

/// Writes the genesis block of every channel that the system channel created up to block `last`,
/// and returns the channels' names.
async fn created(
    context: &RegistrarContext,
    system: &str,
    store: &BlockStore,
    last: BlockNumber,
) -> Result<Vec<String>, OnboardingError> {
    let ledgers = context.ledgers.clone();
    let store = store.clone();
    let system = system.to_owned();
    blocking("read system channel", move || {
        let mut channels = BTreeMap::new();
        for number in BlockNumber::ZERO.through(last) {
            let block = store.read(number).map_err(store_error(&system))?;
            let Some(block) = block else { break };
            let created = CreatedChannel::from_block(&block.block());
            let created = created.map_err(|source| OnboardingError::Creation {
                channel: system.clone(),
                number,
                source,
            })?;
            if let Some(created) = created {
                info!(target: LOG, "Block {number} contains channel {}", created.channel_id);
                // Only the first creation request for a channel takes effect.
                channels.entry(created.channel_id.clone()).or_insert(created);
            }
        }
        for (channel, created) in &channels {
            write_genesis_block(&ledgers, created).map_err(store_error(channel))?;
        }
        Ok(channels.into_keys().collect())
    })
    .await?
}

/// Formats names as Fabric's log messages do: `[a b c]`.
pub(super) fn format_names(names: &[String]) -> String {
    format!("[{}]", names.join(" "))
}

/// Durably writes the genesis block of a created channel, unless the channel already has blocks.
pub(super) fn write_genesis_block(
    ledgers: &Ledgers,
    channel: &CreatedChannel,
) -> Result<(), StoreError> {
    let store = ledgers.get_or_create(&channel.channel_id)?;
    if store.height() == BlockNumber::ZERO {
        let genesis =
            StoredBlock::new(&channel.genesis).expect("a generated genesis block is complete");
        store.append(&genesis)?;
    }
    // Sync an existing block too, because a previous process may have crashed before syncing it.
    store.sync()?;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use quorate_testkit::log_capture::LogCapture;

    use super::*;
    use crate::registrar::tests::fixture_block;

    #[test]
    fn skipped_channel_logs_the_reason() {
        let genesis = fixture_block("genesis/fixture");
        let log = LogCapture::start(|metadata| metadata.target() == LOG);
        // Scripts match both reasons.
        for (config_block, reason) in [
            (Ok(genesis), "not in the channel"),
            (Err(PullError::Forbidden), "forbidden pulling the channel"),
        ] {
            assert!(!should_pull("fixture", config_block, |_| false));
            let line = format!(
                "INFO I do not belong to channel fixture or am forbidden pulling it ({reason}), \
                 skipping chain retrieval"
            );
            assert_eq!(log.take(), [line]);
        }
    }
}
