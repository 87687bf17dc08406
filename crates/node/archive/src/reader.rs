//! Reads archive files in batches, without blocking the async threads.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};

use quorate_identity::SecureHash;
use quorate_runtime::tasks::blocking;
use quorate_storage::{
    ArchivedAttachment, ArchivedTransaction, MAX_ARCHIVE_BATCH_ITEMS, MAX_ARCHIVE_BATCH_STATES,
};

use crate::error::{Result, file_error};
use crate::file::{ArchiveHeader, Decoder, FileError, Record};

/// The total size of records, in bytes, at which a batch is full.
const MAX_BATCH_BYTES: u64 = 4 * 1024 * 1024;

/// An archive file that has passed [`verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedArchive {
    /// The path of the file.
    pub path: PathBuf,
    /// The description at the start of the file.
    pub header: ArchiveHeader,
    /// The number of transactions in the file.
    pub transactions: u64,
    /// The number of attachments in the file.
    pub attachments: u64,
    /// The size of the file in bytes.
    pub size: u64,
    /// The SHA-256 checksum of the file.
    pub checksum: SecureHash,
}

/// Consecutive records of a file.
pub(crate) struct Batch {
    pub(crate) transactions: Vec<ArchivedTransaction>,
    pub(crate) attachments: Vec<ArchivedAttachment>,
    /// The number of the file's bytes up to the end of this batch.
    pub(crate) end: u64,
    /// The checksum of those bytes.
    pub(crate) checksum: SecureHash,
}

type FileDecoder = Decoder<BufReader<File>>;

pub(crate) struct Reader {
    path: PathBuf,
    /// `None` after the last batch.
    decoder: Option<FileDecoder>,
    pub(crate) header: ArchiveHeader,
    /// The size of the file in bytes.
    pub(crate) size: u64,
}

impl Reader {
    pub(crate) async fn open(path: &Path) -> Result<Self> {
        let owned = path.to_owned();
        let open = move || {
            // Opening a pipe would block.
            let metadata = fs::metadata(&owned)?;
            if !metadata.is_file() {
                return Err(FileError::from(io::Error::other("it is not a regular file")));
            }
            let (decoder, header) = Decoder::new(BufReader::new(File::open(&owned)?))?;
            Ok(Self { path: owned, decoder: Some(decoder), header, size: metadata.len() })
        };
        blocking("opening an archive", open).await?.map_err(file_error(path))
    }

    /// Returns the next batch, or `None` at the end of the file.
    pub(crate) async fn next_batch(&mut self) -> Result<Option<Batch>> {
        let Some(decoder) = self.decoder.take() else { return Ok(None) };
        let read = blocking("reading an archive", move || read_batch(decoder)).await?;
        let (batch, rest) = read.map_err(file_error(&self.path))?;
        self.decoder = rest;
        Ok(Some(batch))
    }
}

/// Also returns the decoder, unless the batch is the last one.
fn read_batch(
    mut decoder: FileDecoder,
) -> std::result::Result<(Batch, Option<FileDecoder>), FileError> {
    let mut transactions = Vec::new();
    let mut attachments = Vec::new();
    let mut states = 0;
    let mut has_more = true;
    let start = decoder.position();
    while has_more
        && transactions.len() + attachments.len() < MAX_ARCHIVE_BATCH_ITEMS as usize
        && states < MAX_ARCHIVE_BATCH_STATES
        && decoder.position() - start < MAX_BATCH_BYTES
    {
        match decoder.next_record()? {
            Record::End => has_more = false,
            Record::Attachment(attachment) => attachments.push(attachment),
            Record::Transaction(_, archived) => {
                states += archived.states.len() as u64;
                transactions.push(archived);
            }
        }
    }
    let batch =
        Batch { transactions, attachments, end: decoder.position(), checksum: decoder.checksum() };
    Ok((batch, has_more.then_some(decoder)))
}

/// Checks an archive's checksums, the ids of its transactions and attachments, and that each
/// transaction has valid signatures of all its required signers. It needs no node.
///
/// After each batch of records, it awaits `progress` with the number of checked bytes and their total.
///
/// # Errors
/// Returns [`ArchiveError::File`](crate::ArchiveError::File) with the first fault.
pub async fn verify<F: Future<Output = ()>>(
    path: &Path,
    progress: impl Fn(u64, u64) -> F,
) -> Result<VerifiedArchive> {
    let mut reader = Reader::open(path).await?;
    let mut verified = VerifiedArchive {
        path: path.to_owned(),
        header: reader.header.clone(),
        transactions: 0,
        attachments: 0,
        size: reader.size,
        checksum: SecureHash::ZERO,
    };
    while let Some(batch) = reader.next_batch().await? {
        verified.checksum = batch.checksum;
        verified.transactions += batch.transactions.len() as u64;
        verified.attachments += batch.attachments.iter().filter(|it| it.offset == 0).count() as u64;
        let checked =
            blocking("verifying an archive", move || check_signatures(&batch.transactions));
        checked.await?.map_err(file_error(path))?;
        progress(batch.end, reader.size).await;
    }
    Ok(verified)
}

fn check_signatures(transactions: &[ArchivedTransaction]) -> std::result::Result<(), FileError> {
    for archived in transactions {
        // As in ledger recovery, a signature that is not required proves nothing.
        let required = archived.transaction.without_unrequired_signatures();
        required.verify_required_signatures().map_err(Box::new)?;
    }
    Ok(())
}
