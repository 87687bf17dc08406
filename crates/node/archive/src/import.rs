//! Puts archived history back into the database that has pruned it. An import is idempotent.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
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
    /// The path to which the archive was written.
    original_path: String,
    /// The running checksum after each batch. The file can be replaced or overwritten at any time, so
    /// a batch is imported only if that checksum is unchanged.
    checksums: Vec<SecureHash>,
}

/// What an import has done so far.
#[derive(Default)]
struct Outcome {
    restored: u64,
    /// The forgeries in the files, each with its parents.
    forgeries: BTreeMap<TxId, BTreeSet<TxId>>,
    /// The forgeries that must be imported. See [`forged_ancestors`].
    needed_forgeries: BTreeSet<TxId>,
}

/// The transactions that one pass over the files has left for the next, because an ancestor is only in an archive.
#[derive(Default)]
struct Postponed {
    count: u64,
    /// The original path of each such archive, and one of the ancestors that it holds.
    needed_files: BTreeMap<String, TxId>,
}

/// An archive that holds an ancestor of a transaction which could not be imported.
struct MissingFile {
    original_path: String,
    ancestor: TxId,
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
    let mut missing_file = import_files(run, &files, &mut outcome).await?;
    outcome.needed_forgeries = forged_ancestors(run, &outcome.forgeries).await?;
    if !outcome.needed_forgeries.is_empty() {
        missing_file = import_files(run, &files, &mut outcome).await?;
    }
    if let Some(MissingFile { original_path, ancestor }) = missing_file {
        return Err(ArchiveError::MissingParent { parent: ancestor, file: original_path });
    }
    let ids = Vec::from_iter(outcome.forgeries.into_keys());
    let left_out = ids.len() - run.store.final_transaction_sizes(&ids).await?.len();
    Ok(JobState::Imported { transactions: outcome.restored, forgeries: left_out as u64 })
}

