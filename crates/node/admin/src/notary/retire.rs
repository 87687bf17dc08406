//! `quorate notary retire`: stops a notary for ever, and then exports its final history.
//!
//! The order matters. A transaction that the notary signed after the export would become invalid.

use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::SigningError;
use quorate_ledger::notary_history::{Index, PAGE_TRANSACTIONS};
use quorate_ledger::vault::VaultQuery;
use quorate_node::restore::with_lease;
use quorate_node::seal::{RETIRED_FILE, SealFile};
use quorate_node::{NodeOptions, OfflineNode, RecoveryError, SpentStates};
use quorate_node_network::notary_history::{Export, HistoryError, write_part};
use quorate_notary::cluster::snapshot::{OnProgress, SnapshotError, complete_checkpoint};
use quorate_runtime::tasks::{TaskFailure, blocking};
use quorate_storage::Error as StoreError;

use super::migrate::{MigrationError, check_closed, is_sealed, seal};

/// The reason why a notary's final history was not exported.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RetirementError {
    /// The node's configuration has no `notary` section.
    #[error("this node is not a notary: its node.conf has no notary section")]
    NotANotary,
    /// The database lacks the transactions that the cluster has committed since the migration.
    #[error("a cluster has continued this notary; run the command on the cluster's workers")]
    Migrated,
    /// The notary's node owns states, and would be unable to spend them.
    #[error(
        "a retired notary's node never starts again, but its vault has unconsumed states; \
         transfer them to another node first, or pass --abandon-vault"
    )]
    VaultNotEmpty,
    /// A file or directory cannot be written.
    #[error("cannot write {}", .0.display())]
    Write(PathBuf, #[source] io::Error),
    /// The database notary cannot be sealed.
    #[error(transparent)]
    Seal(#[from] MigrationError),
    /// The worker's replica is incomplete or disputed.
    #[error("this worker's history cannot be used; keep it stopped, and use the other workers")]
    Replica(#[from] SnapshotError),
    /// The node cannot be opened, or the cluster's worker is running.
    #[error(transparent)]
    Node(#[from] RecoveryError),
    /// The database has failed or is quarantined.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The HSM has failed.
    #[error("cannot sign the final history; remove the cause and run the command again")]
    Signing(#[from] SigningError),
    /// The history cannot be written.
    #[error(transparent)]
    History(#[from] HistoryError),
    /// Signing panicked.
    #[error(transparent)]
    Task(#[from] TaskFailure),
}

type Result<T> = std::result::Result<T, RetirementError>;

/// Permanently stops an active database notary or a stopped worker of a cluster, and writes its
/// final history to the directory `output`. A repeated call exports the same transactions.
///
/// # Errors
/// Returns an error if the database may lack commits, or if the node owns states and
/// `abandon_vault` is false. After an I/O error, the notary may be stopped without an export.
pub async fn retire(
    options: NodeOptions,
    output: &Path,
    abandon_vault: bool,
    progress: OnProgress<'_>,
) -> Result<Export> {
    let node = Box::pin(OfflineNode::open(options)).await.map_err(RecoveryError::from)?;
    // This process responds to no queries.
    node.close().await;
    let spent = node.prepared.spent_states().ok_or(RetirementError::NotANotary)?;
    let result = Box::pin(async {
        check_closed(&node, &spent).await?;
        let unconsumed = VaultQuery::default();
        let vault = node.prepared.store.vault_query(&unconsumed).await?;
        if !abandon_vault && !vault.states.is_empty() {
            return Err(RetirementError::VaultNotEmpty);
        }
        std::fs::create_dir_all(output)
            .and_then(|()| tempfile::tempfile_in(output))
            .map_err(|error| RetirementError::Write(output.to_owned(), error))?;
        let index = match node.prepared.configuration.notary_ordering() {
            Some(_) => retire_worker(&node, &spent, output, progress).await?,
            None => retire_database(&node, &spent, output, progress).await?,
        };
        Export::finish(output, &index).map_err(RetirementError::from)
    })
    .await;
    spent.store.close().await;
    node.prepared.store.close().await;
    result
}

async fn retire_database(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    output: &Path,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let seal_file = SealFile::of(&node.prepared.configuration.base_directory);
    if seal_file.digest().is_some() {
        return Err(RetirementError::Migrated);
    }
    if !is_sealed(spent).await? {
        // The caller has checked the vault.
        seal(node, spent, &seal_file, true).await?;
    }
    seal_file
        .create()
        .map_err(|error| RetirementError::Write(seal_file.path().to_owned(), error))?;
    let index = write_pages(spent, output, progress).await?;
    // A failover of the database may have lost commits meanwhile.
    if !is_sealed(spent).await? {
        return Err(StoreError::NotaryNotSealed.into());
    }
    Ok(index)
}

/// A worker signs only what it has stored, so its history covers all of its own signatures.
async fn retire_worker(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    output: &Path,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let configuration = &node.prepared.configuration;
    with_lease(node, None, async |_writer| {
        spent.store.verify().await?;
        complete_checkpoint(&spent.store.notary_replica().await?, &configuration.my_legal_name)?;
        let marker = configuration.base_directory.join(RETIRED_FILE);
        let written = quorate_node_network::map::files::write_public(&marker, &[]);
        written.map_err(|error| RetirementError::Write(marker, error))?;
        let index = write_pages(spent, output, progress).await?;
        spent.store.verify().await?;
        Ok::<_, RetirementError>(index)
    })
    .await
}

async fn write_pages(
    spent: &SpentStates<'_>,
    output: &Path,
    progress: OnProgress<'_>,
) -> Result<Index> {
    let mut index = Index::new(spent.notary.party());
    let mut after = None;
    loop {
        progress("Exporting the final history (transactions)", index.transactions, 0);
        let ids = spent.store.notarised_after(after, PAGE_TRANSACTIONS).await?;
        if ids.is_empty() {
            return Ok(index);
        }
        after = ids.last().copied();
        let key = spent.notary.key().clone();
        let output = output.to_owned();
        let append = move || -> Result<Index> {
            write_part(&output, &index.push(&key, &ids)?)?;
            Ok(index)
        };
        index = blocking("export a notary history", append).await??;
    }
}
