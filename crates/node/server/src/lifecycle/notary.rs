//! Connects the notary service to its node.
//!
//! A single-node notary stores spent states in the node's own database. In a cluster, each *worker*
//! is a node with its own identity, database and queues. The workers sign with copies of one key
//! and store spent states in a shared database.
//!
//! Each worker writes to the shared database under its own lease, so a second process with the same
//! name, such as the other half of a hot-cold pair, fences off the first. The store serialises the
//! writes of different workers. Workers without a shared database would allow double spends, so
//! this module rejects that setup.

use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_identity::{NodeKeys, X500Name};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::error_chain;
use quorate_storage::lease::{Candidate, Holder, Policy};
use quorate_storage::migrate::{self, Migration};
use quorate_storage::{Relevance, SchemaError, Store, UnitOfWork, Writer, WriterExit};
use tokio::sync::watch;

use crate::config::{DatabaseConfiguration, NodeConfiguration};
use crate::error::NodeError;
use crate::keys::describe_identity;
use crate::network::map::NetworkSnapshot;

/// The key of the setting that records which notary owns the shared database.
const NOTARY_SETTING: &str = "notary";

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
    notary: String,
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
        let store = open_store(database).await.map_err(NodeError::NotaryStore)?;
        let ours = describe_identity(service);
        let theirs = store.setting(NOTARY_SETTING).await;
        let theirs = theirs.map_err(NodeError::NotaryStore)?;
        if let Some(database) = theirs.filter(|theirs| *theirs != ours) {
            return Err(NodeError::NotaryMismatch { database, ours });
        }
        Ok(Some(Self {
            store,
            resource: format!("notary worker {}", configuration.my_legal_name),
            holder,
            notary: ours,
        }))
    }

    /// Takes this notary worker's lease on the shared database, even if another process holds it,
    /// and starts a writer fenced by that lease.
    pub(crate) async fn start_writer(
        &self,
        core: &Tasks,
        writers: &Tasks,
    ) -> Result<Writer, NodeError> {
        let (store, holder) = (&self.store, self.holder.clone());
        let mut candidate = Candidate::new(store, self.resource.as_str(), holder, Policy::Always);
        let fence = candidate.acquire().await.map_err(NodeError::NotaryStore)?;
        // The shared database has no vault, so no states are relevant.
        let (writer, service) = store.writer(fence, Relevance::default());
        let shutdown = core.shutdown().clone();
        writers.spawn("notary writer", async move {
            if let WriterExit::Fenced(error) = service.run().await {
                shutdown.request(format!(
                    "another process has taken over as this notary worker: {}",
                    error_chain(error.as_ref())
                ));
            }
        });
        let unit = UnitOfWork::setting(NOTARY_SETTING, Some(self.notary.clone()));
        writer.commit(unit).await?;
        Ok(writer)
    }
}

async fn open_store(database: &DatabaseConfiguration) -> Result<Store, quorate_storage::Error> {
    // The shared database has no application tables.
    let store = Store::connect(database.shared_store_options(), Vec::new()).await?;
    if database.run_migration {
        for migration in migrate_when_unlocked(&store).await? {
            tracing::info!(
                component = migration.component,
                version = migration.version,
                "migrated the notary workers' shared database"
            );
        }
    } else {
        migrate::check_current(&store).await?;
    }
    Ok(store)
}

/// Migrates the notary workers' shared database. Workers that start at the same time wait for each
/// other's migration lock.
async fn migrate_when_unlocked(store: &Store) -> Result<Vec<Migration>, quorate_storage::Error> {
    let start_time = Instant::now();
    loop {
        match migrate::execute(store).await {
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
        Some(other) => Err(NodeError::NotaryDatabaseNotShared {
            notary: notary.clone(),
            other,
        }),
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
