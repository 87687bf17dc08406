//! Crash recovery of a chain when it is opened. The index is trusted up to the durable heights in
//! its header, and the remaining blocks are scanned.
//!
//! After the process exits or is killed, all index entries are valid, and scanning starts at the
//! newest synced block. After a power failure, the blocks written since the last sync are scanned.
//! If the index is missing or does not match the block files, for example because Fabric wrote them
//! or they were copied, the whole chain is scanned.
//!
//! An invalid record is one of two things:
//!
//! * A *torn tail* is an incomplete last write, and is truncated. The block was never reported as
//!   durable, and is recovered from the WAL or from another orderer.
//! * *Corruption* means that durable bytes have changed or are missing in the middle of the chain.
//!   Opening fails with the file and offset, because truncating there would discard valid blocks.
//!
//! With an index, the durable height distinguishes the two cases. Without one, only a record that
//! reaches the end of the last file can be a torn tail.

use std::fs::File;
use std::io::{BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bytes::Bytes;
use quorate_fabric::block as rules;

use super::base::ChainBase;
use super::error::IoContext;
use super::format::{self, MAX_VARINT_BYTES};
use super::index::{BlockIndex, RecordLocation, Watermarks};
use super::{StoreError, StoredBlock, files};

pub(super) struct RecoveredChain {
    pub(super) index: BlockIndex,
    /// The number of the last block file.
    pub(super) file: u32,
    pub(super) size: u64,
    /// The newest block, or `None` if the block files are empty.
    pub(super) newest: Option<StoredBlock>,
    pub(super) base: ChainBase,
}

/// The position of the block file scan during crash recovery: at `offset` in block file `file`,
/// after `height` blocks.
#[derive(Clone)]
struct ScanPosition {
    file: u32,
    offset: u64,
    height: u64,
    /// The header hash of the preceding block, or `None` before the genesis block.
    previous_hash: Option<[u8; 32]>,
    newest: Option<StoredBlock>,
}

impl ScanPosition {
    fn start(base: &ChainBase) -> Self {
        Self {
            file: base.file,
            offset: 0,
            height: base.first.0,
            previous_hash: base.previous_hash,
            newest: None,
        }
    }

    fn after(block: StoredBlock, location: &RecordLocation) -> Self {
        Self {
            file: location.file,
            offset: location.end(),
            height: block.number().0 + 1,
            previous_hash: Some(*block.header_hash()),
            newest: Some(block),
        }
    }
}

/// Opens and recovers the chain in the existing directory `dir`.
pub(super) fn open(dir: &Path, channel: &str) -> Result<RecoveredChain, StoreError> {
    files::remove_temporary(dir)?;
    let base = ChainBase::read(dir, channel)?;
    let (removed, _) = files::remove_before(dir, base.file)?;
    if removed > 0 {
        tracing::info!(
            channel,
            files = removed,
            "Completed the interrupted deletion of pruned block files"
        );
    }
    let count = files::count(dir, channel, base.file)?;
    let (index, watermarks) = BlockIndex::open(dir)?;
    if count == 0 {
        index.clear()?;
        index.reset_watermarks(Watermarks::default())?;
        return Ok(RecoveredChain { index, file: 0, size: 0, newest: None, base });
    }
    let scanner = ChainScanner {
        dir,
        channel,
        last_file: count - 1,
        synced: watermarks.map(|watermarks| watermarks.synced),
        index: &index,
        base: &base,
    };
    let start = match watermarks {
        Some(watermarks) => scanner.trusted_position(watermarks)?,
        None => None,
    };
    let start = match start {
        Some(position) => position,
        None => {
            tracing::info!(channel, "Rebuilding the block index from the block files");
            fail::fail_point!("recovery::before_clear_index");
            index.clear()?;
            fail::fail_point!("recovery::after_clear_index");
            ScanPosition::start(&base)
        }
    };
    let trusted_height = start.height;
    let start_file = start.file;
    let start_offset = start.offset;
    let end = scanner.run(start)?;
    let height = end.height;
    if let Some(synced) = scanner.synced
        && height < synced
    {
        tracing::warn!(
            channel,
            height,
            was = synced,
            "The ledger ends below its last durable height: the block files were truncated \
             or replaced with older ones"
        );
    }
    // Blocks found above the durable watermark may exist only in the page cache.
    if trusted_height != height || scanner.synced != Some(height) {
        let from = if start_file == end.file { start_offset } else { 0 };
        fail::fail_point!("recovery::before_rewrite_tail");
        rewrite_and_sync(dir, end.file, from..end.offset)?;
        fail::fail_point!("recovery::after_rewrite_tail");
        files::sync_dir(dir)?;
        index.truncate(height)?;
        fail::fail_point!("recovery::after_truncate_index");
        index.reset_watermarks(Watermarks { synced: height, indexed: 0 })?;
        fail::fail_point!("recovery::before_sync_index");
        index.sync_entries(height)?;
        fail::fail_point!("recovery::after_sync_index");
    } else if index.entry_count()? != height {
        index.truncate(height)?;
    }
    Ok(RecoveredChain { index, file: end.file, size: end.offset, newest: end.newest, base })
}

/// Rewrites and syncs a byte range of the last block file. After a failed write-back, the kernel
/// may keep a page in its cache and mark it clean. Reads then succeed, but an fsync alone would not
/// write the page, so the bytes must be written again.
fn rewrite_and_sync(dir: &Path, number: u32, range: Range<u64>) -> Result<(), StoreError> {
    let path = files::path(dir, number);
    let file = files::open_for_writing(dir, number)?;
    let file = (&file, path.as_path());
    files::copy_and_sync(file, file, range)
}

struct ChainScanner<'a> {
    dir: &'a Path,
    channel: &'a str,
    last_file: u32,
    /// The height below which the block index marks all blocks as synced to disk, if it has a valid
    /// header.
    synced: Option<u64>,
    index: &'a BlockIndex,
    base: &'a ChainBase,
}

