//! Writes the planned history to files, and prunes each file's history once the file is durable and verified.

use std::fs::{self, File};
use std::io::{self, BufWriter};
use std::ops::Range;
use std::path::{Path, PathBuf};

use quorate_flow::pieces;
use quorate_identity::SecureHash;
use quorate_ledger::{AttachmentId, Timestamp};
use quorate_node_network::notary_evidence::encode_evidence;
use quorate_runtime::tasks::blocking;
use quorate_storage::{
    ArchivePlan, ArchivedAttachment, CommitError, Pruning, RejectionError, UnitOfWork,
};
use tempfile::TempPath;

use crate::error::{ArchiveError, Result, file_error};
use crate::file::{ArchiveHeader, Encoder, Record};
use crate::job::JobState;
use crate::reader::{VerifiedArchive, verify};
use crate::run::Run;

/// The number of batches in one file. An interruption loses at most the work on one file.
const BATCHES_PER_FILE: u32 = 2_000;

pub(crate) async fn archive(
    run: &Run<'_>,
    directory: &Path,
    cutoff: Timestamp,
) -> Result<JobState> {
    // This reports an unusable directory before the long work starts.
    let header = ArchiveHeader { node: run.node.to_owned(), created_at: cutoff, cutoff };
    drop(PartialFile::create(directory, header.clone()).await?);
    let pace = |stage, done, total| run.pacer.step(stage, done, total);
    let mut plan = Box::pin(run.store.plan_archive(cutoff, pace)).await?;
    let batches = plan.batches();
    for first in batches.clone().step_by(BATCHES_PER_FILE as usize) {
        let batches = first..batches.end.min(first.saturating_add(BATCHES_PER_FILE));
        let header = ArchiveHeader { created_at: run.store.now().await?, ..header.clone() };
        let file = PartialFile::create(directory, header).await?;
        let file = Box::pin(write(run, &mut plan, batches.clone(), file)).await?;
        for number in batches {
            run.pacer.step("Pruning (batches)", number.into(), plan.batches().end.into()).await;
            check_present(&file).await?;
            Box::pin(prune(run, &mut plan, number, &file)).await?;
        }
        check_present(&file).await?;
        tracing::info!(file = %file.path.display(), sha256 = %file.checksum, "archived history");
    }
    Ok(JobState::Archived { kept: plan.summary().kept })
}

/// Writes `batches` to the temporary file, syncs and verifies it, and then renames it.
async fn write(
    run: &Run<'_>,
    plan: &mut ArchivePlan,
    batches: Range<u32>,
    mut file: PartialFile,
) -> Result<VerifiedArchive> {
    plan.begin_file().await?;
    let mut transactions = 0;
    // The plan lists children first, for pruning. An import needs parents first.
    for (done, number) in (0..).zip(batches.clone().rev()) {
        run.pacer.step("Writing a file (batches)", done, batches.len() as u64).await;
        for id in plan.unwritten_attachments(number).await? {
            file = write_attachment(run, file, id).await?;
        }
        let ids = plan.batch(number).await?.transactions;
        transactions += ids.len() as u64;
        let exported = run.store.export_transactions(&ids).await?.into_iter();
        let records = exported.map(|it| Record::Transaction(it.transaction.id(), it));
        file = file.append(records.collect()).await?;
    }
    let written = file.finish().await?;
    let pace = |done, total| run.pacer.step("Verifying the file (bytes)", done, total);
    let verified = verify(&written.temporary, pace).await?;
    if verified.checksum != written.checksum || verified.transactions != transactions {
        let reason = "it differs from what was written; check the disk";
        return Err(file_error(&written.temporary)(io::Error::other(reason)));
    }
    Ok(VerifiedArchive { path: written.rename().await?, ..verified })
}

async fn write_attachment(
    run: &Run<'_>,
    mut file: PartialFile,
    id: AttachmentId,
) -> Result<PartialFile> {
    let Some(stored) = run.store.attachment(&id).await? else { return Ok(file) };
    for range in pieces(stored.handle.size) {
        run.pacer.step("Writing an attachment (bytes)", range.start, stored.handle.size).await;
        let piece = ArchivedAttachment {
            id,
            uploader: stored.uploader.clone(),
            stored_at: stored.stored_at,
            size: stored.handle.size,
            offset: range.start,
            content: run.store.read_attachment(stored.handle.content, range).await?,
        };
        file = file.append(vec![Record::Attachment(piece)]).await?;
    }
    Ok(file)
}

