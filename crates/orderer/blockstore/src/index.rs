//! The block index, which maps block numbers to positions in the block files. It is a small file
//! next to the block files, and Fabric ignores it.
//!
//! ```text
//! header (32 bytes)   magic · synced u64 · indexed u64 · CRC-32C · 0
//! entry n (24 bytes)  file u32 · body length u32 · body offset u64 · body CRC-32C · entry CRC-32C
//! ```
//!
//! The block files are the source of truth, and any missing or corrupt entry can be rebuilt from
//! them. The index is therefore not synced after each block. Two watermarks in the header limit how
//! far it is trusted after a power failure: all *blocks* below `synced` are durable, and all *index
//! entries* below `indexed` are durable.

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use super::error::IoContext;
use super::{StoreError, lock};

/// The name of the index file in a channel's directory. Fabric ignores it because the name does not
/// start with `blockfile_`.
pub(super) const FILE_NAME: &str = "index.quorate";

const MAGIC: [u8; 8] = *b"QRTIDX\x00\x01";
const HEADER_BYTES: u64 = 32;
const ENTRY_BYTES: u64 = 24;

/// The position and checksum of one encoded block in the block files, without its length prefix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RecordLocation {
    pub(super) file: u32,
    /// The byte offset of the encoded block in the block file, after its length prefix.
    pub(super) offset: u64,
    /// The length of the encoded block in the block file, in bytes, without its length prefix.
    pub(super) length: u32,
    /// The CRC-32C checksum of the encoded block, without its length prefix.
    pub(super) checksum: u32,
}

impl RecordLocation {
    /// Returns the block file offset just after this block, where the next block's record starts.
    pub(super) fn end(&self) -> u64 {
        self.offset + u64::from(self.length)
    }
}

/// The chain heights up to which the blocks and their index entries are known to be synced to disk.
/// They are stored in the header of the block index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Watermarks {
    /// The height below which all blocks are durable.
    pub(super) synced: u64,
    /// The height below which all index entries are durable.
    pub(super) indexed: u64,
}

pub(super) struct BlockIndex {
    path: PathBuf,
    file: File,
    watermarks: Mutex<Watermarks>,
}

impl BlockIndex {
    /// Opens the block index in `dir`, creating an empty file if none exists. Also returns the
    /// durable heights from its header, or `None` if the header is missing or invalid, in which
    /// case the caller must rebuild the index.
    pub(super) fn open(dir: &Path) -> Result<(Self, Option<Watermarks>), StoreError> {
        let path = dir.join(FILE_NAME);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .context("open", &path)?;
        Self::from_file(path, file)
    }

