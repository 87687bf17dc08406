//! A sequential, read-only scan of a chain's block files that does not rely on the index.
//!
//! Tools use the scan to verify and copy chains from outside the orderer. Another process may
//! append to the chain during a scan, in which case the newest block may appear as a truncated
//! record.

use std::ops::Range;
use std::path::{Path, PathBuf};

use quorate_fabric::proto::common::Block;

use super::base::ChainBase;
use super::files::{self, BlockFileReader, RecordRead};
use super::index::{BlockIndex, Watermarks};
use super::{StoreError, StoredBlock, format};

/// One complete record of a block file, which holds a length prefix and one encoded block.
#[derive(Debug, Clone)]
pub struct BlockRecord {
    /// The number of the block file that contains the record.
    pub file: u32,
    /// The byte offset of the record in the block file.
    pub offset: u64,
    /// The byte offset just after the record, where the next record starts.
    pub end: u64,
    /// The decoded block, or the reason why the record is not a valid block.
    pub block: Result<Block, format::RecordFormatError>,
    /// The CRC-32C checksum of the encoded block, without its length prefix.
    checksum: u32,
    body_offset: u64,
}

/// The next item found while scanning a chain's block files.
#[derive(Debug, Clone)]
pub enum ScanItem {
    /// A complete record of the block file: a length prefix and one encoded block.
    Record(BlockRecord),
    /// The remaining bytes of the block file do not form a complete block record.
    Truncated {
        /// The number of the block file that ends with an incomplete record.
        file: u32,
        /// The byte offset at which the incomplete record starts.
        offset: u64,
        /// Whether more block files follow the one that ends with an incomplete record.
        has_more_files: bool,
    },
}

/// A read-only reader that returns the records of one chain in order.
pub struct ChainReader {
    dir: PathBuf,
    base: ChainBase,
    reader: BlockFileReader,
    /// The numbers of the block files that the scan has not reached yet.
    files: Range<u32>,
    position: Option<(u32, u64)>,
    index: Option<(BlockIndex, Watermarks)>,
}

impl ChainReader {
    /// Opens the chain in `dir`, positioned at its first block.
    ///
    /// # Errors
    /// Returns an error if an I/O operation fails or a block file is missing from the sequence.
    pub fn open(dir: &Path, channel: &str) -> Result<Self, StoreError> {
        let base = ChainBase::read(dir, channel)?;
        let count = files::count(dir, channel, base.file)?;
        Ok(Self {
            dir: dir.to_owned(),
            reader: BlockFileReader::new(dir),
            files: base.file..count,
            position: None,
            index: BlockIndex::open_read_only(dir)?,
            base,
        })
    }

    /// Returns the number of the first block expected in the block files.
    #[must_use]
    pub fn first_block(&self) -> u64 {
        self.base.first.0
    }

    /// Returns the header hash of the last pruned block, or `None` if the chain was never pruned.
    #[must_use]
    pub fn previous_hash(&self) -> Option<[u8; 32]> {
        self.base.previous_hash
    }

    /// Returns the blocks retained by pruning: the genesis block and the config block in effect at
    /// the start of the chain.
    #[must_use]
    pub fn retained_blocks(&self) -> &[StoredBlock] {
        &self.base.retained
    }

    /// Returns the size of the block files that the scan has not reached, for progress reports.
    #[must_use]
    pub fn remaining_bytes(&self) -> u64 {
        let files = self.files.clone().flat_map(|file| self.path(file).metadata());
        files.map(|file| file.len()).sum()
    }

    /// Returns the path of the block file with the number `file`.
    #[must_use]
    pub fn path(&self, file: u32) -> PathBuf {
        files::path(&self.dir, file)
    }

    /// Returns the height below which the block index marks all blocks as synced to disk, or `None`
    /// if the chain has no index.
    #[must_use]
    pub fn durable_height(&self) -> Option<u64> {
        self.index.as_ref().map(|(_, watermarks)| watermarks.synced)
    }

    /// Returns the path of the chain's index file.
    #[must_use]
    pub fn index_path(&self) -> PathBuf {
        self.dir.join(super::index::FILE_NAME)
    }

    /// Compares the index entry of block `number` with the location and checksum of `record`.
    ///
    /// # Errors
    /// Returns an error if the index cannot be read.
    pub fn check_index(&self, number: u64, record: &BlockRecord) -> Result<IndexCheck, StoreError> {
        let Some((index, watermarks)) = &self.index else {
            return Ok(IndexCheck::NotCovered);
        };
        if number >= watermarks.synced {
            return Ok(IndexCheck::NotCovered);
        }
        let position = (record.file, record.body_offset, record.end);
        Ok(match index.get(number)? {
            None => IndexCheck::MissingEntry,
            Some(entry) if (entry.file, entry.offset, entry.end()) != position => {
                IndexCheck::LocationMismatch
            }
            Some(entry) if entry.checksum != record.checksum => IndexCheck::ChecksumMismatch,
            Some(_) => IndexCheck::Match,
        })
    }

    /// Continues the scan at the start of the block file with the number `file`.
    pub(super) fn skip_to_file(&mut self, file: u32) {
        self.files.start = file;
        self.position = None;
    }

    /// Returns the next block record, or the incomplete record at the end of a file, or `None`
    /// after the last block file.
    ///
    /// # Errors
    /// Returns an error if a block file cannot be read.
    pub fn next_item(&mut self) -> Result<Option<ScanItem>, StoreError> {
        loop {
            let position = self.position.or_else(|| Some((self.files.next()?, 0)));
            let Some((file, offset)) = position else {
                return Ok(None);
            };
            match self.reader.read_record(file, offset)? {
                RecordRead::End => self.position = None,
                RecordRead::Truncated => {
                    self.position = None;
                    let has_more_files = !self.files.is_empty();
                    return Ok(Some(ScanItem::Truncated { file, offset, has_more_files }));
                }
                RecordRead::Complete(location, body) => {
                    let end = location.end();
                    self.position = Some((file, end));
                    return Ok(Some(ScanItem::Record(BlockRecord {
                        file,
                        offset,
                        end,
                        block: format::decode_body(&body),
                        checksum: location.checksum,
                        body_offset: location.offset,
                    })));
                }
            }
        }
    }
}

/// The result of comparing a record with its entry in the block index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexCheck {
    /// The block index entry has the same location and checksum as the record in the block file.
    Match,
    /// The block was not compared with the block index, because there is no index or the index does
    /// not mark the block as durable.
    NotCovered,
    /// The block index should have an entry for the block, but has no valid one.
    MissingEntry,
    /// The block index entry points to a different location than the one at which the block was
    /// found.
    LocationMismatch,
    /// The block's checksum differs from the one in the block index, so its bytes changed after
    /// writing.
    ChecksumMismatch,
}