/// Reads the files again while that helps. A recovery can record a child of an archived transaction, so
/// two files may need each other. Returns `None` if no transaction remains postponed.
async fn import_files(
    run: &Run<'_>,
    files: &[KnownFile<'_>],
    outcome: &mut Outcome,
) -> Result<Option<MissingFile>> {
    let mut unfinished = Vec::from_iter(files);
    let mut previous_count = u64::MAX;
    while !unfinished.is_empty() {
        let mut postponed = Postponed::default();
        for file in std::mem::take(&mut unfinished) {
            let count_before = postponed.count;
            Box::pin(import_file(run, file, outcome, &mut postponed)).await?;
            if postponed.count > count_before {
                unfinished.push(file);
            }
        }
        if postponed.count >= previous_count {
            // Prefer a file that is not in the command.
            let is_given = |path: &String| files.iter().any(|it| it.original_path == *path);
            let needed = postponed.needed_files.into_iter().min_by_key(|(path, _)| is_given(path));
            return Ok(
                needed.map(|(original_path, ancestor)| MissingFile { original_path, ancestor })
            );
        }
        previous_count = postponed.count;
    }
    Ok(None)
}

/// Returns the `forgeries` that stored transactions descend from, but that are not stored themselves. The
/// audit reads no archive, so it finds those descendants only if their ancestors are imported.
async fn forged_ancestors(
    run: &Run<'_>,
    forgeries: &BTreeMap<TxId, BTreeSet<TxId>>,
) -> Result<BTreeSet<TxId>> {
    let mut ancestors = BTreeSet::new();
    let mut after = None;
    while ancestors.len() < forgeries.len() {
        let page = run.store.page_of_transactions(after).await?;
        let Some(&last) = page.keys().next_back() else { break };
        after = Some(last);
        let mut parents =
            Vec::from_iter(page.values().flat_map(|it| dependencies_of(&it.transaction)));
        while let Some(id) = parents.pop() {
            if let Some(grandparents) = forgeries.get(&id)
                && !ancestors.contains(&id)
                && run.store.final_transaction_sizes(&[id]).await?.is_empty()
            {
                ancestors.insert(id);
                parents.extend(grandparents);
            }
        }
        // The IDs are hashes in ascending order.
        let percent = u64::from(last.as_bytes()[0]) * 100 / 256;
        run.pacer.step("Looking for children of forgeries (%)", percent, 100).await;
    }
    Ok(ancestors)
}

/// The checksum authenticates the file, including what its signatures do not cover.
async fn identify<'a>(run: &Run<'_>, path: &'a Path) -> Result<KnownFile<'a>> {
    let mut reader = Reader::open(path).await?;
    let mut checksums = Vec::new();
    while let Some(batch) = reader.next_batch().await? {
        checksums.push(batch.checksum);
        run.pacer.step("Checking a file (bytes)", batch.end, reader.size).await;
    }
    let archive = run.store.find_archive(checksums.last().unwrap_or(&SecureHash::ZERO)).await?;
    let (number, original_path) =
        archive.ok_or_else(|| ArchiveError::UnknownArchive(path.to_owned()))?;
    Ok(KnownFile { path, number, original_path, checksums })
}

async fn import_file(
    run: &Run<'_>,
    file: &KnownFile<'_>,
    outcome: &mut Outcome,
    postponed: &mut Postponed,
) -> Result<()> {
    let mut reader = Reader::open(file.path).await?;
    let mut draft = None;
    for checksum in &file.checksums {
        let batch = reader.next_batch().await?.filter(|it| it.checksum == *checksum);
        let batch = batch.ok_or_else(|| file_error(file.path)(FileError::Changed))?;
        let wanted = without_unneeded_forgeries(run, batch.transactions, outcome).await?;
        let ready = postpone_if_ancestor_is_missing(run.store, wanted, postponed).await?;
        for piece in batch.attachments {
            import_piece(run.store, run.writer, &mut draft, piece).await?;
        }
        if !ready.is_empty() {
            outcome.restored += Box::pin(restore(run, ready)).await?;
        }
        run.pacer.step("Importing a file (bytes)", batch.end, reader.size).await;
    }
    Ok(())
}

/// A notary may have retired since the file was written. Other instances would trust an imported
/// forgery until their next audit.
async fn without_unneeded_forgeries(
    run: &Run<'_>,
    transactions: Vec<ArchivedTransaction>,
    outcome: &mut Outcome,
) -> Result<Vec<ArchivedTransaction>> {
    let mut wanted = Vec::new();
    for archived in transactions {
        let transaction = &archived.transaction;
        let parents = dependencies_of(transaction);
        let is_forged = parents.iter().any(|it| outcome.forgeries.contains_key(it))
            || run.forgeries.is_forgery(transaction).await.map_err(ArchiveError::Audit)?;
        if is_forged {
            outcome.forgeries.insert(transaction.id(), parents);
        }
        if !is_forged || outcome.needed_forgeries.contains(&transaction.id()) {
            wanted.push(archived);
        }
    }
    Ok(wanted)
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

/// Postpones the transactions that descend from one which is only in an archive, and returns the others.
/// `transactions` must list parents first.
async fn postpone_if_ancestor_is_missing(
    store: &Store,
    mut transactions: Vec<ArchivedTransaction>,
    postponed: &mut Postponed,
) -> Result<Vec<ArchivedTransaction>> {
    let mut parents = BTreeSet::new();
    for archived in &transactions {
        parents.extend(dependencies_of(&archived.transaction));
    }
    for archived in &transactions {
        parents.remove(&archived.transaction.id());
    }
    let parents = Vec::from_iter(parents);
    let stored = store.final_transaction_sizes(&parents).await?;
    let mut missing = BTreeSet::new();
    for parent in parents {
        if !stored.contains_key(&parent)
            && let Some(file) = store.archive_of(&parent).await?
        {
            postponed.needed_files.insert(file, parent);
            missing.insert(parent);
        }
    }
    transactions.retain(|ArchivedTransaction { transaction, .. }| {
        let is_orphan = !dependencies_of(transaction).is_disjoint(&missing);
        if is_orphan {
            missing.insert(transaction.id());
            postponed.count += 1;
        }
        !is_orphan
    });
    Ok(transactions)
}
