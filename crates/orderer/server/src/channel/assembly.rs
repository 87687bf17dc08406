//! Builds the next block from a batch, and finalises a block once it is committed.
//!
//! The leader proposes a header and data with empty metadata ([`Tip::propose`]). When the proposal
//! commits, every orderer finalises its own copy ([`finalise_block`]) by adding the last
//! configuration index, the consenter metadata and its own signature. Header and data are identical
//! on all orderers, but the signatures differ.

use bytes::Bytes;
use quorate_blockstore::{BlockFormatError, StoredBlock};
use quorate_fabric::msp::{SignError, Signer};
use quorate_fabric::proto::common::Block;
use quorate_fabric::proto::etcdraft::BlockMetadata;
use quorate_fabric::{BlockNumber, block};

/// The length of the nonce in a signature header, as in Fabric.
pub const NONCE_BYTES: usize = 24;

/// The number and hash of a chain's newest block, to which the next block links.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tip {
    /// The number of a chain's newest block.
    pub number: BlockNumber,
    /// The header hash of a chain's newest block.
    pub hash: [u8; 32],
}

impl Tip {
    /// Returns the tip of a chain that ends with `block`.
    pub fn from_block(block: &StoredBlock) -> Self {
        Self { number: block.number(), hash: *block.header_hash() }
    }

    /// Builds the next unsigned block from `envelopes`, and advances the tip to that block.
    pub fn propose(&mut self, envelopes: Vec<Bytes>) -> Block {
        let block = block::new_block(self.number + 1, &self.hash, envelopes);
        if let Some(header) = &block.header {
            self.number = BlockNumber(header.number);
            self.hash = block::header_hash(header);
        }
        block
    }
}

/// The reason why a committed block could not be finalised.
#[derive(Debug, thiserror::Error)]
pub enum AssemblyError {
    /// The committed block is malformed.
    #[error("the committed block is malformed")]
    Format(#[from] BlockFormatError),
    /// This orderer could not sign the block.
    #[error("cannot sign block {number}")]
    Signature {
        /// The number of the block that could not be signed.
        number: BlockNumber,
        /// The error that this orderer's signing key returned.
        #[source]
        source: SignError,
    },
}

/// Adds the metadata and this orderer's signature to a committed block.
///
/// `last_config` is the number of the current configuration block, which is the block's own number
/// if it is a configuration block. `consenters` is the Raft metadata to store, and `nonce` goes
/// into the signature header.
///
/// # Errors
/// Returns an error if the block is malformed or cannot be signed. The channel must then halt.
pub fn finalise_block(
    mut block: Block,
    last_config: BlockNumber,
    consenters: &BlockMetadata,
    signer: &dyn Signer,
    nonce: [u8; NONCE_BYTES],
) -> Result<StoredBlock, AssemblyError> {
    let number = match (&block.header, &block.data) {
        (Some(header), Some(_)) => BlockNumber(header.number),
        (None, _) => return Err(BlockFormatError::Missing("header").into()),
        (_, None) => return Err(BlockFormatError::Missing("data").into()),
    };
    block::sign(&mut block, last_config, consenters, &nonce, signer)
        .map_err(|source| AssemblyError::Signature { number, source })?;
    Ok(StoredBlock::new(&block)?)
}
