//! The base file, which records where a pruned chain starts.
//!
//! ```text
//! magic · CRC-32C of the rest · first block u64 · its block file u32 · hash of the preceding block
//! count u32 · count × (length u32 · common.Block)       the retained blocks
//! ```
//!
//! The base file is written before any block file is deleted, so an interrupted prune is completed
//! at the next startup. The base only moves forward. Two blocks are retained: the genesis block,
//! which identifies the channel, and the config block in effect at the start of the chain, which is
//! needed to verify the blocks that follow.
//!
//! A chain without a base file starts with block 0 in block file 0, as in Fabric.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use bytes::Bytes;
use quorate_fabric::BlockNumber;

use super::error::IoContext;
use super::{StoreError, StoredBlock};

/// The name of the file in a channel's directory that records where its pruned chain starts. Fabric
/// ignores it because the name does not start with `blockfile_`.
pub(super) const FILE_NAME: &str = "base.quorate";

const MAGIC: [u8; 8] = *b"QRTBAS\x00\x01";
const FIXED_BYTES: usize = 8 + 4 + 8 + 4 + 32 + 4;

/// The maximum number of blocks that are kept from the pruned part of a chain: the genesis block
/// and one config block.
const MAX_RETAINED_BLOCKS: u32 = 2;

/// The start of a chain, which moves forward when old blocks are pruned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ChainBase {
    /// The number of the first block in the block files.
    pub(super) first: BlockNumber,
    /// The number of the block file that starts with the first block.
    pub(super) file: u32,
    /// The header hash of the last pruned block, or `None` if nothing was pruned.
    pub(super) previous_hash: Option<[u8; 32]>,
    /// The genesis and config blocks that are kept although their block files were pruned, oldest
    /// first.
    pub(super) retained: Vec<StoredBlock>,
}

impl ChainBase {
    /// Reads where the chain in `dir` starts from its `base.quorate` file. Without that file, the
    /// chain was never pruned and starts at block 0.
    pub(super) fn read(dir: &Path, channel: &str) -> Result<Self, StoreError> {
        let path = dir.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => Bytes::from(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(StoreError::io("read", &path, error)),
        };
        let reason = "the base file, which records where the pruned chain starts, is invalid";
        Self::decode(&bytes).ok_or_else(|| StoreError::corrupt(channel, &path, 0, reason))
    }

    /// Atomically and durably records where the pruned chain starts, in `base.quorate` in `dir`.
    pub(super) fn write(&self, dir: &Path) -> Result<(), StoreError> {
        let path = dir.join(FILE_NAME);
        quorate_atomic_file::replace(&path, &self.encode(), 0o666).context("write", &path)
    }

    pub(super) fn retained(&self, number: BlockNumber) -> Option<&StoredBlock> {
        self.retained.iter().find(|block| block.number() == number)
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.first.0.to_le_bytes());
        out.extend_from_slice(&self.file.to_le_bytes());
        out.extend_from_slice(&self.previous_hash.unwrap_or_default());
        let count = u32::try_from(self.retained.len()).expect("at most two blocks are retained");
        out.extend_from_slice(&count.to_le_bytes());
        for block in &self.retained {
            let length =
                u32::try_from(block.encoded().len()).expect("a stored block is smaller than 4 GiB");
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(block.encoded());
        }
        let checksum = crc32c::crc32c(&out[12..]);
        out[8..12].copy_from_slice(&checksum.to_le_bytes());
        out
    }

    fn decode(bytes: &Bytes) -> Option<Self> {
        if bytes.len() < FIXED_BYTES || bytes[..8] != MAGIC {
            return None;
        }
        let read_u32 =
            |offset: usize| Some(u32::from_le_bytes(*bytes.get(offset..)?.first_chunk()?));
        if read_u32(8)? != crc32c::crc32c(&bytes[12..]) {
            return None;
        }
        let first = BlockNumber(u64::from_le_bytes(*bytes[12..].first_chunk()?));
        let file = read_u32(20)?;
        let count = read_u32(56)?;
        if count > MAX_RETAINED_BLOCKS || first == BlockNumber::ZERO {
            return None;
        }
        let mut retained = Vec::new();
        let mut offset = FIXED_BYTES;
        for _ in 0..count {
            let length = read_u32(offset)? as usize;
            let end = offset.checked_add(4)?.checked_add(length)?;
            if end > bytes.len() {
                return None;
            }
            let block = StoredBlock::decode(bytes.slice(offset + 4..end)).ok()?;
            if block.number() >= first {
                return None;
            }
            retained.push(block);
            offset = end;
        }
        (offset == bytes.len()).then_some(Self {
            first,
            file,
            previous_hash: Some(*bytes[24..].first_chunk()?),
            retained,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use quorate_testkit::hostile::{InputFormat, fuzz};

    use super::*;
    use crate::tests::recorded_blocks;

    /// Fuzzes the `base.quorate` parser with inputs whose checksum is corrected, because other
    /// inputs are rejected before parsing.
    #[test]
    fn fuzzed_base_file_is_rejected_or_consistent() {
        let blocks = recorded_blocks();
        let retained = [blocks[0].clone(), blocks[15].clone()];
        let samples = [0, 1, 2].map(|count| {
            let base = ChainBase {
                first: BlockNumber(20),
                file: 3,
                previous_hash: Some([7; 32]),
                retained: retained[..count].to_vec(),
            };
            assert_eq!(ChainBase::decode(&base.encode().into()), Some(base.clone()));
            base.encode()
        });
        let mut decoded = 0;
        let name = "beginning of a pruned chain";
        fuzz(name, InputFormat::Plain, &samples, 10_000, |bytes| {
            let mut mutated = bytes.to_vec();
            if mutated.len() >= FIXED_BYTES {
                mutated[..8].copy_from_slice(&MAGIC);
                let checksum = crc32c::crc32c(&mutated[12..]);
                mutated[8..12].copy_from_slice(&checksum.to_le_bytes());
            }
            if let Some(base) = ChainBase::decode(&mutated.into()) {
                assert!(base.retained.len() <= MAX_RETAINED_BLOCKS as usize);
                let is_pruned = |block: &StoredBlock| block.number() < base.first;
                assert!(base.retained.iter().all(is_pruned));
                decoded += 1;
            }
        });
        assert!(decoded > samples.len(), "no mutated input reached the parser");
    }
}
