//! The block files of one chain: naming, listing, deletion and random-access reads.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use quorate_atomic_file::TEMPORARY_SUFFIX;

use super::error::IoContext;
use super::format::{self, MAX_VARINT_BYTES};
use super::index::RecordLocation;
use super::{StoreError, lock};

/// The size limit of a block file, in bytes, as in Fabric. A block that does not fit starts a new
/// file.
pub(super) const MAX_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// The maximum number of block files per chain that are kept open for reading.
const MAX_OPEN_FILES: usize = 4;

/// The number of bytes that are read or written at a time when block files are copied or compared.
const CHUNK_BYTES: u64 = 1 << 20;

const PREFIX: &str = "blockfile_";
const FILE_MODE: u32 = 0o660;

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{PREFIX}{number:06}"))
}

/// Returns the number of block files of a chain, including the pruned files before `first`. Returns
/// an error if a file from `first` onwards is missing.
pub(super) fn count(dir: &Path, channel: &str, first: u32) -> Result<u32, StoreError> {
    let numbers = list_numbers(dir)?;
    if numbers.is_empty() && first == 0 {
        return Ok(0);
    }
    let last = numbers.last().map_or(first, |highest| first.max(*highest));
    if let Some(missing) = (first..=last).find(|number| numbers.binary_search(number).is_err()) {
        let reason = "the file is missing from the chain's sequence of block files";
        return Err(StoreError::corrupt(channel, &path(dir, missing), 0, reason));
    }
    Ok(last.saturating_add(1))
}

/// Returns the numbers of the block files in `dir`, in ascending order.
pub(super) fn list_numbers(dir: &Path) -> Result<Vec<u32>, StoreError> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(dir).context("read", dir)? {
        let name = entry.context("read", dir)?.file_name();
        let number = name.to_str().and_then(|name| name.strip_prefix(PREFIX));
        if let Some(Ok(number)) = number.map(str::parse) {
            numbers.push(number);
        }
    }
    numbers.sort_unstable();
    Ok(numbers)
}

/// Returns the sorted UTF-8 names in `dir`. A missing directory counts as empty.
pub(super) fn list_names(dir: &Path) -> Result<Vec<String>, StoreError> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.context("read", dir)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        names.extend(entry.context("read", dir)?.file_name().into_string());
    }
    names.sort();
    Ok(names)
}

/// Durably deletes the block files numbered lower than `first`. Returns the number of files and of
/// bytes deleted.
pub(super) fn remove_before(dir: &Path, first: u32) -> Result<(u32, u64), StoreError> {
    let mut files = 0;
    let mut bytes = 0;
    let numbers = list_numbers(dir)?;
    for number in numbers.into_iter().filter(|number| *number < first) {
        let path = path(dir, number);
        bytes += std::fs::metadata(&path).context("remove", &path)?.len();
        std::fs::remove_file(&path).context("remove", &path)?;
        fail::fail_point!("prune::after_delete_file");
        files += 1;
    }
    if files > 0 {
        sync_dir(dir)?;
        fail::fail_point!("prune::after_sync_deletion");
    }
    Ok((files, bytes))
}

