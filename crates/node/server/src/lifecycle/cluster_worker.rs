//! Connects a worker of a notary cluster to its node, and resets its database after a rollback.
//!
//! The worker's spent states are a replica of the ordering channel, and its clients resend requests
//! when their sessions are reset. It therefore recovers from a wiped or rolled-back database
//! without an operator. That does not hold for vault states, so a worker that has any stays
//! quarantined like every other node. Deciding requests is left to [`Worker`].

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_notary::cluster::{Worker, WorkerContext, WorkerOptions};
use quorate_runtime::Tasks;
use quorate_runtime::tasks::{blocking, error_chain};
use quorate_storage::{Error as StoreError, Fence, Relevance, Store, UnitOfWork, Writer, migrate};

use super::commands::new_key::NewKeyRecord;
use super::commands::restore;
use super::instance::LogConnector;
use super::notary::retry_while_locked;
use super::prepared::{NotaryCluster, PreparedNode};
use crate::error::NodeError;

/// The file in the base directory that shows that the worker's vault has held states. A wiped
/// database no longer shows that.
const VAULT_MARKER: &str = "holds-vault-states";

/// How often a worker checks whether its vault has received a first state.
const VAULT_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl NotaryCluster {
    /// Starts to follow the channel in `tasks`, and to apply it through `writer`.
    pub(crate) fn start_worker(
        &self,
        node: &PreparedNode,
        writer: &Writer,
        tasks: &Tasks,
    ) -> Worker {
        let options = WorkerOptions {
            name: node.configuration.my_legal_name.clone(),
            base_directory: node.configuration.base_directory.clone(),
            keys: self.keys.clone(),
            initial_digest: self.ordering.initial_digest,
            skip_unreadable_blocks: self.ordering.skip_unreadable_blocks.clone(),
        };
        let context = WorkerContext {
            log: Arc::clone(&self.log),
            store: node.store.clone(),
            writer: writer.clone(),
            clock: node.clock.clone(),
            entropy: node.entropy.clone(),
            metrics: node.metrics.clone(),
        };
        Worker::start(options, context, tasks)
    }
}

impl PreparedNode {
    /// Loads the record keys and creates the channel's client, if `notary.ordering` is set.
    pub(crate) async fn join_notary_cluster(
        &mut self,
        connector: Option<LogConnector>,
        tasks: &Tasks,
    ) -> Result<(), NodeError> {
        let ordering = self.configuration.notary_ordering().cloned();
        let notary = self.spent_states().map(|spent| spent.notary.party());
        let Some((ordering, notary)) = ordering.zip(notary) else {
            return Ok(());
        };
        let missing = || NodeError::NotaryLog("this program has no ordering client".into());
        let connect = connector.ok_or_else(missing)?;
        let clock = self.clock.clone();
        let entropy = self.entropy.clone();
        let owner = tasks.clone();
        let configuration = self.configuration.clone();
        let load = move || {
            let keys = ordering.load_record_keys(&notary)?;
            let log = connect(&ordering, &clock, &entropy, &owner).map_err(NodeError::NotaryLog)?;
            let record = NewKeyRecord::of(&configuration, &notary.owning_key);
            Ok::<_, NodeError>(NotaryCluster {
                ordering,
                keys,
                log,
                key_is_new_until: record.and_then(|it| it.expiry()),
                has_reset: AtomicBool::new(false),
            })
        };
        self.notary_cluster = Some(blocking("read the notary cluster's files", load).await??);
        let marking = mark_vault(self.store.clone(), self.vault_marker());
        let shutdown = tasks.shutdown().clone();
        tasks.spawn("vault marker", async move {
            shutdown.run(marking).await;
        });
        Ok(())
    }

    /// Returns why the database is quarantined, if this node is a worker of a notary cluster and
    /// may lift the quarantine by itself. Creates the tables again if they are gone.
    pub(crate) async fn due_worker_reset(&self) -> Result<Option<String>, NodeError> {
        if self.notary_cluster.is_none() {
            return Ok(None);
        }
        let store = &self.store;
        let reason = match store.quarantine_status().await {
            Err(error) if error.is_missing_table() => {
                // The next check finds the new database, and sets its quarantine flag.
                if self.configuration.database.run_migration {
                    retry_while_locked(|| migrate::execute(store)).await?;
                }
                None
            }
            reason => reason?,
        };
        // That command has stopped this instance in order to take its lease.
        let is_taken_over =
            reason.as_ref().is_some_and(|it| it.starts_with("`quorate node recover"));
        if reason.is_none() || is_taken_over || self.has_reset_worker() {
            return Ok(None);
        }
        // The channel cannot rebuild spent states that a database provider has recorded.
        let is_database_notary = store.notary_replica().await?.has_database_spends;
        let marker = self.vault_marker();
        let is_marked = move || marker.try_exists().unwrap_or(true);
        let has_vault =
            blocking("read the vault marker", is_marked).await? || has_vault_states(store).await?;
        Ok(reason.filter(|_| !is_database_notary && !has_vault))
    }

    /// Starts a new incarnation and new queue epochs, ends all flows and lifts the quarantine. This
    /// voids the lease term of `fence`. If it is interrupted, the quarantine stays.
    pub(crate) async fn reset_worker(&self, fence: &Fence, reason: &str) -> Result<(), NodeError> {
        tracing::warn!(
            reason,
            "the database of this notary worker has lost commits; resetting its sessions and \
             catching up from the ordering channel. If this node also had transactions of its \
             own, stop it and run `quorate node recover --fetch-only`"
        );
        let (writer, service) = self.store.recovery_writer(fence.clone(), Relevance::default());
        // The writer service exits when the writer is dropped.
        let reset = async move {
            let ended_flows = restore::reset::<NodeError>(self, &writer).await?;
            restore::lift_quarantine(&writer, UnitOfWork::new()).await?;
            if let Some(cluster) = &self.notary_cluster {
                cluster.has_reset.store(true, Ordering::Relaxed);
            }
            tracing::info!(ended_flows, "the notary worker's database has been reset");
            Ok(())
        };
        tokio::join!(Box::pin(reset), Box::pin(service.run())).0
    }

    /// Returns whether this process has reset its database. It does so only once, because two
    /// copies of a worker would otherwise reset each other for ever.
    pub(crate) fn has_reset_worker(&self) -> bool {
        self.notary_cluster.as_ref().is_some_and(|it| it.has_reset.load(Ordering::Relaxed))
    }

    fn vault_marker(&self) -> PathBuf {
        self.configuration.base_directory.join(VAULT_MARKER)
    }
}

async fn has_vault_states(store: &Store) -> Result<bool, StoreError> {
    Ok(!store.unconsumed_references(None, 1).await?.is_empty()
        || !store.consumed_references(None, 1).await?.is_empty())
}

/// Waits until the vault has a state, and then writes `marker`.
async fn mark_vault(store: Store, marker: PathBuf) {
    const TEXT: &str = "This notary worker has vault states, so it does not reset a database that \
         has lost commits by itself.\n";
    loop {
        // The health checks report a failure of the database.
        if let Ok(true) = has_vault_states(&store).await {
            let path = marker.clone();
            let write = move || quorate_atomic_file::replace(&path, TEXT.as_bytes(), 0o644);
            let error = match blocking("write the vault marker", write).await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error_chain(&error),
                Err(error) => error_chain(&error),
            };
            tracing::warn!(path = %marker.display(), error, "cannot write the vault marker");
        }
        tokio::time::sleep(VAULT_POLL_INTERVAL).await;
    }
}
