//! The encoded form in which blocks are cached and sent.

use bytes::Bytes;
use prost::Message;
use quorate_fabric::BlockNumber;
use quorate_fabric::block as rules;
use quorate_fabric::proto::common::{Block, BlockHeader, BlockMetadata};

/// An error from decoding or validating the structure of a block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockFormatError {
    /// The bytes are not a valid `common.Block` message.
    #[error("cannot decode the block: {0}")]
    Protobuf(#[from] rules::ParseError),
    /// The block lacks its header or its data. Contains the name of the missing part.
    #[error("the block has no {0}")]
    Missing(&'static str),
}

/// An encoded block, together with the header fields and metadata that callers need without
/// decoding it.
///
/// Cheap to clone, because the bytes are shared.
#[derive(Clone, PartialEq, Eq)]
pub struct StoredBlock {
    header: BlockHeader,
    header_hash: [u8; 32],
    last_config: Option<BlockNumber>,
    encoded: Bytes,
}

impl StoredBlock {
    /// Encodes `block` for storage.
    ///
    /// # Errors
    /// Returns an error if the block has no header or no data.
    pub fn new(block: &Block) -> Result<Self, BlockFormatError> {
        let encoded = match &block.metadata {
            Some(_) => block.encode_to_vec(),
            // The block file format cannot distinguish absent metadata from empty metadata.
            None => {
                Block { metadata: Some(BlockMetadata::default()), ..block.clone() }.encode_to_vec()
            }
        };
        Self::with_encoding(block, encoded.into())
    }

    /// Creates a stored block from `block` and the bytes from which it was decoded. Reuses
    /// `encoded` unless the bytes contain extra fields or the block lacks metadata, in which case
    /// the block is encoded again.
    ///
    /// # Errors
    /// Returns an error if the block has no header or no data.
    pub fn from_decoded(block: &Block, encoded: Bytes) -> Result<Self, BlockFormatError> {
        if block.metadata.is_some() && block.encoded_len() == encoded.len() {
            Self::with_encoding(block, encoded)
        } else {
            Self::new(block)
        }
    }

    fn with_encoding(block: &Block, encoded: Bytes) -> Result<Self, BlockFormatError> {
        let header = block.header.as_ref().ok_or(BlockFormatError::Missing("header"))?;
        // Copy the hashes, because shared slices would keep the whole source buffer alive.
        let header = BlockHeader {
            number: header.number,
            previous_hash: Bytes::copy_from_slice(&header.previous_hash),
            data_hash: Bytes::copy_from_slice(&header.data_hash),
        };
        if block.data.is_none() {
            return Err(BlockFormatError::Missing("data"));
        }
        Ok(Self {
            header_hash: rules::header_hash(&header),
            header,
            last_config: rules::last_config(block).ok(),
            encoded,
        })
    }

    /// Decodes a `common.Block` message received from another orderer or read from a file.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a block, or if the block has no header or no data.
    pub fn decode(encoded: Bytes) -> Result<Self, BlockFormatError> {
        Self::from_decoded(&rules::parse(encoded.clone())?, encoded)
    }

    /// Returns the block number.
    pub fn number(&self) -> BlockNumber {
        BlockNumber(self.header.number)
    }

    /// Returns the block header.
    pub fn header(&self) -> &BlockHeader {
        &self.header
    }

    /// Returns the SHA-256 hash of the ASN.1-encoded header, which the next block stores as its
    /// previous hash.
    pub fn header_hash(&self) -> &[u8; 32] {
        &self.header_hash
    }

    /// Returns the last config index from the block's metadata: the number of the config block in
    /// effect for this block. A config block refers to itself. Returns `None` if the metadata has
    /// no such index.
    pub fn last_config(&self) -> Option<BlockNumber> {
        self.last_config
    }

    /// Returns the encoded `common.Block` message, including its metadata.
    pub fn encoded(&self) -> &Bytes {
        &self.encoded
    }

    /// Decodes the block. The result shares its byte fields with the encoded form.
    pub fn block(&self) -> Block {
        Block::decode(self.encoded.clone()).expect("the stored bytes are a valid encoded block")
    }
}

impl std::fmt::Debug for StoredBlock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoredBlock")
            .field("number", &self.number())
            .field("bytes", &self.encoded.len())
            .finish_non_exhaustive()
    }
}
