//! Snapshots, from which a worker starts without reading the whole log.
//!
//! A snapshot is a [`Checkpoint`] and the pages of the history up to it. The history is
//! append-only, so [`create`] needs no long database transaction and the worker may be running.
//! [`Restore`] adds the pages that a database lacks. [`SnapshotWriter`] also writes the first
//! snapshot of a migrated notary. `file` has the format.
//!
//! The functions block the calling thread on file I/O, so they are meant for commands. They yield
//! between pages, so that the same task can renew a lease.

mod file;
#[cfg(feature = "fuzzing")]
pub(super) mod fuzzing;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_identity::{SecureHash, X500Name};
use quorate_storage::{
    CommitError, HistoryHead, HistoryPage, ReplicaCommit, ReplicaUpdate, Spends, Store,
    StoredReplica, UnitOfWork, Writer,
};
use tempfile::NamedTempFile;

pub use self::file::FileError;
use self::file::{Decoder, Encoder, Frame};
pub use super::index::OnProgress;
use super::{Checkpoint, IndexError, RecordError, RecordKeys, SpentReader};

/// The maximum number of pages in one query or commit.
const MAX_BATCH_PAGES: u32 = 1_000;

/// The size of pages, in bytes of the file, at which a commit of a restore is full.
const MAX_BATCH_BYTES: u64 = 1024 * 1024;

