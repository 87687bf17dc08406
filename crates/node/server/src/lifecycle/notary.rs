//! Connects the notary service to its node.
//!
//! A single-node notary stores spent states in the node's own database. In a cluster, each *worker*
//! is a node with its own identity, database and queues. The workers sign with copies of one key
//! and store spent states in a shared database.
//!
//! Each worker writes to the shared database under its own lease, so a second process with the same
//! name, such as the other half of a hot-cold pair, fences off the first. The instances of a
//! hot-hot worker hold shared leases instead. The store serialises all their writes. Workers
//! without a shared database would allow double spends, so this module rejects that setup.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate_identity::{NodeKeys, X500Name};
use quorate_node_config::{DatabaseConfiguration, Mode, NodeConfiguration};
use quorate_node_keys::describe_identity;
use quorate_node_network::map::NetworkSnapshot;
use quorate_notary::cluster::WorkerStatus;
use quorate_rpc::api::NotaryWorkerStatus;
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{error_chain, lock};
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::migrate::{self, Migration};
use quorate_storage::{
    CommitError, Outage, Protection, Relevance, SchemaError, Store, WriteHealth, Writer, WriterExit,
};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::error::NodeError;

/// The key of the setting that records which notary owns a database of spent states.
pub const NOTARY_SETTING: &str = "notary";

/// The high-water mark of the notary workers' shared database, in the base directory.
pub const NOTARY_MARK: &str = "notary-high-water-mark";

/// How long a worker waits while another worker migrates the shared database.
const MIGRATION_LOCK_TIMEOUT: Duration = Duration::from_secs(30);
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An open connection to the database that a notary's workers share, with an up-to-date schema.
pub(crate) struct SharedNotaryDatabase {
    pub(crate) store: Store,
    /// The name of this notary worker's lease in the shared database. The lease fences off other
    /// processes with the same legal name.
    resource: String,
    holder: Holder,
    policy: Policy,
    notary: String,
    /// The health of the latest writer.
    writes: Mutex<WriteHealth>,
}

impl SharedNotaryDatabase {
    /// Opens the shared notary database. Returns `None` if none is configured.
    pub(crate) async fn open(
        configuration: &NodeConfiguration,
        keys: &NodeKeys,
        holder: Holder,
    ) -> Result<Option<Self>, NodeError> {
        let notary = configuration.notary.as_ref();
        let shared = notary.and_then(|notary| notary.shared_database.as_ref());
        let (Some(database), Some(service)) = (shared, keys.notary_service()) else {
            return Ok(None);
        };
        // The shared database has no application tables.
        let store = Store::connect(database.shared_store_options(), Vec::new()).await;
        let store = store.map_err(NodeError::NotaryStore)?;
        let ours = describe_identity(service);
        // Check this before a migration writes to the database.
        match store.setting(NOTARY_SETTING).await {
            Ok(Some(database)) if database != ours => {
                return Err(NodeError::NotaryMismatch { database, ours });
            }
            Err(error) if !error.is_missing_table() => return Err(NodeError::NotaryStore(error)),
            _ => {}
        }
        let prepared = prepare_schema(database, &store).await;
        prepared.map_err(NodeError::NotaryStore)?;
        Ok(Some(Self {
            store,
            resource: format!("notary worker {}", configuration.my_legal_name),
            holder,
            policy: match configuration.mode() {
                Mode::HotHot => configuration.mutual_exclusion.lease_policy(),
                Mode::HotCold | Mode::HotWarm => Policy::Always,
            },
            notary: ours,
            writes: Mutex::default(),
        }))
    }

    /// Describes this worker for rollback detection, with its high-water mark in the file `mark`.
    pub(crate) fn protection(&self, mark: PathBuf, is_command: bool) -> Protection {
        Protection {
            mark,
            instance: self.holder.instance(),
            owner_setting: NOTARY_SETTING,
            owner: self.notary.clone(),
            holds_spent_states: true,
            is_command,
        }
    }

    /// Returns the shared database's current outage. It is meaningful only on the active instance.
    pub(crate) fn outage(&self) -> Option<Outage> {
        lock(&self.writes).outage()
    }

