//! Copies a chain's block files for backups, archives and restores.
//!
//! The destination has the layout of a chain directory, and may be a real ledger. Existing
//! destination files must match the source byte for byte, and are only ever extended. Any
//! difference indicates a fork or corruption and is rejected. Block hashes are verified before
//! copying, and the written bytes are read back and compared afterwards.
//!
//! Blocks may be appended to the source during a copy. The copy then ends with the last complete
//! block that was read.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use quorate_fabric::block;

use super::base::ChainBase;
use super::error::IoContext;
use super::{BlockRecord, ChainReader, ScanItem, StoreError, files};

/// The part of a chain to copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CopyExtent {
    /// Copy all blocks of the chain.
    All,
    /// Copy only the block files that no longer grow and whose block numbers are all lower than
    /// this value.
    WholeFilesBelow(u64),
}

/// The result of copying a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CopySummary {
    /// The number of the first block in the chain that was copied.
    pub first: u64,
    /// The height of the copy, which is one more than the number of its last block.
    pub height: u64,
    /// The header hash of the last block in the copy, or `None` if the copy is empty.
    pub head: Option<[u8; 32]>,
    /// The number of block files that both the source chain and its copy contain after copying.
    pub files: u32,
    /// The number of bytes that this operation appended to the copy of the chain.
    pub added: u64,
}

/// An error from copying a chain.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// A file of the source or the destination could not be read or written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The chain that is being copied contains a corrupt block.
    #[error(
        "block {block} in {} at offset {offset} is corrupt: {reason}; no later blocks were \
         copied",
        .path.display()
    )]
    Damaged {
        /// The number of the block that the corrupt record should contain.
        block: u64,
        /// The path of the corrupt block file.
        path: PathBuf,
        /// The byte offset of the corrupt record in the file.
        offset: u64,
        /// A description of what is wrong with the corrupt block.
        reason: String,
    },
    /// The source chain and the existing copy at the destination contain different blocks.
    #[error(
        "{} and {} differ from offset {offset}, at or before block {block}: either one of \
         them is corrupt (run `quorate orderer verify` to find out which) or the channel has \
         forked. Neither file was changed; move one of them away",
        .from.display(), .to.display()
    )]
    ContentMismatch {
        /// The number of the source block that contains the first differing byte.
        block: u64,
        /// The block file of the chain that is being copied.
        from: PathBuf,
        /// The block file of the existing copy that differs from the source chain.
        to: PathBuf,
        /// The offset of the first byte at which the block file and its copy differ.
        offset: u64,
    },
    /// The source chain and its existing copy contain the same blocks, but with different block
    /// metadata, such as signatures.
    #[error(
        "{} and {} contain the same blocks with different signatures, usually because they \
         come from different orderers. Use a separate backup directory for each orderer. If \
         they come from the same orderer, one of them is corrupt: run `quorate orderer \
         verify` to find out which, and move it away. Nothing was changed",
        .from.display(), .to.display()
    )]
    SignatureMismatch {
        /// The block file of the chain that is being copied.
        from: PathBuf,
        /// The block file of the existing copy that has the same blocks with other signatures.
        to: PathBuf,
    },
    /// The existing copy at the destination matches the source chain, but contains more blocks.
    #[error(
        "the destination {} matches the source {} but contains more blocks; nothing was \
         changed",
        .to.display(), .from.display()
    )]
    DestinationAhead {
        /// The block file of the chain that is being copied. It is shorter than its copy or absent.
        from: PathBuf,
        /// The block file of the existing copy that has more blocks than the source chain.
        to: PathBuf,
    },
    /// The source chain's old blocks were pruned, so copying it would leave a gap in the
    /// destination.
    #[error(
        "{} starts at block {first} because older blocks were pruned, and the blocks in {} \
         do not connect to it; choose the directory that contains the older blocks, or an \
         empty directory",
        .from.display(), .to.display()
    )]
    Gap {
        /// The directory of the pruned chain that is being copied.
        from: PathBuf,
        /// The directory of the existing copy, whose blocks do not connect to the source chain.
        to: PathBuf,
        /// The number of the first unpruned block of the chain that is being copied.
        first: u64,
    },
    /// The chain cannot be copied, because the destination is the same directory as the source.
    #[error("the destination {} is the source ledger itself; choose another directory",
        .path.display())]
    SameDirectory {
        /// The directory that was given as the destination of the copy but is also its source.
        path: PathBuf,
    },
    /// The bytes read back from a copied block file differ from the bytes that were written to it.
    #[error("the data read back from {} differs from the data written; the disk may be faulty",
        .path.display())]
    ReadBackMismatch {
        /// The copied block file whose content differed when it was read back.
        path: PathBuf,
    },
}