    /// Opens the index in `dir` read-only. Returns `None` if the file is missing or its header is
    /// invalid.
    pub(super) fn open_read_only(dir: &Path) -> Result<Option<(Self, Watermarks)>, StoreError> {
        let path = dir.join(FILE_NAME);
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.context("open", &path)?,
        };
        let (index, watermarks) = Self::from_file(path, file)?;
        Ok(watermarks.map(|watermarks| (index, watermarks)))
    }

    fn from_file(path: PathBuf, file: File) -> Result<(Self, Option<Watermarks>), StoreError> {
        let index = Self { path, file, watermarks: Mutex::default() };
        let mut header = [0; HEADER_BYTES as usize];
        let is_complete = index.read_at(&mut header, 0)?;
        let watermarks = decode_header(&header).filter(|_| is_complete);
        *lock(&index.watermarks) = watermarks.unwrap_or_default();
        Ok((index, watermarks))
    }

    /// Fills `buffer` from `offset` of the block index file. Returns `false` if it is too short.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> Result<bool, StoreError> {
        match self.file.read_exact_at(buffer, offset) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
            read => read.map(|()| true).context("read", &self.path),
        }
    }

    /// Empties the block index file. It has no valid header until the durable heights are written
    /// again, for example by [`BlockIndex::mark_blocks_synced`].
    pub(super) fn clear(&self) -> Result<(), StoreError> {
        self.file.set_len(0).context("truncate", &self.path)
    }

    /// Returns the number of entries in the block index file, including invalid ones.
    pub(super) fn entry_count(&self) -> Result<u64, StoreError> {
        let length = self.file.metadata().context("read", &self.path)?.len();
        Ok(length.saturating_sub(HEADER_BYTES) / ENTRY_BYTES)
    }

    /// Returns the location of block `number`, or `None` if its entry is missing or has a wrong
    /// checksum.
    pub(super) fn get(&self, number: u64) -> Result<Option<RecordLocation>, StoreError> {
        let mut entry = [0; ENTRY_BYTES as usize];
        let is_complete = self.read_at(&mut entry, entry_offset(number))?;
        Ok(decode_entry(number, &entry).filter(|_| is_complete))
    }

    /// Returns `true` if the index entries of all blocks in `first..end` exist and have valid
    /// checksums.
    pub(super) fn are_valid(&self, first: u64, end: u64) -> Result<bool, StoreError> {
        const ENTRIES_PER_READ: u64 = 4096;
        let mut buffer = vec![0; (ENTRIES_PER_READ * ENTRY_BYTES) as usize];
        let mut next = first;
        while next < end {
            let count = (end - next).min(ENTRIES_PER_READ);
            let bytes = &mut buffer[..(count * ENTRY_BYTES) as usize];
            if !self.read_at(bytes, entry_offset(next))? {
                return Ok(false);
            }
            let (entries, _) = bytes.as_chunks::<{ ENTRY_BYTES as usize }>();
            let mut numbered = (next..end).zip(entries);
            if numbered.any(|(number, entry)| decode_entry(number, entry).is_none()) {
                return Ok(false);
            }
            next += count;
        }
        Ok(true)
    }

    pub(super) fn put(&self, number: u64, location: &RecordLocation) -> Result<(), StoreError> {
        self.file
            .write_all_at(&encode_entry(number, location), entry_offset(number))
            .context("write", &self.path)
    }

    /// Removes the index entries of all blocks numbered `height` or higher.
    pub(super) fn truncate(&self, height: u64) -> Result<(), StoreError> {
        let length = entry_offset(height);
        self.file.set_len(length).context("truncate", &self.path)
    }

    /// Records in the block index header that the blocks below `height` are durable. The header is
    /// not synced: losing the update only means that more blocks are scanned when the ledger is
    /// next opened.
    pub(super) fn mark_blocks_synced(&self, height: u64) -> Result<(), StoreError> {
        self.update_header(|watermarks| watermarks.synced = watermarks.synced.max(height))
    }

    /// Syncs the block index file and records that the entries below `height` are durable.
    pub(super) fn sync_entries(&self, height: u64) -> Result<(), StoreError> {
        self.file.sync_data().context("sync", &self.path)?;
        self.update_header(|watermarks| watermarks.indexed = watermarks.indexed.max(height))
    }

    /// Overwrites the durable heights in the block index header. Crash recovery may have to lower
    /// them.
    pub(super) fn reset_watermarks(&self, watermarks: Watermarks) -> Result<(), StoreError> {
        self.update_header(|old| *old = watermarks)
    }

    fn update_header(&self, change: impl FnOnce(&mut Watermarks)) -> Result<(), StoreError> {
        let mut watermarks = lock(&self.watermarks);
        change(&mut watermarks);
        self.file.write_all_at(&encode_header(&watermarks), 0).context("write", &self.path)
    }

    /// Returns the error for a block whose index entry is invalid and cannot be repaired.
    pub(super) fn corrupt_entry(&self, number: u64) -> StoreError {
        let path = self.path.clone();
        StoreError::CorruptIndex { path, number }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

fn entry_offset(number: u64) -> u64 {
    // Saturate on overflow. The resulting offset is beyond the end of any file, so no entry is
    // found.
    number.saturating_mul(ENTRY_BYTES).saturating_add(HEADER_BYTES).min(i64::MAX as u64)
}

fn encode_header(watermarks: &Watermarks) -> [u8; HEADER_BYTES as usize] {
    let mut header = [0; HEADER_BYTES as usize];
    header[..8].copy_from_slice(&MAGIC);
    header[8..16].copy_from_slice(&watermarks.synced.to_le_bytes());
    header[16..24].copy_from_slice(&watermarks.indexed.to_le_bytes());
    let checksum = crc32c::crc32c(&header[..24]);
    header[24..28].copy_from_slice(&checksum.to_le_bytes());
    header
}

fn decode_header(header: &[u8; HEADER_BYTES as usize]) -> Option<Watermarks> {
    let watermarks = Watermarks {
        synced: u64::from_le_bytes(*header[8..].first_chunk()?),
        indexed: u64::from_le_bytes(*header[16..].first_chunk()?),
    };
    (*header == encode_header(&watermarks)).then_some(watermarks)
}

fn encode_entry(number: u64, location: &RecordLocation) -> [u8; ENTRY_BYTES as usize] {
    let mut entry = [0; ENTRY_BYTES as usize];
    entry[..4].copy_from_slice(&location.file.to_le_bytes());
    entry[4..8].copy_from_slice(&location.length.to_le_bytes());
    entry[8..16].copy_from_slice(&location.offset.to_le_bytes());
    entry[16..20].copy_from_slice(&location.checksum.to_le_bytes());
    let checksum = entry_checksum(number, &entry[..20]);
    entry[20..].copy_from_slice(&checksum.to_le_bytes());
    entry
}

fn decode_entry(number: u64, entry: &[u8; ENTRY_BYTES as usize]) -> Option<RecordLocation> {
    let location = RecordLocation {
        file: u32::from_le_bytes(*entry.first_chunk()?),
        length: u32::from_le_bytes(*entry[4..].first_chunk()?),
        offset: u64::from_le_bytes(*entry[8..].first_chunk()?),
        checksum: u32::from_le_bytes(*entry[16..].first_chunk()?),
    };
    // Reject an entry whose end offset would overflow.
    location.offset.checked_add(u64::from(location.length))?;
    let checksum = u32::from_le_bytes(*entry[20..].first_chunk()?);
    (checksum == entry_checksum(number, &entry[..20])).then_some(location)
}

/// Computes the checksum of an index entry. It covers the block number, so a misplaced entry is
/// detected. A zero-filled page, which a file system may leave after a crash, is also invalid
/// because the checksum of zeros is not zero.
fn entry_checksum(number: u64, fields: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&number.to_le_bytes()), fields)
}
