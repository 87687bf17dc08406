//! `quorate node archive`: moves the history that no live state needs to a file, and back.
//!
//! [`archive`] plans, writes the file, reads it back, and only then prunes. It holds the node's
//! exclusive lease throughout and refuses to run while a flow is unfinished, so the plan cannot
//! become outdated. After every commit of [`archive`] and [`import`], each stored transaction has
//! its whole backchain, so the node can start after an interruption.
//!
//! The store decides what can be archived ([`Store::plan_archive`]), and `file` has the format. The
//! functions block the calling thread on file I/O, so they are meant for commands.

mod file;
#[cfg(feature = "fuzzing")]
pub(crate) mod fuzzing;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::path::{Path, PathBuf};

use quorate_flow::standard::dependencies_of;
use quorate_flow::{FlowId, pieces};
use quorate_identity::SecureHash;
use quorate_ledger::{Timestamp, TxId};
pub use quorate_storage::ArchiveSummary;
use quorate_storage::{
    ArchivePlan, ArchivedAttachment, ArchivedTransaction, CommitError, DatabaseUrl, Draft, Import,
    MAX_ROWS, Pruning, Store, UnitOfWork, Writer, delete_outdated_drafts, migrate,
};

use quorate_node::restore::with_lease;
use quorate_node::{NodeOptions, OfflineNode, RecoveryError};
use quorate_node_config::NodeConfiguration;
use quorate_node_flow_runner::copy_repair;
use quorate_node_flow_runner::forgeries::TRIGGER_SETTING;
use quorate_node_network::notary_evidence::encode_evidence;

pub use self::file::{ArchiveHeader, FileError};
use self::file::{Decoder, Encoder, Record};
use crate::recovery::OnProgress;

/// The maximum number of records in one commit of an import.
const MAX_IMPORT_RECORDS: usize = 500;

/// The total size of records, in bytes, at which a commit of an import is full.
const MAX_IMPORT_BYTES: u64 = 4 * 1024 * 1024;

/// The reason why history was not archived, verified or imported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArchiveError {
    /// A flow is unfinished. It may have read any transaction, and may rely on it when it resumes.
    #[error(
        "flow {flow} ({class}) is unfinished and may need any stored transaction; start the node, \
         stop it with `run terminate drainPendingFlows: true` in its shell, and try again"
    )]
    UnfinishedFlow {
        /// The oldest unfinished flow.
        flow: FlowId,
        /// The registered name of that flow.
        class: String,
    },
    /// A file or directory cannot be written, read or verified.
    #[error("cannot use {}", .path.display())]
    File {
        /// The path of the file or directory.
        path: PathBuf,
        /// The cause of the failure.
        source: FileError,
    },
    /// The database has no record of the archive.
    #[error(
        "this database has pruned nothing into {}, so nothing was imported; repeat the command \
         without that file. It belongs to another node, was changed, is newer than the backup \
         from which the database was restored, or is from a run that stopped before it pruned",
        .0.display()
    )]
    UnknownArchive(PathBuf),
    /// A transaction's backchain is in an archive that has not been imported.
    #[error("transaction {parent} must be imported first; add {file} to the command")]
    MissingParent {
        /// The missing transaction.
        parent: TxId,
        /// The path to which the archive with that transaction was written.
        file: String,
    },
    /// The node cannot be opened, its lease is held, or its database failed.
    #[error(transparent)]
    Node(#[from] RecoveryError),
}

impl From<quorate_storage::Error> for ArchiveError {
    fn from(error: quorate_storage::Error) -> Self {
        Self::Node(error.into())
    }
}

impl From<CommitError> for ArchiveError {
    fn from(error: CommitError) -> Self {
        Self::Node(error.into())
    }
}

type Result<T> = std::result::Result<T, ArchiveError>;

/// Returns a function for `map_err` that adds `path` to an error.
fn file_error<E: Into<FileError>>(path: &Path) -> impl Fn(E) -> ArchiveError {
    move |error| ArchiveError::File { path: path.to_owned(), source: error.into() }
}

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