/// Deletes the temporary files that a crash during an atomic write left in `dir`.
pub(super) fn remove_temporary(dir: &Path) -> Result<(), StoreError> {
    for entry in std::fs::read_dir(dir).context("read", dir)? {
        let name = entry.context("read", dir)?.file_name();
        let text = name.to_string_lossy();
        if text.starts_with(".tmp") && text.ends_with(TEMPORARY_SUFFIX) {
            let path = dir.join(&name);
            std::fs::remove_file(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

/// Opens block file `number` for writing, creating it if necessary.
pub(super) fn open_for_writing(dir: &Path, number: u32) -> Result<File, StoreError> {
    let path = path(dir, number);
    OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(&path)
        .context("open", &path)
}

/// Fsyncs a directory, which makes the creation, renaming and deletion of its files durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    File::open(dir).and_then(|dir| dir.sync_all()).context("sync", dir)
}

/// Copies a byte range of a block file to the same offsets in `target`, and syncs `target`.
pub(super) fn copy_and_sync(
    (source, source_path): (&File, &Path),
    (target, target_path): (&File, &Path),
    range: Range<u64>,
) -> Result<(), StoreError> {
    let mut buffer = Vec::new();
    for (offset, length) in chunks(range) {
        buffer.resize(length, 0);
        source.read_exact_at(&mut buffer, offset).context("read", source_path)?;
        target.write_all_at(&buffer, offset).context("write", target_path)?;
    }
    target.sync_all().context("sync", target_path)
}

/// Splits a byte range into chunks of at most [`CHUNK_BYTES`], as pairs of offset and length.
pub(super) fn chunks(range: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    let offsets = range.step_by(CHUNK_BYTES as usize);
    offsets.map(move |offset| (offset, (end - offset).min(CHUNK_BYTES) as usize))
}

/// The result of reading one record (a length prefix and an encoded block) from a block file.
pub(super) enum RecordRead {
    /// A complete block record, with the location and the bytes of the encoded block in it.
    Complete(RecordLocation, Bytes),
    /// The block record's length prefix is invalid or extends beyond the end of the file.
    Truncated,
    /// The read offset is at the end of the block file, so there is no further record.
    End,
}

/// Reads from a chain's block files at arbitrary offsets, without blocking the writer.
pub(super) struct BlockFileReader {
    dir: PathBuf,
    open_files: Mutex<VecDeque<(u32, Arc<File>)>>,
}

impl BlockFileReader {
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), open_files: Mutex::default() }
    }

    /// Reads `length` bytes at `offset` of block file `number`.
    pub(super) fn read(&self, number: u32, offset: u64, length: u32) -> Result<Bytes, StoreError> {
        let file = self.file(number)?;
        let io = |error| StoreError::io("read", path(&self.dir, number), error);
        // The length may come from a corrupt index, so check it before allocating.
        let size = file.metadata().map_err(io)?.len();
        if u64::from(length) > size.saturating_sub(offset) {
            return Err(io(std::io::Error::new(
                std::io::ErrorKind::UnexpectedEof,
                format!("{length} bytes at offset {offset} exceed the file size of {size} bytes"),
            )));
        }
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, offset).map_err(io)?;
        Ok(bytes.into())
    }

    /// Reads the record at `offset` of block file `number`.
    pub(super) fn read_record(&self, number: u32, offset: u64) -> Result<RecordRead, StoreError> {
        let file = self.file(number)?;
        let io = |error| StoreError::io("read", path(&self.dir, number), error);
        let remaining = file.metadata().map_err(io)?.len().saturating_sub(offset);
        if remaining == 0 {
            return Ok(RecordRead::End);
        }
        let mut prefix = vec![0; remaining.min(MAX_VARINT_BYTES as u64) as usize];
        file.read_exact_at(&mut prefix, offset).map_err(io)?;
        let Some((length, start)) = format::decode_varint(&prefix) else {
            return Ok(RecordRead::Truncated);
        };
        let length = match u32::try_from(length) {
            Ok(length) if u64::from(length) <= remaining - start as u64 => length,
            _ => return Ok(RecordRead::Truncated),
        };
        let offset = offset + start as u64;
        let body = self.read(number, offset, length)?;
        let location =
            RecordLocation { file: number, offset, length, checksum: crc32c::crc32c(&body) };
        Ok(RecordRead::Complete(location, body))
    }

    /// Closes the block files numbered lower than `first`, which are about to be deleted.
    pub(super) fn close_before(&self, first: u32) {
        lock(&self.open_files).retain(|(number, _)| *number >= first);
    }

    fn file(&self, number: u32) -> Result<Arc<File>, StoreError> {
        let mut open_files = lock(&self.open_files);
        if let Some((_, file)) = open_files.iter().find(|(other, _)| *other == number) {
            return Ok(file.clone());
        }
        let path = path(&self.dir, number);
        let file = Arc::new(File::open(&path).context("open", &path)?);
        if open_files.len() == MAX_OPEN_FILES {
            open_files.pop_front();
        }
        open_files.push_back((number, file.clone()));
        Ok(file)
    }
}