    /// Takes this notary worker's lease on the shared database, and starts a writer fenced by that
    /// lease. Except in hot-hot, that fences any other process of this worker.
    pub(crate) async fn start_writer(
        &self,
        core: &Tasks,
        writers: &Tasks,
    ) -> Result<Writer, NodeError> {
        let store = &self.store;
        let holder = self.holder.clone();
        let mut candidate = Candidate::new(store, self.resource.as_str(), holder, self.policy);
        let fence = candidate.acquire().await.map_err(NodeError::NotaryStore)?;
        // The database may have changed since the last check. The high-water mark must also cover
        // the previous holder's last commits.
        store.verify().await.map_err(NodeError::NotaryStore)?;
        store.sync_mark().await.map_err(NodeError::Mark)?;
        // The shared database has no vault, so no states are relevant.
        let (writer, service) = store.writer(fence, Relevance::default());
        writer.health().check_space(store).await;
        *lock(&self.writes) = writer.health().clone();
        let probe = service.probe();
        let shutdown = core.shutdown().clone();
        core.spawn_essential("notary write probe", async move {
            shutdown.run(probe).await;
        });
        let shutdown = core.shutdown().clone();
        writers.spawn("notary writer", async move {
            let exit = shutdown.stop_on_panic("notary writer", service.run()).await;
            let WriterExit::Fenced(error) = exit else {
                return;
            };
            if matches!(*error, quorate_storage::Error::Fenced { .. }) {
                shutdown.request(format!(
                    "another process has taken over as this notary worker: {}",
                    error_chain(error.as_ref())
                ));
            } else {
                shutdown.fail(Arc::new(CommitError::Fenced(error)));
            }
        });
        Ok(writer)
    }
}

async fn prepare_schema(
    database: &DatabaseConfiguration,
    store: &Store,
) -> Result<(), quorate_storage::Error> {
    if database.run_migration {
        for migration in retry_while_locked(|| migrate::execute(store)).await? {
            tracing::info!(
                component = migration.component,
                version = migration.version,
                "migrated the notary workers' shared database"
            );
        }
    } else {
        migrate::check_current(store).await?;
    }
    Ok(())
}

/// Migrates a database that other instances or workers share. Those that start at the same time
/// wait for each other's migration lock.
pub(crate) async fn retry_while_locked<
    F: Future<Output = Result<Vec<Migration>, quorate_storage::Error>>,
>(
    migrate: impl Fn() -> F,
) -> Result<Vec<Migration>, quorate_storage::Error> {
    let start_time = Instant::now();
    loop {
        match migrate().await {
            Err(quorate_storage::Error::Schema(SchemaError::Locked { .. }))
                if start_time.elapsed() < MIGRATION_LOCK_TIMEOUT =>
            {
                tokio::time::sleep(MIGRATION_POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Checks that no other node provides a notary that stores spent states in this node's own
/// database.
fn check_sole_provider(
    notary: &X500Name,
    own_name: &X500Name,
    network: &NetworkSnapshot,
) -> Result<(), NodeError> {
    let nodes = network.serving_nodes(notary).into_iter();
    let others = nodes.filter(|node| node != own_name && node != notary);
    match others.min() {
        None => Ok(()),
        Some(other) => Err(NodeError::NotaryDatabaseNotShared { notary: notary.clone(), other }),
    }
}

/// Checks that this node is the notary's only provider, and spawns a task that stops this instance
/// from serving if another provider appears in the network map.
pub(crate) fn enforce_sole_provider(
    notary: X500Name,
    own_name: X500Name,
    mut network: watch::Receiver<Arc<NetworkSnapshot>>,
    core: &Tasks,
) -> Result<(), NodeError> {
    check_sole_provider(&notary, &own_name, &network.borrow())?;
    let shutdown = core.shutdown().clone();
    core.spawn("sole notary provider check", async move {
        while let Some(Ok(())) = shutdown.run(network.changed()).await {
            let checked = check_sole_provider(&notary, &own_name, &network.borrow_and_update());
            if let Err(error) = checked {
                return shutdown.fail(Arc::new(error));
            }
        }
    });
    Ok(())
}

pub(crate) fn worker_status(status: &WorkerStatus) -> NotaryWorkerStatus {
    let failure = status.not_serving.clone().map(NodeError::NotaryNotServing);
    NotaryWorkerStatus {
        serving: failure.is_none(),
        reason: failure.map(|failure| failure.message_with_code()),
        block: status.block,
        log_height: status.log_height,
        pages: status.history.pages,
        digest: status.history.digest.to_string(),
        clock_problem: status.clock_problem.clone(),
    }
}