/// Returns what [`archive`] would prune, and the number of unfinished flows, which is counted only
/// up to [`MAX_ROWS`]. It writes nothing, and the node may be running.
///
/// # Errors
/// Returns an error if the database fails or its schema is not current.
pub async fn dry_run(
    configuration: &NodeConfiguration,
    cutoff: Timestamp,
    progress: OnProgress<'_>,
) -> Result<(ArchiveSummary, usize)> {
    let options = configuration.database.store_options();
    if let DatabaseUrl::Sqlite { path } = &options.url {
        // Connecting would create the file.
        fs::metadata(path).map_err(file_error(path))?;
    }
    let store = Store::connect(options, Vec::new()).await?;
    let planning = async {
        migrate::check_current(&store).await?;
        let summary = store.plan_archive(cutoff, progress).await?.summary();
        Ok((summary, store.flow_summaries(MAX_ROWS).await?.len()))
    };
    let result = Box::pin(planning).await;
    store.close().await;
    result
}

/// Moves a stopped node's unneeded history from before `cutoff` to a new file in `directory`.
/// Returns what was pruned, and the file unless there was nothing to archive.
///
/// # Errors
/// Returns an error if the node is running, has an unfinished flow or is quarantined, or if the
/// database or the file fails. Nothing is pruned before the file is complete and verified.
pub async fn archive(
    options: NodeOptions,
    cutoff: Timestamp,
    directory: &Path,
    progress: OnProgress<'_>,
) -> Result<(ArchiveSummary, Option<VerifiedArchive>)> {
    // This also reports a missing directory before the long work starts.
    let directory = fs::canonicalize(directory).map_err(file_error(directory))?;
    let header = ArchiveHeader {
        node: options.configuration.my_legal_name.to_string(),
        created_at: Timestamp::from_micros(options.clock.now_micros()),
        cutoff,
    };
    with_stopped_node(options, async |store, writer| {
        if let Some(oldest) = store.flow_summaries(1).await?.pop() {
            let flow = oldest.id;
            let class = oldest.class;
            return Err(ArchiveError::UnfinishedFlow { flow, class });
        }
        let mut plan = store.plan_archive(cutoff, progress).await?;
        if plan.summary().transactions == 0 {
            return Ok((plan.summary(), None));
        }
        let file = export(store, &mut plan, &header, &directory, progress).await?;
        prune(store, &writer, &mut plan, &file, progress).await?;
        Ok((plan.summary(), Some(file)))
    })
    .await
}

/// Writes the archive to a temporary file, syncs and verifies it, and then renames it.
async fn export(
    store: &Store,
    plan: &mut ArchivePlan,
    header: &ArchiveHeader,
    directory: &Path,
    progress: OnProgress<'_>,
) -> Result<VerifiedArchive> {
    // Some file systems do not allow colons in names.
    let name = format!("{}.archive", header.created_at).replace(':', "");
    let partial = tempfile::Builder::new()
        .prefix(&format!("{name}.partial-"))
        .tempfile_in(directory)
        .map_err(file_error(directory))?;
    let path = directory.join(name);
    let partial_path = partial.path().to_owned();
    let failed = file_error::<io::Error>(&partial_path);
    let mut encoder = Encoder::new(BufWriter::new(partial.as_file()), header).map_err(&failed)?;
    let mut done = 0;
    let total = plan.summary().transactions;
    // The plan lists children first, for pruning. An import needs parents first.
    for number in plan.batches().rev() {
        progress("Writing the archive", done, total);
        let batch = plan.batch(number).await?;
        for id in batch.attachments {
            let Some(stored) = store.attachment(&id).await? else { continue };
            for range in pieces(stored.handle.size) {
                let record = Record::Attachment(ArchivedAttachment {
                    id,
                    uploader: stored.uploader.clone(),
                    stored_at: stored.stored_at,
                    size: stored.handle.size,
                    offset: range.start,
                    content: store.read_attachment(stored.handle.content, range).await?,
                });
                encoder.append(&record).map_err(&failed)?;
            }
        }
        for archived in store.export_transactions(&batch.transactions).await? {
            let record = Record::Transaction(archived.transaction.id(), archived);
            encoder.append(&record).map_err(&failed)?;
            done += 1;
        }
    }
    let checksum = encoder.finish().map_err(&failed)?;
    // A blocking call would keep this task from renewing the lease.
    let written = tokio::fs::File::from_std(partial.as_file().try_clone().map_err(&failed)?);
    written.sync_all().await.map_err(&failed)?;
    let verified = verify(&partial_path, progress).await?;
    if (verified.checksum, verified.transactions) != (checksum, total) {
        let reason = "it differs from what was written; check the disk";
        return Err(failed(io::Error::other(reason)));
    }
    fail::fail_point!("archive::before_rename");
    let renamed = partial.persist_noclobber(&path).map_err(io::Error::from);
    renamed.map_err(file_error(&path))?;
    let synced = File::open(directory).and_then(|directory| directory.sync_all());
    synced.map_err(file_error(directory))?;
    fail::fail_point!("archive::after_rename");
    Ok(VerifiedArchive { path, ..verified })
}

