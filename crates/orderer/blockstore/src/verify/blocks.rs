//! Verifies the hashes and signatures of blocks that were pulled from another orderer.
//!
//! Because of the hash chain, the signature of the last block in a batch authenticates all earlier
//! blocks. A configuration block is verified against the preceding configuration and then governs
//! the following blocks. A batch therefore costs one signature check, plus one for each
//! configuration block.

use std::borrow::Borrow;
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_fabric::BlockNumber;
use quorate_fabric::block::{self, BlockError, Hash};
use quorate_fabric::config::{ChannelConfig, ConfigError, CreatedChannel};
use quorate_fabric::proto::common::{Block, BlockHeader};

const BLOCK_VALIDATION: &str = "/Channel/Orderer/BlockValidation";

/// The reason why blocks failed verification.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum VerifyError {
    /// A block is malformed, does not follow the previous block, or lacks the required signatures.
    #[error("{0}")]
    Block(BlockError),
    /// A configuration block contains an invalid configuration.
    #[error("the config block [{number}] contains an invalid configuration: {source}")]
    Config {
        /// The number of the config block whose configuration is invalid.
        number: u64,
        /// The reason why the channel configuration in the block is invalid.
        source: ConfigError,
    },
    /// The current configuration has no `BlockValidation` policy.
    #[error("policy {BLOCK_VALIDATION} wasn't found")]
    NoPolicy,
    /// No earlier configuration is known against which the block could be verified.
    #[error("cannot verify block [{number}]: no earlier configuration of the channel is known")]
    NoConfig {
        /// The number of the block that cannot be verified without a channel configuration.
        number: u64,
    },
    /// The block's hash differs from the one known in advance, for example from a join block, so
    /// the block belongs to a different chain.
    #[error(
        "block [{number}] is not the expected block: its hash is {found} instead of \
         {expected}"
    )]
    Unexpected {
        /// The number of the block that belongs to a different chain.
        number: u64,
        /// The block's header hash in hexadecimal.
        found: String,
        /// The header hash in hexadecimal that the block should have had.
        expected: String,
    },
    /// A configuration block belongs to another channel than the one being verified.
    #[error("the config block [{number}] belongs to channel {found}, not to {expected}")]
    WrongChannel {
        /// The number of the config block that belongs to another channel.
        number: u64,
        /// The channel that the config block names.
        found: String,
        /// The channel being verified.
        expected: String,
    },
    /// A configuration block was expected, but the block is of another type.
    #[error("block [{number}] is not a config block")]
    NotConfig {
        /// The number of the block that was expected to be a config block.
        number: u64,
    },
}

impl From<BlockError> for VerifyError {
    fn from(error: BlockError) -> Self {
        Self::Block(error)
    }
}

/// Verifies the blocks of one chain, batch by batch.
#[derive(Clone)]
pub struct ChainVerifier {
    channel: String,
    config: Option<Arc<ChannelConfig>>,
    previous: Option<BlockHeader>,
    expected: BTreeMap<BlockNumber, Hash>,
    /// A channel configuration that is newer than the blocks verified so far, such as that of a
    /// join block. It is cleared when verification reaches it.
    newer_config: Option<Arc<ChannelConfig>>,
}

impl ChainVerifier {
    /// Creates a verifier that continues after the block with header `previous`, under
    /// configuration `config`.
    ///
    /// Both are `None` for an empty ledger. The genesis block is then accepted without
    /// verification, so pin a block hash with [`ChainVerifier::expect`].
    #[must_use]
    pub fn new(
        channel: &str,
        config: Option<Arc<ChannelConfig>>,
        previous: Option<BlockHeader>,
    ) -> Self {
        Self {
            channel: channel.to_owned(),
            config,
            previous,
            expected: BTreeMap::new(),
            newer_config: None,
        }
    }

    /// Requires block `number` to have the given header hash. This anchors the chain to a join
    /// block, whose hash is known in advance.
    #[must_use]
    pub fn expect(mut self, number: BlockNumber, header_hash: Hash) -> Self {
        self.expected.insert(number, header_hash);
        self
    }

    /// Sets the newest known channel configuration, such as that of a join block, which may be
    /// ahead of the blocks verified so far.
    ///
    /// It is used only to check the signatures of conflicting blocks during fork detection. Pulled
    /// blocks are always verified against the chain itself.
    #[must_use]
    pub fn newer_config(mut self, config: Arc<ChannelConfig>) -> Self {
        self.newer_config = Some(config);
        self
    }

