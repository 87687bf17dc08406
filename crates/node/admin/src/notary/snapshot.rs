//! `quorate notary snapshot`: opens a cluster worker's keys and database for the functions in
//! [`quorate_notary::cluster::snapshot`].

use std::path::{Path, PathBuf};

use quorate_identity::{NodeKeys, UnixTime};
use quorate_notary::cluster::snapshot::{self, OnProgress, Restore};
pub use quorate_notary::cluster::snapshot::{Snapshot, SnapshotError};
use quorate_notary::cluster::{IndexError, RecordKeys, build_index};
use quorate_storage::{DatabaseUrl, Store, migrate};

use quorate_node::NodeError;
use quorate_node::control::check_not_running;
use quorate_node::restore::{check_marks, with_lease};
use quorate_node::{NodeOptions, OfflineNode, RecoveryError};
use quorate_node_config::{NodeConfiguration, OrderingConfiguration};
use quorate_node_keys::load_or_create;

/// The reason why a snapshot command failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotCommandError {
    /// The node does not follow an ordering channel.
    #[error(
        "this node is not a worker of a notary cluster: its node.conf has no notary.ordering \
         section; pass a worker's base directory with -b"
    )]
    NotAWorker,
    /// A node process is running in the worker's base directory.
    #[error("the worker is running; stop it before you restore a snapshot")]
    Running,
    /// The worker's SQLite file does not exist.
    #[error("the database {} does not exist; start the worker, or use another worker", .0.display())]
    NoDatabase(PathBuf),
    /// The file or the database's content is unusable.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The database has been restored, but the worker's index is not complete.
    #[error("the snapshot is restored, but cannot be indexed")]
    Index(#[source] IndexError),
    /// The node cannot be opened, its lease is held, or its database failed.
    #[error(transparent)]
    Node(#[from] RecoveryError),
}

impl From<NodeError> for SnapshotCommandError {
    fn from(error: NodeError) -> Self {
        Self::Node(error.into())
    }
}

impl From<quorate_storage::Error> for SnapshotCommandError {
    fn from(error: quorate_storage::Error) -> Self {
        Self::Node(error.into())
    }
}

type Result<T> = std::result::Result<T, SnapshotCommandError>;

/// Writes a snapshot of the worker to the new file `path`, and verifies it. The worker may be
/// running, and its database is not changed.
///
/// # Errors
/// Returns an error if the node is not a worker or has no complete state, or if its keys, its
/// database or the file cannot be used.
pub async fn create(
    options: NodeOptions,
    path: &Path,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    let keys = load_record_keys(&options)?;
    let store_options = options.configuration.database.store_options();
    // Connecting would create the file.
    if let DatabaseUrl::Sqlite { path } = &store_options.url
        && matches!(path.try_exists(), Ok(false))
    {
        return Err(SnapshotCommandError::NoDatabase(path.clone()));
    }
    let store = Store::connect(store_options, Vec::new()).await?;
    let creating = async {
        migrate::check_current(&store).await?;
        let name = &options.configuration.my_legal_name;
        let scratch = &options.configuration.base_directory;
        Ok(snapshot::create(&store, name, &keys, path, scratch, progress).await?)
    };
    let result = Box::pin(creating).await;
    store.close().await;
    result
}

/// Verifies a snapshot with the worker's record keys. It does not open the database.
///
/// # Errors
/// Returns an error if the node is not a worker, or if its keys or the file cannot be used.
pub async fn verify(
    options: NodeOptions,
    path: &Path,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    Ok(snapshot::verify(path, &load_record_keys(&options)?, progress).await?)
}

/// Brings the new, wiped or rolled-back database of a stopped worker to the state of a snapshot.
/// After an interruption, a second call continues.
///
/// # Errors
/// Returns an error if the worker is running, if the snapshot does not continue the database's
/// history, or if the keys, the database or the file cannot be used.
pub async fn restore(
    options: NodeOptions,
    path: &Path,
    progress: OnProgress<'_>,
) -> Result<Snapshot> {
    let ordering = ordering(&options.configuration)?.clone();
    // The lease also excludes a running worker, but only after the whole file has been verified.
    let base_directory = &options.configuration.base_directory;
    check_not_running(base_directory).map_err(|_| SnapshotCommandError::Running)?;
    let node = Box::pin(OfflineNode::open(options)).await?;
    // No peer is queried, so close the P2P port. The store stays open.
    node.close().await;
    let store = &node.prepared.store;
    let restoring = async {
        let keys = record_keys(&ordering, &node.prepared.keys)?;
        // A wiped or rolled-back database stays quarantined, so that the worker resets its queues
        // when it starts.
        check_marks(&node).await?;
        let quarantine = store.quarantine_status().await?;
        with_lease(&node, quarantine.as_deref(), async |writer| {
            // The lease comes first. A running worker's database is ahead of every snapshot, and
            // the remedy for that error is to delete the database.
            let prepared = Restore::prepare(store, &keys, ordering.initial_digest, path, progress);
            let applied = prepared.await?.apply(&writer, progress).await;
            let snapshot = applied?;
            let base_directory = &node.prepared.configuration.base_directory;
            build_index(store, base_directory, progress)
                .await
                .map_err(SnapshotCommandError::Index)?;
            Ok::<_, SnapshotCommandError>(snapshot)
        })
        .await
    };
    let result = Box::pin(restoring).await;
    store.close().await;
    result
}

fn ordering(configuration: &NodeConfiguration) -> Result<&OrderingConfiguration> {
    let ordering = configuration.notary_ordering();
    ordering.ok_or(SnapshotCommandError::NotAWorker)
}

fn load_record_keys(options: &NodeOptions) -> Result<RecordKeys> {
    let ordering = ordering(&options.configuration)?;
    let now = UnixTime(options.clock.now_seconds());
    let keys = load_or_create(&options.configuration.key_options(), now);
    record_keys(ordering, &keys.map_err(NodeError::from)?)
}

fn record_keys(ordering: &OrderingConfiguration, keys: &NodeKeys) -> Result<RecordKeys> {
    let service = keys.notary_service();
    let notary = service.ok_or(SnapshotCommandError::NotAWorker)?.party();
    Ok(ordering.load_record_keys(&notary).map_err(NodeError::from)?)
}