/// Deletes the planned history from the database, children first, in one commit per batch.
async fn prune(
    store: &Store,
    writer: &Writer,
    plan: &mut ArchivePlan,
    file: &VerifiedArchive,
    progress: OnProgress<'_>,
) -> Result<()> {
    let mut done = 0;
    for number in plan.batches() {
        progress("Pruning", done, file.transactions);
        let batch = plan.batch(number).await?;
        let stored = store.transactions(&batch.transactions).await?.into_iter();
        let transactions = stored.map(|(id, stored)| (id, encode_evidence(&stored.transaction)));
        let unit = UnitOfWork::prune(Pruning {
            checksum: file.checksum,
            file: file.path.display().to_string(),
            transactions: transactions.collect(),
            attachments: batch.prunable.into_iter().map(|(id, _)| id).collect(),
        });
        fail::fail_point!("archive::before_pruning");
        done += writer.commit(unit).await?.removed_rows;
        fail::fail_point!("archive::after_pruning");
    }
    delete_outdated_drafts(store, writer).await
}

/// Checks an archive's checksums, the ids of its transactions and attachments, and that each
/// transaction has valid signatures of all its required signers. It needs no node.
///
/// # Errors
/// Returns [`ArchiveError::File`] with the first fault.
pub async fn verify(path: &Path, progress: OnProgress<'_>) -> Result<VerifiedArchive> {
    let read = async {
        let (mut decoder, header, size) = open(path)?;
        let mut transactions = 0;
        let mut attachments = 0;
        loop {
            // A large file takes longer than a lease lasts, and `archive` renews it in this task.
            tokio::task::yield_now().await;
            progress("Verifying the archive (bytes)", decoder.position(), size);
            match decoder.next_record()? {
                Record::End => break,
                Record::Attachment(piece) => attachments += u64::from(piece.offset == 0),
                Record::Transaction(_, archived) => {
                    // As in ledger recovery, a signature that is not required proves nothing.
                    let required = archived.transaction.without_unrequired_signatures();
                    required.verify_required_signatures().map_err(Box::new)?;
                    transactions += 1;
                }
            }
        }
        Ok::<_, FileError>(VerifiedArchive {
            path: path.to_owned(),
            header,
            transactions,
            attachments,
            size,
            checksum: decoder.checksum(),
        })
    };
    read.await.map_err(file_error(path))
}

type FileDecoder = Decoder<BufReader<File>>;

/// Opens an archive. Returns a decoder at the first record, the header, and the size in bytes.
fn open(path: &Path) -> std::result::Result<(FileDecoder, ArchiveHeader, u64), FileError> {
    // Opening a pipe would block.
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file").into());
    }
    let (decoder, header) = Decoder::new(BufReader::new(File::open(path)?))?;
    Ok((decoder, header, metadata.len()))
}

/// Puts archived history back into the stopped node that pruned it, and returns the number of
/// restored transactions. It is idempotent.
///
/// # Errors
/// Returns an error if the node is running or quarantined, if the database has no record of an
/// archive, if a backchain is in another archive that is not imported, or if the database or a file
/// fails.
pub async fn import(
    options: NodeOptions,
    archives: &[VerifiedArchive],
    progress: OnProgress<'_>,
) -> Result<u64> {
    with_stopped_node(options, async |store, writer| {
        let mut numbered = Vec::new();
        for archive in archives {
            // The checksum authenticates the file, including what its signatures do not cover.
            let number = store.archive_number(&archive.checksum).await?;
            let unknown = || ArchiveError::UnknownArchive(archive.path.clone());
            numbered.push((number.ok_or_else(unknown)?, archive));
        }
        // A transaction is archived before its parents, or together with them. Importing the newest
        // archive first therefore restores parents before their children.
        numbered.sort_by_key(|(number, _)| *number);
        let mut imported = 0;
        for (_, archive) in numbered.into_iter().rev() {
            imported += import_file(store, &writer, archive, progress).await?;
        }
        Ok(imported)
    })
    .await
}

