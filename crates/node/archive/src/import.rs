//! Puts archived history back into the database that has pruned it. An import is idempotent.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use quorate_flow::standard::dependencies_of;
use quorate_flow::{Finality, Recording, StatesToRecord};
use quorate_identity::SecureHash;
use quorate_ledger::TxId;
use quorate_node_flow_runner::copy_repair;
use quorate_storage::{
    ArchivedAttachment, ArchivedTransaction, CommitError, Draft, Import, Store, UnitOfWork, Writer,
};

use crate::error::{ArchiveError, Result, file_error};
use crate::file::FileError;
use crate::job::JobState;
use crate::reader::Reader;
use crate::run::Run;

/// A file that the database knows.
struct KnownFile<'a> {
    path: &'a Path,
    /// The number of the archive in the database.
    number: u64,
    /// The running checksum after each batch. The file can be replaced or overwritten at any time, so
    /// a batch is imported only if that checksum is unchanged.
    checksums: Vec<SecureHash>,
}

/// What an import has done so far.
#[derive(Default)]
struct Outcome {
    restored: u64,
    /// The transactions that were left out.
    forgeries: BTreeSet<TxId>,
}

pub(crate) async fn import(run: &Run<'_>, paths: &[PathBuf]) -> Result<JobState> {
    let mut files = Vec::new();
    for path in paths {
        files.push(identify(run, path).await?);
    }
    // A transaction is normally archived before its parents, or together with them. Importing the
    // newest archive first therefore restores parents before their children.
    files.sort_by_key(|file| Reverse(file.number));
    let mut outcome = Outcome::default();
    // But a recovery can record a child of an archived transaction, so a file may need an older one.
    loop {
        let restored_before = outcome.restored;
        let mut postponed = Vec::new();
        let mut first_error = None;
        for file in files {
            match Box::pin(import_file(run, &file, &mut outcome)).await {
                Err(error @ ArchiveError::MissingParent { .. }) => {
                    first_error.get_or_insert(error);
                    postponed.push(file);
                }
                result => result?,
            }
        }
        match first_error {
            None => break,
            Some(error) if outcome.restored == restored_before => return Err(error),
            Some(_) => files = postponed,
        }
    }
    let forgeries = outcome.forgeries.len() as u64;
    Ok(JobState::Imported { transactions: outcome.restored, forgeries })
}

/// The checksum authenticates the file, including what its signatures do not cover.
async fn identify<'a>(run: &Run<'_>, path: &'a Path) -> Result<KnownFile<'a>> {
    let mut reader = Reader::open(path).await?;
    let mut checksums = Vec::new();
    while let Some(batch) = reader.next_batch().await? {
        checksums.push(batch.checksum);
        run.pacer.step("Checking a file (bytes)", batch.end, reader.size).await;
    }
    let number = run.store.archive_number(checksums.last().unwrap_or(&SecureHash::ZERO)).await?;
    let number = number.ok_or_else(|| ArchiveError::UnknownArchive(path.to_owned()))?;
    Ok(KnownFile { path, number, checksums })
}

async fn import_file(run: &Run<'_>, file: &KnownFile<'_>, outcome: &mut Outcome) -> Result<()> {
    let mut reader = Reader::open(file.path).await?;
    let mut draft = None;
    for checksum in &file.checksums {
        let batch = reader.next_batch().await?.filter(|it| it.checksum == *checksum);
        let batch = batch.ok_or_else(|| file_error(file.path)(FileError::Changed))?;
        let genuine = without_forgeries(run, batch.transactions, &mut outcome.forgeries).await?;
        check_parents(run.store, &genuine).await?;
        for piece in batch.attachments {
            import_piece(run.store, run.writer, &mut draft, piece).await?;
        }
        outcome.restored += Box::pin(restore(run, genuine)).await?;
        run.pacer.step("Importing a file (bytes)", batch.end, reader.size).await;
    }
    Ok(())
}

/// A notary may have retired since the file was written. Other instances would trust an imported
/// forgery until their next audit.
async fn without_forgeries(
    run: &Run<'_>,
    transactions: Vec<ArchivedTransaction>,
    forgeries: &mut BTreeSet<TxId>,
) -> Result<Vec<ArchivedTransaction>> {
    let mut genuine = Vec::new();
    for archived in transactions {
        let transaction = &archived.transaction;
        let is_forged = dependencies_of(transaction).iter().any(|it| forgeries.contains(it))
            || run.forgeries.is_forgery(transaction).await.map_err(ArchiveError::Audit)?;
        match is_forged {
            true => drop(forgeries.insert(transaction.id())),
            false => genuine.push(archived),
        }
    }
    Ok(genuine)
}

/// Returns the number of transactions that were only in the archive.
async fn restore(run: &Run<'_>, transactions: Vec<ArchivedTransaction>) -> Result<u64> {
    let as_recording = |archived: &ArchivedTransaction| {
        Recording::of_stored(archived.transaction.clone(), StatesToRecord::None, Finality::Final)
    };
    let recordings = Vec::from_iter(transactions.iter().map(as_recording));
    let now = run.store.recording_time().await?;
    let permit = run.forgeries.permit(&recordings, now, run.shutdown).await;
    let permit = permit.ok_or(CommitError::Closed)?;
    let mut unit = UnitOfWork::import(Import { run: run.id, transactions });
    unit.settings.extend(permit.setting.clone());
    // A validating notary's other workers may have lost these transactions meanwhile.
    unit.settings.push((copy_repair::SETTING.to_owned(), None));
    fail::fail_point!("archive::before_import");
    let removed_tombstones = run.writer.commit(unit).await?.removed_rows;
    fail::fail_point!("archive::after_import");
    Ok(removed_tombstones)
}

/// Adds a piece to `draft`, and stores the attachment with its last piece. Skips a stored attachment.
async fn import_piece(
    store: &Store,
    writer: &Writer,
    draft: &mut Option<Draft>,
    piece: ArchivedAttachment,
) -> Result<()> {
    if piece.offset == 0 {
        *draft = store.attachment(&piece.id).await?.is_none().then(Draft::default);
    }
    if let Some(draft) = draft {
        draft.append(writer, &piece.content).await?;
    }
    let is_last = piece.offset + piece.content.len() as u64 == piece.size;
    if let Some(draft) = draft.take_if(|_| is_last) {
        let mut unit = draft.finish(piece.uploader);
        for attachment in &mut unit.attachments {
            attachment.stored_at = Some(piece.stored_at);
        }
        writer.commit(unit).await?;
    }
    Ok(())
}

/// Fails if a parent of `transactions` is neither among them nor stored, but is in an archive.
async fn check_parents(store: &Store, transactions: &[ArchivedTransaction]) -> Result<()> {
    let mut parents = BTreeSet::new();
    for archived in transactions {
        parents.extend(dependencies_of(&archived.transaction));
    }
    for archived in transactions {
        parents.remove(&archived.transaction.id());
    }
    let parents = Vec::from_iter(parents);
    let stored = store.final_transaction_sizes(&parents).await?;
    for parent in parents {
        if !stored.contains_key(&parent)
            && let Some(file) = store.archive_of(&parent).await?
        {
            return Err(ArchiveError::MissingParent { parent, file });
        }
    }
    Ok(())
}