/// The reason why a snapshot was not created, verified or restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The file cannot be written, read or verified.
    #[error("cannot use {}", .path.display())]
    File {
        /// The path of the file.
        path: PathBuf,
        /// The cause of the failure.
        source: FileError,
    },
    /// The database has no state to save.
    #[error("this worker has not applied any block yet; start it, or use another worker")]
    Empty,
    /// The stored pages do not end at the stored checkpoint.
    #[error(
        "a restore of this worker has not finished; run `quorate notary snapshot restore` again, \
         or use another worker"
    )]
    UnfinishedRestore,
    /// Other workers dispute this worker's digest. A worker that restored the snapshot would count
    /// as a second one with that digest.
    #[error("this worker has diverged: {0}; take the snapshot from a worker that is serving")]
    Diverged(String),
    /// The pages for a new snapshot do not hash to its checkpoint's digest.
    #[error(
        "the history in the database does not match its digest, so the database is damaged or \
         was replaced meanwhile; use another worker, and restore this one into an empty database"
    )]
    DamagedHistory,
    /// The history cannot be indexed, so no worker could use the snapshot.
    #[error("cannot check the history for repeated spends")]
    Index(#[source] IndexError),
    /// The stored checkpoint cannot be decoded.
    #[error(
        "the checkpoint in the database cannot be read; use the release that wrote it, or \
         restore a snapshot into an empty database"
    )]
    Checkpoint(#[source] RecordError),
    /// The snapshot's history does not start as the worker's configuration says.
    #[error(
        "the snapshot has the initial digest {snapshot}, but this worker expects {expected}; use \
         a snapshot of this cluster, or set notary.ordering.initialDigest as on the other workers"
    )]
    InitialDigest {
        /// The initial digest in the snapshot.
        snapshot: SecureHash,
        /// The configured initial digest, or that of an empty history.
        expected: SecureHash,
    },
    /// The database has a later block or page than the snapshot.
    #[error(
        "the database is ahead of the snapshot, so nothing was restored; start the worker, use a \
         newer snapshot, or restore into an empty database"
    )]
    Ahead,
    /// The database's spent states are not an earlier state of the snapshot's.
    #[error(
        "the database has another history than the snapshot, so nothing was restored; keep it \
         for analysis, and restore into an empty database"
    )]
    OtherHistory,
    /// The database cannot be read.
    #[error("cannot read the database")]
    Store(#[from] quorate_storage::Error),
    /// A write to the database failed.
    #[error("cannot write to the database; run the command again, which continues the restore")]
    Commit(#[from] CommitError),
}

type Result<T> = std::result::Result<T, SnapshotError>;

/// Returns a function for `map_err` that adds `path` to an error.
fn file_error<E: Into<FileError>>(path: &Path) -> impl Fn(E) -> SnapshotError {
    move |error| SnapshotError::File { path: path.to_owned(), source: error.into() }
}

/// A snapshot file that has been verified.
#[derive(Debug, Clone)]
pub struct Snapshot {
    /// The path of the file.
    pub path: PathBuf,
    /// The size of the file in bytes.
    pub size: u64,
    /// The replica's state. The pages in the file hash to its digest.
    pub checkpoint: Checkpoint,
    /// The number of notarised transactions.
    pub transactions: u64,
    /// The number of spent states.
    pub states: u64,
    configuration: Option<Arc<[u8]>>,
    id: SecureHash,
}

/// Writes a snapshot page by page. The file gets its name only in [`finish`](Self::finish), and is
/// removed if the writer is dropped before.
pub struct SnapshotWriter {
    path: PathBuf,
    encoder: Encoder<BufWriter<NamedTempFile>>,
    head: HistoryHead,
}

impl SnapshotWriter {
    /// Starts a temporary file beside `path`.
    ///
    /// # Errors
    /// Returns [`SnapshotError::File`] if `path` exists or its directory cannot be written.
    pub fn create(path: &Path, keys: &RecordKeys) -> Result<Self> {
        if fs::symlink_metadata(path).is_ok() {
            return Err(file_error(path)(FileError::Exists));
        }
        let partial = tempfile::Builder::new()
            .prefix(".snapshot.partial-")
            .tempfile_in(directory_of(path))
            .map_err(file_error(path))?;
        let encoder = Encoder::new(BufWriter::new(partial), keys.clone());
        Ok(Self {
            path: path.to_owned(),
            encoder: encoder.map_err(file_error(path))?,
            head: HistoryHead::EMPTY,
        })
    }

    /// Adds the next page of the history.
    ///
    /// # Errors
    /// Returns [`SnapshotError::File`] if the write fails.
    pub fn append(&mut self, spends: &Spends) -> Result<()> {
        let written = self.encoder.write_frame(&Frame::Page(Cow::Borrowed(spends)));
        written.map_err(file_error(&self.path))?;
        self.head = self.head.after(spends);
        Ok(())
    }

    /// Returns the head of the pages so far.
    pub fn head(&self) -> HistoryHead {
        self.head
    }

    /// Ends and syncs the file, verifies it, and gives it its name. `configuration` is that of the
    /// checkpoint's log position, and `None` for an [initial](Checkpoint::initial) checkpoint.
    ///
    /// # Errors
    /// Returns [`SnapshotError::DamagedHistory`] unless the pages end at `checkpoint`, and
    /// [`SnapshotError::File`] if the file system fails.
    pub async fn finish(
        mut self,
        checkpoint: &Checkpoint,
        configuration: Option<&[u8]>,
        progress: OnProgress<'_>,
    ) -> Result<Snapshot> {
        if checkpoint.history() != self.head {
            return Err(SnapshotError::DamagedHistory);
        }
        let path = self.path;
        let failed = |error: io::Error| file_error::<io::Error>(&path)(error);
        let end = Frame::End {
            checkpoint: checkpoint.encode(),
            configuration: configuration.map(<[u8]>::to_vec),
        };
        self.encoder.write_frame(&end).map_err(failed)?;
        let (buffered, keys) = self.encoder.into_parts();
        let partial = buffered.into_inner();
        let partial = partial.map_err(|error| failed(error.into_error()))?;
        let written = tokio::fs::File::from_std(partial.as_file().try_clone().map_err(failed)?);
        written.sync_all().await.map_err(failed)?;
        let verified = verify(partial.path(), &keys, progress).await?;
        let renamed = partial.persist_noclobber(&path);
        renamed.map_err(|error| failed(error.error))?;
        let directory = File::open(directory_of(&path)).map_err(failed)?;
        directory.sync_all().map_err(failed)?;
        Ok(Snapshot { path, ..verified })
    }
}

fn directory_of(path: &Path) -> &Path {
    let parent = path.parent().filter(|it| !it.as_os_str().is_empty());
    parent.unwrap_or(Path::new("."))
}

/// Writes the current state of the database of `worker` to a new file, and verifies the file. The
/// worker may be running. The history is first indexed in a temporary directory below `scratch`,
/// because an operator prunes the channel once a snapshot exists.
///
/// # Errors
/// Returns an error if the database has no complete state or repeats a spend, if other workers dispute
/// its digest, or if the database or the file system fails.
pub async fn create(
    store: &Store,
    worker: &X500Name,
    keys: &RecordKeys,
    path: &Path,
    scratch: &Path,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    let stored = store.notary_replica().await?;
    let checkpoint = complete_checkpoint(&stored, worker)?;
    let mut writer = SnapshotWriter::create(path, keys)?;
    SpentReader::open(store, scratch, progress).await.map_err(SnapshotError::Index)?.close().await;
    let total = stored.head.pages;
    while writer.head().pages < total {
        let done = writer.head().pages;
        progress("Writing the snapshot (pages)", done, total);
        // A running worker adds pages after the checkpoint.
        let limit = (total - done).min(MAX_BATCH_PAGES.into()) as u32;
        let pages = store.notary_history(done, limit).await?;
        if pages.is_empty() {
            return Err(SnapshotError::DamagedHistory);
        }
        for page in pages {
            writer.append(&page.spends)?;
        }
    }
    let configuration = stored.configuration.as_deref();
    writer.finish(&checkpoint, configuration, progress).await
}

/// Returns the checkpoint of the replica of `worker`.
///
/// # Errors
/// Returns an error if the replica is new, partly restored or disputed by the other workers.
pub fn complete_checkpoint(stored: &StoredReplica, worker: &X500Name) -> Result<Checkpoint> {
    let checkpoint = match decode_checkpoint(stored)? {
        Some(checkpoint) if checkpoint.history() == stored.head => checkpoint,
        None if stored.head == HistoryHead::EMPTY => return Err(SnapshotError::Empty),
        _ => return Err(SnapshotError::UnfinishedRestore),
    };
    if let Some(dispute) = checkpoint.dispute(&worker.to_string()) {
        return Err(SnapshotError::Diverged(dispute));
    }
    Ok(checkpoint)
}

fn decode_checkpoint(stored: &StoredReplica) -> Result<Option<Checkpoint>> {
    let decoded = stored.checkpoint.as_deref().map(Checkpoint::decode);
    decoded.transpose().map_err(SnapshotError::Checkpoint)
}

/// Checks that a file is a complete and authentic snapshot, whose pages hash to the digest in its
/// checkpoint.
///
/// # Errors
/// Returns [`SnapshotError::File`] with the first fault.
pub async fn verify(path: &Path, keys: &RecordKeys, progress: OnProgress<'_>) -> Result<Snapshot> {
    let scanned = scan(path, keys, HistoryHead::EMPTY, progress).await;
    Ok(scanned.map_err(file_error(path))?.0)
}

/// Verifies a file. Also returns whether its history extends or equals the one with head `earlier`.
async fn scan(
    path: &Path,
    keys: &RecordKeys,
    earlier: HistoryHead,
    progress: OnProgress<'_>,
) -> std::result::Result<(Snapshot, bool), FileError> {
    let (input, size) = open(path)?;
    let (mut decoder, id) = Decoder::new(input, keys)?;
    let mut head = HistoryHead::EMPTY;
    let mut transactions = 0;
    let mut states = 0;
    let mut has_earlier = false;
    loop {
        tokio::task::yield_now().await;
        progress("Verifying the snapshot (bytes)", decoder.position(), size);
        has_earlier |= head == earlier;
        match decoder.read_frame()? {
            Frame::Start => return Err(decoder.damaged("a frame is out of place")),
            Frame::Page(spends) => {
                head = head.after(&spends);
                transactions += spends.transactions.len() as u64;
                states += spends.states.len() as u64;
            }
            Frame::End { checkpoint, configuration } => {
                let checkpoint = Checkpoint::decode(&checkpoint).map_err(FileError::Checkpoint)?;
                if checkpoint.history() != head {
                    return Err(decoder.damaged("the pages do not match the checkpoint's digest"));
                }
                let snapshot = Snapshot {
                    path: path.to_owned(),
                    size,
                    checkpoint,
                    transactions,
                    states,
                    configuration: configuration.map(Arc::from),
                    id,
                };
                return Ok((snapshot, has_earlier));
            }
        }
    }
}

/// Opens a file, and returns it with its size in bytes.
fn open(path: &Path) -> io::Result<(BufReader<File>, u64)> {
    // Opening a pipe would block.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok((BufReader::new(File::open(path)?), metadata.len()))
}

/// A verified snapshot that continues the history in a worker's database.
#[derive(Debug)]
pub struct Restore {
    snapshot: Snapshot,
    keys: RecordKeys,
    /// The version of the stored replica. The commits fail if another process has changed it.
    version: u64,
    stored_pages: u64,
}

impl Restore {
    /// Verifies the whole file and compares it with the database. It writes nothing.
    /// `initial_digest` is the worker's configured one.
    ///
    /// # Errors
    /// Returns the errors of [`verify`], [`SnapshotError::InitialDigest`],
    /// [`SnapshotError::Ahead`] or [`SnapshotError::OtherHistory`].
    pub async fn prepare(
        store: &Store,
        keys: &RecordKeys,
        initial_digest: Option<SecureHash>,
        path: &Path,
        progress: OnProgress<'_>,
    ) -> Result<Self> {
        let stored = store.notary_replica().await?;
        let old = decode_checkpoint(&stored)?;
        let scanned = scan(path, keys, stored.head, progress).await;
        let (snapshot, continues_stored) = scanned.map_err(file_error(path))?;
        let new = &snapshot.checkpoint;
        // Require the setting for a migrated notary. Without it, the worker would lack the migrated
        // spent states after its database is wiped.
        let expected = initial_digest.unwrap_or(HistoryHead::EMPTY.digest);
        if new.initial_digest() != expected {
            let snapshot = new.initial_digest();
            return Err(SnapshotError::InitialDigest { snapshot, expected });
        }
        let has_other_start = old.as_ref().is_some_and(|old| old.initial_digest() != expected);
        if stored.has_database_spends || has_other_start {
            return Err(SnapshotError::OtherHistory);
        }
        let old_block = old.and_then(|old| old.block());
        if old_block > new.block() || stored.head.pages > new.history().pages {
            return Err(SnapshotError::Ahead);
        }
        if !continues_stored {
            return Err(SnapshotError::OtherHistory);
        }
        Ok(Self {
            snapshot,
            keys: keys.clone(),
            version: stored.version,
            stored_pages: stored.head.pages,
        })
    }

    /// Adds the missing pages in several commits, and the checkpoint in the last. Until then, a
    /// worker that starts on the database halts. After a crash or a cancellation, a new restore
    /// continues.
    ///
    /// # Errors
    /// Returns an error if the file or the stored replica has changed since
    /// [`prepare`](Self::prepare), or if the database fails.
    pub async fn apply(mut self, writer: &Writer, progress: OnProgress<'_>) -> Result<Snapshot> {
        let path = self.snapshot.path.as_path();
        let size = self.snapshot.size;
        let (input, _) = open(path).map_err(file_error(path))?;
        let (mut decoder, id) = Decoder::new(input, &self.keys).map_err(file_error(path))?;
        // Every later frame is bound to the first, so only verified pages can follow.
        if id != self.snapshot.id {
            return Err(file_error(path)(FileError::Changed));
        }
        let mut head = HistoryHead::EMPTY;
        let mut batch_start = decoder.position();
        let mut update = ReplicaUpdate::default();
        while let Frame::Page(spends) = decoder.read_frame().map_err(file_error(path))? {
            tokio::task::yield_now().await;
            progress("Restoring the snapshot (bytes)", decoder.position(), size);
            head = head.after(&spends);
            if head.pages <= self.stored_pages {
                batch_start = decoder.position();
                continue;
            }
            let spends = spends.into_owned();
            update.pages.push(HistoryPage { head, spends });
            if update.pages.len() >= MAX_BATCH_PAGES as usize
                || decoder.position() - batch_start >= MAX_BATCH_BYTES
            {
                commit(writer, self.version, std::mem::take(&mut update)).await?;
                self.version += 1;
                batch_start = decoder.position();
            }
        }
        update.checkpoint = Some(self.snapshot.checkpoint.encode());
        update.configuration = self.snapshot.configuration.clone();
        commit(writer, self.version, update).await?;
        Ok(self.snapshot)
    }
}

async fn commit(writer: &Writer, version: u64, update: ReplicaUpdate) -> Result<()> {
    let mut unit = UnitOfWork::new();
    unit.notary_replica = Some(ReplicaCommit { version, update });
    writer.commit(unit).await?;
    Ok(())
}