enum ScannedRecord {
    Block {
        block: StoredBlock,
        location: RecordLocation,
    },
    /// The recovery scan reached the end of the block file.
    End,
    /// The block record extends beyond the end of the block file.
    Truncated(String),
    /// The block file record is complete, but is not the block expected at this position of the
    /// chain.
    Invalid {
        reason: String,
        reaches_end: bool,
    },
}

impl ChainScanner<'_> {
    /// Returns the position after the last block that the index records as durable, or `None` if
    /// the index does not match the block files.
    fn trusted_position(&self, watermarks: Watermarks) -> Result<Option<ScanPosition>, StoreError> {
        let Some(number) = watermarks.synced.checked_sub(1) else {
            return Ok(Some(ScanPosition::start(self.base)));
        };
        if number < self.base.first.0 {
            return Ok(None);
        }
        let first_unsynced = watermarks.indexed.min(number).max(self.base.first.0);
        if !self.index.are_valid(first_unsynced, watermarks.synced)? {
            return Ok(None);
        }
        let Some(location) = self.index.get(number)? else {
            return Ok(None);
        };
        let path = files::path(self.dir, location.file);
        let Ok(file) = File::open(&path) else {
            return Ok(None);
        };
        let length = file.metadata().context("read", &path)?.len();
        if location.file > self.last_file || location.end() > length {
            return Ok(None);
        }
        let prefix = format::length_prefix(location.length);
        let Some(start) = location.offset.checked_sub(prefix.len() as u64) else {
            return Ok(None);
        };
        let mut record = vec![0; prefix.len() + location.length as usize];
        file.read_exact_at(&mut record, start).context("read", &path)?;
        let mut head = Bytes::from(record);
        let body = head.split_off(prefix.len());
        if head != prefix || crc32c::crc32c(&body) != location.checksum {
            // The block and its checksum were both durable, so this is corruption. Scanning the
            // whole chain would reveal nothing more.
            let reason = format!(
                "block {number}: checksum mismatch (if the block files were replaced on \
                 purpose, also delete {})",
                self.index.path().display()
            );
            return Err(StoreError::corrupt(self.channel, &path, start, &reason));
        }
        let newest = format::decode_body(&body)
            .ok()
            .and_then(|block| StoredBlock::new(&block).ok())
            .filter(|block| block.number().0 == number);
        Ok(newest.map(|newest| ScanPosition::after(newest, &location)))
    }

    /// Scans all records from `position` to the end of the chain, adds them to the index, and
    /// truncates a torn tail.
    fn run(&self, mut position: ScanPosition) -> Result<ScanPosition, StoreError> {
        loop {
            let path = files::path(self.dir, position.file);
            let io = |error| StoreError::io("read", &path, error);
            let file = File::open(&path).map_err(io)?;
            let size = file.metadata().map_err(io)?.len();
            let mut input = BufReader::with_capacity(1 << 16, &file);
            input.seek(SeekFrom::Start(position.offset)).map_err(io)?;
            loop {
                let record = self.read_record(&mut input, &position, size).map_err(io)?;
                match record {
                    ScannedRecord::Block { block, location } => {
                        self.index.put(block.number().0, &location)?;
                        fail::fail_point!("recovery::after_index_entry");
                        position = ScanPosition::after(block, &location);
                    }
                    ScannedRecord::End if position.file == self.last_file => return Ok(position),
                    ScannedRecord::End => {
                        position.file += 1;
                        position.offset = 0;
                        break;
                    }
                    ScannedRecord::Truncated(reason) => {
                        let next_height = position.height.saturating_add(1);
                        let may_be_torn = self.synced.is_none_or(|synced| next_height >= synced);
                        self.truncate_torn_tail(&position, size, reason, may_be_torn)?;
                        return Ok(position);
                    }
                    ScannedRecord::Invalid { reason, reaches_end } => {
                        let may_be_torn = match self.synced {
                            Some(synced) => position.height >= synced,
                            None => {
                                reaches_end || is_zero_filled(&file, position.offset).map_err(io)?
                            }
                        };
                        self.truncate_torn_tail(&position, size, reason, may_be_torn)?;
                        return Ok(position);
                    }
                }
            }
        }
    }

    fn read_record(
        &self,
        input: &mut impl Read,
        position: &ScanPosition,
        size: u64,
    ) -> Result<ScannedRecord, std::io::Error> {
        let remaining = size.saturating_sub(position.offset);
        if remaining == 0 {
            return Ok(ScannedRecord::End);
        }
        let mut prefix = Vec::with_capacity(MAX_VARINT_BYTES);
        while prefix.last().is_none_or(|byte| byte & 0x80 != 0)
            && prefix.len() < MAX_VARINT_BYTES.min(usize::try_from(remaining).unwrap_or(usize::MAX))
        {
            let mut byte = [0];
            input.read_exact(&mut byte)?;
            prefix.push(byte[0]);
        }
        let Some((length, prefix_length)) = format::decode_varint(&prefix) else {
            return Ok(if prefix.len() < MAX_VARINT_BYTES {
                ScannedRecord::Truncated("the record's length prefix is truncated".to_owned())
            } else {
                ScannedRecord::Invalid {
                    reason: "the record's length prefix is not a valid varint".to_owned(),
                    reaches_end: remaining == prefix.len() as u64,
                }
            });
        };
        let remaining = remaining - prefix_length as u64;
        let offset = position.offset + prefix_length as u64;
        let mut body =
            vec![0; usize::try_from(length.min(remaining)).map_err(std::io::Error::other)?];
        input.read_exact(&mut body)?;
        let body = Bytes::from(body);
        if length > remaining {
            // A corrupt length prefix can look like a torn tail, and truncating would then lose all
            // later blocks. In that case the complete block is still present, so check for it.
            if let Ok((block, _)) = format::decode_body_prefix(&body)
                && verify_successor(&block, position).is_ok()
            {
                let reason = "the record's length prefix does not match the block that follows it";
                return Ok(ScannedRecord::Invalid {
                    reason: reason.to_owned(),
                    reaches_end: false,
                });
            }
            return Ok(ScannedRecord::Truncated(format!(
                "the record needs {length} bytes, but only {remaining} remain in the file"
            )));
        }
        let reaches_end = length == remaining;
        let invalid = |reason| ScannedRecord::Invalid { reason, reaches_end };
        let block = match format::decode_body(&body) {
            Ok(block) => block,
            Err(error) => return Ok(invalid(error.0.to_owned())),
        };
        let block = match verify_successor(&block, position) {
            Ok(block) => block,
            Err(error) => return Ok(invalid(error.to_string())),
        };
        let Ok(length) = u32::try_from(length) else {
            return Ok(invalid("the record is too large".to_owned()));
        };
        let location =
            RecordLocation { file: position.file, offset, length, checksum: crc32c::crc32c(&body) };
        // No block hash covers the metadata, but the index may still have the record's original
        // checksum.
        if let Ok(Some(written)) = self.index.get(block.number().0)
            && (written.file, written.offset, written.length) == (position.file, offset, length)
            && written.checksum != location.checksum
        {
            return Ok(invalid("checksum mismatch".to_owned()));
        }
        Ok(ScannedRecord::Block { block, location })
    }

    fn truncate_torn_tail(
        &self,
        position: &ScanPosition,
        size: u64,
        reason: String,
        may_be_torn: bool,
    ) -> Result<(), StoreError> {
        let path = files::path(self.dir, position.file);
        if !may_be_torn || position.file != self.last_file {
            let offset = position.offset;
            let reason = format!("block {}: {reason}", position.height);
            return Err(StoreError::corrupt(self.channel, &path, offset, &reason));
        }
        tracing::warn!(
            channel = self.channel,
            file = %path.display(),
            offset = position.offset,
            bytes = size - position.offset,
            reason,
            "Truncating a partially written record; its block will be recovered"
        );
        fail::fail_point!("recovery::before_truncate_tail");
        files::open_for_writing(self.dir, position.file)?
            .set_len(position.offset)
            .context("truncate", &path)?;
        fail::fail_point!("recovery::after_truncate_tail");
        Ok(())
    }
}