/// Pruning takes long, and the file may be deleted or its volume unmounted meanwhile.
async fn check_present(file: &VerifiedArchive) -> Result<()> {
    let path = file.path.clone();
    match blocking("checking an archive", move || fs::metadata(path)).await? {
        Ok(metadata) if metadata.len() == file.size => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(&file.path)(error)),
        _ => Err(ArchiveError::Vanished(file.path.clone())),
    }
}

/// Deletes one batch from the database, except for what has come into use since the plan was made.
async fn prune(
    run: &Run<'_>,
    plan: &mut ArchivePlan,
    number: u32,
    file: &VerifiedArchive,
) -> Result<()> {
    loop {
        let batch = plan.batch(number).await?;
        if batch.transactions.is_empty() {
            return Ok(());
        }
        let stored = run.store.transactions(&batch.transactions).await?.into_iter();
        let transactions = stored.map(|(id, stored)| (id, encode_evidence(&stored.transaction)));
        let unit = UnitOfWork::prune(Pruning {
            run: run.id,
            checksum: file.checksum,
            file: file.path.display().to_string(),
            transactions: transactions.collect(),
            attachments: batch.prunable.into_iter().map(|(id, _)| id).collect(),
        });
        fail::fail_point!("archive::before_pruning");
        let result = run.writer.commit(unit).await;
        fail::fail_point!("archive::after_pruning");
        if let Err(CommitError::Rejected(reason)) = &result
            && let RejectionError::Pinned(ids) = &**reason
        {
            plan.keep(ids).await?;
        } else {
            return result.map(drop).map_err(ArchiveError::from);
        }
    }
}

/// A file that is being written. It is deleted if it is dropped.
struct PartialFile {
    encoder: Encoder<BufWriter<File>>,
    file: File,
    temporary: TempPath,
    path: PathBuf,
}

/// A complete and durable file that still has its temporary name.
struct WrittenFile {
    checksum: SecureHash,
    temporary: TempPath,
    path: PathBuf,
}

impl PartialFile {
    async fn create(directory: &Path, header: ArchiveHeader) -> Result<Self> {
        let owned = directory.to_owned();
        let create = move || -> io::Result<Self> {
            // Some file systems do not allow colons in names.
            let name = format!("{}.archive", header.created_at).replace(':', "");
            let prefix = format!("{name}.partial-");
            let (file, temporary) =
                tempfile::Builder::new().prefix(&prefix).tempfile_in(&owned)?.into_parts();
            let encoder = Encoder::new(BufWriter::new(file.try_clone()?), &header)?;
            Ok(Self { encoder, file, temporary, path: owned.join(name) })
        };
        blocking("creating an archive", create).await?.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ArchiveError::MissingDirectory(directory.to_owned()),
            _ => file_error(directory)(error),
        })
    }

    async fn append(mut self, records: Vec<Record>) -> Result<Self> {
        let append = move || {
            let appended = records.iter().try_for_each(|record| self.encoder.append(record));
            appended.map_err(file_error(&self.temporary))?;
            Ok(self)
        };
        blocking("writing an archive", append).await?
    }

    async fn finish(self) -> Result<WrittenFile> {
        let finish = move || {
            let Self { encoder, file, temporary, path } = self;
            let checksum = encoder.finish().map_err(file_error(&temporary))?;
            file.sync_all().map_err(file_error(&temporary))?;
            Ok(WrittenFile { checksum, temporary, path })
        };
        blocking("syncing an archive", finish).await?
    }
}

impl WrittenFile {
    /// Gives the file its name durably, and returns its path.
    async fn rename(self) -> Result<PathBuf> {
        let rename = move || {
            let Self { temporary, path, .. } = self;
            fail::fail_point!("archive::before_rename");
            let renamed = temporary.persist_noclobber(&path).map_err(io::Error::from);
            renamed.map_err(file_error(&path))?;
            let directory = path.parent().unwrap_or(&path);
            let synced = File::open(directory).and_then(|directory| directory.sync_all());
            synced.map_err(file_error(directory))?;
            fail::fail_point!("archive::after_rename");
            Ok(path)
        };
        blocking("renaming an archive", rename).await?
    }
}