    /// Returns the header of the last verified block, initially the one given to [`Self::new`].
    pub fn previous(&self) -> Option<&BlockHeader> {
        self.previous.as_ref()
    }

    /// Returns the newest known configuration, which may be ahead of the verified blocks.
    pub fn newest_config(&self) -> Option<&Arc<ChannelConfig>> {
        self.newer_config.as_ref().or(self.config.as_ref())
    }

    /// Returns the configuration in effect after the last verified block.
    #[must_use]
    pub fn config(&self) -> Option<&Arc<ChannelConfig>> {
        self.config.as_ref()
    }

    /// Verifies a batch of consecutive blocks that follows the previously verified blocks. The
    /// verifier advances only if the whole batch is valid.
    ///
    /// # Errors
    /// Returns an error that describes an invalid block of the batch.
    pub fn verify<B: Borrow<Block>>(&mut self, blocks: &[B]) -> Result<(), VerifyError> {
        verify_hashes(self.previous.as_ref(), blocks)?;
        let mut config = self.config.clone();
        for (index, block) in blocks.iter().map(Borrow::borrow).enumerate() {
            let header = block::header(block)?;
            let number = header.number;
            if let Some(expected) = self.expected.get(&BlockNumber(number)) {
                let found = block::header_hash(header);
                if found != *expected {
                    return Err(VerifyError::Unexpected {
                        number,
                        found: hex::encode(found),
                        expected: hex::encode(expected),
                    });
                }
            }
            let is_config = block::is_config(block);
            let is_last = index + 1 == blocks.len();
            if is_config || is_last {
                match &config {
                    Some(config) => verify_block_signatures(block, config)?,
                    // Genesis blocks are unsigned.
                    None if number == 0 && is_config => {}
                    None => return Err(VerifyError::NoConfig { number }),
                }
            }
            // A channel creation block is verified like a configuration block, but does not change
            // this channel's configuration.
            if is_config && !matches!(CreatedChannel::from_block(block), Ok(Some(_))) {
                config = Some(Arc::new(self.parse_config(number, block)?));
            }
        }
        if let Some(last) = blocks.last() {
            self.previous.clone_from(&last.borrow().header);
            self.config = config;
            let sequence = self.config.as_ref().map(|config| config.sequence());
            if self.newer_config.as_ref().map(|config| config.sequence()) <= sequence {
                self.newer_config = None;
            }
        }
        Ok(())
    }

    fn parse_config(&self, number: u64, block: &Block) -> Result<ChannelConfig, VerifyError> {
        let config = ChannelConfig::from_block(block)
            .map_err(|source| VerifyError::Config { number, source })?;
        if config.channel_id() != self.channel {
            return Err(VerifyError::WrongChannel {
                number,
                found: config.channel_id().to_owned(),
                expected: self.channel.clone(),
            });
        }
        Ok(config)
    }
}

/// Checks that each block's data matches its header and that each block links to the previous one.
pub fn verify_hashes<B: Borrow<Block>>(
    previous: Option<&BlockHeader>,
    blocks: &[B],
) -> Result<(), VerifyError> {
    let mut previous = previous;
    for block in blocks.iter().map(Borrow::borrow) {
        match previous {
            Some(previous) => block::check_link(previous, block)?,
            None => block::check_data_hash(block)?,
        }
        previous = Some(block::header(block)?);
    }
    Ok(())
}

/// Verifies a single configuration block without the blocks before it. Its signatures are checked
/// only if a `trusted` channel configuration is given.
pub fn verify_config_block(
    block: &Block,
    trusted: Option<&ChannelConfig>,
) -> Result<(), VerifyError> {
    block::check_data_hash(block)?;
    let number = block::header(block)?.number;
    if !block::is_config(block) {
        return Err(VerifyError::NotConfig { number });
    }
    match trusted {
        // Genesis blocks are unsigned.
        Some(config) if number > 0 => verify_block_signatures(block, config),
        _ => Ok(()),
    }
}

/// Checks that the block's signatures satisfy the `BlockValidation` policy of `config`.
pub fn verify_block_signatures(block: &Block, config: &ChannelConfig) -> Result<(), VerifyError> {
    let policy = config.policies().get(BLOCK_VALIDATION).ok_or(VerifyError::NoPolicy)?;
    Ok(block::verify_signatures(block, &policy)?)
}