/// Returns `true` if the file contains only zeros from `offset` onwards. Some file systems leave
/// zeros where a write was interrupted.
pub(super) fn is_zero_filled(file: &File, mut offset: u64) -> std::io::Result<bool> {
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read_at(&mut buffer, offset)? {
            0 => return Ok(true),
            length if buffer[..length].iter().all(|byte| *byte == 0) => offset += length as u64,
            _ => return Ok(false),
        }
    }
}

/// The reason why a block decoded from a block file is not the valid next block of the chain.
#[derive(Debug, thiserror::Error)]
enum SuccessorError {
    #[error(transparent)]
    Format(#[from] super::BlockFormatError),
    #[error("found block {found}, but expected block {expected}")]
    Number { found: u64, expected: u64 },
    #[error(transparent)]
    DataHash(#[from] rules::BlockError),
    #[error("the previous hash of block {0} does not match the preceding block")]
    PreviousHash(u64),
}

/// Verifies that `block` has the number and previous hash expected at `position`, and a correct
/// data hash.
fn verify_successor(
    block: &quorate_fabric::proto::common::Block,
    position: &ScanPosition,
) -> Result<StoredBlock, SuccessorError> {
    let stored = StoredBlock::new(block)?;
    let found = stored.number().0;
    let expected = position.height;
    if found != expected {
        return Err(SuccessorError::Number { found, expected });
    }
    rules::check_data_hash(block)?;
    if let Some(previous_hash) = &position.previous_hash
        && stored.header().previous_hash[..] != previous_hash[..]
    {
        return Err(SuccessorError::PreviousHash(expected));
    }
    Ok(stored)
}
