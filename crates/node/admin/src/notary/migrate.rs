//! `quorate notary seal`: seals the spent states of a database notary, and exports them as the
//! first snapshot of a notary cluster.
//!
//! The seal is one commit, after which the old notary decides nothing. The export starts only then,
//! and the cluster signs nothing without it, so the two never sign at the same time. The network
//! bootstrapper passes the notary's key to the workers afterwards.

use std::io;
use std::path::{Path, PathBuf};

use quorate_identity::X500Name;
use quorate_ledger::vault::VaultQuery;
use quorate_node::NodeError;
use quorate_node::seal::SealFile;
use quorate_node::{LEASE_RESOURCE, NodeOptions, OfflineNode, SpentStates};
use quorate_node_config::{DEFAULT_WAIT_INTERVAL, NodeConfiguration, OrderingConfiguration};
use quorate_notary::cluster::Checkpoint;
use quorate_notary::cluster::snapshot::{OnProgress, Snapshot, SnapshotError, SnapshotWriter};
use quorate_storage::{Error as StoreError, Operation, UnitOfWork, lease};

use super::{NotaryCommandError, with_command_writer};

/// The reason why a notary was not migrated.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrationError {
    /// The node is not a notary with the database provider.
    #[error("this node is not a database notary; run the command in the old notary's directory")]
    NotADatabaseNotary,
    /// The worker's configuration is not that of a cluster for this notary.
    #[error(
        "the worker's node.conf needs a notary.ordering block, the serviceLegalName {notary} and \
         validating = {validating}; generate the cluster with these settings"
    )]
    OtherCluster {
        /// The name of the old notary.
        notary: X500Name,
        /// Whether the old notary is validating.
        validating: bool,
    },
    /// An HSM holds the key under the alias of a legal identity, where no worker would find it.
    #[error(
        "the notary signs with its legal identity key, which is in an HSM and cannot become the \
         workers' service key; create a new notary and move the states with a notary change"
    )]
    KeyInHsm,
    /// The notary's node takes part in the ledger, and would be unable to after the migration.
    #[error(
        "the notary's node never starts again after a migration, but its vault has unconsumed \
         states; transfer them to another node first"
    )]
    VaultNotEmpty,
    /// A submitter could have a transaction notarised at the last moment, and withhold it.
    #[error(
        "members may still need transactions that only this validating notary can supply; restart \
         all its instances with notary.closed = true, and have every member run `quorate node \
         recover --dry-run` first, and then `--fetch-only` if it lacks transactions"
    )]
    NotClosed,
    /// The named worker or instance has not read the setting.
    #[error(
        "{0} was started without notary.closed, so members may lack its last transactions; \
         restart it with notary.closed = true, or remove a lost worker from the network, and then \
         have every member run `quorate node recover --dry-run`, and then `--fetch-only` if it \
         lacks transactions"
    )]
    StillOpen(String),
    /// The directory may be a copy that lacks spent states, such as the network directory's.
    #[error(
        "the notary is not active in {}, so this may be a copy that lacks spent states; run the \
         command on the notary's machine, with the base directory of a running, active instance",
        .0.display()
    )]
    NotActive(PathBuf),
    /// The database may lack spent states.
    #[error(
        "the database of spent states is quarantined ({reason}), so it may be incomplete; finish \
         `quorate notary recover` and `quorate notary resume` first"
    )]
    Quarantined {
        /// The reason for the quarantine.
        reason: String,
    },
    /// The seal file shows that the database is not the one that was sealed.
    #[error(
        "this notary was sealed before, but the database is not the sealed one and may lack spent \
         states; use the snapshot of the first export, or restore the sealed database"
    )]
    OtherDatabase,
    /// The seal file cannot be written.
    #[error("cannot write {}", .path.display())]
    SealFile {
        /// The path of the seal file.
        path: PathBuf,
        /// The error of the file system.
        source: io::Error,
    },
    /// The snapshot cannot be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The node, the record keys or the database cannot be used.
    #[error(transparent)]
    Notary(#[from] NotaryCommandError),
    /// The database was sealed, but the export failed.
    #[error(
        "the notary is sealed, but its spent states are not exported; remove the cause and run \
         `quorate notary seal` again"
    )]
    Export(#[source] Box<MigrationError>),
}