/// Durably copies the chain in the directory `from` to the directory `to`, which is created if
/// necessary. Repeating the call copies only the new blocks. Calls `progress` with the finished
/// and the total bytes of the source, at the start and after each block file.
///
/// # Errors
/// Returns an error if an I/O operation fails, the source is corrupt, or the destination does not
/// match the source. Files that were copied before the error remain.
pub fn copy(
    from: &Path,
    to: &Path,
    channel: &str,
    extent: CopyExtent,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<CopySummary, CopyError> {
    let base = ChainBase::read(from, channel)?;
    // This may create up to three directory levels, which are synced below.
    fs::create_dir_all(to).context("create", to)?;
    // Compare inodes to detect the source under another name. It would trivially match itself, and
    // a prune would then mistake it for an archive.
    let file_id = |path: &Path| -> Result<(u64, u64), StoreError> {
        let dir = fs::metadata(path).context("read", path)?;
        Ok((dir.dev(), dir.ino()))
    };
    if file_id(from)? == file_id(to)? {
        return Err(CopyError::SameDirectory { path: to.to_owned() });
    }
    for dir in to.ancestors().take(3).filter(|ancestor| ancestor.is_dir()) {
        files::sync_dir(dir)?;
    }
    let existing_files = files::list_numbers(to)?;
    let destination_base = ChainBase::read(to, channel)?;
    match existing_files.last() {
        None => {
            if base.first.0 > 0 {
                fail::fail_point!("copy::before_write_base");
                base.write(to)?;
                fail::fail_point!("copy::after_write_base");
            }
        }
        Some(last) if destination_base.file > base.file || !reaches(to, channel, *last, &base)? => {
            return Err(CopyError::Gap {
                from: from.to_owned(),
                to: to.to_owned(),
                first: base.first.0,
            });
        }
        Some(_) => {}
    }
    let mut source = SourceReader::open(from, channel)?;
    let mut copied = CopySummary {
        first: base.first.0,
        height: base.first.0,
        head: base.previous_hash,
        ..CopySummary::default()
    };
    let mut done = 0;
    let total = source.reader.remaining_bytes();
    progress(done, total);
    while let Some(verified) = source.next_file()? {
        if let CopyExtent::WholeFilesBelow(below) = extent
            && (!verified.is_complete || verified.height > below)
        {
            break;
        }
        copied.added += extend_file(from, to, &verified)
            .map_err(|error| refine_mismatch(error, from, to, channel))?;
        copied.files += 1;
        copied.height = verified.height;
        copied.head = verified.head;
        done += verified.length;
        progress(done, total);
    }
    if extent == CopyExtent::All
        && let Some(last) = existing_files.last()
        && *last >= base.file + copied.files
    {
        return Err(CopyError::DestinationAhead {
            from: files::path(from, *last),
            to: files::path(to, *last),
        });
    }
    fail::fail_point!("copy::before_sync_directory");
    files::sync_dir(to)?;
    fail::fail_point!("copy::after_sync_directory");
    Ok(copied)
}

/// Returns whether the copy in `dir`, whose last file is `last`, has all blocks before `base`.
/// That file may be incomplete, if it was still growing or its copy was interrupted.
fn reaches(dir: &Path, channel: &str, last: u32, base: &ChainBase) -> Result<bool, StoreError> {
    if last.saturating_add(1) != base.file {
        return Ok(last >= base.file);
    }
    let mut reader = ChainReader::open(dir, channel)?;
    reader.skip_to_file(last);
    let mut head = None;
    while let Some(ScanItem::Record(record)) = reader.next_item()? {
        head = record.block.ok().and_then(|block| block.header);
    }
    Ok(head.as_ref().map(block::header_hash) == base.previous_hash)
}

/// Converts a `ContentMismatch` error to `SignatureMismatch` if the affected blocks have equal
/// header hashes, which means that only their metadata differs.
fn refine_mismatch(error: CopyError, source: &Path, copy: &Path, channel: &str) -> CopyError {
    let CopyError::ContentMismatch { block, from, to, .. } = &error else {
        return error;
    };
    let numbers = BTreeSet::from([*block, block.saturating_add(1)]);
    let hashes = |dir| header_hashes(dir, channel, &numbers).unwrap_or_default();
    let ours = hashes(source);
    let theirs = hashes(copy);
    let mut common =
        ours.iter().filter_map(|(number, hash)| Some((hash, theirs.get(number)?))).peekable();
    if common.peek().is_some() && common.all(|(ours, theirs)| ours == theirs) {
        return CopyError::SignatureMismatch { from: from.clone(), to: to.clone() };
    }
    error
}

/// Returns the header hashes of the blocks with the given numbers from the chain in `dir`. Blocks
/// that are not in the block files are omitted.
///
/// # Errors
/// Returns an error if the block files cannot be read.
pub fn header_hashes(
    dir: &Path,
    channel: &str,
    numbers: &BTreeSet<u64>,
) -> Result<BTreeMap<u64, [u8; 32]>, StoreError> {
    let mut reader = ChainReader::open(dir, channel)?;
    let mut found = BTreeMap::new();
    while found.len() < numbers.len()
        && let Some(ScanItem::Record(record)) = reader.next_item()?
    {
        if let Ok(decoded) = record.block
            && let Some(header) = &decoded.header
            && numbers.contains(&header.number)
        {
            found.insert(header.number, block::header_hash(header));
        }
    }
    Ok(found)
}

/// A block file of the chain that is being copied, whose block hashes have been verified.
struct VerifiedFile {
    file: u32,
    /// The number of bytes at the start of the block file that hold verified blocks.
    length: u64,
    /// The chain height after the file's last block.
    height: u64,
    head: Option<[u8; 32]>,
    /// Whether a later block file exists, which means that this file no longer grows.
    is_complete: bool,
    /// The number of the file's first block.
    first: u64,
    record_offsets: Vec<u64>,
}

/// Reads and verifies the chain that is being copied, one block file at a time.
struct SourceReader {
    reader: ChainReader,
    height: u64,
    previous_hash: Option<[u8; 32]>,
    /// The first record of the next block file, if it has already been read.
    lookahead: Option<BlockRecord>,
    finished: bool,
}

impl SourceReader {
    fn open(dir: &Path, channel: &str) -> Result<Self, StoreError> {
        let reader = ChainReader::open(dir, channel)?;
        Ok(Self {
            height: reader.first_block(),
            previous_hash: reader.previous_hash(),
            reader,
            lookahead: None,
            finished: false,
        })
    }

    fn next_file(&mut self) -> Result<Option<VerifiedFile>, CopyError> {
        if self.finished {
            return Ok(None);
        }
        let mut verified: Option<VerifiedFile> = None;
        loop {
            let record = match self.lookahead.take() {
                Some(record) => record,
                None => match self.reader.next_item()? {
                    Some(ScanItem::Record(record)) => record,
                    None => break,
                    // The newest block may still be being written.
                    Some(ScanItem::Truncated { has_more_files: false, .. }) => break,
                    Some(ScanItem::Truncated { file, offset, .. }) => {
                        return Err(self.damaged(file, offset, "the record is truncated"));
                    }
                },
            };
            if let Some(verified) = &mut verified
                && verified.file != record.file
            {
                verified.is_complete = true;
                self.lookahead = Some(record);
                break;
            }
            self.verify_record(&record)?;
            let verified = verified.get_or_insert_with(|| VerifiedFile {
                file: record.file,
                length: 0,
                height: 0,
                head: None,
                is_complete: false,
                first: self.height - 1,
                record_offsets: Vec::new(),
            });
            verified.record_offsets.push(record.offset);
            verified.length = record.end;
            verified.height = self.height;
            verified.head = self.previous_hash;
        }
        self.finished = self.lookahead.is_none();
        Ok(verified)
    }

    fn verify_record(&mut self, record: &BlockRecord) -> Result<(), CopyError> {
        let damaged = |reason: &str| self.damaged(record.file, record.offset, reason);
        let block = record.block.as_ref().map_err(|reason| damaged(reason.0))?;
        let header = block::header(block).map_err(|reason| damaged(&reason.to_string()))?;
        if header.number != self.height {
            let found = header.number;
            let reason = format!("unexpected block number {found} in the block header");
            return Err(damaged(&reason));
        }
        block::check_data_hash(block).map_err(|reason| damaged(&reason.to_string()))?;
        if let Some(previous_hash) = self.previous_hash
            && header.previous_hash != previous_hash[..]
        {
            let reason = "its previous hash does not match the preceding block";
            return Err(damaged(reason));
        }
        self.previous_hash = Some(block::header_hash(header));
        self.height += 1;
        Ok(())
    }

    fn damaged(&self, file: u32, offset: u64, reason: &str) -> CopyError {
        CopyError::Damaged {
            block: self.height,
            path: self.reader.path(file),
            offset,
            reason: reason.to_owned(),
        }
    }
}

/// Extends one destination block file to match the source file, and returns the number of bytes
/// added.
fn extend_file(from: &Path, to: &Path, verified: &VerifiedFile) -> Result<u64, CopyError> {
    let from = files::path(from, verified.file);
    let to = files::path(to, verified.file);
    let source_file = File::open(&from).context("open", &from)?;
    fail::fail_point!("copy::before_create_file");
    let target_file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&to)
        .context("open", &to)?;
    let existing_len = target_file.metadata().context("read", &to)?.len();
    let source = (&source_file, from.as_path());
    let target = (&target_file, to.as_path());
    let common = existing_len.min(verified.length);
    if let Some(offset) = first_difference(source, target, 0..common)? {
        let index = verified.record_offsets.partition_point(|start| *start <= offset);
        return Err(CopyError::ContentMismatch {
            block: verified.first + (index as u64).saturating_sub(1),
            from,
            to,
            offset,
        });
    }
    if existing_len > verified.length {
        return Err(CopyError::DestinationAhead { from, to });
    }
    fail::fail_point!("copy::before_extend_file");
    files::copy_and_sync(source, target, existing_len..verified.length)?;
    fail::fail_point!("copy::after_extend_file");
    if first_difference(source, target, existing_len..verified.length)?.is_some() {
        return Err(CopyError::ReadBackMismatch { path: to });
    }
    Ok(verified.length - existing_len)
}

/// Returns the offset of the first byte in `range` at which the two files differ.
fn first_difference(
    (left, left_path): (&File, &Path),
    (right, right_path): (&File, &Path),
    range: Range<u64>,
) -> Result<Option<u64>, StoreError> {
    let mut left_bytes = Vec::new();
    let mut right_bytes = Vec::new();
    for (offset, length) in files::chunks(range) {
        left_bytes.resize(length, 0);
        right_bytes.resize(length, 0);
        left.read_exact_at(&mut left_bytes, offset).context("read", left_path)?;
        right.read_exact_at(&mut right_bytes, offset).context("read", right_path)?;
        let mut pairs = left_bytes.iter().zip(&right_bytes);
        if let Some(index) = pairs.position(|(left, right)| left != right) {
            return Ok(Some(offset + index as u64));
        }
    }
    Ok(None)
}