/// Imports one archive in batches, and returns the number of restored transactions.
async fn import_file(
    store: &Store,
    writer: &Writer,
    archive: &VerifiedArchive,
    progress: OnProgress<'_>,
) -> Result<u64> {
    let path = archive.path.as_path();
    // The file can be replaced or overwritten at any time after its verification. The first pass
    // notes the running checksum after each batch, and checks that the last is the verified one.
    // The second pass commits a batch only if its running checksum is unchanged.
    let (mut decoder, _, size) = open(path).map_err(file_error(path))?;
    let mut checksums = Vec::new();
    let mut is_last = false;
    while !is_last {
        // This task also renews the lease.
        tokio::task::yield_now().await;
        progress("Checking the archive (bytes)", decoder.position(), size);
        is_last = read_batch(&mut decoder).map_err(file_error(path))?.1;
        checksums.push(decoder.checksum());
    }
    if decoder.checksum() != archive.checksum {
        return Err(file_error(path)(FileError::Changed));
    }
    let (mut decoder, _, _) = open(path).map_err(file_error(path))?;
    let mut imported = 0;
    let mut draft = None;
    for checksum in checksums {
        progress("Importing (bytes)", decoder.position(), size);
        let (batch, _) = read_batch(&mut decoder).map_err(file_error(path))?;
        if decoder.checksum() != checksum {
            return Err(file_error(path)(FileError::Changed));
        }
        check_parents(store, &batch.transactions).await?;
        for piece in batch.attachments {
            import_piece(store, writer, &mut draft, piece).await?;
        }
        let mut unit = UnitOfWork::import(Import { transactions: batch.transactions });
        // The archive may hold forgeries of a notary that has retired since.
        let now = store.recording_time().await?;
        unit.settings.push((TRIGGER_SETTING.to_owned(), Some(now.to_string())));
        // A validating notary's other workers may have lost these transactions meanwhile.
        unit.settings.push((copy_repair::SETTING.to_owned(), None));
        fail::fail_point!("archive::before_import");
        // The removed rows are the tombstones of the restored transactions.
        imported += writer.commit(unit).await?.removed_rows;
        fail::fail_point!("archive::after_import");
    }
    Ok(imported)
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

/// The records that an import holds in memory at one time.
#[derive(Default)]
struct Batch {
    transactions: Vec<ArchivedTransaction>,
    attachments: Vec<ArchivedAttachment>,
}

/// Reads the next batch. Also returns whether it is the last one.
fn read_batch(decoder: &mut FileDecoder) -> std::result::Result<(Batch, bool), FileError> {
    let mut batch = Batch::default();
    let start = decoder.position();
    while batch.transactions.len() + batch.attachments.len() < MAX_IMPORT_RECORDS
        && decoder.position() - start < MAX_IMPORT_BYTES
    {
        match decoder.next_record()? {
            Record::End => return Ok((batch, true)),
            Record::Attachment(attachment) => batch.attachments.push(attachment),
            Record::Transaction(_, archived) => batch.transactions.push(archived),
        }
    }
    Ok((batch, false))
}

/// Fails if a parent of `transactions` is neither among them nor stored, but is in an archive.
async fn check_parents(store: &Store, transactions: &[ArchivedTransaction]) -> Result<()> {
    let all = transactions.iter().map(|archived| &archived.transaction);
    let mut parents: BTreeSet<TxId> = all.clone().flat_map(dependencies_of).collect();
    for transaction in all {
        parents.remove(&transaction.id());
    }
    let parents = Vec::from_iter(parents);
    let stored = store.final_transaction_sizes(&parents).await?;
    for parent in parents.into_iter().filter(|id| !stored.contains_key(id)) {
        if let Some(file) = store.archive_of(&parent).await? {
            return Err(ArchiveError::MissingParent { parent, file });
        }
    }
    Ok(())
}

/// Runs `work` under the exclusive lease of a node that is not quarantined.
async fn with_stopped_node<T>(
    options: NodeOptions,
    work: impl AsyncFnOnce(&Store, Writer) -> Result<T>,
) -> Result<T> {
    let opened = Box::pin(OfflineNode::open(options)).await;
    let node = opened.map_err(RecoveryError::from)?;
    // No peer is queried, so close the P2P port. The store stays open.
    node.close().await;
    let store = &node.prepared.store;
    let result = async {
        store.verify().await?;
        with_lease(&node, None, async |writer| work(store, writer).await).await
    };
    let result = Box::pin(result).await;
    store.close().await;
    result
}