impl From<NodeError> for MigrationError {
    fn from(error: NodeError) -> Self {
        Self::Notary(error.into())
    }
}

impl From<StoreError> for MigrationError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Quarantined { reason } => Self::Quarantined { reason },
            error => Self::Notary(error.into()),
        }
    }
}

type Result<T> = std::result::Result<T, MigrationError>;

/// Permanently seals the spent states of the notary in `options`, which must be active, and writes
/// them to the new file `output`. `worker` is the configuration of any worker of the new cluster.
/// A repeated call needs no active instance, and exports the same history.
///
/// # Errors
/// Returns [`MigrationError::Export`] for a failure after the seal. After any other error, this
/// call has sealed nothing, unless the database failed during that commit.
pub async fn migrate(
    options: NodeOptions,
    worker: &NodeConfiguration,
    output: &Path,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    let notary = options.configuration.notary.as_ref();
    if notary.is_none_or(|notary| notary.ordering.is_some()) {
        return Err(MigrationError::NotADatabaseNotary);
    }
    let node = Box::pin(OfflineNode::open(options)).await?;
    // This process responds to no queries, and an instance that is restarting needs the port.
    node.close().await;
    let spent = node.prepared.spent_states();
    let spent = spent.ok_or(MigrationError::NotADatabaseNotary)?;
    let result = Box::pin(async {
        check_closed(&node, &spent).await?;
        let ordering = check_cluster(&node, &spent, worker)?;
        let keys = ordering.load_record_keys(&spent.notary.party()).map_err(NodeError::from)?;
        let snapshot = SnapshotWriter::create(output, &keys)?;
        let seal_file = SealFile::of(&node.prepared.configuration.base_directory);
        if !is_sealed(&spent).await? {
            if !node.prepared.store.vault_query(&VaultQuery::default()).await?.states.is_empty() {
                return Err(MigrationError::VaultNotEmpty);
            }
            check_sealable(&node, &spent, &seal_file).await?;
            seal(&node, &spent).await?;
        }
        let exported = export(&spent, &seal_file, snapshot, progress).await;
        exported.map_err(|error| MigrationError::Export(Box::new(error)))
    })
    .await;
    spent.store.close().await;
    node.prepared.store.close().await;
    result
}

/// Fails for a validating notary that still commits transactions.
pub(super) async fn check_closed(node: &OfflineNode, spent: &SpentStates<'_>) -> Result<()> {
    let configuration = &node.prepared.configuration;
    let Some(notary) = configuration.notary.as_ref().filter(|it| it.service.validating) else {
        return Ok(());
    };
    if !notary.service.closed {
        return Err(MigrationError::NotClosed);
    }
    let leases = lease::all(&node.prepared.store, LEASE_RESOURCE).await?;
    // A worker or an instance that is gone cannot be restarted, and must not block the command.
    for name in spent.open_names().await? {
        let is_worker = name.parse::<X500Name>().is_ok_and(|worker| {
            worker == configuration.my_legal_name
                || node.prepared.network.borrow().party(&worker).is_some()
        });
        if is_worker || leases.iter().any(|it| is_held(it) && it.holder.instance() == name) {
            return Err(MigrationError::StillOpen(name));
        }
    }
    Ok(())
}

/// Checks that the cluster of `worker` can continue this notary. Returns its settings.
fn check_cluster<'a>(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    worker: &'a NodeConfiguration,
) -> Result<&'a OrderingConfiguration> {
    let old = node.prepared.configuration.notary.as_ref();
    let old = old.ok_or(MigrationError::NotADatabaseNotary)?;
    if old.service_legal_name.is_none() && spent.notary.key().is_remote() {
        return Err(MigrationError::KeyInHsm);
    }
    let notary = spent.notary.name();
    let validating = old.service.validating;
    worker
        .notary
        .as_ref()
        .filter(|new| new.service_legal_name.as_ref() == Some(notary))
        .filter(|new| new.service.validating == validating)
        .and_then(|new| new.ordering.as_ref())
        .ok_or_else(|| MigrationError::OtherCluster { notary: notary.clone(), validating })
}

/// Returns whether the database is sealed. Fails if it may have lost spent states.
pub(super) async fn is_sealed(spent: &SpentStates<'_>) -> Result<bool> {
    match spent.store.verify_as_instance().await {
        Ok(()) => Ok(false),
        Err(StoreError::NotarySealed) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Returns whether the instance in this base directory holds a lease. A copy of the directory
/// passes every other check, because its high-water mark agrees with its database. Sealing it would
/// leave the real notary signing, and give the cluster too few spent states.
async fn is_active(node: &OfflineNode) -> Result<bool> {
    let leases = lease::all(&node.prepared.store, LEASE_RESOURCE).await?;
    let here = &node.holder.base_directory;
    Ok(leases.iter().any(|lease| is_held(lease) && lease.holder.base_directory == *here))
}

fn is_held(lease: &lease::Lease) -> bool {
    // A node without mutual exclusion renews its lease, but records no wait interval.
    !lease.released && lease.age() < lease.wait_interval.max(DEFAULT_WAIT_INTERVAL)
}

/// Fails unless this is the database of the active notary, and the seal file can be written.
pub(super) async fn check_sealable(
    node: &OfflineNode,
    spent: &SpentStates<'_>,
    seal_file: &SealFile,
) -> Result<()> {
    if seal_file.exists() {
        return Err(MigrationError::OtherDatabase);
    }
    // An empty database at a mistyped URL is not bound, even in development mode.
    if !spent.is_bound().await? {
        let notary = spent.notary.name().clone();
        return Err(NodeError::NotaryNotInitialised { notary }.into());
    }
    let directory = &node.prepared.configuration.base_directory;
    if !is_active(node).await? {
        return Err(MigrationError::NotActive(directory.clone()));
    }
    // The seal file must follow the seal, so only check that it can be written.
    tempfile::tempfile_in(directory).map_err(seal_file_error(seal_file))?;
    Ok(())
}

pub(super) async fn seal(node: &OfflineNode, spent: &SpentStates<'_>) -> Result<()> {
    let commit = with_command_writer(node, spent.store, async |writer| {
        writer.commit(UnitOfWork::of(Operation::SealNotary)).await?;
        Ok(())
    });
    Ok(commit.await?)
}

async fn export(
    spent: &SpentStates<'_>,
    seal_file: &SealFile,
    mut snapshot: SnapshotWriter,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    // A failover just before or after the seal may have lost commits.
    if !is_sealed(spent).await? {
        return Err(StoreError::NotaryNotSealed.into());
    }
    seal_file.create().map_err(seal_file_error(seal_file))?;
    let exporting = spent.store.export_spends(|page, done, total| {
        progress("Exporting the spent states (rows)", done, total);
        snapshot.append(page).map_err(MigrationError::from)
    });
    exporting.await?;
    let checkpoint = Checkpoint::initial(snapshot.head());
    let digest = checkpoint.initial_digest();
    if seal_file.digest().is_some_and(|earlier| earlier != digest) {
        return Err(MigrationError::OtherDatabase);
    }
    let recorded = seal_file.write_digest(digest);
    recorded.map_err(seal_file_error(seal_file))?;
    Ok(snapshot.finish(&checkpoint, None, progress).await?)
}

fn seal_file_error(seal_file: &SealFile) -> impl FnOnce(io::Error) -> MigrationError {
    let path = seal_file.path().to_owned();
    |source| MigrationError::SealFile { path, source }
}
